//! JSONPath: parsing and evaluation.
//!
//! ```text
//!  $.store.book[?(@.price < 10)]..title      starts with $: matches any number of values
//!  .store.book[0]    store                   legacy syntax: only the first match is used
//! ```
//!
//! | step                     | selects                                                |
//! | ------------------------ | ------------------------------------------------------ |
//! | `.name` `["a","b"]`      | members of an object                                   |
//! | `[0,-1]` `[start:end:2]` | elements of an array; negative numbers count from the end |
//! | `.*` `[*]`               | all values in a container                              |
//! | `[?(...)]`               | those that pass a filter ([`super::filter`])           |
//! | `..` before a step       | the step's matches in the value and its descendants    |
//!
//! Evaluation is aborted after [`STEPS_MAX`] matches, or after visiting that many values and
//! [`STEPS_PER_TOKEN`] more for each *token* (key, scalar, or start or end of a container) of the
//! document.
//!
//! Syntax and results are those in the documentation and the tests of RedisJSON.

use regex::bytes::Regex;

use super::{JsonRef, filter::FilterExpr};

/// Maximum number of values that an evaluation visits in a small document: a few hundred
/// milliseconds.
pub const STEPS_MAX: u64 = 1 << 23;
/// The budget grows by this much with each token, so that a filter with a few conditions can look
/// at each value of any document.
pub const STEPS_PER_TOKEN: u64 = 16;

/// This many skipped values count as one visited value.
pub(super) const SKIPPED_PER_STEP: u64 = 8;

/// Characters allowed in an unquoted name, besides letters and digits.
const NAME_CHARS: &[u8] = b"-_`~+#%$^/:";

/// Maximum nesting depth of filters.
const NESTED_MAX: usize = 32;
/// Maximum number of arithmetic operators in a path. Each deepens its expression tree.
const OPERATORS_MAX: usize = 100;
/// Maximum recursion depth of an evaluation. With nested filters it can exceed the document's
/// depth. Each level takes a few hundred bytes of stack.
const RECURSION_MAX: usize = 600;
/// Maximum number of steps and operands in a path. Each takes a few hundred bytes.
const ITEMS_MAX: usize = 1 << 20;
/// The "expected" text of the error for too many items.
const FEWER_ITEMS: &str = "a shorter path";

/// One step of a path.
#[derive(Debug)]
pub enum PathStep {
    /// The members with these keys.
    Names(Vec<Vec<u8>>),
    /// The elements at these indices.
    Indices(Vec<i64>),
    /// Every nth element of a range.
    Slice {
        /// The first index.
        start: Option<i64>,
        /// The index after the last.
        end: Option<i64>,
        /// The stride.
        step: usize,
    },
    /// All values in a container.
    Wildcard,
    /// The values that pass this filter.
    Filter(FilterExpr),
    /// Recursive descent: the next step also applies to all descendants.
    Descend,
}

impl PathStep {
    /// Whether it selects at most one value.
    fn is_static(&self) -> bool {
        match self {
            Self::Names(names) => names.len() == 1,
            Self::Indices(indices) => indices.len() == 1,
            _ => false,
        }
    }
}

/// The children of a container that a command needs. It always gets their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NeededChildren {
    All,
    None,
    /// The array element whose index is nearest to this one, which may count from the end.
    NearestTo(i64),
}

/// The part of a document that a command needs: a value, and some of its children.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PathPrefix<'p> {
    /// The steps to the value. Each selects at most one.
    pub(super) steps: &'p [PathStep],
    pub(super) children: NeededChildren,
}

impl<'p> PathPrefix<'p> {
    /// The whole document.
    pub(crate) const WHOLE: Self = Self { steps: &[], children: NeededChildren::All };

    pub(crate) fn is_whole(self) -> bool {
        self.steps.is_empty() && self.children == NeededChildren::All
    }

    /// The steps that a scan can follow. It does not know where an array ends.
    pub(super) fn forward_steps(self) -> &'p [PathStep] {
        let counts_back = |step: &PathStep| matches!(step, PathStep::Indices(at) if at[0] < 0);
        &self.steps[..self.steps.iter().position(counts_back).unwrap_or(self.steps.len())]
    }
}

/// A parsed JSONPath.
#[derive(Debug)]
pub struct JsonPath {
    steps: Vec<PathStep>,
    /// Whether it does not start with `$`. Commands then reply with a single value.
    pub is_legacy: bool,
}

/// A syntax error in a path, with its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Error occurred at position {at}, expected {expected}")]
pub struct PathError {
    at: usize,
    expected: &'static str,
}

impl PathError {
    /// Whether the path has too many steps and operands.
    #[must_use]
    pub fn is_too_long(&self) -> bool {
        self.expected == FEWER_ITEMS
    }
}

/// An evaluation visited too many values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepLimitExceeded;

impl JsonPath {
    /// Parses a path in either syntax.
    ///
    /// # Errors
    /// The path has a syntax error.
    pub fn parse(text: &[u8]) -> Result<Self, PathError> {
        Self::parse_with(text, true)
    }

    /// The same for a path that an older release or a primary may have accepted. An arithmetic
    /// operator directly after `@` then begins a name, as it did there.
    pub(crate) fn parse_accepted(text: &[u8]) -> Result<Self, PathError> {
        Self::parse_with(text, false)
    }

    fn parse_with(text: &[u8], is_strict: bool) -> Result<Self, PathError> {
        // `$id` is a key, as in the legacy syntax.
        let is_legacy = !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..]);
        if text == b"." {
            return Ok(Self { steps: Vec::new(), is_legacy });
        }
        let at = usize::from(!is_legacy);
        let mut parser =
            PathParser { text, at, nested: 0, operators: 0, items: 0, patterns: 0, is_strict };
        let steps = parser.parse_steps(true)?;
        if parser.at < text.len() || is_legacy && steps.is_empty() {
            return parser.fail("a key, a bracket or the end");
        }
        Ok(Self { steps, is_legacy })
    }

    /// Whether it selects the whole document.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.steps.is_empty()
    }

    /// The leading steps that each select at most one value. Only that subtree has to be read.
    pub(crate) fn static_prefix(&self) -> PathPrefix<'_> {
        self.static_prefix_for(NeededChildren::All)
    }

    /// The same for a command that needs only some children of the values that match.
    pub(crate) fn static_prefix_for(&self, children: NeededChildren) -> PathPrefix<'_> {
        // A filter may refer to other values of the document.
        if self.steps.iter().any(|step| matches!(step, PathStep::Filter(_))) {
            return PathPrefix::WHOLE;
        }
        let len = self.steps.iter().take_while(|step| step.is_static()).count();
        let children = if len == self.steps.len() { children } else { NeededChildren::All };
        PathPrefix { steps: &self.steps[..len], children }
    }

    /// The matching values, in order.
    ///
    /// # Errors
    /// The evaluation exceeded the step limit.
    pub fn find<'d>(&'d self, root: JsonRef<'d>) -> Result<Vec<JsonRef<'d>>, StepLimitExceeded> {
        let mut eval = PathEvaluator::new(root);
        let found = eval.select(root, &self.steps);
        if eval.budget == 0 { Err(StepLimitExceeded) } else { Ok(found) }
    }

    /// The parent in which a member would be created at this path, if it exists, and the member's
    /// key.
    ///
    /// # Errors
    /// The path does not end with a key, or a step may select several values.
    pub fn parent<'d>(
        &'d self,
        root: JsonRef<'d>,
    ) -> Result<Option<(JsonRef<'d>, &'d [u8])>, &'static str> {
        if !self.steps.iter().all(PathStep::is_static) {
            return Err("Err wrong static path");
        }
        match self.steps.split_last() {
            Some((PathStep::Names(names), before)) => {
                let found = PathEvaluator::new(root).select(root, before);
                Ok(found.first().map(|parent| (*parent, &names[0][..])))
            }
            Some(_) => Err("ERR array index out of range"),
            None => Err("Err path must end with object key to set"),
        }
    }
}

/// The state of a path evaluation.
pub(super) struct PathEvaluator<'d> {
    pub(super) root: JsonRef<'d>,
    /// The remaining budget, in values visited.
    pub(super) budget: u64,
    /// The current recursion depth.
    depth: usize,
    /// The pattern that was compiled last.
    pub(super) pattern: Option<(Vec<u8>, Option<Regex>)>,
}

impl<'d> PathEvaluator<'d> {
    fn new(root: JsonRef<'d>) -> Self {
        let budget = STEPS_MAX + STEPS_PER_TOKEN * root.token_range().len() as u64;
        Self { root, budget, depth: 0, pattern: None }
    }

    /// The values that the steps select, starting at `from`.
    pub(super) fn select(&mut self, from: JsonRef<'d>, steps: &'d [PathStep]) -> Vec<JsonRef<'d>> {
        let mut found = Vec::new();
        self.visit(from, steps, &mut found);
        found
    }

    /// Spends budget on visited values. Returns false if none is left.
    pub(super) fn spend(&mut self, values: u64) -> bool {
        self.budget = self.budget.saturating_sub(values);
        self.budget > 0
    }

    fn visit(&mut self, from: JsonRef<'d>, steps: &'d [PathStep], found: &mut Vec<JsonRef<'d>>) {
        if found.len() as u64 == STEPS_MAX {
            self.budget = 0;
        }
        if !self.spend(1) {
            return;
        }
        let Some((step, rest)) = steps.split_first() else { return found.push(from) };
        if self.depth == RECURSION_MAX {
            self.budget = 0;
            return;
        }
        self.depth += 1;
        self.apply_step(from, (step, steps, rest), found);
        self.depth -= 1;
    }

    /// Applies the first of the steps, then the rest.
    fn apply_step(
        &mut self,
        from: JsonRef<'d>,
        (step, steps, rest): (&'d PathStep, &'d [PathStep], &'d [PathStep]),
        found: &mut Vec<JsonRef<'d>>,
    ) {
        match step {
            PathStep::Descend => {
                self.visit(from, rest, found);
                from.children().for_each(|(_, child)| self.visit(child, steps, found));
            }
            PathStep::Names(names) if from.is_object() => {
                for name in names {
                    let mut walked = 0;
                    let mut members = from.children().inspect(|_| walked += 1);
                    let member = members.find(|(key, _)| *key == Some(name));
                    self.spend(walked / SKIPPED_PER_STEP);
                    member.into_iter().for_each(|(_, value)| self.visit(value, rest, found));
                }
            }
            PathStep::Indices(indices) if from.is_array() => {
                let len = if indices.iter().any(|index| *index < 0) { from.len() } else { 0 };
                for index in indices {
                    let index = if *index < 0 { len as i64 + index } else { *index };
                    let walked =
                        u64::try_from(index).unwrap_or(0).min(from.token_range().len() as u64);
                    if !self.spend(walked / SKIPPED_PER_STEP) {
                        return;
                    }
                    let child = usize::try_from(index).ok().and_then(|index| from.element(index));
                    child.into_iter().for_each(|value| self.visit(value, rest, found));
                }
            }
            PathStep::Slice { start, end, step } if from.is_array() => {
                let len = from.len();
                let bound = |bound: Option<i64>, otherwise| match bound {
                    Some(bound @ ..0) => len.saturating_sub(bound.unsigned_abs() as usize),
                    Some(bound) => len.min(bound as usize),
                    None => otherwise,
                };
                let (start, end) = (bound(*start, 0), bound(*end, len));
                let slice = from.children().take(end).skip(start).step_by(*step);
                slice.for_each(|(_, value)| self.visit(value, rest, found));
            }
            PathStep::Wildcard => {
                from.children().for_each(|(_, value)| self.visit(value, rest, found));
            }
            PathStep::Filter(condition) => from.children().for_each(|(_, value)| {
                if condition.is_true(self, value) {
                    self.visit(value, rest, found);
                }
            }),
            PathStep::Names(_) | PathStep::Indices(_) | PathStep::Slice { .. } => {}
        }
    }
}

/// The parser for paths.
pub(super) struct PathParser<'t> {
    pub(super) text: &'t [u8],
    pub(super) at: usize,
    nested: usize,
    operators: usize,
    items: usize,
    /// The number of literal regexes so far.
    pub(super) patterns: usize,
    /// False for [`JsonPath::parse_accepted`].
    pub(super) is_strict: bool,
}

impl PathParser<'_> {
    #[cold]
    pub(super) fn fail<T>(&self, expected: &'static str) -> Result<T, PathError> {
        Err(PathError { at: self.at + 1, expected })
    }

    /// Skips spaces, and then these bytes if they are next.
    pub(super) fn skip(&mut self, text_to_match: &[u8]) -> bool {
        while self.text.get(self.at) == Some(&b' ') {
            self.at += 1;
        }
        let is_next = self.text[self.at.min(self.text.len())..].starts_with(text_to_match);
        self.at += if is_next { text_to_match.len() } else { 0 };
        is_next
    }

    fn expect(&mut self, text_to_match: &'static str) -> Result<(), PathError> {
        if self.skip(text_to_match.as_bytes()) { Ok(()) } else { self.fail(text_to_match) }
    }

    /// Parses as many steps as there are. The first needs no dot.
    pub(super) fn parse_steps(
        &mut self,
        allows_bare_name: bool,
    ) -> Result<Vec<PathStep>, PathError> {
        let mut steps = Vec::new();
        if allows_bare_name && let Some(step) = self.bare_name() {
            steps.push(step);
        }
        loop {
            if self.skip(b"..") {
                steps.push(PathStep::Descend);
                let is_bracket = self.skip(b"[");
                steps.push(if is_bracket { self.bracket()? } else { self.after_dot()? });
            } else if self.skip(b"[") {
                steps.push(self.bracket()?);
            } else if self.skip(b".") {
                let is_bracket = self.skip(b"[");
                steps.push(if is_bracket { self.bracket()? } else { self.after_dot()? });
            } else {
                return Ok(steps);
            }
            self.count_item()?;
        }
    }

    fn after_dot(&mut self) -> Result<PathStep, PathError> {
        match self.bare_name() {
            Some(step) => Ok(step),
            None => self.fail("a key"),
        }
    }

    /// Parses an unquoted name or a star.
    fn bare_name(&mut self) -> Option<PathStep> {
        if self.skip(b"*") {
            return Some(PathStep::Wildcard);
        }
        let rest = &self.text[self.at.min(self.text.len())..];
        let is_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || NAME_CHARS.contains(byte);
        let len = rest.iter().take_while(|byte| is_name_byte(byte)).count();
        self.at += len;
        (len > 0).then(|| PathStep::Names(vec![rest[..len].to_vec()]))
    }

    /// Parses the contents of brackets, and the closing bracket.
    fn bracket(&mut self) -> Result<PathStep, PathError> {
        let step = if self.skip(b"*") {
            PathStep::Wildcard
        } else if self.skip(b"?") {
            self.nested += 1;
            if self.nested > NESTED_MAX {
                return self.fail("fewer conditions within each other");
            }
            let condition = FilterExpr::parse(self)?;
            self.nested -= 1;
            PathStep::Filter(condition)
        } else if let Some(first) = self.string()? {
            let mut names = vec![first];
            while self.skip(b",") {
                self.count_item()?;
                match self.string()? {
                    Some(name) => names.push(name),
                    None => return self.fail("a string"),
                }
            }
            PathStep::Names(names)
        } else {
            self.numbers()?
        };
        self.expect("]")?;
        Ok(step)
    }

    fn numbers(&mut self) -> Result<PathStep, PathError> {
        let start = self.integer();
        if self.skip(b":") {
            let end = self.integer();
            let step = if self.skip(b":") { self.integer() } else { None };
            return match step.unwrap_or(1) {
                step @ 1.. => Ok(PathStep::Slice { start, end, step: step as usize }),
                _ => self.fail("a positive number"),
            };
        }
        let Some(first) = start else {
            return self.fail("a number, a string, `*`, `:` or `?`");
        };
        let mut indices = vec![first];
        while self.skip(b",") {
            match self.integer() {
                Some(index) => indices.push(index),
                None => return self.fail("a number"),
            }
        }
        Ok(PathStep::Indices(indices))
    }

    fn integer(&mut self) -> Option<i64> {
        self.skip(b"");
        let rest = &self.text[self.at.min(self.text.len())..];
        let is_negative = rest.first() == Some(&b'-');
        let digits = rest.iter().skip(usize::from(is_negative)).take_while(|b| b.is_ascii_digit());
        let len = digits.count() + usize::from(is_negative);
        let number = std::str::from_utf8(&rest[..len]).ok()?.parse().ok()?;
        self.at += len;
        Some(number)
    }

    /// Parses a string in single or double quotes, if one is next.
    pub(super) fn string(&mut self) -> Result<Option<Vec<u8>>, PathError> {
        let quote = if self.skip(b"\"") {
            b'"'
        } else if self.skip(b"'") {
            b'\''
        } else {
            return Ok(None);
        };
        let mut string = Vec::new();
        loop {
            let Some(byte) = self.text.get(self.at).copied() else {
                return self.fail("the end of a string");
            };
            self.at += 1;
            let next = self.text.get(self.at).copied();
            if byte == quote {
                return Ok(Some(string));
            }
            if byte == b'\\' && next.is_some_and(|next| next == quote || next == b'\\') {
                self.at += 1;
                string.extend(next);
            } else {
                string.push(byte);
            }
        }
    }

    /// Enters a nested expression, within the depth limit.
    pub(super) fn enter_nested(&mut self) -> Result<(), PathError> {
        self.nested += 1;
        if self.nested > NESTED_MAX {
            self.fail("fewer parentheses within each other")
        } else {
            Ok(())
        }
    }

    /// Counts an arithmetic operator against its limit.
    pub(super) fn count_operator(&mut self) -> Result<(), PathError> {
        self.operators += 1;
        if self.operators > OPERATORS_MAX { self.fail("fewer calculations") } else { Ok(()) }
    }

    /// Counts a step or an operand against their limit.
    pub(super) fn count_item(&mut self) -> Result<(), PathError> {
        self.items += 1;
        if self.items > ITEMS_MAX { self.fail(FEWER_ITEMS) } else { Ok(()) }
    }

    /// Leaves a nested expression.
    pub(super) fn leave_nested(&mut self) {
        self.nested -= 1;
    }
}

#[cfg(test)]
mod tests;
