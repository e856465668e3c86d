//! Access control lists: who may connect, and what each user may do with which keys and channels.
//!
//! ```text
//!  ACL SETUSER, user lines, aclfile ─▶ rules ─▶ User ─┬─ passwords, on or off
//!                                                     └─ selectors: command bitmap, key and channel patterns
//!  Config ─▶ Arc<Acl> ─▶ Arc<User> ◀─ Session          immutable; published with the configuration
//! ```
//!
//! An [`Acl`] is immutable: a change builds a new one, which is published as part of the
//! configuration. When a core loads it, the core updates each session's user and closes sessions
//! whose user was deleted. So a change is in effect on all cores by the time its reply is sent, and
//! a check ([`User::check`]) only reads immutable memory and allocates nothing. A session with an
//! unrestricted user is not checked at all.
//!
//! Rule syntax and error messages follow Redis 7.2 (`src/acl.c`).

pub mod file;
pub mod log;
pub mod password;
pub mod selector;
pub mod user;

use std::{collections::BTreeMap, fmt, sync::Arc};

pub use self::{
    selector::{Channels, Denied},
    user::User,
};

/// The user of a connection until it authenticates as another.
pub const DEFAULT_USER: &[u8] = b"default";

/// Why a rule cannot be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleError {
    /// No command or category of this name.
    Unknown,
    /// The rule is malformed.
    Syntax,
    /// A key pattern after `allkeys`.
    AllKeys,
    /// A channel pattern after `allchannels`.
    AllChannels,
    /// The password to remove does not exist.
    NoPassword,
    /// The password hash is malformed.
    Hash,
    /// A first-argument rule on a subcommand.
    FirstArgument,
}

impl fmt::Display for RuleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "Unknown command or category name in ACL",
            Self::Syntax => "Syntax error",
            Self::AllKeys => {
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and \
                 does not have any effect. Try 'resetkeys' to start with an empty list of patterns"
            }
            Self::AllChannels => {
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and \
                 does not have any effect. Try 'resetchannels' to start with an empty list of \
                 channels"
            }
            Self::NoPassword => {
                "The password you are trying to remove from the user does not exist"
            }
            Self::Hash => {
                "The password hash must be exactly 64 characters and contain only lowercase \
                 hexadecimal characters"
            }
            Self::FirstArgument => "Allowing first-arg of a subcommand is not supported",
        })
    }
}

/// Why a user cannot be changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetError {
    /// The name contains whitespace or NUL bytes.
    Name,
    /// The parenthesis opened by this argument is never closed.
    Parenthesis(Vec<u8>),
    /// This rule is invalid.
    Rule(Vec<u8>, RuleError),
}

/// All users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    users: BTreeMap<Vec<u8>, Arc<User>>,
    /// The ID of the next new user.
    next: u64,
}

impl Default for Acl {
    /// Only the default user, unrestricted and without a password.
    fn default() -> Self {
        let default = Arc::new(User::unrestricted(DEFAULT_USER, 0));
        Self { users: BTreeMap::from([(DEFAULT_USER.to_vec(), default)]), next: 1 }
    }
}

impl Acl {
    /// Looks up a user by name.
    #[must_use]
    pub fn user(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// The default user, which always exists.
    #[must_use]
    pub fn default_user(&self) -> &Arc<User> {
        self.users.get(DEFAULT_USER).expect("the default user is never removed")
    }

    /// All users, sorted by name.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// This ACL's version of `user`. `None` if the user was deleted, even if a new one has the same
    /// name.
    #[must_use]
    pub fn again(&self, user: &User) -> Option<&Arc<User>> {
        self.user(user.name()).filter(|found| found.number() == user.number())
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
        channels: Channels,
    ) -> Result<Self, SetError> {
        if selector::has_blanks(name) {
            return Err(SetError::Name);
        }
        let rules = user::merged(rules).map_err(SetError::Parenthesis)?;
        let mut changed = self.clone();
        let mut user = match self.user(name) {
            Some(user) => (**user).clone(),
            None => {
                changed.next += 1;
                User::new(name, self.next, channels)
            }
        };
        for rule in rules {
            if let Err(error) = user.apply(&rule, channels) {
                return Err(SetError::Rule(rule, error));
            }
        }
        changed.users.insert(name.to_vec(), Arc::new(user));
        Ok(changed)
    }

    /// Returns a copy without these users, and how many were removed. The default user is never
    /// removed.
    #[must_use]
    pub fn without(&self, names: &[&[u8]]) -> (Self, usize) {
        let mut changed = self.clone();
        let gone = |name: &&&[u8]| **name != DEFAULT_USER && changed.users.remove(**name).is_some();
        let count = names.iter().filter(gone).count();
        (changed, count)
    }

    /// Returns a copy in which this is the default user's only password (`requirepass`). An empty
    /// password means `nopass`.
    #[must_use]
    pub fn with_password(&self, password: &[u8]) -> Self {
        let mut user = (**self.default_user()).clone();
        user.set_password(password);
        let mut changed = self.clone();
        changed.users.insert(DEFAULT_USER.to_vec(), Arc::new(user));
        changed
    }

    /// Returns a copy with the `reset` rule applied to the default user, so that it can be
    /// redefined.
    #[must_use]
    pub fn with_default_reset(&self, channels: Channels) -> Self {
        self.with_user(DEFAULT_USER, &[b"reset"], channels).expect("the rule is valid")
    }

    /// Prepares this ACL to replace `present`: adds the default user if it is missing, and
    /// preserves the IDs of users that exist in both.
    pub(crate) fn replacing(mut self, present: &Self) -> Self {
        self.next = present.next;
        for (name, user) in &mut self.users {
            let number = present.user(name).map_or_else(
                || {
                    self.next += 1;
                    self.next - 1
                },
                |old| old.number(),
            );
            Arc::make_mut(user).renumber(number);
        }
        let number = present.default_user().number();
        let default = || Arc::new(User::unrestricted(DEFAULT_USER, number));
        self.users.entry(DEFAULT_USER.to_vec()).or_insert_with(default);
        self
    }

    /// One line per user, in the format of `ACL LIST`, the ACL file and `redis.conf`.
    #[must_use]
    pub fn lines(&self) -> Vec<Vec<u8>> {
        self.users().map(|user| user.line()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(acl: &Acl, name: &str, rules: &str) -> Acl {
        let rules: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
        acl.with_user(name.as_bytes(), &rules, Channels::None).unwrap()
    }

    #[test]
    fn a_user_is_another_after_it_was_gone() {
        // A modified user keeps its identity. A deleted and recreated user does not, nor does one
        // that an ACL file omits.
        let first = set(&Acl::default(), "a", "on");
        let a = first.user(b"a").unwrap().clone();
        let changed = set(&first, "a", "off");
        assert!(changed.again(&a).is_some());
        let (gone, count) = changed.without(&[b"a", b"nobody", b"default"]);
        assert_eq!((count, gone.again(&a)), (1, None));
        assert_eq!(set(&gone, "a", "on").again(&a), None);
        let loaded = file::parse(b"user a on +get\n", "users.acl", Channels::None).unwrap();
        let loaded = loaded.replacing(&changed);
        assert!(loaded.again(&a).is_some() && loaded.default_user().is_open());
    }

    #[test]
    fn nothing_is_changed_by_a_list_of_rules_with_a_mistake() {
        // The error names the first invalid argument, and no new ACL is built.
        let acl = Acl::default();
        let refused = |rules: &[&[u8]]| acl.with_user(b"a", rules, Channels::None).unwrap_err();
        assert_eq!(
            refused(&[b"on", b"+nosuch"]),
            SetError::Rule(b"+nosuch".to_vec(), RuleError::Unknown)
        );
        assert_eq!(refused(&[b"(+get", b"~x"]), SetError::Parenthesis(b"(+get".to_vec()));
        assert_eq!(acl.with_user(b"a b", &[], Channels::None).unwrap_err(), SetError::Name);
    }
}
