//! A case: a command that yields, and the requests of the clients that compete for its keys.

use std::{fmt, iter};

use eagle_pmem::test_hooks::sizes;
use eagle_shard::spec::CommandFlags;
use fastrand::Rng;

use super::TIME;
use crate::paths::{
    ArgList, SHARDS,
    commands::{CommandSampler, DrawnCommand, data_specs},
    turns::{STRIDE, long_command, long_commands},
    words,
};

/// The client that sends the command.
pub(super) const SUBJECT: usize = 0;
/// The one that wakes the blocked clients, and then tries to overtake them.
const PRODUCER: usize = 1;
/// The one with a transaction on watched keys.
const WATCHER: usize = 2;
/// The one whose `BLMOVE` may span shards, and so need not follow the push at once. The clients
/// after it block before the command begins.
pub(super) const MOVER: usize = 3;
pub(super) const CLIENTS: usize = MOVER + 4;

/// Commands whose results differ between two nodes, or with the reads of the caching clients.
const UNPREDICTABLE: [&str; 3] = ["spop", "dump", "pfdebug"];
/// Lua code that uses up several time slices in the simulator, and so spans turns.
pub(super) const SPIN: &str = "for i = 1, 150000 do end";

/// The requests of a case.
pub(super) struct IsolationCase {
    pub(super) command: DrawnCommand,
    /// The keys of the command, and the one that the blocked clients use besides their source.
    pub(super) keys: Vec<String>,
    pub(super) setup: Vec<ArgList>,
    /// The requests that watch keys or block, each with its client.
    pub(super) early_requests: Vec<(usize, ArgList)>,
    /// The atomic operations, each with its client.
    pub(super) operations: Vec<(usize, Vec<ArgList>)>,
    pub(super) mover_push: ArgList,
}

impl IsolationCase {
    /// Each fourth seed has a command that runs in slices. The others go through the command table.
    pub(super) fn new(seed: u64, sampler: &mut CommandSampler, rng: &mut Rng) -> Self {
        let is_sliced = seed % 4 == 3;
        let command = draw_command(seed as usize, is_sliced, sampler, rng);
        let mut keys = Vec::from_iter(command.keys.iter().map(|key| key.name.clone()));
        let tag_of = |key: &str| key[..sampler.tags[0].len()].to_owned();
        let mut target = rng.choice(keys.clone()).unwrap_or(sampler.tags[0].clone());
        if keys.is_empty() || !is_sliced && rng.bool() {
            target = tag_of(&target) + "active";
            keys.push(target.clone());
        }
        let (source, far) = (tag_of(&target) + "wait", sampler.tags[rng.usize(..SHARDS)].clone());
        let other = rng.choice(&keys).expect("a key");
        let line = |text: &str| {
            words(&text.replace("$S", &source).replace("$T", &target).replace("$O", other))
        };
        let pick = |lines: &str, rng: &mut Rng| {
            line(rng.choice(Vec::from_iter(lines.split(';'))).expect("a line"))
        };
        let read = line("LRANGE $T 0 2");
        let end = pick("DEL $T;RPUSH $T own;LLEN $T", rng);
        let subject = match is_sliced {
            true => vec![command.args.clone()],
            false => yielding(&[read.clone(), command.args.clone(), read, end], &keys, rng),
        };
        let rival = pick("DEL $O;RPUSH $O rival;TYPE $O;LPOP $T", rng);
        let mut early_requests = vec![(WATCHER, pick("WATCH $O;WATCH $T;UNWATCH", rng))];
        let waits = "BLMOVE $S $T LEFT LEFT 0;BRPOPLPUSH $S $T 0;BLPOP $T $S 0;BLPOP $S 0;\
                     BLMPOP 0 2 $S $T LEFT COUNT 2;BLPOP $T 0;BZPOPMIN $T 0;\
                     BLMOVE $S $Snext LEFT RIGHT 0";
        early_requests.extend((MOVER + 1..CLIENTS).map(|client| (client, pick(waits, rng))));
        // A command on all keys would see the mover's source.
        let (wait, push) = match command.spec.keys.is_empty() {
            true => ("PING".to_owned(), "PING".to_owned()),
            false => (format!("BLMOVE {far}far $T LEFT LEFT 0"), format!("RPUSH {far}far far")),
        };
        let operations = vec![
            (SUBJECT, subject),
            (PRODUCER, vec![pick("RPUSH $S a;RPUSH $S a b", rng)]),
            (PRODUCER, vec![pick("LPOP $S;LLEN $S;LPUSH $S c;RPUSH $Snext c;LRANGE $T 0 2", rng)]),
            (WATCHER, vec![words("MULTI"), rival, words("EXEC")]),
            (MOVER, vec![line(&wait)]),
        ];
        let setup = command.keys.iter().flat_map(|key| key.setup.clone()).collect();
        Self { command, keys, setup, early_requests, operations, mover_push: words(&push) }
    }

    /// How many early requests each client has.
    pub(super) fn early_reply_counts(&self) -> [usize; CLIENTS] {
        std::array::from_fn(|client| self.early_requests.iter().filter(|it| it.0 == client).count())
    }

    /// The writes that wake a caching client and the mover. A command on all keys would see them.
    pub(super) fn other_writes(&self) -> [ArgList; 3] {
        if self.command.spec.keys.is_empty() {
            return ["PING"; 3].map(words);
        }
        [words("XADD log 1 f v"), words("XADD log 2 f v"), self.mover_push.clone()]
    }

    /// Whether all earlier operations of the same client have ended.
    pub(super) fn may_follow(&self, ended: &[usize], nth: usize) -> bool {
        (0..nth).all(|it| self.operations[it].0 != self.operations[nth].0 || ended.contains(&it))
    }

    /// Whether the command's reply depends only on the keys that it names.
    pub(super) fn is_cacheable(&self) -> bool {
        let DrawnCommand { spec, args, .. } = &self.command;
        let is_excluded = spec.keys.is_empty() || spec.links.is_some() || spec.name == "pfcount";
        spec.flags.contains(CommandFlags::READONLY)
            && !spec.flags.contains(CommandFlags::BLOCKING)
            && !is_excluded
            && !args.iter().any(|arg| arg.ends_with(b"*"))
    }
}

fn draw_command(
    seed: usize,
    is_sliced: bool,
    sampler: &mut CommandSampler,
    rng: &mut Rng,
) -> DrawnCommand {
    let shard = rng.bool().then(|| rng.usize(..SHARDS));
    if is_sliced {
        let mut lines = long_commands();
        lines.retain(|(line, _)| !line.starts_with("SPOP"));
        let shards = [0, 1, 2].map(|it| shard.unwrap_or(it));
        return long_command(lines[seed / 4 * STRIDE % lines.len()], 600, &sampler.tags, shards);
    }
    let specs = Vec::from_iter(data_specs().filter(|spec| !UNPREDICTABLE.contains(&spec.name)));
    sampler.draw(specs[(seed - seed / 4) * STRIDE % specs.len()], shard, TIME.0, rng)
}

/// A script or an `EXEC` that yields after each of these commands.
pub(super) fn yielding(commands: &[ArgList], keys: &[String], rng: &mut Rng) -> Vec<ArgList> {
    if rng.u8(..3) == 0 {
        let pause = || iter::repeat_n(words("PING"), sizes::QUOTA_COMMANDS.get());
        let queued = commands.iter().flat_map(|args| iter::once(args.clone()).chain(pause()));
        return iter::once(words("MULTI")).chain(queued).chain([words("EXEC")]).collect();
    }
    // Without declared keys, it locks all.
    let keys = if rng.u8(..6) == 0 { &[] } else { keys };
    let mut values = Vec::new();
    let mut expression = |arg: &Vec<u8>| match keys.iter().position(|key| key.as_bytes() == arg) {
        Some(index) => format!("KEYS[{}]", index + 1),
        None if arg.escape_ascii().count() == arg.len() => format!("'{}'", arg.escape_ascii()),
        None => {
            values.push(arg.clone());
            format!("ARGV[{}]", values.len())
        }
    };
    let mut source = "local r = {}".to_owned();
    for args in commands {
        let call = Vec::from_iter(args.iter().map(&mut expression)).join(",");
        source += &format!(" r[#r + 1] = redis.pcall({call}) {SPIN}");
    }
    let name = if rng.u8(..6) == 0 { "EVAL_RO" } else { "EVAL" };
    let head = [name.to_owned(), source + " return r", keys.len().to_string()];
    vec![head.iter().chain(keys).map(|it| it.clone().into_bytes()).chain(values).collect()]
}

impl fmt::Display for IsolationCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let early = self.early_requests.iter().map(|(client, args)| (client, args));
        let all = self.operations.iter().flat_map(|(client, all)| iter::repeat(client).zip(all));
        for (client, args) in early.chain(all).filter(|(_, args)| args[0] != b"PING") {
            writeln!(f, "    {client}> {:.500}", String::from_utf8_lossy(&args.join(&b' ')))?;
        }
        Ok(())
    }
}
