//! A transcript is a text file of requests, each with its exact expected reply.
//!
//! ```text
//! # A comment.
//! > SET greeting "hello\r\n" EX 10
//! OK
//! > GET greeting
//! "hello\r\n"
//!
//! @advance 10s
//! > GET greeting
//! (nil)
//! ```
//!
//! A request is a line that starts with `> `, quoted like an inline request. The lines below it are
//! its reply in the [`notation`]. Consecutive requests form a step. Steps are separated by comments
//! (`#`), empty lines and directives:
//!
//! | directive          | meaning                                                                           |
//! | ------------------ | --------------------------------------------------------------------------------- |
//! | `@fresh`           | flushes all data and reconnects; implied at the start of a file                   |
//! | `@resp 3`          | switches the connection to RESP3 (or 2)                                           |
//! | `@db 1`            | selects that database                                                             |
//! | `@advance 1500ms`  | advances the clock (`ms` or `s`)                                                  |
//! | `@sorted`          | the next step's replies are compared with innermost arrays sorted                 |
//! | `@eventually`      | repeats the next step until it matches, because it awaits background work         |
//! | `@only reason`     | runs the next step only in-process: it needs a fixed date, or Redis differs       |
//! | `@clock real`      | in this file a server's clock runs, because commands wait for a timeout           |
//! | `@clock frozen`    | in this file a server's monotonic clock nearly stops too, for idle times          |
//! | `@oracle redis8`   | first in a file: check against Redis 8.8, as Redis 7.0 differs or lacks it        |
//! | `@oracle valkey`   | first in a file: check against Valkey 9.1, as only Valkey has it                  |
//! | `@oracle none`     | first in a file: no other server supports it                                      |
//!
//! By default a server's wall clock moves only with `@advance`. An `@advance` directly before
//! `@only` is skipped with that step.
//!
//! [`Transcript::run`] runs a transcript against any [`TranscriptTarget`]: an in-process shard, an
//! EagleDB server or a real Redis.

use std::{fmt::Write as _, time::Duration};

use eagle_resp::{ArgsBatch, DecodeLimits, Decoder, OwnedArgs, Protocol};

use crate::wait::wait_for;

pub mod notation;
pub mod server;
pub mod shard;

/// Something that executes the requests of a transcript.
pub trait TranscriptTarget {
    /// Whether it runs the steps that are marked `@only`.
    const IS_IN_PROCESS: bool;

    /// Flushes all data and resets the connection.
    fn reset(&mut self);
    /// Switches the connection to this protocol.
    fn set_protocol(&mut self, protocol: Protocol);
    /// Selects this database.
    fn select_db(&mut self, db: u16);
    /// Advances the clock.
    fn advance(&mut self, by: Duration);
    /// Sends a request and returns the raw RESP reply.
    fn request(&mut self, request: &OwnedArgs) -> Vec<u8>;
}

/// A parsed transcript.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transcript {
    /// Its items in order, including comments and empty lines.
    pub items: Vec<TranscriptItem>,
}

/// A part of a transcript.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TranscriptItem {
    /// A comment or an empty line.
    Comment(String),
    /// A directive.
    Directive(TranscriptDirective),
    /// Requests with their replies.
    Step(TranscriptStep),
}

/// Consecutive requests with their replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TranscriptStep(pub Vec<RequestReply>);

/// A request with its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestReply {
    /// Its line number, counted from 1.
    pub line: usize,
    /// The request as written.
    pub request: String,
    /// The reply in the notation, with line ends.
    pub reply: String,
}

/// An instruction to the transcript runner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TranscriptDirective {
    /// `@fresh`
    Fresh,
    /// `@resp`
    Resp(Protocol),
    /// `@db`
    Database(u16),
    /// `@advance`
    Advance(Duration),
    /// `@sorted`
    Sorted,
    /// `@eventually`
    Eventually,
    /// `@only`
    Only(String),
    /// `@oracle`
    Oracle(OracleServer),
    /// `@clock`
    Clock(ClockMode),
}

/// The reference server that must produce the replies of a transcript.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OracleServer {
    /// Debian's Redis 7.0, unless the transcript names another.
    Redis7,
    /// Redis 8.8.
    Redis8,
    /// Valkey 9.1.
    Valkey,
    /// No other server has the commands.
    None,
}

/// The clock of a server process that runs a transcript.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockMode {
    /// The wall clock is stopped, unless the transcript names another mode.
    Stopped,
    /// The monotonic clock nearly stops too.
    Frozen,
    /// The clock of the machine. No reply may depend on it.
    Real,
}

impl Transcript {
    /// Parses a transcript. An error names the invalid line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut items = Vec::new();
        let mut lines = text.lines().enumerate().map(|(i, line)| (i + 1, line)).peekable();
        while let Some((number, line)) = lines.next() {
            if line.is_empty() || line.starts_with('#') {
                items.push(TranscriptItem::Comment(line.to_owned()));
            } else if let Some(directive) = line.strip_prefix('@') {
                let directive = TranscriptDirective::parse(directive);
                let unknown = || format!("line {number}: unknown directive {line}");
                items.push(TranscriptItem::Directive(directive.ok_or_else(unknown)?));
            } else if let Some(request) = line.strip_prefix(REQUEST_PREFIX) {
                let is_reply_line = |line: &str| {
                    !line.is_empty()
                        && !line.starts_with(['@', '#'])
                        && !line.starts_with(REQUEST_PREFIX)
                };
                let mut reply = String::new();
                while let Some((_, line)) = lines.next_if(|(_, line)| is_reply_line(line)) {
                    reply.push_str(line);
                    reply.push('\n');
                }
                let exchange = RequestReply { line: number, request: request.to_owned(), reply };
                match items.last_mut() {
                    Some(TranscriptItem::Step(TranscriptStep(step))) => step.push(exchange),
                    _ => items.push(TranscriptItem::Step(TranscriptStep(vec![exchange]))),
                }
            } else {
                return Err(format!("line {number}: neither request nor reply: {line}"));
            }
        }
        Ok(Self { items })
    }

    /// The reference server for this transcript.
    #[must_use]
    pub fn oracle(&self) -> OracleServer {
        let named = self.items.iter().find_map(|item| match item {
            TranscriptItem::Directive(TranscriptDirective::Oracle(oracle)) => Some(*oracle),
            _ => None,
        });
        named.unwrap_or(OracleServer::Redis7)
    }

    /// The clock that a server needs for this transcript.
    #[must_use]
    pub fn clock_mode(&self) -> ClockMode {
        let named = self.items.iter().find_map(|item| match item {
            TranscriptItem::Directive(TranscriptDirective::Clock(mode)) => Some(*mode),
            _ => None,
        });
        named.unwrap_or(ClockMode::Stopped)
    }

    /// Whether `@only` is the next item after this index, apart from comments.
    fn is_before_only(&self, index: usize) -> bool {
        let mut later = self.items[index + 1..].iter();
        let next = later.find(|item| !matches!(item, TranscriptItem::Comment(_)));
        matches!(next, Some(TranscriptItem::Directive(TranscriptDirective::Only(_))))
    }

    /// All requests of all steps, as arguments.
    pub fn requests(&self) -> impl Iterator<Item = OwnedArgs> {
        self.exchanges().map(|exchange| arguments(&exchange.request))
    }

    fn exchanges(&self) -> impl Iterator<Item = &RequestReply> {
        let steps = self.items.iter().map(|item| {
            if let TranscriptItem::Step(TranscriptStep(step)) = item { &step[..] } else { &[] }
        });
        steps.flatten()
    }

    /// Resets `target` and runs the transcript. Returns a copy with the actual replies.
    pub fn run<T: TranscriptTarget>(&self, target: &mut T) -> Self {
        target.reset();
        let mut skip = false;
        let mut sorted = false;
        let mut repeats = false;
        let mut items = self.items.clone();
        for (index, item) in items.iter_mut().enumerate() {
            match item {
                TranscriptItem::Comment(_) => {}
                TranscriptItem::Directive(TranscriptDirective::Fresh) => target.reset(),
                TranscriptItem::Directive(TranscriptDirective::Resp(protocol)) => {
                    target.set_protocol(*protocol);
                }
                TranscriptItem::Directive(TranscriptDirective::Database(db)) => {
                    target.select_db(*db);
                }
                TranscriptItem::Directive(TranscriptDirective::Advance(by)) => {
                    if T::IS_IN_PROCESS || !self.is_before_only(index) {
                        target.advance(*by);
                    }
                }
                TranscriptItem::Directive(TranscriptDirective::Sorted) => sorted = true,
                TranscriptItem::Directive(TranscriptDirective::Eventually) => repeats = true,
                TranscriptItem::Directive(TranscriptDirective::Only(_)) => {
                    skip = !T::IS_IN_PROCESS;
                }
                TranscriptItem::Directive(
                    TranscriptDirective::Oracle(_) | TranscriptDirective::Clock(_),
                ) => {}
                TranscriptItem::Step(step) => {
                    if !std::mem::take(&mut skip) {
                        if repeats {
                            step.run_until_matched(target, sorted);
                        } else {
                            step.run(target, sorted);
                        }
                    }
                    (sorted, repeats) = (false, false);
                }
            }
        }
        Self { items }
    }
}

impl TranscriptStep {
    fn run_until_matched(&self, target: &mut impl TranscriptTarget, sorted: bool) {
        let mut found = self.clone();
        wait_for(|| {
            found.run(target, sorted);
            if found == *self { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }

    fn run(&mut self, target: &mut impl TranscriptTarget, sorted: bool) {
        for RequestReply { request, reply, .. } in &mut self.0 {
            reply.clear();
            notation::write(&target.request(&arguments(request)), sorted, reply);
        }
    }
}

/// The prefix of a request line.
const REQUEST_PREFIX: &str = "> ";

impl TranscriptDirective {
    fn parse(text: &str) -> Option<Self> {
        let (name, value) = text.split_once(' ').unwrap_or((text, ""));
        Some(match (name, value) {
            ("fresh", "") => Self::Fresh,
            ("resp", "2") => Self::Resp(Protocol::Resp2),
            ("resp", "3") => Self::Resp(Protocol::Resp3),
            ("db", db) => Self::Database(db.parse().ok()?),
            ("advance", time) => {
                let ms = time.strip_suffix("ms").map(str::parse::<u64>);
                let seconds = || time.strip_suffix('s').map(str::parse::<u64>);
                match ms {
                    Some(ms) => Self::Advance(Duration::from_millis(ms.ok()?)),
                    None => Self::Advance(Duration::from_secs(seconds()?.ok()?)),
                }
            }
            ("sorted", "") => Self::Sorted,
            ("eventually", "") => Self::Eventually,
            ("only", reason) if !reason.is_empty() => Self::Only(reason.to_owned()),
            ("clock", "frozen") => Self::Clock(ClockMode::Frozen),
            ("clock", "real") => Self::Clock(ClockMode::Real),
            ("oracle", "none") => Self::Oracle(OracleServer::None),
            ("oracle", "redis7") => Self::Oracle(OracleServer::Redis7),
            ("oracle", "redis8") => Self::Oracle(OracleServer::Redis8),
            ("oracle", "valkey") => Self::Oracle(OracleServer::Valkey),
            _ => return None,
        })
    }
}

impl std::fmt::Display for Transcript {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for item in &self.items {
            match item {
                TranscriptItem::Comment(line) => writeln!(f, "{line}")?,
                TranscriptItem::Directive(directive) => writeln!(f, "@{directive}")?,
                TranscriptItem::Step(TranscriptStep(step)) => {
                    for RequestReply { request, reply, .. } in step {
                        write!(f, "{REQUEST_PREFIX}{request}\n{reply}")?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl std::fmt::Display for TranscriptDirective {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Fresh => write!(f, "fresh"),
            Self::Resp(Protocol::Resp2) => write!(f, "resp 2"),
            Self::Resp(Protocol::Resp3) => write!(f, "resp 3"),
            Self::Database(db) => write!(f, "db {db}"),
            Self::Advance(by) if by.subsec_millis() == 0 => write!(f, "advance {}s", by.as_secs()),
            Self::Advance(by) => write!(f, "advance {}ms", by.as_millis()),
            Self::Sorted => write!(f, "sorted"),
            Self::Eventually => write!(f, "eventually"),
            Self::Only(reason) => write!(f, "only {reason}"),
            Self::Clock(mode) => write!(f, "clock {}", format!("{mode:?}").to_lowercase()),
            Self::Oracle(oracle) => write!(f, "oracle {}", format!("{oracle:?}").to_lowercase()),
        }
    }
}

/// Parses a line as an inline request. Panics if it is not one.
#[must_use]
pub fn arguments(line: &str) -> OwnedArgs {
    let mut bytes = format!("{line}\r\n").into_bytes();
    let mut requests = ArgsBatch::new();
    let decoded = Decoder::new().decode(&mut bytes, 0, &DecodeLimits::default(), 1, &mut requests);
    assert!(decoded.error.is_none() && requests.len() == 1, "not a request: {line}");
    OwnedArgs::from(requests.args(0, &bytes))
}

/// Describes the replies that differ between `expected` and `found`. Empty if none do.
#[must_use]
pub fn differences(expected: &Transcript, found: &Transcript) -> String {
    let mut text = String::new();
    for (expected, found) in expected.exchanges().zip(found.exchanges()) {
        if expected.reply != found.reply {
            let RequestReply { line, request, reply } = expected;
            let _ = writeln!(
                text,
                "line {line}: {request}\n  expected\n{reply}  found\n{}",
                found.reply
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"# Remark.
@resp 3
@advance 1500ms
> SET k "a b"
OK
> GET k
"a b"

@sorted
> KEYS *
1) "k"
"#;

    #[test]
    fn a_transcript_is_read_and_written_back() {
        // Comments, directives and multi-request steps survive a round trip.
        let transcript = Transcript::parse(TEXT).unwrap();
        assert_eq!(transcript.to_string(), TEXT);
        assert_eq!(transcript.requests().count(), 3);
        let TranscriptItem::Step(TranscriptStep(step)) = &transcript.items[3] else {
            panic!("a step")
        };
        assert_eq!((step.len(), step[1].line, step[1].reply.as_str()), (2, 6, "\"a b\"\n"));
        assert!(Transcript::parse("@unknown\n").is_err());
        assert!(Transcript::parse("GET k\n").is_err());
    }

    #[test]
    fn requests_are_quoted_as_inline_requests_are() {
        // Double quotes with escapes, single quotes without, as redis-cli takes them.
        let owned = arguments(r#"SET "a\x00\n" 'b\n' """#);
        let expected: [&[u8]; 4] = [b"SET", b"a\0\n", b"b\\n", b""];
        assert!(owned.as_args().iter().eq(expected));
    }
}
