//! The data of a snapshot that cannot be loaded. An import, a replica and `snapshot verify`
//! describe it in the same words.

use std::{collections::BTreeMap, fmt};

use eagle_shard::rdb::{
    DecodeError,
    snapshot::{KeyContent, RdbItem, RdbKey},
};

/// So many items are named in the log, and the second number in an error.
const LOGGED_MAX: usize = 1000;
const SHOWN_MAX: usize = 5;

/// The parts of an item that cannot be loaded: the name under which each is counted, and a
/// description with the reason.
pub(crate) fn refusals(item: &RdbItem) -> Vec<(String, String)> {
    match item {
        RdbItem::Search(found) => found.refused.iter().map(|it| (it.clone(), it.clone())).collect(),
        RdbItem::Module(name) => {
            let name = format!("module {name}");
            vec![(name.clone(), format!("{name} (data of no key): EagleDB has no type for it"))]
        }
        RdbItem::Key(RdbKey { value: KeyContent::Unsupported(refused), .. }) => {
            let name = match refused.reason {
                DecodeError::ExpiringMembers => "sets with expiring members".to_owned(),
                _ => format!("module {}", refused.type_name),
            };
            vec![(name, refused.to_string())]
        }
        RdbItem::Aux { name, text } if name == b"keydb-subexpire-key" => {
            let (name, member) = ("KeyDB's EXPIREMEMBER", text.escape_ascii());
            vec![(name.to_owned(), format!("the expiry of member '{member}' ({name})"))]
        }
        _ => Vec::new(),
    }
}

/// The refusals of a load. It displays as the error that stops the load.
#[derive(Debug, Default)]
pub(crate) struct RefusedData {
    counts: BTreeMap<String, u64>,
    /// The first descriptions.
    descriptions: Vec<String>,
}

impl RefusedData {
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Adds the refusals of an item, if it has any.
    pub(crate) fn record(&mut self, item: &RdbItem) {
        for (name, description) in refusals(item) {
            self.merge(Self { counts: [(name, 1)].into(), descriptions: vec![description] });
        }
    }

    pub(super) fn add_counts(&mut self, counts: impl IntoIterator<Item = (String, u64)>) {
        counts.into_iter().for_each(|(name, count)| *self.counts.entry(name).or_default() += count);
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.add_counts(other.counts);
        self.descriptions.extend(other.descriptions);
        self.descriptions.truncate(LOGGED_MAX);
    }

    /// Logs what `skip-unknown` has left out.
    pub(crate) fn log_skipped(&self) {
        let totals = self.counts.iter().map(|(name, count)| format!("{count} of {name}"));
        for text in self.descriptions.iter().cloned().chain(totals) {
            tracing::warn!("Left out (skip-unknown): {text}");
        }
        if self.descriptions.len() == LOGGED_MAX {
            tracing::warn!("'eagle-node snapshot verify' names the keys beyond {LOGGED_MAX}");
        }
    }
}

impl fmt::Display for RefusedData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self.descriptions[..self.descriptions.len().min(SHOWN_MAX)];
        write!(f, "cannot load {}", shown.join("; "))?;
        if let more @ 1.. = self.counts.values().sum::<u64>() - shown.len() as u64 {
            write!(f, "; and {more} more")?;
        }
        f.write_str(
            ". 'eagle-node snapshot verify' lists all such data, and 'skip-unknown yes' leaves \
             that out",
        )
    }
}
