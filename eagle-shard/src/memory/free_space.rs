//! Log space reservation: ensures that a command's appends will fit before it changes anything.
//!
//! With plenty of space this is one comparison. When few extents are left, a writer must first
//! compact: the compactor passes somewhat more dead bytes than are to be appended. A write is
//! rejected only when nothing dead is left. Reads and deletes continue, since the log keeps a
//! reserve for them.
//!
//! A writer that finds no space waits if some will become free. A transaction waits before it locks
//! its keys ([`PartBytes`]), because space freed after its first record is usable only after its
//! end. If it then writes more than it announced, a cache lets it use the reserve.

use eagle_pmem::Log;
use eagle_resp::Args;

use crate::{
    call::Call,
    error::Error,
    persistence::compact::Urgency,
    shard::Shard,
    spec::{Effect, Flags, Group, Spec},
    value::large::large_bytes_max,
};

/// With fewer free extents than this, not counting the log's reserve, writers must compact.
const LOW_EXTENTS: usize = 4;

/// Records that the compactor examines between two checks of free space.
const STEP_RECORDS: usize = 64;

/// Dead bytes to pass per byte appended, in percent. Above 100, so that free space grows.
const PAY_PERCENT: usize = 150;

/// With fewer free extents than this, writers wait if eviction can help, because some commands
/// cannot wait once they have started.
const LAST_EXTENTS: usize = 2;

/// In a cache, waiting writers resume when the extents in use divided by this, up to the maximum,
/// are free again. Transactions start only then, since they may write more than their arguments.
const HEADROOM_PART: usize = 16;
const HEADROOM_EXTENTS_MAX: usize = 64;
/// The same divisor when the reserve for deletes is included.
const HEADROOM_PART_PRIVILEGED: usize = 4;

/// Maximum size of a tombstone without its key, in bytes.
const TOMBSTONE_BYTES_MAX: usize = 48;

/// The most that a multi-shard command or transaction appends on one shard. It is known in advance,
/// so that no shard rejects its part after others have done theirs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartBytes {
    /// In bytes; 0 if unknown.
    pub bytes: usize,
    /// Whether it grows the data, and so must not use the reserve for deletes.
    pub grows: bool,
    /// Whether this is an estimate. The shard waits for that much space, but rejects nothing.
    pub is_guess: bool,
    /// The most bytes that may have to be contiguous. Strings are split into chunks.
    pub longest: u32,
}

impl PartBytes {
    /// The size for a command with these arguments.
    #[must_use]
    pub fn of(spec: &Spec, args: Args<'_>) -> Self {
        let bytes = args.bytes_len() + args.len() * TOMBSTONE_BYTES_MAX;
        Self::exact(spec, bytes)
    }

    fn exact(spec: &Spec, bytes: usize) -> Self {
        let longest = if spec.group == Group::String { 0 } else { saturate(bytes) };
        Self { bytes, grows: spec.flags.contains(Flags::DENYOOM), is_guess: false, longest }
    }

    /// An estimate for a script with these arguments, or for a command that stores what it reads.
    #[must_use]
    pub fn guess(args: Args<'_>) -> Self {
        let longest = args.iter().map(<[u8]>::len).max().unwrap_or(0) + TOMBSTONE_BYTES_MAX;
        Self { bytes: args.bytes_len(), grows: true, is_guess: true, longest: saturate(longest) }
    }

    /// The size for each key of a command: its arguments from that key up to the next.
    pub fn by_key<'a>(spec: &'a Spec, args: Args<'a>) -> impl Iterator<Item = Self> + 'a {
        let mut keys = spec.key_indices(args).peekable();
        std::iter::from_fn(move || {
            let key = keys.next()?;
            let next = keys.peek().copied().filter(|next| *next > key).unwrap_or(args.len());
            let words = (key..next).filter_map(|index| args.get(index));
            let bytes = words.map(|word| word.len() + TOMBSTONE_BYTES_MAX).sum();
            Some(Self::exact(spec, bytes))
        })
    }

    /// Adds another part on the same shard.
    pub fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.grows |= other.grows;
        self.is_guess |= other.is_guess;
        self.longest = self.longest.max(other.longest);
    }
}

fn saturate(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// How the records of a reservation must be placed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Lie {
    /// Contiguously, in one extent or run of extents.
    #[default]
    Together,
    /// Anywhere.
    Apart,
}

impl Lie {
    /// Starts an atomic group of records of `bytes` in total. The space must be reserved.
    pub(crate) fn begin_group(self, log: &mut Log, bytes: usize) {
        match self {
            Self::Together => log.begin_group(bytes),
            Self::Apart => log.begin_group_of_any_size(),
        }
    }

    fn fits(self, log: &mut Log, bytes: usize) -> bool {
        match self {
            Self::Together => log.reserve(bytes).is_ok(),
            Self::Apart => log.reserve_apart(bytes).is_ok(),
        }
    }

    fn fits_privileged(self, log: &mut Log, bytes: usize) -> bool {
        match self {
            Self::Together => log.reserve_privileged(bytes).is_ok(),
            Self::Apart => log.reserve_apart_privileged(bytes).is_ok(),
        }
    }
}

impl Shard {
    /// Reserves space for records of `bytes` in total. Returns whether records may have moved,
    /// which invalidates every [`crate::keyspace::Found`].
    ///
    /// # Errors
    /// Out of memory or disk space, with nothing dead to reclaim.
    #[inline]
    pub(crate) fn make_room(&mut self, bytes: usize) -> Result<bool, Error> {
        self.compactor.owe(bytes);
        if !self.compactor.is_low() && self.log.reserve(bytes).is_ok() {
            return Ok(false);
        }
        self.gain_room(bytes, Urgency::Now, Lie::Together)
    }

    /// Like [`Shard::make_room`], for records that need not be contiguous.
    pub(crate) fn make_room_apart(&mut self, bytes: usize) -> Result<bool, Error> {
        self.compactor.owe(bytes);
        if !self.compactor.is_low() && self.log.reserve_apart(bytes).is_ok() {
            return Ok(false);
        }
        self.gain_room(bytes, Urgency::Now, Lie::Apart)
    }

    /// Reserves space for records of these sizes, `bytes` in total. They are contiguous only if
    /// they must be, since a full pool rarely has many adjacent free extents.
    pub(crate) fn make_room_for_each(
        &mut self,
        bytes: usize,
        mut sizes: impl Iterator<Item = usize>,
    ) -> Result<(bool, Lie), Error> {
        let most = self.log.shared_record_bytes_max();
        if bytes > most && !self.config.in_place && sizes.all(|size| size <= most) {
            Ok((self.make_room_apart(bytes)?, Lie::Apart))
        } else {
            Ok((self.make_room(bytes)?, Lie::Together))
        }
    }

    /// Reserves space for a crash-atomic group of records, and starts the group. Returns whether
    /// records may have moved, like [`Shard::make_room`].
    pub(crate) fn begin_group_with_room(&mut self, bytes: usize) -> Result<bool, Error> {
        if self.log.shared_record_bytes_max() > large_bytes_max(0, 1) {
            let moved = self.make_room_apart(bytes)?;
            self.log.begin_group_of_any_size();
            return Ok(moved);
        }
        // Chunks larger than an extent need adjacent extents.
        let moved = self.make_room(bytes)?;
        self.log.begin_group(bytes);
        Ok(moved)
    }

    /// Reserves space for this shard's part of a multi-shard command, plus `marks` bytes of
    /// transaction markers.
    pub(crate) fn has_room_for_part(&mut self, part: PartBytes, marks: usize) -> bool {
        let bytes = part.bytes + marks;
        self.manner.is_patient = false;
        if !self.keeps_room_for(part) {
            true
        } else if part.grows {
            self.log.reserve_apart(bytes).is_ok() || self.make_room_apart(bytes).is_ok()
        } else {
            self.make_tombstone_room(bytes).is_ok()
        }
    }

    /// Whether space is held for a part until it has run. If it needs more than the pool could ever
    /// have free, the command itself deals with that.
    pub(crate) fn keeps_room_for(&mut self, part: PartBytes) -> bool {
        let bytes = part.bytes + self.marks_bytes();
        part.bytes > 0
            && self.log.has_place_for(bytes)
            && (!part.is_guess || self.is_cache() && self.log.reserve_apart(bytes).is_ok())
    }

    /// Whether a part of a multi-shard command should wait for space that will become free.
    pub fn lacks_room_for_now(&mut self, part: PartBytes) -> bool {
        let fits = match part.grows {
            true => Lie::fits,
            false => Lie::fits_privileged,
        };
        // As much as `has_room_for_part` requests, which would otherwise reject a part that did not
        // wait.
        let bytes = part.bytes + self.marks_bytes();
        if self.config.in_place {
            return false;
        }
        let longest = part.longest as usize;
        let needs_run = part.grows && longest > self.log.shared_record_bytes_max();
        let (bytes, lie) = if !fits(Lie::Apart, &mut self.log, bytes) {
            (bytes, Lie::Apart)
        } else if needs_run && !Lie::Together.fits(&mut self.log, longest) {
            (longest, Lie::Together)
        } else {
            return part.grows && self.lacks_headroom();
        };
        let was_patient = std::mem::replace(&mut self.manner.is_patient, true);
        let lacks = self.may_wait_for(bytes, lie, !part.grows);
        self.manner.is_patient = was_patient;
        lacks
    }

    /// Like [`Shard::make_room`], for a write that takes no more space in the end. It may use the
    /// reserve.
    #[inline]
    pub(crate) fn make_privileged_room(&mut self, bytes: usize) -> Result<bool, Error> {
        if !self.compactor.is_low() && self.log.reserve_privileged(bytes).is_ok() {
            return Ok(false);
        }
        self.gain_room(bytes, Urgency::Always, Lie::Together)
    }

    /// Whether the tombstones that a command may write fit without compaction.
    pub(crate) fn has_room_for(&mut self, call: &Call<'_>) -> bool {
        self.log.reserve_privileged(tombstone_bytes_max(call)).is_ok()
    }

    /// Reserves space for the tombstones that a command may write, if the log is persistent.
    pub(crate) fn make_room_for(&mut self, call: &Call<'_>) -> Result<(), Error> {
        self.compactor.begin_write();
        if self.config.in_place {
            return Ok(());
        }
        let mut bytes = tombstone_bytes_max(call);
        if bytes > self.log.shared_record_bytes_max() && deletes_only_keys(call.spec) {
            // Do not count its long values, which would need contiguous space.
            let keys = call.spec.key_indices(call.args).filter_map(|index| call.args.get(index));
            bytes = keys.map(|key| key.len() + TOMBSTONE_BYTES_MAX).sum();
        }
        if self.log.reserve_privileged(bytes).is_ok() {
            return Ok(());
        }
        let is_patient = self.manner.is_patient;
        // A write that grows the data waits only if eviction can free space.
        self.manner.is_patient &= !call.spec.flags.contains(Flags::DENYOOM) || self.is_cache();
        let made = self.make_tombstone_room(bytes);
        self.manner.is_patient = is_patient;
        made
    }

    /// Starts a crash-atomic group of tombstones for a command's keys. The space must be reserved.
    pub(crate) fn begin_tombstones(&mut self, call: &Call<'_>) {
        self.log.begin_group(tombstone_bytes_max(call));
    }

    /// Ends that group.
    pub(crate) fn end_tombstones(&mut self) {
        self.log.end_group();
    }

    /// Makes several changes atomically with respect to a crash. They append at most `bytes`, which
    /// must be reserved.
    pub(crate) fn at_once<T>(&mut self, bytes: usize, change: impl FnOnce(&mut Self) -> T) -> T {
        self.log.begin_group(bytes);
        self.is_at_once = true;
        let done = change(self);
        self.is_at_once = false;
        self.log.end_group();
        done
    }

    /// Reserves space for tombstones of `bytes` in total, if the log is persistent.
    pub(crate) fn make_tombstone_room(&mut self, bytes: usize) -> Result<(), Error> {
        // Do not compact in a nearly full pool: moving live records takes space that the next
        // deletes need.
        if self.config.in_place || self.log.reserve_privileged(bytes).is_ok() {
            return Ok(());
        }
        self.make_privileged_room(bytes).map(drop)
    }

    /// Updates the compactor's free space flags. Once per batch is enough, since the log's own
    /// check covers the batch's appends.
    pub(crate) fn measure_room(&mut self) {
        self.compactor.set_low(self.log.extents_left() < LOW_EXTENTS);
        let (lacking, lie) = (self.compactor.lacking, self.compactor.lacking_lie);
        let count = self.log.extents_for(lacking as u64);
        let wanted = match lie {
            // A run is held in addition to as many single extents.
            Lie::Together => self.log.extents_wanted(lacking).min(2 * count),
            Lie::Apart => count,
        };
        let is_nearly_full = !self.config.in_place
            && (self.log.lacks_extents(wanted) || lacking > 0 && self.is_wait_stalled());
        self.compactor.set_nearly_full(is_nearly_full);
    }

    /// Whether waiting writers do not fit and no space is about to be freed, because the free
    /// extents are promised to others or not contiguous. More keys must then be evicted.
    fn is_wait_stalled(&mut self) -> bool {
        !self.log.has_unclean()
            && !self.log.is_growing()
            && self.log.bytes_waiting() == 0
            && !self.fits_lacking()
    }

    fn fits_lacking(&mut self) -> bool {
        let (lacking, lie) = (self.compactor.lacking, self.compactor.lacking_lie);
        match self.compactor.lacking_frees {
            true => lie.fits_privileged(&mut self.log, lacking),
            false => lie.fits(&mut self.log, lacking),
        }
    }

    /// Whether the last command was rejected only until space becomes free. It has changed nothing,
    /// and can be retried once [`Shard::awaits_space`] is false.
    pub fn refused_for_now(&mut self) -> bool {
        if self.compactor.lacking > 0 {
            // If space was freed since the rejection, it is retried immediately.
            if self.awaits_space() || !self.compactor.lacking_frees && self.fits_lacking() {
                return true;
            }
            self.compactor.lacking = 0;
        }
        false
    }

    /// Whether the current command can wait for these bytes, and they will become free.
    fn may_wait_for(&mut self, bytes: usize, lie: Lie, frees: bool) -> bool {
        if !self.manner.is_patient || !self.log.has_place_for(bytes) {
            return false;
        }
        (self.compactor.lacking, self.compactor.lacking_lie) = (bytes, lie);
        self.compactor.lacking_frees = frees;
        self.refused_for_now()
    }

    /// Whether the pool is so full that writers should wait for evictions.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.compactor.is_nearly_full()
            && self.will_evict()
            && self.log.extents_left() < LAST_EXTENTS
    }

    /// Whether a delete is waiting for space. After a start on a full disk, space is available once
    /// half-empty extents are compacted and the disk is synced.
    #[must_use]
    pub fn waits_to_free(&self) -> bool {
        self.compactor.lacking > 0 && self.compactor.lacking_frees
    }

    /// Whether waiting writers should keep waiting: there is not enough space yet, but there will
    /// be.
    pub fn awaits_space(&mut self) -> bool {
        self.measure_room();
        if self.config.in_place {
            false
        } else if self.waits_to_free() {
            !self.fits_lacking()
        } else if self.compactor.lacking == 0 || self.fits_lacking() {
            self.lacks_headroom()
        } else {
            self.will_evict()
                || self.has_space_to_win()
                || self.is_cache() && self.log.has_promised()
        }
    }

    /// Whether a cache has less free space than a transaction may need, and more will be freed.
    fn lacks_headroom(&self) -> bool {
        if !self.is_cache() {
            return false;
        }
        let in_use = self.log.usage().extents;
        // A sixteenth of a small pool is too little for one long result, such as that of `BITOP`.
        let least = (in_use / HEADROOM_PART_PRIVILEGED).clamp(LAST_EXTENTS, LAST_EXTENTS + 1);
        let wanted = (in_use / HEADROOM_PART).clamp(least, HEADROOM_EXTENTS_MAX);
        let is_short = self.log.extents_left() < wanted;
        (is_short || self.is_reserve_short()) && self.log.has_unclean()
            || is_short && self.compactor.is_nearly_full() && self.will_evict()
    }

    fn is_reserve_short(&self) -> bool {
        let wanted = self.log.usage().extents / HEADROOM_PART_PRIVILEGED;
        self.log.extents_left_privileged() < wanted.min(HEADROOM_EXTENTS_MAX)
    }

    /// Whether compaction pauses because a running transaction may need a cache's last free
    /// extents. The space that it would free would come too late.
    pub(crate) fn spares_reserve(&self) -> bool {
        self.log.has_promised() && self.is_reserve_short() && self.is_cache()
    }

    /// Whether the pool has dead or freed space, which becomes usable after the next syncs or when
    /// a snapshot is aborted. A burst of overwrites can outrun that.
    fn has_space_to_win(&self) -> bool {
        let usage = self.log.usage();
        let much = (usage.bytes / 10).max(LOW_EXTENTS as u64 * self.config.extent_size as u64);
        self.log.has_unclean()
            || !self.flushed.is_empty()
            || usage.bytes_dead > much
            || self.is_space_in_snapshot()
    }

    /// Whether a snapshot pins space that writers could otherwise use.
    fn is_space_in_snapshot(&self) -> bool {
        self.log.bytes_waiting() > 0
            || self.log.has_deferred_guard()
                && self.log.usage().bytes_dead > self.config.extent_size as u64
    }

    /// From now on, a snapshot is aborted in favour of writers only by [`Shard::recall_snapshot`].
    pub fn defer_snapshot_recall(&mut self) {
        if !self.config.in_place {
            self.log.defer_recall();
        }
    }

    /// Aborts a snapshot if it pins space that writers need.
    pub fn recall_snapshot(&self) {
        if self.is_space_in_snapshot() {
            self.log.recall_guards();
        }
    }

    /// Whether the pool could hold the data twice, as a snapshot needs at worst.
    #[must_use]
    pub fn has_room_for_snapshot(&self) -> bool {
        let usage = self.log.usage();
        usage.bytes_live <= usage.bytes_max / 2
    }

    /// Whether writers of a pool may have to wait soon.
    #[must_use]
    pub fn is_pool_low(&self) -> bool {
        !self.config.in_place && self.log.extents_left() < LOW_EXTENTS
    }

    /// Sets whether writers are waiting for space.
    pub fn keep_waiting(&mut self, is_awaited: bool) {
        self.compactor.is_awaited = is_awaited;
        if !is_awaited {
            self.compactor.lacking = 0;
        }
    }

    /// Whether writers are waiting for space, so that the disk must be synced immediately.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.compactor.is_awaited
    }

    /// Whether writes are rejected because the log is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        // On an idle shard no write clears the flag when space is free again.
        self.compactor.is_full() && self.log.extents_left() < LOW_EXTENTS
    }

    /// The error for a full log: out of memory, or pool full.
    pub(crate) fn no_room(&self) -> Error {
        if self.config.in_place { Error::OutOfMemory } else { Error::PoolFull }
    }

    #[cold]
    fn gain_room(&mut self, bytes: usize, urgency: Urgency, lie: Lie) -> Result<bool, Error> {
        if self.is_at_once {
            // Space was reserved before the group started, and nothing may move within it.
            return Ok(false);
        }
        let frees = urgency == Urgency::Always;
        let cannot_wait = self.is_promised || !self.manner.is_patient && self.is_cache();
        if cannot_wait && !self.config.in_place && lie.fits_privileged(&mut self.log, bytes) {
            // Compaction would use up this space, and what it frees is usable only after a sync.
            return Ok(false);
        }
        let mut owed = bytes * PAY_PERCENT / 100;
        loop {
            let is_enough = match frees {
                true => lie.fits_privileged(&mut self.log, bytes),
                false => lie.fits(&mut self.log, bytes),
            };
            if is_enough && owed == 0 {
                break;
            }
            let urgency = if is_enough { Urgency::Now } else { urgency };
            let may_compact = urgency == Urgency::Always || !self.spares_reserve();
            let Some(passed) = may_compact.then(|| self.reclaim(STEP_RECORDS, urgency)).flatten()
            else {
                if is_enough || self.takes_reserve(bytes, lie, frees) {
                    break;
                }
                self.compactor.set_full(true);
                return Err(self.no_room());
            };
            owed = owed.saturating_sub(passed);
        }
        self.compactor.set_full(false);
        self.measure_room();
        Ok(true)
    }

    /// Whether a writer that finds no space uses the reserve for deletes. It may if it was promised
    /// space, or if it cannot wait and the space will be freed again.
    fn takes_reserve(&mut self, bytes: usize, lie: Lie, frees: bool) -> bool {
        // A command that writes in pieces is retried from the start, and then needs space for all
        // of them. More may follow, so it requests twice as much.
        let so_far = self.compactor.bytes_of_write();
        let all = if self.log.has_place_for(2 * so_far) { 2 * so_far } else { so_far };
        let is_piece = !frees && so_far > bytes;
        let is_short = bytes <= self.log.shared_record_bytes_max();
        let (lacking, lacking_lie) = match is_piece {
            true => (all, if is_short { Lie::Apart } else { lie }),
            false => (bytes, lie),
        };
        let may = self.is_promised
            || !self.may_wait_for(lacking, lacking_lie, frees)
                && (self.is_cache() || !self.manner.is_patient && self.is_space_in_snapshot());
        may && lie.fits_privileged(&mut self.log, bytes)
    }
}

/// Whether a command is known to delete no element named in its arguments. Among the commands that
/// grow the data, only one that sets field expiries does, if they are in the past.
fn deletes_only_keys(spec: &Spec) -> bool {
    spec.flags.contains(Flags::DENYOOM) && !matches!(spec.effect, Effect::Fields { .. })
}

/// Maximum size of the tombstones for all keys of a command, in bytes.
fn tombstone_bytes_max(call: &Call<'_>) -> usize {
    let args = call.args;
    let bytes = match call.spec.keys {
        // The values between the keys may be long.
        [keys] if keys.step > 1 => {
            call.spec.key_indices(args).filter_map(|index| args.get(index)).map(<[u8]>::len).sum()
        }
        _ => args.bytes_len(),
    };
    bytes + args.len() * TOMBSTONE_BYTES_MAX
}
