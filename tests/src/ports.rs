//! Allocates ports for test servers, which run in parallel in many processes.
//!
//! A port that is free now may be taken before the server binds it, or while a test restarts the
//! server. Each test process therefore reserves blocks of ports until it exits. A reservation is an
//! abstract Unix socket, whose name only one process can bind. All ports are below the ephemeral
//! port range.

use std::{
    net::TcpListener,
    ops::Range,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::Mutex,
};

/// Ports in a block.
const BLOCK: u16 = 25;
/// The ports of all blocks.
const PORTS: Range<u16> = 11_000..21_000;
/// The offset of the default cluster bus port from the client port. Both are reserved together.
const BUS_OFFSET: u16 = 10_000;

/// The reservations of this process, and the unused ports of the last block.
static RESERVED: Mutex<(Vec<UnixDatagram>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));

/// A port that no other test gets.
#[must_use]
pub fn free_port() -> u16 {
    free_ports(1)
}

/// The first of `count` consecutive ports that no other test gets.
///
/// # Panics
/// If they do not fit into a block, or all blocks are reserved.
#[must_use]
pub fn free_ports(count: u16) -> u16 {
    assert!(count <= BLOCK, "{count} ports do not fit into a block");
    // Other programs on the machine do not use reservations.
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let (names, left) = &mut *RESERVED.lock().expect("no earlier allocation panicked");
    loop {
        if left.len() < usize::from(count) {
            let (name, first) = reserve_block();
            names.push(name);
            *left = first..first + BLOCK;
        }
        let first = left.start;
        left.start += count;
        if (first..left.start).all(|port| is_free(port) && is_free(port + BUS_OFFSET)) {
            return first;
        }
    }
}

/// Reserves a block, and returns its first port.
fn reserve_block() -> (UnixDatagram, u16) {
    let mut firsts: Vec<u16> = PORTS.step_by(usize::from(BLOCK)).collect();
    // A block that was just released may still have lingering connections.
    fastrand::shuffle(&mut firsts);
    let reserve = |first| {
        let name = SocketAddr::from_abstract_name(format!("eagledb-tests-ports-{first}")).ok()?;
        Some((UnixDatagram::bind_addr(&name).ok()?, first))
    };
    firsts.into_iter().find_map(reserve).expect("a block of ports is not reserved")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_port_is_given_twice() {
        // No server binds the ports during the test. Half of the blocks simulate another process.
        let others: Vec<(UnixDatagram, u16)> = (0..40).map(|_| reserve_block()).collect();
        let mut given: BTreeSet<u16> =
            others.iter().flat_map(|(_, first)| *first..first + BLOCK).collect();
        for count in (1..=6).cycle().take(250) {
            let first = free_ports(count);
            assert!((first..first + count).all(|port| given.insert(port)), "{first}");
        }
    }
}
