//! Server-wide commands: INFO, LOLWUT, SHUTDOWN and TIME.

use std::sync::atomic::Ordering;

use eagle_shard::{command::args::is_keyword, error::Error};

use super::{info, lolwut};
use crate::core::{
    Core,
    call::{NodeCall, NodeHandler, StartOutcome},
    event::{ShutdownOptions, ShutdownReply},
    rpc::report::{CoreReport, ReportPayload},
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
    let mut is_immediate = false;
    for option in call.args.iter().skip(1) {
        match option {
            option if is_keyword(option, "SAVE") => save = true,
            option if is_keyword(option, "NOSAVE") => no_save = true,
            option if is_keyword(option, "NOW") => is_immediate = true,
            option if is_keyword(option, "FORCE") => force = true,
            option if is_keyword(option, "ABORT") => abort = true,
            _ => return Err(Error::Syntax),
        }
    }
    if save && no_save || abort && (save || no_save || force || is_immediate) {
        return Err(Error::Syntax);
    }
    if abort {
        if !core.shared().is_stopping.load(Ordering::Acquire) {
            return Err(Error::Message(ShutdownReply::NOT_IN_PROGRESS));
        }
        return Ok(StartOutcome::Shutdown(None));
    }
    if !no_save && core.has_busy_scripts() {
        return Err(Error::Message(core.busy_script_message()));
    }
    let save = (save || no_save).then_some(save);
    let options = ShutdownOptions { save, is_immediate, is_forced: force, is_signal: false };
    Ok(StartOutcome::Shutdown(Some(options)))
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
        assert!(fixture.shut_down);
    }
}
