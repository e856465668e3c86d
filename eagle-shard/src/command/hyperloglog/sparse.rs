//! The sparse encoding of a HyperLogLog: runs of equal registers, each one or two bytes long.
//!
//! ```text
//! 00llllll            l + 1 registers that are 0      (1 to 64)
//! 01llllll llllllll   l + 1 registers that are 0      (1 to 16384)
//! 1vvvvvll            l + 1 registers that are v + 1  (1 to 4, of 1 to 32)
//! ```
//!
//! The byte format is that of Redis. Two adjacent runs of one nonzero value are always too long to
//! be joined, so an update only has to re-encode the register's run and its two neighbours.

use std::ops::Range;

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

    /// The number of bytes that [`Self::write`] appends.
    fn encoded_len(self) -> usize {
        usize::from(self.len > 0) + usize::from(self.len > SHORT_ZEROS_MAX)
    }

    /// Appends the following run to this one, if one byte can hold both. Returns whether it did.
    fn try_join(&mut self, next: Self) -> bool {
        let fits = self.value == next.value && self.len + next.len <= VALUES_MAX;
        self.len += if fits { next.len } else { 0 };
        fits
    }

    /// Encodes the run. An empty run takes no bytes.
    fn write(self, out: &mut SmallVec<u8, 16>) {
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
    let window = RunWindow::around(sketch, update.register)?;
    if window.run.value >= update.value {
        return Some(RaiseResult::Unchanged);
    }
    let parts = window.parts_with(update.value);
    // The limit applies before runs are joined, so that a sketch turns dense when Redis' does.
    let parts_bytes: usize = parts.iter().map(|part| part.encoded_len()).sum();
    if parts_bytes > window.run_bytes + bytes_max.saturating_sub(sketch.len()) {
        return Some(RaiseResult::NeedsDense);
    }
    let runs = window.previous.into_iter().chain(parts).chain(window.next);
    sketch.splice(window.bytes, encode(runs));
    Some(RaiseResult::Changed)
}

/// The decoded run of one register, with its neighbours.
struct RunWindow {
    previous: Option<RegisterRun>,
    run: RegisterRun,
    next: Option<RegisterRun>,
    /// The position of the register in `run`.
    offset: usize,
    /// The stored size of `run`.
    run_bytes: usize,
    /// Where all three are in the sketch.
    bytes: Range<usize>,
}

impl RunWindow {
    /// `None` if the runs end before the register.
    fn around(sketch: &[u8], register: usize) -> Option<Self> {
        let (mut passed, mut offset) = (HEADER_BYTES..HEADER_BYTES, register);
        loop {
            let (run, run_bytes) = RegisterRun::read(&sketch[passed.end..])?;
            let end = passed.end + run_bytes;
            if offset < run.len {
                let (next, next_bytes) = RegisterRun::read(&sketch[end..]).unzip();
                let bytes = passed.start..end + next_bytes.unwrap_or(0);
                let previous = RegisterRun::read(&sketch[passed]).map(|(run, _)| run);
                return Some(Self { previous, run, next, offset, run_bytes, bytes });
            }
            (passed, offset) = (passed.end..end, offset - run.len);
        }
    }

    /// What becomes of `run` if the register has this value. The outer parts may be empty.
    fn parts_with(&self, value: u8) -> [RegisterRun; 3] {
        let kept = |len| RegisterRun { len, ..self.run };
        [kept(self.offset), RegisterRun { value, len: 1 }, kept(self.run.len - self.offset - 1)]
    }
}

/// Encodes runs, and joins adjacent ones where possible.
fn encode(runs: impl Iterator<Item = RegisterRun>) -> SmallVec<u8, 16> {
    let (mut out, mut open) = (SmallVec::new(), RegisterRun { value: 0, len: 0 });
    for run in runs.filter(|run| run.len > 0) {
        if !open.try_join(run) {
            std::mem::replace(&mut open, run).write(&mut out);
        }
    }
    open.write(&mut out);
    out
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
