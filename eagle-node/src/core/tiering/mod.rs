//! Commands on *cold* records, which are on the disk and not in memory
//! ([`eagle_shard::tiering`]). Such a command waits, and the core serves other clients.
//!
//! ```text
//!  request ─▶ are its records in memory? ─ yes ─▶ served as usual
//!                ▲         └ no ─▶ parked ─▶ `CoreActions::disk_ops`
//!                └─────────────────────────── `CoreEvent::DiskOpDone`
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `parked` | the requests that wait for a read, in a queue for each client |
//! | `plan` | which records each kind of request needs |
//!
//! Invariants:
//! - A request is checked before it changes anything, so nothing is ever rolled back.
//! - A parked request waits only for the disk, so it adds no deadlock, even if its transaction
//!   holds locks.
//! - A client's requests to a shard are served in order.

pub(crate) mod parked;
pub(crate) mod plan;

use eagle_pmem::RecordPins;
use eagle_shard::shard::Shard;

use self::parked::ParkedRequests;
use crate::{
    core::{Core, event::CoreActions},
    origin::{NO_CLIENT, TurnTime},
};

/// A read error is logged at most this often, in microseconds.
const ERROR_LOG_PERIOD_US: u64 = 1_000_000;
/// How long a session waits before it checks again whether its keys are in memory.
const RETRY_US: u64 = 200;
/// With `DEBUG COLD ALL`, how long the cache stays for such a session.
const RETRY_GRACE_US: u64 = 20_000;

/// What `DEBUG COLD` does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DebugColdMode {
    /// Makes all synced records cold, once.
    Now,
    /// Does that after each turn, and lets commands treat all other records as cold too.
    All,
    /// Ends `All`.
    Off,
}

/// A core's waits for the disk.
#[derive(Debug, Default)]
pub(crate) struct DiskWaits {
    parked: ParkedRequests,
    /// The pins of requests that wait elsewhere: in the lock table, or blocked on a key.
    retry_pins: Vec<RecordPins>,
    /// The hashes of the keys that are locked for such blocked clients.
    ready_key_locks: Vec<u64>,
    /// Such requests exist. They are tried again after each read.
    has_retries: bool,
    /// The error line for the request that is being served, in place of running it.
    failure: Option<&'static str>,
    /// When each operation in flight started, by its number, in monotonic microseconds.
    started_us: Vec<u64>,
    /// The total duration of the reads, in microseconds.
    pub(crate) read_us: u64,
    next_error_log_us: u64,
    /// The stalls whose pages were released.
    released_stalls: u64,
    /// `DEBUG COLD ALL` is on, and may empty the cache from this time on.
    all_cold_from_us: Option<u64>,
}

impl DiskWaits {
    /// Whether no request is parked.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.parked.is_empty()
    }

    /// The number of parked requests.
    pub(crate) fn waiting_count(&self) -> u64 {
        self.parked.len() as u64
    }

    /// Takes the error line if the request that is being served must not run.
    #[inline]
    pub(crate) fn take_failure(&mut self) -> Option<&'static str> {
        self.failure.take()
    }
}

/// Whether requests must be checked before they are served.
#[inline(always)]
pub(crate) fn is_active(core: &Core) -> bool {
    core.engine.shard.has_cold_data() || !core.ongoing.disk_waits.is_empty()
}

/// Locks a free key until its blocked clients, which wait for the disk, are tried again. A command
/// that needs fewer records would otherwise overtake them.
pub(crate) fn lock_ready_key(core: &mut Core, key: &[u8]) {
    debug_assert!(core.ongoing.disk_waits.has_retries, "only a retry releases the lock");
    eagle_pmem::reached!("ready_key_awaits_fetch");
    let hash = core.hash_key(key).hashed.hash.raw();
    core.engine.locks.lock((core.id, NO_CLIENT), true, &[hash]);
    core.ongoing.disk_waits.ready_key_locks.push(hash);
}

/// Handles the end of an operation from [`CoreActions::disk_ops`].
pub(super) fn on_disk_op_done(
    core: &mut Core,
    number: u32,
    result: Result<&[u8], i32>,
    now: TurnTime,
) {
    let waits = &mut core.ongoing.disk_waits;
    if result.is_ok_and(|bytes| !bytes.is_empty()) {
        waits.read_us += now.mono_us.saturating_sub(waits.started_us[number as usize]);
    }
    core.engine.shard.finish_disk_op(number, result);
    waits.parked.wake(core.engine.shard.take_fetched());
    core.engine.background_due = true;
    if core.ongoing.offloads.has_running() {
        // A slice may wait for this read.
        core.ongoing.memory_retry_us = core.ongoing.memory_retry_us.and(Some(now.mono_us));
    }
    for failure in core.engine.shard.take_read_failures() {
        if now.mono_us >= waits.next_error_log_us {
            waits.next_error_log_us = now.mono_us + ERROR_LOG_PERIOD_US;
            tracing::error!("The pool of shard {} cannot be read at {failure}", core.id.0);
        }
    }
}

/// Whether the core needs a turn to start reads, or to serve requests whose reads have ended.
#[inline]
pub(super) fn has_work(core: &Core) -> bool {
    core.engine.shard.has_disk_ops() || core.ongoing.disk_waits.parked.has_woken()
}

/// Serves the requests whose reads have ended.
#[inline]
pub(super) fn resume(core: &mut Core, now: TurnTime) {
    if core.ongoing.disk_waits.parked.has_woken() {
        resume_woken(core, now);
    }
}

fn resume_woken(core: &mut Core, now: TurnTime) {
    let waits = &mut core.ongoing.disk_waits;
    let retries = waits.parked.take_any_read_ended() && std::mem::take(&mut waits.has_retries);
    if retries {
        waits.retry_pins.drain(..).for_each(|pins| core.engine.shard.unpin_records(pins));
        core.engine.locks.unlock(&std::mem::take(&mut waits.ready_key_locks));
        // Blocked clients precede the requests that have waited for the same records.
        core.serve_unlocked_ready_keys(now);
    }
    parked::serve_woken(core, now);
    if retries {
        core.engine.locks.wake_all();
        core.serve_lock_waiters(now);
    }
}

/// At the end of a turn: hands the queued reads to the runtime.
#[inline]
pub(super) fn end_turn(core: &mut Core, now: TurnTime, actions: &mut CoreActions) {
    if core.engine.shard.has_cold_data() || core.engine.shard.has_disk_ops() {
        start_disk_ops(core, now, actions);
    }
}

fn start_disk_ops(core: &mut Core, now: TurnTime, actions: &mut CoreActions) {
    let waits = &mut core.ongoing.disk_waits;
    while let Some((number, op)) = core.engine.shard.next_disk_op() {
        let len = waits.started_us.len().max(number as usize + 1);
        waits.started_us.resize(len, 0);
        waits.started_us[number as usize] = now.mono_us;
        actions.disk_ops.push((number, op));
    }
    // Some reads turn out to need no disk.
    waits.parked.wake(core.engine.shard.take_fetched());
    core.engine.background_due |= waits.parked.has_woken();
    // An offloaded command reads in slices, and pins nothing between them.
    let is_idle = waits.is_empty() && !waits.has_retries && !core.ongoing.offloads.has_running();
    if is_idle && waits.all_cold_from_us.is_some_and(|from_us| from_us <= now.mono_us) {
        make_all_cold(&mut core.engine.shard);
    }
}

fn make_all_cold(shard: &mut Shard) {
    shard.make_unused_extents_cold();
    shard.treat_all_as_cold();
}

/// The periodic work.
pub(super) fn tick(core: &mut Core) {
    core.engine.shard.age_loaded_extents();
    let (waits, stalls) = (&mut core.ongoing.disk_waits, core.engine.shard.cold_stats().stalls);
    // Pins may be released after the last read has ended, as by a slice or an index build.
    waits.parked.wake_deferred(waits.has_retries);
    if std::mem::replace(&mut waits.released_stalls, stalls) != stalls
        && core.engine.shard.is_tiered()
    {
        core.engine.shard.release_cold_pages();
    }
}

/// Runs `DEBUG COLD` on a core.
pub fn debug_cold(core: &mut Core, mode: DebugColdMode) {
    match mode {
        DebugColdMode::Now => core.engine.shard.make_extents_cold(|_| true),
        DebugColdMode::All => {
            core.ongoing.disk_waits.all_cold_from_us = Some(0);
            make_all_cold(&mut core.engine.shard);
        }
        DebugColdMode::Off => {
            core.ongoing.disk_waits.all_cold_from_us = None;
            core.engine.shard.stop_treating_as_cold();
        }
    }
}
