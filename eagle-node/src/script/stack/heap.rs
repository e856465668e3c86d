//! The heap of a Lua interpreter: it enforces the memory limit, and serves small objects from free
//! lists by size class.
//!
//! Lua's collector frees thousands of small objects at once. That overflows the thread cache of
//! `malloc`, which then merges the blocks and splits them again. Here an allocation pops a free
//! list. Lua passes the size of each block that it frees, so blocks need no header.
//!
//! Small blocks are cut from one mapping, the *arena*, and never change their class. The arena is
//! small, which bounds that fragmentation, and it returns to the system with its interpreter. All
//! other blocks come from the global allocator.

use std::{
    alloc::{self, Layout},
    cell::Cell,
    ptr,
};

use memmap2::{Advice, MmapOptions, MmapRaw};

/// The address space of the arena. Only the used part takes memory. It holds the garbage of a
/// collection cycle with about a megabyte of compiled scripts.
const ARENA_BYTES: usize = 4 << 20;
/// The distance between size classes, and the alignment of all blocks.
const CLASS_BYTES: usize = 16;
/// The largest block in the arena.
const SMALL_BYTES_MAX: usize = 1024;

/// The memory of one interpreter.
pub(in crate::script) struct LuaHeap {
    /// The first free block of each class. A free block starts with the address of the next.
    free_lists: [Cell<*mut u8>; SMALL_BYTES_MAX / CLASS_BYTES],
    arena_start: *mut u8,
    arena_len: usize,
    /// The bytes of the arena that have been cut into blocks.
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
        // A huge page would multiply the size of an interpreter. Some kernels have none.
        let _ = arena.as_ref().map(|arena| arena.advise(Advice::NoHugePage));
        Self {
            free_lists: std::array::from_fn(|_| Cell::new(ptr::null_mut())),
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
        if let Some(list) = self.free_lists.get(size_class(size))
            && let block = list.get()
            && !block.is_null()
        {
            // SAFETY: `free` has stored the next address in this aligned block.
            let next = unsafe { block.cast::<*mut u8>().read() };
            list.set(next);
            // The collector has freed it long ago, so it is unlikely to be in a CPU cache.
            if !next.is_null() {
                // SAFETY: a free block is mapped, and nothing refers to it.
                eagle_pmem::prefetch_slice(unsafe { std::slice::from_raw_parts(next, 1) });
            }
            return block;
        }
        self.allocate_new(size)
    }

    #[inline(never)]
    fn allocate_new(&self, size: usize) -> *mut u8 {
        let start = self.arena_used.get();
        if size <= SMALL_BYTES_MAX && start + SMALL_BYTES_MAX <= self.arena_len {
            self.arena_used.set(start + size.next_multiple_of(CLASS_BYTES));
            return self.arena_start.wrapping_add(start);
        }
        self.outside_bytes.set(self.outside_bytes.get() + size);
        // SAFETY: the size is not 0.
        allocated(unsafe { alloc::alloc(layout(size)) }, size)
    }

    #[inline]
    unsafe fn free(&self, block: *mut u8, size: usize) {
        // SAFETY: the block is live and has this size. One in the arena has room for an address.
        unsafe {
            if self.is_in_arena(block) {
                block.cast::<*mut u8>().write(self.free_lists[size_class(size)].replace(block));
            } else {
                self.outside_bytes.set(self.outside_bytes.get() - size);
                alloc::dealloc(block, layout(size));
            }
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
        assert!(heap.arena_used.get() + SMALL_BYTES_MAX > ARENA_BYTES);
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
