//! Submits the changes of jobs to the cluster thread.
//!
//! **A client's proposal applies only if the shared users are still those that have permitted it.**
//! It may be delayed by a partition, or come from a node that has missed a revocation. All nodes
//! then reject it alike, and its own node checks it again.

use std::sync::mpsc;

use super::{ClusterHandle, ControlEvent};
use crate::{
    cluster::ClusterChangeError,
    core::{author::ChangeAuthor, jobs::ClusterChange},
    topology::TopologyError,
};

/// How often a client's change is attempted while other changes get ahead of it.
const ATTEMPTS_MAX: usize = 100;

impl ClusterHandle {
    /// A handle whose changes need this client's permission.
    pub(crate) fn on_behalf_of(&self, author: Box<ChangeAuthor>) -> Self {
        Self { author: Some(author), ..self.clone() }
    }

    /// Submits a change, and waits for the result.
    pub(crate) fn submit_change(&self, change: ClusterChange) -> Result<(), ClusterChangeError> {
        let Some(author) = &self.author else { return self.submit_once(change, None) };
        let (shared, outdated) = (&self.shared, TopologyError::Outdated.to_string());
        let condition = || shared.cluster.view().map(|view| view.topology.users_condition());
        for _ in 0..ATTEMPTS_MAX {
            // The configuration has the users of this version, or newer ones.
            let (before, users_version) = (condition(), shared.cluster.users_version());
            author
                .check_with_indexes(&shared.config().1.acl, &shared.index_definitions.load())
                .map_err(|error| ClusterChangeError::Refused(error.error_line()))?;
            match self.submit_once(change.clone(), Some(users_version)) {
                Err(ClusterChangeError::Refused(reply))
                    if reply == outdated && condition() != before => {}
                result => return result,
            }
        }
        Err(ClusterChangeError::Refused(outdated))
    }

    fn submit_once(
        &self,
        change: ClusterChange,
        users_version: Option<u64>,
    ) -> Result<(), ClusterChangeError> {
        let (on_result, result_receiver) = mpsc::channel();
        let on_result = Box::new(move |result| {
            // The job waits for the result.
            let _ = on_result.send(result);
        });
        self.events
            .blocking_send(ControlEvent::ClusterChange(change, users_version, on_result))
            .map_err(|_| ClusterChangeError::ShuttingDown)?;
        result_receiver.recv().map_err(|_| ClusterChangeError::ShuttingDown)?
    }
}
