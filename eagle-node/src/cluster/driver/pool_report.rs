//! Connects the control plane's startup check for stale pools (the shards' log files) with the
//! recorder that tracks how far they are written.
//!
//! Each node remembers a *watermark* for each other node: the highest *generation* (a counter that
//! grows with writes) seen of that node's data directory. It reveals a restored backup.

use std::path::Path;

use super::ClusterThread;
use crate::{
    cluster::{PoolReport, failover::position_file::PositionRecorder},
    os::entropy::entropy,
    shared::shutdown::RestartReason,
};

/// The incarnation (the ID of its data) with which the node starts. Without pools it gets a new one
/// each time.
pub(super) fn initial_incarnation(positions: Option<&PositionRecorder>) -> u64 {
    positions.map_or_else(entropy, PositionRecorder::incarnation)
}

impl ClusterThread {
    /// Makes the node take no role until its pools are checked.
    pub(super) fn start_pool_check(&mut self) {
        let backup = &self.shared.config().1.backup;
        self.control_plane.formation.must_ask_store =
            backup.restores_if_empty() && !backup.has_asked_store;
        let watermarks = self.position_recorder.as_deref().map(PositionRecorder::watermarks);
        self.control_plane.start_pool_check(watermarks.unwrap_or_default());
        let Some(positions) = self.position_recorder.as_deref() else { return };
        self.control_plane.report_initial_generation(positions.generation());
        if positions.is_restored() {
            self.control_plane.report_restored_directory();
        }
        if positions.is_copied_file(Path::new(&self.shared.config().1.cluster.file)) {
            self.control_plane.report_copied_log();
        }
    }

    /// Reports the state of the pools to the control plane. Stores the incarnation that results
    /// from its check, and its watermarks of other nodes.
    pub(super) fn exchange_pool_state(&mut self) {
        if self.control_plane.formation.awaits_store
            && self.shared.restart.set(RestartReason::Restore).is_ok()
        {
            tracing::warn!("No node of the failover group has data, so restore-if-empty applies");
        }
        let report = match &self.position_recorder {
            Some(positions) => positions.report(),
            None => Some(PoolReport { are_disabled: true, ..PoolReport::default() }),
        };
        let Some(report) = report else { return };
        let (loading, link) = (&self.shared.loading, self.shared.primary_link.status());
        let has_stored = loading.may_have_keys() && !report.are_disabled;
        // The node has loaded no keys, and has never synced from a primary.
        let are_empty = !loading.is_loading()
            && !has_stored
            && link.full_syncs + link.partial_resyncs + link.rewinds == 0;
        if !loading.is_loading() {
            let has_definitions = self.shared.libraries.load().iter().len() > 0
                || !self.shared.index_definitions.load().is_empty();
            self.control_plane.report_loaded_data(loading.may_have_keys() || has_definitions);
        }
        self.control_plane.report_pools(PoolReport { are_empty, ..report });
        if let Some((positions, incarnation)) =
            self.position_recorder.as_ref().zip(self.control_plane.checked_incarnation())
        {
            positions.set_check_result(incarnation, self.control_plane.watermarks());
        }
    }
}
