//! Sync rounds: how a core learns that no power loss can undo the transactions that it has seen.
//!
//! ```text
//!  note what each shard must sync ─▶ ask those that lag ─▶ they report ─▶ release the replies
//! ```
//!
//! Most transactions over several shards commit once all parts are written. They are *unstable*
//! until all parts are synced: recovery would roll such a transaction back, with everything after
//! it in the logs of its shards. So a reply that promises a sync waits for the unstable
//! transactions before it, and for those that these follow on other shards.
//!
//! The same goes for any write, and those that other shards had made visible before it
//! (`engine::durability::batch_order`).
//!
//! Each shard publishes the end of its part before any shard commits
//! ([`crate::shared::sync_positions`]). So the positions that a core reads at the start of a round
//! include all those transactions. The same goes for what its direct transactions have read or
//! written on other shards. Keys are not locked meanwhile, and all waiting replies share the syncs.
//!
//! Cores run their rounds independently, one at a time each. A round that no reply waits for asks
//! for nothing, and ends with the syncs of the next epoch (`engine::epoch`).

use eagle_pmem::LogPosition;

use crate::{config::SyncMode, engine::ShardEngine, origin::CoreId};

/// A core's round in progress, and its part in the rounds of other cores.
#[derive(Debug, Default)]
pub(crate) struct SyncRounds {
    /// The shards that the round in progress waits for, and their positions.
    awaited: Vec<(CoreId, LogPosition)>,
    /// Whether they were asked to sync.
    has_asked: bool,
    /// The last round that the reply to a direct transaction waits for.
    pub(crate) wanted: u64,
    /// An epoch has begun since the last round did.
    pub(crate) is_due: bool,
    /// The cores that wait for this shard's log, and their positions.
    requests: Vec<(CoreId, LogPosition)>,
    /// The position that this core last published as synced.
    published: LogPosition,
    /// What the core must send: a request to sync up to a position, or else a report.
    pub(crate) messages: Vec<(CoreId, Option<LogPosition>)>,
}

/// The round that covers all positions that have been published so far. A reply will wait for it.
pub(crate) fn require_round(engine: &mut ShardEngine) -> u64 {
    engine.rounds.wanted = engine.gate.next_sync_round();
    engine.rounds.wanted
}

/// Syncs a shard's log up to `position`, and makes later rounds wait for that.
pub(crate) fn require_sync(engine: &mut ShardEngine, position: LogPosition) {
    engine.shared.sync_positions.require(engine.id, position);
    engine.storage.request_sync(position);
}

/// Handles the request of another core's round.
pub(crate) fn on_request(engine: &mut ShardEngine, from: CoreId, position: LogPosition) {
    engine.storage.request_sync(position);
    engine.rounds.requests.push((from, position));
}

/// Whether a reply has begun to wait after [`end_turn`].
#[inline]
pub(crate) fn has_work(engine: &ShardEngine) -> bool {
    let ShardEngine { gate, rounds, .. } = engine;
    engine.awaits_stable_transactions()
        && !(gate.has_failed() || gate.is_in_sync_round() && rounds.has_asked)
}

/// Reports this shard's syncs, and advances the core's own rounds. The turn's commit follows, and
/// starts any sync that they need. Returns whether replies wait for what will never be durable.
#[inline]
pub(crate) fn end_turn(engine: &mut ShardEngine) -> bool {
    let had_failed = engine.gate.has_failed();
    if engine.cores > 1 && !engine.shard.config().is_memory_only {
        // A round that begins now then covers the writes of this turn.
        engine.end_batch();
        report_syncs(engine);
        if !engine.gate.has_failed() {
            advance(engine);
        }
    }
    engine.gate.has_failed() && !had_failed || engine.transactions.aborted.is_some()
}

fn report_syncs(engine: &mut ShardEngine) {
    let (gate, rounds) = (&engine.gate, &mut engine.rounds);
    let (synced, positions) = (gate.synced_to(), &engine.shared.sync_positions);
    if std::mem::replace(&mut rounds.published, synced) != synced {
        positions.set_synced(engine.id, synced);
    }
    if gate.has_failed() {
        positions.set_failed(engine.id);
    }
    rounds.requests.retain(|(from, position)| {
        let is_answered = *position <= synced || gate.has_failed();
        if is_answered {
            rounds.messages.push((*from, None));
        }
        !is_answered
    });
}

fn advance(engine: &mut ShardEngine) {
    loop {
        let has_direct_replies = engine.rounds.wanted > engine.gate.watermarks().sync_round;
        let is_awaited =
            has_direct_replies || engine.awaits_stable_transactions() || follows_failure(engine);
        let (gate, rounds) = (&mut engine.gate, &mut engine.rounds);
        let positions = &engine.shared.sync_positions;
        if !gate.is_in_sync_round() {
            if !(std::mem::take(&mut rounds.is_due) || is_awaited) {
                return;
            }
            gate.begin_sync_round();
            rounds.awaited.extend(positions.unsynced());
            rounds.has_asked = false;
        }
        while rounds.awaited.pop_if(|(id, to)| positions.is_synced(*id, *to)).is_some() {}
        if !rounds.awaited.is_empty() {
            if is_awaited {
                ask_shards(engine, has_direct_replies);
            }
            return;
        }
        gate.end_sync_round();
    }
}

/// Whether its next batch would depend on one that a failed shard may have lost. The next start
/// would then drop it, so it must not be acknowledged.
#[inline]
fn follows_failure(engine: &ShardEngine) -> bool {
    let positions = &engine.shared.sync_positions;
    positions.has_any_failed()
        && engine.shard.batches_in_epoch().is_some()
        && positions.unsynced().any(|(id, _)| positions.has_failed(id))
}

/// Asks the awaited shards to sync, once in a round.
fn ask_shards(engine: &mut ShardEngine, has_direct_replies: bool) {
    let is_overdue = engine.is_sync_lag_excessive() || follows_failure(engine);
    let (rounds, positions) = (&mut engine.rounds, &engine.shared.sync_positions);
    // A shard publishes its last sync before its failure.
    let is_lost =
        |(id, to): &(CoreId, _)| positions.has_failed(*id) && !positions.is_synced(*id, *to);
    if positions.has_any_failed()
        && (has_direct_replies
            || engine.sync_mode == SyncMode::Always
            || engine.transactions.awaits_sync()
            || is_overdue)
        && rounds.awaited.iter().any(is_lost)
    {
        // The next start may roll back any later write on this shard too.
        engine.stop_committing();
        return report_syncs(engine);
    }
    if std::mem::replace(&mut rounds.has_asked, true) {
        return;
    }
    for &(id, position) in &rounds.awaited {
        if id == engine.id {
            engine.storage.request_sync(position);
        } else if !positions.is_synced(id, position) {
            rounds.messages.push((id, Some(position)));
        }
    }
}
