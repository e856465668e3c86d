//! Splits the keys of a command by shard. A *part* is one shard's share of the command.

use eagle_resp::{ArgRange, Args};
use eagle_shard::{dash::HashedKey, spec::CommandSpec};

use crate::origin::CoreId;

/// The parts of a command, in the order of their first keys. Its vectors can be reused.
#[derive(Debug, Default)]
pub(crate) struct KeySplit {
    /// For each key, the number of its part.
    pub(crate) key_parts: Vec<u16>,
    /// The core of each part.
    pub(crate) cores: Vec<CoreId>,
    /// The parts, by core.
    pub(crate) parts: Vec<CommandPart>,
}

/// A shard's part of a command.
#[derive(Debug, Default)]
pub(crate) struct CommandPart {
    number: u16,
    /// Its arguments, as ranges of the command's.
    pub(crate) ranges: Vec<ArgRange>,
    pub(crate) hashes: Vec<HashedKey>,
}

impl KeySplit {
    /// Gives each core the whole command, which has no keys.
    pub(crate) fn broadcast(&mut self, args: Args<'_>, cores: u16) {
        let part =
            |number| CommandPart { number, ranges: args.ranges().to_vec(), hashes: Vec::new() };
        self.cores = (0..cores).map(CoreId).collect();
        self.parts = (0..cores).map(part).collect();
    }

    /// Splits a command with these `keys` into commands of `part_spec`. Each gets as many arguments
    /// per key and after the last key (the path of `JSON.MGET`) as that takes.
    pub(crate) fn fill(
        &mut self,
        (spec, args): (&CommandSpec, Args<'_>),
        keys: impl Iterator<Item = (CoreId, HashedKey)>,
        part_spec: &CommandSpec,
    ) {
        self.key_parts.clear();
        self.cores.drain(..).for_each(|core| self.parts[core.index()].hashes.clear());
        let (layout, ranges) = (&part_spec.keys[0], args.ranges());
        for (index, (core, hashed)) in spec.key_indices(args).zip(keys) {
            if self.parts.len() <= core.index() {
                self.parts.resize_with(core.index() + 1, CommandPart::default);
            }
            let part = &mut self.parts[core.index()];
            if part.hashes.is_empty() {
                part.number = self.cores.len() as u16;
                part.ranges.clear();
                part.ranges.push(ranges[0]);
                self.cores.push(core);
            }
            part.hashes.push(hashed);
            ranges[index..][..layout.step.into()].iter().for_each(|arg| part.ranges.push(*arg));
            self.key_parts.push(part.number);
        }
        for arg in &ranges[layout.trailing_args(args.len())] {
            self.cores.iter().for_each(|core| self.parts[core.index()].ranges.push(*arg));
        }
    }
}
