//! A t-digest: *centroids*, each the mean and the number (*weight*) of neighboring observations.
//!
//! ```text
//!  header                   compression 8 │ min 8 │ max 8 │ centroids 8 │ weight 8 │ compressions 8
//!  key: mean 8 │ weight     how many such centroids there are
//! ```
//!
//! Numbers without a size have no trailing zero bytes. An observation is a new centroid of weight
//! 1, so it writes one entry. When the centroids reach the capacity, neighbors are merged. There is
//! no buffer and no order of arrival, so the RDB value has all state. Only arithmetic that IEEE 754
//! defines exactly is used, so replicas agree.
//!
//! From: Dunning and Ertl, "Computing Extremely Accurate Quantiles Using t-Digests", 2019.

use super::{COLLECTION, TYPE};
use crate::{
    error::Error,
    keyspace::FoundKey,
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{put_double, put_unsigned, read_double, read_unsigned},
        read::RdbReader,
    },
    shard::Shard,
    types::sketch::{HEADER_KEY, OwnedEntries, SketchChange, SketchView, UpdateResult, rdb_value},
};

/// A read sorts up to six times as many centroids.
pub(super) const COMPRESSION_MAX: u64 = 10_000;
/// The same for a digest of another server.
pub(super) const IMPORTED_COMPRESSION_MAX: u64 = u32::MAX as u64;
/// RDB has weights as doubles, which are exact up to this.
const WEIGHT_MAX: u64 = 1 << 53;
const NOT_FOUND: Error = Error::Message("ERR T-Digest: key does not exist");

#[derive(Clone, Copy)]
pub(super) struct Centroid {
    pub(super) mean: f64,
    pub(super) weight: u64,
}

#[derive(Clone, Copy)]
pub(super) struct DigestHeader {
    pub(super) compression: u64,
    pub(super) min: f64,
    pub(super) max: f64,
    pub(super) centroids: u64,
    pub(super) weight: u64,
    pub(super) compressions: u64,
}

impl DigestHeader {
    pub(super) fn open(view: &SketchView<'_>) -> Result<Self, Error> {
        let [compression, min, max, centroids, weight, compressions] =
            view.header().ok_or(NOT_FOUND)?;
        let [min, max] = [min, max].map(f64::from_bits);
        Ok(Self { compression, min, max, centroids, weight, compressions })
    }

    pub(super) fn capacity(&self) -> u64 {
        6 * self.compression + 10
    }

    /// Accounts for observations between `min` and `max`.
    fn include(&mut self, min: f64, max: f64, weight: u64) -> Result<(), Error> {
        if weight > WEIGHT_MAX - self.weight {
            return Err(Error::Message("ERR T-Digest: overflow detected"));
        }
        self.weight += weight;
        // `f64::min` may return either of 0 and -0.
        self.min = std::cmp::min_by(self.min, min, f64::total_cmp);
        self.max = std::cmp::max_by(self.max, max, f64::total_cmp);
        Ok(())
    }
}

/// A digest in memory.
pub(super) struct TDigest {
    /// Its number of centroids counts only the stored ones that are not in `centroids`.
    pub(super) header: DigestHeader,
    pub(super) centroids: Vec<Centroid>,
}

impl TDigest {
    pub(super) fn new(compression: u64) -> Self {
        let (min, max) = (f64::MAX, f64::MIN);
        let header =
            DigestHeader { compression, min, max, centroids: 0, weight: 0, compressions: 0 };
        Self { header, centroids: Vec::new() }
    }

    /// Reads all centroids, in ascending order.
    pub(super) fn load(view: &SketchView<'_>) -> Result<Self, Error> {
        let header = DigestHeader::open(view)?;
        let mut centroids = Vec::with_capacity(header.centroids as usize);
        view.for_each(|(key, count)| {
            if let Some((mean, weight)) = key.split_first_chunk() {
                let centroid = Centroid { mean: f64::from_le_bytes(*mean), weight: decode(weight) };
                centroids.extend(std::iter::repeat_n(centroid, decode(count) as usize));
            }
        });
        // A planner sees no centroids while some are on disk.
        if centroids.len() as u64 != header.centroids {
            return Err(NOT_FOUND);
        }
        let mut digest = Self { header: DigestHeader { centroids: 0, ..header }, centroids };
        digest.sort();
        Ok(digest)
    }

    /// Adds finite values to a stored digest. Reads its centroids only to compress them.
    pub(super) fn add(view: &SketchView<'_>, header: DigestHeader, values: &[f64]) -> UpdateResult {
        let fits = header.centroids + (values.len() as u64) < header.capacity();
        let mut digest =
            if fits { Self { header, centroids: Vec::new() } } else { Self::load(view)? };
        for &mean in values {
            digest.header.include(mean, mean, 1)?;
            digest.extend(&[Centroid { mean, weight: 1 }]);
        }
        Ok(match fits {
            true => SketchChange::Partial(digest.added_to(view)),
            false => SketchChange::Whole(digest.into_entries()),
        })
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<(), Error> {
        self.header.include(other.header.min, other.header.max, other.header.weight)?;
        self.extend(&other.centroids);
        Ok(())
    }

    /// Merges neighbors, so that at most 3 * compression + 3 remain. The weight of a centroid at
    /// quantile q is limited in proportion to q * (1 - q): the paper's scale function k2. The first
    /// and the last centroid stay as they are.
    pub(super) fn compress(&mut self) {
        self.sort();
        let [first, second, ref rest @ .., last] = self.centroids[..] else { return };
        let total = self.header.weight as f64;
        let scale = f64::from(self.header.weight.ilog2() + 1) / self.header.compression as f64;
        let (mut merged, mut open, mut before) = (vec![first], second, first.weight);
        for &next in rest {
            let weight = open.weight + next.weight;
            let middle = before as f64 + weight as f64 / 2.0;
            if weight as f64 <= scale * middle * (total - middle) / total {
                let mean = interpolate(open.mean, next.mean, next.weight as f64 / weight as f64);
                open = Centroid { mean, weight };
            } else {
                merged.push(open);
                (before, open) = (before + open.weight, next);
            }
        }
        merged.extend([open, last]);
        self.centroids = merged;
        self.header.compressions = self.header.compressions.saturating_add(1);
    }

    pub(super) fn into_entries(self) -> OwnedEntries {
        self.added_to(&SketchView::Missing)
    }

    /// The entries that change when the centroids are added to stored ones.
    fn added_to(mut self, stored: &SketchView<'_>) -> OwnedEntries {
        self.sort();
        let DigestHeader { compression, min, max, centroids, weight, compressions } = self.header;
        let centroids = centroids + self.centroids.len() as u64;
        let header = [compression, min.to_bits(), max.to_bits(), centroids, weight, compressions];
        let count = 1 + self.centroids.len();
        let mut entries = OwnedEntries::with_capacity(2 * count, size_of_val(&header) + 12 * count);
        entries.extend([HEADER_KEY, header.map(u64::to_le_bytes).as_flattened()]);
        for equal in self.centroids.chunk_by(|a, b| sort_key(a) == sort_key(b)) {
            let words = [equal[0].mean.to_bits(), equal[0].weight].map(u64::to_le_bytes);
            let key = &words.as_flattened()[..size_of::<f64>() + encoded_len(equal[0].weight)];
            let count = stored.get(key).map_or(0, decode) + equal.len() as u64;
            entries.extend([key, &count.to_le_bytes()[..encoded_len(count)]]);
        }
        entries
    }

    fn extend(&mut self, centroids: &[Centroid]) {
        self.centroids.extend(centroids);
        if self.centroids.len() as u64 >= self.header.capacity() {
            self.compress();
        }
    }

    fn sort(&mut self) {
        if self.centroids.is_sorted_by_key(sort_key) {
            return;
        }
        // Integers are sorted without branches.
        let mut keys = Vec::from_iter(self.centroids.iter().map(sort_key));
        keys.sort_unstable();
        for (centroid, key) in self.centroids.iter_mut().zip(keys) {
            let mean = f64::from_bits(flip_if_negative((key >> 64) as i64).cast_unsigned());
            *centroid = Centroid { mean, weight: key as u64 };
        }
    }
}

/// The value at a fraction of the way from `low` to `high`.
pub(super) fn interpolate(low: f64, high: f64, fraction: f64) -> f64 {
    // Their difference could overflow.
    (low * (1.0 - fraction) + high * fraction).clamp(low, high)
}

/// Sorts by the mean, as `f64::total_cmp` does, and then by the weight.
fn sort_key(centroid: &Centroid) -> i128 {
    let mean = flip_if_negative(centroid.mean.to_bits().cast_signed());
    i128::from(mean) << 64 | i128::from(centroid.weight)
}

fn flip_if_negative(bits: i64) -> i64 {
    if bits < 0 { bits ^ i64::MAX } else { bits }
}

fn encoded_len(number: u64) -> usize {
    8 - number.leading_zeros() as usize / 8
}

fn decode(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The format also has a number and a weight of unmerged centroids, which are written as 0.
pub(super) fn write_rdb(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    let view = SketchView::open(shard, Some(found), &COLLECTION);
    let TDigest { header, centroids } =
        view.and_then(|view| TDigest::load(&view)).expect("a whole digest");
    for field in [header.compression as f64, header.min, header.max] {
        put_double(field, out);
    }
    for field in [header.capacity(), centroids.len() as u64, 0, header.compressions] {
        put_unsigned(field, out);
    }
    put_double(header.weight as f64, out);
    put_double(0.0, out);
    centroids.iter().for_each(|centroid| put_double(centroid.mean, out));
    centroids.iter().for_each(|centroid| put_double(centroid.weight as f64, out));
}

pub(super) fn read_rdb(reader: &mut RdbReader<'_>, _: u64) -> Result<RdbValue, DecodeError> {
    let compression = read_count(reader, IMPORTED_COMPRESSION_MAX);
    let mut digest = TDigest::new(compression.ok_or(DecodeError::PARAMETERS)?);
    read_centroids(reader, &mut digest).ok_or(DecodeError::Invalid("centroids"))?;
    Ok(rdb_value(&TYPE, &digest.into_entries()))
}

pub(super) fn is_oversized(reader: &mut RdbReader<'_>, _: u64) -> Option<bool> {
    Some(read_double(reader)? > COMPRESSION_MAX as f64)
}

fn read_count(reader: &mut RdbReader<'_>, max: u64) -> Option<u64> {
    let number = read_double(reader)?;
    (number.fract() == 0.0 && (1.0..=max as f64).contains(&number)).then_some(number as u64)
}

fn read_centroids(reader: &mut RdbReader<'_>, digest: &mut TDigest) -> Option<()> {
    let read_finite = |reader: &mut RdbReader<'_>| read_double(reader).filter(|it| it.is_finite());
    let (min, max) = (read_finite(reader)?, read_finite(reader)?);
    let capacity = read_unsigned(reader).filter(|it| *it == digest.header.capacity())?;
    let count = read_unsigned(reader).filter(|it| *it == 0 || *it <= capacity && min <= max)?;
    let unmerged = read_unsigned(reader)?;
    digest.header.compressions = read_unsigned(reader)?;
    let total = read_double(reader)? + read_double(reader)?;
    let means: Vec<f64> = (0..count).map(|_| read_finite(reader)).collect::<Option<_>>()?;
    for mean in means {
        let weight = read_count(reader, WEIGHT_MAX)?;
        digest.header.include(min, max, weight).ok()?;
        // Another server's rounding may have put a mean just outside.
        digest.centroids.push(Centroid { mean: mean.clamp(min, max), weight });
    }
    match (count, unmerged) {
        (_, 0) => {}
        // Redis saves only merged centroids, and does not merge a single observation.
        (0, 1) => {
            digest.header.include(min, min, 1).ok()?;
            digest.centroids.push(Centroid { mean: min, weight: 1 });
        }
        _ => return None,
    }
    (digest.header.weight as f64 == total).then_some(())
}
