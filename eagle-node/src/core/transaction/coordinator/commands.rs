//! The implementations of commands whose keys are on several shards. All their keys stay locked
//! meanwhile, so they are atomic.

use std::rc::Rc;

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    ExportCursor, Exported,
    command::{
        self as data,
        list::pass::Pass,
        sort::Derived,
        stream::{read, wait},
    },
    spec::{KeySpec, Spec, Steps},
};

use super::{
    everywhere,
    running::{Command, CommandEnd, StepRequest},
};
use crate::{
    core::{
        connection::random_fields::{Picked, Picking},
        transaction::fan_out::{bulk, elements, integer},
    },
    origin::CoreId,
    table,
};

/// Runs a command.
pub(super) async fn run(command: Rc<Command>) -> CommandEnd {
    let command = &*command;
    match command.steps {
        None => everywhere::run(command).await,
        Some(Steps::Pick) => random_fields(command).await,
        Some(Steps::Copy) if command.owner_at(1) == command.owner_at(2) => copy_here(command).await,
        Some(Steps::Copy | Steps::Move) => rename(command).await,
        Some(Steps::SetAll) => msetnx(command).await,
        Some(Steps::Agree) => json_mset(command).await,
        Some(Steps::Shift) => smove(command).await,
        Some(Steps::Pass | Steps::AwaitPass) => lmove(command).await,
        Some(Steps::FirstOf | Steps::Await) => first_of(command).await,
        Some(Steps::Fetch) => fetch(command).await,
        Some(Steps::Derive) => sort(command).await,
        Some(Steps::Streams) => xread(command).await,
        Some(Steps::Single) => unreachable!("a command with one key has one step"),
    }
}

/// `HRANDFIELD` and similar commands with a large count, one slice at a time.
async fn random_fields(command: &Command) -> CommandEnd {
    let (args, terms) = (command.args(), command.terms);
    let mut picking = Picking::default();
    loop {
        let (to, args_of_slice) = (command.owner_at(1), picking.next(args));
        let request = StepRequest { to, spec: terms.spec, db: terms.db, args: args_of_slice };
        let slice = command.ask_for_slice(request).await;
        match picking.add(&slice, args, terms.protocol, command.room) {
            Picked::More => {}
            Picked::All(reply) => return CommandEnd::Reply(reply),
            Picked::TooLong => return CommandEnd::Cut,
        }
    }
}

fn flag(is_on: bool) -> &'static [u8] {
    if is_on { b"1" } else { b"0" }
}

/// `COPY` within a shard, one slice at a time.
async fn copy_here(command: &Command) -> CommandEnd {
    let (args, (db, replace)) = (command.args(), command.target);
    let (target, mut cursor) = (db.0.to_string(), b"0".to_vec());
    loop {
        let rest: [&[u8]; 5] = [&args[1], &args[2], target.as_bytes(), flag(replace), &cursor];
        let request = StepRequest::new(command.owner_at(1), &data::COPY, command.terms.db, &rest);
        let copied = command.ask_for_slice(request).await;
        match bulk(&copied) {
            Some(next) => cursor = next.to_vec(),
            None => return CommandEnd::Reply(copied),
        }
    }
}

/// `RENAME`, `RENAMENX` and `COPY`. The value is transferred in slices.
async fn rename(command: &Command) -> CommandEnd {
    let (args, (db, replace)) = (command.args(), command.target);
    let (to, is_copy) = (command.owner_at(2), command.steps == Some(Steps::Copy));
    let mut next = Some(ExportCursor::START);
    while let Some(cursor) = next {
        let number = cursor.raw().to_string();
        let rest = [&args[1], number.as_bytes(), flag(is_copy)];
        let exported = command.ask_at(1, &data::EXPORT, &rest).await;
        let Some(value) = bulk(&exported) else {
            if cursor != ExportCursor::START {
                // The source disappeared before the transfer was complete.
                command.ask_one(StepRequest::new(to, &data::ABANDON, db, &[&args[2]])).await;
            }
            return command.reply(|reply| match is_copy {
                true => reply.integer(0),
                false => reply.error_line("ERR no such key"),
            });
        };
        next = Exported::next_slice(value);
        let rest = [&args[2], flag(replace), value, flag(is_copy)];
        let imported = command.ask_one(StepRequest::new(to, &data::IMPORT, db, &rest)).await;
        if integer(&imported) == 0 || next.is_none() && is_copy {
            return CommandEnd::Reply(imported);
        }
    }
    command.ask_at(1, &data::MOVED, &[&args[1], &args[2]]).await;
    command.reply(|reply| if replace { reply.ok() } else { reply.integer(1) })
}

/// `MSETNX` and `MSETEX`: all shards report which keys exist, and then set their keys.
async fn msetnx(command: &Command) -> CommandEnd {
    let (args, terms) = (command.args(), command.terms);
    let look = |(core, keys): &(CoreId, OwnedArgs)| {
        let keys: Vec<&[u8]> = keys.as_args().iter().collect();
        StepRequest::new(*core, table::named("exists"), terms.db, &keys)
    };
    let found = command.ask(command.shards.iter().map(look).collect()).await;
    let found = found.iter().map(|part| integer(part) as usize).sum();
    let keys = command.shards.iter().map(|(_, keys)| keys.as_args().len()).sum();
    if data::many::may_set(terms.spec, args, command.now.unix, found, keys) != Ok(true) {
        return command.reply(|reply| reply.integer(0));
    }
    let set = |(core, _): &(CoreId, OwnedArgs)| {
        let (spec, args) = data::many::part(terms.spec, args, |key| command.owner(key) == *core);
        StepRequest { to: *core, spec, db: terms.db, args }
    };
    command.ask(command.shards.iter().map(set).collect()).await;
    command.reply(|reply| reply.integer(1))
}

/// `JSON.MSET`: all shards check that they can set their keys, and then do. An error aborts it.
async fn json_mset(command: &Command) -> CommandEnd {
    let (args, terms) = (command.args(), command.terms);
    let step = usize::from(terms.spec.keys[0].step);
    for spec in [&data::CHECK_JSON, terms.spec] {
        let part = |(core, _): &(CoreId, OwnedArgs)| {
            let keys = terms.spec.key_indices(args).filter(|at| command.owner_at(*at) == *core);
            let words: Vec<&[u8]> =
                keys.flat_map(|at| (at..at + step).filter_map(|at| args.get(at))).collect();
            StepRequest::new(*core, spec, terms.db, &words)
        };
        command.ask(command.shards.iter().map(part).collect()).await;
    }
    command.reply(|reply| reply.ok())
}

/// `SMOVE`. If the source lacks the member, the destination's type is still checked.
async fn smove(command: &Command) -> CommandEnd {
    let (args, [exists, has, add, take]) =
        (command.args(), ["exists", "sismember", "sadd", "srem"].map(table::named));
    let at_source =
        |spec, rest: &[&[u8]]| StepRequest::new(command.owner_at(1), spec, command.terms.db, rest);
    let found = vec![at_source(exists, &[&args[1]]), at_source(has, &[&args[1], &args[3]])];
    let found = command.ask(found).await;
    if found.iter().any(|part| integer(part) == 0) {
        if integer(&found[0]) == 1 {
            command.ask_at(2, has, &[&args[2], &args[3]]).await;
        }
        return command.reply(|reply| reply.integer(0));
    }
    command.ask_at(2, add, &[&args[2], &args[3]]).await;
    CommandEnd::Reply(command.ask_at(1, take, &[&args[1], &args[3]]).await)
}

/// `LMOVE` and similar commands: reads the items, pushes them, and then pops them.
async fn lmove(command: &Command) -> CommandEnd {
    let args = command.args();
    let pass = Pass::parse(command.terms.spec, args).expect("checked before the keys were locked");
    let [first, last] = pass.indices();
    let range = [&args[1], first.as_bytes(), last.as_bytes()];
    let read = command.ask_at(1, table::named("lrange"), &range).await;
    let mut items: Vec<&[u8]> = elements(&read).filter_map(bulk).collect();
    if !pass.suffices(items.len()) {
        return match command.steps {
            Some(Steps::AwaitPass) => CommandEnd::Wait(None),
            _ => command.reply(|reply| pass.write(&[], reply)),
        };
    }
    pass.arrange(&mut items);
    let (push, words) = pass.push(&items);
    command.ask_at(2, table::named(push), &[&[&args[2]], &words[..]].concat()).await;
    let count = items.len().to_string();
    // Replicas before 6.2 do not support a count.
    let rest = [&args[1], count.as_bytes()];
    let rest = if items.len() == 1 { &rest[..1] } else { &rest };
    command.ask_at(1, table::named(pass.pop()), rest).await;
    command.reply(|reply| pass.write(&items, reply))
}

/// `LMPOP`, `BLPOP` and similar commands: tries each key in turn until one has data.
async fn first_of(command: &Command) -> CommandEnd {
    let (args, spec, db) = (command.args(), command.terms.spec, command.terms.db);
    let keys: Vec<usize> = spec.key_indices(args).collect();
    let is_counted = spec.keys[0].last == KeySpec::COUNTED;
    let mut response = Vec::new();
    for key in &keys {
        let words = args.iter().enumerate().filter_map(|(at, word)| match at {
            _ if is_counted && at == keys[0] - 1 => Some(&b"1"[..]),
            _ if keys.contains(&at) && at != *key => None,
            _ => Some(word),
        });
        let (to, args) = (command.owner_at(*key), words.collect());
        response = command.ask_one(StepRequest { to, spec, db, args }).await;
        if response.first() == Some(&b'*') && response != b"*-1\r\n" {
            return CommandEnd::Reply(response);
        }
    }
    match command.steps {
        Some(Steps::Await) => CommandEnd::Wait(None),
        _ => CommandEnd::Reply(response),
    }
}

/// The shard that runs a command on fetched values: the owner of its destination key.
fn seat(command: &Command) -> CoreId {
    let key = command.terms.spec.destination(command.args()).expect("it has keys");
    command.owner_at(key)
}

/// The argument indexes of the keys on other shards than that one.
fn elsewhere(command: &Command) -> Vec<usize> {
    let (seat, keys) = (seat(command), command.terms.spec.key_indices(command.args()));
    keys.filter(|index| command.owner_at(*index) != seat).collect()
}

/// `LCS`, `BITOP` and others: fetches the remote values, and runs the command on them.
async fn fetch(command: &Command) -> CommandEnd {
    let (args, elsewhere) = (command.args(), elsewhere(command));
    let fetch = |index: &usize| {
        let to = command.owner_at(*index);
        StepRequest::new(to, &data::FETCH, command.terms.db, &[&args[*index]])
    };
    let values = command.ask(elsewhere.iter().map(fetch).collect()).await;
    let values = values.iter().map(|part| bulk(part).unwrap_or_default().to_vec());
    let names = elsewhere.iter().map(|index| index.to_string().into_bytes());
    combine(command, &names.zip(values).collect::<Vec<_>>()).await
}

/// `SORT ... BY GET`: fetches the elements, and then the keys derived from them. All keys are
/// locked.
async fn sort(command: &Command) -> CommandEnd {
    let args = command.args();
    let list = command.ask_at(1, &data::FETCH, &[&args[1]]).await;
    let list = bulk(&list).unwrap_or_default();
    let mut by_shard: Vec<Vec<Derived>> = (0..command.cores).map(|_| Vec::new()).collect();
    for derived in data::sort::derived(args, list) {
        by_shard[command.owner(&derived.key).index()].push(derived);
    }
    let read = |(to, derived): (CoreId, &Vec<Derived>)| {
        let words: Vec<&[u8]> =
            derived.iter().flat_map(|derived| [&derived.key[..], &derived.field]).collect();
        StepRequest::new(to, &data::sort::VALUES, command.terms.db, &words)
    };
    let asked = (0..).map(CoreId).zip(&by_shard).filter(|(_, derived)| !derived.is_empty());
    let parts = command.ask(asked.map(read).collect()).await;
    let is_elsewhere = elsewhere(command).contains(&1);
    let mut fetched = if is_elsewhere { vec![(b"1".to_vec(), list.to_vec())] } else { Vec::new() };
    for (derived, part) in by_shard.iter().filter(|derived| !derived.is_empty()).zip(&parts) {
        let values = elements(part).map(|value| bulk(value).map(|value| [b"s", value].concat()));
        let values = values.map(Option::unwrap_or_default);
        fetched.extend(derived.iter().map(Derived::name).zip(values));
    }
    combine(command, &fetched).await
}

/// Runs a command on its destination's shard, with the named values fetched from other shards.
async fn combine(command: &Command, fetched: &[(Vec<u8>, Vec<u8>)]) -> CommandEnd {
    let (args, terms, to) = (command.args(), command.terms, seat(command));
    let spec = if terms.spec.writes() { &data::COMBINE } else { &data::COMPUTE };
    let here = terms.spec.key_indices(args).filter(|index| command.owner_at(*index) == to);
    let here: Vec<&[u8]> = here.map(|index| &args[index]).collect();
    let mut words: OwnedArgs =
        [spec.name.as_bytes(), here.len().to_string().as_bytes()].into_iter().collect();
    words.extend(here);
    words.push(args.len().to_string().as_bytes());
    words.extend(args.iter());
    words.extend(fetched.iter().flat_map(|(name, value)| [&name[..], value]));
    CommandEnd::Reply(command.ask_one(StepRequest { to, spec, db: terms.db, args: words }).await)
}

/// `XREAD` and `XREADGROUP`.
async fn xread(command: &Command) -> CommandEnd {
    let (args, spec, db) = (command.args(), command.terms.spec, command.terms.db);
    let each = |args: Args<'_>, spec: &'static Spec| {
        let part =
            |at| StepRequest { to: command.owner(&args[at]), spec, db, args: read::part(args, at) };
        command.terms.spec.key_indices(args).map(part).collect::<Vec<_>>()
    };
    let mut settled = None;
    if spec.writes() {
        // Every stream must have the group before the first one is changed.
        command.ask(each(args, &read::CHECK)).await;
    } else {
        let unsettled = wait::unsettled(args);
        let last =
            |at: &usize| StepRequest::new(command.owner_at(*at), &wait::LAST, db, &[&args[*at]]);
        let last = command.ask(unsettled.iter().map(last).collect()).await;
        let last = last.iter().map(|part| bulk(part).unwrap_or_default());
        settled = (!unsettled.is_empty()).then(|| wait::settled(args, last));
    }
    let args = settled.as_ref().map_or(args, OwnedArgs::as_args);
    let parts = if read::is_limited(args) {
        // The limits apply to all streams together.
        let mut parts = Vec::new();
        for at in spec.key_indices(args) {
            let Some(part) = read::part_within(args, at, &parts) else { break };
            let to = command.owner(&args[at]);
            parts.push(command.ask_one(StepRequest { to, spec, db, args: part }).await);
        }
        parts
    } else {
        command.ask(each(args, spec)).await
    };
    if parts.iter().map(Vec::len).sum::<usize>() > command.room {
        CommandEnd::Cut
    } else if wait::block_ms(args).is_some() && !read::is_any(&parts) {
        CommandEnd::Wait(settled)
    } else {
        command.reply(|reply| read::join(&parts, reply))
    }
}
