//! Published messages on their way from the cores to the publisher thread, which restores their
//! order for the other nodes.

use std::{collections::BTreeMap, ops::Range};

use eagle_resp::{Args, encode_into};

/// Messages are added to a frame until it has this size.
const FRAME_BYTES: usize = 64 << 10;

/// Encoded messages with consecutive numbers. A number may have several, or none.
#[derive(Debug)]
struct BroadcastPart {
    numbers: Range<u64>,
    commands: Vec<u8>,
}

/// Some messages of one core.
#[derive(Debug, Default)]
pub struct BroadcastBatch {
    parts: Vec<BroadcastPart>,
    bytes_len: u64,
}

/// Appends a `PUBLISH`, as other nodes get it.
pub(crate) fn encode_message(commands: &mut Vec<u8>, args: Args<'_>) {
    encode_into(commands, [b"PUBLISH", &args[1], &args[2]]);
}

impl BroadcastBatch {
    /// Adds the messages of a number, which `write` appends with [`encode_message`].
    pub(crate) fn add(&mut self, number: u64, write: impl FnOnce(&mut Vec<u8>)) {
        if self.parts.last().is_none_or(|last| last.numbers.end != number) {
            self.parts.push(BroadcastPart { numbers: number..number, commands: Vec::new() });
        }
        let part = self.parts.last_mut().expect("it has one");
        let before = part.commands.len();
        write(&mut part.commands);
        part.numbers.end = number + 1;
        self.bytes_len += (part.commands.len() - before) as u64;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    pub(crate) fn bytes_len(&self) -> u64 {
        self.bytes_len
    }
}

/// The messages that the publisher thread has not sent yet.
#[derive(Debug, Default)]
pub(crate) struct BroadcastOrder {
    /// By their first numbers.
    parts: BTreeMap<u64, BroadcastPart>,
    next: u64,
    bytes_len: u64,
}

impl BroadcastOrder {
    pub(crate) fn add(&mut self, batch: BroadcastBatch) {
        self.parts.extend(batch.parts.into_iter().map(|part| (part.numbers.start, part)));
        self.bytes_len += batch.bytes_len;
    }

    /// The commands of the next frame, if the next message has arrived.
    pub(crate) fn take_due(&mut self) -> Option<Vec<u8>> {
        let BroadcastPart { mut numbers, mut commands } = self.parts.remove(&self.next)?;
        while commands.len() < FRAME_BYTES
            && let Some(part) = self.parts.remove(&numbers.end)
        {
            commands.extend(part.commands);
            numbers.end = part.numbers.end;
        }
        self.next = numbers.end;
        self.bytes_len -= commands.len() as u64;
        (!commands.is_empty()).then_some(commands)
    }

    /// Gives up waiting for the next missing messages. Returns whether any others remain.
    pub(crate) fn skip_gap(&mut self) -> bool {
        self.parts.first_key_value().map(|(first, _)| self.next = *first).is_some()
    }

    pub(crate) fn bytes_len(&self) -> u64 {
        self.bytes_len
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    fn batch(messages: &[(u64, &str)]) -> BroadcastBatch {
        let mut batch = BroadcastBatch::default();
        for (number, letters) in messages {
            batch.add(*number, |commands| {
                for letter in letters.bytes() {
                    let args = OwnedArgs::from_iter([&b"publish"[..], b"c", &[letter]]);
                    encode_message(commands, args.as_args());
                }
            });
        }
        batch
    }

    #[test]
    fn messages_leave_by_their_numbers() {
        // Two cores have published while a transaction waited for its sync. An earlier one had
        // taken number 0, and had no message for other nodes.
        let mut order = BroadcastOrder::default();
        order.add(batch(&[(3, "d"), (4, "e"), (7, "h")]));
        order.add(batch(&[(2, "c"), (5, "f")]));
        assert_eq!(order.take_due(), None);
        order.add(batch(&[(0, "")]));
        assert_eq!(order.take_due(), None);
        order.add(batch(&[(1, "ab")]));
        let expected = batch(&[(0, "abcdef")]);
        assert_eq!(order.take_due().as_ref(), Some(&expected.parts[0].commands));
        assert_eq!((order.take_due(), order.bytes_len()), (None, batch(&[(7, "h")]).bytes_len()));
    }
}
