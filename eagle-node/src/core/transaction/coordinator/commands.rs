//! The implementations of commands whose keys are on several shards, as async functions that send
//! requests to those shards. All their keys stay locked meanwhile, so they are atomic. Long
//! operations run in *slices* of bounded size, between which the cores serve other clients.
//!
//! The specs in `data` are internal commands that only cores send to shards. An error response ends
//! the function, and becomes the reply.

use std::rc::Rc;

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    ExportCursor, ExportedValue,
    command::{
        self as data,
        list::lmove::ListMove,
        sort::DerivedKey,
        stream::{read, wait},
    },
    spec::{CommandSpec, KeySpec, MultiKeyPlan},
};

use super::{
    all_shards,
    driver::{StepContext, StepRequest, StepsOutcome},
};
use crate::{
    core::{
        connection::random_fields::{RandomSampler, SampleProgress},
        transaction::fan_out::{reply_bulk, reply_elements, reply_integer},
    },
    origin::CoreId,
    table,
};

/// Runs a command. Without a plan, it runs on all shards.
pub(super) async fn run(command: Rc<StepContext>) -> StepsOutcome {
    let command = &*command;
    match command.plan {
        None => all_shards::run(command).await,
        Some(MultiKeyPlan::RandomFields) => random_fields(command).await,
        Some(MultiKeyPlan::Copy) if command.owning_core_at(1) == command.owning_core_at(2) => {
            copy_within_shard(command).await
        }
        Some(MultiKeyPlan::Copy | MultiKeyPlan::Move) => rename(command).await,
        Some(MultiKeyPlan::SetAll) => msetnx(command).await,
        Some(MultiKeyPlan::TwoPhase) => json_mset(command).await,
        Some(MultiKeyPlan::MoveMember) => smove(command).await,
        Some(MultiKeyPlan::MoveItem | MultiKeyPlan::BlockingMove) => lmove(command).await,
        Some(MultiKeyPlan::PopFirst | MultiKeyPlan::BlockingPop) => {
            pop_first_nonempty(command).await
        }
        Some(MultiKeyPlan::Fetch) => fetch_and_run(command).await,
        Some(MultiKeyPlan::FetchDerived) => sort(command).await,
        Some(MultiKeyPlan::Streams) => xread(command).await,
        Some(MultiKeyPlan::Single) => unreachable!("a command with one key has one step"),
    }
}

/// `HRANDFIELD` and similar commands with a large count, one slice at a time.
async fn random_fields(command: &StepContext) -> StepsOutcome {
    let (args, meta) = (command.args(), command.meta);
    let mut sampler = RandomSampler::default();
    loop {
        let (to, slice_args) = (command.owning_core_at(1), sampler.next_slice_args(args));
        let request = StepRequest { to, spec: meta.spec, db: meta.db, args: slice_args };
        let slice = command.request_slice(request).await;
        match sampler.append_slice(&slice, args, meta.protocol, command.reply_bytes_max) {
            SampleProgress::More => {}
            SampleProgress::Complete(reply) => return StepsOutcome::Reply(reply),
            SampleProgress::TooLong => return StepsOutcome::Truncated,
        }
    }
}

fn flag(is_on: bool) -> &'static [u8] {
    if is_on { b"1" } else { b"0" }
}

/// `COPY` within a shard, one slice at a time.
async fn copy_within_shard(command: &StepContext) -> StepsOutcome {
    let (args, (db, replace)) = (command.args(), command.destination);
    let (target, mut cursor) = (db.0.to_string(), b"0".to_vec());
    loop {
        let rest: [&[u8]; 5] = [&args[1], &args[2], target.as_bytes(), flag(replace), &cursor];
        let request =
            StepRequest::new(command.owning_core_at(1), &data::COPY, command.meta.db, &rest);
        let copied = command.request_slice(request).await;
        match reply_bulk(&copied) {
            Some(next) => cursor = next.to_vec(),
            None => return StepsOutcome::Reply(copied),
        }
    }
}

/// `RENAME`, `RENAMENX` and `COPY`. The value is transferred in slices.
async fn rename(command: &StepContext) -> StepsOutcome {
    let (args, (db, replace)) = (command.args(), command.destination);
    let (to, is_copy) = (command.owning_core_at(2), command.plan == Some(MultiKeyPlan::Copy));
    let mut next = Some(ExportCursor::START);
    while let Some(cursor) = next {
        let number = cursor.raw().to_string();
        let rest = [&args[1], number.as_bytes(), flag(is_copy)];
        let exported = command.request_to_owner_of(1, &data::EXPORT, &rest).await;
        let Some(value) = reply_bulk(&exported) else {
            if cursor != ExportCursor::START {
                // The source disappeared before the transfer was complete.
                command
                    .request_one(StepRequest::new(to, &data::ABORT_IMPORT, db, &[&args[2]]))
                    .await;
            }
            return command.reply(|reply| match is_copy {
                true => reply.integer(0),
                false => reply.error_line("ERR no such key"),
            });
        };
        next = ExportedValue::next_slice(value);
        let rest = [&args[2], flag(replace), value, flag(is_copy)];
        let imported = command.request_one(StepRequest::new(to, &data::IMPORT, db, &rest)).await;
        if reply_integer(&imported) == 0 || next.is_none() && is_copy {
            return StepsOutcome::Reply(imported);
        }
    }
    command.request_to_owner_of(1, &data::DELETE_RENAMED, &[&args[1], &args[2]]).await;
    command.reply(|reply| if replace { reply.ok() } else { reply.integer(1) })
}

/// `MSETNX` and `MSETEX`: all shards report which keys exist, and then set their keys.
async fn msetnx(command: &StepContext) -> StepsOutcome {
    let (args, meta) = (command.args(), command.meta);
    let exists_request = |(core, keys): &(CoreId, OwnedArgs)| {
        let keys: Vec<&[u8]> = keys.as_args().iter().collect();
        StepRequest::new(*core, table::spec_by_name("exists"), meta.db, &keys)
    };
    let found = command.request_all(command.shards.iter().map(exists_request).collect()).await;
    let found = found.iter().map(|part| reply_integer(part) as usize).sum();
    let keys = command.shards.iter().map(|(_, keys)| keys.as_args().len()).sum();
    if data::multi_key::may_set(meta.spec, args, command.now.unix, found, keys) != Ok(true) {
        return command.reply(|reply| reply.integer(0));
    }
    let set = |(core, _): &(CoreId, OwnedArgs)| {
        let (spec, args) = data::multi_key::command_for_shard(meta.spec, args, |key| {
            command.owning_core(key) == *core
        });
        StepRequest { to: *core, spec, db: meta.db, args }
    };
    command.request_all(command.shards.iter().map(set).collect()).await;
    command.reply(|reply| reply.integer(1))
}

/// `JSON.MSET`: all shards check that they can set their keys, and then do. An error aborts it.
async fn json_mset(command: &StepContext) -> StepsOutcome {
    let (args, meta) = (command.args(), command.meta);
    let step = usize::from(meta.spec.keys[0].step);
    for spec in [&data::CHECK_JSON, meta.spec] {
        let part = |(core, _): &(CoreId, OwnedArgs)| {
            let keys =
                meta.spec.key_indices(args).filter(|at| command.owning_core_at(*at) == *core);
            let step_args: Vec<&[u8]> =
                keys.flat_map(|at| (at..at + step).filter_map(|at| args.get(at))).collect();
            StepRequest::new(*core, spec, meta.db, &step_args)
        };
        command.request_all(command.shards.iter().map(part).collect()).await;
    }
    command.reply(|reply| reply.ok())
}

/// `SMOVE`. If the source lacks the member, the destination's type is still checked.
async fn smove(command: &StepContext) -> StepsOutcome {
    let (args, [exists, has, add, remove]) =
        (command.args(), ["exists", "sismember", "sadd", "srem"].map(table::spec_by_name));
    let at_source = |spec, rest: &[&[u8]]| {
        StepRequest::new(command.owning_core_at(1), spec, command.meta.db, rest)
    };
    let found = vec![at_source(exists, &[&args[1]]), at_source(has, &[&args[1], &args[3]])];
    let found = command.request_all(found).await;
    if found.iter().any(|part| reply_integer(part) == 0) {
        if reply_integer(&found[0]) == 1 {
            command.request_to_owner_of(2, has, &[&args[2], &args[3]]).await;
        }
        return command.reply(|reply| reply.integer(0));
    }
    command.request_to_owner_of(2, add, &[&args[2], &args[3]]).await;
    StepsOutcome::Reply(command.request_to_owner_of(1, remove, &[&args[1], &args[3]]).await)
}

/// `LMOVE` and similar commands: reads the items, pushes them, and then pops them.
async fn lmove(command: &StepContext) -> StepsOutcome {
    let args = command.args();
    let list_move =
        ListMove::parse(command.meta.spec, args).expect("checked before the keys were locked");
    let [first, last] = list_move.indices();
    let range = [&args[1], first.as_bytes(), last.as_bytes()];
    let read = command.request_to_owner_of(1, table::spec_by_name("lrange"), &range).await;
    let mut items: Vec<&[u8]> = reply_elements(&read).filter_map(reply_bulk).collect();
    if !list_move.can_move(items.len()) {
        return match command.plan {
            Some(MultiKeyPlan::BlockingMove) => StepsOutcome::Block(None),
            _ => command.reply(|reply| list_move.write_reply(&[], reply)),
        };
    }
    list_move.arrange(&mut items);
    let (push, step_args) = list_move.push_command(&items);
    command
        .request_to_owner_of(2, table::spec_by_name(push), &[&[&args[2]], &step_args[..]].concat())
        .await;
    let count = items.len().to_string();
    // Replicas before 6.2 do not support a count.
    let rest = [&args[1], count.as_bytes()];
    let rest = if items.len() == 1 { &rest[..1] } else { &rest };
    command.request_to_owner_of(1, table::spec_by_name(list_move.pop_command()), rest).await;
    command.reply(|reply| list_move.write_reply(&items, reply))
}

/// `LMPOP`, `BLPOP` and similar commands: tries each key in turn until one has data.
async fn pop_first_nonempty(command: &StepContext) -> StepsOutcome {
    let (args, spec, db) = (command.args(), command.meta.spec, command.meta.db);
    let keys: Vec<usize> = spec.key_indices(args).collect();
    let is_counted = spec.keys[0].last == KeySpec::AFTER_NUMKEYS;
    let mut response = Vec::new();
    for key in &keys {
        let step_args = args.iter().enumerate().filter_map(|(at, arg)| match at {
            _ if is_counted && at == keys[0] - 1 => Some(&b"1"[..]),
            _ if keys.contains(&at) && at != *key => None,
            _ => Some(arg),
        });
        let (to, args) = (command.owning_core_at(*key), step_args.collect());
        response = command.request_one(StepRequest { to, spec, db, args }).await;
        if response.first() == Some(&b'*') && response != b"*-1\r\n" {
            return StepsOutcome::Reply(response);
        }
    }
    match command.plan {
        Some(MultiKeyPlan::BlockingPop) => StepsOutcome::Block(None),
        _ => StepsOutcome::Reply(response),
    }
}

/// The shard that runs a command on fetched values: the owner of its destination key.
fn executing_shard(command: &StepContext) -> CoreId {
    let key = command.meta.spec.destination(command.args()).expect("it has keys");
    command.owning_core_at(key)
}

/// The argument indexes of the keys on other shards than that one.
fn remote_keys(command: &StepContext) -> Vec<usize> {
    let (executing, keys) =
        (executing_shard(command), command.meta.spec.key_indices(command.args()));
    keys.filter(|index| command.owning_core_at(*index) != executing).collect()
}

/// `LCS`, `BITOP` and others: fetches the remote values, and runs the command on them.
async fn fetch_and_run(command: &StepContext) -> StepsOutcome {
    let (args, remote) = (command.args(), remote_keys(command));
    let fetch_request = |index: &usize| {
        let to = command.owning_core_at(*index);
        StepRequest::new(to, &data::FETCH_VALUE, command.meta.db, &[&args[*index]])
    };
    let values = command.request_all(remote.iter().map(fetch_request).collect()).await;
    let values = values.iter().map(|part| reply_bulk(part).unwrap_or_default().to_vec());
    let names = remote.iter().map(|index| index.to_string().into_bytes());
    run_with_fetched(command, &names.zip(values).collect::<Vec<_>>()).await
}

/// `SORT ... BY GET`: fetches the elements, and then the keys derived from them. All keys are
/// locked.
async fn sort(command: &StepContext) -> StepsOutcome {
    let args = command.args();
    let list = command.request_to_owner_of(1, &data::FETCH_VALUE, &[&args[1]]).await;
    let list = reply_bulk(&list).unwrap_or_default();
    let mut by_shard: Vec<Vec<DerivedKey>> = (0..command.cores).map(|_| Vec::new()).collect();
    for derived in data::sort::derived_keys(args, list) {
        by_shard[command.owning_core(&derived.key).index()].push(derived);
    }
    let read = |(to, derived): (CoreId, &Vec<DerivedKey>)| {
        let step_args: Vec<&[u8]> =
            derived.iter().flat_map(|derived| [&derived.key[..], &derived.field]).collect();
        StepRequest::new(to, &data::sort::FETCH_SORT_VALUES, command.meta.db, &step_args)
    };
    let targets = (0..).map(CoreId).zip(&by_shard).filter(|(_, derived)| !derived.is_empty());
    let parts = command.request_all(targets.map(read).collect()).await;
    let is_remote = remote_keys(command).contains(&1);
    let mut fetched = if is_remote { vec![(b"1".to_vec(), list.to_vec())] } else { Vec::new() };
    for (derived, part) in by_shard.iter().filter(|derived| !derived.is_empty()).zip(&parts) {
        let values =
            reply_elements(part).map(|value| reply_bulk(value).map(|value| [b"s", value].concat()));
        let values = values.map(Option::unwrap_or_default);
        fetched.extend(derived.iter().map(DerivedKey::name).zip(values));
    }
    run_with_fetched(command, &fetched).await
}

/// Runs a command on its destination's shard, with the named values fetched from other shards.
async fn run_with_fetched(command: &StepContext, fetched: &[(Vec<u8>, Vec<u8>)]) -> StepsOutcome {
    let (args, meta, to) = (command.args(), command.meta, executing_shard(command));
    let spec =
        if meta.spec.writes() { &data::WRITE_WITH_FETCHED } else { &data::READ_WITH_FETCHED };
    let local_keys =
        meta.spec.key_indices(args).filter(|index| command.owning_core_at(*index) == to);
    let local_keys: Vec<&[u8]> = local_keys.map(|index| &args[index]).collect();
    let mut step_args: OwnedArgs =
        [spec.name.as_bytes(), local_keys.len().to_string().as_bytes()].into_iter().collect();
    step_args.extend(local_keys);
    step_args.push(args.len().to_string().as_bytes());
    step_args.extend(args.iter());
    step_args.extend(fetched.iter().flat_map(|(name, value)| [&name[..], value]));
    StepsOutcome::Reply(
        command.request_one(StepRequest { to, spec, db: meta.db, args: step_args }).await,
    )
}

/// `XREAD` and `XREADGROUP`.
async fn xread(command: &StepContext) -> StepsOutcome {
    let (args, spec, db) = (command.args(), command.meta.spec, command.meta.db);
    let per_stream = |args: Args<'_>, spec: &'static CommandSpec| {
        let part = |at| StepRequest {
            to: command.owning_core(&args[at]),
            spec,
            db,
            args: read::single_stream_command(args, at),
        };
        command.meta.spec.key_indices(args).map(part).collect::<Vec<_>>()
    };
    let mut resolved = None;
    if spec.writes() {
        // Every stream must have the group before the first one is changed.
        command.request_all(per_stream(args, &read::CHECK_XREADGROUP)).await;
    } else {
        let unresolved = wait::dollar_key_indices(args);
        let last = |at: &usize| {
            StepRequest::new(command.owning_core_at(*at), &wait::LAST_ID, db, &[&args[*at]])
        };
        let last = command.request_all(unresolved.iter().map(last).collect()).await;
        let last = last.iter().map(|part| reply_bulk(part).unwrap_or_default());
        resolved = (!unresolved.is_empty()).then(|| wait::resolve_dollar_ids(args, last));
    }
    let args = resolved.as_ref().map_or(args, OwnedArgs::as_args);
    let parts = if read::is_limited(args) {
        // The limits apply to all streams together.
        let mut parts = Vec::new();
        for at in spec.key_indices(args) {
            let Some(part) = read::single_stream_command_within_limits(args, at, &parts) else {
                break;
            };
            let to = command.owning_core(&args[at]);
            parts.push(command.request_one(StepRequest { to, spec, db, args: part }).await);
        }
        parts
    } else {
        command.request_all(per_stream(args, spec)).await
    };
    if parts.iter().map(Vec::len).sum::<usize>() > command.reply_bytes_max {
        StepsOutcome::Truncated
    } else if wait::block_ms(args).is_some() && !read::has_any_stream(&parts) {
        StepsOutcome::Block(resolved)
    } else {
        command.reply(|reply| read::merge_replies(&parts, reply))
    }
}
