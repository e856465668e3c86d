//! `eagle-node topology`: describes which of this machine's resources a node with this
//! configuration would use, and why.
//!
//! It makes the same decisions as a start, in the same order, and changes nothing: it takes no
//! lock, and only opens pools (the shards' log files) to read their superblocks (headers). A *core*
//! is the thread that serves one shard.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
};

use eagle_pmem::{PoolFile, PowerProtection, probe_dax};

use crate::{
    config::{Config, PoolMode},
    datadir::{
        pool_dirs::{self, DirChoice},
        pools,
    },
    log::pluralize,
    os::{
        cpus::{self, CpuPlacement},
        device::BlockDevice,
        start_error::StartError,
    },
    server::{preflight, resource_plan::DefaultShards},
};

/// Returns the description.
///
/// # Errors
/// The configured directories cannot be read.
pub(super) fn describe(config: &Config) -> Result<String, StartError> {
    let config = &mut config.clone();
    preflight::drop_unwanted_pools(config);
    let mut cpus = CpuPlacement::of_this_process(config);
    let found = if config.pool == PoolMode::None { Vec::new() } else { pools::find(config)? };
    let (shards, reason) = shards(config, &cpus, &found);
    cpus.place_cores(config, shards);
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = writeln!(
        text,
        "machine: this process may use {} on {} of {}",
        pluralize(cpus.count(), "CPU"),
        pluralize(cpus.physical_cores(), "physical core"),
        pluralize(cpus.numa_node_count(), "NUMA node")
    );
    if let Some(quota) = cpus::cpu_quota() {
        let _ = writeln!(text, "quota:   its control group grants the time of {quota:.1} CPUs");
    }
    let _ = writeln!(text, "shards:  {shards}, {reason}");
    let nodes: Vec<Option<usize>> = (0..shards).map(|core| cpus.numa_node_of_core(core)).collect();
    let pool_dirs = pool_dirs::configured(config);
    let chosen = pool_dirs::choose(&nodes, &pool_dirs);
    for (core, (dir_index, reason)) in (0..shards).zip(chosen) {
        let node = nodes[usize::from(core)];
        let cpu = cpus.pinned_cpu(core).map(|cpu| cpu.0.to_string());
        let cpu = cpu.as_deref().unwrap_or("chosen by the kernel");
        let _ = writeln!(text, "core {core}:  CPU {cpu}, {}", node_name(node));
        let _ = match (config.pool, found.iter().find(|(shard, _)| *shard == core)) {
            (PoolMode::None, _) => writeln!(text, "         no pool ('pool none')"),
            (_, Some((_, path))) => describe_pool(&mut text, config, path, node, "it is there"),
            (_, None) => {
                let path = pool_dirs[dir_index].dir.join(pools::pool_file_name(core));
                let reason = match reason {
                    DirChoice::Only => "to be made in the only folder",
                    DirChoice::SameNumaNode => {
                        "to be made in a folder whose device is on the shard's node"
                    }
                    DirChoice::RoundRobin => {
                        "to be made in the folder whose turn it is, none being known to be on the \
                         shard's node"
                    }
                };
                describe_pool(&mut text, config, &path, node, reason)
            }
        };
    }
    Ok(text)
}

fn shards(config: &Config, cpus: &CpuPlacement, found: &[(u16, PathBuf)]) -> (u16, String) {
    let in_pools = found
        .first()
        .and_then(|(_, path)| PoolFile::open(path).ok())
        .map(|file| file.superblock().shards);
    match (in_pools, config.shards) {
        (Some(shards), configured) if configured == 0 || configured == shards => {
            (shards, "as in the existing pools".to_owned())
        }
        (Some(shards), configured) => (
            configured,
            format!(
                "as 'shards' says; a start first moves the keys of {}",
                pluralize(shards, "shard")
            ),
        ),
        (None, 0) => {
            let DefaultShards { count, reason } = DefaultShards::for_this_system(config, cpus);
            (count, reason.to_owned())
        }
        (None, configured) => (configured, "as 'shards' says".to_owned()),
    }
}

fn describe_pool(
    text: &mut String,
    config: &Config,
    path: &Path,
    core: Option<usize>,
    reason: &str,
) -> std::fmt::Result {
    let dir = path.parent().unwrap_or(Path::new("."));
    let device = BlockDevice::of(dir);
    let name = if device.name.is_empty() { "no block device" } else { &device.name };
    let far = if device.numa_node.is_some() && core.is_some() && device.numa_node != core {
        " (not the shard's)"
    } else {
        ""
    };
    writeln!(text, "         pool {}: {reason}", path.display())?;
    writeln!(
        text,
        "         on {name}, {}{far}; {}",
        node_name(device.numa_node),
        describe_durability(config.pool, dir)
    )
}

fn describe_durability(mode: PoolMode, dir: &Path) -> String {
    // The probe returns how stores are made durable with DAX (direct access to persistent memory),
    // or `None` without it.
    match (mode, probe_dax(dir)) {
        (PoolMode::File, _) => "an ordinary file, as 'pool file' says".to_owned(),
        (PoolMode::DaxEmulated, _) => format!("DAX: {}", PowerProtection::Emulated.guarantee()),
        (_, Ok(Some(dax))) => {
            format!("DAX with {}: {}", dax.write_back.name(), dax.protection.guarantee())
        }
        (PoolMode::Dax, Ok(None)) => "no DAX there, so that 'pool dax' is refused".to_owned(),
        (_, Ok(None)) => "an ordinary file, as there is no DAX".to_owned(),
        (_, Err(error)) => format!("no file can be made there: {error}"),
    }
}

fn node_name(node: Option<usize>) -> String {
    node.map_or_else(|| "NUMA node not known".to_owned(), |node| format!("NUMA node {node}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_is_described_and_nothing_is_changed() {
        // Two shards in an empty directory, which is still empty afterwards.
        let dir = std::env::temp_dir().join(format!("eagle-topology-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let config = Config {
            working_dir: dir.display().to_string(),
            shards: 2,
            pool: PoolMode::File,
            ..Config::default()
        };
        let text = describe(&config).unwrap();
        for part in [
            "shards:  2, as 'shards' says",
            "core 1:  CPU ",
            "shard-01.pool: to be made in the only folder",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(text.contains("an ordinary file, as 'pool file' says"), "{text}");
        assert!(describe(&Config { pool: PoolMode::None, ..config }).unwrap().contains("no pool"));
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
        std::fs::remove_dir(&dir).unwrap();
    }
}
