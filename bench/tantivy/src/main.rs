//! Runs the queries of `eagle-bench text` on tantivy, in one thread and on one segment.
//!
//! The arguments are a file with one text per line, and an empty directory for the index. The
//! program prints the size of the index in bytes. Then each line of its input is a batch of
//! queries, separated by tabs, whose first column is `top` (the best 10) or `count` (the best 10
//! and the number of matches). It replies with their CPU time in nanoseconds and their matches.

use std::{error::Error, fs, hint::black_box, io};

use rustix::time::{ClockId, clock_gettime};
use tantivy::{
    Index, IndexWriter,
    collector::{Count, TopDocs},
    doc,
    query::QueryParser,
    schema::{Field, IndexRecordOption, Schema, TextFieldIndexing, TextOptions},
};

/// Enough memory for the writer to produce a single segment.
const WRITER_BYTES: usize = 1 << 30;

fn cpu_ns() -> i64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

fn build_index(texts: &str, directory: &str) -> Result<(Index, Field), Box<dyn Error>> {
    let indexing = TextFieldIndexing::default()
        .set_tokenizer("en_stem")
        .set_index_option(IndexRecordOption::WithFreqsAndPositions);
    let mut schema = Schema::builder();
    let body = schema.add_text_field("body", TextOptions::default().set_indexing_options(indexing));
    let index = Index::create_in_dir(directory, schema.build())?;
    let mut writer: IndexWriter = index.writer_with_num_threads(1, WRITER_BYTES)?;
    for text in texts.lines() {
        writer.add_document(doc!(body => text))?;
    }
    writer.commit()?;
    writer.wait_merging_threads()?;
    Ok((index, body))
}

fn main() -> Result<(), Box<dyn Error>> {
    let [_, texts, directory] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: eagle-bench-tantivy TEXTS DIRECTORY".into());
    };
    let (index, body) = build_index(&fs::read_to_string(texts)?, directory)?;
    let sizes = fs::read_dir(directory)?.map(|entry| Ok(entry?.metadata()?.len()));
    println!("{}", sizes.sum::<io::Result<u64>>()?);
    let searcher = index.reader()?.searcher();
    let parser = QueryParser::for_index(&index, vec![body]);
    let top = || TopDocs::with_limit(10).order_by_score();
    for line in io::stdin().lines() {
        let line = line?;
        let mut columns = line.split('\t');
        let counts = columns.next() == Some("count");
        let (started, mut matches) = (cpu_ns(), 0);
        for query in columns {
            let query = parser.parse_query(query)?;
            if counts {
                matches += black_box(searcher.search(&query, &(top(), Count))?).1;
            } else {
                black_box(searcher.search(&query, &top())?);
            }
        }
        println!("{} {matches}", cpu_ns() - started);
    }
    Ok(())
}
