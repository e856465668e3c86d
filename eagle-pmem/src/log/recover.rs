//! Crash recovery: finds the records of a pool from its bytes alone.
//!
//! ```text
//!  headers ─▶ survey the unsynced tail ─▶ which transactions are complete? ─▶ scan valid records
//!                                         (decided for all shards together)
//! ```
//!
//! A full extent is *sealed*, so anything invalid before its seal is damage. The extents that were
//! not known to be synced when the newest one was opened (as its header records) are surveyed
//! first. Their newest marker says how far everything was durable, and anything invalid before that
//! point is also damage. After it, the appended extents are read in version order. The log ends at
//! the first invalid record, or at the start of that record's group. Everything later is dropped,
//! valid or not, so that the recovered state is one that really existed. (Compaction never copies
//! records that are newer than the synced point, so nothing beyond that end exists elsewhere.)
//!
//! Records are returned from the appended extents first, in version order, and then from those of
//! compaction. So of two appended records of one key the later is newer, while a moved record
//! carries its version ([`Log::is_newer`]).
//!
//! Dropped data must stay dropped. First the headers of dropped extents are invalidated. Once that
//! is synced, the extents that ended early get their seals ([`Log::is_settled`]), and extents
//! without a header get an invalid one. This must wait because, after a process was killed,
//! recovery may read cached data that a power loss can still undo. The header of a run that looks
//! freed may then reappear, and its records must still be intact. So an extent that looks free is
//! written only once nothing can reappear.

mod ending;
mod found;
mod headers;
mod plan;
mod reader;
mod report;

pub use plan::Verdict;
pub use report::{Damage, DamageKind, EXTENT_KINDS, KINDS, RecoveryReport};

use super::facts::Facts;
use super::state::{KnownExtent, LogState, Stale};
use super::{Log, LogConfig, Place};
use crate::domain::{Domain, MapMode, Persistence, WriteBack, write_back_of};
use crate::error::PoolError;
use crate::extent::{ExtentId, Extents};
use crate::layout::{ExtentHeader, ExtentKind, PAGE_BYTES, SUPERBLOCKS_BYTES, meta};
use crate::log::Found;
use crate::mapping::{Mapping, Sharing};
use crate::pool::PoolFile;
use crate::record::{Kind, Record};
use crate::superblock::Superblock;
use crate::sync::Synced;
use headers::{Headerless, Headers};
use plan::Ending;
use reader::{End, Reader, Step};
use std::collections::HashMap;
use std::ops::Range;

/// The minimum number of sequences that are skipped after a recovery: more than the number of
/// extents that can have been opened since the last sync.
const SEQUENCES_SKIPPED: u64 = 1 << 16;

/// The part of an extent to read.
#[derive(Clone, Copy, Debug)]
struct Planned {
    id: ExtentId,
    /// The number of record bytes that must be valid; `None` for all up to the seal.
    durable: Option<u64>,
    /// The number of record bytes to read; `None` for all up to the seal.
    until: Option<u64>,
    /// The size and count of the records that a checkpoint covers.
    known: (u64, u64),
}

/// A range of damaged records between valid ones.
#[derive(Clone, Copy, Debug)]
struct Gap {
    id: ExtentId,
    byte: u64,
    len: u64,
    /// The number of records that it held.
    missing: u64,
}

/// The state of a recovery in progress.
#[derive(Debug)]
pub struct Scan {
    /// The surveyed tail, until it is decided which of its records are valid.
    ending: Option<Box<Ending>>,
    planned: Vec<Planned>,
    at: usize,
    reader: Option<Reader>,
    /// Extents after the end of the log.
    dropped: Vec<ExtentId>,
    /// Extents that were free when the checkpoint was taken, but still have valid headers.
    left_over: Vec<ExtentId>,
    /// Extents that end without a seal.
    unsealed: Vec<ExtentId>,
    /// The one among them that ends before a transaction that others had seen.
    cut: Option<ExtentId>,
    /// Byte ranges of records that belong to incomplete transactions.
    void: Vec<Range<u64>>,
    gaps: Vec<Gap>,
    /// Extents whose headers were torn or damaged. They get a deliberately invalid one.
    headerless: Vec<Headerless>,
    /// The bodies of freed runs, which also get such a header before any extent is opened.
    bodies: Vec<ExtentId>,
    version_max: u64,
    hint: u64,
    id_max: u64,
    /// All extents of the pool are zeros.
    is_untouched: bool,
    /// No extent was opened since the checkpoint.
    is_as_it_was: bool,
    report: RecoveryReport,
    bytes_total: u64,
    bytes_done: u64,
    /// Extents that a checkpoint covers, in part or fully.
    known: HashMap<ExtentId, KnownExtent>,
    stale: Stale,
    /// Extents with lower sequences are covered by the checkpoint, or were free.
    known_before: u64,
    /// Record ordinals by offset, for the extents in which they were needed.
    ordinals: HashMap<ExtentId, HashMap<u64, u64>>,
}

impl Scan {
    /// The findings so far.
    pub const fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// The shard's hint from the newest extent's header; 0 for none.
    pub const fn hint(&self) -> u64 {
        self.hint
    }

    /// The extents that have been freed or reused since the checkpoint.
    pub const fn stale(&self) -> &Stale {
        &self.stale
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
    pub fn of_file(
        file: PoolFile,
        config: LogConfig,
        state: Option<&LogState>,
    ) -> Result<(Self, Scan), PoolError> {
        let write_back = match config.map {
            MapMode::File => None,
            _ if !file.may_write() => None,
            MapMode::Auto => write_back_of(file.file()).ok(),
            MapMode::Dax => {
                let refused = |source| PoolError::NotDax { path: file.path().to_owned(), source };
                Some(write_back_of(file.file()).map_err(refused)?)
            }
        };
        let log = match write_back {
            Some(write_back) => Self::of_memory(file, config, write_back, Sharing::Sync),
            None => Self::of_ordinary_file(file, config),
        };
        Ok(log?.begin_scan(state))
    }

    /// Opens the log of a file on persistent memory.
    pub(super) fn of_memory(
        mut file: PoolFile,
        config: LogConfig,
        write_back: WriteBack,
        sharing: Sharing,
    ) -> Result<Self, PoolError> {
        let config = config.of_pool(file.superblock());
        let addressable = config.addressable_on_medium(file.bytes())?;
        let len = config.mapped_bytes(addressable);
        let bytes = file.make_whole()?;
        let mut mapping = Mapping::anonymous(len, config.huge_pages)?;
        mapping
            .map_shared(file.file(), 0..bytes, sharing)
            .map_err(|source| PoolError::Map { bytes, source })?;
        let mut log = Self::on_medium(config, mapping, addressable, bytes, Domain::Dax(write_back));
        log.sharing = sharing;
        log.facts = Some(Box::new(Facts::new(file.superblock())));
        log.file = Some(file);
        Ok(log)
    }

    fn of_ordinary_file(file: PoolFile, config: LogConfig) -> Result<Self, PoolError> {
        let config = config.of_pool(file.superblock());
        let bytes = file.bytes();
        let addressable = config.addressable_on_medium(bytes)?;
        let mut mapping = Mapping::anonymous(config.mapped_bytes(addressable), config.huge_pages)?;
        #[cfg(not(miri))]
        if !file.is_new() {
            file.read_headers_ahead();
            mapping.map_file(file.file(), bytes.next_multiple_of(PAGE_BYTES))?;
        }
        let mut log = Self::on_medium(config, mapping, addressable, bytes, Domain::File);
        let holes = file.holes()?;
        log.extents.found_holes(&holes);
        if crate::place::is_in_memory(file.file()) {
            // Holes read as zeros anyway.
            holes.into_iter().for_each(|hole| log.mapping.give_back(hole));
        }
        log.facts = Some(Box::new(Facts::new(file.superblock())));
        log.file = Some(file);
        log.look_at_room();
        Ok(log)
    }

    /// Opens the log of a pool from an image of its file, including the superblocks.
    ///
    /// # Errors
    /// As [`Log::of_file`].
    pub fn of_image(
        image: &[u8],
        config: LogConfig,
        state: Option<&LogState>,
    ) -> Result<(Self, Scan), PoolError> {
        Ok(Self::of_bytes(image, config, Domain::File)?.begin_scan(state))
    }

    /// Opens the log of a pool on simulated persistent memory, from an image of its superblocks and
    /// whole extents.
    ///
    /// # Errors
    /// As [`Log::of_file`].
    pub fn of_simulated(
        image: &[u8],
        config: LogConfig,
        state: Option<&LogState>,
        medium: Box<dyn Persistence>,
    ) -> Result<(Self, Scan), PoolError> {
        Ok(Self::of_bytes(image, config, Domain::Simulated(medium))?.begin_scan(state))
    }

    fn of_bytes(image: &[u8], config: LogConfig, domain: Domain) -> Result<Self, PoolError> {
        let config = LogConfig { replayed: true, ..config };
        let bytes = image.len() as u64;
        let addressable = config.addressable_on_medium(bytes)?;
        let mut mapping = Mapping::anonymous(config.mapped_bytes(addressable), config.huge_pages)?;
        mapping.bytes_mut(0..bytes).copy_from_slice(image);
        let mut log = Self::on_medium(config, mapping, addressable, bytes, domain);
        let superblocks = image.first_chunk().and_then(|bytes| Superblock::newest(bytes).ok());
        log.facts = superblocks.map(|superblock| Box::new(Facts::new(&superblock)));
        Ok(log)
    }

    fn on_medium(
        config: LogConfig,
        mapping: Mapping,
        addressable: usize,
        bytes: u64,
        domain: Domain,
    ) -> Self {
        let extents = bytes
            .saturating_sub(SUPERBLOCKS_BYTES as u64)
            .div_ceil(config.extent_bytes as u64) as usize;
        let mut extents = Extents::on_medium(
            config.pool_id,
            config.extent_bytes,
            addressable,
            extents,
            domain.is_in_place(),
        );
        extents.set_growth_min(config.growth_bytes_min);
        let mut log = Self::of_parts(config, mapping, extents);
        log.extents.set_places((config.capacity_bytes / config.extent_bytes as u64) as usize);
        log.extents_max_privileged = addressable;
        log.sync = Some(Box::default());
        log.domain = domain;
        log.medium_bytes_seen = bytes;
        log
    }

    pub(super) fn begin_scan(mut self, state: Option<&LogState>) -> (Self, Scan) {
        let mut scan = Scan {
            ending: None,
            planned: Vec::new(),
            at: 0,
            reader: None,
            dropped: Vec::new(),
            left_over: Vec::new(),
            unsealed: Vec::new(),
            cut: None,
            void: Vec::new(),
            gaps: Vec::new(),
            headerless: Vec::new(),
            bodies: Vec::new(),
            version_max: 0,
            hint: 0,
            id_max: 0,
            is_untouched: false,
            is_as_it_was: false,
            report: RecoveryReport::default(),
            bytes_total: 0,
            bytes_done: 0,
            known: HashMap::new(),
            stale: Stale::default(),
            known_before: 0,
            ordinals: HashMap::new(),
        };
        let headers = self.find_headers();
        let found = &headers.found;
        for (id, header) in found {
            self.extents.found(*id, header);
            scan.version_max = scan.version_max.max(header.version_base.saturating_sub(1));
        }
        let appended = found.iter().filter(|(_, header)| header.kind != ExtentKind::Compacted);
        self.recovered_tail.sequence_appended =
            appended.map(|(_, header)| header.sequence).max().unwrap_or(0);
        self.recovered_tail.sequence_max = headers.sequence_max();
        self.extents.skip_sequences(headers.sequence_max() + 1);
        scan.is_untouched = headers.sequence_max() == 0 && self.is_untouched();
        scan.report.extents = found.len() as u64;
        scan.hint = found.first().map_or(0, |(_, newest)| newest.hint);
        scan.report.extents_all = self.extents.len() as u64;
        scan.report.extents_freed = headers.freed();
        for (_, header) in found {
            scan.report.extent_kinds[header.kind as usize] += 1;
        }
        if let Some(state) = state {
            self.take_state(state, &headers, &mut scan);
        }
        scan.bodies.clone_from(&headers.bodies);
        scan.bytes_total = headers.found.len() as u64 * self.extents.bytes();
        scan.is_as_it_was =
            state.is_some_and(|state| self.extents.next_sequence() <= state.next_sequence);
        let ending = self.survey_end(headers, &mut scan);
        scan.ending = Some(Box::new(ending));
        (self, scan)
    }

    /// Decides which records are valid, given the verdict on the transactions that all shards found
    /// ([`Scan::marks`]). This is not needed if there are none.
    ///
    /// # Panics
    /// If it was already decided.
    pub fn decide(&mut self, scan: &mut Scan, verdict: &Verdict) {
        let ending = scan.ending.take().expect("a recovery is decided once");
        self.plan(&ending, verdict, scan);
        scan.bytes_total = scan.planned.len() as u64 * self.extents.bytes();
        let is_whole = scan.dropped.is_empty() && scan.left_over.is_empty();
        let is_clean = is_whole && scan.headerless.is_empty() && scan.report.damage.is_empty();
        if scan.is_as_it_was && scan.planned.is_empty() && is_clean {
            // Nothing was written after the checkpoint, which covers only synced data.
            let sync = self.sync.as_mut().expect("a log that is recovered has a medium");
            sync.synced = Synced { next_sequence: self.extents.next_sequence(), open: [(0, 0); 2] };
            // One sync is still awaited, because the invalidation of a free extent's header may be
            // only cached.
        }
    }

    /// Whether all extents are zeros: nothing was ever written, or none of it survived.
    fn is_untouched(&self) -> bool {
        let bytes = self.mapping.bytes(SUPERBLOCKS_BYTES as u64..self.medium_bytes());
        bytes.chunks(PAGE_BYTES as usize).all(|page| page.iter().all(|byte| *byte == 0))
    }

    /// Applies a checkpoint's accounting to the extents that still exist.
    fn take_state(&mut self, state: &LogState, headers: &Headers, scan: &mut Scan) {
        scan.version_max = scan.version_max.max(state.next_version.saturating_sub(1));
        (scan.known, scan.stale) = self.known_extents(state);
        scan.known_before = state.next_sequence;
        for (id, known) in &scan.known {
            known.apply(self.extents.get_mut(*id));
            self.bytes_used += known.used;
            self.bytes_live += known.live;
            self.bytes_tombstones += known.tombstones;
        }
        let is_gone = |index: &u32| !scan.known.contains_key(&ExtentId::from_index(*index));
        let lost = state.extents.iter().filter(|(index, _)| is_gone(index));
        let lost = lost.filter(|(index, known)| !headers.was_written((known.sequence, *index)));
        scan.report.damage.extend(lost.map(|(index, known)| Damage {
            extent: *index,
            byte: self.extents.start(ExtentId::from_index(*index)),
            len: known.used,
            what: DamageKind::Header,
        }));
        self.extents.skip_sequences(state.next_sequence);
    }

    /// The next valid record before the end of the log, or `None` when all are read. Damage is
    /// added to the report and skipped. The record counts as dead until [`Log::found_live`].
    ///
    /// # Panics
    /// If there are undecided transactions ([`Log::decide`]).
    pub fn scan_next(&mut self, scan: &mut Scan) -> Option<Found<'_>> {
        if scan.ending.is_some() {
            assert!(!scan.has_marks(), "transactions are decided first");
            self.decide(scan, &Verdict::default());
        }
        loop {
            let mut reader = match scan.reader.take() {
                Some(reader) => reader,
                None => {
                    let planned = *scan.planned.get(scan.at)?;
                    scan.at += 1;
                    let (used, records) = planned.known;
                    Reader::new(self, planned.id, planned.durable, planned.until)
                        .behind(used, records)
                }
            };
            match reader.step(self) {
                Step::Record { offset, version } => {
                    let record = self.read(offset);
                    let (len, id) = (record.bytes_on_medium() as u64, record.id());
                    let is_own = record.is_own() || scan.is_void(offset);
                    scan.id_max = scan.id_max.max(id.map_or(0, |id| id.raw()));
                    scan.version_max = scan.version_max.max(version);
                    scan.report.records += 1;
                    scan.report.kinds[record.kind() as usize] += 1;
                    scan.report.bytes += len;
                    self.count_read(&reader);
                    scan.reader = Some(reader);
                    if !is_own {
                        return Some(Found { offset, version, record: self.read(offset) });
                    }
                }
                Step::Gap { byte, len, missing } => {
                    let extent = reader.id().raw();
                    scan.report.damage.push(Damage {
                        extent,
                        byte,
                        len,
                        what: DamageKind::Records,
                    });
                    scan.gaps.push(Gap { id: reader.id(), byte, len, missing });
                    scan.reader = Some(reader);
                }
                Step::End(end) => {
                    self.end_of_extent(&reader, end, scan);
                    scan.bytes_done += self.extents.bytes();
                }
            }
        }
    }

    /// Counts the bytes read so far as used. This happens before a record can be marked live, so
    /// that the usage is always consistent.
    fn count_read(&mut self, reader: &Reader) {
        let extent = self.extents.get_mut(reader.id());
        self.bytes_used += reader.used() - extent.used;
        extent.used = reader.used();
        extent.records = reader.ordinal();
    }

    fn end_of_extent(&mut self, reader: &Reader, end: End, scan: &mut Scan) {
        self.count_read(reader);
        let extent = reader.id().raw();
        match end {
            End::Sealed | End::Whole => {}
            End::Damaged { byte, len } => {
                scan.report.damage.push(Damage { extent, byte, len, what: DamageKind::Records });
            }
            End::Unsealed { byte } => {
                scan.report.damage.push(Damage { extent, byte, len: 0, what: DamageKind::Seal });
            }
        }
        let needs_seal =
            !matches!(end, End::Sealed | End::Whole) && !scan.unsealed.contains(&reader.id());
        if needs_seal {
            scan.unsealed.push(reader.id());
        }
    }
}

impl Scan {
    /// Whether a checkpoint covers the whole extent.
    fn is_known_whole(&self, id: ExtentId) -> bool {
        self.known.get(&id).is_some_and(|known| known.is_sealed)
    }

    /// Whether an extent was already free at the checkpoint, and only its header remained.
    fn was_free(&self, id: ExtentId, header: &ExtentHeader) -> bool {
        header.sequence < self.known_before && !self.known.contains_key(&id)
    }

    /// Whether the records returned so far came in version order, as the appended ones do.
    fn is_in_order(&self, log: &Log) -> bool {
        self.reader
            .as_ref()
            .is_some_and(|reader| log.extents.get(reader.id()).kind != ExtentKind::Compacted)
    }
}

fn marker_of(record: Record<'_>) -> Option<Synced> {
    let is_marker = record.kind() == Kind::Meta && record.tag() == meta::MARKER;
    if is_marker { Synced::parse(record.value()) } else { None }
}

#[cfg(test)]
mod tests;
