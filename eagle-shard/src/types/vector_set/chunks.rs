//! `VLOADCHUNK`, by which a large set is loaded from a snapshot ([`crate::spec::OwnFormat`]).
//!
//! `VADD` cannot do that: it would project, normalize and quantize the stored vectors again. It
//! also links each element at once, whereas a load leaves the graph to background work.

use super::{
    COLLECTION, GROUP, TYPE,
    commands::{open, planned},
    value::{SetHeader, VectorSet, element_name},
};
use crate::{
    call::Call,
    command::first_key_at,
    error::Error,
    keyspace::change::KeyEvent,
    rdb::{self, RdbValue},
    shard::Shard,
    spec::{CommandRunner, CommandSpec, ValueReads, WorkBound},
    tiering::PlannedValue,
    types::sketch::{CREATED, WRITE_DEFAULTS},
};

pub(super) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "vloadchunk",
    work: WorkBound::Arguments,
    syntax: "key serialized-value",
    arity: 3,
    group: GROUP,
    complexity: "O(C*log(N)) for N elements, of which C are in the chunk",
    summary: "Puts the elements of a DUMP payload into a vector set with the same parameters.",
    is_internal: true,
    run: CommandRunner::Shard(load_chunk),
    value_reads: ValueReads::Planned(plan),
    ..WRITE_DEFAULTS
}];

const BAD_CHUNK: Error = Error::Message("ERR Bad data format");

type OwnedEntries = Vec<(Vec<u8>, Vec<u8>)>;

fn load_chunk(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, key) = (call.db, first_key_at(shard, call, 1)?);
    let found = shard.find(db, key, call.now);
    let entries = entries_to_store(open(shard, found)?, call.arg(2)?)?;
    let entries = entries.iter().map(|(key, value)| (&key[..], &value[..]));
    shard.update_entries(&COLLECTION, (db, key), found, entries)?;
    shard.notify(db, key, if found.is_some() { KeyEvent::MODIFIED } else { CREATED });
    call.reply.ok();
    Ok(())
}

fn plan(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let Some((set, elements)) = planned(value)?.zip(value.elements()) else { return Ok(()) };
    let entries = entries_to_store(Some(set), call.arg(2)?)?;
    let mut changes = elements.changes();
    for (key, value) in &entries {
        changes.remove(key);
        changes.insert(key, value);
    }
    changes.finish();
    Ok(())
}

/// The entries that add a chunk to a set. Its elements replace those of the same names.
fn entries_to_store(set: Option<VectorSet<'_>>, chunk: &[u8]) -> Result<OwnedEntries, Error> {
    let value = (rdb::registered_type(chunk) == Some(&TYPE)).then(|| rdb::load(chunk));
    let Some(Ok(RdbValue::Module(_, mut entries))) = value else { return Err(BAD_CHUNK) };
    let Some(set) = set else { return Ok(entries) };
    let mut header = SetHeader::decode(&entries[0].1).ok_or(BAD_CHUNK)?;
    let matrix = header.has_matrix.then(|| entries.remove(1).1);
    let SetHeader { ef, attribute_count, .. } = header;
    if header != (SetHeader { ef, attribute_count, ..set.header })
        || matrix.as_deref() != set.matrix()
    {
        return Err(Error::Message("ERR the chunk has other parameters than the vector set"));
    }
    let replaced = entries.iter().filter_map(|(key, _)| set.get(element_name(key)?));
    let removed = replaced.filter(|(_, attributes)| !attributes.is_empty()).count();
    header.attribute_count += set.header.attribute_count.saturating_sub(removed);
    entries[0].1 = header.encode();
    Ok(entries)
}
