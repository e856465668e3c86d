//! Checks whether the server's role and replicas allow a script to run. A script that declares
//! flags is checked before it starts, like a command with those flags. One without flags is checked
//! at each call.
//!
//! Replicas are counted once, when the script or its transaction starts, so losing a replica does
//! not stop it halfway. An *internal* session, which loads data or applies the primary's stream, is
//! never refused.
//!
//! The errors match those of Redis 7.2.

use eagle_resp::Args;
use eagle_shard::{
    memory::admission::WriteRefusal,
    spec::{CommandFlags, CommandGroup, CommandSpec},
};

use crate::{
    core::{Core, call::NodeHandler, connection::Session, transaction::script_cache::ScriptSource},
    engine::admission::READ_ONLY_REPLICA,
    script::{ScriptFlags, parse_shebang_flags},
    table,
};

pub(super) const WRITE_WHEN_DOWN: &str =
    "ERR Script attempted to execute a write command while the cluster is down and readonly";

/// The command flags that correspond to a script's declared flags.
fn command_flags(declared: ScriptFlags) -> CommandFlags {
    let mut flags = CommandFlags::empty();
    flags.set(CommandFlags::WRITE, !declared.never_writes());
    flags.set(CommandFlags::DENYOOM, !declared.allows_oom());
    flags.set(CommandFlags::STALE, declared.allows_stale());
    flags
}

impl Core {
    /// The error for the writes of a script that this session starts now, if the primary refuses
    /// any.
    pub(super) fn script_write_refusal(&self, session: &Session) -> Option<&'static str> {
        let refusal = session.transaction_write_refusal();
        refusal.unwrap_or_else(|| self.engine.primary_refusal()).filter(|_| !session.is_internal())
    }

    /// Checks `maxmemory` for a script that has not written. Within `EXEC`, that has decided.
    pub(super) fn admit_script(&mut self, session: &Session) -> Result<(), WriteRefusal> {
        session
            .exec_admission()
            .unwrap_or_else(|| self.engine.admit_write(0, session.options.source))
    }

    /// The error if a script with these declared flags, or none, may not start.
    pub(super) fn script_start_error(
        &self,
        session: &Session,
        declared: Option<ScriptFlags>,
    ) -> Option<&'static str> {
        let flags = declared.map_or(CommandFlags::empty(), command_flags);
        if session.is_internal() || session.started_on_primary() {
            let writes = flags.contains(CommandFlags::WRITE);
            return self.script_write_refusal(session).filter(|_| writes);
        }
        self.server_state_error_for(flags)
    }

    /// The error if this session's script may not call a command.
    pub(super) fn script_call_error(
        &self,
        session: &Session,
        spec: &CommandSpec,
    ) -> Option<&'static str> {
        let script = session.script.as_ref()?;
        if spec.writes() && script.write_refusal.is_some() && !script.is_read_only {
            return script.write_refusal;
        }
        if spec.writes() && session.access.began_when_down {
            return Some(WRITE_WHEN_DOWN);
        }
        // The replica may have missed the revocation of the script's user.
        if spec.writes() && session.access.began_read_only && self.config.replica.is_primary() {
            return Some(READ_ONLY_REPLICA);
        }
        let is_stale = self.engine.refuses_stale_data()
            && !spec.flags.contains(CommandFlags::STALE)
            && !session.is_internal()
            && !session.started_on_primary();
        is_stale.then_some("ERR Can not execute the command on a stale replica")
    }

    /// Checks a script that is queued for `EXEC`. If it declares that it writes, `EXEC` is checked
    /// as a write.
    ///
    /// # Errors
    /// The error line of the rejection.
    pub(crate) fn check_queued_script(
        &mut self,
        session: &mut Session,
        source: ScriptSource,
        args: Args<'_>,
    ) -> Result<(), &'static str> {
        let Some(declared) = self.declared_flags(source, &args[1]) else { return Ok(()) };
        self.script_start_error(session, Some(declared)).map_or(Ok(()), Err)?;
        self.engine.admit_command(
            command_flags(declared),
            session.options.source,
            session.scope(),
        )?;
        session.queue_declared_flags(command_flags(declared));
        Ok(())
    }

    /// Whether a request runs a script that has declared `no-writes`. A function does not count,
    /// because it can be replaced before `EXEC`.
    pub(crate) fn is_script_without_writes(&self, spec: &CommandSpec, args: Args<'_>) -> bool {
        let row = (spec.group == CommandGroup::Scripting).then(|| table::row(spec));
        let Some(NodeHandler::Script { source, .. }) = row.and_then(|row| self.handler_of(row))
        else {
            return false;
        };
        source != ScriptSource::Function
            && self.declared_flags(source, &args[1]).is_some_and(ScriptFlags::never_writes)
    }

    /// The flags that a script declares, if it is known.
    fn declared_flags(&self, source: ScriptSource, script: &[u8]) -> Option<ScriptFlags> {
        let scripts = &self.ongoing.scripts;
        let text = match source {
            ScriptSource::Text => script,
            ScriptSource::Sha1 => {
                scripts.source(&String::from_utf8_lossy(script).to_lowercase())?
            }
            ScriptSource::Function => {
                return Some(scripts.libraries.find(script)?.1.declared_flags);
            }
        };
        parse_shebang_flags(text).ok()?
    }
}
