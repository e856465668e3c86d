//! Rounds of the [group simulator](super) in which a primary diverges, is replaced, and is rewound.
//!
//! ```text
//!  its stream or disk lags ─▶ it is killed or partitioned ─▶ a successor writes ─▶ it returns
//!                                  all keys are compared ◀─ heal ◀─ faults in the rewind ◀─┘
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `transfer` | the threads that write and load a rewind, in all simulated groups |
//! | `workload` | writes to many keys, and the comparison |

pub(super) mod transfer;
mod workload;

use self::workload::PipeliningWriter;
use super::{
    RECOVERY_MS, SimGroup, TICK_MS,
    clients::GroupClients,
    faults::{
        GroupFault::{self, Force, Heal, Kill, LoseData, Network, Pause, Reset, Stop},
        LinkDirection::{Both, Out},
        LinkKind::{All, Stream},
    },
    member::CrashKind,
};
use crate::sim::cluster::LinkFault::{Held, Lossy, Lost};

/// Pairs of group size and cluster size. A majority is left without the primary.
const SIZES: [(usize, usize); 2] = [(2, 3), (3, 3)];
const WRITERS_PER_NODE: usize = 4;
/// The maximum wait for a phase of a rewind, and for replicas to apply the last writes.
const WAIT_MS: u64 = 3_000;
/// Changes that name no key. They spare the database of the group's own clients.
const KEYLESS_WRITES: [&str; 2] = ["SELECT 1;FLUSHDB", "SWAPDB 1 2"];

/// The progress of a former primary's rewind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RewindPhase {
    Requested,
    Loading,
    /// It is loaded, and the same connection carries the stream.
    Loaded,
}

/// What happens in a round besides the failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindRound {
    /// Nothing, so the former primary must not need a full sync.
    Undisturbed,
    /// Random faults hit the rewind.
    Interrupted,
    /// The former primary flushes or swaps a database, which its successor never learns.
    FormerPrimaryFlushes,
    /// The successor does that.
    SuccessorFlushes,
}

/// The snapshots that replicas have loaded completely.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadCounts {
    /// Full syncs.
    pub full_syncs: u64,
    /// Rewinds.
    pub rewinds: u64,
    /// Further rewinds, whose load a start has repeated after a crash.
    pub repeated_rewinds: u64,
}

/// A group whose primary is replaced again and again. See the [module](self).
#[derive(Debug)]
pub struct SimRewind {
    group: SimGroup,
    clients: GroupClients,
    writers: Vec<PipeliningWriter>,
    rng: fastrand::Rng,
}

/// Whether the primary serves, all replicas stream from it, and none is about to stop.
fn has_recovered(group: &SimGroup) -> bool {
    let primary = group.primary();
    let links = group.members.iter().filter_map(|member| member.replica_link.received_offset());
    group.is_healthy()
        && group.members[primary].is_serving()
        && group.has_candidate(primary)
        && links.count() + 1 == group.members.len()
        && group.members.iter().all(|member| member.handover.is_none())
}

impl SimRewind {
    /// Forms a failover group or a cluster. A cluster has no second database to flush.
    ///
    /// # Errors
    /// If an invariant is violated, or on timeout.
    pub fn new(seed: u64, is_failover_group: bool) -> Result<Self, String> {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x4E71);
        let mut group =
            SimGroup::with_size(seed, SIZES[rng.usize(..SIZES.len())], is_failover_group);
        let mut clients = GroupClients::new(seed, &group);
        group.bootstrap(&mut clients)?;
        let writers = vec![PipeliningWriter::default(); WRITERS_PER_NODE * group.members.len()];
        Ok(Self { group, clients, writers, rng })
    }

    /// Checks that no acknowledged write is lost, and returns the counts of each member.
    ///
    /// # Errors
    /// If one is lost.
    pub fn finish(mut self) -> Result<Vec<LoadCounts>, String> {
        self.clients.verify_data(&mut self.group)?;
        Ok(self.group.members.iter().map(|member| member.replica_link.counts).collect())
    }

    /// Replaces the primary, lets it return, and compares the data of all members.
    ///
    /// # Errors
    /// If an invariant is violated, or the group does not recover.
    pub fn run_round(&mut self, round: RewindRound) -> Result<(), String> {
        self.clients.are_writes_paused = false;
        self.run_for(500, 800)?;
        self.require("a replica can take over", has_recovered)?;
        let former = self.group.primary();
        let full_syncs = |sim: &Self| sim.group.members[former].replica_link.counts.full_syncs;
        let full_syncs_before = full_syncs(self);
        self.log(&format!("{round:?} round"));
        self.diverge(former, round == RewindRound::FormerPrimaryFlushes)?;
        self.replace(former)?;
        if round == RewindRound::SuccessorFlushes {
            self.flush(self.group.primary());
        }
        self.run_for(50, 400)?;
        self.inject(former, Heal)?;
        if round == RewindRound::Interrupted {
            (0..self.rng.u8(1..4)).try_for_each(|_| self.interrupt(former))?;
            self.run_for(0, 1_500)?;
            (0..self.group.nodes).try_for_each(|node| self.inject(node, Heal))?;
        }
        self.compare_members()?;
        if round == RewindRound::Undisturbed && full_syncs(self) > full_syncs_before {
            return Err(format!("the former primary has needed a full sync{:?}", self.group));
        }
        Ok(())
    }

    /// Gives the primary writes that its replicas lack, or the replicas writes that its disk lacks.
    fn diverge(&mut self, primary: usize, flushes: bool) -> Result<(), String> {
        if !flushes && self.rng.u8(..3) == 0 {
            let core = self.rng.usize(..self.group.members[primary].sim.cores.len());
            self.log(&format!("the disk of core {core} of node {primary} stalls"));
            self.group.members[primary].sim.stalled[core] = true;
            self.run_for(0, 100)?;
        }
        if flushes || self.rng.u8(..4) > 0 {
            self.inject(primary, Network(Stream, Out, Held))?;
        }
        if flushes {
            self.flush(primary);
            self.run_for(100, 200)?;
        }
        self.run_for(0, 100)
    }

    /// Kills or partitions the primary, and waits until its successor serves.
    fn replace(&mut self, former: usize) -> Result<(), String> {
        self.inject(former, Network(All, Both, Lost))?;
        if self.rng.u8(..4) > 0 {
            self.log(&format!("node {former} is killed"));
            self.group.crash_node(former, RECOVERY_MS / TICK_MS, CrashKind::Killed);
        }
        self.group.members[former].sim.stalled.fill(false);
        self.require("a successor serves", |group| {
            group.primary() != former && group.members[group.primary()].is_serving()
        })
    }

    /// Injects a random fault at a random phase of the rewind.
    fn interrupt(&mut self, former: usize) -> Result<(), String> {
        use RewindPhase::{Loaded, Loading, Requested};
        let phase = [Requested, Loading, Loading, Loaded][self.rng.usize(..4)];
        self.run_until(WAIT_MS, |group| {
            let reached = group.members[former].replica_link.rewind_phase();
            reached == Some(phase) || reached == Some(Loaded)
        })?;
        self.run_for(0, if phase == Requested { 200 } else { 30 })?;
        let (successor, any) = (self.group.primary(), self.rng.usize(..self.group.members.len()));
        let faults = [
            (former, LoseData),
            (former, Reset),
            (former, Pause),
            (successor, Kill),
            (successor, Stop),
            (successor, Network(Stream, Out, Lossy)),
            (any, Force),
        ];
        // Half of the faults kill the former primary.
        let fault = faults.get(self.rng.usize(..2 * faults.len()));
        let (node, fault) = fault.copied().unwrap_or((former, Kill));
        self.log(&format!("{:?}", self.group.members[former].replica_link.rewind_phase()));
        self.inject(node, fault)
    }

    /// Waits until the group has recovered, and all members have the same keys.
    fn compare_members(&mut self) -> Result<(), String> {
        self.require("all are in sync", has_recovered)?;
        self.clients.are_writes_paused = true;
        // The last writes, and deletions of expired keys, may be on their way.
        for _ in 0..WAIT_MS / TICK_MS {
            self.run_for(TICK_MS, TICK_MS)?;
            self.require("all stay in sync", has_recovered)?;
            if workload::differences(&mut self.group).is_empty() {
                return Ok(());
            }
        }
        let keys = workload::differences(&mut self.group);
        Err(format!("keys differ from the primary's: {keys:?}{:?}", self.group))
    }

    fn flush(&mut self, node: usize) {
        let write = KEYLESS_WRITES[self.rng.usize(..KEYLESS_WRITES.len())];
        PipeliningWriter::default().send(&mut self.group.members[node], write);
    }

    fn inject(&mut self, node: usize, fault: GroupFault) -> Result<(), String> {
        self.log(&format!("{fault:?} node {node}"));
        self.group.inject(&mut self.clients, node, fault)
    }

    fn log(&mut self, entry: &str) {
        self.group.fault_log.push(format!("{} ms: {entry}", self.group.ms));
    }

    /// Runs for a random time within these bounds.
    fn run_for(&mut self, ms_min: u64, ms_max: u64) -> Result<(), String> {
        let ms = self.rng.u64(ms_min..=ms_max);
        self.run_until(ms, |_| false).map(drop)
    }

    /// Runs until a condition holds, and fails on timeout.
    fn require(
        &mut self,
        label: &str,
        condition: impl Fn(&SimGroup) -> bool,
    ) -> Result<(), String> {
        match self.run_until(RECOVERY_MS, condition)? {
            true => Ok(()),
            false => Err(format!("{label}: not within {RECOVERY_MS} ms{:?}", self.group)),
        }
    }

    /// Runs until a condition holds, for at most `timeout_ms`. Returns whether it holds.
    fn run_until(
        &mut self,
        timeout_ms: u64,
        condition: impl Fn(&SimGroup) -> bool,
    ) -> Result<bool, String> {
        let Self { group, clients, writers, rng } = self;
        let until_ms = group.ms + timeout_ms;
        while !condition(group) && group.ms < until_ms {
            for (member, writers) in
                group.members.iter_mut().zip(writers.chunks_mut(WRITERS_PER_NODE))
            {
                if !clients.are_writes_paused && member.is_serving() && rng.u8(..3) == 0 {
                    writers[rng.usize(..WRITERS_PER_NODE)].send_random(member, rng);
                }
            }
            group.step(clients).map_err(|reason| format!("{reason}{group:?}"))?;
        }
        Ok(condition(group))
    }
}
