//! Logins by certificate, and logins on a node whose copy of the shared users may be outdated.
//!
//! As in Redis, a connection stays logged in when its password is removed or its user is disabled.
//! That must not extend to a login after such a change, which a node accepts if it was down,
//! stalled, partitioned or behind a slow link. The cluster thread knows until when the users are
//! *confirmed* to be current, and these rules follow from that time:
//!
//! - When a node learns of a change after it, it verifies the logins since then again. For one by
//!   certificate, the user only has to be enabled.
//! - Until their first confirmation, a node's users are *provisional*.
//! - [`super::unconfirmed`] decides what a client may do on a node without confirmed users.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Acl, AclUser, NODE_USER, password::PasswordHash};

/// When and how a client has logged in.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoginRecord {
    /// In monotonic microseconds.
    at_us: u64,
    /// `None` if its certificate has logged it in.
    password: Option<PasswordHash>,
}

impl LoginRecord {
    /// A client that has sent no password has the empty one.
    pub(crate) fn new(password: &[u8], at_us: u64) -> Self {
        Self { at_us, password: Some(PasswordHash::from_password(password)) }
    }

    /// A login by `tls-auth-clients-user`.
    pub(crate) fn by_certificate(at_us: u64) -> Self {
        Self { at_us, password: None }
    }

    pub(crate) fn is_accepted_by(&self, user: &AclUser) -> bool {
        self.password.as_ref().map_or(!user.is_disabled(), |hash| user.accepts_hash(hash))
    }
}

/// The values of `tls-auth-clients-user`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertificateUserField {
    /// The first common name of the subject.
    CommonName,
    /// The URIs among the subject's alternative names.
    Uri,
    /// Certificates log nobody in.
    #[default]
    Off,
}

impl CertificateUserField {
    pub(crate) const ALL: [Self; 3] = [Self::CommonName, Self::Uri, Self::Off];
    pub(crate) const NAMES: &[&str] = &["CN", "URI", "off"];
}

/// The names in a client's verified certificate. Nodes send them with a forwarded client, so the
/// names of the fields must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateNames {
    pub(crate) common_name: Option<Vec<u8>>,
    pub(crate) uris: Vec<Vec<u8>>,
}

/// The changes of a user that may have been acknowledged before this node knew them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LateChanges {
    count: u64,
    /// The node's users were current until then when it learned of the last one. In monotonic
    /// microseconds.
    outdated_since_us: u64,
}

impl LateChanges {
    /// Adds a change, unless the node has learned of it in time.
    pub(super) fn with(self, outdated_since_us: Option<u64>) -> Self {
        let count = self.count + 1;
        outdated_since_us.map_or(self, |outdated_since_us| Self { count, outdated_since_us })
    }

    /// Whether a login at this time must be verified against the changes after `seen`. Only the
    /// time of the last one is kept, so several concern every login.
    pub(crate) fn concern_login(self, seen: Self, at_us: u64) -> bool {
        self != seen && (at_us >= self.outdated_since_us || self.count != seen.count + 1)
    }
}

impl Acl {
    /// The first enabled user that a certificate names in this field, or else the last name there.
    /// `None` if it has no such name.
    pub(crate) fn find_certificate_user<'a>(
        &self,
        names: &'a CertificateNames,
        field: CertificateUserField,
    ) -> Option<Result<&Arc<AclUser>, &'a [u8]>> {
        let names = match field {
            CertificateUserField::CommonName => names.common_name.as_slice(),
            CertificateUserField::Uri => &names.uris,
            CertificateUserField::Off => &[],
        };
        let user = names.iter().filter_map(|name| self.user(name)).find(|it| !it.is_disabled());
        Some(user.ok_or(&names.last()?[..]))
    }

    /// This ACL's version of a connection's user. `None` if the connection must be closed: its user
    /// was deleted, or its login was only accepted because the node was behind.
    pub(crate) fn verify_login(
        &self,
        user: &AclUser,
        login: impl FnOnce() -> Option<LoginRecord>,
    ) -> Option<&Arc<AclUser>> {
        let current = self.find_same_user(user)?;
        if current.late_changes != user.late_changes
            && let Some(login) = login()
            && current.late_changes.concern_login(user.late_changes, login.at_us)
        {
            return login.is_accepted_by(current).then_some(current);
        }
        Some(current)
    }

    /// Whether a connection's user still exists, and has no late change that may revoke its login.
    pub(crate) fn is_login_current(&self, user: &AclUser) -> bool {
        user.name() == NODE_USER
            || self.find_same_user(user).is_some_and(|it| it.late_changes == user.late_changes)
    }

    /// Records an update of the shared users. `None` if the node has learned of it in time.
    pub(crate) fn record_update(&mut self, outdated_since_us: Option<u64>) {
        self.late_changes = self.late_changes.with(outdated_since_us);
    }

    /// Whether a change of any user since `before` may have been acknowledged before this time.
    pub(crate) fn has_late_change(&self, before: &Self, at_us: u64) -> bool {
        self.late_changes.concern_login(before.late_changes, at_us)
    }

    /// Sets whether all users are provisional.
    pub(crate) fn set_provisional(&mut self, is_provisional: bool) {
        for user in self.users.clone().values().filter(|it| it.is_provisional != is_provisional) {
            self.user_mut(user.name()).is_provisional = is_provisional;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_by_certificate_ends_only_if_its_user_was_disabled_before() {
        // A new password does not concern it. The node was current until the time 100.
        for (rules, at_us, stays) in
            [("on >new", 150, true), ("off", 150, false), ("off", 50, true)]
        {
            let mut acl = Acl::default();
            acl.replace_user(b"app", b"user app on >old", None).unwrap();
            let user = Arc::clone(acl.user(b"app").unwrap());
            acl.replace_user(b"app", format!("user app {rules}").as_bytes(), Some(100)).unwrap();
            let login = || Some(LoginRecord::by_certificate(at_us));
            assert_eq!(acl.verify_login(&user, login).is_some(), stays, "{rules} {at_us}");
        }
    }

    #[test]
    fn a_second_late_change_does_not_cancel_the_check_of_the_first() {
        // The session is not refreshed between them, and the node catches up in between.
        let mut acl = Acl::default();
        acl.replace_user(b"app", b"user app on >old >kept", None).unwrap();
        let user = Arc::clone(acl.user(b"app").unwrap());
        for outdated_since_us in [Some(100), Some(200), None] {
            acl.replace_user(b"app", b"user app on >kept", outdated_since_us).unwrap();
            let stays = |password: &[u8]| {
                acl.verify_login(&user, || Some(LoginRecord::new(password, 150))).is_some()
            };
            assert!(!stays(b"old") && stays(b"kept"), "{outdated_since_us:?}");
        }
    }
}
