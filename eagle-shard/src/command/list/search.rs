//! `LPOS` and `LREM`: find list items by value.

use std::ops::{ControlFlow, Range};

use super::{LIST_DEFAULTS, list_for_read, list_for_write};
use crate::{
    call::Call,
    command::{
        args::{self, OptionParser, is_keyword},
        first_key_at,
    },
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ValueReads, WorkBound},
    tiering::PlannedValue,
    value::{self, CollectionView},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "lpos",
        work: WorkBound::Unbounded,
        syntax: "key element [RANK rank:integer] [COUNT num-matches:integer] [MAXLEN len:integer]",
        arity: -3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "6.0.6",
        complexity: "O(N) at most, for a list of N elements",
        summary: "Finds the positions at which a value occurs in a list.",
        value_reads: ValueReads::Planned(plan_position),
        run: CommandRunner::Shard(lpos),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "lrem",
        work: WorkBound::Unbounded,
        syntax: "key count element",
        arity: 4,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "1.0.0",
        complexity: "O(N) at most, for a list of N elements",
        summary: "Deletes the first, the last or all occurrences of a value from a list.",
        value_reads: ValueReads::Planned(plan_remove),
        run: CommandRunner::Shard(lrem),
        ..LIST_DEFAULTS
    },
];

const RANK_ZERO: Error = Error::Message(
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
     negative to start from the end of the list",
);
const RANK_RANGE: Error = Error::Message(
    "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
);
const NEGATIVE_COUNT: Error = Error::Message("ERR COUNT can't be negative");
const NEGATIVE_LEN: Error = Error::Message("ERR MAXLEN can't be negative");

/// The index of the first item equal to `wanted`.
pub(super) fn find_item(list: CollectionView<'_>, wanted: &[u8]) -> Option<usize> {
    let mut found = None;
    list.for_each_match(wanted, false, usize::MAX, &mut |index| {
        found = Some(index);
        ControlFlow::Break(())
    });
    found
}

/// The options of `LPOS`.
#[derive(Clone, Copy)]
struct PositionOptions {
    rank: i64,
    count: Option<usize>,
    /// How many items are compared at most. 0 means all.
    limit: usize,
}

impl PositionOptions {
    fn parse(call: &Call<'_>) -> Result<Self, Error> {
        let (mut rank, mut count, mut limit) = (1, None, 0);
        let mut options = OptionParser::new(call.args, 3);
        let number = |text: &[u8], error: Error| {
            eagle_resp::parse_i64(text).and_then(|number| usize::try_from(number).ok()).ok_or(error)
        };
        while let Some(option) = options.next() {
            let value = options.value()?;
            match option {
                option if is_keyword(option, "RANK") => {
                    rank = args::integer(value)?;
                    if rank == i64::MIN {
                        return Err(RANK_RANGE);
                    }
                    if rank == 0 {
                        return Err(RANK_ZERO);
                    }
                }
                option if is_keyword(option, "COUNT") => {
                    count = Some(number(value, NEGATIVE_COUNT)?);
                }
                option if is_keyword(option, "MAXLEN") => limit = number(value, NEGATIVE_LEN)?,
                _ => return Err(Error::Syntax),
            }
        }
        Ok(Self { rank, count, limit })
    }

    /// The indices of the matching items that these options select.
    fn find(self, list: CollectionView<'_>, wanted: &[u8]) -> Vec<usize> {
        let Self { rank, count, limit } = self;
        let (mut matches, mut skipped) = (Vec::new(), rank.unsigned_abs() - 1);
        list.for_each_match(
            wanted,
            rank < 0,
            if limit == 0 { usize::MAX } else { limit },
            &mut |index| {
                if skipped > 0 {
                    skipped -= 1;
                    return ControlFlow::Continue(());
                }
                matches.push(index);
                let is_enough = matches.len() == count.unwrap_or(1);
                if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            },
        );
        matches
    }
}

fn plan_position(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    PositionOptions::parse(call)?.find(value.entries(&value::LIST)?, call.arg(2)?);
    Ok(())
}

fn lpos(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let options = PositionOptions::parse(call)?;
    let key = first_key_at(shard, call, 1)?;
    let (wanted, list) = (call.arg(2)?, list_for_read(shard, call, key)?);
    let matches = list.map_or_else(Vec::new, |list| options.find(list, wanted));
    let reply = &mut call.reply;
    if options.count.is_some() {
        reply.array(matches.len());
        matches.iter().for_each(|index| reply.integer(*index as i64));
    } else if let Some(index) = matches.first() {
        reply.integer(*index as i64);
    } else {
        reply.null();
    }
    Ok(())
}

fn lrem(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    const OUT_OF_RANGE: Error = Error::Message(
        "ERR value is out of range, value must between -9223372036854775807 and \
         9223372036854775807",
    );
    let count = args::integer(call.arg(2)?)?;
    if count == i64::MIN {
        return Err(OUT_OF_RANGE);
    }
    let key = first_key_at(shard, call, 1)?;
    let Some((found, _)) = list_for_write(shard, call, key)? else {
        call.reply.integer(0);
        return Ok(());
    };
    let runs = matching_ranges(shard.entries(&value::LIST, found)?, call.arg(3)?, count);
    let removed: usize = runs.iter().map(Range::len).sum();
    shard.remove_list_ranges(call.db, key, found, &runs)?;
    if removed > 0 {
        // Also emits `del` if the list became empty.
        shard.notify_removal(call.db, key, KeyEvent::LREM);
    }
    call.reply.integer(removed as i64);
    Ok(())
}

/// The ascending ranges of the items that `LREM` removes.
fn matching_ranges(list: CollectionView<'_>, wanted: &[u8], count: i64) -> Vec<Range<usize>> {
    let (limit, mut matches) = (count.unsigned_abs(), Vec::new());
    list.for_each_match(wanted, count < 0, usize::MAX, &mut |index| {
        matches.push(index);
        if matches.len() as u64 == limit {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    matches.sort_unstable();
    matches.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len()).collect()
}

fn plan_remove(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let count = args::integer(call.arg(2)?)?;
    for range in matching_ranges(value.entries(&value::LIST)?, call.arg(3)?, count) {
        value.fetch_splice(range, &[]);
    }
    Ok(())
}
