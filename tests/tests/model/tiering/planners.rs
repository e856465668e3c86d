//! Tests that the planners fetch every record that a command reads, and few others.

use std::collections::{BTreeMap, BTreeSet};

use eagle_pmem::FetchOutcome;
use eagle_resp::{OwnedArgs, RespValue};
use eagle_shard::{
    ExportedValue,
    call::DbId,
    command::{self, sort::FETCH_SORT_VALUES, stream},
    slot::SlotId,
    spec::{CommandGroup, CommandRoute, CommandRunner, CommandSpec, DataType},
    types::TYPES,
    value::{EncodingLimits, PackedLimits},
};
use eagle_tests::{grammar::CommandGenerator, seeds};
use fastrand::Rng;

use super::cold_pair::ColdPair;

/// Limits with which every hash, set, sorted set and stream is large.
fn never_packed() -> EncodingLimits {
    let none = PackedLimits { entries_max: 0, item_bytes_max: 0, integers_max: 0 };
    let stream = PackedLimits { entries_max: 10, item_bytes_max: 1, integers_max: 0 };
    EncodingLimits { hash: none, set: none, sorted_set: none, stream, ..EncodingLimits::default() }
}

/// The commands that a shard runs. Searches fetch their documents by themselves.
fn shard_specs() -> impl Iterator<Item = &'static CommandSpec> {
    let rows = command::all_commands().flat_map(|row| {
        if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
    });
    rows.filter(|row| {
        matches!(row.run, CommandRunner::Shard(_)) && !matches!(row.route, CommandRoute::Search(_))
    })
    .filter(|row| row.name != "pfselftest")
}

/// Stores values under the generator's keys for a group of commands: one large, and one small.
fn load_values(pair: &mut ColdPair, group: CommandGroup) {
    pair.load("FLUSHALL");
    for (key, len) in [(0, 140), (1, 8)] {
        let mut load = |head: &str, count, item: &dyn Fn(usize) -> String| {
            pair.load_many(&head.replace('#', &key.to_string()), count, item);
        };
        match group {
            CommandGroup::Hash => {
                load("HSET key:#", len, &|nth| format!("field:{nth} {nth:0len$}"));
            }
            CommandGroup::Set => load("SADD key:#", len, &|nth| format!("{nth} m{nth}")),
            CommandGroup::List => load("RPUSH key:#", len, &|nth| format!("{:0len$}", nth % 5)),
            CommandGroup::SortedSet => load("ZADD key:#", len, &|nth| format!("{} {nth}", nth % 3)),
            CommandGroup::Search => load("ZADD key:#", len, &|nth| format!("0 {nth}\0\0aaaaaaaa")),
            CommandGroup::Geo => {
                load("GEOADD geo:#", len, &|nth| format!("{nth} {} {nth}", nth / 2));
            }
            CommandGroup::HyperLogLog => load("PFADD hll:#", len, &|nth| nth.to_string()),
            CommandGroup::Type(_) => {
                let data_type = DataType::of_group(group).expect("a type");
                let key = format!("{}:{key}", data_type.acl_category);
                (data_type.samples.create)(&key, len * len / 8)
                    .iter()
                    .for_each(|line| pair.load(line));
            }
            CommandGroup::Json => {
                let text = "x".repeat(len * len * 4);
                load("JSON.SET json:# $", 1, &|_| format!(r#"{{"a":[1,"{text}"],"b":"{text}"}}"#));
            }
            CommandGroup::Stream => {
                for nth in 0..len {
                    load("XADD stream:#", 1, &|_| {
                        format!("{}-{} f {nth:040}", 1 + nth / 3, nth % 3)
                    });
                }
                load("XGROUP CREATE stream:# a", 1, &|_| "0".to_owned());
                load("XREADGROUP GROUP a b COUNT 70 STREAMS stream:#", 1, &|_| ">".to_owned());
            }
            _ => load("SETRANGE key:# 0", 1, &|_| "7".repeat(len * len * 4)),
        }
    }
}

#[test]
fn no_command_stalls() {
    // Each row of the command table runs with random arguments, on packed and on large values.
    use CommandGroup::{
        Bitmap, Geo, Hash, HyperLogLog, List, Search, Set, SortedSet, Stream, String,
    };
    let mut groups =
        vec![String, Bitmap, HyperLogLog, Hash, List, Set, SortedSet, Geo, Stream, Search];
    groups.extend(TYPES.iter().map(|data_type| data_type.group));
    let mut runs: BTreeMap<&str, usize> = shard_specs().map(|spec| (spec.name, 0)).collect();
    for (seed, group) in seeds(0..2).flat_map(|seed| groups.iter().map(move |group| (seed, *group)))
    {
        let limits = if seed % 2 == 0 { EncodingLimits::default() } else { never_packed() };
        let (mut pair, mut rng) = (ColdPair::new(seed, limits), Rng::with_seed(seed));
        // These show the graph, into which the cold shard links new vectors later.
        pair.uncompared = &["vinfo", "vlinks", "vsim"];
        let own = || shard_specs().filter(move |spec| spec.group == group);
        let generic = shard_specs().filter(|spec| !groups.contains(&spec.group));
        let generators = [
            CommandGenerator::new(own(), 3, pair.now.0),
            CommandGenerator::new(generic, 3, pair.now.0),
        ];
        for nth in 0..own().count() * 20 + 100 {
            if nth % 60 == 0 {
                load_values(&mut pair, group);
            }
            let (spec, argv) = generators[usize::from(nth % 6 == 5)].command(&mut rng);
            let ran = pair.run_args(&argv.iter().map(Vec::as_slice).collect());
            *runs.get_mut(spec.name).expect("a row") += usize::from(ran.is_some());
            pair.now.0 += if rng.u8(0..50) == 0 { 4_000_000_000 } else { 1 };
        }
    }
    runs.retain(|_, count| *count == 0);
    assert!(runs.is_empty(), "these did not run: {runs:?}");
}

/// Fills in a template. `%N` is a random number below N, `@N` the same within 40 of a random base
/// for the whole command, and `=N` is N random bytes. `{...}` is repeated up to 40 times.
fn expand(template: &str, rng: &mut Rng) -> String {
    let template =
        match template.split_once('{').and_then(|(head, rest)| Some((head, rest.split_once('}')?)))
        {
            Some((head, (part, tail))) => {
                let times = if rng.bool() { 2 } else { rng.usize(1..40) };
                format!("{head}{}{tail}", format!("{part} ").repeat(times))
                    .replace('#', &times.to_string())
            }
            None => template.to_owned(),
        };
    let (base, mut line, mut rest) = (rng.usize(..), String::new(), &template[..]);
    while let Some(at) = rest.find(['%', '@', '=']) {
        let digits = rest[at + 1..].bytes().take_while(u8::is_ascii_digit).count();
        let bound: usize = rest[at + 1..][..digits].parse().expect("a number");
        line += &rest[..at];
        line += &match rest.as_bytes()[at] {
            b'%' => rng.usize(..bound).to_string(),
            b'@' => (base % bound + rng.usize(..40)).to_string(),
            _ => rng.alphabetic().to_string().repeat(bound),
        };
        rest = &rest[at + 1 + digits..];
    }
    line + rest
}

/// Runs random commands, most of which must succeed.
fn run_templates(load: fn(&mut ColdPair, u64), templates: &[&str], count: usize) {
    for seed in seeds(0..2) {
        let (mut pair, mut rng) =
            (ColdPair::new(seed, EncodingLimits::default()), Rng::with_seed(seed));
        load(&mut pair, seed);
        let mut errors = 0;
        for _ in 0..count {
            let reply = pair.run(&expand(templates[rng.usize(..templates.len())], &mut rng));
            errors += usize::from(matches!(reply, RespValue::Error(_)));
            pair.now.0 += rng.u64(0..2);
        }
        assert!(errors < count / 5, "{errors} commands failed");
    }
}

#[test]
fn vector_sets_do_not_stall() {
    // Names tie in the B+tree. The set with a graph is only read, because a cold one is not linked.
    let load = |pair: &mut ColdPair, _| {
        for (key, len) in [("plain", 400), ("graph", 2000)] {
            for nth in 0..len {
                let vector = format!("VALUES 3 {} {} {}", nth % 7, nth % 17, nth % 19);
                pair.load(&format!(
                    "VADD {key} {vector} element:{nth} M 4 EF 8 SETATTR {{\"n\":{nth}}}"
                ));
            }
        }
    };
    let templates = [
        "VADD plain VALUES 3 %9 %9 1 element:%600 M 4",
        "VREM plain element:%400",
        "VSETATTR plain element:%600 =9",
        "VRANGE plain (element:%400 [element:%400 %30",
        "VRANDMEMBER plain %20",
        "VSIM plain VALUES 3 %9 %9 1 WITHATTRIBS",
        "VSIM graph ELE element:%2000 EF 10 WITHATTRIBS",
        "VSIM graph VALUES 3 %9 %9 1 EF 10 FILTER .n>%1500",
        "VLINKS graph element:%2000 WITHSCORES",
    ];
    run_templates(load, &templates, 80);
}

#[test]
fn sketches_do_not_stall() {
    // Relocations, compactions, heap changes and compressions depend on what was read before.
    let load = |pair: &mut ColdPair, _| {
        pair.load("TOPK.RESERVE top 40 50 3 0.9");
        pair.load("TDIGEST.CREATE digest COMPRESSION 120");
        pair.load_many("TDIGEST.ADD digest", 650, |nth| nth.to_string());
        pair.load_many("CF.INSERT full CAPACITY 1000 ITEMS", 1500, |nth| nth.to_string());
        pair.load_many("CF.INSERT sparse CAPACITY 99999 ITEMS", 20, |nth| nth.to_string());
    };
    let templates = [
        "TOPK.INCRBY top {%200 %9}",
        "TOPK.QUERY top {%200}",
        "TDIGEST.ADD digest {%900}",
        "CF.INSERT full ITEMS {%9999}",
        "CF.COMPACT full",
        "CF.DEL sparse %20",
    ];
    run_templates(load, &templates, 120);
}

#[test]
fn time_series_do_not_stall() {
    // Late samples and deletes read the neighboring chunks, and change the destination.
    let load = |pair: &mut ColdPair, _| {
        for line in [
            "TS.CREATE a CHUNK_SIZE 128 DUPLICATE_POLICY sum LABELS l v",
            "TS.CREATE b RETENTION 4000 LABELS l v",
            "TS.CREATERULE a b AGGREGATION twa 7",
        ] {
            pair.load_many(line, 1, |_| "1".to_owned());
        }
        pair.load_many("TS.MADD", 2000, |nth| format!("a {} 0.{nth}", 3 * nth));
    };
    let templates = [
        "TS.MADD {a %9000 0.%999}",
        "TS.DEL a 1%999 1%999",
        "TS.DEL a 5%999 +",
        "TS.RANGE a %6000 + COUNT 9 AGGREGATION twa 50 EMPTY",
        "TS.REVRANGE b - %9000 LATEST COUNT 200",
        "TS.INFO b DEBUG",
        "TS.ALTER a LABELS l v m %9",
    ];
    run_templates(load, &templates, 120);
}

#[test]
fn arrays_do_not_stall() {
    // Pages are split, removed and get new keys, and the ring is rebuilt when its size changes.
    let load = |pair: &mut ColdPair, _| {
        pair.load_many("ARMSET a", 2000, |nth| format!("{} the-value-number-{nth}", 3 * nth));
        pair.load_many("ARRING ring 400", 500, |nth| format!("the-value-number-{nth}"));
    };
    let templates = [
        "ARMSET a {%6000 a-value-that-is-longer-%9}",
        "ARSET a %6000 {%9999}",
        "ARDEL a {%6000}",
        "ARDELRANGE a 1%999 1%999",
        "ARSEEK a %7000",
        "ARINSERT a {%9999}",
        "ARMGET a {%6000}",
        "ARGREP a %6000 %6000 MATCH %99 LIMIT 3",
        "ARRING ring 40%2 {%9999}",
        "ARLASTITEMS ring %500",
    ];
    run_templates(load, &templates, 120);
}

#[test]
fn sorted_sets_with_equal_scores_do_not_stall() {
    // Ties in the B+tree are compared by their records, and commands change many at once.
    let load = |pair: &mut ColdPair, seed| {
        // With the even seed, the B+tree has three levels.
        let len = if seed % 2 == 0 { 5000 } else { 700 };
        pair.load_many("ZADD z", len, |nth| format!("{} m{}", nth % 2, nth * 7 % len));
        pair.load("ZADD few 1 m1 2 m22 3 m333");
    };
    let templates = [
        "ZADD z %2 m%5000",
        "ZADD z {0 m@5000x}",
        "ZADD z GT {%3 m%700}",
        "ZINCRBY z 1 m%700",
        "ZINCRBY z -1 m%5000",
        "ZREM z {m@700}",
        "ZREM z {m%5000}",
        "ZREM z m%700",
        "ZPOPMIN z %5",
        "ZPOPMAX z %40",
        "ZMPOP 1 z MIN COUNT %30",
        "ZREMRANGEBYRANK z @600 @600",
        "ZRANK z m%700",
        "ZREMRANGEBYLEX z [m@700 (m@700",
        "ZLEXCOUNT z (m%700 [m%700",
        "ZRANGE z @600 @600 REV",
        "ZRANGE z [m%700 + BYLEX LIMIT %9 %9",
        "ZRANGESTORE d z %2 2 BYSCORE LIMIT %99 %9",
        "ZRANDMEMBER z -%9",
        "ZSCAN z %99999999999 COUNT 1%9",
        "ZINTER 2 z few",
        "ZDIFF 2 few z",
    ];
    run_templates(load, &templates, 600);
}

#[test]
fn hashes_with_equal_expiries_do_not_stall() {
    // Fields expire meanwhile, and many share a time.
    let load = |pair: &mut ColdPair, _| {
        pair.load_many("HSET h", 1000, |nth| format!("f{nth} {nth}"));
        pair.load_many("HPEXPIREAT h 1700000000200 FIELDS 500", 500, |nth| format!("f{nth}"));
    };
    let templates = [
        "HSET h {f@1200 f%1000}",
        "HSET h f%1200 1",
        "HDEL h {f%1000}",
        "HINCRBY h n%50 1",
        "HPEXPIREAT h 1700000000%900 FIELDS # {f@1000}",
        "HPEXPIREAT h 1800000000000 FIELDS # {f%999}",
        "HPEXPIRE h %9 FIELDS 1 f%1000",
        "HPERSIST h FIELDS # {f@1000}",
        "HTTL h FIELDS # {f@1000}",
        "HSETEX h KEEPTTL FIELDS # {f@1000 v}",
        "HGETEX h PXAT 1800000000000 FIELDS 1 f%1000",
        "HGETDEL h FIELDS 1 f%1000",
        "HRANDFIELD h %9",
        "HSCAN h %99999999999",
        "HLEN h",
    ];
    run_templates(load, &templates, 500);
}

#[test]
fn lists_sets_and_strings_do_not_stall() {
    // Lists are packed into nodes, split and trimmed; strings are patched and grow.
    let load = |pair: &mut ColdPair, seed| {
        pair.load_many("RPUSH l", if seed % 2 == 0 { 5000 } else { 900 }, |nth| {
            format!("{nth:020}")
        });
        pair.load_many("RPUSH m", 300, |nth| format!("{nth:0100}"));
        pair.load_many("SADD s", 900, |nth| format!("m{nth}"));
        pair.load(&format!("SET b {}", "x".repeat(200_000)));
    };
    let templates = [
        "LPUSH l {=20}",
        "RPUSH l {=20}",
        "RPUSH l =9",
        "LPUSH l =2000",
        "LPOP l %30",
        "RPOP l %30",
        "LSET l %70 =30",
        "LSET l -%70 =900",
        "LINSERT l AFTER =20 =1100",
        "LREM l -1 =20",
        "LINSERT m BEFORE =100 =100",
        "LPUSH m =100",
        "LTRIM l %9 -1%9",
        "LRANGE l @700 @700",
        "LMOVE l m LEFT RIGHT",
        "LMOVEM m l RIGHT LEFT COUNT 1%9 OBO",
        "LMOVE l l RIGHT LEFT",
        "LPOS l =20 RANK -1 MAXLEN %300",
        "OBJECT ENCODING m",
        "SPOP s",
        "SPOP s %9",
        "SADD s {m%999}",
        "SRANDMEMBER s -%9",
        "SETRANGE b %300000 =3000",
        "APPEND b =9000",
        "SETBIT b %3000000 1",
        "BITCOUNT b @300000 @300000",
        "BITFIELD b INCRBY u63 524280 1",
        "GETRANGE b %99999 %99999",
        "SORT m BY w* GET b* GET l* LIMIT 0 3",
        "SORT l BY nosort LIMIT %999 %99 DESC GET b*",
        "SORT s BY nosort LIMIT %9 %9 STORE sorted",
    ];
    run_templates(load, &templates, 900);
}

#[test]
fn long_items_at_the_ends_do_not_stall() {
    // Few of them fill a node, and the longest are never loose.
    let load = |pair: &mut ColdPair, _| {
        pair.load_many("RPUSH l", 150, |nth| format!("{nth:0200}"));
        (1..150).for_each(|nth| pair.load(&format!("XADD x 1-{nth} f {nth:0200}")));
    };
    let templates = [
        "RPUSH l =300",
        "RPUSH l =490",
        "RPUSH l =20",
        "RPUSH l =700",
        "LMOVE l l LEFT RIGHT",
        "LTRIM l -13%9 -1",
        "XADD x 1-* f =300",
        "XADD x 1-* f =490",
        "XADD x 1-* f =20",
        "XADD x MAXLEN 13%9 1-* f =700",
        "XADD x DELREF MAXLEN ~ 130 1-* f =400",
    ];
    run_templates(load, &templates, 400);
}

#[test]
fn streams_with_groups_do_not_stall() {
    let load = |pair: &mut ColdPair, seed| {
        // An even seed gives all entries the same rank key as the stream's other items.
        for nth in 1..1200 {
            pair.load(&format!("XADD x {}-{nth} f {nth}", seed % 2));
        }
        pair.load("XGROUP CREATE x g 0");
        pair.load("XREADGROUP GROUP g c0 COUNT 300 STREAMS x >");
    };
    let templates = [
        "XADD x 1-* f =20",
        "XADD x 1-* f =20",
        "XADD x 1-* f =1500",
        "XADD x MAXLEN ~ 1100 1-* f v",
        "XADD x DELREF MAXLEN 11%9%9 1-* f v",
        "XTRIM x MINID %2-%99 ACKED",
        "XDEL x {%2-@1400}",
        "XREADGROUP GROUP g c%3 COUNT 1%9 STREAMS x >",
        "XREADGROUP GROUP g c%3 COUNT 1 STREAMS x >",
        "XREADGROUP GROUP g c%3 COUNT 5 STREAMS x %2-%900",
        "XACK x g {%2-@900}",
        "XACK x g %2-%900",
        "XREADGROUP GROUP g c%3 COUNT 3 CLAIM 9 NOACK STREAMS x >",
        "XCLAIM x g c%4 0 {%2-@900} FORCE",
        "XAUTOCLAIM x g c%3 5 %2-%900 COUNT 1%9",
        "XNACK x g FAIL IDS # {%2-@900}",
        "XPENDING x g",
        "XACKDEL x g ACKED IDS # {%2-@900}",
        "XDELEX x DELREF IDS 1 %2-%900",
        "XINFO GROUPS x",
        "XPENDING x g %2-%900 + 9 c%3",
        "XINFO STREAM x FULL",
        "XREVRANGE x %2-%1400 - COUNT 1%99",
        "XREAD COUNT 9 STREAMS x %2-%1400",
        "XGROUP DELCONSUMER x g c1%9",
        "XGROUP DELCONSUMER x g c3",
        "XGROUP SETID x g %2-%900",
        "XIDMPRECORD x p%3 i%99 %2-%900",
        "XLEN x",
    ];
    run_templates(load, &templates, 600);
}

fn args(words: &[&[u8]]) -> OwnedArgs {
    words.iter().copied().collect()
}

/// Stores a large value of each type.
fn load_large_values(pair: &mut ColdPair, len: usize) {
    pair.load_many("HSET h", len, |nth| format!("f{nth} {nth}"));
    pair.load_many("HSET t", 600, |nth| format!("f{nth} {nth}"));
    pair.load_many("HEXPIRE t 1000 FIELDS 500", 500, |nth| format!("f{nth}"));
    pair.load_many("SADD s", len, |nth| format!("m{nth}"));
    pair.load_many("ZADD z", len, |nth| format!("{nth} m{nth}"));
    pair.load_many("ZADD lex", len, |nth| format!("0 m{nth}"));
    pair.load_many("RPUSH l", len, |nth| format!("{nth:0300}"));
    pair.load_many("BF.INSERT bf CAPACITY 1000000 ITEMS", 300, |nth| nth.to_string());
    for nth in 1..len {
        pair.load(&format!("XADD x {nth}-0 f {nth:0300}"));
    }
    pair.load("XGROUP CREATE x g 0");
    pair.load("XREADGROUP GROUP g c COUNT 5 STREAMS x >");
    pair.load(&format!("SET b {}", "x".repeat(2 << 20)));
    pair.load("LPOP l");
}

#[test]
fn commands_between_shards_do_not_stall() {
    // Large values of each type are exported, imported and copied in slices.
    let mut pair = ColdPair::new(1, EncodingLimits::default());
    load_large_values(&mut pair, 1200);
    for key in ["h", "t", "s", "lex", "l", "bf", "x", "b"].map(str::as_bytes) {
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            let export = args(&[b"#export", key, at.to_string().as_bytes()]);
            let RespValue::Bulk(slice) = pair.run_spec(&command::EXPORT, &export) else {
                panic!("a slice")
            };
            pair.run_spec(&command::IMPORT, &args(&[b"#import", b"to", b"1", &slice, b"1"]));
            cursor = ExportedValue::next_slice(&slice).map(eagle_shard::ExportCursor::raw);
        }
        let mut next = RespValue::Bulk(b"0".to_vec());
        while let RespValue::Bulk(cursor) = next {
            next =
                pair.run_spec(&command::COPY, &args(&[b"#copy", key, b"to", b"1", b"1", &cursor]));
        }
        assert_eq!(next, RespValue::Integer(1));
        pair.run_spec(&command::FETCH_VALUE, &args(&[b"#fetch", key]));
        for options in [&[][..], &[&b"BY"[..], b"nosort", b"LIMIT", b"7", b"9"]] {
            let line = [&[&b"#elements"[..], key][..], options].concat();
            pair.run_spec(&command::sort::FETCH_SORT_ELEMENTS, &args(&line));
        }
        pair.run_spec(&command::SOURCE_LENGTH, &args(&[b"#length", key]));
        pair.run_spec(&FETCH_SORT_VALUES, &args(&[b"#values", key, b"", key, b"f1"]));
        pair.run_spec(&command::DELETE_RENAMED, &args(&[b"#moved", b"to"]));
    }
    for (spec, line) in [
        (&command::WRITE_WITH_FETCHED, "#combine 2 h s 4 SUNIONSTORE h s far 3 "),
        (&command::READ_WITH_FETCHED, "#compute 1 z 4 ZDIFF 2 z far 3 "),
        (&command::SHARD_SCAN, "#scan 0 COUNT 3"),
        (&command::SHARD_RANDOMKEY, "#random"),
        (&stream::wait::LAST_ID, "#xlast x"),
        (&stream::wait::CHECK_READY, "#xnews GROUP g c CLAIM 5 STREAMS x >"),
        (&stream::read::CHECK_XREADGROUP, "#xreadgroup GROUP g c STREAMS x >"),
        (&stream::read::RESERVE_XREADGROUP, "#xreadgroup-space GROUP g c STREAMS x >"),
    ] {
        let reply = pair.run_spec(spec, &line.split(' ').map(str::as_bytes).collect());
        assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
    }
}

#[test]
fn commands_on_single_elements_read_few_records() {
    // The values have thousands of records. The bounds include the key's own.
    let mut pair = ColdPair::new(2, EncodingLimits::default());
    load_large_values(&mut pair, 3000);
    let bounds: [(usize, &[&str]); 5] = [
        (
            1,
            &[
                "HLEN h",
                "SCARD s",
                "ZCARD z",
                "LLEN l",
                "STRLEN b",
                "TYPE x",
                "TTL l",
                "EXPIRE s 999",
                "ZCOUNT z 5 500",
                "HSET h new 1",
                "SADD s new",
                "ZADD z 0.5 new",
                "RENAME h h",
            ],
        ),
        (
            2,
            &[
                "HGET h f7",
                "HSET h f8 1",
                "HDEL h f9",
                "HTTL t FIELDS 1 f1",
                "SISMEMBER s m7",
                "SPOP s",
                "SREM s m8",
                "ZSCORE z m7",
                "ZADD z 99.5 m7",
                "ZRANK z m9",
                "ZPOPMIN z",
                "LINDEX l 999",
                "GETRANGE b 70000 70009",
                "SETBIT b 9000000 1",
                "APPEND b x",
                "XLEN x",
                "BF.CARD bf",
                "RPUSH l x",
                "LPUSH l x",
                "RPOP l",
                "LPOP l",
                "RANDOMKEY",
            ],
        ),
        (
            10,
            &[
                "ZRANGE z 100 104",
                "LRANGE l 1000 1020",
                "SORT l BY nosort LIMIT 1000 20",
                "SORT z BY nosort LIMIT 100 5 DESC GET #",
                "LSET l 2000 x",
                "LMOVE l l LEFT RIGHT",
                "XADD x * f v",
                "XRANGE x 999 + COUNT 20",
                "BF.ADD bf new",
                "BF.EXISTS bf 7",
                "XTRIM x MINID 9",
            ],
        ),
        (
            40,
            &[
                "ZADD lex 0 m1500x",
                "ZRANGE lex [m2 + BYLEX LIMIT 0 3",
                "HSCAN h 0",
                "HSET t f550 1",
                "XREADGROUP GROUP g c COUNT 2 STREAMS x >",
                "XACK x g 2-0",
                "XPENDING x g",
                "XINFO GROUPS x",
            ],
        ),
        (1, &["DEL h", "UNLINK l", "SET z 1", "SET b 1", "DEL x"]),
    ];
    for (reads_max, lines) in bounds {
        for line in lines {
            let reply = pair.run(line);
            assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
            assert!((1..=reads_max).contains(&pair.reads), "{line} read {} records", pair.reads);
        }
    }
}

#[test]
fn split_values_and_their_patches_do_not_stall() {
    // A key's body and all its levels are fetched with it.
    let (mut pair, mut rng) =
        (ColdPair::new(1, EncodingLimits::default()), fastrand::Rng::with_seed(1));
    for step in 0..2500 {
        let argv = match step {
            ..500 => crate::small_changes::random_long_change(&mut rng, 5),
            _ => crate::small_changes::random_change(&mut rng, 5),
        };
        pair.run_args(&argv.iter().map(Vec::as_slice).collect()).expect("a command");
    }
    assert!(pair.cold.stats.patches > 500, "{:?}", pair.cold.stats);
}

#[test]
fn chunks_of_a_vector_set_do_not_stall() {
    // Some of their elements replace others, and the count of attributes follows that.
    let mut pair = ColdPair::new(1, EncodingLimits::default());
    for step in [7, 3, 5] {
        pair.load("DEL chunk");
        for (nth, key) in (0..600).step_by(step).flat_map(|nth| [(nth, "chunk"), (nth, "added")]) {
            pair.load(&format!("VADD {key} VALUES 2 {nth} {step} element:{nth} SETATTR {step}"));
        }
        let RespValue::Bulk(chunk) = pair.run("DUMP chunk") else { panic!("a payload") };
        pair.run_args(&[&b"VLOADCHUNK"[..], b"loaded", &chunk].into_iter().collect());
        assert_eq!(pair.run("VINFO loaded"), pair.run("VINFO added"));
        assert!(pair.run("DUMP loaded") == pair.run("DUMP added"));
    }
}

#[test]
fn digests_are_computed_in_rounds() {
    // A round reads about a megabyte, so each large value takes several.
    let mut pair = ColdPair::new(3, EncodingLimits::default());
    load_large_values(&mut pair, 1500);
    pair.load_many("MSET", 3000, |nth| format!("key:{nth} {nth}"));
    pair.load_many("HSET patched", 100, |nth| format!("f{nth} {nth:020}"));
    pair.load("HSET patched f1 new");
    pair.load("HSET t f600 new");
    pair.load("SETBIT b 77 1");
    let (db, now) = (DbId(0), pair.now);
    pair.fetch(|shard| _ = shard.fetch_digest(db, now));
    assert_eq!(pair.cold.digest(db, now), pair.warm.digest(db, now));
    assert!(pair.reads > 9000, "{} records were read", pair.reads);
    for key in ["t", "x", "b", "patched"].map(str::as_bytes) {
        pair.fetch(|shard| _ = shard.fetch_value_digest(db, shard.key(key), now));
        let [warm, cold] = [&mut pair.warm, &mut pair.cold].map(|shard| {
            let found = shard.find(db, shard.key(key), now).expect("it exists");
            shard.value_digest(found)
        });
        assert_eq!(warm, cold);
    }
    assert_eq!(pair.cold.cold_stats().stalls, 0);
}

#[test]
fn a_slot_is_counted_in_rounds_while_its_keys_change() {
    // Keys come and go on both sides of the count's cursor.
    let (mut pair, mut rng) = (ColdPair::new(4, EncodingLimits::default()), Rng::with_seed(4));
    pair.load_many("MSET", 6000, |nth| format!("{{a}}{nth} 1"));
    let (db, slot) = (DbId(0), SlotId::of(b"a"));
    for step in 0..3 {
        pair.cold.treat_all_as_cold();
        // One round reads, and the next counts what was read.
        for _ in 0..2 {
            let outcome = pair.cold.plan_fetch(None, |shard| _ = shard.fetch_slot_count(db, slot));
            let FetchOutcome::Waiting(pins) = outcome else { panic!("it is counted early") };
            pair.cold.complete_reads();
            pair.cold.unpin_records(pins);
        }
        // Enough deletions to shrink the table.
        pair.load_many("DEL", 1000, |nth| format!("{{a}}{}", nth * 6 + step));
        pair.load(&format!("MSET {{a}}x{} 1 {{a}}y{} 1", rng.u32(..), rng.u32(..)));
    }
    pair.fetch(|shard| _ = shard.fetch_slot_count(db, slot));
    assert_eq!(pair.cold.len_in_slot(db, slot), 3006);
    for count in [10, 2000, 9000] {
        pair.fetch(|shard| shard.fetch_keys_in_slot(db, slot, count));
        let keys: BTreeSet<_> = pair.cold.keys_in_slot(db, slot, count).into_iter().collect();
        assert_eq!(keys.len(), count.min(3006));
        assert!(keys.iter().all(|key| pair.warm.contains_key(db, pair.warm.key(key))));
    }
}
