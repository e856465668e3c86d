//! The names of a backup's objects, and the notation of times and positions.
//!
//! ```text
//!   [GROUP/]1767225599123-9f3a01c2/0000000042-1767225641200.segment
//!           └─ start ───┘ └random┘ └sequence┘ └─ time ────┘
//! ```
//!
//! Numbers have fixed widths, so names sort by age. Only a cluster has a folder for each group.

use std::{fmt, str::FromStr};

use chrono::{DateTime, SecondsFormat};
use serde::{Deserialize, Serialize};

use crate::topology::GroupId;

/// Identifies a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TimelineId {
    pub(crate) group: Option<GroupId>,
    pub(super) start_ms: u64,
    pub(super) random: u32,
}

/// The kinds of objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObjectKind {
    Snapshot,
    Segment,
}

/// The name of an object, below the backup's URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObjectName {
    pub(crate) timeline: TimelineId,
    /// Counts segments from 0. A snapshot has the number of the segment after its cut.
    pub(crate) sequence: u64,
    pub(crate) kind: ObjectKind,
    /// For a snapshot, the first time that it restores. For a segment, the last: no later segment
    /// has a write before it.
    pub(crate) unix_ms: u64,
}

/// The point just before a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamPosition {
    pub(crate) timeline: TimelineId,
    pub(crate) sequence: u64,
    /// The number of commands before it in its segment.
    pub(crate) index: u64,
}

impl TimelineId {
    pub(super) fn object(self, kind: ObjectKind, sequence: u64, unix_ms: u64) -> ObjectName {
        ObjectName { timeline: self, sequence, kind, unix_ms }
    }

    /// The snapshot with which it begins.
    pub(super) fn first_snapshot(self) -> ObjectName {
        self.object(ObjectKind::Snapshot, 0, self.start_ms)
    }

    /// `None` unless a backup has a folder with exactly this name.
    pub(super) fn of_folder(name: &str) -> Option<Self> {
        Self::parse(name).filter(|id| id.to_string() == name)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (group, text) = match text.split_once('/') {
            Some((group, rest)) => (Some(GroupId::from_str(group).ok()?), rest),
            None => (None, text),
        };
        let (start, random) = text.split_once('-')?;
        let random = u32::from_str_radix(random, 16).ok()?;
        Some(Self { group, start_ms: start.parse().ok()?, random })
    }
}

impl ObjectName {
    /// `None` for a name that no backup has.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (timeline, file) = text.rsplit_once('/')?;
        let (sequence, kind, unix_ms) = parse_file_name(file)?;
        Some(TimelineId::of_folder(timeline)?.object(kind, sequence, unix_ms))
    }
}

impl StreamPosition {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let [timeline, sequence, index] = text.split(':').collect::<Vec<_>>()[..] else {
            return None;
        };
        let (sequence, index) = (sequence.parse().ok()?, index.parse().ok()?);
        Some(Self { timeline: TimelineId::parse(timeline)?, sequence, index })
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.group.iter().try_for_each(|group| write!(f, "{group}/"))?;
        write!(f, "{:013}-{:08x}", self.start_ms, self.random)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extension = match self.kind {
            ObjectKind::Snapshot => "rdb",
            ObjectKind::Segment => "segment",
        };
        write!(f, "{}/{:010}-{:013}.{extension}", self.timeline, self.sequence, self.unix_ms)
    }
}

impl fmt::Display for StreamPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.timeline, self.sequence, self.index)
    }
}

/// The sequence number, kind and time in the last part of an object's name.
pub(super) fn parse_file_name(file: &str) -> Option<(u64, ObjectKind, u64)> {
    let (stem, kind) = match file.strip_suffix(".segment") {
        Some(stem) => (stem, ObjectKind::Segment),
        None => (file.strip_suffix(".rdb")?, ObjectKind::Snapshot),
    };
    let (sequence, time) = (stem.get(..10)?, stem.get(10..)?.strip_prefix('-')?);
    let has_width = time.len() == 13 || time.len() > 13 && !time.starts_with('0');
    let number = |digits: &str| digits.parse().ok().filter(|_| !digits.starts_with('+'));
    has_width.then_some((number(sequence)?, kind, number(time)?))
}

/// The prefix of the names of a group's objects.
pub(super) fn group_folder(group: Option<GroupId>) -> String {
    group.map(|group| format!("{group}/")).unwrap_or_default()
}

/// Formats Unix milliseconds as `2026-01-31T23:59:59.123Z`.
#[must_use]
pub fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Millis, true)
}
