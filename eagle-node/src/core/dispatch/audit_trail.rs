//! Records commands in the audit trail ([`crate::audit`]), as their rows say.
//!
//! Every request of a client, a transaction or a script passes through dispatch, and starts there
//! once. Its result is whatever reaches its reply queue, at once or in a slot that is filled later.

use eagle_resp::Args;
use eagle_shard::{
    command::args::is_keyword,
    spec::{AuditRule, CommandSpec},
};

use super::flush_event;
use crate::{
    acl::log::DenialContext,
    audit::{self, AuditActor, AuditOutcome, PendingAudit, REDACTED, quote},
    config::table::{self as directives, ConfigField},
    core::{
        cluster::slot_migration::is_flush, connection::Session,
        metrics::slowlog::is_secret_directive,
    },
    origin::TurnTime,
    script::library::parse_library_name,
    shared::SharedState,
    table::CommandRow,
};

/// Further arguments are only counted, so that a line is not truncated.
const ACTION_BYTES_MAX: usize = 4096;

/// Records an audited command that has just been started.
#[cold]
pub(super) fn record_started(
    shared: &SharedState,
    session: &mut Session,
    row: &'static CommandRow,
    args: Args<'_>,
    now: TurnTime,
) {
    // An append-only file repeats old commands, and a full sync loads what the primary has.
    let is_loading = session.is_internal() && shared.loading.is_loading();
    if row.spec.writes() && (is_loading || flush_event::precedes_sync(shared, session)) {
        return;
    }
    if is_flush(row.spec) {
        flush_event::record(shared, session, row.spec, args, now);
    }
    let is_valid = session.replies.uncounted_error().is_none();
    let Some(action) = describe(row.spec, args, is_valid) else { return };
    let actor = actor(session);
    match session.replies.unaudited_slot(row) {
        Some(_) if row.spec.audit == AuditRule::Shutdown => {
            audit::record(&actor, &action, AuditOutcome::Started);
        }
        Some(request) => {
            let redacted = describe(row.spec, args, false).unwrap_or_default();
            session.replies.audit_slot(request, PendingAudit::new(actor, [action, redacted]));
        }
        None => {
            let outcome = AuditOutcome::from_error(session.replies.uncounted_error());
            audit::record(&actor, &action, outcome);
        }
    }
}

/// Records a command that will have no result, if it is an audited one.
#[cold]
pub(crate) fn record(
    session: &Session,
    spec: &CommandSpec,
    args: Args<'_>,
    outcome: AuditOutcome<'_>,
) {
    if let Some(action) = describe(spec, args, false) {
        audit::record(&actor(session), &action, outcome);
    }
}

fn actor(session: &Session) -> AuditActor {
    let actor = AuditActor::of_peer(&session.peer).with_client(session.id, session.db.0);
    if session.is_internal() {
        return actor.via("node");
    }
    if !session.is_authenticated() {
        return actor;
    }
    let actor = actor.with_user(session.user.name());
    match session.acl_context() {
        DenialContext::Script => actor.via("script"),
        DenialContext::Transaction => actor.via("multi"),
        DenialContext::TopLevel => actor,
    }
}

/// A request as the audit trail shows it, or `None` if it is not recorded. Unless the request
/// `is_valid`, a password may be where none belongs.
fn describe(spec: &CommandSpec, args: Args<'_>, is_valid: bool) -> Option<String> {
    if !spec.is_audited() {
        return None;
    }
    // The table's name: the one that `rename-command` gives may be a secret.
    let mut action = spec.name.replace('|', " ").to_ascii_uppercase();
    let args: Vec<&[u8]> = args.iter().skip(spec.name.split('|').count()).collect();
    let count = match spec.audit {
        AuditRule::IfAdmin | AuditRule::Never => 0,
        AuditRule::FirstArgs(count) => count.min(args.len()),
        AuditRule::ForKeywords(keywords) => {
            let first = args.first()?;
            keywords.iter().any(|keyword| is_keyword(first, keyword)).then_some(args.len())?
        }
        AuditRule::Library => 1,
        AuditRule::Settings | AuditRule::UserRules | AuditRule::UserNames | AuditRule::Shutdown => {
            args.len()
        }
    };
    for at in 0..count {
        if action.len() > ACTION_BYTES_MAX {
            return Some(format!("{action} ({} more arguments)", count - at));
        }
        action.push(' ');
        // The names and patterns of a valid ACL command are no URLs, even if they look like one.
        let is_shown = spec.audit == AuditRule::Library
            || is_valid && matches!(spec.audit, AuditRule::UserRules | AuditRule::UserNames)
            || args.get(at).is_some_and(|arg| !may_have_credentials(arg));
        let text = is_shown.then(|| describe_arg(spec.audit, &args, at, is_valid)).flatten();
        action += text.as_deref().unwrap_or(REDACTED);
    }
    Some(action)
}

/// An argument as the audit trail shows it, or `None` if it may be a secret.
fn describe_arg(rule: AuditRule, args: &[&[u8]], at: usize, is_valid: bool) -> Option<String> {
    let arg = args.get(at)?;
    match rule {
        AuditRule::Settings => {
            let directive = directives::find(&args[at - at % 2].to_ascii_lowercase())?;
            if at.is_multiple_of(2) {
                return Some(directive.name.to_owned());
            }
            let is_secret = is_secret_directive(directive.name.as_bytes())
                || matches!(directive.field, ConfigField::Requirepass | ConfigField::Redacted(_));
            (is_valid && !is_secret).then(|| quote(arg))
        }
        AuditRule::UserNames if arg.starts_with(b">") => None,
        AuditRule::UserRules => match arg.first() {
            Some(kind @ (b'>' | b'<' | b'#' | b'!')) if at > 0 || !is_valid || *kind == b'>' => {
                Some(format!("{}{REDACTED}", char::from(*kind)))
            }
            // By a mistake in quoting, the name may include the rules.
            _ => (is_valid || at == 0 && !arg.iter().any(u8::is_ascii_whitespace))
                .then(|| quote(arg)),
        },
        AuditRule::Library => Some(quote(parse_library_name(args.last()?).ok()?.as_bytes())),
        _ => Some(quote(arg)),
    }
}

/// Whether text is a URL, or has the form `user:password@host`.
fn may_have_credentials(text: &[u8]) -> bool {
    let Some(colon) = memchr::memchr(b':', text) else { return false };
    let first_word = text[colon..].split(u8::is_ascii_whitespace).next().unwrap_or_default();
    first_word.contains(&b'@') || memchr::memmem::find(text, b"://").is_some()
}
