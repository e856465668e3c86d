//! The profile in the reply of `FT.PROFILE`: the tree of a query's clauses, each with the number of
//! documents that match it on its own.
//!
//! The *coordinator* runs a search for a client, and merges the responses of the shards.

use eagle_resp::Reply;

use super::replies::{ReplyMeta, TIMEOUT_WARNING};
use crate::search::query::{
    ast::{ClauseKind, QueryClause, TermPattern},
    request::SearchRequest,
};

/// The matches of the clauses of a query, each before those within it, summed by the coordinator.
#[derive(Debug, Default)]
pub(super) struct ClauseCounts {
    sums: Vec<u64>,
    shards: usize,
}

impl ClauseCounts {
    /// Adds the counts of a shard, which may have stopped before the last clause.
    pub(super) fn add(&mut self, counts: &[u64]) {
        let len = if self.shards == 0 { counts.len() } else { counts.len().min(self.sums.len()) };
        self.sums.resize(len, 0);
        self.sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        self.shards += 1;
    }

    /// The sums over this many shards. There are none if a shard has timed out before it could
    /// count, or is of an earlier release.
    pub(super) fn complete(&self, shards: usize) -> &[u64] {
        if self.shards == shards { &self.sums } else { &[] }
    }
}

/// Writes the tree of clauses, which Redis calls iterators.
struct ClauseWriter<I> {
    /// The counts of the remaining clauses.
    counts: I,
    took_ms: u64,
}

impl<I: Iterator<Item = u64>> ClauseWriter<I> {
    fn write_clause(&mut self, clause: &QueryClause, reply: &mut Reply<'_>) {
        let (kind, children): (&str, &[QueryClause]) = match &clause.kind {
            ClauseKind::All => ("WILDCARD", &[]),
            ClauseKind::Nothing => ("EMPTY", &[]),
            ClauseKind::Term { .. } => ("TEXT", &[]),
            ClauseKind::Phrase { .. } => ("EXACT", &[]),
            ClauseKind::Tags { .. } => ("TAG", &[]),
            ClauseKind::Range { .. } => ("NUMERIC", &[]),
            ClauseKind::GeoRadius { .. } => ("GEO", &[]),
            ClauseKind::Shape { .. } => ("GEO-SHAPE", &[]),
            ClauseKind::Missing { .. } => ("MISSING", &[]),
            ClauseKind::VectorRange { .. } => ("VECTOR", &[]),
            ClauseKind::And(clauses, _) => ("INTERSECT", clauses),
            ClauseKind::Or(clauses) => ("UNION", clauses),
            ClauseKind::Not(clause) => ("NOT", std::slice::from_ref(clause)),
            ClauseKind::Optional(clause) => ("OPTIONAL", std::slice::from_ref(clause)),
        };
        let pattern = match &clause.kind {
            ClauseKind::Term { pattern, .. } => Some(pattern),
            ClauseKind::Tags { patterns, .. } if patterns.len() == 1 => patterns.first(),
            _ => None,
        };
        let term = match pattern {
            Some(TermPattern::Term(term)) => Some(term.as_bytes()),
            Some(TermPattern::Exact(term)) => Some(&term[..]),
            _ => None,
        };
        self.write_iterator(kind, term, children, reply);
    }

    fn write_iterator(
        &mut self,
        kind: &str,
        term: Option<&[u8]>,
        children: &[QueryClause],
        reply: &mut Reply<'_>,
    ) {
        let has_children = !children.is_empty();
        reply.map(3 + usize::from(term.is_some()) + usize::from(has_children));
        reply.bulk(b"Type");
        reply.bulk(kind.as_bytes());
        reply.bulk(b"Time");
        reply.double(self.took_ms as f64);
        reply.bulk(b"Counter");
        match self.counts.next() {
            Some(count) => reply.integer(count as i64),
            None => reply.null(),
        }
        if let Some(term) = term {
            reply.bulk(b"Term");
            reply.bulk(term);
        }
        if has_children {
            reply.bulk(b"Child iterators");
            reply.array(children.len());
            children.iter().for_each(|clause| self.write_clause(clause, reply));
        }
    }
}

/// Writes the profile in the form of a standalone Redis 8: one shard, and an empty coordinator.
pub(super) fn write_profile(
    request: &SearchRequest,
    meta: ReplyMeta,
    counts: &[u64],
    took_ms: u64,
    reply: &mut Reply<'_>,
) {
    reply.map(2);
    reply.bulk(b"Shards");
    reply.array(1);
    reply.map(6);
    for (name, ms) in
        [("Total profile time", took_ms), ("Parsing time", 0), ("Pipeline creation time", 0)]
    {
        reply.bulk(name.as_bytes());
        reply.double(ms as f64);
    }
    reply.bulk(b"Warning");
    reply.bulk(if meta.timed_out { TIMEOUT_WARNING } else { b"None" });
    reply.bulk(b"Iterators profile");
    // The root has the total of the search. `KNN` is a root above all clauses.
    let query = &request.query;
    let inner = counts.iter().copied().skip(usize::from(query.knn.is_none()));
    let mut writer = ClauseWriter { counts: std::iter::once(meta.total).chain(inner), took_ms };
    match (&query.knn, &query.clause.kind) {
        (None, _) => writer.write_clause(&query.clause, reply),
        (Some(_), ClauseKind::All) => writer.write_iterator("VECTOR", None, &[], reply),
        (Some(_), _) => {
            writer.write_iterator("VECTOR", None, std::slice::from_ref(&query.clause), reply);
        }
    }
    reply.bulk(b"Result processors profile");
    reply.array(0);
    reply.bulk(b"Coordinator");
    reply.map(0);
}
