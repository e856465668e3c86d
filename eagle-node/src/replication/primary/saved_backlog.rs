//! The replication state saved at a clean shutdown: the replication ID, the offset, and the tail of
//! the backlog. The next start resumes from there.
//!
//! ```text
//!  eagledb 1 ID CHANGED DATABASE BEGIN BEFORE END\n   the bytes from BEGIN on
//! ```

use std::sync::Arc;

use super::{Backlog, Replicas};
use crate::{replication::replica::relay::Place, shared::replication::replication_id::History};

/// Maximum number of backlog bytes saved.
const KEPT_MAX: u64 = 16 << 20;
/// The prefix of the file.
const MAGIC: &str = "eagledb 1";

/// The data's position in the replication stream, and the backlog before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rest {
    /// The position of the data.
    pub place: Place,
    /// The previous replication ID, and the offset at which it ended.
    pub before: Option<(Arc<str>, u64)>,
    /// The offset of the first byte.
    pub begin: u64,
    /// The last bytes of the stream.
    pub bytes: Vec<u8>,
}

impl Rest {
    /// Encodes it for a file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Place { id, changed, db, .. } = &self.place;
        let (before, end) = self.before.clone().unwrap_or_else(|| ("-".into(), 0));
        let head = format!("{MAGIC} {id} {changed} {db} {} {before} {end}\n", self.begin);
        [head.as_bytes(), &self.bytes].concat()
    }

    /// Decodes a file. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(text: &[u8]) -> Option<Self> {
        let end = text.iter().position(|byte| *byte == b'\n')?;
        let (head, bytes) = (std::str::from_utf8(&text[..end]).ok()?, text[end + 1..].to_vec());
        let words: Vec<&str> = head.strip_prefix(MAGIC)?.split(' ').skip(1).collect();
        let [id, changed, db, begin, before, ended] = words[..] else { return None };
        let (changed, db, ended) = (changed.parse().ok()?, db.parse().ok()?, ended.parse().ok()?);
        let begin: u64 = begin.parse().ok()?;
        let end = begin + bytes.len() as u64;
        let before = (before != "-").then(|| (before.into(), ended));
        let place = Place { id: id.into(), changed, end, db };
        (changed <= end).then_some(Self { place, before, begin, bytes })
    }
}

impl Replicas {
    /// The state to save, if the stream matches the data.
    pub(super) fn rest(&mut self) -> Option<Rest> {
        let is_whole = self.merge.kept() == 0 && !self.shared.replicas.take_overflow();
        if !self.is_on || !is_whole {
            return None;
        }
        let History { before, .. } = self.shared.history.get();
        let begin = self.stream.begin().max(self.stream.end().saturating_sub(KEPT_MAX));
        let mut bytes = Vec::new();
        while let piece @ [_, ..] = self.stream.from(begin + bytes.len() as u64) {
            bytes.extend_from_slice(piece);
        }
        Some(Rest { place: self.place(), before, begin, bytes })
    }

    /// Resumes from the state saved by the last process. If this node is a primary, its replicas
    /// resync with the old replication ID.
    pub(super) fn resume(&mut self, rest: Rest) {
        let Rest { place, before, begin, bytes } = rest;
        self.shared.history.set(&History { id: place.id, before });
        self.stream = Backlog::at(begin);
        self.stream.append(&bytes);
        (self.is_on, self.is_relayed) = (true, true);
        (self.written, self.changed, self.db) = (place.changed, place.changed, place.db);
        if self.shared.config().1.replica.of.is_empty() {
            self.lead();
        }
        self.unqueue(0);
        self.publish();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_read_as_it_was_written() {
        // With and without a previous replication ID. Invalid input is rejected.
        let place = Place { id: "a1".into(), changed: 12, end: 13, db: 3 };
        for before in [None, Some(("b2".into(), 7))] {
            let rest = Rest { place: place.clone(), before, begin: 10, bytes: b"a\nb".to_vec() };
            assert_eq!(Rest::decode(&rest.encode()), Some(rest.clone()));
            assert_eq!(Rest::decode(&Rest { bytes: vec![b'a'], ..rest }.encode()), None);
        }
        assert_eq!(Rest::decode(b"eagledb 2 a 1 0 0 - 0\n"), None);
        assert_eq!(Rest::decode(b""), None);
    }
}
