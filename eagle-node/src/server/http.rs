//! The admin port: a thread that serves HTTP, with the pages that [`crate::admin`] renders from the
//! cores' stats.
//!
//! ```text
//!   client ─▶ GET /metrics ─▶ admin thread ── requests round 7 ──▶ each core checks on its tick
//!                                ▲   └─ waits, with a timeout             │   (ten times a second)
//!                                └───────── stats, round 7 ◀──────────────┘
//! ```
//!
//! A core is never woken or interrupted: it sends its stats on its regular tick, and only if they
//! were requested since the last one. The thread also requests them every two seconds, for the
//! history. It is not pinned, has a nice value, and runs hyper. Each connection carries one
//! request, limited to [`CONNECTION_MAX`] in total and [`HEADER_BYTES_MAX`] of headers. Connections
//! beyond [`CONNECTIONS_MAX`] are closed at once, so a slow client only ties up its own connection.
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
    thread::{self, JoinHandle},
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
    admin::{self, Answer, CoreView, View},
    cluster::driver,
    config::Config,
    os::{
        clock::Clock,
        listener::{
            SocketOptions, is_no_such_family, is_not_ours, listen_alone, listen_now, resolve,
        },
        start_error::StartError,
    },
    runtime::{
        handles::Handles,
        stats_request::{Inquiry, Report},
    },
    shared::{Shared, shutdown::Ending},
};

/// How long the cores get to report their stats: a few ticks.
const ANSWER_MAX: Duration = Duration::from_millis(500);
/// The age up to which stats are reused: about one tick.
const FRESH: Duration = Duration::from_millis(100);
/// The total time limit of a connection.
const CONNECTION_MAX: Duration = Duration::from_secs(10);
/// Maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 32;
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// Maximum number of headers in a request.
const HEADERS_MAX: usize = 64;
/// The listen backlog.
const BACKLOG: u32 = 64;
/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
/// The thread's nice value, so that the cores run first.
const NICE: i32 = 10;

/// The handle of the admin thread.
#[derive(Debug)]
pub(crate) struct Admin {
    asked: Arc<AtomicU64>,
    answers: UnboundedSender<Report>,
    source: Arc<OnceLock<Source>>,
    /// Dropping this stops the thread.
    end: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The node state from which stats are read.
#[derive(Debug)]
pub(crate) struct Source {
    shared: Arc<Shared>,
    ending: Arc<Ending>,
    clock: Clock,
    cores: u16,
}

impl Source {
    pub(crate) fn new(handles: &Handles) -> Self {
        let (shared, ending) = (handles.shared.clone(), handles.ending.clone());
        Self { shared, ending, clock: handles.clock, cores: handles.cores }
    }
}

impl Admin {
    /// Listens on the admin port, if one is configured, and starts serving. At first it reports
    /// that the node is starting.
    ///
    /// # Errors
    /// The port cannot be bound.
    pub(crate) fn start(config: &mut Config) -> Result<Option<Self>, StartError> {
        if config.admin_port == 0 {
            return Ok(None);
        }
        let (port, listeners) = listen_somewhere(config)?;
        if port != config.admin_port {
            tracing::warn!(
                "Port {} is taken, so metrics and health of this server are on port {port}. Set \
                 admin-port to choose it",
                config.admin_port
            );
            config.decide("admin-port", port);
        }
        let system = |error| StartError::System { what: "start the admin port's thread", error };
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
        let (answers, reports) = unbounded_channel();
        let (end, ended) = oneshot::channel();
        let (asked, source) = (Arc::default(), Arc::new(OnceLock::new()));
        let collector = Collector::new(Arc::clone(&asked), Arc::clone(&source), reports);
        let serve = move || {
            // SAFETY: only integers are passed. The ID 0 means the calling thread.
            unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) };
            let collector = Arc::new(Mutex::new(collector));
            let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
            runtime.spawn(remember(Arc::clone(&collector)));
            for listener in listeners {
                runtime.spawn(accept(listener, Arc::clone(&collector), Arc::clone(&places)));
            }
            // An error means that the sender was dropped, which also stops the thread.
            let _ = runtime.block_on(ended);
        };
        let thread =
            thread::Builder::new().name("admin".to_owned()).spawn(serve).map_err(system)?;
        Ok(Some(Self { asked, answers, source, end: Some(end), thread: Some(thread) }))
    }

    /// Attaches the started node, whose state is served from now on.
    pub(crate) fn know(&self, source: Source) {
        assert!(self.source.set(source).is_ok(), "a node is attached only once");
    }

    /// Creates a core's end.
    pub(crate) fn inquiry(&self) -> Inquiry {
        Inquiry { asked: Arc::clone(&self.asked), answered: 0, answers: self.answers.clone() }
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            // It only panics on a bug, and has then already reported it.
            let _ = thread.join();
        }
    }
}

/// Listens on the admin port or, if the default port is taken, on the next free one. Returns the
/// port.
fn listen_somewhere(config: &Config) -> Result<(u16, Vec<TcpListener>), StartError> {
    let (mut port, may_move) = (config.admin_port, !config.admin_port_is_chosen);
    let mut found = if may_move && is_other_port(config, port) {
        Err(StartError::AdminPortTaken((Ipv4Addr::LOCALHOST, port).into()))
    } else {
        listen(config, port, listen_alone)
    };
    while may_move && port < u16::MAX && matches!(found, Err(StartError::AdminPortTaken(_))) {
        port += 1;
        if !is_other_port(config, port) {
            found = listen(config, port, listen_now);
        }
    }
    Ok((port, found?))
}

/// Whether the node itself uses this port for something else.
fn is_other_port(config: &Config, port: u16) -> bool {
    const SHARDS_MAX: u16 = 1024;
    let first = config.cluster.shard_ports;
    [config.port, config.tls.port].contains(&port)
        || config.cluster.is_enabled && driver::port_of(config).is_ok_and(|of| of == port)
        || first > 0 && (first..first.saturating_add(SHARDS_MAX)).contains(&port)
}

/// Listens on all addresses of `admin-bind` that this machine has.
fn listen(
    config: &Config,
    port: u16,
    listen_at: fn(SocketAddr, SocketOptions) -> io::Result<Socket>,
) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners: Vec<(SocketAddr, TcpListener)> = Vec::new();
    for word in &config.admin_bind {
        let (name, is_optional) =
            word.strip_prefix('-').map_or((word.as_str(), false), |name| (name, true));
        let address = match resolve(name, port) {
            Ok(address) => address,
            Err(StartError::Listen { address, error }) => {
                return Err(StartError::AdminListen { address, error });
            }
            Err(other) => return Err(other),
        };
        let listener = listen_at(address, SocketOptions { backlog: BACKLOG, keepalive_s: 0 })
            .and_then(|socket| socket.set_nonblocking(true).map(|()| socket.into()));
        match listener {
            Ok(listener) => listeners.push((address, listener)),
            Err(error) if is_optional && (is_no_such_family(&error) || is_not_ours(&error)) => {}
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
        if !address.ip().is_loopback() {
            tracing::warn!(
                "http://{address}/ has no password: everybody who reaches it can read the metrics. \
                 Limit admin-bind or the network"
            );
        }
    }
    Ok(listeners.into_iter().map(|(_, listener)| listener).collect())
}

/// Samples the history, whether or not a client is watching.
async fn remember(collector: Arc<Mutex<Collector>>) {
    let mut ticks = tokio::time::interval(admin::EVERY);
    // After a delay the next sample must not come early, or it would cover no time.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut collector = collector.lock().await;
        collector.collect().await;
        if let Some(view) = &mut collector.view {
            view.remember();
        }
    }
}

/// Accepts connections forever.
async fn accept(listener: TcpListener, collector: Arc<Mutex<Collector>>, places: Arc<Semaphore>) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!("The admin port cannot be served: {error}"),
    };
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "accepting on the admin port");
                tokio::time::sleep(ACCEPT_AGAIN).await;
                continue;
            }
        };
        // Without a permit the connection is closed.
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else { continue };
        let collector = Arc::clone(&collector);
        tokio::spawn(async move {
            let service = service_fn(|request| answer(request, &collector));
            let connection = http1::Builder::new()
                .keep_alive(false)
                .max_headers(HEADERS_MAX)
                .max_buf_size(HEADER_BYTES_MAX)
                // The whole connection has a timeout.
                .header_read_timeout(None)
                .serve_connection(TokioIo::new(stream), service);
            // A client that disconnected or timed out needs no report.
            let _ = tokio::time::timeout(CONNECTION_MAX, connection).await;
            drop(place);
        });
    }
}

async fn answer(
    request: Request<Incoming>,
    collector: &Mutex<Collector>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path();
    let answer = if !matches!(*request.method(), Method::GET | Method::HEAD) {
        Answer::not_allowed()
    } else if admin::is_about_the_node(path) {
        let mut collector = collector.lock().await;
        if let (Some(us), Some(source)) = (admin::keys_wanted_us(path), collector.source.get()) {
            let until_us = source.clock.now().mono_us + us;
            source.shared.keys_shown_until_us.store(until_us, Ordering::Relaxed);
        }
        collector.collect().await;
        if let Some(view) = &mut collector.view {
            view.collected += 1;
        }
        admin::respond(path, collector.view())
    } else {
        admin::respond(path, None)
    };
    let mut response = Response::builder()
        .status(answer.status)
        .header(header::CONTENT_TYPE, answer.content_type)
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CONTENT_SECURITY_POLICY, admin::CONTENT_SECURITY_POLICY);
    if answer.status == 405 {
        response = response.header(header::ALLOW, "GET, HEAD");
    }
    Ok(response.body(Full::new(answer.body)).expect("a status and headers that are well formed"))
}

/// Requests stats from the cores, and keeps their last reports.
struct Collector {
    asked: Arc<AtomicU64>,
    source: Arc<OnceLock<Source>>,
    reports: UnboundedReceiver<Report>,
    round: u64,
    /// When stats were last requested.
    asked_at: Option<Instant>,
    /// For each core, since when its report has been outstanding.
    owing: Vec<Option<Instant>>,
    view: Option<View>,
}

impl Collector {
    fn new(
        asked: Arc<AtomicU64>,
        source: Arc<OnceLock<Source>>,
        reports: UnboundedReceiver<Report>,
    ) -> Self {
        Self { asked, source, reports, round: 0, asked_at: None, owing: Vec::new(), view: None }
    }

    /// The collected stats. `None` until the node is attached.
    fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    /// Requests stats from all cores, unless that was just done, and waits for those that respond
    /// in time.
    async fn collect(&mut self) {
        let source = Arc::clone(&self.source);
        let Some(source) = source.get() else { return };
        let begun = Instant::now();
        if self.asked_at.is_none_or(|at| begun.duration_since(at) >= FRESH) {
            self.asked_at = Some(begun);
            // A late report for the previous round ends its core's silence.
            while let Ok(report) = self.reports.try_recv() {
                self.take(source, report);
            }
            self.round += 1;
            self.asked.store(self.round, Ordering::Release);
            self.owing.resize(usize::from(source.cores), None);
            for since in &mut self.owing {
                since.get_or_insert(begun);
            }
            self.hear(source).await;
        }
        let view = self.view.get_or_insert_with(|| View::new(source.shared.clone(), source.cores));
        view.now = source.clock.now();
        view.config = source.shared.config().1;
        view.is_draining = source.ending.draining.load(Ordering::Acquire);
        view.rescues = source.ending.rescues.load(Ordering::Relaxed);
        view.collecting = begun.elapsed();
        for (core, since) in view.cores.iter_mut().zip(&self.owing) {
            core.silent = since.map_or(Duration::ZERO, |since| since.elapsed());
        }
    }

    /// Receives reports until each core has responded or timed out.
    async fn hear(&mut self, source: &Source) {
        loop {
            while let Ok(report) = self.reports.try_recv() {
                self.take(source, report);
            }
            let patience = |since: &Instant| ANSWER_MAX.checked_sub(since.elapsed());
            let Some(left) = self.owing.iter().flatten().filter_map(patience).max() else { return };
            if let Ok(Some(report)) = tokio::time::timeout(left, self.reports.recv()).await {
                self.take(source, report);
            }
        }
    }

    fn take(&mut self, source: &Source, report: Report) {
        let view = self.view.get_or_insert_with(|| View::new(source.shared.clone(), source.cores));
        if report.round == self.round {
            self.owing[report.core.index()] = None;
        }
        view.cores[report.core.index()] = CoreView {
            figures: Some(*report.figures),
            taken_us: report.taken_us,
            silent: Duration::ZERO,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;
    use crate::core::CoreConfig;
    use crate::{core::Core, origin::Now};

    /// A stats source for a node with this many cores.
    fn source_of(shared: &Arc<Shared>, cores: u16) -> Source {
        let (shared, ending) = (Arc::clone(shared), Arc::default());
        Source { shared, ending, clock: Clock::start(), cores }
    }

    #[test]
    fn a_late_answer_ends_the_silence() {
        // The only core responds after the admin thread has stopped waiting, and ignores the next
        // request. Its silence counts from that request, not from the first.
        let (answers, reports) = unbounded_channel();
        let (asked, source) = (Arc::new(AtomicU64::new(0)), Arc::new(OnceLock::new()));
        let shared = Arc::new(Shared::new(Config::default(), 1, 0, 0));
        let node = source_of(&shared, 1);
        source.set(node).expect("set once");
        let mut collector = Collector::new(Arc::clone(&asked), source, reports);
        let mut inquiry = Inquiry { asked, answered: 0, answers };
        let core = Core::new(&CoreConfig::small(0, 1), shared).expect("memory for a shard");
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        runtime.block_on(async {
            collector.collect().await;
            inquiry.answer(&core, Now::default());
            let begun = Instant::now();
            collector.collect().await;
            let silent = collector.view().map(|view| view.cores[0].silent);
            assert!(silent >= Some(ANSWER_MAX) && silent <= Some(begun.elapsed()), "{silent:?}");
        });
    }

    #[test]
    fn who_asks_waits_once_for_a_core_that_is_silent() {
        // The second of two cores is silent at first. The first one's stats are still served, along
        // with how long the second has been silent. That resets once it responds.
        let (answers, reports) = unbounded_channel();
        let (asked, source) = (Arc::new(AtomicU64::new(0)), Arc::new(OnceLock::new()));
        let shared = Arc::new(Shared::new(Config::default(), 1, 0, 0));
        source.set(source_of(&shared, 2)).expect("set once");
        let mut collector = Collector::new(Arc::clone(&asked), source, reports);
        let (second_speaks, stop) = (AtomicBool::new(false), AtomicBool::new(false));
        let speak = |index: u16| {
            let mut inquiry =
                Inquiry { asked: Arc::clone(&asked), answered: 0, answers: answers.clone() };
            let core = Core::new(&CoreConfig::small(index, 2), Arc::clone(&shared));
            let core = core.expect("memory for a shard");
            while !stop.load(Ordering::Relaxed) {
                if index == 0 || second_speaks.load(Ordering::Relaxed) {
                    inquiry.answer(&core, Now::default());
                }
                thread::sleep(Duration::from_millis(1));
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| speak(0));
            scope.spawn(|| speak(1));
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()
                .expect("a runtime");
            runtime.block_on(async {
                let has = |collector: &Collector, core: usize| {
                    collector.view().is_some_and(|view| view.cores[core].figures.is_some())
                };
                while !has(&collector, 0) {
                    collector.collect().await;
                }
                assert!(!has(&collector, 1));
                assert!(collector.view().is_some_and(|view| view.cores[1].silent >= ANSWER_MAX));
                second_speaks.store(true, Ordering::Relaxed);
                while !collector.view().is_some_and(|view| view.cores[1].silent.is_zero()) {
                    collector.collect().await;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                assert!(has(&collector, 1));
            });
            stop.store(true, Ordering::Relaxed);
        });
    }
}
