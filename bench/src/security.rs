//! `eagle-bench security`: the cost of access control and TLS, as server CPU time per request.
//!
//! One server has one set of keys. Four kinds of connections alternate:
//! - without a password;
//! - as a user with a password and all permissions;
//! - as a user that is restricted to some commands and key patterns;
//! - without a password, over TLS 1.3 (ECDSA P-256, the cipher that rustls prefers).

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fastrand::Rng;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;

use crate::client::{BlockingClient, connect};
use crate::generator::{LoadGenerator, LoadStream, StopCondition};
use crate::measure::{FILL_PIPELINE, LoadMeasurement, measure, write_keys};
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::{RequestList, WorkloadKind, shuffled};
use crate::server::{BenchServer, create_server_dir};
use crate::setup::SetupArgs;

/// The kinds of connections. The first is the baseline.
const KINDS: [&str; 4] = ["no password", "user, everything", "user, key patterns", "TLS"];
const PASSWORD: &str = "benchmark";

/// Arguments of `security`.
#[derive(clap::Args)]
pub(crate) struct SecurityArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Commands to measure
    #[arg(long, value_delimiter = ',', default_value = "set,get")]
    workloads: Vec<WorkloadKind>,
    /// Requests in flight on each connection
    #[arg(long, value_delimiter = ',', default_value = "1,16")]
    pipelines: Vec<usize>,
    /// Connections of each kind
    #[arg(long, default_value_t = 50)]
    connections: usize,
    /// Bytes of a value
    #[arg(long, default_value_t = 64)]
    value_bytes: usize,
    /// Number of keys, accessed at random
    #[arg(long, default_value_t = 200_000)]
    keys: u32,
    /// Measurements of each kind; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per measurement
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
}

/// Measures all kinds alternately.
pub(crate) fn run(arguments: &SecurityArgs) -> Result<()> {
    let mut report = BenchReport::new("Access control and TLS", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let tls_setup = TlsSetup::new()?;
    let mut program = arguments.setup.eagledb(1)?;
    program.arguments.extend(tls_setup.arguments.iter().cloned());
    let server = arguments.setup.start(&program)?;
    report.print_paragraph(&arguments.setup.describe(std::slice::from_ref(&program)));
    report.print_paragraph(&format!(
        "{} connections of each kind, {} keys, values of {} B, median of {} rounds of {} s.",
        arguments.connections,
        arguments.keys,
        arguments.value_bytes,
        arguments.rounds,
        arguments.seconds
    ));
    let mut generators = tls_setup.generators(&server, arguments.connections)?;
    let mut rng = Rng::with_seed(1);
    let order = shuffled(0..arguments.keys, &mut rng);
    write_keys(&mut generators[0], &order, |_| arguments.value_bytes, None, FILL_PIPELINE)?;
    let mut table = ReportTable::new(&[
        "command",
        "pipeline",
        "connection",
        "CPU us/req",
        "more",
        "ratio",
        "K req/s",
    ]);
    for workload in arguments.workloads.iter().copied() {
        let requests = match workload {
            WorkloadKind::Set => RequestList::set(&order, |_| arguments.value_bytes, None),
            WorkloadKind::Get => RequestList::get(&order, arguments.value_bytes),
            _ => bail!("security measures set and get"),
        };
        for pipeline in arguments.pipelines.iter().copied() {
            eprintln!("{} at pipeline {pipeline}", workload.name());
            let goal = StopCondition::For(Duration::from_secs_f64(arguments.seconds));
            let mut measures: [Vec<LoadMeasurement>; KINDS.len()] = Default::default();
            for _ in 0..arguments.rounds {
                for (generator, measures) in generators.iter_mut().zip(&mut measures) {
                    measures.push(measure(&server, || generator.run(&requests, pipeline, goal))?);
                }
            }
            let name = format!("{} at pipeline {pipeline}", workload.name());
            report.add_json(&name, json!(KINDS.iter().zip(&measures).collect::<Vec<_>>()));
            add_rows(&mut table, workload, pipeline, &measures);
        }
    }
    report.table("medians", &table);
    report.finish()
}

fn add_rows(
    table: &mut ReportTable,
    workload: WorkloadKind,
    pipeline: usize,
    all: &[Vec<LoadMeasurement>],
) {
    let cpu = |measures: &[LoadMeasurement]| median(measures.iter().map(|measure| measure.cpu_us));
    let plain = cpu(&all[0]);
    for (name, measures) in KINDS.iter().zip(all) {
        let (cpu, rate) = (cpu(measures), median(measures.iter().map(|measure| measure.rate)));
        // Compare within a round, where both saw the same background noise.
        let ratio = median(
            measures.iter().zip(&all[0]).map(|(with, without)| with.cpu_us / without.cpu_us),
        );
        table.row(vec![
            workload.name().into(),
            pipeline.to_string(),
            (*name).into(),
            format!("{cpu:.3}"),
            format!("{:+.3}", cpu - plain),
            format!("{ratio:.2}"),
            format!("{:.1}", rate / 1e3),
        ]);
    }
}

/// The TLS flags for the server, and the port and certificate for clients.
pub(crate) struct TlsSetup {
    pub(crate) arguments: Vec<String>,
    tls_port: u16,
    certificate: CertificateDer<'static>,
    /// The directory of the certificate.
    _dir: std::rc::Rc<tempfile::TempDir>,
}

impl TlsSetup {
    pub(crate) fn new() -> Result<Self> {
        let dir = create_server_dir(None)?;
        let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()])?;
        let [cert, key] =
            ["server.crt", "server.key"].map(|name| dir.path().join(name).display().to_string());
        std::fs::write(&cert, made.cert.pem())?;
        std::fs::write(&key, made.signing_key.serialize_pem())?;
        let tls_port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let arguments =
            ["--tls-port", &tls_port.to_string(), "--tls-auth-clients", "no"].map(str::to_owned);
        let files = ["--tls-cert-file".to_owned(), cert, "--tls-key-file".to_owned(), key];
        let arguments = arguments.into_iter().chain(files).collect();
        Ok(Self { arguments, tls_port, certificate: made.cert.der().clone(), _dir: dir })
    }

    /// Opens TLS connections.
    pub(crate) fn generator(&self, connections: usize) -> Result<LoadGenerator> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone())?;
        let config =
            Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
        let tls = || {
            let connection =
                ClientConnection::new(config.clone(), ServerName::try_from("localhost")?)?;
            let mut stream: StreamOwned<_, TcpStream> =
                StreamOwned::new(connection, connect((Ipv4Addr::LOCALHOST, self.tls_port).into())?);
            stream.conn.complete_io(&mut stream.sock).context("no handshake")?;
            Ok(LoadStream::Tls(Box::new(stream)))
        };
        LoadGenerator::from_streams(
            std::iter::repeat_with(tls).take(connections).collect::<Result<_>>()?,
        )
    }

    fn generators(
        &self,
        server: &BenchServer,
        connections: usize,
    ) -> Result<[LoadGenerator; KINDS.len()]> {
        let mut client = server.client()?;
        let password = format!(">{PASSWORD}");
        client.expect_ok(&["ACL", "SETUSER", "all", "on", &password, "~*", "&*", "+@all"])?;
        let rules = ["on", &password, "+@read", "+@write", "~user:*", "%R~shared:*", "~key:*"];
        client.expect_ok(&[&["ACL", "SETUSER", "some"], &rules[..]].concat())?;
        let streams = |make: &dyn Fn() -> Result<LoadStream>| {
            let streams = (0..connections).map(|_| make()).collect::<Result<_>>()?;
            LoadGenerator::from_streams(streams)
        };
        let user = |name: &str| {
            let mut client = BlockingClient::connect(server.address)?;
            client.expect_ok(&["AUTH", name, PASSWORD])?;
            Ok(LoadStream::Plain(client.into_stream()))
        };
        Ok([
            streams(&|| Ok(LoadStream::Plain(connect(server.address)?)))?,
            streams(&|| user("all"))?,
            streams(&|| user("some"))?,
            self.generator(connections)?,
        ])
    }
}
