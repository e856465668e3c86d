//! The configurable parameters of values that a command creates without giving them.

use super::stream::ProducerStats;

/// The defaults for new Bloom filters and streams.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ValueDefaults {
    /// The capacity of a Bloom filter (`bf-initial-size`).
    pub bloom_capacity: u32,
    /// Its false positive rate (`bf-error-rate`).
    pub bloom_error_rate: f64,
    /// Its expansion factor, 0 for a fixed size (`bf-expansion-factor`).
    pub bloom_expansion: u32,
    /// Seconds that a stream keeps idempotent IDs (`stream-idmp-duration`).
    pub idmp_duration_s: u64,
    /// Maximum idempotent IDs per producer (`stream-idmp-maxsize`).
    pub idmp_ids_max: u64,
}

impl ValueDefaults {
    /// The defaults of a server that configures none.
    pub const STANDARD: Self = Self {
        bloom_capacity: 100,
        bloom_error_rate: 0.01,
        bloom_expansion: 2,
        idmp_duration_s: ProducerStats::DEFAULT_LIMIT,
        idmp_ids_max: ProducerStats::DEFAULT_LIMIT,
    };

    /// The producer settings of a new stream. Standard ones are not stored.
    pub(crate) fn producer_settings(&self) -> ProducerStats {
        let (duration_s, ids_max) = (self.idmp_duration_s, self.idmp_ids_max);
        if [duration_s, ids_max] == [ProducerStats::DEFAULT_LIMIT; 2] {
            ProducerStats::default()
        } else {
            ProducerStats { duration_s, ids_max, ..ProducerStats::default() }
        }
    }
}
