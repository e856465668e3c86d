//! `eagle-node backup find`: prints matching writes, and where a mass deletion among them began.

use std::collections::BTreeMap;

use eagle_shard::glob::{self, MatchCase};

use super::{ToolOutput, quote_argument, scan_writes};
use crate::{
    backup::{
        catalog::BackupCatalog,
        error::BackupError,
        name::{StreamPosition, format_time},
        reader::{BackupReader, RecordedWrite},
    },
    client::request_parser::iter_args,
    topology::GroupId,
};

const SHOWN_ARGS_MAX: usize = 8;
/// A mass deletion has at least so many keys.
const BURST_KEYS_MIN: u64 = 10;
/// It includes the neighbours of the busiest second that have this fraction of its keys.
const BURST_DIVISOR: u64 = 5;

pub(super) fn find(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    name: &str,
    since_ms: u64,
    terminal: &ToolOutput,
) -> Result<(), BackupError> {
    let (mut has_match, mut hidden, mut deletions) = (false, 0_u64, BTreeMap::new());
    let is_named = |key: &[u8]| key == name.as_bytes();
    let matches =
        |key: &[u8]| is_named(key) || glob::matches(name.as_bytes(), key, MatchCase::Sensitive);
    let timelines = Vec::from_iter(&catalog.timelines);
    scan_writes(reader, catalog, &timelines, since_ms, terminal, |unix_ms, write| {
        let is_match = write.has_name(name)
            || iter_args(write.request).any(matches) && write.keys().into_iter().any(matches);
        // The history of a single key has its expiry.
        if !is_match || write.is_automatic() && !write.keys().into_iter().any(is_named) {
            hidden += u64::from(is_match);
            return Ok(());
        }
        has_match = true;
        if write.is_deletion() {
            let of_group: &mut DeletionCounts =
                deletions.entry(write.position.timeline.group).or_default();
            of_group.add(unix_ms, write.position, write.keys().len() as u64);
        }
        terminal.print(&describe_write(unix_ms, write))
    })?;
    if !has_match {
        terminal.warn("No write has this command name or key");
    }
    if hidden > 0 {
        terminal.warn(&format!("Expiries and evictions that are not shown: {hidden}"));
    }
    for (group, counts) in deletions {
        counts.largest_burst().inspect(|burst| terminal.warn(&burst.describe(group)));
    }
    Ok(())
}

fn describe_write(unix_ms: u64, write: &RecordedWrite<'_>) -> String {
    let mut words = vec![write.position.to_string(), format_time(unix_ms), write.db.to_string()];
    let args = iter_args(write.request).take(SHOWN_ARGS_MAX + 1).enumerate();
    words.extend(args.map(|(index, arg)| match index {
        0 => arg.to_ascii_uppercase().escape_ascii().to_string(),
        SHOWN_ARGS_MAX => "...".to_owned(),
        _ => quote_argument(arg),
    }));
    words.extend(write.is_automatic().then(|| "(expired or evicted)".to_owned()));
    words.join(" ")
}

/// Consecutive deletions.
#[derive(Clone, Copy, Debug)]
struct DeletionRun {
    start_ms: u64,
    first: StreamPosition,
    last: StreamPosition,
    keys: u64,
}

impl DeletionRun {
    fn describe(&self, group: Option<GroupId>) -> String {
        let Self { start_ms, first, last, keys } = *self;
        let group = group.map(|id| format!(" in group {id}")).unwrap_or_default();
        format!(
            "The largest mass deletion{group} began at {}, and named {keys} keys: --until {first} \
             --through {last}",
            format_time(start_ms)
        )
    }
}

/// The deletions of one stream, in runs of up to a second.
#[derive(Debug, Default)]
struct DeletionCounts(Vec<DeletionRun>);

impl DeletionCounts {
    fn add(&mut self, unix_ms: u64, at: StreamPosition, keys: u64) {
        match self.0.last_mut().filter(|run| unix_ms.abs_diff(run.start_ms) < 1000) {
            Some(run) => (run.last, run.keys) = (at, run.keys + keys),
            None => self.0.push(DeletionRun { start_ms: unix_ms, first: at, last: at, keys }),
        }
    }

    fn largest_burst(&self) -> Option<DeletionRun> {
        let peak = self.0.iter().map(|run| run.keys).max()?;
        let is_busy = |run: &DeletionRun| run.keys * BURST_DIVISOR >= peak;
        let bursts = self.0.chunk_by(|run, next| {
            is_busy(run) && is_busy(next) && next.start_ms.abs_diff(run.start_ms) < 3000
        });
        let bursts = bursts.map(|runs| {
            let (last, keys) = (runs[runs.len() - 1].last, runs.iter().map(|run| run.keys).sum());
            DeletionRun { last, keys, ..runs[0] }
        });
        bursts.max_by_key(|burst| burst.keys).filter(|burst| burst.keys >= BURST_KEYS_MIN)
    }
}
