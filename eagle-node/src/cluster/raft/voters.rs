//! Chooses the Raft voters. The leader changes the Raft configuration step by step until it matches
//! the topology (the cluster's agreed list of nodes).
//!
//! | nodes | voters |
//! | --- | --- |
//! | 1, 2 | 1: a second voter would only be a second node whose loss stops the cluster |
//! | 3, 4 | 3 |
//! | 5 and more | 5 |
//!
//! All other members are learners. They have the whole log and can become voters at once. A member
//! with `cluster-replica-async` is not counted, and votes only as long as no other one can.
//!
//! Voters are spread over zones first and hosts second, so that a majority survives the loss of any
//! one. Three vote instead of five if only that achieves this: with 4, 1 and 1 nodes on three
//! hosts, for instance. A voter is only replaced for a better spread, so the choice is stable.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};

use crate::topology::FailureDomain;

/// The failure domain (zone and host) of each node in the topology, by Raft ID.
type MemberDomains<'t> = BTreeMap<u64, FailureDomain<'t>>;

/// A member's state as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberProgress {
    /// It responds and its log is up to date.
    Current,
    /// Its log lags, or it has been silent briefly.
    Lagging,
    /// It has been silent for a long time.
    Gone,
}

/// The leader's next step.
#[derive(Debug, PartialEq)]
pub(super) enum VoterStep {
    /// The configuration matches.
    None,
    /// Propose this change.
    Change(ConfChangeV2),
    /// Transfer leadership to this voter, because the leader may no longer vote.
    TransferLeadership(u64),
}

/// The next step towards a Raft group of `members`.
pub(super) fn next(
    conf: &ConfState,
    members: &MemberDomains<'_>,
    async_ids: &BTreeSet<u64>,
    me: u64,
    health: impl Fn(u64) -> MemberProgress,
) -> VoterStep {
    if !conf.voters_outgoing.is_empty() {
        // The previous change is still in progress.
        return VoterStep::None;
    }
    let voters: BTreeSet<u64> = conf.voters.iter().copied().collect();
    let learners: BTreeSet<u64> = conf.learners.iter().copied().collect();
    let mut candidates = members.clone();
    // A leader that leaves needs a successor, even an asynchronous one.
    if members.contains_key(&me) || async_ids.len() < members.len() {
        candidates.retain(|id, _| !async_ids.contains(id));
    }
    let mut desired_voters = desired_voters(&voters, &learners, &candidates, me, &health);
    if async_ids.contains(&me) {
        desired_voters.retain(|id| health(*id) == MemberProgress::Current);
        if let Some(next) = desired_voters.intersection(&voters).next() {
            return VoterStep::TransferLeadership(*next);
        }
        desired_voters.extend(voters.iter().filter(|id| members.contains_key(id)));
    }
    let mut changes = Vec::new();
    if members.contains_key(&me) {
        let known = voters.union(&learners);
        changes.extend(
            known
                .filter(|id| !members.contains_key(id))
                .map(|id| (ConfChangeType::RemoveNode, *id)),
        );
    } else if let Some(next) = desired_voters.iter().find(|id| voters.contains(id)) {
        return VoterStep::TransferLeadership(*next);
    } else {
        desired_voters.insert(me);
    }
    let new = members.keys().filter(|id| !voters.contains(id) && !learners.contains(id));
    changes.extend(new.map(|id| (ConfChangeType::AddLearnerNode, *id)));
    changes.extend(desired_voters.difference(&voters).map(|id| (ConfChangeType::AddNode, *id)));
    let demoted = voters.difference(&desired_voters).filter(|id| members.contains_key(id));
    changes.extend(demoted.map(|id| (ConfChangeType::AddLearnerNode, *id)));
    if changes.is_empty() {
        return VoterStep::None;
    }
    let mut change = ConfChangeV2::default();
    change.set_transition(ConfChangeTransition::Auto);
    let singles = changes.into_iter().map(|(kind, node_id)| {
        let mut single = ConfChangeSingle { node_id, ..ConfChangeSingle::default() };
        single.set_change_type(kind);
        single
    });
    change.set_changes(singles.collect::<Vec<_>>().into());
    VoterStep::Change(change)
}

/// The members that should vote: an odd number. The leader and current voters are preferred.
fn desired_voters(
    voters: &BTreeSet<u64>,
    learners: &BTreeSet<u64>,
    members: &MemberDomains<'_>,
    me: u64,
    health: impl Fn(u64) -> MemberProgress,
) -> BTreeSet<u64> {
    let rank = |id: &u64| match (voters.contains(id), health(*id)) {
        _ if *id == me => Some(0),
        (true, MemberProgress::Current | MemberProgress::Lagging) => Some(1),
        (false, MemberProgress::Current) if learners.contains(id) => Some(2),
        (true, MemberProgress::Gone) => Some(3),
        (false, _) => None,
    };
    let mut eligible: Vec<(i32, u64)> =
        members.keys().filter_map(|id| Some((rank(id)?, *id))).collect();
    eligible.sort_unstable();
    let eligible: Vec<u64> = eligible.into_iter().map(|(_, id)| id).collect();
    let voters_max = match members.len() {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    };
    let count = voters_max.min(eligible.len());
    let count = if count % 2 == 0 { count.saturating_sub(1) } else { count };
    let choose = |count| spread_voters(&eligible, count, members, me, &health);
    let chosen = choose(count);
    if count == 5 && domain_has_majority(&chosen, members) != [false; 2] {
        let fewer = choose(3);
        // A lagging voter may be dead. Two of those among three would stop the cluster.
        let is_safe =
            fewer == *voters || fewer.iter().all(|id| health(*id) == MemberProgress::Current);
        if is_safe && domain_has_majority(&fewer, members) < domain_has_majority(&chosen, members) {
            return fewer;
        }
    }
    chosen
}

/// Takes the first `count` of `ranked`, and swaps them for later ones while that improves the
/// spread.
fn spread_voters(
    ranked: &[u64],
    count: usize,
    members: &MemberDomains<'_>,
    me: u64,
    health: impl Fn(u64) -> MemberProgress,
) -> BTreeSet<u64> {
    let mut chosen: BTreeSet<u64> = ranked[..count].iter().copied().collect();
    loop {
        let mut swaps = Vec::new();
        let is_replaceable = |(_, id): &(usize, &u64)| **id != me && chosen.contains(id);
        for (old_rank, &old) in ranked.iter().enumerate().filter(is_replaceable) {
            let rest = || chosen.iter().copied().filter(|id| *id != old);
            let before = count_colocated(old, rest(), members);
            // A lagging member never displaces one that responds.
            let is_eligible =
                |id: &u64| !chosen.contains(id) && health(*id) == MemberProgress::Current;
            let others = ranked.iter().copied().enumerate().filter(|(_, id)| is_eligible(id));
            let best = others.map(|(rank, id)| (count_colocated(id, rest(), members), rank, id));
            if let Some((after, rank, new)) = best.min().filter(|(after, ..)| *after < before) {
                swaps.push((before, Reverse((after, rank)), old_rank, old, new));
            }
        }
        // Each swap lowers the number of pairs that share a zone or a host, so this terminates.
        let Some((.., old, new)) = swaps.into_iter().max() else { return chosen };
        chosen.remove(&old);
        chosen.insert(new);
    }
}

/// How many of `others` are in the zone of a member, and how many on its host.
fn count_colocated(
    id: u64,
    others: impl Iterator<Item = u64>,
    members: &MemberDomains<'_>,
) -> [usize; 2] {
    others.fold([0; 2], |counts, other| {
        let [zone, host] = members[&id].overlap_with(members[&other]).map(usize::from);
        [counts[0] + zone, counts[1] + host]
    })
}

/// Whether some zone has a majority of these voters, and whether some host has.
fn domain_has_majority(voters: &BTreeSet<u64>, members: &MemberDomains<'_>) -> [bool; 2] {
    let count = |id: &u64| count_colocated(*id, voters.iter().copied(), members);
    [0, 1].map(|level| voters.iter().any(|id| 2 * count(id)[level] > voters.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies steps until the configuration matches. Returns the voters, the learners and any new
    /// leader.
    fn settle(
        voters: &[u64],
        members: &[u64],
        me: u64,
        gone: &[u64],
    ) -> (Vec<u64>, Vec<u64>, Option<u64>) {
        let mut conf = ConfState { voters: voters.to_vec(), ..ConfState::default() };
        let members: MemberDomains<'_> =
            members.iter().map(|id| (*id, FailureDomain::default())).collect();
        let health =
            |id| if gone.contains(&id) { MemberProgress::Gone } else { MemberProgress::Current };
        for _ in 0..10 {
            let change = match next(&conf, &members, &BTreeSet::new(), me, health) {
                VoterStep::None => return (conf.voters, conf.learners, None),
                VoterStep::TransferLeadership(to) => return (conf.voters, conf.learners, Some(to)),
                VoterStep::Change(change) => change,
            };
            for change in change.changes.iter() {
                let id = change.node_id;
                conf.voters.retain(|known| *known != id);
                conf.learners.retain(|known| *known != id);
                match change.get_change_type() {
                    ConfChangeType::AddNode => conf.voters.push(id),
                    ConfChangeType::AddLearnerNode => conf.learners.push(id),
                    ConfChangeType::RemoveNode => {}
                }
            }
            conf.voters.sort_unstable();
            conf.learners.sort_unstable();
        }
        panic!("it never settles: {conf:?}");
    }

    #[test]
    fn an_odd_number_votes_and_all_others_learn() {
        // Two nodes have one voter, three or four have three, and more have five.
        assert_eq!(settle(&[1], &[1, 2], 1, &[]), (vec![1], vec![2], None));
        assert_eq!(settle(&[1], &[1, 2, 3], 1, &[]), (vec![1, 2, 3], vec![], None));
        assert_eq!(settle(&[1], &[1, 2, 3, 4], 1, &[]), (vec![1, 2, 3], vec![4], None));
        assert_eq!(
            settle(&[1, 2, 3], &[1, 2, 3, 4, 5, 6], 3, &[]),
            (vec![1, 2, 3, 4, 5], vec![6], None)
        );
    }

    #[test]
    fn a_dead_voter_is_replaced_by_a_learner() {
        // Only if a learner is available. A forgotten node is removed.
        assert_eq!(settle(&[1, 2, 3], &[1, 2, 3, 4], 1, &[3]), (vec![1, 2, 4], vec![3], None));
        assert_eq!(settle(&[1, 2, 3], &[1, 2, 3], 1, &[3]), (vec![1, 2, 3], vec![], None));
        assert_eq!(settle(&[1, 2, 3], &[1, 2], 2, &[3]), (vec![2], vec![1], None));
    }

    #[test]
    fn a_forgotten_leader_transfers_its_leadership() {
        // If there is no other voter yet, a learner is promoted first.
        assert_eq!(settle(&[1, 2, 3], &[2, 3], 1, &[]), (vec![1, 2, 3], vec![], Some(2)));
        assert_eq!(settle(&[1], &[2], 1, &[]), (vec![1, 2], vec![], Some(2)));
    }
}
