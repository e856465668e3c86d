//! Merges the writes that the cores propagate into a single replication stream.
//!
//! ```text
//!  core 0 ─▶ SET a 1 ─▶ [transaction 7: LPUSH b 1] ────────▶ end of transaction 7
//!  core 1 ─▶ ───────── [transaction 7: INCR c] ──▶ SET d 2
//!
//!  stream: SET a 1, SET d 2, MULTI, LPUSH b 1, INCR c, EXEC
//! ```
//!
//! A transaction (MULTI, a script, or a multi-shard command) is buffered until it ends. Until then
//! no other command changes its keys, so the writes to each key stay in order.
//!
//! A server drops a whole transaction that contains an unknown command, so such commands are moved
//! after the transaction. If a later command depends on one of them, the transaction is split
//! before that command. Two `PING`s enclose the parts, so that EagleDB can reassemble them.
//!
//! `HPEXPIREAT` stays within its transaction while all replicas know it.

use std::collections::{HashMap, HashSet};

use eagle_resp::{encode, value::frame_len};
use eagle_shard::{call::DbId, command::args::is_keyword};

use super::backlog::Backlog;
use crate::{
    client::request_parser::{SPLIT_MULTI_BEGIN, SPLIT_MULTI_END, split_args},
    origin::{ConnId, CoreId},
};

/// The connection that runs a transaction.
type TransactionOwner = (CoreId, ConnId);

/// Commands for one database.
#[derive(Debug)]
struct DatabaseCommands {
    db: DbId,
    /// The number of commands, or 0 if each must be sent outside a transaction.
    count: u32,
    bytes: Vec<u8>,
}

/// The parts of a transaction, arranged for servers that do not know all of its commands.
#[derive(Debug, Default)]
struct SplitTransaction {
    parts: Vec<DatabaseCommands>,
    /// The keys of the trailing commands that are sent outside a transaction.
    standalone_keys: HashSet<Vec<u8>>,
    /// One of these commands changes an index, which may cover any key.
    changes_index: bool,
}

impl SplitTransaction {
    fn add(&mut self, db: DbId, count: u32, bytes: &[u8]) {
        let mut at = self.parts.len();
        if count == 0 {
            self.standalone_keys
                .extend(parse_requests(bytes).filter_map(|argv| Some(argv.get(1)?.to_vec())));
            self.changes_index |= parse_requests(bytes).any(|argv| argv[0].starts_with(b"ft."));
        } else if !self.standalone_keys.is_empty() {
            if self.changes_index
                || parse_requests(bytes).flatten().any(|arg| self.may_conflict(arg))
            {
                self.standalone_keys.clear();
                self.changes_index = false;
            } else {
                // It belongs to the transaction before them.
                let last = self.parts.iter().rposition(|part| part.count > 0);
                at = last.map_or(0, |last| last + 1);
            }
        }
        match at.checked_sub(1).map(|before| &mut self.parts[before]) {
            Some(part) if part.db == db && (part.count > 0) == (count > 0) => {
                part.count += count;
                part.bytes.extend_from_slice(bytes);
            }
            _ => self.parts.insert(at, DatabaseCommands { db, count, bytes: bytes.to_vec() }),
        }
    }

    /// Whether a command with this argument may touch a key of the trailing commands.
    fn may_conflict(&self, arg: &[u8]) -> bool {
        self.standalone_keys.contains(arg)
            || ["swapdb", "flushdb", "flushall"].iter().any(|all| is_keyword(arg, all))
    }
}

/// The arguments of each request in these bytes.
fn parse_requests(mut bytes: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    std::iter::from_fn(move || {
        let len = frame_len(bytes).ok().flatten().filter(|len| *len > 0)?;
        let (request, rest) = bytes.split_at(len);
        bytes = rest;
        Some(split_args(request))
    })
}

/// Merges the cores' writes into the stream.
#[derive(Debug, Default)]
pub struct StreamMerger {
    /// The database of the last `SELECT`. `None` if the next command needs a new one, because a
    /// replica may start here.
    announced_db: Option<DbId>,
    selected_db: DbId,
    transactions: HashMap<TransactionOwner, Vec<DatabaseCommands>>,
    aborted: HashSet<TransactionOwner>,
    /// Bytes buffered for unfinished transactions.
    buffered_bytes: u64,
    /// The offset of the last *legacy* replica (one that may not know `HPEXPIREAT`), while it may
    /// resync from there.
    legacy_replica_offset: Option<u64>,
    /// The end offset of the last transaction that contains an `HPEXPIREAT`.
    field_expiry_offset: u64,
}

impl StreamMerger {
    /// Bytes buffered for unfinished transactions.
    #[must_use]
    pub fn buffered_bytes(&self) -> u64 {
        self.buffered_bytes
    }

    /// Makes the end of a transaction drop its commands.
    pub fn abort_transaction(&mut self, transaction: TransactionOwner) {
        self.aborted.insert(transaction);
    }

    /// The database that the stream has selected.
    #[must_use]
    pub fn selected_db(&self) -> u64 {
        self.selected_db.0.into()
    }

    /// Forces a `SELECT` before the next command, because a replica may start here.
    pub fn reset_selected_db(&mut self) {
        self.announced_db = None;
    }

    /// A replica that may not know `HPEXPIREAT` is at this offset, or will be after its full sync.
    /// Transactions are split for it as long as the backlog has the offset.
    pub fn record_legacy_replica(&mut self, offset: u64) {
        self.legacy_replica_offset = Some(offset);
    }

    /// Whether a legacy replica can read the stream from this offset without losing a transaction.
    #[must_use]
    pub fn is_safe_for_legacy_replica(&self, offset: u64) -> bool {
        offset >= self.field_expiry_offset
    }

    /// Adds `count` commands. A count of 0 marks commands that must each be sent outside a
    /// transaction.
    pub fn add_commands(
        &mut self,
        (db, count): (DbId, u32),
        transaction: Option<TransactionOwner>,
        bytes: &[u8],
        backlog: &mut Backlog,
    ) {
        match transaction {
            Some(transaction) => {
                self.buffered_bytes += bytes.len() as u64;
                let parts = self.transactions.entry(transaction).or_default();
                match parts.last_mut().filter(|last| last.db == db && last.count > 0 && count > 0) {
                    Some(last) => {
                        last.count += count;
                        last.bytes.extend_from_slice(bytes);
                    }
                    None => parts.push(DatabaseCommands { db, count, bytes: bytes.to_vec() }),
                }
            }
            None => self.write(&[(db, bytes)], count, backlog),
        }
    }

    /// Writes out a transaction that has ended.
    pub fn end_transaction(&mut self, transaction: TransactionOwner, backlog: &mut Backlog) {
        let mut parts = self.transactions.remove(&transaction).unwrap_or_default();
        self.buffered_bytes -= parts.iter().map(|part| part.bytes.len() as u64).sum::<u64>();
        if self.aborted.remove(&transaction) {
            return;
        }
        let mut has_field_expiry = false;
        if !self.legacy_replica_offset.is_some_and(|offset| backlog.contains(offset)) {
            for part in parts.iter_mut().filter(|part| part.count == 0) {
                if parse_requests(&part.bytes).all(|argv| is_keyword(argv[0], "HPEXPIREAT")) {
                    part.count = parse_requests(&part.bytes).count() as u32;
                    has_field_expiry = true;
                }
            }
        }
        let is_single = |part: &DatabaseCommands| parse_requests(&part.bytes).nth(1).is_none();
        if parts.iter().all(|part| part.count > 0) || parts.len() == 1 && is_single(&parts[0]) {
            self.write_parts(&parts, backlog);
        } else {
            let mut split = SplitTransaction::default();
            parts.iter().for_each(|part| split.add(part.db, part.count, &part.bytes));
            backlog.append(SPLIT_MULTI_BEGIN);
            self.write_parts(&split.parts, backlog);
            backlog.append(SPLIT_MULTI_END);
        }
        if has_field_expiry {
            self.field_expiry_offset = backlog.end();
        }
    }

    /// Writes each run of commands that all replicas know as one transaction.
    fn write_parts(&mut self, parts: &[DatabaseCommands], backlog: &mut Backlog) {
        for run in parts.chunk_by(|one, next| (one.count > 0) == (next.count > 0)) {
            let count = run.iter().map(|part| part.count).sum();
            let run: Vec<(DbId, &[u8])> =
                run.iter().map(|part| (part.db, &part.bytes[..])).collect();
            self.write(&run, count, backlog);
        }
    }

    /// Writes commands that belong together.
    fn write(&mut self, parts: &[(DbId, &[u8])], count: u32, backlog: &mut Backlog) {
        if count > 1 {
            backlog.append(&encode(&[b"MULTI"]));
        }
        for (db, bytes) in parts {
            if self.announced_db.replace(*db) != Some(*db) {
                self.selected_db = *db;
                backlog.append(&encode(&[b"SELECT", db.0.to_string().as_bytes()]));
            }
            backlog.append(bytes);
        }
        if count > 1 {
            backlog.append(&encode(&[b"EXEC"]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_are_propagated_whole_when_they_have_ended() {
        // Concurrent commands come first, a single command needs no MULTI, and SELECT is sent when
        // the database changes.
        let (mut merger, mut backlog) = (StreamMerger::default(), Backlog::default());
        let transaction = |index| Some((CoreId(0), ConnId { index, generation: 1 }));
        merger.add_commands((DbId(0), 1), None, b"a ", &mut backlog);
        merger.add_commands((DbId(0), 1), transaction(1), b"b ", &mut backlog);
        merger.add_commands((DbId(0), 1), transaction(2), b"c ", &mut backlog);
        merger.add_commands((DbId(3), 2), transaction(1), b"d e ", &mut backlog);
        merger.add_commands((DbId(0), 1), None, b"f ", &mut backlog);
        assert_eq!(merger.buffered_bytes(), 8);
        merger.end_transaction(transaction(2).unwrap(), &mut backlog);
        merger.end_transaction(transaction(1).unwrap(), &mut backlog);
        merger.end_transaction(transaction(1).unwrap(), &mut backlog);
        merger.reset_selected_db();
        merger.add_commands((DbId(3), 1), None, b"g ", &mut backlog);
        let text = String::from_utf8_lossy(backlog.bytes_from(0)).replace("\r\n", " ");
        let select = |db| format!("*2 $6 SELECT $1 {db} ");
        let (zero, three) = (select(0), select(3));
        assert_eq!(text, format!("{zero}a f c *1 $5 MULTI b {three}d e *1 $4 EXEC {three}g "));
        assert_eq!(merger.buffered_bytes(), 0);
    }

    #[test]
    fn commands_unknown_to_some_servers_are_sent_outside_transactions() {
        // They follow the whole transaction, unless a later command may touch the same key.
        let transaction = (CoreId(0), ConnId { index: 1, generation: 1 });
        let propagate_with = |has_old_replica: bool, commands: &[(u32, &str)]| {
            let (mut merger, mut backlog) = (StreamMerger::default(), Backlog::default());
            if has_old_replica {
                merger.record_legacy_replica(0);
            }
            for (count, line) in commands {
                let argv: Vec<&str> = line.split(' ').collect();
                let mut bytes = format!("*{}\r\n", argv.len());
                argv.iter().for_each(|arg| bytes += &format!("${}\r\n{arg}\r\n", arg.len()));
                merger.add_commands(
                    (DbId(0), *count),
                    Some(transaction),
                    bytes.as_bytes(),
                    &mut backlog,
                );
            }
            merger.end_transaction(transaction, &mut backlog);
            assert_eq!(merger.is_safe_for_legacy_replica(0), has_old_replica);
            let all = parse_requests(backlog.bytes_from(0)).filter(|argv| argv[0] != b"SELECT");
            let argv = all.map(|argv| argv.join(&b' '));
            let argv: Vec<String> =
                argv.map(|line| String::from_utf8(line).expect("text")).collect();
            argv.join(", ")
        };
        let (set, times) = ((1, "HSET h f v"), (0, "HPEXPIREAT h 9 FIELDS 1 f"));
        assert_eq!(
            propagate_with(false, &[set, times, (1, "RENAME h i")]),
            "MULTI, HSET h f v, HPEXPIREAT h 9 FIELDS 1 f, RENAME h i, EXEC"
        );
        let propagate = |commands: &[(u32, &str)]| {
            let all = propagate_with(true, commands);
            let parts = all.strip_prefix("PING eagle-multi, ").expect("a mark before the parts");
            parts.strip_suffix(", PING").expect("a mark after the parts").to_owned()
        };
        assert_eq!(
            propagate(&[(0, "ft.create i"), (1, "SET a 1"), times, (1, "flushall")]),
            "ft.create i, SET a 1, HPEXPIREAT h 9 FIELDS 1 f, flushall"
        );
        assert_eq!(propagate(&[set, times]), "HSET h f v, HPEXPIREAT h 9 FIELDS 1 f");
        assert_eq!(
            propagate(&[set, times, (1, "SET a 1"), (1, "SET b 1")]),
            "MULTI, HSET h f v, SET a 1, SET b 1, EXEC, HPEXPIREAT h 9 FIELDS 1 f"
        );
        assert_eq!(
            propagate(&[(1, "SET a 1"), set, times, (1, "RENAME h i"), (1, "SET b 1")]),
            "MULTI, SET a 1, HSET h f v, EXEC, HPEXPIREAT h 9 FIELDS 1 f, \
             MULTI, RENAME h i, SET b 1, EXEC"
        );
    }
}
