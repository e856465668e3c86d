//! Runs a command: its function changes copies of series in a *batch*, which is then stored
//! atomically. The function does not change the shard, so it is also the command's planner.

use std::ops::{Index, IndexMut};

use eagle_pmem::{CollectionId, RecordSizes};
use eagle_resp::{Args, Reply};
use hashbrown::HashTable;
use smallvec::SmallVec;

use super::{
    COLLECTION,
    series::{ElementWrite, TimeSeries},
};
use crate::{
    call::{Call, DbId, KeyRef, UnixMs},
    command::{effect::EffectBuffer, first_key_at},
    dash::HashedKey,
    error::Error,
    keyspace::{
        FoundKey,
        change::{EventClass, KeyEvent},
        relations::links::{KeyReader, LINKS_CHANGED, LinkScope},
    },
    search::exec::encoding::WireReader,
    shard::Shard,
    value::{
        CollectionView, elements::element_bytes_max, fetch::ValueFetcher, large_collection_id,
        order::ElementOrder,
    },
};

pub(super) const NO_SUCH_KEY: Error = tsdb!("the key does not exist");
const WRONG_TYPE: Error =
    Error::Message("ERR WRONGTYPE Operation against a key holding the wrong kind of value");

/// The function of a command. Its first key is [`FIRST`].
pub(super) type SeriesCommand =
    fn(&mut SeriesBatch<'_, '_>, Args<'_>, &mut Reply<'_>) -> Result<(), Error>;

/// The number of the first key of a batch.
pub(super) const FIRST: usize = 0;

/// A key of a batch.
pub(super) struct BatchKey {
    pub(super) name: SmallVec<u8, 48>,
    hashed: HashedKey,
    found: Option<FoundKey>,
    id: Option<CollectionId>,
    /// It is on another shard, or out of scope.
    pub(super) is_remote: bool,
    is_changed: bool,
    has_new_settings: bool,
}

impl BatchKey {
    fn key(&self) -> KeyRef<'_> {
        KeyRef { bytes: &self.name, hashed: self.hashed }
    }
}

/// What a batch stores. Keys are given by their numbers.
#[derive(Default)]
pub(super) struct BatchChanges {
    keys: SmallVec<BatchKey, 1>,
    writes: SmallVec<(usize, ElementWrite), 2>,
    events: SmallVec<(usize, KeyEvent), 2>,
    effect: EffectBuffer,
    has_followed_link: bool,
    /// The other key of a rule is missing.
    has_missing_link: bool,
}

/// The keys that a command has opened. The number of a key that has a series indexes that.
pub(super) struct SeriesBatch<'a, 's> {
    pub(super) reader: KeyReader<'a, 's>,
    /// The time of the command.
    pub(super) now: u64,
    series: SmallVec<Result<TimeSeries<'a>, Error>, 1>,
    /// The numbers of the keys but the first.
    numbers: HashTable<usize>,
    changes: &'a mut BatchChanges,
}

impl<'a> Index<usize> for SeriesBatch<'a, '_> {
    type Output = TimeSeries<'a>;

    fn index(&self, at: usize) -> &Self::Output {
        self.series[at].as_ref().expect("the key has a series")
    }
}

impl IndexMut<usize> for SeriesBatch<'_, '_> {
    fn index_mut(&mut self, at: usize) -> &mut Self::Output {
        self.series[at].as_mut().expect("the key has a series")
    }
}

impl<'a, 's> SeriesBatch<'a, 's> {
    pub(super) fn new(
        reader: KeyReader<'a, 's>,
        now: UnixMs,
        changes: &'a mut BatchChanges,
    ) -> Self {
        Self { reader, now: now.0, series: SmallVec::new(), numbers: HashTable::new(), changes }
    }

    /// Opens a key of this shard.
    pub(super) fn open(&mut self, name: &[u8]) -> usize {
        let key = self.reader.shard.key(name);
        self.number_of(key).unwrap_or_else(|| self.load(key, None))
    }

    /// Opens a linked key on which the command's result depends.
    pub(super) fn follow(&mut self, origin: usize, name: &[u8]) -> usize {
        let (next, at) = (self.series.len(), self.open_linked(origin, name));
        if at == next && self.is_missing(at) {
            // Replicas learn only after a transaction that one of its keys expired or was evicted,
            // unless a command names that key.
            self.propagate("DEL", at, []);
        }
        at
    }

    /// The same for the other key of an existing rule.
    pub(super) fn follow_rule(&mut self, origin: usize, name: &[u8]) -> usize {
        let at = self.follow(origin, name);
        self.changes.has_missing_link |= self.is_missing(at);
        at
    }

    /// Opens a key that another one links to. It may be on any shard.
    pub(super) fn open_linked(&mut self, origin: usize, name: &[u8]) -> usize {
        self.changes.has_followed_link = true;
        let key = self.reader.shard.key(name);
        self.number_of(key).unwrap_or_else(|| {
            let summary = self.reader.follow(&self.changes.keys[origin].name, name);
            self.load(key, summary)
        })
    }

    fn number_of(&self, key: KeyRef<'_>) -> Option<usize> {
        let is_match =
            |at: &usize| self.changes.keys.get(*at).is_some_and(|it| *it.name == *key.bytes);
        self.numbers.find(key.hashed.hash.raw(), is_match).copied().or(Some(FIRST).filter(is_match))
    }

    /// Prepares for so many more keys, so that their large states are not moved.
    pub(super) fn reserve(&mut self, count: usize) {
        let BatchChanges { keys, writes, events, .. } = self.changes;
        self.numbers.reserve(count, |at| keys[*at].hashed.hash.raw());
        self.series.reserve_exact(count);
        keys.reserve_exact(count);
        writes.reserve(count + 1);
        events.reserve(count + 1);
    }

    fn load(&mut self, key: KeyRef<'_>, summary: Option<&[u8]>) -> usize {
        let KeyReader { shard, fetcher, .. } = self.reader;
        let found = summary.is_none().then(|| self.reader.find(key)).flatten();
        let id = found
            .filter(|found| found.value_type() == COLLECTION.value_type)
            .and_then(|found| large_collection_id(shard.record(found)));
        self.series.push(match (id, summary) {
            (Some(id), _) => {
                let view =
                    CollectionView::large(&COLLECTION, shard.collections.get(id), &shard.log);
                TimeSeries::open(fetcher.map_or(view, |it| view.with_fetcher(it))).ok_or(WRONG_TYPE)
            }
            (_, Some([number, rest @ ..])) if *number == COLLECTION.value_type.number() => {
                parse_summary(&mut WireReader(rest)).ok_or(WRONG_TYPE)
            }
            (_, None | Some([])) if found.is_none() => Err(NO_SUCH_KEY),
            _ => Err(WRONG_TYPE),
        });
        let (name, at) = (SmallVec::from(key.bytes), self.changes.keys.len());
        if at != FIRST {
            let hash = |at: &usize| self.changes.keys[*at].hashed.hash.raw();
            self.numbers.insert_unique(key.hashed.hash.raw(), at, hash);
        }
        let (hashed, is_remote, [is_changed, has_new_settings]) =
            (key.hashed, summary.is_some(), [false; 2]);
        self.changes.keys.push(BatchKey {
            name,
            hashed,
            found,
            id,
            is_remote,
            is_changed,
            has_new_settings,
        });
        at
    }

    pub(super) fn key(&self, at: usize) -> &BatchKey {
        &self.changes.keys[at]
    }

    pub(super) fn get(&self, at: usize) -> Result<&TimeSeries<'a>, Error> {
        self.series[at].as_ref().map_err(|error| *error)
    }

    pub(super) fn is_missing(&self, at: usize) -> bool {
        self.get(at).is_err_and(|error| error == NO_SUCH_KEY)
    }

    pub(super) fn insert(&mut self, at: usize, series: TimeSeries<'a>) {
        self.series[at] = Ok(series);
    }

    /// Marks a series as changed, with the name of its keyspace event, if it has one.
    pub(super) fn mark_changed(&mut self, at: usize, name: &'static str) {
        let class = if name.is_empty() { EventClass::empty() } else { EventClass::MODULE };
        self.changes.keys[at].is_changed = true;
        self.changes.events.push((at, KeyEvent { name, class: class | EventClass::CHANGE }));
    }

    /// Sends a keyspace event for a key that has not changed.
    pub(super) fn notify(&mut self, at: usize, name: &'static str) {
        self.changes.events.push((at, KeyEvent { name, class: EventClass::MODULE }));
    }

    /// Adds a command for replicas: its name, a key, and other arguments.
    pub(super) fn propagate<'p>(
        &mut self,
        name: &str,
        at: usize,
        rest: impl IntoIterator<Item = &'p [u8]>,
    ) {
        if self.reader.shard.wants_effects() {
            let mut argv = SmallVec::<&[u8], 8>::new();
            argv.extend([name.as_bytes(), &self.changes.keys[at].name]);
            rest.into_iter().for_each(|arg| argv.push(arg));
            self.changes.effect.add(&argv);
        }
    }

    /// Whether the reply of this run is sent.
    pub(super) fn is_final(&self) -> bool {
        self.reader.fetcher.is_none() && self.reader.scope.wanted.is_empty()
    }

    /// Runs a command's function, and collects its writes.
    fn execute(&mut self, command: SeriesCommand, call: &mut Call<'_>) -> Result<(), Error> {
        if !call.spec.keys_are_complete(call.args) {
            return Err(Error::Arity(call.spec.name));
        }
        let first = first_key_at(self.reader.shard, call, 1)?;
        self.load(first, (!self.reader.scope.includes(first.bytes)).then_some(&[]));
        command(self, call.args, &mut call.reply)?;
        for (at, (key, series)) in self.changes.keys.iter_mut().zip(&mut self.series).enumerate() {
            if let (true, Ok(series)) = (key.is_changed, series) {
                key.has_new_settings = series.has_new_settings;
                series.take_writes(|write| self.changes.writes.push((at, write)));
            }
        }
        Ok(())
    }
}

/// Reads the settings and the head of a series.
pub(super) fn parse_summary<'a>(wire: &mut WireReader<'_>) -> Option<TimeSeries<'a>> {
    TimeSeries::parse(None, wire.text()?, wire.text()?)
}

pub(super) fn plan(
    command: SeriesCommand,
    shard: &Shard,
    call: &mut Call<'_>,
    scope: &mut LinkScope<'_>,
) -> Result<(), Error> {
    // For the commands of a primary, no key has expired.
    for now in [call.now, UnixMs(0)] {
        let (fetcher, mut changes) =
            (ValueFetcher::for_command(&shard.log), BatchChanges::default());
        let reader = KeyReader { shard, db: call.db, now, fetcher: Some(&fetcher), scope };
        let result = SeriesBatch::new(reader, call.now, &mut changes).execute(command, call);
        if changes.keys.iter().all(|key| key.found.is_some()) {
            return result;
        }
    }
    Ok(())
}

pub(super) fn run(
    command: SeriesCommand,
    shard: &mut Shard,
    call: &mut Call<'_>,
    scope: &mut LinkScope<'_>,
) -> Result<(), Error> {
    let (db, begin, mut changes) = (call.db, call.reply.out.len(), BatchChanges::default());
    let now = if shard.exec_options.is_replicated { UnixMs(0) } else { call.now };
    let reader = KeyReader { shard, db, now, fetcher: None, scope };
    let mut result = SeriesBatch::new(reader, call.now, &mut changes).execute(command, call);
    shard.relations.has_followed_link |= changes.has_followed_link;
    if !scope.wanted.is_empty() {
        result = Err(Error::Message(LINKS_CHANGED));
    } else if scope.is_dry_run {
        // `RENAME` first writes the new name, which its longest change contains too.
        let sizes = changes.sizes();
        result = result.and_then(|()| shard.prepare_space_for_records(sizes.with(sizes.longest)));
    } else if !call.spec.writes() {
        shard.find_for_read(db, first_key_at(shard, call, 1)?, call.now);
    } else if result.is_ok() {
        result = changes.store(shard, db);
    }
    result.inspect_err(|_| call.reply.out.truncate(begin))
}

/// At least the size of a key's head record, and that of its tombstone.
fn head_bytes_max(key: &BatchKey) -> usize {
    2 * element_bytes_max(&key.name, &[])
}

impl BatchChanges {
    /// At least the sizes of its records.
    fn sizes(&self) -> RecordSizes {
        let new_keys = self.keys.iter().filter(|key| key.is_changed && key.id.is_none());
        let sizes = self.writes.iter().map(|(_, (at, value))| element_bytes_max(at, value));
        sizes.chain(new_keys.map(head_bytes_max)).collect()
    }

    fn store(&mut self, shard: &mut Shard, db: DbId) -> Result<(), Error> {
        if self.has_missing_link {
            shard.check_missing_link(self.keys[FIRST].hashed.slot)?;
        }
        for found in self.keys.iter().filter_map(|key| key.found) {
            shard.record_access(db, found);
        }
        // A replica must not see the keys that were missing because they have expired.
        for key in self.keys.iter().filter(|key| key.found.is_none() && !key.is_remote) {
            shard.reserve_tombstones(RecordSizes::contiguous(head_bytes_max(key)))?;
            shard.peek(db, key.key(), shard.now);
        }
        if self.writes.is_empty() {
            self.send_events(shard, db);
            return Ok(());
        }
        let sizes = self.sizes();
        shard.reserve_records(sizes)?;
        shard.log.begin_merged_group(sizes.bytes);
        for writes in self.writes.chunk_by(|a, b| a.0 == b.0) {
            let key = &self.keys[writes[0].0];
            let id = key.id.unwrap_or_else(|| shard.new_collection(ElementOrder::Position));
            shard.collections.change(id, |elements| {
                for (_, (position, value)) in writes {
                    match value.is_empty() {
                        true => elements.remove(&mut shard.log, position),
                        false => elements.put(&mut shard.log, position, value),
                    };
                }
            });
            if key.id.is_none() {
                let old = shard.find_even_if_expired(db, key.key());
                shard.put_collection_head(db, key.key(), old, COLLECTION.value_type, id, None);
            } else if key.has_new_settings {
                shard.index_relations(db, key.key());
            }
        }
        shard.log.end_group();
        self.send_events(shard, db);
        shard.record_effect(std::mem::take(&mut self.effect));
        Ok(())
    }

    fn send_events(&self, shard: &mut Shard, db: DbId) {
        self.events.iter().for_each(|(at, event)| shard.notify(db, self.keys[*at].key(), *event));
    }
}
