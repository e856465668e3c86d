//! The replica side of replication: this node syncs from a running Redis, Valkey or EagleDB server,
//! and applies its commands until it is promoted.
//!
//! ```text
//!   REPLICAOF host port ─▶ role thread ─▶ link thread: connect ─▶ PSYNC ─▶ full sync ─▶ commands
//!   REPLICAOF NO ONE    ─▶ role thread ─▶ apply everything received ─▶ clients may write
//! ```
//!
//! - A full sync is received completely, and verified to fit, before any local data is deleted.
//! - `REPLCONF ACK` reports the applied offset, not the received one. `FACK` reports the offset
//!   that is synced to disk.
//! - A command that cannot be applied here ends the link, because the data would diverge. A full
//!   sync follows after a back-off.
//! - After a change of primary, the replica tries a partial resync from the same offset
//!   ([`relay`]). So it does after a crash ([`position_mark`]).
//! - The link is a state machine ([`link_machine`]), which a thread drives.
//!
//! In a cluster, a *group* is a primary with its replicas. `LoopbackListeners` opens in-process
//! client connections to this node's own cores, through which commands are applied. `relay` sends a
//! `BacklogMessage` to the thread that keeps this node's backlog and serves its replicas.
//!
//! The wire protocol is that of Redis 7.2.

mod apply;
mod batches;
pub mod cluster_role;
mod error;
mod failover;
pub mod fsync_ack;
mod full_sync;
mod group_file;
mod handshake;
mod link;
pub mod link_machine;
pub mod position_mark;
pub mod relay;
pub(crate) mod resume_file;
mod role;
pub(crate) mod role_file;
mod snapshot_check;
pub(crate) mod source;
mod spool;

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::Duration,
};

use self::{
    cluster_role::GroupRole,
    relay::RelayFn,
    resume_file::ResumeFile,
    role::{FailedSteps, LinkContext, RoleSwitcher},
};
pub use self::{error::RoleChangeError, failover::WritePause, group_file::read_synced_group};
use crate::{
    client::{LoopbackListeners, TlsConnectFn},
    os::clock::NodeClock,
    os::threads::spawn_named,
    shared::{SharedState, replication::failover::FailoverRequest},
    topology::GroupId,
};

/// How often a replica records how far its pools are written.
const TAILS_INTERVAL: Duration = Duration::from_millis(100);

/// The handle that changes the node's replication role. It replicates at most one server.
pub struct ReplicaController {
    shared: Arc<SharedState>,
    /// The queue of requests for the role thread.
    requests: Mutex<Sender<RoleRequest>>,
}

enum RoleRequest {
    /// Replicate this server, or none. Responds once that is in effect.
    ReplicaOf(String, Sender<Result<(), RoleChangeError>>),
    /// The node replicates this group from now on, or has its own data. With `has_foreign_data`,
    /// the local data belongs to another group and is deleted.
    SetGroup { synced_group: Option<GroupId>, has_foreign_data: bool },
    /// Start a failover, or abort it with `None`. Responds once that is done.
    Failover(Option<FailoverRequest>, Sender<Result<(), RoleChangeError>>),
    /// The node is shutting down. Responds once everything received has been applied.
    Shutdown(Sender<()>),
}

impl ReplicaController {
    /// Starts the role thread, without replicating yet. `tls_connect` is for `tls-replication`.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub(crate) fn start(
        listeners: Arc<LoopbackListeners>,
        shared: Arc<SharedState>,
        clock: NodeClock,
        tls_connect: TlsConnectFn,
        relay: RelayFn,
        pause: Box<dyn WritePause>,
        resume_file: Option<ResumeFile>,
    ) -> io::Result<Self> {
        let (requests, receiver) = mpsc::channel::<RoleRequest>();
        let context = LinkContext {
            listeners: listeners.clone(),
            shared: shared.clone(),
            clock,
            tls_connect,
            relay: relay.clone(),
            resume_file: resume_file.map(Arc::new),
            is_for_source: false,
        };
        let (link, failover) = (None, None);
        let roles = RoleSwitcher {
            listeners,
            shared: shared.clone(),
            relay,
            context,
            pause,
            link,
            source_link: None,
            failover,
            failed_steps: FailedSteps::default(),
        };
        spawn_named("role", move || run_role_thread(roles, &receiver))?;
        Ok(Self { shared, requests: Mutex::new(requests) })
    }

    /// Replicates the server at this host and port, separated by a space. An empty string ends the
    /// link: everything received is applied, and then clients may write.
    ///
    /// # Errors
    /// The role cannot be stored, and is unchanged.
    pub fn replicate_from(&self, primary: &str) -> Result<(), RoleChangeError> {
        self.send_replicaof(primary).recv().unwrap_or(Err(RoleChangeError::ShuttingDown))
    }

    /// Like `replicate_from`, but does not wait. It is for a transaction that has locked keys,
    /// because received commands may be waiting for those keys. `CONFIG REWRITE` writes the new
    /// role at once.
    ///
    /// # Errors
    /// As for `replicate_from`.
    pub fn replicate_from_async(&self, primary: &str) -> Result<(), RoleChangeError> {
        role_file::request_role(&self.shared, primary, true)?;
        drop(self.send_replicaof(primary));
        Ok(())
    }

    /// Starts a failover, or aborts it with `None`. With `is_async` it does not wait, because the
    /// client's transaction has locked keys.
    ///
    /// # Errors
    /// The error reply for the client.
    pub fn fail_over(
        &self,
        request: Option<FailoverRequest>,
        is_async: bool,
    ) -> Result<(), RoleChangeError> {
        let (done, result) = mpsc::channel();
        let role_request = RoleRequest::Failover(request, done);
        let _ = self.requests.lock().unwrap_or_else(PoisonError::into_inner).send(role_request);
        if is_async {
            return Ok(());
        }
        result.recv().unwrap_or(Err(RoleChangeError::ShuttingDown))
    }

    /// Applies the node's cluster role without waiting. With `has_foreign_data`, its data belongs
    /// to another group and is deleted first.
    pub fn apply_cluster_role(&self, role: &GroupRole, has_foreign_data: bool) {
        let set_group = |synced_group, has_foreign_data| {
            let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
            let _ = requests.send(RoleRequest::SetGroup { synced_group, has_foreign_data });
        };
        let synced_group = (!role.replica_of.is_empty()).then_some(role.group);
        if has_foreign_data {
            self.shared.primary_link.mark_no_data();
        }
        if has_foreign_data || synced_group.is_some() {
            set_group(synced_group, has_foreign_data);
        }
        drop(self.send_replicaof(&role.replica_of));
        if synced_group.is_none() {
            // Clients of a promoted node do not wait for this.
            set_group(None, false);
        }
    }

    fn send_replicaof(&self, primary: &str) -> Receiver<Result<(), RoleChangeError>> {
        let (done, result) = mpsc::channel();
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        // The thread only exits when the node shuts down.
        let _ = requests.send(RoleRequest::ReplicaOf(primary.to_owned(), done));
        result
    }

    /// Ends the link for shutdown. The receiver is notified once everything received has been
    /// applied.
    pub fn shut_down(&self) -> Receiver<()> {
        let (done, result) = mpsc::channel();
        let requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = requests.send(RoleRequest::Shutdown(done));
        result
    }
}

/// Processes role requests one at a time, until the node shuts down.
fn run_role_thread(mut roles: RoleSwitcher, requests: &Receiver<RoleRequest>) {
    let is_group = roles.shared.config().1.cluster.is_failover_group();
    loop {
        let role_request = match roles.failover {
            Some(_) => requests.recv_timeout(failover::POLL_PERIOD),
            None if roles.link.is_some() || !roles.failed_steps.is_empty() || is_group => {
                requests.recv_timeout(TAILS_INTERVAL)
            }
            None => requests.recv().map_err(RecvTimeoutError::from),
        };
        roles.advance_failover();
        // A requester that has stopped waiting needs no response.
        match role_request {
            Ok(RoleRequest::ReplicaOf(primary, done)) => {
                drop(done.send(roles.handle_replicaof(&primary)));
            }
            Ok(RoleRequest::SetGroup { synced_group, has_foreign_data }) => {
                roles.set_group(synced_group, has_foreign_data);
            }
            Ok(RoleRequest::Failover(Some(request), done)) => {
                drop(done.send(roles.start_failover(request)));
            }
            Ok(RoleRequest::Failover(None, done)) => drop(done.send(roles.abort_failover())),
            Ok(RoleRequest::Shutdown(done)) => {
                roles.abandon_failover();
                if roles.source_link.is_some() {
                    roles.configure(|config| config.replica.source.clear());
                    roles.update_source_link();
                }
                roles.leave_in_sync_set();
                roles.end_link();
                roles.forget_position_after_eviction();
                let _ = done.send(());
                return;
            }
            Err(RecvTimeoutError::Timeout) => {
                roles.retry_failed_steps();
                roles.update_source_link();
                if let Some(file) = &roles.context.resume_file
                    && (roles.link.is_some()
                        || !roles.failed_steps.is_empty()
                        || roles.failover.is_some())
                {
                    file.update_tails(&roles.shared.pool_positions);
                }
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

impl std::fmt::Debug for ReplicaController {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("ReplicaController").finish_non_exhaustive()
    }
}
