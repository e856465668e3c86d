//! Generates atomic client operations (a command, a transaction or a script) from the command
//! table.

use eagle_resp::{OwnedArgs, Value};
use eagle_shard::{
    command,
    spec::{Flags, Group, Run, Spec},
};
use eagle_tests::{
    grammar::Grammar,
    serial::{self, Command},
};
use fastrand::Rng;

use super::features::{Feature, Mix};

/// The number of keys. It is small, so that commands collide.
const KEYS: usize = 5;
/// Arguments are truncated to this length unless long values are under test.
const SHORT: usize = 100;
/// Command groups whose keys have a single type.
const GROUPS: [Group; 7] = [
    Group::List,
    Group::SortedSet,
    Group::Stream,
    Group::String,
    Group::Hash,
    Group::Set,
    Group::Json,
];

/// Commands that only specific features generate.
const DRAWN_APART: [&str; 7] =
    ["dbsize", "flushall", "flushdb", "keys", "randomkey", "scan", "swapdb"];

/// How commands are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// As a single command.
    Single,
    /// In `MULTI` and `EXEC`.
    Transaction,
    /// Called by a script.
    Script,
}

/// An atomic client operation.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    /// How its commands are sent.
    pub(super) form: Form,
    /// Its commands.
    pub(super) commands: Vec<Command>,
    /// Its requests.
    pub(super) requests: Vec<Vec<Vec<u8>>>,
    /// Whether it sets, reads and deletes a marker key, which no other client may see.
    pub(super) has_mark: bool,
}

/// The prefix of a marker key. The client's number follows.
pub(super) const MARK: &str = "mark:";

impl Operation {
    /// A command that blocks briefly on a key.
    pub(super) fn short_wait() -> Self {
        let command = command(&["blpop", "key:0", "0.05"]);
        let requests = vec![command.words.clone()];
        Self { form: Form::Single, commands: vec![command], requests, has_mark: false }
    }

    /// How many replies it gets.
    #[must_use]
    pub(super) fn replies(&self) -> usize {
        self.requests.len()
    }

    /// Whether it is a blocking command.
    #[must_use]
    pub(super) fn may_wait(&self) -> bool {
        self.form == Form::Single && self.commands[0].spec.flags.contains(Flags::BLOCKING)
    }

    /// The replies to its commands, or one error for all of them. `None` if a watched key changed.
    #[must_use]
    pub(super) fn results(&self, mut replies: Vec<Value>) -> Option<Result<Vec<Value>, Vec<u8>>> {
        let last = replies.pop()?;
        Some(match (self.form, last) {
            (_, Value::Error(line)) => Err(line),
            (Form::Single, reply) => Ok(vec![reply]),
            (_, Value::Array(replies)) => Ok(replies),
            _ => return None,
        })
    }

    /// Describes an isolation violation in its replies, if there is one.
    #[must_use]
    pub(super) fn complaint(&self, client: usize, replies: &[Value]) -> Option<String> {
        let own = format!("{MARK}{client}");
        for (command, reply) in self.commands.iter().zip(replies) {
            if let Some(seen) = marks(reply).find(|mark| *mark != own) {
                let name = command.spec.name;
                return Some(format!("{name} shows {seen}, another client's marker"));
            }
        }
        let flushes = |command: &Command| command.spec.keys.is_empty() && command.spec.writes();
        let set = self.commands.iter().position(|command| command.spec.name == "set");
        let is_whole = self.has_mark
            && set.and_then(|at| replies.get(at)) == Some(&Value::Simple(b"OK".to_vec()))
            && !self.commands.iter().any(flushes);
        let seen = &replies.get(replies.len().wrapping_sub(2));
        (is_whole && *seen != Some(&Value::Bulk(b"here".to_vec())))
            .then(|| format!("an operation has set {own} and sees {seen:?}"))
    }
}

/// The marker keys in a reply.
fn marks(reply: &Value) -> Box<dyn Iterator<Item = String> + '_> {
    match reply {
        Value::Array(values) => Box::new(values.iter().flat_map(marks)),
        Value::Bulk(text) if text.starts_with(MARK.as_bytes()) => {
            Box::new(std::iter::once(String::from_utf8_lossy(text).into_owned()))
        }
        _ => Box::new(std::iter::empty()),
    }
}

/// Generates operations.
pub(super) struct Maker {
    mix: Mix,
    data: Grammar,
    waiting: Grammar,
    /// Whether to generate only commands that the serializability checker can model.
    pub(super) is_serial: bool,
}

impl Maker {
    /// Creates a generator for these features.
    pub(super) fn new(mix: Mix, is_serial: bool, now_ms: u64, rng: &mut Rng) -> Self {
        let groups = if mix.has(Feature::Waits) { &GROUPS[..3] } else { &GROUPS };
        let only = groups[rng.usize(..groups.len())];
        let is_of_mix = |row: &&Spec| {
            mix.has(Feature::Types)
                || row.group == only
                || row.group == Group::Generic && row.name != "sort"
        };
        let waits = |row: &&Spec| row.flags.contains(Flags::BLOCKING);
        let rows = || rows().filter(is_of_mix);
        let data = Grammar::new(rows().filter(|row| !waits(row)), KEYS, now_ms);
        let waiting = Grammar::new(rows().filter(waits), KEYS, now_ms).that_waits();
        Self { mix, data, waiting, is_serial }
    }

    /// The next operation of a client.
    pub(super) fn operation(&self, rng: &mut Rng, client: usize) -> Operation {
        let mut forms = vec![Form::Single; 3];
        if self.mix.has(Feature::Transactions) {
            forms.extend([Form::Transaction; 3]);
        }
        if self.mix.has(Feature::Scripts) {
            forms.extend([Form::Script; 3]);
        }
        let form = forms[rng.usize(..forms.len())];
        if form == Form::Single {
            let command = self.command(rng, form);
            let requests = vec![command.words.clone()];
            return Operation { form, commands: vec![command], requests, has_mark: false };
        }
        let mut commands: Vec<_> = (0..rng.usize(1..5)).map(|_| self.command(rng, form)).collect();
        // SWAPDB would move the marker to another database.
        let swaps = commands.iter().any(|command| command.spec.name == "swapdb");
        let has_mark = !swaps && rng.u8(..4) > 0;
        if has_mark {
            let mark = format!("{MARK}{client}");
            commands.insert(0, command(&["set", &mark, "here"]));
            commands.extend([command(&["get", &mark]), command(&["del", &mark])]);
        }
        let is_sliced = self.mix.has(Feature::Slices) && rng.bool();
        let requests = match form {
            Form::Script => vec![script(rng, &commands, is_sliced)],
            _ => {
                if is_sliced {
                    // More than a core executes in a long turn.
                    let at = rng.usize(..=commands.len() - if has_mark { 2 } else { 0 });
                    let fillers = vec![command(&["exists", "none"]); 100];
                    commands.splice(at..at, fillers);
                }
                let words = commands.iter().map(|command| command.words.clone());
                let [begin, end] = ["MULTI", "EXEC"].map(|word| vec![word.into()]);
                [begin].into_iter().chain(words).chain([end]).collect()
            }
        };
        Operation { form, commands, requests, has_mark }
    }

    /// A random command that is allowed in this form.
    fn command(&self, rng: &mut Rng, form: Form) -> Command {
        loop {
            let found = self.any(rng);
            let (spec, flags) = (found.spec, found.spec.flags);
            let may_be = match form {
                Form::Single => true,
                Form::Transaction => !flags.contains(Flags::NO_MULTI),
                Form::Script => !flags.contains(Flags::NOSCRIPT),
            };
            // A command that is rejected when queued aborts the whole transaction.
            let is_whole = form == Form::Single || spec.takes(found.words.len());
            if may_be && is_whole && (!self.is_serial || serial::is_known(&found)) {
                return found;
            }
        }
    }

    fn any(&self, rng: &mut Rng) -> Command {
        let number = rng.u8(..100);
        let key = |rng: &mut Rng| format!("key:{}", rng.usize(..KEYS));
        match number {
            0..6 if self.mix.has(Feature::Everything) => {
                command([&["flushall"][..], &["flushdb"], &["swapdb", "0", "1"]][rng.usize(..3)])
            }
            6..18 if self.mix.has(Feature::Looks) => command(
                [
                    &["keys", "*"][..],
                    &["scan", "0", "count", "1000"],
                    &["dbsize"],
                    &["randomkey"],
                    &["exists", "mark:0", "mark:1", "mark:2", "mark:3"],
                ][rng.usize(..5)],
            ),
            18..22 if self.mix.has(Feature::Expires) => {
                let ms = rng.u32(1..400).to_string();
                command(&["pexpire", &key(rng), &ms])
            }
            22..26 if self.mix.has(Feature::Types) => {
                let keys: Vec<String> =
                    (0..rng.usize(2..40)).map(|n| format!("many:{n}")).collect();
                let name = ["mset", "mget", "del"][rng.usize(..3)];
                let mut words = vec![name];
                for key in &keys {
                    words.push(key);
                    words.extend((name == "mset").then_some("1"));
                }
                command(&words)
            }
            50..60 if self.mix.has(Feature::Search) => command(
                [
                    &["ft.search", "seen", "*", "nocontent"][..],
                    &["ft.search", "seen", "*1*", "limit", "0", "100"],
                    &["ft.aggregate", "seen", "*", "groupby", "0", "reduce", "count", "0"],
                ][rng.usize(..3)],
            ),
            26..50 if self.mix.has(Feature::Waits) => self.draw(rng, &self.waiting),
            _ => self.draw(rng, &self.data),
        }
    }

    fn draw(&self, rng: &mut Rng, grammar: &Grammar) -> Command {
        let (spec, mut words) = grammar.command(rng);
        if !self.mix.has(Feature::Long) {
            words.iter_mut().for_each(|word| word.truncate(SHORT));
        }
        Command { spec, words }
    }
}

/// The commands that shards execute and that read or write keys.
fn rows() -> impl Iterator<Item = &'static Spec> {
    command::rows()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| matches!(row.run, Run::Shard(_)) && !row.flags.contains(Flags::ADMIN))
        .filter(|row| !DRAWN_APART.contains(&row.name))
}

/// Builds a command from its name and arguments.
fn command(words: &[&str]) -> Command {
    let spec = eagle_node::table::named(words[0]);
    Command { spec, words: words.iter().map(|word| word.as_bytes().to_vec()).collect() }
}

/// Builds an `EVAL` that calls these commands and returns all replies. The script names each
/// command and its keys, so that it locks only those.
fn script(rng: &mut Rng, commands: &[Command], is_sliced: bool) -> Vec<Vec<u8>> {
    let (mut text, mut keys, mut others) = ("local r = {} ".to_owned(), Vec::new(), Vec::new());
    for Command { spec, words } in commands {
        let args: OwnedArgs = words.iter().map(Vec::as_slice).collect();
        let places: Vec<usize> = spec.key_indices(args.as_args()).collect();
        let word = |(at, word): (usize, &Vec<u8>)| {
            let is_plain = word.len() < 30
                && word.iter().all(|byte| (b' '..=b'~').contains(byte) && !b"\\'".contains(byte));
            if places.contains(&at) {
                keys.push(word.clone());
                format!("KEYS[{}]", keys.len())
            } else if is_plain {
                format!("'{}'", String::from_utf8_lossy(word))
            } else {
                others.push(word.clone());
                format!("ARGV[{}]", others.len())
            }
        };
        let words: Vec<String> = words.iter().enumerate().map(word).collect();
        text += &format!("r[#r + 1] = redis.pcall({}) ", words.join(", "));
        if is_sliced && rng.bool() {
            // Several times the time slice of a script.
            text += &format!("for i = 1, {} do end ", rng.u32(1..5) * 200_000);
        }
    }
    text += "return r";
    let begin = [b"EVAL".to_vec(), text.into_bytes(), keys.len().to_string().into_bytes()];
    begin.into_iter().chain(keys).chain(others).collect()
}
