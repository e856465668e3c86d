//! Writes large strings chunk by chunk between other commands, as a core does while receiving them.

use eagle_shard::{
    call::DbId,
    value::incoming::{ChunkProgress, IncomingString},
};
use eagle_tests::crash_storage::CrashStorage;

use super::{CrashFixture, DATABASES, execute};

/// A partly received string, and its complete value.
pub(super) type IncomingValue = (IncomingString, Vec<u8>);

impl<K: CrashStorage> CrashFixture<K> {
    /// Randomly starts, continues, finishes or aborts an incoming string.
    pub(super) fn step_incoming_string(&mut self) {
        if self.incoming.len() < 3 && self.rng.u8(0..16) == 0 {
            let len = self.rng.usize(IncomingString::FIRST_CHUNK_BYTES + 1..200_000);
            let value = vec![self.rng.u8(b'a'..=b'z'); len];
            self.incoming.push((self.shard.begin_incoming_string(len), value));
        }
        if self.incoming.is_empty() {
            return;
        }
        let at = self.rng.usize(0..self.incoming.len());
        let (mut string, value) = self.incoming.swap_remove(at);
        if string.bytes_missing_in_chunk() > 0 {
            let letter = value[0];
            let added = self.shard.add_chunk(&mut string, |chunk| {
                chunk.fill(letter);
                chunk.len()
            });
            match added {
                Ok(ChunkProgress::Written(_)) if self.rng.u8(0..12) > 0 => {
                    self.incoming.push((string, value));
                }
                _ => self.shard.drop_incoming_string(string),
            }
            return;
        }
        let first = value[..IncomingString::FIRST_CHUNK_BYTES].to_vec();
        let key = format!("large:{}", self.rng.u8(0..6)).into_bytes();
        let db = DbId(self.rng.u16(0..DATABASES));
        self.shard.set_incoming_string(string);
        let reply = execute(
            &mut self.shard,
            &self.lookup,
            &(db, vec!["SET".into(), key.clone(), first], self.now),
        );
        if let Some(string) = self.shard.take_incoming_string() {
            assert!(reply.starts_with(b"-OOM"), "it is stored unless the shard is full");
            return self.shard.drop_incoming_string(string);
        }
        let command = (db, vec!["SET".into(), key, value], self.now);
        assert_eq!(reply, b"+OK\r\n");
        if execute(&mut self.model, &self.lookup, &command).starts_with(b"-OOM") {
            // The shard received the chunks earlier, when there was still space for them.
            self.model = self.model_after(self.history.len());
            execute(&mut self.model, &self.lookup, &command);
        }
        self.history.push(command);
    }
}
