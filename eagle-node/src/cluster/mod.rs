//! Cluster mode. In the control plane, all nodes agree through Raft on the cluster's members and
//! their slots. Keys and values never pass through Raft.
//!
//! | module | contents |
//! | --- | --- |
//! | `control_plane` | one node's state machine: proposals, requests to peers, and ticks |
//! | `membership` | joining and leaving a cluster |
//! | `formation` | how the nodes of a failover group find each other and take their roles |
//! | `replacement` | how an empty node replaces a lost one, and how that one returns |
//! | `recovery` | recovery from a permanent loss of the majority |
//! | `restored` | the slots and shared users that a node brings from a backup |
//! | `sharing` | users and scripts that all nodes share |
//! | `upgrade` | which release each node runs |
//! | `messages` | the requests and responses between nodes |
//! | `error` | the errors of changes, and of the stored state |
//! | `raft` | the Raft group: members, voters, the log and its store |
//! | [`bus`] | connections between nodes: authentication, frames, pub/sub and searches |
//! | [`failover`] | elections, leases, handover, and checks for stale data |
//! | [`migration`] | moves slots with their keys to another node |
//! | `driver` | the thread that runs the control plane |
//!
//! The control plane is a state machine without sockets, threads, files or clocks. `driver`
//! executes the actions that it returns, and a simulator does the same from a seed.

pub mod bus;
pub(crate) mod control_plane;
pub(crate) mod driver;
mod error;
pub mod failover;
mod formation;
pub(crate) mod membership;
pub(crate) mod messages;
pub mod migration;
mod raft;
mod recovery;
mod replacement;
pub(crate) mod restored;
mod settings;
pub(crate) mod sharing;
pub(crate) mod upgrade;

pub(crate) use self::raft::store::verify_state_file;
pub use self::{
    control_plane::{
        ControlAction, ControlPlane, ControlReady, LocalNode, RpcError, StateWrite, WaiterId,
        bootstrap,
    },
    error::{ClusterChangeError, ClusterRecoveryError, RaftStateError, StoreError},
    failover::{
        election::NodeStatus,
        health::{HealthMonitor, ServiceHealth},
        lease::PrimaryLease,
        pool_check::{GenerationWatermark, PoolReport},
    },
    formation::{FormationState, GroupIdentity},
    messages::{
        ClusterRequest, ClusterResponse, ClusterStatus, ForwardedClient, LogSummary, NodeAddress,
        NodeIdentity, PendingJoin,
    },
    raft::{
        log::{LogWrite, PersistedLog},
        member::{RaftMember, RaftTuning},
        message::RaftMessage,
    },
    recovery::StoredClusterState,
};
