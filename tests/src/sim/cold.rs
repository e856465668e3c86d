//! Cold records in a simulated node: every record has to be read from the disk before a command
//! uses it, as with `DEBUG COLD ALL`. Reads end late and in any order, and may fail.

use std::{cell::Cell, collections::HashMap};

use eagle_node::core::{
    Core,
    event::CoreEvent,
    tiering::{DebugColdMode, debug_cold},
};
use eagle_pmem::DiskOp;
use eagle_shard::shard::Shard;

use super::SimNode;

/// The errno of a failed read.
const EIO: i32 = 5;

thread_local! {
    static ARE_NEW_NODES_COLD: Cell<bool> = const { Cell::new(false) };
}

/// Runs a simulation in which every node has cold records. `EAGLE_COLD=1` does that for all tests.
pub fn with_cold_records<T>(simulation: impl FnOnce() -> T) -> T {
    ARE_NEW_NODES_COLD.set(true);
    let result = simulation();
    ARE_NEW_NODES_COLD.set(false);
    result
}

pub(super) fn are_new_nodes_cold() -> bool {
    ARE_NEW_NODES_COLD.get() || std::env::var_os("EAGLE_COLD").is_some()
}

/// An operation in flight.
struct PendingRead {
    core: usize,
    number: u32,
    op: DiskOp,
    due: u64,
}

/// The reads of cold records.
pub(super) struct ColdModel {
    is_on: bool,
    only_core: Option<usize>,
    /// One read in this many fails; 0 for none.
    failure_period: u32,
    has_failures: bool,
    /// Separate, so that a seed gives the same run as long as nothing is cold.
    rng: fastrand::Rng,
    pending: Vec<PendingRead>,
    /// By core: the stalls that the test itself has caused.
    own_stalls: HashMap<usize, u64>,
}

impl ColdModel {
    pub(super) fn from_seed(seed: u64) -> Self {
        let rng = fastrand::Rng::with_seed(seed ^ 0xC01D);
        Self {
            is_on: false,
            only_core: None,
            failure_period: 0,
            has_failures: false,
            rng,
            pending: Vec::new(),
            own_stalls: HashMap::new(),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        self.is_on
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn has_due_read(&self, core: usize, turn: u64) -> bool {
        self.pending.iter().any(|read| read.core == core && read.due <= turn)
    }
}

impl SimNode {
    /// Keeps all records cold from now on, also after a crash. A read that blocks a core fails the
    /// test.
    pub fn enable_cold_records(&mut self) {
        self.cold.is_on = true;
        self.cores.iter_mut().for_each(|core| debug_cold(core, DebugColdMode::All));
    }

    /// The same for one shard, until a crash.
    pub fn enable_cold_records_on(&mut self, core: usize) {
        (self.cold.is_on, self.cold.only_core) = (true, Some(core));
        debug_cold(&mut self.cores[core], DebugColdMode::All);
    }

    /// Verifies the records and accounting of all shards, which reads the cold records too.
    ///
    /// # Errors
    /// The first inconsistency.
    pub fn check_shards(&mut self) -> Result<(), String> {
        let results = self.inspect_shards(|shard| shard.check().map_err(|error| error.to_string()));
        results.into_iter().collect()
    }

    /// Calls a function with each shard. It may read cold records directly.
    pub(super) fn inspect_shards<T>(&mut self, inspect: impl Fn(&mut Shard) -> T) -> Vec<T> {
        let mut results = Vec::new();
        for (index, shard) in self.cores.iter_mut().map(Core::shard_mut).enumerate() {
            let before = shard.cold_stats().stalls;
            results.push(inspect(shard));
            *self.cold.own_stalls.entry(index).or_default() += shard.cold_stats().stalls - before;
        }
        results
    }

    /// Lets one read in `period` fail, or none for 0.
    pub fn fail_cold_reads(&mut self, period: u32) {
        self.cold.failure_period = period;
        self.cold.has_failures |= period > 0;
    }

    pub(super) fn start_cold_read(&mut self, core: usize, (number, op): (u32, DiskOp)) {
        let due = self.turn + self.cold.rng.u64(0..=2 * self.params.delay_max);
        self.cold.pending.push(PendingRead { core, number, op, due });
    }

    /// Completes a core's reads that are due, with the durable contents of its file.
    pub(super) fn complete_cold_reads(&mut self, core: usize) {
        let (turn, now, cold) = (self.turn, self.now(), &mut self.cold);
        for read in cold.pending.extract_if(.., |read| read.core == core && read.due <= turn) {
            let result = match &read.op {
                DiskOp::Read(_)
                    if cold.failure_period > 0 && cold.rng.u32(..cold.failure_period) == 0 =>
                {
                    Err(EIO)
                }
                DiskOp::Read(range) => Ok(self.files[core].durable(range)),
                // The shard's memory does not map the file here, so a load would undo the damage.
                DiskOp::Load(range)
                    if self.has_bit_flips
                        && self.files[core].durable(range)
                            != self.cores[core].shard().pool_bytes(range.clone()) =>
                {
                    Err(EIO)
                }
                DiskOp::Load(_) | DiskOp::DropCache(_) => Ok(&[][..]),
            };
            let event = CoreEvent::DiskOpDone { number: read.number, result };
            self.cores[core].step(event, now, &mut self.actions);
        }
        if cold.is_on && cold.only_core.is_none_or(|only| only == core) {
            // Only the pins of the waiting requests keep anything in the cache.
            if cold.rng.u8(..4) == 0 {
                self.cores[core].shard_mut().treat_all_as_cold();
            }
            let stats = self.cores[core].shard().cold_stats();
            let may_fail = cold.has_failures || self.has_bit_flips;
            assert!(
                stats.stalls == cold.own_stalls.get(&core).copied().unwrap_or(0),
                "seed {}: core {core} has waited for the disk",
                self.params.seed
            );
            assert!(stats.read_errors == 0 || may_fail, "seed {}: a read failed", self.params.seed);
        }
    }
}
