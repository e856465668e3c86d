//! A ceiling for the number of methods of `Core`. Each can reach all state of a core, so a part
//! that needs only its own state belongs to a type of its own.

use syn::visit::{self, Visit};

use super::{example, product_sources};

/// Lower this when methods move out of `Core`. Do not raise it.
const CORE_METHODS_MAX: usize = 587;

fn is_test_only(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg")
            && attribute.parse_args::<syn::Ident>().is_ok_and(|name| name == "test")
    })
}

/// Counts the functions in `impl Core` blocks, outside of tests.
#[derive(Default)]
struct MethodCounter(usize);

impl<'ast> Visit<'ast> for MethodCounter {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        if !is_test_only(&module.attrs) {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_impl(&mut self, block: &'ast syn::ItemImpl) {
        let syn::Type::Path(target) = &*block.self_ty else { return };
        let is_core = target.path.segments.last().is_some_and(|last| last.ident == "Core");
        if is_core && block.trait_.is_none() && !is_test_only(&block.attrs) {
            let methods = block.items.iter().filter(
                |item| matches!(item, syn::ImplItem::Fn(method) if !is_test_only(&method.attrs)),
            );
            self.0 += methods.count();
        }
    }
}

fn count_core_methods(sources: &[(String, String)]) -> usize {
    let mut counter = MethodCounter::default();
    for (path, text) in sources {
        let is_test = path.ends_with("tests.rs") || path.ends_with("/test_node.rs");
        if path.starts_with("eagle-node/") && !is_test {
            counter.visit_file(&syn::parse_file(text).expect("Rust"));
        }
    }
    counter.0
}

#[test]
fn core_gains_no_methods() {
    let count = count_core_methods(&product_sources());
    assert!(count <= CORE_METHODS_MAX, "Core has {count} methods, at most {CORE_METHODS_MAX}");
}

#[test]
fn methods_of_core_are_counted_outside_of_tests() {
    // Constants, trait methods and the methods of other types do not count.
    let text = "impl Core { const A: u8 = 0; fn a() {} #[cfg(test)] fn b() {} }
        mod inner { impl super::Core { fn c(&self) {} } }
        impl Drop for Core { fn drop(&mut self) {} }
        impl CoreId { fn d() {} }
        #[cfg(test)] impl Core { fn e() {} }
        #[cfg(test)] mod tests { impl Core { fn f() {} } }";
    assert_eq!(count_core_methods(&example("eagle-node/src/core/jobs.rs", text)), 2);
    assert_eq!(count_core_methods(&example("eagle-node/src/core/tests.rs", text)), 0);
}
