//! The request context: the metadata and arguments that a command needs for its execution.

use eagle_resp::ArgsBatch;
use eagle_shard::{dash::HashedKey, spec::CommandSpec};

use crate::{engine::request::PipelineRole, origin::CoreId, spares::Reusable, table::FoundCommand};

/// A decoded request's command, first key and owning core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DecodedRequest {
    pub(crate) lookup: FoundCommand,
    pub(crate) key: Option<HashedKey>,
    pub(crate) owner: CoreId,
    pub(crate) role: PipelineRole,
}

/// Whether dispatch can continue with the connection's next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DispatchFlow {
    /// Continue.
    Next,
    /// Stop: this request ends the batch.
    Stop,
    /// Stop: this request is restarted once its keys are locked.
    Restart,
    /// Stop for this event loop turn: the replies have used up the connection's quota.
    QuotaExhausted,
    /// Stop: this request was not started.
    Wait,
}

impl DecodedRequest {
    /// The spec of its command, unless that is unknown.
    #[inline]
    pub(crate) fn spec(&self) -> Option<&'static CommandSpec> {
        if let FoundCommand::Command(row) = self.lookup { Some(row.spec) } else { None }
    }
}

/// Requests that were decoded together. A session that waits in their midst keeps them.
#[derive(Debug, Default)]
pub(crate) struct RequestBatch {
    pub(super) args: ArgsBatch,
    pub(super) resolved: Vec<DecodedRequest>,
    /// The index of the first that has not started.
    pub(super) next: usize,
    /// While it is kept: the position of that request, and what the results hold for.
    suspended: Option<(usize, BatchVersion)>,
}

/// A core, and the version of its configuration.
type BatchVersion = (CoreId, u64);

impl RequestBatch {
    /// The position after its last request, unless that has started.
    pub(super) fn end(&self) -> Option<usize> {
        (self.next < self.args.len()).then(|| self.args.end(self.args.len() - 1))
    }

    /// Records the position of its next request. Returns whether it can be kept.
    pub(super) fn suspend(&mut self, position: usize, version: BatchVersion) -> bool {
        self.suspended = Some((position, version));
        self.next < self.args.len() && !self.args.has_unescaped_lines()
    }

    /// Continues at that request's new position. `None` if it must be decoded again.
    pub(super) fn resume(
        mut self: Box<Self>,
        at: usize,
        version: BatchVersion,
    ) -> Option<Box<Self>> {
        self.args.relocate(self.suspended.filter(|(_, then)| *then == version)?.0, at);
        Some(self)
    }
}

impl Reusable for RequestBatch {
    fn clear(&mut self) {
        self.args.clear();
        self.resolved.clear();
        self.next = 0;
    }

    fn memory(&self) -> usize {
        self.args.memory_bytes() + self.resolved.capacity() * size_of::<DecodedRequest>()
    }
}
