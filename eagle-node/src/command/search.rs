//! FT.CREATE and the other commands that change index definitions, which are identical on all
//! cores.
//!
//! ```text
//!  FT.CREATE ─▶ lock all keys ─▶ a job persists the definitions ─▶ all cores reload ─▶ reply
//! ```
//!
//! All keys are locked meanwhile, so definitions never change within a transaction. Each shard then
//! indexes its own keys. Everything else is in `eagle_shard::search`.
//!
//! In a cluster, the nodes agree on the definitions as they do on slots, so every node has them,
//! including one that joins later. That path locks no keys.

use eagle_resp::{Args, Protocol, Reply};
use eagle_shard::{command::args::is, error::Error, spec::Indexes};

use crate::{
    config::Config,
    core::{
        Core,
        call::{Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report},
        jobs::Task,
        transaction::snapshot::NOBODY,
    },
};

const CHANGE: NodeRun = NodeRun::Every { begin: change, each: follow, merge: reply_ok };
const COUNT: NodeRun = NodeRun::Every { begin: change, each: follow, merge: count };

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("ft.create", CHANGE),
    ("ft._createifnx", CHANGE),
    ("ft.alter", CHANGE),
    ("ft.dropindex", NodeRun::Every { begin: begin_drop, each: drop_index, merge: reply_ok }),
    ("ft.aliasadd", CHANGE),
    ("ft.aliasupdate", CHANGE),
    ("ft.aliasdel", CHANGE),
    ("ft.dictadd", COUNT),
    ("ft.dictdel", COUNT),
    ("ft.synupdate", CHANGE),
    ("ft.config|get", NodeRun::Here(settings)),
    ("ft.config|set", CHANGE),
];

/// Changes and persists the definitions in a background job; all cores then reload them.
fn change(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if call.session.db.0 != 0 {
        return Err(Error::Line("ERR Cannot create index on db != 0"));
    }
    let is_within = call.session.keys_are_locked();
    if !is_within && !call.session.is_of_node() {
        core.admit_whole(call.spec)?;
    }
    match core.cluster().is_some() {
        // The nodes that this one replicates from have agreed on the same definitions.
        true if call.session.is_of_node() => {
            call.reply.ok();
            return Ok(Begin::Replied);
        }
        true if is_within => {
            return Err(Error::Line("ERR In a cluster, no transaction changes indexes"));
        }
        false if !is_within => return Ok(Begin::LockAll),
        _ => {}
    }
    // Uses the command's name from the table, even if it was renamed for clients.
    let name = std::iter::once(call.spec.name.as_bytes());
    let words = name.chain(call.args.iter().skip(1)).collect();
    Ok(Begin::BackgroundJob(Task::ChangeDefinitions(words), log_changed))
}

/// Documents that are dropped with an index are first deleted in batches. In a cluster, the node
/// that drops the index asks each primary to delete them.
fn begin_drop(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let (is_of_node, is_locked) = (call.session.is_of_node(), call.session.keys_are_locked());
    // Outside database 0 the command is rejected before anything is deleted.
    let has_keys = core.cluster().is_some() == is_of_node && call.session.db.0 == 0;
    if has_keys
        && !is_locked
        && deletes_documents(call.args)
        && !core.has_dropped_documents(call.session, &call.args[1])
    {
        return Ok(Begin::Wait);
    }
    if core.cluster().is_none() || !is_of_node {
        return change(core, call);
    }
    Ok(if is_locked { Begin::FanOut } else { Begin::LockAll })
}

/// Whether the option `DD` is given.
fn deletes_documents(args: Args<'_>) -> bool {
    args.get(2).is_some_and(|word| is(word, "DD"))
}

fn log_changed(_: &Config, args: Args<'_>) {
    let name = String::from_utf8_lossy(args.get(0).unwrap_or_default());
    tracing::debug!("the definitions of indexes were changed by {name}");
}

fn follow(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.follow_definitions(false);
    CoreReport { core: core.id(), part: Report::Done }
}

/// With the option `DD`, also deletes the documents of the index.
fn drop_index(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    if let Some(part) = core.part_of_drop(call) {
        return CoreReport { core: core.id(), part };
    }
    if deletes_documents(call.args) {
        // Without a client, no keys are locked.
        let transaction = (call.conn != NOBODY).then_some((call.from, call.conn));
        core.propagate_within(transaction, |core| {
            while core.drop_documents(&call.args[1], usize::MAX, transaction.is_none(), call.now) {}
        });
    }
    follow(core, call)
}

/// Propagates a change at its position in the client's transaction. Replicas get a `DEL` for each
/// document that is dropped with an index, so they do not select the documents themselves.
fn propagate(core: &mut Core, call: &MergeCall<'_>) {
    if call.args.is_empty() || core.cluster().is_some() {
        return;
    }
    let name = call.spec.name.split('|').next().unwrap_or_default();
    let len = if matches!(call.spec.indexes, Indexes::Dropped) { 2 } else { call.args.len() };
    let words = std::iter::once(name.as_bytes()).chain(call.args.iter().take(len).skip(1));
    let transaction = Some(call.conn).filter(|conn| *conn != NOBODY);
    core.propagate_definition(transaction, &words.collect::<Vec<_>>());
}

fn reply_ok(core: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    propagate(core, call);
    reply.ok();
}

fn count(core: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    propagate(core, call);
    reply.integer(call.note);
}

fn settings(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let settings = core.shard().catalog().settings(&call.args[2]);
    if call.reply.protocol == Protocol::Resp3 {
        call.reply.map(settings.len());
    } else {
        call.reply.array(settings.len());
    }
    for (name, value) in settings {
        if call.reply.protocol == Protocol::Resp2 {
            call.reply.array(2);
        }
        call.reply.bulk(name.as_bytes());
        call.reply.bulk(value.as_bytes());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::trial::{Client, Trial};
    use crate::config::Config;

    /// Sends a command line and returns the reply. `^` stands for a space within an argument.
    fn request(trial: &mut Trial, client: Client, line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(|word| word.replace('^', " ")).collect();
        let args: OwnedArgs = words.iter().map(|word| word.as_bytes()).collect();
        trial.request(client, args.as_args()).replace("\r\n", " ").trim_end().to_owned()
    }

    #[test]
    fn a_search_is_about_all_shards() {
        // Results and scores do not depend on the number of shards or on the client's core, also in
        // MULTI.
        let mut replies = Vec::new();
        for cores in 1..4 {
            let mut trial = Trial::new(cores, Config::default());
            let (one, other) = (trial.connect(0), trial.connect(usize::from(cores) - 1));
            let created =
                request(&mut trial, one, "FT.CREATE i PREFIX 1 b: SCHEMA t TEXT n NUMERIC");
            assert_eq!(created, "+OK");
            for number in 0..20 {
                let words = ["sea", "sea^eagle", "eagle^eagle^of^the^sea"][number % 3];
                request(&mut trial, one, &format!("HSET b:{number} t {words} n {number}"));
            }
            let mut found = String::new();
            for line in [
                "FT.SEARCH i eagle WITHSCORES NOCONTENT LIMIT 0 3",
                "FT.SEARCH i eagle SORTBY n DESC RETURN 1 n LIMIT 2 2",
                "FT.AGGREGATE i sea GROUPBY 0 REDUCE SUM 1 @n AS sum",
                "FT.TAGVALS i t",
                "FT.SEARCH nosuch x",
                "MULTI",
                "HSET b:99 t hawk",
                "FT.SEARCH i hawk NOCONTENT",
                "EXEC",
            ] {
                found += &request(&mut trial, other, line);
                found.push('\n');
            }
            assert!(
                found.contains("+QUEUED *2 :2 *2 :1 $4 b:99")
                    || found.ends_with("*2 :1 *2 :1 $4 b:99\n"),
                "{found}"
            );
            assert_eq!(request(&mut trial, other, "FT.DROPINDEX i DD"), "+OK");
            assert_eq!(request(&mut trial, one, "DBSIZE"), ":0");
            assert_eq!(trial.questions(), 0);
            replies.push(found);
        }
        assert_eq!(replies[0], replies[1]);
        assert_eq!(replies[0], replies[2]);
    }

    #[test]
    fn documents_go_with_their_index() {
        // Documents are deleted in batches. Other clients are served in between, and documents that
        // they add are deleted too. If the client disconnects early, the index remains.
        for cores in 1..3 {
            let mut trial = Trial::new(cores, Config::default());
            let (one, other) = (trial.connect(0), trial.connect(usize::from(cores) - 1));
            let fill = |trial: &mut Trial| {
                request(trial, one, "FT.CREATE i PREFIX 1 b: SCHEMA t TEXT");
                for number in 0..500 {
                    request(trial, one, &format!("HSET b:{number} t sea"));
                }
            };
            fill(&mut trial);
            request(&mut trial, one, "SET kept value");
            assert_eq!(request(&mut trial, other, "FT.DROPINDEX i DD"), "+OK", "{cores} cores");
            assert_eq!(request(&mut trial, one, "DBSIZE"), ":1");
            assert_eq!(request(&mut trial, one, "FT._LIST"), "*0");
            fill(&mut trial);
            for line in ["MULTI", "FT.DROPINDEX i DD", "DBSIZE"] {
                request(&mut trial, other, line);
            }
            assert_eq!(request(&mut trial, other, "EXEC"), "*2 +OK :1");
            assert_eq!(request(&mut trial, other, "FT.DROPINDEX i DD"), "-Unknown index name");
            assert_eq!(trial.questions(), 0);
        }
    }

    #[test]
    fn a_refused_drop_deletes_nothing() {
        // The drop is sent outside database 0, from any core.
        for cores in 1..3 {
            let mut trial = Trial::new(cores, Config::default());
            let client = trial.connect(usize::from(cores) - 1);
            for (line, reply) in [
                ("FT.CREATE i PREFIX 1 b: SCHEMA t TEXT", "+OK"),
                ("HSET b:1 t sea", ":1"),
                ("HSET b:2 t sea", ":1"),
                ("SELECT 1", "+OK"),
                ("FT.DROPINDEX i DD", "-ERR Cannot create index on db != 0"),
                ("SELECT 0", "+OK"),
                ("DBSIZE", ":2"),
                ("FT._LIST", "*1 $1 i"),
            ] {
                assert_eq!(request(&mut trial, client, line), reply, "{line}, {cores} cores");
            }
        }
    }

    #[test]
    fn temporary_indexes_go_when_nobody_uses_them() {
        // Their documents are deleted too. A search on any core counts as a use, and so does a new
        // document.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        let created =
            request(&mut trial, one, "FT.CREATE i TEMPORARY 10 PREFIX 1 b: SCHEMA t TEXT");
        assert_eq!(created, "+OK");
        request(&mut trial, one, "HSET other t sea");
        trial.tick();
        for number in 0..6 {
            trial.advance(6_000);
            let line = format!("HSET b:{number} t sea");
            request(&mut trial, other, if number % 2 == 0 { &line } else { "FT.SEARCH i sea" });
            trial.tick();
        }
        assert_eq!(request(&mut trial, one, "FT._LIST"), "*1 $1 i");
        trial.advance(11_000);
        trial.tick();
        assert_eq!(request(&mut trial, one, "FT._LIST"), "*0");
        assert_eq!(request(&mut trial, other, "KEYS *"), "*1 $5 other");
        assert_eq!(trial.questions(), 0);
    }

    #[test]
    fn definitions_are_the_same_on_all_cores() {
        // Definitions are created on one core, changed on the other, and removed by FLUSHALL.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        for (client, line, reply) in [
            (one, "FT.CREATE i SCHEMA t TEXT", "+OK"),
            (other, "FT.CREATE i SCHEMA t TEXT", "-Index already exists"),
            (other, "FT.ALIASADD a i", "+OK"),
            (one, "FT.ALTER a SCHEMA ADD n NUMERIC", "+OK"),
            (one, "FT.DICTADD d x y", ":2"),
            (other, "FT.DICTDUMP d", "*2 $1 x $1 y"),
            (other, "FT.CONFIG GET TIMEOUT", "*1 *2 $7 TIMEOUT $3 500"),
            (other, "FT._LIST", "*1 $1 i"),
            (other, "FT.DROPINDEX j", "-Unknown index name"),
            (other, "FLUSHALL", "+OK"),
            (one, "FT._LIST", "*0"),
            (one, "FT.CREATE i SCHEMA t TEXT", "+OK"),
            (other, "FT._LIST", "*1 $1 i"),
        ] {
            assert_eq!(request(&mut trial, client, line), reply, "{line}");
        }
        assert_eq!(trial.questions(), 0);
    }

    #[test]
    fn a_user_needs_all_keys_of_an_index() {
        // Read permission for only some of the keys is not enough.
        let mut trial = Trial::new(1, Config::default());
        let (admin, user) = (trial.connect(0), trial.connect(0));
        request(&mut trial, admin, "FT.CREATE i PREFIX 1 b: SCHEMA t TEXT");
        request(&mut trial, admin, "ACL SETUSER u on nopass +@search %R~b:1*");
        request(&mut trial, user, "AUTH u x");
        assert!(request(&mut trial, user, "FT.SEARCH i *").starts_with("-NOPERM"));
        request(&mut trial, admin, "ACL SETUSER u %R~b*");
        assert_eq!(request(&mut trial, user, "FT.SEARCH i *"), "*1 :0");
        assert!(request(&mut trial, user, "GET b:1").starts_with("-NOPERM"));
    }

    /// Two cores with the indexes `own` and `other`, each over keys with its name as prefix and
    /// each with an alias. Returns an unrestricted client, and one whose user has these rules.
    fn with_user(rules: &str) -> (Trial, Client, Client) {
        const SCHEMA: &str =
            "SCHEMA t TEXT g TAG v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2";
        let mut trial = Trial::new(2, Config::default());
        let (admin, user) = (trial.connect(0), trial.connect(1));
        for name in ["own", "other"] {
            request(&mut trial, admin, &format!("FT.CREATE {name} PREFIX 1 {name}: {SCHEMA}"));
            request(&mut trial, admin, &format!("FT.ALIASADD {name}-alias {name}"));
            request(&mut trial, admin, &format!("FT.SUGADD {name}:hints secret 1"));
            for number in 0..3 {
                request(&mut trial, admin, &format!("HSET {name}:{number} t secret g x v aa"));
            }
        }
        assert_eq!(request(&mut trial, admin, &format!("ACL SETUSER u on nopass {rules}")), "+OK");
        assert_eq!(request(&mut trial, user, "AUTH u x"), "+OK");
        (trial, admin, user)
    }

    #[test]
    fn no_command_uses_the_index_of_other_keys() {
        // The index is denied both by name and by alias. The same commands work on the user's own
        // index.
        let (mut trial, admin, user) = with_user("+@all ~own:*");
        for line in [
            "FT.SEARCH NAME *",
            "FT.SEARCH NAME-alias *",
            "FT.AGGREGATE NAME * LOAD *",
            "FT.HYBRID NAME SEARCH secret VSIM @v aa",
            "FT.PROFILE NAME SEARCH QUERY *",
            "FT.TAGVALS NAME-alias g",
            "FT.SPELLCHECK NAME sekret",
            "FT.SUGGET NAME:hints s",
            "FT.SUGLEN NAME:hints",
            "FT.INFO NAME",
            "FT.EXPLAIN NAME secret",
            "FT.EXPLAINCLI NAME secret",
            "FT.SYNDUMP NAME",
            "FT.ALIASLIST NAME",
            "FT.SYNUPDATE NAME group secret hidden",
            "FT.ALTER NAME SCHEMA ADD n NUMERIC",
            "FT.ALIASADD more NAME",
            "FT.ALIASUPDATE more NAME",
            "FT.ALIASUPDATE NAME-alias own",
            "FT.ALIASDEL NAME-alias",
            "FT.CREATE second PREFIX 2 own: NAME: SCHEMA t TEXT",
            "FT._CREATEIFNX third TEMPORARY 1 PREFIX 1 NAME: SCHEMA t TEXT",
            "FT.DROPINDEX NAME DD",
        ] {
            let (other, own) = (line.replace("NAME", "other"), line.replace("NAME", "own"));
            let reply = request(&mut trial, user, &other);
            assert!(reply.starts_with("-NOPERM"), "{other}: {reply}");
            let reply = request(&mut trial, admin, &format!("ACL DRYRUN u {other}"));
            assert!(reply.contains("has no permissions"), "{other}: {reply}");
            let reply = request(&mut trial, user, &own);
            assert!(!reply.starts_with('-'), "{own}: {reply}");
        }
        assert!(request(&mut trial, user, "FT.CREATE all SCHEMA t TEXT").starts_with("-NOPERM"));
        let reply = request(&mut trial, user, "EVAL return^redis.call('FT.SEARCH','other','*') 0");
        assert!(reply.starts_with('-') && reply.contains("permissions"), "{reply}");
        assert_eq!(request(&mut trial, admin, "FT.SEARCH other * LIMIT 0 0"), "*1 :3");
        assert!(request(&mut trial, admin, "ACL LOG").contains("object $5 other"));
    }

    #[test]
    fn one_selector_allows_both_the_command_and_the_keys() {
        // The keys are in database 0. Deleting documents needs write permission.
        const SEARCH: &str = "FT.SEARCH own * LIMIT 0 0";
        for (rules, line, is_allowed) in [
            ("+@search (+strlen^~own:*)", SEARCH, false),
            ("(+@search^~own:*)", SEARCH, true),
            ("+@read %R~own:*", SEARCH, true),
            ("+@read %W~own:*", SEARCH, false),
            ("+@read -@search ~*", SEARCH, false),
            ("+@read ~*", "FT.DROPINDEX own", false),
            ("+@all %R~own:*", "FT.DROPINDEX own", true),
            ("+@all %R~own:*", "FT.DROPINDEX own DD", false),
            ("+@all %R~own:*", "FT.CREATE i PREFIX 1 own: SCHEMA t TEXT", true),
            ("+@all %R~own:*", "FT.CREATE i TEMPORARY 1 PREFIX 1 own: SCHEMA t TEXT", false),
        ] {
            let (mut trial, _, user) = with_user(rules);
            let reply = request(&mut trial, user, line);
            assert!(
                reply.starts_with(if is_allowed { &['*', '+'][..] } else { &['-'] }),
                "{rules}: {reply}"
            );
            assert_eq!(reply.starts_with("-NOPERM"), !is_allowed, "{rules}: {line}: {reply}");
        }
        let (mut trial, _, user) = with_user("+@all ~* db=1");
        assert_eq!(request(&mut trial, user, "SELECT 1"), "+OK");
        assert_eq!(
            request(&mut trial, user, SEARCH),
            "-NOPERM No permissions to access a database"
        );
    }

    #[test]
    fn a_cursor_is_read_only_by_way_of_its_index() {
        // A cursor ID is easy to guess, so it grants no access to the rows.
        let (mut trial, admin, user) = with_user("+@all ~own:*");
        let reply = request(&mut trial, admin, "FT.AGGREGATE other * LOAD 1 @t WITHCURSOR COUNT 1");
        let cursor = reply.rsplit(':').next().expect("a number");
        for verb in ["READ", "DEL"] {
            for (index, error) in
                [("other", "-NOPERM"), ("own", "-ERR Cursor"), ("no", "-ERR Cursor")]
            {
                let reply =
                    request(&mut trial, user, &format!("FT.CURSOR {verb} {index} {cursor}"));
                assert!(reply.starts_with(error), "{verb} {index}: {reply}");
            }
        }
        let reply = request(&mut trial, admin, &format!("FT.CURSOR READ other-alias {cursor}"));
        assert!(reply.contains("secret"), "{reply}");
    }

    #[test]
    fn rights_hold_when_an_alias_changes_during_a_command() {
        // The commands take many turns, because an index is still being built.
        for line in ["FT.SEARCH own-alias *", "FT.TAGVALS own-alias g", "FT.DROPINDEX own-alias DD"]
        {
            let (mut trial, admin, user) = with_user("+@all ~own:*");
            for number in 0..3000 {
                request(&mut trial, admin, &format!("HSET many:{number} t sea"));
            }
            request(&mut trial, admin, "FT.CREATE many PREFIX 1 many: SCHEMA t TEXT");
            trial.begin(user, line);
            assert_eq!(request(&mut trial, admin, "FT.ALIASUPDATE own-alias other"), "+OK");
            let reply = trial.read(user);
            assert!(reply.starts_with("-NOPERM"), "{line}: {reply}");
            assert_eq!(request(&mut trial, admin, "FT.SEARCH other * LIMIT 0 0"), "*1 :3");
            assert_eq!(trial.questions(), 0);
        }
    }

    /// Reads a numeric `INFO` field.
    fn figure(trial: &mut Trial, client: Client, name: &str) -> u64 {
        trial.tick();
        let info = trial.ask(client, "INFO");
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.expect("the INFO field exists").parse().expect("a number")
    }

    /// Writes a document with 20 unique terms and a unique tag.
    fn write_rare(trial: &mut Trial, client: Client, number: usize) -> String {
        let words: Vec<String> = (0..20).map(|word| format!("w{number}x{word}")).collect();
        request(trial, client, &format!("HSET b:{number} t {} g {number}", words.join("^")))
    }

    #[test]
    fn indexes_count_for_the_limit_of_memory_and_cursors_for_used_memory() {
        // The keys alone fit. Above the limit, searches work but nothing may grow. A cursor's
        // memory is freed when it times out, and an index's when it is dropped.
        let mut trial = Trial::new(2, Config::default());
        let client = trial.connect(0);
        for number in 0..1000 {
            write_rare(&mut trial, client, number);
        }
        let keys = figure(&mut trial, client, "used_memory");
        request(&mut trial, client, "FT.CREATE i SCHEMA t TEXT g TAG");
        request(&mut trial, client, "FT.SEARCH i *");
        let indexed = figure(&mut trial, client, "used_memory");
        assert!(indexed > keys + 20_000 * 200, "{keys}, {indexed}");
        request(&mut trial, client, "FT.AGGREGATE i * LOAD * WITHCURSOR COUNT 1 MAXIDLE 1000");
        assert!(figure(&mut trial, client, "used_memory") > indexed + 100_000);
        trial.advance(2000);
        assert!(figure(&mut trial, client, "used_memory") < indexed + 50_000);
        request(&mut trial, client, &format!("CONFIG SET maxmemory {}", keys + 2_000_000));
        trial.tick();
        for line in ["HSET b:0 t sea", "FT.CREATE j SCHEMA t TEXT", "FT.ALTER i SCHEMA ADD u TAG"] {
            assert!(request(&mut trial, client, line).starts_with("-OOM"), "{line}");
        }
        assert_eq!(request(&mut trial, client, "FT.SEARCH i * LIMIT 0 0"), "*1 :1000");
        request(&mut trial, client, "FT.AGGREGATE i * LOAD * WITHCURSOR COUNT 1");
        assert_eq!(request(&mut trial, client, "FT.DROPINDEX i"), "+OK");
        assert!(figure(&mut trial, client, "used_memory") < keys + 50_000);
        assert_eq!(request(&mut trial, client, "HSET b:0 t sea"), ":0");
    }

    #[test]
    fn evicted_and_expired_keys_leave_the_index() {
        // Their terms and tags are removed too. The index needs far more memory than the keys.
        const LIMIT: u64 = 6_000_000;
        let mut trial = Trial::new(2, Config::default());
        let client = trial.connect(0);
        let limit = format!("CONFIG SET maxmemory {LIMIT} maxmemory-policy allkeys-lru");
        assert_eq!(request(&mut trial, client, &limit), "+OK");
        let empty = figure(&mut trial, client, "used_memory");
        request(&mut trial, client, "FT.CREATE i SCHEMA t TEXT g TAG");
        for number in 0..3000 {
            assert_eq!(write_rare(&mut trial, client, number), ":2");
            request(&mut trial, client, &format!("EXPIRE b:{number} 100"));
            if number % 20 == 0 {
                trial.advance(100);
                trial.tick();
            }
        }
        let used = figure(&mut trial, client, "used_memory");
        assert!(used < LIMIT + LIMIT / 8, "{used}");
        let keys: u64 = request(&mut trial, client, "DBSIZE")[1..].parse().expect("a number");
        assert!((100..2000).contains(&keys), "{keys}");
        assert_eq!(request(&mut trial, client, "FT.SEARCH i * LIMIT 0 0"), format!("*1 :{keys}"));
        assert!(request(&mut trial, client, "FT.TAGVALS i g").starts_with(&format!("*{keys} ")));
        trial.advance(101_000);
        assert_eq!(request(&mut trial, client, "FT.SEARCH i * LIMIT 0 0"), "*1 :0");
        assert_eq!(request(&mut trial, client, "FT.TAGVALS i g"), "*0");
        assert!(figure(&mut trial, client, "used_memory") < empty + LIMIT / 4);
    }
}
