//! The file `eagle.journal`, which backs the key journal
//! ([`crate::shared::replication::key_journal`]) through a shared mapping.
//!
//! It is never synced. Like `eagle.resume`, it is only trusted by the next process that uses the
//! same pools, and only until the machine restarts. Its first word identifies that *session*.
//!
//! A store must not need disk space, or the process could die of SIGBUS. So there is no journal on
//! a file system that may copy a page when it is written again.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use sha2::{Digest as _, Sha256};

use crate::{
    os::{mapped_words::MappedWords, threads::spawn_named},
    replication::replica::resume_file::PoolSession,
    shared::{SharedState, replication::key_journal::KeyJournal},
};

const FILE_NAME: &str = "eagle.journal";
/// Part of the first word, so that a release with another layout ignores the file.
const FORMAT: &str = "key journal 1";
/// The file takes at most this fraction of the free disk space.
const FREE_SPACE_DIVISOR: u64 = 32;

fn session_word(session: &PoolSession) -> u64 {
    let digest = Sha256::digest(serde_json::to_vec(&(FORMAT, session)).expect("plain data"));
    u64::from_le_bytes(*digest.first_chunk().expect("32 bytes"))
}

/// Continues the journal that the `previous` session has left, or removes it. Call it before the
/// cores start.
pub(crate) fn open(
    shared: &SharedState,
    dir: &Path,
    session: &PoolSession,
    previous: Option<&PoolSession>,
) {
    let (path, cores, word) = (dir.join(FILE_NAME), session.pools.len(), session_word(session));
    if session.boot_id != [0; 16] {
        let _ = shared.key_journal.session.set(word);
    }
    let file = File::options().read(true).write(true).open(&path);
    // A bad sector fails this read, but would end the process through the mapping.
    let file = file.and_then(|mut file| io::copy(&mut file, &mut io::sink()).map(|_| file));
    let words = file.and_then(|file| MappedWords::map(&file)).ok();
    let is_inherited = |words: &MappedWords| {
        words.len() == KeyJournal::words(cores)
            && previous.map(session_word) == Some(words[0].load(Ordering::Relaxed))
    };
    match words.filter(is_inherited) {
        Some(words) => {
            words[0].store(word, Ordering::Relaxed);
            shared.key_journal.is_requested.store(true, Ordering::Relaxed);
            shared.key_journal.attach(Box::new(words), cores);
        }
        // If it stays, it names an earlier session.
        None => drop(fs::remove_file(&path)),
    }
}

/// Creates the journal on another thread, unless the node has one or has no pools.
pub(crate) fn request(shared: &Arc<SharedState>) {
    let Some(&word) = shared.key_journal.session.get() else { return };
    if shared.key_journal.is_requested.swap(true, Ordering::Relaxed) {
        return;
    }
    let shared = shared.clone();
    // Without a thread, there is no journal.
    let _ = spawn_named("journal", move || {
        let path = shared.config().1.data_dir().join(FILE_NAME);
        let cores = shared.replicas.cores();
        match create(&path, 8 * KeyJournal::words(cores) as u64) {
            Ok(words) => {
                words[0].store(word, Ordering::Relaxed);
                shared.key_journal.attach(Box::new(words), cores);
            }
            Err(error) => {
                let _ = fs::remove_file(&path);
                tracing::info!(
                    "This server needs a full sync if it is replaced as the primary: {} is not \
                     created, because {error}",
                    path.display()
                );
            }
        }
    });
}

fn create(path: &Path, bytes: u64) -> io::Result<MappedWords> {
    let mut file = File::options().read(true).write(true).create_new(true).open(path)?;
    if eagle_pmem::free_bytes(&file)? / FREE_SPACE_DIVISOR < bytes {
        return Err(io::Error::other("the disk is nearly full"));
    }
    if !eagle_pmem::overwrites_in_place(&file)? {
        return Err(io::Error::other("its file system copies blocks that are written again"));
    }
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    io::copy(&mut io::repeat(0).take(bytes), &mut file)?;
    MappedWords::map(&file)
}
