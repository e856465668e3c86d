//! The context of a request: what is known before it is executed, and what its execution needs.

use eagle_resp::{Args, Protocol};
use eagle_shard::{
    call::{DbId, UnixMs},
    dash::Hashed,
    memory::free_space::PartBytes,
    shard::hash_key,
    spec::Spec,
};

use crate::{
    core::{cluster::redirect::SlotCheck, durability::commit_gate::Level},
    origin::{CoreId, Now},
    table::Found,
};

/// What is known of a request once it is decoded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DecodedRequest {
    pub(crate) found: Found,
    pub(crate) key: Option<Hashed>,
    pub(crate) owner: CoreId,
}

/// Whether the next request of the connection may follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// It may.
    Next,
    /// Not now: this request ends the batch.
    Stop,
    /// Not now: this request begins again when its keys are locked.
    Again,
    /// Not in this turn: the replies have used up the connection's share.
    Full,
    /// Not now, and this request was not begun.
    Wait,
}

/// The part of a request's context that goes with it to other cores.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The command's row.
    pub spec: &'static Spec,
    /// The connection's database.
    pub db: DbId,
    /// The connection's protocol.
    pub protocol: Protocol,
    /// Slot and hash of the first key.
    pub key: Option<Hashed>,
    /// Keys are not to count as used (`CLIENT NO-TOUCH`).
    pub no_touch: bool,
    /// A step of a command that writes: a key that is not found counts as no miss.
    pub is_step: bool,
    /// A step that fetches values, and is sent again if its response is cut for lack of memory.
    pub is_speculative: bool,
    /// The client keeps copies of the keys that the command reads (`CLIENT TRACKING`).
    pub tracks: bool,
    /// Another server has executed it already, with everything before it. Keys that should have
    /// expired are still there.
    pub is_replayed: bool,
    /// It is part of a transaction or script, which has locked its keys.
    pub in_transaction: bool,
    /// When its transaction or script began, or 0. Keys do not expire while that runs.
    pub as_of: UnixMs,
    /// How durable the reply must be.
    pub level: Level,
    /// Whether the core that has its keys checks that the node serves their slot.
    pub slot_check: SlotCheck,
    /// The version of the configuration under which its client was allowed to send it.
    pub allowed_in: u32,
    /// Of a lock request: what the command will write on that shard, as far as that is known.
    pub part: PartBytes,
}

impl Terms {
    /// The time by which keys expire for it.
    #[inline]
    pub(crate) fn time(&self, now: Now) -> Now {
        if self.as_of == UnixMs(0) { now } else { Now { unix: self.as_of, ..now } }
    }

    /// The context of a command that has no key and whose reply waits for no commit.
    pub(crate) fn plain(spec: &'static Spec, db: DbId, protocol: Protocol) -> Self {
        Self {
            spec,
            db,
            protocol,
            key: None,
            no_touch: false,
            is_replayed: false,
            in_transaction: false,
            as_of: UnixMs(0),
            is_step: false,
            is_speculative: false,
            tracks: false,
            level: Level::Written,
            slot_check: SlotCheck::Free,
            allowed_in: 0,
            part: PartBytes::default(),
        }
    }
}

/// A request with its context, on its way to the shard: what [`crate::core::Core::execute`] needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestContext<'a> {
    pub terms: Terms,
    pub args: Args<'a>,
    /// Bytes that its reply may have.
    pub room: usize,
    pub now: Now,
}

impl RequestContext<'_> {
    /// The hashes of its keys; that of the first is known already.
    pub(crate) fn hashes(&self, seed: u64) -> impl Iterator<Item = u64> {
        let mut first = self.terms.key;
        self.terms.spec.key_indices(self.args).map(move |index| {
            let hashed = first.take().unwrap_or_else(|| hash_key(seed, &self.args[index]));
            hashed.hash.raw()
        })
    }
}
