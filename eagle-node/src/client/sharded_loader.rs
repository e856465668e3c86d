//! A feed sends commands to the cores, each by the [lane](crate::client::pipeline) of the core that
//! has its keys, and sees to it that all take effect.
//!
//! ```text
//!  thread ─▶ Sorter: a batch for each core ─┐
//!  thread ─▶ Sorter: a batch for each core ─┼─▶ lane 0 ─▶ core 0
//!                                           └─▶ lane n ─▶ core n
//! ```
//!
//! Commands of one thread for one core take effect in their order. Of other commands that holds
//! only behind a [`Feed::settle`].

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use eagle_shard::slot::SlotId;

use super::{
    Doors,
    pipeline::{BATCH, Batch, Lane},
};
use eagle_resp::{encode, encode_into};

/// A lane to each core.
#[derive(Debug)]
pub(crate) struct Feed {
    lanes: Vec<Mutex<Lane>>,
}

impl Feed {
    /// Opens the lanes of all cores.
    pub(crate) fn open(doors: &Doors, skips_unknown: bool) -> Result<Self, String> {
        let lanes = (0..doors.cores()).map(|core| Lane::open(doors, core, skips_unknown));
        Ok(Self { lanes: lanes.map(|lane| lane.map(Mutex::new)).collect::<Result<_, _>>()? })
    }

    /// Feeds another node, by these lanes.
    pub(crate) fn over(lanes: Vec<Lane>) -> Self {
        Self { lanes: lanes.into_iter().map(Mutex::new).collect() }
    }

    /// How many cores it feeds.
    pub(crate) fn cores(&self) -> usize {
        self.lanes.len()
    }

    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> {
        self.lanes.iter_mut().map(|lane| lane.get_mut().unwrap_or_else(PoisonError::into_inner))
    }

    /// Commands that were left out, by name.
    pub(crate) fn skipped(&mut self) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for (name, count) in self.lanes().flat_map(|lane| lane.skipped()) {
            *all.entry(name).or_insert(0) += count;
        }
        all
    }

    /// Removes all data.
    pub(crate) fn clear(&mut self) -> Result<(), String> {
        self.first().send(&encode(&[b"FLUSHALL"]))?;
        self.first().send(&encode(&[b"FUNCTION", b"FLUSH"]))?;
        self.settle()
    }

    /// Waits until all that was sent survives a power loss.
    pub(crate) fn keep(&mut self) -> Result<(), String> {
        self.settle()?;
        self.first().send(&encode(&[b"WAITAOF", b"1", b"0", b"0"]))?;
        self.settle()
    }

    /// The lane for what must take effect in one order.
    pub(crate) fn first(&mut self) -> &mut Lane {
        self.lanes().next().expect("a node has a core")
    }

    /// Sends a command to each core, and waits until all have ended a turn behind it.
    pub(crate) fn meet(&mut self) -> Result<(), String> {
        self.lanes().try_for_each(|lane| lane.send(&encode(&[b"PING"])))?;
        self.settle()
    }

    /// Waits until all has ended that clients have begun to write. A transaction without a key that
    /// reads locks all keys, so it passes each core behind that.
    pub(crate) fn pass_all(&mut self) -> Result<(), String> {
        self.begin_to_pass()?;
        self.settle()
    }

    /// Begins to pass all, and does not wait.
    pub(crate) fn begin_to_pass(&mut self) -> Result<(), String> {
        for word in [&b"MULTI"[..], b"DBSIZE", b"EXEC"] {
            self.lanes().try_for_each(|lane| lane.send(&encode(&[word])))?;
        }
        self.lanes().try_for_each(Lane::flush)
    }

    /// How many commands did not take effect yet.
    pub(crate) fn awaited(&mut self) -> Result<u64, String> {
        self.lanes().try_fold(0, |sum, lane| Ok(sum + lane.awaited()?))
    }

    /// Waits until all that was sent took effect.
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        self.lanes().try_for_each(Lane::flush)?;
        self.lanes().try_for_each(Lane::settle)
    }

    /// What a thread sends its commands by. There may be several.
    pub(crate) fn sorter(&self) -> Sorter<'_> {
        Sorter { feed: self, batches: self.lanes.iter().map(|_| Batch::default()).collect() }
    }
}

/// Sorts the commands of one thread by core, and sends them in batches.
#[derive(Debug)]
pub(crate) struct Sorter<'f> {
    feed: &'f Feed,
    batches: Vec<Batch>,
}

impl Sorter<'_> {
    /// Sends a request for a key of this database.
    pub(crate) fn request(
        &mut self,
        database: u64,
        key: &[u8],
        words: &[&[u8]],
    ) -> Result<(), String> {
        self.add(usize::from(SlotId::of(key).get()) % self.batches.len(), database, words)
    }

    /// Sends a request that concerns no key.
    pub(crate) fn request_anywhere(&mut self, words: &[&[u8]]) -> Result<(), String> {
        self.add(0, 0, words)
    }

    fn add(&mut self, core: usize, database: u64, words: &[&[u8]]) -> Result<(), String> {
        if self.batches[core].database != database {
            self.send(core)?;
            self.batches[core].database = database;
        }
        let batch = &mut self.batches[core];
        encode_into(&mut batch.bytes, words.iter().copied());
        batch.count += 1;
        if batch.bytes.len() >= BATCH { self.send(core) } else { Ok(()) }
    }

    /// Sends what was collected for a core. Waits while that has enough to do.
    fn send(&mut self, core: usize) -> Result<(), String> {
        if self.batches[core].count == 0 {
            return Ok(());
        }
        let lane = &self.feed.lanes[core];
        lane.lock().unwrap_or_else(PoisonError::into_inner).send_batch(&mut self.batches[core])
    }

    /// Sends all that was collected.
    pub(crate) fn flush(&mut self) -> Result<(), String> {
        (0..self.batches.len()).try_for_each(|core| self.send(core))
    }
}
