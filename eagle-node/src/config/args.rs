//! Parses the command line: a configuration file's path, then directives as flags (`eagle-node
//! node.conf --port 7000`).
//!
//! A flag takes all arguments up to the next `--`; a lone `-` reads the configuration from standard
//! input. Environment variables override the file and standard input: `EAGLE_CONF_` plus the
//! directive in upper case, with `_` for `-` (`EAGLE_CONF_MAXMEMORY_POLICY=allkeys-lru`). The long
//! prefix avoids clashes with orchestrators: Kubernetes sets variables like `EAGLE_PORT` for a
//! service. Flags are applied last.
//!
//! `EAGLE_CONF_DEFAULT_` plus a directive sets a default, for authors of container images. It
//! applies unless the file, another variable or a flag sets the directive.

use std::{collections::BTreeMap, io::Read};

/// The prefix of environment variables that set directives.
const ENV_PREFIX: &str = "EAGLE_CONF_";
/// The additional prefix of variables that the file overrides.
const ENV_DEFAULT_PREFIX: &str = "DEFAULT_";

use super::{
    Config, ConfigError,
    file::{ConfigBuilder, SettingSource},
    format::ValueFormat,
    hints,
    table::find,
    users,
};

/// Where each directive was last set, by name.
pub type DirectiveSources = BTreeMap<&'static str, SettingSource>;

/// What the arguments, the configuration file and the environment have set.
#[derive(Debug)]
pub struct StartupConfig {
    /// The configuration.
    pub config: Config,
    /// Messages to log at startup.
    pub startup_messages: Vec<String>,
    /// Where each directive was set.
    pub sources: DirectiveSources,
}

impl SettingSource {
    /// Whether it is a variable that only replaces the built-in default.
    pub(crate) fn is_default(&self) -> bool {
        let prefix = [ENV_PREFIX, ENV_DEFAULT_PREFIX].concat();
        matches!(self, Self::Variable(name) if name.starts_with(&prefix))
    }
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
    ) -> Result<StartupConfig, ConfigError> {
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
            settings.read_file(path)?;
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
        if config.cluster.is_failover_group() {
            config.launch.configured = config.requested_group_values();
            let outside = sources.iter().filter(|(_, it)| !is_in_file(it) && !it.is_default());
            config.launch.set_outside_file = outside.map(|(name, _)| name.to_string()).collect();
        }
        config.declines_persistence = config.appendonly == Some(false)
            && sources.contains_key("save")
            && config.save.is_empty();
        Ok(StartupConfig { config, startup_messages, sources })
    }
}

fn read_stdin() -> Result<Vec<u8>, ConfigError> {
    let mut text = Vec::new();
    std::io::stdin().read_to_end(&mut text).map_err(|error| ConfigError {
        source: None,
        reason: format!("cannot read the configuration from standard input: {error}"),
    })?;
    STDIN_TEXT.get_or_init(|| text.clone());
    Ok(text)
}

/// The configuration that was read from standard input, which a restart needs again.
pub(crate) static STDIN_TEXT: std::sync::OnceLock<Vec<u8>> = std::sync::OnceLock::new();

/// Overwrites the values of the flags that may have a password.
pub(crate) fn redact_secrets(arguments: &mut [Vec<u8>]) {
    const SECRETS: [&str; 5] =
        ["requirepass", "masterauth", "primaryauth", "cluster-secret", "user"];
    let mut is_secret = false;
    for argument in arguments {
        let flag = argument.strip_prefix(b"--").unwrap_or_default();
        let name = flag.split(|byte| b"= \t".contains(byte)).next().unwrap_or_default();
        let names_secret = SECRETS.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()));
        let mut value_start = 0;
        // A password may begin with `--` too.
        if names_secret || find(name).is_some() {
            (is_secret, value_start) = (names_secret, name.len() + "--=".len());
        }
        if is_secret {
            argument.iter_mut().skip(value_start).for_each(|byte| *byte = b'*');
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn start(args: &[&str]) -> Result<StartupConfig, ConfigError> {
        start_in(args, &[])
    }

    fn start_in(args: &[&str], environment: &[(&str, &str)]) -> Result<StartupConfig, ConfigError> {
        let args: Vec<_> = args.iter().map(|&arg| arg.to_owned()).collect();
        let environment: Vec<_> =
            environment.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Config::from_args(&args, &environment)
    }

    fn config(args: &[&str]) -> Config {
        start(args).unwrap().config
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
        let StartupConfig { config, .. } = started.unwrap();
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
        let StartupConfig { config, .. } = start_in(&["--maxmemory", "1gb"], &image).unwrap();
        assert!(
            config.timeout == 1 && !config.protected_mode,
            "a flag leaves the image's other defaults"
        );
        let conf = std::env::temp_dir().join(format!("eagle-image-{}.conf", std::process::id()));
        std::fs::write(&conf, "timeout 2\nprotected-mode yes\n").unwrap();
        let started = start_in(&[conf.to_str().unwrap()], &image);
        std::fs::remove_file(&conf).unwrap();
        let StartupConfig { config, .. } = started.unwrap();
        assert!(config.timeout == 2 && config.protected_mode, "the file wins over them");
        let StartupConfig { config, .. } = flagged.unwrap();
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
    fn the_replica_priority_causes_no_warning() {
        // It has an effect, because Sentinel reads it in INFO.
        let StartupConfig { config, startup_messages, .. } =
            start(&["--slave-priority", "7"]).unwrap();
        assert_eq!([Config::default().replica.priority, config.replica.priority], [100, 7]);
        assert!(startup_messages.is_empty(), "{startup_messages:?}");
    }

    #[test]
    fn a_tiny_maxmemory_causes_a_warning() {
        // The warning matches Redis. There is none for 1 MB or for no limit.
        let startup_messages = |text| start(&["--maxmemory", text]).unwrap().startup_messages;
        assert!(startup_messages("1mb").is_empty() && startup_messages("0").is_empty());
        let startup_messages = startup_messages("1000");
        assert!(startup_messages[0].starts_with("WARNING: maxmemory is only"));
    }
}
