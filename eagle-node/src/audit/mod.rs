//! The audit trail: a log line for each sensitive action, with who has asked for it and how it has
//! ended. Any thread may record one, and none waits for the log.
//!
//! ```text
//! INFO audit user=ops addr=10.0.0.7:51234 id=12 db=0 outcome=ok action="CONFIG SET timeout 0"
//! ```
//!
//! The command table says which commands are recorded ([`eagle_shard::spec::AuditRule`]), and
//! `core::dispatch::audit_trail` applies it. Code that serves another port calls [`record`] or
//! [`record_failed_login`] itself.
//!
//! Invariants:
//!
//! - The lines are written at any `loglevel`. Each that is left out or lost is counted in a later
//!   one.
//! - A client's text passes through [`quote`], so it contains nothing that looks like a field.
//! - Anybody can cause failed logins and errors, so their rate is limited (`rate_limit`).

mod rate_limit;

use std::{
    fmt::Write as _,
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use self::rate_limit::{DenialKind, DenialLimiter};
use crate::{
    acl::{Acl, NODE_USER},
    log::AUDIT_TARGET,
    origin::{PeerAddr, format_address, remote_address},
};

/// What is shown in place of a secret. No result of [`quote`] starts with a parenthesis.
pub const REDACTED: &str = "(redacted)";
/// The errors of changes that may have taken effect.
pub(crate) const UNDECIDED: &str =
    "ERR The cluster has not decided in time. The change may still come";
pub(crate) const UNCONFIRMED: &str =
    "ERR The node shuts down. The change is stored, but other nodes may not have it yet";
/// What is shown as the user of a client that has none, or names one that does not exist.
const NO_USER: &str = "(none)";
/// A client chooses the length of its text, so that is truncated.
const TEXT_BYTES_MAX: usize = 256;
/// The period of the rate limit.
const LIMIT_INTERVAL: Duration = Duration::from_secs(10);

static LIMITER: Mutex<DenialLimiter> = Mutex::new(DenialLimiter::new());

/// Who has asked for an action.
#[derive(Clone, Debug)]
pub struct AuditActor {
    user: String,
    address: String,
    /// Its client ID and its database, if a core serves it.
    client: Option<(u64, u16)>,
    route: Option<&'static str>,
}

impl AuditActor {
    /// A client at this address, which has no user yet.
    #[must_use]
    pub fn at(address: SocketAddr) -> Self {
        Self::new(format_address(address))
    }

    /// The same for a client that may use a Unix socket.
    #[must_use]
    pub fn of_peer(peer: &PeerAddr) -> Self {
        Self::new(quote(remote_address(peer).as_bytes()))
    }

    fn new(address: String) -> Self {
        Self { user: NO_USER.to_owned(), address, client: None, route: None }
    }

    /// Sets the user as which it has logged in.
    #[must_use]
    pub fn with_user(self, name: &[u8]) -> Self {
        Self { user: quote(name), ..self }
    }

    /// Sets the user as which it has tried to log in. An unknown name is not shown, because it may
    /// be a password.
    #[must_use]
    pub fn with_claimed_user(self, name: &[u8], acl: &Acl) -> Self {
        let is_known = acl.user(name).is_some() || name == NODE_USER;
        Self { user: if is_known { quote(name) } else { NO_USER.to_owned() }, ..self }
    }

    /// Sets its client ID and its database.
    #[must_use]
    pub fn with_client(self, id: u64, db: u16) -> Self {
        Self { client: Some((id, db)), ..self }
    }

    /// Sets how its request has arrived, such as `script` or `cluster-port`.
    #[must_use]
    pub fn via(self, route: &'static str) -> Self {
        Self { route: Some(route), ..self }
    }

    /// Its address without the port.
    fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(&self.address, |(host, _)| host)
    }
}

/// How an action has ended. An error is given as its line, without the `-`. Only the code at its
/// start is logged, because the rest may repeat a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditOutcome<'a> {
    /// It has succeeded.
    Ok,
    /// It has started, and the process may end before it does.
    Started,
    /// It was allowed, but has ended with this error.
    Failed(&'a [u8]),
    /// It was not allowed.
    Denied(&'a [u8]),
    /// It has started, and its client has disconnected or timed out before the result was known.
    Unknown,
}

impl<'a> AuditOutcome<'a> {
    fn is_error(self) -> bool {
        matches!(self, Self::Failed(_) | Self::Denied(_))
    }

    /// The outcome of a command that has this error, or none.
    #[must_use]
    pub fn from_error(error: Option<&'a [u8]>) -> Self {
        match error {
            None => Self::Ok,
            Some(line) if line.starts_with(b"NOPERM ") || line.starts_with(b"NOAUTH ") => {
                Self::Denied(line)
            }
            Some(line)
                if [UNDECIDED, UNCONFIRMED].iter().any(|it| line.starts_with(it.as_bytes())) =>
            {
                Self::Unknown
            }
            Some(line) => Self::Failed(line),
        }
    }
}

/// Logs an action. Any part of it that a client has chosen must come from [`quote`].
pub fn record(actor: &AuditActor, action: &str, outcome: AuditOutcome<'_>) {
    if !outcome.is_error() || limiter().admit(DenialKind::Action, actor.host()) {
        write_line(actor, action, outcome);
    }
}

/// Logs a failed login or handshake. `action` names the method, such as `AUTH`, and `code` is the
/// reason in capitals, such as `WRONGPASS`.
pub fn record_failed_login(actor: &AuditActor, action: &str, code: &str) {
    if limiter().admit(DenialKind::Login, actor.host()) {
        write_line(actor, action, AuditOutcome::Denied(code.as_bytes()));
    }
}

/// An action whose result comes later. If it is dropped before that, it is logged without one.
#[derive(Debug)]
pub struct PendingAudit(Option<(AuditActor, [String; 2])>);

impl PendingAudit {
    /// The arguments are those of [`record`]. The second action is logged after an error.
    #[must_use]
    pub fn new(actor: AuditActor, actions: [String; 2]) -> Self {
        Self(Some((actor, actions)))
    }

    /// Logs it, unless that has been done.
    pub fn finish(&mut self, outcome: AuditOutcome<'_>) {
        if let Some((actor, actions)) = self.0.take() {
            record(&actor, &actions[usize::from(outcome.is_error())], outcome);
        }
    }
}

impl Drop for PendingAudit {
    fn drop(&mut self) {
        self.finish(AuditOutcome::Unknown);
    }
}

/// Ends the intervals of the rate limit, so that no core needs a clock for it. The last one ends
/// when this is dropped.
#[derive(Debug)]
pub struct AuditTimer {
    interval_start: Instant,
}

impl AuditTimer {
    /// Starts the first interval.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self { interval_start: now }
    }

    /// Starts the next interval, if that is due.
    pub fn poll(&mut self, now: Instant) {
        if now - self.interval_start >= LIMIT_INTERVAL {
            self.interval_start = now;
            log_omitted();
        }
    }
}

impl Drop for AuditTimer {
    fn drop(&mut self) {
        log_omitted();
    }
}

/// A client's text as one word of an audit line. Letters of any alphabet stay as they are. Quotes,
/// `=`, `\`, control characters and invalid UTF-8 become `\xNN`, and text with a space gets quotes.
#[must_use]
pub fn quote(text: &[u8]) -> String {
    let shown = &text[..text.len().min(TEXT_BYTES_MAX)];
    let mut word = String::new();
    let escape = |word: &mut String, bytes: &[u8]| {
        bytes.iter().for_each(|byte| write!(word, "\\x{byte:02x}").expect("a string grows"));
    };
    for chunk in shown.utf8_chunks() {
        for letter in chunk.valid().chars() {
            let is_special = letter.is_control() || letter.is_whitespace() && letter != ' ';
            if is_special || matches!(letter, '"' | '\'' | '=' | '\\') {
                escape(&mut word, letter.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                word.push(letter);
            }
        }
        escape(&mut word, chunk.invalid());
    }
    if shown.len() < text.len() {
        word += &format!("... ({} more bytes)", text.len() - shown.len());
    }
    if word.is_empty() || word.contains(' ') || word.starts_with('(') {
        return format!("'{word}'");
    }
    word
}

fn limiter() -> MutexGuard<'static, DenialLimiter> {
    LIMITER.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write_line(actor: &AuditActor, action: &str, outcome: AuditOutcome<'_>) {
    let (outcome, error) = match outcome {
        AuditOutcome::Ok => ("ok", None),
        AuditOutcome::Started => ("started", None),
        AuditOutcome::Failed(line) => ("failed", Some(line)),
        AuditOutcome::Denied(line) => ("denied", Some(line)),
        AuditOutcome::Unknown => ("unknown", None),
    };
    // Some errors of search have no code.
    let code = error.map(|line| {
        let word = line.split(u8::is_ascii_whitespace).next();
        word.filter(|word| word.iter().all(u8::is_ascii_uppercase)).unwrap_or(b"ERR")
    });
    // Without a parent, no span precedes the word `audit`.
    tracing::info!(
        target: AUDIT_TARGET,
        parent: None,
        user = %actor.user,
        addr = %actor.address,
        id = actor.client.map(|(id, _)| id),
        db = actor.client.map(|(_, db)| db),
        via = actor.route.map(tracing::field::display),
        outcome = %outcome,
        error = code.map(|code| tracing::field::display(quote(code))),
        action,
        "audit"
    );
}

/// Logs how many lines the rate limit has left out, and resets it.
fn log_omitted() {
    let ended = std::mem::replace(&mut *limiter(), DenialLimiter::new());
    for (kind, host, count) in ended.omitted() {
        let (addr, kind) = (host.unwrap_or("(others)"), kind.name());
        tracing::warn!(target: AUDIT_TARGET, parent: None, omitted = count, %kind, %addr, "audit");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_is_one_readable_word_without_fields() {
        // Long text is truncated.
        for (text, word) in [
            ("Zoë-東京".as_bytes(), "Zoë-東京"),
            (b"", "''"),
            (b"900 1", "'900 1'"),
            (b"(redacted)", "'(redacted)'"),
            (b"a\" user=root\n", r"'a\x22 user\x3droot\x0a'"),
            (b"\\x41'\xff\xe2\x80\xa8", r"\x5cx41\x27\xff\xe2\x80\xa8"),
        ] {
            assert_eq!(quote(text), word);
        }
        assert_eq!(quote(&[b'x'; 300]), format!("'{}... (44 more bytes)'", "x".repeat(256)));
    }
}
