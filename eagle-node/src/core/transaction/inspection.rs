//! Judges an `EXEC` or a script by the values of its keys, once those are locked and before its
//! first write. Admission sees only arguments, and a transaction that has begun has no undo.
//!
//! | finding | refusal |
//! | --- | --- |
//! | a declared key is damaged, in any database that it may use | `IOERR` |
//! | the values that its commands are certain to copy do not fit on the disk | `OOM` |
//!
//! That takes locks and a round of messages, so it happens only while the node has a damaged key,
//! still verifies its pools after a start, or has a disk that could not hold the data again. What
//! cannot be measured here is left to `oversized`. `home` is the client's core.

use std::{collections::BTreeMap, ops::Range, sync::atomic::Ordering};

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{call::DbId, memory::admission::WriteRefusal, shard::Shard};
use serde::{Deserialize, Serialize};

use super::plan::{TransactionKind, TransactionNeeds, builder::PlanBuilder};
use crate::{
    core::{Core, locks::LockedKeys},
    engine::request::{RequestKind, RequestMeta},
    origin::{CoreId, TurnTime},
    table,
};

/// With less free disk space than this and the size of the process, copies are measured.
const AMPLE_FREE_BYTES: u64 = 1 << 30;
/// A copy leaves up to its size divided by this unused at the ends of extents.
const WASTE_DIVISOR: u64 = 4;
/// The first argument of a request whose keys may be in any database. Otherwise it is empty.
const ANY_DB: &[u8] = b"*";

/// A command that stores a value made from its other keys, the *sources*.
#[derive(Clone, Debug)]
pub(super) struct ValueCopy {
    /// All its keys, and its destination, as indexes of the transaction's keys.
    pub(super) keys: Range<usize>,
    pub(super) destination: usize,
    /// The result is no smaller than any source. Otherwise it may be empty, like an intersection.
    pub(super) is_whole: bool,
    /// It also runs if the destination exists.
    pub(super) overwrites: bool,
    /// It renames, which copies nothing within a shard.
    pub(super) is_move: bool,
}

/// A shard's response to [`RequestKind::Inspect`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct ShardFindings {
    has_damaged_key: bool,
    /// The size of each key of the request.
    value_bytes: Vec<u64>,
    spare_pool_bytes: u64,
    /// `None` if the disk is no reason to refuse, as in a cache.
    disk_free_bytes: Option<u64>,
}

/// Whether a client's transaction that may write is inspected.
#[inline]
pub(crate) fn is_needed(home: &Core, kind: TransactionKind, has_copies: bool) -> bool {
    let is_scarce = |free| free < AMPLE_FREE_BYTES + home.shared.rss_bytes.load(Ordering::Relaxed);
    matches!(kind, TransactionKind::Exec | TransactionKind::Script)
        && (home.shared.integrity.suspects_damage()
            || has_copies && disk_free_bytes(&home.engine.shard).is_some_and(is_scarce))
}

/// Sends the requests for the session's transaction of a fan-out. Returns false if it needs none.
pub(super) fn start(home: &mut Core, index: u32, locks: &LockedKeys, now: TurnTime) -> bool {
    let may_write = locks.meta.spec.writes() && !locks.is_redirect && !locks.is_refused_as_busy;
    let Some(contents) = contents_of(home, index).filter(|it| {
        may_write
            && !locks.meta.source.is_replayed()
            && is_needed(home, it.kind, it.needs.contains(TransactionNeeds::SPACE_FOR_COPIES))
    }) else {
        return false;
    };
    let mut requests: BTreeMap<CoreId, OwnedArgs> = BTreeMap::new();
    let scope = if contents.may_switch_db { ANY_DB } else { b"" };
    for key in contents.keys.as_args() {
        requests
            .entry(home.colocation.shard_of_key(key))
            .or_insert_with(|| [scope].into_iter().collect())
            .push(key);
    }
    let meta =
        RequestMeta { db: locks.meta.db, ..RequestMeta::internal(table::spec_by_name("exec")) };
    let fan_out = &mut home.ongoing.fan_outs[index as usize];
    fan_out.responses = vec![Vec::new(); home.cores.into()];
    fan_out.pending_responses = requests.len() as u32;
    let conn = fan_out.conn;
    for (to, keys) in &requests {
        let context = meta.with_args(keys.as_args(), now);
        home.request_part(*to, index, to.index(), conn, RequestKind::Inspect, &context);
    }
    !requests.is_empty()
}

/// A shard's response to a request.
#[cold]
pub(crate) fn respond(shard: &Shard, db: DbId, args: Args<'_>) -> Vec<u8> {
    let (keys, others) =
        (args.from(1), if args[0] == *ANY_DB { shard.databases_used() } else { 0 });
    let dbs = || (0..others).map(DbId).filter(|other| *other != db).chain([db]);
    let size_of_key = |key| dbs().map(|db| shard.estimated_usage(db, key) as u64).max();
    let findings = ShardFindings {
        has_damaged_key: keys.iter().any(|key| dbs().any(|db| shard.is_key_damaged(db, key))),
        value_bytes: keys.iter().filter_map(size_of_key).collect(),
        spare_pool_bytes: shard.spare_pool_bytes(),
        disk_free_bytes: disk_free_bytes(shard).filter(|_| !shard.evicts_all_keys()),
    };
    serde_json::to_vec(&findings).expect("plain data")
}

/// Why the transaction must not write, once all shards have responded.
#[cold]
pub(super) fn verdict(home: &Core, index: u32) -> Option<WriteRefusal> {
    let responses = home.ongoing.fan_outs[index as usize].responses.iter();
    // A shard without keys was not asked.
    let shards: Vec<ShardFindings> =
        responses.map(|bytes| serde_json::from_slice(bytes).unwrap_or_default()).collect();
    if shards.iter().any(|shard| shard.has_damaged_key) {
        return Some(WriteRefusal::Damaged);
    }
    let contents = contents_of(home, index)?;
    let mut sizes: Vec<_> = shards.iter().map(|shard| shard.value_bytes.iter()).collect();
    let mut value_bytes = BTreeMap::new();
    for key in contents.keys.as_args() {
        value_bytes.insert(key, *sizes[home.colocation.shard_of_key(key).index()].next()?);
    }
    let written = copied_bytes_min(home, contents, value_bytes);
    // The pools usually share one disk.
    let (mut growth, mut free) = (0, u64::MAX);
    for (shard, bytes) in shards.iter().zip(written).filter(|(_, bytes)| *bytes > 0) {
        growth += bytes.saturating_sub(shard.spare_pool_bytes);
        free = free.min(shard.disk_free_bytes?);
    }
    (growth > free).then_some(WriteRefusal::Space)
}

/// The least space that the copies take on each shard. `value_bytes` begins as the size of each
/// key, and follows the commands as a lower bound.
fn copied_bytes_min<'a>(
    home: &Core,
    contents: &'a PlanBuilder,
    mut value_bytes: BTreeMap<&'a [u8], u64>,
) -> Vec<u64> {
    let names: Vec<&[u8]> = contents.keys.as_args().into_iter().collect();
    let shard_of = |nth: usize| home.colocation.shard_of_key(names[nth]).index();
    let mut written = vec![0; home.cores.into()];
    let mut shrinking = contents.shrinking_keys().peekable();
    for copy in &contents.copies {
        while let Some(nth) = shrinking.next_if(|nth| *nth < copy.keys.start) {
            value_bytes.insert(names[nth], 0);
        }
        // With several databases, the destination may exist only in another one.
        if !copy.overwrites && !contents.may_switch_db && value_bytes[names[copy.destination]] > 0 {
            continue;
        }
        let sources = copy.keys.clone().filter(|nth| copy.is_whole && *nth != copy.destination);
        let bytes = sources.map(|nth| value_bytes[names[nth]]).max().unwrap_or(0);
        if copy.is_move {
            value_bytes.insert(names[copy.keys.start], 0);
        }
        value_bytes.insert(names[copy.destination], bytes);
        let to = shard_of(copy.destination);
        if !copy.is_move || shard_of(copy.keys.start) != to {
            written[to] += bytes + bytes / WASTE_DIVISOR;
        }
    }
    written
}

fn disk_free_bytes(shard: &Shard) -> Option<u64> {
    let stats = rustix::fs::fstatvfs(shard.pool_file()?).ok()?;
    // Some file systems report no size at all.
    (stats.f_blocks > 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize))
}

fn contents_of(home: &Core, index: u32) -> Option<&PlanBuilder> {
    let session = home.sessions.get(home.ongoing.fan_outs[index as usize].conn)?;
    Some(&session.transaction.as_ref()?.contents)
}
