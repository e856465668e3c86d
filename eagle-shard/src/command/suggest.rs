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
//! Based on the RediSearch command reference, and `trie.c` for the scores of results.

use std::ops::ControlFlow;

use eagle_resp::Args;

use super::{
    args::is,
    entries, first_key,
    sorted_set::{Scored, score},
};
use crate::{
    call::{Call, Key},
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Categories, Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::{Bound, Entries, SORTED_SET},
};

/// The default number of results.
const RESULTS: usize = 5;
/// The maximum number of suggestions that a search examines. Only very short prefixes match more.
const LOOKED_AT_MAX: usize = 1_000_000;
/// The slack of extra results that may accumulate before they are pruned to the best.
const SPARE: usize = 100;
/// Terminates the text in a member.
const END: u8 = 0;
/// The exclusive limit on the bytes of a query prefix, because a fuzzy search varies each
/// character.
const QUERY_BYTES_MAX: usize = 200;

const SUGGESTION: Spec = Spec {
    categories: Categories::SEARCH,
    route: Route::Keys(Steps::Single),
    group: Group::Search,
    since: "1.0.0",
    ..Spec::BLANK
};

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "ft.sugadd",
        syntax: "key string score:double [INCR] [PAYLOAD payload]",
        arity: -4,
        flags: Flags::GROW,
        keys: &[KeySpec::one(1, KeyFlags::CHANGE)],
        complexity: "O(log(N)) where N is the number of suggestions",
        summary: "Adds a suggestion string to an auto-complete suggestion dictionary",
        run: Run::Shard(add),
        ..SUGGESTION
    },
    Spec {
        name: "ft.sugget",
        syntax: "key prefix [FUZZY] [WITHSCORES] [WITHPAYLOADS] [MAX max:integer]",
        arity: -3,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        complexity: "O(log(N)+M) where M is the number of suggestions with the prefix",
        summary: "Gets completion suggestions for a prefix",
        run: Run::Shard(get),
        ..SUGGESTION
    },
    Spec {
        name: "ft.sugdel",
        syntax: "key string",
        arity: 3,
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        complexity: "O(log(N)) where N is the number of suggestions",
        summary: "Deletes a string from a suggestion index",
        run: Run::Shard(delete),
        ..SUGGESTION
    },
    Spec {
        name: "ft.suglen",
        syntax: "key",
        arity: 2,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        complexity: "O(1)",
        summary: "Gets the size of an auto-complete suggestion dictionary",
        run: Run::Shard(len),
        ..SUGGESTION
    },
];

/// A member of the sorted set.
struct Suggestion<'m> {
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
fn beginning(text: &[u8]) -> Vec<u8> {
    let folded = lower_case(text);
    let other = if folded.as_bytes() == text { &b""[..] } else { text };
    [folded.as_bytes(), &[END], other, &[END]].concat()
}

impl<'m> Suggestion<'m> {
    /// Decodes a member. `None` if it was written by another command.
    fn read(member: &'m [u8]) -> Option<Self> {
        let mut parts = member.splitn(3, |byte| *byte == END);
        let (folded, text) = (std::str::from_utf8(parts.next()?).ok()?, parts.next()?);
        let (score, payload) = parts.next()?.split_first_chunk()?;
        let text = if text.is_empty() { folded.as_bytes() } else { text };
        Some(Self { folded, text, score: f64::from_le_bytes(*score), payload })
    }

    /// The relevance for a prefix, which may differ by one edit. Shorter suggestions rank higher.
    /// Redis computes it in single precision.
    fn rank(&self, beginning: &str, is_same: bool) -> f32 {
        if self.folded == beginning {
            return i32::MAX as f32;
        }
        let more = self.folded.chars().count().abs_diff(beginning.chars().count());
        let far = if is_same { 1.0 } else { (-2.0_f32).exp() };
        self.score as f32 * far / (1.0 + more as f32).sqrt()
    }
}

/// Calls `see` with each member that has this prefix, until it breaks.
fn each(set: &Entries<'_>, beginning: &[u8], mut see: impl FnMut(&[u8]) -> ControlFlow<()>) {
    set.walk(set.count_before(Bound::Item(beginning)), false, |(member, _)| {
        if member.starts_with(beginning) { see(member) } else { ControlFlow::Break(()) }
    });
}

/// The first member with this prefix.
fn member_of(set: &Entries<'_>, beginning: &[u8]) -> Option<Vec<u8>> {
    let mut found = None;
    each(set, beginning, |member| {
        found = Some(member.to_vec());
        ControlFlow::Break(())
    });
    found
}

fn add(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (text, mut score) = (call.arg(2)?, score(call.arg(3)?)?);
    let (increments, payload) = options(call.args)?;
    if text.contains(&END) {
        return Err(Error::Line("ERR Invalid string: it has a zero byte"));
    }
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let set = found.map(|found| shard.entries(&SORTED_SET, found)).transpose()?;
    let beginning = beginning(text);
    let old = set.and_then(|set| member_of(&set, &beginning));
    let known = old.as_deref().and_then(Suggestion::read);
    if increments {
        score += known.as_ref().map_or(0.0, |known| known.score);
    }
    let payload = payload.or(known.map(|known| known.payload)).unwrap_or_default();
    let member = [&beginning[..], &score.to_le_bytes(), payload].concat();
    if old.as_ref() != Some(&member) {
        let mut scored = Scored::default();
        scored.push(&member, 0.0);
        // The group ensures that exactly one of the two members survives a crash.
        shard.begin_group();
        let put = shard.put_entries(&SORTED_SET, call.db, key, found, scored.entries()).map(drop);
        let done = put.and_then(|()| old.iter().try_for_each(|old| remove(shard, call, key, old)));
        shard.end_group(None);
        done?;
        shard.changed(call.db, key, Event::ZADD);
    }
    let found = shard.find(call.db, key, call.now);
    let set = found.map(|found| shard.entries(&SORTED_SET, found)).transpose()?;
    call.reply.integer(set.map_or(0, |set| set.len()) as i64);
    Ok(())
}

/// Parses `INCR` and `PAYLOAD`.
fn options(args: Args<'_>) -> Result<(bool, Option<&[u8]>), Error> {
    let (mut increments, mut payload, mut at) = (false, None, 4);
    while let Some(word) = args.get(at) {
        if is(word, "INCR") {
            increments = true;
        } else if is(word, "PAYLOAD") {
            at += 1;
            payload = Some(args.get(at).ok_or(Error::Syntax)?);
        } else {
            return Err(Error::Syntax);
        }
        at += 1;
    }
    Ok((increments, payload))
}

fn remove(shard: &mut Shard, call: &Call<'_>, key: Key<'_>, member: &[u8]) -> Result<(), Error> {
    if let Some(found) = shard.find(call.db, key, call.now) {
        shard.take_entries(&SORTED_SET, call.db, key, found, std::iter::once(member))?;
    }
    Ok(())
}

fn delete(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let set = found.map(|found| shard.entries(&SORTED_SET, found)).transpose()?;
    let member = set.and_then(|set| member_of(&set, &beginning(&call.args[2])));
    if let Some(member) = &member {
        remove(shard, call, key, member)?;
        shard.changed_or_gone(call.db, key, Event::ZREM);
    }
    call.reply.integer(i64::from(member.is_some()));
    Ok(())
}

fn len(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let set = entries::read(shard, call, key, &SORTED_SET)?;
    call.reply.integer(set.map_or(0, |set| set.len()) as i64);
    Ok(())
}

/// The prefixes that differ from this one by one insertion, deletion or substitution.
fn similar(set: &Entries<'_>, beginning: &str) -> Vec<String> {
    let letters: Vec<char> = beginning.chars().collect();
    let text = |letters: &[char]| letters.iter().collect::<String>();
    let mut found = Vec::new();
    for at in 0..letters.len() {
        let (before, rest) = (text(&letters[..at]), text(&letters[at + 1..]));
        found.push(format!("{before}{rest}"));
        let mut from = before.clone().into_bytes();
        while let Some(letter) = next_letter(set, &before, &from) {
            found.push(format!("{before}{letter}{rest}"));
            found.push(format!("{before}{letter}{}{rest}", letters[at]));
            // Skip all members with this prefix: 0xff never occurs in UTF-8.
            from = [before.as_bytes(), letter.to_string().as_bytes(), &[0xff]].concat();
        }
    }
    // A prefix also covers all its extensions.
    found.sort_unstable();
    found.dedup_by(|next, last| next.starts_with(last.as_str()));
    found
}

/// The character after a prefix in the first member at or after `from`.
fn next_letter(set: &Entries<'_>, beginning: &str, from: &[u8]) -> Option<char> {
    let mut letter = None;
    set.walk(set.count_before(Bound::Item(from)), false, |(member, _)| {
        let rest = member.strip_prefix(beginning.as_bytes()).and_then(Suggestion::read);
        letter = rest.and_then(|rest| rest.folded.chars().next());
        // The prefix itself may be a suggestion.
        let is_whole = member.get(beginning.len()) == Some(&END);
        if is_whole { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    letter
}

/// A result: its relevance, text and payload.
type Ranked = (f32, Vec<u8>, Vec<u8>);

/// Keeps only the best results, best first.
fn choose(found: &mut Vec<Ranked>, max: usize) {
    found.sort_by(|one, other| other.0.total_cmp(&one.0).then_with(|| one.1.cmp(&other.1)));
    found.truncate(max);
}

fn search(set: &Entries<'_>, beginning: &str, is_fuzzy: bool, max: usize) -> Vec<Ranked> {
    let (mut found, mut looked_at) = (Vec::<Ranked>::new(), 0);
    // Only results better than this are copied.
    let mut worst: Option<(f32, Vec<u8>)> = None;
    let others = if is_fuzzy { similar(set, beginning) } else { Vec::new() };
    let others = others.iter().filter(|other| !other.starts_with(beginning));
    let others = others.map(|other| (other.as_str(), false));
    for (sought, is_first) in std::iter::once((beginning, true)).chain(others) {
        each(set, sought.as_bytes(), |member| {
            looked_at += 1;
            let is_same = member.starts_with(beginning.as_bytes());
            // Exact prefix matches were all found in the first pass.
            if let Some(known) = Suggestion::read(member).filter(|_| is_first || !is_same) {
                let rank = known.rank(beginning, is_same);
                let is_better = worst.as_ref().is_none_or(|(least, text)| {
                    rank > *least || rank == *least && known.text < &text[..]
                });
                if is_better {
                    found.push((rank, known.text.to_vec(), known.payload.to_vec()));
                }
                if found.len() > max.saturating_mul(2).saturating_add(SPARE) {
                    choose(&mut found, max);
                    worst = found.last().map(|(rank, text, _)| (*rank, text.clone()));
                }
            }
            if looked_at < LOOKED_AT_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
    }
    choose(&mut found, max);
    found
}

fn get(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (mut is_fuzzy, mut with_scores, mut with_payloads) = (false, false, false);
    let (mut max, mut at) = (RESULTS, 3);
    while let Some(word) = call.args.get(at) {
        at += 1;
        if is(word, "FUZZY") {
            is_fuzzy = true;
        } else if is(word, "WITHSCORES") {
            with_scores = true;
        } else if is(word, "WITHPAYLOADS") {
            with_payloads = true;
        } else if is(word, "MAX") {
            max = super::args::integer(call.arg(at)?)?.max(0) as usize;
            at += 1;
        } else {
            return Err(Error::Syntax);
        }
    }
    if call.arg(2)?.len() >= QUERY_BYTES_MAX {
        return Err(Error::Line("Invalid query length"));
    }
    let key = first_key(shard, call, 1)?;
    let beginning = lower_case(call.arg(2)?);
    let Some(set) = entries::read(shard, call, key, &SORTED_SET)? else {
        call.reply.null();
        return Ok(());
    };
    let found = search(&set, &beginning, is_fuzzy, max);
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
