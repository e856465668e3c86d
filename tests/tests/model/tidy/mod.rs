//! Repository lints that the compiler cannot check, run over all files. This file has the rules for
//! folders, files, functions and lines.
//!
//! | module | rules for |
//! | --- | --- |
//! | `benchmarks` | the rows that compare each command with the previous release |
//! | `data_types` | the folders of the registered data types |
//! | `formats` | the table of releases, which must change with each format |
//! | `layers` | imports between the modules of a crate |
//! | `module_tables` | tables like this one |
//! | `pages` | Markdown pages |
//! | `test_hooks` | the tables of adjustable sizes and marks |

mod benchmarks;
mod data_types;
mod formats;
mod layers;
mod module_tables;
mod pages;
mod test_hooks;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use syn::visit::{self, Visit};

/// The allowed top-level entries.
const TOP_LEVEL: [&str; 10] = [
    "Cargo.lock",
    "Cargo.toml",
    "README.md",
    "bench",
    "deploy",
    "eagle-node",
    "eagle-pmem",
    "eagle-resp",
    "eagle-shard",
    "tests",
];
/// Where `unsafe` is allowed. A lint requires a SAFETY comment on each block.
const UNSAFE_ALLOWED: [&str; 22] = [
    "eagle-pmem/",
    "eagle-shard/src/dash/bucket.rs",
    "eagle-shard/src/offload/view.rs",
    "eagle-shard/src/persistence/snapshot.rs",
    "eagle-shard/src/value/incoming.rs",
    "eagle-shard/src/value/large/change.rs",
    "eagle-node/build.rs",
    "eagle-node/src/client/tls_proxy.rs",
    "eagle-node/src/cluster/raft/store_file.rs",
    "eagle-node/src/datadir/snapshot.rs",
    "eagle-node/src/os/",
    "eagle-node/src/runtime/",
    "eagle-node/src/server/core_thread.rs",
    "eagle-node/src/server/http.rs",
    "eagle-node/src/server/preflight.rs",
    "eagle-node/src/server/watchdog.rs",
    "eagle-node/src/tool/doctor/storage.rs",
    "eagle-node/src/script/engine.rs",
    "eagle-node/src/script/stack/",
    "eagle-node/src/shared/published.rs",
    "tests/src/sim/holding.rs",
    "tests/tests/model/tiering/readers.rs",
];
/// The maximum file length. A longer file surely covers two concepts.
const LINES_MAX: usize = 800;
/// The tables of directives, commands and statistics. They grow by rows, so they have no limit.
const TABLES: [&str; 3] = [
    "eagle-node/src/config/table/",
    "eagle-node/src/table/",
    "eagle-node/src/command/info/stats.rs",
];
/// The maximum function length. A longer function surely does two things.
const FUNCTION_LINES_MAX: usize = 70;
/// The maximum line width.
const COLUMNS_MAX: usize = 100;
/// Markers of unfinished work, and meaningless file names.
const UNFINISHED_MARKERS: [&str; 6] = ["todo!", "unimplemented!", "TODO", "FIXME", "XXX", "dbg!"];
const BANNED_FILE_NAMES: [&str; 4] = ["util", "utils", "helper", "helpers"];
/// The maximum number of source files in a folder of the product.
const FILES_IN_FOLDER_MAX: usize = 20;
/// The folders that may have more, because they have one file per group of commands.
const COMMAND_FOLDERS: [&str; 2] = ["command", "table"];
/// The maximum length of the reactor, which the simulator does not run.
const RUNTIME_LINES_MAX: usize = 8000;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above")
}

/// All files except those of git and of builds, relative to the root.
fn files() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![root().to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("a folder of the repository") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            let at_top = dir == root();
            if path.is_dir() {
                if !(name == ".git"
                    || name == "target"
                    || name == "node_modules"
                    || at_top && name == "data")
                {
                    dirs.push(path);
                }
            } else {
                found.push(path.strip_prefix(root()).expect("below the top").to_path_buf());
            }
        }
    }
    found.sort();
    assert!(found.len() > 100, "the repository has files");
    found
}

/// The Rust files with their text.
fn sources() -> Vec<(String, String)> {
    let rust = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "rs");
    let text = |path: PathBuf| {
        let text = fs::read_to_string(root().join(&path)).expect("text");
        (path.to_string_lossy().into_owned(), text)
    };
    // Skip this file, which contains the patterns it searches for.
    files()
        .into_iter()
        .filter(rust)
        .filter(|path| !path.ends_with("model/tidy/mod.rs"))
        .map(text)
        .collect()
}

/// The Rust files of the four product crates, including their unit tests.
fn product_sources() -> Vec<(String, String)> {
    let is_product =
        |path: &str| path.starts_with("eagle-") && path.split('/').nth(1) == Some("src");
    sources().into_iter().filter(|(path, _)| is_product(path)).collect()
}

/// One made-up file, to show that a check finds a violation.
fn example(path: &str, text: &str) -> Vec<(String, String)> {
    vec![(path.to_owned(), text.to_owned())]
}

/// Asserts that there are no violations, and lists all of them otherwise.
fn assert_none(rule: &str, found: &[String]) {
    assert!(found.is_empty(), "{rule}:\n{}", found.join("\n"));
}

#[test]
fn the_top_level_is_fixed() {
    // Dotfiles that tools need are fine; builds and data are not part of the repository.
    let names =
        fs::read_dir(root()).expect("the top").map(|entry| entry.expect("an entry").file_name());
    let names = names.map(|name| name.to_string_lossy().into_owned());
    let known = |name: &String| {
        TOP_LEVEL.contains(&&**name) || name.starts_with('.') || name == "target" || name == "data"
    };
    assert_none(
        "not of the fixed top level",
        &names.filter(|name| !known(name)).collect::<Vec<_>>(),
    );
}

#[test]
fn each_file_has_module_docs_and_a_bounded_length() {
    // Each file starts with its module documentation and is within the length limit.
    let mut found = Vec::new();
    for (path, text) in sources() {
        if !text.starts_with("//!") {
            found.push(format!("{path}: does not start with module docs (//!)"));
        }
        let lines = text.lines().count();
        if lines > LINES_MAX && !TABLES.iter().any(|table| path.starts_with(table)) {
            found.push(format!("{path}: {lines} lines"));
        }
        let stem = Path::new(&path).file_stem().expect("a name").to_string_lossy().into_owned();
        if BANNED_FILE_NAMES.contains(&&*stem) {
            found.push(format!("{path}: a meaningless file name"));
        }
    }
    assert_none("files", &found);
}

/// The folders with too many source files.
fn crowded_folders(sources: &[(String, String)]) -> Vec<String> {
    let mut counts: BTreeMap<&Path, usize> = BTreeMap::new();
    for (path, _) in sources {
        *counts.entry(Path::new(path).parent().expect("a folder")).or_default() += 1;
    }
    counts.retain(|folder, count| {
        *count > FILES_IN_FOLDER_MAX && !COMMAND_FOLDERS.iter().any(|name| folder.ends_with(name))
    });
    counts.iter().map(|(folder, count)| format!("{}: {count} files", folder.display())).collect()
}

#[test]
fn no_folder_is_crowded() {
    assert_none("crowded folders", &crowded_folders(&product_sources()));
}

#[test]
fn a_crowded_folder_is_found() {
    // The limit itself is allowed, and the folders of commands have none.
    let folder = |name: &str, files: usize| {
        let paths = (0..files).map(|nth| format!("{name}/{nth}.rs"));
        crowded_folders(&paths.flat_map(|path| example(&path, "")).collect::<Vec<_>>())
    };
    assert_eq!(folder("src/os", 21), ["src/os: 21 files"]);
    assert!(folder("src/os", 20).is_empty());
    assert!(folder("src/command", 21).is_empty());
}

/// The length of the reactor, if it exceeds the limit.
fn excess_runtime_lines(sources: &[(String, String)]) -> Option<usize> {
    let runtime = sources.iter().filter(|(path, _)| path.starts_with("eagle-node/src/runtime/"));
    let lines = runtime.map(|(_, text)| text.lines().count()).sum();
    (lines > RUNTIME_LINES_MAX).then_some(lines)
}

#[test]
fn the_runtime_stays_small() {
    assert_eq!(excess_runtime_lines(&product_sources()), None, "lines in runtime/");
}

#[test]
fn a_large_runtime_is_found() {
    // Only the lines below `runtime/` count.
    let mut sources = example("eagle-node/src/runtime/ring.rs", &"\n".repeat(8000));
    sources.extend(example("eagle-node/src/server/mod.rs", "\n"));
    assert_eq!(excess_runtime_lines(&sources), None);
    sources.extend(example("eagle-node/src/runtime/core_loop/idle.rs", "\n"));
    assert_eq!(excess_runtime_lines(&sources), Some(8001));
}

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// Splits `cargo fmt` output into functions, each as its numbered lines.
fn functions(text: &str) -> Vec<Vec<(usize, &str)>> {
    let lines: Vec<(usize, &str)> = (1..).zip(text.lines()).collect();
    let begins = |line: &str| {
        let line = line.trim_start();
        let args = ["pub", "const", "unsafe", "async", "extern"];
        line.starts_with("fn ")
            || line.contains(" fn ") && args.iter().any(|word| line.starts_with(word))
    };
    let function = |at: usize| {
        let ends = |line: &str| indent(line) == indent(lines[at].1) && line.ends_with(['}', ';']);
        let end = (at..lines.len()).find(|end| ends(lines[*end].1)).expect("a function ends");
        lines[at..=end].to_vec()
    };
    (0..lines.len()).filter(|at| begins(lines[*at].1)).map(function).collect()
}

/// Counts the branches of a function.
#[derive(Default)]
struct BranchCounter(usize);

impl<'ast> Visit<'ast> for BranchCounter {
    fn visit_expr(&mut self, expression: &'ast syn::Expr) {
        use syn::Expr::{ForLoop, If, Loop, Match, While};
        let is_one = matches!(expression, ForLoop(_) | If(_) | Loop(_) | Match(_) | While(_));
        self.0 += usize::from(is_one);
        visit::visit_expr(self, expression);
    }
}

/// Whether a function is a single literal or a single flat `match`. Such a lookup table is exempt
/// from the length limit.
fn is_table(function: &[(usize, &str)]) -> bool {
    let text: Vec<&str> = function.iter().map(|(_, line)| *line).collect();
    let function: syn::ImplItemFn = syn::parse_str(&text.join("\n")).expect("a function");
    let mut branches = BranchCounter::default();
    branches.visit_block(&function.block);
    function.block.stmts.len() == 1 && branches.0 <= 1
}

#[test]
fn functions_do_one_thing() {
    // A longer function should be split. Tests are exempt, because they are sequential scenarios.
    let mut found = Vec::new();
    for (path, text) in sources() {
        if path.starts_with("tests/") || path.contains("/tests/") || path.ends_with("/tests.rs") {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for function in functions(code) {
            let (number, first) = function[0];
            if function.len() > FUNCTION_LINES_MAX && !is_table(&function) {
                found.push(format!("{path}:{number}: {} lines: {}", function.len(), first.trim()));
            }
        }
    }
    assert_none("long functions", &found);
}

#[test]
fn lines_fit_two_files_side_by_side() {
    // Drawings, tables and long string literals may be wider.
    let mut found = Vec::new();
    for (path, text) in sources() {
        for (number, line) in (1..).zip(text.lines()) {
            let comment = line.trim_start().strip_prefix("//");
            let is_drawing =
                |text: &str| text.chars().any(|c| "|─│═║▶◀▲▼".contains(c)) || text.contains("   ");
            let long = line.chars().count() > COLUMNS_MAX;
            let plain = line.replace("\\\"", "''");
            let literal = plain.split('"').nth(1).filter(|_| comment.is_none());
            let is_text = literal.is_some_and(|text| text.len() > COLUMNS_MAX / 2);
            if long && !comment.is_some_and(is_drawing) && !is_text {
                found.push(format!("{path}:{number}: {}", line.trim()));
            }
        }
    }
    assert_none("lines of more than 100 columns", &found);
}

#[test]
fn nothing_is_left_undone() {
    // No to-do markers and no debugging leftovers.
    let mut found = Vec::new();
    for (path, text) in sources() {
        for (number, line) in (1..).zip(text.lines()) {
            let hits = |word: &str| {
                line.split(|c: char| !(c.is_alphanumeric() || "_!".contains(c)))
                    .any(|part| part == word)
            };
            if UNFINISHED_MARKERS.iter().any(|word| hits(word)) {
                found.push(format!("{path}:{number}: {}", line.trim()));
            }
        }
    }
    assert_none("left undone", &found);
}

/// Patterns that special-case a command by its name.
const NAME_CHECKS: [&str; 5] = [
    "spec.name == \"",
    "spec.name != \"",
    "match spec.name",
    "matches!(spec.name",
    "spec.name.starts_with",
];

#[test]
fn no_code_matches_on_command_names() {
    // The command table describes how a command differs (`CommandTraits`). Tests may name commands.
    let of_product = |path: &str| path.starts_with("eagle-") && !path.ends_with("/tests.rs");
    let mut found = Vec::new();
    for (path, text) in sources().into_iter().filter(|(path, _)| of_product(path)) {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let lines = (1..)
            .zip(code.lines())
            .filter(|(_, line)| NAME_CHECKS.iter().any(|way| line.contains(way)));
        found.extend(lines.map(|(number, line)| format!("{path}:{number}: {}", line.trim())));
    }
    assert_none("commands matched by name", &found);
}

#[test]
fn unsafe_appears_only_where_allowed() {
    // It is allowed in the pool, the SIMD probe and the runtime. Runtime tests observe processes
    // from outside and need none.
    let begins = |line: &str| {
        ["unsafe {", "unsafe fn", "unsafe impl"].iter().any(|form| line.contains(form))
    };
    let mut found = Vec::new();
    for (path, text) in sources() {
        if UNSAFE_ALLOWED.iter().any(|prefix| path.starts_with(prefix))
            || path.starts_with("bench/")
        {
            continue;
        }
        let lines = (1..)
            .zip(text.lines())
            .filter(|(_, line)| begins(line) && !line.trim_start().starts_with("//"));
        found.extend(lines.map(|(number, line)| format!("{path}:{number}: {}", line.trim())));
    }
    assert_none("unsafe", &found);
}

#[test]
fn the_marks_of_ignored_tests_select_their_run() {
    // `deploy/test.sh --all` reads the name below each mark `long:` or `slow`, and skips all tests
    // whose names contain it.
    let (mut names, mut long_names, mut found) = (Vec::new(), Vec::new(), Vec::new());
    for (path, text) in sources() {
        for test in text.split("#[test]\n").skip(1) {
            let (marks, rest) = test.split_once("fn ").expect("a function");
            let name = rest.split('(').next().expect("a name").to_owned();
            let has = |reason| marks.contains(&format!("#[ignore = \"{reason}"));
            let last = marks.trim_end().lines().last().unwrap_or_default().trim_start();
            if last.starts_with("#[ignore = \"long:") || last == "#[ignore = \"slow\"]" {
                long_names.push(name.clone());
            } else if marks.contains("#[ignore") && !["needs ", "records "].into_iter().any(has) {
                found.push(format!("{path}: {name} has none of the marks in tests/README.md"));
            }
            names.push(name);
        }
    }
    long_names.retain(|long| names.iter().filter(|name| name.contains(long)).count() > 1);
    assert_none("unknown marks", &found);
    assert_none("names of long tests that occur in other names", &long_names);
}

#[test]
fn tests_that_call_redis_cli_are_marked() {
    // The quick run installs no redis-cli, but CI has one, and so would not notice.
    let calls = ["cluster.create", "run_cluster_cli", "Command::new(\"redis-cli\")"];
    let mut found = Vec::new();
    for (path, text) in sources() {
        for test in text.split("#[test]\n").skip(1).filter(|_| !path.contains("/tidy/")) {
            let (marks, rest) = test.split_once("fn ").expect("a function");
            let body = rest.split("\n}\n").next().expect("a body");
            if !marks.contains("#[ignore") && calls.iter().any(|call| body.contains(call)) {
                found.push(format!("{path}: {}", body.split('(').next().expect("a name")));
            }
        }
    }
    assert_none("tests without the mark `needs redis-cli`", &found);
}

#[test]
fn tests_start_with_a_comment() {
    // A test starts with a comment, unless it is very short. An ignored test gives a reason.
    let mut found = Vec::new();
    for (path, text) in sources() {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        for (number, _) in lines.iter().enumerate().filter(|(_, line)| **line == "#[test]") {
            let Some(opening) = (number..lines.len()).find(|&at| lines[at].ends_with('{')) else {
                continue;
            };
            let ignored = lines[number..opening].iter().any(|line| line.starts_with("#[ignore"));
            let is_documented =
                ignored || lines.get(opening + 1).is_some_and(|line| line.starts_with("//"));
            let short = lines[opening..].iter().take(6).any(|line| *line == "}");
            if !is_documented && !short {
                found.push(format!("{path}:{}: {}", opening + 1, lines[opening]));
            }
        }
    }
    assert_none("tests without a leading comment", &found);
}
