//! Connection commands: authentication, protocol version, database selection, PING and QUIT.

use std::sync::Arc;

use eagle_resp::{Protocol, number};
use eagle_shard::{
    call::DbId,
    command::args::{self, is_keyword},
    error::Error,
};

use super::channels::write_subscriber_pong;
use crate::{
    acl::{AclUser, DEFAULT_USER, NODE_USER, log::DenialReason, login::LoginRecord},
    audit::AuditActor,
    config::Config,
    core::{
        Core,
        call::{NodeCall, NodeHandler},
        connection::replies::MuteMode,
        notify::subscription_changes::ChangePlace,
    },
    shared::logins::LoginError,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("auth", NodeHandler::Local(auth)),
    ("echo", NodeHandler::Local(echo)),
    ("hello", NodeHandler::Local(hello)),
    ("ping", NodeHandler::Local(ping)),
    // `LocalUnqueued` runs at once between `MULTI` and `EXEC`, instead of being queued.
    ("quit", NodeHandler::LocalUnqueued(quit)),
    ("reset", NodeHandler::LocalUnqueued(reset)),
    ("select", NodeHandler::Local(select)),
];

fn ping(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if call.args.len() < 3 && write_subscriber_pong(call) {
        return Ok(());
    }
    match call.args.len() {
        1 => call.reply.simple("PONG"),
        2 => call.reply.bulk(&call.args[1]),
        _ => return Err(Error::Arity(call.spec.name)),
    }
    Ok(())
}

fn echo(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.reply.bulk(&call.args[1]);
    Ok(())
}

fn select(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.db = args::database(&call.args[1], core.config().databases)?;
    call.reply.ok();
    Ok(())
}

fn quit(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.close_after_replies();
    call.reply.ok();
    Ok(())
}

fn reset(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let session = &mut *call.session;
    core.discard_transaction(session);
    core.unsubscribe_all(session, ChangePlace::Now);
    core.disable_tracking(session);
    session.db = DbId(0);
    session.identity.name.clear();
    session.protocol = Protocol::Resp2;
    session.log_out(&core.config().acl);
    session.access.login = Some(LoginRecord::new(b"", call.now.mono_us).into());
    session.options.no_evict = false;
    session.options.no_touch = false;
    session.options.reads_replicas = false;
    session.set_import_source(false);
    // The field lists of `HIMPORT PREPARE`.
    session.fieldsets.clear();
    core.remove_monitor(session);
    session.options.durability = None;
    session.set_reply_mode(MuteMode::Unmuted);
    call.reply.protocol = Protocol::Resp2;
    call.reply.simple("RESET");
    Ok(())
}

fn auth(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the \
                               default user. Are you sure your configuration is correct?";
    let args = call.args;
    match args.len() {
        2 if core.config().acl.default_user().needs_no_password() => {
            return Err(Error::Message(NO_PASSWORD));
        }
        2 => authenticate(core, call, DEFAULT_USER, &args[1])?,
        3 => authenticate(core, call, &args[1], &args[2])?,
        _ => return Err(Error::Syntax),
    }
    call.reply.ok();
    Ok(())
}

/// Authenticates the connection as `user`. After too many failures for that user from one address,
/// further attempts are rejected without checking the password.
fn authenticate(
    core: &mut Core,
    call: &mut NodeCall<'_>,
    user: &[u8],
    password: &[u8],
) -> Result<(), Error> {
    let config = core.config().clone();
    // A signature cannot be guessed, and the guesses of others must not lock a replica out.
    if user == NODE_USER
        && let Some(view) = core.shared().cluster.view()
        && view.accepts_node_login(password)
    {
        call.session.log_in(&Arc::new(AclUser::unrestricted(user, u64::MAX)));
        return Ok(());
    }
    let node_password = (user == NODE_USER).then(|| config.cluster.node_password()).flatten();
    let node_user = node_password.map(|password| {
        let mut node_user = AclUser::unrestricted(user, u64::MAX);
        node_user.set_password(password.as_bytes());
        Arc::new(node_user)
    });
    let known = config.acl.user(user).or(node_user.as_ref());
    let session = &call.session;
    let login =
        core.shared().check_login(&config, &session.peer, [user, password], known, call.now);
    if let Err(error) = login {
        let actor = AuditActor::of_peer(&session.peer).with_client(session.id, session.db.0);
        error.audit(&actor.with_claimed_user(user, &config.acl), &call.spec.name.to_uppercase());
        // It takes a place that is reserved for nodes.
        if call.session.is_protected() {
            call.session.close_after_replies();
        }
    }
    match login {
        Ok(known) => {
            call.session.log_in(known);
            call.session.access.login = Some(LoginRecord::new(password, call.now.mono_us).into());
            Ok(())
        }
        Err(error @ LoginError::LockedOut) => {
            // These attempts are not in the ACL log, but the counter shows that they continue.
            core.stats_mut().acl_denials[DenialReason::Auth as usize] += 1;
            Err(Error::Message(error.line()))
        }
        Err(error @ LoginError::WrongPassword) => {
            core.log_denial(
                call.session,
                call.spec.name,
                DenialReason::Auth,
                [&call.args[0], user],
                call.now,
            );
            Err(Error::Message(error.line()))
        }
    }
}

fn hello(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    const UNAUTHENTICATED: &str = "NOAUTH HELLO must be called with the client already \
                                   authenticated, otherwise the HELLO <proto> AUTH <user> <pass> \
                                   option can be used to authenticate the client and select the \
                                   RESP protocol version at the same time";
    let args = call.args;
    let protocol = match args.get(1).map(number::parse_i64) {
        None => call.session.protocol,
        Some(Some(2)) => Protocol::Resp2,
        Some(Some(3)) => Protocol::Resp3,
        Some(Some(_)) => return Err(Error::Message("NOPROTO unsupported protocol version")),
        Some(None) => {
            return Err(Error::Message("ERR Protocol version is not an integer or out of range"));
        }
    };
    let (mut name, mut login) = (None, None);
    let mut at = 2;
    while let Some(option) = args.get(at) {
        match (args.get(at + 1), args.get(at + 2)) {
            (Some(user), Some(password)) if is_keyword(option, "AUTH") => {
                login = Some((user, password));
                at += 3;
            }
            (Some(given), _) if is_keyword(option, "SETNAME") => {
                name = Some(checked_name(given)?);
                at += 2;
            }
            _ => {
                let quoted = [b"ERR Syntax error in HELLO option '", option, b"'"].concat();
                call.reply.error_bytes(&quoted);
                return Ok(());
            }
        }
    }
    if let Some((user, password)) = login {
        authenticate(core, call, user, password)?;
    }
    if !call.session.is_authenticated() {
        return Err(Error::Message(UNAUTHENTICATED));
    }
    if let Some(name) = name {
        call.session.identity.name = name.to_vec();
    }
    call.session.protocol = protocol;
    call.reply.protocol = protocol;
    write_hello_reply(call, core.config(), super::replication::reported_primary(core).is_empty());
    Ok(())
}

fn write_hello_reply(call: &mut NodeCall<'_>, config: &Config, is_primary: bool) {
    let reply = &mut call.reply;
    let zone = config.cluster.reported_zone();
    reply.map(7 + usize::from(!zone.is_empty()));
    reply.bulk(b"server");
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(config.redis_version.as_bytes());
    reply.bulk(b"proto");
    reply.integer(match reply.protocol {
        Protocol::Resp2 => 2,
        Protocol::Resp3 => 3,
    });
    reply.bulk(b"id");
    reply.integer(call.session.id as i64);
    reply.bulk(b"mode");
    reply.bulk(if config.cluster.is_enabled { b"cluster" } else { b"standalone" });
    reply.bulk(b"role");
    reply.bulk(if is_primary { b"master" } else { b"replica" });
    reply.bulk(b"modules");
    reply.array(0);
    if !zone.is_empty() {
        reply.bulk(b"availability_zone");
        reply.bulk(zone.as_bytes());
    }
}

/// Validates a client name. It must be printable and without spaces, so that `CLIENT LIST` stays
/// parsable.
pub(super) fn checked_name(name: &[u8]) -> Result<&[u8], Error> {
    if is_printable_token(name) {
        Ok(name)
    } else {
        Err(Error::Message(
            "ERR Client names cannot contain spaces, newlines or special characters.",
        ))
    }
}

/// Whether the text is printable ASCII without spaces.
pub(super) fn is_printable_token(text: &[u8]) -> bool {
    text.iter().all(u8::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    fn check(requests: &[(&str, &str)], config: Config) {
        let mut fixture = TestNode::new(1, config);
        let client = fixture.connect(0);
        for (request, reply) in requests {
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
    }

    #[test]
    fn replies_are_those_of_redis() {
        // Recorded from redis-server 7.0.15.
        let greeting = |proto: &str| {
            format!(
                "$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n7.4.0\r\n$5\r\nproto\r\n\
                 :{proto}\r\n$2\r\nid\r\n:1\r\n$4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n\
                 $6\r\nmaster\r\n$7\r\nmodules\r\n*0"
            )
        };
        check(
            &[
                ("PING", "+PONG"),
                ("ping a", "$1\r\na"),
                ("PING a b", "-ERR wrong number of arguments for 'ping' command"),
                ("ECHO a", "$1\r\na"),
                ("SELECT 15", "+OK"),
                ("SELECT 16", "-ERR DB index is out of range"),
                ("SELECT -1", "-ERR DB index is out of range"),
                ("SELECT abc", "-ERR value is not an integer or out of range"),
                ("HELLO 4", "-NOPROTO unsupported protocol version"),
                ("HELLO abc", "-ERR Protocol version is not an integer or out of range"),
                ("HELLO 2 AUTH", "-ERR Syntax error in HELLO option 'AUTH'"),
                ("HELLO 2 SETNAME", "-ERR Syntax error in HELLO option 'SETNAME'"),
                ("HELLO 2 FOO", "-ERR Syntax error in HELLO option 'FOO'"),
                ("HELLO 2 AUTH default x", &format!("*14\r\n{}", greeting("2"))),
                ("HELLO 3 SETNAME nm", &format!("%7\r\n{}", greeting("3"))),
                ("HELLO", &format!("%7\r\n{}", greeting("3"))),
                ("CLIENT GETNAME", "$2\r\nnm"),
                ("RESET", "+RESET"),
                ("CLIENT GETNAME", "$-1"),
                ("AUTH a b c", "-ERR syntax error"),
                ("AUTH foo bar", "-WRONGPASS invalid username-password pair or user is disabled."),
                ("AUTH default x", "+OK"),
                (
                    "AUTH x",
                    "-ERR AUTH <password> called without any password configured for the default \
                     user. Are you sure your configuration is correct?",
                ),
            ],
            Config::default(),
        );
    }

    #[test]
    fn auth_logs_in_and_reset_logs_out() {
        // Before authentication only AUTH, HELLO, QUIT and RESET are allowed, and HELLO explains
        // how to authenticate. RESET logs out.
        let noauth = "-NOAUTH Authentication required.";
        let hello = "-NOAUTH HELLO must be called with the client already authenticated, otherwise \
                     the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the \
                     client and select the RESP protocol version at the same time";
        let wrong = "-WRONGPASS invalid username-password pair or user is disabled.";
        check(
            &[
                ("PING", noauth),
                ("HELLO 3", hello),
                ("AUTH wrong", wrong),
                ("AUTH default wrong", wrong),
                ("HELLO 3 AUTH default wrong", wrong),
                ("AUTH secret", "+OK"),
                ("PING", "+PONG"),
                ("RESET", "+RESET"),
                ("PING", noauth),
                ("AUTH default secret", "+OK"),
                ("PING", "+PONG"),
            ],
            Config::default().with_changes(&[(b"requirepass", b"secret")], true).unwrap(),
        );
    }

    #[test]
    fn hello_reports_the_role() {
        // Redis says `replica` here, although ROLE and INFO say `slave`.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        for (request, role) in
            [("REPLICAOF 127.0.0.1 1", "$7\r\nreplica"), ("REPLICAOF NO ONE", "$6\r\nmaster")]
        {
            fixture.call(client, request);
            let reply = fixture.call(client, "HELLO");
            assert!(reply.contains(&format!("$4\r\nrole\r\n{role}\r\n")), "{request}: {reply}");
        }
    }

    #[test]
    fn quit_replies_and_closes() {
        // Commands pipelined after QUIT are not executed.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        assert_eq!(fixture.call(client, "QUIT"), "+OK\r\n");
        assert!(fixture.is_closed(client));
    }
}
