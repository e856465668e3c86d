//! Connects the [`TrustStore`] to rustls, for clients and for servers.

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, DistinguishedName, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use super::{
    fields::PeerRole, provider::provider, rejection::explain, resumption::SessionDeadline,
    trust::TrustStore,
};

/// Which certificates a peer may present.
#[derive(Clone, Debug)]
pub(super) struct PeerPolicy {
    pub(super) trust: Arc<TrustStore>,
    /// A client may present none.
    pub(super) is_optional: bool,
    /// A client may present one that is only meant for servers. Nodes with `tls-auth-clients no`
    /// may have no other for the cluster bus.
    pub(super) accepts_servers: bool,
}

impl PeerPolicy {
    /// Returns until when the chain is valid, in Unix seconds.
    pub(super) fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<u64, rustls::Error> {
        let verify = |role| self.trust.verify(leaf, intermediates, role, now);
        match verify(PeerRole::Client) {
            Err(error) if self.accepts_servers => verify(PeerRole::Server).or(Err(error)),
            result => result,
        }
    }
}

/// Verifies peers, and ends their sessions no later than their chains expire.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    pub(super) policy: PeerPolicy,
    pub(super) deadline: Arc<SessionDeadline>,
}

/// The methods that both of rustls' traits have.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = provider().signature_verification_algorithms;
            verify_tls12_signature(message, certificate, signature, &algorithms)
                .map_err(|error| explain(error, certificate))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = provider().signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signature, &algorithms)
                .map_err(|error| explain(error, certificate))
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for PeerVerifier {
    /// Accepts any host name. Servers change their addresses, and Redis does the same.
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.deadline.limit(self.policy.trust.verify(
            leaf,
            intermediates,
            PeerRole::Server,
            now,
        )?);
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.policy.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.policy.trust.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.deadline.limit(self.policy.verify_client(leaf, intermediates, now)?);
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}
