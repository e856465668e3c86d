//! A command on another thread reads its values as they were, whatever their shard does meanwhile.

use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    offload::{SliceProgress, SlicedCommand, SlicedRequest},
    shard::{ExecOptions, Shard, ShardConfig},
    spec::CommandGroup,
};

use super::{create_large, spec_of};
use crate::paths::{ArgList, words};

fn owned(args: &ArgList) -> OwnedArgs {
    args.iter().map(Vec::as_slice).collect()
}

fn execute(shard: &mut Shard, args: &ArgList) -> Vec<u8> {
    let (spec, args, mut out) =
        (spec_of(&String::from_utf8_lossy(&args[0])), owned(args), Vec::new());
    let (args, reply) = (args.as_args(), Reply::new(&mut out, Protocol::Resp2));
    let (db, now) = (DbId(0), UnixMs(1));
    shard.execute(&mut Call { spec, args, db, now, first_key_hash: None, sources: &[], reply });
    assert_ne!(out[0], b'-', "{}", spec.name);
    out
}

fn run(shard: &mut Shard, lines: &[ArgList]) {
    lines.iter().for_each(|args| _ = execute(shard, args));
}

#[test]
fn a_view_keeps_its_values() {
    // Locks allow only compaction and expiry. Here commands change each kind of index, and then
    // the key is replaced. The small set has a patch.
    for (group, read, change) in [
        (CommandGroup::SortedSet, "ZINTER 3 k k small WITHSCORES", "ZREMRANGEBYRANK k 5 1000"),
        (CommandGroup::SortedSet, "DUMP k", "ZPOPMIN k 700"),
        (CommandGroup::Set, "SDIFF k small", "SPOP k 700"),
        (CommandGroup::List, "DUMP k", "LSET k 700 other"),
        (CommandGroup::String, "DUMP k", "SETRANGE k 150000 other"),
        (CommandGroup::Json, "JSON.GET k $[1400]", "JSON.ARRPOP k $ 3"),
        (CommandGroup::Type("vectorset"), "VSIM k ELE 100001 EF 20", "VREM k 100001"),
    ] {
        for is_memory_only in [false, true] {
            let config =
                ShardConfig { extent_size: 256 << 10, is_memory_only, ..ShardConfig::default() };
            let shard = &mut Shard::new(config).expect("address space");
            run(shard, &create_large(group, "k", 0, 1500));
            run(shard, &create_large(CommandGroup::Set, "small", 0, 400));
            run(shard, &[words("SADD small 777")]);
            let expected = execute(shard, &words(read));
            let request = SlicedRequest {
                spec: spec_of(read),
                args: owned(&words(read)),
                db: DbId(0),
                now: UnixMs(1),
                protocol: Protocol::Resp2,
                reply_limit: usize::MAX,
                options: ExecOptions::default(),
                is_step: false,
            };
            let mut command = SlicedCommand::new(request, Vec::new());
            while matches!(shard.run_slice(&mut command), Ok(SliceProgress::Continues)) {}
            run(shard, &[words(change), words("SREM small 777 9")]);
            shard.check().expect("the shard is consistent");
            run(shard, &[words("DEL k small")]);
            run(shard, &create_large(CommandGroup::List, "k", 7, 5000));
            command.run_detached(false, |_, _, _, _| panic!("{read} has written"));
            assert!(command.take_reply().map(|pieces| pieces.concat()) == Some(expected), "{read}");
        }
    }
}
