//! Builds the rustls configurations from the `tls-*` directives. [`super::loaded`] keeps them.

use std::{fs, io, net::IpAddr, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore,
    ServerConfig, SignatureScheme, SupportedProtocolVersion,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{
        NoServerSessionStorage, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    version::{TLS12, TLS13},
};

use super::{
    provider::provider,
    rejection::{self, CertificateProblem, REPLACE_KEY, SIGN_AGAIN, explain},
    x509::{self, CertificateFields, PemCertificate},
};
use crate::config::{Config, TlsSettings};

const CERT_FILE: &str = "tls-cert-file";
const KEY_FILE: &str = "tls-key-file";
const CLIENT_CERT_FILE: &str = "tls-client-cert-file";
const CLIENT_KEY_FILE: &str = "tls-client-key-file";
const CA_FILE: &str = "tls-ca-cert-file";
const CA_DIR: &str = "tls-ca-cert-dir";
const PROTOCOLS: &str = "tls-protocols";

/// The index of `no` among the values of `tls-auth-clients`.
const AUTH_CLIENTS_NO: u8 = 0;
/// The index of `optional`.
const AUTH_CLIENTS_OPTIONAL: u8 = 2;

/// A TLS configuration error.
#[derive(Debug, thiserror::Error)]
#[error("{directive}: {message}")]
pub struct TlsError {
    /// The directive to correct.
    pub directive: &'static str,
    /// The problem and its remedy.
    pub message: String,
}

/// An error about a directive.
fn tls_error(directive: &'static str, message: impl Into<String>) -> TlsError {
    TlsError { directive, message: message.into() }
}

/// The server configuration for `tls-port`, or `None` without such a port.
///
/// # Errors
/// A directive is missing, or its file is unusable.
pub(crate) fn tls_port_config(config: &Config) -> Result<Option<Arc<ServerConfig>>, TlsError> {
    if config.tls.port == 0 { Ok(None) } else { server_config(&config.tls, "tls-port").map(Some) }
}

/// The directive that enables TLS between cluster nodes and for `MIGRATE`.
pub(crate) const TLS_CLUSTER_DIRECTIVE: &str = "tls-cluster";
/// The directive that enables TLS to this node's primary.
pub(crate) const TLS_REPLICATION_DIRECTIVE: &str = "tls-replication";
/// The option that enables TLS for a subcommand, which needs no certificate of its own.
pub(crate) const TLS_TOOL_OPTION: &str = "--tls";

/// The server and client configurations for connections between cluster nodes.
///
/// # Errors
/// As with [`tls_port_config`].
pub(crate) fn cluster_configs(
    tls: &TlsSettings,
) -> Result<(Arc<ServerConfig>, Arc<ClientConfig>), TlsError> {
    Ok((server_config(tls, TLS_CLUSTER_DIRECTIVE)?, client_config(tls, TLS_CLUSTER_DIRECTIVE)?))
}

/// Validates the client configuration, if TLS to other servers is enabled.
///
/// # Errors
/// As with [`tls_port_config`].
pub(crate) fn validate_outgoing(config: &Config) -> Result<(), TlsError> {
    for (is_wanted, enabled_by) in [
        (config.cluster.uses_tls, TLS_CLUSTER_DIRECTIVE),
        (config.replica.uses_tls, TLS_REPLICATION_DIRECTIVE),
    ] {
        if is_wanted {
            client_config(&config.tls, enabled_by)?;
        }
    }
    Ok(())
}

/// The client configuration for connections to other servers. `enabled_by` is the directive that
/// enables TLS.
///
/// # Errors
/// As with [`tls_port_config`].
pub(crate) fn client_config(
    tls: &TlsSettings,
    enabled_by: &'static str,
) -> Result<Arc<ClientConfig>, TlsError> {
    if enabled_by != TLS_TOOL_OPTION {
        require_certificate(tls, enabled_by)?;
    }
    let verifier = server_verifier(tls, enabled_by)?;
    let [cert, key] = if tls.client_cert_file.is_empty() {
        [(CERT_FILE, &tls.cert_file), (KEY_FILE, &tls.key_file)]
    } else {
        [(CLIENT_CERT_FILE, &tls.client_cert_file), (CLIENT_KEY_FILE, &tls.client_key_file)]
    };
    let provider = provider();
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions(&tls.protocols)?)
        .map_err(|error| tls_error(PROTOCOLS, format!("It cannot be used: {error}.")))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    if cert.1.is_empty() {
        return Ok(Arc::new(builder.with_no_client_auth()));
    }
    let built = builder.with_client_auth_cert(own_chain(tls, cert)?, private_key(key.0, key.1)?);
    Ok(Arc::new(built.map_err(|error| key_pair_error(cert, key, &error))?))
}

/// The verifier for the certificates of other servers.
fn server_verifier(
    tls: &TlsSettings,
    enabled_by: &'static str,
) -> Result<AnyHostVerifier, TlsError> {
    let (files, roots, trusted) = roots(tls, x509::SERVER_AUTH)?;
    if files.is_empty() {
        let message = "Servers check each other's certificates: set tls-ca-cert-file or \
                        tls-ca-cert-dir as well.";
        return Err(tls_error(enabled_by, message));
    }
    let provider = provider();
    let inner = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build();
    let inner =
        inner.map_err(|error| tls_error(files[0].0, format!("It cannot be used: {error}.")))?;
    Ok(AnyHostVerifier { inner, trusted })
}

/// The CA certificates. A peer that presents one of them directly is trusted too: a certificate
/// from `openssl req -x509` is its own CA, and webpki accepts no CA certificate as a peer's.
#[derive(Debug)]
struct TrustedCerts {
    allowed: Vec<CertificateDer<'static>>,
    /// Those whose trust settings exclude this kind of peer.
    rejected: Vec<CertificateDer<'static>>,
    /// The allowed ones with `CA:FALSE`, which webpki ignores in a root.
    end_entities: Vec<CertificateDer<'static>>,
}

impl TrustedCerts {
    /// Refuses a peer that presents a rejected certificate, even if a trusted CA has signed that.
    fn check_rejected(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), CertificateError> {
        for presented in chain.iter().map(|it| &it[..]).chain([&certificate[..]]) {
            if self.end_entities.iter().any(|it| has_issued(it, presented))
                && !self.allowed.iter().any(|it| it[..] == certificate[..])
            {
                return Err(CertificateError::UnknownIssuer);
            }
        }
        // The signed part is compared, because anyone can derive a second valid ECDSA signature.
        fn signed_part<'a>(der: &'a CertificateDer<'_>) -> Option<&'a [u8]> {
            CertificateFields::parse(der).map(|fields| fields.signed)
        }
        let is_rejected = self.rejected.iter().map(signed_part).any(|rejected| {
            signed_part(certificate) == rejected
                || chain.iter().any(|it| signed_part(it) == rejected)
        });
        if is_rejected { Err(CertificateError::InvalidPurpose) } else { Ok(()) }
    }

    /// Whether a certificate that was rejected for this reason is trusted anyway.
    fn trusts(&self, certificate: &CertificateDer<'_>, error: &rustls::Error) -> bool {
        // An expired certificate is rejected for that before anything else.
        let is_about_its_issuer = matches!(
            error,
            rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::Other(_)
            )
        );
        is_about_its_issuer && self.allowed.contains(certificate)
    }
}

/// Accepts a certificate that is trusted or signed by a trusted CA, for any host name. Servers
/// change their addresses, and Redis does the same.
#[derive(Debug)]
struct AnyHostVerifier {
    inner: Arc<WebPkiServerVerifier>,
    trusted: TrustedCerts,
}

impl ServerCertVerifier for AnyHostVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.trusted.check_rejected(certificate, chain)?;
        // The name is checked last.
        match self.inner.verify_server_cert(certificate, chain, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            Err(error) if self.trusted.trusts(certificate, &error) => {
                Ok(ServerCertVerified::assertion())
            }
            result => result.map_err(|error| explain(error, certificate)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls12_signature(message, certificate, signature)
            .map_err(|error| explain(error, certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls13_signature(message, certificate, signature)
            .map_err(|error| explain(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts a client certificate that is trusted or signed by a trusted CA.
#[derive(Debug)]
struct TrustedClientVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    trusted: TrustedCerts,
    /// Also accepts a certificate that is only meant for servers. Nodes with `tls-auth-clients no`
    /// may have no other for the cluster bus.
    servers: Option<AnyHostVerifier>,
}

impl ClientCertVerifier for TrustedClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let is_server = |servers: &AnyHostVerifier| {
            let any_name = ServerName::from(IpAddr::from([0; 4]));
            servers.verify_server_cert(certificate, chain, &any_name, &[], now).is_ok()
        };
        if let Err(error) = self.trusted.check_rejected(certificate, chain)
            && !self.servers.iter().any(is_server)
        {
            return Err(error.into());
        }
        match self.inner.verify_client_cert(certificate, chain, now) {
            Err(error)
                if self.trusted.trusts(certificate, &error)
                    || self.servers.iter().any(is_server) =>
            {
                Ok(ClientCertVerified::assertion())
            }
            result => result.map_err(|error| explain(error, certificate)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls12_signature(message, certificate, signature)
            .map_err(|error| explain(error, certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls13_signature(message, certificate, signature)
            .map_err(|error| explain(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// The server configuration. `enabled_by` is the directive that enables TLS.
fn server_config(
    tls: &TlsSettings,
    enabled_by: &'static str,
) -> Result<Arc<ServerConfig>, TlsError> {
    require_certificate(tls, enabled_by)?;
    let (cert_file, key_file) = ((CERT_FILE, &tls.cert_file), (KEY_FILE, &tls.key_file));
    let (chain, key) = (own_chain(tls, cert_file)?, private_key(key_file.0, key_file.1)?);
    let provider = provider();
    let verifier = verifier(tls, &provider, enabled_by == TLS_CLUSTER_DIRECTIVE)?;
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions(&tls.protocols)?)
        .map_err(|error| tls_error(PROTOCOLS, format!("It cannot be used: {error}.")))?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let built = builder.with_single_cert(chain, key);
    let mut built = built.map_err(|error| key_pair_error(cert_file, key_file, &error))?;
    built.ignore_client_order = tls.prefers_server_ciphers;
    // Sessions are resumed with tickets, which need no cache shared between cores.
    built.session_storage = Arc::new(NoServerSessionStorage {});
    if tls.session_caching {
        built.ticketer = ring::Ticketer::new().map_err(|error| {
            tls_error("tls-session-caching", format!("No key can be made for tickets: {error}."))
        })?;
    } else {
        built.send_tls13_tickets = 0;
    }
    Ok(Arc::new(built))
}

/// Checks that this node has a certificate, which all TLS needs.
fn require_certificate(tls: &TlsSettings, enabled_by: &'static str) -> Result<(), TlsError> {
    for (path, name) in [(&tls.cert_file, CERT_FILE), (&tls.key_file, KEY_FILE)] {
        if path.is_empty() {
            let off = if enabled_by == "tls-port" { "0" } else { "no" };
            return Err(tls_error(
                enabled_by,
                format!("It needs {name} as well: name the file, or set {enabled_by} to {off}."),
            ));
        }
    }
    Ok(())
}

/// A directive and its file.
type DirectiveFile<'a> = (&'static str, &'a String);

/// The error for an unusable certificate and key, with a remedy.
fn key_pair_error(
    (cert_file, certificate): DirectiveFile<'_>,
    (key_file, key): DirectiveFile<'_>,
    error: &rustls::Error,
) -> TlsError {
    match error {
        rustls::Error::InconsistentKeys(_) => tls_error(
            key_file,
            format!(
                "The key of '{key}' is not that of the certificate of '{certificate}': name the \
                 two that belong together."
            ),
        ),
        // rustls has no dedicated error for an unsupported certificate version.
        error if format!("{error:?}").contains("UnsupportedCertVersion") => tls_error(
            cert_file,
            format!(
                "The certificate of '{certificate}' is not one of X.509 version 3: \
                 {SIGN_AGAIN}."
            ),
        ),
        // The provider has not loaded the key.
        rustls::Error::General(cause) => tls_error(
            key_file,
            format!("The key of '{key}' cannot be used ({cause}): {REPLACE_KEY}."),
        ),
        error => tls_error(
            cert_file,
            format!(
                "The certificate of '{certificate}' and the key of '{key}' cannot be used: {error}."
            ),
        ),
    }
}

fn versions(protocols: &str) -> Result<Vec<&'static SupportedProtocolVersion>, TlsError> {
    if protocols.trim().is_empty() {
        return Ok(vec![&TLS12, &TLS13]);
    }
    let version = |name: &str| match name {
        name if name.eq_ignore_ascii_case("TLSv1.2") => Ok(&TLS12),
        name if name.eq_ignore_ascii_case("TLSv1.3") => Ok(&TLS13),
        name => Err(tls_error(
            PROTOCOLS,
            format!("There are TLSv1.2 and TLSv1.3, and not '{name}': name one of them, or both."),
        )),
    };
    protocols.split_whitespace().map(version).collect()
}

/// The verifier for client certificates, if clients are asked for one. The cluster bus always
/// demands one, as in Redis.
fn verifier(
    tls: &TlsSettings,
    provider: &Arc<rustls::crypto::CryptoProvider>,
    is_bus: bool,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, TlsError> {
    let servers = match tls.auth_clients {
        AUTH_CLIENTS_NO if is_bus => Some(server_verifier(tls, TLS_CLUSTER_DIRECTIVE)?),
        AUTH_CLIENTS_NO => return Ok(None),
        _ => None,
    };
    let (files, roots, trusted) = roots(tls, x509::CLIENT_AUTH)?;
    if files.is_empty() {
        return Err(tls_error(
            "tls-auth-clients",
            "Clients are to show certificates, and nobody is named who vouches for them: set \
             tls-ca-cert-file or tls-ca-cert-dir, or 'tls-auth-clients no'.",
        ));
    }
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let builder = if tls.auth_clients == AUTH_CLIENTS_OPTIONAL && !is_bus {
        builder.allow_unauthenticated()
    } else {
        builder
    };
    let inner = builder
        .build()
        .map_err(|error| tls_error(files[0].0, format!("It cannot be used: {error}.")))?;
    Ok(Some(Arc::new(TrustedClientVerifier { inner, trusted, servers })))
}

/// Files, each with the directive that names it.
type DirectiveFiles = Vec<(&'static str, String)>;

/// The files of the CAs.
pub(super) fn authority_files(tls: &TlsSettings) -> Result<DirectiveFiles, TlsError> {
    let mut files = DirectiveFiles::new();
    if !tls.ca_cert_file.is_empty() {
        files.push((CA_FILE, tls.ca_cert_file.clone()));
    }
    if !tls.ca_cert_dir.is_empty() {
        files
            .extend(certificate_files_in(&tls.ca_cert_dir)?.into_iter().map(|file| (CA_DIR, file)));
    }
    Ok(files)
}

/// Loads the CAs for peers with this key usage. Returns their files, store and certificates.
fn roots(
    tls: &TlsSettings,
    usage: &[u8],
) -> Result<(DirectiveFiles, RootCertStore, TrustedCerts), TlsError> {
    let files = authority_files(tls)?;
    let (mut roots, mut allowed, mut rejected) = (RootCertStore::empty(), Vec::new(), Vec::new());
    let mut all: Vec<(&'static str, String, PemCertificate)> = Vec::new();
    for (directive, file) in &files {
        let found = certificates(directive, file)?;
        all.extend(found.into_iter().map(|it| (*directive, file.to_string(), it)));
    }
    // Each becomes a root, so an intermediate must inherit the rejection of its issuer.
    while let Some(at) = all.iter().position(|(.., it)| {
        let is_above = |other: &CertificateDer<'_>| {
            other[..] == it.der[..] || !it.has_own_trust() && has_issued(other, &it.der)
        };
        !it.allows(usage) || rejected.iter().any(is_above)
    }) {
        rejected.push(all.remove(at).2.der);
    }
    let mut end_entities = Vec::new();
    for (directive, file, certificate) in all {
        if CertificateFields::parse(&certificate.der).is_some_and(|it| it.is_end_entity()) {
            end_entities.push(certificate.der.clone());
        }
        allowed.push(certificate.der.clone());
        roots.add(certificate.der).map_err(|error| {
            tls_error(directive, format!("A certificate of '{file}' is no authority: {error}."))
        })?;
    }
    Ok((files, roots, TrustedCerts { allowed, rejected, end_entities }))
}

fn has_issued(issuer: &[u8], certificate: &[u8]) -> bool {
    let algorithms = provider().signature_verification_algorithms.all;
    let both = CertificateFields::parse(issuer).zip(CertificateFields::parse(certificate));
    both.is_some_and(|(by, own)| own.issuer == by.subject && own.is_signed_by(&by, algorithms))
}

/// The certificates in those files of CAs that are usable.
fn readable_authorities(tls: &TlsSettings) -> Vec<PemCertificate> {
    let files = authority_files(tls).unwrap_or_default();
    files.iter().flat_map(|(name, path)| certificates(name, path).unwrap_or_default()).collect()
}

/// The chain that this node presents. As in OpenSSL, a file with a single certificate is completed
/// with intermediates from the files of the CAs.
fn own_chain(
    tls: &TlsSettings,
    (directive, path): DirectiveFile<'_>,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let mut chain = Vec::from_iter(certificates(directive, path)?.into_iter().map(|it| it.der));
    if chain.len() == 1 {
        let mut unused = readable_authorities(tls);
        while let Some(at) = chain.last().and_then(|last| find_intermediate(last, &unused)) {
            chain.push(unused.swap_remove(at).der);
        }
    }
    Ok(chain)
}

/// The index of a certificate's issuer, unless that is a root. Renewed CAs often share a name.
fn find_intermediate(certificate: &[u8], authorities: &[PemCertificate]) -> Option<usize> {
    let own = CertificateFields::parse(certificate).filter(|own| !own.is_self_issued())?;
    let algorithms = provider().signature_verification_algorithms.all;
    let (at, issuer) = (authorities.iter().enumerate())
        .filter_map(|(at, authority)| Some((at, CertificateFields::parse(&authority.der)?)))
        .filter(|(_, it)| it.subject == own.issuer)
        .max_by_key(|(_, it)| {
            (own.is_signed_by(it, algorithms), it.is_self_issued(), it.expiry_s)
        })?;
    (!issuer.is_self_issued()).then_some(at)
}

/// Finds usable files with which handshakes would fail: CAs whose signatures cannot be verified,
/// and own certificates that a node with the same CAs would refuse. Peers may use other CAs, so
/// these do not prevent the start.
pub(crate) fn find_problems(config: &Config) -> Vec<CertificateProblem> {
    let (tls, provider, mut problems) = (&config.tls, provider(), Vec::new());
    let has_links = config.replica.uses_tls || config.cluster.uses_tls;
    if !has_links && tls.auth_clients == AUTH_CLIENTS_NO {
        return problems;
    }
    let algorithms = provider.signature_verification_algorithms.all;
    for fields in
        readable_authorities(tls).iter().filter_map(|it| CertificateFields::parse(&it.der))
    {
        if !algorithms.iter().any(|it| it.public_key_alg_id().as_ref() == fields.key_algorithm) {
            let name = x509::display_name(fields.subject);
            let problem = format!("the CA {name} has an unsupported key type");
            problems.push(CertificateProblem { problem, remedy: REPLACE_KEY });
        }
    }
    let Ok(Some(verifier)) = verifier(tls, &provider, true) else { return problems };
    let server = has_links.then_some((CERT_FILE, &tls.cert_file));
    for file in server.into_iter().chain([(CLIENT_CERT_FILE, &tls.client_cert_file)]) {
        if let Ok(chain) = own_chain(tls, file)
            && let Err(error) = verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
            && let Some(found) = rejection::problem_of(&error)
        {
            let problem = format!("in '{}', {}", file.1, found.problem);
            problems.push(CertificateProblem { problem, remedy: found.remedy });
        }
    }
    problems
}

/// The certificate files in a directory, by their extensions.
fn certificate_files_in(directory: &str) -> Result<Vec<String>, TlsError> {
    let unreadable = |error| unreadable(CA_DIR, directory, &error);
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        let extension = path.extension().unwrap_or_default();
        // `openssl rehash` adds name hashes with a numeric extension next to the files.
        let is_hash = extension.to_str().is_some_and(|text| text.parse::<u8>().is_ok());
        if is_hash
            || ["pem", "crt", "cer"].iter().any(|suffix| extension.eq_ignore_ascii_case(suffix))
        {
            files.push(path.to_string_lossy().into_owned());
        }
    }
    Ok(files)
}

fn certificates(directive: &'static str, path: &str) -> Result<Vec<PemCertificate>, TlsError> {
    match PemCertificate::parse_all(&text(directive, path)?) {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(tls_error(
            directive,
            format!("There is no certificate in '{path}': name a file in PEM form that has one."),
        )),
        Err(error) => Err(tls_error(
            directive,
            format!("The certificate of '{path}' cannot be read: {error}."),
        )),
    }
}

fn private_key(directive: &'static str, path: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = text(directive, path)?;
    let is_encrypted = |line: &[u8]| {
        line.starts_with(b"Proc-Type: 4,ENCRYPTED") || line.ends_with(b"ENCRYPTED PRIVATE KEY-----")
    };
    if text.split(|byte| *byte == b'\n').any(|line| is_encrypted(line.trim_ascii())) {
        return Err(tls_error(
            directive,
            format!(
                "The key of '{path}' has a passphrase, which is not supported: write it without \
                 (openssl pkey) into a file that nobody else can read."
            ),
        ));
    }
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| {
        tls_error(directive, format!("There is no private key in '{path}': {error}."))
    })
}

fn text(directive: &'static str, path: &str) -> Result<Vec<u8>, TlsError> {
    x509::read_pem(path).map_err(|error| unreadable(directive, path, &error))
}

fn unreadable(directive: &'static str, path: &str, error: &io::Error) -> TlsError {
    tls_error(
        directive,
        format!(
            "'{path}' cannot be read: {error}: name one that is there and that this user may read."
        ),
    )
}
