//! Simulates moves of connections between cores: those that the placement policy decides on, with
//! random loads, and random ones. A test keeps naming a connection by the core and ID that it was
//! accepted with.

use std::collections::{HashMap, HashSet};

use eagle_node::{
    core::{event::CoreActions, moves},
    origin::{ConnId, CoreId},
};

use super::SimNode;

type Address = (usize, ConnId);

/// Decides on moves, and tracks where connections are. It has its own RNG, so that affects no other
/// choice.
#[derive(Debug, Default)]
pub(super) struct MoveModel {
    /// `None`: connections never move.
    rng: Option<fastrand::Rng>,
    /// The mean number of turns between two random moves; 0 for none.
    interval: u64,
    /// The current addresses of moved connections by their handles, and the reverse.
    addresses: HashMap<Address, Address>,
    handles: HashMap<Address, Address>,
    /// The addresses whose sockets have not reached their cores.
    in_transit: HashSet<Address>,
}

impl MoveModel {
    /// Where a connection is now.
    pub(super) fn address(&self, handle: Address) -> Address {
        self.addresses.get(&handle).copied().unwrap_or(handle)
    }

    /// The handle of the connection at this address.
    pub(super) fn handle(&self, address: Address) -> Address {
        self.handles.get(&address).copied().unwrap_or(address)
    }

    pub(super) fn is_in_transit(&self, address: Address) -> bool {
        self.in_transit.contains(&address)
    }

    /// The argument of [`SimNode::enable_moves`], if that was called.
    pub(super) fn interval(&self) -> Option<u64> {
        self.rng.is_some().then_some(self.interval)
    }
}

impl SimNode {
    /// Lets connections move with half of the seeds.
    pub fn enable_moves_by_seed(&mut self) {
        let mut rng = fastrand::Rng::with_seed(self.params.seed ^ 0x30FE);
        if rng.bool() {
            self.enable_moves([3, 20, 100][rng.usize(..3)]);
        }
    }

    /// Lets connections move by the policy, and at random about every `interval` turns unless that
    /// is 0. A core has few IDs for arrivals. With an even seed, the cores share one or two CPUs.
    pub fn enable_moves(&mut self, interval: u64) {
        let mut rng = fastrand::Rng::with_seed(self.params.seed ^ 0x3043);
        let cpus = [1, u16::MAX, 2, u16::MAX][self.params.seed as usize % 4];
        for core in 0..self.cores.len() {
            moves::enable(&mut self.cores[core], cpus);
            (0..rng.usize(1..4)).for_each(|_| self.reserve_id(core));
        }
        (self.moving.rng, self.moving.interval) = (Some(rng), interval);
    }

    /// The core that a connection is on now.
    #[must_use]
    pub fn core_of(&self, at: Address) -> usize {
        self.moving.address(at).0
    }

    /// How many moves have completed.
    #[must_use]
    pub fn move_count(&self) -> u64 {
        self.cores.iter().map(|core| core.stats().moved_connections).sum()
    }

    fn reserve_id(&mut self, core: usize) {
        moves::reserve_id(&self.cores[core], ConnId { index: self.next_conn, generation: 0 });
        self.next_conn += 1;
    }

    /// Sometimes asks a core to move one of its clients, and reports a load.
    pub(super) fn start_random_move(&mut self, core: usize) {
        let (now, interval) = (self.now(), self.moving.interval);
        let Some(rng) = self.moving.rng.as_mut().filter(|_| interval > 0) else { return };
        if rng.u64(..interval) > 0 {
            return;
        }
        let (to, core) = (CoreId(rng.u16(..self.params.cores)), &mut self.cores[core]);
        moves::steering::report_load(core, ([0, 60, 100][rng.usize(..3)] * 1000, 0), 100_000, now);
        let clients: Vec<ConnId> = core.sessions().map(|session| session.conn).collect();
        if let Some(conn) = rng.choice(clients) {
            moves::force(core, conn, to, now.mono_us + rng.u64(1000..60_000));
        }
    }

    /// Attaches the sockets that have arrived on a core.
    pub(super) fn move_in(&mut self, core: usize, actions: &mut CoreActions) {
        for (conn, _) in actions.move_in.drain(..) {
            assert!(self.moving.in_transit.remove(&(core, conn)), "a connection arrives once");
            self.connection_at(core, conn).paused = false;
            self.reserve_id(core);
        }
    }

    /// Passes on the sockets that are ready to leave a core. The kernel may still use some.
    pub(super) fn move_out(&mut self, core: usize, actions: &mut CoreActions) {
        for conn in actions.move_out.drain(..) {
            let (now, connection) = (self.now(), self.connection_at(core, conn));
            assert!(connection.paused || connection.closed, "a departing connection is not read");
            if connection.closed || self.moving.rng.as_mut().is_some_and(|rng| rng.u8(..3) == 0) {
                continue;
            }
            if let Some((to, new)) =
                moves::depart(&mut self.cores[core], conn, now, || Box::new(()))
            {
                let (handle, address) = (self.moving.handle((core, conn)), (to.index(), new));
                self.moving.addresses.insert(handle, address);
                self.moving.handles.insert(address, handle);
                self.moving.in_transit.insert(address);
            }
        }
    }
}
