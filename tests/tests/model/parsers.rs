//! The grammar-based fuzz targets, with seeded inputs: long and deep sentences on a small stack.

use std::thread;

use eagle_tests::{fuzz, seeds};

/// The size of one input, enough for a few dozen sentences.
const INPUT_BYTES: usize = 1000;

/// Runs a target on a thread that is named after each seed. A panic and a stack overflow both print
/// that name.
fn run(target: fn(&[u8]) -> fuzz::ParseCounts) {
    let (mut accepted, mut rejected) = (0, 0);
    for seed in seeds(0..100) {
        let mut input = vec![0; INPUT_BYTES];
        fastrand::Rng::with_seed(seed).fill(&mut input);
        let builder = thread::Builder::new().name(format!("EAGLE_SEED={seed}"));
        let running = builder.spawn(move || target(&input)).expect("a thread");
        let counts = running.join().unwrap_or_else(|_| panic!("EAGLE_SEED={seed}"));
        (accepted, rejected) = (accepted + counts.accepted, rejected + counts.rejected);
    }
    assert!(rejected > 0 && 5 * accepted > rejected, "{accepted} accepted, {rejected} refused");
}

#[test]
fn random_search_queries_are_handled() {
    run(fuzz::query);
}

#[test]
fn random_aggregate_expressions_are_handled() {
    run(fuzz::expression);
}

#[test]
fn random_index_definitions_are_handled() {
    run(fuzz::definition);
}

#[test]
fn random_json_paths_are_handled() {
    run(fuzz::path);
}

#[test]
fn random_wkt_shapes_are_handled() {
    run(fuzz::shape);
}

#[test]
fn random_module_values_are_handled() {
    run(fuzz::module);
}

#[test]
fn random_data_of_redis_search_is_handled() {
    run(fuzz::search_data);
}

#[test]
fn random_cluster_messages_are_handled() {
    run(fuzz::cluster);
}
