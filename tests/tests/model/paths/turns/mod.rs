//! Tests of commands on large values, which continue in slices. The limits are lowered, so that a
//! few hundred elements are large.

mod all_keys;
mod bounds;
mod costs;
mod interruptions;
mod isolation;
mod results;
mod series;
mod views;

use eagle_resp::{OwnedArgs, RespValue};
use eagle_shard::{
    offload::SliceLimits,
    shard::ShardConfig,
    spec::{CommandGroup, CommandSpec, DataType},
    types::TYPES,
};
use eagle_tests::{
    sim::SimNode,
    transcript::{TranscriptTarget, shard::ShardTarget},
};

use super::{
    ArgList, SHARDS,
    commands::{DrawnCommand, DrawnKey, data_specs, value_groups},
    compare::parse_all,
    words,
};

/// Commands that use most of a value. `A` and `B` are large values of the command's type, and `D`
/// is a destination. `#n` is n tenths of their length.
const LONG_COMMANDS: &str = "GET A;GETRANGE A 7 -9;SUBSTR A 0 -1;BITOP XOR D A B;BITOP NOT A A;\
    GETDEL A;GETEX A EX 900;GETSET A new;SET A new GET EX 900;SET A new NX GET;MGET A D B A;\
    HGETALL A;HKEYS A;HVALS A;HRANDFIELD A #9 WITHVALUES;\
    LRANGE A 3 -2;LTRIM A #4 #5;LPOP A #9;RPOP A #20;SORT A DESC STORE D;SORT_RO A LIMIT 5 9;\
    SMEMBERS A;SPOP A #9;SRANDMEMBER A #9;SINTER A B;SINTERCARD 2 A B;SINTERSTORE D A B;\
    SUNION A B;SUNIONCARD 2 A B;SUNIONSTORE A A B;SDIFF A B;SDIFFCARD 2 A B;SDIFFSTORE D A B;\
    ZRANGE A 0 -1 WITHSCORES;ZRANGE A +inf 5 BYSCORE REV LIMIT 3 #9;ZREVRANGE A 1 -3;\
    ZRANGEBYSCORE A (3 +inf;ZREVRANGEBYSCORE A +inf 0 WITHSCORES;ZRANGEBYLEX A - +;\
    ZREVRANGEBYLEX A + -;ZREMRANGEBYRANK A 5 -6;ZREMRANGEBYSCORE A (1 #9;ZREMRANGEBYLEX A (1 +;\
    ZPOPMIN A #9;ZPOPMAX A #10;ZRANDMEMBER A #9;ZRANGESTORE D A 2 -1;ZINTER 2 A B WITHSCORES;\
    ZINTERCARD 2 A B;ZINTERSTORE D 2 A B WEIGHTS 2 3;ZUNION 2 A B;ZUNIONSTORE D 2 A B;\
    ZDIFF 2 A B;ZDIFFSTORE D 2 A B;\
    GEORADIUS A 1 2 9000 km STOREDIST D;GEORADIUS_RO A 1 2 9000 km ASC;\
    GEORADIUSBYMEMBER A 0 9000 km ASC;GEORADIUSBYMEMBER_RO A 0 9000 km DESC;\
    GEOSEARCH A FROMMEMBER 0 BYRADIUS 9000 km ASC;GEOSEARCHSTORE D A FROMMEMBER 0 BYRADIUS 9000 km;\
    XRANGE A (2 +;XREVRANGE A + - COUNT #9;XTRIM A MAXLEN 3;XTRIM A MINID #9;JSON.MGET A $..n;\
    ARGETRANGE A 100000 199999;ARSCAN A 0 999999;ARGREP A - + MATCH 7;AROP A 0 999999 USED;\
    ARLASTITEMS A #90;ARINFO A FULL;ARDELRANGE A 1 100020 999999 100050;\
    TS.RANGE A - +;TS.REVRANGE A - + AGGREGATION max 50;CMS.MERGE A 2 A B;\
    VSIM A VALUES 2 1 2 WITHSCORES TRUTH;VSIM A ELE 100001 COUNT 50 FILTER .n>0";
/// The same for values of any type. `P` is the payload of one.
const LONG_FOR_ALL_TYPES: &str =
    "DUMP A;RESTORE D 9000000 P REPLACE IDLETIME 500;COPY A D REPLACE;RENAME A D";
/// A prime, by which the first seeds sample all of the commands.
const STRIDE: usize = 997;

/// The commands that create a value with `len` elements, from the number `first` on.
fn create_large(group: CommandGroup, key: &str, first: usize, len: usize) -> Vec<ArgList> {
    let each = |item: fn(usize) -> String| (first..first + len).map(item).collect::<String>();
    let lines = match group {
        CommandGroup::HyperLogLog => format!("PFADD @{}", each(|n| format!(" {n}"))),
        CommandGroup::Hash => {
            format!(
                "HSET @{};HEXPIRE @ 3000 FIELDS 1 field:99",
                each(|n| format!(" field:{n} {n}"))
            )
        }
        CommandGroup::List => format!("RPUSH @{}", each(|n| format!(" {n:0200}"))),
        CommandGroup::Set => format!("SADD @{}", each(|n| format!(" {n}"))),
        CommandGroup::SortedSet => format!("ZADD @{}", each(|n| format!(" {n}.5 {n}"))),
        CommandGroup::Geo => format!("GEOADD @{}", each(|n| format!(" {n}e-3 2 {n}"))),
        CommandGroup::Stream => format!(
            "XGROUP CREATE @ a 0 MKSTREAM{};XREADGROUP GROUP a a COUNT 3 STREAMS @ >;XDEL @ 99-1",
            each(|n| format!(";XADD @ {n}-1 field:0 {n:0200}"))
        ),
        CommandGroup::Json => {
            format!("JSON.SET @ $ [0{}]", each(|n| format!(r#",{{"n":"{n:0200}"}}"#)))
        }
        CommandGroup::Type("timeseries") => format!(
            "TS.CREATE @ CHUNK_SIZE 48 ENCODING UNCOMPRESSED;TS.MADD{}",
            each(|n| format!(" @ 1{n:04}1 1 @ 1{n:04}2 {n} @ 1{n:04}3 3"))
        ),
        CommandGroup::Type(name) => {
            // An array has many elements in each record.
            let factor = if name == "array" { 8 } else { 1 };
            (DataType::of_group(group).expect("a type").samples.create)("@", factor * len).join(";")
        }
        // It has a hole, and a patch.
        _ => format!("SETRANGE @ 140000 {};SETRANGE @ 9 x", each(|n| format!("{n:0500}"))),
    };
    lines.replace('@', key).split(';').map(words).collect()
}

/// The type of the values that a command uses.
fn group_of(spec: &CommandSpec) -> CommandGroup {
    match spec.group {
        CommandGroup::Bitmap => CommandGroup::String,
        group if value_groups().contains(&group) => group,
        _ => CommandGroup::List,
    }
}

fn spec_of(line: &str) -> &'static CommandSpec {
    let name = line.split(' ').next().unwrap_or_default();
    data_specs().find(|spec| spec.name.eq_ignore_ascii_case(name)).expect("a command")
}

/// All long commands, each with the type of its values.
fn long_commands() -> Vec<(&'static str, CommandGroup)> {
    let mut all = Vec::from_iter(LONG_COMMANDS.split(';').map(|it| (it, group_of(spec_of(it)))));
    let classic = [
        CommandGroup::String,
        CommandGroup::Hash,
        CommandGroup::List,
        CommandGroup::Set,
        CommandGroup::SortedSet,
        CommandGroup::Stream,
    ];
    for group in classic.into_iter().chain(TYPES.iter().map(|data_type| data_type.group)) {
        all.extend(LONG_FOR_ALL_TYPES.split(';').map(|line| (line, group)));
    }
    all
}

/// One of those on values of this length, with `A`, `B` and `D` on these shards.
fn long_command(
    (line, group): (&str, CommandGroup),
    len: usize,
    tags: &[String; SHARDS],
    shards: [usize; 3],
) -> DrawnCommand {
    let (mut args, mut keys) = (words(line), Vec::new());
    for ((letter, first), shard) in [("A", 0), ("B", len / 3), ("D", 0)].into_iter().zip(shards) {
        let name = format!("{}{letter}", tags[shard]);
        let uses = args.iter_mut().filter(|arg| *arg == letter.as_bytes());
        uses.for_each(|arg| name.as_bytes().clone_into(arg));
        if line.split(' ').any(|word| word == letter) {
            let mut setup = match letter {
                "D" => vec![words(&format!("SADD {name} old"))],
                _ => create_large(group, &name, first, len),
            };
            setup.push(words(&format!("EXPIRE {name} 5000")));
            keys.push(DrawnKey { name, shard, group: Some(group), setup });
        }
    }
    for (arg, word) in args.iter_mut().zip(line.split(' ')) {
        if let Some(tenths) = word.strip_prefix('#') {
            *arg = (len * tenths.parse::<usize>().expect("a number") / 10).to_string().into_bytes();
        } else if word == "P" {
            *arg = payload(group, len);
        }
    }
    DrawnCommand { spec: spec_of(line), args, keys }
}

fn payload(group: CommandGroup, len: usize) -> Vec<u8> {
    let (mut shard, mut reply) = (ShardTarget::new(ShardConfig::default()), Vec::new());
    // The shard has another clock.
    let lines = create_large(group, "k", 0, len).into_iter().filter(|args| args[0] != b"HEXPIRE");
    for args in lines.chain([words("DUMP k")]) {
        reply = shard.request(&args.iter().map(Vec::as_slice).collect::<OwnedArgs>());
    }
    let Some(RespValue::Bulk(payload)) = parse_all(&reply).pop() else { panic!("no payload") };
    payload
}

/// Limits under which nearly everything on a value of many records is sliced.
const LOW_LIMITS: SliceLimits =
    SliceLimits { slice_entries: 32, slice_bytes: 8 << 10, ..SliceLimits::divided_by(4096) };

/// Limits under which nothing is.
const NO_LIMITS: SliceLimits = SliceLimits {
    reply_bytes: usize::MAX,
    string_bytes: usize::MAX,
    removed_entries: usize::MAX,
    inline_ns: usize::MAX,
    ..SliceLimits::STANDARD
};

pub(super) fn set_limits(sim: &mut SimNode, limits: SliceLimits) {
    sim.cores.iter_mut().for_each(|core| core.shard_mut().slice_limits = limits);
}
