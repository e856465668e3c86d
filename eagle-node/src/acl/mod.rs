//! Access control lists: who may connect, and what each user may do with which keys and channels.
//!
//! ```text
//!  ACL SETUSER, user lines, aclfile ─▶ rules ─▶ AclUser ─┬─ passwords, on or off
//!                                                        └─ selectors: commands, keys, channels
//!  Config ─▶ Arc<Acl> ─▶ Arc<AclUser> ◀─ Session    immutable; published with the configuration
//! ```
//!
//! An [`Acl`] is immutable: a change builds a new one, which is published as part of the
//! configuration. When a core loads it, the core updates each session's user and closes sessions
//! whose user was deleted. So a change is in effect on all cores by the time its reply is sent, and
//! a check ([`AclUser::check`]) only reads immutable memory and allocates nothing. A session with
//! an unrestricted user is not checked at all.
//!
//! Rule syntax and error messages match those of Redis 7.2.

mod cluster_admin;
mod command_rules;
pub mod file;
pub mod log;
pub(crate) mod login;
pub mod password;
pub mod selector;
mod unavailable;
pub(crate) mod unconfirmed;
pub mod user;

use std::sync::Arc;

use rpds::RedBlackTreeMapSync;

pub use self::{
    selector::{AclDenial, ChannelDefault},
    user::AclUser,
};

/// The user of a connection until it authenticates as another.
pub const DEFAULT_USER: &[u8] = b"default";

/// The user as which the nodes of a cluster or group log in to each other. No other user can have
/// its name, because it contains a space, and no change of the ACL affects it.
pub const NODE_USER: &[u8] = b"cluster node";

/// Why a rule cannot be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// No command or category of this name.
    #[error("Unknown command or category name in ACL")]
    UnknownCommand,
    /// The rule is malformed.
    #[error("Syntax error")]
    Syntax,
    /// A key pattern after `allkeys`.
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not \
         have any effect. Try 'resetkeys' to start with an empty list of patterns"
    )]
    AllKeys,
    /// A channel pattern after `allchannels`.
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does \
         not have any effect. Try 'resetchannels' to start with an empty list of channels"
    )]
    AllChannels,
    /// The password to remove does not exist.
    #[error("The password you are trying to remove from the user does not exist")]
    NoPassword,
    /// The password hash is malformed.
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal \
         characters"
    )]
    InvalidHash,
    /// A first-argument rule on a subcommand.
    #[error("Allowing first-arg of a subcommand is not supported")]
    FirstArgument,
}

/// A client has lost its login or its permission since its command was checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The user of this connection was changed while the command waited")]
pub struct AuthorChanged;

impl AuthorChanged {
    pub(crate) fn error_line(self) -> String {
        format!("NOPERM {self}")
    }
}

/// Why a user cannot be changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetUserError {
    /// The name contains whitespace or NUL bytes.
    InvalidName,
    /// The parenthesis opened by this argument is never closed.
    UnmatchedParenthesis(Vec<u8>),
    /// This rule is invalid.
    Rule(Vec<u8>, RuleError),
}

impl SetUserError {
    /// The error reply of `ACL SETUSER`.
    #[must_use]
    pub fn error_line(&self) -> Vec<u8> {
        match self {
            Self::InvalidName => b"ERR Usernames can't contain spaces or null characters".to_vec(),
            Self::UnmatchedParenthesis(arg) => {
                [b"ERR Unmatched parenthesis in acl selector starting at '", &arg[..], b"'."]
                    .concat()
            }
            Self::Rule(rule, error) => {
                let error = error.to_string();
                [b"ERR Error in ACL SETUSER modifier '", &rule[..], b"': ", error.as_bytes()]
                    .concat()
            }
        }
    }
}

/// All users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    users: RedBlackTreeMapSync<Vec<u8>, Arc<AclUser>>,
    /// The ID of the next new user.
    next_user_id: u64,
    /// Those of all users, also of deleted ones.
    late_changes: login::LateChanges,
}

impl Default for Acl {
    /// Only the default user, unrestricted and without a password.
    fn default() -> Self {
        let default = Arc::new(AclUser::unrestricted(DEFAULT_USER, 0));
        Self {
            users: RedBlackTreeMapSync::default().insert(DEFAULT_USER.to_vec(), default),
            next_user_id: 1,
            late_changes: Default::default(),
        }
    }
}

impl Acl {
    /// Looks up a user by name.
    #[must_use]
    pub fn user(&self, name: &[u8]) -> Option<&Arc<AclUser>> {
        self.users.get(name)
    }

    /// The default user, which always exists.
    #[must_use]
    pub fn default_user(&self) -> &Arc<AclUser> {
        self.users.get(DEFAULT_USER).expect("the default user is never removed")
    }

    /// All users, sorted by name.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &Arc<AclUser>> {
        self.users.values()
    }

    /// This ACL's version of `user`. `None` if the user was deleted, even if a new one has the same
    /// name.
    #[must_use]
    pub fn find_same_user(&self, user: &AclUser) -> Option<&Arc<AclUser>> {
        self.user(user.name()).filter(|found| found.id() == user.id())
    }

    /// Returns a copy with the rules applied to a user, which is created if needed. Applies all
    /// rules or none. `channels` is the channel default for a new user or selector.
    ///
    /// # Errors
    /// Reports the first invalid argument.
    pub fn with_user(
        &self,
        name: &[u8],
        rules: &[&[u8]],
        channels: ChannelDefault,
    ) -> Result<Self, SetUserError> {
        if selector::has_whitespace(name) {
            return Err(SetUserError::InvalidName);
        }
        let rules = user::join_selector_args(rules).map_err(SetUserError::UnmatchedParenthesis)?;
        let mut changed = self.clone();
        let mut user = match self.user(name) {
            Some(user) => (**user).clone(),
            None => {
                changed.next_user_id += 1;
                AclUser::new(name, self.next_user_id, channels)
            }
        };
        for rule in rules {
            if let Err(error) = user.apply(&rule, channels) {
                return Err(SetUserError::Rule(rule, error));
            }
        }
        changed.users.insert_mut(name.to_vec(), Arc::new(user));
        Ok(changed)
    }

    /// Returns a copy without these users, and how many were removed. The default user is never
    /// removed.
    #[must_use]
    pub fn without_users(&self, names: &[&[u8]]) -> (Self, usize) {
        let mut changed = self.clone();
        let removed = |name: &&&[u8]| **name != DEFAULT_USER && changed.users.remove_mut(**name);
        let count = names.iter().filter(removed).count();
        (changed, count)
    }

    /// Gives a user the definition in a line of `ACL LIST`. A user that exists keeps its ID.
    /// `outdated_since_us` is `Some` if the node has learned of the change late ([`login`]).
    ///
    /// # Errors
    /// The line is invalid here. The user is then disabled, rather than left with old permissions.
    pub(crate) fn replace_user(
        &mut self,
        name: &[u8],
        line: &[u8],
        outdated_since_us: Option<u64>,
    ) -> Result<(), file::AclFileError> {
        let parsed = file::parse(line, "line", ChannelDefault::None);
        let user = parsed.as_ref().ok().and_then(|acl| acl.user(name).cloned());
        let mut user = user.unwrap_or_else(|| AclUser::new(name, 0, ChannelDefault::None).into());
        let user_id = self.user(name).map_or(self.next_user_id, |known| known.id());
        self.next_user_id += u64::from(user_id == self.next_user_id);
        Arc::make_mut(&mut user).set_id(user_id);
        let earlier = self.user(name).map(|known| known.late_changes).unwrap_or_default();
        Arc::make_mut(&mut user).late_changes = earlier.with(outdated_since_us);
        self.users.insert_mut(name.to_vec(), user);
        parsed.map(drop)
    }

    /// Returns a copy in which this is the default user's only password (`requirepass`). An empty
    /// password means `nopass`.
    #[must_use]
    pub fn with_password(&self, password: &[u8]) -> Self {
        let mut user = (**self.default_user()).clone();
        user.set_password(password);
        let mut changed = self.clone();
        changed.users.insert_mut(DEFAULT_USER.to_vec(), Arc::new(user));
        changed
    }

    /// Returns a copy with the `reset` rule applied to the default user, so that it can be
    /// redefined.
    #[must_use]
    pub fn with_default_reset(&self, channels: ChannelDefault) -> Self {
        self.with_user(DEFAULT_USER, &[b"reset"], channels).expect("the rule is valid")
    }

    /// Prepares this ACL to replace `current`: adds the default user if it is missing, and
    /// preserves the IDs of users that exist in both.
    pub(crate) fn inherit_user_ids(mut self, current: &Self) -> Self {
        self.next_user_id = current.next_user_id;
        for name in self.users.clone().keys() {
            let user_id = current.user(name).map_or_else(
                || {
                    self.next_user_id += 1;
                    self.next_user_id - 1
                },
                |old| old.id(),
            );
            self.user_mut(name).set_id(user_id);
        }
        if self.user(DEFAULT_USER).is_none() {
            let default = AclUser::unrestricted(DEFAULT_USER, current.default_user().id());
            self.users.insert_mut(DEFAULT_USER.to_vec(), Arc::new(default));
        }
        self
    }

    fn user_mut(&mut self, name: &[u8]) -> &mut AclUser {
        Arc::make_mut(self.users.get_mut(name).expect("the user exists"))
    }

    /// One line per user, in the format of `ACL LIST`, the ACL file and `redis.conf`.
    #[must_use]
    pub fn config_lines(&self) -> Vec<Vec<u8>> {
        self.users().map(|user| user.config_line()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(acl: &Acl, name: &str, rules: &str) -> Acl {
        let rules: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
        acl.with_user(name.as_bytes(), &rules, ChannelDefault::None).unwrap()
    }

    #[test]
    fn recreated_user_gets_a_new_identity() {
        // A modified user keeps its identity. A deleted and recreated user does not, nor does one
        // that an ACL file omits.
        let first = set(&Acl::default(), "a", "on");
        let a = first.user(b"a").unwrap().clone();
        let changed = set(&first, "a", "off");
        assert!(changed.find_same_user(&a).is_some());
        let (removed, count) = changed.without_users(&[b"a", b"nobody", b"default"]);
        assert_eq!((count, removed.find_same_user(&a)), (1, None));
        assert_eq!(set(&removed, "a", "on").find_same_user(&a), None);
        let loaded = file::parse(b"user a on +get\n", "users.acl", ChannelDefault::None).unwrap();
        let loaded = loaded.inherit_user_ids(&changed);
        assert!(
            loaded.find_same_user(&a).is_some()
                && loaded.default_user().allows_passwordless_login()
        );
    }

    #[test]
    fn invalid_rule_leaves_the_acl_unchanged() {
        // The error names the first invalid argument, and no new ACL is built.
        let acl = Acl::default();
        let refused =
            |rules: &[&[u8]]| acl.with_user(b"a", rules, ChannelDefault::None).unwrap_err();
        assert_eq!(
            refused(&[b"on", b"+nosuch"]),
            SetUserError::Rule(b"+nosuch".to_vec(), RuleError::UnknownCommand)
        );
        assert_eq!(
            refused(&[b"(+get", b"~x"]),
            SetUserError::UnmatchedParenthesis(b"(+get".to_vec())
        );
        assert_eq!(
            acl.with_user(b"a b", &[], ChannelDefault::None).unwrap_err(),
            SetUserError::InvalidName
        );
    }
}
