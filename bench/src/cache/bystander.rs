//! Runs a [`Pinger`] on its own thread, for loads that block.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::pinger::{Delays, Pinger};

/// The polling interval. The kernel timestamps each PONG, so latencies are more precise than this.
const PAUSE: Duration = Duration::from_micros(100);

/// A client that sends PINGs until it is stopped.
pub(super) struct Bystander {
    thread: JoinHandle<Result<Delays>>,
    is_over: Arc<AtomicBool>,
}

impl Bystander {
    /// Starts sending PINGs.
    pub(super) fn start(address: SocketAddr) -> Result<Self> {
        let mut pinger = Pinger::connect(address)?;
        let is_over = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_over);
        let thread = std::thread::spawn(move || {
            while !flag.load(Ordering::Relaxed) {
                pinger.poll()?;
                std::thread::sleep(PAUSE);
            }
            Ok(pinger.take())
        });
        Ok(Self { thread, is_over })
    }

    /// Stops the thread, and returns the latencies of its PINGs.
    pub(super) fn stop(self) -> Result<Delays> {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the pinger panicked"))?
    }
}
