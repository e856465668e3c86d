//! The commands that a script calls (`redis.call`): their checks, their dispatch and their replies.

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    memory::admission::WriteRefusal,
    search::IndexCatalog,
    slot::SlotId,
    spec::{ChannelArgs, CommandFlags, CommandRunner, CommandSpec},
};

use crate::{
    audit::AuditOutcome,
    core::{
        Core,
        blocked::pause_state::may_replicate,
        cluster::{
            key_migration::NON_LOCAL_KEY,
            redirect::{self, SlotRedirect},
        },
        connection::Session,
        dispatch::{
            audit_trail,
            context::{DecodedRequest, DispatchFlow},
        },
        metrics::{errors::ReplyOrigin, timing::CommandCost},
        rpc::merge::encode_error,
        transaction::{
            key_analysis::{self, AllowedKeys},
            oversized,
            script::ScriptRun,
            script_checks::WRITE_WHEN_DOWN,
        },
    },
    origin::TurnTime,
    script::{ACL_CHECK_COMMAND, CallArgs},
    table::{self, FoundCommand},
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
            Err(line) => return Some(encode_error(line)),
        };
        match args.as_args().get(0) {
            None => {
                return Some(encode_error(
                    "ERR Please specify at least one argument for this redis lib call",
                ));
            }
            Some(ACL_CHECK_COMMAND) => {
                return acl_check_cmd(session, args.as_args().from(1), self.engine.shard.catalog());
            }
            Some(_) => {}
        }
        let resolved = self.resolve_request(session, args.as_args());
        let (origin, line) = match resolved.lookup {
            FoundCommand::Command(row) => {
                match self.check_call(session, row.spec, args.as_args()) {
                    Ok(true) => return self.begin_call(session, resolved, args, now),
                    Ok(false) => return None,
                    Err(line) => {
                        let outcome = AuditOutcome::Denied(line.as_bytes());
                        audit_trail::record(session, row.spec, args.as_args(), outcome);
                        (ReplyOrigin::Unchecked(row), line)
                    }
                }
            }
            _ => (ReplyOrigin::Unknown(None), "ERR Unknown Redis command called from script"),
        };
        self.metrics.stats.count_error(origin, line.as_bytes());
        Some(encode_error(line))
    }

    /// Checks a call. Returns false if the script must restart with all keys locked.
    fn check_call(
        &mut self,
        session: &mut Session,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Result<bool, &'static str> {
        if !spec.accepts_argc(args.len()) {
            return Err("ERR Wrong number of args calling Redis command from script");
        }
        if spec.flags.contains(CommandFlags::NOSCRIPT) {
            return Err("ERR This Redis command is not allowed from script");
        }
        self.script_call_error(session, spec).map_or(Ok(()), Err)?;
        if self.config.cluster.is_enabled {
            self.script_slot_error(session, spec, args).map_or(Ok(()), Err)?;
        }
        let script = session.script.as_mut().expect("it has made the call");
        if let Some(keys) = &script.allowed_keys
            && !key_analysis::uses_only_keys(spec, args, |key| {
                keys.contains(script.command.as_args().from(3), key, &self.colocation)
            })
        {
            self.request_restart(script)?;
            self.ongoing.scripts.yielded.push(session.conn);
            return Ok(false);
        }
        script.has_visible_effects |= spec.writes() || spec.channels != ChannelArgs::None;
        if script.is_read_only && (spec.writes() || may_replicate(spec)) {
            return Err("ERR Write commands are not allowed from read-only scripts.");
        }
        if spec.writes() && !script.has_written {
            self.admit_first_write(session, spec, args)?;
            session.script.iter_mut().for_each(|script| script.has_written = true);
        }
        Ok(true)
    }

    /// Checks memory and pool space for a call of a script that has not written. Later calls are
    /// not checked, so that it can finish.
    fn admit_first_write(
        &mut self,
        session: &mut Session,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> Result<(), &'static str> {
        let Some(script) = session.script.as_ref() else { return Ok(()) };
        oversized::error(self, || oversized::of_script(session)).map_or(Ok(()), Err)?;
        let grows_data = spec.flags.contains(CommandFlags::DENYOOM) && !script.allows_oom;
        if grows_data && !script.is_admitted {
            // Others may free space meanwhile, but only the later writes would then take effect.
            if let Err(refusal) =
                script.memory_error.map_or_else(|| self.admit_script(session), Err)
            {
                session.script.iter_mut().for_each(|script| script.memory_error = Some(refusal));
                return Err(refusal.line());
            }
        }
        if grows_data && self.engine.exceeds_cache(args.bytes_len(), session.options.source) {
            return Err(WriteRefusal::Memory.line());
        }
        script.refusal.filter(|it| it.stops_script(grows_data)).map_or(Ok(()), |it| Err(it.line()))
    }

    /// Handles a call with an undeclared key. The script restarts with all keys locked, if that is
    /// allowed and none of its effects can have been seen.
    fn request_restart(&mut self, script: &mut ScriptRun) -> Result<(), &'static str> {
        if !self.config.script_undeclared_keys {
            return Err("ERR Script attempted to access a key that it did not declare");
        }
        self.ongoing.scripts.mark_uses_undeclared_keys(&script.job);
        script.needs_restart = !script.has_visible_effects;
        Err(match script.allowed_keys {
            _ if script.needs_restart => return Ok(()),
            Some(AllowedKeys::HashTag(_)) => {
                "ERR Script attempted to access a key without the tag of its keys, after it had \
                 written. See 'script-keys-share-tag'"
            }
            _ => {
                "ERR Script attempted to access a key that it did not declare, after it had written"
            }
        })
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
        script.has_unchecked_keys = false;
        let keys = redirect::command_keys(spec, args);
        let slot = SlotId::of(keys.first()?);
        let command = script.command.as_args();
        let declared = || script.row.spec.key_indices(command).filter_map(|at| command.get(at));
        let first_declared = declared().next();
        let is_migrating =
            self.cluster().is_some_and(|(view, _)| view.topology.key_migration(slot).is_some());
        // The other arguments may name keys of any slot, or keys that `MIGRATE` has moved.
        let checked_args = if is_migrating { declared().count() } else { usize::MAX };
        let is_checked = |key: &&[u8]| {
            first_declared.map(SlotId::of) == Some(SlotId::of(key))
                && command.iter().skip(3).take(checked_args).any(|known| known == *key)
        };
        if !keys.iter().all(is_checked) {
            // A migration waits for the locks that were requested before it froze its slots. That
            // includes those of each script which declares a key of such a slot.
            let is_too_late = script.started_during_freeze
                && first_declared.map(SlotId::of) != Some(slot)
                && self.is_slot_frozen(slot);
            // Only the slot's core knows its keys, once it has fetched their records. `MIGRATE`,
            // which no shard runs, accepts missing keys.
            script.has_unchecked_keys = is_migrating
                && matches!(spec.run, CommandRunner::Shard(_))
                && keys.iter().all(|key| SlotId::of(key) == slot);
            let redirect = match script.has_unchecked_keys {
                true => self.redirect_for_slot(spec, slot, std::iter::empty(), slot_check),
                false => self.redirect_for_keys(spec, &keys, slot_check),
            };
            match redirect {
                None if !is_too_late => {}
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
                Some(SlotRedirect::ReadOnly) => return Some(WRITE_WHEN_DOWN),
                Some(SlotRedirect::CrossSlot) => return Some(CROSS_SLOT),
                _ => return Some(NON_LOCAL_KEY),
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
        session.take_call_reply()
    }
}

/// Whether the script's user may call a command (`redis.acl_check_cmd`).
fn acl_check_cmd(session: &Session, args: Args<'_>, indexes: &IndexCatalog) -> Option<Vec<u8>> {
    let FoundCommand::Command(row) = table::find(args) else {
        return Some(encode_error("ERR Invalid command passed to redis.acl_check_cmd()"));
    };
    if !row.spec.accepts_argc(args.len()) {
        return Some(encode_error("ERR Wrong number of args for redis.acl_check_cmd()"));
    }
    let is_allowed = session.user.check(row, args, session.db, indexes).is_ok();
    Some(if is_allowed { b":1\r\n" } else { b":0\r\n" }.to_vec())
}
