//! The TLS configurations in use. All sockets of the process take theirs from here when they
//! connect, so a renewed certificate reaches clients, replication and the cluster bus together.
//!
//! They are replaced as a whole or not at all: by `CONFIG SET`, or when their files have changed.

use std::{
    convert::Infallible,
    fs,
    sync::{Arc, LazyLock},
    time::Instant,
};

use super::{
    certificates::{self, TLS_CLUSTER_DIRECTIVE, TLS_REPLICATION_DIRECTIVE, TlsError},
    endpoint::{AcceptorConfig, ConnectorConfig},
    fields::earliest_expiry,
};
use crate::{
    config::{Config, TlsSettings},
    shared::{SharedState, published::RcuCell},
};

static CURRENT: LazyLock<RcuCell<Arc<LoadedTls>>> = LazyLock::new(|| RcuCell::new(Arc::default()));

/// The configurations for new connections.
pub(crate) fn current() -> Arc<LoadedTls> {
    Arc::clone(&CURRENT.load())
}

/// See the [module](self). Each configuration is `None` if its connections use no TLS.
#[derive(Debug, Default)]
pub(crate) struct LoadedTls {
    /// For clients.
    pub(crate) port: Option<Arc<AcceptorConfig>>,
    /// For both ends of the cluster bus.
    pub(crate) bus: Option<(Arc<AcceptorConfig>, Arc<ConnectorConfig>)>,
    /// For other connections to servers.
    pub(crate) outgoing: Option<Arc<ConnectorConfig>>,
    /// When the server's chain, the client's chain and the CAs first expire, in Unix seconds, or 0.
    pub(crate) expiries: [u64; 3],
    /// That of the files, before they were loaded.
    checksum: u32,
}

impl LoadedTls {
    /// Reads the files that a server's configuration needs.
    pub(crate) fn load(config: &Config) -> Result<Self, TlsError> {
        let tls = &config.tls;
        if tls.port == 0 && !config.replica.uses_tls && !config.cluster.uses_tls {
            return Ok(Self::default());
        }
        let (checksum, port) = (checksum_of_files(tls), certificates::tls_port_config(config)?);
        let outgoing = match config.replica.uses_tls {
            true => Some(certificates::client_config(tls, TLS_REPLICATION_DIRECTIVE)?),
            // `MIGRATE` reports the error.
            false => certificates::client_config(tls, TLS_CLUSTER_DIRECTIVE).ok(),
        };
        let has_bus = config.cluster.uses_tls && config.cluster.has_control_plane();
        let bus = has_bus.then(|| certificates::cluster_configs(tls)).transpose()?;
        // A server that accepts no TLS has no other reason to reload, so its links read the files.
        let outgoing = outgoing.filter(|_| port.is_some() || has_bus);
        for problem in certificates::find_problems(config) {
            tracing::warn!("TLS connections may fail: {problem}");
        }
        let authorities = certificates::authority_files(tls).unwrap_or_default();
        let expiries = [
            earliest_expiry(&tls.cert_file),
            earliest_expiry(&tls.client_cert_file),
            authorities.iter().filter_map(|(_, path)| earliest_expiry(path)).min(),
        ];
        Ok(Self { port, bus, outgoing, expiries: expiries.map(|it| it.unwrap_or(0)), checksum })
    }

    /// Reads what a subcommand, or a node that does not listen yet, needs for the cluster bus.
    pub(crate) fn load_bus(tls: &TlsSettings) -> Result<Self, TlsError> {
        Ok(Self { bus: Some(certificates::cluster_configs(tls)?), ..Self::default() })
    }

    /// Makes new connections use it.
    pub(crate) fn install(self) {
        let loaded = Arc::new(self);
        let Ok(()) = CURRENT.update(|_| Ok::<_, Infallible>(Arc::clone(&loaded)));
    }

    /// The same in a running server.
    pub(crate) fn publish(self, shared: &SharedState) {
        let expiries = self.expiries;
        self.install();
        shared.status.set_certificate_expiries(expiries);
    }
}

/// Carries out `tls-auto-reload-interval`.
#[derive(Debug)]
pub(crate) struct TlsReloader {
    checked_at: Instant,
    /// The checksum of changed files at the last call. They are loaded once it stays the same,
    /// because half a chain or half a list of CAs would look valid.
    changed: Option<u32>,
    /// That of the files that were last reported as unusable.
    rejected: Option<u32>,
}

impl TlsReloader {
    pub(crate) fn new(now: Instant) -> Self {
        Self { checked_at: now, changed: None, rejected: None }
    }

    /// Call this once a second, on the thread that applies `CONFIG SET`.
    pub(crate) fn poll(&mut self, shared: &SharedState, now: Instant) {
        let (config, before) = (shared.config().1, self.changed.take());
        let interval_s = u64::from(config.tls.reload_interval_s);
        let is_due = before.is_some() || (now - self.checked_at).as_secs() >= interval_s;
        if interval_s == 0 || !is_due || current().checksum == 0 {
            return;
        }
        self.checked_at = now;
        let checksum = checksum_of_files(&config.tls);
        if checksum == current().checksum {
            return;
        }
        if before != Some(checksum) {
            self.changed = Some(checksum);
            return;
        }
        match LoadedTls::load(&config) {
            Ok(loaded) => {
                loaded.publish(shared);
                tracing::info!("The TLS files have changed, and new connections use them");
            }
            Err(error) if self.rejected.replace(checksum) != Some(checksum) => {
                tracing::warn!("The TLS files have changed, but the old ones stay in use: {error}");
            }
            Err(_) => {}
        }
    }
}

/// It is never 0, which stands for no TLS.
fn checksum_of_files(tls: &TlsSettings) -> u32 {
    let authorities = certificates::authority_files(tls).unwrap_or_default();
    let own = [&tls.cert_file, &tls.key_file, &tls.client_cert_file, &tls.client_key_file];
    let mut hasher = crc32fast::Hasher::new();
    for path in own.into_iter().chain(authorities.iter().map(|(_, path)| path)) {
        // Reading a pipe would take its contents from the loader.
        if fs::metadata(path).is_ok_and(|file| file.is_file()) {
            hasher.update(&fs::read(path).unwrap_or_default());
        }
    }
    hasher.finalize().max(1)
}
