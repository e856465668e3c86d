//! How a command's changes are propagated to replicas ([`crate::command::effect`]).

use eagle_resp::{Args, OwnedArgs};

use crate::shard::Shard;

/// What is sent to replicas to reproduce a command's changes.
#[derive(Clone, Copy, Debug)]
pub enum ReplEffect {
    /// The same command.
    Verbatim,
    /// The same command, unless it has one of these options; then the new value of each changed
    /// key. Another server would get a different result, or does not know the option.
    VerbatimUnless(&'static [&'static str]),
    /// The same command under another name, without the argument at this index.
    Renamed {
        /// The name.
        name: &'static str,
        /// The index.
        without: usize,
    },
    /// `SET` of each of its keys.
    SetStrings,
    /// The key's new expiry, or its deletion.
    ExpiryOrDelete,
    /// The command with this name, on the key that this one popped from.
    Popped(&'static str),
    /// The items in its reply, popped from its first key and pushed onto its second.
    ItemsMoved,
    /// `SREM` of the members in its reply.
    MembersRemoved,
    /// The new state of the fields that it names.
    HashFields {
        /// Arguments per field.
        step: usize,
        /// Whether it may change their values, and not only their expiry.
        sets_values: bool,
    },
    /// The payload that it restored, and when the key expires.
    RestorePayload,
    /// The commands that this function returns. If there are none, the same command.
    Rewritten(fn(&Shard, Args<'_>) -> Vec<OwnedArgs>),
    /// Only the commands that its handler has recorded.
    Recorded,
    /// `XADD` with the ID of the entry.
    StreamAdd,
    /// `XTRIM` to the stream's new length.
    StreamTrim,
    /// The group's new read position and pending entries.
    StreamGroupRead,
    /// The updated pending entries. Their IDs are its arguments from this index on, or else in its
    /// reply.
    StreamClaim {
        /// The index.
        first: Option<usize>,
    },
    /// The same command, but outside any `MULTI`, because older servers do not know it and can do
    /// without it.
    VerbatimSeparate,
    /// `XDEL` and `XACK` of the entries that it deleted and acknowledged.
    StreamDelete {
        /// The index of its first option. A group may precede it.
        options: usize,
    },
    /// The new value of each changed key.
    ChangedKeys,
    /// The effect of the command nested in its arguments. This is for `#combine`, the internal
    /// command that runs a multi-key command with values fetched from other shards.
    Nested,
    /// Nothing: it is a step of another command, which is propagated instead.
    Nothing,
}
