//! A case: a command, the context in which a client sends it, and the state of the node.

use std::{fmt, sync::LazyLock};

use eagle_shard::{
    call::UnixMs,
    spec::{CommandFlags, CommandSpec},
};
use eagle_tests::sim::ExecutionPath;
use fastrand::Rng;

use super::{
    ArgList, SHARDS,
    commands::{CommandSampler, DrawnCommand, data_specs, is_multi_shard},
    words,
};

/// The size of the write that crosses `maxmemory`.
pub(super) const CROSSING_BYTES: u64 = 256 << 10;

/// The state in which a node gets the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodeState {
    /// Without a replica and keyspace events, which may disable a shortcut.
    Minimal,
    /// With a pool.
    Durable,
    AboveMaxmemory,
    /// The first write of the transaction exceeds `maxmemory`.
    CrossingMaxmemory,
    ColdKeys,
    /// Only the last shard has cold keys, and the client's has none.
    OneColdShard,
    /// Some keys have expired, and are not deleted yet.
    ExpiredKeys,
    /// The user may lack the permission for the command or for some keys.
    RestrictedUser,
}

impl NodeState {
    pub(super) const ALL: [Self; 8] = [
        Self::Minimal,
        Self::Durable,
        Self::AboveMaxmemory,
        Self::CrossingMaxmemory,
        Self::ColdKeys,
        Self::OneColdShard,
        Self::ExpiredKeys,
        Self::RestrictedUser,
    ];

    pub(super) fn of_seed(seed: u64) -> Self {
        Self::ALL[seed as usize % Self::ALL.len()]
    }
}

/// How the client sends the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CallContext {
    Plain,
    /// Twice in one pipeline.
    Pipeline,
    /// It blocks, and its keys are created afterwards.
    Blocked,
    /// After another write.
    Exec,
    /// The same after `WATCH`. The node enters its state when the command is already queued.
    WatchedExec,
    ScriptBeforeWrite,
    ScriptAfterWrite,
    AllowOomScript,
    /// The script declares no keys.
    AnyKeyScript,
    /// The script uses up its time slice after its first write, so a hold turns into locks.
    YieldingScript,
    ScriptInExec,
    /// A function, after its first write.
    Function,
    /// Alone in `EXEC`, or in `EVAL_RO` if it only reads. Such transactions may need no commit.
    AloneInTransaction,
}

impl CallContext {
    pub(super) const ALL: [Self; 13] = [
        Self::Plain,
        Self::Pipeline,
        Self::Blocked,
        Self::Exec,
        Self::WatchedExec,
        Self::ScriptBeforeWrite,
        Self::ScriptAfterWrite,
        Self::AllowOomScript,
        Self::AnyKeyScript,
        Self::YieldingScript,
        Self::ScriptInExec,
        Self::Function,
        Self::AloneInTransaction,
    ];

    fn is_transaction(self) -> bool {
        self >= Self::Exec
    }

    fn exists_in(self, state: NodeState) -> bool {
        match state {
            NodeState::CrossingMaxmemory => {
                self.is_transaction()
                    && !matches!(self, Self::ScriptBeforeWrite | Self::AloneInTransaction)
            }
            NodeState::AboveMaxmemory | NodeState::ExpiredKeys => self != Self::Blocked,
            _ => true,
        }
    }
}

/// The requests of a case, in the order in which they are sent.
pub(super) struct PathCase {
    pub(super) seed: u64,
    pub(super) state: NodeState,
    pub(super) context: CallContext,
    pub(super) command: DrawnCommand,
    /// The key of the transaction's other write.
    pub(super) other_key: String,
    is_on_one_shard: bool,
    /// The time of the setup. The requests come a second later.
    pub(super) time: UnixMs,
    /// The operator creates the keys.
    pub(super) setup: Vec<ArgList>,
    /// The client's requests before the node enters its state.
    pub(super) early_requests: Vec<ArgList>,
    /// The operator puts the node into its state.
    pub(super) state_change: Vec<ArgList>,
    pub(super) requests: Vec<ArgList>,
    /// The operator creates the keys that the client is blocked on.
    pub(super) late_setup: Vec<ArgList>,
}

/// The command of a round. Three of four can span shards. Each combination of a state and a context
/// goes through all commands, from a start of its own.
fn choose_spec(context: CallContext, combination: usize, round: usize) -> &'static CommandSpec {
    static SPECS: LazyLock<[Vec<&CommandSpec>; 3]> = LazyLock::new(|| {
        let has_timeout = |spec: &&CommandSpec| {
            spec.flags.contains(CommandFlags::BLOCKING) && spec.syntax.contains("timeout")
        };
        let (multi_shard, single_key) = data_specs().partition(|spec| is_multi_shard(spec));
        let mut all: [Vec<_>; 3] =
            [multi_shard, single_key, data_specs().filter(has_timeout).collect()];
        all.iter_mut().for_each(|specs| Rng::with_seed(0).shuffle(specs));
        all
    });
    let [multi_shard, single_key, blocking] = &*SPECS;
    let (specs, index) = match context {
        CallContext::Blocked => (blocking, round),
        _ if round % 4 == 3 => (single_key, round / 4),
        _ => (multi_shard, round - round / 4),
    };
    // The starts are evenly spaced. The factor separates those of one state or context.
    let start = 31 * combination * specs.len() / PathCase::COMBINATIONS;
    specs[(start + index) % specs.len()]
}

fn start_time(seed: u64) -> UnixMs {
    UnixMs(1_800_000_000_000 + 1000 * seed)
}

impl PathCase {
    /// The number of consecutive seeds that have each state in each context once.
    pub(super) const COMBINATIONS: usize = NodeState::ALL.len() * CallContext::ALL.len();

    /// The case of a seed. `None` if its context does not exist in its state.
    pub(super) fn new(seed: u64, sampler: &mut CommandSampler) -> Option<Self> {
        let (round, combination) =
            (seed as usize / Self::COMBINATIONS, seed as usize % Self::COMBINATIONS);
        let (state, rng) = (NodeState::of_seed(seed), &mut Rng::with_seed(seed));
        let context = CallContext::ALL[combination / NodeState::ALL.len()];
        if !context.exists_in(state) {
            return None;
        }
        let spec = choose_spec(context, combination, round);
        // The client is on core 0.
        let is_colocated = rng.u8(..6) < if is_multi_shard(spec) { 1 } else { 4 };
        let shard = rng.usize(usize::from(is_colocated)..SHARDS);
        let command = sampler.draw(spec, is_colocated.then_some(shard), start_time(seed).0, rng);
        Some(Self::of_command(seed, (state, context), command, (shard, sampler), rng))
    }

    /// The case of a command. The other write of a transaction is on `shard`.
    pub(super) fn of_command(
        seed: u64,
        (state, context): (NodeState, CallContext),
        command: DrawnCommand,
        (shard, sampler): (usize, &CommandSampler),
        rng: &mut Rng,
    ) -> Self {
        let mut shards: Vec<_> = command.keys.iter().map(|key| key.shard).collect();
        shards.extend(context.is_transaction().then_some(shard));
        shards.dedup();
        let mut case = Self {
            seed,
            state,
            context,
            other_key: format!("{}other", sampler.tags[shard]),
            is_on_one_shard: shards.len() <= 1 && !command.spec.keys.is_empty(),
            time: start_time(seed),
            setup: command.keys.iter().flat_map(|key| key.setup.clone()).collect(),
            early_requests: Vec::new(),
            state_change: Vec::new(),
            requests: Vec::new(),
            late_setup: Vec::new(),
            command,
        };
        case.add_requests(rng);
        case.add_state(rng);
        case
    }

    /// The protocol version of the client.
    pub(super) fn protocol(&self) -> u8 {
        Rng::with_seed(!self.seed).u8(2..=3)
    }

    /// Whether a path is meant for such a case. Otherwise forcing it would only repeat another.
    pub(super) fn suits(&self, path: ExecutionPath) -> bool {
        let is_one_request = self.is_on_one_shard && !self.context.is_transaction();
        match path {
            ExecutionPath::Messages => is_one_request,
            ExecutionPath::Lending => true,
            ExecutionPath::Holds | ExecutionPath::Locks => !is_one_request,
            ExecutionPath::Shipping => self.is_on_one_shard && self.context.is_transaction(),
        }
    }

    fn add_state(&mut self, rng: &mut Rng) {
        let names = self.command.keys.iter().map(|key| &key.name);
        match self.state {
            NodeState::AboveMaxmemory => self.state_change.push(words("CONFIG SET maxmemory 1")),
            NodeState::ExpiredKeys => {
                let expired = names.filter(|_| rng.bool());
                self.setup.extend(expired.map(|name| words(&format!("PEXPIRE {name} 500"))));
            }
            NodeState::RestrictedUser => {
                let mut rules = words("ACL SETUSER app resetkeys ~*other");
                for name in names {
                    let access = ["%R", "%W"].get(rng.usize(..6)).unwrap_or(&"");
                    rules.push(format!("{access}~{name}").into_bytes());
                }
                // The steps of a command need no permissions of their own.
                rules.extend(words("-@all +@transaction +@scripting +del"));
                if rng.u8(..6) > 0 {
                    rules.push(format!("+{}", self.command.spec.name).into_bytes());
                }
                self.state_change.push(rules);
            }
            _ => {}
        }
    }

    fn add_requests(&mut self, rng: &mut Rng) {
        let (mut command, key) = (self.command.args.clone(), &self.other_key);
        let lines = match self.state {
            // Zeros take no memory. A request of this size would be neither held nor shipped.
            NodeState::CrossingMaxmemory => {
                [format!("SETRANGE {key} {CROSSING_BYTES} x"), format!("BITOP NOT {key} {key}")]
            }
            // `maxmemory` never refuses a deletion.
            _ => [format!("SET {key} 1"), format!("DEL {key}")],
        };
        let [create, write] = lines.map(|line| words(&line));
        self.setup.extend(self.context.is_transaction().then_some(create));
        self.requests = match self.context {
            CallContext::Plain => vec![command],
            CallContext::Pipeline => vec![command; 2],
            CallContext::Blocked => {
                command.iter_mut().filter(|arg| *arg == b"0.001").for_each(|arg| arg.truncate(1));
                self.late_setup = std::mem::take(&mut self.setup);
                vec![command]
            }
            CallContext::Exec => vec![words("MULTI"), write, command, words("EXEC")],
            CallContext::WatchedExec => {
                let watched = self.command.keys.first().map_or(key, |key| &key.name);
                let watch = words(&format!("WATCH {key} {watched}"));
                self.early_requests = vec![watch, words("MULTI"), write, command];
                vec![words("EXEC")]
            }
            CallContext::ScriptInExec => {
                vec![words("MULTI"), self.script(&write, rng), words("EXEC")]
            }
            CallContext::AloneInTransaction if self.command.spec.writes() || rng.bool() => {
                vec![words("MULTI"), command, words("EXEC")]
            }
            CallContext::Function => {
                let mut call = self.script(&write, rng);
                let head = b"#!lua name=paths\nredis.register_function('f', function(KEYS, ARGV) ";
                let library = [head, &call[1][..], b" end)"].concat();
                self.setup.push([words("FUNCTION LOAD REPLACE"), vec![library]].concat());
                call.splice(..2, words("FCALL f"));
                vec![call]
            }
            _ => vec![self.script(&write, rng)],
        };
    }

    /// An `EVAL` that calls the command and `write`, and returns the command's reply.
    fn script(&self, write: &ArgList, rng: &mut Rng) -> ArgList {
        let names = self.command.keys.iter().map(|key| &key.name).chain([&self.other_key]);
        let declared = names.filter(|_| self.context != CallContext::AnyKeyScript);
        let keys: ArgList = declared.map(|name| name.clone().into_bytes()).collect();
        let mut values = Vec::new();
        // The analysis of a script's keys needs names, counts and options as literals.
        let mut expression = |arg: &Vec<u8>| match keys.iter().position(|key| key == arg) {
            Some(index) => format!("KEYS[{}]", index + 1),
            None if arg.len() < 30 && arg.escape_ascii().count() == arg.len() => {
                format!("'{}'", arg.escape_ascii())
            }
            None => {
                values.push(arg.clone());
                format!("ARGV[{}]", values.len())
            }
        };
        let [write, command] = [write, &self.command.args]
            .map(|args| args.iter().map(&mut expression).collect::<Vec<_>>().join(","));
        let write = format!("redis.call({write})");
        let command = format!("redis.{}({command})", if rng.bool() { "call" } else { "pcall" });
        let source = match self.context {
            CallContext::ScriptBeforeWrite => format!("local r = {command} {write} return r"),
            CallContext::AllowOomScript if self.state != NodeState::CrossingMaxmemory => {
                format!("#!lua flags=allow-oom\nreturn {command}")
            }
            CallContext::AllowOomScript => {
                format!("#!lua flags=allow-oom\n{write} return {command}")
            }
            CallContext::AloneInTransaction => format!("return {command}"),
            CallContext::YieldingScript => {
                format!("{write} for i = 1, 30000 do end return {command}")
            }
            _ => format!("{write} return {command}"),
        };
        let name = if self.context == CallContext::AloneInTransaction { "EVAL_RO" } else { "EVAL" };
        let head = [name.to_owned(), source, keys.len().to_string()].map(String::into_bytes);
        [head.to_vec(), keys, values].concat()
    }
}

/// The requests as `redis-cli` takes them, except that long ones are cut.
impl fmt::Display for PathCase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, state, context, .. } = self;
        writeln!(f, "EAGLE_SEED={seed}: {state:?}, {context:?}, RESP{}", self.protocol())?;
        let quote = |arg: &Vec<u8>| {
            let text = arg.escape_ascii().to_string().replace("\\'", "'");
            if text.is_empty() || text.contains([' ', '\\']) { format!("\"{text}\"") } else { text }
        };
        if *state == NodeState::CrossingMaxmemory {
            writeln!(f, "    (maxmemory leaves {} bytes after the setup)", CROSSING_BYTES / 2)?;
        }
        for (sender, requests, width) in [
            ("operator", &self.setup, 100),
            ("client", &self.early_requests, 400),
            ("operator", &self.state_change, 400),
            ("client", &self.requests, 400),
            ("operator", &self.late_setup, 100),
        ] {
            for args in requests {
                let line = args.iter().map(quote).collect::<Vec<_>>().join(" ");
                writeln!(f, "    {sender}> {line:.width$}")?;
            }
        }
        Ok(())
    }
}
