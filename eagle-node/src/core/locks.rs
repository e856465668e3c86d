//! Lock acquisition: how a command, an `EXEC` or a script locks its keys on all its shards.
//!
//! ```text
//!  try-lock all shards at once ─┬─ all keys are free: they are locked
//!                               └─ a key is taken ─▶ unlock all ─▶ lock the shards in ascending order, waiting
//! ```
//!
//! No command waits while it holds locks on a higher shard, so there is no deadlock.
//!
//! A reader of all keys does not hold locks while it waits for a sliced write. It unlocks what it
//! has, waits for that shard alone, and then try-locks the others. A writer cannot do that, because
//! the barrier of a demotion could pass it.
//!
//! A woken client (`core::blocked::serving`) is the exception: it keeps the locks of the shards
//! that woke it, so that no later command takes its item. A deadlock needs another holder of locks
//! to wait on such a shard. The shard reports that, and the client gives up what is out of order.
//!
//! If a *busy* script (one that has exceeded `busy-reply-threshold`) holds a key, that shard
//! refuses, and the command locks nothing ([`crate::core::transaction::busy_script`]).
//!
//! `index` identifies the command's *fan-out*, its entry in the table of commands that await other
//! cores. Each request to a shard is a numbered *part* of it.

use eagle_resp::{ArgRange, Args, OwnedArgs};
use eagle_shard::{
    dash::KeyHash,
    memory::{admission::WriteRefusal, write_size::WriteSize},
    spec::CommandSpec,
};
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        cluster::slot_migration::has_frozen_slots,
        connection::Session,
        rpc::{
            merge::encode_error,
            message::{
                BUSY_PREFIX, DIRTY_WATCH_PREFIX, REDIRECT_PREFIX, REFUSAL_PREFIX, WOULD_BLOCK,
            },
        },
    },
    engine::{
        ShardEngine,
        request::{
            LockRange, PeerRequest, RequestContext, RequestId, RequestKind, RequestMeta, SlotCheck,
        },
    },
    origin::{ClientId, ConnId, CoreId, NO_CLIENT, TurnTime},
    shared::holds::{pin_count::PinGuard, sliced_writes::YIELDS_MAX},
};

/// The progress of lock acquisition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LockStage {
    /// No lock has been requested.
    #[default]
    Initial,
    /// Some shards are locked, and the others have not been tried.
    Partial,
    /// Try-locks were sent to all shards at once.
    TriedAll,
    /// A try-lock has failed while the keys' slot was frozen for its migration.
    AwaitsSlot,
    /// Only the shard at this position is requested, because it has a sliced write.
    Alone(usize),
    /// This many shards are locked, or have a pending lock request.
    InOrder(usize),
}

/// A set of keys that are locked together.
#[derive(Debug)]
pub(crate) struct LockedKeys {
    /// That of the lock requests. If its command may write, the locks are exclusive. The shard of
    /// its first key, if it has one, checks that this cluster node serves that slot.
    pub(crate) meta: RequestMeta,
    /// The keys grouped by shard, in ascending shard order.
    pub(crate) shards: Vec<(CoreId, OwnedArgs)>,
    /// Whether these keys are locked, or all keys of these shards.
    pub(crate) range: LockRange,
    stage: LockStage,
    /// The positions of the shards that have woken its client, and whose locks it still holds.
    woken_by: Vec<usize>,
    /// One of them has reported that a deadlock is possible.
    pub(crate) is_contended: bool,
    /// The rest of `shards`, which a busy script has kept it from locking.
    unlocked: Vec<(CoreId, OwnedArgs)>,
    /// How often it has waited for one shard alone.
    yields: u8,
    /// A key that the connection watches has changed (`WATCH`).
    pub(crate) is_watch_dirty: bool,
    /// The error reply if a shard rejects the command now.
    pub(crate) error_reply: Option<Vec<u8>>,
    /// The error is a redirect, because another node has the keys.
    pub(crate) is_redirect: bool,
    /// The error is due to a busy script. Only the shards remaining in the list are locked.
    pub(crate) is_refused_as_busy: bool,
    /// The estimated writes on each shard, which reserves space for them.
    pub(crate) write_estimates: Vec<(CoreId, WriteSize)>,
    /// Why a shard takes no writes, and why a script must not begin to write.
    refusal: Option<WriteRefusal>,
    pub(crate) script_refusal: Option<WriteRefusal>,
    /// The function libraries change under these locks.
    pub(crate) library_change: Option<PinGuard>,
    /// They must not change until the keys are locked.
    pub(crate) library_pin: Option<PinGuard>,
}

impl LockedKeys {
    /// A lock set for these keys, grouped by shard. Nothing is locked yet.
    pub(crate) fn new(spec: &'static CommandSpec, shards: Vec<(CoreId, OwnedArgs)>) -> Self {
        Self {
            meta: RequestMeta::internal(spec),
            shards,
            range: LockRange::Keys,
            stage: LockStage::Initial,
            woken_by: Vec::new(),
            is_contended: false,
            unlocked: Vec::new(),
            yields: 0,
            is_watch_dirty: false,
            error_reply: None,
            is_redirect: false,
            is_refused_as_busy: false,
            write_estimates: Vec::new(),
            refusal: None,
            script_refusal: None,
            library_change: None,
            library_pin: None,
        }
    }

    /// A lock set for all keys of all shards. Nothing is locked yet.
    pub(crate) fn all_keys(spec: &'static CommandSpec, cores: u16) -> Self {
        Self::whole_shards(spec, (0..cores).map(CoreId))
    }

    /// A lock set for all keys of these shards, which must be in ascending order. Nothing is locked
    /// yet.
    pub(crate) fn whole_shards(
        spec: &'static CommandSpec,
        shards: impl IntoIterator<Item = CoreId>,
    ) -> Self {
        let shards = shards.into_iter().map(|core| (core, OwnedArgs::default())).collect();
        Self { range: LockRange::Shard, ..Self::new(spec, shards) }
    }

    /// Whether there are any keys.
    pub(crate) fn has_keys(&self) -> bool {
        self.range == LockRange::Shard
            || self.shards.iter().any(|(_, keys)| !keys.as_args().is_empty())
    }

    /// Locks the keys of its `nth` shard without a request. They must be available.
    pub(crate) fn grant(&self, client: ClientId, nth: usize, engine: &mut ShardEngine) {
        engine.grant_locks(client, RequestKind::Lock(self.range), &self.request(nth));
    }

    /// The lock request for its `nth` shard.
    fn request(&self, nth: usize) -> RequestContext<'_> {
        let (to, keys) = &self.shards[nth];
        let write_estimate = write_size_on(&self.write_estimates, *to);
        RequestMeta { write_estimate, ..self.meta }.with_args(keys.as_args(), TurnTime::default())
    }

    /// Restarts acquisition after the keys were unlocked.
    pub(crate) fn restart(&mut self) {
        self.shards.append(&mut self.unlocked);
        self.woken_by.clear();
        (self.stage, self.error_reply, self.is_redirect) = (LockStage::Initial, None, false);
        (self.is_refused_as_busy, self.refusal, self.script_refusal) = (false, None, None);
    }

    /// Like [`Self::restart`], for all keys of all shards. The names remain for the slot check.
    pub(crate) fn restart_with_all_keys(&mut self, cores: u16) {
        self.restart();
        let all = Self::all_keys(self.meta.spec, cores).shards;
        for (core, keys) in std::mem::replace(&mut self.shards, all) {
            self.shards[core.index()].1 = keys;
        }
        self.range = LockRange::Shard;
    }

    /// Like [`Self::restart`], when these responses may show shards as locked.
    pub(crate) fn restart_woken(&mut self, responses: &[Vec<u8>]) {
        self.restart();
        self.woken_by.extend((0..responses.len()).filter(|nth| responses[*nth] != WOULD_BLOCK));
        if !self.woken_by.is_empty() {
            self.stage = LockStage::Partial;
        }
    }

    /// Switches to ordered, blocking acquisition after a try-lock has failed. Compare
    /// [`Self::restart`].
    pub(crate) fn restart_in_order(&mut self) {
        self.stage = LockStage::InOrder(0);
    }

    /// Whether it was acquired by requests that wait, instead of try-locks.
    pub(crate) fn may_have_waited(&self) -> bool {
        matches!(self.stage, LockStage::InOrder(_))
    }

    /// Records a reason why the transaction must not write.
    pub(crate) fn refuse(&mut self, refusal: WriteRefusal) {
        let refusal = Some(refusal);
        self.refusal = self.refusal.max(refusal);
        self.script_refusal = self.script_refusal.max(refusal.filter(|it| it.stops_script(true)));
        if !self.is_redirect {
            self.error_reply = self.refusal.map(|refusal| encode_error(refusal.line()));
        }
    }

    fn record_responses(&mut self, responses: &[Vec<u8>]) {
        for response in responses.iter().filter(|response| *response != WOULD_BLOCK) {
            let is_watch_dirty = response.first() == Some(&DIRTY_WATCH_PREFIX);
            self.is_watch_dirty |= is_watch_dirty;
            let response = &response[usize::from(is_watch_dirty)..];
            match response.first() {
                Some(b'-') => self.error_reply = Some(response.to_vec()),
                Some(&REFUSAL_PREFIX) => self.refuse(WriteRefusal::ALL[usize::from(response[1])]),
                Some(&REDIRECT_PREFIX) => {
                    (self.error_reply, self.is_redirect) = (Some(response[1..].to_vec()), true);
                }
                Some(&BUSY_PREFIX) => {
                    (self.error_reply, self.is_refused_as_busy) =
                        (Some(response[1..].to_vec()), true);
                }
                _ => {}
            }
        }
    }
}

impl Core {
    /// Has the keys' shard check, once they are locked, that the node serves their slot. They are
    /// all in the same slot.
    pub(crate) fn check_slot_when_locked(
        &self,
        locks: &mut LockedKeys,
        keys: Args<'_>,
        slot_check: SlotCheck,
    ) {
        let Some(first) = keys.get(0).filter(|_| slot_check != SlotCheck::Unchecked) else {
            return;
        };
        let key = self.hash_key(first);
        (locks.meta.first_key, locks.meta.slot_check) = (Some(key.hashed), slot_check);
        if locks.range == LockRange::Shard {
            let owner = self.owning_core(&key);
            let shard = locks.shards.iter_mut().find(|(core, _)| *core == owner);
            shard.expect("all shards are held").1 = keys.into();
        }
    }

    /// Processes the responses to the last lock requests, and requests the missing locks. Returns
    /// true once all keys are locked, or cannot be.
    pub(crate) fn acquire_locks(
        &mut self,
        index: u32,
        locks: &mut LockedKeys,
        now: TurnTime,
    ) -> bool {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let (conn, mut responses) = (fan_out.conn, std::mem::take(&mut fan_out.responses));
        (locks.meta.db, locks.meta.source) = (fan_out.meta.db, fan_out.meta.source);
        locks.record_responses(&responses);
        if let LockStage::Alone(nth) = locks.stage {
            if locks.is_refused_as_busy {
                locks.shards.clear();
                return true;
            }
            responses.resize(locks.shards.len(), WOULD_BLOCK.to_vec());
            responses.swap(0, nth);
        }
        let has_conflict = responses.iter().any(|response| response == WOULD_BLOCK);
        if locks.stage == LockStage::TriedAll {
            self.hold.load.count_try_lock(has_conflict);
        }
        match locks.stage {
            LockStage::InOrder(requested) if locks.is_refused_as_busy => {
                self.release_unordered_locks(locks, conn);
                locks.unlocked = locks.shards.split_off(requested - 1);
                return true;
            }
            LockStage::Initial
                if locks.library_change.is_some() && self.shared.library_guards.has_pins()
                    || self.awaits_frozen_slot(locks) =>
            {
                self.retry_command_soon(index, now);
                return false;
            }
            // A single shard cannot deadlock, so skip the try-lock.
            LockStage::Initial if locks.shards.len() < 2 => locks.restart_in_order(),
            LockStage::Initial | LockStage::Partial | LockStage::Alone(_) => {
                let is_missing =
                    |nth: &usize| responses.get(*nth).is_none_or(|it| it == WOULD_BLOCK);
                let missing: SmallVec<_, 8> = (0..locks.shards.len()).filter(is_missing).collect();
                responses.resize(locks.shards.len(), Vec::new());
                let fan_out = &mut self.ongoing.fan_outs[index as usize];
                (fan_out.responses, fan_out.pending_responses) = (responses, missing.len() as u32);
                for &nth in &missing {
                    let (to, kind) = (locks.shards[nth].0, RequestKind::TryLock(locks.range));
                    self.request_part(to, index, nth, conn, kind, &locks.request(nth));
                }
                locks.stage = LockStage::TriedAll;
                return missing.is_empty();
            }
            LockStage::TriedAll if has_conflict => {
                locks.woken_by.iter().for_each(|nth| responses[*nth] = WOULD_BLOCK.to_vec());
                self.release_acquired_locks(locks, &responses, conn);
                if locks.woken_by.is_empty() {
                    locks.restart();
                }
                locks.stage = LockStage::AwaitsSlot;
            }
            LockStage::TriedAll | LockStage::AwaitsSlot | LockStage::InOrder(_) => {}
        }
        if locks.stage == LockStage::AwaitsSlot {
            if self.awaits_frozen_slot(locks) {
                self.retry_command_soon(index, now);
                return false;
            }
            locks.restart_in_order();
        }
        self.lock_next_shard(index, locks, conn)
    }

    /// Whether a command that holds no lock must not request one yet. The barrier of its slot's
    /// migration may have passed since its dispatch, and the target would not get its writes.
    fn awaits_frozen_slot(&self, locks: &LockedKeys) -> bool {
        locks.meta.first_key.is_some_and(|key| self.is_slot_frozen(key.slot))
    }

    /// Requests the next lock of an ordered acquisition. Returns true if there is none.
    fn lock_next_shard(&mut self, index: u32, locks: &mut LockedKeys, conn: ConnId) -> bool {
        let LockStage::InOrder(locked) = locks.stage else { return true };
        let is_missing = |nth: &usize| !locks.woken_by.contains(nth);
        let Some(mut nth) = (locked..locks.shards.len()).find(is_missing) else {
            locks.woken_by.clear();
            return true;
        };
        locks.stage = LockStage::InOrder(nth + 1);
        self.release_unordered_locks(locks, conn);
        let mut holds_locks = nth > 0 || !locks.woken_by.is_empty();
        if let Some(slow) = self.shard_to_await_alone(locks, nth, conn) {
            (0..locked).for_each(|held| self.unlock_shard(locks, held, conn));
            locks.restart();
            holds_locks = false;
            (nth, locks.stage, locks.yields) = (slow, LockStage::Alone(slow), locks.yields + 1);
        }
        self.expect_responses(index, 1);
        let (to, kind) = (locks.shards[nth].0, RequestKind::Lock(locks.range));
        let mut request = locks.request(nth);
        request.meta.holds_locks = holds_locks;
        self.request_part(to, index, 0, conn, kind, &request);
        false
    }

    /// If a deadlock is possible, unlocks the shards above that which a woken client waits for.
    pub(crate) fn release_unordered_locks(&mut self, locks: &mut LockedKeys, conn: ConnId) {
        if let LockStage::InOrder(requested) = locks.stage
            && (locks.is_contended || locks.is_refused_as_busy)
        {
            locks.meta.locks_again = true;
            while let Some(nth) = locks.woken_by.pop_if(|nth| *nth >= requested) {
                self.unlock_shard(locks, nth, conn);
            }
            locks.meta.locks_again = false;
        }
    }

    /// For a reader of all keys: the first of its shards from `next` on that has a sliced write.
    fn shard_to_await_alone(&self, locks: &LockedKeys, next: usize, conn: ConnId) -> Option<usize> {
        // The node's own connections send barriers, which keep their place.
        let may_yield = locks.range == LockRange::Shard
            && !locks.meta.spec.writes()
            && (locks.meta.source.is_client() || conn == NO_CLIENT)
            && locks.yields < YIELDS_MAX;
        let writes = may_yield.then(|| self.shared.sliced_writes(self.cores))?;
        let is_slow = |nth: &usize| writes[locks.shards[*nth].0.index()].is_running();
        // It waits for its first shard without locks anyway.
        (next..locks.shards.len()).find(is_slow).filter(|nth| *nth > 0)
    }

    /// Whether a request has to wait for locked keys.
    #[inline]
    pub(crate) fn must_request_wait(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) -> bool {
        self.engine.locks.may_block(request.meta.spec.writes()) && {
            // The lock may be the barrier that precedes a change of owner or follows a demotion.
            if request.kind.locks_all()
                && (has_frozen_slots(self) || !self.config.replica.primary.is_empty())
            {
                self.engine.locks.prioritize_writers();
            }
            let (writes, client) = (request.meta.spec.writes(), (from, request.conn));
            // A shipped transaction locks its keys if it yields, so it must overtake no writer.
            let kind = if request.shipped.is_some() {
                RequestKind::Lock(LockRange::Keys)
            } else {
                request.kind
            };
            self.engine.locks.must_wait(
                kind,
                writes,
                client,
                self.engine.request_key_hashes(request.kind, context),
            )
        }
    }

    /// Unlocks the keys on all shards, each of which must hold its locks.
    pub(crate) fn release_locks(&mut self, locks: &LockedKeys, conn: ConnId) {
        // Readers propagate too, for example a `PUBLISH`.
        self.engine.propagate_transaction_end(conn);
        (0..locks.shards.len()).for_each(|nth| self.unlock_shard(locks, nth, conn));
        self.engine.stop_coordinating(conn);
        self.engine.publication_gates.end_transaction(conn);
    }

    /// Unlocks only the shards that these responses show as locked.
    pub(crate) fn release_acquired_locks(
        &mut self,
        locks: &LockedKeys,
        responses: &[Vec<u8>],
        conn: ConnId,
    ) {
        let locked = (0..responses.len()).filter(|nth| responses[*nth] != WOULD_BLOCK);
        locked.for_each(|nth| self.unlock_shard(locks, nth, conn));
    }

    /// Unlocks keys on one shard.
    fn unlock_shard(&mut self, locks: &LockedKeys, nth: usize, conn: ConnId) {
        let ((to, keys), seed) = (&locks.shards[nth], self.hash_seed);
        let hashes: SmallVec<_, 8> =
            keys.as_args().iter().map(|key| KeyHash::of(seed, key).raw().to_ne_bytes()).collect();
        self.send_unlock(*to, conn, locks, hashes.as_flattened());
    }

    /// Unlocks the keys whose hashes are in these bytes, or the whole shard.
    pub(crate) fn send_unlock(
        &mut self,
        to: CoreId,
        conn: ConnId,
        locks: &LockedKeys,
        keys: &[u8],
    ) {
        let all = [ArgRange { start: 0, end: keys.len() as u32 }];
        let request = locks.meta.with_args(Args::new(keys, &all), TurnTime::default());
        self.peers.links[to.index()].unlocks_sent.count(conn);
        let id = RequestId::Reply { conn, request: 0 };
        self.send_request(to, id, conn, RequestKind::Unlock(locks.range), &request);
    }

    /// Notifies the shards on which a connection's script holds locks that it is busy.
    pub(crate) fn announce_busy_script(&mut self, conn: ConnId) {
        let Some(locks) = self.sessions.get(conn).and_then(Session::locks) else { return };
        let (id, kind) =
            (RequestId::Reply { conn, request: 0 }, RequestKind::ScriptBusy(locks.range));
        for (nth, (to, _)) in locks.shards.iter().enumerate() {
            self.peers.links[to.index()].outbox.add_request(id, conn, kind, &locks.request(nth));
        }
    }
}

/// The response of a shard that has locked the keys, but takes no writes.
pub(crate) fn refusal_response(refusal: WriteRefusal) -> Vec<u8> {
    vec![REFUSAL_PREFIX, refusal as u8]
}

/// The sum of the estimated writes on one shard.
pub(crate) fn write_size_on(estimates: &[(CoreId, WriteSize)], id: CoreId) -> WriteSize {
    let mut sum = WriteSize::default();
    estimates.iter().filter(|(core, _)| *core == id).for_each(|(_, size)| sum.add(*size));
    sum
}
