//! Mutations of the rules that protect the writes of a replication group. The group simulator
//! detects most of them through its clients.

use super::errors::{Planted, Test};

const FAULTS: Test = Test {
    file: "tests/tests/model/failover.rs",
    target: "--test model",
    name: "failover::no_acknowledged_write_dies_with_a_simulated_node",
};
const REPLACED: Test = Test {
    name: "failover::a_primary_that_is_replaced_during_a_transaction_can_still_write",
    ..FAULTS
};
const NEW_DATA: Test =
    Test { name: "failover::a_node_with_new_data_takes_no_role_before_its_group_knows", ..FAULTS };
const NEW_LEADER: Test = Test {
    name: "failover::a_new_leader_outlasts_the_lease_that_the_old_one_has_granted",
    ..FAULTS
};

/// The mutations.
pub(crate) const ERRORS: &[Planted] = &[
    Planted {
        name: "replies do not wait for replicas",
        file: "eagle-node/src/core/replication/replica_gate.rs",
        now: "if self.is_on() { self.kept } else { u64::MAX }",
        then: "u64::MAX",
        found_by: FAULTS,
    },
    Planted {
        name: "reads do not wait for replicas",
        file: "eagle-node/src/core/dispatch/execute.rs",
        now: "self.durability.gate.copies.shows(context.hashes(self.hash_seed), reads_all)",
        then: "0",
        found_by: FAULTS,
    },
    Planted {
        name: "replies wait for a new replica only when the primary has learned that it is in sync",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        now: "wish.is_in",
        then: "false",
        found_by: FAULTS,
    },
    Planted {
        name: "replies do not wait for a replica that the primary has asked to take out",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        now: "self.awaited().try_fold(end, |all, node| Some(all.min(place(node)?)))",
        then: "self.awaited()
                   .filter(|node| !self.wish.iter().any(|wish| !wish.is_in && wish.node == *node))
                   .try_fold(end, |all, node| Some(all.min(place(node)?)))",
        found_by: FAULTS,
    },
    Planted {
        name: "a replica joins before it has all that was acknowledged",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        now: "place >= self.shown.max(self.begins.unwrap_or(u64::MAX))",
        then: "place >= self.begins.unwrap_or(u64::MAX)",
        found_by: FAULTS,
    },
    Planted {
        name: "a replica in sync removes its data for a copy",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        now: "!is_named && !self.awaited().any(|other| other == node)",
        then: "true",
        found_by: FAULTS,
    },
    Planted {
        name: "a replica out of sync is elected",
        file: "eagle-node/src/topology/replicas.rs",
        now: "!is_forced",
        then: "false",
        found_by: FAULTS,
    },
    Planted {
        name: "a replica joins by a request of an earlier primary",
        file: "eagle-node/src/topology/replicas.rs",
        now: "group.since == since",
        then: "true",
        found_by: FAULTS,
    },
    Planted {
        name: "an election takes the old primary out of sync",
        file: "eagle-node/src/topology/replicas.rs",
        now: "group.replicas.insert(old, member);",
        then: "group.replicas.insert(old, member);
               group.in_sync.remove(&old);",
        found_by: FAULTS,
    },
    Planted {
        name: "a new primary serves before all in sync have what it had",
        file: "eagle-node/src/core/cluster/redirect.rs",
        now: "group.since == confirmed",
        then: "true",
        found_by: FAULTS,
    },
    Planted {
        name: "an old primary continues the stream with writes that the new one lacks",
        file: "eagle-node/src/shared/replication/replication_id.rs",
        now: "place <= *end",
        then: "true",
        found_by: FAULTS,
    },
    Planted {
        name: "a primary that starts again leads without an election",
        file: "eagle-node/src/replication/replica/cluster_role.rs",
        now: "self.found == present",
        then: "false",
        found_by: FAULTS,
    },
    Planted {
        name: "a node that has lost its data stays in sync",
        file: "eagle-node/src/topology/apply.rs",
        now: "self.forget_data(node.id);",
        then: "",
        found_by: FAULTS,
    },
    Planted {
        name: "a node that has lost its data joins by its old link",
        file: "eagle-node/src/replication/primary/group.rs",
        now: "members.in_sync.is_anew(&view.topology, node)",
        then: "members.in_sync.is_anew(&view.topology, node) && false",
        found_by: FAULTS,
    },
    Planted {
        name: "a node that has lost its data leads before its group knows of the loss",
        file: "eagle-node/src/cluster/control_plane.rs",
        now: "pools == PoolState::Current",
        then: "true",
        found_by: NEW_DATA,
    },
    Planted {
        name: "the last node in sync is elected with stale pools",
        file: "eagle-node/src/cluster/failover/pool_check.rs",
        now: "incarnation::is_stale(self.home.incarnation, known)",
        then: "incarnation::is_stale(self.home.incarnation, known) && false",
        found_by: FAULTS,
    },
    Planted {
        name: "a node that was restored from a backup ignores the watermarks of others",
        file: "eagle-node/src/cluster/failover/pool_check.rs",
        now: "generation < watermark.generation",
        then: "generation < watermark.generation && false",
        found_by: FAULTS,
    },
    Planted {
        name: "a primary chooses the length of its lease",
        file: "eagle-node/src/core/cluster/redirect.rs",
        now: "granted_ms.unwrap_or(config.failover_ms() / 2)",
        then: "granted_ms.unwrap_or_default().max(config.failover_ms() / 2)",
        found_by: FAULTS,
    },
    Planted {
        name: "a primary after a failover by hand waits only for a lease of its own length",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        now: "topology.longest_lease_ms(group)",
        then: "topology.longest_lease_ms(group).min(1)",
        found_by: FAULTS,
    },
    Planted {
        name: "a new leader waits only for a lease of its own length",
        file: "eagle-node/src/cluster/failover/election.rs",
        now: "ticks_to_outlast(bound_ms)",
        then: "ticks_to_outlast(bound_ms.min(1))",
        found_by: NEW_LEADER,
    },
    Planted {
        name: "the lease never ends",
        file: "eagle-node/src/core/cluster/redirect.rs",
        now: "asked_us + half_us",
        then: "u64::MAX - 1",
        found_by: FAULTS,
    },
    Planted {
        name: "the lease begins with the answer",
        file: "eagle-node/src/cluster/failover/lease.rs",
        now: "asked.map_or(self.last_us, |(_, us)| *us)",
        then: "asked.filter(|(_, us)| *us > self.last_us)
                   .and(self.asked.back())
                   .map_or(self.last_us, |(_, us)| *us)",
        found_by: FAULTS,
    },
    Planted {
        name: "an election does not wait for the lease",
        file: "eagle-node/src/cluster/failover/election.rs",
        now: "self.now >= ends",
        then: "self.now >= heard + 5",
        found_by: FAULTS,
    },
    Planted {
        name: "a second failover by hand does not wait for the lease of the first primary",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        now: "!self.may_serve(*node, now_ms)",
        then: "true",
        found_by: FAULTS,
    },
    Planted {
        name: "an election after a failover by hand does not wait for the lease of the first primary",
        file: "eagle-node/src/cluster/failover/election.rs",
        now: "self.elections.have_ended(&topology, group, now)",
        then: "true",
        found_by: FAULTS,
    },
    Planted {
        name: "a primary that is replaced during a transaction takes its disk for broken",
        file: "eagle-node/src/core/rpc/gated.rs",
        now: "self.durability.gate.failed()",
        then: "true",
        found_by: REPLACED,
    },
];
