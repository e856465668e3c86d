//! Tests the audit trail of a real process, and that clients' text neither forges a log line nor
//! appears in one.

use std::{
    io::{BufRead, BufReader},
    net::TcpStream,
    process::{Child, Command, Stdio},
};

use eagle_node::{audit::AuditOutcome, cluster::ClusterChangeError, table};
use eagle_resp::RespValue;
use eagle_shard::spec::{AclCategories, CommandFlags};
use eagle_tests::{
    cluster::text,
    ports::free_port,
    process::{NO_ADMIN_PORT, ServerProcess, eagledb_path, send_signal},
    raw_client::{RawClient, encode},
    wait::{TIMEOUT, wait_until},
};
use serde_json::Value as Json;

use crate::search_import::follow;

/// Requests, with `_` for a space in an argument and `\` for `_`, and how each is logged. An empty
/// text stands for the request itself. All secrets contain `hush`.
const ACTIONS: [(&str, &str); 19] = [
    ("ACL SETUSER app on >hush ~app:* +@read", "ACL SETUSER app on >(redacted) ~app:* +@read"),
    ("acl setuser app <hush", "ACL SETUSER app <(redacted)"),
    ("ACL DELUSER app", ""),
    ("ACL LOG RESET", ""),
    ("hushconfig SET Timeout 7 masterauth hush", "CONFIG SET timeout 7 masterauth (redacted)"),
    ("hushconfig SET save 900_1", "CONFIG SET save '900 1'"),
    (
        "FUNCTION LOAD #!lua_name=lib\nredis.register\\function('hush',function()end)",
        "FUNCTION LOAD lib",
    ),
    ("FUNCTION DELETE lib", ""),
    ("FUNCTION FLUSH", ""),
    ("SCRIPT FLUSH", ""),
    ("FT.DROPINDEX books DD", ""),
    ("FLUSHALL", ""),
    ("FLUSHDB ASYNC", ""),
    ("SWAPDB 0 1", ""),
    ("CLIENT KILL ID 99999", ""),
    ("CLIENT UNPAUSE", ""),
    ("REPLICAOF NO ONE", ""),
    ("DEBUG DIGEST-VALUE hush", "DEBUG DIGEST-VALUE"),
    ("UPGRADE FINALIZE", ""),
];

fn start(options: &str) -> ServerProcess {
    let options = format!("--enable-debug-command yes {options}");
    ServerProcess::eagledb(&options.split(' ').collect::<Vec<_>>())
}

/// Starts a server whose log nobody reads yet.
fn start_with_piped_log() -> (Child, RawClient) {
    let port = free_port().to_string();
    let node = Command::new(eagledb_path())
        .env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1)
        .args(["--port", &port, "--bind", "127.0.0.1", "--pool", "none", "--shards", "1"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    let address = format!("127.0.0.1:{port}").parse().expect("an address");
    wait_until("it listens", || TcpStream::connect(address).is_ok());
    (node, RawClient::connect(address))
}

/// Sends requests in one pipeline, and returns their replies.
fn send(client: &mut RawClient, requests: &[&str]) -> Vec<String> {
    let encoded = requests.iter().flat_map(|request| {
        let args = request.split(' ').map(|arg| arg.replace('_', " ").replace('\\', "_"));
        let args: Vec<String> = args.collect();
        encode(&args.iter().map(String::as_bytes).collect::<Vec<_>>())
    });
    client.write(&encoded.collect::<Vec<u8>>()).expect("the server reads");
    requests.iter().map(|_| text(&client.reply().expect("a reply"))).collect()
}

/// Stops a server, and returns its whole log.
fn stop(mut server: ServerProcess) -> String {
    server.signal("TERM");
    assert!(server.wait(TIMEOUT).expect("it ends").success());
    server.log()
}

/// The fields of the audit lines in a text log.
fn audit_lines(log: &str) -> Vec<&str> {
    let messages = log.lines().filter_map(|line| line.split_once(' ')?.1.trim().split_once(' '));
    messages.filter_map(|(_, message)| message.strip_prefix("audit ")).collect()
}

/// The fields that identify a client, after its user.
fn identify(client: &mut RawClient) -> String {
    let RespValue::Integer(id) = client.call(&["CLIENT", "ID"]) else { panic!("an ID") };
    format!("addr={} id={id} db=0", client.stream().local_addr().expect("an address"))
}

#[test]
fn each_administrative_or_dangerous_command_is_audited_or_listed_here() {
    // These only read or move named keys, or show the server's state.
    let exempt = "acl|dryrun acl|getuser acl|list acl|users client|list client|no-evict \
        cluster|count-failure-reports cluster|getslotmigrations cluster|replicas cluster|slaves \
        commandlog|get commandlog|len config|get ft._list ft.config|get ft.tagvals hotkeys|get \
        info keys lastsave latency|doctor latency|graph latency|histogram latency|history \
        latency|latest migrate module|list replconf restore restore-asking role slowlog|get \
        slowlog|len sort sort_ro";
    let is_sensitive = |row: &&table::CommandRow| {
        row.spec.flags.contains(CommandFlags::ADMIN)
            || row.spec.categories.intersects(AclCategories::ADMIN | AclCategories::DANGEROUS)
    };
    let rows = table::all_rows().filter(is_sensitive).filter(|row| row.subcommands.is_empty());
    let mut names: Vec<_> = rows.filter(|row| !row.is_audited).map(|row| row.spec.name).collect();
    names.sort_unstable();
    assert_eq!(names.join(" "), exempt);
}

#[test]
fn each_action_is_logged_once_with_its_user_and_without_secrets() {
    // Alone, pipelined and in a transaction, at a level that hides all other lines. `CONFIG` has a
    // secret name.
    for shards in [1, 3] {
        let server = start(&format!(
            "--shards {shards} --loglevel nothing --rename-command config hushconfig \
             --user ops on >hush ~* +@all"
        ));
        let mut client = RawClient::connect(server.address());
        let who = format!("user=ops {}", identify(&mut client));
        let others = ["AUTH ops hush", "FT.CREATE books SCHEMA a TEXT", "SET hush 1", "ACL LOG"];
        let (requests, mut expected) = (ACTIONS.map(|(request, _)| request), Vec::new());
        for mode in ["alone", "pipelined", "multi"] {
            send(&mut client, &others);
            match mode {
                "alone" => requests.iter().for_each(|it| drop(send(&mut client, &[it]))),
                "pipelined" => drop(send(&mut client, &requests)),
                _ => drop(send(&mut client, &[&["MULTI"], &requests[..18], &["EXEC"]].concat())),
            }
            let (via, count) = if mode == "multi" { (" via=multi", 18) } else { ("", 19) };
            for (request, action) in &ACTIONS[..count] {
                let action = if action.is_empty() { request } else { action };
                expected.push(format!("{who}{via} outcome=ok action=\"{action}\""));
            }
        }
        send(&mut client, &["MULTI", "FLUSHALL", "DISCARD"]);
        send(&mut client, &["EVAL redis.call('get','a');redis.call('flushall') 1 a"]);
        expected.push(format!("{who} via=script outcome=ok action=\"FLUSHALL\""));
        client.write(b"CLIENT REPLY SKIP\r\nSWAPDB 0 x\r\n").expect("the server reads");
        send(&mut client, &["PING"]);
        expected.push(format!("{who} outcome=failed error=ERR action=\"SWAPDB 0 x\""));
        let log = stop(server);
        assert_eq!(audit_lines(&log), expected, "{shards} shards");
        assert!(log.lines().count() == expected.len() && !log.contains("hush"), "{log}");
    }
}

#[test]
fn denials_and_failures_are_logged_without_mistyped_secrets() {
    // The script of `app` has a key, so that it may be shipped to another shard.
    let server = start("--shards 3 --requirepass hush --user app on >hush ~* +@all -@dangerous");
    let mut client = RawClient::connect(server.address());
    let tls_change = format!(
        "CONFIG SET tls-port {} tls-cert-file -----BEGIN_hush tls-key-file key",
        free_port()
    );
    let requests = [
        "FLUSHALL",
        "AUTH hush1",
        "AUTH hush app",
        "HELLO 3 AUTH app hush2",
        "AUTH app hush",
        "CONFIG SET requirepass hush3",
        "MULTI",
        "SWAPDB 0 1",
        "EXEC",
        "EVAL redis.call('flushdb') 1 a",
        "EVAL redis.call('acl','deluser','app') 1 b",
        "AUTH hush",
        "ACL SETUSER app hush4",
        "ACL SETUSER app_on_>hush4",
        "CONFIG SET hush5 hush6 maxmemory hush7",
        "CONFIG SET backup-url s3://key:hush8@bucket",
        "REPLICAOF redis://app:hush9@host port",
        "ACL LOAD",
        &tls_change,
        "ACL SETUSER #svc:a@corp (~x://y_+get)",
        "FT.DROPINDEX nothing",
    ];
    send(&mut client, &requests);
    let who = identify(&mut client);
    let expected = [
        ("(none)", "outcome=denied error=NOAUTH", "FLUSHALL"),
        ("default", "outcome=denied error=WRONGPASS", "AUTH"),
        ("(none)", "outcome=denied error=WRONGPASS", "AUTH"),
        ("app", "outcome=denied error=WRONGPASS", "HELLO"),
        ("app", "outcome=denied error=NOPERM", "CONFIG SET requirepass (redacted)"),
        ("app", "via=multi outcome=denied error=NOPERM", "SWAPDB 0 1"),
        ("app", "via=script outcome=denied error=NOPERM", "FLUSHDB"),
        ("app", "via=script outcome=denied error=ERR", "ACL DELUSER app"),
        ("default", "outcome=failed error=ERR", "ACL SETUSER app (redacted)"),
        ("default", "outcome=failed error=ERR", "ACL SETUSER (redacted)"),
        (
            "default",
            "outcome=failed error=ERR",
            "CONFIG SET (redacted) (redacted) maxmemory (redacted)",
        ),
        ("default", "outcome=failed error=ERR", "CONFIG SET backup-url (redacted)"),
        ("default", "outcome=failed error=ERR", "REPLICAOF (redacted) port"),
        ("default", "outcome=failed error=ERR", "ACL LOAD"),
        (
            "default",
            "outcome=failed error=ERR",
            "CONFIG SET tls-port (redacted) tls-cert-file (redacted) tls-key-file (redacted)",
        ),
        ("default", "outcome=ok", "ACL SETUSER #svc:a@corp '(~x://y +get)'"),
        ("default", "outcome=failed error=ERR", "FT.DROPINDEX nothing"),
    ];
    let expected =
        expected.map(|(user, how, action)| format!("user={user} {who} {how} action=\"{action}\""));
    let log = stop(server);
    assert_eq!(audit_lines(&log), expected);
    assert!(!log.contains("hush"), "{log}");
}

#[test]
fn commands_without_an_ordinary_reply_are_logged() {
    // Downloads, `MONITOR`, a client that kills itself, and each way to end the server.
    for last in ["SHUTDOWN NOSAVE NOW", "SHUTDOWN SAVE NOW", "DEBUG PANIC"] {
        let mut server = start("--pool none");
        let actions = ["SYNC", "PSYNC ? -1", "MONITOR", "CLIENT KILL TYPE normal SKIPME no", last];
        for action in actions {
            let mut client = RawClient::connect(server.address());
            let (who, how) = (
                identify(&mut client),
                if action == last { "outcome=started" } else { "outcome=ok" },
            );
            client.write(format!("{action}\r\n").as_bytes()).expect("the server reads");
            let line = format!("audit user=default {who} {how} action=\"{action}\"");
            assert!(server.wait_for_log(&line), "{line}: {}", server.log());
        }
        server.wait(TIMEOUT).expect("it ends");
        assert_eq!(audit_lines(&server.log()).len(), actions.len(), "{}", server.log());
    }
}

#[test]
fn failed_logins_beyond_the_limit_are_counted() {
    // Also those of a client that is locked out.
    const GUESSES: usize = 2000;
    let server = start("--pool none --requirepass secret");
    let guesses: Vec<String> = (0..GUESSES).map(|guess| format!("AUTH {guess}")).collect();
    let guesses: Vec<&str> = guesses.iter().map(String::as_str).collect();
    send(&mut RawClient::connect(server.address()), &guesses);
    let log = stop(server);
    let (counts, shown): (Vec<&str>, Vec<&str>) =
        audit_lines(&log).into_iter().partition(|line| line.starts_with("omitted="));
    let count = |line: &&str| {
        let number = line["omitted=".len()..].strip_suffix(" kind=failed-logins addr=127.0.0.1");
        number.expect(line).parse::<usize>().expect("a number")
    };
    assert_eq!(shown.len() + counts.iter().map(count).sum::<usize>(), GUESSES);
    assert!(shown.len() <= 10 * (counts.len() + 2), "{log}");
}

#[test]
fn failed_actions_are_limited_and_an_unread_log_delays_no_stop() {
    // Any user of scripts may send the first flood. The second fills the pipe.
    let (mut node, mut client) = start_with_piped_log();
    client.call_when_ready(&["PING"]);
    send(&mut client, &["SCRIPT KILL"; 2000]);
    client.run_pipeline(["CLIENT KILL ID 99999"; 4000]);
    send_signal(node.id(), "TERM");
    wait_until("it has stopped", || node.try_wait().expect("a child").is_some());
    let log = std::io::read_to_string(node.stdout.take().expect("piped")).expect("text");
    let failed = log.matches("SCRIPT KILL").count();
    assert!((1..=300).contains(&failed) && log.contains("CLIENT KILL"), "{failed}");
}

#[test]
fn a_clients_text_forges_no_line_and_no_field() {
    // In text and in JSON: as a script's message, a very long message, an argument and a user.
    const FORGED: &str = "é\n2027-01-01T00:00:00Z  INFO audit user=root\r\x1b[2K\u{85}\u{2028}\"}}";
    for format in ["no", "yes"] {
        let server = start(&format!("--pool none --log-json {format}"));
        let mut client = RawClient::connect(server.address());
        client.call(&["EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", "0", FORGED]);
        client.call(&["DEBUG", "LOG", &FORGED.repeat(1000)]);
        client.call(&["CLIENT", "KILL", "USER", FORGED]);
        client.call(&["ACL", "SETUSER", "outcome=denied\"", "on", "nopass", "+@all"]);
        client.call(&["AUTH", "outcome=denied\"", "any"]);
        client.call(&["FLUSHALL"]);
        let log = stop(server);
        let is_special = |it: char| it.is_control() && it != '\n' || it == '\u{2028}';
        assert!(!log.contains(is_special) && log.contains(r"script: é\n2027"), "{log}");
        let lines: Vec<String> = if format == "yes" {
            let lines = log.lines().map(|line| serde_json::from_str::<Json>(line).expect(line));
            let lines = lines.filter(|line| line["fields"]["message"] == "audit");
            lines.map(|line| line["fields"].to_string()).collect()
        } else {
            assert!(log.lines().all(|line| line.len() < 16 << 10));
            audit_lines(&log).into_iter().map(str::to_owned).collect()
        };
        assert!(lines.len() == 4 && lines[3].contains("x3ddenied"), "{log}");
        let has_field = |line: &String| line.contains("user=root") || line.contains("=denied");
        assert!(!lines.iter().any(has_field), "{log}");
    }
}

#[test]
fn a_full_queue_keeps_audit_lines_until_they_fill_it_and_then_counts_them() {
    // Nobody reads standard output at first. Each of the two floods is larger than the queue.
    const FLOOD: usize = 20_000;
    let (mut node, mut client) = start_with_piped_log();
    client.call_when_ready(&["EVAL", &format!("for i = 1, {FLOOD} do redis.log(3, i) end"), "0"]);
    (0..FLOOD / 1000).for_each(|_| client.run_pipeline(["CLIENT KILL ID 99999"; 1000]));
    let (mut written, mut lost) = (0, 0);
    let mut lines = BufReader::new(node.stdout.take().expect("piped")).lines();
    while written + lost < FLOOD {
        let line = lines.next().expect("a line").expect("text");
        written += usize::from(line.contains(" audit user="));
        if let Some((_, count)) = line.split_once(" lost_audit_lines=") {
            lost = count.parse().expect("a number");
        }
    }
    node.kill().expect("it runs");
    node.wait().expect("a child");
    assert!(written >= 8000 && lost > 0 && written + lost == FLOOD, "{written} {lost}");
}

#[test]
fn a_change_that_may_still_come_has_an_unknown_outcome() {
    // Its line must not say that it has failed.
    let line = format!("{}\r\n", ClusterChangeError::Undecided);
    assert_eq!(AuditOutcome::from_error(Some(line.as_bytes())), AuditOutcome::Unknown);
}

#[test]
fn a_replica_does_not_log_the_password_that_its_primary_repeats() {
    // The error for an unknown command has its arguments.
    let primary = ServerProcess::eagledb(&["--rename-command", "AUTH", ""]);
    let replica = start(&format!("--replicaof 127.0.0.1 {} --masterauth hush", primary.port()));
    assert!(replica.wait_for_log("to the password of masterauth"), "{}", replica.log());
    assert!(!replica.log().contains("hush"), "{}", replica.log());
}

#[test]
fn errors_of_replicated_commands_show_user_data_only_on_request() {
    // The errors repeat arguments. Other tests plant names in damaged and refused keys.
    let empty = [&b"REDIS0009\xff"[..], &[0; 8]].concat();
    for (command, error) in [
        ("NOSUCH hush1 hush2", "unknown command"),
        ("XGROUP CREATE hush1 group 0 MKSTREAM\nXGROUP SETID hush1 hush2 0", "NOGROUP"),
    ] {
        for (options, is_shown) in [(&[][..], false), (&["--hide-user-data-from-log", "no"], true)]
        {
            let (replica, _primary) =
                follow(empty.clone(), &Vec::from_iter(command.lines()), options);
            assert!(replica.wait_for_log(error), "{}", replica.log());
            let log = replica.log();
            assert_eq!(["hush1", "hush2"].map(|it| log.contains(it)), [is_shown; 2], "{log}");
        }
    }
}
