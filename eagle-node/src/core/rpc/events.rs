//! One-way events between cores: key changes, `MONITOR` lines and changes in subscriptions.
//!
//! They travel in the event loop turn's [message](super::message::PeerMessage) and are handled
//! before its requests. They have no response, so nothing waits for them. If a core does not
//! consume them, they are dropped beyond `EVENTS_BYTES_MAX`. The core then learns that some are
//! missing, and so do its clients.

use std::ops::Range;

use eagle_shard::{call::DbId, keyspace::change::KeyEvent};

use crate::{
    origin::{ClientId, ConnId},
    shared::moves::MovePin,
};

/// The maximum bytes of events queued for a core.
pub(crate) const EVENTS_BYTES_MAX: usize = 64 << 20;

/// The kind of an event. Most concern a key, which is stored next to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// A keyspace event for subscribers, with a sequence number that is shared by all cores.
    /// For fields of a hash, the key is in the format that `ChangedFields` parses.
    Keyspace(u64, KeyEvent),
    /// Lines for `MONITOR` clients, in place of a key.
    MonitorLines,
    /// A client's cached copy of the key is stale. The last field is the client that changed the
    /// key.
    Invalidate(ConnId, Option<ClientId>),
    /// The key has changed: for clients that track keys by prefix (`BCAST`).
    BcastChange(Option<ClientId>),
    /// An invalidation for the second client, redirected to the first. The key is an encoded array
    /// of keys.
    RedirectedInvalidation(ConnId, ConnId),
    /// This client's redirect target has disconnected.
    RedirectBroken(ConnId),
    /// Clients started or stopped using a channel, pattern or prefix that the receiving core
    /// counts. Each name is counted by the core that it hashes to.
    NameUse { kind: u8, is_added: bool },
}

/// The events that a core sends to another.
#[derive(Debug, Default)]
pub struct PeerEvents {
    list: Vec<(PeerEvent, DbId, Range<usize>)>,
    bytes: Vec<u8>,
    /// Some events were dropped, because there were too many.
    pub(crate) has_overflowed: bool,
    /// The same for `MONITOR` lines, whose loss concerns no other clients.
    pub(crate) has_lost_monitor_lines: bool,
    /// Keeps the clients for which they are meant on their cores.
    pub(crate) pin: Option<MovePin>,
}

impl PeerEvents {
    /// Whether there are no events.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty() && !self.has_overflowed && !self.has_lost_monitor_lines
    }

    /// Adds an event about a key.
    pub(crate) fn add(&mut self, event: PeerEvent, db: DbId, key: &[u8]) {
        let is_bounded = !matches!(event, PeerEvent::NameUse { .. } | PeerEvent::RedirectBroken(_));
        if is_bounded && self.bytes.len() + size_of_val(&*self.list) + key.len() > EVENTS_BYTES_MAX
        {
            self.has_overflowed |= event != PeerEvent::MonitorLines;
            self.has_lost_monitor_lines |= event == PeerEvent::MonitorLines;
            return;
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.list.push((event, db, start..self.bytes.len()));
    }

    /// Adds later events.
    pub(crate) fn append(&mut self, later: &mut Self) {
        self.has_overflowed |= later.has_overflowed;
        self.has_lost_monitor_lines |= later.has_lost_monitor_lines;
        self.pin = self.pin.take().or(later.pin.take());
        later.iter().for_each(|(event, db, key)| self.add(event, db, key));
        *later = Self::default();
    }

    /// Moves the invalidations to `other`. Their order among other events does not matter.
    pub(crate) fn move_invalidations_to(&mut self, other: &mut Self) {
        self.move_to(other, |it| {
            matches!(it, PeerEvent::Invalidate(..) | PeerEvent::BcastChange(_))
        });
    }

    /// Moves the keyspace events to `other`. Their receiver sorts them, so any core may send them.
    pub(crate) fn move_keyspace_events_to(&mut self, other: &mut Self) {
        self.move_to(other, |event| matches!(event, PeerEvent::Keyspace(..)));
    }

    fn move_to(&mut self, other: &mut Self, filter: impl Fn(&PeerEvent) -> bool) {
        let Self { list, bytes, pin, .. } = self;
        list.retain(|(event, db, key)| {
            let is_moved = filter(event);
            if is_moved {
                other.add(*event, *db, &bytes[key.clone()]);
                other.pin = other.pin.take().or_else(|| pin.clone());
            }
            !is_moved
        });
        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// All events.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PeerEvent, DbId, &[u8])> {
        self.list.iter().map(|(event, db, key)| (*event, *db, &self.bytes[key.clone()]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undelivered_peer_events_are_bounded() {
        // Events that do not fit are dropped, and the core learns of it. Name events are never
        // dropped, or the counts would be wrong.
        let mut events = PeerEvents::default();
        events.add(PeerEvent::BcastChange(None), DbId(0), &vec![b'x'; EVENTS_BYTES_MAX / 2]);
        events.add(PeerEvent::MonitorLines, DbId(0), &vec![b'x'; EVENTS_BYTES_MAX / 2]);
        assert!(events.has_lost_monitor_lines && !events.has_overflowed);
        events.add(PeerEvent::BcastChange(None), DbId(0), &vec![b'x'; EVENTS_BYTES_MAX / 2]);
        events.add(PeerEvent::NameUse { kind: 0, is_added: true }, DbId(0), b"name");
        assert!(events.has_overflowed);
        assert_eq!(
            events.iter().map(|(_, _, key)| key.len()).collect::<Vec<_>>(),
            [EVENTS_BYTES_MAX / 2, 4]
        );
        let mut all = PeerEvents::default();
        all.append(&mut events);
        assert!(all.has_overflowed && all.has_lost_monitor_lines);
        assert!(all.iter().count() == 2 && events.is_empty());
    }
}
