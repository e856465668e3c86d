//! Chooses the directory of each shard's pool: the node's directory, or one of `pool-dirs`.
//!
//! A new pool goes to a directory whose device is attached to the NUMA node of its shard's core,
//! round-robin if there are several, and round-robin over all directories if there is none. A pool
//! is found in any of the directories, so `pool-dirs` may be reordered or extended.

use std::path::{Path, PathBuf};

use crate::{config::Config, os::device::Device};

/// A directory in which pools may be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Folder {
    /// Its path.
    pub dir: PathBuf,
    /// Its block device.
    pub device: Device,
}

/// The reason why a directory was chosen for a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// It is the only one.
    Only,
    /// Its device is attached to the NUMA node of the shard's core.
    SameNode,
    /// No device is known to be, so it was chosen round-robin.
    Turn,
}

/// The directories for new pools.
#[must_use]
pub(crate) fn configured(config: &Config) -> Vec<Folder> {
    let dir = Path::new(&config.dir);
    let dirs: Vec<PathBuf> = match config.pool_dirs.as_slice() {
        [] => vec![dir.to_owned()],
        some => some.iter().map(|other| dir.join(other)).collect(),
    };
    dirs.into_iter().map(|dir| Folder { device: Device::of(&dir), dir }).collect()
}

/// Chooses the directory of each shard's new pool, given the NUMA nodes of their cores.
#[must_use]
pub(crate) fn choose(cores: &[Option<usize>], folders: &[Folder]) -> Vec<(usize, Why)> {
    let mut chosen: Vec<(usize, Why)> = Vec::new();
    for node in cores {
        let is_near = |folder: &usize| node.is_some() && folders[*folder].device.node == *node;
        let times = |folder: &usize| chosen.iter().filter(|(other, _)| other == folder).count();
        let near = (0..folders.len()).filter(is_near).min_by_key(times);
        let next = (0..folders.len()).min_by_key(times).unwrap_or(0);
        let why = match near {
            _ if folders.len() == 1 => Why::Only,
            Some(_) => Why::SameNode,
            None => Why::Turn,
        };
        chosen.push((near.unwrap_or(next), why));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folders(nodes: &[Option<usize>]) -> Vec<Folder> {
        let folder = |(nth, node): (usize, &Option<usize>)| Folder {
            dir: PathBuf::from(format!("/{nth}")),
            device: Device { name: String::new(), node: *node },
        };
        nodes.iter().enumerate().map(folder).collect()
    }

    #[test]
    fn a_pool_goes_to_the_node_of_its_core_or_else_where_there_are_few() {
        // A single directory, one per node, two on one node and none on the other, and unknown
        // nodes.
        let cores = [Some(0), Some(1), Some(0), Some(1)];
        let choose = |nodes: &[Option<usize>]| choose(&cores, &folders(nodes));
        assert_eq!(choose(&[Some(1)]), [(0, Why::Only); 4]);
        let near = [(1, Why::SameNode), (0, Why::SameNode), (1, Why::SameNode), (0, Why::SameNode)];
        assert_eq!(choose(&[Some(1), Some(0)]), near);
        let mixed = [(0, Why::SameNode), (1, Why::Turn), (0, Why::SameNode), (1, Why::Turn)];
        assert_eq!(choose(&[Some(0), None]), mixed);
        let two = [(0, Why::SameNode), (1, Why::Turn), (0, Why::SameNode), (1, Why::Turn)];
        assert_eq!(choose(&[Some(0), Some(0)]), two);
        assert_eq!(
            choose(&[None, None]).iter().map(|(folder, _)| *folder).collect::<Vec<_>>(),
            [0, 1, 0, 1]
        );
    }
}
