//! `eagle-node cluster rebalance | drain`: redistributes slots among a cluster's primaries, and
//! shows the progress.
//!
//! The nodes migrate the slots themselves ([`crate::client`]), so nothing is lost if this program
//! exits early.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    thread,
    time::Duration,
};

use eagle_shard::slot::SLOT_COUNT;

use super::{cluster::NodeClient, slot_weights::Scales};
use crate::{
    cluster::{Answer, Question},
    topology::{MoveId, NodeId, Topology},
};

/// How often it polls the progress.
const LOOK: Duration = Duration::from_millis(500);

/// The quantity to balance among the primaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Measure {
    Slots,
    Keys,
    Memory,
}

/// Removes `--by` and its value from the arguments. Returns `None` for an unknown value.
pub(super) fn take_measure(words: &mut Vec<String>) -> Option<Measure> {
    let Some(at) = words.iter().position(|word| word == "--by") else {
        return Some(Measure::Slots);
    };
    let measure = match words.get(at + 1).map(String::as_str) {
        Some("keys") => Measure::Keys,
        Some("memory") => Measure::Memory,
        _ => return None,
    };
    words.drain(at..at + 2);
    Some(measure)
}

impl NodeClient {
    /// Redistributes the slots, and waits until they have moved. The node `empty` gets none.
    pub(super) fn deal(
        &self,
        measure: Measure,
        empty: Option<NodeId>,
    ) -> Result<(String, u8), String> {
        let (mut said, mut before) = (String::new(), BTreeSet::<MoveId>::new());
        let mut rounds = 0;
        loop {
            let status = self.status(&self.here)?;
            let topology = &status.topology;
            let left: usize = topology.moves().map(|of| of.slots.len()).sum();
            if left > 0 {
                let line = format!("{left} slots are on their way");
                if line != said {
                    // If nobody reads the progress, that is not an error.
                    let _ = writeln!(io::stderr(), "{line}");
                    said = line;
                }
                before.extend(topology.moves().map(|of| of.id));
                thread::sleep(LOOK);
                continue;
            }
            let group = match empty.map(|node| (node, topology.group_of(node))) {
                None => None,
                Some((node, Some(group))) if group.primary == node => Some(group.id),
                Some((node, _)) => return Ok((format!("{node} is the primary of no group.\n"), 1)),
            };
            let weights = self.weights(topology, measure)?;
            let plan = topology.deal(|slot| weights[slot.index()], group, None);
            if plan.is_empty() || rounds > 0 && measure != Measure::Slots {
                return Ok((shares(topology), 0));
            }
            if rounds == ROUNDS_MAX {
                let text = "Some slots do not move. CLUSTER GETSLOTMIGRATIONS says why.\n";
                return Ok((text.to_owned(), 1));
            }
            rounds += 1;
            match self.ask(&self.here, Question::Move(plan))? {
                Answer::Done | Answer::Busy => {}
                Answer::Refused(why) => {
                    return Ok((format!("{}\n", why.trim_start_matches("ERR ")), 1));
                }
                _ => return Err("The node does not say whether slots move".to_owned()),
            }
        }
    }

    /// The weight of each slot.
    fn weights(&self, topology: &Topology, measure: Measure) -> Result<Vec<u64>, String> {
        let mut weights = vec![1; SLOT_COUNT];
        if measure == Measure::Slots {
            return Ok(weights);
        }
        for group in topology.groups() {
            let Some(node) = topology.node(group.primary) else { continue };
            let place = format!("{}:{}", node.addresses.host, node.addresses.port);
            let weigh = |mut scales: Scales| match measure {
                Measure::Memory => scales.memory(),
                _ => scales.keys(),
            };
            let slots = Scales::connect(&place, &self.login).and_then(weigh);
            let slots =
                slots.map_err(|why| format!("{place} did not report its key counts: {why}"))?;
            slots.into_iter().for_each(|(slot, weight)| weights[slot.index()] += weight);
        }
        Ok(weights)
    }
}

/// Maximum number of rounds to redistribute what was left over.
const ROUNDS_MAX: u32 = 5;

/// Lists each primary's number of slots.
fn shares(topology: &Topology) -> String {
    let share = |group: &crate::topology::Group| {
        format!("{} {} slots\n", group.primary, topology.slots_of(group.primary).len())
    };
    topology.groups().map(share).collect()
}
