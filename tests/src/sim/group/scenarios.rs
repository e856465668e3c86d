//! Fault sequences that random choice would rarely produce. Each targets a window in which a single
//! rule protects a write. The seed still selects the nodes, the timing and extra faults.

use super::faults::{
    FaultStep,
    FaultTarget::{Primary, ReplicaA, ReplicaB},
    FaultTrigger::{
        Elected, HandingOver, Joined, Later, Loading, Now, Proposed, Removed, Restarted, Serving,
        Soon,
    },
    GroupFault::{
        self, Down, Force, HandOver, Heal, Kill, Lag, LoseBacklog, LoseData, Network, PauseWrites,
        Reset, Restore, Stall, Stop, Unmount,
    },
    LinkDirection, LinkKind,
};
use crate::sim::cluster::LinkFault;

pub(super) const CUT_OFF: GroupFault = Network(LinkKind::All, LinkDirection::Both, LinkFault::Lost);
const NO_STREAM: GroupFault = Network(LinkKind::Stream, LinkDirection::Both, LinkFault::Held);
const SLOW_STREAM: GroupFault = Network(LinkKind::Stream, LinkDirection::In, LinkFault::Lossy);
/// The control plane receives nothing, or its messages are held back.
const BUS_IN_LOST: GroupFault = Network(LinkKind::Bus, LinkDirection::In, LinkFault::Lost);
const BUS_OUT_HELD: GroupFault = Network(LinkKind::Bus, LinkDirection::Out, LinkFault::Held);
const SLOW_OUT: GroupFault = Network(LinkKind::Bus, LinkDirection::Out, LinkFault::Late(12));

/// Scenarios for any group.
const ANY_GROUP: &[&[FaultStep]] = &[
    // Clients still reach the old primary.
    &[(Now, Primary, CUT_OFF)],
    // Replies from the Raft leader reach it after another primary has started serving.
    &[(Now, Primary, Lag), (Later, Primary, BUS_OUT_HELD), (Now, Primary, NO_STREAM)],
    // A replica takes over while it lags, is about to leave the in-sync set, or has left it.
    &[(Now, ReplicaA, NO_STREAM), (Soon, Primary, Down), (Now, ReplicaA, Force)],
    &[
        (Now, Primary, BUS_OUT_HELD),
        (Now, ReplicaA, Reset),
        (Now, ReplicaA, NO_STREAM),
        (Later, ReplicaA, Force),
    ],
    &[
        (Now, ReplicaA, Reset),
        (Now, ReplicaA, NO_STREAM),
        (Removed, ReplicaA, NO_STREAM),
        (Soon, Primary, Down),
        (Now, ReplicaA, Force),
    ],
    // A replica takes over that has only just come into sync.
    &[
        (Now, Primary, LoseBacklog),
        (Loading, ReplicaA, SLOW_STREAM),
        (Proposed, ReplicaA, NO_STREAM),
        (Joined, ReplicaA, Force),
    ],
    &[
        (Now, ReplicaA, Kill),
        (Proposed, ReplicaA, NO_STREAM),
        (Now, Primary, BUS_IN_LOST),
        (Joined, ReplicaA, Force),
    ],
    // The old primary has more than the new one, and takes over again.
    &[
        (Now, ReplicaA, NO_STREAM),
        (Soon, ReplicaA, Force),
        (Elected, ReplicaA, Heal),
        (Serving, Primary, Force),
    ],
    // A replica crashes during a full sync, and its primary cannot remove it from the in-sync set.
    &[
        (Now, Primary, Stall),
        (Now, Primary, LoseBacklog),
        (Loading, ReplicaA, Kill),
        (Restarted, ReplicaA, Force),
    ],
    // A replica loses its data, and takes over. Its primary notices nothing, or is down.
    &[
        (Now, ReplicaA, PauseWrites),
        (Soon, ReplicaA, NO_STREAM),
        (Now, ReplicaA, LoseData),
        (Joined, ReplicaA, Force),
    ],
    &[(Now, ReplicaA, LoseData), (Now, Primary, Down), (Restarted, ReplicaA, Force)],
    // A replica is restored from a backup while its primary is down.
    &[(Now, ReplicaB, LoseData), (Now, ReplicaA, Restore), (Now, Primary, Down)],
    // The last node in sync starts without its pools, and its replicas can reach it again.
    &[
        (Now, ReplicaA, Reset),
        (Now, ReplicaA, NO_STREAM),
        (Now, ReplicaB, Reset),
        (Now, ReplicaB, NO_STREAM),
        (Removed, ReplicaA, NO_STREAM),
        (Later, Primary, Unmount),
        (Restarted, ReplicaA, Heal),
        (Now, ReplicaB, Heal),
    ],
];

/// Scenarios for a group of two.
const TWO_MEMBERS: &[&[FaultStep]] = &[
    // The proposal that adds a replica arrives after the primary has restarted.
    &[
        (Now, ReplicaA, Kill),
        (Proposed, Primary, SLOW_OUT),
        (Now, ReplicaA, NO_STREAM),
        (Soon, Primary, Kill),
        (Now, Primary, Heal),
        (Now, ReplicaA, NO_STREAM),
        (Joined, ReplicaA, Force),
    ],
];

/// Scenarios for a group of three.
const THREE_MEMBERS: &[&[FaultStep]] = &[
    // The proposal that adds a replica arrives after an election.
    &[
        (Now, ReplicaA, Kill),
        (Proposed, Primary, BUS_OUT_HELD),
        (Now, ReplicaA, NO_STREAM),
        (Now, ReplicaB, Force),
        (Serving, ReplicaA, Reset),
        (Soon, Primary, Heal),
        (Now, ReplicaA, NO_STREAM),
        (Joined, ReplicaA, Force),
    ],
    // The first of two new primaries has more than the second.
    &[(Now, ReplicaB, NO_STREAM), (Soon, ReplicaA, Force), (Later, ReplicaB, Force)],
];

/// The old primary keeps a long lease through two elections.
const LONG_LEASE: &[FaultStep] =
    &[(Now, Primary, CUT_OFF), (Now, ReplicaA, Force), (Elected, ReplicaA, Kill)];
const LONG_LEASE_THREE_MEMBERS: &[FaultStep] =
    &[(Now, Primary, CUT_OFF), (Now, ReplicaA, Force), (Elected, ReplicaB, Force)];

/// Faults during a handover.
pub(super) const HANDOVERS: &[&[FaultStep]] = &[
    // The old primary does not learn of the election, and has a lease.
    &[(Now, ReplicaA, HandOver), (HandingOver, Primary, BUS_IN_LOST)],
    // The target lags, or has left the in-sync set.
    &[(Now, ReplicaA, NO_STREAM), (Soon, ReplicaA, HandOver)],
    &[
        (Now, ReplicaA, Reset),
        (Now, ReplicaA, NO_STREAM),
        (Removed, ReplicaA, NO_STREAM),
        (Soon, ReplicaA, HandOver),
    ],
    // Either side fails before it learns of the election.
    &[(Now, ReplicaA, HandOver), (HandingOver, ReplicaA, LoseData)],
    &[(Now, Primary, Stop), (HandingOver, Primary, Kill)],
    // The election is applied after the old primary has resumed writes.
    &[(Now, Primary, BUS_OUT_HELD), (Now, ReplicaA, HandOver)],
    // The primary stops while its replicas restart.
    &[(Now, ReplicaA, Kill), (Now, ReplicaB, Kill), (Restarted, Primary, Stop)],
];

/// The scenarios that apply to a group. Those that apply to few groups are last, so they run first.
pub(super) fn applicable(
    has_three: bool,
    has_long_lease: bool,
    rng: &mut fastrand::Rng,
) -> Vec<&'static [FaultStep]> {
    let mut scenarios = ANY_GROUP.to_vec();
    rng.shuffle(&mut scenarios);
    scenarios.extend(if has_three { THREE_MEMBERS } else { TWO_MEMBERS });
    scenarios.extend(has_long_lease.then_some(LONG_LEASE));
    scenarios.extend((has_long_lease && has_three).then_some(LONG_LEASE_THREE_MEMBERS));
    scenarios
}
