//! A core's command logs: commands slower than `slowlog-log-slower-than`, and those with a large
//! request or reply.
//!
//! Each core has its own logs, each as long as the whole log may be, and `SLOWLOG` and `COMMANDLOG`
//! merge them. Entry IDs increase across all cores. Arguments are truncated as in Redis
//! (`src/slowlog.c`), and secrets are redacted.

use std::collections::VecDeque;

use eagle_resp::Args;
use eagle_shard::{command::args::is, spec::Spec};

use crate::config::Config;

/// The maximum arguments stored per entry.
const WORDS_MAX: usize = 32;
/// The maximum bytes stored per argument.
const WORD_BYTES_MAX: usize = 128;
/// The replacement for a secret.
pub const REDACTED: &[u8] = b"(redacted)";
/// Directives whose values are secret.
const SECRETS: [&str; 8] = [
    "requirepass",
    "masterauth",
    "cluster-secret",
    "primaryauth",
    "masteruser",
    "primaryuser",
    "tls-key-file-pass",
    "tls-client-key-file-pass",
];

/// The reasons for logging a command, each with its own log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It was slow.
    Slow,
    /// Its request was large.
    LargeRequest,
    /// Its reply was large.
    LargeReply,
}

impl Kind {
    /// All kinds, in discriminant order.
    pub const ALL: [Self; 3] = [Self::Slow, Self::LargeRequest, Self::LargeReply];

    /// Looks up a kind by its name in `COMMANDLOG`.
    #[must_use]
    pub fn named(word: &[u8]) -> Option<Self> {
        const NAMES: [&str; 3] = ["slow", "large-request", "large-reply"];
        Self::ALL.into_iter().zip(NAMES).find(|(_, name)| is(word, name)).map(|(kind, _)| kind)
    }

    /// The amount from which a command is logged. `None` if the log is disabled.
    #[must_use]
    pub fn bound(self, config: &Config) -> Option<u64> {
        let bound = match self {
            Self::Slow => config.slowlog_slower_than_us,
            Self::LargeRequest => config.log_requests_from_bytes,
            Self::LargeReply => config.log_replies_from_bytes,
        };
        u64::try_from(bound).ok().filter(|_| self.len_max(config) > 0)
    }

    /// The maximum number of entries.
    #[must_use]
    pub fn len_max(self, config: &Config) -> u64 {
        match self {
            Self::Slow => config.slowlog_max_len,
            Self::LargeRequest => config.log_requests_max_len,
            Self::LargeReply => config.log_replies_max_len,
        }
    }
}

/// A logged command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Unique in this node's log, increasing.
    pub id: u64,
    /// When it was executed, Unix seconds.
    pub unix_s: u64,
    /// Its duration in microseconds, or its size in bytes.
    pub amount: u64,
    /// Its arguments, as truncated by [`words`].
    pub words: Vec<Vec<u8>>,
    /// The client's address; empty if it had disconnected.
    pub client: String,
    /// The client's name.
    pub name: Vec<u8>,
}

/// One of a core's command logs.
#[derive(Debug, Default)]
pub struct CommandLog {
    /// The newest first.
    entries: VecDeque<Entry>,
}

impl CommandLog {
    /// Adds an entry, and drops the oldest beyond `len_max`.
    pub fn push(&mut self, entry: Entry, len_max: u64) {
        self.entries.push_front(entry);
        self.trim(len_max);
    }

    /// Drops the oldest beyond `len_max`.
    pub fn trim(&mut self, len_max: u64) {
        self.entries.truncate(usize::try_from(len_max).unwrap_or(usize::MAX));
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.entries = VecDeque::new();
    }

    /// The newest first.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter()
    }
}

/// A command's arguments as they are logged: at most 32 of at most 128 bytes each, with secrets
/// redacted.
///
/// The longest argument has `unseen` more bytes than `args` contains, which were streamed to the
/// log.
#[must_use]
pub fn words(spec: &Spec, args: Args<'_>, unseen: usize) -> Vec<Vec<u8>> {
    let shown = args.len().min(WORDS_MAX);
    let longest = args.iter().map(<[u8]>::len).max();
    let word = |index: usize| {
        if shown < args.len() && index == shown - 1 {
            return format!("... ({} more arguments)", args.len() - shown + 1).into_bytes();
        }
        let word = if is_secret(spec, args, index) { REDACTED } else { &args[index] };
        if word.len() <= WORD_BYTES_MAX {
            return word.to_vec();
        }
        let unseen = if Some(word.len()) == longest { unseen } else { 0 };
        let more = format!("... ({} more bytes)", word.len() - WORD_BYTES_MAX + unseen);
        [&word[..WORD_BYTES_MAX], more.as_bytes()].concat()
    };
    (0..shown).map(word).collect()
}

/// The size of a request on the wire, including RESP framing. The longest argument has `unseen`
/// more bytes than `args` contains.
#[must_use]
pub fn request_bytes(args: Args<'_>, unseen: usize) -> usize {
    // The array and each argument have a header: a type byte, a number and CRLF. Each argument also
    // ends with CRLF.
    let header = |number: usize| 3 + number.checked_ilog10().unwrap_or(0) as usize + 1;
    let words: usize = args.iter().map(|word| header(word.len()) + word.len() + 2).sum();
    header(args.len()) + words + unseen
}

/// Whether an argument is secret: passwords, and everything about users. This follows Redis, except
/// that Redis reveals the arguments of a malformed command.
#[must_use]
pub fn is_secret(spec: &Spec, args: Args<'_>, index: usize) -> bool {
    spec.secrets.has(args, index, |directive| SECRETS.iter().any(|name| is(directive, name)))
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;
    use crate::table;

    fn shown(name: &str, request: &str) -> String {
        let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
        let spec =
            table::find_named(name.as_bytes()).map_or_else(|| table::named("get"), |row| row.spec);
        let words = words(spec, args.as_args(), 0);
        words.iter().map(|word| String::from_utf8_lossy(word)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn words_are_cut_as_redis_cuts_them() {
        // At most 32, the last of which counts the omitted ones, and at most 128 bytes each.
        assert_eq!(shown("mget", "MGET a b"), "MGET a b");
        let request = format!("MGET{}", " k".repeat(40));
        assert_eq!(
            shown("mget", &request),
            format!("MGET{} ... (10 more arguments)", " k".repeat(30))
        );
        assert_eq!(
            shown("mget", &format!("MGET{}", " k".repeat(31))),
            format!("MGET{}", " k".repeat(31))
        );
        let long = "x".repeat(130);
        assert_eq!(
            shown("get", &format!("GET {long}")),
            format!("GET {}... (2 more bytes)", &long[..128])
        );
    }

    #[test]
    fn the_bytes_of_a_request_are_those_that_came() {
        // Including the RESP framing, for any lengths.
        for words in [&["PING"][..], &["SET", "key", ""], &["SET", "k", "0123456789"]] {
            let mut sent = Vec::new();
            let mut reply = eagle_resp::Reply::new(&mut sent, eagle_resp::Protocol::Resp2);
            reply.array(words.len());
            words.iter().for_each(|word| reply.bulk(word.as_bytes()));
            let args: OwnedArgs = words.iter().map(|word| word.as_bytes()).collect();
            assert_eq!(request_bytes(args.as_args(), 5), sent.len() + 5, "{words:?}");
        }
    }

    #[test]
    fn secrets_are_not_shown() {
        // Passwords are redacted in any position, even in a malformed command. The other arguments
        // stay.
        for (name, request, expected) in [
            ("auth", "AUTH pw", "AUTH (redacted)"),
            ("auth", "auth user pw", "auth (redacted) (redacted)"),
            ("auth", "auth user pw more", "auth (redacted) (redacted) (redacted)"),
            (
                "hello",
                "HELLO 3 AUTH user pw SETNAME me",
                "HELLO 3 AUTH (redacted) (redacted) SETNAME me",
            ),
            (
                "hello",
                "HELLO 3 SETNAME me AUTH user pw",
                "HELLO 3 SETNAME me AUTH (redacted) (redacted)",
            ),
            ("hello", "HELLO 3 SETNAME me", "HELLO 3 SETNAME me"),
            (
                "config|set",
                "CONFIG SET port 1 requirepass pw",
                "CONFIG SET port 1 requirepass (redacted)",
            ),
            (
                "config|set",
                "CONFIG SET MasterAuth pw dir x",
                "CONFIG SET MasterAuth (redacted) dir x",
            ),
        ] {
            assert_eq!(shown(name, request), expected);
        }
    }

    #[test]
    fn the_oldest_go() {
        // Both when an entry is added and when the length limit changes.
        let entry = |id| Entry {
            id,
            unix_s: 0,
            amount: 0,
            words: Vec::new(),
            client: String::new(),
            name: Vec::new(),
        };
        let mut log = CommandLog::default();
        (0..5).for_each(|id| log.push(entry(id), 3));
        assert_eq!(log.entries().map(|entry| entry.id).collect::<Vec<_>>(), [4, 3, 2]);
        log.trim(1);
        assert_eq!(log.entries().count(), 1);
        log.clear();
        assert_eq!(log.entries().count(), 0);
    }
}
