//! Tests of [`super::Storage`] on a real file.

use std::{
    os::unix::fs::FileExt,
    time::{Duration, Instant},
};

use super::*;
use crate::{runtime::ring::Completion, shared::faults::Fault};

const CORE: CoreId = CoreId(0);

/// An unnamed pool file, the memory that it should contain, and a ring.
struct Bench {
    ring: Ring,
    storage: Storage,
    file: File,
    memory: Vec<u8>,
    /// The pool's offset in that memory, which may or may not be page-aligned.
    start: usize,
    faults: Faults,
    /// The number of completions seen.
    completions: usize,
}

impl Bench {
    fn new(len: usize) -> Self {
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
            ring: Ring::new().expect("a ring"),
            storage: Storage::new(CORE, owned, growth_file),
            file,
            memory: (0..len + direct::ALIGN).map(|_| rng.u8(1..)).collect(),
            start: 0,
            faults: Faults::default(),
            completions: 0,
        }
        .skewed(8)
    }

    /// Starts the pool this many bytes after a page boundary. At a boundary it is written directly.
    fn skewed(self, by: usize) -> Self {
        let start = self.memory.as_ptr().align_offset(direct::ALIGN);
        Self { start: (start + by) % direct::ALIGN, ..self }
    }

    fn begin(&mut self, action: Action) {
        let memory = &self.memory[self.start..];
        let bytes = |range: Range<u64>| &memory[range.start as usize..range.end as usize];
        // SAFETY: the memory is not touched before the test has seen the end of all operations.
        unsafe { self.storage.begin(action, bytes, &mut self.ring, &self.faults) };
    }

    /// Collects finished actions until nothing is in flight. Fails the test after 10 seconds.
    fn ended(&mut self) -> Vec<(Stored, Result<(), i32>)> {
        let until = Instant::now() + Duration::from_secs(10);
        let mut ended = Vec::new();
        loop {
            while let Some(Completion::Storage { operation, result }) = self.ring.next() {
                self.completions += 1;
                self.storage.completed(operation, result, &mut self.ring, &self.faults);
            }
            ended.extend(std::iter::from_fn(|| self.storage.next_ended()));
            if self.storage.is_quiet() {
                return ended;
            }
            assert!(Instant::now() < until, "it does not end");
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

fn grow(range: Range<u64>) -> Action {
    Action::Grow(std::iter::once(range).collect())
}

fn write(range: Range<u64>, sync: bool) -> Action {
    Action::Write { ranges: std::iter::once(range).collect(), sync }
}

#[test]
fn ranges_are_written_to_their_places_and_synced_behind() {
    // One chain of three writes and a sync gives four completions. Then a write alone, and a sync
    // alone.
    let mut bench = Bench::new(1 << 20);
    let ranges = vec![0..4096, 8192..100 << 10, 512 << 10..1 << 20];
    bench.begin(Action::Write { ranges: ranges.clone(), sync: true });
    assert_eq!(bench.ended(), [(Stored::Write, Ok(())), (Stored::Sync, Ok(()))]);
    assert_eq!(bench.completions, 4);
    for range in ranges {
        bench.assert_written(range.start as usize..range.end as usize);
    }
    bench.begin(write(4096..8192, false));
    assert_eq!(bench.ended(), [(Stored::Write, Ok(()))]);
    bench.assert_written(0..100 << 10);
    bench.begin(Action::Sync);
    assert_eq!(bench.ended(), [(Stored::Sync, Ok(()))]);
}

#[test]
fn a_direct_write_is_synced_by_itself_if_nothing_else_is_to_be() {
    // Counted by completions: the first write needs a separate sync for earlier data. The second
    // does not, nor does one with several ranges. One with many ranges does, as does one after an
    // unsynced write. The file then matches the memory.
    let mut bench = Bench::new(1 << 20).skewed(0);
    if bench.storage.direct.is_none() {
        return eprintln!(
            "passed over: files in {} cannot be written directly",
            std::env::temp_dir().display()
        );
    }
    let both = [(Stored::Write, Ok(())), (Stored::Sync, Ok(()))];
    let mut expect = |action, completions, ended: &[_]| {
        bench.completions = 0;
        bench.begin(action);
        assert_eq!((bench.ended().as_slice(), bench.completions), (ended, completions));
    };
    let ranges = |count: u64| (0..count).map(|nth| nth << 16..(nth << 16) + 12_288).collect();
    expect(write(0..4096, true), 2, &both);
    expect(write(0..8192, true), 1, &both);
    expect(Action::Write { ranges: ranges(4), sync: true }, 4, &both);
    expect(Action::Write { ranges: ranges(5), sync: true }, 6, &both);
    expect(write(0..4096, true), 1, &both);
    expect(write(4096..1 << 20, false), 1, &both[..1]);
    expect(write(0..4096, true), 2, &both);
    expect(write(0..4096, true), 1, &both);
    bench.assert_written(0..1 << 20);
    bench.faults.set(Fault::ShortWrite, None);
    bench.begin(write(0..64 << 10, true));
    assert_eq!(bench.ended(), both);
    bench.faults.clear();
    bench.faults.set(Fault::FailSync(libc::EIO), None);
    bench.begin(write(0..4096, true));
    assert_eq!(bench.ended(), [(Stored::Write, Ok(())), (Stored::Sync, Err(libc::EIO))]);
}

#[test]
fn a_write_and_a_sync_of_what_was_before_are_in_flight_together() {
    // Neither waits for the other: the write completes while the sync is delayed by an hour.
    let mut bench = Bench::new(1 << 20);
    bench.faults.set(Fault::DelaySync(3_600_000), None);
    bench.begin(Action::Sync);
    bench.begin(write(0..1 << 20, false));
    let mut ended = None;
    while ended.is_none() {
        bench.ring.wait(Duration::from_millis(100));
        while let Some(Completion::Storage { operation, result }) = bench.ring.next() {
            bench.storage.completed(operation, result, &mut bench.ring, &bench.faults);
        }
        ended = bench.storage.next_ended();
    }
    assert_eq!(ended, Some((Stored::Write, Ok(()))));
    assert!(!bench.storage.is_quiet());
    bench.ring.cancel_all();
}

#[test]
fn a_short_write_is_done_in_full_before_its_sync() {
    // An injected short write covers half of the first range. The rest follows, and the sync only
    // counts after that.
    let mut bench = Bench::new(1 << 20);
    bench.faults.set(Fault::ShortWrite, None);
    bench.begin(Action::Write { ranges: vec![0..300_000, 300_000..1 << 20], sync: true });
    assert_eq!(bench.ended(), [(Stored::Write, Ok(())), (Stored::Sync, Ok(()))]);
    bench.assert_written(0..1 << 20);
}

#[test]
fn errors_are_told_once_and_a_failed_write_has_no_sync() {
    // A failed write with a sync reports only its own end. Also covers a real error: a read-only
    // descriptor.
    let mut bench = Bench::new(1 << 16);
    bench.faults.set(Fault::FailWrite(libc::EIO), None);
    bench.begin(Action::Write { ranges: vec![0..4096, 8192..1 << 16], sync: true });
    assert_eq!(bench.ended(), [(Stored::Write, Err(libc::EIO))]);
    bench.faults.clear();
    bench.faults.set(Fault::FailSync(libc::EIO), None);
    bench.begin(write(0..4096, true));
    assert_eq!(bench.ended(), [(Stored::Write, Ok(())), (Stored::Sync, Err(libc::EIO))]);
    bench.begin(Action::Sync);
    assert_eq!(bench.ended(), [(Stored::Sync, Err(libc::EIO))]);
    bench.faults.clear();
    bench.storage.file = File::open("/proc/self/exe").expect("this test").into();
    bench.begin(Action::Write { ranges: vec![0..4096, 8192..1 << 16], sync: true });
    assert_eq!(bench.ended(), [(Stored::Write, Err(libc::EBADF))]);
}

#[test]
fn what_is_read_is_what_the_file_has() {
    // Not the memory or the file's earlier contents. Reading past the end is an error. With and
    // without `O_DIRECT`.
    let mut bench = Bench::new(1 << 20).skewed(0);
    bench.begin(write(0..1 << 20, true));
    bench.ended();
    let read = |bench: &mut Bench, range: Range<usize>| {
        let memory = &bench.memory[bench.start..][..range.len()];
        // SAFETY: the memory belongs to the fixture, which outlives the read.
        unsafe { bench.storage.read(range.start as u64, memory, &mut bench.ring) };
        bench.ended();
        bench.storage.take_read().expect("it has ended").map(<[u8]>::to_vec)
    };
    for is_direct in [true, false] {
        if !is_direct {
            bench.storage.reading.avoid_direct();
        }
        bench.file.write_all_at(&[u8::from(is_direct); 9], 70_000).expect("a write");
        let mut expected = bench.memory[bench.start..][65_536..262_144].to_vec();
        expected[70_000 - 65_536..][..9].fill(u8::from(is_direct));
        assert!(read(&mut bench, 65_536..262_144) == Ok(expected));
        assert_eq!(read(&mut bench, 1 << 20..(1 << 20) + 4096), Err(libc::EIO));
    }
}

#[test]
fn the_file_grows_by_zeros() {
    // The space is allocated and written, not just reserved. Running out of space is an error.
    use std::os::unix::fs::MetadataExt;
    let mut bench = Bench::new(4 << 20);
    bench.begin(grow(4096..2 << 20));
    assert_eq!(bench.ended(), [(Stored::Grow, Ok(()))]);
    let space = |bench: &Bench| bench.file.metadata().expect("a file").blocks() * 512;
    assert_eq!(bench.file.metadata().expect("a file").len(), 2 << 20);
    assert!(space(&bench) >= (2 << 20) - 4096);
    bench.faults.set(Fault::NoSpace, None);
    bench.begin(grow(2 << 20..4 << 20));
    assert_eq!(bench.ended(), [(Stored::Grow, Err(libc::ENOSPC))]);
    assert_eq!(bench.file.metadata().expect("a file").len(), 2 << 20);
}

#[test]
fn space_is_given_back_and_filled_again() {
    // Holes are punched range by range, and the data between them stays. A refilled range is
    // allocated zeros. A failed punch is an error.
    use std::os::unix::fs::MetadataExt;
    let mut bench = Bench::new(4 << 20);
    bench.begin(write(0..4 << 20, true));
    bench.ended();
    let holes = vec![4096..1 << 20, (1 << 20) + 4096..2 << 20];
    bench.begin(Action::Punch(holes.clone()));
    assert_eq!(bench.ended(), [(Stored::Punch, Ok(()))]);
    let space = |bench: &Bench| bench.file.metadata().expect("a file").blocks() * 512;
    assert!(space(&bench) < 3 << 20, "{}", space(&bench));
    bench.begin(Action::Grow(holes.clone()));
    assert_eq!(bench.ended(), [(Stored::Grow, Ok(()))]);
    assert!(space(&bench) >= 4 << 20 && bench.file.metadata().expect("a file").len() == 4 << 20);
    for hole in holes {
        bench.memory[bench.start..][hole.start as usize..hole.end as usize].fill(0);
    }
    bench.assert_written(0..4 << 20);
    bench.storage.growth_file = File::open("/proc/self/exe").expect("this test");
    bench.begin(Action::Punch(vec![0..4096, 8192..12_288]));
    assert_eq!(bench.ended(), [(Stored::Punch, Err(libc::EBADF))]);
}
