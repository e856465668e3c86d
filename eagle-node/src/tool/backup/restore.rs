//! `eagle-node backup restore`: restores the chosen groups into folders or a live server.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::Args;

use super::{
    ToolOutput,
    live_target::{LiveTarget, TargetArgs},
    replay::copy_data,
    time_argument,
    undo::UndoScope,
};
use crate::{
    backup::{
        catalog::{BackupCatalog, RestoreTarget},
        cluster::{plan_cluster, plan_group, plan_warnings},
        error::BackupError,
        name::{StreamPosition, TimelineId, format_time},
        reader::BackupReader,
        restore::{GroupRestore, RestoreSummary, STAGING_PREFIX, plan_deployment, restore},
    },
    cluster::restored,
    file_ops,
    log::pluralize,
    topology::GroupId,
};

#[derive(Args)]
pub(in crate::tool) struct RestoreArgs {
    /// The new data folder. The groups of a cluster go to DIR/0, DIR/1 and so on.
    #[arg(required_unless_present = "server")]
    #[arg(conflicts_with_all = ["server", "pattern", "replace", "dry_run", "through", "all_keys"])]
    dir: Option<PathBuf>,
    /// Restores the writes before this time or position of 'find'. By default, all.
    #[arg(long, value_name = "TIME|POSITION", value_parser = target_argument)]
    until: Option<RestoreTarget>,
    /// With --into and a position: also undoes the deletions up to this time or position.
    #[arg(long, value_name = "TIME|POSITION", value_parser = target_argument, requires = "until")]
    through: Option<RestoreTarget>,
    /// With --into and a position: restores all keys, and not only those that it has changed.
    #[arg(long, conflicts_with = "through")]
    all_keys: bool,
    /// Restores this timeline of 'list', although a later one supersedes it.
    #[arg(long, value_name = "ID", value_parser = timeline_argument)]
    timeline: Option<TimelineId>,
    #[command(flatten)]
    live: TargetArgs,
}

impl RestoreArgs {
    pub(super) fn run(
        &self,
        reader: BackupReader<'_>,
        catalog: &mut BackupCatalog,
        group: Option<GroupId>,
        terminal: &ToolOutput,
    ) -> Result<(), BackupError> {
        if self.through.is_some() && !matches!(self.target(), RestoreTarget::Position(_)) {
            return Err(io::Error::other("--through needs a position of 'find' in --until").into());
        }
        catalog.selected = self.timeline;
        let plan = self.plan(reader, catalog, group, terminal)?;
        for part in &plan {
            plan_warnings(catalog, part, self.target()).for_each(|line| terminal.warn(&line));
        }
        let restore_part = |part: &GroupRestore, dir: &Path| {
            restore(reader, catalog, part, dir, None)
                .inspect(|summary| report(summary, part.target, catalog, terminal))
        };
        let Some(dir) = &self.dir else {
            return self.restore_into_server(reader, catalog, &plan, &restore_part, terminal);
        };
        fs::create_dir_all(dir)?;
        let entries = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
        // The root of a new volume has this folder.
        if entries.iter().any(|entry| entry.file_name() != "lost+found") {
            return Err(io::Error::other(format!("'{}' is not empty", dir.display())).into());
        }
        if let [part] = &plan[..] {
            if let Some(slots) =
                restore_part(part, dir)?.node.slots.filter(|it| !it.owned.is_empty())
            {
                let ranges = slots.owned.ranges().map(|of| format!(" {} {}", of.start(), of.end()));
                terminal.print(&format!("CLUSTER ADDSLOTSRANGE{}", ranges.collect::<String>()))?;
            }
            return Ok(());
        }
        let mut folders = Vec::new();
        for part in &plan {
            let folder = tempfile::Builder::new().prefix(STAGING_PREFIX).tempdir_in(dir)?;
            folders.push((restore_part(part, folder.path())?.node, folder));
        }
        // A group that stopped early would accept revoked logins until the others have joined.
        let newest = folders.iter().map(|(node, _)| &node.users).max_by_key(|users| users.version);
        let newest = newest.cloned().unwrap_or_default();
        for (node, folder) in folders.iter_mut().filter(|(node, _)| node.users != newest) {
            node.users.clone_from(&newest);
            let json = serde_json::to_vec(node).expect("plain data");
            file_ops::replace(&folder.path().join(restored::FILE_NAME), &json)?;
        }
        for (number, (_, folder)) in folders.iter().enumerate() {
            fs::rename(folder, dir.join(number.to_string()))?;
        }
        file_ops::sync_dir(dir)?;
        for (number, slots) in folders.iter().flat_map(|(node, _)| &node.slots).enumerate() {
            terminal.print(&format!("{}/{number} has the slots {}", dir.display(), slots.owned))?;
        }
        Ok(())
    }

    fn restore_into_server(
        &self,
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        plan: &[GroupRestore],
        restore_part: &impl Fn(&GroupRestore, &Path) -> Result<RestoreSummary, BackupError>,
        terminal: &ToolOutput,
    ) -> Result<(), BackupError> {
        let mut target = LiveTarget::connect(&self.live, terminal)?;
        for part in plan {
            let dir = tempfile::Builder::new().prefix(STAGING_PREFIX).tempdir()?;
            let until_ms = restore_part(part, dir.path())?.until_ms;
            if let (RestoreTarget::Position(at), false) = (self.target(), self.all_keys) {
                let start = (at, until_ms);
                target.undo =
                    Some(UndoScope::read(reader, catalog, start, self.through, terminal)?);
            }
            copy_data(dir.path(), &mut target)?;
        }
        target.report();
        Ok(())
    }

    fn target(&self) -> RestoreTarget {
        self.until.unwrap_or(RestoreTarget::Latest)
    }

    /// Plans one group if the arguments name one, and otherwise the whole deployment.
    fn plan(
        &self,
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        group: Option<GroupId>,
        terminal: &ToolOutput,
    ) -> Result<Vec<GroupRestore>, BackupError> {
        let target = self.target();
        let timeline = match target {
            RestoreTarget::Position(position) => Some(position.timeline),
            _ => self.timeline,
        };
        let group = match (group.or(timeline.and_then(|id| id.group)), timeline) {
            (Some(group), _) => group,
            (None, Some(_)) => return Ok(vec![GroupRestore::new(target, None)]),
            (None, None) => return plan_deployment(reader, catalog, target),
        };
        let alone = plan_group(reader, catalog, group, target)?;
        let reason = match target {
            RestoreTarget::Time(_) => match plan_cluster(reader, catalog, target) {
                Ok(plan) => match plan.into_iter().find(|part| part.group() == Some(group)) {
                    Some(part) => return Ok(vec![part]),
                    None => "The cluster does not need this group".to_owned(),
                },
                Err(error) => error.to_string(),
            },
            _ => "Without a time the groups are not compared".to_owned(),
        };
        terminal.warn(&format!("Only group {group} of the cluster is restored"));
        terminal.warn(&format!("{reason}. Check that each slot has one group"));
        Ok(vec![alone])
    }
}

/// Also warns if a restore may not have the data that the operator expects.
fn report(
    summary: &RestoreSummary,
    target: RestoreTarget,
    catalog: &BackupCatalog,
    terminal: &ToolOutput,
) {
    let RestoreSummary { timeline, snapshot_ms, until_ms, writes, .. } = *summary;
    summary.missing_keys.iter().for_each(|warning| terminal.warn(warning));
    for error in &summary.skipped {
        terminal.warn(&format!("{error}. An older snapshot was used"));
    }
    if catalog.is_superseded(timeline, until_ms) {
        terminal.warn(&format!("A later timeline than {timeline} had begun by then: see 'list'"));
    }
    let last_ms = if let RestoreTarget::Latest = target { u64::MAX } else { until_ms };
    for rival in catalog.rivals(timeline, until_ms..=last_ms) {
        terminal.warn(&format!("Timelines overlap. '--timeline {rival}' restores the other one"));
    }
    let [snapshot, until] = [snapshot_ms, until_ms].map(format_time);
    let writes = pluralize(writes, "write");
    let line = format!("Restored until {until}: the snapshot of {snapshot}, and {writes}");
    // A closed pipe must not end the restore of further groups.
    let _ = terminal.print(&line);
}

fn target_argument(text: &str) -> Result<RestoreTarget, &'static str> {
    match StreamPosition::parse(text) {
        Some(position) => Ok(RestoreTarget::Position(position)),
        None => time_argument(text).map(RestoreTarget::Time),
    }
}

fn timeline_argument(text: &str) -> Result<TimelineId, &'static str> {
    TimelineId::parse(text).ok_or("'list --json' shows the timelines")
}
