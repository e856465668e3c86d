//! Offloading: runs a command on a large JSON document on another thread, with a copy of the
//! document.
//!
//! ```text
//!  shard   Error::Offload ─▶ copy, in slices          write, in slices ─▶ end: new value, reply
//!  thread                          └─▶ run, on a shard with this key alone ─┘
//! ```
//!
//! A handler that finds a document or JSON text that is expensive to process fails with
//! [`Error::Offload`]. The owner of the shard then locks the key and runs these steps, serving
//! other keys in between. In a transaction or a script the command runs inline instead.
//!
//! The handler runs again on the worker thread. There `Shard::document` returns the copy, and the
//! handler's writes are buffered (`OffloadedWrite`) until the key's shard applies them. A read-only
//! command can pass its copy on to another ([`OffloadedResult::share_copy_with`]).
//!
//! A document is a flat sequence of *tokens*: scalars, member names, and the starts and ends of
//! containers. A small one is one record of the shard's log; a large one is a *collection* of many.
//! A *slice* is a step that is short enough not to delay other clients. A large result is written
//! as an *import*, a collection that has no key until its *head record* is written.

use std::{
    cell::RefCell,
    fmt, mem,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use eagle_pmem::{CollectionId, RecordSizes, layout::record_bytes_max};
use eagle_resp::{OwnedArgs, Protocol, Reply};

use super::{OffloadRequest, split_reply};
use crate::{
    call::{Call, DbId, KeyRef, RunningCommand, UnixMs},
    error::Error,
    keyspace::{
        FoundKey,
        change::{ChangeList, EventClass, KeyEvent},
    },
    shard::{ExecOptions, Shard, ShardConfig},
    spec::CommandSpec,
    value::{
        DOCUMENT, StringEncoding,
        document::{
            DocumentError, JsonDocument, JsonToken,
            path::PathStep,
            store::{OFFLOAD_BYTES, fits_one_record},
            subtree::SubtreeReader,
        },
        fetch::ValueFetcher,
        large_collection_id,
    },
};

/// Tokens scanned and bytes copied per slice: about 50 us.
const COPY_SLICE_TOKENS_AND_BYTES: (usize, usize) = (16 << 10, 128 << 10);
/// Pieces of a new document written per slice: about 100 us.
const PIECES_PER_SLICE: usize = 2;
/// Copies of its document that a command holds in memory, and its overhead in bytes per token.
const DOCUMENT_COPIES: usize = 3;
const TOKEN_BYTES: usize = 24;

/// Records of a document that are read from the disk ahead of its copy.
const READ_AHEAD_RECORDS: usize = 64;
const READ_FAILED: Error = Error::Message(crate::tiering::READ_FAILED);

/// The kind of value that a key holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StoredValue {
    #[default]
    Nothing,
    /// A value of another type.
    Other,
    /// A document in one record.
    Packed,
    /// A document in many.
    Large(CollectionId),
}

/// The part of a key's value that has been copied so far.
#[derive(Default)]
struct KeyCopy {
    stored: StoredValue,
    expiry: Option<UnixMs>,
    document: SubtreeReader,
    /// The finished copy, if commands share it.
    shared: Option<Arc<JsonDocument>>,
    /// A record could not be read from the disk.
    has_failed: bool,
}

/// The part of its key's value that a command reads.
#[derive(Debug)]
pub(crate) enum OffloadNeeds {
    /// Nothing: it replaces the value.
    Nothing,
    /// The subtree at the end of this path prefix
    /// (`JsonPath::static_prefix`).
    Subtree(Vec<PathStep>),
}

impl OffloadNeeds {
    /// Whether a copy with this has all that `other` needs.
    fn covers(&self, other: &Self) -> bool {
        let (Self::Subtree(own), Self::Subtree(other)) = (self, other) else { return false };
        let is_same = |steps: (&PathStep, &PathStep)| match steps {
            (PathStep::Names(own), PathStep::Names(other)) => own == other,
            (PathStep::Indices(own), PathStep::Indices(other)) => own == other,
            _ => false,
        };
        own.len() <= other.len() && own.iter().zip(other).all(is_same)
    }
}

/// A command that is to run on another thread.
pub struct OffloadedCommand {
    /// Its entry in the command table.
    pub spec: &'static CommandSpec,
    /// Its arguments.
    pub args: OwnedArgs,
    /// Its database.
    pub db: DbId,
    /// The current time, fixed for the duration of the command.
    pub now: UnixMs,
    /// The protocol of its client.
    pub protocol: Protocol,
    /// Maximum size of its reply in bytes.
    pub reply_limit: usize,
    /// Its execution options.
    options: ExecOptions,
    needs: OffloadNeeds,
    splice_bytes_max: usize,
    copy: KeyCopy,
    /// Whether another command needs its copy. If not, the worker thread frees it.
    keeps_copy: bool,
}

/// The buffered write of an offloaded command.
#[derive(Debug, Default)]
pub(crate) enum OffloadedWrite {
    #[default]
    Nothing,
    /// Nothing yet: the command needs the whole document.
    NeedsWholeDocument,
    /// The key was deleted.
    Deleted,
    /// A range of tokens of a multi-record document was replaced.
    Tokens { range: Range<usize>, tokens: Vec<Vec<u8>> },
    /// The key has a new document, whose tokens before `next` are already in the log.
    Document { document: Box<JsonDocument>, expiry: Option<UnixMs>, next: usize },
}

/// The input and output of an offloaded command, held by its temporary shard.
pub(crate) struct OffloadContext {
    copy: RefCell<Option<Arc<JsonDocument>>>,
    /// The document is stored in many records.
    pub(crate) is_multi_record: bool,
    /// The most bytes of tokens that the key's shard splices at once into a large document.
    pub(crate) splice_bytes_max: usize,
    pub(crate) buffered_write: OffloadedWrite,
}

impl OffloadContext {
    /// The document of the key. A command reads it once.
    pub(crate) fn take_copy(&self) -> Option<JsonDocument> {
        self.take_shared_copy().map(Arc::unwrap_or_clone)
    }

    /// The same for a command that does not change it.
    pub(crate) fn take_shared_copy(&self) -> Option<Arc<JsonDocument>> {
        self.copy.borrow_mut().take()
    }
}

/// The result of an offloaded command, to be applied by the key's shard.
pub struct OffloadedResult {
    command: OffloadedCommand,
    buffered_write: OffloadedWrite,
    events: Vec<KeyEvent>,
    /// The reply, in pieces that can be sent separately.
    reply: Vec<Vec<u8>>,
    /// Memory for the caller to free: freeing a large buffer takes milliseconds.
    pub garbage: Vec<u8>,
    /// Whether the reply exceeded its size limit.
    pub is_truncated: bool,
    /// A record could not be read from the disk, so the result is an error whatever the key holds.
    has_failed: bool,
}

impl fmt::Debug for OffloadedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} B", self.spec.name, self.args.as_args().bytes_len())
    }
}

impl fmt::Debug for OffloadedResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.command.fmt(f)
    }
}

impl OffloadedCommand {
    fn key_index(&self) -> usize {
        self.spec.first_key(self.args.as_args()).expect("it has a key")
    }

    fn key_name(&self) -> &[u8] {
        self.args.as_args().get(self.key_index()).expect("it has a key")
    }

    /// Whether both commands are read-only, and this one's copy covers what `next` reads.
    fn can_share_with(&self, next: &Self) -> bool {
        !self.spec.writes()
            && !next.spec.writes()
            && (self.db, self.key_name()) == (next.db, next.key_name())
            && self.needs.covers(&next.needs)
    }

    /// Retains the copy after the run if `next` can use it, and returns whether it can.
    pub fn keep_copy_for(&mut self, next: &Self) -> bool {
        self.keeps_copy = self.can_share_with(next);
        self.keeps_copy
    }

    /// Runs the command to completion, which may take long.
    #[must_use]
    pub fn run(mut self) -> OffloadedResult {
        let _running = RunningCommand::enter(self.spec);
        let (mut out, copy) = (Vec::new(), mem::take(&mut self.copy));
        (self.copy.stored, self.copy.expiry) = (copy.stored, copy.expiry);
        let mut result = OffloadedResult {
            buffered_write: OffloadedWrite::Nothing,
            events: Vec::new(),
            reply: Vec::new(),
            garbage: Vec::new(),
            is_truncated: false,
            has_failed: copy.has_failed,
            command: self,
        };
        let shard = result.command.temp_shard_with(copy);
        let command = &result.command;
        match shard {
            Ok(mut shard) => {
                let mut call = Call {
                    spec: command.spec,
                    args: command.args.as_args(),
                    db: TEMP_SHARD_DB,
                    now: command.now,
                    first_key_hash: None,
                    sources: &[],
                    reply: Reply::with_limit(&mut out, command.protocol, command.reply_limit),
                };
                shard.execute_with(&mut call, command.options);
                result.is_truncated = call.reply.is_truncated();
                let exists = shard
                    .find_even_if_expired(TEMP_SHARD_DB, shard.key(command.key_name()))
                    .is_some();
                let mut changes = ChangeList::default();
                shard.take_changes(&mut changes);
                result.events = changes.iter().map(|change| change.event).collect();
                let state = shard.offload_context.take().expect("it has one");
                result.buffered_write = match state.buffered_write {
                    OffloadedWrite::Nothing
                        if !exists && command.copy.stored != StoredValue::Nothing =>
                    {
                        OffloadedWrite::Deleted
                    }
                    written => written,
                };
            }
            Err(error) => write_error(error, command.protocol, &mut out),
        }
        result.reply = split_reply(out);
        result
    }
}

pub(super) fn write_error(error: Error, protocol: Protocol, out: &mut Vec<u8>) {
    let mut line = String::new();
    error.write(&mut line);
    Reply::new(out, protocol).error_line(&line);
}

/// The database used in an offloaded command's temporary shard.
const TEMP_SHARD_DB: DbId = DbId(0);

impl OffloadedCommand {
    /// Builds a temporary shard that holds only the copy of the command's key.
    fn temp_shard_with(&mut self, copy: KeyCopy) -> Result<Shard, Error> {
        if copy.has_failed {
            return Err(READ_FAILED);
        }
        let (extent_size, capacity_max) = (256 << 10, 64 << 20);
        let config =
            ShardConfig { databases: 1, extent_size, capacity_max, ..ShardConfig::default() };
        let mut shard = Shard::new(config).map_err(|_| Error::OutOfMemory)?;
        let key = shard.key(self.key_name());
        let document = match copy.stored {
            StoredValue::Nothing => None,
            StoredValue::Other => {
                shard.put_string(
                    TEMP_SHARD_DB,
                    key,
                    None,
                    b"",
                    copy.expiry,
                    StringEncoding::Auto,
                )?;
                None
            }
            StoredValue::Packed | StoredValue::Large(_) => {
                // The index needs a placeholder. The handler reads the copy.
                let mut placeholder = JsonDocument::default();
                placeholder.push(JsonToken::Null).expect("it is small");
                shard.put_document(TEMP_SHARD_DB, key, None, &placeholder, copy.expiry)?;
                match &self.needs {
                    OffloadNeeds::Nothing => None,
                    OffloadNeeds::Subtree(_) if copy.shared.is_some() => copy.shared,
                    OffloadNeeds::Subtree(prefix) => {
                        let document = copy.document.finish(prefix);
                        Some(Arc::new(
                            document
                                .map_err(|_| Error::Message(DocumentError::Malformed.message()))?,
                        ))
                    }
                }
            }
        };
        if self.keeps_copy {
            self.copy.shared.clone_from(&document);
        }
        // All keyspace events are recorded, for the key's shard to emit. There are no search
        // indexes here.
        shard.set_recorded_events(EventClass::all().difference(EventClass::INDEXED));
        shard.offload_context = Some(Box::new(OffloadContext {
            copy: RefCell::new(document),
            is_multi_record: matches!(copy.stored, StoredValue::Large(_)),
            splice_bytes_max: self.splice_bytes_max,
            buffered_write: OffloadedWrite::Nothing,
        }));
        Ok(shard)
    }
}

impl OffloadedResult {
    /// Takes the command's arguments, and keeps only those up to its key.
    pub fn take_args(&mut self) -> OwnedArgs {
        let (args, key) = (&self.command.args, self.command.key_index());
        let kept = args.as_args().first(key + 1).into();
        mem::replace(&mut self.command.args, kept)
    }

    /// Takes the pieces of a long reply, which [`Shard::end_offload`] does not send.
    pub fn take_reply(&mut self) -> Vec<Vec<u8>> {
        mem::take(&mut self.reply)
    }

    /// Shares the document copy with a command that reads the same data. Returns whether `next` is
    /// such a command. Both must have locked the key.
    pub fn share_copy_with(&self, next: &mut OffloadedCommand) -> bool {
        let own = &self.command;
        let shares = own.copy.shared.is_some() && own.can_share_with(next);
        if shares {
            let KeyCopy { stored, expiry, .. } = own.copy;
            let shared = own.copy.shared.clone();
            next.copy = KeyCopy { stored, expiry, shared, ..KeyCopy::default() };
            if let OffloadNeeds::Subtree(prefix) = &own.needs {
                next.needs =
                    OffloadNeeds::Subtree(prefix.iter().map(PathStep::clone_prefix_step).collect());
            }
        }
        shares
    }

    /// Returns the command, to be offloaded again.
    #[must_use]
    pub fn into_command(self) -> OffloadedCommand {
        let needs = match self.buffered_write {
            OffloadedWrite::NeedsWholeDocument => OffloadNeeds::Subtree(Vec::new()),
            _ => self.command.needs,
        };
        OffloadedCommand { copy: KeyCopy::default(), needs, ..self.command }
    }

    /// Replaces the result with this error.
    pub fn fail(&mut self, error: Error) {
        let mut out = Vec::new();
        write_error(error, self.command.protocol, &mut out);
        (self.buffered_write, self.events, self.reply) =
            (OffloadedWrite::Nothing, Vec::new(), vec![out]);
        (self.is_truncated, self.has_failed) = (false, error == READ_FAILED);
    }
}

impl Shard {
    /// Whether the last command must become an [`OffloadedCommand`].
    #[must_use]
    pub fn wants_document_offload(&self) -> bool {
        matches!(self.offload_request, Some(OffloadRequest::Document(_)))
    }

    /// Builds that offloaded command from its arguments.
    ///
    /// # Panics
    /// If the last command did not request that.
    pub fn take_offloaded(
        &mut self,
        (spec, args): (&'static CommandSpec, OwnedArgs),
        (db, now): (DbId, UnixMs),
        (protocol, reply_limit): (Protocol, usize),
        options: ExecOptions,
    ) -> OffloadedCommand {
        let Some(OffloadRequest::Document(needs)) = self.offload_request.take() else {
            panic!("offloading was not requested")
        };
        OffloadedCommand {
            spec,
            args,
            db,
            now,
            protocol,
            reply_limit,
            options: ExecOptions { may_offload: false, ..options },
            needs,
            splice_bytes_max: self.splice_bytes_max(),
            copy: KeyCopy::default(),
            keeps_copy: false,
        }
    }

    /// Fails with an offload request if `text` is long. `reads_value` is whether the command reads
    /// its key's value.
    pub(crate) fn offload_if_long_text(
        &mut self,
        text: &[u8],
        reads_value: bool,
    ) -> Result<(), Error> {
        if !self.exec_options.may_offload || text.len() <= OFFLOAD_BYTES {
            return Ok(());
        }
        let needs =
            if reads_value { OffloadNeeds::Subtree(Vec::new()) } else { OffloadNeeds::Nothing };
        self.offload_request = Some(OffloadRequest::Document(needs));
        Err(Error::Offload)
    }

    /// The same if the command reads the whole document under its key, and that is expensive to
    /// process.
    pub(crate) fn offload_if_expensive(&mut self, found: FoundKey) -> Result<(), Error> {
        if !self.exec_options.may_offload || !self.has_expensive_document(found) {
            return Ok(());
        }
        self.offload_request = Some(OffloadRequest::Document(OffloadNeeds::Subtree(Vec::new())));
        Err(Error::Offload)
    }

    /// Counts document bytes processed on this thread.
    #[inline]
    pub(crate) fn count_document_bytes(&self, bytes: usize) {
        let before = self.document_bytes_processed.load(Ordering::Relaxed);
        self.document_bytes_processed.store(before + bytes as u64, Ordering::Relaxed);
    }

    /// Bytes of documents and JSON text that commands have processed on this thread.
    #[must_use]
    pub fn document_bytes_processed(&self) -> u64 {
        self.document_bytes_processed.load(Ordering::Relaxed)
    }

    fn stored_value(&self, command: &OffloadedCommand) -> (Option<FoundKey>, StoredValue) {
        let key = self.key(command.key_name());
        let found = match command.options.is_replicated {
            true => self.find_even_if_expired(command.db, key),
            false => self.find_visible(command.db, key, command.now),
        };
        let stored = match found {
            None => StoredValue::Nothing,
            Some(found) if found.value_type() != DOCUMENT.value_type => StoredValue::Other,
            Some(found) => large_collection_id(self.record(found))
                .map_or(StoredValue::Packed, StoredValue::Large),
        };
        (found, stored)
    }

    /// Fetches the key of a command. Returns whether it is in memory.
    fn fetch_offloaded_key(&self, command: &OffloadedCommand, fetcher: &ValueFetcher<'_>) -> bool {
        let key = self.key(command.key_name());
        fetcher.has_all(|| _ = self.fetch_key_by(command.db, key, |offset| fetcher.record(offset)))
    }

    /// Fetches what applying a result will read.
    fn fetch_for_result(&self, result: &OffloadedResult, fetcher: &ValueFetcher<'_>) {
        if self.fetch_offloaded_key(&result.command, fetcher)
            && let OffloadedWrite::Tokens { range, tokens } = &result.buffered_write
            && let StoredValue::Large(id) = result.command.copy.stored
            && self.is_copy_current(result)
        {
            let tokens: Vec<&[u8]> = tokens.iter().map(Vec::as_slice).collect();
            self.fetch_splice(fetcher, id, range.clone(), &tokens);
        }
    }

    /// Estimates the memory that a command takes while it runs, in bytes: for the copy of its
    /// document, its parsed arguments, and a reply or a new document.
    #[must_use]
    pub fn offload_memory(&self, command: &OffloadedCommand) -> usize {
        let is_known = self.is_key_in_memory(command.db, self.key(command.key_name()).hashed);
        let stored = if is_known { self.stored_value(command).1 } else { StoredValue::Nothing };
        let document = match (stored, &command.needs) {
            (StoredValue::Large(id), OffloadNeeds::Subtree(_)) => {
                let tokens = self.collections.get(id);
                DOCUMENT_COPIES * tokens.memory_usage(&self.log) + TOKEN_BYTES * tokens.len()
            }
            _ => 0,
        };
        document + 2 * DOCUMENT_COPIES * command.args.as_args().bytes_len()
    }

    /// Copies one slice of the value of a command's key. Returns whether more remains. The slice
    /// ends early at a record that is only on disk.
    pub fn copy_offload_slice(&self, command: &mut OffloadedCommand) -> bool {
        let _running = RunningCommand::enter(command.spec);
        let fetcher = ValueFetcher::for_background(&self.log);
        let has_more =
            !self.fetch_offloaded_key(command, &fetcher) || self.copy_fetched(command, &fetcher);
        command.copy.has_failed = fetcher.has_failed();
        has_more && !command.copy.has_failed
    }

    fn copy_fetched(&self, command: &mut OffloadedCommand, fetcher: &ValueFetcher<'_>) -> bool {
        let (found, stored) = self.stored_value(command);
        if stored != command.copy.stored {
            // This is the first slice, or the key has expired since.
            let expiry = found.and_then(|found| self.expiry(found));
            command.copy = KeyCopy { stored, expiry, ..KeyCopy::default() };
        }
        if command.copy.shared.is_some() {
            return false;
        }
        let (Some(found), OffloadNeeds::Subtree(prefix)) = (found, &command.needs) else {
            return false;
        };
        let Ok(tokens) = self.entries(&DOCUMENT, found) else { return false };
        let document = &mut command.copy.document;
        let before = document.work();
        let tokens = if self.has_cold_data() { tokens.with_fetcher(fetcher) } else { tokens };
        let has_more = document.read_slice(prefix, &tokens, COPY_SLICE_TOKENS_AND_BYTES);
        if let Some(elements) = tokens.element_fetcher().filter(|_| !fetcher.is_complete()) {
            let ahead = elements.entries_of(document.scanned_tokens()..tokens.len());
            ahead.take(READ_AHEAD_RECORDS).for_each(|entry| _ = elements.element(entry));
        }
        self.count_document_bytes(document.work() - before);
        has_more
    }

    /// Whether the key still holds the value that was copied, and the copy was sufficient.
    #[must_use]
    pub fn is_copy_current(&self, result: &OffloadedResult) -> bool {
        let command = &result.command;
        !matches!(result.buffered_write, OffloadedWrite::NeedsWholeDocument)
            && (result.has_failed || self.stored_value(command).1 == command.copy.stored)
    }

    /// Writes one slice of a large document that a command has produced. Returns whether more
    /// remains.
    ///
    /// # Errors
    /// Out of memory. The call can be retried if memory may be freed later. Otherwise
    /// [`Self::abort_offload`] must follow.
    pub fn write_offload_slice(&mut self, result: &mut OffloadedResult) -> Result<bool, Error> {
        let _running = RunningCommand::enter(result.command.spec);
        if self.write_document_slice(result)? {
            return Ok(true);
        }
        // The result is applied next, so its records must be in memory now.
        let fetcher = ValueFetcher::for_background(&self.log);
        if self.has_cold_data() {
            self.fetch_for_result(result, &fetcher);
        }
        if fetcher.has_failed() { Err(READ_FAILED) } else { Ok(!fetcher.is_complete()) }
    }

    fn write_document_slice(&mut self, result: &mut OffloadedResult) -> Result<bool, Error> {
        let OffloadedResult {
            command,
            buffered_write: OffloadedWrite::Document { document, next, .. },
            ..
        } = result
        else {
            return Ok(false);
        };
        if *next == document.len() || fits_one_record(document) {
            return Ok(false);
        }
        let (db, key) = (command.db, self.key(command.key_name()));
        self.exec_options = command.options;
        self.begin_write_command(command.spec);
        let id = match self.pending_import(db, key, None) {
            Some(id) if *next > 0 => id,
            _ => {
                self.check_space(document)?;
                self.start_import(db, key, None, DOCUMENT.value_type);
                self.pending_import(db, key, None).expect("the import was just started")
            }
        };
        for _ in 0..PIECES_PER_SLICE {
            let from = *next;
            *next = self.write_piece(id, document, from)?;
            self.count_document_bytes(document.raw_tokens(from..*next).map(<[u8]>::len).sum());
            if *next == document.len() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Drops what [`Self::write_offload_slice`] has written.
    pub fn abort_offload(&mut self, result: &OffloadedResult) {
        let key = self.key(result.command.key_name());
        self.abort_import(result.command.db, key);
    }

    /// Applies an offloaded command's write, and sends its reply unless that is long.
    pub fn end_offload(
        &mut self,
        call: &mut Call<'_>,
        options: ExecOptions,
        result: &mut OffloadedResult,
    ) {
        let _running = RunningCommand::enter(call.spec);
        self.set_time(call.now);
        self.exec_options = options;
        self.begin_write_command(call.spec);
        let key = self.key(result.command.key_name());
        match self.apply_offloaded_write(call.db, key, mem::take(&mut result.buffered_write)) {
            Ok(garbage) => {
                result.garbage = garbage;
                result.events.iter().for_each(|event| self.notify(call.db, key, *event));
            }
            Err(error) => result.fail(error),
        }
        if let [whole] = &result.reply[..] {
            call.reply.out.extend_from_slice(whole);
            result.reply.clear();
        }
    }

    /// Applies an offloaded command's write. Returns memory for the caller to free.
    fn apply_offloaded_write(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        written: OffloadedWrite,
    ) -> Result<Vec<u8>, Error> {
        if matches!(written, OffloadedWrite::Nothing) {
            return Ok(Vec::new());
        }
        let old = self.find_even_if_expired(db, key);
        match written {
            OffloadedWrite::Nothing | OffloadedWrite::NeedsWholeDocument => {}
            OffloadedWrite::Deleted => {
                // Reserving log space may compact the log, so the key is looked up again.
                self.reserve_tombstones(RecordSizes::contiguous(record_bytes_max(
                    key.bytes.len(),
                    0,
                )))?;
                let found = self.find_after_reserve(db, key);
                self.remove(db, key, found);
            }
            OffloadedWrite::Tokens { range, tokens } => {
                let tokens: Vec<&[u8]> = tokens.iter().map(Vec::as_slice).collect();
                let found = old.expect("it was copied");
                // Updating the outline would read tokens that were not fetched.
                if let Some(id) =
                    large_collection_id(self.record(found)).filter(|_| self.has_cold_data())
                {
                    self.collections.replace_outline(id, None);
                }
                self.splice_document(db, found, range, &tokens)?;
            }
            OffloadedWrite::Document { document, expiry, next: 0 } => {
                self.put_document(db, key, old, &document, expiry)?;
            }
            OffloadedWrite::Document { document, expiry, .. } => {
                if let Err(error) = self.reserve_space(record_bytes_max(key.bytes.len(), 0)) {
                    self.abort_import(db, key);
                    return Err(error);
                }
                let (id, old) = (self.take_import(db, key), self.find_even_if_expired(db, key));
                self.put_collection_head(db, key, old, DOCUMENT.value_type, id, expiry);
                return Ok(document.into_bytes());
            }
        }
        Ok(Vec::new())
    }
}
