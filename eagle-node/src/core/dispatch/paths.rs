//! The choice of a path. A path only carries a command's steps to the shards, so all give the same
//! result. Messages and key locks can do everything, and are the fallback.
//!
//! [`ExecutionPath::obstacle`] is the table of what each other path cannot do. Among the possible
//! ones, [`choose_path`] decides for a transaction, with [`crate::scheduling`].

use self::ExecutionPath::{Hold, HoldForStream, Lend, Move, Ship, StreamValue};
use crate::{
    core::{
        Core,
        connection::Session,
        hold::{batch, direct},
        tiering,
        transaction::{
            inspection,
            key_analysis::KeyScope,
            plan::{TransactionKind, TransactionNeeds, TransactionPlan},
        },
    },
    engine::durability::commit_gate::DurabilityLevel,
    origin::CoreId,
    scheduling::path::{self, PreferredPath, WorkKind},
    shared::holds::CoreSet,
};

/// A way to save messages or copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExecutionPath {
    /// A transaction holds its cores, and calls their shards.
    Hold,
    /// The same for a batch of the primary's stream, whose slots are not checked.
    HoldForStream,
    /// A transaction runs on the core of its keys.
    Ship,
    /// Another thread runs this core.
    Lend,
    /// The connection moves to another core.
    Move,
    /// A long string goes from the socket directly into the log.
    StreamValue,
}

impl ExecutionPath {
    /// Why a core cannot take part in this path now.
    #[inline]
    pub(crate) fn core_obstacle(self, core: &Core) -> Option<&'static str> {
        let engine = &core.engine;
        Some(match self {
            _ if core.ongoing.pause.mode().is_some() => "pause",
            Hold | HoldForStream | Lend
                if !core.config.lends_cores
                    || core.config_version != core.shared.config_version() =>
            {
                "config"
            }
            Hold | HoldForStream | Lend | Move
                if engine.draining
                    || engine.is_recovering()
                    || engine.is_node_loading() && (self == Move || !imports_files(core)) =>
            {
                "not_serving"
            }
            Hold | HoldForStream if engine.storage_error().is_some() => "disk",
            Hold | HoldForStream if engine.stall_deadline_us().is_some() => "space",
            Lend if core.is_promotion_pending() => "cluster",
            Lend if core.has_work() => "busy_cores",
            StreamValue if engine.replication.is_on() => "replicas",
            StreamValue if !engine.locks.is_empty() => "locked_keys",
            StreamValue if tiering::is_active(core) => "cold_keys",
            StreamValue if engine.shard.is_pool_low() => "space",
            _ => return None,
        })
    }

    /// Why a session of this core cannot take this path now.
    #[inline]
    pub(crate) fn obstacle(self, core: &Core, session: &Session) -> Option<&'static str> {
        Some(match self {
            Ship if core.cores == 1 || !core.hold.may_ship() => "config",
            Hold | HoldForStream if !core.hold.has_access() || core.cores > CoreSet::CORES_MAX => {
                "config"
            }
            _ if session.keys_are_locked() => "locked_keys",
            // Its lines need the arguments, and must not overtake each other.
            _ if core.metrics.monitor.has_monitors() => "monitor",
            // The node's threads use transactions as barriers, which must follow earlier messages.
            // An import has none, and no clients beside it.
            Hold if session.is_internal() != imports_files(core) => "client",
            StreamValue if session.is_internal() => "client",
            Ship | Move if !session.options.source.is_client() => "client",
            Hold | HoldForStream | Ship if session.replies.is_muted() => "client",
            Ship if session.tracking.is_some() => "client",
            StreamValue if !session.is_authenticated() || session.is_queueing_multi() => "client",
            Hold if core.slot_view.is_some()
                && stable_topology(core).is_none()
                && !session.is_internal() =>
            {
                "cluster"
            }
            Hold | HoldForStream
                if core.ongoing.sharded_batch.is_some() || core.has_busy_scripts() =>
            {
                "locked_keys"
            }
            // A sync round may wait for any shard. With locks, the healthy ones still serve.
            Hold | HoldForStream
                if waits_for_syncs(core, session)
                    && core.shared.sync_positions.has_any_failed() =>
            {
                "disk"
            }
            _ => return self.core_obstacle(core),
        })
    }

    /// Whether a session can take this path now.
    #[inline]
    pub(crate) fn is_possible(self, core: &Core, session: &Session) -> bool {
        self.obstacle(core, session).is_none()
    }
}

/// Whether the node has opened its pools, and now loads the files of another server or a backup.
#[inline]
fn imports_files(core: &Core) -> bool {
    core.engine.is_node_loading()
        && core.shared.loading.are_pools_loaded()
        && core.shared.loading.is_importing_files()
}

/// The version of a core's cluster topology, if the node serves and no slot is migrating. During a
/// migration only the owner of a key knows whether to serve it, and checks that with the lock.
pub(crate) fn stable_topology(core: &Core) -> Option<u64> {
    let (view, is_serving) = core.slot_view.as_ref()?.serving_view()?;
    let topology = &view.topology;
    let is_migrating =
        topology.migrations().next().is_some() || topology.key_migrations().next().is_some();
    (is_serving && !is_migrating).then(|| topology.version())
}

/// Whether a session's replies wait for syncs.
pub(crate) fn waits_for_syncs(home: &Core, session: &Session) -> bool {
    home.engine.durability_level(session.options.durability) == DurabilityLevel::Synced
}

/// How a transaction reaches its shards ([`crate::core::transaction`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionPath {
    Local,
    /// To this core. That may be the client's own, so that it need not wait for earlier replies.
    Shipped(CoreId),
    /// It still takes locks if one of its shards turns out not to be ready.
    Direct,
    /// With the obstacle to holding its cores, if that is the reason.
    Locks(Option<&'static str>),
}

/// Chooses the path of a session's next transaction.
#[inline]
pub(crate) fn choose_path(
    home: &mut Core,
    session: &Session,
    plan: &TransactionPlan,
) -> TransactionPath {
    use TransactionKind::{Command, Exec, Script, StreamBatch};
    use TransactionNeeds as Needs;
    let (kind, has_batch) = (plan.kind(), batch::is_open(home));
    if inspection::is_needed(home, kind, plan.needs(Needs::SPACE_FOR_COPIES)) && plan.writes() {
        return TransactionPath::Locks(None);
    }
    if let Some(core) = matches!(kind, Exec | Script).then(|| plan.sole_core(home)).flatten() {
        if !plan.keys().is_empty()
            && !plan.needs(Needs::CLIENT_CORE | Needs::SEVERAL_TURNS)
            && Ship.is_possible(home, session)
            && (session.replies.has_pending()
                || core != home.id && prefers_shipping(home, session, core))
        {
            return TransactionPath::Shipped(core);
        }
        let is_free = home.engine.locks.is_empty() && home.ongoing.pause.mode().is_none();
        // An unlock without keys may be on its way although no key is locked.
        if kind == Script
            && core == home.id
            && is_free
            && !has_batch
            && !direct::awaits_unlock(home, core, session.conn)
        {
            return TransactionPath::Local;
        }
    }
    if plan.needs(Needs::SEVERAL_TURNS | Needs::LIBRARIES | Needs::NEW_LINK) {
        return TransactionPath::Locks(None);
    }
    let obstacle = match kind {
        StreamBatch if !HoldForStream.is_possible(home, session) => {
            return TransactionPath::Locks(None);
        }
        StreamBatch => None,
        // None can arise within a batch.
        Command if has_batch => None,
        _ => Hold.obstacle(home, session),
    };
    obstacle.map_or(TransactionPath::Direct, |_| TransactionPath::Locks(obstacle))
}

/// Whether these cores are within reach, and the policy prefers holding them.
pub(crate) fn may_hold(home: &mut Core, cores: CoreSet, scope: KeyScope) -> bool {
    let work = if scope == KeyScope::Declared { WorkKind::Transaction } else { WorkKind::AnyKey };
    cores.difference(home.hold.reachable()).is_empty()
        && (cores.without(home.id).is_empty()
            || preferred_path(home, work, cores) == PreferredPath::Hold)
}

fn preferred_path(home: &Core, work: WorkKind, cores: CoreSet) -> PreferredPath {
    path::choose(&home.hold.load, work, home.shared.holds.has_busy(cores))
}

/// Whether a script or an `EXEC` whose keys are all on another core had better be shipped there.
fn prefers_shipping(home: &mut Core, session: &Session, owner: CoreId) -> bool {
    // Its reply then waits for the sync of one shard only.
    waits_for_syncs(home, session)
        || preferred_path(home, WorkKind::OneShard, CoreSet::from_iter([owner]))
            == PreferredPath::Ship
        || !ExecutionPath::Hold.is_possible(home, session)
        || !home.hold.reachable().contains(owner)
}
