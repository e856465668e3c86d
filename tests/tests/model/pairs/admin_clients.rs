//! Clients that send node-level commands while others use the data.

use eagle_node::{origin::ConnId, table};
use eagle_shard::spec::{CommandRunner, CommandSpec};
use eagle_tests::{
    grammar::CommandGenerator, raw_client::encode, sim::SimNode, watchdog::TestWatchdog,
};
use fastrand::Rng;

use super::{
    features::{FeatureSet, NodeFeature},
    fixture::client_id,
};

/// Excluded commands: they stop the node, pause it forever, make it a replica, or turn the
/// connection into a replica's. Other clients cover transactions.
const EXCLUDED: [&str; 9] = [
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
const FEATURE_COMMANDS: [(&str, NodeFeature); 8] = [
    ("bgsave", NodeFeature::Saves),
    ("client|kill", NodeFeature::Disconnects),
    ("ft._createifnx", NodeFeature::Search),
    ("ft.alter", NodeFeature::Search),
    ("ft.create", NodeFeature::Search),
    ("ft.dropindex", NodeFeature::Search),
    ("save", NodeFeature::Saves),
    ("client|unblock", NodeFeature::Waits),
];

/// A client that sends one node-level command at a time.
pub(super) struct AdminClient {
    core: usize,
    at: Option<(usize, ConnId)>,
    /// Its client ID, for `CLIENT UNBLOCK`.
    pub(super) id: u64,
    /// Requests so far.
    sent: usize,
    last: String,
}

impl AdminClient {
    /// Creates a client that connects to this core.
    pub(super) fn new(core: usize) -> Self {
        Self { core, at: None, id: 0, sent: 0, last: String::new() }
    }

    /// The token that marks the end of the replies to the last request.
    fn token(&self) -> String {
        format!("request-{}-of-{}", self.sent, self.id)
    }

    /// Its last request.
    pub(super) fn last_request(&self) -> &str {
        &self.last
    }

    /// Whether its last request has a reply, or its connection is closed.
    pub(super) fn is_idle(&self, node: &SimNode) -> bool {
        let Some(at) = self.at else { return true };
        let connection = node.connection(at);
        let token = self.token();
        connection.closed
            || connection.received.windows(token.len()).any(|part| part == token.as_bytes())
    }

    /// Sends the next request, if the last one has a reply.
    pub(super) fn send_next(
        &mut self,
        node: &mut SimNode,
        rng: &mut Rng,
        features: FeatureSet,
        watchdog: &TestWatchdog,
    ) {
        if !self.is_idle(node) {
            return;
        }
        if self.at.is_none_or(|at| node.connection(at).closed) {
            let at = node.connect(self.core);
            self.at = Some(at);
            self.id = client_id(node, at);
        }
        let Some(at) = self.at else { return };
        node.clear_received(at);
        let is_allowed = |row: &&CommandSpec| {
            let is_off = |(name, feature): &(&str, NodeFeature)| {
                row.name == *name && !features.has(*feature)
            };
            matches!(row.run, CommandRunner::Node)
                && !EXCLUDED.contains(&row.name)
                && !FEATURE_COMMANDS.iter().any(is_off)
        };
        let rows = table::all_rows().map(|row| row.spec).filter(is_allowed);
        let (_, args) = CommandGenerator::new(rows, 5, node.now().unix.0).command(rng);
        self.sent += 1;
        self.last = args
            .iter()
            .map(|word| word[..word.len().min(100)].escape_ascii().to_string())
            .collect::<Vec<_>>()
            .join(" ");
        watchdog.log_line(format!("{}: admin client {}: {}", node.turn, self.id, self.last));
        if rng.u8(..4) == 0 {
            node.send(at, &encode(&[b"RESET"]));
        }
        node.send(at, &encode(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()));
        node.send(at, &encode(&[b"CLIENT", b"REPLY", b"ON"]));
        node.send(at, &encode(&[b"PING", self.token().as_bytes()]));
    }
}
