//! Checks whether the server's role and replicas allow a script to run. A script that declares
//! flags is checked before it starts, like a command with those flags. One without flags is checked
//! at each call.
//!
//! Replicas are counted once, when the script or its transaction starts, so losing a replica does
//! not stop it halfway.
//!
//! Based on `scriptPrepareForRun` and `scriptCall` of Redis 7.2.

use eagle_resp::Args;
use eagle_shard::spec::{Flags, Spec};

use super::script::ScriptSource;
use crate::{
    core::{Core, connection::Session, dispatch::checks::NO_REPLICAS},
    script::{Declared, declared_by},
};

/// The command flags that correspond to a script's declared flags.
fn command_flags(declared: Declared) -> Flags {
    let mut flags = Flags::empty();
    flags.set(Flags::WRITE, !declared.never_writes());
    flags.set(Flags::STALE, declared.allows_stale());
    flags
}

impl Core {
    /// Whether a script that this session starts now has too few replicas to write.
    pub(super) fn script_lacks_replicas(&self, session: &Session) -> bool {
        !session.is_of_node()
            && session.transaction_lacks_replicas().unwrap_or_else(|| self.lacks_replicas())
    }

    /// The error if a script with these declared flags, or none, may not start.
    pub(super) fn why_script_is_refused(
        &self,
        session: &Session,
        declared: Option<Declared>,
    ) -> Option<&'static str> {
        let flags = declared.map_or(Flags::empty(), command_flags);
        if session.is_of_node() || session.runs_as_of_primary() {
            let writes = flags.contains(Flags::WRITE);
            return (writes && self.script_lacks_replicas(session)).then_some(NO_REPLICAS);
        }
        self.why_not_with(flags)
    }

    /// The error if this session's script may not call a command.
    pub(super) fn why_call_is_refused(
        &self,
        session: &Session,
        spec: &Spec,
    ) -> Option<&'static str> {
        let script = session.script.as_ref()?;
        if spec.writes() && script.lacks_replicas && !script.is_read_only() {
            return Some(NO_REPLICAS);
        }
        let is_stale = self.refuses_stale_data()
            && !spec.flags.contains(Flags::STALE)
            && !session.is_of_node()
            && !session.runs_as_of_primary();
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
        let scripts = &self.ongoing.scripts;
        let declared = match source {
            ScriptSource::Text => declared_by(&args[1]).ok().flatten(),
            ScriptSource::Name => {
                let text = scripts.source(&String::from_utf8_lossy(&args[1]).to_lowercase());
                text.and_then(|text| declared_by(text).ok().flatten())
            }
            ScriptSource::Function => {
                scripts.libraries.find(&args[1]).map(|(_, function)| function.declared)
            }
        };
        let Some(declared) = declared else { return Ok(()) };
        self.why_script_is_refused(session, Some(declared)).map_or(Ok(()), Err)?;
        if !declared.never_writes() {
            session.queue_declared_write();
        }
        Ok(())
    }
}
