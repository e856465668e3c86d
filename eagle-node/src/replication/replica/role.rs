//! The role of the server: it follows another one, or it is a primary. One thread changes it, by
//! one wish of a client after the other.
//!
//! ```text
//!  to a replica: configuration ─▶ all cores refuse writes ─▶ what they had begun has ended
//!                  ─▶ the place of the data in its history ─▶ link: PSYNC with that place
//!  to a primary: the link ends, and all that has come takes effect
//!                  ─▶ all cores tell what they change ─▶ configuration: clients may write
//! ```
//!
//! So each change of a client is in the stream, behind all that the followed server has said.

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

/// How long a node that ends waits until it is out of sync, and how often it looks.
const LEAVE_MAX: Duration = Duration::from_millis(500);
const NAP: Duration = Duration::from_millis(1);

/// What changes the role.
pub(super) struct Roles {
    pub(super) doors: Arc<Doors>,
    pub(super) shared: Arc<Shared>,
    pub(super) secure: Secure,
    pub(super) relay: Relay,
    pub(super) pause: Box<dyn WritePause>,
    pub(super) running: Option<Running>,
    pub(super) failover: Option<ActiveFailover>,
}

/// The thread of a link.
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

    /// Follows the server with this host and port, or none.
    pub(super) fn follow(&mut self, of: &str) -> Result<(), String> {
        let config = self.shared.config().1;
        let is_same = config.replica.of == of && self.running.is_some() != of.is_empty();
        // A client can cut a back-off short. A cluster repeats the role without meaning that.
        let retries = !config.cluster.is_enabled && self.shared.following.is_backing_off();
        let goes_on = is_same && !retries;
        if config.replica.of != of && !config.cluster.is_enabled {
            // First, so that no restart makes a replica of a server that has accepted writes.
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

    /// The node is about to end. The primary takes it out of sync first, so that no write waits for
    /// it then.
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

    /// Ends the link. All that has come takes effect.
    pub(super) fn end_link(&mut self) {
        if let Some(before) = self.running.take() {
            before.stops.store(true, Ordering::Release);
            // It may wait for its primary, or for the next try. What has come can still be read.
            if let Some(socket) = &*before.open.lock().unwrap_or_else(PoisonError::into_inner) {
                let _ = socket.shutdown(Shutdown::Read);
            }
            before.thread.thread().unpark();
            let _ = before.thread.join();
        }
    }

    /// The node copies the data of this group from now on, or has its own.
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

    /// Ends the link, and removes all data.
    fn clear(&mut self) {
        self.end_link();
        (self.relay)(Relayed::Forget);
        self.shared.following.lose_data();
        while self.shared.loading.is_on() && !self.doors.are_shut() {
            thread::sleep(LOOK);
        }
        let config = self.shared.config().1;
        let (keeps, dir) = (config.pool != PoolMode::None, Path::new(&config.dir));
        // After a crash the next start removes the rest.
        let marked = if keeps { mark(dir, &format!("{MARK}another group")) } else { Ok(()) };
        let cleared = marked.and_then(|()| {
            let mut feed = Feed::open(&self.doors, false)?;
            feed.clear()?;
            if keeps { feed.keep() } else { Ok(()) }
        });
        // Clients may write only behind this: with the mark, a start would remove that, too.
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

    /// Lets replicas continue from this server, if its data is what the followed one has said.
    fn lead(&self) {
        let config = self.shared.config().1;
        if config.replica.of.is_empty() {
            return;
        }
        // Clients have written here, or may. With a limit of its own the server has evicted keys.
        let is_exact = config.replica.is_read_only
            && !self.shared.following.has_own_writes()
            && config.memory_limit() == 0;
        if !is_exact {
            (self.relay)(Relayed::Forget);
        }
        if ask(&self.relay, Relayed::Lead).is_some() {
            // Each core takes over the configuration, and looks whether it is to tell its changes.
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
