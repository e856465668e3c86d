//! The bytes that each write command logs for a small change, on values of 1, 10 and 100 KB.

use std::collections::BTreeSet;

use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    command::{self, lookup::SpecLookup, request_check},
    shard::{Shard, ShardConfig},
    spec::{CommandFlags, TypeSamples},
    types::TYPES,
};

const SIZES: [usize; 3] = [1_000, 10_000, 100_000];
const ROUNDS: usize = 150;
/// The approximate size of an element.
const ELEMENT_BYTES: usize = 25;

/// A command that creates the key `k`, the words that it repeats for each element, and the cases.
/// A case has commands that keep the size.
///
/// `#` is the number of the element or round, `%` that of a random element, and `@` a random byte.
type CaseGroup = ((&'static str, &'static str), &'static [&'static str]);

/// The most that a command may log on average: for a key's expiry or name, and for its value.
const KEY_BYTES_MAX: u64 = 80;
const VALUE_BYTES_MAX: u64 = 320;

/// Higher limits, for the cases that begin with these commands.
const LARGER_CHANGES: [(&str, u64); 2] = [
    // The first changes of a large list split its nodes of 64 items.
    ("LINSERT", 570),
    // It changes several items of a stream.
    ("XIDMPRECORD", 660),
];

const KEY_CASES: &[&str] = &[
    "EXPIRE k 9#; PERSIST k",
    "PEXPIRE k 9#; EXPIREAT k 2000#; PEXPIREAT k 2000000#",
    "RENAME k other; RENAMENX other k",
    "MOVE k 1; SWAPDB 0 1",
];

const GROUPS: &[CaseGroup] = &[
    (
        ("APPEND k", "a-part-of-a-string-#"),
        &[
            "GETEX k EX 9#",
            "APPEND k line#",
            "SETRANGE k @ #",
            "SETBIT k @ 1; SETBIT k @ 0",
            "BITFIELD k INCRBY u8 @ 1",
            "APPEND k #; EXPIRE k 9#",
        ],
    ),
    (
        ("HSET k", "field:# 10000#"),
        &[
            "HSET k field:% value#",
            "HMSET k field:% value#; EXPIRE k 9#",
            "HINCRBY k field:% 1",
            "HINCRBYFLOAT k field:% 0.5",
            "HDEL k field:%; HSETNX k field:% value#",
            "HGETDEL k FIELDS 1 field:%; HSET k field:% value#",
        ],
    ),
    (
        ("HSETEX k EX 99 FIELDS 1", "f# value#"),
        &[
            "HEXPIRE k 9# FIELDS 1 f%; HPERSIST k FIELDS 1 f%",
            "HPEXPIRE k 9# FIELDS 1 f%",
            "HEXPIREAT k 2000# FIELDS 1 f%",
            "HPEXPIREAT k 2000000# FIELDS 1 f%",
            "HGETEX k EX 9# FIELDS 1 f%",
            "HSETEX k EX 9# FIELDS 1 f% value#",
        ],
    ),
    (
        ("SADD k", "a-member-of-a-set-#"),
        &[
            "SREM k a-member-of-a-set-%; SADD k a-member-of-a-set-%",
            "SPOP k; SADD k another-member-it-#",
            "SMOVE k other a-member-of-a-set-%; SMOVE other k a-member-of-a-set-%",
        ],
    ),
    (
        ("ZADD k", "# a-player-#"),
        &[
            "ZINCRBY k 7 a-player-%",
            "ZREM k a-player-%; ZADD k # a-player-%",
            "GEOADD k 1.# 2 a-player-%",
            "ZPOPMIN k; ZADD k # b-player-#; BZPOPMIN k 0; ZADD k # c-player-#",
            "ZPOPMAX k; ZADD k % b-player-#; BZPOPMAX k 0; ZADD k % c-player-#",
            "ZMPOP 1 k MIN; ZADD k # b-player-#; BZMPOP 0 1 k MAX; ZADD k # c-player-#",
            "ZREMRANGEBYRANK k 9 9; ZADD k # b-player-#",
            "ZREMRANGEBYSCORE k % %; ZADD k % a-player-%",
            "ZADD k 100000 A#; ZREMRANGEBYLEX k - (a",
        ],
    ),
    (
        ("RPUSH k", "an-item-of-a-list-#"),
        &[
            "LPUSH k a-new-item-of-it-#; RPOP k",
            "RPUSH k a-new-item-of-it-#; LPOP k",
            "LPUSHX k a-new-item-of-it-#; BRPOP k 0",
            "RPUSHX k a-new-item-of-it-#; BLPOP k 0",
            "RPUSH k a# b#; LMPOP 1 k RIGHT; BLMPOP 0 1 k RIGHT",
            "RPUSH k a-new-item-of-it-#; LTRIM k 1 -1",
            "RPOPLPUSH k k; BRPOPLPUSH k k 0",
            "LMOVE k other LEFT LEFT; BLMOVE other k LEFT RIGHT 0",
            "LMOVEM k other LEFT LEFT; BLMOVEM other k LEFT RIGHT 0",
            "LPUSH k twice; RPUSH k twice; LREM k 0 twice",
            "LSET k 20 a-new-item-of-it-#",
            "LINSERT k AFTER an-item-of-a-list-% new; LREM k 1 new",
        ],
    ),
    (
        ("XADD k", "#-1 field value#"),
        &[
            "XADD k 9#-1 field value#; XTRIM k MINID #-2",
            "XADD k 9#-1 field value#; XDEL k 9#-1",
            "XADD k 9#-1 field value#; XDELEX k IDS 1 9#-1",
            "XSETID k 9#-1",
            "XCFGSET k IDMP-DURATION 5; XCFGSET k IDMP-DURATION 6",
            "XIDMPRECORD k producer # %-1",
            "XGROUP CREATE k g 0; XGROUP SETID k g %-0; XGROUP CREATECONSUMER k g c; \
         XREADGROUP GROUP g c COUNT 1 STREAMS k >; XCLAIM k g d 0 %-1; XAUTOCLAIM k g c 0 0; \
         XNACK k g FAIL IDS 1 %-1; XACK k g %-1; XGROUP DELCONSUMER k g c; XGROUP DESTROY k g",
            "XGROUP CREATE k g $; XADD k 9#-1 field value#; XREADGROUP GROUP g c STREAMS k >; \
         XACKDEL k g IDS 1 9#-1; XGROUP DESTROY k g",
        ],
    ),
    (
        ("FT.SUGADD k", "a-suggestion-# 1"),
        &["FT.SUGDEL k a-suggestion-%; FT.SUGADD k a-suggestion-% 2"],
    ),
    (("PFADD k", ""), &["PFADD k #", "PFADD k #; PFCOUNT k", "PFADD source #; PFMERGE k source"]),
];

/// The write commands that create, replace or delete whole values.
const WHOLE_VALUE_COMMANDS: &str = "bitop cl.throttle copy decr decrby del \
    delex delifeq flushall flushdb georadius georadiusbymember geosearchstore getdel getset incr \
    incrby incrbyfloat increx mset msetex msetnx pfdebug psetex restore restore-asking \
    sdiffstore set setex setnx sinterstore sort sunionstore unlink zdiffstore zinterstore \
    zrangestore zunionstore";

pub(crate) struct CostFixture {
    pub(crate) shard: Shard,
    lookup: SpecLookup,
}

impl CostFixture {
    pub(crate) fn new() -> Self {
        let config = ShardConfig { is_memory_only: false, ..ShardConfig::default() };
        let shard = Shard::new(config).expect("a shard");
        Self { shard, lookup: SpecLookup::new(command::all_commands()) }
    }

    /// Runs a command in a commit of its own. Returns the bytes that it logs.
    fn run(&mut self, line: &str) -> u64 {
        let before = self.shard.log_position();
        self.request(line);
        self.shard.log_position().raw() - before.raw()
    }

    /// Like [`Self::run`], but returns the reply.
    pub(crate) fn request(&mut self, line: &str) -> Vec<u8> {
        let owned: OwnedArgs = line.split_whitespace().map(str::as_bytes).collect();
        let (args, mut out) = (owned.as_args(), Vec::new());
        let request_check::ResolvedCommand::Known(spec) =
            request_check::resolve_command(&self.lookup, args)
        else {
            panic!("{line} is no command")
        };
        let reply = Reply::new(&mut out, Protocol::Resp2);
        let (db, now) = (DbId(0), UnixMs(1_700_000_000_000));
        self.shard.execute(&mut Call {
            spec,
            args,
            db,
            now,
            first_key_hash: None,
            sources: &[],
            reply,
        });
        assert!(!out.starts_with(b"-"), "{line:.80}: {}", out.escape_ascii());
        self.shard.commit();
        out
    }

    /// Creates the key `source` with commands for the key `k`.
    fn create(&mut self, lines: &[String]) {
        self.run("FLUSHALL");
        for line in lines {
            self.run(line);
        }
        self.run("COPY k source");
    }

    /// The mean bytes that the commands of a case log, from the first change of a value on.
    fn measure(&mut self, case: &str, size: usize) -> u64 {
        self.run("COPY source k REPLACE");
        let mut rng = fastrand::Rng::with_seed(1);
        self.mean_bytes((0..ROUNDS).map(|round| {
            case.replace('#', &number(round))
                .replace('%', &number(rng.usize(..size / ELEMENT_BYTES)))
                .replace('@', &rng.usize(..size).to_string())
        }))
    }

    /// The mean bytes that the commands of these rounds log.
    fn mean_bytes(&mut self, rounds: impl Iterator<Item = String>) -> u64 {
        let (mut bytes, mut count) = (0, 0);
        for lines in rounds {
            for line in lines.split("; ") {
                (bytes, count) = (bytes + self.run(line), count + 1);
            }
        }
        bytes / count
    }
}

/// The commands that create a value, and its cases with their limits.
type SizedCases = (Vec<String>, Vec<(&'static str, u64)>);

/// The cases of the classic and the registered types, on values of about `size` bytes.
fn all_cases(size: usize) -> impl Iterator<Item = SizedCases> {
    let len = size / ELEMENT_BYTES;
    let classic = GROUPS.iter().map(move |&((start, element), cases)| {
        let add = |nth| format!("{start} {}", element.replace('#', &number(nth)));
        let lines = match start {
            "PFADD k" => vec![start.to_owned(), "PFDEBUG TODENSE k".to_owned()],
            _ => (0..len).map(add).collect(),
        };
        (lines, cases.iter().map(|case| (*case, bytes_max_of(case))).collect())
    });
    let samples = TYPES.iter().map(|data_type| &data_type.samples);
    classic
        .chain(samples.map(move |samples| ((samples.create)("k", len), samples.changes.to_vec())))
}

fn bytes_max_of(case: &str) -> u64 {
    LARGER_CHANGES
        .iter()
        .find(|(name, _)| case.starts_with(name))
        .map_or(VALUE_BYTES_MAX, |larger| larger.1)
}

fn number(nth: usize) -> String {
    (TypeSamples::FIRST_ELEMENT + nth).to_string()
}

#[test]
#[ignore = "slow"]
fn a_small_change_logs_little_at_any_size() {
    // The limits include the rewrites that merge patches.
    let (mut fixture, mut failures) = (CostFixture::new(), Vec::new());
    for size in SIZES {
        for (create, cases) in all_cases(size) {
            fixture.create(&create);
            let of_key = KEY_CASES.iter().map(|case| (*case, KEY_BYTES_MAX));
            for (case, bytes_max) in cases.into_iter().chain(of_key) {
                let bytes = fixture.measure(case, size);
                let line = format!("{bytes} B on {size} B of {:.20}: {case}", create[0]);
                eprintln!("{line}");
                failures.extend((!(1..=bytes_max).contains(&bytes)).then_some(line));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_long_change_is_logged_about_three_times() {
    // Redis' AOF has 130 to 150 bytes for an item of 100. A value is built by the first command,
    // and then changed by the others, each so many times.
    let cases = [
        (("APPEND k ~", 100), ("APPEND k ~", 100), 360),
        (("APPEND k ~", 700), ("APPEND k ~", 1300), 370),
        (("LPUSH k ~", 1), ("LPUSH k ~", 60), 250),
        (("LPUSH k ~", 1), ("LPUSH k ~", 400), 300),
        (("LPUSH k ~~", 30), ("LPUSH k ~~; RPOP k", 200), 380),
        (("LPUSH k ~~", 78), ("LPUSH k ~~; RPOP k", 200), 450),
        (("XADD k * f ~", 1), ("XADD k * f ~", 60), 350),
        (("XADD k * f ~", 30), ("XADD k MAXLEN 30 * f ~", 200), 590),
        (("HSET k field:% #####", 100), ("HSET k field:% #####", 300), 230),
        (("PFADD k a#", 300), ("PFADD k b#", 1200), 140),
        (("PFADD k a#", 600), ("PFADD k b#; PFCOUNT k", 300), 180),
    ];
    let (mut fixture, mut failures) = (CostFixture::new(), Vec::new());
    for (create, change, bytes_max) in cases {
        fixture.run("FLUSHALL");
        let [_, bytes] = [create, change].map(|(case, rounds)| {
            let case = case.replace('~', &"x".repeat(100));
            let lines = |nth| case.replace('#', &number(nth)).replace('%', &number(nth * 37 % 100));
            fixture.mean_bytes((0..rounds).map(lines))
        });
        eprintln!("{bytes} B: {change:?} after {create:?}");
        failures.extend((bytes > bytes_max).then_some((create, change, bytes)));
    }
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn a_recomputed_result_logs_only_its_changes() {
    // The result has about 40 KB.
    let mut fixture = CostFixture::new();
    for line in ["CMS.INITBYDIM a 2000 5", "CMS.INITBYDIM sum 2000 5"] {
        fixture.run(line);
    }
    fixture.mean_bytes((0..300).map(|nth| format!("CMS.INCRBY a {nth} 1")));
    assert!(fixture.run("CMS.MERGE sum 1 a") > 30_000);
    let rounds = (0..20).map(|nth| format!("CMS.INCRBY a {} 1; CMS.MERGE sum 1 a", number(nth)));
    let bytes = fixture.mean_bytes(rounds);
    assert!(bytes < 1200, "{bytes}");
}

#[test]
fn each_write_command_has_a_cost_case() {
    // A new command needs a case, unless it writes whole values.
    let cases = all_cases(SIZES[0]).flat_map(|group| group.1).map(|(case, _)| case);
    let cases = cases.chain(KEY_CASES.iter().copied());
    let names = cases.flat_map(|case| case.split("; ")).filter_map(|line| line.split(' ').next());
    let names = names.chain(TYPES.iter().flat_map(|it| it.samples.whole_value_commands).copied());
    let names: BTreeSet<_> =
        names.chain(WHOLE_VALUE_COMMANDS.split(' ')).map(str::to_lowercase).collect();
    let writes = command::all_commands()
        .filter(|spec| spec.flags.contains(CommandFlags::WRITE) && !spec.keys.is_empty());
    let missing: Vec<_> =
        writes.map(|spec| spec.name).filter(|name| !names.contains(*name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
