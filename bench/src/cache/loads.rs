//! The churn workloads: how keys are added and removed.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use super::writers::{StopRule, WriteCounts, WriterPool};
use super::{CacheArgs, key_count};
use crate::requests::key;
use crate::server::BenchServer;

/// The TTL of a session key in milliseconds.
const SESSION_MS: &str = "1000";
/// How long the removal of a round's keys may take.
const EMPTY_WAIT_MAX: Duration = Duration::from_secs(10);
/// Keys that `random` chooses among.
const RANDOM_KEYS: u32 = 100_000_000;
/// Log2 of the value sizes of `mix`, 8 B to 8 KB. Each power of two is equally likely.
const MIX_BITS: std::ops::Range<u32> = 3..13;

/// A pattern of key churn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ChurnLoad {
    /// New keys in every round, which evict the old ones
    Fresh,
    /// Keys that expire after a second, all of them before the next round
    Sessions,
    /// New keys until one is rejected, then DEL of each
    Filldelete,
    /// Sets of various sizes, overwrites, deletes, expiries and evictions at random
    Mix,
    /// SETs at random among a hundred million keys, as `redis-benchmark -t set -r 100000000` sends
    /// them
    Random,
}

impl ChurnLoad {
    pub(super) const ALL: [ChurnLoad; 5] = [
        ChurnLoad::Fresh,
        ChurnLoad::Sessions,
        ChurnLoad::Filldelete,
        ChurnLoad::Mix,
        ChurnLoad::Random,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            ChurnLoad::Fresh => "fresh",
            ChurnLoad::Sessions => "sessions",
            ChurnLoad::Filldelete => "filldelete",
            ChurnLoad::Mix => "mix",
            ChurnLoad::Random => "random",
        }
    }

    /// The usual eviction policy for this workload.
    pub(super) const fn policy(self) -> &'static str {
        match self {
            ChurnLoad::Sessions | ChurnLoad::Filldelete => "noeviction",
            ChurnLoad::Fresh | ChurnLoad::Mix | ChurnLoad::Random => "allkeys-lru",
        }
    }

    /// Whether the database is empty after a round.
    pub(super) const fn ends_empty(self) -> bool {
        matches!(self, ChurnLoad::Sessions | ChurnLoad::Filldelete)
    }

    const fn requests(self) -> u32 {
        match self {
            ChurnLoad::Fresh | ChurnLoad::Filldelete | ChurnLoad::Mix => 1_000_000,
            ChurnLoad::Sessions => 300_000,
            ChurnLoad::Random => 2_000_000,
        }
    }
}

/// The result of a round.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub(super) struct ChurnRound {
    /// The number of keys after the last write.
    pub(super) held: u64,
    /// Rejected writes. For `filldelete`, the first rejection ends the fill and is not counted.
    pub(super) refused: u64,
    /// Requests answered.
    pub(super) requests: u64,
    /// Seconds that they took.
    pub(super) seconds: f64,
    /// Whether all requests could be sent in time.
    pub(super) is_whole: bool,
}

/// Runs the rounds of a load on a server.
pub(super) struct RoundRunner<'a> {
    arguments: &'a CacheArgs,
    load: ChurnLoad,
    server: &'a BenchServer,
    writers: WriterPool,
    requests: u32,
    filler: Vec<u8>,
    rng: Rng,
}

impl<'a> RoundRunner<'a> {
    pub(super) fn connect(
        arguments: &'a CacheArgs,
        load: ChurnLoad,
        server: &'a BenchServer,
    ) -> Result<Self> {
        Ok(Self {
            arguments,
            load,
            server,
            writers: WriterPool::connect(
                server.address,
                arguments.connections,
                arguments.pipeline,
            )?,
            requests: arguments.keys.unwrap_or(load.requests()),
            filler: vec![b'v'; arguments.value_bytes.max(1 << MIX_BITS.end)],
            rng: Rng::with_seed(arguments.seed),
        })
    }

    pub(super) fn run(mut self) -> Result<Vec<ChurnRound>> {
        (0..self.arguments.rounds).map(|round| self.round(round)).collect()
    }

    fn round(&mut self, round: u32) -> Result<ChurnRound> {
        let started = Instant::now();
        let stop = StopRule {
            deadline: started + Duration::from_secs_f64(self.arguments.seconds),
            on_oom: self.load == ChurnLoad::Filldelete,
        };
        let counts = match self.load {
            ChurnLoad::Fresh | ChurnLoad::Filldelete => self.set_new(round, stop, &[])?,
            ChurnLoad::Sessions => self.set_new(round, stop, &[b"PX", SESSION_MS.as_bytes()])?,
            ChurnLoad::Mix => self.mix(stop)?,
            ChurnLoad::Random => self.set_random(stop)?,
        };
        let seconds = started.elapsed().as_secs_f64();
        let held = key_count(self.server)?;
        match self.load {
            ChurnLoad::Filldelete => self.delete(round)?,
            ChurnLoad::Sessions => self.wait_for_expiry()?,
            _ => {}
        }
        Ok(ChurnRound {
            held,
            refused: if stop.on_oom { 0 } else { counts.rejected },
            requests: counts.replies,
            seconds,
            is_whole: !counts.timed_out,
        })
    }

    /// SET of new keys.
    fn set_new(&mut self, round: u32, stop: StopRule, options: &[&[u8]]) -> Result<WriteCounts> {
        let value = &self.filler[..self.arguments.value_bytes];
        let mut numbers = self.numbers(round);
        self.writers.run(stop, |bytes| {
            if let Some(number) = numbers.next() {
                set(bytes, number, value, options);
            }
        })
    }

    /// The numbers of a round's keys.
    fn numbers(&self, round: u32) -> std::ops::Range<u32> {
        round * self.requests..(round + 1) * self.requests
    }

    fn set_random(&mut self, stop: StopRule) -> Result<WriteCounts> {
        let value = &self.filler[..self.arguments.value_bytes];
        let (rng, mut left) = (&mut self.rng, self.requests);
        self.writers.run(stop, |bytes| {
            if left > 0 {
                left -= 1;
                set(bytes, rng.u32(0..RANDOM_KEYS), value, &[]);
            }
        })
    }

    /// Half of the requests set keys without expiry, a quarter with a short TTL, and the rest
    /// delete or touch.
    fn mix(&mut self, stop: StopRule) -> Result<WriteCounts> {
        let (rng, filler, keys, mut left) =
            (&mut self.rng, &self.filler, self.requests, self.requests);
        self.writers.run(stop, |bytes| {
            if left == 0 {
                return;
            }
            left -= 1;
            let (choice, number, size) = (rng.u32(0..8), rng.u32(0..keys), size(rng));
            match choice {
                0..4 => set(bytes, number, &filler[..size], &[]),
                4 | 5 => {
                    let ms = rng.u32(10..2_000).to_string();
                    set(bytes, number, &filler[..size], &[b"PX", ms.as_bytes()]);
                }
                6 => encode_into(bytes, [&b"DEL"[..], &key("key", number)]),
                _ => encode_into(bytes, [&b"TOUCH"[..], &key("key", number)]),
            }
        })
    }

    /// DEL of each key of a round.
    fn delete(&mut self, round: u32) -> Result<()> {
        let mut numbers = self.numbers(round);
        let stop = StopRule { deadline: Instant::now() + EMPTY_WAIT_MAX, on_oom: false };
        let counts = self.writers.run(stop, |bytes| {
            if let Some(number) = numbers.next() {
                encode_into(bytes, [&b"DEL"[..], &key("key", number)]);
            }
        })?;
        ensure!(
            !counts.timed_out,
            "DEL of each key takes more than {} s",
            EMPTY_WAIT_MAX.as_secs()
        );
        ensure!(counts.rejected == 0, "{} DELs were refused", counts.rejected);
        let left = key_count(self.server)?;
        ensure!(left == 0, "{left} keys are there after DEL of each");
        Ok(())
    }

    fn wait_for_expiry(&self) -> Result<()> {
        let deadline = Instant::now() + EMPTY_WAIT_MAX;
        while key_count(self.server)? > 0 {
            ensure!(
                Instant::now() < deadline,
                "keys are there {} s after they expired",
                EMPTY_WAIT_MAX.as_secs()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

/// A random value size, uniform on a logarithmic scale.
fn size(rng: &mut Rng) -> usize {
    let bits = rng.u32(MIX_BITS);
    rng.usize(1 << bits..2 << bits)
}

fn set(bytes: &mut Vec<u8>, number: u32, value: &[u8], options: &[&[u8]]) {
    let key = key("key", number);
    match options {
        [name, option] => encode_into(bytes, [&b"SET"[..], &key, value, name, option]),
        _ => encode_into(bytes, [&b"SET"[..], &key, value]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_stay_within_the_filler_and_small_ones_are_frequent() {
        // Like the values of real caches.
        let mut rng = Rng::with_seed(1);
        let sizes: Vec<usize> = (0..10_000).map(|_| size(&mut rng)).collect();
        assert!(sizes.iter().all(|size| (8..8192).contains(size)));
        let small = sizes.iter().filter(|size| **size < 256).count();
        assert!((4_500..5_500).contains(&small), "{small}");
    }
}
