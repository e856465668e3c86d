//! Client sessions. A session is the state of one connection: the client's settings, its unexecuted
//! input and its unsent replies.
//!
//! Received bytes are decoded in place. Only bytes that cannot be executed now are copied to
//! `input`: a partial request, and requests after a barrier or beyond the connection's quota for
//! the turn. An idle connection holds no buffers.

pub(crate) mod client_eviction;
pub(crate) mod command_memory;
pub mod cron;
pub mod fairness;
pub(crate) mod fieldsets;
pub(crate) mod idle;
pub(crate) mod input;
pub mod intrusion;
pub(crate) mod kill;
mod lifecycle;
pub mod line;
pub(crate) mod output_limit;
pub(crate) mod random_fields;
pub mod replies;
pub mod socket_io;
pub(crate) mod table;

use std::sync::Arc;

use eagle_resp::{Decoder, Protocol};
use eagle_shard::{call::DbId, memory::reservation::MemoryCounter, spec::Spec};

use self::{
    client_eviction::Share,
    fieldsets::Fieldsets,
    input::Input,
    replies::{Mute, Replies},
};
use super::{
    cluster::redirect::SlotCheck, dispatch::arriving::Value, replication::session::Introduced,
};
use crate::{
    acl::{Acl, User},
    config::SyncMode,
    core::{
        notify::{pubsub::Subscriptions, tracking::Tracking, watch::Watching},
        transaction::{multi::Transaction, script::ScriptRun},
    },
    origin::{ConnId, CoreId, Now, Peer},
    shared::cluster::migration::{Take, keys::FencingToken},
};

/// Why a session has stopped executing requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// It has not stopped.
    None,
    /// A multi-shard or multi-core command is executing, and later requests wait for it.
    Barrier,
    /// Too many requests to another core are in flight.
    Credit,
    /// Too many replies are queued after one that is pending from another core.
    Replies,
    /// Commands are paused.
    Paused,
    /// The current snapshot has to end first.
    Snapshot,
    /// The socket buffer is full after sending a long string ([`socket_io`]).
    Socket,
}

/// Whether and how a session is closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It is not closing.
    Open,
    /// Accepts no more requests, and closes once its replies are sent.
    AfterReplies,
    /// Likewise, but the last reply gives the reason. The client must be able to read it, even if
    /// it continues to send.
    Refused,
    /// Closed at the end of the turn, even with unsent replies.
    Now,
    /// The runtime was asked to close it.
    Closed,
}

/// A session's authentication state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Login {
    /// It has to log in before it may run commands.
    Needed,
    /// It connected while the default user had a password, which has since been removed.
    NotNeeded,
    /// It has logged in, or the default user had no password when it connected.
    Done,
}

/// A client's routing state in cluster mode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Routing {
    speaks_tls: bool,
    /// It is connected to a per-shard port.
    is_of_shard: bool,
    /// The sequence number of the command that follows its `ASKING`.
    asked_before: Option<u64>,
}

/// The state of one connection.
#[derive(Debug)]
pub struct Session {
    /// Its connection ID on this core.
    pub conn: ConnId,
    /// The core that owns the session. Shown as `core` in `CLIENT LIST`, an EagleDB extension.
    pub core: CoreId,
    /// Unique on this node, increasing: `CLIENT ID`.
    pub id: u64,
    /// The remote peer.
    pub peer: Peer,
    /// Its descriptor, for `CLIENT LIST`.
    pub fd: i32,
    /// `CLIENT SETNAME`.
    pub name: Vec<u8>,
    /// `CLIENT SETINFO LIB-NAME`.
    pub lib_name: Vec<u8>,
    /// `CLIENT SETINFO LIB-VER`.
    pub lib_ver: Vec<u8>,
    /// Selected database.
    pub db: DbId,
    /// RESP2 until `HELLO 3`.
    pub protocol: Protocol,
    /// Its user.
    pub user: Arc<User>,
    login: Login,
    /// It has been authenticated at some point.
    was_authenticated: bool,
    /// Whether its user lacks any permission.
    pub is_limited: bool,
    /// Whether each command is checked: for permissions, or for the slot of its keys.
    pub(super) is_checked: bool,
    /// Its routing state, in cluster mode.
    pub(super) routing: Option<Routing>,
    /// The slot check of the current command.
    pub(super) slot_check: SlotCheck,
    /// `CLIENT CAPA redirect`: a replica redirects it to the primary instead of replying.
    pub(super) takes_redirects: bool,
    /// `READONLY`: it accepts reads from a replica.
    pub reads_replicas: bool,
    /// Its commands replay those of another server: it is an internal session, or has sent `CLIENT
    /// IMPORT-SOURCE`.
    pub(super) replays: bool,
    /// Its fieldsets for `HIMPORT SET`.
    pub(crate) fieldsets: Fieldsets,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: bool,
    /// `CLIENT NO-EVICT`.
    pub no_evict: bool,
    /// It receives the commands of all clients (`MONITOR`).
    pub(super) watches: bool,
    /// Its command is blocked (`BLPOP`, `WAIT`).
    pub(super) is_waiting: bool,
    /// Its transaction, from `MULTI` on.
    pub(super) transaction: Option<Box<Transaction>>,
    /// The script that it runs.
    pub(super) script: Option<Box<ScriptRun>>,
    /// The incoming slot migration whose keys it delivers.
    pub(super) feeds: Option<Arc<Take>>,
    /// Identifies the node whose `MIGRATE` sends keys over this connection.
    pub(crate) fencing_token: Option<Box<FencingToken>>,
    /// Its `CLIENT TRACKING` state, if enabled.
    pub(crate) tracking: Option<Box<Tracking>>,
    /// The replica's handshake, if the peer is a replica.
    pub(in crate::core) replica: Option<Box<Introduced>>,
    /// Its subscriptions, if any.
    pub(crate) subscriptions: Option<Box<Subscriptions>>,
    /// Keys that it watches.
    pub watched: Watching,
    /// `CLIENT DURABILITY`: overrides how durable writes must be before their replies are sent.
    pub durability: Option<SyncMode>,
    /// When it was accepted, monotonic microseconds.
    pub created_us: u64,
    /// When it last sent or received bytes, in monotonic microseconds.
    pub active_us: u64,
    /// Its last command.
    pub last: Option<&'static Spec>,
    /// Commands executed for it.
    pub commands: u64,
    /// Bytes received from it.
    pub bytes_in: u64,
    /// Bytes sent to it.
    pub bytes_out: u64,
    /// When its output exceeded the soft limit, in monotonic microseconds.
    pub above_soft_since_us: Option<u64>,
    /// Until when its replies are held back to be sent together with later ones, in monotonic
    /// microseconds. 0 if they are not.
    pub(super) linger_until_us: u64,
    /// Its memory as last accounted towards the limit.
    pub(super) memory_noted: usize,
    /// Its contribution to the limit on total client memory.
    pub(super) share: Share,
    /// Memory that all cores hold for its command while it is stopped at a barrier.
    pub(super) barrier_bytes: usize,
    /// Memory of its running search and its open cursors, which have separate limits.
    pub(super) search_memory: Option<MemoryCounter>,
    pub(super) halt: Halt,
    pub(super) ending: Ending,
    pub(super) paused: bool,
    /// The documents of the index that it is dropping are deleted, except for the last batch.
    pub(super) has_dropped_documents: bool,
    /// Commands executed this turn.
    pub(super) spent: usize,
    /// Bytes of requests executed this turn.
    pub(super) spent_bytes: usize,
    /// Bytes of replies produced this turn.
    pub(super) spent_replies: usize,
    /// The client has closed its side of the connection.
    pub(super) ended: bool,
    /// It counts towards the number of clients.
    pub(super) counts: bool,
    /// It is in the core's list of sessions to process at the end of the turn.
    pub(super) listed: bool,
    /// It is in the core's backlog of sessions with unexecuted requests.
    pub(super) backlogged: bool,
    pub(super) decoder: Decoder,
    pub(super) input: Input,
    /// The long string of a partial request, if it is being streamed to the log.
    pub(super) arriving: Option<Box<Value>>,
    pub(super) replies: Replies,
}

impl Session {
    /// A new connection's state.
    #[must_use]
    pub fn new(conn: ConnId, id: u64, peer: Peer, fd: i32, acl: &Acl, now: Now) -> Self {
        let is_of_node = matches!(peer, Peer::Node { .. });
        let mut session = Self {
            conn,
            core: CoreId(0),
            id,
            peer,
            fd,
            name: Vec::new(),
            lib_name: Vec::new(),
            lib_ver: Vec::new(),
            db: DbId(0),
            protocol: Protocol::Resp2,
            user: acl.default_user().clone(),
            login: Login::Needed,
            was_authenticated: false,
            is_limited: true,
            is_checked: true,
            routing: None,
            slot_check: SlotCheck::Free,
            takes_redirects: false,
            reads_replicas: false,
            replays: is_of_node,
            fieldsets: Fieldsets::default(),
            no_touch: false,
            no_evict: false,
            watches: false,
            is_waiting: false,
            transaction: None,
            script: None,
            feeds: None,
            fencing_token: None,
            replica: None,
            subscriptions: None,
            tracking: None,
            watched: Watching::default(),
            durability: None,
            created_us: now.mono_us,
            active_us: now.mono_us,
            last: None,
            commands: 0,
            bytes_in: 0,
            bytes_out: 0,
            above_soft_since_us: None,
            linger_until_us: 0,
            memory_noted: 0,
            share: Share::default(),
            barrier_bytes: 0,
            search_memory: None,
            halt: Halt::None,
            ending: Ending::Open,
            paused: false,
            has_dropped_documents: false,
            spent: 0,
            spent_bytes: 0,
            spent_replies: 0,
            ended: false,
            counts: !is_of_node,
            listed: false,
            backlogged: false,
            decoder: Decoder::default(),
            input: Input::default(),
            arriving: None,
            replies: Replies::default(),
        };
        session.log_out(acl);
        session.was_authenticated = session.is_authenticated();
        session
    }

    /// Logs in as a user.
    pub fn log_in(&mut self, user: &Arc<User>) {
        self.user = user.clone();
        (self.login, self.was_authenticated) = (Login::Done, true);
        self.limit();
    }

    fn limit(&mut self) {
        self.is_limited = !self.user.is_unrestricted();
        self.is_checked = self.is_limited
            || self.routing.is_some()
            || self.takes_redirects
            || self.feeds.is_some();
    }

    /// Enables redirects to the primary for its commands.
    pub fn take_redirects(&mut self) {
        self.takes_redirects = true;
        self.is_checked = true;
    }

    /// Sets whether its commands are treated as replayed from another server.
    pub fn import(&mut self, is_on: bool) {
        self.replays = is_on || self.is_of_node() || self.feeds.is_some();
    }

    /// Makes it the connection that delivers the keys of an incoming slot migration.
    pub fn feed(&mut self, take: Arc<Take>) {
        self.feeds = Some(take);
        (self.is_checked, self.no_evict) = (true, true);
        self.import(false);
    }

    /// Whether it imports another server's data (`CLIENT IMPORT-SOURCE`).
    #[must_use]
    pub fn imports(&self) -> bool {
        self.replays && !self.is_of_node()
    }

    /// Whether it has sent `CLIENT CAPA redirect`.
    #[must_use]
    pub fn takes_redirects(&self) -> bool {
        self.takes_redirects
    }

    /// Enables slot checks for its commands.
    pub(super) fn route(&mut self, speaks_tls: bool, is_of_shard: bool) {
        self.routing = Some(Routing { speaks_tls, is_of_shard, asked_before: None });
        self.is_checked = true;
    }

    /// `ASKING`: the next command, or the transaction that it starts, may use keys of a slot that
    /// this node is importing.
    pub fn ask(&mut self) {
        if let Some(routing) = &mut self.routing {
            routing.asked_before = Some(self.commands + 1);
        }
    }

    /// The slot check of the next command.
    pub(super) fn next_slot_check(&self) -> SlotCheck {
        let Some(routing) = self.routing else { return SlotCheck::Free };
        let is_asking = routing.asked_before == Some(self.commands) || self.asks_in_transaction();
        let (speaks_tls, reads_replicas) = (routing.speaks_tls, self.reads_replicas);
        SlotCheck::Checked { is_asking, speaks_tls, reads_replicas }
    }

    /// Whether it may run commands: it has logged in, or need not.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.login != Login::Needed
    }

    /// Whether it is an internal session, whose commands come from one of the node's threads:
    /// loaded data, or another server's replication stream. They are never refused.
    #[inline]
    #[must_use]
    pub fn is_of_node(&self) -> bool {
        matches!(self.peer, Peer::Node { .. })
    }

    /// Whether its command is blocked.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Whether a command that holds key locks is waiting for this session.
    #[inline]
    pub(crate) fn has_locks(&self) -> bool {
        matches!(self.peer, Peer::Node { holds: true })
    }

    /// Whether it uses TLS. Only known in cluster mode.
    #[must_use]
    pub fn speaks_tls(&self) -> bool {
        self.routing.is_some_and(|routing| routing.speaks_tls)
    }

    /// Whether keyless commands apply to one shard only. Cluster clients treat each shard port as a
    /// node, and query all of them for their keys.
    pub(crate) fn sees_one_shard(&self) -> bool {
        self.routing.is_some_and(|routing| routing.is_of_shard)
    }

    /// Resets it to the default user, like a new connection.
    pub fn log_out(&mut self, acl: &Acl) {
        let user = acl.default_user();
        self.log_in(user);
        if self.is_of_node() {
            (self.is_limited, self.is_checked) = (false, false);
            return;
        }
        if !user.is_open() {
            self.login = Login::Needed;
        }
    }

    /// Refreshes its user from the ACL. Returns false if the user was deleted.
    #[must_use]
    pub fn follow(&mut self, acl: &Acl) -> bool {
        if self.is_of_node() {
            return true;
        }
        let Some(user) = acl.again(&self.user) else {
            self.log_out(acl);
            self.login = Login::Needed;
            return false;
        };
        if self.login != Login::Done {
            self.login =
                if acl.default_user().is_open() { Login::NotNeeded } else { Login::Needed };
        }
        self.user = user.clone();
        self.limit();
        true
    }

    /// Accepts no more requests, and closes once its replies are sent.
    pub fn close_after_replies(&mut self) {
        if self.ending == Ending::Open {
            self.ending = Ending::AfterReplies;
        }
    }

    /// Accepts no more requests, for the reason given in its last reply. It closes once the client
    /// has had a chance to read that reply.
    pub fn refuse(&mut self) {
        if matches!(self.ending, Ending::Open | Ending::AfterReplies) {
            self.ending = Ending::Refused;
        }
    }

    /// Suppresses replies, for `CLIENT REPLY`.
    pub fn mute(&mut self, mute: Mute) {
        // Another thread writes to a replica.
        if self.is_replica() {
            return;
        }
        let ends_later = mute == Mute::ThisAndNext && self.skips_reply_behind_transaction();
        self.replies.mute(if ends_later { Mute::This } else { mute });
    }

    /// Whether it may run commands now.
    #[must_use]
    pub fn runs(&self) -> bool {
        // A transaction is completed, although its client may have disconnected.
        let may = match self.transaction {
            _ if self.script.is_some() => self.has_pending_call(),
            Some(_) if self.is_in_transaction() => self.runs_transaction(),
            _ => self.ending == Ending::Open,
        };
        self.halt == Halt::None && may
    }

    /// Whether it has requests that have not started.
    pub(super) fn has_requests(&self) -> bool {
        !self.input.is_empty() || self.runs_transaction() || self.has_pending_call()
    }

    /// Whether it receives the commands of all clients (`MONITOR`).
    #[must_use]
    pub fn watches(&self) -> bool {
        self.watches
    }

    /// Bytes received and not executed yet (`qbuf` of `CLIENT LIST`).
    #[must_use]
    pub fn query_bytes(&self) -> usize {
        self.input.len() + self.bytes_in_log()
    }

    /// Bytes of a long string that are already in the log, although the request is incomplete.
    pub(super) fn bytes_in_log(&self) -> usize {
        self.arriving.as_ref().map_or(0, |value| value.bytes_written())
    }

    /// Bytes of replies not yet taken by the kernel (`obl` and `oll` of `CLIENT LIST`).
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.replies.unsent()
    }

    /// All memory attributed to it, in bytes (`tot-mem`).
    #[must_use]
    pub fn total_memory(&self) -> usize {
        self.memory() + self.search_memory.as_ref().map_or(0, MemoryCounter::bytes)
    }

    /// Memory of its buffers and state in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let transaction = self.transaction.as_ref().map_or(0, |transaction| transaction.memory());
        let buffers = self.input.memory() + self.replies.memory();
        let script = self.script.as_ref().map_or(0, |script| script.memory());
        let barrier = if self.halt == Halt::Barrier { self.barrier_bytes } else { 0 };
        let commands = transaction + script + barrier;
        size_of::<Self>() + buffers + self.bytes_in_log() + commands + self.names_bytes()
    }

    /// Bytes of all the names stored for it, such as channels and watched keys. The client controls
    /// how many there are.
    fn names_bytes(&self) -> usize {
        let listens = self.subscriptions.as_ref().map_or(0, |names| names.bytes());
        let tracks = self.tracking.as_ref().map_or(0, |tracking| tracking.prefix_bytes);
        let own = self.name.capacity() + self.lib_name.capacity() + self.lib_ver.capacity();
        self.watched.bytes() + listens + tracks + own + self.fieldsets.memory()
    }
}
