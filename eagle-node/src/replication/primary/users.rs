//! Keeps the writes after a change of the shared users from those who must not see them.

use super::ReplicationSource;
use crate::{acl::NODE_USER, replication::user_barrier};

impl ReplicationSource {
    /// Puts the version of the users into the stream, if that has changed.
    pub(super) fn announce_users(&mut self) {
        let version = self.shared.cluster.users_version();
        if version != self.announced_users && self.is_active && !self.is_relayed {
            self.backlog.append(&user_barrier::encode_barrier(version));
            self.announced_users = version;
        }
    }

    /// Ends the links of deleted users. Their cores do that too, but perhaps after the next write.
    pub(super) fn drop_revoked_links(&mut self) {
        let version = self.shared.cluster.users_version();
        if std::mem::replace(&mut self.checked_users, version) != version {
            let (_, config) = self.shared.config();
            self.links.retain(|link| {
                let user = link.sync_request.handshake.user.as_ref();
                user.is_none_or(|it| {
                    it.name() == NODE_USER || config.acl.find_same_user(it).is_some()
                })
            });
        }
    }
}
