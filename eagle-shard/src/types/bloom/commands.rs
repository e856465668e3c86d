//! Bloom filter commands (`BF.*`).
//!
//! Replies and errors match those of Redis 8, and so does the format of `BF.SCANDUMP`.
//!
//! A filter is a *chain* of sub-filters, which grows by one when the last is full. It is stored
//! like a hash, as named *entries* with its header and its bits. `BloomFilter` buffers the entries
//! that a command changes, and `save` writes them.

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_f64};

use super::{
    BLOOM, DEFAULT_CAPACITY, DEFAULT_ERROR_RATE, DEFAULT_EXPANSION, GROUP,
    value::{BloomAdd, BloomChain, BloomFilter},
};
use crate::{
    call::{Call, KeyRef},
    command::{
        args::{integer, is_keyword},
        first_key_at,
    },
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{CommandRunner, CommandSpec, ReplEffect, TimeClass, ValueReads},
    tiering::PlannedValue,
    types::sketch::{
        self,
        pages::{self, DUMP_CHUNK_MAX},
    },
    value::defaults::ValueDefaults,
};

const WRITE_DEFAULTS: CommandSpec = CommandSpec { group: GROUP, ..sketch::WRITE_DEFAULTS };
const READ_DEFAULTS: CommandSpec = CommandSpec { group: GROUP, ..sketch::READ_DEFAULTS };

const SINGLE_COMPLEXITY: &str = "O(F*K) for F sub-filters with K hash functions";
const MULTI_COMPLEXITY: &str = "O(N*F*K) for N items, and F sub-filters with K hash functions";

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "bf.reserve",
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate(shard, args, BloomArgs::Parameters)
        }),
        syntax: "key error-rate:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]",
        arity: -4,
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Sets up an empty Bloom filter for a given error rate and capacity.",
        value_reads: ValueReads::Planned(|value, _| open_planned(value).map(drop)),
        run: CommandRunner::Shard(reserve),
        ..WRITE_DEFAULTS
    },
    CommandSpec {
        name: "bf.add",
        repl_effect: ReplEffect::Rewritten(|shard, args| propagate(shard, args, BloomArgs::Items)),
        syntax: "key item",
        arity: 3,
        complexity: SINGLE_COMPLEXITY,
        summary: "Records an item in a Bloom filter, and reports whether it was new.",
        value_reads: ValueReads::Planned(|value, call| plan_add(value, call, 2)),
        run: CommandRunner::Shard(add),
        ..WRITE_DEFAULTS
    },
    CommandSpec {
        name: "bf.madd",
        repl_effect: ReplEffect::Rewritten(|shard, args| propagate(shard, args, BloomArgs::Items)),
        syntax: "key item...",
        complexity: MULTI_COMPLEXITY,
        summary: "Records several items in a Bloom filter, and reports which were new.",
        value_reads: ValueReads::Planned(|value, call| plan_add(value, call, 2)),
        run: CommandRunner::Shard(madd),
        ..WRITE_DEFAULTS
    },
    CommandSpec {
        name: "bf.insert",
        repl_effect: ReplEffect::Rewritten(|shard, args| {
            propagate(shard, args, BloomArgs::OptionsAndItems)
        }),
        syntax: "key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION \
                 expansion:integer] [NOCREATE] [NONSCALING] ITEMS item...",
        arity: -4,
        complexity: MULTI_COMPLEXITY,
        summary: "Like BF.MADD, with options for whether and how a missing filter is created.",
        value_reads: ValueReads::Planned(plan_insert),
        run: CommandRunner::Shard(insert),
        ..WRITE_DEFAULTS
    },
    CommandSpec {
        name: "bf.exists",
        syntax: "key item",
        arity: 3,
        complexity: SINGLE_COMPLEXITY,
        summary: "Tests a Bloom filter for an item. False positives are possible.",
        value_reads: ValueReads::Planned(plan_exists),
        run: CommandRunner::Shard(exists),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "bf.mexists",
        syntax: "key item...",
        complexity: MULTI_COMPLEXITY,
        summary: "Like BF.EXISTS, with one result for each of several items.",
        value_reads: ValueReads::Planned(plan_exists),
        run: CommandRunner::Shard(mexists),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "bf.info",
        syntax: "key [single-value: CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
        arity: -2,
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Reports the capacity, size, item count and growth of a Bloom filter.",
        value_reads: ValueReads::Planned(|value, _| open_planned(value).map(drop)),
        run: CommandRunner::Shard(info),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "bf.card",
        syntax: "key",
        arity: 2,
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the items that a Bloom filter has accepted as new.",
        value_reads: ValueReads::Planned(|value, _| open_planned(value).map(drop)),
        run: CommandRunner::Shard(card),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "bf.scandump",
        syntax: "key iterator:integer",
        arity: 3,
        complexity: "O(N) for a chunk of N bytes",
        summary: "Exports the next chunk of a Bloom filter, for BF.LOADCHUNK.",
        value_reads: ValueReads::Planned(plan_scandump),
        run: CommandRunner::Shard(scandump),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "bf.loadchunk",
        syntax: "key iterator:integer data",
        arity: 4,
        complexity: "O(N) for a chunk of N bytes",
        summary: "Imports one chunk that BF.SCANDUMP has exported.",
        value_reads: ValueReads::Planned(plan_loadchunk),
        run: CommandRunner::Shard(loadchunk),
        ..WRITE_DEFAULTS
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
#[derive(PartialEq)]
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

    fn build(&self) -> Result<BloomFilter<'static>, Error> {
        let (error, is_non_scaling) =
            (self.error.min(ERROR_MAX), self.is_non_scaling || self.expansion == 0);
        let chain =
            BloomChain::new(self.capacity as u64, error, self.expansion as u32, is_non_scaling);
        chain.map(BloomFilter::new).ok_or(TOO_LARGE)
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

/// Propagates a command that may create a filter. A replica may have other defaults, so configured
/// ones are sent as options.
fn propagate(shard: &Shard, args: Args<'_>, form: BloomArgs) -> Vec<OwnedArgs> {
    let params = BloomParams::new(&shard.value_defaults);
    if params == BloomParams::new(&ValueDefaults::STANDARD) {
        return Vec::new();
    }
    let [capacity, error, expansion] =
        [params.capacity.to_string(), params.error.to_string(), params.expansion.to_string()];
    let expansion = [b"EXPANSION", expansion.as_bytes()];
    let mut argv: Vec<&[u8]>;
    if form != BloomArgs::Parameters {
        let has_options = form == BloomArgs::OptionsAndItems;
        let mut options = args.iter().skip(2).take_while(|arg| !is_keyword(arg, "ITEMS"));
        if has_options && options.any(|arg| is_keyword(arg, "NOCREATE")) {
            return Vec::new();
        }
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
fn open(shard: &Shard, found: Option<FoundKey>) -> Result<Option<BloomFilter<'_>>, Error> {
    let Some(found) = found else { return Ok(None) };
    BloomFilter::open(shard.entries(&BLOOM, found)?).map(Some).ok_or(BAD_DATA)
}

fn save(
    shard: &mut Shard,
    (call, key): (&Call<'_>, KeyRef<'_>),
    found: Option<FoundKey>,
    changes: &[(Vec<u8>, Vec<u8>)],
) -> Result<(), Error> {
    let entries = changes.iter().map(|(name, value)| (&name[..], &value[..]));
    shard.update_entries(&BLOOM, (call.db, key), found, entries)?;
    // Triggers `WATCH` and client-side caching, but no keyspace notification.
    shard.notify(call.db, key, KeyEvent::MODIFIED);
    Ok(())
}

fn reserve(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if call.args.len() > 7 {
        return Err(Error::Arity("bf.reserve"));
    }
    let params = BloomParams::new(&shard.value_defaults).parse_reserve(call.args)?;
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    if open(shard, found)?.is_some() {
        return Err(Error::Message("ERR item exists"));
    }
    save(shard, (call, key), None, &params.build()?.into_changes())?;
    call.reply.ok();
    Ok(())
}

/// Adds the arguments from `first` on. `params` is `None` if the filter must already exist.
fn add_all(
    shard: &mut Shard,
    call: &Call<'_>,
    first: usize,
    params: Option<&BloomParams>,
) -> Result<Vec<BloomAdd>, Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let mut filters = match (open(shard, found)?, params) {
        (Some(filters), _) => filters,
        (None, Some(params)) => params.build()?,
        (None, None) => return Err(NOT_FOUND),
    };
    let mut results = Vec::new();
    for item in call.args.iter().skip(first) {
        let added = filters.add(item);
        results.push(added);
        // The remaining items get no reply.
        if added == BloomAdd::Full {
            break;
        }
    }
    if found.is_none() || results.contains(&BloomAdd::New) {
        let changes = filters.into_changes();
        save(shard, (call, key), found, &changes)?;
    }
    Ok(results)
}

/// Whether an item is new, or why it was not added.
fn add_result(added: BloomAdd) -> Result<bool, Error> {
    match added {
        BloomAdd::New => Ok(true),
        BloomAdd::Present => Ok(false),
        BloomAdd::Full => Err(Error::Message("ERR non scaling filter is full")),
        BloomAdd::TooLarge => Err(Error::Message("ERR problem inserting into filter")),
    }
}

fn reply_bool(yes: bool, reply: &mut Reply<'_>) {
    match reply.protocol {
        Protocol::Resp2 => reply.integer(yes.into()),
        Protocol::Resp3 => reply.boolean(yes),
    }
}

fn add(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let params = BloomParams::new(&shard.value_defaults);
    let added = add_all(shard, call, 2, Some(&params))?;
    reply_bool(add_result(added[0])?, &mut call.reply);
    Ok(())
}

fn reply_add_results(results: &[BloomAdd], reply: &mut Reply<'_>) {
    reply.array(results.len());
    for added in results {
        match add_result(*added) {
            Ok(is_new) => reply_bool(is_new, reply),
            Err(error) => {
                let mut line = String::new();
                error.write(&mut line);
                reply.error_line(&line);
            }
        }
    }
}

fn madd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let params = BloomParams::new(&shard.value_defaults);
    let results = add_all(shard, call, 2, Some(&params))?;
    reply_add_results(&results, &mut call.reply);
    Ok(())
}

fn insert(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (params, first) = BloomParams::new(&shard.value_defaults).parse_insert(call.args)?;
    let results = add_all(shard, call, first, params.as_ref())?;
    reply_add_results(&results, &mut call.reply);
    Ok(())
}

/// Opens the filter chain for a read. Fails for a key of another type.
fn open_for_read<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
) -> Result<Option<BloomFilter<'s>>, Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find_for_read(call.db, key, call.now);
    open(shard, found)
}

fn exists(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let item = call.arg(2)?;
    let filters = open_for_read(shard, call).ok().flatten();
    reply_bool(filters.is_some_and(|filters| filters.contains(item)), &mut call.reply);
    Ok(())
}

fn mexists(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let filters = open_for_read(shard, call).ok().flatten();
    call.reply.array(call.args.len() - 2);
    for item in call.args.iter().skip(2) {
        reply_bool(filters.as_ref().is_some_and(|filters| filters.contains(item)), &mut call.reply);
    }
    Ok(())
}

fn card(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let size = open_for_read(shard, call)?.map_or(0, |filters| filters.chain.item_count);
    call.reply.integer(size as i64);
    Ok(())
}

fn info(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    /// The overhead that `SIZE` includes in Redis: for a chain, and for each of its filters.
    const CHAIN_BYTES: u64 = 32;
    const SUB_FILTER_BYTES: u64 = 64;
    if call.args.len() > 3 {
        return Err(Error::Arity("bf.info"));
    }
    let chain = open_for_read(shard, call)?.ok_or(NOT_FOUND)?.chain;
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

fn locate(chain: &BloomChain, position: u64) -> Option<(usize, u64, u64)> {
    pages::locate(chain.sub_filters.iter().map(|sub_filter| sub_filter.bytes), position)
}

fn scandump(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let filters = open_for_read(shard, call)?.ok_or(NOT_FOUND)?;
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

fn loadchunk(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let position = integer(call.arg(2)?);
    let position = position.map_err(|_| Error::Message("ERR Second argument must be numeric"))?;
    let data = call.arg(3)?;
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let filters = match open(shard, found)? {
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
        None if position == 1 => BloomFilter::new(BloomChain::read(data).ok_or(BAD_DATA)?),
        None => return Err(NOT_FOUND),
    };
    let changes = filters.into_changes();
    save(shard, (call, key), found, &changes)?;
    call.reply.ok();
    Ok(())
}

/// Opens the filter chain for a planner, where a page that is missing has no bit set.
fn open_planned<'v>(value: &'v PlannedValue<'_>) -> Result<BloomFilter<'v>, Error> {
    BloomFilter::open(value.entries(&BLOOM)?).ok_or(BAD_DATA)
}

/// The planner of [`add_all`].
fn plan_add(value: &PlannedValue<'_>, call: &Call<'_>, first: usize) -> Result<(), Error> {
    let mut filters = open_planned(value)?;
    call.args.iter().skip(first).for_each(|item| _ = filters.add(item));
    Ok(())
}

fn plan_insert(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let options = call.args.iter().skip(2).take_while(|arg| !is_keyword(arg, "ITEMS"));
    plan_add(value, call, 2 + options.count() + 1)
}

fn plan_exists(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let filters = open_planned(value)?;
    call.args.iter().skip(2).for_each(|item| _ = filters.contains(item));
    Ok(())
}

/// Fetches up to `len` bytes of one filter from a dump position on.
fn fetch_dumped(value: &PlannedValue<'_>, position: i64, len: u64) -> Result<(), Error> {
    let filters = open_planned(value)?;
    let location = u64::try_from(position).ok().and_then(|at| locate(&filters.chain, at));
    let (sub_filter, byte, left) = location.ok_or(BAD_DATA)?;
    _ = filters.pages.read(sub_filter, byte as usize, left.min(len) as usize);
    Ok(())
}

fn plan_scandump(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    fetch_dumped(value, integer(call.arg(2)?).unwrap_or(0), DUMP_CHUNK_MAX)
}

fn plan_loadchunk(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let len = call.arg(3)?.len();
    fetch_dumped(value, integer(call.arg(2)?)?.saturating_sub(len as i64), len as u64)
}
