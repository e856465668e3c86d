//! Virtual time: runs unchanged servers as if each of their threads had its own CPU.
//!
//! The servers and the driver share one real CPU, at real-time priorities. `preload.c` reports the
//! simulated number of CPUs to a server, and replaces its clocks. A thread runs for some
//! microseconds, and then waits until the virtual clock has advanced by the CPU time that it used.
//! The driver advances the clock from event to event: a thread continues, or a client sends.
//!
//! ```text
//!  real CPU     │ A 30 us │ B 10 │ B 30 us │ A 10 │       the thread furthest behind runs next
//!
//!  virtual A    │ A 30 us │ A 10 │
//!  virtual B    │ B 10 │ B 30 us │
//! ```
//!
//! The driver has the lowest priority, so all server threads wait whenever it runs, and the clients
//! take no virtual time. `bench/results/cores.md` lists what the simulation leaves out.

use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, setrlimit};
use tempfile::TempDir;

use super::clients::ClientSet;
use super::measurement::{LoadDriver, check_interrupt};
use super::shared_clock::{ClockFile, START_PRIORITY, SharedClock, monotonic_ns, set_priority};
use crate::client::info_field;
use crate::host::on_scoped_thread;
use crate::process::{CpuId, pin_this_thread};
use crate::server::{BenchServer, ServerProgram};

/// The time from a reply to the arrival of the client's next request.
const ROUND_TRIP_NS: u64 = 100_000;
/// The longest step of the clock, because the real disk may wake a thread at any time.
const STEP_NS_MAX: u64 = 50_000;
/// The driver polls the clients this often even if no thread has reported a send.
const STEPS_PER_POLL: u64 = 64;
/// The real time after which the driver pauses.
const BURST_NS: u64 = 4_000_000;
/// It also pauses when the clock has gained this much on real time. Otherwise the disk would seem
/// slow to threads that wait for it.
const LEAD_NS_MAX: u64 = 200_000;
/// The kernel kills a process if a real-time thread runs this long without sleeping.
const RUNAWAY_US: u64 = 2_000_000;

/// The compiled `preload.c`.
pub(super) struct PreloadLibrary {
    dir: TempDir,
}

impl PreloadLibrary {
    /// Compiles the library, and tries it with a server.
    ///
    /// # Errors
    /// Virtual time cannot work on this host or with this server. The error says why.
    pub(super) fn build(mut program: ServerProgram, cpu: CpuId) -> Result<Self> {
        ensure!(cfg!(target_arch = "x86_64"), "virtual time needs x86-64");
        on_scoped_thread(|| Ok(set_priority(0, START_PRIORITY)?))
            .context("virtual time needs real-time priorities: run as root, with CAP_SYS_NICE")?;
        let limit = Some(RUNAWAY_US);
        setrlimit(Resource::Rttime, Rlimit { current: limit, maximum: limit })?;

        let (library, clock) = (Self::compile()?, ClockFile::create()?);
        library.attach(&mut program, &clock, 1);
        let server = BenchServer::start(&program, &[cpu])?;
        ensure!(clock.thread_count() > 0, "virtual time needs a dynamically linked server");
        let info = server.client()?.call(&["INFO", "server"])?.text()?;
        let backend = info_field(&info, "multiplexing_api").context("INFO has no I/O backend")?;
        ensure!(
            backend == "io_uring",
            "virtual time needs io_uring of Linux 6.1 or later, but the server uses {backend}"
        );
        Ok(library)
    }

    /// Makes a server use this clock, and see this many CPUs.
    pub(super) fn attach(&self, program: &mut ServerProgram, clock: &ClockFile, cpus: usize) {
        program.preload = Some(self.dir.path().join("preload.so"));
        program.arguments.extend(["--pin-cores", "no"].map(String::from));
        program.environment.extend([
            ("VIRTUAL_CLOCK", clock.path().display().to_string()),
            ("VIRTUAL_CPUS", cpus.to_string()),
            ("HWLOC_SYNTHETIC", format!("core:{cpus} pu:1")),
            // glibc would derive the limit from the real CPUs, and threads would share arenas.
            ("MALLOC_ARENA_MAX", (8 * cpus + 16).to_string()),
        ]);
    }

    fn compile() -> Result<Self> {
        let dir = TempDir::with_prefix("eagle-bench-")?;
        fs::write(dir.path().join("preload.c"), include_str!("preload.c"))?;
        let output = Command::new("cc")
            .args(["-O2", "-shared", "-fPIC", "-o", "preload.so", "preload.c"])
            .args(SharedClock::compiler_options())
            .current_dir(&dir)
            .output()
            .context("virtual time needs the C compiler cc")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cannot compile preload.c:\n{errors}");
        Ok(Self { dir })
    }
}

/// Advances the virtual clock, and runs the clients.
pub(super) struct VirtualDriver<'a> {
    clock: &'a SharedClock,
    clients: ClientSet,
    /// The real and the virtual time at the end of the last pause.
    burst_start: (u64, u64),
}

impl<'a> VirtualDriver<'a> {
    /// Starts the clock of the servers that run on `cpu`.
    pub(super) fn start(clock: &'a SharedClock, clients: ClientSet, cpu: CpuId) -> Result<Self> {
        pin_this_thread(&[cpu])?;
        let mut driver = Self { clock, clients, burst_start: (0, 0) };
        clock.start()?;
        driver.burst_start = (monotonic_ns(), clock.now());
        driver.clients.start(clock.now());
        Ok(driver)
    }

    fn step(&mut self) -> Result<()> {
        let (step, now) = (self.clock.begin_step(), self.clock.now());
        let send_end = self.clock.take_send_end();
        if send_end.is_some() || step.is_multiple_of(STEPS_PER_POLL) {
            let arrivals = now + ROUND_TRIP_NS..send_end.unwrap_or(now) + ROUND_TRIP_NS;
            self.clients.receive(arrivals)?;
        }
        self.pause_after_burst()?;
        if !self.clock.run_next_thread(self.clients.next_due().min(now + STEP_NS_MAX)) {
            self.clients.send_next(self.clock.now())?;
        }
        Ok(())
    }

    /// Leaves the CPU to threads of normal priority, such as the kernel's workers that write the
    /// pools. They get as much time as has passed for the servers, and at least a fifth of the CPU.
    fn pause_after_burst(&mut self) -> Result<()> {
        let real_ns = monotonic_ns() - self.burst_start.0;
        let virtual_ns = self.clock.now() - self.burst_start.1;
        if real_ns < BURST_NS && virtual_ns < real_ns + LEAD_NS_MAX {
            return Ok(());
        }
        self.clock.calibrate();
        thread::sleep(Duration::from_nanos(virtual_ns.max(real_ns / 4)));
        self.burst_start = (monotonic_ns(), self.clock.now());
        check_interrupt()
    }
}

impl LoadDriver for VirtualDriver<'_> {
    fn run_for(&mut self, time: Duration) -> Result<()> {
        let end = self.clock.now() + time.as_nanos() as u64;
        while self.clock.now() < end {
            self.step()?;
        }
        Ok(())
    }

    fn seconds(&self) -> f64 {
        self.clock.now() as f64 / 1e9
    }

    fn completed(&self) -> u64 {
        self.clients.completed()
    }

    fn server_cpu_seconds(&self, server: &BenchServer) -> Result<f64> {
        Ok(self.clock.busy_ns(server.pid()) as f64 / 1e9)
    }

    fn client_cpu_seconds(&self) -> Result<f64> {
        Ok(0.0)
    }
}

impl Drop for VirtualDriver<'_> {
    fn drop(&mut self) {
        self.clock.stop();
    }
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    #[test]
    fn the_library_compiles_with_the_size_of_the_shared_clock() {
        assert!(PreloadLibrary::compile().unwrap().dir.path().join("preload.so").is_file());
    }
}
