//! Room: how it is made sure, before anything is changed, that what a command appends will fit.
//!
//! As long as memory is plenty this is one comparison. When few extents are left, each byte to be
//! appended is paid for: the compactor goes over dead bytes until it has passed as many as are to
//! be appended, and some more. Only when nothing dead is left is a writer refused; reads and
//! deletes go on, for which the log keeps a reserve.
//!
//! A writer that finds no room waits if some will come. A transaction waits before it locks its
//! keys ([`PartBytes`]), because space that is freed after its first record can be used only after
//! its end. If it then writes more than it has announced, a cache lets it use the reserve.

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

/// Extents left below which appended bytes are paid for: besides the log's own reserve.
const LOW_EXTENTS: usize = 4;

/// Records that the compactor looks at before it asks again whether there is room.
const STEP_RECORDS: usize = 64;

/// Dead bytes to be passed for each byte appended, in percent: above 100, so that room grows.
const PAY_PERCENT: usize = 150;

/// Extents left below which writers wait, if keys may leave for them: some commands cannot wait
/// when they are under way.
const LAST_EXTENTS: usize = 2;

/// Writers of a cache that had to wait go on when this part of the extents in use is free again,
/// or so many extents. Transactions begin only then: they may write more than their arguments.
const HEADROOM_PART: usize = 16;
const HEADROOM_EXTENTS_MAX: usize = 64;
/// The same part, with the reserve for deletes.
const HEADROOM_PART_PRIVILEGED: usize = 4;

/// What a tombstone may take beside its key, in bytes.
const TOMBSTONE_BYTES_MAX: usize = 48;

/// What a command over several shards, or a transaction, appends on one shard, at most. It is known
/// before the command begins, so that no shard refuses its part when others have done theirs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartBytes {
    /// In bytes; 0: it is not known.
    pub bytes: usize,
    /// It makes no room, so it may take nothing of what is kept for deletes.
    pub grows: bool,
    /// It may write less, or more. The shard waits for that much room, but refuses nothing.
    pub is_guess: bool,
    /// The most bytes that may have to lie side by side. Strings are split into chunks.
    pub longest: u32,
}

impl PartBytes {
    /// Of a command with these arguments.
    #[must_use]
    pub fn of(spec: &Spec, args: Args<'_>) -> Self {
        let bytes = args.bytes_len() + args.len() * TOMBSTONE_BYTES_MAX;
        Self::exact(spec, bytes)
    }

    fn exact(spec: &Spec, bytes: usize) -> Self {
        let longest = if spec.group == Group::String { 0 } else { saturate(bytes) };
        Self { bytes, grows: spec.flags.contains(Flags::DENYOOM), is_guess: false, longest }
    }

    /// Of a script with these arguments, or of a command that stores what it has read.
    #[must_use]
    pub fn guess(args: Args<'_>) -> Self {
        let longest = args.iter().map(<[u8]>::len).max().unwrap_or(0) + TOMBSTONE_BYTES_MAX;
        Self { bytes: args.bytes_len(), grows: true, is_guess: true, longest: saturate(longest) }
    }

    /// What a command writes for each key that it names: the words from there to the next key.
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

/// How records lie for which room is made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Lie {
    /// In one extent or run.
    #[default]
    Together,
    /// Anywhere.
    Apart,
}

impl Lie {
    /// Begins the group of records of `bytes` in all, for which there is room.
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
    /// Makes sure that records of `bytes` in all can be appended. Says whether records may have
    /// moved to get there, which ends the life of every [`crate::keyspace::Found`].
    ///
    /// # Errors
    /// Out of memory, or of what the pool lies on, and nothing dead to make room of.
    #[inline]
    pub(crate) fn make_room(&mut self, bytes: usize) -> Result<bool, Error> {
        self.compactor.owe(bytes);
        if !self.compactor.is_low() && self.log.reserve(bytes).is_ok() {
            return Ok(false);
        }
        self.gain_room(bytes, Urgency::Now, Lie::Together)
    }

    /// As [`Shard::make_room`], for records that need not lie side by side.
    pub(crate) fn make_room_apart(&mut self, bytes: usize) -> Result<bool, Error> {
        self.compactor.owe(bytes);
        if !self.compactor.is_low() && self.log.reserve_apart(bytes).is_ok() {
            return Ok(false);
        }
        self.gain_room(bytes, Urgency::Now, Lie::Apart)
    }

    /// Makes room for records of `bytes` in all, which have these sizes. They lie side by side only
    /// if they must: a full pool seldom has many free extents in a row.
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

    /// Makes room for records that are applied together after a crash or not at all, and begins
    /// their group. Says whether records may have moved, as [`Shard::make_room`] does.
    pub(crate) fn begin_group_with_room(&mut self, bytes: usize) -> Result<bool, Error> {
        if self.log.shared_record_bytes_max() > large_bytes_max(0, 1) {
            let moved = self.make_room_apart(bytes)?;
            self.log.begin_group_of_any_size();
            return Ok(moved);
        }
        // Chunks that fit no extent need neighbouring ones.
        let moved = self.make_room(bytes)?;
        self.log.begin_group(bytes);
        Ok(moved)
    }

    /// Makes sure that a part of a command over several shards fits, beside marks of `marks` bytes.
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

    /// Whether room is kept for a part until it has run. More than the pool could ever have free is
    /// left to the command.
    pub(crate) fn keeps_room_for(&mut self, part: PartBytes) -> bool {
        let bytes = part.bytes + self.marks_bytes();
        part.bytes > 0
            && self.log.has_place_for(bytes)
            && (!part.is_guess || self.is_cache() && self.log.reserve_apart(bytes).is_ok())
    }

    /// Whether a part of a command over several shards should wait, because there will be room for
    /// it.
    pub fn lacks_room_for_now(&mut self, part: PartBytes) -> bool {
        let fits = match part.grows {
            true => Lie::fits,
            false => Lie::fits_privileged,
        };
        // As much as `has_room_for_part` asks for. Otherwise it would refuse what has not waited.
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

    /// As [`Shard::make_room`], for what takes no more room in the end: it may take from the
    /// reserve.
    #[inline]
    pub(crate) fn make_privileged_room(&mut self, bytes: usize) -> Result<bool, Error> {
        if !self.compactor.is_low() && self.log.reserve_privileged(bytes).is_ok() {
            return Ok(false);
        }
        self.gain_room(bytes, Urgency::Always, Lie::Together)
    }

    /// Whether the tombstones that a command may write fit, without anything being done for it.
    pub(crate) fn has_room_for(&mut self, call: &Call<'_>) -> bool {
        self.log.reserve_privileged(tombstone_bytes_max(call)).is_ok()
    }

    /// Makes sure that the tombstones that a command may write fit, where the log has any.
    pub(crate) fn make_room_for(&mut self, call: &Call<'_>) -> Result<(), Error> {
        self.compactor.begin_write();
        if self.config.in_place {
            return Ok(());
        }
        let mut bytes = tombstone_bytes_max(call);
        if bytes > self.log.shared_record_bytes_max() && deletes_only_keys(call.spec) {
            // Room for its long values would have to lie side by side.
            let keys = call.spec.key_indices(call.args).filter_map(|index| call.args.get(index));
            bytes = keys.map(|key| key.len() + TOMBSTONE_BYTES_MAX).sum();
        }
        if self.log.reserve_privileged(bytes).is_ok() {
            return Ok(());
        }
        let is_patient = self.manner.is_patient;
        // What grows waits only where keys leave for it.
        self.manner.is_patient &= !call.spec.flags.contains(Flags::DENYOOM) || self.is_cache();
        let made = self.make_tombstone_room(bytes);
        self.manner.is_patient = is_patient;
        made
    }

    /// Begins what is nothing but tombstones for the keys that a command names, for which there is
    /// room: after a crash all of them are there or none.
    pub(crate) fn begin_tombstones(&mut self, call: &Call<'_>) {
        self.log.begin_group(tombstone_bytes_max(call));
    }

    /// Ends them.
    pub(crate) fn end_tombstones(&mut self) {
        self.log.end_group();
    }

    /// Makes several changes as one: after a crash all of them are there or none. They append at
    /// most `bytes`, for which room was made.
    pub(crate) fn at_once<T>(&mut self, bytes: usize, change: impl FnOnce(&mut Self) -> T) -> T {
        self.log.begin_group(bytes);
        self.is_at_once = true;
        let done = change(self);
        self.is_at_once = false;
        self.log.end_group();
        done
    }

    /// Makes sure that tombstones of `bytes` in all fit, where the log has any.
    pub(crate) fn make_tombstone_room(&mut self, bytes: usize) -> Result<(), Error> {
        // Not paid for where the pool is nearly full: to move what lives takes room that the next
        // deletes need.
        if self.config.in_place || self.log.reserve_privileged(bytes).is_ok() {
            return Ok(());
        }
        self.make_privileged_room(bytes).map(drop)
    }

    /// Notes how much room is left. Once a batch is often enough: what the batch appends is covered
    /// by the log's own check.
    pub(crate) fn measure_room(&mut self) {
        self.compactor.set_low(self.log.extents_left() < LOW_EXTENTS);
        let (lacking, lie) = (self.compactor.lacking, self.compactor.lacking_lie);
        let count = self.log.extents_for(lacking as u64);
        let wanted = match lie {
            // A run is held beside as many single extents.
            Lie::Together => self.log.extents_wanted(lacking).min(2 * count),
            Lie::Apart => count,
        };
        let is_nearly_full = !self.config.in_place
            && (self.log.lacks_extents(wanted) || lacking > 0 && self.is_wait_stalled());
        self.compactor.set_nearly_full(is_nearly_full);
    }

    /// Whether the writers that wait do not fit, and no space is on its way. The free extents are
    /// promised to others, or do not lie side by side. Then more keys leave.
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

    /// Whether the last command was refused only because space must become free first. It has
    /// changed nothing, and can be tried again when [`Shard::awaits_space`] says so.
    pub fn refused_for_now(&mut self) -> bool {
        if self.compactor.lacking > 0 {
            // Room may have come since it was refused: then it is tried again at once.
            if self.awaits_space() || !self.compactor.lacking_frees && self.fits_lacking() {
                return true;
            }
            self.compactor.lacking = 0;
        }
        false
    }

    /// Whether the present command lacks so many bytes only for now, and can wait.
    fn may_wait_for(&mut self, bytes: usize, lie: Lie, frees: bool) -> bool {
        if !self.manner.is_patient || !self.log.has_place_for(bytes) {
            return false;
        }
        (self.compactor.lacking, self.compactor.lacking_lie) = (bytes, lie);
        self.compactor.lacking_frees = frees;
        self.refused_for_now()
    }

    /// Whether the pool has so little room that writers should wait, and keys may leave for them.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.compactor.is_nearly_full()
            && self.will_evict()
            && self.log.extents_left() < LAST_EXTENTS
    }

    /// Whether a delete waits for room. After a start on a full disk there is some as soon as
    /// extents that are half empty have been compacted, and the medium is synced.
    #[must_use]
    pub fn waits_to_free(&self) -> bool {
        self.compactor.lacking > 0 && self.compactor.lacking_frees
    }

    /// Whether writers that wait have reason to: there is not enough room yet, and there will be.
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

    /// Whether a cache has less free space than a transaction may need, and more is on its way.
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

    /// Whether compaction pauses, because a transaction under way may need the last free extents of
    /// a cache. What compaction frees would come too late for it.
    pub(crate) fn spares_reserve(&self) -> bool {
        self.log.has_promised() && self.is_reserve_short() && self.is_cache()
    }

    /// Whether a pool has space that is dead or freed. It can be used after the next syncs, or when
    /// a snapshot has given way. A burst of overwrites is faster than that.
    fn has_space_to_win(&self) -> bool {
        let usage = self.log.usage();
        let much = (usage.bytes / 10).max(LOW_EXTENTS as u64 * self.config.extent_size as u64);
        self.log.has_unclean()
            || !self.flushed.is_empty()
            || usage.bytes_dead > much
            || self.is_space_in_snapshot()
    }

    /// Whether a snapshot keeps space in use that writers could have otherwise.
    fn is_space_in_snapshot(&self) -> bool {
        self.log.bytes_waiting() > 0
            || self.log.has_deferred_guard()
                && self.log.usage().bytes_dead > self.config.extent_size as u64
    }

    /// From now on a snapshot gives way to writers only at [`Shard::recall_snapshot`].
    pub fn defer_snapshot_recall(&mut self) {
        if !self.config.in_place {
            self.log.defer_recall();
        }
    }

    /// Lets a snapshot fail, if it keeps space from writers.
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

    /// Writers wait for space, or do no more.
    pub fn keep_waiting(&mut self, is_awaited: bool) {
        self.compactor.is_awaited = is_awaited;
        if !is_awaited {
            self.compactor.lacking = 0;
        }
    }

    /// Whether writers wait for space, so that the medium is to be synced at once.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.compactor.is_awaited
    }

    /// Whether writers are refused because the log has no room for them.
    #[must_use]
    pub fn is_full(&self) -> bool {
        // A shard at rest hears of no writer that the room is enough again.
        self.compactor.is_full() && self.log.extents_left() < LOW_EXTENTS
    }

    /// What a full log is called: of memory, or of what a pool lies on.
    pub(crate) fn no_room(&self) -> Error {
        if self.config.in_place { Error::OutOfMemory } else { Error::PoolFull }
    }

    #[cold]
    fn gain_room(&mut self, bytes: usize, urgency: Urgency, lie: Lie) -> Result<bool, Error> {
        if self.is_at_once {
            // Room was made before the group began, and nothing may move within it.
            return Ok(false);
        }
        let frees = urgency == Urgency::Always;
        let cannot_wait = self.is_promised || !self.manner.is_patient && self.is_cache();
        if cannot_wait && !self.config.in_place && lie.fits_privileged(&mut self.log, bytes) {
            // Compaction would take this room, and what it frees comes only after a sync.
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

    /// Whether a writer that finds no room takes what is kept for deletes. It may if it was
    /// promised room; or if it cannot wait, and the space will come back.
    fn takes_reserve(&mut self, bytes: usize, lie: Lie, frees: bool) -> bool {
        // A command that writes piece by piece begins again, and then needs room for all of them.
        // More may follow, so it asks for twice as much.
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

/// Whether a command is known to delete no element that its arguments name. Of the commands that
/// grow, only one that gives fields a time does, if that is in the past.
fn deletes_only_keys(spec: &Spec) -> bool {
    spec.flags.contains(Flags::DENYOOM) && !matches!(spec.effect, Effect::Fields { .. })
}

/// What tombstones for all the keys that a command names may take, in bytes.
fn tombstone_bytes_max(call: &Call<'_>) -> usize {
    let args = call.args;
    let bytes = match call.spec.keys {
        // Values lie between the keys, and may be long.
        [keys] if keys.step > 1 => {
            call.spec.key_indices(args).filter_map(|index| args.get(index)).map(<[u8]>::len).sum()
        }
        _ => args.bytes_len(),
    };
    bytes + args.len() * TOMBSTONE_BYTES_MAX
}
