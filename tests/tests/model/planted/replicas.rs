//! Mutations of the rules that protect the writes of a replication group. The group simulator
//! detects most of them through its clients.

use super::errors::{DetectingTest, SourceMutation};

const FAULTS: DetectingTest = DetectingTest {
    file: "tests/tests/model/failover.rs",
    target: "--test model",
    name: "failover::no_acknowledged_write_dies_with_a_simulated_node",
};
const REPLACED: DetectingTest = DetectingTest {
    name: "failover::a_primary_that_is_replaced_during_a_transaction_can_still_write",
    ..FAULTS
};
const NEW_DATA: DetectingTest = DetectingTest {
    name: "failover::a_node_with_new_data_takes_no_role_before_its_group_knows",
    ..FAULTS
};
const NEW_LEADER: DetectingTest = DetectingTest {
    name: "failover::a_new_leader_outlasts_the_lease_that_the_old_one_has_granted",
    ..FAULTS
};
const SHORT_LEASE: DetectingTest = DetectingTest {
    name: "failover::a_primary_with_a_long_timeout_stops_serving_when_a_short_lease_ends",
    ..FAULTS
};
const SOLE_VOTER: DetectingTest = DetectingTest {
    file: "tests/tests/model/failover/restore.rs",
    target: "--test model",
    name: "failover::restore::a_sole_voter_that_was_rolled_back_waits_for_the_other_node",
};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "replies do not wait for replicas",
        file: "eagle-node/src/engine/replication/replica_gate.rs",
        original: "if self.is_on() { self.acked_batch } else { u64::MAX }",
        mutated: "u64::MAX",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "reads do not wait for replicas",
        file: "eagle-node/src/engine/execute.rs",
        original: "batch_for_read(self, context)",
        mutated: "0",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "replies wait for a new replica only when the primary has learned that it is in sync",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "pending.is_in_sync",
        mutated: "false",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "replies do not wait for a replica that the primary has asked to take out",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "self.awaited_replicas().try_fold(end, |all, node| Some(all.min(offset(node)?)))",
        mutated: "self.awaited_replicas()
                   .filter(|node| !self.proposed_change.iter()
                       .any(|pending| !pending.is_in_sync && pending.node == *node))
                   .try_fold(end, |all, node| Some(all.min(offset(node)?)))",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a replica joins before it has all that was acknowledged",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "offset >= self.client_acked_offset.max(self.initial_offset.unwrap_or(u64::MAX))",
        mutated: "offset >= self.initial_offset.unwrap_or(u64::MAX)",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a replica in sync removes its data for a copy",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "!is_named
            && !self.awaited_replicas().any(|other| other == node)",
        mutated: "true",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a replica out of sync is elected",
        file: "eagle-node/src/topology/replicas.rs",
        original: "!is_forced",
        mutated: "false",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a replica joins by a request of an earlier primary",
        file: "eagle-node/src/topology/replicas.rs",
        original: "group.primary_epoch == primary_epoch",
        mutated: "true",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "an election takes the old primary out of sync",
        file: "eagle-node/src/topology/replicas.rs",
        original: "group.replicas.insert(old, joined_version);",
        mutated: "group.replicas.insert(old, joined_version);
               group.in_sync.remove(&old);",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a new primary serves before all in sync have what it had",
        file: "eagle-node/src/core/cluster/redirect.rs",
        original: "group.primary_epoch == confirmed_epoch",
        mutated: "true",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "an old primary continues the stream with writes that the new one lacks",
        file: "eagle-node/src/shared/replication/replication_id.rs",
        original: "offset <= *end",
        mutated: "true",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a replica that was killed applies batches again",
        file: "eagle-node/src/replication/replica/position_mark.rs",
        original: "end > position.end",
        mutated: "false",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a primary that starts again leads without an election",
        file: "eagle-node/src/replication/replica/cluster_role.rs",
        original: "self.initial_election == current",
        mutated: "false",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a node that has lost its data stays in sync",
        file: "eagle-node/src/topology/apply.rs",
        original: "self.remove_from_in_sync(node.id);",
        mutated: "",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a node that has lost its data joins by its old link",
        file: "eagle-node/src/replication/primary/group.rs",
        original: "group_state.in_sync.has_new_incarnation(&view.topology, node)",
        mutated: "group_state.in_sync.has_new_incarnation(&view.topology, node) && false",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a node that has lost its data leads before its group knows of the loss",
        file: "eagle-node/src/cluster/control_plane.rs",
        original: "pool_state == PoolState::Current",
        mutated: "true",
        found_by: NEW_DATA,
    },
    SourceMutation {
        name: "the last node in sync is elected with stale pools",
        file: "eagle-node/src/cluster/failover/pool_check.rs",
        original: "incarnation::is_stale(self.local_node.incarnation, known)",
        mutated: "incarnation::is_stale(self.local_node.incarnation, known) && false",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a node that was restored from a backup ignores the watermarks of others",
        file: "eagle-node/src/cluster/failover/pool_check.rs",
        original: "generation < watermark.generation",
        mutated: "generation < watermark.generation && false",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a sole voter ends its pool check without a response",
        file: "eagle-node/src/cluster/failover/pool_check.rs",
        original: "!self.lacks_confirmation()",
        mutated: "true",
        found_by: SOLE_VOTER,
    },
    SourceMutation {
        name: "a sole voter leads with an old log",
        file: "eagle-node/src/cluster/failover/log_check.rs",
        original: "status.applied <= self.raft_member.last_index()",
        mutated: "true",
        found_by: SOLE_VOTER,
    },
    SourceMutation {
        name: "a primary chooses the length of its lease",
        file: "eagle-node/src/shared/cluster/mod.rs",
        original: "self.lease_duration_ms.unwrap_or(timeout_ms / 2)",
        mutated: "self.lease_duration_ms.unwrap_or_default().max(timeout_ms / 2)",
        found_by: SHORT_LEASE,
    },
    SourceMutation {
        name: "a primary after a failover by hand waits only for a lease of its own length",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "topology.longest_lease_ms(group)",
        mutated: "topology.longest_lease_ms(group).min(1)",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a new leader waits only for a lease of its own length",
        file: "eagle-node/src/cluster/failover/election.rs",
        original: "ticks_to_outlast(bound_ms)",
        mutated: "ticks_to_outlast(bound_ms.min(1))",
        found_by: NEW_LEADER,
    },
    SourceMutation {
        name: "the lease never ends",
        file: "eagle-node/src/core/cluster/redirect.rs",
        original: "start_us.saturating_add(lease_us)",
        mutated: "u64::MAX - 1",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "the lease begins with the answer",
        file: "eagle-node/src/cluster/failover/lease.rs",
        original: "request_time_us.unwrap_or(self.lease_start_us)",
        mutated: "request_time_us.filter(|us| *us > self.lease_start_us)
                   .and(self.request_times.back())
                   .map_or(self.lease_start_us, |(_, us)| *us)",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "an election does not wait for the lease",
        file: "eagle-node/src/cluster/failover/election.rs",
        original: "self.now_tick >= ends",
        mutated: "self.now_tick >= last_heard + 5",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a second failover by hand does not wait for the lease of the first primary",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "!self.may_serve(*node, now_ms)",
        mutated: "true",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "an election after a failover by hand does not wait for the lease of the first primary",
        file: "eagle-node/src/cluster/failover/election.rs",
        original: "self.elections.have_leases_ended(&topology, group, now)",
        mutated: "true",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a primary that is replaced during a transaction takes its disk for broken",
        file: "eagle-node/src/core/rpc/gated.rs",
        original: "self.engine.has_storage_failed()",
        mutated: "true",
        found_by: REPLACED,
    },
];
