//! The node-wide state for moving connections between cores (`core::moves`): a mailbox for each
//! core, the pins that forbid moves, the addresses of moved clients, and each thread's load.
//!
//! A move is atomic with respect to a pin. The mover flags the mailbox and then reads the pin
//! count. A core that takes a pin increments that count and then reads the flag, or sends a message
//! whose receiver does. All of these are `SeqCst`. So either the mover sees the pin and gives up,
//! or the mailbox is seen, and its lock is free only once the connection is in it. The version of
//! the address table works like the flag.

use std::{
    any::Any,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
};

use ahash::AHashMap;

use crate::{
    origin::{ConnId, CoreId},
    shared::holds::pin_count::{PinCount, PinGuard},
};

/// Where a client is: its core, and its connection there.
pub(crate) type ClientAddress = (CoreId, ConnId);

/// The connections that a [`MovePin`] keeps on their cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PinScope {
    /// All of them.
    All,
    /// Those that receive push messages: subscribers, tracking clients and their redirect targets.
    Listeners,
}

/// No connection in its scope moves while a pin or a clone of it exists. Cloning it does not touch
/// the node-wide count.
#[derive(Clone, Debug)]
pub(crate) struct MovePin {
    _guard: Arc<PinGuard>,
}

/// The moved clients that tracking tables or redirects refer to by their *first* address.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressTable {
    current_by_first: AHashMap<ClientAddress, ClientAddress>,
    first_by_current: AHashMap<ClientAddress, ClientAddress>,
}

impl AddressTable {
    /// Where the client with this first address is now.
    pub(crate) fn current(&self, first: ClientAddress) -> ClientAddress {
        self.current_by_first.get(&first).copied().unwrap_or(first)
    }

    /// The first address of the client that is here now.
    pub(crate) fn first(&self, current: ClientAddress) -> ClientAddress {
        self.first_by_current.get(&current).copied().unwrap_or(current)
    }

    /// Records that a client has moved, or has disconnected if `to` is `None`.
    fn update(&mut self, from: ClientAddress, to: Option<ClientAddress>) {
        let first = self.first_by_current.remove(&from).unwrap_or(from);
        self.current_by_first.remove(&first);
        if let Some(to) = to {
            self.current_by_first.insert(first, to);
            self.first_by_current.insert(to, first);
        }
    }
}

/// A core's copy of the [`AddressTable`].
#[derive(Debug, Default)]
pub(crate) struct CachedAddresses {
    version: u64,
    table: Arc<AddressTable>,
}

#[derive(Debug, Default)]
struct Mailbox {
    /// Connection IDs that the core's runtime has set aside for arrivals.
    free_ids: Vec<ConnId>,
    /// Only `core::moves` knows their type.
    arrivals: Vec<Box<dyn Any + Send>>,
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct CoreEntry {
    may_have_arrivals: AtomicBool,
    /// How busy its thread is, in percent.
    load: AtomicU8,
    /// How many of its connections send mixed pipelines.
    pipelines: AtomicU8,
    mailbox: Mutex<Mailbox>,
}

/// What kind of client moves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) from: ClientAddress,
    pub(crate) to: CoreId,
    /// It receives push messages.
    pub(crate) is_listener: bool,
    /// It belongs in the [`AddressTable`].
    pub(crate) is_addressed: bool,
}

/// The state that the cores share to move connections.
#[derive(Debug, Default)]
pub struct ConnectionMoves {
    cores: OnceLock<Box<[CoreEntry]>>,
    /// By [`PinScope`].
    pins: [PinCount; 2],
    addresses: Mutex<Arc<AddressTable>>,
    addresses_version: AtomicU64,
    gathering_core: OnceLock<CoreId>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ConnectionMoves {
    /// Creates the mailboxes, unless another core has.
    pub(crate) fn init(&self, cores: u16) {
        self.cores.get_or_init(|| (0..cores).map(|_| CoreEntry::default()).collect());
    }

    #[inline]
    fn entry(&self, id: CoreId) -> &CoreEntry {
        &self.cores.get().expect("moves are enabled")[id.index()]
    }

    /// Takes a pin.
    pub(crate) fn pin(&self, core: CoreId, scope: PinScope) -> MovePin {
        MovePin { _guard: Arc::new(self.pins[scope as usize].pin(core)) }
    }

    /// Whether a pin forbids such a client to move now.
    pub(crate) fn is_pinned(&self, is_listener: bool) -> bool {
        let has_pins = |scope: PinScope| self.pins[scope as usize].has_pins();
        has_pins(PinScope::All) || is_listener && has_pins(PinScope::Listeners)
    }

    /// Adds an ID for a connection that will arrive on a core.
    pub(crate) fn add_free_id(&self, id: CoreId, conn: ConnId) {
        lock(&self.entry(id).mailbox).free_ids.push(conn);
    }

    /// Puts a connection into a core's mailbox, and returns its ID there. `detach` gets that ID.
    /// `None`, without calling `detach`, if there is a pin or no free ID.
    pub(crate) fn try_transfer(
        &self,
        transfer: Transfer,
        detach: impl FnOnce(ConnId) -> Box<dyn Any + Send>,
    ) -> Option<ConnId> {
        let addresses = transfer.is_addressed.then(|| self.lock_addresses_for_update());
        let entry = self.entry(transfer.to);
        let mut mailbox = lock(&entry.mailbox);
        entry.may_have_arrivals.store(true, Ordering::SeqCst);
        if self.is_pinned(transfer.is_listener) {
            return None;
        }
        let conn = mailbox.free_ids.pop()?;
        if let Some(mut table) = addresses {
            Arc::make_mut(&mut table).update(transfer.from, Some((transfer.to, conn)));
        }
        mailbox.arrivals.push(detach(conn));
        Some(conn)
    }

    /// Whether [`Self::take_arrivals`] may return any.
    #[inline]
    pub(crate) fn may_have_arrivals(&self, id: CoreId) -> bool {
        self.entry(id).may_have_arrivals.load(Ordering::SeqCst)
    }

    /// Empties a core's mailbox.
    pub(crate) fn take_arrivals(&self, id: CoreId) -> Vec<Box<dyn Any + Send>> {
        let entry = self.entry(id);
        let mut mailbox = lock(&entry.mailbox);
        entry.may_have_arrivals.store(false, Ordering::SeqCst);
        std::mem::take(&mut mailbox.arrivals)
    }

    fn lock_addresses_for_update(&self) -> MutexGuard<'_, Arc<AddressTable>> {
        let table = lock(&self.addresses);
        self.addresses_version.fetch_add(1, Ordering::SeqCst);
        table
    }

    /// The current address table.
    pub(crate) fn addresses<'a>(&self, cached: &'a mut CachedAddresses) -> &'a AddressTable {
        let version = self.addresses_version.load(Ordering::SeqCst);
        if version != cached.version {
            *cached = CachedAddresses { version, table: lock(&self.addresses).clone() };
        }
        &cached.table
    }

    /// Removes a client that has disconnected from the address table.
    pub(crate) fn remove_address(&self, client: ClientAddress) {
        Arc::make_mut(&mut self.lock_addresses_for_update()).update(client, None);
    }

    /// The core on which connections gather: the first that has asked.
    pub(crate) fn gathering_core(&self, asking: CoreId) -> CoreId {
        *self.gathering_core.get_or_init(|| asking)
    }

    /// How busy a core's thread is, in percent.
    pub(crate) fn load(&self, id: CoreId) -> u8 {
        self.entry(id).load.load(Ordering::Relaxed)
    }

    /// Publishes that.
    pub(crate) fn set_load(&self, id: CoreId, percent: u8) {
        self.entry(id).load.store(percent, Ordering::Relaxed);
    }

    /// How many connections of the node send mixed pipelines.
    pub(crate) fn total_pipelines(&self) -> u32 {
        let entries = self.cores.get().into_iter().flatten();
        entries.map(|entry| u32::from(entry.pipelines.load(Ordering::Relaxed))).sum()
    }

    /// Publishes those of a core. Other cores read that cache line often.
    pub(crate) fn set_pipelines(&self, id: CoreId, count: u8) {
        let pipelines = &self.entry(id).pipelines;
        if pipelines.load(Ordering::Relaxed) != count {
            pipelines.store(count, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(core: u16, index: u32) -> ClientAddress {
        (CoreId(core), ConnId { index, generation: 0 })
    }

    #[test]
    fn a_client_keeps_its_first_address_until_it_disconnects() {
        // It moves twice, once a pin and its clone are gone.
        let (moves, mut cached) = (ConnectionMoves::default(), CachedAddresses::default());
        moves.init(2);
        let [first, second, third] = [address(0, 1), address(1, 2), address(0, 3)];
        [second, third].into_iter().for_each(|(core, conn)| moves.add_free_id(core, conn));
        let transfer = |from, to: ClientAddress| {
            let transfer = Transfer { from, to: to.0, is_listener: true, is_addressed: true };
            moves.try_transfer(transfer, |_| Box::new(())) == Some(to.1)
        };
        let pin = moves.pin(CoreId(0), PinScope::Listeners);
        let clone = pin.clone();
        drop(pin);
        assert!(!moves.is_pinned(false) && !transfer(first, second));
        drop(clone);
        assert!(transfer(first, second) && transfer(second, third));
        let table = moves.addresses(&mut cached);
        assert_eq!((table.current(first), table.first(third)), (third, first));
        moves.remove_address(third);
        let table = moves.addresses(&mut cached);
        assert!(table.current_by_first.is_empty() && table.first_by_current.is_empty());
    }
}
