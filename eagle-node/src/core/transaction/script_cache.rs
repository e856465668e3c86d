//! A core's script cache: the sources of scripts and functions, their declared flags, and a pool of
//! interpreters.
//!
//! Every core caches all scripts. A core that gets a new script sends it to the others before it
//! runs. Scripts that only came from `EVAL` are evicted when there are too many or they are too
//! large. Those from `SCRIPT LOAD` stay, and further ones are refused when the cache is full.

use std::{collections::BTreeMap, sync::Arc};

use ahash::{AHashMap, AHashSet};
use eagle_resp::OwnedArgs;

use crate::{
    core::transaction::{
        busy_script::{BUSY_FUNCTION, BUSY_SCRIPT},
        key_analysis,
    },
    origin::{ConnId, monotonic_ns},
    script::{Declared, Engine, Job, declared_by, library::Libraries, sha1_hex},
};

/// The maximum `EVAL` scripts that a core caches, as in Redis 7.4.
const EVALUATED_MAX: usize = 500;
/// The maximum idle interpreters in the pool.
const IDLE_MAX: usize = 32;
/// An interpreter below the first size is always pooled. The second limits their total memory,
/// unless there is only one.
const IDLE_BYTES: std::ops::Range<usize> = 1 << 20..32 << 20;
/// The overhead per cached script, in bytes.
const SCRIPT_OVERHEAD: usize = 200;

#[derive(Debug)]
struct Known {
    source: Arc<[u8]>,
    declared: Option<Declared>,
    /// It only uses the keys that it declares.
    stays: bool,
    /// Its LRU sequence number, if it only came from `EVAL`.
    used: Option<u64>,
}

/// A core's cached scripts, keyed by SHA-1.
#[derive(Debug)]
pub(crate) struct Scripts {
    /// The nanosecond clock that makes scripts yield.
    clock: fn() -> u64,
    known: AHashMap<String, Known>,
    /// The `EVAL` scripts, in LRU order.
    evaluated: BTreeMap<u64, String>,
    uses: u64,
    source_bytes: usize,
    /// The memory of the `SCRIPT LOAD` scripts.
    loaded_bytes: usize,
    /// The memory limit for all scripts.
    pub(crate) bytes_max: usize,
    /// The number of scripts evicted from the cache.
    pub(crate) evicted: u64,
    pub(crate) libraries: Arc<Libraries>,
    /// The libraries whose functions only use the keys that they declare.
    that_stay: AHashSet<String>,
    idle: Vec<Engine>,
    /// How many interpreters are running a script.
    engines_in_use: usize,
    /// The clients whose scripts are running.
    pub(crate) running: Vec<ConnId>,
    /// The clients whose scripts have yielded, and resume at the end of the next turn.
    pub(crate) paused: Vec<ConnId>,
}

/// The result of `SCRIPT KILL` or `FUNCTION KILL` for a busy script, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KillResult {
    /// The script is stopped.
    Killed,
    /// It is a script and the client wants to kill functions, or vice versa.
    Other {
        /// It is a function.
        is_function: bool,
    },
    /// It has written, so it cannot be killed.
    Wrote,
}

impl KillResult {
    /// The error line, unless it was killed.
    #[must_use]
    pub fn line(self) -> Option<&'static str> {
        match self {
            Self::Killed => None,
            Self::Other { is_function: false } => Some(BUSY_SCRIPT),
            Self::Other { is_function: true } => Some(BUSY_FUNCTION),
            Self::Wrote => Some(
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
    pub ms: u64,
}

/// The script stats for `INFO`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScriptFigures {
    /// The number of cached scripts.
    pub scripts: u64,
    /// The size of their sources, in bytes.
    pub source_bytes: u64,
    /// The memory of the interpreters, in bytes.
    pub engine_bytes: u64,
    /// The number of scripts evicted from the cache.
    pub evicted: u64,
    /// The number of library functions.
    pub functions: u64,
    /// The number of libraries.
    pub libraries: u64,
    /// The size of their sources, in bytes.
    pub library_bytes: u64,
}

impl ScriptFigures {
    /// Adds another core's stats. All cores cache the same scripts and libraries, and share the
    /// library sources.
    pub(crate) fn add(&mut self, other: &Self) {
        self.scripts = self.scripts.max(other.scripts);
        self.source_bytes += other.source_bytes;
        self.engine_bytes += other.engine_bytes;
        self.evicted += other.evicted;
    }
}

impl Default for Scripts {
    fn default() -> Self {
        Self::new(monotonic_ns)
    }
}

impl Scripts {
    /// An empty cache. Scripts yield according to this clock.
    pub(crate) fn new(clock: fn() -> u64) -> Self {
        Self {
            clock,
            known: AHashMap::new(),
            evaluated: BTreeMap::new(),
            uses: 0,
            source_bytes: 0,
            loaded_bytes: 0,
            bytes_max: usize::MAX,
            evicted: 0,
            libraries: Arc::default(),
            that_stay: AHashSet::new(),
            idle: Vec::new(),
            engines_in_use: 0,
            running: Vec::new(),
            paused: Vec::new(),
        }
    }

    /// Whether a script is cached.
    pub(crate) fn knows(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// The source of a cached script.
    pub(crate) fn source(&self, name: &str) -> Option<&[u8]> {
        self.known.get(name).map(|known| &*known.source)
    }

    /// Whether there is capacity for `SCRIPT LOAD` to cache this script.
    pub(crate) fn can_load(&self, source: &[u8]) -> bool {
        self.loaded_bytes + source.len() + SCRIPT_OVERHEAD <= self.bytes_max
            || self.known.get(&sha1_hex(source)).is_some_and(|known| known.used.is_none())
    }

    /// Caches a script. If it `is_kept`, it stays until `SCRIPT FLUSH`.
    pub(crate) fn learn(&mut self, source: &[u8], is_kept: bool) {
        let name = sha1_hex(source);
        if !self.known.contains_key(&name) {
            let declared = declared_by(source).unwrap_or_default();
            let stays = key_analysis::stays_within(source, "KEYS");
            let known = Known { source: source.into(), declared, stays, used: None };
            self.known.insert(name.clone(), known);
            self.source_bytes += source.len();
            if is_kept {
                self.loaded_bytes += source.len() + SCRIPT_OVERHEAD;
            } else {
                self.evaluated.insert(self.uses, name.clone());
                self.known.get_mut(&name).expect("just inserted").used = Some(self.uses);
                self.uses += 1;
            }
        } else if is_kept
            && let Some(used) = self.known.get_mut(&name).and_then(|known| known.used.take())
        {
            self.evaluated.remove(&used);
            self.loaded_bytes += source.len() + SCRIPT_OVERHEAD;
        }
        while self.has_too_many_evaluated()
            && let Some((_, oldest)) = self.evaluated.pop_first()
        {
            let forgotten = self.known.remove(&oldest);
            self.source_bytes -= forgotten.map_or(0, |known| known.source.len());
            self.evicted += 1;
        }
    }

    /// Whether the oldest `EVAL` script must be evicted. The newest stays, because it is about to
    /// run.
    fn has_too_many_evaluated(&self) -> bool {
        let bytes = self.source_bytes + self.known.len() * SCRIPT_OVERHEAD;
        self.evaluated.len() > if bytes > self.bytes_max { 1 } else { EVALUATED_MAX }
    }

    /// Returns a script's declared flags and source, and marks it as recently used.
    pub(crate) fn use_script(&mut self, name: &str) -> Option<(Option<Declared>, Arc<[u8]>)> {
        let known = self.known.get_mut(name)?;
        if let Some(used) = &mut known.used {
            let entry = self.evaluated.remove(used).expect("listed by its last use");
            *used = self.uses;
            self.evaluated.insert(self.uses, entry);
            self.uses += 1;
        }
        Some((known.declared, known.source.clone()))
    }

    /// Removes all scripts. Running ones continue.
    pub(crate) fn clear(&mut self) {
        self.known.clear();
        self.evaluated.clear();
        (self.source_bytes, self.loaded_bytes) = (0, 0);
        self.idle.clear();
    }

    /// Installs the current libraries.
    pub(crate) fn follow(&mut self, libraries: Arc<Libraries>) {
        let stays =
            libraries.iter().filter(|library| key_analysis::library_stays_within(&library.source));
        self.that_stay = stays.map(|library| library.name.clone()).collect();
        self.libraries = libraries;
        self.idle.clear();
    }

    /// Compiles a script, and returns the compile error, if any.
    pub(crate) fn check(&mut self, source: &[u8]) -> Result<(), String> {
        declared_by(source)?;
        let engine = self.engine();
        let checked = engine.compile(source).map(drop);
        self.give_back(engine);
        checked.map_err(|error| format!("Error compiling script (new function): {error}"))
    }

    /// Takes an idle interpreter from the pool, or creates one.
    pub(crate) fn engine(&mut self) -> Engine {
        self.engines_in_use += 1;
        self.idle.pop().unwrap_or_else(|| Engine::new(self.clock))
    }

    /// Returns an interpreter to the pool after its script has finished.
    pub(crate) fn give_back(&mut self, engine: Engine) {
        self.engines_in_use -= 1;
        let fits = engine.memory() < IDLE_BYTES.start
            || self.idle.is_empty()
            || self.idle.iter().chain([&engine]).map(Engine::memory).sum::<usize>()
                < IDLE_BYTES.end.min(self.bytes_max);
        if self.idle.len() < IDLE_MAX && !engine.is_large() && fits {
            self.idle.push(engine);
        }
    }

    /// Whether a script or function only uses the keys that it declares.
    pub(crate) fn stays(&self, job: &Job) -> bool {
        match job {
            Job::Script { name, .. } => self.known.get(name).is_some_and(|known| known.stays),
            Job::Function { library, .. } => self.that_stay.contains(&library.name),
        }
    }

    /// Records that a script or function has used an undeclared key, contrary to the static
    /// analysis.
    pub(crate) fn has_strayed(&mut self, job: &Job) {
        match job {
            Job::Script { name, .. } => {
                if let Some(known) = self.known.get_mut(name) {
                    known.stays = false;
                }
            }
            Job::Function { library, .. } => drop(self.that_stay.remove(&library.name)),
        }
    }

    /// The current stats.
    pub(crate) fn figures(&self) -> ScriptFigures {
        let idle: usize = self.idle.iter().map(Engine::memory).sum();
        let mean = idle / self.idle.len().max(1);
        ScriptFigures {
            scripts: self.known.len() as u64,
            source_bytes: self.source_bytes as u64,
            engine_bytes: (idle + mean * self.engines_in_use) as u64,
            evicted: self.evicted,
            functions: self.libraries.iter().map(|library| library.members.len() as u64).sum(),
            libraries: self.libraries.iter().len() as u64,
            library_bytes: self.libraries.iter().map(|library| library.source.len() as u64).sum(),
        }
    }
}
