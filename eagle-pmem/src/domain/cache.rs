//! Cache line write-back: the instructions that move stores from the CPU caches to persistent
//! memory.
//!
//! On x86-64, `clwb` keeps the line cached, `clflushopt` evicts it, and `clflush` evicts it and is
//! ordered after the previous one; `sfence` waits for the first two. On AArch64, `dc cvap` cleans a
//! line to the point of persistence and `dsb` waits; a CPU without it cannot guarantee persistence.
//! If the caches survive a power loss (eADR), only the order of stores must be enforced.
//!
//! References: Intel's Software Developer's Manual, volume 2; the Arm Architecture Reference
//! Manual, `FEAT_DPB`; PMDK's `pmem2`.

/// The instruction that writes a cache line back to the medium.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteBack {
    /// `clwb`.
    Clwb,
    /// `clflushopt`.
    ClflushOpt,
    /// `clflush`.
    Clflush,
    /// `dc cvap`.
    DcCvap,
    /// None is needed, because the caches survive a power loss.
    Eadr,
}

impl WriteBack {
    /// The best method that this CPU supports.
    pub fn best_for_cpu() -> Option<Self> {
        processor::supported_methods().into_iter().next()
    }

    /// The instruction's name; `eADR` where none is needed.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Clwb => "clwb",
            Self::ClflushOpt => "clflushopt",
            Self::Clflush => "clflush",
            Self::DcCvap => "dc cvap",
            Self::Eadr => "eADR",
        }
    }

    /// Starts the write-back of every cache line that overlaps `bytes`.
    #[inline]
    pub(crate) fn flush(self, bytes: &[u8]) {
        if self == Self::Eadr || bytes.is_empty() {
            return;
        }
        let line_bytes = processor::line_bytes();
        let range = bytes.as_ptr_range();
        let mut line = range.start.wrapping_sub(range.start.addr() % line_bytes);
        while line < range.end {
            processor::write_back(self, line);
            line = line.wrapping_add(line_bytes);
        }
    }

    /// Waits until every line whose write-back was started has reached the medium.
    #[inline]
    pub(crate) fn drain(self) {
        processor::fence();
    }
}

/// The size of a cache line on the processors that have non-temporal stores.
pub(super) const LINE_BYTES: usize = 64;
/// Whether [`stream_lines`] bypasses the CPU caches. The non-temporal stores of AArch64 are only a
/// hint, so they would need a write-back all the same.
pub(super) const CAN_STREAM: bool = cfg!(target_arch = "x86_64");

/// Copies to whole cache lines with non-temporal stores. It ends with a fence, because a release
/// store does not order them, and another thread may read or commit them.
pub(super) fn stream_lines(source: &[u8], lines: &mut [u8]) {
    assert!(source.len() == lines.len() && lines.as_ptr().addr().is_multiple_of(LINE_BYTES));
    #[cfg(target_arch = "x86_64")]
    for (from, to) in source.as_chunks::<16>().0.iter().zip(lines.as_chunks_mut::<16>().0) {
        use std::arch::x86_64::{_mm_loadu_si128, _mm_stream_si128};
        // SAFETY: both have 16 bytes, the target is aligned, and every x86-64 CPU has SSE2. The
        // fence below precedes any other access.
        unsafe { _mm_stream_si128(to.as_mut_ptr().cast(), _mm_loadu_si128(from.as_ptr().cast())) };
    }
    if !CAN_STREAM {
        lines.copy_from_slice(source);
    }
    processor::fence();
}

#[cfg(target_arch = "x86_64")]
mod processor {
    use super::WriteBack;
    use std::arch::asm;
    use std::arch::x86_64::{__cpuid, __cpuid_count, _mm_clflush, _mm_sfence};

    /// The `cpuid` leaf that reports `clwb` and `clflushopt`, in these bits of `ebx`.
    const FEATURES_LEAF: u32 = 7;
    const CLFLUSHOPT: u32 = 1 << 23;
    const CLWB: u32 = 1 << 24;

    /// The supported methods, best first.
    pub(super) fn supported_methods() -> Vec<WriteBack> {
        #[allow(unused_unsafe, reason = "newer compilers know that it is safe")]
        // SAFETY: every x86-64 CPU has `cpuid`, and the optional leaf is queried only if it exists.
        let features = unsafe {
            if __cpuid(0).eax >= FEATURES_LEAF { __cpuid_count(FEATURES_LEAF, 0).ebx } else { 0 }
        };
        let has = |bit| features & bit != 0;
        let found = [
            (has(CLWB), WriteBack::Clwb),
            (has(CLFLUSHOPT), WriteBack::ClflushOpt),
            (true, WriteBack::Clflush),
        ];
        found.into_iter().filter_map(|(has, write_back)| has.then_some(write_back)).collect()
    }

    pub(super) const fn line_bytes() -> usize {
        super::LINE_BYTES
    }

    #[inline(always)]
    pub(super) fn write_back(method: WriteBack, line: *const u8) {
        match method {
            // SAFETY: writes back a line that contains a readable byte, without changing it. The
            // asm is not marked `nomem`, so the compiler emits all earlier stores first.
            WriteBack::Clwb => unsafe {
                asm!("clwb [{line}]", line = in(reg) line, options(nostack, preserves_flags));
            },
            // SAFETY: as above.
            WriteBack::ClflushOpt => unsafe {
                asm!("clflushopt [{line}]", line = in(reg) line, options(nostack, preserves_flags));
            },
            // SAFETY: as above; every x86-64 CPU has this instruction.
            WriteBack::Clflush => unsafe { _mm_clflush(line) },
            WriteBack::DcCvap | WriteBack::Eadr => {}
        }
    }

    #[inline(always)]
    pub(super) fn fence() {
        // SAFETY: orders stores, and does nothing else.
        unsafe { _mm_sfence() };
    }
}

#[cfg(all(target_arch = "aarch64", target_os = "linux"))]
mod processor {
    use super::WriteBack;
    use std::arch::asm;

    /// The supported methods.
    pub(super) fn supported_methods() -> Vec<WriteBack> {
        // SAFETY: only reads a value of the auxiliary vector that the kernel passed to the process.
        let features = unsafe { libc::getauxval(libc::AT_HWCAP) };
        if features & libc::HWCAP_DCPOP != 0 { vec![WriteBack::DcCvap] } else { Vec::new() }
    }

    pub(super) fn line_bytes() -> usize {
        let kind: u64;
        // SAFETY: reads a register that Linux exposes to processes. Bits 16 to 19 are log2 of the
        // words per line.
        unsafe {
            asm!("mrs {kind}, ctr_el0", kind = out(reg) kind,
                options(nomem, nostack, preserves_flags))
        };
        4 << ((kind >> 16) & 15)
    }

    #[inline(always)]
    pub(super) fn write_back(how: WriteBack, line: *const u8) {
        if how == WriteBack::DcCvap {
            // SAFETY: cleans a line that contains a readable byte, without changing it. This is `dc
            // cvap`, encoded for old assemblers.
            unsafe {
                asm!("sys #3, c7, c12, #1, {line}", line = in(reg) line,
                    options(nostack, preserves_flags))
            };
        }
    }

    #[inline(always)]
    pub(super) fn fence() {
        // SAFETY: only waits for memory accesses and cache maintenance.
        unsafe { asm!("dsb sy", options(nostack, preserves_flags)) };
    }
}

#[cfg(not(any(target_arch = "x86_64", all(target_arch = "aarch64", target_os = "linux"))))]
mod processor {
    use super::WriteBack;

    pub(super) const fn supported_methods() -> Vec<WriteBack> {
        Vec::new()
    }

    pub(super) const fn line_bytes() -> usize {
        64
    }

    pub(super) const fn write_back(_how: WriteBack, _line: *const u8) {}

    pub(super) fn fence() {
        std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_write_back_method_changes_the_bytes() {
        // Runs every instruction that this CPU supports on ordinary memory, with ranges of every
        // alignment.
        let bytes: Vec<u8> = (0..1000u32).map(|i| i as u8).collect();
        for write_back in processor::supported_methods().into_iter().chain([WriteBack::Eadr]) {
            for start in 0..130 {
                write_back.flush(&bytes[start..start]);
                write_back.flush(&bytes[start..start + 1]);
                write_back.flush(&bytes[start..900]);
                write_back.drain();
            }
            assert!(
                bytes.iter().enumerate().all(|(i, byte)| *byte == i as u8),
                "{}",
                write_back.name()
            );
        }
        assert_eq!(WriteBack::best_for_cpu(), processor::supported_methods().first().copied());
    }
}
