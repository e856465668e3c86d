//! Lets a promoted replica continue its primary's timeline without a snapshot.
//!
//! ```text
//!   parent   [ 7 ][ 8 ]┊(not uploaded)
//!   backlog      ├─────┼──────────────┤ promotion
//!   child              [ 0: bridge    ][ 1 ][ 2 ]
//! ```
//!
//! A segment ends with its replication offset. The *bridge* is the replica's backlog from there on.
//! The times of its writes are unknown, so the child restores only times after the promotion.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    claim::{ClaimHistory, ParentLink},
    error::BackupError,
    name::{ObjectKind, TimelineId},
    reader::WriteScanner,
    segment::{RecordKind, SegmentRecord, read_records},
    spool::BackupSpool,
    store::{BackupStore, StoredObject},
};
use crate::{
    client::request_parser::SPLIT_MULTI_END,
    replication::{primary::SavedBacklog, replica::relay::ReplPosition},
    shared::replication::replication_id::ReplicationId,
};

/// How many of the last claims, and of the last segments of each, are tried. The last ones may have
/// writes that the replica lacks.
const CANDIDATES_MAX: usize = 4;

/// The payload of a [`RecordKind::Offset`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StreamOffset {
    id: Arc<str>,
    pub(super) offset: u64,
    /// The database that is selected there.
    pub(super) db: u64,
}

impl From<ReplPosition> for StreamOffset {
    fn from(position: ReplPosition) -> Self {
        Self { id: position.id, offset: position.end, db: position.db }
    }
}

/// Finds the parent of a timeline, and spools the bridge. `None` if the backlog reaches no parent.
pub(super) fn write_bridge(
    store: &BackupStore,
    history: &ClaimHistory,
    spool: &BackupSpool,
    child: TimelineId,
) -> Result<Option<ParentLink>, BackupError> {
    let Some(backlog) = spool.read_backlog(child) else { return Ok(None) };
    let Some((parent, db)) = find_parent(store, history, &backlog)? else { return Ok(None) };
    let commands = &backlog.bytes[(parent.offset - backlog.start) as usize..];
    let (payload, unix_ms) = (&[commands, SPLIT_MULTI_END].concat(), child.start_ms - 1);
    let record = SegmentRecord { kind: RecordKind::Commands, unix_ms, db: db as u32, payload };
    let name = child.object(ObjectKind::Segment, 0, child.start_ms);
    if WriteScanner::new(name).scan(record, |_| Ok(())).is_err() {
        return Ok(None);
    }
    spool.write_segment(name, record)?;
    Ok(Some(parent))
}

/// The last stored segment that ends within the backlog, and the database at its end.
fn find_parent(
    store: &BackupStore,
    history: &ClaimHistory,
    backlog: &SavedBacklog,
) -> Result<Option<(ParentLink, u64)>, BackupError> {
    let ids =
        ReplicationId { id: backlog.position.id.clone(), previous: backlog.previous_id.clone() };
    for timeline in history.claims.iter().rev().filter_map(|it| it.timeline).take(CANDIDATES_MAX) {
        let objects = store.list_end(timeline)?.into_iter().rev();
        for segment in objects.filter(|it| it.name.kind == ObjectKind::Segment).take(CANDIDATES_MAX)
        {
            if let Some(StreamOffset { id, offset, db }) = read_end_offset(store, segment)?
                && ids.covers(&id, offset)
                && (backlog.start..=backlog.position.end).contains(&offset)
            {
                let sequence = segment.name.sequence;
                return Ok(Some((ParentLink { timeline, sequence, offset }, db)));
            }
        }
    }
    Ok(None)
}

/// A segment that is damaged, or was recovered after a crash, has none.
fn read_end_offset(
    store: &BackupStore,
    segment: StoredObject,
) -> Result<Option<StreamOffset>, BackupError> {
    let (StoredObject { name, bytes, .. }, mut found) = (segment, None);
    let result = read_records(name, &store.read([(name, 0..bytes)].into_iter())?[0], |record| {
        if record.kind == RecordKind::Offset {
            found = Some(record.parse_json(name)?);
        }
        Ok(())
    });
    Ok(result.ok().and(found))
}
