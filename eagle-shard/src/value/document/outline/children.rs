//! The children of one large array or object: how many tokens each has, and where it starts.
//!
//! A JSON document is a flat sequence of *tokens*: keys, scalars, and the starts and ends of
//! containers. This index of a container is its *outline*.
//!
//! Each child has a *slot*. A removed child leaves an empty slot, so that later slots keep their
//! numbers. A Fenwick tree over the slots has the prefix sums of children and of tokens, so a child
//! is found by its index or by a token in logarithmic time.

use std::ops::Range;

use ahash::AHashMap;

/// Empty slots are dropped once there are this many more of them than children.
const EMPTY_SLOTS_MAX: usize = 64;

/// An array element, or an object member with its key.
#[derive(Debug)]
pub(super) struct ChildOutline {
    /// The number of its tokens, including the key.
    pub(super) tokens: u32,
    /// The hash of its key. Unused in an array.
    pub(super) key_hash: u64,
    /// The outline of its value, if that is a large container.
    pub(super) nested: Option<Box<ContainerOutline>>,
}

/// Totals over a range of slots.
#[derive(Clone, Copy, Debug, Default)]
struct SlotTotals {
    children: u32,
    tokens: u32,
}

/// The children of a large container. See the [module](self).
#[derive(Debug, Default)]
pub(super) struct ContainerOutline {
    pub(super) is_object: bool,
    /// The tokens of each slot's child. 0 if the slot is empty.
    slot_tokens: Vec<u32>,
    /// Entry `n - 1` has the totals of the slots `n - n.isolate_lowest_one()..n`.
    fenwick: Vec<SlotTotals>,
    totals: SlotTotals,
    /// In an object, the key hash of each slot, and the reverse.
    key_hashes: Vec<u64>,
    slots_by_key: AHashMap<u64, u32>,
    /// Two keys had the same hash, so `slots_by_key` is incomplete.
    has_collision: bool,
    /// The outlines of the children that are large containers, by slot.
    nested: AHashMap<u32, Box<ContainerOutline>>,
    nested_bytes: usize,
}

/// The result of looking up a key's hash.
pub(super) enum KeyLookup {
    /// Only this slot can have the key.
    Candidate(usize),
    Absent,
    /// The object has to be scanned.
    Unknown,
}

impl ContainerOutline {
    pub(super) fn new(is_object: bool, children: impl IntoIterator<Item = ChildOutline>) -> Self {
        let mut outline = Self { is_object, ..Self::default() };
        children.into_iter().for_each(|child| outline.push(child));
        outline
    }

    /// The number of children.
    pub(super) const fn len(&self) -> usize {
        self.totals.children as usize
    }

    /// The number of tokens between the container's first and last.
    pub(super) const fn inner_tokens(&self) -> usize {
        self.totals.tokens as usize
    }

    /// The memory that it and its nested outlines use.
    pub(super) fn bytes(&self) -> usize {
        // An entry of either map takes 16 bytes and a control byte.
        let map_bytes = 17 * (self.slots_by_key.capacity() + self.nested.capacity());
        size_of::<Self>()
            + size_of::<u32>() * self.slot_tokens.capacity()
            + size_of::<SlotTotals>() * self.fenwick.capacity()
            + size_of::<u64>() * self.key_hashes.capacity()
            + map_bytes
            + self.nested_bytes
    }

    /// The tokens of a slot's child, counted from the first child's first token.
    pub(super) fn token_range(&self, slot: usize) -> Range<usize> {
        let start = self.totals_before(slot).tokens as usize;
        start..start + self.slot_tokens[slot] as usize
    }

    /// The index of a slot's child.
    pub(super) fn index_of(&self, slot: usize) -> usize {
        self.totals_before(slot).children as usize
    }

    /// The slot of the child with this index, which must exist.
    pub(super) fn slot_at_index(&self, index: usize) -> usize {
        self.search(index, |totals| totals.children)
    }

    /// The slot of the child with this token, counted as in [`Self::token_range`].
    pub(super) fn slot_at_token(&self, token: usize) -> Option<usize> {
        (token < self.inner_tokens()).then(|| self.search(token, |totals| totals.tokens))
    }

    pub(super) fn find_key(&self, key_hash: u64) -> KeyLookup {
        match self.slots_by_key.get(&key_hash) {
            _ if self.has_collision => KeyLookup::Unknown,
            Some(slot) => KeyLookup::Candidate(*slot as usize),
            None => KeyLookup::Absent,
        }
    }

    /// The outline of a slot's value, if that is a large container.
    pub(super) fn nested(&self, slot: usize) -> Option<&Self> {
        self.nested.get(&(slot as u32)).map(|nested| &**nested)
    }

    /// Changes the outline of a slot's value, which must have one.
    pub(super) fn change_nested<T>(
        &mut self,
        slot: usize,
        change: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let nested = self.nested.get_mut(&(slot as u32)).expect("the value has an outline");
        let (bytes, tokens) = (nested.bytes(), nested.totals.tokens);
        let result = change(nested);
        self.nested_bytes = self.nested_bytes - bytes + nested.bytes();
        let tokens = self.slot_tokens[slot] - tokens + nested.totals.tokens;
        self.set_tokens(slot, tokens);
        result
    }

    /// Appends a child.
    pub(super) fn push(&mut self, child: ChildOutline) {
        let slot = self.slot_tokens.len();
        // The new entry also covers these earlier slots.
        let (mut covered, mut next) = (SlotTotals::default(), slot);
        while next > slot + 1 - (slot + 1).isolate_lowest_one() {
            covered.children += self.fenwick[next - 1].children;
            covered.tokens += self.fenwick[next - 1].tokens;
            next -= next.isolate_lowest_one();
        }
        self.fenwick.push(covered);
        self.slot_tokens.push(0);
        if self.is_object {
            self.key_hashes.push(0);
        }
        self.fill(slot, child);
    }

    /// Replaces the children with these indices. That takes logarithmic time for each, unless
    /// children are added before others.
    pub(super) fn replace(&mut self, indices: Range<usize>, children: Vec<ChildOutline>) {
        if children.len() > indices.len() && indices.end < self.len() {
            let mut all = self.take_all();
            all.splice(indices, children);
            *self = Self::new(self.is_object, all);
            return;
        }
        let slots: Vec<usize> = indices.map(|index| self.slot_at_index(index)).collect();
        for slot in &slots {
            self.take(*slot);
        }
        let mut slots = slots.into_iter();
        for child in children {
            match slots.next() {
                Some(slot) => self.fill(slot, child),
                None => self.push(child),
            }
        }
        if self.slot_tokens.len() > 2 * self.len() + EMPTY_SLOTS_MAX {
            *self = Self::new(self.is_object, self.take_all());
        }
    }

    /// Puts a child into an empty slot.
    fn fill(&mut self, slot: usize, child: ChildOutline) {
        self.set_tokens(slot, child.tokens);
        if self.is_object {
            self.key_hashes[slot] = child.key_hash;
            self.has_collision |= self.slots_by_key.insert(child.key_hash, slot as u32).is_some();
        }
        if let Some(nested) = child.nested {
            self.nested_bytes += nested.bytes();
            self.nested.insert(slot as u32, nested);
        }
    }

    /// Empties a slot.
    fn take(&mut self, slot: usize) {
        self.set_tokens(slot, 0);
        if self.is_object {
            self.slots_by_key.remove(&self.key_hashes[slot]);
        }
        self.nested_bytes -= self.nested.remove(&(slot as u32)).map_or(0, |nested| nested.bytes());
    }

    /// Moves all children out. The outline has to be replaced afterwards.
    fn take_all(&mut self) -> Vec<ChildOutline> {
        let filled = self.slot_tokens.iter().enumerate().filter(|(_, tokens)| **tokens > 0);
        let child = |(slot, tokens): (usize, &u32)| ChildOutline {
            tokens: *tokens,
            key_hash: self.key_hashes.get(slot).copied().unwrap_or(0),
            nested: self.nested.remove(&(slot as u32)),
        };
        filled.map(child).collect()
    }

    fn set_tokens(&mut self, slot: usize, tokens: u32) {
        let before = std::mem::replace(&mut self.slot_tokens[slot], tokens);
        let update = |totals: &mut SlotTotals| {
            totals.children = totals.children - u32::from(before > 0) + u32::from(tokens > 0);
            totals.tokens = totals.tokens - before + tokens;
        };
        update(&mut self.totals);
        let mut next = slot + 1;
        while let Some(totals) = self.fenwick.get_mut(next - 1) {
            update(totals);
            next += next.isolate_lowest_one();
        }
    }

    fn totals_before(&self, mut slot: usize) -> SlotTotals {
        let mut totals = SlotTotals::default();
        while slot > 0 {
            totals.children += self.fenwick[slot - 1].children;
            totals.tokens += self.fenwick[slot - 1].tokens;
            slot -= slot.isolate_lowest_one();
        }
        totals
    }

    /// The first slot with which a total exceeds `target`.
    fn search(&self, mut target: usize, total: impl Fn(&SlotTotals) -> u32) -> usize {
        let (mut slot, mut step) = (0, self.fenwick.len().next_power_of_two());
        while step > 0 {
            if let Some(covered) = self.fenwick.get(slot + step - 1).map(&total)
                && covered as usize <= target
            {
                (slot, target) = (slot + step, target - covered as usize);
            }
            step /= 2;
        }
        slot
    }
}
