//! The patch builder. A *patch* is a record with all changes to a packed collection since its
//! *base* record was written; the builder rewrites it with one more change.
//!
//! It iterates over the items as they are with the current patch: runs of the base, and inserted
//! items. A change removes some and inserts others, and the result is encoded again in as few
//! *splices* as possible. A splice removes base items from an index on, and inserts others.

use std::ops::Range;

use super::{
    super::packed::{ITEMS_MAX, PackedItems, PackedView, write_item},
    HEADER_BYTES, ITEMS_AT, PATCH_SIZE_DIVISOR, PatchedView, SPLICE_HEADER_BYTES, SPLICES_AT,
    splices,
};

/// A patch under construction.
#[derive(Default)]
pub(crate) struct PatchBuilder {
    pub(super) bytes: Vec<u8>,
    /// Scratch buffer for the patch before the last change.
    before: Vec<u8>,
}

impl PatchBuilder {
    /// Begins with a patch of `base`, or with none.
    pub(crate) fn begin(&mut self, base: PackedView<'_>, patch: Option<&[u8]>) {
        self.bytes.clear();
        match patch {
            Some(patch) => self.bytes.extend_from_slice(patch),
            None => {
                let len = u16::try_from(base.len()).expect("items are counted in 2 bytes");
                self.bytes.resize(HEADER_BYTES, 0);
                self.bytes[ITEMS_AT..SPLICES_AT].copy_from_slice(&len.to_le_bytes());
            }
        }
    }

    /// The base with the current patch applied.
    pub(crate) fn patched<'p>(&'p self, base: PackedView<'p>) -> PatchedView<'p> {
        PatchedView::new(base, &self.bytes)
    }

    /// Bytes of the patch.
    pub(crate) const fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the patch exceeds the size limit for `base`.
    pub(crate) fn is_too_large(&self, base: PackedView<'_>) -> bool {
        self.bytes.len() > base.bytes_len() / PATCH_SIZE_DIVISOR
    }

    /// Replaces `removed` items of the patched `base`, starting at index `at`, with `items`.
    ///
    /// # Panics
    /// If the result has more than [`ITEMS_MAX`] items.
    pub(crate) fn splice(
        &mut self,
        base: PackedView<'_>,
        at: usize,
        removed: usize,
        items: &[&[u8]],
    ) {
        std::mem::swap(&mut self.bytes, &mut self.before);
        let (mut rewriter, mut kept) =
            (PatchRewriter::new(&mut self.bytes, at..at + removed, items), 0);
        for (splice, put) in splices(&self.before) {
            rewriter.keep(kept..splice.at);
            rewriter.put(put, splice.inserted);
            kept = splice.at + splice.removed;
        }
        rewriter.keep(kept..base.len());
        rewriter.end(base.len());
        self.bytes[..ITEMS_AT].copy_from_slice(&self.before[..ITEMS_AT]);
    }

    /// Total record bytes of the patches since the base was written, as stored in the header.
    pub(super) fn total_patch_bytes(&self) -> usize {
        u32::from_le_bytes(*self.bytes.first_chunk().expect("a patch has a head")) as usize
    }

    pub(super) fn set_total_patch_bytes(&mut self, bytes: usize) {
        let bytes = u32::try_from(bytes).expect("patches come to no more than a base");
        self.bytes[..ITEMS_AT].copy_from_slice(&bytes.to_le_bytes());
    }
}

/// Rewrites a patch with one more change.
struct PatchRewriter<'a> {
    out: &'a mut Vec<u8>,
    /// The items to remove, indexed as with the old patch, and the items to insert until they are
    /// written.
    range: Range<usize>,
    put: Option<&'a [&'a [u8]]>,
    /// Old items processed so far.
    passed: usize,
    /// Base items that were kept, or removed by finished splices.
    base_done: usize,
    /// The offset of the open splice in `out`, and how many items it has inserted.
    open: Option<(usize, usize)>,
    splices: usize,
    items: usize,
}

impl<'a> PatchRewriter<'a> {
    fn new(out: &'a mut Vec<u8>, range: Range<usize>, put: &'a [&'a [u8]]) -> Self {
        out.clear();
        out.extend_from_slice(&[0; HEADER_BYTES]);
        Self {
            out,
            range,
            put: Some(put),
            passed: 0,
            base_done: 0,
            open: None,
            splices: 0,
            items: 0,
        }
    }

    /// Processes a run of base items.
    fn keep(&mut self, base: Range<usize>) {
        let head = self.range.start.saturating_sub(self.passed).min(base.len());
        let tail = self.range.end.saturating_sub(self.passed).clamp(head, base.len());
        self.write_kept(base.start..base.start + head);
        self.passed += head;
        self.insert_if_due();
        self.write_kept(base.start + tail..base.end);
        self.passed += base.len() - head;
    }

    /// Processes the `count` items that a splice of the old patch inserted.
    fn put(&mut self, mut items: PackedItems<'_>, count: usize) {
        let head = self.range.start.saturating_sub(self.passed).min(count);
        let tail = self.range.end.saturating_sub(self.passed).clamp(head, count);
        let all = items.bytes();
        self.write_put(if head == count { all } else { items.take_encoded(head) }, head);
        self.passed += head;
        self.insert_if_due();
        if tail < count {
            items.advance(tail - head);
            self.write_put(&all[items.at()..], count - tail);
        }
        self.passed += count - head;
    }

    fn insert_if_due(&mut self) {
        if self.passed == self.range.start
            && let Some(items) = self.put.take()
        {
            self.count_put(items.len());
            items.iter().for_each(|item| write_item(self.out, item));
        }
    }

    fn write_kept(&mut self, base: Range<usize>) {
        if base.is_empty() {
            return;
        }
        self.end_splice(base.start);
        self.items += base.len();
        self.base_done = base.end;
    }

    /// Inserts `count` items that are encoded already.
    fn write_put(&mut self, items: &[u8], count: usize) {
        if count > 0 {
            self.count_put(count);
            self.out.extend_from_slice(items);
        }
    }

    /// Counts items that are about to be inserted, and opens a splice for them if needed.
    fn count_put(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        let open = self.open.get_or_insert_with(|| {
            self.out.extend_from_slice(&[0; SPLICE_HEADER_BYTES]);
            (self.out.len() - SPLICE_HEADER_BYTES, 0)
        });
        open.1 += count;
        self.items += count;
    }

    /// Ends the open splice at this base index.
    fn end_splice(&mut self, base: usize) {
        if base > self.base_done && self.open.is_none() {
            self.open = Some((self.out.len(), 0));
            self.out.extend_from_slice(&[0; SPLICE_HEADER_BYTES]);
        }
        if let Some((at, put)) = self.open.take() {
            write_u16(self.out, at, self.base_done);
            write_u16(self.out, at + 2, base - self.base_done);
            write_u16(self.out, at + 4, put);
            self.splices += 1;
        }
    }

    fn end(mut self, base: usize) {
        self.insert_if_due();
        self.end_splice(base);
        assert!(self.put.is_none() && self.items <= ITEMS_MAX, "a change is within bounds");
        write_u16(self.out, ITEMS_AT, self.items);
        write_u16(self.out, SPLICES_AT, self.splices);
    }
}

fn write_u16(bytes: &mut [u8], at: usize, number: usize) {
    let number = u16::try_from(number).expect("items are counted in 2 bytes");
    bytes[at..at + 2].copy_from_slice(&number.to_le_bytes());
}
