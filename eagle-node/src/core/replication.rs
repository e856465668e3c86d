//! The session state of a replica: its handshake, and whether it is attached to the replication
//! stream.
//!
//! ```text
//!  REPLCONF ... ─▶ ReplicaHandshake ─▶ PSYNC, SYNC ─▶ SyncRequest ─▶ the replication thread writes
//!                                                                    the session still reads REPLCONF ACK
//! ```

use std::sync::Arc;

use eagle_shard::{spec::DataType, types::TYPES};

use crate::{
    acl::AclUser,
    origin::ConnId,
    release::FeatureVersion,
    shared::replication::data_set::DataSetId,
    shared::replication::replicas::SyncFormats,
    topology::{NodeId, SlotSet},
};

/// The largest request for a rewind.
pub const REWIND_BYTES_MAX: usize = 16 << 20;

/// Followed by its name, the capability of a replica that has a registered type.
pub(crate) const TYPE_CAPABILITY: &str = "eagle-type-";
/// The releases up to this pool format announce no types, so they cannot be told apart. A replica
/// is assumed to have the types up to it: otherwise its last release could not stay in sync.
const UNANNOUNCED_FORMAT_MAX: u32 = 9;

/// The information that a replica has sent in its handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaHandshake {
    /// The port on which it listens.
    pub port: u16,
    /// It has sent a listening port, even if that is 0. All servers do.
    pub has_sent_port: bool,
    /// The address of its connection.
    pub peer_ip: String,
    /// The user that it is authenticated as, once it is attached.
    pub user: Option<Arc<AclUser>>,
    /// It is an EagleDB (`capa eagledb`).
    pub is_eagledb: bool,
    /// The registered types that it has announced, as a bit for each.
    pub announced_types: u64,
    /// The newest feature version that it supports, if it is an EagleDB.
    pub feature_version_max: FeatureVersion,
    /// The feature version that it has got from this node.
    pub sent_feature_version: Option<FeatureVersion>,
    /// The ID of the data set that it has got from this node.
    pub sent_data_set: Option<DataSetId>,
    /// It syncs its pools at once after `REPLCONF GETACK` (`capa eagle-fsync`).
    pub syncs_on_request: bool,
    /// It takes a snapshot without the damaged keys, and lists them (`capa eagle-damaged`).
    pub lists_damaged_keys: bool,
    /// The address that it announces. If empty, the address of its connection applies.
    pub ip: String,
    /// It supports changes of the replication ID (`capa psync2`).
    pub supports_psync2: bool,
    /// It wants only a snapshot, without the stream.
    pub wants_snapshot_only: bool,
    /// Its major version. Valkey 8 and later send it.
    pub version: Option<u64>,
    /// It is Redis 8 or later: only these send `capa rdb-channel-repl`.
    pub is_redis_8: bool,
    /// Set if it wants no keys (`rdb-filter-only`): whether it wants function libraries.
    pub functions_only_filter: Option<bool>,
    /// Its node ID in this cluster.
    pub node: Option<NodeId>,
    /// The epoch at which the primary that it replicates was elected.
    pub primary_epoch: u64,
    /// If not empty, it wants only the keys of these slots, and is not a replica.
    pub slots: SlotSet,
    /// It is a thread of this node, and reads the full sync file itself instead of receiving it.
    pub reads_snapshot_file: bool,
    /// It was the primary of this server, and says so.
    pub is_former_primary: bool,
    /// Its encoded request for a rewind, which it prefers to a full sync.
    pub rewind_request: Option<Arc<[u8]>>,
    /// It is attached to the replication stream.
    pub(crate) is_attached: bool,
    /// The session only describes the link to this server's own primary.
    pub(crate) is_primary_link: bool,
}

impl ReplicaHandshake {
    /// Stores the request of a former primary. One that is too large gets a full sync.
    pub(crate) fn request_rewind(&mut self, request: &[u8]) {
        self.is_former_primary = true;
        self.rewind_request = (request.len() <= REWIND_BYTES_MAX).then(|| request.into());
    }

    /// Records a capability, if it names a registered type.
    pub(crate) fn announce_type(&mut self, capability: &[u8]) {
        let name = capability.strip_prefix(TYPE_CAPABILITY.as_bytes());
        let index = TYPES.iter().position(|data_type| name == Some(data_type.name().as_bytes()));
        self.announced_types |= index.map_or(0, |index| 1 << index);
    }

    /// The registered types that it has, if it is an EagleDB.
    pub(crate) fn eagledb_types(&self) -> Option<impl Iterator<Item = &'static DataType>> {
        let types = TYPES.iter().copied().filter(|data_type| {
            self.announced_types & (1 << data_type.index()) != 0
                || data_type.format_version <= UNANNOUNCED_FORMAT_MAX
        });
        (self.is_eagledb || self.node.is_some()).then_some(types)
    }

    /// Whether it reads the stream, and is neither an EagleDB nor a Valkey.
    pub(crate) fn may_be_redis(&self) -> bool {
        let is_other = self.eagledb_types().is_some() || self.version.is_some();
        !(is_other || self.wants_snapshot_only || self.reads_snapshot_file) && self.slots.is_empty()
    }

    /// Whether it is a server that loads the data and may not support all types. Tools only store
    /// or parse the data.
    #[must_use]
    pub fn may_lack_types(&self) -> bool {
        let is_server = self.supports_psync2 && self.has_sent_port && !self.wants_snapshot_only;
        let takes_all_keys = self.slots.is_empty() && self.functions_only_filter.is_none();
        let has_all = self.eagledb_types().is_some_and(|types| types.count() == TYPES.len());
        is_server && takes_all_keys && !has_all
    }
}

/// A session's request to attach to the replication stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncRequest {
    /// Its connection.
    pub conn: ConnId,
    /// Its client ID.
    pub client: u64,
    /// The replica's address.
    pub ip: String,
    /// Its handshake.
    pub handshake: ReplicaHandshake,
    /// The replication ID and first offset that it requests (`PSYNC`). `None` for `SYNC`: such a
    /// replica never acknowledges.
    pub psync_position: Option<(String, i64)>,
}

impl SyncRequest {
    /// The snapshot format for its full sync. `assumes_field_expiry`: assume that a replica that
    /// sends no version supports field expiry.
    #[must_use]
    pub fn snapshot_format(&self, assumes_field_expiry: bool) -> SyncFormats {
        let info = &self.handshake;
        // Redis has sent `capa psync2` since 4.0. Tools do not, and read any format version.
        let is_tool = !info.supports_psync2 && (info.port > 0 || self.psync_position.is_none());
        match info.version {
            _ if !info.slots.is_empty() => SyncFormats::SLOTS,
            _ if info.functions_only_filter == Some(true) => SyncFormats::FUNCTIONS,
            _ if info.functions_only_filter == Some(false) => SyncFormats::NOTHING,
            Some(9..) => SyncFormats::VALKEY,
            _ if info.wants_snapshot_only => SyncFormats::REDIS,
            None if info.is_redis_8 || is_tool || assumes_field_expiry => SyncFormats::REDIS,
            _ => SyncFormats::NO_FIELD_EXPIRY,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_get_a_snapshot_format_they_support() {
        // The format depends on the handshake. Redis 7.0 and 7.4 send the same one, so only the
        // operator knows whether field expiry would make the replica lose its data.
        let redis =
            ReplicaHandshake { port: 1, supports_psync2: true, ..ReplicaHandshake::default() };
        let slots: SlotSet = "5-7".parse().expect("slots");
        let valkey = |version| ReplicaHandshake { version: Some(version), ..redis.clone() };
        let (nothing, psync_position) = (ReplicaHandshake::default(), Some(("?".to_owned(), -1)));
        for (handshake, psync_position, expected) in [
            (redis.clone(), &psync_position, SyncFormats::NO_FIELD_EXPIRY),
            (
                ReplicaHandshake { is_redis_8: true, ..redis.clone() },
                &psync_position,
                SyncFormats::REDIS,
            ),
            (valkey(8), &psync_position, SyncFormats::NO_FIELD_EXPIRY),
            (valkey(9), &psync_position, SyncFormats::VALKEY),
            (valkey(10), &psync_position, SyncFormats::VALKEY),
            (nothing.clone(), &psync_position, SyncFormats::NO_FIELD_EXPIRY),
            (nothing.clone(), &None, SyncFormats::REDIS),
            (ReplicaHandshake { port: 1, ..nothing.clone() }, &psync_position, SyncFormats::REDIS),
            (
                ReplicaHandshake { wants_snapshot_only: true, ..redis.clone() },
                &None,
                SyncFormats::REDIS,
            ),
            (ReplicaHandshake { slots, ..redis.clone() }, &psync_position, SyncFormats::SLOTS),
            (
                ReplicaHandshake { functions_only_filter: Some(true), ..nothing },
                &None,
                SyncFormats::FUNCTIONS,
            ),
        ] {
            let conn = ConnId { index: 0, generation: 0 };
            let sync_request = SyncRequest {
                conn,
                client: 1,
                ip: String::new(),
                handshake,
                psync_position: psync_position.clone(),
            };
            assert_eq!(sync_request.snapshot_format(false), expected, "{sync_request:?}");
            let has_no_version = expected == SyncFormats::NO_FIELD_EXPIRY
                && sync_request.handshake.version.is_none();
            let trusted = if has_no_version { SyncFormats::REDIS } else { expected };
            assert_eq!(sync_request.snapshot_format(true), trusted, "{sync_request:?}");
        }
    }
}
