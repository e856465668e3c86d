//! The clients of a simulated group. Each node has two writers and a reader, which stay with it
//! even when it is partitioned or deposed.
//!
//! A writer appends to its own list and transfers amounts between its own two accounts. A reader
//! reads the data of any writer. A deposed primary is therefore asked for keys that only the new
//! primary has changed, with no pending write of its own to delay the reply.
//!
//! In a failover group the two accounts are on different shards. A client asks for `ROLE` when it
//! connects, as a client of Sentinel does, and expects current data only from a primary.
//!
//! Invariants:
//! - A list contains each acknowledged number exactly once, at the index that the reply reported.
//! - A reply reflects everything that was acknowledged or read before the request was sent.
//! - No reply shows a partial transaction.
//! - A power failure of all nodes undoes no reply that has promised a sync.

use std::collections::BTreeSet;

use eagle_node::{
    config::SyncMode,
    origin::{ConnId, PeerAddr},
};
use eagle_resp::RespValue;

use super::{SimGroup, member::GroupMember};
use crate::raw_client::encode;

/// Clients per node. The last one is the reader.
const CLIENTS_PER_NODE: usize = 3;

/// The two kinds of data of a writer. Both only grow.
#[derive(Clone, Copy, Debug)]
enum DataKind {
    List,
    Accounts,
}

/// Why a reply promises that its data is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncPromise {
    /// The node has `sync always`.
    Configured,
    /// `CLIENT DURABILITY always` precedes the request.
    ClientDurability,
    /// `WAITAOF` follows it.
    WaitAof,
}

/// A request that awaits its reply.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    /// The writer whose data it accesses.
    owner: usize,
    kind: DataKind,
    /// The sequence number, if it is a write.
    write_id: Option<u64>,
    /// The minimum valid result.
    result_min: u64,
    /// When the client gives up.
    deadline_ms: u64,
    /// The request follows a `ROLE`.
    asks_role: bool,
    /// The two accounts are on different shards.
    spans_shards: bool,
    /// The node has been in sync since. A simulated full sync, unlike a real one, lets clients
    /// read while it loads, and is not synced to disk at its end.
    is_in_sync: bool,
    promise: Option<SyncPromise>,
}

#[derive(Debug, Default)]
struct GroupClient {
    /// Its connection, and the node's start count when it connected.
    conn: Option<((usize, ConnId), u64)>,
    request: Option<PendingRequest>,
    next: u64,
    /// The acknowledged numbers, each with the resulting list length.
    appended: Vec<(u64, u64)>,
    /// The highest results seen for its list and for its accounts.
    highest_seen: [u64; 2],
    /// The same among the replies that have promised a sync.
    highest_synced: [u64; 2],
}

/// All clients of a group.
#[derive(Debug)]
pub struct GroupClients {
    clients: Vec<GroupClient>,
    rng: fastrand::Rng,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Reads that got a reply.
    pub read: u64,
    /// Replies that have promised a sync.
    pub synced: u64,
    /// Whether the writers are paused.
    pub(super) are_writes_paused: bool,
}

/// A writer's list and its two accounts. With two cores, a node's writers use both shards.
fn keys(owner: usize, spans_shards: bool) -> [String; 3] {
    let key = |suffix, shift| format!("{{{}}}{owner}:{suffix}", ["a", "b"][(owner + shift) % 2]);
    [key("list", 0), key("from", 0), key("to", usize::from(spans_shards))]
}

impl PendingRequest {
    fn encode_commands(self) -> Vec<u8> {
        let [list, from, to] = keys(self.owner, self.spans_shards);
        let line = |args: &[&str]| encode(&args.iter().map(|w| w.as_bytes()).collect::<Vec<_>>());
        let request = match (self.kind, self.write_id) {
            (DataKind::List, Some(number)) => line(&["RPUSH", &list, &number.to_string()]),
            (DataKind::List, None) => line(&["LLEN", &list]),
            (DataKind::Accounts, Some(_)) => {
                [&["MULTI"][..], &["DECR", &from], &["INCR", &to], &["EXEC"]].map(line).concat()
            }
            (DataKind::Accounts, None) => line(&["MGET", &from, &to]),
        };
        match self.promise {
            Some(SyncPromise::ClientDurability) => {
                [line(&["CLIENT", "DURABILITY", "always"]), request].concat()
            }
            Some(SyncPromise::WaitAof) => [request, line(&["WAITAOF", "1", "0", "0"])].concat(),
            Some(SyncPromise::Configured) | None => request,
        }
    }

    /// The reply with the result, once all have arrived and any `WAITAOF` has succeeded.
    fn reply(self, mut bytes: &[u8]) -> Option<RespValue> {
        let before =
            if let (DataKind::Accounts, Some(_)) = (self.kind, self.write_id) { 3 } else { 0 };
        let sets_durability = self.promise == Some(SyncPromise::ClientDurability);
        for _ in 0..before + usize::from(self.asks_role) + usize::from(sets_durability) {
            bytes = &bytes[RespValue::parse(bytes).expect("well-formed")?.1..];
        }
        let (reply, len) = RespValue::parse(bytes).expect("well-formed")?;
        if self.promise != Some(SyncPromise::WaitAof) {
            return Some(reply);
        }
        RespValue::parse(&bytes[len..]).expect("well-formed")?;
        let is_synced = bytes[len..].starts_with(b"*2\r\n:1");
        (is_synced || matches!(reply, RespValue::Error(_))).then_some(reply)
    }
}

fn number(value: &RespValue) -> Option<i64> {
    match value {
        RespValue::Integer(number) => Some(*number),
        RespValue::Bulk(text) => String::from_utf8_lossy(text).parse().ok(),
        RespValue::Null => Some(0),
        _ => None,
    }
}

/// The list length or the transferred amount, or `None` if the reply is invalid.
fn parse_result(reply: &RespValue) -> Option<u64> {
    let result = match reply {
        RespValue::Array(both) => {
            let [from, to] = &both[..] else { return None };
            number(to).filter(|to| number(from) == Some(-to))
        }
        length => number(length),
    };
    result?.try_into().ok()
}

impl GroupClients {
    /// Creates the clients of all members.
    #[must_use]
    pub fn new(seed: u64, group: &SimGroup) -> Self {
        let clients =
            (0..CLIENTS_PER_NODE * group.members.len()).map(|_| GroupClient::default()).collect();
        let rng = fastrand::Rng::with_seed(seed ^ 0xC11E);
        Self { clients, rng, acknowledged: 0, read: 0, synced: 0, are_writes_paused: false }
    }

    /// No clients, for a simulation that has its own.
    pub(super) fn none() -> Self {
        let (clients, rng) = (Vec::new(), fastrand::Rng::with_seed(0));
        Self { clients, rng, acknowledged: 0, read: 0, synced: 0, are_writes_paused: false }
    }

    /// For each list and pair of accounts, the highest result, and the highest synced one.
    pub(super) fn highest_results(&self) -> Vec<(u64, u64)> {
        self.clients
            .iter()
            .flat_map(|of| of.highest_seen.into_iter().zip(of.highest_synced))
            .collect()
    }

    /// From now on, expects of the replies so far only those that have promised a sync.
    pub(super) fn forget_unsynced(&mut self) {
        for client in &mut self.clients {
            client.highest_seen = client.highest_synced;
            client.appended.retain(|(_, len)| *len <= client.highest_seen[DataKind::List as usize]);
        }
    }

    /// Each client sends its next request, or reads a reply.
    ///
    /// # Errors
    /// If a reply violates an invariant.
    pub(super) fn step(&mut self, group: &mut SimGroup) -> Result<(), String> {
        for client in 0..self.clients.len() {
            let (node, state) = (client / CLIENTS_PER_NODE, &mut self.clients[client]);
            let in_sync = group.committed_group().map(|of| &of.in_sync);
            let is_in_sync = in_sync.is_some_and(|all| all.contains(&group.world.id(node)))
                && group.is_announced(node);
            state.request.iter_mut().for_each(|request| request.is_in_sync &= is_in_sync);
            let member = &mut group.members[node];
            if !member.is_up() || state.conn.is_some_and(|(_, start)| start != member.starts) {
                (state.conn, state.request) = (None, None);
            } else if let (Some(request), Some((conn, _))) = (state.request, state.conn) {
                let connection = member.sim.connection(conn);
                if let Some(reply) = request.reply(&connection.received) {
                    state.request = None;
                    let is_primary = !request.asks_role
                        || connection.received.starts_with(b"*3\r\n$6\r\nmaster");
                    if !is_primary {
                        member.sim.disconnect(conn);
                        state.conn = None;
                    }
                    self.check_reply(request, &reply, is_primary)
                        .map_err(|reason| format!("node {node} {reason}"))?;
                } else if connection.closed || group.ms >= request.deadline_ms {
                    member.sim.disconnect(conn);
                    (state.conn, state.request) = (None, None);
                }
            } else {
                self.maybe_send(member, client, group.ms, group.asks_for_syncs);
            }
        }
        Ok(())
    }

    fn maybe_send(
        &mut self,
        member: &mut GroupMember,
        client: usize,
        ms: u64,
        asks_for_syncs: bool,
    ) {
        let reads = client % CLIENTS_PER_NODE == CLIENTS_PER_NODE - 1;
        // Error replies prove nothing, so clients rarely use a node that seems not to serve.
        let pause = match (member.is_serving(), reads) {
            (true, true) => 3,
            (true, false) => 8,
            (false, _) => 100,
        };
        if self.are_writes_paused && !reads || self.rng.u8(..pause) > 0 {
            return;
        }
        let writers = self.rng.usize(..self.clients.len() / CLIENTS_PER_NODE) * CLIENTS_PER_NODE;
        let owner = if reads { writers + self.rng.usize(..CLIENTS_PER_NODE - 1) } else { client };
        let kind = if self.rng.u8(..4) == 0 { DataKind::Accounts } else { DataKind::List };
        let result_min = self.clients[owner].highest_seen[kind as usize] + u64::from(!reads);
        // A writer waits for delayed replies. A reader soon tries another key.
        let deadline_ms = ms + if reads { self.rng.u64(30..200) } else { self.rng.u64(200..5_000) };
        let promise = if member.config.sync() == SyncMode::Always {
            Some(SyncPromise::Configured)
        } else if asks_for_syncs && client.is_multiple_of(2) {
            Some(SyncPromise::ClientDurability)
        } else {
            (asks_for_syncs && !reads && self.rng.u8(..4) == 0).then_some(SyncPromise::WaitAof)
        };
        let state = &mut self.clients[client];
        state.next += 1;
        let open =
            state.conn.map(|(conn, _)| conn).filter(|conn| !member.sim.connection(*conn).closed);
        let request = PendingRequest {
            owner,
            kind,
            write_id: (!reads).then_some(state.next),
            result_min,
            deadline_ms,
            asks_role: member.is_in_group() && open.is_none(),
            spans_shards: member.is_in_group(),
            is_in_sync: true,
            promise,
        };
        let core = self.rng.usize(..member.sim.cores.len());
        let conn = open.unwrap_or_else(|| member.sim.connect(core));
        (state.conn, state.request) = (Some((conn, member.starts)), Some(request));
        member.sim.clear_received(conn);
        if request.asks_role {
            member.sim.send(conn, &encode(&[b"ROLE"]));
        }
        member.sim.send(conn, &request.encode_commands());
    }

    fn check_reply(
        &mut self,
        request: PendingRequest,
        reply: &RespValue,
        is_primary: bool,
    ) -> Result<(), String> {
        if matches!(reply, RespValue::Error(_)) {
            return Ok(());
        }
        let PendingRequest { owner, kind, write_id, result_min, .. } = request;
        if !is_primary && write_id.is_none() {
            // A replica may be behind or ahead, but shows no partial transaction.
            let is_whole = parse_result(reply).is_some() || !request.is_in_sync;
            return is_whole.then_some(()).ok_or(format!("as a replica returns {reply:?}"));
        }
        let Some(result) = parse_result(reply).filter(|result| *result >= result_min) else {
            let access = if write_id.is_some() { "a write" } else { "a read" };
            return Err(format!(
                "returns {reply:?} to {access} of {kind:?} {owner}, not {result_min}"
            ));
        };
        let writer = &mut self.clients[owner];
        writer.highest_seen[kind as usize] = writer.highest_seen[kind as usize].max(result);
        if request.promise.is_some() {
            writer.highest_synced[kind as usize] = writer.highest_synced[kind as usize].max(result);
            self.synced += 1;
        }
        if let (DataKind::List, Some(number)) = (kind, write_id) {
            writer.appended.push((number, result));
        }
        self.acknowledged += u64::from(write_id.is_some());
        self.read += u64::from(write_id.is_none());
        Ok(())
    }

    /// Compares each member's data with the acknowledged writes. All members must be in sync.
    ///
    /// # Errors
    /// If an acknowledged write is lost, or a write is duplicated.
    pub fn verify_data(&mut self, group: &mut SimGroup) -> Result<(), String> {
        self.are_writes_paused = true;
        group.run_for(self, 1_000)?;
        for node in 0..group.members.len() {
            for owner in 0..self.clients.len() {
                self.verify_writer(&mut group.members[node], owner)
                    .map_err(|reason| format!("node {node}, client {owner}: {reason}{group:?}"))?;
            }
        }
        Ok(())
    }

    fn verify_writer(&self, member: &mut GroupMember, owner: usize) -> Result<(), String> {
        let [list, from, to] = keys(owner, member.is_in_group());
        let (sim, writer) = (&mut member.sim, &self.clients[owner]);
        let conn = sim.connect_as(0, PeerAddr::INTERNAL);
        // A read that promises a sync may wait for the replicas, which do not run meanwhile.
        assert!(!matches!(
            sim.request(conn, &["CLIENT", "DURABILITY", "everysec"]),
            RespValue::Error(_)
        ));
        let accounts = sim.request(conn, &["MGET", &from, &to]);
        if parse_result(&accounts)
            .is_none_or(|moved| moved < writer.highest_seen[DataKind::Accounts as usize])
        {
            return Err(format!(
                "the accounts have {accounts:?}, and {:?} is known",
                writer.highest_seen
            ));
        }
        let reply = sim.request(conn, &["LRANGE", &list, "0", "-1"]);
        let RespValue::Array(found) = reply else { return Err(format!("{reply:?}")) };
        let found: Vec<u64> = found.iter().filter_map(parse_result).collect();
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
