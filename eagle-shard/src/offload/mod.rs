//! Commands that are too long for one turn. They continue in *slices*, steps that are short enough
//! not to delay other clients, while their keys are locked.
//!
//! Such a command first fails with [`Error::Offload`], and has changed nothing. The [`WorkBound`]
//! in its row says how that is decided, and how it continues. In a transaction or a script it runs
//! in one piece instead.
//!
//! | module | contents |
//! | --- | --- |
//! | `sliced` | the state of such a command, which the shard's owner advances |
//! | `read` | a cursor that writes a long reply |
//! | `strings` | such cursors for the long strings in the reply of a handler |
//! | `removal` | a long removal as a series of short ones |
//! | `detached` | any handler on another thread |
//! | `estimate` | whether a command needs that |
//! | `view` | the values that it reads in place, as a snapshot does |
//! | `shared_vec` | the blocks of their indexes |
//! | `result` | what it writes |

mod detached;
pub(crate) mod estimate;
mod read;
mod removal;
mod result;
mod shared_vec;
mod sliced;
mod strings;
mod view;

use eagle_pmem::{RecordKind, test_hooks::sizes};

pub use self::{
    estimate::{ValueWork, WorkEstimate},
    read::ReadPlan,
    removal::RemovalPlan,
    sliced::{SliceProgress, SlicedCommand, SlicedRequest},
    view::SourceView,
};
pub(crate) use self::{
    read::EntryWriter, result::BufferedWrite, shared_vec::SharedVec, view::ShardView,
};
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::{
        CommandGroup, CommandRoute, CommandSpec, KeyFlags, MultiKeyPlan, ShardHandler, WorkBound,
        WorkPlanner,
    },
    tiering::{FetchRequest, PlannedValue},
};

/// What each element of an aggregate counts towards [`SliceLimits::reply_bytes`], at least. So most
/// long replies are recognized by their header, before any work is wasted.
const REPLY_ELEMENT_BYTES: u8 = 32;

/// From which size a command is sliced, and the size of a slice.
#[derive(Clone, Copy, Debug)]
pub struct SliceLimits {
    /// The longest reply from a collection that is written in one piece.
    pub reply_bytes: usize,
    /// The same for a string, which is a plain copy at most.
    pub string_bytes: usize,
    /// The most entries that are removed in one piece.
    pub removed_entries: usize,
    /// The highest estimate of a command that is not offloaded, in nanoseconds.
    pub inline_ns: usize,
    /// The entries of a slice.
    pub slice_entries: usize,
    /// A slice also ends once it has this many bytes.
    pub slice_bytes: usize,
}

impl SliceLimits {
    /// Those of a release build.
    pub const STANDARD: Self = Self::divided_by(1);

    /// The same, unless a test has lowered them.
    pub(crate) fn of_server() -> Self {
        Self {
            reply_bytes: sizes::INLINE_REPLY_BYTES.get(),
            string_bytes: sizes::INLINE_STRING_BYTES.get(),
            removed_entries: sizes::INLINE_REMOVED_ENTRIES.get(),
            inline_ns: sizes::INLINE_NS.get(),
            slice_entries: sizes::SLICE_ENTRIES.get(),
            slice_bytes: sizes::SLICE_BYTES.get(),
        }
    }

    /// The bytes of a string's slice, which cost less than those of entries.
    pub(crate) const fn string_slice_bytes(&self) -> usize {
        4 * self.slice_bytes
    }

    /// Lower limits, with which tests need no huge values.
    #[must_use]
    pub const fn divided_by(divisor: usize) -> Self {
        Self {
            reply_bytes: sizes::INLINE_REPLY_BYTES.default as usize / divisor,
            string_bytes: sizes::INLINE_STRING_BYTES.default as usize / divisor,
            removed_entries: sizes::INLINE_REMOVED_ENTRIES.default as usize / divisor,
            inline_ns: sizes::INLINE_NS.default as usize / divisor,
            slice_entries: (sizes::SLICE_ENTRIES.default as usize).div_ceil(divisor),
            slice_bytes: (sizes::SLICE_BYTES.default as usize).div_ceil(divisor),
        }
    }
}

impl Shard {
    /// Whether the last command must be offloaded. If so, it has changed nothing and its reply must
    /// be discarded.
    #[must_use]
    pub fn wants_offload(&self) -> bool {
        self.wants_offload
    }

    /// Forgets that, because the command will be executed again.
    pub fn cancel_offload(&mut self) {
        self.wants_offload = false;
    }

    /// A quick test that excludes most commands from [`Self::run_unless_long`].
    #[inline(always)]
    pub(crate) fn may_be_long(&self, spec: &CommandSpec, argc: usize) -> bool {
        match spec.work {
            WorkBound::ReadCursor(_) if matches!(spec.group, CommandGroup::String) => {
                self.has_large_strings()
            }
            WorkBound::StringCursor(_) => {
                self.large_strings.len_max() > self.slice_limits.string_bytes
            }
            // A pop or a random pick without a count.
            WorkBound::RemovalCursor(_) if argc <= 2 => false,
            WorkBound::Offload(_)
                if argc <= 2 && spec.route == CommandRoute::Keys(MultiKeyPlan::RandomFields) =>
            {
                false
            }
            WorkBound::ReadCursor(_) | WorkBound::RemovalCursor(_) | WorkBound::Offload(_) => {
                self.collections.element_count() > 0 || self.has_large_strings()
            }
            _ => false,
        }
    }

    /// Whether the current command may become a [`SlicedCommand`]. Only a handler knows what to do
    /// with a damaged key. The arguments lack most of a string that was streamed into the log.
    pub(crate) fn may_offload(&self) -> bool {
        self.exec_options.may_offload && !self.log.has_damage() && !self.has_incoming_string()
    }

    /// The same because of its values. A replayed write would only delay its stream.
    fn may_slice(&self, spec: &CommandSpec) -> bool {
        self.may_offload() && !(self.exec_options.ignores_limits && spec.writes())
    }

    /// Fails with an offload request if a handler expects its arguments to take long. It must not
    /// read a value. This also applies to a replayed write: a slot migration sends some types in
    /// one piece, and its target serves clients meanwhile.
    pub(crate) fn offload_if_long(&mut self, ns: usize) -> Result<(), Error> {
        let is_long = ns > self.slice_limits.inline_ns && self.may_offload();
        if is_long { Err(self.request_slices()) } else { Ok(()) }
    }

    pub(crate) fn request_slices(&mut self) -> Error {
        self.wants_offload = true;
        Error::Offload
    }

    /// Runs a handler, or fails with an offload request.
    pub(crate) fn run_unless_long(
        &mut self,
        call: &mut Call<'_>,
        run: ShardHandler,
    ) -> Result<(), Error> {
        if !self.may_slice(call.spec) {
            return self.run_handler(call, run);
        }
        // A plan for each read would slow down short ones. So the handler tries, within a limit.
        let is_read = matches!(call.spec.work, WorkBound::ReadCursor(_));
        if (!is_read || self.has_cold_data()) && self.is_long(call) {
            return Err(self.request_slices());
        }
        let bytes = match call.spec.group {
            CommandGroup::String => self.slice_limits.string_bytes,
            _ => self.slice_limits.reply_bytes,
        };
        if !is_read || call.reply.remaining() <= bytes {
            return self.run_handler(call, run);
        }
        let (hits, attempt) =
            (self.stats.hits, call.reply.begin_attempt(bytes, REPLY_ELEMENT_BYTES));
        let done = self.run_handler(call, run);
        if call.reply.end_attempt(attempt) {
            return done;
        }
        self.stats.hits = hits;
        Err(self.request_slices())
    }

    /// Within a plan: whether a client's command will be sliced, so that each slice can fetch its
    /// own records. With tiering, what a command returns or reads must still fit in the cache.
    #[must_use]
    pub fn fetches_in_slices(&self, request: &FetchRequest<'_>) -> bool {
        let (spec, mut is_long) = (request.spec, false);
        let only_removes = || {
            matches!(spec.work, WorkBound::RemovalCursor(_))
                && !spec.keys[0].access.contains(KeyFlags::ACCESS)
        };
        if self.may_be_long(spec, request.args.len())
            && !self.log.has_damage()
            && (!self.is_tiered() || only_removes())
        {
            request.with_call(|call| is_long = self.is_long(call));
        }
        is_long
    }

    fn is_long(&self, call: &Call<'_>) -> bool {
        match call.spec.work {
            WorkBound::ReadCursor(planner) => {
                self.plan_cursor(call, planner).is_some_and(|plan| plan.is_long(&self.slice_limits))
            }
            WorkBound::StringCursor(applies) => {
                applies(call.args) && strings::StringCopies::plan(self, call, usize::MAX).is_some()
            }
            WorkBound::RemovalCursor(planner) => {
                self.plan_cursor(call, planner).flatten().is_some()
            }
            _ => {
                let keys = || call.spec.key_indices(call.args);
                keys().any(|index| self.multi_record_value(call, index).is_some())
                    && self.estimate_keys(call, keys()).is_long(&self.slice_limits)
            }
        }
    }

    /// The plan for the only key of a command, if its value has many records.
    #[inline]
    fn plan_cursor<T>(&self, call: &Call<'_>, planner: WorkPlanner<T>) -> Option<T> {
        let value = PlannedValue::new(self, call, 1, self.multi_record_value(call, 1)?);
        planner(&value, call).ok().filter(|_| value.is_fetched())
    }

    #[inline]
    fn multi_record_value(&self, call: &Call<'_>, index: usize) -> Option<FoundKey> {
        self.fetch_visible(call, index).filter(|it| self.record(*it).kind() == RecordKind::Head)
    }

    /// The key at an argument index, if it is in memory and has not expired.
    #[inline]
    fn fetch_visible(&self, call: &Call<'_>, index: usize) -> Option<FoundKey> {
        let bytes = call.args.get(index)?;
        let key = match call.first_key_hash {
            Some(hashed) if index == usize::from(call.spec.keys[0].first) => {
                KeyRef { bytes, hashed }
            }
            _ => self.key(bytes),
        };
        let found = match self.has_cold_data() {
            true => self.fetch_key(call.db, key),
            false => self.find_even_if_expired(call.db, key),
        };
        found.filter(|found| !found.entry.has_expiry() || !self.has_expired(*found, call.now))
    }
}

/// Splits a reply into pieces that can be sent and freed separately. It shrinks as they grow.
fn split_reply(mut reply: Vec<u8>) -> Vec<Vec<u8>> {
    let mut pieces = Vec::new();
    while reply.len() > 2 * sizes::REPLY_PIECE_BYTES.get() {
        pieces.push(reply.split_off(reply.len() - sizes::REPLY_PIECE_BYTES.get()));
        // Some allocators copy what they shrink.
        if reply.len() < reply.capacity() / 4 * 3 {
            reply.shrink_to_fit();
        }
    }
    pieces.push(reply);
    pieces.reverse();
    pieces
}
