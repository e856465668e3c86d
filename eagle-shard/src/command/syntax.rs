//! A parser for the argument syntax in command specs. It produces the tree that `COMMAND DOCS`
//! prints.
//!
//! The notation is that of the command reference, with names of groups, types and versions added:
//!
//! ```text
//! key value [condition@2.6.12: NX | XX] [GET@6.2.0] [expiration: EX@2.6.12 seconds | KEEPTTL@6.0.0]
//! ```
//!
//! | notation           | argument                                                                 |
//! | ------------------ | ------------------------------------------------------------------------ |
//! | `word`             | a value of that name; `word:type` sets its type, otherwise the name does |
//! | `TOKEN`            | the token itself (`pure-token`)                                          |
//! | `TOKEN:name`       | the same, where its name is not that of the token                        |
//! | `TOKEN word`       | a value after its token                                                  |
//! | `[...]`            | optional                                                                 |
//! | `{name: a b}`      | a block of arguments that belong together                                |
//! | `{name: a \| b}`   | one of them; `[name: ...]` is the same, but optional                     |
//! | `TOKEN {...}`      | a group after its token                                                  |
//! | `argument...`      | may be repeated                                                          |
//! | `[TOKEN ...]...`   | may be repeated with its token                                           |
//! | `@1.2.3`           | after a word, a token or the name of a group: the version that added it  |
//!
//! [`format_syntax`] formats a tree in the plain notation of the command reference, and
//! [`crate::command::describe::write_docs`] as `COMMAND DOCS` does. Tests generate random commands
//! from it.
//!
//! Specs are part of the program, so a syntax error in one is a panic, and a test parses them all.

use std::fmt::Write as _;

/// Argument names that have the same type in every command. All others are strings.
const KINDS: [(&str, ArgKind); 23] = [
    ("key", ArgKind::Key),
    ("key1", ArgKind::Key),
    ("key2", ArgKind::Key),
    ("newkey", ArgKind::Key),
    ("destkey", ArgKind::Key),
    ("sourcekey", ArgKind::Key),
    ("source", ArgKind::Key),
    ("destination", ArgKind::Key),
    ("seconds", ArgKind::Integer),
    ("milliseconds", ArgKind::Integer),
    ("unix-time-seconds", ArgKind::UnixTime),
    ("unix-time-milliseconds", ArgKind::UnixTime),
    ("increment", ArgKind::Integer),
    ("decrement", ArgKind::Integer),
    ("start", ArgKind::Integer),
    ("end", ArgKind::Integer),
    ("offset", ArgKind::Integer),
    ("count", ArgKind::Integer),
    ("numkeys", ArgKind::Integer),
    ("limit", ArgKind::Integer),
    ("cursor", ArgKind::Integer),
    ("pattern", ArgKind::Pattern),
    ("destination-db", ArgKind::Integer),
];

/// The type of an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgKind {
    /// The name of a key.
    Key,
    /// Any bytes.
    String,
    /// A whole number.
    Integer,
    /// A floating point number.
    Double,
    /// A time as seconds or milliseconds of the Unix epoch.
    UnixTime,
    /// A glob.
    Pattern,
    /// A token alone.
    PureToken,
    /// One of the nested arguments.
    OneOf,
    /// All of the nested arguments.
    Block,
}

impl ArgKind {
    const ALL: [Self; 9] = [
        Self::Key,
        Self::String,
        Self::Integer,
        Self::Double,
        Self::UnixTime,
        Self::Pattern,
        Self::PureToken,
        Self::OneOf,
        Self::Block,
    ];

    /// As `COMMAND DOCS` prints it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::String => "string",
            Self::Integer => "integer",
            Self::Double => "double",
            Self::UnixTime => "unix-time",
            Self::Pattern => "pattern",
            Self::PureToken => "pure-token",
            Self::OneOf => "oneof",
            Self::Block => "block",
        }
    }
}

/// An argument of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArgSyntax {
    /// In lower case. Only a pure token has its token here, which `COMMAND DOCS` prints in lower
    /// case.
    pub name: &'static str,
    /// Its type.
    pub kind: ArgKind,
    /// The token before the value, or the pure token, in upper case.
    pub token: Option<&'static str>,
    /// The version that added it, if not that of the command.
    pub since: Option<&'static str>,
    /// Whether it is optional.
    pub optional: bool,
    /// Whether it may be repeated.
    pub multiple: bool,
    /// Whether it is repeated with its token.
    pub repeats_token: bool,
    /// The arguments of a block, or the choices of a one-of.
    pub children: Vec<ArgSyntax>,
}

impl ArgSyntax {
    /// The minimum number of request arguments that it takes.
    #[must_use]
    pub fn min_args(&self) -> usize {
        if self.optional {
            return 0;
        }
        let own = match self.kind {
            ArgKind::PureToken => return 1,
            ArgKind::OneOf => self.children.iter().map(Self::min_args).min().unwrap_or(0),
            ArgKind::Block => min_args(&self.children),
            _ => 1,
        };
        own + usize::from(self.token.is_some())
    }

    /// Whether the number of request arguments that it takes can vary.
    #[must_use]
    pub fn is_variadic(&self) -> bool {
        let own = match self.kind {
            ArgKind::OneOf => self.children.iter().any(|choice| {
                choice.is_variadic() || choice.min_args() != self.children[0].min_args()
            }),
            ArgKind::Block => self.children.iter().any(Self::is_variadic),
            _ => false,
        };
        self.optional || self.multiple || own
    }
}

/// The minimum number of arguments of a request with this syntax, without the name.
#[must_use]
pub fn min_args(arguments: &[ArgSyntax]) -> usize {
    arguments.iter().map(ArgSyntax::min_args).sum()
}

/// Parses the syntax of a spec. Panics if it is invalid, because specs are part of the program.
#[must_use]
pub fn parse(syntax: &'static str) -> Vec<ArgSyntax> {
    let mut parser = SyntaxParser { rest: syntax, whole: syntax };
    let arguments = parser.sequence();
    parser.expect(parser.rest.is_empty(), "something is left");
    arguments
}

struct SyntaxParser {
    rest: &'static str,
    whole: &'static str,
}

impl SyntaxParser {
    /// Arguments up to the end, a bar or a closing bracket.
    fn sequence(&mut self) -> Vec<ArgSyntax> {
        let mut arguments = Vec::new();
        loop {
            self.rest = self.rest.trim_start();
            if self.rest.is_empty() || self.rest.starts_with(['|', ']', '}']) {
                return arguments;
            }
            arguments.push(self.argument());
        }
    }

    /// An argument, with `...` if it follows.
    fn argument(&mut self) -> ArgSyntax {
        let mut argument = if self.skip("[") {
            let inner = self.group("]");
            ArgSyntax { optional: true, ..inner }
        } else if self.skip("{") {
            self.group("}")
        } else {
            self.word()
        };
        if self.skip("...") {
            argument.repeats_token = argument.optional && argument.token.is_some();
            argument.multiple = true;
        }
        argument
    }

    /// The inside of brackets, up to the closing one: a named group, or one argument.
    fn group(&mut self, close: &str) -> ArgSyntax {
        let named = self
            .rest
            .find([':', '[', ']', '{', '}', '|', ' '])
            .filter(|&at| self.rest[at..].starts_with(": "));
        let label = named.map(|at| {
            let label = &self.rest[..at];
            self.rest = &self.rest[at + 1..];
            label
        });
        let mut choices = vec![self.sequence()];
        while self.skip("|") {
            choices.push(self.sequence());
        }
        let closed = self.skip(close);
        self.expect(closed, "a bracket is not closed");
        let one_of = choices.len() > 1;
        let single = choices.iter().all(|choice| choice.len() == 1);
        self.expect(single || !one_of, "a choice of several needs its own braces");
        let mut children: Vec<_> = choices.into_iter().flatten().collect();
        let Some(label) = label else {
            self.expect(children.len() == 1, "a group of several needs a name");
            return children.remove(0);
        };
        let (name, since) = split(label, '@');
        let kind = if one_of { ArgKind::OneOf } else { ArgKind::Block };
        ArgSyntax {
            name,
            kind,
            token: None,
            since,
            optional: false,
            multiple: false,
            repeats_token: false,
            children,
        }
    }

    /// A word, a token, or a token with its value.
    fn word(&mut self) -> ArgSyntax {
        let end = self.rest.find([' ', '[', ']', '{', '}', '|']).unwrap_or(self.rest.len());
        let end = self.rest[..end].find("...").unwrap_or(end);
        let (word, rest) = self.rest.split_at(end);
        self.expect(!word.is_empty(), "a word is missing");
        self.rest = rest;
        let (word, since) = split(word, '@');
        if !word.starts_with(|first: char| first.is_ascii_uppercase() || "=~*$".contains(first)) {
            return self.value(word, since);
        }
        let after = rest.strip_prefix(' ').unwrap_or("");
        if after.starts_with(|first: char| first == '{' || first.is_ascii_lowercase()) {
            self.rest = after;
            let valued = self.argument();
            self.expect(valued.token.is_none(), "two tokens before one value");
            return ArgSyntax { token: Some(word), since, ..valued };
        }
        let (word, name) = split(word, ':');
        ArgSyntax {
            name: name.unwrap_or(word),
            kind: ArgKind::PureToken,
            token: Some(word),
            since,
            optional: false,
            multiple: false,
            repeats_token: false,
            children: Vec::new(),
        }
    }

    fn value(&self, word: &'static str, since: Option<&'static str>) -> ArgSyntax {
        let (name, kind) = split(word, ':');
        let kind = match kind {
            Some(wanted) => ArgKind::ALL.into_iter().find(|kind| kind.name() == wanted),
            None => Some(
                KINDS
                    .into_iter()
                    .find(|(known, _)| *known == name)
                    .map_or(ArgKind::String, |(_, kind)| kind),
            ),
        };
        self.expect(kind.is_some(), "a type is unknown");
        let kind = kind.unwrap_or(ArgKind::String);
        ArgSyntax {
            name,
            kind,
            token: None,
            since,
            optional: false,
            multiple: false,
            repeats_token: false,
            children: Vec::new(),
        }
    }

    fn skip(&mut self, what: &str) -> bool {
        let rest = self.rest.strip_prefix(what);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&self, condition: bool, message: &str) {
        assert!(condition, "{message} at `{}` of syntax `{}`", self.rest, self.whole);
    }
}

fn split(text: &'static str, at: char) -> (&'static str, Option<&'static str>) {
    text.split_once(at).map_or((text, None), |(before, after)| (before, Some(after)))
}

/// The arguments in the notation of the command reference: `key value [NX | XX] [EX seconds |
/// KEEPTTL]`.
#[must_use]
pub fn format_syntax(arguments: &[ArgSyntax]) -> String {
    let mut text = String::new();
    write_syntax(&mut text, arguments, " ");
    text
}

fn write_syntax(text: &mut String, arguments: &[ArgSyntax], between: &str) {
    for (i, argument) in arguments.iter().enumerate() {
        if i > 0 {
            text.push_str(between);
        }
        let mut plain = String::new();
        match (argument.token, argument.kind) {
            (Some(token), ArgKind::PureToken) => plain.push_str(token),
            (token, kind) => {
                if let Some(token) = token {
                    let _ = write!(plain, "{token} ");
                }
                match kind {
                    ArgKind::OneOf => {
                        let bare = argument.optional && argument.token.is_none();
                        plain.push_str(if bare { "" } else { "<" });
                        write_syntax(&mut plain, &argument.children, " | ");
                        plain.push_str(if bare { "" } else { ">" });
                    }
                    ArgKind::Block => write_syntax(&mut plain, &argument.children, " "),
                    _ => plain.push_str(argument.name),
                }
            }
        }
        let _ = match (argument.optional, argument.multiple) {
            (false, false) => write!(text, "{plain}"),
            (false, true) => write!(text, "{plain} [{plain} ...]"),
            (true, false) => write!(text, "[{plain}]"),
            (true, true) => write!(text, "[{plain} [{plain} ...]]"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn word(name: &'static str, kind: ArgKind) -> ArgSyntax {
        ArgSyntax {
            name,
            kind,
            token: None,
            since: None,
            optional: false,
            multiple: false,
            repeats_token: false,
            children: Vec::new(),
        }
    }

    #[test]
    fn set_is_parsed_as_redis_documents_it() {
        // The tree that Redis' COMMAND DOCS shows for SET, shortened: values, a one-of, tokens with
        // values, and versions.
        let syntax = "key value [condition@2.6.12: NX | XX] [GET@6.2.0] [expiration: EX@2.6.12 \
                      seconds | KEEPTTL@6.0.0]";
        let token =
            |name, since| ArgSyntax { token: Some(name), since, ..word(name, ArgKind::PureToken) };
        let expected = [
            word("key", ArgKind::Key),
            word("value", ArgKind::String),
            ArgSyntax {
                optional: true,
                since: Some("2.6.12"),
                children: vec![token("NX", None), token("XX", None)],
                ..word("condition", ArgKind::OneOf)
            },
            ArgSyntax { optional: true, ..token("GET", Some("6.2.0")) },
            ArgSyntax {
                optional: true,
                children: vec![
                    ArgSyntax {
                        token: Some("EX"),
                        since: Some("2.6.12"),
                        ..word("seconds", ArgKind::Integer)
                    },
                    token("KEEPTTL", Some("6.0.0")),
                ],
                ..word("expiration", ArgKind::OneOf)
            },
        ];
        assert_eq!(parse(syntax), expected);
    }

    #[test]
    fn repetition_blocks_and_types_are_parsed() {
        // The repeated block of MSET, a type that the word list does not have, and a token before a
        // block.
        let [data] = &parse("{data: key value}...")[..] else { panic!("one argument") };
        assert!(
            data.multiple
                && data.kind == ArgKind::Block
                && data.name == "data"
                && data.children.len() == 2
        );
        assert_eq!(parse("increment:double"), [word("increment", ArgKind::Double)]);
        let [limit] = &parse("[LIMIT {limit: offset count}]")[..] else { panic!("one argument") };
        assert!(limit.optional && limit.token == Some("LIMIT") && limit.kind == ArgKind::Block);
        let [get] = &parse("[GET pattern...]")[..] else { panic!("one argument") };
        assert!(get.optional && get.multiple && get.token == Some("GET"));
    }

    #[test]
    fn formatting_matches_the_command_reference() {
        // As redis.io writes these commands.
        for (syntax, expected) in [
            ("key [condition@7.0.0: NX | XX]", "key [NX | XX]"),
            ("key...", "key [key ...]"),
            ("{data: key value}...", "key value [key value ...]"),
            (
                "source destination [DB destination-db] [REPLACE]",
                "source destination [DB destination-db] [REPLACE]",
            ),
            (
                "key {where: LEFT | RIGHT} [LIMIT {limit: offset count}]",
                "key <LEFT | RIGHT> [LIMIT offset count]",
            ),
        ] {
            assert_eq!(format_syntax(&parse(syntax)), expected);
        }
    }

    #[test]
    fn the_fewest_arguments_are_counted() {
        // Optional arguments count 0, repeated ones 1, and a token one more. `is_variadic`
        // distinguishes exact numbers from minimums.
        for (syntax, fewest, is_variadic) in [
            ("", 0, false),
            ("key value", 2, false),
            ("key [GET] [COUNT count]", 1, true),
            ("{data: key value}...", 2, true),
            ("key COUNT count {where: LEFT | RIGHT}", 4, false),
            ("{what: key | AT offset}", 1, true),
        ] {
            let arguments = parse(syntax);
            assert_eq!(
                (min_args(&arguments), arguments.iter().any(ArgSyntax::is_variadic)),
                (fewest, is_variadic),
                "{syntax}"
            );
        }
    }

    #[test]
    #[should_panic(expected = "a bracket is not closed")]
    fn unclosed_bracket_in_a_spec_panics() {
        let _ = parse("key [NX");
    }
}
