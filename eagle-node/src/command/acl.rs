//! The ACL command: creates, lists and dry-runs users, and shows the log of denied requests.
//!
//! The core that receives a change applies it once to the published configuration. Each core then
//! adopts it, and the reply is sent when all have. The ACL file is read and written by a background
//! job, as for `CONFIG REWRITE`.

use eagle_resp::{Args, Reply};
use eagle_shard::{
    command::args::{self, is},
    error::Error,
};

use crate::{
    acl::{
        DEFAULT_USER, Denied, SetError, User,
        log::{Entry, merged},
        selector::{self, Selector},
    },
    config::Config,
    core::{
        Core,
        call::{
            Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, follow,
            help as write_help, merge_ok, refuse, refuse_count,
        },
        jobs::Task,
    },
    table::{Found, find, rows},
};

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("acl|cat", NodeRun::Here(cat)),
    ("acl|deluser", NodeRun::Every { begin: deluser_begin, each: follow, merge: deluser_merge }),
    ("acl|dryrun", NodeRun::Here(dryrun)),
    ("acl|genpass", NodeRun::Here(genpass)),
    ("acl|getuser", NodeRun::Here(getuser)),
    ("acl|help", NodeRun::Here(help)),
    ("acl|list", NodeRun::Here(list)),
    ("acl|load", NodeRun::Every { begin: load_begin, each: follow, merge: merge_ok }),
    ("acl|log", NodeRun::Every { begin: log_begin, each: log_each, merge: log_merge }),
    ("acl|save", NodeRun::Every { begin: save_begin, each: follow, merge: merge_ok }),
    ("acl|setuser", NodeRun::Every { begin: setuser_begin, each: follow, merge: merge_ok }),
    ("acl|users", NodeRun::Here(users)),
    ("acl|whoami", NodeRun::Here(whoami)),
];

const HELP: &[&str] = &[
    "CAT [<category>]",
    "    List all commands that belong to <category>, or all command categories",
    "    when no category is specified.",
    "DELUSER <username> [<username> ...]",
    "    Delete a list of users.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Returns whether the user can execute the given command without executing the command.",
    "GETUSER <username>",
    "    Get the user's details.",
    "GENPASS [<bits>]",
    "    Generate a secure 256-bit user password. The optional `bits` argument can",
    "    be used to specify a different size.",
    "LIST",
    "    Show users details in config file format.",
    "LOAD",
    "    Reload users from the ACL file.",
    "LOG [<count> | RESET]",
    "    Show the ACL log entries.",
    "SAVE",
    "    Save the current config to the ACL file.",
    "SETUSER <username> <attribute> [<attribute> ...]",
    "    Create or modify a user with the specified attributes.",
    "USERS",
    "    List all the registered usernames.",
    "WHOAMI",
    "    Return the current connection username.",
];

/// The default number of entries that `ACL LOG` shows.
const LOG_COUNT: i64 = 10;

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
    let lines = core.config().acl.lines();
    call.reply.array(lines.len());
    lines.iter().for_each(|line| call.reply.bulk(line));
    Ok(())
}

fn cat(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let Some(name) = call.args.get(2) else {
        call.reply.array(selector::CATEGORIES.len());
        selector::CATEGORIES.iter().for_each(|name| call.reply.bulk(name.as_bytes()));
        return Ok(());
    };
    if call.args.len() > 3 {
        refuse_count(core, call, "ACL");
        return Ok(());
    }
    let Some(category) = selector::category(name) else {
        let line = [b"ERR Unknown category '", &name[..name.len().min(128)], b"'"].concat();
        refuse(core, call, &line);
        return Ok(());
    };
    let all = rows().flat_map(|row| std::iter::once(row).chain(&row.rows));
    let found: Vec<_> = all.filter(|row| selector::is_in(row.spec, category)).collect();
    call.reply.array(found.len());
    found.iter().for_each(|row| call.reply.bulk(row.spec.name.as_bytes()));
    Ok(())
}

fn getuser(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    match core.config().acl.user(&call.args[2]) {
        Some(user) => describe(user, &mut call.reply),
        None => call.reply.null(),
    }
    Ok(())
}

fn describe(user: &User, reply: &mut Reply<'_>) {
    reply.map(3 + facts(user.root()));
    reply.bulk(b"flags");
    let flags = user.flags();
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    reply.array(user.passwords().len());
    user.passwords().iter().for_each(|hash| reply.bulk(hash.to_string().as_bytes()));
    describe_selector(user.root(), reply);
    reply.bulk(b"selectors");
    reply.array(user.others().len());
    for other in user.others() {
        reply.map(facts(other));
        describe_selector(other, reply);
    }
}

/// The number of map entries that describe a selector. Databases are listed only if they are
/// restricted, because Redis clients do not know that field.
fn facts(selector: &Selector) -> usize {
    if selector.databases_text().is_some() { 4 } else { 3 }
}

/// Writes the map entries of a selector.
fn describe_selector(selector: &Selector, reply: &mut Reply<'_>) {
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

fn genpass(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    const BITS: i64 = 256;
    const BITS_MAX: i64 = 4096;
    const WRONG: &str = "ERR ACL GENPASS argument must be the number of bits for the output \
                         password, a positive number up to 4096";
    if call.args.len() > 3 {
        refuse_count(core, call, "ACL");
        return Ok(());
    }
    let bits = call.args.get(2).map_or(Ok(BITS), args::integer)?;
    if !(1..=BITS_MAX).contains(&bits) {
        return Err(Error::Line(WRONG));
    }
    let digits = (bits as usize).div_ceil(4);
    let mut bytes = vec![0; digits.div_ceil(2)];
    if getrandom::fill(&mut bytes).is_err() {
        return Err(Error::Line("ERR the system has no random bytes"));
    }
    let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    call.reply.bulk(&text.as_bytes()[..digits]);
    Ok(())
}

fn dryrun(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let Some(user) = core.config().acl.user(&call.args[2]).cloned() else {
        let line = [b"ERR User '", &call.args[2], b"' not found"].concat();
        refuse(core, call, &line);
        return Ok(());
    };
    let args = call.args.from(3);
    let Found::Row(row) = find(args) else {
        let line = [b"ERR Command '", &args[0], b"' not found"].concat();
        refuse(core, call, &line);
        return Ok(());
    };
    if !row.spec.takes(args.len()) {
        return Err(Error::Arity(row.spec.name));
    }
    let user_has_no = [b"User ", user.name(), b" has no permissions to "].concat();
    match user.check(row, args, call.session.db, core.shard().catalog()) {
        // Redis checks options only when the command runs.
        Ok(()) | Err(Denied::Option(_)) => call.reply.ok(),
        Err(Denied::Command) => {
            call.reply.bulk_parts(&[
                &user_has_no,
                b"run the '",
                row.spec.name.as_bytes(),
                b"' command",
            ]);
        }
        Err(Denied::Database(db)) => {
            let db = db.map_or_else(|| "all databases".to_owned(), |db| format!("database {db}"));
            call.reply.bulk_parts(&[&user_has_no, b"access ", db.as_bytes()]);
        }
        Err(Denied::Key(index)) => {
            call.reply.bulk_parts(&[&user_has_no, b"access the '", &args[index], b"' key"]);
        }
        Err(Denied::Index) => {
            call.reply.bulk_parts(&[&user_has_no, b"access the keys of the index"]);
        }
        Err(Denied::Channel(index)) => {
            call.reply.bulk_parts(&[&user_has_no, b"access the '", &args[index], b"' channel"]);
        }
    }
    Ok(())
}

fn setuser_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let rules: Vec<&[u8]> = call.args.iter().skip(3).collect();
    let name = &call.args[2];
    let changed = core.shared().change_config(|present| {
        let acl = present.acl.with_user(name, &rules, present.new_channels())?;
        Ok(Config { acl: acl.into(), ..present.clone() })
    });
    let line = match changed {
        Ok(()) => return Ok(Begin::FanOut),
        Err(SetError::Name) => b"ERR Usernames can't contain spaces or null characters".to_vec(),
        Err(SetError::Parenthesis(word)) => {
            [b"ERR Unmatched parenthesis in acl selector starting at '", &word[..], b"'."].concat()
        }
        Err(SetError::Rule(rule, error)) => [
            b"ERR Error in ACL SETUSER modifier '",
            &rule[..],
            b"': ",
            error.to_string().as_bytes(),
        ]
        .concat(),
    };
    refuse(core, call, &line);
    Ok(Begin::Replied)
}

fn deluser_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let names: Vec<&[u8]> = call.args.iter().skip(2).collect();
    if names.contains(&DEFAULT_USER) {
        return Err(Error::Line("ERR The 'default' user cannot be removed"));
    }
    let deleted = std::cell::Cell::new(0);
    let changed = core.shared().change_config(|present| {
        let (acl, count) = present.acl.without(&names);
        deleted.set(count);
        Ok::<_, std::convert::Infallible>(Config { acl: acl.into(), ..present.clone() })
    });
    match changed {
        Ok(()) => Ok(Begin::Noted(deleted.get() as i64)),
        Err(never) => match never {},
    }
}

fn deluser_merge(_: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.integer(call.note);
}

fn load_begin(core: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if core.config().aclfile.is_empty() {
        return Err(Error::Line(NO_FILE));
    }
    Ok(Begin::BackgroundJob(Task::LoadUsers, log_loaded))
}

fn log_loaded(config: &Config, _: Args<'_>) {
    tracing::info!("a client reloaded the users from {}", config.aclfile);
}

fn save_begin(core: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if core.config().aclfile.is_empty() {
        return Err(Error::Line(NO_FILE));
    }
    Ok(Begin::BackgroundJob(Task::SaveUsers, log_saved))
}

fn log_saved(config: &Config, _: Args<'_>) {
    tracing::info!("a client saved the users to {}", config.aclfile);
}

fn log_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if call.args.len() > 3 {
        refuse_count(core, call, "ACL");
        return Ok(Begin::Replied);
    }
    match call.args.get(2) {
        None => Ok(Begin::Noted(LOG_COUNT)),
        Some(word) if is(word, "RESET") => Ok(Begin::FanOut),
        Some(word) => Ok(Begin::Noted(args::integer(word)?)),
    }
}

fn resets(args: eagle_resp::Args<'_>) -> bool {
    args.get(2).is_some_and(|word| is(word, "RESET"))
}

fn log_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let id = core.id();
    let log = core.denials_mut();
    if resets(call.args) {
        log.clear();
        return CoreReport { core: id, part: Report::Done };
    }
    CoreReport { core: id, part: Report::Denials(log.entries()) }
}

fn log_merge(
    core: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    if resets(call.args) {
        return reply.ok();
    }
    let entries = |report: CoreReport| match report.part {
        Report::Denials(entries) => entries,
        other => unreachable!("expected ACL denials, got {other:?}"),
    };
    let len_max = usize::try_from(core.config().acllog_max_len).unwrap_or(usize::MAX);
    let count = usize::try_from(call.note).unwrap_or(0).min(len_max);
    let entries = merged(reports.into_iter().map(entries).collect(), count);
    reply.array(entries.len());
    for entry in &entries {
        describe_entry(entry, call.now.unix.0, reply);
    }
}

fn describe_entry(entry: &Entry, now_ms: u64, reply: &mut Reply<'_>) {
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
    use super::super::trial::{Client, Trial};
    use crate::config::Config;

    const DENIED: &str = "-NOPERM User u has no permissions to run the 'get' command\r\n";

    fn all(trial: &mut Trial, client: Client, requests: &[(&str, &str)]) {
        for (request, reply) in requests {
            assert_eq!(trial.ask(client, request), format!("{reply}\r\n"), "{request}");
        }
    }

    #[test]
    fn a_user_is_the_same_on_all_cores() {
        // The user is created on one core, authenticates on the other, and is changed and deleted
        // while connected. It is counted and listed by name.
        let mut trial = Trial::new(2, Config::default());
        let (admin, user) = (trial.connect(0), trial.connect(1));
        all(&mut trial, admin, &[("ACL SETUSER u on >pw ~x +get +acl|whoami", "+OK")]);
        all(&mut trial, user, &[("AUTH u pw", "+OK"), ("ACL WHOAMI", "$1\r\nu"), ("GET x", "$-1")]);
        all(
            &mut trial,
            user,
            &[("GET y", "-NOPERM No permissions to access a key"), ("NOSUCH", NOSUCH)],
        );
        all(&mut trial, admin, &[("ACL SETUSER u -get", "+OK")]);
        assert_eq!(trial.ask(user, "GET x"), DENIED);
        assert!(trial.ask(admin, "CLIENT LIST").contains(" user=u "));
        all(
            &mut trial,
            admin,
            &[("CLIENT KILL USER nobody", "-ERR No such user 'nobody'"), ("ACL DELUSER u", ":1")],
        );
        assert!(trial.is_closed(user) && !trial.is_closed(admin));
    }

    const NOSUCH: &str = "-ERR unknown command 'NOSUCH', with args beginning with: ";

    #[test]
    fn what_two_cores_deny_is_one_entry() {
        // The denials are counted together and show the latest client. RESET clears all cores.
        let mut trial = Trial::new(2, Config::default());
        let (admin, one, other) = (trial.connect(0), trial.connect(0), trial.connect(1));
        all(&mut trial, admin, &[("ACL SETUSER u on nopass", "+OK")]);
        for client in [one, other, other] {
            all(&mut trial, client, &[("AUTH u x", "+OK")]);
            assert_eq!(trial.ask(client, "GET x"), DENIED);
            trial.advance(10);
        }
        let log = trial.ask(admin, "ACL LOG");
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
        all(&mut trial, admin, &[("ACL LOG RESET", "+OK"), ("ACL LOG", "*0"), ("ACL LOG 0", "*0")]);
    }

    #[test]
    fn who_guesses_is_not_listened_to() {
        // With a limit of three failures per minute per user and address, even the right password
        // is then rejected, on any core or connection. Authenticated clients and other users are
        // unaffected. The stats count all failures, including repeats of the same wrong password.
        let config = Config { auth_failures_per_minute: 3, ..Config::default() };
        let config = config.with(&[(b"requirepass", b"secret")], true).unwrap();
        let mut trial = Trial::new(2, config);
        let (one, other) = (trial.connect(0), trial.connect(1));
        let wrong = "-WRONGPASS invalid username-password pair or user is disabled.";
        let too_often = "-ERR too many failed authentications from this address, try again later";
        all(&mut trial, one, &[("AUTH secret", "+OK")]);
        all(&mut trial, other, &[("AUTH a", wrong), ("AUTH a", wrong), ("AUTH default b", wrong)]);
        all(&mut trial, one, &[("ACL SETUSER app on nopass", "+OK")]);
        all(
            &mut trial,
            other,
            &[("AUTH a", wrong), ("HELLO 3 AUTH default c", wrong), ("AUTH app x", "+OK")],
        );
        let next = trial.connect(0);
        for client in [other, next] {
            all(&mut trial, client, &[("AUTH secret", too_often)]);
        }
        all(&mut trial, one, &[("PING", "+PONG")]);
        let counted = trial.ask(one, "INFO stats");
        assert!(
            counted.contains("\r\nacl_access_denied_auth:7\r\n"),
            "rate-limited attempts count: {counted}"
        );
        trial.advance(20_001);
        all(&mut trial, next, &[("AUTH secret", "+OK"), ("PING", "+PONG")]);
    }

    #[test]
    fn the_password_of_the_default_user_is_that_of_requirepass() {
        // Either command sets it. If the default user has `nopass`, clients need not authenticate.
        // If it is off, no client can.
        let mut trial = Trial::new(2, Config::default());
        let admin = trial.connect(0);
        all(&mut trial, admin, &[("CONFIG SET requirepass one", "+OK")]);
        let late = trial.connect(1);
        let (noauth, ok) = ("-NOAUTH Authentication required.", "+OK");
        all(
            &mut trial,
            late,
            &[("PING", noauth), ("AUTH one", ok), ("RESET", "+RESET"), ("PING", noauth)],
        );
        all(&mut trial, admin, &[("ACL SETUSER default >two", ok)]);
        all(
            &mut trial,
            late,
            &[("AUTH two", ok), ("RESET", "+RESET"), ("AUTH one", ok), ("RESET", "+RESET")],
        );
        all(&mut trial, admin, &[("ACL SETUSER default nopass", ok)]);
        all(&mut trial, late, &[("PING", "+PONG")]);
        all(&mut trial, admin, &[("ACL SETUSER default off", ok)]);
        all(&mut trial, late, &[("PING", noauth)]);
        all(
            &mut trial,
            admin,
            &[
                ("PING", "+PONG"),
                ("CONFIG GET requirepass", "*2\r\n$11\r\nrequirepass\r\n$3\r\none"),
            ],
        );
    }

    #[test]
    fn commands_that_were_renamed_are_called_so() {
        // Clients use the new names; ACL rules and errors use the original ones.
        let renamed =
            vec![(b"get".to_vec(), b"fetch".to_vec()), (b"FLUSHALL".to_vec(), Vec::new())];
        let mut trial = Trial::new(2, Config { renamed, ..Config::default() });
        let client = trial.connect(0);
        let unknown =
            |name: &str| format!("-ERR unknown command '{name}', with args beginning with: ");
        all(
            &mut trial,
            client,
            &[("SET x 1", "+OK"), ("Fetch x", "$1\r\n1"), ("FLUSHALL", &unknown("FLUSHALL"))],
        );
        all(&mut trial, client, &[("ACL SETUSER u on nopass", "+OK"), ("AUTH u x", "+OK")]);
        assert_eq!(trial.ask(client, "fetch x"), DENIED);
    }

    #[test]
    fn without_a_file_there_is_nothing_to_load() {
        // Loading an invalid file changes nothing.
        let path = std::env::temp_dir().join(format!("eagle-users-{}.acl", std::process::id()));
        let mut trial =
            Trial::new(2, Config { aclfile: path.display().to_string(), ..Config::default() });
        let admin = trial.connect(0);
        std::fs::write(&path, "user a on nopass ~* +@all\nuser b off\n").unwrap();
        let user = trial.connect(1);
        all(&mut trial, admin, &[("ACL SETUSER c on nopass", "+OK")]);
        all(&mut trial, user, &[("AUTH c x", "+OK")]);
        all(
            &mut trial,
            admin,
            &[("ACL LOAD", "+OK"), ("ACL USERS", "*3\r\n$1\r\na\r\n$1\r\nb\r\n$7\r\ndefault")],
        );
        assert!(trial.is_closed(user), "its user is not in the file");
        std::fs::write(&path, "user a foo\n").unwrap();
        assert!(trial.ask(admin, "ACL LOAD").starts_with("-ERR "));
        all(&mut trial, admin, &[("ACL SETUSER b +get", "+OK"), ("ACL SAVE", "+OK")]);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let b = "user b off sanitize-payload resetchannels -@all +get\n";
        let lines = "user a on nopass sanitize-payload ~* resetchannels +@all\n".to_owned() + b;
        assert_eq!(text, lines + "user default on nopass sanitize-payload ~* &* +@all\n");
    }
}
