//! Finds out which modules and databases a replica has. The replication handshake does not report
//! them, so the primary connects to the replica as a client.

use std::{sync::Arc, time::Duration};

use eagle_shard::{
    rdb::ListpackForm,
    spec::{DataType, RedisSupport, ValkeySupport},
    types::TYPES,
};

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
    /// Features that other servers provide as modules, or only in later versions.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ModuleSet: u64 {
        /// Search commands.
        const SEARCH = 1;
        // Each data type has a bit for its commands, and one for its serialized values.
        const _ = !0;
    }
}

impl ModuleSet {
    /// The most that a server with all modules may have. Only a Redis 8 may have native types.
    pub(super) fn possible(is_redis_8: bool) -> Self {
        let types = TYPES.iter().copied().filter(|it| is_redis_8 || it.native().is_none());
        types.map(Self::in_redis).chain([Self::SEARCH]).collect()
    }

    /// What a Redis with this type can replicate.
    fn in_redis(data_type: &DataType) -> Self {
        match data_type.in_redis {
            RedisSupport::ModuleCommands(..) => Self::commands_of(data_type),
            RedisSupport::Module(_) | RedisSupport::Native(_) => data_type.into(),
        }
    }

    /// The types of which it has the commands or the values.
    pub(super) fn types(self) -> impl Iterator<Item = &'static DataType> {
        TYPES.iter().copied().filter(move |data_type| self.intersects((*data_type).into()))
    }

    /// The commands of a type.
    pub(super) fn commands_of(data_type: &DataType) -> Self {
        Self::from_bits_retain(0b010 << (2 * data_type.index()))
    }
}

impl From<&DataType> for ModuleSet {
    /// The commands of a type, and its values as EagleDB serializes them.
    fn from(data_type: &DataType) -> Self {
        Self::from_bits_retain(0b110 << (2 * data_type.index()))
    }
}

/// The features that a replica has, or that it needs for some data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaFeatures {
    /// Its modules.
    pub modules: ModuleSet,
    /// Its number of databases.
    pub databases: u64,
    /// The form that it reads. For data, `None` means that both are the same.
    pub listpack_form: Option<ListpackForm>,
}

/// Why a probe has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("{0}")]
    Connection(#[from] ConnectionError),
    #[error("the server at its address is no replica")]
    NotReplica,
    #[error("it refuses INFO")]
    InfoRefused,
    #[error("no thread for it")]
    NoThread,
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
    Ok(ReplicaFeatures {
        modules: modules_in(&info),
        databases,
        listpack_form: info.listpack_form(),
    })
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
    let names: Vec<&str> = names.collect();
    let version = info.value("redis_version").unwrap_or_default().split('.');
    let version: Vec<u64> = version.map_while(|number| number.parse().ok()).collect();
    let of_types = TYPES.iter().map(|&data_type| {
        let (is_present, module) = match data_type.in_redis {
            RedisSupport::Native(native) => (!is_valkey && version[..] >= native.since[..], None),
            RedisSupport::Module(it) | RedisSupport::ModuleCommands(it, _) => {
                (names.contains(&it.name), Some(it))
            }
        };
        let has_valkey_module = module
            .and_then(|it| it.valkey_name.filter(|other| is_valkey || *other != it.name))
            .is_some_and(|name| names.contains(&name));
        match (has_valkey_module, data_type.in_valkey) {
            (true, ValkeySupport::Full) => data_type.into(),
            (true, ValkeySupport::CommandsExcept(_)) => ModuleSet::commands_of(data_type),
            (false, _) if is_present => ModuleSet::in_redis(data_type),
            _ => ModuleSet::empty(),
        }
    });
    of_types.chain(names.contains(&"search").then_some(ModuleSet::SEARCH)).collect()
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
