//! `eagle-node snapshot verify FILE` and `eagle-node snapshot info FILE`: read a whole Redis,
//! Valkey or EagleDB snapshot, and report whether it is intact and what it contains.
//!
//! | code | the file |
//! | --- | --- |
//! | 0 | is sound |
//! | 1 | is damaged; the offset is reported |
//! | 2 | cannot be read, or is not a snapshot |

use std::{collections::BTreeMap, fmt::Write as _, fs::File, path::PathBuf};

use clap::{Parser, Subcommand};
use eagle_shard::rdb::snapshot::{Damage, Item, Snapshot, Value, Why};
use serde::Serialize;

/// Inspects a snapshot of Redis, Valkey or EagleDB.
#[derive(Parser)]
#[command(name = "eagle-node snapshot")]
struct Arguments {
    #[command(subcommand)]
    wanted: Wanted,
}

#[derive(Subcommand)]
enum Wanted {
    /// Checks whether the file is sound: exit code 0 if it is, 1 if it is damaged, 2 if it is not a
    /// snapshot.
    Verify(Named),
    /// Shows what the file contains.
    Info(Named),
}

#[derive(clap::Args)]
struct Named {
    /// The snapshot.
    file: PathBuf,
    /// Prints JSON.
    #[arg(long)]
    json: bool,
}

/// The report for a snapshot.
#[derive(Debug, Default, Serialize)]
struct Findings {
    version: u32,
    bytes: u64,
    has_checksum: bool,
    /// The AUX fields, in which the server that wrote it describes itself.
    facts: BTreeMap<String, String>,
    /// By database and type.
    databases: BTreeMap<u64, BTreeMap<String, KeysOfType>>,
    libraries: u64,
    /// Data that EagleDB has no type for, by the name of its module or type.
    unknown: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    damage: Option<SnapshotDamage>,
}

/// Keys of one type in one database.
#[derive(Debug, Default, Serialize)]
struct KeysOfType {
    keys: u64,
    expiring: u64,
    /// Bytes in the file, including the key names.
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct SnapshotDamage {
    offset: u64,
    what: String,
}

/// Runs the subcommand with the arguments after its name. Returns the output and the exit code.
#[must_use]
pub fn run(arguments: &[String]) -> (String, u8) {
    let words = std::iter::once("eagle-node snapshot").chain(arguments.iter().map(String::as_str));
    let arguments = match Arguments::try_parse_from(words) {
        Ok(arguments) => arguments,
        Err(error) => return (error.to_string(), if error.use_stderr() { 2 } else { 0 }),
    };
    let (Wanted::Verify(named) | Wanted::Info(named)) = &arguments.wanted;
    let path = named.file.display();
    let file = match File::open(&named.file) {
        Ok(file) => file,
        Err(error) => return (format!("'{path}' cannot be read: {error}\n"), 2),
    };
    let mut findings = Findings::default();
    let damage = look(file, &mut findings).err();
    let code = match &damage {
        None => 0,
        Some(Damage { why: Why::Foreign | Why::Version(_) | Why::Unreadable(_), .. }) => 2,
        Some(_) => 1,
    };
    findings.damage = damage
        .as_ref()
        .map(|damage| SnapshotDamage { offset: damage.offset, what: damage.to_string() });
    if named.json {
        let text = serde_json::to_string_pretty(&findings).expect("plain data");
        return (text + "\n", code);
    }
    let mut text = match (&damage, findings.has_checksum) {
        (Some(damage), _) => format!("'{path}': {damage}\n"),
        (None, true) => {
            format!("'{path}' is sound: all of it was read, and its checksum is right\n")
        }
        (None, false) => format!("'{path}' was read to its end. It has no checksum\n"),
    };
    if matches!(arguments.wanted, Wanted::Info(_)) {
        describe(&findings, &mut text);
    }
    (text, code)
}

fn look(file: File, findings: &mut Findings) -> Result<(), Damage> {
    let mut snapshot = Snapshot::new(file)?;
    findings.version = snapshot.version();
    let mut database = 0;
    loop {
        let begin = snapshot.offset();
        match snapshot.next()? {
            Item::Fact { name, text } => {
                let [name, text] = [name, text].map(|bytes| bytes.escape_ascii().to_string());
                findings.facts.insert(name, text);
            }
            Item::Database(number) => database = number,
            Item::Library(_) => findings.libraries += 1,
            Item::Module(name) => *findings.unknown.entry(name).or_default() += 1,
            Item::Key(key) => {
                match key.value {
                    Value::Large => snapshot.requests(&mut |_| Ok::<_, Damage>(()))?,
                    Value::Foreign(what) => {
                        let name = what.strip_prefix("module ").unwrap_or(&what).to_owned();
                        *findings.unknown.entry(name).or_default() += 1;
                    }
                    Value::Payload(_) | Value::Empty => {}
                }
                let kinds = findings.databases.entry(database).or_default();
                let kind = kinds.entry(key.kind.to_owned()).or_default();
                kind.keys += 1;
                kind.expiring += u64::from(key.expiry.is_some());
                kind.bytes += snapshot.offset() - begin;
            }
            Item::End { is_summed } => {
                (findings.has_checksum, findings.bytes) = (is_summed, snapshot.offset());
                return Ok(());
            }
        }
    }
}

fn describe(findings: &Findings, text: &mut String) {
    let _ = writeln!(text, "format version  {}", findings.version);
    for (name, value) in findings.facts.iter().filter(|(_, value)| value.len() < 100) {
        let _ = writeln!(text, "{name:<15} {value}");
    }
    let _ = writeln!(text, "libraries       {}", findings.libraries);
    for (name, count) in &findings.unknown {
        let _ = writeln!(text, "unknown         {count} of {name}");
    }
    let _ = writeln!(
        text,
        "\n{:>8}  {:<7} {:>12} {:>12} {:>15}",
        "database", "type", "keys", "expiring", "bytes"
    );
    for (database, kinds) in &findings.databases {
        for (name, kind) in kinds {
            let KeysOfType { keys, expiring, bytes } = kind;
            let _ =
                writeln!(text, "{database:>8}  {name:<7} {keys:>12} {expiring:>12} {bytes:>15}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_described_and_its_damage_is_placed() {
        // Two keys in two databases, without a checksum. A truncated file ends too early, and
        // another file is not a snapshot.
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("some.rdb");
        let bytes = b"REDIS0011\xfe\x00\x00\x01a\x01b\xfe\x03\xfc\x00\x01\x02\x03\x04\x05\x00\x00\x01\x01l\x01\x01x\xff\0\0\0\0\0\0\0\0";
        let run_on = |bytes: &[u8], command: &str| {
            std::fs::write(&path, bytes).expect("written");
            run(&[command.to_owned(), path.display().to_string()])
        };
        let (text, code) = run_on(bytes, "info");
        assert_eq!(code, 0, "{text}");
        assert!(text.contains("       0  string             1            0"), "{text}");
        assert!(text.contains("       3  list               1            1"), "{text}");
        let (text, code) = run_on(&bytes[..30], "verify");
        assert!(code == 1 && text.contains("(at byte 30)"), "{code} {text}");
        assert_eq!(run_on(b"hello", "verify").1, 2);
    }
}
