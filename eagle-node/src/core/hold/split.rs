//! Direct execution of the commands that are split across shards by key: `MSET`, `MGET`, `DEL`,
//! `EXISTS`. `transaction::per_shard` runs them with locks.
//!
//! A *direct transaction* holds the other cores that it needs and calls their shards itself,
//! instead of locking keys by messages. `home` is the client's core, and the *footprint* is what
//! the command would lock and write. A *part* is one shard's share of the command.

use eagle_resp::ArgRange;
use eagle_shard::{
    dash::{HashedKey, LookupHint},
    memory::free_space::WriteSize,
    spec::ReplyMerge,
};
use smallvec::SmallVec;

use super::{
    command::{self, CommandBuffers, DirectCommand},
    core_at,
    direct::{self, TransactionFootprint},
    mget,
    policy::{DIRECT_BYTES_MAX, DIRECT_ITEMS_MAX},
};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::DispatchFlow,
        transaction::{fan_out::merge_parts, key_analysis::KeyScope},
    },
    engine::{
        durability::commit_gate::DurablePosition,
        execute::NoReply,
        request::{RequestContext, RequestMeta},
    },
    origin::CoreId,
    shared::holds::CoreSet,
};

/// Up to this many keys are prefetched together. With more, each shard prefetches its own.
const PREFETCHED_KEYS_MAX: usize = 32;
/// Ends a list of keys.
const NO_KEY: u32 = u32::MAX;

/// The vectors that are reused for each split command.
#[derive(Debug, Default)]
pub(super) struct SplitBuffers {
    /// For each key: where its lookup has got, the next key of its shard, and its part's number.
    located: Vec<LookupHint>,
    next_keys: Vec<u32>,
    key_parts: Vec<u16>,
    /// The arguments of a part, and the hashes of its keys.
    ranges: Vec<ArgRange>,
    hashes: Vec<HashedKey>,
}

impl SplitBuffers {
    /// Frees the vectors after a script's command with very many keys.
    pub(super) fn release_if_large(&mut self) {
        if self.next_keys.len() > 2 * DIRECT_ITEMS_MAX {
            *self = Self::default();
        }
    }
}

/// Runs a split command directly. `None` if it must lock its keys.
pub(crate) fn run(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    merge: ReplyMerge,
) -> Option<DispatchFlow> {
    let (spec, args) = (context.meta.spec, context.args);
    let is_small = || args.len() <= 2 * DIRECT_ITEMS_MAX && args.bytes_len() <= DIRECT_BYTES_MAX;
    if !(home.hold.in_transaction() || !session.keys_are_locked() && is_small()) {
        return command::decline(home, session, context.now);
    }
    let mut footprint = TransactionFootprint::new(home, KeyScope::Declared, spec.writes());
    command::add_keys(home, context, &mut footprint);
    let estimate = |home: &Core, footprint: &mut TransactionFootprint| {
        if spec.writes() && home.engine.needs_write_estimates() {
            let owners: SmallVec<[CoreId; 16]> =
                footprint.keys().iter().map(|(owner, _)| *owner).collect();
            footprint.add_writes(owners.into_iter().zip(WriteSize::by_key(spec, args)));
        }
    };
    let mode = match command::begin(home, session, context, &mut footprint, estimate) {
        Ok(mode) => mode,
        Err(flow) => return flow,
    };
    let mut buffers = command::take_buffers(home);
    let is_prefetched = footprint.keys().len() <= PREFETCHED_KEYS_MAX;
    if is_prefetched {
        prefetch(home, &context.meta, footprint.keys(), &mut buffers.split.located);
    }
    let outcome = if is_prefetched && mget::applies(home, &context.meta) {
        mget::run(home, context, &footprint, &mut buffers.reply)
    } else {
        run_parts(home, context, &footprint, (merge, is_prefetched), &mut buffers)
    };
    Some(
        DirectCommand { context, footprint: &footprint, mode }.end(home, session, buffers, outcome),
    )
}

/// Prefetches the records of keys on held cores, in the stages of `Core::prefetch`.
fn prefetch(
    home: &mut Core,
    meta: &RequestMeta,
    keys: &[(CoreId, HashedKey)],
    located: &mut Vec<LookupHint>,
) {
    let (db, writes) = (meta.db, meta.spec.writes());
    located.clear();
    located.extend(
        keys.iter().map(|(id, key)| core_at(home, *id).engine.shard.prefetch_bucket(db, *key)),
    );
    for ((id, _), at) in keys.iter().zip(&*located) {
        core_at(home, *id).engine.shard.prefetch_entries(db, *at);
    }
    for ((id, _), at) in keys.iter().zip(&*located) {
        match writes {
            true => core_at(home, *id).engine.shard.prefetch_record(db, *at),
            false => core_at(home, *id).engine.shard.prefetch_record_for_read(db, *at),
        }
    }
}

/// Calls each shard with its keys, and merges the replies. Returns the position in this core's log
/// that the reply waits for.
fn run_parts(
    home: &mut Core,
    context: &RequestContext<'_>,
    footprint: &TransactionFootprint,
    (merge, is_prefetched): (ReplyMerge, bool),
    buffers: &mut CommandBuffers,
) -> Result<Option<DurablePosition>, NoReply> {
    let (spec, args, keys) = (context.meta.spec, context.args, footprint.keys());
    let (cores, SplitBuffers { next_keys, key_parts, ranges, hashes, .. }) =
        (footprint.cores(), &mut buffers.split);
    // Links the keys of each core in a list. Searching for them would mispredict many branches.
    let mut first_keys = [NO_KEY; CoreSet::CORES_MAX as usize];
    next_keys.resize(keys.len(), NO_KEY);
    for (nth, (owner, _)) in keys.iter().enumerate().rev() {
        next_keys[nth] = std::mem::replace(&mut first_keys[owner.index()], nth as u32);
    }
    key_parts.resize(keys.len(), 0);
    buffers.parts.resize_with(buffers.parts.len().max(cores.len()), Vec::new);
    let (first, step) = (usize::from(spec.keys[0].first), usize::from(spec.keys[0].step));
    let trailing = &args.ranges()[spec.keys[0].trailing_args(args.len())];
    let (mut bytes_left, mut outcome) =
        (home.sessions.output_limit.bytes(context.meta.reply_use), Ok(None));
    for ((number, core), out) in (0..).zip(cores.iter()).zip(&mut buffers.parts) {
        ranges.clear();
        ranges.push(args.range(0));
        hashes.clear();
        let mut nth = first_keys[core.index()] as usize;
        while let Some((_, key)) = keys.get(nth) {
            hashes.push(*key);
            (0..step).for_each(|offset| ranges.push(args.range(first + nth * step + offset)));
            (key_parts[nth], nth) = (number, next_keys[nth] as usize);
        }
        trailing.iter().for_each(|range| ranges.push(*range));
        let part = RequestContext {
            meta: RequestMeta { first_key: Some(hashes[0]), ..context.meta },
            args: args.with_ranges(ranges),
            reply_bytes_max: bytes_left,
            now: context.now,
        };
        let prefetched = if is_prefetched && hashes.len() > 1 { &hashes[..] } else { &[] };
        let called = direct::call_with_hashes(home, core, &part, prefetched, out);
        outcome = outcome.and_then(|position| Ok(direct::later(position, called?)));
        bytes_left = bytes_left.saturating_sub(out.len());
    }
    if outcome.is_ok() {
        let parts = &buffers.parts[..cores.len()];
        merge_parts(merge, key_parts, parts, context.meta.protocol, &mut buffers.reply);
    }
    outcome
}
