//! The commands whose keys are on several shards, as async functions that send steps to those
//! shards ([`super::driver`]). Their cores are held or their keys locked meanwhile, so they are
//! atomic. Long operations run in *slices* of bounded size, between which the cores serve other
//! clients.
//!
//! The specs in `data` whose names begin with `#` are internal commands.

use std::{collections::BTreeSet, mem, sync::LazyLock};

use ahash::AHashSet;
use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    ExportCursor, ExportedValue,
    call::DbId,
    command::{
        self as data,
        effect::is_verbatim,
        list::lmove::{ListMove, moves_one_item},
        stream::{read, wait},
    },
    keyspace::change::EventClass,
    spec::{
        CommandFlags, CommandGroup, CommandRoute, CommandSpec, CommandTraits, KeySpec,
        MultiKeyPlan, ReplyMerge,
    },
};
use smallvec::SmallVec;

use super::{
    all_shards,
    driver::{CommandSteps, StepContext, StepTransport, StepsOutcome},
    linked, offloaded,
};
use crate::{
    core::{
        connection::random_fields::{RandomSampler, SampleProgress},
        hold::command::DirectCommand,
        rpc::merge::{merge_parts, reply_bulk, reply_elements, reply_integer},
    },
    engine::request::RequestContext,
    origin::CoreId,
    table,
};

/// Fetching this many members costs about as much as the step that stores a result.
const STORE_STEP_MEMBERS: i64 = 64;

/// Whether a command on held cores must start again with locks. A large value is transferred in
/// slices, and the planner of disk reads does not know the sources on other shards.
pub(super) fn needs_locks(held: &mut DirectCommand<'_>, spec: &CommandSpec) -> bool {
    match spec.route {
        // The destination's core publishes `rename_from`. Held cores post their events in any
        // order, so it could overtake those of the source's core.
        CommandRoute::Keys(MultiKeyPlan::Move) if held.publishes(EventClass::GENERIC) => true,
        CommandRoute::Keys(MultiKeyPlan::Move | MultiKeyPlan::Copy) => held.has_large_value(),
        CommandRoute::Keys(MultiKeyPlan::Fetch) => {
            if held.has_cold_data {
                held.has_large_value()
            } else {
                held.is_long()
            }
        }
        CommandRoute::Keys(MultiKeyPlan::Linked) if !held.is_nested() => true,
        _ => held.has_cold_data && spec.links.is_some(),
    }
}

/// Runs a command whose keys are locked. Without a plan, it runs on all shards.
pub(super) async fn run_locked(
    steps: &mut CommandSteps<'_, '_>,
    locked: &StepContext,
) -> StepsOutcome {
    if let Some(links) = &locked.links {
        return Box::pin(linked::run(steps, links.keys.clone())).await;
    }
    match locked.plan {
        None => all_shards::run(steps, locked).await,
        Some(MultiKeyPlan::RandomFields) => random_fields(steps, locked).await,
        Some(MultiKeyPlan::Copy) if locked.shards.len() == 1 => {
            copy_within_shard(steps, locked).await
        }
        _ if locked.meta.spec.keys.iter().any(KeySpec::is_derived) => sort(steps, locked).await,
        Some(MultiKeyPlan::Fetch) => fetch_and_run(steps, locked).await,
        Some(_) => run(steps).await,
    }
}

/// Runs a command on held cores, or one that takes the same steps with locks.
pub(super) async fn run(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    let spec = steps.context.meta.spec;
    if spec.links.is_some() && linked::applies_while_held(steps) {
        return Box::pin(linked::run(steps, BTreeSet::new())).await;
    }
    let is_whole = spec.traits.contains(CommandTraits::READS_SOURCES)
        || spec.route == CommandRoute::Keys(MultiKeyPlan::Fetch)
        || steps.held().is_some_and(|held| held.plan.cores().len() == 1);
    if let (CommandRoute::Split(_), Some(held)) = (spec.route, steps.held()) {
        held.prefetch();
    }
    match spec.route {
        _ if is_whole => {
            steps.send_whole(steps.keys[destination(steps.context)].0);
            steps.responses().await;
            steps.forward()
        }
        CommandRoute::Split(merge) => split(steps, merge).await,
        CommandRoute::Keys(MultiKeyPlan::Copy | MultiKeyPlan::Move) => rename(steps).await,
        CommandRoute::Keys(MultiKeyPlan::SetAll) => msetnx(steps).await,
        CommandRoute::Keys(MultiKeyPlan::TwoPhase) => json_mset(steps).await,
        CommandRoute::Keys(MultiKeyPlan::MoveMember) => smove(steps).await,
        CommandRoute::Keys(MultiKeyPlan::MoveItem | MultiKeyPlan::BlockingMove) => {
            lmove(steps).await
        }
        CommandRoute::Keys(MultiKeyPlan::PopFirst | MultiKeyPlan::BlockingPop) => {
            pop_first_nonempty(steps).await
        }
        CommandRoute::Keys(MultiKeyPlan::Streams) => xread(steps).await,
        route => unreachable!("it has one step, or needs locks: {route:?}"),
    }
}

/// `MSET`, `DEL` and others: each shard runs the command on its keys.
async fn split(steps: &mut CommandSteps<'_, '_>, merge: ReplyMerge) -> StepsOutcome {
    steps.send_split(steps.context.meta.spec);
    let (count, mut reply) = (steps.responses().await.len(), Vec::new());
    let (key_parts, parts) = (&steps.buffers.split.key_parts, &steps.buffers.responses[..count]);
    merge_parts(merge, key_parts, parts, steps.context.meta.protocol, &mut reply);
    StepsOutcome::Reply(reply)
}

/// `HRANDFIELD` and similar commands with a large count, one slice at a time.
async fn random_fields(steps: &mut CommandSteps<'_, '_>, locked: &StepContext) -> StepsOutcome {
    let RequestContext { meta, args, reply_bytes_max, .. } = *steps.context;
    let mut sampler = RandomSampler::default();
    locked.exchange().is_sliced = true;
    loop {
        steps.send_to(steps.keys[0].0, meta.spec, sampler.next_slice_args(args).as_args(), &[]);
        let slice = &steps.responses().await[0];
        match sampler.append_slice(slice, args, meta.protocol, reply_bytes_max) {
            SampleProgress::More => {}
            SampleProgress::Complete(reply) => return StepsOutcome::Reply(reply),
            SampleProgress::TooLong => return StepsOutcome::Truncated,
        }
    }
}

pub(super) fn flag(is_on: bool) -> &'static [u8] {
    if is_on { b"1" } else { b"0" }
}

/// The database that `COPY` or `RENAME` writes to, and whether it may overwrite.
fn copy_target(RequestContext { meta, args, .. }: &RequestContext<'_>) -> (DbId, bool) {
    let options = data::parse_copy(*args, meta.db, u16::MAX).expect("the arguments were checked");
    let renames = meta.spec.route == CommandRoute::Keys(MultiKeyPlan::Move);
    let replaces = renames && !meta.spec.traits.contains(CommandTraits::NO_OVERWRITE);
    (options.db, options.replace || replaces)
}

/// `COPY` within a shard, one slice at a time.
async fn copy_within_shard(steps: &mut CommandSteps<'_, '_>, locked: &StepContext) -> StepsOutcome {
    let (args, (db, replace)) = (steps.context.args, copy_target(steps.context));
    let (target, mut cursor) = (db.0.to_string(), b"0".to_vec());
    locked.exchange().is_sliced = true;
    loop {
        let rest: [&[u8]; 5] = [&args[1], &args[2], target.as_bytes(), flag(replace), &cursor];
        match reply_bulk(steps.call(0, &data::COPY, &rest).await) {
            Some(next) => cursor = next.to_vec(),
            None => return steps.forward(),
        }
    }
}

/// `RENAME`, `RENAMENX` and `COPY`. The value is transferred in slices.
pub(super) async fn rename(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    let (RequestContext { meta, args, .. }, (db, replace)) =
        (steps.context, copy_target(steps.context));
    let is_copy = meta.spec.route == CommandRoute::Keys(MultiKeyPlan::Copy);
    let mut next = Some(ExportCursor::START);
    while let Some(cursor) = next {
        let number = cursor.raw().to_string();
        let rest = [&args[1], number.as_bytes(), flag(is_copy)];
        let exported = mem::take(steps.call(0, &data::EXPORT, &rest).await);
        steps.db = db;
        let Some(value) = reply_bulk(&exported) else {
            if cursor != ExportCursor::START {
                // The source disappeared before the transfer was complete.
                steps.call(1, &data::ABORT_IMPORT, &[&args[2]]).await;
            }
            return steps.reply(|reply| match is_copy {
                true => reply.integer(0),
                false => reply.error_line("ERR no such key"),
            });
        };
        next = ExportedValue::next_slice(value);
        if let (Some(_), StepTransport::Messages(locked)) = (next, &steps.transport) {
            locked.exchange().is_sliced = true;
        }
        let rest = [&args[2], flag(replace), value, flag(is_copy), &args[1]];
        let imported = reply_integer(steps.call(1, &data::IMPORT, &rest).await);
        if imported == 0 || next.is_none() && is_copy {
            return steps.forward();
        }
        steps.db = meta.db;
    }
    steps.call(0, &data::DELETE_RENAMED, &[&args[1]]).await;
    steps.reply(|reply| if replace { reply.ok() } else { reply.integer(1) })
}

/// `MSETNX` and `MSETEX`: all shards report which keys exist, and then set their keys.
async fn msetnx(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    let (RequestContext { meta, args, now, .. }, keys) = (steps.context, steps.keys);
    steps.send_split(data::EXISTS);
    let found = steps.responses().await.iter().map(|part| reply_integer(part) as usize).sum();
    if data::multi_key::may_set(meta.spec, *args, now.unix, found, keys.len()) != Ok(true) {
        steps.send_split(&data::USE_KEYS);
        steps.responses().await;
        return steps.reply(|reply| reply.integer(0));
    }
    for to in steps.buffers.split.cores.clone() {
        let is_here = |nth: usize| keys[nth].0 == to;
        let (spec, part) = data::multi_key::command_for_shard(meta.spec, *args, is_here);
        steps.send_to(to, spec, part.as_args(), &[]);
    }
    steps.responses().await;
    steps.reply(|reply| reply.integer(1))
}

/// `JSON.MSET`. Each triplet is checked by itself, so that the first invalid one gives the error.
/// The checks also prepare the space of all shards.
async fn json_mset(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    let (args, keys) = (&steps.context.args, steps.keys);
    for (nth, at) in (1..args.len()).step_by(3).enumerate() {
        steps.send(nth, &data::CHECK_JSON, &[&args[at], &args[at + 1], &args[at + 2]]);
    }
    // The changes to one document may exceed its limits only together.
    if AHashSet::from_iter(keys.iter().map(|(_, key)| key.hash.raw())).len() < keys.len() {
        steps.send_split(&data::CHECK_JSON);
    }
    steps.responses().await;
    split(steps, ReplyMerge::Ok).await
}

/// `SMOVE`. If the source lacks the member, the destination's type is still checked.
async fn smove(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    static SPECS: LazyLock<[&CommandSpec; 3]> =
        LazyLock::new(|| ["sismember", "sadd", "srem"].map(table::spec_by_name));
    let (args, [has, add, remove]) = (&steps.context.args, *SPECS);
    let (source, destination) = ([&args[1], &args[3]], [&args[2], &args[3]]);
    let is_member = reply_integer(steps.call(0, has, &source).await);
    if is_member == 1 {
        steps.call(1, add, &destination).await;
        steps.call(0, remove, &source).await;
    } else if reply_integer(steps.call(0, data::EXISTS, &source[..1]).await) == 1 {
        steps.call(1, has, &destination).await;
        steps.send_split(&data::USE_KEYS);
        steps.responses().await;
    }
    steps.reply(|reply| reply.integer(is_member))
}

/// `LMOVE` and similar commands: reads the items, pushes them, and then pops them.
async fn lmove(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    static SPECS: LazyLock<[&CommandSpec; 6]> = LazyLock::new(|| {
        ["lindex", "lrange", "lpush", "rpush", "lpop", "rpop"].map(table::spec_by_name)
    });
    let (spec, args) = (steps.context.meta.spec, &steps.context.args);
    let [lindex, lrange, lpush, rpush, lpop, rpop] = *SPECS;
    let list_move = ListMove::parse(spec, *args).expect("the arguments were checked");
    let (end, pop) = if list_move.pops_head() { ("0", lpop) } else { ("-1", rpop) };
    let push = if list_move.pushes_to_head() { lpush } else { rpush };
    if moves_one_item(spec) {
        let (db, now) = (steps.db, steps.context.now.unix);
        let mut item =
            steps.peek(0, &args[1]).and_then(|(shard, key)| list_move.peek(shard, db, key, now));
        if item.is_none() {
            let read = steps.call(0, lindex, &[&args[1], end.as_bytes()]).await;
            item = reply_bulk(read).map(SmallVec::from);
        }
        if let Some(item) = &item {
            steps.call(1, push, &[&args[2], item]).await;
            steps.call(0, pop, &[&args[1]]).await;
            return steps.forward();
        }
    } else {
        let [first, last] = list_move.indices();
        let range = [&args[1], first.as_bytes(), last.as_bytes()];
        let read = mem::take(steps.call(0, lrange, &range).await);
        let mut items: Vec<&[u8]> = reply_elements(&read).filter_map(reply_bulk).collect();
        if list_move.can_move(items.len()) {
            list_move.arrange(&mut items);
            let pushed = [vec![&args[2]], list_move.push_command(&items).1].concat();
            steps.call(1, push, &pushed).await;
            steps.call(0, pop, &[&args[1], items.len().to_string().as_bytes()]).await;
            return steps.reply(|reply| list_move.write_reply(&items, reply));
        } else if !items.is_empty() {
            steps.call(0, &data::USE_KEYS, &[&args[1]]).await;
        }
    }
    match spec.flags.contains(CommandFlags::BLOCKING) {
        true => steps.block(None),
        false => steps.reply(|reply| list_move.write_reply(&[], reply)),
    }
}

/// `LMPOP`, `BLPOP` and similar commands: tries each key in turn until one has data.
async fn pop_first_nonempty(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    let (spec, args, count) = (steps.context.meta.spec, &steps.context.args, steps.keys.len());
    let first = usize::from(spec.keys[0].first);
    let mut single: SmallVec<&[u8], 8> = args.first(first + 1).iter().collect();
    single.extend(args.from(first + count));
    let (has_options, db) = (spec.keys[0].last == KeySpec::AFTER_NUMKEYS, steps.db);
    if has_options {
        single[first - 1] = b"1";
    }
    for nth in 0..count {
        single[first] = &args[first + nth];
        // A missing key needs no step, but one step must check the options.
        let is_missing =
            steps.peek(nth, single[first]).is_some_and(|(shard, key)| !shard.contains_key(db, key));
        if is_missing && !(has_options && nth + 1 == count) {
            continue;
        }
        let response = steps.call(nth, spec, &single[1..]).await;
        if response.starts_with(b"*") && response != b"*-1\r\n" {
            return steps.forward();
        }
    }
    if spec.flags.contains(CommandFlags::BLOCKING) { steps.block(None) } else { steps.forward() }
}

/// Which of its keys a command stores its result under. 0 if it stores nothing.
pub(super) fn destination(RequestContext { meta, args, .. }: &RequestContext<'_>) -> usize {
    if !meta.spec.writes() {
        return 0;
    }
    let index = meta.spec.destination(*args);
    meta.spec.key_indices(*args).position(|at| Some(at) == index).expect("it has keys")
}

/// `SINTER`, `BITOP` and others: runs the command where most members are, or else at its
/// destination, and fetches the other values.
async fn fetch_and_run(steps: &mut CommandSteps<'_, '_>, locked: &StepContext) -> StepsOutcome {
    let (spec, args, keys) = (steps.context.meta.spec, steps.context.args, steps.keys);
    let (indices, target) =
        (spec.key_indices(args).collect::<Vec<_>>(), destination(steps.context));
    let is_source = |nth: &usize| *nth != target || spec.reads_value(args, indices[*nth]);
    let (sources, mut to) = ((0..keys.len()).filter(is_source), keys[target].0);
    let mut may_be_long = true;
    if matches!(spec.group, CommandGroup::Set | CommandGroup::SortedSet | CommandGroup::Geo) {
        sources
            .clone()
            .for_each(|nth| steps.send(nth, &data::SOURCE_LENGTH, &[&args[indices[nth]]]));
        let (mut members, mut has_large_value) = (vec![0; locked.cores.into()], false);
        members[to.index()] = STORE_STEP_MEMBERS;
        for (nth, length) in sources.clone().zip(steps.responses().await) {
            let mut numbers = reply_elements(length).map(reply_integer);
            members[keys[nth].0.index()] += numbers.next().unwrap_or(0);
            has_large_value |= numbers.next() == Some(1);
        }
        to = keys.iter().map(|key| key.0).max_by_key(|core| members[core.index()]).unwrap_or(to);
        let total = members.iter().sum::<i64>() - STORE_STEP_MEMBERS;
        // A value of many records may have few members of any size.
        may_be_long = has_large_value || total as usize > locked.slice_limits.slice_entries;
    }
    if may_be_long && let Some(end) = Box::pin(offloaded::run_if_long(steps, locked, to)).await {
        return end;
    }
    let (remote, mut fetched) = (sources.filter(|nth| keys[*nth].0 != to), OwnedArgs::default());
    remote.clone().for_each(|nth| steps.send(nth, &data::FETCH_VALUE, &[&args[indices[nth]]]));
    for (nth, value) in remote.zip(steps.responses().await.iter_mut().map(mem::take)) {
        fetched.extend([indices[nth].to_string().as_bytes(), reply_bulk(&value).unwrap_or(b"")]);
    }
    if to == keys[target].0 || is_source(&target) {
        run_with_fetched(steps, to, None, fetched).await;
    } else {
        fetched.extend([indices[target].to_string().as_bytes(), b""]);
        let result =
            mem::take(run_with_fetched(steps, to, Some(&data::FETCH_RESULT), fetched).await);
        let mut rest = vec![&args[indices[target]]];
        rest.extend(reply_elements(&result).filter_map(reply_bulk));
        let store =
            if is_verbatim(spec, args) { &data::STORE_RESULT } else { &data::STORE_AND_PROPAGATE };
        steps.call(target, store, &rest).await;
    }
    steps.forward()
}

/// `SORT`: fetches the elements, and then the keys that `BY` and `GET` derive from them. With such
/// patterns, all keys are locked.
async fn sort(steps: &mut CommandSteps<'_, '_>, locked: &StepContext) -> StepsOutcome {
    let (args, to) = (steps.context.args, steps.keys[destination(steps.context)].0);
    if let Some(end) = Box::pin(offloaded::run_if_long(steps, locked, steps.keys[0].0)).await {
        return end;
    }
    let rest: Vec<&[u8]> = args.from(1).iter().collect();
    let list = mem::take(steps.call(0, &data::sort::FETCH_SORT_ELEMENTS, &rest).await);
    let list = reply_bulk(&list).unwrap_or_default();
    let (spec, mut owners) = (&data::sort::FETCH_SORT_VALUES, Vec::new());
    let mut by_shard = vec![OwnedArgs::default(); locked.cores.into()];
    data::sort::for_each_derived_key(args, list, |key, field| {
        let owner = locked.colocation.shard_of_key(key);
        let step = &mut by_shard[owner.index()];
        if step.as_args().is_empty() {
            step.push(spec.name.as_bytes());
        }
        step.extend([key, field]);
        owners.push(owner);
    });
    let mut part_of = vec![0; by_shard.len()];
    let used = (0..).map(CoreId).zip(by_shard).filter(|(_, step)| !step.as_args().is_empty());
    for (part, (core, step)) in used.enumerate() {
        part_of[core.index()] = part;
        steps.send_to(core, spec, step.as_args(), &[]);
    }
    let fetched = {
        let mut parts = Vec::from_iter(steps.responses().await.iter().map(|it| reply_elements(it)));
        let next = |owner: CoreId| parts[part_of[owner.index()]].next().and_then(reply_bulk);
        let values = owners.into_iter().map(next).map(Option::unwrap_or_default);
        OwnedArgs::from_iter([b"1", list, b"0", &data::sort::join_derived_values(values)])
    };
    run_with_fetched(steps, to, None, fetched).await;
    steps.forward()
}

/// Runs a command on one shard, with the names and values that were fetched from others. `wrapper`
/// replaces the usual internal command for that.
async fn run_with_fetched<'s>(
    steps: &'s mut CommandSteps<'_, '_>,
    to: CoreId,
    wrapper: Option<&'static CommandSpec>,
    fetched: OwnedArgs,
) -> &'s mut Vec<u8> {
    let spec = steps.context.meta.spec;
    let usual = if spec.writes() { &data::WRITE_WITH_FETCHED } else { &data::READ_WITH_FETCHED };
    let wrapper = wrapper.unwrap_or(usual);
    let mut step = wrap_command(steps, to, wrapper);
    step.extend(fetched.as_args());
    // The values may be large.
    drop(fetched);
    steps.send_to(to, wrapper, mem::take(&mut step).as_args(), &[]);
    &mut steps.responses().await[0]
}

/// The arguments of an internal command that takes a shard's keys, and the whole command.
pub(super) fn wrap_command(
    steps: &CommandSteps<'_, '_>,
    to: CoreId,
    wrapper: &CommandSpec,
) -> OwnedArgs {
    let (spec, args) = (steps.context.meta.spec, steps.context.args);
    let local = spec.key_indices(args).zip(steps.keys).filter(|(_, (core, _))| *core == to);
    let local: Vec<&[u8]> = local.map(|(index, _)| &args[index]).collect();
    let mut step =
        OwnedArgs::from_iter([wrapper.name, &local.len().to_string()].map(str::as_bytes));
    step.extend(local);
    // The client may have used another name (`rename-command`).
    step.extend([&args.len().to_string(), spec.name].map(str::as_bytes));
    step.extend(args.from(1));
    step
}

/// `XREAD` and `XREADGROUP`.
async fn xread(steps: &mut CommandSteps<'_, '_>) -> StepsOutcome {
    let (spec, args, keys) = (steps.context.meta.spec, steps.context.args, steps.keys);
    let first = spec.first_key(args).expect("it has keys");
    let send = |steps: &mut CommandSteps<'_, '_>, nth: usize, spec, args: Args<'_>| {
        steps.send_part(nth, spec, args, (0..first).chain([first + nth, first + keys.len() + nth]));
    };
    let mut resolved = None;
    if spec.writes() {
        // Every stream must have the group before the first one is changed.
        (0..keys.len()).for_each(|nth| send(steps, nth, &read::CHECK_XREADGROUP, args));
        // A shard must not run out of space after another has delivered. Only a restart undoes
        // that, as it does for the `EXEC` or script around the command.
        if !steps.context.meta.scope.is_locked() && read::may_be_large(args) {
            for to in BTreeSet::from_iter(keys.iter().map(|(core, _)| *core)) {
                let own = (first..).zip(keys).filter(|(_, key)| key.0 == to).map(|(at, _)| at);
                let indices = (0..first).chain(own.clone()).chain(own.map(|at| at + keys.len()));
                let part = OwnedArgs::from_iter(indices.map(|at| &args[at]));
                steps.send_to(to, &read::RESERVE_XREADGROUP, part.as_args(), &[]);
            }
        }
        steps.responses().await;
    } else {
        let unresolved = wait::dollar_key_indices(args);
        unresolved.iter().for_each(|at| steps.send(at - first, &wait::LAST_ID, &[&args[*at]]));
        let last = steps.responses().await.iter().map(|id| reply_bulk(id).unwrap_or_default());
        resolved = (!unresolved.is_empty()).then(|| wait::resolve_dollar_ids(args, last));
    }
    let (args, mut parts) = (resolved.as_ref().map_or(args, OwnedArgs::as_args), Vec::new());
    let protocol = steps.context.meta.protocol;
    let parts = if read::is_limited(args) {
        // The limits apply to all streams together.
        for (at, (to, _)) in (first..).zip(keys) {
            let Some(part) = read::single_stream_command_within_limits(args, at, &parts) else {
                // It is not read, but its type and ID must be valid.
                send(steps, at - first, &wait::CHECK_READY, args);
                steps.responses().await;
                continue;
            };
            steps.send_to(*to, spec, part.as_args(), &[]);
            parts.push(mem::take(&mut steps.responses().await[0]));
        }
        &mut parts[..]
    } else {
        (0..keys.len()).for_each(|nth| send(steps, nth, spec, args));
        steps.responses().await
    };
    let bytes: usize = parts.iter().map(Vec::len).sum();
    if !read::has_any_stream(parts) && wait::block_ms(args).is_some() {
        return steps.block(resolved);
    }
    let mut reply = Vec::with_capacity(bytes);
    read::merge_replies(parts, &mut Reply::new(&mut reply, protocol));
    // Calls check the limit themselves.
    let is_too_long = steps.held().is_none() && bytes > steps.context.reply_bytes_max;
    if is_too_long { StepsOutcome::Truncated } else { StepsOutcome::Reply(reply) }
}
