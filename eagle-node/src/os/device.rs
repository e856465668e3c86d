//! The block device that holds a directory, according to sysfs: its name and its NUMA node.
//!
//! From: the kernel's `Documentation/ABI/stable/sysfs-devices-node` and `sysfs-bus-pci`. Persistent
//! memory regions have the same attribute.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

/// The block device of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockDevice {
    /// The kernel's name for it. Empty if there is no block device (tmpfs, overlays, network file
    /// systems).
    pub name: String,
    /// The NUMA node that it is attached to, if any.
    pub numa_node: Option<usize>,
}

impl BlockDevice {
    /// The device of a directory or file. It has no name if it cannot be determined.
    #[must_use]
    pub fn of(path: &Path) -> Self {
        fs::metadata(path).map_or_else(
            |_| Self::default(),
            |metadata| Self::of_number(Path::new("/sys"), metadata.dev()),
        )
    }

    fn of_number(sysfs: &Path, device: u64) -> Self {
        let number = format!("{}:{}", libc::major(device), libc::minor(device));
        let Ok(path) = fs::canonicalize(sysfs.join("dev/block").join(number)) else {
            return Self::default();
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // A partition inherits the node of its disk, and a disk that of its controller.
        let node = path.ancestors().find_map(|ancestor| {
            let text = fs::read_to_string(ancestor.join("numa_node"))
                .or_else(|_| fs::read_to_string(ancestor.join("device/numa_node")));
            text.ok()?.trim().parse::<i64>().ok()
        });
        // Negative if the kernel does not know, or there is only one node.
        Self { name, numa_node: node.and_then(|node| usize::try_from(node).ok()) }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_partition_has_the_numa_node_of_its_disk() {
        // A partition of a disk on node 1, a disk without a known node, and something that is not a
        // block device.
        let sysfs = std::env::temp_dir().join(format!("eagle-device-{}", std::process::id()));
        let part = sysfs.join("devices/pci0/nvme0/nvme0n1/nvme0n1p2");
        let lone = sysfs.join("devices/virtual/block/loop0");
        for directory in [&part, &lone, &sysfs.join("dev/block")] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(sysfs.join("devices/pci0/nvme0/numa_node"), "1\n").unwrap();
        fs::write(sysfs.join("devices/virtual/numa_node"), "-1\n").unwrap();
        symlink(&part, sysfs.join("dev/block/259:2")).unwrap();
        symlink(&lone, sysfs.join("dev/block/7:0")).unwrap();
        let found = |major, minor| BlockDevice::of_number(&sysfs, libc::makedev(major, minor));
        assert_eq!(found(259, 2), BlockDevice { name: "nvme0n1p2".to_owned(), numa_node: Some(1) });
        assert_eq!(found(7, 0), BlockDevice { name: "loop0".to_owned(), numa_node: None });
        assert_eq!(found(0, 40), BlockDevice::default());
        fs::remove_dir_all(&sysfs).unwrap();
    }
}
