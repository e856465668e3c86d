//! Lock acquisition: how a command, an `EXEC` or a script locks its keys on all its shards.
//!
//! ```text
//!  try-lock all shards at once ─┬─ all keys are free: they are locked
//!                               └─ a key is taken ─▶ unlock all ─▶ lock the shards in ascending order, waiting
//! ```
//!
//! No command waits while it holds locks on a higher shard, so there is no deadlock.
//!
//! A blocked client that is being served ([`crate::core::blocked::serving`]) already holds locks on
//! some shards. Its command retains these, and try-locks the other shards.
//!
//! If a *busy* script (one that has exceeded `busy-reply-threshold`) holds a key, that shard
//! refuses, and the command locks nothing ([`crate::core::transaction::busy_script`]).
//!
//! `index` identifies the command's *fan-out*, its entry in the table of commands that await other
//! cores. Each request to a shard is a numbered *part* of it.

use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{
    call::DbId,
    dash::HashedKey,
    error::POOL_FULL,
    memory::free_space::{ScriptSpace, WriteSize},
    spec::CommandSpec,
};

use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        cluster::slot_migration::has_frozen_slots,
        rpc::message::{BUSY_PREFIX, REDIRECT_PREFIX, WOULD_BLOCK},
    },
    engine::{
        admission::NO_SPACE_FOR_SCRIPTS,
        locks::KeyHashes,
        request::{
            PeerRequest, RequestContext, RequestId, RequestKind, RequestMeta, RequestSource,
            SlotCheck, internal_request_context,
        },
    },
    origin::{ConnId, CoreId, TurnTime},
    shared::library_guard::LibraryGuard,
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
    /// This many shards are locked, or have a pending lock request.
    InOrder(usize),
    /// All shards have locked their keys.
    Locked,
}

/// A set of keys that are locked together.
#[derive(Debug)]
pub(crate) struct LockedKeys {
    /// The command that the locks are for. If it may write, they are exclusive.
    spec: &'static CommandSpec,
    /// The database in which the shards look for the keys, to read their records from the disk.
    db: DbId,
    /// The source of the command.
    source: RequestSource,
    /// The keys grouped by shard, in ascending shard order.
    pub(crate) shards: Vec<(CoreId, OwnedArgs)>,
    /// Whether all keys of these shards are locked.
    is_all_keys: bool,
    stage: LockStage,
    /// A key that the connection watches has changed (`WATCH`).
    pub(crate) is_watch_dirty: bool,
    /// The error reply if a shard rejects the command now.
    pub(crate) error_reply: Option<Vec<u8>>,
    /// The error is a redirect, because another node has the keys.
    pub(crate) is_redirect: bool,
    /// The error is due to a busy script. Only the shards remaining in the list are locked.
    pub(crate) is_refused_as_busy: bool,
    /// A key whose shard checks, once the keys are locked, that this cluster node serves its slot.
    slot_check_key: Option<(HashedKey, SlotCheck)>,
    /// The estimated writes on each shard, which reserves space for them.
    pub(crate) write_estimates: Vec<(CoreId, WriteSize)>,
    /// What the fullest of the shards allows a script.
    pub(crate) script_space: ScriptSpace,
    /// The function libraries change under these locks.
    pub(crate) library_change: Option<LibraryGuard>,
    /// They must not change until the keys are locked.
    pub(crate) library_pin: Option<LibraryGuard>,
}

impl LockedKeys {
    /// A lock set for these keys, grouped by shard. Nothing is locked yet.
    pub(crate) fn new(spec: &'static CommandSpec, shards: Vec<(CoreId, OwnedArgs)>) -> Self {
        Self {
            spec,
            db: DbId(0),
            source: RequestSource::Client,
            shards,
            is_all_keys: false,
            stage: LockStage::Initial,
            is_watch_dirty: false,
            error_reply: None,
            is_redirect: false,
            is_refused_as_busy: false,
            slot_check_key: None,
            write_estimates: Vec::new(),
            script_space: ScriptSpace::Available,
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
        Self { is_all_keys: true, ..Self::new(spec, shards) }
    }

    /// Whether there are any keys.
    pub(crate) fn has_keys(&self) -> bool {
        self.is_all_keys || self.shards.iter().any(|(_, keys)| !keys.as_args().is_empty())
    }

    /// Records that the keys are locked without requests, exclusively if `writes`. Returns whether
    /// that means all keys of the shards.
    pub(crate) fn mark_locked(&mut self, writes: bool) -> bool {
        assert_eq!(self.spec.writes(), writes, "the unlock matches the lock");
        self.stage = LockStage::Locked;
        self.is_all_keys
    }

    /// Restarts acquisition after the keys were unlocked.
    pub(crate) fn restart(&mut self) {
        (self.stage, self.error_reply, self.is_redirect) = (LockStage::Initial, None, false);
        self.is_refused_as_busy = false;
    }

    /// Like [`Self::restart`], when some shards have already locked their keys.
    pub(crate) fn restart_partial(&mut self) {
        self.restart();
        self.stage = LockStage::Partial;
    }

    /// Switches to ordered, blocking acquisition after a try-lock has failed. Compare
    /// [`Self::restart`].
    pub(crate) fn restart_in_order(&mut self) {
        self.stage = LockStage::InOrder(0);
    }

    fn record_responses(&mut self, responses: &[Vec<u8>]) {
        for response in responses.iter().filter(|response| *response != WOULD_BLOCK) {
            match response.first() {
                None => {}
                Some(b'-') => {
                    if response[1..].starts_with(NO_SPACE_FOR_SCRIPTS.as_bytes()) {
                        self.script_space = ScriptSpace::Exceeded;
                    } else if response[1..].starts_with(POOL_FULL.as_bytes()) {
                        self.script_space = self.script_space.max(ScriptSpace::Full);
                    }
                    self.error_reply = Some(response.clone());
                }
                Some(&REDIRECT_PREFIX) => {
                    (self.error_reply, self.is_redirect) = (Some(response[1..].to_vec()), true);
                }
                Some(&BUSY_PREFIX) => {
                    (self.error_reply, self.is_refused_as_busy) =
                        (Some(response[1..].to_vec()), true);
                }
                Some(_) => self.is_watch_dirty = true,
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
        locks.slot_check_key = Some((key.hashed, slot_check));
        if locks.is_all_keys {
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
        responses: &[Vec<u8>],
        now: TurnTime,
    ) -> bool {
        locks.record_responses(responses);
        let conn = self.ongoing.fan_outs[index as usize].conn;
        let meta = &self.ongoing.fan_outs[index as usize].meta;
        (locks.db, locks.source) = (meta.db, meta.source);
        match locks.stage {
            LockStage::Locked => return true,
            LockStage::Partial => {
                locks.stage = LockStage::TriedAll;
                return !self.lock_missing(index, locks, responses, now);
            }
            LockStage::InOrder(requested) if locks.is_refused_as_busy => {
                locks.shards.truncate(requested - 1);
                locks.stage = LockStage::Locked;
                return true;
            }
            LockStage::Initial
                if locks.library_change.is_some() && self.shared.library_guards.has_pins() =>
            {
                self.ongoing.parked.add_command(WakeOn::NextTick, index);
                return false;
            }
            // A single shard cannot deadlock, so skip the try-lock.
            LockStage::Initial if locks.shards.len() < 2 => locks.restart_in_order(),
            LockStage::Initial => {
                let kind =
                    if locks.is_all_keys { RequestKind::TryLockAll } else { RequestKind::TryLock };
                self.expect_responses(index, locks.shards.len());
                for (part, (core, keys)) in locks.shards.iter().enumerate() {
                    let request = lock_request(locks, *core, keys, now);
                    self.request_part(*core, index, part, conn, kind, &request);
                }
                locks.stage = LockStage::TriedAll;
                return false;
            }
            LockStage::TriedAll if responses.iter().any(|response| response == WOULD_BLOCK) => {
                self.release_acquired_locks(locks, responses, conn, now);
                locks.stage = LockStage::AwaitsSlot;
            }
            LockStage::TriedAll => locks.stage = LockStage::Locked,
            LockStage::AwaitsSlot | LockStage::InOrder(_) => {}
        }
        if locks.stage == LockStage::AwaitsSlot {
            // The migration's barrier may have passed while this command held no lock.
            if locks.slot_check_key.is_some_and(|(key, _)| self.is_slot_frozen(key.slot)) {
                self.ongoing.parked.add_command(WakeOn::NextTick, index);
                return false;
            }
            locks.restart_in_order();
        }
        let LockStage::InOrder(locked) = locks.stage else { return true };
        let Some((core, keys)) = locks.shards.get(locked) else {
            locks.stage = LockStage::Locked;
            return true;
        };
        let kind = if locks.is_all_keys { RequestKind::LockAll } else { RequestKind::Lock };
        self.expect_responses(index, 1);
        let request = lock_request(locks, *core, keys, now);
        self.request_part(*core, index, 0, conn, kind, &request);
        locks.stage = LockStage::InOrder(locked + 1);
        false
    }

    /// Whether a request has to wait for locked keys or for space.
    #[inline]
    pub(crate) fn must_request_wait(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) -> bool {
        let is_blocked = !self.engine.locks.is_empty() && {
            // The lock may be the barrier that precedes a change of owner or follows a demotion.
            if request.kind.locks_all()
                && (has_frozen_slots(self) || !self.config.replica.primary.is_empty())
            {
                self.engine.locks.prioritize_writers();
            }
            let (writes, client) = (request.meta.spec.writes(), (from, request.conn));
            self.engine.locks.must_wait(
                request.kind,
                writes,
                client,
                self.engine.request_key_hashes(request.kind, context),
            )
        };
        let (write_size, source) = (request.meta.write_estimate, request.meta.source);
        is_blocked
            || write_size.bytes > 0 && self.waits_for_admission(write_size, source, context.now)
    }

    /// Try-locks the shards that these responses show as not locked. Returns whether there were
    /// any.
    fn lock_missing(
        &mut self,
        index: u32,
        locks: &LockedKeys,
        responses: &[Vec<u8>],
        now: TurnTime,
    ) -> bool {
        let is_missing = |part: &usize| responses[*part] == WOULD_BLOCK;
        let missing: Vec<usize> = (0..responses.len()).filter(is_missing).collect();
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.responses = responses.to_vec();
        fan_out.pending_responses = missing.len() as u32;
        let conn = fan_out.conn;
        for part in &missing {
            let (core, keys) = &locks.shards[*part];
            let context = lock_request(locks, *core, keys, now);
            let kind = RequestKind::TryLock;
            self.request_part(*core, index, *part, conn, kind, &context);
        }
        !missing.is_empty()
    }

    /// Locks keys of this shard directly. They must be available.
    pub(crate) fn lock_locally(&mut self, mut locks: LockedKeys) -> LockedKeys {
        let writes = locks.spec.writes();
        if writes {
            self.engine.reserve_for_transaction(None);
        }
        if locks.is_all_keys {
            self.engine.locks.lock_all_keys(writes);
        } else {
            let keys = locks.shards.iter().flat_map(|(_, keys)| keys.as_args().iter());
            let hashes: KeyHashes = keys.map(|key| self.hash_key(key).hashed.hash.raw()).collect();
            self.engine.locks.lock(writes, &hashes);
        }
        locks.stage = LockStage::Locked;
        locks
    }

    /// Unlocks the keys on all shards, each of which must hold its locks.
    pub(crate) fn release_locks(&mut self, locks: &LockedKeys, conn: ConnId, now: TurnTime) {
        // Readers propagate too: the deletion of each expired key that they find.
        self.engine.propagate_transaction_end(conn);
        locks
            .shards
            .iter()
            .for_each(|(core, keys)| self.unlock_shard(*core, locks, keys, conn, now));
        self.engine.transactions.remove_transaction(conn);
    }

    /// Unlocks only the shards that these responses show as locked.
    pub(crate) fn release_acquired_locks(
        &mut self,
        locks: &LockedKeys,
        responses: &[Vec<u8>],
        conn: ConnId,
        now: TurnTime,
    ) {
        let locked =
            locks.shards.iter().zip(responses).filter(|(_, response)| *response != WOULD_BLOCK);
        locked.for_each(|((core, keys), _)| self.unlock_shard(*core, locks, keys, conn, now));
    }

    /// Notifies the shards that the script holding these locks is busy.
    pub(crate) fn notify_shards_of_busy_script(
        &mut self,
        locks: &LockedKeys,
        conn: ConnId,
        now: TurnTime,
    ) {
        let kind =
            if locks.is_all_keys { RequestKind::ScriptBusyAll } else { RequestKind::ScriptBusy };
        for (core, keys) in &locks.shards {
            let request_id = RequestId::Reply { conn, request: 0 };
            self.send_request(
                *core,
                request_id,
                conn,
                kind,
                &lock_request(locks, *core, keys, now),
            );
        }
    }

    /// Unlocks keys on one shard.
    pub(crate) fn unlock_shard(
        &mut self,
        to: CoreId,
        locks: &LockedKeys,
        keys: &OwnedArgs,
        conn: ConnId,
        now: TurnTime,
    ) {
        let kind = if locks.is_all_keys { RequestKind::UnlockAll } else { RequestKind::Unlock };
        self.peers.links[to.index()].unlocks_sent.count(conn);
        self.send_request(
            to,
            RequestId::Reply { conn, request: 0 },
            conn,
            kind,
            &lock_request(locks, to, keys, now),
        );
    }
}

/// Sums the write estimates by shard.
pub(crate) fn sum_by_shard(
    parts: impl Iterator<Item = (CoreId, WriteSize)>,
) -> Vec<(CoreId, WriteSize)> {
    let mut written: Vec<(CoreId, WriteSize)> = Vec::new();
    for (core, part) in parts {
        match written.iter_mut().find(|(other, _)| *other == core) {
            Some((_, sum)) => sum.add(part),
            None => written.push((core, part)),
        }
    }
    written
}

fn lock_request<'k>(
    locks: &LockedKeys,
    to: CoreId,
    keys: &'k OwnedArgs,
    now: TurnTime,
) -> RequestContext<'k> {
    let context = internal_request_context(locks.spec, keys.as_args(), locks.db, Protocol::Resp2);
    let (first_key, slot_check) = locks.slot_check_key.unzip();
    let write_estimate = locks.write_estimates.iter().find(|(core, _)| *core == to);
    let write_estimate =
        write_estimate.map_or(WriteSize::default(), |(_, write_estimate)| *write_estimate);
    let meta = RequestMeta {
        first_key,
        slot_check: slot_check.unwrap_or_default(),
        write_estimate,
        source: locks.source,
        ..context.meta
    };
    RequestContext { now, meta, ..context }
}
