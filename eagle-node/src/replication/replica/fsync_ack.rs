//! The log of a follower: how much of the other server's stream is synced here (`REPLCONF ACK ...
//! FACK`). Clients of that server wait for it with `WAITAOF`.
//!
//! A lane of its own asks the cores, so no command of the stream waits for a sync.

use std::time::{Duration, Instant};

use crate::{
    client::{Doors, pipeline::Lane},
    config::SyncMode,
};
use eagle_resp::encode;

/// How often it is synced, unless each commit is.
const BEAT: Duration = Duration::from_secs(1);

/// The log, as far as the cores have reported it.
#[derive(Debug)]
pub(super) struct ReplicaLog {
    lane: Lane,
    /// All before this place of the stream is synced.
    synced: u64,
    /// The number of the question under way, and the place that it is about.
    asked: Option<(u64, u64)>,
    asked_at: Instant,
    /// It is to be synced.
    is_wanted: bool,
}

impl ReplicaLog {
    /// All before `synced` is synced.
    pub(super) fn open(doors: &Doors, synced: u64) -> Result<Self, String> {
        let lane = Lane::open(doors, 0, false)?;
        Ok(Self { lane, synced, asked: None, asked_at: Instant::now(), is_wanted: false })
    }

    /// The place in the stream before which all is synced.
    pub(super) fn synced(&self) -> u64 {
        self.synced
    }

    /// The stream continues at this place, where it was before.
    pub(super) fn go_back(&mut self, place: u64) {
        self.synced = self.synced.min(place);
        self.asked = self.asked.map(|(number, asked)| (number, asked.min(place)));
    }

    /// Everything before `done` took effect. It is synced as often as is configured, or if the
    /// other server asks. True if more is synced than before.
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
