//! The shard side of `MEMORY USAGE`. The node (the server layer above the shards) owns the specs of
//! `MEMORY`.

use super::first_key_at;
use crate::{
    call::Call, command::args::is_keyword, error::Error, shard::Shard, tiering::PlannedValue,
};

/// `MEMORY USAGE key [SAMPLES count]`: replies with the bytes of the key's log records plus its
/// share of the hash index. These are exact, so `SAMPLES` is ignored.
///
/// # Errors
/// The arguments are invalid.
pub fn usage(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 2)?;
    let mut index = 3;
    while let Some(option) = call.args.get(index) {
        let count = call
            .args
            .get(index + 1)
            .filter(|_| is_keyword(option, "SAMPLES"))
            .ok_or(Error::Syntax)?;
        if eagle_resp::number::parse_i64(count).ok_or(Error::NotInteger)? < 0 {
            return Err(Error::Syntax);
        }
        index += 2;
    }
    match shard.peek(call.db, key, call.now) {
        Some(found) => call.reply.integer(shard.memory_usage(found) as i64),
        None => call.reply.null(),
    }
    Ok(())
}

/// The planner of [`usage`].
///
/// # Errors
/// None.
pub fn plan_usage(value: &PlannedValue<'_>, _: &mut Call<'_>) -> Result<(), Error> {
    value.fetch_memory_sample();
    Ok(())
}
