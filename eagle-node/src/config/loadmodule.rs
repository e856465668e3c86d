//! The `loadmodule` directive. No shared library is ever loaded: the file's name says which module
//! is meant, and the file need not exist.
//!
//! | module | result |
//! | --- | --- |
//! | search, those of the data types, redis-cell, Lua | built in; its arguments set directives |
//! | any other | an error |

use eagle_shard::{spec::BuiltinModule, types::TYPES};

use super::table::{ConfigField, TABLE};

/// The only built-in module without a data type.
pub(crate) static SEARCH_MODULE: BuiltinModule = BuiltinModule {
    name: "search",
    version: 21_005,
    valkey_name: Some("search"),
    libraries: &["redisearch", "search", "valkeysearch"],
    directive_prefixes: &["search-", "search."],
};

/// The modules that `MODULE LIST` shows.
pub(crate) fn builtin_modules() -> Vec<&'static BuiltinModule> {
    let mut modules = Vec::new();
    for module in TYPES.iter().filter_map(|data_type| data_type.module()).chain([&SEARCH_MODULE]) {
        if !modules.contains(&module) {
            modules.push(module);
        }
    }
    modules
}

/// A module that `loadmodule` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KnownModule {
    Listed(&'static BuiltinModule),
    /// It is built in, but not listed, and has no settings.
    Plain,
}

/// The arguments that have no value.
const SWITCHES: [&str; 4] = ["NOGC", "NO_MEM_POOLS", "SAFEMODE", "CONCURRENT_WRITE_MODE"];

/// The arguments of search that stand for a directive, apart from the settings of `FT.CONFIG`.
const SEARCH_ARGUMENTS: [(&str, &str); 3] = [
    ("EXTLOAD", "search-ext-load"),
    ("MAXEXPANSIONS", "search-max-prefix-expansions"),
    ("MAXPREFIXEXPANSIONS", "search-max-prefix-expansions"),
];

/// Whether a name belongs to a module that `loadmodule` accepts. Each release of a module adds
/// directives, so the table cannot have all of them.
#[must_use]
pub fn is_module_directive(name: &str) -> bool {
    let mut prefixes = builtin_modules().into_iter().flat_map(|module| module.directive_prefixes);
    prefixes.any(|prefix| name.starts_with(prefix))
}

/// Whether earlier releases ignored a directive and its argument. An invalid value that they
/// accepted must not prevent a start.
pub(super) fn was_ignored(directive: &str) -> bool {
    directive.starts_with("ts-") || directive == "array-slice-size"
}

/// The effect of a `loadmodule` line.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ModuleLine {
    /// The directives that its arguments set, with their values, and whether earlier releases
    /// ignored that argument.
    pub directives: Vec<(&'static str, Vec<u8>, bool)>,
    /// Messages to log at startup.
    pub warnings: Vec<String>,
}

impl ModuleLine {
    /// Parses the path and the arguments after `loadmodule`.
    ///
    /// # Errors
    /// The reason, if the module is not available or an argument lacks its value.
    pub fn parse(values: &[Vec<u8>]) -> Result<Self, String> {
        let mut words: Vec<String> =
            values.iter().map(|value| String::from_utf8_lossy(value).into_owned()).collect();
        // A variable or a quoted flag has the path and the arguments in one value.
        if let [line] = &words[..]
            && let Some((path, arguments)) = line.split_once(".so ")
        {
            let arguments = arguments.split_whitespace().map(str::to_owned);
            words = std::iter::once(format!("{path}.so")).chain(arguments).collect();
        }
        let Some((path, arguments)) = words.split_first() else {
            return Err("wrong number of arguments; for example: loadmodule rejson.so".to_owned());
        };
        let file = path.rsplit('/').next().unwrap_or(path);
        let module = find_module(file).ok_or_else(|| {
            format!(
                "the module '{file}' is not available: those that come with Redis 8 are built \
                 in, and no others can be loaded; remove the directive"
            )
        })?;
        let mut line = Self::default();
        line.read_arguments(module, file, arguments)?;
        Ok(line)
    }

    fn read_arguments(
        &mut self,
        module: KnownModule,
        file: &str,
        arguments: &[String],
    ) -> Result<(), String> {
        let mut arguments = arguments.iter();
        while let Some(name) = arguments.next() {
            let name = name.to_ascii_uppercase();
            let value = if SWITCHES.contains(&&*name) { None } else { arguments.next() };
            let is_lenient =
                |directive| was_ignored(directive) || name.eq_ignore_ascii_case(directive);
            match (directive_of_argument(module, &name), value) {
                (Some(directive), Some(value)) => {
                    let value = directive_value(directive, value);
                    self.directives.push((directive, value, is_lenient(directive)));
                }
                (Some(directive), None) if !is_lenient(directive) => {
                    return Err(format!("the argument {name} needs a value"));
                }
                _ => self.warnings.push(format!(
                    "module '{file}': argument {name} is accepted but has no effect"
                )),
            }
        }
        Ok(())
    }
}

fn find_module(file: &str) -> Option<KnownModule> {
    let stem = file.split('.').next()?.to_ascii_lowercase().replace(['-', '_'], "");
    let stem = stem.strip_prefix("lib").unwrap_or(&stem);
    match stem {
        "rediscell" | "valkeylua" | "lua" => Some(KnownModule::Plain),
        _ => builtin_modules()
            .into_iter()
            .find(|module| module.libraries.contains(&stem))
            .map(KnownModule::Listed),
    }
}

fn directive_of_argument(module: KnownModule, name: &str) -> Option<&'static str> {
    if module == KnownModule::Listed(&SEARCH_MODULE) {
        let listed = SEARCH_ARGUMENTS.iter().find(|(known, _)| *known == name);
        return listed.map(|(_, directive)| *directive).or_else(|| search_directive(name));
    }
    let types = TYPES.iter().filter(|it| it.module().map(KnownModule::Listed) == Some(module));
    let mut directives = types.flat_map(|data_type| data_type.directives);
    let found =
        directives.find(|it| it.arguments.contains(&name) || it.name.eq_ignore_ascii_case(name));
    found.map(|directive| directive.name)
}

/// The directive for a setting of `FT.CONFIG`, whose name is in upper case.
#[must_use]
pub fn search_directive(setting: &str) -> Option<&'static str> {
    // In the directive table, `ConfigField::Search` has the directive's name in `FT.CONFIG`.
    let is_match = |field| matches!(field, ConfigField::Search(name) if name == setting);
    TABLE.iter().find(|row| is_match(row.field)).map(|row| row.name)
}

/// Converts a value of `FT.CONFIG` or of a module argument to that of its directive. They differ in
/// how they say that results are unlimited.
#[must_use]
pub fn directive_value(directive: &str, value: &str) -> Vec<u8> {
    const RESULTS_MAX: i128 = 1 << 31;
    let is_unlimited = value.eq_ignore_ascii_case("unlimited")
        || value.parse().is_ok_and(|number: i128| !(0..RESULTS_MAX).contains(&number));
    if is_unlimited && directive.ends_with("-results") {
        RESULTS_MAX.to_string().into_bytes()
    } else {
        value.as_bytes().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{file::ConfigBuilder, rewrite::rewrite_text};

    fn read(text: &str) -> Result<ConfigBuilder, String> {
        let mut builder = ConfigBuilder::default();
        let result = builder.read_text(text.as_bytes(), "a.conf", 0);
        result.map(|()| builder).map_err(|error| error.reason)
    }

    #[test]
    fn a_module_is_accepted_with_a_warning_or_refused() {
        // The paths are those of the images of Redis 8, Redis Stack and Valkey.
        for path in [
            "/usr/local/lib/redis/modules//redisearch.so",
            "./modules/redisjson/rejson.so",
            "/opt/redis-stack/lib/redisearch.Linux-x86_64.2.10.5.so",
            "/usr/lib/valkey/libjson.so",
            "/usr/lib/valkey/libsearch.so",
            "/usr/lib/valkey/libvalkey_bloom.so",
            "a/redisbloom.so",
            "libredis_cell.so",
        ] {
            let messages = read(&format!("LoadModule {path}")).unwrap().startup_messages;
            assert!(messages.is_empty(), "{path}: {messages:?}");
        }
        for (line, warning) in [
            ("loadmodule a/redistimeseries.so RETENTION_POLICY x", "it is ignored"),
            ("loadmodule redisearch.so NOGC timeout 7", "argument NOGC is accepted but has no"),
            ("loadmodule redisbloom.so bf-error-rate 7", "it is ignored"),
            ("array-slice-size 1000", "it is ignored"),
            ("ts-compaction-policy x", "it is ignored"),
            ("json.max-path-limit 64", "'json.max-path-limit' is accepted but has no effect"),
        ] {
            let messages = read(line).unwrap().startup_messages;
            assert!(messages.len() == 1 && messages[0].contains(warning), "{messages:?}");
        }
        for (line, error) in [
            ("loadmodule /search/redisgraph.so", "the module 'redisgraph.so' is not available"),
            ("loadmodule", "wrong number of arguments"),
            ("loadmodule redisearch.so TIMEOUT", "the argument TIMEOUT needs a value"),
            ("loadmodule redisearch.so DEFAULT_DIALECT 9", "must be between 1 and 4"),
            ("loadmodule redisearch.so EXTLOAD scorer.so", "extensions cannot be loaded"),
            ("search-timeuot 5", "did you mean 'search-timeout'?"),
        ] {
            let reason = read(line).map(drop).unwrap_err();
            assert!(reason.contains(error), "{line}: {reason}");
        }
    }

    #[test]
    fn an_argument_may_have_the_name_of_its_directive_or_an_older_one() {
        // In either case of letters.
        let text = "loadmodule redisbloom.so bf-error-rate 0.2 CF-BUCKET-SIZE 4\n\
                    loadmodule redistimeseries.so CHUNK_TYPE UNCOMPRESSED\n";
        let config = read(text).unwrap().config;
        let values = ["bf-error-rate", "cf-bucket-size", "ts-encoding"].map(|it| config.value(it));
        assert_eq!(values, ["0.2", "4", "uncompressed"]);
    }

    #[test]
    fn arguments_set_directives_unless_the_file_does() {
        // So a value from CONFIG REWRITE wins, wherever its line is, and even if it is the default.
        let text = "search-min-prefix 4\nloadmodule redisearch.so MINPREFIX 3 TIMEOUT 9 \
                    MAXSEARCHRESULTS -1\nloadmodule \"redisbloom.so INITIAL_SIZE 400\"\n";
        let names =
            ["search-min-prefix", "search-timeout", "search-max-search-results", "bf-initial-size"];
        let config = read(text).unwrap().config;
        assert_eq!(names.map(|name| config.value(name)), ["4", "9", "2147483648", "400"]);
        let defaults: &[(&[u8], &[u8])] =
            &[(b"search-timeout", b"500"), (b"bf-initial-size", b"100")];
        let text = rewrite_text(text.as_bytes(), &config.with_changes(defaults, true).unwrap());
        let config = read(str::from_utf8(&text).unwrap()).unwrap().config;
        assert_eq!(names.map(|name| config.value(name)), ["4", "500", "2147483648", "100"]);
    }
}
