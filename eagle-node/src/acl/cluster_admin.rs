//! Whose password admits a node to a cluster or failover group.
//!
//! A member reads all data and defines users. So the password must be that of a *cluster admin*: a
//! user who may run `ACL SETUSER`, and could therefore give itself these rights. If no user may, it
//! is the default user.

use eagle_resp::OwnedArgs;
use eagle_shard::{call::DbId, search::IndexCatalog};

use super::{Acl, AclUser, DEFAULT_USER};
use crate::table::{self, FoundCommand};

impl Acl {
    /// The user of this name, if it is a cluster admin.
    pub(crate) fn cluster_admin(&self, name: &[u8]) -> Option<&AclUser> {
        let args = OwnedArgs::from_iter([&b"ACL"[..], b"SETUSER", DEFAULT_USER]);
        let (args, indexes) = (args.as_args(), IndexCatalog::default());
        let FoundCommand::Command(row) = table::find(args) else { unreachable!("it has a row") };
        let is_admin = |user: &AclUser| {
            !user.is_disabled() && user.check(row, args, DbId(0), &indexes).is_ok()
        };
        let user = self.user(name)?;
        (is_admin(user) || name == DEFAULT_USER && !self.users().any(|other| is_admin(other)))
            .then_some(user)
    }

    /// Whether this is the login of a cluster admin.
    pub(crate) fn accepts_cluster_admin(&self, name: &[u8], password: &[u8]) -> bool {
        self.cluster_admin(name).is_some_and(|user| user.accepts_password(password))
    }

    /// Whether a client is a cluster admin without a login.
    pub(crate) fn has_anonymous_cluster_admin(&self) -> bool {
        self.cluster_admin(DEFAULT_USER).is_some_and(AclUser::allows_passwordless_login)
    }
}
