//! The CLIENT subcommands that read or set the state of the calling connection. Those that affect
//! all connections are in [`super::clients`].

use eagle_shard::{command::args::is_keyword, error::Error};

use super::{
    clients,
    connection::{checked_name, is_printable_token},
    pause, tracking,
};
use crate::{
    config::SyncMode,
    core::{
        Core,
        call::{NodeCall, NodeHandler, reply_help as write_help},
        connection::{client_info, replies::MuteMode},
    },
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("client|caching", NodeHandler::Local(tracking::caching)),
    ("client|capa", NodeHandler::Local(capa)),
    ("client|durability", NodeHandler::Local(durability)),
    ("client|getredir", NodeHandler::Local(getredir)),
    ("client|getname", NodeHandler::Local(getname)),
    ("client|help", NodeHandler::Local(help)),
    ("client|id", NodeHandler::Local(id)),
    ("client|import-source", NodeHandler::Local(import_source)),
    ("client|info", NodeHandler::Local(info)),
    ("client|kill", clients::KILL),
    ("client|list", clients::LIST),
    ("client|no-evict", NodeHandler::Local(no_evict)),
    ("client|no-touch", NodeHandler::Local(no_touch)),
    ("client|pause", pause::PAUSE),
    ("client|reply", NodeHandler::Local(reply)),
    ("client|setinfo", NodeHandler::Local(setinfo)),
    ("client|setname", NodeHandler::Local(setname)),
    ("client|tracking", tracking::TRACKING),
    ("client|trackinginfo", NodeHandler::Local(tracking::info)),
    ("client|unblock", clients::UNBLOCK),
    ("client|unpause", pause::UNPAUSE),
];

const HELP: &[&str] = &[
    "CACHING (YES|NO)",
    "    Opts the next command into or out of key tracking.",
    "CAPA <option> [<option> ...]",
    "    Announces features that this client supports. With REDIRECT, a replica names its",
    "    primary in errors.",
    "DURABILITY (ALWAYS|EVERYSEC|NO|DEFAULT)",
    "    Overrides the 'sync' directive for this client's writes.",
    "GETREDIR",
    "    Tells which client receives this client's invalidations.",
    "GETNAME",
    "    Returns the name that CLIENT SETNAME has set.",
    "ID",
    "    Returns the number that identifies this client.",
    "IMPORT-SOURCE (ON|OFF)",
    "    Lets a client that copies data in see expired keys. Needs 'import-mode'.",
    "INFO",
    "    Returns this client's line of CLIENT LIST.",
    "KILL <ip:port>",
    "    Disconnects the client with this address.",
    "KILL <option> <value> [<option> <value> [...]]",
    "    Disconnects the clients that match all filters:",
    "    * ADDR (<ip:port>|<unixsocket>:0)",
    "      The client's end of the connection.",
    "    * LADDR (<ip:port>|<unixsocket>:0)",
    "      The server's end of the connection.",
    "    * TYPE (NORMAL|PRIMARY|REPLICA|PUBSUB)",
    "      The kind of client.",
    "    * USER <username>",
    "      The user that it is logged in as.",
    "    * SKIPME (YES|NO)",
    "      The caller is spared, unless this is NO.",
    "    * ID <client-id> [<client-id> ...]",
    "      Any of these IDs.",
    "    * MAXAGE <maxage>",
    "      Connected for at least this many seconds.",
    "LIST [<option> <value> [...]]",
    "    Describes the connected clients, one per line. Takes the filters of KILL, but",
    "    includes the caller by default.",
    "NO-EVICT (ON|OFF)",
    "    Sets whether this client is exempt from 'maxmemory-clients'.",
    "NO-TOUCH (ON|OFF)",
    "    Sets whether eviction ignores this client's accesses to keys.",
    "PAUSE <timeout> [WRITE|ALL]",
    "    Makes all commands, or only writes, wait for <timeout> milliseconds.",
    "REPLY (ON|OFF|SKIP)",
    "    Turns this client's replies on or off, or skips the next one.",
    "SETINFO <option> <value>",
    "    Records the name (LIB-NAME) or version (LIB-VER) of the client's library.",
    "SETNAME <name>",
    "    Gives this client a name, which CLIENT LIST shows.",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]]",
    "         [OPTIN] [OPTOUT] [NOLOOP]",
    "    Turns invalidation messages for a client's cache on or off.",
    "TRACKINGINFO",
    "    Shows this client's tracking mode, redirect and prefixes.",
    "UNBLOCK <clientid> [TIMEOUT|ERROR]",
    "    Ends another client's blocking command with a timeout or an error.",
    "UNPAUSE",
    "    Ends CLIENT PAUSE early.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("CLIENT", HELP, &mut call.reply);
    Ok(())
}

/// `CLIENT DURABILITY`: overrides, for this connection, whether replies wait for a sync of the
/// *pools* (the shards' log files).
fn durability(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    const NO_POOL: &str = "ERR nothing is kept without a pool, so no reply can promise it";
    let arg = &call.args[2];
    let requested = SyncMode::ALL.into_iter().find(|mode| is_keyword(arg, mode.name()));
    if requested.is_none() && !is_keyword(arg, "DEFAULT") {
        return Err(Error::Syntax);
    }
    if !core.engine.is_persistent() && requested.is_some_and(|mode| mode != SyncMode::No) {
        return Err(Error::Message(NO_POOL));
    }
    if requested.is_some_and(|mode| mode != SyncMode::Always) {
        core.shared().pool_positions.report_deferred_syncs();
    }
    call.session.options.durability = requested;
    call.reply.ok();
    Ok(())
}

fn id(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.reply.integer(call.session.id as i64);
    Ok(())
}

fn getname(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if call.session.identity.name.is_empty() {
        call.reply.null();
    } else {
        call.reply.bulk(&call.session.identity.name);
    }
    Ok(())
}

fn getredir(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.reply.integer(call.session.tracking_redirect_id());
    Ok(())
}

fn setname(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.identity.name = checked_name(&call.args[2])?.to_vec();
    call.reply.ok();
    Ok(())
}

fn setinfo(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (option, value) = (&call.args[2], &call.args[3]);
    let field = if is_keyword(option, "lib-name") {
        &mut call.session.identity.lib_name
    } else if is_keyword(option, "lib-ver") {
        &mut call.session.identity.lib_ver
    } else {
        let line = [b"ERR Unrecognized option '", option, b"'"].concat();
        call.reply.error_bytes(&line);
        return Ok(());
    };
    if !is_printable_token(value) {
        let line =
            [option, &b" cannot contain spaces, newlines or special characters."[..]].concat();
        call.reply.error_bytes(&[b"ERR ", &line[..]].concat());
        return Ok(());
    }
    *field = value.to_vec();
    call.reply.ok();
    Ok(())
}

fn info(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let line = client_info::format_client_info(call.session, call.spec.name, call.now);
    call.reply.verbatim("txt", line.as_bytes());
    Ok(())
}

fn no_evict(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.options.no_evict = parse_on_off(&call.args[2])?;
    call.reply.ok();
    Ok(())
}

/// Unknown capabilities are ignored.
fn capa(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if call.args.from(2).iter().any(|capability| is_keyword(capability, "REDIRECT")) {
        call.session.enable_redirects();
    }
    call.reply.ok();
    Ok(())
}

fn no_touch(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.options.no_touch = parse_on_off(&call.args[2])?;
    call.reply.ok();
    Ok(())
}

fn import_source(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let is_on = parse_on_off(&call.args[2])?;
    if is_on && !core.config().is_import_mode {
        return Err(Error::Message("ERR Server is not in import mode"));
    }
    call.session.set_import_source(is_on);
    call.reply.ok();
    Ok(())
}

fn parse_on_off(arg: &[u8]) -> Result<bool, Error> {
    match arg {
        arg if is_keyword(arg, "ON") => Ok(true),
        arg if is_keyword(arg, "OFF") => Ok(false),
        _ => Err(Error::Syntax),
    }
}

/// Only ON gets a reply.
fn reply(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    match &call.args[2] {
        arg if is_keyword(arg, "ON") => {
            call.session.set_reply_mode(MuteMode::Unmuted);
            call.reply.ok();
        }
        arg if is_keyword(arg, "OFF") => call.session.set_reply_mode(MuteMode::All),
        arg if is_keyword(arg, "SKIP") => call.session.set_reply_mode(MuteMode::ThisAndNext),
        _ => return Err(Error::Syntax),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn replies_are_those_of_redis() {
        // Recorded from redis-server 7.0.15, or from Valkey 8.1.8 for commands that Redis lacks.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        let arity = |name: &str| format!("-ERR wrong number of arguments for '{name}' command");
        for (request, reply) in [
            ("CLIENT", arity("client").as_str()),
            ("CLIENT FOO", "-ERR unknown subcommand 'FOO'. Try CLIENT HELP."),
            ("CLIENT ID", ":1"),
            ("CLIENT ID x", &arity("client|id")),
            ("CLIENT GETNAME", "$-1"),
            ("CLIENT SETNAME hi", "+OK"),
            ("CLIENT GETNAME", "$2\r\nhi"),
            (
                "CLIENT SETNAME a\u{1}b",
                "-ERR Client names cannot contain spaces, newlines or special characters.",
            ),
            ("CLIENT SETNAME \"\"", "+OK"),
            ("CLIENT GETNAME", "$-1"),
            ("CLIENT SETINFO lib-name foo", "+OK"),
            ("CLIENT SETINFO LIB-VER 1", "+OK"),
            ("CLIENT SETINFO lib-foo 1", "-ERR Unrecognized option 'lib-foo'"),
            (
                "CLIENT SETINFO lib-name a\u{1}b",
                "-ERR lib-name cannot contain spaces, newlines or special characters.",
            ),
            ("CLIENT NO-EVICT on", "+OK"),
            ("CLIENT NO-EVICT x", "-ERR syntax error"),
            ("CLIENT NO-TOUCH on", "+OK"),
            ("CLIENT REPLY ON", "+OK"),
            ("CLIENT REPLY x", "-ERR syntax error"),
        ] {
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
        assert!(fixture.call(client, "CLIENT HELP").contains("+    Lists these subcommands.\r\n"));
    }

    #[test]
    fn replies_are_left_out_on_request() {
        // SKIP suppresses the next reply, OFF all until ON or RESET. This includes errors and
        // replies from other shards.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        for (request, reply) in [
            ("CLIENT REPLY SKIP", ""),
            ("PING", ""),
            ("PING", "+PONG\r\n"),
            ("CLIENT REPLY OFF", ""),
            ("NOSUCH", ""),
            ("CLIENT REPLY SKIP", ""),
            ("SET a 1", ""),
            ("SET b 1", ""),
            ("MGET a b", ""),
            ("CLIENT LIST", ""),
            ("CLIENT REPLY ON", "+OK\r\n"),
            ("MGET a b", "*2\r\n$1\r\n1\r\n$1\r\n1\r\n"),
            ("CLIENT REPLY OFF", ""),
            ("RESET", "+RESET\r\n"),
        ] {
            assert_eq!(fixture.call(client, request), reply, "{request}");
        }
    }

    #[test]
    fn no_touch_preserves_the_idle_time() {
        // This holds on both shards, for reads and in-place updates. TOUCH and other clients still
        // reset the idle time.
        let mut fixture = TestNode::new(2, Config::default());
        let (quiet, other) = (fixture.connect(0), fixture.connect(0));
        for key in ["a", "b", "c", "d"] {
            fixture.call(other, &format!("SET {key} 1"));
        }
        assert_eq!(fixture.call(quiet, "CLIENT NO-TOUCH on"), "+OK\r\n");
        fixture.advance(10_000);
        for key in ["a", "b", "c", "d"] {
            fixture.call(quiet, &format!("GET {key}"));
            fixture.call(quiet, &format!("INCR {key}"));
            fixture.call(quiet, "MGET a b c d");
            let idle = format!("OBJECT IDLETIME {key}");
            assert_eq!(fixture.call(quiet, &idle), ":10\r\n", "{key}");
            fixture.call(quiet, &format!("TOUCH {key}"));
            assert_eq!(fixture.call(quiet, &idle), ":0\r\n", "{key}");
        }
        fixture.advance(10_000);
        fixture.call(other, "MGET a b c d");
        assert_eq!(fixture.call(quiet, "OBJECT IDLETIME a"), ":0\r\n");
        fixture.call(quiet, "CLIENT NO-TOUCH off");
        fixture.advance(10_000);
        fixture.call(quiet, "GET b");
        assert_eq!(fixture.call(quiet, "OBJECT IDLETIME b"), ":0\r\n");
    }

    #[test]
    fn a_write_that_changes_nothing_is_a_use_except_under_lrm_policies() {
        // Otherwise a cache would evict the markers of `SET NX` first.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        for (policy, idle) in [("allkeys-lru", ":0\r\n"), ("allkeys-lrm", ":10\r\n")] {
            fixture.call(client, &format!("CONFIG SET maxmemory-policy {policy}"));
            for request in ["SET a 2 NX", "MSETNX a 2 b 2 c 2 d 2", "PERSIST a", "LPUSH a 1"] {
                fixture.call(client, "SET a 1");
                fixture.advance(10_000);
                fixture.call(client, request);
                assert_eq!(fixture.call(client, "OBJECT IDLETIME a"), idle, "{policy} {request}");
            }
        }
    }

    #[test]
    fn reads_preserve_the_idle_time_under_lrm_policies() {
        // Applies to the least-recently-modified eviction policies. TOUCH has no effect under them.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        for (policy, idle) in
            [("allkeys-lrm", ":10\r\n"), ("volatile-lrm", ":10\r\n"), ("allkeys-lru", ":0\r\n")]
        {
            fixture.call(client, &format!("CONFIG SET maxmemory-policy {policy}"));
            fixture.call(client, "MSET a 1 b 1 c 1 d 1");
            fixture.advance(10_000);
            fixture.call(client, "MGET a b c d");
            fixture.call(client, "TOUCH a b c d");
            for key in ["a", "b", "c", "d"] {
                fixture.call(client, &format!("GET {key}"));
                let request = format!("OBJECT IDLETIME {key}");
                assert_eq!(fixture.call(client, &request), idle, "{policy} {key}");
                fixture.call(client, &format!("INCR {key}"));
                assert_eq!(fixture.call(client, &request), ":0\r\n", "{policy} {key}");
            }
        }
    }

    #[test]
    fn client_list_shows_the_memory_of_a_transaction() {
        // It explains the `tot-mem` of a client that never sends `EXEC`.
        let mut fixture = TestNode::new(1, Config::default());
        let (client, other) = (fixture.connect(0), fixture.connect(0));
        fixture.call(client, "MULTI");
        fixture.call(client, &format!("SET key {}", "x".repeat(10_000)));
        let line = fixture.call(other, "CLIENT LIST ID 1");
        let bytes = line.split(' ').find_map(|field| field.strip_prefix("multi-mem=")).unwrap();
        assert!((10_000..30_000).contains(&bytes.parse::<usize>().unwrap()), "{line}");
    }

    #[test]
    fn client_info_describes_the_calling_connection() {
        // All fields of Redis 7.2, in the same order, including those that the client set.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        fixture.call(client, "CLIENT SETINFO lib-name eagle");
        fixture.call(client, "SELECT 3");
        fixture.advance(2500);
        let reply = fixture.call(client, "CLIENT INFO");
        let (_, line) = reply.split_once("\r\n").unwrap();
        let prefix = "id=1 addr=127.0.0.1:50000 laddr=127.0.0.1:6379 fd=8 name= age=2 idle=0 \
                     flags=N db=3 sub=0 psub=0 ssub=0 multi=-1 watch=0 qbuf=0 qbuf-free=0 \
                     argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=";
        assert!(line.starts_with(prefix), "{line}");
        let end = " events=r cmd=client|info user=default redir=-1 resp=2 lib-name=eagle lib-ver=";
        assert!(line.contains(end) && line.ends_with("\n\r\n"), "{line}");
    }
}
