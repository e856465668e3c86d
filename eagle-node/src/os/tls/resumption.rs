//! Session resumption, which lets a peer that connects again skip the certificates.
//!
//! Invariant: a session cannot be resumed after its *deadline*. That is `tls-session-cache-timeout`
//! after its full handshake, or when a certificate of the peer's chain expires. A resumed session
//! keeps the deadline. Each load of the TLS files makes new keys and caches, and so ends all
//! sessions.
//!
//! A server gives its client the session in an encrypted ticket, which needs no state. Only clients
//! of TLS 1.2 that take no tickets use the [`SessionCache`].

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use rustls::{
    crypto::ring::Ticketer,
    pki_types::UnixTime,
    server::{ProducesTickets, StoresServerSessions},
};

use crate::config::TlsSettings;

/// What a `tls-session-cache-timeout` of 0 stands for, as in Redis.
const TIMEOUT_FOR_ZERO_S: u32 = 7200;

/// How long sessions last at most, in seconds.
pub(super) fn session_timeout_s(tls: &TlsSettings) -> u32 {
    if tls.session_timeout_s == 0 { TIMEOUT_FOR_ZERO_S } else { tls.session_timeout_s }
}

fn now_s() -> u64 {
    UnixTime::now().as_secs()
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A session's deadline, in Unix seconds. It only moves closer.
#[derive(Debug)]
pub(super) struct SessionDeadline(AtomicU64);

impl SessionDeadline {
    pub(super) fn after(timeout_s: u32) -> Arc<Self> {
        Arc::new(Self(AtomicU64::new(now_s() + u64::from(timeout_s))))
    }

    pub(super) fn limit(&self, until_s: u64) {
        self.0.fetch_min(until_s, Ordering::Relaxed);
    }

    pub(super) fn remaining_s(&self) -> u64 {
        self.get().saturating_sub(now_s())
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Puts it before rustls' encoding of a session.
    fn attach(&self, session: &[u8]) -> Vec<u8> {
        [&self.get().to_le_bytes(), session].concat()
    }

    /// Reverses [`Self::attach`], and adopts that deadline. `None` if it has passed.
    fn detach(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let (until_s, session) = split_deadline(stored)?;
        self.limit(until_s);
        Some(session.to_vec())
    }
}

/// `None` if the deadline has passed.
fn split_deadline(stored: &[u8]) -> Option<(u64, &[u8])> {
    let (until_s, session) = stored.split_first_chunk()?;
    Some((u64::from_le_bytes(*until_s), session)).filter(|(until_s, _)| now_s() < *until_s)
}

/// What the connections of one server configuration share.
#[derive(Debug)]
pub(super) struct ServerSessions {
    ticketer: Arc<dyn ProducesTickets>,
    cache: Mutex<SessionCache>,
}

impl ServerSessions {
    pub(super) fn new(tls: &TlsSettings) -> Result<Self, rustls::Error> {
        let len_max = if tls.session_cache_size == 0 { u32::MAX } else { tls.session_cache_size };
        let cache = SessionCache { len_max: len_max as usize, ..SessionCache::default() };
        Ok(Self { ticketer: Ticketer::new()?, cache: Mutex::new(cache) })
    }
}

/// Sessions with their deadlines, by their IDs.
#[derive(Default)]
struct SessionCache {
    sessions: HashMap<Vec<u8>, Vec<u8>>,
    /// The IDs, oldest first.
    order: VecDeque<Vec<u8>>,
    len_max: usize,
}

impl SessionCache {
    fn insert(&mut self, id: Vec<u8>, stored: Vec<u8>) {
        while let Some(oldest) = self.order.front()
            && (self.order.len() >= self.len_max
                || self.sessions.get(oldest).and_then(|it| split_deadline(it)).is_none())
        {
            self.sessions.remove(oldest);
            self.order.pop_front();
        }
        self.order.push_back(id.clone());
        self.sessions.insert(id, stored);
    }
}

/// Shows no secrets.
impl std::fmt::Debug for SessionCache {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SessionCache").field("len", &self.order.len()).finish_non_exhaustive()
    }
}

/// Stores and finds the session of one connection. rustls does not tell these traits for which
/// connection it calls them, so each has its own.
pub(super) struct HandshakeSessions {
    shared: Arc<ServerSessions>,
    deadline: Arc<SessionDeadline>,
    /// The ID and the session, which enter the cache after the handshake, unless a ticket follows.
    uncached: Mutex<Option<(Vec<u8>, Vec<u8>)>>,
}

impl HandshakeSessions {
    pub(super) fn new(shared: Arc<ServerSessions>, deadline: Arc<SessionDeadline>) -> Self {
        Self { shared, deadline, uncached: Mutex::new(None) }
    }
}

impl ProducesTickets for HandshakeSessions {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        // In TLS 1.2, a client takes 0 for an unknown lifetime.
        self.deadline.remaining_s().clamp(1, self.shared.ticketer.lifetime().into()) as u32
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        *lock(&self.uncached) = None;
        self.shared.ticketer.encrypt(&self.deadline.attach(session))
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.deadline.detach(&self.shared.ticketer.decrypt(ticket)?)
    }
}

impl StoresServerSessions for HandshakeSessions {
    fn put(&self, id: Vec<u8>, session: Vec<u8>) -> bool {
        *lock(&self.uncached) = Some((id, self.deadline.attach(&session)));
        true
    }

    fn get(&self, id: &[u8]) -> Option<Vec<u8>> {
        self.deadline.detach(lock(&self.shared.cache).sessions.get(id)?)
    }

    /// Only TLS 1.3 without tickets would call this.
    fn take(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn can_cache(&self) -> bool {
        true
    }
}

impl Drop for HandshakeSessions {
    fn drop(&mut self) {
        if let Some((id, stored)) = lock(&self.uncached).take() {
            lock(&self.shared.cache).insert(id, stored);
        }
    }
}

/// Shows no secrets.
impl std::fmt::Debug for HandshakeSessions {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("HandshakeSessions").finish_non_exhaustive()
    }
}
