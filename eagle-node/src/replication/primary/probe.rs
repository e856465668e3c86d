//! Finds out which modules and databases a replica has. The replication handshake does not report
//! them, so the primary connects to the replica as a client.

use std::{fmt, sync::Arc, time::Duration};

use eagle_shard::rdb::ModuleType;

use crate::{
    client::{
        TlsConnectFn,
        connection::{ConnectionError, InfoReply, ServerConnection},
    },
    config::Config,
};

/// How long the replica may take for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

bitflags::bitflags! {
    /// Features that other servers provide as modules.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ModuleSet: u8 {
        /// JSON commands and values.
        const JSON = 1;
        /// Bloom filter commands.
        const BLOOM = 1 << 1;
        /// Bloom filters serialized as Redis' module does. Valkey's module has another format.
        const REDIS_BLOOM_FORMAT = 1 << 2;
        /// Search commands.
        const SEARCH = 1 << 3;
    }
}

impl From<ModuleType> for ModuleSet {
    fn from(module_type: ModuleType) -> Self {
        match module_type {
            ModuleType::Json => Self::JSON,
            ModuleType::Bloom => Self::BLOOM | Self::REDIS_BLOOM_FORMAT,
        }
    }
}

/// The features that a replica has, or that it needs for some data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaFeatures {
    /// Its modules.
    pub modules: ModuleSet,
    /// Its number of databases.
    pub databases: u64,
}

/// Why a probe has failed.
#[derive(Debug)]
pub(crate) enum ProbeError {
    Connection(ConnectionError),
    NotReplica,
    InfoRefused,
    NoThread,
}

impl fmt::Display for ProbeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connection(error) => error.fmt(f),
            Self::NotReplica => f.write_str("the server at its address is no replica"),
            Self::InfoRefused => f.write_str("it refuses INFO"),
            Self::NoThread => f.write_str("no thread for it"),
        }
    }
}

impl std::error::Error for ProbeError {}

impl From<ConnectionError> for ProbeError {
    fn from(error: ConnectionError) -> Self {
        Self::Connection(error)
    }
}

/// Probes the replica at this host and port, which is logged in here as `user`.
pub(crate) fn probe_replica(
    address: &str,
    user: &[u8],
    config: &Config,
    tls_connect: TlsConnectFn,
) -> Result<ReplicaFeatures, ProbeError> {
    let mut connection = ServerConnection::connect(address, config, tls_connect, Arc::default())?;
    connection.timeout = REPLY_TIMEOUT;
    let mut reply = connection.call_for_line(&[b"PING"])?;
    if reply.starts_with("-NOAUTH")
        && let Some(password) = password_of(user, config)
    {
        connection.send_auth(&[user, password]).map_err(ConnectionError::Io)?;
        reply = connection.read_line()?;
    }
    let info = connection.request_info("default")?;
    match info.value("role") {
        Some("slave") => {}
        // Behind NAT the address may lead to another server, even to this one.
        Some(_) => return Err(ProbeError::NotReplica),
        None if reply.starts_with('-') => {
            return Err(ConnectionError::UnexpectedReply { reply }.into());
        }
        None => return Err(ProbeError::InfoRefused),
    }
    let databases = request_databases(&mut connection)?.unwrap_or(config.databases.into());
    Ok(ReplicaFeatures { modules: modules_in(&info), databases })
}

/// This user's password, if the configuration has it in plain text. The replica has logged in as
/// that user, so it learns nothing new. No other password is sent to it.
fn password_of<'c>(user: &[u8], config: &'c Config) -> Option<&'c [u8]> {
    let user = config.acl.user(user).filter(|user| !user.needs_no_password())?;
    let known = [&config.requirepass.0[..], config.replica.password.as_bytes()];
    known
        .into_iter()
        .find(|password| user.passwords().len() == 1 && user.accepts_password(password))
}

fn modules_in(info: &InfoReply) -> ModuleSet {
    let is_valkey = info.value("valkey_version").is_some();
    let names =
        info.values("module").filter_map(|line| line.strip_prefix("name=")?.split(',').next());
    let modules = names.map(|name| match name {
        "ReJSON" | "json" => ModuleSet::JSON,
        "bf" if is_valkey => ModuleSet::BLOOM,
        "bf" => ModuleSet::BLOOM | ModuleSet::REDIS_BLOOM_FORMAT,
        "search" => ModuleSet::SEARCH,
        _ => ModuleSet::empty(),
    });
    modules.collect()
}

/// `None` if the server refuses `CONFIG GET`.
fn request_databases(connection: &mut ServerConnection) -> Result<Option<u64>, ConnectionError> {
    if connection.call_for_line(&[b"CONFIG", b"GET", b"databases"])? != "*2" {
        return Ok(None);
    }
    // The length of the name, the name, and the length of the value.
    for _ in 0..3 {
        connection.read_line()?;
    }
    Ok(connection.read_line()?.parse().ok())
}
