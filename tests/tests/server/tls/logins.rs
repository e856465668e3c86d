//! Tests `tls-auth-clients-user`: beside Redis 8 and Valkey, and on the ports of a failover group.

use std::{
    io::{BufRead, BufReader, Write},
    sync::Arc,
};

use eagle_tests::{
    cluster::LONG_TIMEOUT,
    group_ports::{GROUP_NAME, GroupWithPorts},
    oracles,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};
use rustls::{ClientConfig, HandshakeKind};

use super::{TestAuthority, TlsStream, connect, text};
use crate::{discovery::call, group_network::info_field};

const NO_LOGIN: &str = "-NOAUTH Authentication required.";

/// A client whose certificate has this common name, unless it is empty, and these URIs.
fn client(authority: &TestAuthority, name: &str, uris: &[&str]) -> Arc<ClientConfig> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "app");
    if !name.is_empty() {
        params.distinguished_name.push(DnType::CommonName, name);
    }
    let uris = uris.iter().map(|uri| SanType::URI((*uri).try_into().expect("ASCII")));
    params.subject_alt_names = uris.collect();
    authority.issue("client", &params, &KeyPair::generate().expect("a key"), &authority.issuer);
    authority.client(Some("client"))
}

/// The reply to a request, which must be one line or a string of one line.
fn request(tls: &mut TlsStream, line: &str) -> String {
    tls.write_all(format!("{line}\r\n").as_bytes()).expect("sent");
    let mut lines = BufReader::new(tls).lines().map(|line| line.expect("a reply"));
    lines.find(|line| !line.starts_with('$')).expect("a reply")
}

fn tls_options(authority: &TestAuthority, port: u16) -> String {
    let dir = authority.path("");
    format!(
        "--tls-port {port} --tls-cert-file {dir}server.crt --tls-key-file {dir}server.key \
         --tls-ca-cert-file {dir}ca.crt"
    )
}

#[test]
#[ignore = "needs Redis 8 and Valkey"]
fn a_certificate_logs_in_as_in_redis_and_valkey() {
    // A row has the setting, the names, the user, and the name in the ACL log.
    let rows: [(&str, &str, &[&str], &str, &str); 10] = [
        ("off", "app", &[], NO_LOGIN, ""),
        ("CN", "app", &["a://on"], "app", ""),
        ("CN", "default", &[], "default", ""),
        ("CN", "APP", &[], NO_LOGIN, "APP"),
        ("CN", "disabled", &[], NO_LOGIN, "disabled"),
        ("CN", "cluster node", &[], NO_LOGIN, "cluster node"),
        ("CN", "", &["a://on"], NO_LOGIN, ""),
        ("URI", "app", &[], NO_LOGIN, ""),
        ("URI", "app", &["a://unknown", "a://off", "a://on", "a://later"], "a://on", ""),
        ("URI", "app", &["a://unknown", "a://off"], NO_LOGIN, "a://off"),
    ];
    let authority = TestAuthority::new();
    authority.sign_for("server", Vec::new());
    for (binary, own, knows_uris) in [
        (oracles::redis8(), "", false),
        (oracles::valkey9(), "", true),
        (eagledb_path(), " --pool none --shards 2", true),
    ] {
        let port = free_port();
        let options = tls_options(&authority, port) + own;
        let server = ServerProcess::start(&binary, &Vec::from_iter(options.split(' ')));
        let admin = &mut RawClient::connect(server.address());
        assert_eq!(call(admin, "CONFIG SET requirepass secret"), "OK");
        assert_eq!(call(admin, "AUTH secret"), "OK");
        for user in ["app on", "disabled off", "a://on on", "a://later on", "a://off off"] {
            assert_eq!(call(admin, &format!("ACL SETUSER {user} +@all")), "OK");
        }
        let mut denials = 0;
        for (field, name, uris, user, logged) in
            rows.into_iter().filter(|it| knows_uris || it.0 != "URI")
        {
            assert_eq!(call(admin, &format!("CONFIG SET tls-auth-clients-user {field}")), "OK");
            assert_eq!(call(admin, "ACL LOG RESET"), "OK");
            let mut tls = connect(port, &client(&authority, name, uris));
            assert_eq!(request(&mut tls, "ACL WHOAMI"), user, "{binary:?} {field} {name}");
            let log = call(admin, "ACL LOG");
            let entry =
                format!("count 1 reason tls-cert context toplevel object  username {logged} ");
            assert!(
                if logged.is_empty() { log.is_empty() } else { log.starts_with(&entry) },
                "{log}"
            );
            denials += usize::from(!logged.is_empty());
            let stats = text(admin, "INFO stats");
            let counted = info_field(&stats, "acl_access_denied_tls_cert");
            assert_eq!(counted, denials.to_string());
        }
        assert_later_changes_apply(admin, port, &client(&authority, "app", &[]));
        if !own.is_empty() {
            // Without a certificate, the handshake fails once the client reads.
            let _ = BufReader::new(connect(port, &authority.client(None))).lines().next();
            for code in ["WRONGUSER", "MISSING"] {
                assert!(server.wait_for_log(&format!("error={code} action=\"CERTIFICATE\"")));
            }
        }
    }
}

/// A resumed session logs in anew, and `RESET` logs out.
fn assert_later_changes_apply(admin: &mut RawClient, port: u16, app: &Arc<ClientConfig>) {
    assert_eq!(call(admin, "CONFIG SET tls-auth-clients-user CN"), "OK");
    let [mut first, mut second] = [HandshakeKind::Full, HandshakeKind::Resumed].map(|kind| {
        let mut tls = connect(port, app);
        assert_eq!(request(&mut tls, "ACL WHOAMI"), "app");
        assert_eq!(tls.conn.handshake_kind(), Some(kind));
        tls
    });
    assert_eq!(["RESET", "PING"].map(|line| request(&mut first, line)), ["+RESET", NO_LOGIN]);
    assert_eq!(call(admin, "ACL SETUSER app off"), "OK");
    assert_eq!(request(&mut second, "ACL WHOAMI"), "app");
    assert_eq!(request(&mut connect(port, app), "PING"), NO_LOGIN);
    assert_eq!(call(admin, "ACL DELUSER app"), "1");
    assert!(BufReader::new(second).lines().all(|line| line.is_err()));
}

#[test]
fn a_certificate_logs_in_on_the_ports_of_a_group() {
    // The nodes' own certificate names a user too, which no forwarded client may become.
    let authority = TestAuthority::new();
    authority.sign_for("server", Vec::new());
    let group = GroupWithPorts::start_each(|_| {
        let flags = tls_options(&authority, free_port())
            + " --tls-cluster yes --tls-auth-clients optional --tls-auth-clients-user CN"
            + " --shards 1";
        flags.split(' ').chain(LONG_TIMEOUT).map(str::to_owned).collect()
    });
    let admin = &mut RawClient::connect(group.nodes[group.wait_until_in_sync()].process.address());
    for user in ["app on +@all", "server on +@all", "default resetpass >secret"] {
        assert_eq!(call(admin, &format!("ACL SETUSER {user}")), "OK");
    }
    let (app, anonymous) = (client(&authority, "app", &[]), authority.client(None));
    let unknown = client(&authority, "unknown", &[]);
    for node in &group.nodes {
        wait_until("the node has the users", || {
            call(&mut RawClient::connect(node.sentinel), "PING").starts_with("NOAUTH")
        });
        for port in [node.primary_port.port(), node.sentinel.port()] {
            let info = request(&mut connect(port, &app), "CLIENT INFO");
            assert!(info.contains(" user=app "), "{info}");
            for other in [&anonymous, &unknown] {
                assert_eq!(request(&mut connect(port, other), "PING"), NO_LOGIN);
            }
        }
    }
    assert!(call(admin, "ACL LOG").starts_with("count 3 reason tls-cert "));

    // A new node gets the users only after the client has connected, which must then reconnect.
    let (seed, port) = (&group.nodes[0].process, free_port());
    let commands = ["AUTH secret", "CONFIG GET cluster-port"];
    let mut conn = RawClient::connect(seed.address());
    let bus = commands.map(|line| call(&mut conn, line))[1].replace("cluster-port ", "");
    seed.signal("STOP");
    let flags = format!(
        "{} --tls-cluster yes --tls-auth-clients-user CN --shards 1 --requirepass secret \
         --failover-group {GROUP_NAME} --cluster-witness yes --cluster-join {}@{bus}",
        tls_options(&authority, port),
        seed.address()
    );
    let _witness = ServerProcess::eagledb(&Vec::from_iter(flags.split(' ')));
    let mut early = connect(port, &app);
    assert_eq!(request(&mut early, "ACL WHOAMI"), NO_LOGIN);
    seed.signal("CONT");
    assert!(BufReader::new(early).lines().all(|line| line.is_err()));
    assert_eq!(request(&mut connect(port, &app), "ACL WHOAMI"), "app");
}
