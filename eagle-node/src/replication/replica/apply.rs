//! Applies the primary's replication stream through a single [pipeline](Lane).
//!
//! ```text
//!   bytes ─▶ requests ─┬─ a command ───────────────────────────┬─▶ pipeline ─▶ cores
//!                     ├─ MULTI ... ─▶ kept until its EXEC ────┤
//!                     └─ PING, REPLCONF GETACK                └─▶ relay: own replicas
//! ```
//!
//! A transaction is sent to the cores only when it is complete, so the data never reflects a
//! partial one and always has a single offset in the stream. A transaction that the primary has
//! split for older replicas ([`SPLIT_BEGIN`]) is reassembled.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use eagle_resp::{encode, number};

use super::{
    fsync_ack::ReplicaLog,
    relay::{Place, Relay, Relayed, StreamPiece},
};
use crate::client::{
    Doors,
    pipeline::Lane,
    request_parser::{Requests, SPLIT_BEGIN, words},
};

/// The lag in bytes above which several transactions are applied as one. Locking each one's keys on
/// all cores takes longer than a busy primary takes to produce them.
const BEHIND: u64 = 64 << 10;
/// Bytes of commands between two offset markers.
const STEP: u64 = 8 << 10;

/// A partially received transaction.
#[derive(Debug, Default)]
struct UnendedTransaction {
    bytes: Vec<u8>,
    /// The ranges of its commands, without `MULTI` and `EXEC`.
    commands: Vec<Range<usize>>,
    /// It comes in several parts, and ends with the next `PING` or `REPLCONF` outside of them.
    is_split: bool,
    /// An `EXEC` is outstanding.
    is_in_multi: bool,
}

/// The primary's stream, and how much of it has been applied.
pub(super) struct PrimaryStream {
    /// The position after the complete commands and transactions received.
    place: Place,
    /// Applies the commands, and remembers the selected database.
    lane: Lane,
    /// Request numbers in the pipeline, each with the stream offset after that request.
    marks: VecDeque<(u64, u64)>,
    /// The applied offset.
    done: u64,
    transaction: Option<UnendedTransaction>,
    /// The pipeline was sent a `MULTI` and not yet its `EXEC`. Never true between calls.
    is_batch_open: bool,
    /// Tracks the synced offset, if there are pools.
    pub(super) log: Option<ReplicaLog>,
    /// The primary waits until commands have been applied. Transactions are not batched.
    pub(super) settles: bool,
    relay: Relay,
    /// The bytes to be relayed, and their starting offset.
    news: Vec<u8>,
    news_at: u64,
}

impl PrimaryStream {
    /// Opens the stream at the local data's position. If there are pools, everything before
    /// `synced` is synced.
    pub(super) fn begin(
        place: Place,
        doors: &Doors,
        (skips_unknown, synced): (bool, Option<u64>),
        relay: Relay,
    ) -> Result<Self, String> {
        let mut lane = Lane::open(doors, 0, skips_unknown)?;
        if place.db > 0 {
            lane.replay(&encode(&[b"SELECT", place.db.to_string().as_bytes()]))?;
        }
        let at = place.end;
        Ok(Self {
            place,
            lane,
            marks: VecDeque::new(),
            done: at,
            transaction: None,
            is_batch_open: false,
            log: synced.map(|synced| ReplicaLog::open(doors, synced)).transpose()?,
            settles: false,
            relay,
            news: Vec::new(),
            news_at: at,
        })
    }

    /// The received offset.
    pub(super) fn taken(&self) -> u64 {
        let partly = self.transaction.as_ref().map_or(0, |transaction| transaction.bytes.len());
        self.place.end + partly as u64
    }

    /// The replication ID.
    pub(super) fn id(&self) -> Arc<str> {
        self.place.id.clone()
    }

    /// The offset at which the stream should continue. If the primary's history branched from this
    /// one before the end, with no writes since, that is the branch point.
    pub(super) fn continues_at(&self, parted: Option<u64>) -> u64 {
        parted.map_or(self.place.end, |parted| parted.clamp(self.place.changed, self.place.end))
    }

    /// Continues at this offset, with the primary's new replication ID if it has one.
    pub(super) fn go_on(&mut self, at: u64, id: Option<&str>) {
        if let Some(id) = id {
            self.place.id = id.into();
        }
        (self.place.end, self.transaction) = (at, None);
        self.marks.iter_mut().for_each(|(_, place)| *place = at.min(*place));
        self.done = self.done.min(at);
        if let Some(log) = &mut self.log {
            log.go_back(at);
        }
        self.news_at = at;
        self.tell();
    }

    /// The offset up to which everything has been applied.
    pub(super) fn done(&mut self) -> u64 {
        let answered = self.lane.check().unwrap_or(0);
        while let Some((_, taken)) = self.marks.front().filter(|(number, _)| *number <= answered) {
            self.done = *taken;
            self.marks.pop_front();
        }
        self.done
    }

    /// Waits until everything has been applied.
    pub(super) fn settle(&mut self) -> Result<(), String> {
        self.lane.settle()
    }

    /// Sends the commands in these bytes to the cores. Returns true if the primary requested an
    /// acknowledgement, in which case all of them have been applied.
    pub(super) fn take(&mut self, bytes: &[u8], requests: &mut Requests) -> Result<bool, Fault> {
        let (mut is_asked, mut done) = (false, self.done());
        requests.extend(bytes);
        let foreign = loop {
            let request = match requests.next() {
                Ok(Some(request)) => request,
                end => break end.err(),
            };
            is_asked |= self.take_request(request, done).map_err(Fault::Refused)?;
            if self.transaction.is_none()
                && self.marks.back().is_none_or(|(_, taken)| self.place.end > taken + STEP)
            {
                self.end_batch().map_err(Fault::Refused)?;
                self.marks.push_back((self.lane.sent(), self.place.end));
                done = self.done();
            }
        };
        self.end_batch().map_err(Fault::Refused)?;
        self.tell();
        let sent = if is_asked || self.settles { self.lane.settle() } else { self.lane.flush() };
        sent.map_err(Fault::Refused)?;
        self.marks.push_back((self.lane.sent(), self.place.end));
        self.lane.check().map_err(Fault::Refused)?;
        foreign.map_or(Ok(is_asked), |why| Err(Fault::Foreign(why)))
    }

    /// Returns true if the primary requested an acknowledgement.
    fn take_request(&mut self, request: &[u8], done: u64) -> Result<bool, String> {
        let words = words(request);
        let name = words.first().copied().unwrap_or_default();
        let is = |other: &[u8]| name.eq_ignore_ascii_case(other);
        let is_message = is(b"PUBLISH") || is(b"SPUBLISH");
        let is_sign = words.is_empty() || is(b"PING") || is(b"REPLCONF");
        if self.transaction.is_none() && (is(b"MULTI") || request == SPLIT_BEGIN) {
            let (bytes, is_split) = (request.to_vec(), is_sign);
            let (commands, is_in_multi) = (Vec::new(), !is_split);
            self.transaction = Some(UnendedTransaction { bytes, commands, is_split, is_in_multi });
            return Ok(false);
        }
        if let Some(transaction) = &mut self.transaction {
            let begin = transaction.bytes.len();
            transaction.bytes.extend_from_slice(request);
            if is(b"MULTI") || is(b"EXEC") {
                transaction.is_in_multi = is(b"MULTI");
            } else if !is_sign {
                transaction.commands.push(begin..transaction.bytes.len());
            }
            let may_end = !transaction.is_split || is_sign && !words.is_empty();
            if may_end && !transaction.is_in_multi {
                self.take_transaction(done)?;
            }
            return Ok(is(b"REPLCONF"));
        }
        self.news.extend_from_slice(request);
        self.place.end += request.len() as u64;
        if !is_sign {
            let selects = self.note_database(request);
            if !selects && !is_message {
                self.place.changed = self.place.end;
            }
            self.lane.replay(request)?;
        }
        Ok(is(b"REPLCONF"))
    }

    /// Applies a transaction that is now complete.
    fn take_transaction(&mut self, done: u64) -> Result<(), String> {
        let Some(UnendedTransaction { bytes, commands, .. }) = self.transaction.take() else {
            return Ok(());
        };
        if !std::mem::replace(&mut self.is_batch_open, true) {
            self.lane.replay(&encode(&[b"MULTI"]))?;
        }
        for command in commands {
            self.note_database(&bytes[command.clone()]);
            self.lane.replay(&bytes[command])?;
        }
        if self.settles || self.place.end <= done + BEHIND {
            self.end_batch()?;
        }
        self.place.end += bytes.len() as u64;
        self.place.changed = self.place.end;
        self.news.extend_from_slice(&bytes);
        Ok(())
    }

    /// Executes the transactions sent since the last `MULTI`.
    fn end_batch(&mut self) -> Result<(), String> {
        match std::mem::take(&mut self.is_batch_open) {
            true => self.lane.replay(&encode(&[b"EXEC"])),
            false => Ok(()),
        }
    }

    /// Tracks `SELECT`. Returns true if the request is one.
    fn note_database(&mut self, request: &[u8]) -> bool {
        const LONGEST: usize = 64;
        if request.len() < LONGEST
            && let [name, db] = words(request)[..]
            && name.eq_ignore_ascii_case(b"SELECT")
        {
            self.place.db = number::parse_u64(db).unwrap_or(0);
            return true;
        }
        false
    }

    /// Relays the received commands.
    fn tell(&mut self) {
        let bytes = std::mem::take(&mut self.news);
        let piece = StreamPiece { at: self.news_at, bytes, place: self.place.clone() };
        self.news_at = self.place.end;
        (self.relay)(Relayed::Piece(piece));
    }
}

/// Why the stream cannot be applied.
#[derive(Debug)]
pub(super) enum Fault {
    /// It contains something other than commands.
    Foreign(&'static str),
    /// A command failed here.
    Refused(String),
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn the_data_has_one_place_at_each_moment() {
        // A transaction counts once it is complete. PINGs and Pub/Sub messages change nothing, so
        // another server may continue from any offset among them.
        let (doors, cores) = Doors::new(1, Box::new(|| ()));
        let (teller, told) = mpsc::channel();
        let relay: Relay = Arc::new(move |relayed| teller.send(relayed).expect("it is read"));
        let place = Place { id: "one".into(), changed: 100, end: 100, db: 0 };
        let mut stream =
            PrimaryStream::begin(place, &doors, (false, None), relay).expect("a pipeline");
        let _core = cores[0].recv().expect("a connection arrives");
        let mut requests = Requests::default();
        let mut take = |stream: &mut PrimaryStream, lines: &[&str]| {
            let words =
                |line: &&str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            let bytes: Vec<u8> = lines.iter().flat_map(words).collect();
            assert!(!stream.take(&bytes, &mut requests).expect("commands"));
            let Ok(Relayed::Piece(piece)) = told.recv() else { panic!("it is relayed") };
            assert_eq!(piece.at + piece.bytes.len() as u64, piece.place.end);
            (piece.place.changed - 100, piece.place.end - 100, piece.place.db)
        };
        let first = take(&mut stream, &["SELECT 3", "SET a 1"]);
        assert_eq!(first, (50, 50, 3));
        let second = take(&mut stream, &["PING", "PUBLISH a b", "MULTI", "SET b 1", "SELECT 4"]);
        assert_eq!((second.0, second.2), (50, 3));
        assert_eq!(stream.lane.sent(), 3, "two commands, and the message");
        assert!(stream.taken() > 100 + second.1);
        let places = [None, Some(0), Some(160), Some(900)].map(|at| stream.continues_at(at));
        assert_eq!(places, [100 + second.1, 150, 160, 100 + second.1]);
        let third = take(&mut stream, &["EXEC"]);
        assert!(third.0 == third.1 && third.0 > second.1 && third.2 == 4, "{third:?}");
        assert_eq!(stream.lane.sent(), 7);
        stream.go_on(150, Some("two"));
        assert_eq!((&*stream.id(), stream.taken()), ("two", 150));
    }
}
