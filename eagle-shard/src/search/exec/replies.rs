//! The replies of `FT.SEARCH` and `FT.AGGREGATE`, in RESP2 and RESP3.

use eagle_resp::{Protocol, Reply};

use super::shard_search::FoundDocument;
use crate::search::{
    aggregate::{pipeline::ResultRow, row_value::RowValue},
    query::request::{ResultOptions, SearchRequest},
};

fn write_row(fields: &ResultRow, reply: &mut Reply<'_>) {
    reply.map(fields.0.len());
    for (name, value) in &fields.0 {
        reply.bulk(name);
        value.write(reply);
    }
}

/// The warning for a search that timed out with partial results.
pub(super) const TIMEOUT_WARNING: &[u8] = b"Timeout limit was reached";

/// Writes the warnings, which only report a timeout.
fn write_warnings(timed_out: bool, reply: &mut Reply<'_>) {
    reply.array(usize::from(timed_out));
    if timed_out {
        reply.bulk(TIMEOUT_WARNING);
    }
}

/// The metadata of a reply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplyMeta {
    /// The number of matching documents, as far as it is known.
    pub(super) total: u64,
    /// The search timed out.
    pub(super) timed_out: bool,
}

/// Writes the RESP3 fields that precede the results.
fn write_head(ReplyMeta { total, timed_out }: ReplyMeta, reply: &mut Reply<'_>) {
    reply.map(5);
    reply.bulk(b"attributes");
    reply.array(0);
    reply.bulk(b"warning");
    write_warnings(timed_out, reply);
    reply.bulk(b"total_results");
    reply.integer(total as i64);
    reply.bulk(b"format");
    reply.bulk(b"STRING");
    reply.bulk(b"results");
}

fn write_score(found: &FoundDocument, explains: bool, reply: &mut Reply<'_>) {
    if explains {
        reply.array(2);
        reply.double(found.rank.score);
        if found.explanation == RowValue::Null {
            // Nodes of earlier releases send none.
            reply.array(1);
            reply.bulk(format!("Final score: {:.2}", found.rank.score).as_bytes());
        } else {
            found.explanation.write(reply);
        }
    } else {
        reply.double(found.rank.score);
    }
}

/// Numbers are prefixed with `#`, and texts with `$`.
fn write_sort_key(found: &FoundDocument, reply: &mut Reply<'_>) {
    let prefix: &[u8] = match found.rank.sort_key {
        RowValue::Null => return reply.null(),
        RowValue::Number(_) => b"#",
        _ => b"$",
    };
    reply.bulk(&[prefix, &found.rank.sort_key.text()].concat());
}

/// Writes the reply of `FT.SEARCH`.
pub(super) fn write_search_results(
    found: &[FoundDocument],
    meta: ReplyMeta,
    request: &SearchRequest,
    options: &ResultOptions,
    reply: &mut Reply<'_>,
) {
    let ResultOptions { has_content, with_payloads, with_sort_keys, explains_scores, .. } =
        *options;
    let parts = [request.with_scores, with_payloads, with_sort_keys, has_content];
    let parts = parts.into_iter().filter(|has| *has).count();
    let is_map = reply.protocol == Protocol::Resp3;
    if is_map {
        write_head(meta, reply);
        reply.array(found.len());
    } else {
        reply.array(1 + found.len() * (1 + parts));
        reply.integer(meta.total as i64);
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
        if request.with_scores {
            name("score", reply);
            write_score(document, explains_scores, reply);
        }
        if with_payloads {
            name("payload", reply);
            document.payload.write(reply);
        }
        if with_sort_keys {
            name("sortkey", reply);
            write_sort_key(document, reply);
        }
        if has_content {
            name("extra_attributes", reply);
            write_row(&document.fields, reply);
        }
        if is_map {
            name("values", reply);
            reply.array(0);
        }
    }
}

/// Writes the reply of `FT.AGGREGATE`.
pub(super) fn write_rows(rows: &[ResultRow], meta: ReplyMeta, reply: &mut Reply<'_>) {
    if reply.protocol == Protocol::Resp3 {
        write_head(meta, reply);
        reply.array(rows.len());
        for fields in rows {
            reply.map(2);
            reply.bulk(b"extra_attributes");
            write_row(fields, reply);
            reply.bulk(b"values");
            reply.array(0);
        }
        return;
    }
    reply.array(1 + rows.len());
    reply.integer(meta.total as i64);
    rows.iter().for_each(|fields| write_row(fields, reply));
}

/// Writes rows together with the cursor for further ones, which is 0 if there are none.
pub(super) fn write_cursor(
    rows: &[ResultRow],
    meta: ReplyMeta,
    cursor: u64,
    reply: &mut Reply<'_>,
) {
    reply.array(2);
    write_rows(rows, meta, reply);
    reply.integer(cursor as i64);
}
