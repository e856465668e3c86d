//! A client-side model of keys that only this client writes. It tracks the commands sent, in order,
//! and how many were acknowledged, which determines the valid states after a crash at any point.
//!
//! ```text
//! sent, in order    SET a 1   APPEND a 2   RENAME a b   DEL b   SET a 3
//!                   └──── acknowledged ────┘            └─ in flight ─┘
//!  valid states                             {b}       {}          {a}       the state after one of these, and no other
//! ```
//!
//! A model covers a single key, or keys of one slot. Commands on them therefore execute and become
//! durable atomically, in the order they were sent. A cross-slot command is recorded in several
//! models, one per key.
//!
//! After a storage failure, more states are valid. While any shard involved cannot write, `DEL` and
//! `MSET` are rejected, along with those in the same batch. Later commands on another shard still
//! execute.

use std::collections::{BTreeMap, VecDeque};

use eagle_resp::Value;

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Held {
    /// A string.
    Text(Vec<u8>),
    /// A hash.
    Hash(BTreeMap<Vec<u8>, Vec<u8>>),
}

/// The existing keys and their values.
pub type State = BTreeMap<Vec<u8>, Held>;

/// A command with its arguments.
pub type Words = Vec<Vec<u8>>;

/// Tracks the writes to a set of keys. See the module documentation.
#[derive(Debug, Default)]
pub struct Account {
    keys: Vec<Vec<u8>>,
    /// The state after all acknowledged commands.
    certain: State,
    in_flight: VecDeque<Words>,
    /// The state once `in_flight` has executed too.
    ahead: State,
}

impl Account {
    /// Creates a model of keys that do not exist yet.
    #[must_use]
    pub fn new(keys: Vec<Vec<u8>>) -> Self {
        Self { keys, ..Self::default() }
    }

    /// The keys that the model covers.
    #[must_use]
    pub fn keys(&self) -> &[Vec<u8>] {
        &self.keys
    }

    /// The state once every sent command has executed.
    #[must_use]
    pub fn ahead(&self) -> &State {
        &self.ahead
    }

    /// The state after all acknowledged commands. It is exact if nothing is in flight.
    #[must_use]
    pub fn certain(&self) -> &State {
        &self.certain
    }

    /// Records a sent command and returns the expected reply.
    pub fn send(&mut self, words: Words) -> Value {
        let reply = apply(&mut self.ahead, &words);
        self.in_flight.push_back(words);
        reply
    }

    /// Marks the oldest in-flight command as acknowledged.
    ///
    /// # Panics
    /// If no command is in flight.
    pub fn acknowledge(&mut self) {
        let words = self.in_flight.pop_front().expect("a command is in flight");
        apply(&mut self.certain, &words);
    }

    /// Adopts the state `found` after a crash, and returns how many in-flight commands had
    /// executed. `refuses` is set if storage had failed.
    ///
    /// # Errors
    /// If `found` is not a valid state. The message describes what was expected.
    pub fn settle(&mut self, found: &State, refuses: bool) -> Result<usize, String> {
        let mut states = vec![self.certain.clone()];
        let mut done = 0;
        while !states.contains(found) {
            let Some(words) = self.in_flight.get(done) else {
                return Err(self.describe(found));
            };
            let may_be_refused = refuses && matches!(words[0].as_slice(), b"DEL" | b"MSET");
            let before = if may_be_refused { states.clone() } else { Vec::new() };
            states.iter_mut().for_each(|state| {
                apply(state, words);
            });
            states.extend(before);
            done += 1;
        }
        self.ahead.clone_from(found);
        self.certain.clone_from(found);
        self.in_flight.clear();
        Ok(done)
    }

    fn describe(&self, found: &State) -> String {
        let words =
            |words: &Words| words.iter().map(|word| short(word)).collect::<Vec<_>>().join(" ");
        let commands: Vec<String> = self.in_flight.iter().map(words).collect();
        format!(
            "found {}, acknowledged {}, in flight: {}",
            describe(found),
            describe(&self.certain),
            commands.join("; ")
        )
    }
}

fn describe(state: &State) -> String {
    let held = |held: &Held| match held {
        Held::Text(text) => short(text),
        Held::Hash(fields) => {
            format!(
                "{:?}",
                fields
                    .iter()
                    .map(|(field, value)| (short(field), short(value)))
                    .collect::<Vec<_>>()
            )
        }
    };
    format!("{:?}", state.iter().map(|(key, value)| (short(key), held(value))).collect::<Vec<_>>())
}

fn short(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=40 => String::from_utf8_lossy(bytes).into_owned(),
        len => format!(
            "{}..({len} B)..{}",
            String::from_utf8_lossy(&bytes[..12]),
            String::from_utf8_lossy(&bytes[len - 16..])
        ),
    }
}

/// Applies a command to `state` and returns its reply.
fn apply(state: &mut State, words: &Words) -> Value {
    let ok = Value::Simple(b"OK".to_vec());
    match (words[0].as_slice(), &words[1..]) {
        (b"SET", [key, value]) => {
            state.insert(key.clone(), Held::Text(value.clone()));
            ok
        }
        (b"MSET", pairs) => {
            for pair in pairs.chunks_exact(2) {
                state.insert(pair[0].clone(), Held::Text(pair[1].clone()));
            }
            ok
        }
        (b"APPEND", [key, value]) => {
            let text = text_of(state, key);
            text.extend_from_slice(value);
            Value::Integer(text.len() as i64)
        }
        (b"INCR", [key]) => {
            let text = text_of(state, key);
            let number = String::from_utf8_lossy(text).parse::<i64>().unwrap_or(0) + 1;
            *text = number.to_string().into_bytes();
            Value::Integer(number)
        }
        (b"HSET", [key, field, value]) => {
            let Held::Hash(fields) =
                state.entry(key.clone()).or_insert_with(|| Held::Hash(BTreeMap::new()))
            else {
                panic!("{} is a hash", short(key))
            };
            Value::Integer(i64::from(fields.insert(field.clone(), value.clone()).is_none()))
        }
        (b"DEL", [key]) => Value::Integer(i64::from(state.remove(key).is_some())),
        (b"RENAME", [from, to]) => {
            let Some(held) = state.remove(from) else {
                return Value::Error(b"ERR no such key".to_vec());
            };
            state.insert(to.clone(), held);
            ok
        }
        _ => panic!("the model does not support {}", short(&words[0])),
    }
}

fn text_of<'a>(state: &'a mut State, key: &[u8]) -> &'a mut Vec<u8> {
    match state.entry(key.to_vec()).or_insert_with(|| Held::Text(Vec::new())) {
        Held::Text(text) => text,
        Held::Hash(_) => panic!("{} is a string", short(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Words {
        line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
    }

    fn state(pairs: &[(&str, &str)]) -> State {
        pairs
            .iter()
            .map(|(key, value)| (key.as_bytes().to_vec(), Held::Text(value.as_bytes().to_vec())))
            .collect()
    }

    fn account(acknowledged: usize) -> Account {
        let mut account = Account::new(vec![b"a".to_vec(), b"b".to_vec()]);
        for line in ["SET a 1", "APPEND a 2", "RENAME a b", "DEL b", "SET a 3"] {
            account.send(words(line));
        }
        (0..acknowledged).for_each(|_| account.acknowledge());
        account
    }

    #[test]
    fn what_is_in_flight_may_be_done_up_to_anywhere() {
        // The drawing above: three acknowledged, two in flight.
        for (done, found) in
            [(0, state(&[("b", "12")])), (1, state(&[])), (2, state(&[("a", "3")]))]
        {
            let mut account = account(3);
            assert_eq!(account.settle(&found, false), Ok(done));
            assert_eq!((account.certain(), account.ahead()), (&found, &found));
        }
    }

    #[test]
    fn what_was_lost_torn_or_never_sent_is_noticed() {
        // Invalid states: before the last acknowledged command, half a RENAME, a later command
        // without an earlier one, and a value that was never written.
        let wrong = [
            &[("a", "12")][..],
            &[("a", "12"), ("b", "12")],
            &[("a", "3"), ("b", "12")],
            &[("b", "13")],
        ];
        for found in wrong {
            let told = account(3).settle(&state(found), false).expect_err("it is noticed");
            assert!(told.contains("acknowledged") && told.contains("DEL b; SET a 3"), "{told}");
        }
        assert_eq!(account(1).settle(&state(&[("a", "12")]), false), Ok(1));
    }

    #[test]
    fn a_deletion_may_be_refused_only_where_a_medium_fails() {
        // `DEL b` was rejected and `SET a 3` executed. The other states remain invalid.
        let found = state(&[("a", "3"), ("b", "12")]);
        assert!(account(3).settle(&found, false).is_err());
        assert_eq!(account(3).settle(&found, true), Ok(2));
        assert!(account(4).settle(&found, true).is_err(), "it was acknowledged");
        let half = state(&[("a", "12"), ("b", "12")]);
        assert!(account(2).settle(&half, true).is_err(), "commands are atomic");
    }
}
