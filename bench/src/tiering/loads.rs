//! The requests of `tiering`: SETs of values that do not compress, and GETs of skewed keys.

use eagle_resp::encode_into;
use fastrand::Rng;

use crate::eviction::ZipfSampler;
use crate::replies::ExpectedReply;
use crate::requests::{RequestList, key, shuffled};

/// Values are random slices of this many random bytes, so those in one block of a server's files
/// have next to nothing in common.
const RANDOM_BYTES: usize = 8 << 20;
/// The skew of YCSB's workloads.
const ZIPF_EXPONENT: f64 = 0.99;

/// A source of writes with random values.
pub(super) struct RandomValues {
    bytes: Vec<u8>,
    value_bytes: usize,
    rng: Rng,
}

impl RandomValues {
    pub(super) fn new(value_bytes: usize) -> Self {
        let mut rng = Rng::with_seed(2);
        let mut bytes = vec![0; RANDOM_BYTES + value_bytes];
        rng.fill(&mut bytes);
        Self { bytes, value_bytes, rng }
    }

    /// Writes each key: with a SET if `keys_per_request` is 1, and otherwise with MSETs.
    pub(super) fn write(&mut self, keys: &[u32], keys_per_request: usize) -> RequestList {
        let encode = |numbers: &[u32]| {
            let names: Vec<_> = numbers.iter().map(|number| key("key", *number)).collect();
            let mut args: Vec<&[u8]> = vec![if keys_per_request == 1 { b"SET" } else { b"MSET" }];
            for name in &names {
                let start = self.rng.usize(..RANDOM_BYTES);
                args.extend([name, &self.bytes[start..start + self.value_bytes]]);
            }
            let mut request = Vec::with_capacity(numbers.len() * (self.value_bytes + 64));
            encode_into(&mut request, args);
            request
        };
        RequestList::encoded(ExpectedReply::simple("OK"), keys.chunks(keys_per_request).map(encode))
    }
}

/// Keys with a Zipf distribution. The popular ones are scattered, so that they share no blocks.
pub(super) struct ZipfKeys {
    ranks: ZipfSampler,
    key_by_rank: Vec<u32>,
}

impl ZipfKeys {
    pub(super) fn new(keys: u32) -> Self {
        let key_by_rank = shuffled(0..keys, &mut Rng::with_seed(3));
        Self { ranks: ZipfSampler::new(keys, ZIPF_EXPONENT), key_by_rank }
    }

    /// The next `count` keys.
    pub(super) fn sample(&mut self, count: u32) -> Vec<u32> {
        (0..count).map(|_| self.key_by_rank[self.ranks.next() as usize]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn the_values_of_a_block_repeat_nothing() {
        let requests = RandomValues::new(1000).write(&[7; 16], 1);
        let value = |n| &requests.bytes()[requests.range(n, 1).end - 1002..][..1000];
        let sequences: HashSet<&[u8]> = (0..16).flat_map(|n| value(n).windows(8)).collect();
        assert_eq!(sequences.len(), 16 * (1000 - 7));
    }
}
