//! Injects faults into simulated migrations, in rounds.
//!
//! ```text
//!  a round: wait for a step of a migration ─▶ inject a fault ─▶ ... ─▶ run on ─▶ heal ─▶ verify
//! ```
//!
//! Most rules of a migration matter only briefly, so each fault waits for one of its steps. A round
//! follows one of the [`SCENARIOS`], or uses random faults.

use eagle_node::topology::TopologyEntry;

use self::{
    MigrationFault::{Cancel, Node, StallThreads},
    MigrationRole::{Leader, Source, SourceReplica, Target, TargetReplica},
    MigrationStep::{Commit, Delete, Drain, Freeze, Have, Now, Ready, Snapshot, Take},
};
use super::{GroupClients, SimMigration};
use crate::sim::{
    cluster::LinkFault::{Held, Late, Lossy, Lost},
    group::faults::{
        GroupFault::{self, Down, Force, Heal, Kill, LoseData, Network, Pause, Reset, Stall, Stop},
        LinkDirection::{Both, In, Out},
        LinkKind::{All, Bus, Stream},
    },
};

/// The maximum wait for a step.
const STEP_WAIT_MS: u64 = 3_000;
/// How long the faults of a round last: at least, and at most.
const FAULT_MS_MIN: u64 = 1_500;
const FAULT_MS_MAX: u64 = 4_500;

/// The step of a migration at which a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MigrationStep {
    /// Right after the previous fault.
    Now,
    /// The source has sent `TAKE`, or the keys of its snapshot.
    Take,
    Snapshot,
    /// The source has frozen the slots, or starts to send their last writes.
    Freeze,
    Drain,
    /// The source has sent `READY`, proposed the commit, or sent `HAVE`.
    Ready,
    Commit,
    Have,
    /// A primary is about to delete keys. It counts as the source.
    Delete,
}

/// The node that a fault hits. The first step of a round determines the roles. In a group without
/// replicas, the primary stands in for one.
#[derive(Clone, Copy, Debug)]
enum MigrationRole {
    Source,
    SourceReplica,
    Target,
    TargetReplica,
    /// The leader of the Raft group.
    Leader,
}

#[derive(Clone, Copy, Debug)]
enum MigrationFault {
    /// A fault of the group simulator.
    Node(GroupFault),
    /// The node's migration threads are not scheduled for a few seconds, even after a restart.
    StallThreads,
    /// An operator cancels all migrations.
    Cancel,
}

type ScenarioStep = (MigrationStep, MigrationRole, MigrationFault);

/// Sequences of faults that random ones rarely produce.
const SCENARIOS: &[&[ScenarioStep]] = &[
    // The source does not learn that its commit was applied.
    &[(Commit, Source, Node(Network(Bus, In, Held)))],
    // The commit arrives after a restart of the source.
    &[
        (Ready, Source, Node(Network(Bus, Out, Late(12)))),
        (Commit, Source, Node(Kill)),
        (Now, Source, Node(Heal)),
        (Now, Source, StallThreads),
    ],
    // The commit arrives after a failover of the source.
    &[
        (Ready, Source, Node(Network(Bus, Out, Late(25)))),
        (Commit, SourceReplica, Node(Force)),
        (Now, SourceReplica, StallThreads),
        (Now, Source, Node(Kill)),
        (Now, Source, Node(Heal)),
    ],
    // A new primary could migrate slots for which the old one still has a lease.
    &[(Take, Source, Node(Network(All, Both, Lost))), (Now, SourceReplica, Node(Force))],
    // The keys of a failed attempt arrive after those of the next one.
    &[(Snapshot, Source, Node(Network(Stream, Out, Held))), (Now, SourceReplica, Node(Force))],
    // The target fails over before its replica has the last writes.
    &[(Freeze, Target, Node(Network(Stream, Out, Lost))), (Ready, Target, Node(Down))],
    &[(Drain, Target, Node(Network(Stream, In, Held))), (Commit, Target, Node(Kill))],
    // A deletion continues after a failover, when the slots have come back.
    &[(Delete, Source, StallThreads), (Now, SourceReplica, Node(Force))],
    &[(Commit, Target, Cancel)],
];

fn random_step(rng: &mut fastrand::Rng) -> ScenarioStep {
    fn pick<T: Copy>(rng: &mut fastrand::Rng, all: &[T]) -> T {
        all[rng.usize(..all.len())]
    }
    let steps = [Now, Now, Take, Snapshot, Freeze, Drain, Ready, Commit, Commit, Have, Delete];
    let roles = [Source, Source, SourceReplica, Target, Target, TargetReplica, Leader];
    let late = Late(rng.u64(1..15));
    let link_fault = pick(rng, &[Lost, Held, Lossy, late]);
    let network = Network(pick(rng, &[Bus, Stream, All]), pick(rng, &[In, Out, Both]), link_fault);
    let node_faults = [Kill, Kill, LoseData, Down, Pause, Stall, Reset, Force, Force, Stop, Heal];
    let fault = match rng.u8(..10) {
        0 => Cancel,
        1 => StallThreads,
        2..5 => Node(network),
        _ => Node(pick(rng, &node_faults)),
    };
    (pick(rng, &steps), pick(rng, &roles), fault)
}

impl SimMigration {
    /// The number of scenarios.
    pub const SCENARIO_COUNT: usize = SCENARIOS.len();

    /// Runs one round with the scenario of this index, or with random faults.
    ///
    /// # Errors
    /// If an invariant is violated, or the cluster does not recover.
    pub fn run_fault_round(&mut self, scenario: Option<usize>) -> Result<(), String> {
        let mut rng = self.rng.fork();
        let steps = match scenario {
            Some(index) => SCENARIOS[index].to_vec(),
            None => (0..rng.usize(2..6)).map(|_| random_step(&mut rng)).collect(),
        };
        // A leader's own proposals are not delayed, so the leader is mostly a node without data.
        let last = self.group.nodes - 1;
        let leader =
            self.group.world.id(if scenario.is_some() { last } else { rng.usize(..=last) });
        for node in 0..=last {
            self.group.world.control_plane_mut(node).map(|of| of.transfer_leadership(Some(leader)));
        }
        (self.requests_migrations, self.clients.is_running) = (true, true);
        self.run_for(300)?;
        let mut source = None;
        for (step, role, fault) in steps {
            let is_reached = |(reached, node): &&(MigrationStep, usize)| {
                *reached == step && source.is_none_or(|source| source == *node)
            };
            let wait_ms = if step == Now { 0 } else { STEP_WAIT_MS };
            self.run_until(wait_ms, |sim| sim.steps.iter().any(|step| is_reached(&step)))?;
            let reached = self.steps.iter().find(is_reached).map(|(_, node)| *node);
            let source = *source.get_or_insert(reached.unwrap_or(self.primary(rng.usize(..2))));
            let (node, ms) = (self.node_in_role(role, source), self.group.ms);
            self.group
                .fault_log
                .push(format!("{ms} ms: {step:?}, {fault:?} node {node} ({role:?})"));
            self.inject(node, fault)?;
        }
        // The faults last until slots have moved in spite of them.
        let (moves, earliest_ms) = (self.counts().moves, self.group.ms + FAULT_MS_MIN);
        self.run_until(
            if scenario.is_some() { FAULT_MS_MAX } else { rng.u64(..FAULT_MS_MAX) },
            |sim| sim.group.ms >= earliest_ms && sim.counts().moves > moves + 1,
        )?;
        self.group.fault_log.push(format!("{} ms: all are healed", self.group.ms));
        (0..=last).try_for_each(|node| self.inject(node, Node(Heal)))?;
        self.run_for(rng.u64(100..500))?;
        self.verify_data()
    }

    fn node_in_role(&self, role: MigrationRole, source: usize) -> usize {
        let target = self.primary(1 - self.sides[source]);
        match role {
            Source => source,
            SourceReplica => self.partner(source),
            Target => target,
            TargetReplica => self.partner(target),
            Leader => self.group.leader().unwrap_or(source),
        }
    }

    fn inject(&mut self, node: usize, fault: MigrationFault) -> Result<(), String> {
        match fault {
            Node(fault) => self.group.inject(&mut GroupClients::none(), node, fault),
            StallThreads => {
                let until_ms = self.group.ms + self.rng.u64(2_000..4_000);
                self.stalled_until_ms.get_mut(node).into_iter().for_each(|ms| *ms = until_ms);
                Ok(())
            }
            Cancel => {
                let ids: Vec<_> = self.group.newest.migrations().map(|active| active.id).collect();
                let cancel = |id| self.propose_anywhere(TopologyEntry::MigrationCancel { id });
                ids.into_iter().try_for_each(cancel)
            }
        }
    }
}
