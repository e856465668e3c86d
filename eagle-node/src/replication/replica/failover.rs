//! `FAILOVER`: a primary outside a cluster swaps roles with a replica, without losing writes.
//!
//! ```text
//!  pause writes ─▶ the target has acknowledged all ─▶ become its replica ─▶ PSYNC id offset FAILOVER
//!       │ timeout, ABORT                                   refused, ABORT │       │ accepted
//!       └──────────────▶ resume writes as the primary ◀───────────────────┘       ▼
//!                                                              paused writes get READONLY
//! ```
//!
//! This server becomes a replica before the target becomes a primary, so the two never accept
//! writes at once. If the reply to `PSYNC` is lost, the target may be a primary: the link retries,
//! and only the operator can abort.
//!
//! `RoleSwitcher` is the thread that makes all role changes. Its `relay` sends a `BacklogMessage`
//! to the thread that keeps this node's backlog and serves its replicas.
//!
//! The options, the states in `INFO` and the handshake match those of Redis 7.2.

use std::time::{Duration, Instant};

use super::{
    error::{LinkError, RoleChangeError},
    relay::{BacklogMessage, query_relay},
    role::RoleSwitcher,
};
use crate::{
    client::{connection::ConnectionError, sharded_loader::ShardedLoader},
    shared::replication::failover::{
        FailoverRequest,
        FailoverState::{Aborting, Idle, InProgress, WaitingForSync},
        FailoverStatus,
    },
};

/// How often a failover is checked.
pub(crate) const POLL_PERIOD: Duration = Duration::from_millis(1);
/// How often replicas are asked for their offsets meanwhile.
const ACK_PERIOD: Duration = Duration::from_millis(100);

/// Pauses the writes of clients on all cores.
pub trait WritePause: Send {
    /// Starts or ends the pause. Cores see it when they are woken.
    fn set_paused(&self, is_paused: bool);

    /// Whether this many cores are paused, and have propagated all writes that were in progress.
    fn has_paused(&self, cores: usize) -> bool;
}

/// A failover in progress.
#[derive(Debug)]
pub(crate) struct ActiveFailover {
    request: FailoverRequest,
    started: Instant,
    is_pausing: bool,
    acks_requested: Option<Instant>,
}

impl RoleSwitcher {
    /// Starts a failover.
    pub(crate) fn start_failover(
        &mut self,
        request: FailoverRequest,
    ) -> Result<(), RoleChangeError> {
        if self.failover.is_some() {
            return Err(RoleChangeError::FailoverInProgress);
        }
        if !self.shared.config().1.replica.primary.is_empty() {
            return Err(RoleChangeError::NotPrimary);
        }
        self.shared.primary_link.failover.transition(Idle, WaitingForSync);
        let started = Instant::now();
        self.failover =
            Some(ActiveFailover { request, started, is_pausing: false, acks_requested: None });
        self.advance_failover();
        Ok(())
    }

    /// `FAILOVER ABORT`: this server is the primary again when it returns.
    pub(crate) fn abort_failover(&mut self) -> Result<(), RoleChangeError> {
        let status = &self.shared.primary_link.failover;
        if !status.transition(WaitingForSync, Aborting) && !status.transition(InProgress, Aborting)
        {
            return Err(RoleChangeError::NoFailover);
        }
        tracing::warn!("FAILOVER aborted by a client");
        self.failover = None;
        self.resume_as_primary()
    }

    /// Called at shutdown. The server keeps its current role, because the target may be a primary.
    pub(crate) fn abandon_failover(&mut self) {
        if self.failover.take().is_some() && !self.shared.config().1.replica.primary.is_empty() {
            // The link must be able to apply what it has received.
            self.pause_writes(false);
        }
    }

    /// Takes the next step of a failover, if there is one.
    pub(crate) fn advance_failover(&mut self) {
        let Some(mut failover) = self.failover.take() else { return };
        match self.shared.primary_link.failover.get() {
            WaitingForSync => self.wait_for_sync(&mut failover),
            InProgress => {}
            // The error is logged, and no client waits for it.
            Aborting => return drop(self.resume_as_primary()),
            Idle => return self.pause_writes(false),
        }
        self.failover = Some(failover);
    }

    fn wait_for_sync(&mut self, failover: &mut ActiveFailover) {
        // Cores that still count as paused from the last failover may be executing writes, so the
        // pause starts only once none counts.
        if !failover.is_pausing && !self.pause.has_paused(1) {
            failover.is_pausing = true;
            self.pause_writes(true);
        }
        let is_paused = failover.is_pausing && self.pause.has_paused(self.listeners.cores());
        if is_paused && let Some(target) = self.find_synced_target(failover) {
            return self.hand_over(&target);
        }
        let FailoverRequest { target, timeout, is_forced } = &failover.request;
        if timeout.is_none_or(|timeout| failover.started.elapsed() < timeout) {
            return;
        }
        match target {
            Some(target) if *is_forced => {
                tracing::warn!("FAILOVER is forced after its timeout: the target may lack writes");
                self.hand_over(target);
            }
            _ => {
                tracing::warn!("FAILOVER aborted: no replica caught up before the timeout");
                self.shared.primary_link.failover.transition(WaitingForSync, Aborting);
            }
        }
    }

    /// The replica to promote, if it has acknowledged all writes.
    fn find_synced_target(&self, failover: &mut ActiveFailover) -> Option<(String, u16)> {
        let wanted = failover.request.target.as_ref();
        let is_wanted = |(ip, port): &(String, u16)| {
            wanted.is_none_or(|wanted| wanted.0.eq_ignore_ascii_case(ip) && wanted.1 == *port)
        };
        let found =
            query_relay(&self.relay, BacklogMessage::SyncedReplicas)?.into_iter().find(is_wanted);
        if found.is_none() && failover.acks_requested.is_none_or(|at| at.elapsed() >= ACK_PERIOD) {
            failover.acks_requested = Some(Instant::now());
            (self.relay)(BacklogMessage::RequestAcks);
        }
        found
    }

    fn hand_over(&mut self, (host, port): &(String, u16)) {
        eagle_pmem::reached!("failover_demotes");
        tracing::info!("FAILOVER: this server becomes a replica of {host} {port}");
        self.shared.primary_link.failover.transition(WaitingForSync, InProgress);
        if let Err(reason) = self.replicate_from(&format!("{host} {port}")) {
            tracing::warn!("FAILOVER aborted: {reason}");
            self.shared.primary_link.failover.transition(InProgress, Aborting);
        }
    }

    /// Ends an aborted failover. A server that cannot store its role stays a replica.
    fn resume_as_primary(&mut self) -> Result<(), RoleChangeError> {
        // The empty address means no primary. Without one nobody accepts writes, so it tries twice.
        let promoted = self.replicate_from("").or_else(|_| self.replicate_from(""));
        // A core that resumed writes before it knows its role would reject them.
        let loader = ShardedLoader::open(&self.listeners, false);
        if let Err(reason) = loader.and_then(|mut loader| loader.ping_all_cores()) {
            tracing::warn!("Writes that FAILOVER has paused may be refused: {reason}");
        }
        self.pause_writes(false);
        self.shared.primary_link.failover.transition(Aborting, Idle);
        if promoted.is_err() {
            // The old link would go on asking the target to promote itself.
            self.end_link();
            let primary = self.shared.config().1.replica.primary.clone();
            self.replicate_from(&primary)?;
        }
        promoted
    }

    fn pause_writes(&self, is_paused: bool) {
        self.pause.set_paused(is_paused);
        self.listeners.wake_all_cores();
    }
}

/// The state of a former primary's request to promote the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetPromotionState {
    /// No request is needed.
    NotNeeded,
    /// The target has not been promoted.
    Pending,
    /// A request got no reply. The target may be a primary.
    Uncertain,
}

impl TargetPromotionState {
    /// Interprets the reply to `PSYNC id offset FAILOVER`. `self` is the state before that request.
    /// Returns the new state.
    pub(crate) fn after_reply(self, reply: &str, id: &str) -> Self {
        if reply.starts_with('+') {
            // A promoted server has a new replication ID. One that ignores the option keeps the old
            // one.
            let is_promoted = reply.split(' ').nth(1) != Some(id);
            return if is_promoted { Self::NotNeeded } else { Self::Pending };
        }
        match self {
            Self::Uncertain if reply.contains("can't be sent to a master") => Self::NotNeeded,
            Self::Uncertain if !reply.contains("replid must match") => Self::Uncertain,
            _ => Self::Pending,
        }
    }
}

/// Completes the failover: the target is the primary. Fails if a client has aborted it first.
pub(crate) fn complete_failover(status: &FailoverStatus) -> Result<(), LinkError> {
    if !status.transition(InProgress, Idle) {
        return Err(ConnectionError::Stopped.into());
    }
    tracing::info!("FAILOVER is complete: the target is the primary");
    Ok(())
}

/// The target was not promoted, so this server can be the primary again.
pub(crate) fn fail_failover(status: &FailoverStatus, reason: &str) {
    if status.transition(InProgress, Aborting) {
        tracing::warn!("FAILOVER aborted, because the target was not promoted: {reason}");
    }
}
