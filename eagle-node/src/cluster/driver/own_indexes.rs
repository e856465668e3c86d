//! The indexes of a cluster replace those of a node that joins it. So the node first writes its own
//! to a file, as commands for `redis-cli --pipe`.

use eagle_resp::encode_into;

use crate::{
    cluster::PersistedLog,
    file_ops,
    import::files::unix_ms,
    shared::SharedState,
    topology::{IndexDefinitions, Topology},
};

/// Sets aside this node's index definitions, unless the cluster with this log has them all, or has
/// never had any and takes them.
pub(super) fn set_aside(shared: &SharedState, joined: &PersistedLog) {
    let Ok(topology) = serde_json::from_slice::<Topology>(joined.snapshot.get_data()) else {
        return;
    };
    let (own, agreed) =
        (shared.index_definitions.load().cluster_commands(), topology.definitions());
    let known = IndexDefinitions::encode_commands(&agreed.commands());
    let is_known = |command| known.contains(command);
    if agreed.version() == 0 || IndexDefinitions::encode_commands(&own).iter().all(is_known) {
        return;
    }
    let mut bytes = Vec::new();
    own.iter().for_each(|it| encode_into(&mut bytes, Vec::from_iter(it.as_args().iter())));
    let path = shared.config().1.data_dir().join(format!("lost-indexes-{}.resp", unix_ms()));
    let name = path.display();
    match file_ops::replace(&path, &bytes) {
        Ok(()) => {
            tracing::warn!("The cluster's indexes replace this node's, which move to '{name}'");
        }
        Err(error) => tracing::error!("This node's indexes cannot be kept in '{name}': {error}"),
    }
}
