//! Generates atomic client operations (a command, a transaction or a script) from the command
//! table.

use eagle_resp::{OwnedArgs, RespValue};
use eagle_shard::{
    command,
    spec::{CommandFlags, CommandGroup, CommandRunner, CommandSpec, DataType},
    types::TYPES,
};
use eagle_tests::{
    grammar::CommandGenerator,
    serial::{self, RecordedCommand},
    type_samples,
};
use fastrand::Rng;

use super::features::{FeatureSet, NodeFeature};

/// The number of keys. It is small, so that commands collide.
const KEYS: usize = 5;
/// Arguments are truncated to this length unless long values are under test.
const ARG_LEN_MAX: usize = 100;
/// Lua cannot compile a call with 250 arguments.
const SCRIPT_ARGS_MAX: usize = 240;
/// Command groups whose keys have a single type, besides those of the registry.
const GROUPS: [CommandGroup; 6] = [
    CommandGroup::List,
    CommandGroup::SortedSet,
    CommandGroup::Stream,
    CommandGroup::String,
    CommandGroup::Hash,
    CommandGroup::Set,
];

/// Commands that only specific features generate.
const FEATURE_COMMANDS: [&str; 7] =
    ["dbsize", "flushall", "flushdb", "keys", "randomkey", "scan", "swapdb"];

/// How commands are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OperationForm {
    /// As a single command.
    Single,
    /// In `MULTI` and `EXEC`.
    Transaction,
    /// Called by a script.
    Script,
}

/// An atomic client operation.
#[derive(Clone, Debug)]
pub(super) struct RandomOp {
    /// How its commands are sent.
    pub(super) form: OperationForm,
    /// Its commands.
    pub(super) commands: Vec<RecordedCommand>,
    /// Its requests.
    pub(super) requests: Vec<Vec<Vec<u8>>>,
    /// Whether it sets, reads and deletes a marker key, which no other client may see.
    pub(super) has_marker: bool,
}

/// The prefix of a marker key. The client's number follows.
pub(super) const MARKER_PREFIX: &str = "mark:";

impl RandomOp {
    /// A command that blocks briefly on a key.
    pub(super) fn short_wait() -> Self {
        let command = command(&["blpop", "key:0", "0.05"]);
        let requests = vec![command.args.clone()];
        Self { form: OperationForm::Single, commands: vec![command], requests, has_marker: false }
    }

    /// How many replies it gets.
    #[must_use]
    pub(super) fn reply_count(&self) -> usize {
        self.requests.len()
    }

    /// Whether it is a blocking command.
    #[must_use]
    pub(super) fn is_blocking(&self) -> bool {
        self.form == OperationForm::Single
            && self.commands[0].spec.flags.contains(CommandFlags::BLOCKING)
    }

    /// The replies to its commands, or one error for all of them. `None` if a watched key changed.
    #[must_use]
    pub(super) fn results(
        &self,
        mut replies: Vec<RespValue>,
    ) -> Option<Result<Vec<RespValue>, Vec<u8>>> {
        let last = replies.pop()?;
        Some(match (self.form, last) {
            (_, RespValue::Error(line)) => Err(line),
            (OperationForm::Single, reply) => Ok(vec![reply]),
            (_, RespValue::Array(replies)) => Ok(replies),
            _ => return None,
        })
    }

    /// Describes an isolation violation in its replies, if there is one.
    #[must_use]
    pub(super) fn find_violation(&self, client: usize, replies: &[RespValue]) -> Option<String> {
        let own = format!("{MARKER_PREFIX}{client}");
        for (command, reply) in self.commands.iter().zip(replies) {
            if let Some(seen) = markers(reply).find(|marker| *marker != own) {
                let name = command.spec.name;
                return Some(format!("{name} shows {seen}, another client's marker"));
            }
        }
        let flushes =
            |command: &RecordedCommand| command.spec.keys.is_empty() && command.spec.writes();
        let set = self.commands.iter().position(|command| command.spec.name == "set");
        let is_valid = self.has_marker
            && set.and_then(|at| replies.get(at)) == Some(&RespValue::Simple(b"OK".to_vec()))
            && !self.commands.iter().any(flushes);
        let seen = &replies.get(replies.len().wrapping_sub(2));
        (is_valid && *seen != Some(&RespValue::Bulk(b"here".to_vec())))
            .then(|| format!("an operation has set {own} and sees {seen:?}"))
    }
}

/// The marker keys in a reply.
fn markers(reply: &RespValue) -> Box<dyn Iterator<Item = String> + '_> {
    match reply {
        RespValue::Array(values) => Box::new(values.iter().flat_map(markers)),
        RespValue::Bulk(text) if text.starts_with(MARKER_PREFIX.as_bytes()) => {
            Box::new(std::iter::once(String::from_utf8_lossy(text).into_owned()))
        }
        _ => Box::new(std::iter::empty()),
    }
}

/// Generates operations.
pub(super) struct OpGenerator {
    features: FeatureSet,
    data: CommandGenerator,
    blocking: CommandGenerator,
    /// The registered type whose samples it also sends, because few random commands create one.
    data_type: Option<&'static DataType>,
    /// Whether to generate only commands that the serializability checker can model.
    pub(super) is_serial: bool,
}

impl OpGenerator {
    /// Creates a generator for these features.
    pub(super) fn new(features: FeatureSet, is_serial: bool, now_ms: u64, rng: &mut Rng) -> Self {
        let all: Vec<_> = GROUPS.into_iter().chain(TYPES.iter().map(|it| it.group)).collect();
        let groups = if features.has(NodeFeature::Waits) { &all[..3] } else { &all };
        let only = groups[rng.usize(..groups.len())];
        let is_selected = |row: &&CommandSpec| {
            features.has(NodeFeature::Types)
                || row.group == only
                || row.group == CommandGroup::Generic && row.name != "sort"
        };
        let waits = |row: &&CommandSpec| row.flags.contains(CommandFlags::BLOCKING);
        let rows = || rows().filter(is_selected);
        let data = CommandGenerator::new(rows().filter(|row| !waits(row)), KEYS, now_ms);
        let blocking = CommandGenerator::new(rows().filter(waits), KEYS, now_ms).with_blocking();
        Self { features, data, blocking, data_type: DataType::of_group(only), is_serial }
    }

    /// The next operation of a client.
    pub(super) fn operation(&self, rng: &mut Rng, client: usize) -> RandomOp {
        let mut forms = vec![OperationForm::Single; 3];
        if self.features.has(NodeFeature::Transactions) {
            forms.extend([OperationForm::Transaction; 3]);
        }
        if self.features.has(NodeFeature::Scripts) {
            forms.extend([OperationForm::Script; 3]);
        }
        let form = forms[rng.usize(..forms.len())];
        if form == OperationForm::Single {
            let command = self.command(rng, form);
            let requests = vec![command.args.clone()];
            return RandomOp { form, commands: vec![command], requests, has_marker: false };
        }
        let mut commands: Vec<_> = (0..rng.usize(1..5)).map(|_| self.command(rng, form)).collect();
        // SWAPDB would move the marker to another database.
        let swaps = commands.iter().any(|command| command.spec.name == "swapdb");
        let has_marker = !swaps && rng.u8(..4) > 0;
        if has_marker {
            let marker = format!("{MARKER_PREFIX}{client}");
            commands.insert(0, command(&["set", &marker, "here"]));
            commands.extend([command(&["get", &marker]), command(&["del", &marker])]);
        }
        let is_sliced = self.features.has(NodeFeature::Slices) && rng.bool();
        let requests = match form {
            OperationForm::Script => vec![script(rng, &commands, is_sliced)],
            _ => {
                if is_sliced {
                    // More than a core executes in a long turn.
                    let at = rng.usize(..=commands.len() - if has_marker { 2 } else { 0 });
                    let fillers = vec![command(&["exists", "none"]); 100];
                    commands.splice(at..at, fillers);
                }
                let argv = commands.iter().map(|command| command.args.clone());
                let [begin, end] = ["MULTI", "EXEC"].map(|word| vec![word.into()]);
                [begin].into_iter().chain(argv).chain([end]).collect()
            }
        };
        RandomOp { form, commands, requests, has_marker }
    }

    /// A random command that is allowed in this form.
    fn command(&self, rng: &mut Rng, form: OperationForm) -> RecordedCommand {
        loop {
            let found = self.random_command(rng);
            let (spec, flags) = (found.spec, found.spec.flags);
            let is_allowed = match form {
                OperationForm::Single => true,
                OperationForm::Transaction => !flags.contains(CommandFlags::NO_MULTI),
                OperationForm::Script => {
                    !flags.contains(CommandFlags::NOSCRIPT) && found.args.len() <= SCRIPT_ARGS_MAX
                }
            };
            // A command that is rejected when queued aborts the whole transaction.
            let is_valid = form == OperationForm::Single || spec.accepts_argc(found.args.len());
            if is_allowed && is_valid && (!self.is_serial || serial::is_predictable(&found)) {
                return found;
            }
        }
    }

    fn random_command(&self, rng: &mut Rng) -> RecordedCommand {
        let number = rng.u8(..100);
        match number {
            0..6 if self.features.has(NodeFeature::Flushes) => {
                command([&["flushall"][..], &["flushdb"], &["swapdb", "0", "1"]][rng.usize(..3)])
            }
            6..18 if self.features.has(NodeFeature::Scans) => command(
                [
                    &["keys", "*"][..],
                    &["scan", "0", "count", "1000"],
                    &["dbsize"],
                    &["randomkey"],
                    &["exists", "mark:0", "mark:1", "mark:2", "mark:3"],
                ][rng.usize(..5)],
            ),
            18..22 if self.features.has(NodeFeature::Expires) => {
                let ms = rng.u32(1..400).to_string();
                command(&["pexpire", &random_key(rng), &ms])
            }
            22..26 if self.features.has(NodeFeature::Types) => {
                let keys: Vec<String> =
                    (0..rng.usize(2..40)).map(|n| format!("many:{n}")).collect();
                let name = ["mset", "mget", "del"][rng.usize(..3)];
                let mut argv = vec![name];
                for key in &keys {
                    argv.push(key);
                    argv.extend((name == "mset").then_some("1"));
                }
                command(&argv)
            }
            50..60 if self.features.has(NodeFeature::Search) => command(
                [
                    &["ft.search", "seen", "*", "nocontent"][..],
                    &["ft.search", "seen", "*1*", "limit", "0", "100"],
                    &["ft.aggregate", "seen", "*", "groupby", "0", "reduce", "count", "0"],
                ][rng.usize(..3)],
            ),
            26..50 if self.features.has(NodeFeature::Waits) => self.generate(rng, &self.blocking),
            _ => match self.data_type.filter(|_| number >= 70) {
                Some(data_type) => sample_command(rng, data_type),
                None => self.generate(rng, &self.data),
            },
        }
    }

    fn generate(&self, rng: &mut Rng, grammar: &CommandGenerator) -> RecordedCommand {
        let (spec, mut argv) = grammar.command(rng);
        if DataType::of_group(spec.group).is_some() {
            // The generator gives each type its own keys, which no generic command would use.
            let args: OwnedArgs = argv.iter().map(Vec::as_slice).collect();
            spec.key_indices(args.as_args()).for_each(|at| argv[at] = random_key(rng).into_bytes());
        }
        if !self.features.has(NodeFeature::LongStrings) {
            argv.iter_mut().for_each(|word| word.truncate(ARG_LEN_MAX));
        }
        RecordedCommand { spec, args: argv }
    }
}

fn random_key(rng: &mut Rng) -> String {
    format!("key:{}", rng.usize(..KEYS))
}

/// One of the commands that create or change a sample of a type.
fn sample_command(rng: &mut Rng, data_type: &DataType) -> RecordedCommand {
    let lines = match rng.bool() {
        true => (data_type.samples.create)("k", rng.choice([3, 80]).expect("a length")),
        false => type_samples::changes(&data_type.samples, 3, rng.usize(..100)),
    };
    let line = rng.choice(lines).expect("a command");
    let word = |(at, word): (usize, &str)| match word {
        _ if at == 0 => word.to_lowercase(),
        "k" | "source" => random_key(rng),
        _ => word.to_owned(),
    };
    let argv: Vec<String> = line.split_whitespace().enumerate().map(word).collect();
    command(&argv.iter().map(String::as_str).collect::<Vec<_>>())
}

/// The commands that shards execute and that read or write keys.
fn rows() -> impl Iterator<Item = &'static CommandSpec> {
    command::all_commands()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| {
            matches!(row.run, CommandRunner::Shard(_)) && !row.flags.contains(CommandFlags::ADMIN)
        })
        .filter(|row| !FEATURE_COMMANDS.contains(&row.name))
}

/// Builds a command from its name and arguments.
fn command(argv: &[&str]) -> RecordedCommand {
    let spec = eagle_node::table::spec_by_name(argv[0]);
    RecordedCommand { spec, args: argv.iter().map(|word| word.as_bytes().to_vec()).collect() }
}

/// Builds an `EVAL` that calls these commands and returns all replies. The script names each
/// command and its keys, so that it locks only those.
fn script(rng: &mut Rng, commands: &[RecordedCommand], is_sliced: bool) -> Vec<Vec<u8>> {
    let (mut text, mut keys, mut others) = ("local r = {} ".to_owned(), Vec::new(), Vec::new());
    for RecordedCommand { spec, args: argv } in commands {
        let args: OwnedArgs = argv.iter().map(Vec::as_slice).collect();
        let key_indices: Vec<usize> = spec.key_indices(args.as_args()).collect();
        let word = |(at, word): (usize, &Vec<u8>)| {
            let is_plain = word.len() < 30
                && word.iter().all(|byte| (b' '..=b'~').contains(byte) && !b"\\'".contains(byte));
            if key_indices.contains(&at) {
                keys.push(word.clone());
                format!("KEYS[{}]", keys.len())
            } else if is_plain {
                format!("'{}'", String::from_utf8_lossy(word))
            } else {
                others.push(word.clone());
                format!("ARGV[{}]", others.len())
            }
        };
        let argv: Vec<String> = argv.iter().enumerate().map(word).collect();
        text += &format!("r[#r + 1] = redis.pcall({}) ", argv.join(", "));
        if is_sliced && rng.bool() {
            // Several times the time slice of a script.
            text += &format!("for i = 1, {} do end ", rng.u32(1..5) * 200_000);
        }
    }
    text += "return r";
    let begin = [b"EVAL".to_vec(), text.into_bytes(), keys.len().to_string().into_bytes()];
    begin.into_iter().chain(keys).chain(others).collect()
}
