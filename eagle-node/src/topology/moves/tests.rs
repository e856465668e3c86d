//! Tests of slot migration: whatever happens to either side, only one serves the slot, with each
//! write exactly once.

use super::*;
use crate::topology::{
    Addresses, Entry, Node, Proposal,
    tests::{apply, id, joins, slots},
};

const SLOT: u16 = 5;
const MOVE: MoveId = MoveId::new([7; 20]);

fn group(number: u8) -> GroupId {
    GroupId::new([number + 100; 20])
}

/// The first node has all slots, the second one none.
fn two() -> Topology {
    let mut topology = Topology::default();
    apply(&mut topology, [joins(1, slots(0..100)), joins(2, SlotSet::default())]);
    topology
}

fn begin(from: u8, into: u8) -> Entry {
    let (from, into) = (group(from), group(into));
    let new = SlotMove { id: MOVE, slots: slots([SLOT]), from, into, attempt: None };
    Entry::MoveBegin { moves: vec![new] }
}

fn attempt(by: u8, number: u64) -> Entry {
    Entry::MoveAttempt { id: MOVE, number, by: id(by) }
}

const END: Entry = Entry::MoveEnd { id: MOVE, number: 2 };

/// Re-elects the same primary at a new epoch.
fn elects(topology: &Topology, number: u8) -> Entry {
    let since = topology.group_of(id(number)).map_or(0, |group| group.since);
    Entry::Lead { node: id(number), since, is_forced: false, has_ended: true }
}

#[test]
fn the_end_of_an_attempt_is_of_the_present_one() {
    // The commit is invalid after another attempt, an election on either side, or a lost disk.
    let loses = |number| {
        let node = Node { id: id(number), incarnation: 2, addresses: Addresses::default() };
        Entry::NodeAddress { node }
    };
    let mut before = two();
    assert_eq!(apply(&mut before, [begin(1, 2), attempt(1, 2)]), [Ok(()), Ok(())]);
    let voids = [
        attempt(1, 3),
        elects(&before, 1),
        elects(&before, 2),
        loses(1),
        loses(2),
        Entry::MoveStop { id: MOVE },
    ];
    for void in voids {
        let mut topology = before.clone();
        let results = apply(&mut topology, [void.clone(), END]);
        assert_eq!(results, [Ok(()), Err(Refusal::Outdated)], "{void:?}");
        assert_eq!(topology.slots_of(id(2)).len(), 0);
    }
    assert_eq!(apply(&mut before, [END]), [Ok(())]);
    assert_eq!((before.slots_of(id(2)), before.moves().count()), (slots([SLOT]), 0));
    assert!(before.group_of(id(2)).is_some_and(|group| group.epoch == before.epoch()));
}

#[test]
fn a_slot_comes_back_only_to_a_node_without_its_old_keys() {
    // By any method. Leftovers are recorded until they are deleted, and the record is stored.
    let mut topology = two();
    apply(&mut topology, [begin(1, 2), attempt(1, 2)]);
    let slot = crate::topology::SlotNumber(SlotId::new(SLOT).expect("a slot"));
    let busy = Err(Refusal::Busy(SLOT));
    let assign = |from, into| Entry::SlotAssign {
        slots: slots([SLOT]),
        from: Some(id(from)),
        to: Some(id(into)),
    };
    let manual = [
        Entry::SlotMigrating { slot, from: id(1), to: id(2) },
        Entry::SlotImporting { slot, into: id(2), from: id(1) },
        assign(1, 2),
        begin(1, 2),
    ];
    assert!(apply(&mut topology, manual).iter().all(|result| *result == busy));
    assert_eq!(apply(&mut topology, [END]), [Ok(())]);
    let text = serde_json::to_string(&topology).expect("JSON");
    assert_eq!(serde_json::from_str::<Topology>(&text).expect("a topology"), topology);
    let back = Entry::SlotImporting { slot, into: id(1), from: id(2) };
    assert_eq!(apply(&mut topology, [back.clone(), assign(2, 1)]), [busy.clone(), busy]);
    let (left, mark) = topology.left_of(id(1)).expect("keys are left");
    assert_eq!((left, topology.left_of(id(2))), (&slots([SLOT]), None));
    let clean = |mark| Entry::MoveClean { group: group(1), mark, slots: slots([SLOT]) };
    let results = apply(&mut topology, [clean(mark - 1), clean(mark), back]);
    assert_eq!(results, [Err(Refusal::Outdated), Ok(()), Ok(())]);
    assert_eq!(topology.left_of(id(1)), None);
}

/// A model of a group's primary, which behaves like the threads of `cluster::migration`.
#[derive(Clone)]
struct Side {
    me: u8,
    /// The slot's writes, and how many of them the replicas also have.
    log: Vec<u32>,
    safe: usize,
    knows: Topology,
    /// The attempt in which it sends or receives keys, and how many writes were transferred.
    attempt: Option<u64>,
    gives: bool,
    taken: usize,
    holds: bool,
    /// It has proposed to commit this attempt.
    asked: Option<u64>,
}

impl Side {
    fn new(me: u8, topology: &Topology) -> Self {
        let (log, knows) = (Vec::new(), topology.clone());
        let (attempt, asked) = (None, None);
        Self { me, log, safe: 0, knows, attempt, gives: false, taken: 0, holds: false, asked }
    }

    fn owns(&self) -> bool {
        self.knows.owner(SlotId::new(SLOT).expect("a slot")) == Some(id(self.me))
    }

    fn serves(&self) -> bool {
        self.owns() && !self.holds
    }

    /// The current attempt, as far as it knows.
    fn present(&self) -> Option<u64> {
        self.knows.moves().next().and_then(|of| Some(of.attempt?.number))
    }

    fn rest(&mut self) {
        (self.attempt, self.gives, self.taken) = (None, false, 0);
        (self.holds, self.asked) = (false, None);
    }
}

/// Two groups, and the proposals in flight to the Raft group.
struct World {
    topology: Topology,
    sides: [Side; 2],
    asked: Vec<Entry>,
    written: u32,
    committed: Vec<u32>,
    number: u64,
    ends: u32,
    /// Only one in this many disruptive steps is performed.
    calm: u8,
}

impl World {
    fn apply(&mut self, entry: Entry) {
        let request = u128::from(self.topology.version()) << 64 | u128::from(fastrand::u64(..));
        let is_end = matches!(entry, Entry::MoveEnd { .. });
        let result = self.topology.apply(&Proposal { request, entry });
        self.ends += u32::from(is_end && result.is_ok());
    }

    fn step(&mut self, rng: &mut fastrand::Rng) {
        let at = rng.usize(..2);
        let (me, other) = (at as u8 + 1, 2 - at as u8);
        let tied =
            self.sides[0].attempt.is_some() && self.sides[0].attempt == self.sides[1].attempt;
        let (theirs, is_taken) = {
            let [one, two] = &self.sides;
            let theirs = if at == 0 { two } else { one };
            (theirs.clone(), theirs.safe == theirs.log.len())
        };
        let side = &mut self.sides[at];
        let gives = tied && side.gives;
        let disturbs = rng.u8(..self.calm) == 0;
        match rng.u8(..14) {
            0 if side.serves() => {
                self.written += 1;
                side.log.push(self.written);
            }
            1 => {
                side.safe = side.log.len();
                if side.serves() && side.log.len() > self.committed.len() {
                    self.committed.clone_from(&side.log);
                }
            }
            2 => {
                side.knows = self.topology.clone();
                if side.gives && side.attempt != side.present() {
                    side.rest();
                }
            }
            3 if disturbs => {
                let entry = elects(&self.topology, me);
                self.apply(entry);
                let side = &mut self.sides[at];
                side.log.truncate(rng.usize(side.safe..=side.log.len()));
                side.safe = side.log.len();
                side.rest();
                side.knows = self.topology.clone();
            }
            // The source.
            4 if side.owns() && side.knows.moves().next().is_none() => {
                self.asked.push(begin(me, other));
            }
            5 if side.owns() && (side.present().is_none() || disturbs) => {
                self.number += 1;
                self.asked.push(attempt(me, self.number));
            }
            6 if side.owns()
                && side.attempt.is_none()
                && side.present().is_some()
                && side.present() == theirs.present() =>
            {
                // The target deletes its old keys, and receives a snapshot.
                let (number, log) = (side.present(), side.log.clone());
                (side.attempt, side.gives, side.taken) = (number, true, log.len());
                let target = &mut self.sides[1 - at];
                (target.attempt, target.gives) = (number, false);
                (target.log, target.safe) = (log, 0);
            }
            7 if gives && side.taken < side.log.len() => {
                let write = side.log[side.taken];
                side.taken += 1;
                self.sides[1 - at].log.push(write);
            }
            8 if gives => side.holds = true,
            9 if disturbs && side.owns() && side.asked.is_none() => side.rest(),
            10 if gives
                && side.holds
                && side.asked.is_none()
                && is_taken
                && side.taken == side.log.len() =>
            {
                side.asked = side.attempt;
                let number = side.attempt.unwrap_or_default();
                self.asked.push(Entry::MoveEnd { id: MOVE, number });
            }
            // Either side deletes its leftovers, unless an attempt may still give it the slot.
            11 if !side.owns() && side.present().is_none() => {
                if let Some((left, mark)) = side.knows.left_of(id(me)) {
                    let slots = left.clone();
                    (side.log, side.safe, side.attempt) = (Vec::new(), 0, None);
                    self.asked.push(Entry::MoveClean { group: group(me), mark, slots });
                }
            }
            12 if disturbs => self.asked.push(Entry::MoveStop { id: MOVE }),
            _ if !self.asked.is_empty() => {
                // Proposals arrive in any order, and some are lost.
                let entry = self.asked.swap_remove(rng.usize(..self.asked.len()));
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
    let mut ends = 0;
    for seed in 0..seeds {
        let mut rng = fastrand::Rng::with_seed(seed.into());
        let topology = two();
        let sides = [Side::new(1, &topology), Side::new(2, &topology)];
        let mut world = World {
            topology,
            sides,
            asked: Vec::new(),
            written: 0,
            committed: Vec::new(),
            number: 0,
            ends: 0,
            calm: rng.u8(1..=100),
        };
        for step in 0..3000 {
            world.step(&mut rng);
            let [one, two] = &world.sides;
            let place = format!("seed {seed}, step {step}");
            assert!(!(one.serves() && two.serves()), "{place}: both serve the slot");
            for side in [one, two].into_iter().filter(|side| side.serves()) {
                let known = &world.committed;
                assert!(side.log.starts_with(known), "{place}: {:?} lacks {known:?}", side.log);
                let is_once = side.log.windows(2).all(|pair| pair[0] < pair[1]);
                assert!(is_once, "{place}: {:?}", side.log);
            }
        }
        ends += world.ends;
    }
    assert!(ends > seeds, "the slot has moved {ends} times");
}
