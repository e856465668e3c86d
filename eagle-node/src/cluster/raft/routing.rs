//! Routing of Raft messages. If the link between two members is broken, other members forward their
//! messages.
//!
//! ```text
//!   leader ──✕── follower      no direct response ─▶ the leader also sends via another member
//!       ╲         ╱            the follower responds on the routes on which it hears the leader
//!        another
//! ```
//!
//! A link may be broken in only one direction. A member that receives nothing directly does not
//! respond directly either, so a direct response proves both directions and ends the detour.
//!
//! A message is forwarded at most once: only a member that received it from its author does so.

use std::collections::BTreeMap;

/// Ticks of silence after which a route counts as broken. This is shorter than the election
/// timeout, so a broken link does not depose the leader.
const SILENT: u64 = 5;

/// The state of a member's routes to the other members.
#[derive(Debug, Default)]
pub(crate) struct Ways {
    ways: BTreeMap<u64, Way>,
}

/// When messages from one member last arrived.
#[derive(Debug, Default)]
struct Way {
    /// The last direct message.
    heard: Option<u64>,
    /// The last direct response.
    answered: Option<u64>,
    /// The last forwarded message, and the member that forwarded it.
    passed: Option<(u64, u64)>,
}

/// The routes chosen for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    /// Send it directly to its receiver.
    pub(crate) is_straight: bool,
    /// Send it to this member, which forwards it.
    pub(crate) by: Option<u64>,
}

impl Ways {
    /// Records a message that arrived directly or via another member.
    pub(crate) fn hear(&mut self, author: u64, by: Option<u64>, is_answer: bool, now: u64) {
        let way = self.ways.entry(author).or_default();
        match by {
            Some(by) => way.passed = Some((by, now)),
            None if is_answer => (way.heard, way.answered) = (Some(now), Some(now)),
            None => way.heard = Some(now),
        }
    }

    /// Chooses the routes for a message to a member. Any of the `others` could forward it.
    pub(crate) fn choose(
        &self,
        to: u64,
        is_answer: bool,
        others: &[u64],
        now: u64,
        rng: &mut fastrand::Rng,
    ) -> Choice {
        let is_fresh = |at: Option<u64>| at.is_some_and(|at| now - at < SILENT);
        let way = self.ways.get(&to);
        if is_answer {
            let passed = way.and_then(|way| way.passed).filter(|(by, at)| {
                // A forgotten node forwards nothing.
                is_fresh(Some(*at)) && others.contains(by)
            });
            let is_straight = passed.is_none() || is_fresh(way.and_then(|way| way.heard));
            return Choice { is_straight, by: passed.map(|(by, _)| by) };
        }
        if is_fresh(way.and_then(|way| way.answered)) {
            return Choice { is_straight: true, by: None };
        }
        let others: Vec<u64> = others.iter().copied().filter(|other| *other != to).collect();
        let answers = |other: &u64| is_fresh(self.ways.get(other).and_then(|way| way.answered));
        let able: Vec<u64> = others.iter().copied().filter(answers).collect();
        let by = rng.choice(if able.is_empty() { others } else { able });
        Choice { is_straight: true, by }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_take_a_detour_until_an_answer_comes_straight() {
        // The leader sends to 2. Member 3 responds to it, 4 does not.
        let (mut ways, mut rng) = (Ways::default(), fastrand::Rng::with_seed(1));
        let straight = Choice { is_straight: true, by: None };
        let mut choose =
            |ways: &Ways, is_answer, now| ways.choose(2, is_answer, &[2, 3, 4], now, &mut rng);
        ways.hear(2, None, true, 10);
        assert_eq!(choose(&ways, false, 10 + SILENT - 1), straight);
        ways.hear(3, None, true, 10 + SILENT);
        let both = Choice { is_straight: true, by: Some(3) };
        assert_eq!(choose(&ways, false, 10 + SILENT), both);
        // A message that is not a response proves only one direction.
        ways.hear(2, None, false, 10 + SILENT);
        assert_eq!(choose(&ways, false, 10 + SILENT), both);
    }

    #[test]
    fn an_answer_goes_the_ways_on_which_its_asker_is_heard() {
        // At first nothing is known. Then the requester is heard via 3, then on both routes.
        let (mut ways, mut rng) = (Ways::default(), fastrand::Rng::with_seed(1));
        let mut choose = |ways: &Ways, now| ways.choose(2, true, &[2, 3, 4], now, &mut rng);
        assert_eq!(choose(&ways, 1), Choice { is_straight: true, by: None });
        ways.hear(2, Some(3), false, 10);
        assert_eq!(choose(&ways, 10), Choice { is_straight: false, by: Some(3) });
        ways.hear(2, None, false, 11);
        assert_eq!(choose(&ways, 11), Choice { is_straight: true, by: Some(3) });
        ways.hear(2, Some(5), false, 11);
        assert_eq!(choose(&ways, 11), Choice { is_straight: true, by: None }, "5 is no member");
        assert_eq!(choose(&ways, 10 + SILENT), Choice { is_straight: true, by: None });
    }
}
