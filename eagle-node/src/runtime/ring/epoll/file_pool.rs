//! The thread pool that performs a core's file operations for the epoll backend, so that the core
//! never waits for a disk.
//!
//! One thread runs the operations of a *job* in order. A job is a chain of *linked* operations
//! (each runs only if the previous one has succeeded in full), consecutive buffered writes to one
//! file, which would only contend for its lock, or a single operation. Jobs run in parallel: a
//! thread is added when a job finds none idle, up to a limit. There can be hundreds of reads, so
//! they come last and leave some threads free: a write of the log does not queue behind them.
//!
//! The mutex is never held during a system call.

use std::{
    collections::VecDeque,
    io, mem,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{CompletionQueue, file_calls};
use crate::{
    os::{cpus, ring_mesh::eventfd},
    runtime::ring::{RingCompletion, file::FileOp},
};

/// The stack size of a thread, which only makes system calls.
const STACK_BYTES: usize = 256 << 10;
/// The threads that reads leave free if there are more: for a write of the log, and for a sync.
const WRITE_THREADS: usize = 2;
/// How long no thread is added after the system has refused one.
const SPAWN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Operations that one thread runs in order, with their numbers.
struct FileJob(Vec<(u32, FileOp)>);

// SAFETY: the callers of `Ring` keep the memory of an operation in place until its completion, for
// whichever thread performs it.
unsafe impl Send for FileJob {}

impl FileJob {
    fn is_read(&self) -> bool {
        matches!(
            self.0[0].1,
            FileOp::Read { .. }
                | FileOp::Populate { .. }
                | FileOp::Advise { advice: libc::POSIX_FADV_WILLNEED, .. }
        )
    }

    /// Whether an operation belongs to this job, as its next.
    fn is_continued_by(&self, next: &FileOp) -> bool {
        match (self.0.last(), next) {
            (Some((_, FileOp::Write { is_linked: true, .. })), _) => true,
            (Some((_, FileOp::Write { fd, .. })), FileOp::Write { fd: next_fd, .. }) => {
                fd == next_fd
            }
            _ => false,
        }
    }
}

/// The results of operations, with their numbers.
type FileResults = Vec<(u32, Result<usize, i32>)>;

/// What the core shares with the threads.
struct PoolShared {
    queues: Mutex<PoolQueues>,
    has_jobs: Condvar,
    /// Signalled when there are new results.
    eventfd: OwnedFd,
}

#[derive(Default)]
struct PoolQueues {
    reads: VecDeque<FileJob>,
    other_jobs: VecDeque<FileJob>,
    /// How many more reads may run.
    read_permits: usize,
    /// Jobs that are queued or running.
    unfinished_jobs: usize,
    results: FileResults,
    is_closed: bool,
}

impl PoolQueues {
    fn new(threads_max: usize) -> Self {
        Self { read_permits: threads_max.saturating_sub(WRITE_THREADS).max(1), ..Self::default() }
    }

    fn push(&mut self, job: FileJob) {
        self.unfinished_jobs += 1;
        if job.is_read() { &mut self.reads } else { &mut self.other_jobs }.push_back(job);
    }

    /// The next job that may run.
    fn pop(&mut self) -> Option<FileJob> {
        if !self.other_jobs.is_empty() || self.read_permits == 0 {
            return self.other_jobs.pop_front();
        }
        self.reads.pop_front().inspect(|_| self.read_permits -= 1)
    }

    fn finish(&mut self, job: &FileJob) {
        self.unfinished_jobs -= 1;
        self.read_permits += usize::from(job.is_read());
    }
}

/// A core's threads for file operations. Dropping it waits for the running jobs.
pub(super) struct FilePool {
    shared: Arc<PoolShared>,
    threads: Vec<JoinHandle<()>>,
    threads_max: usize,
    /// When the system last refused a thread.
    spawn_failed_at: Option<Instant>,
    /// Jobs since the last submission.
    queued: Vec<FileJob>,
    /// Operations whose results have not been collected.
    in_flight: usize,
}

impl FilePool {
    /// Creates a pool. Unless `threads_max` is 0, it starts one thread, which guarantees progress.
    pub(super) fn new(threads_max: usize) -> io::Result<Self> {
        let queues = Mutex::new(PoolQueues::new(threads_max));
        let shared = PoolShared { queues, has_jobs: Condvar::new(), eventfd: eventfd()? };
        let mut pool = Self {
            shared: Arc::new(shared),
            threads: Vec::new(),
            threads_max,
            spawn_failed_at: None,
            queued: Vec::new(),
            in_flight: 0,
        };
        if threads_max > 0 {
            pool.spawn_thread()?;
        }
        Ok(pool)
    }

    /// The eventfd that announces results.
    pub(super) fn eventfd(&self) -> BorrowedFd<'_> {
        self.shared.eventfd.as_fd()
    }

    /// Queues an operation for the next submission.
    pub(super) fn queue(&mut self, operation: u32, op: FileOp) {
        assert!(!self.threads.is_empty(), "a file operation on a core without files");
        self.in_flight += 1;
        match self.queued.last_mut() {
            Some(job) if job.is_continued_by(&op) => job.0.push((operation, op)),
            _ => self.queued.push(FileJob(vec![(operation, op)])),
        }
    }

    /// Hands the queued operations to the threads.
    pub(super) fn submit(&mut self) {
        let new_jobs = self.queued.len();
        if new_jobs == 0 {
            return;
        }
        let mut queues = self.shared.lock();
        self.queued.drain(..).for_each(|job| queues.push(job));
        let threads_wanted = queues.unfinished_jobs.min(self.threads_max);
        drop(queues);
        (0..new_jobs.min(self.threads.len())).for_each(|_| self.shared.has_jobs.notify_one());
        while self.threads.len() < threads_wanted
            && self.spawn_failed_at.is_none_or(|at| at.elapsed() >= SPAWN_RETRY_INTERVAL)
        {
            // On failure the job waits for one of the existing threads.
            self.spawn_failed_at = self.spawn_thread().is_err().then(Instant::now);
        }
    }

    /// Turns the results so far into completions.
    pub(super) fn collect(&mut self, completions: &mut CompletionQueue) {
        let mut queues = self.shared.lock();
        self.in_flight -= queues.results.len();
        let results = queues.results.drain(..);
        completions.extend(
            results.map(|(operation, result)| RingCompletion::Storage { operation, result }),
        );
    }

    /// Whether the results of all operations have been collected.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    fn spawn_thread(&mut self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let builder = thread::Builder::new().name("file-io".to_owned()).stack_size(STACK_BYTES);
        self.threads.push(builder.spawn(move || shared.run_thread())?);
        Ok(())
    }
}

impl Drop for FilePool {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.has_jobs.notify_all();
        for thread in self.threads.drain(..) {
            // A panic has already ended the process, or failed the test.
            let _ = thread.join();
        }
    }
}

impl PoolShared {
    fn lock(&self) -> MutexGuard<'_, PoolQueues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_thread(&self) {
        // It has inherited its core's CPU, where a large write would delay requests.
        cpus::unpin_this_thread();
        let mut results = FileResults::new();
        while let Some(job) = self.next_job() {
            self.run_job(&job, &mut results);
        }
    }

    /// Waits for a job. Returns `None` once the pool is closed.
    fn next_job(&self) -> Option<FileJob> {
        let mut queues = self.lock();
        while !queues.is_closed {
            if let Some(job) = queues.pop() {
                return Some(job);
            }
            queues = self.has_jobs.wait(queues).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    fn run_job(&self, job: &FileJob, results: &mut FileResults) {
        let mut is_chain_broken = false;
        for &(operation, op) in &job.0 {
            if matches!(op, FileOp::Sync { .. }) && !is_chain_broken && !results.is_empty() {
                // The core can already release the memory of the writes.
                self.publish(results, None);
            }
            let result = match is_chain_broken {
                true => Err(libc::ECANCELED),
                // SAFETY: the callers of `Ring` keep its memory in place until the completion.
                false => unsafe { file_calls::perform(op) },
            };
            is_chain_broken = match op {
                FileOp::Write { is_linked: true, bytes, .. } => result != Ok(bytes.1 as usize),
                _ => false,
            };
            results.push((operation, result));
        }
        self.publish(results, Some(job));
    }

    /// Passes results to the core, and wakes it.
    fn publish(&self, results: &mut FileResults, finished: Option<&FileJob>) {
        let mut queues = self.lock();
        finished.into_iter().for_each(|job| queues.finish(job));
        // The core has yet to collect earlier results, and will find these too.
        let is_signalled = !queues.results.is_empty();
        if is_signalled {
            queues.results.append(results);
        } else {
            mem::swap(&mut queues.results, results);
        }
        drop(queues);
        if !is_signalled {
            rustix::io::write(&self.eventfd, &1_u64.to_ne_bytes()).expect("an eventfd counts");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_leave_threads_free_and_come_last() {
        // A single thread runs reads too, but a later sync passes those that are queued.
        let read = FileOp::Read { fd: -1, offset: 0, bytes: (std::ptr::null_mut(), 0) };
        for (threads, reads_max) in [(1, 1), (2, 1), (10, 8)] {
            let mut queues = PoolQueues::new(threads);
            (0..100).for_each(|number| queues.push(FileJob(vec![(number, read)])));
            let running: Vec<_> = std::iter::from_fn(|| queues.pop()).collect();
            assert_eq!(running.len(), reads_max);
            queues.push(FileJob(vec![(100, FileOp::Sync { fd: -1 })]));
            queues.finish(&running[0]);
            let next: Vec<_> = std::iter::from_fn(|| queues.pop()).map(|job| job.0[0].0).collect();
            assert_eq!(next, [100, reads_max as u32]);
        }
    }
}
