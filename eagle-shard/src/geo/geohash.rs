//! Geohash encoding. A cell is the rectangle of all points whose geohash has the same prefix.
//!
//! A point is stored as its member's score: the 52-bit geohash of its smallest cell. Latitude takes
//! the even bits and longitude the odd bits. So the points in a cell form a range of scores.
//!
//! Based on `geohash.c` of Redis 7.2, with its limits and rounding, so that scores and replies are
//! identical.

use std::ops::Range;

/// The longitude and latitude ranges that can be stored: those of Web Mercator.
pub(crate) const WORLD: [Range<f64>; 2] = [-180.0..180.0, -85.051_128_78..85.051_128_78];
/// The whole globe, which standard geohashes divide.
const GLOBE: [Range<f64>; 2] = [-180.0..180.0, -90.0..90.0];

/// Bits per axis in the smallest cell.
pub(crate) const STEPS: u8 = 26;

/// The longitude bits of a geohash.
const EAST: u64 = 0xaaaa_aaaa_aaaa_aaaa;
/// The latitude bits.
const NORTH: u64 = 0x5555_5555_5555_5555;

/// A point: longitude and latitude in degrees.
pub(crate) type Coordinates = [f64; 2];

/// A geohash cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell {
    bits: u64,
    /// Bits per axis.
    steps: u8,
}

impl Cell {
    /// The cell of this size that contains a point.
    pub(crate) fn of(place: Coordinates, steps: u8) -> Self {
        Self::within(&WORLD, place, steps)
    }

    fn within(world: &[Range<f64>; 2], place: Coordinates, steps: u8) -> Self {
        let part = |axis: usize| {
            let Range { start, end } = world[axis];
            ((place[axis] - start) / (end - start) * (1_u64 << steps) as f64) as u32
        };
        Self { bits: spread(part(0)) << 1 | spread(part(1)), steps }
    }

    /// The smallest cell for a score. Scores that are not valid geohashes are converted as in C.
    pub(crate) fn of_score(score: f64) -> Self {
        let bits = if score < 0.0 { score as i64 as u64 } else { score as u64 };
        Self { bits, steps: STEPS }
    }

    /// The score of a point, given its smallest cell.
    pub(crate) fn score(self) -> f64 {
        self.bits as f64
    }

    /// The score range of all points in the cell.
    pub(crate) fn scores(self) -> Range<f64> {
        let free = 2 * (STEPS - self.steps);
        (self.bits << free) as f64..((self.bits + 1) << free) as f64
    }

    /// The longitude and latitude ranges of the cell.
    pub(crate) fn sides(self) -> [Range<f64>; 2] {
        let side = |axis: usize, part: u32| {
            let (Range { start, end }, parts) = (&WORLD[axis], (1_u64 << self.steps) as f64);
            let at = |part: f64| start + part / parts * (end - start);
            at(f64::from(part))..at(f64::from(part) + 1.0)
        };
        [side(0, gather(self.bits >> 1)), side(1, gather(self.bits))]
    }

    /// The center of the cell.
    pub(crate) fn middle(self) -> Coordinates {
        let sides = self.sides();
        [0, 1].map(|axis| {
            let Range { start, end } = sides[axis];
            f64::midpoint(start, end).clamp(WORLD[axis].start, WORLD[axis].end)
        })
    }

    /// The cell at this offset to the east and north, each -1, 0 or 1. Wraps around at the edges of
    /// the map.
    pub(crate) fn neighbor(self, east: i8, north: i8) -> Self {
        let free = 64 - 2 * u32::from(self.steps);
        let step = |axis: u64, other: u64, to: i8| {
            // With all bits of the other axis set, a carry passes over them.
            let (own, others) = (self.bits & axis, other >> free);
            let there = match to {
                1 => own + (others + 1),
                -1 => (own | others).wrapping_sub(others + 1),
                _ => return own,
            };
            there & axis >> free
        };
        Self { bits: step(EAST, NORTH, east) | step(NORTH, EAST, north), ..self }
    }
}

/// The standard geohash string of a point: eleven characters, of which the last is constant.
pub(crate) fn text(place: Coordinates) -> [u8; 11] {
    const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let bits = Cell::within(&GLOBE, place, STEPS).bits;
    std::array::from_fn(|at| match at {
        10 => LETTERS[0],
        at => LETTERS[(bits >> (47 - 5 * at) & 31) as usize],
    })
}

/// Moves bit `i` to bit `2 * i`.
fn spread(bits: u32) -> u64 {
    let mut bits = u64::from(bits);
    for (shift, mask) in [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, NORTH),
    ] {
        bits = (bits | bits << shift) & mask;
    }
    bits
}

/// Collects the bits at even positions.
fn gather(bits: u64) -> u32 {
    let mut bits = bits & NORTH;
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
    fn places_are_found_again() {
        // Palermo, with the score and geohash from the Redis manual, and the corners of the map.
        let palermo = Cell::of([13.361_389, 38.115_556], STEPS);
        assert_eq!(palermo.score(), 3_479_099_956_230_698.0);
        assert_eq!(&text(Cell::of_score(palermo.score()).middle()), b"sqc8b49rny0");
        for place in [[-180.0, -85.051_128_78], [180.0, 85.051_128_78], [0.0, 0.0], [-0.1, 51.5]] {
            let middle = Cell::of_score(Cell::of(place, STEPS).score()).middle();
            assert!(
                [0, 1].iter().all(|axis| (middle[*axis] - place[*axis]).abs() < 1e-5),
                "{place:?} {middle:?}"
            );
        }
    }

    #[test]
    fn neighbors_touch() {
        // The opposite step returns to the start, even across the edge of the map.
        for (place, steps) in
            [([13.0, 38.0], 9), ([179.999, 85.0], 9), ([-180.0, 0.0], 1), ([7.0, 7.0], 26)]
        {
            let cell = Cell::of(place, steps);
            for (east, north) in [(1, 0), (0, 1), (1, 1), (1, -1)] {
                let there = cell.neighbor(east, north);
                assert_ne!(there, cell);
                assert_eq!(there.neighbor(-east, -north), cell, "{place:?} {steps} {east} {north}");
            }
        }
        let cell = Cell::of([13.0, 38.0], 9);
        let ([own, _], [next, _]) = (cell.sides(), cell.neighbor(1, 0).sides());
        assert_eq!(own.end, next.start);
    }
}
