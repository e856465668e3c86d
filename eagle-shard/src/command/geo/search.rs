//! `GEOSEARCH` and `GEORADIUS`: find the members in a circle, a box or a polygon.

use std::ops::ControlFlow;

use super::{GEO, distance_text, length, place, unit_m};
use crate::{
    call::Call,
    command::{
        args::{integer, is},
        sorted_set::{
            range::replace,
            source::{self, Source},
        },
    },
    error::Error,
    geo::{
        geohash::{Cell, Coordinates},
        shape::{Extent, Shape},
    },
    keyspace::change::Event,
    shard::Shard,
    spec::{Deprecated, Effect, Flags, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::Bound,
};

const BY_PLACE: &str = "O(N+log(M)) where N is the number of elements inside the bounding box of \
                        the circular area delimited by center and radius and M is the number of \
                        items inside the index.";
const BY_SHAPE: &str = "O(N+log(M)) where N is the number of elements in the grid-aligned bounding \
                        box area around the shape provided as the filter and M is the number of \
                        items inside the shape";

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "georadius",
        effect: Effect::SameWithout(&["ANY"]),
        syntax: "key longitude:double latitude:double radius:double {unit: M | KM | FT | MI} \
                 [WITHCOORD] [WITHDIST] [WITHHASH] [count-block: COUNT count [ANY@6.2.0]] [order: \
                 ASC | DESC] [store: STORE storekey:key | STOREDIST storedistkey:key]",
        arity: -6,
        flags: Flags::GROW.union(Flags::MOVABLEKEYS),
        keys: &[
            KeySpec::one(1, KeyFlags::SHOW),
            KeySpec::behind("STORE", 6, KeyFlags::REPLACE),
            KeySpec::behind("STOREDIST", 6, KeyFlags::REPLACE),
        ],
        route: Route::Keys(Steps::Fetch),
        since: "3.2.0",
        complexity: BY_PLACE,
        summary: "Queries a geospatial index for members within a distance from a coordinate, \
                  optionally stores the result.",
        history: &[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ],
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` argument",
        }),
        run: Run::Shard(georadius),
        ..GEO
    },
    Spec {
        name: "georadius_ro",
        syntax: "key longitude:double latitude:double radius:double {unit: M | KM | FT | MI} \
                 [WITHCOORD] [WITHDIST] [WITHHASH] [count-block: COUNT count [ANY@6.2.0]] [order: \
                 ASC | DESC]",
        arity: -6,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "3.2.10",
        complexity: BY_PLACE,
        summary: "Returns members from a geospatial index that are within a distance from a \
                  coordinate.",
        history: &[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ],
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` with the `BYRADIUS` argument",
        }),
        run: Run::Shard(georadius),
        ..GEO
    },
    Spec {
        name: "georadiusbymember",
        effect: Effect::SameWithout(&["ANY"]),
        syntax: "key member radius:double {unit: M | KM | FT | MI} [WITHCOORD] [WITHDIST] \
                 [WITHHASH] [count-block: COUNT count [ANY]] [order: ASC | DESC] [store: STORE \
                 storekey:key | STOREDIST storedistkey:key]",
        arity: -5,
        flags: Flags::GROW.union(Flags::MOVABLEKEYS),
        keys: &[
            KeySpec::one(1, KeyFlags::SHOW),
            KeySpec::behind("STORE", 5, KeyFlags::REPLACE),
            KeySpec::behind("STOREDIST", 5, KeyFlags::REPLACE),
        ],
        route: Route::Keys(Steps::Fetch),
        since: "3.2.0",
        complexity: BY_PLACE,
        summary: "Queries a geospatial index for members within a distance from a member, \
                  optionally stores the result.",
        history: &[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ],
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` and `FROMMEMBER` \
                          arguments",
        }),
        run: Run::Shard(georadiusbymember),
        ..GEO
    },
    Spec {
        name: "georadiusbymember_ro",
        syntax: "key member radius:double {unit: M | KM | FT | MI} [WITHCOORD] [WITHDIST] \
                 [WITHHASH] [count-block: COUNT count [ANY]] [order: ASC | DESC]",
        arity: -5,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "3.2.10",
        complexity: BY_PLACE,
        summary: "Returns members from a geospatial index that are within a distance from a \
                  member.",
        history: &[
            ("6.2.0", "Added the `ANY` option for `COUNT`."),
            ("7.0.0", "Added support for uppercase unit names."),
        ],
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` with the `BYRADIUS` and `FROMMEMBER` arguments",
        }),
        run: Run::Shard(georadiusbymember),
        ..GEO
    },
    Spec {
        name: "geosearch",
        syntax: "key {search-type: {radius-or-box: {from: FROMMEMBER member | FROMLONLAT \
                 {fromlonlat: longitude:double latitude:double}} {by: {circle: BYRADIUS \
                 radius:double {unit: M | KM | FT | MI}} | {box: BYBOX width:double height:double \
                 {unit: M | KM | FT | MI}}}} | {polygon@9.0.0: BYPOLYGON num-vertices:integer \
                 {vertex: longitude:double latitude:double} {vertices: longitude:double \
                 latitude:double}...}} [order: ASC | DESC] [count-block: COUNT count [ANY]] \
                 [WITHCOORD] [WITHDIST] [WITHHASH]",
        arity: -7,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "6.2.0",
        complexity: BY_SHAPE,
        summary: "Queries a geospatial index for members inside an area of a box or a circle.",
        history: &[("7.0.0", "Added support for uppercase unit names.")],
        run: Run::Shard(geosearch),
        ..GEO
    },
    Spec {
        name: "geosearchstore",
        effect: Effect::SameWithout(&["ANY"]),
        syntax: "destination source {search-type: {radius-or-box: {from: FROMMEMBER member | \
                 FROMLONLAT {fromlonlat: longitude:double latitude:double}} {by: {circle: BYRADIUS \
                 radius:double {unit: M | KM | FT | MI}} | {box: BYBOX width:double height:double \
                 {unit: M | KM | FT | MI}}}} | {polygon@9.0.0: BYPOLYGON num-vertices:integer \
                 {vertex: longitude:double latitude:double} {vertices: longitude:double \
                 latitude:double}...}} [order: ASC | DESC] [count-block: COUNT count [ANY]] \
                 [STOREDIST]",
        arity: -8,
        flags: Flags::GROW,
        keys: &[KeySpec::one(1, KeyFlags::REPLACE), KeySpec::one(2, KeyFlags::SHOW)],
        route: Route::Keys(Steps::Fetch),
        since: "6.2.0",
        complexity: BY_SHAPE,
        summary: "Queries a geospatial index for members inside an area of a box or a circle, \
                  optionally stores the result.",
        history: &[("7.0.0", "Added support for uppercase unit names.")],
        run: Run::Shard(geosearchstore),
        ..GEO
    },
];

/// The variant of the search command, which determines how it gives the center and the size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    /// `GEORADIUS`: a point and a radius.
    Coordinates,
    /// `GEORADIUSBYMEMBER`: a member and a radius.
    Member,
    /// `GEOSEARCH`: both are options.
    Options,
    /// `GEOSEARCHSTORE`: like `GEOSEARCH`, with the destination as the first key.
    Store,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    NearestFirst,
    FarthestFirst,
}

/// A parsed geo search.
#[derive(Debug, Default)]
struct Query {
    shape: Shape,
    /// The options that gave the center and the size.
    from: Option<&'static str>,
    by: Option<&'static str>,
    with_distance: bool,
    with_score: bool,
    with_place: bool,
    order: Option<Order>,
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
struct Hit {
    member: Vec<u8>,
    score: f64,
    place: Coordinates,
    distance_m: f64,
}

impl Query {
    /// Parses the arguments. A member given as the center is looked up in `set`. Without a set
    /// there are no results, and only errors matter.
    fn parse(call: &Call<'_>, search: Search, set: Option<&Source<'_>>) -> Result<Self, Error> {
        let mut query = Self::default();
        let first = match search {
            Search::Coordinates => {
                query.shape.middle = place(call, 2)?;
                query.take_radius(call, 4)?;
                6
            }
            Search::Member => {
                if set.is_some() {
                    query.shape.middle = member_place(call, 2, set)?;
                    query.take_radius(call, 3)?;
                }
                5
            }
            Search::Options => 2,
            Search::Store => {
                query.destination = Some(1);
                3
            }
        };
        let mut at = first;
        while at < call.args.len() {
            at += 1 + query.take(call, at, search, set)?;
        }
        Ok(query)
    }

    /// Parses one option, and returns the number of its values.
    fn take(
        &mut self,
        call: &Call<'_>,
        at: usize,
        search: Search,
        set: Option<&Source<'_>>,
    ) -> Result<usize, Error> {
        let (word, values) = (call.arg(at)?, call.args.len() - at - 1);
        let has_options = matches!(search, Search::Options | Search::Store);
        // An option may be repeated, but not combined with an alternative to it.
        let may = |given: Option<&str>, option: &str, wanted: usize| {
            has_options
                && is(word, option)
                && values >= wanted
                && given.is_none_or(|given| given == option)
        };
        match word {
            word if is(word, "WITHDIST") => self.with_distance = true,
            word if is(word, "WITHHASH") => self.with_score = true,
            word if is(word, "WITHCOORD") => self.with_place = true,
            word if is(word, "ANY") => self.any = true,
            word if is(word, "ASC") => self.order = Some(Order::NearestFirst),
            word if is(word, "DESC") => self.order = Some(Order::FarthestFirst),
            word if is(word, "COUNT") && values > 0 => {
                let count =
                    usize::try_from(integer(call.arg(at + 1)?)?).ok().filter(|count| *count > 0);
                self.count = Some(count.ok_or(Error::Line("ERR COUNT must be > 0"))?);
                return Ok(1);
            }
            word if search == Search::Store && is(word, "STOREDIST") => self.stores_distance = true,
            word if !has_options
                && call.spec.writes()
                && values > 0
                && (is(word, "STORE") || is(word, "STOREDIST")) =>
            {
                (self.destination, self.stores_distance) = (Some(at + 1), is(word, "STOREDIST"));
                return Ok(1);
            }
            _ if may(self.from, "FROMMEMBER", 1) => {
                self.from = Some("FROMMEMBER");
                self.shape.middle = member_place(call, at + 1, set)?;
                return Ok(1);
            }
            _ if may(self.from, "FROMLONLAT", 2) => {
                self.from = Some("FROMLONLAT");
                self.shape.middle = place(call, at + 1)?;
                return Ok(2);
            }
            _ if may(self.by, "BYRADIUS", 2) => {
                self.by = Some("BYRADIUS");
                self.take_radius(call, at + 1)?;
                return Ok(2);
            }
            _ if may(self.by, "BYBOX", 3) => {
                self.by = Some("BYBOX");
                self.take_box(call, at + 1)?;
                return Ok(3);
            }
            _ if self.from.is_none() && may(self.by, "BYPOLYGON", 1) => {
                // A polygon also defines the center.
                (self.from, self.by) = (Some("BYPOLYGON"), Some("BYPOLYGON"));
                return self.take_polygon(call, at + 1);
            }
            _ => return Err(Error::Syntax),
        }
        Ok(0)
    }

    /// Parses a vertex count and the vertices, and returns the number of arguments consumed.
    fn take_polygon(&mut self, call: &Call<'_>, at: usize) -> Result<usize, Error> {
        const FEW: &str = "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices";
        let count =
            integer(call.arg(at)?).map_err(|_| Error::Line("ERR invalid number of vertices"))?;
        let room = (call.args.len() - at - 1) / 2;
        let count = usize::try_from(count).ok().filter(|count| (3..=room).contains(count));
        let count = count.ok_or(Error::Line(FEW))?;
        let corners = (0..count).map(|nth| place(call, at + 1 + 2 * nth));
        self.shape = Shape::polygon(corners.collect::<Result<_, _>>()?);
        Ok(1 + 2 * count)
    }

    fn take_box(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        let width = length(call, at, "ERR need numeric width")?;
        let height = length(call, at + 1, "ERR need numeric height")?;
        if width < 0.0 || height < 0.0 {
            return Err(Error::Line("ERR height or width cannot be negative"));
        }
        (self.shape.extent, self.shape.unit_m) =
            (Extent::Box(width, height), unit_m(call, at + 2)?);
        Ok(())
    }

    fn take_radius(&mut self, call: &Call<'_>, at: usize) -> Result<(), Error> {
        let radius = length(call, at, "ERR need numeric radius")?;
        if radius < 0.0 {
            return Err(Error::Line("ERR radius cannot be negative"));
        }
        (self.shape.extent, self.shape.unit_m) = (Extent::Circle(radius), unit_m(call, at + 1)?);
        Ok(())
    }

    /// The error for an invalid combination of options. It may quote the command name as the client
    /// wrote it.
    fn mistake(&self, call: &Call<'_>, search: Search) -> Option<String> {
        let name = || String::from_utf8_lossy(&call.args[0]).into_owned();
        let has_options = matches!(search, Search::Options | Search::Store);
        let shows_more = self.with_distance || self.with_score || self.with_place;
        if self.destination.is_some() && shows_more {
            let what = if has_options { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            Some(format!(
                "ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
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
    fn find(&self, set: &Source<'_>) -> Vec<Hit> {
        let mut hits = Vec::new();
        let enough = if self.any { self.count } else { None }.unwrap_or(usize::MAX);
        for cell in self.shape.cells() {
            let scores = cell.scores();
            let first = set.count_before(Bound::Score(scores.start));
            if first == set.len() || hits.len() >= enough {
                continue;
            }
            set.walk(first, false, |member, score| {
                if score >= scores.end || hits.len() >= enough {
                    return ControlFlow::Break(());
                }
                let place = Cell::of_score(score).middle();
                if let Some(distance_m) = self.shape.reaches(place) {
                    hits.push(Hit { member: member.to_vec(), score, place, distance_m });
                }
                ControlFlow::Continue(())
            });
        }
        // `COUNT` without `ANY` means the nearest members.
        let order =
            self.order.or((self.count.is_some() && !self.any).then_some(Order::NearestFirst));
        match order {
            Some(Order::NearestFirst) => hits.sort_by(|a, b| a.distance_m.total_cmp(&b.distance_m)),
            Some(Order::FarthestFirst) => {
                hits.sort_by(|a, b| b.distance_m.total_cmp(&a.distance_m));
            }
            None => {}
        }
        hits.truncate(self.count.unwrap_or(usize::MAX));
        hits
    }

    fn show(&self, hits: &[Hit], call: &mut Call<'_>) {
        let reply = &mut call.reply;
        let more = usize::from(self.with_distance)
            + usize::from(self.with_score)
            + usize::from(self.with_place);
        reply.array(hits.len());
        for hit in hits {
            if more > 0 {
                reply.array(1 + more);
            }
            reply.bulk(&hit.member);
            if self.with_distance {
                reply.bulk(distance_text(hit.distance_m / self.shape.unit_m).as_bytes());
            }
            if self.with_score {
                reply.integer(hit.score as i64);
            }
            if self.with_place {
                reply.array(2);
                hit.place.iter().for_each(|degrees| reply.decimal(*degrees));
            }
        }
    }
}

/// The coordinates of the member that an argument names.
fn member_place(
    call: &Call<'_>,
    at: usize,
    set: Option<&Source<'_>>,
) -> Result<Coordinates, Error> {
    let member = call.arg(at)?;
    let Some(set) = set else { return Ok(Coordinates::default()) };
    let score =
        set.score(member).ok_or(Error::Line("ERR could not decode requested zset member"))?;
    Ok(Cell::of_score(score).middle())
}

fn run(shard: &mut Shard, call: &mut Call<'_>, search: Search) -> Result<(), Error> {
    let key = if search == Search::Store { 2 } else { 1 };
    let set = source::sorted_sets(shard, call, key..key + 1, false)?.pop().flatten();
    let query = Query::parse(call, search, set.as_ref())?;
    if let Some(mistake) = query.mistake(call, search) {
        call.reply.error_line(&mistake);
        return Ok(());
    }
    let hits = set.map_or_else(Vec::new, |set| query.find(&set));
    let Some(destination) = query.destination else {
        query.show(&hits, call);
        return Ok(());
    };
    let score = |hit: &Hit| {
        if query.stores_distance { hit.distance_m / query.shape.unit_m } else { hit.score }
    };
    let event = if search == Search::Store { Event::GEOSEARCHSTORE } else { Event::GEORADIUSSTORE };
    let count = replace(
        shard,
        call,
        destination,
        hits.iter().map(|hit| (&*hit.member, score(hit))),
        event,
    )?;
    call.reply.integer(count as i64);
    Ok(())
}

fn georadius(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, Search::Coordinates)
}

fn georadiusbymember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, Search::Member)
}

fn geosearch(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, Search::Options)
}

fn geosearchstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, Search::Store)
}
