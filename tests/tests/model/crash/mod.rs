//! Crash-consistency tests. A shard is crashed repeatedly, and must recover to the state after a
//! prefix of its commands that includes all acknowledged ones.
//!
//! The model is a volatile shard that executes the same commands: its digest after each command is
//! a valid recovered state. Storage is simulated, either as a file whose writes and syncs can be
//! interrupted ([`eagle_tests::medium`]), or as persistent memory whose drains can
//! ([`eagle_tests::memory`]). The log is small, so compaction, growth and extent reuse happen
//! constantly. Crashes hit during and between commits and syncs, during recovery's own writes, and
//! just after recovery.
//!
//! Checkpoints are taken both of an idle shard and incrementally. An incremental checkpoint grows
//! with each slice, and a crash may interrupt it anywhere, before or after it replaces the previous
//! one.
//!
//! A seed takes up to 15 s, because the data is compared after each command that may be the last.

#![allow(clippy::print_stderr, reason = "a random test prints the seed that repeats it")]

mod cold_recovery;
mod counters;
mod incoming_strings;
mod search;
mod tombstones;
mod workloads;

use eagle_pmem::{CheckpointWriter, GROWTH_BYTES_MIN, LogPosition, MappedCheckpoint};
use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    DataDigest, FormatLimit, WorkBudget,
    call::{Call, DbId, UnixMs},
    command::{self, lookup::SpecLookup, request_check},
    shard::{ExecOptions, Shard, ShardConfig},
};
use eagle_tests::{
    crash_storage::{CommitOutcome, CrashStorage, FileStorage, InjectedBug, PmemStorage},
    field_expiry, first_seeds, seeds,
};
use fastrand::Rng;

use crate::small_changes;

/// The start time of each run.
const START: UnixMs = UnixMs(1_700_000_000_000);
const DATABASES: u16 = 3;
/// The number of distinct session keys.
const SESSIONS: u16 = 300;
/// The number of streams.
const STREAMS: u8 = 6;

/// A command with its database and its timestamp.
type TimedCommand = (DbId, Vec<Vec<u8>>, UnixMs);

/// The kind of workload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CrashWorkload {
    /// Every kind of command.
    All,
    /// Mostly changes to hashes of a few KiB, which are written as patches. No value exceeds an
    /// extent.
    WideHashes,
    /// Small changes, expiry times and names of split values with several levels of patches.
    SmallChanges,
    /// Changes that make deep stacks of patches, and patches with edits.
    LongChanges,
    /// Mostly changes to sets of up to a thousand members, including multi-key commands.
    Sets,
    /// Mostly changes to sorted sets and lists, including in the middle.
    Ordered,
    /// Mostly changes to streams and consumer groups, including multi-key commands.
    Streams,
    /// Mostly changes to a few sketches, time series and arrays, whose groups are merged.
    MergedGroups,
    /// Mostly changes to JSON documents, both packed with patches and large.
    Documents,
    /// Many strings of several 64 KiB chunks, with extents that are too small or just large enough
    /// for a chunk. Includes small partial updates.
    LargeStrings,
    /// Values of a few KiB that are all flushed occasionally, so that space is released and needed
    /// again.
    FillAndFlush,
    /// Packed and large hashes whose fields expire soon, late or never.
    FieldExpiry,
    /// Keys that expire soon, many at a time, and are set again with and without an expiry.
    Sessions,
    /// Short-lived keys beside cold data, of which a little is replaced and removed.
    BesideColdData,
}

struct CrashFixture<K> {
    config: ShardConfig,
    shard: Shard,
    storage: K,
    model: Shard,
    lookup: SpecLookup,
    /// All commands that make up the current state.
    history: Vec<TimedCommand>,
    /// How many commands of the history survive a process kill, and a power loss.
    written: usize,
    synced: usize,
    crashes: u32,
    /// How often holes were punched, and filled again.
    punches: u32,
    fills: u32,
    /// The newest checkpoint's bytes.
    checkpoint: Option<Vec<u8>>,
    checkpoints: u32,
    /// The bytes of the incremental checkpoint in progress, and the number of completed ones.
    partial_checkpoint: Vec<u8>,
    incremental_checkpoints: u32,
    /// Everything up to this position survives a power loss.
    synced_to: LogPosition,
    /// The patches written and folded before the last crash.
    patches: (u64, u64),
    workload: CrashWorkload,
    /// Whether each recovery reads as from the disk, and the number of those that left a search for
    /// orphans to background work.
    recovers_cold: bool,
    orphan_searches: u32,
    /// Large strings that are still being received.
    incoming: Vec<incoming_strings::IncomingValue>,
    now: UnixMs,
    dir: tempfile::TempDir,
    rng: Rng,
    bug: InjectedBug,
}

impl CrashWorkload {
    /// The seed also determines the growth increment and the threshold for releasing space.
    fn config(self, seed: u64) -> ShardConfig {
        let (extent_size, capacity_max) = match self {
            Self::LargeStrings => ((64 << 10) << (seed % 3 / 2), 12 << 20),
            Self::All
            | Self::WideHashes
            | Self::SmallChanges
            | Self::LongChanges
            | Self::Sets
            | Self::Ordered
            | Self::Streams
            | Self::MergedGroups
            | Self::Documents
            | Self::FillAndFlush
            | Self::FieldExpiry
            | Self::BesideColdData
            | Self::Sessions => (64 << 10, 6 << 20),
        };
        let growth_bytes_min =
            [64 << 10, 128 << 10, 256 << 10, 512 << 10, GROWTH_BYTES_MIN][(seed % 5) as usize];
        ShardConfig {
            databases: DATABASES,
            extent_size,
            capacity_max,
            growth_bytes_min,
            huge_pages: true,
            ..ShardConfig::default()
        }
    }
}

fn digest(shard: &Shard, now: UnixMs) -> DataDigest {
    let databases = (0..DATABASES).map(DbId).map(|db| (db, shard.digest(db, now)));
    // A database with only expired keys counts as empty.
    DataDigest::from_databases(databases.filter(|(_, digest)| *digest != DataDigest::default()))
}

fn execute(shard: &mut Shard, lookup: &SpecLookup, command: &TimedCommand) -> Vec<u8> {
    execute_as(shard, lookup, command, ExecOptions::default())
}

fn execute_as(
    shard: &mut Shard,
    lookup: &SpecLookup,
    (db, argv, now): &TimedCommand,
    options: ExecOptions,
) -> Vec<u8> {
    let mut args = OwnedArgs::default();
    argv.iter().for_each(|word| args.push(word));
    let request_check::ResolvedCommand::Known(spec) =
        request_check::resolve_command(lookup, args.as_args())
    else {
        panic!("{argv:?} is a command")
    };
    let mut out = Vec::new();
    let reply = Reply::new(&mut out, Protocol::Resp2);
    let (args, db, now) = (args.as_args(), *db, *now);
    shard.execute_with(
        &mut Call { spec, args, db, now, first_key_hash: None, sources: &[], reply },
        options,
    );
    out
}

impl<K: CrashStorage> CrashFixture<K> {
    fn new(seed: u64, workload: CrashWorkload, bug: InjectedBug) -> Self {
        let config = workload.config(seed);
        let model = Shard::new(config.clone()).expect("a small shard");
        // The model keeps the encodings of the first release.
        let format_limit = FormatLimit::new(eagle_pmem::FORMAT_VERSION);
        let storage = K::new(ShardConfig { format_limit, ..config.clone() }, bug);
        let shard = storage.open(None).expect("a small shard");
        let mut fixture = Self {
            config,
            shard,
            storage,
            model,
            lookup: SpecLookup::new(command::all_commands()),
            history: Vec::new(),
            written: 0,
            synced: 0,
            crashes: 0,
            punches: 0,
            fills: 0,
            checkpoint: None,
            checkpoints: 0,
            partial_checkpoint: Vec::new(),
            incremental_checkpoints: 0,
            synced_to: LogPosition::default(),
            patches: (0, 0),
            workload,
            recovers_cold: false,
            orphan_searches: 0,
            incoming: Vec::new(),
            now: START,
            dir: tempfile::tempdir().expect("a directory"),
            rng: Rng::with_seed(seed),
            bug,
        };
        fixture.finish_recovery(false);
        fixture
    }

    fn execute_random(&mut self) {
        if self.workload == CrashWorkload::LargeStrings {
            self.step_incoming_string();
        }
        let command = self.random_command();
        let (reply, expected) = (
            execute(&mut self.shard, &self.lookup, &command),
            execute(&mut self.model, &self.lookup, &command),
        );
        // Without space, `PFCOUNT` replies but leaves its cached count marked as stale.
        let is_uncached = command.1[0] == b"PFCOUNT" && reply == expected && {
            let argv = vec!["GETBIT".into(), command.1[1].clone(), "120".into()];
            execute(&mut self.shard, &self.lookup, &(command.0, argv, command.2)) == b":1\r\n"
        };
        if reply.starts_with(b"-OOM") || is_uncached {
            // The shard is full of tombstones and unsynced extents, but the model was not. Undo the
            // command there.
            self.model = self.model_after(self.history.len());
            return;
        }
        assert_eq!(reply, expected, "{:?}", command.1);
        self.history.push(command);
        if self.bug == InjectedBug::AcknowledgedEarly {
            (self.written, self.synced) = (self.history.len(), self.history.len());
        }
    }

    /// Performs one commit and possibly a sync. Returns false if a crash interrupted either.
    fn commit(&mut self, must_sync: bool, may_crash: bool) -> bool {
        let (commands, position) = (self.history.len(), self.shard.log_position());
        let outcome = self.storage.commit(&mut self.shard, must_sync, may_crash, &mut self.rng);
        if outcome != CommitOutcome::Interrupted {
            self.written = commands;
        }
        if outcome == CommitOutcome::Synced {
            (self.synced, self.synced_to) = (commands, position);
        }
        matches!(outcome, CommitOutcome::Written | CommitOutcome::Synced)
    }

    /// Syncs and then takes a checkpoint. Sometimes the shard first prepares for shutdown.
    fn take_checkpoint(&mut self) -> bool {
        if self.rng.bool() {
            self.shard.prepare_shutdown();
        }
        if !self.commit(true, true) {
            return false;
        }
        if self.shard.can_checkpoint() {
            let path = self.dir.path().join("shard-00.checkpoint");
            let mut writer = CheckpointWriter::create(&path, self.config.pool_id).expect("a file");
            self.shard.write_checkpoint(&mut writer).expect("the file can be written");
            writer.finish().expect("the file can be written");
            self.checkpoint = Some(std::fs::read(&path).expect("it is there"));
            self.checkpoints += 1;
        }
        true
    }

    /// Advances the incremental checkpoint, sometimes all at once, and lets it replace the previous
    /// one when that is safe. Returns false to request a crash right after the replacement.
    fn advance_checkpoint(&mut self) -> bool {
        let Some(cut) = self.shard.checkpoint_position() else {
            if self.rng.u8(0..12) == 0 {
                self.shard.request_checkpoint();
            }
            return true;
        };
        self.partial_checkpoint.extend(self.shard.take_checkpoint_bytes());
        for _ in 0..if self.rng.u8(0..3) == 0 { 200 } else { 0 } {
            self.shard.run_background(self.now, WorkBudget { records: 300, is_idle: false });
        }
        self.partial_checkpoint.extend(self.shard.take_checkpoint_bytes());
        let is_complete =
            MappedCheckpoint::from_bytes(&self.partial_checkpoint, self.config.pool_id).is_some();
        assert_eq!(is_complete, self.shard.is_checkpoint_complete(), "its last bytes complete it");
        if self.rng.u8(0..40) == 0 {
            self.shard.abort_checkpoint();
            self.partial_checkpoint.clear();
        } else if is_complete && (cut <= self.synced_to || self.bug == InjectedBug::CheckpointEarly)
        {
            self.shard.end_checkpoint();
            self.checkpoint = Some(std::mem::take(&mut self.partial_checkpoint));
            self.incremental_checkpoints += 1;
            return self.rng.bool();
        }
        true
    }

    /// Finishes recovery, including its writes. Returns false if a crash interrupted it.
    fn finish_recovery(&mut self, may_crash: bool) -> bool {
        loop {
            self.shard
                .continue_loading(self.now, self.rng.usize(1..2000))
                .expect("nothing is damaged");
            let is_read = self
                .shard
                .load_progress()
                .is_none_or(|loading| loading.bytes_done == loading.bytes_total);
            if self.shard.load_progress().is_none() {
                return true;
            }
            if is_read && !self.commit(true, may_crash) {
                return false;
            }
        }
    }

    /// A volatile shard that has executed the first `count` commands.
    fn model_after(&self, count: usize) -> Shard {
        let mut model = Shard::new(self.config.clone()).expect("a small shard");
        for command in &self.history[..count] {
            execute(&mut model, &self.lookup, command);
        }
        model
    }

    /// Whether a model equals the shard, whose digest is `expected`. Digests do not cover key
    /// expiry times.
    fn matches_shard(&mut self, model: &mut Shard, expected: DataDigest) -> bool {
        if digest(model, self.now) != expected {
            return false;
        }
        // The log is not writable yet.
        let read_only = ExecOptions { removes_expired: false, ..ExecOptions::default() };
        let databases = if self.workload == CrashWorkload::Sessions { DATABASES } else { 0 };
        let names = |db| {
            (0..SESSIONS).flat_map(move |number| ["", "hash:"].map(|kind| (DbId(db), kind, number)))
        };
        let is_same = (0..databases).flat_map(names).all(|(db, kind, number)| {
            let key = format!("{kind}session:{number}").into_bytes();
            let command = (db, vec!["PEXPIRETIME".into(), key], self.now);
            execute_as(&mut self.shard, &self.lookup, &command, read_only)
                == execute(model, &self.lookup, &command)
        });
        let keys = small_changes::KEYS
            .into_iter()
            .filter(|_| self.workload == CrashWorkload::SmallChanges);
        let is_same = is_same
            && keys.map(|key| vec!["PEXPIRETIME".into(), key.into()]).all(|argv| {
                let command = (DbId(0), argv, self.now);
                execute_as(&mut self.shard, &self.lookup, &command, read_only)
                    == execute(model, &self.lookup, &command)
            });
        // Digests do not cover field expiry times either.
        let databases = if self.workload == CrashWorkload::FieldExpiry { DATABASES } else { 0 };
        let queries = |db| field_expiry::expiry_queries().map(move |argv| (DbId(db), argv));
        let is_same = is_same
            && (0..databases).flat_map(queries).all(|(db, argv)| {
                let command = (db, argv, self.now);
                execute_as(&mut self.shard, &self.lookup, &command, read_only)
                    == execute(model, &self.lookup, &command)
            });
        // Nor do they cover consumer groups.
        let streams = if self.workload == CrashWorkload::Streams { STREAMS } else { 0 };
        is_same
            && (0..streams).all(|number| {
                let line = format!("XINFO STREAM stream:{number} FULL COUNT 0");
                let command = (DbId(0), line.split(' ').map(Into::into).collect(), self.now);
                execute_as(&mut self.shard, &self.lookup, &command, read_only)
                    == execute(model, &self.lookup, &command)
            })
    }

    /// Finds a history prefix of at least `durable` commands that matches the shard. Returns its
    /// length and its model.
    fn find_matching_prefix(&mut self, durable: usize) -> Option<(usize, Shard)> {
        let mut model = self.model_after(durable);
        let (mut count, expected) = (durable, digest(&self.shard, self.now));
        loop {
            if self.matches_shard(&mut model, expected) {
                return Some((count, model));
            }
            execute(&mut model, &self.lookup, self.history.get(count)?);
            count += 1;
        }
    }

    /// Crashes, recovers, and checks that the recovered state is valid.
    fn crash(&mut self) -> Result<(), String> {
        loop {
            self.crashes += 1;
            let most = self.history.len();
            let has_power = self.rng.bool();
            let durable = if has_power { self.written } else { self.synced };
            self.storage.crash(&self.shard, has_power, &mut self.rng);
            // A partly written checkpoint is ignored.
            self.partial_checkpoint.clear();
            // Positions are only valid until the pool is reopened.
            self.synced_to = LogPosition::default();
            if self.rng.u8(0..8) == 0 {
                // Lose the checkpoint. One that was skipped once is never used again.
                self.checkpoint = None;
            }
            let checkpoint = self.checkpoint.clone().map(|bytes| {
                MappedCheckpoint::from_bytes(&bytes, self.config.pool_id).expect("it is whole")
            });
            let (written, folded) = self.patches;
            self.patches =
                (written + self.shard.stats.patches, folded + self.shard.stats.merged_patches);
            self.shard = self.storage.open(checkpoint.as_ref())?;
            self.shard.set_tiering(self.recovers_cold);
            self.incoming.clear();
            if self.rng.u8(0..4) == 0 {
                self.storage.crash_soon(&mut self.rng);
            }
            while self
                .shard
                .load_progress()
                .is_some_and(|loading| loading.bytes_done < loading.bytes_total)
            {
                self.shard
                    .continue_loading(self.now, self.rng.usize(1..500))
                    .map_err(|error| error.to_string())?;
                // Usage is also read between slices, and must be consistent then.
                let usage = self.shard.usage();
                assert!(usage.log_dead_bytes <= usage.log_bytes, "{usage:?}");
            }
            self.shard.continue_loading(self.now, 1).map_err(|error| error.to_string())?;
            let Some((count, model)) = self.find_matching_prefix(durable) else {
                return Err(format!(
                    "after {} crashes, the last {}: of {most} commands {durable} were promised, and \
                     the state is not that after any of the last ones",
                    self.crashes,
                    if has_power { "a kill" } else { "a loss of power" },
                ));
            };
            self.history.truncate(count);
            self.written = count;
            let may_crash = self.rng.u8(0..4) == 0;
            if self.finish_recovery(may_crash) {
                self.shard.check().map_err(|error| error.to_string())?;
                if self.recovers_cold {
                    self.after_cold_recovery()?;
                }
                self.model = model;
                (self.written, self.synced) = (count, count);
                return Ok(());
            }
        }
    }

    /// Does the work between two commits. Returns whether to crash after the next one.
    fn run_background(&mut self) -> Result<bool, String> {
        let budget = WorkBudget { records: self.rng.usize(0..300), is_idle: self.rng.bool() };
        self.shard.run_background(self.now, budget);
        self.shard.complete_reads();
        let must_crash = !self.advance_checkpoint();
        if let Some(ranges) = self.shard.next_punch() {
            self.storage.zero(&ranges);
            self.shard.on_punched(self.rng.u8(0..50) > 0);
            self.punches += 1;
        }
        if let Some(ranges) = self.shard.next_growth() {
            if self.rng.u8(0..10) == 0 {
                self.shard.on_growth_failed();
            } else {
                // Growth by new extents starts at an extent boundary, and is already zero.
                if !(ranges[0].start - 8192).is_multiple_of(64 << 10) {
                    self.storage.zero(&ranges);
                    self.fills += 1;
                }
                self.shard.on_grown().map_err(|error| error.to_string())?;
            }
        }
        Ok(must_crash)
    }

    fn run(&mut self, steps: usize) -> Result<(), String> {
        for _ in 0..steps {
            // Sessions are small, so it takes many of them to reuse extents.
            let most = if self.workload == CrashWorkload::Sessions { 40 } else { 12 };
            for _ in 0..self.rng.u8(0..most) {
                self.execute_random();
            }
            let must_crash = self.run_background()?;
            let survived = match self.rng.u8(0..30) {
                0 => self.take_checkpoint(),
                // Crash without committing the latest commands.
                1 => false,
                _ => self.commit(false, true),
            };
            if !survived || must_crash || self.rng.u8(0..60) == 0 {
                self.crash()?;
            }
        }
        assert_eq!(digest(&self.shard, self.now), digest(&self.model, self.now));
        self.shard.check().map_err(|error| error.to_string())
    }
}

/// Runs the crash test. Returns the average number of holes punched and filled per seed.
fn run_crash_test<K: CrashStorage>(
    name: &str,
    workload: CrashWorkload,
    (count, all): (u64, u64),
) -> (u32, f32) {
    let (mut seen, mut crashes, mut checkpoints, mut incremental_checkpoints, mut patches) =
        (0, 0, 0, 0, (0, 0));
    let (mut punches, mut fills) = (0, 0);
    for seed in first_seeds(count, 0..all) {
        let mut fixture = CrashFixture::<K>::new(seed, workload, InjectedBug::None);
        if let Err(error) = fixture.run(250) {
            panic!("EAGLE_SEED={seed}: {error}");
        }
        assert!(fixture.crashes > 0, "EAGLE_SEED={seed}: something happened");
        (seen, crashes) = (seen + 1, crashes + fixture.crashes);
        checkpoints += fixture.checkpoints;
        (punches, fills) = (punches + fixture.punches, fills + fixture.fills);
        incremental_checkpoints += fixture.incremental_checkpoints;
        patches = (patches.0 + fixture.patches.0, patches.1 + fixture.patches.1);
    }
    eprintln!(
        "{name}: {crashes} crashes, {checkpoints} checkpoints, {incremental_checkpoints} incremental"
    );
    eprintln!("{name}: {} patches, {} folded", patches.0, patches.1);
    eprintln!("{name}: holes punched {punches} times, filled {fills} times");
    // A single repeated seed need not cover everything.
    let exceeds = |written: u64, folded: u64| {
        patches.0 > written * u64::from(seen) && patches.1 > folded * u64::from(seen)
    };
    let are_patched = match workload {
        CrashWorkload::WideHashes => exceeds(40, 4),
        CrashWorkload::SmallChanges | CrashWorkload::LongChanges => exceeds(300, 10),
        CrashWorkload::Documents => exceeds(10, 0),
        CrashWorkload::LargeStrings => exceeds(100, 2),
        _ => true,
    };
    let is_sample = !eagle_tests::runs_all_seeds();
    assert!(
        is_sample || checkpoints > seen && incremental_checkpoints > 0 && are_patched,
        "the workload exercises enough paths"
    );
    (punches / seen, fills as f32 / seen as f32)
}

#[test]
fn a_shard_recovers_all_acknowledged_writes() {
    // Random commands, with crashes at any point of a commit and during recovery. Written data
    // survives a kill, synced data survives a power loss, and the state always matches a prefix of
    // the commands.
    run_crash_test::<FileStorage>("a file", CrashWorkload::All, (8, 24));
}

#[test]
fn a_shard_recovers_after_hole_punching() {
    // Holes are alternately punched and filled again.
    let (punches, fills) =
        run_crash_test::<FileStorage>("a file", CrashWorkload::FillAndFlush, (8, 24));
    let is_sample = !eagle_tests::runs_all_seeds();
    assert!(
        is_sample || punches >= 4 && fills > 1.2,
        "holes punched and filled: {punches} and {fills} times"
    );
    let (punches, _) =
        run_crash_test::<PmemStorage>("memory", CrashWorkload::FillAndFlush, (3, 12));
    assert!(is_sample || punches > 0, "holes are punched in persistent memory");
}

#[test]
#[ignore = "slow"]
fn a_shard_recovers_without_expired_keys() {
    // Keys expire and are set again. No older value reappears, wherever the records are.
    run_crash_test::<FileStorage>("a file", CrashWorkload::Sessions, (2, 12));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::Sessions, (2, 6));
}

#[test]
fn a_shard_recovers_all_acknowledged_writes_from_pmem() {
    // With persistent memory, a commit survives both kinds of crash, at any point between two
    // drains.
    run_crash_test::<PmemStorage>("memory", CrashWorkload::All, (8, 24));
}

#[test]
fn a_shard_recovers_patched_hashes() {
    // Crashes hit between a hash's base record, patch and fold, while records move and extents are
    // reused.
    run_crash_test::<FileStorage>("a file", CrashWorkload::WideHashes, (8, 24));
}

#[test]
fn a_shard_recovers_patched_hashes_from_pmem() {
    // The same with persistent memory.
    run_crash_test::<PmemStorage>("memory", CrashWorkload::WideHashes, (8, 24));
}

#[test]
fn a_shard_recovers_small_changes() {
    // Heads, bodies and patches of all levels are torn, moved and superseded in any order.
    run_crash_test::<FileStorage>("a file", CrashWorkload::SmallChanges, (3, 24));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::SmallChanges, (2, 12));
}

#[test]
fn a_shard_recovers_deep_stacks_of_patches() {
    // Replay finds the groups of levels in any order.
    run_crash_test::<FileStorage>("a file", CrashWorkload::LongChanges, (3, 24));
}

#[test]
fn a_shard_recovers_field_expiry_times() {
    // No expired field reappears, and no live field is lost.
    run_crash_test::<FileStorage>("a file", CrashWorkload::FieldExpiry, (2, 12));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::FieldExpiry, (2, 6));
}

#[test]
fn a_shard_recovers_its_sets() {
    // A command on several sets has changed all of them or none.
    run_crash_test::<FileStorage>("a file", CrashWorkload::Sets, (2, 24));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::Sets, (2, 12));
}

#[test]
#[ignore = "slow"]
fn a_shard_recovers_sorted_sets_and_lists() {
    // Their order is loaded from the checkpoint, or rebuilt.
    run_crash_test::<FileStorage>("a file", CrashWorkload::Ordered, (2, 12));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::Ordered, (2, 8));
}

#[test]
fn a_shard_recovers_its_streams() {
    // Delivered entries are pending in all streams of a command, or in none.
    run_crash_test::<FileStorage>("a file", CrashWorkload::Streams, (3, 12));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::Streams, (3, 8));
}

#[test]
fn a_shard_recovers_merged_groups() {
    // Later commands of a commit overwrite the records of earlier ones.
    run_crash_test::<FileStorage>("a file", CrashWorkload::MergedGroups, (2, 12));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::MergedGroups, (2, 8));
}

#[test]
#[ignore = "slow"]
fn a_shard_recovers_json_documents() {
    // Each document matches its state after some command, wherever its patch or nodes were torn.
    run_crash_test::<FileStorage>("a file", CrashWorkload::Documents, (3, 12));
    run_crash_test::<PmemStorage>("memory", CrashWorkload::Documents, (3, 8));
}

#[test]
#[ignore = "slow"]
fn a_shard_recovers_large_strings_from_a_file() {
    // Strings of up to 300 KiB, whose chunks span runs or fill an extent, are written fully and
    // partly, patched, folded, overwritten and deleted.
    run_crash_test::<FileStorage>("a file", CrashWorkload::LargeStrings, (4, 12));
}

#[test]
fn a_shard_recovers_large_strings_from_pmem() {
    // The same with persistent memory.
    run_crash_test::<PmemStorage>("memory", CrashWorkload::LargeStrings, (4, 12));
}

#[test]
fn mset_of_large_strings_is_crash_atomic() {
    // Crash without a commit after an MSET of multi-record values. Both keys or neither must
    // survive, and both outcomes must occur. Sometimes another large value follows, which checksums
    // the last records of the MSET.
    let mut outcomes = [0; 3];
    for seed in seeds(0..40) {
        let mut fixture =
            CrashFixture::<PmemStorage>::new(seed, CrashWorkload::All, InjectedBug::None);
        let value = vec![b'v'; 150_000];
        let two = vec!["MSET".into(), "one".into(), value.clone(), "other".into(), value.clone()];
        let commands = [two, vec!["SET".into(), "third".into(), value]];
        for argv in commands.into_iter().take(fixture.rng.usize(1..=2)) {
            let command = (DbId(0), argv, START);
            assert_eq!(execute(&mut fixture.shard, &fixture.lookup, &command), b"+OK\r\n");
            fixture.history.push(command);
        }
        if let Err(error) = fixture.crash() {
            panic!("EAGLE_SEED={seed}: {error}");
        }
        outcomes[fixture.history.len()] += 1;
    }
    if eagle_tests::runs_all_seeds() {
        assert!(outcomes[0] > 0 && outcomes[1] > 0, "{outcomes:?}");
    }
}

/// Whether any of eight seeds detects a bug.
fn is_detected<K: CrashStorage>(bug: InjectedBug) -> bool {
    let workload = match bug {
        InjectedBug::HeaderPunched => CrashWorkload::FillAndFlush,
        InjectedBug::DeferredWriteSkipped => CrashWorkload::LargeStrings,
        _ => CrashWorkload::All,
    };
    // With faulty storage the shard may also panic on a broken invariant.
    let run =
        |seed| std::panic::catch_unwind(|| CrashFixture::<K>::new(seed, workload, bug).run(250));
    (0..8).any(|seed| !run(seed).is_ok_and(|ran| ran.is_ok()))
}

#[test]
fn injected_storage_bugs_are_detected() {
    // Canaries: the tests above prove nothing unless they detect these bugs.
    for (is_found, name) in [
        (
            is_detected::<FileStorage>(InjectedBug::AcknowledgedEarly),
            "replies leave before their commit",
        ),
        (
            is_detected::<FileStorage>(InjectedBug::SyncSkipped),
            "extents are reused before their replacement is synced",
        ),
        (
            is_detected::<FileStorage>(InjectedBug::LastPageSkipped),
            "the last page of a commit is not written",
        ),
        (
            is_detected::<FileStorage>(InjectedBug::HeaderPunched),
            "a hole punch erases the extent header",
        ),
        (
            is_detected::<PmemStorage>(InjectedBug::AcknowledgedEarly),
            "replies are sent before their data is drained",
        ),
        (
            is_detected::<PmemStorage>(InjectedBug::LastLineSkipped),
            "the last line of a commit is not written back",
        ),
        (
            is_detected::<FileStorage>(InjectedBug::CheckpointEarly),
            "a checkpoint is used before its position is synced",
        ),
        (
            is_detected::<FileStorage>(InjectedBug::DeferredWriteSkipped),
            "the deferred part of a commit is not written",
        ),
        (
            is_detected::<PmemStorage>(InjectedBug::OrderingSkipped),
            "headers are not ordered after earlier stores",
        ),
    ] {
        assert!(is_found, "{name}");
    }
}
