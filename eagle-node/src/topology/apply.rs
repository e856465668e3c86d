//! Applies entries to the topology.

use super::{
    Entry, Group, GroupId, Moving, Node, NodeId, Proposal, REMEMBERED_MAX, Refusal, SlotSet,
    Topology,
};

impl Topology {
    /// Applies a proposal's entry exactly once, however often it is retried.
    ///
    /// # Errors
    /// The reason why the entry was rejected. Nothing has changed.
    pub fn apply(&mut self, proposal: &Proposal) -> Result<(), Refusal> {
        if let Some((_, refusal)) =
            self.remembered.iter().find(|(request, _)| *request == proposal.request)
        {
            return refusal.clone().map_or(Ok(()), Err);
        }
        let result = self.change(&proposal.entry);
        self.tend_moves();
        for (number, group) in self.groups.iter_mut().filter(|(_, group)| group.is_new) {
            group.is_new = !self.slots.has_any(*number);
        }
        if self.remembered.len() == REMEMBERED_MAX {
            self.remembered.remove(0);
        }
        self.remembered.push((proposal.request, result.clone().err()));
        self.version += u64::from(result.is_ok());
        result
    }

    fn change(&mut self, entry: &Entry) -> Result<(), Refusal> {
        match entry {
            Entry::NodeJoin { node, group, slots } => self.join(node, *group, slots),
            Entry::NodeAddress { node } => self.readdress(node),
            Entry::NodeForget { node } => self.forget(*node),
            Entry::SlotAssign { slots, from, to } => self.assign(slots, *from, *to),
            Entry::SlotMigrating { slot, from, to } => {
                self.check_nodes(*from, *to)?;
                if self.owner(slot.0) != Some(*from) {
                    return Err(Refusal::Moved(slot.0.get()));
                }
                self.check_still([slot.0], None)?;
                self.moving.entry(slot.0.get()).or_default().to = Some(*to);
                Ok(())
            }
            Entry::SlotImporting { slot, into, from } => {
                self.check_nodes(*from, *into)?;
                if self.owner(slot.0) == Some(*into) {
                    return Err(Refusal::SameNode);
                }
                self.check_still([slot.0], Some(*into))?;
                self.moving.entry(slot.0.get()).or_default().into = Some((*into, *from));
                Ok(())
            }
            Entry::SlotStable { slot, node } => {
                let is_owner = self.owner(slot.0) == Some(*node);
                if let Some(moving) = self.moving.get_mut(&slot.0.get()) {
                    if is_owner {
                        moving.to = None;
                    }
                    moving.into = moving.into.filter(|(into, _)| into != node);
                    if *moving == Moving::default() {
                        self.moving.remove(&slot.0.get());
                    }
                }
                Ok(())
            }
            Entry::GroupEpoch { node, epoch } => self.set_epoch(*node, *epoch),
            Entry::Replicate { node, of } => self.replicate(*node, *of),
            Entry::InSync { node, member, incarnation, since, is_in } => {
                self.set_in_sync((*node, *member), (*incarnation, *since), *is_in)
            }
            Entry::Define { known, commands } => self.definitions.replace(*known, commands),
            Entry::Lead { node, since, is_forced, has_ended } => {
                self.lead(*node, *since, (*is_forced, *has_ended))
            }
            Entry::MoveBegin { moves } => self.begin_moves(moves),
            Entry::MoveAttempt { id, number, by } => self.attempt_move(*id, *number, *by),
            Entry::MoveEnd { id, number } => self.end_move(*id, *number),
            Entry::MoveStop { id } => self.stop_move(*id),
            Entry::MoveClean { group, mark, slots } => self.clean(*group, *mark, slots),
            Entry::IfSame { version, entry } => match self.version == *version {
                true => self.change(entry),
                false => Err(Refusal::Outdated),
            },
        }
    }

    pub(super) fn check_nodes(&self, from: NodeId, to: NodeId) -> Result<(), Refusal> {
        let unknown = [from, to].into_iter().find(|node| !self.nodes.contains_key(node));
        match unknown {
            Some(node) => Err(Refusal::UnknownNode(node)),
            None if from == to => Err(Refusal::SameNode),
            None => Ok(()),
        }
    }

    /// Updates a node's addresses or incarnation.
    fn readdress(&mut self, node: &Node) -> Result<(), Refusal> {
        let known = self.nodes.get_mut(&node.id).ok_or(Refusal::UnknownNode(node.id))?;
        let is_anew = known.incarnation != node.incarnation;
        *known = node.clone();
        if is_anew {
            self.forget_data(node.id);
            self.forget_attempts(node.id);
        }
        Ok(())
    }

    /// For a known node this only updates its addresses. A node with slots that others own is
    /// rejected, because it may have keys in them.
    fn join(&mut self, node: &Node, group: GroupId, slots: &SlotSet) -> Result<(), Refusal> {
        if self.nodes.contains_key(&node.id) {
            return self.readdress(node);
        }
        if let Some(slot) = slots.iter().find(|slot| self.slots.of(*slot).is_some()) {
            return Err(Refusal::Busy(slot.get()));
        }
        self.nodes.insert(node.id, node.clone());
        let number = self.next_group;
        self.next_group += 1;
        self.epoch = self.epoch.saturating_add(1);
        self.groups.insert(number, Group::of(group, node.id, self.epoch));
        slots.iter().for_each(|slot| self.slots.set(slot, Some(number)));
        Ok(())
    }

    fn forget(&mut self, node: NodeId) -> Result<(), Refusal> {
        if !self.nodes.contains_key(&node) {
            return Err(Refusal::UnknownNode(node));
        }
        if !self.slots_of(node).is_empty() {
            return Err(Refusal::OwnsSlots(node));
        }
        if self.nodes.len() == 1 {
            return Err(Refusal::LastNode);
        }
        self.leave_group(node)?;
        self.nodes.remove(&node);
        self.stop_moves_of(node);
        Ok(())
    }

    /// Cancels all key-by-key migrations from or to this node.
    pub(super) fn stop_moves_of(&mut self, node: NodeId) {
        for moving in self.moving.values_mut() {
            moving.to = moving.to.filter(|to| *to != node);
            moving.into = moving.into.filter(|(into, from)| *into != node && *from != node);
        }
        self.moving.retain(|_, moving| *moving != Moving::default());
    }

    fn assign(
        &mut self,
        slots: &SlotSet,
        from: Option<NodeId>,
        to: Option<NodeId>,
    ) -> Result<(), Refusal> {
        let number = match to {
            None => None,
            Some(to) => {
                let group = self.groups.iter().find(|(_, group)| group.primary == to);
                Some(*group.ok_or(Refusal::UnknownNode(to))?.0)
            }
        };
        if let Some(slot) = slots.iter().find(|slot| self.owner(*slot) != from) {
            let number = slot.get();
            return Err(match (from, self.owner(slot)) {
                (None, _) => Refusal::Busy(number),
                (Some(_), None) => Refusal::Unassigned(number),
                (Some(_), Some(_)) => Refusal::Moved(number),
            });
        }
        self.check_still(slots.iter(), to)?;
        for slot in slots.iter() {
            self.slots.set(slot, number);
            self.moving.remove(&slot.get());
        }
        if from.is_some()
            && let Some(to) = to
        {
            self.set_epoch(to, None)?;
        }
        Ok(())
    }

    pub(super) fn set_epoch(&mut self, node: NodeId, epoch: Option<u64>) -> Result<(), Refusal> {
        let epoch = epoch.unwrap_or(self.epoch.saturating_add(1));
        if self.groups.values().any(|group| group.epoch == epoch && group.primary != node) {
            return Err(Refusal::EpochTaken(epoch));
        }
        let group = self.groups.values_mut().find(|group| group.primary == node);
        group.ok_or(Refusal::UnknownNode(node))?.epoch = epoch;
        self.epoch = self.epoch.max(epoch);
        Ok(())
    }
}
