//! A single node whose replies wait for replicas. The test acknowledges in their place.

use std::{collections::BTreeMap, sync::Arc};

use eagle_node::{
    core::event::CoreEvent,
    release::FeatureVersion,
    shared::cluster::{ClusterView, RaftStatus},
    topology::{
        GroupId, NodeEndpoints, NodeId, Topology, TopologyEntry, TopologyNode, TopologyProposal,
    },
};
use eagle_shard::slot::SlotId;

use super::SimNode;

impl SimNode {
    /// Makes a node that is configured for a failover group its primary, with in-sync replicas.
    ///
    /// # Panics
    /// If the topology refuses its first node.
    pub fn enable_replica_gate(&mut self) {
        let (me, mut topology) = (NodeId::new([1; 20]), Topology::default());
        let host = "10.0.0.1".to_owned();
        let addresses = NodeEndpoints { host, port: 7000, bus_port: 17000, ..Default::default() };
        let entry = TopologyEntry::NodeJoin {
            feature_version_max: FeatureVersion::NEWEST,
            admitted_by: None,
            node: TopologyNode { id: me, incarnation: 1, addresses },
            group: GroupId::new([2; 20]),
            slots: (0..).map_while(SlotId::new).collect(),
        };
        topology.apply(&TopologyProposal { request_id: 1, entry }).expect("a new node");
        let raft = RaftStatus { leader: Some(me), ..RaftStatus::default() };
        let view = ClusterView { me, topology: Arc::new(topology), raft, links: BTreeMap::new() };
        self.cores[0].shared().cluster.publish(view);
        self.cores[0].shared().replicas.set_generation(1);
        self.step();
        self.broadcast(|| CoreEvent::Tick);
        for core in 0..self.cores.len() {
            let now = self.now();
            self.cores[core].end_turn(now, &mut self.actions);
            self.execute_actions(core);
        }
    }

    /// One round trip to the replicas, which apply and sync the whole stream so far.
    pub fn acknowledge_stream(&self) {
        let replicas = &self.cores[0].shared().replicas;
        for id in self.propagated.iter().filter_map(|batch| batch.batch_id) {
            replicas.set_acked_batch(id.core, id.number);
            replicas.set_synced_batch(id.core, id.number);
        }
    }
}
