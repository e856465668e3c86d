//! A column of byte strings by ID, such as document keys or terms, at about 2 bytes of overhead
//! each.
//!
//! ```text
//!  page of 64 IDs:  ends [3, 3, 8, ...]   data "seaeagle..."
//! ```
//!
//! A change moves the rest of its page. Long values are allocated separately, which bounds that.

use std::collections::BTreeMap;

const PAGE_VALUES: usize = 64;
/// The maximum length of a value within a page.
const INLINE_BYTES_MAX: usize = 1000;
/// The approximate overhead of a value in a page, and of a long value.
const INLINE_OVERHEAD_BYTES: usize = 3;
const LONG_OVERHEAD_BYTES: usize = 56;

const _: () = assert!(PAGE_VALUES * INLINE_BYTES_MAX <= u16::MAX as usize);

/// Byte strings by ID. A value that was never set is empty.
#[derive(Debug, Default)]
pub(crate) struct ByteColumn {
    pages: Vec<ColumnPage>,
    long_values: BTreeMap<u32, Box<[u8]>>,
    bytes: usize,
}

#[derive(Debug)]
struct ColumnPage {
    /// Value `n` is `data[offsets[n]..offsets[n + 1]]`.
    offsets: [u16; PAGE_VALUES + 1],
    data: Vec<u8>,
}

fn memory_of(len: usize) -> usize {
    match len {
        0 => 0,
        1..=INLINE_BYTES_MAX => len + INLINE_OVERHEAD_BYTES,
        _ => len + LONG_OVERHEAD_BYTES,
    }
}

impl ColumnPage {
    fn set(&mut self, slot: usize, value: &[u8]) {
        let (start, end) = (usize::from(self.offsets[slot]), usize::from(self.offsets[slot + 1]));
        let old_len = self.data.len();
        let new_len = old_len - (end - start) + value.len();
        if new_len > self.data.capacity() {
            self.data.reserve_exact(new_len - old_len + new_len / 4);
        }
        if start == old_len {
            self.data.extend_from_slice(value);
        } else {
            self.data.resize(new_len.max(old_len), 0);
            self.data.copy_within(end..old_len, start + value.len());
            self.data[start..start + value.len()].copy_from_slice(value);
            self.data.truncate(new_len);
        }
        let growth = (new_len as u16).wrapping_sub(old_len as u16);
        for offset in &mut self.offsets[slot + 1..] {
            *offset = offset.wrapping_add(growth);
        }
        // IDs are mostly assigned in order, so a page is complete after its last value.
        if slot == PAGE_VALUES - 1
            || new_len < old_len && self.data.capacity() > new_len + new_len / 2
        {
            self.data.shrink_to_fit();
        }
    }
}

impl ByteColumn {
    #[inline]
    pub(crate) fn get(&self, id: u32) -> &[u8] {
        let Some(page) = self.pages.get(id as usize / PAGE_VALUES) else { return &[] };
        let slot = id as usize % PAGE_VALUES;
        let (start, end) = (page.offsets[slot], page.offsets[slot + 1]);
        if start == end {
            return self.long_values.get(&id).map_or(&[], |value| value);
        }
        &page.data[usize::from(start)..usize::from(end)]
    }

    pub(crate) fn set(&mut self, id: u32, value: &[u8]) {
        let old_len = self.get(id).len();
        if old_len == 0 && value.is_empty() {
            return;
        }
        self.bytes = self.bytes + memory_of(value.len()) - memory_of(old_len);
        let page = id as usize / PAGE_VALUES;
        if page >= self.pages.len() {
            let empty = || ColumnPage { offsets: [0; PAGE_VALUES + 1], data: Vec::new() };
            // A new page will be about as large as the last. Reserving that saves reallocations.
            let expected = self.pages.last_mut().map_or(0, |last| {
                last.data.shrink_to_fit();
                last.data.len()
            });
            self.pages.resize_with(page + 1, empty);
            self.pages[page].data.reserve_exact(expected + expected / 8);
        }
        let is_long = value.len() > INLINE_BYTES_MAX;
        if is_long {
            self.long_values.insert(id, value.into());
        } else if old_len > INLINE_BYTES_MAX {
            self.long_values.remove(&id);
        }
        self.pages[page].set(id as usize % PAGE_VALUES, if is_long { &[] } else { value });
    }

    /// The approximate memory of the values.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Frees up to `count` allocations. Returns whether more remain.
    pub(crate) fn free_batch(&mut self, count: usize) -> bool {
        self.pages.truncate(self.pages.len().saturating_sub(count));
        (0..count).map_while(|_| self.long_values.pop_first()).for_each(drop);
        !self.pages.is_empty() || !self.long_values.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_they_were_set() {
        // Values grow and shrink across the inline limit. Clearing them releases all memory.
        let mut rng = fastrand::Rng::with_seed(1);
        let (mut column, mut model) = (ByteColumn::default(), vec![Vec::new(); 150]);
        for _ in 0..3000 {
            let len = [0, rng.usize(..20), INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1][rng.usize(..4)];
            let (id, other) = (rng.usize(..150), rng.usize(..150));
            model[id] = vec![rng.u8(..); len];
            column.set(id as u32, &model[id]);
            assert_eq!(column.get(id as u32), model[id]);
            assert_eq!(column.get(other as u32), model[other]);
        }
        (0..150).for_each(|id| column.set(id, b""));
        assert_eq!((column.bytes(), column.long_values.len()), (0, 0));
    }
}
