//! Injects faults into a simulated group, in rounds.
//!
//! ```text
//!  a round: wait for a trigger ─▶ inject a fault ─▶ ... ─▶ wait for a failover ─▶ heal ─▶ recover
//! ```
//!
//! Many replication rules matter only briefly, such as while a proposal is uncommitted or just
//! after an election. Each fault therefore waits for a trigger. A third of the rounds use random
//! faults, and the others follow one of the `plots`.

use eagle_node::{core::jobs::ClusterChange, topology::Entry};

use super::{Group, TICK_MS, TIMEOUTS_MS, clients::Clients, member::Fate, plots};
use crate::sim::nodes::Trouble;

/// More ticks than any round takes.
const LONG: u64 = 1_000_000;
/// How long a failover may take beyond `cluster-node-timeout`. The Raft group may have to elect a
/// leader first, and the new primary waits for the old one.
const FAILOVER_MS: u64 = 3_500;
/// The maximum wait for any other trigger.
const CUE_MS: u64 = 2_500;

/// When a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cue {
    Now,
    /// After a few client requests.
    Soon,
    /// After a primary has noticed a missing replica.
    Later,
    /// A primary proposes to add a replica to the in-sync set.
    Asks,
    /// A replica joins or leaves the in-sync set.
    Joins,
    Leaves,
    /// A primary is elected, or starts to serve.
    Elected,
    Serves,
    /// A replica has flushed its data for a full sync.
    Loads,
    Starts,
    /// Any of these events.
    Change,
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Victim {
    /// The primary at the start of the round, and its replicas. A single replica counts as both.
    Primary,
    One,
    Other,
    /// The current primary.
    Heir,
    /// The leader of the Raft group.
    Leader,
}

/// The connections that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Net {
    /// The cluster bus.
    Bus,
    /// Replication links.
    Stream,
    All,
}

/// The directions that a fault affects, as seen from its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ways {
    In,
    Out,
    Both,
}

/// A fault. Unless noted otherwise, it lasts until the node is healed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Harm {
    /// The process is killed and restarts immediately.
    Kill,
    /// The node loses power or its disk, and restarts immediately.
    Empty,
    /// The node restarts immediately from an old backup of its whole directory.
    Restore,
    /// The node restarts immediately without its pools, even if it is the last in sync. Healing
    /// restores them.
    Unmount,
    /// The node crashes in a random way and stays down.
    Down,
    /// The whole process is suspended.
    Pause,
    /// Only the control plane is suspended, as when its disk hangs.
    Stall,
    /// A replica's connection is reset.
    Reset,
    /// An operator sends `CLUSTER FAILOVER FORCE` to a replica.
    Force,
    Hinder(Net, Ways, Trouble),
    /// Raft messages to the node take longer than a failover.
    Lag,
    /// Clients stop writing until the round ends, so a disconnected replica stays up to date.
    Lull,
    Heal,
}

/// A fault with its trigger and its target.
pub(super) type Blow = (Cue, Victim, Harm);

fn any_blow(rng: &mut fastrand::Rng) -> Blow {
    use Harm::{Down, Empty, Force, Heal, Kill, Lag, Lull, Pause, Reset, Restore, Stall, Unmount};
    let cues = [Cue::Now, Cue::Now, Cue::Soon, Cue::Later, Cue::Change, Cue::Change];
    let victims = [Victim::Primary, Victim::One, Victim::Other, Victim::Heir, Victim::Leader];
    let harms = [
        Kill, Kill, Empty, Restore, Unmount, Down, Pause, Stall, Reset, Force, Force, Lag, Lull,
        Heal,
    ];
    let late = Trouble::Late(rng.u64(1..4));
    let hinder = Harm::Hinder(
        pick(rng, &[Net::Bus, Net::Stream, Net::All]),
        pick(rng, &[Ways::In, Ways::Out, Ways::Both]),
        pick(rng, &[Trouble::Lost, Trouble::Held, Trouble::Lossy, late]),
    );
    let harm = if rng.u8(..3) == 0 { hinder } else { pick(rng, &harms) };
    (pick(rng, &cues), pick(rng, &victims), harm)
}

fn pick<T: Copy>(rng: &mut fastrand::Rng, all: &[T]) -> T {
    all[rng.usize(..all.len())]
}

/// The state of the group that triggers are evaluated on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sight {
    asks: bool,
    in_sync: usize,
    since: u64,
    /// The election epoch of the newest primary, if it is serving.
    serves: Option<u64>,
    loads: bool,
    starts: u64,
}

impl Sight {
    fn of(group: &Group) -> Self {
        let members = || group.members.iter().filter(|member| member.is_up());
        let mut wishes = members().filter_map(|member| member.shared().cluster.wish());
        let (agreed, primary) = (group.agreed(), &group.members[group.primary()]);
        Self {
            asks: wishes.any(|wish| matches!(wish.entry, Entry::InSync { is_in: true, .. })),
            in_sync: agreed.map_or(0, |agreed| agreed.in_sync.len()),
            since: agreed.map_or(0, |agreed| agreed.since),
            serves: primary.leads_since().filter(|_| primary.serves()),
            loads: members().any(|member| member.follower.is_loading()),
            starts: group.members.iter().map(|member| member.starts).sum(),
        }
    }

    /// Whether a trigger has fired since the previous observation.
    fn shows(self, cue: Cue, before: Self) -> bool {
        match cue {
            Cue::Now | Cue::Soon | Cue::Later => false,
            Cue::Asks => self.asks,
            Cue::Joins => self.in_sync > before.in_sync,
            Cue::Leaves => self.in_sync < before.in_sync,
            Cue::Elected => self.since > before.since,
            Cue::Serves => self.serves > before.serves,
            Cue::Loads => self.loads,
            Cue::Starts => self.starts > before.starts,
            Cue::Change => self != before,
        }
    }
}

impl Group {
    /// Runs one round: injects some faults, then heals them.
    ///
    /// # Errors
    /// If an invariant is violated, or the group does not recover.
    pub fn suffer(&mut self, clients: &mut Clients) -> Result<(), String> {
        let mut rng = self.world.rng.fork();
        if self.plots.is_empty() {
            let (has_three, is_long) = (self.members.len() > 2, self.timeout_ms > TIMEOUTS_MS[0]);
            self.plots = plots::that_fit(has_three, is_long, &mut rng);
        }
        let is_plot = rng.u8(..3) > 0;
        let mut blows = is_plot.then(|| self.plots.pop()).flatten().unwrap_or_default().to_vec();
        for _ in 0..if is_plot { rng.usize(..4) / 3 } else { rng.usize(2..7) } {
            blows.insert(rng.usize(..=blows.len()), any_blow(&mut rng));
        }
        self.move_leader(clients)?;
        let mut cast: Vec<usize> = (0..self.members.len()).collect();
        rng.shuffle(&mut cast);
        cast.sort_by_key(|node| *node != self.primary());
        let began = Sight::of(self);
        for (cue, victim, harm) in blows {
            self.wait_for(clients, cue)?;
            let node = match victim {
                Victim::Primary => cast[0],
                Victim::One => cast[1],
                Victim::Other => cast[cast.len() - 1],
                Victim::Heir => self.primary(),
                Victim::Leader => self.leader().unwrap_or(cast[0]),
            };
            self.story.push(format!("{} ms: {cue:?}, {harm:?} node {node} ({victim:?})", self.ms));
            self.strike(clients, node, harm)?;
        }
        self.pass(clients, 2 * TICK_MS)?;
        // Clients can only observe a lost write once the next primary serves.
        let most_ms = self.timeout_ms + FAILOVER_MS;
        self.wait(clients, if is_plot { most_ms } else { rng.u64(..most_ms) }, |group, _| {
            let sight = Sight::of(group);
            sight.since > began.since && sight.serves == Some(sight.since)
        })?;
        self.pass(clients, rng.u64(200..800))?;
        self.story.push(format!("{} ms: all are healed", self.ms));
        (0..self.nodes).for_each(|node| self.heal(node));
        clients.is_lull = false;
        // Sometimes the next round starts before the group has recovered.
        if rng.u8(..5) == 0 { self.pass(clients, rng.u64(..1_000)) } else { self.settle(clients) }
    }

    fn leader(&self) -> Option<usize> {
        let leads = |node: usize| {
            let member = self.world.plane(node)?.member();
            member.is_leader().then(|| (member.term(), node))
        };
        (0..self.nodes).filter_map(leads).max().map(|(_, node)| node)
    }

    /// Moves Raft leadership to a random node, rarely the primary. Losing both at once delays the
    /// failover until the lease has expired.
    fn move_leader(&mut self, clients: &mut Clients) -> Result<(), String> {
        let [first, second] = [(); 2].map(|()| self.world.rng.usize(..self.nodes));
        let next = if first == self.primary() { second } else { first };
        let id = self.world.id(next);
        if let Some(plane) = self.leader().and_then(|leader| self.world.plane_mut(leader)) {
            plane.hand_over(Some(id));
        }
        let ms = self.world.rng.u64(200..400);
        self.pass(clients, ms)
    }

    fn wait_for(&mut self, clients: &mut Clients, cue: Cue) -> Result<(), String> {
        let most_ms = match cue {
            Cue::Now => 0,
            Cue::Soon => self.world.rng.u64(TICK_MS..300),
            Cue::Later => self.world.rng.u64(300..1_200),
            Cue::Elected | Cue::Serves => self.timeout_ms + FAILOVER_MS,
            _ => CUE_MS,
        };
        let mut last = Sight::of(self);
        let has_come = |group: &Self, _: &Clients| {
            let sight = Sight::of(group);
            sight.shows(cue, std::mem::replace(&mut last, sight))
        };
        self.wait(clients, most_ms, has_come).map(drop)
    }

    fn strike(&mut self, clients: &mut Clients, node: usize, harm: Harm) -> Result<(), String> {
        let mut rng = self.world.rng.fork();
        match harm {
            Harm::Kill => self.stop(node, rng.u64(1..4), Fate::Killed),
            Harm::Empty => {
                self.stop(node, rng.u64(1..4), pick(&mut rng, &[Fate::PowerLost, Fate::Emptied]));
            }
            Harm::Restore => self.stop(node, rng.u64(1..4), Fate::Restored),
            Harm::Unmount => self.stop(node, rng.u64(1..4), Fate::Unmounted),
            Harm::Down => self.stop(node, LONG, Fate::any(&mut rng)),
            Harm::Stall => self.world.pause(node, LONG),
            Harm::Pause => {
                self.world.pause(node, LONG);
                if let Some(member) = self.members.get_mut(node) {
                    member.wakes_ms = u64::MAX;
                }
            }
            Harm::Reset => {
                if let Some(member) = self.members.get_mut(node) {
                    member.follower.reset();
                }
            }
            Harm::Force => return self.force(node),
            Harm::Hinder(net, ways, trouble) => self.hinder(node, net, ways, trouble),
            Harm::Lag => {
                let ticks = self.timeout_ms / TICK_MS + rng.u64(8..16);
                self.hinder(node, Net::Bus, Ways::In, Trouble::Late(ticks));
            }
            Harm::Lull => clients.is_lull = true,
            Harm::Heal => self.heal(node),
        }
        Ok(())
    }

    /// Submits the proposal of `CLUSTER FAILOVER FORCE`.
    fn force(&mut self, at: usize) -> Result<(), String> {
        let node = self.world.id(at);
        let topology = self.world.topology(at).filter(|_| !self.world.is_paused(at));
        let group = topology.and_then(|topology| topology.group_of(node));
        let Some(group) = group.filter(|group| group.primary != node) else { return Ok(()) };
        let entry = Entry::Lead { node, since: group.since, is_forced: false, has_ended: false };
        self.world.wish(at, 1, ClusterChange::Change(entry))
    }

    fn hinder(&mut self, node: usize, net: Net, ways: Ways, trouble: Trouble) {
        for other in (0..self.nodes).filter(|other| *other != node) {
            let inwards = (ways != Ways::Out).then_some(((other, node), trouble));
            let outwards = (ways != Ways::In).then_some(((node, other), trouble));
            let both = inwards.into_iter().chain(outwards);
            self.world.troubles.extend(both.clone().filter(|_| net != Net::Stream));
            self.troubles.extend(both.filter(|_| net != Net::Bus));
        }
    }

    fn heal(&mut self, node: usize) {
        self.remount(node);
        for troubles in [&mut self.world.troubles, &mut self.troubles] {
            troubles.retain(|(from, to), _| *from != node && *to != node);
        }
        if self.world.plane(node).is_none() {
            self.world.stop(node, 0);
        }
        // The threads of a process wake in any order, so cores may serve with a stale topology.
        if self.world.is_paused(node) {
            let ticks = self.world.rng.u64(..4);
            self.world.pause(node, ticks);
        }
        if let Some(member) = self.members.get_mut(node) {
            member.wakes_ms = member.wakes_ms.min(self.ms + self.world.rng.u64(..2 * TICK_MS));
        }
    }
}
