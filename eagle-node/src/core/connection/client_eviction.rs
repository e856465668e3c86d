//! Client eviction: while the clients of all cores use more memory than `maxmemory-clients`, the
//! largest are disconnected.
//!
//! Without `maxmemory-clients`, the limit is derived from `maxmemory`
//! ([`Config::client_memory_limit`](crate::config::Config::client_memory_limit)), because client
//! memory does not count towards that. If neither is set, it is half of the machine's memory. In
//! these cases only clients with large buffers are disconnected.
//!
//! A core checks the limit at the end of each event loop turn, after each large reply, and ten
//! times a second when idle. It evicts its clients in the highest *size class* (range of memory
//! usage) that exists on any core ([`crate::shared::client_memory`]), largest first. If it has none
//! in that class, the core that does evicts them. `CLIENT NO-EVICT` protects a client, but its
//! memory still counts. The directive means the same as in Redis 7.2.
//!
//! Bytes that clients share count once in the total, and not at all while they are in a log. But
//! they count for the size of each client, because only evicting all of those frees a copy.

use eagle_shard::compact_sort::CompactSort;

use super::{CloseState, Session};
use crate::{
    core::{
        Core,
        connection::{state::SessionUsage, table::is_proxy},
        event::CoreActions,
        rpc::message::LARGE_BUFFER_BYTES,
    },
    engine::request::RequestKind,
    origin::{ConnId, CoreId, NO_CLIENT, TurnTime},
    shared::client_memory::{ClientMemory, size_class_of},
};

/// A core publishes its total when it has changed by the limit divided by this, so that ordinary
/// turns write to no shared counter.
const PUBLISH_DIVISOR: u64 = 4096;
/// When the limit is exceeded by this fraction and by at least this many bytes, a core evicts its
/// own large clients even if another core has larger ones. That core may be busy or asleep.
const OVERSHOOT_DIVISOR: u64 = 4;
const OVERSHOOT_BYTES_MIN: u64 = 8 << 20;
/// The minimum size of a client that is evicted in that case.
const OVERSHOOT_CLIENT_BYTES: u64 = 256 << 10;

/// A core's contribution to total client memory.
#[derive(Debug, Default)]
pub(crate) struct CoreClientMemory {
    /// The limit for all clients, in bytes. 0 disables the limit and the accounting.
    limit: u64,
    /// Bytes used by this core's sessions.
    bytes: u64,
    /// The value that this core last published to the shared counter.
    published_bytes: u64,
    /// The same two for their shared bytes.
    shared_bytes: u64,
    published_shared_bytes: u64,
    /// Evicted connections that the runtime has yet to close.
    evicted: Vec<ConnId>,
}

impl CoreClientMemory {
    /// The limit for all clients, in bytes; 0 for none.
    #[inline]
    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    /// Updates the accounting for a session's current memory.
    pub(crate) fn account(&mut self, session: &mut Session, client_memory: &ClientMemory) {
        self.account_bytes(session, session.memory(), client_memory);
    }

    /// The same, if the caller has [`Session::memory`] already.
    pub(crate) fn account_bytes(
        &mut self,
        session: &mut Session,
        memory: usize,
        client_memory: &ClientMemory,
    ) {
        if self.limit == 0 {
            return;
        }
        // A large write of the primary must not disconnect the clients of its replicas.
        let is_counted =
            session.close_state != CloseState::Closed && !session.options.source.is_replayed();
        let bytes = if is_counted { memory as u64 } else { 0 };
        let shared_bytes = if is_counted { session.shared_reply_bytes() as u64 } else { 0 };
        let class =
            (is_counted && !session.options.no_evict).then(|| size_class_of(bytes + shared_bytes));
        self.replace(session, SessionUsage { bytes, shared_bytes, class }, client_memory);
    }

    /// Removes a closing session from the accounting.
    pub(crate) fn remove(&mut self, session: &mut Session, client_memory: &ClientMemory) {
        self.replace(session, SessionUsage::default(), client_memory);
    }

    fn replace(
        &mut self,
        session: &mut Session,
        usage: SessionUsage,
        client_memory: &ClientMemory,
    ) {
        let before = std::mem::replace(&mut session.accounting.memory_usage, usage);
        client_memory.move_class(before.class, usage.class);
        self.bytes = self.bytes - before.bytes + usage.bytes;
        self.shared_bytes = self.shared_bytes - before.shared_bytes + usage.shared_bytes;
    }

    fn publish(&mut self, client_memory: &ClientMemory) {
        client_memory.replace(std::mem::replace(&mut self.published_bytes, self.bytes), self.bytes);
        let before = std::mem::replace(&mut self.published_shared_bytes, self.shared_bytes);
        client_memory.replace_referred(before, self.shared_bytes);
    }
}

/// Counts a client's TLS session, which the runtime owns, as memory of that client.
pub(crate) fn set_tls_memory(core: &mut Core, conn: ConnId, bytes: usize) {
    if let Some(session) = core.sessions.get_mut(conn) {
        session.socket.tls_bytes = bytes as u32;
        core.sessions.mark_for_flush(conn);
    }
}

impl Core {
    /// Loads the configured limit. Starts accounting for all sessions if there was no limit before,
    /// or stops if there is none now.
    pub(crate) fn update_client_limit(&mut self) {
        let limit = match self.config.client_memory_limit() {
            0 => self.shared.host.usable_bytes / 2,
            limit => limit,
        };
        let before = std::mem::replace(&mut self.sessions.client_memory.limit, limit);
        self.update_command_limits();
        if (before == 0) == (limit == 0) {
            return;
        }
        for session in self.sessions.all.connections_mut() {
            if limit == 0 {
                self.sessions.client_memory.remove(session, &self.shared.client_memory);
            } else {
                self.sessions.client_memory.account(session, &self.shared.client_memory);
            }
        }
        self.sessions.client_memory.publish(&self.shared.client_memory);
    }

    /// Enforces the limit in the middle of a turn if a session has many reply bytes, because one
    /// turn can serve thousands of clients.
    #[inline]
    pub(crate) fn enforce_client_memory_limit(&mut self, conn: ConnId, bytes: usize) {
        if bytes >= LARGE_BUFFER_BYTES
            && !is_proxy(conn)
            && let Some(session) = self.sessions.all.get_mut(conn)
        {
            self.sessions.client_memory.account(session, &self.shared.client_memory);
            self.evict_largest_clients();
        }
    }

    /// Enforces the limit at the end of a turn, and asks the runtime to close the evicted
    /// connections.
    pub(crate) fn evict_clients(&mut self, actions: &mut CoreActions) {
        self.evict_largest_clients();
        actions.close.append(&mut self.sessions.client_memory.evicted);
    }

    /// Disconnects this core's clients while the limit is exceeded and this core has some of the
    /// largest.
    fn evict_largest_clients(&mut self) {
        let (local, shared) = (&mut self.sessions.client_memory, &self.shared.client_memory);
        let limit = local.limit;
        let unpublished = local.bytes.abs_diff(local.published_bytes)
            + local.shared_bytes.abs_diff(local.published_shared_bytes);
        if limit == 0 || unpublished <= limit / PUBLISH_DIVISOR && !shared.exceeds(limit) {
            return;
        }
        local.publish(shared);
        let is_configured =
            self.config.maxmemory_clients != 0 && self.config.client_memory_limit() > 0;
        // Class 0 has the smallest clients, which only a configured limit evicts.
        let min_class = u8::from(!is_configured);
        while self.shared.client_memory.exceeds(limit)
            && let Some(top) = self.shared.client_memory.top_class().filter(|top| *top >= min_class)
            && self.evict_while_above(limit, top)
        {}
        let overshoot = limit.saturating_add((limit / OVERSHOOT_DIVISOR).max(OVERSHOOT_BYTES_MIN));
        if self.shared.client_memory.exceeds(overshoot) {
            self.evict_while_above(overshoot, size_class_of(OVERSHOOT_CLIENT_BYTES));
        }
    }

    /// Evicts this core's clients of at least this size class, largest first, while all clients use
    /// `limit` or more. Returns true if there were any and all of them were evicted.
    #[cold]
    fn evict_while_above(&mut self, limit: u64, class: u8) -> bool {
        let (local, shared) = (&mut self.sessions.client_memory, &self.shared.client_memory);
        let sessions = self.sessions.all.connections_mut();
        let mut largest: Vec<&mut Session> = sessions
            .filter(|session| session.accounting.memory_usage.class >= Some(class))
            .collect();
        largest.compact_sort_by_key(|session| {
            std::cmp::Reverse(
                session.accounting.memory_usage.bytes + session.shared_reply_bytes() as u64,
            )
        });
        let has_any = !largest.is_empty();
        for session in largest {
            let bytes = session.accounting.memory_usage.bytes;
            if !shared.claim_eviction(bytes, limit) {
                return false;
            }
            local.published_bytes -= bytes;
            local.remove(session, shared);
            local.publish(shared);
            let bytes = bytes + session.shared_reply_bytes() as u64;
            session.client_replies().discard();
            if std::mem::replace(&mut session.close_state, CloseState::Closed) == CloseState::Closed
            {
                // It was closed for another reason since it was counted.
                continue;
            }
            eagle_pmem::reached!("client_evicted");
            session.stop_script_without_writes("ERR the client was evicted");
            local.evicted.push(session.conn);
            self.metrics.stats.evicted_clients += 1;
            tracing::info!(
                "Evicting client: id={} tot-mem={bytes}, clients may take {} (maxmemory-clients)",
                session.id,
                local.limit
            );
        }
        has_any
    }

    /// Bytes used by sessions and their buffers as of the last turn, and by the tracking table. The
    /// first core also adds the running commands, cursors and shared copies of all cores.
    pub fn clients_bytes(&self) -> u64 {
        let copies = self.shared.client_memory.shared_copies.bytes();
        let commands = if self.id.0 == 0 { self.shared.command_memory.bytes() + copies } else { 0 };
        self.metrics.session_bytes + (self.ongoing.tracking.bytes() + commands) as u64
    }

    /// Publishes the memory in use at the end of a turn. If this shard's writers need the others to
    /// evict, wakes them: an idle core would only check the budget at its next tick.
    pub(crate) fn end_turn_memory_accounting(&mut self, now: TurnTime) {
        let sessions_bytes = (self.sessions.open_count * size_of::<Session>()) as u64;
        if self.engine.end_turn_memory_accounting(sessions_bytes, now) {
            let own = self.id;
            for core in (0..self.cores).map(CoreId).filter(|core| *core != own) {
                self.send_notice(core, NO_CLIENT, RequestKind::ReclaimMemory, &[]);
            }
        }
    }
}
