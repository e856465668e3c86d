//! Simulates the process-wide services that cores use: background jobs and snapshot files.
//!
//! ```text
//!  Actions::jobs  ─▶ some turns ─▶ Event::Done
//!  Actions::snapshot ─▶ all parts, some turns ─▶ File
//! ```

use std::sync::Arc;

use eagle_node::{
    core::{
        event::{Actions, Event},
        jobs::{BackgroundJob, Task},
        transaction::snapshot::{Piece, SnapshotPart},
    },
    shared::{Shared, replication::acks::Acks},
};
use eagle_pmem::Checkpoint;
use eagle_shard::{
    Frozen, SnapshotCut,
    rdb::{
        Format,
        format::{Facts, FileWriter},
    },
};

use super::Sim;

/// A completed snapshot.
#[derive(Debug)]
pub struct File {
    /// Its number.
    pub number: u64,
    /// Its bytes.
    pub bytes: Vec<u8>,
}

/// A core's part of the snapshot in progress.
#[derive(Debug)]
struct Gathered {
    cut: SnapshotCut,
    index: Vec<u8>,
    is_whole: bool,
}

/// The process around the cores.
#[derive(Debug, Default)]
pub struct Process {
    /// Whether snapshots are written. Otherwise their parts are dropped.
    pub writes_files: bool,
    /// The completed snapshots.
    pub files: Vec<File>,
    /// The snapshot numbers of aborted full syncs.
    pub failed_copies: Vec<u64>,
    /// The primary that a client has configured, as "host port".
    pub follows: String,
    /// Clients' requests for replica acknowledgements.
    pub acks: Vec<Arc<Acks>>,
    /// Pending jobs, each with its completion turn and its core.
    jobs: Vec<(u64, usize, BackgroundJob)>,
    /// The number of the snapshot in progress, and the parts received.
    number: u64,
    parts: Vec<Option<Gathered>>,
    /// The turn in which the file is written, once all parts have arrived.
    due: Option<u64>,
}

impl Process {
    fn take(&mut self, core: usize, cores: usize, part: SnapshotPart) {
        if part.number != self.number {
            (self.number, self.due) = (part.number, None);
            self.parts = (0..cores).map(|_| None).collect();
        }
        // No parts are expected after a snapshot was aborted.
        let Some(place) = self.parts.get_mut(core) else { return };
        match (part.piece, place) {
            (Piece::Cut(cut), place) => {
                *place = Some(Gathered { cut: *cut, index: Vec::new(), is_whole: false });
            }
            (Piece::Index(bytes, is_last), Some(gathered)) => {
                gathered.index.extend(bytes);
                gathered.is_whole = is_last;
            }
            (Piece::Index(..), None) => unreachable!("a core sends its cut first"),
        }
    }

    fn is_whole(&self) -> bool {
        let is_whole = |part: &Option<Gathered>| part.as_ref().is_some_and(|part| part.is_whole);
        !self.parts.is_empty() && self.parts.iter().all(is_whole)
    }
}

impl Sim {
    /// Collects a core's requests to the process.
    pub(super) fn take_errands(&mut self, core: usize, actions: &mut Actions) {
        for job in actions.jobs.drain(..) {
            let due = self.delay();
            self.process.jobs.push((due, core, job));
        }
        self.process.acks.append(&mut actions.acks);
        if self.process.writes_files {
            let cores = self.cores.len();
            actions.snapshot.drain(..).for_each(|part| self.process.take(core, cores, part));
        }
    }

    /// Completes the jobs and snapshots that are due.
    pub(super) fn tend_process(&mut self) {
        let (turn, now) = (self.turn, self.now());
        for (_, core, BackgroundJob { fan_out, task }) in
            self.process.jobs.extract_if(.., |(due, ..)| *due <= turn).collect::<Vec<_>>()
        {
            let result = self.run_job(&task).map(|()| 0);
            self.cores[core].step(Event::Done { fan_out, result }, now, &mut self.actions);
        }
        if self.process.writes_files {
            self.tend_files();
        }
    }

    /// Runs a job. Jobs that need files or other servers fail.
    fn run_job(&mut self, task: &Task) -> Result<(), String> {
        let shared = Arc::clone(self.cores[0].shared());
        match task {
            Task::Configure(configure) => shared
                .change_config(|present| present.with(&configure.pairs(), configure.is_local))
                .map_err(|error| format!("ERR {error}")),
            Task::Follow { of, .. } => {
                of.clone_into(&mut self.process.follows);
                shared.change_config(|present| {
                    let mut config = present.clone();
                    of.clone_into(&mut config.replica.of);
                    Ok(config)
                })
            }
            Task::Offload(job) => {
                job.run();
                Ok(())
            }
            Task::ChangeLibraries(change) => {
                let after = shared.libraries.load().after(change);
                let after = Arc::new(after.map_err(|line| format!("ERR {line}"))?);
                shared.libraries.update(|_| Ok(after.clone()))
            }
            Task::ChangeDefinitions(words) => {
                let (after, _) = shared.definitions.load().after(words.as_args())?;
                let after = Arc::new(after);
                shared.definitions.update(|_| Ok(after.clone()))
            }
            _ => Err("ERR the simulator has no files and no other servers".to_owned()),
        }
    }

    fn tend_files(&mut self) {
        let shared = Arc::clone(self.cores[0].shared());
        let Some(number) = shared.snapshots.under_way() else { return };
        if shared.snapshots.is_given_up(number) {
            self.process.parts.clear();
            return self.end_file(&shared, number, None);
        }
        if self.process.number != number || !self.process.is_whole() {
            return;
        }
        let due = match self.process.due {
            Some(due) => due,
            None => self.turn + self.rng.u64(0..200),
        };
        self.process.due = Some(due);
        if due <= self.turn {
            let parts = std::mem::take(&mut self.process.parts).into_iter().flatten().collect();
            let bytes = write(&shared, parts);
            self.end_file(&shared, number, bytes);
        }
    }

    /// Finishes a snapshot. `bytes` is `None` if it failed.
    fn end_file(&mut self, shared: &Shared, number: u64, bytes: Option<Vec<u8>>) {
        let is_saved = bytes.is_some();
        self.process.files.extend(bytes.map(|bytes| File { number, bytes }));
        if shared.replicas.is_copy(number) {
            self.process.failed_copies.extend((!is_saved).then_some(number));
            shared.snapshots.end_copy();
        } else {
            shared.snapshots.end(is_saved, self.now().unix.0);
        }
    }
}

/// Serializes a snapshot. Returns `None` if a shard has reclaimed the space that the snapshot pins.
fn write(shared: &Shared, parts: Vec<Gathered>) -> Option<Vec<u8>> {
    if parts.iter().any(|part| part.cut.recall().is_recalled()) {
        return None;
    }
    let libraries = shared.libraries.load().clone();
    let functions: Vec<&[u8]> = libraries.iter().map(|library| &library.source[..]).collect();
    let cuts: Vec<_> = parts.iter().map(|part| part.cut.cut).collect();
    let taken = parts.iter().map(|part| part.cut.taken).max().expect("a node has a core");
    let open = |Gathered { cut, index, .. }| {
        let index = Checkpoint::of_bytes(&index, cut.cut.pool_id).expect("the index is complete");
        Frozen::open(cut, &index).expect("the index matches the cut")
    };
    let mut shards: Vec<Frozen> = parts.into_iter().map(open).collect();
    let has_times = shards.iter().any(Frozen::has_field_times);
    let facts = Facts {
        format: if has_times { Format::Redis } else { Format::Plain },
        redis_version: eagle_node::REDIS_VERSION,
        eagle_version: eagle_node::VERSION,
        taken,
        memory_bytes: 0,
        functions: &functions,
        definitions: &[],
        sizes: &[],
        compresses: true,
        sums: true,
    };
    let mut file = FileWriter::begin(Vec::new(), &facts);
    for frozen in &mut shards {
        frozen.write(&mut file, || ()).expect("writing to a vector cannot fail");
    }
    Some(file.finish(&cuts).expect("writing to a vector cannot fail"))
}
