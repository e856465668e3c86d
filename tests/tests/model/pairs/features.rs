//! The features that are tested in pairs, and the pairs that are currently excluded.

use fastrand::Rng;

/// A feature that is active in a node while clients use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feature {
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
    Everything,
    /// `KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY`.
    Looks,
    /// A replica is attached from the start.
    Replica,
    /// A replica attaches mid-run.
    Joins,
    /// A node that has clients of its own becomes a replica.
    Follows,
    /// Scripts that never finish.
    Busy,
    /// `CLIENT PAUSE`.
    Pauses,
    /// `SAVE` and `BGSAVE`.
    Saves,
    /// `maxmemory` is low.
    Limit,
    /// Clients disconnect without waiting for replies.
    Leaves,
    /// Keys expire soon.
    Expires,
    /// Strings of 100 KB.
    Long,
    /// There is a pool, and replies wait for it.
    Pool,
    /// Clients pipeline.
    Ahead,
    /// Other clients send node-level commands.
    Own,
    /// All hashes are indexed, and searched.
    Search,
}

use Feature::{
    Ahead, Busy, Everything, Expires, Follows, Joins, Leaves, Limit, Long, Looks, Own, Pauses,
    Pool, Replica, Saves, Scripts, Search, Slices, Transactions, Types, Waits,
};

const ALL: [Feature; 21] = [
    Types,
    Waits,
    Transactions,
    Scripts,
    Slices,
    Everything,
    Looks,
    Replica,
    Joins,
    Follows,
    Busy,
    Pauses,
    Saves,
    Limit,
    Leaves,
    Expires,
    Long,
    Pool,
    Ahead,
    Own,
    Search,
];

/// Features that currently conflict, with the reason: `(&[Busy, Saves], "BGSAVE has no reply")`. If
/// all of them are selected, the last is disabled.
const KNOWN: &[(&[Feature], &str)] = &[];

/// A set of features.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Mix(u32);

impl Mix {
    /// Selects a different pair of features for each seed, plus some random ones.
    pub(super) fn of(seed: u64, rng: &mut Rng) -> Self {
        let pairs =
            (0..ALL.len()).flat_map(|one| (one + 1..ALL.len()).map(move |other| (one, other)));
        let count = ALL.len() * (ALL.len() - 1) / 2;
        // 79 is coprime to the number of pairs, so every pair is selected and consecutive seeds
        // differ widely.
        let (one, other) = pairs.clone().nth((seed as usize * 79) % count).expect("counted");
        let mut mix = Self(1 << one | 1 << other);
        for at in 0..ALL.len() {
            mix.0 |= u32::from(rng.u8(..4) == 0) << at;
        }
        mix.choose(&std::env::var("EAGLE_FEATURES").unwrap_or_default());
        for (together, _) in KNOWN {
            if together.iter().all(|feature| mix.has(*feature)) {
                mix.0 &= !(1 << *together.last().expect("a feature") as u32);
            }
        }
        mix
    }

    /// Enables only the named features, and disables those with a leading minus.
    fn choose(&mut self, names: &str) {
        let all = |names: &[&str]| {
            let is_named = |feature: &&Feature| names.contains(&&*format!("{feature:?}"));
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
    pub(super) fn has(self, feature: Feature) -> bool {
        self.0 >> feature as u32 & 1 == 1
    }
}

impl std::fmt::Debug for Mix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(ALL.iter().filter(|feature| self.has(**feature))).finish()
    }
}
