//! A small and a large value of each type, and a reference server to compare them with.

use eagle_pmem::SlotMap;
use eagle_resp::RespValue;
use eagle_shard::{
    slot::SlotId,
    spec::{CommandFlags, DataType},
    types::TYPES,
};
use eagle_tests::{
    cluster::text,
    grammar::CommandGenerator,
    process::{ServerProcess, disk_stalls},
    raw_client::RawClient,
    type_samples,
};

/// The numbers of elements: for a small and a large value.
const LENGTHS: [usize; 2] = [4, 700];
/// The same in a long run. No type keeps that many in one record.
const LONG_LENGTHS: [usize; 2] = [4, 7000];
/// How often [`SampleSet::change`] applies the changes of a type.
const ROUNDS: usize = 2;
/// How often [`SampleSet::run_random_commands`] draws each command that writes.
const RANDOM_WRITES: usize = 4;

pub(super) const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

pub(super) fn start(options: &[&str]) -> ServerProcess {
    ServerProcess::eagledb(&[&DEBUG, options].concat())
}

/// A hash tag that belongs to this one of two shards.
pub(super) fn tag_of_shard(shard: u16) -> String {
    let is_on_shard = |tag: &String| {
        let slot = SlotId::of(tag.as_bytes()).get();
        [SlotMap::Modulo, SlotMap::Blocks].iter().all(|map| map.shard_of(slot, 2) == shard)
    };
    (0..u16::MAX).map(|tag| format!("{{{tag}}}")).find(is_on_shard).expect("a shard has slots")
}

/// One value, with the names that stand for `k` and `source` in its command lines.
pub(super) struct SampleValue {
    data_type: &'static DataType,
    len: usize,
    pub(super) key: String,
    source: String,
}

impl SampleValue {
    /// Runs a command, which must succeed.
    #[track_caller]
    pub(super) fn call(&self, conn: &mut RawClient, line: &str) -> RespValue {
        let args = line.split_whitespace().map(|arg| match arg {
            "k" => self.key.as_str(),
            "source" => self.source.as_str(),
            other => other,
        });
        let reply = conn.call_when_ready(&args.collect::<Vec<_>>());
        assert!(
            !matches!(reply, RespValue::Error(_)),
            "{}: {line:.80}: {}",
            self.key,
            text(&reply)
        );
        reply
    }

    /// The copies of the key and of its source, which random commands may change in any way.
    fn copies(&self) -> [String; 2] {
        [&self.key, &self.source].map(|name| format!("{name}:copy"))
    }

    pub(super) fn changes(&self, round: usize) -> Vec<String> {
        type_samples::changes(&self.data_type.samples, self.len, round)
    }
}

pub(super) struct SampleSet {
    pub(super) values: Vec<SampleValue>,
    /// Gets the same commands, but keeps its values in the memory of one shard.
    reference: ServerProcess,
    round: usize,
    /// Whether all records of the tested server are made cold before each command.
    pub(super) is_cold: bool,
}

impl SampleSet {
    /// Creates the values on shard 0, and their sources on shard 1.
    pub(super) fn create(server: &ServerProcess) -> Self {
        Self::with_source_tag(server, &tag_of_shard(1))
    }

    pub(super) fn with_source_tag(server: &ServerProcess, source_tag: &str) -> Self {
        let lengths = if eagle_tests::is_long() { LONG_LENGTHS } else { LENGTHS };
        let values = TYPES.iter().flat_map(|&data_type| {
            lengths.map(|len| {
                let name = format!("{}:{len}", data_type.name());
                let (key, source) = (tag_of_shard(0) + &name, format!("{source_tag}{name}:source"));
                SampleValue { data_type, len, key, source }
            })
        });
        let reference = start(&["--shards", "1", "--pool", "none"]);
        let mut set = Self { values: values.collect(), reference, round: 0, is_cold: false };
        set.compare(server, |value| (value.data_type.samples.create)("k", value.len));
        set.run(server, "COPY k source");
        set.change(server);
        set
    }

    /// Runs commands for each value on a server and on the reference. The replies must be equal.
    #[track_caller]
    fn compare(&self, server: &ServerProcess, lines: impl Fn(&SampleValue) -> Vec<String>) {
        let [mut conn, mut reference] =
            [server, &self.reference].map(|server| RawClient::connect(server.address()));
        for value in &self.values {
            for line in lines(value) {
                if self.is_cold {
                    value.call(&mut conn, "DEBUG COLD ALL");
                }
                let (found, wanted) =
                    (value.call(&mut conn, &line), value.call(&mut reference, &line));
                assert!(
                    !self.is_cold || disk_stalls(&mut conn) == 0,
                    "{}: {line} stalls",
                    value.key
                );
                assert!(
                    found == wanted,
                    "{}: {line:.80}: {:.300} is not {:.300}",
                    value.key,
                    text(&found),
                    text(&wanted)
                );
            }
        }
    }

    /// The same for one command.
    #[track_caller]
    pub(super) fn run(&self, server: &ServerProcess, line: &str) {
        self.compare(server, |_| vec![line.to_owned()]);
    }

    #[track_caller]
    pub(super) fn change(&mut self, server: &ServerProcess) {
        let rounds = self.round..self.round + ROUNDS;
        self.compare(server, |value| rounds.clone().flat_map(|nth| value.changes(nth)).collect());
        self.round = rounds.end;
    }

    /// Runs each command of each type with random arguments, on copies of the values.
    pub(super) fn run_random_commands(&self, server: &ServerProcess) {
        self.compare(server, |value| value.copies().map(|copy| format!("COPY k {copy}")).into());
        let [mut conn, mut reference] =
            [server, &self.reference].map(|server| RawClient::connect(server.address()));
        for value in &self.values {
            let (copies, mut rng) = (value.copies(), fastrand::Rng::with_seed(value.len as u64));
            for spec in value.data_type.specs() {
                let generator = CommandGenerator::new([spec].into_iter(), 1, 1_700_000_000_000);
                let is_write = spec.flags.contains(CommandFlags::WRITE);
                for _ in 0..if is_write { RANDOM_WRITES } else { 1 } {
                    let args = type_samples::random_command(&generator, &mut rng, &copies);
                    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                    if type_samples::uses_clock(spec, &args) {
                        continue;
                    }
                    if self.is_cold {
                        value.call(&mut conn, "DEBUG COLD ALL");
                    }
                    // A read may report the memory usage, which depends on the value's history.
                    let is_equal = conn.call_raw(&args) == reference.call_raw(&args);
                    let line = args.join(&b' ').escape_ascii().to_string();
                    assert!(is_equal || !is_write, "{line:.300}");
                    assert!(!self.is_cold || disk_stalls(&mut conn) == 0, "{line:.300} stalls");
                }
            }
        }
    }

    /// Checks that a server has the values of the reference, and no others.
    #[track_caller]
    pub(super) fn check(&self, server: &ServerProcess) {
        self.compare(server, |value| {
            let mut lines = type_samples::reads(&value.data_type.samples, value.len, self.round);
            lines.extend(["TYPE k", "DEBUG DIGEST-VALUE k source", "DBSIZE"].map(str::to_owned));
            lines.push(format!("DEBUG DIGEST-VALUE {}", value.copies().join(" ")));
            lines
        });
    }

    /// The same before and after further changes, which reveal lost state that no read shows.
    #[track_caller]
    pub(super) fn check_and_change(&mut self, server: &ServerProcess) {
        self.check(server);
        self.change(server);
        self.check(server);
    }
}
