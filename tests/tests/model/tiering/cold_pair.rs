//! Two shards that run the same commands: one as usual, and one for which all records are cold.

use eagle_pmem::{DiskOp, FetchOutcome};
use eagle_resp::{OwnedArgs, Protocol, Reply, RespValue};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    command::{
        self,
        effect::{EffectBuffer, ExecutedCommand},
        lookup::SpecLookup,
        request_check::{self, ResolvedCommand},
    },
    keyspace::change::{ChangeList, EventClass},
    shard::{Shard, ShardConfig},
    spec::CommandSpec,
    value::EncodingLimits,
};

/// No command needs more rounds of reads.
const ROUNDS_MAX: usize = 400;

pub(super) struct ColdPair {
    pub(super) warm: Shard,
    pub(super) cold: Shard,
    lookup: SpecLookup,
    pub(super) now: UnixMs,
    /// The number of records that were read for the last command.
    pub(super) reads: usize,
    /// Commands whose results may differ. They must not stall either.
    pub(super) uncompared: &'static [&'static str],
}

/// Runs a command, and returns its reply and what replicas get.
fn execute(
    shard: &mut Shard,
    spec: &'static CommandSpec,
    args: &OwnedArgs,
    now: UnixMs,
) -> [Vec<u8>; 2] {
    let (mut out, args, db) = (Vec::new(), args.as_args(), DbId(0));
    let reply = Reply::new(&mut out, Protocol::Resp2);
    shard.execute(&mut Call { spec, args, db, now, first_key_hash: None, sources: &[], reply });
    let mut effect = EffectBuffer::default();
    if shard.changes().modified().next().is_some() {
        shard.write_effect(&ExecutedCommand { spec, args, db, reply: &out }, &mut effect);
    }
    shard.take_changes(&mut ChangeList::default());
    let _ = shard.commit();
    [out, effect.bytes]
}

impl ColdPair {
    pub(super) fn new(seed: u64, packed_limits: EncodingLimits) -> Self {
        let [warm, cold] = [(); 2].map(|()| {
            let config = ShardConfig {
                seed,
                is_memory_only: false,
                packed_limits,
                ..ShardConfig::default()
            };
            let mut shard = Shard::new(config).expect("memory for a shard");
            shard
                .set_recorded_events(EventClass::CHANGE | EventClass::INTERNAL | EventClass::FIELD);
            shard
        });
        let lookup = SpecLookup::new(command::all_commands());
        Self { warm, cold, lookup, now: UnixMs(1_700_000_000_000), reads: 0, uncompared: &[] }
    }

    fn spec_of(&self, args: &OwnedArgs) -> Option<&'static CommandSpec> {
        let ResolvedCommand::Known(spec) =
            request_check::resolve_command(&self.lookup, args.as_args())
        else {
            return None;
        };
        request_check::check_arity(spec, args.as_args()).ok().map(|()| spec)
    }

    /// Runs a command on both shards with all records in memory.
    pub(super) fn load(&mut self, line: &str) {
        let args: OwnedArgs = line.split_whitespace().map(str::as_bytes).collect();
        let spec = self.spec_of(&args).expect("a command");
        self.cold.stop_treating_as_cold();
        for shard in [&mut self.warm, &mut self.cold] {
            let [reply, _] = execute(shard, spec, &args, self.now);
            assert!(!reply.starts_with(b"-"), "{line:.60}: {}", reply.escape_ascii());
        }
    }

    /// Makes all records cold, and runs a planner until its records are in memory.
    pub(super) fn fetch(&mut self, plan: impl Fn(&Shard)) {
        self.cold.treat_all_as_cold();
        let mut pins = None;
        self.reads = 0;
        for _ in 0..ROUNDS_MAX {
            match self.cold.plan_fetch(pins.take(), &plan) {
                FetchOutcome::Ready => return,
                FetchOutcome::Waiting(waiting) => pins = Some(waiting),
                other => panic!("the records cannot be fetched: {other:?}"),
            }
            while let Some((number, op)) = self.cold.next_disk_op() {
                let DiskOp::Read(range) = op else { panic!("a planner only reads") };
                let bytes = self.cold.pool_bytes(range).to_vec();
                self.cold.finish_disk_op(number, Ok(&bytes));
            }
            self.reads += self.cold.take_fetched().count();
        }
        panic!("the planner makes no progress");
    }

    /// Runs a command on both shards, which must agree without a stall. Returns the reply.
    pub(super) fn run_spec(&mut self, spec: &'static CommandSpec, args: &OwnedArgs) -> RespValue {
        let now = self.now;
        self.fetch(|shard| shard.fetch_for_command(spec, args.as_args(), DbId(0), now));
        let [warm, cold] =
            [&mut self.warm, &mut self.cold].map(|shard| execute(shard, spec, args, now));
        let text = || {
            let words =
                args.as_args().iter().map(|arg| format!("{:.40}", arg.escape_ascii().to_string()));
            format!(
                "EAGLE_SEED={}: {}",
                self.cold.config().seed,
                words.take(40).collect::<Vec<_>>().join(" ")
            )
        };
        assert_eq!(self.cold.cold_stats().stalls, 0, "a record was not fetched, {}", text());
        assert!(
            warm == cold || self.uncompared.contains(&spec.name),
            "the results differ, {}",
            text()
        );
        RespValue::parse(&cold[0]).expect("a reply").expect("it is complete").0
    }

    /// The same for a command of a client. `None` if it is unknown or has the wrong arity.
    pub(super) fn run_args(&mut self, args: &OwnedArgs) -> Option<RespValue> {
        Some(self.run_spec(self.spec_of(args)?, args))
    }

    /// The same for words that are separated by spaces.
    pub(super) fn run(&mut self, line: &str) -> RespValue {
        let args = line.split_whitespace().map(str::as_bytes).collect();
        self.run_args(&args).unwrap_or_else(|| panic!("{line} is no command"))
    }

    /// Loads `count` items in batches. `item` gives the arguments for each.
    pub(super) fn load_many(&mut self, head: &str, count: usize, item: impl Fn(usize) -> String) {
        for first in (0..count).step_by(500) {
            let items: Vec<String> = (first..count.min(first + 500)).map(&item).collect();
            self.load(&format!("{head} {}", items.join(" ")));
        }
    }
}
