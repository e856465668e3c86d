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
};

const SHOWN_ARGS_MAX: usize = 8;
/// A mass deletion has at least so many keys.
const BURST_KEYS_MIN: u64 = 10;
/// It extends as far as its rate exceeds this fraction of that in the busiest second.
const BURST_DIVISOR: u64 = 5;

pub(super) fn find(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    name: &str,
    since_ms: u64,
    terminal: &ToolOutput,
) -> Result<(), BackupError> {
    let (mut has_match, mut hidden, mut deletions) = (false, 0_u64, BTreeMap::new());
    let mut is_command = false;
    let is_named = |key: &[u8]| key == name.as_bytes();
    let matches =
        |key: &[u8]| is_named(key) || glob::matches(name.as_bytes(), key, MatchCase::Sensitive);
    let timelines = Vec::from_iter(&catalog.timelines);
    scan_writes(reader, catalog, &timelines, since_ms, terminal, |write| {
        let is_match = write.has_name(name)
            || iter_args(write.request).any(matches) && write.keys().into_iter().any(matches);
        // The history of a single key has its expiry.
        if !is_match || write.is_automatic() && !write.keys().into_iter().any(is_named) {
            hidden += u64::from(is_match);
            return Ok(());
        }
        has_match = true;
        if write.is_deletion() {
            let (unix_ms, position, keys) =
                (write.unix_ms, write.position, write.keys().len() as u64);
            let of_group: &mut Vec<_> = deletions.entry(position.timeline.group).or_default();
            of_group.push(KeyDeletion { unix_ms, position, keys });
            is_command |= write.has_name(name);
        }
        terminal.print(&describe_write(write))
    })?;
    if !has_match {
        terminal.warn("No write has this command name or key");
    }
    if hidden > 0 {
        terminal.warn(&format!("Expiries and evictions that are not shown: {hidden}"));
    }
    for (group, all) in deletions {
        let burst = largest_burst(&all);
        let keys: u64 = burst.iter().map(|it| it.keys).sum();
        if keys >= BURST_KEYS_MIN {
            let group = group.map(|id| format!(" in group {id}")).unwrap_or_default();
            let (first, last) = (&burst[0], &burst[burst.len() - 1]);
            let pattern = format!(" --match '{}'", name.replace('\'', r"'\''"));
            terminal.warn(&format!(
                "The largest mass deletion{group} began at {}, and named {keys} keys: --until {} \
                 --through {}{}",
                format_time(first.unix_ms),
                first.position,
                last.position,
                if is_command { "" } else { &pattern },
            ));
        }
    }
    Ok(())
}

fn describe_write(write: &RecordedWrite<'_>) -> String {
    let mut words =
        vec![write.position.to_string(), format_time(write.unix_ms), write.db.to_string()];
    let args = iter_args(write.request).take(SHOWN_ARGS_MAX + 1).enumerate();
    words.extend(args.map(|(index, arg)| match index {
        0 => arg.to_ascii_uppercase().escape_ascii().to_string(),
        SHOWN_ARGS_MAX => "...".to_owned(),
        _ => quote_argument(arg),
    }));
    words.extend(write.is_automatic().then(|| "(expired or evicted)".to_owned()));
    words.join(" ")
}

#[derive(Debug)]
struct KeyDeletion {
    unix_ms: u64,
    position: StreamPosition,
    keys: u64,
}

/// The consecutive deletions with the most keys above a steady rate. Ordinary deletions before and
/// after a mistake fall below that rate.
fn largest_burst(all: &[KeyDeletion]) -> &[KeyDeletion] {
    let seconds = all.chunk_by(|one, next| one.unix_ms / 1000 == next.unix_ms / 1000);
    let peak: u64 = seconds.map(|it| it.iter().map(|it| it.keys).sum()).max().unwrap_or(0);
    let (mut best, mut start, mut excess) = ((0, 0..0), 0, 0_u64);
    for (at, deletion) in all.iter().enumerate() {
        let gap_ms = deletion.unix_ms.abs_diff(all[at.saturating_sub(1)].unix_ms);
        excess = excess.saturating_sub(gap_ms.saturating_mul(peak));
        if excess == 0 {
            start = at;
        }
        excess += deletion.keys * 1000 * BURST_DIVISOR;
        if excess > best.0 {
            best = (excess, start..at + 1);
        }
    }
    &all[best.1]
}
