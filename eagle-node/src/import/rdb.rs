//! Loads a Redis or Valkey RDB snapshot through the sharded loader.

use std::{collections::BTreeMap, fs::File, path::Path};

use eagle_shard::{
    IDLE_SECONDS_MAX,
    rdb::{
        AUX_SEARCH,
        snapshot::{Damage, Item, Key, Snapshot, Used, Value},
    },
    search::Catalog,
};

use super::rdb_reader::{self, Piece, Taker};
use crate::{
    client::sharded_loader::{Feed, Sorter},
    shared::loading::Loading,
};

/// Options for loading a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadOptions<'a> {
    /// Skip data of unknown types.
    pub(crate) skips_unknown: bool,
    /// Ignore its checksums.
    pub(crate) is_trusted: bool,
    /// Skip keys that have expired by this time, in Unix milliseconds.
    pub(crate) expires_before: u64,
    /// Receives progress reports.
    pub(crate) loading: &'a Loading,
    /// Bytes loaded before this snapshot.
    pub(crate) before: u64,
}

/// The totals of a loaded snapshot.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) keys: u64,
    pub(crate) expired: u64,
    /// Streams whose stored entry count was wrong.
    recounted: u64,
    /// Empty collections, which are skipped.
    empty: u64,
    /// Counts of data of unknown types, by name.
    pub(crate) unknown: BTreeMap<String, u64>,
    /// The snapshot's size.
    pub(crate) bytes: u64,
}

/// A load error or a corrupt file, as a message.
struct Failed(String);

impl From<Damage> for Failed {
    fn from(damage: Damage) -> Self {
        Self(damage.to_string())
    }
}

impl Loaded {
    fn skip(&mut self, name: String) {
        *self.unknown.entry(name).or_insert(0) += 1;
    }

    /// A one-line summary of the skipped data.
    pub(crate) fn unknown_list(&self) -> String {
        let each = self.unknown.iter().map(|(name, count)| format!("{count} of {name}"));
        each.collect::<Vec<_>>().join(", ")
    }
}

/// Loads the snapshot at the start of `file`, and waits until all of it has been applied.
pub(crate) fn load(
    file: &File,
    path: &Path,
    feed: &mut Feed,
    terms: LoadOptions<'_>,
) -> Result<Loaded, String> {
    load_items(file, feed, terms).map_err(|Failed(why)| format!("'{}': {why}", path.display()))
}

fn load_items(file: &File, feed: &mut Feed, terms: LoadOptions<'_>) -> Result<Loaded, Failed> {
    let loader =
        |_| Loader { sorter: feed.sorter(), terms, loaded: Loaded::default(), database: 0 };
    let mut loaders: Vec<Loader<'_>> = (0..rdb_reader::readers(feed.cores())).map(loader).collect();
    terms.loading.note_fed(terms.before);
    let bytes = rdb_reader::read(file, terms.is_trusted, &mut loaders, &|bytes| {
        terms.loading.add_fed(bytes);
    })?;
    let mut all = Loaded { bytes, ..Loaded::default() };
    for Loader { mut sorter, loaded, .. } in loaders {
        sorter.flush().map_err(Failed)?;
        all.keys += loaded.keys;
        all.expired += loaded.expired;
        all.recounted += loaded.recounted;
        all.empty += loaded.empty;
        for (name, count) in loaded.unknown {
            *all.unknown.entry(name).or_insert(0) += count;
        }
    }
    if all.recounted > 0 {
        tracing::warn!(
            "{} streams had another number of entries than their snapshot says: they were counted \
             anew",
            all.recounted
        );
    }
    if all.empty > 0 {
        tracing::warn!("{} collections had no element and were left out", all.empty);
    }
    if !all.unknown.is_empty() && !terms.skips_unknown {
        let list = all.unknown_list();
        return Err(Failed(format!(
            "EagleDB has no type for {list}: 'skip-unknown yes' leaves that out"
        )));
    }
    feed.settle().map_err(Failed)?;
    Ok(all)
}

/// Loads the items that one thread reads.
struct Loader<'a> {
    sorter: Sorter<'a>,
    terms: LoadOptions<'a>,
    loaded: Loaded,
    database: u64,
}

impl Taker for Loader<'_> {
    type Error = Failed;

    fn take(&mut self, item: Item, snapshot: &mut Snapshot<Piece<'_>>) -> Result<(), Failed> {
        // After an unknown type without `skip-unknown`, nothing more is loaded: the rest is only
        // counted.
        let goes_on = self.terms.skips_unknown || self.loaded.unknown.is_empty();
        match item {
            Item::Fact { name, text } if name == AUX_SEARCH && goes_on => {
                let commands = Catalog::stored_commands(&text).unwrap_or_default();
                commands.iter().try_for_each(|command| {
                    let words: Vec<&[u8]> = command.as_args().iter().collect();
                    self.sorter.request_anywhere(&words).map_err(Failed)
                })
            }
            Item::Fact { .. } | Item::End { .. } => Ok(()),
            Item::Database(number) => {
                self.database = number;
                Ok(())
            }
            Item::Module(name) => {
                self.loaded.skip(format!("module {name} (data of no key)"));
                Ok(())
            }
            Item::Library(code) if goes_on => {
                let words = [&b"FUNCTION"[..], b"LOAD", b"REPLACE", &code];
                self.sorter.request_anywhere(&words).map_err(Failed)
            }
            Item::Library(_) => Ok(()),
            Item::Key(key) => self.take_key(&key, goes_on, snapshot),
        }
    }
}

impl Loader<'_> {
    fn take_key(
        &mut self,
        key: &Key,
        goes_on: bool,
        snapshot: &mut Snapshot<Piece<'_>>,
    ) -> Result<(), Failed> {
        let has_expired = key.expiry.is_some_and(|at| at.0 <= self.terms.expires_before);
        let mut expiry = itoa::Buffer::new();
        let expiry = expiry.format(key.expiry.map_or(0, |at| at.0.max(1))).as_bytes();
        let is_loaded = goes_on && !has_expired;
        let (sorter, database) = (&mut self.sorter, self.database);
        match &key.value {
            Value::Foreign(what) => self.loaded.skip(what.clone()),
            Value::Empty => self.loaded.empty += 1,
            Value::Payload(payload) if is_loaded => {
                let mut number = itoa::Buffer::new();
                let (option, number): (&[u8], _) = match key.used {
                    Some(Used::Idle(seconds)) => {
                        (b"IDLETIME", number.format(seconds.min(IDLE_SECONDS_MAX)))
                    }
                    Some(Used::Often(count)) => (b"FREQ", number.format(count)),
                    None => (b"", ""),
                };
                let (name, option, number) = (&key.name[..], option, number.as_bytes());
                let words = [b"RESTORE", name, expiry, payload, b"ABSTTL", option, number];
                let words = &words[..if key.used.is_some() { 7 } else { 5 }];
                sorter.request(database, name, words).map_err(Failed)?;
            }
            Value::Payload(_) => {}
            Value::Large => {
                let mut send = |words: &[&[u8]]| match is_loaded {
                    true => sorter.request(database, &key.name, words).map_err(Failed),
                    false => Ok(()),
                };
                snapshot.requests(&mut send)?;
                if key.expiry.is_some() {
                    send(&[b"PEXPIREAT", &key.name, expiry])?;
                }
            }
        }
        self.loaded.recounted += snapshot.take_recounted();
        self.loaded.expired += u64::from(has_expired);
        let has_value = matches!(key.value, Value::Payload(_) | Value::Large);
        self.loaded.keys += u64::from(is_loaded && has_value);
        Ok(())
    }
}
