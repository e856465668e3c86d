//! What the admin port answers: metrics, health and the status page, made of the figures that all
//! cores gave.
//!
//! ```text
//!  GET /          the status page, which asks for /health once a second      page/
//!  GET /metrics   for Prometheus, in its text format                         redis_metrics, eagle_metrics
//!  GET /health    all of it as JSON; 200 also while nothing is served        health
//!  GET /history   the last ten minutes as JSON                               history
//!  GET /keys      the most used and the largest keys, and the slowest commands    keys
//!  GET /ready     200 if commands are served and writes taken, else 503      state
//!  GET /serving   200 if commands are served, be it only reads, else 503     state
//!  GET /started   200 once data is loaded and cores answer, in a cluster that is down, too
//!  GET /live      200 unless a core has been silent for a minute             state
//! ```
//!
//! Pure: a path and a [`View`] in, an [`Answer`] out. Sockets, threads and how cores are asked are
//! `server::http`'s. Every number is one that `INFO` shows or is made of
//! ([`crate::core::metrics::stats::Figures`]); nothing is counted here. `/healthz`, `/readyz` and
//! `/livez` are the same by the names that Kubernetes' own components use.

mod advice;
mod cluster;
mod eagle_metrics;
mod exposition;
mod health;
mod history;
mod keys;
mod redis_metrics;
mod state;
mod view;

use bytes::Bytes;

use crate::origin::Now;

pub use advice::Advice;
pub use history::{EVERY, History};
pub use view::{CoreView, View};

/// What a browser may load for the page: nothing but the page and its figures.
pub const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; \
                                           script-src 'unsafe-inline'; connect-src 'self'; img-src \
                                           data:; base-uri 'none'; form-action 'none'; \
                                           frame-ancestors 'none'";

/// The status page, put together from its files.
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
    include_str!("page/page.js"),
    "</script>\n</body>\n</html>\n",
);
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// What a GET is answered.
#[derive(Debug)]
pub struct Answer {
    /// HTTP's status.
    pub status: u16,
    /// The body's type.
    pub content_type: &'static str,
    /// The body.
    pub body: Bytes,
}

impl Answer {
    fn new(status: u16, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { status, content_type, body: body.into() }
    }

    /// To another method than GET and HEAD.
    #[must_use]
    pub fn not_allowed() -> Self {
        Self::new(405, TEXT, "Only GET and HEAD are answered here.\n")
    }
}

/// Whether the cores are to find out about keys for the answer, and how long, in microseconds.
#[must_use]
pub fn keys_wanted_us(path: &str) -> Option<u64> {
    (what(path) == Some(What::Keys)).then_some(keys::SHOWN_US)
}

/// Whether the answer says how the node is: whoever answers is to ask the cores first.
#[must_use]
pub fn is_about_the_node(path: &str) -> bool {
    !matches!(path, "/") && what(path).is_some()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum What {
    Page,
    Metrics,
    Health,
    History,
    Keys,
    Ready,
    Serving,
    Started,
    Live,
}

fn what(path: &str) -> Option<What> {
    Some(match path {
        "/" => What::Page,
        "/metrics" => What::Metrics,
        "/health" | "/healthz" => What::Health,
        "/history" => What::History,
        "/keys" => What::Keys,
        "/ready" | "/readyz" => What::Ready,
        "/serving" => What::Serving,
        "/started" => What::Started,
        "/live" | "/livez" => What::Live,
        _ => return None,
    })
}

/// Answers a GET of this path; without a view the node has only begun to start.
#[must_use]
pub fn respond(path: &str, view: Option<&View>) -> Answer {
    let Some(what) = what(path) else {
        return Answer::new(
            404,
            TEXT,
            "Here are /, /metrics, /health, /history, /keys, /ready, /serving, /started and /live.\n",
        );
    };
    match what {
        What::Page => Answer::new(200, "text/html; charset=utf-8", PAGE),
        What::Metrics => metrics(view),
        What::Health => Answer::new(200, JSON, pretty(&health::health(view))),
        What::History => {
            let history = view.map_or_else(
                || History::default().json(Now::default()),
                |view| view.history.json(view.now),
            );
            Answer::new(200, JSON, format!("{history}\n"))
        }
        What::Keys => Answer::new(200, JSON, pretty(&keys::keys(view))),
        What::Ready | What::Serving | What::Started => {
            let (state, reasons) = state::state(view);
            let body = serde_json::json!({ "state": state.name(), "reasons": reasons });
            let is_so = state == state::State::Ready
                || what != What::Ready && state == state::State::RefusingWrites
                || what == What::Started && view.is_some_and(state::is_kept_by_cluster);
            Answer::new(if is_so { 200 } else { 503 }, JSON, pretty(&body))
        }
        What::Live => {
            let silent = view.map(state::silent_cores).unwrap_or_default();
            let body = serde_json::json!({ "live": silent.is_empty(), "silent_cores": silent });
            Answer::new(if silent.is_empty() { 200 } else { 503 }, JSON, pretty(&body))
        }
    }
}

fn pretty(value: &serde_json::Value) -> String {
    format!("{value:#}\n")
}

fn metrics(view: Option<&View>) -> Answer {
    let Some((view, whole)) = view.and_then(|view| Some((view, view.whole()?))) else {
        return Answer::new(503, TEXT, "The cores do not say yet how they are: the node starts.\n");
    };
    let mut exposition = exposition::Exposition::default();
    eagle_metrics::write(view, &whole, &mut exposition);
    cluster::write(view, &mut exposition);
    redis_metrics::write(view, whole, &mut exposition);
    Answer::new(200, exposition::CONTENT_TYPE, exposition.into_text())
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
        shared::{Shared, heartbeat::Heartbeat},
    };

    /// A node of so many empty cores that have all said how they are.
    pub(super) fn trial(cores: u16) -> View {
        let shared = Arc::new(Shared::new(Config::default(), 1, 1_700_000_000_000, 1));
        let mut view = View::new(Arc::clone(&shared), cores);
        for (index, core) in (0..cores).zip(&mut view.cores) {
            let config = CoreConfig::small(index, cores);
            let shard = Shard::new(config.shard.clone()).expect("memory for a shard");
            core.figures = Some(
                crate::core::Core::with_shard(&config, Arc::clone(&shared), shard)
                    .figures(view.now),
            );
        }
        view
    }

    fn status(path: &str, view: &View) -> u16 {
        respond(path, Some(view)).status
    }

    #[test]
    fn a_node_that_starts_is_alive_and_not_ready() {
        // Before there is anything to ask, and while a core has not answered yet; what there is not
        // at all is said.
        assert_eq!(
            ["/live", "/health", "/history", "/keys", "/"].map(|path| respond(path, None).status),
            [200; 5]
        );
        assert_eq!(["/ready", "/metrics"].map(|path| respond(path, None).status), [503; 2]);
        let mut view = trial(2);
        assert_eq!(
            ["/livez", "/healthz", "/readyz", "/metrics", "/history"]
                .map(|path| status(path, &view)),
            [200; 5]
        );
        view.cores[1].figures = None;
        assert_eq!(
            ["/ready", "/metrics", "/health"].map(|path| status(path, &view)),
            [503, 503, 200]
        );
        assert_eq!(
            ["/metrics/", "/healthzz", "", "/page.html"].map(|path| status(path, &view)),
            [404; 4]
        );
        let mut loading = trial(1);
        let mut shared = Shared::new(Config::default(), 1, 1_700_000_000_000, 1);
        shared.loading = crate::shared::loading::Loading::begin(&[true], 1_700_000_000_000);
        loading.shared = Arc::new(shared);
        let paths = ["/live", "/ready", "/serving", "/metrics"];
        assert_eq!(paths.map(|path| status(path, &loading)), [200, 503, 503, 200]);
        let body = respond("/readyz", Some(&loading)).body;
        assert!(String::from_utf8_lossy(&body).contains("\"state\": \"loading\""), "{body:?}");
    }

    #[test]
    fn ready_says_why_it_is_not() {
        // What is refused, in words; and that it ends; a silent core alone is no reason, but after
        // a minute it is not alive.
        let reasons = |view: &View| {
            let answer = respond("/ready", Some(view));
            let body: serde_json::Value = serde_json::from_slice(&answer.body).expect("JSON");
            (
                answer.status,
                body["state"].as_str().expect("a text").to_owned(),
                body["reasons"].to_string(),
            )
        };
        let mut view = trial(2);
        assert_eq!(reasons(&view).0, 200);
        view.cores[1].silent = Duration::from_secs(59);
        assert_eq!((reasons(&view).0, status("/live", &view)), (200, 200));
        view.cores[1].silent = Duration::from_secs(61);
        assert_eq!(status("/live", &view), 503);
        view.cores[1].figures.as_mut().expect("it has").lacks_space = true;
        let (code, state, why) = reasons(&view);
        assert_eq!((code, state.as_str()), (503, "refusing_writes"));
        assert!(why.contains("core 1") && why.contains("space"), "{why}");
        view.cores[0].figures.as_mut().expect("it has").has_failed = true;
        let (_, _, why) = reasons(&view);
        assert!(why.contains("core 0") && why.contains("restart"), "{why}");
        view.is_draining = true;
        assert_eq!(reasons(&view).1, "draining");
        assert_eq!(status("/live", &view), 200, "who ends is not to be killed for it");
    }

    #[test]
    fn a_node_that_does_not_serve_its_keys_is_alive_and_not_ready() {
        // Because one core is stuck, or because its cluster is down. If clients may still read
        // then, it serves.
        let probes = |view: &View| {
            ["/ready", "/serving", "/started", "/live"].map(|path| status(path, view))
        };
        let mut view = trial(2);
        let mut shared = Shared::new(Config::default(), 1, 1_700_000_000_000, 1);
        shared.pulse = Heartbeat::of(2);
        shared.pulse.set_stuck(CoreId(1), true);
        view.shared = Arc::new(shared);
        assert_eq!(probes(&view), [503, 503, 503, 200]);
        let body = respond("/ready", Some(&view)).body;
        let body = String::from_utf8_lossy(&body);
        assert!(body.contains("not_serving") && body.contains("core 1 is stuck"), "{body}");
        view.shared.pulse.set_stuck(CoreId(1), false);
        assert_eq!(probes(&view), [200; 4]);
        for (serves, expected) in [
            (ClusterAvailability::Nothing, [503, 503, 200, 200]),
            (ClusterAvailability::Reads, [503, 200, 200, 200]),
        ] {
            view.cores[0].figures.as_mut().expect("it has").serves = serves;
            assert_eq!(probes(&view), expected, "{serves:?}");
            let body = respond("/ready", Some(&view)).body;
            assert!(String::from_utf8_lossy(&body).contains("0 of 16384 slots"), "{body:?}");
        }
    }

    #[test]
    fn memory_that_cannot_be_freed_refuses_writes() {
        // A core finds no room for its writers, and nothing can leave; with something that can, it
        // is ready.
        use crate::shared::budget::MemoryPart;
        let view = trial(1);
        let (before, part) =
            (MemoryPart::default(), MemoryPart { bytes: 2000, ..MemoryPart::default() });
        view.shared.budget.replace(before, part);
        assert_eq!(status("/ready", &view), 200);
        let mut view = view;
        view.config = Arc::new(Config { maxmemory: 1000, ..Config::default() });
        assert_eq!(
            status("/ready", &view),
            200,
            "dead records may be in the way, and are none for writers"
        );
        view.cores[0].figures.as_mut().expect("it has").lacks_memory = true;
        let answer = respond("/ready", Some(&view));
        assert!(
            answer.status == 503 && String::from_utf8_lossy(&answer.body).contains("maxmemory")
        );
        assert_eq!(status("/serving", &view), 200, "who is to delete something must reach it");
        view.shared.budget.replace(part, MemoryPart { can_make_room: true, ..part });
        assert_eq!(status("/ready", &view), 200);
    }

    #[test]
    fn the_page_needs_nothing_from_elsewhere() {
        // No address of another host, no file, no font: what it shows it has in itself or asks this
        // node for.
        for foreign in ["http://", "https://", "src=", "href=", "@import", "url("] {
            assert!(!PAGE.contains(foreign), "{foreign}");
        }
    }
}
