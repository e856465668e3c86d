//! The elements of a large collection: a table over records that carry the collection's id, not its
//! key.
//!
//! ```text
//!  index entry ─▶ head record: key, id        Collections: id ─▶ Elements: Dash ─┐
//!                                                                                │ hash of id and field
//!                 element record: id, field, value ◀─────────────────────────────┘
//! ```
//!
//! The head says under which key the collection is, and nothing else: renaming rewrites the head,
//! deleting and expiry kill it, whatever the number of elements. The elements of an id whose head
//! is gone are dead; the background counts them so ([`crate::keyspace::flush`]). Elements carry no
//! database: a flush or a swap of databases is about heads. An id is never used again. A new
//! collection's head is written after its elements, so that after a crash there is all of it or
//! nothing; a change of several elements is a group.
//!
//! Elements of lists have places, and many of them may share a record ([`places`]).
//!
//! What always holds: the collections in the table are those of the heads in the index and of those
//! under way from another shard (`arrivals`).

use eagle_pmem::{
    CheckpointBlocks, CollectionId, Edit, Kind, Log, PoolOffset, Record, RecordParts,
    layout::record_bytes_max,
};

use std::{cmp::Ordering, collections::HashSet};

mod ahead;
pub(crate) mod places;

use super::{
    Form,
    by_id::ById,
    node,
    order::Order,
    tree::{Ranked, Spot, Tree},
};
use crate::{
    call::{DbId, Key, UnixMs},
    dash::{Cursor, Dash, Hashed, KeyHash, Located, Place, Word},
    keyspace::{Found, NewValue, flush::Dead, offset_of},
    persistence::checkpoint::{COLLECTIONS_FROM, Cut},
    shard::Shard,
};

/// How many records ahead of the one at hand are asked for where many are gone through, and how
/// many fields are looked up together.
pub(crate) const PREFETCHED: usize = 16;

/// How many records stand for all where their memory is asked for.
const SAMPLED: usize = 64;

/// The elements of one large collection.
pub(crate) struct Elements {
    id: CollectionId,
    /// Seed of the hashes of its elements: of the shard's and its id.
    seed: u64,
    dash: Dash,
    order: Order,
    /// The same elements in their order, if they have one; of a hash those that expire. While the
    /// log is replayed there is none.
    tree: Option<Box<Tree>>,
    /// Loose records at either end ([`super::node`]).
    loose: [u32; 2],
    /// Replay has found a limit, so that loose records may be dead.
    has_new_limit: bool,
}

impl Elements {
    fn new(id: CollectionId, seed: u64, order: Order) -> Self {
        // An odd multiplier: ids that follow each other have nothing in common.
        let seed = seed ^ id.raw().wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let tree = (order != Order::None).then(|| Box::new(Tree::new()));
        Self { id, seed, dash: Dash::new(), order, tree, loose: [0; 2], has_new_limit: false }
    }

    /// How many there are: of a list its items.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        match &self.tree {
            Some(tree) if self.order == Order::Place => tree.len(),
            _ => self.dash.len(),
        }
    }

    /// Memory of the table in bytes.
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.dash.bytes() + self.tree.as_ref().map_or(0, |tree| tree.bytes())
    }

    /// Table and seed, for replay.
    pub(crate) fn table(&mut self) -> (&mut Dash, u64) {
        (&mut self.dash, self.seed)
    }

    pub(crate) fn hashed(&self, field: &[u8]) -> Hashed {
        Hashed::of_element(KeyHash::of(self.seed, field))
    }

    fn find(&self, log: &Log, hashed: Hashed, field: &[u8]) -> Option<Place> {
        self.dash.find(hashed, |word| log.read(offset_of(word)).key() == field)
    }

    /// The record of a field.
    #[inline]
    pub(crate) fn get<'l>(&self, log: &'l Log, field: &[u8]) -> Option<Record<'l>> {
        let place = self.find(log, self.hashed(field), field)?;
        Some(log.read(offset_of(self.dash.word(place))))
    }

    /// The records of all elements, in no order that means anything.
    pub(crate) fn records<'s>(&'s self, log: &'s Log) -> impl Iterator<Item = Record<'s>> {
        self.records_with_offsets(log).map(|(_, record)| record)
    }

    fn records_with_offsets<'s>(
        &'s self,
        log: &'s Log,
    ) -> impl Iterator<Item = (PoolOffset, Record<'s>)> {
        let mut ahead = self.dash.iter().map(|(_, word)| offset_of(word));
        ahead.by_ref().take(PREFETCHED).for_each(|offset| log.prefetch(offset));
        self.dash.iter().map(move |(_, word)| {
            if let Some(offset) = ahead.next() {
                log.prefetch(offset);
            }
            (offset_of(word), log.read(offset_of(word)))
        })
    }

    /// The elements in their order.
    ///
    /// # Panics
    /// If they have none.
    #[inline]
    pub(crate) fn tree(&self) -> &Tree {
        self.tree.as_ref().expect("a type with an order")
    }

    /// The same, if they have an order.
    #[inline]
    pub(crate) fn ordered(&self) -> Option<&Tree> {
        self.tree.as_deref()
    }

    /// By which they are ordered.
    #[inline]
    pub(crate) fn order(&self) -> Order {
        self.order
    }

    /// From now on elements may be put that expire.
    pub(crate) fn begin_times(&mut self) {
        if self.order == Order::None {
            (self.order, self.tree) = (Order::Time, Some(Box::new(Tree::new())));
        }
    }

    /// Notes by which the elements are ordered, as the record of one says that replay has found.
    pub(crate) fn take_order(&mut self, element: Record<'_>) {
        if self.order == Order::None {
            self.order = Order::of_tag(element.tag()).unwrap_or(Order::None);
        }
    }

    /// Enters an element's record into the order.
    #[inline]
    fn enter(&mut self, log: &Log, offset: PoolOffset) {
        if let Some(tree) = &mut self.tree
            && let record = log.read(offset)
            && self.order.ranks(record)
        {
            let key = self.order.key(record.key(), record.value());
            let ranked = Ranked::new(key, offset);
            if self.order != Order::Place {
                return tree.insert(ranked, &compare(log, record.key()));
            }
            let weight = self.weight(log, record);
            self.note_loose(record.tag(), 1);
            let tree = self.tree.as_mut().expect("it is there");
            tree.insert(ranked.weighing(weight), &compare(log, record.key()));
        }
    }

    /// Takes an element's record out of the order. It must not have changed yet.
    #[inline]
    fn leave(&mut self, log: &Log, offset: PoolOffset) {
        if let Some(tree) = &mut self.tree
            && let record = log.read(offset)
            && self.order.ranks(record)
        {
            let key = self.order.key(record.key(), record.value());
            let left = tree.remove(Spot { key, compare: &compare(log, record.key()) });
            debug_assert_eq!(left.map(Ranked::offset), Some(offset));
            self.note_loose(record.tag(), -1);
        }
    }

    /// The record of an element that replay has entered and that has a place in the order.
    fn ranked_record(&self, log: &Log, hashed: Hashed, field: &[u8]) -> Option<PoolOffset> {
        let offset = offset_of(self.dash.word(self.find(log, hashed, field)?));
        let record = log.read(offset);
        (record.kind() == Kind::Element && self.order.ranks(record)).then_some(offset)
    }

    /// Lets replay enter a record. An order that the checkpoint had is kept up; any other is made
    /// in the end.
    pub(crate) fn replay(
        &mut self,
        log: &mut Log,
        record: PoolOffset,
        enter: impl FnOnce(&mut Self, &mut Log, Hashed),
    ) {
        let hashed = self.hashed(log.read(record).key());
        self.has_new_limit |= log.read(record).tag() == node::LIMIT && self.order == Order::Place;
        if self.tree.is_none() {
            return enter(self, log, hashed);
        }
        let before = self.ranked_record(log, hashed, log.read(record).key());
        enter(self, log, hashed);
        let after = self.ranked_record(log, hashed, log.read(record).key());
        if before != after {
            before.into_iter().for_each(|offset| self.leave(log, offset));
            after.into_iter().for_each(|offset| self.enter(log, offset));
        }
        self.weigh_node_of(log, record);
    }

    /// Makes the order of all elements, as it is after a replay, unless the checkpoint had it.
    /// Where that has found none of them, the first says which.
    fn make_order(&mut self, log: &Log) {
        let is_whole = |tree: &Tree| match self.order {
            // Marks and limits have no place.
            Order::Place | Order::Time => true,
            _ => tree.len() == self.dash.len(),
        };
        if self.ordered().is_some_and(is_whole) {
            return self.count_loose(log);
        }
        let first = self.dash.iter().next().map(|(_, word)| log.read(offset_of(word)));
        first.into_iter().for_each(|element| self.take_order(element));
        if self.order == Order::None {
            return;
        }
        let mut entries: Vec<Ranked> = self
            .records_with_offsets(log)
            .filter(|(_, record)| self.order.ranks(*record))
            .map(|(offset, record)| {
                let ranked = Ranked::new(self.order.key(record.key(), record.value()), offset);
                if record.tag() == node::NODE {
                    ranked.weighing(self.weight(log, record))
                } else {
                    ranked
                }
            })
            .collect();
        let item = |entry: &Ranked| log.read(entry.offset()).key();
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key).then_with(|| item(a).cmp(item(b))));
        self.tree = Some(Box::new(Tree::of_sorted(&entries)));
        self.count_loose(log);
    }

    /// The record of some element, each about as likely as any other.
    ///
    /// # Panics
    /// If there is none.
    pub(crate) fn random<'l>(&self, log: &'l Log, rng: &mut fastrand::Rng) -> Record<'l> {
        let place = self.dash.random(rng).expect("a collection has elements");
        log.read(offset_of(self.dash.word(place)))
    }

    /// Goes on with a scan: hands out the records of one bucket and returns where to go on.
    pub(crate) fn scan<'l>(
        &self,
        log: &'l Log,
        cursor: Cursor,
        mut emit: impl FnMut(Record<'l>),
    ) -> Cursor {
        self.dash.scan(cursor, |word, _| emit(log.read(offset_of(word))))
    }

    /// Goes on with a scan for a slice: adds the records of buckets to `slice` until that has
    /// `elements` or `bytes` or more. Returns where to go on, and what a copy of the records takes
    /// in the log at most, in bytes.
    pub(crate) fn slice(
        &self,
        log: &Log,
        mut cursor: Cursor,
        (elements, bytes): (usize, usize),
        slice: &mut Vec<PoolOffset>,
    ) -> (Cursor, usize) {
        let mut copy_bytes = 0;
        while slice.len() < elements && copy_bytes < bytes {
            let first = slice.len();
            cursor = self.dash.scan(cursor, |word, _| {
                log.prefetch(offset_of(word));
                slice.push(offset_of(word));
            });
            let records = slice[first..].iter().map(|offset| log.read(*offset));
            copy_bytes += records
                .map(|record| element_bytes_max(record.key(), record.value()))
                .sum::<usize>();
            if cursor == Cursor::START {
                break;
            }
        }
        (cursor, copy_bytes)
    }

    /// Memory of table and records in bytes, judged by some of the records.
    pub(crate) fn memory_usage(&self, log: &Log) -> usize {
        let (mut sampled, mut bytes) = (0, 0);
        for record in self.records(log).take(SAMPLED) {
            (sampled, bytes) = (sampled + 1, bytes + record.bytes_on_medium());
        }
        self.bytes() + bytes * self.dash.len() / sampled.max(1)
    }

    /// Sets a field to a value. Room for the record must have been made. Returns whether the field
    /// is new.
    pub(crate) fn put(&mut self, log: &mut Log, field: &[u8], value: &[u8]) -> bool {
        self.put_stored(log, field, self.order.stored(value))
    }

    /// The same for a record with this tag and value.
    pub(crate) fn put_stored(
        &mut self,
        log: &mut Log,
        field: &[u8],
        (tag, value): (u8, &[u8]),
    ) -> bool {
        let hashed = self.hashed(field);
        let Some(place) = self.find(log, hashed, field) else {
            self.append(log, hashed, field, (tag, value));
            return true;
        };
        let value: &[&[u8]] = &[value];
        let parts = self.parts(tag, field, value);
        let word = self.dash.word(place);
        self.leave(log, offset_of(word));
        let offset = if log.overwrite(offset_of(word), &parts) {
            offset_of(word)
        } else {
            let offset = log.append(&parts);
            log.kill(offset_of(word));
            self.dash.set(place, word.with_offset(offset.raw()));
            offset
        };
        self.enter(log, offset);
        false
    }

    /// As [`Elements::put`], but a field that is there stays as it is.
    pub(crate) fn add(&mut self, log: &mut Log, field: &[u8], value: &[u8]) -> bool {
        let hashed = self.hashed(field);
        let is_new = self.find(log, hashed, field).is_none();
        if is_new {
            self.append(log, hashed, field, self.order.stored(value));
        }
        is_new
    }

    fn append(&mut self, log: &mut Log, hashed: Hashed, field: &[u8], (tag, value): (u8, &[u8])) {
        let value: &[&[u8]] = &[value];
        let offset = log.append(&self.parts(tag, field, value));
        self.insert(log, hashed, offset);
        self.enter(log, offset);
    }

    fn parts<'p>(&self, tag: u8, field: &'p [u8], value: &'p [&'p [u8]]) -> RecordParts<'p> {
        RecordParts { id: Some(self.id), tag, ..RecordParts::new(Kind::Element, field, value) }
    }

    /// Adds copies of elements of another collection, but of those whose fields are here already.
    /// Room for them must have been made.
    pub(crate) fn add_copies(&mut self, log: &mut Log, sources: &[PoolOffset]) {
        for batch in sources.chunks(PREFETCHED) {
            for source in batch {
                self.locate(log.read(*source));
            }
            for source in batch {
                let field = log.read(*source).key();
                let hashed = self.hashed(field);
                if self.find(log, hashed, field).is_none() {
                    let offset =
                        log.append_copy(*source, &Edit { id: Some(self.id), ..Edit::default() });
                    self.insert(log, hashed, offset);
                    self.enter(log, offset);
                    self.weigh_node_of(log, offset);
                }
            }
        }
    }

    fn insert(&mut self, log: &Log, hashed: Hashed, offset: PoolOffset) {
        let seed = self.seed;
        let rehash = |word| KeyHash::of(seed, log.read(offset_of(word)).key());
        self.dash.insert(hashed, Word::new(offset.raw(), 0), rehash);
    }

    fn reload(&mut self, log: &Log) {
        let before = self.dash.clear();
        for (_, word) in before.iter() {
            let element = log.read(offset_of(word));
            assert_eq!(element.id(), Some(self.id), "an element is of its collection");
            self.insert(log, self.hashed(element.key()), offset_of(word));
        }
        self.tree = None;
        self.make_order(log);
    }

    /// Takes an element out, and returns its record, which is still to die.
    fn forget(&mut self, log: &Log, field: &[u8]) -> Option<PoolOffset> {
        let hashed = self.hashed(field);
        let place = self.find(log, hashed, field)?;
        self.leave(log, offset_of(self.dash.word(place)));
        Some(offset_of(self.dash.remove(place, hashed)))
    }

    /// Takes a field out, with a tombstone where the log is replayed; room for that must have been
    /// made. Returns whether it was there.
    pub(crate) fn remove(&mut self, log: &mut Log, field: &[u8]) -> bool {
        let removed = self.forget(log, field);
        removed.into_iter().for_each(|offset| log.delete(offset));
        removed.is_some()
    }

    /// Where the entry of an element's record would be.
    pub(crate) fn locate(&self, element: Record<'_>) -> Located {
        self.dash.locate(self.hashed(element.key()))
    }

    /// Asks for the entry of what was located.
    pub(crate) fn prefetch_words(&self, at: Located) {
        self.dash.prefetch_words(at);
    }

    /// The entry that points at `offset`.
    pub(crate) fn place_of(&self, at: Located, offset: PoolOffset) -> Option<Place> {
        self.dash.find_at(at, |word| word.offset() == offset.raw())
    }

    /// The element at a place lies elsewhere now.
    pub(crate) fn moved(&mut self, log: &Log, place: Place, offset: PoolOffset) {
        let word = self.dash.word(place);
        self.dash.set(place, word.with_offset(offset.raw()));
        if let Some(tree) = &mut self.tree
            && let record = log.read(offset)
            && self.order.ranks(record)
        {
            let key = self.order.key(record.key(), record.value());
            tree.moved(Spot { key, compare: &compare(log, record.key()) }, offset);
        }
    }
}

/// How the item of another record stands to this one.
fn compare<'l>(log: &'l Log, item: &'l [u8]) -> impl Fn(PoolOffset) -> Ordering + 'l {
    move |other| log.read(other).key().cmp(item)
}

/// The large collections of a shard by their ids.
#[derive(Default)]
pub(crate) struct Collections {
    by_id: ById<Box<Elements>>,
    /// Memory of their tables in bytes.
    elements_bytes: usize,
    /// The checkpoint under way.
    cut: Option<Cut>,
}

impl Collections {
    /// A checkpoint begins: from now on each collection that there is is written into it as it is
    /// now, when its turn comes ([`Collections::image_slice`]) or before it changes. Returns all of
    /// them.
    pub(crate) fn begin_image(&mut self, cut: Cut) -> Vec<CollectionId> {
        self.cut = Some(cut);
        self.by_id.keys().copied().collect()
    }

    /// Writes up to `segments` of a collection's table. As [`Dash::image_slice`]; one that is not
    /// there any more has nothing to write.
    pub(crate) fn image_slice(
        &mut self,
        id: CollectionId,
        segments: usize,
        to: &mut CheckpointBlocks,
    ) -> usize {
        self.by_id.get_mut(&id).map_or(0, |elements| {
            begin_image_of(self.cut, elements);
            let done = elements.dash.image_slice(segments, to);
            let order = elements.tree.as_mut().filter(|_| done < segments);
            done + order.map_or(0, |tree| tree.image_slice(segments - done, to))
        })
    }

    /// The checkpoint has all that it wants.
    pub(crate) fn end_image(&mut self) {
        self.cut = None;
    }

    /// The checkpoint is given up.
    pub(crate) fn give_up_image(&mut self) {
        self.cut = None;
        for elements in self.by_id.values_mut() {
            elements.dash.end_image();
            elements.tree.iter_mut().for_each(|tree| tree.end_image());
        }
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Memory of all tables in bytes. O(1).
    pub(crate) fn bytes(&self) -> usize {
        self.elements_bytes
            + self.by_id.capacity() * (size_of::<(CollectionId, Box<Elements>)>() + 1)
    }

    /// The elements of a collection that is there.
    #[inline]
    pub(crate) fn get(&self, id: CollectionId) -> &Elements {
        &self.by_id[&id]
    }

    /// The elements of a collection, if it is there.
    pub(crate) fn find(&self, id: CollectionId) -> Option<&Elements> {
        self.by_id.get(&id).map(|elements| &**elements)
    }

    /// Adds a collection without elements, under an id that was never used before.
    pub(crate) fn add(&mut self, id: CollectionId, seed: u64, order: Order) {
        let elements = Elements::new(id, seed, order);
        self.elements_bytes += elements.bytes();
        let before = self.by_id.insert(id, Box::new(elements));
        assert!(before.is_none(), "an id is used once");
    }

    /// Lets `change` change a collection that is there.
    #[inline]
    pub(crate) fn change<T>(
        &mut self,
        id: CollectionId,
        change: impl FnOnce(&mut Elements) -> T,
    ) -> T {
        let elements = self.by_id.get_mut(&id).expect("a head has its collection");
        begin_image_of(self.cut, elements);
        let before = elements.bytes();
        let result = change(elements);
        self.elements_bytes = self.elements_bytes + elements.bytes() - before;
        result
    }

    /// Lets `change` change a collection, which is added without elements if it is not there.
    pub(crate) fn change_or_add(
        &mut self,
        id: CollectionId,
        seed: u64,
        change: impl FnOnce(&mut Elements),
    ) {
        if self.find(id).is_none() {
            self.add(id, seed, Order::None);
        }
        self.change(id, change);
    }

    /// Forgets the loose records that replay has found and that are dead.
    pub(crate) fn drop_dead_loose(&mut self, log: &mut Log) {
        for elements in self.by_id.values_mut().filter(|elements| elements.has_new_limit) {
            let before = elements.bytes();
            elements.drop_dead_loose(log);
            self.elements_bytes = self.elements_bytes + elements.bytes() - before;
        }
    }

    /// Makes the orders of all collections, as they are after a replay.
    pub(crate) fn make_orders(&mut self, log: &Log) {
        for elements in self.by_id.values_mut() {
            let before = elements.bytes();
            elements.make_order(log);
            self.elements_bytes = self.elements_bytes + elements.bytes() - before;
        }
    }

    /// Makes the order of one collection, for a reader of a snapshot; then
    /// [`Collections::drop_order`].
    pub(crate) fn make_order(&mut self, log: &Log, id: CollectionId) {
        if let Some(elements) = self.by_id.get_mut(&id) {
            elements.make_order(log);
        }
    }

    /// Frees the memory of an order.
    pub(crate) fn drop_order(&mut self, id: CollectionId) {
        if let Some(elements) = self.by_id.get_mut(&id) {
            elements.tree = None;
        }
    }

    /// The tables of all collections.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (CollectionId, &Dash)> {
        self.by_id.iter().map(|(id, elements)| (*id, &elements.dash))
    }

    /// The orders of all collections that have one.
    pub(crate) fn trees(&self) -> impl Iterator<Item = (CollectionId, Order, &Tree)> {
        self.by_id
            .iter()
            .filter_map(|(id, elements)| Some((*id, elements.order, elements.ordered()?)))
    }

    /// Gives a collection its order, as it was made of images: replay keeps it up.
    pub(crate) fn restore_order(&mut self, id: CollectionId, order: Order, entries: &[Ranked]) {
        if self.by_id.contains_key(&id) {
            self.change(id, |elements| {
                (elements.order, elements.tree) = (order, Some(Box::new(Tree::of_sorted(entries))));
            });
        }
    }

    /// Adds a collection with a table that was made of images.
    pub(crate) fn restore(&mut self, id: CollectionId, seed: u64, dash: Dash) {
        self.change_or_add(id, seed, |elements| elements.dash = dash);
    }

    /// Forgets the collections that are not to be kept; what is returned are their elements.
    pub(crate) fn retain(&mut self, keep: impl Fn(CollectionId) -> bool) -> Vec<Dead> {
        let gone: Vec<CollectionId> = self.by_id.keys().copied().filter(|id| !keep(*id)).collect();
        gone.into_iter().flat_map(|id| self.remove(id)).collect()
    }

    /// Forgets a collection; what is returned are its elements, which are to be counted as dead.
    pub(crate) fn remove(&mut self, id: CollectionId) -> impl Iterator<Item = Dead> + use<> {
        let mut elements = self.by_id.remove(&id).expect("a head has its collection");
        begin_image_of(self.cut, &mut elements);
        self.elements_bytes -= elements.bytes();
        let tree = elements.tree.take().map(Dead::Order);
        tree.into_iter().chain([Dead::Table(elements.dash.into_remains())])
    }

    /// Builds each table anew from the records that it points at.
    pub(crate) fn reload(&mut self, log: &Log) {
        let ids: Vec<CollectionId> = self.by_id.keys().copied().collect();
        for id in ids {
            self.change(id, |elements| elements.reload(log));
        }
    }

    /// Forgets all collections; nothing of them is alive.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The records of all elements of all collections, each checked to be found by its field: for
    /// tests and the scrub.
    pub(crate) fn offsets(&self, log: &Log) -> Vec<PoolOffset> {
        let mut offsets = Vec::new();
        let mut bytes = 0;
        for (id, elements) in &self.by_id {
            bytes += elements.bytes();
            let mut ranked = 0;
            for (place, word) in elements.dash.iter() {
                let record = log.read(offset_of(word));
                assert_eq!((record.kind(), record.id()), (Kind::Element, Some(*id)));
                let is_beside = matches!(record.tag(), node::MARK | node::LIMIT)
                    || record.tag() == Order::None.tag();
                assert!(elements.order.ranks(record) || is_beside, "a tag of another order");
                ranked += usize::from(elements.order.ranks(record));
                assert_eq!(
                    elements.find(log, elements.hashed(record.key()), record.key()),
                    Some(place)
                );
                offsets.push(offset_of(word));
            }
            if let Some(tree) = &elements.tree {
                let entry = |ranked: Ranked| (ranked.key, log.read(ranked.offset()).key());
                assert!(tree.from(0).map(entry).is_sorted(), "elements are in order");
                assert!(tree.from(0).all(
                    |ranked| ranked.weight() == elements.weight(log, log.read(ranked.offset()))
                ));
                assert!(tree.from(0).count() == ranked && elements.are_loose_at_ends(log));
                assert!(
                    ranked == elements.len()
                        || matches!(elements.order, Order::Time | Order::Place)
                );
                let in_table: HashSet<u64> =
                    elements.dash.iter().map(|(_, word)| word.offset()).collect();
                assert!(tree.from(0).all(|ranked| in_table.contains(&ranked.offset().raw())));
            }
        }
        assert_eq!(bytes, self.elements_bytes, "memory of collections is counted");
        offsets
    }
}

/// Begins to write a collection into the checkpoint under way, unless that was done or it was not
/// there at the cut.
#[inline]
fn begin_image_of(cut: Option<Cut>, elements: &mut Elements) {
    if let Some(cut) = cut
        && elements.id.raw() <= cut.ids
        && elements.dash.imaged_for() != cut.number
    {
        elements.dash.begin_image(cut.number, COLLECTIONS_FROM + elements.id.raw());
        if let Some(tree) = &mut elements.tree {
            tree.begin_image(cut.number, elements.id, elements.order);
        }
    }
}

impl Shard {
    /// A new collection without elements, and without a head.
    pub(crate) fn new_collection(&mut self, order: Order) -> CollectionId {
        let id = self.new_id();
        self.collections.add(id, self.config.seed, order);
        id
    }

    /// Puts the head of a collection whose elements are written under a key, in place of `old`.
    /// Room for it must have been made.
    pub(crate) fn put_collection_head(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        form: Form,
        id: CollectionId,
        expiry: Option<UnixMs>,
    ) {
        let head = NewValue {
            form,
            kind: Kind::Head,
            tag: form.collection_tag(),
            expiry,
            id: Some(id),
            value: &[],
        };
        let offset = self.log.append(&self.parts(db, key, head));
        self.point(db, key, old, offset, form, expiry);
    }

    /// The elements of the collection are dead; the background will count them so.
    pub(crate) fn drop_elements(&mut self, id: CollectionId) {
        self.collections.remove(id).for_each(|dead| self.flushed.push(dead));
    }
}

/// What an element takes in the log at most, in bytes.
#[inline]
pub(crate) fn element_bytes_max(field: &[u8], value: &[u8]) -> usize {
    record_bytes_max(field.len(), value.len())
}
