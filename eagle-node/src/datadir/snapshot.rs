//! The snapshot thread, which writes RDB files so that no *core* (the thread of a shard) waits for
//! the disk. Each core sends it a *part*: a *cut* (its shard's log position at the snapshot's point
//! in time) and a copy of its key index.
//!
//! ```text
//!   core 0 ─▶ cut, index ─┐                                                 dump.rdb.new
//!   core 1 ─▶ cut, index ─┼─▶ gather: all parts ─▶ write, shard by shard ─▶ sync ─▶ rename ─▶ dump.rdb
//!   core n ─▶ cut, index ─┘   (index: unnamed file)
//! ```
//!
//! The file is only renamed once it is complete and synced (`install`), so a crash leaves the
//! previous snapshot. A core completes its part only once its pool is synced up to the cut.
//!
//! The values are read from the shards' logs, whose files are called *pools*. Invariant: a shard's
//! old records are only retained until its part is written, or until the shard needs the space. In
//! that case the snapshot fails, and writes continue.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::Ordering,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, SystemTime},
};

use eagle_pmem::{MappedCheckpoint, RecallSignal};
use eagle_shard::{
    DamagedKey, FrozenShard, SnapshotCut,
    call::{DbId, UnixMs},
    rdb::{
        ListpackForm, RdbFormat, RdbTarget,
        format::{RdbHeader, RdbWriter, ShardCut},
    },
    search::IndexCatalog,
    spec::DataType,
};

use crate::{
    config::Config,
    core::transaction::snapshot::{SnapshotPart, SnapshotPiece},
    file_ops::{self, with_path},
    import::known_files::KnownFiles,
    import::source::{incomplete_snapshot_path, loadable_files, redis_aof, snapshot_paths},
    origin::CoreId,
    os::temp_file,
    os::{ring_mesh::CoreWaker, threads::spawn_named},
    replication::primary::{
        self, ReplEvent, WrittenRdb,
        probe::{ModuleSet, ReplicaFeatures},
    },
    script::library::LibrarySet,
    shared::{SharedState, replication::replicas::SyncFormats},
};

mod aof;
mod encode;
mod install;
mod rewind;
mod stream;

pub(crate) use install::{dated_snapshots, is_preserved, preserve, remove_unfinished};

/// How often the thread checks whether a snapshot that it waits for was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Bytes between syncs, so that the final sync is short.
const BYTES_PER_SYNC: u64 = 32 << 20;
/// The disk space that a snapshot leaves free: this many bytes or, on a small disk, this fraction
/// of it.
const FREE_BYTES_MIN: u64 = 256 << 20;
const FREE_SPACE_DIVISOR: u64 = 16;
/// The file of a full sync is temporary, and restores redundancy. It need only leave as much as it
/// takes, and at least this.
const SYNC_FREE_BYTES_MIN: u64 = 4 << 20;

/// Sends the cores' parts to the snapshot thread.
pub(crate) type SnapshotSender = Sender<(CoreId, SnapshotPart)>;

/// Starts the thread.
///
/// # Errors
/// The thread cannot be spawned.
pub(crate) fn start(
    cores: u16,
    shared: Arc<SharedState>,
    waker: CoreWaker,
    replicas: primary::ReplSender,
) -> io::Result<SnapshotSender> {
    shared.snapshots.aof.set_present(redis_aof(&shared.config().1).is_some());
    let (sender, parts) = mpsc::channel();
    let writer = SnapshotWriter { cores: usize::from(cores), shared, waker, parts, replicas };
    spawn_named("snapshot", move || writer.run())?;
    Ok(sender)
}

struct SnapshotWriter {
    cores: usize,
    shared: Arc<SharedState>,
    waker: CoreWaker,
    parts: Receiver<(CoreId, SnapshotPart)>,
    /// Receives the RDB files for full syncs.
    replicas: primary::ReplSender,
}

/// The parts received from one core.
struct CoreParts {
    cut: SnapshotCut,
    libraries: Arc<LibrarySet>,
    index: File,
    is_complete: bool,
}

/// Read-only views of all shards as they were at the cut.
struct FrozenShards {
    shards: VecDeque<FrozenShard>,
    positions: Vec<ShardCut>,
    /// A shard sets its signal (*recalls* it) when it needs the space of its old records.
    abort_signals: Vec<RecallSignal>,
    /// Each database with its number of keys, and how many of these expire.
    db_sizes: Vec<(DbId, u64, u64)>,
    taken_at: UnixMs,
    memory_bytes: u64,
    /// The definitions of the search indexes.
    catalog: Arc<IndexCatalog>,
    libraries: Arc<LibrarySet>,
}

impl FrozenShards {
    fn open(gathered: Vec<CoreParts>) -> io::Result<Self> {
        let cuts = || gathered.iter().map(|one| &one.cut);
        let mut all = Self {
            shards: VecDeque::new(),
            positions: cuts().map(|cut| cut.log_position).collect(),
            abort_signals: cuts().map(SnapshotCut::abort_signal).collect(),
            db_sizes: db_sizes(cuts()),
            taken_at: cuts().map(|cut| cut.taken_at).max().unwrap_or_default(),
            memory_bytes: cuts().map(|cut| cut.memory_bytes).sum(),
            catalog: cuts().next().map(|cut| Arc::clone(&cut.catalog)).unwrap_or_default(),
            libraries: gathered.first().map(|one| one.libraries.clone()).unwrap_or_default(),
        };
        for CoreParts { cut, index, .. } in gathered {
            let image =
                MappedCheckpoint::from_file(&index, cut.log_position.pool_id, cut.is_tiered())?;
            let frozen = image.and_then(|image| FrozenShard::open(cut, &image));
            let frozen =
                frozen.ok_or_else(|| io::Error::other("the index of a shard is damaged"))?;
            all.shards.push_back(frozen);
        }
        Ok(all)
    }

    /// Lets the following files leave damaged keys out. The result receives the first.
    fn omit_damaged_keys(&mut self) -> Arc<OnceLock<DamagedKey>> {
        let first = Arc::new(OnceLock::new());
        self.shards.iter_mut().for_each(|shard| shard.omit_damaged_keys(Arc::clone(&first)));
        first
    }

    /// Whether any hash field has an expiry time.
    fn has_field_expiry(&self) -> bool {
        self.shards.iter().any(FrozenShard::has_field_expiries)
    }

    /// The registered types that have keys.
    fn registered_types(&self) -> Vec<&'static DataType> {
        self.shards.iter().flat_map(FrozenShard::registered_types).collect()
    }

    /// The features that a replica needs to load all keys, which have these types.
    fn required_features(&self, types: &[&DataType]) -> ReplicaFeatures {
        let modules = types.iter().copied().map(ModuleSet::from);
        let used = self.db_sizes.iter().filter(|(_, keys, _)| *keys > 0);
        let databases = used.map(|(db, ..)| u64::from(db.0) + 1).max().unwrap_or(0);
        ReplicaFeatures { modules: modules.collect(), databases, listpack_form: None }
    }
}

/// The contents of an RDB file.
#[derive(Clone, Copy, Debug)]
struct RdbContent<'t> {
    format: RdbFormat,
    target: Option<RdbTarget>,
    types: &'t [&'static DataType],
    has_functions: bool,
    has_keys: bool,
    /// It only has the keys of some slots.
    is_slot_subset: bool,
    /// It is the last file made from these cuts.
    is_last: bool,
}

/// Each file: the kinds of replicas that it serves, and its format. `Plain` has no expiry
/// times of hash fields, so all servers can read it. `SLOTS` is for a slot migration.
fn sync_files(wanted: SyncFormats, has_field_expiry: bool) -> Vec<(SyncFormats, RdbFormat)> {
    let mut formats: Vec<(SyncFormats, RdbFormat)> = Vec::new();
    if !has_field_expiry {
        formats.push((SyncFormats::PORTABLE, RdbFormat::Plain));
    } else {
        // There is no file for replicas that may not support expiring fields.
        formats.extend([
            (SyncFormats::REDIS, RdbFormat::Redis),
            (SyncFormats::VALKEY, RdbFormat::Valkey),
        ]);
    }
    formats.extend([
        (SyncFormats::REDIS_8_8, RdbFormat::Redis),
        (SyncFormats::SLOTS, RdbFormat::Valkey),
        (SyncFormats::FUNCTIONS, RdbFormat::Plain),
        (SyncFormats::NOTHING, RdbFormat::Plain),
    ]);
    formats.retain(|(serves, _)| wanted.intersects(*serves));
    if wanted.contains(SyncFormats::OLD_LISTPACKS) {
        // These come last, because each replica takes the first file that serves it.
        let old = formats
            .clone()
            .into_iter()
            .filter(|(serves, _)| serves.intersects(wanted & SyncFormats::PORTABLE));
        formats.extend(old.map(|(serves, format)| (serves | SyncFormats::OLD_LISTPACKS, format)));
    }
    formats
}

/// The totals of a written RDB file.
#[derive(Clone, Copy, Debug)]
struct RdbSummary {
    keys: u64,
    bytes: u64,
    /// The form that its reader must support, if that matters.
    listpack_form: Option<ListpackForm>,
}

impl SnapshotWriter {
    /// Writes one snapshot after another until the cores are gone.
    fn run(self) {
        lower_thread_priority();
        let (_, config) = self.shared.config();
        // Left by a process that was killed.
        remove_unfinished(&config);
        loop {
            let snapshots = &self.shared.snapshots;
            let first = match self.parts.recv_timeout(CANCEL_POLL_INTERVAL) {
                Ok(first) if snapshots.in_progress() == Some(first.1.number) => first,
                Err(RecvTimeoutError::Disconnected) => return,
                _ => {
                    if let Some(snapshot_id) = snapshots
                        .in_progress()
                        .filter(|snapshot_id| snapshots.is_aborted(*snapshot_id))
                    {
                        tracing::warn!("Background saving error: not all shards answered");
                        if self.shared.replicas.is_full_sync_snapshot(snapshot_id) {
                            self.send_to_replication(snapshot_id, None);
                        } else {
                            self.shared.status.set_snapshot_error("not all shards answered");
                            snapshots.end(false, unix_ms());
                        }
                    }
                    continue;
                }
            };
            let snapshot_id = first.1.number;
            let (_, config) = self.shared.config();
            let started = SystemTime::now();
            if self.shared.replicas.is_full_sync_snapshot(snapshot_id) {
                let written = self
                    .gather(first, &config)
                    .and_then(|gathered| self.write_for_replicas(snapshot_id, gathered, &config));
                if let Err(error) = &written {
                    self.shared.snapshots.abort(snapshot_id);
                    tracing::warn!("The snapshot for replicas failed: {error}");
                }
                self.send_to_replication(snapshot_id, written.ok());
                continue;
            }
            let saved = self
                .gather(first, &config)
                .and_then(|gathered| self.write(snapshot_id, gathered, &config));
            let took_s = started.elapsed().unwrap_or_default().as_secs_f64();
            match &saved {
                Ok(RdbSummary { keys, bytes, .. }) => {
                    self.shared.snapshots.bytes.store(*bytes, Ordering::Relaxed);
                    tracing::info!("DB saved on disk: {keys} keys, {bytes} bytes in {took_s:.3} s");
                }
                Err(error) => {
                    self.shared.status.set_snapshot_error(&error.to_string());
                    // Notifies cores that are still producing their parts.
                    self.shared.snapshots.abort(snapshot_id);
                    tracing::warn!(
                        "Background saving error: {error}. The previous snapshot is kept."
                    );
                }
            }
            self.shared.snapshots.end(saved.is_ok(), unix_ms());
            self.waker.wake_all();
        }
    }

    /// Writes the RDB files that replicas need, each into an unnamed file.
    fn write_for_replicas(
        &self,
        snapshot_id: u64,
        gathered: Vec<CoreParts>,
        config: &Config,
    ) -> io::Result<Vec<WrittenRdb>> {
        let (mut cuts, wanted) =
            (FrozenShards::open(gathered)?, self.shared.replicas.sync_formats());
        cuts.shards.iter_mut().for_each(FrozenShard::include_expired);
        if wanted == SyncFormats::STREAMED {
            return self.write_stream(snapshot_id, &mut cuts, config).map(|()| Vec::new());
        }
        let (mut files, omitted) = (Vec::new(), cuts.omit_damaged_keys());
        if wanted.contains(SyncFormats::REWIND) {
            files.extend(self.write_rewind(snapshot_id, &mut cuts, config)?);
        }
        let with_keys = wanted & SyncFormats::WITH_KEYS;
        let types = if with_keys.is_empty() { Vec::new() } else { cuts.registered_types() };
        let required_features = cuts.required_features(&types);
        let formats = sync_files(wanted, !with_keys.is_empty() && cuts.has_field_expiry());
        for (nth, (serves, format)) in (1..).zip(&formats) {
            let is_slot_subset = *serves == SyncFormats::SLOTS;
            let has_keys = is_slot_subset || serves.intersects(SyncFormats::WITH_KEYS);
            let content = RdbContent {
                format: *format,
                target: serves.target(),
                types: if has_keys { &types } else { &[] },
                has_functions: !is_slot_subset && *serves != SyncFormats::NOTHING,
                has_keys,
                is_slot_subset,
                is_last: nth == formats.len(),
            };
            let file = temp_file::create_in(create_snapshot_dir(config, true)?)?;
            let RdbSummary { bytes: len, listpack_form, .. } =
                self.write_file(snapshot_id, &mut cuts, content, config, file.try_clone()?, false)?;
            let required_features = ReplicaFeatures { listpack_form, ..required_features };
            let lacks_keys = omitted.get().is_some();
            files.push(WrittenRdb { formats: *serves, file, len, required_features, lacks_keys });
        }
        if let Some(key) = omitted.get() {
            tracing::error!("The snapshot for replicas is incomplete: {key}");
        }
        Ok(files)
    }

    /// Reports that the RDB files for replicas are written, or failed.
    fn send_to_replication(&self, snapshot_id: u64, files: Option<Vec<WrittenRdb>>) {
        self.shared.snapshots.end_for_full_sync();
        self.replicas.send(ReplEvent::SnapshotWritten(snapshot_id, files));
        self.waker.wake_all();
    }

    /// Collects the parts of all cores, in core order.
    fn gather(&self, first: (CoreId, SnapshotPart), config: &Config) -> io::Result<Vec<CoreParts>> {
        let replicas = &self.shared.replicas;
        let is_full_sync = replicas.is_full_sync_snapshot(first.1.number);
        if !(is_full_sync && replicas.has_logged_refusal.load(Ordering::Relaxed)) {
            tracing::info!("Background saving started");
        }
        let mut directory = config.working_dir().join(&config.snapshot_dir);
        if self.shared.integrity.has_unlinked_pool() && !is_full_sync {
            // The working directory may be gone too.
            fs::create_dir_all(&directory)
                .map_err(|error| with_path(&error, "create the directory", &directory))?;
            if self.shared.snapshots.is_writing_final() {
                // It may hold the snapshot of restored pools.
                KnownFiles::read(config).disown()?;
            }
        } else {
            directory = create_snapshot_dir(config, is_full_sync)?.to_owned();
        }
        let directory = directory.as_path();
        let snapshot_id = first.1.number;
        let mut all: Vec<Option<CoreParts>> = (0..self.cores).map(|_| None).collect();
        let mut next = Some(first);
        while !all.iter().all(|one| one.as_ref().is_some_and(|one| one.is_complete)) {
            if self.shared.snapshots.is_aborted(snapshot_id) {
                return Err(io::Error::other("it was given up"));
            }
            let (core, part) =
                match next.take().map_or_else(|| self.parts.recv_timeout(CANCEL_POLL_INTERVAL), Ok)
                {
                    Ok(received) => received,
                    Err(RecvTimeoutError::Timeout) => continue,
                    Err(RecvTimeoutError::Disconnected) => {
                        return Err(io::Error::other("the node ends"));
                    }
                };
            if part.number != snapshot_id {
                continue;
            }
            let slot = &mut all[core.index()];
            match (part.piece, slot.as_mut()) {
                (SnapshotPiece::Cut(cut, libraries), _) => {
                    let index = temp_file::create_in(directory)
                        .map_err(|error| with_path(&error, "make a file in", directory))?;
                    *slot = Some(CoreParts { cut: *cut, libraries, index, is_complete: false });
                }
                (SnapshotPiece::Index(bytes, is_last), Some(gathered)) => {
                    gathered
                        .index
                        .write_all(&bytes)
                        .map_err(|error| with_path(&error, "write in", directory))?;
                    gathered.is_complete = is_last;
                }
                (SnapshotPiece::Index(..), None) => unreachable!("a core sends its cut first"),
            }
        }
        Ok(all.into_iter().flatten().collect())
    }

    /// Writes the file and renames it into place.
    fn write(
        &self,
        snapshot_id: u64,
        gathered: Vec<CoreParts>,
        config: &Config,
    ) -> io::Result<RdbSummary> {
        let [final_path, alias] = snapshot_paths(config);
        let temp = install::temp_path(&final_path);
        // After a move, the likely reader is the server from which the folder has come.
        let inherited =
            || RdbTarget::of_snapshot(File::open(loadable_files(config).first()?).ok()?);
        // Later snapshots inherit it from this one, so one failed read must not lose it.
        // A file for Redis 8.8 needs no target. With it, older servers could not load its streams.
        let inherited = || inherited().or_else(inherited).filter(|it| !it.has_newest_streams());
        let target = config.rdb_target().or_else(inherited);
        let written = File::create(&temp).and_then(|file| {
            let of_alias = || file_ops::retry(|| fs::metadata(&alias)).ok();
            if let Some(replaced) = file_ops::metadata(&final_path)?.or_else(of_alias) {
                // A backup job of another user may read it. Some file systems have no permissions.
                let _ = file.set_permissions(replaced.permissions());
            }
            let mut cuts = FrozenShards::open(gathered)?;
            let (has_functions, has_keys, is_slot_subset) = (true, true, false);
            let shards = cuts.shards.iter().filter(|shard| shard.may_have_native_types());
            let types = &shards.flat_map(FrozenShard::registered_types).collect::<Vec<_>>();
            let format = match target {
                _ if !cuts.has_field_expiry() => RdbFormat::Plain,
                Some(target) => target.field_expiry_format(),
                None => RdbFormat::Redis,
            };
            let content = RdbContent {
                format,
                target,
                types,
                has_functions,
                has_keys,
                is_slot_subset,
                is_last: true,
            };
            let omitted = cuts.omit_damaged_keys();
            let summary = self.write_file(snapshot_id, &mut cuts, content, config, file, true)?;
            let Some(key) = omitted.get() else { return Ok(summary) };
            // It must neither replace the last whole snapshot, nor pass for one.
            let path = incomplete_snapshot_path(config);
            fs::rename(&temp, &path)?;
            file_ops::sync_dir(file_ops::directory_of(&path))?;
            Err(io::Error::other(format!("{key}. The other keys are in {}", path.display())))
        });
        if target.is_none() && written.as_ref().is_ok_and(|it| it.listpack_form.is_some()) {
            tracing::warn!(
                "A stream in the snapshot would crash Redis before 8.8 and Valkey before 9.1. \
                 Set 'rdb-target' to the server that is to read it"
            );
        }
        let aof = &self.shared.snapshots.aof;
        let is_rescue =
            self.shared.integrity.has_unlinked_pool() && self.shared.snapshots.is_writing_final();
        let install = || match is_rescue {
            true => install::install_rescue(&temp, config, &self.shared),
            false => install::install(&temp, config, aof),
        };
        let done = written.and_then(|done| install().map(|()| done));
        if done.is_err() {
            // It is useless, and the disk may be full.
            let _ = fs::remove_file(&temp);
        }
        done.map_err(|error| with_path(&error, "write", &final_path))
    }

    /// Writes an RDB file, and syncs it if `is_durable`.
    fn write_file(
        &self,
        snapshot_id: u64,
        cuts: &mut FrozenShards,
        content: RdbContent<'_>,
        config: &Config,
        file: File,
        is_durable: bool,
    ) -> io::Result<RdbSummary> {
        let snapshots = &self.shared.snapshots;
        let db_sizes = if content.has_keys { &cuts.db_sizes[..] } else { &[] };
        snapshots
            .keys_total
            .store(db_sizes.iter().map(|(_, keys, _)| keys).sum(), Ordering::Relaxed);
        let libraries = cuts.libraries.clone();
        let functions = libraries.iter().filter(|_| content.has_functions);
        let functions: Vec<&[u8]> = functions.map(|library| &library.source[..]).collect();
        let has_definitions = content.has_functions && !cuts.catalog.commands().is_empty();
        let definitions = if has_definitions { cuts.catalog.dump() } else { Vec::new() };
        let header = RdbHeader {
            format: content.format,
            target: content.target,
            types: content.types,
            redis_version: crate::REDIS_VERSION,
            eagle_version: crate::VERSION,
            created_at: cuts.taken_at,
            memory_bytes: cuts.memory_bytes,
            functions: &functions,
            definitions: &definitions,
            sizes: db_sizes,
            compresses: config.rdbcompression,
            // Nothing else would detect a damaged snapshot in a backup.
            has_checksum: config.rdbchecksum || !is_durable && !config.backup.url.is_empty(),
        };
        let abort_signals = cuts.abort_signals.clone();
        let target = SnapshotOutput {
            file,
            is_durable,
            unsynced_bytes: 0,
            abort_signals,
            snapshot_id,
            shared: &self.shared,
        };
        eagle_pmem::reached!("snapshot_encoding");
        let mut file = RdbWriter::begin(target, &header);
        if content.has_keys {
            for frozen in &mut cuts.shards {
                frozen.exclude_slots(
                    self.shared.replicas.excluded_slots().filter(|_| content.is_slot_subset),
                );
            }
            let threads = encode::thread_count(&self.shared, config);
            file = encode::write_shards(
                file,
                (&mut cuts.shards, content.is_last),
                threads,
                &snapshots.keys_done,
            );
        }
        let (keys, before, listpack_form) =
            (file.keys(), file.len(), file.required_listpack_form());
        let target = file.finish(&cuts.positions)?;
        if is_durable {
            target.file.sync_all()?;
        }
        Ok(RdbSummary { keys, bytes: target.file.metadata()?.len().max(before), listpack_form })
    }
}

/// A writer for the snapshot file that fails once the snapshot is cancelled.
struct SnapshotOutput<'s> {
    file: File,
    /// The file must be durable.
    is_durable: bool,
    unsynced_bytes: u64,
    abort_signals: Vec<RecallSignal>,
    snapshot_id: u64,
    shared: &'s SharedState,
}

impl SnapshotOutput<'_> {
    /// Fails while some space is still free, because the pools may be on the same disk and need to
    /// grow.
    fn check_free_space(&self) -> io::Result<()> {
        let Ok(stats) = rustix::fs::fstatvfs(&self.file) else { return Ok(()) };
        let (free, mut reserved) = free_and_reserved_bytes(&stats);
        if !self.is_durable {
            reserved = reserved.min(self.unsynced_bytes.max(SYNC_FREE_BYTES_MIN));
        }
        if free < reserved {
            let message =
                format!("No space left on device: {} KiB are left for the pools", free >> 10);
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    }
}

impl Write for SnapshotOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_free_space()?;
        if self.abort_signals.iter().any(RecallSignal::is_recalled) {
            return Err(io::Error::other(
                "a shard runs out of room, and the snapshot keeps old records from being freed",
            ));
        }
        if self.shared.snapshots.is_aborted(self.snapshot_id) {
            return Err(io::Error::other("it was given up"));
        }
        let written = match self.file.write(bytes) {
            // The socket of a streamed snapshot is full. The retry repeats the checks above.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(io::ErrorKind::Interrupted.into());
            }
            written => written?,
        };
        self.unsynced_bytes += written as u64;
        if self.is_durable && self.unsynced_bytes >= BYTES_PER_SYNC {
            self.unsynced_bytes = 0;
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The free space of a file system, and how much of it snapshots must leave.
fn free_and_reserved_bytes(stats: &rustix::fs::StatVfs) -> (u64, u64) {
    let all = stats.f_blocks * stats.f_frsize;
    (file_ops::free_bytes(stats), FREE_BYTES_MIN.min(all / FREE_SPACE_DIVISOR))
}

/// The key counts of each database, summed over all shards.
fn db_sizes<'c>(cuts: impl Iterator<Item = &'c SnapshotCut>) -> Vec<(DbId, u64, u64)> {
    let mut all: Vec<(DbId, u64, u64)> = Vec::new();
    for (db, keys, expires) in cuts.flat_map(|cut| &cut.db_sizes) {
        match all.iter_mut().find(|(known, ..)| known == db) {
            Some(sum) => (sum.1, sum.2) = (sum.1 + keys, sum.2 + expires),
            None => all.push((*db, *keys, *expires)),
        }
    }
    all.sort_unstable_by_key(|(db, ..)| *db);
    all
}

/// Creates the directory for snapshots, and returns where to put their temporary files. A full sync
/// keeps no file, so it works without that directory.
fn create_snapshot_dir(config: &Config, is_full_sync: bool) -> io::Result<&Path> {
    let directory = Path::new(&config.snapshot_dir);
    match fs::create_dir_all(directory) {
        Ok(()) => Ok(directory),
        Err(error) if is_full_sync && file_ops::is_read_only(&error) => Ok(config.working_dir()),
        Err(error) => Err(with_path(&error, "create the directory", directory)),
    }
}

fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Lowers this thread's priority, so that the cores run first if there are fewer CPUs than threads.
pub(crate) fn lower_thread_priority() {
    // SAFETY: only integers are passed. On Linux this only affects the calling thread.
    let refused = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 5) } != 0;
    if refused {
        tracing::warn!(
            "Cannot lower a background thread's priority: {}",
            io::Error::last_os_error()
        );
    }
}
