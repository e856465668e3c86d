//! The ACL command: creates, lists and dry-runs users, and shows the log of denied requests.
//!
//! The core that receives a change applies it once to the published configuration. Each core then
//! adopts it, and the reply is sent when all have. The ACL file is read and written by a background
//! job, as for `CONFIG REWRITE`. With `cluster-share-users`, a job makes each change for all nodes.

use eagle_resp::Reply;
use eagle_shard::{
    command::args::{self, is_keyword},
    error::Error,
};

use crate::{
    acl::{
        AclDenial, AclUser, AuthorChanged, DEFAULT_USER,
        log::AclLogEntry,
        selector::{self, AclSelector},
    },
    config::Config,
    core::{
        Core,
        author::ChangeAuthor,
        call::{
            CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok,
            reload_config_on_core, reply_help as write_help, reply_subcommand_arity_error,
        },
        jobs::{JobTask, SharedChange},
        rpc::report::{CoreReport, ReportPayload},
        users,
    },
    table::{FoundCommand, find, rows},
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("acl|cat", NodeHandler::Local(cat)),
    (
        "acl|deluser",
        NodeHandler::AllCores {
            begin: deluser_begin,
            per_core: users::load_change,
            merge: deluser_merge,
        },
    ),
    ("acl|dryrun", NodeHandler::Local(dryrun)),
    ("acl|genpass", NodeHandler::Local(genpass)),
    ("acl|getuser", NodeHandler::Local(getuser)),
    ("acl|help", NodeHandler::Local(help)),
    ("acl|list", NodeHandler::Local(list)),
    (
        "acl|load",
        NodeHandler::AllCores { begin: load_begin, per_core: users::load_change, merge: merge_ok },
    ),
    // Such a handler waits for the earlier commands of its pipeline, which other cores may deny.
    ("acl|log", NodeHandler::AllCores { begin: log, per_core: log_each, merge: merge_ok }),
    (
        "acl|save",
        NodeHandler::AllCores {
            begin: save_begin,
            per_core: reload_config_on_core,
            merge: merge_ok,
        },
    ),
    (
        "acl|setuser",
        NodeHandler::AllCores {
            begin: setuser_begin,
            per_core: users::load_change,
            merge: merge_ok,
        },
    ),
    ("acl|users", NodeHandler::Local(users)),
    ("acl|whoami", NodeHandler::Local(whoami)),
];

const HELP: &[&str] = &[
    "CAT [<category>]",
    "    Lists the commands of a category, or the categories themselves.",
    "DELUSER <username> [<username> ...]",
    "    Removes users. Clients logged in as one of them are disconnected.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Checks whether a user would be allowed to run a command.",
    "GETUSER <username>",
    "    Shows a user's flags, password hashes and permissions.",
    "GENPASS [<bits>]",
    "    Returns random hexadecimal digits for use as a password. The default is 256 bits.",
    "LIST",
    "    Returns one line per user, with the rules that define it.",
    "LOAD",
    "    Replaces all users with those in 'aclfile'.",
    "LOG [<count> | RESET]",
    "    Shows or clears the log of denied commands and failed logins.",
    "SAVE",
    "    Writes all users to 'aclfile'.",
    "SETUSER <username> <attribute> [<attribute> ...]",
    "    Applies rules to a user, which is created if it is new.",
    "USERS",
    "    Returns the user names.",
    "WHOAMI",
    "    Tells which user this client is logged in as.",
];

/// The default number of entries that `ACL LOG` shows.
const DEFAULT_LOG_COUNT: i64 = 10;

const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. You may want \
                       to specify users via the ACL SETUSER command and then issue a CONFIG \
                       REWRITE (assuming you have a Redis configuration file set) in order to \
                       store users in the Redis configuration.";

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("ACL", HELP, &mut call.reply);
    Ok(())
}

fn whoami(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.reply.bulk(call.session.user.name());
    Ok(())
}

fn users(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let users = core.config().acl.users();
    call.reply.array(users.len());
    users.for_each(|user| call.reply.bulk(user.name()));
    Ok(())
}

fn list(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let lines = core.config().acl.config_lines();
    call.reply.array(lines.len());
    lines.iter().for_each(|line| call.reply.bulk(line));
    Ok(())
}

fn cat(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let Some(name) = call.args.get(2) else {
        call.reply.array(selector::categories().count());
        selector::categories().for_each(|name| call.reply.bulk(name.as_bytes()));
        return Ok(());
    };
    if call.args.len() > 3 {
        reply_subcommand_arity_error(call, "ACL");
        return Ok(());
    }
    let Some(category) = selector::category(name) else {
        let line = [b"ERR Unknown category '", &name[..name.len().min(128)], b"'"].concat();
        call.reply.error_bytes(&line);
        return Ok(());
    };
    let all_commands = rows().flat_map(|row| std::iter::once(row).chain(&row.subcommands));
    let found: Vec<_> =
        all_commands.filter(|row| selector::is_in_category(row.spec, category)).collect();
    call.reply.array(found.len());
    found.iter().for_each(|row| call.reply.bulk(row.spec.name.as_bytes()));
    Ok(())
}

fn getuser(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    match core.config().acl.user(&call.args[2]) {
        Some(user) => describe_user(user, &mut call.reply),
        None => call.reply.null(),
    }
    Ok(())
}

fn describe_user(user: &AclUser, reply: &mut Reply<'_>) {
    reply.map(3 + selector_field_count(user.root_selector()));
    reply.bulk(b"flags");
    let flags = user.flags();
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    reply.array(user.passwords().len());
    user.passwords().iter().for_each(|hash| reply.bulk(hash.to_string().as_bytes()));
    describe_selector(user.root_selector(), reply);
    reply.bulk(b"selectors");
    reply.array(user.extra_selectors().len());
    for other in user.extra_selectors() {
        reply.map(selector_field_count(other));
        describe_selector(other, reply);
    }
}

/// The number of map entries that describe a selector. Databases are listed only if they are
/// restricted, because Redis clients do not know that field.
fn selector_field_count(selector: &AclSelector) -> usize {
    if selector.databases_text().is_some() { 4 } else { 3 }
}

/// Writes the map entries of a selector.
fn describe_selector(selector: &AclSelector, reply: &mut Reply<'_>) {
    let texts = [selector.commands_text(), selector.keys_text(), selector.channels_text()];
    for (name, text) in ["commands", "keys", "channels"].into_iter().zip(texts) {
        reply.bulk(name.as_bytes());
        reply.bulk(&text);
    }
    if let Some(databases) = selector.databases_text() {
        reply.bulk(b"databases");
        reply.bulk(databases.as_bytes());
    }
}

fn genpass(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    const BITS: i64 = 256;
    const BITS_MAX: i64 = 4096;
    const INVALID_BITS: &str = "ERR ACL GENPASS argument must be the number of bits for the output \
                         password, a positive number up to 4096";
    if call.args.len() > 3 {
        reply_subcommand_arity_error(call, "ACL");
        return Ok(());
    }
    let bits = call.args.get(2).map_or(Ok(BITS), args::integer)?;
    if !(1..=BITS_MAX).contains(&bits) {
        return Err(Error::Message(INVALID_BITS));
    }
    let digits = (bits as usize).div_ceil(4);
    let mut bytes = vec![0; digits.div_ceil(2)];
    if getrandom::fill(&mut bytes).is_err() {
        return Err(Error::Message("ERR the system has no random bytes"));
    }
    let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    call.reply.bulk(&text.as_bytes()[..digits]);
    Ok(())
}

fn dryrun(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let Some(user) = core.config().acl.user(&call.args[2]).cloned() else {
        let line = [b"ERR User '", &call.args[2], b"' not found"].concat();
        call.reply.error_bytes(&line);
        return Ok(());
    };
    let args = call.args.from(3);
    let FoundCommand::Command(row) = find(args) else {
        let line = [b"ERR Command '", &args[0], b"' not found"].concat();
        call.reply.error_bytes(&line);
        return Ok(());
    };
    if !row.spec.accepts_argc(args.len()) {
        return Err(Error::Arity(row.spec.name));
    }
    let user_has_no = [b"User ", user.name(), b" has no permissions to "].concat();
    match user.check(row, args, call.session.db, core.shard().catalog()) {
        // Redis checks options that read other keys, such as `SORT BY`, only when the command runs.
        Ok(()) | Err(AclDenial::Option(_)) => call.reply.ok(),
        Err(AclDenial::Command) => {
            call.reply.bulk_parts(&[
                &user_has_no,
                b"run the '",
                row.spec.name.as_bytes(),
                b"' command",
            ]);
        }
        Err(AclDenial::Database(db)) => {
            let db = db.map_or_else(|| "all databases".to_owned(), |db| format!("database {db}"));
            call.reply.bulk_parts(&[&user_has_no, b"access ", db.as_bytes()]);
        }
        Err(AclDenial::Key(index)) => {
            call.reply.bulk_parts(&[&user_has_no, b"access the '", &args[index], b"' key"]);
        }
        Err(AclDenial::Index) => {
            call.reply.bulk_parts(&[&user_has_no, b"access the keys of the index"]);
        }
        Err(AclDenial::Channel(index)) => {
            call.reply.bulk_parts(&[&user_has_no, b"access the '", &args[index], b"' channel"]);
        }
    }
    Ok(())
}

fn setuser_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let rules: Vec<&[u8]> = call.args.iter().skip(3).collect();
    let name = &call.args[2];
    let with_user = |current: &Config| {
        ChangeAuthor::of(call).check(&current.acl).map_err(|error| error.error_line())?;
        let acl = current.acl.with_user(name, &rules, current.default_channel_access());
        Ok(Config { acl: acl.map_err(|error| error.error_line())?.into(), ..current.clone() })
    };
    let outcome = match core.config().cluster.shares_users() {
        true => {
            with_user(core.config()).map(|_| share(SharedChange::SetUser(call.args.from(2).into())))
        }
        false => core.shared().change_config(with_user).map(|()| StartOutcome::FanOut),
    };
    Ok(outcome.unwrap_or_else(|line: Vec<u8>| {
        call.reply.error_bytes(&line);
        StartOutcome::Replied
    }))
}

/// Makes a change on all nodes of the cluster or group.
pub(super) fn share(change: SharedChange) -> StartOutcome {
    StartOutcome::BackgroundJob(JobTask::Share(change))
}

fn deluser_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let names: Vec<&[u8]> = call.args.iter().skip(2).collect();
    if names.contains(&DEFAULT_USER) {
        return Err(Error::Message("ERR The 'default' user cannot be removed"));
    }
    if core.config().cluster.shares_users() {
        return Ok(share(SharedChange::DeleteUsers(call.args.from(2).into())));
    }
    let deleted = std::cell::Cell::new(0);
    let changed = core.shared().change_config(|current| {
        ChangeAuthor::of(call).check(&current.acl)?;
        let (acl, count) = current.acl.without_users(&names);
        deleted.set(count);
        Ok::<_, AuthorChanged>(Config { acl: acl.into(), ..current.clone() })
    });
    match changed {
        // The number reaches `deluser_merge` as `merge_arg`.
        Ok(()) => Ok(StartOutcome::FanOutWith(deleted.get() as i64)),
        Err(error) => {
            call.reply.error_bytes(error.error_line().as_bytes());
            Ok(StartOutcome::Replied)
        }
    }
}

fn deluser_merge(_: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.integer(call.merge_arg);
}

fn load_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if core.config().aclfile.is_empty() {
        return Err(Error::Message(NO_FILE));
    }
    Ok(match core.config().cluster.shares_users() {
        true => share(SharedChange::LoadUsers),
        false => StartOutcome::BackgroundJob(JobTask::LoadUsers(ChangeAuthor::of(call))),
    })
}

fn save_begin(core: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if core.config().aclfile.is_empty() {
        return Err(Error::Message(NO_FILE));
    }
    Ok(StartOutcome::BackgroundJob(JobTask::SaveUsers))
}

fn log(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.args.len() > 3 {
        reply_subcommand_arity_error(call, "ACL");
        return Ok(StartOutcome::Replied);
    }
    let count = match call.args.get(2) {
        None => DEFAULT_LOG_COUNT,
        Some(arg) if is_keyword(arg, "RESET") => {
            core.shared().acl_log().clear();
            call.reply.ok();
            return Ok(StartOutcome::Replied);
        }
        Some(arg) => args::integer(arg)?,
    };
    let entries = core.shared().acl_log().newest(usize::try_from(count).unwrap_or(0));
    call.reply.array(entries.len());
    for entry in &entries {
        describe_entry(entry, call.now.unix.0, &mut call.reply);
    }
    Ok(StartOutcome::Replied)
}

fn log_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn describe_entry(entry: &AclLogEntry, now_ms: u64, reply: &mut Reply<'_>) {
    let text = |name: &str, value: &[u8], reply: &mut Reply<'_>| {
        reply.bulk(name.as_bytes());
        reply.bulk(value);
    };
    reply.map(10);
    reply.bulk(b"count");
    reply.integer(entry.count as i64);
    text("reason", entry.reason.name().as_bytes(), reply);
    text("context", entry.context.name().as_bytes(), reply);
    text("object", &entry.object, reply);
    text("username", &entry.user, reply);
    reply.bulk(b"age-seconds");
    reply.double(now_ms.saturating_sub(entry.updated_ms) as f64 / 1000.0);
    text("client-info", &entry.client, reply);
    for (name, value) in [
        ("entry-id", entry.id),
        ("timestamp-created", entry.created_ms),
        ("timestamp-last-updated", entry.updated_ms),
    ] {
        reply.bulk(name.as_bytes());
        reply.integer(value as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_node::{TestClient, TestNode};
    use crate::{acl::Acl, config::Config};

    const DENIED: &str = "-NOPERM User u has no permissions to run the 'get' command\r\n";

    fn assert_replies(fixture: &mut TestNode, client: TestClient, requests: &[(&str, &str)]) {
        for (request, reply) in requests {
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
    }

    /// Changes users as the cluster thread does. Their names are deleted or set to these rules.
    fn adopt_users(fixture: &mut TestNode, users: &[(&str, &str)], is_late: bool) {
        fixture.advance(1);
        let changed = fixture.cores[0].shared().change_config(|config| {
            let mut acl = Acl::clone(&config.acl);
            for (name, rules) in users {
                let (line, name) = (format!("user {name} {rules}"), name.as_bytes());
                if *rules == "deleted" {
                    acl = acl.without_users(&[name]).0;
                } else {
                    acl.replace_user(name, line.as_bytes(), is_late.then_some(0)).unwrap();
                }
            }
            Ok::<_, ()>(Config { acl: acl.into(), ..config.clone() })
        });
        assert!(changed.is_ok());
        fixture.tick();
    }

    fn node_with_shared_users() -> TestNode {
        let settings: [(&[u8], &[u8]); 2] =
            [(b"cluster-share-users", b"yes"), (b"tls-auth-clients-user", b"URI")];
        TestNode::clustered(1, &settings)
    }

    #[test]
    fn a_late_change_closes_a_client_whose_certificate_names_another_user() {
        // It must not become the new user, and keep the monitor of the old one.
        for old in ["deleted", "off", "on +@all"] {
            let mut fixture = node_with_shared_users();
            adopt_users(&mut fixture, &[("old", "on +@all"), ("other", "on >pw +ping")], false);
            let [monitor, other] = [(); 2].map(|()| fixture.connect_with_uris(0, &["new", "old"]));
            assert_replies(&mut fixture, monitor, &[("MONITOR", "+OK")]);
            assert_replies(&mut fixture, other, &[("AUTH other pw", "+OK")]);
            adopt_users(&mut fixture, &[("new", "on +ping"), ("old", old)], true);
            assert!(fixture.is_closed(monitor) && !fixture.is_closed(other), "{old}");
        }
    }

    #[test]
    fn such_a_client_is_closed_after_its_running_script() {
        // It gets the script's reply first.
        let mut fixture = node_with_shared_users();
        adopt_users(&mut fixture, &[("old", "on ~* +@all")], false);
        let (operator, client) =
            (fixture.connect(0), fixture.connect_with_uris(0, &["new", "old"]));
        assert_replies(&mut fixture, operator, &[("CONFIG SET busy-reply-threshold 1", "+OK")]);
        assert_eq!(fixture.send(client, b"EVAL_RO 'while true do end' 0\r\n".to_vec()), "");
        fixture.advance(2);
        adopt_users(&mut fixture, &[("new", "on +ping")], true);
        assert!(!fixture.is_closed(client));
        assert_replies(&mut fixture, operator, &[("SCRIPT KILL", "+OK")]);
        assert!(fixture.read(client).contains("killed"));
        assert!(fixture.is_closed(client));
    }

    #[test]
    fn a_late_change_is_compared_with_a_certificate_only_once() {
        // As in Redis, a client stays logged in when its user is disabled later.
        let mut fixture = node_with_shared_users();
        adopt_users(&mut fixture, &[("first", "on +@all")], false);
        let client = fixture.connect_with_uris(0, &["first", "second"]);
        adopt_users(&mut fixture, &[("second", "on +@all")], true);
        adopt_users(&mut fixture, &[("first", "off +@all")], false);
        assert_replies(&mut fixture, client, &[("ACL WHOAMI", "$5\r\nfirst")]);
    }

    #[test]
    fn a_directive_is_set_only_while_the_users_are_confirmed() {
        // The command waits for them, but not for ever.
        let mut fixture = node_with_shared_users();
        let client = fixture.connect(0);
        let confirm = |fixture: &TestNode| {
            fixture.cores[0].shared().cluster.confirm_users_until(fixture.now.mono_us + 1_000);
        };
        confirm(&fixture);
        assert_replies(&mut fixture, client, &[("CONFIG SET masterauth first", "+OK")]);
        fixture.advance(1);
        assert_eq!(fixture.call(client, "CONFIG SET primaryauth second"), "");
        // The confirmation has expired when the command is tried again, but covers its arrival.
        confirm(&fixture);
        fixture.advance(100);
        fixture.tick();
        assert_eq!(fixture.read(client), "+OK\r\n");
        assert_eq!(fixture.call(client, "CONFIG SET timeout 5"), "");
        fixture.advance(9_000);
        fixture.tick();
        assert!(fixture.read(client).contains("not caught up"));
    }

    #[test]
    fn a_user_is_the_same_on_all_cores() {
        // The user is created on one core, authenticates on the other, and is changed and deleted
        // while connected. It is counted and listed by name.
        let mut fixture = TestNode::new(2, Config::default());
        let (admin, user) = (fixture.connect(0), fixture.connect(1));
        assert_replies(&mut fixture, admin, &[("ACL SETUSER u on >pw ~x +get +acl|whoami", "+OK")]);
        assert_replies(
            &mut fixture,
            user,
            &[("AUTH u pw", "+OK"), ("ACL WHOAMI", "$1\r\nu"), ("GET x", "$-1")],
        );
        assert_replies(
            &mut fixture,
            user,
            &[("GET y", "-NOPERM No permissions to access a key"), ("NOSUCH", NOSUCH)],
        );
        assert_replies(&mut fixture, admin, &[("ACL SETUSER u -get", "+OK")]);
        assert_eq!(fixture.call(user, "GET x"), DENIED);
        assert!(fixture.call(admin, "CLIENT LIST").contains(" user=u "));
        assert_replies(
            &mut fixture,
            admin,
            &[("CLIENT KILL USER nobody", "-ERR No such user 'nobody'"), ("ACL DELUSER u", ":1")],
        );
        assert!(fixture.is_closed(user) && !fixture.is_closed(admin));
    }

    const NOSUCH: &str = "-ERR unknown command 'NOSUCH', with args beginning with: ";

    #[test]
    fn denials_on_two_cores_merge_into_one_entry() {
        // The denials are counted together and show the latest client. RESET clears all cores.
        let mut fixture = TestNode::new(2, Config::default());
        let (admin, one, other) = (fixture.connect(0), fixture.connect(0), fixture.connect(1));
        assert_replies(&mut fixture, admin, &[("ACL SETUSER u on nopass", "+OK")]);
        for client in [one, other, other] {
            assert_replies(&mut fixture, client, &[("AUTH u x", "+OK")]);
            assert_eq!(fixture.call(client, "GET x"), DENIED);
            fixture.advance(10);
        }
        let log = fixture.call(admin, "ACL LOG");
        assert!(
            log.starts_with("*1\r\n*20\r\n$5\r\ncount\r\n:3\r\n$6\r\nreason\r\n$7\r\ncommand\r\n"),
            "{log}"
        );
        assert!(
            log.contains("$6\r\nobject\r\n$3\r\nget\r\n")
                && log.contains("id=3 ")
                && log.contains("$4\r\n0.01\r\n"),
            "{log}"
        );
        assert_replies(
            &mut fixture,
            admin,
            &[("ACL LOG RESET", "+OK"), ("ACL LOG", "*0"), ("ACL LOG 0", "*0")],
        );
    }

    #[test]
    fn repeated_auth_failures_are_rate_limited() {
        // With a limit of three failures per minute per user and address, even the right password
        // is then rejected, on any core or connection. Authenticated clients and other users are
        // unaffected. The stats count all failures, including repeats of the same wrong password.
        let config = Config { auth_failures_per_minute: 3, ..Config::default() };
        let config = config.with_changes(&[(b"requirepass", b"secret")], true).unwrap();
        let mut fixture = TestNode::new(2, config);
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        let wrong = "-WRONGPASS invalid username-password pair or user is disabled.";
        let too_often = "-ERR too many failed authentications from this address, try again later";
        assert_replies(&mut fixture, one, &[("AUTH secret", "+OK")]);
        assert_replies(
            &mut fixture,
            other,
            &[("AUTH a", wrong), ("AUTH a", wrong), ("AUTH default b", wrong)],
        );
        assert_replies(&mut fixture, one, &[("ACL SETUSER app on nopass", "+OK")]);
        assert_replies(
            &mut fixture,
            other,
            &[("AUTH a", wrong), ("HELLO 3 AUTH default c", wrong), ("AUTH app x", "+OK")],
        );
        let next = fixture.connect(0);
        for client in [other, next] {
            assert_replies(&mut fixture, client, &[("AUTH secret", too_often)]);
        }
        assert_replies(&mut fixture, one, &[("PING", "+PONG")]);
        let stats = fixture.call(one, "INFO stats");
        assert!(
            stats.contains("\r\nacl_access_denied_auth:7\r\n"),
            "rate-limited attempts count: {stats}"
        );
        fixture.advance(20_001);
        assert_replies(&mut fixture, next, &[("AUTH secret", "+OK"), ("PING", "+PONG")]);
    }

    #[test]
    fn the_password_of_the_default_user_is_that_of_requirepass() {
        // Either command sets it. If the default user has `nopass`, clients need not authenticate.
        // If it is off, no client can.
        let mut fixture = TestNode::new(2, Config::default());
        let admin = fixture.connect(0);
        assert_replies(&mut fixture, admin, &[("CONFIG SET requirepass one", "+OK")]);
        let late = fixture.connect(1);
        let (noauth, ok) = ("-NOAUTH Authentication required.", "+OK");
        assert_replies(
            &mut fixture,
            late,
            &[("PING", noauth), ("AUTH one", ok), ("RESET", "+RESET"), ("PING", noauth)],
        );
        assert_replies(&mut fixture, admin, &[("ACL SETUSER default >two", ok)]);
        assert_replies(
            &mut fixture,
            late,
            &[("AUTH two", ok), ("RESET", "+RESET"), ("AUTH one", ok), ("RESET", "+RESET")],
        );
        assert_replies(&mut fixture, admin, &[("ACL SETUSER default nopass", ok)]);
        assert_replies(&mut fixture, late, &[("PING", "+PONG")]);
        assert_replies(&mut fixture, admin, &[("ACL SETUSER default off", ok)]);
        assert_replies(&mut fixture, late, &[("PING", noauth)]);
        assert_replies(
            &mut fixture,
            admin,
            &[
                ("PING", "+PONG"),
                ("CONFIG GET requirepass", "*2\r\n$11\r\nrequirepass\r\n$3\r\none"),
            ],
        );
    }

    #[test]
    fn renamed_commands_are_called_by_their_new_names() {
        // Clients use the new names; ACL rules and errors use the original ones.
        let renamed_commands =
            vec![(b"get".to_vec(), b"fetch".to_vec()), (b"FLUSHALL".to_vec(), Vec::new())];
        let mut fixture = TestNode::new(2, Config { renamed_commands, ..Config::default() });
        let client = fixture.connect(0);
        let unknown =
            |name: &str| format!("-ERR unknown command '{name}', with args beginning with: ");
        assert_replies(
            &mut fixture,
            client,
            &[("SET x 1", "+OK"), ("Fetch x", "$1\r\n1"), ("FLUSHALL", &unknown("FLUSHALL"))],
        );
        assert_replies(
            &mut fixture,
            client,
            &[("ACL SETUSER u on nopass", "+OK"), ("AUTH u x", "+OK")],
        );
        assert_eq!(fixture.call(client, "fetch x"), DENIED);
    }

    #[test]
    fn users_are_loaded_from_and_saved_to_the_acl_file() {
        // Loading an invalid file changes nothing.
        let path = std::env::temp_dir().join(format!("eagle-acl-save-{}.acl", std::process::id()));
        let mut fixture =
            TestNode::new(2, Config { aclfile: path.display().to_string(), ..Config::default() });
        let admin = fixture.connect(0);
        std::fs::write(&path, "user a on nopass ~* +@all\nuser b off\n").unwrap();
        let user = fixture.connect(1);
        assert_replies(&mut fixture, admin, &[("ACL SETUSER c on nopass", "+OK")]);
        assert_replies(&mut fixture, user, &[("AUTH c x", "+OK")]);
        assert_replies(
            &mut fixture,
            admin,
            &[("ACL LOAD", "+OK"), ("ACL USERS", "*3\r\n$1\r\na\r\n$1\r\nb\r\n$7\r\ndefault")],
        );
        assert!(fixture.is_closed(user), "its user is not in the file");
        std::fs::write(&path, "user a foo\n").unwrap();
        assert!(fixture.call(admin, "ACL LOAD").starts_with("-ERR "));
        assert_replies(&mut fixture, admin, &[("ACL SETUSER b +get", "+OK"), ("ACL SAVE", "+OK")]);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let b = "user b off sanitize-payload resetchannels -@all +get\n";
        let lines = "user a on nopass sanitize-payload ~* resetchannels +@all\n".to_owned() + b;
        assert_eq!(text, lines + "user default on nopass sanitize-payload ~* &* +@all\n");
    }

    #[test]
    fn shared_users_need_a_lease_even_without_replicas() {
        // After a stall the view still names a leader, although a user may have been deleted.
        for (shares, reply) in [("no", "+OK"), ("yes", "-CLUSTERDOWN")] {
            let mut fixture =
                TestNode::clustered(1, &[(b"cluster-share-users", shares.as_bytes())]);
            let client = fixture.connect(0);
            fixture.confirm_primary();
            assert_eq!(fixture.call(client, "SET b 1"), "+OK\r\n");
            fixture.advance(60_000);
            assert!(fixture.call(client, "SET b 2").starts_with(reply));
            for line in ["FLUSHALL", "KEYS *", "EVAL return(1) 0", "PUBLISH c m"] {
                let is_refused = fixture.call(client, line).starts_with("-CLUSTERDOWN");
                assert_eq!(is_refused, shares == "yes", "{line}");
            }
            assert_eq!(fixture.call(client, "PING"), "+PONG\r\n");
            fixture.confirm_primary();
            assert_eq!(fixture.call(client, "SET b 3"), "+OK\r\n");
        }
    }

    #[test]
    fn a_busy_core_keeps_its_blocked_clients_if_the_lease_was_renewed() {
        // Only the lease in the core's own copy of the view has expired.
        let mut fixture = TestNode::clustered(1, &[(b"cluster-share-users", b"yes")]);
        let (blocked, other) = (fixture.connect(0), fixture.connect(0));
        fixture.confirm_primary();
        assert_eq!(fixture.call(blocked, "BLPOP b 0"), "");
        fixture.advance(60_000);
        fixture.renew_lease();
        assert_eq!(fixture.call(other, "RPUSH b x"), ":1\r\n");
        assert_eq!(fixture.read(blocked), "*2\r\n$1\r\nb\r\n$1\r\nx\r\n");
    }
}
