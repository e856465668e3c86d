//! The snapshot thread, which writes RDB files so that no core waits for the disk.
//!
//! ```text
//!  core 0 ─▶ cut, index ─┐                                                 dump.rdb.new
//!  core 1 ─▶ cut, index ─┼─▶ gather: all parts ─▶ write, shard by shard ─▶ sync ─▶ rename ─▶ dump.rdb
//!   core n ─▶ cut, index ─┘   (index: unnamed file)
//! ```
//!
//! The file is only renamed once it is complete and synced, so a crash leaves the previous
//! snapshot. `dump.rdb` is always the newest. If more are kept, the older ones are next to it,
//! named by when they were taken: `dump-20260131T235959Z.rdb`.
//!
//! Invariant: a shard's old records are only retained until its part is written, or until the shard
//! needs the space. In that case the snapshot fails, and writes continue.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Write},
    mem::MaybeUninit,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, SystemTime},
};

use eagle_pmem::{Checkpoint, Recall};
use eagle_shard::{
    Frozen, SnapshotCut,
    call::{DbId, UnixMs},
    rdb::{
        Format,
        format::{Facts, FileWriter, ShardCut},
    },
    search::Catalog,
};
use time::OffsetDateTime;

use crate::{
    config::Config,
    core::transaction::snapshot::{Piece, SnapshotPart},
    origin::CoreId,
    os::ring_mesh::Alarm,
    replication::primary::{
        self, Told, Written,
        probe::{Modules, ReplicaFeatures},
    },
    shared::{Shared, replication::replicas::Copies},
};

/// How often the thread checks whether a snapshot that it waits for was cancelled.
const LOOK: Duration = Duration::from_millis(200);
/// Bytes between syncs, so that the final sync is short.
const SYNC_BYTES: u64 = 32 << 20;
/// The disk space that a snapshot leaves free: this many bytes or, on a small disk, this fraction
/// of it.
const SPACE_BYTES_MIN: u64 = 256 << 20;
const SPACE_PART: u64 = 16;
/// Keys between progress updates.
const TOLD_KEYS: u64 = 256;

/// Receives the cores' parts.
pub(crate) type Sink = Sender<(CoreId, SnapshotPart)>;

/// Starts the thread.
///
/// # Errors
/// The thread cannot be spawned.
pub(crate) fn start(
    cores: u16,
    shared: Arc<Shared>,
    alarm: Alarm,
    replicas: primary::Sink,
) -> io::Result<Sink> {
    let (sink, parts) = mpsc::channel();
    let keeper = Keeper { cores: usize::from(cores), shared, alarm, parts, replicas };
    thread::Builder::new().name("snapshot".to_owned()).spawn(move || keeper.run())?;
    Ok(sink)
}

struct Keeper {
    cores: usize,
    shared: Arc<Shared>,
    alarm: Alarm,
    parts: Receiver<(CoreId, SnapshotPart)>,
    /// Receives the RDB files for full syncs.
    replicas: primary::Sink,
}

/// The parts received from one core.
struct Gathered {
    cut: SnapshotCut,
    index: File,
    is_whole: bool,
}

/// All shards as they were at the cut.
struct Cuts {
    shards: VecDeque<Frozen>,
    places: Vec<ShardCut>,
    recalls: Vec<Recall>,
    sizes: Vec<(DbId, u64, u64)>,
    taken: UnixMs,
    memory_bytes: u64,
    catalog: Arc<Catalog>,
}

impl Cuts {
    fn open(gathered: Vec<Gathered>) -> io::Result<Self> {
        let cuts = || gathered.iter().map(|one| &one.cut);
        let mut all = Self {
            shards: VecDeque::new(),
            places: cuts().map(|cut| cut.cut).collect(),
            recalls: cuts().map(SnapshotCut::recall).collect(),
            sizes: sizes(cuts()),
            taken: cuts().map(|cut| cut.taken).max().unwrap_or_default(),
            memory_bytes: cuts().map(|cut| cut.memory_bytes).sum(),
            catalog: cuts().next().map(|cut| Arc::clone(&cut.catalog)).unwrap_or_default(),
        };
        for Gathered { cut, index, .. } in gathered {
            let image = Checkpoint::of_file(&index, cut.cut.pool_id)?;
            let frozen = image.and_then(|image| Frozen::open(cut, &image));
            let frozen =
                frozen.ok_or_else(|| io::Error::other("the index of a shard is damaged"))?;
            all.shards.push_back(frozen);
        }
        Ok(all)
    }

    /// Whether any hash field has an expiry time.
    fn have_field_times(&self) -> bool {
        self.shards.iter().any(Frozen::has_field_times)
    }

    /// The features that a replica needs to load all keys.
    fn needs(&self) -> ReplicaFeatures {
        let modules = self.shards.iter().flat_map(Frozen::module_types).map(Modules::from);
        let used = self.sizes.iter().filter(|(_, keys, _)| *keys > 0);
        let databases = used.map(|(db, ..)| u64::from(db.0) + 1).max().unwrap_or(0);
        ReplicaFeatures { modules: modules.collect(), databases }
    }
}

/// The contents of an RDB file.
#[derive(Clone, Copy, Debug)]
struct Content {
    format: Format,
    has_functions: bool,
    has_keys: bool,
    /// It only has the keys of some slots.
    is_of_slots: bool,
    /// It is the last file made from these cuts.
    is_last: bool,
}

impl Keeper {
    /// Writes one snapshot after another until the cores are gone.
    fn run(self) {
        make_way_for_cores();
        let (_, config) = self.shared.config();
        // Left by a process that was killed.
        remove_unfinished(&config);
        loop {
            let snapshots = &self.shared.snapshots;
            let first = match self.parts.recv_timeout(LOOK) {
                Ok(first) if snapshots.under_way() == Some(first.1.number) => first,
                Err(RecvTimeoutError::Disconnected) => return,
                _ => {
                    if let Some(number) =
                        snapshots.under_way().filter(|number| snapshots.is_given_up(*number))
                    {
                        tracing::warn!("Background saving error: not all shards answered");
                        if self.shared.replicas.is_copy(number) {
                            self.hand_over(number, None);
                        } else {
                            snapshots.end(false, unix_ms());
                        }
                    }
                    continue;
                }
            };
            let number = first.1.number;
            let (_, config) = self.shared.config();
            let began = SystemTime::now();
            if self.shared.replicas.is_copy(number) {
                let copied = self
                    .gather(first, &config)
                    .and_then(|gathered| self.copy(number, gathered, &config));
                if let Err(error) = &copied {
                    self.shared.snapshots.give_up(number);
                    tracing::warn!("The snapshot for replicas failed: {error}");
                }
                self.hand_over(number, copied.ok());
                continue;
            }
            let saved = self
                .gather(first, &config)
                .and_then(|gathered| self.write(number, gathered, &config));
            let took_s = began.elapsed().unwrap_or_default().as_secs_f64();
            match &saved {
                Ok((keys, bytes)) => {
                    self.shared.snapshots.bytes.store(*bytes, Ordering::Relaxed);
                    tracing::info!("DB saved on disk: {keys} keys, {bytes} bytes in {took_s:.3} s");
                }
                Err(error) => {
                    // Notifies cores that are still producing their parts.
                    self.shared.snapshots.give_up(number);
                    tracing::warn!(
                        "Background saving error: {error}. The snapshot before it stays."
                    );
                }
            }
            self.shared.snapshots.end(saved.is_ok(), unix_ms());
            self.alarm.ring();
        }
    }

    /// Writes the RDB files that replicas need, each into an unnamed file.
    fn copy(
        &self,
        number: u64,
        gathered: Vec<Gathered>,
        config: &Config,
    ) -> io::Result<Vec<Written>> {
        let (mut cuts, wanted) = (Cuts::open(gathered)?, self.shared.replicas.wanted());
        cuts.shards.iter_mut().for_each(Frozen::keep_expired);
        let with_keys = wanted & Copies::WITH_KEYS;
        let needs = if with_keys.is_empty() { ReplicaFeatures::default() } else { cuts.needs() };
        let mut kinds: Vec<(Copies, Format)> = Vec::new();
        if !with_keys.is_empty() && !cuts.have_field_times() {
            kinds.push((Copies::WITH_KEYS, Format::Plain));
        } else {
            // There is no file for replicas that may not support expiring fields.
            kinds.extend([(Copies::REDIS, Format::Redis), (Copies::VALKEY, Format::Valkey)]);
        }
        kinds.push((Copies::SLOTS, Format::Valkey));
        kinds.extend([(Copies::FUNCTIONS, Format::Plain), (Copies::NOTHING, Format::Plain)]);
        kinds.retain(|(good_as, _)| wanted.intersects(*good_as));
        let mut copies = Vec::new();
        for (nth, (good_as, format)) in (1..).zip(&kinds) {
            let is_of_slots = *good_as == Copies::SLOTS;
            let has_keys = is_of_slots || good_as.intersects(Copies::WITH_KEYS);
            let content = Content {
                format: *format,
                has_functions: !is_of_slots && *good_as != Copies::NOTHING,
                has_keys,
                is_of_slots,
                is_last: nth == kinds.len(),
            };
            let file = tempfile::tempfile_in(&config.snapshot_dir)?;
            let (_, len) =
                self.write_file(number, &mut cuts, content, config, file.try_clone()?, false)?;
            copies.push(Written { good_as: *good_as, file, len, needs });
        }
        Ok(copies)
    }

    /// Reports that the RDB files for replicas are written, or failed.
    fn hand_over(&self, number: u64, copies: Option<Vec<Written>>) {
        self.shared.snapshots.end_copy();
        // The thread only exits with the process.
        let _ = self.replicas.send(Told::Copied(number, copies));
        self.alarm.ring();
    }

    /// Collects the parts of all cores, in core order.
    fn gather(&self, first: (CoreId, SnapshotPart), config: &Config) -> io::Result<Vec<Gathered>> {
        let replicas = &self.shared.replicas;
        let is_refusing = replicas.is_refusing.load(Ordering::Relaxed);
        if !(is_refusing && replicas.is_copy(first.1.number)) {
            tracing::info!("Background saving started");
        }
        let folder = Path::new(&config.snapshot_dir);
        fs::create_dir_all(folder)
            .map_err(|error| named(&error, "create the directory", folder))?;
        let number = first.1.number;
        let mut all: Vec<Option<Gathered>> = (0..self.cores).map(|_| None).collect();
        let mut next = Some(first);
        while !all.iter().all(|one| one.as_ref().is_some_and(|one| one.is_whole)) {
            if self.shared.snapshots.is_given_up(number) {
                return Err(io::Error::other("it was given up"));
            }
            let (core, part) = match next.take().map_or_else(|| self.parts.recv_timeout(LOOK), Ok) {
                Ok(told) => told,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(io::Error::other("the node ends"));
                }
            };
            if part.number != number {
                continue;
            }
            let place = &mut all[core.index()];
            match (part.piece, place.as_mut()) {
                (Piece::Cut(cut), _) => {
                    let index = tempfile::tempfile_in(folder)
                        .map_err(|error| named(&error, "make a file in", folder))?;
                    *place = Some(Gathered { cut: *cut, index, is_whole: false });
                }
                (Piece::Index(bytes, is_last), Some(gathered)) => {
                    gathered
                        .index
                        .write_all(&bytes)
                        .map_err(|error| named(&error, "write in", folder))?;
                    gathered.is_whole = is_last;
                }
                (Piece::Index(..), None) => unreachable!("a core sends its cut first"),
            }
        }
        Ok(all.into_iter().flatten().collect())
    }

    /// Writes the file and renames it into place. Returns its number of keys and bytes.
    fn write(
        &self,
        number: u64,
        gathered: Vec<Gathered>,
        config: &Config,
    ) -> io::Result<(u64, u64)> {
        let (place, unfinished) =
            (Path::new(&config.snapshot_dir).join(&config.dbfilename), unfinished(config));
        let written = File::create(&unfinished).and_then(|file| {
            let mut cuts = Cuts::open(gathered)?;
            let format = if cuts.have_field_times() { Format::Redis } else { Format::Plain };
            let (has_functions, has_keys, is_of_slots) = (true, true, false);
            let content = Content { format, has_functions, has_keys, is_of_slots, is_last: true };
            self.write_file(number, &mut cuts, content, config, file, true)
        });
        let done = written.and_then(|done| {
            put_in_place(&unfinished, &place, config.snapshot_keep).map(|()| done)
        });
        if done.is_err() {
            // It is useless, and the disk may be full.
            let _ = fs::remove_file(&unfinished);
        }
        done.map_err(|error| named(&error, "write", &place))
    }

    fn write_file(
        &self,
        number: u64,
        cuts: &mut Cuts,
        content: Content,
        config: &Config,
        file: File,
        is_kept: bool,
    ) -> io::Result<(u64, u64)> {
        let snapshots = &self.shared.snapshots;
        let sizes = if content.has_keys { &cuts.sizes[..] } else { &[] };
        snapshots.keys_total.store(sizes.iter().map(|(_, keys, _)| keys).sum(), Ordering::Relaxed);
        let libraries = self.shared.libraries.load().clone();
        let functions = libraries.iter().filter(|_| content.has_functions);
        let functions: Vec<&[u8]> = functions.map(|library| &library.source[..]).collect();
        let has_definitions = content.has_functions && !cuts.catalog.commands().is_empty();
        let definitions = if has_definitions { cuts.catalog.dump() } else { Vec::new() };
        let facts = Facts {
            format: content.format,
            redis_version: crate::REDIS_VERSION,
            eagle_version: crate::VERSION,
            taken: cuts.taken,
            memory_bytes: cuts.memory_bytes,
            functions: &functions,
            definitions: &definitions,
            sizes,
            compresses: config.rdbcompression,
            sums: config.rdbchecksum,
        };
        let recalls = cuts.recalls.clone();
        let target = Target { file, is_kept, unsynced: 0, recalls, number, shared: &self.shared };
        let mut file = FileWriter::begin(target, &facts);
        let mut keys = 0;
        for _ in 0..if content.has_keys { cuts.shards.len() } else { 0 } {
            let Some(mut frozen) = cuts.shards.pop_front() else { break };
            let left_out = self.shared.replicas.left_out().filter(|_| content.is_of_slots);
            frozen.leave_out(left_out);
            frozen.write(&mut file, || {
                keys += 1;
                if keys % TOLD_KEYS == 0 {
                    snapshots.keys_done.store(keys, Ordering::Relaxed);
                }
            })?;
            // The last file lets the shard free its old records.
            if !content.is_last {
                cuts.shards.push_back(frozen);
            }
        }
        let (keys, before) = (file.keys(), file.len());
        let target = file.finish(&cuts.places)?;
        if is_kept {
            target.file.sync_all()?;
        }
        Ok((keys, target.file.metadata()?.len().max(before)))
    }
}

/// A writer for the snapshot file that fails once the snapshot is cancelled.
struct Target<'s> {
    file: File,
    /// The file must be durable.
    is_kept: bool,
    unsynced: u64,
    recalls: Vec<Recall>,
    number: u64,
    shared: &'s Shared,
}

impl Target<'_> {
    /// Fails while some space is still free, because the pools may be on the same disk and need to
    /// grow.
    fn look_for_space(&self) -> io::Result<()> {
        let mut about = MaybeUninit::<libc::statvfs>::zeroed();
        // SAFETY: the descriptor is open, and the memory has the type that the call fills. Zeros
        // are valid.
        let (code, about) = unsafe {
            (libc::fstatvfs(self.file.as_raw_fd(), about.as_mut_ptr()), about.assume_init())
        };
        let (free, all) = (about.f_bavail * about.f_frsize, about.f_blocks * about.f_frsize);
        if code == 0 && free < SPACE_BYTES_MIN.min(all / SPACE_PART) {
            let why = format!("No space left on device: {} KiB are left for the pools", free >> 10);
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        Ok(())
    }
}

impl Write for Target<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.look_for_space()?;
        if self.recalls.iter().any(Recall::is_recalled) {
            return Err(io::Error::other(
                "a shard runs out of room, and the snapshot keeps old records from being freed",
            ));
        }
        if self.shared.snapshots.is_given_up(self.number) {
            return Err(io::Error::other("it was given up"));
        }
        let written = self.file.write(bytes)?;
        self.unsynced += written as u64;
        if self.is_kept && self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The temporary path of a snapshot.
fn unfinished(config: &Config) -> PathBuf {
    Path::new(&config.snapshot_dir).join(format!("{}.new", config.dbfilename))
}

/// Removes an unfinished snapshot, if there is one.
pub(crate) fn remove_unfinished(config: &Config) {
    let _ = fs::remove_file(unfinished(config));
}

/// The key counts of each database, summed over all shards.
fn sizes<'c>(cuts: impl Iterator<Item = &'c SnapshotCut>) -> Vec<(DbId, u64, u64)> {
    let mut all: Vec<(DbId, u64, u64)> = Vec::new();
    for (db, keys, expires) in cuts.flat_map(|cut| &cut.sizes) {
        match all.iter_mut().find(|(known, ..)| known == db) {
            Some(sum) => (sum.1, sum.2) = (sum.1 + keys, sum.2 + expires),
            None => all.push((*db, *keys, *expires)),
        }
    }
    all.sort_unstable_by_key(|(db, ..)| *db);
    all
}

/// Renames a complete file into place. The previous one gets a dated name, and the oldest are
/// deleted.
fn put_in_place(unfinished: &Path, place: &Path, keep: u32) -> io::Result<()> {
    let folder =
        place.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if keep > 1
        && let Ok(taken) = fs::metadata(place).and_then(|before| before.modified())
    {
        let older = older_name(place, taken);
        match fs::hard_link(place, &older) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    fs::rename(unfinished, place)?;
    File::open(folder)?.sync_all()?;
    let mut older = older_ones(folder, place)?;
    let surplus = older.len().saturating_sub(keep as usize - 1);
    older.drain(..surplus).try_for_each(fs::remove_file)
}

/// The name of an older snapshot.
fn older_name(place: &Path, taken: SystemTime) -> PathBuf {
    let (stem, extension) = parts_of_name(place);
    place.with_file_name(format!("{stem}-{}{extension}", time_text(taken)))
}

fn parts_of_name(place: &Path) -> (String, String) {
    let stem = place.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    (
        stem,
        place
            .extension()
            .map_or_else(String::new, |extension| format!(".{}", extension.to_string_lossy())),
    )
}

/// All older snapshots, oldest first. Other files are not included.
fn older_ones(folder: &Path, place: &Path) -> io::Result<Vec<PathBuf>> {
    let (stem, extension) = parts_of_name(place);
    let is_older = |name: &str| {
        let time =
            name.strip_prefix(&format!("{stem}-")).and_then(|rest| rest.strip_suffix(&extension));
        // The format of `time_text`: digits, except for two letters.
        time.is_some_and(|time| {
            let is_like = |(at, byte): (usize, u8)| match at {
                8 => byte == b'T',
                15 => byte == b'Z',
                _ => byte.is_ascii_digit(),
            };
            time.len() == 16 && time.bytes().enumerate().all(is_like)
        })
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| is_older(&name.to_string_lossy())) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// A time in UTC, as `20260131T235959Z`.
fn time_text(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
    format!(
        "{year:04}{month:02}{day:02}T{:02}{:02}{:02}Z",
        time.hour(),
        time.minute(),
        time.second()
    )
}

fn named(error: &io::Error, doing: &str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {doing} {}: {error}", path.display()))
}

fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Lowers this thread's priority, so that the cores run first if there are fewer CPUs than threads.
pub(crate) fn make_way_for_cores() {
    // SAFETY: only integers are passed. On Linux this only affects the calling thread.
    let refused = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 5) } != 0;
    if refused {
        tracing::warn!(
            "A thread beside the cores keeps its priority: {}",
            io::Error::last_os_error()
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_snapshots_are_kept_as_asked_for() {
        // The newest has the plain name, the oldest ones are deleted, and other files stay.
        let folder = tempfile::tempdir().unwrap();
        let (place, new) = (folder.path().join("dump.rdb"), folder.path().join("dump.rdb.new"));
        let others = ["dump-old.rdb", "dump-20260131T235959Z.txt", "other-20260131T235959Z.rdb"];
        others.iter().for_each(|name| fs::write(folder.path().join(name), "").unwrap());
        for (number, keep) in [(1_u64, 3), (2, 3), (3, 3), (4, 3), (5, 1)] {
            fs::write(&new, number.to_string()).unwrap();
            put_in_place(&new, &place, keep).unwrap();
            assert_eq!(fs::read_to_string(&place).unwrap(), number.to_string());
            let older: Vec<String> = older_ones(folder.path(), &place)
                .unwrap()
                .iter()
                .map(|path| fs::read_to_string(path).unwrap())
                .collect();
            let expected = (number.saturating_sub(u64::from(keep) - 1).max(1)..number)
                .map(|number| number.to_string());
            assert_eq!(older, if keep == 1 { Vec::new() } else { expected.collect::<Vec<_>>() });
            let taken = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + number);
            File::open(&place).unwrap().set_modified(taken).unwrap();
        }
        assert!(others.iter().all(|name| folder.path().join(name).exists()));
    }
}
