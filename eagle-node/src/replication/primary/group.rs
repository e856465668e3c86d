//! Synchronous replication in a cluster group: cores hold their replies until all in-sync replicas
//! have their writes.
//!
//! ```text
//!   core: a numbered part of the stream ─▶ its offset ─▶ acknowledged by all in-sync replicas
//!    ▲                                                                    │
//!    └────── replies are sent ◀── wake-up ◀── the number is published ◀───┘
//! ```

use std::{
    collections::{BTreeSet, VecDeque},
    time::Instant,
};

use super::{Phase, ReplicaLink, Replicas, in_sync::InSync};
use crate::{
    core::replication::PartMark, origin::CoreId, shared::cluster::PoolState, topology::NodeId,
};

/// The replication thread's view of this node's group.
#[derive(Debug)]
pub(super) struct Members {
    pub(super) in_sync: InSync,
    /// The version of the cluster view that it has loaded.
    version: u64,
    /// Parts of the stream that cores wait for, and the offset after each.
    marks: VecDeque<(u64, PartMark)>,
    /// The last announcement that replies must wait, and the cores that have seen it.
    generation: u64,
    gated: BTreeSet<CoreId>,
    begun: Instant,
}

impl Members {
    pub(super) fn at(begun: Instant) -> Self {
        Self {
            in_sync: InSync::default(),
            version: u64::MAX,
            marks: VecDeque::new(),
            generation: 0,
            gated: BTreeSet::new(),
            begun,
        }
    }

    fn ms(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.begun).as_millis() as u64
    }
}

/// The offset that a replica has acknowledged on this link.
fn acknowledged(link: &ReplicaLink) -> Option<u64> {
    link.acked[0].filter(|_| matches!(link.phase, Phase::Streams))
}

impl Replicas {
    /// Records that a core waits until the replicas have reached the current end of the stream.
    pub(super) fn mark(&mut self, mark: PartMark) {
        let (end, marks) = (self.stream.end(), &mut self.members.marks);
        let here = marks.iter_mut().rev().take_while(|(place, _)| *place == end);
        match here.map(|(_, known)| known).find(|known| known.core == mark.core) {
            Some(known) => *known = mark,
            None => marks.push_back((end, mark)),
        }
        if mark.generation == self.members.generation {
            self.members.gated.insert(mark.core);
        }
    }

    /// Loads the topology, if it has changed.
    pub(super) fn learn_group(&mut self) {
        let version = self.shared.cluster.version();
        if version == self.members.version {
            return;
        }
        self.members.version = version;
        let Some(view) = self.shared.cluster.view() else { return };
        let now_ms = self.members.ms(self.now);
        let leads = self.shared.config().1.replica.of.is_empty();
        let begins = leads.then(|| self.stream.end());
        let members = &mut self.members;
        // A node with a new incarnation has lost what it acknowledged on a link from before its
        // restart. After a power loss nothing else ends that link in time.
        self.links.retain(|link| {
            let is_anew = |node| members.in_sync.is_anew(&view.topology, node);
            let has_nothing = matches!(link.phase, Phase::Waits | Phase::Cut);
            has_nothing || !link.joining.introduced.node.is_some_and(is_anew)
        });
        let before = members.in_sync.since();
        members.in_sync.learn(&view.topology, view.me, begins, now_ms);
        members.in_sync.set_in_doubt(view.raft.pools != PoolState::Current);
        let since = members.in_sync.since();
        if since != before {
            // The cores will send newer markers.
            members.marks.clear();
        }
        let announced = self.shared.replicas.generation();
        if since.is_some() && members.in_sync.has_replicas() {
            if announced == 0 || since != before {
                members.generation += 1;
                members.gated.clear();
                self.shared.replicas.announce(members.generation);
            }
        } else if since.is_some() && announced > 0 {
            self.shared.replicas.announce(0);
        }
        // Closes links that started under another primary.
        self.links.retain(|link| match link.joining.introduced.node {
            Some(_) => Some(link.joining.introduced.since) == since,
            None => true,
        });
        // Some replicas may get their full sync now.
        self.supply();
    }

    /// Updates the replicas' offsets, and releases replies whose writes all in-sync replicas have.
    pub(super) fn tend_group(&mut self) {
        self.learn_group();
        let since = self.members.in_sync.since();
        let is_new = since.is_some_and(|since| since != self.shared.cluster.confirmed());
        if !self.members.in_sync.has_replicas() && self.members.marks.is_empty() && !is_new {
            return;
        }
        let (now, end) = (self.now, self.stream.end());
        let now_ms = self.members.ms(now);
        for node in self.members.in_sync.replicas() {
            let link = self.links.iter().rev().find(|link| link.is_of(node));
            let place = link.and_then(acknowledged);
            // A replica must stay in sync while a core of this node hangs, so that it can take
            // over.
            let heard = link.filter(|_| !self.shared.pulse.is_stalled());
            let heard_ms = heard.map_or(now_ms, |link| self.members.ms(link.acked_at));
            self.members.in_sync.hear(node, place, heard_ms);
            if link.is_some() {
                self.members.in_sync.meet(node);
            }
        }
        let (_, config) = self.shared.config();
        let (members, mut has_begun) = (&mut self.members, false);
        let least = config.replica.least as usize;
        members.in_sync.set_lease(config.failover_ms() / 2);
        // A client that gets its reply without a replica must not see that replica as in sync in
        // INFO.
        self.shared.replicas.set_in_sync(members.in_sync.count());
        if let Some(kept) = members.in_sync.kept(end, least) {
            if let Some(since) = since.filter(|_| is_new)
                && members.in_sync.is_alone(now_ms)
            {
                self.shared.cluster.confirm(since);
                has_begun = true;
            }
            let mut has_news = false;
            while members.marks.front().is_some_and(|(place, _)| *place <= kept)
                && let Some((_, mark)) = members.marks.pop_front()
            {
                self.shared.replicas.keep(mark.core, mark.number);
                has_news = true;
            }
            if has_news || has_begun {
                (self.bell)();
            }
        }
        let is_gated = members.gated.len() >= self.shared.replicas.cores()
            || !config.cluster.waits_for_replicas;
        let wish = members.in_sync.next_wish(end, is_gated, now_ms);
        let asked = self.shared.cluster.wish();
        if asked.as_ref().map(|asked| asked.request) != wish.map(|wish| wish.request) {
            self.shared.cluster.ask(wish);
        }
        if has_begun && self.is_on && !self.is_relayed {
            // The previous primary releases its clients when it receives this.
            self.stream.append(b"*1\r\n$4\r\nPING\r\n");
            self.unqueue(0);
        }
    }
}

impl ReplicaLink {
    /// Whether the replica is this cluster node.
    pub(super) fn is_of(&self, node: NodeId) -> bool {
        self.joining.introduced.node == Some(node)
    }
}
