//! MIGRATE: moves keys to another server without blocking a core.
//!
//! ```text
//!  the core locks the keys ─▶ DUMP here ─▶ RESTORE there ─▶ the core deletes and unlocks them
//! ```
//!
//! Other clients wait for the keys meanwhile, as they do in Redis, so each finds a key here until
//! it is deleted, and on the target afterwards. In a cluster the target accepts keys of a slot that
//! it is still importing (`RESTORE-ASKING`). Hashes with expiring fields are sent in Redis' format
//! and, if that is rejected, in Valkey's.
//!
//! Options and errors match those of Redis 7.2.

use std::{
    borrow::Cow,
    io, thread,
    time::{Duration, Instant},
};

use eagle_resp::{Args, RespValue, number};
use eagle_shard::{
    rdb::{ListpackForm, RdbTarget, convert_for_valkey, convert_listpacks},
    slot::SlotId,
};

use super::{SlotMigrator, error::MigrateCommandError};
use crate::{
    client::{
        ConnectionPurpose, LoopbackListeners, TlsConnectFn,
        connection::{ConnectionError, ServerConnection, TlsOptions},
    },
    config::Config,
    core::jobs::MigratedKeys,
    import::files::unix_ms,
    shared::SharedState,
};

/// Delay before retrying a target that has not yet learned of an election.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A key, its time to live in milliseconds, and its payload.
type DumpedKey<'k> = (&'k [u8], String, Vec<u8>);

/// The parsed arguments of MIGRATE.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MigrateOptions<'a> {
    host: &'a str,
    port: u16,
    keys: Vec<&'a [u8]>,
    database: i64,
    timeout: Duration,
    keeps_source: bool,
    replaces: bool,
    credentials: Vec<&'a [u8]>,
}

impl<'a> MigrateOptions<'a> {
    /// Parses the arguments.
    ///
    /// # Errors
    /// The error reply for the client.
    pub(crate) fn parse(args: Args<'a>) -> Result<Self, MigrateCommandError> {
        use MigrateCommandError::{InvalidInteger, KeyWithKeysOption, Syntax};
        let arg = |at: usize| args.get(at).unwrap_or_default();
        let (mut keeps_source, mut replaces, mut credentials, mut keys) =
            (false, false, Vec::new(), vec![arg(3)]);
        let mut at = 6;
        while let Some(option) = args.get(at) {
            let left = args.len() - at - 1;
            match option.to_ascii_uppercase().as_slice() {
                b"COPY" => keeps_source = true,
                b"REPLACE" => replaces = true,
                b"AUTH" if left >= 1 => {
                    credentials = vec![arg(at + 1)];
                    at += 1;
                }
                b"AUTH2" if left >= 2 => {
                    credentials = vec![arg(at + 1), arg(at + 2)];
                    at += 2;
                }
                b"KEYS" if !arg(3).is_empty() => return Err(KeyWithKeysOption),
                b"KEYS" if left >= 1 => {
                    keys = args.from(at + 1).iter().collect();
                    break;
                }
                _ => return Err(Syntax),
            }
            at += 1;
        }
        let host = std::str::from_utf8(arg(1)).map_err(|_| Syntax)?;
        let port = number::parse_i64(arg(2))
            .and_then(|port| u16::try_from(port).ok())
            .ok_or(InvalidInteger)?;
        let database = number::parse_i64(arg(4)).ok_or(InvalidInteger)?;
        let ms = number::parse_i64(arg(5)).ok_or(InvalidInteger)?;
        let timeout = Duration::from_millis(if ms <= 0 { 1000 } else { ms.unsigned_abs() });
        Ok(Self { host, port, keys, database, timeout, keeps_source, replaces, credentials })
    }
}

/// Sends keys of this database, which the client's command has locked. Returns false if none of
/// them exists. Records the keys that have `moved`, even if others fail. In a cluster, the
/// `migrator` adds their receipt.
///
/// # Errors
/// The error reply for the client.
pub(crate) fn migrate(
    listeners: &LoopbackListeners,
    shared: &SharedState,
    tls_connect: TlsConnectFn,
    database: u16,
    args: Args<'_>,
    (moved, migrator): (&MigratedKeys, Option<&SlotMigrator>),
) -> Result<bool, MigrateCommandError> {
    let (options, (_, config)) = (MigrateOptions::parse(args)?, shared.config());
    let mut dumped =
        dump_keys(listeners, database, &options.keys).map_err(MigrateCommandError::Loopback)?;
    let Some(&(first, ..)) = dumped.first() else { return Ok(false) };
    let is_member = config.cluster.is_enabled && may_be_member(shared, options.port);
    let mut target = connect(&options, is_member, &config, tls_connect)?;
    if is_member {
        fence_old_connections(&mut target, shared, options.timeout)?;
    }
    convert_streams(&mut target, &config, &mut dumped)?;
    let restore: &[u8] = if config.cluster.is_enabled { b"RESTORE-ASKING" } else { b"RESTORE" };
    let mut restored = Vec::new();
    let rejection = restore_keys(&mut target, (restore, options.replaces), &dumped, &mut restored);
    if !options.keeps_source {
        moved.get_or_init(|| restored.iter().copied().collect());
        let view = shared.cluster.view().filter(|_| config.cluster.is_enabled);
        if let Some(migrator) = migrator.filter(|_| !restored.is_empty()) {
            migrator.add_receipt(database.into(), restored, rejection.is_ok());
        }
        if let (Err(_), Some(view)) = (&rejection, view) {
            // After an I/O error keys may be on both nodes, so writes to the slot are refused until
            // that is repaired.
            shared.cluster.migrations.key_migrations.interrupt(&view, SlotId::of(first));
        }
    }
    rejection.map_err(|error| MigrateCommandError::from_io(&error))?.map_or(Ok(true), Err)
}

/// Dumps the keys that exist, over an in-process connection to core 0 that may use the keys which
/// the client's command has locked.
fn dump_keys<'k>(
    listeners: &LoopbackListeners,
    database: u16,
    keys: &[&'k [u8]],
) -> io::Result<Vec<DumpedKey<'k>>> {
    let mut local = ServerConnection::loopback(listeners.connect_holding_locks(0)?);
    local.call(&[b"SELECT", database.to_string().as_bytes()])?;
    for key in keys {
        local.send(&[b"PEXPIRETIME", key])?;
        local.send(&[b"DUMP", key])?;
    }
    let mut dumped = Vec::new();
    for key in keys {
        let (expiry, value) = (local.read_reply()?, local.read_reply()?);
        let ttl = match expiry {
            RespValue::Integer(at @ 0..) => {
                at.unsigned_abs().checked_sub(unix_ms()).filter(|ttl| *ttl > 0)
            }
            _ => Some(0),
        };
        match (value, ttl) {
            (RespValue::Bulk(payload), Some(ttl)) => dumped.push((*key, ttl.to_string(), payload)),
            (RespValue::Error(line), _) => {
                return Err(io::Error::other(String::from_utf8_lossy(&line).into_owned()));
            }
            _ => {}
        }
    }
    Ok(dumped)
}

/// Gives streams the encoding that the target reads. It is asked only if that matters.
fn convert_streams(
    target: &mut ServerConnection,
    config: &Config,
    keys: &mut [DumpedKey<'_>],
) -> Result<(), MigrateCommandError> {
    for (.., payload) in keys {
        let old = convert_listpacks(payload, ListpackForm::Old);
        let newest = RdbTarget::REDIS_8_8.convert(payload);
        if old.is_none() && newest.is_none() {
            continue;
        }
        let info = target.request_info("server").map_err(|_| MigrateCommandError::Read)?;
        let form = info.listpack_form().or(config.rdb_target().map(RdbTarget::listpack_form));
        match (old, newest) {
            (Some(_), _) if form.is_none() => return Err(MigrateCommandError::UnknownVersion),
            (Some(old), _) if form == Some(ListpackForm::Old) => *payload = old,
            (_, Some(newest)) if info.target().is_some_and(RdbTarget::has_newest_streams) => {
                *payload = newest;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Sends keys, and adds those that the target acknowledges to `restored`. Returns the error for the
/// first one that it rejects. After an I/O error it is unknown whether it has the others.
fn restore_keys<'k>(
    target: &mut ServerConnection,
    (command, replaces): (&[u8], bool),
    keys: &[DumpedKey<'k>],
    restored: &mut Vec<&'k [u8]>,
) -> io::Result<Option<MigrateCommandError>> {
    let argc = if replaces { 5 } else { 4 };
    for (key, ttl, payload) in keys {
        target.send(&[command, *key, ttl.as_bytes(), payload, b"REPLACE"][..argc])?;
    }
    let (mut rejection, mut hashes) = (None, Vec::new());
    for (key, ttl, payload) in keys {
        let RespValue::Error(line) = target.read_reply()? else {
            restored.push(*key);
            continue;
        };
        match is_unknown_version(&line).then(|| convert_for_valkey(payload)).flatten() {
            Some(payload) => hashes.push((*key, ttl, payload)),
            None => rejection = rejection.or(Some(MigrateCommandError::Rejected(line))),
        }
    }
    for (key, ttl, payload) in hashes {
        match target.call(&[command, key, ttl.as_bytes(), &payload, b"REPLACE"][..argc])? {
            RespValue::Error(line) if is_unknown_version(&line) => {
                rejection = rejection.or(Some(MigrateCommandError::NoFieldExpiry));
            }
            RespValue::Error(line) => {
                rejection = rejection.or(Some(MigrateCommandError::Rejected(line)));
            }
            _ => restored.push(key),
        }
    }
    Ok(rejection)
}

/// Whether a node of this cluster has this port. Hosts are not compared, because one may have many
/// names.
fn may_be_member(shared: &SharedState, port: u16) -> bool {
    shared.cluster.view().is_some_and(|view| {
        let nodes = view.topology.nodes().map(|node| &node.addresses);
        nodes.flat_map(|own| [Cow::Borrowed(own), own.for_client(false)]).any(|addresses| {
            [addresses.port, addresses.tls_port].contains(&port)
                || addresses.shard_ports.contains(&port)
        })
    })
}

/// Identifies this node to the target as the source of keys on this connection. From then on the
/// target rejects this node's connections from before a failed `MIGRATE`, a restart or an election,
/// on which a late `RESTORE` could arrive ([`crate::shared::cluster::migration::keys`]).
///
/// # Errors
/// The error reply, if the target does not respond or does not know this node as a primary.
pub(crate) fn fence_old_connections(
    target: &mut ServerConnection,
    shared: &SharedState,
    timeout: Duration,
) -> Result<(), MigrateCommandError> {
    let Some(view) = shared.cluster.view() else { return Ok(()) };
    let primary_epoch = view.topology.group_of(view.me).map_or(0, |group| group.primary_epoch);
    let (node, primary_epoch) = (view.me.to_string(), primary_epoch.to_string());
    let generation =
        format!("{}-{}", shared.run_id, shared.cluster.migrations.key_migrations.generation());
    let argv =
        ["CLUSTER", "SYNCSLOTS", "SOURCE", &node, &primary_epoch, &generation].map(str::as_bytes);
    let started = Instant::now();
    loop {
        match target.call(&argv).map_err(|error| MigrateCommandError::from_io(&error))? {
            RespValue::Error(line) if line.starts_with(b"TRYAGAIN") => {
                let is_replaced = shared.cluster.view().is_some_and(|now| {
                    now.topology.group_of(now.me).is_none_or(|group| group.primary != now.me)
                });
                if is_replaced || started.elapsed() >= timeout {
                    return Err(MigrateCommandError::Rejected(line));
                }
                thread::sleep(RETRY_DELAY);
            }
            // Older releases and other servers do not know the command.
            _ => return Ok(()),
        }
    }
}

/// Whether a server rejected a payload because it does not know its version.
fn is_unknown_version(line: &[u8]) -> bool {
    line.starts_with(b"ERR DUMP payload version or checksum are wrong")
}

/// Connects as Redis does: with TLS if the cluster uses it.
fn connect(
    options: &MigrateOptions<'_>,
    is_member: bool,
    config: &Config,
    tls_connect: TlsConnectFn,
) -> Result<ServerConnection, MigrateCommandError> {
    let MigrateOptions { host, port, timeout, .. } = *options;
    let tls =
        TlsOptions { connect: tls_connect, config, purpose: ConnectionPurpose::Migrate, host };
    let tls = config.cluster.uses_tls.then_some(tls);
    let connected = ServerConnection::connect_with_timeout((host, port), timeout, tls);
    let mut target = connected.map_err(|error| match error {
        ConnectionError::Tls(error) => {
            tracing::warn!("No TLS with {host}:{port}: {error}");
            MigrateCommandError::Connect
        }
        ConnectionError::Io(error) if error.kind() == io::ErrorKind::TimedOut => {
            MigrateCommandError::Connect
        }
        _ => MigrateCommandError::Write,
    })?;
    let check = |reply: io::Result<RespValue>| match reply {
        Ok(RespValue::Error(line)) => Err(MigrateCommandError::Rejected(line)),
        Ok(_) => Ok(()),
        Err(_) => Err(MigrateCommandError::Read),
    };
    if is_member {
        target.timeout = timeout;
        target.announce_node().map_err(|_| MigrateCommandError::Read)?;
    }
    if !options.credentials.is_empty() {
        check(target.log_in(&options.credentials))?;
    }
    check(target.call(&[b"SELECT", options.database.to_string().as_bytes()]))?;
    Ok(target)
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    #[test]
    fn options_are_parsed_as_in_redis() {
        // One key or several, credentials of one or two arguments, and invalid input.
        let parse = |line: &str| {
            let argv: OwnedArgs = line
                .split(' ')
                .map(|arg| if arg == "-" { &b""[..] } else { arg.as_bytes() })
                .collect();
            let args = argv.as_args();
            MigrateOptions::parse(args).map_err(|error| error.to_string()).map(|options| {
                let text = |argv: &[&[u8]]| {
                    argv.iter()
                        .map(|arg| arg.escape_ascii().to_string())
                        .collect::<Vec<_>>()
                        .join(" ")
                };
                (
                    text(&options.keys),
                    text(&options.credentials),
                    options.keeps_source,
                    options.replaces,
                )
            })
        };
        let read = |keys: &str, credentials: &str, keeps_source, replaces| {
            Ok((keys.to_owned(), credentials.to_owned(), keeps_source, replaces))
        };
        assert_eq!(parse("MIGRATE h 1 k 0 5"), read("k", "", false, false));
        assert_eq!(
            parse("MIGRATE h 1 - 0 5 COPY AUTH2 u p replace KEYS a COPY"),
            read("a COPY", "u p", true, true)
        );
        assert_eq!(parse("MIGRATE h 1 - 0 5 AUTH p KEYS a"), read("a", "p", false, false));
        assert_eq!(parse("MIGRATE h 1 k 0 5 AUTH"), Err("ERR syntax error".to_owned()));
        assert!(parse("MIGRATE h 1 k 0 5 KEYS a").is_err_and(|line| line.contains("empty string")));
        assert_eq!(
            parse("MIGRATE h x k 0 5"),
            Err("ERR value is not an integer or out of range".to_owned())
        );
    }
}
