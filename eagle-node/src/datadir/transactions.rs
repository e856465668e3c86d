//! Resolves transactions in pools that are opened one at a time, by a tool or for resharding. Which
//! ones count is decided across all of the node's pools, as at startup.

use std::path::PathBuf;

use eagle_pmem::{PoolError, PoolFile, TransactionMark};
use eagle_shard::{
    persistence::recovery,
    shard::{Shard, ShardConfig},
};

/// The possibly unstable transactions in a node's pools.
#[derive(Debug, Default)]
pub(crate) struct FoundTransactions {
    /// Transactions of lower epochs are stable.
    noted: u64,
    /// Indexed by shard.
    marks: Vec<Vec<TransactionMark>>,
}

impl FoundTransactions {
    /// Scans the tails of these pools without changing them.
    ///
    /// # Errors
    /// One cannot be opened.
    pub(crate) fn survey(pools: &[PathBuf]) -> Result<Self, PoolError> {
        let mut found = Self::default();
        for path in pools {
            let pool = PoolFile::open_to_read(path)?;
            let superblock = *pool.superblock();
            found.marks.resize_with(found.marks.len().max(superblock.shards.into()), Vec::new);
            let shard = Shard::with_pool(&ShardConfig::default(), pool, None, true)?;
            found.noted = found.noted.max(shard.noted_stable());
            found.marks[usize::from(superblock.shard)] = shard.transaction_marks();
        }
        if pools.len() < found.marks.len() {
            // Nothing is known about the missing pools.
            found.noted = u64::MAX;
        }
        Ok(found)
    }

    /// Resolves the transactions of the shard with this number, which was just opened.
    pub(crate) fn decide(&mut self, number: u16, shard: &mut Shard) {
        let number = usize::from(number);
        self.marks.resize_with(self.marks.len().max(number + 1), Vec::new);
        // With a checkpoint it finds fewer.
        self.marks[number] = shard.transaction_marks();
        shard.decide(&recovery::decide(self.noted, &self.marks)[number]);
    }
}
