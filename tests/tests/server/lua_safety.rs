//! No script ends the server. `tests/lua-advisories.md` names the advisories of each test.

use std::time::{Duration, Instant};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    process::ServerProcess,
    raw_client::RawClient,
};

/// Makes the table `many`, which refers 2,000 times to the string `piece` of 1 MiB.
const MANY_REFERENCES: &str = "local piece = string.rep('x', 2^20) local many = {} \
                           for i = 1, 2000 do many[i] = piece end ";

fn start() -> (ServerProcess, RawClient) {
    let node = ServerProcess::eagledb(&["--pool", "none", "--busy-reply-threshold", "50"]);
    let conn = RawClient::connect(node.address());
    (node, conn)
}

/// Runs scripts on one connection. Each reply must contain the expected text.
fn check(cases: &[(&str, &str)]) {
    let (_node, mut conn) = start();
    for (script, expected) in cases {
        let reply = text(&conn.call(&["EVAL", script, "0"]));
        assert!(reply.contains(expected), "{script:.200}: {reply:.200}");
    }
    assert_eq!(text(&conn.call(&["PING"])), "PONG");
}

/// Sends a request until its reply contains a text.
fn wait_for(conn: &mut RawClient, request: &[&str], expected: &str) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    loop {
        let reply = text(&conn.call(request));
        if reply.contains(expected) {
            return;
        }
        assert!(Instant::now() < deadline, "{request:?}: {reply}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn unpack_checks_its_range() {
    // Ranges whose length overflows 32 bits, and indexes at both ends of them.
    const TOO_MANY: &str = "ERR user_script:1: too many results to unpack";
    check(&[
        ("return unpack({'a', 'b'}, 0, 2147483647)", TOO_MANY),
        ("return unpack({'a', 'b'}, -2, 2147483647)", TOO_MANY),
        ("return unpack({}, -2147483648, 2147483647)", TOO_MANY),
        ("return unpack({}, -2147483648, -1)", TOO_MANY),
        ("return unpack({}, 1, 8000)", TOO_MANY),
        ("return select('#', unpack({}, 1, 7000))", "Integer(7000)"),
        ("return select('#', unpack({1}, 2147483647, -2147483648))", "Integer(0)"),
        ("return unpack({[2147483647] = 'last'}, 2147483647, 2147483647)", "last"),
        ("return unpack({1, [-2147483648] = 'first'}, -2147483648, -2147483648)", "first"),
        ("return table.concat({unpack({'a', 'b', 'c'}, '2', nil)})", "bc"),
        ("return unpack(7)", "bad argument #1 to 'unpack' (table expected, got number)"),
        ("return select('#', pcall(unpack, {}, 1, 7000))", "Integer(7001)"),
        ("return unpack({'first'}, 1, 7000)", "first"),
    ]);
}

#[test]
fn the_parser_survives_any_source() {
    // Reader functions that trigger garbage collection, long delimiters, deep nesting, and source
    // that closes the wrapping function.
    let collecting = "local calls = 0 local f = load(function() calls = calls + 1 \
                      for i = 1, 50000 do local garbage = {i .. ''} end \
                      return calls == 1 and 'error(\"inner\")' or nil end, \
                      '=' .. calls .. 'name') f()";
    let delimiters = "local signs = string.rep('=', 2^20) \
                      return loadstring('return [' .. signs .. '[long]' .. signs .. ']')()";
    let nested = |open: &str, close: &str| {
        format!("return {}1{}", open.repeat(100_000), close.repeat(100_000))
    };
    check(&[
        (collecting, "0name:1: inner"),
        ("return type(load(function() end))", "function"),
        (delimiters, "long"),
        (&format!("return [{}", "=".repeat(100_000)), "invalid long string delimiter"),
        (&nested("(", ")"), "too many syntax levels"),
        (&nested("{", "}"), "too many syntax levels"),
        (&nested("function() return ", " end"), "too many syntax levels"),
        (&nested("'a' .. ", ""), "too many syntax levels"),
        ("end; return 1; local function f()", "Error compiling script"),
    ]);
}

#[test]
fn bytecode_is_never_loaded() {
    // Neither as a script, nor by either function that compiles text.
    let dump = "local code = string.dump(function() return 1 end) ";
    let reader = "function() local part = code code = nil return part end";
    check(&[
        ("\x1bLuaQ\0\x01\x04\x08\x04\x08\0", "Error compiling script"),
        (&format!("{dump} return type((loadstring(code)))"), "nil"),
        (&format!("{dump} return type((load({reader})))"), "nil"),
    ]);
}

#[test]
fn scripts_cannot_change_what_others_find() {
    // Globals, libraries and the metatables of basic types. Then all of them still work.
    const READONLY: &str = "Attempt to modify a readonly table";
    let absent = "for _, name in ipairs({'getfenv', 'setfenv', 'newproxy', 'debug', 'package', \
                  'require', 'module', 'io', 'dofile', 'loadfile', 'print'}) do \
                  if rawget(_G, name) then return name end end return 'none'";
    check(&[
        (absent, "none"),
        ("tostring = nil", READONLY),
        ("loadstring('tostring = nil')()", READONLY),
        ("rawset(_G, 'tostring', 1)", READONLY),
        ("setmetatable(_G, nil)", READONLY),
        ("redis.call = nil", READONLY),
        ("cjson.encode = nil", READONLY),
        ("getmetatable('').__index = {}", READONLY),
        ("getmetatable('').__index.len = nil", READONLY),
        ("rawset(getmetatable(''), '__add', type)", READONLY),
        ("for _, index in pairs(getmetatable('')) do index.len = nil end", READONLY),
        ("setmetatable('', {})", "table expected"),
        ("setmetatable(cjson.null, {})", "table expected"),
        (
            "for _, value in ipairs({1, true, type, cjson.null, coroutine.create(function() end)}) \
             do if getmetatable(value) or getmetatable(nil) then return 'some' end end \
             return 'none'",
            "none",
        ),
        ("cjson.encode_number_precision(1) return cjson.encode(1.25)", "1"),
        ("return tostring(('abc'):len()) .. cjson.encode(1.25)", "31.25"),
    ]);
}

#[test]
fn scripts_cannot_steer_the_collector() {
    // Its settings are ignored, and no finalizer runs, not even when interpreters are closed.
    let (_node, mut conn) = start();
    let script = "collectgarbage('stop') collectgarbage('setstepmul', 1) \
                  collectgarbage('setpause', 2^30) local calls = 0 for i = 1, 300000 do \
                  setmetatable({}, {__gc = function() calls = calls + 1 end, __mode = 'kv'}) end \
                  return {calls, collectgarbage('count') < 20000}";
    for _ in 0..2 {
        let expected = RespValue::Array(vec![RespValue::Integer(0), RespValue::Integer(1)]);
        assert_eq!(conn.call(&["EVAL", script, "0"]), expected);
        assert_eq!(text(&conn.call(&["SCRIPT", "FLUSH"])), "OK");
    }
}

#[test]
fn there_is_no_debugger() {
    let (_node, mut conn) = start();
    assert!(matches!(conn.call(&["SCRIPT", "DEBUG", "YES"]), RespValue::Error(_)));
}

#[test]
fn bit_and_struct_check_their_numbers() {
    // Sizes, offsets and numbers of digits at the ends of their types.
    check(&[
        ("return bit.tohex(65535, -2147483648)", "0000FFFF"),
        ("return bit.tohex(0/0, 2147483647) .. bit.lshift(1, 1/0)", "000000001"),
        ("return struct.pack('>I2147483648', 10)", "integral size overflow"),
        ("return struct.pack('>I4294967297', 10)", "integral size overflow"),
        ("return struct.pack('>I33', 10)", "larger than limit"),
        ("return struct.pack('c2147483647', 'a')", "string too short"),
        ("return struct.unpack('f', 'abcd', -3)", "data string too short"),
        ("return struct.unpack('f', 'abcd', -2^63)", "data string too short"),
        ("return struct.unpack('!8d', 'abcd', 2^63)", "data string too short"),
        ("return struct.unpack('bc0', '\\255abc')", "data string too short"),
        ("return struct.unpack(string.rep('b', 10^6), string.rep('a', 10^6))", "too many results"),
    ]);
}

#[test]
fn cjson_and_cmsgpack_check_their_input() {
    // Long argument and result lists, lengths without data, and unbounded nesting.
    let arguments = "local function grow(n, ...) if n == 0 then return cmsgpack.pack(...) end \
                     return grow(n - 1, 'a', 'b', 'c', 'd', 'e', 'f', 'g', 'h', 'i', 'j', ...) \
                     end ";
    check(&[
        (&format!("{arguments} return #grow(500)"), "Integer(10000)"),
        (&format!("{arguments} return #grow(900)"), "ERR "),
        ("return cmsgpack.unpack(string.rep('\\1', 10^6))", "too many return values"),
        ("return cmsgpack.unpack_limit(string.rep('\\1', 10^6), 10^6)", "too many return values"),
        ("return cmsgpack.unpack(string.rep('\\161a', 10^5))", "ERR "),
        ("return cmsgpack.unpack('\\219\\255\\255\\255\\255')", "Missing bytes"),
        ("return cmsgpack.unpack('\\221\\255\\255\\255\\255')", "Missing bytes"),
        ("return cmsgpack.unpack('\\129\\192\\1')", "table index is nil"),
        ("return cmsgpack.unpack(string.rep('\\145', 10^6))", "too deep"),
        ("return cjson.decode('0x1.8p-2147483648')", "Integer(0)"),
        ("return cjson.decode('\"\\\\ud800')", "invalid unicode escape"),
        (
            "cjson.decode_max_depth(2^31 - 1) return cjson.decode(string.rep('[', 10^6))",
            "too many nested data structures",
        ),
        (
            "cjson.encode_max_depth(2^31 - 1) local t = {} t[1] = t return cjson.encode(t)",
            "excessive nesting",
        ),
    ]);
}

#[test]
#[ignore = "slow"]
fn encoders_obey_the_memory_limit() {
    // Each result would be 2,000 MiB, built from one string of 1 MiB.
    for call in [
        "cjson.encode(many)",
        "cmsgpack.pack(many)",
        "struct.pack(string.rep('s', #many), unpack(many))",
    ] {
        check(&[(&format!("{MANY_REFERENCES} return #{call}"), "not enough memory")]);
    }
}

#[test]
fn endless_scripts_can_be_killed() {
    // One encodes a table with 2^60 leaves, and begins again if it reaches the memory limit before
    // the kill arrives. One catches errors at the limit of nested C calls.
    let (node, mut conn) = start();
    for script in [
        "local t = {} for i = 1, 60 do t = {t, t} end while true do pcall(cjson.encode, t) end",
        "while true do xpcall(error, function() while true do end end) end",
        "local function spin() while true do end end while true do xpcall(spin, spin) end",
        "local function spin() while true do end end while true do load(spin) end",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "local function dive() pcall(dive) \
         while true do pcall(function() while true do end end) end end dive()",
    ] {
        conn.send(&[b"EVAL", script.as_bytes(), b"0"]);
        wait_for(&mut RawClient::connect(node.address()), &["SCRIPT", "KILL"], "OK");
        let reply = text(&conn.reply().expect("a reply"));
        assert!(reply.starts_with("ERR Script killed by user"), "{reply}");
    }
}

#[test]
fn replies_are_bounded_in_depth_and_size() {
    // Tables that contain themselves, or the same table or string many times.
    const TOO_LARGE: &str = "ERR not enough memory for the reply";
    check(&[
        ("local t = {} t[1] = t t[2] = t return t", TOO_LARGE),
        ("local t = {} for i = 1, 60 do t = {map = {t, t}} end return t", TOO_LARGE),
        (&format!("{MANY_REFERENCES} return many"), TOO_LARGE),
        (
            &format!(
                "{MANY_REFERENCES} for i = 1, 2000 do many[i] = {{err = piece}} end return many"
            ),
            TOO_LARGE,
        ),
    ]);
    let (_node, mut conn) = start();
    let deep = b"local t = {} for i = 1, 100000 do t = {t} end return t";
    let expected = "*1\r\n".repeat(100) + "-ERR reached lua stack limit\r\n";
    assert_eq!(conn.call_raw(&[b"EVAL", deep, b"0"]), expected.as_bytes());
    let large = format!("{MANY_REFERENCES} return {{unpack(many, 1, 20)}}");
    let piece = RespValue::Bulk(vec![b'x'; 1 << 20]);
    assert!(conn.call(&["EVAL", &large, "0"]) == RespValue::Array(vec![piece; 20]));
}

#[test]
fn a_reply_cannot_forge_another() {
    // Line ends and zero bytes in each kind of line.
    let (_node, mut conn) = start();
    for script in [
        "return redis.error_reply('A b\\0\\r\\n+FORGED')",
        "return redis.status_reply('a\\0\\r\\n+FORGED')",
        "return {big_number = '1\\r\\n+FORGED'}",
        "error('a\\0\\r\\n+FORGED')",
        "error({err = 'A\\r\\n+FORGED\\r\\n b'})",
        "return redis.call('SET', 'k', 1, '\\r\\n+FORGED')",
        "return '\\r\\n+FORGED",
    ] {
        for protocol in ["2", "3"] {
            conn.call(&["HELLO", protocol]);
            conn.call_raw(&[b"EVAL", script.as_bytes(), b"0"]);
            assert_eq!(text(&conn.call(&["PING"])), "PONG", "{script}");
        }
    }
    assert!(!text(&conn.call(&["INFO", "errorstats"])).contains("\n+FORGED"));
}

#[test]
fn recursion_never_overflows_the_stack() {
    // Recursion in Lua functions, C functions and patterns, and the deepest of each combined.
    let within_calls = |work: &str| {
        format!(
            "local function dive(n) if n == 0 then return {work} end \
             return (string.gsub('a', 'a', function() return dive(n - 1) end)) end \
             return dive(185)"
        )
    };
    let pattern = "string.rep('a', 10000), string.rep('a?', 10000)";
    let json = "cjson.encode_max_depth(4000) cjson.decode_max_depth(4000) \
                local deep = string.rep('[', 4000) .. '1' .. string.rep(']', 4000) ";
    let parameters: Vec<String> = (0..150).map(|number| format!("p{number}")).collect();
    let vararg = format!("local function f({}, ...) f() end f()", parameters.join(", "));
    check(&[
        ("local function f() return 1 + f() end f()", "stack overflow"),
        (&vararg, "stack overflow"),
        ("local function f() string.gsub('a', 'a', f) end f()", "stack overflow"),
        ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
        ("return setmetatable({}, {__index = function(t, k) return t[k] end}).a", "stack overflow"),
        (&within_calls(&format!("#string.match({pattern})")), "10000"),
        (&format!("{json} {}", within_calls("#cjson.encode(cjson.decode(deep))")), "8001"),
        ("return string.find(string.rep('a', 10^6), string.rep('a?', 10^6))", "too complex"),
        ("return string.gfind(string.rep('a', 10^6), string.rep('a?', 10^6))()", "too complex"),
        ("local s = string.rep('a?', 10^5) return s:find(s, 1, true)", "Integer(1)"),
        ("local s = string.rep('a', 10^5) return #s:match(s)", "Integer(100000)"),
    ]);
}

#[test]
fn string_functions_check_their_arguments() {
    // Widths, positions and counts at the ends of their types.
    check(&[
        ("return string.format('%0100d', 1)", "invalid format"),
        ("return #string.format('%99.99f', -1e308)", "Integer(410)"),
        ("return string.byte(string.rep('a', 10^5), 1, -1)", "string slice too long"),
        ("return #string.rep('a', -2^31) + #string.sub('abc', -2^62, 2^62)", "Integer(3)"),
        ("return table.concat({'a'}, '', -2^31, 2^31 - 1)", "invalid value"),
        ("return table.concat({[2^31 - 1] = 'last'}, '', 2^31 - 1, 2^31 - 1)", "last"),
        ("table.sort({1, 2, 3, 4, 5, 6}, function() return true end)", "invalid order function"),
        (
            &format!("{MANY_REFERENCES} redis.log(redis.LOG_DEBUG, unpack(many)) return 'done'"),
            "done",
        ),
    ]);
}

#[test]
fn a_full_sync_does_not_free_a_running_function() {
    // The sync replaces all libraries, and the function keeps running until it is killed.
    let ((primary, mut to_primary), (replica, mut caller)) = (start(), start());
    to_primary.call(&["SET", "synced", "yes"]);
    let library = "#!lua name=spin\nredis.register_function{function_name = 'spin', \
                   flags = {'no-writes'}, \
                   callback = function() while true do local t = {} end end}";
    assert_eq!(text(&caller.call(&["FUNCTION", "LOAD", library])), "spin");
    let mut other = RawClient::connect(replica.address());
    primary.signal("STOP");
    other.call(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]);
    caller.send(&[b"FCALL_RO", b"spin", b"0"]);
    wait_for(
        &mut other,
        &["FUNCTION", "STATS"],
        &format!("{:?}", RespValue::Bulk(b"spin".to_vec())),
    );
    primary.signal("CONT");
    wait_for(&mut to_primary, &["INFO", "stats"], "sync_full:1");
    wait_for(&mut other, &["FUNCTION", "KILL"], "OK");
    assert!(text(&caller.reply().expect("a reply")).starts_with("ERR Script killed by user"));
    wait_for(&mut other, &["GET", "synced"], "yes");
    assert_eq!(other.call(&["FUNCTION", "LIST"]), RespValue::Array(Vec::new()));
}

#[test]
fn the_version_number_agrees_with_the_version() {
    // One byte per component.
    let script = "local n = redis.REDIS_VERSION_NUM \
                  return tostring(redis.REDIS_VERSION == string.format('%d.%d.%d', \
                  bit.rshift(n, 16), bit.band(bit.rshift(n, 8), 255), bit.band(n, 255)))";
    check(&[(script, "true")]);
}

#[test]
fn the_lowest_index_is_not_in_the_array_part() {
    // `luaH_getnum` subtracts 1 from it. Each case reaches that function in another way.
    check(&[
        ("local t = {1, 2} return type(t[-2^31])", "nil"),
        ("local t = {1, 2} t[-2^31] = 'low' return t[-2^31] .. #t", "low2"),
        ("return type(rawget({1, 2}, -2^31))", "nil"),
        ("return table.concat({1, [-2^31] = 'low'}, '', -2^31, -2^31)", "low"),
        ("return select('#', ipairs({})({1, 2}, 2^31 - 1))", "Integer(0)"),
    ]);
}

#[test]
fn a_killed_script_does_not_stop_the_next_one() {
    // It recurses until its stack is full, so that it often cannot raise the error of its kill.
    const RETRY: &str = "local function poll() \
        local ok = pcall(function() if redis.call('LLEN', KEYS[1]) == 0 then poll() end end) \
        if not ok then return poll() end end poll()";
    let (node, mut conn) = start();
    let mut admin = RawClient::connect(node.address());
    for count in 1..=20 {
        conn.send(&[b"EVAL", RETRY.as_bytes(), b"1", b"list"]);
        wait_for(&mut admin, &["SCRIPT", "KILL"], "OK");
        assert!(text(&conn.reply().expect("a reply")).contains("killed"));
        let reply = conn.call(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"]);
        assert_eq!(reply, RespValue::Integer(count));
    }
}
