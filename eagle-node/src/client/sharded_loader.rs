//! [`ShardedLoader`] spreads commands by their key's slot over one
//! [pipeline](crate::client::pipeline) (a pipelined client connection) per core, and checks that
//! all succeed.
//!
//! ```text
//!   thread ─▶ batcher: one batch per core ─┐
//!   thread ─▶ batcher: one batch per core ─┼─▶ pipeline 0 ─▶ core 0
//!                                          └─▶ pipeline n ─▶ core n
//! ```
//!
//! Commands from one thread to one core are applied in order. Other commands are only ordered by a
//! [`ShardedLoader::wait_for_replies`] between them.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use eagle_pmem::test_hooks::sizes;
use eagle_shard::slot::SlotId;

use super::{
    LoopbackListeners,
    pipeline::{CommandBatch, CommandPipeline, PipelineError},
};
use eagle_resp::{encode, encode_into};

/// One pipeline per core.
#[derive(Debug)]
pub(crate) struct ShardedLoader {
    pipelines: Vec<Mutex<CommandPipeline>>,
}

impl ShardedLoader {
    /// Opens an in-process pipeline to each core. With `skips_unknown`, replayed commands that this
    /// node lacks are skipped.
    pub(crate) fn open(
        listeners: &LoopbackListeners,
        skips_unknown: bool,
    ) -> Result<Self, PipelineError> {
        let pipelines = (0..listeners.cores())
            .map(|core| CommandPipeline::open(listeners, core, skips_unknown));
        Ok(Self {
            pipelines: pipelines
                .map(|pipeline| pipeline.map(Mutex::new))
                .collect::<Result<_, _>>()?,
        })
    }

    /// Creates a loader for another node from these pipelines.
    pub(crate) fn from_pipelines(pipelines: Vec<CommandPipeline>) -> Self {
        Self { pipelines: pipelines.into_iter().map(Mutex::new).collect() }
    }

    /// The number of pipelines.
    pub(crate) fn cores(&self) -> usize {
        self.pipelines.len()
    }

    fn pipelines(&mut self) -> impl Iterator<Item = &mut CommandPipeline> {
        self.pipelines
            .iter_mut()
            .map(|pipeline| pipeline.get_mut().unwrap_or_else(PoisonError::into_inner))
    }

    /// Limits the memory of the requests that await replies, in all pipelines together.
    pub(crate) fn limit_awaiting_bytes(&mut self, bytes: u64) {
        let share = bytes / self.cores() as u64;
        self.pipelines().for_each(|pipeline| pipeline.limit_awaiting_bytes(share));
    }

    /// Lets commands fail that may need a damaged key, which their snapshot lacks.
    pub(crate) fn tolerate_missing_keys(&mut self) {
        self.pipelines().for_each(|pipeline| pipeline.tolerate_always(&["ERR", "NOGROUP"]));
    }

    /// Counts of skipped commands, by name.
    pub(crate) fn skipped_counts(&mut self) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for (name, count) in self.pipelines().flat_map(|pipeline| pipeline.skipped_counts()) {
            *all.entry(name).or_insert(0) += count;
        }
        all
    }

    /// Removes all data.
    pub(crate) fn delete_all_data(&mut self) -> Result<(), PipelineError> {
        self.ordered_pipeline().send(&encode(&[b"FLUSHALL"]))?;
        self.ordered_pipeline().send(&encode(&[b"FUNCTION", b"FLUSH"]))?;
        self.wait_for_replies()
    }

    /// Waits until everything that was sent is durable.
    pub(crate) fn wait_until_durable(&mut self) -> Result<(), PipelineError> {
        self.wait_for_replies()?;
        self.ordered_pipeline().send(&encode(&[b"WAITAOF", b"1", b"0", b"0"]))?;
        self.wait_for_replies()
    }

    /// The pipeline for commands that must be applied in a single order.
    pub(crate) fn ordered_pipeline(&mut self) -> &mut CommandPipeline {
        self.pipeline(0)
    }

    /// The pipeline of a core.
    pub(crate) fn pipeline(&mut self, core: usize) -> &mut CommandPipeline {
        self.pipelines[core].get_mut().unwrap_or_else(PoisonError::into_inner)
    }

    /// Selects database 0 on all pipelines.
    pub(crate) fn reset_databases(&mut self) -> Result<(), PipelineError> {
        self.pipelines().try_for_each(|pipeline| pipeline.select(0))
    }

    /// Sends a PING to each core, and waits until each has finished an event loop turn after it.
    pub(crate) fn ping_all_cores(&mut self) -> Result<(), PipelineError> {
        self.pipelines().try_for_each(|pipeline| pipeline.send(&encode(&[b"PING"])))?;
        self.wait_for_replies()
    }

    /// Waits until all client writes in progress have finished. A transaction with a keyless read
    /// locks all keys, so on each core it runs after those writes.
    pub(crate) fn wait_for_earlier_writes(&mut self) -> Result<(), PipelineError> {
        self.start_write_barrier()?;
        self.wait_for_replies()
    }

    /// Sends the barrier transaction without waiting for it.
    pub(crate) fn start_write_barrier(&mut self) -> Result<(), PipelineError> {
        for command in [&b"MULTI"[..], b"DBSIZE", b"EXEC"] {
            self.pipelines().try_for_each(|pipeline| pipeline.send(&encode(&[command])))?;
        }
        self.pipelines().try_for_each(CommandPipeline::flush)
    }

    /// The number of commands that have not been applied yet.
    pub(crate) fn in_flight(&mut self) -> Result<u64, PipelineError> {
        self.pipelines().try_fold(0, |sum, pipeline| Ok(sum + pipeline.in_flight()?))
    }

    /// Waits until everything that was sent has been applied.
    pub(crate) fn wait_for_replies(&mut self) -> Result<(), PipelineError> {
        self.pipelines().try_for_each(CommandPipeline::flush)?;
        self.pipelines().try_for_each(CommandPipeline::wait_for_replies)
    }

    /// Creates a batcher for one thread. There may be several.
    pub(crate) fn batcher(&self) -> CoreBatcher<'_> {
        CoreBatcher {
            loader: self,
            batches: self.pipelines.iter().map(|_| CommandBatch::default()).collect(),
        }
    }
}

/// Groups one thread's commands by core, and sends them in batches.
#[derive(Debug)]
pub(crate) struct CoreBatcher<'f> {
    loader: &'f ShardedLoader,
    batches: Vec<CommandBatch>,
}

impl CoreBatcher<'_> {
    /// Sends a request for a key of this database.
    pub(crate) fn send_keyed(
        &mut self,
        database: u64,
        key: &[u8],
        argv: &[&[u8]],
    ) -> Result<(), PipelineError> {
        self.add(usize::from(SlotId::of(key).get()) % self.batches.len(), database, argv)
    }

    /// Sends a request that has no key.
    pub(crate) fn send_keyless(&mut self, argv: &[&[u8]]) -> Result<(), PipelineError> {
        self.add(0, 0, argv)
    }

    fn add(&mut self, core: usize, database: u64, argv: &[&[u8]]) -> Result<(), PipelineError> {
        if self.batches[core].database != database {
            self.send_batch(core)?;
            self.batches[core].database = database;
        }
        let batch = &mut self.batches[core];
        encode_into(&mut batch.bytes, argv.iter().copied());
        batch.count += 1;
        if batch.bytes.len() >= sizes::PIPELINE_BATCH_BYTES.get() {
            self.send_batch(core)
        } else {
            Ok(())
        }
    }

    /// Sends a core's batch. Blocks while that core is busy.
    fn send_batch(&mut self, core: usize) -> Result<(), PipelineError> {
        if self.batches[core].count == 0 {
            return Ok(());
        }
        let pipeline = &self.loader.pipelines[core];
        pipeline.lock().unwrap_or_else(PoisonError::into_inner).send_batch(&mut self.batches[core])
    }

    /// Sends all batches.
    pub(crate) fn flush(&mut self) -> Result<(), PipelineError> {
        (0..self.batches.len()).try_for_each(|core| self.send_batch(core))
    }
}
