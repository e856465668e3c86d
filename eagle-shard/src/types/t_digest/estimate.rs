//! Estimates from a t-digest. They are exact while all centroids have weight 1.
//!
//! Ranks are continuous: the smallest observation covers those from 0 to 1. The value is a
//! piecewise linear function of the rank, through the middle of each heavier centroid.

use super::value::{Centroid, TDigest, interpolate};
use crate::{error::Error, types::sketch::SketchView};

/// A centroid so many times lighter than both neighbors is among their observations, not between
/// them. Interpolation skips it.
const SKIPPED_WEIGHT_RATIO: u64 = 4;

/// The distribution of a digest that has observations.
pub(super) struct RankCurve {
    /// The number of observations.
    pub(super) total: f64,
    pub(super) min: f64,
    pub(super) max: f64,
    /// Ranks and values, both ascending.
    points: Vec<(f64, f64)>,
    centroids: Vec<Centroid>,
}

impl RankCurve {
    /// Lets `visit` read the curve of a digest, which is cached. An empty digest has none.
    pub(super) fn read(
        view: &SketchView<'_>,
        visit: &mut dyn FnMut(Option<&Self>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let derive = || {
            let curve = Self::new(TDigest::load(view)?);
            let len = curve.as_ref().map_or(0, |it| it.points.capacity() + it.centroids.capacity());
            Ok((curve, len * size_of::<Centroid>()))
        };
        // A write raises the weight in the header, or replaces the whole collection.
        view.with_derived(derive, |curve| visit(curve.as_ref()))
    }

    fn new(mut digest: TDigest) -> Option<Self> {
        // Recent observations overlap the heavier centroids. Only this copy is compressed.
        if digest.header.weight > digest.centroids.len() as u64 {
            digest.compress();
        }
        let TDigest { header, centroids } = digest;
        let (mut points, mut total) = (vec![(0.0, header.min)], 0.0);
        for (nth, &Centroid { mean, weight }) in centroids.iter().enumerate() {
            let is_heavier = |at: usize| {
                centroids.get(at).is_some_and(|other| other.weight > SKIPPED_WEIGHT_RATIO * weight)
            };
            match weight {
                _ if nth > 0 && is_heavier(nth - 1) && is_heavier(nth + 1) => {}
                1 => points.extend([(total, mean), (total + 1.0, mean)]),
                _ => points.push((total + weight as f64 / 2.0, mean)),
            }
            total += weight as f64;
        }
        points.push((total, header.max));
        (total > 0.0).then_some(Self { total, min: header.min, max: header.max, points, centroids })
    }

    pub(super) fn value_at(&self, rank: f64) -> f64 {
        if rank < 1.0 {
            return self.min;
        } else if rank >= self.total - 1.0 {
            return self.max;
        }
        let next = self.points.partition_point(|point| point.0 <= rank);
        let ((start, low), (end, high)) = (self.points[next - 1], self.points[next]);
        interpolate(low, high, (rank - start) / (end - start))
    }

    /// The number of smaller observations, plus half that of equal ones.
    pub(super) fn rank_of(&self, value: f64) -> f64 {
        if value < self.min {
            return 0.0;
        } else if value > self.max {
            return self.total;
        }
        let (start, low) = self.points[self.points.partition_point(|point| point.1 <= value) - 1];
        let (end, high) = self.points[self.points.partition_point(|point| point.1 < value)];
        if low == high {
            return start.midpoint(end);
        }
        let scale = if (high - low).is_finite() { 1.0 } else { 0.5 };
        interpolate(start, end, (value * scale - low * scale) / (high * scale - low * scale))
    }

    /// The mean of the observations that are at least partly between two quantiles.
    pub(super) fn trimmed_mean(&self, low: f64, high: f64) -> f64 {
        let (first, end) = ((low * self.total).floor(), (high * self.total).ceil());
        let sum = |divisor: f64| {
            let (mut sum, mut before) = (0.0, 0.0_f64);
            for centroid in &self.centroids {
                let after = before + centroid.weight as f64;
                sum += centroid.mean / divisor * (after.min(end) - before.max(first)).max(0.0);
                before = after;
            }
            sum
        };
        // Dividing last rounds less, but the sum may overflow.
        let mean = sum(1.0) / (end - first);
        if mean.is_finite() { mean } else { sum(end - first) }
    }
}
