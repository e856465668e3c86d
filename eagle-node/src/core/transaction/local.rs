//! A local transaction: a script or a shipped `EXEC` whose keys are on the shard of its session's
//! core (`home`), and are not locked. Nothing else runs between its commands, so it needs neither
//! locks nor two-phase commit, unless it has to wait.

use eagle_shard::memory::{
    admission::{Admission, WriteRefusal},
    write_size::WriteSize,
};

use crate::{
    core::{Core, connection::Session, hold},
    origin::TurnTime,
};

/// Runs a transaction that may write this much, or nothing. If `work` leaves it unfinished, it must
/// have taken its locks. Returns false if it must wait for memory or space, and has not begun.
#[inline]
pub(super) fn run(
    home: &mut Core,
    session: &mut Session,
    (write_size, now): (Option<WriteSize>, TurnTime),
    work: impl FnOnce(&mut Core, &mut Session, Option<WriteRefusal>),
) -> bool {
    let (conn, source) = (session.conn, session.options.source);
    if write_size.is_some() {
        // A release may commit this core's log, which is impossible within the group.
        hold::release(home, now);
    }
    let outcome = write_size.map(|size| home.engine.begin((home.id, conn), size, source, now));
    if outcome == Some(Admission::Waits) {
        return false;
    }
    let opened_group = outcome.is_some() && home.engine.begin_atomic_group();
    work(home, session, outcome.and_then(Admission::refusal));
    let is_finished = !session.is_in_transaction();
    if opened_group {
        home.engine.end_atomic_group(conn, is_finished);
    }
    if is_finished {
        home.engine.propagate_transaction_end(conn);
        home.engine.publication_gates.end_transaction(conn);
        if outcome.is_some() {
            home.engine.finish((home.id, conn), &[], false);
        }
    }
    if opened_group {
        home.remove_hidden_keys();
        home.serve_ready_keys(now);
    }
    true
}
