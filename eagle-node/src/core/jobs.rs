//! Background jobs: work that a core delegates to the process on a client's behalf, because it
//! would block the core or affects all cores.
//!
//! ```text
//!  a command's `begin` ─▶ BackgroundJob ─▶ the core's actions ─▶ the process runs it
//!  all cores report ◀──────────────────────── a completion event ◀─┘
//! ```
//!
//! The waiting command is a *fan-out*: an entry in the core's table of commands that await a job or
//! other cores. To *report*, each core runs its part of the command and responds to the client's
//! core.

use std::sync::{Arc, OnceLock};

use eagle_pmem::TransactionId;
use eagle_resp::OwnedArgs;
use eagle_shard::{call::DbId, slot::SlotId};

use crate::{
    config::{Config, set::ConfigSetError},
    core::{
        Core, author::ChangeAuthor, connection::Session, dispatch::context::DispatchFlow,
        offload::OffloadJob, rpc::merge::encode_error, transaction::fan_out::FanOutKind,
    },
    engine::request::RequestContext,
    origin::TurnTime,
    script::library::LibraryChange,
    shared::replication::failover::FailoverRequest,
    topology::{MigrationId, NodeId, TopologyEntry},
};

/// A background job, as a core submits it.
#[derive(Debug)]
pub struct BackgroundJob {
    /// The index of the command that waits for the job, in the core's table of fan-outs.
    pub fan_out: u32,
    /// The work.
    pub task: JobTask,
    /// The client, if its user is shared. The job's proposals are checked against that user.
    pub author: Option<Box<ChangeAuthor>>,
}

/// The work of a background job.
#[derive(Clone, Debug)]
pub enum JobTask {
    /// Change directives that the whole process must act on.
    ConfigSet(ConfigSetArgs),
    /// Rewrite the configuration file.
    RewriteConfigFile {
        /// Whether the file must list every directive.
        include_defaults: bool,
    },
    /// Write the ACL file.
    SaveUsers,
    /// Load the ACL file.
    LoadUsers(Box<ChangeAuthor>),
    /// Raise the feature version.
    FinalizeUpgrade,
    /// Change users or scripts on all nodes of the cluster or failover group.
    Share(SharedChange),
    /// Change the function libraries, and persist them, alone or as a part of this transaction.
    ChangeLibraries(LibraryChange, Option<TransactionId>),
    /// Persist the libraries of a transaction that has committed.
    CommitLibraries(TransactionId),
    /// Change the definitions of search indexes with a command, and persist them.
    ChangeIndexDefinitions(OwnedArgs),
    /// Record that a flush is about to commit, alone or within this transaction.
    MarkFlush(FlushKind),
    /// Persist the index definitions after a flush has changed them.
    StoreIndexDefinitions(Option<TransactionId>),
    /// Run a slow command on a large JSON document.
    Offload(Arc<OffloadJob>),
    /// Send search requests to other cluster nodes.
    QueryNodes(NodeRequests),
    /// Start or stop replicating another server.
    ReplicaOf {
        /// Its host and port.
        primary: String,
        /// The client's transaction holds key locks, which the replication link may wait for.
        is_deferred: bool,
    },
    /// Start or abort a `FAILOVER`.
    Failover {
        /// `None` aborts.
        request: Option<FailoverRequest>,
        /// The client's transaction holds key locks, which the failover may wait for.
        is_deferred: bool,
    },
    /// Run a `MIGRATE`, which moves keys of this database to another server.
    Migrate {
        /// The command's arguments.
        args: OwnedArgs,
        /// The client's database.
        database: DbId,
        /// Receives the keys that must then be deleted here.
        migrated: MigratedKeys,
    },
    /// Make the failover group follow the server at this host and port, or none.
    Follow(String),
    /// Pause the server that this one replicates or follows, and replace it.
    TakeOver,
    /// Apply cluster changes in order, until one is rejected.
    Cluster(Vec<ClusterChange>),
    /// Prepare to receive the keys of a slot migration.
    ImportSlots {
        /// The migration.
        id: MigrationId,
        /// The attempt number.
        attempt: u64,
    },
    /// Wait until a slot migration has ended.
    AwaitSlotMigration(MigrationId),
    /// Change the cluster if this node has no keys.
    ClusterIfEmpty {
        /// A slot and its new owner. If set, only the keys of this slot count.
        slot: Option<(SlotId, NodeId)>,
        /// The error line if there are keys.
        error: String,
        /// The change.
        cluster_change: Box<ClusterChange>,
    },
}

/// A flush that drops the definitions of indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushKind {
    /// `FLUSHDB` by itself.
    OneDatabase,
    /// `FLUSHALL` by itself.
    AllDatabases,
    /// One within this transaction, or another change of the definitions there.
    Enclosed(TransactionId),
}

/// The keys that the target of a `MIGRATE` has acknowledged. The job sets them before it ends, also
/// if other keys have failed.
pub type MigratedKeys = Arc<OnceLock<OwnedArgs>>;

/// A client's change of the users or scripts that all nodes share.
#[derive(Clone, Debug)]
pub enum SharedChange {
    /// `ACL SETUSER`, with the name and the rules.
    SetUser(OwnedArgs),
    /// `ACL DELUSER`, with the names.
    DeleteUsers(OwnedArgs),
    /// A `CONFIG SET` that includes `requirepass`.
    SetPassword(ConfigSetArgs),
    /// One that includes directives of the failover group.
    SetDirectives(ConfigSetArgs),
    /// `ACL LOAD`.
    LoadUsers,
    /// `SCRIPT LOAD`, with the source.
    LoadScript(Vec<u8>),
    /// `SCRIPT FLUSH`.
    FlushScripts,
}

/// Requests to other nodes of the cluster.
#[derive(Clone, Debug)]
pub struct NodeRequests {
    /// Each request, in client format, with its target node. An empty request is answered once the
    /// node knows the topology.
    pub requests: Vec<(NodeId, OwnedArgs)>,
    /// The topology version that the nodes must know before they reply.
    pub topology_version: u64,
    /// The timeout, in milliseconds.
    pub timeout_ms: u64,
    /// The replies, in request order. They are set before the job ends.
    pub replies: Arc<OnceLock<Vec<Vec<u8>>>>,
}

/// A cluster change that a client requests. It completes when this node has applied it.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "changes are rare, and none is stored")]
pub enum ClusterChange {
    /// Change the topology.
    Propose(TopologyEntry),
    /// Merge the cluster of this node with the cluster of the node at this host and port.
    Meet {
        /// An IP address or host name.
        host: String,
        /// The client port.
        port: u16,
        /// The cluster bus port.
        bus_port: u16,
    },
    /// Leave the cluster and forget it, optionally under a new node ID.
    Reset {
        /// Choose a new node ID.
        is_hard: bool,
    },
    /// Let this replica become its group's primary in an orderly handover.
    Handover,
    /// Let any in-sync replica of the failover group become its primary in an orderly handover.
    GroupFailover,
}

/// The directives of a `CONFIG SET`.
#[derive(Clone, Debug)]
pub struct ConfigSetArgs {
    /// Alternating names and values.
    pub pairs: OwnedArgs,
    /// Whether the client is on this host.
    pub is_local: bool,
    /// The client, since `requirepass` changes the users.
    pub author: Box<ChangeAuthor>,
}

impl ConfigSetArgs {
    /// The configuration with these directives.
    ///
    /// # Errors
    /// If one is refused, or would change the users without the author's permission.
    pub fn apply_to(&self, current: &Config) -> Result<Config, ConfigSetError> {
        let changed = current.with_changes(&self.pairs(), self.is_local)?;
        if !Arc::ptr_eq(&changed.acl, &current.acl) {
            self.author.check(&current.acl)?;
        }
        Ok(changed)
    }

    /// Only the directives whose names pass a test.
    pub(crate) fn only(&self, is_kept: impl Fn(&[u8]) -> bool) -> Self {
        let pairs = self.pairs().into_iter().filter(|(name, _)| is_kept(name));
        Self { pairs: pairs.flat_map(<[&[u8]; 2]>::from).collect(), ..self.clone() }
    }

    /// Splits the directives into `requirepass` and the others.
    pub(crate) fn split_password(&self) -> [Self; 2] {
        let is_password = |name: &[u8]| name.eq_ignore_ascii_case(b"requirepass");
        [self.only(is_password), self.only(|name| !is_password(name))]
    }

    /// The names and values as pairs.
    pub fn pairs(&self) -> Vec<(&[u8], &[u8])> {
        let args = self.pairs.as_args();
        (0..args.len())
            .step_by(2)
            .map(|at| (args.get(at).expect("counted"), args.get(at + 1).expect("even")))
            .collect()
    }
}

impl Core {
    /// Submits a background job for a session, which waits for it to finish.
    pub(crate) fn start_job(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        task: JobTask,
        author: Option<Box<ChangeAuthor>>,
    ) -> DispatchFlow {
        let kind = match &task {
            JobTask::Migrate { migrated, .. } => FanOutKind::Migrate(Arc::clone(migrated)),
            _ => FanOutKind::BackgroundJob,
        };
        // It awaits one response, and the session runs nothing else meanwhile.
        let fan_out = self.begin_fan_out(session, context, kind, 1, true);
        self.ongoing.jobs.push(BackgroundJob { fan_out, task, author });
        DispatchFlow::Stop
    }

    /// Handles a finished background job. On success all cores report; on failure the client gets
    /// the error.
    pub(crate) fn on_job_done(&mut self, index: u32, result: Result<i64, String>, now: TurnTime) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        match fan_out.kind {
            FanOutKind::BackgroundJob => {}
            FanOutKind::Search(_) => return self.on_node_responses(index, result, now),
            FanOutKind::Offload(_) => return self.on_offload_done(index, result, now),
            FanOutKind::Migrate(_) => return self.delete_migrated(index, result, now),
            _ => return self.on_flush_job_done(index, result, now),
        }
        match result {
            Ok(merge_arg) => (fan_out.merge_arg, fan_out.kind) = (merge_arg, FanOutKind::Reports),
            Err(line) => return self.refuse_fan_out(index, encode_error(line)),
        }
        self.request_reports(index);
    }
}
