//! Adjusts the OOM score, which decides which process the kernel kills first when memory runs out.
//! Of `oom-score-adj-values`, only the first value is used. In Redis the others are for replicas
//! and for snapshot child processes.
//!
//! The original score is remembered, and restored by `oom-score-adj no`. A lower score than at
//! startup needs CAP_SYS_RESOURCE. The modes mean the same as in Redis 7.2. See
//! `proc_pid_oom_score_adj(5)`.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    sync::{Mutex, PoisonError},
};

use crate::config::{Config, OomScoreAdj};

const PATH: &str = "/proc/self/oom_score_adj";

/// The original score, while it is adjusted.
static ORIGINAL_SCORE: Mutex<Option<i32>> = Mutex::new(None);

/// Adjusts this process's score as configured.
///
/// # Errors
/// The system rejects the change. The score is then unchanged.
pub(crate) fn adjust(config: &Config) -> io::Result<()> {
    let mut original = ORIGINAL_SCORE.lock().unwrap_or_else(PoisonError::into_inner);
    let read_current = || fs::read_to_string(PATH)?.trim().parse().map_err(io::Error::other);
    let base = match *original {
        Some(base) => base,
        None if config.oom_score_adj == OomScoreAdj::No => return Ok(()),
        None => read_current()?,
    };
    let score = score(config.oom_score_adj, &config.oom_score_adj_values, base);
    OpenOptions::new().write(true).open(PATH)?.write_all(score.to_string().as_bytes())?;
    *original = (config.oom_score_adj != OomScoreAdj::No).then_some(base);
    Ok(())
}

/// The score from before the adjustment, if there is one.
pub(crate) fn original_score() -> Option<i32> {
    *ORIGINAL_SCORE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sets that after a restart, which keeps the adjusted score.
pub(crate) fn inherit_original_score(score: Option<i32>) {
    *ORIGINAL_SCORE.lock().unwrap_or_else(PoisonError::into_inner) = score;
}

/// The configured score, given the original score `base`.
fn score(mode: OomScoreAdj, values: &str, base: i32) -> i32 {
    const SCORES: std::ops::RangeInclusive<i32> = -1000..=1000;
    let value: i32 = values.split(' ').next().and_then(|value| value.parse().ok()).unwrap_or(0);
    let score = match mode {
        OomScoreAdj::No => base,
        OomScoreAdj::Relative => base + value,
        OomScoreAdj::Absolute => value,
    };
    score.clamp(*SCORES.start(), *SCORES.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_counts_and_stays_within_bounds() {
        // Relative to the original score or absolute, and always within the kernel's range.
        let score = |mode, values| score(mode, values, 100);
        assert_eq!(score(OomScoreAdj::No, "5 6 7"), 100);
        assert_eq!(
            [score(OomScoreAdj::Relative, "5 6 7"), score(OomScoreAdj::Relative, "2000 6 7")],
            [105, 1000]
        );
        assert_eq!(
            [score(OomScoreAdj::Absolute, "5 6 7"), score(OomScoreAdj::Absolute, "-2000 6 7")],
            [5, -1000]
        );
    }
}
