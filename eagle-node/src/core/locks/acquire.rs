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
//! If a busy script holds a key, that shard refuses, and the command locks nothing
//! ([`crate::core::transaction::busy_script`]).

use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{call::DbId, dash::Hashed, memory::free_space::PartBytes, spec::Spec};

use crate::{
    core::{
        Core,
        cluster::redirect::SlotCheck,
        dispatch::context::{RequestContext, Terms},
        locks::table::Hashes,
        rpc::message::{BUSY, PeerRequest, REDIRECT, REFUSED, RequestId, RequestKind},
        transaction::fan_out::node_context,
    },
    origin::{ConnId, CoreId, Now},
};

/// The progress of lock acquisition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LockStage {
    /// No lock has been requested.
    #[default]
    Begins,
    /// Some shards are locked, and the others have not been tried.
    InPart,
    /// Try-locks were sent to all shards at once.
    AtOnce,
    /// This many shards are locked, or have a pending lock request.
    InOrder(usize),
    /// All shards have locked their keys.
    Locked,
}

/// A set of keys that are locked together.
#[derive(Debug)]
pub(crate) struct LockedKeys {
    /// The command that the locks are for. If it may write, they are exclusive.
    spec: &'static Spec,
    /// The keys grouped by shard, in ascending shard order.
    pub(crate) shards: Vec<(CoreId, OwnedArgs)>,
    /// Whether all keys of these shards are locked.
    is_everything: bool,
    stage: LockStage,
    /// A key that the connection watches has changed (`WATCH`).
    pub(crate) is_late: bool,
    /// The error reply if a shard rejects the command now.
    pub(crate) obstacle: Option<Vec<u8>>,
    /// The error is a redirect, because another node has the keys.
    pub(crate) is_redirect: bool,
    /// The error is due to a busy script. Only the shards remaining in the list are locked.
    pub(crate) is_busy: bool,
    /// A key, and the slot check that its shard performs once the keys are locked.
    checked: Option<(Hashed, SlotCheck)>,
    /// The estimated writes on each shard, which reserves space for them.
    pub(crate) to_write: Vec<(CoreId, PartBytes)>,
}

impl LockedKeys {
    /// A lock set for these keys, grouped by shard. Nothing is locked yet.
    pub(crate) fn of(spec: &'static Spec, shards: Vec<(CoreId, OwnedArgs)>) -> Self {
        Self {
            spec,
            shards,
            is_everything: false,
            stage: LockStage::Begins,
            is_late: false,
            obstacle: None,
            is_redirect: false,
            is_busy: false,
            checked: None,
            to_write: Vec::new(),
        }
    }

    /// A lock set for all keys of all shards. Nothing is locked yet.
    pub(crate) fn everything(spec: &'static Spec, cores: u16) -> Self {
        Self::whole_shards(spec, (0..cores).map(CoreId))
    }

    /// A lock set for all keys of these shards, which must be in ascending order. Nothing is locked
    /// yet.
    pub(crate) fn whole_shards(
        spec: &'static Spec,
        shards: impl IntoIterator<Item = CoreId>,
    ) -> Self {
        let shards = shards.into_iter().map(|core| (core, OwnedArgs::default())).collect();
        Self { is_everything: true, ..Self::of(spec, shards) }
    }

    /// Whether there are any keys.
    pub(crate) fn are_any(&self) -> bool {
        self.is_everything || self.shards.iter().any(|(_, keys)| !keys.as_args().is_empty())
    }

    /// Restarts acquisition after the keys were unlocked.
    pub(crate) fn begin_again(&mut self) {
        (self.stage, self.obstacle, self.is_redirect) = (LockStage::Begins, None, false);
        self.is_busy = false;
    }

    /// Like [`Self::begin_again`], when some shards have already locked their keys.
    pub(crate) fn begin_in_part(&mut self) {
        self.begin_again();
        self.stage = LockStage::InPart;
    }

    /// Switches to ordered, blocking acquisition after a try-lock has failed. Compare
    /// [`Self::begin_again`].
    pub(crate) fn begin_in_order(&mut self) {
        self.stage = LockStage::InOrder(0);
    }

    fn take_note(&mut self, responses: &[Vec<u8>]) {
        for response in responses.iter().filter(|response| *response != REFUSED) {
            match response.first() {
                None => {}
                Some(b'-') => self.obstacle = Some(response.clone()),
                Some(&REDIRECT) => {
                    (self.obstacle, self.is_redirect) = (Some(response[1..].to_vec()), true);
                }
                Some(&BUSY) => {
                    (self.obstacle, self.is_busy) = (Some(response[1..].to_vec()), true);
                }
                Some(_) => self.is_late = true,
            }
        }
    }
}

impl Core {
    /// Has the keys' shard check, once they are locked, that the node serves their slot. They are
    /// all in the same slot.
    pub(crate) fn check_when_locked(
        &self,
        locks: &mut LockedKeys,
        keys: Args<'_>,
        slot_check: SlotCheck,
    ) {
        let Some(first) = keys.get(0).filter(|_| slot_check != SlotCheck::Free) else { return };
        let key = self.key(first);
        locks.checked = Some((key.hashed, slot_check));
        if locks.is_everything {
            let owner = self.owner(&key);
            let shard = locks.shards.iter_mut().find(|(core, _)| *core == owner);
            shard.expect("all shards are held").1 = keys.into();
        }
    }

    /// Processes the responses to the last lock requests, and requests the missing locks. Returns
    /// true once all keys are locked, or cannot be.
    pub(crate) fn lock(
        &mut self,
        index: u32,
        locks: &mut LockedKeys,
        responses: &[Vec<u8>],
        now: Now,
    ) -> bool {
        locks.take_note(responses);
        let conn = self.ongoing.fan_outs[index as usize].conn;
        match locks.stage {
            LockStage::Locked => return true,
            LockStage::InPart => {
                locks.stage = LockStage::AtOnce;
                return !self.lock_missing(index, locks, responses, now);
            }
            LockStage::InOrder(requested) if locks.is_busy => {
                locks.shards.truncate(requested - 1);
                locks.stage = LockStage::Locked;
                return true;
            }
            // A single shard cannot deadlock, so skip the try-lock.
            LockStage::Begins if locks.shards.len() < 2 => locks.begin_in_order(),
            LockStage::Begins => {
                let kind = if locks.is_everything {
                    RequestKind::TryLockAll
                } else {
                    RequestKind::TryLock
                };
                self.expect(index, locks.shards.len());
                for (part, (core, keys)) in locks.shards.iter().enumerate() {
                    self.request_part(
                        *core,
                        index,
                        part,
                        conn,
                        (kind, false),
                        &lock_request(locks, *core, keys, now),
                    );
                }
                locks.stage = LockStage::AtOnce;
                return false;
            }
            LockStage::AtOnce if responses.iter().any(|response| response == REFUSED) => {
                self.unlock_part(locks, responses, conn, now);
                locks.begin_in_order();
            }
            LockStage::AtOnce => locks.stage = LockStage::Locked,
            LockStage::InOrder(_) => {}
        }
        let LockStage::InOrder(locked) = locks.stage else { return true };
        let Some((core, keys)) = locks.shards.get(locked) else {
            locks.stage = LockStage::Locked;
            return true;
        };
        let kind = if locks.is_everything { RequestKind::LockAll } else { RequestKind::Lock };
        self.expect(index, 1);
        let request = lock_request(locks, *core, keys, now);
        self.request_part(*core, index, 0, conn, (kind, false), &request);
        locks.stage = LockStage::InOrder(locked + 1);
        false
    }

    /// Whether a request has to wait for locked keys or for space.
    #[inline]
    pub(crate) fn must_wait(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) -> bool {
        let is_stopped = !self.ongoing.locks.is_empty() && {
            let (writes, client) = (request.terms.spec.writes(), (from, request.conn));
            self.ongoing.locks.stops(
                request.kind,
                writes,
                client,
                self.hashes_of(request.kind, context),
            )
        };
        let part = request.terms.part;
        is_stopped || part.bytes > 0 && self.waits_for_admission(part, context.now)
    }

    /// Grants the locks of a lock request.
    pub(crate) fn lock_for(&mut self, request: &PeerRequest, context: &RequestContext<'_>) {
        let writes = request.terms.spec.writes();
        if request.kind.locks_all() {
            self.ongoing.locks.lock_everything(writes);
        } else {
            let keys = self.hashes_of(request.kind, context);
            self.ongoing.locks.lock(writes, &keys);
        }
    }

    /// Try-locks the shards that these responses show as not locked. Returns whether there were
    /// any.
    fn lock_missing(
        &mut self,
        index: u32,
        locks: &LockedKeys,
        responses: &[Vec<u8>],
        now: Now,
    ) -> bool {
        let is_missing = |part: &usize| responses[*part] == REFUSED;
        let missing: Vec<usize> = (0..responses.len()).filter(is_missing).collect();
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.parts = responses.to_vec();
        fan_out.awaited = missing.len() as u32;
        let conn = fan_out.conn;
        for part in &missing {
            let (core, keys) = &locks.shards[*part];
            let context = lock_request(locks, *core, keys, now);
            let kind = (RequestKind::TryLock, false);
            self.request_part(*core, index, *part, conn, kind, &context);
        }
        !missing.is_empty()
    }

    /// Locks keys of this shard directly. No key may be locked yet.
    pub(crate) fn lock_at_once(&mut self, mut locks: LockedKeys) -> LockedKeys {
        let writes = locks.spec.writes();
        if writes {
            self.why_no_transaction(None);
        }
        if locks.is_everything {
            self.ongoing.locks.lock_everything(writes);
        } else {
            let keys = locks.shards.iter().flat_map(|(_, keys)| keys.as_args().iter());
            let hashes: Hashes = keys.map(|key| self.key(key).hashed.hash.raw()).collect();
            self.ongoing.locks.lock(writes, &hashes);
        }
        locks.stage = LockStage::Locked;
        locks
    }

    /// Unlocks the keys on all shards, each of which must hold its locks.
    pub(crate) fn unlock(&mut self, locks: &LockedKeys, conn: ConnId, now: Now) {
        if locks.spec.writes() {
            self.propagate_end(conn);
        }
        locks.shards.iter().for_each(|(core, keys)| self.unlock_on(*core, locks, keys, conn, now));
        self.forget_transaction(conn);
    }

    /// Unlocks only the shards that these responses show as locked.
    pub(crate) fn unlock_part(
        &mut self,
        locks: &LockedKeys,
        responses: &[Vec<u8>],
        conn: ConnId,
        now: Now,
    ) {
        let locked =
            locks.shards.iter().zip(responses).filter(|(_, response)| *response != REFUSED);
        locked.for_each(|((core, keys), _)| self.unlock_on(*core, locks, keys, conn, now));
    }

    /// Notifies the shards that the script holding these locks is busy.
    pub(crate) fn tell_shards_of_busy(&mut self, locks: &LockedKeys, conn: ConnId, now: Now) {
        let kind = if locks.is_everything { RequestKind::BusyAll } else { RequestKind::Busy };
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
    pub(crate) fn unlock_on(
        &mut self,
        to: CoreId,
        locks: &LockedKeys,
        keys: &OwnedArgs,
        conn: ConnId,
        now: Now,
    ) {
        let kind = if locks.is_everything { RequestKind::UnlockAll } else { RequestKind::Unlock };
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
    parts: impl Iterator<Item = (CoreId, PartBytes)>,
) -> Vec<(CoreId, PartBytes)> {
    let mut written: Vec<(CoreId, PartBytes)> = Vec::new();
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
    now: Now,
) -> RequestContext<'k> {
    let context = node_context(locks.spec, keys.as_args(), DbId(0), Protocol::Resp2);
    let (key, slot_check) = locks.checked.unzip();
    let part = locks.to_write.iter().find(|(core, _)| *core == to);
    let part = part.map_or(PartBytes::default(), |(_, part)| *part);
    let terms = Terms { key, slot_check: slot_check.unwrap_or_default(), part, ..context.terms };
    RequestContext { now, terms, ..context }
}
