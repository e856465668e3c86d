//! Overlaps all kinds of readers on a log with a real file, while its extents are freed, moved to
//! the disk, loaded and reused. A simulated log has no file, so its readers unmap nothing.

use std::{fs::File, os::unix::fs::FileExt, path::Path};

use eagle_pmem::{Log, LogConfig, PinnedBytes, PoolFile, PoolOffset, RecordKind, RecordParts};
use eagle_tests::first_seeds;
use fastrand::Rng;

use crate::pool_file::superblock;

/// Three records fill an extent.
const VALUE_BYTES: usize = 20_000;
/// A snapshot unmaps pages after each 2 MiB, so the log must be larger.
const RECORDS: usize = 150;
const READERS_MAX: usize = 4;
const STEPS: usize = 400;

/// A record, and the byte that fills its value.
type StoredValue = (PoolOffset, u8);

fn assert_intact(log: &Log, values: &[StoredValue]) {
    for (offset, byte) in values {
        assert!(log.read(*offset).value() == [*byte; VALUE_BYTES], "{offset:?} has changed");
    }
}

/// A view, and the values that were live when it was taken.
struct ViewReader {
    view: Log,
    values: Vec<StoredValue>,
    read_count: usize,
}

struct ReaderFixture {
    log: Log,
    file: File,
    values: Vec<StoredValue>,
    readers: Vec<ViewReader>,
    references: Vec<(PinnedBytes, u8)>,
    rng: Rng,
}

impl ReaderFixture {
    fn new(dir: &Path, seed: u64) -> Self {
        let file = PoolFile::create(&dir.join("pool"), &superblock()).expect("a pool");
        let config = LogConfig::new(superblock().pool_id, 256 << 20);
        let (mut log, mut scan) = Log::from_file(file, config, None).expect("a log");
        assert!(log.scan_next(&mut scan).is_none());
        log.end_scan(scan);
        let rng = Rng::with_seed(seed);
        let file = File::options().write(true).open(dir.join("pool")).expect("it exists");
        let mut fixture = Self {
            log,
            file,
            values: Vec::new(),
            readers: Vec::new(),
            references: Vec::new(),
            rng,
        };
        (0..4).for_each(|_| fixture.sync());
        fixture.log.set_tiering(seed % 4 != 3);
        fixture.refill();
        fixture
    }

    fn sync(&mut self) {
        let log = &mut self.log;
        log.complete_reads();
        let commit = log.commit();
        let (position, ranges) = (commit.position, commit.ranges.to_vec());
        for range in ranges {
            self.file.write_all_at(log.bytes(range.clone()), range.start).expect("a write");
        }
        log.finish_write(position);
        while log.release_memory() {}
        let ticket = log.begin_sync();
        log.end_sync(ticket);
    }

    fn refill(&mut self) {
        let parts = RecordParts::new(RecordKind::String, b"key", &[]);
        while self.values.len() < RECORDS {
            let byte = self.rng.u8(1..);
            self.log.reserve(VALUE_BYTES + 100).expect("space");
            let offset = self.log.append_with(&parts, VALUE_BYTES, |value| value.fill(byte));
            self.values.push((offset, byte));
        }
    }

    /// Replaces adjacent records, often the newest, whose extents may not be synced yet.
    fn replace_values(&mut self) {
        let count = self.rng.usize(1..12);
        let end = if self.rng.bool() { RECORDS } else { self.rng.usize(count..RECORDS) };
        assert_intact(&self.log, &self.values[end - count..end]);
        self.values.drain(end - count..end).for_each(|(offset, _)| self.log.mark_dead(offset));
        self.refill();
    }

    /// Starts the reader of a command or of a snapshot.
    fn add_reader(&mut self) {
        let (is_brief, values) = (self.rng.bool(), self.values.clone());
        let view = if is_brief { self.log.brief_view() } else { self.log.read_only_view() };
        // SAFETY: it reads each of these values once, before it releases its extent.
        let mut view = unsafe { view.into_log() };
        if is_brief {
            assert!(view.verify_records(&mut values.iter().map(|value| value.0)));
        }
        self.readers.push(ViewReader { view, values, read_count: 0 });
    }

    fn advance_reader(&mut self) {
        // The oldest is the most likely, so that later readers outlive it by several syncs.
        let nth = if self.rng.bool() { 0 } else { self.rng.usize(..self.readers.len()) };
        let reader = &mut self.readers[nth];
        let end = RECORDS.min(reader.read_count + self.rng.usize(..RECORDS));
        assert_intact(&reader.view, &reader.values[reader.read_count..end]);
        reader.read_count = end;
        if end == RECORDS {
            self.readers.remove(nth);
            assert_intact(&self.log, &self.values);
        } else if self.rng.bool() {
            let rest = reader.values[end..].iter().map(|value| reader.view.extent_index(value.0));
            let needed = Vec::from_iter(rest);
            reader.view.retain_pins(|index| needed.contains(&index));
        }
    }

    /// Reads all references, drops the recalled ones and some others, and takes new ones.
    fn renew_references(&mut self) {
        self.references.retain(|(bytes, byte)| {
            assert!(**bytes == [*byte; VALUE_BYTES], "{bytes:?} have changed");
            !bytes.is_recalled() && self.rng.u8(..4) > 0
        });
        for from in [0, RECORDS - 12] {
            let (offset, byte) = self.values[self.rng.usize(from..RECORDS)];
            if let Some(bytes) = self.log.pin_bytes(self.log.read(offset).value()) {
                assert!(
                    !self.log.is_cold(offset) && !self.log.make_cold(self.log.extent_of(offset))
                );
                self.references.push((bytes, byte));
            }
        }
    }

    fn step(&mut self) {
        let extent = self.log.extent_of(self.values[self.rng.usize(..RECORDS)].0);
        match self.rng.u8(..18) {
            0..4 => self.replace_values(),
            4..7 => (0..self.rng.u8(1..5)).for_each(|_| self.sync()),
            7..9 if self.readers.len() < READERS_MAX => self.add_reader(),
            9..11 if !self.readers.is_empty() => self.advance_reader(),
            11 if self.log.is_tiered() => _ = self.log.make_cold(extent),
            12 => _ = self.log.fetch_extent(extent),
            13 => _ = self.log.move_pinned_to_disk(),
            14..16 => self.renew_references(),
            16 => self.log.release_cold_pages(),
            17 => while self.log.reduce_memory() {},
            _ => {}
        }
    }
}

#[test]
#[allow(clippy::print_stderr, reason = "a failure shows the seed that repeats it")]
fn overlapping_readers_change_no_record() {
    // Each reader finds the values from its start, and the log keeps the current ones.
    for seed in first_seeds(12, 0..200) {
        eprintln!("EAGLE_SEED={seed}");
        let dir = tempfile::tempdir().expect("a folder");
        let mut fixture = ReaderFixture::new(dir.path(), seed);
        (0..STEPS).for_each(|_| fixture.step());
        while !fixture.readers.is_empty() {
            fixture.advance_reader();
        }
        fixture.references.clear();
        fixture.sync();
        assert_eq!(fixture.log.bytes_pinned(), 0);
    }
}
