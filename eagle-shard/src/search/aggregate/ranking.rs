//! The *ranking* of an aggregation without `GROUPBY`: the part that decides which documents give
//! its rows, and in which order. It loads only what `FILTER` and `SORTBY` depend on, and yields a
//! *reference* to each document. The rows are built when a reply needs them.
//!
//! A *stage* is a clause of the request, and a *property* is a named value of a row.

use std::collections::BTreeSet;

use super::{
    options::AggregateOptions,
    row::ResultRow,
    row_value::RowValue,
    sort::compare_rows,
    stage::{PipelineStage, execution_order},
};
use crate::compact_sort::CompactSort;

/// The property with the key of a row's document, followed by its fingerprint.
pub(super) const REFERENCE_PROPERTY: &[u8] = b"\xff#reference";

/// What the ranking runs.
#[derive(Clone, Debug)]
pub(crate) struct RankingPlan {
    stages: Vec<PipelineStage>,
    /// The properties that its input rows need.
    pub(super) inputs: BTreeSet<Vec<u8>>,
}

/// The value of [`REFERENCE_PROPERTY`].
pub(super) fn reference_value(key: &[u8], fingerprint: u64) -> RowValue {
    RowValue::Text([key, &fingerprint.to_le_bytes()].concat())
}

/// Removes the key and the fingerprint from a row of the ranking.
pub(crate) fn take_reference(row: &mut ResultRow) -> Option<(Vec<u8>, u64)> {
    let at = row.0.iter().rposition(|(name, _)| name == REFERENCE_PROPERTY)?;
    let RowValue::Text(mut key) = row.0.remove(at).1 else { return None };
    let fingerprint = u64::from_le_bytes(*key.last_chunk()?);
    key.truncate(key.len() - size_of::<u64>());
    Some((key, fingerprint))
}

impl AggregateOptions {
    /// Whether rows can be built after a ranking, and a reply has only a part of them.
    ///
    /// Unsorted rows have the order in which the shards' slices arrive. A ranking has other
    /// slices, so its pages would not continue the first page.
    pub(crate) fn gains_from_ranking(&self) -> bool {
        let has = |test: fn(&PipelineStage) -> bool| self.stages.iter().any(test);
        let is_later_page = has(|stage| matches!(stage, PipelineStage::Limit(1.., _)))
            && has(|stage| matches!(stage, PipelineStage::Sort(keys, _) if !keys.is_empty()));
        // A reference must keep the distances and the score as the query has yielded them.
        let replaces_computed = |stage: &PipelineStage| match stage {
            PipelineStage::Apply(_, name) => self.computed.contains(name),
            _ => false,
        };
        (self.cursor.is_some() || is_later_page)
            && !has(PipelineStage::is_group)
            && !self.stages.iter().any(replaces_computed)
    }

    /// Sets whether the shards and the coordinator run the ranking in place of all stages.
    pub(crate) fn set_ranking(&mut self, is_ranking: bool) {
        self.ranking = is_ranking.then(|| self.plan_ranking());
    }

    fn plan_ranking(&self) -> RankingPlan {
        let mut needed: BTreeSet<Vec<u8>> = self.computed.iter().cloned().collect();
        needed.insert(REFERENCE_PROPERTY.to_vec());
        // From the last stage to the first.
        let mut stages = vec![PipelineStage::Project(needed.clone())];
        for stage in execution_order(&self.stages).into_iter().rev() {
            if matches!(stage, PipelineStage::Apply(_, name) if !needed.contains(name)) {
                continue;
            }
            // A sort or a limit buffers its rows, so they lose what only earlier stages need.
            if !stage.arranges() && stages.last().is_some_and(PipelineStage::arranges) {
                stages.push(PipelineStage::Project(needed.clone()));
            }
            needed.extend(stage.input_properties().into_iter().map(<[u8]>::to_vec));
            stages.push(stage.clone());
        }
        stages.reverse();
        RankingPlan { stages, inputs: needed }
    }

    /// Sorts the rows of a reply again, because their documents may have changed since the ranking.
    pub(crate) fn restore_order(&self, rows: &mut [ResultRow]) {
        let mut keys = Vec::new();
        for stage in execution_order(&self.stages) {
            match stage {
                PipelineStage::Sort(more, _) => keys.extend_from_slice(more),
                // The rows no longer have the value that they were sorted by.
                PipelineStage::Apply(_, name) if keys.iter().any(|(key, _)| key == name) => return,
                _ => {}
            }
        }
        rows.compact_sort_by(|one, other| compare_rows(&keys, one, other));
    }

    /// The stages that the matches go through.
    pub(crate) fn match_stages(&self) -> &[PipelineStage] {
        self.ranking.as_ref().map_or(&self.stages, |ranking| &ranking.stages)
    }
}
