//! Prepares the log for the appends of an admitted command, before it changes anything.
//!
//! A handler only states the size of its records. The command's class decides which space they may
//! take ([`super::free_space`]). A reservation fails only if it is much larger than admission knew.
//! A single command has then changed nothing, and is admitted again with that size. A transaction
//! is dropped by a restart, so a handler must not reserve more for its arguments than [`WriteSize`]
//! announces. A command on several shards that may write more measures that in a first step
//! ([`Shard::prepare_space_for_step`]).

use eagle_pmem::RecordSizes;

use super::{
    free_space::{MARGIN_EXTENTS_MIN, RECORDS_PER_RECLAIM_CALL},
    write_size::{SpaceClass, TOMBSTONE_BYTES_MAX, WriteSize, saturate},
};
use crate::{
    background::debt::Debt,
    call::Call,
    error::Error,
    persistence::compact::ReclaimUrgency,
    shard::Shard,
    spec::{CommandFlags, CommandSpec, ReplEffect},
    value::large::large_string_bytes_max,
};

impl Shard {
    /// Reserves space for records. If there are several, their group must be unbounded. Returns
    /// whether records may have moved, which invalidates every [`crate::keyspace::FoundKey`].
    ///
    /// # Errors
    /// Out of memory or disk space.
    #[inline]
    pub(crate) fn reserve_records(&mut self, sizes: RecordSizes) -> Result<bool, Error> {
        // Background compaction keeps pace with the bytes that are counted here.
        self.scheduler.debts.add(Debt::Compaction, sizes.bytes as u64);
        if self.log.fits_open_extent(sizes.bytes) {
            return Ok(false);
        }
        self.reserve_extents(sizes, self.space.is_expiring)
    }

    /// The same for one record, or a group that declares its size.
    #[inline]
    pub(crate) fn reserve_space(&mut self, bytes: usize) -> Result<bool, Error> {
        self.reserve_records(RecordSizes::contiguous(bytes))
    }

    /// The same for the chunks of strings, whose crash-atomic group it starts.
    /// `key_len` is that of the longest key.
    pub(crate) fn reserve_and_start_group(
        &mut self,
        bytes: usize,
        key_len: usize,
    ) -> Result<bool, Error> {
        let longest = large_string_bytes_max(key_len, 1);
        let may_have_moved =
            self.reserve_records(RecordSizes { bytes, longest: longest.min(bytes) })?;
        if longest > self.log.single_extent_record_bytes_max() {
            self.log.begin_group(bytes);
        } else {
            self.log.begin_unbounded_group();
        }
        Ok(may_have_moved)
    }

    /// Reserves a generous bound for a command whose steps reserve their own space, so that none of
    /// them fails. A transaction that is dropped as a whole if one does needs no such bound, and
    /// must not be dropped because of it. A part of a command on several shards has prepared it.
    pub(crate) fn reserve_for_steps(&mut self, bytes: usize) -> Result<(), Error> {
        if self.space.fails_by_restart
            && !(self.config.is_memory_only || self.is_replica || self.evicts_all_keys())
        {
            return Ok(());
        }
        let longest = self.log.single_extent_record_bytes_max();
        self.reserve_records(RecordSizes { bytes, longest }).map(drop)
    }

    /// Reserves space for records that only a persistent log needs, and that free space.
    pub(crate) fn reserve_tombstones(&mut self, sizes: RecordSizes) -> Result<(), Error> {
        if self.config.is_memory_only || self.log.fits_open_extent(sizes.bytes) {
            return Ok(());
        }
        self.reserve_extents(sizes, true).map(drop)
    }

    /// Whether the tombstones that a read may write for expired keys fit without compaction.
    #[inline]
    pub(crate) fn tombstones_fit(&mut self, call: &Call<'_>) -> bool {
        self.log.reserve_for_removal(tombstone_bytes_max(call)).is_ok()
    }

    /// Attributes the following reservations to a write command.
    #[inline]
    pub(crate) fn begin_write_command(&mut self, spec: &'static CommandSpec) {
        self.compactor.debt_before = self.scheduler.debts.owed(Debt::Compaction);
        (self.space.command, self.space.shortage) = (Some(spec), None);
    }

    /// Sets whether commands belong to a transaction that has begun, and so may use the margin, and
    /// whether only a restart can undo that transaction if one of them lacks space.
    #[inline]
    pub fn set_transaction_rules(&mut self, must_finish: bool, fails_by_restart: bool) {
        (self.space.must_finish, self.space.fails_by_restart) = (must_finish, fails_by_restart);
    }

    /// Runs the rest of a command that has changed something. It may use the space that
    /// [`Self::prepare_space_for_step`] has found for it, and the margin.
    pub(crate) fn complete_command<T>(&mut self, rest: impl FnOnce(&mut Self) -> T) -> T {
        let before = std::mem::replace(&mut self.space.must_finish, true);
        let result = rest(self);
        self.space.must_finish = before;
        result
    }

    /// Reserves space for the tombstones of all that a write command names.
    pub(crate) fn reserve_for_command(&mut self, call: &Call<'_>) -> Result<(), Error> {
        self.begin_write_command(call.spec);
        if self.config.is_memory_only || self.log.fits_open_extent(tombstone_bytes_max(call)) {
            return Ok(());
        }
        let size = |name: &[u8]| name.len() + TOMBSTONE_BYTES_MAX;
        self.reserve_tombstones(if deletes_only_keys(call.spec) {
            let keys = call.spec.key_indices(call.args).filter_map(|index| call.args.get(index));
            keys.map(size).collect()
        } else {
            call.args.iter().map(size).collect()
        })
    }

    /// Makes several changes atomically with respect to a crash. They append at most `bytes`, which
    /// must be reserved.
    pub(crate) fn atomically<T>(&mut self, bytes: usize, change: impl FnOnce(&mut Self) -> T) -> T {
        self.log.begin_group(bytes);
        self.is_in_atomic_group = true;
        let done = change(self);
        self.is_in_atomic_group = false;
        self.log.end_group();
        done
    }

    /// Keeps the last failed reservation, if that is why a command has failed.
    pub fn note_failure(&mut self, error: &Error) {
        self.space.has_failed_command = matches!(error, Error::OutOfMemory | Error::PoolFull);
    }

    /// What the last command needs, if it has failed for lack of space.
    pub fn take_shortage(&mut self) -> Option<WriteSize> {
        let has_failed = std::mem::take(&mut self.space.has_failed_command);
        self.space.shortage.take().filter(|_| has_failed)
    }

    /// Reserves space for a request that can neither wait nor be refused.
    pub(super) fn reserve_or_grow(&mut self, sizes: RecordSizes, kept: usize) -> bool {
        let count = self.log.extents_needed_for(sizes);
        let count = count + MARGIN_EXTENTS_MIN.saturating_sub(self.log.extents_left());
        self.log.reserve_records(sizes, kept).is_ok()
            || self.log.grow_now(count) && self.log.reserve_records(sizes, kept).is_ok()
    }

    #[cold]
    fn reserve_extents(&mut self, sizes: RecordSizes, is_removal: bool) -> Result<bool, Error> {
        if self.is_in_atomic_group {
            // Space was reserved before the group started, and nothing may move within it.
            return Ok(false);
        }
        self.log.verify_assumed_space(self.log.extents_needed_for(sizes));
        self.update_free_space();
        let class = match is_removal {
            true => SpaceClass::Removes,
            false => self.space.command.map_or(SpaceClass::Grows, SpaceClass::of),
        };
        let (kept, urgency) = match class {
            SpaceClass::Removes => (0, ReclaimUrgency::ForDelete),
            _ if self.space.must_finish => {
                (self.space.margin.min(MARGIN_EXTENTS_MIN), ReclaimUrgency::ForWrite)
            }
            _ => (self.extents_kept(class), ReclaimUrgency::ForWrite),
        };
        let mut may_have_moved = false;
        while self.log.reserve_records(sizes, kept).is_err() {
            if (self.space.must_finish || class == SpaceClass::Removes)
                && self.reserve_or_grow(sizes, kept)
            {
                break;
            }
            // What compaction frees in a backing store is of no use before the next syncs.
            if self.log.has_pending_free()
                || self.reclaim(RECORDS_PER_RECLAIM_CALL, urgency).is_none()
            {
                // A command that writes in pieces is retried from the start, and more may follow.
                let debt = self.scheduler.debts.owed(Debt::Compaction);
                let so_far = debt.saturating_sub(self.compactor.debt_before) as usize;
                let bytes = if so_far > sizes.bytes { 2 * so_far } else { sizes.bytes };
                let needs_run = sizes.longest > self.log.single_extent_record_bytes_max();
                let longest = saturate(if needs_run { sizes.bytes } else { sizes.longest });
                self.space.shortage = Some(WriteSize { bytes, longest, ..WriteSize::short(class) });
                return Err(self.out_of_space_error());
            }
            may_have_moved = true;
        }
        Ok(may_have_moved)
    }
}

/// Whether a command is known to delete no element named in its arguments. Among the commands that
/// grow the data, only one that sets field expiries does, if they are in the past.
fn deletes_only_keys(spec: &CommandSpec) -> bool {
    spec.flags.contains(CommandFlags::DENYOOM)
        && !matches!(spec.repl_effect, ReplEffect::HashFields { .. })
}

/// Maximum size of the tombstones for all keys of a command, in bytes.
#[inline]
fn tombstone_bytes_max(call: &Call<'_>) -> usize {
    #[inline(never)]
    fn key_bytes(Call { spec, args, .. }: &Call<'_>) -> usize {
        spec.key_indices(*args).filter_map(|index| args.get(index)).map(<[u8]>::len).sum()
    }
    // The values between the keys may be long.
    let has_values = matches!(call.spec.keys, [keys] if keys.step > 1);
    let bytes = if has_values { key_bytes(call) } else { call.args.bytes_len() };
    bytes + call.args.len() * TOMBSTONE_BYTES_MAX
}
