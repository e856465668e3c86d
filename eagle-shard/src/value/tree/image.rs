//! Checkpoint images of an ordered index: its leaves in their in-memory layout.
//!
//! The *ordered index* is a collection's B+tree. A *checkpoint* is a file with a saved copy of all
//! indexes, which makes a start fast. An entry's *rank key* is its 64-bit sort key, and its
//! *weight* is the number of items in its record.
//!
//! ```text
//!  0    8       16     20       24
//!  ├────┼───────┼──────┼────────┼───────────────────────────────────────────────────────┐
//!  │ id │ order │ leaf │ next   │ entries: rank key 8; offset 36 bits, weight less 1 28 │
//!  └────┴───────┴──────┴────────┴───────────────────────────────────────────────────────┘
//!                                  order: its tag 1, items of the whole tree 7
//! ```
//!
//! Each leaf names its successor, so they may be written in any order. Branches are rebuilt.
//!
//! As for a hash table (`dash::image`), an image is written either all at once or while the tree
//! changes. After [`RankTree::start_image`], each leaf is written as it was at that time: in
//! slices, or early, just before it changes. Leaves created later are excluded.

use std::collections::{HashMap, HashSet};

use eagle_pmem::{CheckpointBlocks, CollectionId};

use super::{LeafArena, NO_LEAF, RankTree, TreeEntry, TreeLeaf, weight_of};
use crate::{persistence::checkpoint::BLOCK_ORDERED_LEAF, value::order::ElementOrder};

/// Leaves that take as long to write as one *segment* (group of buckets) of a hash table.
const LEAVES_PER_SEGMENT: usize = 16;
/// Bytes before the entries of a leaf.
const HEADER_BYTES: usize = 24;
/// Bytes of an entry.
const ENTRY_BYTES: usize = 16;

/// The state of an image that is written while the tree changes.
pub(super) struct TreeImageWriter {
    /// The number of the checkpoint that it is for.
    number: u32,
    id: CollectionId,
    /// The order and the item count at the start.
    order: u64,
    /// The next leaf to write.
    next: usize,
    blocks: CheckpointBlocks,
}

impl TreeImageWriter {
    /// Writes a leaf, unless it was already written.
    fn write_leaf(&mut self, number: usize, leaf: &mut TreeLeaf) {
        if leaf.last_checkpoint != self.number {
            leaf.last_checkpoint = self.number;
            if !leaf.entries.is_empty() {
                self.blocks
                    .add_block(BLOCK_ORDERED_LEAF, &[&leaf.to_bytes(number, self.id, self.order)]);
            }
        }
    }
}

impl TreeLeaf {
    fn to_bytes(&self, number: usize, id: CollectionId, order: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + self.entries.len() * ENTRY_BYTES);
        bytes.extend_from_slice(&id.raw().to_le_bytes());
        bytes.extend_from_slice(&order.to_le_bytes());
        bytes.extend_from_slice(&(number as u32).to_le_bytes());
        bytes.extend_from_slice(&self.next.to_le_bytes());
        for entry in &*self.entries {
            bytes.extend_from_slice(&entry.key.to_le_bytes());
            bytes.extend_from_slice(&entry.offset_and_weight.to_le_bytes());
        }
        bytes
    }
}

impl LeafArena {
    /// Must be called before a leaf is changed or removed.
    #[inline]
    pub(super) fn save_image_before_change(&mut self, leaf: usize) {
        if let Some(image_writer) = &mut self.image_writer {
            image_writer.write_leaf(leaf, &mut self.all[leaf]);
        }
    }

    /// The checkpoint number for a new leaf, which excludes it from the image in progress.
    #[inline]
    pub(super) fn current_checkpoint(&self) -> u32 {
        self.image_writer.as_ref().map_or(0, |image_writer| image_writer.number)
    }
}

/// Packs an order and an item count into one word.
fn order_word(order: ElementOrder, len: usize) -> u64 {
    u64::from(order.tag()) | (len as u64) << 8
}

impl RankTree {
    /// Starts an image of the current entries, for the checkpoint with this number.
    pub(crate) fn start_image(&mut self, number: u32, id: CollectionId, order: ElementOrder) {
        let (blocks, order) = (CheckpointBlocks::default(), order_word(order, self.len()));
        self.leaves.image_writer =
            Some(Box::new(TreeImageWriter { number, id, order, next: 0, blocks }));
    }

    /// Adds a block of another kind to the image that was just started.
    pub(crate) fn add_to_image(&mut self, kind: u8, payload: &[u8]) {
        let image_writer = self.leaves.image_writer.as_mut().expect("an image is in progress");
        image_writer.blocks.add_block(kind, &[payload]);
    }

    /// Writes more leaves, with a budget of `segments` table segments, and appends all blocks
    /// written since the last slice to `to`. Returns the budget used; less than given means that
    /// the image is complete. Does nothing if no image is in progress.
    pub(crate) fn write_image_slice(
        &mut self,
        segments: usize,
        to: &mut CheckpointBlocks,
    ) -> usize {
        let LeafArena { all, image_writer, .. } = &mut self.leaves;
        let Some(writer) = image_writer else { return 0 };
        let leaves_max = segments.saturating_mul(LEAVES_PER_SEGMENT);
        let mut done = 0;
        while done < leaves_max
            && let Some(leaf) = all.get_mut(writer.next)
        {
            writer.write_leaf(writer.next, leaf);
            writer.next += 1;
            done += 1;
        }
        to.append(&mut writer.blocks);
        if done < leaves_max {
            *image_writer = None;
        }
        done / LEAVES_PER_SEGMENT
    }

    /// Aborts the image in progress.
    pub(crate) fn abort_image(&mut self) {
        self.leaves.image_writer = None;
    }

    /// Whether an image is in progress.
    pub(crate) fn is_writing_image(&self) -> bool {
        self.leaves.image_writer.is_some()
    }

    /// Passes each leaf's image to `write`.
    ///
    /// # Errors
    /// The first error of `write`.
    pub(crate) fn write_images<E>(
        &self,
        id: CollectionId,
        order: ElementOrder,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let order = order_word(order, self.len());
        let leaves =
            self.leaves.all.iter().enumerate().filter(|(_, leaf)| !leaf.entries.is_empty());
        leaves.into_iter().try_for_each(|(number, leaf)| write(&leaf.to_bytes(number, id, order)))
    }
}

/// Rebuilds the entries of a tree from the images of its leaves.
pub(crate) struct TreeImageLoader<'a> {
    pub(crate) order: ElementOrder,
    /// The number of items.
    len: usize,
    /// By leaf number: its successor and its entries.
    leaves: HashMap<u32, (u32, &'a [u8])>,
}

impl<'a> TreeImageLoader<'a> {
    /// Adds a leaf image to those of its collection. `None` if it is invalid.
    pub(crate) fn add(all: &mut HashMap<u64, Self>, image: &'a [u8]) -> Option<()> {
        let (header, entries) = image.split_first_chunk::<HEADER_BYTES>()?;
        let u64_at =
            |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("8 bytes"));
        let order =
            ElementOrder::from_tag(u64_at(8) as u8).filter(|order| *order != ElementOrder::None)?;
        let len = usize::try_from(u64_at(8) >> 8).ok()?;
        let (leaf, successor) = (u64_at(16) as u32, (u64_at(16) >> 32) as u32);
        let images =
            all.entry(u64_at(0)).or_insert_with(|| Self { order, len, leaves: HashMap::new() });
        let is_consistent = (images.order, images.len) == (order, len);
        let is_valid =
            entries.len().is_multiple_of(ENTRY_BYTES) && !entries.is_empty() && is_consistent;
        (is_valid && images.leaves.insert(leaf, (successor, entries)).is_none()).then_some(())
    }

    /// All entries in their order. `None` if leaves are missing, or entries out of order.
    pub(crate) fn into_entries(self) -> Option<Vec<TreeEntry>> {
        let successor: HashSet<u32> =
            self.leaves.values().map(|(successor, _)| *successor).collect();
        let mut firsts = self.leaves.keys().filter(|leaf| !successor.contains(leaf));
        let (Some(mut next), None) = (firsts.next().copied(), firsts.next()) else { return None };
        let bytes: usize = self.leaves.values().map(|(_, entries)| entries.len()).sum();
        let mut entries = Vec::with_capacity(bytes / ENTRY_BYTES);
        for _ in 0..self.leaves.len() {
            let (successor, leaf) = self.leaves.get(&next)?;
            for entry in leaf.as_chunks::<ENTRY_BYTES>().0 {
                let [key, offset_and_weight] = [0, 8]
                    .map(|at| u64::from_le_bytes(entry[at..at + 8].try_into().expect("8 bytes")));
                entries.push(TreeEntry { key, offset_and_weight });
            }
            next = *successor;
        }
        let is_complete = next == NO_LEAF && weight_of(&entries) == self.len;
        (is_complete && entries.is_sorted_by_key(|entry| entry.key)).then_some(entries)
    }
}

#[cfg(test)]
mod tests {
    use eagle_pmem::PoolOffset;

    use super::{
        super::{
            TreeProbe,
            tests::{insert, remove},
        },
        *,
    };

    /// Reads a tree's entries back from checkpoint blocks.
    fn read(blocks: &mut CheckpointBlocks) -> Option<Vec<TreeEntry>> {
        let mut file = CheckpointBlocks::with_header(1);
        file.append(blocks);
        file.add_end_block();
        let checkpoint =
            eagle_pmem::MappedCheckpoint::from_bytes(&file.take(), 1).expect("it is whole");
        let mut images = HashMap::new();
        for (kind, payload) in checkpoint.blocks() {
            assert_eq!(kind, BLOCK_ORDERED_LEAF);
            TreeImageLoader::add(&mut images, payload)?;
        }
        images.remove(&7)?.into_entries()
    }

    #[test]
    fn an_image_is_the_tree_as_it_was_when_it_began() {
        // Leaves are split, merged, removed and added between slices. Sometimes the tree itself is
        // freed.
        let mut rng = fastrand::Rng::with_seed(3);
        let id = CollectionId::from_raw(7);
        for round in 1..60 {
            let entry = |number: u64| TreeEntry::new(number, PoolOffset::from_raw(number));
            let compare = |number: u64| move |other: PoolOffset| other.raw().cmp(&number);
            let mut model: Vec<u64> = (1..rng.u64(2..6000)).map(|number| number * 3).collect();
            let mut tree = RankTree::from_sorted(
                &model.iter().map(|number| entry(*number)).collect::<Vec<_>>(),
            );
            for _ in 0..rng.u32(0..3000) {
                let at = rng.usize(..model.len());
                if model.len() > 1 {
                    remove(&mut tree, entry(model[at]));
                    model.remove(at);
                }
            }
            let expected: Vec<TreeEntry> = model.iter().map(|number| entry(*number)).collect();
            tree.start_image(round, id, ElementOrder::Score);
            let (mut blocks, mut is_done) = (CheckpointBlocks::default(), false);
            while !is_done {
                for _ in 0..rng.u32(0..400) {
                    let number = rng.u64(1..20_000);
                    match model.binary_search(&number) {
                        Ok(at) if rng.bool() => {
                            remove(&mut tree, entry(number));
                            model.remove(at);
                        }
                        Err(at) => {
                            insert(&mut tree, entry(number));
                            model.insert(at, number);
                        }
                        Ok(_) => {
                            tree.on_moved(
                                tree.find(TreeProbe { key: number, compare: &compare(number) }),
                                PoolOffset::from_raw(number),
                            );
                        }
                    }
                }
                if rng.u8(0..20) == 0 {
                    while tree.free(rng.usize(1..40)) > 0 {}
                    tree.write_image_slice(usize::MAX, &mut blocks);
                    break;
                }
                is_done = tree.write_image_slice(1, &mut blocks) == 0;
            }
            assert!(read(&mut blocks).as_ref() == Some(&expected), "round {round}");
        }
    }

    #[test]
    fn image_with_a_missing_leaf_is_rejected() {
        // Any missing leaf is detected. With all of them, the tree is restored.
        let entries: Vec<TreeEntry> =
            (1..200).map(|number| TreeEntry::new(number, PoolOffset::from_raw(number))).collect();
        let tree = RankTree::from_sorted(&entries);
        let mut images = Vec::new();
        let write = |image: &[u8]| -> Result<(), ()> {
            images.push(image.to_vec());
            Ok(())
        };
        tree.write_images(CollectionId::from_raw(7), ElementOrder::Position, write)
            .expect("it does not fail");
        for missing in 0..=images.len() {
            let mut all = HashMap::new();
            for (_, image) in images.iter().enumerate().filter(|(at, _)| *at != missing) {
                TreeImageLoader::add(&mut all, image).expect("an image");
            }
            let read = all.remove(&7).and_then(TreeImageLoader::into_entries);
            assert_eq!(
                read,
                (missing == images.len()).then(|| entries.clone()),
                "without {missing}"
            );
        }
    }
}
