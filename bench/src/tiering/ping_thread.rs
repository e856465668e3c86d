//! Runs a [`LatencyProbe`] on its own thread, for loads that block.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::pinger::{LatencyProbe, PingLatencies};

/// The polling interval. The kernel timestamps each PONG, so latencies are more precise than this.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// A client that sends PINGs until it is stopped.
pub(super) struct PingThread {
    thread: JoinHandle<Result<PingLatencies>>,
    should_stop: Arc<AtomicBool>,
}

impl PingThread {
    /// Starts sending PINGs.
    pub(super) fn start(address: SocketAddr) -> Result<Self> {
        let mut pinger = LatencyProbe::connect(address)?;
        let should_stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&should_stop);
        let thread = std::thread::spawn(move || {
            while !flag.load(Ordering::Relaxed) {
                pinger.poll()?;
                std::thread::sleep(POLL_INTERVAL);
            }
            Ok(pinger.take_latencies())
        });
        Ok(Self { thread, should_stop })
    }

    /// Stops the thread, and returns the latencies of its PINGs.
    pub(super) fn stop(self) -> Result<PingLatencies> {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the pinger panicked"))?
    }
}
