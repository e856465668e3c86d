//! How much address space the process may reserve, and how large that lets the pools grow.
//!
//! A pool (a shard's log) reserves its whole address range at startup, so that it never moves.
//! That is free with 47-bit addresses. It is not with `ulimit -v`, with the 39-bit addresses of
//! some Arm kernels, or with `vm.overcommit_memory = 2`. A probe covers all three.

use memmap2::MmapOptions;

/// The maximum size of a shard's pool. It exceeds a core's share of the memory of any machine.
pub(crate) const SHARD_BYTES_MAX: u64 = 256 << 30;
/// A pool reserves at most this multiple of its maximum size.
const RESERVATION_FACTOR: u64 = 2;
/// The pools may reserve one of this many parts of the address space. Heaps and stacks need the
/// rest.
const POOL_SHARE_DIVISOR: u64 = 2;
/// The resolution of the probe and of its result.
const STEP_BYTES: u64 = 1 << 20;

/// The size that the pools of all shards together can have, if that is less than `pool_size_max`.
/// A `pool_size_max` of 0 is no limit.
pub(crate) fn pool_size_limit(pool_size_max: u64, shards: u16) -> Option<u64> {
    pool_size_limit_with(pool_size_max, shards, can_reserve)
}

fn pool_size_limit_with(
    pool_size_max: u64,
    shards: u16,
    can_reserve: impl Fn(u64) -> bool,
) -> Option<u64> {
    let unlimited = SHARD_BYTES_MAX * u64::from(shards);
    let wanted = if pool_size_max == 0 { unlimited } else { pool_size_max.min(unlimited) };
    let fits = |bytes: u64| can_reserve(bytes * RESERVATION_FACTOR * POOL_SHARE_DIVISOR);
    if fits(wanted) {
        return None;
    }
    // The result is never 0, which would mean no limit.
    let (mut fitting, mut too_many) = (1, wanted.div_ceil(STEP_BYTES));
    while too_many > fitting + 1 {
        let steps = fitting.midpoint(too_many);
        *(if fits(steps * STEP_BYTES) { &mut fitting } else { &mut too_many }) = steps;
    }
    Some(fitting * STEP_BYTES)
}

/// Whether a range of this size can be reserved now, in the way that a pool does it.
fn can_reserve(bytes: u64) -> bool {
    usize::try_from(bytes)
        .is_ok_and(|bytes| MmapOptions::new().len(bytes).no_reserve_swap().map_anon().is_ok())
}

/// The limit of `ulimit -v`, in bytes.
pub(crate) fn process_limit() -> Option<u64> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: points to a live rlimit.
    let is_known = unsafe { libc::getrlimit(libc::RLIMIT_AS, &raw mut limit) } == 0;
    (is_known && limit.rlim_cur != libc::RLIM_INFINITY).then_some(limit.rlim_cur)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_get_a_quarter_of_a_small_address_space() {
        // A configured limit that fits is kept.
        let limit = |pool_size_max, shards, space: u64| {
            pool_size_limit_with(pool_size_max, shards, |bytes| bytes <= space)
        };
        assert_eq!(limit(0, 64, 1 << 46), None);
        assert_eq!(limit(0, 256, 1 << 46), Some(1 << 44));
        assert_eq!(limit(0, 4, 1 << 38), Some(1 << 36));
        assert_eq!(limit(1 << 30, 4, 1 << 38), None);
        assert_eq!(limit(1 << 30, 4, 1 << 31), Some(1 << 29));
        assert_eq!(limit(0, 1, 0), Some(STEP_BYTES));
    }
}
