//! `SORT`: sorts the elements of a list, a set or a sorted set, by their own values or by those of
//! other keys.
//!
//! `BY` and `GET` name other keys by a pattern, in which an element replaces the `*`. These keys
//! may be on any shard. The node (the server layer above the shards) then locks all shards, fetches
//! the elements and those keys ([`for_each_derived_key`]), and runs the command on the copies
//! ([`super::internal::sources`]). Replicas get the stored result in place of such a command
//! (`ReplEffect::VerbatimUnless`).
//!
//! Replies and errors match those of Redis in the C locale: strings are compared byte by byte.

use std::{
    cmp::Ordering,
    ops::{ControlFlow, Range},
};

use eagle_resp::{Args, number::parse_f64};

use super::{
    GENERIC_DEFAULTS, PREFETCH_BATCH,
    args::{self, OptionParser, is_keyword},
    for_each_key,
    internal::sources,
    prefetch_keys,
    set::distinct::ItemList,
};
use crate::{
    call::{Call, KeyRef, KeySource, STRING_TAG},
    dash::HashedKey,
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    offload::{ValueWork, estimate::all_entries},
    shard::Shard,
    slot::SlotId,
    spec::{
        AclCategories, CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{
        self, CollectionType, CollectionView,
        order::score_key,
        packed::{PackedItems, write_item},
    },
};

const DERIVED: KeySpec = KeySpec::after_option("", 2, KeyFlags::RO_ACCESS)
    .with_notes("The keys that BY and GET read depend on the elements, so no argument names them");
const COMPLEXITY: &str = "O(N*log(N)) for N elements, or O(M) for M results without sorting";

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "sort",
        work: WorkBound::Offload(estimate),
        repl_effect: ReplEffect::VerbatimUnless(&["BY", "GET"]),
        cluster_check: Some(cluster_error),
        syntax: "key [BY by-pattern:pattern] [LIMIT {limit: offset count}] [GET \
                 get-pattern:pattern]... [order: ASC | DESC] [ALPHA:sorting] [STORE destination]",
        arity: -2,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
        keys: &[
            KeySpec::one(1, KeyFlags::RO_ACCESS),
            DERIVED,
            KeySpec::after_option("STORE", 2, KeyFlags::OW_UPDATE)
                .with_notes("The destination follows STORE, which has no fixed position"),
        ],
        summary: "Orders a collection by its elements or by other keys, and returns or stores it.",
        since: "1.0.0",
        ..SORT_DEFAULTS
    },
    CommandSpec {
        name: "sort_ro",
        work: WorkBound::Offload(estimate),
        cluster_check: Some(cluster_error),
        syntax: "key [BY by-pattern:pattern] [LIMIT {limit: offset count}] [GET \
                 get-pattern:pattern]... [order: ASC | DESC] [ALPHA:sorting]",
        arity: -2,
        flags: CommandFlags::READONLY.union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS), DERIVED],
        summary: "Like SORT, but cannot store, so it also runs on replicas.",
        since: "7.0.0",
        ..SORT_DEFAULTS
    },
];

const SORT_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::SET
        .union(AclCategories::SORTEDSET)
        .union(AclCategories::LIST)
        .union(AclCategories::DANGEROUS),
    complexity: COMPLEXITY,
    route: CommandRoute::Keys(MultiKeyPlan::Fetch),
    value_reads: ValueReads::Planned(plan_elements),
    keyspace_planner: Some(plan_patterns),
    run: CommandRunner::Shard(sort),
    ..GENERIC_DEFAULTS
};

/// `#elements key option...`
///
/// Replies with the elements that a `SORT` with these arguments needs: a byte for their order, the
/// length of the whole value in 8 bytes, and length-prefixed items. Otherwise like `#fetch`.
pub static FETCH_SORT_ELEMENTS: CommandSpec = CommandSpec {
    name: "#elements",
    syntax: "key [option]...",
    arity: -2,
    value_reads: ValueReads::Planned(plan_elements),
    run: CommandRunner::Shard(fetch_elements),
    ..sources::FETCH_VALUE
};

/// `#values key field...`
///
/// Replies with the string under each key or, where a field is named, with that field of a hash.
/// Each is encoded as by `#fetch`.
pub static FETCH_SORT_VALUES: CommandSpec = CommandSpec {
    name: "#values",
    syntax: "{data: key field}...",
    arity: -3,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::rest(1, 2, KeyFlags::RO_ACCESS)],
    value_reads: ValueReads::Planned(plan_values),
    run: CommandRunner::Shard(values),
    ..GENERIC_DEFAULTS
};

/// The options of `SORT`.
#[derive(Debug, Default)]
struct SortOptions<'a> {
    by: Option<&'a [u8]>,
    /// `BY` has a pattern without `*`, so the elements keep their order.
    is_unsorted: bool,
    get: Vec<&'a [u8]>,
    limit: Option<(i64, i64)>,
    is_reversed: bool,
    is_alpha: bool,
    /// The argument index of the destination key.
    destination: Option<usize>,
    is_in_script: bool,
}

impl<'a> SortOptions<'a> {
    fn parse(args: Args<'a>, may_store: bool) -> Result<Self, Error> {
        let mut query = Self::default();
        let mut at = 2;
        while let Some(option) = args.get(at) {
            let mut values = OptionParser::new(args, at + 1);
            at += match option {
                option if is_keyword(option, "ASC") => {
                    query.is_reversed = false;
                    1
                }
                option if is_keyword(option, "DESC") => {
                    query.is_reversed = true;
                    1
                }
                option if is_keyword(option, "ALPHA") => {
                    query.is_alpha = true;
                    1
                }
                option if is_keyword(option, "LIMIT") => {
                    let (offset, count) = (values.value()?, values.value()?);
                    query.limit = Some((args::integer(offset)?, args::integer(count)?));
                    3
                }
                option if may_store && is_keyword(option, "STORE") => {
                    values.value()?;
                    query.destination = Some(at + 1);
                    2
                }
                option if is_keyword(option, "BY") => {
                    let pattern = values.value()?;
                    query.by = Some(pattern);
                    query.is_unsorted |= !pattern.contains(&b'*');
                    2
                }
                option if is_keyword(option, "GET") => {
                    query.get.push(values.value()?);
                    2
                }
                _ => return Err(Error::Syntax),
            };
        }
        Ok(query)
    }

    /// The pattern of the values that elements are sorted by.
    fn weights(&self) -> Option<&'a [u8]> {
        self.by.filter(|_| !self.is_unsorted)
    }

    /// The patterns that name a key for each element: that of the weights first.
    fn key_patterns(&self) -> Vec<KeyPattern<'a>> {
        self.weights().iter().chain(&self.get).copied().filter_map(KeyPattern::parse).collect()
    }

    /// The part of this many ordered elements that `LIMIT` selects.
    fn selection(&self, len: usize) -> Range<usize> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(offset).unwrap_or(0).min(len);
        start..start + usize::try_from(count).unwrap_or(usize::MAX).min(len - start)
    }

    /// Adapts the options to a source of this order and length, and returns the ranks to read:
    /// all if they are sorted, and otherwise those of the result.
    fn adapt_to_source(&mut self, order: SourceOrder, len: usize) -> Range<usize> {
        if self.is_unsorted && order == SourceOrder::Unordered {
            if self.destination.is_some() || self.is_in_script {
                // What is stored should not depend on the internal order of a set.
                (self.by, self.is_unsorted, self.is_alpha) = (None, false, true);
            } else {
                self.is_reversed = false;
            }
        }
        let Range { start, end } = if self.is_unsorted { self.selection(len) } else { 0..len };
        if self.is_reversed { len - end..len - start } else { start..end }
    }
}

/// A pattern that derives a key from an element.
#[derive(Clone, Copy, Debug)]
struct KeyPattern<'a> {
    prefix: &'a [u8],
    suffix: &'a [u8],
    /// The field of a hash; empty for a string.
    field: &'a [u8],
}

impl<'a> KeyPattern<'a> {
    /// `None` if the pattern has no `*`.
    fn parse(pattern: &'a [u8]) -> Option<Self> {
        let star = pattern.iter().position(|byte| *byte == b'*')?;
        let (prefix, rest) = (&pattern[..star], &pattern[star + 1..]);
        let arrow = rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len());
        let (suffix, field) = arrow.map_or((rest, &[][..]), |at| (&rest[..at], &rest[at + 2..]));
        Some(Self { prefix, suffix, field })
    }

    /// The key for an element, which overwrites `buffer`.
    fn key<'b>(&self, element: &[u8], buffer: &'b mut Vec<u8>) -> &'b [u8] {
        buffer.clear();
        for part in [self.prefix, element, self.suffix] {
            buffer.extend_from_slice(part);
        }
        buffer
    }
}

impl CommandSpec {
    /// The option with which a command reads keys that are not in its arguments.
    #[must_use]
    pub fn key_pattern_option(&self, args: Args<'_>) -> Option<&'static str> {
        let may = self.keys.iter().any(KeySpec::is_derived);
        if may { key_pattern_option(args) } else { None }
    }

    /// Whether the command may use keys that are not in its arguments.
    #[must_use]
    pub fn uses_any_key(&self, args: Args<'_>) -> bool {
        matches!(
            self.route,
            CommandRoute::Broadcast(_)
                | CommandRoute::Cursor
                | CommandRoute::Random
                | CommandRoute::Search(_)
        ) || self.key_pattern_option(args).is_some()
    }
}

/// The option, if any, that makes the command read keys that no argument names.
#[must_use]
pub fn key_pattern_option(args: Args<'_>) -> Option<&'static str> {
    let query = SortOptions::parse(args, true).ok()?;
    let by = query.by.filter(|by| by.contains(&b'*')).map(|_| "BY");
    by.or_else(|| query.get.iter().any(|pattern| *pattern != b"#").then_some("GET"))
}

/// In a cluster, derived keys must be in the slot of the sorted key.
fn cluster_error(args: Args<'_>) -> Option<&'static str> {
    const BY: &str = "ERR BY option of SORT denied in Cluster mode when keys formed by the pattern \
                      may be in different slots.";
    const GET: &str = "ERR GET option of SORT denied in Cluster mode when keys formed by the \
                       pattern may be in different slots.";
    let query = SortOptions::parse(args, true).ok()?;
    let slot = SlotId::of(args.get(1)?);
    let is_foreign = |pattern: &[u8]| SlotId::of_pattern(pattern) != Some(slot);
    if query.by.is_some_and(|by| by.contains(&b'*') && is_foreign(by)) {
        return Some(BY);
    }
    query.get.iter().any(|pattern| *pattern != b"#" && is_foreign(pattern)).then_some(GET)
}

/// Visits the keys that a command reads besides those that it names, each with its hash field.
/// `value` is the fetched value of the sorted key.
pub fn for_each_derived_key(args: Args<'_>, value: &[u8], mut visit: impl FnMut(&[u8], &[u8])) {
    let Ok(mut query) = SortOptions::parse(args, true) else { return };
    let Ok(elements) = fetched_elements(value, &mut query) else { return };
    let (patterns, mut buffer) = (query.key_patterns(), Vec::new());
    for element in elements {
        patterns.iter().for_each(|it| visit(it.key(element, &mut buffer), it.field));
    }
}

/// Joins what `#values` has returned for those keys, in their order. No argument names them, so the
/// command gets the result as the source with index 0.
pub fn join_derived_values<'v>(values: impl Iterator<Item = &'v [u8]>) -> Vec<u8> {
    let mut bytes = Vec::new();
    values.for_each(|value| write_item(&mut bytes, value));
    bytes
}

/// The order of the elements before sorting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceOrder {
    /// A meaningful order, as in a list or sorted set.
    Ordered,
    /// The arbitrary order of a set.
    Unordered,
}

/// Added to the order in a reply to `#elements`, which all later steps follow.
const IN_SCRIPT: u8 = 0x80;

fn fetch_elements(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let found = shard.find_for_read(call.db, shard.key(call.arg(1)?), call.now);
    // The command itself reports invalid options, and the wrong type.
    let (Some(found), Ok(mut query)) = (found, SortOptions::parse(call.args, true)) else {
        call.reply.null();
        return Ok(());
    };
    query.is_in_script = shard.exec_options.is_in_script;
    let (open, mut bytes) = (|type_info| shard.entries(type_info, found), vec![b'?']);
    if let Ok((source, order)) = open_source(open) {
        bytes[0] = order as u8 | if query.is_in_script { IN_SCRIPT } else { 0 };
        bytes.extend_from_slice(&(source.len() as u64).to_le_bytes());
        stored_elements(open, &mut query)?.iter().for_each(|item| write_item(&mut bytes, item));
    }
    call.reply.bulk(&bytes);
    Ok(())
}

/// The elements in a reply to `#elements`.
fn fetched_elements<'v>(
    value: &'v [u8],
    query: &mut SortOptions<'_>,
) -> Result<PackedItems<'v>, Error> {
    let Some((order, rest)) = value.split_first() else { return Ok(PackedItems::from(value, 0)) };
    let (len, items) = rest.split_first_chunk().ok_or(Error::WrongType)?;
    query.is_in_script = order & IN_SCRIPT != 0;
    let is_ordered = order & !IN_SCRIPT == SourceOrder::Ordered as u8;
    let order = if is_ordered { SourceOrder::Ordered } else { SourceOrder::Unordered };
    query.adapt_to_source(order, u64::from_le_bytes(*len) as usize);
    Ok(PackedItems::from(items, 0))
}

/// Views a stored value as the first type that can be sorted, and that `open` accepts.
fn open_source<'s>(
    open: impl Fn(&'static CollectionType) -> Result<CollectionView<'s>, Error>,
) -> Result<(CollectionView<'s>, SourceOrder), Error> {
    match open(&value::SET) {
        Ok(set) => Ok((set, SourceOrder::Unordered)),
        Err(_) => {
            Ok((open(&value::LIST).or_else(|_| open(&value::SORTED_SET))?, SourceOrder::Ordered))
        }
    }
}

/// The elements that a command needs of such a value.
fn stored_elements<'s>(
    open: impl Fn(&'static CollectionType) -> Result<CollectionView<'s>, Error>,
    query: &mut SortOptions<'_>,
) -> Result<ItemList, Error> {
    let (source, order) = open_source(&open)?;
    let (list, set) =
        (open(&value::LIST).ok(), (order == SourceOrder::Unordered).then_some(source));
    let ranks = query.adapt_to_source(order, source.len());
    let mut elements = ItemList::with_capacity(ranks.len());
    let mut rank = if set.is_some() { 0 } else { ranks.start };
    let mut visit = |item: &[u8]| {
        if ranks.contains(&rank) {
            elements.push(item);
        }
        rank += 1;
        if rank < ranks.end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    // `false`: not in reverse.
    match (list, set) {
        _ if ranks.is_empty() => {}
        (Some(list), _) => list.for_each_list_item(ranks.start, false, visit),
        (_, Some(set)) => set.try_for_each(|(member, _)| visit(member)),
        _ => source.for_each_from_rank(ranks.start, false, |(member, _)| visit(member)),
    }
    Ok(elements)
}

/// A batch with a longer key derives its keys one at a time, which bounds its memory.
const BATCHED_KEY_BYTES_MAX: usize = 256;

/// Reads the values that patterns name for a command's elements.
struct PatternReader<'a> {
    query: &'a SortOptions<'a>,
    elements: &'a ItemList,
    patterns: Vec<KeyPattern<'a>>,
    /// A value for each element and pattern, unless all keys are on this shard.
    fetched: Vec<&'a [u8]>,
    /// The keys of the current batch in the order of their reads, their hashes, and the next one.
    keys: ItemList,
    hashes: Vec<HashedKey>,
    next_key: usize,
    /// For a key outside a batch, or a string that is stored in pieces.
    buffer: Vec<u8>,
}

impl<'a> PatternReader<'a> {
    fn new(query: &'a SortOptions<'a>, elements: &'a ItemList, sources: &[KeySource<'a>]) -> Self {
        let fetched = match sources.first() {
            Some(KeySource::Fetched(values)) => PackedItems::from(values, 0).collect(),
            _ => Vec::new(),
        };
        Self {
            query,
            elements,
            patterns: query.key_patterns(),
            fetched,
            keys: ItemList::default(),
            hashes: Vec::new(),
            next_key: 0,
            buffer: Vec::new(),
        }
    }

    /// Derives and prefetches the keys that a range of the patterns name for a batch of elements.
    fn begin_batch(
        &mut self,
        shard: &Shard,
        call: &Call<'_>,
        indices: impl Iterator<Item = usize>,
        patterns: Range<usize>,
    ) {
        if !self.fetched.is_empty() {
            return;
        }
        self.keys.clear();
        self.hashes.clear();
        self.next_key = 0;
        for at in indices {
            for pattern in &self.patterns[patterns.clone()] {
                let parts = [pattern.prefix, self.elements.get(at), pattern.suffix];
                if parts.iter().map(|part| part.len()).sum::<usize>() > BATCHED_KEY_BYTES_MAX {
                    return;
                }
                self.keys.push_joined(parts);
            }
        }
        self.hashes.extend(self.keys.iter().map(|key| shard.key(key).hashed));
        prefetch_keys(shard, call.db, &self.hashes, |at| {
            shard.prefetch_record_for_read(call.db, at);
        });
    }

    /// The value of the `nth` of the key patterns for the element at an index. It must be the next
    /// one of the batch.
    fn read<'r>(
        &'r mut self,
        shard: &'r mut Shard,
        call: &Call<'_>,
        at: usize,
        nth: usize,
    ) -> Option<&'r [u8]> {
        let fetched = self.fetched.get(at * self.patterns.len() + nth);
        if let Some([tag, value @ ..]) = fetched {
            shard.record_hit();
            return (*tag == STRING_TAG).then_some(value);
        }
        let key = match self.hashes.get(self.next_key) {
            Some(&hashed) => KeyRef { bytes: self.keys.get(self.next_key), hashed },
            None => shard.key(self.patterns[nth].key(self.elements.get(at), &mut self.buffer)),
        };
        self.next_key += 1;
        if fetched.is_some() {
            shard.record_miss(call.db, key);
            return None;
        }
        let found = shard.find_for_read(call.db, key, call.now)?;
        read_derived(shard, found, self.patterns[nth].field, &mut self.buffer)
    }

    /// The weight of each element, and whether it exists.
    fn read_weights(&mut self, shard: &mut Shard, call: &Call<'_>) -> (ItemList, Vec<bool>) {
        let len = self.elements.len();
        let (mut weights, mut exists) = (ItemList::with_capacity(len), Vec::with_capacity(len));
        for at in 0..len {
            if at % PREFETCH_BATCH == 0 {
                self.begin_batch(shard, call, at..len.min(at + PREFETCH_BATCH), 0..1);
            }
            let weight = self.read(shard, call, at, 0);
            weights.push(weight.unwrap_or_default());
            exists.push(weight.is_some());
        }
        (weights, exists)
    }

    /// Visits what the result has for the elements at these indices, until `is_done` after one.
    fn for_each_result<'c>(
        &mut self,
        shard: &mut Shard,
        call: &mut Call<'c>,
        order: &[usize],
        mut visit: impl FnMut(&mut Call<'c>, Option<&[u8]>),
        is_done: impl Fn(&mut Call<'c>) -> bool,
    ) {
        let (query, elements) = (self.query, self.elements);
        let patterns = usize::from(query.weights().is_some())..self.patterns.len();
        for batch in order.chunks(PREFETCH_BATCH.div_ceil(patterns.len().max(1))) {
            self.begin_batch(shard, call, batch.iter().copied(), patterns.clone());
            for &at in batch {
                if query.get.is_empty() {
                    visit(call, Some(elements.get(at)));
                }
                let mut nth = patterns.start;
                for pattern in &query.get {
                    if pattern.contains(&b'*') {
                        let value = self.read(shard, call, at, nth);
                        visit(call, value);
                        nth += 1;
                    } else {
                        visit(call, (*pattern == b"#").then(|| elements.get(at)));
                    }
                }
                if is_done(call) {
                    return;
                }
            }
        }
    }
}

/// The string or hash field under a derived key of this shard. It may overwrite `buffer`.
#[inline]
fn read_derived<'s>(
    shard: &'s Shard,
    found: FoundKey,
    field: &[u8],
    buffer: &'s mut Vec<u8>,
) -> Option<&'s [u8]> {
    if field.is_empty() {
        return Some(shard.string(found).ok()?.as_contiguous(buffer));
    }
    shard.entries(&value::HASH, found).ok()?.get(field)
}

fn values(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (pairs, mut buffer) = (call.args.len() / 2, Vec::new());
    call.reply.array(pairs);
    for_each_key(shard, call.db, call.args.first(call.args.len() - 1), None, 2, |shard, at, key| {
        let found = shard.find_for_read(call.db, key, call.now);
        match found.map(|found| read_derived(shard, found, &call.args[at + 1], &mut buffer)) {
            Some(Some(value)) => call.reply.bulk_with(value.len() + 1, |out| {
                out.push(STRING_TAG);
                out.extend_from_slice(value);
            }),
            Some(None) => call.reply.bulk(b"?"),
            None => call.reply.null(),
        }
        Ok(())
    })
}

/// Parses a number as C does: leading whitespace is allowed, and an empty string is 0.
fn parse_weight(text: &[u8]) -> Result<f64, Error> {
    if let Some(integer) = eagle_resp::parse_i64(text) {
        return Ok(integer as f64);
    }
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let number = if text.is_empty() { Some(0.0) } else { parse_f64(text.trim_ascii_start()) };
    let number = number.filter(|number| !number.is_nan());
    number.ok_or(Error::Message("ERR One or more scores can't be converted into double"))
}

/// Sorts the elements as the options require, and returns the indices that `LIMIT` selects.
fn sort_elements(
    shard: &mut Shard,
    call: &Call<'_>,
    reader: &mut PatternReader<'_>,
) -> Result<Vec<usize>, Error> {
    let (query, elements) = (reader.query, reader.elements);
    let weights = query.weights().map(|_| reader.read_weights(shard, call));
    let weight = |at: usize| match &weights {
        Some((weights, exists)) => exists[at].then(|| weights.get(at)),
        None => Some(elements.get(at)),
    };
    // 64 bits that sort as an element's weight does, and its index.
    let mut order = Vec::with_capacity(elements.len());
    for at in 0..elements.len() {
        let text = weight(at).unwrap_or_default();
        let prefix = || std::array::from_fn(|nth| text.get(nth).copied().unwrap_or(0));
        let key = if query.is_alpha {
            u64::from_be_bytes(prefix())
        } else {
            score_key(parse_weight(text)?)
        };
        order.push((if query.is_reversed { !key } else { key }, at));
    }
    order.sort_unstable_by_key(|(key, _)| *key);
    let directed = |order: Ordering| if query.is_reversed { order.reverse() } else { order };
    let text = |at: usize| if query.is_alpha { weight(at) } else { Some(elements.get(at)) };
    for ties in order.chunk_by_mut(|a, b| a.0 == b.0) {
        ties.sort_unstable_by(|(_, a), (_, b)| directed(text(*a).cmp(&text(*b))).then(a.cmp(b)));
    }
    let selected = &order[query.selection(order.len())];
    Ok(selected.iter().map(|(_, at)| *at).collect())
}

fn sort(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let mut query = SortOptions::parse(call.args, call.spec.writes())?;
    query.is_in_script = shard.exec_options.is_in_script;
    let key = shard.key(call.arg(1)?);
    let elements = match sources::find(shard, call, 1, key) {
        KeySource::Local | KeySource::Missing => ItemList::default(),
        KeySource::Fetched(value) => {
            let mut elements = ItemList::default();
            fetched_elements(value, &mut query)?.for_each(|item| elements.push(item));
            elements
        }
        KeySource::Stored(shard, found) => {
            stored_elements(|type_info| shard.entries(type_info, found), &mut query)?
        }
    };
    let mut reader = PatternReader::new(&query, &elements, call.sources);
    let order = match (query.is_unsorted, query.is_reversed) {
        (false, _) => sort_elements(shard, call, &mut reader)?,
        (true, false) => (0..elements.len()).collect(),
        (true, true) => (0..elements.len()).rev().collect(),
    };
    if let Some(destination) = query.destination {
        let mut items = Vec::new();
        let write = |_: &mut Call<'_>, value: Option<&[u8]>| {
            write_item(&mut items, value.unwrap_or_default());
        };
        reader.for_each_result(shard, call, &order, write, |_| false);
        return store_result(
            shard,
            call,
            destination,
            &Vec::from_iter(PackedItems::from(&items, 0)),
        );
    }
    call.reply.array(order.len() * query.get.len().max(1));
    let write = |call: &mut Call<'_>, value: Option<&[u8]>| match value {
        Some(value) => call.reply.bulk(value),
        None => call.reply.null(),
    };
    reader.for_each_result(shard, call, &order, write, |call| {
        call.reply.break_if_truncated().is_break()
    });
    Ok(())
}

/// Stores the result as a list, replacing any value. An empty result deletes the key.
fn store_result(
    shard: &mut Shard,
    call: &mut Call<'_>,
    destination: usize,
    items: &[&[u8]],
) -> Result<(), Error> {
    let key = shard.key(call.arg(destination)?);
    match shard.find(call.db, key, call.now) {
        Some(found) if items.is_empty() => {
            shard.remove(call.db, key, found);
            shard.notify(call.db, key, KeyEvent::DEL);
        }
        old if !items.is_empty() => {
            shard.replace_list(call.db, key, old, items)?;
            shard.notify_overwrite(call.db, key, old);
            shard.notify(call.db, key, KeyEvent::SORTSTORE);
        }
        _ => {}
    }
    call.reply.integer(items.len() as i64);
    Ok(())
}

fn plan_elements(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let mut query = SortOptions::parse(call.args, true)?;
    if query.is_unsorted && query.limit.is_some() {
        stored_elements(|type_info| value.entries(type_info), &mut query)?;
    } else {
        value.fetch_all();
    }
    Ok(())
}

/// Fetches the keys that the patterns name for the elements.
fn plan_patterns(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let mut query = SortOptions::parse(call.args, call.spec.writes())?;
    let (patterns, mut buffer) = (query.key_patterns(), Vec::new());
    let found = shard.fetch_key(call.db, shard.key(call.arg(1)?));
    let Some(found) = found.filter(|_| !patterns.is_empty()) else { return Ok(()) };
    let source = PlannedValue::new(shard, call, 1, found);
    for element in stored_elements(|type_info| source.entries(type_info), &mut query)?.iter() {
        for pattern in &patterns {
            if let Some(found) =
                shard.fetch_key(call.db, shard.key(pattern.key(element, &mut buffer)))
            {
                // A key of another type counts as missing.
                let _ = fetch_derived(&PlannedValue::new(shard, call, 0, found), pattern.field);
            }
        }
    }
    Ok(())
}

fn plan_values(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    fetch_derived(value, call.arg(value.key_index + 1)?)
}

/// Fetches what [`read_derived`] reads of a value.
fn fetch_derived(value: &PlannedValue<'_>, field: &[u8]) -> Result<(), Error> {
    if field.is_empty() {
        return value.fetch_bytes(0..usize::MAX);
    }
    _ = value.entries(&value::HASH)?.get(field);
    Ok(())
}

fn estimate(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ValueWork, Error> {
    let query = SortOptions::parse(call.args, call.spec.writes())?;
    // The keys that patterns name would not be in its view.
    let is_inline =
        query.is_unsorted && query.limit.is_some() || key_pattern_option(call.args).is_some();
    if is_inline { Ok(ValueWork::Adds(0)) } else { all_entries(value, call) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_name_keys_and_fields() {
        // The element replaces the first star. An arrow without a field is part of the key.
        let name = |pattern: &str| {
            let pattern = KeyPattern::parse(pattern.as_bytes())?;
            Some(
                [pattern.key(b"7", &mut Vec::new()), pattern.field]
                    .map(|text| String::from_utf8(text.to_vec()).expect("ASCII")),
            )
        };
        for (pattern, expected) in [
            ("weight_*", Some(["weight_7", ""])),
            ("*_*->a->b", Some(["7_*", "a->b"])),
            ("h->*", Some(["h->7", ""])),
            ("h_*->", Some(["h_7->", ""])),
            ("constant", None),
        ] {
            assert_eq!(name(pattern), expected.map(|texts| texts.map(str::to_owned)), "{pattern}");
        }
    }
}
