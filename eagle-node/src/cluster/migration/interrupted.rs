//! Recovers slots whose key-by-key migration was interrupted
//! ([`crate::shared::cluster::migration::keys`]).
//!
//! ```text
//!   fence old connections ─▶ find keys on both nodes ─▶ MIGRATE REPLACE them ─▶ resume writes
//! ```
//!
//! A slot is *interrupted* if a failed `MIGRATE` may have left keys on both nodes. Clients have
//! only seen the source's copy of such a key, so it replaces the target's. To *fence* is to make
//! the target reject earlier connections, on which a late `RESTORE` could arrive.

use std::{io, thread};

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;

use super::{
    POLL_INTERVAL, RETRY_DELAY, SlotMigrator, error::MigrationError,
    migrate_command::fence_old_connections, receipt::DueReceipts,
};
use crate::{client::connection::ServerConnection, shared::cluster::ClusterView, topology::NodeId};

/// The number of keys that are looked up or migrated together.
const BATCH_KEYS: usize = 100;
/// The timeout of `MIGRATE`, in milliseconds.
const TIMEOUT_MS: &[u8] = b"10000";

/// The reply, unless it is an error.
fn check_reply(reply: RespValue) -> Result<RespValue, MigrationError> {
    let RespValue::Error(line) = reply else { return Ok(reply) };
    let line = String::from_utf8_lossy(&line).into_owned();
    match line.contains("NOAUTH") || line.contains("NOPERM") {
        true => Err(MigrationError::AccessDenied(line)),
        false => Err(MigrationError::ErrorReply(line)),
    }
}

impl SlotMigrator {
    /// Recovers interrupted slots until the node shuts down.
    pub(super) fn recover_interrupted_slots(&self) {
        let (migrations, mut logged) =
            (&self.shared.cluster.migrations.key_migrations, String::new());
        let mut receipts = DueReceipts::default();
        while !self.listeners.is_closed() {
            thread::sleep(POLL_INTERVAL);
            let mut has_failed = !self.add_due_receipts(&mut receipts);
            for slot in migrations.interrupted() {
                // Counts interruptions. `resume` does nothing if there is another one meanwhile.
                let generation = migrations.generation();
                let Some(view) = self.view_if_primary() else { break };
                let number = slot.get();
                match self.recover_slot(&view, slot) {
                    Ok(()) => logged.clear(),
                    Err(MigrationError::AccessDenied(reason)) => tracing::warn!(
                        "Keys of slot {number} may be on two nodes, and the target replied '{reason}'. \
                         Set masterauth, and run 'redis-cli --cluster fix'"
                    ),
                    Err(error) => {
                        let reason = error.to_string();
                        if logged != reason {
                            tracing::warn!(
                                "Writes to slot {number} are refused until the target of its \
                                 migration answers: {reason}"
                            );
                        }
                        (logged, has_failed) = (reason, true);
                        continue;
                    }
                }
                migrations.resume(slot, generation);
            }
            if has_failed {
                thread::sleep(RETRY_DELAY / 4);
            }
        }
    }

    fn recover_slot(&self, view: &ClusterView, slot: SlotId) -> Result<(), MigrationError> {
        let importer = view.topology.key_migration(slot).and_then(|migration| migration.importing);
        // A `SETSLOT` that raced with a failover names the former primary.
        let primary_of = |node: NodeId| view.topology.group_of(node).map(|group| group.primary);
        let importer = importer.and_then(|(into, _)| primary_of(into));
        let target = view.migrates_to(slot).and_then(primary_of);
        let Some(node) = target.filter(|_| target == importer) else { return Ok(()) };
        let (mut target, credentials) = self.connect_to(view, node)?;
        fence_old_connections(&mut target, &self.shared, RETRY_DELAY)
            .map_err(MigrationError::Fence)?;
        // An in-process client connection to this node's core 0.
        let mut local = ServerConnection::loopback(self.listeners.connect(0)?);
        let (number, all) = (slot.get().to_string(), u32::MAX.to_string());
        let listed =
            local.call(&[b"CLUSTER", b"GETKEYSINSLOT", number.as_bytes(), all.as_bytes()])?;
        let RespValue::Array(keys) = check_reply(listed)? else {
            return Err(io::Error::from(io::ErrorKind::InvalidData).into());
        };
        let uses_tls = self.shared.config().1.cluster.uses_tls;
        let addresses = &view.topology.node(node).expect("this node has connected to it").addresses;
        let port = addresses.port_of(slot, uses_tls).to_string();
        let mut migrate: Vec<&[u8]> = vec![b"MIGRATE", addresses.host.as_bytes(), port.as_bytes()];
        migrate.extend([&b""[..], b"0", TIMEOUT_MS, b"REPLACE"]);
        if let Some([user, password]) = &credentials {
            migrate.extend([&b"AUTH2"[..], user, password]);
        }
        migrate.push(b"KEYS");
        for keys in keys.chunks(BATCH_KEYS) {
            let duplicates = find_duplicates(&mut target, keys)?;
            if !duplicates.is_empty() {
                check_reply(local.call(&[&migrate[..], &duplicates].concat())?)?;
                let count = duplicates.len();
                tracing::info!("{count} keys of slot {number} were on both nodes, and have moved");
            }
        }
        Ok(())
    }
}

/// The source's keys that the target also has.
fn find_duplicates<'k>(
    target: &mut ServerConnection,
    keys: &'k [RespValue],
) -> Result<Vec<&'k [u8]>, MigrationError> {
    let names = keys.iter().filter_map(|key| match key {
        RespValue::Bulk(name) => Some(&name[..]),
        _ => None,
    });
    for name in names.clone() {
        target.send(&[b"ASKING"])?;
        target.send(&[b"EXISTS", name])?;
    }
    let mut duplicates = Vec::new();
    for name in names {
        check_reply(target.read_reply()?)?;
        if check_reply(target.read_reply()?)? != RespValue::Integer(0) {
            duplicates.push(name);
        }
    }
    Ok(duplicates)
}
