//! Routing of Raft messages. If the link between two members is broken, other members forward their
//! messages.
//!
//! ```text
//!   leader ──✕── follower      no direct response ─▶ the leader also sends via another member
//!       ╲         ╱            the follower responds on the routes on which it hears the leader
//!         another
//! ```
//!
//! A link may be broken in only one direction. A member that receives nothing directly does not
//! respond directly either, so a direct response proves both directions and ends the detour.
//!
//! A message is forwarded at most once: only a member that received it from its author does so.

use std::collections::BTreeMap;

/// Ticks of silence after which a route counts as broken. This is shorter than the election
/// timeout, so a broken link does not depose the leader.
const SILENT_TICKS: u64 = 5;

/// The state of a member's routes to the other members.
#[derive(Debug, Default)]
pub(crate) struct RouteTable {
    routes: BTreeMap<u64, PeerRoute>,
}

/// When messages from one member last arrived.
#[derive(Debug, Default)]
struct PeerRoute {
    /// The last direct message.
    direct_at: Option<u64>,
    /// The last direct response.
    response_at: Option<u64>,
    /// The last forwarded message, and the member that forwarded it.
    forwarded: Option<(u64, u64)>,
}

/// The routes chosen for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RouteChoice {
    /// Send it directly to its receiver.
    pub(crate) is_direct: bool,
    /// Send it to this member, which forwards it.
    pub(crate) via: Option<u64>,
}

impl RouteTable {
    /// Records a message that arrived directly or via another member.
    pub(crate) fn record_message(
        &mut self,
        author: u64,
        via: Option<u64>,
        is_response: bool,
        now: u64,
    ) {
        let route = self.routes.entry(author).or_default();
        match via {
            Some(via) => route.forwarded = Some((via, now)),
            None if is_response => (route.direct_at, route.response_at) = (Some(now), Some(now)),
            None => route.direct_at = Some(now),
        }
    }

    /// Chooses the routes for a message to a member. Any of the sorted `others` could forward it.
    pub(crate) fn choose(
        &self,
        to: u64,
        is_response: bool,
        others: &[u64],
        now: u64,
        rng: &mut fastrand::Rng,
    ) -> RouteChoice {
        let is_fresh = |at: Option<u64>| at.is_some_and(|at| now - at < SILENT_TICKS);
        let route = self.routes.get(&to);
        let forwarded = route.and_then(|route| route.forwarded).filter(|(via, at)| {
            // A forgotten node forwards nothing.
            is_fresh(Some(*at)) && others.binary_search(via).is_ok()
        });
        if is_response {
            let is_direct =
                forwarded.is_none() || is_fresh(route.and_then(|route| route.direct_at));
            return RouteChoice { is_direct, via: forwarded.map(|(via, _)| via) };
        }
        if is_fresh(route.and_then(|route| route.response_at)) {
            return RouteChoice { is_direct: true, via: None };
        }
        // The search starts at a random member, and usually ends there.
        let (before, after) = others.split_at(rng.usize(..others.len().max(1)));
        let mut others = after.iter().chain(before).copied().filter(|other| *other != to);
        let responds =
            |other: &u64| is_fresh(self.routes.get(other).and_then(|route| route.response_at));
        // A detour that works is kept: many members may be cut off too, and no grant is resent.
        let proven = forwarded.map(|(via, _)| via).filter(responds);
        let via = proven.or_else(|| others.clone().find(responds)).or_else(|| others.next());
        RouteChoice { is_direct: true, via }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_take_a_detour_until_a_direct_response_arrives() {
        // The leader sends to 2. Member 3 responds to it, 4 does not.
        let (mut routes, mut rng) = (RouteTable::default(), fastrand::Rng::with_seed(1));
        let direct = RouteChoice { is_direct: true, via: None };
        let mut choose = |routes: &RouteTable, is_response, now| {
            routes.choose(2, is_response, &[2, 3, 4], now, &mut rng)
        };
        routes.record_message(2, None, true, 10);
        assert_eq!(choose(&routes, false, 10 + SILENT_TICKS - 1), direct);
        routes.record_message(3, None, true, 10 + SILENT_TICKS);
        let both = RouteChoice { is_direct: true, via: Some(3) };
        assert_eq!(choose(&routes, false, 10 + SILENT_TICKS), both);
        // A message that is not a response proves only one direction.
        routes.record_message(2, None, false, 10 + SILENT_TICKS);
        assert_eq!(choose(&routes, false, 10 + SILENT_TICKS), both);
    }

    #[test]
    fn a_response_takes_the_routes_on_which_requests_arrive() {
        // At first nothing is known. Then the requester is heard via 3, then on both routes.
        let (mut routes, mut rng) = (RouteTable::default(), fastrand::Rng::with_seed(1));
        let mut choose =
            |routes: &RouteTable, now| routes.choose(2, true, &[2, 3, 4], now, &mut rng);
        assert_eq!(choose(&routes, 1), RouteChoice { is_direct: true, via: None });
        routes.record_message(2, Some(3), false, 10);
        assert_eq!(choose(&routes, 10), RouteChoice { is_direct: false, via: Some(3) });
        routes.record_message(2, None, false, 11);
        assert_eq!(choose(&routes, 11), RouteChoice { is_direct: true, via: Some(3) });
        routes.record_message(2, Some(5), false, 11);
        assert_eq!(
            choose(&routes, 11),
            RouteChoice { is_direct: true, via: None },
            "5 is no member"
        );
        assert_eq!(choose(&routes, 10 + SILENT_TICKS), RouteChoice { is_direct: true, via: None });
    }
}
