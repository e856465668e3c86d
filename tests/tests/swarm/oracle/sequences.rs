//! One order of writes, also across shards. A connection writes 0, 1, 2 and so on to a few keys in
//! turn. So in any state that has existed, the values of those keys are consecutive.
//!
//! Unlike the history of a cell, this can be judged for thousands of reads in a round, on replicas
//! too, and whatever a failover or a power loss has dropped.

use std::{
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::cluster::text;
use fastrand::Rng;

use crate::{
    RuleResult,
    connection::NodeConnection,
    operation::{encode_all, words},
    oracle::replies,
    statistics,
};

/// The keys of a sequence.
const KEYS: u64 = 8;
/// After this time, a client gives up a node that has stalled.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const CREATE_INDEX: &str = "FT._CREATEIFNX steps PREFIX 1 step: SCHEMA s NUMERIC n NUMERIC";

/// The sequences of a round. Each belongs to one connection.
pub(crate) struct WriteSequences {
    ports: Vec<u16>,
    /// The number of the first, which no other round has.
    first: usize,
    /// For each, the value from which on its writes may have been refused.
    refused_from: Mutex<Vec<u64>>,
    /// A shard may refuse a write while others accept theirs, and the reply may not arrive.
    may_refuse_unseen: bool,
    pub is_over: AtomicBool,
}

/// A read that has found values which are not consecutive.
pub(crate) struct WrongView {
    nth: usize,
    highest: u64,
    description: String,
}

impl WriteSequences {
    pub(crate) fn new(ports: Vec<u16>, round: usize, may_refuse_unseen: bool) -> Self {
        let (refused_from, is_over) = Default::default();
        Self { ports, first: round * 100_000, refused_from, may_refuse_unseen, is_over }
    }

    fn refused_from(&self) -> MutexGuard<'_, Vec<u64>> {
        self.refused_from.lock().expect("no client panics")
    }

    fn connect(port: u16) -> Option<NodeConnection> {
        NodeConnection::open(port, 2).inspect(|it| it.set_timeout(REPLY_TIMEOUT))
    }

    /// Writes to whichever node is a primary, until the round is over.
    pub(crate) fn write(&self, mut rng: Rng) {
        while !self.is_over.load(Ordering::Relaxed) {
            self.write_one(self.ports[rng.usize(..self.ports.len())], &mut rng);
            thread::sleep(Duration::from_millis(20));
        }
    }

    fn write_one(&self, port: u16, rng: &mut Rng) -> Option<()> {
        let mut connection = Self::connect(port)?;
        let is_primary = connection.info("replication", "role")? == "master";
        if !is_primary || replies::refusal(&connection.call(CREATE_INDEX)?).is_some() {
            return None;
        }
        let nth = self.refused_from().len();
        self.refused_from().push(u64::MAX);
        let (id, mut next) = (self.first + nth, 0);
        while !self.is_over.load(Ordering::Relaxed) {
            let values = next..next + rng.u64(1..=3 * KEYS);
            let write = |n| words(&format!("HSET step:{id}:{} s {id} n {n}", n % KEYS));
            let mut requests = Vec::from_iter(values.clone().map(write));
            if rng.u8(..3) == 0 {
                requests = [vec![words("MULTI")], requests, vec![words("EXEC")]].concat();
            }
            let is_sent = connection.exchange(&encode_all(&requests), 0).is_some();
            for _ in &requests {
                let reply = is_sent.then(|| connection.read()).flatten();
                let is_refused = reply.as_ref().map(|it| replies::first_refusal(it).is_some());
                if is_refused.unwrap_or(self.may_refuse_unseen) {
                    self.refused_from()[nth] = next;
                }
                is_refused.filter(|is_refused| !is_refused)?;
            }
            next = values.end;
            thread::sleep(Duration::from_millis(rng.u64(..10)));
        }
        None
    }

    /// Reads the newest sequence on any node, until the round is over.
    pub(crate) fn read(&self, mut rng: Rng) -> Vec<WrongView> {
        let mut wrong = Vec::new();
        while !self.is_over.load(Ordering::Relaxed) {
            let port = self.ports[rng.usize(..self.ports.len())];
            if let Some(mut connection) = Self::connect(port) {
                let newest = || self.refused_from().len().checked_sub(1);
                let views = (0..30).map_while(|_| {
                    thread::sleep(Duration::from_millis(rng.u64(..4)));
                    self.view((&mut connection, port), newest()?, rng.usize(..3)).ok()
                });
                wrong.extend(views.flatten());
            }
            thread::sleep(Duration::from_millis(10));
        }
        wrong
    }

    /// Reads a sequence by a transaction, a search or an aggregation. Keys may be missing, as after
    /// a flush. Fails without a reply.
    fn view(
        &self,
        (connection, port): (&mut NodeConnection, u16),
        nth: usize,
        kind: usize,
    ) -> RuleResult<Option<WrongView>> {
        let id = self.first + nth;
        let reads = String::from_iter((0..KEYS).map(|key| format!("HGETALL step:{id}:{key};")));
        let lines = [
            format!("MULTI;{reads}EXEC"),
            format!("FT.SEARCH steps @s:[{id},{id}]"),
            format!("FT.AGGREGATE steps @s:[{id},{id}] LOAD 1 @n"),
        ];
        let requests = Vec::from_iter(lines[kind].split(';').map(words));
        let all = connection.exchange(&encode_all(&requests), requests.len()).ok_or("no reply")?;
        let rows = all.last().into_iter().flat_map(replies::parts);
        let fields = rows.flat_map(|row| replies::parts(row).as_chunks().0);
        let value = |[name, value]: &[RespValue; 2]| {
            text(value).parse::<u64>().ok().filter(|_| text(name) == "n")
        };
        let values = Vec::from_iter(fields.filter_map(value));
        let Some((&lowest, &highest)) = values.iter().min().zip(values.iter().max()) else {
            return Ok(None);
        };
        statistics::count(["sequences read", "sequences searched", "sequences aggregated"][kind]);
        let description = format!("{values:?} by '{}' on port {port}", lines[kind]);
        Ok((highest - lowest >= KEYS).then_some(WrongView { nth, highest, description }))
    }

    /// Judges the reads, and what each node has kept of all sequences.
    pub(crate) fn judge(&self, mut wrong: Vec<WrongView>) -> RuleResult {
        let refused_from = self.refused_from().clone();
        for port in self.ports.iter().copied() {
            let Some(mut connection) = Self::connect(port) else { continue };
            let view = |nth| self.view((&mut connection, port), nth, 0).ok();
            wrong.extend((0..refused_from.len()).map_while(view).flatten());
        }
        match wrong.iter().find(|view| view.highest < refused_from[view.nth]) {
            Some(view) => Err(format!("a state that never existed: {}", view.description)),
            None => Ok(()),
        }
    }
}
