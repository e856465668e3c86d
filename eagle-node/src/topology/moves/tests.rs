//! Tests of slot migration: whatever happens to either side, only one serves the slot, with each
//! write exactly once.

use super::*;
use crate::topology::{
    NodeEndpoints, TopologyEntry, TopologyNode, TopologyProposal,
    tests::{apply, id, joins, slots},
};

const SLOT: u16 = 5;
const MOVE: MigrationId = MigrationId::new([7; 20]);

fn group(number: u8) -> GroupId {
    GroupId::new([number + 100; 20])
}

/// The first node has all slots, the second one none.
fn two_groups() -> Topology {
    let mut topology = Topology::default();
    apply(&mut topology, [joins(1, slots(0..100)), joins(2, SlotSet::default())]);
    topology
}

fn begin(source: u8, target: u8) -> TopologyEntry {
    let (source, target) = (group(source), group(target));
    let new = SlotMigration { id: MOVE, slots: slots([SLOT]), source, target, attempt: None };
    TopologyEntry::MigrationStart { migrations: vec![new] }
}

fn attempt(by: u8, attempt: u64) -> TopologyEntry {
    TopologyEntry::MigrationNewAttempt { id: MOVE, attempt, source_primary: id(by) }
}

const END: TopologyEntry = TopologyEntry::MigrationCommit { id: MOVE, attempt: 2 };

/// Re-elects the same primary at a new epoch.
fn elects(topology: &Topology, number: u8) -> TopologyEntry {
    let primary_epoch = topology.group_of(id(number)).map_or(0, |group| group.primary_epoch);
    TopologyEntry::ElectPrimary {
        node: id(number),
        primary_epoch,
        is_forced: false,
        have_leases_ended: true,
    }
}

#[test]
fn only_the_current_attempt_can_be_committed() {
    // The commit is invalid after another attempt, an election on either side, or a lost disk.
    let loses = |number| {
        let node =
            TopologyNode { id: id(number), incarnation: 2, addresses: NodeEndpoints::default() };
        TopologyEntry::NodeAddress { node }
    };
    let mut before = two_groups();
    assert_eq!(apply(&mut before, [begin(1, 2), attempt(1, 2)]), [Ok(()), Ok(())]);
    let voids = [
        attempt(1, 3),
        elects(&before, 1),
        elects(&before, 2),
        loses(1),
        loses(2),
        TopologyEntry::MigrationCancel { id: MOVE },
    ];
    for void in voids {
        let mut topology = before.clone();
        let results = apply(&mut topology, [void.clone(), END]);
        assert_eq!(results, [Ok(()), Err(TopologyError::Outdated)], "{void:?}");
        assert_eq!(topology.slots_of(id(2)).len(), 0);
    }
    assert_eq!(apply(&mut before, [END]), [Ok(())]);
    assert_eq!((before.slots_of(id(2)), before.migrations().count()), (slots([SLOT]), 0));
    assert!(before.group_of(id(2)).is_some_and(|group| group.epoch == before.epoch()));
}

#[test]
fn an_ended_import_is_recorded_until_its_keys_are_owned_or_deleted() {
    // It outlasts a further import. An atomic migration begins by deleting them.
    let slot = crate::topology::SlotNumber(SlotId::new(SLOT).expect("a slot"));
    let open = TopologyEntry::SlotImporting { slot, importer: id(2), from: id(1) };
    let close = TopologyEntry::SlotStable { slot, node: id(2) };
    let assign =
        TopologyEntry::SlotAssign { slots: slots([SLOT]), from: Some(id(1)), to: Some(id(2)) };
    for end in [vec![assign], vec![close.clone(), begin(1, 2), attempt(1, 2)]] {
        let mut topology = two_groups();
        apply(&mut topology, [open.clone(), close.clone()]);
        let version = topology.version();
        apply(&mut topology, [open.clone()]);
        let ended = &topology.ended_imports()[&group(2)];
        assert_eq!((&ended.slots, ended.version), (&slots([SLOT]), version));
        assert!(apply(&mut topology, end).iter().all(Result::is_ok));
        assert!(topology.ended_imports().is_empty());
    }
}

#[test]
fn a_slot_comes_back_only_to_a_node_without_its_old_keys() {
    // By any method. Leftovers are recorded until they are deleted, and the record is stored.
    let mut topology = two_groups();
    apply(&mut topology, [begin(1, 2), attempt(1, 2)]);
    let slot = crate::topology::SlotNumber(SlotId::new(SLOT).expect("a slot"));
    let busy = Err(TopologyError::SlotBusy(SLOT));
    let assign = |from, into| TopologyEntry::SlotAssign {
        slots: slots([SLOT]),
        from: Some(id(from)),
        to: Some(id(into)),
    };
    let manual = [
        TopologyEntry::SlotMigrating { slot, from: id(1), to: id(2) },
        TopologyEntry::SlotImporting { slot, importer: id(2), from: id(1) },
        assign(1, 2),
        begin(1, 2),
    ];
    assert!(apply(&mut topology, manual).iter().all(|result| *result == busy));
    assert_eq!(apply(&mut topology, [END]), [Ok(())]);
    let text = serde_json::to_string(&topology).expect("JSON");
    assert_eq!(serde_json::from_str::<Topology>(&text).expect("a topology"), topology);
    let back = TopologyEntry::SlotImporting { slot, importer: id(1), from: id(2) };
    assert_eq!(apply(&mut topology, [back.clone(), assign(2, 1)]), [busy.clone(), busy]);
    let (left, leftovers_version) = topology.leftover_slots_of(id(1)).expect("keys are left");
    assert_eq!((left, topology.leftover_slots_of(id(2))), (&slots([SLOT]), None));
    let clean = |leftovers_version| TopologyEntry::LeftoversDeleted {
        group: group(1),
        leftovers_version,
        slots: slots([SLOT]),
    };
    let results =
        apply(&mut topology, [clean(leftovers_version - 1), clean(leftovers_version), back]);
    assert_eq!(results, [Err(TopologyError::Outdated), Ok(()), Ok(())]);
    assert_eq!(topology.leftover_slots_of(id(1)), None);
}

/// A model of a group's primary, which behaves like the threads of `cluster::migration`.
#[derive(Clone)]
struct ModelPrimary {
    me: u8,
    /// The slot's writes, and how many of them the replicas also have.
    log: Vec<u32>,
    replicated: usize,
    known_topology: Topology,
    /// The attempt in which it sends or receives keys, and how many writes were transferred.
    attempt: Option<u64>,
    is_source: bool,
    transferred: usize,
    is_paused: bool,
    /// It has proposed to commit this attempt.
    proposed: Option<u64>,
}

impl ModelPrimary {
    fn new(me: u8, topology: &Topology) -> Self {
        let (log, known_topology) = (Vec::new(), topology.clone());
        let (attempt, proposed) = (None, None);
        Self {
            me,
            log,
            replicated: 0,
            known_topology,
            attempt,
            is_source: false,
            transferred: 0,
            is_paused: false,
            proposed,
        }
    }

    fn owns(&self) -> bool {
        self.known_topology.owner(SlotId::new(SLOT).expect("a slot")) == Some(id(self.me))
    }

    fn serves(&self) -> bool {
        self.owns() && !self.is_paused
    }

    /// The current attempt, as far as it knows.
    fn current_attempt(&self) -> Option<u64> {
        self.known_topology.migrations().next().and_then(|of| Some(of.attempt?.number))
    }

    fn reset(&mut self) {
        (self.attempt, self.is_source, self.transferred) = (None, false, 0);
        (self.is_paused, self.proposed) = (false, None);
    }
}

/// Two groups, and the proposals in flight to the Raft group.
struct MigrationModel {
    topology: Topology,
    sides: [ModelPrimary; 2],
    proposed: Vec<TopologyEntry>,
    written: u32,
    committed: Vec<u32>,
    number: u64,
    commits: u32,
    /// Only one in this many disruptive steps is performed.
    disruption_odds: u8,
}

impl MigrationModel {
    fn apply(&mut self, entry: TopologyEntry) {
        let request_id = u128::from(self.topology.version()) << 64 | u128::from(fastrand::u64(..));
        let is_end = matches!(entry, TopologyEntry::MigrationCommit { .. });
        let result = self.topology.apply(&TopologyProposal { request_id, entry });
        self.commits += u32::from(is_end && result.is_ok());
    }

    fn step(&mut self, rng: &mut fastrand::Rng) {
        let at = rng.usize(..2);
        let (me, other) = (at as u8 + 1, 2 - at as u8);
        let is_same_attempt =
            self.sides[0].attempt.is_some() && self.sides[0].attempt == self.sides[1].attempt;
        let (peer, is_replicated) = {
            let [first, second] = &self.sides;
            let peer = if at == 0 { second } else { first };
            (peer.clone(), peer.replicated == peer.log.len())
        };
        let side = &mut self.sides[at];
        let is_source = is_same_attempt && side.is_source;
        let disturbs = rng.u8(..self.disruption_odds) == 0;
        match rng.u8(..14) {
            0 if side.serves() => {
                self.written += 1;
                side.log.push(self.written);
            }
            1 => {
                side.replicated = side.log.len();
                if side.serves() && side.log.len() > self.committed.len() {
                    self.committed.clone_from(&side.log);
                }
            }
            2 => {
                side.known_topology = self.topology.clone();
                if side.is_source && side.attempt != side.current_attempt() {
                    side.reset();
                }
            }
            3 if disturbs => {
                let entry = elects(&self.topology, me);
                self.apply(entry);
                let side = &mut self.sides[at];
                side.log.truncate(rng.usize(side.replicated..=side.log.len()));
                side.replicated = side.log.len();
                side.reset();
                side.known_topology = self.topology.clone();
            }
            // The source.
            4 if side.owns() && side.known_topology.migrations().next().is_none() => {
                self.proposed.push(begin(me, other));
            }
            5 if side.owns() && (side.current_attempt().is_none() || disturbs) => {
                self.number += 1;
                self.proposed.push(attempt(me, self.number));
            }
            6 if side.owns()
                && side.attempt.is_none()
                && side.current_attempt().is_some()
                && side.current_attempt() == peer.current_attempt() =>
            {
                // The target deletes its old keys, and receives a snapshot.
                let (attempt, log) = (side.current_attempt(), side.log.clone());
                (side.attempt, side.is_source, side.transferred) = (attempt, true, log.len());
                let target = &mut self.sides[1 - at];
                (target.attempt, target.is_source) = (attempt, false);
                (target.log, target.replicated) = (log, 0);
            }
            7 if is_source && side.transferred < side.log.len() => {
                let write = side.log[side.transferred];
                side.transferred += 1;
                self.sides[1 - at].log.push(write);
            }
            8 if is_source => side.is_paused = true,
            9 if disturbs && side.owns() && side.proposed.is_none() => side.reset(),
            10 if is_source
                && side.is_paused
                && side.proposed.is_none()
                && is_replicated
                && side.transferred == side.log.len() =>
            {
                side.proposed = side.attempt;
                let attempt = side.attempt.unwrap_or_default();
                self.proposed.push(TopologyEntry::MigrationCommit { id: MOVE, attempt });
            }
            // Either side deletes its leftovers, unless an attempt may still give it the slot.
            11 if !side.owns() && side.current_attempt().is_none() => {
                if let Some((left, leftovers_version)) =
                    side.known_topology.leftover_slots_of(id(me))
                {
                    let slots = left.clone();
                    (side.log, side.replicated, side.attempt) = (Vec::new(), 0, None);
                    self.proposed.push(TopologyEntry::LeftoversDeleted {
                        group: group(me),
                        leftovers_version,
                        slots,
                    });
                }
            }
            12 if disturbs => self.proposed.push(TopologyEntry::MigrationCancel { id: MOVE }),
            _ if !self.proposed.is_empty() => {
                // Proposals arrive in any order, and some are lost.
                let entry = self.proposed.swap_remove(rng.usize(..self.proposed.len()));
                if rng.u8(..4) > 0 {
                    self.apply(entry);
                }
            }
            _ => {}
        }
    }
}

#[test]
fn one_side_serves_a_slot_with_each_write_once() {
    // Random steps: both groups elect primaries, which may lack unacknowledged writes. Attempts are
    // abandoned. Entries arrive late, reordered or never. Each side knows an old topology.
    let seeds = if std::env::var_os("EAGLE_LONG").is_some() { 2000 } else { 50_u32 };
    let mut commits = 0;
    for seed in 0..seeds {
        let mut rng = fastrand::Rng::with_seed(seed.into());
        let topology = two_groups();
        let sides = [ModelPrimary::new(1, &topology), ModelPrimary::new(2, &topology)];
        let mut model = MigrationModel {
            topology,
            sides,
            proposed: Vec::new(),
            written: 0,
            committed: Vec::new(),
            number: 0,
            commits: 0,
            disruption_odds: rng.u8(1..=100),
        };
        for step in 0..3000 {
            model.step(&mut rng);
            let [first, second] = &model.sides;
            let context = format!("seed {seed}, step {step}");
            assert!(!(first.serves() && second.serves()), "{context}: both serve the slot");
            for side in [first, second].into_iter().filter(|side| side.serves()) {
                let known = &model.committed;
                assert!(side.log.starts_with(known), "{context}: {:?} lacks {known:?}", side.log);
                let is_once = side.log.windows(2).all(|pair| pair[0] < pair[1]);
                assert!(is_once, "{context}: {:?}", side.log);
            }
        }
        commits += model.commits;
    }
    assert!(commits > seeds, "the slot has moved {commits} times");
}
