//! A long removal as a series of short ones. Each slice is an ordinary command, with its planner
//! and its effect on replicas. The shard's owner runs them as one transaction, so a crash and a
//! replica get all of them or none. Clients get one reply, and one event.

use std::ops::Range;

use eagle_resp::{
    OwnedArgs,
    number::{parse_i64, parse_u64},
};

use crate::{
    call::Call, keyspace::change::KeyEvent, spec::CommandSpec, tiering::PlannedValue,
    value::order::ElementOrder::Position,
};

/// What a removal appends for each record besides its contents, in bytes.
const TOMBSTONE_BYTES: usize = 64;

/// The slices of a removal, and their replies so far.
pub struct RemovalPlan {
    /// The command of each slice.
    pub(super) spec: &'static CommandSpec,
    pub(super) event: KeyEvent,
    /// About how much it appends to the log.
    pub(super) log_bytes: usize,
    /// The arguments after the key, separated by spaces: of the next slice, and of the others.
    next: Option<String>,
    later: Box<dyn Iterator<Item = String> + Send>,
    /// The type byte of the replies, and the sum of their integers or lengths.
    total: (u8, u64),
}

impl PlannedValue<'_> {
    /// Whether a removal of up to so many entries needs slices.
    pub(crate) fn is_long_removal(&self, count: usize) -> bool {
        let limit = self.shard.slice_limits.removed_entries;
        count > limit && self.entry_count() > limit
    }

    /// Divides a number of entries into slices.
    pub(crate) fn slices(&self, count: usize) -> impl Iterator<Item = Range<usize>> + use<> {
        let step = self.shard.slice_limits.slice_entries;
        (0..count).step_by(step).map(move |start| start..count.min(start + step))
    }
}

impl RemovalPlan {
    /// The removal of `count` entries by commands with these arguments.
    pub(crate) fn new(
        value: &PlannedValue<'_>,
        count: usize,
        (spec, event): (&'static CommandSpec, KeyEvent),
        mut slices: impl Iterator<Item = String> + Send + 'static,
    ) -> Self {
        let records = value.elements().map_or(0, |it| it.table.field_index().len());
        // Only the tombstone of a member repeats its contents.
        let has_members = value.elements().is_some_and(|it| it.table.order() != Position);
        let contents = if has_members { value.bytes_of(count) } else { 0 };
        let log_bytes = count.min(records) * TOMBSTONE_BYTES + contents;
        let (next, later) = (slices.next(), Box::new(slices));
        Self { spec, event, log_bytes, next, later, total: (0, 0) }
    }

    /// The plan of a command whose only argument after the key is the number of entries to pop.
    pub(crate) fn for_pop(
        value: &PlannedValue<'_>,
        call: &Call<'_>,
        event: KeyEvent,
    ) -> Option<Self> {
        let count = parse_i64(call.args.get(2).filter(|_| call.args.len() == 3)?)?;
        let count = usize::try_from(count).ok().filter(|count| value.is_long_removal(*count))?;
        let count = count.min(value.entry_count());
        let slices = value.slices(count).map(|slice| slice.len().to_string());
        Some(Self::new(value, count, (call.spec, event), slices))
    }

    /// The command of the next slice.
    pub(super) fn next_args(&self, key: &[u8]) -> Option<OwnedArgs> {
        let rest = self.next.as_ref()?.split(' ').map(str::as_bytes);
        Some([self.spec.name.as_bytes(), key].into_iter().chain(rest).collect())
    }

    /// Takes the successful reply to that command, and returns its elements.
    pub(super) fn advance(&mut self, mut reply: Vec<u8>) -> Vec<u8> {
        let end = reply.iter().position(|byte| *byte == b'\r').expect("a reply has a line");
        self.total = (reply[0], self.total.1 + parse_u64(&reply[1..end]).unwrap_or(0));
        self.next = self.later.next();
        reply.split_off(end + 2)
    }

    pub(super) fn has_removed(&self) -> bool {
        self.total.0 != 0
    }

    /// The first line of the whole reply.
    pub(super) fn header(&self) -> Vec<u8> {
        match self.total {
            (b'+', _) => b"+OK\r\n".to_vec(),
            (kind, sum) => format!("{}{sum}\r\n", char::from(kind)).into_bytes(),
        }
    }
}
