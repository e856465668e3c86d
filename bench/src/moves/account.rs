//! Clients that record their writes while nodes are killed, and the verification of all keys
//! against that history.
//!
//! Each key has one writer. A write adds the writer's next number to a key, or deletes the key. A
//! write without a reply may have taken effect, so the client does not retry it.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use super::data::{Data, Kind};
use crate::client::{Client, Reply};

/// One write in this many goes to the writer's own list; one in this many deletes a key.
const LISTED: u32 = 4;
const DELETED: u32 = 32;
/// Errors that mean that the command was not executed.
const REFUSALS: [&str; 4] = ["MOVED", "CLUSTERDOWN", "LOADING", "TRYAGAIN"];
/// Pause before a client tries another node.
const AGAIN: Duration = Duration::from_millis(10);
/// Keys read per batch.
const READ: usize = 200;

/// The writes to a key, each with whether it was acknowledged.
#[derive(Debug, Default)]
struct Writes {
    added: Vec<(u64, bool)>,
    /// No write follows a deletion.
    deleted: Option<bool>,
}

/// The writes of clients, by key number.
#[derive(Debug, Default)]
pub(super) struct Account {
    keys: HashMap<usize, Writes>,
    pub(super) acknowledged: u64,
    /// Counts of writes with an unknown outcome, by error code.
    pub(super) unsure: BTreeMap<String, u64>,
}

/// A client that writes.
pub(super) struct Writer<'a> {
    data: &'a Data,
    nodes: &'a [SocketAddr],
    clients: Vec<Option<Client>>,
    /// The last known owner of each slot.
    owners: Vec<usize>,
    is_over: &'a AtomicBool,
    rng: Rng,
    account: Account,
}

impl<'a> Writer<'a> {
    pub(super) fn new(data: &'a Data, nodes: &'a [SocketAddr], is_over: &'a AtomicBool) -> Self {
        let (clients, owners) = (nodes.iter().map(|_| None).collect(), vec![0; data.slots()]);
        Self { data, nodes, clients, owners, is_over, rng: Rng::new(), account: Account::default() }
    }

    /// Writes up to `rate` times a second until stopped. This is writer `me` out of `writers`.
    pub(super) fn write(mut self, (me, writers): (usize, usize), rate: f64) -> Account {
        let own = (me..self.data.keys).step_by(writers);
        let list = own.clone().find(|key| self.data.kind(*key) == Kind::List);
        let mut due = Instant::now();
        for number in 1.. {
            due = Instant::now().max(due + Duration::from_secs_f64(1.0 / rate));
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let any = me + writers * self.rng.usize(..own.len());
            let key = list.filter(|_| self.rng.u32(..LISTED) == 0).unwrap_or(any);
            let deletes = Some(key) != list && self.rng.u32(..DELETED) == 0;
            if self.is_over.load(Ordering::Acquire) {
                break;
            }
            if self.account.keys.get(&key).is_some_and(|writes| writes.deleted.is_some()) {
                continue;
            }
            let words = match deletes {
                true => vec!["DEL".to_owned(), self.data.name("key", key)],
                false => self.data.add(key, number),
            };
            let Some(is_acknowledged) = self.send(key % self.data.slots(), &words) else { break };
            let writes = self.account.keys.entry(key).or_default();
            match deletes {
                true => writes.deleted = Some(is_acknowledged),
                false => writes.added.push((number, is_acknowledged)),
            }
        }
        self.account
    }

    /// Retries a write until no node rejects it. Returns whether it was acknowledged, or `None` if
    /// stopped first.
    fn send(&mut self, slot: usize, words: &[String]) -> Option<bool> {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        while !self.is_over.load(Ordering::Acquire) {
            let at = self.owners[slot];
            // A killed node has closed the connection.
            let client = self.clients[at].take().filter(|client| client.has_reply().is_ok());
            let Some(mut client) = client.or_else(|| Client::connect(self.nodes[at]).ok()) else {
                self.try_another(slot);
                continue;
            };
            let line = match client.call(&words) {
                Ok(Reply::Error(line)) => line,
                Ok(_) => {
                    self.clients[at] = Some(client);
                    self.account.acknowledged += 1;
                    return Some(true);
                }
                Err(_) => return Some(self.doubt("no reply")),
            };
            self.clients[at] = Some(client);
            let word = line.split(' ').next().unwrap_or_default();
            if !REFUSALS.contains(&word) {
                return Some(self.doubt(word));
            }
            let port = line.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
            match self.nodes.iter().position(|node| Some(node.port()) == port) {
                Some(owner) => self.owners[slot] = owner,
                None => self.try_another(slot),
            }
        }
        None
    }

    fn try_another(&mut self, slot: usize) {
        self.owners[slot] = self.rng.usize(..self.nodes.len());
        thread::sleep(AGAIN);
    }

    fn doubt(&mut self, why: &str) -> bool {
        *self.account.unsure.entry(why.to_owned()).or_default() += 1;
        false
    }
}

impl Account {
    /// Merges the history of another writer.
    pub(super) fn add(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.acknowledged += other.acknowledged;
        for (why, count) in other.unsure {
            *self.unsure.entry(why).or_default() += count;
        }
    }

    /// Reads all keys of a slot, and fails if one contradicts the history. Returns how many exist.
    pub(super) fn check(&self, data: &Data, slot: usize, client: &mut Client) -> Result<usize> {
        let keys: Vec<usize> = (slot..data.keys).step_by(data.slots()).collect();
        let (mut requests, mut count) = (Vec::new(), 0);
        for keys in keys.chunks(READ) {
            requests.clear();
            for key in keys {
                encode_into(&mut requests, data.read(*key).iter().map(String::as_bytes));
            }
            client.send(&requests)?;
            for key in keys.iter().copied() {
                let name = || data.name("key", key);
                let found = data.added(key, client.reply()?).with_context(name)?;
                let none = Writes::default();
                self.keys.get(&key).unwrap_or(&none).check(found.as_deref()).with_context(name)?;
                count += usize::from(found.is_some());
            }
        }
        Ok(count)
    }
}

impl Writes {
    /// Fails unless these writes explain the numbers found in a key. `None` means that the key does
    /// not exist.
    fn check(&self, found: Option<&[u64]>) -> Result<()> {
        let Some(found) = found else {
            ensure!(self.deleted.is_some(), "the key is lost");
            return Ok(());
        };
        ensure!(self.deleted != Some(true), "the key was deleted, and is back");
        let mut found = found.iter().peekable();
        for (number, is_acknowledged) in &self.added {
            let is_there = found.next_if_eq(&number).is_some();
            ensure!(is_there || !is_acknowledged, "write {number} is lost, or out of order");
        }
        ensure!(found.peek().is_none(), "write {:?} is doubled, or out of order", found.peek());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_account_finds_lost_doubled_and_misplaced_writes() {
        // A write without a reply may or may not be present. The same holds for a deletion.
        let writes = |deleted| Writes { added: vec![(1, true), (4, false), (6, true)], deleted };
        for found in [&[1, 6][..], &[1, 4, 6]] {
            let is_right = |deleted| writes(deleted).check(Some(found)).is_ok();
            assert_eq!([None, Some(false), Some(true)].map(is_right), [true, true, false]);
        }
        for found in [&[][..], &[1], &[6, 1], &[1, 6, 4], &[1, 1, 6], &[1, 6, 6], &[1, 5, 6]] {
            assert!(writes(None).check(Some(found)).is_err(), "{found:?}");
        }
        let may_be_gone = |deleted| writes(deleted).check(None).is_ok();
        assert_eq!([None, Some(false), Some(true)].map(may_be_gone), [false, true, true]);
    }
}
