//! The control plane of a cluster: on which nodes it consists of, and on the slots of each, all
//! nodes agree by Raft. Keys and values never pass through it.
//!
//! | module | noun |
//! | --- | --- |
//! | `plane` | the node's part: requests, questions, turns |
//! | `forming` | its way into a cluster and out of it |
//! | `election` | which node of a group is its primary |
//! | `health` | whether the node can serve |
//! | `lease` | how long a primary serves |
//! | [`failover::incarnation`] | the name of a node's data |
//! | `pool_check` | whether the pools of a node that starts are current |
//! | `replacement` | how an empty node takes the place of a lost one |
//! | `role` | whom the node follows |
//! | `member` | the member of the Raft group, around raft-rs |
//! | `voters` | which members vote |
//! | `letter` | what members send each other |
//! | `ways` | how it reaches a member whose link is broken |
//! | `recovery` | what a node keeps when its cluster has lost its majority for good |
//! | `log` | the log, as a member reads it and as it lies on disk |
//! | `word` | what nodes ask each other |
//! | [`bus::frame`] | how it travels |
//! | [`bus::challenge`] | how nodes show each other that they know the secret |
//!
//! Everything here is a state machine without sockets, threads, files or clocks. The runtime
//! carries out what it asks for, and a simulator does the same from a seed.

pub mod bus;
pub(crate) mod control_plane;
pub(crate) mod driver;
pub mod failover;
pub(crate) mod membership;
pub(crate) mod messages;
pub mod migration;
mod raft;
mod recovery;
mod replacement;

pub use self::{
    control_plane::{Act, Home, Plane, Silence, Ticket, Turn, Write, found},
    failover::{
        election::Standing,
        health::{Health, HealthMonitor},
        lease::Lease,
        pool_check::{PoolReport, Watermark},
    },
    messages::{Answer, Identity, Joining, NodeAddress, Question, Status},
    raft::{
        log::{Kept, LogWrite},
        member::{Member, Tuning},
        message::Letter,
    },
    recovery::Remains,
};
