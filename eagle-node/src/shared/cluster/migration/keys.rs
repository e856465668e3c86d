//! State of slots that migrate key by key (`CLUSTER SETSLOT`, `MIGRATE`).
//!
//! A `MIGRATE` that times out, or whose node fails, may leave a key on both nodes. The source's
//! copy is authoritative, but if a client deleted it, `ASK` would lead to the target's stale copy.
//! So the slot is *interrupted*: the source refuses writes to its keys until `cluster::migration`
//! has migrated the duplicates again.
//!
//! The `RESTORE` of an interrupted `MIGRATE` may also arrive late, and overwrite newer writes. So
//! the source sends its *generation* on each connection, and the target refuses older connections.
//!
//! A *group* is a primary with its replicas. A group's `primary_epoch` is the config epoch at which
//! its primary was elected, so it identifies that election.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use eagle_shard::slot::SlotId;

use crate::{
    shared::{cluster::ClusterView, published::RcuCell},
    topology::{GroupId, NodeId},
};

/// A node's state as a migration source.
#[derive(Clone, Debug, Default)]
struct SourceState {
    /// The group in which it last started serving as the primary, and the epoch of that election.
    served_election: Option<(GroupId, u64)>,
    /// Increases with each interruption.
    generation: u64,
    interrupted: BTreeSet<SlotId>,
}

/// Identifies the source on a connection to the target.
#[derive(Clone, Copy, Debug)]
pub struct FencingToken {
    node: NodeId,
    /// The epoch at which the source was elected.
    election_epoch: u64,
    /// How often the source's generation had changed. Reusing an earlier generation does not make
    /// its old connections valid again.
    generation_changes: u64,
}

type SourceGenerations = BTreeMap<NodeId, (Box<[u8]>, u64)>;

/// A node's state as source and target of key-by-key migrations. See the [module](self).
#[derive(Debug)]
pub struct KeyMigrations {
    source: RcuCell<SourceState>,
    /// As the target: the last generation of each source, and how often that has changed.
    generations: RcuCell<SourceGenerations>,
}

impl Default for KeyMigrations {
    fn default() -> Self {
        let source = RcuCell::new(SourceState::default());
        Self { source, generations: RcuCell::new(BTreeMap::new()) }
    }
}

impl KeyMigrations {
    /// Called before the node starts serving. After a restart or an election it cannot know whether
    /// a `MIGRATE` was in progress, so all its migrating slots are interrupted.
    pub fn begin_serving(&self, view: &ClusterView) {
        let group = view.topology.group_of(view.me).filter(|group| group.primary == view.me);
        let Some(term) = group.map(|group| (group.id, group.primary_epoch)) else { return };
        if self.source.load().served_election == Some(term) {
            return;
        }
        let slots = view.topology.key_migrations().map(|(slot, _)| slot);
        let slots: Vec<SlotId> = slots.filter(|slot| view.migrates_to(*slot).is_some()).collect();
        self.update_source(|source| {
            if source.served_election.replace(term) != Some(term) {
                source.generation += 1;
                source.interrupted.extend(&slots);
            }
        });
    }

    /// Interrupts a slot after a failed `MIGRATE`, whose keys the target may have anyway.
    pub fn interrupt(&self, view: &ClusterView, slot: SlotId) {
        if view.migrates_to(slot).is_some() {
            self.update_source(|source| {
                source.generation += 1;
                source.interrupted.insert(slot);
            });
        }
    }

    /// Clears a slot's interruption once no key is on both nodes, unless there was another one
    /// after this generation.
    pub fn resume(&self, slot: SlotId, generation: u64) {
        self.update_source(|source| {
            if source.generation == generation {
                source.interrupted.remove(&slot);
            }
        });
    }

    /// Whether keys of a slot may be on both nodes.
    #[must_use]
    pub fn is_interrupted(&self, slot: SlotId) -> bool {
        self.source.load().interrupted.contains(&slot)
    }

    /// All interrupted slots.
    #[must_use]
    pub fn interrupted(&self) -> Vec<SlotId> {
        self.source.load().interrupted.iter().copied().collect()
    }

    /// Increases with each interruption.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.source.load().generation
    }

    fn update_source(&self, change: impl Fn(&mut SourceState)) {
        let _: Result<(), Infallible> = self.source.update(|source| {
            let mut source = source.clone();
            change(&mut source);
            Ok(source)
        });
    }

    /// Registers a source's connection. Its connections of other generations are refused from now
    /// on. `generation` is an opaque value that differs after each interruption or restart of the
    /// source.
    pub fn admit_source(
        &self,
        node: NodeId,
        election_epoch: u64,
        generation: &[u8],
    ) -> FencingToken {
        let mut generation_changes = 0;
        let _: Result<(), Infallible> = self.generations.update(|all| {
            let previous = all.get(&node);
            generation_changes =
                previous.map_or(0, |(last, count)| count + u64::from(**last != *generation));
            let mut all = all.clone();
            all.insert(node, (generation.into(), generation_changes));
            Ok(all)
        });
        FencingToken { node, election_epoch, generation_changes }
    }

    /// Whether the connection with this token may still deliver keys.
    #[must_use]
    pub fn accepts(&self, view: &ClusterView, token: &FencingToken) -> bool {
        let group = view.topology.group_of(token.node);
        let changes = self.generations.load().get(&token.node).map(|(_, changes)| *changes);
        group.is_some_and(|group| {
            group.primary == token.node && group.primary_epoch == token.election_epoch
        }) && changes == Some(token.generation_changes)
    }
}

impl ClusterView {
    /// The node to which this one migrates the keys of a slot, if it does.
    #[must_use]
    pub fn migrates_to(&self, slot: SlotId) -> Option<NodeId> {
        self.topology
            .key_migration(slot)?
            .migrating_to
            .filter(|_| self.topology.owner(slot) == Some(self.me))
    }
}
