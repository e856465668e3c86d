//! Compares the outcome of a case with that on one shard, and groups the differences by kind.
//!
//! What may differ is what `deploy/manual/differences.md` lists, and what Redis leaves open too:
//! random elements, cursors, and the order of a reply whose row says that it has none.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Debug},
};

use eagle_resp::RespValue;
use eagle_shard::spec::{CommandRoute, CommandSpec, MultiKeyPlan};
use eagle_tests::sim::link::has_error;

use super::case::PathCase;

/// The prefixes of the compared fields of `INFO`.
const COUNTERS: [&str; 9] = [
    "acl_access_denied_",
    "cmdstat_",
    "errorstat_",
    "evicted_keys",
    "expired_keys",
    "expired_subkeys",
    "keyspace_",
    "total_commands_processed",
    "total_error_replies",
];
/// The commands that return random elements. Only their number is compared.
const RANDOM_ELEMENTS: [&str; 6] =
    ["hrandfield", "randomkey", "spop", "srandmember", "vrandmember", "zrandmember"];
/// The commands of whose replies only the errors are compared. A cursor visits one shard at a time,
/// idle times follow the turns of a simulation, and a key's memory depends on its shard's history.
const UNSPECIFIED_REPLIES: [&str; 3] = ["memory|usage", "object|idletime", "scan"];
/// How many commands get an example for one kind of difference.
const EXAMPLES_MAX: usize = 3;

/// All that clients can see of a case.
pub(super) struct CaseOutcome {
    pub(super) replies: Vec<u8>,
    /// The replies to the commands that read the data afterwards.
    pub(super) data: BTreeMap<String, String>,
    pub(super) replica_data: Option<BTreeMap<String, String>>,
    /// By key, because the events of different keys may come in any order.
    pub(super) events: BTreeMap<String, Vec<String>>,
    /// The number of `keymiss` events of each key, which have no order.
    pub(super) misses: BTreeMap<String, usize>,
    pub(super) counters: BTreeMap<String, i64>,
    /// Whether the node was in the case's state, and took its forced path.
    pub(super) took_path: bool,
}

pub(super) fn parse_all(mut bytes: &[u8]) -> Vec<RespValue> {
    let mut values = Vec::new();
    while let Some((value, len)) = RespValue::parse(bytes).expect("RESP") {
        values.push(value);
        bytes = &bytes[len..];
    }
    values
}

/// The compared counters in a reply to `INFO`. One of several in a field is named `field counter`.
pub(super) fn parse_counters(info: &str) -> BTreeMap<String, i64> {
    let mut counters = BTreeMap::new();
    for line in info.lines().filter(|line| COUNTERS.iter().any(|name| line.starts_with(name))) {
        let (field, values) = line.split_once(':').expect("a name and a value");
        for part in values.split(',').filter(|part| !part.starts_with("usec")) {
            let (name, value) = match part.split_once('=') {
                Some((name, value)) => (format!("{field} {name}"), value),
                None => (field.to_owned(), part),
            };
            counters.insert(name, value.parse().expect("a counter"));
        }
    }
    counters
}

pub(super) fn show(value: &RespValue) -> String {
    match value {
        RespValue::Simple(text) | RespValue::Bulk(text) => text.escape_ascii().to_string(),
        RespValue::Error(line) => format!("-{}", line.escape_ascii()),
        RespValue::Integer(number) => number.to_string(),
        RespValue::Array(values) => {
            format!("[{}]", values.iter().map(show).collect::<Vec<_>>().join(" "))
        }
        other => format!("{other:?}"),
    }
}

/// Appends the parts of a reply: the type and length of each aggregate, and its elements.
fn flatten(value: &RespValue, is_random: bool, parts: &mut Vec<String>) {
    match value {
        RespValue::Array(values) | RespValue::Set(values) => {
            let kind = if matches!(value, RespValue::Set(_)) { '~' } else { '*' };
            parts.push(format!("{kind}{}", values.len()));
            values.iter().for_each(|value| flatten(value, is_random, parts));
        }
        RespValue::Map(pairs) => parts.extend(pairs.iter().map(|pair| format!("{pair:?}"))),
        RespValue::Bulk(_) | RespValue::Double(_) if is_random => parts.push("element".into()),
        _ => parts.push(show(value)),
    }
}

/// The sorted bytes of the payloads of large hashes, sets or sorted sets, without their checksums.
/// The order of their elements depends on a hash seed.
fn unordered_payloads(replies: &[u8]) -> Option<Vec<Vec<u8>>> {
    const RDB_TYPES: [u8; 4] = [2, 4, 5, 24];
    let sorted = |reply| match reply {
        RespValue::Bulk(mut bytes) if bytes.len() > 1500 && RDB_TYPES.contains(&bytes[0]) => {
            bytes.truncate(bytes.len() - 8);
            bytes.sort_unstable();
            Some(bytes)
        }
        _ => None,
    };
    parse_all(replies).into_iter().map(sorted).collect()
}

pub(super) fn replies_match(spec: &CommandSpec, expected: &[u8], actual: &[u8]) -> bool {
    let is_random = RANDOM_ELEMENTS.contains(&spec.name);
    // The pages of a large collection depend on its hash seed, which differs between shards.
    let last_page = b"*2\r\n$1\r\n0\r\n";
    let is_partial_scan = spec.name.ends_with("scan")
        && !expected.windows(last_page.len()).any(|bytes| bytes == last_page);
    let is_unspecified = UNSPECIFIED_REPLIES.contains(&spec.name) || is_partial_scan;
    let is_unordered = spec.tips.contains(&"nondeterministic_output_order");
    let specified_parts = |reply: &RespValue| {
        let mut parts = Vec::new();
        flatten(reply, is_random, &mut parts);
        parts.retain(|part| !is_unspecified || part.starts_with('-'));
        parts.sort();
        parts
    };
    let all = |replies| parse_all(replies).iter().map(specified_parts).collect::<Vec<_>>();
    expected == actual
        || spec.name == "dump"
            && unordered_payloads(expected).is_some_and(|it| Some(it) == unordered_payloads(actual))
        || (is_random || is_unspecified || is_unordered) && all(expected) == all(actual)
}

/// The code of the first error in replies.
fn error_code(replies: &[u8]) -> String {
    let text = String::from_utf8_lossy(replies);
    let mut codes = text.lines().filter_map(|line| line.strip_prefix('-')?.split_once(' '));
    codes.next().map_or("a result", |(code, _)| code).to_owned()
}

/// The names whose values differ, each with a line that shows both.
fn differing<'m, T: Debug + Default + PartialEq>(
    expected: &'m BTreeMap<String, T>,
    actual: &'m BTreeMap<String, T>,
) -> impl Iterator<Item = (&'m String, String)> {
    let names = expected.keys().chain(actual.keys().filter(|name| !expected.contains_key(*name)));
    names.filter_map(move |name| {
        let none = T::default();
        let [expected, actual] = [expected, actual].map(|all| all.get(name).unwrap_or(&none));
        (expected != actual)
            .then(|| (name, format!("{name}: expected {expected:?}, got {actual:?}")))
    })
}

impl CaseOutcome {
    /// The differences from the outcome on one shard: the kind of each, and its details.
    pub(super) fn differences(&self, expected: &Self, spec: &CommandSpec) -> Vec<(String, String)> {
        let mut found = Vec::new();
        if let Some(replica) = &self.replica_data {
            let lines = differing(&self.data, replica);
            found.extend(lines.map(|(_, line)| ("data of the replica".to_owned(), line)));
        }
        if !replies_match(spec, &expected.replies, &self.replies) {
            let both = [&expected.replies, &self.replies];
            let [expected, actual] = both.map(|replies| error_code(replies));
            let kind = format!("reply: {actual} instead of {expected}");
            let [expected, actual] =
                both.map(|replies| replies.escape_ascii().to_string().replace("\\r\\n", " "));
            found.push((kind, format!("expected {expected:.300}\n    got      {actual:.300}")));
            // All other differences follow from this one.
            return found;
        }
        if !(spec.writes() && RANDOM_ELEMENTS.contains(&spec.name)) {
            let lines = differing(&expected.data, &self.data);
            found.extend(lines.map(|(_, line)| ("data".to_owned(), line)));
        }
        let lines = differing(&expected.events, &self.events);
        found.extend(lines.map(|(_, line)| ("events".to_owned(), line)));
        let has_own_lookups = spec.route == CommandRoute::Keys(MultiKeyPlan::Streams)
            && parse_all(&self.replies).iter().any(has_error);
        let lines = differing(&expected.misses, &self.misses).filter(|_| !has_own_lookups);
        found.extend(lines.map(|(_, line)| ("events: keymiss".to_owned(), line)));
        for (name, line) in differing(&expected.counters, &self.counters) {
            let kind = match name.split_once(' ') {
                Some((_, "count")) => "total_error_replies",
                Some((_, counter)) => counter,
                None if has_own_lookups && name.starts_with("keyspace_") => continue,
                None => name,
            };
            found.push((format!("INFO {kind}"), line));
        }
        found
    }
}

/// Where one kind of difference occurs.
#[derive(Default)]
struct DifferenceGroup {
    seeds: BTreeSet<u64>,
    /// The paths, states and contexts.
    conditions: [BTreeSet<String>; 3],
    /// The shortest example of each command, and its seed.
    examples: BTreeMap<&'static str, (String, u64)>,
}

/// All differences by their kind.
#[derive(Default)]
pub(super) struct DifferenceReport(BTreeMap<String, DifferenceGroup>);

impl DifferenceReport {
    pub(super) fn add(&mut self, case: &PathCase, path: &str, (kind, details): (String, String)) {
        let group = self.0.entry(kind).or_default();
        group.seeds.insert(case.seed);
        let names = [path.to_owned(), format!("{:?}", case.state), format!("{:?}", case.context)];
        for (all, name) in group.conditions.iter_mut().zip(names) {
            all.insert(name);
        }
        let example = (format!("  {path}, {case}    {details}"), case.seed);
        let name = case.command.spec.name;
        if group.examples.get(name).is_none_or(|(known, _)| example.0.len() < known.len()) {
            group.examples.insert(name, example);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for DifferenceReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, group) in &self.0 {
            writeln!(f, "\n== {kind} ({} cases)", group.seeds.len())?;
            for (label, names) in ["paths", "states", "contexts"].iter().zip(&group.conditions) {
                writeln!(f, "  {label}: {}", Vec::from_iter(names.iter().cloned()).join(" "))?;
            }
            let seeds = group.examples.iter().map(|(name, (_, seed))| format!("{name} {seed}"));
            writeln!(f, "  commands and seeds: {}", seeds.collect::<Vec<_>>().join(", "))?;
            let mut examples: Vec<_> = group.examples.values().map(|(text, _)| text).collect();
            examples.sort_by_key(|text| text.len());
            examples.iter().take(EXAMPLES_MAX).try_for_each(|text| writeln!(f, "{text}"))?;
        }
        Ok(())
    }
}
