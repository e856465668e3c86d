//! The commands that a script calls (`redis.call`): their checks, their dispatch and their replies.

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{
    memory::free_space::{ScriptSpace, WriteSize},
    search::IndexCatalog,
    slot::SlotId,
    spec::{ChannelArgs, CommandFlags, CommandSpec},
};

use crate::{
    core::{
        Core,
        blocked::pause,
        cluster::redirect::{self, SlotRedirect},
        connection::Session,
        dispatch::context::{DecodedRequest, DispatchFlow},
        metrics::{errors::ReplyOrigin, stats::CoreStats, timing::CommandCost},
        transaction::key_analysis::{self, AllowedKeys},
    },
    origin::TurnTime,
    script::{ACL_CHECK_COMMAND, CallArgs},
    table::{self, CommandRow, FoundCommand},
};

impl Core {
    /// Executes a script's call. `None` if the reply arrives later.
    pub(super) fn execute_script_call(
        &mut self,
        session: &mut Session,
        script_args: CallArgs,
        now: TurnTime,
    ) -> Option<Vec<u8>> {
        let args = match script_args {
            Ok(args) => args,
            Err(line) => return error_reply(line),
        };
        match args.as_args().get(0) {
            None => {
                return error_reply(
                    "ERR Please specify at least one argument for this redis lib call",
                );
            }
            Some(ACL_CHECK_COMMAND) => {
                return acl_check_cmd(session, args.as_args().from(1), self.engine.shard.catalog());
            }
            Some(_) => {}
        }
        let resolved = self.resolve_request(session, args.as_args());
        let FoundCommand::Command(row) = resolved.lookup else {
            let line = "ERR Unknown Redis command called from script";
            return refuse_call(&mut self.metrics.stats, None, line);
        };
        if !row.spec.accepts_argc(args.as_args().len()) {
            let line = "ERR Wrong number of args calling Redis command from script";
            return refuse_call(&mut self.metrics.stats, Some(row), line);
        }
        if row.spec.flags.contains(CommandFlags::NOSCRIPT) {
            let line = "ERR This Redis command is not allowed from script";
            return refuse_call(&mut self.metrics.stats, Some(row), line);
        }
        if let Some(line) = self.script_call_error(session, row.spec) {
            return refuse_call(&mut self.metrics.stats, Some(row), line);
        }
        if self.config.cluster.is_enabled
            && let Some(line) = self.script_slot_error(session, row.spec, args.as_args())
        {
            return refuse_call(&mut self.metrics.stats, Some(row), line);
        }
        let script = session.script.as_mut()?;
        if let Some(keys) = &script.allowed_keys
            && !key_analysis::uses_only_keys(row.spec, args.as_args(), |key| {
                keys.contains(script.command.as_args().from(3), key, &self.colocation)
            })
        {
            return self.on_undeclared_key(session, row);
        }
        script.has_visible_effects |= row.spec.writes() || row.spec.channels != ChannelArgs::None;
        if script.is_read_only && (row.spec.writes() || pause::may_replicate(row.spec)) {
            let line = "ERR Write commands are not allowed from read-only scripts.";
            return refuse_call(&mut self.metrics.stats, Some(row), line);
        }
        if !script.has_written
            && let Err(line) = self.admit_first_write(session, row.spec, args.as_args())
        {
            return refuse_call(&mut self.metrics.stats, Some(row), line);
        }
        session.script.as_mut()?.has_written |= row.spec.writes();
        self.begin_call(session, resolved, args, now)
    }

    /// Checks memory and pool space for a call of a script that has not written. Later calls are
    /// not checked, so that it can finish.
    fn admit_first_write(
        &mut self,
        session: &Session,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Result<(), &'static str> {
        let Some(script) = session.script.as_ref().filter(|_| spec.writes()) else { return Ok(()) };
        let grows_data = spec.flags.contains(CommandFlags::DENYOOM);
        if grows_data && !script.is_admitted {
            self.admit_script(session)?;
        }
        let space = match session.script_space() {
            Some(space) => space,
            // It would have locked its keys if one of its shards were full.
            None if self.hold.in_transaction() => ScriptSpace::Available,
            None => self.engine.shard.script_space(WriteSize::for_script(script.command.as_args())),
        };
        self.engine.admit_script_write(
            (args.bytes_len(), grows_data),
            space,
            session.options.source,
        )
    }

    /// Handles a call with an undeclared key. The script restarts with all keys locked, if that is
    /// allowed and none of its effects can have been seen.
    fn on_undeclared_key(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
    ) -> Option<Vec<u8>> {
        let script = session.script.as_mut()?;
        if !self.config.script_undeclared_keys {
            let line = "ERR Script attempted to access a key that it did not declare";
            return refuse_call(&mut self.metrics.stats, Some(row), line);
        }
        self.ongoing.scripts.mark_uses_undeclared_keys(&script.job);
        if script.has_visible_effects
            && matches!(script.allowed_keys, Some(AllowedKeys::HashTag(_)))
        {
            return refuse_call(
                &mut self.metrics.stats,
                Some(row),
                "ERR Script attempted to access a key without the tag of its keys, after it had \
                 written. See 'script-keys-share-tag'",
            );
        }
        if script.has_visible_effects {
            return refuse_call(
                &mut self.metrics.stats,
                Some(row),
                "ERR Script attempted to access a key that it did not declare, after it had \
                 written",
            );
        }
        script.needs_restart = true;
        self.ongoing.scripts.yielded.push(session.conn);
        None
    }

    /// The error if a script may not use a call's keys on this cluster node. Declared keys were
    /// checked before it started.
    fn script_slot_error(
        &self,
        session: &mut Session,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Option<&'static str> {
        const CROSS_SLOT: &str =
            "ERR Script attempted to access keys that do not hash to the same slot";
        let slot_check = session.slot_check;
        let script = session.script.as_mut()?;
        let keys = redirect::command_keys(spec, args);
        let slot = SlotId::of(keys.first()?);
        let declared = script.command.as_args();
        if !keys.iter().all(|key| declared.iter().skip(3).any(|known| known == *key)) {
            // A slot is frozen while a migration changes its owner.
            match self.redirect_for_keys(spec, &keys, slot_check) {
                None if self.knows_slot_keys(slot, slot_check) && !self.is_slot_frozen(slot) => {}
                // If this primary's lease (its right to serve) expires in the middle of a script,
                // that must not leave it half done.
                Some(SlotRedirect::ClusterDown | SlotRedirect::ReadOnly)
                    if script.has_written
                        && script.slot == Some(slot)
                        && self.owns_stable_slot(slot) => {}
                Some(SlotRedirect::ClusterDown) => {
                    return Some(
                        "ERR Script attempted to execute a command while the cluster is down",
                    );
                }
                Some(SlotRedirect::ReadOnly) => {
                    return Some(
                        "ERR Script attempted to execute a write command while the cluster is down \
                         and readonly",
                    );
                }
                Some(SlotRedirect::CrossSlot) => return Some(CROSS_SLOT),
                _ => {
                    return Some(
                        "ERR Script attempted to access a non local key in a cluster node",
                    );
                }
            }
        }
        let is_other = *script.slot.get_or_insert(slot) != slot;
        (is_other && !script.allows_cross_slot).then_some(CROSS_SLOT)
    }

    pub(super) fn begin_call(
        &mut self,
        session: &mut Session,
        resolved: DecodedRequest,
        args: OwnedArgs,
        now: TurnTime,
    ) -> Option<Vec<u8>> {
        let engine = &session.script.as_ref()?.engine;
        session.replies.supply_buffer(|| engine.reply_buffer());
        let start_ns = self.metrics.hot_key_clock();
        let flow = self.dispatch(session, resolved, args.as_args(), now);
        if flow == DispatchFlow::Wait {
            session.script.as_mut()?.pending_call = Some(args);
            return None;
        }
        if let (Some(start_ns), Some(spec)) = (start_ns, resolved.spec()) {
            let cost = CommandCost::from_ns(self.metrics.timing.now_ns() - start_ns);
            self.metrics.hot_keys.record_key_cost(spec, args.as_args(), cost);
        }
        if self.metrics.monitor.has_monitors()
            && let FoundCommand::Command(row) = resolved.lookup
        {
            self.metrics.monitor.feed(session, row.spec, args.as_args(), now);
        }
        session.script.as_ref()?.engine.recycle_args(args);
        take_reply(session)
    }
}

/// Takes the reply to a script's call, if it has arrived. The script's own reply inherits its
/// *durable position*: how far the log must be written, synced or replicated before it is sent.
pub(super) fn take_reply(session: &mut Session) -> Option<Vec<u8>> {
    if session.replies.has_pending() {
        return None;
    }
    let (bytes, durable_position) = session.replies.take_all();
    let script = session.script.as_mut()?;
    if let Some(durable_position) = durable_position
        && script.durable_position.is_none_or(|before| !before.covers(durable_position))
    {
        let before = script.durable_position.unwrap_or(durable_position);
        script.durable_position = Some(durable_position.after(before));
    }
    Some(bytes)
}

/// Encodes an error as the reply to a script's call.
fn error_reply(line: &str) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    Reply::new(&mut reply, Protocol::Resp2).error_line(line);
    Some(reply)
}

/// Whether the script's user may call a command (`redis.acl_check_cmd`).
fn acl_check_cmd(session: &Session, args: Args<'_>, indexes: &IndexCatalog) -> Option<Vec<u8>> {
    let FoundCommand::Command(row) = table::find(args) else {
        return error_reply("ERR Invalid command passed to redis.acl_check_cmd()");
    };
    if !row.spec.accepts_argc(args.len()) {
        return error_reply("ERR Wrong number of args for redis.acl_check_cmd()");
    }
    let is_allowed = session.user.check(row, args, session.db, indexes).is_ok();
    Some(if is_allowed { b":1\r\n" } else { b":0\r\n" }.to_vec())
}

/// Replies to a script's call with a rejection.
fn refuse_call(
    stats: &mut CoreStats,
    row: Option<&'static CommandRow>,
    line: &str,
) -> Option<Vec<u8>> {
    stats.count_error(
        row.map_or(ReplyOrigin::Unknown(None), ReplyOrigin::Unchecked),
        line.as_bytes(),
    );
    error_reply(line)
}
