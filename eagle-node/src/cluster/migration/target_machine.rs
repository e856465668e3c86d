//! The target side of slot migration, and the deletion of leftover keys, as a state machine: events
//! in, actions out, and the time passed in. The `slot-cleanup` thread (`target`) and the group
//! simulator drive it.
//!
//! ```text
//!   a source sends TAKE ─┬─▶ close old attempts ─▶ list keys ─▶ delete them ─┬─▶ open the attempt, reply
//!   slots are leftover ──┘                            ▲              │       └─▶ propose that they are clean
//!                                                     └──── more ────┘
//! ```
//!
//! Keys are *leftover* if another group (a primary with its replicas) owns their slots: they stay
//! behind at the source of a migration, or at the target of one that was cancelled. The *topology*,
//! the cluster state that Raft replicates, lists these slots for each group. A migration is retried
//! as a new *attempt*, and the cores accept keys only for an *open* one.
//!
//! - One deletion runs at a time, so no attempt is opened while its slots are being emptied.
//! - Keys of a slot that this group may still get are deleted only for a new attempt.
//! - A deletion ends when the node loses its role, because its successor may receive new keys.
//!
//! The driver performs one action at a time, and reports its result as an event.

use std::{collections::VecDeque, time::Duration};

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;

use super::{
    POLL_INTERVAL, RETRY_DELAY, VIEW_POLL_INTERVAL, VIEW_TIMEOUT,
    context::{AttemptId, MigrationContext},
    error::MigrationError,
};
use crate::topology::{GroupId, SlotSet, TopologyEntry};

/// Something that the driver must do. Unless noted, its result is [`TargetEvent::Done`] or
/// [`TargetEvent::Failed`].
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "actions are rare, and none is stored")]
pub enum TargetAction {
    /// Wait for this long, or until a request arrives.
    Sleep(Duration),
    /// Make the cores reject further keys of this attempt. This cannot fail.
    CloseAttempt(AttemptId),
    /// Wait until each core has finished the commands that it has started.
    AwaitEarlierWrites,
    /// List some keys of these slots. The result is [`TargetEvent::Listed`].
    ListKeys(SlotSet),
    /// Save these keys in the file for this version of the topology.
    SetAside(Vec<Vec<u8>>, u64),
    /// Delete these keys.
    DeleteKeys(Vec<Vec<u8>>),
    /// Make the cores accept keys of these slots from this attempt. This cannot fail.
    OpenAttempt(AttemptId, SlotSet),
    /// Propose a change of the topology, and wait until it is applied on this node.
    Propose(TopologyEntry),
    /// Reply to the request with this ID, with OK or an error line. This cannot fail.
    Reply(u64, Result<(), String>),
    /// Log why leftover keys were not deleted. This cannot fail.
    ReportFailure(String),
}

/// The result of an action.
#[derive(Clone, Debug)]
pub enum TargetEvent {
    /// It has succeeded.
    Done,
    /// It has failed for this reason.
    Failed(String),
    /// Keys were listed.
    Listed {
        /// Their names.
        keys: Vec<Vec<u8>>,
        /// Whether the slots may have further keys.
        has_more: bool,
    },
}

impl TargetEvent {
    /// The event for a reply of `CLUSTER SYNCSLOTS LIST`, unless that is an error.
    #[must_use]
    pub fn from_key_list(reply: &RespValue) -> Option<Self> {
        let RespValue::Array(parts) = reply else { return None };
        let [RespValue::Integer(has_more), RespValue::Array(keys)] = &parts[..] else {
            return None;
        };
        let names = keys.iter().filter_map(|key| match key {
            RespValue::Bulk(name) => Some(name.to_vec()),
            _ => None,
        });
        Some(Self::Listed { keys: names.collect(), has_more: *has_more != 0 })
    }
}

/// A source's `CLUSTER SYNCSLOTS TAKE`.
#[derive(Debug)]
struct TakeRequest {
    id: u64,
    attempt: AttemptId,
    /// Until when it waits for this node to learn of the attempt.
    deadline: Duration,
}

/// Why keys are deleted.
#[derive(Debug)]
enum DeletionPurpose {
    /// To make room for an attempt.
    Take(TakeRequest),
    /// They are leftover. The group's leftover slots last grew at this version of the topology.
    Cleanup(u64),
}

/// What a deletion waits for: the result of the last action that it has queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeletionPhase {
    Closing,
    Listing,
    Deleting { has_more: bool },
    Proposing,
}

/// The deletion of all keys of some slots.
#[derive(Debug)]
struct SlotDeletion {
    purpose: DeletionPurpose,
    slots: SlotSet,
    /// This node's group, and the config epoch at which the node was elected as its primary.
    election: (GroupId, u64),
    phase: DeletionPhase,
}

/// Prepares this node for incoming slots, and deletes leftover keys. See the [module](self).
#[derive(Debug, Default)]
pub struct TargetMachine {
    actions: VecDeque<TargetAction>,
    requests: Vec<TakeRequest>,
    deletion: Option<SlotDeletion>,
    open_attempts: Vec<AttemptId>,
    /// Commands of a closed attempt may still be in progress.
    has_late_writes: bool,
    /// When it next looks for leftover keys.
    cleanup_at: Duration,
    /// The failure that was reported last.
    last_failure: String,
}

impl TargetMachine {
    /// Adds a source's request to prepare for an attempt. A [`TargetAction::Reply`] with this `id`
    /// follows, and the keys may arrive as soon as it is sent.
    pub fn add_request(&mut self, id: u64, attempt: AttemptId, now: Duration) {
        self.requests.push(TakeRequest { id, attempt, deadline: now + VIEW_TIMEOUT });
    }

    /// Takes the next action. Its result must be passed to [`Self::handle`] before the next call.
    pub fn next_action(&mut self) -> TargetAction {
        let sleep = if self.requests.is_empty() { POLL_INTERVAL } else { VIEW_POLL_INTERVAL };
        self.actions.pop_front().unwrap_or(TargetAction::Sleep(sleep))
    }

    /// Handles the result of the last action.
    pub fn handle(&mut self, event: TargetEvent, context: &MigrationContext) {
        match (self.deletion.take(), event) {
            (Some(deletion), TargetEvent::Failed(reason)) => {
                self.actions.retain(|next| !matches!(next, TargetAction::DeleteKeys(_)));
                self.fail(&deletion, reason, context);
            }
            (deletion, _) if !self.actions.is_empty() => self.deletion = deletion,
            (Some(deletion), event) => self.continue_deletion(deletion, event, context),
            (None, _) => self.start_deletion(context),
        }
    }

    /// Starts on a request whose attempt this node knows, or else on leftover keys.
    fn start_deletion(&mut self, context: &MigrationContext) {
        self.close_old_attempts(context);
        let is_due = |request: &TakeRequest| {
            context.find_attempt(request.attempt).is_some() || context.now > request.deadline
        };
        let (purpose, slots) = if let Some(at) = self.requests.iter().position(is_due) {
            let request = self.requests.remove(at);
            match incoming_slots(request.attempt, context) {
                Ok(slots) => (DeletionPurpose::Take(request), slots),
                Err(error) => {
                    let reply = TargetAction::Reply(request.id, Err(error.to_string()));
                    return self.actions.push_back(reply);
                }
            }
        } else if context.now >= self.cleanup_at
            && let Some((slots, version)) = deletable_leftovers(context)
        {
            (DeletionPurpose::Cleanup(version), slots)
        } else {
            return;
        };
        let election = context.election().expect("only a primary has slots to delete");
        if self.has_late_writes {
            self.actions.push_back(TargetAction::AwaitEarlierWrites);
        }
        let deletion = SlotDeletion { purpose, slots, election, phase: DeletionPhase::Closing };
        if self.actions.is_empty() {
            return self.continue_deletion(deletion, TargetEvent::Done, context);
        }
        self.deletion = Some(deletion);
    }

    /// Rejects further keys from attempts that have ended, whose connections may still be open.
    fn close_old_attempts(&mut self, context: &MigrationContext) {
        let is_old = |attempt: &mut AttemptId| context.find_attempt(*attempt).is_none();
        for attempt in self.open_attempts.extract_if(.., is_old) {
            self.actions.push_back(TargetAction::CloseAttempt(attempt));
            self.has_late_writes = true;
        }
    }

    fn continue_deletion(
        &mut self,
        mut deletion: SlotDeletion,
        event: TargetEvent,
        context: &MigrationContext,
    ) {
        if deletion.phase == DeletionPhase::Proposing {
            self.cleanup_at = context.now + POLL_INTERVAL;
            return;
        }
        if context.election() != Some(deletion.election) {
            return self.fail(&deletion, MigrationError::TargetNotPrimary.to_string(), context);
        }
        self.has_late_writes = false;
        let has_more = match (deletion.phase, event) {
            (_, TargetEvent::Listed { keys, has_more }) if !keys.is_empty() => {
                self.actions.extend(set_aside(&keys, context));
                self.actions.push_back(TargetAction::DeleteKeys(keys));
                deletion.phase = DeletionPhase::Deleting { has_more };
                self.deletion = Some(deletion);
                return;
            }
            (_, TargetEvent::Listed { has_more, .. })
            | (DeletionPhase::Deleting { has_more }, _) => has_more,
            _ => true,
        };
        if !has_more {
            return self.finish_deletion(deletion);
        }
        self.actions.push_back(TargetAction::ListKeys(deletion.slots.clone()));
        self.deletion = Some(SlotDeletion { phase: DeletionPhase::Listing, ..deletion });
    }

    fn finish_deletion(&mut self, deletion: SlotDeletion) {
        let ((group, _), slots) = (deletion.election, deletion.slots.clone());
        match deletion.purpose {
            DeletionPurpose::Take(TakeRequest { id, attempt, .. }) => {
                self.open_attempts.push(attempt);
                self.actions.push_back(TargetAction::OpenAttempt(attempt, slots));
                self.actions.push_back(TargetAction::Reply(id, Ok(())));
            }
            DeletionPurpose::Cleanup(leftovers_version) => {
                let entry = TopologyEntry::LeftoversDeleted { group, leftovers_version, slots };
                self.actions.push_back(TargetAction::Propose(entry));
                self.deletion = Some(SlotDeletion { phase: DeletionPhase::Proposing, ..deletion });
            }
        }
    }

    fn fail(&mut self, deletion: &SlotDeletion, reason: String, context: &MigrationContext) {
        if let DeletionPurpose::Take(request) = &deletion.purpose {
            return self.actions.push_back(TargetAction::Reply(request.id, Err(reason)));
        }
        self.cleanup_at = context.now + RETRY_DELAY;
        if self.last_failure != reason {
            self.last_failure.clone_from(&reason);
            self.actions.push_back(TargetAction::ReportFailure(reason));
        }
    }
}

/// The action for those of the keys that exist nowhere else.
fn set_aside(keys: &[Vec<u8>], context: &MigrationContext) -> Option<TargetAction> {
    let view = context.primary_view()?;
    let (_, version) = view.topology.leftover_slots_of(view.me)?;
    let is_taken = |key: &&Vec<u8>| view.topology.was_taken_from(view.me, SlotId::of(key));
    let taken = Vec::from_iter(keys.iter().filter(is_taken).cloned());
    (!taken.is_empty()).then_some(TargetAction::SetAside(taken, version))
}

/// The slots of an attempt, if this node is its target.
fn incoming_slots(
    attempt: AttemptId,
    context: &MigrationContext,
) -> Result<SlotSet, MigrationError> {
    let migration = context.find_attempt(attempt).ok_or(MigrationError::UnknownMigration)?;
    let view = context.primary_view().ok_or(MigrationError::TargetNotPrimary)?;
    let is_target = view.topology.primary_of(migration.target) == Some(view.me);
    is_target.then(|| migration.slots.clone()).ok_or(MigrationError::NotTarget)
}

/// This primary's leftover slots that no attempt is filling, and the version of the topology at
/// which its leftover slots last grew.
fn deletable_leftovers(context: &MigrationContext) -> Option<(SlotSet, u64)> {
    let (view, (group, _)) = (context.primary_view()?, context.election()?);
    let (leftover, version) = view.topology.leftover_slots_of(view.me)?;
    let incoming = view.topology.migrations().filter(|migration| migration.target == group);
    let incoming = incoming.filter(|migration| migration.attempt.is_some());
    let incoming: SlotSet = incoming.flat_map(|migration| migration.slots.iter()).collect();
    let slots = leftover.without(&incoming);
    (!slots.is_empty()).then_some((slots, version))
}
