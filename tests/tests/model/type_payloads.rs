//! Fuzzes `RESTORE` with mutations of each registered type's `DUMP`. A payload is either refused,
//! or gives a value that the type's commands and `DUMP` can handle.

use std::{env, fs, process::Command};

use eagle_resp::RespValue;
use eagle_shard::{rdb::format::put_number, shard::ShardConfig, spec::DataType, types::TYPES};
use eagle_tests::{
    first_seeds,
    fuzz::{crc64, execute},
    grammar::CommandGenerator,
    transcript::shard::ShardTarget,
    type_samples,
};
use fastrand::Rng;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Set in the process that runs with the memory limit.
const CHILD_VARIABLE: &str = "EAGLE_PAYLOAD_FUZZER";
/// What that process may allocate besides an empty shard.
const MEMORY_BYTES_MAX: u64 = 96 << 20;
const PAYLOADS_PER_SEED: usize = 25;
/// The first fields of a value have its sizes, so they get half of the mutations.
const HEADER_FIELDS: usize = 12;

/// The opcodes of a module value's fields.
const END: u8 = 0;
const SIGNED: u8 = 1;
const UNSIGNED: u8 = 2;
const DOUBLE: u8 = 4;
const STRING: u8 = 5;
/// The first byte of a compressed string.
const LZF: u8 = 0xc3;

const EXTREME_DOUBLES: [f64; 10] =
    [0.0, -1.0, 1.0, 5e-324, 1e19, f64::MAX, f64::MIN, f64::INFINITY, f64::NEG_INFINITY, f64::NAN];

#[derive(Clone, PartialEq)]
enum ModuleField {
    /// With its opcode.
    Integer(u8, u64),
    Double(f64),
    /// With its original length, if it is compressed.
    String(Vec<u8>, Option<u64>),
}

impl ModuleField {
    fn read(input: &mut &[u8]) -> Option<Self> {
        Some(match take(input, 1)[0] {
            END => return None,
            opcode @ (SIGNED | UNSIGNED) => Self::Integer(opcode, read_number(input)),
            DOUBLE => Self::Double(f64::from_le_bytes(take(input, 8).try_into().expect("8 bytes"))),
            STRING => {
                let is_compressed = input[0] == LZF;
                take(input, is_compressed.into());
                let (len, original) =
                    (read_number(input), is_compressed.then(|| read_number(input)));
                Self::String(take(input, len as usize).to_vec(), original)
            }
            opcode => panic!("unknown opcode {opcode}"),
        })
    }

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Integer(opcode, number) => {
                out.push(*opcode);
                put_number(out, *number);
            }
            Self::Double(number) => out.extend([DOUBLE].into_iter().chain(number.to_le_bytes())),
            Self::String(bytes, original) => {
                out.push(STRING);
                out.extend(original.map(|_| LZF));
                put_number(out, bytes.len() as u64);
                if let Some(len) = original {
                    put_number(out, *len);
                }
                out.extend(bytes);
            }
        }
    }

    fn mutate(&mut self, rng: &mut Rng) {
        match self {
            Self::Integer(_, number) => *number = other_number(rng, *number),
            Self::Double(number) => *number = rng.choice(EXTREME_DOUBLES).expect("some"),
            Self::String(bytes, original) => {
                let at = rng.usize(..=bytes.len());
                match rng.u8(..8) {
                    0 => bytes.truncate(at),
                    1 => bytes.insert(at, rng.u8(..)),
                    2 => *original = Some(other_number(rng, original.unwrap_or_default())),
                    // All counters are empty or saturated.
                    3 => {
                        let len = original.take().map_or(bytes.len(), |len| len as usize);
                        *bytes = vec![if rng.bool() { 0 } else { 0xff }; len.min(1 << 20)];
                    }
                    4 => bytes.iter_mut().skip(at & !3).take(4).for_each(|byte| *byte = 0xff),
                    _ => {
                        let bit = 1 << rng.u8(..8);
                        bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= bit);
                    }
                }
            }
        }
    }
}

/// A number near the old one, or at the limit of an integer type.
fn other_number(rng: &mut Rng, old: u64) -> u64 {
    let limit = u64::MAX >> (64 - rng.choice([8, 16, 28, 31, 32, 63, 64]).expect("some"));
    let (below, above) = (old.wrapping_sub(1), old.wrapping_add(1));
    let numbers =
        [0, 1, below, above, old ^ (1 << rng.u8(..64)), limit, limit, limit.wrapping_add(1)];
    rng.choice(numbers).expect("some")
}

fn take<'a>(input: &mut &'a [u8], len: usize) -> &'a [u8] {
    input.split_off(..len).expect("a complete payload")
}

fn read_number(input: &mut &[u8]) -> u64 {
    let (high, len) = match take(input, 1)[0] {
        first @ ..0x80 => (first & 63, first >> 6),
        0x80 => (0, 4),
        0x81 => (0, 8),
        first => panic!("unknown length encoding {first}"),
    };
    take(input, len.into()).iter().fold(high.into(), |number, byte| number << 8 | u64::from(*byte))
}

/// Mutates a payload, and gives it a valid checksum.
fn mutate_payload(rng: &mut Rng, data_type: &DataType, payload: &[u8]) -> Vec<u8> {
    let (value, footer) = payload.split_last_chunk::<10>().expect("a version and a checksum");
    let mutate = if data_type.native().is_some() { mutate_bytes } else { mutate_fields };
    let mut out = mutate(rng, value);
    out.extend(&footer[..2]);
    out.extend(crc64(&out).to_le_bytes());
    out
}

/// The fields of a native type have no opcodes, so this guesses where one or two begin.
fn mutate_bytes(rng: &mut Rng, value: &[u8]) -> Vec<u8> {
    let mut out = value.to_vec();
    for _ in 0..rng.u8(1..=2) {
        let end = if rng.bool() { out.len() } else { out.len().min(2 * HEADER_FIELDS) };
        let (at, mut new) = (rng.usize(1..end), Vec::new());
        let replaced = match rng.u8(..4) {
            0 => {
                new.extend(rng.choice(EXTREME_DOUBLES).expect("some").to_le_bytes());
                8
            }
            1 => {
                new.push(if rng.bool() { LZF } else { rng.u8(..) });
                1
            }
            _ => {
                put_number(&mut new, other_number(rng, out[at].into()).wrapping_sub(rng.u64(..2)));
                if out[at] == 0x80 { 5 } else { 1 }
            }
        };
        out.splice(at..out.len().min(at + replaced), new);
    }
    out
}

/// Changes one or two fields of a module value.
fn mutate_fields(rng: &mut Rng, mut payload: &[u8]) -> Vec<u8> {
    let mut out = take(&mut payload, 1).to_vec();
    put_number(&mut out, read_number(&mut payload));
    let mut fields: Vec<_> = std::iter::from_fn(|| ModuleField::read(&mut payload)).collect();
    for _ in 0..rng.u8(1..=2) {
        let count = if rng.bool() { fields.len() } else { fields.len().min(HEADER_FIELDS) };
        let at = rng.usize(..count);
        let (old, mut new) = (fields[at].clone(), fields[at].clone());
        new.mutate(rng);
        match rng.u8(..12) {
            0 => fields.truncate(at + 1),
            1 => fields.insert(at, new),
            // A number that is stored twice stays consistent.
            2..5 => fields.iter_mut().filter(|it| **it == old).for_each(|it| it.clone_from(&new)),
            _ => fields[at] = new,
        }
    }
    fields.iter().for_each(|field| field.write(&mut out));
    out.push(END);
    out
}

fn call(shard: &mut ShardTarget, line: &str) -> RespValue {
    let reply = execute(shard, &line.split_whitespace().collect::<Vec<_>>());
    RespValue::parse(&reply).expect("a reply").expect("it is complete").0
}

fn restore(shard: &mut ShardTarget, key: &[u8], payload: &[u8]) -> bool {
    execute(shard, &[b"RESTORE", key, b"0", payload, b"REPLACE"]) == b"+OK\r\n"
}

/// Checks that a replica or a snapshot could load the value, unless a command has deleted it.
fn assert_round_trip(shard: &mut ShardTarget) {
    let dumped = call(shard, "DUMP k");
    if let RespValue::Bulk(payload) = &dumped {
        // A payload may contain the name of its key.
        call(shard, "RENAME k original");
        assert!(restore(shard, b"k", payload), "refused: {}", payload.escape_ascii());
        assert!(call(shard, "DUMP k") == dumped, "changed: {}", payload.escape_ascii());
        call(shard, "RENAME original k");
    }
}

/// Returns how many of the seed's payloads were accepted.
fn fuzz(data_type: &DataType, seed: u64) -> usize {
    println!("EAGLE_SEED={seed}: {}", data_type.title);
    let (mut rng, mut shard) = (Rng::with_seed(seed), ShardTarget::new(ShardConfig::default()));
    let (samples, len) = (&data_type.samples, if seed % 8 == 7 { 100 } else { rng.usize(2..8) });
    for line in (samples.create)("source", len) {
        call(&mut shard, &line);
    }
    let RespValue::Bulk(payload) = call(&mut shard, "DUMP source") else { panic!("no value") };
    let generator = CommandGenerator::new(data_type.specs(), 1, 1_700_000_000_000);
    let keys = ["k", "copy"].map(str::to_owned);
    let mut accepted = 0;
    for round in 0..PAYLOADS_PER_SEED {
        if !restore(&mut shard, b"k", &mutate_payload(&mut rng, data_type, &payload)) {
            continue;
        }
        accepted += 1;
        assert_round_trip(&mut shard);
        for line in type_samples::reads(samples, len, round) {
            call(&mut shard, &line);
        }
        for line in type_samples::changes(samples, len, round) {
            call(&mut shard, &line);
        }
        for _ in 0..8 {
            let mut args = type_samples::random_command(&generator, &mut rng, &keys);
            // Even an intact series may reply with a million empty buckets.
            if let Some(at) = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"EMPTY")) {
                args.splice(at..=at, ["EMPTY", "COUNT", "1000"].map(Vec::from));
            }
            execute(&mut shard, &args);
        }
        assert_round_trip(&mut shard);
    }
    accepted
}

/// Makes a huge allocation abort this process, even if its pages are never touched.
fn limit_memory() {
    let _shard = ShardTarget::new(ShardConfig::default());
    let status = fs::read_to_string("/proc/self/status").expect("the status");
    let used = status.split_whitespace().skip_while(|word| *word != "VmData:").nth(1);
    let used_kb: u64 = used.and_then(|kb| kb.parse().ok()).expect("a size");
    let current = Some(1024 * used_kb + MEMORY_BYTES_MAX);
    setrlimit(Resource::Data, Rlimit { current, ..getrlimit(Resource::Data) }).expect("a limit");
    let mut huge = Vec::<u8>::new();
    assert!(huge.try_reserve(2 * MEMORY_BYTES_MAX as usize).is_err(), "the limit has no effect");
    std::hint::black_box(huge);
}

#[test]
fn mutated_payloads_are_refused_or_usable() {
    // The test runs in a child process, so that its memory limit affects no other test.
    if env::var_os(CHILD_VARIABLE).is_none() {
        let name = "type_payloads::mutated_payloads_are_refused_or_usable";
        let mut child = Command::new(env::current_exe().expect("a test knows its file"));
        // A backtrace needs more memory than the limit allows.
        child.env(CHILD_VARIABLE, "1").env("RUST_BACKTRACE", "0");
        let output = child.args(["--exact", name, "--nocapture"]).output().expect("it runs");
        let [out, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        let seed = out.lines().rfind(|line| line.contains("EAGLE_SEED")).unwrap_or_default();
        return assert!(out.contains("ok. 1 passed"), "{seed}: {}: {errors}", output.status);
    }
    limit_memory();
    for data_type in TYPES {
        let counts: Vec<_> = first_seeds(24, 0..400).map(|seed| fuzz(data_type, seed)).collect();
        let (accepted, total) = (counts.iter().sum::<usize>(), counts.len() * PAYLOADS_PER_SEED);
        assert!((total / 50..total).contains(&accepted), "{accepted} of {total} were accepted");
    }
}
