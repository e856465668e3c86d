//! The fixture of the pairwise tests: a node with its clients, and an optional replica.

use std::{collections::VecDeque, sync::atomic::Ordering};

use eagle_node::{
    config::{Config, EvictionPolicy},
    origin::ConnId,
};
use eagle_resp::Value;
use eagle_shard::{call::DbId, command, command::lookup::Lookup, spec::Group};
use eagle_tests::{
    serial::{self, Deed, Shown, Verdict},
    sim::{
        Plan, Sim,
        link::{Link, for_each_key},
    },
    watchdog::Watchdog,
    wire::encode,
};
use fastrand::Rng;

use super::{
    features::{Feature, Mix},
    operations::{MARK, Maker, Operation},
    strangers::Stranger,
};

/// The number of operations per run.
const OPERATIONS: usize = 70;
/// The turns within which every non-blocking request must get a reply.
const TURNS_MAX: u64 = 10_000;
/// The same while a script is busy, which makes each turn slow.
const BUSY_TURNS_MAX: u64 = 2_000;
/// The value of `maxmemory`, if it is set.
const MEMORY_MAX: u64 = 256 << 10;
/// The step limit of the search for a serial order.
const SEARCH_MAX: usize = 3_000;

/// The schema of the index.
const ATTRIBUTES: &str = "SCHEMA field:1 TAG field:2 TEXT field:3 TAG";

/// A client and its pending operations.
struct Client {
    number: usize,
    node: usize,
    at: (usize, ConnId),
    /// Its client ID, for `CLIENT UNBLOCK`.
    id: u64,
    /// Each with the turn in which it was sent.
    doing: VecDeque<(u64, Operation)>,
    /// The number of reply bytes already examined.
    seen: usize,
}

/// What a run was able to verify.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Whether a serial order was found.
    pub(super) is_ordered: bool,
    /// The number of keys compared with the replica.
    pub(super) keys: usize,
}

/// The nodes and their clients.
pub(super) struct World<'w> {
    mix: Mix,
    rng: Rng,
    /// The first node is under test, and the second is its replica.
    nodes: Vec<Sim>,
    link: Option<Link>,
    /// A client of each node that always gets a reply.
    operators: Vec<(usize, ConnId)>,
    clients: Vec<Client>,
    strangers: Vec<Stranger>,
    maker: Maker,
    history: Vec<Deed>,
    watchdog: &'w Watchdog,
}

fn plan(seed: u64, has_pool: bool, rng: &mut Rng) -> Plan {
    Plan {
        seed,
        cores: [1, 2, 5][rng.usize(..3)],
        credit: if rng.bool() { 2 } else { rng.u32(2..=64) },
        ring: if rng.bool() { 1 } else { 16 },
        commits: has_pool,
        delay_max: rng.u64(0..=10),
    }
}

/// The client ID of a connection, for `CLIENT UNBLOCK`.
pub(super) fn id_of(node: &Sim, at: (usize, ConnId)) -> u64 {
    let mut sessions = node.cores[at.0].sessions();
    sessions.find(|session| session.conn == at.1).expect("just connected").id
}

/// Formats a request for the log.
fn show(request: &[Vec<u8>]) -> String {
    let word = |word: &Vec<u8>| {
        let text = word[..word.len().min(300)].escape_ascii().to_string();
        if text.is_empty() || text.contains(' ') { format!("\"{text}\"") } else { text }
    };
    request.iter().map(word).collect::<Vec<_>>().join(" ")
}

/// Formats a reply for the log.
fn text(reply: &Value) -> String {
    match reply {
        Value::Simple(text) | Value::Bulk(text) => text.escape_ascii().to_string(),
        Value::Error(line) => format!("-{}", line.escape_ascii()),
        Value::Integer(number) => number.to_string(),
        Value::Null => "nil".to_owned(),
        Value::Array(values) => {
            format!("[{}]", values.iter().map(text).collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}

impl<'w> World<'w> {
    /// Creates the nodes for a seed.
    pub(super) fn new(seed: u64, mix: Mix, watchdog: &'w Watchdog) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x9A125);
        let policies =
            [EvictionPolicy::NoEviction, EvictionPolicy::AllKeysRandom, EvictionPolicy::AllKeysLru];
        let config = Config {
            script_undeclared_keys: rng.bool(),
            busy_reply_threshold_ms: if mix.has(Feature::Busy) { 100 } else { 5000 },
            maxmemory: if mix.has(Feature::Limit) { MEMORY_MAX } else { 0 },
            maxmemory_policy: policies[rng.usize(..3)],
            ..Config::default()
        };
        let mut nodes =
            vec![Sim::with_config(plan(seed, mix.has(Feature::Pool), &mut rng), config)];
        if [Feature::Replica, Feature::Joins, Feature::Follows].iter().any(|one| mix.has(*one)) {
            let plan = plan(seed + 1, rng.bool(), &mut rng);
            nodes.push(Sim::with_config(plan, Config::default()));
        }
        nodes.iter_mut().for_each(|node| node.process.writes_files = true);
        let is_serial = ![Feature::Expires, Feature::Limit, Feature::Ahead, Feature::Search]
            .iter()
            .any(|feature| mix.has(*feature));
        let maker = Maker::new(mix, is_serial, nodes[0].now().unix.0, &mut rng);
        let operators = nodes.iter_mut().map(|node| node.connect(0)).collect();
        let (clients, strangers, history) = (Vec::new(), Vec::new(), Vec::new());
        Self {
            mix,
            rng,
            nodes,
            link: None,
            operators,
            clients,
            strangers,
            maker,
            history,
            watchdog,
        }
    }

    /// Runs the workload and checks the results.
    pub(super) fn run(mut self) -> Result<Outcome, String> {
        if self.mix.has(Feature::Search) {
            self.ask(0, &format!("FT.CREATE seen {ATTRIBUTES}"))?;
        }
        if self.mix.has(Feature::Replica) {
            self.follow()?;
            while !self.link.as_ref().is_some_and(Link::has_copy) {
                self.step()?;
            }
        }
        for node in 0..self.nodes.len() {
            for _ in 0..if node == 0 { 4 } else { 2 } {
                let number = self.clients.len();
                let client = self.connect(node, number);
                self.clients.push(client);
            }
        }
        if self.mix.has(Feature::Own) {
            let cores = self.nodes[0].cores.len();
            self.strangers = (0..2).map(|_| Stranger::new(self.rng.usize(..cores))).collect();
        }
        let (joins, busy) = (self.rng.usize(..OPERATIONS), self.rng.usize(..OPERATIONS));
        for operation in 0..OPERATIONS {
            if operation == joins && self.nodes.len() > 1 && self.link.is_none() {
                self.follow()?;
            }
            if operation == busy && self.mix.has(Feature::Busy) {
                self.be_busy()?;
            }
            self.meddle()?;
            let most = if self.mix.has(Feature::Ahead) { 4 } else { 1 };
            let idle: Vec<usize> = (0..self.clients.len())
                .filter(|client| self.clients[*client].doing.len() < most)
                .collect();
            if !idle.is_empty() {
                let client = idle[self.rng.usize(..idle.len())];
                let operation = self.maker.operation(&mut self.rng, self.clients[client].number);
                self.send(client, operation);
            }
            for _ in 0..self.rng.usize(..30) {
                self.step()?;
            }
        }
        self.calm()?;
        self.look()
    }

    /// Connects a client.
    fn connect(&mut self, node: usize, number: usize) -> Client {
        let core = self.rng.usize(..self.nodes[node].cores.len());
        let at = self.nodes[node].connect(core);
        let id = id_of(&self.nodes[node], at);
        Client { number, node, at, id, doing: VecDeque::new(), seen: 0 }
    }

    /// Makes the second node a replica of the first.
    fn follow(&mut self) -> Result<(), String> {
        self.ask(1, "REPLICAOF 10.0.0.1 6379")?;
        self.link = Some(Link::new(&self.nodes[0]));
        Ok(())
    }

    /// Injects random events between the clients' operations.
    fn meddle(&mut self) -> Result<(), String> {
        let chance = self.rng.u8(..100);
        match chance {
            0..5 if self.mix.has(Feature::Pauses) => {
                let ms = self.rng.u32(1..300);
                let what = ["ALL", "WRITE"][self.rng.usize(..2)];
                self.ask(0, &format!("CLIENT PAUSE {ms} {what}"))?;
            }
            5..10 if self.mix.has(Feature::Saves) => {
                self.ask(0, "BGSAVE")?;
            }
            10..18 if self.mix.has(Feature::Leaves) => {
                let client = self.rng.usize(..self.clients.len());
                self.leave(client);
            }
            _ => {}
        }
        for stranger in &mut self.strangers {
            stranger.act(&mut self.nodes[0], &mut self.rng, self.mix, self.watchdog);
        }
        Ok(())
    }

    fn send(&mut self, client: usize, operation: Operation) {
        let Client { number, node, at, .. } = self.clients[client];
        let turn = self.nodes[node].turn;
        let mut shown: Vec<String> =
            operation.requests.iter().map(|request| show(request)).collect();
        shown.dedup();
        let place = format!("{turn}: client {number} (node {node}, core {})", at.0);
        self.watchdog.note(format!("{place}: {}", shown.join(" | ")));
        for request in &operation.requests {
            let words: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
            self.nodes[node].send(at, &encode(&words));
        }
        self.clients[client].doing.push_back((turn, operation));
    }

    /// Drops a client's connection and reconnects.
    fn leave(&mut self, client: usize) {
        let Client { node, at, number, .. } = self.clients[client];
        self.watchdog.note(format!("{}: client {number} disconnects", self.nodes[node].turn));
        self.nodes[node].vanish(at);
        self.lose(client);
        self.clients[client] = self.connect(node, number);
    }

    /// Records a client's pending operations as having an unknown outcome.
    fn lose(&mut self, client: usize) {
        let Client { node, ref mut doing, .. } = self.clients[client];
        for (sent, operation) in std::mem::take(doing).into_iter().filter(|_| node == 0) {
            let commands = operation.commands;
            self.history.push(Deed { commands, sent, ended: u64::MAX, replies: None });
        }
    }

    /// Runs one turn of each node.
    fn step(&mut self) -> Result<(), String> {
        self.watchdog.step();
        self.nodes.iter_mut().for_each(Sim::step);
        if let (Some(link), [primary, replica]) = (&mut self.link, &mut self.nodes[..]) {
            link.tend(primary, replica)?;
        } else {
            self.nodes[0].told.clear();
        }
        (0..self.clients.len()).try_for_each(|client| self.hear(client))
    }

    /// Consumes and checks the replies that a client has received.
    fn hear(&mut self, client: usize) -> Result<(), String> {
        let Client { node, at, number, ref mut doing, ref mut seen, .. } = self.clients[client];
        let connection = self.nodes[node].connection(at);
        let mut bytes = &connection.received[..];
        if bytes.len() == *seen {
            if connection.closed {
                self.leave(client);
            }
            return Ok(());
        }
        *seen = bytes.len();
        let mut replies = Vec::new();
        while let Some((reply, len)) = Value::parse(bytes).expect("well-formed") {
            replies.push(reply);
            bytes = &bytes[len..];
        }
        let due = |doing: &VecDeque<(u64, Operation)>| {
            doing.front().map(|(_, operation)| operation.replies())
        };
        let mut rest = &replies[..];
        let mut done = 0;
        while let Some(count) = due(doing).filter(|count| *count <= rest.len()) {
            let (own, others) = rest.split_at(count);
            for _ in 0..count {
                let whole = eagle_resp::value::skip(&connection.received[done..]);
                done += whole.expect("well-formed").expect("parsed before");
            }
            let (sent, operation) = doing.pop_front().expect("just seen");
            let ended = self.nodes[node].turn;
            let told: String = own.last().map(text).unwrap_or_default().chars().take(400).collect();
            self.watchdog.note(format!("{ended}:   client {number} reads {told}"));
            let results = operation.results(own.to_vec());
            if let Some(Ok(results)) = &results
                && let Some(complaint) = operation.complaint(number, results)
            {
                return Err(complaint);
            }
            if node == 0 {
                let (commands, replies) = (operation.commands, results);
                self.history.push(Deed { commands, sent, ended, replies });
            }
            rest = others;
        }
        if doing.is_empty() && done < connection.received.len() {
            let odd = connection.received[done..].escape_ascii();
            return Err(format!("client {number} reads an unexpected reply: {odd}"));
        }
        if done > 0 {
            let rest = connection.received[done..].to_vec();
            *seen = 0;
            self.nodes[node].set_received(at, rest);
        }
        Ok(())
    }

    /// Steps until `done` holds, for at most `turns` turns. Returns whether it holds.
    fn run_until(
        &mut self,
        turns: u64,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Result<bool, String> {
        for _ in 0..turns {
            if done(self) {
                return Ok(true);
            }
            self.step()?;
        }
        Ok(done(self))
    }

    /// Sends an operator command that must always get a reply, and returns the reply.
    fn ask(&mut self, node: usize, request: &str) -> Result<String, String> {
        if self.nodes[node].connection(self.operators[node]).closed {
            self.operators[node] = self.nodes[node].connect(0);
        }
        let at = self.operators[node];
        self.nodes[node].forget_received(at);
        self.watchdog.note(format!("{}: node {node}: {request}", self.nodes[node].turn));
        let words: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        self.nodes[node].send(at, &encode(&words));
        let is_answered = |world: &Self| {
            let connection = world.nodes[node].connection(at);
            connection.closed || Value::parse(&connection.received).expect("well-formed").is_some()
        };
        if !self.run_until(TURNS_MAX, is_answered)? {
            return Err(format!("{request} has no reply"));
        }
        let told = self.nodes[node].connection(at).received.escape_ascii().to_string();
        self.watchdog.note(format!("{}:   node {node} replies {told}", self.nodes[node].turn));
        Ok(told)
    }

    /// Checks that the index is up to date, by comparing it with a freshly built one.
    fn compare_indexes(&mut self) -> Result<(), String> {
        // A flush drops the index.
        if !self.ask(0, "FT._LIST")?.contains("seen") {
            return Ok(());
        }
        let create = format!("FT.CREATE anew {ATTRIBUTES}");
        if self.ask(0, &create)?.starts_with("-OOM") {
            self.ask(0, "CONFIG SET maxmemory 0")?;
            self.ask(0, &create)?;
            self.ask(0, &format!("CONFIG SET maxmemory {MEMORY_MAX}"))?;
        }
        for question in [
            "FT.AGGREGATE INDEX * LOAD 1 @__key SORTBY 1 @__key LIMIT 0 1000",
            "FT.AGGREGATE INDEX *1* LOAD 1 @__key SORTBY 1 @__key LIMIT 0 1000",
            "FT.TAGVALS INDEX field:1",
            "FT.TAGVALS INDEX field:3",
        ] {
            // Near the memory limit, keys may be evicted between two queries.
            for is_last in [false, false, false, true] {
                let seen = self.ask(0, &question.replace("INDEX", "seen"))?;
                let anew = self.ask(0, &question.replace("INDEX", "anew"))?;
                if seen == anew {
                    break;
                } else if is_last {
                    return Err(format!("{question}: {seen}, but after a rebuild {anew}"));
                }
            }
        }
        Ok(())
    }

    /// Runs an endless script, and checks that other clients still get replies.
    fn be_busy(&mut self) -> Result<(), String> {
        let core = self.rng.usize(..self.nodes[0].cores.len());
        let at = self.nodes[0].connect(core);
        let keys = self.rng.usize(..2);
        let mut script = vec![b"EVAL".to_vec(), b"while true do end".to_vec()];
        script.push(keys.to_string().into_bytes());
        script.extend((0..keys).map(|_| b"key:0".to_vec()));
        self.watchdog.note(format!("{}: core {core}: {}", self.nodes[0].turn, show(&script)));
        self.nodes[0].send(at, &encode(&script.iter().map(Vec::as_slice).collect::<Vec<_>>()));
        let is_busy = |world: &Self| {
            let counts = &world.nodes[0].cores[0].shared().busy_scripts;
            counts.iter().any(|count| count.load(Ordering::Relaxed) > 0)
        };
        // An earlier command may be blocked by a pause.
        let has_begun = self.run_until(5_000, is_busy)?;
        let mut asked = Vec::new();
        for client in 0..self.clients.len() {
            if has_begun && self.clients[client].node == 0 && self.clients[client].doing.is_empty()
            {
                let operation = loop {
                    let operation =
                        self.maker.operation(&mut self.rng, self.clients[client].number);
                    if asked.is_empty() {
                        break Operation::short_wait();
                    } else if !operation.may_wait() {
                        break operation;
                    }
                };
                self.send(client, operation);
                asked.push(client);
            }
        }
        if has_begun {
            let are_answered =
                |world: &Self| asked.iter().all(|client| world.clients[*client].doing.is_empty());
            if !self.run_until(BUSY_TURNS_MAX, are_answered)? {
                return Err(format!("while a script is busy, {}", self.unanswered()));
            }
            self.ask(0, "BGSAVE")?;
        }
        for _ in 0..100 {
            self.ask(0, "SCRIPT KILL")?;
            let is_over = |world: &Self| {
                let connection = world.nodes[0].connection(at);
                connection.closed || !connection.received.is_empty()
            };
            if self.run_until(200, is_over)? {
                return Ok(());
            }
        }
        Err("a busy script cannot be killed".to_owned())
    }

    /// Describes the requests without a reply.
    fn unanswered(&self) -> String {
        let waits = self.clients.iter().filter(|client| !client.doing.is_empty());
        let shown = waits.map(|client| {
            let (sent, operation) = &client.doing[0];
            let requests: Vec<_> = operation.requests.iter().map(|request| show(request)).collect();
            format!("client {} since {sent}: {}", client.number, requests.join(" | "))
        });
        format!("there is no reply: {}", shown.collect::<Vec<_>>().join("; "))
    }

    /// Stops the workload and waits for all replies.
    fn calm(&mut self) -> Result<(), String> {
        for node in 0..self.nodes.len() {
            self.ask(node, "CLIENT UNPAUSE")?;
        }
        let ends = |client: &Client| client.doing.iter().all(|(_, operation)| operation.may_wait());
        let rest = |world: &Self| world.clients.iter().all(ends);
        if !self.run_until(TURNS_MAX, rest)? && !self.mix.has(Feature::Ahead) {
            return Err(self.unanswered());
        }
        self.run_until(300, |_| false)?;
        self.find_forgotten()?;
        // A pipelining client may block several times.
        for _ in 0..10 {
            for client in 0..self.clients.len() {
                let Client { node, id, ref doing, .. } = self.clients[client];
                if !doing.is_empty() {
                    self.ask(node, &format!("CLIENT UNBLOCK {id}"))?;
                }
            }
            let are_answered =
                |world: &Self| world.clients.iter().all(|client| client.doing.is_empty());
            if self.run_until(TURNS_MAX / 10, are_answered)? {
                break;
            }
        }
        if self.clients.iter().any(|client| !client.doing.is_empty()) {
            return Err(self.unanswered());
        }
        for at in 0..self.strangers.len() {
            let is_quiet = |world: &Self| world.strangers[at].is_quiet(&world.nodes[0]);
            for _ in 0..20 {
                if self.run_until(TURNS_MAX / 20, is_quiet)? {
                    break;
                }
                // Its own command may have blocked it.
                self.ask(0, &format!("CLIENT UNBLOCK {}", self.strangers[at].id))?;
            }
            if !is_quiet(self) {
                return Err(format!("{} has no reply", self.strangers[at].shown()));
            }
        }
        Ok(())
    }

    /// Checks that no client is blocked on a key that is ready.
    fn find_forgotten(&self) -> Result<(), String> {
        for client in self.clients.iter().filter(|client| client.node == 0) {
            let Some((_, operation)) = client.doing.front() else { continue };
            let command = &operation.commands[0];
            let (wanted, keys) = match command.spec.group {
                Group::List => ("list", &command.words),
                Group::SortedSet => ("zset", &command.words),
                _ => continue,
            };
            let args: eagle_resp::OwnedArgs = keys.iter().map(Vec::as_slice).collect();
            let places = command.spec.key_indices(args.as_args());
            // Their second key is the destination.
            let passes = ["blmove", "brpoplpush"].contains(&command.spec.name);
            let most = if passes { 1 } else { usize::MAX };
            for key in places.take(most).map(|at| keys[at].clone()) {
                let now = self.nodes[0].now().unix;
                for core in &self.nodes[0].cores {
                    let shard = core.shard();
                    if shard.type_of(DbId(0), shard.key(&key), now) == Some(wanted) {
                        return Err(format!(
                            "client {} waits for {}, which is there: {}",
                            client.number,
                            key.escape_ascii(),
                            show(&command.words)
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Verifies the data after all writes have stopped.
    fn look(mut self) -> Result<Outcome, String> {
        let mut outcome = Outcome::default();
        if self.mix.has(Feature::Expires) {
            self.run_until(600, |_| false)?;
        }
        for core in self.nodes.iter().flat_map(|node| &node.cores) {
            core.shard().check().map_err(|why| format!("a shard is inconsistent: {why:?}"))?;
        }
        if self.mix.has(Feature::Search) {
            self.compare_indexes()?;
        }
        let ours = everything(&mut self.nodes[0]);
        if let Some((db, key, ..)) =
            ours.iter().find(|(_, key, ..)| key.starts_with(MARK.as_bytes()))
        {
            return Err(format!("{} is left in database {db}", key.escape_ascii()));
        }
        if self.link.is_some() {
            let is_level = |world: &Self| {
                world.link.as_ref().is_some_and(|link| link.is_level(&world.nodes[0]))
            };
            if !self.run_until(TURNS_MAX * 3, is_level)? {
                let link = self.link.as_ref().expect("just seen");
                return Err(format!("the replica does not catch up: {link:?}"));
            }
            self.run_until(100, |_| false)?;
            let (ours, theirs) = (everything(&mut self.nodes[0]), everything(&mut self.nodes[1]));
            let show = |(db, key, digest, expires): &Shown| {
                format!("{db} {} {} {expires}", key.escape_ascii(), &digest[..8])
            };
            let only = |these: &[Shown], those: &[Shown]| {
                these.iter().filter(|one| !those.contains(one)).map(show).collect::<Vec<_>>()
            };
            if ours != theirs {
                return Err(format!(
                    "primary and replica differ: {:?}, {:?}",
                    only(&ours, &theirs),
                    only(&theirs, &ours)
                ));
            }
            outcome.keys = ours.len();
        }
        for file in self.nodes.iter().flat_map(|node| &node.process.files) {
            let mut seen = None;
            for_each_key(&file.bytes, |words| {
                if let Some(key) = words.get(1).filter(|key| key.starts_with(MARK.as_bytes())) {
                    seen = Some(key.to_vec());
                }
            })?;
            if let Some(key) = seen {
                return Err(format!("a snapshot has {}", key.escape_ascii()));
            }
        }
        if self.maker.is_serial {
            let now = self.nodes[0].now().unix;
            match serial::search(&self.history, &ours, now, SEARCH_MAX) {
                Verdict::Ordered => outcome.is_ordered = true,
                Verdict::Open => {}
                Verdict::Disordered(why) => {
                    return Err(format!("no order explains all replies: {}", why.join("; ")));
                }
            }
        }
        Ok(outcome)
    }
}

/// The digests of all keys of a node.
fn everything(node: &mut Sim) -> Vec<Shown> {
    let (now, lookup, mut all) = (node.now().unix, Lookup::new(command::rows()), Vec::new());
    for core in &mut node.cores {
        let shard = core.shard_mut();
        for db in (0..shard.databases_used()).map(DbId) {
            if shard.len(db) > 0 {
                all.extend(serial::shown(shard, db, now, &lookup));
            }
        }
    }
    all.sort();
    all
}
