//! Where a server runs relative to the load generator: on the same host, or on a simulated separate
//! one.
//!
//! Over loopback, the kernel does part of a client's sending on the server's core, because an ACK
//! there immediately triggers the next segments. That does not happen between two machines.
//! [`ServerHost::separate`] simulates two hosts with network namespaces, and has each process its
//! packets on its own core (receive packet steering, scaling.rst of Linux):
//!
//! ```text
//!  this process, the load's core              server, its core
//!  192.0.2.1 ── eagle0 ════════ veth ════════ eagle0 ── 192.0.2.2
//! ```
//!
//! The namespaces are anonymous, so the kernel removes them when this process exits, however it
//! exits.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns, unshare};

use crate::process::CpuId;

/// Documentation addresses (RFC 5737), which no real network uses.
const LOAD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// Configures one end: its address, and the cores that process its packets. /sys shows the devices
/// of the namespace that mounted it.
const SET_UP: &str = "mount -t sysfs sysfs /sys
ip link set lo up
ip address add $0/24 dev eagle0
ip link set eagle0 up
echo $1 > /sys/class/net/eagle0/queues/rx-0/rps_cpus";

/// The host that a server runs on.
#[derive(Clone, Debug)]
pub(crate) struct ServerHost {
    /// The address at which the load generator reaches it.
    pub(crate) address: Ipv4Addr,
    /// Its network namespace, if that differs from this process's.
    network: Option<Arc<File>>,
}

impl ServerHost {
    /// The host of the load generator.
    pub(crate) const SAME: ServerHost = ServerHost { address: Ipv4Addr::LOCALHOST, network: None };

    /// Creates a separate host, linked to a new namespace for this thread and everything that it
    /// starts from now on.
    ///
    /// # Errors
    /// The process may not create network namespaces, or iproute2 or util-linux is missing.
    pub(crate) fn separate(server_core: CpuId, load_core: CpuId) -> Result<ServerHost> {
        let network = on_scoped_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).context("cannot make a network namespace")?;
            Ok(Arc::new(File::open("/proc/thread-self/ns/net")?))
        })?;
        let host = ServerHost { address: SERVER, network: Some(network.clone()) };
        unshare(CloneFlags::CLONE_NEWNET)?;
        let peer = format!("/proc/{}/fd/{}", std::process::id(), network.as_raw_fd());
        let link =
            ["link", "add", "eagle0", "type", "veth", "peer", "name", "eagle0", "netns", &peer];
        run(Command::new("ip").args(link))?;
        set_up(LOAD, load_core)?;
        on_scoped_thread(|| {
            host.enter()?;
            set_up(SERVER, server_core)
        })?;
        Ok(host)
    }

    /// Moves this thread, and everything that it starts from now on, to the host.
    pub(crate) fn enter(&self) -> Result<()> {
        match &self.network {
            Some(network) => Ok(setns(network, CloneFlags::CLONE_NEWNET)?),
            None => Ok(()),
        }
    }
}

/// Runs a task on a new thread, so that its namespace or affinity changes do not affect this one.
pub(crate) fn on_scoped_thread<T: Send>(task: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| match scope.spawn(task).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

fn set_up(address: Ipv4Addr, core: CpuId) -> Result<()> {
    let shell = ["--mount", "sh", "-euc", SET_UP, &address.to_string(), &cpu_mask(core)];
    run(Command::new("unshare").args(shell))
}

/// Formats a core as a kernel CPU mask: groups of 32 bits, highest first.
fn cpu_mask(core: CpuId) -> String {
    format!("{:x}{}", 1_u32 << (core % 32), ",00000000".repeat(core / 32))
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr).trim_end()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_of_cores_is_written_in_groups() {
        assert_eq!(
            [0, 5, 31, 32, 70].map(cpu_mask),
            ["1", "20", "80000000", "1,00000000", "40,00000000,00000000"]
        );
    }
}
