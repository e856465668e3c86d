//! A core's part in the key journal ([`crate::shared::replication::key_journal`]): it records the
//! keys that change, and finds the *points* before which all changes are settled.
//!
//! ```text
//!  key changes ─▶ journal ─▶ it is unlocked ─▶ the log is written ─▶ point, after the stream's batch
//! ```
//!
//! A transaction is committed and propagated before its keys are unlocked. So a key that is still
//! locked at a point is recorded again after it.
//!
//! Recording starts when the node has replicas. It continues without them, also after a restart,
//! for as long as the points may serve a rewind.

use eagle_pmem::LogPosition;
use eagle_shard::{
    call::DbId,
    keyspace::change::{EventClass, KeyEvent},
};

use crate::{
    engine::ShardEngine,
    shared::replication::key_journal::{CoreJournal, JournalPoint},
};

/// While keys are locked, a point is attempted after this many words of the journal.
const LOCKED_INTERVAL_WORDS: u64 = 2048;
/// The most locked keys that are recorded again for a point.
const LOCKED_KEYS_MAX: usize = 128;
/// A point that is this many words ahead of the last is sent even if the stream has nothing else.
const UNSENT_WORDS_MAX: u64 = 128;

/// The state of a core's journal.
#[derive(Debug, Default)]
pub(crate) struct JournalRecorder {
    is_on: bool,
    /// The points of the last process have not been compared with the recovered log.
    is_unverified: bool,
    /// The position of the last point. `None` if a transaction may have changes that are not
    /// recorded after it.
    settled: Option<u64>,
    last_attempt: u64,
    /// A point that waits until the log is written up to this position.
    unwritten: Option<(LogPosition, JournalPoint)>,
    ready: Option<JournalPoint>,
    /// The position of the last point that was sent. `None` if the stream has had none.
    sent: Option<u64>,
}

impl JournalRecorder {
    /// Whether changes are recorded.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// The stream may have a new replication ID, which needs its own first point.
    pub(super) fn restart_points(&mut self) {
        self.sent = None;
    }

    fn check_written(&mut self, written: LogPosition) {
        if let Some((_, point)) = self.unwritten.take_if(|(position, _)| *position <= written) {
            self.ready = Some(point);
        }
    }
}

/// Continues the journal of the last process, and sets which changes a new core's shard reports.
pub(crate) fn resume(engine: &mut ShardEngine) {
    let journal = engine.shared.key_journal.of_core(engine.id);
    let is_on = journal.is_some_and(|it| it.has_points()) && !engine.shard.commits_immediately();
    if let Some(journal) = journal.filter(|_| !is_on) {
        journal.invalidate();
    }
    engine.journal = JournalRecorder { is_on, is_unverified: is_on, ..Default::default() };
    engine.update_change_filter();
}

/// Records the keys of the changes that the shard has reported. This must precede their commit.
#[inline]
pub(crate) fn record_changed_keys(engine: &mut ShardEngine) {
    if engine.journal.is_on && engine.shard.has_changes() {
        append_changed_keys(engine);
    }
}

fn append_changed_keys(engine: &mut ShardEngine) {
    let Some(journal) = engine.shared.key_journal.of_core(engine.id) else { return };
    let mut previous = None;
    for change in engine.shard.changes().iter() {
        if !change.event.class.intersects(EventClass::CHANGE.union(EventClass::INTERNAL)) {
            continue;
        }
        let key = Some((change.db, change.key));
        if change.key.is_empty() && [KeyEvent::FLUSHED, KeyEvent::SWAPPED].contains(&change.event) {
            journal.invalidate();
        } else if std::mem::replace(&mut previous, key) == key
            || journal.append(change.db, change.key)
        {
            continue;
        }
        engine.journal.settled = None;
    }
}

/// At the end of a turn, starts or stops recording, and adds a point to the stream's batch.
#[inline]
pub(crate) fn end_turn(engine: &mut ShardEngine) {
    if engine.journal.is_on || engine.replication.is_on {
        advance(engine);
    }
}

fn advance(engine: &mut ShardEngine) {
    let Some(journal) = engine.shared.key_journal.of_core(engine.id) else { return };
    if engine.is_recovering() {
        return;
    }
    let is_source = engine.replication.is_on && engine.config.replica.primary.is_empty();
    let recorder = &mut engine.journal;
    if std::mem::take(&mut recorder.is_unverified) {
        let recovered = engine.shard.recovered_tail();
        let is_damaged = !engine.shard.recovery_report().damage.is_empty();
        if is_damaged || journal.required_tails().any(|tail| recovered.is_before(tail)) {
            journal.invalidate();
        }
    }
    // On persistent memory a change is durable before its key could be recorded.
    let is_on = is_source && !engine.shard.commits_immediately()
        || recorder.is_on && !engine.shared.primary_link.is_up() && journal.has_points();
    // After a failure, the pool may have a transaction that was left out of the stream.
    let is_on = is_on && !engine.gate.has_failed();
    if is_on != recorder.is_on {
        journal.invalidate();
        *recorder = JournalRecorder { is_on, ..JournalRecorder::default() };
        engine.update_change_filter();
    }
    if is_on && is_source {
        add_point(engine);
    } else {
        engine.journal.restart_points();
    }
}

fn add_point(engine: &mut ShardEngine) {
    let Some(journal) = engine.shared.key_journal.of_core(engine.id) else { return };
    let (written, end) = (engine.gate.watermarks().written, journal.end());
    let is_unlocked = engine.locks.is_empty() && engine.transactions.is_empty();
    let recorder = &mut engine.journal;
    recorder.check_written(written);
    let lacks_point = recorder.sent.is_none() && recorder.ready.is_none();
    if recorder.unwritten.is_none()
        && (lacks_point || recorder.settled != Some(end))
        && (is_unlocked || end >= recorder.last_attempt + LOCKED_INTERVAL_WORDS)
    {
        recorder.last_attempt = end;
        if is_unlocked || record_locked_keys_again(engine, journal).is_some() {
            let tail = engine.shard.log_tail().unwrap_or_default();
            let point = JournalPoint { core: engine.id, position: end, tail };
            let recorder = &mut engine.journal;
            recorder.settled = Some(end);
            recorder.unwritten = Some((engine.shard.log_position(), point));
            recorder.check_written(written);
        }
    }
    let (recorder, stream) = (&mut engine.journal, &mut engine.replication);
    let is_due = |point: &mut JournalPoint| {
        !stream.is_flushed()
            || recorder.sent.is_none_or(|sent| point.position >= sent + UNSENT_WORDS_MAX)
    };
    if let Some(point) = recorder.ready.take_if(is_due) {
        (recorder.sent, stream.pending.journal_point) = (Some(point.position), Some(point));
    }
}

/// Appends the keys since the last point that are still locked. `None` if there is no point to
/// be had that way.
fn record_locked_keys_again(engine: &ShardEngine, journal: CoreJournal<'_>) -> Option<()> {
    let locks = Some(&engine.locks).filter(|locks| !locks.is_empty())?;
    let mut locked: Vec<(u64, DbId, Vec<u8>)> = Vec::new();
    journal.visit_keys(engine.journal.settled?, |db, key| {
        let hash = engine.shard.key(key).hashed.hash.raw();
        let is_same =
            |known: &(u64, DbId, Vec<u8>)| (known.0, known.1, &*known.2) == (hash, db, key);
        if locks.is_locked(hash) && !locked.iter().any(is_same) {
            locked.push((hash, db, key.to_vec()));
        }
        (locked.len() <= LOCKED_KEYS_MAX).then_some(())
    })?;
    locked.iter().all(|(_, db, key)| journal.append(*db, key)).then_some(())
}
