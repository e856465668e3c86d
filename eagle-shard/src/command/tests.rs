//! Tests that the command table is consistent, and behavior that transcripts do not cover: hit and
//! miss counts, internal cross-shard commands, and running out of memory.

use std::collections::HashSet;

use eagle_resp::{OwnedArgs, Protocol, Reply};

use super::{
    lookup::SpecLookup,
    request_check::ResolvedCommand,
    syntax::{self, ArgSyntax},
    *,
};
use crate::{
    call::UnixMs,
    shard::ShardConfig,
    spec::{CommandFlags, CommandRunner, ReplyMerge, TimeClass, WorkBound},
};

/// All specs, including those of subcommands.
fn all_specs() -> Vec<&'static CommandSpec> {
    all_commands().flat_map(|row| std::iter::once(row).chain(row.subcommands)).collect()
}

#[test]
fn command_names_are_unique() {
    // All names are unique, and a subcommand's name starts with that of its container.
    let mut seen = HashSet::new();
    assert!(all_specs().iter().all(|row| seen.insert(row.name)));
    for row in all_commands() {
        let prefix = format!("{}|", row.name);
        assert!(row.subcommands.iter().all(|sub| sub.name.starts_with(&prefix)), "{}", row.name);
    }
}

#[test]
fn all_specs_are_complete() {
    // Every documentation field is set, and a spec with keys is marked as a read or a write.
    for row in all_specs() {
        let name = row.name;
        // The command reference gives no complexity for XREAD.
        let complexity = if name == "xread" { "-" } else { row.complexity };
        let docs = [row.since, row.summary, complexity];
        assert!(docs.iter().all(|doc| !doc.is_empty()), "{name}: a documentation field is missing");
        let is_undeclared = matches!(row.work, WorkBound::Undeclared);
        assert_eq!(is_undeclared, !row.subcommands.is_empty(), "{name}: what bounds its work?");
        assert!(row.arity != 0, "{name}: no arity");
        let (reads, writes) = (row.flags.contains(CommandFlags::READONLY), row.writes());
        assert!(!(reads && writes), "{name}: reads and writes");
        assert!(row.keys.is_empty() || reads || writes, "{name}: neither reads nor writes");
        assert_eq!(
            row.subcommands.is_empty(),
            !matches!(row.run, CommandRunner::Container),
            "{name}"
        );
        assert!(!matches!(row.run, CommandRunner::Node), "{name}: the shard executes its own rows");
        assert_eq!(
            row.keys.is_empty(),
            !matches!(row.route, CommandRoute::Keys(_) | CommandRoute::Split(_)),
            "{name}"
        );
    }
}

#[test]
fn time_class_agrees_with_complexity() {
    // "O(1)" alone is constant time. With a qualification after it, the time is nearly constant.
    let internal = [
        &WRITE_WITH_FETCHED,
        &READ_WITH_FETCHED,
        &FETCH_VALUE,
        &sort::FETCH_SORT_ELEMENTS,
        &FETCH_RESULT,
        &STORE_RESULT,
        &SOURCE_LENGTH,
        &ABORT_IMPORT,
        &COPY,
        &START_SNAPSHOT,
        &EXPORT,
        &IMPORT,
        &DELETE_RENAMED,
        &internal::linked::SUMMARIZE,
        &internal::linked::WRITE_WITH_LINKS,
        &internal::linked::READ_WITH_LINKS,
        &internal::linked::PREPARE_UPDATES,
        &internal::linked::UPDATE_LINKED,
    ];
    let steps =
        [&CHECK_JSON, &SHARD_SEARCH, &SHARD_SCAN, &SHARD_RANDOMKEY, &sort::FETCH_SORT_VALUES];
    let stream_steps = [
        &stream::read::CHECK_XREADGROUP,
        &stream::read::RESERVE_XREADGROUP,
        &stream::wait::CHECK_READY,
        &stream::wait::LAST_ID,
    ];
    for row in all_specs().into_iter().chain(internal).chain(steps).chain(stream_steps) {
        let expected = match row.complexity.strip_prefix("O(1)") {
            Some("") => TimeClass::Constant,
            Some(_) => TimeClass::NearlyConstant,
            None => TimeClass::Variable,
        };
        assert_eq!(row.time_class, expected, "{}", row.name);
    }
}

#[test]
fn syntax_agrees_with_arity() {
    // The arity is the minimum argument count of the syntax, and is negative exactly if the count
    // varies.
    for row in all_specs().into_iter().filter(|row| row.subcommands.is_empty()) {
        let arguments = syntax::parse(row.syntax);
        let parts = row.name.split('|').count();
        let fewest = i8::try_from(syntax::min_args(&arguments) + parts).unwrap();
        let varies = arguments.iter().any(ArgSyntax::is_variadic);
        assert_eq!(row.arity, if varies { -fewest } else { fewest }, "{}", row.name);
    }
}

#[test]
fn keys_are_within_the_minimum_arity() {
    // A command that passed the arity check has all its keys, except in a later key spec that may
    // be empty.
    for row in all_specs() {
        let fewest = usize::from(row.arity.unsigned_abs());
        let args: OwnedArgs = match row.name {
            "xread" => "xread STREAMS key 0".split(' ').map(str::as_bytes).collect(),
            "xreadgroup" => "xreadgroup GROUP group consumer STREAMS key 0"
                .split(' ')
                .map(str::as_bytes)
                .collect(),
            _ => std::iter::repeat_n(&b"1"[..], fewest).collect(),
        };
        for (nth, range) in row.keys.iter().enumerate() {
            let may_be_empty = nth > 0 && usize::from(range.first) == fewest;
            assert!(range.indices(args.as_args()).count() > 0 || may_be_empty, "{}", row.name);
            assert!(range.step > 0, "{}", row.name);
        }
        let first = row.keys.iter().filter_map(|range| range.indices(args.as_args()).next()).min();
        assert_eq!(row.first_key(args.as_args()), first, "{}", row.name);
    }
}

#[test]
fn routing_tips_match_the_route() {
    // The tips of COMMAND INFO follow from the route, except for SWAPDB, which has none in Redis.
    for row in all_specs().into_iter().filter(|row| row.name != "swapdb") {
        let (request, response) = match row.route {
            CommandRoute::Local | CommandRoute::Keys(_) | CommandRoute::Search(_) => (None, None),
            CommandRoute::Split(merge) | CommandRoute::Broadcast(merge) => {
                let split = matches!(row.route, CommandRoute::Split(_));
                let request =
                    if split { "request_policy:multi_shard" } else { "request_policy:all_shards" };
                let response = match merge {
                    ReplyMerge::Ok => Some("response_policy:all_succeeded"),
                    ReplyMerge::Sum => Some("response_policy:agg_sum"),
                    ReplyMerge::PerKey | ReplyMerge::Concat => None,
                };
                (Some(request), response)
            }
            CommandRoute::Cursor => {
                (Some("request_policy:special"), Some("response_policy:special"))
            }
            CommandRoute::Random => {
                (Some("request_policy:all_shards"), Some("response_policy:special"))
            }
        };
        let policies: HashSet<_> =
            row.tips.iter().copied().filter(|tip| tip.contains("policy")).collect();
        assert_eq!(policies, request.into_iter().chain(response).collect(), "{}", row.name);
    }
}

/// The smallest shard that still compacts: a few extents.
fn small_shard() -> Shard {
    let config =
        ShardConfig { extent_size: 256 << 10, capacity_max: 4 << 20, ..ShardConfig::default() };
    Shard::new(config).unwrap()
}

/// Executes a command with this spec, and returns the reply.
fn execute(shard: &mut Shard, spec: &'static CommandSpec, args: Args<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    let reply = Reply::new(&mut out, Protocol::Resp2);
    shard.execute(&mut Call {
        spec,
        args,
        db: DbId(0),
        now: UnixMs(1_000_000),
        first_key_hash: None,
        sources: &[],
        reply,
    });
    out
}

/// Executes a space-separated command line, and returns the reply.
fn run_line(shard: &mut Shard, line: &str) -> Vec<u8> {
    let parts: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
    let args = parts.as_args();
    let ResolvedCommand::Known(spec) =
        request_check::resolve_command(&SpecLookup::new(all_commands()), args)
    else {
        panic!("no command: {line}")
    };
    execute(shard, spec, args)
}

#[test]
fn hits_and_misses_are_counted_as_redis_counts_them() {
    // Each line was checked against Redis 7.0.15 and Valkey 8.1.8 (INFO before and after).
    let lines = [
        ("GET key", 1, 0),
        ("GET none", 0, 1),
        ("SET key v", 0, 0),
        ("SET none v", 0, 0),
        ("SET key v GET", 1, 0),
        ("SET none v GET", 0, 1),
        ("SET key v NX", 0, 0),
        ("SET none v XX", 0, 0),
        ("GETSET key v", 1, 0),
        ("GETSET none v", 0, 1),
        ("GETDEL key", 1, 0),
        ("GETDEL none", 0, 1),
        ("GETEX key", 1, 0),
        ("GETEX none", 0, 1),
        ("SETNX key v", 0, 0),
        ("SETEX key 10 v", 0, 0),
        ("MGET key none key", 2, 1),
        ("MSET key v", 0, 0),
        ("MSETNX key v none v", 0, 0),
        ("INCR n", 0, 0),
        ("INCR none", 0, 0),
        ("INCRBYFLOAT n 1", 0, 0),
        ("APPEND key v", 0, 0),
        ("STRLEN key", 1, 0),
        ("STRLEN none", 0, 1),
        ("GETRANGE key 0 1", 1, 0),
        ("GETRANGE none 0 1", 0, 1),
        ("SETRANGE key 0 x", 0, 0),
        ("LCS key none", 1, 1),
        ("EXPIRE key 10", 0, 0),
        ("EXPIRE none 10", 0, 0),
        ("TTL key", 1, 0),
        ("TTL none", 0, 1),
        ("PEXPIRETIME key", 1, 0),
        ("PERSIST key", 0, 0),
        ("DEL key none", 0, 0),
        ("UNLINK key none", 0, 0),
        ("EXISTS key none key", 2, 1),
        ("TOUCH key none", 1, 1),
        ("TYPE key", 1, 0),
        ("TYPE none", 0, 1),
        ("RENAME key new", 0, 0),
        ("RENAMENX key n", 0, 0),
        ("COPY key new", 1, 0),
        ("COPY none new", 0, 1),
        ("COPY key n", 1, 0),
        ("MOVE key 1", 0, 0),
        ("KEYS *", 0, 0),
        ("SCAN 0", 0, 0),
        ("RANDOMKEY", 0, 0),
        ("DBSIZE", 0, 0),
        ("OBJECT ENCODING key", 1, 0),
        ("OBJECT ENCODING none", 0, 1),
        ("OBJECT FREQ none", 0, 1),
        ("OBJECT IDLETIME key", 1, 0),
    ];
    let mut shard = small_shard();
    for (line, hits, misses) in lines {
        run_line(&mut shard, "FLUSHALL");
        run_line(&mut shard, "MSET key value n 1");
        let before = shard.stats;
        run_line(&mut shard, line);
        let after = shard.stats;
        assert_eq!(
            (after.hits - before.hits, after.misses - before.misses),
            (hits, misses),
            "{line}"
        );
    }
}

#[test]
fn export_and_import_preserve_a_value() {
    // Export and import preserve value, expiry and encoding. An existing key is replaced only on
    // request.
    let (mut from, mut to) = (small_shard(), small_shard());
    for line in ["SET key 1 PX 5000", "APPEND key 2", "SET other x"] {
        run_line(&mut from, line);
    }
    let internal_args = |spec: &CommandSpec, parts: &[&[u8]]| -> OwnedArgs {
        std::iter::once(spec.name.as_bytes()).chain(parts.iter().copied()).collect()
    };
    let export = internal_args(&EXPORT, &[b"key", b"0"]);
    let reply = execute(&mut from, &EXPORT, export.as_args());
    let start = reply.iter().position(|&byte| byte == b'\n').unwrap() + 1;
    let value = &reply[start..reply.len() - 2];
    for (replace, expected) in [(b"0", b":1\r\n"), (b"0", b":0\r\n"), (b"1", b":1\r\n")] {
        let import = internal_args(&IMPORT, &[b"copy", replace, value, b"1"]);
        assert_eq!(execute(&mut to, &IMPORT, import.as_args()), expected);
    }
    assert_eq!(run_line(&mut to, "GET copy"), b"$2\r\n12\r\n");
    assert_eq!(run_line(&mut to, "PTTL copy"), b":5000\r\n");
    assert_eq!(run_line(&mut to, "OBJECT ENCODING copy"), b"$3\r\nraw\r\n");
    let absent = internal_args(&EXPORT, &[b"absent", b"0"]);
    assert_eq!(execute(&mut from, &EXPORT, absent.as_args()), b"$-1\r\n");
}

/// Executes a command whose key `b` is on another shard, as the node would.
fn combine(shard: &mut Shard, other: &mut Shard, line: &str) -> Vec<u8> {
    let fetch: OwnedArgs = [b"#fetch".as_slice(), b"b"].into_iter().collect();
    let reply = execute(other, &FETCH_VALUE, fetch.as_args());
    let value =
        reply.splitn(2, |byte| *byte == b'\n').nth(1).and_then(|rest| rest.strip_suffix(b"\r\n"));
    let parts: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let (count, index) =
        (parts.len().to_string(), parts.iter().position(|word| *word == b"b").unwrap().to_string());
    let begin = [b"#combine", b"1".as_slice(), b"a", count.as_bytes()];
    let end = [index.as_bytes(), value.unwrap_or_default()];
    let args: OwnedArgs = begin.into_iter().chain(parts).chain(end).collect();
    execute(shard, &WRITE_WITH_FETCHED, args.as_args())
}

#[test]
fn multi_key_commands_work_across_shards() {
    // Each command replies and stores the same on two shards as on one. Key b is a string, missing,
    // or a hash.
    for set_b in ["SET b mynewtext", "DEL b", "HSET b field value"] {
        let (mut whole, mut here, mut there) = (small_shard(), small_shard(), small_shard());
        for shard in [&mut whole, &mut here] {
            run_line(shard, "SET a ohmytext");
        }
        for shard in [&mut whole, &mut there] {
            run_line(shard, set_b);
        }
        for line in [
            "LCS a b",
            "LCS a b IDX WITHMATCHLEN",
            "LCS a b LEN IDX",
            "BITOP XOR a a b",
            "BITOP NOT a b",
        ] {
            assert_eq!(
                combine(&mut here, &mut there, line),
                run_line(&mut whole, line),
                "{set_b}, {line}"
            );
            assert_eq!(
                run_line(&mut here, "GET a"),
                run_line(&mut whole, "GET a"),
                "{set_b}, {line}"
            );
        }
    }
    let (mut whole, mut here, mut there) = (small_shard(), small_shard(), small_shard());
    for shard in [&mut whole, &mut here] {
        run_line(shard, "PFADD a 1 2 3");
    }
    for shard in [&mut whole, &mut there] {
        run_line(shard, "PFADD b 3 4 5");
    }
    for line in ["PFCOUNT a b", "PFMERGE a b"] {
        assert_eq!(combine(&mut here, &mut there, line), run_line(&mut whole, line), "{line}");
    }
    assert_eq!(run_line(&mut here, "GET a"), run_line(&mut whole, "GET a"));
    assert_eq!(run_line(&mut here, "PFCOUNT a"), b":5\r\n");
}

#[test]
fn streams_are_trimmed_by_the_nodes_of_redis() {
    // Recorded from Redis 7.0.15: how many of 260 entries remain after trimming, by entry size.
    // Nodes hold few large entries.
    let mut shard = small_shard();
    for (bytes, kept) in [
        (60, [("MAXLEN ~ 130", 144), ("MAXLEN ~ 10", 28), ("MINID ~ 260", 28), ("MAXLEN ~ 0", 0)]),
        (900, [("MAXLEN ~ 130", 132), ("MAXLEN ~ 10", 12), ("MINID ~ 259", 4), ("MINID ~ 261", 0)]),
        (2100, [("MAXLEN ~ 259", 259), ("MAXLEN ~ 10", 10), ("MINID ~ 259", 2), ("MAXLEN ~ 1", 1)]),
    ] {
        run_line(&mut shard, "DEL log");
        let value = "v".repeat(bytes);
        for id in 1..=260 {
            run_line(&mut shard, &format!("XADD log {id} f {value}"));
        }
        for (trim, len) in kept {
            run_line(&mut shard, &format!("XTRIM log {trim}"));
            let left = String::from_utf8(run_line(&mut shard, "XLEN log")).unwrap();
            assert_eq!(left, format!(":{len}\r\n"), "{trim} of entries with {bytes} bytes");
        }
    }
    // With entries of 100 KB, exactly the requested number remains, not a hundred more.
    let mut shard = small_shard();
    let value = "v".repeat(100_000);
    for id in 1..=40 {
        run_line(&mut shard, &format!("XADD log MAXLEN ~ 10 {id} f {value}"));
    }
    assert_eq!(run_line(&mut shard, "XLEN log"), b":10\r\n");
}

#[test]
fn polling_for_idle_entries_misses_none() {
    // Neither a scan of a part nor a later claim hides an idle entry, even if that is deleted.
    let shard = &mut small_shard();
    (1..=1000).for_each(|id| _ = run_line(shard, &format!("XADD s {id} field value")));
    run_line(shard, "XGROUP CREATE s g 0");
    run_line(shard, "XREADGROUP GROUP g c STREAMS s >");
    let poll = |shard: &mut Shard, idle_and_start: &str| {
        run_line(shard, &format!("XPENDING s g IDLE {idle_and_start} + 9"))[1] - b'0'
    };
    assert_eq!(poll(shard, "500 -"), 0);
    run_line(shard, "XCLAIM s g c 0 7 IDLE 500");
    let polls = ["500 -", "501 -", "500 8", "500 -"];
    assert_eq!(polls.map(|filter| poll(shard, filter)), [1, 0, 0, 1]);
    run_line(shard, "XDEL s 7");
    run_line(shard, "XREADGROUP GROUP g c CLAIM 400 STREAMS s >");
    assert_eq!(polls.map(|filter| poll(shard, filter)), [1, 0, 0, 1]);
}

#[test]
fn an_oom_error_is_the_only_reply() {
    // When memory is full, a command that already wrote the old value discards that reply, and
    // changes nothing.
    const FULL: &[u8] = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n";
    let mut shard = small_shard();
    let value = "v".repeat(10_000);
    run_line(&mut shard, "SET key old");
    let full = (0..1000).any(|n| run_line(&mut shard, &format!("SET fill:{n} {value}")) == FULL);
    assert!(full, "4 MiB hold no 10 MB");
    for command in ["SET key {} GET", "GETSET key {}", "SET key {}", "MSET key {}", "APPEND key {}"]
    {
        let line = command.replace("{}", &value);
        assert_eq!(run_line(&mut shard, &line), FULL, "{command}");
        assert_eq!(run_line(&mut shard, "GET key"), b"$3\r\nold\r\n", "{command}");
    }
    assert_eq!(run_line(&mut shard, "DEL key"), b":1\r\n");
}

#[test]
fn a_full_scan_returns_all_keys() {
    // A full scan returns each of 1000 keys, and an invalid cursor counts as the end.
    let mut shard = small_shard();
    for n in 0..1000 {
        run_line(&mut shard, &format!("SET key:{n} v"));
    }
    let mut seen = HashSet::new();
    let (mut cursor, mut rounds) = (String::from("0"), 0);
    loop {
        let reply =
            String::from_utf8(run_line(&mut shard, &format!("SCAN {cursor} COUNT 20 MATCH key:*")))
                .unwrap();
        let mut lines = reply.split("\r\n").skip(2);
        cursor = lines.next().unwrap().to_owned();
        seen.extend(lines.filter(|line| line.starts_with("key:")).map(str::to_owned));
        rounds += 1;
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(seen.len(), 1000);
    assert!(rounds > 10, "{rounds} rounds");
    assert_eq!(run_line(&mut shard, "SCAN 18446744073709551615"), b"*2\r\n$1\r\n0\r\n*0\r\n");
}
