//! The doctor's storage checks: whether the directories for pools (the shards' log files) exist and
//! are writable, which device they are on, and whether that provides the promised durability.

use std::{
    collections::BTreeMap,
    ffi::CString,
    io,
    mem::MaybeUninit,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use eagle_pmem::{PoolFile, PowerProtection, probe_dax, unsafe_shutdown_count};

use super::DoctorFinding;
use crate::{
    config::{Config, PoolMode},
    datadir::{
        contents, pool_dirs, pools, run_record, search_indexes, shutdown_counts::ShutdownCounts,
    },
    file_ops,
    os::{cpus::CpuPlacement, device::BlockDevice, start_error::StartError},
    replication::replica::role_file::preview_role,
    server::preflight::is_writable,
};

const CHECK: &str = "folder";
/// The free space below which a pool soon cannot grow.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// File systems that are not durable or are slow to sync, by their magic number (`statfs(2)`).
const UNSUITABLE_FILE_SYSTEMS: [(i64, &str); 5] = [
    (0x0102_1994, "tmpfs: it is gone with the machine's power"),
    (0x8584_58f6, "ramfs: it is gone with the machine's power"),
    (0x794c_7630, "an overlay, as of a container's own layer: it is gone with the container"),
    (0x6969, "NFS: each commit waits for the network, and locks are the server's"),
    (0x6573_5546, "FUSE: each commit goes through another process"),
];

/// One finding per directory.
pub(super) fn check_directories(
    config: &Config,
    cpus: &CpuPlacement,
    shards: u16,
) -> Vec<DoctorFinding> {
    let dir = config.data_dir();
    let is_dir = file_ops::is_dir(dir);
    if !matches!(is_dir, Ok(true)) {
        let error = is_dir.err().unwrap_or_else(|| io::ErrorKind::NotFound.into());
        return vec![DoctorFinding::from_start_error(
            CHECK,
            &StartError::NoDirectory { dir: dir.to_owned(), error },
        )];
    }
    let dirs: Vec<PathBuf> =
        pool_dirs::configured(config).into_iter().map(|directory| directory.dir).collect();
    let mut findings: Vec<DoctorFinding> =
        dirs.iter().map(|directory| check_directory(config.pool, directory)).collect();
    let writable = dirs.iter().filter(|directory| is_writable(directory));
    findings.extend(writable.flat_map(|directory| super::file_system::probe(directory)));
    if cpus.numa_node_count() > 1 {
        findings.extend(check_numa_distance(&dirs, cpus, shards));
    }
    // A missing directory is reported above.
    let Ok(all_dirs) = pools::all_dirs(config) else { return findings };
    let counts = ShutdownCounts::read(dir, &all_dirs);
    findings
        .extend(counts.as_ref().err().map(|error| DoctorFinding::from_start_error(CHECK, error)));
    findings.extend(counts.ok().and_then(|counts| counts.unsafe_shutdown()).map(|found| {
        DoctorFinding::advice(CHECK, found, "run `eagle-node check`, and `ndctl list -DH`")
    }));
    findings
}

/// What a start would say about the files beside existing pools.
pub(super) fn check_data(config: &Config) -> Vec<DoctorFinding> {
    const CHECK: &str = "data";
    let has_record = file_ops::exists(&config.data_dir().join(run_record::FILE_NAME));
    if !pools::find(config).is_ok_and(|pools| !pools.is_empty() || matches!(has_record, Ok(true))) {
        // A folder that cannot be read has its own finding.
        return Vec::new();
    }
    let mut config = config.clone();
    let plan = preview_role(&mut config)
        .map_err(|error| StartError::Pools(error.to_string()))
        .and_then(|()| contents::preview(&config));
    let plan = match plan {
        Ok(plan) => plan,
        // This is not conclusive, because a running server may be changing the files.
        Err(error) => {
            return vec![DoctorFinding::advice(CHECK, error.to_string(), "run `eagle-node check`")];
        }
    };
    let imported = plan.import.as_ref().and_then(|import| import.path());
    let import = imported
        .map(|path| DoctorFinding::good(CHECK, format!("a start imports '{}'", path.display())));
    let advise = |text| DoctorFinding::advice(CHECK, text, "restore that data, or move it away");
    plan.warnings.into_iter().map(advise).chain(import).collect()
}

/// The bytes that the pools have or can get, if all their directories are on persistent memory.
pub(super) fn pmem_capacity(config: &Config) -> Option<u64> {
    let mut free = BTreeMap::new();
    for directory in pool_dirs::configured(config) {
        pool_dirs::dax_mode(config.pool, &directory.dir).ok()??;
        free.insert(directory.dir.metadata().ok()?.dev(), file_system(&directory.dir).ok()?.1);
    }
    let pools = pools::find(config).unwrap_or_default();
    let files = pools.iter().filter_map(|(_, path)| PoolFile::open_read_only(path).ok());
    Some(files.map(|file| file.allocated_bytes()).chain(free.into_values()).sum())
}

fn check_directory(mode: PoolMode, directory: &Path) -> DoctorFinding {
    let shown = directory.display();
    if matches!(file_ops::is_dir(directory), Ok(false)) {
        let error = io::Error::from(io::ErrorKind::NotFound);
        return DoctorFinding::failure(
            CHECK,
            format!("'{shown}': {error}"),
            "create it, or correct --pool-dirs",
        );
    }
    if !is_writable(directory) {
        return DoctorFinding::from_start_error(
            CHECK,
            &StartError::NotWritable { dir: directory.to_owned() },
        );
    }
    let device = BlockDevice::of(directory);
    let (file_system, free) = match file_system(directory) {
        Ok(known) => known,
        Err(error) => {
            return DoctorFinding::failure(
                CHECK,
                format!("'{shown}': {error}"),
                "see the words of the system",
            );
        }
    };
    if let Some(finding) = check_dax(mode, directory, &device, free) {
        return finding;
    }
    if let Some((_, reason)) =
        UNSUITABLE_FILE_SYSTEMS.iter().find(|(number, _)| *number == file_system)
    {
        return DoctorFinding::advice(
            CHECK,
            format!("'{shown}': {reason} ({} MiB free)", free >> 20),
            "set --dir to a local file system (ext4, xfs), or --pool none",
        );
    }
    if free < FREE_BYTES_MIN {
        let found = format!("'{shown}': {} MiB are free", free >> 20);
        return DoctorFinding::advice(
            CHECK,
            found,
            "free some space, or bound the pools with --pool-size-max",
        );
    }
    if free < search_indexes::bytes_to_save_again(directory) {
        let found = format!("'{shown}': {} MiB are too few to save the search indexes", free >> 20);
        return DoctorFinding::advice(CHECK, found, "free some space, or starts take longer");
    }
    let name = if device.name.is_empty() { "no block device of its own" } else { &device.name };
    DoctorFinding::good(CHECK, format!("'{shown}': on {name}, {} MiB free", free >> 20))
}

/// The finding on DAX (direct access to persistent memory) for a directory with this much free
/// space, if it is conclusive. `probe_dax` returns how stores are made durable there, or
/// `None` without DAX.
fn check_dax(
    mode: PoolMode,
    directory: &Path,
    device: &BlockDevice,
    free: u64,
) -> Option<DoctorFinding> {
    let shown = directory.display();
    match (mode, probe_dax(directory)) {
        (_, Err(error)) => Some(DoctorFinding::failure(
            CHECK,
            format!("'{shown}': no file can be made there: {error}"),
            "mount it for writing",
        )),
        (PoolMode::Dax, Ok(None)) => Some(DoctorFinding::failure(
            CHECK,
            format!("'{shown}': no DAX there, which 'pool dax' insists on"),
            "mount a file system of a pmem device with -o dax=always, or set --pool auto",
        )),
        (PoolMode::Auto, Ok(None)) if device.name.starts_with("pmem") => {
            Some(DoctorFinding::advice(
                CHECK,
                format!("'{shown}': persistent memory ({}) that is used as a disk", device.name),
                "mount it with -o dax=always (ext4, xfs) from a namespace of mode fsdax",
            ))
        }
        (PoolMode::DaxEmulated, _) => Some(DoctorFinding::advice(
            CHECK,
            format!("'{shown}': DAX: {}", PowerProtection::Emulated.guarantee()),
            "set --pool auto, unless this is a trial or a test",
        )),
        (PoolMode::Auto | PoolMode::Dax, Ok(Some(dax))) => {
            let (method, guarantee) = (dax.write_back.name(), dax.protection.guarantee());
            let count =
                unsafe_shutdown_count(directory).map_or("unknown".into(), |it| it.to_string());
            let found = format!(
                "'{shown}': DAX on {} with {method}, unsafe shutdown count {count}: {guarantee}",
                device.name
            );
            if !dax.protection.is_durable() {
                let remedy = "see `ndctl list --regions`, and keep a replica or a backup";
                return Some(DoctorFinding::advice(CHECK, found, remedy));
            }
            (free >= FREE_BYTES_MIN).then(|| DoctorFinding::good(CHECK, found))
        }
        _ => None,
    }
}

/// Checks that each shard has a directory on a device of its own NUMA node, if devices have nodes.
fn check_numa_distance(
    dirs: &[PathBuf],
    cpus: &CpuPlacement,
    shards: u16,
) -> Option<DoctorFinding> {
    let nodes: Vec<Option<usize>> = dirs.iter().map(|dir| BlockDevice::of(dir).numa_node).collect();
    let far = (0..shards).filter(|core| !nodes.contains(&cpus.numa_node_of_core(*core))).count();
    let known = nodes.iter().any(Option::is_some);
    (known && far > 0).then(|| {
        let found =
            format!("shards with no folder on a device of their NUMA node: {far} of {shards}");
        DoctorFinding::advice(
            "distance",
            found,
            "name a folder on a device of each node in --pool-dirs; `eagle-node topology` shows \
             them",
        )
    })
}

/// The magic number of a directory's file system, and its free bytes.
fn file_system(directory: &Path) -> io::Result<(i64, u64)> {
    let path = CString::new(directory.as_os_str().as_bytes())?;
    let mut stats = MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: the path is NUL-terminated, and the output pointer is valid. The struct's fields are
    // integers, for which zero is valid.
    let (code, stats) =
        unsafe { (libc::statfs(path.as_ptr(), stats.as_mut_ptr()), stats.assume_init()) };
    if code != 0 {
        return Err(io::Error::last_os_error());
    }
    let block = u64::try_from(stats.f_bsize).unwrap_or(0);
    Ok((stats.f_type, stats.f_bavail.saturating_mul(block)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tool::doctor::FindingSeverity;

    #[test]
    fn missing_directories_fail_and_tmpfs_is_discouraged() {
        // A missing directory of pool-dirs fails, /dev/shm is not durable, and `pool dax` fails
        // without DAX.
        let missing = check_directory(PoolMode::Auto, Path::new("/nowhere/at/all"));
        assert!(
            missing.verdict == FindingSeverity::Failure
                && missing.found.contains("/nowhere/at/all"),
            "{missing:?}"
        );
        let shm = Path::new("/dev/shm");
        if file_system(shm).is_ok_and(|(number, _)| number == UNSUITABLE_FILE_SYSTEMS[0].0) {
            let found = check_directory(PoolMode::File, shm);
            assert!(
                found.verdict == FindingSeverity::Advice && found.found.contains("tmpfs"),
                "{found:?}"
            );
            assert_eq!(check_directory(PoolMode::Dax, shm).verdict, FindingSeverity::Failure);
        }
    }
}
