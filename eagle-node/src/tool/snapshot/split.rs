//! `eagle-node snapshot split FILE REST COMMANDS`: takes the keys whose values Redis cannot load
//! out of a snapshot, and writes the commands that create them there.

use std::{
    error::Error,
    fs::File,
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
    spec::RedisSupport,
};

/// The end of an RDB file that has no checksum.
const END: &[u8] = b"\xff\0\0\0\0\0\0\0\0";

/// Returns the output and the exit code.
pub(super) fn run(file: &Path, rest: &Path, commands: &Path) -> (String, u8) {
    match split(file, rest, commands) {
        Ok(keys) => (format!("'{}' creates {keys} keys\n", commands.display()), 0),
        Err(error) => {
            let code = error.downcast_ref().map_or(2, super::exit_code);
            (format!("'{}' was not split: {error}\n", file.display()), code)
        }
    }
}

fn split(file: &Path, rest: &Path, commands: &Path) -> Result<u64, Box<dyn Error>> {
    let (mut snapshot, mut input) =
        (RdbParser::new(File::open(file)?)?, BufReader::new(File::open(file)?));
    let create = |path: &Path| {
        File::create_new(path)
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
            RdbItem::Key(key) if key.value == KeyContent::Large => {
                snapshot.emit_commands(&mut |_| Ok::<_, RdbError>(()))?;
                true
            }
            RdbItem::Key(key) => {
                let is_exported = export(&key, &mut commands)?;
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
fn export(key: &RdbKey, out: &mut impl Write) -> Result<bool, Box<dyn Error>> {
    let KeyContent::Payload(payload) = &key.value else { return Ok(false) };
    let support = rdb::registered_type(payload).map(|data_type| data_type.in_redis);
    let Some(RedisSupport::ModuleCommands(_, export)) = support else { return Ok(false) };
    let mut written = Ok(true);
    let mut emit = |args: &[&[u8]]| {
        if let Err(error) = out.write_all(&encode(args)) {
            written = Err(error.into());
        }
    };
    emit(&[b"DEL", &key.name]);
    let exported = match rdb::load(payload) {
        Ok(RdbValue::Module(_, entries)) => export(&key.name, &entries, &mut emit),
        _ => None,
    };
    exported.ok_or_else(|| format!("no commands can create '{}'", key.name.escape_ascii()))?;
    if let Some(time) = key.expiry {
        emit(&[b"PEXPIREAT", &key.name, time.0.to_string().as_bytes()]);
    }
    written
}
