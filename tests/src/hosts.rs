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
pub struct VirtualHosts {
    bridge: File,
    hosts: Vec<File>,
}

impl VirtualHosts {
    /// Creates `count` hosts.
    ///
    /// # Panics
    /// If the process may not create network namespaces, or iproute2 is missing.
    #[must_use]
    pub fn new(count: usize) -> Self {
        Self::create(count).expect("this test needs network namespaces and iproute2")
    }

    fn create(count: usize) -> io::Result<Self> {
        let hosts = Self {
            bridge: create_namespace()?,
            hosts: (0..count).map(|_| create_namespace()).collect::<io::Result<_>>()?,
        };
        run_in_namespace(&hosts.bridge, || {
            ip("link add bridge type bridge")?;
            ip("link set bridge up")
        })?;
        for (host, network) in hosts.hosts.iter().enumerate() {
            let peer = format!("/proc/{}/fd/{}", std::process::id(), network.as_raw_fd());
            run_in_namespace(&hosts.bridge, || {
                ip(&format!("link add cable{host} type veth peer name eth0 netns {peer}"))?;
                ip(&format!("link set cable{host} master bridge"))
            })?;
            run_in_namespace(network, || {
                ip(&format!("address add {}/24 dev eth0", hosts.address(host)))?;
                ip("link set eth0 up")
            })?;
            hosts.set_connected(host, true);
        }
        Ok(hosts)
    }

    /// Hosts for a test that also works on loopback. Only a long run creates them, so that the
    /// default run does the same for every user.
    #[must_use]
    pub fn in_long_run(count: usize) -> Option<Self> {
        crate::is_long().then(|| Self::new(count))
    }

    /// The number of hosts.
    #[must_use]
    pub fn count(&self) -> usize {
        self.hosts.len()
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
    pub fn run_on<T: Send>(&self, host: usize, task: impl FnOnce() -> T + Send) -> T {
        run_in_namespace(&self.hosts[host], || Ok(task())).expect("the host is there")
    }

    /// Connects a host to the bridge, or disconnects it.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn set_connected(&self, host: usize, is_up: bool) {
        let state = if is_up { "up" } else { "down" };
        run_in_namespace(&self.bridge, || ip(&format!("link set cable{host} {state}")))
            .expect("a cable");
    }

    /// Cuts or restores the link between two hosts. Both still reach all others.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn set_link(&self, [host, other]: [usize; 2], is_up: bool) {
        self.set_one_way_link([host, other], is_up);
        self.set_one_way_link([other, host], is_up);
    }

    /// Drops or restores the traffic from the first host to the second.
    fn set_one_way_link(&self, [from, to]: [usize; 2], is_up: bool) {
        // No host has this hardware address. Unlike `del`, `flush` allows that two overlapping cuts
        // restore the same link.
        let (action, rest) = match is_up {
            true => ("flush to", " nud permanent"),
            false => ("replace", " lladdr 02:00:00:00:00:01 nud permanent"),
        };
        let args = format!("neighbour {action} {}{rest} dev eth0", self.address(to));
        run_in_namespace(&self.hosts[from], || ip(&args)).expect("a neighbour");
    }
}

/// Creates a network namespace in which only loopback is up.
fn create_namespace() -> io::Result<File> {
    run_on_new_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET)?;
        ip("link set lo up")?;
        File::open("/proc/thread-self/ns/net")
    })
}

fn run_in_namespace<T: Send>(
    network: &File,
    task: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    run_on_new_thread(|| {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        task()
    })
}

/// Runs `task` on a new thread, so that the calling thread keeps its namespace.
pub(crate) fn run_on_new_thread<T: Send>(
    task: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    thread::scope(|scope| match scope.spawn(task).join() {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

fn ip(args: &str) -> io::Result<()> {
    run("ip", args)
}

fn run(program: &str, args: &str) -> io::Result<()> {
    let output = Command::new(program).args(args.split(' ')).output()?;
    match output.status.success() {
        true => Ok(()),
        false => {
            let reason = String::from_utf8_lossy(&output.stderr);
            Err(io::Error::other(format!("{program} {args}: {}", reason.trim_end())))
        }
    }
}
