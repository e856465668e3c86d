//! The replica side of replication: this node syncs from a running Redis, Valkey or EagleDB server,
//! and applies its commands until it is promoted.
//!
//! ```text
//!   REPLICAOF host port ─▶ role thread ─▶ link thread: connect ─▶ PSYNC ─▶ full sync ─▶ commands
//!   REPLICAOF NO ONE    ─▶ role thread ─▶ apply everything received ─▶ clients may write
//! ```
//!
//! - A full sync is received completely and verified before any local data is deleted.
//! - `REPLCONF ACK` reports the applied offset, not the received one. `FACK` reports the offset
//!   that is synced to disk.
//! - A command that cannot be applied here ends the link, because the data would diverge. A full
//!   sync follows after a back-off.
//! - After a change of primary, the replica tries a partial resync from the same offset
//!   ([`relay`]).
//!
//! From: `replication.c` of Redis 7.2.

mod apply;
pub mod cluster_role;
mod failover;
mod fsync_ack;
mod full_sync;
mod group_file;
mod link;
pub mod relay;
mod role;
pub(crate) mod role_file;
mod spool;

use std::{
    convert::Infallible,
    io,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
};

use self::{cluster_role::Role, relay::Relay, role::Roles};
pub use self::{failover::WritePause, group_file::copied_group};
use crate::{
    client::{Doors, Secure},
    config::Config,
    shared::{Shared, replication::failover::FailoverRequest},
    topology::GroupId,
};

/// The handle that changes the node's replication role. It replicates at most one server.
pub struct Follower {
    shared: Arc<Shared>,
    /// The queue of requests for the role thread.
    wishes: Mutex<Sender<Wish>>,
}

enum Wish {
    /// Replicate this server, or none. Responds once that is in effect.
    Follow(String, Sender<Result<(), String>>),
    /// The node replicates this group from now on, or has its own data. With `is_elsewhere`, the
    /// local data belongs to another group and is deleted.
    Join { copied: Option<GroupId>, is_elsewhere: bool },
    /// Start a failover, or abort it with `None`. Responds once that is done.
    Failover(Option<FailoverRequest>, Sender<Result<(), String>>),
    /// The node is shutting down. Responds once everything received has been applied.
    Leave(Sender<()>),
}

impl Follower {
    /// Starts the role thread, without replicating yet. `secure` is for `tls-replication`.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    pub fn start(
        doors: Arc<Doors>,
        shared: Arc<Shared>,
        secure: Secure,
        relay: Relay,
        pause: Box<dyn WritePause>,
    ) -> io::Result<Self> {
        let (wishes, wished) = mpsc::channel::<Wish>();
        let (running, failover) = (None, None);
        let roles =
            Roles { doors, shared: shared.clone(), secure, relay, pause, running, failover };
        thread::Builder::new().name("role".to_owned()).spawn(move || serve(roles, &wished))?;
        Ok(Self { shared, wishes: Mutex::new(wishes) })
    }

    /// Replicates the server at this host and port, separated by a space. An empty string ends the
    /// link: everything received is applied, and then clients may write.
    ///
    /// # Errors
    /// The link thread cannot be spawned.
    pub fn follow(&self, of: &str) -> Result<(), String> {
        self.wish(of).recv().unwrap_or_else(|_| Err("ERR the server is shutting down".to_owned()))
    }

    /// The same without waiting, for a transaction that has locked keys, because received commands
    /// may be waiting for those keys. `CONFIG REWRITE` writes the new role at once.
    pub fn follow_soon(&self, of: &str) {
        let change = |config: &Config| {
            let mut config = config.clone();
            config.replica.next = Some(of.to_owned());
            Ok::<_, Infallible>(config)
        };
        let Ok(()) = self.shared.change_config(change);
        drop(self.wish(of));
    }

    /// Starts a failover, or aborts it with `None`. With `is_later` it does not wait, because the
    /// client's transaction has locked keys.
    ///
    /// # Errors
    /// The error reply for the client.
    pub fn fail_over(
        &self,
        request: Option<FailoverRequest>,
        is_later: bool,
    ) -> Result<(), String> {
        let (done, result) = mpsc::channel();
        let wish = Wish::Failover(request, done);
        let _ = self.wishes.lock().unwrap_or_else(PoisonError::into_inner).send(wish);
        if is_later {
            return Ok(());
        }
        result.recv().unwrap_or_else(|_| Err("ERR the server is shutting down".to_owned()))
    }

    /// Applies the node's cluster role without waiting. With `is_elsewhere`, its data belongs to
    /// another group and is deleted first.
    pub fn follow_cluster(&self, role: &Role, is_elsewhere: bool) {
        let join = |copied, is_elsewhere| {
            let wishes = self.wishes.lock().unwrap_or_else(PoisonError::into_inner);
            let _ = wishes.send(Wish::Join { copied, is_elsewhere });
        };
        let copied = (!role.of.is_empty()).then_some(role.group);
        if is_elsewhere {
            self.shared.following.lose_data();
        }
        if is_elsewhere || copied.is_some() {
            join(copied, is_elsewhere);
        }
        drop(self.wish(&role.of));
        if copied.is_none() {
            // Clients of a promoted node do not wait for this.
            join(None, false);
        }
    }

    fn wish(&self, of: &str) -> Receiver<Result<(), String>> {
        let (done, told) = mpsc::channel();
        let wishes = self.wishes.lock().unwrap_or_else(PoisonError::into_inner);
        // The thread only exits when the node shuts down.
        let _ = wishes.send(Wish::Follow(of.to_owned(), done));
        told
    }

    /// Ends the link for shutdown. The receiver is notified once everything received has been
    /// applied.
    pub fn leave(&self) -> Receiver<()> {
        let (done, told) = mpsc::channel();
        let wishes = self.wishes.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = wishes.send(Wish::Leave(done));
        told
    }
}

/// Processes role requests one at a time, until the node shuts down.
fn serve(mut roles: Roles, wishes: &Receiver<Wish>) {
    loop {
        let wish = match roles.failover {
            Some(_) => wishes.recv_timeout(failover::POLL_PERIOD),
            None => wishes.recv().map_err(RecvTimeoutError::from),
        };
        roles.advance_failover();
        // A requester that has stopped waiting needs no response.
        match wish {
            Ok(Wish::Follow(of, done)) => drop(done.send(roles.follow_unless_failing_over(&of))),
            Ok(Wish::Join { copied, is_elsewhere }) => roles.join(copied, is_elsewhere),
            Ok(Wish::Failover(Some(request), done)) => {
                drop(done.send(roles.begin_failover(request)));
            }
            Ok(Wish::Failover(None, done)) => drop(done.send(roles.abort_failover())),
            Ok(Wish::Leave(done)) => {
                roles.abandon_failover();
                roles.take_leave();
                roles.end_link();
                let _ = done.send(());
                return;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

impl std::fmt::Debug for Follower {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Follower").finish_non_exhaustive()
    }
}
