//! The shard side of `HIMPORT SET`, which writes a whole hash with field names that were declared
//! earlier. The node (the server layer above the shards) keeps those names for each connection, and
//! owns the command's spec.

use super::super::first_key_at;
use crate::{call::Call, error::Error, keyspace::change::KeyEvent, shard::Shard, value};

/// `HIMPORT SET key fieldset value...`, with the field names appended by the node. Replaces any
/// existing hash.
///
/// # Errors
/// Wrong type, or out of memory. Nothing was changed.
pub fn set(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let values_and_fields = call.args.from(4);
    let count = values_and_fields.len() / 2;
    let key = first_key_at(shard, call, 2)?;
    let old = shard.find(call.db, key, call.now);
    old.map(|found| shard.entries(&value::HASH, found).map(drop)).transpose()?;
    let fields = (0..count).filter_map(|at| values_and_fields.get(count + at));
    let entries = fields.clone().zip(values_and_fields.iter());
    shard.replace_entries(&value::HASH, call.db, key, old, entries)?;
    shard.notify_fields(call.db, key, KeyEvent::HSET, fields);
    call.reply.ok();
    Ok(())
}
