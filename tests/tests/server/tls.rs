//! Tests TLS against the binary: requests of all sizes on one and two shards, client certificates,
//! certificate rotation, and common client libraries with ACL users.
//!
//! Each test generates its certificates.

mod certificate_forms;
mod chains;
mod handshakes;
mod logins;
mod resumption;

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    oracles,
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::{RawClient, encode},
    rounds,
    wait::wait_until,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tempfile::TempDir;

use crate::group_network::info_field;

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// A certificate authority, and the directory with its certificate and those that it has signed.
pub(crate) struct TestAuthority {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl TestAuthority {
    pub(crate) fn new() -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(Vec::new()).expect("no names");
        // The issuer's name must differ from the subject's, or OpenSSL treats the certificate as
        // self-signed.
        params.distinguished_name.push(DnType::CommonName, "authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("signed");
        std::fs::write(dir.path().join("ca.crt"), certificate.pem()).expect("written");
        Self { dir, issuer: Issuer::new(params, key) }
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Makes `name.crt` and `name.key`.
    fn sign(&self, name: &str, usage: ExtendedKeyUsagePurpose) {
        self.sign_for(name, vec![usage]);
    }

    fn sign_for(&self, name: &str, usages: Vec<ExtendedKeyUsagePurpose>) {
        let key = KeyPair::generate().expect("a key");
        let mut params =
            CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])
                .expect("names");
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = usages;
        self.issue(name, &params, &key, &self.issuer);
    }

    fn issue(
        &self,
        name: &str,
        params: &CertificateParams,
        key: &KeyPair,
        issuer: &Issuer<'_, KeyPair>,
    ) {
        let certificate = params.signed_by(key, issuer).expect("signed");
        std::fs::write(self.path(&format!("{name}.crt")), certificate.pem()).expect("written");
        std::fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).expect("written");
    }

    fn certificates(&self, name: &str) -> Vec<CertificateDer<'static>> {
        let file =
            CertificateDer::pem_file_iter(self.path(&format!("{name}.crt"))).expect("a file");
        file.collect::<Result<_, _>>().expect("certificates")
    }

    /// Starts a server with the certificate `server`. Returns it and its TLS port.
    pub(crate) fn server(&self, arguments: &[&str]) -> (ServerProcess, u16) {
        self.sign("server", ExtendedKeyUsagePurpose::ServerAuth);
        let port = free_port();
        let files = [self.path("server.crt"), self.path("server.key"), self.path("ca.crt")];
        let mut all =
            vec!["--pool", "none", "--tls-cert-file", &files[0], "--tls-key-file", &files[1]];
        let text = port.to_string();
        all.extend(["--tls-ca-cert-file", &files[2], "--tls-port", &text]);
        all.extend(arguments);
        (ServerProcess::eagledb(&all), port)
    }

    /// A client configuration that trusts this authority, with an optional named certificate.
    pub(crate) fn client(&self, certificate: Option<&str>) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        for root in self.certificates("ca") {
            roots.add(root).expect("an authority");
        }
        let builder = ClientConfig::builder().with_root_certificates(roots);
        let config = match certificate {
            None => builder.with_no_client_auth(),
            Some(name) => {
                let key =
                    PrivateKeyDer::from_pem_file(self.path(&format!("{name}.key"))).expect("a key");
                builder.with_client_auth_cert(self.certificates(name), key).expect("a pair")
            }
        };
        Arc::new(config)
    }
}

pub(crate) fn connect(port: u16, config: &Arc<ClientConfig>) -> TlsStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).expect("listening");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket");
    let name = ServerName::try_from("localhost").expect("a name");
    StreamOwned::new(ClientConnection::new(config.clone(), name).expect("a configuration"), socket)
}

/// Sends a request and checks for the exact reply.
fn expect_reply(tls: &mut TlsStream, args: &[&[u8]], reply: &[u8]) {
    tls.write_all(&encode(args)).expect("sent");
    expect_bytes(tls, reply);
}

fn expect_bytes(tls: &mut TlsStream, reply: &[u8]) {
    let mut bytes = vec![0; reply.len()];
    tls.read_exact(&mut bytes).expect("a reply");
    assert!(bytes == reply, "{:?}", String::from_utf8_lossy(&bytes[..bytes.len().min(200)]));
}

/// Whether the server accepts this client.
fn is_accepted(port: u16, config: &Arc<ClientConfig>) -> bool {
    let mut tls = connect(port, config);
    let mut reply = [0; 7];
    tls.write_all(b"PING\r\n")
        .and_then(|()| tls.read_exact(&mut reply))
        .is_ok_and(|()| reply == *b"+PONG\r\n")
}

#[test]
fn requests_and_replies_of_every_size_pass() {
    // On one and two shards: a long pipeline, values larger than a TLS record and the socket
    // buffers, and a clean close.
    let authority = TestAuthority::new();
    for shards in ["1", "2"] {
        let (_server, port) = authority.server(&["--tls-auth-clients", "no", "--shards", shards]);
        let config = authority.client(None);
        let mut tls = connect(port, &config);
        expect_reply(&mut tls, &[b"PING"], b"+PONG\r\n");
        for len in [0, 1, 16_383, 16_384, 16_385, 1 << 20, 5_000_000] {
            let value = vec![b'v'; len];
            expect_reply(&mut tls, &[b"SET", b"key", &value], b"+OK\r\n");
            let reply = [format!("${len}\r\n").as_bytes(), &value, b"\r\n"].concat();
            expect_reply(&mut tls, &[b"GET", b"key"], &reply);
        }
        let mut pipeline = Vec::new();
        for number in 0..20_000 {
            pipeline.extend(encode(&[b"SET", format!("key{number}").as_bytes(), b"x"]));
        }
        tls.write_all(&pipeline).expect("sent");
        expect_bytes(&mut tls, &b"+OK\r\n".repeat(20_000));
        expect_reply(&mut tls, &[b"QUIT"], b"+OK\r\n");
        // The server must send close_notify. A plain TCP close would be an error.
        assert_eq!(tls.read(&mut [0; 8]).expect("an orderly end"), 0);
    }
}

#[test]
fn long_requests_keep_their_bytes_and_order_however_records_are_cut() {
    // Their records reach the core partly through the ring, and partly from the socket itself.
    let authority = TestAuthority::new();
    let mut rng = fastrand::Rng::with_seed(1);
    let noise = Vec::from_iter((0..1 << 20).map(|_| rng.u8(..)));
    for options in ["--shards 1", "--shards 2", "--shards 1 --pool none"] {
        let options = format!("--tls-auth-clients no {options}");
        let (_server, port) = authority.server(&Vec::from_iter(options.split(' ')));
        let mut tls = connect(port, &authority.client(None));
        for round in 0..8 {
            let values = Vec::from_iter((0..6_u8).map(|key| {
                let len_max = [100, 130_000, 500_000][rng.usize(..3)];
                ([key], &noise[rng.usize(..500_000)..][..rng.usize(..len_max)])
            }));
            let sets = values.iter().map(|(key, value)| encode(&[b"SET", key, value]));
            let mut rest = &Vec::from_iter(sets).concat()[..];
            while !rest.is_empty() {
                let len = rng.usize(1..[3000, 300_000][round % 2]).min(rest.len());
                tls.write_all(&rest[..len]).expect("sent");
                rest = &rest[len..];
            }
            expect_bytes(&mut tls, &b"+OK\r\n".repeat(values.len()));
            for (key, value) in values {
                let reply = [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat();
                expect_reply(&mut tls, &[b"GET", &key], &reply);
            }
        }
    }
}

#[test]
fn clients_certificates_are_asked_for_as_configured() {
    // Certificates are required, optional or ignored. One from another authority never verifies.
    let authority = TestAuthority::new();
    let foreign = TestAuthority::new();
    authority.sign("client", ExtendedKeyUsagePurpose::ClientAuth);
    foreign.sign("client", ExtendedKeyUsagePurpose::ClientAuth);
    std::fs::copy(authority.path("ca.crt"), foreign.path("ca.crt")).expect("copied");
    let clients =
        [authority.client(None), authority.client(Some("client")), foreign.client(Some("client"))];
    for (wanted, served) in [
        ("yes", [false, true, false]),
        ("optional", [true, true, false]),
        ("no", [true, true, true]),
    ] {
        let (_server, port) = authority.server(&["--tls-auth-clients", wanted]);
        assert_eq!([0, 1, 2].map(|at| is_accepted(port, &clients[at])), served, "{wanted}");
    }
}

#[test]
fn certificates_are_replaced_while_serving() {
    // New connections get the new certificate, and existing ones keep the old. An unusable one
    // changes nothing.
    let authority = TestAuthority::new();
    let (server, port) = authority.server(&["--tls-auth-clients", "no"]);
    let config = authority.client(None);
    let peer_certificate =
        |tls: &TlsStream| tls.conn.peer_certificates().expect("after the handshake")[0].clone();
    let mut old = connect(port, &config);
    expect_reply(&mut old, &[b"PING"], b"+PONG\r\n");
    let set = |name: &str, value: &str| {
        let mut conn = eagle_tests::raw_client::RawClient::connect(server.address());
        format!("{:?}", conn.call(&["CONFIG", "SET", name, value]))
    };
    authority.sign("server", ExtendedKeyUsagePurpose::ServerAuth);
    assert!(set("tls-cert-file", &authority.path("server.crt")).contains("Simple"));
    let mut new = connect(port, &config);
    expect_reply(&mut new, &[b"PING"], b"+PONG\r\n");
    assert_ne!(peer_certificate(&old), peer_certificate(&new));
    assert_eq!(peer_certificate(&new), authority.certificates("server")[0]);
    expect_reply(&mut old, &[b"PING"], b"+PONG\r\n");
    for (name, value) in
        [("tls-cert-file", "/nowhere"), ("tls-key-file", "/dev/null"), ("tls-protocols", "TLSv1")]
    {
        assert!(set(name, value).contains("Error"), "{name}");
    }
    assert!(is_accepted(port, &config));
    // Move the port and then disable it. Existing connections continue.
    let other = free_port();
    assert!(set("tls-port", &other.to_string()).contains("Simple"));
    assert!(is_accepted(other, &config));
    wait_until("the old port is closed", || TcpStream::connect(("127.0.0.1", port)).is_err());
    assert!(set("tls-port", "0").contains("Simple"));
    wait_until("the new port is closed", || TcpStream::connect(("127.0.0.1", other)).is_err());
    expect_reply(&mut new, &[b"PING"], b"+PONG\r\n");
}

#[test]
fn non_tls_clients_are_closed_and_block_nobody() {
    // Plaintext, noise and stalled handshakes do not affect a valid client. The log names the peer.
    let authority = TestAuthority::new();
    let (server, port) = authority.server(&["--tls-auth-clients", "no"]);
    let idle: Vec<TcpStream> =
        (0..50).map(|_| TcpStream::connect(("127.0.0.1", port)).expect("listening")).collect();
    for mut socket in &idle {
        socket.write_all(&[22, 3, 1]).expect("the beginning of a record");
    }
    for noise in [b"PING\r\n".repeat(10), vec![0; 100], vec![22, 3, 1, 0xff, 0xff, 1, 2, 3]] {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("listening");
        socket.write_all(&noise).expect("sent");
        let mut received = Vec::new();
        // Expect an alert and EOF, or a reset if some input was left unread.
        let _ = socket.read_to_end(&mut received);
        assert!(received.first().is_none_or(|kind| *kind == 21), "{received:?}");
    }
    assert!(is_accepted(port, &authority.client(None)));
    assert!(
        server.wait_for_log("A new client connection has failed: ")
            && server.log().contains("(addr=127.0.0.1:"),
        "{}",
        server.log()
    );
}

/// A certificate without extensions, as `openssl x509 -req` makes them unless it is told to add
/// some.
const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBFjCBvQIUFVL0MEGfm5qcNE96dTke5M3FUiowCgYIKoZIzj0EAwIwDTELMAkG
A1UEAwwCdjEwIBcNMjYxMjE4MDAzNTA0WhgPMjEyNjExMjQwMDM1MDRaMA0xCzAJ
BgNVBAMMAnYxMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEcmME9wX6gzK9isS7
anVvWWeUZGHjjNAwc5N7TwfuQX/23t2ZThK6pd0Ang5h7PDrrHVlKcI/0rRt2hrj
HJQH0jAKBggqhkjOPQQDAgNIADBFAiEA69PvZ/gBXvAp8aO0wVhqzwGh2y3yVl9y
GvkoSV9O9a0CIGTxsgfeilDoDr44ZE/cW9kAczHljglS6k2dTMfhUU/R
-----END CERTIFICATE-----
";

#[test]
fn unusable_tls_files_are_rejected_at_startup() {
    // The error says what is missing. A key with a passphrase is unusable too.
    let authority = TestAuthority::new();
    authority.sign("server", ExtendedKeyUsagePurpose::ServerAuth);
    std::fs::write(
        authority.path("locked.key"),
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
    )
    .expect("written");
    std::fs::write(authority.path("old.crt"), VERSION_1).expect("written");
    let [cert, key, locked, old] =
        ["server.crt", "server.key", "locked.key", "old.crt"].map(|name| authority.path(name));
    let anybody = "--tls-auth-clients=no";
    for (arguments, message) in [
        (vec!["--tls-key-file", &key], "'tls-port': It needs tls-cert-file as well"),
        (
            vec!["--tls-cert-file", "/nowhere", "--tls-key-file", &key],
            "'tls-cert-file': '/nowhere' cannot be read",
        ),
        (vec!["--tls-cert-file", &cert, "--tls-key-file", &locked], "'tls-key-file': The key of"),
        (
            vec!["--tls-cert-file", &cert, "--tls-key-file", &locked],
            "has a passphrase, which is not supported",
        ),
        (
            vec!["--tls-cert-file", &cert, "--tls-key-file", &key],
            "'tls-auth-clients': Clients are to show certificates",
        ),
        (vec!["--tls-cert-file", &cert, "--tls-key-file", &cert], "There is no private key in"),
        (
            vec![anybody, "--tls-cert-file", &old, "--tls-key-file", &key],
            "is not one of X.509 version 3",
        ),
    ] {
        let dir = TempDir::new().expect("a directory");
        let port = free_port().to_string();
        let output = Command::new(eagledb_path())
            .args(["--admin-port", "0", "--shards", "1"])
            .args(["--port", "0", "--pool", "none", "--tls-port", &port, "--dir"])
            .arg(dir.path())
            .args(&arguments)
            .output()
            .expect("it starts");
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        assert!(!output.status.success() && printed.contains(message), "{arguments:?}: {printed}");
    }
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}: {}\n{stdout}\n{stderr}", output.status);
    stdout
}

#[test]
#[ignore = "needs redis-cli"]
fn clients_of_applications_use_tls_and_users() {
    // redis-cli, redis-py and ioredis connect with a certificate as restricted users.
    let authority = TestAuthority::new();
    authority.sign("client", ExtendedKeyUsagePurpose::ClientAuth);
    for shards in ["2", "1"].into_iter().take(rounds(1, 2)) {
        let (_server, port) = authority.server(&["--shards", shards]);
        let port = port.to_string();
        let files =
            [authority.path("ca.crt"), authority.path("client.crt"), authority.path("client.key")];
        let cli = |args: &[&str]| {
            let tls = [
                "-p", &port, "--tls", "--cacert", &files[0], "--cert", &files[1], "--key",
                &files[2],
            ];
            run(Command::new("redis-cli").args(tls).args(args)).trim().to_owned()
        };
        assert_eq!(cli(&["SET", "a", "1"]), "OK");
        assert_eq!(
            cli(&[
                "ACL",
                "SETUSER",
                "app",
                "on",
                ">pw",
                "~app:*",
                "%R~shared:*",
                "+@all",
                "-@dangerous"
            ]),
            "OK"
        );
        assert_eq!(
            cli(&["--user", "app", "--pass", "pw", "--no-auth-warning", "ACL", "WHOAMI"]),
            "app"
        );
        let arguments = [&port, &files[0], &files[1], &files[2]];
        for script in ["secure.py", "secure.js"] {
            run(oracles::client_script(script).args(arguments));
        }
    }
}

/// Starts a server that uses TLS with other servers. Returns it and its TLS port. The test uses its
/// plain port.
fn start_tls_server(authority: &TestAuthority, binary: &Path) -> (ServerProcess, u16) {
    let port = free_port();
    let files = ["server.crt", "server.key", "ca.crt"].map(|name| authority.path(name));
    let text = port.to_string();
    let mut arguments = vec!["--tls-port", &text, "--tls-replication", "yes"];
    arguments.extend(["--tls-cluster", "yes", "--tls-cert-file", &files[0]]);
    arguments.extend(["--tls-key-file", &files[1], "--tls-ca-cert-file", &files[2]]);
    let own: &[&str] = if binary == eagledb_path() {
        &["--shards", "2"]
    } else {
        &["--save", "", "--repl-diskless-sync-delay", "0"]
    };
    (ServerProcess::start(binary, &[own, &arguments].concat()), port)
}

fn text(conn: &mut RawClient, line: &str) -> String {
    match conn.call(&line.split(' ').collect::<Vec<_>>()) {
        RespValue::Bulk(text) | RespValue::Simple(text) | RespValue::Error(text) => {
            String::from_utf8_lossy(&text).into_owned()
        }
        other => format!("{other:?}"),
    }
}

#[test]
#[ignore = "needs Redis"]
fn servers_replicate_over_tls() {
    // Redis replicates EagleDB, EagleDB replicates Redis, and EagleDB replicates EagleDB. A large
    // value passes in the full sync and in the stream. A broken link reconnects, and keys migrate.
    let authority = TestAuthority::new();
    let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    authority.sign_for("server", usages);
    let (redis, eagledb) = (&oracles::redis7(), eagledb_path());
    for [first, second] in [[&*eagledb, redis], [redis, &*eagledb], [&*eagledb, &*eagledb]] {
        let ((primary, port), (replica, back)) =
            (start_tls_server(&authority, first), start_tls_server(&authority, second));
        let [mut conn, mut other] =
            [&primary, &replica].map(|process| RawClient::connect(process.address()));
        let long = "x".repeat(3_000_000);
        assert_eq!(text(&mut conn, &format!("SET early {long}")), "OK");
        assert_eq!(text(&mut other, &format!("REPLICAOF 127.0.0.1 {port}")), "OK");
        let deadline = Instant::now() + Duration::from_secs(60);
        while !text(&mut other, "INFO replication").contains("master_link_status:up") {
            assert!(Instant::now() < deadline, "{}{}", replica.log(), primary.log());
            std::thread::sleep(Duration::from_millis(20));
        }
        for key in ["late", "later"] {
            assert_eq!(text(&mut conn, &format!("SET {key} {long}")), "OK");
            assert_eq!(text(&mut conn, "WAIT 1 60000"), "Integer(1)", "{}", primary.log());
            assert!(text(&mut other, &format!("GET {key}")) == long);
            assert_eq!(text(&mut conn, "CLIENT KILL TYPE replica"), "Integer(1)");
        }
        assert!(text(&mut other, "GET early") == long);
        assert_eq!(text(&mut other, "REPLICAOF NO ONE"), "OK");
        assert_eq!(text(&mut other, "FLUSHALL"), "OK");
        assert_eq!(text(&mut conn, &format!("MIGRATE 127.0.0.1 {back} late 0 60000")), "OK");
        assert!(text(&mut other, "GET late") == long);
    }
}

/// Creates a self-signed CA certificate as `name.crt` and `name.key`, as `openssl req -x509` does.
/// Returns its PEM.
pub(crate) fn self_sign(authority: &TestAuthority, name: &str, last_year: i32) -> String {
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.distinguished_name.push(DnType::CommonName, "localhost");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(last_year, 12, 31);
    let certificate = params.self_signed(&key).expect("signed").pem();
    std::fs::write(authority.path(&format!("{name}.crt")), &certificate).expect("written");
    std::fs::write(authority.path(&format!("{name}.key")), key.serialize_pem()).expect("written");
    certificate
}

#[test]
#[ignore = "needs redis-cli"]
fn a_certificate_that_is_its_own_authority_is_trusted() {
    // It is trusted by replicas and primaries, and from clients, if it is in the CA file. An
    // expired or unlisted one is not.
    let authority = TestAuthority::new();
    let known = [("server", 2100), ("late", 2001)];
    let known = known.map(|(name, year)| self_sign(&authority, name, year)).concat();
    self_sign(&authority, "stranger", 2100);
    std::fs::write(authority.path("ca.crt"), known).expect("written");
    let [(primary, port), (replica, _)] =
        [0, 1].map(|_| start_tls_server(&authority, &eagledb_path()));
    let mut conn = RawClient::connect(replica.address());
    assert_eq!(text(&mut conn, &format!("REPLICAOF 127.0.0.1 {port}")), "OK");
    let deadline = Instant::now() + Duration::from_secs(60);
    while !text(&mut conn, "INFO replication").contains("master_link_status:up") {
        assert!(Instant::now() < deadline, "{}{}", replica.log(), primary.log());
        std::thread::sleep(Duration::from_millis(20));
    }
    let is_served = |name: &str| {
        let [certificate, key, ca] = [&format!("{name}.crt"), &format!("{name}.key"), "ca.crt"]
            .map(|file| authority.path(file));
        let port = port.to_string();
        let arguments =
            ["-p", &port, "--tls", "--cacert", &ca, "--cert", &certificate, "--key", &key];
        let output =
            Command::new("redis-cli").args(arguments).arg("PING").output().expect("it runs");
        output.stdout == b"PONG\n"
    };
    assert_eq!(["server", "late", "stranger"].map(is_served), [true, false, false]);
}

#[test]
fn tls_with_others_needs_certificates() {
    // Checked at startup and in CONFIG SET, whose reply names the cause and which then changes
    // nothing.
    let authority = TestAuthority::new();
    authority.sign("server", ExtendedKeyUsagePurpose::ServerAuth);
    let dir = authority.path("");
    let arguments = ["--port", "0", "--dir", &dir, "--tls-replication", "yes"];
    let (code, printed) = run_eagledb(&arguments);
    assert!(
        code == 1 && printed.contains("'tls-replication': It needs tls-cert-file"),
        "{printed}"
    );
    let [cert, key, ca] = ["server.crt", "server.key", "ca.crt"].map(|name| authority.path(name));
    for name in ["tls-cluster", "tls-replication"] {
        let node = ServerProcess::eagledb(&["--pool", "none", "--shards", "1"]);
        let mut conn = RawClient::connect(node.address());
        let wanted = format!("CONFIG SET {name} yes");
        let reply = text(&mut conn, &wanted);
        let cause = format!("(possibly related to argument '{name}') - It needs tls-cert-file");
        assert!(reply.contains(&cause), "{reply}");
        let wanted = format!("{wanted} tls-cert-file {cert} tls-key-file {key}");
        let reply = text(&mut conn, &wanted);
        assert!(reply.contains("set tls-ca-cert-file or tls-ca-cert-dir as well"), "{reply}");
        let none = RespValue::Array([name, "no"].map(|word| RespValue::Bulk(word.into())).to_vec());
        assert_eq!(conn.call(&["CONFIG", "GET", name]), none);
        let reply = text(&mut conn, &format!("{wanted} tls-ca-cert-file {ca}"));
        assert_eq!(reply, "OK", "{}", node.log());
    }
}

#[test]
fn changed_files_are_loaded_unless_they_are_incomplete() {
    // `INFO` follows the certificate. X.509 writes years from 2050 on in another form.
    let authority = TestAuthority::new();
    let (server, port) =
        authority.server(&["--tls-auth-clients", "no", "--tls-auto-reload-interval", "1"]);
    let whole = std::fs::read(authority.path("server.crt")).expect("a file");
    std::fs::write(authority.path("server.crt"), &whole[..whole.len() / 2]).expect("written");
    assert!(server.wait_for_log("but the old ones stay in use"));
    assert!(is_accepted(port, &authority.client(None)));
    let mut conn = RawClient::connect(server.address());
    for (year, unix_s) in [(2049, 2_524_521_600), (2050, 2_556_057_600)] {
        self_sign(&authority, "server", year);
        wait_until("the new expiry", || {
            let info = text(&mut conn, "INFO server");
            let number = |name| info_field(&info, name).parse::<u64>().expect("a number");
            let now_s = number("server_time_usec") / 1_000_000;
            (now_s + number("tls_server_cert_expires_in_seconds")).abs_diff(unix_s) <= 1
        });
    }
    assert!(!is_accepted(port, &authority.client(None)), "the authority has not signed it");
}

#[test]
fn the_cluster_port_always_demands_a_certificate() {
    // One that is only for servers is enough, because the nodes may have no other.
    let (authority, bus) = (TestAuthority::new(), free_port());
    let options = format!(
        "--tls-auth-clients no --tls-cluster yes --cluster-enabled yes --cluster-port {bus}"
    );
    let (server, _) = authority.server(&Vec::from_iter(options.split(' ')));
    self_sign(&authority, "stranger", 2200);
    for (certificate, reason) in [
        (None, "peer sent no certificates"),
        (Some("stranger"), "is not itself a trusted CA"),
        (Some("server"), "it is no node of EagleDB"),
    ] {
        wait_until(reason, || {
            let mut tls = connect(bus, &authority.client(certificate));
            let _ = tls.write_all(&[0; 200]).and_then(|()| tls.read_to_end(&mut Vec::new()));
            server.log().contains(reason)
        });
    }
}
