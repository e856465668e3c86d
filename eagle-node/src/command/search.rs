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
//!
//! `LockAllAndRestart` locks all keys and calls the handler again, with `keys_are_locked` true. An
//! *internal* session is one of the node's own threads, which applies a primary's stream, an import
//! or another node's request. `NO_CLIENT` is the connection of work that the node starts itself,
//! such as dropping a temporary index.

use eagle_resp::{Args, Protocol, Reply};
use eagle_shard::{
    command::args::is_keyword, error::Error, search::IndexCatalog, spec::IndexAccess,
};

use crate::{
    config::loadmodule,
    core::{
        Core,
        call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome},
        jobs::JobTask,
        rpc::report::{CoreReport, ReportPayload},
    },
    engine::admission::READ_ONLY_REPLICA,
    origin::NO_CLIENT,
};

const CHANGE: NodeHandler =
    NodeHandler::AllCores { begin: begin_change, per_core: reload_definitions, merge: reply_ok };
const COUNT: NodeHandler =
    NodeHandler::AllCores { begin: begin_change, per_core: reload_definitions, merge: reply_count };

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("ft.create", CHANGE),
    ("ft._createifnx", CHANGE),
    ("ft.alter", CHANGE),
    (
        "ft.dropindex",
        NodeHandler::AllCores { begin: begin_drop, per_core: drop_index, merge: reply_ok },
    ),
    ("ft.aliasadd", CHANGE),
    ("ft.aliasupdate", CHANGE),
    ("ft.aliasdel", CHANGE),
    ("ft.dictadd", COUNT),
    ("ft.dictdel", COUNT),
    ("ft.synupdate", CHANGE),
    ("ft.config|get", NodeHandler::Local(config_get)),
    (
        "ft.config|set",
        NodeHandler::AllCores {
            begin: begin_config_set,
            per_core: reload_settings,
            merge: reply_config_set,
        },
    ),
];

/// Whether the definitions are those that a cluster agrees on.
fn follows_cluster(core: &Core) -> bool {
    core.cluster().is_some() && !core.shared().imports_index_definitions()
}

/// Changes and persists the definitions in a background job; all cores then reload them.
fn begin_change(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.session.db.0 != 0 {
        return Err(Error::Message("ERR Cannot create index on db != 0"));
    }
    let is_locked = call.session.keys_are_locked();
    let (source, scope) = (call.session.options.source, call.session.scope());
    core.engine.admit_command(call.spec.flags, source, scope).map_err(Error::Message)?;
    match follows_cluster(core) {
        // The nodes that this one replicates from have agreed on the same definitions.
        true if call.session.is_internal() => {
            call.reply.ok();
            return Ok(StartOutcome::Replied);
        }
        // No node knows whether the others use the index, so it would never expire.
        true if call.spec.indexes == eagle_shard::spec::IndexAccess::Created
            && core.shard().catalog().key_access(call.spec.indexes, call.args).deletes =>
        {
            return Err(Error::Message("ERR TEMPORARY is not supported in a cluster"));
        }
        true if is_locked => {
            return Err(Error::Message("ERR In a cluster, no transaction changes indexes"));
        }
        false if !is_locked => return Ok(StartOutcome::LockAllAndRestart),
        _ => {}
    }
    if is_locked {
        let is_drop = call.spec.indexes == eagle_shard::spec::IndexAccess::Dropped;
        core.enclose_index_change(call.session, is_drop && deletes_documents(call.args));
    }
    // Uses the command's name from the table, even if it was renamed for clients.
    let name = std::iter::once(call.spec.name.as_bytes());
    let parts = name.chain(call.args.iter().skip(1)).collect();
    Ok(StartOutcome::BackgroundJob(JobTask::ChangeIndexDefinitions(parts)))
}

/// The merge argument of an `FT.CONFIG SET` that has changed a directive.
const CHANGED_DIRECTIVE: i64 = 1;

/// A `search-*` directive overrides the stored setting. If one is set, a client's `FT.CONFIG SET`
/// therefore changes the directive, which is neither stored nor replicated, as in Redis.
fn begin_config_set(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let outcome = begin_change(core, call)?;
    let StartOutcome::BackgroundJob(JobTask::ChangeIndexDefinitions(command)) = &outcome else {
        return Ok(outcome);
    };
    let is_overridden = |name: &str| core.config().search_settings.contains_key(name);
    // The job reports an invalid command.
    let Ok((parsed, _)) = IndexCatalog::default().with_command(command.as_args()) else {
        return Ok(outcome);
    };
    let setting = parsed.settings(&call.args[2]).pop();
    let Some((directive, value)) = setting
        .filter(|(name, _)| is_overridden(name) && !call.session.is_internal())
        .and_then(|(name, value)| Some((loadmodule::search_directive(name)?, value)))
    else {
        return Ok(outcome);
    };
    let value = loadmodule::directive_value(directive, &value);
    let pair = [(directive.as_bytes(), &value[..])];
    if let Err(error) = core.shared().change_config(|config| config.with_changes(&pair, false)) {
        call.reply.error_bytes(format!("ERR {error}").as_bytes());
        return Ok(StartOutcome::Replied);
    }
    Ok(StartOutcome::FanOutWith(CHANGED_DIRECTIVE))
}

fn reload_settings(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.reload_config();
    reload_definitions(core, call)
}

fn reply_config_set(
    core: &mut Core,
    call: &MergeCall<'_>,
    _: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    if call.merge_arg != CHANGED_DIRECTIVE {
        propagate(core, call);
    }
    reply.ok();
}

/// Documents that are dropped with an index are first deleted in batches. In a cluster, the node
/// that drops the index asks each primary to delete them.
fn begin_drop(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (is_internal, is_locked) = (call.session.is_internal(), call.session.keys_are_locked());
    if !is_internal && call.args.len() > 2 + usize::from(deletes_documents(call.args)) {
        return Err(Error::Message("ERR Unknown argument"));
    }
    // Another node's request may arrive after a failover. Internal sessions skip the role check.
    if is_internal && deletes_documents(call.args) && is_cluster_replica(core) {
        return Err(Error::Message(READ_ONLY_REPLICA));
    }
    // Outside database 0 the command is rejected before anything is deleted.
    // `has_dropped_documents` starts the deletion if it returns false, and the command is retried
    // afterwards.
    let deletes_locally = follows_cluster(core) == is_internal && call.session.db.0 == 0;
    if deletes_locally
        && !is_locked
        && deletes_documents(call.args)
        && is_intended_index(core, call.args)
        && !core.has_dropped_documents(call.session, &call.args[1])
    {
        return Ok(StartOutcome::RetryLater);
    }
    if is_locked && core.is_index_replaced(call.session, &call.args[1]) {
        return Err(Error::Message(IndexCatalog::INDEX_REPLACED));
    }
    if !follows_cluster(core) || !is_internal {
        return begin_change(core, call);
    }
    Ok(if is_locked { StartOutcome::FanOut } else { StartOutcome::LockAllAndRestart })
}

/// Whether this node is a replica in a cluster. Its primary sends a `DEL` for each document.
fn is_cluster_replica(core: &Core) -> bool {
    core.cluster().filter(|_| follows_cluster(core)).is_some_and(|(view, _)| {
        view.topology.group_of(view.me).is_some_and(|group| group.primary != view.me)
    })
}

/// Whether the option `DD` is given.
fn deletes_documents(args: Args<'_>) -> bool {
    args.get(2).is_some_and(|part| is_keyword(part, "DD"))
}

/// Whether the name in another node's request to delete documents means the same index here. The
/// request may arrive after a change of the definitions, which its sender then notices too.
fn is_intended_index(core: &Core, args: Args<'_>) -> bool {
    args.get(3).filter(|_| follows_cluster(core)).is_none_or(|intended| {
        let own = core.shard().catalog().selection_hash(&args[1]);
        own.is_some_and(|own| own.as_bytes() == intended)
    })
}

fn reload_definitions(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    // `false`: `SKIPINITIALSCAN` applies.
    core.refresh_index_definitions(false);
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

/// With the option `DD`, also deletes the documents of the index.
fn drop_index(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    // The core's own requests for one batch of deletions arrive here too.
    if let Some(payload) = core.run_drop_slice(call) {
        return CoreReport { core: core.id(), payload };
    }
    if deletes_documents(call.args) && is_intended_index(core, call.args) {
        // Without a client, only the core that drops the index has locked its keys.
        let skips_locked = call.conn == NO_CLIENT && call.from != core.id();
        let transaction = (call.conn != NO_CLIENT).then_some((call.from, call.conn));
        core.propagate_in_transaction(transaction, |core| {
            while core.drop_documents(&call.args[1], usize::MAX, skips_locked, call.now) {}
        });
    }
    reload_definitions(core, call)
}

/// Propagates a change at its position in the client's transaction. Replicas get a `DEL` for each
/// document that is dropped with an index, so they do not select the documents themselves.
fn propagate(core: &mut Core, call: &MergeCall<'_>) {
    if call.args.is_empty() || core.cluster().is_some() {
        return;
    }
    let name = call.spec.name.split('|').next().unwrap_or_default();
    let len = if matches!(call.spec.indexes, IndexAccess::Dropped) { 2 } else { call.args.len() };
    let parts = std::iter::once(name.as_bytes()).chain(call.args.iter().take(len).skip(1));
    let transaction = Some(call.conn).filter(|conn| *conn != NO_CLIENT);
    // Loading a snapshot combines many `FT.SYNUPDATE` commands, which replicas get one by one.
    let split = IndexCatalog::split_synonym_batch(call.args);
    for command in split.unwrap_or_else(|| vec![parts.collect()]) {
        core.engine.propagate_index_definition(transaction, &command);
    }
}

fn reply_ok(core: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    propagate(core, call);
    reply.ok();
}

fn reply_count(core: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    propagate(core, call);
    reply.integer(call.merge_arg);
}

fn config_get(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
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

    use super::super::test_node::{TestClient, TestNode};
    use crate::{
        config::Config,
        shared::cluster::ClusterView,
        topology::{IndexDefinitions, NodeId, TopologyEntry},
    };

    /// Sends a command line and returns the reply. `^` stands for a space within an argument.
    fn request(fixture: &mut TestNode, client: TestClient, line: &str) -> String {
        let parts: Vec<String> = line.split(' ').map(|part| part.replace('^', " ")).collect();
        let args: OwnedArgs = parts.iter().map(|part| part.as_bytes()).collect();
        fixture.request(client, args.as_args()).replace("\r\n", " ").trim_end().to_owned()
    }

    #[test]
    fn a_search_covers_all_shards() {
        // Results and scores do not depend on the number of shards or on the client's core, also in
        // MULTI.
        let mut replies = Vec::new();
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let (one, other) = (fixture.connect(0), fixture.connect(usize::from(cores) - 1));
            let created =
                request(&mut fixture, one, "FT.CREATE i PREFIX 1 b: SCHEMA t TEXT n NUMERIC");
            assert_eq!(created, "+OK");
            for number in 0..20 {
                let parts = ["sea", "sea^eagle", "eagle^eagle^of^the^sea"][number % 3];
                request(&mut fixture, one, &format!("HSET b:{number} t {parts} n {number}"));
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
                found += &request(&mut fixture, other, line);
                found.push('\n');
            }
            assert!(
                found.contains("+QUEUED *2 :2 *2 :1 $4 b:99")
                    || found.ends_with("*2 :1 *2 :1 $4 b:99\n"),
                "{found}"
            );
            assert_eq!(request(&mut fixture, other, "FT.DROPINDEX i DD"), "+OK");
            assert_eq!(request(&mut fixture, one, "DBSIZE"), ":0");
            assert_eq!(fixture.requests_in_flight(), 0);
            replies.push(found);
        }
        assert_eq!(replies[0], replies[1]);
        assert_eq!(replies[0], replies[2]);
    }

    #[test]
    fn dropindex_dd_deletes_the_documents() {
        // Documents are deleted in batches. Other clients are served in between, and documents that
        // they add are deleted too. If the client disconnects early, the index remains.
        for cores in 1..3 {
            let mut fixture = TestNode::new(cores, Config::default());
            let (one, other) = (fixture.connect(0), fixture.connect(usize::from(cores) - 1));
            let fill = |fixture: &mut TestNode| {
                request(fixture, one, "FT.CREATE i PREFIX 1 b: SCHEMA t TEXT");
                for number in 0..500 {
                    request(fixture, one, &format!("HSET b:{number} t sea"));
                }
            };
            fill(&mut fixture);
            request(&mut fixture, one, "SET kept value");
            assert_eq!(request(&mut fixture, other, "FT.DROPINDEX i DD"), "+OK", "{cores} cores");
            assert_eq!(request(&mut fixture, one, "DBSIZE"), ":1");
            assert_eq!(request(&mut fixture, one, "FT._LIST"), "*0");
            fill(&mut fixture);
            for line in ["MULTI", "FT.DROPINDEX i DD", "DBSIZE"] {
                request(&mut fixture, other, line);
            }
            assert_eq!(request(&mut fixture, other, "EXEC"), "*2 +OK :1");
            assert_eq!(request(&mut fixture, other, "FT.DROPINDEX i DD"), "-Unknown index name");
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }

    #[test]
    fn a_drop_spares_an_index_that_takes_its_name() {
        // The drop takes many turns, because its index is still being built.
        for (name, change) in [
            ("a", "FT.ALIASUPDATE a kept\r\n"),
            ("i", "MULTI\r\nFT.DROPINDEX i\r\nFT.CREATE i PREFIX 1 k: SCHEMA t TAG\r\nEXEC\r\n"),
        ] {
            let mut fixture = TestNode::new(2, Config::default());
            let (one, other) = (fixture.connect(0), fixture.connect(1));
            for number in 0..3000 {
                request(&mut fixture, one, &format!("HSET b:{number} t sea"));
            }
            request(&mut fixture, one, "HSET k:1 t sea");
            request(&mut fixture, one, "FT.CREATE kept PREFIX 1 k: SCHEMA t TAG");
            request(&mut fixture, one, "FT.CREATE i PREFIX 1 b: SCHEMA t TAG");
            request(&mut fixture, one, "FT.ALIASADD a i");
            fixture.call_nowait(one, &format!("FT.DROPINDEX {name} DD"));
            assert!(!fixture.send(other, change.into()).contains('-'), "{change}");
            assert!(fixture.read(one).starts_with("-ERR The index was replaced"), "{change}");
            let count = format!("FT.SEARCH {name} * LIMIT 0 0");
            assert_eq!(request(&mut fixture, one, &count), "*1 :1");
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }

    #[test]
    fn a_delayed_request_of_another_node_deletes_only_the_intended_documents() {
        // The first request is for an earlier index of that name.
        let [earlier, current] = ["a", "b"].map(|prefix| {
            let line = format!("ft.create i PREFIX 1 {prefix} SCHEMA t TAG");
            let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
            super::IndexCatalog::default().with_command(args.as_args()).unwrap().0
        });
        let mut fixture = TestNode::clustered(2, &[]);
        let (client, node) = (fixture.connect(0), fixture.connect_internal(0));
        let commands = IndexDefinitions::encode_commands(&current.cluster_commands());
        fixture.apply_entry(TopologyEntry::SetDefinitions { base_version: 0, commands }).unwrap();
        fixture.tick();
        assert_eq!(request(&mut fixture, client, "HSET b t sea"), ":1");
        for (catalog, exists) in [(earlier, ":1"), (current, ":0")] {
            let line = format!("FT.DROPINDEX i DD {}", catalog.selection_hash(b"i").unwrap());
            assert_eq!(request(&mut fixture, node, &line), "+OK");
            assert_eq!(request(&mut fixture, client, "EXISTS b"), exists);
        }
    }

    #[test]
    fn a_cluster_replica_refuses_to_delete_documents_for_another_node() {
        // The sender still takes it for a primary.
        let mut fixture = TestNode::clustered(2, &[]);
        let [node, primary] = [1, 2].map(|number| NodeId::new([number; 20]));
        let slots = fixture.cores[0].shared().cluster.view().unwrap().topology.slots_of(node);
        for entry in [
            TopologyEntry::SlotAssign { slots, from: Some(node), to: Some(primary) },
            TopologyEntry::Replicate { node, primary },
        ] {
            fixture.apply_entry(entry).unwrap();
        }
        fixture.tick();
        let sender = fixture.connect_internal(0);
        let reply = request(&mut fixture, sender, "FT.DROPINDEX i DD");
        assert!(reply.starts_with("-READONLY"), "{reply}");
    }

    #[test]
    fn an_index_that_arrives_with_the_first_leader_covers_all_keys() {
        // As after a crash, the node has a document, but not the commit of the earlier definition.
        let mut fixture = TestNode::clustered(1, &[]);
        let cluster = &fixture.cores[0].shared().cluster;
        let mut view = ClusterView::clone(&cluster.view().unwrap());
        view.raft.leader = None;
        cluster.publish(view);
        let loader = fixture.connect_internal(0);
        assert_eq!(request(&mut fixture, loader, "HSET b t sea"), ":1");
        fixture.tick();
        let line = "ft._createifnx i SKIPINITIALSCAN SCHEMA t TAG";
        let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        let commands = IndexDefinitions::encode_commands(&[args]);
        fixture.apply_entry(TopologyEntry::SetDefinitions { base_version: 0, commands }).unwrap();
        fixture.tick();
        let index = fixture.cores[0].shard().unsaved_indexes().unwrap();
        assert!(index.is_building || index.documents == 1, "{index:?}");
    }

    #[test]
    fn a_refused_drop_deletes_nothing() {
        // The drop is sent outside database 0, from any core.
        for cores in 1..3 {
            let mut fixture = TestNode::new(cores, Config::default());
            let client = fixture.connect(usize::from(cores) - 1);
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
                assert_eq!(request(&mut fixture, client, line), reply, "{line}, {cores} cores");
            }
        }
    }

    #[test]
    fn temporary_indexes_expire_when_unused() {
        // Their documents are deleted too. A search on any core counts as a use, and so does a new
        // document. Steps of the wall clock do not count as idle time.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        let created =
            request(&mut fixture, one, "FT.CREATE i TEMPORARY 10 PREFIX 1 b: SCHEMA t TEXT");
        assert_eq!(created, "+OK");
        request(&mut fixture, one, "HSET other t sea");
        fixture.tick();
        for number in 0..6 {
            fixture.advance(6_000);
            fixture.now.unix.0 += 3_600_000;
            fixture.tick();
            let line = format!("HSET b:{number} t sea");
            request(&mut fixture, other, if number % 2 == 0 { &line } else { "FT.SEARCH i sea" });
            fixture.tick();
        }
        assert_eq!(request(&mut fixture, one, "FT._LIST"), "*1 $1 i");
        fixture.now.unix.0 -= 3_600_000;
        fixture.advance(11_000);
        fixture.tick();
        assert_eq!(request(&mut fixture, one, "FT._LIST"), "*0");
        assert_eq!(request(&mut fixture, other, "KEYS *"), "*1 $5 other");
        assert_eq!(fixture.requests_in_flight(), 0);
    }

    #[test]
    fn a_cluster_refuses_a_temporary_index() {
        // It would keep the index and its documents for good.
        let mut fixture = TestNode::clustered(1, &[]);
        let client = fixture.connect(0);
        let reply = fixture.call(client, "FT.CREATE i TEMPORARY 10 SCHEMA t TEXT");
        assert_eq!(reply, "-ERR TEMPORARY is not supported in a cluster\r\n");
    }

    #[test]
    fn each_kind_of_read_keeps_a_temporary_index() {
        // Each command is the only use for longer than the idle time.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(1);
        request(&mut fixture, client, "FT.CREATE i TEMPORARY 10 SCHEMA t TEXT g TAG");
        for number in 0..9 {
            request(&mut fixture, client, &format!("HSET {number} t sea g a"));
        }
        let opened = request(&mut fixture, client, "FT.AGGREGATE i * LOAD 1 @t WITHCURSOR COUNT 1");
        let read = format!("FT.CURSOR READ i {}", opened.rsplit_once(':').unwrap().1);
        for line in [read.as_str(), "FT.TAGVALS i g", "FT.SPELLCHECK i see", "FT.INFO i"] {
            for _ in 0..3 {
                assert!(request(&mut fixture, client, line).starts_with('*'), "{line}");
                fixture.advance(6_000);
                fixture.tick();
            }
            assert_eq!(fixture.key_count(None), 9, "{line}");
        }
    }

    #[test]
    fn definitions_are_the_same_on_all_cores() {
        // Definitions are created on one core, changed on the other, and removed by FLUSHALL.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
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
            assert_eq!(request(&mut fixture, client, line), reply, "{line}");
        }
        assert_eq!(fixture.requests_in_flight(), 0);
    }

    #[test]
    fn a_user_needs_all_keys_of_an_index() {
        // Read permission for only some of the keys is not enough.
        let mut fixture = TestNode::new(1, Config::default());
        let (admin, user) = (fixture.connect(0), fixture.connect(0));
        request(&mut fixture, admin, "FT.CREATE i PREFIX 1 b: SCHEMA t TEXT");
        request(&mut fixture, admin, "ACL SETUSER u on nopass +@search %R~b:1*");
        request(&mut fixture, user, "AUTH u x");
        assert!(request(&mut fixture, user, "FT.SEARCH i *").starts_with("-NOPERM"));
        request(&mut fixture, admin, "ACL SETUSER u %R~b*");
        assert_eq!(request(&mut fixture, user, "FT.SEARCH i *"), "*1 :0");
        assert!(request(&mut fixture, user, "GET b:1").starts_with("-NOPERM"));
    }

    /// Two cores with the indexes `own` and `other`, each over keys with its name as prefix and
    /// each with an alias. Returns an unrestricted client, and one whose user has these rules.
    fn with_user(rules: &str) -> (TestNode, TestClient, TestClient) {
        const SCHEMA: &str =
            "SCHEMA t TEXT g TAG v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2";
        let mut fixture = TestNode::new(2, Config::default());
        let (admin, user) = (fixture.connect(0), fixture.connect(1));
        for name in ["own", "other"] {
            request(&mut fixture, admin, &format!("FT.CREATE {name} PREFIX 1 {name}: {SCHEMA}"));
            request(&mut fixture, admin, &format!("FT.ALIASADD {name}-alias {name}"));
            request(&mut fixture, admin, &format!("FT.SUGADD {name}:hints secret 1"));
            for number in 0..3 {
                request(&mut fixture, admin, &format!("HSET {name}:{number} t secret g x v aa"));
            }
        }
        assert_eq!(
            request(&mut fixture, admin, &format!("ACL SETUSER u on nopass {rules}")),
            "+OK"
        );
        assert_eq!(request(&mut fixture, user, "AUTH u x"), "+OK");
        (fixture, admin, user)
    }

    #[test]
    fn no_command_uses_the_index_of_other_keys() {
        // The index is denied both by name and by alias. The same commands work on the user's own
        // index.
        let (mut fixture, admin, user) = with_user("+@all ~own:*");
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
            let reply = request(&mut fixture, user, &other);
            assert!(reply.starts_with("-NOPERM"), "{other}: {reply}");
            let reply = request(&mut fixture, admin, &format!("ACL DRYRUN u {other}"));
            assert!(reply.contains("has no permissions"), "{other}: {reply}");
            let reply = request(&mut fixture, user, &own);
            assert!(!reply.starts_with('-'), "{own}: {reply}");
        }
        assert!(request(&mut fixture, user, "FT.CREATE all SCHEMA t TEXT").starts_with("-NOPERM"));
        let reply =
            request(&mut fixture, user, "EVAL return^redis.call('FT.SEARCH','other','*') 0");
        assert!(reply.starts_with('-') && reply.contains("permissions"), "{reply}");
        assert_eq!(request(&mut fixture, admin, "FT.SEARCH other * LIMIT 0 0"), "*1 :3");
        assert!(request(&mut fixture, admin, "ACL LOG").contains("object $5 other"));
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
            let (mut fixture, _, user) = with_user(rules);
            let reply = request(&mut fixture, user, line);
            assert!(
                reply.starts_with(if is_allowed { &['*', '+'][..] } else { &['-'] }),
                "{rules}: {reply}"
            );
            assert_eq!(reply.starts_with("-NOPERM"), !is_allowed, "{rules}: {line}: {reply}");
        }
        let (mut fixture, _, user) = with_user("+@all ~* db=1");
        assert_eq!(request(&mut fixture, user, "SELECT 1"), "+OK");
        assert_eq!(
            request(&mut fixture, user, SEARCH),
            "-NOPERM No permissions to access a database"
        );
    }

    #[test]
    fn reading_a_cursor_needs_access_to_its_index() {
        // A cursor ID is easy to guess, so it grants no access to the rows.
        let (mut fixture, admin, user) = with_user("+@all ~own:*");
        let reply =
            request(&mut fixture, admin, "FT.AGGREGATE other * LOAD 1 @t WITHCURSOR COUNT 1");
        let cursor = reply.rsplit(':').next().expect("a number");
        for verb in ["READ", "DEL"] {
            for (index, error) in
                [("other", "-NOPERM"), ("own", "-ERR Cursor"), ("no", "-ERR Cursor")]
            {
                let reply =
                    request(&mut fixture, user, &format!("FT.CURSOR {verb} {index} {cursor}"));
                assert!(reply.starts_with(error), "{verb} {index}: {reply}");
            }
        }
        let reply = request(&mut fixture, admin, &format!("FT.CURSOR READ other-alias {cursor}"));
        assert!(reply.contains("secret"), "{reply}");
    }

    #[test]
    fn permissions_hold_when_an_alias_changes_during_a_command() {
        // The commands take many turns, because an index is still being built.
        for line in ["FT.SEARCH own-alias *", "FT.TAGVALS own-alias g", "FT.DROPINDEX own-alias DD"]
        {
            let (mut fixture, admin, user) = with_user("+@all ~own:*");
            for number in 0..3000 {
                request(&mut fixture, admin, &format!("HSET many:{number} t sea"));
            }
            request(&mut fixture, admin, "FT.CREATE many PREFIX 1 many: SCHEMA t TEXT");
            fixture.call_nowait(user, line);
            assert_eq!(request(&mut fixture, admin, "FT.ALIASUPDATE own-alias other"), "+OK");
            let reply = fixture.read(user);
            assert!(reply.starts_with("-NOPERM"), "{line}: {reply}");
            assert_eq!(request(&mut fixture, admin, "FT.SEARCH other * LIMIT 0 0"), "*1 :3");
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }

    /// Reads a numeric `INFO` field.
    fn info_field(fixture: &mut TestNode, client: TestClient, name: &str) -> u64 {
        fixture.tick();
        let info = fixture.call(client, "INFO");
        let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.expect("the INFO field exists").parse().expect("a number")
    }

    /// Writes a document with 80 unique terms and a unique tag.
    fn write_unique_document(fixture: &mut TestNode, client: TestClient, number: usize) -> String {
        let parts: Vec<String> = (0..80).map(|part| format!("w{number}x{part}")).collect();
        request(fixture, client, &format!("HSET b:{number} t {} g {number}", parts.join("^")))
    }

    #[test]
    fn indexes_count_for_the_limit_of_memory_and_cursors_for_used_memory() {
        // The keys alone fit. Above the limit, searches work but nothing may grow. A cursor's
        // memory is freed when it times out, and an index's when it is dropped.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        for number in 0..1000 {
            write_unique_document(&mut fixture, client, number);
        }
        let keys = info_field(&mut fixture, client, "used_memory");
        request(&mut fixture, client, "FT.CREATE i SCHEMA t TEXT g TAG");
        request(&mut fixture, client, "FT.SEARCH i *");
        let indexed = info_field(&mut fixture, client, "used_memory");
        assert!(indexed > keys + 80_000 * 40, "{keys}, {indexed}");
        request(
            &mut fixture,
            client,
            "FT.AGGREGATE i * GROUPBY 1 @t WITHCURSOR COUNT 1 MAXIDLE 1000",
        );
        assert!(info_field(&mut fixture, client, "used_memory") > indexed + 100_000);
        fixture.advance(2000);
        assert!(info_field(&mut fixture, client, "used_memory") < indexed + 50_000);
        request(&mut fixture, client, &format!("CONFIG SET maxmemory {}", keys + 2_000_000));
        fixture.tick();
        for line in ["HSET b:0 t sea", "FT.CREATE j SCHEMA t TEXT", "FT.ALTER i SCHEMA ADD u TAG"] {
            assert!(request(&mut fixture, client, line).starts_with("-OOM"), "{line}");
        }
        assert_eq!(request(&mut fixture, client, "FT.SEARCH i * LIMIT 0 0"), "*1 :1000");
        request(&mut fixture, client, "FT.AGGREGATE i * GROUPBY 1 @t WITHCURSOR COUNT 1");
        assert_eq!(request(&mut fixture, client, "FT.DROPINDEX i"), "+OK");
        assert!(info_field(&mut fixture, client, "used_memory") < keys + 50_000);
        assert_eq!(request(&mut fixture, client, "HSET b:0 t sea"), ":0");
    }

    #[test]
    fn evicted_and_expired_keys_leave_the_index() {
        // Their terms and tags are removed too. The index needs far more memory than the keys.
        const LIMIT: u64 = 6_000_000;
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        let limit = format!("CONFIG SET maxmemory {LIMIT} maxmemory-policy allkeys-lru");
        assert_eq!(request(&mut fixture, client, &limit), "+OK");
        let empty = info_field(&mut fixture, client, "used_memory");
        request(&mut fixture, client, "FT.CREATE i SCHEMA t TEXT g TAG");
        for number in 0..3000 {
            assert_eq!(write_unique_document(&mut fixture, client, number), ":2");
            request(&mut fixture, client, &format!("EXPIRE b:{number} 100"));
            if number % 20 == 0 {
                fixture.advance(100);
                fixture.tick();
            }
        }
        let used = info_field(&mut fixture, client, "used_memory");
        assert!(used < LIMIT + LIMIT / 8, "{used}");
        let keys: u64 = request(&mut fixture, client, "DBSIZE")[1..].parse().expect("a number");
        assert!((100..2000).contains(&keys), "{keys}");
        assert_eq!(request(&mut fixture, client, "FT.SEARCH i * LIMIT 0 0"), format!("*1 :{keys}"));
        assert!(request(&mut fixture, client, "FT.TAGVALS i g").starts_with(&format!("*{keys} ")));
        fixture.advance(101_000);
        assert_eq!(request(&mut fixture, client, "FT.SEARCH i * LIMIT 0 0"), "*1 :0");
        assert_eq!(request(&mut fixture, client, "FT.TAGVALS i g"), "*0");
        assert!(info_field(&mut fixture, client, "used_memory") < empty + LIMIT / 4);
    }
}
