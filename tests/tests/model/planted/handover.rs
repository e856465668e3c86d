//! Mutations of the handover, the planned failover of a primary. The group simulator detects them.

use super::errors::{DetectingTest, SourceMutation};

const FILE: &str = "eagle-node/src/cluster/failover/handover.rs";

const PLANNED: DetectingTest = DetectingTest {
    file: "tests/tests/model/failover.rs",
    target: "--test model",
    name: "failover::a_handover_without_faults_loses_nothing_and_needs_no_full_sync",
};
const FAULTS: DetectingTest =
    DetectingTest { name: "failover::no_fault_during_a_handover_loses_a_write", ..PLANNED };

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a handover does not pause writes",
        file: FILE,
        original: "self.actions.push_back(HandoverAction::PauseWrites);",
        mutated: "",
        found_by: PLANNED,
    },
    SourceMutation {
        name: "a handover does not wait for writes in progress",
        file: FILE,
        original: "input.is_quiescent",
        mutated: "true",
        found_by: PLANNED,
    },
    SourceMutation {
        name: "a handover does not wait for replicas that no reply has waited for",
        file: FILE,
        original: "replicas.are_all_caught_up()",
        mutated: "true",
        found_by: PLANNED,
    },
    SourceMutation {
        name: "a handover ends before the old primary replicates the new one",
        file: FILE,
        original: "self.phase = HandoverPhase::Connecting",
        mutated: "self.finish(Ok(()))",
        found_by: PLANNED,
    },
    SourceMutation {
        name: "a handover does not resume writes",
        file: FILE,
        original: "self.actions.push_back(HandoverAction::ResumeWrites);",
        mutated: "",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a handover elects a replica that is out of sync",
        file: FILE,
        original: "self.actions.push_back(HandoverAction::Propose(Box::new(entry)));",
        mutated: "let entry = TopologyEntry::ElectPrimary {
                   node, primary_epoch, is_forced: true, have_leases_ended: false };
               self.actions.push_back(HandoverAction::Propose(Box::new(entry)));",
        found_by: FAULTS,
    },
    SourceMutation {
        name: "a handover claims that the lease of the old primary has ended",
        file: FILE,
        original: "TopologyEntry::ElectPrimary { node, primary_epoch, is_forced, have_leases_ended }",
        mutated: "TopologyEntry::ElectPrimary {
                   node, primary_epoch, is_forced, have_leases_ended: true }",
        found_by: FAULTS,
    },
];
