//! The servers of a world: how they are configured, started, supervised and healed.
//!
//! It waits only for what the manual tells operators to wait for, because any other wait hides
//! faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    os::unix::{fs::symlink, process::ExitStatusExt as _},
    path::{Path, PathBuf},
    process::ExitStatus,
    sync::{Arc, mpsc::Sender},
    thread,
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::{MARKS, MARKS_VARIABLE, MarkAction, MarkFile, SIZES, SIZES_VARIABLE};
use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    cluster::text,
    failing_call::CallPlan,
    http,
    machine::TestMachine,
    process::{eagledb_path, previous_release_path},
    wait::TIMEOUT,
};
use fastrand::Rng;

use crate::{
    RuleResult,
    cell::TAGS,
    connection::{NodeConnection, PASSWORD, PollTimer, loopback, wait_for},
    directives,
    events::folders,
    links::NodeLinks,
    node::{NodeProcess, PORTS_PER_NODE},
    operation::now,
    oracle::{
        history::RoundHistory,
        replies::{self, PermittedFailure},
    },
    recipe::{CLUSTER, GROUP, REPLICAS, REPLICATED_CLUSTER, SINGLE, WorldRecipe},
    statistics,
};

pub(crate) const NODES_MAX: u16 = 4;
/// The node timeout of the worlds whose faults need a failover. The others have a long one.
pub(crate) const NODE_TIMEOUT_MS: u64 = 1000;
const STOPS: [&str; 4] = ["SHUTDOWN", "SHUTDOWN NOW", "SHUTDOWN FORCE", "SHUTDOWN SAVE NOW FORCE"];
pub(crate) const SKEW_MS_MAX: u64 = 300;
const BUS_OFFSET: u16 = 10_000;
/// For how long all nodes may be ready while writes fail. They learn of a failure with a delay.
const FALSE_READINESS_MAX: Duration = Duration::from_secs(10);

/// The names that the program under test knows.
#[derive(Default)]
pub(crate) struct KnownNames {
    pub commands: BTreeSet<String>,
    pub directives: BTreeSet<String>,
}

/// A node, with the means to inject faults into it.
pub(crate) struct NodeHost {
    pub node: NodeProcess,
    pub machine: TestMachine,
    pub clock: TestClock,
    /// How far this node's clock is ahead of the world's clock.
    skew_ms: u64,
    pub marks: Arc<MarkFile>,
    pub calls: CallPlan,
    /// The node that a plain replica follows.
    pub follows: Option<usize>,
    /// Whether its next start is one of the previous release.
    pub is_old: bool,
    /// The number of shards of its last start.
    shards: u8,
    /// What `CONFIG SET` has set since it got its configuration. `None` is not judged.
    pub settings: BTreeMap<String, Option<String>>,
    /// Those of them that hold for its group, and so until its file has another value.
    pub group_settings: BTreeSet<String>,
    /// The directives for which its group may have a value.
    pub once_shared: BTreeSet<String>,
    /// The lines of that file. `None` after `CONFIG REWRITE`.
    pub config: Option<Vec<String>>,
}

impl NodeHost {
    /// Forgets the settings that a start with this configuration ends.
    fn record_config(&mut self, lines: &[String]) {
        let lines = Vec::from_iter(lines.iter().flat_map(|it| it.lines()).map(String::from));
        let before = self.config.replace(lines.clone());
        self.group_settings.retain(|name| {
            let sets_it = |line: &&String| line.split(' ').next() == Some(name);
            before
                .as_ref()
                .is_some_and(|it| it.iter().filter(sets_it).eq(lines.iter().filter(sets_it)))
        });
        self.settings.retain(|name, value| value.is_none() || self.group_settings.contains(name));
    }
}

pub(crate) struct WorldServers<'a> {
    pub recipe: &'a WorldRecipe,
    pub vocabulary: &'a KnownNames,
    pub top: PathBuf,
    pub hosts: Vec<NodeHost>,
    /// The time of the wall clock, in milliseconds since 1970.
    pub wall_ms: u64,
    pub links: NodeLinks,
    pub rng: Rng,
    /// The directives that all nodes have.
    pub shared_config: Vec<String>,
    /// The current round, without the clients' records.
    pub round: RoundHistory,
    /// Directives that override all others until the round ends.
    pub overrides: Vec<String>,
    /// The commands that end the faults of this round on each node.
    pub undo: Vec<String>,
    /// Makes the clients send their next operations at once.
    pub bursts: Option<Sender<()>>,
    /// How many requests for bursts are left out, so that the round begins during an event.
    pub skipped_bursts: u8,
    /// The keys of a cell that is in use.
    pub live_keys: Vec<String>,
    /// Connections that stay open until the round ends.
    pub lock_holders: Vec<NodeConnection>,
    /// The times before and after a snapshot that is yet to be audited.
    pub snapshot: Option<(u64, u64)>,
    pub has_short_timeout: bool,
    /// A node has lost its disk in this round, so the others must stay in sync.
    pub keeps_shards: bool,
    /// Whether the index of the documents must exist.
    pub has_index: bool,
    /// The logins with a password that was revoked before.
    pub revoked: Vec<NodeConnection>,
    /// Whether a copy of the data folder is to be audited after this round.
    pub copies_folder: bool,
    /// Directives that an operator has added to all nodes for good.
    pub added_config: Vec<String>,
}

impl<'a> WorldServers<'a> {
    pub(crate) fn new(
        recipe: &'a WorldRecipe,
        vocabulary: &'a KnownNames,
        top: &Path,
        port: u16,
        shared_config: Vec<String>,
    ) -> Self {
        let mut rng = recipe.rng("deployment");
        let count = match recipe.shape() {
            SINGLE => 1,
            REPLICAS => rng.usize(2..=3),
            REPLICATED_CLUSTER => 4,
            _ => 3,
        };
        let can_lose_power = recipe.has_any("power-loss host-power-loss unsynced-power-loss");
        let hosts = (0..count).map(|nth| {
            let node =
                NodeProcess::new(top, &format!("n{nth}"), port + nth as u16 * PORTS_PER_NODE);
            NodeHost {
                machine: TestMachine::new(node.file("machine"), can_lose_power),
                clock: TestClock::new(),
                skew_ms: if recipe.has("clock-skew") { rng.u64(..SKEW_MS_MAX) } else { 0 },
                marks: MarkFile::create(&node.file("marks")).expect("a writable folder").into(),
                calls: CallPlan::new(None),
                is_old: recipe.has("previous-release"),
                shards: 0,
                settings: BTreeMap::new(),
                group_settings: BTreeSet::new(),
                once_shared: BTreeSet::new(),
                config: None,
                follows: (recipe.shape() == REPLICAS && nth > 0).then(|| rng.usize(..nth)),
                node,
            }
        });
        let (mut hosts, mut links) = (Vec::from_iter(hosts), NodeLinks::default());
        let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        for (from, to) in
            pairs.filter(|(from, to)| from != to && recipe.has_any("cut-link lasting-cut"))
        {
            let node = &hosts[to].node;
            let ports =
                [(node.port, false), (node.tls_port(), false), (node.port + BUS_OFFSET, true)];
            for (target, is_bus) in ports {
                let proxy = links.add_proxy((from, to, is_bus), target);
                hosts[from].machine.redirected_ports.push((target, proxy));
            }
        }
        if recipe.has("tls") {
            let own = rcgen::generate_simple_self_signed(["localhost".to_owned()])
                .expect("a certificate");
            fs::write(top.join("node.pem"), own.cert.pem() + &own.signing_key.serialize_pem())
                .expect("a writable folder");
        }
        Self {
            recipe,
            vocabulary,
            top: top.into(),
            wall_ms: hosts[0].clock.now_ms(),
            hosts,
            links,
            rng,
            shared_config,
            round: RoundHistory::default(),
            overrides: Vec::new(),
            undo: Vec::new(),
            bursts: None,
            skipped_bursts: 0,
            live_keys: Vec::new(),
            lock_holders: Vec::new(),
            snapshot: None,
            has_short_timeout: false,
            keeps_shards: false,
            has_index: false,
            revoked: Vec::new(),
            copies_folder: false,
            added_config: Vec::new(),
        }
    }

    pub(crate) fn node(&self, index: usize) -> &NodeProcess {
        &self.hosts[index].node
    }

    pub(crate) fn all(&self) -> std::ops::Range<usize> {
        0..self.hosts.len()
    }

    /// Advances the wall clocks, and undoes their steps.
    pub(crate) fn advance_clocks(&mut self, by_ms: u64) {
        self.wall_ms += by_ms;
        self.hosts.iter().for_each(|host| host.clock.set(self.wall_ms + host.skew_ms));
    }

    pub(crate) fn trace(&mut self, text: impl Into<String>) {
        self.round.trace.push((now(), text.into()));
    }

    /// A connection for an operator. It does not wait long if a disk may have failed, since writes
    /// then wait until that is repaired.
    pub(crate) fn connect(&self, index: usize, protocol: u8) -> Option<NodeConnection> {
        let connection = NodeConnection::open(self.node(index).port, protocol)?;
        if self.round.permits.contains(&PermittedFailure::DiskError) {
            connection.set_timeout(Duration::from_secs(2));
        }
        Some(connection)
    }

    /// Sends a command to a node, and records its reply.
    pub(crate) fn ask(&mut self, index: usize, line: &str) -> Option<RespValue> {
        let connection = self.connect(index, 2);
        // It would take effect after its undoing, if it were given up while it waits for a leader.
        if ["CLIENT", "CONFIG", "DEBUG STORAGE"].iter().any(|it| line.starts_with(it)) {
            connection.iter().for_each(|it| it.set_timeout(TIMEOUT));
        }
        let reply = connection.and_then(|mut it| it.call(line));
        let shown = reply.as_ref().map_or("no reply".into(), replies::show);
        self.trace(format!("n{index}: {line:.200} => {shown:.200}"));
        reply
    }

    pub(crate) fn succeeds(&mut self, index: usize, line: &str) -> bool {
        self.ask(index, line).is_some_and(|reply| !matches!(reply, RespValue::Error(_)))
    }

    /// For an operator's command that has failed. Only a fault excuses that.
    pub(crate) fn excuse(&self, command: &str) -> RuleResult {
        let is_excused = self.has_short_timeout
            || self.round.permits.contains(&PermittedFailure::DiskError)
            || self.round.permits.contains(&PermittedFailure::Busy);
        if is_excused { Ok(()) } else { Err(format!("a refusal without a cause: {command}")) }
    }

    /// Lets the clients send, and returns at a random moment of their operations.
    pub(crate) fn await_burst(&mut self) {
        if let Some(left) = self.skipped_bursts.checked_sub(1) {
            self.skipped_bursts = left;
            return;
        }
        self.bursts.iter().for_each(|bursts| _ = bursts.send(()));
        thread::sleep(Duration::from_micros([100, 500, 1000, 2000, 5000][self.rng.usize(..5)]));
    }

    /// Sleeps for one of these numbers of milliseconds.
    pub(crate) fn sleep(&mut self, choices: &[u64]) {
        thread::sleep(Duration::from_millis(choices[self.rng.usize(..choices.len())]));
    }

    pub(crate) fn is_primary(&self, index: usize) -> bool {
        self.node(index).probe("/primary")
    }

    /// A random primary, or else any node.
    pub(crate) fn primary(&mut self) -> usize {
        let primaries = Vec::from_iter(self.all().filter(|index| self.is_primary(*index)));
        self.rng.choice(primaries).unwrap_or(self.rng.usize(self.all()))
    }

    /// A random node, which is mostly a primary. The events of a round often hit the same one.
    pub(crate) fn victim(&mut self) -> usize {
        let victim = match self.round.last_victim.filter(|_| self.rng.bool()) {
            Some(last) => last,
            None if self.rng.u8(..3) == 0 => self.rng.usize(self.all()),
            None => self.primary(),
        };
        *self.round.last_victim.insert(victim)
    }

    fn node_timeout_ms(&self) -> u64 {
        match (self.has_short_timeout, self.recipe.has("largest-values")) {
            (true, _) => NODE_TIMEOUT_MS,
            (false, true) => i64::MAX.unsigned_abs(),
            (false, false) => 3_600_000,
        }
    }

    /// The directives that the ingredients require. They come after the drawn ones.
    fn required_config(&mut self, index: usize) -> Vec<String> {
        let (recipe, node) = (self.recipe, &self.hosts[index].node);
        let mut rng =
            if recipe.has("changing-shards") { self.rng.fork() } else { recipe.rng(&node.name) };
        let shards = self.hosts[index].shards;
        let seeds = self.hosts.iter().map(|host| format!(" 127.0.0.1:{}", host.node.port));
        let timeout = self.node_timeout_ms();
        let membership =
            format!("cluster-node-timeout {timeout}\ncluster-join{}", String::from_iter(seeds));
        let primary = self.hosts[index].follows.map(|primary| self.node(primary).port);
        let password =
            if recipe.has("password") { format!(">{PASSWORD}") } else { "nopass".into() };
        let pool_dirs = ["pools more", "more pools"][rng.usize(..2)];
        let tls_files = ["cert", "key", "ca-cert"]
            .map(|kind| format!("tls-{kind}-file \"{}/node.pem\"", self.top.display()))
            .join("\n");
        let rows = [
            (
                true,
                format!(
                    "admin-port {}\nshards {shards}\nspin-us 0\npin-cores no",
                    node.admin_port()
                ),
            ),
            (true, format!("user app on {password} ~* &* +@all")),
            (recipe.shape() == GROUP, format!("failover-group main\n{membership}")),
            (
                recipe.is_cluster(),
                format!("cluster-enabled yes\ncluster-share-scripts yes\n{membership}"),
            ),
            (primary.is_some(), format!("replicaof 127.0.0.1 {}", primary.unwrap_or(0))),
            (recipe.has("primary-port"), format!("primary-port {}", node.primary_port())),
            (recipe.has("password"), format!("requirepass {PASSWORD}\nmasterauth {PASSWORD}")),
            (recipe.has("backup"), format!("backup-url \"{}\"", self.backup_url())),
            (
                recipe.has("tls"),
                format!(
                    "tls-port {}\ncluster-port {}\ntls-cluster yes\ntls-replication yes\n{tls_files}",
                    node.tls_port(),
                    node.port + BUS_OFFSET
                ),
            ),
            (recipe.has("pool-dirs"), format!("pool-dirs {pool_dirs}")),
            (recipe.has("shared-users"), "cluster-share-users yes".into()),
            (recipe.has_any("other-dir renamed-folder"), "enable-protected-configs yes".into()),
            (recipe.has("pmem"), "pool dax-emulated".into()),
            (!recipe.has("pmem"), "pool file".into()),
            (recipe.has("tiering"), "tiering yes\nmaxmemory 64mb".into()),
            (recipe.has("busy-scripts"), "busy-reply-threshold 1".into()),
            (
                recipe.has_any("sync-always power-loss") && !recipe.has("durable-clients"),
                "sync always".into(),
            ),
            (
                recipe.has_any("power-loss host-power-loss unsynced-power-loss"),
                "io-backend epoll".into(),
            ),
            (
                !recipe.has("default-pipeline-order")
                    && self.vocabulary.directives.contains("pipeline-order"),
                "pipeline-order strict".into(),
            ),
        ];
        let lines = rows.into_iter().filter_map(|(applies, lines)| applies.then_some(lines));
        let extra = env::var("EAGLE_SWARM_CONFIG").unwrap_or_default().replace(';', "\n");
        lines
            .chain(self.added_config.clone())
            .chain(self.overrides.clone())
            .chain([extra])
            .collect()
    }

    pub(crate) fn backup_url(&self) -> String {
        format!("file://{}/store/backup", self.top.display())
    }

    /// Makes the folder of the backup lead to another beside it.
    pub(crate) fn link_store(&self, target: &str) {
        let [next, link] = ["next", "store"].map(|name| self.top.join(name));
        symlink(target, &next).and_then(|()| fs::rename(next, link)).expect("a writable folder");
    }

    /// Directives that a node may take now, unless an ingredient requires another value.
    pub(crate) fn draw_directives(&mut self, index: usize) -> Vec<String> {
        let required = self.required_config(index).join("\n");
        let mut lines =
            directives::draw_for_node(self.recipe, &self.vocabulary.directives, &mut self.rng);
        lines.retain(|line| {
            required.lines().all(|it| it.split(' ').next() != line.split(' ').next())
        });
        lines
    }

    /// Starts a node with a new configuration.
    pub(crate) fn start(&mut self, index: usize) {
        let (recipe, shards) = (self.recipe, &mut self.hosts[index].shards);
        if *shards == 0 || recipe.has("changing-shards") && !self.keeps_shards {
            *shards =
                if recipe.has("shards") { [1, 2, 3, 4, 4, 5, 8][self.rng.usize(..7)] } else { 1 };
        }
        let mut drawn = self.draw_directives(index);
        if self.recipe.has("replica-defaults") && self.hosts[index].follows.is_some() {
            drawn.extend(directives::draw_for_replica(&self.vocabulary.directives, &mut self.rng));
        }
        let lines = [self.shared_config.clone(), drawn, self.required_config(index)].concat();
        self.node(index).write_config(&lines);
        self.hosts[index].record_config(&lines);
        self.trace(format!("n{index}: configured with {}", lines.join("; ").replace('\n', "; ")));
        self.start_as_configured(index);
    }

    pub(crate) fn start_as_configured(&mut self, index: usize) {
        let share = if self.recipe.has("small-sizes") { self.rng.f64() } else { 0.0 };
        let mut sizes = String::new();
        for size in SIZES {
            if self.rng.f64() < share {
                let value = size.smallest << [0, 0, 1, 3][self.rng.usize(..4)];
                sizes += &format!("{}={} ", size.name, value.min(size.default));
            }
        }
        let release = if self.hosts[index].is_old { " the previous release" } else { "" };
        self.trace(format!("n{index}: starts{release} with {sizes}"));
        let host = &mut self.hosts[index];
        let mut variables =
            [host.machine.variables(), host.calls.variables(&host.node.dir)].concat();
        let libraries = [TestMachine::library(), CallPlan::library(), TestClock::library()];
        variables.push(("LD_PRELOAD", libraries.join(" ")));
        variables.push((SIZES_VARIABLE, sizes));
        variables.push((MARKS_VARIABLE, host.node.file("marks").display().to_string()));
        let dir = &host.node.dir;
        let folders = if self.recipe.has("pool-dirs") { &["pools", "more"][..] } else { &[""] };
        folders
            .iter()
            .for_each(|name| fs::create_dir_all(dir.join(name)).expect("a writable folder"));
        if self.recipe.has("previous-release") && !dir.join("eagle.features").exists() {
            fs::write(dir.join("eagle.features"), "3\n").expect("a writable folder");
            host.machine.sync(dir);
        }
        let program = if host.is_old { previous_release_path() } else { eagledb_path() };
        host.node.start(&program, &host.clock, &variables);
        statistics::count("starts");
    }

    pub(crate) fn kill(&mut self, index: usize) -> RuleResult {
        let status = self.hosts[index].node.kill();
        self.trace(format!("n{index}: killed"));
        status.filter(|it| it.signal() != Some(9)).map_or(Ok(()), |it| self.judge_exit(index, it))
    }

    /// Stops a node as an operator does. It is forced only if its last snapshot has failed, which
    /// a disk fault must explain.
    pub(crate) fn stop(&mut self, index: usize) -> RuleResult {
        let failures = |node: &NodeProcess| node.log().matches("last snapshot failed, so").count();
        let mut known_failures = failures(self.node(index));
        let line = self.rng.choice(STOPS).expect("a command");
        let connection =
            NodeConnection::open(self.node(index).port, 2).filter(|_| self.rng.u8(..3) > 0);
        self.trace(format!(
            "n{index}: stops by {}",
            connection.as_ref().map_or("SIGTERM", |_| line)
        ));
        let mut is_signalled = connection.is_none_or(|mut it| it.call(line).is_some());
        if is_signalled {
            self.node(index).signal("TERM");
        }
        let start = Instant::now();
        let status = wait_for(|| {
            let count = failures(self.node(index));
            if std::mem::replace(&mut known_failures, count) < count {
                if !self.round.permits.contains(&PermittedFailure::DiskError) {
                    return Err(format!("a stop has failed: {}", self.node(index).log_tail()));
                }
                // As Redis does, a server with save points stays up if it cannot save.
                self.ask(index, "SHUTDOWN FORCE");
                is_signalled = false;
            }
            // A failover or a restart may have closed the connection before the command has run.
            let may_be_lost = self.has_short_timeout
                || self.round.permits.contains(&PermittedFailure::DiskError)
                || self.round.permits.contains(&PermittedFailure::Disconnect);
            if !is_signalled && may_be_lost && start.elapsed() > Duration::from_secs(3) {
                self.node(index).signal("TERM");
                is_signalled = true;
            }
            let node = &mut self.hosts[index].node;
            let status =
                if node.is_running() { node.take_exit() } else { Some(ExitStatus::default()) };
            Ok(status.ok_or(format!("a stop does not end: n{index}")))
        })?;
        // The signal may come before the server has a handler for it.
        if status.success() || status.signal() == Some(15) {
            Ok(())
        } else {
            self.judge_exit(index, status)
        }
    }

    pub(crate) fn judge_exit(&mut self, index: usize, status: ExitStatus) -> RuleResult {
        self.trace(format!("n{index}: has ended with {status}"));
        let may = |permit| self.round.permits.contains(&permit);
        if status.signal() == Some(9) && may(PermittedFailure::Exit)
            || status.code() == Some(1) && may(PermittedFailure::DiskError)
        {
            return Ok(());
        }
        self.check_logs("a crash", "panicked")?;
        Err(format!("an exit without a cause: {status}\n{}", self.node(index).log_tail()))
    }

    /// Fails if a log has this text.
    pub(crate) fn check_logs(&self, failure: &str, text: &str) -> RuleResult {
        for log in self.hosts.iter().map(|host| host.node.log()) {
            if let Some(at) = log.find(text) {
                return Err(format!("{failure}: {:.600}", &log[at..]));
            }
        }
        Ok(())
    }

    pub(crate) fn disarm_marks(&self, index: usize) {
        (0..MARKS.len())
            .for_each(|mark| _ = self.hosts[index].marks.set_action(mark, MarkAction::None));
    }

    /// Restarts the nodes that have ended, as a supervisor does.
    pub(crate) fn supervise(&mut self) -> RuleResult {
        for index in self.all() {
            if let Some(status) = self.hosts[index].node.take_exit() {
                self.judge_exit(index, status)?;
                self.disarm_marks(index);
                self.start(index);
            }
        }
        Ok(())
    }

    /// Supervises the nodes until a condition holds.
    pub(crate) fn wait_until(
        &mut self,
        failure: &str,
        mut holds: impl FnMut(&mut Self) -> bool,
    ) -> RuleResult {
        wait_for(|| {
            self.supervise()?;
            Ok(holds(self).then_some(()).ok_or_else(|| failure.to_owned()))
        })
    }

    /// The same, for a condition that the manual promises within a time.
    pub(crate) fn wait_at_most(
        &mut self,
        limit: Duration,
        failure: &str,
        mut holds: impl FnMut(&mut Self) -> bool,
    ) -> RuleResult {
        let (mut timer, mut is_late) = (PollTimer::start(), false);
        self.wait_until(failure, |it| {
            let is_last = timer.poll() > limit;
            let is_met = holds(it);
            is_late = is_last && !is_met;
            is_met || is_late
        })?;
        if is_late { Err(format!("{failure}: within {limit:?}")) } else { Ok(()) }
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn insist(&mut self, index: usize, line: &str) -> RuleResult {
        self.wait_until(&format!("a command never succeeds: {line:.24}"), |it| {
            it.succeeds(index, line)
        })
    }

    pub(crate) fn id(&mut self, index: usize) -> String {
        self.node(index).ask("CLUSTER MYID").as_ref().map(text).unwrap_or_default()
    }

    pub(crate) fn info(&self, index: usize, section: &str, field: &str) -> Option<String> {
        NodeConnection::open(self.node(index).port, 2)?.info(section, field)
    }

    /// Starts all nodes, and forms the deployment as the manual describes.
    pub(crate) fn form(&mut self) -> RuleResult {
        fs::create_dir(self.top.join("objects")).expect("a writable folder");
        self.link_store("objects");
        self.advance_clocks(0);
        if self.recipe.has("redis-files") {
            folders::add_redis_file(self);
        }
        if self.recipe.has("stray-files") {
            folders::add_stray_files(self);
        }
        self.all().for_each(|index| self.start(index));
        if self.recipe.is_cluster() {
            let known = format!("cluster_known_nodes:{}", self.hosts.len());
            let knows_all = |node: &NodeProcess| {
                node.ask("CLUSTER INFO").is_some_and(|it| text(&it).contains(&known))
            };
            self.wait_until("no cluster forms", |it| {
                it.hosts.iter().all(|host| knows_all(&host.node))
            })?;
            let primaries = if self.recipe.shape() == CLUSTER { 3 } else { 2 };
            for index in self.all() {
                let (first, next) = (index * 16384 / primaries, (index + 1) * 16384 / primaries);
                let line = match index.checked_sub(primaries) {
                    None => format!("CLUSTER ADDSLOTSRANGE {first} {}", next - 1),
                    Some(primary) => format!("CLUSTER REPLICATE {}", self.id(primary)),
                };
                self.insist(index, &line)?;
            }
        }
        self.heal()?;
        if self.recipe.has("redis-files")
            && self.ask(0, "GET old").is_none_or(|it| text(&it) != "1")
        {
            return Err("an import is lost: of the file of a Redis".into());
        }
        let states = [
            (self.recipe.has("backup"), "eagle_backup_state", "ok"),
            (self.recipe.shape() == REPLICATED_CLUSTER, "eagle_replicas_in_sync", "1"),
        ];
        states.into_iter().filter(|row| row.0).try_for_each(|(_, field, value)| {
            self.wait_until(&format!("{field} does not become {value}"), |it| {
                let mut primaries = it.all().filter(|index| it.is_primary(*index));
                primaries
                    .all(|index| it.info(index, "default", field).is_some_and(|it| it == value))
            })
        })
    }

    /// Whether the keys of all cells can be written.
    pub(crate) fn accepts_writes(&self) -> bool {
        let tags = if self.recipe.is_cluster() { &TAGS[..] } else { &TAGS[..1] };
        let ok = Some(RespValue::Simple("OK".into()));
        let running = || self.hosts.iter().filter(|host| host.node.is_running());
        tags.iter()
            .all(|(tag, _)| running().any(|host| host.node.ask(&format!("SET {tag}probe 1")) == ok))
    }

    fn unready(&self) -> Option<usize> {
        self.all().find(|index| !self.node(*index).probe("/ready"))
    }

    /// Ends all faults, and waits until all nodes are ready. A write must then succeed.
    pub(crate) fn heal(&mut self) -> RuleResult {
        self.links.cut([]);
        self.link_store("objects");
        self.advance_clocks(0);
        self.overrides.clear();
        for index in self.all() {
            self.hosts[index].calls.disarm();
            self.disarm_marks(index);
        }
        let undo = std::mem::take(&mut self.undo);
        for line in &undo {
            self.all().try_for_each(|index| self.insist(index, line))?;
        }
        let mut ready_for = None;
        wait_for(|| {
            self.supervise()?;
            if let Some(index) = self.unready() {
                ready_for = None;
                let reason =
                    http::get(loopback(self.node(index).admin_port()), "/ready").map(|it| it.body);
                let reason = reason.unwrap_or_default().replace(char::is_whitespace, " ");
                return Ok(Err(format!("a node does not become ready: {reason}\nn{index}")));
            }
            if self.accepts_writes() && self.unready().is_none() {
                return Ok(Ok(()));
            }
            let failure = "all nodes are ready, but writes fail".to_owned();
            let is_late =
                ready_for.get_or_insert_with(PollTimer::start).poll() > FALSE_READINESS_MAX;
            if is_late { Err(failure) } else { Ok(Err(failure)) }
        })?;
        self.trace("all are ready");
        // A group keeps its setting if each node was a replica when it got the change.
        for line in undo.iter().filter(|line| line.starts_with("CONFIG SET")) {
            let primary = self.primary();
            self.insist(primary, line)?;
        }
        self.keeps_shards = false;
        // They must not outlast the round, since they delay its audits.
        self.lock_holders.drain(..).for_each(|mut holder| drop(holder.read()));
        self.wait_until("a revoked login stays", |it| {
            it.revoked.retain_mut(|login| login.call("PING").is_some());
            it.revoked.is_empty()
        })
    }
}

impl Drop for WorldServers<'_> {
    fn drop(&mut self) {
        for (mark, name) in MARKS.iter().enumerate() {
            let count = self.hosts.iter().map(|host| host.marks.count(mark)).sum();
            statistics::add(&format!("{}{name}", statistics::MARK), count);
        }
    }
}
