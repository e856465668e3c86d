//! The search coordinator. It runs on the client's core, sends requests to all shards, and merges
//! their responses.
//!
//! ```text
//!  FT.SEARCH ─▶ collect term statistics      ─▶ all shards    (only if scoring needs them)
//!            ─▶ fetch the top results        ─▶ all shards ─┬▶ merge, limit, reply
//!                    ▲                                      │
//!                    └──── shards that have more ◀──────────┘
//! ```
//!
//! On timeout, each shard returns its partial results or the search fails, depending on
//! `ON_TIMEOUT`. The default timeout does not run while an index is being built.
//!
//! The coordinator does no I/O: its owner delivers the requests and responses ([`SearchStep`]). For
//! a single shard, [`converse`] does that.

use ahash::AHashSet;
use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_u64};

use super::{
    encoding::WireReader,
    hybrid::Hybrid,
    memory::SEARCH_OUT_OF_MEMORY,
    participants::{Answered, Audience, ShardPlace},
    replies::{ReplyHead, write_cursor, write_listing, write_profile, write_rows},
    shard_response::{IndexFigures, Share},
    shard_search::{Answer, FoundDocument},
    spellcheck::Spelling,
};
use crate::{
    call::{Call, UnixMs, is},
    error::Error,
    memory::reservation::MemoryCounter,
    search::{
        aggregate::pipeline::{ALLOCATION_BYTES, Pipeline, Row},
        query::{
            matcher::{Scorer, Statistics},
            request::{Inquiry, InquiryShape},
        },
    },
    shard::Shard,
    spec::{Route, SearchTopic},
};

/// After this many rounds a search counts as long, and yields to other clients between rounds.
const ROUNDS_AT_ONCE: usize = 3;
/// The size of results from which they are pruned to the best, however few they are.
const CHOSEN_BYTES: usize = 1 << 20;

/// Opens a cursor for rows, with this count and idle time. Returns its ID, or an error line.
type KeepRows<'a> = &'a mut dyn FnMut(Vec<Row>, (usize, u64)) -> Result<u64, &'static str>;

/// The next action of a search.
#[derive(Debug)]
pub enum SearchStep {
    /// Send these `#search` requests to these shards.
    Ask(Vec<(ShardPlace, OwnedArgs)>),
    /// Send this reply to the client.
    Reply(Vec<u8>),
}

/// Coordinates one search command across shards.
#[derive(Debug)]
pub struct Conversation {
    topic: Topic,
    protocol: Protocol,
    audience: Audience,
    /// The requests of the last round, by shard.
    asked: Vec<(ShardPlace, OwnedArgs)>,
    begun: UnixMs,
    /// The time from which the timeout counts.
    since: UnixMs,
    /// The search timed out before it was complete.
    is_late: bool,
    /// The final requests were sent.
    is_ending: bool,
    rounds: usize,
    /// The hybrid search that the current search is part of.
    hybrid: Option<Box<Hybrid>>,
    /// The memory of the tags so far, or of the finished parts of a hybrid search.
    kept_bytes: usize,
    /// The counter of the client's memory.
    client_memory: MemoryCounter,
}

#[derive(Debug)]
enum Topic {
    Search(Box<Searching>),
    Facts(Vec<u8>, IndexFigures),
    /// The index and field names of `FT.TAGVALS`, and the tags so far.
    Tags([Vec<u8>; 2], Vec<Vec<u8>>),
    Spelling(Box<Spelling>),
    Rows(u64),
    Forget,
}

/// The state of an `FT.SEARCH` or `FT.AGGREGATE` in progress.
#[derive(Debug)]
struct Searching {
    inquiry: Inquiry,
    /// The request, starting with its command name.
    args: OwnedArgs,
    is_profiled: bool,
    /// The term statistics so far. `None` if they are not needed, or are complete.
    counting: Option<Statistics>,
    /// The shard tasks that wait for the global statistics.
    counted: Vec<(ShardPlace, u64)>,
    found: Vec<FoundDocument>,
    /// Memory of `found`.
    found_bytes: usize,
    /// The number of matches, by shard.
    totals: Vec<(ShardPlace, u64)>,
    pipeline: Pipeline,
}

/// No arguments.
const NONE: Args<'static> = Args::EMPTY;

fn question(words: &[&[u8]], rest: Args<'_>) -> OwnedArgs {
    std::iter::once(&b"#search"[..]).chain(words.iter().copied()).chain(rest.iter()).collect()
}

fn tag_memory(tag: &impl AsRef<[u8]>) -> usize {
    size_of::<Vec<u8>>() + ALLOCATION_BYTES + tag.as_ref().len()
}

impl Conversation {
    /// Starts coordinating a request across these shards.
    pub fn begin(
        shard: &Shard,
        topic: SearchTopic,
        args: Args<'_>,
        protocol: Protocol,
        audience: Audience,
        now: UnixMs,
    ) -> (Self, SearchStep) {
        let mut conversation = Self {
            topic: Topic::Forget,
            protocol,
            audience,
            asked: Vec::new(),
            begun: now,
            since: now,
            is_late: false,
            is_ending: false,
            rounds: 0,
            hybrid: None,
            kept_bytes: 0,
            client_memory: MemoryCounter::default(),
        };
        let step = match conversation.open(shard, topic, args) {
            Ok(asked) => conversation.ask(asked),
            Err(line) => conversation.refuse(&line),
        };
        (conversation, step)
    }

    /// Parses the command, and returns the first shard requests.
    fn open(
        &mut self,
        shard: &Shard,
        topic: SearchTopic,
        args: Args<'_>,
    ) -> Result<Vec<(ShardPlace, OwnedArgs)>, String> {
        let word = |at: usize| args.get(at).ok_or_else(|| "ERR syntax error".to_owned());
        match topic {
            SearchTopic::Documents => self.search(shard, b"ft.search", args.from(1), false),
            SearchTopic::Rows => self.search(shard, b"ft.aggregate", args.from(1), false),
            SearchTopic::Hybrid => {
                self.hybrid = Some(Box::new(Hybrid::parse(args, shard.catalog())?));
                self.next_part(shard).unwrap_or_else(|| Ok(Vec::new()))
            }
            SearchTopic::Profile => {
                let is_aggregation = is(word(2)?, "AGGREGATE");
                let name = if is_aggregation { &b"ft.aggregate"[..] } else { b"ft.search" };
                let first = if is(word(3)?, "LIMITED") { 5 } else { 4 };
                if !is(word(first - 1)?, "QUERY") {
                    return Err("ERR The QUERY keyword is expected".to_owned());
                }
                let words: OwnedArgs =
                    std::iter::once(word(1)?).chain(args.iter().skip(first)).collect();
                self.search(shard, name, words.as_args(), true)
            }
            SearchTopic::Facts => {
                self.topic = Topic::Facts(word(1)?.to_vec(), IndexFigures::default());
                Ok(self.all(&question(&[b"facts", word(1)?], NONE)))
            }
            SearchTopic::Tags => {
                let names = [word(1)?, word(2)?];
                // Other nodes may know the index earlier, but permissions are checked here.
                shard.catalog().find(names[0]).ok_or("Unknown index name")?;
                self.topic = Topic::Tags(names.map(<[u8]>::to_vec), Vec::new());
                Ok(self.all(&question(&[b"tags", names[0], names[1]], NONE)))
            }
            SearchTopic::Spelling => {
                let spelling = Spelling::parse(args, shard.catalog())?;
                let asked = question(&[b"similar"], spelling.question(b"").as_args());
                self.topic = Topic::Spelling(Box::new(spelling));
                Ok(self.all(&asked))
            }
            SearchTopic::NextRows | SearchTopic::ForgetRows => {
                let cursor = parse_u64(word(3)?).ok_or("ERR Bad cursor ID")?;
                let cores = u64::from(self.audience.cores);
                let to = ShardPlace::own((cursor % cores) as u16);
                let number = (cursor / cores).to_string();
                let mut words = vec![word(2)?, number.as_bytes()];
                let verb: &[u8] = if topic == SearchTopic::NextRows { b"rows" } else { b"forget" };
                if args.get(4).is_some_and(|word| is(word, "COUNT")) {
                    words.push(word(5)?);
                }
                words.insert(0, verb);
                self.topic = match topic {
                    SearchTopic::NextRows => Topic::Rows(cursor),
                    _ => Topic::Forget,
                };
                Ok(vec![(to, question(&words, NONE))])
            }
        }
    }

    /// Starts the next part of a hybrid search.
    fn next_part(&mut self, shard: &Shard) -> Option<Result<Vec<(ShardPlace, OwnedArgs)>, String>> {
        let question = self.hybrid.as_mut()?.questions.pop()?;
        Some(self.search(shard, b"ft.search", question.as_args(), false))
    }

    fn search(
        &mut self,
        shard: &Shard,
        name: &[u8],
        rest: Args<'_>,
        is_profiled: bool,
    ) -> Result<Vec<(ShardPlace, OwnedArgs)>, String> {
        let args: OwnedArgs = std::iter::once(name).chain(rest.iter()).collect();
        let is_aggregation = name == b"ft.aggregate";
        let inquiry = Inquiry::parse(args.as_args(), is_aggregation, shard.catalog())?;
        let counts = self.audience.is_many() && inquiry.needs_statistics();
        let stages = match &inquiry.shape {
            InquiryShape::Rows(rows) => &rows.stages[..],
            InquiryShape::Documents(_) => &[],
        };
        let searching = Searching {
            pipeline: Pipeline::new(stages, shard.search.memory.limit),
            inquiry,
            args,
            is_profiled,
            counting: counts.then(Statistics::default),
            counted: Vec::new(),
            found: Vec::new(),
            found_bytes: 0,
            totals: Vec::new(),
        };
        let args = searching.args.as_args();
        let asked = question(if counts { &[b"count"] } else { &[b"find"] }, args);
        self.topic = Topic::Search(Box::new(searching));
        self.is_ending = false;
        Ok(self.all(&asked))
    }

    /// Addresses the same request to all shards.
    fn all(&self, asked: &OwnedArgs) -> Vec<(ShardPlace, OwnedArgs)> {
        self.audience.places.iter().map(|place| (*place, asked.clone())).collect()
    }

    fn ask(&mut self, asked: Vec<(ShardPlace, OwnedArgs)>) -> SearchStep {
        self.rounds += 1;
        self.asked.clone_from(&asked);
        SearchStep::Ask(asked)
    }

    /// Whether the search should yield to other clients before its next round.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.rounds > ROUNDS_AT_ONCE
    }

    /// Sets the client's memory counter, which a cursor is charged to.
    pub fn set_client_memory(&mut self, counter: &MemoryCounter) {
        self.client_memory.clone_from(counter);
    }

    /// The approximate memory of the results so far, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.kept_bytes
            + match &self.topic {
                Topic::Search(searching) => searching.found_bytes + searching.pipeline.memory(),
                _ => 0,
            }
    }

    /// The error line, if the pipeline has failed or the results exceed the memory limit.
    fn failure(&self, shard: &Shard) -> Option<&'static str> {
        match &self.topic {
            Topic::Search(searching) if searching.pipeline.error.is_some() => {
                searching.pipeline.error
            }
            _ => (self.memory() > shard.search.memory.limit).then_some(SEARCH_OUT_OF_MEMORY),
        }
    }

    /// Extends the timeout by the milliseconds that the search has waited for memory.
    pub fn extend_timeout(&mut self, ms: u64) {
        self.since.0 += ms;
    }

    /// Ends the search. Returns the requests that cancel its remaining tasks on this node's shards.
    /// `answers` are those of the last round.
    #[must_use]
    pub fn cancel(self, answers: &[Answered<'_>]) -> Vec<(ShardPlace, OwnedArgs)> {
        let Topic::Search(searching) = self.topic else { return Vec::new() };
        let answered = answers.iter().filter_map(|answered| match Share::read(answered.answer) {
            Share::Whole(mut wire) => Some((answered.place, wire.number()?)),
            Share::Error(_) | Share::Later => None,
        });
        let asked = self.asked.iter().filter_map(|(place, asked)| {
            let asked = asked.as_args();
            let names_run = matches!(asked.get(1)?, b"more" | b"weigh" | b"last");
            Some((*place, parse_u64(asked.get(2)?).filter(|_| names_run)?))
        });
        let mut runs: Vec<_> = answered.chain(asked).chain(searching.counted).collect();
        runs.retain(|(place, run)| place.is_own() && *run > 0);
        runs.sort_unstable_by_key(|(place, run)| (place.core, *run));
        runs.dedup();
        let cancel = |run: u64| question(&[b"cancel", run.to_string().as_bytes()], NONE);
        runs.into_iter().map(|(place, run)| (place, cancel(run))).collect()
    }

    /// Records the microseconds that the search has taken so far, which `FT.HYBRID` reports.
    pub fn note_duration(&mut self, us: u64) {
        if let Some(hybrid) = &mut self.hybrid {
            hybrid.took_us = us;
        }
    }

    fn reply(&self, write: impl FnOnce(&mut Reply<'_>)) -> SearchStep {
        let mut out = Vec::new();
        write(&mut Reply::new(&mut out, self.protocol));
        SearchStep::Reply(out)
    }

    fn refuse(&self, line: &str) -> SearchStep {
        self.reply(|reply| reply.error_bytes(line.as_bytes()))
    }

    /// Handles the responses of the last round. `shard` belongs to the client's core.
    pub fn go_on(
        &mut self,
        shard: &mut Shard,
        answers: &[Answered<'_>],
        now: UnixMs,
    ) -> SearchStep {
        let (mut next, asked) = (Vec::new(), std::mem::take(&mut self.asked));
        let mut is_building = false;
        for Answered { question: at, place: from, answer } in answers.iter().copied() {
            match Share::read(answer) {
                Share::Error(line) => return self.refuse(&line),
                Share::Later => {
                    is_building = true;
                    next.push((from, asked[at].1.clone()));
                }
                Share::Whole(mut wire) => match &mut self.topic {
                    Topic::Search(searching) => {
                        if let Some(run) = searching.take(from, &mut wire) {
                            let run = run.to_string();
                            next.push((from, question(&[b"more", run.as_bytes()], NONE)));
                        }
                    }
                    Topic::Facts(_, figures) => figures.add(&mut wire),
                    Topic::Tags([index, field], tags) => {
                        let rest = wire.text().unwrap_or_default();
                        let list = wire.list(|wire| wire.text().map(<[u8]>::to_vec));
                        self.kept_bytes += list.iter().flatten().map(tag_memory).sum::<usize>();
                        tags.extend(list.unwrap_or_default());
                        if !rest.is_empty() {
                            next.push((from, question(&[b"tags", index, field, rest], NONE)));
                        }
                    }
                    Topic::Spelling(spelling) => {
                        if let Some(rest) = spelling.take(&mut wire) {
                            let rest = spelling.question(rest);
                            next.push((from, question(&[b"similar"], rest.as_args())));
                        }
                    }
                    Topic::Rows(cursor) => {
                        let has_more = wire.byte() == Some(1);
                        let rows = wire.list(Row::read).unwrap_or_default();
                        let cursor = if has_more { *cursor } else { 0 };
                        let about = ReplyHead { total: rows.len() as u64, ..ReplyHead::default() };
                        return self.reply(|reply| write_cursor(&rows, about, cursor, reply));
                    }
                    Topic::Forget => return self.reply(|reply| reply.ok()),
                },
            }
        }
        if let Some(line) = self.failure(shard) {
            return self.refuse(line);
        }
        if let Some(step) = self.heed_time(&mut next, is_building, now) {
            return step;
        }
        if !next.is_empty() {
            return self.ask(next);
        }
        if let Topic::Search(searching) = &mut self.topic
            && let Some(statistics) = searching.counting.take()
        {
            let counted = statistics.bytes();
            let runs = std::mem::take(&mut searching.counted).into_iter();
            let weigh = |(place, run): (ShardPlace, u64)| {
                (place, question(&[b"weigh", run.to_string().as_bytes(), &counted], NONE))
            };
            return self.ask(runs.map(weigh).collect());
        }
        self.end(shard, now)
    }

    /// On timeout, requests the final results of the unfinished shards, or fails the search.
    fn heed_time(
        &mut self,
        next: &mut Vec<(ShardPlace, OwnedArgs)>,
        is_building: bool,
        now: UnixMs,
    ) -> Option<SearchStep> {
        let Topic::Search(searching) = &mut self.topic else { return None };
        let Inquiry { timeout_ms, has_timeout, fails_late, .. } = searching.inquiry;
        if is_building && !has_timeout {
            self.since = now;
        }
        let is_over = timeout_ms > 0 && now.0.saturating_sub(self.since.0) > timeout_ms;
        if next.is_empty() || self.is_ending || !is_over {
            return None;
        }
        if fails_late || is_building {
            return Some(self.refuse("ERR Timeout limit was reached"));
        }
        (self.is_late, self.is_ending) = (true, true);
        searching.counting = None;
        let runs = next
            .iter()
            .filter_map(|(place, asked)| Some((*place, asked.as_args().get(2)?.to_vec())));
        let counted = searching.counted.drain(..);
        let counted = counted.map(|(place, run)| (place, run.to_string().into_bytes()));
        let last = |(place, run): (ShardPlace, Vec<u8>)| (place, question(&[b"last", &run], NONE));
        *next = runs.chain(counted).map(last).collect();
        None
    }

    /// Finishes the search after all shards have sent their last response.
    fn end(&mut self, shard: &mut Shard, now: UnixMs) -> SearchStep {
        if let (Some(hybrid), Topic::Search(searching)) = (&mut self.hybrid, &mut self.topic) {
            searching.drop_copies();
            searching.choose();
            self.kept_bytes += std::mem::take(&mut searching.found_bytes);
            hybrid.found.push(std::mem::take(&mut searching.found));
            hybrid.were_late.push(std::mem::take(&mut self.is_late));
            match self.next_part(shard) {
                Some(Ok(asked)) => return self.ask(asked),
                Some(Err(line)) => return self.refuse(&line),
                None => {}
            }
        }
        if let Some(hybrid) = self.hybrid.take() {
            return self.reply(|reply| hybrid.write(shard.search.memory.limit, reply));
        }
        let Audience { own, cores, .. } = self.audience;
        let topic = std::mem::replace(&mut self.topic, Topic::Forget);
        match topic {
            Topic::Search(searching) => {
                let took_ms = now.0.saturating_sub(self.begun.0);
                let mut searching = searching;
                if self.audience.is_far() {
                    searching.drop_copies();
                }
                let index = searching.inquiry.definition.number;
                let mut keep = |rows: Vec<Row>, cursor: (usize, u64)| {
                    let number = shard.keep_rows(index, rows, cursor, &self.client_memory)?;
                    Ok(number * u64::from(cores) + u64::from(own))
                };
                let mut out = Vec::new();
                let reply = &mut Reply::new(&mut out, self.protocol);
                match searching.write(&mut keep, took_ms, self.is_late, reply) {
                    Ok(()) => SearchStep::Reply(out),
                    Err(line) => self.refuse(line),
                }
            }
            Topic::Facts(name, figures) => match shard.catalog().find(&name) {
                Some(definition) => {
                    self.reply(|reply| super::info::write(definition, &figures, reply))
                }
                None => self.refuse("Unknown index name"),
            },
            Topic::Tags(_, mut tags) => {
                tags.sort_unstable();
                tags.dedup();
                self.reply(|reply| {
                    reply.set(tags.len());
                    tags.iter().for_each(|tag| reply.bulk(tag));
                })
            }
            Topic::Spelling(spelling) => self.reply(|reply| spelling.write(shard.catalog(), reply)),
            Topic::Rows(_) | Topic::Forget => self.reply(|reply| reply.ok()),
        }
    }
}

impl Searching {
    /// Merges a shard's response. Returns the ID of its task if that has more.
    fn take(&mut self, from: ShardPlace, wire: &mut WireReader<'_>) -> Option<u64> {
        let Answer { run, total, found, counted } = Answer::read(wire.0).unwrap_or_default();
        if let Some(counting) = &mut self.counting {
            let Some(counted) = counted else { return Some(run) };
            counting.add(counted);
            self.counted.push((from, run));
            return None;
        }
        match self.totals.iter_mut().find(|(shard, _)| *shard == from) {
            Some((_, known)) => *known = total,
            None => self.totals.push((from, total)),
        }
        if self.inquiry.streams() {
            found.into_iter().for_each(|document| self.pipeline.push(document.fields));
        } else {
            self.found_bytes += found.iter().map(FoundDocument::memory).sum::<usize>();
            self.found.extend(found);
            let wanted = self.inquiry.wanted();
            let is_much = self.found.len() > 1000 || self.found_bytes > CHOSEN_BYTES;
            if is_much && self.found.len() / 2 > wanted {
                self.choose();
            }
        }
        (run > 0).then_some(run)
    }

    /// While a slot migrates to another node, its documents may be found on both.
    fn drop_copies(&mut self) {
        let mut seen = AHashSet::new();
        self.found.retain(|document| seen.insert(document.key.clone()));
    }

    /// Keeps the best results of all shards.
    fn choose(&mut self) {
        let order = self.inquiry.order_on_shards();
        self.found.sort_by(|one, other| one.compare(other, order));
        let dropped = self.found.drain(self.inquiry.wanted().min(self.found.len())..);
        self.found_bytes -= dropped.map(|document| document.memory()).sum::<usize>();
    }

    /// Writes the reply, or returns the error line that replaces it.
    fn write(
        mut self,
        keep: KeepRows<'_>,
        took_ms: u64,
        is_late: bool,
        reply: &mut Reply<'_>,
    ) -> Result<(), &'static str> {
        self.choose();
        let is_map = reply.protocol == Protocol::Resp3;
        if self.is_profiled && !is_map {
            reply.array(2);
        }
        let mut total = self.totals.iter().map(|(_, total)| total).sum();
        if self.inquiry.question.nearest.is_some() {
            total = self.found.len() as u64;
        }
        if self.inquiry.scorer == Scorer::Bm25Norm {
            let best = self.found.iter().map(|found| found.rank.score).fold(0.0, f64::max);
            self.found.iter_mut().for_each(|found| found.rank.score /= best.max(f64::MIN_POSITIVE));
        }
        let mut about = ReplyHead { total, is_late, is_profiled: self.is_profiled };
        match &self.inquiry.shape {
            InquiryShape::Documents(listing) => {
                let order = self.inquiry.order();
                self.found.sort_by(|one, other| one.compare(other, order));
                let start = listing.offset.min(self.found.len());
                let end = (start + listing.count).min(self.found.len());
                let found = &self.found[start..end];
                write_listing(found, about, &self.inquiry, listing, reply);
            }
            InquiryShape::Rows(aggregation) => {
                let found = std::mem::take(&mut self.found).into_iter();
                found.for_each(|document| self.pipeline.push(document.fields));
                self.pipeline.finish();
                if let Some(line) = self.pipeline.error {
                    return Err(line);
                }
                let mut rows = std::mem::take(&mut self.pipeline.rows);
                about.total = self.pipeline.total;
                match aggregation.cursor {
                    None => write_rows(&rows, about, reply),
                    Some((count, idle_ms)) => {
                        // With a cursor, a RESP3 reply has no room for the profile.
                        about.is_profiled &= !is_map;
                        let rest = rows.split_off(count.min(rows.len()));
                        let cursor =
                            if rest.is_empty() { 0 } else { keep(rest, (count, idle_ms))? };
                        write_cursor(&rows, about, cursor, reply);
                    }
                }
            }
        }
        if about.is_profiled {
            if is_map {
                reply.bulk(b"profile");
            }
            write_profile(&self.inquiry, ReplyHead { total, ..about }, took_ms, reply);
        }
        Ok(())
    }
}

/// Runs a whole search on a single shard, which is the client's.
pub(crate) fn converse(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Route::Search(topic) = call.spec.route else { unreachable!("it is a search") };
    let protocol = call.reply.protocol;
    let audience = Audience { places: vec![ShardPlace::own(0)], cores: 1, own: 0 };
    let (mut conversation, mut step) =
        Conversation::begin(shard, topic, call.args, protocol, audience, call.now);
    loop {
        match step {
            SearchStep::Reply(reply) => {
                call.reply.out.extend_from_slice(&reply);
                return Ok(());
            }
            SearchStep::Ask(asked) => {
                let answers: Vec<Vec<u8>> =
                    asked.iter().map(|(_, args)| shard.search_share(args.as_args())).collect();
                let answer =
                    |(question, answer)| Answered { question, place: ShardPlace::own(0), answer };
                let answers: Vec<Answered<'_>> =
                    answers.iter().map(Vec::as_slice).enumerate().map(answer).collect();
                step = conversation.go_on(shard, &answers, call.now);
            }
        }
    }
}
