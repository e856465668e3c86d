//! Tests how commands are rewritten for replicas.

use eagle_resp::{OwnedArgs, Protocol, Reply};

use super::*;
use crate::{
    call::Call,
    command::all_commands,
    keyspace::change::{ChangeList, EventClass},
    shard::ShardConfig,
};

const NOW: UnixMs = UnixMs(1_700_000_000_000);

/// Executes a command, and returns the commands that are propagated for it.
fn propagated(shard: &mut Shard, line: &str) -> String {
    let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
    let spec =
        all_commands().find(|row| is_keyword(&args.as_args()[0], row.name)).expect("a command");
    let (mut reply, mut out, mut changes) =
        (Vec::new(), EffectBuffer::default(), ChangeList::default());
    let (args, db) = (args.as_args(), DbId(0));
    let writer = Reply::new(&mut reply, Protocol::Resp2);
    shard.execute(&mut Call {
        spec,
        args,
        db,
        now: NOW,
        first_key_hash: None,
        sources: &[],
        reply: writer,
    });
    if shard.has_changes() {
        shard.write_effect(&ExecutedCommand { spec, args, db, reply: &reply }, &mut out);
        shard.take_changes(&mut changes);
    }
    out.bytes.append(&mut out.for_newer_servers);
    let text = String::from_utf8_lossy(&out.bytes).into_owned();
    let tokens =
        text.split("\r\n").filter(|word| !word.starts_with(['*', '$']) && !word.is_empty());
    tokens.collect::<Vec<_>>().join(" ")
}

#[test]
fn nondeterministic_commands_are_propagated_as_results() {
    // Times are absolute, and random choices are explicit. No-ops are not propagated.
    let mut shard = Shard::new(ShardConfig::default()).expect("memory for a shard");
    shard.set_recorded_events(EventClass::all());
    for (line, expected) in [
        ("SET a 1 EX 10", "SET a 1 PXAT 1700000010000"),
        ("APPEND a 2", "append a 2"),
        ("INCRBYFLOAT b 1.5", "SET b 1.5"),
        ("INCRBYFLOAT a 1", "SET a 13 KEEPTTL"),
        ("EXPIRE a 5", "PEXPIREAT a 1700000005000"),
        ("GETDEL a", "DEL a"),
        ("SADD s only", "sadd s only"),
        ("SPOP s", "SREM s only"),
        ("HSET h f v g w i x", "hset h f v g w i x"),
        ("HPEXPIREAT h 1800000000000 FIELDS 2 f g", "HPEXPIREAT h 1800000000000 FIELDS 2 f g"),
        ("HGETEX h PERSIST FIELDS 1 f", "HPERSIST h FIELDS 1 f"),
        ("GET b", ""),
        ("DEL none", ""),
    ] {
        assert_eq!(propagated(&mut shard, line), expected, "{line}");
    }
}
