//! Creates the shards and pools of simulated cores.

use eagle_node::config::Config;
use eagle_pmem::{FORMAT_VERSION_BASE, SlotMap, StageOwner, Superblock};
use eagle_shard::{
    call::UnixMs,
    shard::{Shard, ShardConfig},
};

use super::{STARTED_UNIX_MS, SimParams};
use crate::sim_file::SimFile;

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
