//! WAIT and WAITAOF: block a client until its writes are replicated or synced as requested.
//!
//! ```text
//!  WAIT ─▶ request replica acks ───┬─ all cores report: synced, or timed out ───▶ merge ─▶ reply
//!                                  └─ enough have acknowledged, or the timeout expires ───▲
//! ```
//!
//! The command fans out to all cores, because any of them may hold the connection's writes. For
//! `WAITAOF`, each core starts a sync at once and reports when its earlier writes are durable,
//! within a window `earliest..latest` of monotonic time. The thread that serves replicas counts
//! their acknowledgements ([`crate::shared::replication::acks`]). No core blocks. The flag of
//! `AckCounter::new`, `acked_replica_count` and `reply_with_ack_count` is whether replicas must
//! also have synced the writes to disk.
//!
//! Errors, and which one is reported first, match Redis 7.2.

use eagle_resp::{Args, Reply, number};
use eagle_shard::{command::args, error::Error};

use crate::{
    core::{
        Core,
        blocked::timers::ReplyDelay,
        call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome},
        rpc::report::{CoreReport, ReportPayload},
    },
    origin::TurnTime,
    shared::replication::acks::AckCounter,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    (
        "wait",
        NodeHandler::AllCoresPlanned {
            begin: wait_begin,
            plan: |_, _| {},
            per_core: wait_each,
            merge: wait_merge,
        },
    ),
    (
        "waitaof",
        NodeHandler::AllCoresPlanned {
            begin: waitaof_begin,
            plan: |_, _| {},
            per_core: waitaof_each,
            merge: waitaof_merge,
        },
    ),
];

/// Parses a timeout in milliseconds, where 0 means forever.
fn parse_timeout(text: &[u8]) -> Result<u64, Error> {
    let ms = number::parse_i64(text)
        .ok_or(Error::Message("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| Error::Message("ERR timeout is negative"))?;
    // The timeout must not overflow when converted to microseconds.
    if ms > u64::MAX / 2000 { Err(Error::Message("ERR timeout is out of range")) } else { Ok(ms) }
}

/// The monotonic deadline in microseconds of a wait of `ms` milliseconds that starts now.
fn deadline_us(ms: u64, now: TurnTime) -> u64 {
    if ms == 0 { u64::MAX } else { now.mono_us.saturating_add(ms * 1000) }
}

/// Whether the node is a replica and the caller is an external client.
fn is_replica(core: &Core, call: &NodeCall<'_>) -> bool {
    !core.config().replica.primary.is_empty() && !call.session.is_internal()
}

fn wait_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const REPLICA: &str = "ERR WAIT cannot be used with replica instances. Please also note that \
                           since Redis 4.0 if a replica is configured to be writable (which is not \
                           the default) writes to replicas are just local and are not propagated.";
    if is_replica(core, call) {
        return Err(Error::Message(REPLICA));
    }
    let replicas = args::integer(&call.args[1])?;
    let ms = parse_timeout(&call.args[2])?;
    let (conn, replicas) = (call.session.conn, usize::try_from(replicas).unwrap_or(0));
    // In a transaction or script (`keys_are_locked`) it replies at once, as in Redis.
    if replicas > 0 && !call.session.keys_are_locked() {
        core.start_ack_wait(
            conn,
            AckCounter::new(replicas, false),
            deadline_us(ms, call.now),
            false,
        );
        return Ok(StartOutcome::FanOut);
    }
    call.reply.integer(core.acked_replica_count(conn, false));
    Ok(StartOutcome::Replied)
}

fn wait_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn wait_merge(
    core: &mut Core,
    call: &MergeCall<'_>,
    _: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    core.reply_with_ack_count(call.conn, false, reply)
}

/// The parsed arguments of WAITAOF.
struct WaitOptions {
    needs_local_sync: bool,
    replicas: usize,
    timeout_ms: u64,
}

impl WaitOptions {
    fn parse(args: Args<'_>) -> Result<Self, Error> {
        const LOCAL: &str = "ERR value is out of range, value must between 0 and 1";
        const REPLICAS: &str = "ERR value is out of range, must be positive";
        let local = args::integer(&args[1])?;
        if !(0..=1).contains(&local) {
            return Err(Error::Message(LOCAL));
        }
        let replicas = number::parse_i64(&args[2]).and_then(|count| usize::try_from(count).ok());
        let replicas = replicas.ok_or(Error::Message(REPLICAS))?;
        Ok(Self { needs_local_sync: local == 1, replicas, timeout_ms: parse_timeout(&args[3])? })
    }

    /// Whether the reply waits for the cores' syncs, which include those of all in-sync replicas.
    /// With automatic failover any of these nodes may be elected, so some of them are not enough.
    fn awaits_cores(&self, core: &Core) -> bool {
        self.needs_local_sync || self.replicas > 0 && core.config().cluster.has_control_plane()
    }
}

fn waitaof_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const REPLICA: &str = "ERR WAITAOF cannot be used with replica instances. Please also note \
                           that writes to replicas are just local and are not propagated.";
    const NO_LOG: &str =
        "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.";
    let options = WaitOptions::parse(call.args)?;
    if is_replica(core, call) {
        return Err(Error::Message(REPLICA));
    }
    if options.needs_local_sync && !core.engine.is_persistent() {
        return Err(Error::Message(NO_LOG));
    }
    let conn = call.session.conn;
    if call.session.keys_are_locked() {
        call.reply.array(2);
        call.reply.integer(0);
        call.reply.integer(core.acked_replica_count(conn, true));
        return Ok(StartOutcome::Replied);
    }
    if options.replicas > 0 {
        // Without a local sync to wait for, the cores report when enough replicas have
        // acknowledged, so the last argument of `start_ack_wait` asks to notify them.
        let acks = AckCounter::new(options.replicas, true);
        core.start_ack_wait(
            conn,
            acks,
            deadline_us(options.timeout_ms, call.now),
            !options.awaits_cores(core),
        );
    }
    Ok(StartOutcome::FanOut)
}

fn waitaof_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let options = WaitOptions::parse(call.args).expect("validated before the fan-out");
    let deadline = deadline_us(options.timeout_ms, call.now);
    let payload = match (options.awaits_cores(core), options.replicas) {
        (true, _) => core.report_synced_in_window(0..deadline),
        (false, 0) => core.report_synced_in_window(0..0),
        // Report at the deadline, or when the core is notified that enough replicas have
        // acknowledged.
        (false, _) => core.report_synced_in_window(deadline..deadline),
    };
    CoreReport { core: core.id(), payload }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of all merges")]
fn waitaof_merge(
    core: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    let is_synced =
        reports.iter().all(|report| matches!(report.payload, ReportPayload::Synced(true)));
    reply.array(2);
    reply.integer(i64::from(is_synced && core.engine.is_persistent()));
    core.reply_with_ack_count(call.conn, true, reply)
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn replies_without_a_pool_are_those_of_redis_without_a_log() {
        // Recorded from Valkey 8.1.8 with appendonly no, on two shards.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        for (request, reply) in [
            ("WAITAOF 0 0 0", "*2\r\n:0\r\n:0"),
            (
                "WAITAOF 1 0 0",
                "-ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
            ),
            ("WAITAOF 2 0 0", "-ERR value is out of range, value must between 0 and 1"),
            ("WAITAOF a 0 0", "-ERR value is not an integer or out of range"),
            ("WAITAOF 0 -1 0", "-ERR value is out of range, must be positive"),
            ("WAITAOF 0 a 0", "-ERR value is out of range, must be positive"),
            ("WAITAOF 0 0 a", "-ERR timeout is not an integer or out of range"),
            ("WAITAOF 0 0 -1", "-ERR timeout is negative"),
            ("WAITAOF 0 0 9223372036854775807", "-ERR timeout is out of range"),
            ("WAITAOF 0 0", "-ERR wrong number of arguments for 'waitaof' command"),
            ("WAIT 0 0", ":0"),
            ("WAIT -1 0", ":0"),
            ("WAIT a 0", "-ERR value is not an integer or out of range"),
            ("WAIT 0 a", "-ERR timeout is not an integer or out of range"),
            ("WAIT 0 -1", "-ERR timeout is negative"),
            ("WAIT 0 9223372036854775807", "-ERR timeout is out of range"),
            ("WAIT 1", "-ERR wrong number of arguments for 'wait' command"),
        ] {
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
    }

    #[test]
    fn wait_blocks_until_its_timeout() {
        // Later commands on the connection also wait; other clients do not. A client that waits
        // forever can still be disconnected.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, two, other) = (fixture.connect(0), fixture.connect(1), fixture.connect(0));
        assert_eq!(fixture.call(one, "WAIT 1 500"), "");
        assert_eq!(fixture.call(two, "WAITAOF 0 1 500"), "");
        assert_eq!(fixture.call(one, "PING"), "");
        assert_eq!(fixture.call(other, "PING"), "+PONG\r\n");
        fixture.advance(499);
        fixture.tick();
        assert_eq!((fixture.read(one), fixture.read(two)), (String::new(), String::new()));
        fixture.advance(1);
        fixture.tick();
        assert_eq!(fixture.read(one), ":0\r\n+PONG\r\n");
        assert_eq!(fixture.read(two), "*2\r\n:0\r\n:0\r\n");
        assert_eq!(fixture.call(one, "WAIT 1 0"), "");
        let kill = fixture.call(other, "CLIENT KILL SKIPME yes TYPE normal");
        assert!(kill == ":2\r\n" && fixture.is_closed(one), "{kill}");
    }

    #[test]
    fn enough_replicas_end_a_wait() {
        // The reply is the number of replicas. It is sent once there are enough, on timeout, or at
        // once in a transaction.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        for (command, prefix) in [("WAIT 2", ""), ("WAITAOF 0 2", "*2\r\n:0\r\n")] {
            assert_eq!(fixture.call(client, &format!("{command} 0")), "");
            fixture.replicas_acknowledge(1);
            assert_eq!(fixture.read(client), "");
            fixture.replicas_acknowledge(3);
            assert_eq!(fixture.read(client), format!("{prefix}:3\r\n"), "{command}");
            assert_eq!(fixture.call(client, &format!("{command} 50")), "");
            fixture.replicas_acknowledge(1);
            fixture.advance(50);
            fixture.tick();
            assert_eq!(fixture.read(client), format!("{prefix}:1\r\n"), "{command}");
        }
        for request in ["MULTI", "WAIT 1 0", "WAITAOF 0 1 0"] {
            fixture.call(client, request);
        }
        assert_eq!(fixture.call(client, "EXEC"), "*2\r\n:0\r\n*2\r\n:0\r\n:0\r\n");
        assert!(fixture.call(client, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
    }

    #[test]
    fn a_waiting_client_can_be_unblocked() {
        // The client is unblocked as if it had timed out, or with an error, and its later commands
        // then run. Matches Valkey 8.1.8.
        let mut fixture = TestNode::new(2, Config::default());
        let clients = [0, 1].map(|core| fixture.connect(core));
        let other = fixture.connect(0);
        for (request, at_timeout) in
            [("WAIT 1 0", ":0\r\n"), ("WAITAOF 0 1 0", "*2\r\n:0\r\n:0\r\n")]
        {
            for (client, id) in clients.into_iter().zip(1..) {
                for (mode, reply) in [
                    ("", at_timeout),
                    (" TIMEOUT", at_timeout),
                    (" error", "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"),
                ] {
                    assert_eq!(fixture.call(client, request), "");
                    assert_eq!(fixture.call(client, "PING"), "");
                    assert!(
                        fixture.call(other, &format!("CLIENT LIST ID {id}")).contains(" flags=b ")
                    );
                    assert!(
                        fixture.call(other, "INFO clients").contains("\r\nblocked_clients:1\r\n")
                    );
                    assert_eq!(
                        fixture.call(other, &format!("CLIENT UNBLOCK {id}{mode}")),
                        ":1\r\n"
                    );
                    assert_eq!(
                        fixture.read(client),
                        format!("{reply}+PONG\r\n"),
                        "{request}{mode}"
                    );
                    assert_eq!(fixture.call(other, &format!("CLIENT UNBLOCK {id}")), ":0\r\n");
                }
            }
        }
        assert!(fixture.call(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
        assert!(fixture.call(other, "INFO errorstats").contains("errorstat_UNBLOCKED:count=4\r\n"));
    }

    #[test]
    fn a_disconnect_cancels_the_wait() {
        // Its pipelined commands are not executed, and no core retains any state of the wait.
        let mut fixture = TestNode::new(2, Config::default());
        let other = fixture.connect(0);
        for request in ["WAIT 1 0", "WAITAOF 0 1 0", "WAITAOF 0 1 100000"] {
            for core in [0, 1] {
                let (closing, broken) = (fixture.connect(core), fixture.connect(core));
                for client in [closing, broken] {
                    assert_eq!(fixture.call(client, request), "");
                    assert_eq!(fixture.call(client, "SET k v"), "");
                }
                fixture.close_input(closing);
                fixture.break_connection(broken);
                fixture.tick();
                assert!(
                    fixture.is_closed(closing) && fixture.read(closing).is_empty(),
                    "{request}"
                );
            }
        }
        assert_eq!(fixture.call(other, "GET k"), "$-1\r\n");
        assert!(fixture.call(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
        assert_eq!(fixture.requests_in_flight(), 0);
    }
}
