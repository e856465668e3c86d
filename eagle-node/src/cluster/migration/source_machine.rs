//! The source side of slot migration, as a state machine: events in, actions out, and the time
//! passed in. The `migration` thread (`source`) and the group simulator drive it.
//!
//! ```text
//!   Idle ─▶ Attempting (`attempt`) ─┬─ the slots have moved, or the attempt is outdated ─▶ Idle
//!                                   ├─ it has failed ─▶ Idle, and a retry after a delay
//!                                   └─ attempts have failed for too long ─▶ Aborting ─▶ Idle
//! ```
//!
//! The driver performs one action at a time, and reports its result as an event. The machine runs
//! one migration at a time.
//!
//! A node that starts may find an attempt whose commit its previous process has proposed. Those
//! slots start *frozen*, so their clients wait. The machine releases them once that commit has been
//! applied or can no longer be.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{
    POLL_INTERVAL, RETRY_DELAY,
    attempt::{AttemptOutcome, OutgoingAttempt},
    context::{AttemptId, MigrationContext},
};
use crate::{
    shared::cluster::migration::MigrationState,
    topology::{MigrationId, NodeId, SlotMigration, SlotSet, TopologyEntry},
};

/// A migration is aborted if its attempts fail for this long, plus the time that a failover takes.
const ABORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Something that the driver must do. Unless noted, its result is [`SourceEvent::Done`] or
/// [`SourceEvent::Failed`].
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "actions are rare, and none is stored")]
pub enum SourceAction {
    /// Wait for this long.
    Sleep(Duration),
    /// Propose a change of the topology, and wait until it is applied on this node.
    Propose(TopologyEntry),
    /// Open the control connection to the target's primary.
    Connect(NodeId),
    /// Send `CLUSTER SYNCSLOTS` on the control connection.
    SyncSlots(SyncSlotsRequest, AttemptId),
    /// Open the pipelines: connections to the target that carry the keys.
    OpenPipelines(AttemptId),
    /// Take a snapshot of these slots, start to record later writes to them, and wait until the
    /// target has applied the snapshot.
    SendSnapshot(SlotSet),
    /// Wait until the target has the snapshot on its disk.
    AwaitDurable,
    /// Send some of the recorded writes. The result is [`SourceEvent::Forwarded`].
    ForwardWrites,
    /// Send the function libraries, if they have changed.
    SendLibraries,
    /// Wait until the target has replied on each pipeline.
    PingTarget,
    /// Make the clients of these slots wait. This cannot fail.
    Freeze(SlotSet),
    /// Send each core a *barrier*: a request that completes after all commands in progress.
    StartBarrier,
    /// Check the barrier. The result is [`SourceEvent::BarrierPending`] if it is not complete.
    PollBarrier,
    /// Find the end of the replication stream. The result is [`SourceEvent::EndOffset`].
    QueryEndOffset,
    /// End the freeze. This cannot fail.
    Unfreeze,
    /// Make each core run a turn, in which it resumes the waiting clients.
    WakeCores,
    /// Close all connections, and stop recording. This cannot fail.
    Disconnect,
    /// Update the status of a migration, and log. This cannot fail.
    Report(Arc<SlotMigration>, SourceReport),
}

/// A subcommand of `CLUSTER SYNCSLOTS` on the control connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncSlotsRequest {
    /// Prepares the target for the keys.
    Take,
    /// Confirms that the target still has all keys. From then on it refuses a flush.
    Ready,
    /// Waits until the target knows the outcome.
    Have,
}

impl SyncSlotsRequest {
    /// The subcommand's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Take => "TAKE",
            Self::Ready => "READY",
            Self::Have => "HAVE",
        }
    }
}

/// A change in the status of a migration.
#[derive(Clone, Debug)]
pub enum SourceReport {
    /// It has entered this state.
    State(MigrationState),
    /// This many bytes of recorded writes have not been sent.
    Unsent(u64),
    /// Its slots were frozen for this long.
    Paused(Duration),
    /// The slots have moved. The times count from the freeze.
    Moved {
        /// When the target had all writes.
        ready: Duration,
        /// When this node knew the new owner.
        decided: Duration,
        /// When the clients continued.
        released: Duration,
    },
    /// An attempt has failed for this reason.
    Failed(String),
    /// The migration was cancelled, and this is why its last attempt failed.
    Aborted(String),
}

/// The result of an action.
#[derive(Clone, Debug)]
pub enum SourceEvent {
    /// It has succeeded.
    Done,
    /// It has failed for this reason.
    Failed(String),
    /// Writes were forwarded.
    Forwarded(ForwardingProgress),
    /// A command from before the barrier is still in progress.
    BarrierPending,
    /// The replication stream ends at this offset.
    EndOffset(u64),
}

/// How far the target is behind.
#[derive(Clone, Copy, Debug)]
pub struct ForwardingProgress {
    /// The offset up to which the replication stream has been recorded.
    pub recorded_offset: u64,
    /// Bytes of the writes before that offset that have not been sent.
    pub unsent_bytes: u64,
    /// The number of commands that were sent and have no reply yet.
    pub in_flight: u64,
}

#[derive(Debug)]
enum SourceState {
    Idle,
    Attempting(OutgoingAttempt),
    /// The cancellation is proposed, after this failure.
    Aborting(Arc<SlotMigration>, String),
}

/// A migration's run of consecutive failed attempts.
#[derive(Debug)]
struct FailedAttempts {
    since: Duration,
    retry_at: Duration,
}

/// Migrates this node's slots to other groups. See the [module](self).
#[derive(Debug)]
pub struct SourceMachine {
    state: SourceState,
    actions: VecDeque<SourceAction>,
    failures: BTreeMap<MigrationId, FailedAttempts>,
    rng: fastrand::Rng,
    /// The number of the attempts that only serve to invalidate a commit. It is never committed.
    fencing_number: u64,
}

impl SourceMachine {
    /// An idle machine. `seed` must differ at each start, because attempts get their numbers from
    /// it.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (state, fencing_number) = (SourceState::Idle, rng.u64(1..));
        Self { state, actions: VecDeque::new(), failures: BTreeMap::new(), rng, fencing_number }
    }

    /// Takes the next action. Its result must be passed to [`Self::handle`] before the next call.
    pub fn next_action(&mut self) -> SourceAction {
        self.actions.pop_front().unwrap_or(SourceAction::Sleep(POLL_INTERVAL))
    }

    /// Handles the result of the last action.
    pub fn handle(&mut self, event: SourceEvent, context: &MigrationContext) {
        match std::mem::replace(&mut self.state, SourceState::Idle) {
            SourceState::Attempting(mut attempt) => {
                match attempt.handle(event, context, &mut self.actions) {
                    None => self.state = SourceState::Attempting(attempt),
                    Some(outcome) => self.end_attempt(attempt, outcome, context),
                }
            }
            state if !self.actions.is_empty() => self.state = state,
            SourceState::Aborting(migration, reason) => {
                if matches!(event, SourceEvent::Done) {
                    let report = SourceReport::Aborted(reason);
                    self.actions.push_back(SourceAction::Report(migration, report));
                }
            }
            SourceState::Idle if context.frozen_slots.is_some() => self.resolve_inherited(context),
            SourceState::Idle => self.start_attempt(context),
        }
    }

    /// Invalidates the attempts of the previous process, and then releases their slots.
    fn resolve_inherited(&mut self, context: &MigrationContext) {
        let Some(view) = &context.view else { return };
        let is_inherited = |migration: &&SlotMigration| {
            migration.attempt.is_some_and(|attempt| attempt.number != self.fencing_number)
        };
        let inherited = view.committable_migrations().find(is_inherited);
        self.actions.extend(match inherited {
            Some(migration) => [
                SourceAction::Propose(TopologyEntry::MigrationNewAttempt {
                    id: migration.id,
                    attempt: self.fencing_number,
                    source_primary: view.me,
                }),
                SourceAction::Sleep(POLL_INTERVAL),
            ],
            None => [SourceAction::Unfreeze, SourceAction::WakeCores],
        });
        self.actions.push_back(SourceAction::Disconnect);
    }

    /// Starts an attempt at the first migration that is due.
    fn start_attempt(&mut self, context: &MigrationContext) {
        let Some(view) = context.sole_primary_view() else { return };
        self.failures.retain(|id, _| !context.has_ended(*id));
        let is_due = |migration: &&SlotMigration| {
            view.topology.primary_of(migration.source) == Some(view.me)
                && self.failures.get(&migration.id).is_none_or(|run| run.retry_at <= context.now)
        };
        let Some(migration) = view.topology.migrations().find(is_due) else { return };
        let numbers = [self.rng.u64(1..), self.fencing_number];
        let attempt =
            OutgoingAttempt::start(migration, numbers, view.me, context.now, &mut self.actions);
        self.state = SourceState::Attempting(attempt);
    }

    fn end_attempt(
        &mut self,
        attempt: OutgoingAttempt,
        outcome: AttemptOutcome,
        context: &MigrationContext,
    ) {
        let OutgoingAttempt { migration, started_at, .. } = attempt;
        self.actions.push_back(SourceAction::Disconnect);
        if let AttemptOutcome::Failed(reason) = outcome
            && !context.has_ended(migration.id)
        {
            let retry_at = context.now + RETRY_DELAY;
            let first = FailedAttempts { since: started_at, retry_at };
            let failures = self.failures.entry(migration.id).or_insert(first);
            failures.retry_at = retry_at;
            let report = SourceReport::Failed(reason.clone());
            self.actions.push_back(SourceAction::Report(migration.clone(), report));
            if context.now - failures.since > ABORT_TIMEOUT + 2 * context.node_timeout {
                let cancel = TopologyEntry::MigrationCancel { id: migration.id };
                self.actions.push_back(SourceAction::Propose(cancel));
                self.state = SourceState::Aborting(migration, reason);
                return;
            }
        }
        self.actions.push_back(SourceAction::Sleep(POLL_INTERVAL));
    }
}
