//! Evaluates a query with operations on sets of doc IDs.
//!
//! Terms, tags and numeric ranges give exactly their matches, so a query of these is counted
//! without testing a document. Positions, distances and shapes give a superset. So do clauses for
//! which the budget does not suffice, because this step cannot be interrupted.
//!
//! A *doc ID* is a document's number in its index. A `MatchNode` is a compiled clause: `estimate`
//! bounds its number of matches, `cost` is that of testing one document, and `at` is the position
//! of its field in the schema. A numeric field has its values both in a sorted *tree* and in a
//! *column* by doc ID.

use super::{MatchKind, MatchNode, QueryMatcher, TermSet};
use crate::{
    compact_sort::CompactSort,
    search::index::{
        DocumentIndex,
        doc_set::{DocSet, DocSetBuilder},
        field_index::FieldValues,
        geometry::{BoundingBox, ShapeRelation},
        numeric_index::NumericIndex,
        posting_block::ALL_FIELDS,
    },
};

/// The budget in work units (comparisons of numbers) for all but reading posting lists. It grows by
/// a few passes over a bitmap of all documents.
const WORK_MAX: usize = if cfg!(test) { 3000 } else { 400_000 };
/// The cost of taking a document from the tree of a numeric field, and of testing its value.
const TREE_VALUE_WORK: usize = 4;
const COLUMN_VALUE_WORK: usize = 1;
/// The maximum number of documents that a numeric range lists from its tree.
const TREE_VALUES_MAX: usize = 20_000;

/// The documents that may match a query.
#[derive(Debug)]
pub(crate) struct CandidateSet {
    pub(crate) documents: DocSet,
    /// All of them match.
    pub(crate) is_exact: bool,
}

struct SetEvaluator<'i> {
    index: &'i DocumentIndex,
    budget: usize,
}

impl QueryMatcher {
    /// The live documents that may match.
    pub(crate) fn candidates(&self, index: &DocumentIndex) -> CandidateSet {
        self.root.candidates(index)
    }
}

impl MatchNode {
    /// The live documents that may match this clause.
    pub(super) fn candidates(&self, index: &DocumentIndex) -> CandidateSet {
        let budget = WORK_MAX + index.doc_ids_used() / 8;
        SetEvaluator { index, budget }.evaluate(self, None)
    }
}

impl CandidateSet {
    fn exact(documents: DocSet) -> Self {
        Self { documents, is_exact: true }
    }

    fn superset(documents: DocSet) -> Self {
        Self { documents, is_exact: false }
    }

    fn within(mut self, within: Option<DocSet>) -> Self {
        if let Some(within) = within {
            self.documents.intersect(within);
        }
        self
    }
}

impl SetEvaluator<'_> {
    /// Takes work from the budget if it suffices.
    fn try_spend(&mut self, work: usize) -> bool {
        self.budget.checked_sub(work).map(|rest| self.budget = rest).is_some()
    }

    fn or_all(&self, within: Option<DocSet>) -> DocSet {
        within.unwrap_or_else(|| DocSet::Dense(self.index.docs.live.clone()))
    }

    /// Evaluates a clause among the documents `within`. `None` means all.
    fn evaluate(&mut self, node: &MatchNode, within: Option<DocSet>) -> CandidateSet {
        if matches!(&within, Some(DocSet::Sparse(list)) if list.is_empty()) {
            return CandidateSet::exact(DocSet::default());
        }
        let found = match &node.kind {
            MatchKind::All | MatchKind::Optional(_) => CandidateSet::exact(self.or_all(within)),
            MatchKind::Nothing => CandidateSet::exact(DocSet::default()),
            MatchKind::Terms(_) | MatchKind::Tags(..) => self.evaluate_postings(node, within),
            MatchKind::Phrase(parts) => {
                let add = |within, terms| Some(self.term_documents(terms).within(within).documents);
                CandidateSet::superset(self.or_all(parts.iter().fold(within, add)))
            }
            MatchKind::Range(at, range) => match self.index.fields[*at].numbers() {
                Some(numbers) => self.evaluate_range(numbers, *range, within),
                None => CandidateSet::exact(DocSet::default()),
            },
            MatchKind::GeoRadius(at, [_, latitude], radius_m) => {
                // A degree of latitude is 111 km.
                let degrees = radius_m / 110_000.0;
                let FieldValues::Geo(latitudes, _) = &self.index.fields[*at].values else {
                    return CandidateSet::exact(DocSet::default());
                };
                let range = [latitude - degrees, latitude + degrees];
                CandidateSet::superset(self.evaluate_range(latitudes, range, within).documents)
            }
            MatchKind::Missing(at) => {
                let mut documents = self.or_all(within);
                documents.subtract_bitmap(&self.index.fields[*at].docs_with_field);
                CandidateSet::exact(documents)
            }
            MatchKind::VectorRange(at, ..) | MatchKind::Shape(at, ShapeRelation::Disjoint, _) => {
                self.all_with_field(*at, within)
            }
            MatchKind::Shape(at, _, shape) => self.evaluate_box(*at, &shape.bounds, within),
            MatchKind::And(nodes, proximity) => {
                let found = self.evaluate_intersection(nodes, within);
                CandidateSet { is_exact: found.is_exact && proximity.is_none(), ..found }
            }
            MatchKind::Or(alternatives) => self.evaluate_union(&alternatives.nodes, within),
            MatchKind::Not(node) => {
                let mut documents = self.or_all(within.clone());
                let excluded = self.evaluate(node, within);
                if excluded.is_exact {
                    documents.subtract(&excluded.documents);
                }
                CandidateSet { documents, is_exact: excluded.is_exact }
            }
        };
        self.budget = self.budget.saturating_sub(found.documents.bytes() / 16);
        found
    }

    fn all_with_field(&self, at: usize, within: Option<DocSet>) -> CandidateSet {
        let mut documents = self.or_all(within);
        documents.intersect_bitmap(&self.index.fields[at].docs_with_field);
        CandidateSet::superset(documents)
    }

    /// The documents whose shapes may overlap a box.
    fn evaluate_box(
        &mut self,
        at: usize,
        bounds: &BoundingBox,
        within: Option<DocSet>,
    ) -> CandidateSet {
        let mut set = DocSetBuilder::new(self.index.doc_ids_used());
        let shapes = self.index.fields[at].shapes().into_iter();
        for (doc_id, own) in shapes.flat_map(|shapes| shapes.boxes_near(bounds)) {
            if !self.try_spend(TREE_VALUE_WORK) {
                return self.all_with_field(at, within);
            }
            if own.overlaps(bounds) {
                set.insert(doc_id);
            }
        }
        CandidateSet::superset(set.build()).within(within)
    }

    fn evaluate_intersection(
        &mut self,
        nodes: &[MatchNode],
        mut within: Option<DocSet>,
    ) -> CandidateSet {
        let mut rarest_first: Vec<&MatchNode> = nodes.iter().collect();
        rarest_first.compact_sort_by_key(|node| {
            (node.estimate, !matches!(node.kind, MatchKind::Range(..)))
        });
        let mut is_exact = true;
        for node in rarest_first {
            if self.budget == 0 && within.is_some() {
                is_exact = false;
                break;
            }
            let found = self.evaluate(node, within);
            is_exact &= found.is_exact;
            within = Some(found.documents);
        }
        CandidateSet { documents: self.or_all(within), is_exact }
    }

    fn evaluate_union(&mut self, nodes: &[MatchNode], within: Option<DocSet>) -> CandidateSet {
        let (mut union, mut is_exact) = (DocSetBuilder::new(self.index.doc_ids_used()), true);
        for node in nodes {
            if matches!(node.kind, MatchKind::Terms(_) | MatchKind::Tags(..)) {
                is_exact &= self.add_postings(node, &mut union);
            } else if self.budget == 0 {
                return CandidateSet::superset(self.or_all(within));
            } else {
                let found = self.evaluate(node, None);
                union.insert_all(&found.documents);
                is_exact &= found.is_exact;
            }
        }
        CandidateSet { documents: union.build(), is_exact }.within(within)
    }

    /// Evaluates a clause of terms or tags.
    fn evaluate_postings(&mut self, node: &MatchNode, within: Option<DocSet>) -> CandidateSet {
        match within {
            Some(DocSet::Sparse(mut list))
                if ((list.len() * node.cost * 4) as u64) < node.estimate
                    && self.try_spend(list.len() * node.cost) =>
            {
                list.retain(|doc_id| node.matches(self.index, *doc_id));
                CandidateSet::exact(DocSet::Sparse(list))
            }
            within => {
                let mut set = DocSetBuilder::new(self.index.doc_ids_used());
                let is_exact = self.add_postings(node, &mut set);
                CandidateSet { documents: set.build(), is_exact }.within(within)
            }
        }
    }

    /// Adds the documents of a clause of terms or tags. Returns whether they all match.
    fn add_postings(&self, node: &MatchNode, set: &mut DocSetBuilder) -> bool {
        match &node.kind {
            MatchKind::Terms(terms) => self.add_terms(terms, set),
            MatchKind::Tags(at, tags) => {
                let Some(inverted) = self.index.tag_index(*at) else { return true };
                let lists = tags.literal_ids.iter().map(|tag| inverted.postings(*tag));
                lists.for_each(|list| list.add_to(set, ALL_FIELDS));
                // The documents of tag patterns, such as `sea*`, were collected earlier.
                tags.expanded.iter().for_each(|documents| set.insert_all(documents));
                true
            }
            _ => unreachable!("only terms and tags have postings"),
        }
    }

    /// Adds the documents with any of the terms. Returns whether they all match. They may not if
    /// the terms are restricted to fields that share their bit in postings with other fields.
    fn add_terms(&self, terms: &TermSet, set: &mut DocSetBuilder) -> bool {
        match &terms.documents {
            Some(documents) => set.insert_all(documents),
            None => terms.terms.iter().for_each(|(term_id, _)| {
                self.index.terms.postings(*term_id).add_to(set, terms.mask.bits);
            }),
        }
        terms.mask.is_exact
    }

    fn term_documents(&self, terms: &TermSet) -> CandidateSet {
        let mut set = DocSetBuilder::new(self.index.doc_ids_used());
        let is_exact = self.add_terms(terms, &mut set);
        CandidateSet { documents: set.build(), is_exact }
    }

    /// Lists a narrow range from the tree. For a wide one, tests the values in the column.
    fn evaluate_range(
        &mut self,
        numbers: &NumericIndex,
        range: [f64; 2],
        within: Option<DocSet>,
    ) -> CandidateSet {
        let scan_work = numbers.column.scan_work();
        let test_work = within.as_ref().map(|set| set.len() as usize * COLUMN_VALUE_WORK);
        let column_work = test_work.unwrap_or(usize::MAX).min(scan_work);
        let listed_max = (8 + column_work / TREE_VALUE_WORK).min(TREE_VALUES_MAX);
        let listed: Vec<u32> = numbers.docs_in_range(range).take(listed_max + 1).collect();
        self.budget = self.budget.saturating_sub(listed.len() * TREE_VALUE_WORK);
        if listed.len() <= listed_max {
            let mut set = DocSetBuilder::new(self.index.doc_ids_used());
            listed.into_iter().for_each(|doc_id| set.insert(doc_id));
            return CandidateSet::exact(set.build()).within(within);
        }
        if !self.try_spend(column_work) {
            return CandidateSet::superset(self.or_all(within));
        }
        match within {
            Some(mut set) if column_work < scan_work => {
                set.retain(|doc_id| numbers.column.has_value_in(doc_id, range));
                CandidateSet::exact(set)
            }
            within => CandidateSet::exact(numbers.column.scan(range)).within(within),
        }
    }
}
