//! Tunes the C library's allocator.
//!
//! A one-megabyte request or reply briefly needs buffers of that size. By default their memory is
//! returned to the system each time, and the kernel zeroes it again for the next one. That took
//! half of the time for large values, so the heap of each core (a thread that serves a shard)
//! retains some of it.

/// Free bytes that each core's heap retains: 1/64 of the server's memory, within these bounds. A
/// few clients that each request several one-megabyte values at once need 40 MB.
#[cfg(target_env = "gnu")]
const RETAINED_BYTES: std::ops::RangeInclusive<u64> = 16 << 20..=64 << 20;
/// The lower bound with tiering, where data fills all of `maxmemory`, and the heaps come on top.
#[cfg(target_env = "gnu")]
const TIERED_RETAINED_BYTES_MIN: u64 = 1 << 20;
/// Allocations of at least this size, or half of what a heap retains, get their own mapping, which
/// is released when they are freed.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD_BYTES: i32 = 8 << 20;
/// Each thread's heap (arena) reserves 64 MiB. Under `ulimit -v` they may take a sixteenth of the
/// address space, so that the pools (the shards' memory-mapped logs) still fit.
#[cfg(target_env = "gnu")]
const ADDRESS_SPACE_PER_ARENA: u64 = 1 << 30;

/// Makes heaps retain the memory of large buffers, unless the environment sets the thresholds.
/// `memory` is the number of bytes that the server may use.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables, reason = "others decide themselves"))]
pub(crate) fn tune_malloc(memory: u64, is_tiered: bool) {
    #[cfg(target_env = "gnu")]
    {
        let is_set = |name: &str| std::env::var_os(name).is_some();
        if let Some(limit) = super::address_space::process_limit()
            && !is_set("MALLOC_ARENA_MAX")
        {
            let arenas = i32::try_from(limit / ADDRESS_SPACE_PER_ARENA).unwrap_or(i32::MAX);
            // SAFETY: mallopt takes two numbers and changes only the allocator's limit.
            unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas.max(1)) };
        }
        if !is_set("MALLOC_TRIM_THRESHOLD_") && !is_set("MALLOC_MMAP_THRESHOLD_") {
            let min = if is_tiered { TIERED_RETAINED_BYTES_MIN } else { *RETAINED_BYTES.start() };
            let retained = (memory / 64).clamp(min, *RETAINED_BYTES.end()) as i32;
            // SAFETY: mallopt takes two numbers and changes only the allocator's thresholds.
            unsafe {
                libc::mallopt(libc::M_TRIM_THRESHOLD, retained);
                libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES.min(retained / 2));
            }
        }
    }
}

/// Returns the free pages within all heaps to the system. Otherwise only their ends are returned.
pub(crate) fn trim_heaps() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim takes a number, and only touches free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
