//! Counts a server's instructions, system calls and page faults with `perf_event_open`.

#![allow(unsafe_code, reason = "`perf_event_open` has no safe interface")]

use std::{
    fs::{self, File},
    io::{self, Read},
    os::fd::{FromRawFd, RawFd},
    process::Command,
};

use anyhow::{Context, Result, ensure};

const SYSCALL_TRACEPOINT: &str = "/sys/kernel/tracing/events/raw_syscalls/sys_enter/id";
/// Flags of [`PerfEventAttr`]: count new threads too, and exclude the kernel and the hypervisor.
const INHERIT: u64 = 1 << 1;
const USER_MODE_ONLY: u64 = (1 << 5) | (1 << 6);
const PERF_FLAG_FD_CLOEXEC: libc::c_ulong = 8;

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub(crate) enum PerfEvent {
    Instructions,
    SystemCalls,
    PageFaults,
}

/// A number for each [`PerfEvent`], in their order. It is 0 for an event that was not counted.
pub(crate) type EventCounts = [f64; 3];

/// The first version of the kernel's `perf_event_attr`.
#[repr(C)]
#[derive(Default)]
struct PerfEventAttr {
    kind: u32,
    size: u32,
    config: u64,
    _sampling: [u64; 3],
    flags: u64,
    _rest: [u64; 2],
}

impl PerfEvent {
    pub(super) const ALL: [Self; 3] = [Self::Instructions, Self::SystemCalls, Self::PageFaults];

    /// Fails if this machine cannot count the event. A counter that stays at 0 would pass any row.
    pub(super) fn probe(self) -> Result<()> {
        let counters = EventCounters::attach(std::process::id(), &[self])?;
        Command::new("true").status()?;
        ensure!(counters.totals()?[self as usize] > 0.0, "the counter stays at 0");
        Ok(())
    }

    fn attributes(self) -> Result<PerfEventAttr> {
        // The kinds 0, 1 and 2 are hardware events, software events and tracepoints.
        let (kind, config, flags) = match self {
            Self::Instructions => (0, 1, INHERIT | USER_MODE_ONLY),
            Self::PageFaults => (1, 2, INHERIT),
            Self::SystemCalls => {
                let id = fs::read_to_string(SYSCALL_TRACEPOINT);
                let id = id.context("cannot read tracefs at /sys/kernel/tracing")?;
                (2, id.trim().parse::<u64>()?, INHERIT)
            }
        };
        let size = size_of::<PerfEventAttr>() as u32;
        Ok(PerfEventAttr { kind, size, config, flags, ..PerfEventAttr::default() })
    }
}

/// The counters of all threads of a process.
pub(crate) struct EventCounters(Vec<(PerfEvent, File)>);

impl EventCounters {
    /// Counting slows the process a little, so comparisons with peers pass no events.
    pub(crate) fn attach(pid: u32, events: &[PerfEvent]) -> Result<Self> {
        let mut counters = Vec::new();
        for &event in events {
            let mut attributes = event.attributes()?;
            for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                let tid: libc::pid_t = thread?.file_name().to_string_lossy().parse()?;
                match open_counter(&mut attributes, tid) {
                    // The thread has exited.
                    Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                    file => counters.push((event, file.context("perf_event_open")?)),
                }
            }
        }
        Ok(Self(counters))
    }

    pub(crate) fn totals(&self) -> Result<EventCounts> {
        let mut totals = EventCounts::default();
        for (event, file) in &self.0 {
            let (mut reader, mut bytes) = (file, [0; 8]);
            reader.read_exact(&mut bytes)?;
            totals[*event as usize] += u64::from_ne_bytes(bytes) as f64;
        }
        Ok(totals)
    }

    /// The events since an earlier result of [`Self::totals`].
    pub(crate) fn since(&self, before: EventCounts) -> Result<EventCounts> {
        let totals = self.totals()?;
        Ok(std::array::from_fn(|at| totals[at] - before[at]))
    }
}

fn open_counter(attributes: &mut PerfEventAttr, tid: libc::pid_t) -> io::Result<File> {
    let (pointer, any_cpu, no_group) = (std::ptr::from_mut(attributes), -1_i32, -1_i32);
    // SAFETY: the attributes outlive the call, and have the size that they state.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_perf_event_open,
            pointer,
            tid,
            any_cpu,
            no_group,
            PERF_FLAG_FD_CLOEXEC,
        )
    };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(fd as RawFd) })
}
