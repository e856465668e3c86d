//! Server-wide commands: INFO, LOLWUT, SHUTDOWN and TIME.

use std::sync::atomic::Ordering;

use eagle_shard::{command::args::is_keyword, error::Error};

use super::{info, lolwut};
use crate::core::{
    Core,
    call::{NodeCall, NodeHandler, StartOutcome},
    event::ShutdownMode,
    rpc::report::{CoreReport, ReportPayload},
    transaction::snapshot::AfterSnapshot,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("info", info::HANDLER),
    ("lolwut", lolwut::HANDLER),
    (
        "shutdown",
        NodeHandler::AllCores {
            begin: shutdown,
            per_core: |core, _| CoreReport { core: core.id(), payload: ReportPayload::Done },
            merge: |_, _, _, _| {},
        },
    ),
    ("time", NodeHandler::Local(time)),
];

/// `TIME` reads the clock itself. Scripts use its reply as a unique ID, and all scripts of a turn
/// would share the time of that turn.
fn time(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let unix_us = core.shared().wall_clock.map_or(call.now.unix_us(), |read| read());
    let unix_us = call.session.time_reply(unix_us);
    call.reply.array(2);
    call.reply.bulk_integer((unix_us / 1_000_000) as i64);
    call.reply.bulk_integer((unix_us % 1_000_000) as i64);
    Ok(())
}

/// Shuts the node down after serving the requests that have arrived. There is no reply: the client
/// sees the connection close.
///
/// As in Redis, a snapshot is taken first with SAVE, or if save points are configured and NOSAVE is
/// not given. The node then waits for its replicas, unless `NOW` is given. With `FORCE` it
/// exits even if the snapshot fails.
fn shutdown(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (mut save, mut no_save, mut force, mut abort) = (false, false, false, false);
    let mut mode = ShutdownMode::Orderly;
    for option in call.args.iter().skip(1) {
        match option {
            option if is_keyword(option, "SAVE") => save = true,
            option if is_keyword(option, "NOSAVE") => no_save = true,
            option if is_keyword(option, "NOW") => mode = ShutdownMode::Immediate,
            option if is_keyword(option, "FORCE") => force = true,
            option if is_keyword(option, "ABORT") => abort = true,
            _ => return Err(Error::Syntax),
        }
    }
    if save && no_save || abort && (save || no_save || force || mode == ShutdownMode::Immediate) {
        return Err(Error::Syntax);
    }
    if abort {
        if !core.is_shutdown_awaiting_replicas() {
            return Err(Error::Message("ERR No shutdown in progress."));
        }
        core.begin_shutdown(ShutdownMode::Abort);
        call.reply.ok();
        return Ok(StartOutcome::Replied);
    }
    if !no_save && core.has_busy_scripts() {
        return Err(Error::Message(core.busy_script_message()));
    }
    let (integrity, needs_rescue) =
        (&core.shared().integrity, core.shared().needs_rescue_snapshot());
    integrity.is_stop_forced.store(force, Ordering::Release);
    // The main thread looks for a deletion that has not been noticed yet.
    integrity.may_stop_unsaved.store(no_save || force && needs_rescue, Ordering::Release);
    let saves_by_default = !core.config().save.is_empty() || needs_rescue;
    // As in Redis, partly loaded data is never saved: it would replace the file that is loading.
    let wants_snapshot =
        (save || !no_save && saves_by_default) && !core.shared().loading.is_loading();
    // It joins a stop that has saved already, and then ends with it if that is aborted.
    let wants_snapshot =
        wants_snapshot && (needs_rescue || !core.shared().snapshots.has_saved_final());
    // After a disk error, only a rescue can succeed.
    let would_fail = !needs_rescue && !integrity.can_save();
    if wants_snapshot && would_fail && !force {
        tracing::warn!("A pool is full or has failed. The server cannot save, and keeps running.");
        return Err(Error::Message("ERR Errors trying to SHUTDOWN. Check logs."));
    }
    if wants_snapshot && !would_fail {
        // All shards take a snapshot, and then the node shuts down.
        return Ok(StartOutcome::Snapshot(AfterSnapshot::ShutDown { mode, is_forced: force }));
    }
    // All acknowledged writes are in the log files, which are always synced on shutdown.
    // The client gets an error if the shutdown is aborted.
    core.record_shutdown_requester(call.session, mode);
    core.begin_shutdown(mode);
    Ok(StartOutcome::Replied)
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn time_returns_the_timestamp_of_the_turn() {
        // Returns the turn's timestamp, in seconds and microseconds.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        assert_eq!(fixture.call(client, "TIME"), "*2\r\n$10\r\n1700000000\r\n$6\r\n123456\r\n");
    }

    #[test]
    fn shutdown_ends_the_node_unless_its_options_are_wrong() {
        // Errors are recorded from redis-server 7.0.15.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(1);
        for (request, reply) in [
            ("SHUTDOWN foo", "-ERR syntax error\r\n"),
            ("SHUTDOWN NOSAVE SAVE", "-ERR syntax error\r\n"),
            ("SHUTDOWN ABORT NOW", "-ERR syntax error\r\n"),
            ("SHUTDOWN ABORT", "-ERR No shutdown in progress.\r\n"),
        ] {
            assert_eq!(fixture.call(client, request), reply, "{request}");
        }
        assert!(!fixture.shut_down);
        assert_eq!(fixture.call(client, "SHUTDOWN NOSAVE NOW"), "");
        assert!(fixture.shut_down && fixture.is_closed(client));
    }

    #[test]
    fn shutdown_saves_nothing_while_loading() {
        // No thread writes snapshots here, so the node only stops if it takes none.
        for request in ["SHUTDOWN", "SHUTDOWN SAVE"] {
            let config = Config { save: "900 1".to_owned(), ..Config::default() };
            let mut fixture = TestNode::new(2, config);
            let client = fixture.connect(1);
            fixture.cores[0].shared().loading.begin_import(1, 1);
            assert_eq!(fixture.call(client, request), "");
            assert!(fixture.shut_down, "{request}");
        }
    }
}
