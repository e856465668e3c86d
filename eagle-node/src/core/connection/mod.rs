//! Client sessions. A session is the state of one connection: the client's settings, its unexecuted
//! input and its unsent replies.
//!
//! Received bytes are decoded in place. Only bytes that cannot be executed now are copied to
//! `input`: a partial request, and requests after a *barrier* (a multi-core command that must
//! finish first) or beyond the connection's quota for this event loop turn. An idle connection
//! holds no buffers.

pub(crate) mod client_eviction;
pub mod client_info;
pub(crate) mod client_limit;
pub(crate) mod command_memory;
pub mod cron;
pub mod cross_protocol;
pub mod fairness;
pub(crate) mod fieldsets;
pub(crate) mod idle;
pub(crate) mod input;
pub(crate) mod kill;
mod lifecycle;
pub(crate) mod output;
pub(crate) mod output_limit;
pub(crate) mod random_fields;
pub(crate) mod recall;
pub mod replies;
pub mod state;
pub(crate) mod table;

use std::sync::Arc;

use eagle_resp::{DecodeLimits, Decoder, Protocol};
use eagle_shard::{call::DbId, memory::reservation::MemoryCounter};
use tracing::span::EnteredSpan;

use self::{
    fieldsets::FieldsetTable,
    input::InputBuffer,
    replies::{MuteMode, ReplyQueue},
    state::{
        AccessState, AuthState, ClientIdentity, ClientOptions, ListMembership, OutputTimers,
        SessionAccounting, SessionActivity, SocketState, TurnUsage, UserState,
    },
};
use super::dispatch::streamed_value::StreamedValue;
use crate::{
    acl::{Acl, AclUser, NODE_USER, login::LoginRecord},
    config::Config,
    core::{
        connection::state::{HoldWaits, WatchSet},
        notify::tables::{ClientSubscriptions, ClientTracking},
        order::state::OrderState,
        replication::ReplicaHandshake,
        transaction::{multi::MultiState, script::ScriptRun},
    },
    engine::{
        durability::commit_gate::DurableWatermarks,
        request::{RequestSource, SlotCheck},
    },
    log,
    origin::{self, ConnId, CoreId, PeerAddr, TurnTime},
    scheduling::placement::ConnectionPlacement,
    shared::cluster::migration::{IncomingMigration, keys::FencingToken},
};

/// Why a session has stopped executing requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// It has not stopped.
    None,
    /// A multi-shard or multi-core command is executing, and later requests wait for it.
    Barrier,
    /// Too many requests to another core are in flight.
    AwaitsCredit,
    /// Too many replies are queued after one that is pending from another core.
    AwaitsReplies,
    /// Its earlier commands must be applied first (`core::order`).
    AwaitsOrder,
    /// Earlier keyspace events or messages must be delivered first.
    AwaitsPublications,
    /// Its transaction waits for exclusive use of other cores ([`crate::core::hold`]).
    AwaitsCores,
    /// Commands are paused.
    Paused,
    /// Its write waits for a search (`core::search::isolation`).
    AwaitsSearch,
    /// It is about to move to another core ([`crate::core::moves`]).
    Leaving,
    /// It has moved here, and waits until this core has the scripts of its previous one.
    Arriving,
}

/// Whether and how a session is closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseState {
    /// It is not closing.
    Open,
    /// Accepts no more requests, and closes once its replies are sent.
    AfterReplies,
    /// Likewise, but the last reply gives the reason. The client must be able to read it, even if
    /// it continues to send.
    AfterError,
    /// Closed at the end of the turn, even with unsent replies. Only those before a cutoff are
    /// still sent (`Session::close_after_sendable`).
    Immediate,
    /// The runtime was asked to close it.
    Closed,
}

/// A client's routing state in cluster mode.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterRouting {
    uses_tls: bool,
    uses_ipv6: bool,
    /// It is connected to a per-shard port.
    is_shard_port: bool,
    /// The sequence number of the command that follows its `ASKING`.
    asking_command: Option<u64>,
}

/// The state of one connection. A running script ties it to its thread, so it travels to another
/// core as a `Session<()>`.
#[derive(Debug)]
pub struct Session<Script = Option<Box<ScriptRun>>> {
    /// Its connection ID on this core.
    pub conn: ConnId,
    /// The core that owns the session. Shown as `core` in `CLIENT LIST`, an EagleDB extension.
    pub core: CoreId,
    /// Unique on this node, increasing: `CLIENT ID`.
    pub id: u64,
    /// The remote peer.
    pub peer: PeerAddr,
    /// Its descriptor, for `CLIENT LIST`.
    pub fd: i32,
    /// The names that the client has set.
    pub identity: ClientIdentity,
    /// Selected database.
    pub db: DbId,
    /// RESP2 until `HELLO 3`.
    pub protocol: Protocol,
    /// Its user.
    pub user: Arc<AclUser>,
    /// Whether it has logged in, and which checks its commands need.
    pub(crate) access: AccessState,
    /// Its routing state, in cluster mode.
    pub(super) routing: Option<ClusterRouting>,
    /// How the current command is checked against the cluster slots that this node serves.
    pub(super) slot_check: SlotCheck,
    /// The modes that the client has enabled.
    pub options: ClientOptions,
    /// Its fieldsets (named lists of hash fields) for `HIMPORT SET`.
    pub(crate) fieldsets: FieldsetTable,
    /// Its command is blocked (`BLPOP`, `WAIT`).
    pub(super) is_command_blocked: bool,
    /// Its transaction, from `MULTI` on.
    pub(super) transaction: Option<Box<MultiState>>,
    /// The script that it runs.
    pub(super) script: Script,
    /// The incoming slot migration whose keys it delivers.
    pub(super) incoming_migration: Option<Arc<IncomingMigration>>,
    /// Identifies the node whose `MIGRATE` sends keys over this connection.
    pub(crate) fencing_token: Option<Box<FencingToken>>,
    /// Its `CLIENT TRACKING` state, if enabled.
    pub(crate) tracking: Option<Box<ClientTracking>>,
    /// The replica's handshake, if the peer is a replica.
    pub(in crate::core) replica_handshake: Option<Box<ReplicaHandshake>>,
    /// Its subscriptions, if any.
    pub(crate) subscriptions: Option<Box<ClientSubscriptions>>,
    /// Keys that it watches.
    pub watched_keys: WatchSet,
    /// Tracking tables or redirects refer to it, so its moves are published.
    pub(super) is_addressed: bool,
    /// Decides on which core it belongs.
    pub(super) placement: ConnectionPlacement,
    /// Its age and traffic.
    pub activity: SessionActivity,
    /// The timers of its unsent replies.
    pub(super) output_timers: OutputTimers,
    /// Its memory as the limits count it.
    pub(super) accounting: SessionAccounting,
    /// Memory of its running search and its open cursors, which have separate limits.
    pub(super) search_memory: Option<MemoryCounter>,
    /// Its next write has waited for a search.
    pub(super) has_waited_for_search: bool,
    pub(super) stop_reason: StopReason,
    /// How long its next transaction has waited to run without key locks.
    pub(super) hold_waits: HoldWaits,
    pub(super) close_state: CloseState,
    /// The state of its socket.
    pub(super) socket: SocketState,
    /// Its `FT.DROPINDEX ... DD` has deleted the documents, except for the last batch.
    pub(super) has_dropped_documents: bool,
    /// The name in that command, and the ID of the index that it meant at first.
    pub(super) dropped_index: Option<Box<(Vec<u8>, u64)>>,
    /// What it has used of its quota for this turn.
    pub(super) turn: TurnUsage,
    /// Which of the core's session lists it is in.
    pub(super) lists: ListMembership,
    pub(super) decoder: Decoder,
    pub(super) input: InputBuffer,
    /// The long string of a partial request, if it is being streamed to the log.
    pub(super) value_streamed_to_log: Option<Box<StreamedValue>>,
    pub(super) replies: ReplyQueue,
    pub(super) order: OrderState,
}

impl<Script> Session<Script> {
    /// Replaces its script.
    pub(super) fn with_script<Other>(self, script: Other) -> Session<Other> {
        macro_rules! with_fields {
            ($($field:ident)*) => { Session { script, $($field: self.$field),* } };
        }
        with_fields!(
            conn core id peer fd identity db protocol user access routing slot_check options
            fieldsets is_command_blocked transaction incoming_migration fencing_token tracking
            replica_handshake subscriptions watched_keys is_addressed placement activity
            output_timers accounting search_memory stop_reason hold_waits close_state socket
            has_dropped_documents dropped_index turn lists decoder input value_streamed_to_log
            replies order has_waited_for_search
        )
    }
}

impl Session {
    /// A new connection's state.
    #[must_use]
    pub fn new(conn: ConnId, id: u64, peer: PeerAddr, fd: i32, acl: &Acl, now: TurnTime) -> Self {
        let mut session = Self {
            conn,
            core: CoreId(0),
            id,
            peer,
            fd,
            identity: ClientIdentity::default(),
            db: DbId(0),
            protocol: Protocol::Resp2,
            user: acl.default_user().clone(),
            access: AccessState {
                certificate_names: None,
                user_state: UserState::Current,
                user_id: AclUser::NO_ID,
                feed_started_us: 0,
                awaits_users_since_us: None,
                began_with_current_user: false,
                began_when_down: false,
                began_read_only: false,
                auth_state: AuthState::Required,
                login: None,
                was_authenticated: false,
                is_restricted: true,
                needs_checks: true,
            },
            routing: None,
            slot_check: SlotCheck::Unchecked,
            options: ClientOptions::default(),
            fieldsets: FieldsetTable::default(),
            is_command_blocked: false,
            transaction: None,
            script: None,
            incoming_migration: None,
            fencing_token: None,
            replica_handshake: None,
            subscriptions: None,
            tracking: None,
            watched_keys: WatchSet::default(),
            is_addressed: false,
            placement: ConnectionPlacement::default(),
            activity: SessionActivity {
                created_us: now.mono_us,
                active_us: now.mono_us,
                ..SessionActivity::default()
            },
            output_timers: OutputTimers::default(),
            accounting: SessionAccounting::default(),
            search_memory: None,
            stop_reason: StopReason::None,
            has_waited_for_search: false,
            hold_waits: HoldWaits::default(),
            close_state: CloseState::Open,
            socket: SocketState::default(),
            has_dropped_documents: false,
            dropped_index: None,
            turn: TurnUsage::default(),
            lists: ListMembership::default(),
            decoder: Decoder::default(),
            input: InputBuffer::default(),
            value_streamed_to_log: None,
            replies: ReplyQueue::default(),
            order: OrderState::default(),
        };
        session.set_import_source(false);
        session.log_out(acl);
        session.access.was_authenticated = session.is_authenticated();
        session
    }

    /// Logs in as a user.
    pub fn log_in(&mut self, user: &Arc<AclUser>) {
        self.access.certificate_names = None;
        self.user = user.clone();
        (self.access.auth_state, self.access.was_authenticated) = (AuthState::Authenticated, true);
        self.update_check_flags();
    }

    fn update_check_flags(&mut self) {
        self.access.user_id = match self.access.auth_state {
            _ if self.is_of_node() => AclUser::NO_ID,
            AuthState::Authenticated => self.user.id(),
            _ => AclUser::ANONYMOUS_ID,
        };
        self.access.is_restricted = !self.user.is_unrestricted();
        self.access.needs_checks = self.access.is_restricted
            || self.routing.is_some()
            || self.options.accepts_redirects
            || self.incoming_migration.is_some();
    }

    /// Enables redirects to the primary for its commands.
    pub fn enable_redirects(&mut self) {
        self.options.accepts_redirects = true;
        self.access.needs_checks = true;
    }

    /// Sets whether its commands are treated as replayed from another server.
    pub fn set_import_source(&mut self, is_on: bool) {
        self.options.source = if self.is_internal() || self.incoming_migration.is_some() {
            RequestSource::Replayed
        } else if is_on {
            RequestSource::ImportSource
        } else {
            RequestSource::Client
        };
    }

    /// Makes it the connection that delivers the keys of an incoming slot migration.
    pub fn attach_migration(&mut self, migration: Arc<IncomingMigration>) {
        self.incoming_migration = Some(migration);
        (self.access.needs_checks, self.options.no_evict) = (true, true);
        self.set_import_source(false);
    }

    /// Restricts an internal session to the term of the primary elected at this config epoch.
    pub(crate) fn bind_to_election(&mut self, primary_epoch: u64) {
        self.options.cleanup_epoch.get_or_insert(primary_epoch);
        self.access.needs_checks = true;
    }

    /// Whether it imports another server's data (`CLIENT IMPORT-SOURCE`).
    #[must_use]
    pub fn is_import_source(&self) -> bool {
        !self.options.source.is_client() && !self.is_internal()
    }

    /// Whether it has sent `CLIENT CAPA redirect`.
    #[must_use]
    pub fn accepts_redirects(&self) -> bool {
        self.options.accepts_redirects
    }

    /// Enables slot checks for its commands.
    pub(super) fn enable_slot_checks(&mut self, uses_tls: bool, is_shard_port: bool) {
        let uses_ipv6 = match &self.peer {
            PeerAddr::Tcp { remote, .. } => remote.ip().to_canonical().is_ipv6(),
            _ => false,
        };
        self.routing =
            Some(ClusterRouting { uses_tls, uses_ipv6, is_shard_port, asking_command: None });
        self.access.needs_checks = true;
    }

    /// `ASKING`: the next command, or the transaction that it starts, may use keys of a slot that
    /// this node is importing.
    pub fn set_asking(&mut self) {
        if let Some(routing) = &mut self.routing {
            routing.asking_command = Some(self.activity.commands + 1);
        }
    }

    /// A command was refused or redirected. It fails a transaction that is being queued. It also
    /// uses up an `ASKING`, which would otherwise apply to the next command: that one could write a
    /// key on the importing node while the source still has it.
    pub(crate) fn on_command_refused(&mut self) {
        self.access.awaits_users_since_us = None;
        self.flag_transaction_dirty();
        if let Some(routing) = &mut self.routing {
            routing.asking_command = None;
        }
    }

    /// The slot check of the next command.
    pub(super) fn next_slot_check(&self) -> SlotCheck {
        let Some(routing) = self.routing else { return SlotCheck::Unchecked };
        let is_asking = routing.asking_command == Some(self.activity.commands)
            || self.is_asking_in_transaction();
        let (uses_tls, reads_replicas) = (routing.uses_tls, self.options.reads_replicas);
        SlotCheck::Checked { is_asking, uses_tls, uses_ipv6: routing.uses_ipv6, reads_replicas }
    }

    /// Whether it may run commands: it has logged in, or need not.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        !matches!(self.access.auth_state, AuthState::Required | AuthState::Protected)
    }

    /// Whether protected mode refuses it, unless it logs in as a member of the cluster.
    pub(crate) fn is_protected(&self) -> bool {
        self.access.auth_state == AuthState::Protected
    }

    /// Whether it is an internal session, whose commands come from one of the node's threads:
    /// loaded data, or another server's replication stream. They are never refused.
    #[inline]
    #[must_use]
    pub fn is_internal(&self) -> bool {
        matches!(self.peer, PeerAddr::Internal { .. })
    }

    /// Whether it is an internal session that works for a command which already holds the key
    /// locks, such as `MIGRATE`.
    #[inline]
    pub(crate) fn acts_for_lock_holder(&self) -> bool {
        matches!(self.peer, PeerAddr::LOCK_HOLDER)
    }

    /// Whether it uses TLS. Only known in cluster mode.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        self.routing.is_some_and(|routing| routing.uses_tls)
    }

    /// Whether it is a client of a cluster that uses IPv6.
    pub(crate) fn uses_ipv6(&self) -> bool {
        self.routing.is_some_and(|routing| routing.uses_ipv6)
    }

    /// Whether keyless commands apply to one shard only. Cluster clients treat each shard port as a
    /// node, and query all of them for their keys.
    pub(crate) fn sees_one_shard(&self) -> bool {
        self.routing.is_some_and(|routing| routing.is_shard_port)
    }

    /// Resets it to the default user, like a new connection.
    pub fn log_out(&mut self, acl: &Acl) {
        let user = acl.default_user();
        self.log_in(user);
        if self.is_internal() {
            (self.access.is_restricted, self.access.needs_checks) = (false, false);
            return;
        }
        if !user.allows_passwordless_login() {
            self.access.auth_state = AuthState::Required;
        }
    }

    /// Whether it belongs to this node or to another, so that no change of users concerns it.
    pub(crate) fn is_of_node(&self) -> bool {
        self.is_internal() || self.user.name() == NODE_USER
    }

    /// Its login, if it has one.
    pub(crate) fn login_record(&self) -> Option<LoginRecord> {
        let implicit = || LoginRecord::new(b"", self.activity.created_us);
        let is_logged_in = self.access.auth_state == AuthState::Authenticated;
        is_logged_in.then(|| self.access.login.as_deref().copied().unwrap_or_else(implicit))
    }

    /// Takes over the version of its user in this ACL. `None` if it has lost its user.
    pub(crate) fn update_user(&mut self, user: Option<&Arc<AclUser>>, acl: &Acl) {
        let Some(user) = user else {
            // A running search checks its permissions again.
            self.log_in(&AclUser::deleted(self.user.name()).into());
            self.access.auth_state = AuthState::Required;
            return;
        };
        if matches!(self.access.auth_state, AuthState::Required | AuthState::NotRequired) {
            self.access.auth_state = if acl.default_user().allows_passwordless_login() {
                AuthState::NotRequired
            } else {
                AuthState::Required
            };
        }
        self.user = user.clone();
        self.update_check_flags();
    }

    /// Accepts no more requests, and closes once its replies are sent.
    pub fn close_after_replies(&mut self) {
        if self.close_state == CloseState::Open {
            self.close_state = CloseState::AfterReplies;
        }
    }

    /// Drops the replies that cannot be sent now, and closes after the others. One of those may
    /// have the only copy of a popped element.
    pub(crate) fn close_after_sendable(&mut self, watermarks: DurableWatermarks) {
        // A demotion opens the gates of the replies that were dropped before.
        if !matches!(self.close_state, CloseState::Immediate | CloseState::Closed) {
            if !self.is_internal() {
                self.client_replies().cut_off(watermarks);
            }
            self.close_state = CloseState::Immediate;
        }
    }

    /// Accepts no more requests, for the reason given in its last reply. It closes once the client
    /// has had a chance to read that reply.
    pub fn close_after_error(&mut self) {
        if matches!(self.close_state, CloseState::Open | CloseState::AfterReplies) {
            self.close_state = CloseState::AfterError;
        }
    }

    /// A command must wait, and will be checked again. If its checks have made it the last one,
    /// the connection stays open until then, so that the client gets its reply.
    pub(super) fn on_command_deferred(&mut self) {
        if self.close_state == CloseState::AfterError && !self.is_in_transaction() {
            self.close_state = CloseState::Open;
        }
    }

    /// Suppresses replies, for `CLIENT REPLY`.
    pub fn set_reply_mode(&mut self, mute: MuteMode) {
        // Another thread writes to a replica.
        if self.is_replica() {
            return;
        }
        let ends_later = mute == MuteMode::ThisAndNext && self.skip_reply_after_exec();
        self.replies.mute(if ends_later { MuteMode::This } else { mute });
    }

    /// Whether it may run commands now.
    #[must_use]
    pub fn is_runnable(&self) -> bool {
        // A transaction is completed, although its client may have disconnected.
        let is_allowed = match self.transaction {
            _ if self.script.is_some() => self.has_pending_script_call(),
            Some(_) if self.is_in_transaction() => self.is_executing_exec_queue(),
            _ => self.close_state == CloseState::Open,
        };
        self.stop_reason == StopReason::None && is_allowed
    }

    /// Whether it has requests that have not started.
    pub(super) fn has_unstarted_requests(&self) -> bool {
        !self.input.is_empty() || self.is_executing_exec_queue() || self.has_pending_script_call()
    }

    /// Whether it receives the commands of all clients (`MONITOR`).
    #[must_use]
    pub fn is_monitor(&self) -> bool {
        self.options.is_monitor
    }

    /// Bytes received and not executed yet (`qbuf` of `CLIENT LIST`).
    #[must_use]
    pub fn query_bytes(&self) -> usize {
        self.input.len() + self.bytes_streamed_to_log()
    }

    /// Bytes of a long string that are already in the log, although the request is incomplete.
    pub(super) fn bytes_streamed_to_log(&self) -> usize {
        self.value_streamed_to_log.as_ref().map_or(0, |value| value.bytes_written())
    }

    /// Bytes of replies not yet taken by the kernel (`obl` and `oll` of `CLIENT LIST`).
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.replies.unsent_bytes()
    }

    /// Bytes of its replies that are shared, and so are not part of [`Self::memory`].
    #[inline]
    pub(crate) fn shared_reply_bytes(&self) -> usize {
        self.script.as_ref().map_or(&self.replies, |script| &script.client_replies).referred_bytes()
    }

    /// All memory attributed to it, in bytes (`tot-mem`).
    #[must_use]
    pub fn total_memory(&self) -> usize {
        self.memory()
            + self.shared_reply_bytes()
            + self.search_memory.as_ref().map_or(0, MemoryCounter::bytes)
    }

    /// Memory of the commands that it has queued since `MULTI`, in bytes (`multi-mem`).
    fn transaction_memory(&self) -> usize {
        self.transaction.as_ref().map_or(0, |transaction| transaction.memory())
    }

    /// Memory of its buffers and state in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let buffers = self.input.memory() + self.replies.memory() + self.order.memory();
        let script = self.script.as_ref().map_or(0, |script| script.memory());
        let barrier =
            if self.stop_reason == StopReason::Barrier { self.accounting.barrier_bytes } else { 0 };
        let commands = self.transaction_memory() + script + barrier;
        let state = size_of::<Self>() + self.socket.tls_bytes as usize;
        state + buffers + self.bytes_streamed_to_log() + commands + self.names_bytes()
    }

    /// Bytes of all the names stored for it, such as channels and watched keys. The client controls
    /// how many there are.
    pub(super) fn names_bytes(&self) -> usize {
        let subscriptions_bytes = self.subscriptions.as_ref().map_or(0, |names| names.bytes());
        let tracking_bytes = self.tracking.as_ref().map_or(0, |tracking| tracking.prefix_bytes);
        let own = self.identity.name.capacity()
            + self.identity.lib_name.capacity()
            + self.identity.lib_ver.capacity();
        self.watched_keys.bytes()
            + subscriptions_bytes
            + tracking_bytes
            + own
            + self.fieldsets.memory()
            + self.rewind_request_bytes()
    }
}

/// The limits on a session's requests.
pub(crate) fn decoder_limits(config: &Config, session: &Session) -> DecodeLimits {
    if session.options.source.is_replayed() {
        return replayed_limits();
    }
    DecodeLimits {
        bulk_len_max: usize::try_from(config.proto_max_bulk_len).unwrap_or(usize::MAX),
        args_max: config.proto_max_multibulk_len as usize,
        authenticated: session.is_authenticated(),
        ..DecodeLimits::default()
    }
}

/// The same for requests that were accepted before, by this server or another.
pub(crate) fn replayed_limits() -> DecodeLimits {
    DecodeLimits { bulk_len_max: usize::MAX, args_max: usize::MAX, ..DecodeLimits::default() }
}

/// Log lines identify this connection until the span is dropped.
pub(crate) fn connection_span(session: &Session) -> EnteredSpan {
    log::connection_span(session.id, &origin::remote_address(&session.peer))
}
