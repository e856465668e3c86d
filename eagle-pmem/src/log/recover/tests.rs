//! Recovery tests of multi-extent groups and of transactions, torn at every point where a crash
//! could tear them.

use crate::log::RecoveryVerdict;
use crate::superblock::Superblock;
use crate::{
    Log, LogConfig, PoolOffset, RecordKind, RecordParts, RecoveryScan, ShardSet, TransactionId,
    TransactionMark, TransactionStep,
};

const EXTENT: usize = 64 << 10;

/// An empty pool.
fn empty_pool() -> Vec<u8> {
    let superblock = Superblock { pool_id: 5, ..Superblock::sample() };
    let other = Superblock { generation: 1, ..superblock };
    [superblock.to_bytes(), other.to_bytes()].concat()
}

fn start_recovery(file: &[u8]) -> (Log, RecoveryScan) {
    let config = LogConfig { extent_bytes: EXTENT, ..LogConfig::new(5, 4 << 20) };
    Log::from_image(file, config, None).unwrap()
}

/// Reads all valid records, and returns the first byte of each value.
fn load(log: &mut Log, mut scan: RecoveryScan) -> Vec<u8> {
    let mut values = Vec::new();
    while let Some(found) = log.scan_next(&mut scan) {
        let (offset, version) = (found.offset, found.version);
        values.push(found.record.value()[0]);
        log.mark_recovered_live(offset, version);
    }
    assert_eq!(log.end_scan(scan).0.damage, []);
    values
}

fn append(log: &mut Log, value: u8) -> PoolOffset {
    log.append_with(&RecordParts::new(RecordKind::String, b"key", &[]), 15_000, |bytes| {
        bytes.fill(value);
    })
}

fn write(log: &mut Log, file: &mut Vec<u8>) {
    let commit = log.commit();
    let (position, ranges) = (commit.position, commit.ranges.to_vec());
    for range in ranges {
        file.resize(file.len().max(range.end as usize), 0);
        file[range.start as usize..range.end as usize].copy_from_slice(log.bytes(range.clone()));
    }
    log.finish_write(position);
}

/// Commits and syncs until nothing is pending.
fn settle(log: &mut Log, file: &mut Vec<u8>) {
    for _ in 0..6 {
        write(log, file);
        let mark = log.begin_sync();
        log.end_sync(mark);
    }
    assert!(log.is_recovered());
}

fn open(file: &mut Vec<u8>) -> (Log, Vec<u8>) {
    let (mut log, scan) = start_recovery(file);
    let values = load(&mut log, scan);
    settle(&mut log, file);
    (log, values)
}

/// Stores a value in a merged group, over `old` if that is allowed.
fn put_merged(log: &mut Log, old: Option<PoolOffset>, value: u8) -> PoolOffset {
    let bytes = [value; 15_000];
    let pieces = [&bytes[..]];
    let parts = RecordParts::new(RecordKind::String, b"key", &pieces);
    log.begin_merged_group(parts.bytes());
    let replaced = old.filter(|old| log.overwrite_in_group(*old, &parts));
    let offset = replaced.unwrap_or_else(|| log.append(&parts));
    log.end_group();
    offset
}

#[test]
fn a_merged_group_is_recovered_atomically() {
    // The third command overwrites the first, so it must not survive without the second.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    let first = put_merged(&mut log, None, 1);
    let second = put_merged(&mut log, None, 2);
    let position = log.position();
    assert_eq!(put_merged(&mut log, Some(first), 3), first);
    assert!(log.position() > position, "its reply waits for the commit");
    write(&mut log, &mut file);
    assert_eq!(open(&mut file.clone()).1, [3, 2]);
    file[second.byte_offset() as usize..].fill(0);
    assert_eq!(open(&mut file).1, [0_u8; 0]);
}

#[test]
fn the_seal_of_a_dead_extent_reaches_the_file() {
    // Without it, a second crash before its header is invalidated would make it look damaged.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    let limit = append(&mut log, 1).byte_offset() as usize + EXTENT / 2;
    write(&mut log, &mut file);
    let last_byte = |file: &[u8]| file.iter().take(limit).rposition(|byte| *byte != 0);
    let unsealed = last_byte(&file);
    let (mut log, mut scan) = start_recovery(&file);
    log.set_resident_limit(0);
    while let Some(offset) = log.scan_next(&mut scan).map(|found| found.offset) {
        log.mark_recovered_dead(offset);
    }
    assert_eq!(log.end_scan(scan).0.damage, []);
    while !log.is_recovered() {
        while log.release_memory() {}
        write(&mut log, &mut file);
        let mark = log.begin_sync();
        log.end_sync(mark);
    }
    assert!(last_byte(&file) > unsealed);
}

#[test]
fn a_command_does_not_depend_on_a_later_run() {
    // The commit acknowledges the first command, but the run's body waits for a sync.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    put_merged(&mut log, None, 1);
    log.begin_merged_group(4 * EXTENT);
    let parts = RecordParts::new(RecordKind::String, b"key", &[]);
    log.append_with(&parts, 3 * EXTENT, |bytes| bytes.fill(2));
    log.end_group();
    write(&mut log, &mut file);
    assert_eq!(open(&mut file).1, [1]);
}

#[test]
fn a_merged_group_keeps_the_records_that_others_rely_on() {
    // In between is a commit, a mark, a record outside the group, or the end of the extent.
    for case in 0..4 {
        let mut file = empty_pool();
        let (mut log, _) = open(&mut file);
        let first = put_merged(&mut log, None, 1);
        match case {
            0 => write(&mut log, &mut file),
            1 => _ = log.mark(),
            2 => _ = append(&mut log, 2),
            _ => (0..5).for_each(|_| _ = put_merged(&mut log, None, 2)),
        }
        let last = put_merged(&mut log, Some(first), 3);
        put_merged(&mut log, Some(last), 4);
        write(&mut log, &mut file);
        let values = open(&mut file).1.into_iter().filter(|value| *value != 2);
        assert_eq!(Vec::from_iter(values), [1, 4], "case {case}");
    }
}

#[test]
fn a_group_across_extents_is_recovered_atomically() {
    // The group has 12 records in four extents. The file loses all sectors from one of those
    // records on, and the later extents. The log then ends before the group, and the next append
    // survives another restart.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    append(&mut log, 1);
    write(&mut log, &mut file);
    log.begin_unbounded_group();
    let group: Vec<PoolOffset> = (10..22).map(|value| append(&mut log, value)).collect();
    log.end_group();
    write(&mut log, &mut file);
    let extents: Vec<_> = group.iter().map(|offset| log.extent_of(*offset)).collect();
    assert!(extents.windows(2).filter(|pair| pair[0] != pair[1]).count() >= 3, "{extents:?}");
    let complete: Vec<u8> = [1].into_iter().chain(10..22).collect();
    assert_eq!(open(&mut file.clone()).1, complete);
    file.resize(file.len().next_multiple_of(EXTENT) + EXTENT, 0);
    for (nth, lost) in group.iter().enumerate() {
        let mut torn = file.clone();
        let extent = log.extents.start_offset(log.extent_of(*lost)) as usize;
        for later in &group[nth..] {
            torn[later.byte_offset() as usize..][..15_000].fill(0);
            let start = log.extents.start_offset(log.extent_of(*later)) as usize;
            if start != extent {
                torn[start..start + EXTENT].fill(0);
            }
        }
        let (mut again, values) = open(&mut torn);
        assert_eq!(values, [1], "without record {nth} of the group");
        append(&mut again, 30);
        settle(&mut again, &mut torn);
        assert_eq!(open(&mut torn).1, [1, 30], "without record {nth} of the group");
    }
}

fn transaction(number: u32) -> TransactionId {
    TransactionId { epoch: 1, coordinator: 0, number }
}

fn write_piece(log: &mut Log, values: std::ops::Range<u8>, number: u32, step: TransactionStep) {
    log.begin_unbounded_group();
    values.for_each(|value| _ = append(log, value));
    log.end_transaction_group(&TransactionMark { id: transaction(number), step });
}

#[test]
fn voided_transaction_pieces_stay_discarded() {
    // Two transactions are between other records, and one spans several extents. One is decided to
    // be incomplete. A value that it superseded is then valid again, even after another restart
    // that does not know the decision.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    append(&mut log, 1);
    write_piece(&mut log, 10..18, 7, TransactionStep::PieceEnd);
    append(&mut log, 2);
    write_piece(&mut log, 20..22, 8, TransactionStep::Prepare(ShardSet::from_iter([0, 1])));
    write_piece(&mut log, 18..20, 7, TransactionStep::Prepare(ShardSet::from_iter([0, 1])));
    append(&mut log, 3);
    settle(&mut log, &mut file);
    let (mut log, mut scan) = start_recovery(&file);
    assert_eq!(
        scan.transaction_marks().iter().map(|mark| mark.id.number).collect::<Vec<_>>(),
        [7, 8, 7]
    );
    log.apply_verdict(
        &mut scan,
        &RecoveryVerdict { truncate_before_mark: None, discarded_marks: vec![0, 2] },
    );
    assert_eq!(load(&mut log, scan), [1, 2, 20, 21, 3]);
    settle(&mut log, &mut file);
    let (mut log, mut scan) = start_recovery(&file);
    log.apply_verdict(&mut scan, &RecoveryVerdict::default());
    assert_eq!(load(&mut log, scan), [1, 2, 20, 21, 3]);
}

#[test]
fn a_log_ends_before_an_aborted_transaction() {
    // The transaction and much after it are durable. The log ends there, wherever the seal would
    // be, and this is not damage. Later writes are not confused with the old data.
    for before in 1..20 {
        let mut file = empty_pool();
        let (mut log, _) = open(&mut file);
        (0..before).for_each(|value| _ = append(&mut log, value));
        log.append(&RecordParts::new(
            RecordKind::String,
            b"key",
            &[&vec![99; 8 * usize::from(before)]],
        ));
        write_piece(&mut log, 30..31, 7, TransactionStep::Prepare(ShardSet::from_iter([0, 1])));
        log.append_transaction_commit(transaction(7));
        (40..50).for_each(|value| _ = append(&mut log, value));
        settle(&mut log, &mut file);
        (50..60).for_each(|value| _ = append(&mut log, value));
        settle(&mut log, &mut file);
        let (mut log, mut scan) = start_recovery(&file);
        log.apply_verdict(
            &mut scan,
            &RecoveryVerdict { truncate_before_mark: Some(1), discarded_marks: vec![0] },
        );
        let expected: Vec<u8> = (0..before).chain([99]).collect();
        assert_eq!(load(&mut log, scan), expected);
        settle(&mut log, &mut file);
        append(&mut log, 70);
        settle(&mut log, &mut file);
        let (mut log, mut scan) = start_recovery(&file);
        assert!(scan.transaction_marks().iter().all(|mark| mark.step != TransactionStep::Commit));
        log.apply_verdict(&mut scan, &RecoveryVerdict::default());
        assert_eq!(load(&mut log, scan), [&expected[..], &[70]].concat());
    }
}

#[test]
fn superseded_records_stay_until_their_transaction_is_stable() {
    // The extents of the old records are all dead, but are freed only once the transaction that
    // killed them is recorded as stable.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    let old: Vec<PoolOffset> = (0..20).map(|value| append(&mut log, value)).collect();
    settle(&mut log, &mut file);
    log.begin_unbounded_group();
    append(&mut log, 50);
    old.iter().for_each(|offset| log.mark_dead(*offset));
    log.end_transaction_group(&TransactionMark {
        id: transaction(1),
        step: TransactionStep::Prepare(ShardSet::from_iter([0, 1])),
    });
    settle(&mut log, &mut file);
    settle(&mut log, &mut file);
    let (_, mut scan) = start_recovery(&file);
    assert_eq!(scan.transaction_marks().len(), 1);
    assert!(!log.is_safe_from_rollback(log.position()) && !log.wants_sync_to_free_space());
    let (mut crashed, _) = start_recovery(&file);
    crashed.apply_verdict(
        &mut scan,
        &RecoveryVerdict { truncate_before_mark: None, discarded_marks: vec![0] },
    );
    assert_eq!(load(&mut crashed, scan), (0..20).collect::<Vec<_>>());
    log.set_all_shards_durable_epoch(2);
    settle(&mut log, &mut file);
    settle(&mut log, &mut file);
    assert!(log.is_safe_from_rollback(log.position()) && log.recorded_stable_epoch() == 2);
    let (mut log, scan) = start_recovery(&file);
    assert_eq!(scan.transaction_marks(), [], "a stable transaction needs no decision");
    assert_eq!(load(&mut log, scan), [50]);
}

#[test]
fn compaction_skips_unstable_transactions() {
    // Their extent and a later one are sealed and synced. Moved records have no mark, so a recovery
    // could not roll them back.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    write_piece(&mut log, 0..1, 1, TransactionStep::Prepare(ShardSet::from_iter([0, 1])));
    let all: Vec<PoolOffset> = (1..30).map(|value| append(&mut log, value)).collect();
    settle(&mut log, &mut file);
    let extents: Vec<_> = all[..20].iter().map(|offset| log.extent_of(*offset)).collect();
    assert!(extents.iter().all(|extent| !log.is_compactable(*extent)));
    log.set_all_shards_durable_epoch(2);
    settle(&mut log, &mut file);
    assert!(extents.iter().all(|extent| log.is_compactable(*extent)));
}

#[test]
fn a_torn_extent_is_no_damage_where_sequences_exceed_32_bits() {
    // A power loss keeps the records of a new extent, but not its header.
    for first in (1 << 32) - 2..=1 << 32 {
        let mut file = empty_pool();
        let (mut log, _) = open(&mut file);
        log.extents.skip_sequences(first);
        (1..=4).for_each(|value| _ = append(&mut log, value));
        settle(&mut log, &mut file);
        let extent = [5, 6].map(|value| append(&mut log, value)).map(|at| log.extent_of(at))[0];
        assert_eq!(log.extent(extent).sequence(), first + 1);
        write(&mut log, &mut file);
        assert_eq!(open(&mut file.clone()).1, [1, 2, 3, 4, 5, 6]);
        let header = log.extents.start_offset(extent)..log.extents.records_start(extent);
        file[header.start as usize..header.end as usize].fill(0);
        assert_eq!(open(&mut file).1, [1, 2, 3, 4]);
    }
}

/// The report of a recovery after one byte of a record has changed.
fn report_with_bad_byte(file: &[u8], record: PoolOffset) -> crate::RecoveryReport {
    let mut file = file.to_vec();
    file[record.byte_offset() as usize + 30] ^= 1;
    let (mut log, mut scan) = start_recovery(&file);
    while log.scan_next(&mut scan).is_some() {}
    log.end_scan(scan).0
}

#[test]
fn a_recorded_sync_tells_damage_from_an_unfinished_write() {
    // The marker fits after the records, or needs a new extent. It needs no marker itself.
    for fills_extent in [false, true] {
        let mut file = empty_pool();
        let (mut log, _) = open(&mut file);
        assert!(!log.record_sync(), "the pool is empty");
        let records = [1, 2, 3].map(|value| append(&mut log, value));
        if fills_extent {
            let len = log.append_cursors[0].remaining() as usize - 40;
            log.append_with(&RecordParts::new(RecordKind::String, b"key", &[]), len, |_| {});
        }
        write(&mut log, &mut file);
        let ticket = log.begin_sync();
        log.end_sync(ticket);
        let report = report_with_bad_byte(&file, records[1]);
        let [dropped] = &report.dropped[..] else { panic!("{report:?}") };
        assert!(report.damage.is_empty() && dropped.start == records[1].byte_offset());
        assert!(dropped.end > records[2].byte_offset() + 15_000);

        assert!(log.record_sync() && log.has_unrecorded_sync() && log.wants_sync_for_marker());
        settle(&mut log, &mut file);
        assert!(!log.has_unrecorded_sync());
        let report = report_with_bad_byte(&file, records[1]);
        assert_eq!((report.damage.len(), report.dropped), (1, vec![]));
    }
}

#[test]
fn the_sync_of_a_recovery_is_recorded_too() {
    // Each recovery frees the extent that has only the marker of the one before.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    let records = [1, 2, 3].map(|value| append(&mut log, value));
    write(&mut log, &mut file);
    for _ in 0..3 {
        let (mut log, values) = open(&mut file);
        assert!(values == [1, 2, 3] && log.record_sync());
        settle(&mut log, &mut file);
        assert!(!log.has_unrecorded_sync());
        assert_eq!(report_with_bad_byte(&file, records[1]).damage.len(), 1);
    }
}

#[test]
fn damage_under_a_checkpoint_does_not_reorder_later_records() {
    // The extent has no seal, so only the checkpoint tells how many records the gap had.
    let mut file = empty_pool();
    let (mut log, _) = open(&mut file);
    let [damaged, old] = [1, 2].map(|value| append(&mut log, value));
    settle(&mut log, &mut file);
    let state = log.log_state();
    let [first, second] = [3, 4].map(|value| append(&mut log, value));
    settle(&mut log, &mut file);
    file[damaged.byte_offset() as usize + 30] ^= 1;
    let config = LogConfig { extent_bytes: EXTENT, ..LogConfig::new(5, 4 << 20) };
    let (mut log, mut scan) = Log::from_image(&file, config, Some(&state)).unwrap();
    let scanned = Vec::from_iter(std::iter::from_fn(|| Some(log.scan_next(&mut scan)?.version)));
    assert_eq!([first, second].map(|it| log.recovered_version(&mut scan, it)), scanned[..]);
    assert!(log.is_newer(&mut scan, scanned[0], old));
}
