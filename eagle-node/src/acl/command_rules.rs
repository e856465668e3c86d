//! The command rules of an ACL selector, such as `-@all +@read -keys`.
//!
//! The last rule that matches a request decides. Each rule is resolved to rows of the command table
//! when it is parsed, and the outcome for each row is cached, so that most checks are one lookup.

use eagle_resp::Args;

use super::{
    RuleError,
    selector::{category, has_whitespace, is_in_category},
    unavailable::is_unavailable,
};
use crate::table::{self, CommandRow};

/// A rule that allows or denies a set of requests.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CommandRule {
    allows: bool,
    /// In lower case: `get`, `config|set`, `@read`, `select|0`.
    name: Vec<u8>,
    /// The [`CommandRow::index`] of each command that it matches.
    rows: Vec<u16>,
    /// If set, it matches only requests with this first argument.
    first_arg: Option<Vec<u8>>,
}

impl CommandRule {
    fn parse(name: &[u8], allows: bool) -> Result<Self, RuleError> {
        let name = name.to_ascii_lowercase();
        let (named, first_arg) = match (table::find_named(&name), &name[..]) {
            (Some(row), _) => (vec![row], None),
            // A command of Redis or Valkey that EagleDB lacks: the rule is kept, without effect.
            _ if is_unavailable(&name) => (Vec::new(), None),
            (_, [b'@', name @ ..]) => {
                let category = category(name).ok_or(RuleError::UnknownCommand)?;
                (table::all_rows().filter(|row| is_in_category(row.spec, category)).collect(), None)
            }
            _ if allows => {
                split_first_arg(&name).map(|(row, arg)| (vec![row], Some(arg.to_vec())))?
            }
            _ => return Err(RuleError::UnknownCommand),
        };
        let rows = named.into_iter().flat_map(|row| row.subcommands.iter().chain([row]));
        Ok(Self { allows, name, rows: rows.map(|row| row.index).collect(), first_arg })
    }

    /// Whether it has the same name as `other`, or names a subcommand or first argument of it.
    fn is_part_of(&self, other: &Self) -> bool {
        matches!(self.name.strip_prefix(&other.name[..]), Some([] | [b'|', ..]))
    }
}

/// Parses a name such as `select|0`.
fn split_first_arg(name: &[u8]) -> Result<(&'static CommandRow, &[u8]), RuleError> {
    let mut parts = name.rsplitn(2, |byte| *byte == b'|');
    match parts.next().zip(parts.next().and_then(table::find_named)) {
        Some((_, row)) if row.spec.name.contains('|') => Err(RuleError::FirstArgument),
        Some(([], _)) => Err(RuleError::Syntax),
        Some((arg, _)) if has_whitespace(arg) => Err(RuleError::Syntax),
        Some((arg, row)) if row.subcommands.is_empty() => Ok((row, arg)),
        _ => Err(RuleError::UnknownCommand),
    }
}

/// A list of rules, oldest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CommandRules {
    /// The outcome if no rule matches.
    allows_by_default: bool,
    rules: Vec<CommandRule>,
    /// By row: whether the rules allow the command with any arguments.
    outcomes: Vec<bool>,
}

impl CommandRules {
    /// `+@all` or `-@all`.
    pub(super) fn new(allows_by_default: bool) -> Self {
        let outcomes = vec![allows_by_default; table::row_count()];
        Self { allows_by_default, rules: Vec::new(), outcomes }
    }

    /// Appends a rule, given without its sign, and drops the rules that it makes redundant.
    pub(super) fn push(&mut self, name: &[u8], allows: bool) -> Result<(), RuleError> {
        let rule = CommandRule::parse(name, allows)?;
        if rule.first_arg.is_none() {
            rule.rows.iter().for_each(|row| self.outcomes[usize::from(*row)] = allows);
        }
        self.rules.retain(|earlier| !earlier.is_part_of(&rule));
        self.rules.push(rule);
        Ok(())
    }

    /// Whether nothing is denied, by default or by a rule.
    pub(super) fn is_unrestricted(&self) -> bool {
        self.allows_by_default && self.rules.iter().all(|rule| rule.allows || rule.rows.is_empty())
    }

    /// Whether some command is allowed.
    pub(super) fn allows_any(&self) -> bool {
        self.outcomes.contains(&true) || self.rules.iter().any(|rule| rule.first_arg.is_some())
    }

    pub(super) fn allows(&self, row: &CommandRow, args: Args<'_>) -> bool {
        let is_first =
            |arg: &[u8]| args.get(1).is_some_and(|first| first.eq_ignore_ascii_case(arg));
        let matches = |rule: &&CommandRule| {
            rule.first_arg.as_deref().is_none_or(is_first) && rule.rows.contains(&row.index)
        };
        self.outcomes[usize::from(row.index)]
            || self.rules.iter().any(|rule| rule.first_arg.is_some())
                && self.rules.iter().rfind(matches).is_some_and(|rule| rule.allows)
    }

    /// The rules as `ACL LIST` prints them.
    pub(super) fn text(&self) -> Vec<u8> {
        let rules = self.rules.iter().map(|rule| (rule.allows, &rule.name[..]));
        let words = std::iter::once((self.allows_by_default, &b"@all"[..]))
            .chain(rules)
            .map(|(allows, name)| [if allows { &b"+"[..] } else { b"-" }, name].concat());
        words.collect::<Vec<_>>().join(&b' ')
    }
}
