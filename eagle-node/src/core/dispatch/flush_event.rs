//! Adds each `FLUSHALL` and `FLUSHDB` to the recent events of the status page, with its client.
//!
//! That happens when the command has passed its checks and starts, because only then is its session
//! at hand on every path.

use eagle_resp::Args;
use eagle_shard::{
    command::args::is_keyword,
    spec::{CommandSpec, DatabaseAccess},
};

use crate::{
    core::connection::Session,
    origin::{TurnTime, remote_address},
    shared::{SharedState, status::events::EventKind},
};

/// A client chooses its name, so that is truncated.
const NAME_BYTES_MAX: usize = 64;

/// Whether a flush is the node's own, with which it discards its data for that of a primary.
#[cold]
pub(super) fn precedes_sync(shared: &SharedState, session: &Session) -> bool {
    session.is_internal() && !shared.primary_link.has_data()
}

/// Records a started command that writes to all shards, if it is a flush.
#[cold]
pub(super) fn record(
    shared: &SharedState,
    session: &Session,
    spec: &CommandSpec,
    args: Args<'_>,
    now: TurnTime,
) {
    if session.replies.uncounted_error().is_some() {
        return;
    }
    let command = match spec.databases {
        DatabaseAccess::All => "FLUSHALL".to_owned(),
        DatabaseAccess::Own => format!("FLUSHDB of database {}", session.db.0),
        DatabaseAccess::Named(_) | DatabaseAccess::Option(_) => return,
    };
    // The shards would report a syntax error.
    let is_option = |arg| is_keyword(arg, "ASYNC") || is_keyword(arg, "SYNC");
    if args.len() > 2 || !args.get(1).is_none_or(is_option) {
        return;
    }
    let text = if session.is_internal() {
        format!("{command} by replication")
    } else {
        let name = &session.identity.name;
        let name = name[..name.len().min(NAME_BYTES_MAX)].escape_ascii();
        let script = if session.script.is_some() { "a script of " } else { "" };
        let (id, address) = (session.id, remote_address(&session.peer));
        format!("{command} by {script}client id={id} addr={address} name={name}")
    };
    shared.status.events.record(EventKind::Flush, now.unix.0, &text);
}
