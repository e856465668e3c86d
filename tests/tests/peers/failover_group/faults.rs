//! The faults across which applications run. They hit a failover group, or Redis with Sentinels, in
//! the same way.

use std::{
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    group_ports::{GROUP_NAME, GroupWithPorts, call_once},
    process::ServerProcess,
};

use super::{REDIS_CONFIG, RedisWithSentinels};

/// How long a primary may be silent before it is replaced.
pub(super) const FAILURE_TIMEOUT_MS: &str = "2000";
/// A timeout that does not expire while the applications finish.
const LONG_TIMEOUT_MS: &str = "60000";
/// How long the replicas get to take over. On a busy machine they may just have dropped out of
/// sync, and then only the old primary can go on.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// A primary and two replicas that fail over by themselves.
pub(super) trait FailoverServers {
    fn process(&self, node: usize) -> &ServerProcess;

    /// Starts a server that has been told to end.
    fn start_again(&mut self, node: usize);

    /// Waits until all agree on a primary whose replicas are in sync, and returns it.
    fn wait_for_primary(&self) -> usize;

    /// Whether another server is known as the primary.
    fn is_replaced(&self, old: usize) -> bool;

    /// Sends `SENTINEL FAILOVER` to this Sentinel until the primary has changed.
    fn request_failover(&self, sentinel: usize);

    /// Raises the timeout, so that a busy machine causes no further failover.
    fn prevent_failovers(&self);
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ServerFault {
    KillPrimary,
    /// `SENTINEL FAILOVER`.
    PlannedFailover,
    StopPrimary,
    /// The primary is suspended until another has taken over.
    SuspendPrimary,
    KillReplica,
}

impl ServerFault {
    pub(super) fn random(random: &mut fastrand::Rng) -> Self {
        use ServerFault::{KillPrimary, KillReplica, PlannedFailover, StopPrimary, SuspendPrimary};
        [KillPrimary, PlannedFailover, StopPrimary, SuspendPrimary, KillReplica][random.usize(..5)]
    }

    /// Causes the fault, and lets all servers run again afterwards.
    pub(super) fn inject(self, servers: &mut impl FailoverServers, random: &mut fastrand::Rng) {
        let primary = servers.wait_for_primary();
        match self {
            Self::PlannedFailover => servers.request_failover(random.usize(..3)),
            Self::KillPrimary | Self::StopPrimary => {
                let signal = if matches!(self, Self::KillPrimary) { "KILL" } else { "TERM" };
                servers.process(primary).signal(signal);
                poll_for(TAKEOVER_TIMEOUT, || servers.is_replaced(primary).then_some(()));
                servers.start_again(primary);
            }
            Self::SuspendPrimary => {
                servers.process(primary).signal("STOP");
                poll_for(TAKEOVER_TIMEOUT, || servers.is_replaced(primary).then_some(()));
                servers.process(primary).signal("CONT");
            }
            Self::KillReplica => {
                let replica = (primary + random.usize(1..3)) % 3;
                servers.process(replica).signal("KILL");
                servers.start_again(replica);
            }
        }
    }
}

/// Polls until there is a value, for at most this long.
fn poll_for<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let value = poll();
        if value.is_some() || Instant::now() > deadline {
            return value;
        }
        thread::sleep(Duration::from_millis(50));
    }
}

impl FailoverServers for GroupWithPorts {
    fn process(&self, node: usize) -> &ServerProcess {
        &self.nodes[node].process
    }

    fn start_again(&mut self, node: usize) {
        self.nodes[node].start_again();
    }

    fn wait_for_primary(&self) -> usize {
        self.wait_until_in_sync()
    }

    fn is_replaced(&self, old: usize) -> bool {
        self.successor(old).is_some()
    }

    fn request_failover(&self, sentinel: usize) {
        self.fail_over(sentinel);
    }

    fn prevent_failovers(&self) {
        self.wait_until_in_sync();
        for node in &self.nodes {
            let request = ["CONFIG", "SET", "cluster-node-timeout", LONG_TIMEOUT_MS];
            self.wait_for("the timeout is raised", || {
                call_once(node.process.address(), &request).ok().filter(|reply| text(reply) == "OK")
            });
        }
        self.wait_until_in_sync();
    }
}

impl RedisWithSentinels {
    /// Gives the Sentinels the group's timeout, and lets them retry a failover within seconds.
    pub(super) fn speed_up_failovers(&self) {
        self.configure_sentinels("down-after-milliseconds", FAILURE_TIMEOUT_MS);
        self.configure_sentinels("failover-timeout", "5000");
        self.configure_sentinels("parallel-syncs", "2");
    }

    fn configure_sentinels(&self, option: &str, value: &str) {
        for sentinel in &self.sentinels {
            let reply =
                call_once(sentinel.address(), &["SENTINEL", "SET", GROUP_NAME, option, value]);
            assert_eq!(text(&reply.expect("a reply")), "OK");
        }
    }

    /// The server that all Sentinels name as the primary.
    fn named_primary(&self) -> Option<usize> {
        let request = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", GROUP_NAME];
        let named = self.sentinels.each_ref().map(|sentinel| {
            let Ok(RespValue::Array(address)) = call_once(sentinel.address(), &request) else {
                return None;
            };
            self.servers.iter().position(|server| server.port().to_string() == text(&address[1]))
        });
        named[0].filter(|_| named == [named[0]; 3])
    }
}

impl FailoverServers for RedisWithSentinels {
    fn process(&self, node: usize) -> &ServerProcess {
        &self.servers[node]
    }

    fn start_again(&mut self, node: usize) {
        let server = &mut self.servers[node];
        assert!(server.wait(CLUSTER_TIMEOUT).is_some(), "{}", server.log());
        let (dir, file) = (server.dir_handle(), server.dir().join(REDIS_CONFIG));
        let arguments = [file.to_str().expect("text")];
        let started = ServerProcess::start_at(&self.program, &dir, server.port(), &[], &arguments);
        *server = started.expect("it starts");
    }

    fn wait_for_primary(&self) -> usize {
        let poll = || {
            let primary = self.named_primary()?;
            let follows = format!("master_port:{}\r", self.servers[primary].port());
            let is_in_sync = |(node, server): (usize, &ServerProcess)| {
                let info = call_once(server.address(), &["INFO", "replication"]);
                let info = info.map(|info| text(&info)).unwrap_or_default();
                match node == primary {
                    true => info.contains("role:master"),
                    false => info.contains(&follows) && info.contains("master_link_status:up"),
                }
            };
            self.servers.iter().enumerate().all(is_in_sync).then_some(primary)
        };
        poll_for(3 * CLUSTER_TIMEOUT, poll).expect("both replicas are in sync")
    }

    fn is_replaced(&self, old: usize) -> bool {
        self.named_primary().is_some_and(|primary| primary != old)
    }

    fn request_failover(&self, sentinel: usize) {
        let (old, address) = (self.wait_for_primary(), self.sentinels[sentinel].address());
        let poll = || {
            // It refuses while it is busy with the last failover, or knows no good replica.
            let reply = call_once(address, &["SENTINEL", "FAILOVER", GROUP_NAME]).ok()?;
            let timeout = if text(&reply) == "OK" { TAKEOVER_TIMEOUT } else { Duration::ZERO };
            poll_for(timeout, || self.is_replaced(old).then_some(()))
        };
        poll_for(3 * CLUSTER_TIMEOUT, poll).expect("the primary has changed");
    }

    fn prevent_failovers(&self) {
        self.configure_sentinels("down-after-milliseconds", LONG_TIMEOUT_MS);
        self.wait_for_primary();
    }
}
