//! The steps of a command that follows links to other shards
//! ([`crate::keyspace::relations::links`]). The node has locked all keys that a step names.
//!
//! | command | reply |
//! | --- | --- |
//! | `#summary key` | what other shards need to know about the key |
//! | `#linked keys key... dry count argument... [key summary]...` | `[reply, wanted, updates]` |
//! | `#prepare-updates key bytes longest` | OK, if the shard of the key has that much space |
//! | `#update key change` | OK |
//!
//! `#linked` gets its shard's keys, whether it is a dry run, the command, and the keys of other
//! shards. If it wants further keys, it has changed nothing. `updates` has the arguments of each
//! `#update`. `#linked-read` is the same for steps that only read.

use std::sync::LazyLock;

use eagle_pmem::RecordSizes;
use eagle_resp::{Args, Reply};

use crate::{
    call::Call,
    command::{GENERIC_DEFAULTS, all_commands, args, first_key_at},
    error::Error,
    keyspace::relations::links::{LinkScope, LinkedCommand},
    shard::Shard,
    spec::{CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, ValueReads},
    types::TYPES,
    value::fetch::ValueFetcher,
};

/// `#summary key`
pub static SUMMARIZE: CommandSpec = CommandSpec {
    name: "#summary",
    syntax: "key",
    arity: 2,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
    value_reads: ValueReads::Head,
    keyspace_planner: Some(plan_summary),
    run: CommandRunner::Shard(summary),
    ..GENERIC_DEFAULTS
};

/// `#linked keys key... dry count argument... [key summary]...`
pub static WRITE_WITH_LINKS: CommandSpec = CommandSpec {
    name: "#linked",
    repl_effect: ReplEffect::Recorded,
    syntax: "keys:integer key... dry count:integer argument... [data: name summary]...",
    arity: -6,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::counted(2, 1, KeyFlags::RW_ACCESS_UPDATE)],
    keyspace_planner: Some(|shard, call| {
        let (spec, args, mut scope) = parse_linked(call)?;
        (call.spec, call.args) = (spec, args);
        (spec.links.ok_or(Error::Syntax)?.plan)(shard, call, &mut scope)
    }),
    run: CommandRunner::Shard(linked),
    ..SUMMARIZE
};

/// `#linked-read keys key... dry count argument... [key summary]...`
pub static READ_WITH_LINKS: CommandSpec = CommandSpec {
    name: "#linked-read",
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::counted(2, 1, KeyFlags::RO_ACCESS)],
    ..WRITE_WITH_LINKS
};

/// `#prepare-updates key bytes longest`
pub static PREPARE_UPDATES: CommandSpec = CommandSpec {
    name: "#prepare-updates",
    syntax: "key bytes:integer longest:integer",
    arity: 4,
    run: CommandRunner::Shard(|shard, call| {
        let size = |at| args::integer(call.arg(at)?).map(|it| it.clamp(0, 1 << 32) as usize);
        let sizes = RecordSizes { bytes: size(2)?, longest: size(3)? };
        shard.prepare_space_for_records(sizes).map(|()| call.reply.ok())
    }),
    ..SUMMARIZE
};

/// `#update key change`. It completes a command, so it may use the space that is kept for deletes.
pub static UPDATE_LINKED: CommandSpec = CommandSpec {
    name: "#update",
    repl_effect: ReplEffect::Recorded,
    syntax: "key change",
    arity: 3,
    flags: CommandFlags::WRITE,
    keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
    keyspace_planner: Some(|shard, call| {
        (update_of(call)?.plan)(shard, call, &mut LinkScope::default())
    }),
    run: CommandRunner::Shard(|shard, call| {
        shard.complete_command(|shard| {
            (update_of(call)?.run)(shard, call, &mut LinkScope::default())
        })
    }),
    ..SUMMARIZE
};

fn summary(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let found = shard.peek(call.db, first_key_at(shard, call, 1)?, call.now);
    call.reply.bulk(&found.map(|found| shard.summarize(found, None)).unwrap_or_default());
    Ok(())
}

fn plan_summary(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(found) = shard.fetch_key(call.db, first_key_at(shard, call, 1)?) {
        shard.summarize(found, Some(&ValueFetcher::for_command(&shard.log)));
    }
    Ok(())
}

fn update_of(call: &Call<'_>) -> Result<&'static LinkedCommand, Error> {
    let data_type = call.arg(2)?.first().and_then(|index| TYPES.get(usize::from(*index)));
    Ok(&data_type.and_then(|data_type| data_type.relations).ok_or(Error::Syntax)?.update)
}

fn parse_linked<'a>(
    call: &Call<'a>,
) -> Result<(&'static CommandSpec, Args<'a>, LinkScope<'a>), Error> {
    static SPECS: LazyLock<Vec<&CommandSpec>> =
        LazyLock::new(|| all_commands().filter(|spec| spec.links.is_some()).collect());
    let at = 2 + call.spec.key_indices(call.args).count();
    let end = at + 2 + args::integer(call.arg(at + 1)?)? as usize;
    let (name, others) = (call.arg(at + 2)?, call.args.from(end));
    let scope = LinkScope {
        local: Some(call.args.first(at).from(2).iter().collect()),
        summaries: others.iter().zip(others.iter().skip(1)).step_by(2).collect(),
        is_dry_run: call.arg(at)? == b"1",
        ..LinkScope::default()
    };
    let spec = SPECS.iter().find(|spec| spec.name.as_bytes() == name).ok_or(Error::Syntax)?;
    Ok((spec, call.args.first(end).from(at + 2), scope))
}

fn linked(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let ((spec, args, mut scope), mut out) = (parse_linked(call)?, Vec::new());
    let reply = Reply::with_limit(&mut out, call.reply.protocol, call.reply.remaining());
    let (db, now) = (call.db, call.now);
    let mut inner = Call { spec, args, db, now, first_key_hash: None, sources: &[], reply };
    let result = (spec.links.ok_or(Error::Syntax)?.run)(shard, &mut inner, &mut scope);
    if scope.wanted.is_empty() {
        result?;
    }
    if inner.reply.is_truncated() {
        call.reply.set_truncated();
    }
    call.reply.array(3);
    call.reply.bulk(&out);
    call.reply.array(scope.wanted.len());
    scope.wanted.iter().for_each(|key| call.reply.bulk(key));
    call.reply.array(2 * scope.updates.len());
    scope.updates.iter().flatten().for_each(|part| call.reply.bulk(part));
    Ok(())
}
