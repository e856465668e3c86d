//! Count-min sketch commands (`CMS.*`).

use eagle_resp::number::{parse_f64, parse_i64};

use super::{
    COLLECTION, GROUP,
    value::{CountMinSketch, SketchSum},
};
use crate::{
    call::{Call, is_keyword},
    command::first_key_at,
    error::Error,
    offload::estimate,
    shard::Shard,
    spec::{CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec, WorkBound},
    types::sketch::{
        self, SketchChange, SketchLookup, SketchView, UpdateContext, UpdateResult, integer_in,
    },
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "cms.initbydim",
        work: WorkBound::Arguments,
        syntax: "key width:integer depth:integer",
        arity: 4,
        summary: "Sets up an empty count-min sketch with a given width and depth.",
        ..sketch::spec!(fast update init_by_dimensions)
    },
    CommandSpec {
        name: "cms.initbyprob",
        work: WorkBound::Arguments,
        syntax: "key error:double probability:double",
        arity: 4,
        summary: "Sets up an empty count-min sketch that is sized for an error bound.",
        ..sketch::spec!(fast update init_by_probability)
    },
    CommandSpec {
        name: "cms.incrby",
        work: WorkBound::Arguments,
        syntax: "key {items: item increment}...",
        arity: -4,
        complexity: "O(N*D) for N items and depth D",
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        summary: "Adds to the counts of items, and reports their new estimates.",
        ..sketch::spec!(update increment)
    },
    CommandSpec {
        name: "cms.query",
        work: WorkBound::Arguments,
        syntax: "key item...",
        complexity: "O(N*D) for N items and depth D",
        summary: "Estimates the counts of items. An estimate is never too low.",
        ..sketch::spec!(query query)
    },
    CommandSpec {
        name: "cms.merge",
        traits: CommandTraits::STORES_WHOLE_SOURCES,
        work: WorkBound::Offload(estimate::all_entries),
        syntax: "destination numkeys source... [WEIGHTS weight:integer...]",
        complexity: "O(N*C) for N sketches with C counters in use",
        summary: "Overwrites a count-min sketch with the weighted sum of others.",
        group: GROUP,
        run: CommandRunner::Shard(merge),
        ..sketch::MERGE_DEFAULTS
    },
    CommandSpec {
        name: "cms.info",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Reports the dimensions and the total count of a count-min sketch.",
        ..sketch::spec!(fast query info)
    },
];

const EXISTS: &str = "CMS: key already exists";
const BAD_DIMENSIONS: Error = Error::Message("CMS: invalid init arguments");

fn init_by_dimensions(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    sketch::require_missing(view, EXISTS)?;
    let width = integer_in(call.arg(2)?, 1..=u64::MAX, "CMS: invalid width")?;
    let depth = integer_in(call.arg(3)?, 1..=u64::MAX, "CMS: invalid depth")?;
    create(call, context, width, depth)
}

fn init_by_probability(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    sketch::require_missing(view, EXISTS)?;
    let fraction = |at: usize, error| {
        parse_f64(&call.args[at]).filter(|it| *it > 0.0 && *it < 1.0).ok_or(Error::Message(error))
    };
    let error = fraction(2, "CMS: invalid overestimation value")?;
    let probability = fraction(3, "CMS: invalid prob value")?;
    // Redis refuses what is 1 in single precision. An older EagleDB accepts and propagates it.
    if !context.is_replicated && probability as f32 >= 1.0 {
        return Err(BAD_DIMENSIONS);
    }
    // Each row halves the probability. A logarithm could round differently on a replica.
    let halves = std::iter::successors(Some(1.0), |bound| Some(bound / 2.0));
    let depth = halves.take_while(|bound| *bound > probability).count();
    create(call, context, (2.0 / error).ceil() as u64, depth as u64)
}

fn create(
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
    width: u64,
    depth: u64,
) -> UpdateResult {
    if !(1..1 << 63).contains(&width.saturating_mul(depth)) {
        return Err(BAD_DIMENSIONS);
    }
    let sketch = CountMinSketch::new(width, depth)
        .filter(|sketch| context.allows_any_size() || !sketch.is_oversized())
        .ok_or(Error::Message("CMS: Insufficient memory to create the key"))?;
    call.reply.ok();
    Ok(SketchChange::Whole(sketch.into_changes()))
}

fn increment(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    if !call.args.len().is_multiple_of(2) {
        return Err(Error::Arity(call.spec.name));
    }
    let mut sketch = CountMinSketch::open(view?)?;
    call.reply.array(call.args.len() / 2 - 1);
    for at in (2..call.args.len()).step_by(2) {
        let amount =
            parse_i64(&call.args[at + 1]).ok_or(Error::Message("CMS: Cannot parse number"))?;
        let amount = amount.try_into().or(Err(Error::Message("CMS: Number cannot be negative")))?;
        match sketch.increment(&call.args[at], amount) {
            u32::MAX => call.reply.error_line("CMS: INCRBY overflow"),
            estimate => call.reply.integer(estimate.into()),
        }
        context.check_size(&sketch.pages)?;
    }
    Ok(SketchChange::Partial(sketch.into_changes()))
}

fn query(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let sketch = CountMinSketch::open(view?)?;
    call.reply.array(call.args.len() - 2);
    call.args.iter().skip(2).for_each(|item| call.reply.integer(sketch.estimate(item).into()));
    Ok(())
}

fn merge(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let found = shard.peek(call.db, first_key_at(shard, call, 1)?, call.now);
    let CountMinSketch { width, depth, .. } =
        CountMinSketch::open(SketchView::open(shard, found, &COLLECTION)?)?;
    let weights = parse_weights(call)?;
    let sources = sketch::merge_sources(shard, call, &COLLECTION, weights.len())?;
    let sources = sources.into_iter().map(CountMinSketch::open).collect::<Result<Vec<_>, _>>()?;
    if sources.iter().any(|source| (source.width, source.depth) != (width, depth)) {
        return Err(Error::Message("CMS: width/depth is not equal"));
    }
    let sum = SketchSum::new(&sources, &weights).ok_or(Error::Message("CMS: MERGE overflow"))?;
    sketch::run_update(shard, call, &COLLECTION, |view, call, _| {
        let mut sketch = CountMinSketch::open(view?)?;
        sketch.assign(&sum);
        call.reply.ok();
        Ok(SketchChange::Partial(sketch.into_changes()))
    })
}

/// The weight of each source of `CMS.MERGE`.
fn parse_weights(call: &Call<'_>) -> Result<Vec<i64>, Error> {
    let count = match parse_i64(call.arg(2)?).ok_or(Error::Message("CMS: invalid numkeys"))? {
        ..=0 => return Err(Error::Message("CMS: Number of keys must be positive")),
        count => count as usize,
    };
    let (rest, is_option) = (call.args.from(3), |arg: &[u8]| is_keyword(arg, "WEIGHTS"));
    if rest.len() == count {
        return Ok(vec![1; count]);
    } else if !rest.iter().any(is_option) {
        return Err(Error::Message("CMS: wrong number of keys"));
    } else if rest.len() != 2 * count + 1 || !is_option(&rest[count]) {
        return Err(Error::Message("CMS: wrong number of keys/weights"));
    }
    let weights: Option<_> = rest.iter().skip(count + 1).map(parse_i64).collect();
    weights.ok_or(Error::Message("CMS: invalid weight value"))
}

fn info(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let CountMinSketch { width, depth, count, .. } = CountMinSketch::open(view?)?;
    call.reply.map(3);
    sketch::reply_fields(&[("width", width), ("depth", depth), ("count", count)], &mut call.reply);
    Ok(())
}
