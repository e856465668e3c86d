//! [`SlotFilter`] selects the commands for some slots from this node's replication stream.

use eagle_resp::OwnedArgs;
use eagle_shard::slot::{SlotBits, SlotId};

use super::error::MigrationError;
use crate::{
    client::request_parser::{RequestParser, split_args},
    core::cluster::slot_migration::is_flush,
    table::{self, FoundCommand},
    topology::SlotSet,
};

/// An incremental filter of the replication stream. See the [module](self).
#[derive(Debug)]
pub struct SlotFilter {
    slots: SlotBits,
    requests: RequestParser,
    /// The stream offset after the last byte received.
    received_offset: u64,
}

impl SlotFilter {
    /// A filter for a stream that starts at this offset.
    #[must_use]
    pub fn new(slots: &SlotSet, offset: u64) -> Self {
        let slots = slots.iter().collect();
        Self { slots, requests: RequestParser::default(), received_offset: offset }
    }

    /// The stream offset after the last complete command.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.received_offset - self.requests.pending_bytes() as u64
    }

    /// Takes the next bytes of the stream, and calls `emit` with each command for the slots.
    ///
    /// # Errors
    /// A command cannot be migrated, such as a flush. The attempt must then start over.
    pub fn receive(&mut self, bytes: &[u8], mut emit: impl FnMut(&[u8])) -> Result<(), String> {
        self.received_offset += bytes.len() as u64;
        self.requests.extend(bytes);
        while let Some(request) = self.requests.next().map_err(|error| error.to_string())? {
            if touches_slots(request, &self.slots).map_err(|error| error.to_string())? {
                emit(request);
            }
        }
        Ok(())
    }
}

/// Whether a command in the stream touches keys of these slots. No client sees them on the target
/// before it has everything, so transactions need not stay atomic.
fn touches_slots(request: &[u8], slots: &SlotBits) -> Result<bool, MigrationError> {
    let argv = split_args(request);
    if argv.is_empty() {
        return Ok(false);
    }
    let args: OwnedArgs = argv.iter().copied().collect();
    let name = || String::from_utf8_lossy(argv[0]).into_owned();
    let FoundCommand::Command(command) = table::find(args.as_args()) else {
        return Err(MigrationError::UnknownCommand { name: name() });
    };
    if is_flush(command.spec) {
        return Err(MigrationError::Flushed);
    }
    let is_in_slots = |at: usize| slots.contains(SlotId::of(argv[at]));
    let mut keys = command.spec.key_indices(args.as_args()).map(is_in_slots);
    let Some(first) = keys.next() else { return Ok(false) };
    if keys.all(|other| other == first) {
        return Ok(first);
    }
    Err(MigrationError::CrossSlotCommand { name: name() })
}

#[cfg(test)]
mod tests {
    use eagle_resp::encode;

    use super::*;

    #[test]
    fn commands_of_the_slots_are_found() {
        // They are found by their keys, in any position. A flush aborts the migration.
        let slots: SlotBits = [SlotId::of(b"a")].into_iter().collect();
        let is_of_slots = |line: &str| {
            let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            touches_slots(&encode(&argv), &slots)
        };
        for (line, is_in_slots) in [
            ("SET a 1", true),
            ("SET b a", false),
            ("XGROUP CREATE a g 0", true),
            ("XGROUP CREATE b a 0", false),
            ("DEL {a}1 {a}2", true),
            ("DEL b c", false),
            ("MULTI", false),
            ("SELECT 0", false),
            ("PING", false),
            ("PUBLISH a 1", false),
            ("REPLCONF GETACK *", false),
        ] {
            assert_eq!(is_of_slots(line).ok(), Some(is_in_slots), "{line}");
        }
        for line in ["FLUSHALL", "FLUSHDB ASYNC", "DEL a b", "NONSENSE a"] {
            assert!(is_of_slots(line).is_err(), "{line}");
        }
        assert_eq!(touches_slots(b"\n", &slots).ok(), Some(false));
    }
}
