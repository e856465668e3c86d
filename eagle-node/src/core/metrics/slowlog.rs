//! A core's command logs: commands slower than `slowlog-log-slower-than`, and those with a large
//! request or reply.
//!
//! Each core has its own logs, each as long as the whole log may be, and `SLOWLOG` and `COMMANDLOG`
//! merge them. Entry IDs increase across all cores. Arguments are truncated as in Redis, and
//! secrets are redacted.

use std::collections::VecDeque;

use eagle_resp::Args;
use eagle_shard::{command::args::is_keyword, spec::CommandSpec};

use crate::config::Config;

/// The replacement for a secret.
pub const REDACTED: &[u8] = b"(redacted)";
/// Directives whose values are secret.
const SECRET_DIRECTIVES: [&str; 9] = [
    "requirepass",
    "masterauth",
    "cluster-secret",
    "primaryauth",
    "masteruser",
    "primaryuser",
    "tls-key-file-pass",
    "tls-alt-key-file-pass",
    "tls-client-key-file-pass",
];

/// The reasons for logging a command, each with its own log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandLogKind {
    /// It was slow.
    Slow,
    /// Its request was large.
    LargeRequest,
    /// Its reply was large.
    LargeReply,
}

impl CommandLogKind {
    /// All kinds, in discriminant order.
    pub const ALL: [Self; 3] = [Self::Slow, Self::LargeRequest, Self::LargeReply];

    /// Looks up a kind by its name in `COMMANDLOG`.
    #[must_use]
    pub fn from_name(arg: &[u8]) -> Option<Self> {
        const NAMES: [&str; 3] = ["slow", "large-request", "large-reply"];
        Self::ALL
            .into_iter()
            .zip(NAMES)
            .find(|(_, name)| is_keyword(arg, name))
            .map(|(kind, _)| kind)
    }

    /// The amount from which a command is logged. `None` if the log is disabled.
    #[must_use]
    pub fn threshold(self, config: &Config) -> Option<u64> {
        let threshold = match self {
            Self::Slow => config.slowlog_slower_than_us,
            Self::LargeRequest => config.log_requests_from_bytes,
            Self::LargeReply => config.log_replies_from_bytes,
        };
        u64::try_from(threshold).ok().filter(|_| self.len_max(config) > 0)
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
pub struct CommandLogEntry {
    /// Unique in this node's log, increasing.
    pub id: u64,
    /// When it was executed, Unix seconds.
    pub unix_s: u64,
    /// Its duration in microseconds, or its size in bytes.
    pub amount: u64,
    /// Its arguments, as truncated by [`logged_args`].
    pub args: Vec<Vec<u8>>,
    /// The client's address; empty if it had disconnected.
    pub client: String,
    /// The client's name.
    pub name: Vec<u8>,
}

/// One of a core's command logs.
#[derive(Debug, Default)]
pub struct CommandLog {
    /// The newest first.
    entries: VecDeque<CommandLogEntry>,
}

impl CommandLog {
    /// Adds an entry, and drops the oldest beyond `len_max`.
    pub fn push(&mut self, entry: CommandLogEntry, len_max: u64) {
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
    pub fn entries(&self) -> impl Iterator<Item = &CommandLogEntry> {
        self.entries.iter()
    }
}

/// A command's arguments as they are logged: truncated to the configured limits, with secrets
/// redacted.
///
/// The longest argument has `streamed_bytes` more bytes than `args` contains, which went directly
/// to the shard's storage.
#[must_use]
pub fn logged_args(
    config: &Config,
    spec: &CommandSpec,
    args: Args<'_>,
    streamed_bytes: usize,
) -> Vec<Vec<u8>> {
    let shown = args.len().min(config.slowlog_args_max as usize);
    let bytes_max = usize::try_from(config.slowlog_arg_bytes_max).unwrap_or(usize::MAX);
    let longest = args.iter().map(<[u8]>::len).max();
    let arg = |index: usize| {
        if shown < args.len() && index == shown - 1 {
            return format!("... ({} more arguments)", args.len() - shown + 1).into_bytes();
        }
        let arg = if is_secret(spec, args, index) { REDACTED } else { &args[index] };
        let streamed_bytes = if Some(arg.len()) == longest { streamed_bytes } else { 0 };
        let kept = &arg[..arg.len().min(bytes_max)];
        match arg.len() - kept.len() + streamed_bytes {
            0 => kept.to_vec(),
            omitted => [kept, format!("... ({omitted} more bytes)").as_bytes()].concat(),
        }
    };
    (0..shown).map(arg).collect()
}

/// The size of a request on the wire, including RESP framing. The longest argument has
/// `streamed_bytes` more bytes than `args` contains.
#[must_use]
pub fn request_bytes(args: Args<'_>, streamed_bytes: usize) -> usize {
    // The array and each argument have a header: a type byte, a number and CRLF. Each argument also
    // ends with CRLF.
    let header = |number: usize| 3 + number.checked_ilog10().unwrap_or(0) as usize + 1;
    let args_bytes: usize = args.iter().map(|arg| header(arg.len()) + arg.len() + 2).sum();
    header(args.len()) + args_bytes + streamed_bytes
}

/// Whether an argument is secret: passwords, and everything about users. This follows Redis, except
/// that Redis reveals the arguments of a malformed command.
#[must_use]
pub fn is_secret(spec: &CommandSpec, args: Args<'_>, index: usize) -> bool {
    spec.secret_args.is_secret(args, index, is_secret_directive)
}

/// Whether a directive's value is a credential.
pub(crate) fn is_secret_directive(directive: &[u8]) -> bool {
    SECRET_DIRECTIVES.iter().any(|name| is_keyword(directive, name))
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;
    use crate::table;

    fn shown(name: &str, request: &str) -> String {
        let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
        let spec = table::find_named(name.as_bytes())
            .map_or_else(|| table::spec_by_name("get"), |row| row.spec);
        let logged_args = logged_args(&Config::default(), spec, args.as_args(), 0);
        logged_args.iter().map(|arg| String::from_utf8_lossy(arg)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn arguments_are_truncated_as_in_redis() {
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
    fn request_bytes_match_the_wire_size() {
        // Including the RESP framing, for any lengths.
        for parts in [&["PING"][..], &["SET", "key", ""], &["SET", "k", "0123456789"]] {
            let mut sent = Vec::new();
            let mut reply = eagle_resp::Reply::new(&mut sent, eagle_resp::Protocol::Resp2);
            reply.array(parts.len());
            parts.iter().for_each(|arg| reply.bulk(arg.as_bytes()));
            let args: OwnedArgs = parts.iter().map(|arg| arg.as_bytes()).collect();
            assert_eq!(request_bytes(args.as_args(), 5), sent.len() + 5, "{parts:?}");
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
    fn oldest_entries_are_dropped_first() {
        // Both when an entry is added and when the length limit changes.
        let entry = |id| CommandLogEntry {
            id,
            unix_s: 0,
            amount: 0,
            args: Vec::new(),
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
