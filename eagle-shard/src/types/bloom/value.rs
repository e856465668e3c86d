//! Scalable Bloom filters: a chain of filters, each with a larger capacity than the one before.
//!
//! ```text
//!  key                    value
//!  ├──────────────────────┼──────────────────────────────────────────────────────────────┤
//!  │ (empty)              │ items 8 │ filters 4 │ options 4 │ growth 4 │ (filter 53)...   │
//!  │ filter 2 │ page 4    │ 128 bytes of its bits                                        │
//!  ├──────────────────────┼──────────────────────────────────────────────────────────────┤
//!
//!  filter: bytes 8 │ bits 8 │ items 8 │ error 8 │ bits per item 8 │ hashes 4 │ capacity 8 │ power 1
//! ```
//!
//! The bits of each filter are an array of [`SparsePages`].
//!
//! Invariant: the header and bits are identical to RedisBloom's. `BF.SCANDUMP` and RDB files expose
//! them, so that format fixes the hash functions, their seeds and the sizes of the filters.
//!
//! From: Almeida et al., "Scalable Bloom Filters", 2007.

use crate::{
    murmur::{hash32, hash64},
    types::sketch::{
        HEADER_KEY, OwnedEntries, SketchView,
        pages::{ADDRESSABLE_BYTES, SparsePages},
    },
};

/// Filters of a chain, at most.
const FILTERS_MAX: usize = 1000;
/// Bytes of a header without filters, and of each filter in it.
const HEAD_BYTES: usize = 20;
const SUB_FILTER_BYTES: usize = 53;
/// Each hash sets one bit. Even an error rate near 0 needs no more hashes.
const HASHES_MAX: u32 = 1075;

/// Each new filter has this fraction of the previous one's error rate.
const TIGHTENING: f64 = 0.5;
/// ln 2 and its square, with RedisBloom's precision: more digits would change the number of hashes.
const LN_2: f64 = 693_147_180_559_945.0 / 1e15;
const LN_2_SQUARED: f64 = 480_453_013_918_201.0 / 1e15;

/// Options: the bit count is not rounded to a power of two, hashes have 64 bits, and the chain does
/// not grow.
const EXACT_SIZE: u32 = 1;
const WIDE_HASHES: u32 = 4;
const NON_SCALING: u32 = 8;
const ALL_OPTIONS: u32 = 15;

/// The parameters of one filter in a chain.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct SubFilter {
    /// The size of its bit array in bytes.
    pub(super) bytes: u64,
    /// The same in bits.
    pub(super) bits: u64,
    /// Items that were added to it.
    pub(super) item_count: u64,
    /// Its false positive rate.
    pub(super) error_rate: f64,
    /// Bits for each item.
    pub(super) bits_per_item: f64,
    /// Bits that an item sets.
    pub(super) hash_count: u32,
    /// Its capacity in items.
    pub(super) capacity: u64,
    /// If not 0, only 2 to this power bits are used.
    pub(super) bits_log2: u8,
}

impl SubFilter {
    fn new(capacity: u64, error_rate: f64) -> Self {
        let bits_per_item = (error_rate.ln() / LN_2_SQUARED).abs();
        let bytes = ((capacity as f64 * bits_per_item) as u64).clamp(1, 1 << 60).div_ceil(64) * 8;
        let hash_count = (LN_2 * bits_per_item).ceil() as u32;
        Self {
            bytes,
            bits: 8 * bytes,
            item_count: 0,
            error_rate,
            bits_per_item,
            hash_count,
            capacity,
            bits_log2: 0,
        }
    }

    fn is_valid(&self) -> bool {
        let hashes = (LN_2 * self.bits_per_item).ceil() as u32;
        (f64::MIN_POSITIVE..1.0).contains(&self.error_rate)
            && self.bytes <= ADDRESSABLE_BYTES
            && self.bits != 0
            && self.bits == 8 * self.bytes
            && self.bits_log2 < 64
            && (self.bits_log2 == 0 || self.bits >= 1 << self.bits_log2)
            && (1..=HASHES_MAX).contains(&self.hash_count)
            && self.hash_count == hashes
    }

    /// The bit positions of an item with these hashes.
    fn bit_positions(&self, (first, step): (u64, u64)) -> impl Iterator<Item = u64> + use<> {
        let count = if self.bits_log2 > 0 { 1 << self.bits_log2 } else { self.bits };
        let position = move |nth| first.wrapping_add(step.wrapping_mul(nth)) % count;
        (0..u64::from(self.hash_count)).map(position)
    }
}

/// The header of a chain: everything except its bits.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct BloomChain {
    /// Items that were added.
    pub(super) item_count: u64,
    options: u32,
    /// The factor by which each filter's capacity exceeds the previous one's.
    pub(super) expansion: u32,
    /// Its filters, the newest last.
    pub(super) sub_filters: Vec<SubFilter>,
}

impl BloomChain {
    /// An empty chain with this capacity. `None` if it would be too large.
    pub(super) fn new(
        capacity: u64,
        error: f64,
        expansion: u32,
        is_non_scaling: bool,
    ) -> Option<Self> {
        let (options, part) = if is_non_scaling { (NON_SCALING, 1.0) } else { (0, TIGHTENING) };
        let sub_filters = vec![SubFilter::new(capacity, error * part)];
        let chain = Self {
            item_count: 0,
            options: EXACT_SIZE | WIDE_HASHES | options,
            expansion,
            sub_filters,
        };
        (chain.bytes() <= ADDRESSABLE_BYTES).then_some(chain)
    }

    /// A chain with parameters from another server. `None` if they are invalid.
    pub(super) fn from_parts(
        item_count: u64,
        options: u32,
        expansion: u32,
        sub_filters: Vec<SubFilter>,
    ) -> Option<Self> {
        let chain = Self { item_count, options, expansion, sub_filters };
        let is_valid = (1..=FILTERS_MAX).contains(&chain.sub_filters.len())
            && options & !ALL_OPTIONS == 0
            && i64::try_from(item_count).is_ok()
            && chain.sub_filters.iter().all(SubFilter::is_valid)
            && chain.bytes() <= ADDRESSABLE_BYTES
            && chain
                .sub_filters
                .iter()
                .try_fold(0_u64, |sum, sub_filter| sum.checked_add(sub_filter.item_count))
                == Some(item_count);
        is_valid.then_some(chain)
    }

    /// Its options, as RedisBloom numbers them.
    pub(super) const fn options(&self) -> u32 {
        self.options
    }

    /// Whether it does not grow.
    pub(super) const fn is_non_scaling(&self) -> bool {
        self.options & NON_SCALING != 0
    }

    pub(super) const fn hash_bits(&self) -> u32 {
        if self.options & WIDE_HASHES == 0 { 32 } else { 64 }
    }

    /// Bytes of all bits.
    pub(super) fn bytes(&self) -> u64 {
        self.sub_filters.iter().fold(0, |sum, sub_filter| sum.saturating_add(sub_filter.bytes))
    }

    /// Parses a header.
    pub(super) fn read(header: &[u8]) -> Option<Self> {
        let (head, sub_filters) = header.split_at_checked(HEAD_BYTES)?;
        let u32_at = |bytes: &[u8], at: usize| {
            u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
        };
        let u64_at = |bytes: &[u8], at: usize| {
            u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
        };
        let sub_filter = |bytes: &[u8; SUB_FILTER_BYTES]| SubFilter {
            bytes: u64_at(bytes, 0),
            bits: u64_at(bytes, 8),
            item_count: u64_at(bytes, 16),
            error_rate: f64::from_bits(u64_at(bytes, 24)),
            bits_per_item: f64::from_bits(u64_at(bytes, 32)),
            hash_count: u32_at(bytes, 40),
            capacity: u64_at(bytes, 44),
            bits_log2: bytes[52],
        };
        let (sub_filters, []) = sub_filters.as_chunks::<SUB_FILTER_BYTES>() else { return None };
        let is_complete = u32_at(head, 8) as usize == sub_filters.len();
        let sub_filters = sub_filters.iter().map(sub_filter).collect();
        Self::from_parts(u64_at(head, 0), u32_at(head, 12), u32_at(head, 16), sub_filters)
            .filter(|_| is_complete)
    }

    /// Serializes the header.
    pub(super) fn write(&self) -> Vec<u8> {
        let mut header = Vec::with_capacity(HEAD_BYTES + SUB_FILTER_BYTES * self.sub_filters.len());
        header.extend_from_slice(&self.item_count.to_le_bytes());
        for field in [self.sub_filters.len() as u32, self.options, self.expansion] {
            header.extend_from_slice(&field.to_le_bytes());
        }
        for sub_filter in &self.sub_filters {
            let [error, bits_per_item] =
                [sub_filter.error_rate, sub_filter.bits_per_item].map(f64::to_bits);
            for field in
                [sub_filter.bytes, sub_filter.bits, sub_filter.item_count, error, bits_per_item]
            {
                header.extend_from_slice(&field.to_le_bytes());
            }
            header.extend_from_slice(&sub_filter.hash_count.to_le_bytes());
            header.extend_from_slice(&sub_filter.capacity.to_le_bytes());
            header.push(sub_filter.bits_log2);
        }
        header
    }

    /// Counts a new item, and returns the index of the filter that takes it. An error leaves the
    /// chain unchanged.
    fn allocate_item(&mut self, bytes_max: u64) -> Result<usize, BloomAdd> {
        let newest = self.sub_filters.last_mut().expect("a chain has a filter");
        // A restored chain may claim any size, and a header with a larger one cannot be read.
        if self.item_count == i64::MAX.cast_unsigned() {
            return Err(BloomAdd::TooLarge);
        } else if newest.item_count < newest.capacity {
            newest.item_count += 1;
            self.item_count += 1;
        } else if self.is_non_scaling() {
            return Err(BloomAdd::Full);
        } else {
            *self =
                self.extended().filter(|it| it.bytes() <= bytes_max).ok_or(BloomAdd::TooLarge)?;
        }
        Ok(self.sub_filters.len() - 1)
    }

    /// This chain with another filter that has one item. `None` if that is not a valid chain.
    fn extended(&self) -> Option<Self> {
        let SubFilter { capacity, error_rate, .. } = self.sub_filters.last()?;
        let capacity = capacity.checked_mul(self.expansion.into()).filter(|items| *items > 0)?;
        let added =
            SubFilter { item_count: 1, ..SubFilter::new(capacity, error_rate * TIGHTENING) };
        let sub_filters = [&self.sub_filters[..], &[added]].concat();
        Self::from_parts(self.item_count + 1, self.options, self.expansion, sub_filters)
    }

    /// The two hashes from which an item's bit positions are derived.
    fn hashes(&self, item: &[u8]) -> (u64, u64) {
        if self.options & WIDE_HASHES == 0 {
            let first = hash32(item, 0x9747_b28c);
            return (first.into(), hash32(item, first).into());
        }
        let first = hash64(item, 0xc6a4_a793_5bd1_e995);
        (first, hash64(item, first))
    }
}

/// The result of adding an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BloomAdd {
    /// It is new.
    New,
    /// It was present, or is a false positive.
    Present,
    /// The filter is full, and the chain does not grow.
    Full,
    /// The chain cannot grow further.
    TooLarge,
}

/// A chain with its bits: the stored ones, and those that a command has changed.
pub(super) struct BloomFilter<'a> {
    /// Its header.
    pub(super) chain: BloomChain,
    /// An array for each filter.
    pub(super) pages: SparsePages<'a>,
}

impl<'a> BloomFilter<'a> {
    /// A chain with no bit set.
    pub(super) const fn new(chain: BloomChain) -> Self {
        Self { chain, pages: SparsePages::new(SketchView::Missing) }
    }

    /// Opens a stored chain.
    pub(super) fn open(view: SketchView<'a>) -> Option<Self> {
        let chain = BloomChain::read(view.get(HEADER_KEY)?)?;
        Some(Self { chain, pages: SparsePages::new(view) })
    }

    /// The bits of an item in one filter, each as the index of a byte and a mask.
    fn probes(
        &self,
        filter_index: usize,
        hashes: (u64, u64),
    ) -> impl Iterator<Item = (usize, u8)> + use<> {
        let bits = self.chain.sub_filters[filter_index].bit_positions(hashes);
        bits.map(|bit| ((bit / 8) as usize, 1 << (bit % 8)))
    }

    fn contains_hashes(&self, hashes: (u64, u64)) -> bool {
        // Later filters hold more items.
        (0..self.chain.sub_filters.len()).rev().any(|nth| {
            let mut probes = self.probes(nth, hashes);
            probes.all(|(at, mask)| self.pages.cell::<1>(nth, at)[0] & mask != 0)
        })
    }

    /// Whether an item was probably added.
    pub(super) fn contains(&self, item: &[u8]) -> bool {
        self.contains_hashes(self.chain.hashes(item))
    }

    /// Adds an item. The chain grows up to `bytes_max`.
    pub(super) fn add(&mut self, item: &[u8], bytes_max: u64) -> BloomAdd {
        let hashes = self.chain.hashes(item);
        let newest = self.chain.sub_filters.len() - 1;
        let offsets = self.probes(newest, hashes).map(|(at, _)| at);
        let before = self.pages.prepare_changes(newest, offsets);
        if self.contains_hashes(hashes) {
            self.pages.cancel_changes(before);
            return BloomAdd::Present;
        }
        let nth = match self.chain.allocate_item(bytes_max) {
            Ok(filter_index) => filter_index,
            Err(refusal) => {
                self.pages.cancel_changes(before);
                return refusal;
            }
        };
        self.probes(nth, hashes)
            .for_each(|(at, mask)| self.pages.cell_mut::<1>(nth, at)[0] |= mask);
        BloomAdd::New
    }

    /// The entries that have changed, with the header.
    pub(super) fn into_changes(self) -> OwnedEntries {
        self.pages.into_changes(Some(&self.chain.write()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bytes, bits, hashes, capacity and items of each filter, after the numbers up to `count` were
    /// added.
    fn grown(capacity: u64, error: f64, count: u32) -> (u64, Vec<[u64; 5]>) {
        let mut filters =
            BloomFilter::new(BloomChain::new(capacity, error, 2, false).expect("small"));
        for number in 0..count {
            filters.add(number.to_string().as_bytes(), u64::MAX);
        }
        assert!((0..count).all(|number| filters.contains(number.to_string().as_bytes())));
        assert_eq!(BloomChain::read(&filters.chain.write()), Some(filters.chain.clone()));
        let sub_filters = filters.chain.sub_filters.iter();
        let parameters = |sub_filter: &SubFilter| {
            [
                sub_filter.bytes,
                sub_filter.bits,
                sub_filter.hash_count.into(),
                sub_filter.capacity,
                sub_filter.item_count,
            ]
        };
        (filters.chain.item_count, sub_filters.map(parameters).collect())
    }

    #[test]
    fn filters_are_those_of_redisbloom() {
        // Reference results of RedisBloom: sizes and false positives that it publishes with its
        // tests, and recorded hashes. They match only if every bit does.
        let (size, sub_filters) = grown(10, 0.01, 100);
        assert_eq!(
            (size, &sub_filters[..]),
            (
                99,
                &[
                    [16, 128, 8, 10, 10],
                    [32, 256, 9, 20, 20],
                    [72, 576, 10, 40, 40],
                    [160, 1280, 11, 80, 29]
                ][..]
            )
        );
        let (size, sub_filters) = grown(100, 0.001, 4000);
        assert_eq!((size, sub_filters[5]), (3997, [9216, 73728, 16, 3200, 897]));
        let data: Vec<u8> = (0..16_u8).map(|at| at.wrapping_mul(37)).collect();
        for (len, hash) in [
            (0, 0),
            (1, 0x5825_f5f3_bd96_2979),
            (8, 0x732b_8fbb_28a0_6e1b),
            (15, 0xbc9f_16e6_50a6_111b),
        ] {
            assert_eq!(hash64(&data[..len], 0), hash);
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        // The header of a two-filter chain is truncated at, or has a bit flipped in, each byte.
        let mut filters = BloomFilter::new(BloomChain::new(2, 0.01, 2, false).expect("small"));
        for item in [b"a", b"b", b"c"] {
            filters.add(item, u64::MAX);
        }
        let header = filters.chain.write();
        assert_eq!(filters.chain.sub_filters.len(), 2);
        for at in 0..header.len() {
            assert_eq!(BloomChain::read(&header[..at]), None);
            let mut changed = header.clone();
            changed[at] ^= 0x80;
            // No header causes a panic.
            if let Some(chain) = BloomChain::read(&changed) {
                let mut filters = BloomFilter::new(chain);
                filters.add(b"item", u64::MAX);
            }
        }
        assert_eq!(BloomChain::new(1 << 40, 0.000_001, 2, false), None);
    }
}
