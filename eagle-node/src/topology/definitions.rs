//! Search index definitions, which are the same on all nodes because they are part of the topology
//! (the cluster's nodes, slots and roles, replicated by Raft). They are stored as the commands that
//! create them, which only the shards interpret.

use std::hash::{DefaultHasher, Hash, Hasher};

use eagle_resp::OwnedArgs;
use serde::{Deserialize, Serialize};

use super::TopologyError;

/// Maximum size of all definitions as JSON. A Raft log entry carries all of them, as does a
/// topology snapshot, and neither can be sent if it exceeds a 16 MiB frame of the cluster bus.
pub(super) const ENCODED_BYTES_MAX: usize = 14 << 20;

/// The commands that create all definitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexDefinitions {
    /// Incremented by each change. 0 if there was none.
    version: u64,
    /// The commands' arguments. Each character stands for a byte.
    commands: Vec<Vec<String>>,
}

/// The definitions exceed the size limit. The text is the error reply for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ERR The indexes and dictionaries of a cluster are limited to {ENCODED_BYTES_MAX} bytes")]
pub struct DefinitionsTooLarge;

fn encoded_bytes(commands: &[Vec<String>]) -> usize {
    serde_json::to_vec(commands).map_or(usize::MAX, |json| json.len())
}

impl IndexDefinitions {
    /// Incremented by each change. 0 if there was none.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Distinguishes these definitions from others, even from another cluster's with the same
    /// version. `None` if there was no change yet.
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
        let bytes =
            |arg: &String| arg.chars().map(|character| character as u8).collect::<Vec<u8>>();
        let command = |args: &Vec<String>| args.iter().map(bytes).collect::<Vec<_>>();
        let commands = self.commands.iter().map(command);
        commands.map(|args| args.iter().map(Vec::as_slice).collect()).collect()
    }

    /// Encodes commands as an entry stores them.
    #[must_use]
    pub fn encode_commands(commands: &[OwnedArgs]) -> Vec<Vec<String>> {
        let arg = |bytes: &[u8]| bytes.iter().map(|byte| char::from(*byte)).collect();
        commands.iter().map(|command| command.as_args().iter().map(arg).collect()).collect()
    }

    /// Checks whether new definitions are small enough to be proposed. Shrinking is always allowed.
    ///
    /// # Errors
    /// The error reply for the client.
    pub fn check_size(&self, commands: &[Vec<String>]) -> Result<(), DefinitionsTooLarge> {
        let proposed = encoded_bytes(commands);
        if proposed > ENCODED_BYTES_MAX && proposed > self.encoded_bytes() {
            return Err(DefinitionsTooLarge);
        }
        Ok(())
    }

    /// Their size as JSON, in bytes.
    pub(super) fn encoded_bytes(&self) -> usize {
        encoded_bytes(&self.commands)
    }

    /// Replaces all definitions, if they are still the version that the proposer knew. Shared users
    /// and scripts take `shared_bytes` of the size limit.
    pub(super) fn replace(
        &mut self,
        base_version: u64,
        commands: &[Vec<String>],
        shared_bytes: usize,
    ) -> Result<(), TopologyError> {
        if self.version != base_version {
            return Err(TopologyError::DefinitionsChanged);
        }
        let bytes_max = ENCODED_BYTES_MAX.saturating_sub(shared_bytes);
        if shared_bytes > 0 && encoded_bytes(commands) > bytes_max.max(self.encoded_bytes()) {
            return Err(TopologyError::TooLargeToShare);
        }
        *self = Self { version: base_version + 1, commands: commands.to_vec() };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_definitions_are_replaced() {
        // Arguments may contain any byte. Two nodes may define something concurrently.
        let args: OwnedArgs = [&b"ft.create"[..], &[0, 127, 128, 255]].into_iter().collect();
        let commands = IndexDefinitions::encode_commands(std::slice::from_ref(&args));
        let mut definitions = IndexDefinitions::default();
        assert_eq!(definitions.replace(0, &commands, 0), Ok(()));
        assert_eq!(definitions.replace(0, &[], 0), Err(TopologyError::DefinitionsChanged));
        let stored = serde_json::to_string(&definitions).expect("text");
        let read: IndexDefinitions = serde_json::from_str(&stored).expect("what was written");
        let [command] = &read.commands()[..] else { panic!("one command") };
        assert_eq!((read.version(), command.as_args()), (1, args.as_args()));
    }
}
