//! A *receipt* records which point of its importer's stream a `MIGRATE` needs.
//!
//! The source adds it to its replication stream before it deletes the keys, so it also survives a
//! failover. It is the argument of a `PING`, which any replica ignores.

use eagle_resp::{RespValue, encode, number::parse_u64};
use eagle_shard::slot::SlotId;

use super::SlotMigrator;
use crate::{client::request_parser::iter_args, import::files::unix_ms};

const PREFIX: &[u8] = b"eagle-moved";
/// If the importer's time is unknown, its clock is taken to be this much ahead at most.
pub(crate) const ASSUMED_SKEW_MS: u64 = 1000;

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct MigrationReceipt<'a> {
    /// The importer's time after it has acknowledged the keys. Its backup has them from then on.
    pub(crate) importer_ms: u64,
    pub(crate) db: u64,
    pub(crate) keys: Vec<&'a [u8]>,
}

impl<'a> MigrationReceipt<'a> {
    /// Its command.
    fn encode(&self) -> Vec<u8> {
        let numbers = [self.importer_ms, self.db].map(|number| number.to_string());
        let fields = [&numbers.each_ref().map(String::as_bytes)[..], &self.keys].concat();
        encode(&[b"PING", &[PREFIX, &encode(&fields)].concat()])
    }

    /// Parses the argument of a `PING`.
    pub(crate) fn parse(argument: &'a [u8]) -> Option<Self> {
        let mut fields = iter_args(argument.strip_prefix(PREFIX)?);
        let (importer_ms, db) = (parse_u64(fields.next()?)?, parse_u64(fields.next()?)?);
        Some(Self { importer_ms, db, keys: fields.collect() })
    }
}

impl SlotMigrator {
    /// The command with the receipt for keys that the other group of their slot has acknowledged.
    /// `None` without a backup or such a group. That is asked for its time only if it `responds`.
    pub(crate) fn request_receipt(
        &self,
        db: u64,
        keys: Vec<&[u8]>,
        responds: bool,
    ) -> Option<Vec<u8>> {
        let has_backup = !self.shared.config().1.backup.url.is_empty();
        let (view, slot) =
            (self.shared.cluster.view().filter(|_| has_backup)?, SlotId::of(keys[0]));
        let topology = &view.topology;
        let importer = || {
            let migration = topology.key_migration(slot)?;
            migration.importing.map(|(node, _)| node).or(migration.migrating_to)
        };
        let node = topology.owner(slot).filter(|owner| *owner != view.me).or_else(importer)?;
        let primary = topology.group_of(node)?.primary;
        // The user of the `MIGRATE` may have no right to ask, so this node logs in as itself.
        let request_time = || {
            let (mut connection, _) = self.connect_to(&view, primary).ok()?;
            match connection.call(&[b"CLUSTER", b"SYNCSLOTS", b"TIME"]) {
                Ok(RespValue::Integer(unix_ms)) => u64::try_from(unix_ms).ok(),
                _ => None,
            }
        };
        let importer_ms = responds.then(request_time).flatten();
        let importer_ms = importer_ms.unwrap_or_else(|| unix_ms() + ASSUMED_SKEW_MS);
        Some(MigrationReceipt { importer_ms, db, keys }.encode())
    }
}
