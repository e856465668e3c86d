//! Recovery: finding the records of a pool again, with nothing to go by but its bytes.
//!
//! ```text
//!  headers ─▶ the unsynced end is surveyed ─▶ which transactions are whole? ─▶ Scan: every record that counts, in order
//!                                             decided for all shards together
//! ```
//!
//! An extent that was full is *sealed*, so that what is invalid before its seal is damage. The
//! extents that were not known synced when the newest one was opened (its header says so) are
//! surveyed first: the newest marker in them tells up to where all was durable, and what is invalid
//! before that is damage too. Behind it the appended extents are read in the order of their
//! versions, and end at the first record that is not whole, or at the beginning of the group that
//! it belongs to: what follows is dropped, whole or not, so that the state found is one that was.
//! (What compaction has copied is never newer than what was synced, so nothing beyond that end lies
//! anywhere else.)
//!
//! Records are handed out appended extents first, in the order of their versions, then what
//! compaction moved. So of two appended records of one key the later is the newer; one that was
//! moved tells its version ([`Log::is_newer`]).
//!
//! What was dropped must stay so: first the headers of dropped extents are made invalid, and when
//! that is synced, the extents that ended early get their seals ([`Log::is_settled`]), and places
//! without header one that is invalid. Not before: what recovery reads of a file may be cached and
//! not synced, if a process was killed, so that a loss of power takes it back. Where the head of a
//! run seems to be freed, its header may yet be there again, and its records must then be whole:
//! what lies in a place that seems to be free is written to when nothing can come back any more.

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

/// Sequences that no extent gets after a recovery, at least: more than extents can have been opened
/// since the last sync.
const SEQUENCES_SKIPPED: u64 = 1 << 16;

/// What is to be read of an extent.
#[derive(Clone, Copy, Debug)]
struct Planned {
    id: ExtentId,
    /// Bytes of records up to which all must be whole; `None`: to the seal.
    durable: Option<u64>,
    /// Bytes of records to be read; `None`: to the seal.
    until: Option<u64>,
    /// Bytes and number of records that a checkpoint knows.
    known: (u64, u64),
}

/// Damaged records between whole ones.
#[derive(Clone, Copy, Debug)]
struct Gap {
    id: ExtentId,
    byte: u64,
    len: u64,
    /// How many they were.
    missing: u64,
}

/// A recovery under way: where it is in the log.
#[derive(Debug)]
pub struct Scan {
    /// What was surveyed, until it is decided what of it counts.
    ending: Option<Box<Ending>>,
    planned: Vec<Planned>,
    at: usize,
    reader: Option<Reader>,
    /// Extents behind the end of the log.
    dropped: Vec<ExtentId>,
    /// Extents that were free when the checkpoint was taken, and whose headers are still there.
    left_over: Vec<ExtentId>,
    /// Extents that end without a seal.
    unsealed: Vec<ExtentId>,
    /// The one among them that ends before a transaction which others had seen.
    cut: Option<ExtentId>,
    /// Bytes of records that belong to transactions that are not whole.
    void: Vec<Range<u64>>,
    gaps: Vec<Gap>,
    /// Extents whose headers are gone: never written whole, or damaged. They get one that is
    /// invalid on purpose.
    headerless: Vec<Headerless>,
    /// Free places that get one, too, before anything is opened: bodies of runs that were freed.
    bodies: Vec<ExtentId>,
    version_max: u64,
    hint: u64,
    id_max: u64,
    /// The pool's extents are zeros.
    is_untouched: bool,
    /// No extent was opened since the checkpoint.
    is_as_it_was: bool,
    report: RecoveryReport,
    bytes_total: u64,
    bytes_done: u64,
    /// Extents of which a checkpoint knows the beginning, or all.
    known: HashMap<ExtentId, KnownExtent>,
    stale: Stale,
    /// Extents of lower sequences are known, or were free.
    known_before: u64,
    /// Ordinals of records by their offsets, of extents for which they were asked.
    ordinals: HashMap<ExtentId, HashMap<u64, u64>>,
}

impl Scan {
    /// What was found so far.
    pub const fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// The number that the newest extent's header carries for the layer above; 0 for none.
    pub const fn hint(&self) -> u64 {
        self.hint
    }

    /// The extents of the checkpoint that are not as they were.
    pub const fn stale(&self) -> &Stale {
        &self.stale
    }

    /// Bytes of extents that were read, and of all that are to be.
    pub const fn progress(&self) -> (u64, u64) {
        (self.bytes_done, self.bytes_total)
    }
}

impl Log {
    /// The log of a pool's file. The scan finds what it holds beyond `state`, which is what a
    /// checkpoint says of it; a new one holds nothing. Pool id and extent size are those of the
    /// file.
    ///
    /// # Errors
    /// The capacity is not possible, the system refuses the addresses, or it is to be mapped as it
    /// cannot be.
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

    /// The log of a file whose memory is the medium.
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
            // They are zeros in any case.
            holes.into_iter().for_each(|hole| log.mapping.give_back(hole));
        }
        log.facts = Some(Box::new(Facts::new(file.superblock())));
        log.file = Some(file);
        log.look_at_room();
        Ok(log)
    }

    /// The log of a pool whose file would hold these bytes, superblocks included.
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

    /// The log of a pool in simulated memory that is its medium and held these bytes, superblocks
    /// and whole extents, when it was opened.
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

    /// Decides which records count, by what was found of transactions ([`Scan::marks`]) on all
    /// shards. Without any, that is not needed.
    ///
    /// # Panics
    /// If it was decided before.
    pub fn decide(&mut self, scan: &mut Scan, verdict: &Verdict) {
        let ending = scan.ending.take().expect("a recovery is decided once");
        self.plan(&ending, verdict, scan);
        scan.bytes_total = scan.planned.len() as u64 * self.extents.bytes();
        let is_whole = scan.dropped.is_empty() && scan.left_over.is_empty();
        let is_clean = is_whole && scan.headerless.is_empty() && scan.report.damage.is_empty();
        if scan.is_as_it_was && scan.planned.is_empty() && is_clean {
            // Nothing came after the checkpoint, which counts only what was synced.
            let sync = self.sync.as_mut().expect("a log that is recovered has a medium");
            sync.synced = Synced { next_sequence: self.extents.next_sequence(), open: [(0, 0); 2] };
            // One sync is waited for even so: that a header is invalid may be cached and no more,
            // and its place is free.
        }
    }

    /// Whether nothing was ever written to any extent, or none of it is left.
    fn is_untouched(&self) -> bool {
        let bytes = self.mapping.bytes(SUPERBLOCKS_BYTES as u64..self.medium_bytes());
        bytes.chunks(PAGE_BYTES as usize).all(|page| page.iter().all(|byte| *byte == 0))
    }

    /// Takes over what a checkpoint says of extents that are still there.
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

    /// The next record of a recovery, whole and before the end of the log; `None` when all are
    /// read. Damage is added to the report, and passed over. The record counts as dead until
    /// [`Log::found_live`].
    ///
    /// # Panics
    /// If there are transactions of which nothing was decided ([`Log::decide`]).
    pub fn scan_next(&mut self, scan: &mut Scan) -> Option<Found<'_>> {
        if scan.ending.is_some() {
            assert!(!scan.has_marks(), "units of work are decided first");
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

    /// Counts what was read of an extent as used: before a record of it can be found alive, so that
    /// usage is right at any moment.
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
    /// Whether a checkpoint knows all of an extent.
    fn is_known_whole(&self, id: ExtentId) -> bool {
        self.known.get(&id).is_some_and(|known| known.is_sealed)
    }

    /// Whether an extent was freed when the checkpoint was taken, and only its header was still
    /// there.
    fn was_free(&self, id: ExtentId, header: &ExtentHeader) -> bool {
        header.sequence < self.known_before && !self.known.contains_key(&id)
    }

    /// Whether the records handed out so far came in the order of their versions: the appended ones
    /// do.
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
