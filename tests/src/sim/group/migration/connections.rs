//! The connections and Raft proposals of the simulated migration threads.
//!
//! A connection delivers its requests in order, as TCP does. A network fault holds them back, so
//! they may arrive long after their sender has given up or crashed.

use std::collections::{BTreeMap, VecDeque};

use eagle_node::{
    core::jobs::ClusterChange,
    origin::{ConnId, PeerAddr},
    topology::TopologyEntry,
};
use eagle_resp::RespValue;

use super::{SimGroup, TICK_MS, ThreadScope};
use crate::{raw_client::encode, sim::cluster::LinkFault};

/// The first ticket of a thread's proposal. Lower ones belong to operators.
const TICKET_MIN: u64 = 1 << 40;

/// Identifies a connection.
pub(super) type ConnectionId = u64;

/// A connection from a thread to a core, of its own node or of another.
struct ThreadConnection {
    from: usize,
    to: usize,
    /// The start count of the receiving node.
    start: u64,
    core: usize,
    /// The core's end, once the first request has arrived.
    conn: Option<(usize, ConnId)>,
    /// Requests on their way, each with the time at which it was sent.
    outbox: VecDeque<(u64, Vec<u8>)>,
    sent: usize,
    replies: Vec<RespValue>,
    /// Since when it has waited without a reply.
    silent_since_ms: u64,
    /// The other end is gone.
    is_reset: bool,
    /// The thread has closed it.
    is_closed: bool,
}

impl ThreadConnection {
    /// Moves requests and replies as far as the network allows. Returns false once both ends are
    /// done with it.
    fn step(&mut self, group: &mut SimGroup) -> bool {
        let Self { from, to, .. } = *self;
        let (can_send, can_reply) = (group.is_link_open(from, to), group.is_link_open(to, from));
        let lag_ms = match group.link_faults.get(&(from, to)) {
            Some(LinkFault::Late(ticks)) => ticks * TICK_MS,
            Some(LinkFault::Lossy) => group.world.rng.u64(..3 * TICK_MS),
            _ if from == to => 0,
            _ => group.world.rng.u64(..15),
        };
        let (is_awake, ms, member) = (group.is_awake(to), group.ms, &mut group.members[to]);
        if !member.is_up() || member.starts != self.start {
            self.is_reset |= can_send && can_reply;
            return !self.is_closed;
        }
        let is_due = |(sent_ms, _): &(u64, Vec<u8>)| is_awake && can_send && sent_ms + lag_ms <= ms;
        while self.outbox.front().is_some_and(is_due) {
            let conn = *self.conn.get_or_insert_with(|| match from == to {
                true => member.sim.connect_as(self.core, PeerAddr::INTERNAL),
                false => member.sim.connect(self.core),
            });
            self.outbox.pop_front().inspect(|(_, request)| member.sim.send(conn, request));
        }
        let Some(conn) = self.conn else { return !self.is_closed || !self.outbox.is_empty() };
        let connection = member.sim.connection(conn);
        let is_drained = self.outbox.is_empty() && connection.is_input_drained();
        if can_reply {
            let mut bytes = &connection.received[..];
            while let Some((reply, len)) = RespValue::parse(bytes).expect("well-formed") {
                self.replies.push(reply);
                (bytes, self.silent_since_ms) = (&bytes[len..], ms);
            }
            self.is_reset |= connection.closed;
            let rest = bytes.to_vec();
            member.sim.set_received(conn, rest);
        }
        if self.is_closed && is_drained {
            member.sim.disconnect(conn);
            return false;
        }
        true
    }
}

/// All connections and proposals of migration threads. See the [module](self).
#[derive(Default)]
pub(super) struct SimConnections {
    open: BTreeMap<ConnectionId, ThreadConnection>,
    /// The results of proposals, by ticket.
    results: BTreeMap<u64, Result<(), String>>,
    last_id: u64,
}

impl SimConnections {
    pub(super) fn step(&mut self, group: &mut SimGroup) {
        self.open.retain(|_, connection| connection.step(group));
        self.results.extend(group.world.results.extract_if(.., |(of, _)| *of >= TICKET_MIN));
    }

    /// Connects one node to a core of another, or to one of its own.
    pub(super) fn connect(
        &mut self,
        group: &SimGroup,
        [from, to]: [usize; 2],
        core: usize,
    ) -> ConnectionId {
        let member = &group.members[to];
        let connection = ThreadConnection {
            from,
            to,
            start: member.starts,
            core: core % member.sim.cores.len(),
            conn: None,
            outbox: VecDeque::new(),
            sent: 0,
            replies: Vec::new(),
            silent_since_ms: group.ms,
            is_reset: false,
            is_closed: false,
        };
        self.last_id += 1;
        self.open.insert(self.last_id, connection);
        self.last_id
    }

    /// Sends an encoded request.
    pub(super) fn send(&mut self, id: ConnectionId, request: Vec<u8>, ms: u64) {
        let connection = self.open.get_mut(&id).expect("it is open");
        if connection.sent == connection.replies.len() {
            connection.silent_since_ms = ms;
        }
        connection.sent += 1;
        connection.outbox.push_back((ms, request));
    }

    /// The replies so far.
    pub(super) fn replies(&self, id: ConnectionId) -> &[RespValue] {
        &self.open[&id].replies
    }

    /// Closes a connection. What was sent may still arrive.
    pub(super) fn close(&mut self, id: ConnectionId) {
        self.open.entry(id).and_modify(|connection| connection.is_closed = true);
    }

    /// Closes the connections of a node's process.
    pub(super) fn close_all_of(&mut self, node: usize) {
        self.open
            .values_mut()
            .for_each(|connection| connection.is_closed |= connection.from == node);
    }
}

impl ThreadScope<'_> {
    /// Connects to a core of a node.
    pub(super) fn connect(&mut self, to: usize, core: usize) -> ConnectionId {
        self.connections.connect(self.group, [self.node, to], core)
    }

    /// Connects to each core of this node.
    pub(super) fn connect_to_cores(&mut self) -> Vec<ConnectionId> {
        (0..self.member().sim.cores.len()).map(|core| self.connect(self.node, core)).collect()
    }

    /// Sends a command on each of these connections.
    pub(super) fn send(&mut self, ids: &[ConnectionId], args: &[impl AsRef<[u8]>]) {
        let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
        ids.iter().for_each(|id| self.connections.send(*id, encode(&args), self.group.ms));
    }

    /// Sends a transaction that completes after all commands in progress.
    pub(super) fn send_barrier(&mut self, cores: &[ConnectionId]) {
        ["MULTI", "DBSIZE", "EXEC"].into_iter().for_each(|command| self.send(cores, &[command]));
    }

    /// The number of requests without a reply.
    ///
    /// # Errors
    /// If a request has failed, or a connection was reset or has been silent for `timeout_ms`.
    pub(super) fn in_flight(&self, ids: &[ConnectionId], timeout_ms: u64) -> Result<u64, String> {
        ids.iter().map(|id| &self.connections.open[id]).try_fold(0, |sum, connection| {
            let in_flight = (connection.sent - connection.replies.len()) as u64;
            if let Some(RespValue::Error(line)) =
                connection.replies.iter().find(|reply| matches!(reply, RespValue::Error(_)))
            {
                Err(String::from_utf8_lossy(line).into_owned())
            } else if connection.is_reset {
                Err("the connection was reset".to_owned())
            } else if in_flight > 0 && self.group.ms - connection.silent_since_ms > timeout_ms {
                Err("there is no reply".to_owned())
            } else {
                Ok(sum + in_flight)
            }
        })
    }

    /// Submits a proposal unless it has a `ticket`. Returns its result once there is one.
    ///
    /// # Errors
    /// If an invariant of Raft is violated.
    pub(super) fn propose(
        &mut self,
        entry: &TopologyEntry,
        ticket: &mut Option<u64>,
    ) -> Result<Option<Result<(), String>>, String> {
        if self.group.world.is_paused(self.node) {
            return Ok(None);
        }
        if let Some(ticket) = ticket {
            return Ok(self.connections.results.remove(ticket));
        }
        self.connections.last_id += 1;
        let ticket = *ticket.insert(TICKET_MIN + self.connections.last_id);
        self.group.world.propose(self.node, ticket, ClusterChange::Propose(entry.clone()))?;
        // A proposal that times out may still be applied. A real timeout takes seconds of faults.
        let is_commit = matches!(entry, TopologyEntry::MigrationCommit { .. });
        let times_out = is_commit && self.group.world.rng.u8(..4) == 0;
        Ok(times_out.then(|| Err("the proposal has timed out".to_owned())))
    }
}
