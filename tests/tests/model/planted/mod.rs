//! Mutation tests for the transaction and replication protocols: bugs are injected into a copy of
//! the source, and each must make a test fail.
//!
//! ```text
//!  the source ─▶ a copy, with each mutation behind a switch ─▶ one build ─▶ one run per mutation
//! ```
//!
//! Each submodule lists the mutations of one subject in its `MUTATIONS`. In the copy,
//! `EAGLE_PLANTED` names the active one.

mod errors;
mod failing_calls;
mod handover;
mod holds;
mod identity;
mod isolation;
mod learners;
mod migration;
mod moves;
mod order;
mod power_loss;
mod readers;
mod replicas;
mod replies;
mod rewind;
mod shards;
mod stream;
mod tiering;
mod tombstones;
mod users;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use errors::{DetectingTest, SourceMutation};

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
const EXCLUDED_DIRS: [&str; 3] = [".git", "target", "data"];

fn all_mutations() -> impl Iterator<Item = &'static SourceMutation> {
    errors::MUTATIONS
        .iter()
        .chain(failing_calls::MUTATIONS)
        .chain(handover::MUTATIONS)
        .chain(holds::MUTATIONS)
        .chain(identity::MUTATIONS)
        .chain(learners::MUTATIONS)
        .chain(isolation::MUTATIONS)
        .chain(migration::MUTATIONS)
        .chain(moves::MUTATIONS)
        .chain(order::MUTATIONS)
        .chain(power_loss::MUTATIONS)
        .chain(readers::MUTATIONS)
        .chain(replicas::MUTATIONS)
        .chain(replies::MUTATIONS)
        .chain(rewind::MUTATIONS)
        .chain(shards::MUTATIONS)
        .chain(stream::MUTATIONS)
        .chain(tiering::MUTATIONS)
        .chain(tombstones::MUTATIONS)
        .chain(users::MUTATIONS)
}

fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above")
}

impl SourceMutation {
    /// Returns the source text with this mutation behind its switch.
    fn apply(&self, text: &str) -> String {
        let Self { name, original, mutated, .. } = self;
        let choice =
            format!("if ::eagle_pmem::is_planted({name:?}) {{ {mutated} }} else {{ {original} }}");
        let is_statement = original.ends_with([';', '}']);
        text.replacen(original, &if is_statement { choice } else { format!("({choice})") }, 1)
    }
}

/// Copies a directory and applies all mutations. Unchanged files are not rewritten, so that they
/// are not rebuilt.
fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder for the copy");
    for entry in fs::read_dir(from).expect("a folder of the repository") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().expect("a name");
        if path.is_dir() {
            if !EXCLUDED_DIRS.iter().any(|left_out| path.ends_with(left_out)) {
                copy_tree(&path, &to.join(name));
            }
            continue;
        }
        let relative = path.strip_prefix(workspace_root()).expect("below the top");
        let mut bytes = fs::read(&path).expect("a file of the repository");
        for mutation in all_mutations().filter(|mutation| relative == Path::new(mutation.file)) {
            bytes = mutation.apply(&String::from_utf8(bytes).expect("text")).into_bytes();
        }
        if relative == Path::new("eagle-pmem/src/lib.rs") {
            bytes.extend_from_slice(SWITCH.as_bytes());
        }
        if relative == Path::new("Cargo.toml") {
            // Change the version, so that cargo never confuses the copy's artifacts with ours.
            let (text, version) = (String::from_utf8(bytes).expect("text"), "\nversion = \"0.");
            assert_eq!(text.matches(version).count(), 1, "all crates have one version");
            bytes = text.replace(version, "\nversion = \"999.").into_bytes();
        }
        if relative == Path::new("tests/Cargo.toml") {
            // The copy's server must not replace the one that other tests are starting.
            let text = String::from_utf8(bytes).expect("text");
            bytes = text.replace("eagle-node-tested", "eagle-node-planted").into_bytes();
        }
        if fs::read(to.join(name)).ok().as_ref() != Some(&bytes) {
            fs::write(to.join(name), bytes).expect("a file of the copy");
        }
    }
}

/// Runs a test in the copy with one mutation active, and returns whether it passes. With `is_long`
/// it runs ten times as many seeds, as the scheduled workflow does.
fn test_passes(tree: &Path, planted: &str, test: &DetectingTest, is_long: bool) -> bool {
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(tree).args(["test", "--quiet"]).args(test.target.split(' '));
    // The scripts of the copy are not executable.
    cargo.env("CARGO_BUILD_RUSTC_WRAPPER", "");
    cargo.env("RUSTC_WORKSPACE_WRAPPER", workspace_root().join("deploy/test-rustc.sh"));
    if test.target.ends_with("--lib") {
        // Optimizing a crate takes far longer than one of its unit tests.
        cargo.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0").env_remove("EAGLE_TEST_OPT_LEVEL");
    }
    cargo.args(["--", "--include-ignored", "--exact", test.name]).env("EAGLE_ALL", "1");
    cargo.env("CARGO_TARGET_DIR", target.parent().expect("the target folder"));
    cargo.env("EAGLE_PLANTED", planted).env_remove("EAGLE_LONG").env_remove("EAGLE_SEED");
    if is_long {
        cargo.env("EAGLE_LONG", "10");
    }
    // The variables that cargo set for this test would make dependencies rebuild.
    let is_package_var =
        |name: &String| name.starts_with("CARGO_PKG") || name.starts_with("CARGO_MANIFEST");
    for (name, _) in std::env::vars().filter(|(name, _)| is_package_var(name)) {
        cargo.env_remove(name);
    }
    let output = cargo.output().expect("cargo runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!text.contains("could not compile"), "the copy is built:\n{text}");
    output.status.success()
}

#[test]
fn each_mutation_matches_the_source() {
    // The text that a mutation replaces occurs exactly once in its file, and the test that detects
    // it exists.
    for SourceMutation { name, file, original, mutated, found_by } in all_mutations() {
        let text = fs::read_to_string(workspace_root().join(file)).expect("a file of the source");
        assert_eq!(text.matches(original).count(), 1, "{name}: {file} has once\n{original}");
        assert_ne!(original, mutated, "{name}");
        assert!(!text.contains(&format!(".{original}")), "{name}: it is no whole expression");
        let tests =
            fs::read_to_string(workspace_root().join(found_by.file)).expect("a file of tests");
        let test = found_by.name.rsplit("::").next().expect("a name");
        assert!(tests.contains(&format!("fn {test}()")), "{name}: {} has {test}", found_by.file);
    }
}

#[test]
#[ignore = "long: builds a copy of the source"]
fn each_mutation_is_detected() {
    // The tests pass without mutations, and each mutation fails its test.
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("planted");
    copy_tree(workspace_root(), &dir);
    let selection = std::env::var("EAGLE_PLANTED").unwrap_or_default();
    let chosen = Vec::from_iter(all_mutations().filter(|it| it.name.contains(&selection)));
    assert!(!chosen.is_empty(), "EAGLE_PLANTED is a part of a name");
    let mut missed = Vec::new();
    let mut passed: Vec<&DetectingTest> = Vec::new();
    for mutation in chosen {
        let test = &mutation.found_by;
        if !passed.contains(&test) {
            assert!(test_passes(&dir, "", test, false), "without an error {} passes", test.name);
            passed.push(test);
        }
        let started = Instant::now();
        let is_found = !test_passes(&dir, mutation.name, test, false)
            || !test_passes(&dir, mutation.name, test, true);
        let verdict = if is_found { "found" } else { "NOT FOUND" };
        println!("{verdict:<9} {:>5.1} s  {}", started.elapsed().as_secs_f32(), mutation.name);
        missed.extend((!is_found).then_some(mutation.name));
    }
    assert!(missed.is_empty(), "no test fails by {missed:#?}");
}
