//! Drives the server's state machine for a handover (a planned failover) on a simulated member, and
//! runs rounds of handovers with and without faults.
//!
//! Clients check that no handover loses a write or allows a stale read. Without faults, also:
//! - It succeeds, and the old primary replicates the new one by the time it ends.
//! - No member needs a full sync.
//! - No write is lost even if replies do not wait for replicas.

use eagle_node::{
    cluster::{
        ClusterChangeError, WaiterId,
        failover::handover::{
            HandoverAction, HandoverEvent, HandoverInput, HandoverMachine, HandoverRequest,
        },
    },
    core::{blocked::pause_state::PausePurpose, event::CoreEvent, jobs::ClusterChange},
    shared::cluster::{ClusterView, NodeLink},
    topology::TopologyEntry,
};

use super::{SimGroup, TICK_MS, clients::GroupClients, member::CrashKind, scenarios};
use crate::sim::{SimNode, cluster::LinkFault};

/// `shutdown-timeout`.
const SHUTDOWN_TIMEOUT_MS: u64 = 10_000;
/// How long the stream to the replicas is held back around the start of a handover.
const HELD_MS: u64 = 3 * TICK_MS;

/// A running handover.
pub(super) struct SimHandover {
    machine: HandoverMachine,
    /// The node stops after it.
    is_for_shutdown: bool,
    /// For each core, whether it has been quiescent since the pause began.
    quiescent_cores: Vec<bool>,
    /// The election, until the control plane accepts it.
    unsent_entry: Option<TopologyEntry>,
    /// Identifies the result of that proposal.
    ticket: Option<WaiterId>,
}

/// How a handover has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HandoverOutcome {
    error: Option<String>,
    /// The link to the new primary was up.
    is_replicating: bool,
}

impl SimNode {
    /// Starts or ends the write pause of a handover on all cores.
    fn pause_for_handover(&mut self, is_paused: bool) {
        let now = self.now();
        for core in 0..self.cores.len() {
            let event = CoreEvent::PauseWrites(PausePurpose::Handover, is_paused);
            self.cores[core].step(event, now, &mut self.actions);
            self.cores[core].end_turn(now, &mut self.actions);
            self.execute_actions(core);
        }
    }
}

impl SimGroup {
    /// Runs a round in which the primary hands over without faults: on request, or at shutdown.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub fn run_handover_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let mut rng = self.world.rng.fork();
        self.move_leader(clients)?;
        let (old, count) = (self.primary(), self.members.len());
        let (is_stopped, full_syncs) = (rng.u8(..3) == 0, self.count_full_syncs());
        if rng.bool() {
            self.link_faults.extend((0..count).map(|replica| ((old, replica), LinkFault::Held)));
            self.run_for(clients, HELD_MS)?;
        }
        self.fault_log.push(format!("{} ms: node {old} hands over, stops: {is_stopped}", self.ms));
        match is_stopped {
            true => self.stop_orderly(old),
            false => self.request_handover((old + rng.usize(1..count)) % count),
        }
        self.run_for(clients, if self.link_faults.is_empty() { 0 } else { HELD_MS })?;
        self.link_faults.clear();
        self.require(clients, "the handover ends", |group, _| !group.is_handing_over())?;
        let outcome = self.last_handover.take();
        if outcome != Some(HandoverOutcome { error: None, is_replicating: true }) {
            return Err(format!("a handover without faults ends with {outcome:?}{self:?}"));
        }
        self.wait_until_healthy(clients)?;
        let needed = self.count_full_syncs() - full_syncs;
        (needed == 0).then_some(()).ok_or(format!("a handover costs {needed} full syncs{self:?}"))
    }

    /// Runs each scenario of faults during a handover once.
    ///
    /// # Errors
    /// If an invariant is violated, or the group does not recover.
    pub fn run_handover_faults(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        for steps in scenarios::HANDOVERS {
            let mut rng = self.world.rng.fork();
            self.move_leader(clients)?;
            self.run_steps(clients, steps, true, &mut rng)?;
            self.require(clients, "the handover ends", |group, _| !group.is_handing_over())?;
            self.wait_until_healthy(clients)?;
        }
        Ok(())
    }

    fn count_full_syncs(&self) -> u64 {
        self.members.iter().map(|member| member.full_syncs_sent).sum()
    }

    fn is_handing_over(&self) -> bool {
        self.members.iter().any(|member| member.handover.is_some())
    }

    /// Whether some handover has proposed its election.
    pub(super) fn is_handover_proposed(&self) -> bool {
        let mut handovers = self.members.iter().filter_map(|member| member.handover.as_ref());
        handovers.any(|handover| handover.ticket.is_some())
    }

    /// A member's view, with the links that the cluster thread adds.
    fn view_with_links(&self, node: usize) -> Option<ClusterView> {
        let view = self.members[node].shared().cluster.view()?;
        let links = (0..self.members.len()).filter(|other| *other != node).map(|other| {
            let is_cut = self.world.link_faults.get(&(node, other)) == Some(&LinkFault::Lost);
            let is_up = self.members[other].is_up() && !is_cut;
            (self.world.id(other), NodeLink { is_up, ..NodeLink::default() })
        });
        Some(ClusterView { links: links.collect(), ..ClusterView::clone(&view) })
    }

    /// Asks the primary to hand over to this node, as `CLUSTER FAILOVER` does.
    pub(super) fn request_handover(&mut self, target: usize) {
        let primary = self.primary();
        if target != primary && self.is_awake(primary) {
            let request = HandoverRequest::to(Some(self.world.id(target)));
            self.start_handover(primary, request, false);
        }
    }

    /// Shuts a member down, after a handover if it is a primary. It restarts soon.
    pub(super) fn stop_orderly(&mut self, node: usize) {
        // A witness has no role to hand over.
        let is_member = node < self.members.len();
        let view = (is_member && self.is_awake(node)).then(|| self.view_with_links(node)).flatten();
        match view.and_then(|view| HandoverRequest::for_shutdown(&view, SHUTDOWN_TIMEOUT_MS)) {
            Some(request) => self.start_handover(node, request, true),
            None => self.restart_soon(node),
        }
    }

    fn restart_soon(&mut self, node: usize) {
        let ticks = self.world.rng.u64(1..4);
        self.crash_node(node, ticks, CrashKind::Killed);
    }

    fn start_handover(&mut self, node: usize, request: HandoverRequest, is_for_shutdown: bool) {
        let (member, machine) = (&mut self.members[node], HandoverMachine::new(request, self.ms));
        member.handover.get_or_insert(SimHandover {
            machine,
            is_for_shutdown,
            quiescent_cores: vec![false; member.sim.cores.len()],
            unsent_entry: None,
            ticket: None,
        });
    }

    /// Advances a member's handover, if it has one, and performs its actions.
    pub(super) fn step_handover(&mut self, node: usize) -> Result<(), String> {
        let Some(mut handover) = self.members[node].handover.take() else { return Ok(()) };
        let decided = self.world.results.iter().find(|(of, _)| Some(*of) == handover.ticket);
        if let Some((_, result)) = decided {
            let result = result.clone().map_err(ClusterChangeError::Refused);
            handover.machine.handle(HandoverEvent::Decided(result));
        }
        let view = self.view_with_links(node).expect("a member that is up has a view");
        let member = &mut self.members[node];
        for (core, is_quiescent) in member.sim.cores.iter_mut().zip(&mut handover.quiescent_cores) {
            *is_quiescent = *is_quiescent || core.is_quiescent_for(PausePurpose::Handover);
        }
        let is_quiescent = !handover.quiescent_cores.contains(&false);
        let link_offset = member.replica_link.received_offset();
        let input = HandoverInput::read(member.shared(), &view, is_quiescent);
        handover.machine.poll(&HandoverInput { link_offset, ..input }, self.ms);
        while let Some(action) = handover.machine.next_action() {
            match action {
                HandoverAction::PauseWrites => member.sim.pause_for_handover(true),
                HandoverAction::Propose(entry) => handover.unsent_entry = Some(*entry),
                HandoverAction::ResumeWrites => member.sim.pause_for_handover(false),
                HandoverAction::Finish(result) => {
                    let error = result.err().map(|error| error.to_string());
                    let outcome = HandoverOutcome { error, is_replicating: link_offset.is_some() };
                    self.fault_log.push(format!("{} ms: {outcome:?}", self.ms));
                    self.last_handover = Some(outcome);
                    if handover.is_for_shutdown {
                        self.restart_soon(node);
                    }
                    return Ok(());
                }
            }
        }
        if let Some(entry) = handover.unsent_entry.take_if(|_| !self.world.is_paused(node)) {
            // Other proposals have small tickets.
            let ticket = *handover.ticket.insert(self.ms << 8 | node as u64);
            self.world.propose(node, ticket, ClusterChange::Propose(entry))?;
        }
        self.members[node].handover = Some(handover);
        Ok(())
    }
}
