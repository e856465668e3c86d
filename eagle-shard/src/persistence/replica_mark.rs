//! The replica mark: a few opaque bytes that a replica writes in the same transaction as the
//! commands of its primary. After a crash they tell how much of the stream the data reflects.
//!
//! The mark is the key of the shard's swap record (`keyspace::flush`). Compaction,
//! checkpoints and recovery keep the newest of those records, and releases that do not know the
//! mark ignore its key. The value stays as it is, and is empty if no databases were ever swapped.

use eagle_pmem::{RecordKind, RecordParts, RecordSizes};

use crate::{
    call::Call,
    error::Error,
    shard::Shard,
    spec::{
        CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, CommandTraits,
        KeyFlags, KeySpec, MultiKeyPlan, ReplEffect,
    },
};

/// `#mark key mark`: an internal command. The key is not changed. It only makes a transaction lock
/// and commit on this shard.
pub static SET_REPLICA_MARK: CommandSpec = CommandSpec {
    name: "#mark",
    repl_effect: ReplEffect::Nothing,
    syntax: "key mark",
    arity: 3,
    flags: CommandFlags::WRITE,
    traits: CommandTraits::ONLY_REMOVES,
    keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE)],
    keyspace_planner: Some(plan_swap_record),
    run: CommandRunner::Shard(set_mark),
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Generic,
    ..CommandSpec::BLANK
};

/// The planner of a command that writes a swap record, and keeps a part of the last one.
pub(crate) fn plan_swap_record(shard: &Shard, _: &mut Call<'_>) -> Result<(), Error> {
    shard.swap_record.map(|offset| shard.log.fetch(offset));
    Ok(())
}

fn set_mark(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let value = shard.swap_record.map(|offset| shard.log.read(offset).value().to_vec());
    shard.replace_swap_record(call.arg(2)?, &value.unwrap_or_default())?;
    call.reply.ok();
    Ok(())
}

impl Shard {
    /// The last mark that was written. Empty if there is none.
    #[must_use]
    pub fn replica_mark(&self) -> &[u8] {
        &self.replica_mark
    }

    /// Whether the disk is so full that a transaction must not write much.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.log.is_disk_low()
    }

    /// Appends a swap record, which supersedes the previous one.
    pub(crate) fn replace_swap_record(&mut self, mark: &[u8], value: &[u8]) -> Result<(), Error> {
        if self.config.is_memory_only {
            return Ok(());
        }
        let value: &[&[u8]] = &[value];
        let parts = RecordParts::new(RecordKind::Swap, mark, value);
        self.reserve_tombstones(RecordSizes::contiguous(parts.bytes()))?;
        let offset = self.log.append(&parts);
        mark.clone_into(&mut self.replica_mark);
        if let Some(before) = self.swap_record.replace(offset) {
            self.mark_dead_lazily(before);
        }
        Ok(())
    }
}
