//! Switches the server between replica and primary. One thread makes all role changes, one request
//! at a time.
//!
//! ```text
//!   to replica: configuration ─▶ all cores reject writes ─▶ writes in progress finish
//!                   ─▶ get the replication ID and offset ─▶ link: PSYNC with them
//!   to primary: the link ends, and everything received is applied
//!                   ─▶ all cores propagate writes ─▶ configuration: clients may write
//! ```
//!
//! So every client write is in the stream, after everything that the old primary sent.
//!
//! `relay` sends a `BacklogMessage` to the thread that keeps this node's backlog and serves its
//! replicas. A `ShardedLoader` is an in-process client connection to each core. In a cluster, a
//! *group* is a primary with its replicas, and its *in-sync set* is the members for which writes
//! wait.

use std::{
    convert::Infallible,
    io::{self, Write as _},
    net::Shutdown,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use eagle_resp::encode;
use socket2::Socket;

use super::{
    error::RoleChangeError,
    failover::{ActiveFailover, TargetPromotionState, WritePause},
    group_file::write_synced_group,
    link::{OpenSocket, run_link},
    position_mark::SavedPosition,
    relay::{BacklogMessage, RelayFn, query_relay},
    resume_file::ResumeFile,
    role_file::{request_role, save_role},
};
use crate::{
    client::{
        LoopbackListeners, TlsConnectFn, connection::STOP_POLL_INTERVAL,
        sharded_loader::ShardedLoader,
    },
    config::{Config, PoolMode},
    file_ops,
    import::{
        FULL_SYNC_MARKER,
        files::{await_marker_removal, unix_ms, write_import_marker},
    },
    os::{clock::NodeClock, threads::spawn_named},
    shared::{
        SharedState, cluster::failover_group::UNKNOWN_PRIMARY,
        replication::data_set::DataSetRecord, status::events::EventKind,
    },
    topology::GroupId,
};

/// How long a node that is shutting down waits to leave the in-sync set, and how often it checks.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The parts of the node that the link thread uses.
#[derive(Clone)]
pub(super) struct LinkContext {
    pub(super) listeners: Arc<LoopbackListeners>,
    pub(super) shared: Arc<SharedState>,
    pub(super) clock: NodeClock,
    pub(super) tls_connect: TlsConnectFn,
    pub(super) relay: RelayFn,
    /// `None` without pools.
    pub(super) resume_file: Option<Arc<ResumeFile>>,
    /// The link leads to the [source](super::source) of a group, whose primary this node is.
    pub(super) is_for_source: bool,
}

impl LinkContext {
    /// Whether only the primary's stream changes the data. Otherwise clients have written here, or
    /// may have, or the server may have evicted keys under its own memory limit.
    pub(super) fn follows_stream_exactly(&self, config: &Config) -> bool {
        config.replica.is_read_only
            && !self.is_for_source
            && !self.shared.primary_link.has_local_writes()
            && config.memory_limit() == 0
    }

    /// Stores the position for a restart, or forgets it.
    pub(super) fn save_position(&self, saved: Option<SavedPosition>) {
        if let Some(file) = &self.resume_file {
            file.save(saved);
        }
    }

    /// After a crash, starts this node's backlog at the position of the loaded data.
    pub(super) fn relay_recovered_position(&self) {
        let file = self.resume_file.as_ref();
        let recovered = file.and_then(|file| file.take_recovered(&self.shared.pool_positions));
        if let Some(position) = recovered {
            (self.relay)(BacklogMessage::Recovered(position));
        }
    }
}

/// The state of the role thread.
pub(super) struct RoleSwitcher {
    pub(super) listeners: Arc<LoopbackListeners>,
    pub(super) shared: Arc<SharedState>,
    pub(super) relay: RelayFn,
    pub(super) context: LinkContext,
    pub(super) pause: Box<dyn WritePause>,
    pub(super) link: Option<LinkThread>,
    pub(super) source_link: Option<LinkThread>,
    pub(super) failover: Option<ActiveFailover>,
    pub(super) failed_steps: FailedSteps,
}

/// The steps of a role change that have failed, and are repeated until they succeed.
#[derive(Default)]
pub(super) struct FailedSteps {
    /// The primary for whose link no thread has started.
    link: Option<String>,
    /// What `eagle.group` should have.
    synced_group: Option<Option<GroupId>>,
}

impl FailedSteps {
    pub(super) fn is_empty(&self) -> bool {
        self.link.is_none() && self.synced_group.is_none()
    }
}

/// A handle to the link thread.
pub(super) struct LinkThread {
    stop_flag: Arc<AtomicBool>,
    socket: OpenSocket,
    thread: JoinHandle<()>,
}

impl LinkThread {
    /// Waits until the thread has applied everything received, and has ended.
    pub(super) fn stop(self) {
        self.stop_flag.store(true, Ordering::Release);
        // The thread may be waiting for its primary or for a retry. Received data can still be
        // read.
        if let Some(socket) = &*self.socket.lock().unwrap_or_else(PoisonError::into_inner) {
            let _ = socket.shutdown(Shutdown::Read);
        }
        self.thread.thread().unpark();
        let _ = self.thread.join();
    }
}

impl RoleSwitcher {
    /// The same as [`Self::replicate_from`], for a client.
    pub(super) fn handle_replicaof(&mut self, primary: &str) -> Result<(), RoleChangeError> {
        if self.failover.is_none() {
            return self.replicate_from(primary);
        }
        self.configure(|config| config.replica.pending_primary = None);
        save_role(&self.shared);
        Err(RoleChangeError::FailingOver)
    }

    /// Replicates the server at this host and port, or none.
    pub(super) fn replicate_from(&mut self, primary: &str) -> Result<(), RoleChangeError> {
        let config = self.shared.config().1;
        let is_same =
            config.replica.primary == primary && self.link.is_some() != primary.is_empty();
        // A client can cut a back-off short. A cluster repeats the role without intending that.
        let retries =
            !config.cluster.has_control_plane() && self.shared.primary_link.is_backing_off();
        let keeps_link = is_same && !retries;
        if config.replica.primary != primary && !config.cluster.has_control_plane() {
            request_role(&self.shared, primary, false)?;
        }
        if !keeps_link {
            self.end_link();
            if primary.is_empty() {
                self.promote();
            }
        }
        self.configure(|config| {
            primary.clone_into(&mut config.replica.primary);
            config.replica.pending_primary.take_if(|next| next == primary);
        });
        if config.replica.primary != primary {
            let text = match primary {
                "" => "Became the primary".to_owned(),
                UNKNOWN_PRIMARY => "Waits for the election of a primary".to_owned(),
                _ => format!("Became a replica of {}", primary.replace(' ', ":")),
            };
            self.shared.status.events.record(EventKind::Role, unix_ms(), &text);
        }
        if keeps_link {
            return Ok(());
        }
        if primary.is_empty() {
            eagle_pmem::reached!("replica_promoted");
            // Clients may wait for this.
            self.listeners.wake_all_cores();
            tracing::warn!("This server is now a primary, and accepts writes");
            return Ok(());
        }
        self.update_source_link();
        match self.spawn_link(primary) {
            Ok(started) => self.link = Some(started),
            Err(error) => {
                tracing::error!("The link to the primary waits for a thread: {error}");
                self.failed_steps.link = Some(primary.to_owned());
            }
        }
        Ok(())
    }

    /// Repeats the steps that have failed. Their first failure was logged.
    pub(super) fn retry_failed_steps(&mut self) {
        if let Some(primary) = &self.failed_steps.link
            && let Ok(started) = self.spawn_link(primary)
        {
            (self.link, self.failed_steps.link) = (Some(started), None);
        }
        self.failed_steps
            .synced_group
            .take_if(|group| write_synced_group(self.shared.config().1.data_dir(), *group).is_ok());
    }

    /// Before shutdown, asks the primary to remove this node from the in-sync set, so that no write
    /// waits for it.
    pub(super) fn leave_in_sync_set(&self) {
        let Some(link_thread) = &self.link else { return };
        let is_awaited = || {
            let view = self.shared.cluster.view();
            let group =
                view.as_ref().and_then(|view| Some((view.topology.group_of(view.me)?, view.me)));
            group.is_some_and(|(group, me)| group.in_sync.contains(&me) && group.in_sync.len() > 1)
        };
        let request = encode(&[b"REPLCONF", b"eagle-leaves", b"1"]);
        let socket = link_thread.socket.lock().unwrap_or_else(PoisonError::into_inner);
        let is_sent = socket.as_ref().is_some_and(|socket| {
            let mut socket: &Socket = socket;
            is_awaited() && socket.write_all(&request).is_ok()
        });
        drop(socket);
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        while is_sent && is_awaited() && Instant::now() < deadline {
            thread::sleep(LEAVE_POLL_INTERVAL);
        }
    }

    /// Ends the link, after applying everything received.
    pub(super) fn end_link(&mut self) {
        self.failed_steps.link = None;
        self.link.take().into_iter().for_each(LinkThread::stop);
    }

    /// Before shutdown, forgets the position of a replica that has evicted keys. The next process
    /// may have no limit, and would count as an exact copy.
    pub(super) fn forget_position_after_eviction(&self) {
        let config = self.shared.config().1;
        if !config.replica.primary.is_empty() && self.shared.primary_link.has_evicted_keys() {
            self.context.save_position(None);
            (self.relay)(BacklogMessage::Invalidate);
        }
    }

    /// Records that the node replicates this group from now on, or has its own data.
    pub(super) fn set_group(&mut self, synced_group: Option<GroupId>, has_foreign_data: bool) {
        if has_foreign_data {
            self.delete_all_data();
        }
        let config = self.shared.config().1;
        self.failed_steps.synced_group = None;
        let write = || write_synced_group(config.data_dir(), synced_group);
        if config.pool != PoolMode::None
            && let Err(error) = file_ops::retry(write)
        {
            self.failed_steps.synced_group = Some(synced_group);
            let dir = config.data_dir().display();
            tracing::error!("'eagle.group' cannot be written in '{dir}': {error}");
        }
    }

    /// Ends the link and deletes all data.
    fn delete_all_data(&mut self) {
        self.end_link();
        self.context.save_position(None);
        // Discards the backlog, which no longer matches the data.
        (self.relay)(BacklogMessage::Invalidate);
        self.shared.primary_link.mark_no_data();
        self.shared.data_set.replace(DataSetRecord::random());
        while self.shared.loading.is_loading() && !self.listeners.is_closed() {
            thread::sleep(STOP_POLL_INTERVAL);
        }
        let config = self.shared.config().1;
        let (has_persistence, dir) = (config.pool != PoolMode::None, config.data_dir());
        // After a crash the next start finds this marker file, and deletes the rest.
        let marked = if has_persistence {
            let write = || write_import_marker(dir, &format!("{FULL_SYNC_MARKER}another group"));
            write().or_else(|_| write())
        } else {
            Ok(())
        };
        let cleared = marked.and_then(|()| {
            let mut loader = ShardedLoader::open(&self.listeners, false)?;
            loader.delete_all_data()?;
            if has_persistence {
                loader.wait_until_durable()?;
            }
            Ok(())
        });
        let unmarked = if has_persistence && !self.listeners.is_closed() {
            await_marker_removal(dir, &self.listeners)
        } else {
            Ok(())
        };
        match cleared.and(unmarked) {
            Ok(()) => tracing::info!("This node now has no keys"),
            Err(reason) => tracing::error!("The keys of the old group are still here: {reason}"),
        }
    }

    /// Lets replicas partially resync from this server, if its data matches the old primary's
    /// stream.
    fn promote(&self) {
        let config = self.shared.config().1;
        if config.replica.primary.is_empty() {
            return;
        }
        if !self.shared.loading.is_loading() {
            self.context.relay_recovered_position();
        }
        // The writes of clients have no position in the old primary's stream.
        self.context.save_position(None);
        if !self.context.follows_stream_exactly(&config) {
            (self.relay)(BacklogMessage::Invalidate);
        }
        if self.shared.primary_link.has_local_writes() {
            // Its own replicas lack them.
            self.shared.replicas.force_full_sync();
        }
        if query_relay(&self.relay, BacklogMessage::BecomePrimary).is_some() {
            // Makes each core reload the configuration and check whether it should propagate
            // writes.
            self.configure(|_| ());
            let pinged = ShardedLoader::open(&self.listeners, false)
                .and_then(|mut loader| loader.ping_all_cores());
            if let Err(reason) = pinged {
                tracing::warn!("Replicas cannot continue from this server: {reason}");
                (self.relay)(BacklogMessage::Invalidate);
            }
        }
    }

    pub(super) fn configure(&self, change: impl Fn(&mut Config)) {
        let changed = |config: &Config| {
            let mut config = config.clone();
            change(&mut config);
            Ok::<_, Infallible>(config)
        };
        let Ok(()) = self.shared.change_config(changed);
    }

    fn spawn_link(&self, primary: &str) -> io::Result<LinkThread> {
        self.spawn_link_with(primary, self.context.clone())
    }

    pub(super) fn spawn_link_with(
        &self,
        primary: &str,
        context: LinkContext,
    ) -> io::Result<LinkThread> {
        let (stop_flag, socket) = (Arc::new(AtomicBool::new(false)), OpenSocket::default());
        let promotion = match self.shared.primary_link.failover.is_active() {
            true => TargetPromotionState::Pending,
            false => TargetPromotionState::NotNeeded,
        };
        let (primary, handles) = (primary.to_owned(), (stop_flag.clone(), socket.clone()));
        let thread =
            spawn_named("primary-link", move || run_link(primary, context, handles, promotion))?;
        Ok(LinkThread { stop_flag, socket, thread })
    }
}
