//! Power failures and lagging replicas in simulated clusters and failover groups.

use eagle_node::config::SyncMode::{self, Always, EverySec, No};
use eagle_tests::{first_seeds, sim::group::SimGroup};

use super::run_rounds;

fn group_with(seed: u64, modes: &[SyncMode]) -> SimGroup {
    let create = if seed.is_multiple_of(2) { SimGroup::failover_group } else { SimGroup::new };
    create(seed).with_sync_modes(modes)
}

#[test]
fn no_reply_promises_a_sync_that_an_in_sync_replica_lacks() {
    // This holds for writes, transactions over two shards, reads and `WAITAOF`.
    for seed in first_seeds(3, 0..30) {
        run_rounds(seed, group_with(seed, &[EverySec, No]), |group, clients| {
            (0..4).try_for_each(|_| group.run_stalled_sync_round(clients))
        });
    }
}

#[test]
fn synced_writes_survive_with_whichever_majority_returns() {
    // The members have unequal sync modes, and their shards lose different tails.
    for seed in first_seeds(5, 0..100) {
        run_rounds(seed, group_with(seed, &[Always, EverySec, EverySec, No]), |group, clients| {
            (0..5).try_for_each(|_| group.run_outage_round(clients))
        });
    }
}

#[test]
fn the_primary_wins_after_a_power_failure_of_all_nodes() {
    // Replies do not wait for replicas here, so only its disk has the synced writes.
    for seed in first_seeds(2, 0..20) {
        let group = group_with(seed, &[EverySec, No]).without_waiting_for_replicas();
        run_rounds(seed, group, SimGroup::run_short_outage_round);
    }
}

#[test]
fn a_node_that_alone_has_lost_power_waits_for_those_that_are_cut_off() {
    // It has a majority with the witnesses, but the others have the unsynced writes too.
    for seed in first_seeds(3, 0..30) {
        run_rounds(seed, group_with(seed, &[No]), SimGroup::run_local_outage_round);
    }
}

#[test]
fn a_takeover_ends_that_wait_and_keeps_the_synced_writes() {
    // These seeds have two members and a third voter.
    for seed in [0, 15, 30] {
        run_rounds(seed, group_with(seed, &[No]), SimGroup::run_takeover_round);
    }
}

#[test]
fn writes_continue_without_a_replica_that_makes_no_progress() {
    // Its heartbeats keep arriving. It is in sync again after its fault.
    for seed in first_seeds(2, 0..20) {
        run_rounds(seed, group_with(seed, &[EverySec]), SimGroup::run_lagging_replica_round);
    }
}

#[test]
fn replies_that_wait_for_syncs_survive_all_other_faults() {
    // Elections and changes of the in-sync set happen while sync requests are outstanding.
    for seed in first_seeds(2, 0..50) {
        run_rounds(seed, group_with(seed, &[Always, EverySec, No]), |group, clients| {
            (0..6).try_for_each(|_| group.run_fault_round(clients))?;
            group.wait_until_healthy(clients)
        });
    }
}
