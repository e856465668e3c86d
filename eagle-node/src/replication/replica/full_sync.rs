//! The replica side of a full sync: the primary's RDB is received into a file, verified, and loaded
//! in place of the local data.
//!
//! ```text
//!  $1234    that many bytes       $EOF:<40 bytes>    up to the same 40 bytes
//! ```

use std::{fs::File, io::Write, path::Path};

use eagle_shard::rdb::snapshot::{Damage, Item, Snapshot, Value, Why};

use super::{link::PrimaryLink, spool::Spool};
use crate::{
    client::{
        connection::{Broken, Wire},
        sharded_loader::Feed,
    },
    import::{
        MARK,
        files::{mark, unix_ms, unmark},
        rdb::{self, LoadOptions},
        rdb_reader::{self, Piece, Taker},
    },
};

/// Receives and loads a full sync. Returns the spool that buffers the following commands, which
/// start at `offset`.
pub(super) fn copy(link: &mut PrimaryLink, wire: &mut Wire, offset: u64) -> Result<Spool, Broken> {
    let (config, shared) = (link.shared.config().1, link.shared.clone());
    tracing::info!("Copying the data of {}", link.of);
    let (file, bytes) = receive(link, wire, &config.dir)?;
    // Nothing has been applied yet.
    let spool = Spool::begin(wire, &shared, (0, offset))?;
    let (databases, skips_unknown) = (config.databases, config.import.skips_unknown);
    let checker = Checker { databases, skips_unknown };
    check(&file, link.doors.cores(), checker, !config.rdbchecksum)?;
    // In-flight commands must not be applied after the snapshot.
    link.forget();
    let keeps = config.pool != crate::config::PoolMode::None;
    let dir = Path::new(&config.dir);
    let text = format!("{MARK}{}", link.of);
    if keeps {
        mark(dir, &text).map_err(Broken::Again)?;
    }
    shared.loading.begin_feed(bytes, unix_ms());
    let loaded = load(link, &file, &text, keeps);
    if let Err(why) = &loaded {
        // A partial snapshot must not pass as complete.
        tracing::error!(
            "The data of {} could not be loaded, and this server is empty: {why}",
            link.of
        );
        let removed = Feed::open(&link.doors, false).and_then(|mut feed| {
            feed.clear()?;
            if keeps { feed.keep() } else { feed.settle() }
        });
        removed.map_err(Broken::Again)?;
    }
    if keeps {
        unmark(dir).map_err(Broken::Again)?;
    }
    shared.loading.end_feed(*loaded.as_ref().unwrap_or(&0), unix_ms());
    let keys = loaded.map_err(Broken::ForGood)?;
    // The primary is notified only once clients can read the data on each core.
    Feed::open(&link.doors, false).and_then(|mut feed| feed.meet()).map_err(Broken::Again)?;
    tracing::info!("Copied {keys} keys of {}", link.of);
    Ok(spool)
}

fn load(link: &PrimaryLink, file: &File, name: &str, keeps: bool) -> Result<u64, String> {
    let config = link.shared.config().1;
    let mut feed = Feed::open(&link.doors, config.import.skips_unknown)?;
    // From here on no core serves clients.
    feed.meet()?;
    link.shared.following.set_own_writes(false);
    link.shared.following.lose_data();
    feed.clear()?;
    let terms = LoadOptions {
        skips_unknown: config.import.skips_unknown,
        is_trusted: !config.rdbchecksum,
        // The primary decides when keys expire.
        expires_before: 0,
        loading: &link.shared.loading,
        before: 0,
    };
    let loaded = rdb::load(file, Path::new(name), &mut feed, terms)?;
    if !loaded.unknown.is_empty() {
        tracing::warn!("Left out (skip-unknown): {}", loaded.unknown_list());
    }
    if keeps {
        feed.keep()?;
    }
    Ok(loaded.keys)
}

/// Receives the RDB into an unnamed file.
fn receive(link: &PrimaryLink, wire: &mut Wire, dir: &str) -> Result<(File, u64), Broken> {
    let head = wire.line()?;
    let mut file = tempfile::tempfile_in(dir)?;
    let (mut chunk, mut bytes) = (vec![0; 256 << 10], 0);
    let closed = || Broken::Again("it closed the connection in the midst of the copy".to_owned());
    if let Some(end) = head.strip_prefix("$EOF:") {
        let end = end.as_bytes();
        let mut last = Vec::new();
        loop {
            let read = wire.read(&mut chunk)?;
            if read == 0 {
                return Err(closed());
            }
            file.write_all(&chunk[..read])?;
            bytes += read as u64;
            last.extend_from_slice(&chunk[read.saturating_sub(end.len())..read]);
            last.drain(..last.len().saturating_sub(end.len()));
            link.shared.following.copies(bytes, 0);
            if last == end {
                bytes -= end.len() as u64;
                file.set_len(bytes)?;
                break;
            }
        }
    } else {
        let total = head.strip_prefix('$').and_then(|len| len.parse::<u64>().ok());
        let total =
            total.ok_or_else(|| Broken::Again(format!("it says '{head}' in place of a copy")))?;
        while bytes < total {
            let most = usize::try_from(total - bytes).unwrap_or(usize::MAX).min(chunk.len());
            let read = wire.read(&mut chunk[..most])?;
            if read == 0 {
                return Err(closed());
            }
            file.write_all(&chunk[..read])?;
            bytes += read as u64;
            link.shared.following.copies(bytes, total);
        }
    }
    Ok((file, bytes))
}

/// Verifies the RDB before any local data is changed.
fn check(file: &File, cores: usize, checker: Checker, is_trusted: bool) -> Result<(), Broken> {
    let mut checkers = vec![checker; rdb_reader::readers(cores)];
    rdb_reader::read(file, is_trusted, &mut checkers, &|_| ()).map(drop)
}

#[derive(Clone, Copy, Debug)]
struct Checker {
    databases: u16,
    skips_unknown: bool,
}

impl From<Damage> for Broken {
    fn from(damage: Damage) -> Self {
        let why = format!("its copy is refused: {damage}");
        match damage.why {
            Why::Unreadable(_) | Why::Ends | Why::Checksum | Why::Block(_) => Self::Again(why),
            // The next full sync would fail the same way, and the primary would produce one in vain
            // every second.
            Why::Foreign | Why::Version(_) | Why::Format | Why::Unknown(_) => Self::ForGood(why),
        }
    }
}

impl Taker for Checker {
    type Error = Broken;

    fn take(&mut self, item: Item, snapshot: &mut Snapshot<Piece<'_>>) -> Result<(), Broken> {
        let unknown = match item {
            Item::Database(number) if number >= u64::from(self.databases) => {
                let why = format!(
                    "it has keys in database {number}: start this node with '--databases {}'",
                    number + 1
                );
                return Err(Broken::ForGood(why));
            }
            Item::Module(name) => format!("module {name}"),
            Item::Key(key) => match key.value {
                Value::Large => return snapshot.requests(&mut |_| Ok(())),
                Value::Foreign(what) => what,
                Value::Payload(_) | Value::Empty => return Ok(()),
            },
            _ => return Ok(()),
        };
        if self.skips_unknown {
            return Ok(());
        }
        let why =
            format!("EagleDB has no type for its {unknown}: 'skip-unknown yes' leaves that out");
        Err(Broken::ForGood(why))
    }
}
