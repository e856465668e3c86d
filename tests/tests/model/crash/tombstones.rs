//! The crash test with short-lived keys beside cold data. Most tombstones are then dropped by the
//! filter of dead keys, while old extents keep dead records. No removed key or field may return.

use eagle_shard::call::DbId;
use eagle_tests::{
    crash_storage::{CrashStorage, FileStorage, InjectedBug, PmemStorage},
    first_seeds,
};

use super::{CrashFixture, CrashWorkload, DATABASES, TimedCommand};

/// The number of cold strings, and of the fields of one cold hash.
const COLD_ITEMS: usize = 1200;

impl<K: CrashStorage> CrashFixture<K> {
    pub(super) fn random_command_beside_cold_data(&mut self) -> TimedCommand {
        let (nth, rng) = (self.history.len(), &mut self.rng);
        self.now.0 += 1;
        let cold = if nth < 2 * COLD_ITEMS { nth / 2 } else { rng.usize(..COLD_ITEMS) };
        let (value, job) = (format!("{nth:0400}"), format!("job:{:0200}", nth / 20));
        let line = match if nth < 2 * COLD_ITEMS { nth % 2 } else { rng.usize(..400) } {
            0 => format!("SET cold:{cold} {value}"),
            1 => format!("HSET hash {cold} {value}"),
            2 => format!("DEL cold:{cold}"),
            3 => format!("HDEL hash {cold}"),
            4 => format!("SET cold:{cold} {value} PX 20"),
            5 => format!("RENAME cold:{cold} {job}"),
            // A few cold keys become locks for a while, with the same name in each database.
            6..30 => format!("SET cold:{} {nth}", nth / 500),
            30..70 => format!("DEL cold:{}", nth / 500),
            70..200 => format!("SET {job} {value} PX 50"),
            200..230 => format!("PEXPIRE {job} 60"),
            _ => format!("DEL {job}"),
        };
        let db = if line.contains("cold:") { cold as u16 % DATABASES } else { 0 };
        (DbId(db), line.split(' ').map(Into::into).collect(), self.now)
    }

    /// Runs without a crash, so that extents age and tombstones are dropped.
    fn run_without_crash(&mut self, steps: usize) -> Result<(), String> {
        for _ in 0..steps {
            (0..20).for_each(|_| self.execute_random());
            self.run_background()?;
            let must_sync = self.rng.bool();
            self.commit(must_sync, false);
        }
        Ok(())
    }
}

fn run<K: CrashStorage>(seed: u64) -> Result<(), String> {
    let mut fixture =
        CrashFixture::<K>::new(seed, CrashWorkload::BesideColdData, InjectedBug::None);
    fixture.run_without_crash(600)?;
    // Most cold data has not moved, but most tombstones are gone.
    let (moved, left) =
        (fixture.shard.stats.moved_bytes, fixture.shard.usage().log_tombstone_bytes);
    if moved > 500_000 || left > 200_000 {
        return Err(format!("{moved} bytes were moved, and {left} of tombstones are left"));
    }
    for round in 0..4 {
        // A checkpoint would hide a missing tombstone. But a start from one does not know which
        // records are dead, and the next round must cope with that.
        if round % 2 == 1 {
            fixture.checkpoint = None;
        }
        fixture.crash()?;
        let steps = fixture.rng.usize(100..300);
        fixture.run_without_crash(steps)?;
    }
    fixture.run(20)
}

#[test]
#[ignore = "slow"]
fn no_removed_key_returns_beside_cold_data() {
    // Keys are deleted, renamed or expire, and fields are deleted, before and after their extents
    // are filtered.
    for seed in first_seeds(4, 0..24) {
        let run = if seed % 4 == 3 { run::<PmemStorage> } else { run::<FileStorage> };
        run(seed).unwrap_or_else(|error| panic!("EAGLE_SEED={seed}: {error}"));
    }
}
