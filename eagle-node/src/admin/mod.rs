//! HTTP endpoints of the admin port: metrics, health checks and the status page, built from the
//! metrics that all cores report.
//!
//! ```text
//!  GET /          the status page, which polls /health once a second         page/
//!  GET /metrics   for Prometheus, in its text format                         redis_metrics, eagle_metrics
//!  GET /health    full status as JSON; 200 even while not serving            health
//!  GET /history   the last ten minutes as JSON                               history
//!  GET /keys      key prefixes, hot and large keys, slowest commands         keys
//!  GET /ready     200 if reads and writes are served, else 503               state
//!  GET /serving   200 if at least reads are served, else 503                 state
//!  GET /primary   the same, but only on a primary                            state
//!  GET /started   200 once data is loaded and cores respond, even if the cluster is down
//!  GET /live      200 unless a core has been unresponsive for a minute       state
//! ```
//!
//! The probes follow from one table of failures and risks (`conditions`).
//! Names of keys and clients need a login (`access`), and the rest is public.
//!
//! This module does no I/O: it maps a path and an [`AdminView`] to an [`AdminResponse`]. Sockets,
//! threads and polling the cores are in `server::http`. Every number is shown by `INFO` or is one
//! of its inputs ([`crate::core::metrics::stats::StatsSnapshot`]); nothing is counted here.
//! `/healthz`, `/readyz` and `/livez` are aliases with the names that Kubernetes' components use.

mod access;
mod advice;
mod backups;
mod cluster;
mod conditions;
mod eagle_metrics;
mod exposition;
mod health;
mod history;
mod keys;
mod redis_metrics;
mod replicas;
mod state;
mod traffic;
mod view;

use bytes::Bytes;

use crate::origin::TurnTime;

pub(crate) use access::AdminAccess;
pub use advice::ShardCountAdvisor;
pub use conditions::{CONDITIONS, Condition, ConditionHistory};
pub use history::{MetricsHistory, SAMPLE_INTERVAL};
pub use view::{AdminView, CoreView};

/// Restricts the browser to loading the status page and its data.
pub const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; \
                                           script-src 'unsafe-inline'; connect-src 'self'; img-src \
                                           data:; base-uri 'none'; form-action 'none'; \
                                           frame-ancestors 'none'";

/// The status page, concatenated from its source files.
const PAGE: &str = concat!(
    include_str!("page/head.html"),
    "<style>\n",
    include_str!("page/page.css"),
    "</style>\n</head>\n",
    include_str!("page/body.html"),
    "<script>\n\"use strict\";\n",
    include_str!("page/units.js"),
    include_str!("page/words.js"),
    include_str!("page/chart.js"),
    include_str!("page/login.js"),
    include_str!("page/page.js"),
    "</script>\n</body>\n</html>\n",
);
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// The response to an HTTP request.
#[derive(Debug)]
pub struct AdminResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The media type of the body.
    pub content_type: &'static str,
    /// The body.
    pub body: Bytes,
}

impl AdminResponse {
    fn new(status: u16, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { status, content_type, body: body.into() }
    }

    /// The response to any method other than GET and HEAD.
    #[must_use]
    pub fn method_not_allowed() -> Self {
        Self::new(405, TEXT, "Only GET and HEAD are answered here.\n")
    }
}

/// Whether the `Host` of a request to a loopback listener is a domain. A web page could have made
/// its own domain resolve to this host (DNS rebinding).
pub(crate) fn is_foreign_host(host: &str) -> bool {
    let name = host.split(':').next().unwrap_or_default().to_ascii_lowercase();
    name.contains('.')
        && name.trim_end_matches('.').rsplit('.').next() != Some("localhost")
        && name.parse::<std::net::Ipv4Addr>().is_err()
}

/// The refusal of such a request, if its path is one that shows key names.
pub(crate) fn refuse_foreign_host(path: &str) -> Option<AdminResponse> {
    matches!(route(path), Some(AdminRoute::Keys | AdminRoute::Health)).then(|| {
        AdminResponse::new(403, TEXT, "Ask for this path at localhost or at an IP address.\n")
    })
}

/// How long the cores must collect key statistics for this request, in microseconds, if at all.
pub(crate) fn key_tracking_us(path: &str, access: AdminAccess) -> Option<u64> {
    (route(path) == Some(AdminRoute::Keys) && access.shows_keys()).then_some(keys::TRACKING_US)
}

/// Whether the response depends on the node's state, so that the caller must poll the cores first.
pub(crate) fn needs_core_metrics(path: &str) -> bool {
    route(path).is_some_and(|route| route != AdminRoute::Page)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AdminRoute {
    Page,
    Metrics,
    Health,
    History,
    Keys,
    Ready,
    Serving,
    Primary,
    Started,
    Live,
}

const ROUTES: &[(&str, AdminRoute)] = &[
    ("/", AdminRoute::Page),
    ("/metrics", AdminRoute::Metrics),
    ("/health", AdminRoute::Health),
    ("/healthz", AdminRoute::Health),
    ("/history", AdminRoute::History),
    ("/keys", AdminRoute::Keys),
    ("/ready", AdminRoute::Ready),
    ("/readyz", AdminRoute::Ready),
    ("/serving", AdminRoute::Serving),
    ("/primary", AdminRoute::Primary),
    ("/started", AdminRoute::Started),
    ("/live", AdminRoute::Live),
    ("/livez", AdminRoute::Live),
];

/// All paths that the admin port serves.
pub fn paths() -> impl Iterator<Item = &'static str> {
    ROUTES.iter().map(|(path, _)| *path)
}

fn route(path: &str) -> Option<AdminRoute> {
    ROUTES.iter().find(|(known, _)| *known == path).map(|(_, route)| *route)
}

/// Handles a GET of `path`. `view` is `None` early in startup.
pub(crate) fn respond(path: &str, view: Option<&AdminView>, access: AdminAccess) -> AdminResponse {
    let Some(endpoint) = route(path) else {
        let all = paths().collect::<Vec<_>>().join(", ");
        return AdminResponse::new(404, TEXT, format!("Here are {all}.\n"));
    };
    match endpoint {
        AdminRoute::Page => AdminResponse::new(200, "text/html; charset=utf-8", PAGE),
        AdminRoute::Metrics => metrics(view, access),
        AdminRoute::Health => {
            AdminResponse::new(200, JSON, pretty_json(&health::health(view, access)))
        }
        AdminRoute::History => {
            let history = view.map_or_else(
                || MetricsHistory::default().json(TurnTime::default()),
                |view| view.history.json(view.now),
            );
            AdminResponse::new(200, JSON, format!("{history}\n"))
        }
        AdminRoute::Keys => match access.refusal() {
            Some((status, reason)) => AdminResponse::new(status, TEXT, format!("{reason}\n")),
            None => AdminResponse::new(200, JSON, pretty_json(&keys::keys(view))),
        },
        AdminRoute::Ready | AdminRoute::Serving | AdminRoute::Started => {
            let (state, reasons) = state::state(view, access);
            let body = serde_json::json!({ "state": state.name(), "reasons": reasons });
            let is_ok = state == state::ReadinessState::Ready
                || endpoint != AdminRoute::Ready && state.is_serving()
                || endpoint == AdminRoute::Started
                    && view.is_some_and(state::is_waiting_for_cluster);
            AdminResponse::new(if is_ok { 200 } else { 503 }, JSON, pretty_json(&body))
        }
        AdminRoute::Primary => {
            let reasons = state::reasons_against_primary(view, access);
            let body = serde_json::json!({ "primary": reasons.is_empty(), "reasons": reasons });
            AdminResponse::new(if reasons.is_empty() { 200 } else { 503 }, JSON, pretty_json(&body))
        }
        AdminRoute::Live => {
            let unresponsive = view.map(state::hung_cores).unwrap_or_default();
            let is_live = unresponsive.is_empty();
            let body = serde_json::json!({ "live": is_live, "silent_cores": unresponsive });
            AdminResponse::new(if is_live { 200 } else { 503 }, JSON, pretty_json(&body))
        }
    }
}

fn pretty_json(value: &serde_json::Value) -> String {
    format!("{value:#}\n")
}

fn metrics(view: Option<&AdminView>, access: AdminAccess) -> AdminResponse {
    let Some((view, total)) = view.and_then(|view| Some((view, view.total_metrics(access)?)))
    else {
        return AdminResponse::new(503, TEXT, "The server is starting, and has no metrics yet.\n");
    };
    let mut exposition = exposition::MetricsWriter::default();
    eagle_metrics::write(view, &total, &mut exposition);
    cluster::write(view, &mut exposition);
    backups::write(view, &mut exposition);
    let help = "When the first TLS certificate of a kind expires; 0 if none is in use.";
    let mut expiries = exposition.gauges("eagle_tls_expiry_timestamp_seconds", help);
    for (kind, unix_s) in view.shared.status.certificate_expiries() {
        expiries.add(&[("certificate", kind)], unix_s as f64);
    }
    replicas::write(view, &mut exposition);
    traffic::write(&total.traffic, &mut exposition);
    redis_metrics::write(view, total, &mut exposition);
    AdminResponse::new(200, exposition::CONTENT_TYPE, exposition.into_text())
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use eagle_shard::shard::Shard;

    use super::*;
    use crate::{
        config::Config,
        core::{CoreConfig, metrics::stats::ClusterAvailability},
        origin::CoreId,
        shared::{SharedState, heartbeat::CoreHeartbeats},
    };

    /// A view of a node with `cores` empty cores, all of which have reported their metrics.
    pub(super) fn test_view(cores: u16) -> AdminView {
        let shared = Arc::new(SharedState::new(Config::default(), 1, 1_700_000_000_000, 1));
        let mut view = AdminView::new(Arc::clone(&shared), cores);
        for (index, core) in (0..cores).zip(&mut view.cores) {
            let config = CoreConfig::small(index, cores);
            let shard = Shard::new(config.shard.clone()).expect("memory for a shard");
            core.metrics = Some(
                crate::core::Core::with_shard(&config, Arc::clone(&shared), shard)
                    .stats_snapshot(view.now),
            );
        }
        view
    }

    /// The response to a request that may see everything.
    pub(super) fn respond(path: &str, view: Option<&AdminView>) -> AdminResponse {
        super::respond(path, view, AdminAccess::FULL)
    }

    fn status(path: &str, view: &AdminView) -> u16 {
        respond(path, Some(view)).status
    }

    #[test]
    fn a_node_that_starts_is_alive_and_not_ready() {
        // Covers the time before the cores exist and before one has responded, and unknown paths.
        assert_eq!(
            ["/live", "/health", "/history", "/keys", "/"].map(|path| respond(path, None).status),
            [200; 5]
        );
        assert_eq!(["/ready", "/metrics"].map(|path| respond(path, None).status), [503; 2]);
        let mut view = test_view(2);
        assert_eq!(
            ["/livez", "/healthz", "/readyz", "/metrics", "/history"]
                .map(|path| status(path, &view)),
            [200; 5]
        );
        view.cores[1].metrics = None;
        assert_eq!(
            ["/ready", "/metrics", "/health"].map(|path| status(path, &view)),
            [503, 503, 200]
        );
        assert_eq!(
            ["/metrics/", "/healthzz", "", "/page.html"].map(|path| status(path, &view)),
            [404; 4]
        );
        let mut loading = test_view(1);
        let mut shared = SharedState::new(Config::default(), 1, 1_700_000_000_000, 1);
        shared.loading = crate::shared::loading::LoadingProgress::begin(&[true], 1_700_000_000_000);
        loading.shared = Arc::new(shared);
        let paths = ["/live", "/ready", "/serving", "/metrics"];
        assert_eq!(paths.map(|path| status(path, &loading)), [200, 503, 503, 200]);
        let body = respond("/readyz", Some(&loading)).body;
        assert!(String::from_utf8_lossy(&body).contains("\"state\": \"loading\""), "{body:?}");
    }

    #[test]
    fn readiness_check_reports_its_reasons() {
        // The body gives the reason for refused writes and for shutdown. An unresponsive core does
        // not affect readiness, but fails the liveness check after a minute.
        let reasons = |view: &AdminView| {
            let response = respond("/ready", Some(view));
            let body: serde_json::Value = serde_json::from_slice(&response.body).expect("JSON");
            (
                response.status,
                body["state"].as_str().expect("a text").to_owned(),
                body["reasons"].to_string(),
            )
        };
        let mut view = test_view(2);
        assert_eq!(reasons(&view).0, 200);
        view.cores[1].unresponsive_for = Duration::from_secs(59);
        assert_eq!((reasons(&view).0, status("/live", &view)), (200, 200));
        view.cores[1].unresponsive_for = Duration::from_secs(61);
        assert_eq!(status("/live", &view), 503);
        view.cores[1].metrics.as_mut().expect("the core has reported").lacks_storage_space = true;
        let (code, state, reason) = reasons(&view);
        assert_eq!((code, state.as_str()), (503, "refusing_writes"));
        assert!(reason.contains("shard 1") && reason.contains("space"), "{reason}");
        view.cores[0].metrics.as_mut().expect("the core has reported").has_storage_failed = true;
        let (_, _, reason) = reasons(&view);
        assert!(reason.contains("shard 0") && reason.contains("restart"), "{reason}");
        view.is_draining = true;
        assert_eq!(reasons(&view).1, "draining");
        assert_eq!(status("/live", &view), 200, "a draining node must not be killed");
    }

    #[test]
    fn a_node_that_does_not_serve_its_keys_is_alive_and_not_ready() {
        // The cause is a stuck core or a cluster that is down. If reads are still allowed,
        // `/serving` succeeds.
        let probes = |view: &AdminView| {
            ["/ready", "/serving", "/started", "/live"].map(|path| status(path, view))
        };
        let mut view = test_view(2);
        let mut shared = SharedState::new(Config::default(), 1, 1_700_000_000_000, 1);
        shared.heartbeat = CoreHeartbeats::new(2);
        shared.heartbeat.set_stuck(CoreId(1), true);
        view.shared = Arc::new(shared);
        assert_eq!(probes(&view), [503, 503, 503, 200]);
        let body = respond("/ready", Some(&view)).body;
        let body = String::from_utf8_lossy(&body);
        assert!(body.contains("not_serving") && body.contains("shard 1 is stuck"), "{body}");
        view.shared.heartbeat.set_stuck(CoreId(1), false);
        assert_eq!(probes(&view), [200; 4]);
        for (serves, expected) in [
            (ClusterAvailability::Down, [503, 503, 200, 200]),
            (ClusterAvailability::ReadOnly, [503, 200, 200, 200]),
        ] {
            view.cores[0].metrics.as_mut().expect("the core has reported").availability = serves;
            assert_eq!(probes(&view), expected, "{serves:?}");
            let body = respond("/ready", Some(&view)).body;
            assert!(String::from_utf8_lossy(&body).contains("0 of 16384 slots"), "{body:?}");
        }
    }

    #[test]
    fn memory_that_cannot_be_freed_refuses_writes() {
        // A core has no memory for writes and nothing can be evicted. Once something can, the node
        // is ready.
        use crate::shared::budget::CoreUsage;
        let view = test_view(1);
        let (before, part) =
            (CoreUsage::default(), CoreUsage { bytes: 2000, ..CoreUsage::default() });
        view.shared.budget.replace(before, part);
        assert_eq!(status("/ready", &view), 200);
        let mut view = view;
        view.config = Arc::new(Config { maxmemory: 1000, ..Config::default() });
        assert_eq!(
            status("/ready", &view),
            200,
            "the excess may be dead records, which do not block writes"
        );
        view.cores[0].metrics.as_mut().expect("the core has reported").lacks_memory = true;
        let response = respond("/ready", Some(&view));
        assert!(
            response.status == 503 && String::from_utf8_lossy(&response.body).contains("maxmemory")
        );
        assert_eq!(
            status("/serving", &view),
            200,
            "clients must be able to connect to delete keys"
        );
        view.shared.budget.replace(part, CoreUsage { can_free: true, ..part });
        assert_eq!(status("/ready", &view), 200);
    }

    #[test]
    fn the_first_condition_decides_the_state_and_health_lists_all() {
        // A slow sync is no failure yet. A crash leaves the node ready, and is shown for a while.
        let seen = |view: &AdminView| {
            let health = health::health(Some(view), AdminAccess::FULL);
            let all = health["conditions"].as_array().expect("a list").iter();
            let names = Vec::from_iter(all.map(|it| it["name"].as_str().expect("a text")));
            (["/ready", "/serving"].map(|path| status(path, view)), names.join(" "))
        };
        let mut view = test_view(2);
        view.shared.status.record_crash();
        view.cores[1].metrics.as_mut().expect("it has reported").disk_wait_us = 1_000_000;
        assert_eq!(seen(&view), ([200, 200], "crashed".into()));
        view.now.mono_us += 3_600_000_000;
        view.cores[1].metrics.as_mut().expect("it has reported").disk_wait_us = 6_000_000;
        assert_eq!(seen(&view), ([503, 200], "disk_hung".into()));
        let core = view.cores[1].metrics.as_mut().expect("it has reported");
        (core.disk_wait_us, core.paused, core.stats.evicted_clients) = (0, Some(("all", 9)), 1);
        core.has_client_pause = true;
        view.record_sample();
        assert_eq!(seen(&view), ([503, 200], "paused clients_dropped".into()));
        let mut view = test_view(1);
        let mut config = Config::default();
        config.replica.primary = "primary 6379".into();
        view.config = Arc::new(config.clone());
        assert_eq!(seen(&view), ([503, 503], "replica_empty link_down".into()));
        config.replica.serves_stale = false;
        view.config = Arc::new(config);
        assert!(seen(&view).1.starts_with("replica_refuses_reads"));
    }

    #[test]
    fn the_page_needs_nothing_from_elsewhere() {
        // The page references no other host, file or font: all content is inline or fetched from
        // this node.
        for foreign in ["http://", "https://", "src=", "href=", "@import", "url("] {
            assert!(!PAGE.contains(foreign), "{foreign}");
        }
    }
}
