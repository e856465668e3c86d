//! The replies of `FT.SEARCH`, `FT.AGGREGATE` and `FT.PROFILE`, in RESP2 and RESP3.

use eagle_resp::{Protocol, Reply};

use super::shard_search::FoundDocument;
use crate::search::{
    aggregate::{datum::Datum, pipeline::Row},
    query::{
        ast::{Clause, Criterion},
        request::{Inquiry, Listing},
    },
};

fn row(row: &Row, reply: &mut Reply<'_>) {
    reply.map(row.0.len());
    for (name, value) in &row.0 {
        reply.bulk(name);
        value.write(reply);
    }
}

/// The warning for a search that timed out with partial results.
pub(super) const LATE: &[u8] = b"Timeout limit was reached";

/// Writes the warnings, which only report a timeout.
fn write_warnings(is_late: bool, reply: &mut Reply<'_>) {
    reply.array(usize::from(is_late));
    if is_late {
        reply.bulk(LATE);
    }
}

/// The metadata of a reply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplyHead {
    /// The number of matching documents, as far as it is known.
    pub(super) total: u64,
    /// The search timed out.
    pub(super) is_late: bool,
    /// A profile follows.
    pub(super) is_profiled: bool,
}

/// Writes the RESP3 fields that precede the results.
fn head(ReplyHead { total, is_late, is_profiled }: ReplyHead, reply: &mut Reply<'_>) {
    reply.map(5 + usize::from(is_profiled));
    reply.bulk(b"attributes");
    reply.array(0);
    reply.bulk(b"warning");
    write_warnings(is_late, reply);
    reply.bulk(b"total_results");
    reply.integer(total as i64);
    reply.bulk(b"format");
    reply.bulk(b"STRING");
    reply.bulk(b"results");
}

fn score(found: &FoundDocument, explains: bool, reply: &mut Reply<'_>) {
    if explains {
        reply.array(2);
        reply.double(found.rank.score);
        reply.array(1);
        reply.bulk(format!("Final score: {:.2}", found.rank.score).as_bytes());
    } else {
        reply.double(found.rank.score);
    }
}

/// Numbers are prefixed with `#`, and texts with `$`.
fn sort_key(found: &FoundDocument, reply: &mut Reply<'_>) {
    let mark: &[u8] = match found.rank.sort {
        Datum::Null => return reply.null(),
        Datum::Number(_) => b"#",
        _ => b"$",
    };
    reply.bulk(&[mark, &found.rank.sort.text()].concat());
}

/// Writes the reply of `FT.SEARCH`.
pub(super) fn write_listing(
    found: &[FoundDocument],
    about: ReplyHead,
    inquiry: &Inquiry,
    listing: &Listing,
    reply: &mut Reply<'_>,
) {
    let Listing { has_content, with_payloads, with_sort_keys, explains, .. } = *listing;
    let parts = [inquiry.with_scores, with_payloads, with_sort_keys, has_content];
    let parts = parts.into_iter().filter(|has| *has).count();
    let is_map = reply.protocol == Protocol::Resp3;
    if is_map {
        head(about, reply);
        reply.array(found.len());
    } else {
        reply.array(1 + found.len() * (1 + parts));
        reply.integer(about.total as i64);
    }
    let name = |name: &str, reply: &mut Reply<'_>| {
        if is_map {
            reply.bulk(name.as_bytes());
        }
    };
    for document in found {
        if is_map {
            reply.map(2 + parts);
        }
        name("id", reply);
        reply.bulk(&document.key);
        if inquiry.with_scores {
            name("score", reply);
            score(document, explains, reply);
        }
        if with_payloads {
            name("payload", reply);
            document.payload.write(reply);
        }
        if with_sort_keys {
            name("sortkey", reply);
            sort_key(document, reply);
        }
        if has_content {
            name("extra_attributes", reply);
            row(&document.fields, reply);
        }
        if is_map {
            name("values", reply);
            reply.array(0);
        }
    }
}

/// Writes the reply of `FT.AGGREGATE`.
pub(super) fn write_rows(rows: &[Row], about: ReplyHead, reply: &mut Reply<'_>) {
    if reply.protocol == Protocol::Resp3 {
        head(about, reply);
        reply.array(rows.len());
        for fields in rows {
            reply.map(2);
            reply.bulk(b"extra_attributes");
            row(fields, reply);
            reply.bulk(b"values");
            reply.array(0);
        }
        return;
    }
    reply.array(1 + rows.len());
    reply.integer(about.total as i64);
    rows.iter().for_each(|fields| row(fields, reply));
}

/// Writes rows together with the cursor for further ones, which is 0 if there are none.
pub(super) fn write_cursor(rows: &[Row], about: ReplyHead, cursor: u64, reply: &mut Reply<'_>) {
    reply.array(2);
    write_rows(rows, about, reply);
    reply.integer(cursor as i64);
}

/// Writes a clause for a profile: its type and match count, then its children. In RESP2 the
/// children are not nested in an array.
fn iterators(clause: &Clause, total: u64, took_ms: u64, reply: &mut Reply<'_>) {
    let (kind, children): (&str, &[Clause]) = match &clause.criterion {
        Criterion::All => ("WILDCARD", &[]),
        Criterion::Nothing => ("EMPTY", &[]),
        Criterion::Word { .. } => ("TEXT", &[]),
        Criterion::Phrase { .. } => ("EXACT", &[]),
        Criterion::Tags { .. } => ("TAG", &[]),
        Criterion::Range { .. } => ("NUMERIC", &[]),
        Criterion::Place { .. } => ("GEO", &[]),
        Criterion::Shape { .. } => ("GEO-SHAPE", &[]),
        Criterion::Missing { .. } => ("MISSING", &[]),
        Criterion::Near { .. } => ("VECTOR", &[]),
        Criterion::And(clauses, _) => ("INTERSECT", clauses),
        Criterion::Or(clauses) => ("UNION", clauses),
        Criterion::Not(clause) => ("NOT", std::slice::from_ref(clause)),
        Criterion::Optional(clause) => ("OPTIONAL", std::slice::from_ref(clause)),
    };
    iterator(kind, children, total, took_ms, reply);
}

fn iterator(kind: &str, children: &[Clause], total: u64, took_ms: u64, reply: &mut Reply<'_>) {
    let (is_map, has_children) = (reply.protocol == Protocol::Resp3, !children.is_empty());
    if is_map {
        reply.map(3 + usize::from(has_children));
    } else {
        reply.array(6 + if has_children { 1 + children.len() } else { 0 });
    }
    reply.bulk(b"Type");
    reply.bulk(kind.as_bytes());
    reply.bulk(b"Time");
    reply.double(took_ms as f64);
    reply.bulk(b"Counter");
    reply.integer(total as i64);
    if has_children {
        reply.bulk(b"Child iterators");
        if is_map {
            reply.array(children.len());
        }
        children.iter().for_each(|clause| iterators(clause, total, took_ms, reply));
    }
}

/// Writes the profile of `FT.PROFILE`, as pairs or as a map.
pub(super) fn write_profile(
    inquiry: &Inquiry,
    about: ReplyHead,
    took_ms: u64,
    reply: &mut Reply<'_>,
) {
    let is_map = reply.protocol == Protocol::Resp3;
    let begin = |name: &str, reply: &mut Reply<'_>| {
        if !is_map {
            reply.array(2);
        }
        reply.bulk(name.as_bytes());
    };
    if is_map {
        reply.map(6);
    } else {
        reply.array(6);
    }
    for (name, ms) in
        [("Total profile time", took_ms), ("Parsing time", 0), ("Pipeline creation time", 0)]
    {
        begin(name, reply);
        reply.double(ms as f64);
    }
    begin("Warning", reply);
    reply.bulk(if about.is_late { LATE } else { b"None" });
    begin("Iterators profile", reply);
    if is_map {
        reply.array(1);
    }
    let question = &inquiry.question;
    match (&question.nearest, &question.clause.criterion) {
        (None, _) => iterators(&question.clause, about.total, took_ms, reply),
        (Some(_), Criterion::All) => iterator("VECTOR", &[], about.total, took_ms, reply),
        (Some(_), _) => {
            let filter = std::slice::from_ref(&question.clause);
            iterator("VECTOR", filter, about.total, took_ms, reply);
        }
    }
    begin("Result processors profile", reply);
    reply.array(0);
}
