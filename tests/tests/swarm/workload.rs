//! The application: a few clients that send short pipelines at the same moments, find the primary
//! of each cell, and record what they see.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::{MarkAction, MarkFile};
use eagle_resp::RespValue;
use eagle_tests::cluster::text;
use fastrand::Rng;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::{
    RuleResult,
    cell::{KeyCell, TAGS},
    client::{AppClient, ClientDeparture},
    commands::CommandMix,
    connection::{NodeConnection, wait_for},
    events::faults::MARK_DELAY,
    operation::{CellOperation, RequestForm, now},
    oracle::{
        history::OperationRecord,
        replies::{self, PermittedFailure},
    },
    recipe::WorldRecipe,
    statistics,
};

/// How long a burst waits for its replies, in microseconds. Slower clients miss the next one.
const BURST_US: u64 = 40_000;
/// A client that waits longer than this makes the others try another node.
const REROUTE_AFTER_US: u64 = 400_000;
/// The bursts of a round that follow each other without a pause.
const BURSTS_MIN: u64 = 6;

/// What makes the clients send their next operations early.
pub(crate) struct BurstSignals {
    /// From the events. It is closed when they have ended.
    pub requests: Receiver<()>,
    /// The marks at which a node will sleep. It is in a rare state then.
    pub delays: Vec<(Arc<MarkFile>, usize)>,
}

impl BurstSignals {
    /// Waits for a signal, or for so many milliseconds. Returns false once the events have ended.
    fn wait(&mut self, time_ms: u64) -> bool {
        let deadline = Instant::now() + Duration::from_millis(time_ms);
        loop {
            let (left, count) =
                (deadline.saturating_duration_since(Instant::now()), self.delays.len());
            let request =
                self.requests.recv_timeout(if count > 0 { left.min(MARK_DELAY / 4) } else { left });
            self.requests.try_iter().for_each(drop);
            self.delays.retain(|(marks, mark)| marks.action(*mark) != MarkAction::None);
            if request != Err(RecvTimeoutError::Timeout)
                || left.is_zero()
                || self.delays.len() < count
            {
                return request != Err(RecvTimeoutError::Disconnected);
            }
        }
    }
}

pub(crate) struct ClientWorkload<'a> {
    recipe: &'a WorldRecipe,
    mix: CommandMix,
    rng: Rng,
    /// The client port of each node, and the port that the application uses.
    ports: Vec<(u16, u16)>,
    /// The node that is believed to serve each of [`TAGS`]. Outside a cluster only the first
    /// counts.
    routes: [usize; TAGS.len()],
    clients: Vec<AppClient>,
    clients_per_node: usize,
    /// Operations that are to be repeated on another node, after `ASKING`.
    asked: Vec<(usize, CellOperation)>,
    pub cells: Vec<KeyCell>,
    pub permits: BTreeSet<PermittedFailure>,
    pub records: Vec<OperationRecord>,
    last_number: u32,
    buffer: Vec<u8>,
}

impl<'a> ClientWorkload<'a> {
    pub(crate) fn new(recipe: &'a WorldRecipe, mix: CommandMix, ports: Vec<(u16, u16)>) -> Self {
        let mut rng = recipe.rng("workload");
        Self {
            recipe,
            mix,
            clients_per_node: if recipe.has("light-load") { 2 } else { rng.usize(2..=4) },
            rng,
            ports,
            routes: [0; TAGS.len()],
            clients: Vec::new(),
            asked: Vec::new(),
            cells: Vec::new(),
            permits: BTreeSet::new(),
            records: Vec::new(),
            last_number: 0,
            buffer: vec![0; 64 << 10],
        }
    }

    /// The cells that are in use in a round.
    pub(crate) fn live_cells(&self, round: usize) -> Vec<usize> {
        self.cells.iter().filter(|cell| cell.last_round >= round).map(|cell| cell.id).collect()
    }

    /// Replaces the cells that are no longer in use.
    pub(crate) fn add_cells(&mut self, round: usize) -> RuleResult {
        let count = if self.recipe.has("light-load") { 1 } else { self.rng.usize(1..=3) };
        for _ in self.live_cells(round).len()..count {
            let cell = KeyCell::draw(self.cells.len(), round, self.recipe, &mut self.rng);
            let creation = cell.creation(self.recipe, &mut self.rng);
            self.cells.push(cell);
            creation.into_iter().try_for_each(|operation| self.run_alone(&operation).map(drop))?;
        }
        Ok(())
    }

    /// Sends bursts until the events have ended. They become rarer, unless a signal asks for one.
    pub(crate) fn run(
        &mut self,
        round: usize,
        wall_ms: u64,
        signals: &mut BurstSignals,
    ) -> RuleResult {
        let (live, mut served) = (self.live_cells(round), 0_u64);
        let bursts_min = if self.recipe.has("light-load") { 1 } else { BURSTS_MIN };
        for count in 0.. {
            let before = self.records.len();
            self.send_burst(&live, wall_ms);
            self.receive(BURST_US)?;
            let is_served = |it: &OperationRecord| {
                it.result.as_ref().is_some_and(|it| replies::first_refusal(it).is_none())
            };
            let was_served = self.records[before..].iter().any(is_served);
            if was_served && self.rng.bool() {
                for cell in &live {
                    self.send(
                        self.routes[self.route(Some(*cell))],
                        self.cells[*cell].audit(),
                        false,
                    );
                }
                self.receive(BURST_US)?;
            }
            let pause_ms = if was_served {
                served += 1;
                served.saturating_sub(bursts_min).pow(2) * BURSTS_MIN / bursts_min
            } else {
                (10 + count) * if bursts_min == 1 { 2 } else { 1 }
            };
            if !signals.wait(pause_ms) && count >= bursts_min {
                break;
            }
        }
        Ok(())
    }

    fn route(&self, cell: Option<usize>) -> usize {
        cell.filter(|_| self.recipe.is_cluster()).map_or(0, |cell| self.cells[cell].tag)
    }

    fn send_burst(&mut self, live: &[usize], wall_ms: u64) {
        for (node, operation) in std::mem::take(&mut self.asked) {
            self.send(node, vec![operation], true);
        }
        let focus = self.rng.choice(live).copied().filter(|_| self.rng.bool());
        for nth in 0..self.clients_per_node {
            let first = focus.unwrap_or(live[self.rng.usize(..live.len())]);
            let is_long = self.recipe.has("long-pipelines") && nth == 0 && self.rng.u8(..3) == 0;
            // Raft takes its time for each change of a definition, so many would overlap.
            let is_slow = self.cells[first].has("users")
                || self.cells[first].has("indexes") && self.recipe.is_cluster();
            let count = if is_slow {
                2
            } else if is_long {
                12
            } else {
                self.rng.usize(1..=4)
            };
            let mut operations: Vec<CellOperation> = Vec::new();
            for _ in 0..count {
                let is_fixed = focus.is_some() || is_long || self.recipe.is_cluster();
                let cell =
                    &self.cells[if is_fixed { first } else { live[self.rng.usize(..live.len())] }];
                let mut operation = self.mix.operation(cell, wall_ms, &mut self.rng);
                // A long pipeline repeats one command, as a bulk load does.
                let name = |operation: &CellOperation| {
                    (operation.form.clone(), operation.commands[0].spec.name)
                };
                for _ in 0..if is_long { 50 } else { 0 } {
                    if operations.first().is_some_and(|first| name(first) != name(&operation)) {
                        operation = self.mix.operation(cell, wall_ms, &mut self.rng);
                    }
                }
                let is_audit = !is_long && self.rng.u8(..6) == 0;
                operations.push(if is_audit { cell.audit().swap_remove(0) } else { operation });
            }
            let node = self.routes[self.route(Some(first))];
            let departures = [
                ClientDeparture::Close,
                ClientDeparture::HalfClose,
                ClientDeparture::Reset,
                ClientDeparture::StopReading(now() + 2 * BURST_US),
            ];
            let departure = self
                .rng
                .choice(departures)
                .filter(|_| self.recipe.has("departures") && self.rng.u8(..8) == 0);
            if let Some(client) = self.send(node, operations, false) {
                client.departure = departure;
            }
        }
    }

    /// Queues operations on an idle connection to a node, if there can be one.
    fn send(
        &mut self,
        node: usize,
        operations: Vec<CellOperation>,
        is_asking: bool,
    ) -> Option<&mut AppClient> {
        let is_usable = |client: &AppClient| {
            let stays = matches!(client.departure, None | Some(ClientDeparture::StopReading(_)));
            client.node == node && client.is_idle() && stays
        };
        if !self.clients.iter().any(is_usable) {
            let busy = self.clients.iter_mut().filter(|client| client.node == node);
            let waits = Vec::from_iter(busy.filter_map(|client| {
                let is_new = client.id.is_none();
                client.oldest().map(|it| {
                    !it.operation.may_block()
                        && (is_new || now().saturating_sub(it.sent) > REROUTE_AFTER_US)
                })
            }));
            self.last_number += 1;
            let connect =
                || AppClient::connect(self.last_number, node, self.ports[node].1, self.recipe);
            let Some(client) = (waits.len() <= self.clients_per_node).then(connect).flatten()
            else {
                if waits.is_empty() || waits.contains(&true) {
                    self.avoid(node);
                }
                return None;
            };
            self.clients.push(client);
        }
        let client = self.clients.iter_mut().find(|client| is_usable(client))?;
        for operation in operations {
            self.last_number += 1;
            let record = OperationRecord::single(operation, (u64::MAX, u64::MAX), RespValue::Null);
            let (connection, sequence) = (Some(client.number), self.last_number);
            client
                .push(OperationRecord { connection, sequence, result: None, ..record }, is_asking);
        }
        Some(client)
    }

    /// Makes the routes to a node lead to the next one.
    fn avoid(&mut self, node: usize) {
        let routes = self.routes.iter_mut().filter(|route| **route == node);
        routes.for_each(|route| *route = (node + 1) % self.ports.len());
    }

    /// Drives the clients until all are idle, or for so many microseconds.
    fn receive(&mut self, time_us: u64) -> RuleResult {
        let deadline = now() + time_us;
        loop {
            for _ in 0..self.clients.len() {
                let mut client = self.clients.remove(0);
                let mut ended = Vec::new();
                client.step(&mut ended, &mut self.buffer);
                for record in ended {
                    client.is_closed |= !self.note(record, client.node) && client.is_idle();
                }
                if client.is_closed { self.close(client)? } else { self.clients.push(client) }
            }
            if self.clients.iter().all(AppClient::is_idle) || now() > deadline {
                return Ok(());
            }
            let reading = self.clients.iter().filter(|client| client.is_reading());
            let mut sockets =
                Vec::from_iter(reading.map(|it| PollFd::new(&it.stream, PollFlags::IN)));
            let _ = poll(&mut sockets, Some(&Timespec { tv_sec: 0, tv_nsec: 5_000_000 }));
        }
    }

    /// Records an answered operation, and follows its redirection. Returns whether the node serves.
    fn note(&mut self, mut record: OperationRecord, node: usize) -> bool {
        let (operation, result) = (&record.operation, record.result.as_ref().expect("a reply"));
        if operation.form != RequestForm::Plain && matches!(result, RespValue::Array(_)) {
            let replies = operation.commands.iter().zip(replies::parts(result));
            replies.for_each(|(command, reply)| statistics::count_success(&command.args, reply));
        }
        let refusal = replies::first_refusal(result);
        let line = refusal.map(text).unwrap_or_default();
        let port = line.rsplit(':').next().and_then(|port| port.parse().ok());
        match self.ports.iter().position(|ports| Some(ports.0) == port) {
            Some(owner) if line.contains("MOVED") => {
                self.routes[self.route(operation.cell)] = owner;
            }
            Some(target) if operation.form != RequestForm::Watched => {
                self.asked.push((target, operation.clone()));
            }
            _ => {}
        }
        let serves = refusal.and_then(replies::refusal) != Some(PermittedFailure::Outage);
        // No redirection leads a command without keys to a primary.
        if self.recipe.is_cluster() && line.starts_with("READONLY") {
            self.avoid(node);
            return true;
        }
        let has_failed = matches!(replies::parts(result), [RespValue::Error(_)]);
        if has_failed
            && self.is_proposal(operation)
            && self.permits.contains(&PermittedFailure::Outage)
        {
            record = OperationRecord {
                result: None,
                is_optional: true,
                connection: None,
                ended: u64::MAX,
                abandoned: now(),
                ..record
            };
        }
        self.records.push(record);
        if !serves {
            self.avoid(node);
        }
        serves || !self.permits.contains(&PermittedFailure::Outage)
    }

    /// Whether Raft commits it, which may happen after its client has got an error or has left.
    fn is_proposal(&self, operation: &CellOperation) -> bool {
        let command = &operation.commands[0];
        let is_definition = self.recipe.is_cluster() && command.spec.keys.is_empty();
        !operation.is_read && (is_definition || command.has_word("ACL"))
    }

    /// Records the operations that got no reply. Each has run wholly or not at all.
    fn close(&mut self, client: AppClient) -> RuleResult {
        let has_left = !matches!(client.departure, None | Some(ClientDeparture::StopReading(_)));
        let may = |permit| self.permits.contains(&permit);
        // A client closes by itself on a replica.
        let was_dropped = client.id.is_some() || !client.has_greeting();
        if was_dropped
            && !has_left
            && !may(PermittedFailure::Outage)
            && !may(PermittedFailure::Disconnect)
        {
            let failure = format!("a connection has ended without a cause\n#{}", client.number);
            self.clients.push(client);
            return Err(failure);
        }
        // Requests that are on their way can still run, until the server has dropped the client.
        let mut is_late = may(PermittedFailure::Disconnect) || self.recipe.has("primary-port");
        if let Some(id) = client.id.filter(|_| has_left && !is_late) {
            let connection = NodeConnection::open(self.ports[client.node].0, 2);
            let reply =
                connection.and_then(|mut it| it.call(&format!("CLIENT KILL ID {id} USER app")));
            is_late = !matches!(reply, Some(RespValue::Integer(_)));
        }
        // A request may have been refused although a later one has run.
        let refusals = [
            PermittedFailure::Redirect,
            PermittedFailure::NoMemory,
            PermittedFailure::DiskError,
            PermittedFailure::Busy,
            PermittedFailure::NoRights,
            PermittedFailure::StaleRead,
        ];
        let ends_prefix = client.was_served && !refusals.into_iter().any(may);
        let answers_all = may(PermittedFailure::Handover) && !has_left;
        if client.id.is_none() {
            self.avoid(client.node);
        }
        // No byte of a reply may leave before its writes are durable.
        let mut has_run = ends_prefix && client.has_partial_reply();
        for record in client.into_unanswered() {
            statistics::count("unanswered operations");
            let is_proposal = self.is_proposal(&record.operation);
            // A read of a consumer group has an effect before it blocks.
            if answers_all && !is_proposal && !record.operation.commands[0].has_word("GROUP") {
                continue;
            }
            let ended = if is_late || is_proposal { u64::MAX } else { now() };
            let connection = record.connection.filter(|_| !is_proposal);
            // `WATCH` may have aborted it.
            let ends_prefix = ends_prefix && record.operation.form != RequestForm::Watched;

            self.records.push(OperationRecord {
                ended,
                abandoned: now(),
                connection,
                ends_prefix,
                is_optional: !std::mem::take(&mut has_run),
                ..record
            });
        }
        Ok(())
    }

    /// Waits for all replies. Afterwards no request of the round can take effect any more.
    pub(crate) fn finish(&mut self) -> RuleResult {
        wait_for(|| {
            self.receive(BURST_US)?;
            let mut waiting = None;
            for client in &mut self.clients {
                let (port, id) = (self.ports[client.node].1, client.id);
                let Some(record) = client.oldest() else { continue };
                waiting = Some(format!("no reply: {}", record.operation));
                let (sent, Some(id)) = (now(), id.filter(|_| record.operation.may_block())) else {
                    continue;
                };
                let reply = NodeConnection::open(port, 2)
                    .and_then(|mut it| it.call(&format!("CLIENT UNBLOCK {id}")));
                // It may have reached any operation that this client has sent.
                client.is_unblocked = true;
                let record = client.oldest().expect("it waits");
                // A read of a consumer group has had an effect before.
                if reply == Some(RespValue::Integer(1))
                    && !record.operation.commands[0].has_word("GROUP")
                {
                    (record.sent, record.was_blocked) = (sent, true);
                }
            }
            Ok(waiting.map_or(Ok(()), Err))
        })?;
        self.asked.clear();
        if self.permits.contains(&PermittedFailure::StaleRead) {
            self.records.retain(|record| !record.operation.is_read);
        }
        if self.records.iter().any(|record| record.ended == u64::MAX) {
            self.clients.clear();
            for (port, _) in &self.ports {
                NodeConnection::open(*port, 2).and_then(|mut it| it.call("CLIENT KILL USER app"));
            }
            let ended = now();
            self.records.iter_mut().for_each(|record| record.ended = record.ended.min(ended));
        }
        // An idle client may not have noticed yet that its node has ended, or has lost its role.
        if self.permits.contains(&PermittedFailure::Outage)
            || self.permits.contains(&PermittedFailure::Disconnect)
        {
            self.clients.clear();
        }
        Ok(())
    }

    /// Closes all connections. After a failure, the history then shows what they have sent.
    pub(crate) fn disconnect(&mut self) {
        self.records.extend(self.clients.drain(..).flat_map(AppClient::into_unanswered));
    }

    /// Repeats an operation until it is served, while no other runs.
    pub(crate) fn run_alone(&mut self, operation: &CellOperation) -> RuleResult<OperationRecord> {
        wait_for(|| {
            let before = self.records.len();
            self.send(self.routes[self.route(operation.cell)], vec![operation.clone()], false);
            wait_for(|| {
                self.receive(BURST_US)?;
                Ok(self
                    .clients
                    .iter()
                    .all(AppClient::is_idle)
                    .then_some(())
                    .ok_or(format!("no reply: {operation}")))
            })?;
            let record = self.records.get(before).cloned();
            let result = record.as_ref().and_then(|record| record.result.as_ref());
            let refusal =
                result.map_or(Some(&RespValue::Null), replies::first_refusal).map(replies::show);
            Ok(match (refusal, record) {
                (None, Some(record)) => Ok(record),
                (_, Some(record)) if record.is_optional && self.is_proposal(operation) => {
                    Ok(record)
                }
                (refusal, _) => Err(format!("a cell is not served: {refusal:?}\n{operation}")),
            })
        })
    }
}
