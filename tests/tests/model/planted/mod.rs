//! Mutation tests for the transaction and replication protocols: bugs are injected into a copy of
//! the source, and each must make a test fail.
//!
//! ```text
//!  the source ─▶ a copy, with each mutation behind a switch ─▶ one build ─▶ one run per mutation
//! ```
//!
//! [`errors::ERRORS`] and [`replicas::ERRORS`] list the mutations. In the copy, `EAGLE_PLANTED`
//! names the active one.

mod errors;
mod replicas;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use errors::{Planted, Test};

/// The switch that is added to the copy.
const SWITCH: &str = r#"
extern crate self as eagle_pmem;
/// Whether this error is turned on.
pub fn is_planted(name: &str) -> bool {
    static NAME: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("EAGLE_PLANTED").ok());
    NAME.as_deref() == Some(name)
}
"#;

/// Directories that are not copied.
const LEFT_OUT: [&str; 3] = [".git", "target", "data"];

fn all() -> impl Iterator<Item = &'static Planted> {
    errors::ERRORS.iter().chain(replicas::ERRORS)
}

fn source() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above")
}

impl Planted {
    /// Returns the source text with this mutation behind its switch.
    fn plant(&self, text: &str) -> String {
        let Self { name, now, then, .. } = self;
        let choice = format!("if ::eagle_pmem::is_planted({name:?}) {{ {then} }} else {{ {now} }}");
        let is_statement = now.ends_with([';', '}']);
        text.replacen(now, &if is_statement { choice } else { format!("({choice})") }, 1)
    }
}

/// Copies a directory and applies all mutations. Unchanged files are not rewritten, so that they
/// are not rebuilt.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder for the copy");
    for entry in fs::read_dir(from).expect("a folder of the repository") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name");
        if path.is_dir() {
            if !LEFT_OUT.iter().any(|left_out| path.ends_with(left_out)) {
                copy(&path, &to.join(name));
            }
            continue;
        }
        let place = path.strip_prefix(source()).expect("below the top");
        let mut bytes = fs::read(&path).expect("a file of the repository");
        for error in all().filter(|error| place == Path::new(error.file)) {
            bytes = error.plant(&String::from_utf8(bytes).expect("text")).into_bytes();
        }
        if place == Path::new("eagle-pmem/src/lib.rs") {
            bytes.extend_from_slice(SWITCH.as_bytes());
        }
        if place == Path::new("Cargo.toml") {
            // Change the version, so that cargo never confuses the copy's artifacts with ours.
            let (text, version) = (String::from_utf8(bytes).expect("text"), "\nversion = \"0.");
            assert_eq!(text.matches(version).count(), 1, "all crates have one version");
            bytes = text.replace(version, "\nversion = \"999.").into_bytes();
        }
        if fs::read(to.join(name)).ok().as_ref() != Some(&bytes) {
            fs::write(to.join(name), bytes).expect("a file of the copy");
        }
    }
}

/// Runs a test in the copy with one mutation active, and returns whether it passes. With `hunts` it
/// runs ten times as many seeds, as `deploy/test.sh --long` does.
fn pass(copy: &Path, planted: &str, test: &Test, hunts: bool) -> bool {
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(copy).args(["test", "--quiet"]).args(test.target.split(' '));
    cargo.args(["--", "--exact", test.name]);
    cargo.env("CARGO_TARGET_DIR", target.parent().expect("the target folder"));
    cargo.env("EAGLE_PLANTED", planted).env_remove("EAGLE_LONG").env_remove("EAGLE_SEED");
    if hunts {
        cargo.env("EAGLE_LONG", "1");
    }
    // The variables that cargo set for this test would make dependencies rebuild.
    let ours = |name: &String| name.starts_with("CARGO_PKG") || name.starts_with("CARGO_MANIFEST");
    for (name, _) in std::env::vars().filter(|(name, _)| ours(name)) {
        cargo.env_remove(name);
    }
    let output = cargo.output().expect("cargo runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!text.contains("could not compile"), "the copy is built:\n{text}");
    output.status.success()
}

#[test]
fn each_planted_error_has_its_place() {
    // The text that a mutation replaces occurs exactly once in its file, and the test that detects
    // it exists.
    for Planted { name, file, now, then, found_by } in all() {
        let text = fs::read_to_string(source().join(file)).expect("a file of the source");
        assert_eq!(text.matches(now).count(), 1, "{name}: {file} has once\n{now}");
        assert_ne!(now, then, "{name}");
        let tests = fs::read_to_string(source().join(found_by.file)).expect("a file of tests");
        let test = found_by.name.rsplit("::").next().expect("a name");
        assert!(tests.contains(&format!("fn {test}()")), "{name}: {} has {test}", found_by.file);
    }
}

#[test]
fn each_planted_error_is_found() {
    // The tests pass without mutations, and each mutation fails its test. This takes minutes, so it
    // only runs with EAGLE_LONG=1. EAGLE_PLANTED=words selects mutations by name.
    if std::env::var_os("EAGLE_LONG").is_none() {
        return println!("skipped: planted errors are only run with EAGLE_LONG=1");
    }
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("planted");
    copy(source(), &folder);
    let chosen = std::env::var("EAGLE_PLANTED").unwrap_or_default();
    let chosen: Vec<&Planted> = all().filter(|error| error.name.contains(&chosen)).collect();
    assert!(!chosen.is_empty(), "EAGLE_PLANTED is a part of a name");
    let mut missed = Vec::new();
    let mut passed: Vec<&Test> = Vec::new();
    for error in chosen {
        let test = &error.found_by;
        if !passed.contains(&test) {
            assert!(pass(&folder, "", test, false), "without an error {} passes", test.name);
            passed.push(test);
        }
        let begun = Instant::now();
        let is_found =
            !pass(&folder, error.name, test, false) || !pass(&folder, error.name, test, true);
        let what = if is_found { "found" } else { "NOT FOUND" };
        println!("{what:<9} {:>5.1} s  {}", begun.elapsed().as_secs_f32(), error.name);
        missed.extend((!is_found).then_some(error.name));
    }
    assert!(missed.is_empty(), "no test fails by {missed:#?}");
}
