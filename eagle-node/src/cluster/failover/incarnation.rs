//! The incarnation identifies a node's data. It changes whenever the data may be missing
//! acknowledged writes, and its bits show how much may be missing.
//!
//! ```text
//!  63         36 35     24 23        0
//!  ├───────────┼─────────┼───────────┤
//!  │ lineage   │ step    │ random    │
//! ```
//!
//! A *successor* has the same lineage and a later step. It denotes the same pools (the shards' log
//! files) after a power loss, a move to another disk, or a change in the number of shards. Any
//! other value denotes *stale* pools: new ones, or an older copy.

const STEP_SHIFT: u32 = 24;
const LINEAGE_SHIFT: u32 = 36;
const STEPS: u64 = 1 << (LINEAGE_SHIFT - STEP_SHIFT);
const RANDOM_MASK: u64 = (1 << STEP_SHIFT) - 1;

fn step(incarnation: u64) -> u64 {
    (incarnation >> STEP_SHIFT) % STEPS
}

/// The next incarnation for pools that have lost at most unsynced writes.
#[must_use]
pub fn successor(of: u64, random: u64) -> u64 {
    let lineage = of >> LINEAGE_SHIFT << LINEAGE_SHIFT;
    lineage | (((step(of) + 1) % STEPS) << STEP_SHIFT) | (random & RANDOM_MASK)
}

/// A new incarnation for stale pools, of another lineage than `to`.
#[must_use]
pub fn new_lineage(to: u64, random: u64) -> u64 {
    to ^ (random | (1 << LINEAGE_SHIFT))
}

/// Whether pools with this incarnation are stale, given the one that the cluster knows.
#[must_use]
pub fn is_stale(incarnation: u64, known: u64) -> bool {
    let steps = (step(incarnation) + STEPS - step(known)) % STEPS;
    let is_successor =
        incarnation >> LINEAGE_SHIFT == known >> LINEAGE_SHIFT && (1..STEPS / 2).contains(&steps);
    incarnation != known && !is_successor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_successors_of_the_known_incarnation_are_not_stale() {
        // This also holds when the step wraps around. A copy from before the last step is stale.
        for known in [0, 7 << LINEAGE_SHIFT, u64::MAX] {
            let next = successor(known, 1);
            assert!(!is_stale(known, known) && !is_stale(next, known));
            assert!(!is_stale(successor(next, 2), known));
            assert!(is_stale(known, next) && is_stale(successor(known, 2), next));
            assert!(is_stale(new_lineage(next, 0), known));
        }
    }
}
