//! Following another server: this node copies a Redis or Valkey that goes on serving, and does what
//! it does, until it takes over.
//!
//! ```text
//!  REPLICAOF host port ─▶ Roles ─▶ a thread: connect ─▶ PSYNC ─▶ copy ─▶ commands ─▶ one lane
//!  REPLICAOF NO ONE    ─▶ Roles ─▶ all that has come takes effect ─▶ clients may write
//! ```
//!
//! - A copy is read whole and checked before any data here is removed.
//! - `REPLCONF ACK` names the bytes that took effect here, not those that have come. `FACK` names
//!   the bytes that are synced.
//! - A command that cannot be applied here ends the link, because the data would differ. A full
//!   sync follows, after a back-off.
//! - Who follows another server than before continues from the same place in the history, if the
//!   new one has it ([`relay`]).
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

/// Follows one server at a time, or none.
pub struct Follower {
    shared: Arc<Shared>,
    /// What clients wish, in order.
    wishes: Mutex<Sender<Wish>>,
}

enum Wish {
    /// This server is to be followed, or none. Is answered when it is.
    Follow(String, Sender<Result<(), String>>),
    /// The node copies the data of this group from now on, or has its own. With `is_elsewhere` the
    /// data here is that of another group: it is removed.
    Join { copied: Option<GroupId>, is_elsewhere: bool },
    /// A failover is to begin, or with `None` to be aborted. Is answered when it has.
    Failover(Option<FailoverRequest>, Sender<Result<(), String>>),
    /// The node ends. Is answered when all that has come took effect.
    Leave(Sender<()>),
}

impl Follower {
    /// Follows no server yet. `secure` is for `tls-replication`.
    ///
    /// # Errors
    /// The system has no thread for it.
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

    /// Follows the server with this host and port, with a blank between them. Without any it ends
    /// the link: all that has come takes effect, and then clients may write.
    ///
    /// # Errors
    /// There is no thread for it.
    pub fn follow(&self, of: &str) -> Result<(), String> {
        self.wish(of).recv().unwrap_or_else(|_| Err("ERR the server is shutting down".to_owned()))
    }

    /// Does the same soon, for a transaction that has locked keys: what has come already may wait
    /// for them. `CONFIG REWRITE` writes the new role at once.
    pub fn follow_soon(&self, of: &str) {
        let change = |config: &Config| {
            let mut config = config.clone();
            config.replica.next = Some(of.to_owned());
            Ok::<_, Infallible>(config)
        };
        let Ok(()) = self.shared.change_config(change);
        drop(self.wish(of));
    }

    /// Begins a failover, or with `None` aborts it. With `is_later` nobody waits for that: the
    /// client's transaction has locked keys.
    ///
    /// # Errors
    /// The error line for the client.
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

    /// Gives this node its role in a cluster. With `is_elsewhere` its data is that of another
    /// group, and is removed first. Nobody waits.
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
            // Clients of an elected node do not wait for this.
            join(None, false);
        }
    }

    fn wish(&self, of: &str) -> Receiver<Result<(), String>> {
        let (done, told) = mpsc::channel();
        let wishes = self.wishes.lock().unwrap_or_else(PoisonError::into_inner);
        // The thread is gone only when the node ends.
        let _ = wishes.send(Wish::Follow(of.to_owned(), done));
        told
    }

    /// Ends the link for good, because the node ends. The receiver hears when all that has come
    /// took effect.
    pub fn leave(&self) -> Receiver<()> {
        let (done, told) = mpsc::channel();
        let wishes = self.wishes.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = wishes.send(Wish::Leave(done));
        told
    }
}

/// Changes the role by one wish after the other, until the node ends.
fn serve(mut roles: Roles, wishes: &Receiver<Wish>) {
    loop {
        let wish = match roles.failover {
            Some(_) => wishes.recv_timeout(failover::POLL_PERIOD),
            None => wishes.recv().map_err(RecvTimeoutError::from),
        };
        roles.advance_failover();
        // Who waits no longer need not know.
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
