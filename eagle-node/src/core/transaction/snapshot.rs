//! Snapshots: all shards fix the same point in time (the *cut*), and each core then passes its part
//! to the thread that writes the file.
//!
//! ```text
//!  BGSAVE, SAVE, or due ─▶ lock everything, shard by shard ─▶ #cut on each ─▶ unlock ─▶ BGSAVE: reply
//!                                                              │                         SAVE: reply at the end
//!                    end of each turn: CoreActions::snapshot ◀──┘
//! ```
//!
//! All keys are locked as for `FLUSHALL` ([`crate::core::transaction::coordinator`]), so on every
//! shard the cut falls entirely before or after each command and transaction.
//!
//! A core holds the end of its part back until its pool is synced up to the cut. A start prefers
//! the pools, so after a power failure they must have all that a saved snapshot has. No transaction
//! spans the cut, so once all pools have synced it, none before it can be rolled back.
//!
//! While a script is past `busy-reply-threshold`, clients' snapshot commands are refused. An
//! automatic snapshot starts once the script has finished.
//!
//! Core 0 makes the cut of the final snapshot, which the main thread begins for a shutdown.
//!
//! `#cut` is the internal command that makes the cut. The command that takes a snapshot is a
//! *fan-out*, a command that awaits other cores, and `index` identifies it. A core is `draining`
//! while the node shuts down.

use std::sync::Arc;

use eagle_pmem::{LogPosition, test_hooks::sizes};
use eagle_resp::Reply;
use eagle_shard::SnapshotCut;

use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        connection::Session,
        dispatch::context::DispatchFlow,
        event::CoreActions,
        locks::LockedKeys,
        transaction::{
            coordinator::multi_step::MultiStepCommand,
            fan_out::{FanOut, FanOutKind},
        },
    },
    engine::durability::commit_gate::{DurabilityLevel, DurablePosition},
    engine::request::RequestContext,
    origin::TurnTime,
    script::library::LibrarySet,
    table,
};

/// A piece of a core's snapshot, for the thread that writes the file.
#[derive(Debug)]
pub struct SnapshotPart {
    /// The snapshot's number.
    pub number: u64,
    /// The next piece.
    pub piece: SnapshotPiece,
}

/// The contents of a snapshot part.
#[derive(Debug)]
pub enum SnapshotPiece {
    /// The cut, which comes first, and the function libraries at that time.
    Cut(Box<SnapshotCut>, Arc<LibrarySet>),
    /// The next chunk of the index, and whether it is the last.
    Index(Vec<u8>, bool),
}

/// The action to take when a client's snapshot has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterSnapshot {
    /// None: the client only waits for the cut.
    NoAction,
    /// Reply to the client.
    Reply,
}

/// A snapshot that a command takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingSnapshot {
    pub(crate) number: u64,
    after: AfterSnapshot,
}

impl Core {
    /// Starts a snapshot for a session.
    pub(crate) fn begin_snapshot(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        after: AfterSnapshot,
    ) -> DispatchFlow {
        let now = context.now;
        if self.has_busy_scripts() {
            return session.reply_error(self.busy_script_message());
        }
        let Some(number) = self.shared.snapshots.begin(now.unix.0) else {
            return session.reply_error("ERR Background save already in progress");
        };
        let kind = self.snapshot_transaction(PendingSnapshot { number, after });
        let fan_out = self.begin_fan_out(session, context, kind, 0, true);
        self.advance_fan_out(fan_out, now);
        DispatchFlow::Stop
    }

    /// Starts a snapshot if one is due. Only core 0 does this.
    pub(crate) fn begin_due_snapshot(&mut self, now: TurnTime) {
        let (config, snapshots, replicas) =
            (&self.config, &self.shared.snapshots, &self.shared.replicas);
        if self.id.0 != 0 || self.engine.draining || self.engine.is_node_loading() {
            return;
        }
        let (interval_s, started_ms) = (config.snapshot_interval_s, self.shared.started_unix_ms);
        let number = if replicas.is_full_sync_requested() {
            snapshots.begin_for_full_sync().inspect(|number| replicas.begin_full_sync(*number))
        } else {
            let is_due = snapshots.is_due(interval_s, &config.save, started_ms, now.unix.0);
            is_due.then(|| snapshots.begin(now.unix.0)).flatten()
        };
        number.into_iter().for_each(|number| self.cut_without_client(number, now));
    }

    /// Makes the cut of the final snapshot, if that is due.
    #[inline]
    pub(crate) fn cut_final_snapshot(&mut self, now: TurnTime) {
        if self.id.0 == 0
            && let Some(number) = self.shared.snapshots.take_final()
        {
            if self.shared.loading.is_loading() {
                return self.shared.snapshots.cancel_before_cut();
            }
            self.cut_without_client(number, now);
        }
    }

    #[cold]
    fn cut_without_client(&mut self, number: u64, now: TurnTime) {
        let after = AfterSnapshot::NoAction;
        let kind = self.snapshot_transaction(PendingSnapshot { number, after });
        let fan_out = self.ongoing.fan_outs.add_internal("bgsave", &[b"bgsave"], kind);
        self.advance_fan_out(fan_out, now);
    }

    /// The transaction that makes the cut.
    fn snapshot_transaction(&self, snapshot: PendingSnapshot) -> FanOutKind {
        let locks = LockedKeys::all_keys(table::spec_by_name("bgsave"), self.cores);
        FanOutKind::Coordinated(
            MultiStepCommand::for_snapshot(snapshot).into_transaction(locks, false),
        )
    }

    /// Handles the end of the cut, and aborts the snapshot if some shards failed. Returns the
    /// fan-out if its client need not wait.
    pub(crate) fn on_snapshot_cut(
        &mut self,
        fan_out: FanOut,
        pending_snapshot: PendingSnapshot,
        reply: &[u8],
    ) -> Option<FanOut> {
        let PendingSnapshot { number, after } = pending_snapshot;
        let has_failed = fan_out.failure.is_some() || reply.first() == Some(&b'-');
        if reply.starts_with(b"-BUSY") {
            if self.shared.snapshots.in_progress() == Some(number) {
                self.shared.snapshots.cancel_before_cut();
            }
            return Some(fan_out);
        }
        if has_failed {
            self.shared.snapshots.abort(number);
        }
        if after == AfterSnapshot::Reply && !has_failed {
            let fan_out = FanOut { kind: FanOutKind::AwaitSnapshot(number), ..fan_out };
            let index = self.ongoing.fan_outs.insert(fan_out) as u32;
            self.ongoing.parked.add_command(WakeOn::SnapshotEnds, index);
            return None;
        }
        Some(fan_out)
    }

    /// Passes this core's part of a snapshot to the writer, and replies to the clients of a
    /// finished snapshot.
    pub(crate) fn poll_snapshot(&mut self, now: TurnTime, actions: &mut CoreActions) {
        self.wake_parked(WakeOn::SnapshotEnds, now);
        let Some(number) = self.engine.shard.snapshot_in_progress() else {
            return;
        };
        let snapshots = &self.shared.snapshots;
        // A failed shard has writes that a restart drops. They are saved only with the last copy.
        let is_last_copy = self.shared.integrity.has_unlinked_pool()
            && self.shared.oversized.aborted_client.get().is_none()
            && !self.shared.replicas.is_full_sync_snapshot(number);
        if self.engine.has_storage_failed()
            && !is_last_copy
            && snapshots.in_progress() == Some(number)
        {
            snapshots.abort(number);
        }
        if snapshots.in_progress() != Some(number)
            || snapshots.is_aborted(number)
            || self.engine.draining
        {
            return self.engine.shard.abort_snapshot();
        }
        let is_saved = !is_last_copy && !self.shared.replicas.is_full_sync_snapshot(number);
        let mut send_piece = |piece| actions.snapshot.push(SnapshotPart { number, piece });
        if let Some(cut) = self.engine.shard.take_snapshot_cut() {
            send_piece(SnapshotPiece::Cut(cut, self.shared.libraries.load().clone()));
        }
        if let Some(cut) = self.engine.shard.complete_snapshot_position()
            && is_saved
            && self.engine.gate.commits_need_file_io()
            && self.engine.gate.watermarks().synced < cut
        {
            return self.await_snapshot_sync(number, cut);
        }
        if let Some((bytes, is_last_chunk)) =
            self.engine.shard.take_snapshot_bytes(sizes::SNAPSHOT_INDEX_BYTES_MIN.get())
        {
            send_piece(SnapshotPiece::Index(bytes, is_last_chunk));
        }
        self.engine.background_due = true;
    }

    /// Has the pool synced up to the cut of a snapshot, which fails if the pool cannot be written.
    fn await_snapshot_sync(&mut self, number: u64, cut: LogPosition) {
        if self.engine.storage.is_disk_full {
            tracing::warn!("The snapshot fails: shard {} cannot write to its pool", self.id.0);
            self.shared.snapshots.abort(number);
        } else if !self.engine.storage.is_durability_requested(cut) {
            let position = DurablePosition::new(cut, DurabilityLevel::Synced);
            self.engine.storage.request_durability(position, self.engine.gate.watermarks());
            // The next turn starts it.
            self.engine.background_due = true;
        }
    }

    /// Adds this core's writes since the last call to the node's counter.
    pub(crate) fn publish_write_count(&mut self) {
        let writes = self.engine.shard.stats.writes;
        // `CONFIG RESETSTAT` resets the counter.
        let before = std::mem::replace(&mut self.ongoing.writes_counted, writes);
        self.shared.snapshots.count_writes(if writes < before { writes } else { writes - before });
    }

    /// Requests a background compaction of the shard's log, as far as that is worthwhile, and a
    /// checkpoint (a copy of its index, which shortens recovery).
    pub fn request_log_rewrite(&mut self) {
        self.engine.checkpointer.request();
        self.engine.index_saver.request();
        self.engine.shard.start_memory_purge();
    }

    /// Replies to a client if its snapshot has finished.
    pub(crate) fn finish_save(&mut self, index: u32, number: u64) {
        let ended = self.shared.snapshots.has_ended(number);
        let Some(is_saved) = ended.or(self.engine.draining.then_some(false)) else {
            return self.ongoing.parked.add_command(WakeOn::SnapshotEnds, index);
        };
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        let mut reply = Vec::new();
        let mut writer = Reply::new(&mut reply, fan_out.meta.protocol);
        if is_saved {
            writer.ok();
        } else {
            writer.error_line("ERR the snapshot failed; the log says why");
        }
        self.end_fan_out(&fan_out, reply);
    }
}
