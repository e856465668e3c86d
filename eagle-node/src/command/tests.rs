//! Tests of the whole command table: that it is complete, that its metadata matches Redis, and that
//! the manual lists it.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fmt::Write as _,
    io::{Read, Write as _},
    net::TcpStream,
    path::PathBuf,
};

use eagle_resp::{Protocol, Reply, RespValue};
use eagle_shard::{
    command::{
        describe,
        syntax::{self, ArgSyntax},
    },
    spec::{CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, MultiKeyPlan},
    types::TYPES,
};

use crate::table::{CommandRow, all_rows, find_named, row, row_count, rows};

/// For MIGRATE, one key specification covers both key positions.
const MIGRATE_KEYS: &str = "the key, or if it is empty those behind KEYS, are one specification";

/// Known differences from the reference server: the command, the prefix of the differing metadata
/// line (on either side), and the reason.
const DIFFERENCES: &[(&str, &str, &str)] = &[
    ("migrate", "key: (flags {RW, access, delete, incomplete}", MIGRATE_KEYS),
    ("migrate", "arguments: (name key", MIGRATE_KEYS),
    ("bgsave", "arguments: ", "CANCEL is of Valkey 8.1"),
    ("bgsave", "history: [8.", "CANCEL is of Valkey 8.1"),
    ("exec", "flag: skip_", "Valkey has given the slow log another name"),
    ("memory|malloc-stats", "flag: loading", "Valkey's; Redis 7.0 and 7.2 refuse it while loading"),
    ("memory|purge", "flag: loading", "Valkey's; Redis 7.0 and 7.2 refuse it while loading"),
    ("set", "history: [8.", "Redis 8.4 has three more comparisons than Valkey"),
    ("set", "arguments: (name condition", "Redis 8.4 has three more comparisons than Valkey"),
    ("hscan", "arguments: (name novalues", "the version that brought it is named"),
    ("zscan", "arguments: (name noscores", "NOSCORES came after Redis 7.2"),
    ("bitcount", "arguments: (name range", "only Valkey takes a start without an end"),
    ("bitcount", "history: [8.", "only Valkey takes a start without an end"),
    ("subscribe", "flag: denyoom", NEWER),
    ("psubscribe", "flag: denyoom", NEWER),
    ("ssubscribe", "flag: denyoom", NEWER),
    ("bitop", "arguments: (name operation", NEWER),
    ("bitop", "history: [8.", NEWER),
    ("xadd", "arguments: (name condition", NEWER),
    ("xadd", "arguments: (name idmp", NEWER),
    ("xadd", "history: [8.", NEWER),
    ("xtrim", "arguments: (name trim", NEWER),
    ("xtrim", "history: [8.", NEWER),
    ("xread", "arguments: (name maxcount", NEWER),
    ("xread", "arguments: (name maxsize", NEWER),
    ("xread", "history: [", NEWER),
    ("xreadgroup", "arguments: (name maxcount", NEWER),
    ("xreadgroup", "arguments: (name maxsize", NEWER),
    ("xreadgroup", "arguments: (name min-idle-time", NEWER),
    ("xreadgroup", "history: [8.", NEWER),
    ("xinfo|stream", "history: [8.", NEWER),
    ("zinter", "arguments: (name aggregate", NEWER),
    ("zinter", "history: [8.", NEWER),
    ("zunion", "arguments: (name aggregate", NEWER),
    ("zunion", "history: [8.", NEWER),
    ("zinterstore", "arguments: (name aggregate", NEWER),
    ("zinterstore", "history: [8.", NEWER),
    ("zunionstore", "arguments: (name aggregate", NEWER),
    ("zunionstore", "history: [8.", NEWER),
    ("geosearch", "arguments: (name from", NEWER),
    ("geosearch", "arguments: (name by", NEWER),
    ("geosearch", "arguments: (name search-type", NEWER),
    ("geosearchstore", "arguments: (name from", NEWER),
    ("geosearchstore", "arguments: (name by", NEWER),
    ("geosearchstore", "arguments: (name search-type", NEWER),
    ("hello", "history: [8.1.0", "availability zones came after Redis 7.2"),
    ("client|kill", "arguments: (name filter", "our notation has no deprecated arguments"),
    ("slowlog", "d", REPLACED),
    ("slowlog", "replaced_by: ", REPLACED),
    ("slowlog|get", "d", REPLACED),
    ("slowlog|get", "replaced_by: ", REPLACED),
    ("slowlog|help", "d", REPLACED),
    ("slowlog|help", "replaced_by: ", REPLACED),
    ("slowlog|len", "d", REPLACED),
    ("slowlog|len", "replaced_by: ", REPLACED),
    ("slowlog|reset", "d", REPLACED),
    ("slowlog|reset", "replaced_by: ", REPLACED),
    ("cluster|setslot", "history: [8.", "a time-out came after Redis 7.2"),
    ("cluster|setslot", "arguments: (name timeout", "a time-out came after Redis 7.2"),
];

/// Commands that Redis does not have.
const EAGLEDB_ONLY: &[&str] =
    &["cl.throttle", "client|durability", "upgrade", "upgrade|finalize", "upgrade|help"];

/// Commands that Valkey 8.1.8 does not have yet.
const NOT_IN_VALKEY: &[&str] = &[
    "client|import-source",
    "cluster|cancelslotmigrations",
    "cluster|getslotmigrations",
    "cluster|migrateslots",
    "cluster|migration",
    "cluster|syncslots",
    "clusterscan",
    "commandlog",
    "commandlog|get",
    "commandlog|help",
    "commandlog|len",
    "commandlog|reset",
    "himport",
    "himport|discard",
    "himport|discardall",
    "himport|prepare",
    "himport|set",
    "hotkeys",
    "hotkeys|get",
    "hotkeys|help",
    "hotkeys|reset",
    "hotkeys|start",
    "hotkeys|stop",
    "blmovem",
    "lmovem",
    "sdiffcard",
    "sunioncard",
    "xackdel",
    "xcfgset",
    "xdelex",
    "xidmprecord",
    "xnack",
    "increx",
    "digest",
    "delex",
    "delifeq",
    "msetex",
    "hexpire",
    "hexpireat",
    "hexpiretime",
    "hgetdel",
    "hgetex",
    "hpersist",
    "hpexpire",
    "hpexpireat",
    "hpexpiretime",
    "hpttl",
    "hsetex",
    "httl",
];

const REPLACED: &str = "Valkey 8.1 has COMMANDLOG besides, and so deprecates it";
const NEWER: &str = "an option came after Valkey 8.1";

fn repository_path(path: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

#[test]
fn every_command_has_a_unique_name_index_and_handler() {
    // Names and indexes are unique, and exactly the node-level commands have a handler.
    let (mut names, mut numbers) = (HashSet::new(), HashSet::new());
    for row in all_rows() {
        assert!(names.insert(row.spec.name), "{} twice", row.spec.name);
        assert!(numbers.insert(row.index) && usize::from(row.index) < row_count());
        assert_eq!(
            super::handlers()[usize::from(row.index)].is_some(),
            matches!(row.spec.run, CommandRunner::Node) || row.spec.name == "himport|set",
            "{}",
            row.spec.name
        );
        assert_eq!(row.subcommands.len(), row.spec.subcommands.len());
        assert!(std::ptr::eq(crate::table::row(row.spec), row));
    }
    assert_eq!(numbers.len(), row_count());
}

#[test]
fn node_commands_have_complete_metadata() {
    // The node's commands meet the same requirements as the shards': metadata, syntax and keys.
    for row in all_rows().filter(|row| !matches!(row.spec.run, CommandRunner::Shard(_))) {
        let spec = row.spec;
        // Redis documents no complexity for LOLWUT (which it flags as read-only), MONITOR or PSYNC,
        // and no arguments for DEBUG.
        let is_lolwut = spec.name == "lolwut";
        let is_simple = is_lolwut || ["monitor", "psync", "sync"].contains(&spec.name);
        let properties = [spec.since, spec.summary, if is_simple { "-" } else { spec.complexity }];
        assert!(
            properties.iter().all(|property| !property.is_empty()),
            "{}: metadata is missing",
            spec.name
        );
        assert!(
            matches!(spec.run, CommandRunner::Node) || !spec.subcommands.is_empty(),
            "{}",
            spec.name
        );
        if matches!(spec.run, CommandRunner::Node) {
            // WATCH needs read permission for its keys.
            let has_keys = ["watch", "eval", "fcall", "migrate"]
                .iter()
                .any(|name| spec.name.starts_with(name));
            let changes_functions =
                spec.name.starts_with("function|") || spec.group == CommandGroup::Search;
            assert!(
                spec.keys.is_empty() != has_keys && spec.route == CommandRoute::Local,
                "{}",
                spec.name
            );
            assert!(
                (!spec.writes() || changes_functions || spec.name == "migrate")
                    && (!spec.flags.contains(CommandFlags::READONLY)
                        || is_lolwut
                        || has_keys
                        || !spec.shard_channels.is_empty()),
                "{}",
                spec.name
            );
        }
        // Redis' documentation also marks every filter of CLIENT KILL as optional, although one is
        // required.
        if spec.subcommands.is_empty() && spec.name != "client|kill" && !spec.is_internal {
            let arguments = syntax::parse(spec.syntax);
            let args_min =
                i8::try_from(syntax::min_args(&arguments) + spec.name.split('|').count()).unwrap();
            let varies = arguments.iter().any(ArgSyntax::is_variadic);
            // As in Redis, PING and QUIT have arity -1 although their syntax is exact.
            let arity = if varies || spec.arity == -args_min { -args_min } else { args_min };
            assert_eq!(spec.arity, arity, "{}", spec.name);
        }
    }
}

/// Flattens `COMMAND INFO` and `COMMAND DOCS` into one line per property. Descriptions are each
/// server's own, so only their presence counts, and of a history note its version.
fn metadata_lines(info: &RespValue, docs: &RespValue) -> BTreeSet<String> {
    let RespValue::Array(info) = info else { panic!("COMMAND INFO is an array, not {info:?}") };
    let mut lines = BTreeSet::new();
    lines.insert(format!("arity: {}", text(&info[1])));
    lines.insert(format!("keys: {} {} {}", text(&info[3]), text(&info[4]), text(&info[5])));
    for (name, list) in
        [("flag", &info[2]), ("category", &info[6]), ("tip", &info[7]), ("key", &info[8])]
    {
        lines.extend(items(list).iter().map(|item| format!("{name}: {}", text(item))));
    }
    let RespValue::Map(docs) = docs else { panic!("COMMAND DOCS is a map, not {docs:?}") };
    for (name, property) in docs {
        match text(name).as_str() {
            "subcommands" => {}
            "history" => {
                let versions = items(property).iter().map(|note| text(&items(note)[0]));
                lines.extend(versions.map(|version| format!("history: [{version}]")));
            }
            name @ ("summary" | "complexity" | "replaced_by") => {
                lines.insert(format!("{name}: present"));
            }
            name @ ("arguments" | "doc_flags") => {
                lines.extend(items(property).iter().map(|item| format!("{name}: {}", text(item))));
            }
            name => {
                lines.insert(format!("{name}: {}", text(property)));
            }
        }
    }
    lines
}

fn items(value: &RespValue) -> &[RespValue] {
    match value {
        RespValue::Array(items) | RespValue::Set(items) => items,
        other => panic!("a list, not {other:?}"),
    }
}

fn text(value: &RespValue) -> String {
    match value {
        RespValue::Simple(bytes) | RespValue::Bulk(bytes) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        RespValue::Integer(number) => number.to_string(),
        RespValue::Array(items) => {
            format!("[{}]", items.iter().map(text).collect::<Vec<_>>().join(", "))
        }
        RespValue::Set(items) => {
            let mut items: Vec<_> = items.iter().map(text).collect();
            items.sort();
            format!("{{{}}}", items.join(", "))
        }
        RespValue::Map(pairs) => {
            let prose = ["display_text", "notes", "summary"];
            let visible = pairs.iter().filter(|(name, _)| !prose.contains(&text(name).as_str()));
            let pairs: Vec<_> =
                visible.map(|(name, value)| format!("{} {}", text(name), text(value))).collect();
            format!("({})", pairs.join(", "))
        }
        other => panic!("unexpected metadata value {other:?}"),
    }
}

fn parse_reply(bytes: &[u8]) -> RespValue {
    let (value, len) = RespValue::parse(bytes).expect("well-formed").expect("whole");
    assert_eq!(len, bytes.len());
    value
}

fn actual_metadata(spec: &CommandSpec) -> BTreeSet<String> {
    let mut info = Vec::new();
    describe::write_info(spec, &mut Reply::new(&mut info, Protocol::Resp3));
    let mut docs = Vec::new();
    let mut reply = Reply::new(&mut docs, Protocol::Resp3);
    reply.array(2);
    describe::write_docs(spec, &mut reply);
    let RespValue::Array(mut pair) = parse_reply(&docs) else { panic!("two replies") };
    metadata_lines(&parse_reply(&info), &pair.remove(1))
}

/// The recorded metadata, by command.
fn recorded_metadata() -> BTreeMap<String, BTreeSet<String>> {
    let fixture =
        std::fs::read_to_string(repository_path("tests/fixtures/commands-valkey-8.1.8.txt"))
            .unwrap();
    let mut commands: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut command = String::new();
    for line in fixture.lines().filter(|line| !line.is_empty() && !line.starts_with("##")) {
        match line.strip_prefix("# ") {
            Some(name) => command = name.to_owned(),
            None => {
                commands.entry(command.clone()).or_default().insert(line.to_owned());
            }
        }
    }
    commands
}

#[test]
fn command_metadata_matches_redis() {
    // Compares all metadata with that of Valkey 8.1.8. Every difference must be listed, and no
    // listed one may be stale.
    let reference = recorded_metadata();
    let mut matched = HashSet::new();
    let mut mismatches = String::new();
    let is_in_valkey = |row: &&CommandRow| {
        !row.spec.group.is_module()
            && TYPES.iter().all(|data_type| data_type.group != row.spec.group)
            && ![EAGLEDB_ONLY, NOT_IN_VALKEY].concat().contains(&row.spec.name)
    };
    for row in all_rows().filter(is_in_valkey) {
        let name = row.spec.name;
        let actual = actual_metadata(row.spec);
        let Some(expected) = reference.get(name) else {
            let _ = writeln!(mismatches, "{name}: not recorded; see record_facts");
            continue;
        };
        for property in actual.symmetric_difference(expected) {
            let known_difference = DIFFERENCES
                .iter()
                .position(|(command, prefix, _)| *command == name && property.starts_with(prefix));
            match known_difference {
                Some(index) => {
                    matched.insert(index);
                }
                None => {
                    let side = if actual.contains(property) { "only ours" } else { "only theirs" };
                    let _ = writeln!(mismatches, "{name}: {side}: {property}");
                }
            }
        }
    }
    assert!(mismatches.is_empty(), "\n{mismatches}");
    for (index, (command, prefix, _)) in DIFFERENCES.iter().enumerate() {
        assert!(matched.contains(&index), "{command}, {prefix}: no difference any more");
    }
}

/// Records the metadata of our commands from a Valkey 8.1.8 at the address in EAGLE_ORACLE.
#[test]
#[ignore = "records the fixture again: EAGLE_ORACLE=127.0.0.1:6379 cargo test -p eagle-node \
            record_facts -- --ignored"]
fn record_facts() {
    let mut oracle =
        TcpStream::connect(std::env::var("EAGLE_ORACLE").expect("EAGLE_ORACLE=host:port")).unwrap();
    let mut send = |request: &[&str]| {
        let mut bytes = format!("*{}\r\n", request.len());
        for arg in request {
            let _ = write!(bytes, "${}\r\n{arg}\r\n", arg.len());
        }
        oracle.write_all(bytes.as_bytes()).unwrap();
        let (mut reply, mut chunk) = (Vec::new(), [0; 65536]);
        loop {
            if let Some((value, _)) = RespValue::parse(&reply).unwrap() {
                return value;
            }
            let len = oracle.read(&mut chunk).unwrap();
            assert!(len > 0, "the oracle closed the connection");
            reply.extend_from_slice(&chunk[..len]);
        }
    };
    send(&["HELLO", "3"]);
    let mut fixture = String::from(
        "## What Valkey 8.1.8 says of our commands; written by the test record_facts.\n",
    );
    for row in all_rows() {
        let name = row.spec.name;
        let info = items(&send(&["COMMAND", "INFO", name]))[0].clone();
        if info == RespValue::Null {
            continue;
        }
        let RespValue::Map(docs) = send(&["COMMAND", "DOCS", name]) else {
            panic!("COMMAND DOCS is a map")
        };
        let _ = writeln!(fixture, "\n# {name}");
        for property in metadata_lines(&info, &docs[0].1) {
            let _ = writeln!(fixture, "{property}");
        }
    }
    std::fs::write(repository_path("tests/fixtures/commands-valkey-8.1.8.txt"), fixture).unwrap();
}

const CLASSIC_GROUPS: [(CommandGroup, &str); 9] = [
    (CommandGroup::String, "strings"),
    (CommandGroup::Bitmap, "bitmaps"),
    (CommandGroup::HyperLogLog, "HyperLogLog"),
    (CommandGroup::Hash, "hashes"),
    (CommandGroup::List, "lists"),
    (CommandGroup::Set, "sets"),
    (CommandGroup::SortedSet, "sorted sets"),
    (CommandGroup::Geo, "places"),
    (CommandGroup::Stream, "streams"),
];

const OTHER_GROUPS: [(CommandGroup, &str); 8] = [
    (CommandGroup::Search, "searches"),
    (CommandGroup::Generic, "keys"),
    (CommandGroup::Transactions, "transactions"),
    (CommandGroup::PubSub, "channels"),
    (CommandGroup::Scripting, "scripts"),
    (CommandGroup::Connection, "connection"),
    (CommandGroup::Cluster, "cluster (refused without `cluster-enabled`)"),
    (CommandGroup::Server, "server"),
];

/// The table of commands in deploy/manual/commands.md, between its marks.
fn compatibility_table() -> String {
    let mut table = String::from(
        "\nEagleDB knows these commands. It replies as Redis 7.2 does, or as the later version that \
         added a command.\n\n| group | commands |\n| --- | --- |\n",
    );
    let of_types = TYPES.iter().map(|data_type| (data_type.group, data_type.title));
    for (group, title) in CLASSIC_GROUPS.into_iter().chain(of_types).chain(OTHER_GROUPS) {
        let mut rows: Vec<&CommandRow> = rows().filter(|row| row.spec.group == group).collect();
        rows.sort_by_key(|row| row.spec.name);
        let names: Vec<String> = rows.into_iter().map(format_command).collect();
        let _ = writeln!(table, "| {title} | {} |", names.join(", "));
    }
    table.push_str("\nA star marks commands that may name keys of several shards.\n");
    table
}

fn format_command(row: &CommandRow) -> String {
    let name = row.spec.name.to_uppercase();
    if !row.subcommands.is_empty() {
        let start = name.len() + 1;
        let names: Vec<String> =
            row.subcommands.iter().map(|sub| sub.spec.name[start..].to_uppercase()).collect();
        return format!("{name} ({})", names.join(", "));
    }
    match row.spec.route {
        CommandRoute::Split(_) => name + "\\*",
        CommandRoute::Keys(steps)
            if !matches!(steps, MultiKeyPlan::Single | MultiKeyPlan::RandomFields) =>
        {
            name + "\\*"
        }
        _ => name,
    }
}

#[test]
fn the_readme_shows_the_table() {
    // With `EAGLE_BLESS`, it writes the table into the page.
    const BEGIN: &str = "<!-- compatibility:begin -->\n";
    const END: &str = "<!-- compatibility:end -->";
    let path = repository_path("deploy/manual/commands.md");
    let readme = std::fs::read_to_string(&path).unwrap();
    let begin = readme.find(BEGIN).expect("the page has the mark") + BEGIN.len();
    let end = begin + readme[begin..].find(END).expect("the page has both marks");
    let table = compatibility_table() + "\n";
    if std::env::var_os("EAGLE_BLESS").is_some() {
        std::fs::write(&path, [&readme[..begin], &table, &readme[end..]].concat()).unwrap();
    } else {
        assert_eq!(&readme[begin..end], table, "run deploy/generate.sh");
    }
}

#[test]
fn names_lead_to_rows() {
    // Names are case-insensitive and in the form that COMMAND INFO takes.
    assert_eq!(find_named(b"CONFIG|Get").unwrap().spec.name, "config|get");
    assert!(find_named(b"config|nothing").is_none());
    assert!(rows().all(|each| std::ptr::eq(row(each.spec), each)));
}
