//! Bloom filter commands (`BF.*`).
//!
//! Based on the Redis 8 reference and the RedisBloom tests, including their error messages.

use eagle_resp::{Protocol, Reply, number::parse_f64};

use super::{
    args::{integer, is},
    first_key,
};
use crate::{
    call::{Call, Key},
    error::Error,
    keyspace::{Found, change::Event},
    shard::Shard,
    spec::{Categories, Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::{
        BLOOM,
        bloom::{Added, Chain, Filters},
    },
};

/// Spec defaults for commands that modify a filter.
const WRITE: Spec = Spec {
    arity: -3,
    flags: Flags::GROW,
    categories: Categories::BLOOM,
    route: Route::Keys(Steps::Single),
    group: Group::Bloom,
    since: "8.0.0",
    keys: &[KeySpec::one(1, KeyFlags::CHANGE)],
    ..Spec::BLANK
};

/// Spec defaults for commands that read a filter.
const READ: Spec =
    Spec { flags: Flags::READONLY, keys: &[KeySpec::one(1, KeyFlags::SHOW)], ..WRITE };

const OF_ONE: &str = "O(k), where k is the number of hash functions used by the last sub-filter";
const OF_MANY: &str =
    "O(k * n), where k is the number of hash functions and n is the number of items";

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "bf.reserve",
        syntax: "key error-rate:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]",
        arity: -4,
        complexity: "O(1)",
        summary: "Creates a new Bloom Filter",
        run: Run::Shard(reserve),
        ..WRITE
    },
    Spec {
        name: "bf.add",
        syntax: "key item",
        arity: 3,
        complexity: OF_ONE,
        summary: "Adds an item to a Bloom Filter",
        run: Run::Shard(add),
        ..WRITE
    },
    Spec {
        name: "bf.madd",
        syntax: "key item...",
        complexity: OF_MANY,
        summary: "Adds one or more items to a Bloom Filter. A filter will be created if it does \
                  not exist",
        run: Run::Shard(add_many),
        ..WRITE
    },
    Spec {
        name: "bf.insert",
        syntax: "key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION \
                 expansion:integer] [NOCREATE] [NONSCALING] ITEMS item...",
        arity: -4,
        complexity: OF_MANY,
        summary: "Adds one or more items to a Bloom Filter. A filter will be created if it does \
                  not exist",
        run: Run::Shard(insert),
        ..WRITE
    },
    Spec {
        name: "bf.exists",
        syntax: "key item",
        arity: 3,
        complexity: OF_ONE,
        summary: "Checks whether an item exists in a Bloom Filter",
        run: Run::Shard(exists),
        ..READ
    },
    Spec {
        name: "bf.mexists",
        syntax: "key item...",
        complexity: OF_MANY,
        summary: "Checks whether one or more items exist in a Bloom Filter",
        run: Run::Shard(exist),
        ..READ
    },
    Spec {
        name: "bf.info",
        syntax: "key [single-value: CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
        arity: -2,
        complexity: "O(1)",
        summary: "Returns information about a Bloom Filter",
        run: Run::Shard(info),
        ..READ
    },
    Spec {
        name: "bf.card",
        syntax: "key",
        arity: 2,
        complexity: "O(1)",
        summary: "Returns the cardinality of a Bloom filter",
        run: Run::Shard(card),
        ..READ
    },
    Spec {
        name: "bf.scandump",
        syntax: "key iterator:integer",
        arity: 3,
        complexity: "O(n), where n is the capacity",
        summary: "Begins an incremental save of the bloom filter",
        run: Run::Shard(scandump),
        ..READ
    },
    Spec {
        name: "bf.loadchunk",
        syntax: "key iterator:integer data",
        arity: 4,
        complexity: "O(n), where n is the capacity",
        summary: "Restores a filter previously saved using SCANDUMP",
        run: Run::Shard(loadchunk),
        ..WRITE
    },
];

/// Higher error rates are capped to this.
const ERROR_MAX: f64 = 0.25;
const CAPACITY_MAX: i64 = 1 << 30;
const EXPANSION_MAX: i64 = 32_768;
/// The maximum size of a `BF.SCANDUMP` chunk, in bytes.
const DUMPED_MAX: u64 = 16 << 20;

const NOT_FOUND: Error = Error::Line("ERR not found");
const TOO_LARGE: Error = Error::Line("ERR Insufficient memory to create filter");
const BAD_DATA: Error = Error::Line("ERR received bad data");

/// The parameters for creating a filter.
struct Making {
    capacity: i64,
    error: f64,
    expansion: i64,
    is_fixed: bool,
}

impl Default for Making {
    fn default() -> Self {
        Self { capacity: 100, error: 0.01, expansion: 2, is_fixed: false }
    }
}

impl Making {
    fn make(&self) -> Result<Filters<'static>, Error> {
        let (error, is_fixed) = (self.error.min(ERROR_MAX), self.is_fixed || self.expansion == 0);
        let chain = Chain::new(self.capacity as u64, error, self.expansion as u32, is_fixed);
        chain.map(Filters::new).ok_or(TOO_LARGE)
    }
}

/// Opens the filter chain of a key, if the key exists.
fn open(shard: &Shard, found: Option<Found>) -> Result<Option<Filters<'_>>, Error> {
    let Some(found) = found else { return Ok(None) };
    Filters::open(shard.entries(&BLOOM, found)?).map(Some).ok_or(BAD_DATA)
}

fn save(
    shard: &mut Shard,
    (call, key): (&Call<'_>, Key<'_>),
    found: Option<Found>,
    changes: &[(Vec<u8>, Vec<u8>)],
) -> Result<(), Error> {
    let entries = changes.iter().map(|(name, value)| (&name[..], &value[..]));
    shard.put_entries(&BLOOM, call.db, key, found, entries)?;
    shard.changed(call.db, key, Event::TOUCHED);
    Ok(())
}

fn reserve(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if call.args.len() > 7 {
        return Err(Error::Arity("bf.reserve"));
    }
    let rate = parse_f64(call.arg(2)?).ok_or(Error::Line("ERR bad error rate"))?;
    if !(rate > 0.0 && rate < 1.0) {
        return Err(Error::Line("ERR error rate must be in the range (0.000000, 1.000000)"));
    }
    let capacity = integer(call.arg(3)?).map_err(|_| Error::Line("ERR bad capacity"))?;
    if !(1..=CAPACITY_MAX).contains(&capacity) {
        return Err(Error::Line("ERR capacity must be in the range [1, 1073741824]"));
    }
    let place = |word| call.args.iter().skip(4).position(|arg| is(arg, word));
    let mut making = Making { capacity, error: rate, ..Making::default() };
    making.is_fixed = place("NONSCALING").is_some();
    if let Some(place) = place("EXPANSION") {
        let expansion = call.args.get(4 + place + 1).ok_or(Error::Line("ERR no expansion"))?;
        let expansion = integer(expansion).map_err(|_| Error::Line("ERR bad expansion"))?;
        if making.is_fixed && expansion != 0 {
            return Err(Error::Line("Nonscaling filters cannot expand"));
        }
        if !(0..=EXPANSION_MAX).contains(&expansion) {
            return Err(Error::Line("ERR expansion must be in the range [0, 32768]"));
        }
        making.expansion = expansion;
    }
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    if open(shard, found)?.is_some() {
        return Err(Error::Line("ERR item exists"));
    }
    save(shard, (call, key), None, &making.make()?.into_changes())?;
    call.reply.ok();
    Ok(())
}

/// Adds the arguments from `first` on. `making` is `None` if the filter must already exist.
fn add_all(
    shard: &mut Shard,
    call: &Call<'_>,
    first: usize,
    making: Option<&Making>,
) -> Result<Vec<Added>, Error> {
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let mut filters = match (open(shard, found)?, making) {
        (Some(filters), _) => filters,
        (None, Some(making)) => making.make()?,
        (None, None) => return Err(NOT_FOUND),
    };
    let mut all = Vec::new();
    for item in call.args.iter().skip(first) {
        let added = filters.add(item);
        all.push(added);
        // The remaining items get no reply.
        if added == Added::Full {
            break;
        }
    }
    if found.is_none() || all.contains(&Added::New) {
        let changes = filters.into_changes();
        save(shard, (call, key), found, &changes)?;
    }
    Ok(all)
}

/// Whether an item is new, or why it was not added.
fn told(added: Added) -> Result<bool, Error> {
    match added {
        Added::New => Ok(true),
        Added::Known => Ok(false),
        Added::Full => Err(Error::Line("ERR non scaling filter is full")),
        Added::TooLarge => Err(Error::Line("ERR problem inserting into filter")),
    }
}

fn say(yes: bool, reply: &mut Reply<'_>) {
    match reply.protocol {
        Protocol::Resp2 => reply.integer(yes.into()),
        Protocol::Resp3 => reply.boolean(yes),
    }
}

fn add(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let added = add_all(shard, call, 2, Some(&Making::default()))?;
    say(told(added[0])?, &mut call.reply);
    Ok(())
}

fn tell_all(all: &[Added], reply: &mut Reply<'_>) {
    reply.array(all.len());
    for added in all {
        match told(*added) {
            Ok(is_new) => say(is_new, reply),
            Err(error) => {
                let mut line = String::new();
                error.write(&mut line);
                reply.error_line(&line);
            }
        }
    }
}

fn add_many(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let all = add_all(shard, call, 2, Some(&Making::default()))?;
    tell_all(&all, &mut call.reply);
    Ok(())
}

fn insert(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    const ARITY: Error = Error::Arity("bf.insert");
    let (mut making, mut is_made, mut at) = (Making::default(), true, 2);
    loop {
        let word = call.args.get(at).ok_or(ARITY)?;
        at += 1;
        let mut number = |range: std::ops::RangeInclusive<i64>, error| {
            let word = call.args.get(at).ok_or(ARITY)?;
            at += 1;
            integer(word).ok().filter(|number| range.contains(number)).ok_or(Error::Line(error))
        };
        match word {
            _ if is(word, "ITEMS") => break,
            _ if is(word, "CAPACITY") => {
                making.capacity = number(1..=CAPACITY_MAX, "Bad capacity")?;
            }
            _ if is(word, "EXPANSION") => {
                making.expansion = number(0..=EXPANSION_MAX, "Bad expansion")?;
            }
            _ if is(word, "ERROR") => {
                let rate = parse_f64(call.args.get(at).ok_or(ARITY)?);
                let rate = rate.filter(|rate| *rate > 0.0 && *rate < 1.0);
                making.error = rate.ok_or(Error::Line("Bad error rate"))?;
                at += 1;
            }
            _ if is(word, "NOCREATE") => is_made = false,
            _ if is(word, "NONSCALING") => making.is_fixed = true,
            _ => return Err(Error::Line("Unknown argument received")),
        }
    }
    if at == call.args.len() {
        return Err(ARITY);
    }
    let all = add_all(shard, call, at, is_made.then_some(&making))?;
    tell_all(&all, &mut call.reply);
    Ok(())
}

/// Opens the filter chain for a read. Fails for a key of another type.
fn look<'s>(shard: &'s mut Shard, call: &Call<'_>) -> Result<Option<Filters<'s>>, Error> {
    let key = first_key(shard, call, 1)?;
    let found = shard.find_read(call.db, key, call.now);
    open(shard, found)
}

fn exists(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let item = call.arg(2)?;
    let filters = look(shard, call).ok().flatten();
    say(filters.is_some_and(|filters| filters.has(item)), &mut call.reply);
    Ok(())
}

fn exist(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let filters = look(shard, call).ok().flatten();
    call.reply.array(call.args.len() - 2);
    for item in call.args.iter().skip(2) {
        say(filters.as_ref().is_some_and(|filters| filters.has(item)), &mut call.reply);
    }
    Ok(())
}

fn card(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let size = look(shard, call)?.map_or(0, |filters| filters.chain.size);
    call.reply.integer(size as i64);
    Ok(())
}

fn info(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    /// Bytes that RedisBloom uses for a chain, and for each of its filters.
    const CHAIN_BYTES: u64 = 32;
    const LINK_BYTES: u64 = 64;
    if call.args.len() > 3 {
        return Err(Error::Arity("bf.info"));
    }
    let chain = look(shard, call)?.ok_or(NOT_FOUND)?.chain;
    let links = chain.links.len() as u64;
    let capacity = chain.links.iter().fold(0_u64, |sum, link| sum.saturating_add(link.capacity));
    let facts = [
        ("CAPACITY", "Capacity", Some(capacity)),
        ("SIZE", "Size", Some(CHAIN_BYTES + LINK_BYTES * links + chain.bytes())),
        ("FILTERS", "Number of filters", Some(links)),
        ("ITEMS", "Number of items inserted", Some(chain.size)),
        ("EXPANSION", "Expansion rate", (!chain.is_fixed()).then_some(chain.growth.into())),
    ];
    let reply = &mut call.reply;
    let number = |fact: Option<u64>, reply: &mut Reply<'_>| match fact {
        Some(fact) => reply.integer(fact as i64),
        None => reply.null(),
    };
    if let Some(word) = call.args.get(2) {
        let fact = facts.iter().find(|(name, ..)| is(word, name));
        let (_, title, fact) = fact.ok_or(Error::Line("Invalid information value"))?;
        if reply.protocol == Protocol::Resp3 {
            reply.map(1);
            reply.simple(title);
        } else {
            reply.array(1);
        }
        number(*fact, reply);
        return Ok(());
    }
    reply.map(facts.len());
    for (_, title, fact) in facts {
        reply.simple(title);
        number(fact, reply);
    }
    Ok(())
}

/// Maps a dump position to a filter, a byte offset in it, and the bytes remaining there. The first
/// byte of the first filter has position 1.
fn place(chain: &Chain, position: u64) -> Option<(usize, u64, u64)> {
    let mut byte = position.checked_sub(1)?;
    for (nth, link) in chain.links.iter().enumerate() {
        if byte < link.bytes {
            return Some((nth, byte, link.bytes - byte));
        }
        byte -= link.bytes;
    }
    None
}

fn scandump(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let filters = look(shard, call)?.ok_or(NOT_FOUND)?;
    let position = integer(call.arg(2)?);
    let position = position.map_err(|_| Error::Line("Second argument must be numeric"))?;
    let reply = &mut call.reply;
    reply.array(2);
    if position == 0 {
        reply.integer(1);
        reply.bulk(&filters.chain.write());
        return Ok(());
    }
    let place = u64::try_from(position).ok().and_then(|position| place(&filters.chain, position));
    match place {
        Some((link, byte, left)) => {
            let len = left.min(DUMPED_MAX);
            reply.integer(position + len as i64);
            reply.bulk(&filters.read(link, byte as usize, len as usize));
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
    let position = position.map_err(|_| Error::Line("ERR Second argument must be numeric"))?;
    let data = call.arg(3)?;
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let filters = match open(shard, found)? {
        Some(mut filters) => {
            // The position is that of the end of the data.
            let begin = u64::try_from(position).ok();
            let begin = begin.and_then(|end| end.checked_sub(data.len() as u64)).ok_or(BAD_DATA)?;
            let place = place(&filters.chain, begin);
            let (link, byte, left) =
                place.ok_or(Error::Line("ERR invalid offset - no link found"))?;
            if data.len() as u64 > left {
                return Err(Error::Line("ERR invalid chunk - Too big for current filter"));
            }
            filters.write(link, byte as usize, data);
            filters
        }
        None if position == 1 => Filters::new(Chain::read(data).ok_or(BAD_DATA)?),
        None => return Err(NOT_FOUND),
    };
    let changes = filters.into_changes();
    save(shard, (call, key), found, &changes)?;
    call.reply.ok();
    Ok(())
}
