//! Loads a Redis or Valkey RDB snapshot through the sharded loader, which sends each key as
//! commands to the *core* (thread) that owns its shard, over internal client connections. Each
//! reader thread has a `CoreBatcher`, which groups its commands by core.

use std::{collections::BTreeSet, fs::File, path::Path};

use eagle_resp::OwnedArgs;
use eagle_shard::{
    DamagedKey, IDLE_SECONDS_MAX, MissingKey,
    rdb::{
        AUX_SEARCH,
        format::{AUX_DAMAGED, AUX_MISSING, MAGIC_BYTES},
        snapshot::{AccessInfo, KeyContent, RdbItem, RdbKey, RdbParser},
    },
    search::IndexCatalog,
    user_data::UserData,
};

use super::{
    error::{ImportError, SnapshotLoadError},
    rdb_reader::{self, FileRange, RdbItemSink},
    refused::RefusedData,
};
use crate::{
    client::sharded_loader::{CoreBatcher, ShardedLoader},
    shared::{
        SharedState,
        loading::{LoadingProgress, reader_count},
        status::missing_keys,
    },
};

/// Options for loading a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadOptions<'a> {
    /// Skip data of unknown types.
    pub(crate) skips_unknown: bool,
    /// The node has an eviction policy.
    pub(crate) may_evict: bool,
    /// Ignore its checksums.
    pub(crate) ignores_checksums: bool,
    /// Skip keys that have expired by this time, in Unix milliseconds.
    pub(crate) expires_before: u64,
    /// Receives progress reports.
    pub(crate) loading: &'a LoadingProgress,
    /// Bytes loaded before this snapshot.
    pub(crate) base_offset: u64,
    /// The memory for the threads that read it, and again for the requests that await replies.
    pub(crate) buffer_bytes: u64,
}

/// The totals of a loaded snapshot.
#[derive(Debug, Default)]
pub(crate) struct LoadSummary {
    pub(crate) keys: u64,
    pub(crate) expired_keys: u64,
    /// Streams whose stored entry count was wrong.
    recounted_streams: u64,
    /// Empty collections, which are skipped.
    empty_collections: u64,
    pub(crate) refused: RefusedData,
    /// The damaged keys that its server has left out.
    pub(crate) missing_keys: BTreeSet<MissingKey>,
    /// The snapshot's size.
    pub(crate) bytes: u64,
}

impl LoadSummary {
    /// Makes the keys that the snapshot lacks count as damaged here, also after a restart.
    pub(crate) fn list_missing_keys(
        &self,
        loader: &mut ShardedLoader,
        shared: &SharedState,
    ) -> Result<(), ImportError> {
        let list = &shared.integrity.missing_keys;
        if !self.missing_keys.is_empty() {
            list.add(&self.missing_keys);
            loader.ping_all_cores()?;
        }
        list.save().map_err(|error| ImportError::MarkerNotWritten {
            path: missing_keys::FILE_NAME.into(),
            error,
        })
    }
}

/// Loads the snapshot at the start of `file`, and waits until all of it has been applied.
pub(crate) fn load(
    file: &File,
    path: &Path,
    sharded_loader: &mut ShardedLoader,
    options: LoadOptions<'_>,
) -> Result<LoadSummary, ImportError> {
    load_items(file, sharded_loader, options)
        .map_err(|error| ImportError::Snapshot { path: path.to_path_buf(), error })
}

/// Loads the snapshot at the start of a file. Without a loader, it only checks that it could.
pub(super) fn load_or_verify(
    path: &Path,
    sharded_loader: Option<&mut ShardedLoader>,
    options: LoadOptions<'_>,
) -> Result<LoadSummary, ImportError> {
    let file = File::open(path).map_err(|error| ImportError::unreadable(path, error))?;
    match sharded_loader {
        Some(sharded_loader) => load_items(&file, sharded_loader, options),
        None => verify_items(&file, options),
    }
    .map_err(|error| ImportError::Snapshot { path: path.to_path_buf(), error })
}

fn verify_items(file: &File, options: LoadOptions<'_>) -> Result<LoadSummary, SnapshotLoadError> {
    let mut sinks = [RefusedData::default(), RefusedData::default()];
    let bytes = rdb_reader::read(file, options.ignores_checksums, &mut sinks, &|_| ())?;
    let [mut refused, more] = sinks;
    refused.merge(more);
    if refused.stops_load(options.skips_unknown, options.may_evict) {
        return Err(SnapshotLoadError::Refused(refused));
    }
    Ok(LoadSummary { bytes, ..LoadSummary::default() })
}

impl RdbItemSink for RefusedData {
    type Error = SnapshotLoadError;

    fn consume(
        &mut self,
        item: RdbItem,
        snapshot: &mut RdbParser<FileRange<'_>>,
    ) -> Result<(), SnapshotLoadError> {
        self.record(&item);
        if let RdbItem::Key(RdbKey { value: KeyContent::Large, .. }) = item {
            snapshot.emit_commands(&mut |_| Ok::<_, SnapshotLoadError>(()))?;
        }
        Ok(())
    }
}

fn load_items(
    file: &File,
    sharded_loader: &mut ShardedLoader,
    options: LoadOptions<'_>,
) -> Result<LoadSummary, SnapshotLoadError> {
    let header = RdbParser::new(FileRange::OnDisk(file, 0..MAGIC_BYTES as u64))?;
    if header.has_later_version() {
        tracing::warn!(
            "The snapshot has RDB version {}, which is newer than this release of EagleDB. It is \
             loaded if all of its types are known",
            header.version()
        );
    }
    sharded_loader.limit_awaiting_bytes(options.buffer_bytes);
    let loader = |_| ItemLoader {
        batcher: sharded_loader.batcher(),
        options,
        loaded: LoadSummary::default(),
        database: 0,
    };
    let mut loaders: Vec<ItemLoader<'_>> =
        (0..reader_count(sharded_loader.cores(), options.buffer_bytes)).map(loader).collect();
    options.loading.set_imported_bytes(options.base_offset);
    let bytes = rdb_reader::read(file, options.ignores_checksums, &mut loaders, &|bytes| {
        options.loading.add_imported_bytes(bytes);
    })?;
    let mut all = LoadSummary { bytes, ..LoadSummary::default() };
    for ItemLoader { mut batcher, loaded, .. } in loaders {
        batcher.flush()?;
        all.keys += loaded.keys;
        all.expired_keys += loaded.expired_keys;
        all.recounted_streams += loaded.recounted_streams;
        all.missing_keys.extend(loaded.missing_keys);
        all.empty_collections += loaded.empty_collections;
        all.refused.merge(loaded.refused);
    }
    if all.recounted_streams > 0 {
        tracing::warn!(
            "The snapshot has a wrong length for {} streams, so their entries were recounted",
            all.recounted_streams
        );
    }
    if all.empty_collections > 0 {
        tracing::warn!("{} collections had no element and were left out", all.empty_collections);
    }
    if all.refused.stops_load(options.skips_unknown, options.may_evict) {
        return Err(SnapshotLoadError::Refused(all.refused));
    }
    sharded_loader.wait_for_replies()?;
    Ok(all)
}

/// Loads the items that one thread reads.
struct ItemLoader<'a> {
    batcher: CoreBatcher<'a>,
    options: LoadOptions<'a>,
    loaded: LoadSummary,
    database: u64,
}

impl RdbItemSink for ItemLoader<'_> {
    type Error = SnapshotLoadError;

    fn consume(
        &mut self,
        item: RdbItem,
        snapshot: &mut RdbParser<FileRange<'_>>,
    ) -> Result<(), SnapshotLoadError> {
        self.loaded.refused.record(&item);
        // After a refusal without `skip-unknown`, nothing more is loaded: the rest is only counted.
        let keeps_loading =
            !self.loaded.refused.stops_load(self.options.skips_unknown, self.options.may_evict);
        match item {
            RdbItem::Aux { name, text } if name == AUX_SEARCH && keeps_loading => {
                let commands = IndexCatalog::stored_commands(&text).unwrap_or_default();
                self.define_indexes(&commands)
            }
            RdbItem::Aux { name, text } if name == AUX_DAMAGED => {
                let key = UserData(String::from_utf8_lossy(&text));
                tracing::error!("The snapshot lacks a key: on its server, {key}");
                Ok(())
            }
            RdbItem::Aux { name, text } if name == AUX_MISSING => {
                self.loaded.missing_keys.extend(DamagedKey::decode(&text));
                Ok(())
            }
            RdbItem::Search(definitions) => {
                self.define_indexes(if keeps_loading { &definitions.commands } else { &[] })
            }
            RdbItem::Aux { .. } | RdbItem::Module(_) | RdbItem::End { .. } => Ok(()),
            RdbItem::Database(number) => {
                self.database = number;
                Ok(())
            }
            RdbItem::Library(code) if keeps_loading => {
                let argv = [&b"FUNCTION"[..], b"LOAD", b"REPLACE", &code];
                self.batcher.send_keyless(&argv).map_err(SnapshotLoadError::Pipeline)
            }
            RdbItem::Library(_) => Ok(()),
            RdbItem::Key(key) => self.load_key(&key, keeps_loading, snapshot),
        }
    }
}

impl ItemLoader<'_> {
    fn define_indexes(&mut self, commands: &[OwnedArgs]) -> Result<(), SnapshotLoadError> {
        IndexCatalog::batch_synonyms(commands).iter().try_for_each(|command| {
            let argv: Vec<&[u8]> = command.as_args().iter().collect();
            self.batcher.send_keyless(&argv).map_err(SnapshotLoadError::Pipeline)
        })
    }

    fn load_key(
        &mut self,
        key: &RdbKey,
        keeps_loading: bool,
        snapshot: &mut RdbParser<FileRange<'_>>,
    ) -> Result<(), SnapshotLoadError> {
        let has_expired = key.expiry.is_some_and(|at| at.0 <= self.options.expires_before);
        let mut expiry = itoa::Buffer::new();
        let expiry = expiry.format(key.expiry.map_or(0, |at| at.0.max(1))).as_bytes();
        let is_loaded = keeps_loading && !has_expired;
        let (batcher, database) = (&mut self.batcher, self.database);
        // A small value comes as a `RESTORE` payload. A large one is still in the file, and is read
        // as a sequence of commands.
        match &key.value {
            KeyContent::Empty => self.loaded.empty_collections += 1,
            KeyContent::Payload(payload) if is_loaded => {
                let mut number = itoa::Buffer::new();
                let (option, number): (&[u8], _) = match key.access {
                    Some(AccessInfo::IdleSeconds(seconds)) => {
                        (b"IDLETIME", number.format(seconds.min(IDLE_SECONDS_MAX)))
                    }
                    Some(AccessInfo::LfuCount(count)) => (b"FREQ", number.format(count)),
                    None => (b"", ""),
                };
                let (name, option, number) = (&key.name[..], option, number.as_bytes());
                let argv = [b"RESTORE", name, expiry, payload, b"ABSTTL", option, number];
                let argv = &argv[..if key.access.is_some() { 7 } else { 5 }];
                batcher.send_keyed(database, name, argv)?;
            }
            KeyContent::Payload(_) | KeyContent::Unsupported(_) => {}
            KeyContent::Large => {
                let mut send = |argv: &[&[u8]]| match is_loaded {
                    true => batcher
                        .send_keyed(database, &key.name, argv)
                        .map_err(SnapshotLoadError::Pipeline),
                    false => Ok(()),
                };
                snapshot.emit_commands(&mut send)?;
                if key.expiry.is_some() {
                    send(&[b"PEXPIREAT", &key.name, expiry])?;
                }
            }
        }
        self.loaded.recounted_streams += snapshot.take_miscounted_streams();
        self.loaded.expired_keys += u64::from(has_expired);
        let has_value = matches!(key.value, KeyContent::Payload(_) | KeyContent::Large);
        self.loaded.keys += u64::from(is_loaded && has_value);
        Ok(())
    }
}
