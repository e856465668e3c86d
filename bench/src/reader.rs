//! A client on its own thread that sends periodic GETs and records their latency.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::client::BlockingClient;

/// The pause between two GETs.
const PAUSE: Duration = Duration::from_micros(500);

/// See the [module](self).
pub(crate) struct GetProbe {
    thread: JoinHandle<Result<Vec<f64>>>,
    should_stop: Arc<AtomicBool>,
}

impl GetProbe {
    /// Connects, and starts the thread.
    pub(crate) fn start(address: SocketAddr) -> Result<Self> {
        let mut client = BlockingClient::connect(address)?;
        let should_stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&should_stop);
        let thread = std::thread::spawn(move || {
            let mut milliseconds = Vec::new();
            while !flag.load(Ordering::Relaxed) {
                let started = Instant::now();
                client.call(&["GET", "key"])?;
                milliseconds.push(started.elapsed().as_secs_f64() * 1e3);
                std::thread::sleep(PAUSE);
            }
            milliseconds.sort_by(f64::total_cmp);
            Ok(milliseconds)
        });
        Ok(Self { thread, should_stop })
    }

    /// Stops the thread, and returns the sorted latencies in milliseconds.
    pub(crate) fn stop(self) -> Result<Vec<f64>> {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the reader panicked"))?
    }
}
