//! Reads from sysfs what protects a file's persistent memory at a power failure, and how often that
//! protection has failed.
//!
//! ```text
//!  ndbus0/region0/namespace0.0/block/pmem0   the block device
//!  ndbus0/region0/persistence_domain         what the platform flushes when power fails
//!  ndbus0/region0/mapping0, ...              "nmem0,...": the modules that it is interleaved over
//!  ndbus0/nmem0/nfit/dirty_shutdown          how often that module could not save its data
//!  dm-0/slaves/pmem0, ...                    the parts of a device-mapper volume
//! ```
//!
//! The kernel's `libnvdimm` and `nfit` drivers provide these files.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// What the platform saves when power fails. Later variants save more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PowerProtection {
    /// Nothing: the persistent memory is emulated in the page cache.
    Emulated,
    /// The region reports no persistence domain, like DRAM that `memmap=` has reserved.
    Unknown,
    /// The stores that have left the CPU caches (ADR).
    MemoryController,
    /// All stores (eADR).
    CpuCache,
}

impl PowerProtection {
    /// The name of the persistence domain, as in `ndctl list --regions`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Emulated => "none",
            Self::Unknown => "unknown",
            Self::MemoryController => "memory_controller",
            Self::CpuCache => "cpu_cache",
        }
    }

    /// Whether commits are guaranteed to survive a power failure.
    pub fn is_durable(self) -> bool {
        self >= Self::MemoryController
    }

    /// What that means for the data, as a clause for an operator.
    pub const fn guarantee(self) -> &'static str {
        match self {
            Self::Emulated => "it is emulated, so the data does not survive a power failure",
            Self::Unknown => {
                "it reports no persistence domain, so the data may not survive a power failure"
            }
            Self::MemoryController | Self::CpuCache => "every commit is durable at once",
        }
    }
}

/// The weakest protection of the regions that may hold this file.
pub(super) fn protection_of(file: &File) -> PowerProtection {
    file.metadata().map_or(PowerProtection::Unknown, |file| protection(&device_dir(file.dev())))
}

/// The sum of the unsafe shutdown counts of the modules that may hold this file or directory. It
/// changes when one of them may have lost flushed stores. `None` if none reports a count.
pub fn unsafe_shutdown_count(path: &Path) -> Option<u64> {
    shutdown_count(&device_dir(path.metadata().ok()?.dev()))
}

fn device_dir(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device)).into()
}

fn protection(device: &Path) -> PowerProtection {
    let of_region = |region: &PathBuf| match fs::read_to_string(region.join("persistence_domain"))
        .unwrap_or_default()
        .trim()
    {
        "cpu_cache" => PowerProtection::CpuCache,
        "memory_controller" => PowerProtection::MemoryController,
        _ => PowerProtection::Unknown,
    };
    regions(device).iter().map(of_region).min().unwrap_or(PowerProtection::Unknown)
}

fn shutdown_count(device: &Path) -> Option<u64> {
    let mut counts = Vec::new();
    for region in regions(device) {
        let mapping = |nth: u32| fs::read_to_string(region.join(format!("mapping{nth}"))).ok();
        counts.extend((0..).map_while(mapping).filter_map(|mapping| {
            let module = region.with_file_name(mapping.split(',').next()?);
            fs::read_to_string(module.join("nfit/dirty_shutdown")).ok()?.trim().parse::<u64>().ok()
        }));
    }
    counts.into_iter().reduce(u64::wrapping_add)
}

/// The directories of a block device's regions.
fn regions(device: &Path) -> Vec<PathBuf> {
    let Ok(device) = fs::canonicalize(device) else { return Vec::new() };
    let is_region = |path: &&Path| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("region"))
    };
    if let Some(region) = device.ancestors().find(is_region) {
        return vec![region.to_owned()];
    }
    let parts = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    parts.flat_map(|part| regions(&part.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_device_has_the_weakest_domain_and_all_counts_of_its_regions() {
        // Covers partitions in three kinds of regions, a volume over two of them, and a disk.
        use PowerProtection::{CpuCache, MemoryController, Unknown};
        let bus = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(bus.path().join(path).parent().unwrap()).unwrap();
            fs::write(bus.path().join(path), text).unwrap();
        };
        let partition = |nth: usize| format!("region{nth}/namespace/block/pmem/pmemp1");
        for (nth, domain) in ["cpu_cache\n", "memory_controller\n", "\n"].iter().enumerate() {
            write(&format!("{}/dev", partition(nth)), "");
            write(&format!("region{nth}/persistence_domain"), domain);
            write(&format!("region{}/mapping{}", nth / 2, nth % 2), &format!("nmem{nth},0,64,0\n"));
            write(&format!("nmem{nth}/nfit/dirty_shutdown"), &format!("{}\n", 1 << nth));
        }
        write("sda/dev", "");
        let parts = bus.path().join("dm-0/slaves");
        fs::create_dir_all(&parts).unwrap();
        for nth in 0..2 {
            symlink(bus.path().join(partition(nth)), parts.join(nth.to_string())).unwrap();
        }
        let found = |device: &str| {
            (protection(&bus.path().join(device)), shutdown_count(&bus.path().join(device)))
        };
        assert_eq!(found(&partition(0)), (CpuCache, Some(3)));
        assert_eq!(found(&partition(1)), (MemoryController, Some(4)));
        assert_eq!(found("dm-0"), (MemoryController, Some(7)));
        assert_eq!([&partition(2), "sda", "missing"].map(found), [(Unknown, None); 3]);
    }
}
