//! Clients that send node-level commands while others use the data.

use eagle_node::{origin::ConnId, table};
use eagle_shard::spec::{Run, Spec};
use eagle_tests::{grammar::Grammar, sim::Sim, watchdog::Watchdog, wire::encode};
use fastrand::Rng;

use super::{
    features::{Feature, Mix},
    world::id_of,
};

/// Excluded commands: they stop the node, pause it forever, make it a replica, or turn the
/// connection into a replica's. Other clients cover transactions.
const LEFT_OUT: [&str; 9] = [
    "client|pause",
    "discard",
    "exec",
    "multi",
    "psync",
    "replicaof",
    "shutdown",
    "slaveof",
    "sync",
];
/// Commands that are only sent when their feature is enabled.
const OF_FEATURES: [(&str, Feature); 8] = [
    ("bgsave", Feature::Saves),
    ("client|kill", Feature::Leaves),
    ("ft._createifnx", Feature::Search),
    ("ft.alter", Feature::Search),
    ("ft.create", Feature::Search),
    ("ft.dropindex", Feature::Search),
    ("save", Feature::Saves),
    ("client|unblock", Feature::Waits),
];

/// A client that sends one node-level command at a time.
pub(super) struct Stranger {
    core: usize,
    at: Option<(usize, ConnId)>,
    /// Its client ID, for `CLIENT UNBLOCK`.
    pub(super) id: u64,
    /// Requests so far.
    sent: usize,
    last: String,
}

impl Stranger {
    /// Creates a client that connects to this core.
    pub(super) fn new(core: usize) -> Self {
        Self { core, at: None, id: 0, sent: 0, last: String::new() }
    }

    /// The token that marks the end of the replies to the last request.
    fn token(&self) -> String {
        format!("request-{}-of-{}", self.sent, self.id)
    }

    /// Its last request.
    pub(super) fn shown(&self) -> &str {
        &self.last
    }

    /// Whether its last request has a reply, or its connection is closed.
    pub(super) fn is_quiet(&self, node: &Sim) -> bool {
        let Some(at) = self.at else { return true };
        let connection = node.connection(at);
        let token = self.token();
        connection.closed
            || connection.received.windows(token.len()).any(|part| part == token.as_bytes())
    }

    /// Sends the next request, if the last one has a reply.
    pub(super) fn act(&mut self, node: &mut Sim, rng: &mut Rng, mix: Mix, watchdog: &Watchdog) {
        if !self.is_quiet(node) {
            return;
        }
        if self.at.is_none_or(|at| node.connection(at).closed) {
            let at = node.connect(self.core);
            self.at = Some(at);
            self.id = id_of(node, at);
        }
        let Some(at) = self.at else { return };
        node.forget_received(at);
        let may = |row: &&Spec| {
            let is_off =
                |(name, feature): &(&str, Feature)| row.name == *name && !mix.has(*feature);
            matches!(row.run, Run::Node)
                && !LEFT_OUT.contains(&row.name)
                && !OF_FEATURES.iter().any(is_off)
        };
        let rows = table::all_rows().map(|row| row.spec).filter(may);
        let (_, words) = Grammar::new(rows, 5, node.now().unix.0).command(rng);
        self.sent += 1;
        self.last = words
            .iter()
            .map(|word| word[..word.len().min(100)].escape_ascii().to_string())
            .collect::<Vec<_>>()
            .join(" ");
        watchdog.note(format!("{}: admin client {}: {}", node.turn, self.id, self.last));
        if rng.u8(..4) == 0 {
            node.send(at, &encode(&[b"RESET"]));
        }
        node.send(at, &encode(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()));
        node.send(at, &encode(&[b"CLIENT", b"REPLY", b"ON"]));
        node.send(at, &encode(&[b"PING", self.token().as_bytes()]));
    }
}
