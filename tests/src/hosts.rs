//! Virtual hosts for partition tests: network namespaces joined by a bridge in another namespace.
//! When a test disconnects a host or cuts a link, packets are dropped silently.
//!
//! ```text
//!  host 0: 192.0.2.1 ─┐
//!  host 1: 192.0.2.2 ─┼─ bridge
//!  host 2: 192.0.2.3 ─┘
//! ```
//!
//! The namespaces are anonymous, so the kernel removes them when this process exits.

use std::{fs::File, io, os::fd::AsRawFd as _, process::Command, thread};

use nix::sched::{CloneFlags, setns, unshare};

/// A set of hosts on one virtual network.
#[derive(Debug)]
pub struct Hosts {
    bridge: File,
    hosts: Vec<File>,
}

impl Hosts {
    /// Creates `count` hosts.
    ///
    /// # Errors
    /// If the process may not create network namespaces, or iproute2 is missing.
    pub fn new(count: usize) -> io::Result<Self> {
        let hosts = Self {
            bridge: namespace()?,
            hosts: (0..count).map(|_| namespace()).collect::<io::Result<_>>()?,
        };
        enter(&hosts.bridge, || {
            ip("link add bridge type bridge")?;
            ip("link set bridge up")
        })?;
        for (host, network) in hosts.hosts.iter().enumerate() {
            let peer = format!("/proc/{}/fd/{}", std::process::id(), network.as_raw_fd());
            enter(&hosts.bridge, || {
                ip(&format!("link add cable{host} type veth peer name eth0 netns {peer}"))?;
                ip(&format!("link set cable{host} master bridge"))
            })?;
            enter(network, || {
                ip(&format!("address add {}/24 dev eth0", hosts.address(host)))?;
                ip("link set eth0 up")
            })?;
            hosts.plug(host, true);
        }
        Ok(hosts)
    }

    /// The address of a host.
    #[must_use]
    pub fn address(&self, host: usize) -> String {
        format!("192.0.2.{}", host + 1)
    }

    /// Runs `task` on a host. Processes and sockets that it creates stay in that namespace.
    ///
    /// # Panics
    /// If the task does.
    pub fn on<T: Send>(&self, host: usize, task: impl FnOnce() -> T + Send) -> T {
        enter(&self.hosts[host], || Ok(task())).expect("the host is there")
    }

    /// Connects a host to the bridge, or disconnects it.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn plug(&self, host: usize, is_in: bool) {
        let state = if is_in { "up" } else { "down" };
        enter(&self.bridge, || ip(&format!("link set cable{host} {state}"))).expect("a cable");
    }

    /// Cuts or restores the link between two hosts. Both still reach all others.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn link(&self, [host, other]: [usize; 2], is_whole: bool) {
        self.way([host, other], is_whole);
        self.way([other, host], is_whole);
    }

    /// Drops or restores the traffic from the first host to the second.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn way(&self, [from, to]: [usize; 2], is_whole: bool) {
        // No host has this hardware address.
        let (deed, rest) = match is_whole {
            true => ("del", ""),
            false => ("replace", " lladdr 02:00:00:00:00:01 nud permanent"),
        };
        let words = format!("neighbour {deed} {}{rest} dev eth0", self.address(to));
        enter(&self.hosts[from], || ip(&words)).expect("a neighbour");
    }
}

/// Creates a network namespace in which only loopback is up.
fn namespace() -> io::Result<File> {
    apart(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        ip("link set lo up")?;
        File::open("/proc/thread-self/ns/net")
    })
}

fn enter<T: Send>(network: &File, task: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    apart(|| {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        task()
    })
}

/// Runs `task` on a new thread, so that the calling thread keeps its namespace.
fn apart<T: Send>(task: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| match scope.spawn(task).join() {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

fn ip(words: &str) -> io::Result<()> {
    let output = Command::new("ip").args(words.split(' ')).output()?;
    match output.status.success() {
        true => Ok(()),
        false => {
            let why = String::from_utf8_lossy(&output.stderr);
            Err(io::Error::other(format!("ip {words}: {}", why.trim_end())))
        }
    }
}
