//! The modules of `eagle-node` and of `eagle-shard` form layers, and none imports a higher one.

use std::collections::BTreeSet;

use syn::visit::{self, Visit};

use super::{assert_none, product_sources, sources};

/// The modules of a crate by level, lowest first. No module imports one from a higher level; those
/// of one level may import each other. A submodule that is not listed has the level of its parent.
struct Layers {
    /// The folder of the crate's sources.
    dir: &'static str,
    levels: &'static [&'static [&'static str]],
}

const NODE_LAYERS: Layers = Layers {
    dir: "eagle-node/src/",
    levels: &[
        &["origin", "spares", "file_ops"],
        &["last_run"],
        &["scheduling"],
        &["os::allocator::block_cache"],
        &["script"],
        &["table"],
        &["acl"],
        &["config"],
        &["log"],
        &["audit"],
        &["release"],
        &["topology"],
        &["shared"],
        &["engine"],
        // The parts of a core that only hold state or compute, and know no session.
        &["core::metrics", "core::dispatch::context"],
        &["core::connection::replies", "core::connection::state", "core::blocked::keys"],
        &["core::transaction::key_analysis", "core::transaction::split"],
        &["core::transaction::script_cache", "core::order::state"],
        &["core::rpc"],
        &[
            "core::notify::tables",
            "core::notify::lagging",
            "core::blocked::pause_state",
            "core::replication",
        ],
        // These call each other through `Core`.
        &[
            "core",
            "core::rpc::gated",
            "core::rpc::moved_input",
            "core::rpc::send",
            "core::rpc::serve",
        ],
        &["command"],
        &["admin"],
        &["os"],
        &["client"],
        &["import"],
        &["replication"],
        &["cluster"],
        &["datadir"],
        &["backup"],
        &["runtime"],
        &["discovery"],
        &["server"],
        &["tool"],
    ],
};

const SHARD_LAYERS: Layers = Layers {
    dir: "eagle-shard/src/",
    levels: &[
        &["compact_sort"],
        &["user_data"],
        &["glob"],
        &["geo"],
        &["murmur"],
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
            "tiering",
            // They know the registered types only by their descriptors.
            "types::TYPES",
            "value",
        ],
        &["command", "types"],
    ],
};

/// Collects the paths that a file refers to, outside of its tests.
struct ImportCollector {
    /// The path of the module being visited.
    within: Vec<String>,
    found: BTreeSet<String>,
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
        self.found.insert(whole.join("::"));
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

    // `pub(super)` imports nothing.
    fn visit_visibility(&mut self, _: &'ast syn::Visibility) {}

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
            self.found.insert(path);
        }
        visit::visit_macro(self, call);
    }
}

/// The module of a file, whose path is relative to the crate's sources.
fn module_path(file: &str) -> Vec<String> {
    let mut path: Vec<String> =
        file.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
    path.pop_if(|name| name == "mod");
    path
}

/// The paths in its own crate that such a file refers to.
pub(super) fn imported_paths(file: &str, text: &str) -> BTreeSet<String> {
    let mut imports = ImportCollector { within: module_path(file), found: BTreeSet::new() };
    imports.visit_file(&syn::parse_file(text).expect("Rust"));
    imports.found
}

/// What a source file imports from layers above its own.
fn upward_imports(layers: &Layers, path: &str, text: &str) -> Vec<String> {
    let file = path.strip_prefix(layers.dir).expect("a file of the crate");
    let height = |module: &str| {
        let mut parents = std::iter::successors(Some(module), |it| Some(it.rsplit_once("::")?.0));
        parents.find_map(|layer| layers.levels.iter().position(|level| level.contains(&layer)))
    };
    let own =
        height(&module_path(file).join("::")).unwrap_or_else(|| panic!("{path} is in no layer"));
    let imports = imported_paths(file, text);
    // Constants of the crate itself, such as its version, belong to no layer.
    let above = imports.iter().filter(|whole| height(whole).is_some_and(|found| found > own));
    above.map(|whole| format!("{path}: {whole}")).collect()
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
fn a_listed_submodule_has_its_own_level() {
    // The metrics may use the engine, but not the core that contains them.
    let text = "use crate::{core::Core, engine::histogram}; use super::stats;";
    let path = "eagle-node/src/core/metrics/errors.rs";
    assert_eq!(upward_imports(&NODE_LAYERS, path, text), [format!("{path}: core::Core")]);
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

#[test]
fn only_one_module_tells_files_from_their_copies() {
    // A second comparison of such times would be a second verdict on the last run.
    let compares = |text: &str| [".ctime(", ".created("].iter().any(|call| text.contains(call));
    let files = product_sources().into_iter().filter(|(_, text)| compares(text));
    assert_eq!(Vec::from_iter(files.map(|(path, _)| path)), ["eagle-node/src/last_run.rs"]);
}
