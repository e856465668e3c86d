//! Bloom filter commands (`BF.*`).
//!
//! Replies and errors match those of Redis 8, and so does the format of `BF.SCANDUMP`.
//!
//! A filter is a *chain* of sub-filters, which grows by one when the last is full.

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_f64};

use super::{
    COLLECTION, DEFAULT_CAPACITY, DEFAULT_ERROR_RATE, DEFAULT_EXPANSION, GROUP,
    value::{BloomAdd, BloomChain, BloomFilter, SubFilter},
};
use crate::{
    call::Call,
    command::args::{integer, is_keyword},
    error::Error,
    shard::Shard,
    spec::{CommandSpec, ReplEffect, WorkBound},
    types::sketch::{
        self, SketchChange, SketchLookup, SketchView, UpdateContext, UpdateResult,
        pages::{self, DUMP_CHUNK_MAX},
    },
    value::defaults::ValueDefaults,
};

const SINGLE_COMPLEXITY: &str = "O(F*K) for F sub-filters with K hash functions";
const MULTI_COMPLEXITY: &str = "O(N*F*K) for N items, and F sub-filters with K hash functions";

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "bf.reserve",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate(shard, args, BloomArgs::Parameters)
        }),
        syntax: "key error-rate:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]",
        arity: -4,
        summary: "Sets up an empty Bloom filter for a given error rate and capacity.",
        ..sketch::spec!(fast update reserve)
    },
    CommandSpec {
        name: "bf.add",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Rewritten(|shard, args| propagate(shard, args, BloomArgs::Items)),
        syntax: "key item",
        arity: 3,
        complexity: SINGLE_COMPLEXITY,
        summary: "Records an item in a Bloom filter, and reports whether it was new.",
        ..sketch::spec!(update add)
    },
    CommandSpec {
        name: "bf.madd",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Rewritten(|shard, args| propagate(shard, args, BloomArgs::Items)),
        syntax: "key item...",
        complexity: MULTI_COMPLEXITY,
        summary: "Records several items in a Bloom filter, and reports which were new.",
        ..sketch::spec!(update madd)
    },
    CommandSpec {
        name: "bf.insert",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate(shard, args, BloomArgs::OptionsAndItems)
        }),
        syntax: "key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION \
                 expansion:integer] [NOCREATE] [NONSCALING] ITEMS item...",
        arity: -4,
        complexity: MULTI_COMPLEXITY,
        summary: "Like BF.MADD, with options for whether and how a missing filter is created.",
        ..sketch::spec!(update insert)
    },
    CommandSpec {
        name: "bf.exists",
        work: WorkBound::Arguments,
        syntax: "key item",
        arity: 3,
        complexity: SINGLE_COMPLEXITY,
        summary: "Tests a Bloom filter for an item. False positives are possible.",
        ..sketch::spec!(query exists)
    },
    CommandSpec {
        name: "bf.mexists",
        work: WorkBound::Arguments,
        syntax: "key item...",
        complexity: MULTI_COMPLEXITY,
        summary: "Like BF.EXISTS, with one result for each of several items.",
        ..sketch::spec!(query mexists)
    },
    CommandSpec {
        name: "bf.info",
        work: WorkBound::Arguments,
        syntax: "key [single-value: CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
        arity: -2,
        summary: "Reports the capacity, size, item count and growth of a Bloom filter.",
        ..sketch::spec!(fast query info)
    },
    CommandSpec {
        name: "bf.card",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        summary: "Counts the items that a Bloom filter has accepted as new.",
        ..sketch::spec!(fast query card)
    },
    CommandSpec {
        name: "bf.debug",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        complexity: "O(F) for F sub-filters",
        summary: "Describes each sub-filter of a Bloom filter in one line.",
        ..sketch::spec!(query debug)
    },
    CommandSpec {
        name: "bf.scandump",
        work: WorkBound::Arguments,
        syntax: "key iterator:integer",
        arity: 3,
        complexity: "O(N) for a chunk of N bytes",
        summary: "Exports the next chunk of a Bloom filter, for BF.LOADCHUNK.",
        ..sketch::spec!(query scandump)
    },
    CommandSpec {
        name: "bf.loadchunk",
        work: WorkBound::Arguments,
        syntax: "key iterator:integer data",
        arity: 4,
        complexity: "O(N) for a chunk of N bytes",
        summary: "Imports one chunk that BF.SCANDUMP has exported.",
        ..sketch::spec!(update loadchunk)
    },
];

/// Higher error rates are capped to this.
const ERROR_MAX: f64 = 0.25;
const CAPACITY_MAX: i64 = 1 << 30;
const EXPANSION_MAX: i64 = 32_768;

const NOT_FOUND: Error = Error::Message("ERR not found");
const TOO_LARGE: Error = Error::Message("ERR Insufficient memory to create filter");
const BAD_DATA: Error = Error::Message("ERR received bad data");

/// A numeric parameter of a new filter.
struct NumericParam {
    /// Its option in `BF.INSERT`.
    keyword: &'static str,
    /// Stores a value, and returns whether it is in range. `None` if it is not a number.
    assign: fn(&mut BloomParams, &[u8]) -> Option<bool>,
    /// The two errors of `BF.RESERVE`.
    malformed: Error,
    out_of_range: Error,
    /// The error of `BF.INSERT` in both cases.
    invalid_option: Error,
}

const ERROR_RATE: NumericParam = NumericParam {
    keyword: "ERROR",
    assign: |params, text| {
        params.error = parse_f64(text)?;
        Some(params.error > 0.0 && params.error < 1.0)
    },
    malformed: Error::Message("ERR bad error rate"),
    out_of_range: Error::Message("ERR error rate must be in the range (0.000000, 1.000000)"),
    invalid_option: Error::Message("Bad error rate"),
};

const CAPACITY: NumericParam = NumericParam {
    keyword: "CAPACITY",
    assign: |params, text| {
        params.capacity = integer(text).ok()?;
        Some((1..=CAPACITY_MAX).contains(&params.capacity))
    },
    malformed: Error::Message("ERR bad capacity"),
    out_of_range: Error::Message("ERR capacity must be in the range [1, 1073741824]"),
    invalid_option: Error::Message("Bad capacity"),
};

const EXPANSION: NumericParam = NumericParam {
    keyword: "EXPANSION",
    assign: |params, text| {
        params.expansion = integer(text).ok()?;
        Some((0..=EXPANSION_MAX).contains(&params.expansion))
    },
    malformed: Error::Message("ERR bad expansion"),
    out_of_range: Error::Message("ERR expansion must be in the range [0, 32768]"),
    invalid_option: Error::Message("Bad expansion"),
};

/// `EXPANSION` beside `NONSCALING` in `BF.RESERVE`, where only 0 is in range.
const ZERO_EXPANSION: NumericParam = NumericParam {
    assign: |params, text| (EXPANSION.assign)(params, text).map(|_| params.expansion == 0),
    out_of_range: Error::Message("Nonscaling filters cannot expand"),
    ..EXPANSION
};

/// The parameters for creating a filter.
struct BloomParams {
    capacity: i64,
    error: f64,
    expansion: i64,
    is_non_scaling: bool,
}

impl BloomParams {
    fn new(defaults: &ValueDefaults) -> Self {
        Self {
            capacity: defaults.get(&DEFAULT_CAPACITY) as i64,
            error: defaults.get(&DEFAULT_ERROR_RATE),
            expansion: defaults.get(&DEFAULT_EXPANSION) as i64,
            is_non_scaling: false,
        }
    }

    /// Applies the arguments of `BF.RESERVE`, which ignores unknown options.
    fn parse_reserve(mut self, args: Args<'_>) -> Result<Self, Error> {
        self.is_non_scaling = args.iter().skip(4).any(|arg| is_keyword(arg, "NONSCALING"));
        if self.is_non_scaling {
            // The factor is stored although unused, and must be the same on a replica.
            self.expansion = DEFAULT_EXPANSION.default as i64;
        }
        let growth = if self.is_non_scaling { &ZERO_EXPANSION } else { &EXPANSION };
        let named = (4..args.len()).find(|at| is_keyword(&args[*at], growth.keyword));
        let given = [(&ERROR_RATE, 2), (&CAPACITY, 3)].into_iter();
        for (param, at) in given.chain(named.map(|at| (growth, at + 1))) {
            // The arity guarantees the other two values.
            let text = args.get(at).ok_or(Error::Message("ERR no expansion"))?;
            if !(param.assign)(&mut self, text).ok_or(param.malformed)? {
                return Err(param.out_of_range);
            }
        }
        Ok(self)
    }

    /// Applies the options of `BF.INSERT`. Returns `None` for `NOCREATE`, and the index of the
    /// first item.
    fn parse_insert(mut self, args: Args<'_>) -> Result<(Option<Self>, usize), Error> {
        const NUMERIC: &[NumericParam] = &[ERROR_RATE, CAPACITY, EXPANSION];
        let (mut rest, mut may_create) = (args.iter().enumerate().skip(2), true);
        let mut next = || rest.next().ok_or(Error::Arity("bf.insert"));
        loop {
            let (_, option) = next()?;
            match NUMERIC.iter().find(|param| is_keyword(option, param.keyword)) {
                Some(param) => {
                    let is_valid = (param.assign)(&mut self, next()?.1) == Some(true);
                    is_valid.then_some(()).ok_or(param.invalid_option)?;
                }
                None if is_keyword(option, "NOCREATE") => may_create = false,
                None if is_keyword(option, "NONSCALING") => self.is_non_scaling = true,
                None if is_keyword(option, "ITEMS") => {
                    return Ok((may_create.then_some(self), next()?.0));
                }
                None => return Err(Error::Message("Unknown argument received")),
            }
        }
    }

    fn build<'a>(&self, context: &UpdateContext<'_>) -> Result<BloomFilter<'a>, Error> {
        let (error, is_non_scaling) =
            (self.error.min(ERROR_MAX), self.is_non_scaling || self.expansion == 0);
        let chain =
            BloomChain::new(self.capacity as u64, error, self.expansion as u32, is_non_scaling);
        chain.filter(|it| context.allows_filter(it.bytes())).map(BloomFilter::new).ok_or(TOO_LARGE)
    }
}

/// What follows the key of a command that may create a filter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BloomArgs {
    Items,
    OptionsAndItems,
    /// The error rate, the capacity and options.
    Parameters,
}

/// Propagates a command that may create a filter. A replica may have other defaults, so those of a
/// new filter are sent as options.
fn propagate(shard: &Shard, args: Args<'_>, form: BloomArgs) -> Vec<OwnedArgs> {
    if !shard.changes.modified().any(|change| change.event == sketch::CREATED) {
        return Vec::new();
    }
    let params = BloomParams::new(&shard.value_defaults);
    let [capacity, error, expansion] =
        [params.capacity.to_string(), params.error.to_string(), params.expansion.to_string()];
    let expansion = [b"EXPANSION", expansion.as_bytes()];
    let mut argv: Vec<&[u8]>;
    if form != BloomArgs::Parameters {
        let has_options = form == BloomArgs::OptionsAndItems;
        argv = vec![b"BF.INSERT", &args[1], b"CAPACITY", capacity.as_bytes()];
        argv.extend([b"ERROR", error.as_bytes()].into_iter().chain(expansion));
        // The client's options come later, and override these.
        argv.extend((!has_options).then_some(&b"ITEMS"[..]));
        argv.extend(args.iter().skip(2));
    } else {
        let is_given = |name| args.iter().skip(4).any(|arg| is_keyword(arg, name));
        if is_given("EXPANSION") || is_given("NONSCALING") {
            return Vec::new();
        }
        argv = vec![b"BF.RESERVE", &args[1], &args[2], &args[3]];
        argv.extend(expansion);
    }
    vec![argv.into_iter().collect()]
}

/// Opens the filter chain of a key, if the key exists.
fn open(view: SketchLookup<'_>) -> Result<Option<BloomFilter<'_>>, Error> {
    match view? {
        SketchView::Missing => Ok(None),
        view => BloomFilter::open(view).map(Some).ok_or(BAD_DATA),
    }
}

fn reserve(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    if call.args.len() > 7 {
        return Err(Error::Arity("bf.reserve"));
    }
    let params = BloomParams::new(context.defaults).parse_reserve(call.args)?;
    if view?.exists() {
        return Err(Error::Message("ERR item exists"));
    }
    call.reply.ok();
    Ok(SketchChange::Whole(params.build(context)?.into_changes()))
}

/// Adds items. `params` is `None` if the filter must already exist.
fn add_all(
    view: SketchLookup<'_>,
    items: Args<'_>,
    params: Option<BloomParams>,
    context: &UpdateContext<'_>,
) -> Result<(Vec<BloomAdd>, SketchChange), Error> {
    let mut filters = match open(view)? {
        Some(filters) => filters,
        None => params.ok_or(NOT_FOUND)?.build(context)?,
    };
    let mut results = Vec::new();
    // A full filter does not end the loop, so that a planner fetches the pages of all items.
    for item in items {
        results.push(filters.add(item, sketch::growth_bytes_max(filters.chain.bytes())));
        context.check_size(&filters.pages)?;
    }
    let change = match results.contains(&BloomAdd::New) {
        true => SketchChange::Partial(filters.into_changes()),
        false => SketchChange::None,
    };
    Ok((results, change))
}

/// Whether an item is new, or why it was not added.
fn add_result(added: BloomAdd) -> Result<bool, &'static str> {
    match added {
        BloomAdd::New => Ok(true),
        BloomAdd::Present => Ok(false),
        BloomAdd::Full => Err("ERR non scaling filter is full"),
        BloomAdd::TooLarge => Err("ERR problem inserting into filter"),
    }
}

fn add(view: SketchLookup<'_>, call: &mut Call<'_>, context: &UpdateContext<'_>) -> UpdateResult {
    let params = BloomParams::new(context.defaults);
    let (results, change) = add_all(view, call.args.from(2), Some(params), context)?;
    call.reply.boolean(add_result(results[0]).map_err(Error::Message)?);
    Ok(change)
}

/// The reply ends with the first item that finds the filter full.
fn reply_add_results(results: &[BloomAdd], reply: &mut Reply<'_>) {
    let full = results.iter().position(|added| *added == BloomAdd::Full);
    let results = full.map_or(results, |full| &results[..=full]);
    reply.array(results.len());
    for added in results {
        match add_result(*added) {
            Ok(is_new) => reply.boolean(is_new),
            Err(line) => reply.error_line(line),
        }
    }
}

fn madd(view: SketchLookup<'_>, call: &mut Call<'_>, context: &UpdateContext<'_>) -> UpdateResult {
    let params = BloomParams::new(context.defaults);
    let (results, change) = add_all(view, call.args.from(2), Some(params), context)?;
    reply_add_results(&results, &mut call.reply);
    Ok(change)
}

fn insert(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    let (params, first) = BloomParams::new(context.defaults).parse_insert(call.args)?;
    let (results, change) = add_all(view, call.args.from(first), params, context)?;
    reply_add_results(&results, &mut call.reply);
    Ok(change)
}

fn exists(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let filters = open(view).ok().flatten();
    for item in call.args.from(2) {
        call.reply.boolean(filters.as_ref().is_some_and(|filters| filters.contains(item)));
    }
    Ok(())
}

fn mexists(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.array(call.args.len() - 2);
    exists(view, call)
}

fn card(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let size = open(view)?.map_or(0, |filters| filters.chain.item_count);
    call.reply.integer(size as i64);
    Ok(())
}

fn info(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    /// The overhead that `SIZE` includes in Redis: for a chain, and for each of its filters.
    const CHAIN_BYTES: u64 = 32;
    const SUB_FILTER_BYTES: u64 = 64;
    if call.args.len() > 3 {
        return Err(Error::Arity("bf.info"));
    }
    let chain = open(view)?.ok_or(NOT_FOUND)?.chain;
    let sub_filter_count = chain.sub_filters.len() as u64;
    let capacity = chain
        .sub_filters
        .iter()
        .fold(0_u64, |sum, sub_filter| sum.saturating_add(sub_filter.capacity));
    let fields = [
        ("CAPACITY", "Capacity", Some(capacity)),
        ("SIZE", "Size", Some(CHAIN_BYTES + SUB_FILTER_BYTES * sub_filter_count + chain.bytes())),
        ("FILTERS", "Number of filters", Some(sub_filter_count)),
        ("ITEMS", "Number of items inserted", Some(chain.item_count)),
        (
            "EXPANSION",
            "Expansion rate",
            (!chain.is_non_scaling()).then_some(chain.expansion.into()),
        ),
    ];
    let reply = &mut call.reply;
    let number = |field: Option<u64>, reply: &mut Reply<'_>| match field {
        Some(field) => reply.integer(field as i64),
        None => reply.null(),
    };
    if let Some(option) = call.args.get(2) {
        let field = fields.iter().find(|(name, ..)| is_keyword(option, name));
        let (_, title, field) = field.ok_or(Error::Message("Invalid information value"))?;
        if reply.protocol == Protocol::Resp3 {
            reply.map(1);
            reply.simple(title);
        } else {
            reply.array(1);
        }
        number(*field, reply);
        return Ok(());
    }
    reply.map(fields.len());
    for (_, title, field) in fields {
        reply.simple(title);
        number(field, reply);
    }
    Ok(())
}

fn debug(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let chain = open(view)?.ok_or(NOT_FOUND)?.chain;
    call.reply.array(1 + chain.sub_filters.len());
    call.reply.bulk(format!("size:{}", chain.item_count).as_bytes());
    for sub_filter in &chain.sub_filters {
        let SubFilter { bytes, bits, hash_count, capacity, item_count, .. } = sub_filter;
        let (width, ratio) = (chain.hash_bits(), format_rate(sub_filter.error_rate));
        let line = format!(
            "bytes:{bytes} bits:{bits} hashes:{hash_count} hashwidth:{width} capacity:{capacity} \
             size:{item_count} ratio:{ratio}"
        );
        call.reply.bulk(line.as_bytes());
    }
    Ok(())
}

/// Formats a number between 0 and 1 like `%g` in C.
fn format_rate(rate: f64) -> String {
    let rounded: f64 = format!("{rate:.5e}").parse().expect("a number");
    match format!("{rounded:e}").split_once("e-") {
        Some((digits, exponent)) if rounded < 1e-4 => format!("{digits}e-{exponent:0>2}"),
        _ => rounded.to_string(),
    }
}

fn locate(chain: &BloomChain, position: u64) -> Option<(usize, u64, u64)> {
    pages::locate(chain.sub_filters.iter().map(|sub_filter| sub_filter.bytes), position)
}

fn scandump(view: SketchLookup<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let filters = open(view)?.ok_or(NOT_FOUND)?;
    let position = integer(call.arg(2)?);
    let position = position.map_err(|_| Error::Message("Second argument must be numeric"))?;
    let reply = &mut call.reply;
    reply.array(2);
    if position == 0 {
        reply.integer(1);
        reply.bulk(&filters.chain.write());
        return Ok(());
    }
    let location =
        u64::try_from(position).ok().and_then(|position| locate(&filters.chain, position));
    match location {
        Some((sub_filter, byte, left)) => {
            let len = left.min(DUMP_CHUNK_MAX);
            reply.integer(position + len as i64);
            reply.bulk(&filters.pages.read(sub_filter, byte as usize, len as usize));
        }
        None => {
            reply.integer(0);
            reply.bulk(b"");
        }
    }
    Ok(())
}

fn loadchunk(
    view: SketchLookup<'_>,
    call: &mut Call<'_>,
    context: &UpdateContext<'_>,
) -> UpdateResult {
    let position = integer(call.arg(2)?);
    let position = position.map_err(|_| Error::Message("ERR Second argument must be numeric"))?;
    let data = call.arg(3)?;
    let filters = match open(view)? {
        Some(mut filters) => {
            // The position is that of the end of the data.
            let start = u64::try_from(position).ok();
            let start = start.and_then(|end| end.checked_sub(data.len() as u64)).ok_or(BAD_DATA)?;
            let location = locate(&filters.chain, start);
            let (sub_filter, byte, left) =
                location.ok_or(Error::Message("ERR invalid offset - no link found"))?;
            if data.len() as u64 > left {
                return Err(Error::Message("ERR invalid chunk - Too big for current filter"));
            }
            filters.pages.write(sub_filter, byte as usize, data);
            filters
        }
        None if position == 1 => {
            let chain = BloomChain::read(data).filter(|it| context.allows_filter(it.bytes()));
            BloomFilter::new(chain.ok_or(BAD_DATA)?)
        }
        None => return Err(NOT_FOUND),
    };
    call.reply.ok();
    Ok(SketchChange::Partial(filters.into_changes()))
}
