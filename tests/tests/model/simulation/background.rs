//! Background work keeps pace with writers that saturate a core.

use eagle_node::{config::Config, origin::ConnId};
use eagle_resp::RespValue;
use eagle_tests::{
    raw_client::encode,
    sim::{SimNode, SimParams},
};

use super::{count_replies, params};

/// Runs space-separated commands as one pipeline. None may fail.
pub(super) fn run_pipeline(sim: &mut SimNode, client: (usize, ConnId), lines: &[String]) {
    let request = |line: &String| encode(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
    sim.clear_received(client);
    sim.deliver_in_turn(client, &Vec::from_iter(lines.iter().map(request)).concat());
    let is_done = |sim: &SimNode| count_replies(&sim.connection(client).received) == lines.len();
    assert!(sim.run_until(20_000, is_done), "{:?}: {:.40} waits", sim.params, lines[0]);
    let mut rest = &sim.connection(client).received[..];
    for line in lines {
        let (reply, len) = RespValue::parse(rest).expect("well-formed").expect("complete");
        if let RespValue::Error(error) = reply {
            panic!("{:?}: {line:.40} gets {}", sim.params, error.escape_ascii());
        }
        rest = &rest[len..];
    }
}

fn single_core(is_durable: bool, config: Config) -> (SimNode, (usize, ConnId)) {
    let params = SimParams { cores: 1, is_durable, delay_max: 0, ..params(0) };
    let mut sim = SimNode::with_config(params, config);
    let client = sim.connect(0);
    (sim, client)
}

/// The commands for these numbers, which replace `#`.
fn numbered(line: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| line.replace('#', &format!("{number:06}"))).collect()
}

#[test]
fn expired_and_deleted_data_does_not_pile_up() {
    // Each slice follows many more writes than its budget, and all data lives for 20 ms at most.
    let value = "v".repeat(100);
    for line in ["SET key:# @ PX 20", "HSETEX hash PX 20 FIELDS 1 # @", "RPUSH deleted #@@"] {
        let (mut sim, client) = single_core(false, Config::default());
        let mut peaks = [0; 3];
        for round in 0..600 {
            let mut lines = numbered(&line.replace('@', &value), 100 * round..100 * (round + 1));
            lines.extend((round % 20 == 0).then(|| "UNLINK deleted".to_owned()));
            run_pipeline(&mut sim, client, &lines);
            sim.step();
            peaks[round / 200] = sim.cores[0].shard().memory_bytes().max(peaks[round / 200]);
        }
        assert!(peaks[2] < 2 * peaks[0], "{line}: {peaks:?}");
    }
}

#[test]
fn a_checkpoint_ends_while_expiry_has_a_backlog() {
    // Expiry alone would use up the budget of hundreds of slices.
    let (mut sim, client) = single_core(true, Config::default());
    run_pipeline(&mut sim, client, &numbered("SET key:# v EX 100", 0..20_000));
    sim.turn += 200_000;
    let set = ["CONFIG SET checkpoint-bytes 1".to_owned()];
    run_pipeline(&mut sim, client, &set);
    assert!(sim.run_until(5000, |sim| sim.cores[0].shard().is_checkpoint_complete()));
    let keys = sim.cores[0].shard().usage().keys;
    assert!((10_000..20_000).contains(&keys), "{keys} keys are left");
}

#[test]
fn expired_data_goes_before_an_eviction_or_a_refusal() {
    // No background work runs. The new keys fit only in the place of what has expired.
    let value = "v".repeat(1000);
    for policy in ["noeviction", "allkeys-lru"] {
        for expiring in ["SET short:# @ EX 10", "HSETEX hash EX 10 FIELDS 1 # @"] {
            let (mut sim, client) =
                single_core(true, Config { maxmemory: 1 << 20, ..Config::default() });
            sim.has_background_work = false;
            run_pipeline(&mut sim, client, &[format!("CONFIG SET maxmemory-policy {policy}")]);
            for line in ["SET old:# @", expiring, "SET new:# @"] {
                run_pipeline(&mut sim, client, &numbered(&line.replace('@', &value), 0..400));
                sim.turn += 20_000;
            }
            assert_eq!(sim.cores[0].shard().stats.evicted, 0, "{policy}, {expiring}");
        }
    }
}
