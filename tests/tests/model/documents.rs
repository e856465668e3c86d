//! Compares the JSON parser and JSONPath with simple references: `serde_json`, and a naive search
//! over its values.

use eagle_shard::value::document::{
    path::JsonPath,
    read::parse,
    write::{JsonLayout, write},
};
use eagle_tests::documents;
use fastrand::Rng;
use serde_json::Value;

/// The number of texts, and of paths per text.
const TEXTS: u64 = 4000;
const PATHS: usize = 5;

/// Corrupts some bytes of a text, half of the time.
fn maybe_corrupt(rng: &mut Rng, text: &mut Vec<u8>) {
    const BYTES: &[u8] = b"{}[],:\"\\0123456789.-+eEu tfn\x01\xff";
    for _ in 0..if rng.bool() { 0 } else { rng.usize(1..4) } {
        let at = rng.usize(..=text.len());
        let byte = BYTES[rng.usize(..BYTES.len())];
        match rng.u8(0..3) {
            0 => text.insert(at, byte),
            1 if at < text.len() => text[at] = byte,
            _ => text.truncate(at.max(1)),
        }
    }
}

/// Whether two values are the same. `serde_json` may be off by the last digit of a number.
fn is_same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Number(one), Value::Number(other)) => {
            let [one, other] = [one, other].map(|number| number.as_f64().expect("a number"));
            (one - other).abs() <= one.abs() * 1e-15
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len()
                && one.iter().zip(other).all(|(one, other)| is_same(one, other))
        }
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one
                    .iter()
                    .all(|(key, one)| other.get(key).is_some_and(|other| is_same(one, other)))
        }
        _ => one == other,
    }
}

#[test]
fn random_texts_parse_as_in_serde_json() {
    // For valid and corrupted texts, both parsers return the same values or the same error.
    let (mut valid, mut rejected) = (0, 0);
    for seed in 0..TEXTS {
        let mut rng = Rng::with_seed(seed);
        let mut text = documents::value(&mut rng);
        maybe_corrupt(&mut rng, &mut text);
        let shown = text[..text.len().min(300)].escape_ascii();
        match (parse(&text), serde_json::from_slice::<Value>(&text)) {
            (Ok(document), Ok(expected)) => {
                let written = write(document.root(), &JsonLayout::default());
                let again = serde_json::from_slice(&written).expect("it was written as JSON");
                assert!(is_same(&again, &expected), "seed {seed}: {shown}");
                let document = parse(&written).expect("it was written as JSON");
                assert_eq!(write(document.root(), &JsonLayout::default()), written, "seed {seed}");
                valid += 1;
            }
            (Err(error), Err(expected)) => {
                if std::str::from_utf8(&text).is_ok() {
                    assert_eq!(error.to_string(), expected.to_string(), "seed {seed}: {shown}");
                }
                rejected += 1;
            }
            (actual, reference) => {
                panic!("seed {seed}: {shown}: {:?}, {reference:?}", actual.err())
            }
        }
    }
    assert!(valid > TEXTS / 4 && rejected > TEXTS / 4, "{valid} valid, {rejected} rejected");
}

/// A step of a path.
#[derive(Clone, Debug)]
enum NaivePathStep {
    Key(char),
    Index(i64),
    All,
    Descendant(char),
}

impl NaivePathStep {
    fn random(rng: &mut Rng) -> Self {
        match rng.u8(0..8) {
            0 | 1 => Self::Index(rng.i64(-3..4)),
            2 => Self::All,
            3 => Self::Descendant(rng.char('a'..='e')),
            _ => Self::Key(rng.char('a'..='e')),
        }
    }

    fn select<'v>(&self, value: &'v Value, found: &mut Vec<&'v Value>) {
        let children = |value: &'v Value| -> Vec<&'v Value> {
            match value {
                Value::Array(items) => items.iter().collect(),
                Value::Object(members) => members.values().collect(),
                _ => Vec::new(),
            }
        };
        match self {
            Self::Key(key) => found.extend(value.get(key.to_string())),
            Self::Index(index) => {
                let Value::Array(items) = value else { return };
                let at = if *index < 0 { items.len() as i64 + index } else { *index };
                found.extend(usize::try_from(at).ok().and_then(|at| items.get(at)));
            }
            Self::All => found.extend(children(value)),
            Self::Descendant(key) => {
                found.extend(value.get(key.to_string()));
                children(value).into_iter().for_each(|child| self.select(child, found));
            }
        }
    }
}

#[test]
fn random_paths_match_a_naive_search() {
    // Combines keys, indices, wildcards and recursive descent. Other paths, valid or not, must
    // finish quickly and return complete values.
    let (mut found, mut others) = (0, 0);
    for seed in 0..TEXTS {
        let mut rng = Rng::with_seed(seed);
        let text = documents::value(&mut rng);
        let Ok(document) = parse(&text) else { continue };
        let root: Value = serde_json::from_slice(&text).expect("it was read");
        for _ in 0..PATHS {
            let steps: Vec<NaivePathStep> =
                (0..rng.usize(1..4)).map(|_| NaivePathStep::random(&mut rng)).collect();
            let (mut path, mut expected) = ("$".to_owned(), vec![&root]);
            for step in &steps {
                path += &match step {
                    NaivePathStep::Key(key) => format!(".{key}"),
                    NaivePathStep::Index(index) => format!("[{index}]"),
                    NaivePathStep::All => "[*]".to_owned(),
                    NaivePathStep::Descendant(key) => format!("..{key}"),
                };
                let mut next = Vec::new();
                expected.iter().copied().for_each(|value| step.select(value, &mut next));
                expected = next;
            }
            let read_path = JsonPath::parse(path.as_bytes()).expect("the path is valid");
            let parts = read_path.find(document.root()).expect("there are few values");
            let mut parts: Vec<String> = parts
                .into_iter()
                .map(|part| {
                    let text = write(part, &JsonLayout::default());
                    serde_json::from_slice::<Value>(&text).expect("a whole value").to_string()
                })
                .collect();
            let mut expected: Vec<String> = expected.into_iter().map(Value::to_string).collect();
            parts.sort();
            expected.sort();
            assert_eq!(parts, expected, "seed {seed}: {path} in {}", text.escape_ascii());
            found += parts.len();

            let mut path = documents::path(&mut rng);
            maybe_corrupt(&mut rng, &mut path);
            if let Ok(path) = JsonPath::parse(&path)
                && let Ok(parts) = path.find(document.root())
            {
                others +=
                    parts.iter().filter(|part| part.token_range().end <= document.len()).count();
            }
        }
    }
    assert!(found > 1000 && others > 1000, "{found} and {others} values");
}
