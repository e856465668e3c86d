//! Top-k commands (`TOPK.*`).

use eagle_resp::{
    Args, OwnedArgs, Reply,
    number::{parse_f64, parse_u64},
};

use super::{
    COLLECTION, GROUP,
    value::{IMPORTED_K_MAX, ITEM_BYTES_MAX, K_MAX, TopKList},
};
use crate::{
    call::{Call, is_keyword},
    error::Error,
    shard::Shard,
    spec::{CommandSpec, KeyFlags, KeySpec, ReplEffect, WorkBound},
    types::sketch::{self, SketchChange, SketchLookup, UpdateContext, UpdateResult, integer_in},
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "topk.reserve",
        work: WorkBound::Arguments,
        syntax: "key topk:integer [params: width:integer depth:integer decay:double]",
        summary: "Sets up an empty list of the k most frequent items.",
        ..sketch::spec!(fast update reserve)
    },
    CommandSpec {
        name: "topk.add",
        work: WorkBound::Arguments,
        syntax: "key item...",
        complexity: "O(N*(K+D)) for N items, a list of K, and depth D",
        summary: "Counts items, and reports those that they push out of a top-k list.",
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        ..sketch::spec!(update add)
    },
    CommandSpec {
        name: "topk.incrby",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Rewritten(propagate_increments),
        syntax: "key {items: item increment}...",
        arity: -4,
        complexity: "O(N*(K+D*I)) for N items, a list of K, depth D and increment I",
        summary: "Like TOPK.ADD, with a number of occurrences for each item.",
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        ..sketch::spec!(update increment)
    },
    CommandSpec {
        name: "topk.query",
        work: WorkBound::Arguments,
        syntax: "key item...",
        complexity: "O(N*K) for N items and a list of K",
        summary: "Tests which of the given items are in a top-k list.",
        ..sketch::spec!(query query)
    },
    CommandSpec {
        name: "topk.count",
        work: WorkBound::Arguments,
        syntax: "key item...",
        complexity: "O(N*D) for N items and depth D",
        summary: "Estimates how often a top-k list has seen items. An estimate may be too low.",
        ..sketch::spec!(query count)
    },
    CommandSpec {
        name: "topk.list",
        work: WorkBound::Unbounded,
        syntax: "key [WITHCOUNT]",
        arity: -2,
        complexity: "O(K*log(K)) for a list of K",
        summary: "Lists the most frequent items, in descending order.",
        ..sketch::spec!(query list)
    },
    CommandSpec {
        name: "topk.info",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Reports the parameters of a top-k list.",
        ..sketch::spec!(fast query info)
    },
];

/// The width, depth and decay of a list that is created without them.
const DEFAULT_PARAMS: (u64, u64, f64) = (8, 7, 0.9);
const INCREMENT_MAX: u64 = 100_000;
/// The [`TopKList::steps`] that a client's command may take: a base, and more for each item. The
/// base is enough for 95 of the largest increments that collide in all rows of a default list.
const STEPS_BASE: u64 = 1 << 26;
const STEPS_PER_ITEM: u64 = 4096;
const BAD_DECAY: Error = Error::Message("TopK: invalid decay value. must be '<= 1' & '> 0'");
/// Redis has these spaces too.
const BAD_INCREMENT: &str = concat!(
    "TopK: increment must be an integer greater or equal to 0",
    "                            and smaller or equal to 100,000"
);

fn reserve(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    if ![3, 6].contains(&call.args.len()) {
        return Err(Error::Arity(call.spec.name));
    }
    sketch::require_missing(view, "TopK: key already exists")?;
    let k_max = if context.allows_any_size() { IMPORTED_K_MAX } else { K_MAX };
    let k = integer_in(call.arg(2)?, 1..=k_max, "TopK: invalid k")?;
    let (width, depth, decay) = match call.args.get(3) {
        None => DEFAULT_PARAMS,
        Some(width) => (
            integer_in(width, 1..=u32::MAX.into(), "TopK: invalid width")?,
            integer_in(call.arg(4)?, 1..=u32::MAX.into(), "TopK: invalid depth")?,
            parse_f64(call.arg(5)?).filter(|it| *it > 0.0 && *it <= 1.0).ok_or(BAD_DECAY)?,
        ),
    };
    let list = TopKList::new(k, width, depth, decay)
        .filter(|list| context.allows_any_size() || !list.is_oversized())
        .ok_or(Error::Message("ERR Insufficient memory to create topk data structure"))?;
    call.reply.ok();
    Ok(SketchChange::Whole(list.into_changes()))
}

fn add(view: SketchLookup<'_>, call: &mut Call<'_>, context: &UpdateContext<'_>) -> UpdateResult {
    let mut list = TopKList::open(view?)?;
    call.reply.array(call.args.len() - 2);
    for item in call.args.iter().skip(2) {
        add_item(&mut list, item, 1, context, &mut call.reply)?;
    }
    Ok(SketchChange::Partial(list.into_changes()))
}

fn increment(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    if !call.args.len().is_multiple_of(2) {
        return Err(Error::Arity(call.spec.name));
    }
    let mut list = TopKList::open(view?)?;
    // The first invalid increment ends the command, and its error ends the reply.
    let amounts: Vec<_> = valid_increments(call.args).collect();
    let has_error = amounts.len() < call.args.len() / 2 - 1;
    call.reply.array(amounts.len() + usize::from(has_error));
    for (nth, (item, amount)) in (0..).zip(call.args.iter().skip(2).step_by(2).zip(&amounts)) {
        if !context.is_replicated && list.steps > STEPS_BASE + nth * STEPS_PER_ITEM {
            return Err(Error::Message("TopK: too many large increments at once"));
        }
        add_item(&mut list, item, *amount as u32, context, &mut call.reply)?;
    }
    if has_error {
        call.reply.error_line(BAD_INCREMENT);
    }
    Ok(if amounts.is_empty() {
        SketchChange::None
    } else {
        SketchChange::Partial(list.into_changes())
    })
}

fn valid_increments(args: Args<'_>) -> impl Iterator<Item = u64> {
    let parse = |text| parse_u64(text).filter(|amount| *amount <= INCREMENT_MAX);
    args.iter().skip(3).step_by(2).map_while(parse)
}

/// Replicas get only the increments that were applied.
fn propagate_increments(_: &Shard, args: Args<'_>) -> Vec<OwnedArgs> {
    let applied = args.iter().skip(1).take(1 + 2 * valid_increments(args).count());
    vec![std::iter::once(&b"TOPK.INCRBY"[..]).chain(applied).collect()]
}

fn add_item(
    list: &mut TopKList<'_>,
    item: &[u8],
    amount: u32,
    context: &UpdateContext<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    if item.len() > ITEM_BYTES_MAX && !context.allows_any_size() {
        return Err(Error::Message("TopK: item is too long"));
    }
    match list.add(item, amount) {
        Some(expelled) => reply.bulk(&expelled),
        None => reply.null(),
    }
    context.check_size(&list.pages)
}

fn query(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let mut list = TopKList::open(view?)?;
    call.reply.array(call.args.len() - 2);
    call.args.iter().skip(2).for_each(|item| call.reply.boolean(list.find(item).is_some()));
    list.cache_index();
    Ok(())
}

fn count(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let list = TopKList::open(view?)?;
    call.reply.array(call.args.len() - 2);
    call.args.iter().skip(2).for_each(|item| call.reply.integer(list.estimate(item).into()));
    Ok(())
}

fn list(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let has_counts = match call.args.len() {
        2 => false,
        3 if is_keyword(call.arg(2)?, "WITHCOUNT") => true,
        3 => return Err(Error::Message("WITHCOUNT keyword expected")),
        _ => return Err(Error::Arity(call.spec.name)),
    };
    let list = TopKList::open(view?)?;
    let items = list.list();
    call.reply.array(items.len() * (1 + usize::from(has_counts)));
    for (item, count) in items {
        call.reply.bulk(item);
        if has_counts {
            call.reply.integer(count.into());
        }
    }
    Ok(())
}

fn info(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let TopKList { k, width, depth, decay, .. } = TopKList::open(view?)?;
    call.reply.map(4);
    sketch::reply_fields(&[("k", k), ("width", width), ("depth", depth)], &mut call.reply);
    call.reply.simple("decay");
    call.reply.double(decay);
    Ok(())
}
