//! `eagle-bench memory`: the memory overhead per key, beyond the bytes of the key and its value.
//!
//! ```text
//!            resident now - resident when empty - sum of (key bytes + value bytes)
//! overhead = ---------------------------------------------------------------------
//!                                      keys
//! ```
//!
//! A server grows through several key counts, because a table that doubles costs most right after
//! doubling. The mean and the worst case are reported. Variants: keys written once; every key
//! overwritten after each growth with values of the same size; and overwritten with sizes within 25
//! % of the mean.

mod peak;

use std::time::Duration;

use anyhow::{Context, Result};
use fastrand::Rng;
use serde_json::json;

use crate::{
    client::info_field,
    generator::{LoadGenerator, StopCondition},
    measure::{FILL_PIPELINE, write_keys},
    report::{BenchReport, ReportTable},
    requests::{KEY_BYTES, RequestList, shuffled, varied_size},
    server::{BenchServer, ServerProgram},
    setup::SetupArgs,
};

/// Writer connections. They stay open, and are warmed up before the empty server is measured.
const CONNECTIONS: usize = 50;
/// The TTL of keys that have one. It is long enough that none expires during a run.
const EXPIRY_S: u32 = 1_000_000;
/// The INFO memory field in which a compacting server reports the bytes of dead records.
const DEAD_BYTES_FIELD: &str = "log_dead_bytes";

/// Arguments of `memory`.
#[derive(clap::Args)]
pub(crate) struct MemoryArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of keys, ascending
    #[arg(long, value_delimiter = ',', default_value = "1000000,1200000,1400000,1700000,2000000")]
    keys: Vec<u32>,
    /// Bytes of the values
    #[arg(long, value_delimiter = ',', default_value = "8,64,512")]
    values: Vec<usize>,
    /// Keys without and with an expiry
    #[arg(long, value_delimiter = ',', default_value = "no,yes")]
    expiry: Vec<WithExpiry>,
    /// What happens to the keys after each growth
    #[arg(long, value_delimiter = ',', default_value = "fresh,same,varied")]
    variants: Vec<OverwriteMode>,
    /// How often the variants overwrite every key
    #[arg(long, default_value_t = 3)]
    overwrites: u32,
    /// Seconds that a server stays idle before its memory is read
    #[arg(long, default_value_t = 1.0)]
    settle: f64,
    /// Measures instead the peak memory of a busy primary and its replica at this maxmemory
    #[arg(long, value_name = "MIB")]
    peak_at: Option<u32>,
}

/// Whether keys have an expiry.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum WithExpiry {
    No,
    Yes,
}

/// What happens to keys after they were written.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum OverwriteMode {
    /// Nothing
    Fresh,
    /// Overwritten by values of the same size
    Same,
    /// Overwritten by values of other sizes
    Varied,
}

/// One test case: a value size, with or without expiry, and a variant.
#[derive(Clone, Copy)]
struct OverheadCase {
    value_bytes: usize,
    expiry: WithExpiry,
    variant: OverwriteMode,
}

impl OverheadCase {
    /// The size of a key's value after this many overwrites.
    fn value_size(self, number: u32, generation: u32) -> usize {
        match self.variant {
            OverwriteMode::Varied => varied_size(self.value_bytes, number, generation),
            OverwriteMode::Fresh | OverwriteMode::Same => self.value_bytes,
        }
    }

    /// Bytes of keys and values when every key was last written in this generation.
    fn payload(self, keys: u32, generation: u32) -> u64 {
        (0..keys).map(|number| (KEY_BYTES + self.value_size(number, generation)) as u64).sum()
    }
}

/// The overhead at one key count, in bytes per key.
#[derive(serde::Serialize)]
struct KeyOverhead {
    keys: u32,
    overhead: f64,
    dead: Option<f64>,
}

/// Measures all cases of all servers.
pub(crate) fn run(arguments: &MemoryArgs) -> Result<()> {
    if let Some(mib) = arguments.peak_at {
        return peak::run(&arguments.setup, mib);
    }
    let mut report = BenchReport::new("Memory a key", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let programs = arguments.setup.programs()?;
    report.print_paragraph(&format!(
        "{} Bytes a key of {KEY_BYTES} B, beyond key, value and the empty server; overwritten {} \
         times where it says so; read {} s after the last write. Of these, dead records where the \
         server tells (largest).",
        arguments.setup.describe(&programs),
        arguments.overwrites,
        arguments.settle
    ));
    let mut headers: Vec<String> =
        ["server", "value", "expiry", "overwritten"].map(String::from).into();
    headers.extend(arguments.keys.iter().map(|keys| format!("{} M", f64::from(*keys) / 1e6)));
    headers.extend(["mean", "worst", "of it dead"].map(String::from));
    let mut table = ReportTable::new(&headers);
    let mut raw = Vec::new();

    for program in &programs {
        for value_bytes in arguments.values.iter().copied() {
            for expiry in arguments.expiry.iter().copied() {
                for variant in arguments.variants.iter().copied() {
                    let case = OverheadCase { value_bytes, expiry, variant };
                    let costs = measure_case(arguments, program, case)?;
                    let row = row(&program.name, case, &costs);
                    eprintln!("{}", row.join("  "));
                    raw.push(json!({"server": program.name, "value_bytes": value_bytes,
                        "expiry": row[2], "overwritten": row[3], "costs": costs}));
                    table.row(row);
                }
            }
        }
    }
    report.table("bytes_a_key", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

fn measure_case(
    arguments: &MemoryArgs,
    program: &ServerProgram,
    case: OverheadCase,
) -> Result<Vec<KeyOverhead>> {
    let server = arguments.setup.start(program)?;
    let mut generator = LoadGenerator::connect(server.address, CONNECTIONS)?;
    generator.run(&RequestList::ping(100_000), FILL_PIPELINE, StopCondition::Once)?;
    let empty = server.resident_bytes()?;

    let mut rng = Rng::with_seed(1);
    let expiry_s = (case.expiry == WithExpiry::Yes).then_some(EXPIRY_S);
    let (mut written, mut generation) = (0, 0);
    let mut costs = Vec::new();
    for keys in arguments.keys.iter().copied() {
        let mut write = |range, generation| {
            let order = shuffled(range, &mut rng);
            write_keys(
                &mut generator,
                &order,
                |number| case.value_size(number, generation),
                expiry_s,
                FILL_PIPELINE,
            )
        };
        write(written..keys, generation)?;
        written = keys;
        let overwrites =
            if case.variant == OverwriteMode::Fresh { 0 } else { arguments.overwrites };
        for _ in 0..overwrites {
            generation += 1;
            write(0..keys, generation)?;
        }
        std::thread::sleep(Duration::from_secs_f64(arguments.settle));
        let beyond =
            server.resident_bytes()? as f64 - empty as f64 - case.payload(keys, generation) as f64;
        costs.push(KeyOverhead {
            keys,
            overhead: beyond / f64::from(keys),
            dead: dead_bytes(&server)?.map(|bytes| bytes / f64::from(keys)),
        });
    }
    Ok(costs)
}

/// Bytes of dead records, if the server reports them.
fn dead_bytes(server: &BenchServer) -> Result<Option<f64>> {
    let info = server.client()?.call(&["INFO", "memory"])?.text()?;
    let field = info_field(&info, DEAD_BYTES_FIELD);
    field
        .map(|bytes| bytes.parse().with_context(|| format!("{DEAD_BYTES_FIELD}:{bytes} of INFO")))
        .transpose()
}

fn row(server: &str, case: OverheadCase, costs: &[KeyOverhead]) -> Vec<String> {
    let overheads = costs.iter().map(|cost| cost.overhead);
    let mean = overheads.clone().sum::<f64>() / costs.len() as f64;
    let worst = overheads.clone().fold(f64::MIN, f64::max);
    let dead = costs.iter().filter_map(|cost| cost.dead).reduce(f64::max);
    let mut row = vec![
        server.to_owned(),
        format!("{} B", case.value_bytes),
        if case.expiry == WithExpiry::Yes { "yes" } else { "no" }.into(),
        match case.variant {
            OverwriteMode::Fresh => "no",
            OverwriteMode::Same => "same size",
            OverwriteMode::Varied => "within 25 %",
        }
        .into(),
    ];
    row.extend(overheads.chain([mean, worst]).map(|bytes| format!("{bytes:.1}")));
    row.push(dead.map_or("-".into(), |bytes| format!("{bytes:.1}")));
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_payload_counts_the_sizes_that_were_written() {
        // Overhead is measured against the latest value sizes, not the first.
        let same =
            OverheadCase { value_bytes: 64, expiry: WithExpiry::No, variant: OverwriteMode::Same };
        assert_eq!(same.payload(10, 3), 780);
        let varied = OverheadCase { variant: OverwriteMode::Varied, ..same };
        let expected: usize = (0..10).map(|number| 14 + varied_size(64, number, 3)).sum();
        assert_eq!(varied.payload(10, 3), expected as u64);
    }

    #[test]
    fn a_row_has_mean_and_worst_after_the_results() {
        // Two rounds of one case: their results, the mean, the worst, and the dead bytes.
        let case = OverheadCase {
            value_bytes: 8,
            expiry: WithExpiry::Yes,
            variant: OverwriteMode::Varied,
        };
        let cost = |overhead, dead| KeyOverhead { keys: 1, overhead, dead };
        let cells = row("S", case, &[cost(10.0, Some(1.0)), cost(20.0, Some(2.0))]);
        assert_eq!(
            cells,
            ["S", "8 B", "yes", "within 25 %", "10.0", "20.0", "15.0", "20.0", "2.0"]
        );
    }
}
