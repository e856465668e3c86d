//! Compiles Lua 5.1 from the crate `lua-src`, with the hash of `src/script/string_hash.h`.
//!
//! The flags are not in `.cargo/config.toml`, because `cargo install --git` ignores that file.

use std::env;

fn main() {
    // `cfg(sanitize)` is unstable.
    println!("cargo::rustc-check-cfg=cfg(thread_sanitizer)");
    if env::var("CARGO_CFG_SANITIZE").is_ok_and(|name| name == "thread") {
        println!("cargo::rustc-cfg=thread_sanitizer");
    }
    let flags = env::var("CFLAGS").unwrap_or_default();
    // A script can make `key - 1` overflow in `luaH_getnum`, whose bounds check needs it to wrap.
    let flags = format!("{flags} -fwrapv -Isrc/script -DLUA_USER_H=<string_hash.h>");
    // SAFETY: this program has no other thread. `lua-src` takes flags in no other way.
    unsafe { env::set_var("CFLAGS", flags) };
    let lua = lua_src::Build::new().build(lua_src::Lua51);
    println!("cargo::rerun-if-changed=src/script/string_hash.h");
    println!("cargo::rustc-link-search=native={}", lua.lib_dir().display());
    for name in lua.libs() {
        // mlua comes later on the linker's command line, and needs parts that this crate does not.
        println!("cargo::rustc-link-lib=static:+whole-archive={name}");
    }
}
