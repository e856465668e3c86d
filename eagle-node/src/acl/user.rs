//! An ACL user: its passwords, its enabled flag and its selectors.
//!
//! A *selector* is one set of permissions for commands, keys, channels and databases.
//! `ChannelDefault` is `acl-pubsub-default`, and a `CommandRow` is a command's entry in the command
//! table.

use eagle_resp::Args;
use eagle_shard::{call::DbId, search::IndexCatalog, spec::IndexAccess};

use super::{
    RuleError,
    login::LateChanges,
    password::PasswordHash,
    selector::{AclDenial, AclSelector, ChannelDefault, quote_words},
};
use crate::table::CommandRow;

/// An ACL user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclUser {
    name: Vec<u8>,
    /// Unique for the life of the process: a deleted and recreated user gets a new ID.
    id: u64,
    is_enabled: bool,
    /// Any password is accepted.
    nopass: bool,
    /// The `sanitize-payload` flag. It has no effect, because `RESTORE` always validates its
    /// payload.
    sanitizes_payload: bool,
    passwords: Vec<PasswordHash>,
    /// The root selector.
    root_selector: AclSelector,
    /// The additional selectors.
    extra_selectors: Vec<AclSelector>,
    /// The node has not caught up with the shared users since its start.
    pub(crate) is_provisional: bool,
    /// The changes of this user that the node has learned late.
    pub(crate) late_changes: LateChanges,
}

impl AclUser {
    /// The ID that no user of an ACL has.
    pub const NO_ID: u64 = u64::MAX;
    /// Stands for the default user as long as that needs no login.
    pub(crate) const ANONYMOUS_ID: u64 = u64::MAX - 1;

    /// What remains of a deleted user while its commands end. It has no permissions.
    pub(crate) fn deleted(name: &[u8]) -> Self {
        Self::new(name, Self::NO_ID, ChannelDefault::None)
    }

    /// A disabled user without permissions.
    #[must_use]
    pub fn new(name: &[u8], id: u64, channels: ChannelDefault) -> Self {
        Self {
            name: name.to_vec(),
            id,
            is_enabled: false,
            nopass: false,
            sanitizes_payload: true,
            passwords: Vec::new(),
            root_selector: AclSelector::new(channels),
            extra_selectors: Vec::new(),
            is_provisional: false,
            late_changes: LateChanges::default(),
        }
    }

    /// An unrestricted user that needs no password.
    #[must_use]
    pub fn unrestricted(name: &[u8], id: u64) -> Self {
        let mut user = Self::new(name, id, ChannelDefault::All);
        for rule in ["+@all", "~*", "on", "nopass"] {
            user.apply(rule.as_bytes(), ChannelDefault::All).expect("the rule is valid");
        }
        user
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Its unique ID.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn set_id(&mut self, id: u64) {
        self.id = id;
    }

    /// Whether it is enabled and needs no password. If the default user is, new connections are
    /// authenticated automatically.
    #[must_use]
    pub fn allows_passwordless_login(&self) -> bool {
        self.is_enabled && self.nopass
    }

    /// Whether any password is accepted.
    #[must_use]
    pub fn needs_no_password(&self) -> bool {
        self.nopass
    }

    /// Whether it is disabled.
    #[must_use]
    pub fn is_disabled(&self) -> bool {
        !self.is_enabled
    }

    /// Whether another version of this user accepts the same logins.
    pub(crate) fn has_same_logins(&self, other: &Self) -> bool {
        (self.is_enabled, self.nopass) == (other.is_enabled, other.nopass)
            && self.passwords == other.passwords
    }

    /// Whether it can log in with this password.
    #[must_use]
    pub fn accepts_password(&self, password: &[u8]) -> bool {
        self.accepts_hash(&PasswordHash::from_password(password))
    }

    pub(super) fn accepts_hash(&self, given: &PasswordHash) -> bool {
        if !self.is_enabled || self.nopass {
            return self.is_enabled;
        }
        // Compare all hashes, without stopping at a match.
        self.passwords.iter().fold(false, |is_match, stored| is_match | stored.matches(given))
    }

    /// Whether it may do everything.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        !self.is_provisional && self.selectors().any(AclSelector::is_unrestricted)
    }

    /// Whether it may do more than log in.
    pub(crate) fn may_run_any_command(&self) -> bool {
        self.selectors().any(AclSelector::allows_any_command)
    }

    /// Checks a request against the user's permissions, given the selected database and the search
    /// indexes.
    ///
    /// # Errors
    /// The denied part. If several selectors deny the request, the last key or channel that was
    /// denied.
    pub fn check(
        &self,
        row: &CommandRow,
        args: Args<'_>,
        db: DbId,
        indexes: &IndexCatalog,
    ) -> Result<(), AclDenial> {
        if matches!(row.spec.indexes, IndexAccess::None) {
            return self.check_selectors(|selector| selector.check(row, args, db));
        }
        let index_access = indexes.key_access(row.spec.indexes, args);
        self.check_selectors(|selector| {
            selector.check(row, args, db)?;
            selector.check_index_keys(&index_access)
        })
    }

    fn check_selectors(
        &self,
        check: impl Fn(&AclSelector) -> Result<(), AclDenial>,
    ) -> Result<(), AclDenial> {
        let mut worst = AclDenial::Command;
        for selector in self.selectors() {
            match check(selector) {
                Ok(()) => return Ok(()),
                Err(denied) => worst = worst.max(denied),
            }
        }
        Err(worst)
    }

    /// Whether it may read the keys that a request has found, by selectors that allow it.
    pub(crate) fn may_read_matches(
        &self,
        row: &CommandRow,
        args: Args<'_>,
        db: DbId,
        keys: &[&[u8]],
    ) -> bool {
        keys.iter().all(|key| {
            self.selectors().any(|it| it.allows_read(key) && it.check(row, args, db).is_ok())
        })
    }

    /// Whether a selector allows this request, and reading every key of every database.
    pub(crate) fn may_read_all_keys(&self, row: &CommandRow, args: Args<'_>) -> bool {
        self.selectors().any(|it| it.allows_all_reads() && it.check(row, args, DbId(0)).is_ok())
    }

    /// Whether it may use a channel, or subscribe to a channel pattern.
    #[must_use]
    pub fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.selectors().any(|selector| selector.allows_channel(channel, is_pattern))
    }

    fn selectors(&self) -> impl Iterator<Item = &AclSelector> {
        std::iter::once(&self.root_selector).chain(&self.extra_selectors)
    }

    /// The root selector.
    #[must_use]
    pub fn root_selector(&self) -> &AclSelector {
        &self.root_selector
    }

    /// The additional selectors.
    #[must_use]
    pub fn extra_selectors(&self) -> &[AclSelector] {
        &self.extra_selectors
    }

    /// Hashes of its passwords.
    #[must_use]
    pub fn passwords(&self) -> &[PasswordHash] {
        &self.passwords
    }

    /// Its flags, as `ACL GETUSER` lists them.
    #[must_use]
    pub fn flags(&self) -> Vec<&'static str> {
        let all = [
            (self.is_enabled, "on"),
            (!self.is_enabled, "off"),
            (self.nopass, "nopass"),
            (!self.sanitizes_payload, "skip-sanitize-payload"),
            (self.sanitizes_payload, "sanitize-payload"),
        ];
        all.into_iter().filter(|(is, _)| *is).map(|(_, flag)| flag).collect()
    }

    /// The line that defines it: `user name on ...`.
    #[must_use]
    pub fn config_line(&self) -> Vec<u8> {
        let mut config_line = [b"user ", &self.name[..], b" "].concat();
        for flag in self.flags() {
            config_line.extend([flag.as_bytes(), b" "].concat());
        }
        for password in &self.passwords {
            config_line.extend(format!("#{password} ").into_bytes());
        }
        config_line.extend(self.root_selector.text());
        for other in &self.extra_selectors {
            // A parenthesis at the end of a word would close the selector.
            let rules = quote_words(&other.text(), |word| word.ends_with(b")"));
            config_line.extend([b" (", &rules[..], b")"].concat());
        }
        config_line
    }

    /// Makes this the only password. An empty password means `nopass`.
    pub fn set_password(&mut self, password: &[u8]) {
        self.passwords.clear();
        self.nopass = password.is_empty();
        if !password.is_empty() {
            self.passwords.push(PasswordHash::from_password(password));
        }
    }

    /// Applies a rule.
    ///
    /// # Errors
    /// The rule is malformed or cannot be applied. The user is then unchanged.
    pub fn apply(&mut self, rule: &[u8], channels: ChannelDefault) -> Result<(), RuleError> {
        let is = |arg: &str| rule.eq_ignore_ascii_case(arg.as_bytes());
        match rule {
            [] => {}
            _ if is("on") => self.is_enabled = true,
            _ if is("off") => self.is_enabled = false,
            _ if is("skip-sanitize-payload") => self.sanitizes_payload = false,
            _ if is("sanitize-payload") => self.sanitizes_payload = true,
            _ if is("nopass") => (self.nopass, self.passwords) = (true, Vec::new()),
            _ if is("resetpass") => (self.nopass, self.passwords) = (false, Vec::new()),
            [b'>', password @ ..] => self.add_password(PasswordHash::from_password(password)),
            [b'#', hash @ ..] => {
                self.add_password(PasswordHash::parse(hash).ok_or(RuleError::InvalidHash)?);
            }
            [b'<', password @ ..] => {
                self.remove_password(&PasswordHash::from_password(password))?;
            }
            [b'!', hash @ ..] => {
                self.remove_password(&PasswordHash::parse(hash).ok_or(RuleError::InvalidHash)?)?;
            }
            [b'(', inner @ .., b')'] => {
                self.extra_selectors.push(AclSelector::parse(inner, channels)?);
            }
            _ if is("clearselectors") => self.extra_selectors.clear(),
            _ if is("reset") => *self = Self::new(&self.name, self.id, channels),
            _ => self.root_selector.apply(rule)?,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: PasswordHash) {
        self.nopass = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove_password(&mut self, hash: &PasswordHash) -> Result<(), RuleError> {
        let at =
            self.passwords.iter().position(|stored| stored == hash).ok_or(RuleError::NoPassword)?;
        self.passwords.remove(at);
        Ok(())
    }
}

/// Joins the arguments of each parenthesized selector into one rule. Fails with the argument whose
/// parenthesis is never closed.
pub(super) fn join_selector_args(args: &[&[u8]]) -> Result<Vec<Vec<u8>>, Vec<u8>> {
    let is_open = |arg: &&[u8]| arg.starts_with(b"(") && !arg.ends_with(b")");
    let mut rules = Vec::new();
    // Each run has plain rules, and then at most one selector. A second `(` stays in the selector,
    // where it is a syntax error.
    for run in args.split_inclusive(|arg| arg.ends_with(b")")) {
        let (plain, selector) = run.split_at(run.iter().position(is_open).unwrap_or(run.len()));
        rules.extend(plain.iter().map(|arg| arg.to_vec()));
        match selector.last() {
            None => {}
            Some(last) if last.ends_with(b")") => rules.push(selector.join(&b' ')),
            Some(_) => return Err(selector[0].to_vec()),
        }
    }
    Ok(rules)
}
