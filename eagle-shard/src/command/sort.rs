//! `SORT`: sorts the elements of a list, a set or a sorted set, by their own values or by those of
//! other keys.
//!
//! `BY` and `GET` name other keys by a pattern, in which an element replaces the `*`. These keys
//! may be on any shard. The node (the server layer above the shards) then locks all shards, fetches
//! the elements and the [`derived_keys`] keys, and runs the command on the fetched values
//! ([`super::internal::sources`]). Replicas get the stored result in place of such a command
//! (`ReplEffect::VerbatimUnless`).
//!
//! Replies and errors match those of Redis in the C locale: strings are compared byte by byte.

use std::{cmp::Ordering, ops::ControlFlow};

use eagle_resp::{Args, number::parse_f64};

use super::{
    GENERIC_DEFAULTS,
    args::{self, OptionParser, is_keyword},
    internal::sources,
    set, sorted_set,
};
use crate::{
    call::{Call, KeySource},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    slot::SlotId,
    spec::{
        AclCategories, CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, ValueReads,
    },
    tiering::PlannedValue,
    value::{self, packed::PackedItems},
};

const DERIVED: KeySpec = KeySpec::after_option("", 2, KeyFlags::RO_ACCESS)
    .with_notes("The keys that BY and GET read depend on the elements, so no argument names them");
const COMPLEXITY: &str = "O(N*log(N)) for N elements, or O(N) if BY turns sorting off";

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "sort",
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
    keyspace_planner: Some(plan_patterns),
    run: CommandRunner::Shard(sort),
    ..GENERIC_DEFAULTS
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
}

/// A key derived from an element by a pattern, with a hash field that is empty for a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DerivedKey {
    /// The key.
    pub key: Vec<u8>,
    /// The field.
    pub field: Vec<u8>,
}

impl DerivedKey {
    /// Applies a pattern to an element. `None` if the pattern has no `*`.
    fn new(pattern: &[u8], element: &[u8]) -> Option<Self> {
        let star = pattern.iter().position(|byte| *byte == b'*')?;
        let (prefix, rest) = (&pattern[..star], &pattern[star + 1..]);
        let arrow = rest.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < rest.len());
        let (suffix, field) = arrow.map_or((rest, &[][..]), |at| (&rest[..at], &rest[at + 2..]));
        Some(Self { key: [prefix, element, suffix].concat(), field: field.to_vec() })
    }

    /// The name under which its fetched value is stored.
    #[must_use]
    pub fn name(&self) -> Vec<u8> {
        [&b"="[..], &(self.key.len() as u64).to_le_bytes(), &self.key, &self.field].concat()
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

/// The keys that a command reads besides those that it names. `value` is the fetched value of the
/// sorted key.
#[must_use]
pub fn derived_keys(args: Args<'_>, value: &[u8]) -> Vec<DerivedKey> {
    let (Ok(query), Some((_, elements))) = (SortOptions::parse(args, true), decode_fetched(value))
    else {
        return Vec::new();
    };
    let patterns: Vec<&[u8]> =
        query.weights().into_iter().chain(query.get.iter().copied()).collect();
    elements
        .iter()
        .flat_map(|element| patterns.iter().filter_map(|pattern| DerivedKey::new(pattern, element)))
        .collect()
}

/// The order of the elements before sorting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceOrder {
    /// A meaningful order, as in a list or sorted set.
    Ordered,
    /// The arbitrary order of a set.
    Unordered,
}

/// The elements of a fetched value, if it can be sorted.
fn decode_fetched(value: &[u8]) -> Option<(SourceOrder, Vec<Vec<u8>>)> {
    let (tag, elements) = match value {
        [] => return Some((SourceOrder::Ordered, Vec::new())),
        [tag, elements @ ..] => (*tag, elements),
    };
    // A fetched value is a type tag, an 8-byte count, and length-prefixed items. In a sorted set,
    // members and scores alternate.
    let elements = || PackedItems::from(elements, 8).map(<[u8]>::to_vec);
    match tag {
        sources::LIST_TAG => Some((SourceOrder::Ordered, elements().collect())),
        set::source::TYPE_TAG => Some((SourceOrder::Unordered, elements().collect())),
        sorted_set::source::TYPE_TAG => {
            Some((SourceOrder::Ordered, elements().step_by(2).collect()))
        }
        _ => None,
    }
}

/// The elements of the key that is sorted.
fn elements(shard: &mut Shard, call: &Call<'_>) -> Result<(SourceOrder, Vec<Vec<u8>>), Error> {
    let (mut elements, mut source_order) = (Vec::new(), SourceOrder::Ordered);
    let key = shard.key(call.arg(1)?);
    let (shard, found) = match sources::find(shard, call, 1, key) {
        KeySource::Local | KeySource::Missing => return Ok((source_order, elements)),
        KeySource::Fetched(value) => return decode_fetched(value).ok_or(Error::WrongType),
        KeySource::Stored(shard, found) => (shard, found),
    };
    if let Ok(list) = shard.entries(&value::LIST, found) {
        // From index 0 on, not in reverse.
        list.for_each_list_item(0, false, |item| {
            elements.push(item.to_vec());
            ControlFlow::Continue(())
        });
    } else if let Ok(set) = shard.entries(&value::SET, found) {
        set.for_each(|(member, _)| elements.push(member.to_vec()));
        source_order = SourceOrder::Unordered;
    } else {
        shard.entries(&value::SORTED_SET, found)?.for_each_from_rank(0, false, |(member, _)| {
            elements.push(member.to_vec());
            ControlFlow::Continue(())
        });
    }
    Ok((source_order, elements))
}

/// The value that a pattern refers to for an element.
fn resolve_pattern(
    shard: &mut Shard,
    call: &Call<'_>,
    pattern: &[u8],
    element: &[u8],
) -> Option<Vec<u8>> {
    if pattern == b"#" {
        return Some(element.to_vec());
    }
    let derived_key = DerivedKey::new(pattern, element)?;
    let key = shard.key(&derived_key.key);
    let Some(fetched) = shard.derived_values.get(&derived_key.name()) else {
        let found = shard.find_for_read(call.db, key, call.now)?;
        return read_derived(shard, found, &derived_key.field);
    };
    let value = fetched.strip_prefix(&[sources::STRING_TAG]).map(<[u8]>::to_vec);
    match fetched.is_empty() {
        true => shard.record_miss(call.db, key),
        false => shard.record_hit(),
    }
    value
}

/// The string or hash field under a derived key of this shard.
fn read_derived(shard: &Shard, found: FoundKey, field: &[u8]) -> Option<Vec<u8>> {
    if field.is_empty() {
        let mut bytes = Vec::new();
        shard.string(found).ok()?.for_each(|piece| bytes.extend_from_slice(piece));
        return Some(bytes);
    }
    shard.entries(&value::HASH, found).ok()?.get(field).map(<[u8]>::to_vec)
}

fn values(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let pairs = call.args.len() / 2;
    call.reply.array(pairs);
    for at in (1..call.args.len() - 1).step_by(2) {
        let found = shard.find_for_read(call.db, shard.key(&call.args[at]), call.now);
        match found.map(|found| read_derived(shard, found, &call.args[at + 1])) {
            Some(Some(value)) => call.reply.bulk_with(value.len() + 1, |out| {
                out.push(sources::STRING_TAG);
                out.extend_from_slice(&value);
            }),
            Some(None) => call.reply.bulk(b"?"),
            None => call.reply.null(),
        }
    }
    Ok(())
}

/// Parses a number as C does: leading whitespace is allowed, and an empty string is 0.
fn parse_weight(text: &[u8]) -> Result<f64, Error> {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let number = if text.is_empty() { Some(0.0) } else { parse_f64(text.trim_ascii_start()) };
    let number = number.filter(|number| !number.is_nan());
    number.ok_or(Error::Message("ERR One or more scores can't be converted into double"))
}

/// Sorts the elements as the options require.
fn sort_elements(
    shard: &mut Shard,
    call: &Call<'_>,
    query: &SortOptions<'_>,
    elements: &mut Vec<Vec<u8>>,
) -> Result<(), Error> {
    let values: Vec<Option<Vec<u8>>> = match query.weights() {
        Some(pattern) => {
            elements.iter().map(|element| resolve_pattern(shard, call, pattern, element)).collect()
        }
        None => Vec::new(),
    };
    let value = |at: usize, element: &[u8]| match query.weights() {
        Some(_) => values[at].clone(),
        None => Some(element.to_vec()),
    };
    let directed = |order: Ordering| if query.is_reversed { order.reverse() } else { order };
    let all = std::mem::take(elements).into_iter().enumerate();
    if query.is_alpha {
        let mut all: Vec<_> = all.map(|(at, element)| (value(at, &element), element)).collect();
        all.sort_by(|a, b| directed(a.0.cmp(&b.0)));
        elements.extend(all.into_iter().map(|(_, element)| element));
        return Ok(());
    }
    let weighed = all.map(|(at, element)| {
        Ok((value(at, &element).map_or(Ok(0.0), |text| parse_weight(&text))?, element))
    });
    let mut all = weighed.collect::<Result<Vec<(f64, Vec<u8>)>, Error>>()?;
    let compare = |a: &(f64, Vec<u8>), b: &(f64, Vec<u8>)| {
        a.0.partial_cmp(&b.0).unwrap_or(Ordering::Equal).then_with(|| a.1.cmp(&b.1))
    };
    all.sort_by(|a, b| directed(compare(a, b)));
    elements.extend(all.into_iter().map(|(_, element)| element));
    Ok(())
}

fn sort(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let mut query = SortOptions::parse(call.args, call.spec.writes())?;
    let (source_order, mut elements) = elements(shard, call)?;
    if query.is_unsorted && source_order == SourceOrder::Unordered && query.destination.is_some() {
        // The stored result should not depend on the internal order of a set.
        query = SortOptions { by: None, is_unsorted: false, is_alpha: true, ..query };
    }
    if !query.is_unsorted {
        sort_elements(shard, call, &query, &mut elements)?;
    } else if query.is_reversed && source_order == SourceOrder::Ordered {
        elements.reverse();
    }
    if let Some((offset, count)) = query.limit {
        let offset = usize::try_from(offset).unwrap_or(0).min(elements.len());
        elements.drain(..offset);
        elements.truncate(usize::try_from(count).unwrap_or(usize::MAX));
    }
    if let Some(destination) = query.destination {
        return store_result(shard, call, &query, destination, elements);
    }
    call.reply.array(elements.len() * query.get.len().max(1));
    for element in &elements {
        if query.get.is_empty() {
            call.reply.bulk(element);
        }
        for pattern in &query.get {
            match resolve_pattern(shard, call, pattern, element) {
                Some(value) => call.reply.bulk(&value),
                None => call.reply.null(),
            }
        }
        if call.reply.break_if_truncated().is_break() {
            break;
        }
    }
    Ok(())
}

/// Stores the result as a list, replacing any value. An empty result deletes the key.
fn store_result(
    shard: &mut Shard,
    call: &mut Call<'_>,
    query: &SortOptions<'_>,
    destination: usize,
    mut elements: Vec<Vec<u8>>,
) -> Result<(), Error> {
    if !query.get.is_empty() {
        let values = elements
            .iter()
            .flat_map(|element| query.get.iter().map(move |pattern| (element, *pattern)));
        elements = values
            .map(|(element, pattern)| {
                resolve_pattern(shard, call, pattern, element).unwrap_or_default()
            })
            .collect();
    }
    let items: Vec<&[u8]> = elements.iter().map(Vec::as_slice).collect();
    let key = shard.key(call.arg(destination)?);
    match shard.find(call.db, key, call.now) {
        Some(found) if items.is_empty() => {
            shard.remove(call.db, key, found);
            shard.notify(call.db, key, KeyEvent::DEL);
        }
        old if !items.is_empty() => {
            shard.replace_list(call.db, key, old, &items)?;
            shard.notify_overwrite(call.db, key, old);
            shard.notify(call.db, key, KeyEvent::SORTSTORE);
        }
        _ => {}
    }
    call.reply.integer(items.len() as i64);
    Ok(())
}

/// Fetches the keys that the patterns name for the elements.
fn plan_patterns(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let query = SortOptions::parse(call.args, call.spec.writes())?;
    let patterns: Vec<_> = query.weights().into_iter().chain(query.get.iter().copied()).collect();
    let found = shard.fetch_key(call.db, shard.key(call.arg(1)?));
    let Some(found) = found.filter(|_| !patterns.is_empty()) else { return Ok(()) };
    let source = PlannedValue::new(shard, call, 1, found);
    let elements = source.any_entries()?;
    let is_large_list = elements.is_multi_record() && source.entries(&value::LIST).is_ok();
    elements.for_each(|(item, value)| {
        let element = if is_large_list { value } else { item };
        for derived in patterns.iter().filter_map(|pattern| DerivedKey::new(pattern, element)) {
            if let Some(found) = shard.fetch_key(call.db, shard.key(&derived.key)) {
                // A key of another type counts as missing.
                let _ = fetch_derived(&PlannedValue::new(shard, call, 0, found), &derived.field);
            }
        }
    });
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_name_keys_and_fields() {
        // The element replaces the first star. An arrow without a field is part of the key.
        let name = |pattern: &str| {
            let derived_key = DerivedKey::new(pattern.as_bytes(), b"7")?;
            Some(
                [derived_key.key, derived_key.field]
                    .map(|text| String::from_utf8(text).expect("ASCII")),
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
