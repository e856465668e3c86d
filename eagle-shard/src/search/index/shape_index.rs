//! The shapes of a `GEOSHAPE` field: by doc ID, and in a tree of their bounding boxes.
//!
//! The tree groups the boxes into *levels*, whose heights differ by less than a factor of two, and
//! orders each level by its lower edges. So the boxes of a level that may reach into a band of
//! latitudes are one range, like the points of a `GEO` field. Among n evenly spread shapes, a small
//! query compares about √n boxes.

use std::collections::BTreeMap;

use super::{
    geometry::{BoundingBox, GeoShape},
    numeric_index::OrderedValue,
};

/// The approximate memory of a box in the tree, and of the allocation of its shape.
const ENTRY_BYTES: usize = 88;
/// A level is the exponent of a height, which begins at this bit.
const EXPONENT_SHIFT: u32 = f64::MANTISSA_DIGITS - 1;

/// Shapes by doc ID and by location.
#[derive(Debug, Default)]
pub(crate) struct ShapeIndex {
    shapes: Vec<Option<Box<GeoShape>>>,
    boxes: BTreeMap<(u16, OrderedValue), BoundingBox>,
    /// Its approximate memory.
    pub(super) bytes: usize,
}

/// The level and the lower edge of a document's box.
fn tree_key(bounds: &BoundingBox, doc_id: u32) -> (u16, OrderedValue) {
    let [low, high] = bounds.band();
    (((high - low).abs().to_bits() >> EXPONENT_SHIFT) as u16, OrderedValue::new(low, doc_id))
}

impl ShapeIndex {
    pub(super) fn set(&mut self, doc_id: u32, shape: Option<GeoShape>) {
        self.shapes.resize_with(self.shapes.len().max(doc_id as usize + 1), || None);
        if let Some(old) = self.shapes[doc_id as usize].take() {
            self.boxes.remove(&tree_key(&old.bounds, doc_id));
            self.bytes -= ENTRY_BYTES + old.bytes();
        }
        if let Some(new) = shape {
            self.boxes.insert(tree_key(&new.bounds, doc_id), new.bounds);
            self.bytes += ENTRY_BYTES + new.bytes();
            self.shapes[doc_id as usize] = Some(Box::new(new));
        }
    }

    pub(super) fn get(&self, doc_id: u32) -> Option<&GeoShape> {
        self.shapes.get(doc_id as usize)?.as_deref()
    }

    /// The documents whose boxes may overlap this one, each with its box.
    pub(crate) fn boxes_near(
        &self,
        bounds: &BoundingBox,
    ) -> impl Iterator<Item = (u32, &BoundingBox)> {
        let [low, high] = bounds.band();
        let level_from = move |level: u16| {
            let first = (level, OrderedValue::new(f64::NEG_INFINITY, 0));
            self.boxes.range(first..).next().map(|((level, _), _)| *level)
        };
        let in_band = move |level: u16| {
            let height_max = f64::from_bits(u64::from(level + 1) << EXPONENT_SHIFT);
            let first = (level, OrderedValue::new(low - height_max, 0));
            self.boxes.range(first..=(level, OrderedValue::new(high, u32::MAX)))
        };
        let levels = std::iter::successors(level_from(0), move |level| level_from(level + 1));
        levels.flat_map(in_band).map(|((_, edge), bounds)| (edge.doc_id, bounds))
    }

    /// Frees up to `count` shapes. Returns whether more remain.
    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        (0..count).map_while(|_| self.boxes.pop_first()).for_each(drop);
        self.shapes.truncate(self.shapes.len().saturating_sub(count));
        !self.shapes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::geometry::ShapeRelation, *};

    #[test]
    fn the_tree_finds_all_intersecting_shapes_among_few() {
        // Points and triangles of all sizes, in the plane and on the sphere. Some are replaced.
        let mut rng = fastrand::Rng::with_seed(1);
        for is_flat in [true, false] {
            let mut shape = || {
                let (x, y, size) = (rng.i32(-180..180), rng.i32(-90..90), 64 >> rng.u8(..9));
                let mut vertex = || format!("{} {}", x + rng.i32(0..=size), y + rng.i32(0..=size));
                let text = match size {
                    0..4 => format!("POINT({})", vertex()),
                    _ => format!("POLYGON(({x}.5 {y}.25,{},{}))", vertex(), vertex()),
                };
                GeoShape::parse(text.as_bytes(), is_flat).expect("a shape")
            };
            let (mut index, mut compared, mut matches) = (ShapeIndex::default(), 0, 0);
            (0..600).for_each(|number| index.set(number % 400, Some(shape())));
            for query in (0..100).map(|_| shape()) {
                let near: BTreeMap<_, _> = index.boxes_near(&query.bounds).collect();
                compared += near.len();
                for doc_id in 0..400 {
                    let own = index.get(doc_id).expect("a shape");
                    if ShapeRelation::Intersects.holds_by_edges(own, &query) {
                        assert!(near[&doc_id].overlaps(&query.bounds), "{own:?}, {query:?}");
                        matches += 1;
                    }
                }
            }
            assert!(matches > 20 && compared < 400 * 100 / 3, "{matches}, {compared}");
            (0..400).for_each(|doc_id| index.set(doc_id, None));
            assert_eq!((index.bytes, index.boxes.len()), (0, 0));
        }
    }
}
