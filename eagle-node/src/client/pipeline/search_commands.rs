//! Translates the commands with which Redis Search replicates a change of its indexes.
//!
//! It uses internal names: with a leading underscore on Redis 8, and with `IFNX` or `IFX` for the
//! variants that succeed if there is nothing to do.

use eagle_resp::{OwnedArgs, number::parse_u64};
use eagle_shard::{command::args::is_keyword, rdb::SearchDefinitions, search::IndexCatalog};

/// A replicated search command, in the terms of EagleDB.
#[derive(Debug)]
pub(super) struct SearchCommand {
    /// The equivalent commands, and the indexes that EagleDB cannot create (`refused`).
    pub(super) definitions: SearchDefinitions,
    /// The start of the error that means that there was nothing to do.
    pub(super) tolerated_error: Option<&'static str>,
}

/// `None` if it is no command that changes search indexes.
pub(super) fn translate(argv: &[&[u8]]) -> Option<SearchCommand> {
    let (name, mut arguments) = argv.split_first()?;
    let (prefix, name) = name.strip_prefix(b"_").unwrap_or(name).split_at_checked(3)?;
    if !is_keyword(prefix, "FT.") {
        return None;
    }
    let has_option = |option| argv.get(2).is_some_and(|given| is_keyword(given, option));
    let keeps_documents = has_option("KEEPDOCS") || has_option("_FORCEKEEPDOCS");
    let (name, dropped) = (name.to_ascii_lowercase(), [*argv.get(1)?, b"DD"]);
    let (name, tolerated_error) = match &name[..] {
        b"create" | b"_createifnx" => ("ft._createifnx", None),
        b"alter" => ("ft.alter", None),
        b"_alterifnx" => ("ft.alter", Some("ERR Duplicate field")),
        b"aliasadd" | b"_aliasaddifnx" | b"aliasupdate" => ("ft.aliasupdate", None),
        b"aliasdel" | b"_aliasdelifx" => ("ft.aliasdel", Some("Alias does not exist")),
        b"synupdate" => ("ft.synupdate", None),
        b"dictadd" => ("ft.dictadd", None),
        b"dictdel" => ("ft.dictdel", None),
        // A temporary index is dropped without locks, so a full sync may already lack it.
        b"dropindex" | b"_dropindexifx" | b"drop" | b"_dropifx" => {
            let deletes_by_default = matches!(&name[..], b"drop" | b"_dropifx");
            let deletes = has_option("DD") || deletes_by_default && !keeps_documents;
            arguments = &dropped[..1 + usize::from(deletes)];
            ("ft.dropindex", Some(UNKNOWN_INDEX))
        }
        // Carries one index in the serialized form of Redis Search.
        b"_restoreifnx" => {
            let [_, version, data] = arguments else { return None };
            let definitions = SearchDefinitions::from_serialized_index(parse_u64(version)?, data)?;
            return Some(SearchCommand { definitions, tolerated_error: None });
        }
        _ => return None,
    };
    let command: OwnedArgs = [name.as_bytes()].iter().chain(arguments).copied().collect();
    let definitions = SearchDefinitions { commands: vec![command], refused: Vec::new() };
    Some(SearchCommand { definitions, tolerated_error })
}

/// The start of the errors for an index that does not exist.
pub(super) const UNKNOWN_INDEX: &str = "Unknown index name";

/// Whether a command creates an index that EagleDB refuses.
pub(super) fn is_refused_index(command: &OwnedArgs) -> bool {
    let args = command.as_args();
    args.get(0) == Some(b"ft._createifnx") && IndexCatalog::default().with_command(args).is_err()
}
