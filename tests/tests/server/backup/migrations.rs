//! Restores generated backups of three groups whose clocks differ, in the middle of random slot
//! migrations. Each slot must get one owner, and each key must be where a client finds it.
//!
//! No server runs. The test writes segments of version 1, and reads the restored files.

use std::{collections::BTreeSet, fs, path::Path};

use eagle_node::backup::format_time;
use eagle_resp::encode;
use eagle_tests::seeds;
use fastrand::Rng;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use super::fixture::TestStore;

const SEEDS: u64 = 300;
const START_MS: u64 = 1_700_000_000_000;
const FIRST_MIGRATION_MS: u64 = START_MS + 20_000;
/// The slots that migrate, with their keys.
const SLOTS: [(usize, [&str; 2]); 2] = [(3300, ["{b}0", "{b}1"]), (7365, ["{c}0", "{c}1"])];
const EMPTY_SNAPSHOT: &[u8] = b"REDIS0010\xff\xa9\xfd\x37\xfe\x89\xa7\x7e\xeb";
const COMMANDS_RECORD: u8 = 0;
const SLOTS_RECORD: u8 = 1;
const END_RECORD: u8 = 3;

/// A kind, a time by the clock of its group, and a payload.
type Record = (u8, u64, Vec<u8>);

struct ClusterHistory {
    rng: Rng,
    now_ms: u64,
    skews_ms: [u64; 3],
    /// So many groups also own the slot with their number.
    settled_groups: usize,
    owners: [usize; 2],
    version: u64,
    /// The slots of which each group has keys from an import that has ended, and its last version.
    ended_imports: [(BTreeSet<usize>, u64); 3],
    records: [Vec<Record>; 3],
    /// Those of 0.4.0 have none, and need clocks that agree within a second.
    has_receipts: bool,
    cluster_id: u64,
    /// The start of each group's timeline, as receipts name it.
    timelines_ms: [u64; 3],
}

impl ClusterHistory {
    fn generate(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let skew_ms_max = [0, 300, 3000, 15_000][rng.usize(..4)];
        let mut history = Self {
            now_ms: START_MS,
            skews_ms: [(); 3].map(|()| rng.u64(..=skew_ms_max)),
            settled_groups: rng.usize(2..=3),
            owners: [0, rng.usize(..2)],
            version: 0,
            ended_imports: Default::default(),
            records: Default::default(),
            has_receipts: skew_ms_max > 1000 || rng.bool(),
            cluster_id: 1,
            timelines_ms: [START_MS; 3],
            rng,
        };
        history.publish(None);
        for (owner, (_, keys)) in history.owners.into_iter().zip(SLOTS) {
            for key in keys {
                history.write(owner, &format!("SET {key} 1"));
            }
        }
        history.now_ms = FIRST_MIGRATION_MS;
        let drawn = [(); 4].map(|()| history.rng.usize(..2));
        for index in drawn {
            history.migrate(index);
        }
        history
    }

    /// The first slot has its keys, and is open from the first group to the second. Clocks agree.
    fn with_open_slot() -> Self {
        let mut history = Self::generate(0);
        (history.records, history.skews_ms, history.ended_imports) = Default::default();
        (history.settled_groups, history.owners, history.has_receipts) = (3, [0, 0], true);
        history.now_ms = START_MS;
        history.publish(None);
        SLOTS
            .iter()
            .flat_map(|slot| slot.1)
            .for_each(|key| history.write(0, &format!("SET {key} 1")));
        history.now_ms = FIRST_MIGRATION_MS;
        history.publish(Some((SLOTS[0].0, 1)));
        history
    }

    /// Checks the latest restore. The backup of one group ends at this time, and the others now.
    fn assert_keeps_keys(&self, group: usize, end_ms: u64) {
        let mut ends_ms = [self.now_ms + 1; 3];
        ends_ms[group] = end_ms;
        let (dir, printed) = self.upload(ends_ms).restore_dir(&[]);
        check_restore(dir.path(), &printed);
    }

    /// Moves one of `SLOTS`, atomically or key by key.
    fn migrate(&mut self, index: usize) {
        let (source, (slot, keys)) = (self.owners[index], SLOTS[index]);
        let (importer, is_atomic) = ((source + self.rng.usize(1..3)) % 3, self.rng.u8(..3) == 0);
        if !is_atomic {
            self.publish(Some((slot, importer)));
        }
        if !is_atomic && self.has_receipts && self.rng.u8(..3) == 0 {
            // An operator moves a key back, and then continues.
            self.move_key(keys[0], source, importer);
            self.move_key(keys[0], importer, source);
        }
        for key in keys {
            if is_atomic {
                self.write(importer, &format!("RESTORE {key} 0 value"));
            } else {
                self.move_key(key, source, importer);
            }
        }
        self.owners[index] = importer;
        self.publish(None);
        for key in keys.into_iter().filter(|_| is_atomic) {
            self.write(source, &format!("DEL {key}"));
        }
    }

    /// Closes the first slot by `SETSLOT STABLE`, while it migrates to the second group.
    fn end_import(&mut self) {
        self.ended_imports[1] = ([SLOTS[0].0].into(), self.version + 1);
        self.publish(None);
    }

    fn move_key(&mut self, key: &str, source: usize, importer: usize) {
        self.send_key(key, source, importer);
        self.write(source, &format!("DEL {key}"));
    }

    fn send_key(&mut self, key: &str, source: usize, importer: usize) {
        self.write(importer, &format!("RESTORE {key} 0 value"));
        let (slot, _) = SLOTS.iter().find(|slot| slot.1.contains(&key)).expect("a slot");
        let importer_ms = self.now_ms + self.skews_ms[importer];
        let (group, timeline_ms) = (group_id(importer), self.timelines_ms[importer]);
        let fields = format!("{group} {slot} {timeline_ms} {importer_ms} 0 {key}");
        let fields = encode(&Vec::from_iter(fields.split(' ').map(str::as_bytes)));
        let receipt = encode(&[b"PING", &[&b"eagle-moved"[..], &fields].concat()]);
        if self.has_receipts {
            self.append(source, COMMANDS_RECORD, receipt);
        }
    }

    /// The groups learn of a new topology in any order. It may have an open slot, with an importer.
    fn publish(&mut self, open: Option<(usize, usize)>) {
        self.version += 1;
        let owners = (0..3).filter_map(|group| {
            let moved = (0..2).filter(|at| self.owners[*at] == group).map(|at| SLOTS[at].0);
            let slots = (group < self.settled_groups).then_some(group).into_iter().chain(moved);
            let ranges: Vec<[usize; 2]> = slots.map(|slot| [slot; 2]).collect();
            (!ranges.is_empty()).then(|| (group_id(group), json!(ranges)))
        });
        let importers = open.map(|(slot, group)| (slot.to_string(), json!(group_id(group))));
        let ended = self.ended_imports.iter().enumerate().map(|(group, (slots, version))| {
            let slots = Vec::from_iter(slots.iter().map(|slot| [slot; 2]));
            (group_id(group), json!({"slots": slots, "version": version}))
        });
        let assignment = json!({
            "ended_imports": Map::from_iter(ended),
            "owners": Map::from_iter(owners),
            "migrating": Vec::from_iter(open.map(|(slot, _)| [slot; 2])),
            "importers": Map::from_iter(importers),
            "topology_version": self.version,
            "has_receipts": self.has_receipts,
            "cluster_id": self.cluster_id,
        });
        let mut groups = [0, 1, 2];
        self.rng.shuffle(&mut groups);
        for group in groups {
            self.append(group, SLOTS_RECORD, assignment.to_string().into_bytes());
        }
    }

    fn write(&mut self, group: usize, line: &str) {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        self.append(group, COMMANDS_RECORD, encode(&argv));
    }

    fn append(&mut self, group: usize, kind: u8, payload: Vec<u8>) {
        self.now_ms += self.rng.u64(1..100);
        let unix_ms = self.now_ms + self.skews_ms[group];
        self.records[group].push((kind, unix_ms, payload));
    }

    /// A moment of the migrations, by the clock of a group.
    fn draw_time(&mut self, group: usize) -> u64 {
        self.rng.u64(FIRST_MIGRATION_MS..self.now_ms + 200) + self.skews_ms[group]
    }

    /// Stores what each group has recorded before its end.
    fn upload(&self, ends_ms: [u64; 3]) -> TestStore {
        let store = TestStore::new();
        for (group, end_ms) in ends_ms.into_iter().enumerate() {
            let timeline = format!("{}/{START_MS}-00000001", group_id(group));
            let dir = store.folder().join(&timeline);
            fs::create_dir_all(&dir).expect("a folder");
            fs::write(dir.join(format!("0000000000-{START_MS}.rdb")), EMPTY_SNAPSHOT)
                .expect("a file");
            let name = format!("{timeline}/0000000000-{end_ms}.segment");
            let mut records = self.records[group].clone();
            records.retain(|record| record.1 < end_ms);
            records.push((END_RECORD, end_ms, name.clone().into_bytes()));
            fs::write(store.folder().join(name), encode_segment(records)).expect("a file");
        }
        store
    }
}

fn group_id(group: usize) -> String {
    format!("{:040}", group + 1)
}

/// A segment of one LZ4 block, which has only literals.
fn encode_segment(records: Vec<Record>) -> Vec<u8> {
    let len = |bytes: &[u8]| (bytes.len() as u32).to_le_bytes();
    let mut plain: Vec<u8> = Vec::new();
    for (kind, unix_ms, payload) in records {
        plain.extend(
            [&[kind][..], &unix_ms.to_le_bytes(), &[0; 4], &len(&payload), &payload].concat(),
        );
    }
    let extra = plain.len() - 15;
    let block =
        [&len(&plain)[..], &[0xf0], &vec![0xff; extra / 255], &[(extra % 255) as u8], &plain]
            .concat();
    [&b"EAGLESEG\x01\0\0\0"[..], &len(&block), &crc32fast::hash(&block).to_le_bytes(), &block]
        .concat()
}

/// What a node would have after its start on a restored folder.
#[derive(Debug)]
struct RestoredGroup {
    node: Value,
    keys: BTreeSet<String>,
}

impl RestoredGroup {
    fn read(dir: &Path) -> Self {
        let read = |name: &str| fs::read_to_string(dir.join(name)).expect("a file");
        let log = [1, 2]
            .map(|nth| read(&format!("appendonlydir/appendonly.aof.{nth}.incr.aof")))
            .concat();
        let mut keys = BTreeSet::new();
        for request in log.split('*').skip(1) {
            let lines: Vec<&str> = request.lines().collect();
            if lines[2] == "DEL" {
                keys.remove(lines[4]);
            } else if lines[2] == "FLUSHALL" {
                keys.clear();
            } else {
                keys.insert(lines[4].to_owned());
            }
        }
        Self { node: serde_json::from_str(&read("eagle.restored")).expect("JSON"), keys }
    }

    fn has_slot(&self, list: &str, slot: usize) -> bool {
        self.node["slots"][list].as_array().expect("ranges").contains(&json!([slot, slot]))
    }
}

/// Returns whether an importer has a key.
fn check_restore(dir: &Path, context: &str) -> bool {
    let folders = fs::read_dir(dir).expect("a folder").flatten();
    let groups: Vec<_> = folders.map(|entry| RestoredGroup::read(&entry.path())).collect();
    let mut has_open_slot = false;
    for (slot, keys) in SLOTS {
        let (owners, others): (Vec<&RestoredGroup>, Vec<_>) =
            groups.iter().partition(|it| it.has_slot("owned", slot));
        assert_eq!(owners.len(), 1, "{context}{groups:?}");
        let importers = others.iter().filter(|it| it.has_slot("importing", slot)).count();
        assert!(importers <= 1, "{slot} has two importers: {context}{groups:?}");
        for key in keys {
            let is_kept = groups.iter().any(|it| it.keys.contains(key));
            assert!(is_kept, "{key} is lost: {context}{groups:?}");
            for importer in others.iter().filter(|it| it.keys.contains(key)) {
                has_open_slot =
                    importer.has_slot("importing", slot) && owners[0].has_slot("importing", slot);
                assert!(has_open_slot, "{key} is unreachable: {context}{groups:?}");
            }
        }
    }
    has_open_slot
}

#[test]
fn a_restore_during_migrations_has_each_slot_and_key() {
    // A third of the seeds restore a time. In the others, each backup ends at a random moment.
    let mut counts = [0; 3];
    for seed in seeds(0..SEEDS) {
        let has_time = seed.is_multiple_of(3);
        let mut history = ClusterHistory::generate(seed);
        let times_ms = [0, 1, 2].map(|group| history.draw_time(group));
        let ends_ms = if has_time { [START_MS + 60_000; 3] } else { times_ms };
        // Each restore syncs many files.
        let (dir, until) =
            (TempDir::new_in("/dev/shm").expect("a folder"), format_time(times_ms[0]));
        let args = [dir.path().to_str().expect("text"), "--until", &until];
        let (code, printed) =
            history.upload(ends_ms).tool("restore", &args[..if has_time { 3 } else { 1 }]);
        let context = format!("EAGLE_SEED={seed}\n{printed}");
        // Only if a slot can go and return within the skew of the clocks.
        let has_large_skew = history.skews_ms.iter().any(|ms| *ms > 300);
        let is_refused = has_time && has_large_skew && printed.contains("backups disagree");
        assert_eq!(code, i32::from(is_refused), "{context}");
        let is_open = !is_refused && check_restore(dir.path(), &context);
        let events = [is_open, printed.contains("are left out"), printed.contains("are included")];
        counts.iter_mut().zip(events).for_each(|(count, event)| *count += u64::from(event));
    }
    let total = seeds(0..SEEDS).count() as u64;
    assert!(total < SEEDS || !counts.contains(&0), "{counts:?}");
}

#[test]
fn a_group_from_before_a_restore_gets_no_slot() {
    // The third group owns the slot in a higher version, which the restored cluster has abandoned.
    // It has stopped, in a release without cluster IDs, or it keeps uploading.
    for (cluster_ids, end_ms) in [([0, 0], 80_000), ([1, 2], 95_000)] {
        let mut history = ClusterHistory::generate(0);
        (history.settled_groups, history.owners, history.version) = (2, [2, 0], 100);
        (history.cluster_id, history.has_receipts) = (cluster_ids[0], false);
        history.publish(None);
        let abandoned = std::mem::take(&mut history.records)[2].clone();
        (history.owners, history.version, history.cluster_id) = ([0, 0], 0, cluster_ids[1]);
        history.publish(Some((SLOTS[0].0, 1)));
        history.write(0, "SET {b}new 1");
        history.records[2] = abandoned;
        let ends_ms = [90_000, 90_000, end_ms].map(|ms| START_MS + ms);
        let (dir, _) = history.upload(ends_ms).restore_dir(&[]);
        let source = RestoredGroup::read(&dir.path().join("0"));
        let has_slot = source.has_slot("owned", SLOTS[0].0);
        assert!(has_slot && source.keys.contains("{b}new"), "{source:?}");
    }
}

#[test]
fn a_moved_key_survives_other_deletions_on_its_source() {
    // The importer's backup ends before the move. A transaction has also deleted the key before
    // the move, or a flush follows it.
    let key = SLOTS[0].1[0];
    for lines in ["MULTI; DEL {b}0; SET {b}0 2; DEL {b}0; EXEC", "DEL {b}0; FLUSHALL"] {
        let mut history = ClusterHistory::with_open_slot();
        let end_ms = history.now_ms + 1;
        history.send_key(key, 0, 1);
        let requests =
            lines.split("; ").map(|line| Vec::from_iter(line.split(' ').map(str::as_bytes)));
        history.append(0, COMMANDS_RECORD, requests.flat_map(|argv| encode(&argv)).collect());
        history.assert_keeps_keys(1, end_ms);
    }
}

#[test]
fn a_later_migration_of_the_slot_is_no_receipt() {
    // The source's backup ends in the first. The slot returns atomically, and is opened again.
    let (mut history, (slot, keys)) = (ClusterHistory::with_open_slot(), SLOTS[0]);
    history.move_key(keys[0], 0, 1);
    let end_ms = history.now_ms + 1;
    history.move_key(keys[1], 0, 1);
    for owner in [1, 0] {
        history.owners[0] = owner;
        history.publish(None);
    }
    keys.iter().for_each(|key| history.write(1, &format!("DEL {key}")));
    history.publish(Some((slot, 1)));
    history.assert_keeps_keys(0, end_ms);
}

#[test]
fn a_receipt_of_a_later_timeline_is_not_restored_whatever_its_time() {
    // The importer's successor has a clock that is behind, and uploads nothing. Its timeline may
    // even seem to begin before the restored one.
    for (timeline_ms, lead_ms) in [(FIRST_MIGRATION_MS, 5000), (START_MS - 1, 1)] {
        let mut history = ClusterHistory::with_open_slot();
        let end_ms = history.now_ms + lead_ms;
        history.timelines_ms[1] = timeline_ms;
        history.move_key(SLOTS[0].1[0], 0, 1);
        history.records[1].pop();
        history.assert_keeps_keys(1, end_ms);
    }
}

#[test]
fn a_slot_that_is_opened_again_has_its_keys_wherever_the_importer_ends() {
    // Each attempt moves one key. The source is restored to the end of the second.
    let (mut history, (slot, keys)) = (ClusterHistory::with_open_slot(), SLOTS[0]);
    history.move_key(keys[0], 0, 1);
    history.end_import();
    history.publish(Some((slot, 1)));
    history.move_key(keys[1], 0, 1);
    let times_ms = history.records[1].iter().map(|record| record.1 + 1);
    times_ms.for_each(|end_ms| history.assert_keeps_keys(1, end_ms));
}

#[test]
fn keys_that_are_moved_to_their_owner_are_kept_whichever_clock_is_ahead() {
    // The first group sends the rest after the change of owner, as in `redis-cli --cluster fix`.
    // No client can read that key until the slot is open again, so no restore ends before that.
    let generate = |skews_ms| {
        let (mut history, (slot, keys)) = (ClusterHistory::with_open_slot(), SLOTS[0]);
        history.skews_ms = skews_ms;
        history.move_key(keys[0], 0, 1);
        let open_ms = history.now_ms + 1;
        (history.owners[0], history.ended_imports[0]) = (1, ([slot].into(), history.version + 1));
        history.publish(None);
        history.publish(Some((slot, 0)));
        let reopened_ms = history.now_ms + 1;
        history.move_key(keys[1], 0, 1);
        history.ended_imports[0].1 = history.version + 1;
        history.publish(None);
        (history.upload([START_MS + 60_000; 3]), [open_ms, reopened_ms, history.now_ms + 1])
    };
    let (_, times_ms) = generate([0; 3]);
    for nth in 0..27 {
        let reached_ms = [1, 3, 9].map(|divisor| times_ms[nth / divisor % 3]);
        let until_ms = reached_ms.into_iter().max().expect("three");
        let (store, _) = generate(reached_ms.map(|at_ms| until_ms - at_ms));
        let (dir, printed) = store.restore_dir(&["--until", &format_time(until_ms)]);
        check_restore(dir.path(), &printed);
    }
}

#[test]
fn a_key_that_is_moved_back_after_stable_is_kept() {
    // The owner's backup ends in the second attempt, and the importer's after it is undone.
    let (mut history, (slot, keys)) = (ClusterHistory::with_open_slot(), SLOTS[0]);
    history.move_key(keys[0], 0, 1);
    history.end_import();
    history.publish(Some((slot, 1)));
    let end_ms = history.now_ms + 1;
    history.move_key(keys[0], 1, 0);
    history.end_import();
    history.assert_keeps_keys(0, end_ms);
}

#[test]
fn a_former_owner_keeps_no_key_of_a_slot_that_is_about_to_return_to_it() {
    // Its backup ends in the first migration. A client deletes a key after that.
    let (mut history, (slot, keys)) = (ClusterHistory::with_open_slot(), SLOTS[0]);
    let end_ms = history.now_ms + 1;
    keys.iter().for_each(|key| history.move_key(key, 0, 1));
    history.owners[0] = 1;
    history.publish(None);
    history.write(1, "DEL {b}0");
    history.publish(Some((slot, 0)));
    let (dir, _) =
        history.upload([end_ms, history.now_ms + 1, history.now_ms + 1]).restore_dir(&[]);
    assert!(!RestoredGroup::read(&dir.path().join("0")).keys.contains(keys[0]));
}

#[test]
fn an_import_that_ends_after_its_source_has_died_rolls_nothing_back() {
    // No key has moved, so the source's restore has all.
    let mut history = ClusterHistory::with_open_slot();
    let end_ms = history.now_ms + 1;
    history.end_import();
    let ends_ms = [end_ms, history.now_ms + 1, history.now_ms + 1];
    let (dir, store) = (TempDir::new().unwrap(), history.upload(ends_ms));
    let (code, printed) = store.tool("restore", &[dir.path().to_str().unwrap()]);
    assert!(code == 0 && !printed.contains("left out"), "{printed}");
    check_restore(dir.path(), &printed);
}

#[test]
fn a_source_keeps_its_moved_keys_although_the_slot_had_no_owner_for_a_moment() {
    // As in `redis-cli --cluster fix`. The importer's backup ends before the move.
    let (mut history, (slot, keys)) = (ClusterHistory::with_open_slot(), SLOTS[0]);
    let end_ms = history.now_ms + 1;
    history.move_key(keys[0], 0, 1);
    history.owners[0] = usize::MAX;
    history.end_import();
    history.owners[0] = 0;
    history.publish(Some((slot, 1)));
    history.assert_keeps_keys(1, end_ms);
}

#[test]
fn a_stream_that_ends_at_its_snapshot_covers_no_later_time() {
    // Only a backup without a stream stands for the times up to its next snapshot.
    let mut history = ClusterHistory::with_open_slot();
    history.records[2].truncate(1);
    history.records[2][0].1 = 0;
    let store = history.upload([START_MS + 60_000, START_MS + 60_000, START_MS]);
    let (dir, until) = (TempDir::new().unwrap(), format_time(FIRST_MIGRATION_MS));
    let (code, printed) = store.tool("restore", &[dir.path().to_str().unwrap(), "--until", &until]);
    assert!(code == 1 && printed.contains("not cover"), "{printed}");
}

#[test]
fn a_backup_to_which_two_clusters_write_is_refused() {
    // The third group has replaced the others, knows none of them, and keeps uploading.
    let mut history = ClusterHistory::with_open_slot();
    let alone = json!({"owners": {group_id(2): [[3300, 3300]]}, "migrating": [], "cluster_id": 7});
    history.settled_groups = 2;
    history.publish(None);
    history.records[2] = vec![(SLOTS_RECORD, START_MS, alone.to_string().into_bytes())];
    let (dir, ends_ms) =
        (TempDir::new().unwrap(), [90_000, 90_000, 95_000].map(|ms| START_MS + ms));
    let (code, printed) = history.upload(ends_ms).tool("restore", &[dir.path().to_str().unwrap()]);
    assert!(code == 1 && printed.contains("two clusters"), "{printed}");
}

#[test]
fn a_group_is_restored_although_another_backup_ends_before_they_have_met() {
    // That one knows only its own slots, and has another cluster ID.
    let mut history = ClusterHistory::with_open_slot();
    let alone = json!({"owners": {group_id(0): [[0, 0]]}, "migrating": [], "cluster_id": 7});
    history.records[0] = vec![(SLOTS_RECORD, START_MS, alone.to_string().into_bytes())];
    history.owners = [1, 1];
    history.publish(None);
    history.records[0].pop();
    let (dir, _) = history.upload([10, 90_000, 90_000].map(|ms| START_MS + ms)).restore_dir(&[]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
}

#[test]
fn a_move_to_another_group_is_over_once_the_slot_comes_back() {
    // The slot goes around all three, and a client deletes a key on the way.
    let (mut history, (slot, keys)) = (ClusterHistory::with_open_slot(), SLOTS[0]);
    history.timelines_ms[1] += 1;
    keys.iter().for_each(|key| history.move_key(key, 0, 1));
    history.write(1, "DEL {b}0");
    history.owners[0] = 1;
    history.publish(Some((slot, 2)));
    history.move_key(keys[1], 1, 2);
    history.owners[0] = 2;
    history.publish(None);
    history.publish(Some((slot, 0)));
    history.move_key(keys[1], 2, 0);
    let (dir, _) = history.upload([history.now_ms + 1; 3]).restore_dir(&[]);
    let restored = RestoredGroup::read(&dir.path().join("0")).keys;
    assert!(restored.contains(keys[1]) && !restored.contains(keys[0]), "{restored:?}");
}
