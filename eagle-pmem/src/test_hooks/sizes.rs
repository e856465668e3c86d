//! The sizes that a test may lower. Each row has the value of a release build, and after `from` the
//! smallest one that works.

use std::sync::atomic::{AtomicU64, Ordering};

/// A size that is a constant in release builds.
#[derive(Clone, Copy, Debug)]
pub struct AdjustableSize {
    /// The name of its constant, which is also its name in the environment variable.
    pub name: &'static str,
    /// The lowest value that a test may set.
    pub smallest: u64,
    /// The value in release builds, and the highest that a test may set.
    pub default: u64,
    /// Its index in [`SIZES`].
    index: usize,
}

impl AdjustableSize {
    /// Its value in this process.
    #[inline(always)]
    #[must_use]
    pub fn get(self) -> usize {
        if cfg!(debug_assertions) {
            VALUES[self.index].load(Ordering::Relaxed) as usize
        } else {
            self.default as usize
        }
    }
}

/// Applies settings of the form `NAME=VALUE`, which are separated by spaces.
pub(super) fn lower(settings: &str) -> Result<(), String> {
    for setting in settings.split_whitespace() {
        let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
        let size = SIZES.iter().find(|size| size.name == name);
        let AdjustableSize { smallest, default, index, .. } =
            *size.ok_or_else(|| format!("no size is named '{name}'"))?;
        let value = value.parse().ok().filter(|value| (smallest..=default).contains(value));
        let value = value.ok_or_else(|| format!("{name} must be from {smallest} to {default}"))?;
        VALUES[index].store(value, Ordering::Relaxed);
    }
    Ok(())
}

macro_rules! define_sizes {
    ($($(#[$doc:meta])+ $name:ident = $default:expr, from $smallest:expr;)+) => {
        #[allow(non_camel_case_types, reason = "the variants are named as the constants")]
        enum SizeIndex {
            $($name),+
        }

        $(
            $(#[$doc])+
            pub const $name: AdjustableSize = AdjustableSize {
                name: stringify!($name),
                smallest: $smallest,
                default: $default,
                index: SizeIndex::$name as usize,
            };
        )+

        /// All sizes.
        pub const SIZES: &[AdjustableSize] = &[$($name),+];

        static VALUES: [AtomicU64; SIZES.len()] = [$(AtomicU64::new($default)),+];
    };
}

define_sizes! {
    // Pools and cold records.
    /// The usual size of an extent in a new pool. A low limit on memory or on the pool reduces it.
    /// One below 256 KiB holds only one chunk of a long string, and is half empty then.
    EXTENT_BYTES = 1 << 20, from 256 << 10;
    /// The maximum size of the records whose checksums are pending. It is small enough that they
    /// are still in the CPU cache when the checksums are computed.
    UNCHECKSUMMED_BYTES_MAX = 128 << 10, from 256;
    /// A half of the stage is written once it holds this many bytes, if it has space for twice as
    /// many. This is small enough to stay in the CPU caches.
    STAGE_DRAIN_BYTES = 256 << 10, from 1 << 10;
    /// Writes of at least this size bypass the page cache even if no sync is awaited. They hold
    /// many staged commits, and the copy would cost more than the wait.
    DIRECT_WRITE_BYTES_MIN = 256 << 10, from 4 << 10;
    /// The size of the cache of cold records without tiering, where it only serves until the pool
    /// is loaded.
    UNTIERED_CACHE_BYTES = 32 << 20, from 8 << 10;
    /// The limit on the first read of a cold record.
    FIRST_READ_BYTES_MAX = 96 << 10, from 384;
    /// How many missing records a round of fetching requests from one range, unless more were in
    /// memory.
    FETCH_ROUND_RECORDS_MIN = 1024, from 2;

    // Values.
    /// Up to this size, rewriting a value is about as cheap as a patch and its lookup.
    PATCH_BASE_BYTES_MIN = 512, from 64;
    /// The same with tiering, where each further record may cost a read from the disk.
    TIERED_PATCH_BASE_BYTES_MIN = 2 << 10, from 64;
    /// Maximum number of tokens of a large document that a change rewrites. Above that the whole is
    /// rewritten in pieces, which needs no contiguous space.
    JSON_SPLICE_TOKENS_MAX = 4096, from 8;
    /// Tokens above which a document is expensive: processing it takes about a millisecond.
    JSON_OFFLOAD_TOKENS = 16 << 10, from 16;
    /// The same in bytes.
    JSON_OFFLOAD_BYTES = 256 << 10, from 256;
    /// Maximum number of tokens scanned for one value before the command is offloaded.
    JSON_SCANNED_TOKENS_MAX = 64 << 10, from 32;
    /// The pending entries of a consumer group that a scan fetches together.
    PENDING_SCAN_BATCH_LEN = 2048, from 2;

    // Long commands.
    /// The longest reply from a collection that is written in one piece. Slices take locks and
    /// turns, and perhaps a thread, so a command runs in one piece up to about 10 ms.
    INLINE_REPLY_BYTES = 1 << 20, from 256;
    /// The same for a string, which is a plain copy at most.
    INLINE_STRING_BYTES = 8 << 20, from 2 << 10;
    /// The most entries that are removed in one piece.
    INLINE_REMOVED_ENTRIES = 16 << 10, from 4;
    /// The highest estimate of a command that is not offloaded, in nanoseconds.
    INLINE_NS = 10_000_000, from 2441;
    /// The entries of a slice, which takes about 1 ms.
    SLICE_ENTRIES = 1024, from 2;
    /// A slice also ends once it has this many bytes.
    SLICE_BYTES = 128 << 10, from 256;
    /// The bytes of a piece of a long reply.
    REPLY_PIECE_BYTES = 256 << 10, from 64;
    /// An offloaded command's arguments of at least this size are not copied: the command takes
    /// over its session's input buffer.
    ZERO_COPY_BYTES_MIN = 1 << 20, from 256;

    // Connections and cores.
    /// Maximum commands per connection and turn. So a turn takes about 100 us, and other requests
    /// wait no longer than that.
    QUOTA_COMMANDS = 256, from 2;
    /// From this many pipelined writes for each core on, they share a commit on held cores.
    BATCHED_WRITES_PER_CORE = 4, from 0;
    /// Maximum request bytes per connection and turn, except for a single larger request.
    QUOTA_REQUEST_BYTES = 64 << 10, from 256;
    /// Maximum reply bytes per connection and turn, except for a single larger reply. So turns stay
    /// short when small requests read large values, and the memory limits are enforced between
    /// turns.
    QUOTA_REPLY_BYTES = 1 << 20, from 256;
    /// Reading from a connection pauses at this much pending input, unless it is a single
    /// incomplete request.
    PENDING_INPUT_MAX = 1 << 20, from 1 << 10;
    /// The size at which a buffer of replies is full: as much as the kernel accepts at once.
    REPLY_BUFFER_BYTES = 256 << 10, from 256;
    /// Maximum number of ordinary requests that a core may have in flight to each other core.
    IN_FLIGHT_REQUESTS_MAX = 4096, from 2;
    /// Ordinary commands send no more requests to a core once this many bytes are in flight. A
    /// single larger command is still sent.
    IN_FLIGHT_BYTES_MAX = 4 << 20, from 512;
    /// The capacity of a ring between two cores. A core sends a peer at most one message per turn,
    /// so a receiver may fall this many turns behind before the sender has to buffer.
    RING_CAPACITY = 256, from 2;
    /// A shorter request to another core is copied, which spares its session a new buffer.
    MOVED_REQUEST_BYTES_MIN = 32 << 10, from 256;
    /// The maximum size of a direct transaction's requests. Larger ones are worth the messages, and
    /// must not stop several cores.
    DIRECT_BYTES_MAX = 64 << 10, from 128;
    /// The maximum number of its commands, or of the keys of one command.
    DIRECT_ITEMS_MAX = 256, from 2;

    // Checkpoints and snapshots.
    /// The minimum size of a write to a checkpoint's file, except for the last.
    CHECKPOINT_WRITE_BYTES_MIN = 256 << 10, from 256;
    /// The minimum size of a chunk of a shard's key index for a snapshot, except for the last.
    SNAPSHOT_INDEX_BYTES_MIN = 256 << 10, from 256;
    /// The minimum number of keys that a snapshot sorts together, after a pass over the index.
    SNAPSHOT_BATCH_KEYS_MIN = 1 << 18, from 8;
    /// The maximum size of a value in an RDB file that is loaded as one payload.
    RDB_SMALL_VALUE_BYTES = 256 << 10, from 512;
    /// The approximate limit on the bytes of each command that loads a larger value.
    RDB_COMMAND_BYTES_MAX = 64 << 10, from 128;
    /// The size of the values that are moved between two commits of the new pools.
    RESHARD_BYTES_PER_COMMIT = 1 << 20, from 1 << 10;

    // Search.
    /// The budget of a search's slice in work units (comparisons of numbers): under a millisecond.
    SEARCH_SLICE_WORK = 400_000, from 6250;
    /// The approximate maximum size of a shard's response to a search, in bytes.
    SEARCH_RESPONSE_BYTES_MAX = 1 << 20, from 256;
    /// The most documents that a search requests together, which bounds the size of a request.
    SEARCH_BATCH_REFERENCES_MAX = 1024, from 2;
    /// The documents of a slice are fetched until their records have this size. So large documents
    /// are fetched one at a time, and a search fails only if a single one exceeds the cache.
    SEARCH_SLICE_FETCH_BYTES = 128 << 10, from 256;
    /// The documents of a dropped index that a core deletes per slice.
    DROP_INDEX_SLICE_DOCUMENTS = 100, from 3;
    /// Fewer documents are indexed again in milliseconds, and are saved only at shutdown or on
    /// request.
    SAVED_DOCUMENTS_MIN = 500, from 7;

    // Replication and migration.
    /// The bytes that the node's own pipelines send in one write.
    PIPELINE_BATCH_BYTES = 64 << 10, from 256;
    /// The size of a block of the backlog.
    BACKLOG_BLOCK_BYTES = 64 << 10, from 256;
    /// The backlog is trimmed whenever it has grown by this much, besides periodically.
    BACKLOG_TRIM_BYTES = 1 << 20, from 1 << 10;
    /// During a full sync, this much of the stream stays in memory: half of the default soft limit.
    /// A replica that lags by no more has caught up.
    FULL_SYNC_BYTES_MAX = 32 << 20, from 8 << 10;
    /// Bytes sent to one replica before the others are served.
    REPLICA_SEND_QUOTA_BYTES = 4 << 20, from 1 << 10;
    /// The bytes of a replication stream or of its RDB file that are read or sent at once.
    STREAM_CHUNK_BYTES = 256 << 10, from 128;
    /// A replica's spool up to this size is read without starting another one.
    LAST_SPOOL_BYTES = 1 << 20, from 256;
    /// The size at which a replica's batch takes no more commands. Readers of its keys wait while
    /// it runs.
    REPLICA_BATCH_BYTES = 64 << 10, from 128;
    /// The same if each batch waits for a sync.
    REPLICA_SYNCED_BATCH_BYTES = 512 << 10, from 128;
    /// The same for each shard, if the shards apply the batch in parallel. It only gets that large
    /// while the replica lags.
    REPLICA_BATCH_BYTES_PER_SHARD = 64 << 10, from 128;
    /// A larger batch may not fit in the space that a replica's shard has for any transaction, so
    /// its writes are estimated.
    UNESTIMATED_BYTES_MAX = 96 << 10, from 192;
    /// Fewer consecutive independent commands are not worth grouping by shard.
    GROUPED_COMMANDS_MIN = 64, from 2;
    /// The size at which a shard's part of a batch takes no more commands. It runs in one turn.
    BATCH_PART_BYTES = 32 << 10, from 64;
    /// The number of entries after Raft's snapshot at which its log is compacted.
    RAFT_ENTRIES_MAX = 512, from 4;

    // Backup.
    /// A block of a segment is written once it has this many bytes, which fit in a CPU's cache.
    BACKUP_BLOCK_BYTES = 256 << 10, from 256;
    /// The uncompressed size at which a segment is sealed.
    BACKUP_SEGMENT_BYTES = 16 << 20, from 4 << 10;
    /// A snapshot is taken early once the stream since the last one has this many bytes, and some
    /// times its size. That bounds the time of a restore.
    EARLY_SNAPSHOT_BYTES = 1 << 30, from 64 << 10;
}
