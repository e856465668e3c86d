//! `eagle-node snapshot verify FILE` and `eagle-node snapshot info FILE`: read a whole Redis,
//! Valkey or EagleDB snapshot, and report whether it is intact and what it contains.
//!
//! | code | the file |
//! | --- | --- |
//! | 0 | is sound; what would stop an import is listed |
//! | 1 | is damaged; the offset is reported |
//! | 2 | cannot be read, or is not a snapshot |

mod indexes;
mod split;

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs::File,
    path::{Path, PathBuf},
};

use clap::Subcommand;
use eagle_shard::rdb::{
    self, DecodeError,
    snapshot::{KeyContent, RdbError, RdbErrorKind, RdbItem, RdbParser},
};
use serde::Serialize;

use super::ToolResult;
use crate::{
    config::Config,
    core::metrics::prefixes::{PrefixRow, PrefixTable, PrefixUsage},
    import::refused::refusals,
    script::library::{LibraryOrigin, LibrarySet},
};

#[derive(Subcommand)]
pub(super) enum SnapshotAction {
    /// Checks whether the file is sound, and lists all data that would stop an import.
    Verify(FileArgs),
    /// Shows what the file contains.
    Info(FileArgs),
    /// Prints the search indexes, aliases, synonyms and dictionaries as commands for redis-cli.
    Indexes {
        /// The snapshot.
        file: PathBuf,
    },
    /// Takes out the keys that Redis cannot load, such as vector sets, and writes them as commands.
    Split {
        /// The snapshot.
        file: PathBuf,
        /// The new snapshot with all other data.
        rest: PathBuf,
        /// The new file of commands, for redis-cli --pipe.
        commands: PathBuf,
    },
}

#[derive(clap::Args)]
pub(super) struct FileArgs {
    /// The snapshot.
    file: PathBuf,
    /// Prints JSON.
    #[arg(long)]
    json: bool,
}

/// The report for a snapshot.
#[derive(Debug, Default, Serialize)]
struct SnapshotReport {
    version: u32,
    bytes: u64,
    has_checksum: bool,
    /// The AUX fields, in which the server that wrote it describes itself.
    facts: BTreeMap<String, String>,
    /// By database and type.
    databases: BTreeMap<u64, BTreeMap<String, KeysOfType>>,
    /// By key prefix, with the bytes in the file. Only for `info`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    prefixes: Vec<PrefixRow>,
    libraries: u64,
    /// Data that EagleDB cannot load, by the name of its module or type.
    unknown: BTreeMap<String, u64>,
    /// All that would stop an import with the default settings, each with its reason.
    refused: Vec<String>,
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

pub(super) fn run(action: &SnapshotAction) -> ToolResult {
    let file_args = match action {
        SnapshotAction::Verify(file_args) | SnapshotAction::Info(file_args) => file_args,
        SnapshotAction::Indexes { file } => return indexes::run(file),
        SnapshotAction::Split { file, rest, commands } => return split::run(file, rest, commands),
    };
    let path = file_args.file.display();
    let file = open(&file_args.file)?;
    let mut report = SnapshotReport::default();
    let is_info = matches!(action, SnapshotAction::Info(_));
    let mut prefixes = PrefixTable::default();
    let damage = scan(file, &mut report, is_info.then_some(&mut prefixes)).err();
    report.prefixes = prefixes.into_rows();
    let code = damage.as_ref().map_or(0, exit_code);
    report.damage = damage
        .as_ref()
        .map(|damage| SnapshotDamage { offset: damage.offset, what: damage.to_string() });
    if file_args.json {
        let text = serde_json::to_string_pretty(&report).expect("plain data");
        return Ok((text + "\n", code));
    }
    let mut text = match (&damage, report.has_checksum) {
        (Some(damage), _) if code == 2 => return Err(format!("'{path}': {damage}").into()),
        (Some(damage), _) => format!("'{path}': {damage}\n"),
        (None, true) => {
            format!("'{path}' is sound: all of it was read, and its checksum is right\n")
        }
        (None, false) => format!("'{path}' was read to its end. It has no checksum\n"),
    };
    for refused in &report.refused {
        let _ = writeln!(text, "would stop an import: {refused}");
    }
    if is_info {
        describe(&report, &mut text);
    }
    Ok((text, code))
}

fn open(path: &Path) -> Result<File, String> {
    File::open(path).map_err(|error| format!("'{}' cannot be read: {error}", path.display()))
}

fn exit_code(error: &RdbError) -> u8 {
    match error.reason {
        RdbErrorKind::NotRdb
        | RdbErrorKind::Compressed
        | RdbErrorKind::Version(_)
        | RdbErrorKind::Unreadable(_) => 2,
        _ => 1,
    }
}

fn scan(
    file: File,
    report: &mut SnapshotReport,
    mut prefixes: Option<&mut PrefixTable>,
) -> Result<(), RdbError> {
    let mut snapshot = RdbParser::new(file)?;
    report.version = snapshot.version();
    let mut database = 0;
    loop {
        let start = snapshot.offset();
        let item = snapshot.next()?;
        record_refusals(&item, database, report);
        match item {
            RdbItem::Aux { name, text } => {
                let [name, text] = [name, text].map(|bytes| bytes.escape_ascii().to_string());
                report.facts.insert(name, text);
            }
            RdbItem::Database(number) => database = number,
            RdbItem::Library(_) => report.libraries += 1,
            RdbItem::Search(_) | RdbItem::Module(_) => {}
            RdbItem::Key(key) => {
                // A large value must be read before the next item. Its commands are discarded.
                if key.value == KeyContent::Large {
                    snapshot.emit_commands(&mut |_| Ok::<_, RdbError>(()))?;
                }
                let kinds = report.databases.entry(database).or_default();
                let kind = kinds.entry(key.kind.to_owned()).or_default();
                kind.keys += 1;
                kind.expiring += u64::from(key.expiry.is_some());
                kind.bytes += snapshot.offset() - start;
                if let Some(prefixes) = &mut prefixes {
                    prefixes.add_key(&key.name, snapshot.offset() - start, key.expiry.is_some());
                }
            }
            RdbItem::End { has_checksum } => {
                (report.has_checksum, report.bytes) = (has_checksum, snapshot.offset());
                if let Some(last) = report.databases.keys().next_back()
                    && *last >= Config::default().databases.into()
                {
                    report.refused.push(format!("database {last}: 'databases' must be higher"));
                }
                return Ok(());
            }
        }
    }
}

fn record_refusals(item: &RdbItem, database: u64, report: &mut SnapshotReport) {
    let mut descriptions = Vec::new();
    for (name, description) in refusals(item) {
        *report.unknown.entry(name.trim_start_matches("module ").to_owned()).or_default() += 1;
        descriptions.push(description);
    }
    match item {
        RdbItem::Library(code) => {
            let error =
                LibrarySet::default().with_library(code, false, LibraryOrigin::Stored).err();
            descriptions.extend(error.map(|error| format!("a function library: {error}")));
        }
        RdbItem::Key(key) => {
            // The parser has decoded only the values of registered types.
            if let KeyContent::Payload(payload) = &key.value
                && rdb::registered_type(payload).is_none()
                && rdb::load(payload).is_err()
            {
                descriptions.push(key.refusal(DecodeError::Invalid("elements")).to_string());
            }
            descriptions.iter_mut().for_each(|text| *text = format!("database {database}, {text}"));
        }
        _ => {}
    }
    report.refused.append(&mut descriptions);
}

fn describe(report: &SnapshotReport, text: &mut String) {
    let _ = writeln!(text, "format version  {}", report.version);
    for (name, value) in report.facts.iter().filter(|(_, value)| value.len() < 100) {
        let _ = writeln!(text, "{name:<15} {value}");
    }
    let _ = writeln!(text, "libraries       {}", report.libraries);
    for (name, count) in &report.unknown {
        let _ = writeln!(text, "unknown         {count} of {name}");
    }
    let _ = writeln!(
        text,
        "\n{:>8}  {:<7} {:>12} {:>12} {:>15}",
        "database", "type", "keys", "expiring", "bytes"
    );
    for (database, kinds) in &report.databases {
        for (name, kind) in kinds {
            let KeysOfType { keys, expiring, bytes } = kind;
            let _ =
                writeln!(text, "{database:>8}  {name:<7} {keys:>12} {expiring:>12} {bytes:>15}");
        }
    }
    let _ = writeln!(text, "\n{:>15} {:>12} {:>12}  prefix", "bytes", "keys", "without TTL");
    for PrefixRow { prefix, usage } in &report.prefixes {
        let PrefixUsage { keys, keys_without_ttl, bytes } = usage;
        let percent = 100.0 * *keys_without_ttl as f64 / *keys as f64;
        // A key may contain the control sequences of a terminal.
        let prefix = if prefix.is_empty() { "(other keys)" } else { prefix }.escape_debug();
        let _ = writeln!(text, "{bytes:>15} {keys:>12} {percent:>10.1} %  {prefix}");
    }
}

#[cfg(test)]
mod tests {
    use crate::tool::execute;

    #[test]
    fn a_file_is_described_and_its_damage_is_located() {
        // Two keys in two databases, without a checksum. A truncated file ends too early, and
        // another file is not a snapshot.
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("some.rdb");
        let bytes = b"REDIS0011\xfe\x00\x00\x01a\x01b\xfe\x03\xfc\x00\x01\x02\x03\x04\x05\x00\x00\x01\x01l\x01\x01x\xff\0\0\0\0\0\0\0\0";
        let run_on = |bytes: &[u8], command: &str| {
            std::fs::write(&path, bytes).expect("written");
            execute(&["snapshot".to_owned(), command.to_owned(), path.display().to_string()])
        };
        let (text, code) = run_on(bytes, "info").unwrap();
        assert_eq!(code, 0, "{text}");
        assert!(text.contains("       0  string             1            0"), "{text}");
        assert!(text.contains("       3  list               1            1"), "{text}");
        let (text, code) = run_on(&bytes[..30], "verify").unwrap();
        assert!(code == 1 && text.contains("(at byte 30)"), "{code} {text}");
        assert_eq!(run_on(b"hello", "verify").unwrap_err().code, 2);
    }
}
