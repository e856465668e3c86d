//! Whose password admits a node to a cluster or failover group.
//!
//! A member reads all data and defines users. So the password must be that of a *cluster admin*: a
//! user who may run `ACL SETUSER`, and could therefore give itself these rights. If no user may, it
//! is one who may run `PSYNC`, and so reads all data too.

use eagle_resp::OwnedArgs;
use eagle_shard::{call::DbId, search::IndexCatalog};

use super::{Acl, AclUser, DEFAULT_USER};
use crate::table::{self, FoundCommand};

fn may_run(user: &AclUser, request: &str) -> bool {
    let args = OwnedArgs::from_iter(request.split(' ').map(str::as_bytes));
    let FoundCommand::Command(row) = table::find(args.as_args()) else { unreachable!("a command") };
    !user.is_disabled()
        && user.check(row, args.as_args(), DbId(0), &IndexCatalog::default()).is_ok()
}

impl Acl {
    /// The user of this name, if it is a cluster admin.
    pub(crate) fn cluster_admin(&self, name: &[u8]) -> Option<&AclUser> {
        let (user, defines_users) =
            (self.user(name)?, |user: &AclUser| may_run(user, "ACL SETUSER a"));
        let is_admin = defines_users(user)
            || may_run(user, "PSYNC ? -1") && !self.users().any(|other| defines_users(other));
        is_admin.then_some(user)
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

#[cfg(test)]
mod tests {
    use crate::acl::{ChannelDefault, file};

    #[test]
    fn a_stricter_acl_admits_no_more_nodes() {
        // Each case has the rules of `default` and of `app`, and which of them are cluster admins.
        for (default, app, admins) in [
            ("on nopass +@all", "on >pw +@all", [true, true]),
            ("on nopass +@all -acl", "on >pw +@all", [false, true]),
            ("on nopass +ping", "on >pw +@all -acl", [false, true]),
            ("on >pw +@all -acl", "off >pw +@all", [true, false]),
            ("on nopass +ping", "off >pw +@all", [false, false]),
        ] {
            let text = format!("user default {default}\nuser app {app}");
            let acl = file::parse(text.as_bytes(), "", ChannelDefault::None).unwrap();
            let is_admin = |name: &str| acl.cluster_admin(name.as_bytes()).is_some();
            assert_eq!(["default", "app"].map(is_admin), admins, "{text}");
        }
    }
}
