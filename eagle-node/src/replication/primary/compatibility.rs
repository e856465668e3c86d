//! Withholds data that would harm a replica. A Redis or Valkey without the right module exits while
//! loading a value such as a JSON document, after it has deleted its own data. In the stream it
//! drops each transaction with an unknown command, but still acknowledges it.
//!
//! ```text
//!   a snapshot, or the next transaction ─▶ its needs ─┬─ nothing special ─▶ sent
//!                                                     └─▶ probe the replica, once ─▶ sent or rejected
//! ```
//!
//! To *probe* is to connect to the replica as a client, and ask for its version, modules and number
//! of databases. An older EagleDB needs no probe, because its handshake tells its types. The check
//! reads the backlog ahead of what the link sends, so it also covers partial resyncs and streams
//! that this node relays from its own primary, and costs nothing without such a replica.

use std::sync::{
    Arc, LazyLock,
    mpsc::{self, Receiver, TryRecvError},
};

use ahash::AHashMap;
use eagle_resp::number;
use eagle_shard::{
    rdb::{ListpackForm, RdbTarget, registered_type},
    spec::{RedisSupport, ValkeySupport},
    types::TYPES,
};

use super::{
    backlog::Backlog,
    link::FIELD_EXPIRY_ERROR,
    probe::{ModuleSet, ProbeError, ReplicaFeatures, probe_replica},
};
use crate::{
    client::TlsConnectFn, core::replication::SyncRequest, os::threads::spawn_named,
    shared::SharedState,
};

/// The number of databases assumed without a probe: the default of Redis.
const DEFAULT_DATABASES: u64 = 16;
/// Bytes read of an argument or a header: enough for any name, number and module type.
const PREFIX_BYTES: usize = 24;

/// Whether a replica can load some data.
#[derive(Debug)]
pub(super) enum CompatibilityVerdict {
    Compatible,
    /// The replica is being probed.
    Pending,
    /// It cannot, for this reason.
    Incompatible(IncompatibleReplica),
}

/// Why a replica cannot load some data.
#[derive(Debug, thiserror::Error)]
pub(super) enum IncompatibleReplica {
    #[error("The replica lacks {}", describe(*.0))]
    MissingModules(ModuleSet),
    /// It is an EagleDB without these types.
    #[error(
        "The replica's EagleDB has no {}. Upgrade it",
        .0.types().map(|data_type| data_type.title).collect::<Vec<_>>().join(" and no ")
    )]
    OlderRelease(ModuleSet),
    #[error("The replica needs 'databases {needed}' or more")]
    TooFewDatabases { needed: u64 },
    /// It is unknown whether the replica has these modules.
    #[error(
        "The replica needs {}, and could not be asked for it ({error}). If it has that, set \
         'replicas-have-modules yes' on the primary",
        describe(*.needed)
    )]
    ProbeFailed { needed: ModuleSet, error: Arc<ProbeError> },
    #[error(
        "The encoding of a stream depends on the replica's version, and it could not be asked for \
         that. Set 'rdb-target' on the primary"
    )]
    UnknownVersion,
    /// Its RDB format has no expiring hash fields.
    #[error("{FIELD_EXPIRY_ERROR}")]
    FieldExpiry,
    #[error("No command begins at its offset")]
    InvalidOffset,
}

#[derive(Debug)]
enum ProbeState {
    NotStarted,
    Running(Receiver<Result<ReplicaFeatures, ProbeError>>),
    Done(Result<ReplicaFeatures, Arc<ProbeError>>),
}

/// The compatibility check for a replica that may lack types.
#[derive(Debug)]
pub(super) struct CompatibilityCheck {
    shared: Arc<SharedState>,
    tls_connect: TlsConnectFn,
    /// Its host and port, separated by a space.
    address: String,
    /// The user as which it is logged in.
    user: Vec<u8>,
    /// What it has, if it is an EagleDB.
    announced: Option<ModuleSet>,
    is_redis_8: bool,
    probe: ProbeState,
    /// The offset up to which the stream is compatible.
    checked_offset: u64,
}

impl CompatibilityCheck {
    /// Returns `None` if the replica supports everything.
    pub(super) fn for_replica(
        sync_request: &SyncRequest,
        shared: &Arc<SharedState>,
        tls_connect: TlsConnectFn,
    ) -> Option<Self> {
        let announced = &sync_request.handshake;
        announced.may_lack_types().then(|| Self {
            shared: shared.clone(),
            tls_connect,
            // Not the announced address: a replica must not direct this server elsewhere.
            address: format!("{} {}", announced.peer_ip, announced.port),
            user: announced.user.as_ref().map(|user| user.name().to_vec()).unwrap_or_default(),
            announced: announced
                .eagledb_types()
                .map(|types| types.map(ModuleSet::from).chain([ModuleSet::SEARCH]).collect()),
            is_redis_8: announced.is_redis_8,
            probe: ProbeState::NotStarted,
            checked_offset: 0,
        })
    }

    /// Checks whether the replica has the features that some data needs.
    pub(super) fn check_features(&mut self, mut required: ReplicaFeatures) -> CompatibilityVerdict {
        if let Some(announced) = self.announced {
            // It checks its databases itself, before it deletes any data.
            let missing = required.modules - announced;
            return match missing.is_empty() {
                true => CompatibilityVerdict::Compatible,
                false => {
                    CompatibilityVerdict::Incompatible(IncompatibleReplica::OlderRelease(missing))
                }
            };
        }
        let mut assumed = ModuleSet::empty();
        if !required.modules.is_empty() && self.shared.config().1.replica.assumes_modules {
            // Native types depend on the version, so they are assumed only if the probe fails.
            required.modules -= ModuleSet::possible(false);
            assumed = ModuleSet::possible(self.is_redis_8);
        }
        let needs_version = required.listpack_form.is_some();
        if required.modules.is_empty() && required.databases <= DEFAULT_DATABASES && !needs_version
        {
            return CompatibilityVerdict::Compatible;
        }
        self.poll_probe();
        let reason = match &self.probe {
            ProbeState::NotStarted | ProbeState::Running(_) => {
                return CompatibilityVerdict::Pending;
            }
            ProbeState::Done(Ok(features)) if !features.modules.contains(required.modules) => {
                IncompatibleReplica::MissingModules(required.modules - features.modules)
            }
            ProbeState::Done(Ok(features)) if features.databases < required.databases => {
                IncompatibleReplica::TooFewDatabases { needed: required.databases }
            }
            ProbeState::Done(Err(error)) if !assumed.contains(required.modules) => {
                IncompatibleReplica::ProbeFailed { needed: required.modules, error: error.clone() }
            }
            ProbeState::Done(_)
                if needs_version
                    && self.listpack_form().is_none()
                    && self.shared.config().1.rdb_target().is_none() =>
            {
                IncompatibleReplica::UnknownVersion
            }
            ProbeState::Done(_) => return CompatibilityVerdict::Compatible,
        };
        CompatibilityVerdict::Incompatible(reason)
    }

    /// Whether it has the streams of Redis 8.8. `None` while it is being asked.
    pub(super) fn has_newest_streams(&mut self) -> Option<bool> {
        if !self.is_redis_8 || self.announced.is_some() {
            return Some(false);
        }
        self.poll_probe();
        let named = self.shared.config().1.rdb_target();
        match &self.probe {
            ProbeState::NotStarted | ProbeState::Running(_) => None,
            // The same release has changed the form of listpacks.
            ProbeState::Done(Ok(it)) => Some(it.listpack_form == Some(ListpackForm::New)),
            ProbeState::Done(Err(_)) => Some(named.is_some_and(RdbTarget::has_newest_streams)),
        }
    }

    /// The form that the replica reads, if it has been probed.
    pub(super) fn listpack_form(&self) -> Option<ListpackForm> {
        match &self.probe {
            ProbeState::Done(Ok(features)) => features.listpack_form,
            _ => None,
        }
    }

    /// Starts the probe, or collects its result.
    fn poll_probe(&mut self) {
        self.probe = match &self.probe {
            ProbeState::NotStarted => {
                let (sender, result) = mpsc::channel();
                let (address, user) = (self.address.clone(), self.user.clone());
                let (config, tls_connect) = (self.shared.config().1, self.tls_connect);
                let work =
                    move || drop(sender.send(probe_replica(&address, &user, &config, tls_connect)));
                // Without a thread the sender is dropped, which ends the probe.
                let _ = spawn_named("probe", work);
                ProbeState::Running(result)
            }
            ProbeState::Running(result) => match result.try_recv() {
                Ok(result) => ProbeState::Done(result.map_err(Arc::new)),
                Err(TryRecvError::Empty) => return,
                Err(TryRecvError::Disconnected) => {
                    ProbeState::Done(Err(Arc::new(ProbeError::NoThread)))
                }
            },
            ProbeState::Done(_) => return,
        };
    }

    /// How many of the `len` bytes at `offset` may be sent now.
    ///
    /// # Errors
    /// The reason why the replica cannot apply the command at `offset`.
    pub(super) fn sendable_len(
        &mut self,
        stream: &Backlog,
        offset: u64,
        len: usize,
    ) -> Result<usize, IncompatibleReplica> {
        self.checked_offset = self.checked_offset.max(offset);
        let mut reader = StreamReader::new(stream, self.checked_offset);
        while self.checked_offset < offset + len as u64 {
            let verdict = match reader.read_transaction() {
                _ if reader.awaits_spill => CompatibilityVerdict::Pending,
                Some(required) => self.check_features(required),
                None => CompatibilityVerdict::Incompatible(IncompatibleReplica::InvalidOffset),
            };
            match verdict {
                CompatibilityVerdict::Compatible => self.checked_offset = reader.offset,
                CompatibilityVerdict::Incompatible(reason) if self.checked_offset == offset => {
                    return Err(reason);
                }
                CompatibilityVerdict::Pending | CompatibilityVerdict::Incompatible(_) => break,
            }
        }
        Ok(usize::try_from(self.checked_offset - offset).map_or(len, |checked| checked.min(len)))
    }
}

fn describe(modules: ModuleSet) -> String {
    let titles = modules.types().map(|data_type| match (data_type.in_redis, data_type.in_valkey) {
        (RedisSupport::Native(native), _) => {
            format!("the {} of Redis {}.{}", data_type.title, native.since[0], native.since[1])
        }
        (RedisSupport::ModuleCommands(..), _)
            if !modules.contains(ModuleSet::commands_of(data_type)) =>
        {
            format!("EagleDB's format of {}", data_type.title)
        }
        (_, ValkeySupport::Full) => format!("the module for {}", data_type.title),
        _ => format!("the module for {} of Redis", data_type.title),
    });
    let search = modules.contains(ModuleSet::SEARCH).then(|| "the module for search".to_owned());
    titles.chain(search).collect::<Vec<_>>().join(" and ")
}

/// What a replica needs for each command of a registered type, by name.
static COMMAND_MODULES: LazyLock<AHashMap<&[u8], ModuleSet>> = LazyLock::new(|| {
    let specs = TYPES.iter().flat_map(|&of| of.specs().map(move |spec| (of, spec.name, spec)));
    let needs = specs.map(|(data_type, name, spec)| match data_type.in_valkey {
        // It carries a chunk of a serialized value.
        _ if spec.is_internal => (name.as_bytes(), data_type.into()),
        ValkeySupport::CommandsExcept(names) if names.contains(&name) => {
            (name.as_bytes(), data_type.into())
        }
        _ => (name.as_bytes(), ModuleSet::commands_of(data_type)),
    });
    needs.collect()
});

/// The first bytes of an item in the stream.
#[derive(Clone, Copy, Debug, Default)]
struct ArgPrefix {
    bytes: [u8; PREFIX_BYTES],
    len: usize,
}

impl ArgPrefix {
    fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Reads commands in the backlog, skipping their values.
struct StreamReader<'s> {
    stream: &'s Backlog,
    offset: u64,
    /// The bytes that were last read from the spill, and their offset.
    spilled: Vec<u8>,
    spilled_offset: u64,
    /// It has needed bytes that are still queued for the disk.
    awaits_spill: bool,
}

impl<'s> StreamReader<'s> {
    fn new(stream: &'s Backlog, offset: u64) -> Self {
        Self { stream, offset, spilled: Vec::new(), spilled_offset: 0, awaits_spill: false }
    }

    /// Reads a transaction or a single command, and returns the features that it needs.
    fn read_transaction(&mut self) -> Option<ReplicaFeatures> {
        let (mut required, mut is_in_multi) = (ReplicaFeatures::default(), false);
        loop {
            let mut argv = self.read_command()?;
            argv[0].bytes.make_ascii_lowercase();
            match argv[0].as_slice() {
                b"multi" => is_in_multi = true,
                b"exec" => is_in_multi = false,
                b"select" => {
                    let db = number::parse_u64(argv[1].as_slice())?;
                    required.databases = required.databases.max(db.saturating_add(1));
                }
                b"restore" | b"restore-asking" => {
                    required
                        .modules
                        .extend(registered_type(argv[3].as_slice()).map(ModuleSet::from));
                }
                // On its own it changes no key, and the replica works without the index.
                [b'f', b't', b'.', ..] if is_in_multi => required.modules |= ModuleSet::SEARCH,
                name => required.modules.extend(COMMAND_MODULES.get(name).copied()),
            }
            if !is_in_multi {
                return Some(required);
            }
        }
    }

    /// Reads a command. Returns the prefixes of its first four arguments.
    fn read_command(&mut self) -> Option<[ArgPrefix; 4]> {
        let mut argv = [ArgPrefix::default(); 4];
        for at in 0..usize::try_from(self.read_header(b'*')?).ok()? {
            let len = self.read_header(b'$')?;
            if let Some(arg) = argv.get_mut(at) {
                *arg = self.peek();
                arg.len = usize::try_from(len).map_or(arg.len, |len| len.min(arg.len));
            }
            self.offset = self.offset.checked_add(len)?.checked_add(2)?;
        }
        (self.offset <= self.stream.end()).then_some(argv)
    }

    /// Reads a header line with this type byte, and returns its number.
    fn read_header(&mut self, kind: u8) -> Option<u64> {
        let prefix = self.peek();
        let line = prefix.as_slice().strip_prefix(&[kind])?;
        let digits = line.iter().position(|byte| *byte == b'\r')?;
        self.offset += digits as u64 + 3;
        number::parse_u64(&line[..digits])
    }

    /// The next bytes. They may span two blocks of the backlog.
    fn peek(&mut self) -> ArgPrefix {
        let mut prefix = ArgPrefix::default();
        while prefix.len < PREFIX_BYTES
            && let chunk @ [_, ..] = self.bytes_from(self.offset + prefix.len as u64)
        {
            let len = chunk.len().min(PREFIX_BYTES - prefix.len);
            prefix.bytes[prefix.len..prefix.len + len].copy_from_slice(&chunk[..len]);
            prefix.len += len;
        }
        prefix
    }

    /// Contiguous bytes from an offset, in memory or in the spill. None if they cannot be read.
    fn bytes_from(&mut self, offset: u64) -> &[u8] {
        if offset >= self.stream.start() {
            return self.stream.bytes_from(offset);
        }
        let buffered = self.spilled_offset..self.spilled_offset + self.spilled.len() as u64;
        if !buffered.contains(&offset) {
            self.spilled_offset = offset;
            match self.stream.read_spilled(offset, &mut self.spilled) {
                Ok(()) => self.awaits_spill |= self.spilled.is_empty(),
                Err(_) => self.spilled.clear(),
            }
        }
        &self.spilled[(offset - self.spilled_offset) as usize..]
    }
}
