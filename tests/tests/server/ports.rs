//! Tests that a password protects every port: without a login, none shows data or changes anything.
//!
//! The ports come from the sockets of the process, and the requests from the server's tables of
//! commands and of HTTP paths. Each port gets all requests, and again with TLS if it accepts that.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    sync::Arc,
    time::Duration,
};

use eagle_node::{admin, table};
use eagle_resp::RespValue;
use eagle_tests::{
    cluster::LONG_TIMEOUT,
    group_ports::{GROUP_NAME, GroupWithPorts},
    http,
    ports::{free_port, free_ports},
    process::{ServerProcess, run_eagledb},
    raw_client::{RawClient, encode},
    wait::wait_for,
};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, pki_types::PrivatePkcs8KeyDer,
};
use tempfile::TempDir;

const PASSWORD: &str = "sesame";
/// Each name and value that a client has chosen begins with this. No request of the test has it.
const SECRET: &str = "planted";
const METHODS: [&str; 9] =
    ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "CONNECT"];
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

/// A way to reach a listening socket.
#[derive(Clone, Debug)]
enum Endpoint {
    Tcp(SocketAddr),
    Tls(SocketAddr, Arc<ClientConfig>),
    Unix(String),
}

impl Endpoint {
    /// Sends requests on a new connection, and returns all that arrives until the server closes it.
    /// A port may do so at any time, so errors of writes and reads are expected. `ends_input` keeps
    /// a port from waiting for more, but would make an HTTP server drop the request.
    fn exchange(&self, requests: &[u8], ends_input: bool) -> Vec<u8> {
        let mut stream: Box<dyn Read> = match self {
            Self::Tcp(address) => {
                let mut stream = connect(*address);
                if stream.write_all(requests).is_ok() && ends_input {
                    let _ = stream.shutdown(Shutdown::Write);
                }
                Box::new(stream)
            }
            Self::Tls(address, config) => {
                let mut stream = StreamOwned::new(tls_session(config), connect(*address));
                if stream.write_all(requests).is_ok() && ends_input {
                    stream.conn.send_close_notify();
                    let _ = stream.flush();
                }
                Box::new(stream)
            }
            Self::Unix(path) => {
                let mut stream = UnixStream::connect(path).expect("it listens");
                stream.set_read_timeout(TIMEOUT).expect("a socket");
                if stream.write_all(requests).is_ok() && ends_input {
                    let _ = stream.shutdown(Shutdown::Write);
                }
                Box::new(stream)
            }
        };
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received);
        received
    }
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("it listens");
    stream.set_nodelay(true).expect("a socket");
    stream.set_read_timeout(TIMEOUT).expect("a socket");
    stream
}

fn tls_session(config: &Arc<ClientConfig>) -> ClientConnection {
    let name = "localhost".try_into().expect("a name");
    ClientConnection::new(Arc::clone(config), name).expect("a configuration")
}

/// The options that all servers get, and the files that they name.
struct Setup {
    dir: TempDir,
    tls: Arc<ClientConfig>,
}

impl Setup {
    fn new() -> Self {
        let dir = TempDir::new().expect("a directory");
        let signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("signed");
        fs::write(dir.path().join("crt"), signed.cert.pem()).expect("written");
        fs::write(dir.path().join("key"), signed.signing_key.serialize_pem()).expect("written");
        let mut roots = RootCertStore::empty();
        roots.add(signed.cert.der().clone()).expect("a certificate");
        // The client has a trusted certificate, so only the password is missing.
        let key = PrivatePkcs8KeyDer::from(signed.signing_key.serialize_der());
        let builder = ClientConfig::builder().with_root_certificates(roots);
        let tls = builder.with_client_auth_cert(vec![signed.cert.der().clone()], key.into());
        Self { dir, tls: Arc::new(tls.expect("a pair")) }
    }

    fn options(&self, more: &str) -> Vec<String> {
        let (dir, port) = (self.dir.path().display(), free_port());
        let options = format!(
            "--requirepass {PASSWORD} --shards 2 --slowlog-log-slower-than 0 --unixsocket \
             {dir}/{port} --tls-port {port} --tls-cert-file {dir}/crt --tls-key-file {dir}/key \
             --tls-ca-cert-file {dir}/crt --enable-debug-command yes {more}"
        );
        options.split_whitespace().map(str::to_owned).collect()
    }

    /// Starts a server with an admin port.
    fn start(&self, more: &str) -> (ServerProcess, SocketAddr) {
        let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let options = self.options(&format!("--admin-port {} {more}", admin.port()));
        (ServerProcess::eagledb(&options.iter().map(String::as_str).collect::<Vec<_>>()), admin)
    }

    /// Whether a port answers the start of a TLS handshake with its own part.
    fn accepts_tls(&self, address: SocketAddr) -> bool {
        let mut config = ClientConfig::clone(&self.tls);
        // The line break makes a port without TLS reply at once, too.
        config.alpn_protocols.push(b"\r\n".to_vec());
        let (mut stream, mut first) = (connect(address), [0]);
        tls_session(&Arc::new(config)).write_tls(&mut stream).expect("sent");
        stream.read_exact(&mut first).is_ok() && first == [22]
    }

    /// All sockets on which a process listens.
    fn endpoints(&self, server: &ServerProcess) -> Vec<Endpoint> {
        let process = format!("/proc/{}", server.pid());
        let files = fs::read_dir(format!("{process}/fd")).expect("its descriptors");
        let links = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
        let links: BTreeSet<String> = links.map(|link| link.display().to_string()).collect();
        let is_own = |inode: &str| links.contains(&format!("socket:[{inode}]"));
        let (mut addresses, mut paths) = (BTreeSet::new(), BTreeSet::new());
        for table in ["tcp", "tcp6", "udp", "udp6", "unix"] {
            let lines = fs::read_to_string(format!("{process}/net/{table}")).unwrap_or_default();
            for line in lines.lines() {
                match (table, &line.split_whitespace().collect::<Vec<_>>()[..]) {
                    ("unix", [_, _, _, "00010000", _, _, inode, path]) if is_own(inode) => {
                        paths.insert((*path).to_owned());
                    }
                    ("tcp" | "tcp6", [_, local, _, "0A", _, _, _, _, _, inode, ..])
                        if is_own(inode) =>
                    {
                        addresses.insert(parse_address(local));
                    }
                    ("udp" | "udp6", columns) => assert!(!is_own(columns[9]), "untested: {line}"),
                    _ => {}
                }
            }
        }
        let with_tls = addresses.iter().filter(|address| self.accepts_tls(**address));
        let with_tls = with_tls.map(|address| Endpoint::Tls(*address, Arc::clone(&self.tls)));
        let plain = addresses.iter().copied().map(Endpoint::Tcp);
        plain.chain(with_tls).chain(paths.into_iter().map(Endpoint::Unix)).collect()
    }
}

/// Parses an address of the kernel's tables, which have words in the host's byte order.
fn parse_address(text: &str) -> SocketAddr {
    let (ip, port) = text.split_once(':').expect("a port");
    let word = |at: usize| u32::from_str_radix(&ip[at..at + 8], 16).expect("digits").to_ne_bytes();
    let bytes: Vec<u8> = (0..ip.len()).step_by(8).flat_map(word).collect();
    let ip = match <[u8; 16]>::try_from(&bytes[..]) {
        Ok(bytes) => IpAddr::from(Ipv6Addr::from(bytes)),
        Err(_) => IpAddr::from(word(0)),
    };
    assert!(ip.is_loopback(), "{ip}");
    SocketAddr::new(ip, u16::from_str_radix(port, 16).expect("digits"))
}

/// Each command on the key `target`, and some whose arguments matter. None may succeed.
fn commands() -> Vec<String> {
    let of_row = |row: &table::CommandRow| {
        let name = row.spec.name.replace('|', " ");
        let missing =
            (row.spec.arity.unsigned_abs() as usize).saturating_sub(name.split(' ').count());
        let args = std::iter::once(" target").chain(std::iter::repeat(" 1")).take(missing);
        name + &args.collect::<String>()
    };
    let rows = table::all_rows().filter(|row| !["quit", "reset"].contains(&row.spec.name));
    let more = format!(
        "KEYS *;SCAN 0;CONFIG SET maxmemory 1;ACL SETUSER default nopass;REPLICAOF NO ONE;\
         PSYNC ? -1;HELLO 3;AUTH default ;SENTINEL MASTERS;SENTINEL FAILOVER {GROUP_NAME}"
    );
    rows.map(of_row).chain(more.split(';').map(str::to_owned)).collect()
}

/// Sends all requests to an endpoint. Returns what it has sent back.
fn probe(endpoint: &Endpoint) -> String {
    let (commands, mut all) = (commands(), Vec::new());
    let request = |line: &str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    let mut rest = &commands[..];
    // The commands are pipelined. If the server closes the connection, the rest get a new one.
    while !rest.is_empty() {
        let pipeline: Vec<u8> = rest.iter().flat_map(|line| request(line)).collect();
        let received = endpoint.exchange(&[pipeline, request("QUIT")].concat(), true);
        let mut at = 0;
        while let (Ok(Some((reply, len))), [command, later @ ..]) =
            (RespValue::parse(&received[at..]), rest)
        {
            assert!(matches!(reply, RespValue::Error(_)), "{endpoint:?}: {command}: {reply:?}");
            (at, rest) = (at + len, later);
        }
        all.extend(received);
        if at == 0 {
            break;
        }
    }
    let speaks_http = all.starts_with(b"HTTP/");
    for path in admin::paths() {
        for method in METHODS {
            let request = format!("{method} {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
            all.extend(endpoint.exchange(request.as_bytes(), !speaks_http));
        }
    }
    String::from_utf8_lossy(&all).into_owned()
}

fn log_in(server: &ServerProcess) -> RawClient {
    let mut conn = RawClient::connect(server.address());
    conn.run_pipeline([format!("AUTH {PASSWORD}")]);
    conn
}

/// Stores secrets of each kind, and waits until the admin port shows them after a login.
fn plant(conn: &mut RawClient, admin: SocketAddr) {
    assert_eq!(conn.call_when_ready(&["FLUSHALL"]), RespValue::Simple(b"OK".to_vec()));
    conn.run_pipeline([
        format!("CLIENT SETNAME {SECRET}-client"),
        "FLUSHALL".to_owned(),
        format!("ACL SETUSER {SECRET}-user on >{SECRET}-password ~{SECRET}-pattern"),
        format!("FT.CREATE {SECRET}-index SCHEMA {SECRET}-field TAG"),
        format!("HSET {SECRET}-key:1 {SECRET}-field {SECRET}-tag"),
        format!("SET target {SECRET}-value"),
    ]);
    conn.call(&["EVAL", &format!("return redis.error_reply('{SECRET}-code is missing')"), "0"]);
    wait_for(|| {
        let get = |path| http::get_as(admin, path, &format!(":{PASSWORD}")).expect("a page").body;
        let pages = ["/keys", "/health", "/metrics"].map(get).concat();
        let is_shown = |kind| pages.contains(&format!("{SECRET}-{kind}"));
        if ["client", "index", "key", "code"].into_iter().all(is_shown) {
            Ok(())
        } else {
            Err(pages)
        }
    });
}

/// What a request might change. The connection itself must also stay open.
fn state(conn: &mut RawClient) -> Vec<String> {
    let requests = "DEBUG DIGEST;CONFIG GET *;ACL LIST;FT._LIST;FUNCTION LIST;LASTSAVE;HELLO 2";
    let call = |line: &str| conn.call_raw(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    let replies: Vec<String> =
        requests.split(';').map(call).map(|reply| reply.escape_ascii().to_string()).collect();
    assert!(!replies.iter().any(|reply| reply.starts_with('-')), "{replies:?}");
    replies
}

/// Probes all ports of the servers, of which the first is a primary with this admin port. On each,
/// at least so many endpoints must ask for the password, which shows that the requests arrive.
fn check(setup: &Setup, servers: &[&ServerProcess], admin: SocketAddr, endpoints_min: usize) {
    let mut conn = log_in(servers[0]);
    plant(&mut conn, admin);
    let client = conn.stream().local_addr().expect("an address").to_string();
    let before = state(&mut conn);
    for server in servers {
        let endpoints = setup.endpoints(server);
        let received = std::thread::scope(|scope| {
            let probes: Vec<_> = endpoints.iter().map(|it| scope.spawn(|| probe(it))).collect();
            probes.into_iter().map(|probe| probe.join().expect("it passes")).collect::<Vec<_>>()
        });
        for (endpoint, received) in endpoints.iter().zip(&received) {
            let leak = received.lines().find(|it| it.contains(SECRET) || it.contains(&client));
            assert_eq!(leak, None, "{endpoint:?}");
        }
        let count = |part| received.iter().filter(|received| received.contains(part)).count();
        assert!(count("-NOAUTH") >= endpoints_min, "{endpoints:?}");
        assert!(count("redis_up 1") > 0 && count("\"uptime_s\"") > 0, "{endpoints:?}");
    }
    assert_eq!(state(&mut conn), before);
}

#[test]
fn a_password_protects_all_ports_of_a_server() {
    // `port`, `tls-port`, the Unix socket and the admin port.
    let setup = Setup::new();
    let (server, admin) = setup.start("");
    check(&setup, &[&server], admin, 3);
}

#[test]
fn a_password_protects_all_ports_of_a_cluster_node() {
    // It also has a cluster port, and a port for each shard.
    let setup = Setup::new();
    let (bus, shards) = (free_port(), free_ports(2));
    let (server, admin) =
        setup.start(&format!("--cluster-enabled yes --cluster-port {bus} --shard-ports {shards}"));
    log_in(&server).run_pipeline(["CLUSTER ADDSLOTSRANGE 0 16383"]);
    check(&setup, &[&server], admin, 5);
    // The cluster port has its own protocol. `failover_group::admission` tries it with nodes.
    let status = ["cluster", "status", "--json", "--cluster-port", &bus.to_string()];
    let (code, text) = run_eagledb(&status);
    assert!(code == 2 && text.contains("needs the current password"), "{text}");
    assert_eq!(run_eagledb(&[&status[..], &["-a", PASSWORD]].concat()).0, 0);
}

#[test]
fn a_password_protects_all_ports_of_a_failover_group() {
    // `sentinel-port` and `primary-port` also accept TLS. A replica forwards the latter's clients.
    let setup = Setup::new();
    let options = format!("--tls-cluster yes {}", LONG_TIMEOUT.join(" "));
    let group = GroupWithPorts::start_each(|_| setup.options(&options));
    let primary = group.wait_until_in_sync();
    let servers = [primary, (primary + 1) % 3].map(|node| &group.nodes[node].process);
    check(&setup, &servers, group.nodes[primary].admin, 7);
    assert_eq!(group.wait_until_in_sync(), primary);
}
