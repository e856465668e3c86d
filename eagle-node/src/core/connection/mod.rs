//! A session is the state of one connection: what the client has said of itself, the bytes not yet
//! executed, the replies not yet sent.
//!
//! Received bytes are decoded where they lie. Only what cannot be executed now is copied to
//! `input`: a partial request, and requests behind a barrier or beyond the connection's share of
//! the turn. A quiet connection holds no buffers.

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

/// Why a session executes no requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// It executes them.
    None,
    /// A command over several shards or cores is being executed: later requests wait for it.
    Barrier,
    /// Too many requests to another core are in flight.
    Credit,
    /// Too many replies wait for one that another core still owes.
    Replies,
    /// Commands are paused.
    Paused,
    /// The present snapshot has to end first.
    Snapshot,
    /// The socket is full of a long string ([`socket_io`]).
    Socket,
}

/// Whether and how a session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It does not.
    Open,
    /// No more requests; closed when the replies have left.
    AfterReplies,
    /// The same, but the last reply says why. The client must be able to read it, whatever it still
    /// sends.
    Refused,
    /// Closed at the end of the turn, even with unsent replies.
    Now,
    /// The runtime was told to close it.
    Closed,
}

/// How a session has got its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Login {
    /// It has to log in before it may run commands.
    Needed,
    /// It came when the default user had a password. Now that user has none.
    NotNeeded,
    /// It has logged in, or the default user had no password when it came.
    Done,
}

/// What the node knows of a client, if it is one of a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Routing {
    speaks_tls: bool,
    /// It is connected to the port of one shard.
    is_of_shard: bool,
    /// The number of the command that follows its `ASKING`.
    asked_before: Option<u64>,
}

/// The state of one connection.
#[derive(Debug)]
pub struct Session {
    /// Its place on this core.
    pub conn: ConnId,
    /// The core that has the session: `core` of `CLIENT LIST`, a field of ours.
    pub core: CoreId,
    /// Unique on this node, growing: `CLIENT ID`.
    pub id: u64,
    /// The other end.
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
    /// It was allowed to run commands at some time.
    was_authenticated: bool,
    /// Whether its user lacks any permission.
    pub is_limited: bool,
    /// Whether each command is checked: for permissions, or for the slot of its keys.
    pub(super) is_checked: bool,
    /// What the node knows of it as a client of a cluster, if the node is in one.
    pub(super) routing: Option<Routing>,
    /// The slot check of the present command.
    pub(super) slot_check: SlotCheck,
    /// `CLIENT CAPA redirect`: a replica names its primary in place of an answer.
    pub(super) takes_redirects: bool,
    /// `READONLY`: it reads from a replica all the same.
    pub reads_replicas: bool,
    /// Its commands were executed by another server before. It is one of the node itself, or has
    /// sent `CLIENT IMPORT-SOURCE`.
    pub(super) replays: bool,
    /// Names of fields for `HIMPORT SET`, by the name of their set.
    pub(crate) fieldsets: Fieldsets,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: bool,
    /// `CLIENT NO-EVICT`.
    pub no_evict: bool,
    /// It gets the commands of all clients (`MONITOR`).
    pub(super) watches: bool,
    /// Its command is blocked (`BLPOP`, `WAIT`).
    pub(super) is_waiting: bool,
    /// Its transaction, from `MULTI` on.
    pub(super) transaction: Option<Box<Transaction>>,
    /// The script that it runs.
    pub(super) script: Option<Box<ScriptRun>>,
    /// The keys of slots that it brings from another node.
    pub(super) feeds: Option<Arc<Take>>,
    /// The node whose `MIGRATE` sends keys by it.
    pub(crate) fencing_token: Option<Box<FencingToken>>,
    /// How it tracks keys, if it does.
    pub(crate) tracking: Option<Box<Tracking>>,
    /// The replica at its other end, if any.
    pub(in crate::core) replica: Option<Box<Introduced>>,
    /// Its subscriptions, if any.
    pub(crate) subscriptions: Option<Box<Subscriptions>>,
    /// Keys that it watches.
    pub watched: Watching,
    /// `CLIENT DURABILITY`: how durable writes are when their replies leave, if not as configured.
    pub durability: Option<SyncMode>,
    /// When it was accepted, monotonic microseconds.
    pub created_us: u64,
    /// When bytes last came from it or went to it, monotonic microseconds.
    pub active_us: u64,
    /// Its last command.
    pub last: Option<&'static Spec>,
    /// Commands executed for it.
    pub commands: u64,
    /// Bytes received from it.
    pub bytes_in: u64,
    /// Bytes sent to it.
    pub bytes_out: u64,
    /// Since when its output is above the soft limit, monotonic microseconds.
    pub above_soft_since_us: Option<u64>,
    /// Until when its replies wait for later ones, to leave in one send, monotonic microseconds; 0:
    /// they do not.
    pub(super) linger_until_us: u64,
    /// Its memory as it counts towards the limit.
    pub(super) memory_noted: usize,
    /// How it counts towards the limit on the memory of all clients.
    pub(super) share: Share,
    /// Memory that all cores keep for its command, while it halts at a barrier for that.
    pub(super) barrier_bytes: usize,
    /// Memory of its search in progress and of the cursors that it has opened. They have limits of
    /// their own.
    pub(super) search_memory: Option<MemoryCounter>,
    pub(super) halt: Halt,
    pub(super) ending: Ending,
    pub(super) paused: bool,
    /// The documents of the index that it drops are deleted, except for the last ones.
    pub(super) has_dropped_documents: bool,
    /// Commands executed this turn.
    pub(super) spent: usize,
    /// Bytes of requests executed this turn.
    pub(super) spent_bytes: usize,
    /// Bytes of replies made this turn.
    pub(super) spent_replies: usize,
    /// The client sends no more.
    pub(super) ended: bool,
    /// It counts towards the number of clients.
    pub(super) counts: bool,
    /// In the core's list of sessions to look after at the end of the turn.
    pub(super) listed: bool,
    /// In the core's list of sessions with requests left.
    pub(super) backlogged: bool,
    pub(super) decoder: Decoder,
    pub(super) input: Input,
    /// The long string of the request that has come in part, if it is written as it comes.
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

    /// From now on its commands are checked for being the primary's.
    pub fn take_redirects(&mut self) {
        self.takes_redirects = true;
        self.is_checked = true;
    }

    /// From now on its commands are taken as those of another server, or not.
    pub fn import(&mut self, is_on: bool) {
        self.replays = is_on || self.is_of_node() || self.feeds.is_some();
    }

    /// From now on it brings keys of slots that this node is to get.
    pub fn feed(&mut self, take: Arc<Take>) {
        self.feeds = Some(take);
        (self.is_checked, self.no_evict) = (true, true);
        self.import(false);
    }

    /// Whether it copies another server's data (`CLIENT IMPORT-SOURCE`).
    #[must_use]
    pub fn imports(&self) -> bool {
        self.replays && !self.is_of_node()
    }

    /// Whether `CLIENT CAPA redirect` was said.
    #[must_use]
    pub fn takes_redirects(&self) -> bool {
        self.takes_redirects
    }

    /// From now on the slot of its commands' keys is checked.
    pub(super) fn route(&mut self, speaks_tls: bool, is_of_shard: bool) {
        self.routing = Some(Routing { speaks_tls, is_of_shard, asked_before: None });
        self.is_checked = true;
    }

    /// `ASKING`: the next command, or the transaction that it begins, may use keys of a slot that
    /// migrates to this node.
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

    /// Whether a thread of the node itself sends its commands: data that is loaded, or the
    /// replication stream of another server. They are not refused.
    #[inline]
    #[must_use]
    pub fn is_of_node(&self) -> bool {
        matches!(self.peer, Peer::Node { .. })
    }

    /// Whether its command is blocked.
    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Whether a command that has locked its keys waits for it.
    #[inline]
    pub(crate) fn has_locks(&self) -> bool {
        matches!(self.peer, Peer::Node { holds: true })
    }

    /// Whether it speaks TLS, if the node is one of a cluster.
    #[must_use]
    pub fn speaks_tls(&self) -> bool {
        self.routing.is_some_and(|routing| routing.speaks_tls)
    }

    /// Whether commands without keys concern one shard only. Clients of a cluster take each port
    /// for a node, and ask all of them for their keys.
    pub(crate) fn sees_one_shard(&self) -> bool {
        self.routing.is_some_and(|routing| routing.is_of_shard)
    }

    /// Gets the default user, as a new connection does.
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

    /// Takes over changes of its user. False if the user is deleted.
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

    /// Takes no more requests and closes once its replies have left.
    pub fn close_after_replies(&mut self) {
        if self.ending == Ending::Open {
            self.ending = Ending::AfterReplies;
        }
    }

    /// Takes no more requests, for the reason that its last reply gives. It closes once the client
    /// can have read that.
    pub fn refuse(&mut self) {
        if matches!(self.ending, Ending::Open | Ending::AfterReplies) {
            self.ending = Ending::Refused;
        }
    }

    /// Leaves replies out, as `CLIENT REPLY` asks.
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

    /// Whether it has requests that were not begun.
    pub(super) fn has_requests(&self) -> bool {
        !self.input.is_empty() || self.runs_transaction() || self.has_pending_call()
    }

    /// Whether it gets the commands of all clients (`MONITOR`).
    #[must_use]
    pub fn watches(&self) -> bool {
        self.watches
    }

    /// Bytes received and not executed yet (`qbuf` of `CLIENT LIST`).
    #[must_use]
    pub fn query_bytes(&self) -> usize {
        self.input.len() + self.bytes_in_log()
    }

    /// Bytes of a long string that are written, although its command has not come whole.
    pub(super) fn bytes_in_log(&self) -> usize {
        self.arriving.as_ref().map_or(0, |value| value.bytes_written())
    }

    /// Bytes of replies not yet taken by the kernel (`obl` and `oll` of `CLIENT LIST`).
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.replies.unsent()
    }

    /// All memory that it causes, in bytes (`tot-mem`).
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

    /// Memory of all names that the node keeps for it, in bytes. The client decides how many there
    /// are.
    fn names_bytes(&self) -> usize {
        let listens = self.subscriptions.as_ref().map_or(0, |names| names.bytes());
        let tracks = self.tracking.as_ref().map_or(0, |tracking| tracking.prefix_bytes);
        let own = self.name.capacity() + self.lib_name.capacity() + self.lib_ver.capacity();
        self.watched.bytes() + listens + tracks + own + self.fieldsets.memory()
    }
}
