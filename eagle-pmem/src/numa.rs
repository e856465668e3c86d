//! NUMA memory policies: on which nodes the kernel allocates the pages of a thread or of a range.

use std::ptr;

use libc::{c_int, c_ulong};

/// The size of a node mask. The kernel supports at most this many nodes.
const NODES_MAX: usize = 1024;
/// `MPOL_DEFAULT`: a page is allocated on the node of the thread that first writes it.
const DEFAULT_MODE: c_int = 0;

/// A policy other than the default.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MemoryPolicy {
    mode: c_int,
    nodes: [c_ulong; NODES_MAX / c_ulong::BITS as usize],
}

impl MemoryPolicy {
    /// The policy of the calling thread. `None` if it has none, or the system does not tell.
    pub(crate) fn of_this_thread() -> Option<Self> {
        Self::query(ptr::null(), 0)
    }

    fn query(address: *const u8, flags: c_ulong) -> Option<Self> {
        let mut policy = Self { mode: DEFAULT_MODE, nodes: Default::default() };
        let (mode, nodes) = (&raw mut policy.mode, policy.nodes.as_mut_ptr());
        // SAFETY: the kernel writes one integer and at most `NODES_MAX` bits. It does not read the
        // memory at `address`.
        let result = unsafe {
            libc::syscall(libc::SYS_get_mempolicy, mode, nodes, NODES_MAX, address, flags)
        };
        (result == 0 && policy.mode != DEFAULT_MODE).then_some(policy)
    }

    /// Applies it to the future pages of a range that starts at a page. If the system refuses, they
    /// follow the policy of the thread that first writes them, which only costs time.
    pub(crate) fn apply(&self, start: *mut u8, len: usize) {
        let (mode, nodes) = (c_ulong::from(self.mode.cast_unsigned()), self.nodes.as_ptr());
        // SAFETY: the kernel reads at most `NODES_MAX` bits, and leaves the range's contents alone.
        unsafe { libc::syscall(libc::SYS_mbind, start, len, mode, nodes, NODES_MAX, 0 as c_ulong) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::PoolMapping;

    /// `MPOL_PREFERRED`, and `MPOL_F_ADDR`.
    const PREFERRED_MODE: c_int = 1;
    const OF_ADDRESS: c_ulong = 2;

    #[test]
    fn a_pool_keeps_the_policy_of_the_thread_that_opened_it() {
        // Another thread maps a file over its start, and replaces a part of that. Where policies
        // are forbidden, neither the thread nor the pool has one.
        let open = || {
            let first_node: c_ulong = 1;
            // SAFETY: the kernel reads one word, and changes only this thread's policy.
            unsafe {
                libc::syscall(libc::SYS_set_mempolicy, PREFERRED_MODE, &raw const first_node, 2_u64)
            };
            (MemoryPolicy::of_this_thread(), PoolMapping::anonymous(1 << 20, false).unwrap())
        };
        let (policy, mut mapping) = std::thread::spawn(open).join().unwrap();
        let file = tempfile::tempfile().unwrap();
        file.set_len(256 << 10).unwrap();
        mapping.map_file(&file, 256 << 10).unwrap();
        // SAFETY: it is not shared.
        assert!(unsafe { mapping.remap_to_anonymous(64 << 10..128 << 10) });
        for offset in [0, 64 << 10, 512 << 10] {
            let address = mapping.base().wrapping_add(offset);
            assert_eq!(MemoryPolicy::query(address, OF_ADDRESS), policy, "byte {offset}");
        }
    }
}
