//! Crash recovery: finds the records of a pool from its bytes alone.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation, and its *sequence* is the number that it gets each time it is opened. A record's
//! *version* is its number in the order of appends. An *appended* extent holds new records, as
//! opposed to those that compaction moved. A *checkpoint* is a saved index, which spares reading
//! the records that it covers.
//!
//! ```text
//!  headers ─▶ survey the unsynced tail ─▶ which transactions are complete? ─▶ scan valid records
//!                                         (decided for all shards together)
//! ```
//!
//! A full extent ends with a *seal* record, so anything invalid before its seal is damage. The
//! extents that were not known to be synced when the newest one was opened (as its header records)
//! are surveyed first. Their newest *sync marker* record says how far everything was durable, and
//! anything invalid before that point is also damage. After it, the appended extents are read in
//! version order. The log ends at the first invalid record, or at the start of that record's atomic
//! group. Everything later is dropped, valid or not, so that the recovered state is one that really
//! existed. (Compaction never copies records that are newer than the synced point, so nothing
//! beyond that end exists elsewhere.)
//!
//! Records are returned from the appended extents first, in version order, and then from those of
//! compaction. So of two appended records of one key the later is newer, while a moved record
//! carries its version ([`Log::is_newer`]).
//!
//! Dropped data must stay dropped. First the headers of dropped extents are invalidated. Once that
//! is synced, the extents that ended early get their seals ([`Log::is_recovered`]), and extents
//! without a header get an invalid one. This must wait because, after a process was killed,
//! recovery may read cached data that a power loss can still undo. The header of a *run* (several
//! adjacent extents under one header) that looks freed may then reappear, and its records must
//! still be intact. So an extent that looks free is written only once nothing can reappear.

mod finish;
mod headers;
mod liveness;
mod plan;
mod reader;
mod report;

pub use plan::RecoveryVerdict;
pub use report::{DamageKind, DamagedRange, EXTENT_KINDS, RECORD_KINDS, RecoveryReport};

use super::state::{CheckpointedExtent, LogState, StaleExtents};
use super::superblock_state::SuperblockState;
use super::{Log, LogConfig, RecordLocation};
use crate::domain::{
    DaxMode, MapMode, PersistenceDomain, SimulatedPmem, detect_dax, detect_optional_dax,
};
use crate::error::PoolError;
use crate::extent::{ExtentId, ExtentTable};
use crate::layout::{ExtentHeader, ExtentKind, PAGE_BYTES, SUPERBLOCKS_BYTES, meta};
use crate::log::WalkedRecord;
use crate::mapping::PoolMapping;
use crate::pool::PoolFile;
use crate::record::{Record, RecordKind};
use crate::superblock::Superblock;
use crate::sync::SyncPoint;
use headers::{ExtentHeaders, HeaderlessExtent};
use plan::TailSurvey;
use reader::{ExtentEnd, ExtentReader, ReadStep};
use std::collections::HashMap;
use std::ops::Range;

/// The minimum number of sequences that are skipped after a recovery: more than the number of
/// extents that can have been opened since the last sync.
const SEQUENCES_SKIPPED: u64 = 1 << 16;

/// The part of an extent to read.
#[derive(Clone, Copy, Debug)]
struct PlannedRead {
    id: ExtentId,
    /// The number of record bytes that must be valid; `None` for all up to the seal.
    durable_bytes: Option<u64>,
    /// The number of record bytes to read; `None` for all up to the seal.
    read_limit: Option<u64>,
    /// The size and count of the records that a checkpoint covers.
    checkpointed: (u64, u64),
}

impl PlannedRead {
    /// A read of all records of a sealed extent.
    const fn up_to_seal(id: ExtentId, checkpointed: (u64, u64)) -> Self {
        Self { id, durable_bytes: None, read_limit: None, checkpointed }
    }
}

/// A range of damaged records between valid ones.
#[derive(Clone, Copy, Debug)]
struct DamagedGap {
    id: ExtentId,
    byte: u64,
    len: u64,
    /// The number of records that it held.
    missing_records: u64,
}

/// The state of a recovery in progress.
#[derive(Debug)]
pub struct RecoveryScan {
    /// The surveyed tail, until it is decided which of its records are valid.
    tail_survey: Option<Box<TailSurvey>>,
    planned: Vec<PlannedRead>,
    next_planned: usize,
    reader: Option<ExtentReader>,
    /// Extents after the end of the log.
    dropped_extents: Vec<ExtentId>,
    /// Extents that were free when the checkpoint was taken, but still have valid headers.
    already_freed: Vec<ExtentId>,
    /// Extents that end without a seal.
    unsealed_extents: Vec<ExtentId>,
    /// The one among them that ends early because another shard lacks something.
    truncated_extent: Option<ExtentId>,
    /// Byte ranges of records that belong to incomplete transactions.
    discarded_ranges: Vec<Range<u64>>,
    gaps: Vec<DamagedGap>,
    /// Extents whose headers were torn or damaged. They get a deliberately invalid one.
    headerless: Vec<HeaderlessExtent>,
    /// The second and later extents of freed runs, which also get such a header before any extent
    /// is opened.
    freed_run_bodies: Vec<ExtentId>,
    version_max: u64,
    index_size_hint: u64,
    collection_id_max: u64,
    /// All extents of the pool are zeros.
    is_all_zeros: bool,
    /// No extent was opened since the checkpoint.
    is_unchanged_since_checkpoint: bool,
    report: RecoveryReport,
    bytes_total: u64,
    bytes_done: u64,
    /// Extents that a checkpoint covers, in part or fully.
    checkpointed: HashMap<ExtentId, CheckpointedExtent>,
    stale_extents: StaleExtents,
    /// Extents with lower sequences are covered by the checkpoint, or were free.
    checkpoint_next_sequence: u64,
    /// Records with lower versions were appended before the checkpoint.
    checkpoint_next_version: u64,
    /// By extent index, the offset up to which the checkpoint covers its records.
    checkpointed_ends: Vec<u64>,
    /// Record versions by offset, for the extents in which they were needed.
    ordinals: HashMap<ExtentId, HashMap<u64, u64>>,
}

impl RecoveryScan {
    /// The findings so far.
    pub const fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// The expected size of the shard's index, from the newest extent's header; 0 for none.
    pub const fn index_size_hint(&self) -> u64 {
        self.index_size_hint
    }

    /// The extents that have been freed or reused since the checkpoint.
    pub const fn stale_extents(&self) -> &StaleExtents {
        &self.stale_extents
    }

    /// Whether a record with this version was appended before the checkpoint.
    pub const fn is_before_checkpoint(&self, version: u64) -> bool {
        version < self.checkpoint_next_version
    }

    /// The bytes of extents read so far, and the total to read.
    pub const fn progress(&self) -> (u64, u64) {
        (self.bytes_done, self.bytes_total)
    }
}

impl Log {
    /// Opens the log of a pool's file. The scan finds the records that are not covered by `state`,
    /// which comes from a checkpoint. A new file has none. The pool ID and extent size are taken
    /// from the file.
    ///
    /// # Errors
    /// If the capacity is invalid, the address space cannot be reserved, or the requested mapping
    /// mode is unavailable.
    pub fn from_file(
        file: PoolFile,
        config: LogConfig,
        state: Option<&LogState>,
    ) -> Result<(Self, RecoveryScan), PoolError> {
        let dax = match config.map_mode {
            MapMode::File => None,
            _ if !file.may_write() => None,
            MapMode::Auto => detect_optional_dax(file.file()).map_err(|source| {
                PoolError::File { path: file.path().to_owned(), operation: "probe", source }
            })?,
            MapMode::EmulatedDax => Some(DaxMode::emulated()),
            MapMode::Dax => {
                let not_dax = |source| PoolError::NotDax { path: file.path().to_owned(), source };
                Some(detect_dax(file.file()).map_err(not_dax)?)
            }
        };
        match dax {
            Some(mode) => Self::from_dax_file(file, config, mode, state),
            None => Ok(Self::from_ordinary_file(file, config)?.begin_scan(state)),
        }
    }

    /// Opens the log of a file on persistent memory.
    fn from_dax_file(
        mut file: PoolFile,
        config: LogConfig,
        mode: DaxMode,
        state: Option<&LogState>,
    ) -> Result<(Self, RecoveryScan), PoolError> {
        let config = config.with_superblock(file.superblock());
        let (holes, bytes) = (file.prepare_for_dax()?, file.bytes());
        let addressable = config.addressable_with_backing_store(bytes)?;
        let mapping = PoolMapping::anonymous(config.mapped_bytes(addressable), config.huge_pages)?;
        let domain = PersistenceDomain::Dax(mode);
        let mut log = Self::with_backing_store(config, mapping, addressable, bytes, domain);
        log.superblock_state = Some(Box::new(SuperblockState::new(file.superblock())));
        log.file = Some(file);
        log.map_dax_file(mode, &holes)?;
        let (mut log, scan) = log.begin_scan(state);
        log.fill_recovered_holes(holes)?;
        Ok((log, scan))
    }

    fn from_ordinary_file(file: PoolFile, config: LogConfig) -> Result<Self, PoolError> {
        let config = config.with_superblock(file.superblock());
        let bytes = file.bytes();
        let addressable = config.addressable_with_backing_store(bytes)?;
        let mut mapping =
            PoolMapping::anonymous(config.mapped_bytes(addressable), config.huge_pages)?;
        if !file.is_new() {
            file.read_headers_ahead();
            mapping.map_file(file.file(), bytes.next_multiple_of(PAGE_BYTES))?;
        }
        let mut log =
            Self::with_backing_store(config, mapping, addressable, bytes, PersistenceDomain::File);
        let holes = file.holes()?;
        log.extents.register_holes(&holes);
        if crate::filesystem::is_on_tmpfs(file.file()) {
            log.unmap_holes(holes);
        }
        log.superblock_state = Some(Box::new(SuperblockState::new(file.superblock())));
        if !file.is_new() {
            log.file_mapped = super::FileMappedExtents::new(log.extents.len());
            log.begin_file_reads();
        }
        log.file = Some(file);
        log.check_free_space();
        Ok(log)
    }

    /// Opens the log of a pool from an image of its file, including the superblocks.
    ///
    /// # Errors
    /// As [`Log::from_file`].
    pub fn from_image(
        image: &[u8],
        config: LogConfig,
        state: Option<&LogState>,
    ) -> Result<(Self, RecoveryScan), PoolError> {
        Ok(Self::from_bytes(image, config, PersistenceDomain::File)?.begin_scan(state))
    }

    /// Opens the log of a pool on simulated persistent memory, from an image of its superblocks and
    /// whole extents.
    ///
    /// # Errors
    /// As [`Log::from_file`].
    pub fn from_simulated(
        image: &[u8],
        config: LogConfig,
        state: Option<&LogState>,
        pmem: Box<dyn SimulatedPmem>,
    ) -> Result<(Self, RecoveryScan), PoolError> {
        Ok(Self::from_bytes(image, config, PersistenceDomain::Simulated(pmem))?.begin_scan(state))
    }

    fn from_bytes(
        image: &[u8],
        config: LogConfig,
        domain: PersistenceDomain,
    ) -> Result<Self, PoolError> {
        let config = LogConfig { is_recoverable: true, ..config };
        let bytes = image.len() as u64;
        let addressable = config.addressable_with_backing_store(bytes)?;
        let mut mapping =
            PoolMapping::anonymous(config.mapped_bytes(addressable), config.huge_pages)?;
        mapping.bytes_mut(0..bytes).copy_from_slice(image);
        let mut log = Self::with_backing_store(config, mapping, addressable, bytes, domain);
        let superblocks = image.first_chunk().and_then(|bytes| Superblock::newest(bytes).ok());
        log.superblock_state =
            superblocks.map(|superblock| Box::new(SuperblockState::new(&superblock)));
        Ok(log)
    }

    fn with_backing_store(
        config: LogConfig,
        mapping: PoolMapping,
        addressable: usize,
        bytes: u64,
        domain: PersistenceDomain,
    ) -> Self {
        let extents = bytes
            .saturating_sub(SUPERBLOCKS_BYTES as u64)
            .div_ceil(config.extent_bytes as u64) as usize;
        let mut extents = ExtentTable::with_backing_store(
            config.pool_id,
            config.extent_bytes,
            addressable,
            extents,
            domain.is_dax(),
        );
        extents.set_growth_min(config.growth_bytes_min);
        let mut log = Self::from_parts(config, mapping, extents);
        log.extents_max = addressable;
        log.durability = Some(Box::default());
        log.domain = domain;
        log.backing_bytes_allocated = bytes;
        log
    }

    pub(super) fn begin_scan(mut self, state: Option<&LogState>) -> (Self, RecoveryScan) {
        let mut scan = RecoveryScan {
            tail_survey: None,
            planned: Vec::new(),
            next_planned: 0,
            reader: None,
            dropped_extents: Vec::new(),
            already_freed: Vec::new(),
            unsealed_extents: Vec::new(),
            truncated_extent: None,
            discarded_ranges: Vec::new(),
            gaps: Vec::new(),
            headerless: Vec::new(),
            freed_run_bodies: Vec::new(),
            version_max: 0,
            index_size_hint: 0,
            collection_id_max: 0,
            is_all_zeros: false,
            is_unchanged_since_checkpoint: false,
            report: RecoveryReport::default(),
            bytes_total: 0,
            bytes_done: 0,
            checkpointed: HashMap::new(),
            stale_extents: StaleExtents::default(),
            checkpoint_next_sequence: 0,
            checkpoint_next_version: 0,
            checkpointed_ends: Vec::new(),
            ordinals: HashMap::new(),
        };
        self.begin_probes();
        let headers = self.find_headers();
        let found = &headers.valid;
        for (id, header) in found {
            self.extents.add_recovered(*id, header);
            scan.version_max = scan.version_max.max(header.version_base.saturating_sub(1));
        }
        let appended = found.iter().filter(|(_, header)| header.kind != ExtentKind::Compacted);
        self.recovered_tail.sequence_appended =
            appended.map(|(_, header)| header.sequence).max().unwrap_or(0);
        self.recovered_tail.sequence_max = headers.sequence_max();
        self.extents.skip_sequences(headers.sequence_max() + 1);
        scan.is_all_zeros = headers.sequence_max() == 0 && self.is_all_zeros();
        scan.report.extents = found.len() as u64;
        scan.index_size_hint = found.first().map_or(0, |(_, newest)| newest.index_size_hint);
        scan.report.extents_total = self.extents.len() as u64;
        scan.report.extents_freed = headers.freed_count();
        for (_, header) in found {
            scan.report.extent_kinds[header.kind as usize] += 1;
        }
        let trusted = state.filter(|state| !state.replays_all);
        if let Some(state) = trusted {
            self.apply_checkpoint(state, &headers, &mut scan);
        }
        scan.freed_run_bodies.clone_from(&headers.freed_run_bodies);
        scan.bytes_total = headers.valid.len() as u64 * self.extents.extent_bytes();
        scan.is_unchanged_since_checkpoint =
            trusted.is_some_and(|state| self.extents.next_sequence() <= state.next_sequence);
        let tail = self.survey_tail(headers, state, &mut scan);
        scan.tail_survey = Some(Box::new(tail));
        (self, scan)
    }

    /// Decides which records are valid, given the verdict on the transactions that all shards found
    /// ([`RecoveryScan::transaction_marks`]). This is not needed if there are none.
    ///
    /// # Panics
    /// If it was already decided.
    pub fn apply_verdict(&mut self, scan: &mut RecoveryScan, verdict: &RecoveryVerdict) {
        let tail = scan.tail_survey.take().expect("a recovery is decided once");
        self.plan_reads(&tail, verdict, scan);
        let scanned = scan.planned.iter().filter(|read| read.checkpointed.0 == 0);
        self.choose_scan_reads(&scanned.map(|read| read.id).collect::<Vec<_>>());
        scan.bytes_total = scan.planned.len() as u64 * self.extents.extent_bytes();
        let drops_nothing = scan.dropped_extents.is_empty() && scan.already_freed.is_empty();
        let is_clean = drops_nothing && scan.headerless.is_empty() && scan.report.damage.is_empty();
        if scan.is_unchanged_since_checkpoint && scan.planned.is_empty() && is_clean {
            // Nothing was written after the checkpoint, which covers only synced data.
            let sync = self.durability.as_mut().expect("a log that is recovered has a medium");
            sync.synced = SyncPoint {
                next_sequence: self.extents.next_sequence(),
                open_extents: [(0, 0); 2],
            };
            // One sync is still awaited, because the invalidation of a free extent's header may be
            // only cached.
        }
    }

    /// Whether all extents are zeros: nothing was ever written, or none of it survived.
    fn is_all_zeros(&self) -> bool {
        let mut pages =
            (SUPERBLOCKS_BYTES as u64..self.backing_bytes()).step_by(PAGE_BYTES as usize);
        pages.all(|start| self.try_bytes(start..start + PAGE_BYTES).is_some_and(is_zero))
    }

    /// Applies a checkpoint's accounting to the extents that still exist.
    fn apply_checkpoint(
        &mut self,
        state: &LogState,
        headers: &ExtentHeaders,
        scan: &mut RecoveryScan,
    ) {
        scan.version_max = scan.version_max.max(state.next_version.saturating_sub(1));
        (scan.checkpointed, scan.stale_extents) = self.checkpointed_extents(state);
        scan.checkpoint_next_sequence = state.next_sequence;
        scan.checkpoint_next_version = state.next_version;
        self.verification.is_replaying = true;
        scan.checkpointed_ends = vec![0; self.extents.len()];
        for (id, checkpointed) in &scan.checkpointed {
            let run = id.index()..id.index() + self.extents.get(*id).run_len as usize;
            let end = self.extents.records_start(*id) + checkpointed.used_bytes;
            scan.checkpointed_ends[run].fill(end);
            checkpointed.apply(self.extents.get_mut(*id));
            self.set_unverified(*id, true);
            self.bytes_used += checkpointed.used_bytes;
            self.bytes_live += checkpointed.live_bytes;
            self.bytes_tombstones += checkpointed.tombstone_bytes;
        }
        let is_gone = |index: &u32| !scan.checkpointed.contains_key(&ExtentId::from_index(*index));
        let lost = state.extents.iter().filter(|(index, _)| is_gone(index));
        let lost = lost
            .filter(|(index, checkpointed)| !headers.was_written((checkpointed.sequence, *index)));
        scan.report.damage.extend(lost.map(|(index, checkpointed)| DamagedRange {
            extent: *index,
            byte: self.extents.start_offset(ExtentId::from_index(*index)),
            len: checkpointed.used_bytes,
            kind: DamageKind::Header,
        }));
        self.extents.skip_sequences(state.next_sequence);
    }

    /// The next valid record before the end of the log, or `None` when all are read. Damage is
    /// added to the report and skipped. The record counts as dead until
    /// [`Log::mark_recovered_live`].
    ///
    /// # Panics
    /// If there are undecided transactions ([`Log::apply_verdict`]).
    pub fn scan_next(&mut self, scan: &mut RecoveryScan) -> Option<WalkedRecord<'_>> {
        if scan.tail_survey.is_some() {
            assert!(!scan.has_transaction_marks(), "transactions are decided first");
            self.apply_verdict(scan, &RecoveryVerdict::default());
        }
        loop {
            let mut reader = match scan.reader.take() {
                Some(reader) => reader,
                None => {
                    let planned = *scan.planned.get(scan.next_planned)?;
                    self.read_extents_ahead((&scan.planned, scan.next_planned), |next| next.id);
                    scan.next_planned += 1;
                    let (used, records) = planned.checkpointed;
                    ExtentReader::new(self, planned.id, planned.durable_bytes, planned.read_limit)
                        .skip_checkpointed(used, records)
                }
            };
            match reader.read_next(self) {
                ReadStep::Record { offset, version } => {
                    let record = self.read(offset);
                    let (len, id) = (record.stored_bytes() as u64, record.id());
                    let is_internal = record.is_internal() || scan.is_discarded(offset);
                    scan.collection_id_max =
                        scan.collection_id_max.max(id.map_or(0, |id| id.raw()));
                    scan.version_max = scan.version_max.max(version);
                    scan.report.records += 1;
                    scan.report.record_kinds[record.kind() as usize] += 1;
                    scan.report.bytes += len;
                    self.count_read(&reader);
                    scan.reader = Some(reader);
                    if !is_internal {
                        return Some(WalkedRecord { offset, version, record: self.read(offset) });
                    }
                }
                ReadStep::Gap { byte, len, missing_records } => {
                    let extent = reader.id().raw();
                    scan.report.damage.push(DamagedRange {
                        extent,
                        byte,
                        len,
                        kind: DamageKind::Records,
                    });
                    scan.gaps.push(DamagedGap { id: reader.id(), byte, len, missing_records });
                    scan.reader = Some(reader);
                }
                ReadStep::ExtentEnd(end) => {
                    self.finish_extent(&reader, end, scan);
                    scan.bytes_done += self.extents.extent_bytes();
                }
            }
        }
    }

    /// Counts the bytes read so far as used. This happens before a record can be marked live, so
    /// that the usage is always consistent.
    fn count_read(&mut self, reader: &ExtentReader) {
        let extent = self.extents.get_mut(reader.id());
        self.bytes_used += reader.used_bytes() - extent.used_bytes;
        extent.used_bytes = reader.used_bytes();
        extent.record_count = reader.ordinal();
    }

    fn finish_extent(&mut self, reader: &ExtentReader, end: ExtentEnd, scan: &mut RecoveryScan) {
        self.count_read(reader);
        let extent = reader.id().raw();
        match end {
            ExtentEnd::Sealed | ExtentEnd::Complete => {}
            ExtentEnd::Damaged { byte, len } => {
                scan.report.damage.push(DamagedRange {
                    extent,
                    byte,
                    len,
                    kind: DamageKind::Records,
                });
            }
            ExtentEnd::Unsealed { byte } => {
                scan.report.damage.push(DamagedRange {
                    extent,
                    byte,
                    len: 0,
                    kind: DamageKind::Seal,
                });
            }
        }
        let needs_seal = !matches!(end, ExtentEnd::Sealed | ExtentEnd::Complete)
            && !scan.unsealed_extents.contains(&reader.id());
        if needs_seal {
            scan.unsealed_extents.push(reader.id());
        }
    }
}

impl RecoveryScan {
    /// Whether a checkpoint covers the whole extent.
    fn is_fully_checkpointed(&self, id: ExtentId) -> bool {
        self.checkpointed.get(&id).is_some_and(|known| known.is_sealed)
    }

    /// Whether an extent was already free at the checkpoint, and only its header remained.
    fn was_free_at_checkpoint(&self, id: ExtentId, header: &ExtentHeader) -> bool {
        header.sequence < self.checkpoint_next_sequence && !self.checkpointed.contains_key(&id)
    }

    /// Whether the records returned so far came in version order, as the appended ones do.
    fn is_in_order(&self, log: &Log) -> bool {
        self.reader
            .as_ref()
            .is_some_and(|reader| log.extents.get(reader.id()).kind != ExtentKind::Compacted)
    }
}

/// Whether all bytes are zeros. Without an early exit, the loop is vectorized.
fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().fold(0, |all, byte| all | byte) == 0
}

fn parse_sync_marker(record: Record<'_>) -> Option<SyncPoint> {
    let is_marker = record.kind() == RecordKind::Meta && record.tag() == meta::SYNC_MARKER;
    if is_marker { SyncPoint::parse(record.value()) } else { None }
}

#[cfg(test)]
mod tests;
