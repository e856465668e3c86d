//! Commands on whole databases: `DBSIZE`, `FLUSHDB`, `FLUSHALL` and `SWAPDB`.
//!
//! Each shard runs the command on its own keys (`CommandRoute::Broadcast`), and the replies are
//! merged.

use super::{
    GENERIC_DEFAULTS,
    args::{self, is_keyword},
};
use crate::{
    call::{Call, DbId},
    error::Error,
    persistence::replica_mark::plan_swap_record,
    shard::Shard,
    spec::{
        AclCategories, AuditRule, CommandFlags, CommandGroup, CommandRoute, CommandRunner,
        CommandSpec, DatabaseAccess, ReplyMerge, TimeClass, WorkBound,
    },
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "dbsize",
        work: WorkBound::Arguments,
        arity: 1,
        flags: CommandFlags::READ_FAST,
        tips: &["request_policy:all_shards", "response_policy:agg_sum"],
        route: CommandRoute::Broadcast(ReplyMerge::Sum),
        group: CommandGroup::Server,
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the keys of the selected database.",
        keyspace_planner: Some(plan_size),
        run: CommandRunner::Shard(dbsize),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "flushdb",
        audit: AuditRule::ALL_ARGS,
        work: WorkBound::Arguments,
        syntax: "[flush-type: ASYNC@4.0.0 | SYNC@6.2.0]",
        arity: -1,
        flags: CommandFlags::WRITE,
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        categories: AclCategories::KEYSPACE.union(AclCategories::DANGEROUS),
        route: CommandRoute::Broadcast(ReplyMerge::Ok),
        group: CommandGroup::Server,
        since: "1.0.0",
        complexity: "O(N) for a database of N keys",
        summary: "Empties the selected database.",
        history: &[("4.0.0", "New option: `ASYNC`."), ("6.2.0", "New option: `SYNC`.")],
        run: CommandRunner::Shard(flushdb),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "flushall",
        audit: AuditRule::ALL_ARGS,
        work: WorkBound::Arguments,
        databases: DatabaseAccess::All,
        syntax: "[flush-type: ASYNC@4.0.0 | SYNC@6.2.0]",
        arity: -1,
        flags: CommandFlags::WRITE,
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        categories: AclCategories::KEYSPACE.union(AclCategories::DANGEROUS),
        route: CommandRoute::Broadcast(ReplyMerge::Ok),
        group: CommandGroup::Server,
        since: "1.0.0",
        complexity: "O(N) for N keys on the server",
        summary: "Empties every database.",
        history: &[("4.0.0", "New option: `ASYNC`."), ("6.2.0", "New option: `SYNC`.")],
        run: CommandRunner::Shard(flushall),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "swapdb",
        audit: AuditRule::ALL_ARGS,
        work: WorkBound::Arguments,
        databases: DatabaseAccess::Named(&[1, 2]),
        cluster_check: Some(|_| Some("ERR SWAPDB is not allowed in cluster mode")),
        syntax: "index1:integer index2:integer",
        arity: 3,
        flags: CommandFlags::WRITE_FAST,
        categories: AclCategories::KEYSPACE.union(AclCategories::DANGEROUS),
        route: CommandRoute::Broadcast(ReplyMerge::Ok),
        group: CommandGroup::Server,
        since: "4.0.0",
        complexity: "O(N) for N clients that watch or wait for keys of the two databases",
        summary: "Exchanges the contents of two databases, for all clients.",
        keyspace_planner: Some(plan_swap_record),
        run: CommandRunner::Shard(swapdb),
        ..GENERIC_DEFAULTS
    },
];

fn dbsize(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    // Keys of slots that are stored here but belong elsewhere, as in a migration, do not count.
    shard.count_foreign_keys(call.db);
    call.reply.integer(shard.visible_len(call.db) as i64);
    Ok(())
}

fn flushdb(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    check_flush(call)?;
    shard.flush_db(call.db)?;
    call.reply.ok();
    Ok(())
}

fn flushall(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    check_flush(call)?;
    shard.flush_all()?;
    call.reply.ok();
    Ok(())
}

/// `ASYNC` and `SYNC` are equivalent here: keys disappear at once, and memory is freed later.
fn check_flush(call: &Call<'_>) -> Result<(), Error> {
    match call.args.get(1) {
        None => Ok(()),
        Some(word)
            if call.args.len() == 2 && (is_keyword(word, "ASYNC") || is_keyword(word, "SYNC")) =>
        {
            Ok(())
        }
        Some(_) => Err(Error::Syntax),
    }
}

fn swapdb(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let first = args::integer_i32(call.arg(1)?).map_err(|_| Error::InvalidFirstDbIndex)?;
    let second = args::integer_i32(call.arg(2)?).map_err(|_| Error::InvalidSecondDbIndex)?;
    let count = shard.config().databases;
    let database = |index: i32| match u16::try_from(index) {
        Ok(index) if index < count => Ok(DbId(index)),
        _ => Err(Error::DbOutOfRange),
    };
    shard.swap_dbs(database(first)?, database(second)?)?;
    call.reply.ok();
    Ok(())
}

fn plan_size(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    shard.fetch_foreign_counts(call.db);
    Ok(())
}
