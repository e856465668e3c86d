//! The clients of a simulated group. Each node has two writers and a reader, which stay with it
//! even when it is partitioned or deposed.
//!
//! A writer appends to its own list and transfers amounts between its own two accounts. A reader
//! reads the data of any writer. A deposed primary is therefore asked for keys that only the new
//! primary has changed, with no pending write of its own to delay the reply.
//!
//! Invariants:
//! - A list contains each acknowledged number exactly once, at the index that the reply reported.
//! - A reply reflects everything that was acknowledged or read before the request was sent.
//! - No reply shows a partial transaction.

use std::collections::BTreeSet;

use eagle_node::origin::{ConnId, Peer};
use eagle_resp::Value;

use super::{Group, member::Member};
use crate::wire::encode;

/// Clients per node. The last one is the reader.
const OF_A_NODE: usize = 3;

/// The two kinds of data of a writer. Both only grow.
#[derive(Clone, Copy, Debug)]
enum Kind {
    List,
    Accounts,
}

/// A request that awaits its reply.
#[derive(Clone, Copy, Debug)]
struct Asked {
    /// The writer whose data it accesses.
    of: usize,
    kind: Kind,
    /// The sequence number, if it is a write.
    writes: Option<u64>,
    /// The minimum valid result.
    least: u64,
    /// When the client gives up.
    until_ms: u64,
}

#[derive(Debug, Default)]
struct Caller {
    /// Its connection, and the node's start count when it connected.
    at: Option<((usize, ConnId), u64)>,
    asked: Option<Asked>,
    next: u64,
    /// The acknowledged numbers, each with the resulting list length.
    appended: Vec<(u64, u64)>,
    /// The highest results seen for its list and for its accounts.
    known: [u64; 2],
}

/// All clients of a group.
#[derive(Debug)]
pub struct Clients {
    clients: Vec<Caller>,
    rng: fastrand::Rng,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Reads that got a reply.
    pub read: u64,
    /// Whether the writers are paused.
    pub(super) is_lull: bool,
}

/// With two cores, the keys of a node's writers are on both shards.
fn key(of: usize, what: &str) -> String {
    format!("{{{}}}{of}:{what}", ["a", "b"][of % 2])
}

impl Asked {
    fn requests(self) -> Vec<u8> {
        let [list, from, to] = ["list", "from", "to"].map(|what| key(self.of, what));
        let line = |words: &[&str]| encode(&words.iter().map(|w| w.as_bytes()).collect::<Vec<_>>());
        match (self.kind, self.writes) {
            (Kind::List, Some(number)) => line(&["RPUSH", &list, &number.to_string()]),
            (Kind::List, None) => line(&["LLEN", &list]),
            (Kind::Accounts, Some(_)) => {
                [&["MULTI"][..], &["DECR", &from], &["INCR", &to], &["EXEC"]].map(line).concat()
            }
            (Kind::Accounts, None) => line(&["MGET", &from, &to]),
        }
    }

    /// The last reply, once all have arrived.
    fn reply(self, mut bytes: &[u8]) -> Option<Value> {
        let before = if let (Kind::Accounts, Some(_)) = (self.kind, self.writes) { 3 } else { 0 };
        for _ in 0..before {
            bytes = &bytes[Value::parse(bytes).expect("well-formed")?.1..];
        }
        Value::parse(bytes).expect("well-formed").map(|(reply, _)| reply)
    }
}

fn number(value: &Value) -> Option<i64> {
    match value {
        Value::Integer(number) => Some(*number),
        Value::Bulk(text) => String::from_utf8_lossy(text).parse().ok(),
        Value::Null => Some(0),
        _ => None,
    }
}

/// The list length or the transferred amount, or `None` if the reply is invalid.
fn shown(reply: &Value) -> Option<u64> {
    let shown = match reply {
        Value::Array(both) => {
            let [from, to] = &both[..] else { return None };
            number(to).filter(|to| number(from) == Some(-to))
        }
        length => number(length),
    };
    shown?.try_into().ok()
}

impl Clients {
    /// Creates the clients of all members.
    #[must_use]
    pub fn new(seed: u64, group: &Group) -> Self {
        let clients = (0..OF_A_NODE * group.members.len()).map(|_| Caller::default()).collect();
        let rng = fastrand::Rng::with_seed(seed ^ 0xC11E);
        Self { clients, rng, acknowledged: 0, read: 0, is_lull: false }
    }

    /// Each client sends its next request, or reads a reply.
    ///
    /// # Errors
    /// If a reply violates an invariant.
    pub(super) fn step(&mut self, group: &mut Group) -> Result<(), String> {
        for client in 0..self.clients.len() {
            let (node, caller) = (client / OF_A_NODE, &mut self.clients[client]);
            let member = &mut group.members[node];
            if !member.is_up() || caller.at.is_some_and(|(_, start)| start != member.starts) {
                (caller.at, caller.asked) = (None, None);
            } else if let (Some(asked), Some((at, _))) = (caller.asked, caller.at) {
                let connection = member.sim.connection(at);
                if let Some(reply) = asked.reply(&connection.received) {
                    caller.asked = None;
                    self.take(asked, &reply).map_err(|why| format!("node {node} {why}"))?;
                } else if connection.closed || group.ms >= asked.until_ms {
                    member.sim.vanish(at);
                    (caller.at, caller.asked) = (None, None);
                }
            } else {
                self.ask(member, client, group.ms);
            }
        }
        Ok(())
    }

    fn ask(&mut self, member: &mut Member, client: usize, ms: u64) {
        let reads = client % OF_A_NODE == OF_A_NODE - 1;
        // Error replies prove nothing, so clients rarely use a node that seems not to serve.
        let pause = match (member.serves(), reads) {
            (true, true) => 3,
            (true, false) => 8,
            (false, _) => 100,
        };
        if self.is_lull && !reads || self.rng.u8(..pause) > 0 {
            return;
        }
        let writers = self.rng.usize(..self.clients.len() / OF_A_NODE) * OF_A_NODE;
        let of = if reads { writers + self.rng.usize(..OF_A_NODE - 1) } else { client };
        let kind = if self.rng.u8(..4) == 0 { Kind::Accounts } else { Kind::List };
        let least = self.clients[of].known[kind as usize] + u64::from(!reads);
        // A writer waits for delayed replies. A reader soon tries another key.
        let until_ms = ms + if reads { self.rng.u64(30..200) } else { self.rng.u64(200..5_000) };
        let caller = &mut self.clients[client];
        caller.next += 1;
        let asked = Asked { of, kind, writes: (!reads).then_some(caller.next), least, until_ms };
        let open = caller.at.map(|(at, _)| at).filter(|at| !member.sim.connection(*at).closed);
        let core = self.rng.usize(..member.sim.cores.len());
        let at = open.unwrap_or_else(|| member.sim.connect(core));
        (caller.at, caller.asked) = (Some((at, member.starts)), Some(asked));
        member.sim.forget_received(at);
        member.sim.send(at, &asked.requests());
    }

    fn take(&mut self, asked: Asked, reply: &Value) -> Result<(), String> {
        if matches!(reply, Value::Error(_)) {
            return Ok(());
        }
        let Asked { of, kind, writes, least, .. } = asked;
        let Some(shown) = shown(reply).filter(|shown| *shown >= least) else {
            let what = if writes.is_some() { "a write" } else { "a read" };
            return Err(format!("returns {reply:?} to {what} of {kind:?} {of}, not {least}"));
        };
        let writer = &mut self.clients[of];
        writer.known[kind as usize] = writer.known[kind as usize].max(shown);
        if let (Kind::List, Some(number)) = (kind, writes) {
            writer.appended.push((number, shown));
        }
        self.acknowledged += u64::from(writes.is_some());
        self.read += u64::from(writes.is_none());
        Ok(())
    }

    /// Compares each member's data with the acknowledged writes. All members must be in sync.
    ///
    /// # Errors
    /// If an acknowledged write is lost, or a write is duplicated.
    pub fn compare(&mut self, group: &mut Group) -> Result<(), String> {
        self.is_lull = true;
        group.pass(self, 1_000)?;
        for node in 0..group.members.len() {
            for of in 0..self.clients.len() {
                self.compare_writer(&mut group.members[node], of)
                    .map_err(|why| format!("node {node}, client {of}: {why}{group:?}"))?;
            }
        }
        Ok(())
    }

    fn compare_writer(&self, member: &mut Member, of: usize) -> Result<(), String> {
        let (sim, writer) = (&mut member.sim, &self.clients[of]);
        let at = sim.connect_as(0, Peer::Node { holds: false });
        let accounts = sim.ask(at, &["MGET", &key(of, "from"), &key(of, "to")]);
        if shown(&accounts).is_none_or(|moved| moved < writer.known[Kind::Accounts as usize]) {
            return Err(format!("the accounts have {accounts:?}, and {:?} is known", writer.known));
        }
        let reply = sim.ask(at, &["LRANGE", &key(of, "list"), "0", "-1"]);
        let Value::Array(found) = reply else { return Err(format!("{reply:?}")) };
        let found: Vec<u64> = found.iter().filter_map(shown).collect();
        if found.iter().collect::<BTreeSet<_>>().len() < found.len() {
            return Err(format!("a number is there twice: {found:?}"));
        }
        // Unacknowledged writes may be present too.
        let is_lost = |(number, len): &&(u64, u64)| found.get(*len as usize - 1) != Some(number);
        match writer.appended.iter().find(is_lost) {
            Some((number, len)) => Err(format!("{number} was acknowledged at {len}: {found:?}")),
            None => Ok(()),
        }
    }
}
