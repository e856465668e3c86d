//! Loads a Redis or Valkey append-only file (AOF): a log of commands, usually after a snapshot.
//!
//! ```text
//!  appendonlydir/appendonly.aof.manifest   file NAME seq 1 type b     the base, a snapshot or a log
//!                                           file NAME seq 1 type i     increments, in this order
//!  appendonly.aof                          before Redis 7: one file, which may begin with a snapshot
//! ```

use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use super::rdb::{self, LoadOptions, Loaded};
use crate::client::{
    request_parser::{Requests, words},
    sharded_loader::Feed,
};
use eagle_resp::encode;

/// The files listed in an AOF manifest, oldest first.
pub(super) fn files_of(manifest: &Path) -> Result<Vec<PathBuf>, String> {
    let wrong = |why: String| format!("'{}' cannot be read: {why}", manifest.display());
    let text = fs::read_to_string(manifest).map_err(|error| wrong(error.to_string()))?;
    let mut files = Vec::new();
    for line in
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let words =
            eagle_resp::words::split(line.as_bytes()).ok_or_else(|| wrong(format!("'{line}'")))?;
        let value = |name: &str| {
            let at = words
                .iter()
                .step_by(2)
                .position(|word| word.eq_ignore_ascii_case(name.as_bytes()))?;
            words.get(2 * at + 1).map(|word| String::from_utf8_lossy(word).into_owned())
        };
        let (Some(file), Some(kind)) = (value("file"), value("type")) else {
            return Err(wrong(format!("'{line}'")));
        };
        // The others are history files, which Redis deletes.
        if kind == "b" || kind == "i" {
            files.push(manifest.with_file_name(file));
        }
    }
    if files.is_empty() { Err(wrong("it names no file".to_owned())) } else { Ok(files) }
}

/// Loads these files in order. Returns the number of commands applied, and the totals of the
/// snapshots.
pub(super) fn load(
    files: &[PathBuf],
    feed: &mut Feed,
    terms: LoadOptions<'_>,
    takes_truncated: bool,
) -> Result<(u64, Loaded), String> {
    let (mut commands, mut all, mut before) = (0, Loaded::default(), terms.before);
    for (number, path) in (1..).zip(files) {
        let failed =
            |error: std::io::Error| format!("'{}' cannot be read: {error}", path.display());
        let mut file = File::open(path).map_err(failed)?;
        let mut magic = Vec::new();
        file.by_ref().take(6).read_to_end(&mut magic).map_err(failed)?;
        let mut begin = 0;
        if magic.starts_with(b"REDIS") || magic == b"VALKEY" {
            let again = File::open(path).map_err(failed)?;
            // Later commands may refer to keys that have since expired.
            let loaded =
                rdb::load(&again, path, feed, LoadOptions { before, expires_before: 0, ..terms })?;
            begin = loaded.bytes;
            all.keys += loaded.keys;
            loaded
                .unknown
                .into_iter()
                .for_each(|(name, count)| *all.unknown.entry(name).or_insert(0) += count);
        }
        file.seek(SeekFrom::Start(begin)).map_err(failed)?;
        let is_last = number == files.len();
        commands +=
            load_commands(file, path, begin, feed, terms, before, takes_truncated && is_last)?;
        before += fs::metadata(path).map_or(0, |found| found.len());
    }
    Ok((commands, all))
}

fn load_commands(
    mut file: File,
    path: &Path,
    begin: u64,
    feed: &mut Feed,
    terms: LoadOptions<'_>,
    before: u64,
    takes_truncated: bool,
) -> Result<u64, String> {
    let (mut requests, mut chunk, mut read) = (Requests::default(), vec![0; 1 << 20], begin);
    let (mut commands, mut transaction) = (0, None);
    let lane = feed.first();
    lane.replay(&encode(&[b"SELECT", b"0"]))?;
    loop {
        let len = file
            .read(&mut chunk)
            .map_err(|error| format!("'{}' cannot be read: {error}", path.display()))?;
        if len == 0 {
            break;
        }
        requests.extend(&chunk[..len]);
        read += len as u64;
        loop {
            let at = read - requests.rest() as u64;
            let wrong = |why: &str| format!("'{}': {why} (at byte {at})", path.display());
            let Some(request) = requests.next().map_err(wrong)? else { break };
            let words = words(request);
            let Some(name) = words.first() else { continue };
            commands += 1;
            // No client sees a partial transaction: none is served yet, and a transaction without
            // EXEC is skipped.
            if name.eq_ignore_ascii_case(b"multi") {
                transaction = Some((at, Vec::new()));
            } else if name.eq_ignore_ascii_case(b"exec") {
                let (_, held) = transaction.take().unwrap_or_default();
                held.iter().try_for_each(|request: &Vec<u8>| lane.replay(request))?;
            } else if let Some((_, held)) = &mut transaction {
                held.push(request.to_vec());
            } else {
                lane.replay(request)?;
            }
        }
        terms.loading.note_fed(before + read);
    }
    let rest = requests.rest() as u64;
    if rest > 0 || transaction.is_some() {
        let at = transaction.map_or(read - rest, |(at, _)| at);
        let place = format!(
            "'{}' ends in the midst of a command, or of a transaction, at byte {at}",
            path.display()
        );
        if !takes_truncated {
            return Err(format!(
                "{place}: 'aof-load-truncated yes' loads the last file up to there"
            ));
        }
        tracing::warn!("{place}. All commands before that are loaded (aof-load-truncated)");
    }
    feed.settle()?;
    Ok(commands)
}
