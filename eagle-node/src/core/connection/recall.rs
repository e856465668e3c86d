//! Replaces the references that a shard has *recalled* with copies.
//!
//! A reply that refers to a stored value pins its extent of the log. If the shard needs that memory
//! or space, it marks the extent. Each tick looks for marks wherever a reply can wait: in a
//! session, behind a gate for another core, or for the other parts of its command.
//!
//! The readers of the same bytes share their copy. It counts as client memory, so the largest
//! clients are evicted if the copies do not fit.

use std::{collections::BTreeSet, sync::Arc};

use ahash::AHashMap;
use eagle_resp::{ReplyPiece, pieces::SharedBytes};

use crate::{
    core::Core,
    origin::{ConnId, TurnTime},
    shared::client_memory::ClientMemory,
};

/// A pass copies about so many bytes, and visits about so many pieces, to keep its turn short.
const PASS_BYTES_MAX: usize = 4 << 20;
const PASS_PIECES_MAX: usize = 128 << 10;
/// How long a core polls after a copy. Writers may wait for the next recall, which often follows.
const POLL_US: u64 = 200_000;

/// The sessions of a core that may have references.
#[derive(Debug, Default)]
pub(crate) struct ReferringSessions {
    pub(crate) conns: BTreeSet<ConnId>,
    /// Where the next pass begins, if the last one did not visit all.
    next: Option<ConnId>,
    /// Until then the passes do not wait for ticks, in monotonic microseconds.
    pub(crate) polls_until_us: u64,
}

struct RecallPass<'a> {
    memory: &'a ClientMemory,
    /// By the address and length of the stored bytes.
    copies: AHashMap<(usize, usize), Arc<dyn SharedBytes>>,
    copied_bytes: usize,
    visited_pieces: usize,
}

impl RecallPass<'_> {
    fn visit(&mut self, piece: &mut ReplyPiece) {
        self.visited_pieces += 1;
        if !matches!(piece, ReplyPiece::Shared(shared) if shared.is_recalled()) {
            return;
        }
        let key = (piece.as_ptr().addr(), piece.len());
        if self.copied_bytes < PASS_BYTES_MAX && !self.copies.contains_key(&key) {
            self.copied_bytes += piece.len();
            self.copies.insert(key, self.memory.share(piece));
        }
        if let Some(copy) = self.copies.get(&key) {
            *piece = ReplyPiece::Shared(copy.clone());
        }
    }
}

/// Runs one pass over the waiting replies of a core.
pub(crate) fn copy_recalled(core: &mut Core, now: TurnTime) {
    let (memory, copies) = (&*core.shared.client_memory, AHashMap::new());
    let mut pass = RecallPass { memory, copies, copied_bytes: 0, visited_pieces: 0 };
    let (all, referring) = (&mut core.sessions.all, &mut core.sessions.referring);
    let first = referring.next.take();
    referring.conns.retain(|conn| {
        let Some(session) = all.get_mut(*conn) else { return false };
        if pass.visited_pieces >= PASS_PIECES_MAX {
            referring.next.get_or_insert(*conn);
        } else if Some(*conn) >= first {
            session.client_replies().pieces_mut().for_each(|piece| pass.visit(piece));
        }
        session.shared_reply_bytes() > 0
    });
    let proxies = all.proxies_mut().flat_map(|proxy| proxy.client_replies().pieces_mut());
    let gated = core.peers.gated_responses.iter_mut().flatten().flat_map(|it| &mut it.pieces);
    let parts = core.ongoing.fan_outs.iter_mut().flat_map(|(_, it)| &mut it.response_pieces);
    proxies.chain(gated).chain(parts.flatten()).for_each(|piece| pass.visit(piece));
    if pass.copied_bytes > 0 {
        (referring.next, referring.polls_until_us) = (first, now.mono_us + POLL_US);
    }
    if now.mono_us < referring.polls_until_us {
        core.ongoing.schedule_memory_retry(now);
    }
}
