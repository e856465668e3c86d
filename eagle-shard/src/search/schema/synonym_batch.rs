//! Combines many `FT.SYNUPDATE` commands into one, for loading a snapshot.
//!
//! Each command copies and stores the whole *catalog* (all index definitions of the node), so one
//! for each synonym would take quadratic time. A batch is an `FT.SYNUPDATE` for a reserved group,
//! followed by three arguments for each synonym: its group, whether it applies to existing
//! documents, and the word. Batches are never stored or propagated, because earlier releases would
//! take them for words.

use eagle_resp::{Args, OwnedArgs};

use super::catalog::IndexCatalog;
use crate::call::is_keyword;

/// The group name that marks a batch.
pub(super) const BATCH_GROUP: &[u8] = b"\0batch of synonyms\0";
/// The flag of a synonym that applies to existing documents.
pub(super) const REINDEXES: &[u8] = b"1";
/// The number of arguments from which a batch takes no further command.
const BATCH_ARGS_MAX: usize = 300_000;

fn is_batch(args: Args<'_>) -> bool {
    args.get(0).is_some_and(|name| is_keyword(name, "FT.SYNUPDATE"))
        && args.get(2) == Some(BATCH_GROUP)
}

impl IndexCatalog {
    /// The same commands, with each run of `FT.SYNUPDATE` for one index combined.
    #[must_use]
    pub fn batch_synonyms(commands: &[OwnedArgs]) -> Vec<OwnedArgs> {
        let mut batched: Vec<OwnedArgs> = Vec::new();
        for command in commands {
            let args = command.as_args();
            if args.len() < 4 || !is_keyword(&args[0], "FT.SYNUPDATE") {
                batched.push(command.clone());
                continue;
            }
            let continues = batched.last().map(OwnedArgs::as_args).is_some_and(|last| {
                is_batch(last) && last[1] == args[1] && last.len() < BATCH_ARGS_MAX
            });
            let mut batch = (batched.pop_if(|_| continues))
                .unwrap_or_else(|| [&args[0], &args[1], BATCH_GROUP].into_iter().collect());
            let skips = is_keyword(&args[3], "SKIPINITIALSCAN");
            for word in args.iter().skip(3 + usize::from(skips)) {
                let synonym = [&args[2], if skips { b"0" } else { REINDEXES }, word];
                synonym.into_iter().for_each(|arg| batch.push(arg));
            }
            batched.push(batch);
        }
        batched
    }

    /// The commands that a batch stands for, one for each synonym. `None` if it is no batch.
    #[must_use]
    pub fn split_synonym_batch(args: Args<'_>) -> Option<Vec<Vec<&[u8]>>> {
        let parts: Vec<&[u8]> = is_batch(args).then(|| args.iter().collect())?;
        let commands = parts[3..].as_chunks().0.iter().map(|[group, flag, word]| {
            let skip = (*flag != REINDEXES).then_some(&b"SKIPINITIALSCAN"[..]);
            [&b"ft.synupdate"[..], parts[1], group].into_iter().chain(skip).chain([*word]).collect()
        });
        Some(commands.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(commands: &[OwnedArgs]) -> IndexCatalog {
        let after = |catalog: IndexCatalog, command: &OwnedArgs| {
            catalog.with_command(command.as_args()).expect("it is valid").0
        };
        commands.iter().fold(IndexCatalog::default(), after)
    }

    #[test]
    fn a_batch_defines_the_same_synonyms() {
        // Each index takes one command for all its synonyms, and splitting it gives them back.
        let lines = [
            "ft.create a SCHEMA t TEXT",
            "ft.create b SCHEMA t TEXT",
            "ft.synupdate a sky hawk eagle",
            "ft.synupdate a birds SKIPINITIALSCAN kite hawk",
            "ft.synupdate b sea ocean sea",
        ];
        let catalog = apply(&lines.map(|line| line.split(' ').map(str::as_bytes).collect()));
        let batched = IndexCatalog::batch_synonyms(&catalog.commands());
        assert_eq!((batched.len(), apply(&batched).dump()), (4, catalog.dump()));
        let split = batched.iter().flat_map(|command| {
            let args = command.as_args();
            IndexCatalog::split_synonym_batch(args).unwrap_or_else(|| vec![args.iter().collect()])
        });
        let split: Vec<OwnedArgs> = split.map(|parts| parts.into_iter().collect()).collect();
        assert_eq!((split.len(), apply(&split).dump()), (8, catalog.dump()));
    }
}
