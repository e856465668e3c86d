//! `GROUPBY`: a hash table of groups, each with the states of its *reducers* (the `REDUCE`
//! functions, such as `SUM`). Groups stay in the order of their first rows.
//!
//! A row whose key is a list joins one group for each element. With several lists, it joins one for
//! each combination.

use ahash::AHashMap;
use smallvec::SmallVec;

use super::{
    reducer::{GroupReducer, ReducerState},
    row::{ALLOCATION_OVERHEAD, ResultRow},
    row_value::RowValue,
};
use crate::search::{
    error::ExecutionError,
    exec::encoding::{WireReader, WireWriter},
};

/// The maximum number of groups that the combinations of a row's lists may add.
const COMBINATIONS_MAX: usize = 1 << 16;

/// The values of a numeric field by doc ID (a document's number in its index). NaN, or the end of
/// the slice, means none.
pub(super) type NumberColumn<'a> = &'a [f64];

/// The groups of one `GROUPBY`.
#[derive(Debug)]
pub(super) struct GroupTable {
    /// The names of the row values that form the key of a group.
    pub(super) by: Vec<Vec<u8>>,
    pub(super) reducers: Vec<GroupReducer>,
    /// The number of each group, by its encoded key values.
    numbers: AHashMap<Box<[u8]>, usize>,
    /// The same by the bits of the key, for [`Self::add_columns`].
    numbers_by_bits: AHashMap<u64, usize>,
    /// The states of the first group's reducers, then those of the second, and so on.
    states: Vec<ReducerState>,
    /// The key that is being looked up.
    key: WireWriter,
    rng: fastrand::Rng,
    /// The approximate memory of the groups.
    pub(super) bytes: usize,
    /// The number of times that a row has joined a group.
    pub(super) updates: usize,
}

/// Adds the elements of nested lists, or the value itself. An empty list counts as null.
fn flatten<'v>(value: &'v RowValue, elements: &mut Vec<&'v RowValue>) {
    match value {
        RowValue::List(items) if items.is_empty() => elements.push(&RowValue::Null),
        RowValue::List(items) => items.iter().for_each(|item| flatten(item, elements)),
        _ => elements.push(value),
    }
}

impl GroupTable {
    /// An empty table. The seed is for `RANDOM_SAMPLE`.
    pub(super) fn new(by: &[Vec<u8>], reducers: &[GroupReducer], seed: u64) -> Self {
        Self {
            by: by.to_vec(),
            reducers: reducers.to_vec(),
            numbers: AHashMap::new(),
            numbers_by_bits: AHashMap::new(),
            states: Vec::new(),
            key: WireWriter::default(),
            rng: fastrand::Rng::with_seed(seed),
            bytes: 0,
            updates: 0,
        }
    }

    /// The number of groups.
    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// The number of the group with the current key, which is created if it is new.
    fn find_or_insert(&mut self) -> usize {
        if let Some(number) = self.numbers.get(&self.key.0[..]) {
            return *number;
        }
        let number = self.len();
        self.numbers.insert(self.key.0[..].into(), number);
        self.states.extend(self.reducers.iter().map(GroupReducer::initial_state));
        // The hash table and the list of states may be half empty.
        let fixed =
            size_of::<(Box<[u8]>, usize)>() + self.reducers.len() * size_of::<ReducerState>();
        self.bytes += self.key.0.len() + ALLOCATION_OVERHEAD + 2 * fixed;
        number
    }

    /// Adds a row to the group with the current key.
    fn update_group(&mut self, row: &ResultRow) {
        let first = self.find_or_insert() * self.reducers.len();
        for (reducer, state) in self.reducers.iter().zip(&mut self.states[first..]) {
            self.bytes -= state.bytes();
            reducer.add(state, row, &mut self.rng);
            self.bytes += state.bytes();
        }
        self.updates += 1;
    }

    /// Adds a row to its groups. Fails if they take more than `bytes_max` bytes.
    pub(super) fn add(&mut self, row: &ResultRow, bytes_max: usize) -> Result<(), ExecutionError> {
        let values: SmallVec<&RowValue, 4> = self.by.iter().map(|name| row.value(name)).collect();
        if values.iter().any(|value| matches!(value, RowValue::List(_))) {
            return self.add_combinations(&values, row, bytes_max);
        }
        self.key.0.clear();
        values.iter().for_each(|value| value.write_key(&mut self.key));
        self.update_group(row);
        Ok(())
    }

    fn add_combinations(
        &mut self,
        values: &[&RowValue],
        row: &ResultRow,
        bytes_max: usize,
    ) -> Result<(), ExecutionError> {
        let mut lists = vec![Vec::new(); values.len()];
        values.iter().zip(&mut lists).for_each(|(value, list)| flatten(value, list));
        let combinations = lists.iter().map(Vec::len).fold(1, usize::saturating_mul);
        if combinations > COMBINATIONS_MAX && lists.iter().all(|list| list.len() < combinations) {
            return Err(ExecutionError::TooManyCombinations { max: COMBINATIONS_MAX });
        }
        for combination in 0..combinations {
            self.key.0.clear();
            let mut stride = combinations;
            for list in &lists {
                stride /= list.len();
                list[combination / stride % list.len()].write_key(&mut self.key);
            }
            self.update_group(row);
            if self.bytes > bytes_max {
                return Err(ExecutionError::OutOfMemory);
            }
        }
        Ok(())
    }

    /// Adds documents without building their rows. There is at most one key, and each reducer
    /// [takes numbers](GroupReducer::takes_numbers) from its column in `inputs`.
    pub(super) fn add_columns(
        &mut self,
        documents: &[u32],
        key: Option<NumberColumn<'_>>,
        inputs: &[NumberColumn<'_>],
    ) {
        let read = |column: NumberColumn<'_>, document: u32| {
            column.get(document as usize).copied().unwrap_or(f64::NAN)
        };
        let mut groups: SmallVec<usize, 256> = SmallVec::new();
        if let Some(column) = key {
            groups.extend(documents.iter().map(|at| self.group_of_number(read(column, *at))));
        } else if !documents.is_empty() {
            self.key.0.clear();
            groups.resize(documents.len(), self.find_or_insert());
        }
        let stride = self.reducers.len();
        for (at, column) in inputs.iter().enumerate() {
            for (document, group) in documents.iter().zip(&groups) {
                let state = &mut self.states[group * stride + at];
                self.bytes += state.add_column_value(read(column, *document));
            }
        }
    }

    #[inline]
    fn group_of_number(&mut self, number: f64) -> usize {
        match self.numbers_by_bits.get(&number.to_bits()) {
            Some(group) => *group,
            None => self.insert_number(number),
        }
    }

    fn insert_number(&mut self, number: f64) -> usize {
        self.key.0.clear();
        let value = if number.is_nan() { RowValue::Null } else { RowValue::Number(number) };
        value.write_key(&mut self.key);
        let group = self.find_or_insert();
        self.numbers_by_bits.insert(number.to_bits(), group);
        group
    }

    /// Empties the table. Returns the keys in order, and the states.
    fn take_groups(&mut self) -> (Vec<Box<[u8]>>, std::vec::IntoIter<ReducerState>) {
        let mut keys = vec![Box::default(); self.len()];
        for (key, number) in std::mem::take(&mut self.numbers) {
            keys[number] = key;
        }
        (self.numbers_by_bits, self.bytes) = (AHashMap::new(), 0);
        (keys, std::mem::take(&mut self.states).into_iter())
    }

    /// Takes a shard's groups, and writes them for [`Self::merge`] into the table for all shards.
    pub(super) fn write_partial(&mut self, wire: &mut WireWriter) {
        let (keys, mut states) = self.take_groups();
        wire.number(keys.len() as u64);
        for key in keys {
            wire.text(&key);
            states.by_ref().take(self.reducers.len()).for_each(|state| state.write(wire));
        }
    }

    /// Adds the groups of another table. `None` if they are malformed.
    pub(super) fn merge(&mut self, wire: &mut WireReader<'_>) -> Option<()> {
        for _ in 0..wire.number()? {
            self.key.0.clear();
            self.key.0.extend_from_slice(wire.text()?);
            let first = self.find_or_insert() * self.reducers.len();
            for (reducer, state) in self.reducers.iter().zip(&mut self.states[first..]) {
                self.bytes -= state.bytes();
                let merged = reducer.merge(state, wire);
                self.bytes += state.bytes();
                merged?;
            }
        }
        Some(())
    }

    /// Takes the groups as rows.
    pub(super) fn finish(&mut self) -> impl ExactSizeIterator<Item = ResultRow> + use<> {
        let (keys, mut states) = self.take_groups();
        let (by, reducers) = (std::mem::take(&mut self.by), std::mem::take(&mut self.reducers));
        keys.into_iter().map(move |key| {
            let mut key = WireReader(&key);
            let mut row = Vec::with_capacity(by.len() + reducers.len());
            row.extend(by.iter().map(|name| (name.clone(), key.value().unwrap_or_default())));
            for (reducer, state) in reducers.iter().zip(&mut states) {
                row.push((reducer.name.clone(), reducer.finish(state)));
            }
            ResultRow(row)
        })
    }
}
