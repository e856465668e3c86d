//! Geohash encoding. A cell is the rectangle of all points whose geohash has the same prefix.
//!
//! A point is stored as its member's score: the 52-bit geohash of its smallest cell. Latitude takes
//! the even bits and longitude the odd bits. So the points in a cell form a range of scores.
//!
//! Based on `geohash.c` of Redis 7.2, with its limits and rounding, so that scores and replies are
//! identical.

use std::ops::Range;

/// The longitude and latitude ranges that can be stored: those of Web Mercator.
pub(crate) const MERCATOR_RANGES: [Range<f64>; 2] = [-180.0..180.0, -85.051_128_78..85.051_128_78];
/// The whole globe, which standard geohashes divide.
const GLOBE_RANGES: [Range<f64>; 2] = [-180.0..180.0, -90.0..90.0];

/// Bits per axis in the smallest cell.
pub(crate) const STEPS: u8 = 26;

/// The longitude bits of a geohash.
const LONGITUDE_BITS: u64 = 0xaaaa_aaaa_aaaa_aaaa;
/// The latitude bits.
const LATITUDE_BITS: u64 = 0x5555_5555_5555_5555;

/// A point: longitude and latitude in degrees.
pub(crate) type GeoPoint = [f64; 2];

/// A geohash cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GeoCell {
    bits: u64,
    /// Bits per axis.
    steps: u8,
}

impl GeoCell {
    /// The cell of this size that contains a point.
    pub(crate) fn containing(point: GeoPoint, steps: u8) -> Self {
        Self::encode(&MERCATOR_RANGES, point, steps)
    }

    fn encode(world: &[Range<f64>; 2], point: GeoPoint, steps: u8) -> Self {
        let part = |axis: usize| {
            let Range { start, end } = world[axis];
            ((point[axis] - start) / (end - start) * (1_u64 << steps) as f64) as u32
        };
        Self { bits: spread_bits(part(0)) << 1 | spread_bits(part(1)), steps }
    }

    /// The smallest cell for a score. Scores that are not valid geohashes are converted as in C.
    pub(crate) fn from_score(score: f64) -> Self {
        let bits = if score < 0.0 { score as i64 as u64 } else { score as u64 };
        Self { bits, steps: STEPS }
    }

    /// The score of a point, given its smallest cell.
    pub(crate) fn score(self) -> f64 {
        self.bits as f64
    }

    /// The score range of all points in the cell.
    pub(crate) fn score_range(self) -> Range<f64> {
        let free = 2 * (STEPS - self.steps);
        (self.bits << free) as f64..((self.bits + 1) << free) as f64
    }

    /// The longitude and latitude ranges of the cell.
    pub(crate) fn ranges(self) -> [Range<f64>; 2] {
        let side = |axis: usize, part: u32| {
            let (Range { start, end }, parts) =
                (&MERCATOR_RANGES[axis], (1_u64 << self.steps) as f64);
            let at = |part: f64| start + part / parts * (end - start);
            at(f64::from(part))..at(f64::from(part) + 1.0)
        };
        [side(0, gather_bits(self.bits >> 1)), side(1, gather_bits(self.bits))]
    }

    /// The center of the cell.
    pub(crate) fn center(self) -> GeoPoint {
        let ranges = self.ranges();
        [0, 1].map(|axis| {
            let Range { start, end } = ranges[axis];
            f64::midpoint(start, end).clamp(MERCATOR_RANGES[axis].start, MERCATOR_RANGES[axis].end)
        })
    }

    /// The cell at this offset to the east and north, each -1, 0 or 1. Wraps around at the edges of
    /// the map.
    pub(crate) fn neighbor(self, east: i8, north: i8) -> Self {
        let free = 64 - 2 * u32::from(self.steps);
        let step = |axis: u64, other: u64, to: i8| {
            // With all bits of the other axis set, a carry passes over them.
            let (own, others) = (self.bits & axis, other >> free);
            let moved = match to {
                1 => own + (others + 1),
                -1 => (own | others).wrapping_sub(others + 1),
                _ => return own,
            };
            moved & axis >> free
        };
        Self {
            bits: step(LONGITUDE_BITS, LATITUDE_BITS, east)
                | step(LATITUDE_BITS, LONGITUDE_BITS, north),
            ..self
        }
    }
}

/// The standard geohash string of a point: eleven characters, of which the last is constant.
pub(crate) fn geohash_string(point: GeoPoint) -> [u8; 11] {
    const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let bits = GeoCell::encode(&GLOBE_RANGES, point, STEPS).bits;
    std::array::from_fn(|at| match at {
        10 => LETTERS[0],
        at => LETTERS[(bits >> (47 - 5 * at) & 31) as usize],
    })
}

/// Moves bit `i` to bit `2 * i`.
fn spread_bits(bits: u32) -> u64 {
    let mut bits = u64::from(bits);
    for (shift, mask) in [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, LATITUDE_BITS),
    ] {
        bits = (bits | bits << shift) & mask;
    }
    bits
}

/// Collects the bits at even positions.
fn gather_bits(bits: u64) -> u32 {
    let mut bits = bits & LATITUDE_BITS;
    for (shift, mask) in [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ] {
        bits = (bits | bits >> shift) & mask;
    }
    bits as u32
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
    fn neighbor_cells_are_adjacent() {
        // The opposite step returns to the start, even across the edge of the map.
        for (point, steps) in
            [([13.0, 38.0], 9), ([179.999, 85.0], 9), ([-180.0, 0.0], 1), ([7.0, 7.0], 26)]
        {
            let cell = GeoCell::containing(point, steps);
            for (east, north) in [(1, 0), (0, 1), (1, 1), (1, -1)] {
                let moved = cell.neighbor(east, north);
                assert_ne!(moved, cell);
                assert_eq!(moved.neighbor(-east, -north), cell, "{point:?} {steps} {east} {north}");
            }
        }
        let cell = GeoCell::containing([13.0, 38.0], 9);
        let ([own, _], [next, _]) = (cell.ranges(), cell.neighbor(1, 0).ranges());
        assert_eq!(own.end, next.start);
    }
}
