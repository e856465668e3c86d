//! The heap of a Lua interpreter: it enforces the memory limit, and serves small objects by size
//! class.
//!
//! Lua's collector frees thousands of small objects at once. That overflows the thread cache of
//! `malloc`, which then merges the blocks and splits them again. Here a free sets a bit, and an
//! allocation clears one. Unlike a free list, a bitmap hands out neighbouring blocks and reads none
//! of them, which matters because freed blocks have long left the CPU caches. Lua passes the size
//! of each block that it frees, so blocks need no header.
//!
//! Small blocks are cut from one mapping, the *arena*, in *spans* that never change their class.
//! The arena is small, which bounds that fragmentation, and it returns to the system with its
//! interpreter. All other blocks come from the global allocator.

use std::{
    alloc::{self, Layout},
    cell::Cell,
    ptr,
};

use memmap2::{Advice, MmapOptions, MmapRaw};

use crate::os::allocator::block_cache::uses_only_malloc;

/// The address space of the arena. Only the used part takes memory. It holds the garbage of a
/// collection cycle with about a megabyte of compiled scripts.
const ARENA_BYTES: usize = 4 << 20;
/// The distance between size classes, and the alignment of all blocks.
const CLASS_BYTES: usize = 16;
/// The size of a span, which has one word of the bitmap. It is also the largest block in the arena.
const SPAN_BYTES: usize = u64::BITS as usize * CLASS_BYTES;
/// The end of a list of spans.
const NO_SPAN: u16 = u16::MAX;

/// The blocks of one size.
struct SizeClass {
    /// The span that it allocates from, and the bits that it has taken from that span's bitmap.
    span_start: Cell<*mut u8>,
    free_bits: Cell<u64>,
    /// The first of its spans with a bit in their bitmap.
    first_span: Cell<u16>,
}

/// The memory of one interpreter.
pub(in crate::script) struct LuaHeap {
    classes: [SizeClass; SPAN_BYTES / CLASS_BYTES],
    /// For each span, a bit at the start of each free block, and the next span of its class that
    /// has one.
    free_bits: Box<[Cell<u64>]>,
    next_spans: Box<[Cell<u16>]>,
    arena_start: *mut u8,
    arena_len: usize,
    /// The bytes of the arena that have been cut into spans.
    arena_used: Cell<usize>,
    /// The total size of Lua's objects, and of those outside the arena.
    used_bytes: Cell<usize>,
    outside_bytes: Cell<usize>,
    limit_bytes: Cell<usize>,
    _arena: Option<MmapRaw>,
}

impl LuaHeap {
    /// An empty heap without a limit. If there is no address space for an arena, it has none.
    pub(in crate::script) fn new() -> Self {
        let arena = MmapOptions::new().len(ARENA_BYTES).map_anon().ok().map(MmapRaw::from);
        let arena = arena.filter(|_| !uses_only_malloc());
        // A huge page would multiply the size of an interpreter. Some kernels have none.
        let _ = arena.as_ref().map(|arena| arena.advise(Advice::NoHugePage));
        Self {
            classes: std::array::from_fn(|_| SizeClass {
                span_start: Cell::new(ptr::null_mut()),
                free_bits: Cell::new(0),
                first_span: Cell::new(NO_SPAN),
            }),
            free_bits: vec![Cell::new(0); ARENA_BYTES / SPAN_BYTES].into(),
            next_spans: vec![Cell::new(NO_SPAN); ARENA_BYTES / SPAN_BYTES].into(),
            arena_start: arena.as_ref().map_or(ptr::null_mut(), MmapRaw::as_mut_ptr),
            arena_len: arena.as_ref().map_or(0, MmapRaw::len),
            arena_used: Cell::new(0),
            used_bytes: Cell::new(0),
            outside_bytes: Cell::new(0),
            limit_bytes: Cell::new(usize::MAX),
            _arena: arena,
        }
    }

    /// The total size of Lua's objects, which the limit applies to.
    pub(in crate::script) fn used_bytes(&self) -> usize {
        self.used_bytes.get()
    }

    /// The memory that it takes, including free blocks.
    pub(in crate::script) fn resident_bytes(&self) -> usize {
        self.arena_used.get() + self.outside_bytes.get()
    }

    /// Runs `work` with a limit on [`Self::used_bytes`].
    pub(in crate::script) fn with_limit<T>(&self, bytes: usize, work: impl FnOnce() -> T) -> T {
        let before = self.limit_bytes.replace(bytes);
        let result = work();
        self.limit_bytes.set(before);
        result
    }

    /// Allocates, resizes or frees a block, as `lua_Alloc` does. Returns null if the new size is 0,
    /// or exceeds the limit.
    ///
    /// # Safety
    /// `block` is null and `old_size` is 0, or it is a live block of this heap with that size.
    #[inline]
    pub(in crate::script) unsafe fn resize(
        &self,
        block: *mut u8,
        old_size: usize,
        size: usize,
    ) -> *mut u8 {
        let used_bytes = (self.used_bytes.get() - old_size).saturating_add(size);
        if size > old_size && used_bytes > self.limit_bytes.get() {
            return ptr::null_mut();
        }
        self.used_bytes.set(used_bytes);
        // SAFETY: the caller passes a live block with its size.
        unsafe {
            match (block.is_null(), size) {
                (true, 0) => ptr::null_mut(),
                (true, _) => self.allocate(size),
                (false, 0) => {
                    self.free(block, old_size);
                    ptr::null_mut()
                }
                (false, _) => self.reallocate(block, old_size, size),
            }
        }
    }

    #[inline]
    fn allocate(&self, size: usize) -> *mut u8 {
        match self.classes.get(size_class(size)) {
            Some(class) if class.free_bits.get() != 0 => class.take_block(),
            _ => self.allocate_from_next_span(size),
        }
    }

    /// Gives a class one of its spans with free blocks, or a new one, and allocates from that.
    #[inline(never)]
    fn allocate_from_next_span(&self, size: usize) -> *mut u8 {
        let Some(class) = self.classes.get(size_class(size)) else {
            return self.allocate_outside(size);
        };
        let span = usize::from(class.first_span.get());
        let (start, bits) = if let Some(bits) = self.free_bits.get(span) {
            class.first_span.set(self.next_spans[span].get());
            (span * SPAN_BYTES, bits.take())
        } else if self.arena_used.get() < self.arena_len {
            let step = size_class(size) + 1;
            let starts = (0..SPAN_BYTES / CLASS_BYTES / step).map(|block| 1 << (block * step));
            (self.arena_used.replace(self.arena_used.get() + SPAN_BYTES), starts.sum())
        } else {
            return self.allocate_outside(size);
        };
        class.span_start.set(self.arena_start.wrapping_add(start));
        class.free_bits.set(bits);
        class.take_block()
    }

    fn allocate_outside(&self, size: usize) -> *mut u8 {
        self.outside_bytes.set(self.outside_bytes.get() + size);
        // SAFETY: the size is not 0.
        allocated(unsafe { alloc::alloc(layout(size)) }, size)
    }

    #[inline]
    unsafe fn free(&self, block: *mut u8, size: usize) {
        if !self.is_in_arena(block) {
            self.outside_bytes.set(self.outside_bytes.get() - size);
            // SAFETY: the block is live and has this size.
            return unsafe { alloc::dealloc(block, layout(size)) };
        }
        let offset = block.addr() - self.arena_start.addr();
        let (span, bit) = (offset / SPAN_BYTES, 1 << (offset % SPAN_BYTES / CLASS_BYTES));
        let bits = &self.free_bits[span];
        if bits.replace(bits.get() | bit) == 0 {
            let class = &self.classes[size_class(size)];
            self.next_spans[span].set(class.first_span.replace(span as u16));
        }
    }

    #[inline(never)]
    unsafe fn reallocate(&self, block: *mut u8, old_size: usize, size: usize) -> *mut u8 {
        // SAFETY: the block is live and has the old size, and a new block does not overlap it.
        unsafe {
            if !self.is_in_arena(block) {
                self.outside_bytes.set(self.outside_bytes.get() - old_size + size);
                return allocated(
                    alloc::realloc(block, layout(old_size), layout(size).size()),
                    size,
                );
            }
            if size_class(size) == size_class(old_size) {
                return block;
            }
            let moved = self.allocate(size);
            ptr::copy_nonoverlapping(block, moved, size.min(old_size));
            self.free(block, old_size);
            moved
        }
    }

    #[inline]
    fn is_in_arena(&self, block: *mut u8) -> bool {
        block.addr().wrapping_sub(self.arena_start.addr()) < self.arena_len
    }
}

impl SizeClass {
    /// Takes the first free block of its span, which must have one.
    #[inline]
    fn take_block(&self) -> *mut u8 {
        let bits = self.free_bits.get();
        self.free_bits.set(bits & (bits - 1));
        self.span_start.get().wrapping_add(bits.trailing_zeros() as usize * CLASS_BYTES)
    }
}

#[inline]
fn size_class(size: usize) -> usize {
    (size - 1) / CLASS_BYTES
}

fn layout(size: usize) -> Layout {
    Layout::from_size_align(size, CLASS_BYTES).expect("requests and the limit bound a block")
}

/// Aborts if the system has no memory, like any other allocation.
fn allocated(block: *mut u8, size: usize) -> *mut u8 {
    if block.is_null() { alloc::handle_alloc_error(layout(size)) } else { block }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_keep_their_bytes_and_are_counted() {
        // Random allocations, resizes and frees, until the arena is full and beyond.
        let (heap, mut rng) = (LuaHeap::new(), fastrand::Rng::with_seed(3));
        let mut blocks = vec![(ptr::null_mut::<u8>(), 0, 0_u8); 60_000];
        for _ in 0..150_000 {
            let index = rng.usize(..blocks.len());
            let (block, old_size, byte) = blocks[index];
            let size = [0, rng.usize(1..100), rng.usize(1..1500)][rng.usize(..3)];
            // SAFETY: the block is null or live, and only its own bytes are accessed.
            unsafe {
                let block = heap.resize(block, old_size, size);
                blocks[index] = (block, size, rng.u8(..));
                if size > 0 {
                    let kept = std::slice::from_raw_parts(block, size.min(old_size));
                    assert!(kept == vec![byte; kept.len()]);
                    block.write_bytes(blocks[index].2, size);
                }
            }
        }
        assert_eq!(heap.used_bytes(), blocks.iter().map(|block| block.1).sum::<usize>());
        assert_eq!(heap.arena_used.get(), ARENA_BYTES);
        for (block, size, _) in blocks {
            // SAFETY: as above.
            unsafe { heap.resize(block, size, 0) };
        }
        assert_eq!((heap.used_bytes(), heap.resident_bytes()), (0, heap.arena_used.get()));
    }

    #[test]
    fn only_growth_is_refused_at_the_limit() {
        // Lua relies on being able to shrink and free blocks.
        let heap = LuaHeap::new();
        // SAFETY: each call passes null or the live block with its size.
        unsafe {
            let block = heap.resize(ptr::null_mut(), 0, 5000);
            heap.with_limit(1000, || {
                assert!(heap.resize(ptr::null_mut(), 0, 1).is_null());
                assert!(heap.resize(block, 5000, usize::MAX).is_null());
                let block = heap.resize(block, 5000, 2000);
                assert!(!block.is_null());
                heap.resize(block, 2000, 0);
            });
        }
        assert_eq!(heap.used_bytes(), 0);
    }
}
