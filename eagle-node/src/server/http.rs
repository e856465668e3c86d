//! The admin port: a thread that serves HTTP, with the pages that [`crate::admin`] renders from the
//! cores' stats.
//!
//! ```text
//!   client ─▶ GET /metrics ─▶ admin thread ── requests round 7 ──▶ each core checks on its tick
//!                                ▲   └─ waits, with a timeout             │   (ten times a second)
//!                                └───────── stats, round 7 ◀──────────────┘
//! ```
//!
//! A core (a thread that serves one shard) is woken in case it is idle. It sends its stats on its
//! next tick, and only if they were requested since the last one. The thread also requests them
//! every two seconds, for the history. It is not pinned, has a nice value, and runs hyper. Each
//! connection carries one request, limited to [`CONNECTION_TIMEOUT`] in total and
//! [`HEADER_BYTES_MAX`] of headers. Connections beyond [`CONNECTIONS_MAX`] are closed at once, so a
//! slow client only ties up its own connection.
//!
//! Invariants: a client gets stats for all cores. For a core that does not respond in time, it gets
//! the last ones with their age. A round of stats is reused while it is younger than a tick.

use std::{
    convert::Infallible,
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Method, Request, Response, body::Incoming, header, server::conn::http1, service::service_fn,
};
use hyper_util::rt::TokioIo;
use socket2::Socket;
use tokio::{
    sync::{
        Mutex, Semaphore,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        oneshot,
    },
    time::MissedTickBehavior,
};

use crate::{
    admin::{self, AdminAccess, AdminResponse, AdminView, CoreView},
    cluster::driver,
    config::Config,
    origin::PeerAddr,
    os::{
        clock::NodeClock,
        listener::{
            SocketOptions, is_address_unavailable, is_family_unsupported, listen_exclusive,
            resolve, try_listen_exclusive,
        },
        ring_mesh::CoreWaker,
        start_error::StartError,
        threads::spawn_named,
    },
    runtime::{
        handles::NodeHandles,
        stats_request::{StatsReport, StatsReporter},
    },
    shared::{SharedState, shutdown::ShutdownState},
};

/// How long the cores get to report their stats: a few ticks.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The age up to which stats are reused: about one tick.
const STATS_AGE_MAX: Duration = Duration::from_millis(100);
/// The total time limit of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 32;
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// Maximum number of headers in a request.
const HEADERS_MAX: usize = 64;
/// The listen backlog.
const LISTEN_BACKLOG: u32 = 64;
/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The thread's nice value, so that the cores run first.
const NICE: i32 = 10;

/// The handle of the admin thread.
#[derive(Debug)]
pub(crate) struct AdminServer {
    requested_round: Arc<AtomicU64>,
    report_sender: UnboundedSender<StatsReport>,
    source: Arc<OnceLock<StatsSource>>,
    /// An address on which it listens, and that other hosts may reach.
    public_address: Option<SocketAddr>,
    /// Dropping this stops the thread.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The node state from which stats are read.
#[derive(Debug)]
pub(crate) struct StatsSource {
    shared: Arc<SharedState>,
    shutdown: Arc<ShutdownState>,
    clock: NodeClock,
    cores: u16,
    waker: CoreWaker,
}

impl StatsSource {
    pub(crate) fn new(handles: &NodeHandles, waker: CoreWaker) -> Self {
        let (shared, shutdown) = (handles.shared.clone(), handles.shutdown.clone());
        Self { shared, shutdown, clock: handles.clock, cores: handles.cores, waker }
    }
}

impl AdminServer {
    /// Listens on the admin port, if one is configured, and starts serving. At first it reports
    /// that the node is starting.
    ///
    /// # Errors
    /// The port cannot be bound.
    pub(crate) fn start(config: &mut Config) -> Result<Option<Self>, StartError> {
        if config.admin_port == 0 {
            return Ok(None);
        }
        let (port, listeners) = listen_on_free_port(config)?;
        if port != config.admin_port {
            tracing::warn!(
                "Port {} is taken, so metrics and health of this server are on port {port}. Set \
                 admin-port to choose it",
                config.admin_port
            );
            config.set_auto_value("admin-port", port);
        }
        let mut addresses = listeners.iter().filter_map(|listener| listener.local_addr().ok());
        let public_address = addresses.find(|address| !address.ip().is_loopback());
        let system =
            |error| StartError::System { operation: "start the admin port's thread", error };
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
        let (report_sender, reports) = unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        let (requested_round, source) = (Arc::default(), Arc::new(OnceLock::new()));
        let collector =
            StatsCollector::new(Arc::clone(&requested_round), Arc::clone(&source), reports);
        let serve = move || {
            // SAFETY: only integers are passed. The ID 0 means the calling thread.
            unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) };
            let collector = Arc::new(Mutex::new(collector));
            let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
            runtime.spawn(sample_history(Arc::clone(&collector)));
            for listener in listeners {
                runtime.spawn(accept(listener, Arc::clone(&collector), Arc::clone(&permits)));
            }
            // An error means that the sender was dropped, which also stops the thread.
            let _ = runtime.block_on(stopped);
        };
        let thread = spawn_named("admin", serve).map_err(system)?;
        Ok(Some(Self {
            requested_round,
            report_sender,
            source,
            public_address,
            stop: Some(stop),
            thread: Some(thread),
        }))
    }

    /// Attaches the started node, whose state is served from now on.
    pub(crate) fn attach_node(&self, source: StatsSource) {
        // The users are only known now.
        if let Some(address) = self.public_address
            && source.shared.config().1.acl.default_user().allows_passwordless_login()
        {
            tracing::warn!(
                "http://{address}/ has no password: everybody who reaches it can read the metrics, \
                 and key names at /keys. Set requirepass, or limit admin-bind or the network"
            );
        }
        assert!(self.source.set(source).is_ok(), "a node is attached only once");
    }

    /// Creates the handle through which a core reports its stats.
    pub(crate) fn stats_reporter(&self) -> StatsReporter {
        StatsReporter {
            requested_round: Arc::clone(&self.requested_round),
            reported_round: 0,
            report_sender: self.report_sender.clone(),
        }
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // It only panics on a bug, and has then already reported it.
            let _ = thread.join();
        }
    }
}

/// Listens on the admin port or, if the default port is taken, on the next free one. Returns the
/// port.
fn listen_on_free_port(config: &Config) -> Result<(u16, Vec<TcpListener>), StartError> {
    let (mut port, may_move) = (config.admin_port, !config.admin_port_is_explicit);
    let mut found = if may_move && is_reserved_port(config, port) {
        Err(StartError::AdminPortTaken((Ipv4Addr::LOCALHOST, port).into()))
    } else {
        listen(config, port, listen_exclusive)
    };
    while may_move && port < u16::MAX && matches!(found, Err(StartError::AdminPortTaken(_))) {
        port += 1;
        if !is_reserved_port(config, port) {
            found = listen(config, port, try_listen_exclusive);
        }
    }
    Ok((port, found?))
}

/// Whether the node itself uses this port for something else.
fn is_reserved_port(config: &Config, port: u16) -> bool {
    const SHARDS_MAX: u16 = 1024;
    let first = config.cluster.first_shard_port;
    [config.port, config.tls.port, config.cluster.sentinel_port, config.cluster.primary_port]
        .contains(&port)
        || config.cluster.has_control_plane()
            && driver::bus_port_of(config).is_ok_and(|of| of == port)
        || first > 0 && (first..first.saturating_add(SHARDS_MAX)).contains(&port)
}

/// Listens on all addresses of `admin-bind` that this machine has.
fn listen(
    config: &Config,
    port: u16,
    listen_at: fn(SocketAddr, SocketOptions) -> io::Result<Socket>,
) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners: Vec<(SocketAddr, TcpListener)> = Vec::new();
    for entry in &config.admin_bind {
        let (name, is_optional) =
            entry.strip_prefix('-').map_or((entry.as_str(), false), |name| (name, true));
        let address = match resolve(name, port) {
            Ok(address) => address,
            Err(StartError::Listen { address, error }) => {
                return Err(StartError::AdminListen { address, error });
            }
            Err(other) => return Err(other),
        };
        let listener =
            listen_at(address, SocketOptions { backlog: LISTEN_BACKLOG, keepalive_s: 0 })
                .and_then(|socket| socket.set_nonblocking(true).map(|()| socket.into()));
        match listener {
            Ok(listener) => listeners.push((address, listener)),
            Err(error)
                if is_optional
                    && (is_family_unsupported(&error) || is_address_unavailable(&error)) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                return Err(StartError::AdminPortTaken(address));
            }
            Err(error) => {
                return Err(StartError::AdminListen { address: address.to_string(), error });
            }
        }
    }
    if listeners.is_empty() {
        let (address, error) = (format!("port {port}"), io::ErrorKind::AddrNotAvailable.into());
        return Err(StartError::AdminListen { address, error });
    }
    for (address, _) in &listeners {
        tracing::info!("Status page, metrics and health: http://{address}/");
    }
    Ok(listeners.into_iter().map(|(_, listener)| listener).collect())
}

/// Samples the history, whether or not a client is watching.
async fn sample_history(collector: Arc<Mutex<StatsCollector>>) {
    let mut ticks = tokio::time::interval(admin::SAMPLE_INTERVAL);
    // After a delay the next sample must not come early, or it would cover no time.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut collector = collector.lock().await;
        collector.collect().await;
        if let Some(view) = &mut collector.view {
            view.record_sample();
        }
    }
}

/// Accepts connections forever.
async fn accept(
    listener: TcpListener,
    collector: Arc<Mutex<StatsCollector>>,
    permits: Arc<Semaphore>,
) {
    let is_loopback = listener.local_addr().is_ok_and(|at| at.ip().to_canonical().is_loopback());
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!("The admin port cannot be served: {error}"),
    };
    loop {
        let accepted = listener.accept().await.and_then(|(stream, remote)| {
            Ok((PeerAddr::Tcp { remote, local: stream.local_addr()? }, stream))
        });
        let (peer, stream) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "accepting on the admin port");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // Without a permit the connection is closed.
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let collector = Arc::clone(&collector);
        tokio::spawn(async move {
            let service =
                service_fn(|request| handle_request(request, &peer, is_loopback, &collector));
            let connection = http1::Builder::new()
                .keep_alive(false)
                .max_headers(HEADERS_MAX)
                .max_buf_size(HEADER_BYTES_MAX)
                // The whole connection has a timeout.
                .header_read_timeout(None)
                .serve_connection(TokioIo::new(stream), service);
            // A client that disconnected or timed out needs no report.
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
            drop(permit);
        });
    }
}

async fn handle_request(
    request: Request<Incoming>,
    peer: &PeerAddr,
    is_loopback: bool,
    collector: &Mutex<StatsCollector>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (path, headers) = (request.uri().path(), request.headers());
    let host = headers.get(header::HOST).filter(|_| is_loopback);
    let is_foreign =
        host.is_some_and(|host| admin::is_foreign_host(&String::from_utf8_lossy(host.as_bytes())));
    let page = if !matches!(*request.method(), Method::GET | Method::HEAD) {
        AdminResponse::method_not_allowed()
    } else if let Some(refusal) = admin::refuse_foreign_host(path).filter(|_| is_foreign) {
        refusal
    } else if admin::needs_core_metrics(path) {
        let mut collector = collector.lock().await;
        let authorization = headers.get(header::AUTHORIZATION).map(header::HeaderValue::as_bytes);
        let source = collector.source.get();
        let access = match source {
            None => AdminAccess::Starting,
            // A foreign web page must not use up the failed logins of this host either.
            Some(_) if is_foreign => AdminAccess::NoLogin,
            Some(StatsSource { shared, clock, .. }) => {
                AdminAccess::of_request(shared, peer, authorization, clock.now())
            }
        };
        // The cores track hot keys only for a while after a page has asked for them.
        if let (Some(us), Some(source)) = (admin::key_tracking_us(path, access), source) {
            let until_us = source.clock.now().mono_us + us;
            source.shared.hot_keys_until_us.store(until_us, Ordering::Relaxed);
        }
        collector.collect().await;
        if let Some(view) = &mut collector.view {
            view.poll_count += 1;
        }
        admin::respond(path, collector.view(), access)
    } else {
        admin::respond(path, None, AdminAccess::NoLogin)
    };
    let mut response = Response::builder()
        .status(page.status)
        .header(header::CONTENT_TYPE, page.content_type)
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CONTENT_SECURITY_POLICY, admin::CONTENT_SECURITY_POLICY);
    if page.status == 405 {
        response = response.header(header::ALLOW, "GET, HEAD");
    } else if page.status == 401 {
        let challenge = r#"Basic realm="EagleDB", charset="UTF-8""#;
        response = response.header(header::WWW_AUTHENTICATE, challenge);
    }
    Ok(response.body(Full::new(page.body)).expect("a status and headers that are well formed"))
}

/// Requests stats from the cores, and keeps their last reports.
struct StatsCollector {
    requested_round: Arc<AtomicU64>,
    source: Arc<OnceLock<StatsSource>>,
    reports: UnboundedReceiver<StatsReport>,
    round: u64,
    /// When stats were last requested.
    requested_at: Option<Instant>,
    /// For each core, since when its report has been outstanding.
    outstanding_since: Vec<Option<Instant>>,
    view: Option<AdminView>,
}

impl StatsCollector {
    fn new(
        requested_round: Arc<AtomicU64>,
        source: Arc<OnceLock<StatsSource>>,
        reports: UnboundedReceiver<StatsReport>,
    ) -> Self {
        Self {
            requested_round,
            source,
            reports,
            round: 0,
            requested_at: None,
            outstanding_since: Vec::new(),
            view: None,
        }
    }

    /// The collected stats. `None` until the node is attached.
    fn view(&self) -> Option<&AdminView> {
        self.view.as_ref()
    }

    /// Requests stats from all cores, unless that was just done, and waits for those that respond
    /// in time.
    async fn collect(&mut self) {
        let source = Arc::clone(&self.source);
        let Some(source) = source.get() else { return };
        let started = Instant::now();
        if self.requested_at.is_none_or(|at| started.duration_since(at) >= STATS_AGE_MAX) {
            self.requested_at = Some(started);
            // A late report for the previous round ends its core's silence.
            while let Ok(report) = self.reports.try_recv() {
                self.store_report(source, report);
            }
            self.round += 1;
            self.requested_round.store(self.round, Ordering::Release);
            source.waker.wake_all();
            self.outstanding_since.resize(usize::from(source.cores), None);
            for since in &mut self.outstanding_since {
                since.get_or_insert(started);
            }
            self.wait_for_reports(source).await;
        }
        let view =
            self.view.get_or_insert_with(|| AdminView::new(source.shared.clone(), source.cores));
        view.now = source.clock.now();
        // The first of the pair is the configuration's version.
        view.config = source.shared.config().1;
        view.is_draining = source.shutdown.draining.load(Ordering::Acquire);
        view.stuck_core_wakeups = source.shutdown.stuck_core_wakeups.load(Ordering::Relaxed);
        view.poll_duration = started.elapsed();
        for (core, since) in view.cores.iter_mut().zip(&self.outstanding_since) {
            core.unresponsive_for = since.map_or(Duration::ZERO, |since| since.elapsed());
        }
    }

    /// Receives reports until each core has responded or timed out.
    async fn wait_for_reports(&mut self, source: &StatsSource) {
        loop {
            while let Ok(report) = self.reports.try_recv() {
                self.store_report(source, report);
            }
            let time_left = |since: &Instant| REPORT_TIMEOUT.checked_sub(since.elapsed());
            let Some(left) = self.outstanding_since.iter().flatten().filter_map(time_left).max()
            else {
                return;
            };
            if let Ok(Some(report)) = tokio::time::timeout(left, self.reports.recv()).await {
                self.store_report(source, report);
            }
        }
    }

    fn store_report(&mut self, source: &StatsSource, report: StatsReport) {
        let view =
            self.view.get_or_insert_with(|| AdminView::new(source.shared.clone(), source.cores));
        if report.round == self.round {
            self.outstanding_since[report.core.index()] = None;
        }
        view.cores[report.core.index()] = CoreView {
            metrics: Some(*report.stats),
            sampled_at_us: report.taken_us,
            unresponsive_for: Duration::ZERO,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::AtomicBool, thread};

    use super::*;
    use crate::core::CoreConfig;
    use crate::{core::Core, origin::TurnTime};

    /// A stats source for a node with this many cores.
    fn source_of(shared: &Arc<SharedState>, cores: u16) -> StatsSource {
        let (shared, shutdown) = (Arc::clone(shared), Arc::default());
        let waker = crate::os::ring_mesh::mesh::<()>(cores).expect("eventfds")[0].waker();
        StatsSource { shared, shutdown, clock: NodeClock::start(), cores, waker }
    }

    #[test]
    fn a_late_report_resets_the_silence() {
        // The only core responds after the admin thread has stopped waiting, and ignores the next
        // request. Its silence counts from that request, not from the first.
        let (report_sender, reports) = unbounded_channel();
        let (requested_round, source) = (Arc::new(AtomicU64::new(0)), Arc::new(OnceLock::new()));
        let shared = Arc::new(SharedState::new(Config::default(), 1, 0, 0));
        let node = source_of(&shared, 1);
        source.set(node).expect("set once");
        let mut collector = StatsCollector::new(Arc::clone(&requested_round), source, reports);
        let mut reporter = StatsReporter { requested_round, reported_round: 0, report_sender };
        let core = Core::new(&CoreConfig::small(0, 1), shared).expect("memory for a shard");
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        runtime.block_on(async {
            collector.collect().await;
            reporter.report_if_requested(&core, TurnTime::default());
            let started = Instant::now();
            collector.collect().await;
            let silent = collector.view().map(|view| view.cores[0].unresponsive_for);
            assert!(
                silent >= Some(REPORT_TIMEOUT) && silent <= Some(started.elapsed()),
                "{silent:?}"
            );
        });
    }

    #[test]
    fn a_request_waits_only_once_for_a_silent_core() {
        // The second of two cores is silent at first. The first one's stats are still served, along
        // with how long the second has been silent. That resets once it responds.
        let (report_sender, reports) = unbounded_channel();
        let (requested_round, source) = (Arc::new(AtomicU64::new(0)), Arc::new(OnceLock::new()));
        let shared = Arc::new(SharedState::new(Config::default(), 1, 0, 0));
        source.set(source_of(&shared, 2)).expect("set once");
        let mut collector = StatsCollector::new(Arc::clone(&requested_round), source, reports);
        let (second_responds, stop) = (AtomicBool::new(false), AtomicBool::new(false));
        let run_core = |index: u16| {
            let mut reporter = StatsReporter {
                requested_round: Arc::clone(&requested_round),
                reported_round: 0,
                report_sender: report_sender.clone(),
            };
            let core = Core::new(&CoreConfig::small(index, 2), Arc::clone(&shared));
            let core = core.expect("memory for a shard");
            while !stop.load(Ordering::Relaxed) {
                if index == 0 || second_responds.load(Ordering::Relaxed) {
                    reporter.report_if_requested(&core, TurnTime::default());
                }
                thread::sleep(Duration::from_millis(1));
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| run_core(0));
            scope.spawn(|| run_core(1));
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()
                .expect("a runtime");
            runtime.block_on(async {
                let has = |collector: &StatsCollector, core: usize| {
                    collector.view().is_some_and(|view| view.cores[core].metrics.is_some())
                };
                while !has(&collector, 0) {
                    collector.collect().await;
                }
                assert!(!has(&collector, 1));
                assert!(
                    collector
                        .view()
                        .is_some_and(|view| view.cores[1].unresponsive_for >= REPORT_TIMEOUT)
                );
                second_responds.store(true, Ordering::Relaxed);
                while !collector.view().is_some_and(|view| view.cores[1].unresponsive_for.is_zero())
                {
                    collector.collect().await;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                assert!(has(&collector, 1));
            });
            stop.store(true, Ordering::Relaxed);
        });
    }
}
