//! A *receipt* records which point of its importer's backup a source needs.
//!
//! The source adds one to its replication stream before it deletes the keys of a `MIGRATE`, so it
//! also survives a failover. One without keys follows each snapshot of the backup, and stands for
//! all earlier moves, whose receipts a crash or the retention may have removed. A receipt is the
//! argument of a `PING`, which any replica ignores.

use std::sync::atomic::Ordering;

use eagle_resp::{RespValue, encode, number::parse_u64};
use eagle_shard::slot::SlotId;

use super::SlotMigrator;
use crate::{
    client::request_parser::iter_args,
    import::files::unix_ms,
    shared::{cluster::ClusterView, replication::backup::BackupPoint},
    topology::{GroupId, NodeId},
};

const PREFIX: &[u8] = b"eagle-moved";
/// If the importer's time is unknown, its clock is taken to be this much ahead at most.
pub(crate) const ASSUMED_SKEW_MS: u64 = 1000;

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct MigrationReceipt<'a> {
    pub(crate) slot: SlotId,
    /// The importer, whose backup has the keys from that point on.
    pub(crate) group: GroupId,
    pub(crate) point: BackupPoint,
    pub(crate) db: u64,
    pub(crate) keys: Vec<&'a [u8]>,
}

impl<'a> MigrationReceipt<'a> {
    /// Its command.
    fn encode(&self) -> Vec<u8> {
        let numbers = [self.slot.get().into(), self.point.timeline_ms, self.point.unix_ms, self.db];
        let numbers = numbers.map(|number| number.to_string());
        let (group, numbers) = (self.group.to_string(), numbers.each_ref().map(String::as_bytes));
        let fields = [&[group.as_bytes()][..], &numbers, &self.keys].concat();
        encode(&[b"PING", &[PREFIX, &encode(&fields)].concat()])
    }

    /// Parses the argument of a `PING`.
    pub(crate) fn parse(argument: &'a [u8]) -> Option<Self> {
        let mut fields = iter_args(argument.strip_prefix(PREFIX)?);
        let group = str::from_utf8(fields.next()?).ok()?.parse().ok()?;
        let mut number = || parse_u64(fields.next()?);
        let slot = SlotId::new(number()?.try_into().ok()?)?;
        let point = BackupPoint { timeline_ms: number()?, unix_ms: number()? };
        Some(Self { slot, group, point, db: number()?, keys: fields.collect() })
    }
}

/// The receipts that are due after a snapshot.
#[derive(Debug, Default)]
pub(super) struct DueReceipts {
    snapshots: u64,
    slots: Vec<SlotId>,
}

impl SlotMigrator {
    /// Adds the receipt for keys that the other group of their slot has acknowledged, if there is a
    /// backup. That group is asked only if it still `responds`.
    pub(crate) fn add_receipt(&self, db: u64, keys: Vec<&[u8]>, responds: bool) {
        let slot = SlotId::of(keys[0]);
        if !self.shared.config().1.backup.url.is_empty()
            && let Some(view) = self.shared.cluster.view()
            && let Some((group, node)) = other_group(&view, slot)
        {
            let assumed = || BackupPoint::at(unix_ms() + ASSUMED_SKEW_MS);
            let point = responds.then(|| self.request_point(&view, node)).flatten();
            let point = point.unwrap_or_else(assumed);
            (self.propagate)(MigrationReceipt { slot, group, point, db, keys }.encode());
        }
    }

    /// Adds one for each open slot after a snapshot. Returns whether all are added.
    pub(super) fn add_due_receipts(&self, due: &mut DueReceipts) -> bool {
        let snapshots = self.shared.backup_clock.snapshots.load(Ordering::Relaxed);
        if snapshots == due.snapshots && due.slots.is_empty() {
            return true;
        }
        let Some(view) = self.shared.cluster.view() else { return true };
        if std::mem::replace(&mut due.snapshots, snapshots) != snapshots {
            let open = view.topology.key_migrations().map(|(slot, _)| slot);
            let group = view.topology.group_of(view.me).filter(|group| group.primary == view.me);
            // A group that was left with keys may be sending them to their owner.
            let left = group.and_then(|group| view.topology.ended_imports().get(&group.id));
            let may_send = |slot: &SlotId| {
                view.topology.owner(*slot) == Some(view.me)
                    || left.is_some_and(|left| left.slots.contains(*slot))
            };
            due.slots = open.filter(may_send).collect();
        }
        due.slots.retain(|&slot| {
            let Some((group, node)) = other_group(&view, slot) else { return false };
            let Some(point) = self.request_point(&view, node) else { return true };
            (self.propagate)(
                MigrationReceipt { slot, group, point, db: 0, keys: Vec::new() }.encode(),
            );
            false
        });
        due.slots.is_empty()
    }

    /// The user of a `MIGRATE` may have no right to ask, so this node logs in as itself.
    fn request_point(&self, view: &ClusterView, node: NodeId) -> Option<BackupPoint> {
        let (mut connection, _) = self.connect_to(view, node).ok()?;
        let RespValue::Array(reply) = connection.call(&[b"CLUSTER", b"SYNCSLOTS", b"TIME"]).ok()?
        else {
            // 0.4.0 lacks the command.
            return Some(BackupPoint::at(unix_ms() + ASSUMED_SKEW_MS));
        };
        let [RespValue::Integer(timeline_ms), RespValue::Integer(unix_ms)] = reply[..] else {
            return None;
        };
        Some(BackupPoint { timeline_ms: timeline_ms as u64, unix_ms: unix_ms as u64 })
    }
}

/// The group to which this node moves keys of a slot, with its primary: the importer, or the owner.
fn other_group(view: &ClusterView, slot: SlotId) -> Option<(GroupId, NodeId)> {
    let importer = || {
        let migration = view.topology.key_migration(slot)?;
        migration.importing.map(|(node, _)| node).or(migration.migrating_to)
    };
    let node = view.topology.owner(slot).filter(|owner| *owner != view.me).or_else(importer)?;
    view.topology.group_of(node).map(|group| (group.id, group.primary))
}
