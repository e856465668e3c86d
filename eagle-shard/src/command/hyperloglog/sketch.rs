//! The byte format of a HyperLogLog, in Redis' dense and sparse encodings.
//!
//! ```text
//! 0        4      5        8          16
//! | "HYLL" | enc. | unused | estimate | registers
//! ```
//!
//! The encoding byte is 0 for dense and 1 for sparse. The cached estimate is little-endian, and is
//! stale if its highest bit is set. Dense registers have 6 bits each, starting at the lowest bits
//! of the first byte. Sparse registers are run-length encoded ([`sparse`]).

use smallvec::SmallVec;

use super::{
    dense,
    estimate::{HllRegisters, REGISTERS, RegisterHistogram, RegisterUpdate},
    sparse::{self, RaiseResult},
};
use crate::value::StringRef;

const MAGIC: &[u8; 4] = b"HYLL";
const ENCODING_AT: usize = 4;
const ESTIMATE: usize = 8;
pub(super) const HEADER_BYTES: usize = 16;
const REGISTER_BITS: usize = 6;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * REGISTER_BITS / 8;

const _: () = assert!(DENSE_BYTES.is_multiple_of(8));

const DENSE: u8 = 0;
const SPARSE: u8 = 1;
/// Set in the last byte of a stale estimate.
const STALE: u8 = 0x80;

/// The header of a string, if it is that of a HyperLogLog. Sparse registers may still be corrupted.
pub(super) fn header(string: &StringRef<'_>) -> Option<[u8; HEADER_BYTES]> {
    let (header, len) = (string.bytes_at(0), string.len());
    let is_valid = len >= HEADER_BYTES
        && header.starts_with(MAGIC)
        && (header[ENCODING_AT] == SPARSE || is_dense(&header) && len == DENSE_BYTES);
    is_valid.then_some(header)
}

/// An offset in a dense sketch, and its new bytes.
type DenseChange = (usize, [u8; 3]);

/// The bytes that raising registers changes in a string, by ascending offset. `None` unless it is
/// a dense sketch.
pub(super) fn dense_changes(
    string: &StringRef<'_>,
    updates: impl Iterator<Item = RegisterUpdate>,
) -> Option<SmallVec<DenseChange, 4>> {
    let [.., low, middle, high] = header(string).filter(|header| is_dense(header))?;
    let mut updates: SmallVec<RegisterUpdate, 8> = updates.collect();
    updates.sort_unstable_by_key(|update| update.register);
    let mut changes = SmallVec::new();
    // Three bytes hold four registers.
    for group in updates.chunk_by(|one, other| one.register / 4 == other.register / 4) {
        let at = HEADER_BYTES + group[0].register / 4 * 3;
        let old = u32::from_le_bytes(string.bytes_at(at));
        let new = group.iter().fold(old, |bits, update| {
            let shift = update.register % 4 * REGISTER_BITS;
            bits + (u32::from(update.value).saturating_sub(bits >> shift & 0x3f) << shift)
        });
        let [bytes @ .., _] = new.to_le_bytes();
        changes.extend((new != old).then_some((at, bytes)));
    }
    if !changes.is_empty() && high & STALE == 0 {
        changes.insert(0, (HEADER_BYTES - 3, [low, middle, high | STALE]));
    }
    Some(changes)
}

pub(super) fn is_dense(bytes: &[u8]) -> bool {
    bytes[ENCODING_AT] == DENSE
}

/// The cached estimate, unless it is stale.
pub(super) fn cached_count(bytes: &[u8]) -> Option<u64> {
    let estimate = bytes[ESTIMATE..HEADER_BYTES].try_into().expect("it has 8 bytes");
    (bytes[HEADER_BYTES - 1] & STALE == 0).then(|| u64::from_le_bytes(estimate))
}

/// The offset and bytes to write to cache an estimate.
pub(super) fn encode_cached_count(count: u64) -> (usize, [u8; 8]) {
    (ESTIMATE, count.to_le_bytes())
}

/// Computes the estimate from the registers. `None` if they are corrupted.
pub(super) fn count(bytes: &[u8]) -> Option<u64> {
    if is_dense(bytes) {
        let mut registers = HllRegisters::default();
        return merge_into(bytes, &mut registers).map(|()| registers.count());
    }
    let mut histogram = RegisterHistogram::default();
    for_each(bytes, |_, len, value| histogram.add(value, len))?;
    Some(histogram.count())
}

/// Merges a sketch into `registers`. `None` if the sketch is corrupted.
pub(super) fn merge_into(bytes: &[u8], registers: &mut HllRegisters) -> Option<()> {
    if is_dense(bytes) {
        dense::merge(bytes, &mut registers.0);
        return Some(());
    }
    for_each(bytes, |first, len, value| {
        if value > 0 {
            registers.raise(first, len, value);
        }
    })
}

/// Calls `visit` with the first register, the number of registers and the value of each run.
pub(super) fn for_each(bytes: &[u8], mut visit: impl FnMut(usize, usize, u8)) -> Option<()> {
    let registers = &bytes[HEADER_BYTES..];
    if !is_dense(bytes) {
        return sparse::for_each(registers, |first, run, _| visit(first, run.len, run.value));
    }
    // Three bytes hold four registers.
    for (index, group) in registers.as_chunks::<3>().0.iter().enumerate() {
        let bits = u32::from_le_bytes([group[0], group[1], group[2], 0]);
        for nth in 0..4 {
            visit(index * 4 + nth, 1, (bits >> (nth * REGISTER_BITS) & 0x3f) as u8);
        }
    }
    Some(())
}

/// Whether this register of a dense sketch already has at least this value.
fn is_at_least(dense: &[u8], update: RegisterUpdate) -> bool {
    let (index, shift) = register_position(update.register);
    let pair = u16::from_le_bytes([dense[index], dense.get(index + 1).copied().unwrap_or(0)]);
    (pair >> shift & 0x3f) as u8 >= update.value
}

/// The byte offset and bit shift of a dense register.
fn register_position(register: usize) -> (usize, usize) {
    let bit = register * REGISTER_BITS;
    (HEADER_BYTES + bit / 8, bit % 8)
}

/// An owned, mutable HyperLogLog.
#[derive(Clone, Debug)]
pub(super) struct HllSketch(Vec<u8>);

impl HllSketch {
    /// An empty sketch.
    pub(super) fn empty() -> Self {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[..MAGIC.len()].copy_from_slice(MAGIC);
        bytes[ENCODING_AT] = SPARSE;
        bytes.extend(sparse::EMPTY);
        Self(bytes)
    }

    /// Copies a string that has a valid [`header`].
    pub(super) fn new(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The estimate, and the other ranges in which it differs from an earlier state. `None` unless
    /// both are dense and few ranges differ.
    pub(super) fn changes_since(&self, old: &[u8]) -> Option<Vec<(usize, &[u8])>> {
        const WORD_BYTES: usize = 8;
        const BLOCK_BYTES: usize = 64 * WORD_BYTES;
        const CHANGES_MAX: usize = 128;
        if !is_dense(old) || !is_dense(&self.0) {
            return None;
        }
        let mut changes = Vec::new();
        let blocks = self.0.chunks(BLOCK_BYTES).zip(old.chunks(BLOCK_BYTES)).enumerate();
        for (block, (new, old)) in blocks.filter(|(nth, (new, old))| *nth == 0 || new != old) {
            let words = new.as_chunks::<WORD_BYTES>().0.iter().zip(old.as_chunks::<WORD_BYTES>().0);
            for (nth, (new, old)) in words.enumerate() {
                let at = block * BLOCK_BYTES + nth * WORD_BYTES;
                if new != old || at == ESTIMATE {
                    changes.push((at, &new[..]));
                }
            }
            if changes.len() >= CHANGES_MAX {
                return None;
            }
        }
        Some(changes)
    }

    pub(super) fn invalidate_cache(&mut self) {
        self.0[HEADER_BYTES - 1] |= STALE;
    }

    /// Raises a register, and returns whether it changed. A sparse sketch becomes dense if it would
    /// exceed `sparse_max` bytes. `None` if it is corrupted.
    pub(super) fn raise(&mut self, update: RegisterUpdate, sparse_max: usize) -> Option<bool> {
        if !is_dense(&self.0) {
            match sparse::raise(&mut self.0, update, sparse_max)? {
                RaiseResult::Unchanged => return Some(false),
                RaiseResult::Changed => return Some(true),
                RaiseResult::NeedsDense => self.make_dense()?,
            }
        }
        let is_lower = !is_at_least(&self.0, update);
        if is_lower {
            self.set(update);
        }
        Some(is_lower)
    }

    /// Converts to the dense encoding. If the sketch is corrupted, returns `None` and changes
    /// nothing.
    pub(super) fn make_dense(&mut self) -> Option<()> {
        if is_dense(&self.0) {
            return Some(());
        }
        let mut registers = HllRegisters::default();
        merge_into(&self.0, &mut registers)?;
        self.set_dense(&registers);
        Some(())
    }

    /// Replaces all registers, in the dense encoding.
    pub(super) fn set_dense(&mut self, registers: &HllRegisters) {
        self.0.resize(DENSE_BYTES, 0);
        self.0[ENCODING_AT] = DENSE;
        dense::pack(&registers.0, &mut self.0[HEADER_BYTES..]);
    }

    /// Sets a dense register.
    fn set(&mut self, update: RegisterUpdate) {
        let (index, shift) = register_position(update.register);
        let (mask, value) = (0x3f_u16 << shift, u16::from(update.value) << shift);
        let ([mask, next_mask], [value, next_value]) = (mask.to_le_bytes(), value.to_le_bytes());
        self.0[index] = self.0[index] & !mask | value;
        if next_mask != 0 {
            self.0[index + 1] = self.0[index + 1] & !next_mask | next_value;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_keep_the_same_registers() {
        // Random updates of a sparse and a dense sketch give the same results, registers and
        // estimate.
        let mut rng = fastrand::Rng::with_seed(5);
        let (mut sparse, mut dense) = (HllSketch::empty(), HllSketch::empty());
        dense.make_dense().unwrap();
        for _ in 0..4000 {
            let update = RegisterUpdate { register: rng.usize(..REGISTERS), value: rng.u8(1..=32) };
            assert_eq!(sparse.raise(update, usize::MAX), dense.raise(update, 0));
            assert!(is_at_least(dense.bytes(), update));
        }
        assert!(!is_dense(sparse.bytes()));
        assert_eq!(count(sparse.bytes()), count(dense.bytes()));
        sparse.make_dense().unwrap();
        assert_eq!(sparse.bytes(), dense.bytes());
    }

    #[test]
    fn a_large_sketch_or_register_becomes_dense() {
        // A tight size limit fits only a register or two, and a run cannot hold a value of 33.
        let mut sketch = HllSketch::empty();
        assert_eq!(sketch.raise(RegisterUpdate { register: 100, value: 1 }, 21), Some(true));
        assert!(!is_dense(sketch.bytes()));
        assert_eq!(sketch.raise(RegisterUpdate { register: 200, value: 1 }, 21), Some(true));
        assert!(is_dense(sketch.bytes()) && header(&StringRef::Whole(sketch.bytes())).is_some());
        let mut sketch = HllSketch::empty();
        assert_eq!(
            sketch.raise(RegisterUpdate { register: REGISTERS - 1, value: 33 }, 3000),
            Some(true)
        );
        assert!(
            is_dense(sketch.bytes())
                && is_at_least(
                    sketch.bytes(),
                    RegisterUpdate { register: REGISTERS - 1, value: 33 }
                )
        );
    }

    #[test]
    fn corrupted_sparse_runs_are_rejected() {
        // They end too early, too late, or within a run.
        for runs in [&[][..], &[0], &[0x7f], &[0x7f, 0xff, 0]] {
            let mut bytes = HllSketch::empty().0;
            bytes.truncate(HEADER_BYTES);
            bytes.extend(runs);
            assert_eq!(count(&bytes), None, "{runs:?}");
            assert_eq!(HllSketch(bytes).make_dense(), None, "{runs:?}");
        }
    }
}
