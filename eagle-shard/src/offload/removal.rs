//! A long removal as a series of short ones. Each slice is an ordinary command, with its planner
//! and its effect on replicas. The shard's owner runs them as one transaction, so a crash and a
//! replica get all of them or none. Clients get one reply, and one event.
//!
//! There is no undo. So on a shard with cold records, a first pass only reads the entries, and an
//! unreadable one fails the command before it has changed anything.

use std::ops::Range;

use eagle_resp::{
    OwnedArgs,
    number::{parse_i64, parse_u64},
};

use super::SliceLimits;
use crate::{
    call::Call, keyspace::change::KeyEvent, spec::CommandSpec, tiering::PlannedValue,
    value::order::ElementOrder::Position,
};

/// What a removal appends for each record besides its contents, in bytes.
const TOMBSTONE_BYTES: usize = 64;

/// How often a slice tries again after a failed read, if earlier ones have removed entries.
const READ_RETRIES_MAX: u8 = 100;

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
    /// The ranks that the first pass has yet to read.
    unverified: Vec<Range<usize>>,
    read_retries: u8,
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
        Self {
            spec,
            event,
            log_bytes,
            next,
            later,
            total: (0, 0),
            unverified: Vec::new(),
            read_retries: 0,
        }
    }

    /// The same plan with a first pass over these ranks.
    pub(crate) fn with_ranks(mut self, value: &PlannedValue<'_>, ranks: Range<usize>) -> Self {
        if value.shard.has_cold_data() && !ranks.is_empty() {
            // A removal may also read the entries next to its range.
            let len = value.elements().map_or(0, |it| it.table.ordered_index().len());
            self.unverified.push(ranks.start.saturating_sub(1)..len.min(ranks.end + 1));
        }
        self
    }

    /// The ranks of the next slice of the first pass.
    pub(super) fn next_unverified(&self, limits: &SliceLimits) -> Option<Range<usize>> {
        self.unverified.last().map(|it| it.start..it.end.min(it.start + limits.slice_entries))
    }

    /// Notes that they were read. Returns false if the first pass had already ended.
    pub(super) fn mark_verified(&mut self, limits: &SliceLimits) -> bool {
        let Some(mut rest) = self.unverified.pop() else { return false };
        rest.start += limits.slice_entries;
        self.unverified.extend((!rest.is_empty()).then_some(rest));
        true
    }

    /// Whether to repeat a failed read, because the command can no longer fail as a whole.
    pub(super) fn retries_read(&mut self) -> bool {
        self.read_retries += 1;
        self.has_removed() && self.read_retries <= READ_RETRIES_MAX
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
        let ranks = match event {
            KeyEvent::LPOP | KeyEvent::ZPOPMIN => 0..count,
            KeyEvent::RPOP | KeyEvent::ZPOPMAX => value.entry_count() - count..value.entry_count(),
            // Each slice picks its own members.
            _ => 0..0,
        };
        Some(Self::new(value, count, (call.spec, event), slices).with_ranks(value, ranks))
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
        (self.next, self.read_retries) = (self.later.next(), 0);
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
