//! The checks before a command is executed, and their error replies.
//!
//! An *internal* session replays commands for one of the node's own threads. A session's
//! `keys_are_locked` while it runs a transaction or script.

use eagle_resp::{Args, Reply};
use eagle_shard::{
    error::Error,
    spec::{CommandFlags, CommandGroup, CommandSpec, IndexAccess},
};

use crate::{
    acl::{AclDenial, NODE_USER, log::DenialReason},
    audit::AuditOutcome,
    core::{
        Core,
        call::NodeHandler,
        cluster::failover_group,
        connection::Session,
        dispatch::{
            PROTECTED_MODE_DENIED, audit_trail,
            context::{DecodedRequest, DispatchFlow},
        },
        metrics::errors::{EXEC_ABORTED, ReplyOrigin},
        tiering::plan,
        users,
    },
    engine::request::SlotCheck,
    origin::TurnTime,
    table::CommandRow,
};

impl Core {
    /// Checks the client's permissions, and whether this node serves the keys. Returns `Some` if
    /// the request was handled and must not be executed here.
    pub(super) fn check_access(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        resolved: &DecodedRequest,
        args: Args<'_>,
        now: TurnTime,
    ) -> Option<DispatchFlow> {
        if session.access.is_restricted {
            let db = session.db_of_next_command();
            if let Err(denied) = session.user.check(row, args, db, self.shard().catalog()) {
                return Some(self.reject_denied(session, (row, args), denied, now));
            }
            if let Some(flow) = users::check_provisional(self, session, row) {
                return Some(flow);
            }
        }
        if self.slot_view.is_some()
            && matches!(row.spec.group, CommandGroup::Transactions | CommandGroup::Scripting)
        {
            users::record_transaction_start(self, session, now);
        }
        if self.config.cluster.is_failover_group()
            && !session.is_internal()
            && let Some(flow) = failover_group::check_command(self, session, row)
        {
            return Some(flow);
        }
        if session.accepts_redirects()
            && !session.keys_are_locked()
            && let Some(flow) = self.redirect_to_primary(session, row)
        {
            return Some(flow);
        }
        if !self.config.cluster.is_enabled {
            return None;
        }
        self.check_in_cluster(session, (row, resolved), args, now)
    }

    /// The checks that only apply in cluster mode.
    #[inline(always)]
    fn check_in_cluster(
        &mut self,
        session: &mut Session,
        (row, resolved): (&'static CommandRow, &DecodedRequest),
        args: Args<'_>,
        now: TurnTime,
    ) -> Option<DispatchFlow> {
        if let Some(epoch) = session.options.cleanup_epoch {
            // After a failover, the keys that it has listed may have been migrated here again.
            let current = self.cluster().and_then(|(view, _)| view.topology.group_of(view.me));
            let is_deposed = current.is_none_or(|group| group.primary_epoch != epoch);
            let line = "ERR This node is the primary of no group";
            return is_deposed.then(|| session.reply_error(line));
        }
        if self.is_migration_source_fenced(session) {
            let line = "TRYAGAIN The source has given up this MIGRATE";
            return Some(session.reply_error(line));
        }
        if let Some(migration) = &session.incoming_migration {
            let is_accepted = resolved
                .key
                .is_none_or(|key| migration.is_receiving() && migration.slots.contains(key.slot));
            session.slot_check = SlotCheck::Unchecked;
            let line = "ERR This move of slots has ended";
            return (!is_accepted).then(|| session.reply_error(line));
        }
        if self.engine.shard.has_cold_data()
            && !session.keys_are_locked()
            && plan::waits_for_slot_check(self, session, (row, args), now)
        {
            return Some(DispatchFlow::Wait);
        }
        if !session.keys_are_locked()
            && let Some(flow) = self.check_slots(session, row, resolved, args)
        {
            return Some(flow);
        }
        let reason = row
            .spec
            .cluster_check
            .filter(|_| !session.is_queueing_multi())
            .and_then(|refuses| refuses(args));
        reason.map(|line| session.reply_error(line))
    }

    /// Redirects a command from this replica to its primary: writes, and also reads unless the
    /// client has sent `READONLY`.
    #[cold]
    fn redirect_to_primary(
        &mut self,
        session: &mut Session,
        row: &CommandRow,
    ) -> Option<DispatchFlow> {
        let is_exec = matches!(self.handler_of(row), Some(NodeHandler::Transaction));
        let writes = row.spec.writes() || is_exec && session.has_queued_writes();
        let reads =
            row.spec.flags.contains(CommandFlags::READONLY) && !session.options.reads_replicas;
        let primary = &self.config.replica.primary;
        if primary.is_empty() || self.config.cluster.is_enabled || !(writes || reads) {
            return None;
        }
        let line = format!("REDIRECT {}", primary.replace(' ', ":"));
        if is_exec {
            self.discard_transaction(session);
        }
        Some(session.reply_error(line))
    }

    /// The error if the server's state currently forbids this command.
    #[inline]
    pub(crate) fn server_state_error(&self, spec: &CommandSpec) -> Option<&'static str> {
        self.server_state_error_for(spec.flags)
    }

    /// The error if the server's state currently forbids commands with these flags.
    #[inline]
    pub(crate) fn server_state_error_for(&self, flags: CommandFlags) -> Option<&'static str> {
        let writes = flags.contains(CommandFlags::WRITE);
        if self.engine.is_node_loading() && !flags.contains(CommandFlags::LOADING) {
            return Some("LOADING Redis is loading the dataset in memory");
        }
        if self.ongoing.pause.is_shutting_down() && writes {
            return Some("ERR the server is shutting down");
        }
        self.engine.role_error(flags)
    }

    /// Refuses a command for which the session's user has no permission.
    #[cold]
    fn reject_denied(
        &mut self,
        session: &mut Session,
        (row, args): (&'static CommandRow, Args<'_>),
        denied: AclDenial,
        now: TurnTime,
    ) -> DispatchFlow {
        if let AclDenial::Option(_) = denied {
            // Redis finds this only when the command runs.
            self.metrics.stats.count_call(row);
            session.replies.origin = ReplyOrigin::Started(row);
        }
        self.log_denied_command(session, session.user.name(), (row, args), denied, now);
        let line = denial_line(session.user.name(), row, denied);
        self.deny_command(session, (row, args), &line)
    }

    /// Returns `Some` if a session that has not logged in may not send this command.
    #[cold]
    pub(super) fn check_before_login(
        &mut self,
        session: &mut Session,
        row: &CommandRow,
        args: Args<'_>,
    ) -> Option<DispatchFlow> {
        let needs_no_login = row.spec.flags.contains(CommandFlags::NO_AUTH);
        if session.is_protected() {
            let is_node_login = needs_no_login && args.len() == 3 && &args[1] == NODE_USER;
            return (!is_node_login).then(|| {
                let flow = session.reply_error(PROTECTED_MODE_DENIED);
                session.close_after_error();
                flow
            });
        }
        (!needs_no_login)
            .then(|| self.deny_command(session, (row, args), b"NOAUTH Authentication required."))
    }

    /// Refuses a command for lack of a login or a permission.
    #[cold]
    pub(super) fn deny_command(
        &mut self,
        session: &mut Session,
        (row, args): (&CommandRow, Args<'_>),
        line: &[u8],
    ) -> DispatchFlow {
        audit_trail::record(session, row.spec, args, AuditOutcome::Denied(line));
        self.refuse_command(session, row, line)
    }

    /// Replies with an error. A refused `EXEC` also ends its transaction, as in Redis.
    #[cold]
    pub(super) fn refuse_command(
        &mut self,
        session: &mut Session,
        row: &CommandRow,
        line: &[u8],
    ) -> DispatchFlow {
        let is_exec = matches!(self.handler_of(row), Some(NodeHandler::Transaction));
        if !is_exec || !session.is_queueing_multi() {
            return session.reply_error(line);
        }
        self.discard_transaction(session);
        let reason = line.strip_prefix(b"ERR ").unwrap_or(line);
        session.reply_error([EXEC_ABORTED.as_bytes(), reason].concat())
    }

    /// Refuses a command that cannot be queued. As in Redis, a stray `MULTI` or `WATCH` counts as a
    /// failed call, and leaves the transaction intact.
    #[cold]
    pub(super) fn refuse_in_multi(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
    ) -> DispatchFlow {
        let line = match (row.spec.group, row.spec.keys) {
            (CommandGroup::Transactions, []) => "ERR MULTI calls can not be nested",
            (CommandGroup::Transactions, _) => "ERR WATCH inside MULTI is not allowed",
            _ => return session.reply_error("ERR Command not allowed inside a transaction"),
        };
        self.metrics.stats.count_call(row);
        session.replies.origin = ReplyOrigin::Started(row);
        session.reply(|reply| reply.error_line(line))
    }

    /// Records a denied command in the ACL log.
    pub(super) fn log_denied_command(
        &mut self,
        session: &Session,
        user: &[u8],
        (row, args): (&CommandRow, Args<'_>),
        denied: AclDenial,
        now: TurnTime,
    ) {
        let database;
        let (reason, object) = match denied {
            AclDenial::Command => (DenialReason::Command, row.spec.name.as_bytes()),
            AclDenial::Database(db) => {
                database = db.map_or_else(|| "all".to_owned(), |db| db.to_string());
                (DenialReason::Database, database.as_bytes())
            }
            AclDenial::Key(index) => (DenialReason::Key, &args[index]),
            AclDenial::Index => match row.spec.indexes {
                IndexAccess::Named([.., last]) => (DenialReason::Key, &args[*last]),
                _ => (DenialReason::Key, &args[1]),
            },
            AclDenial::Channel(index) => (DenialReason::Channel, &args[index]),
            AclDenial::Option(_) => return,
        };
        self.log_denial(session, row.spec.name, reason, [object, user], now);
    }
}

/// The error line for a denied command.
pub(super) fn denial_line(user: &[u8], row: &CommandRow, denied: AclDenial) -> Vec<u8> {
    match denied {
        AclDenial::Command => {
            let reason = format!(" has no permissions to run the '{}' command", row.spec.name);
            [b"NOPERM User ", user, reason.as_bytes()].concat()
        }
        AclDenial::Database(_) => "NOPERM No permissions to access a database".into(),
        AclDenial::Key(_) => "NOPERM No permissions to access a key".into(),
        AclDenial::Index => {
            "NOPERM User does not have the required permissions to query the index".into()
        }
        AclDenial::Channel(_) => "NOPERM No permissions to access a channel".into(),
        AclDenial::Option(option) => {
            format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")
                .into()
        }
    }
}

impl Session {
    /// Replies to the current request with an error.
    #[cold]
    pub(crate) fn reply_error(&mut self, line: impl AsRef<[u8]>) -> DispatchFlow {
        self.on_command_refused();
        self.reply(|reply| reply.error_bytes(line.as_ref()))
    }

    /// Replies to the current request with something that waits for no commit.
    pub(crate) fn reply(&mut self, write: impl FnOnce(&mut Reply<'_>)) -> DispatchFlow {
        self.replies.write_ready(|out| {
            write(&mut Reply::new(out, self.protocol));
            None
        });
        DispatchFlow::Next
    }
}

/// The text of an error.
pub(crate) fn error_line(error: Error) -> String {
    let mut line = String::new();
    error.write(&mut line);
    line
}
