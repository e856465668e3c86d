//! Recovery: a core loads an existing pool in slices between its turns. Meanwhile it runs commands
//! that need no data, and replies `-LOADING` to the rest.
//!
//! ```text
//!  Loading ──────────────────────────▶ Committing ──▶ Open     without a pool: Open immediately
//!   transactions resolved, slices read   written and synced     the node serves once all cores are open
//! ```
//!
//! The bytes that were read may never have been synced, and the decisions of recovery (such as
//! truncating a torn tail) must not differ next time. So before a core serves, it commits and syncs
//! until its shard has nothing more to write.

use eagle_pmem::TransactionMark;
use eagle_shard::{ReplayError, call::DbId, persistence::recovery, shard::Shard};

use super::{Durability, DurabilityContext};
use crate::{core::event::Actions, shared::loading::FoundTransactions};

/// The phase of a core's recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// Records are being read.
    Loading,
    /// The loaded data is being made durable.
    Committing,
    /// The core is serving.
    Open,
}

impl Recovery {
    /// Whether recovery requires the next commit to be synced.
    pub(crate) fn wants_sync(self) -> bool {
        self == Self::Committing
    }
}

impl Durability {
    /// Whether the core needs [`crate::core::event::Event::Load`] to load the next slice.
    pub(crate) fn loads(&self) -> bool {
        self.recovery == Recovery::Loading
    }

    /// Whether the core is still loading, or making the loaded data durable.
    pub(crate) fn is_recovering(&self) -> bool {
        self.recovery != Recovery::Open
    }

    /// Whether its shard has all its data.
    pub(crate) fn is_loaded(&self) -> bool {
        self.recovery != Recovery::Loading
    }

    /// Whether any core of the node is still loading. Refreshed at the end of each turn.
    #[inline]
    pub(crate) fn node_loads(&self) -> bool {
        self.node_loads
    }

    /// Loads a slice.
    pub(crate) fn load(
        &mut self,
        parts: &mut DurabilityContext<'_>,
        records: usize,
        actions: &mut Actions,
    ) {
        if !self.loads() {
            return;
        }
        if !parts.shard.is_decided() && parts.loading.knows_cores() && !decide_transactions(parts) {
            return;
        }
        let loaded = parts.shard.load(parts.now.unix, records).and_then(|()| {
            // Once all records are read, finish loading immediately.
            if is_read(parts.shard) { parts.shard.load(parts.now.unix, 1) } else { Ok(()) }
        });
        if let Err(error) = loaded {
            let hint = if matches!(error, ReplayError::Damaged(_)) {
                ". Nothing of it was changed; 'accept-damage yes' opens it without what is damaged"
            } else {
                ""
            };
            actions.broken =
                Some(format!("the pool of shard {} cannot be loaded: {error}{hint}", parts.id.0));
            return;
        }
        if let Some(progress) = parts.shard.loading() {
            parts.loading.note(parts.id, progress);
        }
        if is_read(parts.shard) {
            self.recovery = Recovery::Committing;
            while !self.gate.is_reported() && parts.shard.loading().is_some() {
                // Without a commit gate, each commit is durable at once.
                let position = parts.shard.commit().position;
                self.gate.begin(position, position);
            }
            self.opened(parts, parts.now.unix.0);
        }
    }

    /// Starts serving once all loaded data is durable. On a nearly full disk, the reserve for
    /// deletes has been allocated by then, if possible.
    pub(crate) fn opened(&mut self, parts: &mut DurabilityContext<'_>, unix_ms: u64) {
        let is_ready = parts.shard.loading().is_none() && !parts.shard.awaits_reserve();
        if self.recovery == Recovery::Committing && is_ready {
            self.recovery = Recovery::Open;
            let keys = (0..parts.config.databases).map(|db| parts.shard.len(DbId(db)) as u64).sum();
            self.tell_recovery(parts, keys);
            parts.loading.core_ends(parts.id, keys, unix_ms);
        }
    }

    fn tell_recovery(&self, parts: &DurabilityContext<'_>, keys: u64) {
        let (report, core) = (parts.shard.recovery(), parts.id.0);
        let beyond = if parts.shard.took_checkpoint() { " beyond its checkpoint" } else { "" };
        let (records, extents) = (report.records, report.extents);
        tracing::info!(
            "Core {core} has {keys} keys: it has loaded {records} records of {extents} \
             extents{beyond}"
        );
        if report.torn_bytes > 0 {
            tracing::info!(
                "Core {core} dropped {} bytes of an unfinished write at the end of its pool. No \
                 reply had promised them",
                report.torn_bytes
            );
        }
        for damage in &report.damage {
            tracing::warn!("Core {core} skipped damaged data of its pool: {damage}");
        }
        if let Some((path, bytes)) = &report.quarantine {
            tracing::warn!(
                "Core {core} has copied the {bytes} damaged bytes to {}",
                path.display()
            );
        }
        if parts.shard.keys_lost() > 0 {
            tracing::warn!(
                "Core {core} removed {} keys that had lost a part",
                parts.shard.keys_lost()
            );
        }
    }
}

/// Resolves which transactions at the ends of all logs are committed. Returns false until every
/// core has scanned its own log.
fn decide_transactions(parts: &mut DurabilityContext<'_>) -> bool {
    let shard = &*parts.shard;
    let found =
        || FoundTransactions { noted: shard.noted_stable(), marks: shard.transaction_marks() };
    let Some(found) = parts.loading.hand_in(parts.id, found) else { return false };
    let noted = found.iter().map(|found| found.noted).max().unwrap_or_default();
    let epochs = found.iter().flat_map(|found| &found.marks).map(|mark| u64::from(mark.id.epoch));
    parts.epochs.raise(epochs.max().unwrap_or_default().max(noted) + 1);
    let marks: Vec<Vec<TransactionMark>> = found.into_iter().map(|found| found.marks).collect();
    let verdicts = recovery::decide(noted, &marks);
    parts.shard.decide(&verdicts[parts.id.index()]);
    true
}

/// Whether all records of the shard's pool have been read.
fn is_read(shard: &Shard) -> bool {
    shard.loading().is_none_or(|loading| loading.bytes_done == loading.bytes_total)
}
