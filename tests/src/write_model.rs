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

use eagle_resp::RespValue;

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModelValue {
    /// A string.
    Text(Vec<u8>),
    /// A hash.
    Hash(BTreeMap<Vec<u8>, Vec<u8>>),
}

/// The existing keys and their values.
pub type ModelState = BTreeMap<Vec<u8>, ModelValue>;

/// A command with its arguments.
pub type CommandArgs = Vec<Vec<u8>>;

/// Tracks the writes to a set of keys. See the module documentation.
#[derive(Debug, Default)]
pub struct WriteModel {
    keys: Vec<Vec<u8>>,
    /// The state after all acknowledged commands.
    acked: ModelState,
    in_flight: VecDeque<CommandArgs>,
    /// The state once `in_flight` has executed too.
    expected: ModelState,
}

impl WriteModel {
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
    pub fn expected(&self) -> &ModelState {
        &self.expected
    }

    /// The state after all acknowledged commands. It is exact if nothing is in flight.
    #[must_use]
    pub fn acked(&self) -> &ModelState {
        &self.acked
    }

    /// Records a sent command and returns the expected reply.
    pub fn send(&mut self, args: CommandArgs) -> RespValue {
        let reply = apply(&mut self.expected, &args);
        self.in_flight.push_back(args);
        reply
    }

    /// Marks the oldest in-flight command as acknowledged.
    ///
    /// # Panics
    /// If no command is in flight.
    pub fn acknowledge(&mut self) {
        let args = self.in_flight.pop_front().expect("a command is in flight");
        apply(&mut self.acked, &args);
    }

    /// Adopts the state `found` after a crash, and returns how many in-flight commands had
    /// executed. `storage_failed` is set if storage had failed.
    ///
    /// # Errors
    /// If `found` is not a valid state. The message describes what was expected.
    pub fn reconcile(&mut self, found: &ModelState, storage_failed: bool) -> Result<usize, String> {
        let mut states = vec![self.acked.clone()];
        let mut done = 0;
        while !states.contains(found) {
            let Some(args) = self.in_flight.get(done) else {
                return Err(self.describe(found));
            };
            let may_be_refused = storage_failed && matches!(args[0].as_slice(), b"DEL" | b"MSET");
            let before = if may_be_refused { states.clone() } else { Vec::new() };
            states.iter_mut().for_each(|state| {
                apply(state, args);
            });
            states.extend(before);
            done += 1;
        }
        self.expected.clone_from(found);
        self.acked.clone_from(found);
        self.in_flight.clear();
        Ok(done)
    }

    fn describe(&self, found: &ModelState) -> String {
        let args = |args: &CommandArgs| {
            args.iter().map(|word| abbreviate(word)).collect::<Vec<_>>().join(" ")
        };
        let commands: Vec<String> = self.in_flight.iter().map(args).collect();
        format!(
            "found {}, acknowledged {}, in flight: {}",
            describe(found),
            describe(&self.acked),
            commands.join("; ")
        )
    }
}

fn describe(state: &ModelState) -> String {
    let stored = |stored: &ModelValue| match stored {
        ModelValue::Text(text) => abbreviate(text),
        ModelValue::Hash(fields) => {
            format!(
                "{:?}",
                fields
                    .iter()
                    .map(|(field, value)| (abbreviate(field), abbreviate(value)))
                    .collect::<Vec<_>>()
            )
        }
    };
    format!(
        "{:?}",
        state.iter().map(|(key, value)| (abbreviate(key), stored(value))).collect::<Vec<_>>()
    )
}

fn abbreviate(bytes: &[u8]) -> String {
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
fn apply(state: &mut ModelState, args: &CommandArgs) -> RespValue {
    let ok = RespValue::Simple(b"OK".to_vec());
    match (args[0].as_slice(), &args[1..]) {
        (b"SET", [key, value]) => {
            state.insert(key.clone(), ModelValue::Text(value.clone()));
            ok
        }
        (b"MSET", pairs) => {
            for pair in pairs.chunks_exact(2) {
                state.insert(pair[0].clone(), ModelValue::Text(pair[1].clone()));
            }
            ok
        }
        (b"APPEND", [key, value]) => {
            let text = string_mut(state, key);
            text.extend_from_slice(value);
            RespValue::Integer(text.len() as i64)
        }
        (b"INCR", [key]) => {
            let text = string_mut(state, key);
            let number = String::from_utf8_lossy(text).parse::<i64>().unwrap_or(0) + 1;
            *text = number.to_string().into_bytes();
            RespValue::Integer(number)
        }
        (b"HSET", [key, field, value]) => {
            let ModelValue::Hash(fields) =
                state.entry(key.clone()).or_insert_with(|| ModelValue::Hash(BTreeMap::new()))
            else {
                panic!("{} is a hash", abbreviate(key))
            };
            RespValue::Integer(i64::from(fields.insert(field.clone(), value.clone()).is_none()))
        }
        (b"DEL", [key]) => RespValue::Integer(i64::from(state.remove(key).is_some())),
        (b"RENAME", [from, to]) => {
            let Some(stored) = state.remove(from) else {
                return RespValue::Error(b"ERR no such key".to_vec());
            };
            state.insert(to.clone(), stored);
            ok
        }
        _ => panic!("the model does not support {}", abbreviate(&args[0])),
    }
}

fn string_mut<'a>(state: &'a mut ModelState, key: &[u8]) -> &'a mut Vec<u8> {
    match state.entry(key.to_vec()).or_insert_with(|| ModelValue::Text(Vec::new())) {
        ModelValue::Text(text) => text,
        ModelValue::Hash(_) => panic!("{} is a string", abbreviate(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> CommandArgs {
        line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
    }

    fn state(pairs: &[(&str, &str)]) -> ModelState {
        pairs
            .iter()
            .map(|(key, value)| {
                (key.as_bytes().to_vec(), ModelValue::Text(value.as_bytes().to_vec()))
            })
            .collect()
    }

    fn model(acknowledged: usize) -> WriteModel {
        let mut model = WriteModel::new(vec![b"a".to_vec(), b"b".to_vec()]);
        for line in ["SET a 1", "APPEND a 2", "RENAME a b", "DEL b", "SET a 3"] {
            model.send(args(line));
        }
        (0..acknowledged).for_each(|_| model.acknowledge());
        model
    }

    #[test]
    fn any_prefix_of_in_flight_commands_is_valid() {
        // The drawing above: three acknowledged, two in flight.
        for (done, found) in
            [(0, state(&[("b", "12")])), (1, state(&[])), (2, state(&[("a", "3")]))]
        {
            let mut model = model(3);
            assert_eq!(model.reconcile(&found, false), Ok(done));
            assert_eq!((model.acked(), model.expected()), (&found, &found));
        }
    }

    #[test]
    fn lost_torn_or_unsent_writes_are_detected() {
        // Invalid states: before the last acknowledged command, half a RENAME, a later command
        // without an earlier one, and a value that was never written.
        let wrong = [
            &[("a", "12")][..],
            &[("a", "12"), ("b", "12")],
            &[("a", "3"), ("b", "12")],
            &[("b", "13")],
        ];
        for found in wrong {
            let message = model(3).reconcile(&state(found), false).expect_err("it is noticed");
            assert!(
                message.contains("acknowledged") && message.contains("DEL b; SET a 3"),
                "{message}"
            );
        }
        assert_eq!(model(1).reconcile(&state(&[("a", "12")]), false), Ok(1));
    }

    #[test]
    fn del_may_be_rejected_only_after_a_storage_failure() {
        // `DEL b` was rejected and `SET a 3` executed. The other states remain invalid.
        let found = state(&[("a", "3"), ("b", "12")]);
        assert!(model(3).reconcile(&found, false).is_err());
        assert_eq!(model(3).reconcile(&found, true), Ok(2));
        assert!(model(4).reconcile(&found, true).is_err(), "it was acknowledged");
        let half = state(&[("a", "12"), ("b", "12")]);
        assert!(model(2).reconcile(&half, true).is_err(), "commands are atomic");
    }
}
