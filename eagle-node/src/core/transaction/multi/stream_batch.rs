//! A batch of the primary's stream, which a replica runs as one transaction.
//!
//! ```text
//!  #batch count requests ─┬─ many commands, no busy core ─▶ hold all cores ──────┬─▶ run, #mark, commit
//!                         ├─ very many ─▶ lock all shards, which run in parallel ┤
//!                         └─ otherwise: find the keys ─▶ hold cores or lock keys ┘
//! ```
//!
//! It runs like an `EXEC`, but nothing is queued: the encoded requests are one argument. Each gets
//! its own reply, and the last reply waits for the commit. `count` is their number if all are known
//! commands with keys, and otherwise 0. The last argument lists [parts](super::stream_parts).
//!
//! A batch that is refused has changed nothing. It gets one error, and its connection closes, so
//! that no later batch runs.
//!
//! The last request may be `#mark mark`, which records the position after the batch
//! ([`eagle_shard::persistence::replica_mark`]).

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{Args, ArgsBatch, Decoder, OwnedArgs, Protocol, Reply, number};
use eagle_shard::{
    command::{DEL, request_check},
    persistence::replica_mark::SET_REPLICA_MARK,
};

use super::{MultiState, direct, stream_parts::PartList};
use crate::{
    core::{
        BATCH_MAX, Core,
        call::NodeHandler,
        connection::{Session, StopReason, decoder_limits},
        dispatch::{
            context::DispatchFlow,
            paths::{ExecutionPath, choose_path, may_hold, waits_for_syncs},
        },
        hold::{self, direct::HoldOutcome},
        transaction::{
            key_analysis::KeyScope,
            plan::{TransactionKind, TransactionNeeds, TransactionPlan},
            script_cache::ScriptSource,
        },
    },
    engine::request::RequestMeta,
    origin::TurnTime,
    shared::{cluster::pool_positions::MARK_AFTER_ERROR, holds::CoreSet},
    table::{self, FoundCommand},
};

/// The name of the request.
pub(crate) const REQUEST_NAME: &[u8] = b"#batch";
/// With this many commands for each other core, a batch is likely to need all of them.
const COMMANDS_PER_CORE_MIN: u64 = 4;

/// Each shard reserves space for a whole batch whose keys are unknown, up to this size.
const UNPARSED_BYTES_MAX: usize = 2 << 20;

/// Turns encoded requests into one `#batch`.
pub(crate) fn wrap(requests: &mut Vec<u8>, count: usize, parts: &PartList) {
    let (digits, len) = (count.checked_ilog10().unwrap_or(0) + 1, requests.len());
    let header = format!("*4\r\n$6\r\n#batch\r\n${digits}\r\n{count}\r\n${len}\r\n");
    requests.splice(..0, header.into_bytes());
    requests.extend_from_slice(b"\r\n");
    Reply::new(requests, Protocol::Resp2).bulk(&parts.encode());
}

/// Starts a batch.
pub(crate) fn start(
    core: &mut Core,
    session: &mut Session,
    args: Args<'_>,
    now: TurnTime,
) -> DispatchFlow {
    if args.len() != 4 || session.transaction.is_some() {
        return refuse(session, b"ERR A batch is malformed");
    }
    if session.replies.has_pending() {
        session.stop_reason = StopReason::AwaitsReplies;
        return DispatchFlow::Wait;
    }
    if core.ongoing.pause.mode().is_some() && core.waits_for_pause(session, DEL) {
        return DispatchFlow::Wait;
    }
    if core.meets_search(session) && waits_for_search(core, session, &args[2], now) {
        return DispatchFlow::Wait;
    }
    let (count, requests) = (number::parse_u64(&args[1]).unwrap_or(0), &args[2]);
    let mut batch = MultiState::new(TransactionKind::StreamBatch, KeyScope::Declared);
    // It has a commit of its own, because the link has chosen its size.
    (batch.requests, batch.contents.needs) = (requests.to_vec(), TransactionNeeds::OWN_COMMIT);
    if requests.len() <= sizes::UNESTIMATED_BYTES_MAX.get()
        && should_hold_all_cores(core, session, count)
    {
        let plan = TransactionPlan::for_unparsed_batch(core);
        let path = choose_path(core, session, &plan);
        match hold::direct::begin(core, session, (&plan, path), now) {
            HoldOutcome::Direct => {
                (batch.contents.scope, batch.contents.write_command) = (KeyScope::All, Some(DEL));
                return direct::run_exec(core, session, batch, &plan, now);
            }
            HoldOutcome::Waits => return DispatchFlow::Wait,
            HoldOutcome::UsesLocks => {}
        }
    }
    batch.parts = PartList::decode(&args[3]);
    if should_lock_all_shards(core, session, count, requests.len()) {
        batch.contents.add_unparsed_writes(args);
    } else if let Err(line) = find_keys(core, session, &mut batch) {
        return refuse(session, &line);
    }
    let exec = table::row(table::spec_by_name("exec"));
    let plan = batch.plan(core, session);
    let path = choose_path(core, session, &plan);
    let flow = direct::start_exec(core, session, (exec, batch), (&plan, path), now);
    if flow == DispatchFlow::Wait {
        // The request is decoded again.
        session.transaction = None;
    }
    flow
}

/// Whether a batch of these requests has to wait for a search whose data it changes.
#[cold]
fn waits_for_search(
    core: &mut Core,
    session: &mut Session,
    requests: &[u8],
    now: TurnTime,
) -> bool {
    let mut batch = MultiState::new(TransactionKind::StreamBatch, KeyScope::Declared);
    batch.requests = requests.to_vec();
    find_keys(core, session, &mut batch).is_ok()
        && core.waits_at_gate(session, core.searched_data_of(&batch.contents), now)
}

/// Holding all cores saves finding the keys. But it stops all readers, also while it waits for the
/// disk.
fn should_hold_all_cores(core: &mut Core, session: &Session, count: u64) -> bool {
    count > COMMANDS_PER_CORE_MIN * u64::from(core.cores - 1)
        && !core.engine.shard.has_cold_data()
        && ExecutionPath::HoldForStream.is_possible(core, session)
        && may_hold(core, CoreSet::first(core.cores), KeyScope::Declared)
}

/// With whole shards locked, this core need not decode the requests, and no key needs a lock of its
/// own. Readers must not wait for a sync or for the disk, though.
fn should_lock_all_shards(core: &Core, session: &Session, count: u64, bytes: usize) -> bool {
    (sizes::UNESTIMATED_BYTES_MAX.get() + 1..=UNPARSED_BYTES_MAX).contains(&bytes)
        && count > COMMANDS_PER_CORE_MIN * u64::from(core.cores)
        && !waits_for_syncs(core, session)
        && !core.engine.shard.has_cold_data()
        && !core.shared.pool_positions.is_any_short_of_space()
        && !core.engine.shard.is_pool_low()
}

/// Records the keys and the writes of the requests. The error is that of an unknown command.
fn find_keys(core: &mut Core, session: &Session, batch: &mut MultiState) -> Result<(), Vec<u8>> {
    let (mut bytes, limits) =
        (std::mem::take(&mut batch.requests), decoder_limits(&core.config, session));
    let (mut decoded, mut from) = (ArgsBatch::default(), 0);
    while from < bytes.len() {
        decoded.clear();
        match Decoder::new().decode(&mut bytes, from, &limits, BATCH_MAX, &mut decoded).consumed {
            0 => return Err(b"ERR A batch is malformed".to_vec()),
            consumed => from += consumed,
        }
        for args in (0..decoded.len()).map(|index| decoded.args(index, &bytes)) {
            match core.resolve_request(session, args).lookup {
                FoundCommand::Command(row) if row.spec.accepts_argc(args.len()) => {
                    if let Some(NodeHandler::Script { source: ScriptSource::Text, .. }) =
                        core.handler_of(row)
                    {
                        core.cache_script_on_all_cores(&args[1]);
                    }
                    batch.contents.add(row.spec, args, false);
                }
                _ if args.len() == 2 && args[0] == *SET_REPLICA_MARK.name.as_bytes() => {
                    batch.contents.add(
                        &SET_REPLICA_MARK,
                        mark_request(core, &args[1]).as_args(),
                        false,
                    );
                }
                _ => return Err(request_check::unknown_command(args)),
            }
        }
    }
    batch.requests = bytes;
    batch.contents.cover_links(&core.engine.shard);
    Ok(())
}

fn refuse(session: &mut Session, line: &[u8]) -> DispatchFlow {
    session.close_after_error();
    session.reply_error(line)
}

/// The request `#mark key mark`. The key belongs to this core, so each batch of the connection
/// writes to this shard, whose log keeps them in order.
fn mark_request(core: &Core, mark: &[u8]) -> OwnedArgs {
    // A hash tag overrides the colocation patterns.
    let mut keys = (0..=u16::MAX).map(u16::to_be_bytes).map(|tag| [b'{', tag[0], tag[1], b'}']);
    let key = keys.find(|key| core.owns_key(key)).expect("each core has a slot");
    [SET_REPLICA_MARK.name.as_bytes(), &key[..], mark].into_iter().collect()
}

/// Runs `#mark`. A batch commits even if one of its commands fails, and the process may die before
/// the link has read that error. So the mark waits for all replies, and records whether any was an
/// error.
pub(crate) fn write_mark(
    core: &mut Core,
    session: &mut Session,
    args: Args<'_>,
    now: TurnTime,
) -> DispatchFlow {
    if args.len() != 2 || !session.is_executing_exec_queue() {
        return refuse(session, b"ERR A mark belongs in a batch");
    }
    if session.replies.has_pending() {
        session.stop_reason = StopReason::AwaitsReplies;
        return DispatchFlow::Wait;
    }
    let mut mark = args[1].to_vec();
    // The link has checked the replies of all batches but this one and the one before it.
    if session.replies.rotate_errors() {
        mark.last_mut().into_iter().for_each(|last| *last |= MARK_AFTER_ERROR);
    }
    let meta = RequestMeta {
        source: session.options.source,
        scope: session.scope(),
        durability: core.engine.durability_level(session.options.durability),
        ..RequestMeta::plain(&SET_REPLICA_MARK, session.db, session.protocol)
    };
    let request = mark_request(core, &mark);
    let mut context = meta.with_args(request.as_args(), now);
    core.run_data_command(session, &mut context, core.id)
}
