//! The core's part in key-by-key migration: `MIGRATE` deletes the keys that the target has
//! received, and `ASK` waits until that deletion is durable.
//!
//! ```text
//!  lock the keys ─▶ a job sends them (cluster::migration::migrate_command) ─▶ DEL, in the client's transaction ─▶ unlock
//! ```
//!
//! A client that gets `ASK` writes the key on the target. If the source's deletion were lost in a
//! failover after that, the old value would hide this write.

use std::sync::{Arc, OnceLock};

use eagle_resp::{OwnedArgs, Reply};
use eagle_shard::{
    command::DEL,
    slot::SlotId,
    spec::{Flags, Group, Spec},
};

use super::redirect::Redirect;
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{RequestContext, Terms},
        durability::commit_gate::DurablePosition,
        rpc::message::RequestKind,
        transaction::fan_out::{FanOut, FanOutKind},
    },
    origin::Now,
    table,
};

/// The keys that the target of a `MIGRATE` has acknowledged. The job sets them before it ends, also
/// if other keys have failed.
pub type MovedKeys = Arc<OnceLock<OwnedArgs>>;

impl Core {
    /// Deletes the migrated keys when the `MIGRATE` job ends. This is part of the client's
    /// transaction, so the log and replicas get it in order with the client's other writes.
    pub(crate) fn delete_migrated(&mut self, index: u32, result: Result<i64, String>, now: Now) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Migrate(moved) = &fan_out.kind else { unreachable!("it is a MIGRATE") };
        let (moved, conn, terms) = (Arc::clone(moved), fan_out.conn, fan_out.terms);
        match result {
            Ok(found) => fan_out.note = found,
            Err(line) => {
                Reply::new(fan_out.instead.insert(Vec::new()), terms.protocol).error_line(&line);
                let row = table::row(terms.spec);
                self.metrics.stats.failed_call(row);
                self.metrics.stats.error(Some(row), &line);
            }
        }
        let shards = self.by_shard(moved.get().into_iter().flat_map(|keys| keys.as_args().iter()));
        self.expect(index, shards.len());
        if shards.is_empty() {
            return self.complete(index, now);
        }
        for (part, (core, keys)) in shards.iter().enumerate() {
            let words: OwnedArgs = [&b"DEL"[..]].into_iter().chain(keys.as_args().iter()).collect();
            let terms = Terms::plain(DEL, terms.db, terms.protocol);
            let context = RequestContext { terms, args: words.as_args(), room: usize::MAX, now };
            self.request_part(*core, index, part, conn, (RequestKind::RunPart, true), &context);
        }
    }

    /// Writes the reply of a `MIGRATE` whose shards have responded.
    pub(crate) fn reply_to_migrate(&self, fan_out: &FanOut, moved: &MovedKeys, out: &mut Vec<u8>) {
        let Some(error) = fan_out.parts.iter().find(|part| part.starts_with(b"-")) else {
            let status = if fan_out.note == 0 { "NOKEY" } else { "OK" };
            return Reply::new(out, fan_out.terms.protocol).simple(status);
        };
        out.extend_from_slice(error);
        let key = moved.get().and_then(|keys| keys.as_args().get(0));
        if let (Some(key), Some((view, _))) = (key, self.cluster()) {
            self.shared.cluster.moves.keys.interrupt(view, SlotId::of(key));
        }
    }

    /// Whether a command may write to a slot whose keys may also be on the target, after an
    /// interrupted `MIGRATE`.
    pub(crate) fn writes_interrupted(&self, spec: &Spec, slot: SlotId) -> bool {
        let is_script = spec.group == Group::Scripting && !spec.flags.contains(Flags::READONLY);
        (spec.writes() || is_script) && self.shared.cluster.moves.keys.is_interrupted(slot)
    }

    /// Whether a redirect depends on keys that a transaction is changing. If so, the command waits
    /// for their locks and is checked again.
    pub(crate) fn is_premature(&self, why: &Redirect, keys: &[&[u8]]) -> bool {
        let is_written =
            |key: &&[u8]| self.ongoing.locks.is_written(self.key(key).hashed.hash.raw());
        matches!(why, Redirect::Ask(..) | Redirect::Split) && keys.iter().any(is_written)
    }

    /// The replication batch that a reply must wait for if it reports keys of a migrating slot as
    /// missing; 0 for none. Expiry and eviction do not mark their keys in the replica gate, so this
    /// is the batch with all changes so far.
    pub(crate) fn part_with_deletions(&mut self) -> u64 {
        if self.cluster().is_none_or(|(view, _)| view.topology.all_moving().next().is_none()) {
            return 0;
        }
        match self.why_not_with(Flags::WRITE) {
            None => self.durability.gate.copies.promise(),
            // Without enough replicas, no further batch is acknowledged.
            Some(_) => self.durability.gate.copies.shows(std::iter::empty(), true),
        }
    }

    /// The durable position that a redirect waits for.
    pub(crate) fn position_of_redirect(&mut self, why: &Redirect) -> Option<DurablePosition> {
        if !matches!(why, Redirect::Ask(..)) || !self.durability.gate.waits() {
            return None;
        }
        let copied = self.part_with_deletions();
        if self.why_nothing_is_written().is_some() {
            // The log cannot advance.
            return Some(DurablePosition::copied(copied));
        }
        let position = DurablePosition::new(self.shard.position(), self.durability.level_of(None));
        self.durability.storage.wait_for(position, self.durability.gate.reached());
        Some(DurablePosition { copied, ..position })
    }

    /// Whether this connection delivers keys for an interrupted `MIGRATE`, or from a replaced
    /// primary.
    pub(crate) fn is_fenced(&self, session: &Session) -> bool {
        let (Some(token), Some((view, _))) = (&session.fencing_token, self.cluster()) else {
            return false;
        };
        !self.shared.cluster.moves.keys.accepts(view, token)
    }
}
