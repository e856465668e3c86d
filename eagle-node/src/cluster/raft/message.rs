//! Encoding and validation of Raft messages: the protobuf messages of raft-rs.
//!
//! The protobuf library recurses without limit on *groups* nested in an unknown field
//! (RUSTSEC-2024-0437), so a message of a few megabytes could overflow the stack. Raft messages
//! have no groups, so a message with groups is rejected before the library sees it. The nesting of
//! ordinary messages is bounded by their definition.

use protobuf::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};

/// An encoded Raft message for another member.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftMessage {
    /// The receiver.
    pub to: u64,
    /// The encoded message.
    pub bytes: Vec<u8>,
    /// It is a response to the receiver, or a request to it as the leader.
    pub is_response: bool,
}

impl RaftMessage {
    pub(crate) fn new(message: &Message) -> Self {
        let bytes = message.write_to_bytes().expect("a whole message");
        Self { to: message.to, bytes, is_response: is_response(message) }
    }
}

/// Whether a message is a reaction to one from its receiver. All other messages come from leaders
/// and candidates. So does the grant of a lease: if both sides followed the routes of the other,
/// a detour would never end.
pub(crate) fn is_response(message: &Message) -> bool {
    !matches!(
        message.get_msg_type(),
        MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgReadIndexResp
            | MessageType::MsgSnapshot
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgTimeoutNow
    )
}

/// Decodes another member's message. Returns `None` if it is invalid.
pub(crate) fn decode(bytes: &[u8]) -> Option<Message> {
    let mut message = Message::default();
    if !ProtoType::Message.is_well_formed(bytes) || message.merge_from_bytes(bytes).is_err() {
        return None;
    }
    // raft-rs reads the first entry of these without checking that it exists.
    let needs_entry =
        matches!(message.get_msg_type(), MessageType::MsgPropose | MessageType::MsgReadIndex);
    if needs_entry && message.entries.is_empty() {
        return None;
    }
    // It also decodes configuration changes itself.
    let is_well_formed = |entry: &raft::eraftpb::Entry| {
        entry.get_entry_type() == EntryType::EntryNormal
            || ProtoType::ConfChange.is_well_formed(&entry.data)
    };
    message.entries.iter().all(is_well_formed).then_some(message)
}

/// The message types of `eraftpb.proto`, by the nested messages that they contain.
#[derive(Clone, Copy)]
enum ProtoType {
    /// Contains entries and a snapshot.
    Message,
    /// Contains metadata.
    Snapshot,
    /// Contains the Raft configuration.
    Metadata,
    /// Contains single changes.
    ConfChange,
    /// Contains no nested message.
    Leaf,
}

impl ProtoType {
    /// The type of the message in a field. `None` if the field is not a message.
    fn nested_type(self, field: u32) -> Option<Self> {
        match (self, field) {
            (Self::Message, 7) | (Self::Metadata, 1) | (Self::ConfChange, 2) => Some(Self::Leaf),
            (Self::Message, 9) => Some(Self::Snapshot),
            (Self::Snapshot, 2) => Some(Self::Metadata),
            _ => None,
        }
    }

    /// Whether these bytes are well-formed fields without groups.
    fn is_well_formed(self, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let Some(tag) = take_varint32(&mut bytes) else { return false };
            let length = match tag & 7 {
                0 => take_varint(&mut bytes).map(|_| 0),
                1 => Some(8),
                2 => take_varint32(&mut bytes),
                5 => Some(4),
                // The start or end of a group.
                _ => None,
            };
            let Some((value, rest)) =
                length.and_then(|length| bytes.split_at_checked(length as usize))
            else {
                return false;
            };
            if tag & 7 == 2
                && self.nested_type(tag >> 3).is_some_and(|nested| !nested.is_well_formed(value))
            {
                return false;
            }
            bytes = rest;
        }
        true
    }
}

/// Consumes a tag or a length. Rejects values above 32 bits, which the library would truncate.
fn take_varint32(bytes: &mut &[u8]) -> Option<u32> {
    take_varint(bytes).and_then(|value| u32::try_from(value).ok())
}

/// Consumes a varint.
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    const BYTES_MAX: usize = 10;
    let last = bytes.iter().take(BYTES_MAX).position(|byte| *byte < 0x80)?;
    let (varint, rest) = bytes.split_at(last + 1);
    *bytes = rest;
    let add = |sum, (at, byte): (usize, &u8)| sum | u64::from(byte & 0x7f) << (7 * at);
    Some(varint.iter().enumerate().fold(0, add))
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{ConfChangeSingle, ConfChangeV2, Entry, Snapshot};

    use super::*;

    /// A message with all nested types, whose last entry has this type and data.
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
    fn raft_messages_survive_a_round_trip() {
        // Data may look like groups. Only nested messages are inspected.
        let mut change = ConfChangeV2::default();
        change.set_changes(vec![ConfChangeSingle::default(); 2].into());
        let change = change.write_to_bytes().expect("a whole message");
        for message in
            [message(EntryType::EntryConfChangeV2, change), message(EntryType::EntryNormal, vec![])]
        {
            assert_eq!(decode(&RaftMessage::new(&message).bytes), Some(message));
        }
        for kind in [MessageType::MsgPropose, MessageType::MsgReadIndex] {
            let mut empty = Message::default();
            empty.set_msg_type(kind);
            assert_eq!(decode(&RaftMessage::new(&empty).bytes), None, "{kind:?}");
        }
        let cut = &RaftMessage::new(&message(EntryType::EntryNormal, vec![1; 50])).bytes[..40];
        assert_eq!(decode(cut), None);
    }

    #[test]
    fn nested_groups_do_not_overflow_the_stack() {
        // At every level that has fields: the top, an entry, a snapshot, its configuration, and a
        // configuration change.
        let groups = [0xa3, 0x01].repeat(1 << 20);
        for fields in [&[][..], &[7], &[9], &[9, 2], &[9, 2, 1]] {
            let whole =
                fields.iter().rev().fold(groups.clone(), |inner, at| encode_field(*at, &inner));
            assert_eq!(decode(&whole), None, "{fields:?}");
        }
        for kind in [EntryType::EntryConfChange, EntryType::EntryConfChangeV2] {
            for change in [groups.clone(), encode_field(2, &groups)] {
                assert_eq!(decode(&RaftMessage::new(&message(kind, change)).bytes), None);
            }
        }
        // A tag whose upper half the library would ignore.
        let long = [&[0xa3, 0x81, 0x80, 0x80, 0x80, 0x01][..], &groups].concat();
        assert_eq!(decode(&long), None);
    }

    /// Encodes these bytes as a length-delimited field.
    fn encode_field(field: u8, bytes: &[u8]) -> Vec<u8> {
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
