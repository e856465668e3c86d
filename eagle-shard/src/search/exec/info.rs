//! The reply of `FT.INFO`. Some clients read parts of it by position: the type and prefixes of an
//! index, and the type of each field.
//!
//! An *attribute* is an indexed field. `IndexStats` has the sums over all shards. Statistics that
//! EagleDB does not keep are constants.

use eagle_resp::{Protocol, Reply};

use super::shard_response::IndexStats;
use crate::{
    call::is_keyword,
    search::{
        index::failures::FieldFailures,
        schema::{FieldSchema, FieldType, IndexDefinition},
        text::tokenizer::TextLanguage,
    },
};

const MEGABYTE: f64 = 1_048_576.0;
/// All of these are 0, because indexes change in place and need no garbage collection.
const GC_STATS: [&str; 7] = [
    "bytes_collected",
    "total_ms_run",
    "total_cycles",
    "average_cycle_time_ms",
    "last_run_time_ms",
    "gc_numeric_trees_missed",
    "gc_blocks_denied",
];

fn write_text(name: &str, value: &[u8], reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.bulk(value);
}

fn write_number(name: &str, value: f64, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.double(value);
}

fn write_integer(name: &str, value: u64, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.integer(value as i64);
}

/// Writes the definition and statistics of an index.
pub(super) fn write_info(definition: &IndexDefinition, stats: &IndexStats, reply: &mut Reply<'_>) {
    let (header, mut pairs) = (reply.defer_header(), 4);
    write_text("index_name", &definition.name, reply);
    reply.bulk(b"index_options");
    let mut options = definition.options.clone();
    options.retain(|option| *option != "SKIPINITIALSCAN");
    if options.contains(&"NOOFFSETS") && !options.contains(&"NOHL") {
        options.push("NOHL");
    }
    reply.array(options.len());
    options.iter().for_each(|option| reply.simple(option));
    reply.bulk(b"index_definition");
    write_definition(definition, reply);
    reply.bulk(b"attributes");
    reply.array(definition.attributes.len());
    definition.attributes.iter().for_each(|field| attribute(field, reply));
    let average = |sum: f64, count: u64| if count > 0 { sum / count as f64 } else { 0.0 };
    let IndexStats { documents, terms, records, bytes, failures, vector_bytes, .. } = *stats;
    let texts = bytes.saturating_sub(vector_bytes);
    for (name, value) in [
        ("num_docs", documents),
        ("max_doc_id", stats.doc_ids),
        ("num_terms", terms),
        ("num_records", records),
        ("total_inverted_index_blocks", terms),
        ("hash_indexing_failures", failures),
        ("indexing", u64::from(stats.shards_building > 0)),
        ("number_of_uses", 0),
        ("cleaning", 0),
        ("vectors_to_link", stats.pending_vectors),
    ] {
        write_integer(name, value, reply);
        pairs += 1;
    }
    // The keys that the scan of existing keys has covered, and all keys.
    let [done, keys] = stats.progress;
    let [offsets_mb, sort_keys_mb, keys_mb, doc_table_mb] =
        stats.part_bytes.map(|bytes| bytes as f64 / MEGABYTE);
    for (name, value) in [
        ("inverted_sz_mb", texts as f64 / MEGABYTE),
        ("vector_index_sz_mb", vector_bytes as f64 / MEGABYTE),
        ("offset_vectors_sz_mb", offsets_mb),
        ("doc_table_size_mb", doc_table_mb),
        ("sortable_values_size_mb", sort_keys_mb),
        ("key_table_size_mb", keys_mb),
        ("total_index_memory_sz_mb", bytes as f64 / MEGABYTE),
        ("records_per_doc_avg", average(records as f64, documents)),
        ("bytes_per_record_avg", average(texts as f64, records)),
        ("offsets_per_term_avg", 1.0),
        ("offset_bits_per_record_avg", 32.0),
        ("total_indexing_time", 0.0),
        ("percent_indexed", if keys == 0 { 1.0 } else { done as f64 / keys as f64 }),
    ] {
        write_number(name, value, reply);
        pairs += 1;
    }
    if let Some(stop_words) = &definition.stop_words {
        reply.bulk(b"stopwords_list");
        reply.array(stop_words.len());
        stop_words.iter().for_each(|word| reply.bulk(word.as_bytes()));
        pairs += 1;
    }
    write_failures(failures, stats.failure_details.last(), reply);
    write_field_statistics(definition, stats, reply);
    pairs += write_usage(stats, reply);
    reply.set_deferred_map(header, pairs + 2);
}

/// Writes the remaining sizes, the loads and the cursors. Returns the number of pairs.
fn write_usage(stats: &IndexStats, reply: &mut Reply<'_>) -> usize {
    let sizes = ["text_overhead_sz_mb", "tag_overhead_sz_mb", "geoshapes_sz_mb"];
    for (name, bytes) in sizes.into_iter().zip(stats.lookup_bytes) {
        write_number(name, bytes as f64 / MEGABYTE, reply);
    }
    write_integer("documents_loaded", stats.documents_loaded, reply);
    reply.bulk(b"gc_stats");
    reply.map(GC_STATS.len());
    GC_STATS.iter().for_each(|name| write_number(name, 0.0, reply));
    // A read does not occupy its cursor, so all cursors are idle.
    let [own, all, max] = stats.cursors;
    let cursors = [
        ("global_idle", all),
        ("global_total", all),
        ("index_capacity", max),
        ("index_total", own),
    ];
    reply.bulk(b"cursor_stats");
    reply.map(cursors.len());
    cursors.into_iter().for_each(|(name, count)| write_integer(name, count, reply));
    sizes.len() + 3
}

fn write_field_statistics(definition: &IndexDefinition, stats: &IndexStats, reply: &mut Reply<'_>) {
    reply.bulk(b"field statistics");
    reply.array(definition.attributes.len());
    for (at, attribute) in definition.attributes.iter().enumerate() {
        reply.map(3);
        write_text("identifier", &attribute.path, reply);
        write_text("attribute", &attribute.name, reply);
        let failures = stats.failure_details.of_field(at);
        write_failures(failures.map_or(0, |failures| failures.count), failures, reply);
    }
}

fn write_failures(count: u64, last: Option<&FieldFailures>, reply: &mut Reply<'_>) {
    reply.bulk(b"Index Errors");
    reply.map(3);
    write_integer("indexing failures", count, reply);
    write_text("last indexing error", last.map_or(b"N/A", |last| &last.last_reason), reply);
    write_text("last indexing error key", last.map_or(b"N/A", |last| &last.last_key), reply);
}

fn write_definition(definition: &IndexDefinition, reply: &mut Reply<'_>) {
    let fields = [
        ("language_field", &definition.language_field),
        ("score_field", &definition.score_field),
        ("payload_field", &definition.payload_field),
    ];
    let named = fields.iter().filter(|(_, field)| field.is_some()).count();
    reply.map(5 + named + usize::from(definition.filter.is_some()));
    write_text("key_type", if definition.is_json { b"JSON" } else { b"HASH" }, reply);
    reply.bulk(b"prefixes");
    reply.array(definition.prefixes.len().max(1));
    definition.prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    if definition.prefixes.is_empty() {
        reply.bulk(b"");
    }
    if let Some((filter, _)) = &definition.filter {
        write_text("filter", filter, reply);
    }
    // Redis leaves English out here, and go-redis then expects the score as the third entry.
    let is_english = definition.language == TextLanguage::default();
    let write_language = |reply: &mut Reply<'_>| {
        write_text("default_language", definition.language.name().as_bytes(), reply);
    };
    if !is_english {
        write_language(reply);
    }
    for (name, field) in fields {
        if name == "score_field" {
            write_number("default_score", definition.default_score, reply);
        }
        if let Some(field) = field {
            write_text(name, field, reply);
        }
    }
    let indexes_all =
        definition.indexes_all.as_ref().is_some_and(|value| is_keyword(value, "ENABLE"));
    write_text("indexes_all", if indexes_all { b"true" } else { b"false" }, reply);
    if is_english {
        write_language(reply);
    }
}

/// In RESP2 the flags follow the pairs. In RESP3 they are a named entry.
fn attribute(attribute: &FieldSchema, reply: &mut Reply<'_>) {
    let (header, mut pairs) = (reply.defer_header(), 3);
    write_text("identifier", &attribute.path, reply);
    write_text("attribute", &attribute.name, reply);
    write_text("type", attribute.kind.name().as_bytes(), reply);
    let mut flags = Vec::new();
    match &attribute.kind {
        FieldType::Text { weight, phonetic, .. } => {
            write_number("WEIGHT", *weight, reply);
            pairs += 1;
            if let Some(phonetic) = phonetic {
                write_text("PHONETIC", phonetic, reply);
                pairs += 1;
            }
        }
        FieldType::Tag { separator, is_case_sensitive } => {
            write_text(
                "SEPARATOR",
                if *separator == 0 { b"" } else { std::slice::from_ref(separator) },
                reply,
            );
            pairs += 1;
            if *is_case_sensitive {
                flags.push("CASESENSITIVE");
            }
        }
        FieldType::Vector(params) => {
            write_text("algorithm", params.algorithm.as_bytes(), reply);
            write_text("data_type", params.element_type.name().as_bytes(), reply);
            write_integer("dim", params.dimensions as u64, reply);
            write_text("distance_metric", params.metric.name().as_bytes(), reply);
            pairs += 4;
            if params.algorithm == "HNSW" {
                for (name, value) in
                    ["M", "ef_construction", "ef_runtime"].into_iter().zip(params.hnsw)
                {
                    write_integer(name, value, reply);
                    pairs += 1;
                }
            }
        }
        FieldType::GeoShape { is_flat } => {
            write_text("coord_system", if *is_flat { b"FLAT" } else { b"SPHERICAL" }, reply);
            pairs += 1;
        }
        FieldType::Numeric | FieldType::Geo => {}
    }
    for (has, flag) in [
        (attribute.is_sortable, "SORTABLE"),
        (attribute.is_unnormalized, "UNF"),
        (matches!(attribute.kind, FieldType::Text { stems: false, .. }), "NOSTEM"),
        (!attribute.is_indexed, "NOINDEX"),
        (attribute.has_suffix_trie, "WITHSUFFIXTRIE"),
        (attribute.indexes_empty, "INDEXEMPTY"),
        (attribute.indexes_missing, "INDEXMISSING"),
    ] {
        flags.extend(has.then_some(flag));
    }
    if reply.protocol == Protocol::Resp3 {
        reply.bulk(b"flags");
        reply.array(flags.len());
        flags.iter().for_each(|flag| reply.simple(flag));
        reply.set_deferred_map(header, pairs + 1);
    } else {
        flags.iter().for_each(|flag| reply.simple(flag));
        reply.set_deferred_array(header, 2 * pairs + flags.len());
    }
}
