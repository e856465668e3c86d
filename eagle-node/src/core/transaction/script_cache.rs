//! A core's script cache: the sources of scripts and functions, their declared flags, and reusable
//! Lua interpreters.
//!
//! Every core caches all scripts. A core that gets a new script sends it to the others before it
//! runs. Scripts that only came from `EVAL` are evicted when there are too many or they are too
//! large. Those from `SCRIPT LOAD` stay, and further ones are refused when the cache is full.
//!
//! A core only sees the uses by its own clients. So while new scripts arrive, it *renews* those
//! that it runs: it sends them to the others again, long before they would be evicted there.

use std::{collections::BTreeMap, sync::Arc};

use ahash::AHashMap;
use eagle_resp::{Args, OwnedArgs};

use crate::{
    core::{
        connection::replies::ReplyQueue,
        metrics::{stats::ScriptStats, timing::Stopwatch},
        transaction::key_analysis::{self, KeyUsage},
    },
    origin::ConnId,
    script::{
        EngineError, ScriptEngine, ScriptFlags, ScriptJob, ShebangError,
        library::{FunctionLibrary, LibrarySet},
        parse_shebang_flags, sha1_hex,
    },
};

/// The reply to clients that need keys of a busy script.
pub(crate) const BUSY_SCRIPT: &str =
    "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";

/// The same for a busy function.
pub(crate) const BUSY_FUNCTION: &str =
    "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";

/// The maximum `EVAL` scripts that a core caches, as in Redis 7.4.
const EVAL_SCRIPTS_MAX: usize = 500;
/// How often a script in use is renewed while all other `EVAL` scripts are replaced.
const RENEWALS_PER_TURNOVER: u64 = 8;
/// The maximum idle interpreters that are kept for reuse.
const IDLE_ENGINES_MAX: usize = 32;
/// An idle interpreter below the first size is always kept. The second limits their total memory,
/// unless there is only one.
const IDLE_ENGINE_BYTES: std::ops::Range<usize> = 1 << 20..32 << 20;
/// The overhead per cached script, in bytes.
const SCRIPT_OVERHEAD_BYTES: usize = 200;

#[derive(Debug)]
struct CachedScript {
    name: Arc<str>,
    source: Arc<[u8]>,
    declared_flags: Option<ScriptFlags>,
    key_usage: KeyUsage,
    /// Its key in `eval_lru`, if it only came from `EVAL`.
    listed_at: Option<u64>,
    /// The sequence number of its last use.
    last_used: u64,
    /// [`ScriptCache::added`] when all cores last learned of a use.
    renewed_at: u64,
}

/// A core's cached scripts, keyed by SHA-1.
#[derive(Debug, Default)]
pub(crate) struct ScriptCache {
    /// The nanosecond clock that makes scripts yield.
    clock: Stopwatch,
    cached: AHashMap<Arc<str>, CachedScript>,
    /// The names of the cached scripts. This lookup is much faster than a SHA-1.
    names_by_source: AHashMap<Arc<[u8]>, Arc<str>>,
    /// The `EVAL` scripts, by a use that may not be their last. Eviction corrects the order, so
    /// that running a script need not.
    eval_lru: BTreeMap<u64, Arc<str>>,
    uses: u64,
    /// How many scripts have been added.
    added: u64,
    source_bytes: usize,
    /// The memory of the `SCRIPT LOAD` scripts.
    loaded_bytes: usize,
    /// The memory limit for all scripts.
    pub(crate) bytes_max: usize,
    /// The number of scripts evicted from the cache.
    pub(crate) evicted: u64,
    pub(crate) libraries: Arc<LibrarySet>,
    /// By library name.
    library_key_usage: AHashMap<String, KeyUsage>,
    idle_engines: Vec<ScriptEngine>,
    /// The libraries whose shared interpreters this core has created, and must drop.
    engine_libraries: Vec<Arc<FunctionLibrary>>,
    /// The buffers of the last script, for the next one.
    pub(super) spare_buffers: ScriptBuffers,
    /// How many interpreters are running a script.
    engines_in_use: usize,
    /// The clients whose scripts are running.
    pub(crate) running: Vec<ConnId>,
    /// The clients whose scripts have yielded, and resume at the end of the next event loop turn.
    pub(crate) yielded: Vec<ConnId>,
}

/// The result of `SCRIPT KILL` or `FUNCTION KILL` for a busy script, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KillResult {
    /// The script is stopped.
    Killed,
    /// It is a script and the client wants to kill functions, or vice versa.
    WrongKind {
        /// It is a function.
        is_function: bool,
    },
    /// It has written, so it cannot be killed.
    Unkillable,
}

impl KillResult {
    /// The error line, unless it was killed.
    #[must_use]
    pub fn error_line(self) -> Option<&'static str> {
        match self {
            Self::Killed => None,
            Self::WrongKind { is_function: false } => Some(BUSY_SCRIPT),
            Self::WrongKind { is_function: true } => Some(BUSY_FUNCTION),
            Self::Unkillable => Some(
                "UNKILLABLE Sorry the script already executed write commands against the dataset. \
                 You can either wait the script termination or kill the server in a hard way using \
                 the SHUTDOWN NOSAVE command.",
            ),
        }
    }
}

/// A running script or function.
#[derive(Debug)]
pub struct RunningScript {
    /// Its name.
    pub name: String,
    /// It is a function.
    pub is_function: bool,
    /// It has run for longer than `busy-reply-threshold`.
    pub is_busy: bool,
    /// The client's command.
    pub command: OwnedArgs,
    /// How long it has run, in milliseconds.
    pub elapsed_ms: u64,
}

/// Why the source of a script is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScriptSyntaxError {
    /// Its `#!` line is invalid, for this reason.
    #[error("{0}")]
    Shebang(ShebangError),
    /// It does not compile. Holds Lua's message.
    #[error("Error compiling script (new function): {0}")]
    Lua(EngineError),
}

impl ScriptCache {
    /// An empty cache. Scripts yield according to this clock.
    pub(crate) fn new(clock: fn() -> u64) -> Self {
        Self { clock: Stopwatch(clock), bytes_max: usize::MAX, ..Self::default() }
    }

    /// Whether a script is cached.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.cached.contains_key(name)
    }

    /// The name of the cached script with this source.
    pub(crate) fn name_of(&self, source: &[u8]) -> Option<Arc<str>> {
        self.names_by_source.get(source).cloned()
    }

    /// The source of a cached script.
    pub(crate) fn source(&self, name: &str) -> Option<&[u8]> {
        self.cached.get(name).map(|cached| &*cached.source)
    }

    /// Whether there is capacity for `SCRIPT LOAD` to cache this script.
    pub(crate) fn can_load(&self, source: &[u8]) -> bool {
        self.loaded_bytes + source.len() + SCRIPT_OVERHEAD_BYTES <= self.bytes_max
            || self.name_of(source).is_some_and(|name| self.cached[&name].listed_at.is_none())
    }

    /// Caches or renews a script. If it `is_pinned`, it stays until `SCRIPT FLUSH`.
    pub(crate) fn insert(&mut self, source: &[u8], is_pinned: bool) {
        let name = self.name_of(source).unwrap_or_else(|| sha1_hex(source).into());
        let cached = self.cached.entry(name.clone()).or_insert_with(|| {
            let cached = CachedScript {
                name: name.clone(),
                source: source.into(),
                declared_flags: parse_shebang_flags(source).unwrap_or_default(),
                key_usage: key_analysis::analyze_script(source, "KEYS"),
                listed_at: Some(self.uses),
                last_used: self.uses,
                renewed_at: 0,
            };
            self.names_by_source.insert(cached.source.clone(), name.clone());
            self.eval_lru.insert(self.uses, name);
            self.added += 1;
            self.source_bytes += source.len();
            cached
        });
        (cached.last_used, cached.renewed_at) = (self.uses, self.added);
        self.uses += 1;
        if let Some(listed_at) = cached.listed_at.take_if(|_| is_pinned) {
            self.eval_lru.remove(&listed_at);
            self.loaded_bytes += source.len() + SCRIPT_OVERHEAD_BYTES;
        }
        while self.has_too_many_eval_scripts()
            && let Some((listed_at, oldest)) = self.eval_lru.pop_first()
        {
            let cached = self.cached.get_mut(&oldest).expect("listed scripts are cached");
            if cached.last_used > listed_at {
                cached.listed_at = Some(cached.last_used);
                self.eval_lru.insert(cached.last_used, oldest);
                continue;
            }
            self.source_bytes -= cached.source.len();
            self.names_by_source.remove(&cached.source);
            self.cached.remove(&oldest);
            self.evicted += 1;
        }
    }

    /// Whether the oldest `EVAL` script must be evicted. The newest stays, because it is about to
    /// run.
    fn has_too_many_eval_scripts(&self) -> bool {
        let bytes = self.source_bytes + self.cached.len() * SCRIPT_OVERHEAD_BYTES;
        self.eval_lru.len() > if bytes > self.bytes_max { 1 } else { EVAL_SCRIPTS_MAX }
    }

    /// Returns a script with its declared flags, and marks it as recently used. Also returns
    /// whether it must be renewed.
    pub(crate) fn use_script(
        &mut self,
        name: &str,
    ) -> Option<(ScriptJob, Option<ScriptFlags>, bool)> {
        let cached = self.cached.get_mut(name)?;
        cached.last_used = self.uses;
        self.uses += 1;
        let job = ScriptJob::Script { source: cached.source.clone(), name: cached.name.clone() };
        let is_aging =
            (self.added - cached.renewed_at) * RENEWALS_PER_TURNOVER > self.eval_lru.len() as u64;
        Some((job, cached.declared_flags, is_aging && cached.listed_at.is_some()))
    }

    /// Removes all scripts. Running ones continue.
    pub(crate) fn clear(&mut self) {
        self.cached.clear();
        self.names_by_source.clear();
        self.eval_lru.clear();
        (self.source_bytes, self.loaded_bytes) = (0, 0);
        self.drop_idle_engines();
    }

    /// Installs the current libraries.
    pub(crate) fn set_libraries(&mut self, libraries: Arc<LibrarySet>) {
        for old in self.libraries.iter().filter(|old| !libraries.contains(old)) {
            self.library_key_usage.remove(&old.name);
        }
        for new in libraries.iter().filter(|new| !self.libraries.contains(new)) {
            let usage = key_analysis::analyze_library(&new.source);
            self.library_key_usage.insert(new.name.clone(), usage);
        }
        self.engine_libraries.retain(|own| {
            libraries.contains(own)
                || own.shared_engine.as_ref().is_some_and(|engine| !engine.try_drop())
        });
        self.libraries = libraries;
        self.drop_idle_engines();
    }

    /// Frees what the interpreters have compiled. A thread that holds this core gets here when it
    /// adopts a cluster's flush. It must leave them, which only costs their memory.
    fn drop_idle_engines(&mut self) {
        self.idle_engines.retain(|engine| !engine.is_on_own_thread());
    }

    /// Compiles a script, and returns the compile error, if any.
    pub(crate) fn check_syntax(&mut self, source: &[u8]) -> Result<(), ScriptSyntaxError> {
        parse_shebang_flags(source).map_err(ScriptSyntaxError::Shebang)?;
        let engine = self.acquire_engine();
        let checked = engine.check_syntax(source);
        self.release_engine(engine);
        checked.map_err(ScriptSyntaxError::Lua)
    }

    /// An interpreter for a job. `None` if its library has only one, which is in use.
    #[inline]
    pub(crate) fn acquire_engine_for(&mut self, job: &ScriptJob) -> Option<ScriptEngine> {
        let (ScriptJob::Function { library, .. }, Some(shared)) = (job, job.shared_engine()) else {
            return Some(self.acquire_engine());
        };
        let (engine, is_new) = shared.try_borrow(self.clock.0)?;
        self.engine_libraries.extend(is_new.then(|| Arc::clone(library)));
        Some(engine)
    }

    /// Takes back the interpreter of a job that has finished.
    #[inline]
    pub(crate) fn release_engine_of(&mut self, job: &ScriptJob, engine: ScriptEngine) {
        match job.shared_engine() {
            Some(shared) => shared.give_back(engine),
            None => self.release_engine(engine),
        }
    }

    /// Takes an idle interpreter, or creates one.
    fn acquire_engine(&mut self) -> ScriptEngine {
        self.engines_in_use += 1;
        self.idle_engines.pop().unwrap_or_else(|| ScriptEngine::new(self.clock.0))
    }

    /// Keeps an interpreter for reuse after its script has finished, if the limits allow it.
    fn release_engine(&mut self, engine: ScriptEngine) {
        self.engines_in_use -= 1;
        let fits = engine.memory() < IDLE_ENGINE_BYTES.start
            || self.idle_engines.is_empty()
            || self.idle_engines.iter().chain([&engine]).map(ScriptEngine::memory).sum::<usize>()
                < IDLE_ENGINE_BYTES.end.min(self.bytes_max);
        if self.idle_engines.len() < IDLE_ENGINES_MAX && !engine.is_too_large_to_reuse() && fits {
            self.idle_engines.push(engine);
        }
    }

    /// Which keys a script or function uses. `None` if it may use any.
    pub(super) fn key_usage(&self, job: &ScriptJob) -> Option<KeyUsage> {
        match job {
            ScriptJob::Script { name, .. } => self.cached.get(name).map(|cached| cached.key_usage),
            ScriptJob::Function { library, .. } => {
                self.library_key_usage.get(&library.name).copied()
            }
        }
    }

    /// Records that a script or function has used an undeclared key, contrary to the static
    /// analysis.
    pub(crate) fn mark_uses_undeclared_keys(&mut self, job: &ScriptJob) {
        match job {
            ScriptJob::Script { name, .. } => {
                if let Some(cached) = self.cached.get_mut(name) {
                    cached.key_usage = KeyUsage::AnyKey;
                }
            }
            ScriptJob::Function { library, .. } => {
                self.library_key_usage.remove(&library.name);
            }
        }
    }

    /// The current stats.
    pub(crate) fn stats(&self) -> ScriptStats {
        let idle: usize = self.idle_engines.iter().map(ScriptEngine::memory).sum();
        let mean = idle / self.idle_engines.len().max(1);
        ScriptStats {
            scripts: self.cached.len() as u64,
            source_bytes: self.source_bytes as u64,
            engine_bytes: (idle + mean * self.engines_in_use) as u64,
            evicted: self.evicted,
            functions: self.libraries.iter().map(|library| library.functions.len() as u64).sum(),
            libraries: self.libraries.iter().len() as u64,
            library_bytes: self.libraries.iter().map(|library| library.source.len() as u64).sum(),
        }
    }
}

/// How a command identifies the script that it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptSource {
    /// The first argument is the script's source.
    Text,
    /// The first argument is the script's SHA-1.
    Sha1,
    /// The first argument is a function name.
    Function,
}

/// Empty buffers that a script needs. They are reused, so that a small script allocates little.
#[derive(Debug, Default)]
pub(crate) struct ScriptBuffers {
    pub(super) command: OwnedArgs,
    pub(super) call_replies: Option<Box<ReplyQueue>>,
    pub(super) reply: Vec<u8>,
}

impl ScriptBuffers {
    /// Returns a copy of a command, and its client's replies. An empty queue takes their place.
    pub(super) fn take_for(
        &mut self,
        args: Args<'_>,
        replies: &mut ReplyQueue,
    ) -> (OwnedArgs, Box<ReplyQueue>) {
        let mut command = std::mem::take(&mut self.command);
        command.extend(args);
        let mut queue = self.call_replies.take().unwrap_or_default();
        std::mem::swap(replies, &mut queue);
        (command, queue)
    }
}
