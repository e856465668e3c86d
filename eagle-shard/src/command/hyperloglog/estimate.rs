//! The HyperLogLog algorithm: maps elements to registers, and estimates the cardinality from the
//! registers.
//!
//! The lowest 14 bits of an element's hash (MurmurHash64A, with Redis' seed) select the register.
//! The register keeps the longest run of zeros seen in the other 50, plus one. The estimator is
//! from Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches"
//! (arXiv:1702.01284). Redis has used it since 5.0, so both give the same number.

use super::dense;

/// The number of registers.
pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 14;
/// Bits of a hash in which zeros are counted.
const RUN_BITS: u32 = u64::BITS - INDEX_BITS;
/// The maximum value of a register.
const VALUE_MAX: u8 = 63;

/// The effect of adding an element: its register is raised to at least this value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RegisterUpdate {
    pub(super) register: usize,
    pub(super) value: u8,
}

impl RegisterUpdate {
    pub(super) fn for_element(element: &[u8]) -> Self {
        const SEED: u64 = 0xadc8_3b19;
        let hash = crate::murmur::hash64(element, SEED);
        let run = (hash >> INDEX_BITS | 1 << RUN_BITS).trailing_zeros() + 1;
        Self { register: hash as usize % REGISTERS, value: run as u8 }
    }
}

/// All registers, one byte each.
pub(super) struct HllRegisters(pub(super) Box<[u8; REGISTERS]>);

impl Default for HllRegisters {
    fn default() -> Self {
        Self(Box::new([0; REGISTERS]))
    }
}

impl HllRegisters {
    /// Raises `count` registers from `first` on to at least this value.
    pub(super) fn raise(&mut self, first: usize, count: usize, value: u8) {
        self.0[first..first + count]
            .iter_mut()
            .for_each(|register| *register = (*register).max(value));
    }

    /// The registers that are not 0.
    pub(super) fn nonzero(&self) -> impl Iterator<Item = RegisterUpdate> {
        let all = self
            .0
            .iter()
            .enumerate()
            .map(|(register, value)| RegisterUpdate { register, value: *value });
        all.filter(|update| update.value > 0)
    }

    pub(super) fn count(&self) -> u64 {
        dense::histogram(&self.0).count()
    }
}

/// The number of registers with each value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RegisterHistogram([u32; VALUE_MAX as usize + 1]);

impl Default for RegisterHistogram {
    fn default() -> Self {
        Self([0; VALUE_MAX as usize + 1])
    }
}

impl RegisterHistogram {
    pub(super) fn add(&mut self, value: u8, registers: usize) {
        self.0[usize::from(value)] += registers as u32;
    }

    /// The estimated cardinality.
    pub(super) fn count(&self) -> u64 {
        /// `0.5 / ln 2`
        const ALPHA: f64 = 0.721_347_520_444_481_7;
        const M: f64 = REGISTERS as f64;
        let at = |value: u32| f64::from(self.0[value as usize]);
        let mut z = M * tau((M - at(RUN_BITS + 1)) / M);
        for value in (1..=RUN_BITS).rev() {
            z = (z + at(value)) * 0.5;
        }
        z += M * sigma(at(0) / M);
        (ALPHA * M * M / z).round() as u64
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let before = z;
        z += x * y;
        y += y;
        if before == z {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = z;
        y *= 0.5;
        z -= (1.0 - x) * (1.0 - x) * y;
        if before == z {
            return z / 3.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_raise_the_registers_that_they_raise_in_redis() {
        // From redis-server 7.0.15: PFADD of one element to an empty key, then PFDEBUG DECODE.
        for (element, register, value) in [
            ("a", 12711, 2),
            ("", 5938, 2),
            ("12345678", 10579, 3),
            ("hello world, a longer element", 8811, 1),
        ] {
            assert_eq!(
                RegisterUpdate::for_element(element.as_bytes()),
                RegisterUpdate { register, value },
                "{element}"
            );
        }
    }

    #[test]
    fn the_estimate_is_near_the_number_of_elements() {
        // Within four standard errors (0.81 %) from ten elements to a million.
        let mut registers = HllRegisters::default();
        let mut next = 10;
        for number in 1..=1_000_000u32 {
            let update = RegisterUpdate::for_element(&number.to_le_bytes());
            registers.raise(update.register, 1, update.value);
            if number == next {
                let error = (registers.count() as f64 / f64::from(number) - 1.0).abs();
                assert!(error < 0.033, "{error} at {number}");
                next *= 10;
            }
        }
        assert_eq!(HllRegisters::default().count(), 0);
    }
}
