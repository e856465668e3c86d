//! The eviction of clients: while the clients of all cores take more memory than
//! `maxmemory-clients`, those that take most are disconnected.
//!
//! Without `maxmemory-clients` the limit follows from `maxmemory`
//! ([`Config::clients_limit`](crate::config::Config::clients_limit)), because the memory of clients
//! does not count towards that. Without both, it is half of the machine's memory. Only clients of
//! large buffers are disconnected then.
//!
//! A core checks the limit at the end of each turn, after each large reply, and ten times a second
//! when it sleeps. A core evicts clients of the highest class that any core has
//! ([`crate::shared::client_memory`]), its largest first. If it has none of that class, another
//! core has, and evicts them. `CLIENT NO-EVICT` protects a client, but its memory counts. From:
//! Redis 7.2, `src/networking.c` (`evictClients`, `getClientEvictionLimit`).

use super::{Ending, Session, command_memory::LARGE_BYTES};
use crate::{
    core::{Core, event::Actions},
    origin::ConnId,
    shared::client_memory::{ClientMemory, class_of},
};

/// A core publishes its sum when that has changed by this part of the limit. So ordinary turns
/// write to no shared counter.
const PUBLISHED_PART: u64 = 4096;
/// When the limit is exceeded by this part and by so many bytes, a core evicts its own large
/// clients although another core has larger ones. That core may be busy or asleep.
const OVERSHOOT_PART: u64 = 4;
const OVERSHOOT_BYTES_MIN: u64 = 8 << 20;
/// Bytes from which on a client is large for that.
const OVERSHOOT_CLIENT_BYTES: u64 = 256 << 10;

/// How a session counts towards the memory of all clients.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Share {
    bytes: u64,
    class: Option<u8>,
}

/// A core's part of the memory of all clients.
#[derive(Debug, Default)]
pub(crate) struct ClientMemoryPart {
    /// Bytes that all clients may take. 0 for no limit: then no client is counted.
    limit: u64,
    /// Bytes that its sessions take.
    bytes: u64,
    /// The bytes that the shared count last got from this core.
    told: u64,
    /// Evicted connections that the runtime has yet to close.
    evicted: Vec<ConnId>,
}

impl ClientMemoryPart {
    /// Bytes that all clients may take, 0 for no limit.
    #[inline]
    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    /// Notes what a session takes now.
    pub(crate) fn note(&mut self, session: &mut Session, client_memory: &ClientMemory) {
        if self.limit == 0 {
            return;
        }
        let is_counted = session.ending != Ending::Closed;
        let bytes = if is_counted { session.memory() as u64 } else { 0 };
        let class =
            (is_counted && !session.no_evict && !session.is_of_node()).then(|| class_of(bytes));
        self.replace(session, Share { bytes, class }, client_memory);
    }

    /// Removes a session that ends.
    pub(crate) fn forget(&mut self, session: &mut Session, client_memory: &ClientMemory) {
        self.replace(session, Share::default(), client_memory);
    }

    fn replace(&mut self, session: &mut Session, share: Share, client_memory: &ClientMemory) {
        client_memory.sort(session.share.class, share.class);
        self.bytes = self.bytes - session.share.bytes + share.bytes;
        session.share = share;
    }

    fn tell(&mut self, client_memory: &ClientMemory) {
        client_memory.replace(std::mem::replace(&mut self.told, self.bytes), self.bytes);
    }
}

impl Core {
    /// Takes over the configured limit. Counts all sessions if there was none before, or stops
    /// counting if there is none now.
    pub(crate) fn limit_clients(&mut self) {
        let limit = match self.config.clients_limit() {
            0 => self.shared.host.usable_bytes / 2,
            limit => limit,
        };
        let before = std::mem::replace(&mut self.sessions.client_memory.limit, limit);
        self.limit_commands();
        if (before == 0) == (limit == 0) {
            return;
        }
        for session in self.sessions.all.iter_mut().flatten() {
            if limit == 0 {
                self.sessions.client_memory.forget(session, &self.shared.client_memory);
            } else {
                self.sessions.client_memory.note(session, &self.shared.client_memory);
            }
        }
        self.sessions.client_memory.tell(&self.shared.client_memory);
    }

    /// Applies the limit in the middle of a turn, if a session has got so many bytes of replies.
    /// One turn can serve thousands of clients.
    #[inline]
    pub(crate) fn note_client_growth(&mut self, conn: ConnId, bytes: usize) {
        if bytes >= LARGE_BYTES
            && let Some(session) = super::table::session_in(&mut self.sessions.all, conn)
        {
            self.sessions.client_memory.note(session, &self.shared.client_memory);
            self.evict_largest_clients();
        }
    }

    /// Applies the limit at the end of a turn, and has the evicted connections closed.
    pub(crate) fn evict_clients(&mut self, actions: &mut Actions) {
        self.evict_largest_clients();
        actions.close.append(&mut self.sessions.client_memory.evicted);
    }

    /// Disconnects clients of this core while all clients take too much, and this core has some of
    /// the largest.
    fn evict_largest_clients(&mut self) {
        let (part, shared) = (&mut self.sessions.client_memory, &self.shared.client_memory);
        let limit = part.limit;
        if limit == 0
            || part.bytes.abs_diff(part.told) <= limit / PUBLISHED_PART && !shared.exceeds(limit)
        {
            return;
        }
        part.tell(shared);
        let is_configured = self.config.maxmemory_clients != 0 && self.config.clients_limit() > 0;
        let least = u8::from(!is_configured);
        while self.shared.client_memory.exceeds(limit)
            && let Some(top) = self.shared.client_memory.top().filter(|top| *top >= least)
            && self.evict_while_above(limit, top)
        {}
        let overshoot = limit.saturating_add((limit / OVERSHOOT_PART).max(OVERSHOOT_BYTES_MIN));
        if self.shared.client_memory.exceeds(overshoot) {
            self.evict_while_above(overshoot, class_of(OVERSHOOT_CLIENT_BYTES));
        }
    }

    /// Evicts this core's clients of at least a class, the largest first, while all clients take
    /// `limit` or more. Returns whether there were some, and all of them had to go.
    #[cold]
    fn evict_while_above(&mut self, limit: u64, class: u8) -> bool {
        let (part, shared) = (&mut self.sessions.client_memory, &self.shared.client_memory);
        let sessions = self.sessions.all.iter_mut().flatten().map(|session| &mut **session);
        let mut largest: Vec<&mut Session> =
            sessions.filter(|session| session.share.class >= Some(class)).collect();
        largest.sort_unstable_by_key(|session| std::cmp::Reverse(session.share.bytes));
        let has_any = !largest.is_empty();
        for session in largest {
            let bytes = session.share.bytes;
            if !shared.claim(bytes, limit) {
                return false;
            }
            part.told -= bytes;
            part.forget(session, shared);
            if std::mem::replace(&mut session.ending, Ending::Closed) == Ending::Closed {
                // It was closed for another reason since it was counted.
                continue;
            }
            session.outlet().discard();
            session.stop_script_without_writes("ERR the client was evicted");
            part.evicted.push(session.conn);
            self.metrics.stats.evicted_clients += 1;
            tracing::info!(
                "Evicting client: id={} tot-mem={bytes}, clients may take {} (maxmemory-clients)",
                session.id,
                part.limit
            );
        }
        has_any
    }
}
