//! REPLICAOF, FAILOVER, ROLE and MIGRATE. Background threads, not cores, talk to the other server
//! ([`crate::client`]).

use std::time::Duration;

use eagle_resp::{Args, OwnedArgs, number};
use eagle_shard::{
    command::args::{integer, is},
    error::Error,
};

use crate::{
    config::Config,
    core::{
        Core,
        call::{Begin, NodeCall, NodeRun, follow, merge_ok},
        jobs::Task,
    },
    shared::replication::{failover::FailoverRequest, replicas::Replica},
};

const REPLICAOF: NodeRun = NodeRun::Every { begin: replicaof, each: follow, merge: merge_ok };

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("failover", NodeRun::Every { begin: failover, each: follow, merge: merge_ok }),
    ("migrate", NodeRun::Every { begin: migrate, each: follow, merge: merge_ok }),
    ("replicaof", REPLICAOF),
    ("role", NodeRun::Here(role)),
    ("slaveof", REPLICAOF),
];

fn replicaof(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if core.shared().following.failover.is_active() {
        return Err(Error::Line("ERR REPLICAOF not allowed while failing over."));
    }
    let is_later = call.session.has_locked_keys();
    let (host, port) = (&call.args[1], &call.args[2]);
    if is(host, "NO") && is(port, "ONE") {
        let task = Task::Follow { of: String::new(), is_later };
        return Ok(Begin::BackgroundJob(task, log_followed));
    }
    let port =
        number::parse_i64(port).and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
    let of = std::str::from_utf8(host).ok().zip(port).map(|(host, port)| format!("{host} {port}"));
    let of = of.ok_or(Error::Line("ERR Invalid master port"))?;
    if core.config().replica.of == of && !core.shared().following.is_backing_off() {
        call.reply.simple("OK Already connected to specified master");
        return Ok(Begin::Replied);
    }
    Ok(Begin::BackgroundJob(Task::Follow { of, is_later }, log_followed))
}

fn log_followed(_: &Config, args: Args<'_>) {
    let [host, port] = [1, 2].map(|at| String::from_utf8_lossy(&args[at]).into_owned());
    if host.eq_ignore_ascii_case("no") && port.eq_ignore_ascii_case("one") {
        tracing::info!("a client stopped replication: this server is now a primary");
    } else {
        tracing::info!(
            "a client made this server a replica of {host} {port}, whose data replaces \
                        the data here"
        );
    }
}

fn failover(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let is_active = core.shared().following.failover.is_active();
    let is_later = call.session.has_locked_keys();
    if call.args.len() == 2 && is(&call.args[1], "ABORT") {
        if !is_active {
            return Err(Error::Line("ERR No failover in progress."));
        }
        return Ok(Begin::BackgroundJob(Task::Failover { request: None, is_later }, |_, _| {}));
    }
    let request = parse_failover(call.args)?;
    let all = core.shared().replicas.all();
    let is_target = |replica: &&Replica| {
        let target = request.target.as_ref();
        target
            .is_some_and(|(ip, port)| replica.ip.eq_ignore_ascii_case(ip) && replica.port == *port)
    };
    let line = match all.1.iter().rfind(is_target) {
        _ if is_active => "ERR FAILOVER already in progress.",
        _ if !core.config().replica.of.is_empty() => {
            "ERR FAILOVER is not valid when server is a replica."
        }
        _ if all.1.is_empty() => "ERR FAILOVER requires connected replicas.",
        _ if request.is_forced && (request.timeout.is_none() || request.target.is_none()) => {
            "ERR FAILOVER with force option requires both a timeout and target HOST and IP."
        }
        None | Some(Replica { port: 0, .. }) if request.target.is_some() => {
            "ERR FAILOVER target HOST and PORT is not a replica."
        }
        Some(target) if target.state != "online" => "ERR FAILOVER target replica is not online.",
        _ => {
            let task = Task::Failover { request: Some(request), is_later };
            return Ok(Begin::BackgroundJob(task, |_, _| {
                tracing::info!("a client started a FAILOVER");
            }));
        }
    };
    Err(Error::Line(line))
}

fn parse_failover(args: Args<'_>) -> Result<FailoverRequest, Error> {
    let (mut request, mut words) = (FailoverRequest::default(), args.iter().skip(1));
    while let Some(option) = words.next() {
        if is(option, "TIMEOUT") && request.timeout.is_none() {
            let ms = integer(words.next().ok_or(Error::Syntax)?)?;
            let ms = u64::try_from(ms).ok().filter(|ms| *ms > 0);
            let ms = ms.ok_or(Error::Line("ERR FAILOVER timeout must be greater than 0"))?;
            request.timeout = Some(Duration::from_millis(ms));
        } else if is(option, "TO") && request.target.is_none() {
            let (host, port) = words.next().zip(words.next()).ok_or(Error::Syntax)?;
            // No replica that can be promoted has port 0.
            let port = u16::try_from(integer(port)?).unwrap_or(0);
            request.target = Some((String::from_utf8_lossy(host).into_owned(), port));
        } else if is(option, "FORCE") && !request.is_forced {
            request.is_forced = true;
        } else {
            return Err(Error::Syntax);
        }
    }
    Ok(request)
}

fn role(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let config = core.config().clone();
    let reply = &mut call.reply;
    let Some((host, port)) = config.replica.of.split_once(' ') else {
        let all = core.shared().replicas.all();
        let online: Vec<_> = all.1.iter().filter(|replica| replica.state == "online").collect();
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
    let link = core.shared().following.link();
    let state = match (link.is_up, link.is_copying) {
        (true, _) => "connected",
        (false, true) => "sync",
        (false, false) => "connect",
    };
    reply.array(5);
    reply.bulk(b"slave");
    reply.bulk(host.as_bytes());
    reply.integer(port.parse().unwrap_or(0));
    reply.bulk(state.as_bytes());
    reply.integer(if link.is_up { link.offset as i64 } else { -1 });
    Ok(())
}

fn migrate(_: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if !call.session.keys_are_locked() {
        return Ok(Begin::Lock);
    }
    let words: OwnedArgs = call.args.iter().collect();
    let task = Task::Migrate { words, database: call.session.db, moved: Default::default() };
    Ok(Begin::BackgroundJob(task, |_, _| {}))
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::trial::Trial;
    use crate::config::Config;

    #[test]
    fn a_writable_replica_removes_what_its_clients_have_written() {
        // Such keys are deleted when they expire. Keys from the primary remain until the primary
        // deletes them.
        let mut trial = Trial::new(2, Config::default());
        let (client, primary) = (trial.connect(0), trial.enter(0));
        trial.ask(client, "CONFIG SET replica-read-only no");
        trial.ask(client, "REPLICAOF 127.0.0.1 1");
        for key in ["a", "b"] {
            trial.ask(client, &format!("SET {key} 1 PX 100"));
            trial.ask(primary, &format!("SET {key}{key} 1 PX 100"));
            trial.ask(client, &format!("SET {key}1 1 PX 100"));
            trial.ask(client, &format!("PERSIST {key}1"));
            trial.ask(client, &format!("SET {key}2 1 PX 100"));
            trial.ask(client, &format!("PEXPIRE {key}2 100000"));
        }
        trial.advance(200);
        trial.tick();
        assert_eq!(trial.ask(client, "DBSIZE"), ":6\r\n");
        assert_eq!(trial.ask(client, "EXISTS a b aa bb a1 b1 a2 b2"), ":4\r\n");
        assert_eq!(trial.ask(primary, "DEL aa bb"), ":2\r\n");
        trial.ask(client, "REPLICAOF NO ONE");
        trial.advance(100_000);
        trial.tick();
        assert_eq!(trial.ask(client, "DBSIZE"), ":2\r\n");
    }

    #[test]
    fn a_replica_names_its_primary_to_clients_that_want_that() {
        // Recorded from Valkey 8.1.8: writes are redirected, and reads too until READONLY. Other
        // clients are served as usual.
        const TO: &str = "-REDIRECT 127.0.0.1:1\r\n";
        const OK: &str = "+OK\r\n";
        const SPOILT: &str = "-EXECABORT Transaction discarded because of previous errors.\r\n";
        for cores in 1..3 {
            let mut trial = Trial::new(cores, Config::default());
            let (client, other) = (trial.connect(0), trial.connect(0));
            assert_eq!(trial.ask(client, "CLIENT CAPA other redirect"), OK);
            assert_eq!(trial.ask(client, "SET a 1"), OK);
            trial.ask(client, "MULTI");
            trial.ask(client, "SET a 2");
            trial.ask(other, "REPLICAOF 127.0.0.1 1");
            for (request, reply) in [
                ("EXEC", TO),
                ("EXEC", "-ERR EXEC without MULTI\r\n"),
                ("GET a", TO),
                ("SET a 1", TO),
                ("PING", "+PONG\r\n"),
                ("MULTI", OK),
                ("GET a", TO),
                ("EXEC", SPOILT),
                ("READONLY", OK),
                ("GET a", "$1\r\n1\r\n"),
                ("SET a 1", TO),
                ("READWRITE", OK),
                ("GET a", TO),
                ("READONLY", OK),
                ("RESET", "+RESET\r\n"),
                ("DBSIZE", TO),
            ] {
                assert_eq!(trial.ask(client, request), reply, "{request} on {cores}");
            }
            assert_eq!(trial.ask(other, "GET a"), "$1\r\n1\r\n");
            assert!(trial.ask(other, "SET a 1").starts_with("-READONLY "));
            assert!(trial.ask(other, "READONLY").contains("cluster support disabled"));
            trial.ask(other, "REPLICAOF NO ONE");
            assert_eq!(trial.ask(client, "GET a"), "$1\r\n1\r\n", "it is a primary again");
        }
    }

    #[test]
    fn what_began_on_a_primary_ends_as_on_a_primary() {
        // A script that has written may keep writing when its server becomes a replica; otherwise
        // it would be half applied. Later transactions and scripts are rejected.
        const READONLY: &str = "READONLY You can't write against a read only replica.";
        for cores in 1..4 {
            let mut trial = Trial::new(cores, Config::default());
            let (runner, operator) = (trial.connect(0), trial.connect(usize::from(cores - 1)));
            let queued = trial.connect(0);
            trial.ask(queued, "MULTI");
            trial.ask(queued, "SET other 1");
            let source = "redis.call('set', KEYS[1], 1) for i = 1, 5000000 do end \
                          return redis.call('del', KEYS[1])";
            let script: OwnedArgs =
                [b"EVAL", source.as_bytes(), b"1", b"mark"].into_iter().collect();
            assert_eq!(trial.request(runner, script.as_args()), "", "it pauses");
            trial.ask(operator, "REPLICAOF 127.0.0.1 1");
            let mut reply = String::new();
            while reply.is_empty() {
                trial.tick();
                reply = trial.read(runner);
            }
            assert_eq!(reply, ":1\r\n", "on {cores}");
            assert_eq!(trial.ask(operator, "EXISTS mark"), ":0\r\n", "on {cores}");
            let reply = trial.ask(queued, "EXEC");
            let refusal = format!("-EXECABORT Transaction discarded because of: {READONLY}\r\n");
            assert_eq!(reply, refusal, "on {cores}");
            assert!(trial.request(runner, script.as_args()).starts_with("-READONLY "));
        }
    }
}
