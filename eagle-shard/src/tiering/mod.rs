//! Data that is not in memory: with `tiering yes`, or after a start with a cold page cache.
//!
//! The index is always in memory, but a record may be *cold*: only in the *pool*, the log's file.
//! Handlers do not know that. Before a command runs, a *planner* fetches every record that its
//! handler will read, and the command waits if one is missing. A planner has no side effects on the
//! data, so it can run again after each round of reads, and for commands that run later.
//!
//! A planner that fetches too much is slow. One that fetches too little causes a *stall*: the
//! handler then gets the right bytes, but blocks the core until the disk has delivered them.
//!
//! | module | contents |
//! | --- | --- |
//! | `disk` | the runtime's interface: the reads to perform, and their results |
//! | `values` | the planner for the elements and chunks of large values |
//! | `keyspace` | the planner for keys that a command does not declare |
//! | `walker` | background work: compaction, expiry, lazy freeing and index splits |
//! | `listing` | `KEYS` and the queries for slots, which read in many rounds |

mod disk;
mod keyspace;
mod listing;
mod values;
pub(crate) mod walker;

use eagle_pmem::{FetchOutcome, Log, PoolOffset, Record, RecordKind, RecordPins};
use eagle_resp::{Args, Protocol, Reply};

pub(crate) use self::keyspace::{PendingScans, ReadAhead, TableScan};
pub use self::values::PlannedValue;
use crate::{
    call::{Call, DbId, KeyRef, UnixMs},
    dash::HashedKey,
    keyspace::{FoundKey, offset_of},
    persistence::damage::replaces_keys,
    shard::Shard,
    spec::{CommandSpec, CommandTraits, KeyFlags, ValueReads},
};

/// The error of a command whose record cannot be read, or is damaged.
pub const READ_FAILED: &str =
    "IOERR The command needs data that cannot be read from the disk. See the server's log.";
/// The error of a command whose records do not fit in memory together.
pub const TOO_LARGE: &str =
    "OOM The command needs more data from the disk than 'maxmemory' allows.";

/// How many times the usual limit a replayed command may fetch. Its primary may have more memory.
const REPLAYED_FETCH_FACTOR: u64 = 4;

/// A command whose records are to be fetched.
#[derive(Clone, Copy, Debug)]
pub struct FetchRequest<'a> {
    /// Its row of the command table.
    pub spec: &'static CommandSpec,
    /// Its arguments.
    pub args: Args<'a>,
    /// Its database.
    pub db: DbId,
    /// The time at which it would run.
    pub now: UnixMs,
}

impl FetchRequest<'_> {
    /// Runs a planner with a call whose reply is discarded.
    pub(crate) fn with_call(&self, plan: impl FnOnce(&mut Call<'_>)) {
        let (Self { spec, args, db, now }, mut out) = (*self, Vec::new());
        let reply = Reply::new(&mut out, Protocol::Resp2);
        plan(&mut Call { spec, args, db, now, first_key_hash: None, sources: &[], reply });
    }
}

impl Shard {
    /// Whether commands must fetch their records before they run.
    #[inline(always)]
    #[must_use]
    pub fn has_cold_data(&self) -> bool {
        self.log.has_cold_data()
    }

    /// Whether records leave memory when it is short.
    #[inline]
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        self.log.is_tiered()
    }

    /// Enables or disables tiering. It has no effect unless the pool is a file.
    pub fn set_tiering(&mut self, is_tiered: bool) {
        self.log.set_tiering(is_tiered);
        self.collections.graphs.wake_all();
    }

    /// Runs `plan`, which calls the `fetch` methods, and tells whether its records are in memory.
    /// `previous` are the pins of its last round.
    pub fn plan_fetch(
        &self,
        previous: Option<RecordPins>,
        plan: impl FnOnce(&Self),
    ) -> FetchOutcome {
        self.collect_fetches(plan);
        self.log.end_fetch(previous)
    }

    /// The same for a caller that does not wait: starts the reads, and pins nothing. Returns
    /// whether all records are in memory.
    pub fn plan_lookahead(&self, plan: impl FnOnce(&Self)) -> bool {
        self.collect_fetches(plan);
        self.log.end_lookahead();
        !self.log.has_missing_records()
    }

    fn collect_fetches(&self, plan: impl FnOnce(&Self)) {
        let checked = self.log.set_checks_reads(true);
        self.log.begin_fetch();
        plan(self);
        self.log.set_checks_reads(checked);
    }

    /// Within a plan: its command must run, however large its records are.
    pub fn make_fetch_mandatory(&self) {
        self.log.make_fetch_mandatory(REPLAYED_FETCH_FACTOR);
    }

    /// Within a plan: lets a command that removes data without returning it exceed the limit.
    /// Returns whether it is one.
    fn allow_excess_for_removal(&self, spec: &CommandSpec) -> bool {
        let is_removal = matches!(spec.keys, [keys]
            if keys.access.contains(KeyFlags::DELETE) && !keys.access.contains(KeyFlags::ACCESS));
        if is_removal {
            self.log.allow_fetch_excess();
        }
        is_removal
    }

    /// Releases the pins of a command that no longer waits.
    pub fn unpin_records(&self, pins: RecordPins) {
        self.log.unpin_records(pins);
    }

    /// The planner: fetches the records that a command will read.
    pub fn fetch_for_command(
        &self,
        spec: &'static CommandSpec,
        args: Args<'_>,
        db: DbId,
        now: UnixMs,
    ) {
        let request = FetchRequest { spec, args, db, now };
        spec.key_indices(args).for_each(|index| self.fetch_declared(&request, index));
        self.fetch_undeclared(&request);
    }

    /// The planner for one key of a command, the argument at `key_index`.
    pub fn fetch_declared(&self, request: &FetchRequest<'_>, key_index: usize) {
        let (FetchRequest { spec, args, db, .. }, key) = (*request, &request.args[key_index]);
        let replaces = self.log.has_unverified_data() && replaces_keys(spec, args);
        if let Some(found) = self.fetch_own_key(spec, (db, key), replaces)
            && self.log.read_prefix(found.offset()).kind() == RecordKind::Head
        {
            self.fetch_value(request, key_index, found);
        }
        if !replaces {
            self.fetch_for_reindexing(request, key);
        }
        if self.log.has_failed_fetch() {
            self.list_if_damaged(db, self.key(key));
        }
    }

    /// Whether looking up a key needs no disk. It has no side effects.
    #[must_use]
    pub fn is_key_in_memory(&self, db: DbId, key: HashedKey) -> bool {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let read = |offset| self.log.try_read(offset);
        let is_missing = |entry| {
            read(offset_of(entry)).is_none_or(|record| !self.patches.fetch_for(record, read))
        };
        !self.has_cold_data() || key_index.find(key, is_missing).is_none()
    }

    /// Fetches a key's record, and the body and the patches of its value. Returns the key, expired
    /// or not, if it exists and all are in memory.
    pub fn fetch_key(&self, db: DbId, key: KeyRef<'_>) -> Option<FoundKey> {
        self.fetch_key_by(db, key, |offset| self.log.fetch(offset))
    }

    /// The same for a key of this command. One that only deletes keys needs only prefixes.
    pub fn fetch_key_for(&self, spec: &CommandSpec, db: DbId, key: &[u8]) -> Option<FoundKey> {
        self.fetch_own_key(spec, (db, key), spec.traits.contains(CommandTraits::REPLACES_KEYS))
    }

    /// A command that `replaces` the key does without its damaged records.
    fn fetch_own_key(
        &self,
        spec: &CommandSpec,
        (db, key): (DbId, &[u8]),
        replaces: bool,
    ) -> Option<FoundKey> {
        if !replaces && self.is_key_missing(db, key) {
            self.log.fail_fetch();
        }
        let deletes_keys = self.allow_excess_for_removal(spec)
            && spec.keys[0].access.contains(KeyFlags::RM)
            && matches!(spec.value_reads, ValueReads::Head);
        let fetch = if deletes_keys { Log::fetch_prefix } else { Log::fetch };
        self.fetch_key_by(db, self.key(key), |offset| {
            if replaces && self.is_record_lost(offset) { None } else { fetch(&self.log, offset) }
        })
    }

    /// The same with another way to get a record that is in memory.
    #[inline]
    pub(crate) fn fetch_key_by<'s>(
        &'s self,
        db: DbId,
        key: KeyRef<'_>,
        fetch: impl Fn(PoolOffset) -> Option<Record<'s>>,
    ) -> Option<FoundKey> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        // Only the record has the key, so a lookup reads the entries that merely look alike too.
        let mut is_complete = true;
        let pos = key_index.find(key.hashed, |entry| {
            let record = fetch(offset_of(entry));
            is_complete &= record.is_some();
            record.is_some_and(|record| record.key() == key.bytes)
        })?;
        let found = FoundKey::new(&self.log, pos, key_index.entry(pos));
        let record = self.log.read_prefix(found.offset());
        (self.patches.fetch_for(record, fetch) && is_complete).then_some(found)
    }
}
