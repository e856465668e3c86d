//! Which commands a core has paused, why, and until when. [`super::pause`] applies that.

use eagle_shard::spec::{ChannelArgs, CommandGroup, CommandRunner, CommandSpec, KeyFlags, KeySpec};

use crate::{
    core::rpc::link::ReportRequest,
    origin::{ConnId, TurnTime},
};

/// How long a transaction that holds locks waits for quiescence, in microseconds. Writes that wait
/// for those locks can only finish after it.
const LOCK_HOLDER_WAIT_US_MAX: u64 = 1_000_000;

/// Which commands are paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PauseMode {
    /// Commands that may change data.
    Writes,
    /// All commands.
    All,
}

/// Why commands are paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PausePurpose {
    /// `CLIENT PAUSE`.
    Client,
    /// `DEBUG SLEEP`.
    Sleep,
    /// The node takes its final snapshot, or waits for its replicas before it shuts down.
    Shutdown,
    /// The node is handing over to a cluster replica, to which clients are then redirected.
    Handover,
    /// `FAILOVER` waits until a replica has all writes.
    Failover,
}

/// The pauses of a core.
#[derive(Debug, Default)]
pub struct PauseState {
    /// Which commands are paused for each purpose, and until when (monotonic microseconds).
    pub(super) pauses: Vec<(PausePurpose, PauseMode, u64)>,
    /// The widest active pause, which is checked before each command.
    pub(super) mode: Option<PauseMode>,
    /// Clients that wait until this core is quiescent, and their deadlines.
    pub(super) quiescence_waiters: Vec<(ReportRequest, u64)>,
    /// All commands started before the pause have finished, and the pause was acknowledged.
    pub(super) is_quiescent: bool,
    /// The node is shutting down. Paused writes will never be executed.
    pub(super) is_shutting_down: bool,
    /// The clients whose `SHUTDOWN` has not been refused.
    pub(crate) shutdown_requesters: Vec<ConnId>,
    /// When replies started waiting for replicas during shutdown, in monotonic microseconds.
    pub(super) replica_wait_since_us: Option<u64>,
}

impl PauseState {
    /// Which commands are paused now, if any.
    #[inline]
    #[must_use]
    pub fn mode(&self) -> Option<PauseMode> {
        self.mode
    }

    /// When the first pause or wait for quiescence times out, in monotonic microseconds.
    pub(crate) fn next_deadline_us(&self) -> Option<u64> {
        let pauses = self.pauses.iter().map(|(.., until_us)| *until_us);
        let waiters = self.quiescence_waiters.iter().map(|(_, deadline_us)| *deadline_us);
        pauses.chain(waiters).min().filter(|us| *us < u64::MAX)
    }

    /// Adds a client that waits until this core is quiescent.
    pub(crate) fn add_quiescence_waiter(
        &mut self,
        request: ReportRequest,
        holds_locks: bool,
        now: TurnTime,
    ) {
        let wait_us = if holds_locks { LOCK_HOLDER_WAIT_US_MAX } else { u64::MAX };
        self.quiescence_waiters.push((request, now.mono_us.saturating_add(wait_us)));
    }

    /// Whether commands are paused for this purpose.
    pub(crate) fn is_for(&self, purpose: PausePurpose) -> bool {
        self.pauses.iter().any(|pause| pause.0 == purpose)
    }

    /// Whether the requests of a paused client are dropped when it disconnects.
    pub(crate) fn drops_input_on_disconnect(&self) -> bool {
        self.pauses.iter().any(|pause| pause.0 != PausePurpose::Sleep)
    }

    /// Whether the node is shutting down and refuses all further writes.
    #[inline]
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    /// Whether the pause is acknowledged, so that the data no longer changes.
    #[inline]
    pub(crate) fn is_quiescent(&self) -> bool {
        self.is_quiescent
    }

    pub(super) fn set(&mut self, purpose: PausePurpose, pause: Option<(PauseMode, u64)>) {
        self.pauses.retain(|pause| pause.0 != purpose);
        self.pauses.extend(pause.map(|(mode, until_us)| (purpose, mode, until_us)));
        self.mode = self.pauses.iter().map(|(_, mode, _)| *mode).max();
    }

    pub(crate) fn covers(&self, spec: &CommandSpec) -> bool {
        match self.mode() {
            None => false,
            Some(PauseMode::Writes) => spec.writes() || may_replicate(spec),
            Some(PauseMode::All) => true,
        }
    }

    /// Which commands are paused now, if any, and for how many milliseconds.
    pub(crate) fn status(&self, now: TurnTime) -> Option<(&'static str, u64)> {
        let commands = if self.mode()? == PauseMode::All { "all" } else { "write" };
        let until_us = self.pauses.iter().map(|(.., until_us)| *until_us).max()?;
        Some((commands, until_us.saturating_sub(now.mono_us) / 1000))
    }
}

/// Whether a command is read-only but, as in Redis, paused with the writes because it may be
/// replicated: `PUBLISH`, and `PFCOUNT`, which may cache its count.
pub(crate) fn may_replicate(spec: &CommandSpec) -> bool {
    let publishes = spec.group == CommandGroup::PubSub && spec.channels == ChannelArgs::One;
    let may_update = |key: &KeySpec| key.access.contains(KeyFlags::RW);
    publishes || matches!(spec.run, CommandRunner::Shard(_)) && spec.keys.iter().any(may_update)
}
