//! The request context: the metadata and arguments that a command needs for its execution.

use eagle_shard::{dash::HashedKey, spec::CommandSpec};

use crate::{engine::request::PipelineRole, origin::CoreId, table::FoundCommand};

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
