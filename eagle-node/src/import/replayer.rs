//! Sends the commands of an AOF to the cores, in parallel where their order does not matter.
//!
//! No client is served yet, so only the commands on each key must stay in order. In a long run of
//! commands that have one key each, every core gets its own. All other commands share one
//! connection, whose core calls the other shards directly.

use eagle_resp::{OwnedArgs, encode};
use eagle_shard::{
    slot::SlotId,
    spec::{CommandRoute, CommandRunner, MultiKeyPlan},
};

use crate::{
    client::{pipeline::PipelineError, request_parser::iter_args, sharded_loader::ShardedLoader},
    table::{self, FoundCommand},
};

/// The commands after which a run is spread. Its start and its end wait for all cores.
const PARALLEL_RUN_MIN: usize = 1024;

/// See the [module](self).
pub(super) struct CommandReplayer<'l> {
    loader: &'l mut ShardedLoader,
    /// The commands on one key since the last other one.
    run_len: usize,
    args: OwnedArgs,
    /// The last `SELECT`, and the connections that have been sent it.
    select: Vec<u8>,
    has_selected: Vec<bool>,
}

impl<'l> CommandReplayer<'l> {
    /// Starts in database 0.
    pub(super) fn new(loader: &'l mut ShardedLoader) -> Self {
        let (select, has_selected) = (encode(&[b"SELECT", b"0"]), vec![false; loader.cores()]);
        Self { loader, run_len: 0, args: OwnedArgs::default(), select, has_selected }
    }

    /// Sends the next command.
    pub(super) fn replay(&mut self, request: &[u8]) -> Result<(), PipelineError> {
        if iter_args(request).next().is_some_and(|name| name.eq_ignore_ascii_case(b"select")) {
            request.clone_into(&mut self.select);
            self.has_selected.fill(false);
            return Ok(());
        }
        let slot = if self.loader.cores() > 1 { self.slot_of_only_key(request) } else { None };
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

    fn slot_of_only_key(&mut self, request: &[u8]) -> Option<SlotId> {
        self.args.clear();
        // Values need not be copied to find the keys.
        self.args.extend(iter_args(request).map(|arg| &arg[..arg.len().min(64)]));
        let args = self.args.as_args();
        let FoundCommand::Command(row) = table::find(args) else { return None };
        let spec = row.spec;
        let is_plain =
            matches!(spec.route, CommandRoute::Keys(MultiKeyPlan::Single) | CommandRoute::Split(_))
                && matches!(spec.run, CommandRunner::Shard(_))
                && spec.links.is_none()
                && spec.accepts_argc(args.len());
        let mut keys = is_plain.then(|| spec.key_indices(args))?;
        let index = keys.next().filter(|_| keys.next().is_none())?;
        iter_args(request).nth(index).map(SlotId::of)
    }
}
