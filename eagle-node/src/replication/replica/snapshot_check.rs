//! Checks that a replica can load its primary's snapshot, before it deletes any data for it.
//!
//! The size of an RDB says little about the space that its keys take in a log, because it is
//! compressed and encodes them differently. So a sample of the keys is stored in a temporary shard,
//! and measured there.

use std::{collections::BTreeSet, fs::File, io};

use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    DamagedKey, MissingKey,
    call::{Call, DbId, UnixMs},
    rdb::{
        DecodeError,
        format::AUX_MISSING,
        snapshot::{KeyContent, RdbItem, RdbParser},
    },
    shard::{Shard, ShardConfig},
};

use super::{error::LinkError, role::LinkContext};
use crate::{
    client::connection::ServerConnection,
    config::{Config, PoolMode},
    import::{
        rdb_reader::{self, FileRange, RdbItemSink},
        refused::RefusedData,
    },
    script::library::{LibraryOrigin, LibrarySet},
    shared::{loading::reader_count, replication::primary_link::SyncKind},
    table,
};

/// About so many commands are measured for each shard, which gives an error of 2 %.
const SAMPLES_PER_SHARD: u64 = 2048;
/// No RDB takes more than this multiple of its size in a log.
const EXPANSION_MAX: u64 = 256;
/// The temporary shard is replaced at this size. Its capacity is the second.
const SCRATCH_BYTES_MAX: u64 = 1 << 20;
const SCRATCH_CAPACITY_BYTES: u64 = 64 << 20;

/// The bytes of records that a snapshot may have.
#[derive(Clone, Copy, Debug)]
struct AvailableSpace {
    in_pools: u64,
    on_disk: u64,
}

impl AvailableSpace {
    /// `None` if the node has no keys to lose, so that it can simply try.
    fn find(
        context: &LinkContext,
        config: &Config,
        (file, kind): (&File, SyncKind),
    ) -> Result<Option<Self>, LinkError> {
        let info =
            ServerConnection::loopback(context.listeners.connect(0)?).request_info("default")?;
        if (0..config.databases).all(|db| info.value(&format!("db{db}")).is_none()) {
            return Ok(None);
        }
        let number = |name| info.number(name).ok_or_else(|| io::Error::other(format!("no {name}")));
        let kept = if kind == SyncKind::Rewind { number("log_live_bytes")? } else { 0 };
        // Both leave room for errors of the estimate. A replica may exceed its limit by half.
        let in_pools = match config.pool_size_max {
            0 => u64::MAX,
            bytes => bytes.saturating_add(bytes / 4),
        };
        let on_disk = match (config.pool, eagle_pmem::free_bytes(file)) {
            (PoolMode::None, _) | (_, Err(_)) => u64::MAX,
            (_, Ok(free)) => free.saturating_add(number("eagle_pool_allocated_bytes")?) / 8 * 7,
        };
        Ok(Some(Self {
            in_pools: in_pools.saturating_sub(kept),
            on_disk: on_disk.saturating_sub(kept),
        }))
    }
}

/// Verifies a received RDB, and that its keys fit. Returns the damaged keys that it lacks.
pub(super) fn check_snapshot(
    context: &LinkContext,
    file: &File,
    kind: SyncKind,
) -> Result<BTreeSet<MissingKey>, LinkError> {
    let (config, shards) = (context.shared.config().1, context.listeners.cores());
    let rdb_bytes = file.metadata()?.len();
    let space = AvailableSpace::find(context, &config, (file, kind))?
        .filter(|space| space.in_pools.min(space.on_disk) / EXPANSION_MAX < rdb_bytes);
    let new_verifier = |seed| RdbVerifier {
        config: &config,
        allows_oversized: context.shared.features.version().allows_oversized_values(),
        bytes_per_sample: space.map(|_| rdb_bytes / (SAMPLES_PER_SHARD * shards as u64) + 1),
        rng: fastrand::Rng::with_seed(seed),
        scratch: None,
        stored_bytes: 0,
        missing_keys: Vec::new(),
    };
    let readers = reader_count(shards, context.shared.buffer_bytes_max());
    let mut verifiers: Vec<_> = (0..readers as u64).map(new_verifier).collect();
    rdb_reader::read(file, !config.rdbchecksum, &mut verifiers, &|_| ())?;
    let missing = verifiers.iter_mut().flat_map(|part| part.missing_keys.drain(..)).collect();
    let Some(space) = space else { return Ok(missing) };
    let needed = verifiers.iter().map(|part| part.stored_bytes.max(0) as u64).sum();
    for (available, limit) in [(space.in_pools, "'pool-size-max'"), (space.on_disk, "the disk")] {
        if needed > available {
            return Err(LinkError::NoSpace { needed, available, limit });
        }
    }
    Ok(missing)
}

/// Checks the items that one thread reads.
struct RdbVerifier<'a> {
    config: &'a Config,
    allows_oversized: bool,
    /// `None` if the keys are certain to fit.
    bytes_per_sample: Option<u64>,
    rng: fastrand::Rng,
    scratch: Option<Shard>,
    stored_bytes: i64,
    missing_keys: Vec<MissingKey>,
}

impl RdbVerifier<'_> {
    /// Adds what a command stores, with a probability in proportion to its size.
    fn sample(&mut self, argv: &[&[u8]]) {
        let bytes: u64 = argv.iter().map(|arg| arg.len() as u64).sum();
        if let Some(stride) = self.bytes_per_sample.filter(|stride| self.rng.u64(..*stride) < bytes)
        {
            let stored = self.measure(argv).unwrap_or(bytes as i64);
            self.stored_bytes += stored.saturating_mul(stride.max(bytes) as i64) / bytes as i64;
        }
    }

    /// The bytes that a command adds to a log. `None` if it needs one that was not sampled.
    /// Negative if it packs earlier elements, as `XADD` does for each block of a stream.
    fn measure(&mut self, argv: &[&[u8]]) -> Option<i64> {
        let spec = table::find_by_name(argv[0], argv.get(1).copied())?.spec;
        self.scratch.take_if(|shard| shard.usage().log_bytes > SCRATCH_BYTES_MAX);
        if self.scratch.is_none() {
            let config = ShardConfig {
                databases: 1,
                extent_size: 256 << 10,
                capacity_max: SCRATCH_CAPACITY_BYTES,
                is_memory_only: self.config.pool == PoolMode::None,
                ..ShardConfig::default()
            };
            self.scratch = Shard::new(config).ok();
        }
        let shard = self.scratch.as_mut()?;
        let mut limits = self.config.packed_limits();
        if argv[0] != b"RESTORE" {
            // It is a piece of a large value.
            for packed in [&mut limits.hash, &mut limits.set, &mut limits.sorted_set] {
                (packed.entries_max, packed.integers_max) = (0, 0);
            }
        }
        shard.set_packed_limits(limits);
        let (args, mut out) = (argv.iter().copied().collect::<OwnedArgs>(), Vec::new());
        let (args, reply) = (args.as_args(), Reply::new(&mut out, Protocol::Resp2));
        let before = shard.usage().log_live_bytes;
        let now = UnixMs(1);
        shard.execute(&mut Call {
            spec,
            args,
            db: DbId(0),
            now,
            first_key_hash: None,
            sources: &[],
            reply,
        });
        (out.first() != Some(&b'-')).then(|| shard.usage().log_live_bytes as i64 - before as i64)
    }
}

impl RdbItemSink for RdbVerifier<'_> {
    type Error = LinkError;

    fn consume(
        &mut self,
        item: RdbItem,
        snapshot: &mut RdbParser<FileRange<'_>>,
    ) -> Result<(), LinkError> {
        let mut refused = RefusedData::default();
        refused.record(&item);
        let may_evict = self.config.maxmemory_policy.evicts();
        match item {
            _ if refused.stops_load(self.config.import.skips_unknown, may_evict) => {
                Err(LinkError::Refused(refused))
            }
            RdbItem::Database(number) if number >= u64::from(self.config.databases) => {
                Err(LinkError::MissingDatabase { number })
            }
            RdbItem::Aux { name, text } if name == AUX_MISSING => {
                self.missing_keys.extend(DamagedKey::decode(&text));
                Ok(())
            }
            RdbItem::Library(code) => {
                let loaded = LibrarySet::default()
                    .with_library(&code, false, LibraryOrigin::Stored)
                    .map(drop);
                loaded.map_err(|error| LinkError::InvalidLibrary { reason: error.to_string() })
            }
            RdbItem::Key(key) => match &key.value {
                KeyContent::Unsupported(_) | KeyContent::Empty => Ok(()),
                _ if key.is_oversized && !self.allows_oversized => {
                    Err(LinkError::Oversized(key.refusal(DecodeError::Oversized)))
                }
                // A large value is parsed as a series of commands.
                KeyContent::Large => snapshot.emit_commands(&mut |argv| {
                    self.sample(argv);
                    Ok(())
                }),
                KeyContent::Payload(payload) => {
                    let ttl = if key.expiry.is_some() { b"1" } else { b"0" };
                    self.sample(&[b"RESTORE", &key.name, ttl, payload]);
                    Ok(())
                }
            },
            _ => Ok(()),
        }
    }
}
