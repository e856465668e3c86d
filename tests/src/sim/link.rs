//! A replication link between two simulated nodes: the replica loads a full sync, then applies the
//! stream.
//!
//! ```text
//!  primary ─┬─ #cut, effects ─▶ merge ─▶ stream ─┐
//!           └─ snapshot ─▶ full sync ────────────┴─▶ a pipeline on the replica ─▶ replies: its offset
//! ```
//!
//! It replaces the threads of [`eagle_node::replication::primary`] and those on the replica's side.
//! This link never fails.

use std::{collections::VecDeque, sync::Arc};

use eagle_node::{
    core::replication::StreamEvent,
    origin::{ConnId, Peer},
    replication::primary::{backlog::Backlog, merge::Merge},
    shared::replication::{
        acks::Acks,
        replicas::{Replica, Stream},
    },
};
use eagle_resp::Value;
use eagle_shard::rdb::snapshot::{self, Item, Snapshot};

use super::{Sim, process::File};
use crate::wire::encode;

/// The link from a primary to one replica.
#[derive(Default)]
pub struct Link {
    merge: Merge,
    stream: Backlog,
    /// The ID of the snapshot for the full sync, once a shard has been cut for it, and the stream
    /// offset at that point.
    copy: Option<(u64, u64)>,
    lane: Option<(usize, ConnId)>,
    /// The stream bytes sent to the pipeline, and the last request if it is incomplete.
    sent: u64,
    part: Vec<u8>,
    /// The requests sent to the pipeline, and those with a reply.
    requests: u64,
    answered: u64,
    /// Request counts, each with the stream offset after that request.
    marks: VecDeque<(u64, u64)>,
    /// The applied stream offset.
    done: u64,
    questions: Vec<(Arc<Acks>, u64)>,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link")
            .field("bytes_of_units_without_end", &self.merge.kept())
            .field("copy", &self.copy)
            .field("requests", &self.requests)
            .field("answered", &self.answered)
            .finish_non_exhaustive()
    }
}

impl Link {
    /// Starts replication by requesting a full sync from the primary.
    #[must_use]
    pub fn new(primary: &Sim) -> Self {
        primary.cores[0].shared().replicas.ask_for_copy();
        Self::default()
    }

    /// Whether the replica has loaded the full sync and applied everything that the primary
    /// propagated.
    #[must_use]
    pub fn is_level(&self, primary: &Sim) -> bool {
        self.lane.is_some()
            && self.merge.kept() == 0
            && primary.told.is_empty()
            && self.answered == self.requests
            && self.sent == self.stream.end()
    }

    /// Whether the full sync is loaded or loading.
    #[must_use]
    pub fn has_copy(&self) -> bool {
        self.lane.is_some()
    }

    /// Forwards the primary's stream to the replica.
    ///
    /// # Errors
    /// If the replica cannot apply it.
    pub fn tend(&mut self, primary: &mut Sim, replica: &mut Sim) -> Result<(), String> {
        self.hear(primary);
        let Some((number, place)) = self.copy else { return Ok(()) };
        match self.lane {
            Some(at) => {
                self.send(replica, at);
                self.read(replica, at)?;
            }
            None => {
                let file = primary.process.files.iter().find(|file| file.number == number);
                let Some(file) = file else { return Ok(()) };
                self.lane = Some(self.load(replica, file)?);
                self.sent = place;
            }
        }
        self.acknowledge(primary);
        Ok(())
    }

    /// Merges the output of the primary's cores into the stream.
    fn hear(&mut self, primary: &mut Sim) {
        let replicas = &primary.cores[0].shared().replicas;
        for stream in primary.told.drain(..) {
            let mut start = 0;
            for (what, end) in &stream.list {
                let bytes = &stream.bytes[start..*end];
                start = *end;
                match what {
                    StreamEvent::Commands { db, count, transaction } if self.copy.is_some() => {
                        self.merge.take((*db, *count), *transaction, bytes, &mut self.stream);
                    }
                    StreamEvent::End(transaction) if self.copy.is_some() => {
                        self.merge.end(*transaction, &mut self.stream);
                    }
                    StreamEvent::Cut(number) if self.copy.is_none() => {
                        self.copy = Some((*number, self.stream.end()));
                    }
                    _ => {}
                }
            }
            replicas.unqueue(stream.bytes.len() as u64, self.stream.end(), self.stream.end());
        }
        let place = self.stream.end();
        self.questions.extend(primary.process.acks.drain(..).map(|acks| (acks, place)));
    }

    /// Replaces the replica's data with a full sync.
    fn load(&mut self, replica: &mut Sim, file: &File) -> Result<(usize, ConnId), String> {
        let at = replica.connect_as(0, Peer::Node { holds: false });
        let mut ask = |words: &[&[u8]]| {
            replica.send(at, &encode(words));
            self.requests += 1;
        };
        ask(&[b"FLUSHALL"]);
        ask(&[b"FUNCTION", b"FLUSH"]);
        for_each_key(&file.bytes, &mut ask)?;
        // The stream selects its database itself.
        ask(&[b"SELECT", b"0"]);
        Ok(at)
    }

    fn send(&mut self, replica: &mut Sim, at: (usize, ConnId)) {
        while let bytes @ [_, ..] = self.stream.from(self.sent) {
            replica.send(at, bytes);
            self.sent += bytes.len() as u64;
            self.part.extend_from_slice(bytes);
            let mut whole = 0;
            while let Ok(Some(len @ 1..)) = eagle_resp::value::skip(&self.part[whole..]) {
                whole += len;
                self.requests += 1;
            }
            self.part.drain(..whole);
            self.marks.push_back((self.requests, self.sent - self.part.len() as u64));
        }
    }

    fn read(&mut self, replica: &mut Sim, at: (usize, ConnId)) -> Result<(), String> {
        let mut bytes = &replica.connection(at).received[..];
        if bytes.is_empty() {
            return Ok(());
        }
        let mut rest = Vec::new();
        while !bytes.is_empty() {
            let Some((reply, len)) = Value::parse(bytes).expect("well-formed") else {
                rest.extend_from_slice(bytes);
                break;
            };
            if has_error(&reply) {
                return Err(format!("a replica failed to apply the stream: {reply:?}"));
            }
            bytes = &bytes[len..];
            self.answered += 1;
        }
        replica.set_received(at, rest);
        while let Some((last, place)) = self.marks.front()
            && *last <= self.answered
        {
            self.done = *place;
            self.marks.pop_front();
        }
        Ok(())
    }

    /// Reports the replica's offset to the primary.
    fn acknowledge(&mut self, primary: &Sim) {
        let (replicas, end) = (&primary.cores[0].shared().replicas, self.stream.end());
        replicas.set_good(1);
        replicas.set_followers(1, usize::from(self.done == end));
        let mut have_enough = false;
        let done = self.done;
        self.questions.retain(|(acks, place)| {
            acks.note(usize::from(done >= *place && !acks.in_logs()));
            have_enough |= acks.are_enough();
            !acks.are_enough() && Arc::strong_count(acks) > 1
        });
        if have_enough {
            let replica = Replica {
                client: 0,
                ip: "10.0.0.2".to_owned(),
                port: 6379,
                state: "online",
                offset: done,
                done: Some(done),
                synced: None,
                heard_ms: primary.now().unix.0,
            };
            replicas.publish(
                Stream { offset: end, kept: end, is_on: true, is_own: true },
                vec![replica],
            );
            replicas.note_enough();
        }
    }
}

/// Calls `ask` with the requests that load a snapshot.
///
/// # Errors
/// If the snapshot is corrupt.
pub fn for_each_key(bytes: &[u8], mut ask: impl FnMut(&[&[u8]])) -> Result<(), String> {
    let damaged = |damage: snapshot::Damage| format!("a snapshot is damaged: {damage}");
    let mut snapshot = Snapshot::new(bytes).map_err(damaged)?;
    loop {
        match snapshot.next().map_err(damaged)? {
            Item::End { .. } => return Ok(()),
            Item::Database(number) => ask(&[b"SELECT", number.to_string().as_bytes()]),
            Item::Library(code) => ask(&[b"FUNCTION", b"LOAD", b"REPLACE", &code]),
            Item::Key(key) => {
                let expiry = key.expiry.map_or(0, |at| at.0.max(1)).to_string();
                match &key.value {
                    snapshot::Value::Payload(payload) => {
                        ask(&[b"RESTORE", &key.name, expiry.as_bytes(), payload, b"ABSTTL"]);
                    }
                    snapshot::Value::Large => {
                        let mut take = |words: &[&[u8]]| {
                            ask(words);
                            Ok::<_, snapshot::Damage>(())
                        };
                        snapshot.requests(&mut take).map_err(damaged)?;
                        if key.expiry.is_some() {
                            ask(&[b"PEXPIREAT", &key.name, expiry.as_bytes()]);
                        }
                    }
                    snapshot::Value::Foreign(what) => return Err(format!("it has a {what}")),
                    snapshot::Value::Empty => return Err("it has an empty collection".to_owned()),
                }
            }
            Item::Fact { .. } | Item::Module(_) => {}
        }
    }
}

/// Whether a reply is or contains an error.
#[must_use]
pub fn has_error(value: &Value) -> bool {
    match value {
        Value::Error(_) => true,
        Value::Array(values) => values.iter().any(has_error),
        _ => false,
    }
}
