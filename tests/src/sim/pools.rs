//! Creates the shards and pools of simulated cores.

use eagle_node::config::Config;
use eagle_pmem::{FORMAT_VERSION_BASE, SimulatedPmem, SlotMap, StageOwner, Superblock};
use eagle_shard::{
    call::UnixMs,
    shard::{Shard, ShardConfig},
};

use super::{RECOVERY_TURNS_MAX, RewindFiles, STARTED_UNIX_MS, SimNode, SimParams};
use crate::sim_file::SimFile;

impl SimNode {
    /// Creates an empty node whose first `pmem_shards` are on persistent memory. `new_pmem` creates
    /// that of a shard from its first contents. The crash images of the node do not apply to it.
    ///
    /// # Panics
    /// If a small shard cannot be allocated.
    #[must_use]
    pub fn on_pmem(
        params: SimParams,
        config: Config,
        pmem_shards: u16,
        new_pmem: &mut dyn FnMut(Vec<u8>) -> Box<dyn SimulatedPmem>,
    ) -> Self {
        let shard = |index| {
            let config = shard_config(&params, &config, index);
            let image = superblocks(&config);
            if index >= pmem_shards {
                let mut file = SimFile::new(image);
                return (new_pool(&config, &mut file), file);
            }
            let shard =
                Shard::with_simulated(&config, &image, new_pmem(image.clone()), None, false);
            (shard.expect("a small shard fits"), SimFile::new(image))
        };
        let shards = (0..params.cores).map(shard).collect();
        // The scrub would compare the pool with a simulated file.
        let config = Config { scrub_mb_per_second: 0, ..config };
        Self::with_shards(params, config, shards, RewindFiles::default()).opened()
    }

    /// The image of a core's pool after a power loss that keeps nothing unsynced.
    #[must_use]
    pub fn durable_image(&self, core: usize) -> Vec<u8> {
        self.files[core].durable_contents()
    }

    /// Runs the node until it has opened its pools.
    ///
    /// # Panics
    /// If it does not open them.
    #[must_use]
    pub fn opened(mut self) -> Self {
        let is_open = |sim: &Self| sim.cores.iter().all(|core| !core.engine.is_recovering());
        assert!(self.run_until(RECOVERY_TURNS_MAX, is_open), "{:?}", self.fatal_error);
        self
    }
}

/// Both copies of a new pool's superblock.
pub(super) fn superblocks(config: &ShardConfig) -> Vec<u8> {
    let superblock = Superblock {
        version: FORMAT_VERSION_BASE,
        generation: 0,
        pool_id: config.pool_id,
        shard: config.index,
        shards: config.shard_count,
        slot_map: SlotMap::Modulo,
        extent_bytes: config.extent_size,
        hash_seed: config.seed,
        boot_id: [1; 16],
        set_version: 0,
        file_bytes_min: 0,
        stable_epoch: 0,
        colocation_patterns_id: 0,
    };
    [superblock.to_bytes(), Superblock { generation: 1, ..superblock }.to_bytes()].concat()
}

/// Creates a shard on an empty file, ready to serve.
pub(super) fn new_pool(config: &ShardConfig, file: &mut SimFile) -> Shard {
    let mut shard =
        Shard::with_image(config, &file.contents(), None, false).expect("a small shard fits");
    while shard.load_progress().is_some() {
        shard.continue_loading(UnixMs(STARTED_UNIX_MS), 1).expect("an empty pool loads");
        let commit = shard.commit();
        let (position, ranges) = (commit.position, commit.ranges.to_vec());
        for range in ranges {
            file.write_now(&range, shard.pool_bytes(range.clone()));
        }
        shard.on_written(position);
        let marker = shard.begin_sync();
        file.start_sync();
        file.end_sync();
        shard.end_sync(marker);
    }
    shard
}

pub(super) fn stage_owner(shard: &Shard) -> StageOwner {
    StageOwner { pool_id: shard.config().pool_id, boot_id: [1; 16] }
}

/// The shard configuration of a simulated core.
pub(super) fn shard_config(params: &SimParams, config: &Config, index: u16) -> ShardConfig {
    // With a limit, an extent holds a chunk of a long string, as in a server.
    let extent_size = if config.pool_size_max == 0 { 1 << 16 } else { 1 << 18 };
    ShardConfig {
        huge_pages: true,
        index,
        shard_count: params.cores,
        extent_size,
        capacity_max: 1 << 30,
        is_memory_only: !params.is_durable,
        string_len_max: usize::try_from(config.proto_max_bulk_len).unwrap_or(usize::MAX),
        ..ShardConfig::default()
    }
}
