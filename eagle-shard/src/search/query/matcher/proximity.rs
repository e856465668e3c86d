//! Tests the positions of terms: phrases, intersections with `SLOP` or `INORDER`, and the penalty
//! that some scorers give for distant terms.
//!
//! If all terms are restricted to the same fields, they must be close within one of these.
//! Otherwise the texts of a document are treated as concatenated.
//!
//! A `MatchNode` is a compiled clause. A `TermSet` is the terms of which any may occur, such as a
//! word and its stem, and its `scope` is the fields that they are restricted to. A `TermVector` has
//! the terms of one text with their positions. An *attribute* is an indexed field, identified by
//! its position in the schema.

use smallvec::SmallVec;

use super::{MatchKind, MatchNode, TermSet};
use crate::search::{
    index::{DocumentIndex, term_vector::TermVector},
    query::ast::TermProximity,
};

/// The positions of a clause in a document.
type TermPositions = SmallVec<u32, 8>;

/// The proximity constraint of an intersection.
#[derive(Debug)]
pub(super) struct ProximityTest {
    proximity: TermProximity,
    /// The terms must be in one field.
    is_per_field: bool,
}

/// A text of a document, with its attribute and the position after which it starts.
#[derive(Clone, Copy)]
struct PlacedText<'t> {
    attribute: usize,
    start: u32,
    text: TermVector<'t>,
}

fn placed_texts(index: &DocumentIndex, doc_id: u32) -> SmallVec<PlacedText<'_>, 2> {
    let mut end = 0_u32;
    let texts = index.texts(doc_id).map(|(field, text)| {
        let start = end;
        end = end.saturating_add(text.last_position);
        PlacedText { attribute: field.at, start, text }
    });
    texts.collect()
}

fn add_term_positions(terms: &TermSet, texts: &[PlacedText<'_>], positions: &mut TermPositions) {
    for PlacedText { start, text, .. } in texts.iter().filter(|text| terms.covers(text.attribute)) {
        terms.for_each_in(text, |found, _| {
            positions.extend(found.positions().map(|position| start.saturating_add(position)));
        });
    }
}

/// Adds the positions of the terms by which a document matches a clause.
fn add_positions(
    node: &MatchNode,
    texts: &[PlacedText<'_>],
    (index, doc_id): (&DocumentIndex, u32),
    positions: &mut TermPositions,
) {
    match &node.kind {
        MatchKind::Terms(terms) => add_term_positions(terms, texts, positions),
        MatchKind::Phrase(parts) => {
            parts.iter().for_each(|terms| add_term_positions(terms, texts, positions));
        }
        MatchKind::And(nodes, _) => {
            nodes.iter().for_each(|node| add_positions(node, texts, (index, doc_id), positions));
        }
        MatchKind::Or(alternatives) => {
            let possible = alternatives.possible(index, doc_id);
            for node in possible.filter(|node| node.matches(index, doc_id)) {
                add_positions(node, texts, (index, doc_id), positions);
            }
        }
        MatchKind::Optional(node) if node.matches(index, doc_id) => {
            add_positions(node, texts, (index, doc_id), positions);
        }
        _ => {}
    }
}

/// Whether a document has consecutive terms, one of each part.
pub(super) fn has_phrase(parts: &[TermSet], index: &DocumentIndex, doc_id: u32) -> bool {
    let has = |texts: &[PlacedText<'_>]| {
        // The positions at which the part so far ends.
        let mut ends = TermPositions::new();
        parts.iter().enumerate().all(|(at, terms)| {
            let mut positions = TermPositions::new();
            add_term_positions(terms, texts, &mut positions);
            positions.sort_unstable();
            positions.retain(|next| at == 0 || ends.binary_search(&next.wrapping_sub(1)).is_ok());
            ends = positions;
            !ends.is_empty()
        })
    };
    let texts = placed_texts(index, doc_id);
    let is_per_field = parts.iter().any(|terms| terms.scope.is_some());
    if is_per_field { texts.chunks(1).any(has) } else { has(&texts) }
}

/// The least distance between a position of one sorted list and a position of the other.
fn least_distance(mut one: &[u32], mut other: &[u32]) -> u32 {
    let mut least = u32::MAX;
    while let ([first, rest @ ..], [next, ..]) = (one, other) {
        least = least.min(first.abs_diff(*next));
        (one, other) = if first < next { (rest, other) } else { (one, &other[1..]) };
    }
    least
}

/// What `TFIDF` and `BM25` divide the score of a phrase, intersection or union by: the Euclidean
/// norm of the distances between its consecutive matching parts. If that is 0, it is the number of
/// parts minus one.
pub(super) fn slop_penalty(root: &MatchKind, index: &DocumentIndex, doc_id: u32) -> usize {
    let texts = match index.definition.has_option("NOOFFSETS") {
        true => SmallVec::new(),
        false => placed_texts(index, doc_id),
    };
    let (mut parts, mut squares, mut previous) = (0_usize, 0_u64, TermPositions::new());
    let mut add_part = |find: &dyn Fn(&mut TermPositions)| {
        let mut positions = TermPositions::new();
        find(&mut positions);
        positions.sort_unstable();
        parts += 1;
        if positions.is_empty() {
            return;
        }
        if !previous.is_empty() {
            squares =
                squares.saturating_add(u64::from(least_distance(&previous, &positions)).pow(2));
        }
        previous = positions;
    };
    let mut add_node = |node: &MatchNode| {
        add_part(&|positions| add_positions(node, &texts, (index, doc_id), positions));
    };
    match root {
        MatchKind::Or(union) => {
            let possible = union.possible(index, doc_id);
            possible.filter(|node| node.matches(index, doc_id)).for_each(add_node);
        }
        MatchKind::Phrase(sets) => sets.iter().for_each(|terms| {
            add_part(&|positions| add_term_positions(terms, &texts, positions));
        }),
        kind => kind.children().iter().for_each(&mut add_node),
    }
    if squares > 0 { squares.isqrt() as usize } else { parts.saturating_sub(1) }
}

impl ProximityTest {
    /// The test for the clauses of an intersection. `None` if there is nothing to test.
    pub(super) fn new(nodes: &[MatchNode], proximity: TermProximity) -> Option<Self> {
        if proximity == TermProximity::default() {
            return None;
        }
        let mut scopes = Vec::new();
        for node in nodes.iter().filter(|node| !matches!(node.kind, MatchKind::Not(_))) {
            node.for_each_term_set(&mut |terms| scopes.push(&terms.scope));
        }
        let first = *scopes.first()?;
        let is_per_field = first.is_some() && scopes.iter().all(|scope| *scope == first);
        Some(Self { proximity, is_per_field })
    }

    /// Whether it holds for a document that matches all clauses. Those without positions, such as
    /// tags, are left out.
    pub(super) fn holds(&self, nodes: &[MatchNode], index: &DocumentIndex, doc_id: u32) -> bool {
        let positions_in = |texts: &[PlacedText<'_>]| -> SmallVec<TermPositions, 4> {
            let of_node = |node| {
                let mut positions = TermPositions::new();
                add_positions(node, texts, (index, doc_id), &mut positions);
                positions.sort_unstable();
                positions
            };
            nodes.iter().map(of_node).filter(|positions| !positions.is_empty()).collect()
        };
        let texts = placed_texts(index, doc_id);
        let all = positions_in(&texts);
        if !self.is_per_field || texts.len() <= 1 {
            return is_within_slop(&all, self.proximity);
        }
        let mut by_field = texts.chunks(1).map(positions_in);
        by_field.any(|some| some.len() == all.len() && is_within_slop(&some, self.proximity))
    }
}

/// Whether one position of each list is close enough to the others. The lists are sorted, and none
/// is empty.
fn is_within_slop(lists: &[TermPositions], proximity: TermProximity) -> bool {
    let Some((firsts, others)) = lists.split_first() else { return true };
    let window = (lists.len() as u32).saturating_add(proximity.slop.unwrap_or(u32::MAX));
    if proximity.in_order {
        let next = |last: u32, list: &TermPositions| {
            list.get(list.partition_point(|position| *position <= last)).copied()
        };
        let mut spans = firsts
            .iter()
            .map_while(|first| others.iter().try_fold(*first, next).map(|last| last - first));
        return spans.any(|span| span < window);
    }
    // Slide a window over all lists: advance its first position until it is small enough.
    let mut rests: SmallVec<&[u32], 4> = lists.iter().map(|list| &list[..]).collect();
    loop {
        let last = rests.iter().map(|rest| rest[0]).max().unwrap_or_default();
        let Some(first) = rests.iter_mut().min_by_key(|rest| rest[0]) else { return true };
        if last - first[0] < window {
            return true;
        }
        *first = &first[1..];
        if first.is_empty() {
            return false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proximity_respects_slop_and_order() {
        // Positions: 1 sea, 2 eagle, 3 of, 4 sea. Covers ordered and unordered matches, with and
        // without slop.
        let (sea, eagle, of): (&[u32], &[u32], &[u32]) = (&[1, 4], &[2], &[3]);
        let near = |lists: [&[u32]; 2], slop: Option<u32>, in_order: bool| {
            is_within_slop(&lists.map(TermPositions::from), TermProximity { slop, in_order })
        };
        assert!(near([sea, eagle], Some(0), true) && near([eagle, sea], Some(1), true));
        assert!(!near([eagle, sea], Some(0), true) && near([eagle, sea], Some(0), false));
        assert!(!near([of, eagle], None, true) && near([of, eagle], None, false));
        assert!(near([sea, of], Some(0), false) && !near([&[1], of], Some(0), false));
    }
}
