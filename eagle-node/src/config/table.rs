//! The directive table. Each row has a directive's names, syntax, default and field in [`Config`],
//! a short text for `--help`, and a full one for the configuration file and the man page.
//!
//! There are three kinds of rows. `live` and `fixed` directives take effect, the latter only at
//! startup. `kept` ones are Redis directives that do nothing here: valid values are stored and
//! echoed, and a startup log message says so. `only` ones would promise a feature that EagleDB
//! lacks, so they accept only the value that turns it off. Directives are defined nowhere else.

mod inert;
mod rows;

use self::{inert::INERT, rows::ACTING};
use super::{
    Allowed, Config, Endpoint, EvictionPolicy, LogLevel, OomScoreAdj, PoolMode, Secret,
    Supervision, SyncMode,
    form::{Form, OutputClass, Value, Wrong},
};

/// All directives, the effective ones first.
pub const TABLE: &[Directive] = &joined();

const fn joined() -> [Directive; ACTING.len() + INERT.len()] {
    let mut all = [ACTING[0]; ACTING.len() + INERT.len()];
    let mut index = 1;
    while index < all.len() {
        all[index] = if index < ACTING.len() { ACTING[index] } else { INERT[index - ACTING.len()] };
        index += 1;
    }
    all
}

/// The definition of one directive.
#[derive(Clone, Copy, Debug)]
pub struct Directive {
    /// The name as in `redis.conf`, in lower case.
    pub name: &'static str,
    /// An older name that still works.
    pub alias: Option<&'static str>,
    /// The syntax of its value.
    pub form: Form,
    /// Its default, as text.
    pub default: &'static str,
    /// Where the value is stored.
    pub place: Field,
    /// Whether `CONFIG SET` can change it.
    pub live: bool,
    /// Whether setting it is restricted by `enable-protected-configs`.
    pub protected: bool,
    /// Whether `CONFIG GET` patterns skip it, as Redis does with its developer directives.
    pub hidden: bool,
    /// Whether the runtime must apply a `CONFIG SET` before the value is published
    /// (`server::settings`).
    pub by_runtime: bool,
    /// A short description for the help.
    pub doc: &'static str,
    /// The full description for the configuration file and the man page.
    pub long_doc: &'static str,
}

type At<T> = fn(&mut Config) -> &mut T;

/// Where a directive's value is stored.
#[derive(Clone, Copy, Debug)]
pub enum Field {
    /// A field of [`Config`].
    Flag(At<bool>),
    /// A field of [`Config`].
    U16(At<u16>),
    /// A field of [`Config`].
    U32(At<u32>),
    /// A field of [`Config`].
    U64(At<u64>),
    /// A field of [`Config`].
    I64(At<i64>),
    /// A field of [`Config`], UTF-8.
    Text(At<String>),
    /// The password.
    Secret,
    /// A field of [`Config`] that is never logged.
    Hidden(At<Secret>),
    /// A field of [`Config`].
    Words(At<Vec<String>>),
    /// A field of [`Config`] with the index of the chosen keyword.
    Choice(At<u8>),
    /// The log level.
    LogLevel,
    /// The eviction policy.
    Policy,
    /// The storage medium of the pools.
    Pool,
    /// The endpoint type that is advertised to clients.
    Endpoint,
    /// The process supervisor.
    Supervision,
    /// How the OOM score is adjusted.
    OomScoreAdj,
    /// The admin port.
    AdminPort,
    /// When commits are synced.
    Sync,
    /// Redis' switch for the append-only file.
    AppendOnly,
    /// A field of [`Config`].
    Allowed(At<Allowed>),
    /// The output buffer limits.
    OutputLimits,
    /// [`Config::kept`]: the value has no effect.
    Kept,
    /// Not stored: only the default is accepted. The text says why, and what to do.
    Only(&'static str),
}

/// An effective directive that can be changed at runtime.
const fn live(
    name: &'static str,
    form: Form,
    default: &'static str,
    place: Field,
    doc: &'static str,
) -> Directive {
    Directive {
        name,
        alias: None,
        form,
        default,
        place,
        live: true,
        protected: false,
        hidden: false,
        by_runtime: false,
        doc,
        long_doc: "",
    }
}

/// An effective directive that is read only at startup.
const fn fixed(
    name: &'static str,
    form: Form,
    default: &'static str,
    place: Field,
    doc: &'static str,
) -> Directive {
    Directive {
        name,
        alias: None,
        form,
        default,
        place,
        live: false,
        protected: false,
        hidden: false,
        by_runtime: false,
        doc,
        long_doc: "",
    }
}

/// A directive that is accepted but has no effect.
const fn kept(name: &'static str, form: Form, default: &'static str) -> Directive {
    Directive {
        name,
        alias: None,
        form,
        default,
        place: Field::Kept,
        live: true,
        protected: false,
        hidden: false,
        by_runtime: false,
        doc: "",
        long_doc: "",
    }
}

/// A directive whose non-default values request an unsupported feature.
const fn only(
    name: &'static str,
    form: Form,
    default: &'static str,
    why: &'static str,
) -> Directive {
    Directive {
        name,
        alias: None,
        form,
        default,
        place: Field::Only(why),
        live: true,
        protected: false,
        hidden: false,
        by_runtime: false,
        doc: "",
        long_doc: "",
    }
}

impl Directive {
    const fn or(mut self, alias: &'static str) -> Self {
        self.alias = Some(alias);
        self
    }

    const fn at_start(mut self) -> Self {
        self.live = false;
        self
    }

    const fn protected(mut self) -> Self {
        self.protected = true;
        self
    }

    const fn by_runtime(mut self) -> Self {
        self.by_runtime = true;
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
    pub fn acts(&self) -> bool {
        !matches!(self.place, Field::Kept | Field::Only(_))
    }

    /// Parses `text` and stores the value in `config`.
    ///
    /// # Errors
    ///
    /// If the text is not a valid value. The configuration is then unchanged.
    pub fn set(&self, config: &mut Config, text: &[u8]) -> Result<(), Wrong> {
        let value = self.form.parse(text)?;
        config.asked.remove(self.name);
        match (self.place, value) {
            (Field::Flag(at), Value::Flag(flag)) => *at(config) = flag,
            (Field::U16(at), Value::Number(number)) => *at(config) = narrow(number),
            (Field::U32(at), Value::Number(number)) => *at(config) = narrow(number),
            (Field::U64(at), Value::Number(number)) => *at(config) = narrow(number),
            (Field::I64(at), Value::Number(number)) => *at(config) = number,
            (Field::Text(at), Value::Text(text)) => {
                *at(config) = String::from_utf8(text).map_err(|_| Wrong::NotUtf8)?;
            }
            (Field::Secret, Value::Text(text)) => {
                config.acl = config.acl.with_password(&text).into();
                config.requirepass.0 = text;
            }
            (Field::Hidden(at), Value::Text(text)) => at(config).0 = text,
            (Field::Choice(at), Value::Choice(index)) => *at(config) = narrow(index),
            (Field::Words(at), Value::Words(words)) => *at(config) = words,
            (Field::LogLevel, Value::Choice(index)) => config.loglevel = LogLevel::ALL[index],
            (Field::Policy, Value::Choice(index)) => {
                config.maxmemory_policy = EvictionPolicy::ALL[index];
            }
            (Field::Pool, Value::Choice(index)) => config.pool = PoolMode::ALL[index],
            (Field::Endpoint, Value::Choice(index)) => {
                config.cluster.endpoint = Endpoint::ALL[index];
            }
            (Field::Supervision, Value::Choice(index)) => {
                config.supervised = Supervision::ALL[index];
            }
            (Field::OomScoreAdj, Value::Choice(index)) => {
                config.oom_score_adj = OomScoreAdj::ALL[index];
            }
            (Field::AdminPort, Value::Number(number)) => {
                (config.admin_port, config.admin_port_is_chosen) = (narrow(number), true);
            }
            (Field::Sync, Value::Choice(index)) => config.sync = Some(SyncMode::ALL[index]),
            (Field::AppendOnly, Value::Flag(flag)) => config.appendonly = Some(flag),
            (Field::Allowed(at), Value::Choice(index)) => *at(config) = Allowed::ALL[index],
            (Field::OutputLimits, Value::OutputLimits(limits)) => {
                for (class, limit) in limits {
                    *class.of(&mut config.client_output_buffer_limit) = limit;
                }
            }
            (Field::Kept, value) => self.keep(config, &value)?,
            (Field::Only(why), value) => {
                if self.form.print(&value) != self.default.as_bytes() {
                    return Err(Wrong::NotAvailable(why));
                }
            }
            (place, value) => unreachable!("{}: {place:?} cannot hold {value:?}", self.name),
        }
        Ok(())
    }

    fn keep(&self, config: &mut Config, value: &Value) -> Result<(), Wrong> {
        let text = String::from_utf8(self.form.print(value)).map_err(|_| Wrong::NotUtf8)?;
        if self.form.parse(self.default.as_bytes()).as_ref() == Ok(value) {
            config.kept.remove(self.name);
        } else {
            config.kept.insert(self.name, text);
        }
        Ok(())
    }

    /// The value as `CONFIG GET` shows it. `config` is not modified; it is `&mut` because each
    /// field has a single, mutable accessor.
    #[must_use]
    pub fn get(&self, config: &mut Config) -> Vec<u8> {
        let value = match self.place {
            Field::Flag(at) => Value::Flag(*at(config)),
            Field::U16(at) => Value::Number(i64::from(*at(config))),
            Field::U32(at) => Value::Number(i64::from(*at(config))),
            Field::U64(at) => Value::Number(narrow(*at(config))),
            Field::I64(at) => Value::Number(*at(config)),
            Field::Text(at) => Value::Text(at(config).as_bytes().to_vec()),
            Field::Secret => Value::Text(config.requirepass.0.clone()),
            Field::Hidden(at) => Value::Text(at(config).0.clone()),
            Field::Words(at) => Value::Words(at(config).clone()),
            Field::Choice(at) => Value::Choice(usize::from(*at(config))),
            Field::LogLevel => Value::Choice(config.loglevel as usize),
            Field::Policy => Value::Choice(config.maxmemory_policy as usize),
            Field::Pool => Value::Choice(config.pool as usize),
            Field::Endpoint => Value::Choice(config.cluster.endpoint as usize),
            Field::Supervision => Value::Choice(config.supervised as usize),
            Field::OomScoreAdj => {
                let named = OomScoreAdj::ALL.iter().position(|how| *how == config.oom_score_adj);
                Value::Choice(named.expect("every mode has a name"))
            }
            Field::AdminPort => Value::Number(i64::from(config.admin_port)),
            Field::Sync => Value::Choice(config.sync() as usize),
            Field::AppendOnly => Value::Flag(config.appendonly()),
            Field::Allowed(at) => Value::Choice(*at(config) as usize),
            Field::OutputLimits => {
                let classes = [OutputClass::Normal, OutputClass::Replica, OutputClass::PubSub];
                let limits = &mut config.client_output_buffer_limit;
                Value::OutputLimits(classes.map(|class| (class, *class.of(limits))).to_vec())
            }
            Field::Kept => match config.kept.get(self.name) {
                Some(text) => return text.as_bytes().to_vec(),
                None => self.default(),
            },
            Field::Only(_) => self.default(),
        };
        self.form.print(&value)
    }

    fn default(&self) -> Value {
        self.form
            .parse(self.default.as_bytes())
            .unwrap_or_else(|wrong| panic!("default of {}: {wrong}", self.name))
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
pub fn find(name: &[u8]) -> Option<&'static Directive> {
    let is = |known: &str| name.eq_ignore_ascii_case(known.as_bytes());
    TABLE.iter().find(|row| is(row.name) || row.alias.is_some_and(is))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn names_and_aliases_are_unique_and_lower_case() {
        // Lookup returns the first match, so a duplicate row would never be found.
        let mut seen = HashSet::new();
        for row in TABLE {
            for name in std::iter::once(row.name).chain(row.alias) {
                assert!(seen.insert(name), "{name} twice");
                assert_eq!(name, name.to_ascii_lowercase());
            }
        }
    }

    #[test]
    fn what_acts_has_a_short_and_a_full_text() {
        // The short text fits on a help line, and the full text has short sentences.
        const WORDS_MAX: usize = 25;
        for row in TABLE {
            let (name, short, full) = (row.name, row.doc, row.long_doc);
            assert_eq!((short.is_empty(), full.is_empty()), (!row.acts(), !row.acts()), "{name}");
            assert!(short.len() <= 60 && !short.ends_with('.'), "{name}: {short}");
            assert!(full.is_empty() || full.ends_with('.'), "{name}: {full}");
            for sentence in full.split_inclusive(['.', ':']) {
                let words = sentence.split_whitespace().count();
                assert!(words <= WORDS_MAX, "{name}: {words} words: {sentence}");
            }
        }
    }

    #[test]
    fn places_hold_what_their_forms_allow() {
        // Both bounds of each number, every choice and both flag values round-trip.
        let mut config = Config::default();
        for row in TABLE.iter().filter(|row| !matches!(row.place, Field::Only(_))) {
            let values = match row.form {
                Form::Flag => vec!["yes".to_owned(), "no".to_owned()],
                Form::Integer(min, max) | Form::Clamped(min, max) | Form::Memory(min, max) => {
                    vec![min.to_string(), max.to_string()]
                }
                Form::MemoryOrPercent => vec!["7%".to_owned(), "1024".to_owned()],
                Form::Octal(max) => vec!["0".to_owned(), format!("{max:o}")],
                Form::Choice(names) => names.iter().map(|&name| name.to_owned()).collect(),
                Form::Text => vec!["some".to_owned()],
                Form::Words | Form::Addresses => vec!["some words".to_owned()],
                Form::OutputLimits => vec!["normal 1 2 3 slave 4 5 6 pubsub 7 8 9".to_owned()],
                Form::Grammar(grammar) => vec![grammar.example().to_owned()],
            };
            for value in values {
                row.set(&mut config, value.as_bytes())
                    .unwrap_or_else(|wrong| panic!("{}: {wrong}", row.name));
                let shown = if value == "relative" { "yes" } else { &value };
                assert_eq!(String::from_utf8(row.get(&mut config)).unwrap(), shown, "{}", row.name);
            }
        }
    }

    #[test]
    fn what_would_promise_protection_is_refused() {
        // The value that turns the feature off is accepted. Any other gets an error that names the
        // missing feature.
        let mut config = Config::default();
        for (name, nothing, something) in [
            ("tls-key-file-pass", "", "secret"),
            ("tls-auth-clients-user", "off", "CN"),
            ("tls-ciphers", "", "ALL"),
        ] {
            let row = find(name.as_bytes()).unwrap();
            row.set(&mut config, nothing.as_bytes()).unwrap();
            assert!(
                matches!(row.set(&mut config, something.as_bytes()), Err(Wrong::NotAvailable(_))),
                "{name}"
            );
            assert_eq!(row.get(&mut config), row.default.as_bytes());
        }
    }

    #[test]
    fn kept_values_are_echoed_and_forgotten_at_their_default() {
        // An alias refers to the same value. Nothing is stored for a default value.
        let mut config = Config::default();
        let row = find(b"HASH-MAX-ziplist-entries").unwrap();
        assert_eq!(row.get(&mut config), b"512");
        row.set(&mut config, b"7").unwrap();
        assert_eq!(row.get(&mut config), b"7");
        row.set(&mut config, b"512").unwrap();
        assert!(config.kept.is_empty());
    }
}
