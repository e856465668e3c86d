//! The planner: which points the objects of a listing can restore. `list`, `verify`, `restore`,
//! retention and the state `ok` all ask it.
//!
//! ```text
//!   snapshots   0                   3                   6
//!   segments    [ 0 ][ 1 ][ 2 ]     [ 3 ] (missing) [ 5 ][ 6 ][ 7 ]
//!   ranges      ├───────────────────────┤               ├─────────┤
//! ```
//!
//! A *chain* is a snapshot with the consecutive segments after it. It may begin in a timeline's
//! parent. If timelines overlap, the one with the later claim counts. The catalog knows only the
//! ends of each *run* of consecutive segments, so its size does not depend on their number.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use eagle_shard::compact_sort::CompactSort;

use super::{
    claim::{BackupClaim, ParentLink, read_claims},
    error::BackupError,
    name::{ObjectName, StreamPosition, TimelineId, format_time, group_folder},
    store::{BackupStore, SegmentRun, SegmentSpan, StoreListing, StoredObject},
    timeline::IDLE_INTERVAL,
};
use crate::{shared::replication::data_set::DataSetId, topology::GroupId};

/// Unclaimed timelines that end within this time of each other may both still be written.
pub(super) const CONCURRENT_MS: u64 = 2 * 1000 * IDLE_INTERVAL.as_secs();

/// The point up to which a backup is restored.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RestoreTarget {
    Latest,
    /// Unix milliseconds.
    Time(u64),
    Position(StreamPosition),
}

/// A snapshot and the segments to replay after it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RestoreChain {
    pub(super) timeline: TimelineId,
    pub(super) snapshot: StoredObject,
    /// The segments of the timeline's ancestors, oldest first.
    pub(super) inherited: Vec<SegmentSpan>,
    pub(super) segments: SegmentSpan,
    /// Its first object in its own timeline. It restores from that one's time on.
    pub(super) first: StoredObject,
    /// The last time that it restores. It ignores a target until [`Self::narrow`] is called.
    pub(super) until_ms: u64,
}

/// The objects of a timeline, in order.
#[derive(Debug)]
pub(crate) struct StoredTimeline {
    pub(crate) id: TimelineId,
    pub(crate) snapshots: Vec<StoredObject>,
    pub(super) runs: Vec<SegmentRun>,
    /// These three come from its claims.
    pub(super) order_ms: u64,
    pub(crate) data_set: Option<DataSetId>,
    pub(crate) parent: Option<ParentLink>,
}

/// The timelines of a backup, by group and then oldest first.
#[derive(Debug)]
pub(crate) struct BackupCatalog {
    pub(crate) timelines: Vec<StoredTimeline>,
    pub(super) claims: Vec<BackupClaim>,
    pub(crate) damaged_claims: Vec<String>,
    /// If set, the only timeline that a restore of its group may end in.
    pub(crate) selected: Option<TimelineId>,
}

impl RestoreChain {
    /// All of its segments, oldest first.
    pub(super) fn spans(&self) -> impl DoubleEndedIterator<Item = &SegmentSpan> {
        self.inherited.iter().chain([&self.segments])
    }

    /// Lists its segments, and drops those after the target. Returns the size of the others.
    pub(super) fn narrow(
        &mut self,
        store: &BackupStore,
        target: RestoreTarget,
    ) -> Result<u64, BackupError> {
        let until_ms = if let RestoreTarget::Time(unix_ms) = target { unix_ms } else { u64::MAX };
        let (mut bytes, last) = store.narrow_span(&mut self.segments, &(0..=until_ms))?;
        self.until_ms = last.map_or(0, |last| last.unix_ms).max(self.first.name.unix_ms);
        for span in &mut self.inherited {
            bytes += store.narrow_span(span, &(0..=u64::MAX))?.0;
        }
        Ok(bytes)
    }

    fn next_sequence(&self) -> u64 {
        self.segments.sequences.end
    }

    /// The chain, if it reaches a target. It then ends at the segment of a position.
    fn reach(mut self, target: RestoreTarget) -> Option<Self> {
        let is_covered = match target {
            RestoreTarget::Latest => true,
            RestoreTarget::Time(at) => (self.first.name.unix_ms..=self.until_ms).contains(&at),
            RestoreTarget::Position(at) => {
                let has_segment = self.segments.sequences.contains(&at.sequence);
                self.segments.sequences.end = at.sequence.saturating_add(1);
                has_segment && at.timeline == self.timeline
            }
        };
        is_covered.then_some(self)
    }
}

impl StoredTimeline {
    fn new(id: TimelineId) -> Self {
        let (snapshots, runs) = (Vec::new(), Vec::new());
        Self { id, snapshots, runs, order_ms: id.start_ms, data_set: None, parent: None }
    }

    /// Its snapshots, and the ends of its runs. They include its oldest and its newest object.
    pub(super) fn known_objects(&self) -> impl Iterator<Item = &StoredObject> {
        self.snapshots.iter().chain(self.runs.iter().flat_map(|run| [&run.first, &run.last]))
    }

    /// The runs that have this segment, or later ones.
    fn runs_from(&self, sequence: u64) -> &[SegmentRun] {
        &self.runs[self.runs.partition_point(|run| run.last.name.sequence < sequence)..]
    }

    fn run_with(&self, sequence: u64) -> Option<&SegmentRun> {
        self.runs_from(sequence).first().filter(|run| run.sequences().contains(&sequence))
    }

    /// The chain that begins in this timeline with `first`.
    fn chain(&self, snapshot: StoredObject, first: StoredObject) -> RestoreChain {
        let ObjectName { timeline, sequence, unix_ms, .. } = first.name;
        let last = self.run_with(sequence).map(|run| run.last.name);
        let sequences = sequence..last.map_or(sequence, |last| last.sequence + 1);
        let until_ms = last.map_or(0, |last| last.unix_ms).max(unix_ms);
        let segments = SegmentSpan { timeline, sequences };
        RestoreChain { timeline, snapshot, inherited: Vec::new(), segments, first, until_ms }
    }

    fn until_ms(&self) -> u64 {
        let last = self.snapshots.last().into_iter().chain(self.runs.last().map(|run| &run.last));
        last.map(|object| object.name.unix_ms).max().unwrap_or(0)
    }
}

impl BackupCatalog {
    /// Lists one group of a cluster, or else the whole store.
    pub(crate) fn load(store: &BackupStore, group: Option<GroupId>) -> Result<Self, BackupError> {
        let listing = store.list(&group_folder(group))?;
        let (claims, damaged_claims) = read_claims(store, &listing.claims)?;
        Ok(Self { damaged_claims, ..Self::new(listing, claims) })
    }

    /// The claims are in the order of their numbers.
    pub(super) fn new(listing: StoreListing, claims: Vec<BackupClaim>) -> Self {
        let StoreListing { mut snapshots, mut runs, .. } = listing;
        snapshots.compact_sort();
        runs.compact_sort();
        runs.dedup_by(|next, run| run.join(next));
        let mut by_id = BTreeMap::new();
        for snapshot in snapshots {
            let id = snapshot.name.timeline;
            by_id.entry(id).or_insert_with(|| StoredTimeline::new(id)).snapshots.push(snapshot);
        }
        for run in runs {
            let id = run.first.name.timeline;
            by_id.entry(id).or_insert_with(|| StoredTimeline::new(id)).runs.push(run);
        }
        let mut parents = BTreeSet::new();
        for claim in &claims {
            let Some(timeline) = claim.timeline.and_then(|id| by_id.get_mut(&id)) else { continue };
            let earlier_ms = timeline.data_set.replace(claim.data_set).map(|_| timeline.order_ms);
            timeline.order_ms = claim.order_ms.max(earlier_ms.unwrap_or(0));
            // A timeline gets its parent before its children, so there is no cycle.
            parents.extend(claim.parent.map(|link| link.timeline));
            timeline.parent =
                timeline.parent.or(claim.parent.filter(|_| !parents.contains(&timeline.id)));
        }
        let mut timelines: Vec<_> = by_id.into_values().collect();
        timelines.compact_sort_by_key(|it| (it.id.group, it.order_ms, it.id));
        Self { timelines, claims, damaged_claims: Vec::new(), selected: None }
    }

    /// Whether a snapshot may lack damaged keys.
    pub(super) fn lacks_keys(&self, snapshot: ObjectName) -> bool {
        snapshot == snapshot.timeline.first_snapshot()
            && self.claims.iter().any(|it| it.lacks_keys && it.timeline == Some(snapshot.timeline))
    }

    /// The groups of a cluster, or `None` for another server.
    pub(crate) fn groups(&self) -> BTreeSet<Option<GroupId>> {
        self.timelines.iter().map(|timeline| timeline.id.group).collect()
    }

    /// Whether a cluster has the latest data, and not a server that it has replaced or that has
    /// replaced it. A server that began earlier may only have been left running.
    pub(super) fn ends_with_cluster(&self) -> bool {
        let last_times = |is_cluster: bool| {
            let timelines = self.timelines.iter().filter(|it| it.id.group.is_some() == is_cluster);
            timelines.map(|it| (it.until_ms(), it.id.start_ms)).max()
        };
        let Some((cluster_end_ms, cluster_start_ms)) = last_times(true) else { return false };
        last_times(false).is_none_or(|(end_ms, start_ms)| {
            let margin_ms = if start_ms > cluster_start_ms { 0 } else { CONCURRENT_MS };
            end_ms <= cluster_end_ms.saturating_add(margin_ms)
        })
    }

    pub(super) fn timeline(&self, id: TimelineId) -> Option<&StoredTimeline> {
        self.timelines.iter().find(|timeline| timeline.id == id)
    }

    /// All chains that end in a timeline, oldest first.
    pub(super) fn chains(&self, of: &StoredTimeline) -> Vec<RestoreChain> {
        let mut chains = Vec::new();
        if let Some(ParentLink { timeline: parent_id, sequence, .. }) = of.parent
            && let Some(parent) = self.timeline(parent_id)
            && let Some(run) = of.run_with(0)
        {
            let end =
                RestoreTarget::Position(StreamPosition { timeline: parent_id, sequence, index: 0 });
            for chain in self.chains(parent).into_iter().filter_map(|it| it.reach(end)) {
                let RestoreChain { snapshot, mut inherited, segments, .. } = chain;
                inherited.push(segments);
                chains.push(RestoreChain { inherited, ..of.chain(snapshot, run.first) });
            }
        }
        let own = of.snapshots.iter().map(|&snapshot| of.chain(snapshot, snapshot));
        // The slots of a cluster are in the segments.
        chains.extend(own.filter(|it| of.id.group.is_none() || !it.segments.sequences.is_empty()));
        chains
    }

    /// The times that a timeline can restore.
    pub(crate) fn ranges(&self, timeline: &StoredTimeline) -> Vec<RangeInclusive<u64>> {
        let mut ranges: Vec<RangeInclusive<u64>> = Vec::new();
        for chain in self.chains(timeline) {
            let from = chain.first.name.unix_ms;
            let joined = ranges.pop_if(|last| last.end().saturating_add(1) >= from);
            ranges.push(joined.map_or(from, |last| *last.start())..=chain.until_ms);
        }
        ranges
    }

    /// The earliest time that a claim's data set can be restored to without these sorted snapshots,
    /// or 0.
    pub(super) fn earliest_ms(&self, claim: &BackupClaim, expired: &[ObjectName]) -> u64 {
        self.of_group(claim.group)
            .filter(|timeline| timeline.data_set.is_none_or(|id| id == claim.data_set))
            .flat_map(|timeline| self.chains(timeline))
            .filter(|chain| expired.binary_search(&chain.snapshot.name).is_err())
            .map(|chain| chain.first.name.unix_ms)
            .min()
            .unwrap_or(0)
    }

    /// A timeline's segments from its oldest chain on, or from its last snapshot before a time.
    /// Retention is about to delete those before any chain.
    pub(crate) fn needed_segments(&self, of: &StoredTimeline, since_ms: u64) -> Vec<SegmentSpan> {
        let snapshot = of.snapshots.iter().rfind(|snapshot| snapshot.name.unix_ms < since_ms);
        let first = self.first_sequence(of).max(snapshot.map(|it| it.name.sequence));
        let Some(first) = first else { return Vec::new() };
        let runs = of.runs_from(first).iter().filter(|run| run.last.name.unix_ms >= since_ms);
        runs.map(|run| run.span_from(first)).collect()
    }

    fn first_sequence(&self, of: &StoredTimeline) -> Option<u64> {
        let first = self.chains(of).first().map(|chain| chain.first);
        first.iter().chain(of.snapshots.first()).map(|object| object.name.sequence).min()
    }

    /// The newest snapshot from which a timeline can be restored up to this segment, or beyond.
    pub(super) fn base_of(&self, id: TimelineId, next_sequence: u64) -> Option<StoredObject> {
        let last = self.chains(self.timeline(id)?).pop();
        last.filter(|chain| chain.next_sequence() >= next_sequence).map(|chain| chain.snapshot)
    }

    /// Whether a later timeline had begun by this time. Then two servers were primaries at once, or
    /// a clock was set back.
    pub(crate) fn is_superseded(&self, id: TimelineId, unix_ms: u64) -> bool {
        let mut later = self.of_group(id.group).rev().take_while(|other| other.id != id);
        later.any(|other| other.id.start_ms <= unix_ms)
    }

    /// The other timelines that cover any of these times.
    pub(crate) fn rivals(&self, id: TimelineId, times: RangeInclusive<u64>) -> Vec<TimelineId> {
        let (first, last) = times.into_inner();
        let covers = |of: &&StoredTimeline| {
            self.ranges(of).iter().any(|it| *it.start() <= last && first <= *it.end())
        };
        self.of_group(id.group).filter(covers).map(|it| it.id).filter(|it| *it != id).collect()
    }

    /// Whether the latest data is unknown, because only clocks order the last timelines, and one
    /// ends in the future.
    pub(super) fn has_future_timeline(&self, group: Option<GroupId>, now_ms: u64) -> bool {
        let unclaimed = || self.of_group(group).rev().take_while(|it| it.data_set.is_none());
        self.selected.is_none()
            && unclaimed().count() > 1
            && unclaimed().any(|timeline| timeline.until_ms() > now_ms + CONCURRENT_MS)
    }

    /// Describes each place at which objects are missing.
    pub(crate) fn missing_objects(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for timeline @ StoredTimeline { id, parent, .. } in &self.timelines {
            let Some(mut next) = self.first_sequence(timeline) else {
                // An interrupted retention leaves segments only before the oldest snapshot.
                let mut earlier = self.of_group(id.group).take_while(|other| other.id != *id);
                let is_last =
                    self.of_group(id.group).next_back().is_some_and(|last| last.id == *id);
                if is_last || earlier.any(|other| !other.snapshots.is_empty()) {
                    let base =
                        parent.map(|link| format!("objects that join it to {}", link.timeline));
                    problems
                        .push(format!("{id} lacks {}", base.as_deref().unwrap_or("its snapshot")));
                }
                continue;
            };
            for run in timeline.runs_from(next) {
                let name = run.first.name;
                if name.sequence > next {
                    problems.push(format!("{id} lacks segment {next}: the next one is {name}"));
                }
                next = run.sequences().end;
            }
        }
        problems
    }

    /// The chains that restore a target, shortest first. There is at least one.
    pub(super) fn chains_for(
        &self,
        group: Option<GroupId>,
        target: RestoreTarget,
    ) -> Result<Vec<RestoreChain>, BackupError> {
        let selected = self.selected.filter(|id| id.group == group);
        let candidates = || self.of_group(group).filter(|it| selected.is_none_or(|id| id == it.id));
        let end_ms = candidates().map(StoredTimeline::until_ms).max().unwrap_or(0);
        for timeline in candidates().rev() {
            let chains = self.chains(timeline).into_iter().rev();
            let mut chains: Vec<_> = chains.filter_map(|chain| chain.reach(target)).collect();
            if let RestoreTarget::Latest = target {
                if timeline.data_set.is_none() && end_ms - timeline.until_ms() > CONCURRENT_MS {
                    continue;
                }
                // Older data must not pass for the latest.
                let end = timeline.runs.last().map(|run| run.sequences().end);
                let end = end.max(chains.first().map(RestoreChain::next_sequence));
                chains.retain(|chain| Some(chain.next_sequence()) == end);
                if chains.is_empty() && end.is_some() {
                    break;
                }
            }
            if !chains.is_empty() {
                return Ok(chains);
            }
        }
        let backup =
            group.map_or("The backup".to_owned(), |id| format!("The backup of group {id}"));
        Err(BackupError::NotCovered(match target {
            RestoreTarget::Latest if end_ms == 0 => format!("{backup} is empty"),
            RestoreTarget::Latest => {
                format!("{backup} lacks objects at its end{}", self.nearest_times(group, end_ms))
            }
            RestoreTarget::Time(at) => format!(
                "{backup} does not cover {}{}",
                format_time(at),
                self.nearest_times(group, at)
            ),
            RestoreTarget::Position(at) => format!("{backup} does not cover {at}"),
        }))
    }

    pub(super) fn of_group(
        &self,
        group: Option<GroupId>,
    ) -> impl DoubleEndedIterator<Item = &StoredTimeline> {
        self.timelines.iter().filter(move |timeline| timeline.id.group == group)
    }

    fn nearest_times(&self, group: Option<GroupId>, unix_ms: u64) -> String {
        let ranges: Vec<_> = self.of_group(group).flat_map(|it| self.ranges(it)).collect();
        let earlier = ranges.iter().map(|range| *range.end()).filter(|end| *end <= unix_ms).max();
        let later = ranges.iter().map(|range| *range.start()).filter(|at| *at > unix_ms).min();
        let describe = |(side, time): (&str, Option<u64>)| {
            Some(format!(". The nearest {side} time is {}", format_time(time?)))
        };
        [("earlier", earlier), ("later", later)].into_iter().filter_map(describe).collect()
    }
}
