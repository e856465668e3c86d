//! Queries by labels ([`LabelQuery`]) on all shards.
//!
//! A shard answers in *slices* of keys, in their order, and keeps no state in between. If a slice
//! follows links to other shards, the coordinator gets the summaries of those keys and asks for
//! the slice again. That never happens between nodes, because links stay within a slot there.
//!
//! The reply is written in slices too, and counts towards the memory of the search.

use std::{collections::BTreeMap, sync::Arc};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};

use super::{
    encoding::{WireReader, WireWriter},
    participants::{SearchTargets, ShardAddress},
    shard_request::ShardRequest,
};
use crate::{
    call::DbId,
    error::Error,
    keyspace::relations::{
        labels::{KeyResult, LabelQuery, LabelReply, ResultLimits},
        links::{KeyReader, LinkScope},
    },
    search::error::SearchError,
    shard::Shard,
    types::TYPES,
    value::fetch::ValueFetcher,
};

/// A slice ends after this many candidates, records, or bytes of results or of fetched records.
const SLICE_KEYS: usize = 256;
const SLICE_RECORDS: usize = 1024;
const SLICE_BYTES: usize = 256 << 10;
/// The approximate memory of a result, besides its bytes.
const RESULT_OVERHEAD_BYTES: usize = 96;

type BytesByKey = BTreeMap<Vec<u8>, Vec<u8>>;

/// The request for a slice.
#[derive(Clone, Debug)]
pub struct LabelRequest {
    /// The command, with its name in lower case.
    pub(super) command: Arc<OwnedArgs>,
    query: Arc<dyn LabelQuery>,
    db: DbId,
    /// The first candidate.
    pub(super) from: Vec<u8>,
    /// The summaries of linked keys on other shards.
    summaries: BytesByKey,
    /// It only asks for those summaries.
    wants_summaries: bool,
    /// Its coordinator is in this process. That of an earlier release expects finished results.
    is_local: bool,
}

impl LabelRequest {
    pub(super) fn parse(command: OwnedArgs, db: DbId, from: Vec<u8>) -> Result<Self, SearchError> {
        let name = command.as_args().get(0).unwrap_or_default();
        let owner = TYPES.iter().find(|it| it.specs().any(|spec| spec.name.as_bytes() == name));
        let relations = owner.and_then(|data_type| data_type.relations).ok_or(Error::Syntax);
        let query = relations.and_then(|relations| (relations.parse_query)(command.as_args()));
        let (query, command) = (query.map_err(search_error)?.into(), Arc::new(command));
        let (summaries, wants_summaries, is_local) = Default::default();
        Ok(Self { command, query, db, from, summaries, wants_summaries, is_local })
    }

    /// Asks for a retry until the shard has indexed all keys.
    pub(super) fn respond(&self, shard: &mut Shard) -> Result<WireWriter, SearchError> {
        shard.build_relation_index(SLICE_RECORDS);
        match shard.relations.is_complete() {
            true => self.run(shard, &ValueFetcher::without_reads(&shard.log), false),
            false => Ok(WireWriter::with_tag(b'.')),
        }
    }

    /// Responds with the results, the linked keys that are wanted, and the next candidate. A slice
    /// ends before a key that is not in memory. With a command's fetcher this is the planner.
    pub(crate) fn run(
        &self,
        shard: &Shard,
        fetcher: &ValueFetcher<'_>,
        is_planner: bool,
    ) -> Result<WireWriter, SearchError> {
        let (db, now) = (self.db, shard.now);
        let summaries = self.summaries.iter().map(|(key, summary)| (&key[..], &summary[..]));
        let mut scope = LinkScope { summaries: summaries.collect(), ..LinkScope::default() };
        if self.wants_summaries {
            let fetcher = is_planner.then_some(fetcher);
            let keys = KeyReader { shard, db, now, fetcher, scope: &mut scope };
            let results = self.summaries.keys().filter_map(|key| {
                Some((&key[..], shard.summarize(keys.find(shard.key(key))?, fetcher)))
            });
            return Ok(encode_slice(&Vec::from_iter(results), &scope, None));
        }
        let (stored_db, slice) =
            (shard.databases.stored_db(db.0.into()), (&*self.from, SLICE_KEYS));
        let (matches, mut next) =
            shard.relations.labels.find(stored_db, self.query.filter(), slice);
        let (mut results, mut records, mut bytes, mut first_left) = (Vec::new(), 0, 0, None);
        let inline_records = match self.is_local && !shard.has_cold_data() {
            true => shard.slice_limits.slice_entries.div_ceil(4),
            false => usize::MAX,
        };
        let limits = ResultLimits { bytes_max: shard.search.memory.limit, inline_records };
        for key in matches.into_iter().filter(|key| !shard.is_foreign_key(key)) {
            let fetched = if is_planner { shard.log.fetched_bytes() as usize } else { 0 };
            if records >= SLICE_RECORDS || bytes.max(fetched) >= SLICE_BYTES {
                next = Some(key);
                break;
            }
            let fetches = shard.has_cold_data().then_some(fetcher);
            let keys = KeyReader { shard, db, now, fetcher: fetches, scope: &mut scope };
            let read = self.query.read(keys, key, limits);
            if let Ok(Some((result, count))) = &read {
                (records, bytes) = (records + count, bytes + result.len());
            }
            // The later keys only show what else to fetch, or to ask other shards for.
            if fetcher.is_complete() && scope.wanted.is_empty() {
                results.extend(read.map_err(search_error)?.map(|(result, _)| (key, result)));
            } else {
                first_left.get_or_insert(key);
            }
        }
        Ok(encode_slice(&results, &scope, first_left.or(next)))
    }
}

fn encode_slice(
    results: &[(&[u8], Vec<u8>)],
    scope: &LinkScope<'_>,
    next: Option<&[u8]>,
) -> WireWriter {
    let mut wire = WireWriter::with_tag(b'=');
    wire.0.reserve(results.iter().map(|(key, result)| key.len() + result.len() + 16).sum());
    wire.number(results.len() as u64);
    results.iter().for_each(|(key, result)| _ = wire.text(key).text(result));
    wire.number(scope.wanted.len() as u64);
    scope.wanted.iter().map(Vec::as_slice).chain(next).for_each(|key| _ = wire.text(key));
    wire
}

fn search_error(error: Error) -> SearchError {
    let mut line = String::new();
    error.write(&mut line);
    SearchError::FromShard(line)
}

/// The coordinator's state.
#[derive(Debug)]
pub(super) struct LabelSearch {
    first: LabelRequest,
    results: BytesByKey,
    pub(super) memory_bytes: usize,
    /// The next slices, which may wait for `summaries`.
    slices: Vec<(ShardAddress, LabelRequest)>,
    summaries: BytesByKey,
    has_asked_for_summaries: bool,
    reply: Option<PartialReply>,
}

/// The reply so far, once all shards have finished.
#[derive(Debug)]
struct PartialReply {
    results: Vec<KeyResult>,
    writer: Box<dyn LabelReply>,
    out: Vec<u8>,
}

impl LabelSearch {
    pub(super) fn new(
        name: &str,
        args: Args<'_>,
        targets: &SearchTargets,
    ) -> Result<Self, SearchError> {
        let command = [name.as_bytes()].into_iter().chain(args.from(1)).collect();
        let first = LabelRequest {
            is_local: true,
            ..LabelRequest::parse(command, targets.db, Vec::new())?
        };
        let slices = targets.shards.iter().map(|shard| (*shard, first.clone())).collect();
        let (results, summaries, memory_bytes, has_asked_for_summaries) = Default::default();
        Ok(Self {
            first,
            results,
            memory_bytes,
            slices,
            summaries,
            has_asked_for_summaries,
            reply: None,
        })
    }

    pub(super) fn merge_response(&mut self, shard: ShardAddress, wire: &mut WireReader<'_>) {
        let results = wire.list(|wire| Some((wire.text()?.to_vec(), wire.text()?.to_vec())));
        if self.has_asked_for_summaries {
            return self.summaries.extend(results.unwrap_or_default());
        }
        for (key, result) in results.unwrap_or_default() {
            self.memory_bytes += RESULT_OVERHEAD_BYTES + key.len() + result.len();
            self.results.insert(key, result);
        }
        let wanted = wire.list(|wire| Some((wire.text()?.to_vec(), Vec::new())));
        if let Some(from) = wire.text().map(<[u8]>::to_vec) {
            let summaries = BytesByKey::from_iter(wanted.unwrap_or_default());
            self.summaries.extend(summaries.clone());
            self.slices.push((shard, LabelRequest { from, summaries, ..self.first.clone() }));
        }
    }

    /// The next requests, once all shards have responded. There are none at the end.
    pub(super) fn next_round(&mut self, cores: u16) -> Vec<(ShardAddress, ShardRequest)> {
        let summaries = std::mem::take(&mut self.summaries);
        self.has_asked_for_summaries = !self.has_asked_for_summaries && !summaries.is_empty();
        if self.has_asked_for_summaries {
            let request = LabelRequest { summaries, wants_summaries: true, ..self.first.clone() };
            let request = ShardRequest::Labels(Arc::new(request));
            return (0..cores).map(|core| (ShardAddress::local(core), request.clone())).collect();
        }
        for (key, summary) in self.slices.iter_mut().flat_map(|(_, it)| &mut it.summaries) {
            summary.extend(summaries.get(key).into_iter().flatten());
        }
        self.slices.drain(..).map(|(to, it)| (to, ShardRequest::Labels(Arc::new(it)))).collect()
    }

    /// The keys whose values the reply exposes.
    pub(super) fn exposed_keys(&self) -> impl Iterator<Item = &[u8]> {
        let keys = self.reply.iter().flat_map(|reply| &reply.results).map(|(key, _)| key);
        keys.chain(self.results.keys())
            .map(Vec::as_slice)
            .filter(|_| self.first.query.reads_values())
    }

    /// Writes a slice of the reply, and returns that once it is complete.
    pub(super) fn write_slice(&mut self, protocol: Protocol) -> Option<Vec<u8>> {
        let PartialReply { results, writer, out } = self.reply.get_or_insert_with(|| {
            let results = Vec::from_iter(std::mem::take(&mut self.results));
            let mut out = Vec::with_capacity(self.memory_bytes.min(SLICE_BYTES));
            let query = Arc::clone(&self.first.query);
            let writer = query.begin_reply(&results, &mut Reply::new(&mut out, protocol));
            PartialReply { results, writer, out }
        });
        let before = out.len();
        let is_complete =
            writer.write_slice(results, &mut self.memory_bytes, &mut Reply::new(out, protocol));
        self.memory_bytes += out.len() - before;
        is_complete.then(|| std::mem::take(out))
    }
}
