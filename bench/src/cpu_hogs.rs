//! Busy-looping processes that compete with a server for the CPU.

use std::process::{Child, Command};

use anyhow::{Context, Result};

use crate::host::on_scoped_thread;
use crate::process::{CpuId, pin_this_thread};

/// Processes that never sleep. They are killed on drop.
pub(crate) struct CpuHogs(Vec<Child>);

impl CpuHogs {
    /// Starts a busy process on each of these cores.
    pub(crate) fn start(cores: &[CpuId]) -> Result<Self> {
        let mut hogs = Self(Vec::new());
        for core in cores {
            let child = on_scoped_thread(|| {
                pin_this_thread(&[*core])?;
                Command::new("sh")
                    .args(["-c", "while :; do :; done"])
                    .spawn()
                    .context("cannot run sh")
            })?;
            hogs.0.push(child);
        }
        Ok(hogs)
    }
}

impl Drop for CpuHogs {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // Errors mean that it has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
