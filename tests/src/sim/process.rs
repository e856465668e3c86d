//! Simulates the process-wide services that cores use: background jobs and snapshot files.
//!
//! ```text
//!  Actions::jobs  ─▶ some turns ─▶ Event::Done
//!  Actions::snapshot ─▶ all parts, some turns ─▶ File
//! ```

use std::sync::Arc;

use eagle_node::{
    core::{
        event::{CoreActions, CoreEvent},
        jobs::{BackgroundJob, JobTask},
        transaction::snapshot::{SnapshotPart, SnapshotPiece},
    },
    shared::{
        SharedState,
        replication::{acks::AckCounter, replicas::SyncFormats},
    },
};
use eagle_pmem::MappedCheckpoint;
use eagle_shard::{
    FrozenShard, SnapshotCut,
    call::UnixMs,
    rdb::{
        RdbFormat,
        format::{RdbHeader, RdbWriter, ShardCut},
    },
    search::IndexCatalog,
};

use super::SimNode;

/// A completed snapshot.
#[derive(Debug)]
pub struct SnapshotFile {
    /// Its number.
    pub number: u64,
    /// Its bytes.
    pub bytes: Vec<u8>,
}

/// A core's part of the snapshot in progress.
#[derive(Debug)]
struct CollectedPart {
    cut: SnapshotCut,
    index: Vec<u8>,
    is_complete: bool,
}

/// The process around the cores.
#[derive(Debug, Default)]
pub struct SimProcess {
    /// Whether snapshots are written. Otherwise their parts are dropped.
    pub writes_files: bool,
    /// The completed snapshots.
    pub files: Vec<SnapshotFile>,
    /// The snapshot numbers of aborted full syncs.
    pub failed_full_syncs: Vec<u64>,
    /// A snapshot that a rewind waits for, with its number. The group simulator finishes it.
    pub(super) rewind_snapshot: Option<(u64, FrozenSnapshot)>,
    /// The primary that a client has configured, as "host port".
    pub replica_of: String,
    /// Clients' requests for replica acknowledgements.
    pub acks: Vec<Arc<AckCounter>>,
    /// The jobs of incoming slot migrations, each with its core. Another simulator finishes them.
    pub migration_jobs: Vec<(usize, BackgroundJob)>,
    /// Pending jobs, each with its completion turn and its core.
    jobs: Vec<(u64, usize, BackgroundJob)>,
    /// The number of the snapshot in progress, and the parts received.
    number: u64,
    parts: Vec<Option<CollectedPart>>,
    /// The turn in which the file is written, once all parts have arrived.
    due: Option<u64>,
}

impl SimProcess {
    pub(super) fn has_due_job(&self, core: usize, turn: u64) -> bool {
        self.jobs.iter().any(|(due, owner, _)| *owner == core && *due <= turn)
    }

    fn add_part(&mut self, core: usize, cores: usize, part: SnapshotPart) {
        if part.number != self.number {
            (self.number, self.due) = (part.number, None);
            self.parts = (0..cores).map(|_| None).collect();
        }
        // No parts are expected after a snapshot was aborted.
        let Some(entry) = self.parts.get_mut(core) else { return };
        match (part.piece, entry) {
            (SnapshotPiece::Cut(cut, _), entry) => {
                *entry = Some(CollectedPart { cut: *cut, index: Vec::new(), is_complete: false });
            }
            (SnapshotPiece::Index(bytes, is_last), Some(collected)) => {
                collected.index.extend(bytes);
                collected.is_complete = is_last;
            }
            (SnapshotPiece::Index(..), None) => unreachable!("a core sends its cut first"),
        }
    }

    fn is_complete(&self) -> bool {
        let is_complete =
            |part: &Option<CollectedPart>| part.as_ref().is_some_and(|part| part.is_complete);
        !self.parts.is_empty() && self.parts.iter().all(is_complete)
    }
}

impl SimNode {
    /// Collects a core's requests to the process.
    pub(super) fn collect_jobs(&mut self, core: usize, actions: &mut CoreActions) {
        for job in actions.jobs.drain(..) {
            if matches!(job.task, JobTask::ImportSlots { .. } | JobTask::AwaitSlotMigration(_)) {
                self.process.migration_jobs.push((core, job));
                continue;
            }
            let due = self.random_due_turn();
            self.process.jobs.push((due, core, job));
        }
        self.process.acks.append(&mut actions.ack_waits);
        if self.process.writes_files {
            let cores = self.cores.len();
            actions.snapshot.drain(..).for_each(|part| self.process.add_part(core, cores, part));
        }
    }

    /// Completes the jobs and snapshots that are due.
    pub(super) fn poll_process(&mut self) {
        let (turn, now) = (self.turn, self.now());
        for (_, core, BackgroundJob { fan_out, task, .. }) in
            self.process.jobs.extract_if(.., |(due, ..)| *due <= turn).collect::<Vec<_>>()
        {
            let result = self.run_job(&task).map(|()| 0);
            self.cores[core].step(CoreEvent::JobDone { fan_out, result }, now, &mut self.actions);
        }
        if self.process.writes_files {
            self.poll_snapshot();
        }
    }

    /// Reports the result of a job to the command at this core and index.
    pub fn finish_job(&mut self, (core, fan_out): (usize, u32), result: Result<i64, String>) {
        let now = self.now();
        self.cores[core].step(CoreEvent::JobDone { fan_out, result }, now, &mut self.actions);
        self.execute_actions(core);
    }

    /// Runs a job. Jobs that need files or other servers fail.
    fn run_job(&mut self, task: &JobTask) -> Result<(), String> {
        let shared = Arc::clone(self.cores[0].shared());
        match task {
            JobTask::ConfigSet(configure) => shared
                .change_config(|current| configure.apply_to(current))
                .map_err(|error| format!("ERR {error}")),
            JobTask::ReplicaOf { primary, .. } => {
                primary.clone_into(&mut self.process.replica_of);
                shared.change_config(|current| {
                    let mut config = current.clone();
                    primary.clone_into(&mut config.replica.primary);
                    Ok(config)
                })
            }
            JobTask::Offload(job) => {
                job.run();
                Ok(())
            }
            JobTask::ChangeLibraries(change, _) => {
                let after = shared.libraries.load().apply_change(change);
                let after = Arc::new(after.map_err(|line| format!("ERR {line}"))?);
                shared.libraries.update(|_| Ok(after.clone()))
            }
            JobTask::ChangeIndexDefinitions(args) => {
                let (after, _) = shared.index_definitions.load().with_command(args.as_args())?;
                let after = Arc::new(after);
                shared.index_definitions.update(|_| Ok(after.clone()))
            }
            _ => Err("ERR the simulator has no files and no other servers".to_owned()),
        }
    }

    fn poll_snapshot(&mut self) {
        let shared = Arc::clone(self.cores[0].shared());
        let Some(number) = shared.snapshots.in_progress() else { return };
        if shared.snapshots.is_aborted(number) {
            self.process.parts.clear();
            return self.finish_snapshot(&shared, number, None);
        }
        if self.process.number != number || !self.process.is_complete() {
            return;
        }
        let due = match self.process.due {
            Some(due) => due,
            None => self.turn + self.rng.u64(0..200),
        };
        self.process.due = Some(due);
        if due <= self.turn {
            let parts = std::mem::take(&mut self.process.parts).into_iter().flatten().collect();
            let is_rewind = shared.replicas.is_full_sync_snapshot(number)
                && shared.replicas.sync_formats().contains(SyncFormats::REWIND);
            match FrozenSnapshot::open(parts) {
                Some(frozen) if is_rewind => self.process.rewind_snapshot = Some((number, frozen)),
                frozen => {
                    let bytes = frozen.map(|frozen| frozen.serialize(&shared));
                    self.finish_snapshot(&shared, number, bytes);
                }
            }
        }
    }

    /// Finishes a snapshot. `bytes` is `None` if it failed.
    fn finish_snapshot(&mut self, shared: &SharedState, number: u64, bytes: Option<Vec<u8>>) {
        let is_saved = bytes.is_some();
        self.process.files.extend(bytes.map(|bytes| SnapshotFile { number, bytes }));
        if shared.replicas.is_full_sync_snapshot(number) {
            self.process.failed_full_syncs.extend((!is_saved).then_some(number));
            shared.snapshots.end_for_full_sync();
        } else {
            shared.snapshots.end(is_saved, self.now().unix.0);
        }
    }
}

/// All shards as they were at the cut.
#[derive(Debug)]
pub(super) struct FrozenSnapshot {
    pub(super) shards: Vec<FrozenShard>,
    pub(super) positions: Vec<ShardCut>,
    pub(super) taken_at: UnixMs,
    pub(super) catalog: Arc<IndexCatalog>,
}

impl FrozenSnapshot {
    /// Returns `None` if a shard has reclaimed the space that the snapshot pins.
    fn open(parts: Vec<CollectedPart>) -> Option<Self> {
        if parts.iter().any(|part| part.cut.abort_signal().is_recalled()) {
            return None;
        }
        let catalog = Arc::clone(&parts[0].cut.catalog);
        let positions = parts.iter().map(|part| part.cut.log_position).collect();
        let taken_at = parts.iter().map(|part| part.cut.taken_at).max().expect("a node has a core");
        let open = |CollectedPart { cut, index, .. }| {
            let index = MappedCheckpoint::from_bytes(&index, cut.log_position.pool_id)
                .expect("the index is complete");
            FrozenShard::open(cut, &index).expect("the index matches the cut")
        };
        Some(Self { shards: parts.into_iter().map(open).collect(), positions, taken_at, catalog })
    }

    /// An RDB of all keys.
    pub(super) fn serialize(self, shared: &SharedState) -> Vec<u8> {
        let libraries = shared.libraries.load().clone();
        let functions: Vec<&[u8]> = libraries.iter().map(|library| &library.source[..]).collect();
        let has_times = self.shards.iter().any(FrozenShard::has_field_expiries);
        let types: Vec<_> = self.shards.iter().flat_map(FrozenShard::registered_types).collect();
        let facts = RdbHeader {
            format: if has_times { RdbFormat::Redis } else { RdbFormat::Plain },
            target: None,
            types: &types,
            redis_version: eagle_node::REDIS_VERSION,
            eagle_version: eagle_node::VERSION,
            created_at: self.taken_at,
            memory_bytes: 0,
            functions: &functions,
            definitions: &[],
            sizes: &[],
            compresses: true,
            has_checksum: true,
        };
        let mut file = RdbWriter::begin(Vec::new(), &facts);
        for frozen in self.shards {
            frozen.write_and_release(&mut file, || ()).expect("writing to a vector cannot fail");
        }
        file.finish(&self.positions).expect("writing to a vector cannot fail")
    }
}
