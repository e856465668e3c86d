//! A *rewind* lets a former primary replicate its successor without a full sync. It may have writes
//! that the successor never got, and may lack some that the successor has.
//!
//! ```text
//!                           branch
//!  former primary  ───────────┬── own keys ──▶ crash
//!  successor       ───────────┴────── later keys ──────▶ cut ──▶ the stream continues
//!                                                         └─▶ snapshot of own and later keys
//! ```
//!
//! 1. The former primary learns from `INFO` where the successor's stream has branched from its own.
//!    Its key journal ([`crate::shared::replication::key_journal`]) names the keys in which it may
//!    differ from that offset. It sends them with `REPLCONF eagle-rewind`.
//! 2. The successor takes a snapshot as for a full sync, and adds the keys that its stream names
//!    between the branch and the snapshot's point in time, the *cut* ([`changed_keys`]).
//! 3. It replies `+FULLRESYNC`, and sends the list of all these keys and an RDB of those that
//!    exist. The former primary deletes the listed keys and loads the RDB, which can be repeated
//!    after a crash ([`crate::import`]).
//!
//! No other key has changed on either server since the branch, so the data is the same as after a
//! full sync. If a step cannot name the keys, the successor sends all data instead.
//!
//! From: PostgreSQL's `pg_rewind`, which does this with pages.

pub mod changed_keys;
pub(crate) mod journal_file;
pub mod payload;

use std::collections::BTreeSet;

use eagle_resp::{encode, number::parse_u64};

use crate::{
    client::request_parser::iter_args,
    core::replication::REWIND_BYTES_MAX,
    shared::{SharedState, replication::key_list::encode_keys},
};

/// Starts the [`payload`] of a rewind, in place of the `$` of a full sync.
pub const PAYLOAD_PREFIX: &str = "$REWIND:";

/// What a former primary sends. It is encoded as an array of these fields.
#[derive(Clone, Copy, Debug)]
pub struct RewindRequest<'r> {
    /// Its replication ID, and the offset at which the successor has branched.
    pub(crate) id: &'r [u8],
    pub(crate) offset: u64,
    /// Its search index definitions, which must be the same as the successor's.
    pub(crate) definitions: &'r [u8],
    /// The list of its own keys.
    pub(crate) keys: &'r [u8],
}

impl<'r> RewindRequest<'r> {
    /// This node's encoded request, if its journal reaches back to the branch.
    pub fn encode_own(shared: &SharedState, (id, offset): (&str, u64)) -> Option<Vec<u8>> {
        let mut keys = BTreeSet::new();
        shared.key_journal.visit_keys_since((id, offset), |db, key| {
            keys.insert((db, key.to_vec()));
        })?;
        let keys = encode_keys(keys.iter().map(|(db, key)| (*db, &key[..])));
        let definitions = shared.index_definitions.load().dump();
        let request = encode(&[id.as_bytes(), offset.to_string().as_bytes(), &definitions, &keys]);
        (request.len() <= REWIND_BYTES_MAX).then_some(request)
    }

    /// `None` if the bytes are no request.
    pub(crate) fn decode(bytes: &'r [u8]) -> Option<Self> {
        let mut fields = iter_args(bytes);
        let (id, offset) = (fields.next()?, parse_u64(fields.next()?)?);
        Some(Self { id, offset, definitions: fields.next()?, keys: fields.next()? })
    }
}
