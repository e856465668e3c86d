//! Tests how long TLS sessions can be resumed. Only the server's clock advances, so the client
//! offers its session whatever lifetime the server has announced.

use std::{
    io::{Read, Write},
    sync::Arc,
    time::Duration,
};

use eagle_tests::{
    clock::TestClock, ports::free_port, process::ServerProcess, raw_client::RawClient,
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::{
    ClientConfig, HandshakeKind,
    client::{Resumption, Tls12Resumption},
};

use super::{TestAuthority, connect, text};

const FULL: Option<HandshakeKind> = Some(HandshakeKind::Full);
const RESUMED: Option<HandshakeKind> = Some(HandshakeKind::Resumed);
const REFUSED: Option<HandshakeKind> = None;

/// The three ways to resume.
const METHODS: [(&str, Tls12Resumption); 3] = [
    ("TLSv1.3", Tls12Resumption::Disabled),
    ("TLSv1.2", Tls12Resumption::SessionIdOrTickets),
    ("TLSv1.2", Tls12Resumption::SessionIdOnly),
];

struct Fixture {
    authority: TestAuthority,
    clock: TestClock,
    server: ServerProcess,
    port: u16,
}

impl Fixture {
    /// The root `ca` signs `server` and `client`. The intermediate `brief`, which is in the CA file
    /// and expires in 1000 s, signs `below`. The certificate `own` expires then too.
    fn new() -> Self {
        let (authority, clock, port) = (TestAuthority::new(), TestClock::new(), free_port());
        authority.sign_for("server", Vec::new());
        authority.sign_for("client", Vec::new());
        let expiring = |name: &str, is_ca| {
            let (mut params, key) =
                (CertificateParams::default(), KeyPair::generate().expect("a key"));
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = is_ca;
            params.not_after = rcgen::date_time_ymd(1970, 1, 1)
                + Duration::from_secs(clock.now_ms() / 1000 + 1000);
            authority.issue(name, &params, &key, &authority.issuer);
            Issuer::new(params, key)
        };
        expiring("own", IsCa::NoCa);
        let brief = expiring("brief", IsCa::Ca(BasicConstraints::Unconstrained));
        let key = KeyPair::generate().expect("a key");
        authority.issue("below", &CertificateParams::default(), &key, &brief);
        let read = |name| std::fs::read(authority.path(name)).expect("a file");
        std::fs::write(authority.path("all.crt"), ["ca.crt", "brief.crt"].map(read).concat())
            .expect("written");
        let dir = authority.path("");
        let options = format!(
            "--pool none --shards 2 --tls-port {port} --tls-cert-file {dir}server.crt \
             --tls-key-file {dir}server.key --tls-ca-cert-file {dir}all.crt"
        );
        let options = Vec::from_iter(options.split(' '));
        let server = ServerProcess::eagledb_with(&clock.variables(), &options);
        Self { authority, clock, server, port }
    }

    fn call(&self, line: &str) -> String {
        text(&mut RawClient::connect(self.server.address()), line)
    }

    fn set(&self, pairs: &str) {
        assert_eq!(self.call(&format!("CONFIG SET {pairs}")), "OK");
    }

    fn client(&self, name: &str, method: Tls12Resumption) -> Arc<ClientConfig> {
        let mut config = Arc::unwrap_or_clone(self.authority.client(Some(name)));
        config.resumption = Resumption::default().tls12_resumption(method);
        Arc::new(config)
    }

    /// The kind of a new connection's handshake, if it is served.
    fn handshake(&self, client: &Arc<ClientConfig>) -> Option<HandshakeKind> {
        let mut tls = connect(self.port, client);
        tls.write_all(b"PING\r\n").and_then(|()| tls.read_exact(&mut [0; 7])).ok()?;
        tls.conn.handshake_kind()
    }

    fn advance(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
    }
}

#[test]
fn a_session_ends_at_its_timeout_and_at_a_reload() {
    // Resuming it does not extend it.
    let fixture = Fixture::new();
    for (protocol, method) in METHODS {
        fixture.set(&format!("tls-protocols {protocol} tls-session-cache-timeout 500"));
        let client = fixture.client("client", method);
        for (seconds, expected) in
            [(0, FULL), (300, RESUMED), (199, RESUMED), (1, FULL), (1, RESUMED)]
        {
            fixture.advance(seconds);
            assert_eq!(fixture.handshake(&client), expected, "{protocol} {method:?} {seconds}");
        }
        fixture.set(&format!("tls-ca-cert-file {}", fixture.authority.path("all.crt")));
        assert_eq!(fixture.handshake(&client), FULL);
        fixture.set("tls-session-caching no");
        assert_eq!([(); 2].map(|()| fixture.handshake(&client)), [FULL; 2]);
        fixture.set("tls-session-caching yes");
    }
}

#[test]
fn a_session_ends_when_a_certificate_of_its_chain_expires() {
    // Other sessions go on.
    for (protocol, method) in METHODS {
        let fixture = Fixture::new();
        fixture.set(&format!("tls-protocols {protocol} tls-session-cache-timeout 9000"));
        let clients = ["own", "below", "client"].map(|name| fixture.client(name, method));
        for (seconds, expected) in
            [(0, [FULL; 3]), (999, [RESUMED; 3]), (2, [REFUSED, REFUSED, RESUMED])]
        {
            fixture.advance(seconds);
            let kinds = clients.each_ref().map(|client| fixture.handshake(client));
            assert_eq!(kinds, expected, "{protocol} {method:?}");
        }
    }
}

#[test]
fn the_cache_keeps_the_newest_sessions_without_tickets() {
    // A session with a ticket takes no room there.
    let fixture = Fixture::new();
    fixture.set("tls-protocols TLSv1.2 tls-session-cache-size 2");
    let [oldest, second, third] =
        [(); 3].map(|()| fixture.client("client", Tls12Resumption::SessionIdOnly));
    let with_ticket = fixture.client("client", Tls12Resumption::SessionIdOrTickets);
    let clients = [&oldest, &second, &third, &with_ticket, &second, &third, &oldest, &with_ticket];
    let kinds = clients.map(|client| fixture.handshake(client));
    assert_eq!(kinds, [FULL, FULL, FULL, FULL, RESUMED, RESUMED, FULL, RESUMED]);
}

#[test]
fn no_session_is_resumed_with_a_server_whose_chain_has_expired() {
    // The target's clock does not advance, so it would resume.
    let (source, target) = (Fixture::new(), Fixture::new());
    let [cert, key] = ["below.crt", "below.key"].map(|name| source.authority.path(name));
    let timeout = "tls-session-cache-timeout 9000";
    target.set(&format!("tls-auth-clients no tls-cert-file {cert} tls-key-file {key} {timeout}"));
    source.set(&format!("tls-cluster yes {timeout}"));
    assert_eq!(source.call("SET key 1"), "OK");
    let migrate = format!("MIGRATE 127.0.0.1 {} key 0 60000 COPY REPLACE", target.port);
    assert_eq!(source.call(&migrate), "OK");
    source.advance(1001);
    assert!(source.call(&migrate).starts_with("IOERR"));
    assert!(source.server.wait_for_log("'brief' of issuer 'authority' has expired"));
}
