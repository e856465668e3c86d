//! A lightweight structural parse of Lua source: where brackets and blocks end, and where names are
//! assigned.
//!
//! The source must compile. Lua only binds a name through an assignment, `local`, `for`, `function`
//! and function parameters. A field (`t.name`, `{name = 1}`) is not the variable of that name.

use super::tokens::{LuaToken, tokens};

/// How a name is assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindingKind {
    /// `NAME = ...`: the position of the value.
    Value(usize),
    /// `for _, NAME in ...`: the position of the iterator expression.
    LoopVariable(usize),
    /// In any other way.
    Other,
}

/// The tokens of a script and their nesting.
#[derive(Debug)]
pub struct LuaOutline<'t> {
    tokens: Vec<LuaToken<'t>>,
    /// For each token, the opener of the innermost enclosing bracket or block.
    enclosing: Vec<Option<usize>>,
    /// For each token that opens a bracket or block, the position of its end.
    ends: Vec<Option<usize>>,
}

impl<'t> LuaOutline<'t> {
    /// Parses this source.
    #[must_use]
    pub fn new(source: &'t [u8]) -> Self {
        let tokens = tokens(source);
        let (mut enclosing, mut ends, mut open) =
            (Vec::with_capacity(tokens.len()), vec![None; tokens.len()], Vec::new());
        for (at, token) in tokens.iter().enumerate() {
            let closes = matches!(
                token,
                LuaToken::Punct(b')' | b']' | b'}') | LuaToken::Name("end" | "until")
            );
            if closes && let Some(begin) = open.pop() {
                ends[begin] = Some(at);
            }
            enclosing.push(open.last().copied());
            // The block of `for` and `while` opens with `do`.
            if let LuaToken::Punct(b'(' | b'[' | b'{')
            | LuaToken::Name("function" | "do" | "if" | "repeat") = token
            {
                open.push(at);
            }
        }
        Self { tokens, enclosing, ends }
    }

    /// All tokens.
    #[must_use]
    pub fn tokens(&self) -> &[LuaToken<'t>] {
        &self.tokens
    }

    /// The punctuation at this position.
    #[must_use]
    pub fn punct(&self, at: usize) -> Option<u8> {
        match self.tokens.get(at) {
            Some(LuaToken::Punct(sign)) => Some(*sign),
            _ => None,
        }
    }

    /// The name or keyword at this position.
    #[must_use]
    pub fn name(&self, at: usize) -> Option<&'t str> {
        match self.tokens.get(at) {
            Some(LuaToken::Name(name)) => Some(name),
            _ => None,
        }
    }

    /// The punctuation `by` tokens before this position.
    #[must_use]
    pub fn punct_before(&self, at: usize, by: usize) -> Option<u8> {
        self.punct(at.checked_sub(by)?)
    }

    /// The name `by` tokens before this position.
    #[must_use]
    pub fn name_before(&self, at: usize, by: usize) -> Option<&'t str> {
        self.name(at.checked_sub(by)?)
    }

    /// The end of the bracket or block that opens here.
    #[must_use]
    pub fn closing_token_of(&self, open: usize) -> Option<usize> {
        *self.ends.get(open)?
    }

    /// The opener of the innermost bracket or block around a token.
    #[must_use]
    pub fn enclosing_opener(&self, at: usize) -> Option<usize> {
        *self.enclosing.get(at)?
    }

    /// Whether this name is a field of a table, not a variable.
    #[must_use]
    pub fn is_field(&self, at: usize) -> bool {
        let is_in_table =
            || self.enclosing_opener(at).is_some_and(|open| self.punct(open) == Some(b'{'));
        matches!(self.punct_before(at, 1), Some(b'.' | b':'))
            || self.punct(at + 1) == Some(b'=') && is_in_table()
    }

    /// How the variable at this position is assigned, if it is.
    #[must_use]
    pub fn binding(&self, at: usize) -> Option<BindingKind> {
        if self.is_field(at) {
            return None;
        }
        let first = self.start_of_name_list(at);
        let is_first = self.punct_before(at, 1) != Some(b',');
        let value = if is_first && self.punct(at + 1) == Some(b'=') {
            BindingKind::Value(at + 2)
        } else {
            BindingKind::Other
        };
        match self.name_before(first, 1) {
            Some("local") => Some(value),
            Some("for") if at == first + 2 && self.name(at + 1) == Some("in") => {
                Some(BindingKind::LoopVariable(at + 2))
            }
            Some("for" | "function") => Some(BindingKind::Other),
            _ if self.starts_parameter_list(first) => Some(BindingKind::Other),
            _ => self.is_assignment_target(at, at + 1).then_some(value),
        }
    }

    /// Whether this name introduces a new variable.
    #[must_use]
    pub fn is_declaration(&self, at: usize) -> bool {
        let first = self.start_of_name_list(at);
        match self.name_before(first, 1) {
            Some("local" | "for") => true,
            Some("function") => self.name_before(first, 2) == Some("local"),
            _ => self.starts_parameter_list(first),
        }
    }

    fn start_of_name_list(&self, mut at: usize) -> usize {
        while self.punct_before(at, 1) == Some(b',') && self.name_before(at, 2).is_some() {
            at -= 2;
        }
        at
    }

    /// Whether this name starts a function's parameter list.
    fn starts_parameter_list(&self, first: usize) -> bool {
        if self.punct_before(first, 1) != Some(b'(') {
            return false;
        }
        let mut before = first - 1;
        // A function may have a name, as in `function a.b:c(`.
        while self.name_before(before, 1).is_some_and(|name| name != "function") {
            before -= 1;
            match self.punct_before(before, 1) {
                Some(b'.' | b':') => before -= 1,
                _ => break,
            }
        }
        self.name_before(before, 1) == Some("function")
    }

    /// Whether the expression from `at` up to `next` is the target of an assignment.
    #[must_use]
    pub fn is_assignment_target(&self, at: usize, mut next: usize) -> bool {
        // Brackets contain no statements.
        if self.enclosing_opener(at).is_some_and(|open| self.punct(open).is_some()) {
            return false;
        }
        while self.punct(next) == Some(b',') {
            next = match self.punct(next + 1) {
                Some(b'(') => self.closing_token_of(next + 1).map_or(usize::MAX, |end| end + 1),
                _ => next + 2,
            };
            // Skip calls and index expressions, up to the next comma.
            loop {
                next = match self.tokens.get(next) {
                    Some(LuaToken::Punct(b'.' | b':')) => next + 2,
                    Some(LuaToken::Str(_)) => next + 1,
                    Some(LuaToken::Punct(b'(' | b'[' | b'{')) => {
                        self.closing_token_of(next).map_or(usize::MAX, |end| end + 1)
                    }
                    _ => break,
                };
            }
        }
        self.punct(next) == Some(b'=')
    }

    /// Whether a statement ends before this position.
    #[must_use]
    pub fn statement_ends_before(&self, at: usize) -> bool {
        match self.tokens.get(at) {
            None | Some(LuaToken::Punct(b';')) => true,
            Some(LuaToken::Name(name)) => !matches!(*name, "and" | "or"),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_lua_binding_is_detected() {
        // For each source, lists how each occurrence of `x` is assigned.
        use BindingKind::{LoopVariable, Other, Value};
        for (source, expected) in [
            ("local x = 1", &[Some(Value(3))][..]),
            ("x = 1 return x", &[Some(Value(2)), None]),
            ("local x", &[Some(Other)]),
            ("local a, x = 1, 2", &[Some(Other)]),
            ("local x, a = 1, 2", &[Some(Other)]),
            ("x, t.a[1] = 1, 2", &[Some(Other)]),
            ("x, (f()).a, g'b'.c = 1, 2", &[Some(Other)]),
            ("t[x], x = x, 2", &[None, Some(Other), None]),
            ("for x = 1, 2 do end", &[Some(Other)]),
            ("for x in f do end", &[Some(Other)]),
            ("for _, x in f do end", &[Some(LoopVariable(5))]),
            ("for _, x, a in f do end", &[Some(Other)]),
            ("for i = x, 2 do end", &[None]),
            ("function x() end", &[Some(Other)]),
            ("local function f(a, x) end", &[Some(Other)]),
            ("function a.b:c(x) end", &[Some(Other)]),
            ("f(function(x) end, x)", &[Some(Other), None]),
            ("local t = {x = x, [x] = x, a.x, b:x(), x}", &[None; 7]),
            ("f(function() x, a = 1, 2 end)", &[Some(Other)]),
            ("return a, x", &[None]),
            ("f(a, x) y = 1", &[None]),
        ] {
            let outline = LuaOutline::new(source.as_bytes());
            let positions = (0..outline.tokens().len()).filter(|at| outline.name(*at) == Some("x"));
            let binding: Vec<_> = positions.map(|at| outline.binding(at)).collect();
            assert_eq!(binding, expected, "{source}");
        }
    }
}
