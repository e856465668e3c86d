//! Runs any handler on another thread, in a temporary shard with copies of its values.
//!
//! ```text
//!  shard   export, in slices                                      import, in slices ─▶ head, reply
//!  thread          └─▶ import ─▶ run the handler ─▶ export the result ─┘
//! ```
//!
//! Values travel as they do between shards ([`crate::keyspace::export`]), so this knows no type and
//! no command. The result is a pending import until its head is written, which makes it atomic. A
//! command may change only one key, its destination.

use std::collections::VecDeque;

use super::{SliceLimits, sliced::SlicedRequest, split_reply};
use crate::{
    ExportCursor, ExportedValue,
    call::{Call, DbId},
    error::Error,
    keyspace::change::{ChangeList, EventClass, KeyEvent},
    memory::access_time::AccessInfo,
    shard::{ExecOptions, Shard, ShardConfig},
    spec::{CommandRoute, MultiKeyPlan},
    value::{StringEncoding, defaults::ValueDefaults},
};

/// The only database of the temporary shard.
const TEMP_DB: DbId = DbId(0);
/// Its address space is this, and a multiple of its input, which may be compressed.
const CAPACITY_BYTES_MIN: usize = 1 << 30;
const CAPACITY_FACTOR: usize = 16;

/// A value that a command reads.
#[derive(Debug)]
pub struct CopiedValue {
    /// The index of its key among the arguments.
    pub key_index: usize,
    /// All of its slices.
    pub slices: Vec<ExportedValue>,
}

/// What a thread needs of the shard.
pub(super) struct DetachedInput {
    values: Vec<CopiedValue>,
    /// The destination exists, but is not read.
    overwrites: bool,
    config: ShardConfig,
    limits: SliceLimits,
    defaults: ValueDefaults,
    links_by_slot: bool,
}

/// What a handler has done on another thread.
#[derive(Default)]
pub(super) struct DetachedOutput {
    /// `None` if it has exceeded its limit.
    pub(super) reply: Option<Vec<Vec<u8>>>,
    /// The slices of the destination that are not imported yet. Without any, it is deleted.
    pub(super) slices: VecDeque<ExportedValue>,
    changes: ChangeList,
    access_info: Option<AccessInfo>,
    hits_and_misses: [u64; 2],
}

impl DetachedInput {
    pub(super) fn new(
        shard: &mut Shard,
        request: &SlicedRequest,
        values: Vec<CopiedValue>,
    ) -> Self {
        let (spec, args) = (request.spec, request.args.as_args());
        let blind = request.destination().filter(|index| !spec.reads_value(args, *index));
        let slices = values.iter().flat_map(|value| &value.slices);
        let bytes = args.bytes_len() + slices.map(|slice| slice.as_bytes().len()).sum::<usize>();
        let capacity = (CAPACITY_BYTES_MIN + CAPACITY_FACTOR * bytes).next_power_of_two();
        // The seed decides the order of members, and random picks.
        let is_random = spec.route == CommandRoute::Keys(MultiKeyPlan::RandomFields);
        let config = ShardConfig {
            seed: if is_random { shard.rng.u64(..) } else { shard.config.seed },
            databases: 1,
            capacity_max: capacity as u64,
            string_len_max: shard.config.string_len_max,
            packed_limits: shard.config.packed_limits,
            ..ShardConfig::default()
        };
        Self {
            values,
            overwrites: blind.is_some_and(|index| request.find(shard, index).is_some()),
            config,
            limits: shard.slice_limits,
            defaults: shard.value_defaults.clone(),
            links_by_slot: shard.links_by_slot(),
        }
    }

    fn into_shard(self, request: &SlicedRequest) -> Option<Shard> {
        let (mut shard, args) = (Shard::new(self.config).ok()?, request.args.as_args());
        (shard.value_defaults, shard.slice_limits) = (self.defaults, self.limits);
        shard.relations.is_copy_by_slot = self.links_by_slot;
        if self.overwrites {
            // The handler's events depend on it.
            let key = shard.key(&args[request.destination()?]);
            shard.put_string(TEMP_DB, key, None, b"", None, StringEncoding::Auto).ok()?;
        }
        for CopiedValue { key_index, slices } in self.values {
            let key = shard.key(&args[key_index]);
            for slice in slices {
                shard.import(TEMP_DB, key, &slice, true, request.now).ok()?;
            }
        }
        shard.set_recorded_events(EventClass::all().difference(EventClass::INDEXED));
        Some(shard)
    }

    /// Runs the handler. `on_change` gets the shard and the reply if it has written. `None` if the
    /// temporary shard lacks address space.
    pub(super) fn run(
        self,
        request: &SlicedRequest,
        on_change: impl FnOnce(&Shard, DbId, &[u8]),
    ) -> Option<DetachedOutput> {
        let (mut shard, mut reply) = (self.into_shard(request)?, Vec::new());
        let mut call = Call { db: TEMP_DB, ..request.call(&mut reply, request.reply_limit) };
        let removes_expired = request.spec.writes();
        shard.execute_with(&mut call, ExecOptions { removes_expired, ..request.options });
        let is_complete = !call.reply.is_truncated();
        if shard.take_shortage().is_some() {
            return None;
        }
        let mut output = DetachedOutput {
            access_info: shard.imported_access,
            hits_and_misses: [shard.stats.hits, shard.stats.misses],
            ..DetachedOutput::default()
        };
        if shard.changes.modified().next().is_some() {
            on_change(&shard, TEMP_DB, &reply);
            let key = shard.key(request.args.as_args().get(request.destination()?)?);
            let (found, mut next) =
                (shard.find_even_if_expired(TEMP_DB, key), Some(ExportCursor::START));
            while let Some((found, cursor)) = found.zip(next) {
                let slice = shard.export(found, cursor);
                next = ExportedValue::next_slice(slice.as_bytes());
                output.slices.push_back(slice);
            }
        }
        shard.take_changes(&mut output.changes);
        drop(shard);
        // The coordinator of a multi-shard command needs the reply in one piece.
        let split = |reply| if request.is_step { vec![reply] } else { split_reply(reply) };
        output.reply = is_complete.then(|| split(reply));
        Some(output)
    }
}

impl DetachedOutput {
    /// Stores the last slice, which makes the result visible, and repeats the handler's events.
    pub(super) fn apply(&self, shard: &mut Shard, call: &Call<'_>) -> Result<(), Error> {
        let (db, mut old) = (call.db, None);
        if let Some(index) = self.changes.modified().next().and(call.spec.destination(call.args)) {
            let key = shard.key(&call.args[index]);
            old = shard.find(db, key, call.now);
            let earlier = shard.changes_len();
            match self.slices.front() {
                Some(last) => _ = shard.import(db, key, last, true, call.now)?,
                None => old.into_iter().for_each(|found| shard.remove(db, key, found)),
            }
            shard.changes.truncate(earlier);
            self.access_info.into_iter().for_each(|info| shard.set_access_info(db, key, info));
        }
        for change in self.changes.iter() {
            let key = shard.key(change.key);
            match change.event {
                // Only this shard knows the old type.
                KeyEvent::OVERWRITTEN => shard.notify_overwrite(db, key, old),
                KeyEvent::TYPE_CHANGED => {}
                event => shard.notify(db, key, event),
            }
        }
        shard.stats.hits += self.hits_and_misses[0];
        shard.stats.misses += self.hits_and_misses[1];
        Ok(())
    }
}
