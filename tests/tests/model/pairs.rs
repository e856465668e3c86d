//! Pairwise feature tests: clients send random commands while other features are active in the
//! node.
//!
//! ```text
//!  seed ─▶ a pair of features ─▶ nodes, clients ─▶ concurrent operations ─▶ quiesce ─▶ checks
//! ```
//!
//! - Each command gets a reply in time, unless it is a blocking command.
//! - No client sees or changes the state of an unfinished transaction or script.
//! - A serial order explains all replies, whenever the search is conclusive.
//! - A replica ends with the same data.
//!
//! `EAGLE_SEED=n` reproduces a failure. Scripts pause by the real clock, so a seed with long
//! scripts may need several runs. `EAGLE_FEATURES=Types,Waits` enables only these features, and
//! `EAGLE_FEATURES=-Busy` disables one. `EAGLE_LONG` runs for ten minutes.

mod admin_clients;
mod features;
mod fixture;
mod operations;

use std::time::{Duration, Instant};

use eagle_tests::watchdog::TestWatchdog;
use fastrand::Rng;

use self::{features::FeatureSet, fixture::PairFixture};

/// The minimum number of seeds to run, however long they take.
const SEEDS_MIN: usize = 20;

#[test]
fn all_pairs_of_features_work_together() {
    // Runs as many seeds as fit into 20 seconds. Consecutive seeds have different pairs of
    // features.
    let watchdog = TestWatchdog::default();
    let time = if std::env::var_os("EAGLE_LONG").is_some() { 600 } else { 20 };
    let only = std::env::var("EAGLE_SEED").ok().map(|seed| seed.parse().expect("a number"));
    let (started, mut ordered, mut keys, mut count) = (Instant::now(), 0, 0, 0);
    for seed in only.map_or(0..=u64::MAX, |seed| seed..=seed) {
        if count >= SEEDS_MIN && started.elapsed() > Duration::from_secs(time) {
            break;
        }
        let mix = FeatureSet::from_seed(seed, &mut Rng::with_seed(seed));
        watchdog.restart_log(format!("EAGLE_SEED={seed} {mix:?}"));
        match PairFixture::new(seed, mix, &watchdog).run() {
            Ok(outcome) => {
                (ordered, keys) = (ordered + usize::from(outcome.is_ordered), keys + outcome.keys);
                count += 1;
            }
            Err(reason) => panic!("{}\nEAGLE_SEED={seed}: {reason}", watchdog.log_excerpt(60)),
        }
    }
    let is_chosen = only.is_some() || std::env::var_os("EAGLE_FEATURES").is_some();
    assert!(
        is_chosen || ordered > 0 && keys > 0,
        "{ordered} of {count} histories were ordered, and {keys} keys compared"
    );
}
