//! A simulated client that pipelines random commands on its own keys and checks each reply against
//! a model.
//!
//! Its keys are spread over all shards, so nearly every multi-key command is cross-shard. No other
//! client uses them, so a plain map predicts each reply, and replies must arrive in command order.

use std::collections::{BTreeMap, VecDeque};

use eagle_node::origin::ConnId;
use eagle_resp::RespValue;

use super::SimNode;
use crate::raw_client::encode;

/// A client and its expected replies.
#[derive(Debug)]
pub struct ModelClient {
    /// Its connection.
    pub conn: (usize, ConnId),
    name: usize,
    keys: usize,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    expected: VecDeque<(String, RespValue)>,
    checked: usize,
    /// Commands sent.
    pub sent: usize,
}

fn bulk(value: Option<&Vec<u8>>) -> RespValue {
    value.map_or(RespValue::Null, |value| RespValue::Bulk(value.clone()))
}

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

impl ModelClient {
    /// Creates a client on `core` with `keys` keys of its own.
    pub fn new(sim: &mut SimNode, core: usize, name: usize, keys: usize) -> Self {
        let conn = sim.connect(core);
        Self {
            conn,
            name,
            keys,
            model: BTreeMap::new(),
            expected: VecDeque::new(),
            checked: 0,
            sent: 0,
        }
    }

    /// Whether all replies have arrived.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.expected.is_empty()
    }

    /// Sends a pipeline of `count` random commands.
    pub fn send_pipeline(&mut self, sim: &mut SimNode, count: usize) {
        let mut bytes = Vec::new();
        for _ in 0..count {
            let (command, reply) = self.command(&mut sim.rng);
            let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
            bytes.extend(encode(&args));
            let text =
                args.iter().map(|word| String::from_utf8_lossy(word)).collect::<Vec<_>>().join(" ");
            self.expected.push_back((text, reply));
            self.sent += 1;
        }
        sim.send(self.conn, &bytes);
    }

    fn key(&self, rng: &mut fastrand::Rng) -> Vec<u8> {
        format!("c{}:k{}", self.name, rng.usize(0..self.keys)).into_bytes()
    }

    /// A random command and its reply.
    fn command(&mut self, rng: &mut fastrand::Rng) -> (Vec<Vec<u8>>, RespValue) {
        let word = |text: &str| text.as_bytes().to_vec();
        let (a, b, c) = (self.key(rng), self.key(rng), self.key(rng));
        let value = format!("v{}", rng.u32(..)).into_bytes();
        match rng.u8(0..12) {
            0 | 1 => {
                self.model.insert(a.clone(), value.clone());
                (vec![word("SET"), a, value], ok())
            }
            2 | 3 => {
                let reply = bulk(self.model.get(&a));
                (vec![word("GET"), a], reply)
            }
            4 => {
                let reply =
                    RespValue::Array([&a, &b, &c].map(|key| bulk(self.model.get(key))).to_vec());
                (vec![word("MGET"), a, b, c], reply)
            }
            5 => {
                for key in [&a, &b, &c] {
                    self.model.insert(key.clone(), value.clone());
                }
                (vec![word("MSET"), a, value.clone(), b, value.clone(), c, value], ok())
            }
            6 => {
                let deleted =
                    [&a, &b].iter().filter(|key| self.model.remove(**key).is_some()).count();
                (vec![word("DEL"), a, b], RespValue::Integer(deleted as i64))
            }
            7 => {
                let existing =
                    [&a, &b, &c].iter().filter(|key| self.model.contains_key(**key)).count();
                (vec![word("EXISTS"), a, b, c], RespValue::Integer(existing as i64))
            }
            8 => {
                let reply = match self.model.remove(&a) {
                    None => RespValue::Error(b"ERR no such key".to_vec()),
                    Some(moved) => {
                        self.model.insert(b.clone(), moved);
                        ok()
                    }
                };
                (vec![word("RENAME"), a, b], reply)
            }
            9 => {
                let free = ![&a, &b, &c].iter().any(|key| self.model.contains_key(*key));
                if free {
                    for key in [&a, &b, &c] {
                        self.model.insert(key.clone(), value.clone());
                    }
                }
                let command = vec![word("MSETNX"), a, value.clone(), b, value.clone(), c, value];
                (command, RespValue::Integer(i64::from(free)))
            }
            10 if a != b => {
                let copied = match self.model.get(&a) {
                    Some(value) if !self.model.contains_key(&b) => {
                        let value = value.clone();
                        self.model.insert(b.clone(), value);
                        true
                    }
                    _ => false,
                };
                (vec![word("COPY"), a, b], RespValue::Integer(i64::from(copied)))
            }
            _ => {
                let entry = self.model.entry(a.clone()).or_default();
                entry.extend_from_slice(&value);
                let len = entry.len();
                (vec![word("APPEND"), a, value], RespValue::Integer(len as i64))
            }
        }
    }

    /// Compares the received replies with the expected ones.
    ///
    /// # Panics
    /// On the first mismatch, naming the command.
    pub fn check_replies(&mut self, sim: &SimNode) {
        let received = &sim.connection(self.conn).received;
        loop {
            let parsed =
                RespValue::parse(&received[self.checked..]).expect("replies are well-formed");
            let Some((reply, len)) = parsed else { return };
            self.checked += len;
            let (command, expected) =
                self.expected.pop_front().expect("no reply without a request");
            assert_eq!(
                reply, expected,
                "seed {}: client {}: {command}",
                sim.params.seed, self.name
            );
        }
    }
}
