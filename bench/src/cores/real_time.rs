//! A load on real CPUs: each client thread has its own CPU, and a share of the connections.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::clients::ClientSet;
use super::measurement::{LoadDriver, check_interrupt};
use crate::process::{CpuId, exact_cpu_seconds, pin_this_thread};
use crate::server::BenchServer;

/// The longest wait of a client thread, after which it checks whether it should stop.
const WAIT_NS_MAX: u64 = 10_000_000;

/// Running client threads. Dropping it stops them.
pub(super) struct RealDriver {
    threads: Vec<(JoinHandle<Result<()>>, Arc<ThreadProgress>)>,
    started: Instant,
}

/// Aligned, so that the threads share no cache line.
#[derive(Default)]
#[repr(align(128))]
struct ThreadProgress {
    completed: AtomicU64,
    should_stop: AtomicBool,
}

impl RealDriver {
    /// Runs each set of clients on one of the CPUs.
    pub(super) fn start(clients: Vec<ClientSet>, cpus: &[CpuId]) -> Self {
        let spawn = |(clients, &cpu)| {
            let progress = Arc::new(ThreadProgress::default());
            let shared = Arc::clone(&progress);
            (thread::spawn(move || run_clients(clients, cpu, &shared)), progress)
        };
        Self {
            threads: clients.into_iter().zip(cpus).map(spawn).collect(),
            started: Instant::now(),
        }
    }
}

fn run_clients(mut clients: ClientSet, cpu: CpuId, progress: &ThreadProgress) -> Result<()> {
    pin_this_thread(&[cpu])?;
    let started = Instant::now();
    clients.start(0);
    while !progress.should_stop.load(Relaxed) {
        let now = started.elapsed().as_nanos() as u64;
        while clients.send_next(now)? {}
        let wait_ns = WAIT_NS_MAX.min(clients.next_due() - now);
        clients.wait(Duration::from_nanos(wait_ns))?;
        clients.receive(now..now)?;
        progress.completed.store(clients.completed(), Relaxed);
    }
    Ok(())
}

impl LoadDriver for RealDriver {
    fn run_for(&mut self, time: Duration) -> Result<()> {
        thread::sleep(time);
        if let Some(failed) = self.threads.iter().position(|(thread, _)| thread.is_finished()) {
            self.threads.swap_remove(failed).0.join().expect("a client thread does not panic")?;
        }
        check_interrupt()
    }

    fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    fn completed(&self) -> u64 {
        self.threads.iter().map(|(_, progress)| progress.completed.load(Relaxed)).sum()
    }

    fn server_cpu_seconds(&self, server: &BenchServer) -> Result<f64> {
        exact_cpu_seconds(server.pid())
    }

    fn client_cpu_seconds(&self) -> Result<f64> {
        Ok(exact_cpu_seconds(std::process::id())? / self.threads.len() as f64)
    }
}

impl Drop for RealDriver {
    fn drop(&mut self) {
        self.threads.iter().for_each(|(_, progress)| progress.should_stop.store(true, Relaxed));
        for (thread, _) in self.threads.drain(..) {
            // `run_for` has reported the errors that affect the measurement.
            let _ = thread.join();
        }
    }
}
