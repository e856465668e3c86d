//! Simulates the sockets of clients: delivers their input in fragments, and executes a core's
//! actions on them.

use eagle_node::{
    core::event::{CoreActions, CoreEvent},
    origin::ConnId,
};

use super::{SimConnection, SimNode};

impl SimNode {
    /// The connection that a core knows by this ID.
    pub(super) fn connection_at(&mut self, core: usize, conn: ConnId) -> &mut SimConnection {
        self.connections.get_mut(&self.moving.handle((core, conn))).expect("connected")
    }

    /// Notifies cores of dropped connections, unless a transaction still needs them.
    pub(super) fn report_disconnects(&mut self) {
        let now = self.now();
        let (cores, actions, moving) = (&mut self.cores, &mut self.actions, &self.moving);
        self.dropped.retain(|at| {
            let (core, conn) = moving.address(*at);
            let is_needed =
                moving.is_in_transit((core, conn)) || cores[core].needs_connection(conn);
            if !is_needed {
                cores[core].step(CoreEvent::Disconnected { conn }, now, actions);
            }
            is_needed
        });
    }

    pub(super) fn deliver_bytes(&mut self, core: usize) {
        let now = self.now();
        let mut waiting: Vec<ConnId> = self
            .connections
            .iter()
            .filter(|(_, connection)| !connection.pending.is_empty() && !connection.paused)
            .map(|(at, _)| self.moving.address(*at))
            .filter_map(|(at, conn)| (at == core).then_some(conn))
            .collect();
        waiting.sort_unstable();
        for conn in waiting {
            let connection =
                self.connections.get_mut(&self.moving.handle((core, conn))).expect("listed");
            let len_max = connection.pending.len().min(if self.rng.bool() { 7 } else { 4096 });
            let count = self.rng.usize(0..=len_max);
            let mut bytes: Vec<u8> = connection.pending.drain(..count).collect();
            if self.cores[core].has_lease() {
                self.cores[core].check_lease(now.mono_us + 1000 * self.stopped_ms);
            }
            if !bytes.is_empty() && !connection.closed {
                let event = CoreEvent::Received { conn, bytes: &mut bytes };
                self.cores[core].step(event, now, &mut self.actions);
            }
        }
    }

    /// Executes a core's actions on its connections.
    pub(super) fn execute_socket_actions(&mut self, core: usize, actions: &mut CoreActions) {
        let now = self.now();
        self.move_in(core, actions);
        for conn in actions.send.drain(..) {
            let mut bytes = Vec::new();
            while self.cores[core].take_output(conn, &mut bytes) {
                let (count, connection) = (bytes.len(), self.connection_at(core, conn));
                connection.received.append(&mut bytes);
                if let Some(unread) = &mut connection.unread {
                    *unread += count;
                    break;
                }
                let event = CoreEvent::Sent { conn, bytes: count };
                self.cores[core].step(event, now, &mut self.actions);
                // The end of a send wakes a real core, which then sends the next buffer.
                if self.path_counts.has_ticks() {
                    break;
                }
            }
        }
        for conn in actions.pause_reading.drain(..) {
            self.connection_at(core, conn).paused = true;
        }
        for conn in actions.resume_reading.drain(..) {
            self.connection_at(core, conn).paused = false;
        }
        for conn in actions.close.drain(..).chain(actions.lingering_close.drain(..)) {
            if std::mem::replace(&mut self.connection_at(core, conn).closed, true) {
                continue;
            }
            if self.cores[core].needs_connection(conn) {
                self.dropped.push(self.moving.handle((core, conn)));
            } else {
                self.cores[core].step(CoreEvent::Disconnected { conn }, now, &mut self.actions);
            }
        }
        self.move_out(core, actions);
    }
}
