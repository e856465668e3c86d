//! The state of `FAILOVER`, by which a standalone primary hands its role to a replica.
//!
//! ```text
//!  Idle ─▶ WaitingForSync ─▶ InProgress ─▶ Idle: the target is the primary
//!                └───────────────┴─▶ Aborting ─▶ Idle: this server is the primary
//! ```
//!
//! The link to the target and `FAILOVER ABORT` race to leave `InProgress`. Exactly one wins.

use std::{
    sync::atomic::{AtomicU8, Ordering},
    time::Duration,
};

/// The options of a `FAILOVER` command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailoverRequest {
    /// The host and port of the replica; `None` for the first that has caught up.
    pub target: Option<(String, u16)>,
    /// How long the replica may take to catch up.
    pub timeout: Option<Duration>,
    /// Whether the target is promoted after the timeout, although it lacks writes.
    pub is_forced: bool,
}

/// The state of a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverState {
    /// No failover is in progress.
    Idle,
    /// Writes are paused until the target has all of them.
    WaitingForSync,
    /// This server is a replica of the target, and asks it to become the primary.
    InProgress,
    /// This server is about to accept writes again.
    Aborting,
}

impl FailoverState {
    const ALL: [Self; 4] = [Self::Idle, Self::WaitingForSync, Self::InProgress, Self::Aborting];

    /// Its name as `master_failover_state` of `INFO`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Idle => "no-failover",
            Self::WaitingForSync => "waiting-for-sync",
            Self::InProgress | Self::Aborting => "failover-in-progress",
        }
    }
}

/// The [`FailoverState`] as all threads see it.
#[derive(Debug, Default)]
pub struct FailoverStatus(AtomicU8);

impl FailoverStatus {
    /// The current state.
    #[must_use]
    pub fn get(&self) -> FailoverState {
        FailoverState::ALL[usize::from(self.0.load(Ordering::Acquire))]
    }

    /// Whether a failover is in progress.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.get() != FailoverState::Idle
    }

    /// Changes the state from `from` to `to`. Returns false, and changes nothing, if it was not
    /// `from`.
    pub(crate) fn transition(&self, from: FailoverState, to: FailoverState) -> bool {
        self.0.compare_exchange(from as u8, to as u8, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}
