//! [`Feed`] sends each command over the [pipeline](crate::client::pipeline) of the core that owns
//! its keys, and checks that all succeed.
//!
//! ```text
//!   thread ─▶ batcher: one batch per core ─┐
//!   thread ─▶ batcher: one batch per core ─┼─▶ pipeline 0 ─▶ core 0
//!                                          └─▶ pipeline n ─▶ core n
//! ```
//!
//! Commands from one thread to one core are applied in order. Other commands are only ordered by a
//! [`Feed::settle`] between them.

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

/// One pipeline per core.
#[derive(Debug)]
pub(crate) struct Feed {
    lanes: Vec<Mutex<Lane>>,
}

impl Feed {
    /// Opens a pipeline to each core.
    pub(crate) fn open(doors: &Doors, skips_unknown: bool) -> Result<Self, String> {
        let lanes = (0..doors.cores()).map(|core| Lane::open(doors, core, skips_unknown));
        Ok(Self { lanes: lanes.map(|lane| lane.map(Mutex::new)).collect::<Result<_, _>>()? })
    }

    /// Creates a loader for another node from these pipelines.
    pub(crate) fn over(lanes: Vec<Lane>) -> Self {
        Self { lanes: lanes.into_iter().map(Mutex::new).collect() }
    }

    /// The number of pipelines.
    pub(crate) fn cores(&self) -> usize {
        self.lanes.len()
    }

    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> {
        self.lanes.iter_mut().map(|lane| lane.get_mut().unwrap_or_else(PoisonError::into_inner))
    }

    /// Counts of skipped commands, by name.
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

    /// Waits until everything that was sent is durable.
    pub(crate) fn keep(&mut self) -> Result<(), String> {
        self.settle()?;
        self.first().send(&encode(&[b"WAITAOF", b"1", b"0", b"0"]))?;
        self.settle()
    }

    /// The pipeline for commands that must be applied in a single order.
    pub(crate) fn first(&mut self) -> &mut Lane {
        self.lanes().next().expect("a node has a core")
    }

    /// Sends a PING to each core, and waits until all have finished a turn after it.
    pub(crate) fn meet(&mut self) -> Result<(), String> {
        self.lanes().try_for_each(|lane| lane.send(&encode(&[b"PING"])))?;
        self.settle()
    }

    /// Waits until all client writes in progress have finished. A transaction with a keyless read
    /// locks all keys, so on each core it runs after those writes.
    pub(crate) fn pass_all(&mut self) -> Result<(), String> {
        self.begin_to_pass()?;
        self.settle()
    }

    /// Sends the barrier transaction without waiting for it.
    pub(crate) fn begin_to_pass(&mut self) -> Result<(), String> {
        for word in [&b"MULTI"[..], b"DBSIZE", b"EXEC"] {
            self.lanes().try_for_each(|lane| lane.send(&encode(&[word])))?;
        }
        self.lanes().try_for_each(Lane::flush)
    }

    /// The number of commands that have not been applied yet.
    pub(crate) fn awaited(&mut self) -> Result<u64, String> {
        self.lanes().try_fold(0, |sum, lane| Ok(sum + lane.awaited()?))
    }

    /// Waits until everything that was sent has been applied.
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        self.lanes().try_for_each(Lane::flush)?;
        self.lanes().try_for_each(Lane::settle)
    }

    /// Creates a batcher for one thread. There may be several.
    pub(crate) fn sorter(&self) -> Sorter<'_> {
        Sorter { feed: self, batches: self.lanes.iter().map(|_| Batch::default()).collect() }
    }
}

/// Groups one thread's commands by core, and sends them in batches.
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

    /// Sends a request that has no key.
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

    /// Sends a core's batch. Blocks while that core is busy.
    fn send(&mut self, core: usize) -> Result<(), String> {
        if self.batches[core].count == 0 {
            return Ok(());
        }
        let lane = &self.feed.lanes[core];
        lane.lock().unwrap_or_else(PoisonError::into_inner).send_batch(&mut self.batches[core])
    }

    /// Sends all batches.
    pub(crate) fn flush(&mut self) -> Result<(), String> {
        (0..self.batches.len()).try_for_each(|core| self.send(core))
    }
}
