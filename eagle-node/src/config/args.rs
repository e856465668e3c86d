//! Parses the command line: a configuration file's path, then directives as flags (`eagle-node
//! node.conf --port 7000`).
//!
//! A flag takes all arguments up to the next `--`; a lone `-` reads the configuration from standard
//! input. Environment variables override the file and standard input: `EAGLE_CONF_` plus the
//! directive in upper case, with `_` for `-` (`EAGLE_CONF_MAXMEMORY_POLICY=allkeys-lru`). The long
//! prefix avoids clashes with orchestrators: Kubernetes sets variables like `EAGLE_PORT` for a
//! service. Flags are applied last. The help is generated from the directive table.
//!
//! `EAGLE_CONF_DEFAULT_` plus a directive sets a default, for authors of container images. It
//! applies unless the file, another variable or a flag sets the directive.

use std::{collections::BTreeMap, io::Read, path::Path};

/// The prefix of environment variables that set directives.
const ENV_PREFIX: &str = "EAGLE_CONF_";
/// The additional prefix of variables that the file overrides.
const ENV_DEFAULT_PREFIX: &str = "DEFAULT_";

use super::{
    Config, ConfigError,
    file::{ConfigBuilder, SettingSource},
    format::ValueFormat,
    hints,
    table::{ConfigField, TABLE, find},
    users,
};

/// Where each directive was last set, by name.
pub type DirectiveSources = BTreeMap<&'static str, SettingSource>;

/// A first argument that runs a tool instead of the server.
#[derive(Clone, Copy, Debug)]
pub struct CliSubcommand {
    /// Its name.
    pub name: &'static str,
    /// Its argument synopsis.
    pub arguments: &'static str,
    /// Its description in the help.
    pub description: &'static str,
}

/// All subcommands.
pub const SUBCOMMANDS: &[CliSubcommand] = &[
    CliSubcommand {
        name: "topology",
        arguments: "[FILE] [--DIRECTIVE VALUE...]...",
        description: "Shows the cores, NUMA nodes and directories that a server with these options \
                      would use, and why.",
    },
    CliSubcommand {
        name: "doctor",
        arguments: "[--json] [FILE] [--DIRECTIVE VALUE...]...",
        description: "Checks whether this machine suits a server with these options, and says what \
                      to change. Exit code 0: nothing, 1: something, 2: the server would not \
                      start.",
    },
    CliSubcommand {
        name: "check",
        arguments: "--dir DIR [--json] [--DIRECTIVE VALUE...]...",
        description: "Reads a data folder as a start would, and changes nothing. Exit code 0: \
                      sound, 1: damaged, 2: refused or without data.",
    },
    CliSubcommand {
        name: "cluster",
        arguments: "status|rebalance|drain|leave|transfer|recover|detach [FILE] \
                    [--DIRECTIVE VALUE...]...",
        description: "Shows the cluster of a running node, moves slots, takes the node out of it, \
                      or lets another node lead. 'recover' makes a stopped node a cluster of its \
                      own, and 'detach' a copy of one. Exit code 0: done, 1: refused, 2: no \
                      answer.",
    },
    CliSubcommand {
        name: "upgrade",
        arguments: "status|finalize [FILE] [--DIRECTIVE VALUE...]... | formats",
        description: "Shows the feature version of a running server, raises it once all nodes are \
                      upgraded, or lists the formats of each release. Exit code 0: done, 1: \
                      refused, 2: no answer.",
    },
    CliSubcommand {
        name: "snapshot",
        arguments: "verify|info [--json] FILE | indexes FILE | split FILE REST COMMANDS",
        description: "Checks a snapshot of Redis, Valkey or EagleDB, shows its contents, prints \
                      its search indexes as commands, or takes out the keys that Redis cannot \
                      load. Exit code 0: sound, 1: damaged, 2: unreadable.",
    },
    CliSubcommand {
        name: "backup",
        arguments: "list|verify URL | find URL NAME | restore URL DIR | transfer URL ID",
        description: "Lists the times that a backup covers, checks it, finds commands in it, or \
                      restores it. With --into HOST:PORT in place of DIR, it restores into a live \
                      server. Exit code 0: done, 1: damaged or not covered, 2: unreachable.",
    },
    CliSubcommand {
        name: "generate",
        arguments: "config|man|bash|zsh|fish",
        description: "Prints the annotated default configuration, the man page, or the completions \
                      of a shell.",
    },
];

/// The action that the command line selects.
#[derive(Debug)]
pub enum StartupAction {
    /// Run the server.
    Serve {
        /// The configuration.
        config: Box<Config>,
        /// Messages to log at startup.
        startup_messages: Vec<String>,
        /// Where each directive was set.
        sources: DirectiveSources,
    },
    /// Print the machine resources that a node with this configuration would use, and exit.
    Topology(Box<Config>),
    /// Print this text and exit.
    Print(String),
}

impl Config {
    /// Builds the configuration from the arguments (without the program name), the file that they
    /// name, standard input if requested, and the environment variables that set directives.
    ///
    /// # Errors
    ///
    /// The error is one sentence that says what to correct.
    pub fn from_args(
        args: &[String],
        environment: &[(String, String)],
    ) -> Result<StartupAction, ConfigError> {
        match args.first().map(String::as_str) {
            Some("-v" | "--version") => return Ok(StartupAction::Print(version())),
            Some("-h") => return Ok(StartupAction::Print(short_help())),
            Some("--help") => return Ok(StartupAction::Print(help())),
            // A configuration file of that name comes first.
            Some(word @ ("help" | "version")) if !Path::new(word).is_file() => {
                return Ok(StartupAction::Print(if word == "help" { help() } else { version() }));
            }
            Some("topology") => {
                return match Self::from_args(&args[1..], environment)? {
                    StartupAction::Serve { config, .. } => Ok(StartupAction::Topology(config)),
                    other => Ok(other),
                };
            }
            _ => {}
        }
        let line = CommandLine::parse(args)?;
        let mut settings = ConfigBuilder::default();
        let variables = environment
            .iter()
            .filter_map(|variable| Some((variable, variable.0.strip_prefix(ENV_PREFIX)?)));
        let (defaults, variables): (Vec<_>, Vec<_>) =
            variables.partition(|(_, name)| name.starts_with(ENV_DEFAULT_PREFIX));
        for (variable, name) in defaults {
            settings.read_variable(variable, &name[ENV_DEFAULT_PREFIX.len()..])?;
        }
        if let Some(path) = line.file {
            settings.read_file(path).map_err(|error| with_subcommand_hint(error, path))?;
            settings.set_config_file(path);
        }
        if line.stdin {
            // The last argument, here and below, is the `include` depth.
            settings.read_text(&read_stdin()?, "-", 0)?;
        }
        for (variable, name) in variables {
            settings.read_variable(variable, name)?;
        }
        for (name, values) in &line.flags {
            settings.apply(name, values, SettingSource::Flag, 0)?;
        }
        settings.check()?;
        let warning = users::overridden_password_warning(&settings.config);
        settings.startup_messages.extend(warning.map(str::to_owned));
        settings.startup_messages.extend(settings.config.backup.retention_warning());
        let maxmemory = settings.config.maxmemory;
        if (1..MAXMEMORY_WARN_BELOW).contains(&maxmemory) {
            settings.startup_messages.push(format!(
                "WARNING: maxmemory is only {maxmemory} bytes. A unit such as mb or gb may be \
                 missing."
            ));
        }
        let ConfigBuilder { mut config, startup_messages, sources, .. } = settings;
        let is_in_file = |source: &SettingSource| match source {
            SettingSource::Line { path, .. } => path != "-",
            _ => false,
        };
        // `CONFIG REWRITE` cannot change a `replicaof` that comes from a flag, a variable or
        // standard input.
        config.replica.is_set_outside_file = !sources.get("replicaof").is_none_or(is_in_file);
        config.declines_persistence = config.appendonly == Some(false)
            && sources.contains_key("save")
            && config.save.is_empty();
        Ok(StartupAction::Serve { config: Box::new(config), startup_messages, sources })
    }
}

fn read_stdin() -> Result<Vec<u8>, ConfigError> {
    let mut text = Vec::new();
    std::io::stdin().read_to_end(&mut text).map_err(|error| ConfigError {
        source: None,
        reason: format!("cannot read the configuration from standard input: {error}"),
    })?;
    Ok(text)
}

/// A file that cannot be read may be a mistyped subcommand.
fn with_subcommand_hint(mut error: ConfigError, path: &str) -> ConfigError {
    let closest = hints::closest(path, SUBCOMMANDS.iter().map(|subcommand| subcommand.name));
    if let (None, Some(name)) = (&error.source, closest) {
        error.reason += &format!(", or did you mean 'eagle-node {name}'?");
    }
    error
}

/// A smaller `maxmemory` is accepted, but is probably a mistake.
const MAXMEMORY_WARN_BELOW: u64 = 1 << 20;

impl ConfigBuilder {
    /// Sets the directive that `name` maps to, from an environment variable.
    fn read_variable(
        &mut self,
        (variable, value): &(String, String),
        name: &str,
    ) -> Result<(), ConfigError> {
        let source = SettingSource::Variable(variable.clone());
        self.apply(directive_of(name).as_bytes(), &[value.clone().into_bytes()], source, 0)
    }
}

/// Maps a variable name to its directive. A few directives contain an underscore themselves.
fn directive_of(variable: &str) -> String {
    let name = variable.to_ascii_lowercase();
    if find(name.as_bytes()).is_some() { name } else { name.replace('_', "-") }
}

/// A flag's name and its values.
type FlagArgs = (Vec<u8>, Vec<Vec<u8>>);

/// The arguments, split into file, standard input and flags.
#[derive(Debug, Default)]
struct CommandLine<'a> {
    file: Option<&'a str>,
    stdin: bool,
    flags: Vec<FlagArgs>,
}

impl<'a> CommandLine<'a> {
    fn parse(args: &'a [String]) -> Result<Self, ConfigError> {
        let flag_error = |reason: String| ConfigError { source: Some(SettingSource::Flag), reason };
        let mut line = Self::default();
        for (index, arg) in args.iter().enumerate() {
            if arg == "-" && (index == 0 || index + 1 == args.len()) {
                line.stdin = true;
            } else if let Some(flag) = arg.strip_prefix("--").filter(|flag| !line.is_value(flag)) {
                line.flags.push(
                    split_flag(flag)
                        .ok_or_else(|| flag_error(format!("'{arg}': unbalanced quotes")))?,
                );
            } else if let Some((_, words)) = line.flags.last_mut() {
                words.push(arg.clone().into_bytes());
            } else if index == 0 && !arg.starts_with('-') {
                line.file = Some(arg);
            } else {
                return Err(flag_error(format!(
                    "'{arg}' is neither a file nor a flag; flags begin with --, see --help"
                )));
            }
        }
        for (name, words) in &mut line.flags {
            // `--save` alone means `--save ""`, as in Redis.
            if words.is_empty() && name.eq_ignore_ascii_case(b"save") {
                words.push(Vec::new());
            }
        }
        Ok(line)
    }

    /// Whether an argument that starts with `--` is the text that the last flag still needs, such
    /// as a password. A known directive is not, so that a missing value stays an error.
    fn is_value(&self, after_dashes: &str) -> bool {
        let needs_text = |(name, words): &FlagArgs| {
            words.is_empty() && find(name).is_some_and(|row| row.format == ValueFormat::Text)
        };
        let name = after_dashes.split([' ', '=']).next().unwrap_or_default();
        self.flags.last().is_some_and(needs_text) && hints::closest_directive(name).is_none()
    }
}

/// Accepts `--port`, `--port=7000`, and `"--port 7000"` as one argument.
fn split_flag(flag: &str) -> Option<FlagArgs> {
    if let Some((name, value)) = flag.split_once('=')
        && !name.contains(' ')
    {
        return Some((name.as_bytes().to_vec(), vec![value.as_bytes().to_vec()]));
    }
    let mut words = eagle_resp::words::split(flag.as_bytes())?;
    if words.is_empty() { Some((Vec::new(), words)) } else { Some((words.remove(0), words)) }
}

/// The version line, in the format that tools expect from `redis-server --version`.
fn version() -> String {
    format!("EagleDB server v={} (as Redis {})\n", crate::VERSION, crate::REDIS_VERSION)
}

/// The width of the help, in columns.
const WIDTH: usize = 100;

/// The start of the help.
const USAGE: &str = "\
Usage: eagle-node [FILE] [--DIRECTIVE VALUE...]... [-]

Serves clients of Redis. FILE is a configuration like redis.conf, and - reads it
from standard input. Each directive is also a variable and a flag. Flags win
over variables, and variables over the file:

  EAGLE_CONF_MAXMEMORY=1gb eagle-node --port 7000 --dir /tmp

  -h                  prints a summary
  --help              prints all commands and directives
  -v, --version       prints the version
";

/// The directives that `-h` shows.
const COMMON_DIRECTIVES: [&str; 9] = [
    "port",
    "bind",
    "requirepass",
    "dir",
    "sync",
    "maxmemory",
    "maxmemory-policy",
    "shards",
    "replicaof",
];

/// The help for a terminal of 80 columns and 24 lines.
fn short_help() -> String {
    let mut text = USAGE.to_owned();
    for row in COMMON_DIRECTIVES.iter().filter_map(|name| find(name.as_bytes())) {
        text.push_str(&format!("  --{:<17} {}\n", row.name, row.doc));
    }
    let names: Vec<_> = SUBCOMMANDS.iter().map(|subcommand| subcommand.name).collect();
    format!("{text}\nOther commands:\n  {}\n", names.join(", "))
}

fn help() -> String {
    let mut text = format!("{USAGE}\nOther commands:\n\n");
    for CliSubcommand { name, arguments, description } in SUBCOMMANDS {
        text.push_str(&format!("  eagle-node {name} {arguments}\n"));
        text.push_str(&wrap(description.split(' '), 6));
    }
    text.push_str(
        "\nDirectives, with their defaults. A star: only at start. `eagle-node generate config` \
         explains them:\n\n",
    );
    for row in TABLE.iter().filter(|row| row.has_effect()) {
        let name = format!("{}{}", row.name, if row.is_mutable { "" } else { " *" });
        let default = if row.default.is_empty() { "\"\"" } else { row.default };
        text.push_str(&format!("  {name:<34} {} [{default}]\n", row.doc));
        if let ValueFormat::Choice(words) = row.format {
            text.push_str(&format!("{:36} {}\n", "", words.join("|")));
        }
    }
    text.push_str("\nEagleDB does not have these features yet:\n\n");
    for row in TABLE.iter() {
        if let ConfigField::Unsupported(reason) = row.field {
            text.push_str(&format!("  {:<34} {reason}\n", row.name));
        }
    }
    text.push_str("\nThese directives of Redis and Valkey are accepted and do nothing:\n\n");
    let names =
        TABLE.iter().filter(|row| matches!(row.field, ConfigField::Inert)).map(|row| row.name);
    text.push_str(&wrap(names, 2));
    text
}

/// Wraps words into indented lines.
fn wrap<'a>(words: impl Iterator<Item = &'a str>, indent: usize) -> String {
    let mut text = String::new();
    let mut column = WIDTH;
    for word in words {
        if column + 1 + word.len() > WIDTH {
            text.push_str(if text.is_empty() { "" } else { "\n" });
            text.push_str(&" ".repeat(indent));
            column = indent;
        } else {
            text.push(' ');
            column += 1;
        }
        text.push_str(word);
        column += word.len();
    }
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(args: &[&str]) -> Result<StartupAction, ConfigError> {
        start_in(args, &[])
    }

    fn start_in(args: &[&str], environment: &[(&str, &str)]) -> Result<StartupAction, ConfigError> {
        let args: Vec<_> = args.iter().map(|&arg| arg.to_owned()).collect();
        let environment: Vec<_> =
            environment.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Config::from_args(&args, &environment)
    }

    fn config(args: &[&str]) -> Config {
        match start(args).unwrap() {
            StartupAction::Serve { config, .. } => *config,
            other => panic!("expected Serve, got {other:?}"),
        }
    }

    #[test]
    fn every_directive_is_a_flag() {
        // A flag's values extend to the next flag. The file is read first, and flags override it.
        let file = std::env::temp_dir().join(format!("eagle-args-{}.conf", std::process::id()));
        std::fs::write(&file, "port 1\nmaxclients 7\n").unwrap();
        let config = config(&[
            file.to_str().unwrap(),
            "--port",
            "7000",
            "--bind",
            "127.0.0.1",
            "::1",
            "--save",
            "--timeout=0",
            "--databases 4",
        ]);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(
            (config.port, config.maxclients, config.timeout, config.databases),
            (7000, 7, 0, 4)
        );
        assert_eq!(config.bind, ["127.0.0.1", "::1"]);
        assert_eq!(config.config_file, file.to_str().unwrap());
    }

    #[test]
    fn the_environment_ranks_between_file_and_flags() {
        // Variables override the file, and flags override variables. Unrelated variables are
        // ignored, and an unknown directive is an error.
        let file =
            std::env::temp_dir().join(format!("eagle-environment-{}.conf", std::process::id()));
        std::fs::write(&file, "port 1\nmaxclients 7\ntimeout 5\n").unwrap();
        let environment = [
            ("EAGLE_CONF_PORT", "2"),
            ("EAGLE_CONF_MAXCLIENTS", "8"),
            ("EAGLE_CONF_BIND", "127.0.0.1 ::1"),
            ("EAGLE_CONF_REQUIREPASS", "pass word"),
            ("EAGLE_CONF_AOF_REWRITE_CPULIST", "1"),
            ("EAGLE_CONF_BIO_CPULIST", "2"),
            ("EAGLE_PORT", "tcp://10.0.0.1:6379"),
        ];
        let started = start_in(&[file.to_str().unwrap(), "--port", "3"], &environment);
        let flagged = start(&["--port", "9", "--include", file.to_str().unwrap()]);
        std::fs::remove_file(&file).unwrap();
        let Ok(StartupAction::Serve { config, .. }) = started else { panic!("{started:?}") };
        assert_eq!((config.port, config.maxclients, config.timeout), (3, 8, 5));
        assert_eq!(config.bind, ["127.0.0.1", "::1"]);
        assert_eq!(config.requirepass.0, b"pass word");
        assert_eq!(
            (
                config.inert_values["aof_rewrite_cpulist"].as_str(),
                config.inert_values["bio_cpulist"].as_str()
            ),
            ("1", "2")
        );
        let image =
            [("EAGLE_CONF_DEFAULT_TIMEOUT", "1"), ("EAGLE_CONF_DEFAULT_PROTECTED_MODE", "no")];
        let Ok(StartupAction::Serve { config, .. }) = start_in(&["--maxmemory", "1gb"], &image)
        else {
            panic!("it serves")
        };
        assert!(
            config.timeout == 1 && !config.protected_mode,
            "a flag leaves the image's other defaults"
        );
        let conf = std::env::temp_dir().join(format!("eagle-image-{}.conf", std::process::id()));
        std::fs::write(&conf, "timeout 2\nprotected-mode yes\n").unwrap();
        let started = start_in(&[conf.to_str().unwrap()], &image);
        std::fs::remove_file(&conf).unwrap();
        let Ok(StartupAction::Serve { config, .. }) = started else { panic!("{started:?}") };
        assert!(config.timeout == 2 && config.protected_mode, "the file wins over them");
        let Ok(StartupAction::Serve { config, .. }) = flagged else { panic!("{flagged:?}") };
        assert_eq!(
            (config.port, config.maxclients),
            (1, 7),
            "a file is included where the flag stands"
        );
        for (name, value, message) in [
            ("EAGLE_CONF_PORTS", "1", "'ports': no such directive; did you mean 'port'?"),
            (
                "EAGLE_CONF_TIMEOUT",
                "x",
                "'timeout': argument couldn't be parsed into an integer; for example: timeout \
                 300",
            ),
        ] {
            let error = start_in(&[], &[(name, value)]).unwrap_err();
            assert_eq!(error.to_string(), format!("environment variable {name}: {message}"));
        }
    }

    #[test]
    fn a_wrong_command_line_is_one_sentence() {
        // The error names the flag and the valid values.
        for (args, message) in [
            (
                &["--port", "70000"][..],
                "command line: 'port': argument must be between 0 and 65535 inclusive; for \
                 example: port 6379",
            ),
            (&["--nosuch", "1"], "command line: 'nosuch': no such directive; --help lists all"),
            (
                &["--port"],
                "command line: 'port': wrong number of arguments; for example: port 6379",
            ),
            (
                &["--requirepass", "--save"],
                "command line: 'requirepass': wrong number of arguments; for example: requirepass \
                 \"text in quotes\"",
            ),
            (
                &["docter"],
                "cannot read the configuration file 'docter': No such file or directory (os error \
                 2); name one that is there and that this user may read, or did you mean \
                 'eagle-node doctor'?",
            ),
            (&["--"], "command line: '': no such directive; --help lists all"),
            (
                &["-p", "1"],
                "command line: '-p' is neither a file nor a flag; flags begin with --, see --help",
            ),
            (
                &["--appendonly", "yes", "--pool", "none"],
                "command line: 'appendonly': with 'pool none' nothing is kept, so the only value \
                 is 'no'",
            ),
        ] {
            assert_eq!(start(args).unwrap_err().to_string(), message);
        }
    }

    #[test]
    fn help_and_version_are_printed() {
        // The help names every directive of the table.
        let Ok(StartupAction::Print(help)) = start(&["--help"]) else { panic!("no help") };
        for row in TABLE.iter() {
            assert!(help.contains(row.name), "{}", row.name);
        }
        assert!(help.contains("--into"));
        let Ok(StartupAction::Print(version)) = start(&["-v"]) else { panic!("no version") };
        assert!(version.contains(crate::VERSION));
    }

    #[test]
    fn the_replica_priority_causes_no_warning() {
        // It has an effect, because Sentinel reads it in INFO.
        let Ok(StartupAction::Serve { config, startup_messages, .. }) =
            start(&["--slave-priority", "7"])
        else {
            panic!("does not start")
        };
        assert_eq!([Config::default().replica.priority, config.replica.priority], [100, 7]);
        assert!(startup_messages.is_empty(), "{startup_messages:?}");
    }

    #[test]
    fn a_tiny_maxmemory_causes_a_warning() {
        // The warning matches Redis. There is none for 1 MB or for no limit.
        let startup_messages = |text| match start(&["--maxmemory", text]) {
            Ok(StartupAction::Serve { startup_messages, .. }) => startup_messages,
            _ => panic!("does not start"),
        };
        assert!(startup_messages("1mb").is_empty() && startup_messages("0").is_empty());
        let startup_messages = startup_messages("1000");
        assert!(startup_messages[0].starts_with("WARNING: maxmemory is only"));
    }
}
