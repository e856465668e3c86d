//! `eagle-node check --dir DIR [--json] [--DIRECTIVE VALUE...]`: reads a directory as a start with
//! those directives would (`datadir::contents`), and reports the state of its pools (the
//! shards' log files), or of the file that would be imported.
//!
//! Nothing is written, and no server may use the directory meanwhile. The exit code is the worst
//! result:
//!
//! | code | meaning |
//! | --- | --- |
//! | 0 | sound: a server loads the data |
//! | 1 | a pool is damaged and needs `accept-damage yes`, or its checkpoint is damaged and is ignored |
//! | 2 | a start refuses the directory for another reason, or finds no data in it |
//!
//! The whole pool is read, as if there were no checkpoint (the saved copy of its index). An
//! existing checkpoint is *sound* if all its checksums match, and the pool has the same keys and
//! values when opened with it as without.
//!
//! A pool starts with two copies of its header, the *superblock*. The rest is *extents*, the log's
//! units of allocation; one is *sealed* once it takes no more records. A record is *dead* once it
//! is replaced or deleted, and *torn* if recovery drops it from the incomplete end of the log.

use std::{
    fmt::Write as _,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use eagle_pmem::{
    ExtentKind, MappedCheckpoint, PoolError, PoolFile, RecordKind, RecoveryReport,
    SUPERBLOCK_BYTES, Superblock, SuperblockError, stage,
};
use eagle_shard::{
    DataDigest, ReplayError,
    call::{DbId, UnixMs},
    checkpoint_database_count,
    shard::{Shard, ShardConfig},
};
use serde::Serialize;

use super::{ToolResult, arguments::DirectiveArgs, print_diagnostic};
use crate::{
    cluster::{failover::position_file, verify_state_file},
    config::{Config, PoolMode},
    datadir::{
        checkpoint_file,
        contents::{StartupPlan, preview},
        pools::{self, checkpoint_path, lock_shared},
        search_indexes::index_path,
        transactions::{UnresolvedTransactions, load, read_only_config},
    },
    file_ops,
    os::start_error::StartError,
    replication::replica::role_file::preview_role,
};

#[derive(clap::Args)]
pub(super) struct CheckArgs {
    /// The data directory. It overrides a later --dir among the server's arguments.
    #[arg(long, required = true, value_hint = clap::ValueHint::DirPath)]
    dir: Vec<String>,
    /// Prints JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    directives: DirectiveArgs,
}

/// A pool's condition. The value is the exit code.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
enum PoolCondition {
    #[default]
    Sound = 0,
    Damaged = 1,
    Unreadable = 2,
}

/// The report for a directory.
#[derive(Default, Serialize)]
struct CheckReport {
    condition: PoolCondition,
    /// Why a start refuses the directory, or finds no data.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The file that a start imports.
    #[serde(skip_serializing_if = "Option::is_none")]
    import: Option<String>,
    /// The warnings of a start.
    warnings: Vec<String>,
    pools: Vec<PoolCheckReport>,
}

/// The report for a pool.
#[derive(Serialize)]
struct PoolCheckReport {
    path: String,
    condition: PoolCondition,
    /// Why it cannot be read or opened.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(flatten)]
    contents: Option<PoolContents>,
}

/// The state of a pool's checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum CheckpointState {
    /// There is none.
    None,
    /// A start uses it, and gets the right data.
    Sound,
    /// It is corrupt, so a start reads the whole pool instead.
    Damaged,
    /// It is intact, but yields other keys or values than the pool has.
    Wrong,
}

#[derive(Serialize)]
struct PoolContents {
    generation: u64,
    pool_id: String,
    shard: u16,
    shards: u16,
    extent_bytes: u64,
    pool_bytes: u64,
    /// The number of corrupt copies of the superblock.
    superblocks_damaged: u32,
    extents: ExtentStats,
    records: RecordStats,
    keys: u64,
    keys_lost: u64,
    checkpoint: CheckpointState,
    /// The saved search indexes. Those of another pool or release count as none.
    search_indexes: CheckpointState,
    /// Bytes that a killed process has left in the stage file, which buffers commits for the pool.
    /// The next start writes them first. The other numbers exclude them.
    staged_bytes: u64,
    damage: Vec<DamagedBytes>,
}

#[derive(Serialize)]
struct ExtentStats {
    all: u64,
    used: u64,
    unsealed: u64,
    freed: u64,
    kinds: Vec<KindCount>,
}

#[derive(Serialize)]
struct RecordStats {
    all: u64,
    bytes: u64,
    bytes_live: u64,
    bytes_dead: u64,
    bytes_torn: u64,
    kinds: Vec<KindCount>,
}

/// The count for one kind.
#[derive(Serialize)]
struct KindCount {
    kind: String,
    count: u64,
}

/// Damaged bytes.
#[derive(Serialize)]
struct DamagedBytes {
    byte: u64,
    bytes: u64,
    extent: u32,
    what: &'static str,
}

/// Why a pool cannot be checked.
#[derive(Debug, thiserror::Error)]
enum PoolCheckError {
    #[error("cannot be read: {0}")]
    Unreadable(io::Error),
    #[error(transparent)]
    Pool(#[from] PoolError),
}

pub(super) fn run(CheckArgs { dir, json, mut directives }: CheckArgs) -> ToolResult {
    directives.words.push(format!("--dir={}", dir[0]));
    // The environment describes the server of this machine, not the directory.
    let mut config = Config::from_args(&directives.words, &[])?.config;
    let mut report = CheckReport::default();
    if let Err(error) = check(&mut config, &mut report) {
        (report.condition, report.error) = (PoolCondition::Unreadable, Some(error.to_string()));
    }
    if let (Some(error), false) = (&report.error, json) {
        print_diagnostic(error);
    }
    Ok((if json { to_json(&report) } else { to_text(&report) }, report.condition as u8))
}

fn check(config: &mut Config, report: &mut CheckReport) -> Result<(), StartError> {
    let dirs = pools::all_dirs(config)?;
    let _locks = dirs.iter().map(|dir| lock_shared(dir)).collect::<Result<Vec<_>, _>>()?;
    let found = if config.pool == PoolMode::None { Vec::new() } else { pools::find(config)? };
    let paths: Vec<PathBuf> = found.into_iter().map(|(_, path)| path).collect();
    // Multi-shard transactions that may not be durable on all of their shards are resolved as at a
    // start. A pool that cannot be opened is reported below.
    let mut transactions = UnresolvedTransactions::scan(&paths).unwrap_or_default();
    report.pools = paths.iter().map(|path| check_pool(path, &mut transactions)).collect();
    report.condition = report.pools.iter().map(|pool| pool.condition).max().unwrap_or_default();

    preview_role(config).map_err(|error| StartError::Pools(error.to_string()))?;
    let StartupPlan { import, warnings, .. } = preview(config)?;
    report.warnings = warnings;
    let dir = config.data_dir();
    // A standalone server ignores the file of that name which a Redis Cluster has left.
    let is_member = config.cluster.has_control_plane()
        || pools::on_file(&dir.join(position_file::FILE_NAME), file_ops::exists)?;
    let state_file = dir.join(&config.cluster.file);
    if is_member && pools::on_file(&state_file, file_ops::exists)? {
        verify_state_file(&state_file).map_err(|error| pools::file_error(&state_file, &error))?;
    }
    if let Some(import) = &import {
        import.verify(config).map_err(|error| StartError::Pools(error.to_string()))?;
        report.import = import.path().map(|path| path.display().to_string());
    }
    if report.import.is_none() && (paths.is_empty() || import.is_some()) {
        return Err(StartError::Pools(format!(
            "'{}' has no pools with data, and no file that a start would load",
            dir.display()
        )));
    }
    Ok(())
}

fn check_pool(path: &Path, transactions: &mut UnresolvedTransactions) -> PoolCheckReport {
    let name = path.display().to_string();
    match contents(path, transactions) {
        Ok((contents, None)) => {
            let is_usable = [contents.checkpoint, contents.search_indexes]
                .iter()
                .all(|state| matches!(state, CheckpointState::None | CheckpointState::Sound));
            let is_sound =
                contents.damage.is_empty() && contents.superblocks_damaged == 0 && is_usable;
            let condition = if is_sound { PoolCondition::Sound } else { PoolCondition::Damaged };
            PoolCheckReport { path: name, condition, error: None, contents: Some(contents) }
        }
        Ok((contents, Some(error))) => PoolCheckReport {
            path: name,
            condition: PoolCondition::Damaged,
            error: Some(error.to_string()),
            contents: Some(contents),
        },
        Err(error) => PoolCheckReport {
            path: name,
            condition: match error {
                PoolCheckError::Pool(PoolError::Unreadable { .. }) => PoolCondition::Damaged,
                _ => PoolCondition::Unreadable,
            },
            error: Some(error.to_string()),
            contents: None,
        },
    }
}

/// Reads a pool's contents. Also returns the error that prevents opening it even if damage is
/// accepted.
fn contents(
    path: &Path,
    transactions: &mut UnresolvedTransactions,
) -> Result<(PoolContents, Option<ReplayError>), PoolCheckError> {
    let superblocks_damaged = superblocks_damaged(path).map_err(PoolCheckError::Unreadable)?;
    let pool = PoolFile::open_read_only(path)?;
    let (superblock, pool_bytes) = (*pool.superblock(), pool.bytes());
    let staged_bytes = stage::staged_bytes(&pool)?;
    let config = ShardConfig { databases: u16::MAX, ..read_only_config(&pool) };
    // Accepting damage makes it read every record.
    let checkpoint = MappedCheckpoint::open(&checkpoint_path(path), superblock.pool_id)?;
    let mut shard = Shard::with_pool(&config, pool, checkpoint.as_ref(), true)?;
    transactions.resolve(superblock.shard, &mut shard);
    let error = load(&mut shard).err();
    let checkpoint = check_checkpoint(path, &shard, transactions)?;
    let (report, live) = (shard.recovery_report(), shard.usage().log_live_bytes);
    let contents = PoolContents {
        generation: superblock.generation,
        pool_id: format!("{:016x}", superblock.pool_id),
        shard: superblock.shard,
        shards: superblock.shards,
        extent_bytes: superblock.extent_bytes as u64,
        pool_bytes,
        superblocks_damaged,
        extents: extents(report),
        records: RecordStats {
            all: report.records,
            bytes: report.bytes,
            bytes_live: live,
            bytes_dead: report.bytes.saturating_sub(live),
            bytes_torn: report.torn_bytes,
            kinds: counts(&report.record_kinds, |number| {
                RecordKind::from_byte(number).map(|kind| format!("{kind:?}"))
            }),
        },
        keys: shard.usage().keys as u64,
        keys_lost: shard.keys_lost(),
        checkpoint,
        search_indexes: check_search_indexes(path, superblock.pool_id),
        staged_bytes,
        damage: damaged_ranges(report),
    };
    Ok((contents, error))
}

fn check_search_indexes(pool: &Path, pool_id: u64) -> CheckpointState {
    let file = std::fs::File::open(index_path(pool)).ok();
    match file.and_then(|file| eagle_shard::search::verify_index_file(file, pool_id)) {
        None => CheckpointState::None,
        Some(true) => CheckpointState::Sound,
        Some(false) => CheckpointState::Damaged,
    }
}

/// Checks a pool's checkpoint against the shard that was loaded without it.
fn check_checkpoint(
    path: &Path,
    full_replay: &Shard,
    transactions: &mut UnresolvedTransactions,
) -> Result<CheckpointState, PoolCheckError> {
    let checkpoint_file = checkpoint_path(path);
    // A pool that resharding has yet to rename is next to the checkpoint of its predecessor.
    if !checkpoint_file::exists(&checkpoint_file).map_err(PoolCheckError::Unreadable)?
        || path.extension().is_some_and(|end| end != "pool")
    {
        return Ok(CheckpointState::None);
    }
    let pool = PoolFile::open_read_only(path)?;
    let number = pool.superblock().shard;
    let opened = MappedCheckpoint::open(&checkpoint_file, pool.superblock().pool_id)?;
    let Some(checkpoint) = opened else { return Ok(CheckpointState::Damaged) };
    // The checkpoint records how many databases were used.
    let config = ShardConfig {
        databases: checkpoint_database_count(&checkpoint).unwrap_or(u16::MAX),
        ..read_only_config(&pool)
    };
    let mut from_checkpoint = Shard::with_pool(&config, pool, Some(&checkpoint), false)?;
    if !from_checkpoint.was_restored_from_checkpoint() {
        return Ok(CheckpointState::Damaged);
    }
    transactions.resolve(number, &mut from_checkpoint);
    let digest = |shard: &Shard| {
        let databases = (0..config.databases).map(DbId).filter(|db| shard.len(*db) > 0);
        DataDigest::from_databases(databases.map(|db| (db, shard.digest(db, UnixMs(0)))))
    };
    let is_same = load(&mut from_checkpoint).is_ok()
        && from_checkpoint.verify_all()
        && from_checkpoint.usage().keys == full_replay.usage().keys;
    Ok(if is_same && digest(&from_checkpoint) == digest(full_replay) {
        CheckpointState::Sound
    } else {
        CheckpointState::Wrong
    })
}

/// The number of superblock copies that are neither intact nor blank.
fn superblocks_damaged(path: &Path) -> io::Result<u32> {
    let file = File::open(path)?;
    let mut damaged = 0;
    for copy in 0..2 {
        let mut bytes = [0; SUPERBLOCK_BYTES];
        let is_sound = match file.read_exact_at(&mut bytes, copy * SUPERBLOCK_BYTES as u64) {
            Ok(()) => matches!(Superblock::parse(&bytes), Ok(_) | Err(SuperblockError::Blank)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(error),
            Err(_) => false,
        };
        damaged += u32::from(!is_sound);
    }
    Ok(damaged)
}

fn extents(report: &RecoveryReport) -> ExtentStats {
    let kind = |number| ExtentKind::from_byte(number).map(|kind| format!("{kind:?}"));
    ExtentStats {
        all: report.extents_total,
        used: report.extents,
        unsealed: report.extents_unsealed,
        freed: report.extents_freed,
        kinds: counts(&report.extent_kinds, kind),
    }
}

fn counts(numbers: &[u64], name: impl Fn(u8) -> Option<String>) -> Vec<KindCount> {
    let named = (0..=u8::MAX).zip(numbers).filter(|(_, count)| **count > 0);
    named
        .filter_map(|(number, count)| {
            Some(KindCount { kind: name(number)?.to_lowercase(), count: *count })
        })
        .collect()
}

fn damaged_ranges(report: &RecoveryReport) -> Vec<DamagedBytes> {
    let to_range = |damage: &eagle_pmem::DamagedRange| {
        let range = damage.range(u64::MAX);
        DamagedBytes {
            byte: range.start,
            bytes: range.end - range.start,
            extent: damage.extent,
            what: damage.kind.name(),
        }
    };
    report.damage.iter().map(to_range).collect()
}

fn to_json(findings: &CheckReport) -> String {
    let text = serde_json::to_string_pretty(findings).expect("numbers and strings are JSON");
    format!("{text}\n")
}

fn to_text(findings: &CheckReport) -> String {
    let mut text = String::new();
    for pool in &findings.pools {
        let condition = format!("{:?}", pool.condition).to_lowercase();
        let _ = writeln!(text, "{}: {condition}", pool.path);
        if let Some(error) = &pool.error {
            let _ = writeln!(text, "  {error}");
        }
        if let Some(contents) = &pool.contents {
            write_contents(contents, &mut text);
        }
    }
    if let Some(path) = &findings.import {
        let _ = writeln!(text, "{path}: sound, and a start imports it");
    }
    for line in &findings.warnings {
        let _ = writeln!(text, "{line}");
    }
    text
}

fn write_contents(contents: &PoolContents, text: &mut String) {
    let PoolContents { extents, records, .. } = contents;
    let listed = |counts: &[KindCount]| {
        let parts: Vec<String> =
            counts.iter().map(|count| format!("{} {}", count.count, count.kind)).collect();
        if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
    };
    let _ = writeln!(
        text,
        "  superblock: generation {}, pool {}, shard {} of {}, {} bytes in extents of {}; {} of 2 \
         copies damaged",
        contents.generation,
        contents.pool_id,
        contents.shard,
        contents.shards,
        contents.pool_bytes,
        contents.extent_bytes,
        contents.superblocks_damaged
    );
    let _ = writeln!(
        text,
        "  extents: {} of {} in use ({}), {} without a seal, {} freed",
        extents.used,
        extents.all,
        listed(&extents.kinds),
        extents.unsealed,
        extents.freed
    );
    let _ = writeln!(
        text,
        "  records: {} ({}); bytes: {} live, {} dead, {} torn",
        records.all,
        listed(&records.kinds),
        records.bytes_live,
        records.bytes_dead,
        records.bytes_torn
    );
    let _ = writeln!(text, "  keys: {}, and {} lost", contents.keys, contents.keys_lost);
    let _ = writeln!(text, "  checkpoint: {}", format!("{:?}", contents.checkpoint).to_lowercase());
    if contents.search_indexes != CheckpointState::None {
        let state = format!("{:?}", contents.search_indexes).to_lowercase();
        let _ = writeln!(text, "  search indexes: {state}");
    }
    if contents.staged_bytes > 0 {
        let _ = writeln!(
            text,
            "  staged: {} bytes, which the next start writes first",
            contents.staged_bytes
        );
    }
    for range in &contents.damage {
        let _ = writeln!(
            text,
            "  damage at byte {:#x}: {} bytes of extent {}: {}",
            range.byte, range.bytes, range.extent, range.what
        );
    }
}
