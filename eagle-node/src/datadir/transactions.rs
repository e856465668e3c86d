//! Transactions in pools that are opened one after the other, by a tool or to deal keys out anew:
//! what counts of them is decided for all pools of the node together, as when a node starts.

use std::path::PathBuf;

use eagle_pmem::{PoolError, PoolFile, TransactionMark};
use eagle_shard::{
    persistence::recovery,
    shard::{Shard, ShardConfig},
};

/// What the pools of a node have of transactions that may not be stable.
#[derive(Debug, Default)]
pub(crate) struct FoundTransactions {
    /// Transactions of lower epochs are stable.
    noted: u64,
    /// By the numbers of the shards.
    marks: Vec<Vec<TransactionMark>>,
}

impl FoundTransactions {
    /// Surveys the ends of these pools, and changes nothing.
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
            // Of those that are missing nobody knows anything.
            found.noted = u64::MAX;
        }
        Ok(found)
    }

    /// Decides for the shard of this number, which was just opened.
    pub(crate) fn decide(&mut self, number: u16, shard: &mut Shard) {
        let number = usize::from(number);
        self.marks.resize_with(self.marks.len().max(number + 1), Vec::new);
        // With a checkpoint it has found fewer.
        self.marks[number] = shard.transaction_marks();
        shard.decide(&recovery::decide(self.noted, &self.marks)[number]);
    }
}
