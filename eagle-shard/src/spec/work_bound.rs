//! How a command keeps each turn short, however large its values are ([`crate::offload`]).
//!
//! The functions stand next to their handlers, as planners do. After an error in one of them the
//! handler runs in one piece, and reports that error.

use eagle_resp::Args;

use crate::{
    call::Call,
    error::Error,
    offload::{ReadPlan, RemovalPlan, ValueWork},
    tiering::PlannedValue,
};

/// Describes what a command will do with one of its values.
pub type WorkPlanner<T> = fn(&PlannedValue<'_>, &Call<'_>) -> Result<T, Error>;

/// What bounds the work of a shard command in one turn.
#[derive(Clone, Copy, Debug)]
pub enum WorkBound {
    /// For node commands, containers and internal commands. A test rejects it in any other row.
    Undeclared,
    /// Its arguments, a count among them, or the fixed size limit of its type.
    Arguments,
    /// A long reply is written in slices.
    ReadCursor(WorkPlanner<ReadPlan>),
    /// The long strings that it returns are copied in slices, and then its handler runs. The
    /// function says whether a request returns its strings, and reads them for nothing else.
    StringCursor(fn(Args<'_>) -> bool),
    /// Many entries are removed in slices. The plan is `None` for few.
    RemovalCursor(WorkPlanner<Option<RemovalPlan>>),
    /// It runs on another thread if the estimate is long.
    Offload(WorkPlanner<ValueWork>),
    /// The same, but its handler decides.
    OffloadOnRequest,
    /// The node divides it into short steps.
    Steps,
    /// Nothing. `deploy/manual/large-values.md` must list it.
    Unbounded,
}

impl WorkBound {
    /// Whether a short request with a short reply may take milliseconds in one piece.
    #[inline]
    #[must_use]
    pub const fn may_be_slow(self) -> bool {
        matches!(self, Self::Offload(_) | Self::OffloadOnRequest | Self::Unbounded)
    }

    /// Whether a long command needs no other thread.
    #[must_use]
    pub const fn is_cursor(self) -> bool {
        matches!(self, Self::ReadCursor(_) | Self::StringCursor(_) | Self::RemovalCursor(_))
    }
}
