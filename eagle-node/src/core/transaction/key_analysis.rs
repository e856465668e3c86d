//! Static key analysis: determines whether a script only uses the keys that it declares. Such a
//! script locks no other keys, so scripts with different keys run concurrently. Any other script
//! locks all keys, or with `script-keys-share-tag` those of one shard ([`KeyScope`]).
//!
//! The analysis reads the script's source. Each call must name its command literally. Its keys must
//! be `KEYS[...]`, all of `KEYS`, or variables that never hold another value. Each call is checked
//! again at run time, but the script may have written by then. So the analysis only trusts a script
//! if every use of `KEYS` and `redis` has a form listed here.

use std::{cell::Cell, ops::Range, sync::LazyLock};

use ahash::{AHashMap, AHashSet};
use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    slot::SlotId,
    spec::{CommandRoute, CommandRunner, CommandSpec, KeySpec, MultiKeyPlan},
};

use crate::{
    script::{
        outline::{BindingKind, LuaOutline},
        tokens::{LuaToken, TOKENS_MAX},
    },
    shared::colocation::KeyColocation,
    table::{self, FoundCommand},
};

/// The number of copies of the last argument that model a list of unknown length.
const LIST_COPIES: usize = 4;
/// Names that can reach any key: functions that compile code or access metatables, and the global
/// table.
const UNSAFE_NAMES: [&str; 5] = ["load", "loadstring", "setmetatable", "getmetatable", "_G"];
/// Names that Lua itself assigns.
const IMPLICIT_NAMES: [&str; 3] = ["self", "arg", "_VERSION"];
/// The placeholder for an argument that is not a literal.
const PLACEHOLDER_ARG: &[u8] = b"1";

/// Whether a command only uses declared keys.
pub(crate) fn uses_only_keys(
    spec: &CommandSpec,
    args: Args<'_>,
    is_declared: impl Fn(&[u8]) -> bool,
) -> bool {
    let mut used = spec.key_indices(args).peekable();
    if used.peek().is_none() {
        return uses_no_key(spec);
    }
    // Such an option (`SORT ... BY`) reads keys that no argument names.
    spec.key_pattern_option(args).is_none() && used.all(|index| is_declared(&args[index]))
}

/// The keys that a script may use, and therefore locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum KeyScope {
    /// The keys that it declares.
    #[default]
    Declared,
    /// The keys whose hash tag maps to this slot. It locks all keys of their shard.
    HashTag(SlotId),
    /// All keys of all shards.
    All,
}

impl KeyScope {
    /// The scope of a script that may use keys besides these: their hash tag, if they all share
    /// one.
    pub(crate) fn by_tag<'k>(
        keys: impl Iterator<Item = &'k [u8]>,
        colocation: &KeyColocation,
    ) -> Self {
        let mut tags = keys.map(|key| colocation.tag_slot_of(key));
        let first = tags.next().flatten().filter(|first| tags.all(|tag| tag == Some(*first)));
        first.map_or(Self::All, Self::HashTag)
    }
}

/// The keys that a running script may use, if it has not locked all.
#[derive(Debug)]
pub(crate) enum AllowedKeys {
    /// Its first arguments, which are so few that a linear search is cheaper than a hash table.
    Few(usize),
    Many(AHashSet<Vec<u8>>),
    HashTag(SlotId),
}

impl AllowedKeys {
    const FEW_MAX: usize = 32;

    /// The keys for a script that declares its first `count` arguments as keys.
    pub(crate) fn new(scope: KeyScope, args: Args<'_>, count: usize) -> Option<Self> {
        Some(match scope {
            KeyScope::All => return None,
            KeyScope::HashTag(slot) => Self::HashTag(slot),
            KeyScope::Declared if count <= Self::FEW_MAX => Self::Few(count),
            KeyScope::Declared => Self::Many(args.iter().take(count).map(<[u8]>::to_vec).collect()),
        })
    }

    /// Whether a key is allowed. `args` must be the same as for [`Self::new`].
    pub(crate) fn contains(&self, args: Args<'_>, key: &[u8], colocation: &KeyColocation) -> bool {
        match self {
            Self::Few(count) => args.iter().take(*count).any(|declared| declared == key),
            Self::Many(keys) => keys.contains(key),
            Self::HashTag(slot) => colocation.tag_slot_of(key) == Some(*slot),
        }
    }
}

/// Whether a command without key arguments really uses no key. `KEYS`, for example, uses all.
fn uses_no_key(spec: &CommandSpec) -> bool {
    !matches!(spec.run, CommandRunner::Shard(_)) || spec.route == CommandRoute::Local
}

/// What a script's source shows about its calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyUsage {
    /// They may use any key.
    AnyKey,
    /// They only name the declared keys, but link some, so that later calls follow those links.
    CreatesLinks,
    /// They only use the declared keys, unless those have links.
    Declared,
    /// Besides, each [runs in one step](runs_in_one_step), so the script can be shipped.
    ShippableWithoutLinks,
    /// Besides, none follows links.
    Shippable,
}

/// Analyzes a script whose keys are in the table named `keys`.
pub(crate) fn analyze_script(source: &[u8], keys: &str) -> KeyUsage {
    let outline = LuaOutline::new(source);
    if outline.tokens().len() >= TOKENS_MAX {
        return KeyUsage::AnyKey;
    }
    KeyAnalyzer::new(&outline, keys, &[]).key_usage()
}

/// Analyzes a library. Its functions get their keys as the first argument.
pub(crate) fn analyze_library(source: &[u8]) -> KeyUsage {
    let outline = LuaOutline::new(source);
    if outline.tokens().len() >= TOKENS_MAX || has_nested_functions(&outline) {
        return KeyUsage::AnyKey;
    }
    let positions = 0..outline.tokens().len();
    let registers = positions.filter(|at| outline.name(*at) == Some("register_function"));
    let Some(lists) = registers.map(|at| parameter_list(&outline, at)).collect::<Option<Vec<_>>>()
    else {
        return KeyUsage::AnyKey;
    };
    // A function without parameters has no keys.
    let first_params: Vec<usize> =
        lists.into_iter().map(|open| open + 1).filter(|at| outline.name(*at).is_some()).collect();
    let keys = first_params.first().and_then(|at| outline.name(*at)).unwrap_or("KEYS");
    KeyAnalyzer::new(&outline, keys, &first_params).key_usage()
}

/// Whether a function defines other functions. Those could be called later, when other keys are
/// declared.
fn has_nested_functions(outline: &LuaOutline<'_>) -> bool {
    let mut is_nested = vec![false; outline.tokens().len()];
    (0..is_nested.len()).any(|at| {
        let is_function = |at: usize| outline.name(at) == Some("function");
        is_nested[at] =
            outline.enclosing_opener(at).is_some_and(|open| is_nested[open] || is_function(open));
        is_nested[at] && is_function(at)
    })
}

/// The position of the parameter list of the function that is registered here, if no other code can
/// call it.
fn parameter_list(outline: &LuaOutline<'_>, register: usize) -> Option<usize> {
    let callback = match outline.tokens().get(register + 1..)? {
        [LuaToken::Punct(b'('), LuaToken::Str(_), LuaToken::Punct(b','), ..] => register + 4,
        [LuaToken::Punct(b'{'), ..] => callback_in(outline, register + 1)?,
        [LuaToken::Punct(b'('), LuaToken::Punct(b'{'), ..] => callback_in(outline, register + 2)?,
        _ => return None,
    };
    let name = outline.name(callback)?;
    if name == "function" {
        return Some(callback + 1);
    }
    let mut definition = None;
    for at in (0..outline.tokens().len()).filter(|at| outline.name(*at) == Some(name)) {
        if outline.name_before(at, 1) == Some("function") && definition.is_none() {
            definition = Some(at + 1);
        } else if at != callback {
            return None;
        }
    }
    definition.filter(|_| matches!(outline.punct(callback + 1), Some(b')' | b',' | b'}')))
}

/// The position of the value of `callback` in a table constructor.
fn callback_in(outline: &LuaOutline<'_>, open: usize) -> Option<usize> {
    let mut fields = (open..outline.closing_token_of(open)?).filter(|at| {
        outline.enclosing_opener(*at) == Some(open)
            && outline.name(*at) == Some("callback")
            && outline.punct(*at + 1) == Some(b'=')
    });
    fields.next().filter(|_| fields.next().is_none()).map(|at| at + 2)
}

struct KeyAnalyzer<'o, 't> {
    outline: &'o LuaOutline<'t>,
    /// The name of the keys table.
    keys: &'t str,
    /// The positions at which functions receive this table as a parameter.
    key_params: &'o [usize],
    /// Every name that is assigned, and whether its values are always keys.
    variables: AHashMap<&'t str, bool>,
    /// That of the calls so far, if they only name declared keys.
    usage: Cell<KeyUsage>,
}

impl<'o, 't> KeyAnalyzer<'o, 't> {
    fn new(outline: &'o LuaOutline<'t>, keys: &'t str, key_params: &'o [usize]) -> Self {
        let (variables, usage) = (AHashMap::new(), Cell::new(KeyUsage::Shippable));
        let mut analyzer = Self { outline, keys, key_params, variables, usage };
        for at in 0..outline.tokens().len() {
            if let (Some(name), Some(assigned)) = (outline.name(at), outline.binding(at)) {
                let is_key = analyzer.is_assigned_key(assigned);
                *analyzer.variables.entry(name).or_insert(true) &= is_key;
            }
        }
        for name in IMPLICIT_NAMES {
            analyzer.variables.insert(name, false);
        }
        analyzer
    }

    fn key_usage(&self) -> KeyUsage {
        if self.uses_only_declared_keys() { self.usage.get() } else { KeyUsage::AnyKey }
    }

    fn uses_only_declared_keys(&self) -> bool {
        let call_aliases = self.call_aliases();
        (0..self.outline.tokens().len()).all(|at| {
            let Some(name) = self.outline.name(at) else { return true };
            let is_call = call_aliases.contains(&name) && !self.outline.is_field(at)
                || matches!(name, "call" | "pcall")
                    && self.outline.punct_before(at, 1) == Some(b'.');
            match name {
                _ if UNSAFE_NAMES.contains(&name) => false,
                "redis" | "server" => self.is_safe_redis_use(at),
                name if name == self.keys => self.preserves_keys_table(at),
                _ if is_call && self.outline.punct(at + 1) == Some(b'(') => {
                    self.is_safe_call(at + 1)
                }
                // Either the definition of the alias, or a call without parentheses.
                _ if is_call => self.is_call_alias(at) || self.is_call_alias(at + 4),
                _ => true,
            }
        })
    }

    /// Whether `redis` is followed by a field that is harmless, called directly, or aliased.
    fn is_safe_redis_use(&self, at: usize) -> bool {
        let is_call = matches!(self.outline.name(at + 2), Some("call" | "pcall"));
        self.outline.punct(at + 1) == Some(b'.')
            && (!is_call || self.outline.punct(at + 3) == Some(b'(') || self.is_call_alias(at + 2))
    }

    /// Whether `at` is the `call` in `local NAME = redis.call`.
    fn is_call_alias(&self, at: usize) -> bool {
        matches!(self.outline.name(at), Some("call" | "pcall"))
            && self.outline.punct_before(at, 1) == Some(b'.')
            && matches!(self.outline.name_before(at, 2), Some("redis" | "server"))
            && self.outline.punct_before(at, 3) == Some(b'=')
            && self.outline.name_before(at, 5) == Some("local")
            && self.outline.statement_ends_before(at + 1)
    }

    /// The aliases of `redis.call`.
    fn call_aliases(&self) -> AHashSet<&'t str> {
        let positions = (0..self.outline.tokens().len()).filter(|at| self.is_call_alias(*at));
        positions.filter_map(|at| self.outline.name_before(at, 4)).collect()
    }

    /// Whether this use of the keys table neither modifies nor aliases it.
    fn preserves_keys_table(&self, at: usize) -> bool {
        match self.outline.punct(at + 1) {
            Some(b'[') => {
                let end = self.outline.closing_token_of(at + 1);
                end.is_some_and(|end| !self.outline.is_assignment_target(at, end + 1))
            }
            _ if self.outline.punct_before(at, 1) == Some(b'#') => true,
            _ if self.key_params.contains(&at) => true,
            _ => at >= 2 && (self.is_all_keys(at - 2) || self.iterates_keys(at - 2)),
        }
    }

    /// `unpack(KEYS)`
    fn is_all_keys(&self, at: usize) -> bool {
        self.outline.name(at) == Some("unpack") && self.is_called_with_keys(at)
    }

    /// `in ipairs(KEYS) do`
    fn iterates_keys(&self, at: usize) -> bool {
        matches!(self.outline.name(at), Some("ipairs" | "pairs"))
            && self.is_called_with_keys(at)
            && self.outline.name_before(at, 1) == Some("in")
            && self.outline.name(at + 4) == Some("do")
    }

    /// Whether the Lua built-in named here is called with the keys table as its only argument.
    fn is_called_with_keys(&self, at: usize) -> bool {
        self.outline.punct(at + 1) == Some(b'(')
            && self.outline.name(at + 2) == Some(self.keys)
            && self.outline.punct(at + 3) == Some(b')')
            && !self.outline.is_field(at)
            && !self.outline.name(at).is_some_and(|name| self.variables.contains_key(name))
    }

    /// Whether the value assigned to a variable is a key. A binding holds the token position of the
    /// value, or of the iterator expression.
    fn is_assigned_key(&self, assigned: BindingKind) -> bool {
        match assigned {
            BindingKind::Value(at) => {
                let end = self.outline.closing_token_of(at + 1);
                self.outline.name(at) == Some(self.keys)
                    && self.outline.punct(at + 1) == Some(b'[')
                    && end.is_some_and(|end| self.outline.statement_ends_before(end + 1))
            }
            BindingKind::LoopVariable(at) => self.iterates_keys(at),
            BindingKind::Other => false,
        }
    }

    /// Whether the call whose argument list opens here only uses keys from the table.
    fn is_safe_call(&self, open: usize) -> bool {
        let Some(end) = self.outline.closing_token_of(open) else { return false };
        let commas = (open + 1..end).filter(|at| {
            self.outline.punct(*at) == Some(b',')
                && self.outline.enclosing_opener(*at) == Some(open)
        });
        let (mut arguments, mut begin) = (Vec::new(), open + 1);
        for comma in commas {
            arguments.push(begin..comma);
            begin = comma + 1;
        }
        arguments.push(begin..end);
        let literals: Vec<Option<Vec<u8>>> =
            arguments.iter().map(|argument| self.literal_argument(argument.clone())).collect();
        if literals[0].is_none() {
            return false;
        }
        // The last argument may expand to a list of any length. The token `@` stands for `...`.
        let is_list = match &self.outline.tokens()[arguments[arguments.len() - 1].clone()] {
            [one] => *one == LuaToken::Punct(b'@'),
            [.., _, LuaToken::Punct(b')' | b'}')] => true,
            // A call without parentheses, `f'x'`.
            [.., before, LuaToken::Str(_)] => {
                matches!(
                    before,
                    LuaToken::Name(_) | LuaToken::Str(_) | LuaToken::Punct(b')' | b']' | b'}')
                )
            }
            _ => false,
        };
        let copies = if is_list { LIST_COPIES } else { 1 };
        let args: OwnedArgs = (0..arguments.len() - 1 + copies)
            .map(|at| literals[at.min(literals.len() - 1)].as_deref().unwrap_or(PLACEHOLDER_ARG))
            .collect();
        let args = args.as_args();
        let FoundCommand::Command(row) = table::find(args) else { return false };
        let spec = row.spec;
        self.usage.set(self.usage.get().min(match spec.links {
            _ if spec.changes_links() => KeyUsage::CreatesLinks,
            _ if !runs_in_one_step(spec) => KeyUsage::Declared,
            Some(_) => KeyUsage::ShippableWithoutLinks,
            None => KeyUsage::Shippable,
        }));
        if spec.key_indices(args).next().is_none() {
            return uses_no_key(spec) && spec.keys.is_empty();
        }
        spec.key_pattern_option(args).is_none()
            && spec.keys.iter().all(|range| has_known_positions(range, args, &literals, is_list))
            && spec
                .key_indices(args)
                .all(|index| self.is_key(arguments[index.min(arguments.len() - 1)].clone()))
    }

    /// The value of a literal argument.
    fn literal_argument(&self, argument: Range<usize>) -> Option<Vec<u8>> {
        match &self.outline.tokens()[argument] {
            // A string with escapes or line breaks may differ from its source text.
            [LuaToken::Str(text)] => {
                let is_literal =
                    text.iter().all(|byte| (b' '..=b'~').contains(byte) && *byte != b'\\');
                is_literal.then(|| text.to_vec())
            }
            [LuaToken::Number(text)] => Some(text.parse::<u32>().ok()?.to_string().into_bytes()),
            _ => None,
        }
    }

    /// Whether an expression is one of the keys, or all of them.
    fn is_key(&self, range: Range<usize>) -> bool {
        let first = range.start;
        match range.len() {
            0 => false,
            1 => {
                let name = self.outline.name(first);
                name.is_some_and(|name| self.variables.get(name) == Some(&true))
            }
            _ if self.outline.name(first) == Some(self.keys) => {
                self.outline.closing_token_of(first + 1) == Some(range.end - 1)
            }
            len => len == 4 && self.is_all_keys(first),
        }
    }
}

/// Whether the literal arguments determine the positions of these keys of a command.
fn has_known_positions(
    range: &KeySpec,
    args: Args<'_>,
    literals: &[Option<Vec<u8>>],
    is_list: bool,
) -> bool {
    let first = usize::from(range.first);
    let is_known = |mut positions: Range<usize>| {
        positions.all(|at| literals.get(at).is_some_and(Option::is_some))
    };
    match range.last {
        KeySpec::AFTER_NUMKEYS => {
            is_known(first - 1..first) && (!is_list || range.indices(args).next().is_some())
        }
        KeySpec::STREAMS => {
            let keys = range.indices(args).next();
            !is_list && is_known(1..2) && keys.is_some_and(|keys| is_known(first..keys))
        }
        // Any argument may be the keyword that precedes a key.
        KeySpec::AFTER_KEYWORD | KeySpec::MIGRATE => is_known(first..literals.len().max(first)),
        _ => true,
    }
}

/// Whether a command finishes at once on the shard of its keys, and uses no other key.
pub(crate) fn runs_in_one_step(spec: &CommandSpec) -> bool {
    static TIME: LazyLock<&CommandSpec> = LazyLock::new(|| table::spec_by_name("time"));
    match (spec.run, spec.route) {
        (
            _,
            CommandRoute::Keys(
                MultiKeyPlan::Copy | MultiKeyPlan::RandomFields | MultiKeyPlan::Linked,
            ),
        ) => false,
        (CommandRunner::Shard(_), CommandRoute::Keys(_) | CommandRoute::Split(_)) => {
            !spec.keys.iter().any(KeySpec::is_derived)
        }
        // Rate limiters read the clock.
        _ => std::ptr::eq(spec, *TIME),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uses_only_declared_keys(source: &[u8], keys: &str) -> bool {
        analyze_script(source, keys) >= KeyUsage::Declared
    }

    fn library_uses_only_declared_keys(source: &[u8]) -> bool {
        analyze_library(source) >= KeyUsage::Declared
    }

    #[test]
    fn only_scripts_with_plain_calls_are_shippable() {
        // `SORT` and `COPY` take several steps, and a message must follow the client's writes.
        for (call, usage) in [
            ("'INCR', KEYS[1]", KeyUsage::Shippable),
            ("'TIME'", KeyUsage::Shippable),
            ("'SORT', KEYS[1]", KeyUsage::Declared),
            ("'PUBLISH', ARGV[1], 1", KeyUsage::Declared),
            ("'COPY', KEYS[1], KEYS[2]", KeyUsage::Declared),
            ("'INCR', ARGV[1]", KeyUsage::AnyKey),
        ] {
            assert_eq!(analyze_script(format!("redis.call({call})").as_bytes(), "KEYS"), usage);
        }
    }
    use crate::script::{ScriptEngine, ScriptJob, ScriptStep};

    #[test]
    fn analysis_detects_which_keys_a_script_uses() {
        // Lock and rate limiter scripts only use their declared keys. Scripts that build key names
        // do not.
        for (is_safe, source) in [
            (true, "return 1"),
            (
                true,
                "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) \
                 else return 0 end",
            ),
            (
                true,
                "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', \
                 KEYS[1], ARGV[1]) end return n",
            ),
            (
                true,
                "local rcall = redis.call local key = KEYS[1] rcall('set', key, 'x' .. ARGV[1]) -- \
                 redis.call('keys', '*')",
            ),
            (
                true,
                "for _, key in ipairs(KEYS) do redis.call('del', key) end return \
                 redis.call('mget', unpack(KEYS))",
            ),
            (true, "redis.call('zadd', KEYS[1], unpack(ARGV)) return redis.call('time')"),
            (true, "redis.call('zunionstore', KEYS[1], 2, KEYS[2], KEYS[3])"),
            (false, "redis.call('zunionstore', KEYS[1], #KEYS - 1, KEYS[2], KEYS[3])"),
            (false, "return redis.call('get', 'x')"),
            (false, "return redis.call('get', KEYS[1] .. ':x')"),
            (false, "local key = KEYS[1] .. 'x' return redis.call('get', key)"),
            (false, "local key = KEYS[1] key = 'x' return redis.call('get', key)"),
            (false, "local function f(key) return redis.call('get', key) end return f('x')"),
            (false, "return redis.call('dbsize')"),
            (false, "return redis.call('mget', KEYS[1], unpack(ARGV))"),
            (false, "return redis.call(ARGV[1], KEYS[1])"),
            (false, "return pcall(redis.call, 'get', 'x')"),
            (false, "KEYS[1] = 'x' return redis.call('get', KEYS[1])"),
            (false, "local f = loadstring('return 1')"),
            (true, "local t = {key = 1, n = KEYS[1]} local key = KEYS[1] redis.call('get', key)"),
            (true, "for _, key in pairs(KEYS) do redis.call('unlink', key) end"),
            (true, "redis.call('georadius', KEYS[1], ARGV[1], ARGV[2], 1, 'm', 'ASC')"),
            (true, "redis.call('xreadgroup', 'GROUP', ARGV[1], 'c', 'STREAMS', KEYS[1], '>')"),
        ] {
            assert_eq!(uses_only_declared_keys(source.as_bytes(), "KEYS"), is_safe, "{source}");
        }
    }

    #[test]
    fn scripts_that_modify_or_alias_keys_are_not_trusted() {
        // In each script, a key variable is reassigned, or a call is made indirectly.
        let local = "local key = KEYS[1] ";
        for source in [
            "local n key, n = 'x', 1 redis.call('get', key)",
            "local n n, key = 1, 'x' redis.call('get', key)",
            "local t = {} key, t.x = 'x', 2 redis.call('get', key)",
            "local t = {} key, t[1], (t).a = 'x', 2, 3 redis.call('get', key)",
            "KEYS[1], key = 'x', 2 redis.call('get', KEYS[1])",
            "KEYS = {'x'} redis.call('get', KEYS[1])",
            "local KEYS = {'x'} redis.call('get', KEYS[1])",
            "local a, KEYS = 1, {'x'} redis.call('get', KEYS[1])",
            "local function f(KEYS) redis.call('get', KEYS[1]) end f({'x'})",
            "for key = 1, 2 do redis.call('get', key) end",
            "for key in pairs({x = 1}) do redis.call('get', key) end",
            "for key, v in pairs({x = 1}) do redis.call('get', key) end",
            "for _, key in ipairs({'x'}) do redis.call('get', key) end",
            "for _, key in ipairs(KEYS), {'x'}, 0 do redis.call('get', key) end",
            "for _, key, v in ipairs(KEYS) do redis.call('get', key) end",
            "local function f(a, key) redis.call('get', key) end f(1, 'x')",
            "local t = {} function t.f(key) redis.call('get', key) end t.f('x')",
            "local t = {} function t:f(a, key) redis.call('get', key) end t:f(1, 'x')",
            "local self = KEYS[1] local t = {} function t:f() redis.call('get', self) end",
            "do local _VERSION = KEYS[1] end redis.call('get', _VERSION)",
            "local f = function() key = 'x' end f() redis.call('get', key)",
            "local t = {f = function() local n key, n = 'x', 1 end} redis.call('get', key)",
            "-- a comment\r key = 'x' redis.call('get', key)",
            "key\x0b= 'x' redis.call('get', key)",
            "local keys = KEYS keys[1] = 'x' redis.call('get', KEYS[1])",
            "local t = {KEYS} t[1][1] = 'x' redis.call('get', KEYS[1])",
            "table.insert(KEYS, 1, 'x') redis.call('get', KEYS[1])",
            "rawset(KEYS, 1, 'x') redis.call('get', KEYS[1])",
            "local _, t = ipairs(KEYS) t[1] = 'x' redis.call('get', KEYS[1])",
            "local function unpack(t) t[1] = 'x' end unpack(KEYS) redis.call('get', KEYS[1])",
            "local t = {} function t.unpack(k) k[1] = 'x' end t.unpack(KEYS)",
            "local f = redis.call local g = f g('get', 'x')",
            "local f = redis.call pcall(f, 'get', 'x')",
            "local t = {f = redis.call} t.f('get', 'x')",
            "local n = redis.call'randomkey'",
            "local f = redis.call f'randomkey'",
            "local r = redis r.call('get', 'x')",
            "redis['call']('get', 'x')",
            "for _, f in pairs(redis) do pcall(f, 'get', 'x') end",
            "load(function() return 'x' end)",
            "redis.call('zunionstore', KEYS[1], 0x1, 'x')",
            "redis.call('zunionstore', KEYS[1], '\\49', 'x')",
            "redis.call('zunionstore', KEYS[1], 9, KEYS[1], unpack(ARGV))",
            "redis.call('sort', KEYS[1], ARGV[1], 'x')",
            "redis.call('sort', KEYS[1], 'by', 'w_*')",
            "redis.call('sort', KEYS[1], 'STORE', 'x')",
            "redis.call('mget', KEYS[1], tostring'x')",
        ] {
            let source = [local, source].concat();
            assert!(!uses_only_declared_keys(source.as_bytes(), "KEYS"), "{source:?}");
        }
    }

    #[test]
    fn the_functions_of_a_library_use_their_first_argument() {
        // Regardless of how they are registered, unless other code can call them or they outlive
        // their call.
        for (is_safe, body) in [
            (true, "redis.register_function('f', function(keys, args) @(keys[1]) end)"),
            (false, "redis.register_function('f', function(keys, args) @(args[1]) end)"),
            (true, "redis.register_function{function_name='f', callback=function(k) @(k[1]) end}"),
            (true, "local function f(keys, args) @(keys[1]) end redis.register_function('f', f)"),
            (false, "local function f(keys, args) @('x') end redis.register_function('f', f)"),
            (
                false,
                "local function f(keys) @(keys[1]) end redis.register_function('f', f) \
                 redis.register_function('g', function() f({'x'}) end)",
            ),
            (
                false,
                "local function f(keys) @(keys[1]) end \
                 redis.register_function('g', function(keys) f({'x'}) end)",
            ),
            (
                false,
                "local old = {} redis.register_function('f', function(keys) \
                 local key = keys[1] old[1] = function() @(key) end end) \
                 redis.register_function('g', function(keys) old[1]() end)",
            ),
            (false, "local r = redis.register_function r('f', function(keys) @('x') end)"),
        ] {
            let source =
                format!("#!lua name=a\n{}", body.replace("@(", "return redis.call('get', "));
            assert_eq!(library_uses_only_declared_keys(source.as_bytes()), is_safe, "{source}");
        }
    }

    /// Generates small scripts that assign variables in many ways.
    struct ScriptGenerator(fastrand::Rng);

    impl ScriptGenerator {
        fn pick(&mut self, of: &[&str]) -> String {
            of[self.0.usize(..of.len())].to_owned()
        }

        fn variable(&mut self) -> String {
            self.pick(&["a", "b", "a", "b", "KEYS[1]"])
        }

        fn value(&mut self) -> String {
            let usual = ["KEYS[1]", "KEYS[2]", "a", "b"];
            if self.0.u8(..5) > 0 {
                return self.pick(&usual);
            }
            self.pick(&[
                "'x'",
                "ARGV[1]",
                "KEYS[1] .. 'x'",
                "unpack(KEYS)",
                "unpack(ARGV)",
                "(KEYS[1])",
                "1",
                "#KEYS",
                "tostring(a)",
                "{a}",
                "'STORE'",
                "(function(a) return a end)('x')",
                "KEYS",
            ])
        }

        fn call(&mut self) -> String {
            let [one, two, three] = [(); 3].map(|()| self.value());
            match self.0.u8(..8) {
                0 => format!("redis.call('mget', {one}, {two})"),
                1 => format!("redis.call('sort', {one}, {two}, {three})"),
                2 => format!("redis.call('zunionstore', {one}, {two}, {three})"),
                3 => format!("redis.call('zunionstore', {one}, 1, {two})"),
                4 => format!("call('set', {one}, {two})"),
                _ => format!("redis.call('get', {one})"),
            }
        }

        fn statements(&mut self, depth: usize) -> String {
            (0..self.0.usize(1..4)).map(|_| self.statement(depth) + " ").collect()
        }

        fn statement(&mut self, depth: usize) -> String {
            let (name, value, other) = (self.pick(&["a", "b"]), self.value(), self.value());
            if depth > 2 || self.0.bool() {
                return self.call();
            }
            let variable = self.variable();
            match self.0.u8(..16) {
                0 => format!("local {name} = {value}"),
                1 => format!("local {name}, c = {value}, {other}"),
                2 => format!("{variable} = {value}"),
                3 => format!("{variable}, b = {value}, {other}"),
                4 => format!("local t = {{}} t.x, {variable} = {value}, {other}"),
                5 => format!("local t = {{{name} = {value}, {other}}}"),
                6 => format!("for _, {name} in ipairs(KEYS) do {} end", self.statements(depth + 1)),
                7 => format!("for {name}, b in pairs(ARGV) do {} end", self.statements(depth + 1)),
                8 => format!("for {name} = 1, 2 do {} end", self.statements(depth + 1)),
                9 => format!(
                    "local function f({name}) {} end f({value}, {other})",
                    self.statements(depth + 1)
                ),
                10 => format!("if {value} == {other} then {} end", self.statements(depth + 1)),
                11 => format!("do {} end", self.statements(depth + 1)),
                _ => format!("pcall(function() {} end)", self.statements(depth + 1)),
            }
        }
    }

    #[test]
    fn trusted_random_scripts_use_only_declared_keys() {
        // Runs random scripts, and checks every call of those that the analysis trusts.
        let script_args: OwnedArgs = [&b"k1"[..], b"k2", b"x", b"STORE"].into_iter().collect();
        let keys =
            AllowedKeys::new(KeyScope::Declared, script_args.as_args(), 2).expect("not all keys");
        let colocation = KeyColocation::new(&[], eagle_pmem::SlotMap::Modulo, 1);
        let (mut generator, mut engine) =
            (ScriptGenerator(fastrand::Rng::with_seed(1)), ScriptEngine::default());
        let (mut calls, mut others) = (0, 0);
        for _ in 0..10_000 {
            let begin = "local call = redis.call local a = KEYS[1] local b = KEYS[2]";
            let source = format!("{begin} {}", generator.statements(0));
            let is_safe = uses_only_declared_keys(source.as_bytes(), "KEYS");
            let job = ScriptJob::Script {
                source: source.as_bytes().into(),
                name: source.as_str().into(),
            };
            if engine.begin(&job, script_args.as_args(), 2).is_err() {
                continue;
            }
            let mut reply = None;
            while let ScriptStep::Call { args, .. } = engine.resume_script(reply.take()) {
                reply = Some(b"$1\r\nx\r\n".to_vec());
                let Ok(args) = args else { continue };
                let FoundCommand::Command(row) = table::find(args.as_args()) else { continue };
                let is_declared = uses_only_keys(row.spec, args.as_args(), |key| {
                    keys.contains(script_args.as_args(), key, &colocation)
                });
                assert!(is_declared || !is_safe, "{source}\ncalls {args:?}");
                calls += usize::from(is_safe);
                others += usize::from(!is_declared);
            }
        }
        assert!(calls > 1000 && others > 1000, "{calls} {others}");
    }
}
