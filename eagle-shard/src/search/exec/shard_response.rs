//! The shard side of a search: handles the coordinator's `#search` requests.
//!
//! | request | response |
//! | --- | --- |
//! | `find request` | the first slice of results |
//! | `count request` | the statistics of the query's terms |
//! | `weigh task statistics` | the first slice of results, after `count` |
//! | `more task` | the next slice |
//! | `last task` | the partial results, after a timeout |
//! | `cancel task` | nothing: the task is dropped. Never sent to another node |
//! | `facts index` | statistics for `FT.INFO` |
//! | `tags index field from` | a batch of tags, and the start of the next batch |
//! | `similar index distance from term ...` | similar terms for `FT.SPELLCHECK`, in batches |
//! | `rows index cursor count`, `forget index cursor` | reads or deletes a cursor |
//!
//! A response starts with one byte: `!` before an error line, `.` if an index must catch up first,
//! or `=` before the result.

use eagle_resp::{Args, number::parse_u64};

use super::{
    encoding::{WireReader, WireWriter},
    memory::SEARCH_OUT_OF_MEMORY,
    shard_search::{Answer, SearchRun},
};
use crate::{
    search::{
        index::shard_indexes::LocalIndex,
        query::{
            matcher::{Statistics, WEIGHED_MAX},
            request::Inquiry,
        },
        text::tokenizer::{FIRST_WORD, distance},
    },
    shard::Shard,
};

/// The budget in records of one slice of building an index for a search.
const BUILT_RECORDS: usize = 400;
/// The number of expired documents that are reindexed in one slice.
const EXPIRED_RECORDS: usize = 200;
/// The maximum number of tags per response.
const TAGS_MAX: usize = 4096;
/// The approximate number of term pairs that are compared per response.
const PAIRS_MAX: usize = 4096;

/// A decoded response of a shard.
#[derive(Debug)]
pub(super) enum Share<'a> {
    Error(String),
    /// Retry the request, because an index is being built.
    Later,
    Whole(WireReader<'a>),
}

impl<'a> Share<'a> {
    pub(super) fn read(bytes: &'a [u8]) -> Self {
        match bytes.split_first() {
            Some((b'!', line)) => Self::Error(String::from_utf8_lossy(line).into_owned()),
            Some((b'.', _)) | None => Self::Later,
            Some((_, rest)) => Self::Whole(WireReader(rest)),
        }
    }
}

/// The statistics of an index.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexFigures {
    pub(super) documents: u64,
    pub(super) numbers: u64,
    pub(super) terms: u64,
    pub(super) words: u64,
    pub(super) bytes: u64,
    pub(super) failures: u64,
    pub(super) vector_bytes: u64,
    /// Vectors that are not in a graph yet.
    pub(super) unlinked: u64,
    /// The number of shards that are still building the index.
    pub(super) building: u64,
    /// The number of keys scanned, and of all keys.
    pub(super) progress: [u64; 2],
}

impl IndexFigures {
    fn all(&mut self) -> [&mut u64; 11] {
        let [done, keys] = &mut self.progress;
        [
            &mut self.documents,
            &mut self.numbers,
            &mut self.terms,
            &mut self.words,
            &mut self.bytes,
            &mut self.failures,
            &mut self.vector_bytes,
            &mut self.unlinked,
            &mut self.building,
            done,
            keys,
        ]
    }

    /// Adds the statistics of another shard.
    pub(super) fn add(&mut self, wire: &mut WireReader<'_>) {
        for figure in self.all() {
            *figure += wire.number().unwrap_or(0);
        }
    }
}

impl Statistics {
    pub(super) fn write(&self, wire: &mut WireWriter) {
        wire.byte(u8::from(self.is_crowded));
        wire.number(self.documents).number(self.len_sum).number(self.words.len() as u64);
        for (word, count) in &self.words {
            wire.text(word).number(*count);
        }
    }

    pub(super) fn read(wire: &mut WireReader<'_>) -> Option<Self> {
        let is_crowded = wire.byte()? == 1;
        let (documents, len_sum) = (wire.number()?, wire.number()?);
        let words = wire.list(|wire| Some((wire.text()?.to_vec(), wire.number()?)))?;
        Some(Self { documents, len_sum, words: words.into_iter().collect(), is_crowded })
    }

    /// Adds the statistics of another shard.
    pub(super) fn add(&mut self, other: Self) {
        self.documents += other.documents;
        self.len_sum += other.len_sum;
        for (word, count) in other.words {
            *self.words.entry(word).or_insert(0) += count;
        }
        self.is_crowded |= other.is_crowded || self.words.len() as u64 > WEIGHED_MAX;
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut wire = WireWriter::default();
        self.write(&mut wire);
        wire.0
    }
}

impl Shard {
    /// Handles a request of the coordinator. `args` starts with `#search`.
    pub(crate) fn search_share(&mut self, args: Args<'_>) -> Vec<u8> {
        self.follow_touched();
        self.forget_runs();
        let question = args.get(1).unwrap_or_default();
        if question == b"cancel" {
            drop(self.take_run(args.get(2).unwrap_or_default()));
            return vec![b'='];
        }
        if self.follow_expired(EXPIRED_RECORDS) {
            return vec![b'.'];
        }
        if matches!(question, b"count" | b"find" | b"tags" | b"similar") && self.builds_indexes() {
            self.build_indexes(BUILT_RECORDS);
            return vec![b'.'];
        }
        let answer = match question {
            b"find" => self.begin_run(args.from(2), false),
            b"count" => self.begin_run(args.from(2), true),
            b"weigh" => self.weigh(&args[2], &args[3]),
            b"more" => self.take_run(&args[2]).and_then(|run| self.go_on_with(run, false)),
            b"last" => self.take_run(&args[2]).and_then(|run| self.go_on_with(run, true)),
            b"facts" => self.figures(&args[2]),
            b"tags" => self.tags(&args[2], &args[3], args.get(4).unwrap_or_default()),
            b"similar" => self.similar_words(args.from(2)),
            b"rows" => self.kept_rows(args.from(2)),
            _ => self.forget_rows(args.from(2)),
        };
        match answer {
            Ok(wire) => wire.0,
            Err(line) => [b"!", line.as_bytes()].concat(),
        }
    }

    fn local(&mut self, name: &[u8]) -> Result<&mut LocalIndex, String> {
        let number = self.search.catalog.find(name).map(|definition| definition.number);
        let local = number.and_then(|number| self.search.find(number));
        local.ok_or_else(|| "Unknown index name".to_owned())
    }

    /// Parses the client's search request again.
    fn inquiry(&self, args: Args<'_>) -> Result<Inquiry, String> {
        let is_aggregation = args.get(0).is_some_and(|name| name == b"ft.aggregate");
        Inquiry::parse(args, is_aggregation, &self.search.catalog)
    }

    /// Starts a search task. With `counts`, the coordinator wants its term statistics first.
    fn begin_run(&mut self, args: Args<'_>, counts: bool) -> Result<WireWriter, String> {
        let inquiry = self.inquiry(args)?;
        let now = self.now;
        self.search.numbers += 1;
        let (number, memory) = (self.search.numbers, self.search.memory.clone());
        let local = self.local(&inquiry.definition.name)?;
        local.used = now;
        let run = SearchRun::new(number, inquiry, &local.index, counts, now, &memory);
        self.go_on_with(run, false)
    }

    /// Resumes a task with the term statistics of all shards.
    fn weigh(&mut self, number: &[u8], counted: &[u8]) -> Result<WireWriter, String> {
        let mut run = self.take_run(number)?;
        run.weigh(Statistics::read(&mut WireReader(counted)));
        self.go_on_with(run, false)
    }

    fn take_run(&mut self, number: &[u8]) -> Result<SearchRun, String> {
        let number = parse_u64(number);
        let at = self.search.runs.iter().position(|run| Some(run.number) == number);
        let at = at.ok_or("ERR The search was given up")?;
        Ok(self.search.runs.swap_remove(at))
    }

    fn go_on_with(&mut self, mut run: SearchRun, is_last: bool) -> Result<WireWriter, String> {
        run.used = self.now;
        let definition = run.inquiry.definition.number;
        let mut search = std::mem::take(&mut self.search);
        let answer = search.find(definition).map(|local| match is_last {
            true => run.end(self, &local.index),
            false => run.go_on(self, &local.index),
        });
        let fits = answer.as_ref().is_none_or(|answer| run.update_memory(answer));
        if fits && answer.as_ref().is_some_and(|answer: &Answer| answer.run > 0) {
            search.runs.push(run);
        }
        self.search = search;
        if !fits {
            return Err(SEARCH_OUT_OF_MEMORY.to_owned());
        }
        let answer = answer.ok_or("ERR The index was dropped")?;
        let mut wire = WireWriter::of(b'=');
        wire.0.extend(answer.write());
        Ok(wire)
    }

    fn figures(&mut self, name: &[u8]) -> Result<WireWriter, String> {
        let keys = self.len(crate::call::DbId(0)) as u64;
        let LocalIndex { index, build, looked_at, .. } = self.local(name)?;
        let tags = (0..index.columns.len()).filter_map(|at| index.tags(at));
        // All vectors of a field have the same size.
        let vectors = index.columns.iter().filter_map(|column| {
            let first = column.vector(column.present.min()?)?;
            Some(first.bytes() as u64 * column.present.len())
        });
        let mut figures = IndexFigures {
            documents: index.len(),
            numbers: index.numbers_used() as u64,
            terms: index.words.len() as u64,
            words: index.len_sum + tags.map(|tags| tags.len() as u64).sum::<u64>(),
            bytes: index.bytes() as u64,
            failures: index.failures,
            vector_bytes: vectors.sum::<u64>() + index.link_bytes() as u64,
            unlinked: index.unlinked(),
            building: u64::from(build.is_some()),
            progress: if build.is_some() { [(*looked_at).min(keys), keys] } else { [keys, keys] },
        };
        let mut wire = WireWriter::of(b'=');
        for figure in figures.all() {
            wire.number(*figure);
        }
        Ok(wire)
    }

    /// Responds with the first tag of the next batch, then a batch of tags starting at `from`.
    fn tags(&mut self, name: &[u8], field: &[u8], from: &[u8]) -> Result<WireWriter, String> {
        let LocalIndex { index, .. } = self.local(name)?;
        let attribute = index.definition.attribute(field).ok_or("ERR No such field")?;
        let tags = index.tags(attribute).ok_or("ERR Not a tag field")?;
        let some: Vec<(&[u8], u32)> = tags.from(from).take(TAGS_MAX + 1).collect();
        let next = some.get(TAGS_MAX).map_or(&b""[..], |(tag, _)| tag);
        let mut wire = WireWriter::of(b'=');
        wire.text(next).number(some.len().min(TAGS_MAX) as u64);
        for (tag, _) in some.iter().take(TAGS_MAX) {
            wire.text(tag);
        }
        Ok(wire)
    }

    /// Responds with the first index term of the next batch, then for each query term: whether the
    /// index has it, and the similar terms with their document frequencies.
    fn similar_words(&mut self, args: Args<'_>) -> Result<WireWriter, String> {
        let LocalIndex { index, .. } = self.local(&args[0])?;
        let distance_max = parse_u64(&args[1]).unwrap_or(1) as usize;
        let (from, words) = (&args[2], args.from(3));
        let count = PAIRS_MAX.div_ceil(words.len().max(1));
        let some: Vec<(&[u8], u32)> =
            index.words.from(from.max(FIRST_WORD)).take(count + 1).collect();
        let next = some.get(count).map_or(&b""[..], |(text, _)| text);
        let mut wire = WireWriter::of(b'=');
        wire.text(next).number(if from.is_empty() { index.len() } else { 0 });
        for word in words {
            let word = String::from_utf8_lossy(word);
            wire.byte(u8::from(index.words.number(word.as_bytes()).is_some()));
            let is_similar = |(text, _): &&(&[u8], u32)| {
                let text = std::str::from_utf8(text);
                text.is_ok_and(|text| distance(&word, text, distance_max).is_some())
            };
            let similar: Vec<_> = some.iter().take(count).filter(is_similar).collect();
            wire.number(similar.len() as u64);
            for (text, number) in similar {
                wire.text(text).number(index.words.documents(*number).len());
            }
        }
        Ok(wire)
    }

    /// The position of a cursor in the list. `args` has its index name and its ID.
    fn place_of_rows(&self, args: Args<'_>) -> Option<usize> {
        let (index, number) = (self.search.catalog.find(&args[0])?.number, parse_u64(&args[1])?);
        self.search.kept.iter().position(|kept| (kept.index, kept.number) == (index, number))
    }

    /// The next rows of a cursor, and whether there are more.
    fn kept_rows(&mut self, args: Args<'_>) -> Result<WireWriter, String> {
        let at = self.place_of_rows(args).ok_or("ERR Cursor not found")?;
        let (count, now) = (args.get(2).and_then(parse_u64), self.now);
        let mut wire = WireWriter::of(b'=');
        self.search.kept[at].take(count.map(|count| count as usize), now, &mut wire);
        self.search.kept.retain(|kept| !kept.is_empty());
        Ok(wire)
    }

    fn forget_rows(&mut self, args: Args<'_>) -> Result<WireWriter, String> {
        let at = self.place_of_rows(args).ok_or("ERR Cursor does not exist")?;
        self.search.kept.swap_remove(at);
        Ok(WireWriter::of(b'='))
    }
}
