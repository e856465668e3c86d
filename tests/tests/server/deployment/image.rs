//! The image serves under Docker's default profile, and takes the arguments and variables of the
//! Redis and Valkey images. [`super::container`] stands in for the container engine.

use std::fs;

use eagle_node::tool::subcommand_names;
use eagle_resp::RespValue;
use eagle_tests::{cluster::text, process::run_eagledb, raw_client::RawClient};

use super::{
    container::{IMAGE_USER, InstalledImage},
    deploy,
};

/// A password with every character that a shell or the configuration syntax treats specially.
const PASSWORD: &str = "--Sesame 'a' \"b\" \\x41 $HOME `id` * # é\t\\";

pub(super) fn setting(client: &mut RawClient, name: &str) -> String {
    match client.call(&["CONFIG", "GET", name]) {
        RespValue::Array(pair) if pair.len() == 2 => text(&pair[1]),
        other => panic!("{name}: {other:?}"),
    }
}

/// Connects from another container, and checks that the server demands this password.
pub(super) fn log_in(image: &InstalledImage, password: &str) -> RawClient {
    let mut client = image.connect();
    assert!(text(&client.call(&["PING"])).starts_with("NOAUTH"));
    assert_eq!(text(&client.call(&["AUTH", password])), "OK");
    client
}

fn assert_backend(client: &mut RawClient, backend: &str) {
    let info = text(&client.call(&["INFO", "server"]));
    assert!(info.contains(&format!("multiplexing_api:{backend}\r\n")), "{info}");
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn data_survives_restarts_under_the_default_profile() {
    // With the two usual limits of locked memory. One container is stopped, and the next killed.
    for memlock in [64 << 10, 8 << 20] {
        let mut image = InstalledImage::new();
        image.memlock = memlock;
        assert!(!image.check_health(&[]).0);
        let value = |round: usize, key: usize| format!("{round}:{key};").repeat(1 + key * key);
        for round in 0..3 {
            // Docker passes the proxy of its client to containers, and the health check ignores it.
            let mut container = image.start(&[("http_proxy", "http://127.0.0.1:1")], &[]);
            let status = container.proc_file("status");
            for line in ["Name:\teagle-node", "Seccomp:\t2", "CapEff:\t0000000000000000"] {
                assert!(status.lines().any(|found| found == line), "{line}: {status}");
            }
            let mut client = image.connect();
            assert_backend(&mut client, "epoll");
            for key in 0..50 {
                let old = client.call(&["SET", &key.to_string(), &value(round, key), "GET"]);
                assert!(round == 0 || text(&old) == value(round - 1, key), "{round}: {key}");
            }
            if round == 0 {
                assert_eq!(text(&client.call(&["SAVE"])), "OK");
                for cli in ["redis-cli", "valkey-cli"] {
                    assert_eq!(image.exec(&[], &[cli, "ping"]), (true, "PONG\n".to_owned()));
                }
                assert!(container.stop().success(), "{}", container.log());
                assert!(!container.log().contains("ERROR"), "{}", container.log());
            }
        }
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn the_optional_profile_allows_io_uring() {
    let mut image = InstalledImage::new();
    image.profile = deploy().join("docker/seccomp.json");
    let _container = image.start(&[], &["--shards", "1"]);
    assert_backend(&mut image.connect(), "io_uring");
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn each_form_of_command_starts_the_server() {
    // The variables apply to all of them, even to those that bypass the entry point. A file need
    // not end with .conf, and may be executable or have the name of a program.
    let image = InstalledImage::new();
    let conf = image.mount("redis.conf", "timeout 77\nrequirepass of-the-file\n", 0o644);
    let executable = image.mount("settings", "timeout 77\n", 0o755);
    image.mount("data/test", "timeout 77\n", 0o644);
    let entry = image.entry_point();
    for words in [
        &[&entry, "--timeout", "77"][..],
        &[&entry, &conf],
        &[&entry, &executable],
        &[&entry, "test"],
        &[&entry, "redis-server", &conf, "--appendonly", "yes"],
        &[&entry, "valkey-server", "--timeout 77"],
        &[&entry, "eagle-node", "--timeout=77", "-"],
        &[&entry, "sh", "-c", "exec redis-server - <<END\ntimeout 77\nEND"],
        &["docker-entrypoint.sh", "redis-server", &conf],
        &["valkey-server", &conf],
        &["eagle-node", &conf],
    ] {
        let variables = [("REDIS_PASSWORD", "secret"), ("REDIS_ARGS", "--maxclients 55")];
        let _container = image.start_command(&variables, words);
        let mut client = log_in(&image, "secret");
        let settings = ["timeout", "maxclients"].map(|name| setting(&mut client, name));
        assert_eq!(settings, ["77", "55"], "{words:?}");
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn the_health_check_follows_the_ports_of_the_server() {
    // They come from flags, variables or an included file. It fails once the server has stopped.
    let mut image = InstalledImage::new();
    image.is_read_only = true;
    image.mount("ports.conf", "Admin-Port 0\r\n  port \"7000\"\r\nrequirepass 'a b'", 0o644);
    image.mount("redis.conf", "port 1\ninclude /ports.conf\n# port 2\n", 0o644);
    let tls = rcgen::generate_simple_self_signed(["db".to_owned()]).expect("a certificate");
    image.mount("tls.pem", &(tls.cert.pem() + &tls.signing_key.serialize_pem()), 0o644);
    let tls = "--admin-port 0 --port 0 --tls-port 7000 --tls-cert-file /tls.pem \
        --tls-key-file /tls.pem --tls-ca-cert-file /tls.pem";
    // Only an authenticated PING tells whether the data is loaded.
    for (variables, arguments, output) in [
        (&[][..], "--admin-port 9122 --admin-bind 192.0.2.2", ""),
        (&[], "--admin-port 0 --requirepass secret --bind 192.0.2.2", "PONG\n"),
        (&[("EAGLE_CONF_ADMIN_PORT", "0"), ("REDIS_PASSWORD", PASSWORD)], "--port=7000", "PONG\n"),
        (&[("REDIS_ARGS", "--admin-port 0")], "--port 0 --unixsocket /data/socket", "PONG\n"),
        (&[], "/redis.conf", "PONG\n"),
        (&[], tls, "PONG\n"),
    ] {
        let mut container = image.start(variables, &arguments.split(' ').collect::<Vec<_>>());
        // A tool has other options, which the check must not take for those of the server.
        assert!(image.exec(&[], &["eagle-node", "topology"]).0);
        assert_eq!(image.check_health(variables), (true, output.to_owned()), "{arguments}");
        assert!(container.stop().success());
        assert!(!image.check_health(variables).0, "{arguments}");
    }
    // A stand-in for redis-cli gives the replies of a loading server, and of one with other users.
    for (reply, is_healthy) in [("LOADING", false), ("NOAUTH", true)] {
        image.mount("/usr/local/bin/redis-cli", &format!("#!/bin/sh\necho {reply} now\n"), 0o755);
        assert_eq!(image.check_health(&[]), (is_healthy, format!("{reply} now\n")));
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn tools_and_other_programs_run() {
    // REDIS_ARGS reaches only the subcommands that read a configuration.
    let image = InstalledImage::new();
    let variables = [("REDIS_ARGS", "--shards 1")];
    let script = image.mount("start.sh", "#!/bin/sh\necho \"$# $1\"\n", 0o755);
    assert_eq!(image.run(&variables, &[&script, "a b"]), (true, "1 a b\n".to_owned()));
    assert_eq!(image.run(&variables, &["echo", "a"]), (true, "a\n".to_owned()));
    assert!(!image.run(&variables, &["false"]).0);
    for words in [&["--version"][..], &["generate", "config"]] {
        assert_eq!(image.run(&variables, words), (true, run_eagledb(words).1));
    }
    // The name of a subcommand is never taken for a program.
    for subcommand in subcommand_names().iter().map(String::as_str) {
        image.mount(&format!("usr/local/bin/{subcommand}"), "#!/bin/sh\n", 0o755);
        let words = [subcommand, "--help"];
        assert_eq!(image.run(&[], &words).1, run_eagledb(&words).1, "{subcommand}");
    }
    let (_, findings) = image.run(&variables, &["doctor"]);
    assert!(findings.contains("epoll"), "{findings}");
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn passwords_arrive_unchanged_and_are_not_shown() {
    // Neither `ps` nor the log shows one, whichever way it is given.
    let image = InstalledImage::new();
    let file = image.mount("secret", &format!("{PASSWORD}\r\n"), 0o644);
    let flag = format!("--requirepass={PASSWORD}");
    let escaped = PASSWORD.replace('\\', "\\\\").replace('"', "\\\"");
    let quoted = format!("--requirepass=\"{escaped}\"");
    for (variable, arguments, password) in [
        (("REDIS_PASSWORD", PASSWORD), &[][..], PASSWORD),
        (("VALKEY_PASSWORD", PASSWORD), &[], PASSWORD),
        (("REDIS_PASSWORD_FILE", &file), &[], PASSWORD),
        (("EAGLE_CONF_REQUIREPASS", PASSWORD), &[], PASSWORD),
        (("REDIS_ARGS", &quoted), &[], PASSWORD),
        (("VALKEY_ARGS", " --save ''\n--requirepass 'Sesame \"a\" *' "), &[], "Sesame \"a\" *"),
        (("REDIS_EXTRA_FLAGS", "--requirepass Sesame's*"), &[], "Sesame's*"),
        (("VALKEY_EXTRA_FLAGS", "--user default on >Sesame +@all"), &[], "Sesame"),
        (("REDIS_ARGS", "--masterauth Sesame"), &["redis-server", &flag], PASSWORD),
        (("REDIS_ARGS", ""), &["--requirepass 'Sesame a'"], "Sesame a"),
    ] {
        let mut container = image.start(&[variable], arguments);
        log_in(&image, password);
        assert!(!container.proc_file("cmdline").contains("Sesame"), "{variable:?}");
        if variable.0 == "VALKEY_PASSWORD" {
            for (name, cli) in [("REDISCLI_AUTH", "redis-cli"), ("VALKEYCLI_AUTH", "valkey-cli")] {
                assert_eq!(image.exec(&[(name, password)], &[cli, "ping"]).1, "PONG\n");
            }
        }
        assert!(container.stop().success());
        let log = container.log();
        assert!(!log.contains("Sesame") && !log.contains("eagledb: warning"), "{log}");
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn an_overridden_or_empty_password_is_reported() {
    // There is no warning if a flag repeats the password of the variable.
    let image = InstalledImage::new();
    let first = ("REDIS_PASSWORD", "first");
    for (variables, arguments, password, warning) in [
        (&[first, ("EAGLE_CONF_REQUIREPASS", "second")][..], &[][..], "second", "overrides REDIS_"),
        (&[first], &["--requirepass", ""], "", "--requirepass overrides REDIS_PASSWORD"),
        (&[("VALKEY_PASSWORD", "")], &[], "", "VALKEY_PASSWORD is empty"),
        (&[first, ("EAGLE_CONF_REQUIREPASS", "")], &["--requirepass", "first"], "first", ""),
    ] {
        let container = image.start(variables, arguments);
        let mut client =
            if password.is_empty() { image.connect() } else { log_in(&image, password) };
        assert_eq!(setting(&mut client, "requirepass"), password);
        let log = container.log();
        assert!(log.contains(warning), "{log}");
        assert_eq!(log.contains("eagledb: warning"), !warning.is_empty(), "{log}");
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn a_password_that_the_users_override_is_reported() {
    // As in Redis, an ACL file or a `user default` line wins over `requirepass`.
    let image = InstalledImage::new();
    let acl = image.mount("users.acl", "user app on >a +@all\n", 0o644);
    let conf = image.mount("redis.conf", "user default on nopass +@all\n", 0o644);
    for arguments in [&["--aclfile", &acl][..], &[&conf]] {
        let mut container = image.start(&[("REDIS_PASSWORD", "secret")], arguments);
        assert!(container.stop().success());
        assert!(container.log().contains("requirepass has no effect"), "{}", container.log());
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn an_unsupported_variable_never_leaves_the_server_open_in_silence() {
    // The log names the variable but not its value, and other hosts are refused.
    let image = InstalledImage::new();
    for variable in [
        ("REDIS_PASS", "Sesame"),
        ("VALKEY_ACLFILE", "/users.acl"),
        ("REDIS_TLS_ENABLED", "yes"),
        ("REDIS_ALLOW_REMOTE_CONNECTIONS", "no"),
        ("ALLOW_EMPTY_PASSWORD", "no"),
    ] {
        let container = image.start(&[variable], &[]);
        let reply = image.connect().reply().expect("a refusal");
        assert!(text(&reply).starts_with("DENIED"), "{variable:?}: {reply:?}");
        let log = container.log();
        assert!(log.contains(&format!("{} is not supported", variable.0)), "{log}");
        assert!(!log.contains("Sesame"), "{log}");
    }
    // With a password, the server is not open, so other hosts may connect.
    let container = image.start(&[("REDIS_HOST_PASSWORD", "a")], &["--requirepass", "a"]);
    log_in(&image, "a");
    drop(container);

    // These restrict nothing. Those that Kubernetes sets for a service are not even named.
    let variables = [
        ("REDIS_AOF_ENABLED", "yes"),
        ("REDIS_TLS_ENABLED", "no"),
        ("ALLOW_EMPTY_PASSWORD", "yes"),
        ("REDIS_AUTH_PORT", "tcp://192.0.2.9:6379"),
        ("REDIS_AUTH_PORT_6379_TCP_ADDR", "192.0.2.9"),
        ("VALKEY_SERVICE_PORT_TLS", "6380"),
    ];
    let container = image.start(&variables, &[]);
    assert_eq!(text(&image.connect().call(&["PING"])), "PONG");
    let log = container.log();
    let warnings = log.lines().filter_map(|line| line.strip_prefix("eagledb: warning: "));
    let named: Vec<&str> = warnings.filter_map(|warning| warning.split(' ').next()).collect();
    assert_eq!(named, ["REDIS_AOF_ENABLED", "REDIS_TLS_ENABLED"]);
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn wrong_variables_and_arguments_stop_the_container() {
    // The message names the mistake and no password, and the volume stays empty.
    let mut image = InstalledImage::new();
    image.user = [IMAGE_USER; 2];
    let (empty, private) = (image.mount("empty", "\n", 0o644), image.mount("private", "a", 0o600));
    let both = [("REDIS_PASSWORD", "Sesame"), ("VALKEY_PASSWORD", "Sesame 2")];
    for (variables, arguments, message) in [
        (&both[..], &[][..], "give different passwords"),
        (&[("REDIS_PASSWORD_FILE", &private)], &[], "REDIS_PASSWORD_FILE: user 10001 cannot read"),
        (&[("VALKEY_PASSWORD_FILE", &empty)], &[], "VALKEY_PASSWORD_FILE: that file is empty"),
        (&[("REDIS_ARGS", "--requirepass 'Sesame")], &[], "REDIS_ARGS: unbalanced quotes"),
        (&[("REDIS_ARGS", "--requirepass \"Sesame\"s")], &[], "REDIS_ARGS: unbalanced quotes"),
        (&[("VALKEY_ARGS", "requirepass Sesame")], &[], "VALKEY_ARGS must begin with a flag"),
        (&[("REDIS_ARGS", "--requirepass Sesame 2")], &[], "wrong number of arguments"),
        (&[("REDIS_ARGS", "--requirepas Sesame")], &[], "'requirepas': no such directive"),
        (&[], &["missing.conf"], "cannot read the configuration file 'missing.conf'"),
        (&[], &["redis-sentinel"], "no Sentinel"),
    ] {
        let (has_succeeded, log) = image.run(variables, arguments);
        assert!(!has_succeeded && log.contains(message) && !log.contains("Sesame"), "{log}");
    }
    assert_eq!(fs::read_dir(image.volume()).expect("the volume").count(), 0);
}
