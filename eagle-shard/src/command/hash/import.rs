//! `HIMPORT SET`, whose row is the node's: a hash is written whole. Its fields were named before.

use super::super::first_key;
use crate::{call::Call, error::Error, keyspace::change::Event, shard::Shard, value};

/// `HIMPORT SET key fieldset value...`, behind which the node has put the names of the fields. The
/// hash replaces the one that the key has.
///
/// # Errors
/// Another type, or out of memory. Nothing was changed.
pub fn set(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let words = call.args.from(4);
    let count = words.len() / 2;
    let key = first_key(shard, call, 2)?;
    let old = shard.find(call.db, key, call.now);
    old.map(|found| shard.entries(&value::HASH, found).map(drop)).transpose()?;
    let fields = (0..count).filter_map(|at| words.get(count + at));
    let entries = fields.clone().zip(words.iter());
    shard.replace_entries(&value::HASH, call.db, key, old, entries)?;
    shard.changed_in(call.db, key, Event::HSET, fields);
    call.reply.ok();
    Ok(())
}
