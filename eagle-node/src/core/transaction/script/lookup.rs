//! Finds the script or function of a command, and keeps the script caches of all cores filled.

use std::{borrow::Cow, sync::Arc};

use eagle_resp::Args;
use eagle_shard::command::args::integer;

use crate::{
    core::{
        Core,
        connection::Session,
        moves,
        transaction::script_cache::{ScriptCache, ScriptSource},
    },
    engine::request::{RequestKind, ResolvedScript},
    origin::{CoreId, NO_CLIENT},
    script::{ScriptFlags, ScriptJob},
};

const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

impl Core {
    /// This core's script cache.
    pub(crate) fn scripts(&mut self) -> &mut ScriptCache {
        &mut self.ongoing.scripts
    }

    /// Loads the currently published function libraries.
    pub(crate) fn refresh_libraries(&mut self) {
        let libraries = self.shared.libraries.load().clone();
        self.ongoing.scripts.set_libraries(libraries);
    }

    /// Caches a script, and sends it to the other cores if it is new.
    pub(crate) fn cache_script_on_all_cores(&mut self, source: &[u8]) {
        if self.ongoing.scripts.name_of(source).is_none() {
            self.send_script_to_all_cores(source);
        }
    }

    #[cold]
    fn send_script_to_all_cores(&mut self, source: &[u8]) {
        // `false`: it may be evicted, unlike one from `SCRIPT LOAD`.
        self.ongoing.scripts.insert(source, false);
        let own = self.id;
        moves::count_cached_script(self, own);
        for core in (0..self.cores).map(CoreId).filter(|core| *core != own) {
            self.send_notice(core, NO_CLIENT, RequestKind::CacheScript, source);
        }
    }

    /// Resolves a command's script, its declared flags and its key count.
    pub(super) fn prepare_script(
        &mut self,
        session: &Session,
        source: ScriptSource,
        is_read_only: bool,
        args: Args<'_>,
    ) -> Result<ResolvedScript, Cow<'static, str>> {
        if source == ScriptSource::Function
            && self.ongoing.scripts.libraries.find(&args[1]).is_none()
        {
            return Err("ERR Function not found".into());
        }
        let key_count = match integer(&args[2]) {
            Err(_) if source == ScriptSource::Function => Err("ERR Bad number of keys provided"),
            Err(_) => Err("ERR value is not an integer or out of range"),
            Ok(key_count) if key_count > args.len() as i64 - 3 => {
                Err("ERR Number of keys can't be greater than number of args")
            }
            Ok(..0) => Err("ERR Number of keys can't be negative"),
            Ok(key_count) => Ok(key_count as usize),
        }?;
        let (job, declared_flags) = self.resolve_script(source, args)?;
        declared_flags.map_or(Ok(()), |declared_flags| {
            self.check_script_flags(session, declared_flags, is_read_only)
        })?;
        let writes = !is_read_only
            && !session.access.began_when_down
            && !declared_flags.is_some_and(ScriptFlags::never_writes);
        Ok(ResolvedScript { job, declared_flags, key_count, writes })
    }

    /// Resolves a command's script and its declared flags.
    fn resolve_script(
        &mut self,
        source: ScriptSource,
        args: Args<'_>,
    ) -> Result<(ScriptJob, Option<ScriptFlags>), Cow<'static, str>> {
        if source == ScriptSource::Function {
            let libraries = &self.ongoing.scripts.libraries;
            let (library, member) = libraries.find(&args[1]).ok_or("ERR Function not found")?;
            let job = ScriptJob::Function {
                library: Arc::clone(library),
                name: member.name.as_str().into(),
            };
            return Ok((job, Some(member.declared_flags)));
        }
        let scripts = &mut self.ongoing.scripts;
        if source == ScriptSource::Sha1 {
            let mut name = <[u8; 40]>::try_from(&args[1]).map_err(|_| NO_SCRIPT)?;
            name.make_ascii_lowercase();
            let name = std::str::from_utf8(&name).map_err(|_| NO_SCRIPT)?;
            return Ok(self.use_cached_script(name).ok_or(NO_SCRIPT)?);
        }
        let mut name = scripts.name_of(&args[1]);
        if name.is_none() {
            scripts.check_syntax(&args[1]).map_err(|error| format!("ERR {error}"))?;
            self.cache_script_on_all_cores(&args[1]);
            name = self.ongoing.scripts.name_of(&args[1]);
        }
        Ok(name.and_then(|name| self.use_cached_script(&name)).ok_or(NO_SCRIPT)?)
    }

    #[inline]
    fn use_cached_script(&mut self, name: &str) -> Option<(ScriptJob, Option<ScriptFlags>)> {
        let (job, declared_flags, needs_renewal) = self.ongoing.scripts.use_script(name)?;
        if needs_renewal && let ScriptJob::Script { source, .. } = &job {
            self.send_script_to_all_cores(source);
        }
        Some((job, declared_flags))
    }

    /// Checks whether a script with these flags may start.
    fn check_script_flags(
        &mut self,
        session: &Session,
        declared_flags: ScriptFlags,
        is_read_only: bool,
    ) -> Result<(), &'static str> {
        if declared_flags.forbids_cluster() && self.config.cluster.is_enabled {
            return Err("ERR Can not run script on cluster, 'no-cluster' flag is set.");
        }
        if is_read_only && !declared_flags.never_writes() {
            return Err("ERR Can not execute a script with write flag using *_ro command.");
        }
        if !declared_flags.allows_oom() && self.admit_script(session).is_err() {
            return Err(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > \
                 'maxmemory'",
            );
        }
        Ok(())
    }
}
