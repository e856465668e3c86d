//! Sets of slots as ranges, and the owner of each slot.

use std::{collections::BTreeMap, fmt, ops::RangeInclusive, str::FromStr};

use eagle_shard::slot::{SLOT_COUNT, SlotId};
use serde::{Deserialize, Serialize};

/// A set of slots, as ascending ranges that do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SlotSet(Vec<(u16, u16)>);

impl SlotSet {
    /// The number of slots.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges().map(|range| range.len()).sum()
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The ranges, ascending.
    pub fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u16>> + '_ {
        self.0.iter().map(|(first, last)| *first..=*last)
    }

    /// All slots, ascending. Invalid numbers in a corrupt set are skipped.
    pub fn iter(&self) -> impl Iterator<Item = SlotId> + '_ {
        self.ranges().flatten().filter_map(SlotId::new)
    }

    /// Whether the set contains a slot.
    #[must_use]
    pub fn contains(&self, slot: SlotId) -> bool {
        self.ranges().any(|range| range.contains(&slot.get()))
    }

    /// These slots and the others.
    #[must_use]
    pub fn with(&self, others: &Self) -> Self {
        self.iter().chain(others.iter()).collect()
    }

    /// These slots without the others.
    #[must_use]
    pub fn without(&self, others: &Self) -> Self {
        self.iter().filter(|slot| !others.contains(*slot)).collect()
    }
}

impl FromStr for SlotSet {
    type Err = &'static str;

    /// Parses the output of [`fmt::Display`].
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const SYNTAX_ERROR: &str = "slots are numbers and ranges, with blanks between them";
        let mut slots = Vec::new();
        for token in text.split_ascii_whitespace() {
            let (first, last) = token.split_once('-').unwrap_or((token, token));
            let number = |text: &str| text.parse().ok().and_then(SlotId::new).ok_or(SYNTAX_ERROR);
            slots.extend((number(first)?.get()..=number(last)?.get()).filter_map(SlotId::new));
        }
        Ok(slots.into_iter().collect())
    }
}

impl FromIterator<SlotId> for SlotSet {
    fn from_iter<I: IntoIterator<Item = SlotId>>(slots: I) -> Self {
        let mut numbers: Vec<u16> = slots.into_iter().map(SlotId::get).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let mut ranges: Vec<(u16, u16)> = Vec::new();
        for number in numbers {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == number => *last = number,
                _ => ranges.push((number, number)),
            }
        }
        Self(ranges)
    }
}

impl fmt::Display for SlotSet {
    /// As `CLUSTER NODES` writes them: `0-5460 5462`.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (first, last)) in self.0.iter().enumerate() {
            let space = if index > 0 { " " } else { "" };
            match first == last {
                true => write!(out, "{space}{first}")?,
                false => write!(out, "{space}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

/// The number of the group (a primary with its replicas) that owns each slot.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u16, SlotSet)>", into = "Vec<(u16, SlotSet)>")]
pub(super) struct SlotOwners {
    table: Box<[u16]>,
    /// The same by owner, so that no reader scans the table.
    sets: BTreeMap<u16, SlotSet>,
}

/// The slot is unassigned.
pub(super) const UNASSIGNED: u16 = u16::MAX;

impl SlotOwners {
    pub(super) fn of(&self, slot: SlotId) -> Option<u16> {
        Some(self.table[slot.index()]).filter(|owner| *owner != UNASSIGNED)
    }

    pub(super) fn assign(&mut self, slots: &SlotSet, owner: Option<u16>) {
        slots.iter().for_each(|slot| self.table[slot.index()] = owner.unwrap_or(UNASSIGNED));
        self.rebuild_sets();
    }

    fn rebuild_sets(&mut self) {
        self.sets.clear();
        for (owner, first, last) in self.runs() {
            self.sets.entry(owner).or_default().0.push((first, last));
        }
    }

    /// The runs of slots with one owner, as the owner and the first and last slot. A block with
    /// one owner is skipped at once.
    fn runs(&self) -> Vec<(u16, u16, u16)> {
        const BLOCK_SLOTS: usize = 128;
        let mut runs: Vec<(u16, u16, u16)> = Vec::new();
        let mut first = 0;
        for block in self.table.chunks(BLOCK_SLOTS) {
            let is_uniform = block[1..] == block[..block.len() - 1];
            for part in block.chunks(if is_uniform { block.len() } else { 1 }) {
                let last = first + part.len() as u16 - 1;
                match runs.last_mut() {
                    Some((owner, _, end)) if *owner == part[0] => *end = last,
                    _ => runs.push((part[0], first, last)),
                }
                first = last + 1;
            }
        }
        runs
    }

    pub(super) fn owned_by(&self, owner: u16) -> SlotSet {
        self.sets.get(&owner).cloned().unwrap_or_default()
    }

    pub(super) fn has_any(&self, owner: u16) -> bool {
        self.sets.contains_key(&owner)
    }

    pub(super) fn assigned(&self) -> usize {
        SLOT_COUNT - self.owned_by(UNASSIGNED).len()
    }
}

impl Default for SlotOwners {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl From<Vec<(u16, SlotSet)>> for SlotOwners {
    fn from(sets: Vec<(u16, SlotSet)>) -> Self {
        let mut owners = Self { table: vec![UNASSIGNED; SLOT_COUNT].into(), sets: BTreeMap::new() };
        for (owner, slots) in sets {
            slots.iter().for_each(|slot| owners.table[slot.index()] = owner);
        }
        owners.rebuild_sets();
        owners
    }
}

impl From<SlotOwners> for Vec<(u16, SlotSet)> {
    fn from(owners: SlotOwners) -> Self {
        owners.sets.into_iter().filter(|(owner, _)| *owner != UNASSIGNED).collect()
    }
}

impl fmt::Debug for SlotOwners {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sets: Vec<(u16, SlotSet)> = self.clone().into();
        out.debug_map()
            .entries(sets.iter().map(|(owner, slots)| (owner, slots.to_string())))
            .finish()
    }
}
