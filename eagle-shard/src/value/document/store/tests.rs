//! Tests that compare stored documents with in-memory ones.

use fastrand::Rng;

use super::*;
use crate::{
    WorkBudget,
    shard::ShardConfig,
    value::document::{
        JsonRef, JsonToken,
        path::{JsonPath, NeededChildren},
        read::parse,
        write::{JsonLayout, write},
    },
};

const DB: DbId = DbId(0);
const NOW: UnixMs = UnixMs(1_700_000_000_000);

fn text(document: &JsonDocument) -> String {
    String::from_utf8(write(document.root(), &JsonLayout::default())).expect("UTF-8")
}

/// An array of this many objects.
fn sample(objects: usize) -> JsonDocument {
    let object =
        |nth| format!(r#"{{"id":{nth},"name":"name {nth}","tags":["a","b"],"price":1.5}}"#);
    let all: Vec<String> = (0..objects).map(object).collect();
    parse(format!("[{}]", all.join(",")).as_bytes()).expect("a document")
}

/// Random edits of a document.
fn edits(rng: &mut Rng, document: &JsonDocument) -> JsonEdits {
    let mut edits = JsonEdits::default();
    let elements: Vec<JsonRef<'_>> = document.root().children().map(|(_, part)| part).collect();
    for _ in 0..rng.usize(1..4) {
        let Some(part) = rng.choice(&elements) else { break };
        match (rng.u8(..5), part.member(b"name")) {
            (0, _) => {
                edits.replace(part.token_range()).put(JsonToken::Null);
            }
            (1, _) => {
                edits.replace(part.first_token()..part.first_token()).put(JsonToken::Integer(7));
            }
            (2, _) if elements.len() > 3 => {
                edits.replace(part.token_range());
            }
            (_, Some(name)) => {
                let new = "n".repeat(rng.usize(..40));
                edits.replace(name.token_range()).put(JsonToken::String(new.as_bytes()));
            }
            _ => {}
        }
    }
    edits
}

#[test]
#[ignore = "slow"]
fn stored_document_equals_the_in_memory_one() {
    // Random changes of packed and large documents, on logs of both kinds, with compaction and
    // reloads.
    let mut rng = Rng::with_seed(3);
    for (is_memory_only, objects) in
        [(false, 5), (true, 5), (false, 200), (true, 3000), (false, 9000)]
    {
        let config =
            ShardConfig { extent_size: 256 << 10, is_memory_only, ..ShardConfig::default() };
        let mut shard = Shard::new(config).expect("a shard");
        shard.now = NOW;
        let (key, mut model) = (shard.key(b"document"), sample(objects));
        shard.put_document(DB, key, None, &model, None).expect("room");
        for step in 0..if objects > 1000 { 60 } else { 1500 } {
            let found = shard.find(DB, key, NOW).expect("it is there");
            let edits = edits(&mut rng, &model);
            let stored = text(&shard.document(found).expect("a document"));
            assert_eq!(stored, text(&model), "step {step}");
            let changed = edits.clone().into_applied(&model).expect("it is small");
            shard.edit_document((DB, key), found, &model, edits).expect("room");
            model = changed;
            match rng.u32(..100) {
                0..30 => {
                    shard.run_background(NOW, WorkBudget { records: 200, is_idle: true });
                }
                30 => shard.reload(),
                31..35 => drop(shard.commit()),
                _ => {}
            }
        }
        let found = shard.find(DB, key, NOW).expect("it is there");
        assert_eq!(text(&shard.document(found).expect("a document")), text(&model));
        shard.check().expect("the log's accounts");
    }
}

#[test]
#[ignore = "slow"]
fn a_part_of_a_document_is_as_good_as_the_whole() {
    // For paths with one, several or no matches, early or late in the document, the subtree that is
    // read gives the same matches as the whole. Editing the subtree edits the whole.
    const PATHS: [&str; 14] = [
        "$[0]",
        "$[N]",
        "$[N].name",
        "$[N].tags[1]",
        "$[N].tags[*]",
        "$[N].tags[-1]",
        "$[N]..*",
        "$[N].nowhere",
        "$[N].name.nowhere",
        "$[99999999]",
        "$.nowhere",
        "[N].price",
        "$",
        "$[*].id",
    ];
    let mut rng = Rng::with_seed(7);
    for objects in [5, 3000] {
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        shard.now = NOW;
        let (key, mut model) = (shard.key(b"document"), sample(objects));
        shard.put_document(DB, key, None, &model, None).expect("room");
        for _ in 0..200 {
            let path =
                rng.choice(PATHS).expect("some").replace('N', &rng.usize(..objects).to_string());
            let path = JsonPath::parse(path.as_bytes()).expect("a path");
            let found = shard.find(DB, key, NOW).expect("it is there");
            let part =
                shard.document_at(found, path.static_prefix(), rng.bool()).expect("a document");
            let matches_in = |document: &JsonDocument| -> Vec<String> {
                let parts = path.find(document.root()).expect("few");
                let show = |part| write(part, &JsonLayout::default());
                parts
                    .into_iter()
                    .map(|part| String::from_utf8(show(part)).expect("UTF-8"))
                    .collect()
            };
            assert_eq!(matches_in(&part), matches_in(&model), "{path:?}");
            let edit = |document: &JsonDocument, new: i64| {
                let mut edits = JsonEdits::default();
                for part in path.find(document.root()).expect("few").into_iter().take(3) {
                    if part.is_object() {
                        let end = part.token_range().end - 1;
                        let name = format!("n{new}");
                        edits
                            .replace(end..end)
                            .put(JsonToken::Key(name.as_bytes()))
                            .put(JsonToken::Integer(new));
                    } else if !part.is_array() {
                        edits.replace(part.token_range()).put(JsonToken::Integer(new));
                    }
                }
                edits
            };
            // A write command reads a short document whole.
            let part = shard.document_at(found, path.static_prefix(), false).expect("a document");
            let new = rng.i64(0..i64::MAX);
            let edits = edit(&part, new);
            if !edits.is_empty() {
                shard.edit_document((DB, key), found, &part, edits).expect("room");
                model = edit(&model, new).into_applied(&model).expect("it is small");
            }
            let found = shard.find(DB, key, NOW).expect("it is there");
            assert_eq!(text(&shard.document(found).expect("a document")), text(&model));
        }
        shard.check().expect("the log's accounts");
    }
}

#[test]
fn a_small_change_writes_little() {
    // Changing single fields of a 20 KB document with a persistent log writes a few hundred bytes
    // each, not the whole.
    let mut shard = Shard::new(ShardConfig { is_memory_only: false, ..ShardConfig::default() })
        .expect("a shard");
    let (key, mut document) = (shard.key(b"document"), sample(350));
    let bytes = document.bytes_len();
    assert!((10_000..30_000).contains(&bytes), "{bytes}");
    shard.put_document(DB, key, None, &document, None).expect("room");
    let position = shard.log_position();
    for nth in 0..200 {
        let found = shard.find(DB, key, NOW).expect("it is there");
        let mut edits = JsonEdits::default();
        let (_, object) = document.root().children().nth(nth).expect("an object");
        let price = object.member(b"price").expect("a field");
        edits.replace(price.token_range()).put(JsonToken::Float(2.5));
        let changed = edits.clone().into_applied(&document).expect("it is small");
        shard.edit_document((DB, key), found, &document, edits).expect("room");
        // Within one commit, a change would replace the record of the previous one.
        let _ranges = shard.commit();
        document = changed;
    }
    let written = shard.log_position().raw() - position.raw();
    assert!(written < 200 * 1000, "{written} bytes for 200 changes");
}

#[test]
#[ignore = "slow"]
fn long_document_needs_no_contiguous_free_extents() {
    // Every other extent is free. A document that cannot fit at all is rejected, and the key is
    // unchanged.
    let (extent_size, capacity_max) = (256 << 10, 16 << 20);
    let config =
        ShardConfig { extent_size, capacity_max, is_memory_only: true, ..ShardConfig::default() };
    let mut shard = Shard::new(config).expect("a shard");
    shard.now = NOW;
    let (small, names) = (sample(1600), (0..100).map(|nth| format!("document:{nth}")));
    let names: Vec<String> = names.collect();
    for name in &names {
        let key = shard.key(name.as_bytes());
        shard.put_document(DB, key, None, &small, None).expect("room");
    }
    for pair in names.chunks(4) {
        for name in &pair[..2] {
            let key = shard.key(name.as_bytes());
            let found = shard.find(DB, key, NOW).expect("it is there");
            shard.remove(DB, key, found);
        }
    }
    while shard.run_background(NOW, WorkBudget { records: 200, is_idle: true }).has_more_work {}
    let (key, long) = (shard.key(b"long"), sample(60_000));
    assert!(long.bytes_len() > 2 << 20);
    shard.put_document(DB, key, None, &long, None).expect("room in pieces");
    let too_long = sample(400_000);
    let found = shard.find(DB, key, NOW);
    assert!(shard.put_document(DB, key, found, &too_long, None).is_err());
    let found = shard.find(DB, key, NOW).expect("it is there");
    assert_eq!(text(&shard.document(found).expect("a document")), text(&long));
}

/// A random path to a value of [`nested_sample`], which may not exist.
fn random_path(rng: &mut Rng) -> String {
    let (key, index) = (rng.u8(..250), rng.i32(-420..420));
    match rng.u8(..9) {
        0 => "$.list".to_owned(),
        1 | 2 => format!("$.list[{index}]"),
        3 => format!("$.list[{index}].tags"),
        4 | 5 => format!("$.map.k{key}"),
        6 => format!("$.rows[{}]", index % 4),
        7 => format!("$.rows[{}][{index}]", index % 4),
        _ => format!("$.list[{index}].tags[*]"),
    }
}

/// A document with long arrays and a large object, also within each other.
fn nested_sample() -> JsonDocument {
    let members: Vec<String> = (0..200).map(|key| format!(r#""k{key}":[{key}]"#)).collect();
    let (list, row) = (text(&sample(400)), format!("{:?}", [7; 300]));
    let (members, padding) = (members.join(","), "p".repeat(140_000));
    let text = format!(
        r#"{{"list":{list},"map":{{{members}}},"rows":[{row},{row},{row}],"padding":"{padding}"}}"#
    );
    parse(text.as_bytes()).expect("a document")
}

/// Runs one of six operations on the matches of a path. Returns what it saw, and its edits.
fn operate(
    document: &JsonDocument,
    path: &JsonPath,
    (operation, index, value): (u8, i64, &JsonDocument),
) -> (Vec<(usize, Vec<u8>)>, JsonEdits) {
    let (mut seen, mut edits) = (Vec::new(), JsonEdits::default());
    let matches = path.find(document.root()).expect("few");
    for node in &matches {
        let (len, tokens) = (node.len() as i64, node.token_range());
        let nearest = if index < 0 { len + index } else { index }.min(len - 1).max(0) as usize;
        let element = node.element(nearest).filter(|_| node.is_array() && operation < 2);
        let shown = element.or((operation > 2).then_some(*node));
        seen.push((node.len(), shown.map_or(Vec::new(), |it| write(it, &JsonLayout::default()))));
        let key_tokens = usize::from(document.kind(tokens.start - 1) == super::super::token::KEY);
        match (operation, element) {
            (0, Some(element)) => edits.replace(element.token_range()),
            (1, Some(at)) => {
                edits.replace(at.first_token()..at.first_token()).put_value(value.root())
            }
            (2, _) if node.is_array() => {
                edits.replace(tokens.end - 1..tokens.end - 1).put_value(value.root())
            }
            (3, _) if len < 390 => edits.replace(tokens).put_value(value.root()),
            (4, _) if len < 100 => edits.replace(tokens.start - key_tokens..tokens.end),
            _ => continue,
        };
    }
    if matches.is_empty()
        && let Ok(Some((parent, key))) = path.parent(document.root())
        && parent.is_object()
    {
        let end = parent.token_range().end - 1;
        edits.replace(end..end).put(JsonToken::Key(key)).put_value(value.root());
    }
    (seen, edits)
}

#[test]
fn an_outline_follows_random_changes() {
    // Each operation gives the same result on the part that it reads as on the whole document, and
    // reads little.
    let values = ["1", r#"{"tags":[1,2]}"#, &format!("{:?}", [5; 200])];
    let values = values.map(|text| parse(text.as_bytes()).expect("a value"));
    let (mut rng, mut model) = (Rng::with_seed(11), nested_sample());
    let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
    shard.now = NOW;
    let key = shard.key(b"document");
    shard.put_document(DB, key, None, &model, None).expect("room");
    let (steps, mut long_reads) = (1500, 0);
    for step in 0..steps {
        let path = JsonPath::parse(random_path(&mut rng).as_bytes()).expect("a path");
        let (kind, index) = (rng.u8(..6), rng.i64(-420..420));
        let children = match kind {
            0 | 1 => NeededChildren::NearestTo(index),
            2 => NeededChildren::None,
            _ => NeededChildren::All,
        };
        let operation = (kind, index, rng.choice(&values).expect("some"));
        let (found, work) =
            (shard.find(DB, key, NOW).expect("it"), shard.document_bytes_processed());
        let part = shard.document_at(found, path.static_prefix_for(children), false).expect("it");
        long_reads += usize::from(kind < 3 && shard.document_bytes_processed() - work > 2000);
        let ((seen, edits), (expected, model_edits)) =
            (operate(&part, &path, operation), operate(&model, &path, operation));
        assert_eq!(seen, expected, "step {step}: {path:?}");
        shard.edit_document((DB, key), found, &part, edits).expect("room");
        model = model_edits.into_applied(&model).expect("it is small");
        if step % 100 == 99 {
            let found = shard.find(DB, key, NOW).expect("it is there");
            assert!(shard.document(found).expect("a document") == model, "step {step}");
        }
    }
    assert!(long_reads < 5, "{long_reads} of {steps} operations scanned the document");
    shard.check().expect("the log's accounts");
}

#[test]
fn a_filter_can_visit_each_value_of_a_large_document() {
    // That takes more steps than a path has in a small document.
    let mut document = JsonDocument::default();
    document.push(JsonToken::Array).expect("a token");
    (0..1_500_000).try_for_each(|number| document.push(JsonToken::Integer(number))).expect("few");
    document.push(JsonToken::End).expect("a token");
    let path = JsonPath::parse(b"$..[?(@==38 || @==39)]").expect("a path");
    assert_eq!(path.find(document.root()).map(|found| found.len()), Ok(2));
}
