//! Persistence commands: SAVE, BGSAVE, LASTSAVE and BGREWRITEAOF.
//!
//! `SAVE` blocks only the client that sent it.
//!
//! The pools (the shards' log files) play the role of Redis' append-only file. BGREWRITEAOF
//! compacts them now and writes a checkpoint (a copy of the index), so that the next startup has
//! little to replay. If the append-only files of a Redis are in the directory, it also takes a
//! snapshot, which replaces them.

use eagle_shard::{command::args::is_keyword, error::Error};

use crate::core::{
    Core,
    call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome},
    rpc::report::{CoreReport, ReportPayload},
    transaction::snapshot::AfterSnapshot,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    (
        "bgrewriteaof",
        NodeHandler::AllCores {
            begin: |_, _| Ok(StartOutcome::FanOut),
            per_core: rewrite_each,
            merge: rewrite_merge,
        },
    ),
    (
        "bgsave",
        NodeHandler::AllCores {
            begin: bgsave,
            per_core: |core, _| report_done(core),
            merge: |_, _, _, _| {},
        },
    ),
    ("lastsave", NodeHandler::Local(lastsave)),
    (
        "save",
        NodeHandler::AllCores {
            begin: save,
            per_core: |core, _| report_done(core),
            merge: |_, _, _, _| {},
        },
    ),
];

fn bgsave(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    match (call.args.len(), call.args.get(1)) {
        (1, _) => {}
        (2, Some(arg)) if is_keyword(arg, "SCHEDULE") => {}
        _ => return Err(Error::Syntax),
    }
    let snapshots = &core.shared().snapshots;
    if snapshots.in_progress().is_none() && call.session.is_in_transaction() {
        // A snapshot locks all keys, which must wait until this transaction releases its own.
        snapshots.schedule();
        call.reply.simple("Background saving scheduled");
        return Ok(StartOutcome::Replied);
    }
    // The client waits only until the snapshot has started. The snapshot code writes the reply, so
    // `per_core` and `merge` have nothing to do.
    Ok(StartOutcome::Snapshot(AfterSnapshot::NoAction))
}

fn save(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::Snapshot(AfterSnapshot::Reply))
}

fn lastsave(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let shared = core.shared();
    call.reply
        .integer((shared.snapshots.saved_ms().unwrap_or(shared.started_unix_ms) / 1000) as i64);
    Ok(())
}

fn report_done(core: &mut Core) -> CoreReport {
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn rewrite_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.request_log_rewrite();
    report_done(core)
}

fn rewrite_merge(
    core: &mut Core,
    _: &MergeCall<'_>,
    _: Vec<CoreReport>,
    reply: &mut eagle_resp::Reply<'_>,
) {
    core.shared().snapshots.request_aof_rewrite();
    reply.simple("Background append only file rewriting started");
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn one_snapshot_is_taken_at_a_time() {
        // Replies match redis-server 7.0.15. Inside a transaction, the snapshot is deferred.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        let last = fixture.call(client, "LASTSAVE");
        assert!(last.starts_with(":17000000"), "{last}");
        for (request, reply) in [
            ("BGSAVE NOW", "-ERR syntax error\r\n"),
            ("MULTI", "+OK\r\n"),
            ("BGSAVE", "+QUEUED\r\n"),
            ("SET key value", "+QUEUED\r\n"),
            ("EXEC", "*2\r\n+Background saving scheduled\r\n+OK\r\n"),
            ("BGSAVE", "+Background saving started\r\n"),
            ("BGSAVE", "-ERR Background save already in progress\r\n"),
            ("SAVE", "-ERR Background save already in progress\r\n"),
            ("SET key other", "+OK\r\n"),
        ] {
            assert_eq!(fixture.call(client, request), reply, "{request}");
        }
    }
}
