//! `LMOVE`, `LMOVEM` and `RPOPLPUSH`: move items from an end of one list to an end of another, or
//! of the same.
//!
//! ```text
//!  1 2 3 4  LEFT LEFT COUNT 3   OBO  ─▶ 3 2 1 ...   each is put before the last one
//!                               BULK ─▶ 1 2 3 ...   they keep their order
//! ```
//!
//! Replies and errors match those of Redis. `LMOVEM` behaves as the manual of Redis 8.10 describes
//! it.
//!
//! The handlers run if both lists are on one shard. Otherwise the server uses the public methods of
//! `ListMove` to push and pop with separate commands (`MultiKeyPlan::MoveItem`).
//! `ReplEffect::ItemsMoved` replicates a move as such a push and pop.

use eagle_resp::{Args, Reply, parse_i64};
use smallvec::SmallVec;

use super::{CopiedItems, LIST_DEFAULTS, ListEnd, copy_items};
use crate::{
    call::{Call, DbId, KeyRef, UnixMs},
    command::{args::is_keyword, first_key_at},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, DeprecationInfo, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, CollectionView, collection::list::push_pop_bytes_max},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "lmove",
        work: WorkBound::Arguments,
        syntax: "source destination {wherefrom: LEFT | RIGHT} {whereto: LEFT | RIGHT}",
        arity: 5,
        since: "6.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Moves one element from an end of a list to an end of another, atomically.",
        ..LIST_MOVE_DEFAULTS
    },
    CommandSpec {
        name: "lmovem",
        work: WorkBound::Unbounded,
        repl_effect: ReplEffect::ItemsMoved,
        syntax: "source destination {wherefrom: LEFT | RIGHT} {whereto: LEFT | RIGHT} [how-many: \
                 {selector: COUNT count | EXACTLY exactly:integer} {ordering: OBO | BULK}]",
        arity: -5,
        since: "8.10.0",
        complexity: "O(N) for N moved elements",
        summary: "Like LMOVE, for several elements at once.",
        ..LIST_MOVE_DEFAULTS
    },
    CommandSpec {
        name: "rpoplpush",
        work: WorkBound::Arguments,
        syntax: "source destination",
        arity: 3,
        since: "1.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Moves the tail element of a list to the head of another, atomically.",
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`LMOVE source destination RIGHT LEFT`",
        }),
        ..LIST_MOVE_DEFAULTS
    },
];

/// Spec defaults for these commands.
const LIST_MOVE_DEFAULTS: CommandSpec = CommandSpec {
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE), KeySpec::one(2, KeyFlags::RW_INSERT)],
    route: CommandRoute::Keys(MultiKeyPlan::MoveItem),
    value_reads: ValueReads::Planned(plan_move),
    run: CommandRunner::Shard(|shard, call| move_between_lists(shard, call).map(drop)),
    ..LIST_DEFAULTS
};

const NO_COUNT: Error = Error::Message("ERR count should be greater than 0");

/// The parsed arguments of `LMOVE` or one of its variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListMove {
    from: ListEnd,
    to: ListEnd,
    /// The maximum number of items.
    count: usize,
    /// If there are fewer, nothing is moved.
    is_exact: bool,
    is_one_by_one: bool,
    /// Whether the reply is an array.
    is_many: bool,
}

impl ListMove {
    /// Parses the arguments of a command.
    ///
    /// # Errors
    /// The arguments are invalid.
    pub fn parse(spec: &CommandSpec, args: Args<'_>) -> Result<Self, Error> {
        let (from, to) = match (args.get(3), args.get(4)) {
            (Some(from), Some(to)) => (ListEnd::parse(from)?, ListEnd::parse(to)?),
            _ => (ListEnd::Right, ListEnd::Left),
        };
        let is_many = !moves_one_item(spec);
        let mut list_move =
            Self { from, to, count: 1, is_exact: false, is_one_by_one: false, is_many };
        let options = args.from(usize::from(spec.arity.unsigned_abs()));
        if is_many && !options.is_empty() {
            let [selector, count, order] = [0, 1, 2].map(|at| options.get(at).unwrap_or_default());
            let one_of = |arg: &[u8], yes: &str, no: &str| match arg {
                _ if options.len() != 3 => Err(Error::Syntax),
                arg if is_keyword(arg, yes) => Ok(true),
                arg if is_keyword(arg, no) => Ok(false),
                _ => Err(Error::Syntax),
            };
            list_move.is_exact = one_of(selector, "EXACTLY", "COUNT")?;
            list_move.is_one_by_one = one_of(order, "OBO", "BULK")?;
            let count = parse_i64(count).and_then(|count| usize::try_from(count).ok());
            list_move.count = count.filter(|count| *count > 0).ok_or(NO_COUNT)?;
        }
        Ok(list_move)
    }

    /// Whether it takes the items from the head of the source.
    #[must_use]
    pub fn pops_head(self) -> bool {
        self.from == ListEnd::Left
    }

    /// The first item that it would take from the source, if that is a list. Changes nothing.
    #[must_use]
    pub fn peek(
        self,
        shard: &Shard,
        db: DbId,
        source: KeyRef<'_>,
        now: UnixMs,
    ) -> Option<SmallVec<u8, 64>> {
        let found = shard.find_visible(db, source, now)?;
        Some(shard.plan_pop(source, found, self.pops_head()).ok()?.item)
    }

    /// Whether it puts them at the head of the destination.
    #[must_use]
    pub fn pushes_to_head(self) -> bool {
        self.to == ListEnd::Left
    }

    /// Whether a source of this length has enough items to move.
    #[must_use]
    pub fn can_move(self, len: usize) -> bool {
        len > 0 && (!self.is_exact || len >= self.count)
    }

    /// The `LRANGE` indices of the items in the source.
    #[must_use]
    pub fn indices(self) -> [String; 2] {
        match self.from {
            ListEnd::Left => ["0".to_owned(), (self.count - 1).to_string()],
            ListEnd::Right => [format!("-{}", self.count), "-1".to_owned()],
        }
    }

    /// Puts the items in the order that they have at the destination.
    pub fn arrange<T>(self, items: &mut [T]) {
        if self.is_one_by_one && self.from == self.to {
            items.reverse();
        }
    }

    /// The command that pushes arranged items to the destination, and its arguments after the key.
    #[must_use]
    pub fn push_command<'i>(self, items: &[&'i [u8]]) -> (&'static str, Vec<&'i [u8]>) {
        match self.to {
            ListEnd::Left => ("lpush", items.iter().rev().copied().collect()),
            ListEnd::Right => ("rpush", items.to_vec()),
        }
    }

    /// The command that pops them from the source.
    #[must_use]
    pub fn pop_command(self) -> &'static str {
        if self.from == ListEnd::Left { "lpop" } else { "rpop" }
    }

    /// Writes the reply for arranged items. No items means that nothing was moved.
    pub fn write_reply(self, items: &[&[u8]], reply: &mut Reply<'_>) {
        match items {
            [] if self.is_many => reply.null_array(),
            [] => reply.null(),
            [item] if !self.is_many => reply.bulk(item),
            items => {
                reply.array(items.len());
                items.iter().for_each(|item| reply.bulk(item));
            }
        }
    }
}

/// Whether a command moves one item, and replies with it: `LMOVE`, but not `LMOVEM`.
#[must_use]
pub fn moves_one_item(spec: &CommandSpec) -> bool {
    spec.arity >= 0
}

/// Whether a command blocks for one item (`BLMOVE`).
#[must_use]
pub fn blocks_for_one_item(spec: &CommandSpec) -> bool {
    spec.route == CommandRoute::Keys(MultiKeyPlan::BlockingMove) && moves_one_item(spec)
}

/// Whether the source has enough items to unblock the command's client.
pub fn is_ready(shard: &Shard, spec: &CommandSpec, args: Args<'_>, db: DbId, now: UnixMs) -> bool {
    let Some(source) = args.get(1) else { return true };
    let found = shard.find_visible(db, shard.key(source), now);
    let len =
        found.map_or(Ok(0), |found| shard.entries(&value::LIST, found).map(|list| list.len()));
    // Unblock the client so that it gets the error.
    match (ListMove::parse(spec, args), len) {
        (Ok(list_move), Ok(len)) => list_move.can_move(len),
        _ => true,
    }
}

/// Moves items from an end of one list to an end of another, or of the same. Returns whether any
/// were moved.
pub(in crate::command) fn move_between_lists(
    shard: &mut Shard,
    call: &mut Call<'_>,
) -> Result<bool, Error> {
    let list_move = ListMove::parse(call.spec, call.args)?;
    let (source, destination) = (first_key_at(shard, call, 1)?, shard.key(call.arg(2)?));
    let found = shard.find(call.db, source, call.now);
    if let Some(found) = found.filter(|_| !list_move.is_many && source.bytes != destination.bytes) {
        return move_one_item(shard, call, list_move, (source, found), destination).map(|()| true);
    }
    let list = found.map(|found| shard.entries(&value::LIST, found)).transpose()?;
    let Some((found, list)) = found.zip(list.filter(|list| list_move.can_move(list.len()))) else {
        list_move.write_reply(&[], &mut call.reply);
        return Ok(false);
    };
    let (len, mut items) = (list.len(), CopiedItems::new());
    let range = list_move.from.range(len, list_move.count.min(len));
    copy_items(&list, &range, &mut items);
    list_move.arrange(&mut items);
    let items: SmallVec<&[u8], 1> = items.iter().map(SmallVec::as_slice).collect();
    let is_same = source.bytes == destination.bytes;
    let is_reversed = list_move.is_one_by_one && list_move.from == list_move.to && items.len() > 1;
    let is_noop = is_same && !is_reversed && (list_move.from == list_move.to || len == items.len());
    if !is_noop {
        move_items(shard, call, list_move, (source, found, range), destination, &items)?;
    }
    shard.notify(call.db, destination, list_move.to.push_event());
    shard.notify_removal(call.db, source, list_move.from.pop_event());
    list_move.write_reply(&items, &mut call.reply);
    Ok(true)
}

/// Pushes items to the destination, and removes their range from the source.
fn move_items(
    shard: &mut Shard,
    call: &Call<'_>,
    list_move: ListMove,
    (source, found, range): (KeyRef<'_>, FoundKey, std::ops::Range<usize>),
    destination: KeyRef<'_>,
    items: &[&[u8]],
) -> Result<(), Error> {
    let source_bytes =
        push_pop_bytes_max(source, Some(&shard.entries(&value::LIST, found)?), items);
    push_and_remove(shard, call, (destination, list_move.to, items), source_bytes, |shard| {
        let found = shard.find_after_reserve(call.db, source);
        // Within one list, the new items may precede the old ones.
        let is_before = source.bytes == destination.bytes && list_move.to == ListEnd::Left;
        let moved = if is_before { items.len() } else { 0 };
        let range = range.start + moved..range.end + moved;
        shard.splice_list(call.db, source, Some(found), range, &[]).map(drop)
    })
}

/// Moves one item to another list, and replies with it.
fn move_one_item(
    shard: &mut Shard,
    call: &mut Call<'_>,
    list_move: ListMove,
    (source, found): (KeyRef<'_>, FoundKey),
    destination: KeyRef<'_>,
) -> Result<(), Error> {
    let (db, pop) = (call.db, shard.plan_pop(source, found, list_move.pops_head())?);
    push_and_remove(
        shard,
        call,
        (destination, list_move.to, &[&pop.item]),
        pop.bytes_max,
        |shard| {
            // The push may have moved its index entry.
            let found =
                shard.find_even_if_expired(db, source).expect("a push removes no other key");
            shard.apply_pop(db, source, found, &pop)
        },
    )?;
    shard.notify(db, destination, list_move.to.push_event());
    shard.notify_removal(db, source, list_move.from.pop_event());
    call.reply.bulk(&pop.item);
    Ok(())
}

/// Pushes items onto an end of a list, and then runs `remove`, which appends at most
/// `removal_bytes`. Both changes survive a crash together or not at all. The push comes first, so
/// that nothing has changed if memory runs out.
#[inline]
fn push_and_remove(
    shard: &mut Shard,
    call: &Call<'_>,
    (key, end, items): (KeyRef<'_>, ListEnd, &[&[u8]]),
    removal_bytes: usize,
    remove: impl FnOnce(&mut Shard) -> Result<(), Error>,
) -> Result<(), Error> {
    let old = shard.find(call.db, key, call.now);
    let list = old.map(|found| shard.entries(&value::LIST, found)).transpose()?;
    let len = list.as_ref().map_or(0, CollectionView::len);
    let bytes = removal_bytes + push_pop_bytes_max(key, list.as_ref(), items);
    // Reserving log space may compact the log, so the key is looked up again.
    let may_have_moved = shard.reserve_space(bytes)?;
    shard.atomically(bytes, |shard| {
        let current =
            |old| if may_have_moved { shard.find_after_reserve(call.db, key) } else { old };
        let list = old.map(|old| (current(old), len));
        shard.splice_list_of_len(call.db, key, list, end.range(len, 0), items)?;
        remove(shard)
    })
}

/// The planner of [`move_between_lists`], for either list.
pub(in crate::command) fn plan_move(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
) -> Result<(), Error> {
    let (list_move, own) = (ListMove::parse(call.spec, call.args)?, value.entries(&value::LIST)?);
    // Such a move is propagated as the whole list.
    if list_move.is_many && call.arg(1)? == call.arg(2)? {
        own.fetch_all();
    }
    let source = value.other(call.arg(1)?, &value::LIST);
    let Some(source) = source.filter(|source| list_move.can_move(source.len())) else {
        return Ok(());
    };
    let range = list_move.from.range(source.len(), list_move.count.min(source.len()));
    let mut items = CopiedItems::new();
    source.fetch_ranks(range.clone());
    copy_items(&source, &range, &mut items);
    if !source.is_fetched() {
        return Ok(());
    }
    let items: SmallVec<&[u8], 1> = items.iter().map(SmallVec::as_slice).collect();
    own.fetch_push_pop_size(&items);
    match value.key_index {
        1 => value.fetch_splice(range, &[]),
        _ => value.fetch_splice(list_move.to.range(own.len(), 0), &items),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    fn parse(line: &str) -> Result<ListMove, Error> {
        let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        let name = line.split(' ').next().unwrap();
        let spec = crate::command::all_commands().find(|spec| spec.name == name).unwrap();
        ListMove::parse(spec, args.as_args())
    }

    #[test]
    fn list_move_arguments_are_parsed() {
        // The timeout of BLMOVEM precedes its options. The count and the ordering come together or
        // not at all.
        let many = parse("blmovem a b LEFT left 0 exactly 3 obo").unwrap();
        assert_eq!(Ok(many), parse("lmovem a b LEFT LEFT EXACTLY 3 OBO"));
        assert!(many.can_move(3) && !many.can_move(2));
        assert_eq!(many.indices(), ["0", "2"]);
        let mut items = [1, 2, 3];
        many.arrange(&mut items);
        assert_eq!(items, [3, 2, 1]);
        let one = parse("brpoplpush a b 0").unwrap();
        assert_eq!(
            (Ok(one), one.indices()),
            (parse("lmove a b RIGHT LEFT"), ["-1".into(), "-1".into()])
        );
        for (line, error) in [
            ("lmovem a b LEFT LEFT COUNT 2", Error::Syntax),
            ("lmovem a b LEFT LEFT COUNT 2 OBO x", Error::Syntax),
            ("lmovem a b LEFT LEFT COUNT 2 x", Error::Syntax),
            ("lmovem a b LEFT x", Error::Syntax),
            ("lmovem a b LEFT LEFT EXACTLY 0 BULK", NO_COUNT),
        ] {
            assert_eq!(parse(line), Err(error), "{line}");
        }
    }
}
