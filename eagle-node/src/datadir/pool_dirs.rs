//! Chooses the directory of each shard's pool (its log file): the node's directory, or one of
//! `pool-dirs`.
//!
//! A new pool goes to a directory whose device is attached to the NUMA node of its shard's core
//! (thread), round-robin if there are several, and round-robin over all directories if there is
//! none. A pool is found in any of the directories, so `pool-dirs` may be reordered or extended.

use std::{
    io,
    path::{Path, PathBuf},
};

use eagle_pmem::DaxMode;

use crate::{
    config::{Config, PoolMode},
    file_ops,
    os::device::BlockDevice,
};

/// A directory in which pools may be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PoolDir {
    /// Its path.
    pub dir: PathBuf,
    /// Its block device.
    pub device: BlockDevice,
}

/// The reason why a directory was chosen for a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirChoice {
    /// It is the only one.
    Only,
    /// Its device is attached to the NUMA node of the shard's core.
    SameNumaNode,
    /// No device is known to be on that NUMA node, so it was chosen round-robin.
    RoundRobin,
}

/// The directories for new pools.
#[must_use]
pub(crate) fn configured(config: &Config) -> Vec<PoolDir> {
    let dir = config.data_dir();
    let dirs: Vec<PathBuf> = match config.pool_dirs.as_slice() {
        [] => vec![dir.to_owned()],
        listed => listed.iter().map(|other| dir.join(other)).collect(),
    };
    dirs.into_iter().map(|dir| PoolDir { device: BlockDevice::of(&dir), dir }).collect()
}

/// Chooses the directory of each shard's new pool, given the NUMA nodes of their cores.
#[must_use]
pub(crate) fn choose(
    numa_nodes: &[Option<usize>],
    pool_dirs: &[PoolDir],
) -> Vec<(usize, DirChoice)> {
    let mut chosen: Vec<(usize, DirChoice)> = Vec::new();
    for node in numa_nodes {
        let is_near =
            |pool_dir: &usize| node.is_some() && pool_dirs[*pool_dir].device.numa_node == *node;
        let uses = |pool_dir: &usize| chosen.iter().filter(|(other, _)| other == pool_dir).count();
        let near = (0..pool_dirs.len()).filter(is_near).min_by_key(uses);
        let next = (0..pool_dirs.len()).min_by_key(uses).unwrap_or(0);
        let reason = match near {
            _ if pool_dirs.len() == 1 => DirChoice::Only,
            Some(_) => DirChoice::SameNumaNode,
            None => DirChoice::RoundRobin,
        };
        chosen.push((near.unwrap_or(next), reason));
    }
    chosen
}

/// How pools in a directory use persistent memory in this mode. `None` if they do not.
pub(crate) fn dax_mode(mode: PoolMode, dir: &Path) -> io::Result<Option<DaxMode>> {
    match mode {
        PoolMode::None | PoolMode::File => Ok(None),
        PoolMode::Auto | PoolMode::Dax => file_ops::retry(|| eagle_pmem::probe_dax(dir)),
        PoolMode::DaxEmulated => Ok(Some(DaxMode::emulated())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_dirs(nodes: &[Option<usize>]) -> Vec<PoolDir> {
        let pool_dir = |(nth, node): (usize, &Option<usize>)| PoolDir {
            dir: PathBuf::from(format!("/{nth}")),
            device: BlockDevice { name: String::new(), numa_node: *node },
        };
        nodes.iter().enumerate().map(pool_dir).collect()
    }

    #[test]
    fn a_pool_goes_to_its_numa_node_or_the_least_used_directory() {
        // A single directory, one per node, two on one node and none on the other, and unknown
        // nodes.
        let cores = [Some(0), Some(1), Some(0), Some(1)];
        let choose = |nodes: &[Option<usize>]| choose(&cores, &pool_dirs(nodes));
        assert_eq!(choose(&[Some(1)]), [(0, DirChoice::Only); 4]);
        let near = [
            (1, DirChoice::SameNumaNode),
            (0, DirChoice::SameNumaNode),
            (1, DirChoice::SameNumaNode),
            (0, DirChoice::SameNumaNode),
        ];
        assert_eq!(choose(&[Some(1), Some(0)]), near);
        let mixed = [
            (0, DirChoice::SameNumaNode),
            (1, DirChoice::RoundRobin),
            (0, DirChoice::SameNumaNode),
            (1, DirChoice::RoundRobin),
        ];
        assert_eq!(choose(&[Some(0), None]), mixed);
        let two = [
            (0, DirChoice::SameNumaNode),
            (1, DirChoice::RoundRobin),
            (0, DirChoice::SameNumaNode),
            (1, DirChoice::RoundRobin),
        ];
        assert_eq!(choose(&[Some(0), Some(0)]), two);
        assert_eq!(
            choose(&[None, None]).iter().map(|(pool_dir, _)| *pool_dir).collect::<Vec<_>>(),
            [0, 1, 0, 1]
        );
    }
}
