//! The area of a geo search: a circle or a box around a point, or a polygon.
//!
//! A search visits the geohash cell of the center and its neighbors ([`SearchArea::cells`]). The
//! cell size is chosen so that they cover the shape.
//!
//! Distances match those of Redis 7.2 in every digit. So does the order of unsorted results, which
//! depends on the size and order of the cells. Polygons follow the Valkey 9 manual.

use std::{f64::consts::PI, ops::Range};

use super::geohash::{GeoBand, GeoCell, GeoPoint, STEPS};

/// The earth's radius in meters.
const RADIUS_M: f64 = 6_372_797.560_856;
/// Covers the rounding of any distance.
const MARGIN_M: f64 = 1.0;
/// Half of the map's width in meters, at the equator.
const MERCATOR_MAX_M: f64 = 20_037_726.37;
/// Beyond each of these latitudes, a cell counts as half as wide.
const POLAR_LATITUDES: [f64; 2] = [66.0, 80.0];
/// The order of a search's cells, as indexes into [`AxisCover::bands`] of longitude and latitude.
const CELL_ORDER: [(usize, usize); 9] =
    [(1, 1), (1, 2), (1, 0), (2, 1), (0, 1), (2, 2), (0, 2), (2, 0), (0, 0)];

/// The area that a search covers.
#[derive(Clone, Debug, Default)]
pub(crate) struct SearchArea {
    pub(crate) center: GeoPoint,
    pub(crate) size: ShapeSize,
    /// Meters per unit of the size.
    pub(crate) unit_m: f64,
}

/// The kind and size of a shape, in its unit.
#[derive(Clone, Debug)]
pub(crate) enum ShapeSize {
    /// A circle's radius.
    Circle(f64),
    /// A box's width and height.
    Box(f64, f64),
    /// The vertices of a polygon.
    Polygon(Vec<GeoPoint>),
}

impl Default for ShapeSize {
    fn default() -> Self {
        Self::Circle(0.0)
    }
}

/// The haversine distance between two points, in meters.
pub(crate) fn distance_m(a: GeoPoint, b: GeoPoint) -> f64 {
    let half_east = ((b[0].to_radians() - a[0].to_radians()) / 2.0).sin();
    if half_east == 0.0 {
        return latitude_distance_m(a, b);
    }
    let (from, to) = (a[1].to_radians(), b[1].to_radians());
    let half_north = ((to - from) / 2.0).sin();
    let chord = half_north * half_north + from.cos() * to.cos() * half_east * half_east;
    2.0 * RADIUS_M * chord.sqrt().min(1.0).asin()
}

/// Whether a polygon contains a point: a ray from the point to the east crosses an odd number of
/// edges.
fn polygon_contains(vertices: &[GeoPoint], point: GeoPoint) -> bool {
    let [x, y] = point;
    let sides = vertices.iter().zip(vertices.iter().cycle().skip(1));
    let is_crossed = |([x1, y1], [x2, y2]): &(&GeoPoint, &GeoPoint)| {
        (*y1 > y) != (*y2 > y) && x < (x2 - x1) * (y - y1) / (y2 - y1) + x1
    };
    sides.filter(is_crossed).count() % 2 == 1
}

/// The bounding box of the vertices: west, south, east and north, in degrees.
fn bounds(vertices: &[GeoPoint]) -> [f64; 4] {
    let edge = |axis: usize, farther: fn(f64, f64) -> f64| {
        vertices.iter().map(|corner| corner[axis]).reduce(farther).unwrap_or_default()
    };
    [edge(0, f64::min), edge(1, f64::min), edge(0, f64::max), edge(1, f64::max)]
}

fn degrees(radians: f64) -> f64 {
    radians / (PI / 180.0)
}

/// Meters between two latitudes.
fn latitude_distance_m(a: GeoPoint, b: GeoPoint) -> f64 {
    RADIUS_M * (b[1].to_radians() - a[1].to_radians()).abs()
}

impl SearchArea {
    /// The polygon with these vertices. Its center is their 3D mean, projected onto the sphere.
    pub(crate) fn polygon(vertices: Vec<GeoPoint>) -> Self {
        let (mut x, mut y, mut z) = (0.0, 0.0, 0.0);
        for [longitude, latitude] in &vertices {
            let (east, north) = (longitude.to_radians(), latitude.to_radians());
            x += north.cos() * east.cos();
            y += north.cos() * east.sin();
            z += north.sin();
        }
        // `hypot` would be the only function of the server that needs glibc 2.35.
        let center = [degrees(y.atan2(x)), degrees(z.atan2((x * x + y * y).sqrt()))];
        Self { center, size: ShapeSize::Polygon(vertices), unit_m: 1.0 }
    }

    /// A test for whether the shape contains a point. Bounds on the distance decide without
    /// trigonometry, except near the border.
    pub(crate) fn contains(&self) -> impl Fn(GeoPoint) -> bool {
        let (center, [reach_east_m, reach_north_m]) = match self.size {
            ShapeSize::Circle(radius) => (self.center, [radius * self.unit_m; 2]),
            ShapeSize::Box(width, height) => {
                (self.center, [width, height].map(|side| side * self.unit_m / 2.0))
            }
            ShapeSize::Polygon(_) => (self.center, [0.0; 2]),
        };
        let bounds = DistanceBounds::new(center[1], reach_north_m + MARGIN_M);
        let is_within = move |from: GeoPoint, to: GeoPoint| {
            bounds
                .compare(from, to, reach_east_m)
                .unwrap_or_else(|| distance_m(from, to) <= reach_east_m)
        };
        move |point| match &self.size {
            ShapeSize::Polygon(vertices) => polygon_contains(vertices, point),
            ShapeSize::Circle(_) => {
                latitude_distance_m(center, point) <= reach_north_m + MARGIN_M
                    && is_within(center, point)
            }
            ShapeSize::Box(..) => {
                latitude_distance_m(point, center) <= reach_north_m
                    && is_within(point, [center[0], point[1]])
            }
        }
    }

    /// The ascending score ranges of the parts of a cell that the shape may reach. The cell is
    /// quartered up to `splits` times.
    pub(crate) fn score_ranges(&self, cell: GeoCell, splits: u32) -> ScoreRanges {
        let mut ranges = ScoreRanges::new();
        if splits == 0 {
            ranges.push(cell.score_range());
        } else {
            self.enclosing_box().collect_ranges(cell, splits, &mut ranges);
        }
        ranges
    }

    /// Unlike the bounds of [`Self::extent`], it encloses a shape of any size.
    fn enclosing_box(&self) -> EnclosingBox {
        let half_sides = match self.size {
            ShapeSize::Circle(radius) => [radius; 2],
            ShapeSize::Box(width, height) => [width / 2.0, height / 2.0],
            ShapeSize::Polygon(ref vertices) => {
                let [west, south, east, north] = bounds(vertices);
                let margin = degrees(MARGIN_M / RADIUS_M);
                return EnclosingBox {
                    center: [west.midpoint(east), south.midpoint(north)],
                    reach: [east - west, north - south].map(|side| side / 2.0 + margin),
                };
            }
        };
        let [east_m, north_m] = half_sides.map(|length| length * self.unit_m + MARGIN_M);
        // No distance is below the chord between its two meridians on the shortest parallel.
        let diameter_m = 2.0 * RADIUS_M * DistanceBounds::new(self.center[1], north_m).cosines[0];
        let east = 2.0 * (east_m / diameter_m).min(1.0).asin();
        EnclosingBox { center: self.center, reach: [east, north_m / RADIUS_M].map(degrees) }
    }

    /// The cells that cover the shape, in the order of unsorted results.
    pub(crate) fn cells(&self) -> Vec<GeoCell> {
        let ShapeExtent { bounds: [west, south, east, north], radius_m } = self.extent();
        let cover = |steps| {
            let GeoCell([column, row]) = GeoCell::containing(self.center, steps);
            [AxisCover::new(column, west, east), AxisCover::new(row, south, north)]
        };
        // The smallest cells that are wider than the shape, or the next size if they fall short.
        let halvings =
            POLAR_LATITUDES.iter().filter(|limit| self.center[1].abs() > **limit).count();
        let is_wider = |steps: &u8| radius_m * f64::from(1 << steps << halvings) < MERCATOR_MAX_M;
        let steps = (2..=STEPS)
            .rev()
            .find(is_wider)
            .map_or(1, |steps| steps - u8::from(cover(steps).iter().any(|axis| axis.falls_short)));
        let [columns, rows] = cover(steps);
        let mut cells = Vec::with_capacity(CELL_ORDER.len());
        for (x, y) in CELL_ORDER {
            // The bounds of a shape that is as large as a hemisphere are unreliable.
            if steps == 1 || !(columns.is_unused[x] || rows.is_unused[y]) {
                cells.push(GeoCell([columns.bands[x], rows.bands[y]]));
            }
        }
        // If a band is half of the map, its two neighbors are the same.
        cells.dedup();
        cells
    }

    fn extent(&self) -> ShapeExtent {
        match self.size {
            ShapeSize::Circle(radius) => self.centered_extent([radius; 2], radius),
            ShapeSize::Box(width, height) => {
                let diagonal = (width * width + height * height).sqrt();
                self.centered_extent([width / 2.0, height / 2.0], diagonal / 2.0)
            }
            ShapeSize::Polygon(ref vertices) => {
                let bounds @ [west, south, east, north] = bounds(vertices);
                let corners = [[west, south], [west, north], [east, south], [east, north]];
                let distances = corners.into_iter().map(|corner| distance_m(self.center, corner));
                ShapeExtent { bounds, radius_m: distances.fold(0.0, f64::max) * self.unit_m }
            }
        }
    }

    /// The extent of a shape that reaches this far from its center along each axis, and overall.
    fn centered_extent(&self, half_sides: [f64; 2], radius: f64) -> ShapeExtent {
        let [x, y] = self.center;
        let [arc_x, arc_y] = half_sides.map(|length| length * self.unit_m / RADIUS_M);
        // A length spans the most longitude on the parallel that is nearest to a pole.
        let shortest_parallel = (y.abs() + degrees(arc_y)).to_radians().cos();
        let [dx, dy] = [arc_x / shortest_parallel, arc_y].map(degrees);
        ShapeExtent { bounds: [x - dx, y - dy, x + dx, y + dy], radius_m: radius * self.unit_m }
    }
}

type ScoreRanges = smallvec::SmallVec<Range<f64>, 8>;

/// A box around a shape. It may cross the date line.
struct EnclosingBox {
    center: GeoPoint,
    /// Half of its width and height, in degrees.
    reach: [f64; 2],
}

impl EnclosingBox {
    fn collect_ranges(&self, cell: GeoCell, splits: u32, ranges: &mut ScoreRanges) {
        if (0..2).any(|axis| cell.0[axis].degrees_from(self.center[axis]) > self.reach[axis]) {
            return;
        }
        if splits > 0
            && let Some(quarters) = cell.quarters()
        {
            for quarter in quarters {
                self.collect_ranges(quarter, splits - 1, ranges);
            }
            return;
        }
        let scores = cell.score_range();
        match ranges.last_mut() {
            Some(last) if last.end >= scores.start => last.end = scores.end,
            _ => ranges.push(scores),
        }
    }
}

/// Bounds on the distances between the points of a band of latitudes.
#[derive(Clone, Copy)]
struct DistanceBounds {
    /// The lowest and the highest cosine of these latitudes.
    cosines: [f64; 2],
}

impl DistanceBounds {
    /// For the band that reaches this far north and south of a latitude.
    fn new(latitude: f64, reach_m: f64) -> Self {
        let (middle, arc) = (latitude.abs().to_radians(), reach_m / RADIUS_M);
        Self { cosines: [middle + arc, middle - arc].map(|edge| edge.clamp(0.0, PI / 2.0).cos()) }
    }

    /// Whether [`distance_m`] is at most `limit_m`, if the bounds show that.
    fn compare(self, a: GeoPoint, b: GeoPoint, limit_m: f64) -> Option<bool> {
        let [east, north] = [0, 1].map(|axis| (b[axis] - a[axis]).to_radians());
        let [low, high] = self.cosines.map(|cosine| cosine * east);
        let squared_arc = |meters: f64| (meters.max(0.0) / RADIUS_M).powi(2);
        // The shortest path is no longer than the one that is straight on the map. And it is no
        // shorter than the chord, for which sin(x) >= x - x^3 / 6.
        let chord = |angle: f64, scaled: f64| scaled * (1.0 - angle * angle / 24.0).max(0.0);
        if north * north + high * high < squared_arc(limit_m - MARGIN_M) {
            return Some(true);
        }
        let squared_chord = chord(north, north).powi(2) + chord(east, low).powi(2);
        (squared_chord > squared_arc(limit_m + MARGIN_M)).then_some(false)
    }
}

/// A box and a circle that enclose a shape.
struct ShapeExtent {
    /// West, south, east and north, in degrees.
    bounds: [f64; 4],
    radius_m: f64,
}

/// How three adjacent bands cover a shape along one axis.
struct AxisCover {
    /// In ascending order. The middle one contains the center.
    bands: [GeoBand; 3],
    /// For each band, whether the shape ends before it.
    is_unused: [bool; 3],
    /// The shape extends beyond the outer bands.
    falls_short: bool,
}

impl AxisCover {
    fn new(middle: GeoBand, min: f64, max: f64) -> Self {
        let [below, above] = middle.neighbors();
        Self {
            bands: [below, middle, above],
            is_unused: [min > middle.range().start, false, max < middle.range().end],
            falls_short: min < below.range().start || max > above.range().end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_are_those_of_the_manual() {
        // From Palermo to Catania, as in the manual of GEODIST.
        let points = [[13.361_389, 38.115_556], [15.087_269, 37.502_669]];
        let [a, b] = points.map(|point| GeoCell::containing(point, STEPS).center());
        assert_eq!(format!("{:.4}", distance_m(a, b)), "166274.1516");
        assert_eq!(distance_m(a, a), 0.0);
    }

    #[test]
    fn bounds_never_contradict_the_distance() {
        // For shapes from a meter to the whole earth, and points on both sides of their borders.
        let (mut rng, mut inside) = (fastrand::Rng::with_seed(7), 0);
        for _ in 0..20_000 {
            let mut point = || [rng.f64() * 360.0 - 180.0, rng.f64() * 170.0 - 85.0];
            let (center, far) = (point(), point());
            let share = 10_f64.powf(-7.0 * rng.f64().powi(3));
            let point = [0, 1].map(|axis| center[axis] + share * (far[axis] - center[axis]));
            let factor = 1.0 + (rng.f64() - 0.5) * 10_f64.powf(-6.0 * rng.f64());
            let across_m = distance_m(point, [center[0], point[1]]);
            let height_m = 2.0 * latitude_distance_m(point, center) * (1.0 + rng.f64());
            let radius_m = distance_m(center, point) * factor;
            for size in
                [ShapeSize::Circle(radius_m), ShapeSize::Box(2.0 * across_m * factor, height_m)]
            {
                let shape = SearchArea { center, size, unit_m: 1.0 };
                assert_eq!(shape.contains()(point), factor >= 1.0, "{shape:?} {point:?}");
                inside += usize::from(factor >= 1.0);
            }
        }
        assert!(inside > 10_000);
    }

    #[test]
    fn score_ranges_skip_only_points_outside_the_shape() {
        // For shapes from a meter to the whole earth, also at the edges of the map.
        let (mut rng, mut inside, mut skipped) = (fastrand::Rng::with_seed(7), 0, 0);
        for _ in 0..3000 {
            let mut point = || {
                [180.0, 85.051_128_78].map(|limit| limit * (rng.f64() * 2.2 - 1.1).clamp(-1.0, 1.0))
            };
            let (center, vertices) = (point(), vec![point(), point(), point()]);
            let km = 10_f64.powf(rng.f64() * 8.0 - 3.0);
            let shape = match rng.u8(0..3) {
                0 => SearchArea { center, size: ShapeSize::Circle(km), unit_m: 1e3 },
                1 => SearchArea {
                    center,
                    size: ShapeSize::Box(km, 2.0 * km * rng.f64()),
                    unit_m: 1e3,
                },
                _ => SearchArea::polygon(vertices),
            };
            let contains = shape.contains();
            for cell in shape.cells() {
                let (all, parts) = (cell.score_range(), shape.score_ranges(cell, rng.u32(1..5)));
                assert!(parts.is_sorted_by(|a, b| a.end < b.start));
                let scores = (0..20).map(|_| all.start + rng.f64() * (all.end - all.start));
                for score in scores.filter(|score| all.contains(score)) {
                    let is_kept = parts.iter().any(|part| part.contains(&score));
                    let is_inside = contains(GeoCell::from_score(score).center());
                    assert!(is_kept || !is_inside, "{shape:?} {score}");
                    inside += usize::from(is_inside);
                    skipped += usize::from(!is_kept);
                }
            }
        }
        assert!(inside > 10_000 && skipped > 10_000);
    }

    #[test]
    fn cells_cover_their_shape() {
        // Every point of a shape is in one of its cells, also near the equator, the poles and the
        // date line.
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..2000 {
            let center = [rng.f64() * 360.0 - 180.0, rng.f64() * 160.0 - 80.0];
            let max_distance = 10_f64.powf(rng.f64() * 6.0);
            let mut shape = match rng.u8(0..3) {
                0 => SearchArea { center, size: ShapeSize::Circle(max_distance), unit_m: 1.0 },
                _ => SearchArea {
                    center,
                    size: ShapeSize::Box(max_distance, max_distance * rng.f64()),
                    unit_m: 1.0,
                },
            };
            if rng.u8(0..3) == 0 {
                let [west, south, east, north] = shape.extent().bounds;
                let corner =
                    || [west + rng.f64() * (east - west), south + rng.f64() * (north - south)];
                let vertices: Vec<_> = std::iter::repeat_with(corner).take(5).collect();
                if vertices.iter().all(|at| at[0].abs() < 180.0 && at[1].abs() < 85.0) {
                    shape = SearchArea::polygon(vertices);
                }
            }
            let [west, south, east, north] = shape.extent().bounds;
            let cells = shape.cells();
            for _ in 0..50 {
                let point = [west + rng.f64() * (east - west), south + rng.f64() * (north - south)];
                let is_on_map = point[0].abs() < 180.0 && point[1].abs() < 85.0;
                if is_on_map && shape.contains()(point) {
                    let score = GeoCell::containing(point, STEPS).score();
                    assert!(
                        cells.iter().any(|cell| cell.score_range().contains(&score)),
                        "{shape:?} {point:?}"
                    );
                }
            }
        }
    }
}
