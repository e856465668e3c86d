//! Tests of filters, projections, and the graph of a set in one shard.

use eagle_resp::{OwnedArgs, Protocol, Reply};
use fastrand::Rng;

use super::{
    commands::{COMMANDS, open},
    filter::AttributeFilter,
    vector::{project, standard_matrix, unproject},
};
use crate::{
    WorkBudget,
    call::{Call, DbId, UnixMs},
    shard::{Shard, ShardConfig},
};

fn run(shard: &mut Shard, line: &str) -> String {
    let (args, mut out): (OwnedArgs, _) =
        (line.split(' ').map(str::as_bytes).collect(), Vec::new());
    let spec = COMMANDS.iter().find(|spec| line.starts_with(spec.name)).expect("a command");
    let (args, db, now) = (args.as_args(), DbId(0), UnixMs(1));
    let reply = Reply::new(&mut out, Protocol::Resp2);
    shard.execute(&mut Call { spec, args, db, now, first_key_hash: None, sources: &[], reply });
    let _ = shard.commit();
    String::from_utf8_lossy(&out).into_owned()
}

#[test]
fn a_graph_survives_compaction_and_gives_its_memory_back() {
    // Attributes leave holes in the log. Writers alone keep the graph linked.
    let config = ShardConfig { extent_size: 256 << 10, ..ShardConfig::default() };
    let mut shard = Shard::new(config).expect("a shard");
    let settle = |shard: &mut Shard| {
        while shard
            .run_background(UnixMs(1), WorkBudget { records: 500, is_idle: true })
            .has_more_work
        {}
    };
    let vector = |name: u16| {
        let (sin, cos) = (f32::from(name) / 400.0).sin_cos();
        format!("VALUES 2 {sin} {cos}")
    };
    for name in 0..2200 {
        run(
            &mut shard,
            &format!("vadd s {} {name} NOQUANT M 4 EF 9 SETATTR {name:03000}", vector(name)),
        );
    }
    let id = *shard.collections.graphs.all.first().expect("a graph");
    assert_eq!(shard.collections.graph(id).map(|graph| graph.pending_count()), Some(0));
    let offset = |shard: &Shard| shard.collections.get(id).offsets().min();
    for name in (0..2200).filter(|name| name % 10 > 0) {
        run(&mut shard, &format!("vsetattr s {name} "));
    }
    let (first, bytes) = (offset(&shard), shard.collections.bytes());
    settle(&mut shard);
    assert_ne!(offset(&shard), first, "records have moved");
    assert_eq!(shard.collections.graph(id).map(|graph| graph.added), Some(2200));
    for name in (0..2200).step_by(15) {
        let found = run(&mut shard, &format!("vsim s {} COUNT 1 EF 20", vector(name)));
        assert!(found.ends_with(&format!("\n{name}\r\n")), "{name}: {found}");
    }
    (9..2200).for_each(|name| drop(run(&mut shard, &format!("vrem s {name}"))));
    settle(&mut shard);
    assert!(shard.collections.graph(id).is_none() && shard.collections.bytes() < bytes / 4);
}

#[test]
fn the_effort_of_one_vadd_does_not_apply_to_later_ones() {
    // The graph is built long after the first element was added.
    let [low, default] = [" EF 1", ""].map(|first| {
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        run(&mut shard, &format!("vadd s VALUES 1 1 a{first}"));
        run(&mut shard, "vadd s VALUES 1 1 b");
        let found = shard.find(DbId(0), shard.key(b"s"), UnixMs(1));
        open(&shard, found).ok().flatten().map(|set| set.header.graph_params().ef_construction)
    });
    assert_eq!([low, default], [Some(200); 2]);
}

#[test]
fn filter_ef_limits_a_search_without_a_graph() {
    // Only the farthest element passes the filter.
    let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
    for n in 0..20 {
        run(&mut shard, &format!("vadd s VALUES 2 9 {n} {n} M 4 SETATTR {{\"n\":{n}}}"));
    }
    for (options, count) in [("4", "*0"), ("5", "*1"), ("4 TRUTH", "*1")] {
        let found = run(&mut shard, &format!("vsim s ELE 0 FILTER .n==19 FILTER-EF {options}"));
        assert!(found.starts_with(count), "{options}: {found}");
    }
}

#[test]
fn a_filter_that_few_pass_turns_a_search_into_a_scan() {
    // The graph is left early, unless the effort is too low to reach all elements.
    let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
    for n in 0..2200_u16 {
        let (sin, cos) = (f32::from(n) / 400.0).sin_cos();
        run(&mut shard, &format!("vadd s VALUES 2 {sin} {cos} {n} NOQUANT M 4 EF 9"));
    }
    let found = shard.find(DbId(0), shard.key(b"s"), UnixMs(1));
    let set = open(&shard, found).ok().flatten().expect("a set");
    let (graph, target) =
        (set.entries.graph().expect("a graph"), set.get(b"0").expect("it is in it").0);
    let tested = std::cell::Cell::new(0);
    let rejects = |_| {
        tested.set(tested.get() + 1);
        false
    };
    assert!(graph.search(target.0, (10, 10_000), rejects).is_none() && tested.get() < 400);
    assert!(graph.search(target.0, (10, 100), rejects).is_some());
    assert!(graph.search(target.0, (10, 10_000), |_| true).is_some());
}

#[test]
fn projections_agree_with_their_matrix_and_are_inverted() {
    // For all small sizes, most of which are no powers of two.
    let mut rng = Rng::with_seed(1);
    for (inputs, outputs) in (1..20).flat_map(|inputs| (1..=inputs).map(move |out| (inputs, out))) {
        let input: Vec<f32> = (0..inputs).map(|_| rng.f32()).collect();
        let matrix: Vec<u8> = standard_matrix(inputs, outputs).flat_map(f32::to_le_bytes).collect();
        let expected = project(&input, outputs, Some(&matrix));
        for input in [input, unproject(&expected, inputs)] {
            let found = project(&input, outputs, None);
            assert!((0..outputs).all(|at| (found[at] - expected[at]).abs() < 1e-5), "{found:?}");
        }
    }
}

#[test]
fn filters_decode_escapes_and_have_limits() {
    // Redis 8.8 refuses or misses all of these.
    let attributes = br#"{"skipped":{"a":["}"]},"a":"caf\u00e9 \ud83e\udd85\n\"","b":true}"#;
    for text in [".a == \"caf\u{e9} \u{1f985}\\n\\\"\"", ".b == true", "!!.b", "1e-2 < .b"] {
        assert!(AttributeFilter::parse(text.as_bytes()).expect(text).matches(attributes), "{text}");
    }
    for part in ["(", "!", "2**", "1+", "        "] {
        let error = AttributeFilter::parse((part.repeat(9000) + "1").as_bytes()).err();
        assert!(error.is_some_and(|line| line.ends_with(b"nested")), "{part}");
    }
}

#[test]
fn random_filters_and_attributes_do_not_panic() {
    // A filter and its negation never both match.
    let tokens = r#".a .a 1 1 -2e "x" "\u12" '\ud800' " \ ( ) [ ] { } , : ! in ** + - null t"#;
    let (tokens, mut rng) = (Vec::from_iter(tokens.split(' ')), Rng::with_seed(1));
    let mut text =
        || -> String { (0..rng.u8(..6)).map(|_| tokens[rng.usize(..tokens.len())]).collect() };
    let mut matches = 0;
    for _ in 0..50_000 {
        let (filter, attributes) = (text(), format!(r#"{{"b":{},"a":{}"#, text(), text()));
        let is_match = |text: &str| {
            AttributeFilter::parse(text.as_bytes())
                .is_ok_and(|it| it.matches(attributes.as_bytes()))
        };
        if is_match(&filter) {
            assert!(!is_match(&format!("!({filter})")), "{filter} {attributes}");
        }
        matches += usize::from(is_match(".a"));
    }
    assert!(matches > 1000, "{matches}");
}
