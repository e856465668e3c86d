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
//! `EAGLE_SEED=n` reproduces a failure. `EAGLE_FEATURES=Types,Waits` enables only these features,
//! and `EAGLE_FEATURES=-Busy` disables one.

mod admin_clients;
mod features;
mod fixture;
mod operations;

use eagle_tests::{first_seeds, watchdog::TestWatchdog};
use fastrand::Rng;

use self::{features::FeatureSet, fixture::PairFixture};

#[test]
fn all_pairs_of_features_work_together() {
    // Consecutive seeds have different pairs of features.
    let watchdog = TestWatchdog::default();
    let (mut ordered, mut keys, mut count) = (0, 0, 0);
    for seed in first_seeds(50, 0..300) {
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
    let is_chosen = !eagle_tests::runs_all_seeds() || std::env::var_os("EAGLE_FEATURES").is_some();
    assert!(
        is_chosen || ordered > 0 && keys > 0,
        "{ordered} of {count} histories were ordered, and {keys} keys compared"
    );
}
