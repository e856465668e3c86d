//! Tests of the recovery verdict for transactions, with random logs and the tricky cases.

use super::*;

const SHARDS: u16 = 3;

fn transaction(number: u32) -> TransactionId {
    TransactionId { epoch: 1, coordinator: 0, number }
}

fn marker(number: u32, step: TransactionStep) -> TransactionMark {
    TransactionMark { id: transaction(number), step }
}

fn prepare(number: u32, shards: &[u16]) -> TransactionMark {
    marker(number, TransactionStep::Prepare(shards.iter().copied().collect()))
}

fn commit(number: u32) -> TransactionMark {
    marker(number, TransactionStep::Commit)
}

/// The logs after a verdict: the remaining markers, each with whether its piece is applied.
fn apply(
    shards: &[Vec<TransactionMark>],
    verdicts: &[RecoveryVerdict],
) -> Vec<Vec<(TransactionMark, bool)>> {
    let left = |(marks, verdict): (&Vec<TransactionMark>, &RecoveryVerdict)| {
        let end = verdict.truncate_before_mark.unwrap_or(marks.len());
        let is_applied = |at: usize| !verdict.discarded_marks.contains(&at);
        marks[..end]
            .iter()
            .cloned()
            .enumerate()
            .map(|(at, marker)| (marker, is_applied(at)))
            .collect()
    };
    shards.iter().zip(verdicts).map(left).collect()
}

#[test]
fn transaction_applies_if_all_parts_are_present() {
    // Transaction 1 has both parts; transaction 2 has lost one, and transaction 3 its last piece.
    let first =
        vec![prepare(1, &[0, 1]), prepare(2, &[0, 1]), marker(3, TransactionStep::PieceEnd)];
    let logs = [first, vec![prepare(1, &[0, 1])]];
    assert_eq!(
        decide_transactions(0, &logs),
        [
            RecoveryVerdict { truncate_before_mark: None, discarded_marks: vec![1, 2] },
            RecoveryVerdict::default()
        ]
    );
    assert_eq!(
        decide_transactions(2, &logs),
        [RecoveryVerdict::default(), RecoveryVerdict::default()],
        "their epoch is known to be final"
    );
}

#[test]
fn log_is_truncated_before_an_incomplete_visible_transaction() {
    // Shard 1 has lost its part of transaction 1, which was committed on shard 0. Transaction 2
    // came after that, so its part on shard 2 is discarded too, and that log is truncated at its
    // commit.
    let zero = vec![prepare(1, &[0, 1]), commit(1), prepare(2, &[0, 2]), commit(2)];
    let two = vec![prepare(2, &[0, 2]), commit(2), prepare(4, &[2]), commit(4)];
    let verdicts = decide_transactions(0, &[zero, vec![], two]);
    assert_eq!(
        verdicts[0],
        RecoveryVerdict { truncate_before_mark: Some(1), discarded_marks: vec![0] }
    );
    assert_eq!(
        verdicts[2],
        RecoveryVerdict { truncate_before_mark: Some(1), discarded_marks: vec![0] }
    );
}

/// Random logs as shards may write them: transactions in any order, each committed only after all
/// its parts.
fn logs(rng: &mut fastrand::Rng) -> Vec<Vec<TransactionMark>> {
    let mut logs = vec![Vec::new(); usize::from(SHARDS)];
    let mut open: Vec<(u32, Vec<u16>, usize)> = Vec::new();
    for number in 0..rng.u32(1..12) {
        let mut shards: Vec<u16> = (0..SHARDS).filter(|_| rng.bool()).collect();
        rng.shuffle(&mut shards);
        open.push((number, shards, 0));
        for _ in 0..rng.usize(0..8) {
            let at = rng.usize(..open.len());
            let (number, shards, done) = &mut open[at];
            let Some(shard) = shards.get(*done % shards.len().max(1)).copied() else { continue };
            let log = &mut logs[usize::from(shard)];
            match *done / shards.len() {
                0 => {
                    if rng.u8(..4) == 0 {
                        log.push(marker(*number, TransactionStep::PieceEnd));
                    }
                    log.push(prepare(*number, shards));
                }
                1 => log.push(commit(*number)),
                _ => continue,
            }
            *done += 1;
        }
    }
    logs
}

#[test]
fn random_crashes_leave_whole_transactions() {
    // Any prefix of each log may survive. Each transaction then applies on all of its shards or
    // none, every committed one applies, and a second decision changes nothing.
    let (mut cuts, mut voids) = (0, 0);
    for seed in 0..20_000 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let logs: Vec<Vec<TransactionMark>> = logs(&mut rng)
            .into_iter()
            .map(|mut log| {
                log.truncate(rng.usize(..=log.len()));
                log
            })
            .collect();
        let verdicts = decide_transactions(0, &logs);
        let left = apply(&logs, &verdicts);
        for number in 0..12 {
            let wrote = |log: &Vec<(TransactionMark, bool)>| {
                let is_piece = |(marker, is_applied): &(TransactionMark, bool)| {
                    marker.id == transaction(number)
                        && *is_applied
                        && marker.step != TransactionStep::Commit
                };
                log.iter().any(is_piece)
            };
            let writers = logs.iter().flatten().find_map(|marker| match &marker.step {
                TransactionStep::Prepare(writers) if marker.id == transaction(number) => {
                    Some(writers.iter().count())
                }
                _ => None,
            });
            let present = left.iter().filter(|log| wrote(log)).count();
            assert!(
                present == 0 || Some(present) == writers,
                "seed {seed}: unit {number} is there in part"
            );
            let is_seen = left.iter().flatten().any(|(marker, _)| *marker == commit(number));
            assert!(!is_seen || present > 0, "seed {seed}: unit {number} was seen and is gone");
        }
        let rest: Vec<Vec<TransactionMark>> =
            left.iter().map(|log| log.iter().map(|(marker, _)| marker.clone()).collect()).collect();
        let again = decide_transactions(0, &rest);
        assert!(
            again.iter().all(|verdict| verdict.truncate_before_mark.is_none()),
            "seed {seed}: an end moved again"
        );
        assert_eq!(apply(&rest, &again), left, "seed {seed}");
        cuts += verdicts.iter().filter(|verdict| verdict.truncate_before_mark.is_some()).count();
        voids += verdicts.iter().map(|verdict| verdict.discarded_marks.len()).sum::<usize>();
    }
    assert!(cuts > 500 && voids > 5000, "{cuts} logs were cut, {voids} pieces made void");
}
