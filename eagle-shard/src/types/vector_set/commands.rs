//! The vector set commands (`VADD`, `VSIM`, ...), and the handlers of the simple reads.
//!
//! A command is a function of its set, if that exists. So the same function is its planner for
//! tiering ([`ValueReads`]).

use std::ops::ControlFlow;

use eagle_resp::{Reply, number::parse_i64};

use super::{
    COLLECTION, GROUP, similar,
    value::{VectorSet, element_key, element_name},
    vector::Quantization,
    write,
};
use crate::{
    call::{Call, is_keyword},
    command::first_key_at,
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    types::sketch::{READ_DEFAULTS, WRITE_DEFAULTS, reply_fields},
    value::collection::ranked::RankBound,
};

/// Spec defaults with the handler and the planner of a function.
macro_rules! spec {
    (read $function:expr) => {
        CommandSpec {
            group: GROUP,
            arity: 3,
            syntax: "key element",
            complexity: "O(1)",
            run: CommandRunner::Shard(|shard, call| {
                let found = find_for_read(shard, call)?;
                $function(open(shard, found), call).map(drop)
            }),
            value_reads: ValueReads::Planned(|value, call| {
                $function(planned(value), call).map(drop)
            }),
            ..READ_DEFAULTS
        }
    };
    (write $function:expr) => {
        CommandSpec {
            group: GROUP,
            complexity: "O(log(N)) for N elements",
            run: CommandRunner::Shard(|shard, call| write::run(shard, call, $function)),
            value_reads: ValueReads::Planned(|value, call| write::plan(value, call, $function)),
            ..WRITE_DEFAULTS
        }
    };
}

const FAST_READ: CommandFlags = CommandFlags::READONLY.union(CommandFlags::FAST);

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "vadd",
        work: WorkBound::Arguments,
        syntax: "key [REDUCE reduced-dimensions:integer] \
                 {vector: FP32 blob | VALUES {values: dimensions:integer component:double...}} \
                 element [CAS] [quantization: NOQUANT | Q8 | BIN] [EF effort:integer] \
                 [SETATTR attributes] [M links:integer]",
        arity: -5,
        summary: "Puts an element into a vector set, or replaces its vector.",
        ..spec!(write write::add)
    },
    CommandSpec {
        name: "vrem",
        work: WorkBound::Arguments,
        syntax: "key element",
        arity: 3,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        summary: "Takes an element out of a vector set. The key goes with the last one.",
        ..spec!(write write::remove)
    },
    CommandSpec {
        name: "vsetattr",
        work: WorkBound::Arguments,
        syntax: "key element attributes",
        arity: 4,
        summary: "Replaces the JSON attributes of an element. An empty string clears them.",
        ..spec!(write write::set_attributes)
    },
    CommandSpec {
        name: "vsim",
        work: WorkBound::Offload(similar::estimate),
        traits: CommandTraits::EXPENSIVE,
        syntax: "key {target: ELE element | FP32 blob | \
                 VALUES {values: dimensions:integer component:double...}} [WITHSCORES] \
                 [WITHATTRIBS] [COUNT count:integer] [EPSILON distance:double] [EF effort:integer] \
                 [FILTER expression] [FILTER-EF filter-effort:integer] [TRUTH] [NOTHREAD]",
        arity: -4,
        complexity: "O(E*log(N)) for an effort E and N elements; O(N) with TRUTH",
        summary: "Finds the elements whose vectors are nearest to a vector or to an element.",
        run: CommandRunner::Shard(similar::run_search),
        ..spec!(read similar::search)
    },
    CommandSpec {
        name: "vlinks",
        work: WorkBound::Unbounded,
        syntax: "key element [WITHSCORES]",
        arity: -3,
        complexity: "O(M) for M links; that of VSIM for an element that has none",
        summary: "Lists an element's neighbors in each layer of the search graph.",
        ..spec!(read similar::links)
    },
    CommandSpec {
        name: "vcard",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: FAST_READ,
        time_class: TimeClass::Constant,
        summary: "Counts the elements of a vector set.",
        ..spec!(read count)
    },
    CommandSpec {
        name: "vdim",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: FAST_READ,
        time_class: TimeClass::Constant,
        summary: "Reports how many dimensions the stored vectors have.",
        ..spec!(read dimensions)
    },
    CommandSpec {
        name: "vinfo",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: FAST_READ,
        time_class: TimeClass::Constant,
        summary: "Reports the parameters and the size of a vector set.",
        ..spec!(read info)
    },
    CommandSpec {
        name: "vemb",
        work: WorkBound::Arguments,
        syntax: "key element [RAW]",
        arity: -3,
        flags: FAST_READ,
        complexity: "O(D) for D dimensions",
        summary: "Reads an element's vector, as exactly as its quantization allows.",
        ..spec!(read embedding)
    },
    CommandSpec {
        name: "vgetattr",
        work: WorkBound::Arguments,
        flags: FAST_READ,
        time_class: TimeClass::Constant,
        summary: "Reads the JSON attributes of an element.",
        ..spec!(read get_attributes)
    },
    CommandSpec {
        name: "vismember",
        work: WorkBound::Arguments,
        since: "8.2.0",
        time_class: TimeClass::Constant,
        summary: "Tests whether a vector set has an element.",
        ..spec!(read is_member)
    },
    CommandSpec {
        name: "vrandmember",
        work: WorkBound::Arguments,
        syntax: "key [count:integer]",
        arity: -2,
        complexity: "O(C) for a count of C",
        summary: "Picks elements of a vector set at random.",
        group: GROUP,
        run: CommandRunner::Shard(random),
        value_reads: ValueReads::Planned(plan_random),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "vrange",
        work: WorkBound::Unbounded,
        syntax: "key start:string end:string [count:integer]",
        arity: -4,
        since: "8.4.0",
        complexity: "O(log(N)+C) for N elements, of which C are listed",
        summary: "Lists the elements between two names, in the order of their bytes.",
        ..spec!(read range)
    },
];

/// The set under a command's key. Most commands report bad arguments before a wrong type.
pub(super) type OpenedSet<'a> = Result<Option<VectorSet<'a>>, Error>;

pub(super) fn find_for_read(shard: &mut Shard, call: &Call<'_>) -> Result<Option<FoundKey>, Error> {
    Ok(shard.find_for_read(call.db, first_key_at(shard, call, 1)?, call.now))
}

pub(super) fn open(shard: &Shard, found: Option<FoundKey>) -> OpenedSet<'_> {
    let Some(found) = found else { return Ok(None) };
    // A start with `accept-damage` may have lost any of its records.
    let set = VectorSet::open(shard.entries(&COLLECTION, found)?)
        .filter(|set| set.entries.len() > set.first_rank());
    set.map(Some).ok_or(Error::Message("ERR the vector set is damaged"))
}

pub(super) fn planned<'a>(value: &'a PlannedValue<'_>) -> OpenedSet<'a> {
    value.entries(&COLLECTION).map(VectorSet::open)
}

fn count(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.integer(set?.map_or(0, |set| set.len() as i64));
    Ok(())
}

fn dimensions(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let set = set?.ok_or(Error::Message("ERR key does not exist"))?;
    call.reply.integer(set.header.dimensions as i64);
    Ok(())
}

fn info(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let Some(set @ VectorSet { header, entries }) = set? else {
        call.reply.null_array();
        return Ok(());
    };
    let fields = [
        ("hnsw-m", header.degree),
        ("vector-dim", header.dimensions),
        ("projection-input-dim", header.input_dimensions),
        ("size", set.len()),
        ("max-level", entries.graph().map_or(0, |graph| graph.top_layer())),
        ("attributes-count", header.attribute_count),
        // Sets and elements have no such numbers here, but clients expect the fields.
        ("vset-uid", 0),
        ("hnsw-max-node-uid", set.len()),
    ];
    call.reply.map(1 + fields.len());
    call.reply.simple("quant-type");
    call.reply.simple(header.quantization.name());
    reply_fields(&fields.map(|(name, number)| (name, number as u64)), &mut call.reply);
    Ok(())
}

fn embedding(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    if !call.args.iter().skip(3).all(|option| is_keyword(option, "RAW")) {
        return Err(Error::Message("ERR invalid option"));
    }
    let (name, reply) = (call.arg(2)?, &mut call.reply);
    match set?.and_then(|set| Some((set.header, set.get(name)?.0))) {
        None => reply.null(),
        Some((header, vector)) if call.args.len() == 3 => {
            reply.array(header.dimensions);
            for number in header.quantization.decode(vector, header.dimensions) {
                reply.double(number.into());
            }
        }
        Some((header, vector)) => {
            let has_range = header.quantization == Quantization::Int8;
            reply.array(3 + usize::from(has_range));
            reply.simple(header.quantization.name());
            reply.bulk(vector.components());
            reply.double(vector.norm().into());
            if has_range {
                reply.double(vector.range().into());
            }
        }
    }
    Ok(())
}

fn get_attributes(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    reply_attributes(set?, call.arg(2)?, &mut call.reply);
    Ok(())
}

pub(super) fn reply_attributes(set: Option<VectorSet<'_>>, name: &[u8], reply: &mut Reply<'_>) {
    match set.and_then(|set| set.get(name)) {
        None | Some((_, [])) => reply.null(),
        Some((_, attributes)) => reply.bulk(attributes),
    }
}

fn is_member(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let name = call.arg(2)?;
    call.reply.boolean(set?.is_some_and(|set| set.get(name).is_some()));
    Ok(())
}

/// The optional last argument, at this index.
fn count_at(call: &Call<'_>, at: usize, error: &'static str) -> Result<Option<i64>, Error> {
    if call.args.len() > at + 1 {
        return Err(Error::Arity(call.spec.name));
    }
    call.args.get(at).map(|text| parse_i64(text).ok_or(Error::Message(error))).transpose()
}

const BAD_RANDOM_COUNT: &str = "ERR COUNT value is not an integer";

fn random(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let count = count_at(call, 2, BAD_RANDOM_COUNT)?;
    let found = if count == Some(0) { None } else { find_for_read(shard, call)? };
    let rng = shard.rng.fork();
    match (open(shard, found)?, count) {
        (None, None) => call.reply.null(),
        (None, Some(_)) => call.reply.array(0),
        (Some(_), Some(count)) if count < -i64::MAX / 2 => return Err(Error::OutOfRange),
        (Some(set), _) => {
            let ranks = random_ranks(set, count, set.entries.fork_rng().unwrap_or(rng));
            if count.is_some() {
                call.reply.array(ranks.len());
            }
            for rank in ranks {
                if reply_names(set, rank, 1, &mut call.reply).is_break() {
                    break;
                }
            }
        }
    }
    Ok(())
}

fn plan_random(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let count = count_at(call, 2, BAD_RANDOM_COUNT)?;
    let Some(set) = planned(value)? else { return Ok(()) };
    if let Some((elements, rng)) = value.elements().zip(set.entries.fork_rng()) {
        let ranks = random_ranks(set, count, rng);
        if ranks.len() < set.len() {
            elements.fetcher.fetch_each(ranks, |rank| _ = elements.ranks(rank..rank + 1));
        } else {
            elements.all();
        }
    }
    Ok(())
}

/// The ranks of random elements, which are distinct if `count` is positive.
fn random_ranks(
    set: VectorSet<'_>,
    count: Option<i64>,
    mut rng: fastrand::Rng,
) -> impl ExactSizeIterator<Item = usize> + use<> {
    let (first, len, count) = (set.first_rank(), set.len(), count.unwrap_or(-1));
    let wanted = if count < 0 { count.unsigned_abs() as usize } else { len.min(count as usize) };
    // A Fisher-Yates shuffle that stores only the places that it has changed.
    let mut swapped = std::collections::HashMap::new();
    (0..wanted).map(move |nth| {
        if count < 0 {
            return first + rng.usize(..len);
        }
        let picked = rng.usize(nth..len);
        first + swapped.insert(picked, *swapped.get(&nth).unwrap_or(&nth)).unwrap_or(picked)
    })
}

/// Writes the names of `count` elements from a rank on. Breaks if the reply is truncated.
fn reply_names(
    set: VectorSet<'_>,
    rank: usize,
    mut count: usize,
    reply: &mut Reply<'_>,
) -> ControlFlow<()> {
    if count > 0 {
        set.entries.for_each_from_rank(rank, false, |(key, _)| {
            reply.bulk(element_name(key).unwrap_or_default());
            count -= 1;
            if count == 0 { ControlFlow::Break(()) } else { reply.break_if_truncated() }
        });
    }
    reply.break_if_truncated()
}

fn range(set: OpenedSet<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let count = count_at(call, 4, "ERR invalid COUNT value")?;
    let (start, end) = (call.arg(2)?, call.arg(3)?);
    let is_valid = |bound: &[u8]| matches!(bound, b"-" | b"+" | [b'[' | b'(', _, ..]);
    if !is_valid(start) {
        return Err(Error::Message("ERR invalid start range format"));
    } else if !is_valid(end) {
        return Err(Error::Message("ERR invalid end range format"));
    } else if start == b"+" || end == b"-" {
        return Err(Error::Message(
            "ERR '-' can only be used as first argument, '+' only as second",
        ));
    }
    let Some(set) = set? else {
        call.reply.array(0);
        return Ok(());
    };
    let rank = |bound: &[u8], after: u8| match (bound[0], &element_key(&bound[1..])) {
        (b'-', _) => set.first_rank(),
        (b'+', _) => set.entries.len(),
        (kind, key) if kind == after => set.entries.count_before(RankBound::AfterItem(key)),
        (_, key) => set.entries.count_before(RankBound::Item(key)),
    };
    let ranks = rank(start, b'(')..rank(end, b'[');
    let count =
        count.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX).min(ranks.len());
    set.entries.fetch_ranks(ranks.start..ranks.start + count);
    call.reply.array(count);
    let _ = reply_names(set, ranks.start, count, &mut call.reply);
    Ok(())
}
