//! Draws a command from the command table, with a shard and a value for each of its keys.

use std::{collections::BTreeSet, iter};

use eagle_node::{origin::ConnId, table};
use eagle_resp::RespValue;
use eagle_shard::{
    spec::{
        CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, DataType,
        MultiKeyPlan,
    },
    types::TYPES,
};
use eagle_tests::{grammar::CommandGenerator, sim::SimNode};
use fastrand::Rng;

use super::{
    ArgList, SHARDS,
    node::{call, sim_params},
    words,
};

/// How often a command is drawn again until it finds data.
const ATTEMPTS_MAX: usize = 60;
/// The groups that have a type of value.
const VALUE_GROUPS: [CommandGroup; 8] = {
    use CommandGroup::*;
    [String, HyperLogLog, Hash, List, Set, SortedSet, Geo, Stream]
};

/// Those and the registered types.
pub(super) fn value_groups() -> Vec<CommandGroup> {
    VALUE_GROUPS.into_iter().chain(TYPES.iter().map(|data_type| data_type.group)).collect()
}

/// The commands that use the keyspace.
pub(super) fn data_specs() -> impl Iterator<Item = &'static CommandSpec> {
    table::all_rows().map(|row| row.spec).filter(|spec| {
        matches!(spec.run, CommandRunner::Shard(_))
            && !spec.flags.contains(CommandFlags::ADMIN)
            && !matches!(spec.route, CommandRoute::Local | CommandRoute::Search(_))
    })
}

/// Whether a command may need several shards.
pub(super) fn is_multi_shard(spec: &CommandSpec) -> bool {
    !matches!(spec.route, CommandRoute::Keys(MultiKeyPlan::Single | MultiKeyPlan::RandomFields))
}

/// A hash tag of each shard, which begins with the shard's number.
pub(super) fn shard_tags() -> [String; SHARDS] {
    let sharded = SimNode::new(sim_params(1, SHARDS, false));
    std::array::from_fn(|shard| {
        let mut tags = ('a'..='z').map(|letter| format!("{{{shard}{letter}}}"));
        tags.find(|tag| sharded.cores[shard].owns_key(tag.as_bytes())).expect("a tag")
    })
}

/// A key of a command.
pub(super) struct DrawnKey {
    pub(super) name: String,
    pub(super) shard: usize,
    /// The type of its value, unless it is missing.
    pub(super) group: Option<CommandGroup>,
    /// The commands that create it.
    pub(super) setup: Vec<ArgList>,
}

impl DrawnKey {
    fn is_in(&self, args: &ArgList) -> bool {
        args.iter().any(|arg| arg == self.name.as_bytes())
    }
}

/// A command and its distinct keys.
pub(super) struct DrawnCommand {
    pub(super) spec: &'static CommandSpec,
    pub(super) args: ArgList,
    pub(super) keys: Vec<DrawnKey>,
}

/// Draws commands. Most random ones fail or find nothing, so it tries them on a node of its own.
pub(super) struct CommandSampler {
    sim: SimNode,
    conn: (usize, ConnId),
    /// A hash tag of each shard, which begins with the shard's number.
    pub(super) tags: [String; SHARDS],
    /// The commands that have found or changed data.
    pub(super) effective: BTreeSet<&'static str>,
}

impl CommandSampler {
    pub(super) fn new() -> Self {
        let tags = shard_tags();
        let mut sim = SimNode::new(sim_params(1, 1, false));
        sim.wall_clock = Some(sim.now().unix);
        Self { conn: sim.connect(0), sim, tags, effective: BTreeSet::new() }
    }

    /// Draws a command whose keys are on `shard`, or on any.
    pub(super) fn draw(
        &mut self,
        spec: &'static CommandSpec,
        shard: Option<usize>,
        now_ms: u64,
        rng: &mut Rng,
    ) -> DrawnCommand {
        let generator = CommandGenerator::new(iter::once(spec), 4, now_ms);
        // Spread keys are on three shards, so that two of them share one.
        let first = rng.usize(..SHARDS);
        let shard_of = |number: usize| shard.unwrap_or((first + number % 3) % SHARDS);
        let mut keys: Vec<_> =
            (0..4).map(|number| self.draw_key(spec, number, shard_of(number), rng)).collect();
        if spec.name != "ts.createrule" {
            link_series(&mut keys);
        }
        let mut setup = vec![words("FLUSHALL")];
        setup.extend(keys.iter().flat_map(|key| key.setup.clone()));
        call(&mut self.sim, self.conn, &setup);
        let (mut args, demand) = (Vec::new(), rng.u8(..8));
        let wants_several_keys = is_multi_shard(spec) && !spec.keys.is_empty() && rng.u8(..6) > 0;
        for _ in 0..ATTEMPTS_MAX {
            args = generator.command(rng).1;
            adapt_arguments(spec, &mut args, &keys, rng);
            let used = keys.iter().filter(|key| key.is_in(&args));
            if wants_several_keys && used.count() < 2 {
                continue;
            }
            let reply = call(&mut self.sim, self.conn, std::slice::from_ref(&args)).remove(0);
            let is_malformed = matches!(&reply, RespValue::Error(line) if line.starts_with(b"ERR"));
            let is_effective = match reply {
                RespValue::Error(_) | RespValue::Null | RespValue::Integer(0) => false,
                RespValue::Array(values) => !values.is_empty(),
                _ => true,
            };
            self.effective.extend(is_effective.then_some(spec.name));
            if is_effective || demand == 0 || demand < 4 && !is_malformed {
                break;
            }
        }
        // A pattern, or a command without keys, may use any of them.
        if !spec.keys.is_empty() && !spec.name.starts_with("sort") {
            keys.retain(|key| key.is_in(&args));
            let is_kept = |line: &ArgList| line[0] != b"TS.CREATERULE" || args.contains(&line[1]);
            keys.iter_mut().for_each(|key| key.setup.retain(is_kept));
        }
        DrawnCommand { spec, args, keys }
    }

    fn draw_key(&self, spec: &CommandSpec, number: usize, shard: usize, rng: &mut Rng) -> DrawnKey {
        let name = format!("{}k{number}", self.tags[shard]);
        let group = match (rng.u8(..8), spec.group) {
            (0 | 1, _) => None,
            (3.., CommandGroup::Bitmap) => Some(CommandGroup::String),
            (3.., group) if value_groups().contains(&group) => Some(group),
            (3.., _) if spec.name.starts_with("sort") => {
                rng.choice([CommandGroup::String, CommandGroup::List, CommandGroup::SortedSet])
            }
            _ => rng.choice(value_groups()),
        };
        let mut lines = group.map_or(Vec::new(), |group| create_value(group, &name, rng));
        if group.is_some() && rng.u8(..4) == 0 {
            lines.push(format!("EXPIRE {name} {}", rng.u32(1000..2000)));
        }
        DrawnKey { name, shard, group, setup: lines.iter().map(|line| words(line)).collect() }
    }
}

/// Gives the first time series a rule for each other one.
fn link_series(keys: &mut [DrawnKey]) {
    let mut all = keys.iter_mut().filter(|key| key.group == Some(CommandGroup::Type("timeseries")));
    let source = all.next().map_or("", |key| &key.name);
    for key in all {
        key.setup.push(words(&format!("TS.CREATERULE {source} {} AGGREGATION sum 9", key.name)));
    }
}

/// Replaces the generator's keys and patterns by ours, and most of its long strings by short ones.
fn adapt_arguments(spec: &CommandSpec, args: &mut ArgList, keys: &[DrawnKey], rng: &mut Rng) {
    let (keeps_long, reads_new) = (rng.u8(..16) == 0, spec.name == "xreadgroup" && rng.bool());
    let mut follows_key = false;
    for arg in args {
        match arg[..] {
            [.., b':', digit @ b'0'..=b'3'] if !arg.starts_with(b"field:") => {
                *arg = keys[usize::from(digit - b'0')].name.clone().into_bytes();
                follows_key = true;
            }
            [b'k', b'e', b'y', b':', ..] => {
                *arg = keys[rng.usize(..keys.len())].name.clone().into_bytes();
                *arg.last_mut().expect("its number") = b'*';
            }
            _ if reads_new && follows_key => *arg = b">".to_vec(),
            _ if !keeps_long && spec.group != CommandGroup::Json => arg.truncate(100),
            _ => {}
        }
    }
}

/// The commands that create a value with one element, a few, or too many for one record. The
/// elements are those that the generator asks for.
fn create_value(group: CommandGroup, key: &str, rng: &mut Rng) -> Vec<String> {
    let len = if rng.u8(..24) == 0 { 600 } else { [1, 3, 6][rng.usize(..3)] };
    let first = rng.usize(..4);
    let each = |item: fn(usize) -> String| (first..first + len).map(item).collect::<String>();
    let numbers = each(|n| format!(" {n}"));
    let mut lines = vec![match group {
        CommandGroup::HyperLogLog => format!("PFADD {key}{numbers}"),
        CommandGroup::Hash => format!("HSET {key}{}", each(|n| format!(" field:{n} {n}"))),
        CommandGroup::List => format!("RPUSH {key}{numbers}"),
        CommandGroup::Set => format!("SADD {key}{numbers}{}", ["", "", " a"][rng.usize(..3)]),
        CommandGroup::SortedSet => format!("ZADD {key}{}", each(|n| format!(" {n}.5 {n}"))),
        CommandGroup::Geo => format!("GEOADD {key}{}", each(|n| format!(" 1.{n}1 2 {n}"))),
        CommandGroup::Stream => format!("XGROUP CREATE {key} a 0 MKSTREAM"),
        CommandGroup::Json => format!(r#"JSON.SET {key} $ {{"a":[{first},2],"b":"x","c":{len}}}"#),
        CommandGroup::Type(_) => {
            return (DataType::of_group(group).expect("a type").samples.create)(key, len);
        }
        _ => format!("SET {key} 1{}", numbers.replace(' ', "")),
    }];
    if group == CommandGroup::Stream {
        lines.extend((0..len.min(3)).map(|n| format!("XADD {key} 100-{n} field:0 {first}")));
        lines.push(format!("XREADGROUP GROUP a a COUNT 1 STREAMS {key} >"));
    } else if group == CommandGroup::Hash && rng.bool() {
        lines.push(format!("HEXPIRE {key} 3000 FIELDS 1 field:{first}"));
    }
    lines
}
