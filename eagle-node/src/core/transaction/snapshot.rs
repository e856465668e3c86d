//! Snapshots: all shards make a consistent cut, and each core passes its part to the thread that
//! writes the file.
//!
//! ```text
//!  BGSAVE, SAVE, or due ─▶ lock everything, shard by shard ─▶ #cut on each ─▶ unlock ─▶ BGSAVE: reply
//!                                                              │                         SAVE: reply at the end
//!                          end of each turn: Actions::snapshot ◀┘
//! ```
//!
//! All keys are locked as for `FLUSHALL` ([`crate::core::transaction::coordinator`]), so on every
//! shard the cut falls entirely before or after each command and transaction.
//!
//! While a script is busy, clients' snapshot commands are refused. An automatic snapshot starts
//! once the script has finished.
//!
//! The final snapshot of a node without pools is the only copy of its data. So writes are paused
//! from before it starts until the node exits ([`crate::core::blocked::pause`]).

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{SnapshotCut, call::DbId, error::Error, spec::Spec};

use crate::{
    core::{
        Core,
        blocked::table::Until,
        connection::{Halt, Session},
        dispatch::context::{Flow, RequestContext, Terms},
        event::{Actions, End},
        locks::acquire::LockedKeys,
        transaction::{
            coordinator::function::Function,
            fan_out::{FanOut, FanOutKind, node_context},
        },
    },
    origin::{ConnId, Now},
    shared::snapshots::Snapshots,
    table::{self, Row},
};

/// The minimum size of an index chunk, except for the last.
const INDEX_BYTES_MIN: usize = 256 << 10;

/// The placeholder connection for work that no client has requested. No real connection has this
/// ID.
pub(crate) const NOBODY: ConnId = ConnId { index: u32::MAX, generation: u32::MAX };

/// A piece of a core's snapshot, for the thread that writes the file.
#[derive(Debug)]
pub struct SnapshotPart {
    /// The snapshot's number.
    pub number: u64,
    /// The next piece.
    pub piece: Piece,
}

/// The contents of a snapshot part.
#[derive(Debug)]
pub enum Piece {
    /// The cut, which comes first.
    Cut(Box<SnapshotCut>),
    /// The next chunk of the index, and whether it is the last.
    Index(Vec<u8>, bool),
}

/// The action to take when a client's snapshot has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterSnapshot {
    /// None: the client only waits for the cut.
    Nothing,
    /// Reply to the client.
    Reply,
    /// Shut the node down in this mode.
    ShutDown(End),
}

/// A snapshot that a command takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Saving {
    pub(crate) number: u64,
    after: AfterSnapshot,
}

impl Core {
    /// Starts a snapshot for a session.
    pub(crate) fn begin_snapshot(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        args: Args<'_>,
        after: AfterSnapshot,
        now: Now,
    ) -> Flow {
        if self.has_busy_scripts() {
            return self.refuse(session, row, self.busy_error());
        }
        let (snapshots, is_last) =
            (&self.shared.snapshots, matches!(after, AfterSnapshot::ShutDown(_)));
        if is_last && self.shard.config().in_place {
            snapshots.hold_writes(self.holder_of(session.conn));
        }
        let may_begin = !is_last || snapshots.may_be_last(self.cores);
        let Some(number) = may_begin.then(|| snapshots.begin(now.unix.0)).flatten() else {
            if is_last {
                // As in Redis, the final snapshot aborts the one in progress.
                if !snapshots.writes_last() {
                    snapshots.under_way().into_iter().for_each(|number| snapshots.give_up(number));
                }
                session.halt = Halt::Snapshot;
                self.ongoing.parked.add_client(Until::LastSnapshot, session);
                return Flow::Wait;
            }
            return self.fail(session, row, Error::Line("ERR Background save already in progress"));
        };
        if is_last {
            snapshots.begin_last();
        }
        let context =
            RequestContext { now, ..node_context(row.spec, args, session.db, session.protocol) };
        let kind = self.snapshot_of(row.spec, Saving { number, after });
        let fan_out = self.begin_fan_out(session, &context, kind, 0, true);
        self.advance(fan_out, now);
        Flow::Stop
    }

    /// Starts a snapshot if one is due. Only core 0 does this.
    pub(crate) fn begin_due_snapshot(&mut self, now: Now) {
        let (config, snapshots, replicas) =
            (&self.config, &self.shared.snapshots, &self.shared.replicas);
        if self.id.0 != 0 || self.draining || self.node_loads() {
            return;
        }
        let (number, after) = if replicas.wants_copy() {
            let Some(number) = snapshots.begin_copy() else { return };
            replicas.begin_copy(number);
            (number, AfterSnapshot::Nothing)
        } else {
            let started_ms = self.shared.started_unix_ms;
            let is_due = snapshots.may_be_last(self.cores)
                && snapshots.is_due(
                    config.snapshot_interval_s,
                    &config.save,
                    started_ms,
                    now.unix.0,
                );
            let Some(number) = is_due.then(|| snapshots.begin(now.unix.0)).flatten() else {
                return;
            };
            let after = AfterSnapshot::ShutDown(End::Orderly);
            let is_last = snapshots.take_last();
            if is_last {
                snapshots.begin_last();
            }
            (number, if is_last { after } else { AfterSnapshot::Nothing })
        };
        let terms = Terms::plain(table::named("bgsave"), DbId(0), Protocol::Resp2);
        let args = [&b"bgsave"[..]].into_iter().collect::<OwnedArgs>();
        let kind = self.snapshot_of(terms.spec, Saving { number, after });
        let fan_out = self.ongoing.fan_outs.insert(FanOut::new(NOBODY, terms, args, kind)) as u32;
        self.advance(fan_out, now);
    }

    /// The transaction that makes the cut.
    fn snapshot_of(&self, spec: &'static Spec, saving: Saving) -> FanOutKind {
        let locks = LockedKeys::everything(spec, self.cores);
        FanOutKind::Coordinated(Function::of_snapshot(saving).with(spec, locks, false))
    }

    /// Handles the end of the cut, and aborts the snapshot if some shards failed. Returns the
    /// fan-out if its client need not wait.
    pub(crate) fn has_cut(
        &mut self,
        fan_out: FanOut,
        saving: Saving,
        reply: &[u8],
    ) -> Option<FanOut> {
        if reply.starts_with(b"-BUSY") {
            self.shared.snapshots.withdraw();
        } else if fan_out.failed.is_some() || reply.first() == Some(&b'-') {
            self.shared.snapshots.give_up(saving.number);
        } else if saving.after != AfterSnapshot::Nothing {
            let fan_out = FanOut { kind: FanOutKind::Saving(saving), ..fan_out };
            let index = self.ongoing.fan_outs.insert(fan_out) as u32;
            self.ongoing.parked.add_command(Until::SnapshotEnds, index);
            return None;
        }
        Some(fan_out)
    }

    /// Passes this core's part of a snapshot to the writer, and replies to the clients of a
    /// finished snapshot.
    pub(crate) fn tend_snapshot(&mut self, now: Now, actions: &mut Actions) {
        self.wake(Until::SnapshotEnds, now);
        if self.ongoing.parked.has(Until::LastSnapshot)
            && self.shared.snapshots.under_way().is_none()
            && self.shared.snapshots.may_be_last(self.cores)
        {
            self.wake(Until::LastSnapshot, now);
        }
        let Some(number) = self.shard.snapshot_under_way() else {
            return;
        };
        let snapshots = &self.shared.snapshots;
        if snapshots.under_way() != Some(number) || snapshots.is_given_up(number) || self.draining {
            return self.shard.give_up_snapshot();
        }
        let mut tell = |piece| actions.snapshot.push(SnapshotPart { number, piece });
        if let Some(cut) = self.shard.take_snapshot_cut() {
            tell(Piece::Cut(cut));
        }
        if let Some((bytes, is_last)) = self.shard.take_snapshot_bytes(INDEX_BYTES_MIN) {
            tell(Piece::Index(bytes, is_last));
        }
        self.background_due = true;
    }

    /// The node-wide ID of a local client that has requested a final snapshot.
    fn holder_of(&self, conn: ConnId) -> u64 {
        let generation = u64::from(conn.generation) & 0xffff;
        (u64::from(self.id.0) + 1) << 48 | generation << 32 | u64::from(conn.index)
    }

    /// Ends the write pause for a final snapshot that will never start, because its client on this
    /// core has disconnected or moved on.
    pub(crate) fn release_lost_hold(&self) {
        let snapshots = &self.shared.snapshots;
        let Some(holder) = snapshots.holder() else { return };
        let is_of_this_core = holder >> 48 == u64::from(self.id.0) + 1;
        if !is_of_this_core
            || snapshots.under_way().is_some()
            || self.ongoing.parked.has(Until::SnapshotEnds)
        {
            return;
        }
        let waits = |session: &Session| {
            self.holder_of(session.conn) == holder
                && (matches!(session.halt, Halt::Snapshot | Halt::Barrier) || session.backlogged)
        };
        if !self.sessions().any(waits) {
            snapshots.release_writes(holder);
        }
    }

    /// Adds this core's writes since the last call to the node's counter.
    pub(crate) fn count_writes(&mut self) {
        let writes = self.shard.stats.writes;
        // `CONFIG RESETSTAT` resets the counter.
        let before = std::mem::replace(&mut self.ongoing.writes_counted, writes);
        self.shared.snapshots.count_writes(if writes < before { writes } else { writes - before });
    }

    /// Requests a background compaction of the pool, as far as that is worthwhile, and a
    /// checkpoint.
    pub fn rewrite_pool(&mut self) {
        self.durability.checkpointing.request();
        self.shard.purge();
    }

    /// Replies to a client if its snapshot has finished.
    pub(crate) fn end_save(&mut self, index: u32, Saving { number, after }: Saving) {
        let ended = self.shared.snapshots.has_ended(number);
        let Some(is_saved) = ended.or(self.draining.then_some(false)) else {
            return self.ongoing.parked.add_command(Until::SnapshotEnds, index);
        };
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        let mut reply = Vec::new();
        let mut writer = Reply::new(&mut reply, fan_out.terms.protocol);
        match (is_saved, after) {
            (true, AfterSnapshot::ShutDown(how)) => {
                tracing::warn!("shutting down: the final snapshot is on disk");
                if self.shared.snapshots.holder().is_some() {
                    // Writes stay paused, whether or not the client waits for the shutdown.
                    self.shared.snapshots.hold_writes(Snapshots::NODE);
                }
                self.kill(fan_out.conn, true);
                self.shut_down(how);
            }
            (true, _) => writer.ok(),
            (false, AfterSnapshot::ShutDown(_)) => {
                tracing::warn!("Error trying to save the DB, can't exit.");
                let holder = match fan_out.conn {
                    NOBODY => Snapshots::NODE,
                    conn => self.holder_of(conn),
                };
                self.shared.snapshots.release_writes(holder);
                writer.error_line("ERR Errors trying to SHUTDOWN. Check logs.");
            }
            (false, _) => writer.error_line("ERR the snapshot failed; the log says why"),
        }
        if !is_saved {
            self.metrics.stats.failed_call(table::row(fan_out.terms.spec));
        }
        self.end_fan_out(&fan_out, reply);
    }
}
