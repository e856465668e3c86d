//! Tracks how much of the primary's stream is synced to disk here (`REPLCONF ACK ... FACK`). The
//! primary's clients wait for that with `WAITAOF`.
//!
//! A separate pipeline queries the cores, so no command of the stream waits for a sync.

use std::time::{Duration, Instant};

use crate::{
    client::{Doors, pipeline::Lane},
    config::SyncMode,
};
use eagle_resp::encode;

/// The sync interval, unless every commit is synced.
const BEAT: Duration = Duration::from_secs(1);

/// The synced offset, as reported by the cores.
#[derive(Debug)]
pub(super) struct ReplicaLog {
    lane: Lane,
    /// Everything before this offset is synced.
    synced: u64,
    /// The number of the outstanding `WAITAOF` request, and the offset that it covers.
    asked: Option<(u64, u64)>,
    asked_at: Instant,
    /// A sync is wanted.
    is_wanted: bool,
}

impl ReplicaLog {
    /// Everything before `synced` is already synced.
    pub(super) fn open(doors: &Doors, synced: u64) -> Result<Self, String> {
        let lane = Lane::open(doors, 0, false)?;
        Ok(Self { lane, synced, asked: None, asked_at: Instant::now(), is_wanted: false })
    }

    /// The offset before which everything is synced.
    pub(super) fn synced(&self) -> u64 {
        self.synced
    }

    /// Rewinds to an earlier offset, at which the stream continues.
    pub(super) fn go_back(&mut self, place: u64) {
        self.synced = self.synced.min(place);
        self.asked = self.asked.map(|(number, asked)| (number, asked.min(place)));
    }

    /// Syncs up to the applied offset `done`, as often as configured or when the primary asks.
    /// Returns true if the synced offset has advanced.
    pub(super) fn look(
        &mut self,
        done: u64,
        is_asked: bool,
        sync: SyncMode,
    ) -> Result<bool, String> {
        let before = self.synced;
        let answered = self.lane.check()?;
        if let Some((_, place)) = self.asked.take_if(|(number, _)| *number <= answered) {
            self.synced = place;
        }
        self.is_wanted |= is_asked || sync != SyncMode::No;
        let is_due = sync == SyncMode::Always || self.asked_at.elapsed() >= BEAT;
        if self.is_wanted && is_due && self.asked.is_none() && done > self.synced {
            self.lane.send(&encode(&[b"WAITAOF", b"1", b"0", b"0"]))?;
            self.lane.flush()?;
            (self.asked, self.asked_at) = (Some((self.lane.sent(), done)), Instant::now());
            self.is_wanted = false;
        }
        Ok(self.synced > before)
    }
}
