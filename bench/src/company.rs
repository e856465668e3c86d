//! Busy-looping processes that compete with a server for the CPU.

use std::process::{Child, Command};

use anyhow::{Context, Result};

use crate::host::aside;
use crate::process::{Core, pin_this_thread};

/// Processes that never sleep. They are killed on drop.
pub(crate) struct Company(Vec<Child>);

impl Company {
    /// Starts a busy process on each of these cores.
    pub(crate) fn start(cores: &[Core]) -> Result<Self> {
        let mut company = Self(Vec::new());
        for core in cores {
            let child = aside(|| {
                pin_this_thread(&[*core])?;
                Command::new("sh")
                    .args(["-c", "while :; do :; done"])
                    .spawn()
                    .context("cannot run sh")
            })?;
            company.0.push(child);
        }
        Ok(company)
    }
}

impl Drop for Company {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // Errors mean that it has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
