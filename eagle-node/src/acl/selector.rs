//! ACL selectors. A selector is one set of permissions for commands, keys, channels and databases.
//! A user has a root selector and any number of additional ones. A request is allowed if a single
//! selector allows all of it.

use eagle_resp::{
    Args, number,
    words::{push_quoted, split},
};
use eagle_shard::{
    call::DbId,
    command::describe,
    glob,
    search::IndexKeyAccess,
    spec::{ChannelArgs, CommandFlags, CommandSpec, DatabaseAccess, KeyFlags},
    types::TYPES,
};

use super::{RuleError, command_rules::CommandRules};
use crate::table::{self, CommandRow};

/// The categories of a Redis without modules, in its order.
const CATEGORIES: [&str; 21] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// The categories of commands.
pub fn categories() -> impl Iterator<Item = &'static str> {
    let of_types = TYPES.iter().map(|data_type| data_type.acl_category);
    CATEGORIES.into_iter().chain(of_types).chain(["search"])
}

/// Looks up a category by name, ignoring case.
#[must_use]
pub fn category(name: &[u8]) -> Option<&'static str> {
    categories().find(|category| name.eq_ignore_ascii_case(category.as_bytes()))
}

/// Whether a command belongs to a category.
#[must_use]
pub fn is_in_category(spec: &CommandSpec, category: &str) -> bool {
    describe::categories(spec).contains(&category)
}

/// The part of a request that was denied. If several selectors deny it, the later variant is
/// reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AclDenial {
    /// The command.
    Command,
    /// The database with this number. `None`: the command uses all databases.
    Database(Option<u16>),
    /// The key at this argument index.
    Key(usize),
    /// The channel at this argument index.
    Channel(usize),
    /// Keys that a search index may cover.
    Index,
    /// An option that makes the command read keys that are not among its arguments, such as `SORT
    /// BY`.
    Option(&'static str),
}

/// The channel permissions of a new selector (`acl-pubsub-default`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChannelDefault {
    /// No channels.
    #[default]
    None,
    /// All channels.
    All,
}

bitflags::bitflags! {
    /// How a command accesses a key.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct KeyAccess: u8 {
        const READ = 1;
        const WRITE = 2;
    }
}

impl KeyAccess {
    fn from_key_flags(flags: KeyFlags) -> Self {
        let mut access = Self::empty();
        access.set(Self::READ, flags.contains(KeyFlags::ACCESS));
        let changes = KeyFlags::INSERT.union(KeyFlags::DELETE).union(KeyFlags::UPDATE);
        access.set(Self::WRITE, flags.intersects(changes));
        access
    }
}

/// A glob pattern, with a fast path for plain prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GlobPattern {
    text: Vec<u8>,
    /// Set if `text` is this many literal bytes followed by one `*`.
    prefix_len: Option<usize>,
}

impl GlobPattern {
    fn new(text: &[u8]) -> Self {
        let prefix_len = text
            .strip_suffix(b"*")
            .filter(|plain| !plain.iter().any(|byte| b"*?[\\".contains(byte)));
        // A lone `*` does not match the empty key, so leave it to the glob matcher.
        let prefix_len = prefix_len.map(<[u8]>::len).filter(|len| *len > 0);
        Self { text: text.to_vec(), prefix_len }
    }

    fn matches(&self, key: &[u8]) -> bool {
        match self.prefix_len {
            Some(len) => key.starts_with(&self.text[..len]),
            None => glob::matches(&self.text, key, glob::MatchCase::Sensitive),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    access: KeyAccess,
    pattern: GlobPattern,
}

impl KeyPattern {
    fn write(&self, text: &mut Vec<u8>) {
        match self.access {
            access if access == KeyAccess::READ => text.extend(b"%R~"),
            access if access == KeyAccess::WRITE => text.extend(b"%W~"),
            // `~*` is `allkeys`, which includes the empty key and allows no further pattern.
            _ if self.pattern.text == b"*" => text.extend(b"%RW~"),
            _ => text.push(b'~'),
        }
        text.extend_from_slice(&self.pattern.text);
    }
}

/// One set of permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclSelector {
    commands: CommandRules,
    all_keys: bool,
    keys: Vec<KeyPattern>,
    all_channels: bool,
    channels: Vec<Vec<u8>>,
    /// The allowed databases. `None`: all.
    databases: Option<Vec<u16>>,
}

impl AclSelector {
    /// A selector that allows nothing, except channels if `channels` allows them.
    #[must_use]
    pub fn new(channels: ChannelDefault) -> Self {
        Self {
            commands: CommandRules::new(false),
            all_keys: false,
            keys: Vec::new(),
            all_channels: channels == ChannelDefault::All,
            channels: Vec::new(),
            databases: None,
        }
    }

    /// Parses the rules between a selector's parentheses.
    ///
    /// # Errors
    /// Reports the first invalid rule.
    pub fn parse(inner: &[u8], channels: ChannelDefault) -> Result<Self, RuleError> {
        let mut selector = Self::new(channels);
        // Redis drops all rules if a quote is unbalanced, and those after a zero byte.
        for word in split(inner).filter(|_| !inner.contains(&0)).ok_or(RuleError::Syntax)? {
            selector.apply(&word)?;
        }
        Ok(selector)
    }

    /// Whether it allows everything, so that checks can be skipped.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.all_keys
            && self.all_channels
            && self.databases.is_none()
            && self.commands.is_unrestricted()
    }

    pub(super) fn allows_any_command(&self) -> bool {
        self.commands.allows_any()
    }

    /// Applies a rule about commands, keys, channels or databases.
    ///
    /// # Errors
    /// The rule is malformed or names an unknown command. The selector is then unchanged.
    pub fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let is = |word: &str| rule.eq_ignore_ascii_case(word.as_bytes());
        match rule {
            _ if is("allkeys") || is("~*") => (self.all_keys, self.keys) = (true, Vec::new()),
            _ if is("resetkeys") => (self.all_keys, self.keys) = (false, Vec::new()),
            _ if is("allchannels") || is("&*") => {
                (self.all_channels, self.channels) = (true, Vec::new());
            }
            _ if is("resetchannels") => (self.all_channels, self.channels) = (false, Vec::new()),
            _ if is("alldbs") => self.databases = None,
            _ if is("resetdbs") => self.databases = Some(Vec::new()),
            [b'd' | b'D', b'b' | b'B', b'=', numbers @ ..] => {
                self.databases = Some(databases(numbers)?);
            }
            _ if is("allcommands") || is("+@all") => self.commands = CommandRules::new(true),
            _ if is("nocommands") || is("-@all") => self.commands = CommandRules::new(false),
            [b'~' | b'%', ..] => self.add_keys(rule)?,
            [b'&', pattern @ ..] => self.add_channels(pattern)?,
            [sign @ (b'+' | b'-'), name @ ..] => self.commands.push(name, *sign == b'+')?,
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn add_keys(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        if self.all_keys {
            return Err(RuleError::AllKeys);
        }
        let (access, pattern) = parse_key_rule(rule)?;
        if has_whitespace(pattern) {
            return Err(RuleError::Syntax);
        }
        match self.keys.iter_mut().find(|existing| existing.pattern.text == pattern) {
            Some(existing) => existing.access |= access,
            None => self.keys.push(KeyPattern { access, pattern: GlobPattern::new(pattern) }),
        }
        Ok(())
    }

    fn add_channels(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_channels {
            return Err(RuleError::AllChannels);
        }
        if has_whitespace(pattern) {
            return Err(RuleError::Syntax);
        }
        if !self.channels.iter().any(|existing| existing == pattern) {
            self.channels.push(pattern.to_vec());
        }
        Ok(())
    }

    /// Checks a request against this selector.
    ///
    /// # Errors
    /// The part of the request that is denied.
    pub fn check(&self, row: &CommandRow, args: Args<'_>, db: DbId) -> Result<(), AclDenial> {
        if !self.commands.allows(row, args) && !row.spec.flags.contains(CommandFlags::NO_AUTH) {
            return Err(AclDenial::Command);
        }
        if let Some(allowed) = &self.databases {
            check_databases(allowed, row.spec, args, db)?;
        }
        let channels = match row.spec.channels {
            ChannelArgs::None => 0..0,
            ChannelArgs::One => 1..args.len().min(2),
            ChannelArgs::All | ChannelArgs::Patterns => 1..args.len(),
        };
        let is_pattern = row.spec.channels == ChannelArgs::Patterns;
        if let Some(index) =
            channels.into_iter().find(|index| !self.allows_channel(&args[*index], is_pattern))
        {
            return Err(AclDenial::Channel(index));
        }
        if !self.all_keys {
            for keys in row.spec.keys {
                let access = KeyAccess::from_key_flags(table::key_access(row.spec, keys, args));
                let denied = |index: &usize| !self.allows_key(&args[*index], access);
                if let Some(index) = keys.indices(args).find(denied) {
                    return Err(AclDenial::Key(index));
                }
            }
            if let Some(option) = row.spec.key_pattern_option(args)
                && !self.keys.iter().any(|existing| {
                    existing.access.contains(KeyAccess::READ) && existing.pattern.text == b"*"
                })
            {
                return Err(AclDenial::Option(option));
            }
        }
        Ok(())
    }

    fn allows_key(&self, key: &[u8], access: KeyAccess) -> bool {
        self.keys
            .iter()
            .any(|existing| existing.access.contains(access) && existing.pattern.matches(key))
    }

    pub(super) fn allows_read(&self, key: &[u8]) -> bool {
        self.all_keys || self.allows_key(key, KeyAccess::READ)
    }

    pub(super) fn allows_all_reads(&self) -> bool {
        self.databases.is_none() && self.allows_prefix(b"", KeyAccess::READ)
    }

    /// Checks the keys that a request accesses through search indexes: all with their prefixes.
    pub(super) fn check_index_keys(&self, index_access: &IndexKeyAccess) -> Result<(), AclDenial> {
        if index_access.prefixes.is_empty() {
            return Ok(());
        }
        // Indexes cover database 0, regardless of the selected database.
        if self.databases.as_ref().is_some_and(|allowed| !allowed.contains(&0)) {
            return Err(AclDenial::Database(Some(0)));
        }
        let allows =
            |access| index_access.prefixes.iter().all(|prefix| self.allows_prefix(prefix, access));
        let is_allowed =
            allows(KeyAccess::READ) && (!index_access.deletes || allows(KeyAccess::WRITE));
        if is_allowed { Ok(()) } else { Err(AclDenial::Index) }
    }

    /// Whether it allows this access to every key with this prefix.
    fn allows_prefix(&self, prefix: &[u8], access: KeyAccess) -> bool {
        let covers = |existing: &KeyPattern| {
            existing.access.contains(access) && glob::covers_prefix(&existing.pattern.text, prefix)
        };
        self.all_keys || self.keys.iter().any(covers)
    }

    /// Whether it allows a channel. A subscription pattern must equal an allowed pattern exactly.
    #[must_use]
    pub fn allows_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let matches = |existing: &Vec<u8>| match is_pattern {
            true => existing == channel,
            false => glob::matches(existing, channel, glob::MatchCase::Sensitive),
        };
        self.all_channels || self.channels.iter().any(matches)
    }

    /// Its command rules, such as `-@all +get`.
    #[must_use]
    pub fn commands_text(&self) -> Vec<u8> {
        self.commands.text()
    }

    /// Its key patterns, separated by spaces.
    #[must_use]
    pub fn keys_text(&self) -> Vec<u8> {
        if self.all_keys {
            return b"~*".to_vec();
        }
        let mut text = Vec::new();
        for keys in &self.keys {
            if !text.is_empty() {
                text.push(b' ');
            }
            keys.write(&mut text);
        }
        text
    }

    /// Its channel patterns, separated by spaces.
    #[must_use]
    pub fn channels_text(&self) -> Vec<u8> {
        if self.all_channels {
            return b"&*".to_vec();
        }
        let mut text = Vec::new();
        for channel in &self.channels {
            text.extend_from_slice(if text.is_empty() { b"&" } else { b" &" });
            text.extend_from_slice(channel);
        }
        text
    }

    /// Its databases, such as `0,1`; empty if none is allowed. `None`: all.
    #[must_use]
    pub fn databases_text(&self) -> Option<String> {
        let numbers = self.databases.as_ref()?.iter().map(u16::to_string);
        Some(numbers.collect::<Vec<_>>().join(","))
    }

    /// The rules that define this selector.
    #[must_use]
    pub fn text(&self) -> Vec<u8> {
        let mut text = self.keys_text();
        if !text.is_empty() {
            text.push(b' ');
        }
        if !self.all_channels {
            text.extend_from_slice(b"resetchannels ");
        }
        let channels = self.channels_text();
        text.extend_from_slice(&channels);
        if !channels.is_empty() {
            text.push(b' ');
        }
        match self.databases_text() {
            None => {}
            Some(none) if none.is_empty() => text.extend_from_slice(b"resetdbs "),
            Some(some) => text.extend_from_slice(format!("db={some} ").as_bytes()),
        }
        text.extend_from_slice(&self.commands_text());
        text
    }
}

/// Parses the database list of a `db=` rule.
fn databases(numbers: &[u8]) -> Result<Vec<u16>, RuleError> {
    let number =
        |text: &[u8]| number::parse_i64(text).and_then(|number| u16::try_from(number).ok());
    let mut databases: Vec<u16> = numbers
        .split(|byte| *byte == b',')
        .map(|text| number(text).ok_or(RuleError::Syntax))
        .collect::<Result<_, _>>()?;
    databases.sort_unstable();
    databases.dedup();
    Ok(databases)
}

/// Checks that a command uses only the allowed databases.
fn check_databases(
    allowed: &[u16],
    spec: &CommandSpec,
    args: Args<'_>,
    selected: DbId,
) -> Result<(), AclDenial> {
    let check = |word: &[u8]| match number::parse_i64(word).map(u16::try_from) {
        Some(Ok(db)) if !allowed.contains(&db) => Err(AclDenial::Database(Some(db))),
        // The command itself reports an invalid number.
        _ => Ok(()),
    };
    let uses_keys = !spec.keys.is_empty()
        || spec.flags.intersects(CommandFlags::READONLY | CommandFlags::WRITE);
    // The databases that it uses besides the selected one.
    match spec.databases {
        DatabaseAccess::Own => {}
        DatabaseAccess::Named(positions) => {
            positions.iter().filter_map(|at| args.get(*at)).try_for_each(check)?;
        }
        DatabaseAccess::Option(name) => {
            let at = (0..args.len()).rfind(|at| args[*at].eq_ignore_ascii_case(name.as_bytes()));
            at.and_then(|at| args.get(at + 1)).map_or(Ok(()), check)?;
        }
        DatabaseAccess::All => return Err(AclDenial::Database(None)),
    }
    // SWAPDB does not use the selected database.
    if uses_keys && !(spec.keys.is_empty() && matches!(spec.databases, DatabaseAccess::Named(_))) {
        check(selected.0.to_string().as_bytes())?;
    }
    Ok(())
}

/// Parses `~pattern` or `%RW~pattern`.
fn parse_key_rule(rule: &[u8]) -> Result<(KeyAccess, &[u8]), RuleError> {
    let mut parts = rule.splitn(2, |byte| *byte == b'~');
    let access = match &parts.next().unwrap_or_default().to_ascii_uppercase()[..] {
        b"" | b"%RW" | b"%WR" => KeyAccess::all(),
        b"%R" => KeyAccess::READ,
        b"%W" => KeyAccess::WRITE,
        _ => return Err(RuleError::Syntax),
    };
    // Without a tilde the pattern is empty.
    Ok((access, parts.next().unwrap_or_default()))
}

/// Quotes those of the space-separated words that [`split`] would change, and those that
/// `is_special` selects.
pub(crate) fn quote_words(text: &[u8], is_special: fn(&[u8]) -> bool) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(text.len() + 1);
    for word in text.split(|byte| *byte == b' ') {
        match word.contains(&b'"') || word.contains(&b'\'') || is_special(word) {
            true => push_quoted(&mut quoted, word),
            false => quoted.extend_from_slice(word),
        }
        quoted.push(b' ');
    }
    quoted.pop();
    quoted
}

/// Whether a name or pattern contains whitespace or NUL bytes, which the ACL file cannot represent.
#[must_use]
pub fn has_whitespace(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    fn selector(rules: &str) -> AclSelector {
        AclSelector::parse(rules.as_bytes(), ChannelDefault::None).unwrap()
    }

    fn check(selector: &AclSelector, request: &str) -> Result<(), AclDenial> {
        let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
        let crate::table::FoundCommand::Command(row) = crate::table::find(args.as_args()) else {
            panic!("{request}")
        };
        selector.check(row, args.as_args(), DbId(5))
    }

    #[test]
    fn description_omits_overridden_rules() {
        // Recorded from Valkey 8.1.8: an overridden rule is dropped, and a container's rule drops
        // those of its subcommands.
        for (rules, text) in [
            ("+get -get +@string -set", "resetchannels -@all -get +@string -set"),
            (
                "-config +config|get +config|set -config|get",
                "resetchannels -@all -config +config|set -config|get",
            ),
            (
                "+config|get +select|0 +config -@hash",
                "resetchannels -@all +select|0 +config -@hash",
            ),
            ("+@all -@admin +GET +select|0 +select", "resetchannels +@all -@admin +get +select"),
            ("~a %R~b %W~b %w~c &x &x &y", "~a ~b %W~c resetchannels &x &y -@all"),
            ("allkeys allchannels allcommands nocommands", "~* &* -@all"),
            (
                "+PUBLISH +cluster|info +get -cluster|info",
                "resetchannels -@all +publish +get -cluster|info",
            ),
        ] {
            assert_eq!(String::from_utf8(selector(rules).text()).unwrap(), text, "{rules}");
        }
    }

    #[test]
    fn commands_are_allowed_one_by_one() {
        // Covers commands, categories, subcommands and first arguments. `NO_AUTH` commands are
        // always allowed.
        let some = selector("~* +@read -mget +config|get +select|0");
        for request in ["GET a", "CONFIG GET x", "select 0", "AUTH x"] {
            assert_eq!(check(&some, request), Ok(()), "{request}");
        }
        for request in ["MGET a", "SET a b", "CONFIG SET x y", "SELECT 1", "PING"] {
            assert_eq!(check(&some, request), Err(AclDenial::Command), "{request}");
        }
    }

    #[test]
    fn rules_for_missing_commands_are_kept_and_change_nothing() {
        // A mistyped name is still an error, and so is one that the ACL file could not hold.
        let all = selector("~* &* +@all -MODULE|load -script|debug -_ft.other +vadd");
        assert_eq!(all.text(), b"~* &* +@all -module|load -script|debug -_ft.other +vadd");
        assert!(all.is_unrestricted());
        let none = selector("+@timeseries +module|load +ft.drop");
        assert_eq!(check(&none, "MODULE LIST"), Err(AclDenial::Command));
        assert_eq!(selector("-module|load +module").commands_text(), b"-@all +module");
        for wrong in ["-flushal", "-@arrays", "-module|lod", "-ft.serch", "-ts.dell", "-_ft.a\nb"] {
            assert_eq!(all.clone().apply(wrong.as_bytes()), Err(RuleError::UnknownCommand));
        }
    }

    #[test]
    fn keys_are_checked_by_access_type() {
        // SET reads only with GET; COPY reads its source and writes its destination.
        let some = selector("+@all %R~r* %W~w* ~x? ~*");
        assert_eq!(check(&some, "GET anything"), Ok(()));
        let some = selector("+@all %R~r* %W~w* ~x? %W~get");
        for request in [
            "GET r1",
            "SET w1 a",
            "SET w1 get",
            "SET get a PX 1",
            "SET xy a GET",
            "COPY r w",
            "MSET w a xy b",
        ] {
            assert_eq!(check(&some, request), Ok(()), "{request}");
        }
        for (request, index) in [
            ("GET w1", 1),
            ("SET w1 a GET", 1),
            ("SET get get get", 1),
            ("COPY r r", 2),
            ("MSET w a r b", 3),
            ("GET x", 1),
        ] {
            assert_eq!(check(&some, request), Err(AclDenial::Key(index)), "{request}");
        }
    }

    #[test]
    fn databases_are_allowed_by_number() {
        // Checks the selected database (5) if the command uses keys, and any database that it
        // names.
        let some = selector("+@all ~* &* db=5,0,5");
        assert_eq!(some.text(), b"~* &* db=0,5 +@all");
        for request in ["GET a", "DBSIZE", "SELECT 0", "MOVE a 0", "COPY a b DB 0", "SWAPDB 0 5"] {
            assert_eq!(check(&some, request), Ok(()), "{request}");
        }
        for request in ["SELECT 1", "MOVE a 1", "COPY a db REPLACE DB 1", "SWAPDB 0 1"] {
            assert_eq!(check(&some, request), Err(AclDenial::Database(Some(1))), "{request}");
        }
        assert_eq!(check(&some, "FLUSHALL"), Err(AclDenial::Database(None)));
        let none = selector("+@all ~* &* db=1 resetdbs");
        assert_eq!(none.text(), b"~* &* resetdbs +@all");
        for request in ["GET a", "DBSIZE", "FLUSHDB"] {
            assert_eq!(check(&none, request), Err(AclDenial::Database(Some(5))), "{request}");
        }
        assert_eq!([check(&none, "PING"), check(&none, "PUBLISH a b")], [Ok(()); 2]);
        assert!(selector("+@all ~* &* db=1 alldbs").is_unrestricted() && !none.is_unrestricted());
        for wrong in ["db=", "db=x", "db=1,", "db=-1", "db=70000", "db"] {
            assert!(AclSelector::parse(wrong.as_bytes(), ChannelDefault::None).is_err(), "{wrong}");
        }
    }

    #[test]
    fn channels_match_by_glob_and_patterns_literally() {
        let some = selector("&news.* &exact");
        assert!(some.allows_channel(b"news.today", false) && some.allows_channel(b"exact", false));
        assert!(!some.allows_channel(b"old", false) && !some.allows_channel(b"news.today", true));
        assert!(some.allows_channel(b"news.*", true));
    }

    #[test]
    fn prefix_fast_path_agrees_with_glob() {
        // Matches random short patterns, with stars and classes, against random keys.
        let mut rng = fastrand::Rng::with_seed(7);
        let mut word = |letters: &[u8]| -> Vec<u8> {
            (0..rng.usize(0..5)).map(|_| letters[rng.usize(..letters.len())]).collect()
        };
        for _ in 0..20_000 {
            let (pattern, key) = (word(b"ab*?[\\"), word(b"ab*"));
            let long = glob::matches(&pattern, &key, glob::MatchCase::Sensitive);
            assert_eq!(GlobPattern::new(&pattern).matches(&key), long, "{pattern:?} {key:?}");
        }
    }
}
