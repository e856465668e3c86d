//! Tests of [`super::PoolIo`] on a real file, with both backends.

use std::{
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use super::*;
use crate::{
    runtime::ring::{IoBackend, RingCompletion, on_both_backends},
    shared::faults::StorageFault,
};

on_both_backends!(
    ranges_are_written_at_their_offsets_and_then_synced,
    a_direct_write_syncs_itself_if_nothing_else_is_unsynced,
    a_write_and_an_earlier_sync_are_in_flight_together,
    a_short_write_is_done_in_full_before_its_sync,
    errors_are_reported_once_and_a_failed_write_has_no_sync,
    a_failed_write_after_unsynced_ones_is_final,
    a_scrub_read_returns_the_file_contents,
    short_reads_are_continued,
    the_file_grows_by_zeros,
    a_growth_writes_no_zeros_unless_they_are_needed,
    holes_are_punched_and_filled_again,
);

const CORE: CoreId = CoreId(0);

/// An unnamed pool file, the memory that it should contain, and a ring.
struct StorageFixture {
    ring: Ring,
    storage: PoolIo,
    file: File,
    memory: Vec<u8>,
    /// The pool's offset in that memory, which may or may not be page-aligned.
    start: usize,
    faults: FaultInjector,
    /// The number of completions seen.
    completions: usize,
}

impl StorageFixture {
    fn new(backend: IoBackend, len: usize) -> Self {
        let path = std::env::temp_dir().join(format!(
            "eagle-storage-{}-{}",
            std::process::id(),
            fastrand::u64(..)
        ));
        let file =
            File::options().read(true).write(true).create_new(true).open(&path).expect("a file");
        let growth_file = File::options().write(true).open(&path).expect("the same file");
        std::fs::remove_file(&path).expect("its name is not needed");
        let owned = file.try_clone().expect("a descriptor").into();
        let mut rng = fastrand::Rng::with_seed(1);
        Self {
            ring: Ring::new(backend).expect("a ring"),
            storage: PoolIo::new(CORE, owned, growth_file),
            file,
            memory: (0..len + direct::ALIGN).map(|_| rng.u8(1..)).collect(),
            start: 0,
            faults: FaultInjector::default(),
            completions: 0,
        }
        .with_misalignment(8)
    }

    /// Starts the pool this many bytes after a page boundary. At a boundary it is written directly.
    fn with_misalignment(self, by: usize) -> Self {
        let start = self.memory.as_ptr().align_offset(direct::ALIGN);
        Self { start: (start + by) % direct::ALIGN, ..self }
    }

    fn start(&mut self, action: StorageOp) {
        let memory = &self.memory[self.start..];
        let bytes = |range: Range<u64>| &memory[range.start as usize..range.end as usize];
        // SAFETY: the memory is not touched before the test has seen the end of all operations.
        unsafe { self.storage.start(action, bytes, &mut self.ring, &self.faults) };
    }

    /// Collects finished actions until nothing is in flight. Fails the test after 10 seconds.
    fn run_until_idle(&mut self) -> Vec<(StorageOpKind, Result<(), i32>)> {
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut ended = Vec::new();
        loop {
            while let Some(RingCompletion::Storage { operation, result }) = self.ring.next() {
                self.completions += 1;
                self.storage.on_completion(operation, result, &mut self.ring, &self.faults);
            }
            ended.extend(std::iter::from_fn(|| self.storage.next_finished()));
            if self.storage.is_idle() {
                return ended;
            }
            assert!(Instant::now() < deadline, "it does not end");
            self.ring.wait(Duration::from_millis(100));
        }
    }

    fn assert_written(&self, range: Range<usize>) {
        let mut bytes = vec![0; range.len()];
        self.file.read_exact_at(&mut bytes, range.start as u64).expect("the file is that long");
        assert!(
            bytes == self.memory[self.start..][range.clone()],
            "{range:?} is not what memory has"
        );
    }
}

fn grow(range: Range<u64>) -> StorageOp {
    StorageOp::Grow(std::iter::once(range).collect())
}

fn write(range: Range<u64>, sync: bool) -> StorageOp {
    StorageOp::Write { ranges: std::iter::once(range).collect(), sync, is_urgent: false }
}

fn ranges_are_written_at_their_offsets_and_then_synced(backend: IoBackend) {
    // One chain of three writes and a sync gives four completions. Then a write alone, and a sync
    // alone.
    let mut fixture = StorageFixture::new(backend, 1 << 20);
    let ranges = vec![0..4096, 8192..100 << 10, 512 << 10..1 << 20];
    fixture.start(StorageOp::Write { ranges: ranges.clone(), sync: true, is_urgent: true });
    assert_eq!(
        fixture.run_until_idle(),
        [(StorageOpKind::Write, Ok(())), (StorageOpKind::Sync, Ok(()))]
    );
    assert_eq!(fixture.completions, 4);
    for range in ranges {
        fixture.assert_written(range.start as usize..range.end as usize);
    }
    fixture.start(write(4096..8192, false));
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Write, Ok(()))]);
    fixture.assert_written(0..100 << 10);
    fixture.start(StorageOp::Sync);
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Sync, Ok(()))]);
}

fn a_direct_write_syncs_itself_if_nothing_else_is_unsynced(backend: IoBackend) {
    // Counted by completions: the first write needs a separate sync for earlier data. The second
    // does not, nor does one with several ranges. One with many ranges does, as does one after an
    // unsynced write. The file then matches the memory.
    let mut fixture = StorageFixture::new(backend, 1 << 20).with_misalignment(0);
    if fixture.storage.direct.is_none() {
        return eprintln!(
            "passed over: files in {} cannot be written directly",
            std::env::temp_dir().display()
        );
    }
    let both = [(StorageOpKind::Write, Ok(())), (StorageOpKind::Sync, Ok(()))];
    let mut expect = |action, completions, ended: &[_]| {
        fixture.completions = 0;
        fixture.start(action);
        assert_eq!(
            (fixture.run_until_idle().as_slice(), fixture.completions),
            (ended, completions)
        );
    };
    let ranges = |count: u64| (0..count).map(|nth| nth << 16..(nth << 16) + 12_288).collect();
    expect(write(0..4096, true), 2, &both);
    expect(write(0..8192, true), 1, &both);
    expect(StorageOp::Write { ranges: ranges(4), sync: true, is_urgent: true }, 4, &both);
    expect(StorageOp::Write { ranges: ranges(5), sync: true, is_urgent: true }, 6, &both);
    expect(write(0..4096, true), 1, &both);
    expect(write(4096..1 << 20, false), 1, &both[..1]);
    expect(write(0..4096, true), 2, &both);
    expect(write(0..4096, true), 1, &both);
    fixture.assert_written(0..1 << 20);
    fixture.faults.set(StorageFault::ShortWrite, None);
    fixture.start(write(0..64 << 10, true));
    assert_eq!(fixture.run_until_idle(), both);
    fixture.faults.clear();
    fixture.faults.set(StorageFault::FailSync(libc::EIO), None);
    fixture.start(write(0..4096, true));
    assert_eq!(
        fixture.run_until_idle(),
        [(StorageOpKind::Write, Ok(())), (StorageOpKind::Sync, Err(libc::EIO))]
    );
}

fn a_write_and_an_earlier_sync_are_in_flight_together(backend: IoBackend) {
    // Neither waits for the other: the write completes while the sync is delayed by an hour.
    let mut fixture = StorageFixture::new(backend, 1 << 20);
    fixture.faults.set(StorageFault::DelaySync(3_600_000), None);
    fixture.start(StorageOp::Sync);
    fixture.start(write(0..1 << 20, false));
    let mut ended = None;
    while ended.is_none() {
        fixture.ring.wait(Duration::from_millis(100));
        while let Some(RingCompletion::Storage { operation, result }) = fixture.ring.next() {
            fixture.storage.on_completion(operation, result, &mut fixture.ring, &fixture.faults);
        }
        ended = fixture.storage.next_finished();
    }
    assert_eq!(ended, Some((StorageOpKind::Write, Ok(()))));
    assert!(!fixture.storage.is_idle());
    fixture.ring.cancel_all();
}

fn a_short_write_is_done_in_full_before_its_sync(backend: IoBackend) {
    // An injected short write covers half of the first range. The rest follows, and the sync only
    // counts after that.
    let mut fixture = StorageFixture::new(backend, 1 << 20);
    fixture.faults.set(StorageFault::ShortWrite, None);
    fixture.start(StorageOp::Write {
        ranges: vec![0..300_000, 300_000..1 << 20],
        sync: true,
        is_urgent: true,
    });
    assert_eq!(
        fixture.run_until_idle(),
        [(StorageOpKind::Write, Ok(())), (StorageOpKind::Sync, Ok(()))]
    );
    fixture.assert_written(0..1 << 20);
}

fn errors_are_reported_once_and_a_failed_write_has_no_sync(backend: IoBackend) {
    // A failed write with a sync reports only its own end. Also covers a real error: a read-only
    // descriptor.
    let mut fixture = StorageFixture::new(backend, 1 << 16);
    fixture.faults.set(StorageFault::FailWrite(libc::EIO), None);
    fixture.start(StorageOp::Write {
        ranges: vec![0..4096, 8192..1 << 16],
        sync: true,
        is_urgent: true,
    });
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Write, Err(libc::EIO))]);
    fixture.faults.clear();
    fixture.faults.set(StorageFault::FailSync(libc::EIO), None);
    fixture.start(write(0..4096, true));
    assert_eq!(
        fixture.run_until_idle(),
        [(StorageOpKind::Write, Ok(())), (StorageOpKind::Sync, Err(libc::EIO))]
    );
    fixture.start(StorageOp::Sync);
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Sync, Err(libc::EIO))]);
    fixture.faults.clear();
    fixture.start(StorageOp::Sync);
    fixture.run_until_idle();
    fixture.storage.file = File::open("/proc/self/exe").expect("this test").into();
    fixture.start(StorageOp::Write {
        ranges: vec![0..4096, 8192..1 << 16],
        sync: true,
        is_urgent: true,
    });
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Write, Err(libc::EBADF))]);
}

fn a_failed_write_after_unsynced_ones_is_final(backend: IoBackend) {
    // The core repeats a write that lacks space. It may after a sync, and on a full local disk.
    let mut fixture = StorageFixture::new(backend, 1 << 16);
    let mut result = |fault: Option<i32>, sync| {
        fault.into_iter().for_each(|code| fixture.faults.set(StorageFault::FailWrite(code), None));
        fixture.start(write(0..4096, sync));
        let result = fixture.run_until_idle()[0].1;
        fixture.faults.clear();
        result
    };
    assert_eq!(result(None, true), Ok(()));
    assert_eq!(result(Some(libc::EDQUOT), false), Err(libc::EDQUOT));
    assert_eq!(result(Some(libc::EDQUOT), false), Err(libc::EDQUOT));
    assert_eq!(result(None, false), Ok(()));
    assert_eq!(result(Some(libc::ENOSPC), false), Err(libc::ENOSPC));
    assert_eq!(result(Some(libc::EDQUOT), false), Err(libc::EIO));
}

fn a_scrub_read_returns_the_file_contents(backend: IoBackend) {
    // Not the memory or the file's earlier contents. Reading past the end is an error. With and
    // without `O_DIRECT`.
    let mut fixture = StorageFixture::new(backend, 1 << 20).with_misalignment(0);
    fixture.start(write(0..1 << 20, true));
    fixture.run_until_idle();
    let read = |fixture: &mut StorageFixture, range: Range<usize>| {
        let memory = &fixture.memory[fixture.start..][..range.len()];
        // SAFETY: the memory belongs to the fixture, which outlives the read.
        unsafe { fixture.storage.read(range.start as u64, memory, &mut fixture.ring) };
        fixture.run_until_idle();
        fixture.storage.take_read().expect("it has ended").map(<[u8]>::to_vec)
    };
    for is_direct in [true, false] {
        if !is_direct {
            fixture.storage.scrub_reader.avoid_direct();
        }
        fixture.file.write_all_at(&[u8::from(is_direct); 9], 70_000).expect("a write");
        let mut expected = fixture.memory[fixture.start..][65_536..262_144].to_vec();
        expected[70_000 - 65_536..][..9].fill(u8::from(is_direct));
        assert!(read(&mut fixture, 65_536..262_144) == Ok(expected));
        assert_eq!(read(&mut fixture, 1 << 20..(1 << 20) + 4096), Err(libc::EIO));
    }
}

fn short_reads_are_continued(backend: IoBackend) {
    // No read reports more than a few bytes, a sector, or a little more than a page. The cold
    // reader and the scrub both get all of their ranges.
    for bytes_max in [100, 512, 5000] {
        let mut fixture = StorageFixture::new(backend, 1 << 16).with_misalignment(0);
        fixture.start(write(0..1 << 16, true));
        fixture.run_until_idle();
        let StorageFixture { ring, storage, memory, start, faults, .. } = &mut fixture;
        let (memory, mut cold) = (&memory[*start..], None);
        let cold_read = (0, eagle_pmem::DiskOp::Read(1000..30_000));
        // SAFETY: the memory belongs to the fixture, which outlives the reads.
        unsafe {
            storage.read(4096, &memory[4096..20_480], ring);
            storage.cold_reader.start(cold_read, |_| memory.as_ptr(), ring);
        }
        while !storage.is_idle() {
            ring.wait(Duration::from_millis(100));
            while let Some(RingCompletion::Storage { operation, result }) = ring.next() {
                let result = result.map(|read| read.min(bytes_max));
                if PoolIo::is_cold_operation(operation) {
                    storage.cold_reader.on_completion(operation, result, ring, |_, bytes| {
                        cold = Some(bytes.map(|bytes| bytes.starts_with(&memory[1000..30_000])));
                    });
                } else {
                    storage.on_completion(operation, result, ring, faults);
                }
            }
        }
        assert_eq!(cold, Some(Ok(true)), "{bytes_max} bytes at a time");
        assert!(storage.take_read() == Some(Ok(&memory[4096..20_480])), "{bytes_max} at a time");
    }
}

fn the_file_grows_by_zeros(backend: IoBackend) {
    // The space is allocated and written, not just reserved. Running out of space is an error.
    use std::os::unix::fs::MetadataExt;
    let mut fixture = StorageFixture::new(backend, 4 << 20);
    fixture.start(grow(4096..2 << 20));
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Grow, Ok(()))]);
    let space = |fixture: &StorageFixture| fixture.file.metadata().expect("a file").blocks() * 512;
    assert_eq!(fixture.file.metadata().expect("a file").len(), 2 << 20);
    assert!(space(&fixture) >= (2 << 20) - 4096);
    fixture.faults.set(StorageFault::NoSpace, None);
    fixture.start(grow(2 << 20..4 << 20));
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Grow, Err(libc::ENOSPC))]);
    assert_eq!(fixture.file.metadata().expect("a file").len(), 2 << 20);
}

fn a_growth_writes_no_zeros_unless_they_are_needed(backend: IoBackend) {
    // It only allocates, syncs and drops the cache, if the file system allows that.
    use std::os::unix::fs::MetadataExt;
    let mut fixture = StorageFixture::new(backend, 4096);
    fixture.storage.wants_zeros = false;
    fixture.start(grow(0..2 << 20));
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Grow, Ok(()))]);
    assert_eq!(fixture.completions == 3, fixture.storage.tracks_unwritten_space);
    assert!(fixture.file.metadata().expect("a file").blocks() * 512 >= 2 << 20);
}

fn holes_are_punched_and_filled_again(backend: IoBackend) {
    // Holes are punched range by range, and the data between them stays. A refilled range is
    // allocated zeros. A failed punch is an error.
    use std::os::unix::fs::MetadataExt;
    let mut fixture = StorageFixture::new(backend, 4 << 20);
    fixture.start(write(0..4 << 20, true));
    fixture.run_until_idle();
    let holes = vec![4096..1 << 20, (1 << 20) + 4096..2 << 20];
    fixture.start(StorageOp::Punch(holes.clone()));
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Punch, Ok(()))]);
    let space = |fixture: &StorageFixture| fixture.file.metadata().expect("a file").blocks() * 512;
    assert!(space(&fixture) < 3 << 20, "{}", space(&fixture));
    fixture.start(StorageOp::Grow(holes.clone()));
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Grow, Ok(()))]);
    assert!(
        space(&fixture) >= 4 << 20 && fixture.file.metadata().expect("a file").len() == 4 << 20
    );
    for hole in holes {
        fixture.memory[fixture.start..][hole.start as usize..hole.end as usize].fill(0);
    }
    fixture.assert_written(0..4 << 20);
    fixture.storage.growth_file = File::open("/proc/self/exe").expect("this test");
    fixture.start(StorageOp::Punch(vec![0..4096, 8192..12_288]));
    assert_eq!(fixture.run_until_idle(), [(StorageOpKind::Punch, Err(libc::EBADF))]);
}
