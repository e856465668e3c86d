//! One-way events between cores: key changes, `MONITOR` lines and changes in subscriptions.
//!
//! They travel in the event loop turn's [message](super::message::PeerMessage) and are handled
//! before its requests. They have no response, so nothing waits for them. If a core does not
//! consume them, they are dropped beyond `EVENTS_BYTES_MAX`. The core then learns that some are
//! missing, and so do its clients.

use std::ops::Range;

use eagle_shard::{call::DbId, keyspace::change::KeyEvent};

use crate::{
    config::NotifyFlags,
    origin::{ClientId, ConnId},
    shared::moves::MovePin,
};

/// The maximum bytes of events queued for a core.
pub(crate) const EVENTS_BYTES_MAX: usize = 64 << 20;

/// The kind of an event. Most concern a key, which is stored next to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// A keyspace event for subscribers, with its number on the receiving core, and that of its
    /// [gate](crate::engine::publication_gates) or 0.
    /// For fields of a hash, the key is in the format that `ChangedFields` parses.
    Keyspace(u64, (KeyEvent, NotifyFlags), u64),
    /// The sender's gates up to this one are settled. If it is lost, nobody may get what it holds.
    GateSettled { number: u64, is_lost: bool },
    /// The gate of so many messages with this number is settled. They may still be on their way.
    MessagesSettled { number: u64, len: u64, is_lost: bool },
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
    /// The names of the keyspace events that were dropped, because there were too many.
    pub(crate) lost_names: Vec<&'static str>,
    /// Invalidations were dropped likewise.
    pub(crate) has_lost_invalidations: bool,
    /// So were `MONITOR` lines.
    pub(crate) has_lost_monitor_lines: bool,
    /// Keeps the clients for which they are meant on their cores.
    pub(crate) pin: Option<MovePin>,
}

impl PeerEvents {
    /// Whether there are no events.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
            && self.lost_names.is_empty()
            && !self.has_lost_invalidations
            && !self.has_lost_monitor_lines
    }

    fn has_space_for(&self, key: &[u8]) -> bool {
        self.bytes.len() + size_of_val(&*self.list) + key.len() <= EVENTS_BYTES_MAX
    }

    /// Whether a keyspace event may be added. If not, records its loss.
    pub(crate) fn accepts(&mut self, event: KeyEvent, key: &[u8]) -> bool {
        let fits = self.has_space_for(key);
        if !fits && !self.lost_names.contains(&event.name) {
            self.lost_names.push(event.name);
        }
        fits
    }

    /// Adds an event about a key.
    pub(crate) fn add(&mut self, event: PeerEvent, db: DbId, key: &[u8]) {
        let is_bounded = !matches!(
            event,
            PeerEvent::Keyspace(..)
                | PeerEvent::GateSettled { .. }
                | PeerEvent::MessagesSettled { .. }
                | PeerEvent::NameUse { .. }
                | PeerEvent::RedirectBroken(_)
        );
        if is_bounded && !self.has_space_for(key) {
            self.has_lost_invalidations |= event != PeerEvent::MonitorLines;
            self.has_lost_monitor_lines |= event == PeerEvent::MonitorLines;
            return;
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.list.push((event, db, start..self.bytes.len()));
    }

    /// Moves the invalidations to `other`. Their order among other events does not matter.
    pub(crate) fn move_invalidations_to(&mut self, other: &mut Self) {
        let Self { list, bytes, pin, .. } = self;
        list.retain(|(event, db, key)| {
            let is_moved = matches!(event, PeerEvent::Invalidate(..) | PeerEvent::BcastChange(_));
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
        assert!(events.has_lost_monitor_lines && !events.has_lost_invalidations);
        events.add(PeerEvent::BcastChange(None), DbId(0), &vec![b'x'; EVENTS_BYTES_MAX / 2]);
        events.add(PeerEvent::NameUse { kind: 0, is_added: true }, DbId(0), b"name");
        assert!(events.has_lost_invalidations);
        assert_eq!(
            events.iter().map(|(_, _, key)| key.len()).collect::<Vec<_>>(),
            [EVENTS_BYTES_MAX / 2, 4]
        );
    }
}
