//! How fast the records of each sealed extent are dying, as compaction's searches have seen it.
//!
//! An *extent* is the log's unit of allocation. Time is in *turnovers*: one has passed when as many
//! bytes have died as the log has live ones. So an average record dies at the rate 1. A search
//! measures the rates of the extents that it visits, and the death of a record costs nothing here.
//!
//! Only a low rate counts for new records: those that outlive the others are copied sooner, which
//! separates them. A high one would keep several dead versions of each hot key. Only a high rate
//! counts for copies: they should not be mixed with younger ones just before they die.

use crate::extent::{Extent, ExtentId};
use crate::layout::ExtentKind;

/// The shortest time over which a rate is measured, in turnovers. An extent of a queue dies within
/// a few such periods.
const PERIOD_MIN: f64 = 1.0 / 32.0;
/// The lowest rate that counts for an extent of new records.
const NEW_RECORDS_RATE_MIN: f64 = 0.5;

/// The last sample of each extent, by index.
#[derive(Default)]
pub(super) struct DeathRates(Vec<RateSample>);

#[derive(Clone, Copy, Default)]
struct RateSample {
    /// The use of the extent that it belongs to.
    sequence: u64,
    /// The log's `bytes_died` and the extent's data at the start of the current period.
    time: u64,
    data_bytes: u64,
    /// The bytes that died in the last period, and its length. That is 0 before one has ended.
    died_bytes: u64,
    period: f64,
}

impl DeathRates {
    /// The rate of an extent, or 1 unless it is known to differ. `time` is the log's `bytes_died`,
    /// and `turnover` the length of one.
    pub(super) fn measure(
        &mut self,
        (id, extent): (ExtentId, &Extent),
        time: u64,
        turnover: f64,
    ) -> f64 {
        if self.0.len() <= id.index() {
            self.0.resize(id.index() + 1, RateSample::default());
        }
        let (last, sequence) = (&mut self.0[id.index()], extent.sequence);
        let data_bytes = extent.live_bytes - extent.tombstone_bytes;
        let period = time.saturating_sub(last.time) as f64 / turnover;
        if last.sequence != sequence {
            *last = RateSample { sequence, time, data_bytes, ..RateSample::default() };
        } else if period >= PERIOD_MIN {
            let died_bytes = last.data_bytes.saturating_sub(data_bytes);
            *last = RateSample { sequence, time, data_bytes, died_bytes, period };
        }
        if last.period == 0.0 {
            return 1.0;
        }
        let rate = |bytes: u64| bytes as f64 / last.period / extent.live_bytes.max(1) as f64;
        if extent.kind == ExtentKind::Compacted {
            return rate(last.died_bytes).max(1.0);
        }
        // Among few records, often none dies in a period by chance.
        let margin = 2 * extent.used_bytes / extent.record_count.max(1);
        rate(last.died_bytes + margin).clamp(NEW_RECORDS_RATE_MIN, 1.0)
    }
}
