//! The recent events that explain a change of the data: flushes, changes of role, starts and stops.
//! Any thread records them without a lock. `datadir::status` keeps them across restarts.

use std::{convert::Infallible, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::shared::published::RcuCell;

/// The limit is per kind, so that frequent flushes do not displace a failover.
const EVENTS_PER_KIND_MAX: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum EventKind {
    Start,
    Stop,
    Flush,
    /// A failover, or `REPLICAOF`.
    Role,
    /// A start has found data that it did not load.
    Warning,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecentEvent {
    pub(crate) unix_ms: u64,
    pub(crate) kind: EventKind,
    pub(crate) text: String,
}

/// The events, oldest first.
#[derive(Debug)]
pub(crate) struct RecentEvents(RcuCell<Vec<Arc<RecentEvent>>>);

impl Default for RecentEvents {
    fn default() -> Self {
        Self(RcuCell::new(Vec::new()))
    }
}

impl RecentEvents {
    pub(crate) fn record(&self, kind: EventKind, unix_ms: u64, text: &str) {
        let event = Arc::new(RecentEvent { unix_ms, kind, text: text.to_owned() });
        let Ok(()) = self.0.update(|events| {
            let mut events = events.clone();
            let same_kind = (0..events.len()).filter(|index| events[*index].kind == kind);
            if let Some(oldest) = same_kind.rev().nth(EVENTS_PER_KIND_MAX - 1) {
                events.remove(oldest);
            }
            events.push(Arc::clone(&event));
            Ok::<_, Infallible>(events)
        });
    }

    pub(crate) fn to_vec(&self) -> Vec<RecentEvent> {
        self.0.load().iter().map(|event| RecentEvent::clone(event)).collect()
    }
}
