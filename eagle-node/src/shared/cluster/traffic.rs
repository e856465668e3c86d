//! Traffic between the nodes of a cluster: how many messages of each kind, and what of it waits.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes of messages that may wait for the cluster's thread, or for a node that does not read.
/// Redis cuts off a client of channels at half of that.
pub const QUEUED_MAX: u64 = 64 << 20;

/// What a message between nodes carries. The numbers travel between releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficKind {
    /// Something of the Raft group.
    Raft,
    /// A sign of life.
    Ping,
    /// A question about membership.
    Question,
    /// The answer to one.
    Answer,
    /// What clients publish.
    Publish,
    /// A question about a search.
    Search,
    /// The answer to one.
    Found,
}

impl TrafficKind {
    /// All there are, in the order of their numbers.
    pub const ALL: [Self; 7] = [
        Self::Raft,
        Self::Ping,
        Self::Question,
        Self::Answer,
        Self::Publish,
        Self::Search,
        Self::Found,
    ];

    /// The kind of this number.
    #[must_use]
    pub fn of(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// As `CLUSTER INFO` names it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Ping => "ping",
            Self::Question => "question",
            Self::Answer => "answer",
            Self::Publish => "publish",
            Self::Search => "search",
            Self::Found => "found",
        }
    }
}

/// Messages by kind.
#[derive(Debug, Default)]
pub struct Counts([AtomicU64; TrafficKind::ALL.len()]);

impl Counts {
    /// Counts a message.
    pub fn add(&self, kind: TrafficKind) {
        self.0[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The kinds of which there was any, and how many.
    pub fn all(&self) -> impl Iterator<Item = (TrafficKind, u64)> {
        let counts = TrafficKind::ALL.into_iter().zip(&self.0);
        counts
            .map(|(kind, count)| (kind, count.load(Ordering::Relaxed)))
            .filter(|(_, count)| *count > 0)
    }
}

/// See the [module](self).
#[derive(Debug, Default)]
pub struct Traffic {
    /// Messages that this node has sent.
    pub sent: Counts,
    /// Messages that this node has received.
    pub received: Counts,
    /// Messages that were lost, because too many bytes waited already.
    pub lost: AtomicU64,
    queued: AtomicU64,
}

/// Whether so many bytes may wait behind others. A long message may wait alone.
#[must_use]
pub fn may_wait(bytes: u64, before: u64) -> bool {
    before == 0 || before + bytes <= QUEUED_MAX
}

impl Traffic {
    /// So many bytes are on their way from a core to the cluster's thread. False if they are too
    /// many: then they must not be sent.
    pub fn queue(&self, bytes: u64) -> bool {
        let may = may_wait(bytes, self.queued.fetch_add(bytes, Ordering::AcqRel));
        if !may {
            self.unqueue(bytes);
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
        may
    }

    /// The thread has taken so many bytes.
    pub fn unqueue(&self, bytes: u64) {
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_takes_one_long_message_or_many_short_ones() {
        // What is refused leaves no bytes behind, and is counted.
        let traffic = Traffic::default();
        assert!(traffic.queue(QUEUED_MAX * 2));
        assert!(!traffic.queue(1));
        traffic.unqueue(QUEUED_MAX * 2);
        assert!(traffic.queue(QUEUED_MAX - 1) && traffic.queue(1) && !traffic.queue(1));
        assert_eq!(traffic.lost.load(Ordering::Relaxed), 2);
    }
}
