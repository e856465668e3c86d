//! [`Tap`] captures a snapshot of some slots on this node, and all later writes to them. The
//! replication thread sees it as a replica.
//!
//! ```text
//!   cores ─▶ snapshot of these slots ─────────────────────────▶ file ─▶ target
//!  cores ─▶ the whole stream ─▶ thread: commands of these slots ─▶ file ─▶ target
//! ```

use std::{
    fs::File,
    io::{self, Read, Write},
    os::{fd::OwnedFd, unix::fs::FileExt},
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use eagle_resp::{OwnedArgs, encode};
use eagle_shard::{
    rdb::snapshot::PIECE_BYTES,
    slot::{SlotBits, SlotId},
};
use socket2::Socket;

use super::said;
use crate::{
    client::{
        Doors,
        connection::{Broken, Wire, is_silence},
        pipeline::Lane,
        request_parser::{Requests, words},
        sharded_loader::Feed,
    },
    core::cluster::slot_migration::is_flush,
    replication::replica::relay::{Relay, Relayed, ask},
    table::{self, Found},
    topology::SlotSet,
};

/// How long the snapshot may take to start.
const COPY_MAX: Duration = Duration::from_secs(600);
/// How often a keepalive is sent to the replication thread.
const BEAT: Duration = Duration::from_secs(1);
/// Bytes that are read or sent at once.
const PIECE: usize = 256 << 10;

/// How far the stream has been read.
#[derive(Debug)]
struct Progress {
    /// The stream offset after the last complete command.
    place: u64,
    /// Bytes of commands for these slots so far.
    bytes: u64,
    /// The reason why the stream has ended.
    over: Option<String>,
}

type Told = Arc<(Mutex<Progress>, Condvar)>;

/// A stream of the writes to some slots. See the [module](self).
pub(super) struct Tap {
    told: Told,
    ends: Arc<AtomicBool>,
    /// The commands for these slots.
    file: File,
    sent: u64,
    requests: Requests,
    buffer: Vec<u8>,
}

impl Drop for Tap {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Release);
    }
}

impl Tap {
    /// Writes a snapshot of these slots to a file, and starts recording writes to them in an
    /// unnamed file in `dir`.
    pub(super) fn open(
        doors: &Doors,
        relay: &Relay,
        dir: &str,
        slots: &SlotSet,
    ) -> Result<(File, Self), String> {
        let own = |error: io::Error| format!("this node does not answer itself: {error}");
        let ends = Arc::new(AtomicBool::new(false));
        let stream = Socket::from(OwnedFd::from(doors.enter(0).map_err(own)?));
        let mut wire = Wire::own(stream, ends.clone()).map_err(own)?;
        wire.silence_max = COPY_MAX;
        let (copy, place) = copy(&mut wire, relay, slots).map_err(said)?;
        let file = tempfile::tempfile_in(dir).map_err(own)?;
        let told: Told =
            Arc::new((Mutex::new(Progress { place, bytes: 0, over: None }), Condvar::new()));
        let tap = Self {
            told: told.clone(),
            ends,
            file: file.try_clone().map_err(own)?,
            sent: 0,
            requests: Requests::default(),
            buffer: vec![0; PIECE],
        };
        let (ends, slots) = (tap.ends.clone(), slots.iter().collect());
        let work = move || {
            let why = read(&wire, file, &slots, &told, &ends).err().unwrap_or_default();
            told.0.lock().unwrap_or_else(PoisonError::into_inner).over = Some(why);
            told.1.notify_all();
        };
        thread::Builder::new().name("tap".to_owned()).spawn(work).map_err(own)?;
        Ok((copy, tap))
    }

    /// Forwards some of the recorded commands. Returns the number of bytes left.
    pub(super) fn pass_on(&mut self, feed: &mut Feed) -> Result<u64, String> {
        let bytes = {
            let progress = self.told.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(why) = &progress.over {
                return Err(why.clone());
            }
            progress.bytes
        };
        let most = usize::try_from(bytes - self.sent).unwrap_or(PIECE).min(PIECE);
        if most > 0 {
            let piece = &mut self.buffer[..most];
            self.file.read_exact_at(piece, self.sent).map_err(|error| error.to_string())?;
            self.sent += most as u64;
            self.requests.extend(piece);
            while let Some(request) = self.requests.next()? {
                send(feed.first(), request)?;
            }
        }
        Ok(bytes - self.sent)
    }

    /// Waits until the stream has been read up to an offset. Returns false if that takes too long.
    pub(super) fn reaches(&self, place: u64, until: Instant) -> bool {
        let mut progress = self.told.0.lock().unwrap_or_else(PoisonError::into_inner);
        while progress.place < place && progress.over.is_none() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            let woken = self.told.1.wait_timeout(progress, left);
            (progress, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
        progress.over.is_none()
    }
}

/// Sends a command. A long string is sent in chunks, so that it does not occupy the target for
/// long.
fn send(lane: &mut Lane, request: &[u8]) -> Result<(), String> {
    let words = if request.len() > PIECE_BYTES { words(request) } else { Vec::new() };
    let (key, value, expiry) = match words.as_slice() {
        // An empty value has no chunks.
        [b"SET", key, value] if !value.is_empty() => (key, value, None),
        [b"SET", key, value, b"PXAT", time] if !value.is_empty() => (key, value, Some(time)),
        _ => return lane.send(request),
    };
    let mut name = &b"SET"[..];
    for piece in value.chunks(PIECE_BYTES) {
        lane.send(&encode(&[std::mem::replace(&mut name, b"APPEND"), key, piece]))?;
    }
    expiry.map_or(Ok(()), |time| lane.send(&encode(&[b"PEXPIREAT", key, time])))
}

/// Requests a snapshot of these slots. Returns its file and the stream offset that follows it.
fn copy(wire: &mut Wire, relay: &Relay, slots: &SlotSet) -> Result<(File, u64), Broken> {
    let other = |reply: &str| Broken::Again(format!("this node says '{reply}' to itself"));
    let reply = wire.ask(&[b"CLIENT", b"ID"])?;
    let client = reply.strip_prefix(':').and_then(|client| client.parse().ok());
    let client = client.ok_or_else(|| other(&reply))?;
    for pair in [["capa", "psync2"], ["version", "9.0.0"], ["eagle-slots", &slots.to_string()]] {
        let reply = wire.ask(&[b"REPLCONF", pair[0].as_bytes(), pair[1].as_bytes()])?;
        if reply != "+OK" {
            return Err(other(&reply));
        }
    }
    let reply = wire.ask(&[b"PSYNC", b"?", b"-1"])?;
    let place = reply.strip_prefix("+FULLRESYNC ").and_then(|told| told.split(' ').nth(1));
    let place = place.and_then(|place| place.parse().ok()).ok_or_else(|| other(&reply))?;
    let file = ask(relay, |answer| Relayed::Copy(client, answer)).flatten();
    Ok((file.ok_or_else(|| Broken::Again("the copy is gone".to_owned()))?, place))
}

/// Records the commands for these slots until the stream is dropped.
fn read(
    wire: &Wire,
    mut file: File,
    slots: &SlotBits,
    told: &Told,
    ends: &AtomicBool,
) -> Result<(), String> {
    let (mut piece, mut requests, mut kept) = (vec![0; PIECE], Requests::default(), Vec::new());
    let mut place = told.0.lock().unwrap_or_else(PoisonError::into_inner).place;
    let mut beat = Instant::now();
    while !ends.load(Ordering::Acquire) {
        if beat.elapsed() >= BEAT {
            beat = Instant::now();
            (&wire.stream).write_all(b"\n").map_err(|error| error.to_string())?;
        }
        let read = match (&wire.stream).read(&mut piece) {
            Ok(0) => return Err("this node tells its changes no more".to_owned()),
            Ok(read) => read,
            Err(error) if is_silence(&error) => continue,
            Err(error) => return Err(error.to_string()),
        };
        requests.extend(&piece[..read]);
        while let Some(request) = requests.next()? {
            if concerns(request, slots)? {
                kept.extend_from_slice(request);
            }
        }
        file.write_all(&kept).map_err(|error| error.to_string())?;
        place += read as u64;
        let mut progress = told.0.lock().unwrap_or_else(PoisonError::into_inner);
        progress.place = place - requests.rest() as u64;
        progress.bytes += kept.len() as u64;
        drop(progress);
        told.1.notify_all();
        kept.clear();
    }
    Ok(())
}

/// Whether a command in the stream touches keys of these slots. No client sees them on the target
/// before it has everything, so transactions need not stay atomic.
fn concerns(request: &[u8], slots: &SlotBits) -> Result<bool, String> {
    let words = words(request);
    if words.is_empty() {
        return Ok(false);
    }
    let args: OwnedArgs = words.iter().copied().collect();
    let name = || String::from_utf8_lossy(words[0]).into_owned();
    let Found::Row(row) = table::find(args.as_args()) else {
        return Err(format!("'{}' is no command", name()));
    };
    if is_flush(row.spec) {
        return Err("all keys were removed".to_owned());
    }
    let is_of = |at: usize| slots.has(SlotId::of(words[at]));
    let mut keys = row.spec.key_indices(args.as_args()).map(is_of);
    let Some(first) = keys.next() else { return Ok(false) };
    if keys.all(|other| other == first) {
        return Ok(first);
    }
    Err(format!("a {} is about several slots", name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_of_the_slots_are_found() {
        // They are found by their keys, in any position. A flush aborts the migration.
        let slots: SlotBits = [SlotId::of(b"a")].into_iter().collect();
        let is_of_slots = |line: &str| {
            let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            concerns(&encode(&words), &slots)
        };
        for (line, is_of) in [
            ("SET a 1", true),
            ("SET b a", false),
            ("XGROUP CREATE a g 0", true),
            ("XGROUP CREATE b a 0", false),
            ("DEL {a}1 {a}2", true),
            ("DEL b c", false),
            ("MULTI", false),
            ("SELECT 0", false),
            ("PING", false),
            ("PUBLISH a 1", false),
            ("REPLCONF GETACK *", false),
        ] {
            assert_eq!(is_of_slots(line), Ok(is_of), "{line}");
        }
        for line in ["FLUSHALL", "FLUSHDB ASYNC", "DEL a b", "NONSENSE a"] {
            assert!(is_of_slots(line).is_err(), "{line}");
        }
        assert_eq!(concerns(b"\n", &slots), Ok(false));
    }
}
