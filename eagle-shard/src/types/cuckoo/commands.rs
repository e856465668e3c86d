//! Cuckoo filter commands (`CF.*`).
//!
//! A replica may have other `cf-*` directives. So a new filter is propagated as `CF.RESERVE` with
//! all options, and only the commands of clients are subject to `cf-max-expansions`.

use eagle_resp::{Args, OwnedArgs, Protocol, number::parse_i64};

use super::{
    COLLECTION, DEFAULT_BUCKET_SIZE, DEFAULT_CAPACITY, DEFAULT_EXPANSION, DEFAULT_ITERATIONS,
    GROUP, MAX_EXPANSIONS,
    value::{
        BUCKET_SIZE_MAX, CAPACITY_MAX, CuckooFilter, CuckooHeader, EXPANSION_MAX, ITERATIONS_MAX,
    },
};
use crate::{
    call::{Call, is_keyword},
    error::Error,
    shard::Shard,
    spec::{CommandFlags, CommandSpec, CommandTraits, ReplEffect, TimeClass, WorkBound},
    types::sketch::{
        self, SketchChange, SketchLookup, SketchView, UpdateContext, UpdateResult, integer_in,
        pages::{DUMP_CHUNK_MAX, locate},
    },
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "cf.reserve",
        work: WorkBound::Arguments,
        syntax: "key capacity:integer [BUCKETSIZE bucketsize:integer] [MAXITERATIONS \
                 maxiterations:integer] [EXPANSION expansion:integer]",
        summary: "Sets up an empty cuckoo filter for a given capacity.",
        repl_effect: ReplEffect::Rewritten(|shard, _| Vec::from_iter(reserve_command(shard))),
        ..sketch::spec!(fast update reserve)
    },
    CommandSpec {
        name: "cf.add",
        work: WorkBound::Arguments,
        syntax: "key item",
        arity: 3,
        complexity: "O(F+I) for F sub-filters and I iterations",
        summary: "Records one more occurrence of an item in a cuckoo filter.",
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate_insertion(shard, b"CF.ADD", args)
        }),
        ..sketch::spec!(update add::<false>)
    },
    CommandSpec {
        name: "cf.addnx",
        work: WorkBound::Arguments,
        syntax: "key item",
        arity: 3,
        complexity: "O(F+I) for F sub-filters and I iterations",
        summary: "Records an item in a cuckoo filter, unless it seems to be there.",
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate_insertion(shard, b"CF.ADDNX", args)
        }),
        ..sketch::spec!(update add::<true>)
    },
    CommandSpec {
        name: "cf.insert",
        work: WorkBound::Arguments,
        syntax: "key [CAPACITY capacity:integer] [NOCREATE] ITEMS item...",
        arity: -4,
        complexity: "O(N*(F+I)) for N items, F sub-filters and I iterations",
        summary: "Like CF.ADD for several items, with options for a missing filter.",
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate_insertion(shard, b"CF.INSERT", args)
        }),
        ..sketch::spec!(update insert::<false>)
    },
    CommandSpec {
        name: "cf.insertnx",
        work: WorkBound::Arguments,
        syntax: "key [CAPACITY capacity:integer] [NOCREATE] ITEMS item...",
        arity: -4,
        complexity: "O(N*(F+I)) for N items, F sub-filters and I iterations",
        summary: "Like CF.ADDNX for several items, with options for a missing filter.",
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate_insertion(shard, b"CF.INSERTNX", args)
        }),
        ..sketch::spec!(update insert::<true>)
    },
    CommandSpec {
        name: "cf.exists",
        work: WorkBound::Arguments,
        syntax: "key item",
        arity: 3,
        complexity: "O(F) for F sub-filters",
        summary: "Tests a cuckoo filter for an item. False positives are possible.",
        ..sketch::spec!(query exists)
    },
    CommandSpec {
        name: "cf.mexists",
        work: WorkBound::Arguments,
        syntax: "key item...",
        complexity: "O(N*F) for N items and F sub-filters",
        summary: "Like CF.EXISTS, with one result for each of several items.",
        ..sketch::spec!(query mexists)
    },
    CommandSpec {
        name: "cf.count",
        work: WorkBound::Arguments,
        syntax: "key item",
        arity: 3,
        complexity: "O(F) for F sub-filters",
        summary: "Estimates the occurrences of an item in a cuckoo filter.",
        ..sketch::spec!(query count)
    },
    CommandSpec {
        name: "cf.del",
        work: WorkBound::Arguments,
        syntax: "key item",
        arity: 3,
        complexity: "O(F) for F sub-filters",
        summary: "Removes one occurrence of an item from a cuckoo filter.",
        flags: CommandFlags::WRITE,
        traits: CommandTraits::ONLY_REMOVES,
        ..sketch::spec!(update delete)
    },
    CommandSpec {
        name: "cf.compact",
        work: WorkBound::Unbounded,
        syntax: "key",
        arity: 2,
        complexity: "O(N*F) for N items in F sub-filters",
        summary: "Moves items to older sub-filters, and drops those that become empty.",
        ..sketch::spec!(update compact)
    },
    CommandSpec {
        name: "cf.info",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Reports the size, parameters and item counts of a cuckoo filter.",
        ..sketch::spec!(fast query info)
    },
    CommandSpec {
        name: "cf.debug",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Describes a cuckoo filter in one line.",
        ..sketch::spec!(query debug)
    },
    CommandSpec {
        name: "cf.scandump",
        work: WorkBound::Arguments,
        syntax: "key iterator:integer",
        arity: 3,
        complexity: "O(N) for a chunk of N bytes",
        summary: "Exports the next chunk of a cuckoo filter, for CF.LOADCHUNK.",
        ..sketch::spec!(query scandump)
    },
    CommandSpec {
        name: "cf.loadchunk",
        work: WorkBound::Arguments,
        syntax: "key iterator:integer data",
        arity: 4,
        complexity: "O(N) for a chunk of N bytes",
        summary: "Imports one chunk that CF.SCANDUMP has exported.",
        ..sketch::spec!(update loadchunk)
    },
];

/// The [`CuckooFilter::steps`] that a client's command may take: a base, and more for each item.
/// With the paper's 500 iterations and the default `cf-max-expansions`, no item exceeds its share.
const STEPS_BASE: u64 = 1 << 20;
const STEPS_PER_ITEM: u64 = 600;

pub(super) const FULL: &str = "Filter is full";
const NOT_FOUND: Error = Error::Message("ERR not found");
const EXISTS: Error = Error::Message("ERR item exists");
const BAD_CAPACITY: &str = "Capacity must be in the range [2 * BUCKETSIZE, 1073741824]";
const BAD_INSERT_CAPACITY: &str = "Capacity must be in the range [cf-bucket-size * 2, 1073741824]";
const UNKNOWN_OPTION: Error = Error::Message("Unknown argument received");

/// Each option of `CF.RESERVE`, with its errors for a malformed value and for one out of range.
const BUCKET_SIZE: [&str; 3] =
    ["BUCKETSIZE", "Couldn't parse BUCKETSIZE", "BUCKETSIZE: value must be in the range [1, 255]"];
const ITERATIONS: [&str; 3] = [
    "MAXITERATIONS",
    "Couldn't parse MAXITERATIONS",
    "MAXITERATIONS: value must be in the range [1, 65535]",
];
const EXPANSION: [&str; 3] =
    ["EXPANSION", "Couldn't parse EXPANSION", "EXPANSION: value must be in the range [0, 32768]"];

/// The `CF.RESERVE` for the filter that the last command has created, if any.
fn reserve_command(shard: &Shard) -> Option<OwnedArgs> {
    let change = shard.changes.modified().find(|change| change.event == sketch::CREATED)?;
    let found = shard.find_even_if_expired(change.db, shard.key(change.key));
    let header = CuckooFilter::open(SketchView::open(shard, found, &COLLECTION).ok()?)?.header;
    let CuckooHeader { buckets, bucket_size, iterations, expansion, .. } = header;
    let options = format!(
        "{} BUCKETSIZE {bucket_size} MAXITERATIONS {iterations} EXPANSION {expansion}",
        buckets * bucket_size
    );
    Some(
        [b"CF.RESERVE", change.key]
            .into_iter()
            .chain(options.split(' ').map(str::as_bytes))
            .collect(),
    )
}

/// `name` is the command's own: the client may have used another (`rename-command`).
fn propagate_insertion(shard: &Shard, name: &[u8], args: Args<'_>) -> Vec<OwnedArgs> {
    let Some(reserve) = reserve_command(shard) else { return Vec::new() };
    vec![reserve, [name].into_iter().chain(args.from(1)).collect()]
}

/// Opens the filter of an insertion, if there is one.
fn open_for_insert<'a>(
    view: SketchView<'a>,
    context: &UpdateContext<'_>,
) -> Result<Option<CuckooFilter<'a>>, Error> {
    let filters_max = context.defaults.get(&MAX_EXPANSIONS) as u64;
    match CuckooFilter::open(view) {
        Some(filter) if !context.is_replicated && filter.header.filters >= filters_max => {
            Err(Error::Message("Maximum expansions reached"))
        }
        filter => Ok(filter),
    }
}

/// A key of another type counts as missing.
fn open_if_filter(view: SketchLookup<'_>) -> Option<CuckooFilter<'_>> {
    view.ok().and_then(CuckooFilter::open)
}

/// An empty filter with the options of `CF.RESERVE`.
fn create<'a>(
    capacity: Option<i64>,
    options: Args<'_>,
    context: &UpdateContext<'_>,
) -> Result<CuckooFilter<'a>, Error> {
    let defaults = context.defaults;
    let option = |[name, malformed, out_of_range]: [&'static str; 3], directive, range| {
        let found = (1..options.len()).step_by(2).find(|at| is_keyword(&options[at - 1], name));
        let Some(at) = found else { return Ok(defaults.get(directive) as u64) };
        parse_i64(&options[at]).ok_or(Error::Message(malformed))?;
        integer_in(&options[at], range, out_of_range)
    };
    let iterations = option(ITERATIONS, &DEFAULT_ITERATIONS, 1..=ITERATIONS_MAX)?;
    let bucket_size = option(BUCKET_SIZE, &DEFAULT_BUCKET_SIZE, 1..=BUCKET_SIZE_MAX)?;
    let expansion = option(EXPANSION, &DEFAULT_EXPANSION, 0..=EXPANSION_MAX)?;
    let default = (defaults.get(&DEFAULT_CAPACITY) as u64).max(2 * bucket_size);
    let capacity = capacity.map_or(default, i64::cast_unsigned);
    if !(2 * bucket_size..=CAPACITY_MAX).contains(&capacity) {
        return Err(Error::Message(BAD_CAPACITY));
    }
    let header = CuckooHeader {
        filters: 1,
        buckets: (capacity / bucket_size).next_power_of_two(),
        bucket_size,
        iterations,
        expansion: if expansion == 0 { 0 } else { expansion.next_power_of_two() },
        ..CuckooHeader::default()
    };
    new_filter(header, context).ok_or(Error::Message("ERR Insufficient memory to create filter"))
}

fn new_filter<'a>(header: CuckooHeader, context: &UpdateContext<'_>) -> Option<CuckooFilter<'a>> {
    let is_allowed = context.allows_any_size() || header.is_within(context.filter_bytes_max());
    CuckooFilter::new(header).filter(|_| is_allowed)
}

fn parse_capacity(text: &[u8]) -> Result<i64, Error> {
    parse_i64(text).ok_or(Error::Message("Bad capacity"))
}

fn reserve(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    if call.args.len().is_multiple_of(2) {
        return Err(Error::Arity(call.spec.name));
    }
    let filter = create(Some(parse_capacity(call.arg(2)?)?), call.args.from(3), context)?;
    let is_known =
        |arg| [BUCKET_SIZE, ITERATIONS, EXPANSION].iter().any(|option| is_keyword(arg, option[0]));
    // Redis ignores other options, and propagates them.
    if !context.is_replicated && !call.args.iter().skip(3).step_by(2).all(is_known) {
        return Err(UNKNOWN_OPTION);
    } else if view?.exists() {
        return Err(EXISTS);
    }
    call.reply.ok();
    Ok(SketchChange::Whole(filter.into_changes()))
}

fn change_if(has_changed: bool, filter: CuckooFilter<'_>) -> SketchChange {
    if has_changed { SketchChange::Partial(filter.into_changes()) } else { SketchChange::None }
}

fn add<const IF_ABSENT: bool>(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    let mut filter = match open_for_insert(view?, context)? {
        Some(filter) => filter,
        None => create(None, call.args.first(0), context)?,
    };
    let is_added = !(IF_ABSENT && filter.contains(call.arg(2)?));
    if is_added && !filter.insert(call.arg(2)?, sketch::growth_bytes_max(filter.header.bytes())) {
        return Err(Error::Message(FULL));
    }
    call.reply.boolean(is_added);
    Ok(change_if(is_added, filter))
}

fn insert<const IF_ABSENT: bool>(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    let (args, mut capacity, mut may_create) = (call.args, None, true);
    let mut rest = args.iter().enumerate().skip(2);
    let mut next = || rest.next().ok_or(Error::Arity(call.spec.name));
    let items = loop {
        match next()?.1 {
            option if is_keyword(option, "CAPACITY") => capacity = Some(parse_capacity(next()?.1)?),
            option if is_keyword(option, "NOCREATE") => may_create = false,
            option if is_keyword(option, "ITEMS") => break args.from(next()?.0),
            _ => return Err(UNKNOWN_OPTION),
        }
    };
    let valid = 2 * context.defaults.get(&DEFAULT_BUCKET_SIZE) as i64..=CAPACITY_MAX as i64;
    if !context.is_replicated && capacity.is_some_and(|capacity| !valid.contains(&capacity)) {
        return Err(Error::Message(BAD_INSERT_CAPACITY));
    }
    let mut filter = match open_for_insert(view?, context)? {
        Some(filter) => filter,
        None if may_create => create(capacity, args.first(0), context)?,
        None => return Err(NOT_FOUND),
    };
    let mut has_changed = false;
    call.reply.array(items.len());
    for (nth, item) in (0..).zip(items) {
        // Reporting the other items as rejected would make replicas depend on this limit.
        if !context.is_replicated && filter.steps > STEPS_BASE + nth * STEPS_PER_ITEM {
            return Err(Error::Message("ERR the filter is too full for so many items at once"));
        }
        let is_present = IF_ABSENT && filter.contains(item);
        let is_added =
            !is_present && filter.insert(item, sketch::growth_bytes_max(filter.header.bytes()));
        has_changed |= is_added;
        if !IF_ABSENT && call.reply.protocol == Protocol::Resp3 {
            call.reply.boolean(is_added);
        } else {
            call.reply.integer(if is_present || is_added { is_added.into() } else { -1 });
        }
        context.check_size(&filter.pages)?;
    }
    Ok(change_if(has_changed, filter))
}

fn exists(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let filter = open_if_filter(view);
    for item in call.args.from(2) {
        call.reply.boolean(filter.as_ref().is_some_and(|filter| filter.contains(item)));
    }
    Ok(())
}

fn mexists(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.array(call.args.len() - 2);
    exists(view, call)
}

fn count(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let count = open_if_filter(view).map_or(0, |filter| filter.matches(&call.args[2]).count());
    call.reply.integer(count as i64);
    Ok(())
}

fn delete(view: SketchLookup<'_>, call: &mut Call<'_>, _: &UpdateContext<'_>) -> UpdateResult {
    let mut filter = open_if_filter(view).ok_or(Error::Message("Not found"))?;
    let is_removed = filter.remove(call.arg(2)?);
    call.reply.boolean(is_removed);
    Ok(change_if(is_removed, filter))
}

fn compact(view: SketchLookup<'_>, call: &mut Call<'_>, _: &UpdateContext<'_>) -> UpdateResult {
    let mut filter = open_if_filter(view).ok_or(Error::Message("Cuckoo filter was not found"))?;
    filter.compact();
    call.reply.ok();
    Ok(SketchChange::Partial(filter.into_changes()))
}

fn info(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    /// The overhead that the size includes in Redis: for a filter, and for each sub-filter.
    const FILTER_BYTES: u64 = 40;
    const SUB_FILTER_BYTES: u64 = 16;
    let header = CuckooFilter::open(view?).ok_or(NOT_FOUND)?.header;
    let fields = [
        ("Size", FILTER_BYTES + SUB_FILTER_BYTES * header.filters + header.bytes()),
        ("Number of buckets", header.buckets),
        ("Number of filters", header.filters),
        ("Number of items inserted", header.items),
        ("Number of items deleted", header.deletes),
        ("Bucket size", header.bucket_size),
        ("Expansion rate", header.expansion),
        ("Max iterations", header.iterations),
    ];
    call.reply.map(fields.len());
    sketch::reply_fields(&fields, &mut call.reply);
    Ok(())
}

fn debug(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let CuckooHeader { items, buckets, deletes, filters, bucket_size, iterations, expansion } =
        CuckooFilter::open(view?).ok_or(NOT_FOUND)?.header;
    let line = format!(
        "bktsize:{bucket_size} buckets:{buckets} items:{items} deletes:{deletes} filters:{filters} \
         max_iterations:{iterations} expansion:{expansion}"
    );
    call.reply.bulk(line.as_bytes());
    Ok(())
}

fn scandump(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let position = integer_in(call.arg(2)?, 0..=u64::MAX, "Invalid position")?;
    let CuckooFilter { header, pages, .. } = CuckooFilter::open(view?).ok_or(NOT_FOUND)?;
    call.reply.array(2);
    // As in Redis, a filter without items has no chunks.
    let position = if header.items == 0 { u64::MAX } else { position };
    if position == 0 {
        call.reply.integer(1);
        call.reply.bulk(&header.encode());
    } else if let Some((filter, offset, left)) = locate(header.sizes(), position) {
        let len = left.min(DUMP_CHUNK_MAX);
        call.reply.integer((position + len) as i64);
        call.reply.bulk(&pages.read(filter, offset as usize, len as usize));
    } else {
        call.reply.integer(0);
        call.reply.null();
    }
    Ok(())
}

fn loadchunk(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    let (end, data) = (integer_in(call.arg(2)?, 1..=u64::MAX, "Invalid position")?, call.arg(3)?);
    let filter = match (CuckooFilter::open(view?), end) {
        (None, 1) => {
            let header = CuckooHeader::decode(data).ok_or(Error::Message("Invalid header"))?;
            new_filter(header, context).ok_or(Error::Message("Couldn't create filter!"))?
        }
        (None, _) => return Err(NOT_FOUND),
        (Some(_), 1) => return Err(EXISTS),
        (Some(mut filter), _) => {
            let len = data.len() as u64;
            let (array, offset, _) = locate(filter.header.sizes(), end.saturating_sub(len))
                .filter(|(.., left)| (1..=*left).contains(&len))
                .ok_or(Error::Message("Couldn't load chunk!"))?;
            filter.pages.write(array, offset as usize, data);
            filter
        }
    };
    call.reply.ok();
    Ok(SketchChange::Partial(filter.into_changes()))
}
