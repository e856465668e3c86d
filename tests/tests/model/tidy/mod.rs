//! Repository lints that the compiler cannot check, run over all files.

use std::{
    collections::{BTreeMap, BTreeSet},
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
const UNSAFE_ALLOWED: [&str; 14] = [
    "eagle-pmem/",
    "eagle-shard/src/dash/bucket.rs",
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
    "eagle-node/src/script/stack.rs",
    "eagle-node/src/shared/published.rs",
];
/// The maximum file length. A longer file surely covers two concepts.
const LINES_MAX: usize = 800;
/// The maximum function length. A longer function surely does two things.
const FUNCTION_LINES_MAX: usize = 70;
/// The maximum line width.
const COLUMNS_MAX: usize = 100;
/// Markers of unfinished work, and meaningless file names.
const UNFINISHED_MARKERS: [&str; 6] = ["todo!", "unimplemented!", "TODO", "FIXME", "XXX", "dbg!"];
const BANNED_FILE_NAMES: [&str; 4] = ["util", "utils", "helper", "helpers"];
/// The maximum number of types with the same name in a crate.
const SAME_NAME_TYPES_MAX: usize = 3;

/// The top-level modules of a crate by level, lowest first. No module imports one from a higher
/// level; those of one level may import each other.
struct Layers {
    /// The folder of the crate's sources.
    dir: &'static str,
    levels: &'static [&'static [&'static str]],
}

const NODE_LAYERS: Layers = Layers {
    dir: "eagle-node/src/",
    levels: &[
        &["origin"],
        &["script"],
        &["table"],
        &["acl"],
        &["config"],
        &["log"],
        &["topology"],
        &["shared"],
        &["core"],
        &["command"],
        &["admin"],
        &["os"],
        &["client"],
        &["import"],
        &["replication"],
        &["cluster"],
        &["datadir"],
        &["runtime"],
        &["server"],
        &["tool"],
    ],
};

const SHARD_LAYERS: Layers = Layers {
    dir: "eagle-shard/src/",
    levels: &[
        &["glob"],
        &["geo"],
        &["slot"],
        &["dash"],
        // These depend on each other: `Shard` holds their state, they add methods to it, and
        // `spec`, `call` and `error` are the types in the signatures.
        &[
            "background",
            "call",
            "error",
            "keyspace",
            "memory",
            "offload",
            "persistence",
            "rdb",
            "search",
            "shard",
            "spec",
            "value",
        ],
        &["command"],
    ],
};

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
        .filter(|path| !path.ends_with("model/tidy.rs"))
        .map(text)
        .collect()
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
        if lines > LINES_MAX {
            found.push(format!("{path}: {lines} lines"));
        }
        let stem = Path::new(&path).file_stem().expect("a name").to_string_lossy().into_owned();
        if BANNED_FILE_NAMES.contains(&&*stem) {
            found.push(format!("{path}: a meaningless file name"));
        }
    }
    assert_none("files", &found);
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

/// The anchor of a heading: lower case, `-` for spaces, no other punctuation.
fn anchor(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect()
}

#[test]
fn all_links_in_the_manual_resolve() {
    // Each link points to an existing file and heading, and every page is reachable from README.md.
    let pages = files()
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    let mut reached = BTreeSet::from([root().join("README.md")]);
    let (mut found, pages) = (Vec::new(), pages.map(|path| root().join(path)).collect::<Vec<_>>());
    for page in &pages {
        let text = fs::read_to_string(page).expect("text");
        for link in
            text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link)
        {
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() {
                Ok(page.clone())
            } else {
                page.with_file_name(path).canonicalize()
            };
            let resolves = target.as_ref().is_ok_and(|target| {
                let text = fs::read_to_string(target).unwrap_or_default();
                let mut headings = text
                    .lines()
                    .filter(|line| line.starts_with('#'))
                    .map(|line| line.trim_start_matches('#'));
                heading.is_empty() || headings.any(|line| anchor(line) == heading)
            });
            if !resolves {
                found.push(format!("{}: {link}", page.display()));
            }
            reached.extend(target);
        }
    }
    let lost = pages
        .iter()
        .filter(|page| !reached.contains(*page))
        .map(|page| format!("{}: no page links to it", page.display()));
    found.extend(lost);
    assert_none("links", &found);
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

/// The names of the types that a file defines.
#[derive(Default)]
struct TypeCollector(Vec<String>);

impl<'ast> Visit<'ast> for TypeCollector {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let name = match item {
            syn::Item::Enum(item) => Some(&item.ident),
            syn::Item::Struct(item) => Some(&item.ident),
            syn::Item::Trait(item) => Some(&item.ident),
            syn::Item::Type(item) => Some(&item.ident),
            syn::Item::Union(item) => Some(&item.ident),
            _ => None,
        };
        self.0.extend(name.map(ToString::to_string));
        visit::visit_item(self, item);
    }
}

#[test]
fn few_types_of_a_crate_share_a_name() {
    // A name that fits many types, such as `Part`, describes none of them.
    let mut definitions: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    for (path, text) in sources() {
        let crate_of = path.split('/').next().unwrap_or_default().to_owned();
        let mut types = TypeCollector::default();
        types.visit_file(&syn::parse_file(&text).expect("Rust"));
        for name in types.0 {
            definitions.entry((crate_of.clone(), name)).or_default().push(path.clone());
        }
    }
    let many = definitions.iter().filter(|(_, paths)| paths.len() > SAME_NAME_TYPES_MAX);
    let many = many.map(|((of, name), paths)| format!("{of}: {name}: {}", paths.join(", ")));
    assert_none("types that share a name", &many.collect::<Vec<_>>());
}

/// Collects the top-level modules that a file refers to, outside of its tests.
struct ImportCollector {
    /// The path of the module being visited.
    within: Vec<String>,
    /// Each top-level module, with the full path that was found.
    found: BTreeSet<(String, String)>,
}

impl ImportCollector {
    /// Records a path if it starts in this crate.
    fn record_path(&mut self, path: &[String]) {
        let above = path.iter().take_while(|name| *name == "super").count();
        let whole: Vec<String> = match path.first().map(String::as_str) {
            Some("crate") => path[1..].to_vec(),
            Some("super") => {
                let kept = self.within.len().saturating_sub(above);
                self.within[..kept].iter().chain(&path[above..]).cloned().collect()
            }
            _ => return,
        };
        if let Some(top) = whole.first() {
            self.found.insert((top.clone(), whole.join("::")));
        }
    }

    /// Records every path of a `use`.
    fn record_use_tree(&mut self, before: &[String], tree: &syn::UseTree) {
        let with = |name: &syn::Ident| [before, &[name.to_string()]].concat();
        match tree {
            syn::UseTree::Path(path) => self.record_use_tree(&with(&path.ident), &path.tree),
            syn::UseTree::Name(name) => self.record_path(&with(&name.ident)),
            syn::UseTree::Rename(name) => self.record_path(&with(&name.ident)),
            syn::UseTree::Glob(_) => self.record_path(before),
            syn::UseTree::Group(group) => {
                group.items.iter().for_each(|tree| self.record_use_tree(before, tree));
            }
        }
    }
}

impl<'ast> Visit<'ast> for ImportCollector {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        let is_test = module.attrs.iter().any(|attribute| attribute.path().is_ident("cfg"));
        if !is_test {
            self.within.push(module.ident.to_string());
            visit::visit_item_mod(self, module);
            self.within.pop();
        }
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        self.record_use_tree(&[], &item.tree);
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        self.record_path(
            &path.segments.iter().map(|segment| segment.ident.to_string()).collect::<Vec<_>>(),
        );
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        // Macro arguments have no syntax tree, so search their text for `crate::`.
        let tokens = call.tokens.to_string().replace(' ', "");
        for rest in tokens.split("crate::").skip(1) {
            let path: String =
                rest.chars().take_while(|c| c.is_alphanumeric() || "_:".contains(*c)).collect();
            self.record_path(&[
                "crate".to_owned(),
                path.split("::").next().unwrap_or_default().to_owned(),
            ]);
        }
        visit::visit_macro(self, call);
    }
}

/// What a source file imports from layers above its own.
fn upward_imports(layers: &Layers, path: &str, text: &str) -> Vec<String> {
    let inside =
        path.strip_prefix(layers.dir).expect("a file of the crate").trim_end_matches(".rs");
    let mut within: Vec<String> = inside.split('/').map(str::to_owned).collect();
    within.pop_if(|name| name == "mod");
    let height = |layer: &str| layers.levels.iter().position(|level| level.contains(&layer));
    let own = height(&within[0])
        .unwrap_or_else(|| panic!("{path}: '{}' is in no level of `Layers`", within[0]));
    let mut imports = ImportCollector { within, found: BTreeSet::new() };
    imports.visit_file(&syn::parse_file(text).expect("Rust"));
    // Constants of the crate itself, such as its version, belong to no layer.
    let above =
        imports.found.iter().filter(|(top, _)| height(top).is_some_and(|found| found > own));
    above.map(|(_, whole)| format!("{path}: {whole}")).collect()
}

/// Fails if a source file of the crate imports from a layer above its own.
fn check_layers(layers: &Layers) {
    // `lib.rs` and `main.rs` are above all layers, and tests may use anything.
    let is_layered = |path: &str| {
        path.strip_prefix(layers.dir).is_some_and(|file| !["lib.rs", "main.rs"].contains(&file))
    };
    let files = sources().into_iter().filter(|(path, _)| is_layered(path));
    // Skip files that are test modules.
    let files = files.filter(|(path, _)| {
        !path.ends_with("/tests.rs") && !path.ends_with("command/test_node.rs")
    });
    assert_none(
        "imports from a layer above",
        &files.flat_map(|(path, text)| upward_imports(layers, &path, &text)).collect::<Vec<_>>(),
    );
}

#[test]
fn no_layer_of_the_node_imports_one_above_it() {
    check_layers(&NODE_LAYERS);
}

#[test]
fn no_layer_of_the_shard_imports_one_above_it() {
    check_layers(&SHARD_LAYERS);
}

#[test]
fn modules_of_one_level_may_import_each_other() {
    // But none of a higher level.
    let text = "use crate::{dash::Dash, shard::Shard, command::args};";
    let found = upward_imports(&SHARD_LAYERS, "eagle-shard/src/memory/evict.rs", text);
    assert_eq!(found, ["eagle-shard/src/memory/evict.rs: command::args"]);
}

#[test]
fn an_upward_import_is_found_however_it_is_written() {
    // Covers a `use` tree, an inline path, `super` and a macro. Test modules are exempt.
    for text in [
        "use crate::{origin::Now, command::{self, config}};",
        "fn f() { crate::server::run(); }",
        "fn f() { super::super::admin::serve(); }",
        "fn f() { println!(\"{}\", crate::tool::check::run()); }",
    ] {
        assert_eq!(
            upward_imports(&NODE_LAYERS, "eagle-node/src/core/gate.rs", text).len(),
            if text.contains("command") { 2 } else { 1 },
            "{text}"
        );
    }
    for text in
        ["use crate::{VERSION, shared::Shared};", "#[cfg(test)] mod tests { use crate::command; }"]
    {
        assert_eq!(
            upward_imports(&NODE_LAYERS, "eagle-node/src/core/gate.rs", text),
            Vec::<String>::new(),
            "{text}"
        );
    }
}
