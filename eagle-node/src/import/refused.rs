//! The data of a snapshot that cannot be loaded. An import, a replica and `snapshot verify`
//! describe it in the same words.

use std::{collections::BTreeMap, fmt};

use eagle_shard::{
    rdb::{
        DecodeError,
        snapshot::{KeyContent, RdbItem, RdbKey},
    },
    user_data::UserData,
};

use crate::{
    client::pipeline::{BLESS_DROPPED, BLESS_REFUSED},
    log::pluralize,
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
            let (name, member) = ("KeyDB's EXPIREMEMBER", UserData(text.escape_ascii()));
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
    /// The number of keys that `BLESS` has protected from eviction, and one of them.
    blessed: Option<(u64, Vec<u8>)>,
}

impl RefusedData {
    /// Whether no data is left out.
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Whether the load must fail. A blessed key needs no protection unless the node evicts keys.
    pub(crate) fn stops_load(&self, skips_unknown: bool, may_evict: bool) -> bool {
        !skips_unknown && (!self.is_empty() || may_evict && self.blessed.is_some())
    }

    /// Adds the refusals of an item, if it has any.
    pub(crate) fn record(&mut self, item: &RdbItem) {
        for (name, description) in refusals(item) {
            let (counts, descriptions) = ([(name, 1)].into(), vec![description]);
            self.merge(Self { counts, descriptions, blessed: None });
        }
        if let RdbItem::Key(RdbKey { is_blessed: true, name, .. }) = item {
            self.blessed.get_or_insert_with(|| (0, name.clone())).0 += 1;
        }
    }

    pub(super) fn add_counts(&mut self, counts: impl IntoIterator<Item = (String, u64)>) {
        counts.into_iter().for_each(|(name, count)| *self.counts.entry(name).or_default() += count);
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.add_counts(other.counts);
        self.descriptions.extend(other.descriptions);
        self.descriptions.truncate(LOGGED_MAX);
        if let Some((count, key)) = other.blessed {
            self.blessed.get_or_insert((0, key)).0 += count;
        }
    }

    /// Logs what the load has left out.
    pub(crate) fn log_skipped(&self) {
        if let Some((count, key)) = &self.blessed {
            let (keys, key) = (pluralize(*count, "blessed key"), UserData(key.escape_ascii()));
            tracing::warn!("The snapshot has {keys}, such as '{key}'. {BLESS_DROPPED}");
        }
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
        if let Some((_, key)) = self.blessed.as_ref().filter(|_| self.is_empty()) {
            return write!(
                f,
                "cannot load key '{}': {BLESS_REFUSED}",
                UserData(key.escape_ascii())
            );
        }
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
