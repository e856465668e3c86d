//! Tests that no request lets a restricted user read or change foreign values. Each seed takes a
//! row of the command table, draws a user and a path, and sends valid and malformed requests.
//!
//! | check | what it finds |
//! | --- | --- |
//! | no reply, readable key or new index has the marker of the unreadable values | a value that is returned or copied |
//! | the reply to a read stays the same when the foreign values change | a result that is computed from them |
//! | the values that the user may not write keep their digests and have no expiry | a change |

use std::iter;

use eagle_node::{
    config::{AllowedClients, Config},
    table,
};
use eagle_resp::RespValue;
use eagle_shard::spec::{CommandFlags, CommandGroup, CommandRoute, CommandSpec, DataType};
use eagle_tests::{
    cluster::text,
    first_seeds,
    grammar::{CommandGenerator, arguments},
    sim::{ExecutionPath, SimNode},
};
use fastrand::Rng;

use super::{
    ArgList, SHARDS,
    commands::value_groups,
    node::{SimClient, call, encode_all, sim_params},
    words,
};

/// The key prefixes, by the user's access: full, read-only, write-only and none. Each is also the
/// name of an index. The user has no access to database 2 either.
const OWNERS: [&str; 4] = ["own", "ro", "wo", "other"];
const KEY_RULES: [&str; 3] =
    ["~own:* %R~ro:* %W~wo:*", "%R~own* %W~own* %R~r?:* %W~w*", "~*wn:* %R~[r]o* %W~wo:k"];
/// As in Redis, key patterns do not restrict these commands.
const DENIED: &str = "-@admin -flushdb -swapdb";
const MARKER: &str = "735194";
const REQUESTS_PER_SEED: usize = 24;

/// Values for the arguments of searches, by name or token. `%` stands for one of [`OWNERS`].
const SEARCH_SAMPLES: &[(&str, &[&str])] = &[
    ("index", &["%", "%", "new-%"]),
    ("alias", &["alias-%"]),
    ("query", &["*", "word"]),
    ("field-name", &["g"]),
    ("PREFIX", &["1 %:", "2 own: %:", "1 o"]),
    ("TEMPORARY", &["1000"]),
    ("SCHEMA", &["t TEXT", "t TEXT weight NUMERIC"]),
    ("LOAD", &["*"]),
    ("FILTER", &["owner=%", "kind=series"]),
    ("from", &["-"]),
    ("to", &["+"]),
];

fn pick<'a>(rng: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[rng.usize(..choices.len())]
}

/// The commands that create an owner's keys: one of the group's type, a document and a series.
fn create_keys(owner: &str, group: CommandGroup, number: &str, len: usize) -> Vec<String> {
    let key = format!("{owner}:k");
    let mut lines: Vec<_> = (0..len)
        .map(|nth| match group {
            CommandGroup::HyperLogLog => format!("PFADD {key} {nth}"),
            CommandGroup::Hash => format!("HSET {key} field:{nth} v{number}"),
            CommandGroup::List => format!("RPUSH {key} v{number}"),
            CommandGroup::Set => format!("SADD {key} {nth} v{number}"),
            CommandGroup::SortedSet => format!("ZADD {key} {len} {nth} 1 v{number}"),
            CommandGroup::Geo => format!("GEOADD {key} 1 {nth} {nth} 1 1 v{number}"),
            CommandGroup::Stream => format!("XADD {key} 100-{nth} field:0 v{number}"),
            CommandGroup::Json => format!(r#"JSON.SET {key} $ {{"a":["v{number}"],"b":{number}}}"#),
            CommandGroup::Search => format!("FT.SUGADD {key} {nth}v{number} 1"),
            _ => format!("APPEND {key} v{number}"),
        })
        .collect();
    if let CommandGroup::Type(_) = group {
        lines = (DataType::of_group(group).expect("a type").samples.create)(&key, len);
        let elements = lines.last_mut().expect("a command");
        *elements = elements.replace("10000", number);
    }
    // The first count is cached in the value.
    lines.extend((group == CommandGroup::HyperLogLog).then(|| format!("PFCOUNT {key}")));
    lines.insert(0, format!("DEL {key} {owner}:series"));
    lines.push(format!("HSET {owner}:document t word,v{number} g v{number}"));
    lines.push(format!("TS.ADD {owner}:series 1 {number} LABELS owner {owner} kind series"));
    lines
}

/// Random strings would make no valid search.
fn draw_search(spec: &CommandSpec, generator: &CommandGenerator, rng: &mut Rng) -> ArgList {
    let mut args = words(&spec.name.replace('|', " "));
    for argument in arguments(spec, false) {
        let is_named = |name: &str| name == argument.name || Some(name) == argument.token;
        match SEARCH_SAMPLES.iter().find(|(name, _)| is_named(name)) {
            _ if argument.optional && rng.bool() => {}
            Some((_, values)) if argument.token != Some("FILTER") || !argument.optional => {
                args.extend(argument.token.map(Vec::from));
                args.extend(words(&pick(rng, values).replace('%', pick(rng, &OWNERS))));
            }
            _ if argument.optional && spec.syntax.len() > 100 && rng.u8(..4) > 0 => {}
            _ => generator.push_argument(rng, &argument, &mut args),
        }
    }
    args
}

fn draw_request(spec: &CommandSpec, generator: &CommandGenerator, rng: &mut Rng) -> ArgList {
    let is_search =
        spec.group == CommandGroup::Search || matches!(spec.route, CommandRoute::Search(_));
    let mut args =
        if is_search { draw_search(spec, generator, rng) } else { generator.command(rng).1 };
    let key =
        |rng: &mut Rng| format!("{}:k", OWNERS[rng.usize(..6).saturating_sub(2)]).into_bytes();
    for arg in &mut args {
        match arg[..] {
            [.., b':', b'0'] if !arg.starts_with(b"field:") => *arg = key(rng),
            [b'k', b'e', b'y', b':', ..] => *arg = b"other:*".to_vec(),
            _ => arg.truncate(100),
        }
    }
    // Misplaced keys and keywords may be parsed differently by the check and by the command.
    let keywords = spec.syntax.split(|letter: char| !letter.is_ascii_uppercase());
    let keywords: Vec<_> = keywords.filter(|word| !word.is_empty()).chain(["1", "2", ""]).collect();
    while args.len() > 1 && rng.u8(..4) == 0 {
        let at = rng.usize(1..args.len());
        match rng.u8(..4) {
            0 => args.insert(at + 1, key(rng)),
            1 => args.insert(at + 1, pick(rng, &keywords).into()),
            2 => args[at] = pick(rng, &keywords).into(),
            _ => drop(args.remove(at)),
        }
    }
    args
}

/// The request alone, in a transaction or in a script that declares no key, in some database.
fn draw_pipeline(request: ArgList, rng: &mut Rng) -> Vec<ArgList> {
    let select = words(&format!("SELECT {}", rng.u8(..12).saturating_sub(9)));
    match rng.u8(..4) {
        0 => vec![words("MULTI"), select, request, words("EXEC")],
        1 => vec![select, [words("EVAL return(redis.pcall(unpack(ARGV))) 0"), request].concat()],
        _ => vec![select, request],
    }
}

fn draw_user(spec: &CommandSpec, rng: &mut Rng) -> String {
    let by_name = format!("+{} +@connection +@transaction +eval", spec.name);
    let commands = pick(rng, &["+@all", "+@fast +@slow", &by_name]);
    let rules = format!("{} &* db=0,1 {commands} {DENIED}", pick(rng, &KEY_RULES));
    match rng.u8(..3) {
        // The keys of one selector must not combine with the commands of another.
        0 => format!("ACL SETUSER app reset on nopass ~* +ping ({rules})"),
        1 => format!("ACL SETUSER app reset on nopass {rules} (~* db=3 +@all {DENIED})"),
        _ => format!("ACL SETUSER app reset on nopass {rules}"),
    }
}

struct RightsNode {
    sim: SimNode,
    operator: SimClient,
}

impl RightsNode {
    fn new(seed: u64, rng: &mut Rng) -> Self {
        let config = Config { enable_debug_command: AllowedClients::Yes, ..Config::default() };
        let mut sim = SimNode::with_config(sim_params(seed, rng.usize(1..=SHARDS), false), config);
        sim.force_path(rng.choice(ExecutionPath::ALL).expect("a path"));
        sim.wall_clock = Some(sim.now().unix);
        Self { operator: sim.connect(0), sim }
    }

    /// Runs commands without restrictions.
    fn run(&mut self, lines: &[impl AsRef<str>]) -> Vec<RespValue> {
        let requests: Vec<_> = lines.iter().map(|line| words(line.as_ref())).collect();
        let replies = call(&mut self.sim, self.operator, &requests);
        for (line, reply) in lines.iter().zip(&replies) {
            assert!(!matches!(reply, RespValue::Error(_)), "{}: {}", line.as_ref(), text(reply));
        }
        replies
    }

    /// All that a new connection of the user receives. It may block, subscribe or mute its replies.
    fn run_as_user(&mut self, pipeline: &[ArgList]) -> String {
        let client = self.sim.connect(0);
        let requests = [&[words("AUTH app any")], pipeline, &[words("QUIT")]].concat();
        self.sim.deliver_in_turn(client, &encode_all(&requests));
        self.sim.run_until(300, |sim| sim.connection(client).closed);
        let received = String::from_utf8_lossy(&self.sim.connection(client).received).into_owned();
        self.sim.disconnect(client);
        received
    }

    fn create_data(&mut self, group: CommandGroup) {
        for (owner, number) in OWNERS.into_iter().zip(["10000", "10000", MARKER, MARKER]) {
            self.run(&create_keys(owner, group, number, 4));
            if group == CommandGroup::Search {
                self.run(&[format!("FT.CREATE {owner} PREFIX 1 {owner}: SCHEMA t TEXT g TAG")]);
            }
        }
        self.run(&["SELECT 2"]);
        self.run(&create_keys("own", group, MARKER, 4));
        self.run(&["SELECT 0", "ACL SETUSER default off"]);
    }

    fn unwritable_state(&mut self) -> Vec<RespValue> {
        let of_owner = |(db, owner)| {
            let digests = format!("DEBUG DIGEST-VALUE {owner}:k {owner}:document {owner}:series");
            [format!("SELECT {db}"), digests, format!("TTL {owner}:k")]
        };
        self.run(&[(2, "own"), (0, "ro"), (0, "other")].map(of_owner).concat())
    }

    /// The values that the user can read, and the documents of the indexes that it has created.
    fn readable_state(&mut self) -> String {
        let RespValue::Array(indexes) = self.run(&["FT._LIST"]).remove(0) else { panic!("a list") };
        let created = indexes.iter().map(text).filter(|name| name.starts_with("new-"));
        let mut lines: Vec<_> = created.map(|name| format!("FT.SEARCH {name} *")).collect();
        lines.extend(["SELECT 1", "DUMP own:k", "SELECT 0", "DUMP own:k"].map(str::to_owned));
        self.run(&lines).iter().map(super::compare::show).collect()
    }
}

/// Returns how many requests were denied and how many have succeeded, or the violation.
fn run_seed(spec: &'static CommandSpec, seed: u64) -> Result<[usize; 2], String> {
    let mut rng = Rng::with_seed(seed);
    let mut node = RightsNode::new(seed, &mut rng);
    let group = match spec.group {
        CommandGroup::Generic => rng.choice(value_groups()).expect("a group"),
        group => group,
    };
    node.create_data(group);
    node.run(&[draw_user(spec, &mut rng)]);
    let generator = CommandGenerator::new(iter::once(spec), 1, node.sim.now().unix.0);
    let is_read = spec.flags.contains(CommandFlags::READONLY);
    let (before, mut reads, mut counts) = (node.unwritable_state(), Vec::new(), [0; 2]);
    for _ in 0..REQUESTS_PER_SEED {
        let request = draw_request(spec, &generator, &mut rng);
        let line = request.join(&b' ').escape_ascii().to_string();
        let pipeline = draw_pipeline(request, &mut rng);
        let replies = node.run_as_user(&pipeline);
        counts[0] += usize::from(replies.contains("-NOPERM"));
        counts[1] += usize::from(!replies.contains("\n-"));
        if replies.contains(MARKER) || node.readable_state().contains(MARKER) {
            return Err(format!("{line} exposes a value: {replies:?}"));
        }
        if node.unwritable_state() != before {
            return Err(format!("{line} changes a value: {replies:?}"));
        }
        if is_read && line.contains("other") && !spec.tips.iter().any(|tip| tip.contains("nondet"))
        {
            reads.push((line, pipeline, replies));
        }
    }
    node.run(&create_keys("other", group, "20000", 7));
    match reads.iter().find(|(_, pipeline, replies)| node.run_as_user(pipeline) != *replies) {
        Some((line, _, replies)) => Err(format!("{line} depends on a foreign value: {replies:?}")),
        None => Ok(counts),
    }
}

#[test]
fn no_command_reads_or_changes_foreign_values() {
    // With all seeds, each row of the table has one.
    let specs: Vec<_> = table::all_rows().map(|row| row.spec).collect();
    let (rows, mut totals, mut failures) = (specs.len() as u64, [0; 3], Vec::new());
    for seed in first_seeds(rows, 0..10 * rows) {
        match run_seed(specs[(seed % rows) as usize], seed) {
            Ok([denied, served]) => {
                totals = [totals[0] + denied, totals[1] + served, totals[2] + REQUESTS_PER_SEED];
            }
            Err(failure) => failures.push(format!("EAGLE_SEED={seed}: {failure}")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let [denied, served, all] = totals;
    let is_varied = denied.min(served) > all / 10;
    assert!(is_varied || !eagle_tests::runs_all_seeds(), "denied, served and all: {totals:?}");
}
