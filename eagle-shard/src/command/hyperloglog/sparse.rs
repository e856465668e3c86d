//! The sparse encoding of a HyperLogLog: runs of equal registers, each one or two bytes long.
//!
//! ```text
//! 00llllll            l + 1 registers that are 0      (1 to 64)
//! 01llllll llllllll   l + 1 registers that are 0      (1 to 16384)
//! 1vvvvvll            l + 1 registers that are v + 1  (1 to 4, of 1 to 32)
//! ```
//!
//! Runs are split and merged in the same order as in Redis, so both servers write the same bytes
//! for the same elements.

use smallvec::SmallVec;

use super::{
    estimate::{REGISTERS, RegisterUpdate},
    sketch::HEADER_BYTES,
};

const LONG_ZEROS: u8 = 0x40;
const VALUES: u8 = 0x80;
const SHORT_ZEROS_MAX: usize = 64;
const VALUES_MAX: usize = 4;
/// The highest register value that a run can hold.
const VALUE_MAX: u8 = 32;
/// The number of runs that are checked for merging after a change.
const MERGE_SCAN_MAX: usize = 5;

/// Consecutive registers with the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RegisterRun {
    pub(super) value: u8,
    pub(super) len: usize,
}

/// The result of raising a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RaiseResult {
    /// It already had at least that value.
    Unchanged,
    Changed,
    /// It needs the dense encoding. Nothing was changed.
    NeedsDense,
}

impl RegisterRun {
    /// Decodes the first run, and returns it with its size in bytes. `None` if it is truncated.
    fn read(bytes: &[u8]) -> Option<(Self, usize)> {
        let first = *bytes.first()?;
        Some(if first & VALUES != 0 {
            (Self { value: (first >> 2 & 0x1f) + 1, len: usize::from(first & 3) + 1 }, 1)
        } else if first & LONG_ZEROS != 0 {
            let len = usize::from(first & 0x3f) << 8 | usize::from(*bytes.get(1)?);
            (Self { value: 0, len: len + 1 }, 2)
        } else {
            (Self { value: 0, len: usize::from(first) + 1 }, 1)
        })
    }

    /// Encodes the run. An empty run takes no bytes.
    fn write(self, out: &mut SmallVec<[u8; 5]>) {
        let Some(len) = self.len.checked_sub(1) else { return };
        match self.value {
            0 if self.len <= SHORT_ZEROS_MAX => out.push(len as u8),
            0 => out.extend([LONG_ZEROS | (len >> 8) as u8, len as u8]),
            value => out.push(VALUES | (value - 1) << 2 | len as u8),
        }
    }
}

/// All registers as one run of zeros.
pub(super) const EMPTY: [u8; 2] =
    [LONG_ZEROS | ((REGISTERS - 1) >> 8) as u8, (REGISTERS - 1) as u8];

/// Calls `visit` with each run and whether it has the long form. `None` unless the runs cover
/// exactly all registers.
pub(super) fn for_each(
    mut runs: &[u8],
    mut visit: impl FnMut(usize, RegisterRun, bool),
) -> Option<()> {
    let mut first = 0;
    while !runs.is_empty() {
        let (run, bytes) = RegisterRun::read(runs)?;
        if first + run.len > REGISTERS {
            return None;
        }
        visit(first, run, bytes == 2);
        first += run.len;
        runs = &runs[bytes..];
    }
    (first == REGISTERS).then_some(())
}

/// Raises a register of a sketch, which may grow to `bytes_max`. `None` if its runs end before that
/// register.
pub(super) fn raise(
    sketch: &mut Vec<u8>,
    update: RegisterUpdate,
    bytes_max: usize,
) -> Option<RaiseResult> {
    if update.value > VALUE_MAX {
        return Some(RaiseResult::NeedsDense);
    }
    let (mut before, mut at, mut first) = (HEADER_BYTES, HEADER_BYTES, 0);
    let (run, bytes) = loop {
        let (run, bytes) = RegisterRun::read(&sketch[at..])?;
        if update.register < first + run.len {
            break (run, bytes);
        }
        (before, at, first) = (at, at + bytes, first + run.len);
    };
    if run.value >= update.value {
        return Some(RaiseResult::Unchanged);
    }
    let mut split = SmallVec::new();
    let left = update.register - first;
    RegisterRun { len: left, ..run }.write(&mut split);
    RegisterRun { value: update.value, len: 1 }.write(&mut split);
    RegisterRun { len: run.len - left - 1, ..run }.write(&mut split);
    if split.len() > bytes && sketch.len() + split.len() - bytes > bytes_max {
        return Some(RaiseResult::NeedsDense);
    }
    sketch.splice(at..at + bytes, split);
    merge_runs(sketch, before);
    Some(RaiseResult::Changed)
}

/// Merges adjacent runs of the same value from `at` on.
fn merge_runs(sketch: &mut Vec<u8>, mut at: usize) {
    for _ in 0..MERGE_SCAN_MAX {
        let Some((run, bytes)) = RegisterRun::read(&sketch[at..]) else { return };
        let next = RegisterRun::read(&sketch[at + bytes..]).map(|(next, _)| next);
        match next {
            Some(next)
                if run.value > 0 && next.value == run.value && run.len + next.len <= VALUES_MAX =>
            {
                sketch[at] += next.len as u8;
                sketch.remove(at + 1);
            }
            _ => at += bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_read_as_they_were_written() {
        // The bounds of each form, and truncated input.
        for run in [(0, 1), (0, 64), (0, 65), (0, REGISTERS), (1, 1), (1, 4), (32, 1), (32, 4)] {
            let run = RegisterRun { value: run.0, len: run.1 };
            let mut bytes = SmallVec::new();
            run.write(&mut bytes);
            assert_eq!(RegisterRun::read(&bytes), Some((run, bytes.len())));
        }
        assert_eq!(RegisterRun::read(&[LONG_ZEROS]), None);
        assert_eq!(RegisterRun::read(&[]), None);
    }

    #[test]
    fn neighbours_of_the_same_value_become_one_run() {
        // Registers 1, 3 and 2 are raised to 5; then 2 gets higher and the run is split again.
        let mut sketch = [&[0; HEADER_BYTES][..], &EMPTY].concat();
        let mut raise = |register, value| {
            assert_eq!(
                raise(&mut sketch, RegisterUpdate { register, value }, 100),
                Some(RaiseResult::Changed)
            );
            let mut runs = Vec::new();
            for_each(&sketch[HEADER_BYTES..], |_, run, _| runs.push((run.value, run.len))).unwrap();
            runs
        };
        assert_eq!(raise(1, 5), [(0, 1), (5, 1), (0, REGISTERS - 2)]);
        assert_eq!(raise(3, 5), [(0, 1), (5, 1), (0, 1), (5, 1), (0, REGISTERS - 4)]);
        assert_eq!(raise(2, 5), [(0, 1), (5, 3), (0, REGISTERS - 4)]);
        assert_eq!(raise(2, 6), [(0, 1), (5, 1), (6, 1), (5, 1), (0, REGISTERS - 4)]);
    }
}
