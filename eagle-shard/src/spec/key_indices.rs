//! Finds the keys among the arguments of a command.

use std::ops::Range;

use eagle_resp::Args;

use super::{CommandSpec, KeySpec};

/// The index of `MIGRATE`'s option `KEYS`, if the key at `key_index` is empty. A user or a password
/// may have that name too, so options are parsed one by one.
pub(super) fn migrate_keys_option(args: Args<'_>, key_index: usize) -> Option<usize> {
    args.get(key_index).filter(|key| key.is_empty())?;
    // The database and the timeout precede the options.
    let mut at = key_index + 3;
    loop {
        at += match args.get(at)? {
            arg if arg.eq_ignore_ascii_case(b"KEYS") => return Some(at),
            arg if arg.eq_ignore_ascii_case(b"AUTH") => 2,
            arg if arg.eq_ignore_ascii_case(b"AUTH2") => 3,
            _ => 1,
        };
    }
}

impl CommandSpec {
    /// Indices of all keys among the arguments, in the order of the key specifications.
    #[inline]
    pub fn key_indices<'a>(&'a self, args: Args<'a>) -> impl Iterator<Item = usize> + 'a {
        // `flat_map` costs several times as much for each key.
        let (mut specs, mut range, mut step) = (self.keys.iter(), 0..0, 0);
        std::iter::from_fn(move || {
            while range.start >= range.end {
                let spec = specs.next()?;
                (range, step) = (spec.range(args), usize::from(spec.step));
            }
            range.start += step;
            Some(range.start - step)
        })
    }
}

impl KeySpec {
    /// The indices of these keys among the arguments of a command.
    #[inline]
    pub fn indices(&self, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let (mut range, step) = (self.range(args), usize::from(self.step));
        // `step_by` would divide.
        std::iter::from_fn(move || {
            let index = range.start;
            range.start += step;
            (index < range.end).then_some(index)
        })
    }

    /// The arguments from the first key to the last.
    #[inline]
    fn range(&self, args: Args<'_>) -> Range<usize> {
        let first = usize::from(self.first);
        match usize::try_from(self.last) {
            Ok(last) => first..args.len().min(first + last + 1),
            Err(_) => self.variable_range(args),
        }
    }
}
