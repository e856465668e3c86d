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

use eagle_resp::{encode, value::skip};
use eagle_shard::{call::DbId, command::args::is};

use super::backlog::Backlog;
use crate::{
    client::request_parser::{SPLIT_BEGIN, SPLIT_END, words},
    origin::{ConnId, CoreId},
};

/// The connection that runs a transaction.
type Coordinator = (CoreId, ConnId);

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
    apart: HashSet<Vec<u8>>,
    /// One of these commands changes an index, which may cover any key.
    changes_index: bool,
}

impl SplitTransaction {
    fn add(&mut self, db: DbId, count: u32, bytes: &[u8]) {
        let mut at = self.parts.len();
        if count == 0 {
            self.apart.extend(requests(bytes).filter_map(|words| Some(words.get(1)?.to_vec())));
            self.changes_index |= requests(bytes).any(|words| words[0].starts_with(b"ft."));
        } else if !self.apart.is_empty() {
            if self.changes_index || requests(bytes).flatten().any(|word| self.concerns(word)) {
                self.apart.clear();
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
    fn concerns(&self, word: &[u8]) -> bool {
        self.apart.contains(word)
            || ["swapdb", "flushdb", "flushall"].iter().any(|all| is(word, all))
    }
}

/// The arguments of each request in these bytes.
fn requests(mut bytes: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    std::iter::from_fn(move || {
        let len = skip(bytes).ok().flatten().filter(|len| *len > 0)?;
        let (request, rest) = bytes.split_at(len);
        bytes = rest;
        Some(words(request))
    })
}

/// Merges the cores' writes into the stream.
#[derive(Debug, Default)]
pub struct Merge {
    /// The selected database, if a replica that starts here would know it.
    db: Option<DbId>,
    selected: DbId,
    transactions: HashMap<Coordinator, Vec<DatabaseCommands>>,
    /// Bytes buffered for unfinished transactions.
    kept: u64,
    /// The offset of the last replica that may not know `HPEXPIREAT`, while it may resync from
    /// there.
    old_replica_offset: Option<u64>,
    /// The end offset of the last transaction that contains an `HPEXPIREAT`.
    field_expiry_offset: u64,
}

impl Merge {
    /// Bytes buffered for unfinished transactions.
    #[must_use]
    pub fn kept(&self) -> u64 {
        self.kept
    }

    /// The database that the stream has selected.
    #[must_use]
    pub fn selected(&self) -> u64 {
        self.selected.0.into()
    }

    /// Forces a `SELECT` before the next command, because a replica may start here.
    pub fn forget_database(&mut self) {
        self.db = None;
    }

    /// A replica that may not know `HPEXPIREAT` is at this offset, or will be after its full sync.
    /// Transactions are split for it as long as the backlog has the offset.
    pub fn note_old_replica(&mut self, offset: u64) {
        self.old_replica_offset = Some(offset);
    }

    /// Whether such a replica can read the stream from this offset without losing a transaction.
    #[must_use]
    pub fn suits_old_replica(&self, offset: u64) -> bool {
        offset >= self.field_expiry_offset
    }

    /// Adds `count` commands. With 0, each is sent outside a transaction.
    pub fn take(
        &mut self,
        (db, count): (DbId, u32),
        transaction: Option<Coordinator>,
        bytes: &[u8],
        stream: &mut Backlog,
    ) {
        match transaction {
            Some(transaction) => {
                self.kept += bytes.len() as u64;
                let parts = self.transactions.entry(transaction).or_default();
                match parts.last_mut().filter(|last| last.db == db && last.count > 0 && count > 0) {
                    Some(last) => {
                        last.count += count;
                        last.bytes.extend_from_slice(bytes);
                    }
                    None => parts.push(DatabaseCommands { db, count, bytes: bytes.to_vec() }),
                }
            }
            None => self.write(&[(db, bytes)], count, stream),
        }
    }

    /// Writes out a transaction that has ended.
    pub fn end(&mut self, transaction: Coordinator, stream: &mut Backlog) {
        let mut parts = self.transactions.remove(&transaction).unwrap_or_default();
        self.kept -= parts.iter().map(|part| part.bytes.len() as u64).sum::<u64>();
        let mut has_field_expiry = false;
        if !self.old_replica_offset.is_some_and(|offset| stream.has(offset)) {
            for part in parts.iter_mut().filter(|part| part.count == 0) {
                if requests(&part.bytes).all(|words| is(words[0], "HPEXPIREAT")) {
                    part.count = requests(&part.bytes).count() as u32;
                    has_field_expiry = true;
                }
            }
        }
        let is_single = |part: &DatabaseCommands| requests(&part.bytes).nth(1).is_none();
        if parts.iter().all(|part| part.count > 0) || parts.len() == 1 && is_single(&parts[0]) {
            self.write_parts(&parts, stream);
        } else {
            let mut split = SplitTransaction::default();
            parts.iter().for_each(|part| split.add(part.db, part.count, &part.bytes));
            stream.append(SPLIT_BEGIN);
            self.write_parts(&split.parts, stream);
            stream.append(SPLIT_END);
        }
        if has_field_expiry {
            self.field_expiry_offset = stream.end();
        }
    }

    /// Writes each run of commands that all replicas know as one transaction.
    fn write_parts(&mut self, parts: &[DatabaseCommands], stream: &mut Backlog) {
        for run in parts.chunk_by(|one, next| (one.count > 0) == (next.count > 0)) {
            let count = run.iter().map(|part| part.count).sum();
            let run: Vec<(DbId, &[u8])> =
                run.iter().map(|part| (part.db, &part.bytes[..])).collect();
            self.write(&run, count, stream);
        }
    }

    /// Writes commands that belong together.
    fn write(&mut self, parts: &[(DbId, &[u8])], count: u32, stream: &mut Backlog) {
        if count > 1 {
            stream.append(&encode(&[b"MULTI"]));
        }
        for (db, bytes) in parts {
            if self.db.replace(*db) != Some(*db) {
                self.selected = *db;
                stream.append(&encode(&[b"SELECT", db.0.to_string().as_bytes()]));
            }
            stream.append(bytes);
        }
        if count > 1 {
            stream.append(&encode(&[b"EXEC"]));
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
        let (mut merge, mut stream) = (Merge::default(), Backlog::default());
        let transaction = |index| Some((CoreId(0), ConnId { index, generation: 1 }));
        merge.take((DbId(0), 1), None, b"a ", &mut stream);
        merge.take((DbId(0), 1), transaction(1), b"b ", &mut stream);
        merge.take((DbId(0), 1), transaction(2), b"c ", &mut stream);
        merge.take((DbId(3), 2), transaction(1), b"d e ", &mut stream);
        merge.take((DbId(0), 1), None, b"f ", &mut stream);
        assert_eq!(merge.kept(), 8);
        merge.end(transaction(2).unwrap(), &mut stream);
        merge.end(transaction(1).unwrap(), &mut stream);
        merge.end(transaction(1).unwrap(), &mut stream);
        merge.forget_database();
        merge.take((DbId(3), 1), None, b"g ", &mut stream);
        let text = String::from_utf8_lossy(stream.from(0)).replace("\r\n", " ");
        let select = |db| format!("*2 $6 SELECT $1 {db} ");
        let (zero, three) = (select(0), select(3));
        assert_eq!(text, format!("{zero}a f c *1 $5 MULTI b {three}d e *1 $4 EXEC {three}g "));
        assert_eq!(merge.kept(), 0);
    }

    #[test]
    fn commands_that_not_all_servers_know_stand_outside_of_transactions() {
        // They follow the whole transaction, unless a later command may touch the same key.
        let transaction = (CoreId(0), ConnId { index: 1, generation: 1 });
        let told_with = |has_old_replica: bool, commands: &[(u32, &str)]| {
            let (mut merge, mut stream) = (Merge::default(), Backlog::default());
            if has_old_replica {
                merge.note_old_replica(0);
            }
            for (count, line) in commands {
                let words: Vec<&str> = line.split(' ').collect();
                let mut bytes = format!("*{}\r\n", words.len());
                words.iter().for_each(|word| bytes += &format!("${}\r\n{word}\r\n", word.len()));
                merge.take((DbId(0), *count), Some(transaction), bytes.as_bytes(), &mut stream);
            }
            merge.end(transaction, &mut stream);
            assert_eq!(merge.suits_old_replica(0), has_old_replica);
            let all = requests(stream.from(0)).filter(|words| words[0] != b"SELECT");
            let words = all.map(|words| words.join(&b' '));
            let words: Vec<String> =
                words.map(|line| String::from_utf8(line).expect("text")).collect();
            words.join(", ")
        };
        let (set, times) = ((1, "HSET h f v"), (0, "HPEXPIREAT h 9 FIELDS 1 f"));
        assert_eq!(
            told_with(false, &[set, times, (1, "RENAME h i")]),
            "MULTI, HSET h f v, HPEXPIREAT h 9 FIELDS 1 f, RENAME h i, EXEC"
        );
        let told = |commands: &[(u32, &str)]| {
            let all = told_with(true, commands);
            let parts = all.strip_prefix("PING eagle-multi, ").expect("a mark before the parts");
            parts.strip_suffix(", PING").expect("a mark after the parts").to_owned()
        };
        assert_eq!(
            told(&[(0, "ft.create i"), (1, "SET a 1"), times, (1, "flushall")]),
            "ft.create i, SET a 1, HPEXPIREAT h 9 FIELDS 1 f, flushall"
        );
        assert_eq!(told(&[set, times]), "HSET h f v, HPEXPIREAT h 9 FIELDS 1 f");
        assert_eq!(
            told(&[set, times, (1, "SET a 1"), (1, "SET b 1")]),
            "MULTI, HSET h f v, SET a 1, SET b 1, EXEC, HPEXPIREAT h 9 FIELDS 1 f"
        );
        assert_eq!(
            told(&[(1, "SET a 1"), set, times, (1, "RENAME h i"), (1, "SET b 1")]),
            "MULTI, SET a 1, HSET h f v, EXEC, HPEXPIREAT h 9 FIELDS 1 f, \
             MULTI, RENAME h i, SET b 1, EXEC"
        );
    }
}
