//! Parses configuration files: lines of `directive value...` in the syntax of `redis.conf`.
//!
//! See [`encoding`] for the supported encodings. Blank lines and lines that start with `#` are
//! ignored. Arguments are separated by whitespace; `"..."` supports the escapes `\n \r \t \b \a
//! \xHH`, and `'...'` only `\'`. `include path` reads another file in place, or all files that
//! match a pattern (`conf.d/*.conf`) in name order. Later lines override earlier ones, except that
//! `save` lines accumulate. They are reset by `save ""`, and by a `save` line that follows an
//! included file's. An error names the file, the line, the directive and the fix.
//!
//! A *row* is a directive's entry in the directive table. An *inert* directive is one of Redis that
//! is accepted but has no effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
};

use eagle_resp::words;
use eagle_shard::{compact_sort::CompactSort, glob};

use super::{
    Config,
    format::{DirectiveError, ValueFormat},
    hints,
    loadmodule::{self, ModuleLine},
    table::{self, ConfigField, DirectiveSpec},
};
use crate::{
    acl,
    config::encoding,
    file_ops,
    table::names::{RenameError, RenamedCommands},
};

/// The maximum include depth, which turns an include cycle into an error.
const INCLUDE_DEPTH_MAX: u8 = 16;

/// Redis directives that are rejected, because silently ignoring them would be unsafe.
const UNSUPPORTED: [(&str, &str); 2] = [
    ("sentinel", "this server is no sentinel; remove the line"),
    ("slave-of", "the directive is called replicaof"),
];

/// Obsolete directives that Redis still accepts and ignores.
const OBSOLETE: [&str; 3] =
    ["list-max-ziplist-entries", "list-max-ziplist-value", "lua-replicate-commands"];

/// Where a setting was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingSource {
    /// A line of this file (`-`: standard input), counted from 1.
    Line {
        /// The file's path, as given.
        path: String,
        /// The line number.
        number: usize,
    },
    /// The environment variable of this name.
    Variable(String),
    /// The command line.
    Flag,
}

/// A configuration error: one sentence that says what to correct. It does not quote values, which
/// may be passwords.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// Where the setting was written; `None` if the file itself is the problem.
    pub source: Option<SettingSource>,
    /// The problem and its fix.
    pub reason: String,
}

impl std::error::Error for ConfigError {}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line { path, number } if path == "-" => {
                write!(f, "standard input, line {number}")
            }
            Self::Line { path, number } => write!(f, "{path}, line {number}"),
            Self::Variable(name) => write!(f, "environment variable {name}"),
            Self::Flag => f.write_str("command line"),
        }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(source) = &self.source {
            write!(f, "{source}: ")?;
        }
        f.write_str(&self.reason)
    }
}

/// Builds a [`Config`] from files, variables and flags.
#[derive(Debug, Default)]
pub struct ConfigBuilder {
    /// The settings so far.
    pub config: Config,
    /// Messages to log at startup.
    pub startup_messages: Vec<String>,
    /// The users with their rules, and where each was defined.
    users: Vec<UserLine>,
    /// The include depth of the last `save` line. With `None`, the next `save` replaces the current
    /// value.
    save_depth: Option<u8>,
    /// The directives that were last set by an argument of `loadmodule`.
    module_arguments: BTreeSet<&'static str>,
    /// Where each directive was last set.
    pub sources: BTreeMap<&'static str, SettingSource>,
}

/// A `user` line.
#[derive(Debug)]
struct UserLine {
    /// The name, followed by the rules.
    args: Vec<Vec<u8>>,
    source: SettingSource,
    /// The include depth of the line's file.
    depth: u8,
}

impl ConfigBuilder {
    /// Reads the file at `path`.
    pub fn read_file(&mut self, path: &str) -> Result<(), ConfigError> {
        self.read_at_depth(path, 0)
    }

    fn read_at_depth(&mut self, path: &str, depth: u8) -> Result<(), ConfigError> {
        let text = std::fs::read(path).map_err(|error| ConfigError {
            source: None,
            reason: format!(
                "cannot read the configuration file '{path}': {error}; name one that is there and \
                 that this user may read"
            ),
        })?;
        self.read_text(&text, path, depth)
    }

    /// Parses the lines of a file. `path` is used in errors.
    pub fn read_text(&mut self, text: &[u8], path: &str, depth: u8) -> Result<(), ConfigError> {
        let text = encoding::decode(text).map_err(|error| ConfigError {
            source: Some(SettingSource::Line { path: path.to_owned(), number: error.line }),
            reason: error.to_string(),
        })?;
        for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
            let line = line.trim_ascii();
            if line.is_empty() || line.starts_with(b"#") {
                continue;
            }
            let source = SettingSource::Line { path: path.to_owned(), number: index + 1 };
            let Some(args) = words::split(line) else {
                return Err(ConfigError {
                    source: Some(source),
                    reason: "unbalanced quotes; close each quote, with a blank behind it"
                        .to_owned(),
                });
            };
            let [name, values @ ..] = args.as_slice() else {
                continue;
            };
            self.apply(name, values, source, depth)?;
        }
        Ok(())
    }

    /// Applies a line of a file or a flag: a directive, or `include`.
    pub fn apply(
        &mut self,
        name: &[u8],
        values: &[Vec<u8>],
        source: SettingSource,
        depth: u8,
    ) -> Result<(), ConfigError> {
        if name.eq_ignore_ascii_case(b"include") {
            self.include(values, source, depth)
        } else {
            self.set(name, values, source, depth)
        }
    }

    fn include(
        &mut self,
        values: &[Vec<u8>],
        source: SettingSource,
        depth: u8,
    ) -> Result<(), ConfigError> {
        let path = match values {
            [path] => str::from_utf8(path).ok(),
            _ => None,
        };
        let Some(path) = path else {
            return Err(ConfigError {
                source: Some(source),
                reason: "'include' takes one path".to_owned(),
            });
        };
        if depth == INCLUDE_DEPTH_MAX {
            return Err(ConfigError {
                source: Some(source),
                reason: format!(
                    "'include' is nested more than {INCLUDE_DEPTH_MAX} deep; does a file include \
                     itself?"
                ),
            });
        }
        // Redis enters `dir` as soon as it reads that line.
        let in_dir = self.config.working_dir().join(path).to_string_lossy().into_owned();
        let paths = find_included(path, &in_dir).map_err(|error| ConfigError {
            source: Some(source.clone()),
            reason: format!("'{path}' cannot be included: {error}"),
        })?;
        paths.iter().try_for_each(|path| {
            // An error in the included file points to its own line; a missing file, to the
            // `include` line.
            self.read_at_depth(path, depth + 1).map_err(|error| ConfigError {
                source: error.source.or_else(|| Some(source.clone())),
                ..error
            })
        })
    }

    /// Sets one directive from its arguments.
    fn set(
        &mut self,
        name: &[u8],
        values: &[Vec<u8>],
        source: SettingSource,
        depth: u8,
    ) -> Result<(), ConfigError> {
        let display_name = String::from_utf8_lossy(name).to_ascii_lowercase();
        let make_error = |reason: String| ConfigError {
            source: Some(source.clone()),
            reason: format!("'{display_name}': {reason}"),
        };
        if let Some((_, reason)) =
            UNSUPPORTED.iter().find(|(rejected, _)| *rejected == display_name)
        {
            return Err(make_error((*reason).to_owned()));
        }
        if display_name == "rename-command" {
            return self.rename_command(values).map_err(|reason| make_error(reason.to_owned()));
        }
        if display_name == "user" {
            return self.add_user_line(values, depth, make_error);
        }
        if display_name == "role" {
            let reason = "ACL roles are not supported; add their rules to each 'user' line";
            return Err(make_error(reason.to_owned()));
        }
        if OBSOLETE.contains(&display_name.as_str()) {
            self.startup_messages
                .push(format!("directive '{display_name}' is of the past and has no effect"));
            return Ok(());
        }
        if display_name == "loadmodule" {
            let line = ModuleLine::parse(values).map_err(make_error)?;
            return self.apply_module_line(line, &source, depth);
        }
        match table::find(name) {
            Some(row) => match self.set_row(row, values, &source, depth).map_err(make_error) {
                Err(error) if matches!(row.format, ValueFormat::Custom(_)) => {
                    self.tolerate(loadmodule::was_ignored(row.name), error)
                }
                result => result,
            },
            None if loadmodule::is_module_directive(&display_name)
                && hints::closest_directive(&display_name).is_none() =>
            {
                self.warn_of_no_effect(&display_name);
                Ok(())
            }
            None => Err(ConfigError {
                source: Some(source),
                reason: hints::unknown_directive(&display_name),
            }),
        }
    }

    /// Sets a directive of the table. The error is the reason, with an example.
    fn set_row(
        &mut self,
        row: &'static DirectiveSpec,
        values: &[Vec<u8>],
        source: &SettingSource,
        depth: u8,
    ) -> Result<(), String> {
        let is_comment = |value: &Vec<u8>| match row.format {
            ValueFormat::Words => value == b"#",
            _ => value.starts_with(b"#"),
        };
        if matches!(source, SettingSource::Line { .. }) && values.iter().skip(1).any(is_comment) {
            return Err("a comment cannot follow a value; move it to its own line".to_owned());
        }
        // As in Redis, a list in one argument is split again: `--save '""'` is `save ""`.
        let split = match (values, row.format) {
            (
                [list],
                ValueFormat::Addresses | ValueFormat::Custom(_) | ValueFormat::OutputLimits,
            ) if row.format.takes_multiple_args() => {
                words::split(list).filter(|words| !words.is_empty())
            }
            _ => None,
        };
        let values = split.as_deref().unwrap_or(values);
        let value = match values {
            [value] if row.name == "rdbcompression" && is_compression_algorithm(value) => {
                let text = "an algorithm in 'rdbcompression' means 'yes': snapshots use LZF";
                self.startup_messages.push(text.to_owned());
                Ok(b"yes".to_vec())
            }
            [value] => Ok(value.clone()),
            [] if row.format.allows_empty() => Ok(Vec::new()),
            [_, ..] if row.format.takes_multiple_args() => Ok(values.join(&b' ')),
            _ => Err(DirectiveError::ArgCount),
        };
        let set = value.and_then(|value| {
            let resets = values.iter().any(Vec::is_empty);
            let adds =
                row.format.accumulates() && !resets && self.appends_save_point(source, depth);
            let value = if adds { [row.get(&self.config), value].join(&b' ') } else { value };
            row.set(&mut self.config, &value)
        });
        set.map_err(|error| hints::invalid_value(row, &values.concat(), error))?;
        self.sources.insert(row.name, source.clone());
        self.module_arguments.remove(row.name);
        if depth > 0 {
            // `CONFIG REWRITE` needs to know this, because it does not edit included files.
            self.config.included_directives.insert(row.name.into());
        }
        if matches!(row.field, ConfigField::Inert)
            && self.config.inert_values.contains_key(row.name)
        {
            self.warn_of_no_effect(row.name);
        }
        Ok(())
    }

    /// Turns the error for a value into a warning, if earlier releases started with it.
    fn tolerate(&mut self, was_ignored: bool, error: ConfigError) -> Result<(), ConfigError> {
        if !was_ignored {
            return Err(error);
        }
        self.startup_messages.push(format!("{}; it is ignored", error.reason));
        Ok(())
    }

    fn warn_of_no_effect(&mut self, name: &str) {
        self.startup_messages.push(format!("directive '{name}' is accepted but has no effect"));
    }

    /// Sets the directives that a module's arguments stand for. Within files, a directive's own
    /// line wins wherever it is, because `CONFIG REWRITE` updates only that.
    fn apply_module_line(
        &mut self,
        line: ModuleLine,
        source: &SettingSource,
        depth: u8,
    ) -> Result<(), ConfigError> {
        let is_line = |source: &SettingSource| matches!(source, SettingSource::Line { .. });
        for (name, value, was_ignored) in line.directives {
            let has_own_line = self.sources.get(name).is_some_and(is_line)
                && !self.module_arguments.contains(name);
            if !(has_own_line && is_line(source)) {
                self.set(name.as_bytes(), &[value], source.clone(), depth)
                    .or_else(|error| self.tolerate(was_ignored, error))?;
                self.module_arguments.insert(name);
                self.config.included_directives.insert(name.into());
            }
        }
        self.startup_messages.extend(line.warnings);
        Ok(())
    }

    /// Whether this `save` line adds to the earlier ones. An environment variable holds the whole
    /// value.
    fn appends_save_point(&mut self, source: &SettingSource, depth: u8) -> bool {
        let is_whole = matches!(source, SettingSource::Variable(_));
        let last = std::mem::replace(&mut self.save_depth, (!is_whole).then_some(depth));
        !is_whole && last.is_some_and(|last| last <= depth)
    }

    /// Renames or disables a command. An unknown command is not an error.
    fn rename_command(&mut self, args: &[Vec<u8>]) -> Result<(), &'static str> {
        let [old, new] = args else {
            return Err("wrong number of arguments");
        };
        self.config.renamed_commands.push((old.clone(), new.clone()));
        match RenamedCommands::new(&self.config.renamed_commands) {
            Ok(_) => {}
            Err(RenameError::Taken) => return Err("Target command name already exists"),
            Err(RenameError::Unknown) => {
                self.config.renamed_commands.pop();
                let old = String::from_utf8_lossy(old);
                self.startup_messages
                    .push(format!("rename-command: there is no command '{old}' to be renamed"));
            }
        }
        Ok(())
    }

    /// Records a `user` line. It redefines the default user or creates another. A definition after
    /// an `include` overrides the included one, which `CONFIG REWRITE` relies on.
    fn add_user_line(
        &mut self,
        args: &[Vec<u8>],
        depth: u8,
        make_error: impl Fn(String) -> ConfigError,
    ) -> Result<(), ConfigError> {
        let Some(name) = args.first() else {
            return Err(make_error("wrong number of arguments".to_owned()));
        };
        self.users.retain(|known| known.args[0] != *name || known.depth <= depth);
        if self.users.iter().any(|known| known.args[0] == *name) {
            return Err(make_error("a user can only be defined once".to_owned()));
        }
        if depth > 0 {
            self.config.included_directives.insert([b"user ", name.as_slice()].concat());
        }
        let source = make_error(String::new()).source.expect("the error has a source");
        self.users.push(UserLine { args: args.to_vec(), source, depth });
        Ok(())
    }

    /// Creates the users, once the default channel permissions are known.
    fn create_users(&mut self) -> Result<(), ConfigError> {
        let channels = self.config.default_channel_access();
        let lines = std::mem::take(&mut self.users);
        for UserLine { args, source, .. } in &lines {
            // By a mistake in quoting, the name may include a password.
            let name = args[0].split(u8::is_ascii_whitespace).next().unwrap_or_default();
            let name = String::from_utf8_lossy(name).into_owned();
            let make_error = |reason: String| ConfigError {
                source: Some(source.clone()),
                reason: format!("'user' {name}: {reason}"),
            };
            if !self.config.aclfile.is_empty() {
                return Err(make_error(
                    "users are described either in the aclfile or here, not in both".to_owned(),
                ));
            }
            let mut acl = (*self.config.acl).clone();
            if args[0] == acl::DEFAULT_USER {
                acl = acl.with_default_reset(channels);
            }
            let rules: Vec<&[u8]> = args[1..].iter().map(Vec::as_slice).collect();
            let acl = acl.with_user(&args[0], &rules, channels).map_err(|error| {
                make_error(match error {
                    acl::SetUserError::InvalidName => {
                        "a name has no blanks and no zero bytes".to_owned()
                    }
                    acl::SetUserError::UnmatchedParenthesis(_) => {
                        "unmatched parenthesis in a selector".to_owned()
                    }
                    // Other rules are not quoted, because they may be passwords.
                    acl::SetUserError::Rule(rule, error @ acl::RuleError::UnknownCommand) => {
                        format!("{}: {error}", String::from_utf8_lossy(&rule))
                    }
                    acl::SetUserError::Rule(_, error) => error.to_string(),
                })
            })?;
            if acl.user(&args[0]).is_some_and(|user| user.is_disabled()) {
                self.startup_messages.push(format!(
                    "The user '{name}' is disabled and cannot log in. The rule 'on' enables it."
                ));
            }
            self.config.acl = acl.into();
        }
        let words = lines.iter().map(|line| line.args.iter().map(Vec::as_slice).collect());
        self.config.keep_admin_logins(&Vec::from_iter(words));
        Ok(())
    }

    /// Creates the users and checks for conflicting settings, after everything is read.
    pub fn check(&mut self) -> Result<(), ConfigError> {
        self.create_users()?;
        self.config.check().map_err(|(name, reason)| {
            let source = self.sources.get(name).cloned();
            ConfigError { source, reason: format!("'{name}': {reason}") }
        })
    }

    /// Stores the absolute path of the file in the configuration.
    pub fn set_config_file(&mut self, path: &str) {
        let absolute = std::path::absolute(Path::new(path));
        self.config.config_file =
            absolute.map_or_else(|_| path.to_owned(), |path| path.to_string_lossy().into_owned());
    }
}

/// The files of an `include`: those at `path`, or if there are none those at `in_dir`.
fn find_included(path: &str, in_dir: &str) -> std::io::Result<Vec<String>> {
    for candidate in [path, in_dir] {
        let paths = expand_include(candidate)?;
        if let Some(first) = paths.first()
            && visible(std::fs::metadata(first))?.is_some()
        {
            return Ok(paths);
        }
    }
    expand_include(path)
}

/// As in a shell, a path that this user may not search matches nothing.
fn visible<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(None),
        result => file_ops::optional(result),
    }
}

/// Expands the path of an `include`: one file, or all that match a pattern (possibly none), sorted
/// by name.
fn expand_include(path: &str) -> std::io::Result<Vec<String>> {
    let (directory, pattern) =
        path.rsplit_once('/').map_or((".", path), |(directory, name)| (directory, name));
    if !pattern.contains(['*', '?', '[']) {
        return Ok(vec![path.to_owned()]);
    }
    let entries = visible(std::fs::read_dir(if directory.is_empty() { "/" } else { directory }))?;
    let entries = entries.into_iter().flatten().collect::<Result<Vec<_>, _>>()?;
    let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
    let matches = |name: &String| {
        glob::matches(pattern.as_bytes(), name.as_bytes(), glob::MatchCase::Sensitive)
    };
    // As in a shell, a pattern does not match names that start with a dot.
    let mut names: Vec<String> =
        names.filter(|name| !name.starts_with('.') && matches(name)).collect();
    names.compact_sort();
    Ok(names.iter().map(|name| format!("{directory}/{name}")).collect())
}

/// Whether it is a value that Valkey 9.2 has added to `rdbcompression`.
fn is_compression_algorithm(value: &[u8]) -> bool {
    matches!(&value.to_ascii_lowercase()[..], b"lzf" | b"lz4" | b"zstd")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<ConfigBuilder, ConfigError> {
        let mut settings = ConfigBuilder::default();
        settings.read_text(text.as_bytes(), "eagle.conf", 0).map(|()| settings)
    }

    #[test]
    fn a_file_sets_what_it_names() {
        // Covers comments, case, whitespace and multiple values. The last of two lines wins.
        let settings = read(
            "# EagleDB\n\n  PORT 7000\r\nport 7001\nbind 127.0.0.1 -::1\nmaxmemory 1gb\nsave \"\"\n\
             client-output-buffer-limit normal 1mb 0 0\nrequirepass 'a b'\naof-timestamp-enabled \
             yes\n",
        )
        .unwrap();
        assert_eq!(settings.config.port, 7001);
        assert_eq!(settings.config.bind, ["127.0.0.1", "-::1"]);
        assert_eq!(settings.config.maxmemory, 1 << 30);
        assert_eq!(settings.config.client_output_buffer_limit.normal.hard_bytes, 1 << 20);
        assert_eq!(settings.config.client_output_buffer_limit.pubsub.hard_bytes, 32 << 20);
        assert_eq!(settings.config.requirepass.0, b"a b");
        assert_eq!(
            settings.startup_messages,
            ["directive 'aof-timestamp-enabled' is accepted but has no effect"]
        );
    }

    #[test]
    fn lines_of_save_add_up() {
        // Matches redis-server 7.0.15, except that it also resets a file's own lines after an
        // `include`.
        let dir = std::env::temp_dir().join(format!("eagle-save-lines-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let included_path = dir.join("included.conf");
        std::fs::write(&included_path, "save 5 5\nsave 6 6\n").unwrap();
        for (text, expected) in [
            ("save 900 1\nsave 300 10", "900 1 300 10"),
            ("save 900 1\nsave", "900 1"),
            ("save", ""),
            ("save 900 1\nsave \"\"", ""),
            ("save 900 1\nsave ''\nsave 60 1 70 2\nsave 80 3", "60 1 70 2 80 3"),
            ("INCLUDE", "5 5 6 6"),
            ("save 1 1\nINCLUDE", "1 1 5 5 6 6"),
            ("INCLUDE\nsave 1 1\nsave 2 2", "1 1 2 2"),
        ] {
            let text = text.replace("INCLUDE", &format!("include {}", included_path.display()));
            assert_eq!(read(&text).unwrap().config.value("save"), expected, "{text}");
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn empty_values_are_allowed_where_redis_allows_them() {
        // An empty value clears some directives and leaves others unchanged. For the rest it is an
        // error.
        let none = read(
            "bind\nlatency-tracking-info-percentiles\nclient-output-buffer-limit\nslaveof NO ONE",
        )
        .unwrap();
        assert!(none.config.bind.is_empty() && none.config.latency_percentiles.is_empty());
        assert_eq!(
            none.config.client_output_buffer_limit,
            Config::default().client_output_buffer_limit
        );
        for name in ["oom-score-adj-values", "notify-keyspace-events", "replicaof", "requirepass"] {
            let reason = read(name).unwrap_err().reason;
            assert!(
                reason.starts_with(&format!("'{name}': wrong number of arguments; ")),
                "{reason}"
            );
        }
    }

    #[test]
    fn an_error_names_the_line_and_the_remedy() {
        // Each error is one sentence, and never quotes a password.
        for (text, message) in [
            (
                "port 1\nmaxclients 0",
                "line 2: 'maxclients': argument must be between 1 and 4294967295 inclusive; for \
                 example: maxclients 10000",
            ),
            ("foo bar", "line 1: 'foo': no such directive; --help lists all"),
            ("port \"70", "line 1: unbalanced quotes; close each quote, with a blank behind it"),
            ("port = 2", "line 1: 'port': wrong number of arguments; for example: port 6379"),
            ("prot 1", "line 1: 'prot': no such directive; did you mean 'port'?"),
            (
                "requirepass one two",
                "line 1: 'requirepass': wrong number of arguments; for example: requirepass \"text \
                 in quotes\"",
            ),
            (
                "maxmemory 1,5GiB",
                "line 1: 'maxmemory': argument must be a memory value; for example: maxmemory 100mb",
            ),
            (
                "appendonly False",
                "line 1: 'appendonly': argument must be 'yes' or 'no'; for example: appendonly no",
            ),
            (
                "appendfsync allways",
                "line 1: 'appendfsync': argument(s) must be one of the following: everysec, \
                 always, no; for example: sync always",
            ),
            (
                "together bull:*: # queues",
                "line 1: 'together': a comment cannot follow a value; move it to its own line",
            ),
            (
                "list-max-ziplist-entries 5\ntls-key-file-pass x",
                "line 2: 'tls-key-file-pass': keys with a passphrase are not supported; write the \
                 key without, into a file that nobody else can read",
            ),
            (
                "rename-command GET set",
                "line 1: 'rename-command': Target command name already exists",
            ),
            ("rename-command GET", "line 1: 'rename-command': wrong number of arguments"),
            ("user a on\nuser a off", "line 2: 'user': a user can only be defined once"),
            (
                "port 1\nmax\0clients 5\n",
                "line 2: a zero byte; this is no text, or the file is damaged: write it anew, as \
                 UTF-8",
            ),
        ] {
            assert_eq!(read(text).unwrap_err().to_string(), format!("eagle.conf, {message}"));
        }
    }

    #[test]
    fn users_are_made_when_all_is_read() {
        // The order of lines does not matter for the default channel permissions, the ACL file or
        // the default user's password.
        let checked = |text: &str| {
            let mut settings = read(text).unwrap();
            settings.check().map(|()| settings).map_err(|error| error.to_string())
        };
        let users = |text: &str| {
            let lines = checked(text).unwrap().config.acl.config_lines();
            lines.into_iter().map(|line| String::from_utf8(line).unwrap()).collect::<Vec<_>>()
        };
        let open = "user default on nopass sanitize-payload ~* &* +@all";
        let a = users("user a on nopass (+get ~x)\nacl-pubsub-default allchannels");
        assert_eq!(a, ["user a on nopass sanitize-payload &* -@all (~x &* -@all +get)", open]);
        let default = users("user default on +get\nrequirepass x");
        assert_eq!(default, ["user default on sanitize-payload resetchannels -@all +get"]);
        for (text, message) in [
            (
                "user a on\naclfile x",
                "users are described either in the aclfile or here, not in both",
            ),
            ("user a +nosuch", "+nosuch: Unknown command or category name in ACL"),
            ("user a (on", "unmatched parenthesis in a selector"),
            ("user a foo", "Syntax error"),
        ] {
            assert_eq!(
                checked(text).unwrap_err(),
                format!("eagle.conf, line 1: 'user' a: {message}")
            );
        }
    }

    #[test]
    fn files_include_files_but_not_themselves() {
        // An included file applies at the position of the `include`. A cycle or a missing file is
        // an error.
        let dir = std::env::temp_dir().join(format!("eagle-config-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let (inner, cycle) = (dir.join("inner.conf"), dir.join("circle.conf"));
        std::fs::write(&inner, "port 7002\n").unwrap();
        std::fs::write(&cycle, format!("include {}\n", cycle.display())).unwrap();
        assert_eq!(
            read(&format!("port 1\ninclude {}", inner.display())).unwrap().config.port,
            7002
        );
        let circular = read(&format!("include {}", cycle.display())).unwrap_err();
        assert!(circular.reason.contains("does a file include itself?"), "{circular}");
        std::fs::write(dir.join("zz.conf"), "port 7003\n").unwrap();
        assert_eq!(
            read(&format!("include {}/[iz]*.conf", dir.display())).unwrap().config.port,
            7003
        );
        assert_eq!(
            read(&format!("port 1\ninclude {}/nothing*", dir.display())).unwrap().config.port,
            1
        );
        let relative = read(&format!("dir {}\ninclude inner.conf", dir.display()));
        assert_eq!(relative.unwrap().config.port, 7002, "a relative path may be in 'dir'");
        let missing = read("include /nowhere/at.all").unwrap_err();
        let message = "eagle.conf, line 1: cannot read the configuration file '/nowhere/at.all': ";
        assert!(missing.to_string().starts_with(message), "{missing}");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
