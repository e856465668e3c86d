//! Generic key commands: `DEL`, `EXISTS`, `TYPE`, `RENAME`, `COPY`, `MOVE` and their variants.
//!
//! A handler sees only keys of its own shard. For keys on several shards, `CommandRoute::Split`
//! gives each shard its keys and sums the replies, and `MultiKeyPlan::Move` and `Copy` transfer the
//! value with internal commands. `find_visible` is a lookup without side effects.

use eagle_resp::Args;

use super::{
    GENERIC_DEFAULTS,
    args::{self, OptionParser, is_keyword},
    effect::EffectBuffer,
    first_key_at, for_each_key, peek_key,
};
use crate::{
    call::{Call, DbId},
    error::Error,
    keyspace::{
        change::KeyEvent,
        relations::{
            TypeRelations,
            links::{LinkScope, LinkedCommand},
        },
    },
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, CommandTraits, DatabaseAccess,
        KeyFlags, KeySpec, MultiKeyPlan, ReplyMerge, TimeClass, ValueReads, WorkBound,
    },
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "del",
        work: WorkBound::Arguments,
        traits: CommandTraits::REPLACES_KEYS,
        syntax: "key...",
        arity: -2,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::rest(1, 1, KeyFlags::RM_DELETE)],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        route: CommandRoute::Split(ReplyMerge::Sum),
        since: "1.0.0",
        complexity: "O(N) for N keys, plus the time to free their elements",
        summary: "Removes keys, and returns how many of them existed.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(del),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "unlink",
        work: WorkBound::Arguments,
        traits: CommandTraits::REPLACES_KEYS,
        syntax: "key...",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::rest(1, 1, KeyFlags::RM_DELETE)],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        route: CommandRoute::Split(ReplyMerge::Sum),
        since: "4.0.0",
        complexity: "O(1) per key, plus the time to free its elements",
        time_class: TimeClass::NearlyConstant,
        summary: "Removes keys and counts them, as DEL does.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(unlink),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "exists",
        work: WorkBound::Arguments,
        syntax: "key...",
        arity: -2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::rest(1, 1, KeyFlags::RO)],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        route: CommandRoute::Split(ReplyMerge::Sum),
        since: "1.0.0",
        complexity: "O(N) for N keys",
        summary: "Counts how many of the given keys exist.",
        history: &[("3.0.3", "One call can check several keys.")],
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(exists),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "touch",
        work: WorkBound::Arguments,
        traits: CommandTraits::ALWAYS_TOUCHES,
        syntax: "key...",
        arity: -2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::rest(1, 1, KeyFlags::RO)],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        route: CommandRoute::Split(ReplyMerge::Sum),
        since: "3.2.1",
        complexity: "O(N) for N keys",
        summary: "Marks keys as just used, and counts those that exist.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(touch),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "type",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Names the data type of a key, or replies with none.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(type_of),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "rename",
        work: WorkBound::Steps,
        syntax: "key newkey",
        arity: 3,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE), KeySpec::one(2, KeyFlags::OW_UPDATE)],
        route: CommandRoute::Keys(MultiKeyPlan::Move),
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Gives a key a new name, replacing any key of that name.",
        value_reads: ValueReads::Head,
        keyspace_planner: Some(|shard, call| plan_rename(shard, call, &mut LinkScope::default())),
        links: Some(&RENAME_LINKS),
        run: CommandRunner::Shard(|shard, call| rename(shard, call, &mut LinkScope::default())),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "renamenx",
        work: WorkBound::Steps,
        traits: CommandTraits::NO_OVERWRITE,
        syntax: "key newkey",
        arity: 3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE), KeySpec::one(2, KeyFlags::OW_INSERT)],
        route: CommandRoute::Keys(MultiKeyPlan::Move),
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Gives a key a new name, unless that name is in use.",
        history: &[("3.2.0", "Renaming a key to its own name is not an error.")],
        value_reads: ValueReads::Head,
        keyspace_planner: Some(|shard, call| plan_rename(shard, call, &mut LinkScope::default())),
        links: Some(&RENAME_LINKS),
        run: CommandRunner::Shard(|shard, call| rename(shard, call, &mut LinkScope::default())),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "copy",
        work: WorkBound::Steps,
        databases: DatabaseAccess::Option("DB"),
        cluster_check: Some(|args| {
            let at = args.iter().skip(3).position(|option| option.eq_ignore_ascii_case(b"DB"))?;
            let is_other = args.get(at + 4).is_some_and(|db| db != b"0");
            is_other.then_some("ERR Copying to another database is not allowed in cluster mode")
        }),
        syntax: "source destination [DB destination-db] [REPLACE]",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS), KeySpec::one(2, KeyFlags::OW_UPDATE)],
        route: CommandRoute::Keys(MultiKeyPlan::Copy),
        since: "6.2.0",
        complexity: "O(N) in the size of the value",
        summary: "Duplicates a key with its TTL, in the same database or another.",
        keyspace_planner: Some(plan_copy),
        run: CommandRunner::Shard(copy),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "move",
        work: WorkBound::Arguments,
        databases: DatabaseAccess::Named(&[2]),
        cluster_check: Some(|_| Some("ERR MOVE is not allowed in cluster mode")),
        syntax: "key db:integer",
        arity: 3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Transfers a key to a database that has no key of that name.",
        value_reads: ValueReads::Head,
        keyspace_planner: Some(plan_move),
        run: CommandRunner::Shard(move_key),
        ..GENERIC_DEFAULTS
    },
];

fn del(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, now) = (call.db, call.now);
    let mut count = 0;
    let is_group = call.args.len() > 2;
    if is_group {
        // The log records of the deletions (tombstones) survive a crash together or not at all.
        shard.log.begin_unbounded_group();
    }
    // The 1 is the distance between keys among the arguments.
    let result = for_each_key(shard, db, call.args, call.first_key_hash, 1, |shard, _, key| {
        if let Some(found) = shard.find(db, key, now) {
            shard.remove(db, key, found);
            shard.notify(db, key, KeyEvent::DEL);
            count += 1;
        } else if (shard.log.has_damage() || shard.has_missing_keys())
            && shard.delete_damaged_key(db, key)?
        {
            count += 1;
        }
        Ok(())
    });
    if is_group {
        shard.log.end_group();
    }
    result?;
    call.reply.integer(count);
    Ok(())
}

fn unlink(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    del(shard, call)
}

fn exists(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let mut count = 0;
    for_each_key(shard, call.db, call.args, call.first_key_hash, 1, |shard, _, key| {
        // `peek_key` does not count as a use of the key for LRU or LFU.
        count += i64::from(peek_key(shard, call, key).is_some());
        Ok(())
    })?;
    call.reply.integer(count);
    Ok(())
}

fn touch(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, now) = (call.db, call.now);
    let mut count = 0;
    for_each_key(shard, db, call.args, call.first_key_hash, 1, |shard, _, key| {
        count += i64::from(shard.find_for_read(db, key, now).is_some());
        Ok(())
    })?;
    call.reply.integer(count);
    Ok(())
}

fn type_of(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    match peek_key(shard, call, key) {
        Some(found) => call.reply.simple(shard.type_name(found)),
        None => call.reply.simple("none"),
    }
    Ok(())
}

static RENAME_LINKS: LinkedCommand =
    LinkedCommand { applies: |_| true, run: rename, plan: plan_rename };

/// `RENAME` and `RENAMENX`. Between shards the node moves the value, and this repairs its links.
fn rename(shard: &mut Shard, call: &mut Call<'_>, scope: &mut LinkScope<'_>) -> Result<(), Error> {
    let (db, key) = (call.db, first_key_at(shard, call, 1)?);
    let new = shard.key(call.arg(2)?);
    if scope.is_dry_run || !scope.includes(key.bytes) {
        let mut all = TypeRelations::all();
        return shard
            .complete_command(|shard| all.try_for_each(|it| (it.relink.run)(shard, call, scope)));
    }
    let replaces = !call.spec.traits.contains(CommandTraits::NO_OVERWRITE);
    let old = shard.find_destination((db, key), (db, new), call.now);
    let found = shard.find(db, key, call.now).ok_or(Error::NoSuchKey)?;
    if key.bytes != new.bytes && (replaces || old.is_none()) {
        let relations = TypeRelations::of(found.value_type());
        if let Some(relations) = relations {
            scope.is_dry_run = true;
            (relations.relink.run)(shard, call, scope)?;
            (scope.is_dry_run, scope.updates) = (false, Vec::new());
            shard.log.begin_unbounded_group();
        }
        let mut result = shard.move_key((db, key), found, (db, new));
        if result.is_ok() {
            shard.notify(db, key, KeyEvent::RENAME_FROM);
            shard.notify(db, new, KeyEvent::RENAME_TO);
            shard.notify_overwrite(db, new, old);
        }
        if let Some(relations) = relations {
            let relink = |shard: &mut Shard| (relations.relink.run)(shard, call, scope);
            result = result.and_then(|()| shard.complete_command(relink));
            shard.log.end_group();
        }
        result?;
        if scope.local.is_some() {
            let mut effect = EffectBuffer::default();
            effect.add_verbatim(call.spec, call.args);
            shard.record_effect(effect);
        }
    }
    if replaces {
        call.reply.ok();
    } else {
        call.reply.integer(i64::from(old.is_none()));
    }
    Ok(())
}

fn plan_rename(shard: &Shard, call: &mut Call<'_>, scope: &mut LinkScope<'_>) -> Result<(), Error> {
    scope.is_dry_run |= scope.includes(call.arg(1)?);
    TypeRelations::all().try_for_each(|it| (it.relink.plan)(shard, call, scope))
}

/// The options of `COPY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyOptions {
    /// The destination database.
    pub db: DbId,
    /// Whether it may replace an existing key.
    pub replace: bool,
}

/// Parses the options of `COPY`. `db` is the connection's database, and `databases` their number.
pub fn parse_copy(args: Args<'_>, db: DbId, databases: u16) -> Result<CopyOptions, Error> {
    let mut copy = CopyOptions { db, replace: false };
    let mut options = OptionParser::new(args, 3);
    while let Some(option) = options.next() {
        match option {
            _ if is_keyword(option, "REPLACE") => copy.replace = true,
            _ if is_keyword(option, "DB") => copy.db = args::database(options.value()?, databases)?,
            _ => return Err(Error::Syntax),
        }
    }
    Ok(copy)
}

fn copy(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, key) = (call.db, first_key_at(shard, call, 1)?);
    let new = shard.key(call.arg(2)?);
    let to = parse_copy(call.args, db, shard.config().databases)?;
    if to.db == db && key.bytes == new.bytes {
        return Err(Error::SameObject);
    }
    let old = shard.find_destination((db, key), (to.db, new), call.now);
    let found = shard.find_for_read(db, key, call.now).filter(|_| old.is_none() || to.replace);
    if let Some(found) = found {
        let old = shard.find_visible(to.db, new, call.now);
        shard.copy_key((db, key), found, (to.db, new))?;
        shard.notify(to.db, new, KeyEvent::COPY_TO);
        shard.notify_overwrite(to.db, new, old);
    }
    call.reply.integer(i64::from(found.is_some()));
    Ok(())
}

fn move_key(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, key) = (call.db, first_key_at(shard, call, 1)?);
    let to = args::database(call.arg(2)?, shard.config().databases)?;
    if to == db {
        return Err(Error::SameObject);
    }
    let is_available = shard.find_destination((db, key), (to, key), call.now).is_none();
    let found = shard.find(db, key, call.now).filter(|_| is_available);
    if let Some(found) = found {
        shard.move_key((db, key), found, (to, key))?;
        shard.notify(db, key, KeyEvent::MOVE_FROM);
        shard.notify(to, key, KeyEvent::MOVE_TO);
    }
    call.reply.integer(i64::from(found.is_some()));
    Ok(())
}

fn plan_copy(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let to = parse_copy(call.args, call.db, shard.config().databases)?;
    shard.fetch_key(to.db, shard.key(call.arg(2)?));
    Ok(())
}

fn plan_move(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let to = args::database(call.arg(2)?, shard.config().databases)?;
    shard.fetch_key(to, shard.key(call.arg(1)?));
    Ok(())
}
