//! `eagle-node snapshot split FILE REST COMMANDS`: takes the keys whose values Redis cannot load
//! out of a snapshot, and writes the commands that create them there.

use std::{
    error::Error,
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Write},
    path::Path,
};

use eagle_resp::encode;
use eagle_shard::{
    rdb::{
        self, RdbValue,
        format::{AUX_BLOCK, AUX_BLOCKS},
        snapshot::{KeyContent, RdbError, RdbItem, RdbKey, RdbParser},
    },
    types::TYPES,
};

use crate::tool::{ToolError, ToolResult};

/// The end of an RDB file that has no checksum.
const END: &[u8] = b"\xff\0\0\0\0\0\0\0\0";

pub(super) fn run(file: &Path, rest: &Path, commands: &Path) -> ToolResult {
    let mut created = Vec::new();
    match split(file, [rest, commands], &mut created) {
        Ok(keys) => Ok((format!("'{}' creates {keys} keys\n", commands.display()), 0)),
        Err(error) => {
            // Redis would accept the first part of the commands.
            created.into_iter().for_each(|path| drop(fs::remove_file(path)));
            let code = error.downcast_ref().map_or(2, super::exit_code);
            Err(ToolError::new(code, format!("'{}' was not split: {error}", file.display())))
        }
    }
}

fn split<'p>(
    file: &Path,
    [rest, commands]: [&'p Path; 2],
    created: &mut Vec<&'p Path>,
) -> Result<u64, Box<dyn Error>> {
    let (mut snapshot, mut input) =
        (RdbParser::new(File::open(file)?)?, BufReader::new(File::open(file)?));
    let mut create = |path: &'p Path| {
        File::create_new(path)
            .inspect(|_| created.push(path))
            .map(BufWriter::new)
            .map_err(|error| format!("'{}': {error}", path.display()))
    };
    let (mut rest, mut commands, mut keys) = (create(rest)?, create(commands)?, 0);
    io::copy(&mut input.by_ref().take(snapshot.offset()), &mut rest)?;
    loop {
        let start = snapshot.offset();
        let is_kept = match snapshot.next()? {
            // The checksums of the blocks would be wrong.
            RdbItem::Aux { name, .. } => name != AUX_BLOCK && name != AUX_BLOCKS,
            RdbItem::Database(number) => {
                commands.write_all(&encode(&[b"SELECT", number.to_string().as_bytes()]))?;
                true
            }
            RdbItem::Key(key) => {
                let is_exported = export(&key, &mut snapshot, &mut commands)?;
                keys += u64::from(is_exported);
                !is_exported
            }
            RdbItem::End { .. } => break,
            _ => true,
        };
        let out: &mut dyn Write = if is_kept { &mut rest } else { &mut io::sink() };
        io::copy(&mut input.by_ref().take(snapshot.offset() - start), out)?;
    }
    rest.write_all(END)?;
    rest.flush()?;
    commands.flush()?;
    Ok(keys)
}

/// Writes the commands for a key if it needs them, and returns whether it does.
fn export(
    key: &RdbKey,
    snapshot: &mut RdbParser<File>,
    out: &mut impl Write,
) -> Result<bool, Box<dyn Error>> {
    let data_type = TYPES.iter().find(|data_type| data_type.name() == key.kind);
    let Some(format) = data_type.and_then(|data_type| data_type.own_format()) else {
        if key.value == KeyContent::Large {
            snapshot.emit_commands(&mut |_| Ok::<_, RdbError>(()))?;
        }
        return Ok(false);
    };
    let failure = || format!("no commands can create '{}'", key.name.escape_ascii());
    out.write_all(&encode(&[b"DEL", &key.name]))?;
    let mut export_chunk = |payload: &[u8]| -> Result<(), Box<dyn Error>> {
        let Ok(RdbValue::Module(_, entries)) = rdb::load(payload) else {
            return Err(failure().into());
        };
        let mut commands = Vec::new();
        (format.export)(&key.name, &entries, &mut |args| commands.extend(encode(args)))
            .ok_or_else(failure)?;
        Ok(out.write_all(&commands)?)
    };
    match &key.value {
        KeyContent::Payload(payload) => export_chunk(payload)?,
        KeyContent::Large => snapshot.emit_commands(&mut |argv| export_chunk(argv[2]))?,
        KeyContent::Unsupported(_) | KeyContent::Empty => return Err(failure().into()),
    }
    if let Some(time) = key.expiry {
        out.write_all(&encode(&[b"PEXPIREAT", &key.name, time.0.to_string().as_bytes()]))?;
    }
    Ok(true)
}
