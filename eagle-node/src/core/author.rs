//! The client that changes the users, or proposes a change of its cluster.
//!
//! **A change of the users is checked against the users that it changes.** Its command may have
//! been checked against older ones, and a revoked administrator could then undo its revocation.
//! A node whose shared users may be outdated proposes other changes only once it has caught up.

use std::sync::Arc;

use eagle_resp::OwnedArgs;
use eagle_shard::{call::DbId, search::IndexCatalog};

use crate::{
    acl::{Acl, AclUser, AuthorChanged, login::LoginRecord},
    core::call::NodeCall,
    table::{self, CommandRow},
};

/// A client, with its command.
#[derive(Clone, Debug)]
pub struct ChangeAuthor {
    user: Arc<AclUser>,
    /// The ID of `user`, or a special one for a node or a client without a login.
    user_id: u64,
    /// Its login, if `user` still accepts that. If it is lost now, the client may have been killed.
    login: Option<LoginRecord>,
    row: &'static CommandRow,
    args: OwnedArgs,
    db: DbId,
    /// The monotonic time of the command.
    pub(crate) sent_us: u64,
}

impl ChangeAuthor {
    pub(crate) fn of(call: &NodeCall<'_>) -> Box<Self> {
        Box::new(Self {
            user: call.session.user.clone(),
            user_id: call.session.access.user_id,
            login: call.session.login_record().filter(|it| it.is_accepted_by(&call.session.user)),
            row: table::row(call.spec),
            args: call.args.into(),
            sent_us: call.now.mono_us,
            db: call.session.db,
        })
    }

    /// Checks that these users permit the command.
    pub(crate) fn check(&self, acl: &Acl) -> Result<(), AuthorChanged> {
        let permits = |user: &Arc<AclUser>| {
            (self.user_id != AclUser::ANONYMOUS_ID || user.allows_passwordless_login())
                && self.login.is_none_or(|login| login.is_accepted_by(user))
                && acl.is_login_current(&self.user)
                && user
                    .check(self.row, self.args.as_args(), self.db, &IndexCatalog::default())
                    .is_ok()
        };
        let is_permitted =
            self.user_id == AclUser::NO_ID || acl.find_same_user(&self.user).is_some_and(permits);
        is_permitted.then_some(()).ok_or(AuthorChanged)
    }
}
