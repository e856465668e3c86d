//! The placement policy: on which core a connection belongs.
//!
//! | most of a connection's requests | it goes to | unless |
//! | --- | --- | --- |
//! | use one shard | that shard's core | that thread is half busy, and busier than its own |
//! | use several shards, or are short transactions or mixed pipelines on changing shards | the *gathering* core | the node has enough CPUs to gain from more threads |
//! | may use any key | the gathering core | |
//! | are mixed pipelines, which only a few connections send | the gathering core | the node is busy |
//! | use single keys of many shards, with few CPUs | the gathering core | that thread is half busy |
//! | use single keys of many shards otherwise | it stays | |
//!
//! Requests on several shards *hold* the other cores ([`crate::core::hold`]). That is cheapest if
//! one thread makes all holds, because it keeps the cores from one request to the next. That
//! also holds for single keys. But with many CPUs, spreading the connections again would take too
//! long when the load rises.
//!
//! A saturated thread *sheds* the connections that placement has brought or kept there, to any
//! thread that is not saturated, which then does their network I/O and parsing. If the kernel has
//! put them there, they only go to a nearly idle one. It keeps those whose requests may use any
//! key, because these run one at a time wherever they are.
//!
//! A connection does not flap: the thresholds for joining and shedding are far apart, and each
//! move quadruples the time until the next.

use std::cmp::Ordering;

use super::{
    HostSize,
    load::{BUSY_LOAD, SATURATED_LOAD},
};
use crate::origin::CoreId;

/// The requests in a connection's first window, and in its longest. Each window is twice as long
/// as the one before, so a short-lived connection is placed early, and chance rarely moves another.
const FIRST_WINDOW: u16 = 4;
const WINDOW_MAX: u16 = 256;
/// A shorter window shows no preference for a shard, and gathers only with 7/8 of its requests.
const SIGNIFICANT_WINDOW: u16 = 32;
/// A thread takes a connection that has been shed below this load.
const REJOIN_LOAD: u8 = BUSY_LOAD / 2;
/// Up to this many mixed pipelines are faster on one thread than on several, where each waits for a
/// message at each change of shard. They stay up to twice as many, as one that moves counts twice.
const FEW_PIPELINES_MAX: u32 = 4;
/// A saturated thread sheds up to one in this many of its connections for each load report.
const SHED_DIVISOR: usize = 8;
/// The minimum time after a connection's first move and after any, in microseconds.
const FIRST_PAUSE_US: u64 = 10_000;
const PAUSE_US_MAX: u64 = 10_000_000;
/// A connection that has stayed this long starts again with the first pause.
const SETTLED_US: u64 = 60_000_000;

/// How many of its connections a thread may shed until its next load report.
pub(crate) fn shed_budget(load: u8, connections: usize) -> usize {
    // A single connection would only saturate another thread.
    if load >= SATURATED_LOAD { connections.saturating_sub(1).div_ceil(SHED_DIVISOR) } else { 0 }
}

/// The shards that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestReach {
    /// The shard of this core.
    Shard(CoreId),
    /// The same, for a request that holds that core unless it runs there.
    HeldShard(CoreId),
    /// Some keys on several shards.
    Several,
    /// Any key of any shard.
    AnyKey,
}

/// What a decision depends on besides the connection's own requests.
pub trait NodeView {
    /// The connection's core.
    fn home(&self) -> CoreId;

    /// The numbers of cores and CPUs.
    fn host(&self) -> HostSize;

    /// How busy a core's thread is, in percent.
    fn load(&self, id: CoreId) -> u8;

    /// The core on which connections gather. `None` if this connection cannot hold cores.
    fn gathering_core(&self) -> Option<CoreId>;

    /// How many connections send mixed pipelines, if this one does and the node has time to spare.
    fn pipelines(&self) -> Option<u32>;

    /// A random core with a CPU of its own, if the connection's core may shed another connection
    /// now.
    fn shed_candidate(&self) -> Option<CoreId>;
}

/// A decision to move a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveDecision {
    /// Its new core.
    pub to: CoreId,
    /// It leaves because its thread is saturated.
    pub is_shed: bool,
}

/// The requests of the current window.
#[derive(Clone, Copy, Debug, Default)]
struct RequestMix {
    total: u16,
    /// Those that hold cores, and those among them that may use any key.
    several: u16,
    any_key: u16,
    /// The Boyer-Moore majority vote among single shards.
    candidate: u16,
    margin: u16,
}

impl RequestMix {
    /// What most requests need, if there is a clear majority.
    fn majority(self) -> Option<RequestReach> {
        let is_significant = self.total >= SIGNIFICANT_WINDOW;
        if is_significant && 4 * self.margin >= 3 * self.total {
            return Some(RequestReach::Shard(CoreId(self.candidate)));
        }
        let eighths = if is_significant { 4 } else { 7 };
        let is_any_key = 2 * self.any_key >= self.several;
        let reach = if is_any_key { RequestReach::AnyKey } else { RequestReach::Several };
        (8 * self.several >= eighths * self.total).then_some(reach)
    }
}

/// The placement state of one connection.
#[derive(Debug)]
pub struct ConnectionPlacement {
    mix: RequestMix,
    window: u16,
    /// Its recent moves.
    moves: u8,
    /// Its last move was a shed.
    was_shed: bool,
    /// It stays until then, in monotonic microseconds.
    paused_until_us: u64,
    /// It has tried to move for the payload of its next request.
    pub(crate) follows_payload: bool,
    /// The load report of its core after which it has last sent a mixed pipeline.
    pub(crate) pipeline_report: Option<u32>,
}

impl Default for ConnectionPlacement {
    fn default() -> Self {
        let mix = RequestMix::default();
        Self {
            mix,
            window: FIRST_WINDOW,
            moves: 0,
            was_shed: false,
            paused_until_us: 0,
            follows_payload: false,
            pipeline_report: None,
        }
    }
}

impl ConnectionPlacement {
    /// Counts a request. Returns true if [`Self::decide`] is due.
    #[inline]
    pub fn record(&mut self, reach: RequestReach) -> bool {
        let mix = &mut self.mix;
        if mix.total >= self.window {
            return true;
        }
        mix.total += 1;
        if let RequestReach::Shard(CoreId(id)) | RequestReach::HeldShard(CoreId(id)) = reach {
            mix.candidate = if mix.margin == 0 { id } else { mix.candidate };
            mix.margin = if mix.candidate == id { mix.margin + 1 } else { mix.margin - 1 };
        }
        if !matches!(reach, RequestReach::Shard(_)) {
            mix.several += 1;
            mix.any_key += u16::from(reach == RequestReach::AnyKey);
        }
        mix.total == self.window
    }

    /// Whether its window already shows that it uses the shard of this core.
    #[inline]
    pub(crate) fn uses_shard(&self, id: CoreId) -> bool {
        self.mix.margin >= SIGNIFICANT_WINDOW
            && self.mix.majority() == Some(RequestReach::Shard(id))
    }

    /// Ends a window without a decision.
    pub fn skip(&mut self) {
        (self.mix, self.window) = (RequestMix::default(), (2 * self.window).min(WINDOW_MAX));
    }

    /// Ends a window, and decides whether the connection moves.
    pub fn decide(&mut self, node: &impl NodeView, now_us: u64) -> Option<MoveDecision> {
        let (majority, is_significant) =
            (self.mix.majority(), self.mix.total >= SIGNIFICANT_WINDOW);
        self.skip();
        if now_us < self.paused_until_us {
            return None;
        }
        let decision = match majority {
            Some(majority) => self.choose(majority, node)?,
            None if is_significant => self.choose_for_scattered(node)?,
            None => return None,
        };
        if now_us >= self.paused_until_us + SETTLED_US {
            self.moves = 0;
        }
        self.paused_until_us = now_us + (FIRST_PAUSE_US << (2 * self.moves)).min(PAUSE_US_MAX);
        (self.moves, self.was_shed) = ((self.moves + 1).min(8), decision.is_shed);
        Some(decision)
    }

    /// The move of a connection that uses single keys of many shards.
    fn choose_for_scattered(&self, node: &impl NodeView) -> Option<MoveDecision> {
        let (home, has_few_cpus) = (node.home(), !node.host().is_large());
        if let Some(pipelines) = node.pipelines()
            && let Some(to) = node.gathering_core()
            && pipelines <= FEW_PIPELINES_MAX * if to == home { 2 } else { 1 }
        {
            return (to != home).then_some(MoveDecision { to, is_shed: false });
        }
        let gathering_core = has_few_cpus.then(|| node.gathering_core()).flatten();
        let may_join = |to: &CoreId| *to != home && self.may_join(RequestReach::Several, *to, node);
        if let Some(to) = gathering_core.filter(may_join) {
            return Some(MoveDecision { to, is_shed: false });
        }
        // The kernel may have given one core several of a few busy connections.
        shed(node).filter(|shed| self.moves > 0 || node.load(shed.to) < REJOIN_LOAD)
    }

    fn choose(&self, majority: RequestReach, node: &impl NodeView) -> Option<MoveDecision> {
        let (preferred, may_spread) = match majority {
            RequestReach::Shard(id) | RequestReach::HeldShard(id) => (Some(id), true),
            RequestReach::Several if node.host().is_large() => (None, true),
            RequestReach::Several | RequestReach::AnyKey => (node.gathering_core(), false),
        };
        let (home, may_spread) = (node.home(), may_spread && node.host().has_own_cpus());
        match preferred {
            Some(to) if to != home => (!may_spread || self.may_join(majority, to, node))
                .then_some(MoveDecision { to, is_shed: false }),
            None if self.moves == 0 => None,
            _ => shed(node).filter(|_| may_spread),
        }
    }

    fn may_join(&self, majority: RequestReach, to: CoreId, node: &impl NodeView) -> bool {
        if self.was_shed {
            return node.load(to) < REJOIN_LOAD;
        }
        // If all threads are busy, it still saves the messages for its keys.
        let is_no_busier = match node.load(to).cmp(&node.load(node.home())) {
            Ordering::Greater => node.load(node.home()) >= SATURATED_LOAD,
            Ordering::Less | Ordering::Equal => true,
        };
        node.load(to) < BUSY_LOAD || is_no_busier && majority != RequestReach::Several
    }
}

/// The move from a saturated thread to one that is not.
fn shed(node: &impl NodeView) -> Option<MoveDecision> {
    let is_saturated = |id| node.load(id) >= SATURATED_LOAD;
    let to = node.shed_candidate().filter(|to| is_saturated(node.home()) && !is_saturated(*to))?;
    Some(MoveDecision { to, is_shed: true })
}

#[cfg(test)]
mod tests {
    use super::{RequestReach::*, *};

    /// The connection is on core 1, connections gather on core 0, and shed ones go to the last.
    /// There are four CPUs. It has their loads, and [`NodeView::pipelines`].
    struct FixedNode<'a>(&'a [u8], Option<u32>);

    impl NodeView for FixedNode<'_> {
        fn home(&self) -> CoreId {
            CoreId(1)
        }

        fn host(&self) -> HostSize {
            HostSize { cores: self.0.len() as u16, cpus: 4 }
        }

        fn load(&self, id: CoreId) -> u8 {
            self.0[id.index()]
        }

        fn gathering_core(&self) -> Option<CoreId> {
            Some(CoreId(0))
        }

        fn pipelines(&self) -> Option<u32> {
            self.1
        }

        fn shed_candidate(&self) -> Option<CoreId> {
            Some(CoreId(self.host().cores - 1))
        }
    }

    /// The moves among 100,000 requests, one every 100 us: each with its request number and core.
    fn moves(loads: &[u8], mut next: impl FnMut() -> RequestReach) -> Vec<(u64, u16)> {
        let mut placement = ConnectionPlacement::default();
        let mut after = |number: u64| {
            let is_due = placement.record(next());
            let decision =
                is_due.then(|| placement.decide(&FixedNode(loads, None), 100 * number))??;
            Some((number, decision.to.0))
        };
        (1..=100_000).filter_map(&mut after).collect()
    }

    #[test]
    fn the_requests_and_the_loads_decide_on_a_move() {
        // Each row has the loads, the requests, and the first move.
        let cases: [(&[u8], _, _); 10] = [
            (&[0, 0, 0], Several, Some((4, 0))),
            (&[0, 0, 0, 0], Shard(CoreId(2)), Some((60, 2))),
            (&[0, 0, 0, 0], Shard(CoreId(1)), None),
            (&[0, 0, 0, 0], Several, None),
            (&[100, 0], Several, Some((4, 0))),
            (&[100, 0, 0, 0], AnyKey, Some((4, 0))),
            (&[0, 10, 60, 0], Shard(CoreId(2)), None),
            (&[95, 90, 99, 95], Shard(CoreId(2)), Some((60, 2))),
            (&[0, 90, 0, 80], Shard(CoreId(1)), Some((60, 3))),
            (&[0, 90, 0, 85], Shard(CoreId(1)), None),
        ];
        for (loads, reach, first) in cases {
            assert_eq!(moves(loads, || reach).first().copied(), first, "{loads:?} {reach:?}");
        }
    }

    #[test]
    fn scattered_requests_gather_only_on_few_cpus_and_below_half_load() {
        // Two shards with a tenth of multi-shard requests are no majority. A saturated thread keeps
        // a connection that has never moved, unless another is nearly idle.
        let mut rng = fastrand::Rng::with_seed(1);
        let mut next = || if rng.u8(..10) == 0 { Several } else { Shard(CoreId(rng.u16(..2))) };
        assert_eq!(moves(&[0, 0], &mut next).first(), Some(&(60, 0)));
        assert_eq!(moves(&[50, 0], &mut next), []);
        assert_eq!(moves(&[0, 100, 0, 30], &mut next), []);
        assert_eq!(moves(&[0, 100, 0, 0], &mut next).first(), Some(&(60, 3)));
    }

    #[test]
    fn gathered_connections_spread_until_all_threads_are_saturated() {
        // The other thread is more than half busy with messages, and still takes the connection.
        let placement = ConnectionPlacement { moves: 1, ..ConnectionPlacement::default() };
        let target =
            |loads| placement.choose_for_scattered(&FixedNode(loads, None)).map(|shed| shed.to);
        assert_eq!(target(&[90, 100, 70]), Some(CoreId(2)));
        assert_eq!((target(&[90, 100, 90]), target(&[90, 80, 0])), (None, None));
    }

    #[test]
    fn only_a_few_mixed_pipelines_gather_on_a_large_host() {
        // The gathering thread is half busy with its own.
        let node = |pipelines| FixedNode(&[55; 4], pipelines);
        let moves = |it| ConnectionPlacement::default().choose_for_scattered(&node(it)).is_some();
        assert_eq!([Some(4), Some(5), None].map(moves), [true, false, false]);
    }

    #[test]
    fn moves_become_rare_if_they_never_settle() {
        // The connection stays on core 1 here, so each window asks for a move.
        assert_eq!(moves(&[0, 0], || Several).len(), 6);
    }
}
