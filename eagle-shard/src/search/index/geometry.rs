//! The points and polygons of `GEOSHAPE` fields: WKT parsing and spatial relations.
//!
//! On the sphere, the edges of a polygon are arcs of great circles. A gnomonic projection turns
//! them into straight lines, so all tests are done in a plane:
//!
//! ```text
//!  an edge of one shape ─┬───────┬──── split where the other's edges cross it: each piece is
//!                     outside  inside   entirely inside, outside or on the boundary
//! ```
//!
//! Coordinates are longitude, then latitude.

use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder};
use eagle_resp::parse_f64;

type PlanePoint = [f64; 2];
type ShapeRing = Box<[PlanePoint]>;

/// The spatial relation of a document's shape to that of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShapeRelation {
    Within,
    Contains,
    Intersects,
    Disjoint,
}

const RELATIONS: [(&str, ShapeRelation); 4] = [
    ("WITHIN", ShapeRelation::Within),
    ("CONTAINS", ShapeRelation::Contains),
    ("INTERSECTS", ShapeRelation::Intersects),
    ("DISJOINT", ShapeRelation::Disjoint),
];

/// A polygon, as its outer ring followed by its holes, or a point, as a ring of one vertex.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GeoShape {
    rings: Box<[ShapeRing]>,
    /// The coordinates are Cartesian (`FLAT`), not on the sphere.
    is_flat: bool,
    pub(crate) bounds: BoundingBox,
}

/// The least and the greatest coordinate of a shape on three axes, of which the first points north.
/// On the sphere, the box is in space, so the poles and the date line are no special case.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct BoundingBox([[f32; 2]; 3]);

/// The location of a point relative to a polygon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PointLocation {
    Outside,
    Boundary,
    Inside,
}

impl BoundingBox {
    fn around(rings: &[ShapeRing], is_flat: bool) -> Self {
        let mut ranges = [[f64::INFINITY, f64::NEG_INFINITY]; 3];
        for vertex in rings.iter().flatten() {
            let [x, y, north] =
                if is_flat { [vertex[0], 0.0, vertex[1]] } else { to_unit_sphere(*vertex) };
            for ([low, high], number) in ranges.iter_mut().zip([north, x, y]) {
                (*low, *high) = (low.min(number), high.max(number));
            }
        }
        let largest = ranges.as_flattened().iter().fold(0.0, |max, number| number.abs().max(max));
        let mut margin = 10.0 * (ROUNDING + PRECISION * largest);
        if !is_flat {
            // Between the vertices, the sphere bulges by at most the square of half the diagonal.
            margin += ranges.iter().map(|[low, high]| (high - low).powi(2) / 4.0).sum::<f64>();
        }
        // Rounding keeps the order of numbers, so boxes that overlap still do.
        let round = |number: f64| (number as f32).clamp(f32::MIN, f32::MAX);
        Self(ranges.map(|[low, high]| [round(low - margin), round(high + margin)]))
    }

    /// Its range on the axis that points north.
    pub(super) fn band(&self) -> [f64; 2] {
        self.0[0].map(f64::from)
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(own, other)| own[0] <= other[1] && other[0] <= own[1])
    }
}

impl ShapeRelation {
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        let is_match = |(known, _): &&(&str, Self)| name.eq_ignore_ascii_case(known.as_bytes());
        RELATIONS.iter().find(is_match).map(|(_, relation)| *relation)
    }

    pub(crate) fn name(self) -> &'static str {
        RELATIONS.iter().find(|(_, known)| *known == self).expect("all have names").0
    }

    /// Whether a document's shape has this relation to that of a query.
    pub(crate) fn holds(self, shape: &GeoShape, other: &GeoShape) -> bool {
        match shape.bounds.overlaps(&other.bounds) {
            true => self.holds_by_edges(shape, other),
            false => self == Self::Disjoint,
        }
    }

    pub(super) fn holds_by_edges(self, shape: &GeoShape, other: &GeoShape) -> bool {
        let planes;
        let (shape, other) = if shape.is_flat {
            (shape, other)
        } else {
            let Some(projected) = project_to_plane(shape, other) else {
                return self == Self::Disjoint;
            };
            planes = projected;
            (&planes[0], &planes[1])
        };
        match self {
            Self::Within => shape.is_within(other),
            Self::Contains => other.is_within(shape),
            Self::Intersects => shape.intersects(other),
            Self::Disjoint => !shape.intersects(other),
        }
    }
}

/// Parses `10 10, 20 20)`. Returns the vertices, and the text after the parenthesis.
fn ring(text: &[u8]) -> Option<(ShapeRing, &[u8])> {
    let end = text.iter().position(|byte| *byte == b')')?;
    let coord = |text: &[u8]| {
        let mut numbers = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        let coord = [parse_f64(numbers.next()?)?, parse_f64(numbers.next()?)?];
        (numbers.next().is_none() && coord.iter().all(|number| number.is_finite())).then_some(coord)
    };
    let mut vertices: Vec<PlanePoint> =
        text[..end].split(|byte| *byte == b',').map(coord).collect::<Option<_>>()?;
    // The last vertex repeats the first.
    if vertices.len() > 1 && vertices.first() == vertices.last() {
        vertices.pop();
    }
    Some((vertices.into(), text[end + 1..].trim_ascii_start()))
}

impl GeoShape {
    fn new(rings: Box<[ShapeRing]>, is_flat: bool) -> Self {
        Self { bounds: BoundingBox::around(&rings, is_flat), rings, is_flat }
    }

    /// Parses `POINT (10 10)` or `POLYGON ((0 0, 0 5, 5 5, 0 0), ...)`.
    pub(crate) fn parse(text: &[u8], is_flat: bool) -> Option<Self> {
        let (name, rest) = text.split_at(text.iter().position(|byte| *byte == b'(')?);
        let (name, mut rest) = (name.trim_ascii(), rest[1..].trim_ascii_start());
        let mut rings = Vec::new();
        if name.eq_ignore_ascii_case(b"POINT") {
            let (point, after) = ring(rest)?;
            (rest, rings) = (after, vec![point]);
            if rings[0].len() != 1 {
                return None;
            }
        } else if name.eq_ignore_ascii_case(b"POLYGON") {
            loop {
                let (next, after) = ring(rest.strip_prefix(b"(")?)?;
                if next.len() < 3 {
                    return None;
                }
                rings.push(next);
                match after.split_first()? {
                    (b',', after) => rest = after.trim_ascii_start(),
                    (b')', after) => {
                        rest = after;
                        break;
                    }
                    _ => return None,
                }
            }
        } else {
            return None;
        }
        rest.trim_ascii().is_empty().then(|| Self::new(rings.into(), is_flat))
    }

    pub(super) fn save(&self, out: &mut ChunkEncoder) {
        out.put(u8::from(self.is_flat));
        out.varint(self.rings.len() as u64);
        self.rings.iter().for_each(|ring| out.slice(ring.as_flattened()));
    }

    pub(super) fn load(input: &mut ChunkDecoder<'_>) -> Option<Self> {
        let (is_flat, count) = (input.get::<u8>()? == 1, input.varint()?);
        let ring = |_| Some(input.slice()?.collect::<Vec<f64>>().as_chunks().0.into());
        Some(Self::new((0..count).map(ring).collect::<Option<_>>()?, is_flat))
    }

    fn vertices(&self) -> impl Iterator<Item = PlanePoint> {
        self.rings.iter().flatten().copied()
    }

    /// The number of vertices.
    pub(crate) fn vertex_count(&self) -> usize {
        self.rings.iter().map(|ring| ring.len()).sum()
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.rings.len() * size_of::<ShapeRing>()
            + self.vertex_count() * size_of::<PlanePoint>()
    }

    fn point(&self) -> Option<PlanePoint> {
        match &self.rings[0][..] {
            [point] => Some(*point),
            _ => None,
        }
    }

    /// The edges of all rings.
    fn edges(&self) -> impl Iterator<Item = [PlanePoint; 2]> {
        self.rings.iter().flat_map(|ring| {
            let next = ring.iter().skip(1).chain(&ring[..1]);
            ring.iter().zip(next).map(|(from, to)| [*from, *to])
        })
    }

    /// Locates a point relative to a polygon.
    fn locate(&self, coord: PlanePoint) -> PointLocation {
        let mut is_inside = false;
        for [from, to] in self.edges() {
            if is_on_segment(coord, [from, to]) {
                return PointLocation::Boundary;
            }
            // A ray to the right may cross this edge.
            if (from[1] > coord[1]) != (to[1] > coord[1]) {
                let fraction = (coord[1] - from[1]) / (to[1] - from[1]);
                is_inside ^= coord[0] < from[0] + fraction * (to[0] - from[0]);
            }
        }
        if is_inside { PointLocation::Inside } else { PointLocation::Outside }
    }

    fn is_within(&self, other: &Self) -> bool {
        match (self.point(), other.point()) {
            (Some(point), Some(other)) => point == other,
            (Some(point), None) => other.locate(point) == PointLocation::Inside,
            (None, Some(_)) => false,
            (None, None) => {
                // No hole of the other shape may be inside this one.
                let is_around =
                    |hole: &ShapeRing| self.locate(interior_point(hole)) == PointLocation::Inside;
                self.edges().all(|edge| other.covers(edge))
                    && !other.rings[1..].iter().any(is_around)
            }
        }
    }

    /// Whether no part of a line segment is outside.
    fn covers(&self, line: [PlanePoint; 2]) -> bool {
        let mut crossings: Vec<f64> = self.edges().flat_map(|edge| crossings(line, edge)).collect();
        crossings.extend([0.0, 1.0]);
        crossings.sort_by(f64::total_cmp);
        let [from, to] = line;
        let coord = |fraction: f64| [0, 1].map(|at| from[at] + fraction * (to[at] - from[at]));
        crossings.windows(2).filter(|ends| ends[1] - ends[0] > PRECISION).all(|ends| {
            self.locate(coord(f64::midpoint(ends[0], ends[1]))) != PointLocation::Outside
        })
    }

    fn intersects(&self, other: &Self) -> bool {
        match (self.point(), other.point()) {
            (Some(point), Some(other)) => point == other,
            (Some(point), None) => other.locate(point) != PointLocation::Outside,
            (None, Some(point)) => self.locate(point) != PointLocation::Outside,
            (None, None) => {
                let crosses =
                    |edge| other.edges().any(|others| !crossings(edge, others).is_empty());
                self.locate(other.rings[0][0]) != PointLocation::Outside
                    || other.locate(self.rings[0][0]) != PointLocation::Outside
                    || self.edges().any(crosses)
            }
        }
    }
}

/// Fractions of a segment below this count as zero.
const PRECISION: f64 = 1e-12;
/// The maximum rounding error of a projection.
const ROUNDING: f64 = 1e-15;

/// Twice the signed area of a triangle. The sign gives the side of the line that the point is on.
fn signed_area([from, to]: [PlanePoint; 2], coord: PlanePoint) -> f64 {
    (to[0] - from[0]) * (coord[1] - from[1]) - (to[1] - from[1]) * (coord[0] - from[0])
}

/// Whether a point is on a segment, within floating-point tolerance.
fn is_on_segment(coord: PlanePoint, line: [PlanePoint; 2]) -> bool {
    let [from, to] = line;
    let len = (to[0] - from[0]).abs() + (to[1] - from[1]).abs();
    let slack = ROUNDING + PRECISION * (len + coord[0].abs() + coord[1].abs());
    let is_between = |at: usize| {
        coord[at] >= from[at].min(to[at]) - slack && coord[at] <= from[at].max(to[at]) + slack
    };
    is_between(0) && is_between(1) && signed_area(line, coord).abs() <= len * slack
}

/// Where an edge meets a segment, as fractions of the segment. If they overlap, both ends of the
/// overlap.
fn crossings(line: [PlanePoint; 2], edge: [PlanePoint; 2]) -> Vec<f64> {
    let [[from, to], [begin, end]] = [line, edge];
    let is_apart = |at: usize| {
        from[at].max(to[at]) < begin[at].min(end[at])
            || begin[at].max(end[at]) < from[at].min(to[at])
    };
    if is_apart(0) || is_apart(1) {
        return Vec::new();
    }
    let (first, second) = (signed_area(line, begin), signed_area(line, end));
    let (third, fourth) = (signed_area(edge, from), signed_area(edge, to));
    if first == second || third == fourth {
        // They are parallel, and meet only if they overlap.
        let fraction = |coord: PlanePoint| {
            let at = usize::from((to[0] - from[0]).abs() < (to[1] - from[1]).abs());
            (coord[at] - from[at]) / (to[at] - from[at])
        };
        let ends =
            [begin, end].into_iter().filter(|coord| is_on_segment(*coord, line)).map(fraction);
        let own =
            [(from, 0.0), (to, 1.0)].into_iter().filter(|(coord, _)| is_on_segment(*coord, edge));
        return ends.chain(own.map(|(_, fraction)| fraction)).collect();
    }
    let crosses = first * second <= 0.0 && third * fourth <= 0.0;
    if crosses { vec![third / (third - fourth)] } else { Vec::new() }
}

/// An interior point of a ring: midway between two of its edges.
fn interior_point(ring: &ShapeRing) -> PlanePoint {
    let mut heights: Vec<f64> = ring.iter().map(|coord| coord[1]).collect();
    heights.sort_by(f64::total_cmp);
    heights.dedup();
    let height = f64::midpoint(heights[0], heights.get(1).copied().unwrap_or(heights[0]));
    let next = ring.iter().skip(1).chain(&ring[..1]);
    let crossing =
        ring.iter().zip(next).filter(|(from, to)| (from[1] > height) != (to[1] > height));
    let mut crossings: Vec<f64> = crossing
        .map(|(from, to)| from[0] + (height - from[1]) / (to[1] - from[1]) * (to[0] - from[0]))
        .collect();
    crossings.sort_by(f64::total_cmp);
    match crossings[..] {
        [first, second, ..] => [f64::midpoint(first, second), height],
        _ => ring[0],
    }
}

/// Converts coordinates to a point on the unit sphere.
fn to_unit_sphere([longitude, latitude]: PlanePoint) -> [f64; 3] {
    let ((sin_lon, cos_lon), (sin_lat, cos_lat)) =
        (longitude.to_radians().sin_cos(), latitude.to_radians().sin_cos());
    [cos_lat * cos_lon, cos_lat * sin_lon, sin_lat]
}

/// Projects both shapes onto a plane tangent to the sphere between them. `None` if a vertex is
/// beyond the horizon, so they are far apart.
fn project_to_plane(shape: &GeoShape, other: &GeoShape) -> Option<[GeoShape; 2]> {
    let dot =
        |one: [f64; 3], other: [f64; 3]| one[0] * other[0] + one[1] * other[1] + one[2] * other[2];
    let all = shape.vertices().chain(other.vertices()).map(to_unit_sphere);
    let sum = all.fold([0.0; 3], |sum, coord| [0, 1, 2].map(|at| sum[at] + coord[at]));
    let len = dot(sum, sum).sqrt();
    let center = sum.map(|number| number / len);
    // Two axes of the plane, perpendicular to its normal.
    let flat = (center[0] * center[0] + center[1] * center[1]).sqrt();
    let right =
        if flat > 1e-9 { [-center[1] / flat, center[0] / flat, 0.0] } else { [1.0, 0.0, 0.0] };
    let up = [
        center[1] * right[2] - center[2] * right[1],
        center[2] * right[0] - center[0] * right[2],
        center[0] * right[1] - center[1] * right[0],
    ];
    let coord = |coord: &PlanePoint| {
        let on_sphere = to_unit_sphere(*coord);
        let depth = dot(on_sphere, center);
        (depth > 1e-6).then(|| [dot(on_sphere, right) / depth, dot(on_sphere, up) / depth])
    };
    let project = |shape: &GeoShape| {
        let rings =
            shape.rings.iter().map(|ring| ring.iter().map(coord).collect::<Option<ShapeRing>>());
        Some(GeoShape::new(rings.collect::<Option<_>>()?, true))
    };
    Some([project(shape)?, project(other)?])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn relations(one: &str, other: &str, is_flat: bool) -> String {
        let read = |text: &str| GeoShape::parse(text.as_bytes(), is_flat).expect(text);
        let (one, other) = (read(one), read(other));
        let holding = RELATIONS.iter().filter(|(_, relation)| relation.holds(&one, &other));
        holding.map(|(name, _)| &name[..1]).collect()
    }

    #[test]
    fn planar_shapes_have_the_expected_relations() {
        // Tests within, contains, intersects and disjoint in a plane, including touching edges,
        // vertices on edges, and holes.
        let square = "POLYGON((0 0, 0 10, 10 10, 10 0, 0 0))";
        let ring = "POLYGON((0 0, 0 10, 10 10, 10 0, 0 0), (4 4, 4 6, 6 6, 6 4, 4 4))";
        let notched = "POLYGON((0 0, 5 5, 0 10, 10 10, 10 0, 0 0))";
        for (one, other, expected) in [
            ("POINT (5 5)", "point(5 5)", "WCI"),
            ("POINT (5 5)", square, "WI"),
            ("POINT (0 5)", square, "I"),
            ("POINT (5 5)", ring, "D"),
            (square, "POINT (11 5)", "D"),
            (square, square, "WCI"),
            (square, ring, "CI"),
            ("POLYGON((1 1, 1 2, 2 2, 1 1))", ring, "WI"),
            ("POLYGON((4.5 4.5, 4.5 5, 5 5, 4.5 4.5))", ring, "D"),
            ("POLYGON((1 5, 5 9, 9 5, 5 1))", ring, "I"),
            ("POLYGON((0 0, 0 10, 5 5, 0 0))", notched, "I"),
            ("POLYGON((0 0, 0 10, 2 5, 0 0))", notched, "I"),
            ("POLYGON((0 1, 0 9, 2 5, 0 1))", notched, "D"),
            ("POLYGON((10 0, 20 0, 20 10, 10 10))", square, "I"),
            ("POLYGON((-5 4, 15 4, 15 6, -5 6))", square, "I"),
            ("POLYGON((0 0, 0 5, 5 5, 5 0))", square, "WI"),
        ] {
            assert_eq!(relations(one, other, true), expected, "{one} and {other}");
        }
    }

    #[test]
    fn spherical_edges_follow_great_circles() {
        // A long east-west edge bends to the north, and an edge may cross the date line.
        let far = "POLYGON((0 50, 90 50, 90 40, 0 40))";
        assert_eq!(relations("POINT (45 55)", far, false), "WI");
        assert_eq!(relations("POINT (45 55)", far, true), "D");
        let pacific = "POLYGON((170 -10, -170 -10, -170 10, 170 10))";
        assert_eq!(relations("POINT (180 0)", pacific, false), "WI");
        assert_eq!(relations("POINT (0 0)", pacific, false), "D");
        let small = "POLYGON((34.9001 29.7001, 34.9001 29.7100, 34.9100 29.7100, 34.9100 29.7001))";
        let large = "POLYGON((34.9000 29.7000, 34.9000 29.7150, 34.9150 29.7150, 34.9150 29.7000))";
        assert_eq!(relations(small, large, false), "WI");
    }

    #[test]
    fn invalid_wkt_is_rejected() {
        // Empty, truncated, with a wrong number of coordinates, or not closed.
        for text in [
            "",
            "POINT",
            "POINT(1)",
            "POINT(1 2 3)",
            "POINT(1 2, 3 4)",
            "POLYGON((1 1, 2 2))",
            "POLYGON((1 1, 2 2, 3 1)",
            "POLYGON((1 1, 2 2, 3 1)) x",
            "LINESTRING(1 1, 2 2)",
            "POINT(inf 0)",
        ] {
            assert_eq!(GeoShape::parse(text.as_bytes(), true), None, "{text}");
        }
    }
}
