//! Sends batches of the primary's stream to the cores, over one in-process client connection per
//! core. The link thread reads the replies itself, so a write passes no further thread.

use std::{collections::VecDeque, os::fd::RawFd, sync::Arc};

use super::batches::RequestBatch;
use crate::{
    client::{
        LoopbackListeners,
        pipeline::{CommandPipeline, PipelineError},
    },
    config::Config,
};

/// The connections to the cores, which are opened on first use.
#[derive(Debug)]
pub(super) struct BatchApplier {
    listeners: Arc<LoopbackListeners>,
    pipelines: Vec<Option<CommandPipeline>>,
    /// Each batch in flight: its core, and the number of its last request there.
    in_flight: VecDeque<(usize, u64)>,
    /// The core of the last batch. Only its connection keeps large buffers.
    last_core: usize,
}

impl BatchApplier {
    pub(super) fn new(listeners: Arc<LoopbackListeners>) -> Self {
        let pipelines = (0..listeners.cores()).map(|_| None).collect();
        Self { listeners, pipelines, in_flight: VecDeque::new(), last_core: 0 }
    }

    /// Sends a batch. The configuration decides which commands are skipped.
    pub(super) fn send(
        &mut self,
        batch: &RequestBatch,
        config: &Config,
    ) -> Result<(), PipelineError> {
        // After a failed `SELECT`, the next commands would change the wrong database.
        if batch.highest_db >= u64::from(config.databases) {
            return Err(PipelineError::MissingDatabase(batch.highest_db));
        }
        let last = std::mem::replace(&mut self.last_core, batch.core);
        if last != batch.core && self.in_flight.is_empty() {
            self.pipelines[last].iter_mut().for_each(CommandPipeline::release_large_buffers);
        }
        let pipeline = match &mut self.pipelines[batch.core] {
            Some(pipeline) => pipeline,
            none => none.insert(CommandPipeline::open_without_reader(&self.listeners, batch.core)?),
        };
        pipeline.set_skip_rules(config.import.skips_unknown, config.maxmemory_policy.evicts());
        match batch.transaction_count {
            Some(count) => pipeline.replay_batch(batch.requests_with_shards(), count)?,
            None => batch.requests().try_for_each(|request| pipeline.replay(request))?,
        }
        self.in_flight.push_back((batch.core, pipeline.sent()));
        pipeline.flush()
    }

    fn busy_pipeline(&mut self) -> Option<&mut CommandPipeline> {
        self.pipelines[self.in_flight.front()?.0].as_mut()
    }

    /// The socket on which replies are expected, if any are.
    pub(super) fn awaited_socket(&mut self) -> Option<RawFd> {
        self.busy_pipeline().map(|pipeline| pipeline.socket())
    }

    /// Reads the replies that have arrived.
    pub(super) fn read_replies(&mut self) {
        self.busy_pipeline().into_iter().for_each(CommandPipeline::read_replies);
    }

    /// Whether the oldest batch has all its replies. It is then no longer in flight.
    pub(super) fn take_applied(&mut self) -> Result<bool, PipelineError> {
        let Some(pipeline) = self.busy_pipeline() else { return Ok(false) };
        let completed = pipeline.poll_completed()?;
        let is_applied = self.in_flight[0].1 <= completed;
        if is_applied {
            self.in_flight.pop_front();
        }
        Ok(is_applied)
    }

    /// Closes the connections, once no command can take effect any more: one that waits on its
    /// shard must not follow a full sync, or the writes of clients. Their errors no longer matter.
    pub(super) fn close(&mut self) {
        for pipeline in self.pipelines.iter_mut().flatten() {
            pipeline.discard_replies(|| self.listeners.is_closed());
        }
        self.in_flight.clear();
        self.pipelines.fill_with(|| None);
    }
}
