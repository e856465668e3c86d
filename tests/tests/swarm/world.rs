//! Runs one world: rounds of faults under load, an audit after each, and then the oracle.

use std::{
    collections::BTreeSet,
    fs,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::Path,
    sync::{atomic::Ordering, mpsc},
    thread,
};

use eagle_tests::wait::TIMEOUT;

use crate::{
    RuleResult,
    commands::CommandMix,
    connection::NodeConnection,
    deployment::{KnownNames, NODES_MAX, SKEW_MS_MAX, WorldServers},
    directives,
    events::{
        access::ACCESS_EVENTS,
        faults::{self, EventOverlap, KILL_ALL, RoundEvent},
        folders,
    },
    node::{NodeProcess, PORTS_PER_NODE},
    oracle::{
        backups,
        copies::{self, RoundAudits},
        history::{ChannelMessages, OperationRecord, RoundHistory},
        keyspaces,
        model::ModelServer,
        replies::PermittedFailure,
        search,
        sequences::WriteSequences,
        settings,
        subscribers::{ChannelSubscriber, TrackingClient},
    },
    recipe::{REPLICAS, SINGLE, WorldRecipe, all_events},
    statistics,
    workload::{BurstSignals, ClientWorkload},
};

/// The ports of a world's nodes, its model, and a server for copies.
pub(crate) const PORTS: u16 = (NODES_MAX + 2) * PORTS_PER_NODE;
pub(crate) const SPARE_PORT_OFFSET: u16 = (NODES_MAX + 1) * PORTS_PER_NODE;
const ROUNDS: usize = 6;
/// What all nodes get at the start of each round, in the worlds with these ingredients.
const MODES: [(&str, &str); 2] =
    [("cold", "DEBUG COLD ALL"), ("lazy-expiry", "DEBUG SET-ACTIVE-EXPIRE 0")];

struct RunningWorld<'a> {
    recipe: &'a WorldRecipe,
    deployment: WorldServers<'a>,
    workload: ClientWorkload<'a>,
    events: Vec<&'static RoundEvent>,
    /// What is permitted in all further rounds.
    permits: BTreeSet<PermittedFailure>,
    spare: NodeProcess,
    rounds: Vec<RoundHistory>,
    audits: Vec<RoundAudits>,
}

/// Runs a world in the folder `top`, where it leaves its history and logs.
pub(crate) fn run(
    recipe: &WorldRecipe,
    vocabulary: &KnownNames,
    top: &Path,
    port: u16,
) -> RuleResult {
    let mut known = vocabulary.directives.clone();
    if recipe.has("redis") {
        known.retain(|name| {
            ["databases", "acl-", "stream-", "array-"].iter().any(|it| name.starts_with(it))
        });
    }
    let shared_config = directives::draw_for_world(recipe, &known);
    let node = NodeProcess::new(top, "model", port + NODES_MAX * PORTS_PER_NODE);
    let mut model = ModelServer::start(node, recipe, &shared_config)?;
    let commands = &model.commands() & &vocabulary.commands;
    let mix = CommandMix::new(recipe, &commands);
    let deployment = WorldServers::new(recipe, vocabulary, top, port, shared_config);
    let ports = deployment.hosts.iter().map(|host| {
        (
            host.node.port,
            if recipe.has("primary-port") { host.node.primary_port() } else { host.node.port },
        )
    });

    let mut world = RunningWorld {
        recipe,
        workload: ClientWorkload::new(recipe, mix, ports.collect()),
        deployment,
        events: all_events()
            .filter(|it| recipe.has(it.name) && it.shapes & recipe.shape() != 0)
            .collect(),
        permits: BTreeSet::new(),
        spare: NodeProcess::new(top, "copy", port + SPARE_PORT_OFFSET),
        rounds: Vec::new(),
        audits: Vec::new(),
    };
    let result = world.run();
    if result.is_err() {
        world.workload.disconnect();
        world.end_round();
    }
    let RunningWorld { deployment, workload, rounds, .. } = world;
    let may_diverge = rounds.iter().any(RoundHistory::may_lack_storage);
    // A full sync hides a divergence from the audits.
    let divergence = if may_diverge {
        Ok(())
    } else {
        deployment.check_logs("a divergence", "The data here has diverged")
    };
    let result = deployment.check_logs("a crash", "panicked").and(divergence).and(result);
    drop(deployment);
    // A wrong reply explains more than the copy that differs later.
    let complete = &rounds[..rounds.len() - usize::from(result.is_err())];
    let verdict =
        workload.cells.iter().try_for_each(|cell| search::judge(&mut model, cell, complete));
    let result = verdict.and(result);
    if result.is_err() {
        let history = String::from_iter(rounds.iter().map(RoundHistory::to_string));
        fs::write(top.join("history.txt"), history).expect("a writable folder");
    }
    result
}

impl RunningWorld<'_> {
    fn run(&mut self) -> RuleResult {
        let recipe = self.recipe;
        // On a busy machine, a short timeout can cause a failover at any time.
        let has_outages =
            self.events.iter().any(|event| event.permits.contains(&PermittedFailure::Outage));
        self.deployment.has_short_timeout =
            has_outages && recipe.shape() & (SINGLE | REPLICAS) == 0;
        self.permits.extend(self.deployment.has_short_timeout.then_some(PermittedFailure::Outage));
        self.permits.extend(recipe.is_cluster().then_some(PermittedFailure::Redirect));
        self.permits.extend(recipe.has("busy-scripts").then_some(PermittedFailure::Busy));
        self.deployment.form()?;
        self.run_drawn_rounds()?;
        if recipe.has("backup") {
            // The backup must have this round, whatever has happened before.
            backups::await_backup(&mut self.deployment, TIMEOUT)?;
            self.deployment.advance_clocks(SKEW_MS_MAX + 7);
            self.run_round(&[], true)?;
            self.deployment.advance_clocks(SKEW_MS_MAX + 7);
            let permits =
                Vec::from_iter(self.rounds.iter().flat_map(|round| round.permits.clone()));
            self.deployment.round.permits = self.permits.clone();
            backups::check_backup(&mut self.deployment, &mut self.spare, &self.audits, &permits)?;
            if recipe.is_cluster() && recipe.has_any("slot-migration key-migration") {
                backups::check_migrations(&mut self.deployment, &mut self.spare)?;
            }
            if recipe.has("restore-if-empty") {
                self.workload.disconnect();
                folders::restore_at_start(&mut self.deployment)?;
            }
        }
        // With a timeout of an hour, the nodes might wait that long for a lease to end.
        let can_crash =
            self.deployment.has_short_timeout || recipe.shape() & (SINGLE | REPLICAS) != 0;
        self.run_round(if can_crash { &[&KILL_ALL] } else { &[] }, true)
    }

    fn run_drawn_rounds(&mut self) -> RuleResult {
        let recipe = self.recipe;
        let mut rng = recipe.rng("events");
        let mut unused = Vec::new();
        let rounds = match (recipe.has("light-load"), recipe.shape() & (SINGLE | REPLICAS)) {
            (false, _) => ROUNDS,
            (true, 0) => 3 * ROUNDS / 2,
            // These rounds wait for no election, so they are cheap.
            (true, _) => self.events.len().max(3 * ROUNDS / 2),
        };
        let restart = self.events.iter().copied().find(|event| event.name == "restart");
        for number in 0..rounds {
            // Each event begins a round in turn, and first those that cannot follow another.
            if unused.is_empty() {
                unused.clone_from(&self.events);
                rng.shuffle(&mut unused);
                unused.sort_by_key(|event| event.overlap != EventOverlap::Any);
                if recipe.has("many-events") {
                    rng.shuffle(&mut unused);
                    unused.drain(..unused.len().saturating_sub(rounds));
                    // These weaken the oracle for all later rounds, so they come last.
                    unused.sort_by_key(|event| !event.is_lasting());
                }
            }
            let mut events = Vec::from_iter(unused.pop());
            if events.iter().all(|first| first.overlap != EventOverlap::Alone) {
                let others = (0..rng.usize(..3)).filter_map(|_| rng.choice(&self.events).copied());
                let may_last = !recipe.has("many-events") || 2 * number >= rounds;
                let others = others.filter(|event| may_last || !event.is_lasting());
                events.extend(others.filter(|event| event.overlap == EventOverlap::Any));
                // Most faults last until the round ends, so a stop and a start meet them.
                events.extend(restart.filter(|_| rng.u8(..4) == 0));
            }
            self.run_round(&events, false)?;
            // No sum of these is an expiry time. Redis keeps a key in that millisecond too.
            let steps_ms = if recipe.has("expiry") { &[107, 607, 1507, 3007][..] } else { &[107] };
            let long_ms = if recipe.has("long-steps") && rng.u8(..3) == 0 { 3_600_000 } else { 0 };
            self.deployment.advance_clocks(steps_ms[rng.usize(..steps_ms.len())] + long_ms);
        }
        Ok(())
    }

    fn run_round(&mut self, events: &[&RoundEvent], audits_all: bool) -> RuleResult {
        let (number, wall_ms) = (self.rounds.len(), self.deployment.wall_ms);
        let mut permits = self.permits.clone();
        permits.extend(events.iter().flat_map(|event| event.permits));
        if permits.contains(&PermittedFailure::Handover) {
            // The former primary closes connections after scripts, for a node timeout.
            let has_scripts = self.recipe.has_any(
                "scripts opaque-scripts functions admin-transactions inspection primary-port",
            );
            self.permits.extend(has_scripts.then_some(PermittedFailure::Disconnect));
            if !permits.insert(PermittedFailure::Outage) {
                permits.remove(&PermittedFailure::Handover);
            }
        }
        if events.iter().any(|event| event.is_lasting()) {
            self.permits.extend([
                PermittedFailure::Outage,
                PermittedFailure::Exit,
                PermittedFailure::DiskError,
            ]);
            self.permits.extend(permits.get(&PermittedFailure::Damage));
        }
        self.workload.permits = permits.clone();
        self.deployment.round = RoundHistory { wall_ms, permits, ..RoundHistory::default() };
        for (_, line) in MODES.iter().filter(|(name, _)| self.recipe.has(name)) {
            self.deployment.hosts.iter().for_each(|host| drop(host.node.ask(line)));
        }
        // A snapshot holds every cell, also those that this round does not use.
        let saves = events.iter().any(|event| event.name == "snapshot");
        let oldest = if audits_all || saves { 0 } else { number };
        self.remove_expired(&self.workload.live_cells(oldest))?;
        let (listeners, primary) = self.connect_listeners();
        self.workload.add_cells(number)?;
        let live = self.workload.live_cells(if audits_all { 0 } else { number });
        let mode = ["ON", "ON BCAST"][number % 2];
        let cells = live.iter().map(|id| &self.workload.cells[*id]);
        let tracker =
            self.recipe.has("tracking").then(|| TrackingClient::connect(primary, mode, cells));
        self.run_beside_sequences(events, &live)?;
        self.workload.finish()?;
        if self.recipe.has("short-lives") {
            let cells = self.workload.live_cells(number + 1).into_iter();
            let rng = &mut self.deployment.rng;
            let operations =
                Vec::from_iter(cells.flat_map(|id| self.workload.cells[id].short_lives(rng)));
            operations.iter().try_for_each(|it| self.workload.run_alone(it).map(drop))?;
        }
        let affects_all = self.has_flushed();
        let has_copy = self.deployment.snapshot.is_some() || self.deployment.copies_folder;
        let audited =
            if affects_all || has_copy { self.workload.live_cells(0) } else { live.clone() };
        self.remove_expired(&Vec::from_iter(
            audited.iter().copied().filter(|id| !live.contains(id)),
        ))?;
        self.audit(audited, wall_ms)?;
        self.check_listeners(listeners, tracker, primary)?;
        self.end_round();
        Ok(())
    }

    /// Whether an operation of this round concerns all cells.
    fn has_flushed(&self) -> bool {
        self.workload.records.iter().any(|record| record.operation.cell.is_none())
    }

    /// Runs the events, in some rounds with [`WriteSequences`]. Damage may revert single keys, and
    /// what operators do to folders and users expects no further writer.
    fn run_beside_sequences(&mut self, events: &[&RoundEvent], live: &[usize]) -> RuleResult {
        let others = || folders::FOLDER_EVENTS.iter().chain(ACCESS_EVENTS);
        if !self.recipe.has("sequences")
            || self.deployment.round.permits.contains(&PermittedFailure::Damage)
            || events.iter().any(|event| others().any(|other| other.name == event.name))
        {
            return self.run_events(events, live);
        }
        let ports = self.deployment.hosts.iter().map(|host| host.node.port).collect();
        let may_refuse = self.deployment.round.may_lack_storage();
        let sequences = &WriteSequences::new(ports, self.rounds.len(), may_refuse);
        let [first, second] = [(); 2].map(|()| self.deployment.rng.fork());
        let wrong = thread::scope(|scope| {
            scope.spawn(move || sequences.write(first));
            let reader = scope.spawn(move || sequences.read(second));
            // The scope waits for them also after a panic.
            let result = catch_unwind(AssertUnwindSafe(|| self.run_events(events, live)));
            sequences.is_over.store(true, Ordering::Relaxed);
            let result = result.unwrap_or_else(|panic| resume_unwind(panic));
            result.map(|()| reader.join().expect("no reader panics"))
        })?;
        sequences.judge(wrong)
    }

    /// Runs the clients beside the events, and until all nodes are ready again.
    fn run_events(&mut self, events: &[&RoundEvent], live: &[usize]) -> RuleResult {
        let (deployment, (sender, bursts)) = (&mut self.deployment, mpsc::channel());
        let cell = &self.workload.cells[live[deployment.rng.usize(..live.len())]];
        deployment.live_keys = cell.all_keys().into_iter().cloned().collect();
        deployment.bursts = Some(sender);
        // Only the first commands of a round find keys that have just expired.
        let starts_late = self.recipe.has("short-lives");
        deployment.skipped_bursts = if starts_late { deployment.rng.u8(..3) } else { 0 };
        let mut signals =
            BurstSignals { requests: bursts, delays: faults::delay_marks(deployment) };
        let (number, wall_ms) = (self.rounds.len(), deployment.wall_ms);
        thread::scope(|scope| {
            let operator = scope.spawn(|| {
                let result = events.iter().try_for_each(|event| {
                    deployment.trace(format!("-- {}", event.name));
                    statistics::count(&format!("event {}", event.name));
                    (event.run)(deployment).and_then(|()| deployment.supervise())
                });
                let result = result.and_then(|()| deployment.heal());
                deployment.bursts = None;
                result
            });
            if starts_late {
                let _ = signals.requests.recv();
            }
            let result = self.workload.run(number, wall_ms, &mut signals);
            operator.join().expect("no operator panics").and(result)
        })
    }

    fn remove_expired(&mut self, cells: &[usize]) -> RuleResult {
        let operations =
            Vec::from_iter(cells.iter().flat_map(|id| self.workload.cells[*id].expiry()));
        operations.iter().try_for_each(|it| self.workload.run_alone(it).map(drop))
    }

    /// Two subscribers, and the port of their node.
    fn connect_listeners(&mut self) -> (Vec<Option<ChannelSubscriber>>, u16) {
        let primary = self.deployment.primary();
        let port = self.deployment.node(primary).port;
        let is_possible = self.recipe.has("subscribers") && self.deployment.is_primary(primary);
        (
            Vec::from_iter(
                (0..2).filter(|_| is_possible).map(|_| ChannelSubscriber::connect(port)),
            ),
            port,
        )
    }

    fn check_listeners(
        &mut self,
        subscribers: Vec<Option<ChannelSubscriber>>,
        tracker: Option<Option<TrackingClient>>,
        port: u16,
    ) -> RuleResult {
        let permits = &self.deployment.round.permits;
        if permits.contains(&PermittedFailure::StaleRead) {
            return Ok(());
        }
        let mut is_connected =
            tracker.map_or(Ok(true), |it| it.map_or(Ok(false), TrackingClient::check))?;
        let read =
            |it: Option<ChannelSubscriber>| it?.read_all(&mut NodeConnection::open(port, 2)?);
        let heard: Option<Vec<_>> = subscribers.into_iter().map(read).collect();
        is_connected &= heard.is_some();
        if !is_connected && !self.deployment.round.may_disconnect() {
            return Err("a listener has lost its connection without a cause".into());
        }
        let Some([mut first, mut second]) = heard.and_then(|it| <[_; 2]>::try_from(it).ok()) else {
            return Ok(());
        };
        let cells = &self.workload.cells;
        for heard in [&mut first, &mut second] {
            heard.retain(|(channel, _)| cells.iter().any(|cell| cell.owns_channel(channel)));
        }
        if let Some(at) =
            (0..first.len().max(second.len())).find(|at| first.get(*at) != second.get(*at))
        {
            let show = |heard: &[(Vec<u8>, Vec<u8>)]| {
                Vec::from_iter(heard.iter().skip(at).take(3).map(|(channel, message)| {
                    format!("{} {}", channel.escape_ascii(), message.escape_ascii())
                }))
            };
            return Err(format!(
                "two subscribers differ: {:?} and {:?}",
                show(&first),
                show(&second)
            ));
        }
        let mut messages = ChannelMessages::new();
        first
            .into_iter()
            .for_each(|(channel, message)| messages.entry(channel).or_default().push(message));
        self.deployment.round.heard = Some(messages);
        statistics::count("rounds with judged messages");
        Ok(())
    }

    fn audit(&mut self, cells: Vec<usize>, wall_ms: u64) -> RuleResult {
        let operations =
            Vec::from_iter(cells.into_iter().flat_map(|id| self.workload.cells[id].audit()));
        let records = operations.iter().map(|operation| self.workload.run_alone(operation));
        let records: Vec<_> = records.collect::<RuleResult<_>>()?;
        let is_final = |it: &&OperationRecord| {
            let cell = &self.workload.cells[it.operation.cell.expect("an audit has a cell")];
            cell.last_round == self.rounds.len()
        };
        let final_records = records.iter().filter(is_final).cloned().collect();
        let audits = RoundAudits { wall_ms, records, final_records };
        copies::check_replicas(&mut self.deployment, &audits)?;
        let has_flushed = self.has_flushed();
        keyspaces::check(&mut self.deployment, has_flushed)?;
        settings::check(&self.deployment)?;
        copies::check_folder(&mut self.deployment, &mut self.spare, &audits)?;
        let of_snapshot = copies::audit_snapshot(&mut self.deployment, &mut self.spare, &audits)?;
        self.workload.records.extend(of_snapshot);
        self.audits.push(audits);
        Ok(())
    }

    fn end_round(&mut self) {
        let records = std::mem::take(&mut self.workload.records);
        self.rounds.push(RoundHistory { records, ..std::mem::take(&mut self.deployment.round) });
    }
}
