//! `eagle-node backup list`, `find`, `verify`, `restore` and `transfer`: work on a backup
//! ([`crate::backup`]).

mod find;
mod live_target;
mod replay;
mod restore;
mod undo;

use std::{
    cell::Cell,
    io::{self, Write},
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use eagle_shard::{compact_sort::CompactSort, rdb::snapshot::RdbItem};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Serialize;

use self::{find::find, restore::RestoreArgs};
use super::{ToolError, ToolResult, print_diagnostic};
use crate::{
    backup::{
        catalog::{BackupCatalog, RestoreTarget, StoredTimeline},
        claim,
        cluster::plan_group,
        error::BackupError,
        name::format_time,
        reader::{BackupReader, ReadProgress, RecordedWrite, WriteScanner},
        restore::{missing_key_warning, plan_deployment},
        segment::read_records,
        store::{BackupStore, RetryPolicy},
    },
    config::units::{TIME_SYNTAX, parse_duration_s, parse_time_ms},
    import::files::unix_ms,
    shared::replication::data_set::DataSetId,
    topology::GroupId,
};

/// How much of a key or other argument is shown.
const SHOWN_BYTES_MAX: usize = 64;
/// How often progress is printed if there is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

pub(super) const HELP_NOTES: &str = "\
A bucket's endpoint and credentials are in the AWS_* environment variables.
Exit code 0: done, 1: damaged or not covered, 2: the store, folder or server cannot be used.";

#[derive(Subcommand)]
pub(super) enum BackupAction {
    /// Lists the times that can be restored, oldest first.
    List {
        #[command(flatten)]
        source: SourceArgs,
        /// Prints JSON.
        #[arg(long)]
        json: bool,
    },
    /// Prints each write with this command name, key or pattern: POSITION TIME DATABASE COMMAND.
    Find {
        #[command(flatten)]
        source: SourceArgs,
        /// A command name, a key, or a glob pattern of keys.
        name: String,
        /// Searches only from this time on, or in so much of the past, such as 10m.
        #[arg(long, value_name = "TIME|DURATION", value_parser = since_argument)]
        since: Option<u64>,
    },
    /// Reads all objects, and checks that none is damaged or missing.
    Verify {
        #[command(flatten)]
        source: SourceArgs,
        /// Fails if the latest restorable time is older than this, such as 10m.
        #[arg(long, value_name = "DURATION", value_parser = duration_argument)]
        max_age: Option<Duration>,
    },
    /// Restores into an empty folder, from which a server then starts, or into a live server.
    Restore {
        #[command(flatten)]
        source: SourceArgs,
        #[command(flatten)]
        args: Box<RestoreArgs>,
    },
    /// Lets a server whose state is 'foreign' continue the backup.
    Transfer {
        #[command(flatten)]
        source: SourceArgs,
        /// The server's eagle_data_set in INFO.
        data_set: DataSetId,
    },
}

#[derive(Args)]
pub(super) struct SourceArgs {
    /// The server's backup-url.
    url: String,
    /// One replication group of a cluster.
    #[arg(long, value_name = "ID")]
    group: Option<GroupId>,
    /// How long a download is repeated while the store is unavailable.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration_argument)]
    retry_for: Duration,
}

/// A line of `list`.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct ListedRange {
    from: String,
    until: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<GroupId>,
    timeline: String,
    data_set: Option<String>,
    /// A later timeline takes precedence at some of its times.
    superseded: bool,
}

pub(super) fn run(action: &BackupAction) -> ToolResult {
    let terminal = ToolOutput::new();
    let code = match execute(action, &terminal) {
        Ok(()) => u8::from(terminal.has_problems.get()),
        // The reader of the output, such as `head`, has enough.
        Err(BackupError::Local(error)) if error.kind() == io::ErrorKind::BrokenPipe => 0,
        Err(error @ (BackupError::Damaged(..) | BackupError::NotCovered(_))) => {
            return Err(ToolError::refused(error));
        }
        Err(error) => return Err(error.into()),
    };
    Ok((String::new(), code))
}

fn execute(action: &BackupAction, terminal: &ToolOutput) -> Result<(), BackupError> {
    use BackupAction::{Find, List, Restore, Transfer, Verify};
    let (List { source, .. }
    | Find { source, .. }
    | Verify { source, .. }
    | Restore { source, .. }
    | Transfer { source, .. }) = action;
    let url = source.url.parse().map_err(|reason: &str| BackupError::Store(reason.to_owned()))?;
    let mut store = BackupStore::open(&url)?;
    // Only a restore waits for a store that has not responded yet. It compares all groups.
    let mut catalog = if let Restore { .. } = action {
        store.retry_policy = terminal.retry_policy(source.retry_for);
        BackupCatalog::load(&store, None)?
    } else {
        BackupCatalog::load(&store, source.group)?
    };
    store.retry_policy = terminal.retry_policy(source.retry_for);
    for name in &catalog.damaged_claims {
        terminal.warn(&format!("{name} is damaged, so its timeline is ordered by the clock"));
        terminal.has_problems.set(matches!(action, Verify { .. }));
    }
    let reader = BackupReader { store: &store, progress: terminal };
    match action {
        List { json, .. } => Ok(list(&catalog, *json, terminal)?),
        Transfer { data_set, .. } => {
            claim::transfer(&store, source.group, *data_set, false)?;
            Ok(terminal.print(&format!("The data set {data_set} may continue the backup now"))?)
        }
        _ if catalog.timelines.is_empty() => {
            Err(BackupError::NotCovered(format!("There is no backup at {url}")))
        }
        Find { name, since, .. } => find(reader, &catalog, name, since.unwrap_or(0), terminal),
        Verify { max_age, .. } => {
            terminal.report_damage(check_latest(reader, &catalog, source.group, *max_age))?;
            verify(reader, &catalog, terminal)
        }
        Restore { args, .. } => args.run(reader, &mut catalog, source.group, terminal),
    }
}

fn list(catalog: &BackupCatalog, json: bool, terminal: &ToolOutput) -> io::Result<()> {
    let mut ranges = Vec::new();
    for timeline in &catalog.timelines {
        ranges.extend(catalog.ranges(timeline).into_iter().map(|range| ListedRange {
            from: format_time(*range.start()),
            until: format_time(*range.end()),
            group: timeline.id.group,
            timeline: timeline.id.to_string(),
            data_set: timeline.data_set.map(|id| id.to_string()),
            superseded: catalog.is_superseded(timeline.id, *range.end()),
        }));
    }
    ranges.compact_sort();
    if json {
        return terminal.print(&serde_json::to_string_pretty(&ranges)?);
    }
    if ranges.is_empty() {
        terminal.warn("There is no backup that can be restored at this URL");
    }
    ranges.iter().try_for_each(
        |ListedRange { from, until, group, timeline, superseded, .. }| {
            let group = group.map(|group| format!(" group {group}")).unwrap_or_default();
            let option =
                if *superseded { format!(" with --timeline {timeline}") } else { String::new() };
            terminal.print(&format!("from {from} until {until}{group}{option}"))
        },
    )
}

/// Checks that a restore of the latest data has a plan, and how old that data is.
fn check_latest(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    group: Option<GroupId>,
    max_age: Option<Duration>,
) -> Result<(), BackupError> {
    let plan = match group {
        Some(group) => vec![plan_group(reader, catalog, group, RestoreTarget::Latest)?],
        None => plan_deployment(reader, catalog, RestoreTarget::Latest)?,
    };
    for part in plan {
        let until_ms = part.until_ms(catalog)?;
        // A time in the future says nothing about the age.
        if max_age.is_some_and(|age| Duration::from_millis(unix_ms().abs_diff(until_ms)) > age) {
            let group = part.group().map(|id| format!(" of group {id}")).unwrap_or_default();
            let reason =
                format!("The backup{group} ends at {}, beyond --max-age", format_time(until_ms));
            return Err(BackupError::NotCovered(reason));
        }
    }
    Ok(())
}

fn verify(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    terminal: &ToolOutput,
) -> Result<(), BackupError> {
    let snapshots: Vec<_> =
        catalog.timelines.iter().flat_map(|of| &of.snapshots).copied().collect();
    terminal.expect(snapshots.iter().map(|snapshot| snapshot.bytes).sum());
    let (mut writes, mut keys) = (0_u64, 0_u64);
    scan_writes(reader, catalog, &Vec::from_iter(&catalog.timelines), 0, terminal, |_| {
        writes += 1;
        Ok(())
    })?;
    for snapshot in &snapshots {
        terminal.report_damage(reader.read_snapshot(*snapshot, &mut io::sink(), |item| {
            keys += u64::from(matches!(item, RdbItem::Key(_)));
            if let Some(warning) = missing_key_warning(*snapshot, item) {
                terminal.warn(&warning);
            }
            Ok(())
        }))?;
    }
    if !terminal.has_problems.get() {
        terminal.print(&format!(
            "The backup is sound. Snapshots: {}, writes: {writes}, keys in all snapshots: {keys}",
            snapshots.len()
        ))?;
    }
    Ok(())
}

/// Calls `visit` with each write of these timelines from a time on. Reports any damage, and
/// continues.
fn scan_writes(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    timelines: &[&StoredTimeline],
    since_ms: u64,
    terminal: &ToolOutput,
    mut visit: impl FnMut(&RecordedWrite<'_>) -> io::Result<()>,
) -> Result<(), BackupError> {
    for problem in catalog.missing_objects() {
        terminal.report_damage(Err(BackupError::NotCovered(problem)))?;
    }
    let mut segments: Vec<_> =
        timelines.iter().flat_map(|it| catalog.needed_segments(it, since_ms)).collect();
    for span in &mut segments {
        terminal.expect(reader.store.narrow_span(span, &(since_ms..=u64::MAX))?.0);
    }
    reader.read_segments(&segments, |name, bytes| {
        let mut scanner = WriteScanner::new(name);
        terminal.report_damage(read_records(name, bytes, |record| {
            scanner.scan(
                record,
                |write| {
                    if record.unix_ms >= since_ms { visit(write) } else { Ok(()) }
                },
            )
        }))
    })
}

/// Escapes and shortens a key or other argument for a terminal.
fn quote_argument(arg: &[u8]) -> String {
    let rest = if arg.len() > SHOWN_BYTES_MAX { "..." } else { "" };
    format!("\"{}\"{rest}", arg[..arg.len().min(SHOWN_BYTES_MAX)].escape_ascii())
}

fn time_argument(text: &str) -> Result<u64, &'static str> {
    parse_time_ms(text).ok_or(TIME_SYNTAX)
}

/// A number without a unit can only be a Unix time.
fn since_argument(text: &str) -> Result<u64, &'static str> {
    let ago_s = parse_duration_s(text).filter(|_| text.ends_with(char::is_alphabetic));
    ago_s.map_or_else(
        || time_argument(text),
        |s| Ok(unix_ms().saturating_sub(s.saturating_mul(1000))),
    )
}

fn duration_argument(text: &str) -> Result<Duration, &'static str> {
    parse_duration_s(text).map(Duration::from_secs).ok_or("a duration is like 90s, 10m, 12h or 7d")
}

/// The tool's output, with a progress bar on a terminal, and otherwise a line now and then.
struct ToolOutput {
    bar: ProgressBar,
    last_progress: Cell<Instant>,
    has_problems: Cell<bool>,
}

impl ToolOutput {
    fn new() -> Self {
        const TEMPLATE: &str = "Reading {bar:40} {percent} % of {total_bytes}, {eta} left";
        let style = ProgressStyle::with_template(TEMPLATE).expect("a valid template");
        let bar = ProgressBar::new(0).with_style(style).with_finish(ProgressFinish::AndClear);
        Self { bar, last_progress: Cell::new(Instant::now()), has_problems: Cell::new(false) }
    }

    fn print(&self, line: &str) -> io::Result<()> {
        self.bar.suspend(|| writeln!(io::stdout(), "{line}"))
    }

    fn warn(&self, line: &str) {
        self.bar.suspend(|| print_diagnostic(line));
    }

    /// Reports the failures of a request, and repeats it for this long.
    fn retry_policy(&self, outage_max: Duration) -> Box<RetryPolicy<'static>> {
        let bar = self.bar.clone();
        Box::new(move |error, outage| {
            let retries = outage < outage_max;
            drop(retries.then(|| bar.suspend(|| writeln!(io::stderr(), "{error}. Retrying"))));
            retries
        })
    }

    /// Prints the error of a damaged or missing object, and returns any other.
    fn report_damage(&self, result: Result<(), BackupError>) -> Result<(), BackupError> {
        let Err(error @ (BackupError::Damaged(..) | BackupError::NotCovered(_))) = result else {
            return result;
        };
        self.has_problems.set(true);
        self.warn(&error.to_string());
        Ok(())
    }
}

impl ReadProgress for ToolOutput {
    fn expect(&self, bytes: u64) {
        self.bar.inc_length(bytes);
    }

    fn advance(&self, bytes: u64) {
        self.bar.inc(bytes);
        if self.bar.is_hidden() && self.last_progress.get().elapsed() >= PROGRESS_INTERVAL {
            self.last_progress.set(Instant::now());
            let (done, total) = (self.bar.position() >> 20, self.bar.length().unwrap_or(0) >> 20);
            self.warn(&format!("Read {done} of {total} MB"));
        }
    }
}
