//! The plain parts of a [`Session`](super::Session), grouped by subject.

use std::collections::BTreeSet;

use eagle_shard::{call::DbId, spec::CommandSpec};

use crate::{
    acl::login::{CertificateNames, LoginRecord},
    config::SyncMode,
    core::metrics::traffic,
    engine::request::RequestSource,
    shared::{client_permits::PermitKind, subscribers::tracking::ReaderRegistration},
    topology::NodeId,
};

/// The overhead per watched key in bytes, besides its name, which is stored three times.
const WATCH_OVERHEAD_BYTES: usize = 160;

/// A session's authentication state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuthState {
    /// It has to log in before it may run commands.
    Required,
    /// Protected mode refuses it, unless it logs in as a member of the cluster.
    Protected,
    /// It connected while the default user had a password, which has since been removed.
    NotRequired,
    /// It has logged in, or the default user had no password when it connected.
    Authenticated,
}

/// The names by which a client is known.
#[derive(Debug, Default)]
pub struct ClientIdentity {
    /// `CLIENT SETNAME`.
    pub name: Vec<u8>,
    /// `CLIENT SETINFO LIB-NAME`.
    pub lib_name: Vec<u8>,
    /// `CLIENT SETINFO LIB-VER`.
    pub lib_ver: Vec<u8>,
    /// Its address in the tracking tables. As in Redis, its entries outlast `CLIENT TRACKING OFF`.
    pub(crate) tracked_reader: Option<Box<ReaderRegistration>>,
}

/// What changes of the users have meant for a session ([`crate::core::users`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserState {
    /// It has the present permissions of its user.
    Current,
    /// Its running transaction keeps earlier ones.
    Outdated,
    /// It must connect again. It gets no more pushes, and is closed when its transaction has ended.
    Closing,
}

/// Whether a session has logged in, and which checks its commands need.
#[derive(Debug)]
pub(crate) struct AccessState {
    /// What changes of the users have meant for it.
    pub(crate) user_state: UserState,
    /// The ID of its user, or `AclUser::NO_ID` if no change of the users concerns it.
    pub(crate) user_id: u64,
    /// When it has last started a feed, in monotonic microseconds.
    pub(crate) feed_started_us: u64,
    /// Since when its next command waits for confirmed users, in monotonic microseconds.
    pub(crate) awaits_users_since_us: Option<u64>,
    /// No revocation of its login can have replied before its present transaction began.
    pub(crate) began_with_current_user: bool,
    /// Its node served only reads then (`cluster-allow-reads-when-down`).
    pub(crate) began_when_down: bool,
    /// Its node was a read-only replica then.
    pub(crate) began_read_only: bool,
    /// Whether it has logged in.
    pub(super) auth_state: AuthState,
    /// Its last `AUTH` or `RESET`.
    pub(crate) login: Option<Box<LoginRecord>>,
    /// The names in its certificate, until it logs in otherwise. Only kept with shared users.
    pub(crate) certificate_names: Option<Box<CertificateNames>>,
    /// It has been authenticated at some point.
    pub(super) was_authenticated: bool,
    /// Whether its user lacks any permission.
    pub is_restricted: bool,
    /// Whether each command is checked: for permissions, or for the slot of its keys.
    pub(in crate::core) needs_checks: bool,
}

/// The modes that a client has enabled for its connection.
#[derive(Debug, Default)]
pub struct ClientOptions {
    /// `CLIENT CAPA redirect`: a replica redirects it to the primary instead of replying.
    pub(in crate::core) accepts_redirects: bool,
    /// `READONLY`: it accepts reads from a replica.
    pub reads_replicas: bool,
    /// On whose behalf its commands run.
    pub(crate) source: RequestSource,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: bool,
    /// `CLIENT NO-EVICT`.
    pub no_evict: bool,
    /// It receives the commands of all clients (`MONITOR`).
    pub(in crate::core) is_monitor: bool,
    /// It deletes the keys of migrated slots for the primary that was elected at this config epoch.
    pub(in crate::core) cleanup_epoch: Option<u64>,
    /// `CLIENT DURABILITY`: overrides how durable writes must be before their replies are sent.
    pub durability: Option<SyncMode>,
}

/// The age and traffic of a connection, for `CLIENT LIST` and the idle timeout.
#[derive(Debug, Default)]
pub struct SessionActivity {
    /// When it was accepted, monotonic microseconds.
    pub created_us: u64,
    /// When it last sent or received bytes, in monotonic microseconds.
    pub active_us: u64,
    /// The last check of the idle timeout found it waiting for the server.
    pub was_waiting: bool,
    /// The commands that earlier turns have executed since its last input.
    pub commands_since_input: usize,
    /// Its last command.
    pub last_command: Option<&'static CommandSpec>,
    /// Commands executed for it.
    pub commands: u64,
    /// Bytes received from it.
    pub bytes_in: u64,
    /// Bytes sent to it.
    pub bytes_out: u64,
    /// The time of its commands on all cores, in nanoseconds.
    pub call_ns: u64,
    /// What the core's [`traffic`] table has counted of it so far.
    pub(crate) counted: [u64; traffic::COUNTERS.len()],
}

/// The timers of a session's unsent replies.
#[derive(Debug, Default)]
pub(crate) struct OutputTimers {
    /// When its output exceeded the soft limit, in monotonic microseconds.
    pub above_soft_since_us: Option<u64>,
    /// Until when its replies are held back to be sent together with later ones, in monotonic
    /// microseconds. 0 if they are not.
    pub linger_until_us: u64,
    /// When a connection that is cut off closes even with unsent replies.
    pub cutoff_deadline_us: Option<u64>,
}

/// A session's memory as the limits count it.
#[derive(Debug, Default)]
pub(crate) struct SessionAccounting {
    /// Its memory as last accounted towards the limit.
    pub accounted_memory: usize,
    /// Its contribution to the limit on total client memory.
    pub memory_usage: SessionUsage,
    /// Memory that all cores hold for its command while it waits for that command to finish.
    pub barrier_bytes: usize,
}

/// The state of a session's socket.
#[derive(Debug, Default)]
pub(crate) struct SocketState {
    /// The runtime was asked to stop reading, because too much input is pending.
    pub is_read_paused: bool,
    /// The client has closed its side of the connection.
    pub is_eof: bool,
    /// The limit against which it counts, if it counts as a client.
    pub permit: Option<PermitKind>,
    /// It is beyond `maxclients`, and may yet prove to be a node.
    pub is_unidentified: bool,
    /// The node that forwards it from its `primary-port`.
    pub forwarder: Option<NodeId>,
    /// The memory of its TLS session.
    pub tls_bytes: u32,
}

/// What a session has used of its quota for the turn (one iteration of the event loop).
#[derive(Debug, Default)]
pub(crate) struct TurnUsage {
    /// Commands executed this turn.
    pub commands: usize,
    /// Bytes of requests executed this turn.
    pub request_bytes: usize,
    /// Commands that have run on held cores this turn, whose replies wait there for durability.
    pub gated_replies: usize,
    /// Bytes of replies produced this turn.
    pub reply_bytes: usize,
}

/// Which of the core's lists a session is in, so that it is added only once.
#[derive(Debug, Default)]
pub(crate) struct ListMembership {
    /// It is in the core's list of sessions to flush at the end of the turn.
    pub is_touched: bool,
    /// It is in the core's backlog of sessions with unexecuted requests.
    pub is_backlogged: bool,
}

/// The keys that one client watches, on any core.
#[derive(Debug, Default)]
pub struct WatchSet {
    keys: BTreeSet<(DbId, Box<[u8]>)>,
    bytes: usize,
}

impl WatchSet {
    /// Adds a key, unless the client watches it already.
    pub(crate) fn add(&mut self, db: DbId, key: &[u8]) {
        if self.keys.insert((db, key.into())) {
            self.bytes += 3 * key.len() + WATCH_OVERHEAD_BYTES;
        }
    }

    /// Drops all watched keys of the client.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// The names of the keys.
    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(_, key)| &**key)
    }

    /// Memory that all cores need for them, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Since when a session's next transaction has been retrying, in monotonic microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HoldWaits {
    /// Because its keys are locked.
    pub(crate) for_unlock_since_us: Option<u64>,
    /// Because a shard's writes are waiting for the disk.
    pub(crate) for_write_since_us: Option<u64>,
}

/// A session's contribution to total client memory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SessionUsage {
    pub(super) bytes: u64,
    pub(super) shared_bytes: u64,
    pub(super) class: Option<u8>,
}
