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
//! Each shard publishes the end of its part before any shard commits
//! ([`crate::shared::sync_positions`]). So the positions that a core reads at the start of a round
//! include all those transactions. The same goes for what its direct transactions have read or
//! written on other shards. Keys are not locked meanwhile, and all waiting replies share the syncs.
//!
//! Cores run their rounds independently, one at a time each. A round that no reply waits for asks
//! for nothing, and ends with the syncs of the next epoch (`core::transaction::epoch`).

use eagle_pmem::LogPosition;

use super::DurabilityState;
use crate::{config::SyncMode, core::Core, origin::CoreId};

/// A core's round in progress, and its part in the rounds of other cores.
#[derive(Debug, Default)]
pub(crate) struct SyncRounds {
    /// The shards that the round in progress waits for, and their positions.
    awaited: Vec<(CoreId, LogPosition)>,
    /// Whether they were asked to sync.
    has_asked: bool,
    /// The last round that the reply to a direct transaction waits for.
    wanted: u64,
    /// An epoch has begun since the last round did.
    pub(crate) is_due: bool,
    /// The cores that wait for this shard's log, and their positions.
    requests: Vec<(CoreId, LogPosition)>,
    /// The position that this core last published as synced.
    published: LogPosition,
}

/// The round that covers all positions that have been published so far. A reply will wait for it.
pub(crate) fn require_round(core: &mut Core) -> u64 {
    core.durability.rounds.wanted = core.durability.gate.next_sync_round();
    core.durability.rounds.wanted
}

/// Syncs a shard's log up to `position`, and makes later rounds wait for that.
pub(crate) fn require_sync(core: &mut Core, position: LogPosition) {
    core.shared.sync_positions.require(core.id, position);
    core.durability.storage.request_sync(position);
}

/// Handles the request of another core's round.
pub(crate) fn on_request(core: &mut Core, from: CoreId, position: LogPosition) {
    core.durability.storage.request_sync(position);
    core.durability.rounds.requests.push((from, position));
}

/// Whether a reply has begun to wait after [`end_turn`].
#[inline]
pub(crate) fn has_work(core: &Core) -> bool {
    let DurabilityState { gate, rounds, .. } = &core.durability;
    core.durability.awaits_stable_transactions()
        && !(gate.has_failed() || gate.is_in_sync_round() && rounds.has_asked)
}

/// Reports this shard's syncs, and advances the core's own rounds. The turn's commit follows, and
/// starts any sync that they need.
#[inline]
pub(crate) fn end_turn(core: &mut Core) {
    if core.cores > 1 && !core.shard.config().is_memory_only {
        report_syncs(core);
        if !core.durability.gate.has_failed() {
            advance(core);
        }
    }
}

fn report_syncs(core: &mut Core) {
    let (gate, rounds) = (&core.durability.gate, &mut core.durability.rounds);
    let (synced, positions) = (gate.synced_to(), &core.shared.sync_positions);
    if std::mem::replace(&mut rounds.published, synced) != synced {
        positions.set_synced(core.id, synced);
    }
    if gate.has_failed() {
        positions.set_failed(core.id);
    }
    rounds.requests.retain(|(from, position)| {
        let is_answered = *position <= synced || gate.has_failed();
        if is_answered {
            core.peers.links[from.index()].outbox.report_sync();
        }
        !is_answered
    });
}

fn advance(core: &mut Core) {
    loop {
        let durability = &mut core.durability;
        let has_direct_replies = durability.rounds.wanted > durability.gate.watermarks().sync_round;
        let is_awaited = has_direct_replies || durability.awaits_stable_transactions();
        let (gate, rounds) = (&mut durability.gate, &mut durability.rounds);
        let positions = &core.shared.sync_positions;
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
                ask_shards(core, has_direct_replies);
            }
            return;
        }
        gate.end_sync_round();
    }
}

/// Asks the awaited shards to sync, once in a round.
fn ask_shards(core: &mut Core, has_direct_replies: bool) {
    let (durability, positions) = (&mut core.durability, &core.shared.sync_positions);
    let rounds = &mut durability.rounds;
    // A shard publishes its last sync before its failure.
    let is_lost =
        |(id, to): &(CoreId, _)| positions.has_failed(*id) && !positions.is_synced(*id, *to);
    if (has_direct_replies || durability.sync_mode == SyncMode::Always)
        && positions.has_any_failed()
        && rounds.awaited.iter().any(is_lost)
    {
        // The next start may roll back any later write on this shard too.
        core.on_commit_failed();
        return report_syncs(core);
    }
    if std::mem::replace(&mut rounds.has_asked, true) {
        return;
    }
    for &(id, position) in &rounds.awaited {
        if id == core.id {
            durability.storage.request_sync(position);
        } else if !positions.is_synced(id, position) {
            core.peers.links[id.index()].outbox.request_sync(position);
        }
    }
}
