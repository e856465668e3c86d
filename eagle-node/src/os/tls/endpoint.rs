//! The TLS settings of the accepting and of the connecting end, from which each new connection gets
//! a rustls configuration. That binds its session to a deadline ([`super::resumption`]).

use std::sync::{Arc, Mutex};

use rustls::{
    ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier, client::Resumption,
    server::NoServerSessionStorage, sign::SingleCertAndKey,
};

use super::{
    resumption::{HandshakeSessions, ServerSessions, SessionDeadline, lock},
    verifier::{PeerPolicy, PeerVerifier},
};

/// For `tls-port` or the cluster port.
#[derive(Debug)]
pub(crate) struct AcceptorConfig {
    pub(super) builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    pub(super) identity: Arc<SingleCertAndKey>,
    /// `None` if clients are not asked for a certificate.
    pub(super) clients: Option<PeerPolicy>,
    /// `None` with `tls-session-caching no`.
    pub(super) sessions: Option<Arc<ServerSessions>>,
    pub(super) session_timeout_s: u32,
    pub(super) prefers_own_ciphers: bool,
}

impl AcceptorConfig {
    /// The configuration for one new connection.
    pub(crate) fn for_connection(&self) -> Arc<ServerConfig> {
        let deadline = SessionDeadline::after(self.session_timeout_s);
        let builder = match self.clients.clone() {
            Some(policy) => {
                let verifier = PeerVerifier { policy, deadline: Arc::clone(&deadline) };
                self.builder.clone().with_client_cert_verifier(Arc::new(verifier))
            }
            None => self.builder.clone().with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(self.identity.clone());
        config.ignore_client_order = self.prefers_own_ciphers;
        if let Some(shared) = self.sessions.clone() {
            let sessions = Arc::new(HandshakeSessions::new(shared, deadline));
            config.ticketer = sessions.clone();
            config.session_storage = sessions;
        } else {
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Arc::new(config)
    }
}

/// For connections to other servers.
#[derive(Debug)]
pub(crate) struct ConnectorConfig {
    pub(super) builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    pub(super) identity: Option<Arc<SingleCertAndKey>>,
    pub(super) servers: PeerPolicy,
    pub(super) resumes_sessions: bool,
    pub(super) session_timeout_s: u32,
    /// It holds the sessions with all servers, and is replaced at the earliest of their deadlines.
    pub(super) current: Mutex<Option<(Arc<ClientConfig>, Arc<SessionDeadline>)>>,
}

impl ConnectorConfig {
    /// The configuration for one new connection.
    pub(crate) fn for_connection(&self) -> Arc<ClientConfig> {
        let mut current = lock(&self.current);
        current.take_if(|(_, deadline)| deadline.remaining_s() == 0);
        Arc::clone(&current.get_or_insert_with(|| self.build()).0)
    }

    fn build(&self) -> (Arc<ClientConfig>, Arc<SessionDeadline>) {
        let deadline = SessionDeadline::after(self.session_timeout_s);
        let verifier = PeerVerifier { policy: self.servers.clone(), deadline: deadline.clone() };
        let builder =
            self.builder.clone().dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.identity.clone() {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        };
        if !self.resumes_sessions {
            config.resumption = Resumption::disabled();
        }
        (Arc::new(config), deadline)
    }
}
