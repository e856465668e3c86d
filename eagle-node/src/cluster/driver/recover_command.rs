//! `eagle-node cluster recover`: rewrites a stopped node's cluster state file, after checking the
//! other voters.

use std::path::Path;

use super::{BusOptions, TUNING};
use crate::{
    cluster::{
        Answer, Question, Remains,
        raft::store::{Refusal, Store},
    },
    topology::{NodeId, SlotSet},
};

/// Turns the node that owns this file into a single-node cluster. Returns the slots that it keeps,
/// or the responding voters if they form a majority with this node.
///
/// # Errors
/// The file does not exist, the node is running, or the file cannot be read or written.
pub(crate) async fn recover(
    path: &Path,
    terms: &BusOptions,
) -> Result<Result<SlotSet, Vec<NodeId>>, String> {
    let name = path.display();
    if !path.exists() {
        return Err(format!("There is no file '{name}': no node of a cluster was here"));
    }
    let (mut store, kept) = Store::open(path)?;
    let (identity, kept) = kept.ok_or_else(|| format!("'{name}' is empty"))?;
    let remains = Remains::new(identity, kept, TUNING)?;
    let mut alive = Vec::new();
    for (node, place) in remains.other_voters() {
        let answer = terms.ask(&place, Question::Introduce).await.map(|(answer, _)| answer);
        if let Ok(Answer::Introduction { cluster, .. }) = answer
            && cluster == remains.cluster()
        {
            alive.push(node);
        }
    }
    if remains.are_majority(alive.len()) {
        return Ok(Err(alive));
    }
    let (slots, write) = remains.recover(&mut fastrand::Rng::new())?;
    store.write(&write).map_err(Refusal::why)?;
    Ok(Ok(slots))
}
