//! The area of a geo search: a circle or a box around a point, or a polygon.
//!
//! A search visits the geohash cell of the center and its neighbors ([`SearchArea::cells`]). The
//! cell size is chosen so that they cover the shape.
//!
//! Based on `geohash_helper.c` of Redis 7.2, with its formulas, so that distances have the same
//! digits and results the same order. Polygons follow the Valkey 9 manual.

use std::f64::consts::PI;

use super::geohash::{GeoCell, GeoPoint, STEPS};

/// The earth's radius in meters.
const RADIUS_M: f64 = 6_372_797.560_856;
/// Half of the map's width in meters, at the equator.
const MERCATOR_MAX_M: f64 = 20_037_726.37;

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
    2.0 * RADIUS_M * chord.sqrt().asin()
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

    /// The distance in meters from the center to a point, if the shape contains it.
    pub(crate) fn distance_if_inside(&self, point: GeoPoint) -> Option<f64> {
        match self.size {
            ShapeSize::Polygon(ref vertices) => {
                polygon_contains(vertices, point).then(|| distance_m(self.center, point))
            }
            ShapeSize::Circle(radius) => {
                let distance = distance_m(self.center, point);
                (distance <= radius * self.unit_m).then_some(distance)
            }
            ShapeSize::Box(width, height) => {
                let is_in = latitude_distance_m(point, self.center) <= height * self.unit_m / 2.0
                    && distance_m(point, [self.center[0], point[1]]) <= width * self.unit_m / 2.0;
                is_in.then(|| distance_m(self.center, point))
            }
        }
    }

    /// The cells that cover the shape, in the order in which Redis visits them.
    pub(crate) fn cells(&self) -> Vec<GeoCell> {
        let [west, south, east, north] = self.bounds();
        let mut steps = self.steps();
        let mut cell = GeoCell::containing(self.center, steps);
        let side = |cell: GeoCell, to: (i8, i8), axis: usize| {
            cell.neighbor(to.0, to.1).ranges()[axis].clone()
        };
        // If the center is near the edge of its cell, the shape may extend beyond the neighbor.
        let is_small = side(cell, (0, 1), 1).end < north
            || side(cell, (0, -1), 1).start > south
            || side(cell, (1, 0), 0).end < east
            || side(cell, (-1, 0), 0).start > west;
        if steps > 1 && is_small {
            steps -= 1;
            cell = GeoCell::containing(self.center, steps);
        }
        let [longitude, latitude] = cell.ranges();
        let is_needed = |to: (i8, i8)| {
            let is_within = [
                to.1 == -1 && latitude.start < south,
                to.1 == 1 && latitude.end > north,
                to.0 == -1 && longitude.start < west,
                to.0 == 1 && longitude.end > east,
            ];
            steps < 2 || !is_within.contains(&true)
        };
        const AROUND: [(i8, i8); 9] =
            [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let needed = AROUND.into_iter().filter(|to| is_needed(*to));
        let mut cells: Vec<GeoCell> = needed.map(|to| cell.neighbor(to.0, to.1)).collect();
        // If a cell is half of the map, its eastern and western neighbors are the same.
        cells.dedup();
        cells
    }

    /// The bounding box: west, south, east and north, in degrees.
    fn bounds(&self) -> [f64; 4] {
        let (width, height) = match self.size {
            ShapeSize::Polygon(ref vertices) => return bounds(vertices),
            ShapeSize::Circle(radius) => (radius, radius),
            ShapeSize::Box(width, height) => (width / 2.0, height / 2.0),
        };
        let (width, height) = (self.unit_m * width, self.unit_m * height);
        let [longitude, latitude] = self.center;
        let lat_delta = degrees(height / RADIUS_M);
        let lon_delta = |latitude: f64| degrees(width / RADIUS_M / latitude.to_radians().cos());
        let lon_delta = if latitude < 0.0 {
            lon_delta(latitude - lat_delta)
        } else {
            lon_delta(latitude + lat_delta)
        };
        [longitude - lon_delta, latitude - lat_delta, longitude + lon_delta, latitude + lat_delta]
    }

    /// The finest precision, in bits per axis, at which nine cells usually cover the shape.
    fn steps(&self) -> u8 {
        let max_distance = match self.size {
            ShapeSize::Polygon(ref vertices) => {
                // The farthest corner of the bounding box.
                let [west, south, east, north] = bounds(vertices);
                [[west, south], [west, north], [east, south], [east, north]]
                    .into_iter()
                    .map(|corner| distance_m(self.center, corner))
                    .fold(0.0, f64::max)
            }
            ShapeSize::Circle(radius) => radius,
            ShapeSize::Box(width, height) => {
                ((width / 2.0) * (width / 2.0) + (height / 2.0) * (height / 2.0)).sqrt()
            }
        };
        let (mut range_m, mut steps) = (max_distance * self.unit_m, 1_i32);
        if range_m == 0.0 {
            return STEPS;
        }
        while range_m < MERCATOR_MAX_M {
            range_m *= 2.0;
            steps += 1;
        }
        // Cells are narrow near the poles.
        let latitude = self.center[1].abs();
        steps -= 2 + i32::from(latitude > 66.0) + i32::from(latitude > 80.0);
        steps.clamp(1, i32::from(STEPS)) as u8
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
                let [west, south, east, north] = shape.bounds();
                let corner =
                    || [west + rng.f64() * (east - west), south + rng.f64() * (north - south)];
                let vertices: Vec<_> = std::iter::repeat_with(corner).take(5).collect();
                if vertices.iter().all(|at| at[0].abs() < 180.0 && at[1].abs() < 85.0) {
                    shape = SearchArea::polygon(vertices);
                }
            }
            let [west, south, east, north] = shape.bounds();
            let cells = shape.cells();
            for _ in 0..50 {
                let point = [west + rng.f64() * (east - west), south + rng.f64() * (north - south)];
                let is_on_map = point[0].abs() < 180.0 && point[1].abs() < 85.0;
                if is_on_map && shape.distance_if_inside(point).is_some() {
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
