//! One attempt to hand slots to their target: the inner state machine of `source_machine`.
//!
//! ```text
//!   Starting ─▶ Copying ─▶ Streaming ─▶ SendingLibraries ─▶ Pinging ─┐
//!                           ▲                                        │ the target has caught up
//!        it has fallen back │      ┌─────────────────────────────────┘
//!                           │      ▼
//!   frozen:                 │  AwaitingBarrier ─▶ Draining ─▶ Confirming ─▶ Committing ─▶ Announcing
//!                           │      │ too slow, or a failure                    │ rejected    │
//!                       Releasing ◀┴───────────────────────────────────────────┴─────────────┘
//! ```
//!
//! The attempt and its commit are entries in the *topology*, the cluster state that Raft
//! replicates. While the slots are *frozen*, their clients wait. The *barrier* is a request to each
//! core that completes after all commands in progress.
//!
//! - The commit is proposed only when the target has acknowledged every write from before the
//!   freeze.
//! - From then on the slots stay frozen until the commit is applied or can no longer be.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use super::{
    POLL_INTERVAL,
    context::{AttemptId, MigrationContext},
    error::MigrationError,
    source_machine::{
        ForwardingProgress, SourceAction, SourceEvent, SourceReport, SyncSlotsRequest,
    },
};
use crate::{
    shared::cluster::migration::MigrationState,
    topology::{NodeId, SlotMigration, TopologyEntry},
};

/// The target's maximum lag, in bytes and commands, at which the slots are frozen. The limits
/// double every second, because the target may never get closer.
const LAG_BYTES_MAX: u64 = 64 << 10;
const LAG_COMMANDS_MAX: u64 = 1000;
/// How fast the target must respond just before the freeze. This limit grows in the same way.
const PING_LATENCY_MAX: Duration = Duration::from_millis(20);
const LIMIT_DOUBLINGS_MAX: u64 = 8;
/// How long the slots are frozen for the target to catch up. The time doubles after each failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// The sleep between polls in a short wait.
const SHORT_SLEEP: Duration = Duration::from_micros(200);

type ActionQueue = VecDeque<SourceAction>;

/// How an attempt has ended.
#[derive(Clone, Debug)]
pub(super) enum AttemptOutcome {
    Moved,
    /// It can no longer be committed: the migration was cancelled, or a primary has changed.
    Outdated,
    Failed(String),
}

/// What the attempt waits for: the result of the last action that it has queued.
#[derive(Clone, Debug)]
enum AttemptPhase {
    Starting,
    Copying,
    Streaming,
    SendingLibraries,
    /// The ping was sent at this time.
    Pinging(Duration),
    AwaitingBarrier,
    QueryingEnd,
    /// The target must get the replication stream up to this offset.
    Draining(u64),
    Confirming,
    Committing,
    /// The slots have moved, and the target is learning that.
    Announcing,
    /// The freeze ends. Without an outcome the attempt continues.
    Releasing(Option<AttemptOutcome>),
}

/// An attempt in progress. See the [module](self).
#[derive(Debug)]
pub(super) struct OutgoingAttempt {
    pub(super) migration: Arc<SlotMigration>,
    pub(super) started_at: Duration,
    id: AttemptId,
    /// The number of a further attempt that invalidates this one.
    fencing_number: u64,
    /// This node.
    source: NodeId,
    phase: AttemptPhase,
    streaming_since: Duration,
    /// When the unsent bytes were last reported.
    reported_at: Duration,
    /// How long the next freeze may wait for the target.
    pause_max: Duration,
    /// When the last freeze began, when the target had all writes, and when the owner was known.
    frozen_at: Duration,
    ready_at: Duration,
    decided_at: Duration,
}

impl OutgoingAttempt {
    /// Proposes an attempt with this number.
    pub(super) fn start(
        migration: &SlotMigration,
        [number, fencing_number]: [u64; 2],
        source: NodeId,
        now: Duration,
        actions: &mut ActionQueue,
    ) -> Self {
        let attempt = Self {
            migration: Arc::new(migration.clone()),
            started_at: now,
            id: AttemptId { migration: migration.id, number },
            fencing_number,
            source,
            phase: AttemptPhase::Starting,
            streaming_since: now,
            reported_at: now,
            pause_max: PAUSE_MIN,
            frozen_at: now,
            ready_at: now,
            decided_at: now,
        };
        actions.extend([attempt.enter(MigrationState::Connecting), attempt.new_attempt(number)]);
        attempt
    }

    /// Handles the result of the last action. Returns the outcome once the attempt has ended.
    pub(super) fn handle(
        &mut self,
        event: SourceEvent,
        context: &MigrationContext,
        actions: &mut ActionQueue,
    ) -> Option<AttemptOutcome> {
        let next = match event {
            SourceEvent::Failed(reason) => self.on_failure(reason, context, actions),
            event => self.on_success(&event, context, actions),
        };
        next.map(|phase| self.phase = phase).err()
    }

    fn on_failure(
        &mut self,
        reason: String,
        context: &MigrationContext,
        actions: &mut ActionQueue,
    ) -> Result<AttemptPhase, AttemptOutcome> {
        use AttemptPhase::{
            Announcing, AwaitingBarrier, Committing, Confirming, Draining, QueryingEnd, Releasing,
        };
        // A proposal that has timed out may still be applied, so only the topology counts then.
        if matches!(self.phase, Committing | Announcing | Releasing(Some(_))) {
            return self.on_success(&SourceEvent::Done, context, actions);
        }
        eagle_pmem::reached!("migration_failed");
        actions.clear();
        let outcome = AttemptOutcome::Failed(reason);
        match self.phase {
            AwaitingBarrier | QueryingEnd | Draining(_) | Confirming => {
                Ok(release(Some(outcome), actions))
            }
            _ => Err(outcome),
        }
    }

    /// Queues the next actions if none are left. Returns the next phase, or the outcome.
    fn on_success(
        &mut self,
        event: &SourceEvent,
        context: &MigrationContext,
        actions: &mut ActionQueue,
    ) -> Result<AttemptPhase, AttemptOutcome> {
        let now = context.now;
        Ok(match (self.phase.clone(), event) {
            (phase, _) if !actions.is_empty() => phase,
            (AttemptPhase::Starting, _) => self.copy_snapshot(context, actions)?,
            (AttemptPhase::Copying, _) => {
                self.streaming_since = now;
                self.resume_streaming(actions)
            }
            (AttemptPhase::Streaming, SourceEvent::Forwarded(progress)) => {
                self.check_lag(*progress, context, actions)?
            }
            (AttemptPhase::SendingLibraries, _) => {
                // With few writes, a stalled target is only a few commands behind. Clients would
                // then wait for as long as it stalls.
                actions.push_back(SourceAction::PingTarget);
                AttemptPhase::Pinging(now)
            }
            (AttemptPhase::Pinging(sent_at), _) => self.freeze_if_fast(sent_at, now, actions),
            (AttemptPhase::AwaitingBarrier, SourceEvent::BarrierPending) => {
                let poll = [SourceAction::Sleep(SHORT_SLEEP), SourceAction::PollBarrier];
                self.continue_frozen(poll, now, actions)
            }
            (AttemptPhase::AwaitingBarrier, _) => {
                // No client changes the libraries while the slots are frozen.
                actions.extend([SourceAction::SendLibraries, SourceAction::QueryEndOffset]);
                AttemptPhase::QueryingEnd
            }
            (AttemptPhase::QueryingEnd, SourceEvent::EndOffset(end)) => {
                actions.push_back(SourceAction::ForwardWrites);
                AttemptPhase::Draining(*end)
            }
            (AttemptPhase::Draining(end), SourceEvent::Forwarded(progress)) => {
                self.drain_writes(end, *progress, now, actions)
            }
            (AttemptPhase::Confirming, _) => {
                self.ready_at = now;
                let AttemptId { migration: id, number: attempt } = self.id;
                let commit = TopologyEntry::MigrationCommit { id, attempt };
                actions.push_back(SourceAction::Propose(commit));
                AttemptPhase::Committing
            }
            (AttemptPhase::Committing, _) => self.check_decision(context, actions),
            (AttemptPhase::Announcing, _) => release(Some(AttemptOutcome::Moved), actions),
            (AttemptPhase::Releasing(outcome), _) => self.on_released(outcome, context, actions)?,
            (phase, event) => unreachable!("{event:?} is no result of an action in {phase:?}"),
        })
    }

    fn copy_snapshot(
        &self,
        context: &MigrationContext,
        actions: &mut ActionQueue,
    ) -> Result<AttemptPhase, AttemptOutcome> {
        let failed = |error: MigrationError| AttemptOutcome::Failed(error.to_string());
        let view = context.sole_primary_view();
        let view = view.ok_or_else(|| failed(MigrationError::SourceNotPrimary))?;
        let target = view.topology.primary_of(self.migration.target);
        actions.extend([
            SourceAction::Connect(target.ok_or_else(|| failed(MigrationError::UnknownTarget))?),
            SourceAction::SyncSlots(SyncSlotsRequest::Take, self.id),
            SourceAction::OpenPipelines(self.id),
            self.enter(MigrationState::Snapshotting),
            SourceAction::SendSnapshot(self.migration.slots.clone()),
            // Otherwise the target's busy disk would delay it in learning that it owns the slots,
            // while clients wait.
            SourceAction::AwaitDurable,
        ]);
        Ok(AttemptPhase::Copying)
    }

    fn resume_streaming(&self, actions: &mut ActionQueue) -> AttemptPhase {
        actions.extend([self.enter(MigrationState::Streaming), SourceAction::ForwardWrites]);
        AttemptPhase::Streaming
    }

    /// Forwards more writes, unless the target is close enough for a freeze.
    fn check_lag(
        &mut self,
        progress: ForwardingProgress,
        context: &MigrationContext,
        actions: &mut ActionQueue,
    ) -> Result<AttemptPhase, AttemptOutcome> {
        check_current(self.id, context)?;
        if context.now - self.reported_at >= POLL_INTERVAL {
            self.reported_at = context.now;
            actions.push_back(self.report(SourceReport::Unsent(progress.unsent_bytes)));
        }
        let factor = u64::from(self.limit_factor(context.now));
        if progress.unsent_bytes > LAG_BYTES_MAX * factor
            || progress.in_flight > LAG_COMMANDS_MAX * factor
        {
            actions.extend(forward_more(progress));
            return Ok(AttemptPhase::Streaming);
        }
        actions.push_back(SourceAction::SendLibraries);
        Ok(AttemptPhase::SendingLibraries)
    }

    /// By how much the limits for a freeze have grown.
    fn limit_factor(&self, now: Duration) -> u32 {
        1 << (now - self.streaming_since).as_secs().min(LIMIT_DOUBLINGS_MAX)
    }

    fn freeze_if_fast(
        &mut self,
        pinged_at: Duration,
        now: Duration,
        actions: &mut ActionQueue,
    ) -> AttemptPhase {
        if now - pinged_at > PING_LATENCY_MAX * self.limit_factor(pinged_at) {
            actions.push_back(SourceAction::ForwardWrites);
            return AttemptPhase::Streaming;
        }
        self.frozen_at = now;
        actions.push_back(self.enter(MigrationState::Frozen));
        actions.push_back(SourceAction::Freeze(self.migration.slots.clone()));
        actions.push_back(SourceAction::StartBarrier);
        actions.push_back(SourceAction::PollBarrier);
        AttemptPhase::AwaitingBarrier
    }

    /// Asks the target to confirm once it has acknowledged all writes before the offset `end`.
    fn drain_writes(
        &self,
        end: u64,
        progress: ForwardingProgress,
        now: Duration,
        actions: &mut ActionQueue,
    ) -> AttemptPhase {
        let is_sent = progress.recorded_offset >= end && progress.unsent_bytes == 0;
        if is_sent && progress.in_flight == 0 {
            actions.push_back(SourceAction::SyncSlots(SyncSlotsRequest::Ready, self.id));
            return AttemptPhase::Confirming;
        }
        self.continue_frozen(forward_more(progress), now, actions)
    }

    /// Stays in the phase with these actions, unless clients have waited too long.
    fn continue_frozen(
        &self,
        next: impl IntoIterator<Item = SourceAction>,
        now: Duration,
        actions: &mut ActionQueue,
    ) -> AttemptPhase {
        if now - self.frozen_at > self.pause_max {
            return release(None, actions);
        }
        actions.extend(next);
        self.phase.clone()
    }

    /// Ends the freeze if the owner of the slots is decided.
    fn check_decision(
        &mut self,
        context: &MigrationContext,
        actions: &mut ActionQueue,
    ) -> AttemptPhase {
        if context.may_commit(self.id) {
            // The commit may still be applied, unless a new attempt starts first.
            actions.push_back(self.new_attempt(self.fencing_number));
            actions.push_back(SourceAction::Sleep(POLL_INTERVAL));
            return AttemptPhase::Committing;
        }
        self.decided_at = context.now;
        let has_moved = context.view.as_ref().is_some_and(|view| {
            let first = self.migration.slots.iter().next();
            let owner = first.and_then(|slot| view.topology.owner(slot));
            owner != view.topology.primary_of(self.migration.source)
        });
        if !has_moved {
            return release(Some(AttemptOutcome::Outdated), actions);
        }
        // This lets the target serve redirected clients at once. They are redirected even if it
        // does not respond.
        actions.push_back(SourceAction::SyncSlots(SyncSlotsRequest::Have, self.id));
        AttemptPhase::Announcing
    }

    fn on_released(
        &mut self,
        outcome: Option<AttemptOutcome>,
        context: &MigrationContext,
        actions: &mut ActionQueue,
    ) -> Result<AttemptPhase, AttemptOutcome> {
        eagle_pmem::reached!("migration_released");
        let released = context.now - self.frozen_at;
        actions.push_back(self.report(SourceReport::Paused(released)));
        if matches!(outcome, Some(AttemptOutcome::Moved)) {
            let [ready, decided] = [self.ready_at, self.decided_at].map(|at| at - self.frozen_at);
            actions.push_back(self.report(SourceReport::Moved { ready, decided, released }));
        }
        outcome.map_or(Ok(()), Err)?;
        check_current(self.id, context)?;
        self.pause_max = (2 * self.pause_max).min(PAUSE_MAX);
        Ok(self.resume_streaming(actions))
    }

    fn new_attempt(&self, attempt: u64) -> SourceAction {
        let (id, source_primary) = (self.migration.id, self.source);
        SourceAction::Propose(TopologyEntry::MigrationNewAttempt { id, attempt, source_primary })
    }

    fn enter(&self, state: MigrationState) -> SourceAction {
        self.report(SourceReport::State(state))
    }

    fn report(&self, report: SourceReport) -> SourceAction {
        SourceAction::Report(Arc::clone(&self.migration), report)
    }
}

/// Ends an attempt that can no longer succeed.
fn check_current(id: AttemptId, context: &MigrationContext) -> Result<(), AttemptOutcome> {
    let is_current = context.primary_view().is_some() && context.may_commit(id);
    is_current.then_some(()).ok_or(AttemptOutcome::Outdated)
}

/// Forwards more writes, after a sleep if none are waiting.
fn forward_more(progress: ForwardingProgress) -> impl Iterator<Item = SourceAction> {
    let sleep = (progress.unsent_bytes == 0).then_some(SourceAction::Sleep(SHORT_SLEEP));
    sleep.into_iter().chain([SourceAction::ForwardWrites])
}

/// Ends the freeze.
fn release(outcome: Option<AttemptOutcome>, actions: &mut ActionQueue) -> AttemptPhase {
    actions.extend([SourceAction::Unfreeze, SourceAction::WakeCores]);
    AttemptPhase::Releasing(outcome)
}
