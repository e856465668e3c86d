//! A client on its own thread that sends periodic GETs and records their latency.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::client::Client;

/// The pause between two GETs.
const PAUSE: Duration = Duration::from_micros(500);

/// See the [module](self).
pub(crate) struct Reader {
    thread: JoinHandle<Result<Vec<f64>>>,
    is_over: Arc<AtomicBool>,
}

impl Reader {
    /// Connects, and starts the thread.
    pub(crate) fn start(address: SocketAddr) -> Result<Self> {
        let mut client = Client::connect(address)?;
        let is_over = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_over);
        let thread = std::thread::spawn(move || {
            let mut milliseconds = Vec::new();
            while !flag.load(Ordering::Relaxed) {
                let begun = Instant::now();
                client.call(&["GET", "key"])?;
                milliseconds.push(begun.elapsed().as_secs_f64() * 1e3);
                std::thread::sleep(PAUSE);
            }
            milliseconds.sort_by(f64::total_cmp);
            Ok(milliseconds)
        });
        Ok(Self { thread, is_over })
    }

    /// Stops the thread, and returns the sorted latencies in milliseconds.
    pub(crate) fn stop(self) -> Result<Vec<f64>> {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the reader panicked"))?
    }
}
