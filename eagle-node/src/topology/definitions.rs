//! The definitions of indexes for searches, the same on all nodes. Here they are the commands that
//! make them: only the shards know what these mean.

use std::hash::{DefaultHasher, Hash, Hasher};

use eagle_resp::OwnedArgs;
use serde::{Deserialize, Serialize};

use super::Refusal;

/// Bytes of all definitions as JSON, at most. An entry of the log carries all of them, and so does
/// a snapshot of the topology. Neither reaches another node if it exceeds a frame of 16 MiB.
const ENCODED_BYTES_MAX: usize = 14 << 20;

/// Commands that make all definitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definitions {
    /// Grows with each change; 0: there was none.
    version: u64,
    /// Each character stands for a byte.
    commands: Vec<Vec<String>>,
}

impl Definitions {
    /// Grows with each change; 0: there was none.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Tells these definitions from others, also from those of another cluster with the same
    /// version.
    /// `None`: there was no change yet.
    #[must_use]
    pub fn fingerprint(&self) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        (self.version, &self.commands).hash(&mut hasher);
        (!self.are_new()).then(|| hasher.finish() | 1)
    }

    /// Whether there was no change yet.
    pub(super) fn are_new(&self) -> bool {
        self.version == 0
    }

    /// The commands, as clients send them.
    #[must_use]
    pub fn commands(&self) -> Vec<OwnedArgs> {
        let bytes = |word: &String| word.chars().map(|letter| letter as u8).collect::<Vec<u8>>();
        let command = |words: &Vec<String>| words.iter().map(bytes).collect::<Vec<_>>();
        let commands = self.commands.iter().map(command);
        commands.map(|words| words.iter().map(Vec::as_slice).collect()).collect()
    }

    /// Commands as an entry has them.
    #[must_use]
    pub fn spell(commands: &[OwnedArgs]) -> Vec<Vec<String>> {
        let word = |bytes: &[u8]| bytes.iter().map(|byte| char::from(*byte)).collect();
        commands.iter().map(|command| command.as_args().iter().map(word).collect()).collect()
    }

    /// Checks whether other definitions may be proposed. Smaller ones always may.
    ///
    /// # Errors
    /// The error line for the client.
    pub fn check_size(&self, commands: &[Vec<String>]) -> Result<(), String> {
        let size = |commands| serde_json::to_vec(commands).map_or(usize::MAX, |json| json.len());
        let proposed = size(commands);
        if proposed > ENCODED_BYTES_MAX && proposed > size(&self.commands) {
            return Err(format!(
                "ERR The indexes and dictionaries of a cluster are limited to {ENCODED_BYTES_MAX} \
                 bytes"
            ));
        }
        Ok(())
    }

    /// Replaces all, if they are still those that the proposer knew.
    pub(super) fn replace(&mut self, known: u64, commands: &[Vec<String>]) -> Result<(), Refusal> {
        if self.version != known {
            return Err(Refusal::Redefined);
        }
        *self = Self { version: known + 1, commands: commands.to_vec() };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_definitions_are_replaced() {
        // With all bytes that a word may have. Two nodes may define something at the same time.
        let words: OwnedArgs = [&b"ft.create"[..], &[0, 127, 128, 255]].into_iter().collect();
        let commands = Definitions::spell(std::slice::from_ref(&words));
        let mut definitions = Definitions::default();
        assert_eq!(definitions.replace(0, &commands), Ok(()));
        assert_eq!(definitions.replace(0, &[]), Err(Refusal::Redefined));
        let stored = serde_json::to_string(&definitions).expect("text");
        let read: Definitions = serde_json::from_str(&stored).expect("what was written");
        let [command] = &read.commands()[..] else { panic!("one command") };
        assert_eq!((read.version(), command.as_args()), (1, words.as_args()));
    }
}
