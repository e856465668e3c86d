//! Encodes the shards of a snapshot on several threads.

use std::{
    collections::VecDeque,
    io::Write,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use super::{FrozenShard, RdbWriter};
use crate::{config::Config, shared::SharedState};

/// More threads would only wait for the file.
const THREADS_MAX: usize = 16;
/// About the memory of each: a block, and a batch of sorted keys.
const THREAD_BYTES: u64 = 4 << 20;
/// Keys between progress updates.
const KEYS_PER_PROGRESS_UPDATE: u64 = 256;

/// Half of the CPUs are left to the clients. With tiering, the memory is reserved for one reader.
pub(super) fn thread_count(shared: &SharedState, config: &Config) -> usize {
    let affordable = (shared.buffer_bytes_max() / THREAD_BYTES) as usize;
    let wanted = if config.tiering { 1 } else { usize::from(shared.host.cpus / 2) };
    wanted.min(affordable).clamp(1, THREADS_MAX)
}

/// Adds the keys of all shards to a file, which keeps the first error. If it `is_last`, each shard
/// frees its old records while it is written.
pub(super) fn write_shards<W: Write + Send>(
    file: RdbWriter<W>,
    (shards, is_last): (&mut VecDeque<FrozenShard>, bool),
    threads: usize,
    keys_done: &AtomicU64,
) -> RdbWriter<W> {
    let (file, threads) = (Mutex::new(file), threads.min(shards.len()));
    let (waiting, written) = (Mutex::new(std::mem::take(shards)), Mutex::new(shards));
    let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
    let work = || {
        RdbWriter::part_of(&file, |part| {
            let mut keys = 0;
            while let Some(mut frozen) = next() {
                let on_key = || {
                    keys += 1;
                    if keys % KEYS_PER_PROGRESS_UPDATE == 0 {
                        keys_done.fetch_add(KEYS_PER_PROGRESS_UPDATE, Ordering::Relaxed);
                    }
                };
                if is_last {
                    frozen.write_and_release(part, on_key)?;
                } else {
                    frozen.write(part, on_key)?;
                    written.lock().unwrap_or_else(PoisonError::into_inner).push_back(frozen);
                }
            }
            Ok(())
        });
    };
    keys_done.store(0, Ordering::Relaxed);
    thread::scope(|scope| {
        for _ in 1..threads {
            // It inherits the name and the priority. If it cannot start, the others do its work.
            let _ = thread::Builder::new().spawn_scoped(scope, work);
        }
        work();
    });
    file.into_inner().unwrap_or_else(PoisonError::into_inner)
}
