//! Parses the options of `XADD` and `XTRIM`, and computes how many entries they trim.
//!
//! With `~`, Redis trims whole nodes of at most `stream-node-max-entries` entries and
//! `stream-node-max-bytes`. The layout differs here, but the same entries are trimmed together
//! ([`RedisNode`]), so most commands need not trim. In `PackedLimits`, these two directives are
//! `entries_max` and `item_bytes_max`.

use std::ops::ControlFlow;

use eagle_resp::Args;
use smallvec::SmallVec;

use super::ids;
use crate::{
    call::Call,
    command::args::{self, is_keyword},
    error::Error,
    keyspace::change::KeyEvent,
    offload::RemovalPlan,
    tiering::PlannedValue,
    value::{
        PackedLimits,
        collection::list::{listpack_entry_bytes, listpack_number_bytes},
        stream::{StreamId, StreamView},
    },
};

const TWO_STRATEGIES: Error = Error::Message(
    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
);
const NEGATIVE_LENGTH: Error = Error::Message("ERR The MAXLEN argument must be >= 0.");
const NEGATIVE_LIMIT: Error = Error::Message("ERR The LIMIT argument must be >= 0.");
const LIMIT_WITHOUT_STRATEGY: Error =
    Error::Message("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy");
const MISSING_STRATEGY: Error =
    Error::Message("ERR syntax error, XTRIM must be called with a trimming strategy");
const EXACT_LIMIT: Error =
    Error::Message("ERR syntax error, LIMIT cannot be used without the special ~ option");

const IDMP_TWICE: Error =
    Error::Message("ERR syntax error, IDMP/IDMPAUTO specified multiple times");
const IDMP_WITH_ID: Error =
    Error::Message("ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs");
const NO_PRODUCER: Error =
    Error::Message("ERR syntax error, IDMP requires a non-empty producer ID");
const NO_AUTO_PRODUCER: Error =
    Error::Message("ERR syntax error, IDMPAUTO requires a non-empty producer ID");
const NO_NAME: Error = Error::Message("ERR syntax error, IDMP requires a non-empty idempotent ID");

/// Without `LIMIT`, `~` trims at most `TRIM_LIMIT_NODES` nodes, capped at `TRIM_LIMIT_MAX` entries,
/// or `TRIM_LIMIT_DEFAULT` entries if nodes have no entry limit.
const TRIM_LIMIT_NODES: usize = 100;
const TRIM_LIMIT_DEFAULT: usize = 10_000;
const TRIM_LIMIT_MAX: usize = 1_000_000;

/// `XADD` checks for a whole node of small entries only at multiples of this many trimmable
/// entries, because the check reads them.
const CHECK_INTERVAL: usize = 16;
/// Below this many trimmable entries, every `XADD` checks: large entries may already fill a node.
const LARGE_ENTRIES: usize = 8;

/// The trimming strategy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TrimStrategy {
    /// `MAXLEN`: keep this many entries.
    MaxLen(u64),
    /// `MINID`: keep the entries from this ID on.
    MinId(StreamId),
}

/// How a stream is trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TrimSpec {
    strategy: TrimStrategy,
    /// With `~`.
    is_approx: bool,
    /// `LIMIT`: the maximum number of entries to trim. 0 means no limit.
    limit: Option<usize>,
    /// As in Redis, `~` with `ACKED` or `DELREF` also trims within a node.
    splits_nodes: bool,
}

/// An entry that is about to be added: its ID, and its fields and values.
pub(super) type NewEntry<'a> = (StreamId, Args<'a>);

/// How deletion treats an entry that consumer groups still need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RefPolicy {
    /// `KEEPREF`: it is deleted, and stays pending.
    #[default]
    KeepRef,
    /// `DELREF`: it is deleted, and no longer pending.
    DelRef,
    /// `ACKED`: it is not deleted.
    Acked,
}

impl RefPolicy {
    pub(super) fn parse(option: &[u8]) -> Option<Self> {
        let names = [("KEEPREF", Self::KeepRef), ("DELREF", Self::DelRef), ("ACKED", Self::Acked)];
        names.into_iter().find(|(known, _)| is_keyword(option, known)).map(|(_, policy)| policy)
    }
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewId {
    /// `*`
    Auto,
    /// `<ms>-*`
    AutoSeq(u64),
    /// An explicit ID.
    Explicit(StreamId),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<Self, Error> {
        if text == b"*" {
            return Ok(Self::Auto);
        }
        let explicit = ids::parse(text, 0).map(Self::Explicit);
        explicit.or_else(|error| ids::parse_time(text).map(Self::AutoSeq).ok_or(error))
    }
}

/// The options of `XADD` or `XTRIM`.
#[derive(Debug, Default)]
pub(super) struct TrimOptions<'a> {
    pub(super) trim: Option<TrimSpec>,
    pub(super) policy: RefPolicy,
    pub(super) no_mkstream: bool,
    /// The producer ID and the idempotent ID. Without the latter, it is derived from the fields.
    pub(super) idmp: Option<(&'a [u8], Option<&'a [u8]>)>,
    /// The ID of `XADD`, and the argument index of the first field.
    pub(super) id: Option<(NewId, usize)>,
}

/// The keyword of an option.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrimKeyword {
    MaxLen,
    MinId,
    Limit,
    Policy(RefPolicy),
    NoMkStream,
    Idmp,
    IdmpAuto,
}

impl TrimKeyword {
    /// Recognizes the option at the start of `rest`, and returns it with its values. A keyword
    /// that lacks its values is not an option.
    fn split(rest: Args<'_>, is_xadd: bool) -> Option<(Self, Args<'_>)> {
        let name = rest.get(0).filter(|name| name.first().is_some_and(u8::is_ascii_alphabetic))?;
        let has_operator = rest.len() > 2 && matches!(&rest[1], b"~" | b"=");
        let threshold = 1 + usize::from(has_operator);
        // Name, keyword, number of values, and whether this command has it.
        let grammar = [
            ("MAXLEN", Self::MaxLen, threshold, true),
            ("MINID", Self::MinId, threshold, true),
            ("LIMIT", Self::Limit, 1, true),
            ("NOMKSTREAM", Self::NoMkStream, 0, is_xadd),
            ("IDMP", Self::Idmp, 2, is_xadd),
            ("IDMPAUTO", Self::IdmpAuto, 1, is_xadd),
        ];
        let row = grammar.iter().find(|(known, .., applies)| *applies && is_keyword(name, known));
        let (keyword, count) = match row {
            Some((_, keyword, count, _)) => (*keyword, *count),
            None => (Self::Policy(RefPolicy::parse(name)?), 0),
        };
        (count < rest.len()).then(|| (keyword, rest.from(1).first(count)))
    }
}

impl<'a> TrimOptions<'a> {
    /// Parses the options from the third argument on. Those of `XADD` end with an ID.
    pub(super) fn parse(args: Args<'a>, is_xadd: bool) -> Result<Self, Error> {
        Self::parse_with(args, is_xadd, false)
    }

    /// Parses the options of a command that a primary has executed. Redis propagates `IDMP` with
    /// the ID that it generated, and keeps a `LIMIT` when it replaces `~` with `=`.
    pub(super) fn parse_executed(args: Args<'a>, is_xadd: bool) -> Result<Self, Error> {
        Self::parse_with(args, is_xadd, true)
    }

    fn parse_with(args: Args<'a>, is_xadd: bool, is_executed: bool) -> Result<Self, Error> {
        let (mut options, mut limit, mut at) = (Self::default(), None, 2);
        while let Some((keyword, values)) = TrimKeyword::split(args.from(at), is_xadd) {
            at += 1 + values.len();
            match keyword {
                TrimKeyword::MaxLen | TrimKeyword::MinId => options.set_trim(keyword, values)?,
                TrimKeyword::Idmp | TrimKeyword::IdmpAuto => options.set_idmp(values)?,
                TrimKeyword::Limit => limit = Some(non_negative(&values[0], NEGATIVE_LIMIT)?),
                TrimKeyword::Policy(policy) => options.policy = policy,
                TrimKeyword::NoMkStream => options.no_mkstream = true,
            }
        }
        match args.get(at) {
            Some(text) if is_xadd => options.id = Some((NewId::parse(text)?, at + 1)),
            Some(_) => return Err(Error::Syntax),
            None => {}
        }
        options.check(limit, is_xadd, is_executed)
    }

    /// `values` are an optional operator and the threshold.
    fn set_trim(&mut self, keyword: TrimKeyword, values: Args<'_>) -> Result<(), Error> {
        let threshold = &values[values.len() - 1];
        let strategy = match keyword {
            _ if self.trim.is_some() => return Err(TWO_STRATEGIES),
            TrimKeyword::MinId => TrimStrategy::MinId(ids::parse(threshold, 0)?),
            _ => TrimStrategy::MaxLen(non_negative(threshold, NEGATIVE_LENGTH)?),
        };
        self.trim = Some(TrimSpec {
            strategy,
            is_approx: &values[0] == b"~",
            limit: None,
            splits_nodes: false,
        });
        Ok(())
    }

    /// `values` are the producer ID and an optional idempotent ID.
    fn set_idmp(&mut self, values: Args<'a>) -> Result<(), Error> {
        let idmp = (values.get(0).unwrap_or_default(), values.get(1));
        match (self.idmp.replace(idmp), idmp) {
            (Some(_), _) => Err(IDMP_TWICE),
            (_, (b"", Some(_))) => Err(NO_PRODUCER),
            (_, (b"", None)) => Err(NO_AUTO_PRODUCER),
            (_, (_, Some(b""))) => Err(NO_NAME),
            _ => Ok(()),
        }
    }

    /// Checks that the options are consistent, and adds the `LIMIT` to the trim.
    fn check(
        mut self,
        limit: Option<usize>,
        is_xadd: bool,
        is_executed: bool,
    ) -> Result<Self, Error> {
        let has_own_id = self.id.is_some_and(|(id, _)| id != NewId::Auto);
        if self.idmp.is_some() && has_own_id && !is_executed {
            return Err(IDMP_WITH_ID);
        }
        let is_approx = self.trim.is_some_and(|trim| trim.is_approx);
        let limit = limit.filter(|_| is_approx || !is_executed);
        match &mut self.trim {
            None if limit.is_some_and(|limit| limit > 0) => Err(LIMIT_WITHOUT_STRATEGY),
            None if !is_xadd => Err(MISSING_STRATEGY),
            _ if limit.is_some() && !is_approx => Err(EXACT_LIMIT),
            trim => {
                let splits_nodes = self.policy != RefPolicy::KeepRef;
                *trim = trim.map(|trim| TrimSpec { limit, splits_nodes, ..trim });
                Ok(self)
            }
        }
    }
}

fn non_negative<N: TryFrom<i64>>(text: &[u8], negative: Error) -> Result<N, Error> {
    N::try_from(args::integer(text)?).map_err(|_| negative)
}

impl TrimSpec {
    /// Removes the given number of oldest entries, skipping with `ACKED` those that a group needs.
    /// Returns the removed IDs if the result may differ from that of `KEEPREF`.
    pub(super) fn apply(
        self,
        stream: &mut StreamView<'_>,
        count: usize,
        policy: RefPolicy,
    ) -> Vec<StreamId> {
        let groups = if policy == RefPolicy::KeepRef { Vec::new() } else { stream.all_groups() };
        if groups.is_empty() {
            stream.remove_first(count);
            return Vec::new();
        }
        let end = if let TrimStrategy::MinId(id) = self.strategy { id } else { StreamId::MAX };
        let mut removed = Vec::new();
        // `false`: oldest first.
        stream.range(StreamId::ZERO, StreamId::MAX, false, |id, _| {
            if removed.len() == count || id >= end {
                return ControlFlow::Break(());
            }
            if policy == RefPolicy::DelRef || !stream.is_needed_by_group(id, &groups) {
                removed.push(id);
            }
            ControlFlow::Continue(())
        });
        for id in &removed {
            stream.remove(*id);
            groups.iter().for_each(|(_, group)| _ = stream.remove_pending(*group, *id));
        }
        removed
    }

    /// The number of oldest entries to trim, given these node limits. `new` is the entry being
    /// appended, if any.
    pub(super) fn entries_to_trim(
        self,
        stream: &StreamView<'_>,
        new: Option<NewEntry<'_>>,
        limits: &PackedLimits,
    ) -> usize {
        let len = stream.len() + usize::from(new.is_some());
        let count = match self.strategy {
            TrimStrategy::MaxLen(max_len) => {
                len.saturating_sub(usize::try_from(max_len).unwrap_or(usize::MAX))
            }
            TrimStrategy::MinId(id) => {
                stream.entries_before(id) + usize::from(new.is_some_and(|(new, _)| new < id))
            }
        };
        if !self.is_approx || count == 0 {
            return count;
        }
        let is_due = count < LARGE_ENTRIES
            || count.is_multiple_of(CHECK_INTERVAL)
            || count == len
            || limits.entries_max > 0 && count >= limits.entries_max;
        if new.is_some() && !is_due && !self.splits_nodes {
            return 0;
        }
        let default_limit = match limits.entries_max {
            0 => TRIM_LIMIT_DEFAULT,
            entries => entries.saturating_mul(TRIM_LIMIT_NODES).min(TRIM_LIMIT_MAX),
        };
        let limit = Some(self.limit.unwrap_or(default_limit)).filter(|limit| *limit > 0);
        // The limit must cover the whole node that is split.
        let reach = len.min(count.saturating_add(limits.entries_max));
        if self.splits_nodes && limit.is_none_or(|limit| limit >= reach) {
            return count;
        }
        let entries_limit = limit.unwrap_or(count).min(count);
        whole_nodes(stream, new, limits, entries_limit)
    }
}

/// The number of entries in the longest prefix of whole nodes with at most `entries_limit` entries.
fn whole_nodes(
    stream: &StreamView<'_>,
    new: Option<NewEntry<'_>>,
    limits: &PackedLimits,
    entries_limit: usize,
) -> usize {
    let hint = stream.trim_hint(limits);
    let (mut trimmed, mut node) = (hint.unwrap_or(0), RedisNode::default());
    if trimmed > entries_limit {
        return 0;
    }
    // The first node that stays is read to its end for the hint, if it is certain to have one.
    let hinted_max = hint
        .filter(|_| limits.entries_max > 0)
        .map(|_| stream.len().saturating_sub(limits.entries_max));
    let first = trimmed;
    let mut add = |id: StreamId, fields: &[&[u8]]| {
        if node.is_full(fields, limits) {
            if trimmed + node.entries > entries_limit {
                stream.set_trim_hint(limits, trimmed, node.entries);
                return ControlFlow::Break(());
            }
            trimmed += std::mem::take(&mut node).entries;
        }
        node.push(id, fields);
        // A node that would exceed the limit stays, as do all later ones.
        let goes_on = trimmed + node.entries <= entries_limit || Some(trimmed) < hinted_max;
        if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let mut flow = ControlFlow::Continue(());
    stream.for_each_from_index(first, |id, fields| {
        let mut items = SmallVec::<&[u8], 16>::new();
        fields.iter().for_each(|item| items.push(item));
        flow = add(id, &items);
        flow
    });
    if let (ControlFlow::Continue(()), Some((id, fields))) = (flow, new) {
        let _ = add(id, &fields.iter().collect::<SmallVec<&[u8], 16>>());
    }
    if trimmed + node.entries <= entries_limit { trimmed + node.entries } else { trimmed }
}

/// The size that entries would have as one stream node in Redis' listpack format.
#[derive(Default)]
struct RedisNode {
    first: StreamId,
    /// The length-prefixed field names of the first entry. Entries with the same names do not
    /// repeat them.
    names: Vec<u8>,
    entries: usize,
    bytes: usize,
}

impl RedisNode {
    /// Whether an entry with these fields and values would start a new node.
    fn is_full(&self, fields: &[&[u8]], limits: &PackedLimits) -> bool {
        let bytes: usize = fields.iter().map(|item| item.len()).sum();
        self.entries > 0
            && (limits.item_bytes_max > 0 && self.bytes + bytes >= limits.item_bytes_max
                || limits.entries_max > 0 && self.entries >= limits.entries_max)
    }

    fn push(&mut self, id: StreamId, fields: &[&[u8]]) {
        const HEADER_BYTES: usize = 7;
        const SMALL_NUMBER: usize = listpack_number_bytes(0);
        let pairs = fields.as_chunks::<2>().0;
        let bytes_from = |first: usize| -> usize {
            pairs.iter().map(|pair| listpack_entry_bytes(pair[first])).sum()
        };
        if self.entries == 0 {
            self.first = id;
            for [name, _] in pairs {
                self.names.extend_from_slice(&name.len().to_le_bytes());
                self.names.extend_from_slice(name);
            }
            // The entry count, the deleted count, the fields, and a terminator.
            self.bytes = HEADER_BYTES + 4 * SMALL_NUMBER + bytes_from(0);
        } else if !self.has_names(fields) {
            self.bytes += SMALL_NUMBER + bytes_from(0);
        }
        let delta_bytes =
            |part: u64, first: u64| listpack_number_bytes(part.wrapping_sub(first) as i64);
        // Flags, ID, values, and the item count.
        self.bytes += 2 * SMALL_NUMBER
            + delta_bytes(id.ms, self.first.ms)
            + delta_bytes(id.seq, self.first.seq)
            + bytes_from(1);
        self.entries += 1;
    }

    fn has_names(&self, fields: &[&[u8]]) -> bool {
        let rest = fields.as_chunks().0.iter().try_fold(&self.names[..], |rest, [name, _]| {
            rest.strip_prefix(&name.len().to_le_bytes())?.strip_prefix(*name)
        });
        rest.is_some_and(<[u8]>::is_empty)
    }
}

/// The slices of an exact `XTRIM`. An approximate one has a `LIMIT`.
pub(super) fn slice_trim(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<Option<RemovalPlan>, Error> {
    if !value.is_long_removal(usize::MAX) {
        return Ok(None);
    }
    let (options, stream) = (TrimOptions::parse(call.args, false)?, value.stream()?);
    let exact = options.trim.filter(|it| !it.is_approx && options.policy == RefPolicy::KeepRef);
    let limits = &value.shard.config().packed_limits.stream;
    let count = exact.map_or(0, |trim| trim.entries_to_trim(&stream, None, limits));
    Ok(value.is_long_removal(count).then(|| {
        let (len, first) =
            (stream.len(), stream.ranks_between(StreamId::ZERO, StreamId::ZERO).start);
        let slices =
            value.slices(count).map(move |it| format!("MAXLEN {}", len.saturating_sub(it.end)));
        RemovalPlan::new(value, count, (call.spec, KeyEvent::XTRIM), slices)
            .with_ranks(value, first..first + count)
    }))
}
