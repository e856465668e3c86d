//! Lua 5.1 scripts and functions, with Redis' environment: `redis.call`, KEYS and ARGV, and the
//! libraries cjson, cmsgpack, bit and struct.
//!
//! - [`engine`] runs them, and `prelude.lua` defines their environment;
//! - [`library`] holds the libraries of `FUNCTION LOAD`. One with mutable `variables` has a
//!   [`SharedEngine`];
//! - [`tokens`] tokenizes a script, and [`outline`] finds its structure;
//! - [`flags`] parses the flags that scripts and functions declare.
//!
//! Nothing here depends on cores or shards.
//!
//! The interpreter is Lua 5.1.5 as `lua-src` maintains it. Scripts written for Redis depend on that
//! version's numbers, error messages and order of `pairs`, and all three differ in LuaJIT, Luau and
//! Lua 5.2 or later. We keep no patched copy of the C source either: `build.rs` compiles it with
//! one header of ours, `string_hash.h`. Scripts cannot reach the code that has known memory errors:
//! `unpack` and the four libraries are written in Rust, and `load` and patterns are guarded.
//! `tests/lua-advisories.md` lists each advisory with its test.
//!
//! Native functions work directly on the Lua stack (`stack`), which holds at most 8,000 values for
//! each. So a table's values are iterated, never collected.

mod bits;
pub mod engine;
mod errors;
pub mod flags;
mod json;
pub mod library;
mod load_error;
mod msgpack;
pub mod outline;
mod random;
mod reply;
mod shared_engine;
mod stack;
mod structs;
pub mod tokens;
mod values;
mod variables;

pub use engine::{ScriptEngine, ScriptJob};
pub use flags::{ScriptFlags, parse_shebang_flags};
pub use load_error::{EngineError, LibraryError, ShebangError};
pub use reply::ReplyErrors;
pub use shared_engine::SharedEngine;
pub use stack::calls::CallArgs;

/// `redis-version`, set at startup. It is global, because a function library must register the same
/// functions in every interpreter.
pub(crate) static REPORTED_VERSION: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// The pseudo-command that `redis.acl_check_cmd` calls, followed by the arguments to check. No real
/// command has this name.
pub const ACL_CHECK_COMMAND: &[u8] = b"\0check";

/// The point at which a script has suspended or finished.
#[derive(Debug)]
pub enum ScriptStep {
    /// It calls a command, and resumes with the reply in this protocol version.
    Call {
        /// The command with its arguments.
        args: CallArgs,
        /// Whether the reply must be in RESP3.
        is_resp3: bool,
    },
    /// It has used up its time slice. Its core should do other work and then resume it.
    Yielded,
    /// It has returned a value, for [`ScriptEngine::write_result`].
    Done,
    /// It has failed.
    Failed {
        /// The error line.
        line: Vec<u8>,
        /// The line number in the script.
        line_number: u32,
        /// It is the reply to a call, and was already counted as an error.
        is_counted: bool,
    },
}

/// The name of a script: the SHA-1 of its source, in hexadecimal.
#[must_use]
pub fn sha1_hex(text: &[u8]) -> String {
    use sha1::{Digest as _, Sha1};
    let digit = |half: u8| char::from(b"0123456789abcdef"[usize::from(half)]);
    let digest = Sha1::digest(text);
    digest.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Runs a script whose calls return their argument count. The command `reply` returns its
    /// argument as the reply.
    fn run(source: &str) -> String {
        run_with(source, &[b"1", b"b"])
    }

    fn run_with(source: &str, argv: &[&[u8]]) -> String {
        let mut engine = ScriptEngine::default();
        let job = ScriptJob::Script { source: source.as_bytes().into(), name: "".into() };
        let args: eagle_resp::OwnedArgs = [&b"k"[..]].iter().chain(argv).copied().collect();
        if let Err(error) = engine.begin(&job, args.as_args(), 1) {
            return error.to_string();
        }
        let mut reply = None;
        loop {
            match engine.resume_script(reply.take()) {
                ScriptStep::Call { args: Ok(args), .. } => {
                    reply = Some(match args.as_args().get(0) {
                        Some(b"fail") => b"-BAD luck\r\n".to_vec(),
                        Some(b"reply") => args.as_args()[1].to_vec(),
                        _ => format!(":{}\r\n", args.as_args().len()).into_bytes(),
                    });
                }
                ScriptStep::Call { args: Err(line), .. } => {
                    reply = Some(format!("-{line}\r\n").into_bytes());
                }
                ScriptStep::Yielded => {}
                ScriptStep::Done => {
                    let (mut out, protocol) = (Vec::new(), eagle_resp::Protocol::Resp2);
                    engine.write_result(&mut eagle_resp::Reply::new(&mut out, protocol));
                    return String::from_utf8_lossy(&out)
                        .replace("\r\n", " ")
                        .trim_end()
                        .to_owned();
                }
                ScriptStep::Failed { line, line_number, .. } => {
                    return format!("{} at {line_number}", String::from_utf8_lossy(&line));
                }
            }
        }
    }

    #[test]
    fn large_tables_are_converted_completely() {
        // As arguments, as replies and through the libraries. An interpreter only hands out about
        // 8,000 references at once.
        const COUNT: usize = 20_000;
        let argv = vec![&b"text"[..]; COUNT];
        let all = vec!["$4 text"; COUNT].join(" ");
        assert_eq!(run_with("return ARGV", &argv), format!("*{COUNT} {all}"));
        let map = "local t = {} for i, v in ipairs(ARGV) do t['k' .. i] = v end return ";
        for (source, expected) in [
            ("return #cjson.encode(ARGV)", format!(":{}", 7 * COUNT + 1)),
            ("return #cjson.decode(cjson.encode(ARGV))", format!(":{COUNT}")),
            ("return #cmsgpack.unpack(cmsgpack.pack(ARGV))", format!(":{COUNT}")),
            (&format!("{map} cjson.decode(cjson.encode(t)).k20000"), "$4 text".to_owned()),
            (&format!("{map} cmsgpack.unpack(cmsgpack.pack(t)).k1"), "$4 text".to_owned()),
            ("return redis.call('rpush', unpack(ARGV, 1, 7000))", ":7001".to_owned()),
        ] {
            assert_eq!(run_with(source, &argv), expected, "{source}");
        }
        let reply = run_with(&format!("{map} {{map=t}}"), &argv);
        assert_eq!(reply.split(' ').next(), Some("*40000"));
    }

    #[test]
    fn replies_become_values() {
        // Each RESP2 type, nested arrays, a nested error, and a truncated reply.
        for (reply, expected) in [
            ("+OK\r\n", "+OK"),
            ("$4\r\na\r\nb\r\n", "$4 a b"),
            ("$0\r\n\r\n", "$0"),
            ("*-1\r\n", "$-1"),
            ("*3\r\n:-7\r\n*2\r\n$-1\r\n*0\r\n+a\r\n", "*3 :-7 *2 $-1 *0 +a"),
            ("*2\r\n:1\r\n*1\r\n-BAD within\r\n", "*2 :1 *1 -BAD within"),
            ("*2\r\n:1\r\n", "ERR the connection was closed at 1"),
            ("", "ERR the connection was closed at 1"),
        ] {
            let source = "local value = redis.call('reply', ARGV[1]) return value";
            assert_eq!(run_with(source, &[reply.as_bytes()]), expected, "{reply:?}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn calls_stay_within_the_limits_on_memory() {
        // Arguments above 2 GiB are refused. A script that accumulates too many replies fails.
        let many = "local long, all = ARGV[1], {} for i = 1, 3000 do all[i] = long end \
                    redis.call('echo', unpack(all))";
        assert_eq!(
            run_with(many, &[&vec![b'x'; 1 << 20]]),
            "ERR The arguments of this redis lib call exceed 2 GiB at 1"
        );
        let hoards = "local all = {} for i = 1, 1000 do all[i] = redis.call('reply', ARGV[1]) end";
        let reply = format!("*200000\r\n{}", ":1\r\n".repeat(200_000));
        assert_eq!(run_with(hoards, &[reply.as_bytes()]), "ERR not enough memory at 1");
    }

    #[test]
    fn scripts_run_as_in_redis() {
        // Values in both directions, errors with their line numbers, and calls through pcall and
        // coroutines.
        for (source, expected) in [
            ("return 1", ":1"),
            ("return 3.99", ":3"),
            ("return {1,2,nil,4}", "*2 :1 :2"),
            ("return {1,{2,'a'},false}", "*3 :1 *2 :2 $1 a $-1"),
            ("return {ok='fine'}", "+fine"),
            ("return {err='BAD it is'}", "-BAD it is"),
            ("return true", ":1"),
            ("return KEYS[1] .. ARGV[2] .. #ARGV", "$3 kb2"),
            ("return redis.call('get', 1, 2.5)", ":3"),
            ("return redis.error_reply('x')", "-ERR x"),
            ("return redis.sha1hex('a')", "$40 86f7e437faa5a7fce15d1ddcb9eaeaea377667b8"),
            ("local x\nredis.call('fail')\nreturn 1", "BAD luck at 2"),
            ("return redis.pcall('fail').err", "$8 BAD luck"),
            (
                "local ok, e = pcall(function() return redis.call('fail') end) return \
                 {tostring(ok), e}",
                "*2 $5 false $8 BAD luck",
            ),
            ("local ok, n = pcall(redis.call, 'a', 'b') return n", ":2"),
            (
                "local f = coroutine.wrap(function() coroutine.yield(redis.call('a')) end) return \
                 f()",
                ":1",
            ),
            ("error('x')", "ERR user_script:1: x at 1"),
            ("error({err='MY bad'})", "MY bad at 1"),
            (
                "return foo",
                "ERR user_script:1: Script attempted to access nonexistent global variable 'foo' \
                 at 1",
            ),
            ("foo = 1", "ERR user_script:1: Attempt to modify a readonly table at 1"),
            ("rawset(redis, 'call', 1)", "ERR Attempt to modify a readonly table at 1"),
            ("return #string.rep('x', 2000000000)", "ERR not enough memory at 1"),
            ("string.x = 1", "ERR user_script:1: Attempt to modify a readonly table at 1"),
            ("syntax here", "user_script:1: '=' expected near 'here'"),
            ("#!lua flags=no-writes\nreturn 7", ":7"),
        ] {
            assert_eq!(run(source), expected, "{source}");
        }
    }

    #[test]
    fn every_byte_of_a_string_changes_its_hash() {
        // Keys that collide take consecutive nodes of a table, so `pairs` visits them next to
        // those that were inserted before and after them.
        let source = "for _, len in ipairs({40, 256, 257, 525}) do for at = 1, len do
              local keys, consecutive, previous = {}, 0, 0
              for nth = 1, 32 do
                keys[('x'):rep(at - 1) .. string.char(nth * 37 % 256) .. ('y'):rep(len - at)] = nth
              end
              for _, nth in pairs(keys) do
                if math.abs(nth - previous) == 1 then consecutive = consecutive + 1 end
                previous = nth
              end
              if consecutive > 20 then return {len, at, consecutive} end
            end end
            return 'spread'";
        assert_eq!(run(source), "$6 spread");
    }

    #[test]
    fn a_seed_belongs_to_one_run_of_a_script() {
        // Another script sets a seed while the first is suspended. Later runs inherit no seed.
        let mut engine = ScriptEngine::default();
        let mut draw = |source: &str| {
            let job = ScriptJob::Script { source: source.as_bytes().into(), name: source.into() };
            engine.begin(&job, eagle_resp::OwnedArgs::default().as_args(), 0).unwrap();
            if let ScriptStep::Call { .. } = engine.resume_script(None) {
                run("math.randomseed(7)");
                engine.resume_script(Some(b":1\r\n".to_vec()));
            }
            let mut out = Vec::new();
            engine.write_result(&mut eagle_resp::Reply::new(&mut out, eagle_resp::Protocol::Resp2));
            out
        };
        let [first, second] = [(); 2].map(|()| {
            let seeded = draw("math.randomseed(42) redis.call('ping') return math.random(1000)");
            assert_eq!(seeded, b":745\r\n");
            draw("return {math.random(1e9), math.random(1e9)}")
        });
        assert_ne!(first, second);
    }

    #[test]
    fn only_a_new_library_has_a_time_limit() {
        // On this host a second passes between two readings of the clock.
        static SECONDS: AtomicU64 = AtomicU64::new(1);
        let source =
            b"#!lua name=lib\nfor _ = 1, 1e6 do end redis.register_function('f', function() end)";
        let load = |origin| {
            ScriptEngine::new(|| SECONDS.fetch_add(1, Ordering::Relaxed) * 1_000_000_000)
                .load_library_functions(source, origin)
        };
        let refusal = load(library::LibraryOrigin::Client).unwrap_err().to_string();
        assert!(refusal.ends_with("FUNCTION LOAD timeout"), "{refusal}");
        assert_eq!(load(library::LibraryOrigin::Stored).unwrap().len(), 1);
    }

    #[test]
    fn libraries_write_and_read() {
        // The results match Redis' own cjson, cmsgpack and bit.
        for (source, expected) in [
            ("return cjson.encode({a=1})", "$7 {\"a\":1}"),
            ("return cjson.encode({1,2,{}})", "$8 [1,2,{}]"),
            ("return cjson.encode('a/b\"\\1')", "$14 \"a\\/b\\\"\\u0001\""),
            ("return cjson.encode(12345678901234567)", "$19 1.2345678901235e+16"),
            ("return cjson.encode({cjson.null, true, 1.5})", "$15 [null,true,1.5]"),
            ("return cjson.decode('{\"a\":[1,\"\\\\u00e9\",null]}').a[2]", "$2 \u{e9}"),
            ("return tostring(cjson.decode('null') == cjson.null)", "$4 true"),
            ("return cmsgpack.unpack(cmsgpack.pack({1,'x',{a=-5}}))[3].a", ":-5"),
            ("local a, b = cmsgpack.unpack(cmsgpack.pack(300, 'y')) return {a, b}", "*2 :300 $1 y"),
            (
                "return {struct.unpack('>hi2s', struct.pack('>hi2s', 1, -2, 'ab'))}",
                "*4 :1 :-2 $2 ab :8",
            ),
            ("return struct.pack('<I2c3', 258, 'xyz')", "$5 \u{2}\u{1}xyz"),
            ("return cmsgpack.unpack(cmsgpack.pack({1, nil, 3, a=4})).a", ":4"),
            ("return struct.size('bhid')", ":15"),
            ("return bit.band(0xff, bit.bnot(1))", ":254"),
            ("return bit.tohex(bit.lshift(1, 31))", "$8 80000000"),
        ] {
            assert_eq!(run(source), expected, "{source}");
        }
    }
}
