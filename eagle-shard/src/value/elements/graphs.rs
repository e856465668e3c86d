//! Gives an [`ElementGraph`] to each large collection whose type has one, and schedules its work.
//!
//! Such a collection is ordered by name, and its element with the empty name, its *header*, has the
//! graph's parameters. Work is counted in the *work units* of graphs.

use std::{collections::BTreeSet, ops::Bound};

use eagle_pmem::{CollectionId, Log};

use super::ElementTable;
use crate::{
    keyspace::flush::LazyFreeItem,
    search::{ElementGraph, GraphParams},
    shard::Shard,
    types::TYPES,
    value::{fetch::ValueFetcher, order::ElementOrder},
};

/// The most collections that a slice of background work looks at.
const COLLECTIONS_PER_SLICE: usize = 16;
/// The work after which a command checks whether it has done its share, and the most that a write
/// does: about a millisecond.
const STEP_WORK: usize = 25_000;
const WRITE_WORK_MAX: usize = 4_000_000;

/// The collections of a shard that have a graph or need one.
#[derive(Default)]
pub(crate) struct GraphSchedule {
    pub(crate) all: BTreeSet<CollectionId>,
    /// Those that may have work. They take turns.
    due: BTreeSet<CollectionId>,
    last: Option<CollectionId>,
    /// The last slice could do nothing for them.
    is_waiting: bool,
}

impl GraphSchedule {
    /// Takes note that a collection has changed.
    #[inline]
    pub(super) fn on_change(&mut self, table: &ElementTable) {
        if table.order == ElementOrder::Name
            && (table.graph.is_some() || ElementGraph::is_needed(table.len()))
        {
            self.all.insert(table.id);
            self.due.insert(table.id);
            self.is_waiting = false;
        }
    }

    pub(super) fn remove(&mut self, id: CollectionId) {
        self.all.remove(&id);
        self.due.remove(&id);
    }

    pub(crate) fn wake_all(&mut self) {
        self.due.clone_from(&self.all);
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.due.is_empty() && !self.is_waiting
    }

    fn next_due(&mut self) -> Option<CollectionId> {
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        self.last = self.due.range((after, Bound::Unbounded)).chain(&self.due).next().copied();
        self.last
    }
}

impl ElementTable {
    /// `None` while its header is not in memory.
    fn graph_params(&self, log: &Log) -> Option<GraphParams> {
        let mut types = TYPES.iter().filter(|known| known.collection.element_order == self.order);
        let params = types.find_map(|known| known.graph_params)?;
        params(self.with_fetcher(&ValueFetcher::for_background(log)).field(b"")?.value())
    }
}

impl Shard {
    /// Works on the graphs that are due for about `work`. Returns the work done.
    pub(crate) fn maintain_element_graphs(&mut self, work: usize) -> usize {
        self.receive_saved_graphs();
        let mut done = 0;
        for _ in 0..self.collections.graphs.due.len().min(COLLECTIONS_PER_SLICE) {
            if done < work
                && let Some(id) = self.collections.graphs.next_due()
            {
                done += self.maintain_element_graph(id, work - done);
                self.collections.graphs.is_waiting = done == 0;
            }
        }
        done
    }

    /// Does a writer's share of the work on a graph: more than it has caused, so that writers
    /// cannot get ahead of it. Vectors are linked with this `ef` from now on.
    pub(crate) fn maintain_graph_after_write(&mut self, id: CollectionId, ef: usize) {
        self.collections.change_graph(id, |graph, _| {
            graph.iter_mut().for_each(|graph| graph.set_ef_construction(ef));
        });
        let pending =
            |shard: &Self| shard.collections.graph(id).map_or(0, ElementGraph::pending_count);
        let goal = pending(self).saturating_sub(2);
        let mut done = 0;
        while let step @ 1.. = self.maintain_element_graph(id, STEP_WORK) {
            done += step;
            if pending(self) <= goal || done >= WRITE_WORK_MAX {
                break;
            }
        }
    }

    /// Creates, maintains or drops the graph of a collection. Returns the work done.
    pub(crate) fn maintain_element_graph(&mut self, id: CollectionId, work: usize) -> usize {
        let is_ready = self.replay.is_none() && self.search.can_change_graph(id);
        if !is_ready || !self.collections.graphs.due.contains(&id) {
            return 0;
        }
        let oversized = self
            .collections
            .change_graph(id, |graph, _| graph.take_if(|graph| graph.is_oversized()));
        oversized.into_iter().for_each(|graph| self.lazy_free.push(LazyFreeItem::Graph(graph)));
        let (table, log) = (self.collections.get(id), &self.log);
        if table.graph.is_none() {
            if !ElementGraph::is_needed(table.len()) {
                self.collections.graphs.remove(id);
                return 1;
            }
            let Some(params) = table.graph_params(log) else { return 0 };
            let new = ElementGraph::new(params, self.search.saved_graphs.loaded.remove(&id));
            self.collections.change_graph(id, |graph, _| *graph = Some(Box::new(new)));
        }
        let (done, has_work) = self.collections.change_graph(id, |graph, elements| {
            let graph = graph.as_mut().expect("it was created");
            (graph.maintain(log, elements, work), graph.has_work(log))
        });
        done + usize::from(!has_work && self.collections.graphs.due.remove(&id))
    }
}
