//! The replicas of a cluster's group: cores wait until all in sync have what they have changed.
//!
//! ```text
//!  core: a part of the stream, with its number ─▶ its place in the stream ─▶ acknowledged by all in sync
//!   ▲                                                                                 │
//!   └──────────────── replies leave ◀── bell ◀── the number, published ◀──────────────┘
//! ```

use std::{
    collections::{BTreeSet, VecDeque},
    time::Instant,
};

use super::{Phase, ReplicaLink, Replicas, in_sync::InSync};
use crate::{
    core::replication::PartMark, origin::CoreId, shared::cluster::PoolState, topology::NodeId,
};

/// What the thread knows of this node's group.
#[derive(Debug)]
pub(super) struct Members {
    pub(super) in_sync: InSync,
    /// The version of the cluster's view that it has.
    version: u64,
    /// Parts of the stream that cores wait for, and the place behind each.
    marks: VecDeque<(u64, PartMark)>,
    /// The last announcement that replies wait, and the cores that have seen it.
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

/// What a replica has acknowledged by this link.
fn acknowledged(link: &ReplicaLink) -> Option<u64> {
    link.acked[0].filter(|_| matches!(link.phase, Phase::Streams))
}

impl Replicas {
    /// A core waits until replicas have all before the present end of the stream.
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

    /// Takes over the topology, if it has changed.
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
        // A node with new data has lost what it has acknowledged by a link of its last start. After
        // a loss of power nothing else ends that link in time.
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
            // Cores send later marks.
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
        // A link that began under another primary ends.
        self.links.retain(|link| match link.joining.introduced.node {
            Some(_) => Some(link.joining.introduced.since) == since,
            None => true,
        });
        // Some may get their copy now.
        self.supply();
    }

    /// Hears what the replicas have, and lets replies leave that all in sync have.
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
            // A replica must stay in sync while a core of this node hangs, to take over from it.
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
        // A client that gets its reply without a replica must not find that one in sync in INFO.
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
            // The primary before lets its clients come when it hears this.
            self.stream.append(b"*1\r\n$4\r\nPING\r\n");
            self.unqueue(0);
        }
    }
}

impl ReplicaLink {
    /// Whether this node of the cluster is at the other end.
    pub(super) fn is_of(&self, node: NodeId) -> bool {
        self.joining.introduced.node == Some(node)
    }
}
