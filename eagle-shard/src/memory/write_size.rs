//! What admission knows about a write before it runs: its class, and the size of its arguments.

use eagle_resp::Args;

use crate::{
    spec::{CommandFlags, CommandGroup, CommandSpec, CommandTraits, KeyFlags},
    value::large::{CHUNK_BYTES, large_string_bytes_max},
};

/// Maximum size of a tombstone without its key, in bytes.
pub(crate) const TOMBSTONE_BYTES_MAX: usize = 48;
/// A record of this size does not fit in one extent of the usual size.
const RUN_BYTES_MIN: u32 = 1 << 20;

/// What a write does to the size of the data. Each class needs more free space than the one before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum SpaceClass {
    /// It takes no more space once the log is compacted: `DEL`, pops, trims, `XACK`, flushes.
    #[default]
    Removes,
    /// Any other write that `maxmemory` does not refuse: `XREADGROUP`, `RENAME`, `EXPIRE`.
    MayGrow,
    /// A command with the flag `DENYOOM`.
    Grows,
}

impl SpaceClass {
    /// The class of a write command. One without keys removes, or replaces one record (`SWAPDB`).
    #[must_use]
    pub fn of(spec: &CommandSpec) -> Self {
        if spec.flags.contains(CommandFlags::DENYOOM) {
            Self::Grows
        } else if spec.traits.contains(CommandTraits::ONLY_REMOVES)
            || spec.keys.iter().all(|keys| keys.access.contains(KeyFlags::DELETE))
        {
            Self::Removes
        } else {
            Self::MayGrow
        }
    }
}

/// What a request is expected to append on one shard. A transaction announces it with its locks, so
/// that no shard refuses its part after others have done theirs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteSize {
    /// In bytes; 0 if unknown.
    pub bytes: usize,
    /// The most bytes that may have to be contiguous.
    pub longest: u32,
    /// The highest class of its commands.
    pub class: SpaceClass,
    /// Whether it may write any other amount, as a script or a command that stores what it reads.
    pub is_estimate: bool,
    /// Whether it is such a command by itself, which changes nothing if its result does not fit.
    pub may_fail: bool,
}

impl WriteSize {
    /// A short write of this class.
    #[must_use]
    pub const fn short(class: SpaceClass) -> Self {
        Self { bytes: 1, longest: 0, class, is_estimate: false, may_fail: false }
    }

    /// The size for a command with these arguments.
    #[must_use]
    pub fn for_command(spec: &CommandSpec, args: Args<'_>) -> Self {
        Self::exact(spec, args.bytes_len() + args.len() * TOMBSTONE_BYTES_MAX)
    }

    fn exact(spec: &CommandSpec, bytes: usize) -> Self {
        let class = SpaceClass::of(spec);
        // Strings are split into chunks, and each removed item has its own tombstone.
        let is_split = spec.group == CommandGroup::String || class == SpaceClass::Removes;
        let longest = if is_split { bytes.min(CHUNK_BYTES) } else { bytes };
        Self { bytes, longest: saturate(longest), ..Self::short(class) }
    }

    /// An estimate for a script with these arguments.
    #[must_use]
    pub fn for_script(args: Args<'_>) -> Self {
        Self { may_fail: false, ..Self::estimate(SpaceClass::Grows, args) }
    }

    /// An estimate for a command that stores what it reads.
    #[must_use]
    pub fn estimate(class: SpaceClass, args: Args<'_>) -> Self {
        let longest = args.iter().map(<[u8]>::len).max().unwrap_or(0) + TOMBSTONE_BYTES_MAX;
        Self {
            bytes: args.bytes_len(),
            longest: saturate(longest),
            class,
            is_estimate: true,
            may_fail: true,
        }
    }

    /// The size for each key of a command: its arguments from that key up to the next.
    pub fn by_key<'a>(spec: &'a CommandSpec, args: Args<'a>) -> impl Iterator<Item = Self> + 'a {
        let mut keys = spec.key_indices(args).peekable();
        std::iter::from_fn(move || {
            let key = keys.next()?;
            let next = keys.peek().copied().filter(|next| *next > key).unwrap_or(args.len());
            let key_args = (key..next).filter_map(|index| args.get(index));
            let bytes = key_args.map(|arg| arg.len() + TOMBSTONE_BYTES_MAX).sum();
            let mut size = Self::exact(spec, bytes);
            let key_len = args.get(key).map_or(0, <[u8]>::len);
            if spec.keys[0].step > 1 {
                // `MSET` reserves a tombstone for each key, whose old value may have expired.
                size.bytes += key_len;
            }
            if key_len > CHUNK_BYTES && size.class == SpaceClass::Grows {
                // Unlike a string, a key is not split into chunks.
                size.longest = size.longest.max(saturate(large_string_bytes_max(key_len, 1)));
            }
            Some(size)
        })
    }

    /// Adds another part on the same shard.
    pub fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        // Parts that each need adjacent extents may have to share one run.
        self.longest = match self.longest.min(other.longest) >= RUN_BYTES_MIN {
            true => self.longest.saturating_add(other.longest),
            false => self.longest.max(other.longest),
        };
        self.class = self.class.max(other.class);
        self.is_estimate |= other.is_estimate;
        self.may_fail |= other.may_fail;
    }
}

pub(super) fn saturate(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
