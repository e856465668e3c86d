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

use super::data::{KeyType, MigrationDataset};
use crate::client::{BlockingClient, Reply};

/// One write in this many goes to the writer's own list; one in this many deletes a key.
const LIST_WRITE_ONE_IN: u32 = 4;
const DELETE_ONE_IN: u32 = 32;
/// Errors that mean that the command was not executed.
const RETRYABLE_ERRORS: [&str; 4] = ["MOVED", "CLUSTERDOWN", "LOADING", "TRYAGAIN"];
/// Pause before a client tries another node.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Keys read per batch.
const READ_BATCH: usize = 200;

/// The writes to a key, each with whether it was acknowledged.
#[derive(Debug, Default)]
struct KeyWrites {
    added: Vec<(u64, bool)>,
    /// No write follows a deletion.
    deleted: Option<bool>,
}

/// The writes of clients, by key number.
#[derive(Debug, Default)]
pub(super) struct WriteHistory {
    keys: HashMap<usize, KeyWrites>,
    pub(super) acknowledged: u64,
    /// Counts of writes with an unknown outcome, by error code.
    pub(super) uncertain: BTreeMap<String, u64>,
}

/// A client that writes.
pub(super) struct RecordingWriter<'a> {
    data: &'a MigrationDataset,
    nodes: &'a [SocketAddr],
    clients: Vec<Option<BlockingClient>>,
    /// The last known owner of each slot.
    owners: Vec<usize>,
    should_stop: &'a AtomicBool,
    rng: Rng,
    history: WriteHistory,
}

impl<'a> RecordingWriter<'a> {
    pub(super) fn new(
        data: &'a MigrationDataset,
        nodes: &'a [SocketAddr],
        should_stop: &'a AtomicBool,
    ) -> Self {
        let (clients, owners) = (nodes.iter().map(|_| None).collect(), vec![0; data.slots()]);
        Self {
            data,
            nodes,
            clients,
            owners,
            should_stop,
            rng: Rng::new(),
            history: WriteHistory::default(),
        }
    }

    /// Writes up to `rate` times a second until stopped. This is writer `me` out of `writers`.
    pub(super) fn write(mut self, (me, writers): (usize, usize), rate: f64) -> WriteHistory {
        let own = (me..self.data.keys).step_by(writers);
        let list = own.clone().find(|key| self.data.kind(*key) == KeyType::List);
        let mut due = Instant::now();
        for number in 1.. {
            due = Instant::now().max(due + Duration::from_secs_f64(1.0 / rate));
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let any = me + writers * self.rng.usize(..own.len());
            let key = list.filter(|_| self.rng.u32(..LIST_WRITE_ONE_IN) == 0).unwrap_or(any);
            let deletes = Some(key) != list && self.rng.u32(..DELETE_ONE_IN) == 0;
            if self.should_stop.load(Ordering::Acquire) {
                break;
            }
            if self.history.keys.get(&key).is_some_and(|writes| writes.deleted.is_some()) {
                continue;
            }
            let args = match deletes {
                true => vec!["DEL".to_owned(), self.data.key_name("key", key)],
                false => self.data.add_request(key, number),
            };
            let Some(is_acknowledged) = self.send(key % self.data.slots(), &args) else { break };
            let writes = self.history.keys.entry(key).or_default();
            match deletes {
                true => writes.deleted = Some(is_acknowledged),
                false => writes.added.push((number, is_acknowledged)),
            }
        }
        self.history
    }

    /// Retries a write until no node rejects it. Returns whether it was acknowledged, or `None` if
    /// stopped first.
    fn send(&mut self, slot: usize, args: &[String]) -> Option<bool> {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        while !self.should_stop.load(Ordering::Acquire) {
            let at = self.owners[slot];
            // A killed node has closed the connection.
            let client = self.clients[at].take().filter(|client| client.has_reply().is_ok());
            let Some(mut client) = client.or_else(|| BlockingClient::connect(self.nodes[at]).ok())
            else {
                self.try_another(slot);
                continue;
            };
            let line = match client.call(&args) {
                Ok(Reply::Error(line)) => line,
                Ok(_) => {
                    self.clients[at] = Some(client);
                    self.history.acknowledged += 1;
                    return Some(true);
                }
                Err(_) => return Some(self.record_uncertain("no reply")),
            };
            self.clients[at] = Some(client);
            let code = line.split(' ').next().unwrap_or_default();
            if !RETRYABLE_ERRORS.contains(&code) {
                return Some(self.record_uncertain(code));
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
        thread::sleep(RETRY_DELAY);
    }

    fn record_uncertain(&mut self, reason: &str) -> bool {
        *self.history.uncertain.entry(reason.to_owned()).or_default() += 1;
        false
    }
}

impl WriteHistory {
    /// Merges the history of another writer.
    pub(super) fn merge(&mut self, other: Self) {
        self.keys.extend(other.keys);
        self.acknowledged += other.acknowledged;
        for (reason, count) in other.uncertain {
            *self.uncertain.entry(reason).or_default() += count;
        }
    }

    /// Reads all keys of a slot, and fails if one contradicts the history. Returns how many exist.
    pub(super) fn check(
        &self,
        data: &MigrationDataset,
        slot: usize,
        client: &mut BlockingClient,
    ) -> Result<usize> {
        let keys: Vec<usize> = (slot..data.keys).step_by(data.slots()).collect();
        let (mut requests, mut count) = (Vec::new(), 0);
        for keys in keys.chunks(READ_BATCH) {
            requests.clear();
            for key in keys {
                encode_into(&mut requests, data.read_request(*key).iter().map(String::as_bytes));
            }
            client.send(&requests)?;
            for key in keys.iter().copied() {
                let name = || data.key_name("key", key);
                let found = data.parse_added(key, client.reply()?).with_context(name)?;
                let none = KeyWrites::default();
                self.keys.get(&key).unwrap_or(&none).check(found.as_deref()).with_context(name)?;
                count += usize::from(found.is_some());
            }
        }
        Ok(count)
    }
}

impl KeyWrites {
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
            let is_present = found.next_if_eq(&number).is_some();
            ensure!(is_present || !is_acknowledged, "write {number} is lost, or out of order");
        }
        ensure!(found.peek().is_none(), "write {:?} is doubled, or out of order", found.peek());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_detects_lost_duplicated_and_reordered_writes() {
        // A write without a reply may or may not be present. The same holds for a deletion.
        let writes = |deleted| KeyWrites { added: vec![(1, true), (4, false), (6, true)], deleted };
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
