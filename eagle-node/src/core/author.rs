//! The client that changes the users, or proposes a change of its cluster.
//!
//! **A change is checked against the users that are in effect when it is applied.** Its command may
//! have been checked against older ones, and a revoked administrator could then undo its
//! revocation.

use std::sync::Arc;

use eagle_resp::OwnedArgs;
use eagle_shard::{call::DbId, search::IndexCatalog};

use crate::{
    acl::{Acl, AclUser, AuthorChanged, login::LoginRecord},
    core::{call::NodeCall, connection::CloseState},
    table::{self, CommandRow},
};

/// A client, with its command.
#[derive(Clone, Debug)]
pub struct ChangeAuthor {
    user: Arc<AclUser>,
    /// The ID of `user`, or a special one for a node or a client without a login.
    user_id: u64,
    login: Option<LoginRecord>,
    /// Its connection is closing, as after `CLIENT KILL`. A transaction outlasts that.
    is_closing: bool,
    row: &'static CommandRow,
    args: OwnedArgs,
    db: DbId,
}

impl ChangeAuthor {
    pub(crate) fn of(call: &NodeCall<'_>) -> Box<Self> {
        Box::new(Self {
            user: call.session.user.clone(),
            user_id: call.session.access.user_id,
            login: call.session.login_record(),
            is_closing: call.session.close_state != CloseState::Open,
            row: table::row(call.spec),
            args: call.args.into(),
            db: call.session.db,
        })
    }

    /// Checks that these users permit the command, if it names no search index.
    pub(crate) fn check(&self, acl: &Acl) -> Result<(), AuthorChanged> {
        self.check_with_indexes(acl, &IndexCatalog::default())
    }

    /// Checks that these users permit the command.
    pub(crate) fn check_with_indexes(
        &self,
        acl: &Acl,
        indexes: &IndexCatalog,
    ) -> Result<(), AuthorChanged> {
        let permits = |user: &Arc<AclUser>| {
            // As in Redis, a connection outlasts its login. A command that waits does so only if
            // nobody can have tried to lock its client out meanwhile.
            let is_undisturbed = !self.is_closing && user.has_same_logins(&self.user);
            (self.user_id != AclUser::ANONYMOUS_ID || user.allows_passwordless_login())
                && (is_undisturbed || self.login.is_none_or(|login| login.is_accepted_by(user)))
                && user.check(self.row, self.args.as_args(), self.db, indexes).is_ok()
        };
        let is_permitted =
            self.user_id == AclUser::NO_ID || acl.find_same_user(&self.user).is_some_and(permits);
        is_permitted.then_some(()).ok_or(AuthorChanged)
    }
}
