//! Corrupts a pool at random offsets. Recovery must either produce the original state or report the
//! corruption. If the corruption is accepted, only values that were once acknowledged may appear.
//!
//! A shard executes random commands until its pool contains every kind of data: single-record and
//! chunked strings, packed and large hashes, tombstones, flushes, swaps, runs, compacted extents
//! and reused extents. Every value of each key and field is recorded. Then bits are flipped, and
//! sectors and pages are zeroed or filled with garbage.

#![allow(
    clippy::print_stderr,
    reason = "a random test prints the seed that repeats it, and what it found"
)]

use std::collections::{HashMap, HashSet};

use eagle_pmem::MappedCheckpoint;
use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    DataDigest, ReplayError, WorkBudget,
    call::{Call, DbId, UnixMs},
    command::{self, lookup::SpecLookup, request_check},
    shard::{Shard, ShardConfig},
};
use eagle_tests::{first_seeds, seeds, sim_file::SECTOR_BYTES};
use fastrand::Rng;

const NOW: UnixMs = UnixMs(1_700_000_000_000);
const DATABASES: u16 = 3;
const EXTENT: usize = 64 << 10;
const SUPERBLOCKS: usize = 8192;
/// Trailing markers. Three corruptions of up to a page each cannot destroy them all, so everything
/// before them is known to be durable.
const MARKERS: usize = 360;
const _: () = assert!(MARKERS * MARKER_BYTES > 4 * 4096);
/// The minimum size of a marker.
const MARKER_BYTES: usize = 48;

fn config() -> ShardConfig {
    ShardConfig {
        databases: DATABASES,
        extent_size: EXTENT,
        capacity_max: 6 << 20,
        huge_pages: true,
        ..ShardConfig::default()
    }
}

fn digest(shard: &Shard) -> DataDigest {
    let databases = (0..DATABASES).map(DbId).filter(|db| shard.len(*db) > 0);
    DataDigest::from_databases(databases.map(|db| (db, shard.digest(db, NOW))))
}

/// Every value that each key and field (empty for strings) has had. Long values are hashed.
type ValueHistory = HashMap<(Vec<u8>, Vec<u8>), HashSet<Vec<u8>>>;

/// A shard with an in-memory file that loses no writes.
struct PersistedShard {
    shard: Shard,
    file: Vec<u8>,
    lookup: SpecLookup,
    /// Every value that each key and field has had.
    history: ValueHistory,
}

impl PersistedShard {
    fn open(file: Vec<u8>, accept_damage: bool) -> Result<Self, ReplayError> {
        Self::open_with(file, None, accept_damage)
    }

    fn open_with(
        file: Vec<u8>,
        checkpoint: Option<&MappedCheckpoint>,
        accept_damage: bool,
    ) -> Result<Self, ReplayError> {
        let mut shard =
            Shard::with_image(&config(), &file, checkpoint, accept_damage).expect("a small shard");
        while shard.load_progress().is_some_and(|loading| loading.bytes_done < loading.bytes_total)
        {
            shard.continue_loading(NOW, 500)?;
        }
        shard.continue_loading(NOW, 1)?;
        let lookup = SpecLookup::new(command::all_commands());
        Ok(Self { shard, file, lookup, history: HashMap::new() })
    }

    fn commit(&mut self) {
        let commit = self.shard.commit();
        let (position, ranges) = (commit.position, commit.ranges.to_vec());
        for range in &ranges {
            let end = range.end as usize;
            if self.file.len() < end {
                self.file.resize(SUPERBLOCKS + (end - SUPERBLOCKS).next_multiple_of(EXTENT), 0);
            }
            self.file[range.start as usize..end]
                .copy_from_slice(self.shard.pool_bytes(range.clone()));
        }
        self.shard.on_written(position);
        let is_all = position == self.shard.log_position();
        let marker = self.shard.begin_sync();
        self.shard.end_sync(marker);
        if !is_all {
            return self.commit();
        }
        if self.shard.next_growth().is_some() {
            self.shard.on_grown().expect("an image grows");
        }
    }

    /// Finishes recovery, including its writes.
    fn finish_recovery(&mut self) {
        while self.shard.load_progress().is_some() {
            self.commit();
        }
        self.commit();
    }

    fn execute(&mut self, db: DbId, argv: &[Vec<u8>]) -> Vec<u8> {
        let mut args = OwnedArgs::default();
        argv.iter().for_each(|word| args.push(word));
        let request_check::ResolvedCommand::Known(spec) =
            request_check::resolve_command(&self.lookup, args.as_args())
        else {
            panic!("{argv:?}")
        };
        let mut out = Vec::new();
        let reply = Reply::new(&mut out, Protocol::Resp2);
        self.shard.execute(&mut Call {
            spec,
            args: args.as_args(),
            db,
            now: NOW,
            first_key_hash: None,
            sources: &[],
            reply,
        });
        out
    }

    fn bulks(&mut self, db: DbId, argv: &[&[u8]]) -> Vec<Vec<u8>> {
        let argv: Vec<Vec<u8>> = argv.iter().map(|word| word.to_vec()).collect();
        bulks(&self.execute(db, &argv))
    }

    /// The value of a key, or the values of its fields.
    fn values(&mut self, db: DbId, key: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        if key.starts_with(b"hash") {
            let all = self.bulks(db, &[b"HGETALL", key]);
            all.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
        } else {
            self.bulks(db, &[b"GET", key]).into_iter().map(|value| (Vec::new(), value)).collect()
        }
    }

    fn record_values(&mut self, db: DbId, key: &[u8]) {
        for (field, value) in self.values(db, key) {
            self.history.entry((key.to_vec(), field)).or_default().insert(summarize(value));
        }
    }

    fn fill(
        rng: &mut Rng,
        commands: usize,
        generate: impl Fn(&mut Rng, usize) -> CommandAndKeys,
    ) -> Self {
        let mut fixture = Self::open(vec![0; SUPERBLOCKS], false).expect("an empty pool");
        fixture.finish_recovery();
        for nth in 0..commands {
            let db = DbId(rng.u16(0..DATABASES));
            let (argv, keys) = generate(rng, nth);
            let reply = fixture.execute(db, &argv);
            assert!(!reply.starts_with(b"-ERR wrong"), "{:?}", reply.escape_ascii().to_string());
            keys.iter().for_each(|key| fixture.record_values(db, key));
            if argv[0] == b"MOVE" {
                fixture.record_values(DbId(1), &keys[0]);
            }
            if rng.u8(0..6) == 0 {
                fixture.shard.run_background(NOW, WorkBudget { records: 200, is_idle: rng.bool() });
                fixture.commit();
            }
        }
        let mut markers = 0;
        while markers < MARKERS {
            let before = fixture.shard.log_position();
            fixture.commit();
            markers += 1;
            if fixture.shard.log_position() == before {
                // The marker did not fit, so start the next extent.
                fixture.execute(
                    DbId(0),
                    &[b"SET".to_vec(), b"key:0".to_vec(), b"v".repeat(MARKER_BYTES)],
                );
                fixture.record_values(DbId(0), b"key:0");
                markers = 0;
            }
        }
        fixture.shard.check().expect("a consistent shard");
        fixture
    }

    fn take_checkpoint(&mut self) -> Vec<u8> {
        self.shard.request_checkpoint();
        let mut bytes = Vec::new();
        while !self.shard.is_checkpoint_complete() {
            self.shard.run_background(NOW, WorkBudget { records: 500, is_idle: false });
            bytes.extend(self.shard.take_checkpoint_bytes());
        }
        bytes.extend(self.shard.take_checkpoint_bytes());
        self.commit();
        bytes
    }

    /// Checks that every visible value is in the history.
    fn check_values(&mut self, history: &ValueHistory) -> usize {
        let mut count = 0;
        for db in (0..DATABASES).map(DbId) {
            for key in self.bulks(db, &[b"KEYS", b"*"]) {
                let values = self.values(db, &key);
                assert!(!values.is_empty(), "{} holds nothing", key.escape_ascii());
                for (field, value) in values {
                    let is_known = history
                        .get(&(key.clone(), field.clone()))
                        .is_some_and(|history| history.contains(&summarize(value)));
                    assert!(
                        is_known,
                        "{} {} never had this value",
                        key.escape_ascii(),
                        field.escape_ascii()
                    );
                    count += 1;
                }
            }
        }
        count
    }
}

/// A value, or the length and hash of a long one.
fn summarize(value: Vec<u8>) -> Vec<u8> {
    if value.len() < 64 { value } else { format!("{} {:x}", value.len(), fnv(&value)).into_bytes() }
}

fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn bulks(mut reply: &[u8]) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    while let Some(end) = reply.windows(2).position(|pair| pair == b"\r\n") {
        let (kind, number) = (reply[0], std::str::from_utf8(&reply[1..end]).expect("a line"));
        reply = &reply[end + 2..];
        if kind == b'$' && number != "-1" {
            let len: usize = number.parse().expect("a length");
            found.push(reply[..len].to_vec());
            reply = &reply[len + 2..];
        }
    }
    found
}

/// A command, and the keys that it may change.
type CommandAndKeys = (Vec<Vec<u8>>, Vec<Vec<u8>>);

/// A random command on a hash of a few KiB, whose changes are written as patches.
fn random_hash_command(rng: &mut Rng, nth: usize) -> CommandAndKeys {
    let mut hash = || format!("hash:{}", rng.u8(0..12)).into_bytes();
    let (hash, other) = (hash(), hash());
    let (field, number) =
        (format!("field:{}", rng.u8(0..120)).into_bytes(), nth.to_string().into_bytes());
    match rng.u8(0..100) {
        0..8 => {
            let fields = (0..rng.u8(30..90)).map(|nth| format!("field:{nth}").into_bytes());
            let pairs = fields.flat_map(|field| [field, number.repeat(6)]);
            (["HSET".into(), hash.clone()].into_iter().chain(pairs).collect(), vec![hash])
        }
        8..70 => (vec!["HSET".into(), hash.clone(), field, number], vec![hash]),
        70..88 => (vec!["HDEL".into(), hash, field], vec![]),
        88..91 => (vec!["RENAME".into(), hash, other.clone()], vec![other]),
        91..94 => (vec!["COPY".into(), hash, other.clone(), "REPLACE".into()], vec![other]),
        94..96 => (vec!["PEXPIRE".into(), hash, "5000000".into()], vec![]),
        96 => (vec!["DEL".into(), hash], vec![]),
        _ => (vec!["PERSIST".into(), hash], vec![]),
    }
}

/// A random command of any kind, as [`CommandAndKeys`].
fn random_command(rng: &mut Rng, nth: usize) -> CommandAndKeys {
    let mut key = || format!("key:{}", rng.u8(0..50)).into_bytes();
    let (one, other) = (key(), key());
    let mut hash = || format!("hash:{}", rng.u8(0..6)).into_bytes();
    let (hash, other_hash) = (hash(), hash());
    let size = match rng.u8(0..60) {
        0 => rng.usize(65_000..200_000),
        1..6 => rng.usize(1000..20_000),
        _ => rng.usize(0..150),
    };
    let value =
        format!("{nth}:{}", (b'a' + (nth % 26) as u8) as char).repeat(size / 5 + 1).into_bytes();
    let number = nth.to_string().into_bytes();
    match rng.u8(0..100) {
        0..35 => (vec!["SET".into(), one.clone(), value], vec![one]),
        35..40 => {
            (vec!["SET".into(), one.clone(), value, "PX".into(), "1000000".into()], vec![one])
        }
        40..48 => (vec!["DEL".into(), one.clone()], vec![]),
        48..52 => {
            (vec!["APPEND".into(), one.clone(), value[..value.len().min(500)].to_vec()], vec![one])
        }
        52..56 => {
            let at = rng.usize(0..150_000).to_string();
            (
                vec![
                    "SETRANGE".into(),
                    one.clone(),
                    at.into(),
                    number.repeat(if rng.bool() { 1 } else { rng.usize(1..20_000) / 4 + 1 }),
                ],
                vec![one],
            )
        }
        56..60 => (vec!["RENAME".into(), one, other.clone()], vec![other]),
        60..63 => (vec!["COPY".into(), one, other.clone(), "REPLACE".into()], vec![other]),
        63..80 => {
            let mut argv = vec!["HSET".into(), hash.clone()];
            let first = rng.u16(0..700);
            for nth in 0..rng.u16(1..40) {
                argv.push(format!("field:{}", first + nth).into());
                argv.push(number.clone());
            }
            (argv, vec![hash])
        }
        80..86 => (vec!["HDEL".into(), hash, format!("field:{}", rng.u16(0..700)).into()], vec![]),
        86..88 => (vec!["DEL".into(), hash], vec![]),
        88..91 => (vec!["RENAME".into(), hash, other_hash.clone()], vec![other_hash]),
        91..94 => (vec!["PERSIST".into(), one], vec![]),
        94..97 => (vec!["PEXPIRE".into(), one, "5000000".into()], vec![]),
        97 => (vec!["MOVE".into(), one.clone(), "1".into()], vec![one]),
        98 if rng.u8(0..3) == 0 => {
            (vec!["SWAPDB".into(), "0".into(), rng.u16(0..DATABASES).to_string().into()], vec![])
        }
        _ if rng.u8(0..6) == 0 => (vec!["FLUSHDB".into()], vec![]),
        _ => (vec!["GETDEL".into(), one], vec![]),
    }
}

/// Corrupts the file in one location, and returns a description.
fn corrupt(rng: &mut Rng, file: &mut [u8]) -> String {
    let extents = (file.len() - SUPERBLOCKS) / EXTENT;
    let at = match rng.u8(0..4) {
        0 => SUPERBLOCKS + rng.usize(..extents) * EXTENT + rng.usize(..100),
        1 => SUPERBLOCKS + rng.usize(..extents) * EXTENT + rng.usize(..EXTENT / 8),
        _ => rng.usize(SUPERBLOCKS..file.len()),
    };
    let sector = at / SECTOR_BYTES * SECTOR_BYTES;
    match rng.u8(0..8) {
        0..4 => {
            let bit = rng.u8(0..8);
            file[at] ^= 1 << bit;
            format!("bit {bit} of byte {at:#x}")
        }
        4 => {
            for _ in 0..rng.u8(2..9) {
                file[sector + rng.usize(..SECTOR_BYTES)] ^= 1 << rng.u8(0..8);
            }
            format!("bits of sector {sector:#x}")
        }
        5 => {
            file[sector..sector + SECTOR_BYTES].fill(0);
            format!("zeros in sector {sector:#x}")
        }
        6 => {
            let page = at / 4096 * 4096;
            file[page..page + 4096].fill(0);
            format!("zeros in page {page:#x}")
        }
        _ => {
            file[sector..sector + SECTOR_BYTES].iter_mut().for_each(|byte| *byte = rng.u8(..));
            format!("garbage in sector {sector:#x}")
        }
    }
}

/// Counts the outcomes of opening corrupted pools.
#[derive(Default, Debug)]
struct CorruptionStats {
    harmless: usize,
    reported: usize,
    values: usize,
    lost_keys: u64,
}

fn accept_corruption(file: Vec<u8>, history: &ValueHistory, outcomes: &mut CorruptionStats) {
    let mut fixture =
        PersistedShard::open(file, true).unwrap_or_else(|error| panic!("accepted: {error}"));
    outcomes.values += fixture.check_values(history);
    outcomes.lost_keys += fixture.shard.keys_lost();
    let accepted = digest(&fixture.shard);
    fixture.finish_recovery();
    fixture.shard.check().expect("a consistent shard");
    let mut reopened = PersistedShard::open(fixture.file.clone(), false)
        .unwrap_or_else(|error| panic!("opened again: {error}"));
    assert_eq!(digest(&reopened.shard), accepted, "opened again, it is what was accepted");
    reopened.finish_recovery();
    for _ in 0..60 {
        fixture.shard.run_background(NOW, WorkBudget { records: 2000, is_idle: true });
        fixture.commit();
    }
    fixture.shard.check().expect("a consistent shard");
    assert_eq!(digest(&fixture.shard), accepted, "compaction changes nothing");
    let reopened = PersistedShard::open(fixture.file, false)
        .unwrap_or_else(|error| panic!("opened after compaction: {error}"));
    assert_eq!(digest(&reopened.shard), accepted, "opened after compaction");
}

#[test]
fn a_single_corruption_is_detected_or_harmless() {
    // Corrupts one bit, several bits of a sector, or a whole sector or page. The state is
    // unchanged, or an error reports the corruption. Once that is accepted, every value was
    // acknowledged, and the pool is consistent and can be compacted and reopened with the same
    // contents.
    for seed in first_seeds(4, 0..6) {
        let mut rng = Rng::with_seed(seed);
        let fixture = PersistedShard::fill(&mut rng, 2500, random_command);
        let before = digest(&fixture.shard);
        let mut outcomes = CorruptionStats::default();
        for attempt in 0..100 {
            let mut file = fixture.file.clone();
            let description = corrupt(&mut rng, &mut file);
            eprintln!("EAGLE_SEED={seed} trial {attempt}: {description}");
            match PersistedShard::open(file.clone(), false) {
                Ok(opened) => {
                    assert_eq!(digest(&opened.shard), before, "corruption went undetected");
                    outcomes.harmless += 1;
                }
                Err(ReplayError::Damaged(report)) => {
                    outcomes.reported += 1;
                    assert!(!report.damage.is_empty());
                    accept_corruption(file, &fixture.history, &mut outcomes);
                }
                Err(error) => panic!("expected a corruption report: {error}"),
            }
        }
        eprintln!("EAGLE_SEED={seed}: {outcomes:?}");
        assert!(outcomes.reported > 10 && outcomes.harmless > 0);
    }
}

#[test]
fn checkpoint_corruption_is_always_detected() {
    // A checkpoint with any flipped bit or a missing end is rejected, so that the whole pool is
    // read. Every byte is covered.
    for seed in seeds(200..202) {
        let mut rng = Rng::with_seed(seed);
        let mut fixture = PersistedShard::fill(&mut rng, 1500, random_command);
        let before = digest(&fixture.shard);
        let bytes = fixture.take_checkpoint();
        let pool_id = config().pool_id;
        let whole = MappedCheckpoint::from_bytes(&bytes, pool_id).expect("a whole checkpoint");
        let opened = PersistedShard::open_with(fixture.file.clone(), Some(&whole), false)
            .expect("an intact pool");
        assert!(opened.shard.was_restored_from_checkpoint() && digest(&opened.shard) == before);
        for _ in 0..3000 {
            let mut changed = bytes.clone();
            let (at, bit) = (rng.usize(..changed.len()), rng.u8(0..10));
            if let 0..8 = bit {
                changed[at] ^= 1 << bit;
            } else {
                changed.truncate(at);
            }
            let found = MappedCheckpoint::from_bytes(&changed, pool_id);
            assert!(
                found.is_none(),
                "EAGLE_SEED={seed}: bit {bit} (from 8 on: all) of byte {at} of {}",
                bytes.len()
            );
        }
    }
}

#[test]
fn multiple_corruptions_never_invent_values() {
    // Ten corruptions at once may destroy the markers, so that an older state passes for the end of
    // the log. Nothing worse may happen.
    for seed in seeds(100..104) {
        let mut rng = Rng::with_seed(seed);
        let fixture = PersistedShard::fill(&mut rng, 2500, random_command);
        let mut outcomes = CorruptionStats::default();
        for attempt in 0..25 {
            let mut file = fixture.file.clone();
            let description: Vec<String> = (0..10).map(|_| corrupt(&mut rng, &mut file)).collect();
            eprintln!("EAGLE_SEED={seed} trial {attempt}: {description:?}");
            if let Ok(mut opened) = PersistedShard::open(file.clone(), false) {
                opened.check_values(&fixture.history);
            }
            accept_corruption(file, &fixture.history, &mut outcomes);
        }
        eprintln!("EAGLE_SEED={seed}: {outcomes:?}");
    }
}

/// Destroys most of an extent, or the end of the file. Returns whether a header is lost too.
fn destroy_extent(rng: &mut Rng, file: &mut Vec<u8>, kind: usize) -> bool {
    let extents = (file.len() - SUPERBLOCKS) / EXTENT;
    let [start, other] = [(); 2].map(|()| SUPERBLOCKS + rng.usize(1..extents) * EXTENT);
    let kept = SECTOR_BYTES * rng.usize(1..40);
    // The body of a run has none. A start from a checkpoint only verifies it when it is read.
    let has_header = file[start..].starts_with(&eagle_pmem::layout::EXTENT_MAGIC.to_le_bytes());
    match kind {
        0 => file[start..start + EXTENT].fill(0),
        1 => file.truncate(start),
        2 => file[start + kept..start + EXTENT].fill(0),
        3 => rng.fill(&mut file[start + kept..start + EXTENT]),
        // A misdirected write.
        _ => file.copy_within(other + kept..other + EXTENT, start + kept),
    }
    kind == 1 || kind == 0 && has_header
}

#[test]
fn the_loss_of_an_extent_never_invents_values() {
    // No valid record follows the damage. A checkpoint knows of each extent that is gone.
    for seed in first_seeds(2, 300..310) {
        let mut rng = Rng::with_seed(seed);
        let mut fixture = PersistedShard::fill(&mut rng, 1500, random_command);
        let checkpoint = MappedCheckpoint::from_bytes(&fixture.take_checkpoint(), config().pool_id);
        let (before, mut outcomes) = (digest(&fixture.shard), CorruptionStats::default());
        for attempt in 0..20 {
            eprintln!("EAGLE_SEED={seed} trial {attempt}");
            let mut file = fixture.file.clone();
            if destroy_extent(&mut rng, &mut file, attempt % 5) {
                let open =
                    |accepts| PersistedShard::open_with(file.clone(), checkpoint.as_ref(), accepts);
                match open(false) {
                    Ok(opened) => assert_eq!(digest(&opened.shard), before, "an undetected loss"),
                    Err(ReplayError::Damaged(_)) => outcomes.reported += 1,
                    Err(error) => panic!("expected a corruption report: {error}"),
                }
                open(true).expect("the loss is accepted").check_values(&fixture.history);
            }
            accept_corruption(file, &fixture.history, &mut outcomes);
        }
        assert!(outcomes.reported > 0 && outcomes.values > 0, "EAGLE_SEED={seed}: {outcomes:?}");
    }
}

#[test]
fn a_corrupt_hash_patch_never_invents_values() {
    // Corrupts the records of patched hashes, but not the extent headers. A base or a patch may be
    // lost. The result must be a complete earlier version of the hash that can be compacted.
    corrupt_patches(200..204, random_hash_command);
}

#[test]
fn corrupt_levels_never_invent_values() {
    // The same for split strings and hashes with several levels of patches, which are also renamed.
    corrupt_patches(210..211, |rng, _| {
        let argv = crate::small_changes::random_change(rng, 2);
        let key = argv[if matches!(&argv[0][..], b"RENAME" | b"COPY") { 2 } else { 1 }].clone();
        (argv, vec![key])
    });
}

#[test]
fn corrupt_deep_stacks_never_invent_values() {
    // The same where a level may be missing below many others, and for patches with edits.
    corrupt_patches(220..221, |rng, _| {
        let argv = crate::small_changes::random_long_change(rng, 4);
        let key = argv[1].clone();
        (argv, vec![key])
    });
}

fn corrupt_patches(range: std::ops::Range<u64>, command: fn(&mut Rng, usize) -> CommandAndKeys) {
    for seed in seeds(range) {
        let mut rng = Rng::with_seed(seed);
        let fixture = PersistedShard::fill(&mut rng, 4000, command);
        let (before, stats) = (digest(&fixture.shard), fixture.shard.stats);
        assert!(stats.patches > 500 && stats.merged_patches > 50, "{stats:?}");
        let mut outcomes = CorruptionStats::default();
        for attempt in 0..180 {
            // Compaction decides how many trials hit only free space.
            if attempt >= 60 && outcomes.reported > 10 {
                break;
            }
            let mut file = fixture.file.clone();
            let description: Vec<String> =
                (0..rng.u8(1..4)).map(|_| corrupt(&mut rng, &mut file)).collect();
            for start in (SUPERBLOCKS..file.len()).step_by(EXTENT) {
                file[start..start + SECTOR_BYTES]
                    .copy_from_slice(&fixture.file[start..start + SECTOR_BYTES]);
            }
            eprintln!("EAGLE_SEED={seed} trial {attempt}: {description:?}");
            match PersistedShard::open(file.clone(), false) {
                Ok(opened) => {
                    outcomes.harmless += 1;
                    assert_eq!(digest(&opened.shard), before, "corruption went undetected");
                }
                Err(_) => {
                    outcomes.reported += 1;
                    accept_corruption(file, &fixture.history, &mut outcomes);
                }
            }
        }
        eprintln!("EAGLE_SEED={seed}: {outcomes:?}");
        assert!(outcomes.reported > 10);
    }
}

#[test]
fn an_array_that_has_lost_pages_is_still_serialized() {
    // Its header counts the lost elements too. That count would make a whole snapshot unreadable.
    const LEN: usize = 2000;
    let words = |line: &str| line.split(' ').map(Vec::from).collect::<Vec<_>>();
    let mut intact = PersistedShard::open(Vec::new(), false).expect("an empty pool");
    intact.finish_recovery();
    for index in 0..LEN {
        intact.execute(DbId(0), &words(&format!("ARSET key {index} value-{index:x<200}")));
        intact.commit();
    }
    let mut file = intact.file;
    let at = file.windows(10).position(|bytes| bytes == b"value-1000").expect("a page");
    file[at..at + 4096].fill(0xaa);
    let mut damaged = PersistedShard::open(file, true).expect("the damage is accepted");
    damaged.finish_recovery();
    assert_eq!(damaged.execute(DbId(0), &words("ARGET key 1001")), b"$-1\r\n");
    let restore = [words("RESTORE copy 0"), damaged.bulks(DbId(0), &[b"DUMP", b"key"])].concat();
    assert_eq!(damaged.execute(DbId(0), &restore), b"+OK\r\n");
    let [copy, key] = ["copy", "key"]
        .map(|key| damaged.execute(DbId(0), &words(&format!("ARSCAN {key} 0 {LEN}"))));
    assert!(copy == key);
}
