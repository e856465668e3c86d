//! Draws operations from the command table. A new command is drawn without an edit of this file.

use std::collections::BTreeSet;

use eagle_node::table;
use eagle_shard::{
    command::syntax::{self, ArgKind, ArgSyntax},
    spec::{CommandFlags, CommandGroup, CommandRoute, CommandSpec},
};
use eagle_tests::{
    documents,
    grammar::{CommandGenerator, is_older},
};
use fastrand::Rng;

use crate::{
    cell::KeyCell,
    operation::{CellCommand, CellOperation, CommandWords, RequestForm},
    oracle::replies::lists,
    recipe::WorldRecipe,
    themes::{ArgumentSamples, THEMES},
};

/// Commands that are never sent, or that cannot succeed, with the reason.
pub(crate) const EXCLUDED: &[(&str, &str)] = &[
    (
        "restore restore-asking function|restore bf.loadchunk cf.loadchunk vloadchunk",
        "they need a dump; migrations, full syncs and restores send them",
    ),
    (
        "himport|prepare himport|set himport|discard himport|discardall",
        "they keep state in the connection, which the model lacks",
    ),
    ("pfdebug pfselftest", "they test the encoding of HyperLogLogs, and one takes seconds"),
    ("object|freq object|idletime", "they depend on the eviction policy, which the model lacks"),
    ("psync sync replconf cluster|syncslots", "only nodes send them"),
    (
        "monitor subscribe ssubscribe unsubscribe sunsubscribe punsubscribe client|reply quit shutdown",
        "they change how a connection replies",
    ),
    (
        "cluster|reset cluster|flushslots cluster|delslots cluster|delslotsrange cluster|addslots cluster|forget cluster|meet cluster|set-config-epoch slaveof",
        "they destroy the deployment, or repeat another command",
    ),
    ("acl|load acl|save", "they need an ACL file"),
];

/// Commands that only a theme, a client or an operator sends, because they change more than one
/// cell, or because random arguments would not do.
const SENT_ON_PURPOSE: &str = "flushall flushdb swapdb migrate shutdown replicaof failover debug \
    config|set config|rewrite config|resetstat acl|setuser acl|deluser client|kill client|pause \
    client|unblock psubscribe publish function|flush function|load function|delete script|flush \
    function|kill script|kill save bgsave wait waitaof upgrade|finalize cluster|addslotsrange \
    cluster|replicate cluster|failover cluster|setslot cluster|migrateslots cluster|migration \
    cluster|cancelslotmigrations ft.create ft._createifnx ft.alter ft.dropindex ft.aliasadd \
    ft.aliasdel ft.aliasupdate ft.config|set auth hello";

/// Commands on keys of any type that no cell can judge, because they see all keys.
const WHOLE_KEYSPACE: &str = "keys scan randomkey";

/// Options that are never drawn. `BYLEX` has a theme, `~` and `ANY` depend on the layout, and the
/// others read keys outside the cell, or wait for what comes after the command's arrival. The last
/// two can set counts that a replica corrects, as in Redis.
const EXCLUDED_OPTIONS: &str = "BYLEX ~ ANY BY $ + ENTRIESREAD ENTRIESADDED";

/// Commands and options that only the worlds with an ingredient have.
const NEEDS: [(&str, &str); 3] = [
    ("IDMP IDMPAUTO XIDMPRECORD", "idempotent-adds"),
    ("TS.CREATERULE", "compaction-rules"),
    ("PUBLISH", "message-order"),
];

/// The samples that all themes share. They come before those of a registered type.
const SAMPLES: ArgumentSamples = &[
    ("seconds", &["1", "2", "3", "1000"]),
    ("timeout", &["0.005", "0.03", "0.00$b"]),
    ("cursor", &["0"]),
    ("label", &["$c"]),
    ("matcher", &["$c=b", "$c=(b,c)"]),
];

const INTEGERS: [i64; 9] = [0, 1, 1, 2, 2, 3, 5, -1, 100];

/// The lengths of long values.
const LENGTHS: [usize; 5] = [130, 600, 3000, 9000, 70_000];

type CommandSyntax = (&'static CommandSpec, Vec<ArgSyntax>);

pub(crate) fn is_excluded(name: &str) -> bool {
    EXCLUDED.iter().any(|(names, _)| lists(names, name))
}

/// The commands that may be drawn from their syntax. None of them names another host.
fn drawable() -> impl Iterator<Item = &'static CommandSpec> {
    table::all_rows().map(|row| row.spec).filter(|spec| {
        let has_address = spec.syntax.contains("host") || spec.syntax.contains("port");
        let is_listed = is_excluded(spec.name) || lists(SENT_ON_PURPOSE, spec.name);
        spec.subcommands.is_empty() && !is_listed && !has_address
    })
}

/// Whether the operations of cells have this command. The others are only inspected.
fn is_for_cells(spec: &CommandSpec) -> bool {
    let has_theme = THEMES.iter().any(|theme| theme.group == Some(spec.group));
    let has_keys = !spec.keys.is_empty() || matches!(spec.route, CommandRoute::Search(_));
    (has_theme || spec.group == CommandGroup::Generic)
        && has_keys
        && !lists(WHOLE_KEYSPACE, spec.name)
}

/// The commands of one world.
pub(crate) struct CommandMix {
    recipe: WorldRecipe,
    syntaxes: Vec<CommandSyntax>,
    /// It gives values that are unusual or invalid.
    grammar: CommandGenerator,
    forms: Vec<RequestForm>,
}

impl CommandMix {
    /// Takes the commands that the model has.
    pub(crate) fn new(recipe: &WorldRecipe, known: &BTreeSet<String>) -> Self {
        let is_possible = |spec: &&CommandSpec| {
            let is_query = spec.keys.is_empty();
            known.contains(spec.name)
                && is_for_cells(spec)
                && (!is_query || recipe.has("concurrent-queries"))
        };
        // Lexical ranges have a theme of their own.
        let specs = drawable()
            .filter(|spec| !spec.name.contains("lex") || spec.group != CommandGroup::SortedSet)
            .filter(is_possible);
        let forms = [
            ("exec", RequestForm::Exec),
            ("watch", RequestForm::Watched),
            ("scripts", RequestForm::Script),
            ("opaque-scripts", RequestForm::OpaqueScript),
        ];
        let forms = forms.into_iter().filter(|(name, _)| recipe.has(name)).map(|(_, form)| form);
        Self {
            recipe: recipe.clone(),
            syntaxes: specs.map(|spec| (spec, syntax::parse(spec.syntax))).collect(),
            grammar: CommandGenerator::new(std::iter::empty(), 1, 0),
            forms: forms.chain([RequestForm::Plain, RequestForm::Plain]).collect(),
        }
    }

    /// A random operation on a cell.
    pub(crate) fn operation(&self, cell: &KeyCell, wall_ms: u64, rng: &mut Rng) -> CellOperation {
        let db = cell.first_db().map(|_| u8::from(rng.u8(..4) == 0));
        if self.recipe.has("flushes") && rng.u8(..150) == 0 {
            let lines = ["FLUSHALL", "FLUSHALL ASYNC", "FLUSHDB", "FUNCTION FLUSH", "SWAPDB 0 1"];
            let line = lines[rng.usize(..lines.len() - usize::from(db.is_none()))];
            let form = if rng.bool() { RequestForm::Plain } else { RequestForm::Exec };
            return CellOperation {
                db,
                ..CellOperation::new(None, form, vec![CellCommand::parse(line)])
            };
        }
        let function = cell.has("functions").then(|| RequestForm::Function(cell.name.clone()));
        let mut form =
            rng.choice(Vec::from_iter(self.forms.iter().cloned().chain(function))).expect("a form");
        let count = if form == RequestForm::Plain { 1 } else { rng.usize(1..=3) };
        let mut commands = Vec::from_iter((0..count).map(|_| self.command(cell, wall_ms, rng)));
        let is_message = |command: &CellCommand| command.spec.group == CommandGroup::PubSub;
        // The Raft log orders the users of a group and the indexes of a cluster.
        let is_shared = self.recipe.is_cluster() || cell.has("users");
        let is_separate = |command: &CellCommand| {
            let is_definition = command.spec.keys.is_empty()
                && !is_message(command)
                && !command.spec.flags.contains(CommandFlags::READONLY);
            is_definition && (is_shared || !self.recipe.has("definitions-in-transactions"))
        };
        if let Some(at) = commands.iter().position(is_separate) {
            (form, commands) = (RequestForm::Plain, vec![commands.swap_remove(at)]);
        }
        if form == RequestForm::Watched {
            let mut reads = cell.key_reads(&cell.key(0, rng));
            // A change of a consumer group does not touch its key.
            reads.retain(|read| read.key_indices() == [1]);
            commands.insert(0, reads.swap_remove(rng.usize(..reads.len())));
        }
        let is_slow = self.recipe.has("slow-scripts") && rng.u8(..4) == 0;
        let delay = if is_slow { 300_000 } else { 0 };
        let omits_keys = self.recipe.has("undeclared-keys") && rng.bool();
        let declared_keys = if omits_keys { rng.usize(..3) } else { usize::MAX };
        CellOperation {
            db,
            delay,
            declared_keys,
            ..CellOperation::new(Some(cell.id), form, commands)
        }
    }

    fn command(&self, cell: &KeyCell, wall_ms: u64, rng: &mut Rng) -> CellCommand {
        loop {
            let is_extra = rng.u8(..8) == 0;
            let index = rng.usize(..if is_extra { cell.themes.len() } else { cell.keys.len() });
            let theme = &cell.themes[index];
            let is_generic = rng.u8(..8) == 0 && !cell.all_keys().is_empty();
            let group = if is_generic { Some(CommandGroup::Generic) } else { theme.group };
            let syntaxes =
                Vec::from_iter(self.syntaxes.iter().filter(|it| Some(it.0.group) == group));
            let queries =
                if self.recipe.has("concurrent-queries") { theme.cell_reads } else { &[] };
            let templates = [theme.templates, queries].concat();
            if syntaxes.is_empty() && templates.is_empty() && !cell.all_keys().is_empty() {
                return cell.key_reads(&cell.key(index, rng)).swap_remove(2);
            }
            let count = syntaxes.len() + templates.len();
            // Most cells prefer a few commands, because races need the same ones again and again.
            let favorites = [3, 5, 10, 0][cell.weight_seed as usize % 4];
            let prefers_templates = !templates.is_empty() && cell.weight_seed.is_multiple_of(3);
            let choice = match favorites > 0 && rng.u8(..5) > 0 {
                true if prefers_templates => rng.usize(syntaxes.len()..count),
                true => Rng::with_seed(cell.weight_seed + rng.u64(..favorites)).usize(..count),
                false => rng.usize(..count),
            };
            let command = match syntaxes.get(choice) {
                None => cell.command(templates[choice - syntaxes.len()], index, rng),
                Some((spec, arguments)) => {
                    let args = spec.name.split('|').map(Vec::from).collect();
                    let mut builder =
                        ArgumentBuilder { mix: self, cell, index, spec, wall_ms, args };
                    let mut arguments = arguments.clone();
                    if self.recipe.has("shuffled-options") && rng.u8(..3) == 0 {
                        swap_options(&mut arguments, rng);
                    }
                    builder.push_all(&arguments, rng);
                    CellCommand { spec, args: builder.args }
                }
            };
            if self.is_judgeable(&command, cell) {
                return command;
            }
        }
    }

    fn is_judgeable(&self, command: &CellCommand, cell: &KeyCell) -> bool {
        let is_own = |index: &usize| {
            cell.all_keys().iter().any(|key| key.as_bytes() == command.args[*index])
        };
        let syntax = command.spec.syntax;
        let may_expire =
            command.spec.writes() && (syntax.contains("seconds") || syntax.contains("period"));
        // Such scores are all at one place, and equal distances have no order.
        let is_undefined = command.has_word("STOREDIST");
        // Redis cuts this index to 32 bits.
        let is_cut = lists("lset", command.spec.name) && command.args[2].len() > 9;
        let is_missing = |(words, ingredient): &(&str, &str)| {
            !self.recipe.has(ingredient) && words.split(' ').any(|word| command.has_word(word))
        };
        // Its time is the product of two lengths.
        let is_slow = lists("lcs", command.spec.name) && self.recipe.has("large-values");
        let is_unfit = NEEDS.iter().any(is_missing)
            || is_slow
            || (is_undefined || is_cut) && self.recipe.has("redis")
            || may_expire && !self.recipe.allows_expiry();
        command.key_indices().iter().all(is_own) && !is_unfit
    }

    /// A command that belongs to no cell. Its reply is not judged.
    pub(crate) fn inspection(known: &BTreeSet<String>, rng: &mut Rng) -> CommandWords {
        let specs = drawable().filter(|spec| !is_for_cells(spec) && known.contains(spec.name));
        let spec = rng.choice(Vec::from_iter(specs)).expect("a command");
        let grammar = CommandGenerator::new(std::iter::empty(), 3, 0);
        let mut args = spec.name.split('|').map(Vec::from).collect();
        syntax::parse(spec.syntax).iter().for_each(|it| grammar.push_argument(rng, it, &mut args));
        args
    }
}

/// Swaps two arguments that begin with a keyword. Most commands accept any order of those.
fn swap_options(arguments: &mut [ArgSyntax], rng: &mut Rng) {
    let is_option = |at: &usize| arguments[*at].token.is_some() || arguments[*at].optional;
    let options = Vec::from_iter((0..arguments.len()).filter(is_option));
    if let (Some(first), Some(second)) = (rng.choice(&options), rng.choice(&options)) {
        arguments.swap(*first, *second);
    }
}

/// Draws the arguments of one command. Most of them are valid, and collide with those of others.
struct ArgumentBuilder<'a> {
    mix: &'a CommandMix,
    cell: &'a KeyCell,
    /// The index of the cell's theme.
    index: usize,
    spec: &'static CommandSpec,
    wall_ms: u64,
    args: CommandWords,
}

impl ArgumentBuilder<'_> {
    fn push_all(&mut self, arguments: &[ArgSyntax], rng: &mut Rng) {
        // An argument such as `numkeys` gives the length of the next list.
        let mut announced = None;
        for argument in arguments {
            let is_excluded =
                argument.kind == ArgKind::Pattern && self.spec.group == CommandGroup::Generic;
            if argument.optional && (is_excluded || !self.is_drawable(argument) || rng.u8(..10) < 7)
            {
                continue;
            }
            let times = match argument.multiple {
                true => announced.take().unwrap_or(rng.usize(1..=3)),
                false => 1,
            };
            for nth in 0..times {
                let token = argument.token.filter(|_| nth == 0 || argument.repeats_token);
                self.args.extend(token.map(Vec::from));
                if lists("numkeys numfields numids", argument.name) {
                    self.args.push(announced.insert(rng.usize(1..=3)).to_string().into());
                } else {
                    self.push_value(argument, rng);
                }
            }
        }
    }

    fn is_drawable(&self, argument: &ArgSyntax) -> bool {
        let is_too_new = argument.since.is_some_and(|since| is_older("8.8.0", since));
        let needs = |part: &ArgSyntax| argument.kind == ArgKind::Block && !part.optional;
        let is_excluded = is_too_new && self.mix.recipe.has("redis")
            || argument.token.is_some_and(|token| lists(EXCLUDED_OPTIONS, token));
        !is_excluded && argument.children.iter().all(|part| !needs(part) || self.is_drawable(part))
    }

    fn push_value(&mut self, argument: &ArgSyntax, rng: &mut Rng) {
        match argument.kind {
            ArgKind::PureToken => {}
            ArgKind::OneOf => {
                let choices =
                    Vec::from_iter(argument.children.iter().filter(|it| self.is_drawable(it)));
                let choice =
                    ArgSyntax { optional: false, ..choices[rng.usize(..choices.len())].clone() };
                self.push_all(&[choice], rng);
            }
            // As many IDs as keys.
            ArgKind::Block if argument.name == "streams" => {
                let count = rng.usize(1..=2);
                for part in &argument.children {
                    (0..count).for_each(|_| self.push_value(part, rng));
                }
            }
            ArgKind::Block => self.push_all(&argument.children, rng),
            ArgKind::Key => self.args.push(self.cell.key(self.index, rng).into()),
            _ => {
                let value = self.value(argument, rng);
                self.args.push(value);
            }
        }
    }

    fn value(&self, argument: &ArgSyntax, rng: &mut Rng) -> Vec<u8> {
        let (name, recipe) = (argument.name, &self.mix.recipe);
        let own = self.cell.themes[self.index];
        let own = if own.group == Some(self.spec.group) { own.samples } else { &[] };
        if let Some((_, values)) = SAMPLES.iter().chain(own).find(|(known, _)| *known == name) {
            return self.cell.expand(values[rng.usize(..values.len())], self.index, rng);
        }
        let is_json = self.spec.group == CommandGroup::Json;
        let number = match argument.kind {
            ArgKind::String if is_json && name == "path" => return json_path(rng),
            ArgKind::String if is_json && name == "value" => return documents::value(rng),
            _ if name.ends_with("db") => i64::from(recipe.has("two-databases") && rng.bool()),
            ArgKind::UnixTime => {
                let ms = self.wall_ms as i64 + [-5000, 1000, 3000, 1_000_000][rng.usize(..4)];
                if name.contains("milli") { ms } else { ms / 1000 }
            }
            _ if name == "milliseconds" => [500, 2000, 1_000_000][rng.usize(..3)],
            _ if recipe.has("odd-arguments") && rng.u8(..12) == 0 => {
                let plain =
                    ArgSyntax { token: None, optional: false, multiple: false, ..argument.clone() };
                let mut values = CommandWords::new();
                self.mix.grammar.push_argument(rng, &plain, &mut values);
                return values.swap_remove(0);
            }
            ArgKind::Double if rng.u8(..4) == 0 => return "1.5".into(),
            ArgKind::Integer | ArgKind::Double => INTEGERS[rng.usize(..INTEGERS.len())],
            _ if recipe.has("large-values")
                && lists("value element", name)
                && rng.u8(..10) == 0 =>
            {
                let len = LENGTHS[rng.usize(..LENGTHS.len())];
                return format!("{:09},", rng.u32(..1_000_000_000)).repeat(len / 10).into();
            }
            _ => {
                return self.cell.expand(
                    if rng.u8(..4) == 0 { "$n" } else { "$m" },
                    self.index,
                    rng,
                );
            }
        };
        number.to_string().into()
    }
}

/// A path of any kind, or one into the document that the type's samples create.
fn json_path(rng: &mut Rng) -> Vec<u8> {
    let element =
        format!("$.f10000{}{}", rng.u8(..2), ["", "[0]", "[1]", "[2]", "[3]"][rng.usize(..5)]);
    if rng.bool() { documents::path(rng) } else { element.into() }
}
