//! Determines from its source whether a library has variables that its functions may change.
//!
//! Such a library needs a single interpreter. Any other gives the same results in all of them. The
//! analysis only trusts a library if:
//!
//! - its *outer* code, which is outside all functions, calls nothing but `redis`;
//! - its functions assign no outer variable;
//! - each outer table contains no table, and is only indexed, counted, iterated or encoded.
//!
//! Scopes are not resolved, so an inner variable counts as the outer one of the same name.

use ahash::AHashSet;

use super::{
    outline::LuaOutline,
    tokens::{LuaToken, TOKENS_MAX},
};

/// The keywords that an expression or a statement may follow.
const KEYWORDS: [&str; 12] =
    ["and", "do", "else", "elseif", "end", "if", "not", "or", "repeat", "then", "until", "while"];

/// Whether a call may see a change that an earlier call has made. The source must compile.
pub(super) fn has_mutable_variables(source: &[u8]) -> bool {
    let outline = LuaOutline::new(source);
    outline.tokens().len() >= TOKENS_MAX || !VariableAnalyzer::new(&outline).is_constant()
}

struct VariableAnalyzer<'o, 't> {
    outline: &'o LuaOutline<'t>,
    /// For each token, whether it runs when the library is loaded.
    is_outer: Vec<bool>,
    variables: AHashSet<&'t str>,
    /// Those that are declared with a table.
    tables: AHashSet<&'t str>,
    /// The names that are bound anywhere.
    bound: AHashSet<&'t str>,
}

impl<'o, 't> VariableAnalyzer<'o, 't> {
    fn new(outline: &'o LuaOutline<'t>) -> Self {
        let mut is_outer = Vec::with_capacity(outline.tokens().len());
        let [mut variables, mut tables, mut bound] = [(); 3].map(|()| AHashSet::new());
        for at in 0..outline.tokens().len() {
            // The name of a function is not a part of its body.
            let is_name =
                outline.name_before(at, 1) == Some("function") && outline.name(at).is_some();
            let is_outside =
                |open| is_outer[open] && (is_name || outline.name(open) != Some("function"));
            is_outer.push(outline.enclosing_opener(at).is_none_or(is_outside));
            let Some(name) = outline.name(at).filter(|_| outline.binding(at).is_some()) else {
                continue;
            };
            bound.insert(name);
            if is_outer[at] {
                variables.insert(name);
                if is_declared_table(outline, at + 2) {
                    tables.insert(name);
                }
            }
        }
        Self { outline, is_outer, variables, tables, bound }
    }

    fn is_constant(&self) -> bool {
        (0..self.is_outer.len()).all(|at| {
            (!self.is_outer[at] || self.is_plain_outer_code(at)) && self.keeps_variable(at)
        })
    }

    /// Whether an outer token creates no table or closure that the analysis does not know.
    fn is_plain_outer_code(&self, at: usize) -> bool {
        match self.outline.tokens()[at] {
            // It calls an iterator.
            LuaToken::Name("in") => false,
            LuaToken::Punct(b'(' | b'{') | LuaToken::Str(_) if self.starts_arguments(at) => {
                self.is_redis_call(at)
            }
            LuaToken::Punct(b'{') => {
                is_declared_table(self.outline, at) || self.is_argument_of_redis(at)
            }
            _ => true,
        }
    }

    fn starts_arguments(&self, at: usize) -> bool {
        matches!(self.outline.punct_before(at, 1), Some(b')' | b']'))
            || self.outline.name_before(at, 1).is_some_and(|name| !KEYWORDS.contains(&name))
    }

    /// Whether these are the arguments of a function of `redis`. None of those returns a value.
    fn is_redis_call(&self, open: usize) -> bool {
        self.outline.punct_before(open, 2) == Some(b'.')
            && (self.is_standard(open, 3, "redis") || self.is_standard(open, 3, "server"))
    }

    fn is_argument_of_redis(&self, at: usize) -> bool {
        let opener = |at: &usize| self.outline.enclosing_opener(*at);
        self.is_outer[at]
            && std::iter::successors(opener(&at), opener)
                .any(|open| self.outline.punct(open).is_some() && self.is_redis_call(open))
    }

    /// Whether the standard variable with this name is `by` tokens before a position.
    fn is_standard(&self, at: usize, by: usize, name: &str) -> bool {
        self.outline.name_before(at, by) == Some(name)
            && !self.outline.is_field(at - by)
            && !self.bound.contains(name)
    }

    /// Whether a token neither changes an outer variable later, nor lets other code do that.
    fn keeps_variable(&self, at: usize) -> bool {
        let outline = self.outline;
        let Some(name) = outline.name(at).filter(|name| self.variables.contains(name)) else {
            return true;
        };
        if outline.is_field(at) || outline.is_declaration(at) || self.is_argument_of_redis(at) {
            return true;
        }
        let index_end = match outline.punct(at + 1) {
            Some(b'.') => Some(at + 3),
            Some(b'[') => outline.closing_token_of(at + 1).map(|end| end + 1),
            _ => None,
        };
        if outline.name_before(at, 1) == Some("function")
            || outline.is_assignment_target(at, index_end.unwrap_or(at + 1))
        {
            return self.is_outer[at];
        }
        !self.tables.contains(name) || index_end.is_some() || self.only_reads_table(at)
    }

    fn only_reads_table(&self, at: usize) -> bool {
        let outline = self.outline;
        let is_iterated = outline.name_before(at, 3) == Some("in")
            && (self.is_standard(at, 2, "pairs") || self.is_standard(at, 2, "ipairs"));
        let calls = |library, function| {
            outline.name_before(at, 2) == Some(function)
                && outline.punct_before(at, 3) == Some(b'.')
                && self.is_standard(at, 4, library)
        };
        let is_read = is_iterated
            || self.is_standard(at, 2, "unpack")
            || calls("table", "concat")
            || calls("cjson", "encode");
        match outline.punct_before(at, 1) {
            // A method gets the table itself.
            _ if outline.punct(at + 1) == Some(b':') => false,
            Some(b'#') => true,
            sign => sign == Some(b'(') && is_read,
        }
    }
}

/// Whether `local NAME =` precedes a table at this position.
fn is_declared_table(outline: &LuaOutline<'_>, at: usize) -> bool {
    outline.punct(at) == Some(b'{')
        && outline.punct_before(at, 1) == Some(b'=')
        && outline.name_before(at, 3) == Some("local")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_mutable(outer: &str, body: &str) -> bool {
        let register = "redis.register_function('f', function(keys, args)";
        has_mutable_variables(format!("#!lua name=lib\n{outer} {register} {body} end)").as_bytes())
    }

    #[test]
    fn constants_and_helpers_are_not_mutable() {
        // Each row has outer code, and the body of a function.
        for (outer, body) in [
            ("", "local n, t = 0, {} n = n + 1 t[n] = {} table.insert(t, n) return t"),
            ("local limit, prefix = 5, 'a'", "return redis.call('SET', prefix .. keys[1], limit)"),
            ("local n = 1 if (n > 0) then n = 2 end", "local n = n + 1 return {n = n}"),
            ("local function add(a, b) a = a + b return a end", "return add(1, 2)"),
            ("local add add = function(a) return a end", "return pcall(add, 1)"),
            ("local M = {} M.limit = 5 function M.get() return M.limit end", "return M.get()"),
            ("local t = {1, 2}", "for _, n in ipairs(t) do end return {#t, t[1], unpack(t)}"),
            ("local t = {'a'}", "return table.concat(t, ',') .. cjson.encode(t)"),
            ("local ro = {'no-writes'} redis.register_function{flags = ro, more = {}}", ""),
        ] {
            assert!(!is_mutable(outer, body), "{outer}; {body}");
        }
    }

    #[test]
    fn each_way_to_keep_a_value_is_mutable() {
        // Assignments, changes of tables also through aliases, and closures.
        for (outer, body) in [
            ("local n = 0", "n = n + 1"),
            ("local a, n", "local b b, n = 1, 2"),
            ("local g", "function g() end"),
            ("local n local function set() n = 1 end", "set()"),
            ("local t = {}", "t.a = 1"),
            ("local t = {}", "t[keys[1]], args = 1, 2"),
            ("local t = {}", "function t.g() end"),
            ("local t = {}", "table.insert(t, 1)"),
            ("local t = {}", "local u = t u.a = 1"),
            ("local t = {}", "local _, u = pairs(t) u.a = 1"),
            ("local t = {} function t:set() self.a = 1 end", "t:set()"),
            ("local t = {} function t:set() self.a = 1 end", "return #t:set()"),
            ("local t = {} local function unpack(u) u.a = 1 end", "unpack(t)"),
            ("local t = {} local u = t", "u.a = 1"),
            ("local t = {} local u = {t}", "local v = u[1] v.a = 1"),
            ("local t = {a = {}}", "t.a.b = 1"),
            ("local t = {} t.a = {}", "t.a.b = 1"),
            ("local a, t = 1, {}", "rawset(t, 1, 1)"),
            ("local t t = {}", "rawset(t, 1, 1)"),
            ("local function new() return {} end local t = new()", "rawset(t, 1, 1)"),
            ("local t = (function() return {} end)()", "rawset(t, 1, 1)"),
            ("local t for u in function() return not t and {} or nil end do t = u end", ""),
            ("for i = 1, 1 do redis.register_function('g', function() i = i + 1 end) end", ""),
            ("local t = {} redis.register_function('g', function() t.a = 1 end)", ""),
        ] {
            assert!(is_mutable(outer, body), "{outer}; {body}");
        }
    }
}
