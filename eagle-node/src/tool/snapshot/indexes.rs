//! `eagle-node snapshot indexes FILE`: prints the search indexes of a snapshot as commands for
//! `redis-cli`, because no snapshot carries them from EagleDB to Redis.
//!
//! `AUX_SEARCH` is the auxiliary field in which EagleDB stores its index definitions as commands.
//! `RdbItem::Search` has those of a Redis, with the ones that EagleDB cannot create in `refused`.

use std::{fs::File, path::Path};

use eagle_resp::{OwnedArgs, number::parse_u64, words::push_quoted};
use eagle_shard::{
    command::args::is_keyword,
    rdb::{
        AUX_SEARCH,
        snapshot::{KeyContent, RdbError, RdbItem, RdbParser},
    },
    search::IndexCatalog,
};

use crate::tool::{ToolError, ToolResult, print_diagnostic};

/// Options of `FT.CREATE` that are followed by one value, and by a counted list.
const VALUE_OPTIONS: &str =
    "ON FILTER LANGUAGE LANGUAGE_FIELD SCORE SCORE_FIELD PAYLOAD_FIELD INDEXALL TEMPORARY";
const LIST_OPTIONS: &str = "PREFIX STOPWORDS";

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
    let mut text = match words.first().copied().unwrap_or_default() {
        b"ft._createifnx" => {
            remove_skip_option(&mut words);
            b"FT.CREATE".to_vec()
        }
        b"ft.synupdate" if words.len() > 4 && is_keyword(words[3], "SKIPINITIALSCAN") => {
            words.remove(3);
            b"FT.SYNUPDATE".to_vec()
        }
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

fn remove_skip_option(create: &mut Vec<&[u8]>) {
    let is_among = |word: &[u8], known: &str| known.split(' ').any(|known| is_keyword(word, known));
    let mut at = 2;
    while let Some(word) = create.get(at).filter(|word| !is_keyword(word, "SCHEMA")) {
        if is_keyword(word, "SKIPINITIALSCAN") {
            create.remove(at);
        } else if is_among(word, LIST_OPTIONS) {
            let count = create.get(at + 1).and_then(|count| parse_u64(count)).unwrap_or(0);
            at = at.saturating_add(2).saturating_add(count as usize);
        } else {
            at += 1 + usize::from(is_among(word, VALUE_OPTIONS));
        }
    }
}
