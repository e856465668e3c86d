//! A log-linear latency histogram. It is accurate to within 1/16, which is enough for percentiles,
//! and also tracks the sum.
//!
//! ```text
//!  ns   0 .. 1024   one bucket for all below about a microsecond
//!       1024 .. 2048 │ 16 buckets │ 2048 .. 4096 │ 16 buckets │ ...  up to [`NS_MAX`], and one for all above
//! ```
//!
//! Recording takes two additions. Memory is 4 KiB for each command that was ever called.

/// The number of powers of two that are covered.
const OCTAVES: usize = 30;
/// Buckets per power of two.
const STEPS: usize = 1 << STEP_BITS;
const STEP_BITS: u32 = 4;
/// Durations below 2^10 ns share one bucket.
const FLOOR_BITS: u32 = 10;
const BUCKETS: usize = 1 + OCTAVES * STEPS + 1;
/// Durations from this many nanoseconds on (18 minutes) share one bucket.
pub const NS_MAX: u64 = 1 << (FLOOR_BITS as usize + OCTAVES);

/// The distribution of a command's call durations.
#[derive(Clone, Debug)]
pub struct Histogram {
    counts: Box<[u64]>,
    sum_ns: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { counts: Box::new([0; BUCKETS]), sum_ns: 0 }
    }
}

/// The index of a histogram bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatencyBucket(usize);

impl LatencyBucket {
    /// The bucket for a duration in nanoseconds.
    #[must_use]
    pub fn from_ns(ns: u64) -> Self {
        if ns < 1 << FLOOR_BITS {
            return Self(0);
        }
        if ns >= NS_MAX {
            return Self(BUCKETS - 1);
        }
        let octave = ns.ilog2();
        let step = (ns >> (octave - STEP_BITS)) as usize & (STEPS - 1);
        Self(1 + (octave - FLOOR_BITS) as usize * STEPS + step)
    }

    /// Its inclusive upper bound, in nanoseconds.
    fn upper_bound_ns(self) -> u64 {
        match self.0 {
            0 => (1 << FLOOR_BITS) - 1,
            last if last == BUCKETS - 1 => NS_MAX,
            inner => {
                let (octave, step) = ((inner - 1) / STEPS, (inner - 1) % STEPS);
                let width = 1u64 << (FLOOR_BITS as usize + octave - STEP_BITS as usize);
                (STEPS + step + 1) as u64 * width - 1
            }
        }
    }
}

impl Histogram {
    /// Stands in for one that a report leaves out. It cannot record.
    pub(crate) fn without_buckets() -> Self {
        Self { counts: Box::new([]), sum_ns: 0 }
    }

    /// Records a duration in nanoseconds, which must belong to `bucket`.
    #[inline]
    pub fn record(&mut self, bucket: LatencyBucket, ns: u64) {
        self.counts[bucket.0] += 1;
        self.sum_ns += ns;
    }

    /// Records a duration in microseconds.
    pub fn record_us(&mut self, us: u64) {
        let ns = us.saturating_mul(1000);
        self.record(LatencyBucket::from_ns(ns), ns);
    }

    /// Adds the counts of another histogram.
    pub fn add(&mut self, other: &Self) {
        for (own, other) in self.counts.iter_mut().zip(other.counts.iter()) {
            *own += *other;
        }
        self.sum_ns += other.sum_ns;
    }

    /// The samples recorded since `older`. If any count has decreased, the histogram was reset, and
    /// all samples are new.
    #[must_use]
    pub fn since(&self, older: &Self) -> Self {
        let pairs = || self.counts.iter().zip(older.counts.iter());
        if pairs().any(|(own, older)| own < older) {
            return self.clone();
        }
        let mut newer = Self::default();
        newer.counts.iter_mut().zip(pairs()).for_each(|(new, (own, older))| *new = own - older);
        newer.sum_ns = self.sum_ns.saturating_sub(older.sum_ns);
        newer
    }

    /// The number of samples.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The sum of all samples, in nanoseconds.
    #[must_use]
    pub fn sum_ns(&self) -> u64 {
        self.sum_ns
    }

    /// The upper bound in nanoseconds and the count of each non-empty bucket.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        let counted = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        counted.map(|(index, count)| (LatencyBucket(index).upper_bound_ns(), *count))
    }

    /// Power-of-two bounds in nanoseconds, each with the number of samples below it.
    pub fn cumulative_buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        let mut seen = self.counts[0];
        let octaves = self.counts[1..BUCKETS - 1].as_chunks::<STEPS>().0.iter();
        let above = octaves.enumerate().map(move |(octave, counts)| {
            seen += counts.iter().sum::<u64>();
            (1 << (FLOOR_BITS as usize + octave + 1), seen)
        });
        std::iter::once((1 << FLOOR_BITS, self.counts[0])).chain(above)
    }

    /// The duration at this percentile, in nanoseconds; 0 if there are no samples.
    #[must_use]
    pub fn percentile_ns(&self, percent: f64) -> u64 {
        // As in HdrHistogram, cover at least one sample.
        let wanted = ((percent / 100.0 * self.total() as f64).round() as u64).max(1);
        let mut seen = 0;
        for (index, count) in self.counts.iter().enumerate() {
            seen += count;
            if seen >= wanted {
                return LatencyBucket(index).upper_bound_ns();
            }
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bucket_is_at_most_a_sixteenth_wide() {
        // No gaps or overlaps, from one nanosecond to beyond the maximum.
        let mut before = LatencyBucket::from_ns(0);
        let mut ns = 1;
        while ns < 2 * NS_MAX {
            let bucket = LatencyBucket::from_ns(ns);
            assert!(bucket.0 >= before.0 && bucket.0 < BUCKETS);
            if bucket.0 > 0 && ns < NS_MAX {
                assert!(
                    bucket.upper_bound_ns() >= ns && bucket.upper_bound_ns() - ns <= ns / 16,
                    "{ns} in {bucket:?}"
                );
                assert_eq!(LatencyBucket::from_ns(bucket.upper_bound_ns()), bucket);
                assert_ne!(LatencyBucket::from_ns(bucket.upper_bound_ns() + 1), bucket);
            }
            before = bucket;
            ns += 1 + ns / 37;
        }
    }

    #[test]
    fn percentiles_are_those_of_the_calls() {
        // 98 calls of 2 us, one of 50 us and one of 9 ms, spread over two histograms.
        let (mut one, mut other) = (Histogram::default(), Histogram::default());
        assert_eq!(one.percentile_ns(50.0), 0);
        for _ in 0..49 {
            one.record_us(2);
            other.record_us(2);
        }
        one.record_us(50);
        other.record_us(9_000);
        one.add(&other);
        let near = |percent: f64, ns: u64| {
            let found = one.percentile_ns(percent);
            assert!(found >= ns && found <= ns + ns / 16, "p{percent}: {found}, not {ns}");
        };
        near(0.0, 2_000);
        near(50.0, 2_000);
        near(98.0, 2_000);
        near(99.0, 50_000);
        near(99.9, 9_000_000);
        near(100.0, 9_000_000);
        assert_eq!((one.total(), one.sum_ns()), (100, 98 * 2_000 + 50_000 + 9_000_000));
    }

    #[test]
    fn since_returns_only_newer_samples() {
        // 3 calls, then 2 more. After a reset, all samples are new.
        let mut histogram = Histogram::default();
        [5, 5, 9_000].into_iter().for_each(|us| histogram.record_us(us));
        let older = histogram.clone();
        [5, 70].into_iter().for_each(|us| histogram.record_us(us));
        let newer = histogram.since(&older);
        assert_eq!((newer.total(), newer.sum_ns()), (2, 75_000));
        assert_eq!(newer.percentile_ns(100.0), LatencyBucket::from_ns(70_000).upper_bound_ns());
        let mut reset = Histogram::default();
        reset.record_us(5);
        assert_eq!(reset.since(&older).total(), 1);
    }

    #[test]
    fn cumulative_buckets_double_and_count_smaller_samples() {
        // Samples on both sides of bounds, at zero, and beyond the maximum.
        let mut histogram = Histogram::default();
        for ns in [0, 1023, 1024, 2047, 2048, (1 << 20) - 1, 1 << 20, NS_MAX] {
            histogram.record(LatencyBucket::from_ns(ns), ns);
        }
        let below: Vec<(u64, u64)> = histogram.cumulative_buckets().collect();
        assert_eq!(below[..3], [(1024, 2), (2048, 4), (4096, 5)]);
        assert_eq!(below[10..12], [(1 << 20, 6), (1 << 21, 7)]);
        assert_eq!(below.last(), Some(&(NS_MAX, 7)));
        assert!(below.windows(2).all(|pair| pair[1].0 == 2 * pair[0].0));
    }
}
