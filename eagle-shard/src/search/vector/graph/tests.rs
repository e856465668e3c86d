//! Tests of the vector index: recall while vectors change, duplicates, and saving.

use std::cell::Cell;

use super::*;
use crate::search::{
    persistence::codec::{ChunkDecoder, ChunkEncoder, ChunkedPersistence},
    vector::{
        distance::{DistanceMetric, FloatVector, VectorParams, VectorType},
        vector_index::{HnswTarget, TargetCode, VectorIndex},
    },
};

fn params(dimensions: usize, metric: DistanceMetric) -> VectorParams {
    VectorParams {
        algorithm: "HNSW",
        element_type: VectorType::Float32,
        dimensions,
        metric,
        hnsw: [8, 40, 10],
        is_multi_value: true,
    }
}

fn settle(vectors: &mut VectorIndex) {
    while vectors.maintain_graph(2000) > 0 {}
}

/// The candidates that remain after an HNSW search, and whether it completed.
fn run_graph_search(
    vectors: &VectorIndex,
    target: &HnswTarget<'_>,
    candidates: &RoaringBitmap,
) -> (RoaringBitmap, bool) {
    let mut search = vectors.start_search(target, candidates);
    while let Some(mut current) = search.take() {
        // Uses small slices, as when other clients are active.
        match vectors
            .continue_search(&mut current, target, |at| (1, candidates.contains(at)), 500)
            .1
        {
            HnswOutcome::InProgress => search = Some(current),
            HnswOutcome::Complete => return (vectors.results(current) & candidates, true),
            HnswOutcome::UseBruteForce => {}
        }
    }
    (candidates.clone(), false)
}

/// The recall of the ten nearest, and the number of searches that used the graph.
fn recall(
    vectors: &VectorIndex,
    candidates: &RoaringBitmap,
    targets: &[FloatVector],
) -> (f64, usize) {
    let (mut found, mut graph_searches) = (0, 0);
    for target in targets {
        let distance = |doc_id: &u32| vectors.distance(*doc_id, target).expect("a vector");
        let nearest = |documents: Vec<u32>| {
            let mut documents = documents;
            let rank = |doc_id: &u32| NodeDistance::new(distance(doc_id) as f32, *doc_id);
            documents.sort_by_cached_key(rank);
            documents.truncate(10);
            documents
        };
        let exact = nearest(candidates.iter().collect());
        let hnsw_target = HnswTarget::nearest(target, 10, Some(40));
        let (candidates, used_graph) = run_graph_search(vectors, &hnsw_target, candidates);
        graph_searches += usize::from(used_graph);
        let seen = nearest(candidates.iter().collect());
        found += exact.iter().filter(|doc_id| seen.contains(doc_id)).count();
    }
    (found as f64 / (10 * targets.len()) as f64, graph_searches)
}

#[test]
#[ignore = "slow"]
fn the_graph_finds_nearly_all_of_the_nearest() {
    // Vectors are added, changed and deleted. Only linked ones are searched through the graph.
    let params = params(6, DistanceMetric::L2);
    let (mut vectors, mut rng) = (VectorIndex::new(&params), fastrand::Rng::with_seed(1));
    let mut make = || FloatVector::Single((0..6).map(|_| rng.f32()).collect());
    let targets: Vec<FloatVector> = (0..20).map(|_| make()).collect();
    let mut wanted: RoaringBitmap = (0..1800).collect();
    wanted.iter().for_each(|doc_id| vectors.set(doc_id, Some(make())));
    assert_eq!(recall(&vectors, &wanted, &targets), (1.0, 0));
    settle(&mut vectors);
    let linked = vectors.bytes();
    assert!(vectors.graph.pending_docs.is_empty() && linked > 1800 * 16 * 4);
    let check = |vectors: &VectorIndex, wanted: &RoaringBitmap, what: &str| {
        let (recall, graph_searches) = recall(vectors, wanted, &targets);
        assert!(
            recall > 0.93 && graph_searches == targets.len(),
            "{what}: {recall}, {graph_searches}"
        );
    };
    check(&vectors, &wanted, "linked");
    for doc_id in 0..600 {
        vectors.set(doc_id, Some(make()));
    }
    check(&vectors, &wanted, "changed");
    settle(&mut vectors);
    for doc_id in 1400..1800 {
        vectors.set(doc_id, None);
        wanted.remove(doc_id);
    }
    settle(&mut vectors);
    check(&vectors, &wanted, "repaired");
    assert!(vectors.graph.generation > 0 && vectors.bytes() < linked);
    wanted.iter().for_each(|doc_id| vectors.set(doc_id, None));
    settle(&mut vectors);
    assert!(vectors.bytes() < linked / 4, "{} bytes", vectors.bytes());
    // Vectors added afterwards are found too, since the graph has a new entry point.
    wanted.iter().for_each(|doc_id| vectors.set(doc_id, Some(make())));
    settle(&mut vectors);
    check(&vectors, &wanted, "re-added");
    // A slice ends early if the filter is expensive.
    let (hnsw_target, filter_calls) =
        (HnswTarget::nearest(&targets[0], 10, Some(40)), Cell::new(0));
    let accepts = |_| {
        filter_calls.set(filter_calls.get() + 1);
        (99_999, true)
    };
    let mut search = vectors.start_search(&hnsw_target, &wanted).expect("a graph");
    vectors.continue_search(&mut search, &hnsw_target, accepts, 99_999);
    assert!((1..50).contains(&filter_calls.get()), "{filter_calls:?}");
    // A range search finds nearly all vectors within a radius that excludes most.
    let (mut found, mut all) = (0, 0);
    for target in &targets {
        let is_near = |doc_id: &u32| vectors.distance(*doc_id, target).expect("a vector") <= 0.1;
        let (candidates, used_graph) =
            run_graph_search(&vectors, &HnswTarget::within(target, 0.1), &wanted);
        assert!(used_graph && candidates.len() < wanted.len() / 2);
        found += candidates.iter().filter(is_near).count();
        all += wanted.iter().filter(is_near).count();
    }
    assert!(found * 100 > all * 97, "{found} of {all}");
}

/// A vector with components around 0.
fn random_vector(params: &VectorParams, rng: &mut fastrand::Rng) -> Vec<f64> {
    (0..params.dimensions).map(|_| rng.f64() - 0.5).collect()
}

fn decode(params: &VectorParams, components: &[f64]) -> Vec<FloatVector> {
    params.decode_all(&params.element_type.encode(components.iter().copied())).expect("vectors")
}

#[test]
fn duplicates_hide_no_other_vector() {
    // Half of the documents have the same vector: exactly, with noise, or the zero vector.
    let cases = [
        (DistanceMetric::L2, 1.0, 0.0),
        (DistanceMetric::L2, 0.1, 1e-4),
        (DistanceMetric::Cosine, 0.0, 0.0),
        (DistanceMetric::InnerProduct, 2.0, 0.0),
    ];
    for (metric, size, noise) in cases {
        let (params, mut rng) = (params(8, metric), fastrand::Rng::with_seed(2));
        let (mut vectors, common) = (VectorIndex::new(&params), random_vector(&params, &mut rng));
        for doc_id in 0..1400 {
            let mut vector = random_vector(&params, &mut rng);
            if doc_id % 2 == 0 {
                vector
                    .iter_mut()
                    .zip(&common)
                    .for_each(|(own, at)| *own = size * at + noise * *own);
            }
            vectors.set(doc_id, decode(&params, &vector));
        }
        settle(&mut vectors);
        let linked = (0..1400).filter(|node| vectors.graph.layer_count(*node) > 0).count();
        assert!((700..710).contains(&linked), "{metric:?}: {linked}");
        let mut targets: Vec<f64> =
            (0..10).flat_map(|_| random_vector(&params, &mut rng)).collect();
        targets.extend(common.iter().map(|at| size.max(0.1) * at));
        let targets = decode(&params, &targets);
        let mut wanted: RoaringBitmap = (0..1400).collect();
        let check = |vectors: &VectorIndex, wanted: &RoaringBitmap| {
            let (recall, graph_searches) = recall(vectors, wanted, &targets);
            assert!(recall > 0.95 && graph_searches > 9, "{metric:?}: {recall} {graph_searches}");
        };
        check(&vectors, &wanted);
        // The filter rejects the first duplicates. Then their documents are deleted.
        wanted -= (0..40).collect::<RoaringBitmap>();
        check(&vectors, &wanted);
        (0..40).for_each(|doc_id| vectors.set(doc_id, None));
        check(&vectors, &wanted);
        (40..1400).for_each(|doc_id| vectors.set(doc_id, None));
        assert!(vectors.graph.duplicates.is_empty() && vectors.graph.vector_count == 0);
    }
}

#[test]
fn documents_with_several_vectors_count_once() {
    // The vectors of a document are near each other, as those of the chunks of a text.
    let (params, mut rng) = (params(4, DistanceMetric::L2), fastrand::Rng::with_seed(3));
    let mut vectors = VectorIndex::new(&params);
    for doc_id in 0..400 {
        let center = random_vector(&params, &mut rng).repeat(1 + doc_id as usize % 9);
        let chunks: Vec<f64> = center.iter().map(|at| at + rng.f64() / 8.0).collect();
        vectors.set(doc_id, decode(&params, &chunks));
        for chunk in decode(&params, &chunks) {
            assert_eq!(vectors.distance(doc_id, &chunk), Some(0.0));
        }
    }
    settle(&mut vectors);
    let targets: Vec<f64> = (0..20).flat_map(|_| random_vector(&params, &mut rng)).collect();
    let (recall, graph_searches) =
        recall(&vectors, &(0..400).collect(), &decode(&params, &targets));
    assert!(recall > 0.97 && graph_searches > 10, "{recall} {graph_searches}");
    assert_eq!(params.decode_all(&[0; 20]), None);
    assert_eq!(VectorParams { is_multi_value: false, ..params }.decode_all(&[0; 32]), None);
}

#[test]
fn a_graph_that_is_saved_while_documents_change_needs_no_relinking() {
    // With and without quantization, and with duplicates, deleted nodes and a pending insertion.
    for dimensions in [4, 64] {
        let (params, mut rng) =
            (params(dimensions, DistanceMetric::L2), fastrand::Rng::with_seed(4));
        let value = |rng: &mut fastrand::Rng| -> Vec<FloatVector> {
            let seeds = [rng.u64(..), rng.u64(..20)].into_iter().take(rng.usize(..4));
            let corner = |seed| random_vector(&params, &mut fastrand::Rng::with_seed(seed));
            let flat = |seed| corner(seed)[..4].repeat(dimensions / 4);
            seeds.flat_map(|seed| decode(&params, &flat(seed))).collect()
        };
        let mut vectors = VectorIndex::new(&params);
        (0..1000).for_each(|doc_id| vectors.set(doc_id, value(&mut rng)));
        settle(&mut vectors);
        (0..60).for_each(|doc_id| vectors.set(doc_id, value(&mut rng)));
        vectors.maintain_graph(50_000);
        let (pending, mut cursor) = (vectors.pending_count(), Default::default());
        let (mut chunks, mut changed) = (Vec::new(), RoaringBitmap::new());
        loop {
            chunks.push(ChunkEncoder::default());
            if !vectors.save_chunk(&mut cursor, chunks.last_mut().expect("a chunk")) {
                break;
            }
            let doc_id = rng.u32(..1100);
            changed.insert(doc_id);
            vectors.set(doc_id, value(&mut rng));
        }
        let mut loaded = VectorIndex::new(&params);
        for chunk in &chunks {
            loaded.load_chunk(&mut ChunkDecoder::new(chunk.as_bytes()), &changed).expect("a chunk");
        }
        loaded.finish_load(&changed).expect("a graph");
        assert!(loaded.pending_count() <= pending, "{}, {pending}", loaded.pending_count());
        assert!(chunks.len() > 3, "{} chunks", chunks.len());
        changed.iter().for_each(|doc_id| vectors.set(doc_id, None));
        let targets: Vec<FloatVector> = (0..8).flat_map(|_| value(&mut rng)).collect();
        let distances = |of: &VectorIndex| -> Vec<Option<f64>> {
            (0..1100).map(|doc_id| of.distance(doc_id, &targets[0])).collect()
        };
        assert_eq!(distances(&loaded), distances(&vectors));
        assert_eq!(
            (loaded.bytes(), loaded.graph.doc_count),
            (vectors.bytes(), vectors.graph.doc_count)
        );
        settle(&mut loaded);
        let wanted =
            (0..1100).filter(|doc_id| loaded.graph.nodes_of(*doc_id).count() > 0).collect();
        assert!(recall(&loaded, &wanted, &targets).0 > 0.95);
    }
}

/// An index of codes. Each vector is one of so many centers plus noise of the given size.
fn clusters(
    centers: u32,
    count: u32,
    noise: impl Fn(u32) -> f64,
) -> (VectorIndex, Vec<FloatVector>) {
    let (params, mut rng) = (params(64, DistanceMetric::L2), fastrand::Rng::with_seed(99));
    let (mut vectors, mut all) = (VectorIndex::new(&params), Vec::new());
    for doc_id in 0..count {
        let seed = (doc_id % centers).into();
        let mut vector = random_vector(&params, &mut fastrand::Rng::with_seed(seed));
        vector.iter_mut().for_each(|number| *number += noise(doc_id) * (rng.f64() - 0.5));
        all.extend(decode(&params, &vector));
        vectors.set(doc_id, all.last().cloned());
    }
    settle(&mut vectors);
    (vectors, all)
}

#[test]
fn codes_distinguish_the_vectors_of_a_tight_cluster() {
    // All but one of the clusters are far from the origin of the codes.
    let (vectors, all) = clusters(5, 1200, |_| 0.06);
    let (recall, _) = recall(&vectors, &(0..1200).collect(), &all[..30]);
    assert!(recall > 0.9, "{recall}");
}

#[test]
fn codes_that_differ_only_by_rounding_are_duplicates() {
    // Half of the vectors are almost equal.
    let (vectors, _) = clusters(1, 1200, |doc_id| if doc_id % 2 == 1 { 0.007 } else { 1.0 });
    let linked = (0..1200).filter(|node| vectors.graph.layer_count(*node) > 0).count();
    assert!((600..610).contains(&linked), "{linked}");
}

#[test]
fn vectors_stay_reachable_when_most_others_are_deleted() {
    // Few links lead to those with much noise.
    let (mut vectors, _) = clusters(20, 2000, |doc_id| 0.5 + f64::from(doc_id % 7) / 6.0);
    (0..1600).for_each(|doc_id| vectors.set(doc_id, None));
    settle(&mut vectors);
    let reached: RoaringBitmap =
        (1600..2000).flat_map(|node| vectors.graph.links.get(node, 0)).collect();
    assert!(reached.len() > 360, "{}", reached.len());
}

#[test]
fn a_graph_of_file_version_2_loads_with_its_links_and_codes() {
    // That release linked 1,100 of these vectors, and deleted all but 40. The first one is zero.
    let file = include_bytes!(
        "../../../../../tests/fixtures/released/format-7-ab0f507/vector-index.chunks"
    );
    for is_json in [false, true] {
        let params = VectorParams { is_multi_value: is_json, ..params(64, DistanceMetric::Cosine) };
        let vector = |doc_id: u32| {
            let numbers = (0..64).map(|at| f64::from(doc_id * (at + doc_id) * (at + 1) % 1009));
            decode(&params, &Vec::from_iter(numbers)).remove(0)
        };
        let (mut loaded, mut chunks) = (VectorIndex::new(&params), ChunkDecoder::new(file));
        while let Some(chunk) = chunks.bytes() {
            loaded
                .load_chunk(&mut ChunkDecoder::new(chunk), &RoaringBitmap::new())
                .expect("a chunk");
        }
        loaded.finish_load(&RoaringBitmap::new()).expect("a graph");
        let links: usize = (0..40).map(|node| loaded.graph.links.get(node, 0).len()).sum();
        assert_eq!((loaded.graph.doc_count, loaded.pending_count(), links), (40, 0, 181));
        let target = (&vector(7), &TargetCode::new());
        for doc_id in 0..40 {
            let exact = params.distance(target.0, &vector(doc_id));
            let stored = loaded.distance(doc_id, target.0);
            assert_eq!(stored.is_some_and(|stored| (stored - exact).abs() < 1e-5), is_json);
            assert!(loaded.may_be_within(doc_id, target, exact), "{doc_id}");
            assert!(doc_id == 0 || !loaded.may_be_within(doc_id, target, exact - 0.05), "{doc_id}");
        }
    }
}
