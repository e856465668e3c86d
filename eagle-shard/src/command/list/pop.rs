//! `LPOP`, `RPOP` and `LMPOP`: remove items from the ends of lists.

use std::ops::ControlFlow;

use eagle_resp::parse_i64;

use super::{End, LIST, find};
use crate::{
    call::{Call, Key},
    command::{
        args::{Options, is},
        first_key,
        waiting::timeout,
    },
    error::Error,
    shard::Shard,
    spec::{Flags, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value,
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "lmpop",
        syntax: "numkeys key... {where: LEFT | RIGHT} [COUNT count]",
        arity: -4,
        flags: Flags::MOVABLEKEYS.union(Flags::WRITE),
        keys: &[KeySpec::counted(2, 1, KeyFlags::TAKE)],
        since: "7.0.0",
        complexity: "O(N+M) where N is the number of provided keys and M is the number of elements \
                     returned.",
        summary: "Returns multiple elements from a list after removing them. Deletes the list if \
                  the last element was popped.",
        route: Route::Keys(Steps::FirstOf),
        run: Run::Shard(lmpop),
        ..LIST
    },
    Spec {
        name: "lpop",
        syntax: "key [count@6.2.0]",
        arity: -2,
        flags: Flags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::TAKE)],
        since: "1.0.0",
        complexity: "O(N) where N is the number of elements returned",
        summary: "Returns the first elements in a list after removing it. Deletes the list if the \
                  last element was popped.",
        history: &[("6.2.0", "Added the `count` argument.")],
        run: Run::Shard(lpop),
        ..LIST
    },
    Spec {
        name: "rpop",
        syntax: "key [count@6.2.0]",
        arity: -2,
        flags: Flags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::TAKE)],
        since: "1.0.0",
        complexity: "O(N) where N is the number of elements returned",
        summary: "Returns and removes the last elements of a list. Deletes the list if the last \
                  element was popped.",
        history: &[("6.2.0", "Added the `count` argument.")],
        run: Run::Shard(rpop),
        ..LIST
    },
];

const NEGATIVE: Error = Error::Line("ERR value is out of range, must be positive");
const NO_KEYS: Error = Error::Line("ERR numkeys should be greater than 0");
const NO_COUNT: Error = Error::Line("ERR count should be greater than 0");

/// Pops up to `count` items from an end, outermost first. `None` if the list does not exist.
fn take(
    shard: &mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
    end: End,
    count: usize,
) -> Result<Option<Vec<Vec<u8>>>, Error> {
    let Some((found, len)) = find(shard, call, key)? else {
        return Ok(None);
    };
    let count = count.min(len);
    let mut taken = Vec::with_capacity(count);
    if count == 0 {
        return Ok(Some(taken));
    }
    let is_down = end == End::Right;
    shard.entries(&value::LIST, found)?.items(if is_down { len - 1 } else { 0 }, is_down, |item| {
        taken.push(item.to_vec());
        if taken.len() == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    shard.splice_list(call.db, key, Some(found), end.range(len, count), &[])?;
    shard.changed_or_gone(call.db, key, end.popped());
    Ok(Some(taken))
}

fn lpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop(shard, call, End::Left)
}

fn rpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop(shard, call, End::Right)
}

fn pop(shard: &mut Shard, call: &mut Call<'_>, end: End) -> Result<(), Error> {
    if call.args.len() > 3 {
        return Err(Error::Arity(call.spec.name));
    }
    let count = match call.args.get(2) {
        Some(text) => {
            Some(parse_i64(text).and_then(|count| usize::try_from(count).ok()).ok_or(NEGATIVE)?)
        }
        None => None,
    };
    let key = first_key(shard, call, 1)?;
    let taken = take(shard, call, key, end, count.unwrap_or(1))?;
    let reply = &mut call.reply;
    match (taken, count) {
        (None, Some(_)) => reply.null_array(),
        (None, None) => reply.null(),
        (Some(items), Some(_)) => {
            reply.array(items.len());
            items.iter().for_each(|item| reply.bulk(item));
        }
        (Some(items), None) => reply.bulk(&items[0]),
    }
    Ok(())
}

/// Pops an item from the first non-empty list, for a blocking command. Returns whether there was
/// one.
pub(in crate::command) fn first_of(
    shard: &mut Shard,
    call: &mut Call<'_>,
    is_left: bool,
) -> Result<bool, Error> {
    let end = if is_left { End::Left } else { End::Right };
    for at in 1..call.args.len() - 1 {
        let name = call.arg(at)?;
        let key = shard.key(name);
        if let Some(items) = take(shard, call, key, end, 1)? {
            call.reply.array(2);
            call.reply.bulk(name);
            call.reply.bulk(&items[0]);
            return Ok(true);
        }
    }
    call.reply.null_array();
    Ok(false)
}

fn lmpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop_many(shard, call, 1).map(drop)
}

/// Pops items from the first non-empty list, and returns whether there was one. `count_at` is the
/// index of `numkeys`.
pub(in crate::command) fn pop_many(
    shard: &mut Shard,
    call: &mut Call<'_>,
    count_at: usize,
) -> Result<bool, Error> {
    let number = |text: &[u8]| {
        parse_i64(text).and_then(|number| usize::try_from(number).ok()).filter(|n| *n > 0)
    };
    let keys = number(call.arg(count_at)?).ok_or(NO_KEYS)?;
    let where_at =
        keys.checked_add(count_at + 1).filter(|at| *at < call.args.len()).ok_or(Error::Syntax)?;
    let end = End::parse(&call.args[where_at])?;
    let mut count = None;
    let mut options = Options::new(call.args, where_at + 1);
    while let Some(word) = options.next() {
        if count.is_some() || !is(word, "COUNT") {
            return Err(Error::Syntax);
        }
        count = Some(number(options.value()?).ok_or(NO_COUNT)?);
    }
    if count_at > 1 {
        // For the blocking variant, the timeout is validated last.
        timeout(call.spec, call.args)?;
    }
    for at in count_at + 1..where_at {
        let name = call.arg(at)?;
        let key = shard.key(name);
        let Some(items) = take(shard, call, key, end, count.unwrap_or(1))? else { continue };
        let reply = &mut call.reply;
        reply.array(2);
        reply.bulk(name);
        reply.array(items.len());
        items.iter().for_each(|item| reply.bulk(item));
        return Ok(true);
    }
    call.reply.null_array();
    Ok(false)
}
