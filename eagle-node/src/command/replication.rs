//! REPLICAOF, FAILOVER, ROLE and MIGRATE. Background threads, not cores, talk to the other server
//! ([`crate::client`]).
//!
//! A `BackgroundJob` runs its task off the core, and logs it with the given function. Then each
//! core runs `per_core`.

use std::time::Duration;

use eagle_resp::{Args, OwnedArgs, number};
use eagle_shard::{
    command::args::{integer, is_keyword},
    error::Error,
};

use crate::{
    config::Config,
    core::{
        Core,
        call::{NodeCall, NodeHandler, StartOutcome, merge_ok, reload_config_on_core},
        cluster::failover_group,
        jobs::JobTask,
    },
    shared::replication::{failover::FailoverRequest, replicas::ReplicaStatus},
};

const REPLICAOF: NodeHandler =
    NodeHandler::AllCores { begin: replicaof, per_core: reload_config_on_core, merge: merge_ok };

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    (
        "failover",
        NodeHandler::AllCores { begin: failover, per_core: reload_config_on_core, merge: merge_ok },
    ),
    (
        "migrate",
        NodeHandler::AllCores { begin: migrate, per_core: reload_config_on_core, merge: merge_ok },
    ),
    ("replicaof", REPLICAOF),
    ("role", NodeHandler::Local(role)),
    ("slaveof", REPLICAOF),
];

fn replicaof(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if core.shared().primary_link.failover.is_active() {
        return Err(Error::Message("ERR REPLICAOF not allowed while failing over."));
    }
    // In a transaction the job does not wait for the change, which may need the locked keys.
    let is_deferred = call.session.holds_transaction_locks();
    let (config, host, port) = (core.config(), &call.args[1], &call.args[2]);
    if is_keyword(host, "TAKE") && is_keyword(port, "OVER") {
        return take_over(config, is_deferred);
    }
    let primary_address = if is_keyword(host, "NO") && is_keyword(port, "ONE") {
        String::new()
    } else {
        let port = number::parse_u64(port).filter(|port| (1..=u16::MAX.into()).contains(port));
        let address = std::str::from_utf8(host).ok().zip(port);
        let (host, port) = address.ok_or(Error::Message("ERR Invalid master port"))?;
        format!("{host} {port}")
    };
    if config.cluster.is_failover_group() {
        return follow(core, primary_address, is_deferred);
    }
    if !primary_address.is_empty()
        && core.config().replica.primary == primary_address
        && !core.shared().primary_link.is_backing_off()
    {
        call.reply.simple("OK Already connected to specified master");
        return Ok(StartOutcome::Replied);
    }
    Ok(StartOutcome::BackgroundJob(JobTask::ReplicaOf { primary: primary_address, is_deferred }))
}

/// `REPLICAOF` in a failover group, which then follows that server, or none.
fn follow(core: &Core, source: String, has_locks: bool) -> Result<StartOutcome, Error> {
    let config = core.config();
    let is_following = !config.replica.source.is_empty();
    if !core.shared().cluster.view().is_some_and(|view| view.changes_settings(config))
        || source.is_empty() && !is_following
        || has_locks
    {
        return Err(Error::Message(
            "ERR REPLICAOF not allowed in a failover group, which elects its primary. Send \
             FAILOVER to the primary to change it. Only the primary of a finalized group can \
             follow another server.",
        ));
    }
    if is_following && !source.is_empty() {
        return Err(Error::Message("ERR The group follows a server. Send REPLICAOF NO ONE first"));
    }
    Ok(StartOutcome::BackgroundJob(JobTask::Follow(source)))
}

fn take_over(config: &Config, has_locks: bool) -> Result<StartOutcome, Error> {
    let is_copy = match config.cluster.is_failover_group() {
        true => config.follows_source(),
        false => !config.replica.primary.is_empty(),
    };
    match (is_copy, has_locks) {
        (true, false) => Ok(StartOutcome::BackgroundJob(JobTask::TakeOver)),
        (true, true) => Err(Error::Message("ERR A takeover cannot be part of a transaction")),
        (false, _) => Err(Error::Message(
            "ERR Only a replica can take over, or the primary of a group that follows a server",
        )),
    }
}

fn failover(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let is_active = core.shared().primary_link.failover.is_active();
    let is_deferred = call.session.holds_transaction_locks();
    if call.args.len() == 2 && is_keyword(&call.args[1], "ABORT") {
        if !is_active {
            return Err(Error::Message("ERR No failover in progress."));
        }
        return Ok(StartOutcome::BackgroundJob(JobTask::Failover { request: None, is_deferred }));
    }
    let request = parse_failover(call.args)?;
    if core.config().cluster.is_failover_group() {
        return hand_over_group(core, call, request);
    }
    let replicas = core.shared().replicas.status();
    let is_target = |replica: &&ReplicaStatus| {
        let target = request.target.as_ref();
        target
            .is_some_and(|(ip, port)| replica.ip.eq_ignore_ascii_case(ip) && replica.port == *port)
    };
    let line = match replicas.1.iter().rfind(is_target) {
        _ if is_active => "ERR FAILOVER already in progress.",
        _ if !core.config().replica.primary.is_empty() => {
            "ERR FAILOVER is not valid when server is a replica."
        }
        _ if replicas.1.is_empty() => "ERR FAILOVER requires connected replicas.",
        _ if request.is_forced && (request.timeout.is_none() || request.target.is_none()) => {
            "ERR FAILOVER with force option requires both a timeout and target HOST and IP."
        }
        None | Some(ReplicaStatus { port: 0, .. }) if request.target.is_some() => {
            "ERR FAILOVER target HOST and PORT is not a replica."
        }
        Some(target) if target.state != "online" => "ERR FAILOVER target replica is not online.",
        _ => {
            let task = JobTask::Failover { request: Some(request), is_deferred };
            return Ok(StartOutcome::BackgroundJob(task));
        }
    };
    Err(Error::Message(line))
}

/// In a failover group, the reply is sent once the new primary serves.
fn hand_over_group(
    core: &Core,
    call: &NodeCall<'_>,
    request: FailoverRequest,
) -> Result<StartOutcome, Error> {
    if call.session.keys_are_locked() {
        return Err(Error::Message("ERR In a failover group, no transaction starts a FAILOVER."));
    }
    if !reported_primary(core).is_empty() {
        return Err(Error::Message("ERR FAILOVER is not valid when server is a replica."));
    }
    let task = JobTask::Failover { request: Some(request), is_deferred: false };
    Ok(StartOutcome::BackgroundJob(task))
}

/// The host and port of the primary that this node reports. Empty if it is the primary.
pub(super) fn reported_primary(core: &Core) -> String {
    core.shared().reported_primary(core.config(), failover_group::service(core))
}

fn parse_failover(args: Args<'_>) -> Result<FailoverRequest, Error> {
    let (mut request, mut args) = (FailoverRequest::default(), args.iter().skip(1));
    while let Some(option) = args.next() {
        if is_keyword(option, "TIMEOUT") && request.timeout.is_none() {
            let ms = integer(args.next().ok_or(Error::Syntax)?)?;
            let ms = u64::try_from(ms).ok().filter(|ms| *ms > 0);
            let ms = ms.ok_or(Error::Message("ERR FAILOVER timeout must be greater than 0"))?;
            request.timeout = Some(Duration::from_millis(ms));
        } else if is_keyword(option, "TO") && request.target.is_none() {
            let (host, port) = args.next().zip(args.next()).ok_or(Error::Syntax)?;
            // No replica that can be promoted has port 0.
            let port = u16::try_from(integer(port)?).unwrap_or(0);
            request.target = Some((String::from_utf8_lossy(host).into_owned(), port));
        } else if is_keyword(option, "FORCE") && !request.is_forced {
            request.is_forced = true;
        } else {
            return Err(Error::Syntax);
        }
    }
    Ok(request)
}

fn role(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let primary = reported_primary(core);
    let reply = &mut call.reply;
    let Some((host, port)) = primary.split_once(' ') else {
        let replicas = core.shared().replicas.status();
        let online: Vec<_> =
            replicas.1.iter().filter(|replica| replica.state == "online").collect();
        reply.array(3);
        reply.bulk(b"master");
        reply.integer(core.shared().replicas.offset() as i64);
        reply.array(online.len());
        for replica in online {
            reply.array(3);
            reply.bulk(replica.ip.as_bytes());
            reply.bulk_integer(replica.port.into());
            reply.bulk_integer(replica.offset as i64);
        }
        return Ok(());
    };
    let link = core.shared().primary_link.status();
    let state = match (link.is_up, link.is_syncing) {
        (true, _) => "connected",
        (false, true) => "sync",
        (false, false) => "connect",
    };
    reply.array(5);
    reply.bulk(b"slave");
    reply.bulk(host.as_bytes());
    reply.integer(port.parse().unwrap_or(0));
    reply.bulk(state.as_bytes());
    reply.integer(if link.is_up { link.applied_offset as i64 } else { -1 });
    Ok(())
}

fn migrate(_: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    // The core locks the keys and calls this again. After the job it deletes those in `migrated`.
    if !call.session.keys_are_locked() {
        return Ok(StartOutcome::LockKeysAndRestart);
    }
    let args: OwnedArgs = call.args.iter().collect();
    let task = JobTask::Migrate { args, database: call.session.db, migrated: Default::default() };
    Ok(StartOutcome::BackgroundJob(task))
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn a_writable_replica_expires_keys_written_by_its_clients() {
        // Such keys are deleted when they expire. Keys from the primary remain until the primary
        // deletes them.
        let mut fixture = TestNode::new(2, Config::default());
        let (client, primary) = (fixture.connect(0), fixture.connect_internal(0));
        fixture.call(client, "CONFIG SET replica-read-only no");
        fixture.call(client, "REPLICAOF 127.0.0.1 1");
        for key in ["a", "b"] {
            fixture.call(client, &format!("SET {key} 1 PX 100"));
            fixture.call(primary, &format!("SET {key}{key} 1 PX 100"));
            fixture.call(client, &format!("SET {key}1 1 PX 100"));
            fixture.call(client, &format!("PERSIST {key}1"));
            fixture.call(client, &format!("SET {key}2 1 PX 100"));
            fixture.call(client, &format!("PEXPIRE {key}2 100000"));
        }
        fixture.advance(200);
        fixture.tick();
        assert_eq!(fixture.call(client, "DBSIZE"), ":6\r\n");
        assert_eq!(fixture.call(client, "EXISTS a b aa bb a1 b1 a2 b2"), ":4\r\n");
        assert_eq!(fixture.call(primary, "DEL aa bb"), ":2\r\n");
        fixture.call(client, "REPLICAOF NO ONE");
        fixture.advance(100_000);
        fixture.tick();
        assert_eq!(fixture.call(client, "DBSIZE"), ":2\r\n");
    }

    #[test]
    fn a_replica_redirects_clients_with_capa_redirect() {
        // Recorded from Valkey 8.1.8: writes are redirected, and reads too until READONLY. Other
        // clients are served as usual.
        const REDIRECT: &str = "-REDIRECT 127.0.0.1:1\r\n";
        const OK: &str = "+OK\r\n";
        const ABORTED: &str = "-EXECABORT Transaction discarded because of previous errors.\r\n";
        for cores in 1..3 {
            let mut fixture = TestNode::new(cores, Config::default());
            let (client, other) = (fixture.connect(0), fixture.connect(0));
            assert_eq!(fixture.call(client, "CLIENT CAPA other redirect"), OK);
            assert_eq!(fixture.call(client, "SET a 1"), OK);
            fixture.call(client, "MULTI");
            fixture.call(client, "SET a 2");
            fixture.call(other, "REPLICAOF 127.0.0.1 1");
            for (request, reply) in [
                ("EXEC", REDIRECT),
                ("EXEC", "-ERR EXEC without MULTI\r\n"),
                ("GET a", REDIRECT),
                ("SET a 1", REDIRECT),
                ("PING", "+PONG\r\n"),
                ("MULTI", OK),
                ("GET a", REDIRECT),
                ("EXEC", ABORTED),
                ("READONLY", OK),
                ("GET a", "$1\r\n1\r\n"),
                ("SET a 1", REDIRECT),
                ("READWRITE", OK),
                ("GET a", REDIRECT),
                ("READONLY", OK),
                ("RESET", "+RESET\r\n"),
                ("DBSIZE", REDIRECT),
            ] {
                assert_eq!(fixture.call(client, request), reply, "{request} on {cores}");
            }
            assert_eq!(fixture.call(other, "GET a"), "$1\r\n1\r\n");
            assert!(fixture.call(other, "SET a 1").starts_with("-READONLY "));
            assert!(fixture.call(other, "READONLY").contains("cluster support disabled"));
            fixture.call(other, "REPLICAOF NO ONE");
            assert_eq!(fixture.call(client, "GET a"), "$1\r\n1\r\n", "it is a primary again");
        }
    }

    #[test]
    fn a_running_script_keeps_writing_after_demotion() {
        // A script that has written may keep writing when its server becomes a replica; otherwise
        // it would be half applied. Later transactions and scripts are rejected.
        const READONLY: &str = "READONLY You can't write against a read only replica.";
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let (runner, operator) = (fixture.connect(0), fixture.connect(usize::from(cores - 1)));
            let queued = fixture.connect(0);
            fixture.call(queued, "MULTI");
            fixture.call(queued, "SET other 1");
            let source = "redis.call('set', KEYS[1], 1) for i = 1, 5000000 do end \
                          return redis.call('del', KEYS[1])";
            let script: OwnedArgs =
                [b"EVAL", source.as_bytes(), b"1", b"mark"].into_iter().collect();
            assert_eq!(fixture.request(runner, script.as_args()), "", "it pauses");
            fixture.call(operator, "REPLICAOF 127.0.0.1 1");
            let mut reply = String::new();
            while reply.is_empty() {
                fixture.tick();
                reply = fixture.read(runner);
            }
            assert_eq!(reply, ":1\r\n", "on {cores}");
            assert_eq!(fixture.call(operator, "EXISTS mark"), ":0\r\n", "on {cores}");
            let reply = fixture.call(queued, "EXEC");
            let rejection = format!("-EXECABORT Transaction discarded because of: {READONLY}\r\n");
            assert_eq!(reply, rejection, "on {cores}");
            assert!(fixture.request(runner, script.as_args()).starts_with("-READONLY "));
        }
    }
}
