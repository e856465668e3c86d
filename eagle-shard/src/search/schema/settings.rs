//! The settings of `FT.CONFIG`. They are part of the *catalog* (the node's index definitions), so
//! they are stored and replicated. A node's `search-*` directives override them on that node.

use std::collections::BTreeMap;

use eagle_resp::OwnedArgs;

use crate::{
    call::is_keyword,
    glob::{self, MatchCase},
    search::{
        error::{CatalogError, SearchError},
        query::arguments::ArgReader,
    },
};

/// The values of `ON_TIMEOUT`.
const TIMEOUT_POLICIES: &[&str] = &["return", "fail"];
/// The values of `DEFAULT_SCORER`.
const SCORER_NAMES: &[&str] = &[
    "BM25STD",
    "BM25STD.NORM",
    "BM25STD.TANH",
    "BM25",
    "TFIDF",
    "TFIDF.DOCNORM",
    "DISMAX",
    "DOCSCORE",
];
/// The value of a limit that does not apply.
const UNLIMITED: u64 = u64::MAX;
/// The number of results that `unlimited` stands for, as in Redis.
const RESULTS_CEILING: u64 = 1 << 31;

/// The kind of value that a setting has.
#[derive(Clone, Copy, Debug)]
enum SettingKind {
    Number,
    /// A number, or -1 for no limit.
    Limit,
    Dialect,
    /// One of these words, stored as its position.
    Choice(&'static [&'static str]),
}

/// The settings, with their defaults.
const SETTINGS: [(&str, SettingKind, u64); 8] = [
    ("CURSOR_MAX_IDLE", SettingKind::Number, 300_000),
    ("DEFAULT_DIALECT", SettingKind::Dialect, 1),
    ("DEFAULT_SCORER", SettingKind::Choice(SCORER_NAMES), 0),
    ("MAXAGGREGATERESULTS", SettingKind::Limit, UNLIMITED),
    ("MAXSEARCHRESULTS", SettingKind::Limit, 1_000_000),
    ("MINPREFIX", SettingKind::Number, 1),
    ("ON_TIMEOUT", SettingKind::Choice(TIMEOUT_POLICIES), 0),
    ("TIMEOUT", SettingKind::Number, 500),
];

/// The settings that differ from their defaults.
#[derive(Clone, Debug, Default)]
pub(crate) struct SearchSettings {
    /// Those that clients have changed.
    stored: BTreeMap<&'static str, u64>,
    /// Those of this node's configuration. They take precedence, and are not stored.
    pub(super) overrides: BTreeMap<&'static str, u64>,
}

impl SettingKind {
    /// Formats a value as `FT.CONFIG SET` of every release reads it.
    fn format(self, value: u64) -> String {
        match self {
            Self::Choice(words) => words[value as usize].to_owned(),
            _ => value.to_string(),
        }
    }
}

impl SearchSettings {
    fn get(&self, name: &str) -> u64 {
        let default = || SETTINGS.iter().find(|(known, ..)| *known == name).map(|known| known.2);
        let changed = self.overrides.get(name).or_else(|| self.stored.get(name));
        changed.copied().or_else(default).expect("the setting is in the table")
    }

    /// Parses and applies the name and value of `FT.CONFIG SET`.
    pub(super) fn set(&mut self, arguments: &mut ArgReader<'_>) -> Result<(), SearchError> {
        let name = arguments.value("an option")?;
        let known = SETTINGS.into_iter().find(|(known, ..)| is_keyword(name, known));
        let (name, kind, _) = known.ok_or(CatalogError::UnknownSetting)?;
        let value = match kind {
            SettingKind::Limit if arguments.accept("-1") || arguments.accept("unlimited") => {
                UNLIMITED
            }
            SettingKind::Number | SettingKind::Limit => arguments.number(name)?,
            SettingKind::Dialect => Some(arguments.number(name)?)
                .filter(|dialect| (1..=4).contains(dialect))
                .ok_or(CatalogError::InvalidDialect)?,
            SettingKind::Choice(words) => {
                let word = arguments.value(name)?;
                let at = words.iter().position(|known| is_keyword(word, known));
                at.ok_or(CatalogError::InvalidChoice { setting: name, words })? as u64
            }
        };
        self.stored.insert(name, value);
        Ok(())
    }

    /// Parses settings that are given by name and value, as in `FT.CONFIG SET`.
    pub(super) fn parse_overrides(
        texts: &BTreeMap<&'static str, String>,
    ) -> BTreeMap<&'static str, u64> {
        let mut parsed = Self::default();
        for (name, value) in texts {
            let args: OwnedArgs = [name.as_bytes(), value.as_bytes()].into_iter().collect();
            parsed.set(&mut ArgReader::new(args.as_args(), 0)).expect("the configuration is valid");
        }
        parsed.stored
    }

    /// The settings whose names match a pattern, as `FT.CONFIG GET` shows them.
    pub(super) fn matching(&self, pattern: &[u8]) -> Vec<(&'static str, String)> {
        let show = |(name, kind, _): (&'static str, SettingKind, u64)| match (kind, self.get(name))
        {
            (SettingKind::Limit, RESULTS_CEILING..) => (name, "unlimited".to_owned()),
            (_, value) => (name, kind.format(value)),
        };
        let is_match = |name: &str| glob::matches(pattern, name.as_bytes(), MatchCase::Ignore);
        SETTINGS.into_iter().filter(|(name, ..)| is_match(name)).map(show).collect()
    }

    /// The changed settings, as arguments of `FT.CONFIG SET`.
    pub(super) fn changes(&self) -> impl Iterator<Item = (&'static str, String)> {
        SETTINGS
            .into_iter()
            .filter_map(|(name, kind, _)| Some((name, kind.format(*self.stored.get(name)?))))
    }

    /// The default timeout of a search. 0 means none.
    pub(crate) fn timeout_ms(&self) -> u64 {
        self.get("TIMEOUT")
    }

    /// The upper limit on the idle time of a cursor, in milliseconds.
    pub(crate) fn cursor_idle_ms_max(&self) -> u64 {
        self.get("CURSOR_MAX_IDLE")
    }

    /// Whether a search that times out fails, instead of returning partial results.
    pub(crate) fn fails_on_timeout(&self) -> bool {
        self.get("ON_TIMEOUT") == 1
    }

    /// The dialect of a request that names none.
    pub(crate) fn default_dialect(&self) -> u8 {
        self.get("DEFAULT_DIALECT") as u8
    }

    /// The name of the scorer of a request that names none.
    pub(crate) fn default_scorer(&self) -> &'static str {
        SCORER_NAMES[self.get("DEFAULT_SCORER") as usize]
    }

    /// The minimum bytes of a prefix, suffix or infix.
    pub(crate) fn affix_bytes_min(&self) -> usize {
        self.get("MINPREFIX") as usize
    }

    /// The maximum number of results of `FT.SEARCH`, counting those that an offset skips.
    pub(crate) fn search_results_max(&self) -> usize {
        self.get("MAXSEARCHRESULTS").min(RESULTS_CEILING) as usize
    }

    /// The maximum number of rows of `FT.AGGREGATE`.
    pub(crate) fn aggregate_results_max(&self) -> usize {
        self.get("MAXAGGREGATERESULTS") as usize
    }
}
