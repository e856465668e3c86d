//! Letters are what members of the Raft group send each other: messages of raft-rs, as protobuf.
//!
//! The library that reads them calls itself for each *group* within a field that it does not know,
//! however deep they are nested (RUSTSEC-2024-0437). A letter of some megabytes would overflow the
//! stack. No message of Raft has groups. So a letter that has some is refused before the library
//! sees it. Other messages within a message are nested as deep as their definition says.

use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};

/// A message for another member.
#[derive(Clone, Debug, PartialEq)]
pub struct Letter {
    /// The member.
    pub to: u64,
    /// The message.
    pub bytes: Vec<u8>,
    /// It answers the other member, or asks it for something as the leader.
    pub is_answer: bool,
}

impl Letter {
    pub(crate) fn new(message: &Message) -> Self {
        let bytes = message.write_to_bytes().expect("a whole message");
        Self { to: message.to, bytes, is_answer: is_answer(message) }
    }
}

/// Whether a message follows from one that came from its receiver. The others are those of leaders
/// and candidates.
pub(crate) fn is_answer(message: &Message) -> bool {
    !matches!(
        message.get_msg_type(),
        MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgTimeoutNow
    )
}

/// Reads a letter of another member. `None`: it is none.
pub(crate) fn read(bytes: &[u8]) -> Option<Message> {
    let mut message = Message::default();
    if !LockTable::Letter.is_sound(bytes) || message.merge_from_bytes(bytes).is_err() {
        return None;
    }
    // raft-rs takes the first entry of these without a look.
    let needs_entry =
        matches!(message.get_msg_type(), MessageType::MsgPropose | MessageType::MsgReadIndex);
    if needs_entry && message.entries.is_empty() {
        return None;
    }
    // It also reads changes of members itself.
    let is_sound = |entry: &raft::eraftpb::Entry| {
        entry.get_entry_type() == EntryType::EntryNormal || LockTable::Change.is_sound(&entry.data)
    };
    message.entries.iter().all(is_sound).then_some(message)
}

/// What a message of `eraftpb.proto` holds.
#[derive(Clone, Copy)]
enum LockTable {
    /// Entries, and a snapshot.
    Letter,
    /// Metadata.
    Snapshot,
    /// The members.
    Metadata,
    /// Single changes.
    Change,
    /// No other message.
    Nothing,
}

impl LockTable {
    /// What the message in a field holds. `None`: the field has no message.
    fn within(self, field: u32) -> Option<Self> {
        match (self, field) {
            (Self::Letter, 7) | (Self::Metadata, 1) | (Self::Change, 2) => Some(Self::Nothing),
            (Self::Letter, 9) => Some(Self::Snapshot),
            (Self::Snapshot, 2) => Some(Self::Metadata),
            _ => None,
        }
    }

    /// Whether these bytes are fields without groups.
    fn is_sound(self, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let Some(tag) = short_number(&mut bytes) else { return false };
            let length = match tag & 7 {
                0 => number(&mut bytes).map(|_| 0),
                1 => Some(8),
                2 => short_number(&mut bytes),
                5 => Some(4),
                // The beginning or end of a group.
                _ => None,
            };
            let Some((value, rest)) =
                length.and_then(|length| bytes.split_at_checked(length as usize))
            else {
                return false;
            };
            if tag & 7 == 2 && self.within(tag >> 3).is_some_and(|holds| !holds.is_sound(value)) {
                return false;
            }
            bytes = rest;
        }
        true
    }
}

/// Takes a tag or a length off the beginning. The library uses the lower half of a longer number.
fn short_number(bytes: &mut &[u8]) -> Option<u32> {
    number(bytes).and_then(|number| u32::try_from(number).ok())
}

/// Takes a number of variable length off the beginning.
fn number(bytes: &mut &[u8]) -> Option<u64> {
    const BYTES_MAX: usize = 10;
    let last = bytes.iter().take(BYTES_MAX).position(|byte| *byte < 0x80)?;
    let (number, rest) = bytes.split_at(last + 1);
    *bytes = rest;
    let add = |sum, (at, byte): (usize, &u8)| sum | u64::from(byte & 0x7f) << (7 * at);
    Some(number.iter().enumerate().fold(0, add))
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{ConfChangeSingle, ConfChangeV2, Entry, Snapshot};

    use super::*;

    /// A message with everything in it, whose last entry has this type and these data.
    fn message(kind: EntryType, data: Vec<u8>) -> Message {
        let mut message = Message { to: u64::MAX, from: 7, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        let normal = Entry { index: 3, data: vec![0x0b; 9].into(), ..Entry::default() };
        let mut last = Entry { index: 4, data: data.into(), ..Entry::default() };
        last.set_entry_type(kind);
        message.set_entries(vec![normal, last].into());
        let mut snapshot = Snapshot::default();
        snapshot.set_data(vec![0x0b; 9].into());
        snapshot.mut_metadata().mut_conf_state().voters = vec![1, u64::MAX];
        message.set_snapshot(snapshot);
        message
    }

    #[test]
    fn letters_come_back_as_they_were_sent() {
        // Data may look like groups. Only messages are looked into.
        let mut change = ConfChangeV2::default();
        change.set_changes(vec![ConfChangeSingle::default(); 2].into());
        let change = change.write_to_bytes().expect("a whole message");
        for message in
            [message(EntryType::EntryConfChangeV2, change), message(EntryType::EntryNormal, vec![])]
        {
            assert_eq!(read(&Letter::new(&message).bytes), Some(message));
        }
        for kind in [MessageType::MsgPropose, MessageType::MsgReadIndex] {
            let mut empty = Message::default();
            empty.set_msg_type(kind);
            assert_eq!(read(&Letter::new(&empty).bytes), None, "{kind:?}");
        }
        let cut = &Letter::new(&message(EntryType::EntryNormal, vec![1; 50])).bytes[..40];
        assert_eq!(read(cut), None);
    }

    #[test]
    fn nested_groups_do_not_overflow_the_stack() {
        // Wherever a message has fields: at the top, in an entry, a snapshot, its members, and in a
        // change of members.
        let groups = [0xa3, 0x01].repeat(1 << 20);
        for fields in [&[][..], &[7], &[9], &[9, 2], &[9, 2, 1]] {
            let whole = fields.iter().rev().fold(groups.clone(), |inner, at| wrapped(*at, &inner));
            assert_eq!(read(&whole), None, "{fields:?}");
        }
        for kind in [EntryType::EntryConfChange, EntryType::EntryConfChangeV2] {
            for change in [groups.clone(), wrapped(2, &groups)] {
                assert_eq!(read(&Letter::new(&message(kind, change)).bytes), None);
            }
        }
        // A tag whose upper half the library would not see.
        let long = [&[0xa3, 0x81, 0x80, 0x80, 0x80, 0x01][..], &groups].concat();
        assert_eq!(read(&long), None);
    }

    /// A field that holds these bytes.
    fn wrapped(field: u8, bytes: &[u8]) -> Vec<u8> {
        let mut length = bytes.len();
        let mut whole = vec![field << 3 | 2];
        while length >= 0x80 {
            whole.push(length as u8 | 0x80);
            length >>= 7;
        }
        whole.push(length as u8);
        [&whole[..], bytes].concat()
    }
}
