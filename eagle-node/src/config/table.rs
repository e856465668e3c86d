//! The directive table. Each row has a directive's names, syntax, default and field in [`Config`],
//! a short text for `--help`, and a full one for the configuration file and the man page.
//!
//! There are three kinds of rows. `live` and `fixed` directives take effect, the latter only at
//! startup. `inert` ones are Redis directives that do nothing here: valid values are stored and
//! echoed, and a startup log message says so. `unsupported` ones name a feature that EagleDB lacks,
//! so they accept only the value that turns it off. Data types add rows of their own.

/// The [`FieldAccessor`] for a field of [`Config`].
macro_rules! field {
    ($($name:ident).+) => {
        super::FieldAccessor {
            get: |config| &config.$($name).+,
            get_mut: |config| &mut config.$($name).+,
        }
    };
}

mod backup;
pub mod groups;
mod inert;
mod modules;
mod newer_servers;
mod rows;

use std::sync::LazyLock;

use ahash::AHashMap;

use self::{
    backup::BACKUP, inert::INERT, modules::MODULES, newer_servers::NEWER_SERVERS, rows::EFFECTIVE,
};
use super::{
    AllowedClients, CertificateUserField, Config, EndpointType, EvictionPolicy, IoBackendChoice,
    LogLevel, OomScoreAdj, PipelineOrder, PoolMode, SecretBytes, SupervisorMode, SyncMode,
    format::{DirectiveError, DirectiveValue, OutputClass, ValueFormat},
};

/// All directives: the server's effective ones, those of modules, and the rest.
pub static TABLE: LazyLock<Vec<DirectiveSpec>> = LazyLock::new(|| {
    let of_types: Vec<DirectiveSpec> = modules::type_rows().collect();
    [EFFECTIVE, BACKUP, MODULES, &of_types, INERT, NEWER_SERVERS].concat()
});

/// The definition of one directive.
#[derive(Clone, Copy, Debug)]
pub struct DirectiveSpec {
    /// The name as in `redis.conf`, in lower case.
    pub name: &'static str,
    /// An older name that still works.
    pub alias: Option<&'static str>,
    /// The syntax of its value.
    pub format: ValueFormat,
    /// Its default, as text.
    pub default: &'static str,
    /// Where the value is stored.
    pub field: ConfigField,
    /// Whether `CONFIG SET` can change it.
    pub is_mutable: bool,
    /// Whether setting it is restricted by `enable-protected-configs`.
    pub protected: bool,
    /// Whether `CONFIG GET` patterns skip it, as Redis does with its developer directives.
    pub hidden: bool,
    /// Whether the main thread must act on a `CONFIG SET`, such as by opening a port, before the
    /// value is published (`server::settings`).
    pub needs_runtime: bool,
    /// A short description for the help.
    pub doc: &'static str,
    /// The full description for the configuration file and the man page.
    pub long_doc: &'static str,
}

/// Reads and writes a field of [`Config`].
#[derive(Debug)]
pub struct FieldAccessor<T> {
    get: fn(&Config) -> &T,
    get_mut: fn(&mut Config) -> &mut T,
}

impl<T> Clone for FieldAccessor<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for FieldAccessor<T> {}

/// Where a directive's value is stored.
#[derive(Clone, Copy, Debug)]
pub enum ConfigField {
    /// A field of [`Config`].
    Flag(FieldAccessor<bool>),
    /// A field of [`Config`].
    U16(FieldAccessor<u16>),
    /// A field of [`Config`].
    U32(FieldAccessor<u32>),
    /// A field of [`Config`].
    U64(FieldAccessor<u64>),
    /// A field of [`Config`].
    I64(FieldAccessor<i64>),
    /// A field of [`Config`], UTF-8.
    Text(FieldAccessor<String>),
    /// The password.
    Requirepass,
    /// A field of [`Config`] that is never logged.
    Redacted(FieldAccessor<SecretBytes>),
    /// A field of [`Config`].
    Words(FieldAccessor<Vec<String>>),
    /// A field of [`Config`] with the index of the chosen keyword.
    Choice(FieldAccessor<u8>),
    /// The log level.
    LogLevel,
    /// The eviction policy.
    EvictionPolicy,
    /// The storage medium of the pools, which are the shards' log files.
    Pool,
    /// The order of pipelined commands.
    PipelineOrder,
    /// The I/O backend.
    IoBackend,
    /// The name in a certificate that logs a client in.
    CertificateUser,
    /// The endpoint type that is advertised to clients.
    Endpoint,
    /// The process supervisor.
    Supervision,
    /// How the OOM score is adjusted.
    OomScoreAdj,
    /// The admin port.
    AdminPort,
    /// When writes are synced to the device (`appendfsync`).
    Sync,
    /// Redis' switch for the append-only file.
    AppendOnly,
    /// A field of [`Config`].
    Allowed(FieldAccessor<AllowedClients>),
    /// The output buffer limits.
    OutputLimits,
    /// The setting of `FT.CONFIG` with this name, in [`Config::search_settings`].
    Search(&'static str),
    /// [`Config::type_settings`].
    DataType,
    /// [`Config::inert_values`]: the value has no effect.
    Inert,
    /// Not stored: only the default is accepted. The text says why, and what to do.
    Unsupported(&'static str),
}

/// An effective directive that can be changed at runtime.
const fn live(
    name: &'static str,
    format: ValueFormat,
    default: &'static str,
    field: ConfigField,
    doc: &'static str,
) -> DirectiveSpec {
    DirectiveSpec {
        name,
        alias: None,
        format,
        default,
        field,
        is_mutable: true,
        protected: false,
        hidden: false,
        needs_runtime: false,
        doc,
        long_doc: "",
    }
}

/// An effective directive that is read only at startup.
const fn fixed(
    name: &'static str,
    format: ValueFormat,
    default: &'static str,
    field: ConfigField,
    doc: &'static str,
) -> DirectiveSpec {
    DirectiveSpec {
        name,
        alias: None,
        format,
        default,
        field,
        is_mutable: false,
        protected: false,
        hidden: false,
        needs_runtime: false,
        doc,
        long_doc: "",
    }
}

/// A directive that is accepted but has no effect.
const fn inert(name: &'static str, format: ValueFormat, default: &'static str) -> DirectiveSpec {
    DirectiveSpec {
        name,
        alias: None,
        format,
        default,
        field: ConfigField::Inert,
        is_mutable: true,
        protected: false,
        hidden: false,
        needs_runtime: false,
        doc: "",
        long_doc: "",
    }
}

/// A directive whose non-default values request an unsupported feature.
const fn unsupported(
    name: &'static str,
    format: ValueFormat,
    default: &'static str,
    reason: &'static str,
) -> DirectiveSpec {
    DirectiveSpec {
        name,
        alias: None,
        format,
        default,
        field: ConfigField::Unsupported(reason),
        is_mutable: true,
        protected: false,
        hidden: false,
        needs_runtime: false,
        doc: "",
        long_doc: "",
    }
}

impl DirectiveSpec {
    const fn alias(mut self, alias: &'static str) -> Self {
        self.alias = Some(alias);
        self
    }

    const fn startup_only(mut self) -> Self {
        self.is_mutable = false;
        self
    }

    const fn protected(mut self) -> Self {
        self.protected = true;
        self
    }

    const fn needs_runtime(mut self) -> Self {
        self.needs_runtime = true;
        self
    }

    const fn long(mut self, sentences: &'static str) -> Self {
        self.long_doc = sentences;
        self
    }

    const fn hidden(mut self) -> Self {
        self.hidden = true;
        self
    }

    /// Whether the directive has any effect.
    #[must_use]
    pub fn has_effect(&self) -> bool {
        !matches!(self.field, ConfigField::Inert | ConfigField::Unsupported(_))
    }

    /// Parses `text` and stores the value in `config`.
    ///
    /// # Errors
    ///
    /// If the text is not a valid value. The configuration is then unchanged.
    pub fn set(&self, config: &mut Config, text: &[u8]) -> Result<(), DirectiveError> {
        let value = self.format.parse(text)?;
        config.values_before_auto_tuning.remove(self.name);
        self.store(config, value)
    }

    /// Stores a parsed value in the directive's field.
    fn store(&self, config: &mut Config, value: DirectiveValue) -> Result<(), DirectiveError> {
        match (self.field, value) {
            (ConfigField::Search(setting), value) => {
                let text = String::from_utf8_lossy(&self.format.print(&value)).into_owned();
                config.search_settings.insert(setting, text);
            }
            (ConfigField::DataType, value) => {
                let text = String::from_utf8_lossy(&self.format.print(&value)).into_owned();
                config.type_settings.insert(self.name, text);
            }
            (_, DirectiveValue::Choice(index)) if self.has_effect() => {
                self.store_choice(config, index);
            }
            (ConfigField::Flag(field), DirectiveValue::Flag(flag)) => {
                *(field.get_mut)(config) = flag;
            }
            (ConfigField::U16(field), DirectiveValue::Number(number)) => {
                *(field.get_mut)(config) = narrow(number);
            }
            (ConfigField::U32(field), DirectiveValue::Number(number)) => {
                *(field.get_mut)(config) = narrow(number);
            }
            (ConfigField::U64(field), DirectiveValue::Number(number)) => {
                *(field.get_mut)(config) = narrow(number);
            }
            (ConfigField::I64(field), DirectiveValue::Number(number)) => {
                *(field.get_mut)(config) = number;
            }
            (ConfigField::Text(field), DirectiveValue::Text(text)) => {
                *(field.get_mut)(config) =
                    String::from_utf8(text).map_err(|_| DirectiveError::NotUtf8)?;
            }
            (ConfigField::Requirepass, DirectiveValue::Text(text)) => {
                config.acl = config.acl.with_password(&text).into();
                config.requirepass.0 = text;
            }
            (ConfigField::Redacted(field), DirectiveValue::Text(text)) => {
                (field.get_mut)(config).0 = text;
            }
            (ConfigField::Words(field), DirectiveValue::Words(words)) => {
                *(field.get_mut)(config) = words;
            }
            (ConfigField::AdminPort, DirectiveValue::Number(number)) => {
                (config.admin_port, config.admin_port_is_explicit) = (narrow(number), true);
            }
            (ConfigField::AppendOnly, DirectiveValue::Flag(flag)) => config.appendonly = Some(flag),
            (ConfigField::OutputLimits, DirectiveValue::OutputLimits(limits)) => {
                for (class, limit) in limits {
                    *class.limit_mut(&mut config.client_output_buffer_limit) = limit;
                }
            }
            (ConfigField::Inert, value) => self.store_inert(config, &value)?,
            (ConfigField::Unsupported(reason), value) => {
                if self.format.print(&value) != self.default.as_bytes() {
                    return Err(DirectiveError::NotAvailable(reason));
                }
            }
            (field, value) => unreachable!("{}: {field:?} cannot hold {value:?}", self.name),
        }
        Ok(())
    }

    /// Stores the keyword with this index in the directive's field.
    fn store_choice(&self, config: &mut Config, index: usize) {
        match self.field {
            ConfigField::Choice(field) => *(field.get_mut)(config) = narrow(index),
            ConfigField::LogLevel => config.loglevel = LogLevel::ALL[index],
            ConfigField::EvictionPolicy => config.maxmemory_policy = EvictionPolicy::ALL[index],
            ConfigField::Pool => config.pool = PoolMode::ALL[index],
            ConfigField::PipelineOrder => config.pipeline_order = PipelineOrder::ALL[index],
            ConfigField::CertificateUser => {
                config.tls.user_field = CertificateUserField::ALL[index];
            }
            ConfigField::IoBackend => config.io_backend = IoBackendChoice::ALL[index],
            ConfigField::Endpoint => config.cluster.endpoint = EndpointType::ALL[index],
            ConfigField::Supervision => config.supervised = SupervisorMode::ALL[index],
            ConfigField::OomScoreAdj => config.oom_score_adj = OomScoreAdj::ALL[index],
            ConfigField::Sync => config.sync = Some(SyncMode::ALL[index]),
            ConfigField::Allowed(field) => *(field.get_mut)(config) = AllowedClients::ALL[index],
            field => unreachable!("{}: {field:?} cannot hold a keyword", self.name),
        }
    }

    fn store_inert(
        &self,
        config: &mut Config,
        value: &DirectiveValue,
    ) -> Result<(), DirectiveError> {
        let text =
            String::from_utf8(self.format.print(value)).map_err(|_| DirectiveError::NotUtf8)?;
        if self.format.parse(self.default.as_bytes()).as_ref() == Ok(value) {
            config.inert_values.remove(self.name);
        } else {
            config.inert_values.insert(self.name, text);
        }
        Ok(())
    }

    /// The value that was asked for, even if the start has chosen another. `None` while the
    /// directive follows other settings.
    pub(crate) fn configured(&self, config: &Config) -> Option<Vec<u8>> {
        let is_set = match self.field {
            ConfigField::Sync => config.sync.is_some(),
            ConfigField::AppendOnly => config.appendonly.is_some(),
            ConfigField::Search(name) => config.search_settings.contains_key(name),
            _ => true,
        };
        let requested = config.values_before_auto_tuning.get(self.name);
        is_set.then(|| requested.cloned().unwrap_or_else(|| self.get(config)))
    }

    /// Lets the directive follow other settings, if it is one that can.
    pub(crate) fn unset(&self, config: &mut Config) {
        match self.field {
            ConfigField::Sync => config.sync = None,
            ConfigField::AppendOnly => config.appendonly = None,
            ConfigField::Search(name) => drop(config.search_settings.remove(name)),
            _ => {}
        }
    }

    /// The value as `CONFIG GET` shows it.
    #[must_use]
    pub fn get(&self, config: &Config) -> Vec<u8> {
        let value = match self.field {
            ConfigField::Flag(field) => DirectiveValue::Flag(*(field.get)(config)),
            ConfigField::U16(field) => DirectiveValue::Number(i64::from(*(field.get)(config))),
            ConfigField::U32(field) => DirectiveValue::Number(i64::from(*(field.get)(config))),
            ConfigField::U64(field) => DirectiveValue::Number(narrow(*(field.get)(config))),
            ConfigField::I64(field) => DirectiveValue::Number(*(field.get)(config)),
            ConfigField::Text(field) => {
                DirectiveValue::Text((field.get)(config).as_bytes().to_vec())
            }
            ConfigField::Requirepass => DirectiveValue::Text(config.requirepass.0.clone()),
            ConfigField::Redacted(field) => DirectiveValue::Text((field.get)(config).0.clone()),
            ConfigField::Words(field) => DirectiveValue::Words((field.get)(config).clone()),
            ConfigField::Choice(field) => DirectiveValue::Choice(usize::from(*(field.get)(config))),
            ConfigField::LogLevel => DirectiveValue::Choice(config.loglevel as usize),
            ConfigField::EvictionPolicy => DirectiveValue::Choice(config.maxmemory_policy as usize),
            ConfigField::Pool => DirectiveValue::Choice(config.pool as usize),
            ConfigField::PipelineOrder => DirectiveValue::Choice(config.pipeline_order as usize),
            ConfigField::CertificateUser => DirectiveValue::Choice(config.tls.user_field as usize),
            ConfigField::IoBackend => DirectiveValue::Choice(config.io_backend as usize),
            ConfigField::Endpoint => DirectiveValue::Choice(config.cluster.endpoint as usize),
            ConfigField::Supervision => DirectiveValue::Choice(config.supervised as usize),
            ConfigField::OomScoreAdj => {
                let named = OomScoreAdj::ALL.iter().position(|mode| *mode == config.oom_score_adj);
                DirectiveValue::Choice(named.expect("every mode has a name"))
            }
            ConfigField::AdminPort => DirectiveValue::Number(i64::from(config.admin_port)),
            ConfigField::Sync => DirectiveValue::Choice(config.sync() as usize),
            ConfigField::AppendOnly => DirectiveValue::Flag(config.appendonly()),
            ConfigField::Allowed(field) => DirectiveValue::Choice(*(field.get)(config) as usize),
            ConfigField::OutputLimits => {
                let classes = [OutputClass::Normal, OutputClass::Replica, OutputClass::PubSub];
                let limits = &mut { config.client_output_buffer_limit };
                DirectiveValue::OutputLimits(
                    classes.map(|class| (class, *class.limit_mut(limits))).to_vec(),
                )
            }
            ConfigField::Inert => match config.inert_values.get(self.name) {
                Some(text) => return text.as_bytes().to_vec(),
                None => self.default(),
            },
            ConfigField::Search(setting) => match config.search_settings.get(setting) {
                Some(text) => return text.as_bytes().to_vec(),
                None => self.default(),
            },
            ConfigField::DataType => return config.type_settings[self.name].as_bytes().to_vec(),
            ConfigField::Unsupported(_) => self.default(),
        };
        self.format.print(&value)
    }

    fn default(&self) -> DirectiveValue {
        self.format
            .parse(self.default.as_bytes())
            .unwrap_or_else(|error| panic!("default of {}: {error}", self.name))
    }
}

/// Converts to the field's type. The row's bounds fit that type, which a test checks.
fn narrow<N, T: TryFrom<N>>(number: N) -> T
where
    T::Error: std::fmt::Debug,
{
    number.try_into().expect("the row's bounds fit its field")
}

/// Finds a directive by name or alias, case-insensitively.
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static DirectiveSpec> {
    static BY_NAME: LazyLock<AHashMap<&[u8], &DirectiveSpec>> = LazyLock::new(|| {
        let names = |row: &'static DirectiveSpec| {
            std::iter::once(row.name).chain(row.alias).map(move |name| (name.as_bytes(), row))
        };
        TABLE.iter().flat_map(names).collect()
    });
    BY_NAME.get(name).or_else(|| BY_NAME.get(&*name.to_ascii_lowercase())).copied()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn names_and_aliases_are_unique_and_lower_case() {
        // Lookup returns one row, so a duplicate row would never be found.
        let mut seen = HashSet::new();
        for row in TABLE.iter() {
            for name in std::iter::once(row.name).chain(row.alias) {
                assert!(seen.insert(name), "{name} twice");
                assert_eq!(name, name.to_ascii_lowercase());
            }
        }
    }

    #[test]
    fn effective_directives_have_a_short_and_a_full_text() {
        // The short text fits on a help line, and the full text has short sentences.
        const WORDS_MAX: usize = 25;
        for row in TABLE.iter() {
            let (name, short, full) = (row.name, row.doc, row.long_doc);
            assert_eq!(
                (short.is_empty(), full.is_empty()),
                (!row.has_effect(), !row.has_effect()),
                "{name}"
            );
            assert!(short.len() <= 60 && !short.ends_with('.'), "{name}: {short}");
            assert!(full.is_empty() || full.ends_with('.'), "{name}: {full}");
            for sentence in full.split_inclusive(['.', ':']) {
                let words = sentence.split_whitespace().count();
                assert!(words <= WORDS_MAX, "{name}: {words} words: {sentence}");
            }
        }
    }

    #[test]
    fn fields_hold_every_valid_value() {
        // Both bounds of each number, every choice and both flag values round-trip.
        let mut config = Config::default();
        for row in TABLE.iter().filter(|row| !matches!(row.field, ConfigField::Unsupported(_))) {
            let values = match row.format {
                ValueFormat::Flag => vec!["yes".to_owned(), "no".to_owned()],
                ValueFormat::Integer(min, max)
                | ValueFormat::Clamped(min, max)
                | ValueFormat::Seconds(min, max)
                | ValueFormat::Memory(min, max) => {
                    vec![min.to_string(), max.to_string()]
                }
                ValueFormat::MemoryOrPercent => vec!["7%".to_owned(), "1024".to_owned()],
                ValueFormat::Octal(max) => vec!["0".to_owned(), format!("{max:o}")],
                ValueFormat::Choice(names) => names.iter().map(|&name| name.to_owned()).collect(),
                ValueFormat::Text => vec!["some".to_owned()],
                ValueFormat::Words | ValueFormat::Addresses => vec!["some words".to_owned()],
                ValueFormat::OutputLimits => {
                    vec!["normal 1 2 3 slave 4 5 6 pubsub 7 8 9".to_owned()]
                }
                ValueFormat::Custom(grammar) => vec![grammar.example().to_owned()],
            };
            for value in values {
                row.set(&mut config, value.as_bytes())
                    .unwrap_or_else(|error| panic!("{}: {error}", row.name));
                let shown = if value == "relative" { "yes" } else { &value };
                assert_eq!(String::from_utf8(row.get(&config)).unwrap(), shown, "{}", row.name);
            }
        }
    }

    #[test]
    fn unsupported_security_settings_are_rejected() {
        // The value that turns the feature off is accepted. Any other gets an error that names the
        // missing feature.
        let mut config = Config::default();
        for (name, nothing, something) in
            [("tls-key-file-pass", "", "secret"), ("tls-ciphers", "", "ALL")]
        {
            let row = find(name.as_bytes()).unwrap();
            row.set(&mut config, nothing.as_bytes()).unwrap();
            assert!(
                matches!(
                    row.set(&mut config, something.as_bytes()),
                    Err(DirectiveError::NotAvailable(_))
                ),
                "{name}"
            );
            assert_eq!(row.get(&config), row.default.as_bytes());
        }
    }

    #[test]
    fn inert_values_are_echoed_and_dropped_at_their_default() {
        // An alias refers to the same value. Nothing is stored for a default value.
        let mut config = Config::default();
        let row = find(b"HASH-MAX-ziplist-entries").unwrap();
        assert_eq!(row.get(&config), b"512");
        row.set(&mut config, b"7").unwrap();
        assert_eq!(row.get(&config), b"7");
        row.set(&mut config, b"512").unwrap();
        assert!(config.inert_values.is_empty());
    }
}
