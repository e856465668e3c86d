//! When an extent is worth compacting, while space is not short.
//!
//! Keeping an *extent* (the log's unit of allocation) wastes memory, and compacting it costs the
//! copies of its live records. It is *overdue* when the first has exceeded the second:
//!
//! ```text
//!  dead bytes × the mean time since they died  ≥  price × live bytes × their death rate
//! ```
//!
//! Time is in *turnovers*: one has passed when as many bytes have died as the log has live ones. So
//! the extents of a few hot keys go almost at once, however much cold data there is. Cold extents
//! go at a small share of dead bytes, but rarely.
//!
//! The death rate is 1 for average records, and is measured for each extent. It lets the
//! oldest nodes of capped collections die by themselves. Their copies would die just as soon, and
//! leave dead space among those of younger records, which would be copied again for it.
//!
//! Uniform overwrites are the worst case:
//!
//! ```text
//!  price   dead share of a victim   of the log   bytes written for one
//!  0.15    37 %                     21 %         2.7
//!  0.4     50 %                     28 %         2
//!  1       63 %                     37 %         1.6
//!  4       80 %                     50 %         1.25
//! ```

use eagle_pmem::{CopyPrices, ExtentId};

use super::{EXTENTS_MIN, write_load::MODERATE_WRITE_RATE};
use crate::shard::Shard;

/// The price while the core and the disk have time.
const PRICE_USUAL: f64 = 0.4;
/// The same once dead space takes the shard beyond its share of `maxmemory`.
const PRICE_MIN: f64 = 0.15;
/// The price of an extent that is nearly dead, under any load. It only spares those that are dying.
const PRICE_NEARLY_DEAD: f64 = 0.05;
/// The price on a busy core. With a pool, overwriting one of 300,000 keys in pipelines of 32 takes
/// 0.72 us of CPU time at the second, and 0.82 at the first.
const PRICE_BUSY_IN_MEMORY: f64 = 1.0;
const PRICE_MAX: f64 = 4.0;

/// Dead records, and likewise tombstones, may take this percentage of their sum with the data.
/// Above it, extents are compacted at any price. Dropping tombstones may copy all data.
const DEAD_PERCENT_MAX: u64 = 35;
/// The same at the higher prices of a busy core or disk.
const DEAD_PERCENT_MAX_BUSY: u64 = 50;
/// The same for dead records at the usual price, where this is the worst steady state. After a bulk
/// load all extents age together, so they would become overdue too late.
const DEAD_PERCENT_MAX_USUAL: u64 = 28;

impl Shard {
    /// Whether a walk is in progress for an overdue extent. Starts one if there is such an extent.
    pub(super) fn has_overdue_walk(&mut self, is_idle: bool) -> bool {
        if self.compactor.is_overdue && self.compactor.is_compacting() {
            return true;
        }
        // A search visits many extents, so a failed one waits for a change.
        let stamp = Some(self.log.victim_stamp());
        if self.compactor.failed_searches[usize::from(is_idle)] == stamp
            || self.tiered_dead_percent_max().is_some()
            || !self.may_start_background_walk()
        {
            return false;
        }
        let Some(victim) = self.overdue_extent(is_idle) else {
            self.compactor.failed_searches[usize::from(is_idle)] = stamp;
            return false;
        };
        // An earlier walk has to end first.
        if !self.compactor.is_compacting() {
            self.start_walk(victim);
        }
        self.compactor.is_overdue = true;
        true
    }

    fn overdue_extent(&self, is_idle: bool) -> Option<ExtentId> {
        let usage = self.log.usage();
        if usage.extents as u64 <= EXTENTS_MIN {
            return None;
        }
        let small = self.small_log_bytes();
        let turnover = (usage.bytes_live - usage.bytes_tombstones + small) as f64;
        // Unsynced extents cannot be compacted yet. Fuller ones would be in their place.
        let pending = self.log.bytes_dead_pending().min(usage.bytes_dead);
        let price = self.copy_price(is_idle);
        let percent =
            if price <= PRICE_BUSY_IN_MEMORY { DEAD_PERCENT_MAX } else { DEAD_PERCENT_MAX_BUSY };
        let tolerated = if self.config.is_memory_only { 0 } else { 2 * small };
        let settled = (usage.bytes - pending).saturating_sub(usage.bytes_tombstones);
        let dead_percent = if price <= PRICE_USUAL { DEAD_PERCENT_MAX_USUAL } else { percent };
        let bound = tolerated.max(settled * dead_percent / 100);
        let is_late = usage.bytes_dead - pending > bound && !self.log.compaction_skips_pinned();
        let usual = if is_late { 0.0 } else { price };
        // A cache evicts whole extents, so the others seem to last although their turn will come.
        let uses_death_rates = !self.evicts_during_compaction();
        let prices =
            CopyPrices { turnover, uses_death_rates, usual, nearly_dead: PRICE_NEARLY_DEAD };
        self.log.pick_overdue(prices).or_else(|| {
            let is_due = usage.bytes_tombstones > (2 * small).max(usage.bytes_live * percent / 100)
                && !self.log.compaction_skips_pinned();
            is_due.then(|| self.log.extent_blocking_tombstones())?
        })
    }

    /// A turnover is so much longer. In a small log, most records would be copied just before they
    /// die, to save a few megabytes. Shards share this allowance, unless they write it quickly.
    fn small_log_bytes(&self) -> u64 {
        let extent = self.config.extent_size as u64;
        let share = EXTENTS_MIN.div_ceil(self.config.shard_count.into());
        self.compactor.write_load.recent_bytes().clamp(share * extent, EXTENTS_MIN * extent)
    }

    /// Whether so many bytes of garbage should not wait for the periodic *epoch*, in which all
    /// shards sync to make their transactions stable. A log with transactions, such as a replica's
    /// batches, would otherwise keep all that is written in a second or two.
    pub(crate) fn is_worth_an_epoch(&self, bytes: u64) -> bool {
        bytes > EXTENTS_MIN * self.config.extent_size as u64
            && bytes * 100 > self.log.usage().bytes_live * DEAD_PERCENT_MAX
    }

    fn copy_price(&self, is_idle: bool) -> f64 {
        match (is_idle, self.config.is_memory_only) {
            (true, true) => PRICE_MIN,
            (false, true) => PRICE_BUSY_IN_MEMORY,
            (false, false) => PRICE_MAX,
            (true, false) => {
                // The shards share a disk. Above a moderate rate, the price rises with its square,
                // so that the copies take about the same bandwidth, and leave the rest to clients.
                let rate = self.compactor.write_load.rate() * u64::from(self.config.shard_count);
                let load = (rate as f64 / MODERATE_WRITE_RATE as f64).max(1.0);
                // A cache always exceeds its share, so its operator has planned for that.
                let is_short = self.exceeds_memory_share() && !self.evicts_during_compaction();
                let price = if is_short { PRICE_MIN } else { PRICE_USUAL };
                PRICE_MAX.min(price * load * load)
            }
        }
    }
}
