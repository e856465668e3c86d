//! A search task: the execution of a search on one shard, in slices.
//!
//! ```text
//!  index built? ─▶ expand terms ─▶ candidates ─▶ match, score, keep the top ─▶ load fields
//!                                      └▶ HNSW search narrows them ─▲
//!                  └── one slice at a time: the coordinator requests the next ──┘
//! ```
//!
//! If scoring needs them, the coordinator first sums the term statistics of all shards.
//!
//! Documents may change between slices, so each result is matched again when its fields are loaded.
//! A document that matches throughout is always found.

use std::cmp::Ordering;

use roaring::RoaringBitmap;

use super::{
    encoding::{WireReader, WireWriter},
    memory::SearchMemory,
};
use crate::{
    call::UnixMs,
    memory::reservation::Reservation,
    search::{
        aggregate::{datum::Datum, pipeline::Row},
        index::{DocumentIndex, document_source::DocumentSource},
        query::{
            matcher::{Matcher, Statistics, WEIGHED_MAX, distance},
            request::{Aggregation, Inquiry, InquiryShape, Listing},
            term_expansion::Expansion,
        },
        schema::AttributeKind,
        text::highlight::Sought,
        vector::vector_index::{SeekTarget, Seeking, Sighting},
    },
    shard::Shard,
};

/// The budget of a slice in work units (comparisons of numbers): under a millisecond. Tests need
/// many slices.
const SLICE_WORK: usize = if cfg!(test) { 20_000 } else { 400_000 };
/// The cost of looking up a document by its key and reading it.
const READ_WORK: usize = 2000;
/// The number of candidates per batch.
const BATCH: usize = 64;
/// The approximate maximum size of a shard's response, in bytes.
const ANSWER_BYTES: usize = 1 << 20;

/// A search on one shard.
#[derive(Debug)]
pub(crate) struct SearchRun {
    pub(crate) number: u64,
    pub(crate) inquiry: Inquiry,
    /// The global term statistics. `None` means those of this shard alone.
    statistics: Option<Statistics>,
    /// Whether the coordinator waits for the statistics of this shard.
    counts: bool,
    expansion: Expansion,
    matching: Option<Matching>,
    /// When its last slice was requested.
    pub(crate) used: UnixMs,
    memory: Reservation,
    /// Its memory limit in bytes.
    memory_limit: usize,
}

#[derive(Debug)]
struct Matching {
    matcher: Matcher,
    candidates: RoaringBitmap,
    /// The first candidate that was not tested. `None` if all were.
    next: Option<u32>,
    /// The HNSW search that narrows the candidates before they are tested.
    seeking: Option<Seeking>,
    total: u64,
    hits: Vec<Hit>,
    /// The count and total bytes of the text sort keys so far.
    sort_keys: (usize, usize),
    /// The hits are pruned and sorted, with the best last.
    is_sorted: bool,
}

/// A matching document.
#[derive(Debug)]
struct Hit {
    document: u32,
    rank: Rank,
}

/// The values that determine the order of a result.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rank {
    pub(crate) score: f64,
    pub(crate) distance: f64,
    pub(crate) sort: Datum,
    /// Ties are broken by age, oldest first, and then by key.
    pub(crate) born: u64,
}

/// The sort order of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RankOrder {
    Distance,
    Score,
    Field { is_descending: bool },
}

/// A result that is sent to the coordinator.
#[derive(Clone, Debug)]
pub(crate) struct FoundDocument {
    pub(crate) key: Vec<u8>,
    pub(crate) rank: Rank,
    pub(crate) payload: Datum,
    pub(crate) fields: Row,
}

/// A slice of a shard's results.
#[derive(Clone, Debug, Default)]
pub(crate) struct Answer {
    /// The ID of the task if it has more, or else 0.
    pub(crate) run: u64,
    /// The number of matching documents, as far as it is known.
    pub(crate) total: u64,
    pub(crate) found: Vec<FoundDocument>,
    /// The term statistics of this shard, if they were requested.
    pub(crate) counted: Option<Statistics>,
}

impl Matching {
    /// Restricts the candidates to these documents.
    fn narrow(&mut self, documents: RoaringBitmap) {
        self.candidates &= documents;
        self.next = self.candidates.min();
    }
}

impl Hit {
    fn compare(&self, other: &Self, order: RankOrder, index: &DocumentIndex) -> Ordering {
        let key = |hit: &Self| index.document(hit.document).map(|known| &known.key);
        self.rank.compare(&other.rank, order).then_with(|| key(self).cmp(&key(other)))
    }
}

impl FoundDocument {
    /// The approximate memory of the result.
    pub(crate) fn memory(&self) -> usize {
        let beside = self.key.len() + self.rank.sort.bytes() + self.payload.bytes();
        size_of::<Self>() + beside + self.fields.memory()
    }

    pub(crate) fn compare(&self, other: &Self, order: RankOrder) -> Ordering {
        self.rank.compare(&other.rank, order).then_with(|| self.key.cmp(&other.key))
    }
}

impl Rank {
    fn compare(&self, other: &Self, order: RankOrder) -> Ordering {
        let first = match order {
            RankOrder::Distance => self.distance.total_cmp(&other.distance),
            RankOrder::Score => other.score.total_cmp(&self.score),
            RankOrder::Field { is_descending } => self.sort.compare_by(&other.sort, is_descending),
        };
        first.then_with(|| self.born.cmp(&other.born))
    }
}

impl Inquiry {
    /// The order by which shards select their top results.
    pub(crate) fn order_on_shards(&self) -> RankOrder {
        if self.question.nearest.is_some() { RankOrder::Distance } else { self.order() }
    }

    /// The order in which the client gets the results.
    pub(crate) fn order(&self) -> RankOrder {
        match (&self.sort, &self.question.nearest) {
            (Some((_, is_descending)), _) => RankOrder::Field { is_descending: *is_descending },
            (None, Some(_)) => RankOrder::Distance,
            (None, None) => RankOrder::Score,
        }
    }

    /// Whether results are returned as they are found, in no order.
    pub(crate) fn streams(&self) -> bool {
        matches!(self.shape, InquiryShape::Rows(_)) && self.question.nearest.is_none()
    }
}

impl Answer {
    pub(crate) fn write(&self) -> Vec<u8> {
        let mut wire = WireWriter::default();
        wire.number(self.run).number(self.total).number(self.found.len() as u64);
        for FoundDocument { key, rank, payload, fields } in &self.found {
            wire.text(key).double(rank.score).double(rank.distance).datum(&rank.sort);
            wire.number(rank.born).datum(payload);
            fields.write(&mut wire);
        }
        wire.byte(u8::from(self.counted.is_some()));
        if let Some(counted) = &self.counted {
            counted.write(&mut wire);
        }
        wire.0
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut wire = WireReader(bytes);
        let (run, total) = (wire.number()?, wire.number()?);
        let found = wire.list(|wire| {
            let key = wire.text()?.to_vec();
            let (score, distance, sort) = (wire.double()?, wire.double()?, wire.datum()?);
            let rank = Rank { score, distance, sort, born: wire.number()? };
            Some(FoundDocument { key, rank, payload: wire.datum()?, fields: Row::read(wire)? })
        })?;
        let counted = if wire.byte()? == 1 { Some(Statistics::read(&mut wire)?) } else { None };
        Some(Self { run, total, found, counted })
    }
}

impl SearchRun {
    /// Creates a task. With `counts`, it first reports term statistics.
    pub(crate) fn new(
        number: u64,
        inquiry: Inquiry,
        index: &DocumentIndex,
        counts: bool,
        now: UnixMs,
        memory: &SearchMemory,
    ) -> Self {
        let expansion = Expansion::new(&inquiry.question, index);
        Self {
            number,
            inquiry,
            statistics: None,
            counts,
            expansion,
            matching: None,
            used: now,
            memory: memory.searches.reserve(0),
            memory_limit: memory.limit,
        }
    }

    /// Sets the global term statistics.
    pub(crate) fn weigh(&mut self, statistics: Option<Statistics>) {
        self.counts = false;
        self.statistics = statistics;
    }

    /// Updates the memory reservation after a slice. Returns whether the task and the slice's
    /// results are within the limit.
    pub(crate) fn update_memory(&mut self, answer: &Answer) -> bool {
        let bytes = self.matching.as_ref().map_or(0, |matching| {
            let Matching { hits, candidates, sort_keys: (count, bytes), .. } = matching;
            let sort_keys = hits.len() * (bytes / (*count).max(1));
            hits.capacity() * size_of::<Hit>() + sort_keys + candidates.serialized_size()
        });
        self.memory.resize(bytes);
        bytes + answer.found.iter().map(FoundDocument::memory).sum::<usize>() <= self.memory_limit
    }

    /// Runs one slice.
    pub(crate) fn go_on(&mut self, shard: &Shard, index: &DocumentIndex) -> Answer {
        let has_changed = self.expansion.follow(index);
        let work = self.expansion.go_on(index, SLICE_WORK);
        let under_way = Answer { run: self.number, ..Answer::default() };
        if !self.expansion.is_whole() {
            return under_way;
        }
        if self.counts {
            let counted = Some(self.matcher(index).frequencies(index));
            return Answer { counted, ..under_way };
        }
        let mut matching = match self.matching.take() {
            Some(matching) => matching,
            None => self.begin(index),
        };
        if has_changed {
            matching.matcher = self.matcher(index);
        }
        self.match_some(shard, index, &mut matching, work);
        let answer = self.answer(shard, index, &mut matching);
        if answer.run > 0 {
            self.matching = Some(matching);
        }
        answer
    }

    /// Runs the last slice after a timeout, and returns the partial results.
    pub(crate) fn end(&mut self, shard: &Shard, index: &DocumentIndex) -> Answer {
        self.expansion.give_up();
        self.counts = false;
        let has_changed = self.expansion.follow(index);
        let mut matching = match self.matching.take() {
            Some(matching) => matching,
            None => self.begin(index),
        };
        if has_changed {
            matching.matcher = self.matcher(index);
        }
        self.match_some(shard, index, &mut matching, 0);
        if let Some(seeking) = matching.seeking.take()
            && let Some((attribute, _)) = self.target()
            && let Some(vectors) = index.columns[attribute].vectors()
        {
            // The nearest so far, which need not be the true nearest.
            let found = vectors.found(seeking);
            matching.narrow(found);
            self.match_some(shard, index, &mut matching, 0);
        }
        matching.next = None;
        Answer { run: 0, ..self.answer(shard, index, &mut matching) }
    }

    /// Tests candidates until the slice's budget is used up.
    fn match_some(
        &self,
        shard: &Shard,
        index: &DocumentIndex,
        matching: &mut Matching,
        mut work: usize,
    ) {
        work += self.seek(shard, index, matching);
        while work < SLICE_WORK
            && matching.seeking.is_none()
            && let Some(next) = matching.next
        {
            if self.inquiry.streams() && matching.hits.len() * READ_WORK > SLICE_WORK {
                break;
            }
            let mut rest = matching.candidates.iter();
            rest.advance_to(next);
            let batch: Vec<u32> = rest.by_ref().take(BATCH).collect();
            matching.next = rest.next();
            let mut batch = batch.into_iter();
            while work < SLICE_WORK
                && let Some(document) = batch.next()
            {
                work += self.look_at(document, shard, index, matching);
            }
            matching.next = batch.next().or(matching.next);
        }
    }

    /// Builds the response for this slice. It names the task, unless all results were sent.
    fn answer(&self, shard: &Shard, index: &DocumentIndex, matching: &mut Matching) -> Answer {
        let order = self.inquiry.order_on_shards();
        let is_matched = matching.next.is_none() && matching.seeking.is_none();
        if is_matched && !self.inquiry.streams() && !matching.is_sorted {
            // The best goes last, so it is popped first.
            prune(&mut matching.hits, self.inquiry.wanted(), order, index);
            matching.hits.sort_by(|one, other| other.compare(one, order, index));
            matching.is_sorted = true;
        } else if self.inquiry.streams() {
            matching.hits.reverse();
        }
        let mut answer = Answer { total: matching.total, ..Answer::default() };
        if is_matched || self.inquiry.streams() {
            self.read_fields(shard, index, matching, &mut answer);
        }
        if !(is_matched && matching.hits.is_empty()) {
            answer.run = self.number;
        }
        answer
    }

    fn matcher(&self, index: &DocumentIndex) -> Matcher {
        let own = || Statistics {
            documents: index.len(),
            len_sum: index.len_sum,
            ..Statistics::default()
        };
        let mut statistics = self.statistics.clone().unwrap_or_else(own);
        statistics.is_crowded |= self.expansion.has_more_words_than(WEIGHED_MAX);
        let make = |statistics: &Statistics| {
            Matcher::new(&self.inquiry, index, statistics, &self.expansion)
        };
        let matcher = make(&statistics);
        if statistics.is_crowded || !matcher.is_crowded() {
            return matcher;
        }
        make(&Statistics { is_crowded: true, ..statistics })
    }

    fn begin(&self, index: &DocumentIndex) -> Matching {
        let matcher = self.matcher(index);
        let mut candidates = matcher.candidates(index).unwrap_or_else(|| index.living.clone());
        if let Some(keys) = &self.inquiry.keys {
            let named = keys.iter().filter_map(|key| index.number(key));
            candidates &= named.collect::<RoaringBitmap>();
        }
        if let Some(nearest) = &self.inquiry.question.nearest {
            candidates &= &index.columns[nearest.attribute].present;
        }
        let seeking = self.target().and_then(|(attribute, target)| {
            index.columns[attribute].vectors()?.seek(&target, &candidates)
        });
        Matching {
            matcher,
            next: candidates.min(),
            candidates,
            seeking,
            total: 0,
            hits: Vec::new(),
            sort_keys: (0, 0),
            is_sorted: false,
        }
    }

    /// The attribute and target of the HNSW search: the nearest vectors, or those within a radius.
    fn target(&self) -> Option<(usize, SeekTarget<'_>)> {
        let question = &self.inquiry.question;
        let Some(nearest) = &question.nearest else {
            let (attribute, radius, vector) = question.radius()?;
            return Some((attribute, SeekTarget::within(vector, radius)));
        };
        let target = SeekTarget::nearest(&nearest.vector, nearest.count, nearest.effort);
        (!nearest.is_exact).then_some((nearest.attribute, target))
    }

    /// Continues the HNSW search. When it ends, only its results remain candidates. Returns the
    /// work done.
    fn seek(&self, shard: &Shard, index: &DocumentIndex, matching: &mut Matching) -> usize {
        let Some(mut seeking) = matching.seeking.take() else { return 0 };
        let Some((attribute, target)) = self.target() else { return 0 };
        let Some(vectors) = index.columns[attribute].vectors() else { return 0 };
        let Matching { matcher, candidates, .. } = matching;
        let accepts = |document| {
            if !candidates.contains(document) {
                return (0, false);
            }
            let is_wanted = matcher.matches(index, document) && !shard.hides(index, document);
            (matcher.cost(index, document), is_wanted)
        };
        let (work, sighting) = vectors.go_on(&mut seeking, &target, accepts, SLICE_WORK);
        match sighting {
            Sighting::Far => matching.seeking = Some(seeking),
            Sighting::Lost => {}
            Sighting::Found => matching.narrow(vectors.found(seeking)),
        }
        work
    }

    /// Tests a candidate, and collects it if it matches. Returns the work done.
    fn look_at(
        &self,
        document: u32,
        shard: &Shard,
        index: &DocumentIndex,
        matching: &mut Matching,
    ) -> usize {
        let Matching { matcher, total, hits, sort_keys, .. } = matching;
        let cost = matcher.cost(index, document);
        let mut work = 20 + cost;
        let Some(known) = index.document(document) else { return work };
        if !matcher.matches(index, document) || shard.hides(index, document) {
            return work;
        }
        *total += 1;
        let mut rank = Rank { born: known.born.0, ..Rank::default() };
        let is_by_score = self.inquiry.order() == RankOrder::Score && !self.inquiry.streams();
        if self.inquiry.with_scores || is_by_score {
            rank.score = matcher.score(index, document);
            work += 4 * cost;
        }
        if let Some(nearest) = &self.inquiry.question.nearest {
            let distance = distance(index, nearest.attribute, &nearest.vector, document);
            let Some(distance) = distance else { return work };
            rank.distance = distance;
            work += nearest.vector.bytes() / 16;
        }
        if let Some((name, _)) = &self.inquiry.sort {
            (rank.sort, work) = self.sort_key(name, document, (shard, index), matcher, &rank, work);
            if let Datum::Text(text) = &rank.sort {
                *sort_keys = (sort_keys.0 + 1, sort_keys.1 + text.len());
                // So a slice copies about as many bytes as a response holds.
                work += text.len() / 4;
            }
        }
        let wanted = self.inquiry.wanted();
        if wanted > 0 {
            hits.push(Hit { document, rank });
        }
        if hits.len() > 1000 && hits.len() / 2 > wanted {
            work += 10 * hits.len();
            prune(hits, wanted, self.inquiry.order_on_shards(), index);
        }
        work
    }

    /// The sort key of a document, and the updated work count.
    fn sort_key(
        &self,
        name: &[u8],
        document: u32,
        (shard, index): (&Shard, &DocumentIndex),
        matcher: &Matcher,
        rank: &Rank,
        work: usize,
    ) -> (Datum, usize) {
        let nearest = self.inquiry.question.nearest.as_ref();
        if nearest.is_some_and(|nearest| nearest.name == name) {
            return (Datum::Number(rank.distance), work);
        }
        if let Some(distance) = matcher.distance(index, name, document) {
            return (Datum::Number(distance), work);
        }
        let attribute = index.definition.attribute(name);
        if let Some(sorted) = attribute.and_then(|at| index.sorted(at, document)) {
            return (sorted, work);
        }
        let source = index.document(document).and_then(|known| shard.source(&known.key));
        let field = source.as_ref().and_then(|source| source.field(index.definition.path(name)));
        (field.map_or(Datum::Null, |value| Datum::Text(value.into_owned())), work + READ_WORK)
    }

    /// Loads the fields of hits until the slice's budget is used up.
    fn read_fields(
        &self,
        shard: &Shard,
        index: &DocumentIndex,
        matching: &mut Matching,
        answer: &mut Answer,
    ) {
        let sought = match &self.inquiry.shape {
            InquiryShape::Documents(listing) if !listing.extract.is_plain() => {
                Some(Sought::new(self.inquiry.question.words(), self.inquiry.definition.language))
            }
            _ => None,
        };
        let (mut work, mut bytes) = (0, 0);
        while work < SLICE_WORK
            && bytes < ANSWER_BYTES
            && let Some(Hit { document, rank }) = matching.hits.pop()
        {
            work += READ_WORK;
            let known = index.document(document);
            // The doc ID may have been reused meanwhile.
            let Some(known) = known.filter(|known| known.born.0 == rank.born) else { continue };
            work += matching.matcher.cost(index, document);
            if !matching.matcher.matches(index, document) {
                continue;
            }
            let distances = self.distances(&matching.matcher, index, document, &rank);
            let Some((payload, fields)) =
                self.fields(shard, &known.key, distances, &rank, sought.as_ref())
            else {
                continue;
            };
            bytes += fields.bytes() + payload.bytes() + rank.sort.bytes();
            answer.found.push(FoundDocument { key: known.key.to_vec(), rank, payload, fields });
        }
    }

    /// The named distances that the query yields.
    fn distances(
        &self,
        matcher: &Matcher,
        index: &DocumentIndex,
        document: u32,
        rank: &Rank,
    ) -> Row {
        let question = &self.inquiry.question;
        let mut distances = Row::default();
        for name in question.distances() {
            let is_nearest = question.nearest.as_ref().is_some_and(|nearest| nearest.name == name);
            let distance = match is_nearest {
                true => Some(rank.distance),
                false => matcher.distance(index, &name, document),
            };
            if let Some(distance) = distance {
                distances.set(&name, Datum::Number(distance));
            }
        }
        distances
    }

    /// Loads the payload and fields of a document as the request specifies.
    fn fields(
        &self,
        shard: &Shard,
        key: &[u8],
        distances: Row,
        rank: &Rank,
        sought: Option<&Sought>,
    ) -> Option<(Datum, Row)> {
        let document = shard.source(key)?;
        let payload = self.inquiry.definition.payload_field.as_ref();
        let payload = payload.and_then(|field| document.field(field));
        let payload = payload.map_or(Datum::Null, |value| Datum::Text(value.into_owned()));
        let mut fields = match &self.inquiry.shape {
            InquiryShape::Documents(listing) => self.listed(listing, &document, distances),
            InquiryShape::Rows(rows) => self.row(rows, &document, distances),
        };
        match &self.inquiry.shape {
            InquiryShape::Documents(listing) => {
                for (name, value) in &mut fields.0 {
                    if let (Some(sought), Datum::Text(text)) = (sought, value) {
                        *text = listing.extract.of(name, text, sought);
                    }
                }
            }
            InquiryShape::Rows(rows) => {
                let named = |known: &&[Vec<u8>; 2]| known[0] == b"__key";
                for [_, name] in rows.loaded.iter().filter(named) {
                    fields.set(name, Datum::Text(key.to_vec()));
                }
                if self.inquiry.with_scores {
                    fields.set(b"__score", Datum::Number(rank.score));
                }
            }
        }
        Some((payload, fields))
    }

    /// The fields that `FT.SEARCH` returns, before highlighting.
    fn listed(&self, listing: &Listing, document: &DocumentSource<'_>, distances: Row) -> Row {
        if !listing.has_content {
            return Row::default();
        }
        let Some(returned) = &listing.returned else {
            let mut row = distances;
            document.for_each_field(|field, value| {
                row.0.push((field.to_vec(), Datum::Text(value.to_vec())));
            });
            return row;
        };
        let value = |field: &[u8]| match distances.get(field) {
            Datum::Null => {
                let value = document.field(self.inquiry.definition.path(field));
                value.map(|value| Datum::Text(value.into_owned()))
            }
            distance => Some(distance),
        };
        let fields =
            returned.iter().filter_map(|[field, name]| Some((name.clone(), value(field)?)));
        // A request may name a large field any number of times. Beyond the limit, the task fails.
        let mut bytes = 0;
        let fits = |(_, value): &(Vec<u8>, Datum)| {
            let fitted = bytes <= self.memory_limit;
            bytes += value.bytes();
            fitted
        };
        Row(fields.take_while(fits).collect())
    }

    /// The input row of `FT.AGGREGATE`. Numeric fields become numbers.
    fn row(&self, rows: &Aggregation, document: &DocumentSource<'_>, distances: Row) -> Row {
        let definition = &self.inquiry.definition;
        let typed = |field: &[u8], value: &[u8]| {
            let attribute = definition.attributes.iter().find(|known| known.path == field);
            let is_number =
                attribute.is_some_and(|known| matches!(known.kind, AttributeKind::Numeric));
            let number = eagle_resp::parse_f64(value).filter(|_| is_number);
            number.map_or_else(|| Datum::Text(value.to_vec()), Datum::Number)
        };
        let mut row = distances;
        if rows.loads_all {
            document.for_each_field(|field, value| row.set(field, typed(field, value)));
        }
        let mut bytes = 0;
        for [field, name] in &rows.loaded {
            let path = definition.path(field);
            let value = match row.get(field) {
                Datum::Null => document.field(path).map(|value| typed(path, &value)),
                known => Some(known),
            };
            if let Some(value) = value {
                bytes += value.bytes();
                row.set(name, value);
            }
            if bytes > self.memory_limit {
                // The task fails, unless the values have replaced each other.
                bytes = row.bytes();
                if bytes > self.memory_limit {
                    break;
                }
            }
        }
        row
    }
}

impl Shard {
    /// Whether another shard owns the slot of a document, and so returns it.
    fn hides(&self, index: &DocumentIndex, document: u32) -> bool {
        self.away.is_some()
            && index.document(document).is_some_and(|known| self.is_away(&known.key))
    }
}

/// Keeps the best hits only.
fn prune(hits: &mut Vec<Hit>, wanted: usize, order: RankOrder, index: &DocumentIndex) {
    if hits.len() > wanted {
        if wanted > 0 {
            hits.select_nth_unstable_by(wanted - 1, |one, other| one.compare(other, order, index));
        }
        hits.truncate(wanted);
    }
}
