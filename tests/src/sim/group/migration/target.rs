//! Simulates a node's `slot-cleanup` thread, a second driver of the server's `TargetMachine`, and
//! the jobs with which its cores serve `CLUSTER SYNCSLOTS`.

use std::{sync::Arc, time::Duration};

use eagle_node::{
    cluster::migration::{
        context::AttemptId,
        target_machine::{TargetAction, TargetEvent, TargetMachine},
    },
    core::jobs::{BackgroundJob, JobTask},
    topology::MigrationId,
};

use super::{ThreadScope, connections::ConnectionId, faults::MigrationStep};

/// The number of keys that a core lists at once. It is small, so that a deletion has many steps.
const LIST_KEYS: &str = "2";

/// The command that waits for a job: its core, and its index there.
type WaitingCommand = (usize, u32);

/// The simulated thread and jobs. See the [module](self).
#[derive(Default)]
pub(super) struct SimTarget {
    machine: TargetMachine,
    /// The next action, and when it was started.
    action: Option<TargetAction>,
    started_ms: Option<u64>,
    /// The ticket of the action's proposal.
    ticket: Option<u64>,
    cores: Vec<ConnectionId>,
    /// The `TAKE` commands, by request ID.
    takes: Vec<WaitingCommand>,
    /// The `HAVE` commands that are waiting.
    haves: Vec<(WaitingCommand, MigrationId)>,
    has_new_request: bool,
}

impl SimTarget {
    /// Takes the cores' new jobs, and completes those that wait for the end of a migration.
    pub(super) fn run_jobs(&mut self, scope: &mut ThreadScope<'_>) {
        let now = Duration::from_millis(scope.group.ms);
        for (core, job) in std::mem::take(&mut scope.member().sim.process.migration_jobs) {
            let BackgroundJob { fan_out, task, .. } = job;
            match task {
                JobTask::ImportSlots { id: migration, attempt: number } => {
                    let id = self.takes.len() as u64;
                    self.machine.add_request(id, AttemptId { migration, number }, now);
                    self.takes.push((core, fan_out));
                    self.has_new_request = true;
                }
                JobTask::AwaitSlotMigration(id) => self.haves.push(((core, fan_out), id)),
                other => unreachable!("{other:?} is no job of a migration"),
            }
        }
        let context = scope.context();
        for (command, _) in self.haves.extract_if(.., |(_, id)| context.has_ended(*id)) {
            scope.member().sim.finish_job(command, Ok(0));
        }
    }

    /// Performs up to `count` actions.
    pub(super) fn step(&mut self, scope: &mut ThreadScope<'_>, count: usize) -> Result<(), String> {
        for _ in 0..count {
            let action = self.action.get_or_insert_with(|| self.machine.next_action()).clone();
            if self.started_ms.is_none() {
                self.started_ms = Some(scope.group.ms);
                self.start(&action, scope);
            }
            let result = match &action {
                TargetAction::Propose(entry) => {
                    let result = scope.propose(entry, &mut self.ticket)?;
                    result.map(|result| result.map(|()| TargetEvent::Done))
                }
                _ => self.poll(&action, scope).transpose(),
            };
            let Some(result) = result else { break };
            // As in the server, one connection lists keys and deletes them.
            if !matches!(result, Ok(TargetEvent::Listed { .. })) {
                self.cores.drain(..).for_each(|id| scope.connections.close(id));
            }
            self.machine.handle(result.unwrap_or_else(TargetEvent::Failed), &scope.context());
            let next = self.action.insert(self.machine.next_action());
            (self.started_ms, self.ticket) = (None, None);
            if matches!(next, TargetAction::DeleteKeys(_)) {
                scope.steps.push((MigrationStep::Delete, scope.node));
                break;
            }
        }
        Ok(())
    }

    fn start(&mut self, action: &TargetAction, scope: &mut ThreadScope<'_>) {
        let shared = Arc::clone(scope.member().shared());
        match action {
            TargetAction::CloseAttempt(AttemptId { migration, number }) => {
                shared.cluster.close_incoming_migration(*migration, *number);
            }
            TargetAction::OpenAttempt(AttemptId { migration, number }, slots) => {
                shared.cluster.open_incoming_migration(*migration, *number, slots);
            }
            TargetAction::AwaitEarlierWrites => {
                self.cores.extend(scope.connect_to_cores());
                scope.send_barrier(&self.cores);
            }
            TargetAction::ListKeys(slots) => {
                if self.cores.is_empty() {
                    self.cores.push(scope.connect(scope.node, 0));
                }
                let slots = slots.to_string();
                scope.send(&self.cores, &["CLUSTER", "SYNCSLOTS", "LIST", LIST_KEYS, &slots]);
            }
            TargetAction::DeleteKeys(keys) => {
                scope.send(&self.cores, &[&[b"DEL".to_vec()], &keys[..]].concat());
            }
            TargetAction::Reply(id, result) => {
                let command = self.takes[*id as usize];
                scope.member().sim.finish_job(command, result.clone().map(|()| 0));
            }
            TargetAction::Sleep(_)
            | TargetAction::SetAside(..)
            | TargetAction::Propose(_)
            | TargetAction::ReportFailure(_) => {}
        }
    }

    /// The result of an action that has started, once there is one.
    fn poll(
        &mut self,
        action: &TargetAction,
        scope: &ThreadScope<'_>,
    ) -> Result<Option<TargetEvent>, String> {
        if scope.in_flight(&self.cores, u64::MAX)? > 0 {
            return Ok(None);
        }
        Ok(match action {
            TargetAction::Sleep(duration) => {
                let slept_ms = scope.group.ms - self.started_ms.unwrap_or_default();
                let is_over = Duration::from_millis(slept_ms) >= *duration;
                (std::mem::take(&mut self.has_new_request) || is_over).then_some(TargetEvent::Done)
            }
            TargetAction::ListKeys(_) => {
                let reply = scope.connections.replies(self.cores[0]).last();
                Some(reply.and_then(TargetEvent::from_key_list).expect("a list of keys"))
            }
            _ => Some(TargetEvent::Done),
        })
    }
}

impl std::fmt::Debug for SimTarget {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:?} since {:?}", self.action, self.started_ms)
    }
}
