//! What the C library's allocator is told at the start.
//!
//! A request or reply of a megabyte has buffers of that size for a moment. By default their memory
//! goes back to the system each time, and the kernel fills it with zeros again for the next one.
//! That took half of the time of large values. So each core keeps some of it.

/// Bytes of free memory that each core's heap keeps: 1/64 of what the server may use, within these
/// bounds. A few clients that ask for several values of a megabyte at once need 40 MB.
#[cfg(target_env = "gnu")]
const KEPT_BYTES: std::ops::RangeInclusive<u64> = 16 << 20..=64 << 20;
/// Allocations from this size on have a mapping of their own, which goes back when they are freed.
#[cfg(target_env = "gnu")]
const MAPPED_BYTES: i32 = 8 << 20;

/// Lets heaps keep the memory of large buffers, unless the environment says what they keep. The
/// server may use so many bytes of memory.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables, reason = "others decide themselves"))]
pub(crate) fn keep_buffers(memory: u64) {
    #[cfg(target_env = "gnu")]
    {
        let is_set = |name: &str| std::env::var_os(name).is_some();
        if !is_set("MALLOC_TRIM_THRESHOLD_") && !is_set("MALLOC_MMAP_THRESHOLD_") {
            let kept = (memory / 64).clamp(*KEPT_BYTES.start(), *KEPT_BYTES.end());
            // SAFETY: mallopt takes two numbers and changes only the allocator's thresholds.
            unsafe {
                libc::mallopt(libc::M_TRIM_THRESHOLD, kept as i32);
                libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_BYTES);
            }
        }
    }
}
