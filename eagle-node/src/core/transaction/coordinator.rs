//! The coordinator drives a transaction through its stages, on its client's core.
//!
//! ```text
//!  lock the keys ─▶ do the work ─▶ prepare on all shards ─▶ unlock ─▶ reply
//!  (locks::acquire)                (commit, if it has written)
//! ```
//!
//! There are three kinds of work:
//!
//! | work | what runs | where |
//! | --- | --- | --- |
//! | a multi-step command | one command as an async function: `RENAME`, `SMOVE`, `FLUSHALL` | `function` |
//! | parts | pipelined commands of which each shard does a part: `MSET`, `MGET` | `per_shard` |
//! | requests | a session's commands for an `EXEC` or a script | `multi` |
//!
//! The work holds the locks while it runs, and finally passes them to `Core::commit_transaction`.
//! No other client sees the keys meanwhile. After a crash, either all writes are present or none
//! ([`crate::core::transaction::commit`]). A session that has written on no other shard awaits no
//! response, so it unlocks immediately.
//!
//! Parts are not an async function because they take a single step. Their prepare travels in the
//! same message as the writes, and a function would cost each `MSET` an extra round trip.

mod commands;
pub(crate) mod everywhere;
pub(crate) mod function;
mod reservation;
mod running;
mod waiting;

use ahash::AHashSet;
use eagle_resp::OwnedArgs;

use self::function::Function;
use crate::{
    core::{
        Core,
        locks::acquire::LockedKeys,
        transaction::{
            fan_out::{Failure, FanOut, FanOutKind},
            per_shard::PerShard,
        },
    },
    origin::{CoreId, Now},
};

/// A transaction that this core coordinates.
#[derive(Debug)]
pub(crate) struct Coordination {
    pub(super) locks: LockedKeys,
    /// It is nested in an `EXEC` or a script, which locks, commits and unlocks for it.
    pub(crate) is_within: bool,
    /// It may write on several shards, so its writes need two-phase commit.
    pub(super) is_two_phase: bool,
    pub(super) stage: TransactionStage,
    pub(super) work: Work,
}

/// The stage of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransactionStage {
    /// The keys are being locked.
    Locking,
    /// The work awaits responses.
    Running,
    /// The keys are unlocked, and the client is blocked until one of them has data.
    Waiting,
    /// The shards perform the last writes and prepare.
    Preparing,
}

/// The work that a transaction does while its keys are locked.
#[derive(Debug)]
pub(super) enum Work {
    Function(Function),
    Parts(PerShard),
    /// The session holds the requests.
    Requests,
}

impl Coordination {
    /// A transaction that has locked nothing yet.
    pub(super) fn new(locks: LockedKeys, is_two_phase: bool, work: Work) -> Box<Self> {
        let stage = TransactionStage::Locking;
        Box::new(Self { locks, is_within: false, is_two_phase, stage, work })
    }

    /// Whether the next step is another slice of work on one shard, which only starts at the end of
    /// the turn.
    pub(crate) fn is_slicing(&self) -> bool {
        matches!(&self.work, Work::Function(function) if function.is_slicing())
    }
}

impl Core {
    /// Advances a transaction, once all the responses that it awaits have arrived.
    pub(super) fn coordinate(&mut self, index: u32, now: Now) {
        let mut this = self.take_coordination(index);
        let responses = std::mem::take(&mut self.ongoing.fan_outs[index as usize].parts);
        match (this.stage, &this.work) {
            (TransactionStage::Locking, _) => {
                if this.is_within || self.lock(index, &mut this.locks, &responses, now) {
                    self.begin_work(index, this, now);
                } else {
                    self.await_responses(index, this);
                }
            }
            (TransactionStage::Running, Work::Function(_)) => {
                self.run_function(index, this, responses, now);
            }
            (TransactionStage::Running, _) => self.has_read(index, this, now),
            (TransactionStage::Waiting, _) => self.try_again(index, this, responses, now),
            (TransactionStage::Preparing, _) => self.conclude(index, *this, now),
        }
    }

    /// Starts the work once the keys are locked, or locking has returned an error.
    fn begin_work(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        this.stage = TransactionStage::Running;
        if this.is_two_phase && !this.is_within {
            self.begin_transaction(self.ongoing.fan_outs[index as usize].conn);
        }
        match this.work {
            Work::Function(_) => self.begin_function(index, this, now),
            Work::Parts(_) => self.send_parts(index, this, now),
            Work::Requests => self.begin_requests(index, this.locks, now),
        }
    }

    /// Prepares the shards that have written, once the work is done or its last requests are sent.
    pub(super) fn commit_transaction(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        if !this.is_within {
            self.prepare_transaction(index);
        }
        if self.ongoing.fan_outs[index as usize].awaited == 0 {
            return self.conclude(index, *this, now);
        }
        this.stage = TransactionStage::Preparing;
        self.await_responses(index, this);
    }

    /// Unlocks the keys and replies, once all shards have prepared or some have failed.
    fn conclude(&mut self, index: u32, this: Coordination, now: Now) {
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        let FanOut { conn, failed, .. } = fan_out;
        if !this.is_within {
            if failed == Some(Failure::NotDurable) {
                self.abort_transaction(conn);
            }
            self.unlock(&this.locks, conn, now);
        }
        match this.work {
            Work::Function(function) => self.reply_to_function(fan_out, function, now),
            Work::Parts(batch) => self.reply_to_parts(&fan_out, &batch, now),
            Work::Requests => self.reply_to_requests(&fan_out, now),
        }
    }

    /// Stores a transaction in its fan-out until it resumes.
    pub(super) fn await_responses(&mut self, index: u32, this: Box<Coordination>) {
        self.ongoing.fan_outs[index as usize].kind = FanOutKind::Coordinated(this);
    }

    fn take_coordination(&mut self, index: u32) -> Box<Coordination> {
        let kind = &mut self.ongoing.fan_outs[index as usize].kind;
        match std::mem::replace(kind, FanOutKind::Reports) {
            FanOutKind::Coordinated(this) => this,
            other => unreachable!("it is a transaction: {other:?}"),
        }
    }

    /// Groups keys by shard, in ascending shard order and without duplicates.
    pub(crate) fn by_shard<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Vec<(CoreId, OwnedArgs)> {
        let mut shards: Vec<(CoreId, OwnedArgs)> = Vec::new();
        let mut seen: AHashSet<&[u8]> = AHashSet::new();
        for key in keys.filter(|key| seen.insert(key)) {
            let owner = self.owner(&self.key(key));
            let place = shards.iter().position(|(core, _)| *core == owner).unwrap_or_else(|| {
                shards.push((owner, OwnedArgs::default()));
                shards.len() - 1
            });
            shards[place].1.push(key);
        }
        shards.sort_by_key(|(core, _)| *core);
        shards
    }
}
