//! `eagle-node snapshot indexes FILE`: prints the search indexes of a snapshot as commands for
//! `redis-cli`, because no snapshot carries them from EagleDB to Redis.
//!
//! `AUX_SEARCH` is the auxiliary field in which EagleDB stores its index definitions as commands.
//! `RdbItem::Search` has those of a Redis, with the ones that EagleDB cannot create in `refused`.

use std::{fs::File, path::Path};

use eagle_resp::{OwnedArgs, words::push_quoted};
use eagle_shard::{
    rdb::{
        AUX_SEARCH,
        snapshot::{KeyContent, RdbError, RdbItem, RdbParser},
    },
    search::IndexCatalog,
};

use crate::{
    datadir::index_definitions::remove_skip_option,
    tool::{ToolError, ToolResult, print_diagnostic},
};

/// Returns the output and the exit code, which is 1 if the commands are incomplete.
pub(super) fn run(path: &Path) -> ToolResult {
    let (lines, refused) = index_commands(super::open(path)?).map_err(|damage| {
        ToolError::new(super::exit_code(&damage), format!("'{}': {damage}", path.display()))
    })?;
    if !refused.is_empty() {
        print_diagnostic(&format!("# Left out: {}", refused.join(", ")));
    }
    Ok((lines, u8::from(!refused.is_empty())))
}

/// The lines that recreate the indexes of a snapshot, and the indexes that are left out.
fn index_commands(file: File) -> Result<(String, Vec<String>), RdbError> {
    let mut snapshot = RdbParser::new(file)?;
    let (mut commands, mut refused) = (Vec::new(), Vec::new());
    loop {
        match snapshot.next()? {
            RdbItem::Aux { name, text } if name == AUX_SEARCH => {
                commands.extend(IndexCatalog::stored_commands(&text).unwrap_or_default());
            }
            RdbItem::Search(definitions) => {
                commands.extend(definitions.commands);
                refused.extend(definitions.refused);
            }
            RdbItem::Module(name) => refused.push(format!("the data of module {name}")),
            RdbItem::Key(key) if key.value == KeyContent::Large => {
                // A large value must be read before the next item. Its commands are discarded.
                snapshot.emit_commands(&mut |_| Ok::<_, RdbError>(()))?;
            }
            RdbItem::End { .. } => return Ok((commands.iter().map(line).collect(), refused)),
            _ => {}
        }
    }
}

/// A stored command under its public name. `SKIPINITIALSCAN` is left out, because the keys are
/// there before the index.
fn line(command: &OwnedArgs) -> String {
    let mut words: Vec<&[u8]> = command.as_args().iter().collect();
    remove_skip_option(&mut words);
    let mut text = match words.first().copied().unwrap_or_default() {
        b"ft._createifnx" => b"FT.CREATE".to_vec(),
        name => name.to_ascii_uppercase(),
    };
    for word in words.iter().skip(1) {
        text.push(b' ');
        if !word.is_empty() && word.iter().all(|at| at.is_ascii_graphic() && !b"\"'\\".contains(at))
        {
            text.extend_from_slice(word);
        } else {
            push_quoted(&mut text, word);
        }
    }
    String::from_utf8_lossy(&text).into_owned() + "\n"
}
