//! The model: a server with one shard and no pool that runs one operation at a time. It is the
//! program under test, or Redis.

use std::{collections::BTreeSet, rc::Rc};

use eagle_resp::RespValue;
use eagle_tests::{clock::TestClock, cluster::text, oracles, process::eagledb_path};

use crate::{
    RuleResult,
    connection::NodeConnection,
    node::NodeProcess,
    operation::{CellOperation, encode_all},
    oracle::{history::ChannelMessages, replies, subscribers::ChannelSubscriber},
    recipe::WorldRecipe,
    statistics,
};

/// An operation with the time of the wall clock at which it runs.
#[derive(Clone)]
pub(crate) struct ModelStep {
    operation: Rc<CellOperation>,
    bytes: Rc<[u8]>,
    requests: usize,
    wall_ms: u64,
}

impl ModelStep {
    pub(crate) fn new(operation: CellOperation, wall_ms: u64) -> Self {
        let requests = operation.requests();
        let (bytes, requests) = (encode_all(&requests).into(), requests.len());
        Self { operation: operation.into(), bytes, requests, wall_ms }
    }
}

pub(crate) struct ModelServer {
    node: NodeProcess,
    clock: TestClock,
    wall_ms: u64,
    connection: NodeConnection,
    subscriber: Option<ChannelSubscriber>,
    /// Whether the server has the state after the path that its caller has.
    has_state: bool,
}

impl ModelServer {
    /// `directives` are those that affect replies.
    pub(crate) fn start(
        mut node: NodeProcess,
        recipe: &WorldRecipe,
        directives: &[String],
    ) -> RuleResult<Self> {
        let (binary, own) = match recipe.has("redis") {
            true => (oracles::redis8(), "save \"\""),
            false => (eagledb_path(), "pool none\nshards 1\nspin-us 0\nadmin-port 0"),
        };
        let clock = TestClock::new();
        // Its connection is idle until the world has ended.
        node.write_config(&[&[format!("{own}\ntimeout 0")], directives].concat());
        node.start(&binary, &clock, &[]);
        let mut connection = node.await_connection(recipe.protocol())?;
        // Keys then expire only as a result of the steps.
        connection.call("DEBUG SET-ACTIVE-EXPIRE 0");
        let subscriber =
            recipe.has("subscribers").then(|| ChannelSubscriber::connect(node.port)).flatten();
        Ok(Self { node, clock, wall_ms: 0, connection, subscriber, has_state: false })
    }

    /// The names of its commands.
    pub(crate) fn commands(&mut self) -> BTreeSet<String> {
        let names = self.connection.call("COMMAND LIST").expect("the model replies");
        replies::parts(&names).iter().map(|name| text(name).to_lowercase()).collect()
    }

    /// Makes the next step repeat its path first.
    pub(crate) fn forget_state(&mut self) {
        self.has_state = false;
    }

    /// Runs a step after those of `path`, whose first must remove all earlier state. Returns its
    /// comparable result.
    pub(crate) fn run(&mut self, path: &[ModelStep], step: &ModelStep) -> RespValue {
        if !std::mem::replace(&mut self.has_state, true) {
            statistics::count("replays of the model");
            for steps in path.chunk_by(|a, b| a.wall_ms == b.wall_ms) {
                self.execute(steps);
            }
            self.add_messages(&mut ChannelMessages::new());
        }
        let replies = self.execute(std::slice::from_ref(step));
        replies::comparable(&step.operation, &step.operation.result(replies))
    }

    /// Adds the messages that it has published since the last call.
    pub(crate) fn add_messages(&mut self, messages: &mut ChannelMessages) {
        let Some(subscriber) = &mut self.subscriber else { return };
        let heard = subscriber.read_all(&mut self.connection).expect("the model publishes");
        for (channel, message) in heard {
            messages.entry(channel).or_default().push(message);
        }
    }

    /// Runs steps that have the same time.
    fn execute(&mut self, steps: &[ModelStep]) -> Vec<RespValue> {
        if std::mem::replace(&mut self.wall_ms, steps[0].wall_ms) != self.wall_ms {
            self.clock.set(self.wall_ms);
            // Redis reads the clock when it wakes up, and may be awake already.
            self.connection.call("PING");
        }
        let bytes = Vec::from_iter(steps.iter().map(|step| &*step.bytes)).concat();
        let replies = self.connection.exchange(&bytes, steps.iter().map(|it| it.requests).sum());
        let last = &steps[steps.len() - 1].operation;
        replies.unwrap_or_else(|| panic!("the model has ended: {last}\n{}", self.node.log_tail()))
    }
}
