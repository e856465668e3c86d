//! The grammar-based fuzz targets, with seeded inputs: long and deep sentences on a small stack.

use std::thread;

use eagle_tests::{fuzz, seeds};

/// The size of one input, enough for a few dozen sentences.
const INPUT_BYTES: usize = 1000;

/// Runs a target on a thread that is named after each seed. A panic and a stack overflow both print
/// that name.
fn run(target: fn(&[u8]) -> fuzz::Tally) {
    let (mut accepted, mut refused) = (0, 0);
    for seed in seeds(0..100) {
        let mut input = vec![0; INPUT_BYTES];
        fastrand::Rng::with_seed(seed).fill(&mut input);
        let builder = thread::Builder::new().name(format!("EAGLE_SEED={seed}"));
        let running = builder.spawn(move || target(&input)).expect("a thread");
        let tally = running.join().unwrap_or_else(|_| panic!("EAGLE_SEED={seed}"));
        (accepted, refused) = (accepted + tally.accepted, refused + tally.refused);
    }
    assert!(refused > 0 && 5 * accepted > refused, "{accepted} accepted, {refused} refused");
}

#[test]
fn search_queries() {
    run(fuzz::query);
}

#[test]
fn aggregate_expressions() {
    run(fuzz::expression);
}

#[test]
fn index_definitions() {
    run(fuzz::definition);
}

#[test]
fn json_paths() {
    run(fuzz::path);
}

#[test]
fn shapes() {
    run(fuzz::shape);
}

#[test]
fn module_values() {
    run(fuzz::module);
}

#[test]
fn cluster_messages() {
    run(fuzz::cluster);
}
