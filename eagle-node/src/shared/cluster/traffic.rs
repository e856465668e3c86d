//! Cluster bus traffic: message counts by kind, and the bytes that are queued.

use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum bytes queued for the publisher thread (which does the I/O between nodes), or for a
/// node that does not read. Redis disconnects a pub/sub client at half of that.
pub const QUEUED_BYTES_MAX: u64 = 64 << 20;

/// The kind of a message between nodes. The discriminants are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficKind {
    /// A Raft message.
    Raft,
    /// A heartbeat.
    Ping,
    /// A membership request.
    MembershipRequest,
    /// The response to a membership request.
    MembershipResponse,
    /// A pub/sub message.
    Publish,
    /// A search request.
    Search,
    /// The response to a search request.
    SearchResponse,
    /// A notice that pub/sub messages were lost.
    MessagesLost,
}

impl TrafficKind {
    /// All kinds, in discriminant order.
    pub const ALL: [Self; 8] = [
        Self::Raft,
        Self::Ping,
        Self::MembershipRequest,
        Self::MembershipResponse,
        Self::Publish,
        Self::Search,
        Self::SearchResponse,
        Self::MessagesLost,
    ];

    /// The kind with this discriminant.
    #[must_use]
    pub fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Its name in `CLUSTER INFO`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Ping => "ping",
            Self::MembershipRequest => "question",
            Self::MembershipResponse => "answer",
            Self::Publish => "publish",
            Self::Search => "search",
            Self::SearchResponse => "found",
            Self::MessagesLost => "lost",
        }
    }
}

/// Message counts by kind.
#[derive(Debug, Default)]
pub struct MessageCounts([AtomicU64; TrafficKind::ALL.len()]);

impl MessageCounts {
    /// Counts a message.
    pub fn add(&self, kind: TrafficKind) {
        self.0[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The kinds with a non-zero count, and their counts.
    pub fn all(&self) -> impl Iterator<Item = (TrafficKind, u64)> {
        let counts = TrafficKind::ALL.into_iter().zip(&self.0);
        counts
            .map(|(kind, count)| (kind, count.load(Ordering::Relaxed)))
            .filter(|(_, count)| *count > 0)
    }
}

/// The message counters of a node. See the [module](self).
#[derive(Debug, Default)]
pub struct BusTraffic {
    /// Messages that this node has sent.
    pub sent: MessageCounts,
    /// Messages that this node has received.
    pub received: MessageCounts,
    /// Messages that were dropped because a node did not read them.
    pub dropped: AtomicU64,
    queued: AtomicU64,
    /// The part of those bytes that waits for the messages of a transaction.
    blocked: AtomicU64,
}

/// Whether `bytes` may be queued after `before` bytes. An empty queue accepts a message of any
/// size.
#[must_use]
pub fn can_enqueue(bytes: u64, before: u64) -> bool {
    before == 0 || before + bytes <= QUEUED_BYTES_MAX
}

impl BusTraffic {
    /// Whether the publisher thread has space for so many more bytes from a core. A transaction
    /// does not wait for blocked messages, because they may be waiting for its end.
    pub(crate) fn has_space_for(&self, bytes: u64, is_in_transaction: bool) -> bool {
        let ignored = if is_in_transaction { self.blocked.load(Ordering::Acquire) } else { 0 };
        can_enqueue(bytes, self.queued.load(Ordering::Acquire).saturating_sub(ignored))
    }

    /// Records how many of the queued bytes the thread cannot send yet.
    pub(crate) fn set_blocked(&self, bytes: u64) {
        self.blocked.store(bytes, Ordering::Release);
    }

    /// Accounts for bytes sent from a core to the publisher thread.
    pub fn queue(&self, bytes: u64) {
        self.queued.fetch_add(bytes, Ordering::AcqRel);
    }

    /// Records that the thread has consumed this many bytes.
    pub fn unqueue(&self, bytes: u64) {
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_takes_one_long_message_or_many_short_ones() {
        // A longer one than the limit leaves no space until it is consumed.
        let traffic = BusTraffic::default();
        assert!(traffic.has_space_for(QUEUED_BYTES_MAX * 2, false));
        traffic.queue(QUEUED_BYTES_MAX * 2);
        assert!(!traffic.has_space_for(1, false));
        traffic.unqueue(QUEUED_BYTES_MAX * 2);
        traffic.queue(QUEUED_BYTES_MAX - 1);
        assert!(traffic.has_space_for(1, false) && !traffic.has_space_for(2, false));
    }
}
