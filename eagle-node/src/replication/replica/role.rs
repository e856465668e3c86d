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

use std::{
    convert::Infallible,
    io::{self, Write as _},
    net::Shutdown,
    path::Path,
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
    failover::{ActiveFailover, WritePause},
    group_file::note_group,
    link::{OpenSocket, PrimaryLink},
    relay::{Relay, Relayed, ask},
    role_file::save_role,
};
use crate::{
    client::{Doors, Secure, connection::LOOK, sharded_loader::Feed},
    config::{Config, PoolMode},
    import::{
        MARK,
        files::{mark, unmark},
    },
    shared::Shared,
    topology::GroupId,
};

/// How long a node that is shutting down waits to leave the in-sync set, and how often it checks.
const LEAVE_MAX: Duration = Duration::from_millis(500);
const NAP: Duration = Duration::from_millis(1);

/// The state of the role thread.
pub(super) struct Roles {
    pub(super) doors: Arc<Doors>,
    pub(super) shared: Arc<Shared>,
    pub(super) secure: Secure,
    pub(super) relay: Relay,
    pub(super) pause: Box<dyn WritePause>,
    pub(super) running: Option<Running>,
    pub(super) failover: Option<ActiveFailover>,
}

/// A handle to the link thread.
pub(super) struct Running {
    stops: Arc<AtomicBool>,
    open: OpenSocket,
    thread: JoinHandle<()>,
}

impl Roles {
    /// The same as [`Self::follow`], for a client.
    pub(super) fn follow_unless_failing_over(&mut self, of: &str) -> Result<(), String> {
        if self.failover.is_none() {
            return self.follow(of);
        }
        self.configure(|config| config.replica.next = None);
        Err("ERR REPLICAOF not allowed while failing over.".to_owned())
    }

    /// Replicates the server at this host and port, or none.
    pub(super) fn follow(&mut self, of: &str) -> Result<(), String> {
        let config = self.shared.config().1;
        let is_same = config.replica.of == of && self.running.is_some() != of.is_empty();
        // A client can cut a back-off short. A cluster repeats the role without intending that.
        let retries = !config.cluster.is_enabled && self.shared.following.is_backing_off();
        let goes_on = is_same && !retries;
        if config.replica.of != of && !config.cluster.is_enabled {
            // Save the role first, so that a restart cannot make a replica of a server that has
            // accepted writes.
            self.configure(|config| {
                config.replica.next.get_or_insert_with(|| of.to_owned());
            });
            save_role(&self.shared);
        }
        if !goes_on {
            self.end_link();
            if of.is_empty() {
                self.lead();
            }
        }
        self.configure(|config| {
            of.clone_into(&mut config.replica.of);
            config.replica.next.take_if(|next| next == of);
        });
        if goes_on {
            return Ok(());
        }
        if of.is_empty() {
            // Clients may wait for this.
            self.doors.wake();
            tracing::warn!("This server follows no other one now, and accepts writes");
            return Ok(());
        }
        let started = self.start(of).map_err(|error| format!("ERR no thread for it: {error}"))?;
        self.running = Some(started);
        Ok(())
    }

    /// Before shutdown, asks the primary to remove this node from the in-sync set, so that no write
    /// waits for it.
    pub(super) fn take_leave(&self) {
        let Some(running) = &self.running else { return };
        let is_awaited = || {
            let view = self.shared.cluster.view();
            let group =
                view.as_ref().and_then(|view| Some((view.topology.group_of(view.me)?, view.me)));
            group.is_some_and(|(group, me)| group.in_sync.contains(&me) && group.in_sync.len() > 1)
        };
        let said = encode(&[b"REPLCONF", b"eagle-leaves", b"1"]);
        let socket = running.open.lock().unwrap_or_else(PoisonError::into_inner);
        let is_told = socket.as_ref().is_some_and(|socket| {
            let mut socket: &Socket = socket;
            is_awaited() && socket.write_all(&said).is_ok()
        });
        drop(socket);
        let until = Instant::now() + LEAVE_MAX;
        while is_told && is_awaited() && Instant::now() < until {
            thread::sleep(NAP);
        }
    }

    /// Ends the link, after applying everything received.
    pub(super) fn end_link(&mut self) {
        if let Some(before) = self.running.take() {
            before.stops.store(true, Ordering::Release);
            // The thread may be waiting for its primary or for a retry. Received data can still be
            // read.
            if let Some(socket) = &*before.open.lock().unwrap_or_else(PoisonError::into_inner) {
                let _ = socket.shutdown(Shutdown::Read);
            }
            before.thread.thread().unpark();
            let _ = before.thread.join();
        }
    }

    /// Records that the node replicates this group from now on, or has its own data.
    pub(super) fn join(&mut self, copied: Option<GroupId>, is_elsewhere: bool) {
        if is_elsewhere {
            self.clear();
        }
        let config = self.shared.config().1;
        if config.pool != PoolMode::None
            && let Err(error) = note_group(Path::new(&config.dir), copied)
        {
            tracing::error!("'eagle.group' cannot be written in '{}': {error}", config.dir);
        }
    }

    /// Ends the link and deletes all data.
    fn clear(&mut self) {
        self.end_link();
        (self.relay)(Relayed::Forget);
        self.shared.following.lose_data();
        while self.shared.loading.is_on() && !self.doors.are_shut() {
            thread::sleep(LOOK);
        }
        let config = self.shared.config().1;
        let (keeps, dir) = (config.pool != PoolMode::None, Path::new(&config.dir));
        // After a crash the next start deletes the rest.
        let marked = if keeps { mark(dir, &format!("{MARK}another group")) } else { Ok(()) };
        let cleared = marked.and_then(|()| {
            let mut feed = Feed::open(&self.doors, false)?;
            feed.clear()?;
            if keeps { feed.keep() } else { Ok(()) }
        });
        // Clients may only write after this, because a start that finds the marker deletes their
        // writes too.
        while keeps
            && !self.doors.are_shut()
            && let Err(why) = unmark(dir)
        {
            tracing::error!("{why}");
            thread::sleep(LOOK);
        }
        match cleared {
            Ok(()) => tracing::info!("The keys of the old group were removed"),
            Err(why) => tracing::error!("The keys of the old group are still here: {why}"),
        }
    }

    /// Lets replicas partially resync from this server, if its data matches the old primary's
    /// stream.
    fn lead(&self) {
        let config = self.shared.config().1;
        if config.replica.of.is_empty() {
            return;
        }
        // Clients have written here, or may have. With its own memory limit the server may have
        // evicted keys.
        let is_exact = config.replica.is_read_only
            && !self.shared.following.has_own_writes()
            && config.memory_limit() == 0;
        if !is_exact {
            (self.relay)(Relayed::Forget);
        }
        if ask(&self.relay, Relayed::Lead).is_some() {
            // Makes each core reload the configuration and check whether it should propagate
            // writes.
            self.configure(|_| ());
            let met = Feed::open(&self.doors, false).and_then(|mut feed| feed.meet());
            if let Err(why) = met {
                tracing::warn!("Replicas cannot continue from this server: {why}");
                (self.relay)(Relayed::Forget);
            }
        }
    }

    fn configure(&self, change: impl Fn(&mut Config)) {
        let changed = |config: &Config| {
            let mut config = config.clone();
            change(&mut config);
            Ok::<_, Infallible>(config)
        };
        let Ok(()) = self.shared.change_config(changed);
    }

    fn start(&self, of: &str) -> io::Result<Running> {
        let stops = Arc::new(AtomicBool::new(false));
        let (doors, shared) = (self.doors.clone(), self.shared.clone());
        let relay = self.relay.clone();
        let mut link =
            PrimaryLink::new(of.to_owned(), doors, shared, self.secure, stops.clone(), relay);
        let open = Arc::clone(&link.open);
        let thread =
            thread::Builder::new().name("follower".to_owned()).spawn(move || link.run())?;
        Ok(Running { stops, open, thread })
    }
}
