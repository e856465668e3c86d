//! The features that are tested in pairs, and the pairs that are currently excluded.

use fastrand::Rng;

/// A feature that is active in a node while clients use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeFeature {
    /// Keys get values of all types.
    Types,
    /// Clients block on keys.
    Waits,
    /// Commands are sent by `EXEC`.
    Transactions,
    /// Commands are called by scripts.
    Scripts,
    /// Transactions and scripts take several turns of a core.
    Slices,
    /// `FLUSHALL`, `FLUSHDB`, `SWAPDB`.
    Flushes,
    /// `KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY`.
    Scans,
    /// A replica is attached from the start.
    Replica,
    /// A replica attaches mid-run.
    LateReplica,
    /// A node that has clients of its own becomes a replica.
    Demotion,
    /// Scripts that never finish.
    Busy,
    /// `CLIENT PAUSE`.
    Pauses,
    /// `SAVE` and `BGSAVE`.
    Saves,
    /// `maxmemory` is low.
    MaxMemory,
    /// Clients disconnect without waiting for replies.
    Disconnects,
    /// Keys expire soon.
    Expires,
    /// Strings of 100 KB.
    LongStrings,
    /// There is a pool, and replies wait for it.
    Pool,
    /// Clients pipeline.
    Pipelining,
    /// Other clients send node-level commands.
    NodeCommands,
    /// All hashes are indexed, and searched.
    Search,
}

use NodeFeature::{
    Busy, Demotion, Disconnects, Expires, Flushes, LateReplica, LongStrings, MaxMemory,
    NodeCommands, Pauses, Pipelining, Pool, Replica, Saves, Scans, Scripts, Search, Slices,
    Transactions, Types, Waits,
};

const ALL: [NodeFeature; 21] = [
    Types,
    Waits,
    Transactions,
    Scripts,
    Slices,
    Flushes,
    Scans,
    Replica,
    LateReplica,
    Demotion,
    Busy,
    Pauses,
    Saves,
    MaxMemory,
    Disconnects,
    Expires,
    LongStrings,
    Pool,
    Pipelining,
    NodeCommands,
    Search,
];

/// Features that currently conflict, with the reason: `(&[Busy, Saves], "BGSAVE has no reply")`. If
/// all of them are selected, the last is disabled.
const KNOWN_CONFLICTS: &[(&[NodeFeature], &str)] = &[];

/// A set of features.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FeatureSet(u32);

impl FeatureSet {
    /// Selects a different pair of features for each seed, plus some random ones.
    pub(super) fn from_seed(seed: u64, rng: &mut Rng) -> Self {
        let pairs =
            (0..ALL.len()).flat_map(|one| (one + 1..ALL.len()).map(move |other| (one, other)));
        let count = ALL.len() * (ALL.len() - 1) / 2;
        // 79 is coprime to the number of pairs, so every pair is selected and consecutive seeds
        // differ widely.
        let (one, other) = pairs.clone().nth((seed as usize * 79) % count).expect("counted");
        let mut features = Self(1 << one | 1 << other);
        for at in 0..ALL.len() {
            features.0 |= u32::from(rng.u8(..4) == 0) << at;
        }
        features.apply_override(&std::env::var("EAGLE_FEATURES").unwrap_or_default());
        for (together, _) in KNOWN_CONFLICTS {
            if together.iter().all(|feature| features.has(*feature)) {
                features.0 &= !(1 << *together.last().expect("a feature") as u32);
            }
        }
        features
    }

    /// Enables only the named features, and disables those with a leading minus.
    fn apply_override(&mut self, names: &str) {
        let all = |names: &[&str]| {
            let is_named = |feature: &&NodeFeature| names.contains(&&*format!("{feature:?}"));
            ALL.iter().filter(is_named).map(|feature| 1 << *feature as u32).sum::<u32>()
        };
        let (off, on): (Vec<&str>, Vec<&str>) = names
            .split(',')
            .filter(|name| !name.is_empty())
            .partition(|name| name.starts_with('-'));
        let off: Vec<&str> = off.iter().map(|name| &name[1..]).collect();
        self.0 = if on.is_empty() { self.0 } else { all(&on) } & !all(&off);
    }

    /// Whether the set contains a feature.
    pub(super) fn has(self, feature: NodeFeature) -> bool {
        self.0 >> feature as u32 & 1 == 1
    }
}

impl std::fmt::Debug for FeatureSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(ALL.iter().filter(|feature| self.has(**feature))).finish()
    }
}
