//! A background job is work that a core gives to the process for a client. The work would block the
//! core, or concerns all cores.
//!
//! ```text
//!  a command's `begin` ─▶ Begin::BackgroundJob ─▶ Actions::jobs ─▶ the process does it
//!  all cores report ◀─ the command's `done` logs it ◀─ Event::Done ◀─┘
//! ```

use std::sync::{Arc, OnceLock};

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{call::DbId, slot::SlotId};

use super::cluster::key_migration::MovedKeys;
use crate::{
    config::Config,
    core::{
        Core,
        connection::Session,
        dispatch::{self, context::Flow},
        offload::OffloadJob,
        transaction::fan_out::{FanOutKind, node_context},
    },
    origin::Now,
    script::library::Change,
    shared::replication::failover::FailoverRequest,
    table::{self, Row},
    topology::{Entry, MoveId, NodeId},
};

/// A background job on its way to the process.
#[derive(Debug)]
pub struct BackgroundJob {
    /// The core's number for the command that waits for the job.
    pub fan_out: u32,
    /// The work.
    pub task: Task,
}

/// The work of a background job.
#[derive(Clone, Debug)]
pub enum Task {
    /// Change directives on which the whole process has to act.
    Configure(Configure),
    /// Bring the configuration file up to date.
    RewriteFile {
        /// Whether the file must name every directive.
        is_whole: bool,
    },
    /// Write the users to their file.
    SaveUsers,
    /// Read the users from their file.
    LoadUsers,
    /// Change the libraries of functions, and store them.
    ChangeLibraries(Change),
    /// Change the definitions of indexes by a command, and store them.
    ChangeDefinitions(OwnedArgs),
    /// Store the definitions of indexes, which a flush has changed.
    StoreDefinitions,
    /// Run a command that takes long.
    Offload(Arc<OffloadJob>),
    /// Ask other nodes of the cluster about a search.
    AskNodes(NodeQuestions),
    /// Replicate another server, or none.
    Follow {
        /// Its host and port.
        of: String,
        /// The client's transaction has locked keys, for which the link may wait.
        is_later: bool,
    },
    /// Begin or abort a `FAILOVER`.
    Failover {
        /// `None` aborts.
        request: Option<FailoverRequest>,
        /// The client's transaction has locked keys, for which the failover may wait.
        is_later: bool,
    },
    /// Move keys of this database to another server, by the arguments of `MIGRATE`.
    Migrate {
        /// All arguments.
        words: OwnedArgs,
        /// The client's database.
        database: DbId,
        /// The keys that are to be deleted here.
        moved: MovedKeys,
    },
    /// Change the cluster: one change after the other, until one is refused.
    Cluster(Vec<ClusterChange>),
    /// Get ready for the keys of a move of slots.
    TakeSlots {
        /// The move.
        id: MoveId,
        /// The number of the attempt.
        number: u64,
    },
    /// Wait until a move of slots has ended.
    AwaitSlots(MoveId),
    /// Change the cluster if this node has no keys.
    ClusterIfEmpty {
        /// A slot, and the node that gets it: then only the keys of this slot count.
        slot: Option<(SlotId, NodeId)>,
        /// The error line if there are keys.
        why: String,
        /// The change.
        cluster_change: Box<ClusterChange>,
    },
}

/// Questions to other nodes of the cluster.
#[derive(Clone, Debug)]
pub struct NodeQuestions {
    /// Each with the node that it is for: a request as from a client. An empty one is answered when
    /// the node knows the topology.
    pub questions: Vec<(NodeId, OwnedArgs)>,
    /// The version of the topology that the nodes must know before they answer.
    pub topology: u64,
    /// How long they may take, in milliseconds.
    pub ms_max: u64,
    /// The replies, in the order of the questions. They are set before the job ends.
    pub answers: Arc<OnceLock<Vec<Vec<u8>>>>,
}

/// A change of the cluster that a client asks for. It is done when this node has applied it.
#[derive(Clone, Debug)]
pub enum ClusterChange {
    /// Change the topology.
    Change(Entry),
    /// Merge the cluster of this node with the cluster of the node at this host and port.
    Meet {
        /// An address or a name.
        host: String,
        /// The port for clients.
        port: u16,
        /// The port for nodes.
        bus_port: u16,
    },
    /// Leave the cluster and forget it, under a new name if the client asks for that.
    Reset {
        /// Choose a new name.
        is_hard: bool,
    },
    /// Let this replica take over its group in order.
    Succeed,
}

/// The directives of a `CONFIG SET`.
#[derive(Clone, Debug)]
pub struct Configure {
    /// Names and values, in turn.
    pub pairs: OwnedArgs,
    /// Whether a client of this host asks.
    pub is_local: bool,
}

impl Configure {
    /// Names, each with its value.
    pub fn pairs(&self) -> Vec<(&[u8], &[u8])> {
        let args = self.pairs.as_args();
        (0..args.len())
            .step_by(2)
            .map(|at| (args.get(at).expect("counted"), args.get(at + 1).expect("even")))
            .collect()
    }
}

/// Logs that the background job of a command with these arguments is done.
pub type LogJob = fn(&Config, Args<'_>);

impl Core {
    /// Sends a background job for a session. The session waits for its end.
    pub(crate) fn begin_job(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        args: Args<'_>,
        task: Task,
        log_job: LogJob,
    ) -> Flow {
        let context = node_context(row.spec, args, session.db, session.protocol);
        let kind = match &task {
            Task::Migrate { moved, .. } => FanOutKind::Migrate(Arc::clone(moved)),
            _ => FanOutKind::BackgroundJob(log_job),
        };
        let fan_out = self.begin_fan_out(session, &context, kind, 1, true);
        self.ongoing.jobs.push(BackgroundJob { fan_out, task });
        Flow::Stop
    }

    /// A background job has ended. After success all cores report; after a failure the client gets
    /// the error.
    pub(crate) fn end_job(&mut self, index: u32, result: Result<i64, String>, now: Now) {
        if matches!(self.ongoing.fan_outs[index as usize].kind, FanOutKind::Search(_)) {
            return self.nodes_answered(index, result, now);
        }
        if matches!(self.ongoing.fan_outs[index as usize].kind, FanOutKind::Offload(_)) {
            return self.offloaded_ran(index, result, now);
        }
        if matches!(self.ongoing.fan_outs[index as usize].kind, FanOutKind::Migrate(_)) {
            return self.delete_migrated(index, result, now);
        }
        if matches!(self.ongoing.fan_outs[index as usize].kind, FanOutKind::Coordinated(_)) {
            return self.commit_flush(index, result, now);
        }
        if let Err(line) = &result {
            let fan_out = self.ongoing.fan_outs.remove(index as usize);
            let row = table::row(fan_out.terms.spec);
            self.metrics.stats.failed_call(row);
            self.metrics.stats.error(Some(row), line);
            let mut reply = Vec::new();
            Reply::new(&mut reply, fan_out.terms.protocol).error_line(line);
            return self.end_fan_out(&fan_out, reply);
        }
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.note = result.unwrap_or(0);
        let plan = std::mem::replace(&mut fan_out.kind, FanOutKind::Reports);
        fan_out.awaited = u32::from(self.cores);
        let args = std::mem::take(&mut fan_out.args);
        let context = node_context(
            fan_out.terms.spec,
            args.as_args(),
            fan_out.terms.db,
            fan_out.terms.protocol,
        );
        let conn = fan_out.conn;
        if let FanOutKind::BackgroundJob(log_job) = plan {
            let _connection =
                self.sessions.get_mut(conn).map(|session| dispatch::log_connection(session));
            log_job(&self.config, context.args);
        }
        self.request_reports(index, conn, &context);
        self.ongoing.fan_outs[index as usize].args = args;
    }
}
