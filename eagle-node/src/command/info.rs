//! The INFO command.
//!
//! Every core reports its metrics; the client's core sums them and writes the requested sections
//! (`info_sections`). Field names and order follow Redis 7.2, with EagleDB's own after them.
//! Cores report only what those sections show, and are not asked if these show only shared state.

pub(super) mod key_sizes;
pub(crate) mod stats;

use eagle_resp::{Args, Reply};
use eagle_shard::{command::args::is_keyword, error::Error};

use super::info_sections::SECTIONS;
use crate::{
    config::Config,
    core::{
        Core,
        call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome},
        metrics::stats::{StatsDetail, StatsSnapshot},
        rpc::report::{CoreReport, ReportPayload},
    },
    origin::TurnTime,
    shared::SharedState,
};

pub(super) const HANDLER: NodeHandler = NodeHandler::AllCores { begin, per_core, merge };

/// The input of the INFO sections: the current state of the whole node.
#[derive(Debug)]
pub struct InfoContext<'a, Metrics = StatsSnapshot> {
    /// State shared by all cores.
    pub shared: &'a SharedState,
    /// The current configuration.
    pub config: &'a Config,
    /// The sum of all cores' metrics.
    pub metrics: Metrics,
    /// The number of cores.
    pub cores: usize,
    /// The current time.
    pub now: TurnTime,
}

/// An INFO section: its name, whether it is in the default set, and the function that writes it.
pub(super) struct InfoSection {
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) is_default: bool,
    pub(super) write: SectionWriter,
}

impl InfoSection {
    /// Whether `INFO all` has it. Monitoring polls that, and must not make the shards read keys.
    fn is_in_all(&self) -> bool {
        !matches!(self.write, SectionWriter::Metrics(StatsDetail::KeySizes, _))
    }
}

/// The function that writes a section, by what it reads.
#[derive(Clone, Copy)]
pub(super) enum SectionWriter {
    /// Only the state that all cores share.
    Shared(fn(&InfoContext<'_, ()>, &mut String)),
    /// Also this much of their metrics.
    Metrics(StatsDetail, fn(&InfoContext<'_>, &mut String)),
}

/// The requested sections, in table order.
fn selected_sections(args: Args<'_>) -> impl Iterator<Item = &'static InfoSection> {
    let has = move |wanted: &str| args.iter().skip(1).any(|name| is_keyword(name, wanted));
    let (all, default) = (has("all") || has("everything"), args.len() == 1 || has("default"));
    SECTIONS
        .iter()
        .filter(move |it| all && it.is_in_all() || default && it.is_default || has(it.name))
}

/// How much of the cores' metrics the requested sections show, if any.
fn needed_detail(args: Args<'_>) -> Option<StatsDetail> {
    let detail = |section: &InfoSection| match section.write {
        SectionWriter::Shared(_) => None,
        SectionWriter::Metrics(detail, _) => Some(detail),
    };
    selected_sections(args).filter_map(detail).max()
}

fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if needed_detail(call.args).is_some() {
        return Ok(StartOutcome::FanOut);
    }
    let text = InfoContext::new(core, (), call.now).text(selected_sections(call.args), None);
    call.reply.verbatim("txt", text.as_bytes());
    Ok(StartOutcome::Replied)
}

fn per_core(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    report_stats(core, needed_detail(call.args).unwrap_or(StatsDetail::Basic), call.now)
}

/// A core's report of its metrics.
pub(super) fn report_stats(core: &mut Core, detail: StatsDetail, now: TurnTime) -> CoreReport {
    // Brings `rdb_changes_since_last_save` up to date.
    core.publish_write_count();
    CoreReport {
        core: core.id(),
        payload: ReportPayload::Stats(Box::new(core.stats_snapshot_with(detail, now))),
    }
}

fn merge(core: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let node = InfoContext::new(core, StatsSnapshot::merge_reports(reports), call.now);
    reply.verbatim("txt", node.text(selected_sections(call.args), Some(&node)).as_bytes());
}

impl InfoContext<'_> {
    /// The text of all sections.
    #[must_use]
    pub fn all_sections_text(&self) -> String {
        self.text(SECTIONS.iter().filter(|it| it.is_in_all()), Some(self))
    }
}

impl<'a, Metrics> InfoContext<'a, Metrics> {
    fn new(core: &'a Core, metrics: Metrics, now: TurnTime) -> Self {
        Self {
            shared: core.shared(),
            config: core.config(),
            metrics,
            cores: core.cores().into(),
            now,
        }
    }

    fn text(
        &self,
        sections: impl Iterator<Item = &'static InfoSection>,
        with_metrics: Option<&InfoContext<'_>>,
    ) -> String {
        let Self { shared, config, cores, now, .. } = *self;
        let mut text = String::with_capacity(if with_metrics.is_some() { 8192 } else { 1024 });
        for section in sections {
            text.extend([if text.is_empty() { "# " } else { "\r\n# " }, section.title, "\r\n"]);
            match section.write {
                SectionWriter::Shared(write) => {
                    write(&InfoContext { shared, config, metrics: (), cores, now }, &mut text);
                }
                SectionWriter::Metrics(_, write) => {
                    write(with_metrics.expect("the cores have reported"), &mut text);
                }
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::{super::test_node::TestNode, *};
    use crate::config::Config;

    #[test]
    fn metrics_of_all_cores_are_summed() {
        // Covers keys, hits, clients, calls and errors, with commands from both cores to keys on
        // both shards.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        for key in 0..20 {
            assert_eq!(fixture.call(one, &format!("SET key{key} value")), "+OK\r\n");
            assert_eq!(fixture.call(other, &format!("GET key{key}")), "$5\r\nvalue\r\n");
        }
        fixture.call(one, "GET nothing");
        fixture.call(one, "GET");
        fixture.call(other, "NOSUCH");
        fixture.call(other, "SELECT x");
        for key in 0..4 {
            fixture.call(other, &format!("INCR key{key}"));
        }
        fixture.call(other, "SET key0 value EX 100");
        let info = fixture.call(one, "INFO everything");
        for line in [
            "redis_version:7.4.0",
            "connected_clients:2",
            "total_connections_received:2",
            "keyspace_hits:20",
            "keyspace_misses:1",
            "db0:keys=20,expires=1,avg_ttl=100000,subexpiry=0",
            "errorstat_ERR:count=7",
            "total_error_replies:7",
            "role:master",
            "cluster_enabled:0",
            "shards:2",
        ] {
            assert!(info.contains(&format!("\r\n{line}\r\n")), "{line} of {info}");
        }
        assert!(info.contains("cmdstat_get:calls=21,usec="), "{info}");
        assert!(info.contains(",rejected_calls=1,failed_calls=0\r\n"), "{info}");
        assert!(
            info.contains("cmdstat_select:calls=1,") && info.contains(",failed_calls=1\r\n"),
            "{info}"
        );
        assert!(info.contains("cmdstat_incr:calls=4,") && info.contains(",failed_calls=4\r\n"));
        assert!(
            !info.contains("used_memory:0\r\n") && !info.contains("index_bytes:0\r\n"),
            "{info}"
        );
    }

    #[test]
    fn each_info_field_of_the_stats_table_is_written() {
        // The sections name each row themselves, so a new row could be forgotten. The AOF fields
        // appear only with a pool, which this node lacks.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        let info = fixture.call(client, "INFO everything");
        let fields = stats::CORE_STATS.iter().filter_map(|row| row.info_field);
        for field in fields.filter(|field| !field.starts_with("aof_")) {
            assert_eq!(info.matches(&format!("\r\n{field}:")).count(), 1, "{field}");
        }
    }

    #[test]
    fn rejected_commands_do_not_count_as_calls() {
        // Commands are rejected for lack of memory on the client's core, on the other one and on
        // both. Matches redis-server 7.0.15 with 'maxmemory 1'.
        let mut fixture = TestNode::new(
            2,
            Config::default().with_changes(&[(b"maxmemory", b"1")], true).unwrap(),
        );
        let client = fixture.connect(0);
        for request in
            ["SET a 1", "SET b 1", "SET c 1", "SET d 1", "MSET a 1 b 1 c 1 d 1", "COPY a b"]
        {
            assert!(fixture.call(client, request).starts_with("-OOM "), "{request}");
        }
        let info = fixture.call(client, "INFO commandstats");
        for (name, count) in [("set", 4), ("mset", 1), ("copy", 1)] {
            let line = info
                .lines()
                .find(|line| line.starts_with(&format!("cmdstat_{name}:")))
                .unwrap_or_default();
            assert!(
                line.contains(":calls=0,")
                    && line.ends_with(&format!(",rejected_calls={count},failed_calls=0")),
                "{info}"
            );
        }
    }

    #[test]
    fn sections_are_selected_as_in_redis() {
        // Covers no argument (the defaults), several sections, all, and an unknown name (nothing).
        let names = |request: &str| {
            let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
            selected_sections(args.as_args()).map(|section| section.name).collect::<Vec<_>>()
        };
        assert!(names("INFO").len() > 8 && !names("INFO").contains(&"commandstats"));
        assert_eq!(names("INFO"), names("INFO DEFAULT"));
        assert_eq!(names("INFO keyspace SERVER"), ["server", "keyspace"]);
        assert_eq!(names("INFO all keysizes").len(), SECTIONS.len());
        assert!(names("INFO default commandstats").contains(&"commandstats"));
        assert!(names("INFO nothing").is_empty());
    }

    #[test]
    fn a_section_alone_has_the_same_fields_as_among_all() {
        // The cores report less for it, or nothing.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        let mut names = |section: &str| -> Vec<String> {
            let info = fixture.call(client, &format!("INFO {section}"));
            info.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect()
        };
        // It adds the lines about itself.
        names("everything");
        let alone: Vec<String> = SECTIONS.iter().flat_map(|section| names(section.name)).collect();
        assert_eq!(alone, names("everything"));
        assert!(!fixture.call(client, "INFO stats").contains("total_commands_processed:0"));
    }
}
