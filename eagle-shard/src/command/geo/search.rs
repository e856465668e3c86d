//! `GEOSEARCH` and `GEORADIUS`: find the members in a circle, a box or a polygon.
//!
//! A search scans the score ranges of the geohash *cells* that cover the shape. With
//! `MultiKeyPlan::Fetch`, a source on another shard than the destination is fetched first, and
//! `ZsetSource` is either kind. With `ANY` the result may differ between servers, so the stored
//! value is replicated in place of the command (`ReplEffect::VerbatimUnless`).

use std::ops::ControlFlow;

use super::{GEO_DEFAULTS, format_distance, parse_length, parse_point, unit_m};
use crate::{
    call::Call,
    command::{
        args::{integer, is_keyword},
        entries::OwnedItem,
        sorted_set::{
            range::store_members,
            source::{self, ZsetSource},
        },
    },
    error::Error,
    geo::{
        geohash::{GeoCell, GeoPoint},
        shape::{SearchArea, ShapeSize, distance_m},
    },
    keyspace::change::KeyEvent,
    offload::{ValueWork, estimate::INSERT_NS},
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, DeprecationInfo, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{RankBound, SORTED_SET},
};

const RADIUS_COMPLEXITY: &str =
    "O(log(N)+M) for N points, of which M are in the cells that cover the circle";
const SHAPE_COMPLEXITY: &str =
    "O(log(N)+M) for N points, of which M are in the cells that cover the shape";

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "georadius",
        work: WorkBound::Offload(|value, call| estimate(value, call, GeoCommand::Radius)),
        repl_effect: ReplEffect::VerbatimUnless(&["ANY"]),
        syntax: "key longitude:double latitude:double radius:double {unit: M | KM | FT | MI} \
                 [WITHCOORD] [WITHDIST] [WITHHASH] [count-block: COUNT count [ANY@6.2.0]] [order: \
                 ASC | DESC] [store: STORE storekey:key | STOREDIST storedistkey:key]",
        arity: -6,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
        keys: &[
            KeySpec::one(1, KeyFlags::RO_ACCESS),
            KeySpec::after_option("STORE", 6, KeyFlags::OW_UPDATE),
            KeySpec::after_option("STOREDIST", 6, KeyFlags::OW_UPDATE),
        ],
        route: CommandRoute::Keys(MultiKeyPlan::Fetch),
        since: "3.2.0",
        complexity: RADIUS_COMPLEXITY,
        summary: "Finds the points in a circle around a position, and returns or stores them.",
        history: &[
            ("6.2.0", "`COUNT` can be followed by `ANY`."),
            ("7.0.0", "Units are case-insensitive."),
        ],
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` or `GEOSEARCHSTORE`, using `FROMLONLAT ... BYRADIUS`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_search(value, call, GeoCommand::Radius)
        }),
        run: CommandRunner::Shard(georadius),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "georadius_ro",
        work: WorkBound::Offload(|value, call| estimate(value, call, GeoCommand::Radius)),
        syntax: "key longitude:double latitude:double radius:double {unit: M | KM | FT | MI} \
                 [WITHCOORD] [WITHDIST] [WITHHASH] [count-block: COUNT count [ANY@6.2.0]] [order: \
                 ASC | DESC]",
        arity: -6,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "3.2.10",
        complexity: RADIUS_COMPLEXITY,
        summary: "Like GEORADIUS, but cannot store, so it also runs on replicas.",
        history: &[
            ("6.2.0", "`COUNT` can be followed by `ANY`."),
            ("7.0.0", "Units are case-insensitive."),
        ],
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH key FROMLONLAT ... BYRADIUS ...`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_search(value, call, GeoCommand::Radius)
        }),
        run: CommandRunner::Shard(georadius),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "georadiusbymember",
        work: WorkBound::Offload(|value, call| estimate(value, call, GeoCommand::RadiusByMember)),
        repl_effect: ReplEffect::VerbatimUnless(&["ANY"]),
        syntax: "key member radius:double {unit: M | KM | FT | MI} [WITHCOORD] [WITHDIST] \
                 [WITHHASH] [count-block: COUNT count [ANY]] [order: ASC | DESC] [store: STORE \
                 storekey:key | STOREDIST storedistkey:key]",
        arity: -5,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
        keys: &[
            KeySpec::one(1, KeyFlags::RO_ACCESS),
            KeySpec::after_option("STORE", 5, KeyFlags::OW_UPDATE),
            KeySpec::after_option("STOREDIST", 5, KeyFlags::OW_UPDATE),
        ],
        route: CommandRoute::Keys(MultiKeyPlan::Fetch),
        since: "3.2.0",
        complexity: RADIUS_COMPLEXITY,
        summary: "Finds the points in a circle around a member, and returns or stores them.",
        history: &[
            ("6.2.0", "`COUNT` can be followed by `ANY`."),
            ("7.0.0", "Units are case-insensitive."),
        ],
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` or `GEOSEARCHSTORE`, using `FROMMEMBER ... BYRADIUS`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_search(value, call, GeoCommand::RadiusByMember)
        }),
        run: CommandRunner::Shard(georadiusbymember),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "georadiusbymember_ro",
        work: WorkBound::Offload(|value, call| estimate(value, call, GeoCommand::RadiusByMember)),
        syntax: "key member radius:double {unit: M | KM | FT | MI} [WITHCOORD] [WITHDIST] \
                 [WITHHASH] [count-block: COUNT count [ANY]] [order: ASC | DESC]",
        arity: -5,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "3.2.10",
        complexity: RADIUS_COMPLEXITY,
        summary: "Like GEORADIUSBYMEMBER, but cannot store, so it also runs on replicas.",
        history: &[
            ("6.2.0", "`COUNT` can be followed by `ANY`."),
            ("7.0.0", "Units are case-insensitive."),
        ],
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH key FROMMEMBER ... BYRADIUS ...`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_search(value, call, GeoCommand::RadiusByMember)
        }),
        run: CommandRunner::Shard(georadiusbymember),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "geosearch",
        work: WorkBound::Offload(|value, call| estimate(value, call, GeoCommand::Search)),
        syntax: "key {search-type: {radius-or-box: {from: FROMMEMBER member | FROMLONLAT \
                 {fromlonlat: longitude:double latitude:double}} {by: {circle: BYRADIUS \
                 radius:double {unit: M | KM | FT | MI}} | {box: BYBOX width:double height:double \
                 {unit: M | KM | FT | MI}}}} | {polygon@9.0.0: BYPOLYGON num-vertices:integer \
                 {vertex: longitude:double latitude:double} {vertices: longitude:double \
                 latitude:double}...}} [order: ASC | DESC] [count-block: COUNT count [ANY]] \
                 [WITHCOORD] [WITHDIST] [WITHHASH]",
        arity: -7,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: SHAPE_COMPLEXITY,
        summary: "Finds the stored points in a circle, a box or a polygon.",
        history: &[("7.0.0", "Units are case-insensitive.")],
        value_reads: ValueReads::Planned(|value, call| {
            plan_search(value, call, GeoCommand::Search)
        }),
        run: CommandRunner::Shard(geosearch),
        ..GEO_DEFAULTS
    },
    CommandSpec {
        name: "geosearchstore",
        work: WorkBound::Offload(|value, call| estimate(value, call, GeoCommand::SearchStore)),
        repl_effect: ReplEffect::VerbatimUnless(&["ANY", "BYPOLYGON"]),
        syntax: "destination source {search-type: {radius-or-box: {from: FROMMEMBER member | \
                 FROMLONLAT {fromlonlat: longitude:double latitude:double}} {by: {circle: BYRADIUS \
                 radius:double {unit: M | KM | FT | MI}} | {box: BYBOX width:double height:double \
                 {unit: M | KM | FT | MI}}}} | {polygon@9.0.0: BYPOLYGON num-vertices:integer \
                 {vertex: longitude:double latitude:double} {vertices: longitude:double \
                 latitude:double}...}} [order: ASC | DESC] [count-block: COUNT count [ANY]] \
                 [STOREDIST]",
        arity: -8,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE), KeySpec::one(2, KeyFlags::RO_ACCESS)],
        route: CommandRoute::Keys(MultiKeyPlan::Fetch),
        since: "6.2.0",
        complexity: SHAPE_COMPLEXITY,
        summary: "Like GEOSEARCH, but writes the points to a destination key.",
        history: &[("7.0.0", "Units are case-insensitive.")],
        value_reads: ValueReads::Planned(|value, call| {
            plan_search(value, call, GeoCommand::SearchStore)
        }),
        run: CommandRunner::Shard(geosearchstore),
        ..GEO_DEFAULTS
    },
];

/// The variant of the search command, which determines how it gives the center and the size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GeoCommand {
    /// `GEORADIUS`: a point and a radius.
    Radius,
    /// `GEORADIUSBYMEMBER`: a member and a radius.
    RadiusByMember,
    /// `GEOSEARCH`: both are options.
    Search,
    /// `GEOSEARCHSTORE`: like `GEOSEARCH`, with the destination as the first key.
    SearchStore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DistanceOrder {
    NearestFirst,
    FarthestFirst,
}

/// A parsed geo search.
#[derive(Debug, Default)]
struct GeoQuery {
    shape: SearchArea,
    /// The options that gave the center and the size.
    from: Option<&'static str>,
    by: Option<&'static str>,
    with_distance: bool,
    with_score: bool,
    with_coord: bool,
    order: Option<DistanceOrder>,
    /// The maximum number of results.
    count: Option<usize>,
    /// `ANY`: stop at the first `count` matches.
    any: bool,
    /// The argument index of the destination key.
    destination: Option<usize>,
    /// Whether distances are stored as scores.
    stores_distance: bool,
}

/// A matching member.
struct GeoHit {
    member: OwnedItem,
    score: f64,
    point: GeoPoint,
    /// 0 if the query does not need it.
    distance_m: f64,
}

impl GeoQuery {
    /// Parses the arguments. A member given as the center is looked up in `set`. Without a set
    /// there are no results, and only errors matter.
    fn parse(
        call: &Call<'_>,
        command: GeoCommand,
        set: Option<&ZsetSource<'_>>,
    ) -> Result<Self, Error> {
        let mut query = Self::default();
        let first = match command {
            GeoCommand::Radius => {
                query.shape.center = parse_point(call, 2)?;
                query.parse_radius(call, 4)?;
                6
            }
            GeoCommand::RadiusByMember => {
                if set.is_some() {
                    query.shape.center = member_point(call, 2, set)?;
                    query.parse_radius(call, 3)?;
                }
                5
            }
            GeoCommand::Search => 2,
            GeoCommand::SearchStore => {
                query.destination = Some(1);
                3
            }
        };
        let mut at = first;
        while at < call.args.len() {
            at += 1 + query.parse_option(call, at, command, set)?;
        }
        Ok(query)
    }

    /// Parses one option, and returns the number of its values.
    fn parse_option(
        &mut self,
        call: &Call<'_>,
        at: usize,
        command: GeoCommand,
        set: Option<&ZsetSource<'_>>,
    ) -> Result<usize, Error> {
        let (keyword, values) = (call.arg(at)?, call.args.len() - at - 1);
        let has_options = matches!(command, GeoCommand::Search | GeoCommand::SearchStore);
        match keyword {
            keyword if is_keyword(keyword, "WITHDIST") => self.with_distance = true,
            keyword if is_keyword(keyword, "WITHHASH") => self.with_score = true,
            keyword if is_keyword(keyword, "WITHCOORD") => self.with_coord = true,
            keyword if is_keyword(keyword, "ANY") => self.any = true,
            keyword if is_keyword(keyword, "ASC") => self.order = Some(DistanceOrder::NearestFirst),
            keyword if is_keyword(keyword, "DESC") => {
                self.order = Some(DistanceOrder::FarthestFirst);
            }
            keyword if is_keyword(keyword, "COUNT") && values > 0 => {
                let count =
                    usize::try_from(integer(call.arg(at + 1)?)?).ok().filter(|count| *count > 0);
                self.count = Some(count.ok_or(Error::Message("ERR COUNT must be > 0"))?);
                return Ok(1);
            }
            keyword if command == GeoCommand::SearchStore && is_keyword(keyword, "STOREDIST") => {
                self.stores_distance = true;
            }
            keyword
                if !has_options
                    && call.spec.writes()
                    && values > 0
                    && (is_keyword(keyword, "STORE") || is_keyword(keyword, "STOREDIST")) =>
            {
                (self.destination, self.stores_distance) =
                    (Some(at + 1), is_keyword(keyword, "STOREDIST"));
                return Ok(1);
            }
            _ if has_options => return self.parse_area_option(call, at, set),
            _ => return Err(Error::Syntax),
        }
        Ok(0)
    }

    /// Parses a `FROM...` or `BY...` option, and returns the number of its values.
    fn parse_area_option(
        &mut self,
        call: &Call<'_>,
        at: usize,
        set: Option<&ZsetSource<'_>>,
    ) -> Result<usize, Error> {
        let (keyword, values) = (call.arg(at)?, call.args.len() - at - 1);
        // An option may be repeated, but not combined with an alternative to it.
        let accepts = |given: Option<&str>, option: &str, wanted: usize| {
            is_keyword(keyword, option)
                && values >= wanted
                && given.is_none_or(|given| given == option)
        };
        match keyword {
            _ if accepts(self.from, "FROMMEMBER", 1) => {
                self.from = Some("FROMMEMBER");
                self.shape.center = member_point(call, at + 1, set)?;
                Ok(1)
            }
            _ if accepts(self.from, "FROMLONLAT", 2) => {
                self.from = Some("FROMLONLAT");
                self.shape.center = parse_point(call, at + 1)?;
                Ok(2)
            }
            _ if accepts(self.by, "BYRADIUS", 2) => {
                self.by = Some("BYRADIUS");
                self.parse_radius(call, at + 1)?;
                Ok(2)
            }
            _ if accepts(self.by, "BYBOX", 3) => {
                self.by = Some("BYBOX");
                self.parse_box(call, at + 1)?;
                Ok(3)
            }
            _ if self.from.is_none() && accepts(self.by, "BYPOLYGON", 1) => {
                // A polygon also defines the center.
                (self.from, self.by) = (Some("BYPOLYGON"), Some("BYPOLYGON"));
                self.parse_polygon(call, at + 1)
            }
            _ => Err(Error::Syntax),
        }
    }

    /// Parses a vertex count and the vertices, and returns the number of arguments consumed.
    fn parse_polygon(&mut self, call: &Call<'_>, at: usize) -> Result<usize, Error> {
        const TOO_FEW: &str = "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices";
        let count =
            integer(call.arg(at)?).map_err(|_| Error::Message("ERR invalid number of vertices"))?;
        let available = (call.args.len() - at - 1) / 2;
        let count = usize::try_from(count).ok().filter(|count| (3..=available).contains(count));
        let count = count.ok_or(Error::Message(TOO_FEW))?;
        let vertices = (0..count).map(|nth| parse_point(call, at + 1 + 2 * nth));
        self.shape = SearchArea::polygon(vertices.collect::<Result<_, _>>()?);
        Ok(1 + 2 * count)
    }

    fn parse_box(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        let width = parse_length(call, at, "ERR need numeric width")?;
        let height = parse_length(call, at + 1, "ERR need numeric height")?;
        if width < 0.0 || height < 0.0 {
            return Err(Error::Message("ERR height or width cannot be negative"));
        }
        (self.shape.size, self.shape.unit_m) =
            (ShapeSize::Box(width, height), unit_m(call, at + 2)?);
        Ok(())
    }

    fn parse_radius(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        let radius = parse_length(call, at, "ERR need numeric radius")?;
        if radius < 0.0 {
            return Err(Error::Message("ERR radius cannot be negative"));
        }
        (self.shape.size, self.shape.unit_m) = (ShapeSize::Circle(radius), unit_m(call, at + 1)?);
        Ok(())
    }

    /// The error for an invalid combination of options. It may quote the command name as the client
    /// wrote it.
    fn validation_error(&self, call: &Call<'_>, command: GeoCommand) -> Option<String> {
        let name = || String::from_utf8_lossy(&call.args[0]).into_owned();
        let has_options = matches!(command, GeoCommand::Search | GeoCommand::SearchStore);
        let has_with_options = self.with_distance || self.with_score || self.with_coord;
        if self.destination.is_some() && has_with_options {
            let subject = if has_options { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            Some(format!(
                "ERR {subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            ))
        } else if has_options && self.from.is_none() {
            Some(format!(
                "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {}",
                name()
            ))
        } else if has_options && self.by.is_none() {
            Some(format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {}", name()))
        } else {
            let lacks_count = self.any && self.count.is_none();
            lacks_count.then(|| "ERR the ANY argument requires COUNT argument".to_owned())
        }
    }

    /// The members in the shape, sorted and limited as requested.
    fn find(&self, set: &ZsetSource<'_>) -> Vec<GeoHit> {
        let mut hits = Vec::new();
        let limit = if self.any { self.count } else { None }.unwrap_or(usize::MAX);
        // `COUNT` without `ANY` means the nearest members.
        let order = self
            .order
            .or((self.count.is_some() && !self.any).then_some(DistanceOrder::NearestFirst));
        let needs_distances = order.is_some() || self.with_distance || self.stores_distance;
        let contains = self.shape.contains();
        let parts = |cell| self.shape.score_ranges(cell, split_count(set, cell, limit));
        for scores in self.shape.cells().into_iter().flat_map(parts) {
            let first = set.count_before(RankBound::Score(scores.start));
            if first == set.len() || hits.len() >= limit {
                continue;
            }
            // `false`: in ascending order.
            set.for_each_from_rank(first, false, |member, score| {
                if score >= scores.end || hits.len() >= limit {
                    return ControlFlow::Break(());
                }
                let point = GeoCell::from_score(score).center();
                if contains(point) {
                    let distance_m =
                        if needs_distances { distance_m(self.shape.center, point) } else { 0.0 };
                    hits.push(GeoHit { member: OwnedItem::from(member), score, point, distance_m });
                }
                ControlFlow::Continue(())
            });
        }
        match order {
            Some(DistanceOrder::NearestFirst) => {
                hits.sort_by(|a, b| a.distance_m.total_cmp(&b.distance_m));
            }
            Some(DistanceOrder::FarthestFirst) => {
                hits.sort_by(|a, b| b.distance_m.total_cmp(&a.distance_m));
            }
            None => {}
        }
        hits.truncate(self.count.unwrap_or(usize::MAX));
        hits
    }

    fn write_hits(&self, hits: &[GeoHit], call: &mut Call<'_>) {
        let reply = &mut call.reply;
        let extra_fields = usize::from(self.with_distance)
            + usize::from(self.with_score)
            + usize::from(self.with_coord);
        reply.array(hits.len());
        for hit in hits {
            if extra_fields > 0 {
                reply.array(1 + extra_fields);
            }
            reply.bulk(&hit.member);
            if self.with_distance {
                reply.bulk(format_distance(hit.distance_m / self.shape.unit_m).as_bytes());
            }
            if self.with_score {
                reply.integer(hit.score as i64);
            }
            if self.with_coord {
                reply.array(2);
                hit.point.iter().for_each(|degrees| reply.decimal(*degrees));
            }
        }
    }
}

/// How often to quarter a cell, to skip its members far from the shape. Each part may cost a search
/// of the ordered index, so it should have enough members, of which `limit` are wanted.
fn split_count(set: &ZsetSource<'_>, cell: GeoCell, limit: usize) -> u32 {
    const SET_LEN_MIN: usize = 512;
    const PART_LEN_MIN: usize = 16;
    const SPLITS_MAX: u32 = 4;
    if set.len().min(limit) < SET_LEN_MIN {
        return 0;
    }
    let (scores, rank) = (cell.score_range(), |score| set.count_before(RankBound::Score(score)));
    let members = rank(scores.end).saturating_sub(rank(scores.start));
    (members / PART_LEN_MIN).max(1).ilog(4).min(SPLITS_MAX)
}

/// The coordinates of the member that an argument names.
fn member_point(
    call: &Call<'_>,
    at: usize,
    set: Option<&ZsetSource<'_>>,
) -> Result<GeoPoint, Error> {
    let member = call.arg(at)?;
    let Some(set) = set else { return Ok(GeoPoint::default()) };
    let score =
        set.score(member).ok_or(Error::Message("ERR could not decode requested zset member"))?;
    Ok(GeoCell::from_score(score).center())
}

fn run_search(shard: &mut Shard, call: &mut Call<'_>, command: GeoCommand) -> Result<(), Error> {
    let key = if command == GeoCommand::SearchStore { 2 } else { 1 };
    // `false`: a plain set is a type error.
    let set = source::open_sorted_sets(shard, call, key..key + 1, false)?.pop().flatten();
    let query = GeoQuery::parse(call, command, set.as_ref())?;
    if let Some(error) = query.validation_error(call, command) {
        call.reply.error_line(&error);
        return Ok(());
    }
    let hits = set.map_or_else(Vec::new, |set| query.find(&set));
    let Some(destination) = query.destination else {
        query.write_hits(&hits, call);
        return Ok(());
    };
    let score = |hit: &GeoHit| {
        if query.stores_distance { hit.distance_m / query.shape.unit_m } else { hit.score }
    };
    let event = if command == GeoCommand::SearchStore {
        KeyEvent::GEOSEARCHSTORE
    } else {
        KeyEvent::GEORADIUSSTORE
    };
    store_members(
        shard,
        call,
        destination,
        hits.iter().map(|hit| (&*hit.member, score(hit))),
        event,
    )
}

fn georadius(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_search(shard, call, GeoCommand::Radius)
}

fn georadiusbymember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_search(shard, call, GeoCommand::RadiusByMember)
}

fn geosearch(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_search(shard, call, GeoCommand::Search)
}

fn geosearchstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_search(shard, call, GeoCommand::SearchStore)
}

fn plan_search(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    command: GeoCommand,
) -> Result<(), Error> {
    let set = value.entries(&SORTED_SET)?;
    let source = ZsetSource::Local(set);
    let query = GeoQuery::parse(call, command, Some(&source))?;
    if query.validation_error(call, command).is_some() {
        return Ok(());
    }
    if query.any {
        query.find(&source);
    } else if let Some(elements) = set.element_fetcher() {
        // The ranks are known without the records, so all cells take one round.
        for scores in query.shape.cells().into_iter().map(|cell| cell.score_range()) {
            let [first, end] =
                [scores.start, scores.end].map(|at| set.count_before(RankBound::Score(at)));
            elements.ranks(first..end.max(first) + 1);
        }
    }
    Ok(())
}

fn estimate(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    command: GeoCommand,
) -> Result<ValueWork, Error> {
    let set = value.entries(&SORTED_SET)?;
    let is_short = |count: usize| count * INSERT_NS <= value.shard.slice_limits.inline_ns;
    // Counting the candidates takes as long as a small search.
    if is_short(set.len()) {
        return Ok(ValueWork::Adds(0));
    }
    let source = ZsetSource::Local(set);
    let query = GeoQuery::parse(call, command, Some(&source))?;
    // With both `STORE` and `STOREDIST`, only the handler knows which one counts.
    let is_ambiguous =
        query.destination.is_some_and(|at| Some(at) != call.spec.destination(call.args));
    if query.any || is_ambiguous || query.validation_error(call, command).is_some() {
        return Ok(ValueWork::Adds(0));
    }
    let rank = |score| set.count_before(RankBound::Score(score));
    let members =
        |scores: std::ops::Range<f64>| rank(scores.end).saturating_sub(rank(scores.start));
    let mut count = query.shape.cells().into_iter().map(|cell| members(cell.score_range())).sum();
    if !is_short(count) {
        // The search skips the parts of a cell that are far from its shape.
        let parts = |cell| query.shape.score_ranges(cell, split_count(&source, cell, usize::MAX));
        count = query.shape.cells().into_iter().flat_map(parts).map(members).sum();
    }
    Ok(ValueWork::Adds(value.time_for(count, INSERT_NS)))
}
