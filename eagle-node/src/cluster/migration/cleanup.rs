//! Deletes keys of slots that other nodes own: they arrive before their slots do, or stay behind
//! after a migration. They are deleted once no earlier request can still give this node their
//! slots.

use std::{
    sync::{Arc, PoisonError},
    thread,
    time::Instant,
};

use eagle_resp::Value;

use super::{AGAIN, GIVE_UP, LOOK, Mover, migrate_command::MigrateConnection, rebalance::Settled};
use crate::{
    client::sharded_loader::Feed,
    import::files::unix_ms,
    shared::cluster::{View, migration::Take},
    topology::{Entry, MoveId, SlotMove, SlotSet},
};

/// The number of keys deleted per command.
const REMOVED: &[u8] = b"256";

/// The migration with this ID, if `number` is its current attempt.
fn attempt_of(view: &View, id: MoveId, number: u64) -> Option<&SlotMove> {
    let is_it =
        |of: &&SlotMove| of.id == id && of.attempt.is_some_and(|attempt| attempt.number == number);
    view.topology.moves().find(is_it)
}

impl Mover {
    /// Deletes leftover keys and updates the migration log. Also lets a new node take its share of
    /// the cluster and propose its index definitions.
    pub(super) fn clean_up(&self) {
        let (mut said, mut settled) = (String::new(), Settled::new());
        while !self.doors.are_shut() {
            thread::sleep(LOOK);
            let Some(view) = self.shared.cluster.view() else { continue };
            self.shared.cluster.moves.follow(&view, unix_ms());
            self.propose_definitions(&view);
            self.take_part(&mut settled);
            if view.topology.left_of(view.me).is_none() {
                continue;
            }
            if let Err(why) = self.clean_left()
                && !self.doors.are_shut()
            {
                if said != why {
                    tracing::warn!("Keys of slots that have moved are still here: {why}");
                    said = why;
                }
                thread::sleep(AGAIN);
            }
        }
    }

    fn clean_left(&self) -> Result<(), String> {
        let _one_at_a_time = self.cleaning.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(view) = self.leading_view() else { return Ok(()) };
        let topology = &view.topology;
        let Some(group) = topology.group_of(view.me).map(|group| group.id) else { return Ok(()) };
        let Some((left, mark)) = topology.left_of(view.me) else { return Ok(()) };
        let comes = topology.moves().filter(|of| of.into == group && of.attempt.is_some());
        let comes: SlotSet = comes.flat_map(|of| of.slots.iter()).collect();
        let slots = left.without(&comes);
        if slots.is_empty() {
            return Ok(());
        }
        self.end_takes(&view)?;
        self.remove_keys(&slots)?;
        (self.change)(Entry::MoveClean { group, mark, slots })
    }

    /// Prepares an incoming migration. Its keys may arrive as soon as this returns.
    ///
    /// # Errors
    /// This node is not the target, or could not delete its old keys of these slots.
    pub fn take(&self, id: MoveId, number: u64) -> Result<(), String> {
        const UNKNOWN: &str = "ERR This node does not know this move of slots";
        let is_known = |view: &View| attempt_of(view, id, number).is_some();
        self.wait_for(is_known).ok_or(UNKNOWN)?;
        let _one_at_a_time = self.cleaning.lock().unwrap_or_else(PoisonError::into_inner);
        let view = self.leading_view().ok_or("ERR This node is the primary of no group")?;
        let of = attempt_of(&view, id, number).ok_or(UNKNOWN)?;
        if view.topology.primary_of(of.into) != Some(view.me) {
            return Err("ERR These slots move to another node".to_owned());
        }
        self.end_takes(&view)?;
        self.remove_keys(&of.slots)?;
        let take = Arc::new(Take::new(id, number, of.slots.iter().collect()));
        let with_it = |takes: &[Arc<Take>]| takes.iter().chain([&take]).cloned().collect();
        self.shared.cluster.change_takes(with_it);
        Ok(())
    }

    /// Waits until the owner of a migration's slots is decided.
    ///
    /// # Errors
    /// This node does not learn the result in time.
    pub fn await_end(&self, id: MoveId) -> Result<(), String> {
        let is_over = |view: &View| !view.topology.moves().any(|of| of.id == id);
        self.wait_for(is_over).ok_or_else(|| "ERR This move of slots has not ended".to_owned())
    }

    fn wait_for(&self, is_so: impl Fn(&View) -> bool) -> Option<()> {
        let until = Instant::now() + GIVE_UP / 4;
        while !self.shared.cluster.view().is_some_and(|view| is_so(&view)) {
            if Instant::now() > until || self.doors.are_shut() {
                return None;
            }
            thread::sleep(LOOK / 50);
        }
        Some(())
    }

    /// Rejects further commands from attempts that have ended.
    fn end_takes(&self, view: &View) -> Result<(), String> {
        let is_present = |take: &&Arc<Take>| attempt_of(view, take.id, take.attempt).is_some();
        let takes = self.shared.cluster.moves.takes();
        if takes.iter().all(|take| is_present(&take)) {
            return Ok(());
        }
        takes.iter().filter(|take| !is_present(take)).for_each(|take| take.end());
        let rest = |takes: &[Arc<Take>]| takes.iter().filter(is_present).cloned().collect();
        self.shared.cluster.change_takes(rest);
        // Commands already received from them are applied first.
        Feed::open(&self.doors, false)?.pass_all()
    }

    /// Deletes all keys of these slots.
    fn remove_keys(&self, slots: &SlotSet) -> Result<(), String> {
        let failed = |error: std::io::Error| format!("this node does not answer itself: {error}");
        let mut own = MigrateConnection::new(self.doors.enter(0).map_err(failed)?);
        let slots = slots.to_string();
        loop {
            let words = [b"CLUSTER", &b"SYNCSLOTS"[..], b"LIST", REMOVED, slots.as_bytes()];
            let reply = own.ask(&words).map_err(failed)?;
            let Value::Array(parts) = &reply else { return Err(format!("{reply:?}")) };
            let [Value::Integer(may_go_on), Value::Array(keys)] = &parts[..] else {
                return Err(format!("{reply:?}"));
            };
            let names = keys.iter().filter_map(|key| match key {
                Value::Bulk(name) => Some(&name[..]),
                _ => None,
            });
            let words: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(names).collect();
            if words.len() > 1
                && let Value::Error(line) = own.ask(&words).map_err(failed)?
            {
                return Err(String::from_utf8_lossy(&line).into_owned());
            }
            if *may_go_on == 0 {
                return Ok(());
            }
        }
    }
}
