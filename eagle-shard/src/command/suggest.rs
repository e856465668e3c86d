//! Autocomplete: scored suggestions that are looked up by prefix (`FT.SUGADD`, `FT.SUGGET`).
//!
//! Suggestions are members of a sorted set whose scores are all 0, so they are in lexicographic
//! order:
//!
//! ```text
//!  text in lower case │ 0 │ text, if it differs │ 0 │ score, 8 bytes │ payload
//! ```
//!
//! A fuzzy search visits the prefixes within an edit distance of 1. It only tries characters that
//! some suggestion has at that position.
//!
//! The replies have the format of Redis 8. Clients see the scores of results, so these use the same
//! formula as there.

use std::ops::ControlFlow;

use eagle_resp::Args;

use super::{
    args::is_keyword,
    entries, first_key_at,
    sorted_set::{ScoredMembers, score},
};
use crate::{
    call::{Call, KeyRef},
    compact_sort::CompactSort,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{CollectionView, RankBound, SORTED_SET, ScoreBytes},
};

/// The default number of results.
const DEFAULT_RESULTS: usize = 5;
/// The maximum number of suggestions that a search examines. Only very short prefixes match more.
const EXAMINED_MAX: usize = 1_000_000;
/// The slack of extra results that may accumulate before they are pruned to the best.
const PRUNE_SLACK: usize = 100;
/// Terminates the text in a member.
const TEXT_TERMINATOR: u8 = 0;
/// The exclusive limit on the bytes of a query prefix, because a fuzzy search varies each
/// character.
const QUERY_BYTES_MAX: usize = 200;

const SUGGESTION_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::SEARCH,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Search,
    since: "1.0.0",
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "ft.sugadd",
        work: WorkBound::Arguments,
        syntax: "key string score:double [INCR] [PAYLOAD payload]",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        complexity: "O(log(N)) for N suggestions",
        summary: "Stores a text with a score, for FT.SUGGET to suggest.",
        value_reads: ValueReads::Planned(plan_add),
        run: CommandRunner::Shard(add),
        ..SUGGESTION_DEFAULTS
    },
    CommandSpec {
        name: "ft.sugget",
        work: WorkBound::Unbounded,
        syntax: "key prefix [FUZZY] [WITHSCORES] [WITHPAYLOADS] [MAX max:integer]",
        arity: -3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        complexity: "O(log(N)+M) for N suggestions, of which M have the prefix",
        summary: "Completes a prefix with the best-ranked suggestions of a key.",
        value_reads: ValueReads::Planned(plan_get),
        run: CommandRunner::Shard(get),
        ..SUGGESTION_DEFAULTS
    },
    CommandSpec {
        name: "ft.sugdel",
        work: WorkBound::Arguments,
        syntax: "key string",
        arity: 3,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        complexity: "O(log(N)) for N suggestions",
        summary: "Removes one suggestion, and reports whether it existed.",
        value_reads: ValueReads::Planned(plan_delete),
        run: CommandRunner::Shard(delete),
        ..SUGGESTION_DEFAULTS
    },
    CommandSpec {
        name: "ft.suglen",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the suggestions of a key.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(len),
        ..SUGGESTION_DEFAULTS
    },
];

/// A member of the sorted set.
struct SuggestionEntry<'m> {
    /// The text in lower case.
    folded: &'m str,
    text: &'m [u8],
    score: f64,
    payload: &'m [u8],
}

fn lower_case(text: &[u8]) -> String {
    String::from_utf8_lossy(text).to_lowercase()
}

/// The prefix of the member that stores a text.
fn member_prefix(text: &[u8]) -> Vec<u8> {
    let folded = lower_case(text);
    let other = if folded.as_bytes() == text { &b""[..] } else { text };
    [folded.as_bytes(), &[TEXT_TERMINATOR], other, &[TEXT_TERMINATOR]].concat()
}

impl<'m> SuggestionEntry<'m> {
    /// Decodes a member. `None` if it was written by another command.
    fn decode(member: &'m [u8]) -> Option<Self> {
        let mut parts = member.splitn(3, |byte| *byte == TEXT_TERMINATOR);
        let (folded, text) = (std::str::from_utf8(parts.next()?).ok()?, parts.next()?);
        let (score, payload) = parts.next()?.split_first_chunk()?;
        let text = if text.is_empty() { folded.as_bytes() } else { text };
        Some(Self { folded, text, score: f64::from_le_bytes(*score), payload })
    }

    /// The relevance for a prefix, which may differ by one edit. Shorter suggestions rank higher.
    /// Redis computes it in single precision.
    fn rank(&self, prefix: &str, is_exact: bool) -> f32 {
        if self.folded == prefix {
            return i32::MAX as f32;
        }
        let len_diff = self.folded.chars().count().abs_diff(prefix.chars().count());
        let fuzzy_penalty = if is_exact { 1.0 } else { (-2.0_f32).exp() };
        self.score as f32 * fuzzy_penalty / (1.0 + len_diff as f32).sqrt()
    }
}

/// Calls `visit` with each member that has this prefix, until it breaks.
fn for_each_with_prefix(
    set: &CollectionView<'_>,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
) {
    // Starts at the first member that is not below the prefix, in ascending order.
    set.for_each_from_rank(set.count_before(RankBound::Item(prefix)), false, |(member, _)| {
        if member.starts_with(prefix) { visit(member) } else { ControlFlow::Break(()) }
    });
}

/// The first member with this prefix.
fn find_member(set: &CollectionView<'_>, prefix: &[u8]) -> Option<Vec<u8>> {
    let mut found = None;
    for_each_with_prefix(set, prefix, |member| {
        found = Some(member.to_vec());
        ControlFlow::Break(())
    });
    found
}

fn add(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (text, score) = (call.arg(2)?, score(call.arg(3)?)?);
    let options = parse_add_options(call.args)?;
    if text.contains(&TEXT_TERMINATOR) {
        return Err(Error::Message("ERR Invalid string: it has a zero byte"));
    }
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let set = found.map(|found| shard.entries(&SORTED_SET, found)).transpose()?;
    let (old, member) = updated_member(set, text, score, options);
    if old.as_ref() != Some(&member) {
        let mut scored = ScoredMembers::default();
        scored.push(&member, 0.0);
        // Recovery applies a group of log records together or not at all. That ensures that exactly
        // one of the two members survives a crash.
        shard.begin_group();
        let put = shard.put_entries(&SORTED_SET, call.db, key, found, scored.entries()).map(drop);
        let result =
            put.and_then(|()| old.iter().try_for_each(|old| remove(shard, call, key, old)));
        shard.end_group(None);
        result?;
        shard.notify(call.db, key, KeyEvent::ZADD);
    }
    let found = shard.peek(call.db, key, call.now);
    let set = found.map(|found| shard.entries(&SORTED_SET, found)).transpose()?;
    call.reply.integer(set.map_or(0, |set| set.len()) as i64);
    Ok(())
}

/// The member that stores a text, if there is one, and the member that replaces it.
fn updated_member(
    set: Option<CollectionView<'_>>,
    text: &[u8],
    mut score: f64,
    (increments, payload): (bool, Option<&[u8]>),
) -> (Option<Vec<u8>>, Vec<u8>) {
    let prefix = member_prefix(text);
    let old = set.and_then(|set| find_member(&set, &prefix));
    let existing = old.as_deref().and_then(SuggestionEntry::decode);
    if increments {
        score += existing.as_ref().map_or(0.0, |existing| existing.score);
    }
    let payload = payload.or(existing.map(|existing| existing.payload)).unwrap_or_default();
    let member = [&prefix[..], &score.to_le_bytes(), payload].concat();
    (old, member)
}

/// Parses `INCR` and `PAYLOAD`.
fn parse_add_options(args: Args<'_>) -> Result<(bool, Option<&[u8]>), Error> {
    let (mut increments, mut payload, mut at) = (false, None, 4);
    while let Some(option) = args.get(at) {
        if is_keyword(option, "INCR") {
            increments = true;
        } else if is_keyword(option, "PAYLOAD") {
            at += 1;
            payload = Some(args.get(at).ok_or(Error::Syntax)?);
        } else {
            return Err(Error::Syntax);
        }
        at += 1;
    }
    Ok((increments, payload))
}

fn remove(shard: &mut Shard, call: &Call<'_>, key: KeyRef<'_>, member: &[u8]) -> Result<(), Error> {
    if let Some(found) = shard.peek(call.db, key, call.now) {
        shard.remove_entries(&SORTED_SET, call.db, key, found, std::iter::once(member))?;
    }
    Ok(())
}

fn delete(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let set = found.map(|found| shard.entries(&SORTED_SET, found)).transpose()?;
    let member = set.and_then(|set| find_member(&set, &member_prefix(&call.args[2])));
    if let Some(member) = &member {
        remove(shard, call, key, member)?;
        shard.notify_removal(call.db, key, KeyEvent::ZREM);
    }
    call.reply.integer(i64::from(member.is_some()));
    Ok(())
}

fn len(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let set = entries::open_for_read(shard, call, key, &SORTED_SET)?;
    call.reply.integer(set.map_or(0, |set| set.len()) as i64);
    Ok(())
}

/// The prefixes that differ from this one by one insertion, deletion or substitution.
fn fuzzy_prefixes(set: &CollectionView<'_>, prefix: &str) -> Vec<String> {
    let chars: Vec<char> = prefix.chars().collect();
    let text = |chars: &[char]| chars.iter().collect::<String>();
    let mut found = Vec::new();
    for at in 0..chars.len() {
        let (before, rest) = (text(&chars[..at]), text(&chars[at + 1..]));
        found.push(format!("{before}{rest}"));
        let mut from = before.clone().into_bytes();
        while let Some(character) = next_char(set, &before, &from) {
            found.push(format!("{before}{character}{rest}"));
            found.push(format!("{before}{character}{}{rest}", chars[at]));
            // Skip all members with this prefix: 0xff never occurs in UTF-8.
            from = [before.as_bytes(), character.to_string().as_bytes(), &[0xff]].concat();
        }
    }
    // A prefix also covers all its extensions.
    found.sort_unstable();
    found.dedup_by(|next, last| next.starts_with(last.as_str()));
    found
}

/// The character after a prefix in the first member at or after `from`.
fn next_char(set: &CollectionView<'_>, prefix: &str, from: &[u8]) -> Option<char> {
    let mut character = None;
    set.for_each_from_rank(set.count_before(RankBound::Item(from)), false, |(member, _)| {
        let rest = member.strip_prefix(prefix.as_bytes()).and_then(SuggestionEntry::decode);
        character = rest.and_then(|rest| rest.folded.chars().next());
        // The prefix itself may be a suggestion.
        let is_whole = member.get(prefix.len()) == Some(&TEXT_TERMINATOR);
        if is_whole { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    character
}

/// A result: its relevance, text and payload.
type RankedSuggestion = (f32, Vec<u8>, Vec<u8>);

/// Keeps only the best results, best first.
fn keep_best(found: &mut Vec<RankedSuggestion>, max: usize) {
    found.compact_sort_by(|one, other| other.0.total_cmp(&one.0).then_with(|| one.1.cmp(&other.1)));
    found.truncate(max);
}

fn search(
    set: &CollectionView<'_>,
    prefix: &str,
    is_fuzzy: bool,
    max: usize,
) -> Vec<RankedSuggestion> {
    let (mut found, mut examined) = (Vec::<RankedSuggestion>::new(), 0);
    // Only results better than this are copied.
    let mut worst: Option<(f32, Vec<u8>)> = None;
    let others = if is_fuzzy { fuzzy_prefixes(set, prefix) } else { Vec::new() };
    let others = others.iter().filter(|other| !other.starts_with(prefix));
    let others = others.map(|other| (other.as_str(), false));
    for (sought, is_first) in std::iter::once((prefix, true)).chain(others) {
        for_each_with_prefix(set, sought.as_bytes(), |member| {
            examined += 1;
            let is_exact = member.starts_with(prefix.as_bytes());
            // Exact prefix matches were all found in the first pass.
            if let Some(existing) =
                SuggestionEntry::decode(member).filter(|_| is_first || !is_exact)
            {
                let rank = existing.rank(prefix, is_exact);
                let is_better = worst.as_ref().is_none_or(|(least, text)| {
                    rank > *least || rank == *least && existing.text < &text[..]
                });
                if is_better {
                    found.push((rank, existing.text.to_vec(), existing.payload.to_vec()));
                }
                if found.len() > max.saturating_mul(2).saturating_add(PRUNE_SLACK) {
                    keep_best(&mut found, max);
                    worst = found.last().map(|(rank, text, _)| (*rank, text.clone()));
                }
            }
            if examined < EXAMINED_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    }
    keep_best(&mut found, max);
    found
}

fn get(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (mut is_fuzzy, mut with_scores, mut with_payloads) = (false, false, false);
    let (mut max, mut at) = (DEFAULT_RESULTS, 3);
    while let Some(option) = call.args.get(at) {
        at += 1;
        if is_keyword(option, "FUZZY") {
            is_fuzzy = true;
        } else if is_keyword(option, "WITHSCORES") {
            with_scores = true;
        } else if is_keyword(option, "WITHPAYLOADS") {
            with_payloads = true;
        } else if is_keyword(option, "MAX") {
            max = super::args::integer(call.arg(at)?)?.max(0) as usize;
            at += 1;
        } else {
            return Err(Error::Syntax);
        }
    }
    if call.arg(2)?.len() >= QUERY_BYTES_MAX {
        return Err(Error::Message("Invalid query length"));
    }
    let key = first_key_at(shard, call, 1)?;
    let prefix = lower_case(call.arg(2)?);
    let Some(set) = entries::open_for_read(shard, call, key, &SORTED_SET)? else {
        call.reply.array(0);
        return Ok(());
    };
    let found = search(&set, &prefix, is_fuzzy, max);
    call.reply.array(found.len() * (1 + usize::from(with_scores) + usize::from(with_payloads)));
    for (rank, text, payload) in found {
        call.reply.bulk(&text);
        if with_scores {
            call.reply.double(f64::from(rank));
        }
        if with_payloads && payload.is_empty() {
            call.reply.null();
        } else if with_payloads {
            call.reply.bulk(&payload);
        }
    }
    Ok(())
}

fn plan_add(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (set, options) = (value.entries(&SORTED_SET)?, parse_add_options(call.args)?);
    let (old, member) = updated_member(Some(set), call.arg(2)?, score(call.arg(3)?)?, options);
    if let Some(elements) = set.element_fetcher().filter(|_| set.is_fetched()) {
        let mut changes = elements.changes();
        changes.remove(&member);
        changes.insert(&member, ScoreBytes::encode(0.0).as_slice());
        old.iter().for_each(|old| _ = changes.remove(old));
        changes.finish();
    }
    Ok(())
}

fn plan_delete(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let set = value.entries(&SORTED_SET)?;
    set.fetch_removal(find_member(&set, &member_prefix(call.arg(2)?)).as_deref().into_iter());
    Ok(())
}

fn plan_get(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let is_fuzzy = call.args.iter().skip(3).any(|option| is_keyword(option, "FUZZY"));
    if call.arg(2)?.len() < QUERY_BYTES_MAX {
        search(&value.entries(&SORTED_SET)?, &lower_case(call.arg(2)?), is_fuzzy, 0);
    }
    Ok(())
}
