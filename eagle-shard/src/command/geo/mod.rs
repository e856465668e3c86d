//! Geospatial commands. Points are members of a sorted set, with their geohash as the score.
//!
//! - [`search`] finds the points in a circle or a box;
//! - `geo::geohash` converts between coordinates and scores;
//! - `geo::shape` computes distances, and the cells that a search visits.
//!
//! Replies and errors match those of Redis.

use eagle_resp::number::parse_f64;

use super::{
    args::is_keyword,
    entries, first_key_at,
    sorted_set::{self, ZaddOptions},
};
use crate::{
    call::Call,
    error::Error,
    geo::{
        geohash::{self, GeoCell, GeoPoint, MERCATOR_RANGES, STEPS},
        shape,
    },
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, decode_score},
};

pub mod search;

/// Spec defaults for geo commands.
const GEO_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::GEO,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Geo,
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "geoadd",
        work: WorkBound::Arguments,
        syntax: "key [condition@6.2.0: NX | XX] [CH:change@6.2.0] {data: longitude:double \
                 latitude:double member}...",
        arity: -5,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "3.2.0",
        complexity: "O(M*log(N)) to add M members to a sorted set of N",
        summary: "Stores named points in a sorted set, with their geohashes as scores.",
        history: &[("6.2.0", "New options: `CH`, `NX`, `XX`.")],
        value_reads: ValueReads::Planned(plan_add),
        run: CommandRunner::Shard(geoadd),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "geodist",
        work: WorkBound::Arguments,
        syntax: "key member1 member2 [unit: M | KM | FT | MI]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "3.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Measures the great-circle distance between two stored points.",
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(geodist),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "geohash",
        work: WorkBound::Arguments,
        syntax: "key [member]...",
        arity: -2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "3.2.0",
        complexity: "O(1) per member",
        time_class: TimeClass::NearlyConstant,
        summary: "Encodes stored points as geohashes of 11 characters.",
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(geohash),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "geopos",
        work: WorkBound::Arguments,
        syntax: "key [member]...",
        arity: -2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "3.2.0",
        complexity: "O(1) per member",
        time_class: TimeClass::NearlyConstant,
        summary: "Looks up the coordinates of stored points.",
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(geopos),
        ..GEO_DEFAULTS
    },
];

/// Parses a longitude and a latitude, starting at this argument.
fn parse_point(call: &Call<'_>, at: usize) -> Result<GeoPoint, Error> {
    let degrees = |at| sorted_set::score(call.arg(at)?);
    let point = [degrees(at)?, degrees(at + 1)?];
    let is_on_map =
        point.iter().zip(&MERCATOR_RANGES).all(|(at, side)| (side.start..=side.end).contains(at));
    if is_on_map { Ok(point) } else { Err(Error::InvalidCoordinates(point.map(f64::to_bits))) }
}

/// Parses a unit, and returns its length in meters.
fn unit_m(call: &Call<'_>, at: usize) -> Result<f64, Error> {
    const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    let unit = call.arg(at)?;
    let known =
        UNITS.into_iter().find(|(name, _)| is_keyword(unit, name)).map(|(_, meters)| meters);
    known.ok_or(Error::Message("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

/// Parses a radius, width or height.
fn parse_length(call: &Call<'_>, at: usize, error: &'static str) -> Result<f64, Error> {
    parse_f64(call.arg(at)?).filter(|value| !value.is_nan()).ok_or(Error::Message(error))
}

/// Formats a distance for a reply, with four decimals.
fn format_distance(distance: f64) -> String {
    let parts = (distance * 10_000.0).round_ties_even() as u64;
    format!("{}.{:04}", parts / 10_000, parts % 10_000)
}

/// A member and its score.
type ScoredMember<'a> = (&'a [u8], f64);

/// Parses the options and the members of `GEOADD`.
fn parse_add<'a>(call: &Call<'a>) -> Result<(ZaddOptions, Vec<ScoredMember<'a>>), Error> {
    let (mut rules, mut first) = (ZaddOptions::default(), 2);
    while let Some(option) = call.args.get(first) {
        let flag = match option {
            option if is_keyword(option, "NX") => &mut rules.only_new,
            option if is_keyword(option, "XX") => &mut rules.only_old,
            option if is_keyword(option, "CH") => &mut rules.counts_changes,
            _ => break,
        };
        *flag = true;
        first += 1;
    }
    let arg_count = call.args.len() - first;
    if arg_count == 0 || !arg_count.is_multiple_of(3) || rules.only_new && rules.only_old {
        return Err(Error::Syntax);
    }
    // `STEPS` is the full precision: 26 bits per axis.
    let member =
        |at| Ok((call.arg(at + 2)?, GeoCell::containing(parse_point(call, at)?, STEPS).score()));
    let members =
        (first..call.args.len()).step_by(3).map(member).collect::<Result<Vec<_>, Error>>()?;
    Ok((rules, members))
}

fn plan_add(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (rules, members) = parse_add(call)?;
    sorted_set::fetch_members(value, rules, &members)
}

fn geoadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (rules, members) = parse_add(call)?;
    let added = sorted_set::add_members(shard, call, rules, &members)?;
    call.reply.integer(added.count(rules) as i64);
    Ok(())
}

/// The coordinates of the members named from argument `first` on.
fn member_points(
    shard: &mut Shard,
    call: &Call<'_>,
    first: usize,
) -> Result<Vec<Option<GeoPoint>>, Error> {
    let key = first_key_at(shard, call, 1)?;
    let set = entries::open_for_read(shard, call, key, &value::SORTED_SET)?;
    let score = |member| set.and_then(|set| set.get(member)).map(decode_score);
    Ok(call
        .args
        .from(first)
        .iter()
        .map(|member| score(member).map(|score| GeoCell::from_score(score).center()))
        .collect())
}

fn geodist(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let unit_m = match call.args.len() {
        4 => 1.0,
        5 => unit_m(call, 4)?,
        _ => return Err(Error::Syntax),
    };
    match member_points(shard, call, 2)?[..] {
        [Some(a), Some(b), ..] => {
            call.reply.bulk(format_distance(shape::distance_m(a, b) / unit_m).as_bytes());
        }
        _ => call.reply.null(),
    }
    Ok(())
}

fn geohash(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let points = member_points(shard, call, 2)?;
    call.reply.array(points.len());
    for point in points {
        match point {
            Some(point) => call.reply.bulk(&geohash::geohash_string(point)),
            None => call.reply.null(),
        }
    }
    Ok(())
}

fn geopos(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let points = member_points(shard, call, 2)?;
    call.reply.array(points.len());
    for point in points {
        match point {
            Some(point) => {
                call.reply.array(2);
                point.iter().for_each(|degrees| call.reply.decimal(*degrees));
            }
            None => call.reply.null_array(),
        }
    }
    Ok(())
}
