//! Sends the commands of an AOF to the cores, in parallel where their order does not matter.
//!
//! No client is served yet, so only the commands on each key must stay in order. In a long run of
//! commands that have one key each, every core gets its own. All other commands share one
//! connection, whose core calls the other shards directly.

use eagle_resp::encode;
use eagle_shard::slot::SlotId;

use super::rdb::LoadOptions;
use crate::{
    client::{pipeline::PipelineError, request_parser::iter_args, sharded_loader::ShardedLoader},
    core::transaction::multi::stream_parts::is_independent,
    table,
};

/// The commands after which a run is spread. Its start and its end wait for all cores.
const PARALLEL_RUN_MIN: usize = 1024;

/// See the [module](self).
pub(super) struct CommandReplayer<'l> {
    loader: &'l mut ShardedLoader,
    /// The commands on one key since the last other one.
    run_len: usize,
    /// The last `SELECT`, and the connections that have been sent it.
    select: Vec<u8>,
    has_selected: Vec<bool>,
}

impl<'l> CommandReplayer<'l> {
    /// Starts in database 0.
    pub(super) fn new(loader: &'l mut ShardedLoader, options: LoadOptions<'_>) -> Self {
        for core in 0..loader.cores() {
            loader.pipeline(core).set_skip_rules(options.skips_unknown, options.may_evict);
        }
        let (select, has_selected) = (encode(&[b"SELECT", b"0"]), vec![false; loader.cores()]);
        Self { loader, run_len: 0, select, has_selected }
    }

    /// Sends the next command.
    pub(super) fn replay(&mut self, request: &[u8]) -> Result<(), PipelineError> {
        if iter_args(request).next().is_some_and(|name| name.eq_ignore_ascii_case(b"select")) {
            request.clone_into(&mut self.select);
            self.has_selected.fill(false);
            return Ok(());
        }
        let slot = if self.loader.cores() > 1 { slot_of_only_key(request) } else { None };
        let was_parallel = self.run_len > PARALLEL_RUN_MIN;
        self.run_len = if slot.is_some() { self.run_len + 1 } else { 0 };
        let slot = slot.filter(|_| self.run_len > PARALLEL_RUN_MIN);
        if slot.is_some() != was_parallel {
            self.loader.wait_for_replies()?;
        }
        let core = slot.map_or(0, |slot| usize::from(slot.get()) % self.loader.cores());
        let pipeline = self.loader.pipeline(core);
        if !std::mem::replace(&mut self.has_selected[core], true) {
            pipeline.replay(&self.select)?;
        }
        pipeline.replay(request)
    }

    /// Waits until all commands are applied, and leaves the connections in database 0.
    pub(super) fn finish(self) -> Result<(), PipelineError> {
        self.loader.reset_databases()?;
        self.loader.wait_for_replies()
    }
}

fn slot_of_only_key(request: &[u8]) -> Option<SlotId> {
    let mut args = iter_args(request);
    let (name, key) = (args.next()?, args.next()?);
    let row = table::find_by_name(name, Some(key))?;
    is_independent(row.spec, || args.next().is_some()).then(|| SlotId::of(key))
}
