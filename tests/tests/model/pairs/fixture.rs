//! The fixture of the pairwise tests: a node with its clients, and an optional replica.

use std::{collections::VecDeque, sync::atomic::Ordering};

use eagle_node::{
    config::{Config, EvictionPolicy},
    origin::ConnId,
};
use eagle_resp::RespValue;
use eagle_shard::{call::DbId, command, command::lookup::SpecLookup, spec::CommandGroup};
use eagle_tests::{
    raw_client::encode,
    serial::{self, ClientOp, KeyDigest, SearchResult},
    sim::{
        SimNode, SimParams,
        link::{SimReplication, for_each_key},
    },
    watchdog::TestWatchdog,
};
use fastrand::Rng;

use super::{
    admin_clients::AdminClient,
    features::{FeatureSet, NodeFeature},
    operations::{MARKER_PREFIX, OpGenerator, RandomOp},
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
struct WorkloadClient {
    number: usize,
    node: usize,
    at: (usize, ConnId),
    /// Its client ID, for `CLIENT UNBLOCK`.
    id: u64,
    /// Each with the turn in which it was sent.
    pending: VecDeque<(u64, RandomOp)>,
    /// The number of reply bytes already examined.
    seen: usize,
}

/// What a run was able to verify.
#[derive(Debug, Default)]
pub(super) struct RunOutcome {
    /// Whether a serial order was found.
    pub(super) is_ordered: bool,
    /// The number of keys compared with the replica.
    pub(super) keys: usize,
}

/// The nodes and their clients.
pub(super) struct PairFixture<'w> {
    features: FeatureSet,
    rng: Rng,
    /// The first node is under test, and the second is its replica.
    nodes: Vec<SimNode>,
    link: Option<SimReplication>,
    /// A client of each node that always gets a reply.
    operators: Vec<(usize, ConnId)>,
    clients: Vec<WorkloadClient>,
    admins: Vec<AdminClient>,
    generator: OpGenerator,
    history: Vec<ClientOp>,
    watchdog: &'w TestWatchdog,
}

fn sim_params(seed: u64, has_pool: bool, rng: &mut Rng) -> SimParams {
    SimParams {
        seed,
        cores: [1, 2, 5][rng.usize(..3)],
        credit: if rng.bool() { 2 } else { rng.u32(2..=64) },
        ring: if rng.bool() { 1 } else { 16 },
        is_durable: has_pool,
        delay_max: rng.u64(0..=10),
    }
}

/// The client ID of a connection, for `CLIENT UNBLOCK`.
pub(super) fn client_id(node: &SimNode, at: (usize, ConnId)) -> u64 {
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
fn text(reply: &RespValue) -> String {
    match reply {
        RespValue::Simple(text) | RespValue::Bulk(text) => text.escape_ascii().to_string(),
        RespValue::Error(line) => format!("-{}", line.escape_ascii()),
        RespValue::Integer(number) => number.to_string(),
        RespValue::Null => "nil".to_owned(),
        RespValue::Array(values) => {
            format!("[{}]", values.iter().map(text).collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}

impl<'w> PairFixture<'w> {
    /// Creates the nodes for a seed.
    pub(super) fn new(seed: u64, features: FeatureSet, watchdog: &'w TestWatchdog) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x9A125);
        let policies =
            [EvictionPolicy::NoEviction, EvictionPolicy::AllKeysRandom, EvictionPolicy::AllKeysLru];
        let config = Config {
            script_undeclared_keys: rng.bool(),
            busy_reply_threshold_ms: if features.has(NodeFeature::Busy) { 100 } else { 5000 },
            maxmemory: if features.has(NodeFeature::MaxMemory) { MEMORY_MAX } else { 0 },
            maxmemory_policy: policies[rng.usize(..3)],
            ..Config::default()
        };
        let mut nodes = vec![SimNode::with_config(
            sim_params(seed, features.has(NodeFeature::Pool), &mut rng),
            config,
        )];
        if [NodeFeature::Replica, NodeFeature::LateReplica, NodeFeature::Demotion]
            .iter()
            .any(|one| features.has(*one))
        {
            let params = sim_params(seed + 1, rng.bool(), &mut rng);
            nodes.push(SimNode::with_config(params, Config::default()));
        }
        nodes.iter_mut().for_each(|node| node.process.writes_files = true);
        let is_serial = ![
            NodeFeature::Expires,
            NodeFeature::MaxMemory,
            NodeFeature::Pipelining,
            NodeFeature::Search,
        ]
        .iter()
        .any(|feature| features.has(*feature));
        let generator = OpGenerator::new(features, is_serial, nodes[0].now().unix.0, &mut rng);
        let operators = nodes.iter_mut().map(|node| node.connect(0)).collect();
        let (clients, admins, history) = (Vec::new(), Vec::new(), Vec::new());
        Self {
            features,
            rng,
            nodes,
            link: None,
            operators,
            clients,
            admins,
            generator,
            history,
            watchdog,
        }
    }

    /// Runs the workload and checks the results.
    pub(super) fn run(mut self) -> Result<RunOutcome, String> {
        if self.features.has(NodeFeature::Search) {
            self.operator_command(0, &format!("FT.CREATE seen {ATTRIBUTES}"))?;
        }
        if self.features.has(NodeFeature::Replica) {
            self.attach_replica()?;
            while !self.link.as_ref().is_some_and(SimReplication::has_full_sync) {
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
        if self.features.has(NodeFeature::NodeCommands) {
            let cores = self.nodes[0].cores.len();
            self.admins = (0..2).map(|_| AdminClient::new(self.rng.usize(..cores))).collect();
        }
        let (joins, busy) = (self.rng.usize(..OPERATIONS), self.rng.usize(..OPERATIONS));
        for operation in 0..OPERATIONS {
            if operation == joins && self.nodes.len() > 1 && self.link.is_none() {
                self.attach_replica()?;
            }
            if operation == busy && self.features.has(NodeFeature::Busy) {
                self.run_busy_script()?;
            }
            self.inject_event()?;
            let most = if self.features.has(NodeFeature::Pipelining) { 4 } else { 1 };
            let idle: Vec<usize> = (0..self.clients.len())
                .filter(|client| self.clients[*client].pending.len() < most)
                .collect();
            if !idle.is_empty() {
                let client = idle[self.rng.usize(..idle.len())];
                let operation =
                    self.generator.operation(&mut self.rng, self.clients[client].number);
                self.send(client, operation);
            }
            for _ in 0..self.rng.usize(..30) {
                self.step()?;
            }
        }
        self.quiesce()?;
        self.verify()
    }

    /// Connects a client.
    fn connect(&mut self, node: usize, number: usize) -> WorkloadClient {
        let core = self.rng.usize(..self.nodes[node].cores.len());
        let at = self.nodes[node].connect(core);
        let id = client_id(&self.nodes[node], at);
        WorkloadClient { number, node, at, id, pending: VecDeque::new(), seen: 0 }
    }

    /// Makes the second node a replica of the first.
    fn attach_replica(&mut self) -> Result<(), String> {
        self.operator_command(1, "REPLICAOF 10.0.0.1 6379")?;
        self.link = Some(SimReplication::new(&self.nodes[0]));
        Ok(())
    }

    /// Injects random events between the clients' operations.
    fn inject_event(&mut self) -> Result<(), String> {
        let chance = self.rng.u8(..100);
        match chance {
            0..5 if self.features.has(NodeFeature::Pauses) => {
                let ms = self.rng.u32(1..300);
                let what = ["ALL", "WRITE"][self.rng.usize(..2)];
                self.operator_command(0, &format!("CLIENT PAUSE {ms} {what}"))?;
            }
            5..10 if self.features.has(NodeFeature::Saves) => {
                self.operator_command(0, "BGSAVE")?;
            }
            10..18 if self.features.has(NodeFeature::Disconnects) => {
                let client = self.rng.usize(..self.clients.len());
                self.reconnect(client);
            }
            _ => {}
        }
        for admin in &mut self.admins {
            admin.send_next(&mut self.nodes[0], &mut self.rng, self.features, self.watchdog);
        }
        Ok(())
    }

    fn send(&mut self, client: usize, operation: RandomOp) {
        let WorkloadClient { number, node, at, .. } = self.clients[client];
        let turn = self.nodes[node].turn;
        let mut shown: Vec<String> =
            operation.requests.iter().map(|request| show(request)).collect();
        shown.dedup();
        let origin = format!("{turn}: client {number} (node {node}, core {})", at.0);
        self.watchdog.log_line(format!("{origin}: {}", shown.join(" | ")));
        for request in &operation.requests {
            let argv: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
            self.nodes[node].send(at, &encode(&argv));
        }
        self.clients[client].pending.push_back((turn, operation));
    }

    /// Drops a client's connection and reconnects.
    fn reconnect(&mut self, client: usize) {
        let WorkloadClient { node, at, number, .. } = self.clients[client];
        self.watchdog.log_line(format!("{}: client {number} disconnects", self.nodes[node].turn));
        self.nodes[node].disconnect(at);
        self.abandon_pending(client);
        self.clients[client] = self.connect(node, number);
    }

    /// Records a client's pending operations as having an unknown outcome.
    fn abandon_pending(&mut self, client: usize) {
        let WorkloadClient { node, ref mut pending, .. } = self.clients[client];
        for (sent, operation) in std::mem::take(pending).into_iter().filter(|_| node == 0) {
            let commands = operation.commands;
            self.history.push(ClientOp { commands, sent, ended: u64::MAX, replies: None });
        }
    }

    /// Runs one turn of each node.
    fn step(&mut self) -> Result<(), String> {
        self.watchdog.step();
        self.nodes.iter_mut().for_each(SimNode::step);
        if let (Some(link), [primary, replica]) = (&mut self.link, &mut self.nodes[..]) {
            link.forward(primary, replica)?;
        } else {
            self.nodes[0].propagated.clear();
        }
        (0..self.clients.len()).try_for_each(|client| self.collect_replies(client))
    }

    /// Consumes and checks the replies that a client has received.
    fn collect_replies(&mut self, client: usize) -> Result<(), String> {
        let WorkloadClient { node, at, number, ref mut pending, ref mut seen, .. } =
            self.clients[client];
        let connection = self.nodes[node].connection(at);
        let mut bytes = &connection.received[..];
        if bytes.len() == *seen {
            if connection.closed {
                self.reconnect(client);
            }
            return Ok(());
        }
        *seen = bytes.len();
        let mut replies = Vec::new();
        while let Some((reply, len)) = RespValue::parse(bytes).expect("well-formed") {
            replies.push(reply);
            bytes = &bytes[len..];
        }
        let due = |pending: &VecDeque<(u64, RandomOp)>| {
            pending.front().map(|(_, operation)| operation.reply_count())
        };
        let mut rest = &replies[..];
        let mut done = 0;
        while let Some(count) = due(pending).filter(|count| *count <= rest.len()) {
            let (own, others) = rest.split_at(count);
            for _ in 0..count {
                let whole = eagle_resp::value::frame_len(&connection.received[done..]);
                done += whole.expect("well-formed").expect("parsed before");
            }
            let (sent, operation) = pending.pop_front().expect("just seen");
            let ended = self.nodes[node].turn;
            let reply_text: String =
                own.last().map(text).unwrap_or_default().chars().take(400).collect();
            self.watchdog.log_line(format!("{ended}:   client {number} reads {reply_text}"));
            let results = operation.results(own.to_vec());
            if let Some(Ok(results)) = &results
                && let Some(violation) = operation.find_violation(number, results)
            {
                return Err(violation);
            }
            if node == 0 {
                let (commands, replies) = (operation.commands, results);
                self.history.push(ClientOp { commands, sent, ended, replies });
            }
            rest = others;
        }
        if pending.is_empty() && done < connection.received.len() {
            let extra = connection.received[done..].escape_ascii();
            return Err(format!("client {number} reads an unexpected reply: {extra}"));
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
    fn operator_command(&mut self, node: usize, request: &str) -> Result<String, String> {
        if self.nodes[node].connection(self.operators[node]).closed {
            self.operators[node] = self.nodes[node].connect(0);
        }
        let at = self.operators[node];
        self.nodes[node].clear_received(at);
        self.watchdog.log_line(format!("{}: node {node}: {request}", self.nodes[node].turn));
        let argv: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        self.nodes[node].send(at, &encode(&argv));
        let is_answered = |fixture: &Self| {
            let connection = fixture.nodes[node].connection(at);
            connection.closed
                || RespValue::parse(&connection.received).expect("well-formed").is_some()
        };
        if !self.run_until(TURNS_MAX, is_answered)? {
            return Err(format!("{request} has no reply"));
        }
        let reply_text = self.nodes[node].connection(at).received.escape_ascii().to_string();
        self.watchdog
            .log_line(format!("{}:   node {node} replies {reply_text}", self.nodes[node].turn));
        Ok(reply_text)
    }

    /// Checks that the index is up to date, by comparing it with a freshly built one.
    fn compare_indexes(&mut self) -> Result<(), String> {
        // A flush drops the index.
        if !self.operator_command(0, "FT._LIST")?.contains("seen") {
            return Ok(());
        }
        let create = format!("FT.CREATE anew {ATTRIBUTES}");
        if self.operator_command(0, &create)?.starts_with("-OOM") {
            self.operator_command(0, "CONFIG SET maxmemory 0")?;
            self.operator_command(0, &create)?;
            self.operator_command(0, &format!("CONFIG SET maxmemory {MEMORY_MAX}"))?;
        }
        for query in [
            "FT.AGGREGATE INDEX * LOAD 1 @__key SORTBY 1 @__key LIMIT 0 1000",
            "FT.AGGREGATE INDEX *1* LOAD 1 @__key SORTBY 1 @__key LIMIT 0 1000",
            "FT.TAGVALS INDEX field:1",
            "FT.TAGVALS INDEX field:3",
        ] {
            // Near the memory limit, keys may be evicted between two queries.
            for is_last in [false, false, false, true] {
                let seen = self.operator_command(0, &query.replace("INDEX", "seen"))?;
                let rebuilt = self.operator_command(0, &query.replace("INDEX", "anew"))?;
                if seen == rebuilt {
                    break;
                } else if is_last {
                    return Err(format!("{query}: {seen}, but after a rebuild {rebuilt}"));
                }
            }
        }
        Ok(())
    }

    /// Runs an endless script, and checks that other clients still get replies.
    fn run_busy_script(&mut self) -> Result<(), String> {
        let core = self.rng.usize(..self.nodes[0].cores.len());
        let at = self.nodes[0].connect(core);
        let keys = self.rng.usize(..2);
        let mut script = vec![b"EVAL".to_vec(), b"while true do end".to_vec()];
        script.push(keys.to_string().into_bytes());
        script.extend((0..keys).map(|_| b"key:0".to_vec()));
        self.watchdog.log_line(format!("{}: core {core}: {}", self.nodes[0].turn, show(&script)));
        self.nodes[0].send(at, &encode(&script.iter().map(Vec::as_slice).collect::<Vec<_>>()));
        let is_busy = |fixture: &Self| {
            let counts = &fixture.nodes[0].cores[0].shared().busy_scripts;
            counts.iter().any(|count| count.load(Ordering::Relaxed) > 0)
        };
        // An earlier command may be blocked by a pause.
        let has_begun = self.run_until(5_000, is_busy)?;
        let mut senders = Vec::new();
        for client in 0..self.clients.len() {
            if has_begun
                && self.clients[client].node == 0
                && self.clients[client].pending.is_empty()
            {
                let operation = loop {
                    let operation =
                        self.generator.operation(&mut self.rng, self.clients[client].number);
                    if senders.is_empty() {
                        break RandomOp::short_wait();
                    } else if !operation.is_blocking() {
                        break operation;
                    }
                };
                self.send(client, operation);
                senders.push(client);
            }
        }
        if has_begun {
            let are_answered = |fixture: &Self| {
                senders.iter().all(|client| fixture.clients[*client].pending.is_empty())
            };
            if !self.run_until(BUSY_TURNS_MAX, are_answered)? {
                return Err(format!("while a script is busy, {}", self.unanswered()));
            }
            self.operator_command(0, "BGSAVE")?;
        }
        for _ in 0..100 {
            self.operator_command(0, "SCRIPT KILL")?;
            let is_done = |fixture: &Self| {
                let connection = fixture.nodes[0].connection(at);
                connection.closed || !connection.received.is_empty()
            };
            if self.run_until(200, is_done)? {
                return Ok(());
            }
        }
        Err("a busy script cannot be killed".to_owned())
    }

    /// Describes the requests without a reply.
    fn unanswered(&self) -> String {
        let waits = self.clients.iter().filter(|client| !client.pending.is_empty());
        let shown = waits.map(|client| {
            let (sent, operation) = &client.pending[0];
            let requests: Vec<_> = operation.requests.iter().map(|request| show(request)).collect();
            format!("client {} since {sent}: {}", client.number, requests.join(" | "))
        });
        format!("there is no reply: {}", shown.collect::<Vec<_>>().join("; "))
    }

    /// Stops the workload and waits for all replies.
    fn quiesce(&mut self) -> Result<(), String> {
        for node in 0..self.nodes.len() {
            self.operator_command(node, "CLIENT UNPAUSE")?;
        }
        let ends = |client: &WorkloadClient| {
            client.pending.iter().all(|(_, operation)| operation.is_blocking())
        };
        let rest = |fixture: &Self| fixture.clients.iter().all(ends);
        if !self.run_until(TURNS_MAX, rest)? && !self.features.has(NodeFeature::Pipelining) {
            return Err(self.unanswered());
        }
        self.run_until(300, |_| false)?;
        self.check_no_missed_wakeup()?;
        // A pipelining client may block several times.
        for _ in 0..10 {
            for client in 0..self.clients.len() {
                let WorkloadClient { node, id, ref pending, .. } = self.clients[client];
                if !pending.is_empty() {
                    self.operator_command(node, &format!("CLIENT UNBLOCK {id}"))?;
                }
            }
            let are_answered =
                |fixture: &Self| fixture.clients.iter().all(|client| client.pending.is_empty());
            if self.run_until(TURNS_MAX / 10, are_answered)? {
                break;
            }
        }
        if self.clients.iter().any(|client| !client.pending.is_empty()) {
            return Err(self.unanswered());
        }
        for at in 0..self.admins.len() {
            let is_idle = |fixture: &Self| fixture.admins[at].is_idle(&fixture.nodes[0]);
            for _ in 0..20 {
                if self.run_until(TURNS_MAX / 20, is_idle)? {
                    break;
                }
                // Its own command may have blocked it.
                self.operator_command(0, &format!("CLIENT UNBLOCK {}", self.admins[at].id))?;
            }
            if !is_idle(self) {
                return Err(format!("{} has no reply", self.admins[at].last_request()));
            }
        }
        Ok(())
    }

    /// Checks that no client is blocked on a key that is ready.
    fn check_no_missed_wakeup(&self) -> Result<(), String> {
        for client in self.clients.iter().filter(|client| client.node == 0) {
            let Some((_, operation)) = client.pending.front() else { continue };
            let command = &operation.commands[0];
            let (wanted, keys) = match command.spec.group {
                CommandGroup::List => ("list", &command.args),
                CommandGroup::SortedSet => ("zset", &command.args),
                _ => continue,
            };
            if keys.iter().any(|arg| arg.eq_ignore_ascii_case(b"exactly")) {
                // It waits until the list is long enough.
                continue;
            }
            let args: eagle_resp::OwnedArgs = keys.iter().map(Vec::as_slice).collect();
            let key_indices = command.spec.key_indices(args.as_args());
            // Their second key is the destination.
            let is_move = ["blmove", "blmovem", "brpoplpush"].contains(&command.spec.name);
            let most = if is_move { 1 } else { usize::MAX };
            for key in key_indices.take(most).map(|at| keys[at].clone()) {
                let now = self.nodes[0].now().unix;
                for core in &self.nodes[0].cores {
                    let shard = core.shard();
                    if shard.type_of(DbId(0), shard.key(&key), now) == Some(wanted) {
                        return Err(format!(
                            "client {} waits for {}, which is there: {}",
                            client.number,
                            key.escape_ascii(),
                            show(&command.args)
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Verifies the data after all writes have stopped.
    fn verify(mut self) -> Result<RunOutcome, String> {
        let mut outcome = RunOutcome::default();
        if self.features.has(NodeFeature::Expires) {
            self.run_until(600, |_| false)?;
        }
        for core in self.nodes.iter().flat_map(|node| &node.cores) {
            core.shard()
                .check()
                .map_err(|reason| format!("a shard is inconsistent: {reason:?}"))?;
        }
        if self.features.has(NodeFeature::Search) {
            self.compare_indexes()?;
        }
        let on_primary = all_keys(&mut self.nodes[0]);
        if let Some((db, key, ..)) =
            on_primary.iter().find(|(_, key, ..)| key.starts_with(MARKER_PREFIX.as_bytes()))
        {
            return Err(format!("{} is left in database {db}", key.escape_ascii()));
        }
        if self.link.is_some() {
            let is_caught_up = |fixture: &Self| {
                fixture.link.as_ref().is_some_and(|link| link.is_caught_up(&fixture.nodes[0]))
            };
            if !self.run_until(TURNS_MAX * 3, is_caught_up)? {
                let link = self.link.as_ref().expect("just seen");
                return Err(format!("the replica does not catch up: {link:?}"));
            }
            self.run_until(100, |_| false)?;
            let (on_primary, on_replica) =
                (all_keys(&mut self.nodes[0]), all_keys(&mut self.nodes[1]));
            let show = |(db, key, digest, expires): &KeyDigest| {
                format!("{db} {} {} {expires}", key.escape_ascii(), &digest[..8])
            };
            let only = |these: &[KeyDigest], those: &[KeyDigest]| {
                these.iter().filter(|one| !those.contains(one)).map(show).collect::<Vec<_>>()
            };
            if on_primary != on_replica {
                return Err(format!(
                    "primary and replica differ: {:?}, {:?}",
                    only(&on_primary, &on_replica),
                    only(&on_replica, &on_primary)
                ));
            }
            outcome.keys = on_primary.len();
        }
        for file in self.nodes.iter().flat_map(|node| &node.process.files) {
            let mut seen = None;
            for_each_key(&file.bytes, |argv| {
                if let Some(key) =
                    argv.get(1).filter(|key| key.starts_with(MARKER_PREFIX.as_bytes()))
                {
                    seen = Some(key.to_vec());
                }
            })?;
            if let Some(key) = seen {
                return Err(format!("a snapshot has {}", key.escape_ascii()));
            }
        }
        if self.generator.is_serial {
            let now = self.nodes[0].now().unix;
            match serial::find_serial_order(&self.history, &on_primary, now, SEARCH_MAX) {
                SearchResult::Serializable => outcome.is_ordered = true,
                SearchResult::Inconclusive => {}
                SearchResult::Violation(reason) => {
                    return Err(format!("no order explains all replies: {}", reason.join("; ")));
                }
            }
        }
        Ok(outcome)
    }
}

/// The digests of all keys of a node.
fn all_keys(node: &mut SimNode) -> Vec<KeyDigest> {
    let (now, lookup, mut all) =
        (node.now().unix, SpecLookup::new(command::all_commands()), Vec::new());
    for core in &mut node.cores {
        let shard = core.shard_mut();
        for db in (0..shard.databases_used()).map(DbId) {
            if shard.len(db) > 0 {
                all.extend(serial::key_digests(shard, db, now, &lookup));
            }
        }
    }
    all.sort();
    all
}
