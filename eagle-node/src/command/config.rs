//! The CONFIG command: reads and changes the configuration at runtime, and resets the statistics.

use eagle_resp::Reply;
use eagle_shard::{error::Error, shard::ShardStats};

use crate::{
    config::{
        Config, TIERING_NEEDS_FILE,
        format::DirectiveError,
        group::is_of_group,
        loadmodule::directive_value,
        set::{ConfigSetError, SetFailure},
        table::{self, ConfigField},
    },
    core::{
        Core,
        author::ChangeAuthor,
        call::{
            CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok,
            reload_config_on_core, reply_help as write_help,
        },
        jobs::{ConfigSetArgs, JobTask, SharedChange},
        metrics::slowlog::is_secret_directive,
        rpc::report::{CoreReport, ReportPayload},
    },
    log,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("config|get", NodeHandler::Local(get)),
    ("config|help", NodeHandler::Local(help)),
    (
        "config|resetstat",
        NodeHandler::AllCores { begin: resetstat_begin, per_core: resetstat_each, merge: merge_ok },
    ),
    ("config|rewrite", REWRITE),
    (
        "config|set",
        NodeHandler::AllCores { begin: set_begin, per_core: set_each, merge: set_merge },
    ),
];

const HELP: &[&str] = &[
    "GET <pattern>",
    "    Returns the directives that match glob patterns, with their values.",
    "SET <directive> <value>",
    "    Changes directives without a restart: all that are given, or none.",
    "RESETSTAT",
    "    Sets the counters of INFO back to zero.",
    "REWRITE",
    "    Updates the configuration file to match the running server.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("CONFIG", HELP, &mut call.reply);
    Ok(())
}

fn get(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let patterns: Vec<&[u8]> = call.args.iter().skip(2).collect();
    let mut found = core.config().get_matching(&patterns);
    if call.session.user.is_provisional {
        found.retain(|(name, _)| !is_secret_directive(name));
    }
    call.reply.map(found.len());
    for (name, value) in found {
        call.reply.bulk(&name);
        call.reply.bulk(&search_setting(core, &name).unwrap_or(value));
    }
    Ok(())
}

/// The effective value of a `search-*` directive, which may come from `FT.CONFIG SET`.
fn search_setting(core: &Core, directive: &[u8]) -> Option<Vec<u8>> {
    let row = table::find(directive)?;
    let ConfigField::Search(setting) = row.field else { return None };
    let (_, value) = core.shard().catalog().settings(setting.as_bytes()).pop()?;
    Some(directive_value(row.name, &value))
}

fn set_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let args: Vec<&[u8]> = call.args.iter().skip(2).collect();
    if !args.len().is_multiple_of(2) {
        return Err(Error::Syntax);
    }
    let pairs: Vec<(&[u8], &[u8])> =
        args.as_chunks::<2>().0.iter().map(|pair| (pair[0], pair[1])).collect();
    if let Some((name, reason)) = pairs.iter().find_map(|pair| unavailable_change(core, *pair)) {
        let failure = SetFailure::InvalidValue(DirectiveError::NotAvailable(reason));
        let error = ConfigSetError::Rejected(name.into(), failure);
        call.reply.error_bytes(format!("ERR {error}").as_bytes());
        return Ok(StartOutcome::Replied);
    }
    let configure = ConfigSetArgs {
        pairs: call.args.from(2).into(),
        is_local: call.session.peer.is_local(),
        author: ChangeAuthor::of(call),
    };
    if pairs.iter().any(|(name, _)| is_of_group(name))
        && core.shared().cluster.view().is_some_and(|view| view.changes_settings(core.config()))
    {
        return Ok(super::acl::share(SharedChange::SetDirectives(configure)));
    }
    if core.config().shared_password(&pairs).is_some() {
        return Ok(super::acl::share(SharedChange::SetPassword(configure)));
    }
    // Some directives must first take effect outside the cores, which may fail.
    if Config::needs_runtime(&pairs) {
        return Ok(StartOutcome::BackgroundJob(JobTask::ConfigSet(configure)));
    }
    // Other clients may change the configuration concurrently, so the change is applied to the
    // latest version.
    let changed = core.shared().change_config(|current| configure.apply_to(current));
    if let Err(error) = changed {
        call.reply.error_bytes(format!("ERR {error}").as_bytes());
        return Ok(StartOutcome::Replied);
    }
    Ok(StartOutcome::FanOut)
}

/// The directive and the reason, if the node's state does not allow this change.
fn unavailable_change(
    core: &Core,
    (name, value): (&[u8], &[u8]),
) -> Option<(&'static str, &'static str)> {
    const NEEDS_KEYS: &str = "the nodes would refuse each other: run 'eagle-node upgrade \
                              finalize' first";
    let shared = core.shared();
    match table::find(name)?.name {
        // With `pool auto`, only the shards know whether their pools are on persistent memory.
        "tiering" if value.eq_ignore_ascii_case(b"yes") => {
            shared.sync_positions.is_any_on_pmem().then_some(("tiering", TIERING_NEEDS_FILE))
        }
        "cluster-secret" if value != core.config().cluster.secret.0 => {
            let topology = &shared.cluster.view()?.topology;
            let is_needed = topology.nodes().count() > 1 && !topology.has_all_public_keys();
            is_needed.then_some(("cluster-secret", NEEDS_KEYS))
        }
        _ => None,
    }
}

fn set_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let mut names = call.args.iter().skip(2).step_by(2);
    let report = match names.any(|name| name.eq_ignore_ascii_case(b"requirepass")) {
        true => crate::core::users::load_change(core, call),
        false => reload_config_on_core(core, call),
    };
    log::reconfigure(core.config());
    report
}

fn set_merge(_: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let names: Vec<&[u8]> = call.args.iter().skip(2).step_by(2).collect();
    for name in Config::inert_directives(&names) {
        tracing::warn!("directive '{name}' is accepted but has no effect");
    }
    reply.ok();
}

fn resetstat_begin(core: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    core.shared().port_denials.count.store(0, std::sync::atomic::Ordering::Relaxed);
    Ok(StartOutcome::FanOut)
}

fn resetstat_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.reset_stats();
    core.shard_mut().stats = ShardStats::default();
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

/// CONFIG REWRITE.
const REWRITE: NodeHandler = NodeHandler::AllCores {
    begin: rewrite_begin,
    per_core: reload_config_on_core,
    merge: merge_ok,
};

fn rewrite_begin(core: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    rewrite(core, false)
}

/// Starts a rewrite of the configuration file. With `include_defaults`, it includes every
/// directive.
pub(super) fn rewrite(core: &Core, include_defaults: bool) -> Result<StartOutcome, Error> {
    if core.config().config_file.is_empty() {
        return Err(Error::Message("ERR The server is running without a config file"));
    }
    Ok(StartOutcome::BackgroundJob(JobTask::RewriteConfigFile { include_defaults }))
}

#[cfg(test)]
mod tests {
    use super::{super::test_node::TestNode, *};
    use crate::config::PoolMode;

    #[test]
    fn every_core_sees_a_change_before_the_reply() {
        // The value is set on one core and read on the other. A new password applies only to new
        // clients.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        assert_eq!(fixture.call(one, "CONFIG SET maxclients 77 timeout 5"), "+OK\r\n");
        assert_eq!(fixture.call(other, "CONFIG GET maxclients timeou?"), {
            "*4\r\n$10\r\nmaxclients\r\n$2\r\n77\r\n$7\r\ntimeout\r\n$1\r\n5\r\n"
        });
        assert_eq!(fixture.call(one, "CONFIG SET requirepass secret"), "+OK\r\n");
        let late = fixture.connect(1);
        assert_eq!(fixture.call(late, "PING"), "-NOAUTH Authentication required.\r\n");
        assert_eq!(fixture.call(other, "PING"), "+PONG\r\n");
    }

    #[test]
    fn search_directives_agree_with_the_settings_of_ft_config() {
        // The defaults are the same, and each core gets every keyword and both bounds.
        use crate::config::format::ValueFormat;
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        let is_search = |row: &&table::DirectiveSpec| matches!(row.field, ConfigField::Search(_));
        for row in table::TABLE.iter().filter(is_search) {
            let get = format!("CONFIG GET {}", row.name);
            let ends_with = |reply: String, value: &str| {
                assert!(reply.ends_with(&format!("\n{value}\r\n")), "{reply}: not {value}");
            };
            ends_with(fixture.call(other, &get), row.default);
            let values = match row.format {
                ValueFormat::Integer(min, max) => vec![min.to_string(), max.to_string()],
                ValueFormat::Choice(names) => names.iter().map(ToString::to_string).collect(),
                format => panic!("{format:?}"),
            };
            for value in values {
                let set = format!("CONFIG SET {} {value}", row.name);
                assert_eq!(fixture.call(one, &set), "+OK\r\n");
                ends_with(fixture.call(other, &get), &value);
            }
        }
        let settings = eagle_shard::search::IndexCatalog::default().settings(b"*");
        assert_eq!(settings.len(), table::TABLE.iter().filter(is_search).count());
    }

    #[test]
    fn a_longer_string_needs_a_higher_limit() {
        // Lowering and raising proto-max-bulk-len takes effect on every shard.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        let too_long = "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n";
        for key in ["a", "b", "c", "d"] {
            let longer = format!("SETRANGE {key} 1048576 x");
            assert_eq!(fixture.call(client, "CONFIG SET proto-max-bulk-len 1mb"), "+OK\r\n");
            assert_eq!(fixture.call(client, &longer), too_long);
            assert_eq!(fixture.call(client, "CONFIG SET proto-max-bulk-len 2mb"), "+OK\r\n");
            assert_eq!(fixture.call(client, &longer), ":1048577\r\n");
        }
    }

    #[test]
    fn a_failed_config_set_changes_nothing() {
        // One of two pairs is invalid. Errors are recorded from redis-server 7.0.15, except those
        // about pools.
        let mut fixture = TestNode::new(2, Config { pool: PoolMode::None, ..Config::default() });
        let client = fixture.connect(0);
        for (request, line) in [
            (
                "CONFIG SET timeout 5 maxclients 0",
                "CONFIG SET failed (possibly related to argument 'maxclients') - \
                 argument must be between 1 and 4294967295 inclusive",
            ),
            (
                "CONFIG SET timeout 5 bogus 1",
                "Unknown option or number of arguments for CONFIG SET - 'bogus'",
            ),
            (
                "CONFIG SET appendonly yes",
                "CONFIG SET failed (possibly related to argument 'appendonly') - \
                 with 'pool none' nothing is kept, so the only value is 'no'",
            ),
            ("CONFIG SET timeout 5 maxclients", "syntax error"),
            ("CONFIG SET timeout", "wrong number of arguments for 'config|set' command"),
            ("CONFIG REWRITE", "The server is running without a config file"),
        ] {
            assert_eq!(fixture.call(client, request), format!("-ERR {line}\r\n"), "{request}");
        }
        assert_eq!(
            fixture.call(client, "CONFIG GET timeout"),
            "*2\r\n$7\r\ntimeout\r\n$3\r\n300\r\n"
        );
    }

    #[test]
    fn config_rewrite_saves_the_current_configuration() {
        // The file has the new values and keeps its comments. An unwritable path gives Redis'
        // error.
        let path =
            std::env::temp_dir().join(format!("eagle-config-rewrite-{}.conf", std::process::id()));
        std::fs::write(&path, "# ours\ntimeout 300\n").unwrap();
        let named = |path: String| Config { config_file: path, ..Config::default() };
        let mut fixture = TestNode::new(2, named(path.display().to_string()));
        let client = fixture.connect(1);
        assert_eq!(fixture.call(client, "CONFIG SET timeout 7 maxclients 50 hz 20"), "+OK\r\n");
        assert_eq!(fixture.call(client, "CONFIG REWRITE"), "+OK\r\n");
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert_eq!(
            text,
            "# ours\ntimeout 7\n\n# Generated by CONFIG REWRITE\nmaxclients 50\nhz 20\n"
        );
        let mut fixture = TestNode::new(1, named("/proc/nowhere/eagle.conf".to_owned()));
        let client = fixture.connect(0);
        let line = "-ERR Rewriting config file: No such file or directory\r\n";
        assert_eq!(fixture.call(client, "CONFIG REWRITE"), line);
    }

    #[test]
    fn resetstat_clears_the_counters_of_all_cores() {
        // Afterwards INFO counts only the reset itself and later commands.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        for key in 0..20 {
            fixture.call(other, &format!("GET key{key}"));
        }
        assert!(fixture.call(one, "INFO stats").contains("keyspace_misses:20\r\n"));
        assert_eq!(fixture.call(one, "CONFIG RESETSTAT"), "+OK\r\n");
        let stats = fixture.call(one, "INFO all");
        for line in ["keyspace_misses:0", "total_connections_received:0"] {
            assert!(stats.contains(&format!("{line}\r\n")), "{line} of {stats}");
        }
        assert!(!stats.contains("cmdstat_get:"), "{stats}");
    }
}
