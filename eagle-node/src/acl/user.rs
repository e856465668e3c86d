//! An ACL user: its passwords, its enabled flag and its selectors.

use eagle_resp::Args;
use eagle_shard::{call::DbId, search::Catalog};

use super::{
    RuleError,
    password::Hash,
    selector::{Channels, Denied, Selector},
};
use crate::table::Row;

/// An ACL user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    name: Vec<u8>,
    /// Unique for the life of the process: a deleted and recreated user gets a new ID.
    number: u64,
    is_on: bool,
    /// Any password is accepted.
    nopass: bool,
    /// The `sanitize-payload` flag. It has no effect, because `RESTORE` always validates its
    /// payload.
    sanitizes: bool,
    passwords: Vec<Hash>,
    /// The root selector.
    root: Selector,
    /// The additional selectors.
    others: Vec<Selector>,
}

impl User {
    /// A disabled user without permissions.
    #[must_use]
    pub fn new(name: &[u8], number: u64, channels: Channels) -> Self {
        Self {
            name: name.to_vec(),
            number,
            is_on: false,
            nopass: false,
            sanitizes: true,
            passwords: Vec::new(),
            root: Selector::new(channels),
            others: Vec::new(),
        }
    }

    /// An unrestricted user that needs no password.
    #[must_use]
    pub fn unrestricted(name: &[u8], number: u64) -> Self {
        let mut user = Self::new(name, number, Channels::All);
        for rule in ["+@all", "~*", "on", "nopass"] {
            user.apply(rule.as_bytes(), Channels::All).expect("the rule is valid");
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
    pub fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn renumber(&mut self, number: u64) {
        self.number = number;
    }

    /// Whether it is enabled and needs no password. If the default user is, new connections are
    /// authenticated automatically.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.is_on && self.nopass
    }

    /// Whether any password is accepted.
    #[must_use]
    pub fn needs_no_password(&self) -> bool {
        self.nopass
    }

    /// Whether it is disabled.
    #[must_use]
    pub fn is_off(&self) -> bool {
        !self.is_on
    }

    /// Whether it can log in with this password.
    #[must_use]
    pub fn admits(&self, password: &[u8]) -> bool {
        if !self.is_on || self.nopass {
            return self.is_on;
        }
        let given = Hash::of(password);
        // Compare all hashes, without stopping at a match.
        self.passwords.iter().fold(false, |right, known| right | known.matches(&given))
    }

    /// Whether it may do everything.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.selectors().any(Selector::is_unrestricted)
    }

    /// Checks a request against the user's permissions, given the selected database and the search
    /// indexes.
    ///
    /// # Errors
    /// The denied part. If several selectors deny the request, the last key or channel that was
    /// denied.
    pub fn check(
        &self,
        row: &Row,
        args: Args<'_>,
        db: DbId,
        indexes: &Catalog,
    ) -> Result<(), Denied> {
        let reach = indexes.reach(row.spec.indexes, args);
        let mut worst = Denied::Command;
        for selector in self.selectors() {
            match selector.check(row, args, db).and_then(|()| selector.check_reach(&reach)) {
                Ok(()) => return Ok(()),
                Err(denied) => worst = worst.max(denied),
            }
        }
        Err(worst)
    }

    /// Whether it may use a channel, or subscribe to a channel pattern.
    #[must_use]
    pub fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.selectors().any(|selector| selector.allows_channel(channel, is_pattern))
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.others)
    }

    /// The root selector.
    #[must_use]
    pub fn root(&self) -> &Selector {
        &self.root
    }

    /// The additional selectors.
    #[must_use]
    pub fn others(&self) -> &[Selector] {
        &self.others
    }

    /// Hashes of its passwords.
    #[must_use]
    pub fn passwords(&self) -> &[Hash] {
        &self.passwords
    }

    /// Its flags, as `ACL GETUSER` lists them.
    #[must_use]
    pub fn flags(&self) -> Vec<&'static str> {
        let all = [
            (self.is_on, "on"),
            (!self.is_on, "off"),
            (self.nopass, "nopass"),
            (!self.sanitizes, "skip-sanitize-payload"),
            (self.sanitizes, "sanitize-payload"),
        ];
        all.into_iter().filter(|(is, _)| *is).map(|(_, flag)| flag).collect()
    }

    /// The line that defines it: `user name on ...`.
    #[must_use]
    pub fn line(&self) -> Vec<u8> {
        let mut line = [b"user ", &self.name[..], b" "].concat();
        for flag in self.flags() {
            line.extend([flag.as_bytes(), b" "].concat());
        }
        for password in &self.passwords {
            line.extend(format!("#{password} ").into_bytes());
        }
        line.extend(self.root.text());
        for other in &self.others {
            line.extend([b" (", &other.text()[..], b")"].concat());
        }
        line
    }

    /// Makes this the only password. An empty password means `nopass`.
    pub fn set_password(&mut self, password: &[u8]) {
        self.passwords.clear();
        self.nopass = password.is_empty();
        if !password.is_empty() {
            self.passwords.push(Hash::of(password));
        }
    }

    /// Applies a rule.
    ///
    /// # Errors
    /// The rule is malformed or cannot be applied. The user is then unchanged.
    pub fn apply(&mut self, rule: &[u8], channels: Channels) -> Result<(), RuleError> {
        let is = |word: &str| rule.eq_ignore_ascii_case(word.as_bytes());
        match rule {
            [] => {}
            _ if is("on") => self.is_on = true,
            _ if is("off") => self.is_on = false,
            _ if is("skip-sanitize-payload") => self.sanitizes = false,
            _ if is("sanitize-payload") => self.sanitizes = true,
            _ if is("nopass") => (self.nopass, self.passwords) = (true, Vec::new()),
            _ if is("resetpass") => (self.nopass, self.passwords) = (false, Vec::new()),
            [b'>', password @ ..] => self.add_password(Hash::of(password)),
            [b'#', hash @ ..] => self.add_password(Hash::parse(hash).ok_or(RuleError::Hash)?),
            [b'<', password @ ..] => self.remove_password(&Hash::of(password))?,
            [b'!', hash @ ..] => {
                self.remove_password(&Hash::parse(hash).ok_or(RuleError::Hash)?)?;
            }
            [b'(', inner @ .., b')'] => self.others.push(Selector::parse(inner, channels)?),
            _ if is("clearselectors") => self.others.clear(),
            _ if is("reset") => *self = Self::new(&self.name, self.number, channels),
            _ => self.root.apply(rule)?,
        }
        Ok(())
    }

    fn add_password(&mut self, hash: Hash) {
        self.nopass = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove_password(&mut self, hash: &Hash) -> Result<(), RuleError> {
        let at =
            self.passwords.iter().position(|known| known == hash).ok_or(RuleError::NoPassword)?;
        self.passwords.remove(at);
        Ok(())
    }
}

/// Joins the arguments of each parenthesized selector into one rule. Fails with the argument whose
/// parenthesis is never closed.
pub(super) fn merged(words: &[&[u8]]) -> Result<Vec<Vec<u8>>, Vec<u8>> {
    let mut all = Vec::new();
    let mut open: Option<(&[u8], Vec<u8>)> = None;
    for word in words {
        match &mut open {
            _ if word.first() == Some(&b'(') && word.last() != Some(&b')') => {
                open = Some((word, word.to_vec()));
            }
            Some((_, selector)) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
                if word.last() == Some(&b')') {
                    all.extend(open.take().map(|(_, selector)| selector));
                }
            }
            None => all.push(word.to_vec()),
        }
    }
    match open {
        Some((word, _)) => Err(word.to_vec()),
        None => Ok(all),
    }
}
