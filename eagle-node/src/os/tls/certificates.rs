//! Builds the TLS configurations from the `tls-*` directives. [`super::loaded`] keeps them.

use std::{
    fs, io,
    sync::{Arc, Mutex},
};

use rustls::{
    ClientConfig, ServerConfig, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use super::{
    endpoint::{AcceptorConfig, ConnectorConfig},
    fields::{self, CertificateFields, PeerRole},
    provider::{outgoing_provider, provider},
    rejection::{self, CertificateProblem, REPLACE_KEY, SIGN_AGAIN},
    resumption::{ServerSessions, session_timeout_s},
    trust::TrustStore,
    verifier::PeerPolicy,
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
pub(crate) fn tls_port_config(config: &Config) -> Result<Option<Arc<AcceptorConfig>>, TlsError> {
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
) -> Result<(Arc<AcceptorConfig>, Arc<ConnectorConfig>), TlsError> {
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
) -> Result<Arc<ConnectorConfig>, TlsError> {
    if enabled_by != TLS_TOOL_OPTION {
        require_certificate(tls, enabled_by)?;
    }
    let trust = trust_store(tls, &[PeerRole::Server])?.ok_or_else(|| no_server_ca(enabled_by))?;
    let [cert, key] = if tls.client_cert_file.is_empty() {
        [(CERT_FILE, &tls.cert_file), (KEY_FILE, &tls.key_file)]
    } else {
        [(CLIENT_CERT_FILE, &tls.client_cert_file), (CLIENT_KEY_FILE, &tls.client_key_file)]
    };
    let builder = ClientConfig::builder_with_provider(outgoing_provider())
        .with_protocol_versions(&versions(&tls.protocols)?)
        .map_err(|error| tls_error(PROTOCOLS, format!("It cannot be used: {error}.")))?;
    Ok(Arc::new(ConnectorConfig {
        builder,
        identity: (!cert.1.is_empty()).then(|| identity(tls, cert, key)).transpose()?,
        servers: PeerPolicy { trust, is_optional: false, accepts_servers: false },
        resumes_sessions: tls.session_caching,
        session_timeout_s: session_timeout_s(tls),
        current: Mutex::new(None),
    }))
}

fn no_server_ca(enabled_by: &'static str) -> TlsError {
    let message = "Servers check each other's certificates: set tls-ca-cert-file or \
                   tls-ca-cert-dir as well.";
    tls_error(enabled_by, message)
}

/// The server configuration. `enabled_by` is the directive that enables TLS.
fn server_config(
    tls: &TlsSettings,
    enabled_by: &'static str,
) -> Result<Arc<AcceptorConfig>, TlsError> {
    require_certificate(tls, enabled_by)?;
    let identity = identity(tls, (CERT_FILE, &tls.cert_file), (KEY_FILE, &tls.key_file))?;
    let clients = client_policy(tls, enabled_by == TLS_CLUSTER_DIRECTIVE)?;
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&versions(&tls.protocols)?)
        .map_err(|error| tls_error(PROTOCOLS, format!("It cannot be used: {error}.")))?;
    let sessions = tls.session_caching.then(|| ServerSessions::new(tls).map(Arc::new));
    let sessions = sessions.transpose().map_err(|error| {
        tls_error("tls-session-caching", format!("No key can be made for tickets: {error}."))
    })?;
    Ok(Arc::new(AcceptorConfig {
        builder,
        identity,
        clients,
        sessions,
        session_timeout_s: session_timeout_s(tls),
        prefers_own_ciphers: tls.prefers_server_ciphers,
    }))
}

/// The chain that this node presents, with its key.
fn identity(
    tls: &TlsSettings,
    cert: DirectiveFile<'_>,
    key: DirectiveFile<'_>,
) -> Result<Arc<SingleCertAndKey>, TlsError> {
    let (chain, secret) = (own_chain(tls, cert)?, private_key(key.0, key.1)?);
    let pair = CertifiedKey::from_der(chain, secret, &provider());
    Ok(Arc::new(pair.map_err(|error| key_pair_error(cert, key, &error))?.into()))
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

/// Which certificates clients may present, if they are asked for one. The cluster bus always
/// demands one, as in Redis.
fn client_policy(tls: &TlsSettings, is_bus: bool) -> Result<Option<PeerPolicy>, TlsError> {
    let accepts_servers = tls.auth_clients == AUTH_CLIENTS_NO;
    let trust = match accepts_servers {
        true if !is_bus => return Ok(None),
        true => trust_store(tls, &[PeerRole::Client, PeerRole::Server])?
            .ok_or_else(|| no_server_ca(TLS_CLUSTER_DIRECTIVE))?,
        false => trust_store(tls, &[PeerRole::Client])?.ok_or_else(|| {
            tls_error(
                "tls-auth-clients",
                "Clients are to show certificates, and nobody is named who vouches for them: set \
                 tls-ca-cert-file or tls-ca-cert-dir, or 'tls-auth-clients no'.",
            )
        })?,
    };
    let is_optional = tls.auth_clients == AUTH_CLIENTS_OPTIONAL && !is_bus;
    Ok(Some(PeerPolicy { trust, is_optional, accepts_servers }))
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

/// Loads the CAs for peers in one of these roles. `None` if there are no files.
fn trust_store(tls: &TlsSettings, roles: &[PeerRole]) -> Result<Option<Arc<TrustStore>>, TlsError> {
    let (files, mut authorities) = (authority_files(tls)?, Vec::new());
    let Some(&(first_directive, _)) = files.first() else { return Ok(None) };
    for (directive, file) in &files {
        authorities.extend(certificates(directive, file)?);
    }
    let store = TrustStore::new(authorities).map_err(|error| {
        tls_error(first_directive, format!("One of its certificates is no authority: {error}."))
    })?;
    if roles.iter().all(|role| store.trusts_nobody(*role)) {
        let message = "The trust settings of all its certificates exclude these peers: add a CA.";
        return Err(tls_error(first_directive, message));
    }
    Ok(Some(Arc::new(store)))
}

/// The certificates in those files of CAs that are usable.
fn readable_authorities(tls: &TlsSettings) -> Vec<CertificateFields> {
    let files = authority_files(tls).unwrap_or_default();
    files.iter().flat_map(|(name, path)| certificates(name, path).unwrap_or_default()).collect()
}

/// The chain that this node presents. As in OpenSSL, a file with a single certificate is completed
/// with intermediates from the files of the CAs.
fn own_chain(
    tls: &TlsSettings,
    (directive, path): DirectiveFile<'_>,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let mut chain = certificates(directive, path)?;
    if chain.len() == 1 {
        let mut unused = readable_authorities(tls);
        while let Some(at) = chain.last().and_then(|last| find_intermediate(last, &unused)) {
            chain.push(unused.swap_remove(at));
        }
    }
    Ok(chain.into_iter().map(|it| it.der).collect())
}

/// The index of a certificate's issuer, unless that is a root. Renewed CAs often share a name.
fn find_intermediate(own: &CertificateFields, authorities: &[CertificateFields]) -> Option<usize> {
    let (at, issuer) = (authorities.iter().enumerate())
        .filter(|(_, it)| !own.is_self_issued() && it.subject == own.issuer)
        .max_by_key(|(_, it)| (own.is_issued_by(it), it.is_self_issued(), it.not_after_s))?;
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
    for authority in readable_authorities(tls) {
        let key_algorithm = authority.key_algorithm();
        if !algorithms.iter().any(|it| it.public_key_alg_id().as_ref() == key_algorithm) {
            let [name, _] = authority.display_names();
            let problem = format!("the CA {name} has an unsupported key type");
            problems.push(CertificateProblem { problem, remedy: REPLACE_KEY });
        }
    }
    let Ok(Some(policy)) = client_policy(tls, true) else { return problems };
    // The server's certificate need not be meant for clients.
    let as_server = PeerPolicy { accepts_servers: true, ..policy.clone() };
    let server = has_links.then_some(((CERT_FILE, &tls.cert_file), &as_server));
    let client = ((CLIENT_CERT_FILE, &tls.client_cert_file), &policy);
    for (file, policy) in server.into_iter().chain([client]) {
        if let Ok(chain) = own_chain(tls, file)
            && let Err(error) = policy.verify_client(&chain[0], &chain[1..], UnixTime::now())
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
        // The link of a deleted CA stays, and must not keep the old files in use.
        if is_hash && crate::file_ops::exists(&path).map_err(unreadable)?
            || ["pem", "crt", "cer"].iter().any(|suffix| extension.eq_ignore_ascii_case(suffix))
        {
            files.push(path.to_string_lossy().into_owned());
        }
    }
    Ok(files)
}

fn certificates(directive: &'static str, path: &str) -> Result<Vec<CertificateFields>, TlsError> {
    match fields::parse_pem(&text(directive, path)?) {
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
    fields::read_pem(path).map_err(|error| unreadable(directive, path, &error))
}

fn unreadable(directive: &'static str, path: &str, error: &io::Error) -> TlsError {
    // The error is logged, and this may be a private key.
    if path.contains("-----BEGIN") {
        return tls_error(directive, "it is PEM text: name the file that has it.".to_owned());
    }
    tls_error(
        directive,
        format!(
            "'{path}' cannot be read: {error}: name one that is there and that this user may read."
        ),
    )
}
