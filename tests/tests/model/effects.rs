//! Tests that replaying the effects of random commands on another shard yields the same values,
//! expiries and consumer group state.

use eagle_resp::{Decoder, Limits, OwnedArgs, Protocol, Reply, Requests, Value};
use eagle_shard::{
    Budget,
    call::{Call, DbId, UnixMs},
    command::{
        self,
        effect::{Commands, Done},
        lookup::Lookup,
        refusal::{self, Named},
    },
    keyspace::change::{Changes, Class, Loss},
    shard::{Manner, Shard, ShardConfig},
    spec::{Flags, Run, Spec},
};
use eagle_tests::{grammar::Grammar, seeds};

const BEGIN: UnixMs = UnixMs(1_700_000_000_000);
const DATABASES: u16 = 3;

/// A shard that executes requests.
struct Server {
    shard: Shard,
    lookup: Lookup,
    manner: Manner,
    now: UnixMs,
}

impl Server {
    fn new(seed: u64, in_place: bool) -> Self {
        let config = ShardConfig { seed, in_place, ..ShardConfig::default() };
        let shard = Shard::new(config).expect("memory for a shard");
        Self { shard, lookup: Lookup::new(command::rows()), manner: Manner::default(), now: BEGIN }
    }

    /// Executes a command and returns its spec and reply. `None` if it is unknown or has the wrong
    /// arity.
    fn execute(&mut self, db: DbId, words: &[&[u8]]) -> Option<(&'static Spec, Vec<u8>)> {
        let args: OwnedArgs = words.iter().copied().collect();
        let args = args.as_args();
        let Named::Row(spec) = refusal::find(&self.lookup, args) else { return None };
        refusal::check_arity(spec, args).ok()?;
        let mut out = Vec::new();
        let reply = Reply::new(&mut out, Protocol::Resp2);
        let mut call = Call { spec, args, db, now: self.now, first: None, reply };
        self.shard.execute_as(&mut call, self.manner);
        Some((spec, out))
    }

    fn ask(&mut self, db: DbId, line: &str, key: &[u8]) -> Value {
        let words: Vec<&[u8]> =
            line.split(' ').map(|word| if word == "KEY" { key } else { word.as_bytes() }).collect();
        let (_, reply) = self.execute(db, &words).expect("a command");
        Value::parse(&reply).expect("well-formed").expect("whole").0
    }

    /// Dumps all visible state, except what depends on randomness or the clock.
    fn shown(&mut self) -> Vec<String> {
        let mut all = Vec::new();
        for db in (0..DATABASES).map(DbId) {
            let Value::Array(mut keys) = self.ask(db, "KEYS *", b"") else { panic!("keys") };
            keys.sort_by_key(|key| format!("{key:?}"));
            for key in keys {
                let Value::Bulk(key) = key else { panic!("a key") };
                let found =
                    self.shard.find(db, self.shard.key(&key), self.now).expect("it was listed");
                let digest = self.shard.value_digest(found);
                let mut line = format!("{} {} {digest}", db.0, key.escape_ascii());
                line += &format!(" {:?}", self.ask(db, "PEXPIRETIME KEY", &key));
                match self.ask(db, "TYPE KEY", &key) {
                    Value::Simple(kind) if kind == b"stream" => {
                        self.show_stream(db, &key, &mut line);
                    }
                    Value::Simple(kind) if kind == b"hash" => self.show_fields(db, &key, &mut line),
                    _ => {}
                }
                all.push(line);
            }
        }
        all
    }

    fn show_stream(&mut self, db: DbId, key: &[u8], line: &mut String) {
        let groups = self.ask(db, "XINFO GROUPS KEY", key);
        let Value::Array(each) = &groups else { panic!("groups") };
        for group in each {
            let Value::Array(facts) = group else { panic!("facts") };
            let Value::Bulk(name) = &facts[1] else { panic!("a name") };
            let name = String::from_utf8(name.clone()).expect("a letter");
            *line += &format!(" {:?}", self.ask(db, &format!("XPENDING KEY {name} - + 1000"), key));
        }
        *line += &format!(" {groups:?}");
    }

    fn show_fields(&mut self, db: DbId, key: &[u8], line: &mut String) {
        let Value::Array(mut fields) = self.ask(db, "HKEYS KEY", key) else { panic!("fields") };
        fields.sort_by_key(|field| format!("{field:?}"));
        for field in fields {
            let Value::Bulk(field) = field else { panic!("a field") };
            let (_, time) = self
                .execute(db, &[b"HPEXPIRETIME", key, b"FIELDS", b"1", &field])
                .expect("a command");
            *line += &format!(" {}", time.escape_ascii());
        }
    }
}

/// A primary shard and a replica shard that replays its effects.
struct Pair {
    primary: Server,
    replica: Server,
    /// A log of commands and effects, for failure messages.
    told: Vec<String>,
}

impl Pair {
    fn new(seed: u64) -> Self {
        let mut primary = Server::new(seed, seed.is_multiple_of(2));
        primary.shard.select_changes(Class::CHANGE | Class::WITHIN | Class::FIELD);
        let mut replica = Server::new(seed + 1, seed.is_multiple_of(3));
        // Only the primary expires keys.
        replica.manner = Manner { replays: true, ..Manner::default() };
        (replica.shard.sweeps, replica.shard.evicts) = (false, false);
        Self { primary, replica, told: Vec::new() }
    }

    /// Replays the primary's pending changes on the replica.
    fn tell(&mut self, db: DbId, done: Option<Done<'_>>) {
        let lose = |loss: Loss<'_>| {
            let mut lost = Commands::default();
            lost.lose(&loss);
            (loss.db, lost)
        };
        let lost: Vec<_> = self.primary.shard.changes().losses().map(lose).collect();
        lost.iter().for_each(|(db, lost)| self.replay(*db, lost));
        let mut commands = Commands::default();
        if let Some(done) = done
            && self.primary.shard.changes().changed().next().is_some()
        {
            self.primary.shard.effect(&done, &mut commands);
        }
        self.primary.shard.take_changes(&mut Changes::default());
        self.replay(db, &commands);
    }

    fn replay(&mut self, db: DbId, commands: &Commands) {
        let limits = Limits { authenticated: true, ..Limits::default() };
        let decode = |mut bytes: Vec<u8>| {
            let mut requests = Requests::new();
            let decoded = Decoder::new().decode(&mut bytes, 0, &limits, usize::MAX, &mut requests);
            assert!(decoded.error.is_none());
            (bytes, requests)
        };
        assert_eq!(decode(commands.bytes.clone()).1.len(), commands.count as usize);
        let (bytes, requests) = decode([&commands.bytes[..], &commands.newer].concat());
        for at in 0..requests.len() {
            let words: Vec<&[u8]> = requests.args(at, &bytes).iter().collect();
            let text = format!(
                "{} {}",
                db.0,
                words.iter().map(|word| shorten(word)).collect::<Vec<_>>().join(" ")
            );
            let (_, reply) =
                self.replica.execute(db, &words).unwrap_or_else(|| panic!("{text}: no command"));
            assert!(reply[0] != b'-', "{text}: {}", reply.escape_ascii());
            self.told.push(text);
        }
    }
}

fn shorten(word: &[u8]) -> String {
    word.iter().take(60).copied().collect::<Vec<u8>>().escape_ascii().to_string()
}

/// The write commands that a shard executes on its own.
fn rows() -> impl Iterator<Item = &'static Spec> {
    command::rows()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| matches!(row.run, Run::Shard(_)) && !row.flags.contains(Flags::ADMIN))
        .filter(|row| {
            row.writes() && !["flushall", "flushdb"].contains(&row.name) || row.name == "pfcount"
        })
}

#[test]
fn a_shard_that_does_the_effects_has_the_same_data() {
    // Covers all write commands and both kinds of log, while keys and fields expire.
    let (mut keys, mut pairs) = (0, 0);
    for seed in seeds(0..10) {
        pairs += 1;
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut pair = Pair::new(seed);
        for round in 0..8 {
            let grammar = Grammar::new(rows(), 12, pair.primary.now.0);
            for _ in 0..400 {
                let (_, words) = grammar.command(&mut rng);
                let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
                let db = DbId(rng.u16(0..DATABASES));
                let text = words.iter().map(|word| shorten(word)).collect::<Vec<_>>().join(" ");
                pair.told.push(format!("EAGLE_SEED={seed} ({}) {text}", db.0));
                if let Some((spec, reply)) = pair.primary.execute(db, &words) {
                    let args: OwnedArgs = words.iter().copied().collect();
                    pair.tell(db, Some(Done { spec, args: args.as_args(), db, reply: &reply }));
                }
                let passes = if rng.u8(0..50) == 0 { rng.u64(0..3_000_000) } else { 1 };
                pair.primary.now.0 += passes;
                pair.replica.now = pair.primary.now;
                if rng.u8(0..8) == 0 {
                    let budget = Budget { records: rng.usize(0..300), is_idle: rng.bool() };
                    pair.primary.shard.background(pair.primary.now, budget);
                    pair.tell(db, None);
                    pair.replica.shard.background(pair.replica.now, budget);
                }
            }
            let (ours, theirs) = (pair.primary.shown(), pair.replica.shown());
            // Reading keys can expire them.
            pair.tell(DbId(0), None);
            let last = pair.told.len().saturating_sub(2000);
            for (ours, theirs) in ours.iter().zip(&theirs) {
                let key = ours.split(' ').nth(1).unwrap_or_default();
                let told: Vec<&String> =
                    pair.told[last..].iter().filter(|line| line.contains(key)).collect();
                assert_eq!(ours, theirs, "round {round}, seed {seed}: {told:#?}");
            }
            assert_eq!(ours.len(), theirs.len(), "round {round}, seed {seed}");
            keys += ours.len();
        }
    }
    assert!(keys > 100 * pairs, "{keys} keys were compared");
}
