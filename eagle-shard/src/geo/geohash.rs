//! Geohash encoding. A cell is the rectangle of all points whose geohash has the same prefix.
//!
//! A point is stored as its member's score: the 52-bit geohash of its smallest cell. Latitude takes
//! the even bits and longitude the odd bits. So the points in a cell form a range of scores.
//!
//! Each axis is divided into equal *bands*, and a cell is where two bands cross. Scores and decoded
//! coordinates match those of Redis 7.2 in every digit.

use std::ops::Range;

/// The longitude and latitude ranges that can be stored: those of Web Mercator.
pub(crate) const MERCATOR_RANGES: [Range<f64>; 2] = [-180.0..180.0, -85.051_128_78..85.051_128_78];
/// The whole globe, which standard geohashes divide.
const GLOBE_RANGES: [Range<f64>; 2] = [-180.0..180.0, -90.0..90.0];

/// Bits per axis in the smallest cell.
pub(crate) const STEPS: u8 = 26;

/// A point: longitude and latitude in degrees.
pub(crate) type GeoPoint = [f64; 2];

/// One of the 2^`steps` equal parts of an axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct GeoBand {
    /// The axis extends this many degrees to both sides of 0.
    limit: f64,
    /// Counted from the west or south. A coordinate at the upper limit is one past the last band.
    index: u32,
    steps: u8,
}

impl GeoBand {
    fn containing(axis: &Range<f64>, coordinate: f64, steps: u8) -> Self {
        let fraction = (coordinate + axis.end) / (2.0 * axis.end);
        Self { limit: axis.end, index: (fraction * f64::from(1 << steps)) as u32, steps }
    }

    /// Its coordinates in degrees.
    #[inline]
    pub(super) fn range(self) -> Range<f64> {
        let (index, width) = (f64::from(self.index), 2.0 * self.limit / f64::from(1 << self.steps));
        index * width - self.limit..(index + 1.0) * width - self.limit
    }

    #[inline]
    fn center(self) -> f64 {
        let Range { start, end } = self.range();
        (start * 0.5 + end * 0.5).min(self.limit)
    }

    /// The degrees from a coordinate to its nearest point on the map, the shorter way around.
    /// Negative inside the band.
    pub(super) fn degrees_from(self, coordinate: f64) -> f64 {
        let (Range { start, end }, to_center) = (self.range(), (self.center() - coordinate).abs());
        to_center.min(360.0 - to_center) - (end - start) / 2.0
    }

    /// The bands below and above it. They wrap around at the edges of the map.
    pub(super) fn neighbors(self) -> [Self; 2] {
        [-1, 1].map(|offset| Self {
            index: self.index.wrapping_add_signed(offset) % (1 << self.steps),
            ..self
        })
    }
}

/// A geohash cell: its band of longitude and its band of latitude.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct GeoCell(pub(super) [GeoBand; 2]);

impl GeoCell {
    /// The cell with this many bits per axis that contains a point.
    pub(crate) fn containing(point: GeoPoint, steps: u8) -> Self {
        Self([0, 1].map(|axis| GeoBand::containing(&MERCATOR_RANGES[axis], point[axis], steps)))
    }

    /// The smallest cell for a score. A negative score counts as its two's complement.
    #[inline]
    pub(crate) fn from_score(score: f64) -> Self {
        let geohash = if score < 0.0 { score as i64 as u64 } else { score as u64 };
        let band = |axis: usize, bits| GeoBand {
            limit: MERCATOR_RANGES[axis].end,
            index: gather_bits(bits),
            steps: STEPS,
        };
        Self([band(0, geohash >> 1), band(1, geohash)])
    }

    /// The score of a point, given its smallest cell.
    pub(crate) fn score(self) -> f64 {
        self.geohash() as f64
    }

    /// The score range of all points in the cell.
    pub(crate) fn score_range(self) -> Range<f64> {
        let (geohash, scores) = (self.geohash(), 4_u64.pow((STEPS - self.0[0].steps).into()));
        (geohash * scores) as f64..((geohash + 1) * scores) as f64
    }

    /// The center of the cell, or the nearest point on the map.
    #[inline]
    pub(crate) fn center(self) -> GeoPoint {
        [self.0[0].center(), self.0[1].center()]
    }

    /// Its four quarters in the order of their scores, unless they would be smallest cells. At the
    /// upper limits of the map, the score ranges of those are not exact.
    pub(super) fn quarters(self) -> Option<[Self; 4]> {
        let half = |band: GeoBand, upper| GeoBand {
            index: 2 * band.index + upper,
            steps: band.steps + 1,
            ..band
        };
        let [column, row] = self.0;
        (column.steps + 1 < STEPS)
            .then(|| [0, 1, 2, 3].map(|nth| Self([half(column, nth / 2), half(row, nth % 2)])))
    }

    fn geohash(self) -> u64 {
        spread_bits(self.0[0].index) << 1 | spread_bits(self.0[1].index)
    }
}

/// The standard geohash string of a point: eleven characters, of which the last is constant.
pub(crate) fn geohash_string(point: GeoPoint) -> [u8; 11] {
    const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let bands = [0, 1].map(|axis| GeoBand::containing(&GLOBE_RANGES[axis], point[axis], STEPS));
    // The first 50 bits, and five zeros.
    let bits = GeoCell(bands).geohash() >> 2 << 5;
    std::array::from_fn(|at| LETTERS[(bits >> (5 * (10 - at)) & 31) as usize])
}

/// Mask `n` has alternating runs of 2^`n` ones and zeros, with ones at the low end.
const RUN_MASKS: [u64; 6] = {
    let (mut masks, mut n) = ([0; 6], 0);
    while n < masks.len() {
        masks[n] = u64::MAX / ((1 << (1 << n)) + 1);
        n += 1;
    }
    masks
};

/// Moves bit `i` to bit `2 * i`, for a Morton code.
fn spread_bits(bits: u32) -> u64 {
    (0..5).rev().fold(u64::from(bits), |bits, n| (bits | bits << (1 << n)) & RUN_MASKS[n])
}

/// Collects the bits at even positions.
fn gather_bits(bits: u64) -> u32 {
    (0..5).fold(bits & RUN_MASKS[0], |bits, n| (bits | bits >> (1 << n)) & RUN_MASKS[n + 1]) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_round_trip_through_scores() {
        // Palermo, with the score and geohash from the Redis manual, and the corners of the map.
        let palermo = GeoCell::containing([13.361_389, 38.115_556], STEPS);
        assert_eq!(palermo.score(), 3_479_099_956_230_698.0);
        assert_eq!(&geohash_string(GeoCell::from_score(palermo.score()).center()), b"sqc8b49rny0");
        for point in [[-180.0, -85.051_128_78], [180.0, 85.051_128_78], [0.0, 0.0], [-0.1, 51.5]] {
            let center = GeoCell::from_score(GeoCell::containing(point, STEPS).score()).center();
            assert!(
                [0, 1].iter().all(|axis| (center[*axis] - point[*axis]).abs() < 1e-5),
                "{point:?} {center:?}"
            );
        }
    }

    #[test]
    fn neighbor_bands_are_adjacent() {
        // The opposite step returns to the start, even across the edge of the map.
        for (point, steps) in
            [([13.0, 38.0], 9), ([179.999, 85.0], 9), ([-180.0, 0.0], 1), ([7.0, 7.0], 26)]
        {
            for band in GeoCell::containing(point, steps).0 {
                let [below, above] = band.neighbors();
                assert!(below != band && above != band);
                assert_eq!([below.neighbors()[1], above.neighbors()[0]], [band; 2]);
            }
        }
        for band in GeoCell::containing([13.0, 38.0], 9).0 {
            let [below, above] = band.neighbors();
            assert_eq!(below.range().end..above.range().start, band.range());
        }
    }
}
