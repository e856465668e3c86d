//! Pins keep clients on their cores while something is on its way to them. Otherwise a client could
//! move from a core that a request has not reached yet to one that it has passed, or the reverse.
//!
//! | pinned | while |
//! | --- | --- |
//! | all clients | a command asks all cores, such as `CLIENT LIST` or `CLIENT KILL` |
//! | *listeners*, which receive push messages | a published message, a keyspace event, an invalidation or a flush is in flight |
//!
//! The pin is taken before the sender looks up the receivers, and never waits. So a listener whose
//! node always has such a message in flight stays where it is.
//!
//! The tracking tables and redirects name a client by its *first address*: its core and connection
//! ID when it was first named.

use eagle_shard::spec::{ChannelArgs, CommandFlags, CommandSpec};

use crate::{
    core::{Core, cluster::slot_migration::is_flush},
    origin::ClientId,
    shared::moves::{MovePin, PinScope},
};

/// Takes a pin, and adopts the clients that arrived before it. `None` if connections never move.
pub(super) fn take(core: &mut Core, scope: PinScope) -> Option<MovePin> {
    let pin = core.sessions.moves.is_enabled.then(|| core.shared.moves.pin(core.id, scope));
    super::adopt_arrivals(core);
    pin
}

/// Pins the listeners until the end of the turn, and until the events that it sends are delivered.
#[inline]
pub(crate) fn pin_listeners(core: &mut Core) {
    if core.sessions.moves.is_enabled && core.sessions.moves.turn_pin.is_none() {
        core.sessions.moves.turn_pin = take(core, PinScope::Listeners);
    }
}

/// The pin for a command that waits for other cores, if it needs one. `has_reports`: it runs on
/// those cores instead of their shards.
#[inline]
pub(crate) fn for_fan_out(
    core: &mut Core,
    spec: &CommandSpec,
    has_reports: bool,
) -> Option<MovePin> {
    if is_flush(spec) || has_reports && spec.channels == ChannelArgs::One {
        pin_listeners(core);
        core.sessions.moves.turn_pin.clone()
    } else if has_reports && !spec.flags.contains(CommandFlags::BLOCKING) {
        take(core, PinScope::All)
    } else {
        None
    }
}

/// Where the client with this first address is, and stays until this turn's events have reached it.
pub(crate) fn locate(core: &mut Core, first: ClientId) -> ClientId {
    pin_listeners(core);
    core.shared.moves.addresses(&mut core.sessions.moves.addresses).current(first)
}

/// The first address of a client that cannot move now.
pub(crate) fn first_address(core: &mut Core, client: ClientId) -> ClientId {
    core.shared.moves.addresses(&mut core.sessions.moves.addresses).first(client)
}
