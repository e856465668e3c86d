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
//! From: `cluster.c` (`migrateCommand`) of Redis 7.2, for options and texts.

use std::{
    io::{self, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    os::fd::OwnedFd,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::{Args, Value, encode, number};
use eagle_shard::{rdb::for_valkey, slot::SlotId};
use socket2::Socket;

use crate::{
    client::{Doors, Purpose, Secure},
    config::Config,
    core::cluster::key_migration::MovedKeys,
    import::files::unix_ms,
    shared::Shared,
};

/// The error for hashes that the target cannot store.
const NO_FIELD_EXPIRY: &str = "ERR Target instance does not know hash fields that expire. Redis \
                               7.4, Valkey 9 and later versions do";

/// Delay before retrying a target that has not yet learned of an election.
const RETRY: Duration = Duration::from_millis(10);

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
    copies: bool,
    replaces: bool,
    login: Vec<&'a [u8]>,
}

impl<'a> MigrateOptions<'a> {
    /// Parses the arguments.
    ///
    /// # Errors
    /// The error reply for the client.
    pub(crate) fn parse(args: Args<'a>) -> Result<Self, &'static str> {
        const SYNTAX: &str = "ERR syntax error";
        const INTEGER: &str = "ERR value is not an integer or out of range";
        const NOT_EMPTY: &str =
            "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string";
        let word = |at: usize| args.get(at).unwrap_or_default();
        let (mut copies, mut replaces, mut login, mut keys) =
            (false, false, Vec::new(), vec![word(3)]);
        let mut at = 6;
        while let Some(option) = args.get(at) {
            let left = args.len() - at - 1;
            match option.to_ascii_uppercase().as_slice() {
                b"COPY" => copies = true,
                b"REPLACE" => replaces = true,
                b"AUTH" if left >= 1 => {
                    login = vec![word(at + 1)];
                    at += 1;
                }
                b"AUTH2" if left >= 2 => {
                    login = vec![word(at + 1), word(at + 2)];
                    at += 2;
                }
                b"KEYS" if !word(3).is_empty() => return Err(NOT_EMPTY),
                b"KEYS" if left >= 1 => {
                    keys = args.from(at + 1).iter().collect();
                    break;
                }
                _ => return Err(SYNTAX),
            }
            at += 1;
        }
        let host = std::str::from_utf8(word(1)).map_err(|_| SYNTAX)?;
        let port =
            number::parse_i64(word(2)).and_then(|port| u16::try_from(port).ok()).ok_or(INTEGER)?;
        let database = number::parse_i64(word(4)).ok_or(INTEGER)?;
        let ms = number::parse_i64(word(5)).ok_or(INTEGER)?;
        let timeout = Duration::from_millis(if ms <= 0 { 1000 } else { ms.unsigned_abs() });
        Ok(Self { host, port, keys, database, timeout, copies, replaces, login })
    }
}

/// A blocking RESP client connection.
pub(crate) struct MigrateConnection<S> {
    stream: S,
    received: Vec<u8>,
}

impl<S: Read + Write> MigrateConnection<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, received: Vec::new() }
    }

    pub(crate) fn send(&mut self, words: &[&[u8]]) -> io::Result<()> {
        self.stream.write_all(&encode(words))
    }

    pub(crate) fn reply(&mut self) -> io::Result<Value> {
        let mut chunk = vec![0; 64 << 10];
        loop {
            if let Some((value, len)) = Value::parse(&self.received).map_err(io::Error::other)? {
                self.received.drain(..len);
                return Ok(value);
            }
            match self.stream.read(&mut chunk)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => self.received.extend_from_slice(&chunk[..read]),
            }
        }
    }

    pub(crate) fn ask(&mut self, words: &[&[u8]]) -> io::Result<Value> {
        self.send(words)?;
        self.reply()
    }
}

/// Sends keys of this database, which the client's command has locked. Returns false if none of
/// them exists. Records the keys that have `moved`, even if others fail.
///
/// # Errors
/// The error reply for the client.
pub(crate) fn migrate(
    doors: &Doors,
    shared: &Shared,
    secure: Secure,
    database: u16,
    args: Args<'_>,
    moved: &MovedKeys,
) -> Result<bool, String> {
    let (wanted, (_, config)) = (MigrateOptions::parse(args)?, shared.config());
    let found = dump_keys(doors, database, &wanted.keys)
        .map_err(|error| format!("ERR this node does not answer itself: {error}"))?;
    let Some((first, ..)) = found.first() else { return Ok(false) };
    let mut target = connect(&wanted, &config, secure)?;
    if may_be_member(shared, wanted.port) {
        fence(&mut target, shared, wanted.timeout)?;
    }
    let restore: &[u8] = if config.cluster.is_enabled { b"RESTORE-ASKING" } else { b"RESTORE" };
    let mut restored = Vec::new();
    let refusal = restore_keys(&mut target, (restore, wanted.replaces), &found, &mut restored);
    if !wanted.copies {
        moved.get_or_init(|| restored.into_iter().collect());
        if let (Err(_), Some(view)) = (&refusal, shared.cluster.view()) {
            shared.cluster.moves.keys.interrupt(&view, SlotId::of(first));
        }
    }
    refusal.map_err(|error| there(&error))?.map_or(Ok(true), Err)
}

/// Dumps the keys that exist.
fn dump_keys<'k>(
    doors: &Doors,
    database: u16,
    keys: &[&'k [u8]],
) -> io::Result<Vec<DumpedKey<'k>>> {
    let mut own = MigrateConnection::new(doors.enter_holding(0)?);
    own.ask(&[b"SELECT", database.to_string().as_bytes()])?;
    for key in keys {
        own.send(&[b"PEXPIRETIME", key])?;
        own.send(&[b"DUMP", key])?;
    }
    let mut found = Vec::new();
    for key in keys {
        let (expiry, value) = (own.reply()?, own.reply()?);
        let left = match expiry {
            Value::Integer(at @ 0..) => {
                at.unsigned_abs().checked_sub(unix_ms()).filter(|left| *left > 0)
            }
            _ => Some(0),
        };
        match (value, left) {
            (Value::Bulk(payload), Some(left)) => found.push((*key, left.to_string(), payload)),
            (Value::Error(line), _) => {
                return Err(io::Error::other(String::from_utf8_lossy(&line).into_owned()));
            }
            _ => {}
        }
    }
    Ok(found)
}

/// Sends keys, and adds those that the target acknowledges to `restored`. Returns the error for the
/// first one that it rejects. After an I/O error it is unknown whether it has the others.
fn restore_keys<'k>(
    target: &mut MigrateConnection<Socket>,
    (command, replaces): (&[u8], bool),
    keys: &[DumpedKey<'k>],
    restored: &mut Vec<&'k [u8]>,
) -> io::Result<Option<String>> {
    let words = if replaces { 5 } else { 4 };
    for (key, left, payload) in keys {
        target.send(&[command, *key, left.as_bytes(), payload, b"REPLACE"][..words])?;
    }
    let (mut refusal, mut hashes) = (None, Vec::new());
    for (key, left, payload) in keys {
        let Value::Error(line) = target.reply()? else {
            restored.push(*key);
            continue;
        };
        match is_unread(&line).then(|| for_valkey(payload)).flatten() {
            Some(payload) => hashes.push((*key, left, payload)),
            None => refusal = refusal.or_else(|| Some(refused(&line))),
        }
    }
    for (key, left, payload) in hashes {
        match target.ask(&[command, key, left.as_bytes(), &payload, b"REPLACE"][..words])? {
            Value::Error(line) if is_unread(&line) => {
                refusal = refusal.or_else(|| Some(NO_FIELD_EXPIRY.to_owned()));
            }
            Value::Error(line) => refusal = refusal.or_else(|| Some(refused(&line))),
            _ => restored.push(key),
        }
    }
    Ok(refusal)
}

/// Whether a node of this cluster has this port. Hosts are not compared, because one may have many
/// names.
fn may_be_member(shared: &Shared, port: u16) -> bool {
    shared.cluster.view().is_some_and(|view| {
        view.topology.nodes().map(|node| &node.addresses).any(|addresses| {
            [addresses.port, addresses.tls_port].contains(&port)
                || addresses.shard_ports.contains(&port)
        })
    })
}

/// Identifies this node to the target as the source of keys on this connection. From then on the
/// target rejects the connections of interrupted migrations
/// ([`crate::shared::cluster::migration::keys`]).
///
/// # Errors
/// The error reply, if the target does not respond or does not know this node as a primary.
pub(crate) fn fence(
    target: &mut MigrateConnection<Socket>,
    shared: &Shared,
    timeout: Duration,
) -> Result<(), String> {
    let Some(view) = shared.cluster.view() else { return Ok(()) };
    let since = view.topology.group_of(view.me).map_or(0, |group| group.since);
    let (node, since) = (view.me.to_string(), since.to_string());
    let generation = format!("{}-{}", shared.run_id, shared.cluster.moves.keys.generation());
    let words = ["CLUSTER", "SYNCSLOTS", "SOURCE", &node, &since, &generation].map(str::as_bytes);
    let begun = Instant::now();
    loop {
        match target.ask(&words).map_err(|error| there(&error))? {
            Value::Error(line) if line.starts_with(b"TRYAGAIN") => {
                let is_replaced = shared.cluster.view().is_some_and(|now| {
                    now.topology.group_of(now.me).is_none_or(|group| group.primary != now.me)
                });
                if is_replaced || begun.elapsed() >= timeout {
                    return Err(refused(&line));
                }
                thread::sleep(RETRY);
            }
            // Older releases and other servers do not know the command.
            _ => return Ok(()),
        }
    }
}

/// The client's error reply for an error from the target.
fn refused(line: &[u8]) -> String {
    format!("ERR Target instance replied with error: {}", String::from_utf8_lossy(line))
}

/// The client's error reply for a broken connection to the target.
fn there(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::UnexpectedEof => {
            "IOERR error or timeout reading from target instance".to_owned()
        }
        _ => "IOERR error or timeout writing to target instance".to_owned(),
    }
}

/// Whether a server rejected a payload because it does not know its version.
fn is_unread(line: &[u8]) -> bool {
    line.starts_with(b"ERR DUMP payload version or checksum are wrong")
}

/// Connects as Redis does: with TLS if the cluster uses it.
fn connect(
    wanted: &MigrateOptions<'_>,
    config: &Config,
    secure: Secure,
) -> Result<MigrateConnection<Socket>, String> {
    let none = |error: io::Error| match error.kind() {
        io::ErrorKind::TimedOut => "IOERR error or timeout connecting to the client".to_owned(),
        _ => "IOERR error or timeout writing to target instance".to_owned(),
    };
    let address = (wanted.host, wanted.port).to_socket_addrs().map_err(none)?.next();
    let address = address.ok_or_else(|| none(io::ErrorKind::NotFound.into()))?;
    let stream = TcpStream::connect_timeout(&address, wanted.timeout).map_err(none)?;
    stream.set_nodelay(true).map_err(none)?;
    let stream = if config.cluster.speaks_tls {
        let secured = secure(config, Purpose::Migrate, stream, wanted.host);
        Socket::from(OwnedFd::from(secured.map_err(|error| {
            tracing::warn!("No TLS with {}:{}: {error}", wanted.host, wanted.port);
            "IOERR error or timeout connecting to the client".to_owned()
        })?))
    } else {
        Socket::from(stream)
    };
    let limits = stream
        .set_read_timeout(Some(wanted.timeout))
        .and(stream.set_write_timeout(Some(wanted.timeout)));
    limits.map_err(none)?;
    let mut client = MigrateConnection::new(stream);
    let mut ask = |words: &[&[u8]]| match client.ask(words) {
        Ok(Value::Error(line)) => Err(refused(&line)),
        Ok(_) => Ok(()),
        Err(_) => Err("IOERR error or timeout reading from target instance".to_owned()),
    };
    if !wanted.login.is_empty() {
        let words: Vec<&[u8]> =
            [&b"AUTH"[..]].into_iter().chain(wanted.login.iter().copied()).collect();
        ask(&words)?;
    }
    ask(&[b"SELECT", wanted.database.to_string().as_bytes()])?;
    Ok(client)
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    #[test]
    fn options_are_read_as_redis_reads_them() {
        // One key or several, credentials of one or two arguments, and invalid input.
        let parse = |line: &str| {
            let words: OwnedArgs = line
                .split(' ')
                .map(|word| if word == "-" { &b""[..] } else { word.as_bytes() })
                .collect();
            let args = words.as_args();
            MigrateOptions::parse(args).map(|wanted| {
                let text = |words: &[&[u8]]| {
                    words
                        .iter()
                        .map(|word| word.escape_ascii().to_string())
                        .collect::<Vec<_>>()
                        .join(" ")
                };
                (text(&wanted.keys), text(&wanted.login), wanted.copies, wanted.replaces)
            })
        };
        let read = |keys: &str, login: &str, copies, replaces| {
            Ok((keys.to_owned(), login.to_owned(), copies, replaces))
        };
        assert_eq!(parse("MIGRATE h 1 k 0 5"), read("k", "", false, false));
        assert_eq!(
            parse("MIGRATE h 1 - 0 5 COPY AUTH2 u p replace KEYS a COPY"),
            read("a COPY", "u p", true, true)
        );
        assert_eq!(parse("MIGRATE h 1 - 0 5 AUTH p KEYS a"), read("a", "p", false, false));
        assert_eq!(parse("MIGRATE h 1 k 0 5 AUTH"), Err("ERR syntax error"));
        assert!(parse("MIGRATE h 1 k 0 5 KEYS a").is_err_and(|line| line.contains("empty string")));
        assert_eq!(parse("MIGRATE h x k 0 5"), Err("ERR value is not an integer or out of range"));
    }
}
