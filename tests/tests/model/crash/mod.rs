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

mod arrivals;
mod changes;

use eagle_pmem::{Checkpoint, CheckpointWriter, GROWTH_BYTES_MIN, Position};
use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    Budget, Digest,
    call::{Call, DbId, UnixMs},
    command::{self, lookup::Lookup, refusal},
    shard::{Manner, Shard, ShardConfig},
};
use eagle_tests::{
    keep::{Bug, InFile, InMemory, Keep, Kept},
    seeds, timed,
};
use fastrand::Rng;
use std::ops::Range;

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
enum Load {
    /// Every kind of command.
    All,
    /// Mostly changes to hashes of a few KiB, which are written as patches. No value exceeds an
    /// extent.
    WideHashes,
    /// Mostly changes to sets of up to a thousand members, including multi-key commands.
    Sets,
    /// Mostly changes to sorted sets and lists, including in the middle.
    Ordered,
    /// Mostly changes to streams and consumer groups, including multi-key commands.
    Streams,
    /// Mostly changes to JSON documents, both packed with patches and large.
    Documents,
    /// Many strings of several 64 KiB chunks, with extents that are too small or just large enough
    /// for a chunk. Includes small partial updates.
    LargeStrings,
    /// Values of a few KiB that are all flushed occasionally, so that space is released and needed
    /// again.
    Tides,
    /// Packed and large hashes whose fields expire soon, late or never.
    Fields,
    /// Keys that expire soon, many at a time, and are set again with and without an expiry.
    Sessions,
}

struct Bed<K> {
    config: ShardConfig,
    shard: Shard,
    keep: K,
    model: Shard,
    lookup: Lookup,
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
    running: Vec<u8>,
    finished: u32,
    /// Everything up to this position survives a power loss.
    synced_to: Position,
    /// The patches written and folded before the last crash.
    patches: (u64, u64),
    load: Load,
    /// Large strings that are still being received.
    arriving: Vec<arrivals::Arriving>,
    now: UnixMs,
    folder: tempfile::TempDir,
    rng: Rng,
    bug: Bug,
}

impl Load {
    /// The seed also determines the growth increment and the threshold for releasing space.
    fn config(self, seed: u64) -> ShardConfig {
        let (extent_size, capacity_max) = match self {
            Self::LargeStrings => ((64 << 10) << (seed % 3 / 2), 12 << 20),
            Self::All
            | Self::WideHashes
            | Self::Sets
            | Self::Ordered
            | Self::Streams
            | Self::Documents
            | Self::Tides
            | Self::Fields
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

fn digest(shard: &Shard, now: UnixMs) -> Digest {
    let databases = (0..DATABASES).map(DbId).map(|db| (db, shard.digest(db, now)));
    // A database with only expired keys counts as empty.
    Digest::of_databases(databases.filter(|(_, digest)| *digest != Digest::default()))
}

fn execute(shard: &mut Shard, lookup: &Lookup, command: &TimedCommand) -> Vec<u8> {
    execute_as(shard, lookup, command, Manner::default())
}

fn execute_as(
    shard: &mut Shard,
    lookup: &Lookup,
    (db, words, now): &TimedCommand,
    manner: Manner,
) -> Vec<u8> {
    let mut args = OwnedArgs::default();
    words.iter().for_each(|word| args.push(word));
    let refusal::Named::Row(spec) = refusal::find(lookup, args.as_args()) else {
        panic!("{words:?} is a command")
    };
    let mut out = Vec::new();
    let reply = Reply::new(&mut out, Protocol::Resp2);
    let (args, db, now) = (args.as_args(), *db, *now);
    shard.execute_as(&mut Call { spec, args, db, now, first: None, reply }, manner);
    out
}

impl<K: Keep> Bed<K> {
    fn new(seed: u64, load: Load, bug: Bug) -> Self {
        let config = load.config(seed);
        let model = Shard::new(config.clone()).expect("a small shard");
        let keep = K::new(config.clone(), bug);
        let shard = keep.open(None).expect("a small shard");
        let mut bed = Self {
            config,
            shard,
            keep,
            model,
            lookup: Lookup::new(command::rows()),
            history: Vec::new(),
            written: 0,
            synced: 0,
            crashes: 0,
            punches: 0,
            fills: 0,
            checkpoint: None,
            checkpoints: 0,
            running: Vec::new(),
            finished: 0,
            synced_to: Position::default(),
            patches: (0, 0),
            load,
            arriving: Vec::new(),
            now: START,
            folder: tempfile::tempdir().expect("a directory"),
            rng: Rng::with_seed(seed),
            bug,
        };
        bed.settle(false);
        bed
    }

    fn command(&mut self) {
        if self.load == Load::LargeStrings {
            self.arrive();
        }
        let command = self.any_command();
        let (reply, expected) = (
            execute(&mut self.shard, &self.lookup, &command),
            execute(&mut self.model, &self.lookup, &command),
        );
        if reply.starts_with(b"-OOM") {
            // The shard is full of tombstones and unsynced extents, but the model was not. Undo the
            // command there.
            self.model = self.model_of(self.history.len());
            return;
        }
        assert_eq!(reply, expected, "{:?}", command.1);
        self.history.push(command);
        if self.bug == Bug::AcknowledgedEarly {
            (self.written, self.synced) = (self.history.len(), self.history.len());
        }
    }

    /// Performs one commit and possibly a sync. Returns false if a crash interrupted either.
    fn commit(&mut self, must_sync: bool, may_crash: bool) -> bool {
        let (commands, position) = (self.history.len(), self.shard.position());
        let kept = self.keep.commit(&mut self.shard, must_sync, may_crash, &mut self.rng);
        if kept != Kept::CutShort {
            self.written = commands;
        }
        if kept == Kept::Synced {
            (self.synced, self.synced_to) = (commands, position);
        }
        matches!(kept, Kept::Written | Kept::Synced)
    }

    /// Syncs and then takes a checkpoint. Sometimes the shard first prepares for shutdown.
    fn take_checkpoint(&mut self) -> bool {
        if self.rng.bool() {
            self.shard.prepare_to_end();
        }
        if !self.commit(true, true) {
            return false;
        }
        if self.shard.can_checkpoint() {
            let path = self.folder.path().join("shard-00.checkpoint");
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
    fn go_on_with_checkpoint(&mut self) -> bool {
        let Some(cut) = self.shard.checkpoint_cut() else {
            if self.rng.u8(0..12) == 0 {
                self.shard.want_checkpoint();
            }
            return true;
        };
        self.running.extend(self.shard.take_checkpoint_bytes());
        for _ in 0..if self.rng.u8(0..3) == 0 { 200 } else { 0 } {
            self.shard.background(self.now, Budget { records: 300, is_idle: false });
        }
        self.running.extend(self.shard.take_checkpoint_bytes());
        let is_whole = Checkpoint::of_bytes(&self.running, self.config.pool_id).is_some();
        assert_eq!(is_whole, self.shard.is_checkpoint_complete(), "its last bytes complete it");
        if self.rng.u8(0..40) == 0 {
            self.shard.give_up_checkpoint();
            self.running.clear();
        } else if is_whole && (cut <= self.synced_to || self.bug == Bug::CheckpointEarly) {
            self.shard.end_checkpoint();
            self.checkpoint = Some(std::mem::take(&mut self.running));
            self.finished += 1;
            return self.rng.bool();
        }
        true
    }

    /// Finishes recovery, including its writes. Returns false if a crash interrupted it.
    fn settle(&mut self, may_crash: bool) -> bool {
        loop {
            self.shard.load(self.now, self.rng.usize(1..2000)).expect("nothing is damaged");
            let is_read = self
                .shard
                .loading()
                .is_none_or(|loading| loading.bytes_done == loading.bytes_total);
            if self.shard.loading().is_none() {
                return true;
            }
            if is_read && !self.commit(true, may_crash) {
                return false;
            }
        }
    }

    /// A volatile shard that has executed the first `count` commands.
    fn model_of(&self, count: usize) -> Shard {
        let mut model = Shard::new(self.config.clone()).expect("a small shard");
        for command in &self.history[..count] {
            execute(&mut model, &self.lookup, command);
        }
        model
    }

    /// Whether a model equals the shard, whose digest is `expected`. Digests do not cover key
    /// expiry times.
    fn is_as_the_shard(&mut self, model: &mut Shard, expected: Digest) -> bool {
        if digest(model, self.now) != expected {
            return false;
        }
        // The log is not writable yet.
        let looks_only = Manner { removes: false, ..Manner::default() };
        let databases = if self.load == Load::Sessions { DATABASES } else { 0 };
        let names = |db| {
            (0..SESSIONS).flat_map(move |number| ["", "hash:"].map(|kind| (DbId(db), kind, number)))
        };
        let is_same = (0..databases).flat_map(names).all(|(db, kind, number)| {
            let key = format!("{kind}session:{number}").into_bytes();
            let command = (db, vec!["PEXPIRETIME".into(), key], self.now);
            execute_as(&mut self.shard, &self.lookup, &command, looks_only)
                == execute(model, &self.lookup, &command)
        });
        // Digests do not cover field expiry times either.
        let databases = if self.load == Load::Fields { DATABASES } else { 0 };
        let looks = |db| timed::looks().map(move |words| (DbId(db), words));
        let is_same = is_same
            && (0..databases).flat_map(looks).all(|(db, words)| {
                let command = (db, words, self.now);
                execute_as(&mut self.shard, &self.lookup, &command, looks_only)
                    == execute(model, &self.lookup, &command)
            });
        // Nor do they cover consumer groups.
        let streams = if self.load == Load::Streams { STREAMS } else { 0 };
        is_same
            && (0..streams).all(|number| {
                let line = format!("XINFO STREAM stream:{number} FULL COUNT 0");
                let command = (DbId(0), line.split(' ').map(Into::into).collect(), self.now);
                execute_as(&mut self.shard, &self.lookup, &command, looks_only)
                    == execute(model, &self.lookup, &command)
            })
    }

    /// Finds a history prefix of at least `least` commands that matches the shard. Returns its
    /// length and its model.
    fn state_of_shard(&mut self, least: usize) -> Option<(usize, Shard)> {
        let mut model = self.model_of(least);
        let (mut count, expected) = (least, digest(&self.shard, self.now));
        loop {
            if self.is_as_the_shard(&mut model, expected) {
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
            let least = if has_power { self.written } else { self.synced };
            self.keep.crash(&self.shard, has_power, &mut self.rng);
            // A partly written checkpoint is ignored.
            self.running.clear();
            // Positions are only valid until the pool is reopened.
            self.synced_to = Position::default();
            if self.rng.u8(0..8) == 0 {
                // Lose the checkpoint. One that was skipped once is never used again.
                self.checkpoint = None;
            }
            let checkpoint = self.checkpoint.clone().map(|bytes| {
                Checkpoint::of_bytes(&bytes, self.config.pool_id).expect("it is whole")
            });
            let (written, folded) = self.patches;
            self.patches = (written + self.shard.stats.patches, folded + self.shard.stats.folded);
            self.shard = self.keep.open(checkpoint.as_ref())?;
            self.arriving.clear();
            if self.rng.u8(0..4) == 0 {
                self.keep.crash_soon(&mut self.rng);
            }
            while self
                .shard
                .loading()
                .is_some_and(|loading| loading.bytes_done < loading.bytes_total)
            {
                self.shard
                    .load(self.now, self.rng.usize(1..500))
                    .map_err(|error| error.to_string())?;
                // Usage is also read between slices, and must be consistent then.
                let usage = self.shard.usage();
                assert!(usage.log_dead_bytes <= usage.log_bytes, "{usage:?}");
            }
            self.shard.load(self.now, 1).map_err(|error| error.to_string())?;
            let Some((count, model)) = self.state_of_shard(least) else {
                return Err(format!(
                    "after {} crashes, the last {}: of {most} commands {least} were promised, and \
                     the state is not that after any of the last ones",
                    self.crashes,
                    if has_power { "a kill" } else { "a loss of power" },
                ));
            };
            self.history.truncate(count);
            self.written = count;
            let may_crash = self.rng.u8(0..4) == 0;
            if self.settle(may_crash) {
                self.shard.check().map_err(|error| error.to_string())?;
                self.model = model;
                (self.written, self.synced) = (count, count);
                return Ok(());
            }
        }
    }

    fn run(&mut self, steps: usize) -> Result<(), String> {
        for _ in 0..steps {
            // Sessions are small, so it takes many of them to reuse extents.
            let most = if self.load == Load::Sessions { 40 } else { 12 };
            for _ in 0..self.rng.u8(0..most) {
                self.command();
            }
            let budget = Budget { records: self.rng.usize(0..300), is_idle: self.rng.bool() };
            self.shard.background(self.now, budget);
            let ends = !self.go_on_with_checkpoint();
            if let Some(ranges) = self.shard.next_punch() {
                self.keep.zero(&ranges);
                self.shard.punched(self.rng.u8(0..50) > 0);
                self.punches += 1;
            }
            if let Some(ranges) = self.shard.next_growth() {
                if self.rng.u8(0..10) == 0 {
                    self.shard.growth_failed();
                } else {
                    // Growth by new extents starts at an extent boundary, and is already zero.
                    if !(ranges[0].start - 8192).is_multiple_of(64 << 10) {
                        self.keep.zero(&ranges);
                        self.fills += 1;
                    }
                    self.shard.grown().map_err(|error| error.to_string())?;
                }
            }
            let goes_on = match self.rng.u8(0..30) {
                0 => self.take_checkpoint(),
                // Crash without committing the latest commands.
                1 => false,
                _ => self.commit(false, true),
            };
            if !goes_on || ends || self.rng.u8(0..60) == 0 {
                self.crash()?;
            }
        }
        assert_eq!(digest(&self.shard, self.now), digest(&self.model, self.now));
        self.shard.check().map_err(|error| error.to_string())
    }
}

/// Runs the crash test. Returns the average number of holes punched and filled per seed.
fn crash_again_and_again<K: Keep>(name: &str, load: Load, seeds_usual: Range<u64>) -> (u32, f32) {
    let (mut seen, mut crashes, mut checkpoints, mut finished, mut patches) = (0, 0, 0, 0, (0, 0));
    let (mut punches, mut fills) = (0, 0);
    for seed in seeds(seeds_usual) {
        let mut bed = Bed::<K>::new(seed, load, Bug::None);
        if let Err(error) = bed.run(250) {
            panic!("EAGLE_SEED={seed}: {error}");
        }
        assert!(bed.crashes > 0, "EAGLE_SEED={seed}: something happened");
        (seen, crashes) = (seen + 1, crashes + bed.crashes);
        checkpoints += bed.checkpoints;
        (punches, fills) = (punches + bed.punches, fills + bed.fills);
        finished += bed.finished;
        patches = (patches.0 + bed.patches.0, patches.1 + bed.patches.1);
    }
    eprintln!("{name}: {crashes} crashes, {checkpoints} checkpoints, {finished} incremental");
    eprintln!("{name}: {} patches, {} folded", patches.0, patches.1);
    eprintln!("{name}: holes punched {punches} times, filled {fills} times");
    // A single repeated seed need not cover everything.
    let are_more = |written: u64, folded: u64| {
        patches.0 > written * u64::from(seen) && patches.1 > folded * u64::from(seen)
    };
    let are_patched = match load {
        Load::WideHashes => are_more(40, 4),
        Load::Documents => are_more(10, 0),
        Load::LargeStrings => are_more(100, 2),
        _ => true,
    };
    let is_repeated = std::env::var_os("EAGLE_SEED").is_some();
    assert!(
        is_repeated || checkpoints > seen && finished > 0 && are_patched,
        "the workload exercises enough paths"
    );
    (punches / seen, fills as f32 / seen as f32)
}

#[test]
fn a_crashed_shard_comes_back_as_it_was_promised() {
    // Random commands, with crashes at any point of a commit and during recovery. Written data
    // survives a kill, synced data survives a power loss, and the state always matches a prefix of
    // the commands.
    crash_again_and_again::<InFile>("a file", Load::All, 0..24);
}

#[test]
fn a_crashed_shard_comes_back_from_space_that_was_given_back() {
    // Holes are alternately punched and filled again.
    let (punches, fills) = crash_again_and_again::<InFile>("a file", Load::Tides, 0..24);
    let is_repeated = std::env::var_os("EAGLE_SEED").is_some();
    assert!(
        is_repeated || punches >= 4 && fills > 1.2,
        "holes punched and filled: {punches} and {fills} times"
    );
}

#[test]
fn a_crashed_shard_comes_back_without_what_had_expired() {
    // Keys expire and are set again. No older value reappears, wherever the records are.
    crash_again_and_again::<InFile>("a file", Load::Sessions, 0..12);
    crash_again_and_again::<InMemory>("memory", Load::Sessions, 0..6);
}

#[test]
fn a_crashed_shard_comes_back_from_memory_as_it_was_promised() {
    // With persistent memory, a commit survives both kinds of crash, at any point between two
    // drains.
    crash_again_and_again::<InMemory>("memory", Load::All, 0..24);
}

#[test]
fn a_crashed_shard_comes_back_with_its_patched_hashes() {
    // Crashes hit between a hash's base record, patch and fold, while records move and extents are
    // reused.
    crash_again_and_again::<InFile>("a file", Load::WideHashes, 0..24);
}

#[test]
fn a_crashed_shard_comes_back_from_memory_with_its_patched_hashes() {
    // The same with persistent memory.
    crash_again_and_again::<InMemory>("memory", Load::WideHashes, 0..24);
}

#[test]
fn a_crashed_shard_comes_back_with_the_times_of_fields() {
    // No expired field reappears, and no live field is lost.
    crash_again_and_again::<InFile>("a file", Load::Fields, 0..12);
    crash_again_and_again::<InMemory>("memory", Load::Fields, 0..6);
}

#[test]
fn a_crashed_shard_comes_back_with_its_sets() {
    // A command on several sets has changed all of them or none.
    crash_again_and_again::<InFile>("a file", Load::Sets, 0..24);
    crash_again_and_again::<InMemory>("memory", Load::Sets, 0..12);
}

#[test]
fn a_crashed_shard_comes_back_with_its_sorted_sets_and_lists() {
    // Their order is loaded from the checkpoint, or rebuilt.
    crash_again_and_again::<InFile>("a file", Load::Ordered, 0..12);
    crash_again_and_again::<InMemory>("memory", Load::Ordered, 0..8);
}

#[test]
fn a_crashed_shard_comes_back_with_its_streams() {
    // Delivered entries are pending in all streams of a command, or in none.
    crash_again_and_again::<InFile>("a file", Load::Streams, 0..12);
    crash_again_and_again::<InMemory>("memory", Load::Streams, 0..8);
}

#[test]
fn a_crashed_shard_comes_back_with_its_documents() {
    // Each document matches its state after some command, wherever its patch or nodes were torn.
    crash_again_and_again::<InFile>("a file", Load::Documents, 0..12);
    crash_again_and_again::<InMemory>("memory", Load::Documents, 0..8);
}

#[test]
fn a_crashed_shard_comes_back_with_its_large_strings() {
    // Strings of up to 300 KiB, whose chunks span runs or fill an extent, are written fully and
    // partly, patched, folded, overwritten and deleted.
    crash_again_and_again::<InFile>("a file", Load::LargeStrings, 0..12);
}

#[test]
fn a_crashed_shard_comes_back_from_memory_with_its_large_strings() {
    // The same with persistent memory.
    crash_again_and_again::<InMemory>("memory", Load::LargeStrings, 0..12);
}

#[test]
fn several_long_strings_are_set_as_one() {
    // Crash without a commit after an MSET of multi-record values. Both keys or neither must
    // survive, and both outcomes must occur. Sometimes another large value follows, which checksums
    // the last records of the MSET.
    let mut found = [0; 3];
    for seed in seeds(0..40) {
        let mut bed = Bed::<InMemory>::new(seed, Load::All, Bug::None);
        let value = vec![b'v'; 150_000];
        let two = vec!["MSET".into(), "one".into(), value.clone(), "other".into(), value.clone()];
        let commands = [two, vec!["SET".into(), "third".into(), value]];
        for words in commands.into_iter().take(bed.rng.usize(1..=2)) {
            let command = (DbId(0), words, START);
            assert_eq!(execute(&mut bed.shard, &bed.lookup, &command), b"+OK\r\n");
            bed.history.push(command);
        }
        if let Err(error) = bed.crash() {
            panic!("EAGLE_SEED={seed}: {error}");
        }
        found[bed.history.len()] += 1;
    }
    if std::env::var_os("EAGLE_SEED").is_none() {
        assert!(found[0] > 0 && found[1] > 0, "{found:?}");
    }
}

/// How many of eight seeds detect a bug.
fn found<K: Keep>(bug: Bug) -> usize {
    let load = match bug {
        Bug::HeaderPunched => Load::Tides,
        Bug::Unannounced => Load::LargeStrings,
        _ => Load::All,
    };
    // With faulty storage the shard may also panic on a broken invariant.
    let run = |seed| std::panic::catch_unwind(|| Bed::<K>::new(seed, load, bug).run(250));
    (0..8).filter(|seed| !run(*seed).is_ok_and(|ran| ran.is_ok())).count()
}

#[test]
fn planted_bugs_are_found() {
    // Canaries: the tests above prove nothing unless they detect these bugs. Nine bugs with eight
    // seeds each take over 30 s.
    for (count, name) in [
        (found::<InFile>(Bug::AcknowledgedEarly), "replies leave before their commit"),
        (found::<InFile>(Bug::SyncLied), "extents are reused before their replacement is synced"),
        (found::<InFile>(Bug::PageForgotten), "the last page of a commit is not written"),
        (found::<InFile>(Bug::HeaderPunched), "a hole punch erases the extent header"),
        (
            found::<InMemory>(Bug::AcknowledgedEarly),
            "replies are sent before their data is drained",
        ),
        (found::<InMemory>(Bug::LineForgotten), "the last line of a commit is not written back"),
        (
            found::<InFile>(Bug::CheckpointEarly),
            "a checkpoint is used before its position is synced",
        ),
        (found::<InFile>(Bug::Unannounced), "the deferred part of a commit is not written"),
        (found::<InMemory>(Bug::OrderForgotten), "headers are not ordered after earlier stores"),
    ] {
        eprintln!("{name}: found by {count} of 8 seeds");
        assert!(count > 0, "{name}");
    }
}
