//! What a core knows of scripts and functions: their texts, the flags that they declare, and the
//! interpreters that run them.
//!
//! Each core knows all scripts. A core that learns a new script tells the others before the script
//! runs. Scripts that came by `EVAL` alone are evicted when they are many or large; those of
//! `SCRIPT LOAD` stay, and further ones are refused when the cache is full.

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

/// Scripts of `EVAL` that a core keeps, as in Redis 7.4.
const EVALUATED_MAX: usize = 500;
/// Interpreters that are kept for later scripts.
const IDLE_MAX: usize = 32;
/// Their memory together, unless it is only one. An interpreter below the first number is always
/// kept.
const IDLE_BYTES: std::ops::Range<usize> = 1 << 20..32 << 20;
/// Bytes that a cached script takes beside its text.
const SCRIPT_OVERHEAD: usize = 200;

#[derive(Debug)]
struct Known {
    source: Arc<[u8]>,
    declared: Option<Declared>,
    /// It uses only the keys that it declares.
    stays: bool,
    /// When it was used last, if it came by `EVAL` alone.
    used: Option<u64>,
}

/// The scripts that a core knows, by their names.
#[derive(Debug)]
pub(crate) struct Scripts {
    /// By which they pause: it reads nanoseconds.
    clock: fn() -> u64,
    known: AHashMap<String, Known>,
    /// Scripts of `EVAL`, by when they were used last.
    evaluated: BTreeMap<u64, String>,
    uses: u64,
    source_bytes: usize,
    /// Memory of the scripts of `SCRIPT LOAD`.
    loaded_bytes: usize,
    /// Memory that all scripts may take.
    pub(crate) bytes_max: usize,
    /// Scripts that were forgotten because there were many.
    pub(crate) evicted: u64,
    pub(crate) libraries: Arc<Libraries>,
    /// Libraries whose functions use only the keys that they declare.
    that_stay: AHashSet<String>,
    idle: Vec<Engine>,
    /// How many interpreters run a script.
    engines_in_use: usize,
    /// Clients whose scripts run.
    pub(crate) running: Vec<ConnId>,
    /// Clients whose scripts go on at the end of the next turn.
    pub(crate) paused: Vec<ConnId>,
}

/// The result of `SCRIPT KILL` or `FUNCTION KILL` for a busy script. The best comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KillResult {
    /// The script ends.
    Killed,
    /// It is a script, and the client wants to kill functions; or the other way round.
    Other {
        /// It is a function.
        is_function: bool,
    },
    /// It has written, so it goes on.
    Wrote,
}

impl KillResult {
    /// The error line, if it does not end.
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

/// A script or function that runs.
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
    /// For how long it has run, in milliseconds.
    pub ms: u64,
}

/// The figures that `INFO` shows of scripts.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScriptFigures {
    /// Scripts that are known.
    pub scripts: u64,
    /// Bytes of their texts.
    pub source_bytes: u64,
    /// Bytes of the interpreters.
    pub engine_bytes: u64,
    /// Scripts that were forgotten because there were many.
    pub evicted: u64,
    /// Functions of libraries.
    pub functions: u64,
    /// Libraries.
    pub libraries: u64,
    /// Bytes of their texts.
    pub library_bytes: u64,
}

impl ScriptFigures {
    /// Adds another core's. All cores know the same scripts and libraries, and share the texts of
    /// libraries.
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
    /// No scripts. They will pause by this clock.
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

    /// Whether it knows a script.
    pub(crate) fn knows(&self, name: &str) -> bool {
        self.known.contains_key(name)
    }

    /// The text of a script, if it knows it.
    pub(crate) fn source(&self, name: &str) -> Option<&[u8]> {
        self.known.get(name).map(|known| &*known.source)
    }

    /// Whether `SCRIPT LOAD` may keep this script.
    pub(crate) fn can_load(&self, source: &[u8]) -> bool {
        self.loaded_bytes + source.len() + SCRIPT_OVERHEAD <= self.bytes_max
            || self.known.get(&sha1_hex(source)).is_some_and(|known| known.used.is_none())
    }

    /// Learns a script. It stays until `SCRIPT FLUSH` if it `is_kept`.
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
                self.known.get_mut(&name).expect("just learnt").used = Some(self.uses);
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

    /// Whether the oldest script of `EVAL` must go. The newest stays, because it is about to run.
    fn has_too_many_evaluated(&self) -> bool {
        let bytes = self.source_bytes + self.known.len() * SCRIPT_OVERHEAD;
        self.evaluated.len() > if bytes > self.bytes_max { 1 } else { EVALUATED_MAX }
    }

    /// A script is used: what it declares, and its text.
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

    /// Forgets all scripts. One that runs goes on.
    pub(crate) fn clear(&mut self) {
        self.known.clear();
        self.evaluated.clear();
        (self.source_bytes, self.loaded_bytes) = (0, 0);
        self.idle.clear();
    }

    /// Takes over the present libraries.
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

    /// An interpreter that runs nothing.
    pub(crate) fn engine(&mut self) -> Engine {
        self.engines_in_use += 1;
        self.idle.pop().unwrap_or_else(|| Engine::new(self.clock))
    }

    /// Takes an interpreter back that has ended its script.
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

    /// Whether a script or function uses only the keys that it declares.
    pub(crate) fn stays(&self, job: &Job) -> bool {
        match job {
            Job::Script { name, .. } => self.known.get(name).is_some_and(|known| known.stays),
            Job::Function { library, .. } => self.that_stay.contains(&library.name),
        }
    }

    /// A script or function has used an undeclared key, unlike what its text says.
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

    /// The present figures.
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
