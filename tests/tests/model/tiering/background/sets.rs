//! Large sets, whose members share records.

use std::collections::BTreeSet;

use eagle_shard::shard::ShardUsage;

use super::{Host, config, words};

#[test]
fn members_share_records_however_they_arrive() {
    // With a record each, members of 10 bytes would take 32 bytes in the log.
    for batch_len in [1, 3, 200] {
        let mut host = Host::empty(1 << 30);
        let members: Vec<String> = (0..3000).map(|nth| format!("m{nth:09}")).collect();
        for batch in members.chunks(batch_len) {
            host.run_line(&format!("SADD set {}", batch.join(" ")));
            host.write();
        }
        host.run_line("COPY set copy");
        let bytes = host.shard.usage().log_live_bytes;
        assert!(bytes < 2 * 3000 * 17, "{bytes} bytes with batches of {batch_len}");
        host.check();
    }
}

#[test]
fn a_set_matches_its_model_across_compaction_tiering_and_restarts() {
    // The members include the empty one, and those around the longest that can share a record.
    let (mut host, mut model) = (Host::empty(1 << 30), BTreeSet::new());
    let mut rng = fastrand::Rng::with_seed(1);
    let member = |nth: usize| match nth % 8 {
        _ if nth == 0 => String::new(),
        0 => format!("{nth:x>0$}", 90 + nth % 9),
        1 => format!("{nth:x>0$}", 45 + nth % 5),
        _ => nth.to_string(),
    };
    for step in 1..=6000 {
        let count = if rng.bool() { 1 } else { rng.usize(2..30) };
        let named: Vec<String> = (0..count).map(|_| member(rng.usize(..900))).collect();
        let (command, changed) = match rng.bool() {
            true => ("SADD", named.iter().filter(|name| model.insert((*name).clone())).count()),
            false => ("SREM", named.iter().filter(|name| model.remove(*name)).count()),
        };
        let reply = host.run(&words(&format!("{command} set {}", named.join(" "))));
        assert_eq!(reply, format!(":{changed}\r\n").as_bytes(), "step {step}");
        match rng.u8(..200) {
            0 => host.make_all_cold(),
            1..100 => host.turn(),
            _ => {}
        }
        if step % 1000 == 0 {
            host.check();
            (0..3).for_each(|_| host.sync());
            host = Host::open(&config(1 << 30), &host.file, None);
            let reply = host.run_line("SMEMBERS set");
            let mut members: Vec<&str> = reply.lines().skip(2).step_by(2).collect();
            members.sort_unstable();
            assert!(members.iter().eq(&model), "step {step}");
        }
    }
}

#[test]
fn a_removal_writes_each_record_again_only_once() {
    // Each record keeps only its key. Absent and repeated members cost nothing.
    let mut host = Host::empty(1 << 30);
    let members: Vec<String> = (0..400).map(|nth| format!("m{nth:09}")).collect();
    host.run_line(&format!("SADD set {}", members.join(" ")));
    let removed = members.chunks(4).map(|four| four[1..].join(" ")).collect::<Vec<_>>().join(" ");
    let written = |usage: ShardUsage| usage.log_live_bytes + usage.log_dead_bytes;
    let before = written(host.shard.usage());
    assert_eq!(host.run_line(&format!("SREM set {removed} absent {removed}")), ":300\r\n");
    assert_eq!(written(host.shard.usage()) - before, 100 * 32);
    host.check();
}
