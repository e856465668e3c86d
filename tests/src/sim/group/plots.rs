//! Fault sequences that random choice would rarely produce. Each targets a window in which a single
//! rule protects a write. The seed still selects the nodes, the timing and extra faults.

use super::faults::{
    Blow,
    Cue::{Asks, Elected, Joins, Later, Leaves, Loads, Now, Serves, Soon, Starts},
    Harm::{
        self, Down, Empty, Force, Heal, Hinder, Kill, Lag, Lull, Reset, Restore, Stall, Unmount,
    },
    Net,
    Victim::{One, Other, Primary},
    Ways,
};
use crate::sim::nodes::Trouble;

const CUT_OFF: Harm = Hinder(Net::All, Ways::Both, Trouble::Lost);
const NO_STREAM: Harm = Hinder(Net::Stream, Ways::Both, Trouble::Held);
const SLOW_STREAM: Harm = Hinder(Net::Stream, Ways::In, Trouble::Lossy);
/// The control plane receives nothing, or its messages are held back.
const DEAF: Harm = Hinder(Net::Bus, Ways::In, Trouble::Lost);
const MUTE: Harm = Hinder(Net::Bus, Ways::Out, Trouble::Held);
const SLOW_OUT: Harm = Hinder(Net::Bus, Ways::Out, Trouble::Late(12));

/// Scenarios for any group.
const OF_ANY: &[&[Blow]] = &[
    // Clients still reach the old primary.
    &[(Now, Primary, CUT_OFF)],
    // Replies from the Raft leader reach it after another primary has started serving.
    &[(Now, Primary, Lag), (Later, Primary, MUTE), (Now, Primary, NO_STREAM)],
    // A replica takes over while it lags, is about to leave the in-sync set, or has left it.
    &[(Now, One, NO_STREAM), (Soon, Primary, Down), (Now, One, Force)],
    &[(Now, Primary, MUTE), (Now, One, Reset), (Now, One, NO_STREAM), (Later, One, Force)],
    &[
        (Now, One, Reset),
        (Now, One, NO_STREAM),
        (Leaves, One, NO_STREAM),
        (Soon, Primary, Down),
        (Now, One, Force),
    ],
    // A replica takes over that has only just come into sync.
    &[(Now, One, Kill), (Loads, One, SLOW_STREAM), (Asks, One, NO_STREAM), (Joins, One, Force)],
    &[(Now, One, Kill), (Asks, One, NO_STREAM), (Now, Primary, DEAF), (Joins, One, Force)],
    // The old primary has more than the new one, and takes over again.
    &[(Now, One, NO_STREAM), (Soon, One, Force), (Elected, One, Heal), (Serves, Primary, Force)],
    // A replica crashes during a full sync, and its primary cannot remove it from the in-sync set.
    &[(Now, Primary, Stall), (Now, One, Kill), (Loads, One, Kill), (Starts, One, Force)],
    // A replica loses its data, and takes over. Its primary notices nothing, or is down.
    &[(Now, One, Lull), (Soon, One, NO_STREAM), (Now, One, Empty), (Joins, One, Force)],
    &[(Now, One, Empty), (Now, Primary, Down), (Starts, One, Force)],
    // A replica is restored from a backup while its primary is down.
    &[(Now, Other, Empty), (Now, One, Restore), (Now, Primary, Down)],
    // The last node in sync starts without its pools, and its replicas can reach it again.
    &[
        (Now, One, Reset),
        (Now, One, NO_STREAM),
        (Now, Other, Reset),
        (Now, Other, NO_STREAM),
        (Leaves, One, NO_STREAM),
        (Later, Primary, Unmount),
        (Starts, One, Heal),
        (Now, Other, Heal),
    ],
];

/// Scenarios for a group of two.
const OF_TWO: &[&[Blow]] = &[
    // The proposal that adds a replica arrives after the primary has restarted.
    &[
        (Now, One, Kill),
        (Asks, Primary, SLOW_OUT),
        (Now, One, NO_STREAM),
        (Soon, Primary, Kill),
        (Now, Primary, Heal),
        (Now, One, NO_STREAM),
        (Joins, One, Force),
    ],
];

/// Scenarios for a group of three.
const OF_THREE: &[&[Blow]] = &[
    // The proposal that adds a replica arrives after an election.
    &[
        (Now, One, Kill),
        (Asks, Primary, MUTE),
        (Now, One, NO_STREAM),
        (Now, Other, Force),
        (Serves, One, Reset),
        (Soon, Primary, Heal),
        (Now, One, NO_STREAM),
        (Joins, One, Force),
    ],
    // The first of two new primaries has more than the second.
    &[(Now, Other, NO_STREAM), (Soon, One, Force), (Later, Other, Force)],
];

/// The old primary keeps a long lease through two elections.
const OF_A_LEASE: &[Blow] = &[(Now, Primary, CUT_OFF), (Now, One, Force), (Elected, One, Kill)];
const OF_A_LEASE_AND_THREE: &[Blow] =
    &[(Now, Primary, CUT_OFF), (Now, One, Force), (Elected, Other, Force)];

/// The scenarios that apply to a group. Those that apply to few groups are last, so they run first.
pub(super) fn that_fit(
    has_three: bool,
    has_long_lease: bool,
    rng: &mut fastrand::Rng,
) -> Vec<&'static [Blow]> {
    let mut plots = OF_ANY.to_vec();
    rng.shuffle(&mut plots);
    plots.extend(if has_three { OF_THREE } else { OF_TWO });
    plots.extend(has_long_lease.then_some(OF_A_LEASE));
    plots.extend((has_long_lease && has_three).then_some(OF_A_LEASE_AND_THREE));
    plots
}
