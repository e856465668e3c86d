//! The alternatives of a union in a search query: `a | b | c`. A long union has an index from terms
//! and tags to the alternatives that need them, so a document is tested in time proportional to its
//! own length.

use std::slice;

use smallvec::SmallVec;

#[cfg(test)]
use super::QueryMatcher;
use super::{MatchKind, MatchNode, TermKey, TermSet};
use crate::{
    compact_sort::CompactSort,
    search::{index::DocumentIndex, query::term_expansion::TermSource},
};

/// A union with more alternatives than this gets an index.
const UNINDEXED_MAX: usize = 8;
/// The cost of looking up the terms of a document, in work units (comparisons of numbers).
const LOOKUP_WORK: usize = 200;

/// The clauses of a union.
#[derive(Debug)]
pub(super) struct UnionNode {
    pub(super) nodes: Vec<MatchNode>,
    /// Sorted pairs of a key and the position of an alternative. An alternative in it matches only
    /// documents with one of its keys.
    by_key: Vec<(TermKey, u32)>,
    /// The distinct sources of the keys.
    sources: Vec<TermSource>,
    /// The positions of the alternatives that need no key.
    unkeyed: Vec<u32>,
    is_indexed: bool,
}

/// The alternatives that a document may match, in their order.
pub(super) enum PossibleNodes<'a> {
    All(slice::Iter<'a, MatchNode>),
    Selected(&'a [MatchNode], smallvec::IntoIter<u32, 16>),
}

impl<'a> Iterator for PossibleNodes<'a> {
    type Item = &'a MatchNode;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::All(nodes) => nodes.next(),
            Self::Selected(nodes, positions) => positions.next().map(|at| &nodes[at as usize]),
        }
    }
}

/// Keys of which each match of a node has at least one. `None` if there are no such keys.
fn required_keys(node: &MatchNode) -> Option<Vec<TermKey>> {
    let of_terms = |set: &TermSet| set.terms.iter().map(|(term_id, _)| (None, *term_id)).collect();
    match &node.kind {
        MatchKind::Nothing => Some(Vec::new()),
        MatchKind::Terms(terms) => Some(of_terms(terms)),
        MatchKind::Phrase(parts) => parts.iter().min_by_key(|set| set.posting_count).map(of_terms),
        MatchKind::Tags(at, tags) => Some(tags.ids.iter().map(|tag| (Some(*at), *tag)).collect()),
        MatchKind::And(nodes, _) => {
            // `estimate` is an upper bound for the number of matches.
            let mut rarest_first: Vec<&MatchNode> = nodes.iter().collect();
            rarest_first.compact_sort_by_key(|node| node.estimate);
            rarest_first.into_iter().find_map(required_keys)
        }
        MatchKind::Or(alternatives) => {
            let keys: Option<Vec<_>> = alternatives.nodes.iter().map(required_keys).collect();
            Some(keys?.concat())
        }
        _ => None,
    }
}

impl UnionNode {
    pub(super) fn new(nodes: Vec<MatchNode>) -> Self {
        let (mut by_key, mut unkeyed) = (Vec::new(), Vec::new());
        let is_indexed = nodes.len() > UNINDEXED_MAX;
        for (at, node) in (0..).zip(&nodes).filter(|_| is_indexed) {
            match required_keys(node) {
                Some(keys) => by_key.extend(keys.into_iter().map(|key| (key, at))),
                None => unkeyed.push(at),
            }
        }
        by_key.sort_unstable();
        let by_source = by_key.chunk_by(|(one, _), (next, _)| one.0 == next.0);
        let sources = by_source.map(|keys| keys[0].0.0).collect();
        Self { nodes, by_key, sources, unkeyed, is_indexed }
    }

    pub(super) fn is_indexed(&self) -> bool {
        self.is_indexed
    }

    /// The cost of testing a document, in work units.
    pub(super) fn cost(&self) -> usize {
        if !self.is_indexed {
            return self.nodes.iter().map(|node| node.cost).sum();
        }
        let cost = |at: &u32| self.nodes[*at as usize].cost;
        let by_key = self.by_key.chunk_by(|one, next| one.0 == next.0);
        let highest = by_key.map(|pairs| pairs.iter().map(|(_, at)| cost(at)).sum::<usize>()).max();
        LOOKUP_WORK + 4 * highest.unwrap_or(0) + self.unkeyed.iter().map(cost).sum::<usize>()
    }

    /// The alternatives that a document may match.
    #[inline]
    pub(super) fn possible(&self, index: &DocumentIndex, doc_id: u32) -> PossibleNodes<'_> {
        if !self.is_indexed || index.docs.doc_len(doc_id) as usize > 4 * self.nodes.len() {
            return PossibleNodes::All(self.nodes.iter());
        }
        PossibleNodes::Selected(&self.nodes, self.select(index, doc_id).into_iter())
    }

    fn select(&self, index: &DocumentIndex, doc_id: u32) -> SmallVec<u32, 16> {
        let mut positions = SmallVec::from(self.unkeyed.as_slice());
        let mut look_up = |key: TermKey| {
            let pairs =
                self.by_key[self.by_key.partition_point(|(known, _)| *known < key)..].iter();
            positions.extend(pairs.take_while(|(known, _)| *known == key).map(|(_, at)| *at));
        };
        for source in self.sources.iter().copied() {
            match source {
                Some(at) => index.fields[at].tags(doc_id).for_each(|tag| look_up((source, tag))),
                None => {
                    let terms = index.texts(doc_id).flat_map(|(_, text)| text.terms());
                    terms.for_each(|term| look_up((source, term.term_id)));
                }
            }
        }
        positions.sort_unstable();
        positions.dedup();
        positions
    }
}

#[cfg(test)]
impl QueryMatcher {
    /// The same matcher, which tests all alternatives of each union.
    pub(crate) fn without_union_indexes(mut self) -> Self {
        let mut pending = vec![&mut self.root];
        while let Some(node) = pending.pop() {
            match &mut node.kind {
                MatchKind::Or(alternatives) => {
                    alternatives.is_indexed = false;
                    pending.extend(&mut alternatives.nodes);
                }
                MatchKind::And(nodes, _) => pending.extend(nodes),
                MatchKind::Not(node) | MatchKind::Optional(node) => pending.push(node),
                _ => {}
            }
        }
        self
    }
}
