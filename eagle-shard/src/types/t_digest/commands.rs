//! t-digest commands (`TDIGEST.*`).

use eagle_resp::number::{parse_f64, parse_i64};

use super::{
    COLLECTION, GROUP,
    estimate::RankCurve,
    value::{COMPRESSION_MAX, DigestHeader, IMPORTED_COMPRESSION_MAX, TDigest},
};
use crate::{
    call::{Call, is_keyword},
    command::{args::OptionParser, first_key_at},
    error::Error,
    shard::Shard,
    spec::{CommandRunner, CommandSpec, WorkBound},
    types::sketch::{self, SketchChange, SketchLookup, SketchView, UpdateContext, UpdateResult},
};

const ESTIMATE_COMPLEXITY: &str = "O((N+C)*log(C)) for N arguments and compression C";

/// Spec defaults for a function of the digest's [`RankCurve`].
macro_rules! estimate_spec {
    ($function:expr) => {
        sketch::spec!(query | view, call | RankCurve::read(&view?, &mut |it| $function(it, call)))
    };
}

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "tdigest.create",
        work: WorkBound::Arguments,
        syntax: "key [COMPRESSION compression:integer]",
        arity: -2,
        summary: "Sets up an empty t-digest.",
        ..sketch::spec!(fast update create)
    },
    CommandSpec {
        name: "tdigest.reset",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Discards the observations of a t-digest, and keeps its compression.",
        ..sketch::spec!(fast update reset)
    },
    CommandSpec {
        name: "tdigest.add",
        work: WorkBound::Arguments,
        syntax: "key value:double...",
        complexity: "O(N*log(C)) on average, for N values and compression C",
        summary: "Records observations in a t-digest.",
        ..sketch::spec!(update add)
    },
    CommandSpec {
        name: "tdigest.merge",
        work: WorkBound::Arguments,
        syntax: "destination numkeys source... [COMPRESSION compression:integer] [OVERRIDE]",
        complexity: "O(N*C*log(C)) for N digests of compression C",
        summary: "Adds the observations of several t-digests to another.",
        group: GROUP,
        run: CommandRunner::Shard(merge),
        ..sketch::MERGE_DEFAULTS
    },
    CommandSpec {
        name: "tdigest.min",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Reports the smallest observation of a t-digest.",
        ..sketch::spec!(fast query extreme::<false>)
    },
    CommandSpec {
        name: "tdigest.max",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Reports the largest observation of a t-digest.",
        ..sketch::spec!(fast query extreme::<true>)
    },
    CommandSpec {
        name: "tdigest.quantile",
        work: WorkBound::Arguments,
        syntax: "key quantile:double...",
        complexity: ESTIMATE_COMPLEXITY,
        summary: "Estimates the values at given quantiles.",
        ..estimate_spec!(quantile)
    },
    CommandSpec {
        name: "tdigest.cdf",
        work: WorkBound::Arguments,
        syntax: "key value:double...",
        complexity: ESTIMATE_COMPLEXITY,
        summary: "Estimates the share of observations below each given value.",
        ..estimate_spec!(cdf)
    },
    CommandSpec {
        name: "tdigest.rank",
        work: WorkBound::Arguments,
        syntax: "key value:double...",
        complexity: ESTIMATE_COMPLEXITY,
        summary: "Estimates the number of observations below each given value.",
        ..estimate_spec!(rank::<false>)
    },
    CommandSpec {
        name: "tdigest.revrank",
        work: WorkBound::Arguments,
        syntax: "key value:double...",
        complexity: ESTIMATE_COMPLEXITY,
        summary: "Estimates the number of observations above each given value.",
        ..estimate_spec!(rank::<true>)
    },
    CommandSpec {
        name: "tdigest.byrank",
        work: WorkBound::Arguments,
        syntax: "key rank:integer...",
        complexity: ESTIMATE_COMPLEXITY,
        summary: "Estimates the values at given ranks, counted from the smallest.",
        ..estimate_spec!(by_rank::<false>)
    },
    CommandSpec {
        name: "tdigest.byrevrank",
        work: WorkBound::Arguments,
        syntax: "key rank:integer...",
        complexity: ESTIMATE_COMPLEXITY,
        summary: "Estimates the values at given ranks, counted from the largest.",
        ..estimate_spec!(by_rank::<true>)
    },
    CommandSpec {
        name: "tdigest.trimmed_mean",
        work: WorkBound::Arguments,
        syntax: "key low-quantile:double high-quantile:double",
        arity: 4,
        complexity: "O(C*log(C)) for compression C",
        summary: "Estimates the mean of the observations between two quantiles.",
        ..estimate_spec!(trimmed_mean)
    },
    CommandSpec {
        name: "tdigest.info",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Reports the compression, size and number of observations of a t-digest.",
        ..sketch::spec!(fast query info)
    },
];

const DEFAULT_COMPRESSION: u64 = 100;
const WRONG_KEYWORD: Error = Error::Message("ERR T-Digest: wrong keyword");

fn require(condition: bool, error: &'static str) -> Result<(), Error> {
    condition.then_some(()).ok_or(Error::Message(error))
}

fn parse_compression(text: &[u8], context: &UpdateContext<'_>) -> Result<u64, Error> {
    let max = if context.allows_any_size() { IMPORTED_COMPRESSION_MAX } else { COMPRESSION_MAX };
    let number = parse_i64(text)
        .ok_or(Error::Message("ERR T-Digest: error parsing compression parameter"))?;
    require(number > 0, "ERR T-Digest: compression parameter needs to be a positive integer")?;
    require(number as u64 <= max, "ERR T-Digest: allocation failed")?;
    Ok(number as u64)
}

/// Parses all arguments after the key.
fn parse_all<T>(
    call: &Call<'_>,
    parse: fn(&[u8]) -> Option<T>,
    error: &'static str,
) -> Result<Vec<T>, Error> {
    call.args.iter().skip(2).map(|text| parse(text).ok_or(Error::Message(error))).collect()
}

fn create(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    if ![2, 4].contains(&call.args.len()) {
        return Err(Error::Arity(call.spec.name));
    }
    require(!view?.exists(), "ERR T-Digest: key already exists")?;
    let compression = match call.args.get(2) {
        None => DEFAULT_COMPRESSION,
        Some(option) if is_keyword(option, "COMPRESSION") => {
            parse_compression(call.arg(3)?, context)?
        }
        Some(_) => return Err(WRONG_KEYWORD),
    };
    call.reply.ok();
    Ok(SketchChange::Whole(TDigest::new(compression).into_entries()))
}

fn reset(view: SketchLookup<'_>, call: &mut Call<'_>, _: &UpdateContext<'_>) -> UpdateResult {
    let empty = TDigest::new(DigestHeader::open(&view?)?.compression);
    call.reply.ok();
    Ok(SketchChange::Whole(empty.into_entries()))
}

fn add(view: SketchLookup<'_>, call: &mut Call<'_>, _: &UpdateContext<'_>) -> UpdateResult {
    let view = view?;
    let header = DigestHeader::open(&view)?;
    let values = parse_all(call, parse_f64, "ERR T-Digest: error parsing val parameter")?;
    let are_finite = values.iter().all(|value| value.is_finite());
    require(are_finite, "ERR T-Digest: val parameter needs to be a finite number")?;
    call.reply.ok();
    TDigest::add(&view, header, &values)
}

fn merge(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let count =
        parse_i64(call.arg(2)?).ok_or(Error::Message("ERR T-Digest: error parsing numkeys"))?;
    require(count > 0, "ERR T-Digest: numkeys needs to be a positive integer")?;
    let (count, arity) = (count as usize, Error::Arity(call.spec.name));
    if count > call.args.len() - 3 {
        return Err(arity);
    }
    let (mut compression, mut overrides) = (None, false);
    let mut options = OptionParser::new(call.args, 3 + count);
    while let Some(option) = options.next() {
        if is_keyword(option, "COMPRESSION") {
            let text = options.next().ok_or(arity)?;
            compression = Some(parse_compression(text, &UpdateContext::of_command(shard))?);
        } else if is_keyword(option, "OVERRIDE") {
            overrides = true;
        } else {
            return Err(WRONG_KEYWORD);
        }
    }
    let found = shard.peek(call.db, first_key_at(shard, call, 1)?, call.now);
    let own =
        TDigest::load(&SketchView::open(shard, found, &COLLECTION)?).ok().filter(|_| !overrides);
    let sources = sketch::merge_sources(shard, call, &COLLECTION, count)?;
    let mut largest = 0;
    for source in &sources {
        largest = largest.max(DigestHeader::open(source)?.compression);
    }
    let inherited = own.as_ref().map_or(largest, |own| own.header.compression);
    let mut merged = TDigest::new(compression.unwrap_or(inherited));
    for digest in own.map(Ok).into_iter().chain(sources.iter().map(TDigest::load)) {
        merged.merge(&digest?)?;
    }
    sketch::run_update(shard, call, &COLLECTION, |_, call, _| {
        call.reply.ok();
        Ok(SketchChange::Whole(merged.into_entries()))
    })
}

fn extreme<const IS_MAX: bool>(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let header = DigestHeader::open(&view?)?;
    let value = if IS_MAX { header.max } else { header.min };
    call.reply.double(if header.weight > 0 { value } else { f64::NAN });
    Ok(())
}

/// Replies with an estimate for each input. Those of an empty digest are NaN.
fn reply_estimates<T>(
    curve: Option<&RankCurve>,
    call: &mut Call<'_>,
    inputs: Vec<T>,
    estimate: impl Fn(&RankCurve, T) -> f64,
) {
    call.reply.array(inputs.len());
    for input in inputs {
        call.reply.double(curve.map_or(f64::NAN, |curve| estimate(curve, input)));
    }
}

fn are_quantiles(numbers: &[f64]) -> bool {
    numbers.iter().all(|number| (0.0..=1.0).contains(number))
}

fn quantile(curve: Option<&RankCurve>, call: &mut Call<'_>) -> Result<(), Error> {
    let quantiles = parse_all(call, parse_f64, "ERR T-Digest: error parsing quantile")?;
    require(are_quantiles(&quantiles), "ERR T-Digest: quantile should be in [0,1]")?;
    reply_estimates(curve, call, quantiles, |curve, share| curve.value_at(share * curve.total));
    Ok(())
}

fn cdf(curve: Option<&RankCurve>, call: &mut Call<'_>) -> Result<(), Error> {
    let values = parse_all(call, parse_f64, "ERR T-Digest: error parsing cdf")?;
    reply_estimates(curve, call, values, |curve, value| curve.rank_of(value) / curve.total);
    Ok(())
}

fn rank<const IS_REVERSE: bool>(
    curve: Option<&RankCurve>,
    call: &mut Call<'_>,
) -> Result<(), Error> {
    let values = parse_all(call, parse_f64, "ERR T-Digest: error parsing value")?;
    // A half rounds down, so an observation does not count itself.
    let round = |rank: f64| (rank - 0.5).ceil() as i64;
    call.reply.array(values.len());
    for value in values {
        call.reply.integer(match curve {
            None => -2,
            Some(curve) if IS_REVERSE && value > curve.max => -1,
            Some(curve) if IS_REVERSE => round(curve.total - curve.rank_of(value)),
            Some(curve) if value < curve.min => -1,
            Some(curve) => round(curve.rank_of(value)),
        });
    }
    Ok(())
}

fn by_rank<const IS_REVERSE: bool>(
    curve: Option<&RankCurve>,
    call: &mut Call<'_>,
) -> Result<(), Error> {
    let ranks = parse_all(call, parse_i64, "ERR T-Digest: error parsing rank")?;
    require(ranks.iter().all(|rank| *rank >= 0), "ERR T-Digest: rank needs to be non negative")?;
    reply_estimates(curve, call, ranks, |curve, rank| {
        let middle = rank as f64 + 0.5;
        match (middle < curve.total, IS_REVERSE) {
            (true, false) => curve.value_at(middle),
            (true, true) => curve.value_at(curve.total - middle),
            (false, false) => f64::INFINITY,
            (false, true) => f64::NEG_INFINITY,
        }
    });
    Ok(())
}

fn trimmed_mean(curve: Option<&RankCurve>, call: &mut Call<'_>) -> Result<(), Error> {
    let parse = |at: usize, error| parse_f64(&call.args[at]).ok_or(Error::Message(error));
    let low = parse(2, "ERR T-Digest: error parsing low_cut_percentile")?;
    let high = parse(3, "ERR T-Digest: error parsing high_cut_percentile")?;
    require(
        are_quantiles(&[low, high]),
        "ERR T-Digest: low_cut_percentile and high_cut_percentile should be in [0,1]",
    )?;
    require(
        low < high,
        "ERR T-Digest: low_cut_percentile should be lower than high_cut_percentile",
    )?;
    call.reply.double(curve.map_or(f64::NAN, |curve| curve.trimmed_mean(low, high)));
    Ok(())
}

fn info(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let header = DigestHeader::open(&view?)?;
    // There is no separate buffer, so all centroids count as merged.
    let fields = [
        ("Compression", header.compression),
        ("Capacity", header.capacity()),
        ("Merged nodes", header.centroids),
        ("Unmerged nodes", 0),
        ("Merged weight", header.weight),
        ("Unmerged weight", 0),
        ("Observations", header.weight),
        ("Total compressions", header.compressions),
        // As Redis reports it: the size of a full digest.
        ("Memory usage", 8 + 16 * header.capacity()),
    ];
    call.reply.map(fields.len());
    sketch::reply_fields(&fields, &mut call.reply);
    Ok(())
}
