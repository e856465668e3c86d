//! Reads an RDB file with several threads, each with its own [`Taker`].
//!
//! ```text
//!   from EagleDB  part 0 ─▶ sink 0        part 1 ─▶ sink 0               the rest ─▶ sink 0
//!                                         part 2 ─▶ sink 1
//!                                         part 3 ─▶ the next idle sink
//!
//!   from others   all bytes ─▶ sink 0 finds key boundaries ─▶ small keys ─▶ sinks 1 to n
//!                              and handles everything else
//! ```
//!
//! Part 0 has the libraries and no keys. Each key occurs once in a file, so the order of keys does
//! not matter.

use std::{
    fs::File,
    io::{self, Read},
    ops::Range,
    os::unix::fs::FileExt,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::{self, Receiver, SyncSender},
    },
    thread,
};

use eagle_shard::rdb::snapshot::{
    Damage, Item, Snapshot,
    parts::{Keys, Sum, parts_of},
};

/// Maximum number of threads that read a file.
const READERS_MAX: usize = 8;
/// Bytes read between progress reports.
const TOLD_BYTES: u64 = 256 << 10;

/// Consumes the items that one thread reads.
pub(crate) trait Taker: Send {
    type Error: From<Damage> + Send;

    /// Consumes an item. For a key with a large value, it must read the value next.
    fn take(&mut self, item: Item, snapshot: &mut Snapshot<Piece<'_>>) -> Result<(), Self::Error>;
}

/// The number of reader threads for this many cores.
pub(crate) fn readers(cores: usize) -> usize {
    (cores + 1).min(READERS_MAX)
}

/// A byte range of a file.
#[derive(Debug)]
pub(crate) enum Piece<'f> {
    /// Still to be read from the file.
    Unread(&'f File, Range<u64>),
    /// Already in memory.
    Read(io::Cursor<Vec<u8>>),
}

impl Read for Piece<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Unread(file, place) => {
                let left = usize::try_from(place.end - place.start).unwrap_or(usize::MAX);
                let left = left.min(into.len());
                let read = file.read_at(&mut into[..left], place.start)?;
                place.start += read as u64;
                Ok(read)
            }
            Self::Read(bytes) => bytes.read(into),
        }
    }
}

/// Reports newly read bytes.
pub(crate) type Told<'t> = &'t (dyn Fn(u64) + Sync);

/// Reads the snapshot at the start of a file, with one thread per sink. There must be at least two
/// sinks. `told` gets the bytes read since its last call. If the file `is_trusted`, its checksums
/// are ignored. Returns the offset at which the snapshot ends.
pub(crate) fn read<T: Taker>(
    file: &File,
    is_trusted: bool,
    takers: &mut [T],
    told: Told<'_>,
) -> Result<u64, T::Error> {
    let len = file.metadata().map_or(0, |found| found.len());
    match parts_of(len, |buffer, at| file.read_exact_at(buffer, at)) {
        Some(parts) if !is_trusted => read_parts(file, &parts, takers, told),
        _ => read_plain(file, is_trusted, takers, told),
    }
}

/// Reads a file without parts.
fn read_plain<T: Taker>(
    file: &File,
    is_trusted: bool,
    takers: &mut [T],
    told: Told<'_>,
) -> Result<u64, T::Error> {
    let mut snapshot = Snapshot::new(Piece::Unread(file, 0..u64::MAX))?.trusted(is_trusted);
    let (first, helpers) = takers.split_first_mut().expect("there are at least two sinks");
    let (keys, taken) = mpsc::sync_channel(2 * helpers.len());
    let (taken, has_failed) = (&Mutex::new(taken), &AtomicBool::new(false));
    thread::scope(|scope| {
        let begin = |taker| scope.spawn(move || read_keys(file, taken, has_failed, taker));
        let threads: Vec<_> = helpers.iter_mut().map(begin).collect();
        let read = find_keys(&mut snapshot, first, &keys, has_failed, told);
        drop(keys);
        let helped = threads.into_iter().map(|thread| thread.join());
        let helped = helped.map(|ended| ended.expect("a reading thread does not panic"));
        // Joins all threads.
        let failure = helped.filter_map(Result::err).last();
        failure.map_or(read, Err)
    })
}

/// Hands out small keys with their database, and consumes everything else itself.
fn find_keys<T: Taker>(
    snapshot: &mut Snapshot<Piece<'_>>,
    taker: &mut T,
    keys: &SyncSender<(u64, Keys)>,
    has_failed: &AtomicBool,
    told: Told<'_>,
) -> Result<u64, T::Error> {
    let (mut before, mut database) = (snapshot.offset(), 0);
    while !has_failed.load(Ordering::Relaxed) {
        if let Some(found) = snapshot.keys()? {
            // This cannot fail: the receiving threads outlive this one.
            let _ = keys.send((database, found));
        } else {
            match snapshot.next()? {
                Item::End { .. } => break,
                item => {
                    if let Item::Database(number) = &item {
                        database = *number;
                    }
                    taker.take(item, snapshot)?;
                }
            }
        }
        tell(snapshot, &mut before, told);
    }
    told(snapshot.offset() - before);
    Ok(snapshot.offset())
}

/// Reads the keys that another thread has found, until there are no more.
fn read_keys<T: Taker>(
    file: &File,
    keys: &Mutex<Receiver<(u64, Keys)>>,
    has_failed: &AtomicBool,
    taker: &mut T,
) -> Result<(), T::Error> {
    let mut snapshot = Snapshot::new(Piece::Unread(file, 0..u64::MAX))?;
    let mut result = Ok(());
    loop {
        let next = keys.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let Ok((database, Keys { place, bytes })) = next else { return result };
        // After a failure the rest is dropped, so that the other thread does not block.
        if result.is_ok() {
            snapshot.go_on_with(&place, Piece::Read(io::Cursor::new(bytes)));
            result = taker
                .take(Item::Database(database), &mut snapshot)
                .and_then(|()| read_part(&mut snapshot, &place, taker, &|_| ()).map(drop));
            has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
        }
    }
}

/// Reads up to the end of the snapshot.
fn read_rest<T: Taker>(
    snapshot: &mut Snapshot<Piece<'_>>,
    taker: &mut T,
    told: Told<'_>,
) -> Result<u64, T::Error> {
    let mut before = snapshot.offset();
    loop {
        match snapshot.next()? {
            Item::End { .. } => break,
            item => taker.take(item, snapshot)?,
        }
        tell(snapshot, &mut before, told);
    }
    told(snapshot.offset() - before);
    Ok(snapshot.offset())
}

fn tell(snapshot: &Snapshot<Piece<'_>>, before: &mut u64, told: Told<'_>) {
    let read = snapshot.offset() - *before;
    if read >= TOLD_BYTES {
        told(read);
        *before += read;
    }
}

/// The next part to read, and whether a thread has failed.
#[derive(Debug, Default)]
struct Turns {
    next: AtomicUsize,
    has_failed: AtomicBool,
}

fn read_parts<T: Taker>(
    file: &File,
    parts: &[Range<u64>],
    takers: &mut [T],
    told: Told<'_>,
) -> Result<u64, T::Error> {
    let mut snapshot = Snapshot::new(Piece::Unread(file, parts[0].clone()))?;
    let first = read_part(&mut snapshot, &parts[0], &mut takers[0], told)?;
    let (mut sums, mut failure) = (vec![(0, first)], None);
    let turns = &Turns { next: AtomicUsize::new(1), ..Turns::default() };
    thread::scope(|scope| {
        let begin = |taker| scope.spawn(move || read_in_turn(file, parts, turns, taker, told));
        let threads: Vec<_> = takers.iter_mut().map(begin).collect();
        for thread in threads {
            match thread.join().expect("a reading thread does not panic") {
                Ok(read) => sums.extend(read),
                Err(error) => {
                    // Reports the error in the earliest part.
                    failure = match failure.take() {
                        Some(other) if place_of(&other) < place_of(&error) => Some(other),
                        _ => Some(error),
                    }
                }
            }
        }
    });
    if let Some((_, error)) = failure {
        return Err(error);
    }
    sums.sort_unstable_by_key(|(number, _)| *number);
    let sums: Vec<Sum> = sums.into_iter().map(|(_, sum)| sum).collect();
    let end = parts.last().map_or(0, |part| part.end);
    snapshot.go_on_behind(&sums, end, Piece::Unread(file, end..u64::MAX));
    read_rest(&mut snapshot, &mut takers[0], told)
}

fn place_of<E>((number, _): &(usize, E)) -> usize {
    *number
}

/// The checksums of parts with their numbers, or the number of the part that failed.
type InTurn<E> = Result<Vec<(usize, Sum)>, (usize, E)>;

/// Reads parts from the queue until none is left.
fn read_in_turn<T: Taker>(
    file: &File,
    parts: &[Range<u64>],
    turns: &Turns,
    taker: &mut T,
    told: Told<'_>,
) -> InTurn<T::Error> {
    let begun = Snapshot::new(Piece::Unread(file, parts[0].clone()));
    let mut snapshot = begun.map_err(|damage| (0, damage.into()))?;
    let mut sums = Vec::new();
    loop {
        let number = turns.next.fetch_add(1, Ordering::Relaxed);
        let wanted = parts.get(number).filter(|_| !turns.has_failed.load(Ordering::Relaxed));
        let Some(part) = wanted else { return Ok(sums) };
        snapshot.go_on_with(part, Piece::Unread(file, part.clone()));
        match read_part(&mut snapshot, part, taker, told) {
            Ok(sum) => sums.push((number, sum)),
            Err(error) => {
                turns.has_failed.store(true, Ordering::Relaxed);
                return Err((number, error));
            }
        }
    }
}

fn read_part<T: Taker>(
    snapshot: &mut Snapshot<Piece<'_>>,
    part: &Range<u64>,
    taker: &mut T,
    told: Told<'_>,
) -> Result<Sum, T::Error> {
    let mut before = snapshot.offset();
    while let Some(item) = snapshot.next_in(part)? {
        taker.take(item, snapshot)?;
        tell(snapshot, &mut before, told);
    }
    told(snapshot.offset() - before);
    Ok(snapshot.sum())
}
