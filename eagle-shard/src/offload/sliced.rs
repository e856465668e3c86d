//! The state of a command that takes many turns. The shard's owner locks its keys, and calls
//! [`Shard::run_slice`] once in each turn.
//!
//! ```text
//!  planning ─┬─▶ reading ─────────────────────────────────┬─▶ `Shard::end_sliced`
//!            ├─▶ copying strings ─────────────────────────┤
//!            ├─▶ removing ────────────────────────────────┤
//!            ├─▶ viewing ─▶ on a thread ─▶ importing ─────┤
//!            └─▶ in one piece ────────────────────────────┘
//! ```
//!
//! - The time stands still for the command, so no key expires for it.
//! - `DEBUG` ignores locks, and so may still remove an expired key. Then the command
//!   starts again, in one piece. So does any command that lacks something for its slices.
//! - Each slice fetches its own cold records, and waits for them.

use std::{fmt, mem};

use eagle_pmem::{CollectionId, FetchOutcome, RecordPins, test_hooks::sizes};
use eagle_resp::{OwnedArgs, Protocol, Reply};

use super::{
    ReadPlan, RemovalPlan, SourceView, detached::DetachedInput, estimate::BYTE_NS,
    result::DetachedOutput, strings::StringCopies,
};
use crate::{
    call::{Call, DbId, RunningCommand, UnixMs},
    error::Error,
    keyspace::FoundKey,
    shard::{ExecOptions, Shard},
    spec::{CommandSpec, KeyFlags, WorkBound},
    tiering::{PlannedValue, READ_FAILED, TOO_LARGE},
    value::DOCUMENT,
};

/// The memory of a handler on a thread, with its reply or result, as a multiple of its input.
const MEMORY_FACTOR: usize = 3;
/// What it needs besides for each token of a JSON document, in bytes.
const TOKEN_BYTES: usize = 24;

/// What the owner of the shard does after a slice.
#[derive(Debug)]
pub enum SliceProgress {
    /// It continues in the next turn.
    Continues,
    /// It continues after a read from the disk.
    AwaitsDisk,
    /// It calls [`SlicedCommand::run_detached`] on another thread, and then continues.
    NeedsThread,
    /// It frees memory for so many bytes that were written, and continues.
    Wrote(usize),
    /// It runs this command with [`Shard::execute_removal_slice`], and passes the reply to
    /// [`SlicedCommand::add_removal_reply`]. All of them together append about so many bytes.
    Removes(&'static CommandSpec, OwnedArgs, usize),
    /// It calls [`Shard::end_sliced`] in the same turn.
    Ends,
}

/// The request of a sliced command.
pub struct SlicedRequest {
    /// Its row of the command table.
    pub spec: &'static CommandSpec,
    /// Its arguments.
    pub args: OwnedArgs,
    /// Its database.
    pub db: DbId,
    /// When it began.
    pub now: UnixMs,
    /// The protocol of its client.
    pub protocol: Protocol,
    /// The maximum size of its reply in bytes.
    pub reply_limit: usize,
    /// Its execution options.
    pub options: ExecOptions,
    /// It is the last step of a multi-shard command, and uses only its destination on this shard.
    pub is_step: bool,
}

/// A command that takes many turns.
pub struct SlicedCommand {
    /// Its request.
    pub request: SlicedRequest,
    stage: SliceStage,
    /// The value under the cursor, as the first slice found it.
    version: Option<ValueVersion>,
    pins: Option<RecordPins>,
    /// The pieces of the reply. `None` once it has exceeded its limit.
    reply: Option<Vec<Vec<u8>>>,
    reply_bytes: usize,
    error_reply: Option<Vec<u8>>,
    /// The memory of the part of its result that is imported.
    unfinished_bytes: u64,
}

enum SliceStage {
    Planning,
    Reading(ReadPlan),
    CopyingStrings(StringCopies),
    Removing(RemovalPlan),
    /// A step has brought its views along.
    Viewing(Vec<SourceView>),
    Detached(Box<DetachedInput>),
    Importing(Box<DetachedOutput>),
    InOnePiece,
}

/// Changes if a value or some of its elements are removed, or its hash table is resized.
type ValueVersion = (Option<CollectionId>, Option<[usize; 2]>);

impl fmt::Debug for SlicedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.request.spec.name)
    }
}

impl SlicedRequest {
    pub(super) fn call<'a>(&'a self, out: &'a mut Vec<u8>, limit: usize) -> Call<'a> {
        let (Self { spec, db, now, .. }, args) = (self, self.args.as_args());
        let reply = Reply::with_limit(out, self.protocol, limit);
        Call { spec, args, db: *db, now: *now, first_key_hash: None, sources: &[], reply }
    }

    /// The argument index of the key that it may change.
    pub(super) fn destination(&self) -> Option<usize> {
        self.spec.destination(self.args.as_args()).filter(|_| self.spec.writes())
    }

    /// The same if it changes the old value, and does not just replace it.
    pub(super) fn updated_key(&self) -> Option<usize> {
        self.destination()
            .filter(|_| self.spec.keys[0].access.intersects(KeyFlags::RW | KeyFlags::RM))
    }

    /// The argument indices of the keys whose values it may read.
    pub(super) fn read_keys(&self) -> impl Iterator<Item = usize> {
        let args = self.args.as_args();
        self.spec.key_indices(args).filter(move |index| self.spec.reads_value(args, *index))
    }

    /// The argument indices of its keys on this shard.
    pub(super) fn local_keys(&self) -> impl Iterator<Item = usize> {
        let all = self.spec.key_indices(self.args.as_args());
        all.filter(|index| !self.is_step || Some(*index) == self.destination())
    }

    /// The key at an argument index, if it exists for this command. A cold one is fetched.
    pub(super) fn find(&self, shard: &Shard, index: usize) -> Option<FoundKey> {
        let found = shard.fetch_key(self.db, shard.key(&self.args.as_args()[index]));
        found.filter(|found| self.options.is_replicated || !shard.has_expired(*found, self.now))
    }

    pub(super) fn value<'s>(&self, shard: &'s Shard, index: usize) -> Option<PlannedValue<'s>> {
        let found = self.find(shard, index)?;
        Some(PlannedValue::new(shard, &self.call(&mut Vec::new(), 0), index, found))
    }

    /// The first stage.
    fn plan(&self, shard: &Shard) -> SliceStage {
        let mut unused = Vec::new();
        let call = self.call(&mut unused, 0);
        let stage = match self.spec.work {
            WorkBound::ReadCursor(planner) => {
                shard.plan_cursor(&call, planner).map(SliceStage::Reading)
            }
            WorkBound::StringCursor(_) => {
                StringCopies::plan(shard, &call, self.reply_limit).map(SliceStage::CopyingStrings)
            }
            WorkBound::RemovalCursor(planner) => {
                shard.plan_cursor(&call, planner).flatten().map(SliceStage::Removing)
            }
            _ => Some(SliceStage::Viewing(Vec::new())),
        };
        stage.unwrap_or(SliceStage::InOnePiece)
    }
}

impl SlicedCommand {
    /// A command that has failed with [`Error::Offload`], or a step with the views of its values.
    #[must_use]
    pub fn new(mut request: SlicedRequest, views: Vec<SourceView>) -> Self {
        request.options.may_offload = false;
        let stage = if request.is_step { SliceStage::Viewing(views) } else { SliceStage::Planning };
        let (reply, error_reply) = (Some(Vec::new()), None);
        Self {
            request,
            stage,
            version: None,
            pins: None,
            reply,
            reply_bytes: 0,
            error_reply,
            unfinished_bytes: 0,
        }
    }

    /// Gives up slices, before anything has changed. A step cannot do that, and fails.
    pub fn run_in_one_piece(&mut self) {
        (self.stage, self.reply) = (SliceStage::InOnePiece, Some(Vec::new()));
        if self.request.is_step {
            self.fail(Error::OutOfMemory);
        }
    }

    /// Whether [`Shard::end_sliced`] will run its handler.
    #[must_use]
    pub fn ends_with_handler(&self) -> bool {
        matches!(self.stage, SliceStage::InOnePiece | SliceStage::CopyingStrings(_))
    }

    /// Makes it end with an error.
    pub fn fail(&mut self, error: Error) {
        let mut line = String::new();
        error.write(&mut line);
        Reply::new(self.error_reply.insert(Vec::new()), self.request.protocol).error_line(&line);
    }

    /// Runs its handler, which takes long. If that writes, `on_change` gets the temporary shard,
    /// its database and the reply. It may read the new value only with `reads_result`.
    pub fn run_detached(
        &mut self,
        reads_result: bool,
        on_change: impl FnOnce(&SlicedRequest, &Shard, DbId, &[u8]),
    ) {
        let _running = RunningCommand::enter(self.request.spec);
        let (request, stage) = (&self.request, mem::replace(&mut self.stage, SliceStage::Planning));
        let SliceStage::Detached(input) = stage else { return self.run_in_one_piece() };
        match input
            .run(request, reads_result, |shard, db, reply| on_change(request, shard, db, reply))
        {
            Ok(mut output) => {
                self.reply = output.reply.take();
                self.stage = SliceStage::Importing(Box::new(output));
            }
            Err(error) if request.is_step => self.fail(error),
            // The handler may not need the damaged record.
            Err(_) => self.run_in_one_piece(),
        }
    }

    /// Takes the reply to the command of [`SliceProgress::Removes`].
    pub fn add_removal_reply(&mut self, reply: Vec<u8>) {
        match &mut self.stage {
            SliceStage::Removing(plan) if !reply.starts_with(b"-") => {
                let elements = plan.advance(reply);
                self.add_piece(elements);
            }
            _ => self.error_reply = Some(reply),
        }
    }

    fn add_piece(&mut self, piece: Vec<u8>) {
        self.reply_bytes += piece.len();
        self.reply.take_if(|_| self.reply_bytes > self.request.reply_limit);
        if let Some(pieces) = self.reply.as_mut().filter(|_| !piece.is_empty()) {
            // Each piece takes a system call.
            match pieces.last_mut() {
                Some(last) if last.len() + piece.len() <= sizes::REPLY_PIECE_BYTES.get() => {
                    last.reserve_exact(sizes::REPLY_PIECE_BYTES.get() - last.len());
                    last.extend(piece);
                }
                _ => pieces.push(piece),
            }
        }
    }

    /// The reply of a command that has ended, in pieces. There are none if its handler has written
    /// the reply. `None` if it has exceeded its limit.
    pub fn take_reply(&mut self) -> Option<Vec<Vec<u8>>> {
        let mut header = Vec::new();
        match (&self.stage, self.error_reply.take()) {
            // What was popped before an error must reach the client.
            (SliceStage::Removing(plan), error) if error.is_none() || self.reply_bytes > 0 => {
                header = plan.header();
            }
            (SliceStage::Removing(plan), Some(error)) if plan.has_removed() => {
                let note = b" (a part of the elements was removed)\r\n".as_slice();
                return Some(vec![[error.trim_ascii_end(), note].concat()]);
            }
            (_, Some(error)) => return Some(vec![error]),
            (SliceStage::Reading(plan), _) => {
                plan.write_header(&mut Reply::new(&mut header, self.request.protocol));
            }
            _ => return self.reply.take(),
        }
        Some(std::iter::once(header).chain(self.reply.take()?).collect())
    }

    /// The planner of the next slice.
    fn fetch(&self, shard: &Shard) {
        let (request, args) = (&self.request, self.request.args.as_args());
        let SlicedRequest { spec, db, now, .. } = *request;
        if matches!(self.stage, SliceStage::InOnePiece) {
            return shard.fetch_for_command(spec, args, db, now);
        }
        shard.make_fetch_mandatory();
        request.local_keys().for_each(|index| _ = request.find(shard, index));
        match &self.stage {
            SliceStage::Planning => _ = request.plan(shard),
            SliceStage::CopyingStrings(copies) => copies.fetch(shard, request),
            SliceStage::Reading(plan) => {
                request.value(shard, 1).into_iter().for_each(|value| plan.fetch(&value));
            }
            SliceStage::Removing(plan) => {
                if let Some(ranks) = plan.next_unverified(&shard.slice_limits) {
                    let value = request.value(shard, 1);
                    if let Some(elements) = value.as_ref().and_then(PlannedValue::elements) {
                        elements.ranks(ranks);
                    }
                } else if let Some(slice) = plan.next_args(&args[1]) {
                    shard.fetch_for_command(plan.spec, slice.as_args(), db, now);
                }
            }
            SliceStage::Importing(output) => output.fetch(shard, request),
            SliceStage::Viewing(_) | SliceStage::Detached(_) | SliceStage::InOnePiece => {}
        }
    }

    /// Whether the value under the cursor is as its first slice found it.
    fn is_value_unchanged(&mut self, shard: &Shard) -> bool {
        let request = &self.request;
        match &self.stage {
            SliceStage::Reading(_) => {}
            SliceStage::CopyingStrings(copies) => return copies.all_exist(shard, request),
            SliceStage::Importing(output) if output.has_read_destination => {
                return request.destination().and_then(|at| request.find(shard, at)).is_some();
            }
            _ => return true,
        }
        let id = request.find(shard, 1).and_then(|found| shard.record(found).id());
        let table = id.and_then(|id| shard.collections.find(id)).map(|it| it.field_index());
        let version = (id, table.map(|table| [table.len(), table.bytes()]));
        *self.version.get_or_insert(version) == version
    }

    /// Runs a slice whose records are in memory.
    fn advance(&mut self, shard: &mut Shard) -> Result<SliceProgress, Error> {
        let (request, args) = (&self.request, self.request.args.as_args());
        match &mut self.stage {
            SliceStage::Planning => {
                self.stage = request.plan(shard);
                // This notes the version for which the plan was made.
                if matches!(self.stage, SliceStage::Reading(_)) {
                    self.is_value_unchanged(shard);
                }
            }
            SliceStage::Reading(plan) => {
                let value = request.value(shard, 1).expect("it is unchanged");
                let mut piece = Vec::new();
                plan.write_slice(&value, &mut Reply::new(&mut piece, request.protocol))?;
                shard.stats.output_bytes += piece.len() as u64;
                let is_finished = plan.is_finished();
                self.add_piece(piece);
                if is_finished || self.reply.is_none() {
                    return Ok(SliceProgress::Ends);
                }
            }
            SliceStage::CopyingStrings(copies) => {
                if !copies.advance(shard, request)? {
                    return Ok(SliceProgress::Ends);
                }
            }
            SliceStage::Removing(plan) => {
                if plan.mark_verified(&shard.slice_limits) {
                    return Ok(SliceProgress::Continues);
                }
                let removes = |args| SliceProgress::Removes(plan.spec, args, plan.log_bytes);
                return Ok(plan.next_args(&args[1]).map_or(SliceProgress::Ends, removes));
            }
            SliceStage::Viewing(views) => {
                if !request.is_step && request.read_keys().next().is_some() {
                    let keys = &mut request.read_keys().map(|index| &args[index]);
                    views.push(shard.view_keys(request.db, keys));
                }
                let input = DetachedInput::new(shard, request, mem::take(views));
                self.stage = SliceStage::Detached(Box::new(input));
                return Ok(SliceProgress::NeedsThread);
            }
            // No thread could be started.
            SliceStage::Detached(_) => self.run_in_one_piece(),
            SliceStage::Importing(output) => {
                let Some((slice, index)) = output.slices.front().zip(request.destination()) else {
                    return Ok(SliceProgress::Ends);
                };
                let (key, bytes) = (shard.key(&args[index]), slice.as_bytes().len());
                shard.begin_write_command(request.spec);
                // An error here keeps the earlier slices, so the command can wait for space.
                shard.reserve_import(key, slice)?;
                if output.slices.len() == 1 {
                    return Ok(SliceProgress::Ends);
                }
                self.unfinished_bytes +=
                    shard.grow_unfinished(|shard| shard.append_import(request.db, key, slice));
                output.slices.pop_front();
                eagle_pmem::reached!("sliced_result_partly_written");
                return Ok(SliceProgress::Wrote(bytes));
            }
            SliceStage::InOnePiece => return Ok(SliceProgress::Ends),
        }
        Ok(SliceProgress::Continues)
    }
}

impl Shard {
    /// Estimates the memory that a command needs on a thread, in bytes.
    #[must_use]
    pub fn sliced_memory(&self, command: &SlicedCommand) -> usize {
        let (request, mut unused) = (&command.request, Vec::new());
        let (call, mut documents, mut others) = (request.call(&mut unused, 0), 0, 0);
        for found in request.read_keys().filter_map(|index| self.multi_record_value(&call, index)) {
            let bytes = MEMORY_FACTOR * self.memory_usage(found);
            match self.entries(&DOCUMENT, found) {
                Ok(tokens) => documents += bytes + TOKEN_BYTES * tokens.len(),
                Err(_) => others += bytes,
            }
        }
        // It may read only a part of them.
        let others_max = self.estimate_keys(&call, request.read_keys()).work_ns() / BYTE_NS;
        // Parsed arguments are about twice as large.
        documents + others.min(others_max) + 2 * MEMORY_FACTOR * call.args.bytes_len()
    }

    /// Runs the next slice of a command.
    ///
    /// # Errors
    /// The disk cannot be read, or space is short. The call can be retried if space may be freed.
    /// Otherwise [`SlicedCommand::fail`] must follow.
    pub fn run_slice(&mut self, command: &mut SlicedCommand) -> Result<SliceProgress, Error> {
        let _running = RunningCommand::enter(command.request.spec);
        if command.error_reply.is_some() {
            command.pins.take().into_iter().for_each(|pins| self.unpin_records(pins));
            return Ok(SliceProgress::Ends);
        }
        (self.now, self.exec_options) = (command.request.now, command.request.options);
        if self.has_cold_data() || command.pins.is_some() {
            match self.plan_fetch(command.pins.take(), |shard| command.fetch(shard)) {
                FetchOutcome::Ready => {}
                FetchOutcome::Waiting(pins) => {
                    eagle_pmem::reached!("slice_awaits_fetch");
                    command.pins = Some(pins);
                    return Ok(SliceProgress::AwaitsDisk);
                }
                FetchOutcome::Deferred => return Ok(SliceProgress::AwaitsDisk),
                FetchOutcome::TooLarge => return Err(Error::Message(TOO_LARGE)),
                FetchOutcome::Failed => {
                    if let SliceStage::Removing(plan) = &mut command.stage
                        && plan.retries_read()
                    {
                        return Ok(SliceProgress::AwaitsDisk);
                    }
                    let (db, args) = (command.request.db, command.request.args.as_args());
                    let keys = command.request.local_keys();
                    keys.for_each(|index| self.list_if_damaged(db, self.key(&args[index])));
                    return Err(Error::Message(READ_FAILED));
                }
            }
        }
        if !command.is_value_unchanged(self) {
            command.run_in_one_piece();
            return Ok(SliceProgress::Continues);
        }
        let checked = self.log.set_checks_reads(true);
        let progress = command.advance(self);
        self.log.set_checks_reads(checked);
        progress
    }

    /// Executes the command of [`SliceProgress::Removes`]. Only replicas learn of its changes.
    pub fn execute_removal_slice(
        &mut self,
        call: &mut Call<'_>,
        options: ExecOptions,
    ) -> Option<u64> {
        let earlier = self.changes_len();
        self.execute_with(call, ExecOptions { records_access: false, ..options });
        self.changes.make_internal(earlier);
        None
    }

    /// Ends a command: stores its result, and emits its events. `call` has its arguments.
    pub fn end_sliced(
        &mut self,
        call: &mut Call<'_>,
        options: ExecOptions,
        command: &mut SlicedCommand,
    ) {
        let _running = RunningCommand::enter(call.spec);
        self.set_time(call.now);
        self.exec_options = options;
        self.end_unfinished(mem::take(&mut command.unfinished_bytes));
        if command.error_reply.is_none()
            && let Err(error) = self.apply_sliced(call, command)
        {
            command.fail(error);
        }
        let Some(index) = call.spec.destination(call.args).filter(|_| call.spec.writes()) else {
            return;
        };
        let key = self.key(&call.args[index]);
        self.abort_import(call.db, key);
        match &command.stage {
            SliceStage::Removing(plan) if command.error_reply.is_none() => {
                self.notify_removal(call.db, key, plan.event);
            }
            SliceStage::Removing(plan) if plan.has_removed() => {
                self.notify(call.db, key, plan.event);
            }
            _ => {}
        }
        self.publish_large_change();
    }

    fn apply_sliced(
        &mut self,
        call: &mut Call<'_>,
        command: &mut SlicedCommand,
    ) -> Result<(), Error> {
        match &mut command.stage {
            SliceStage::CopyingStrings(copies) => {
                let pieces = copies.run_handler(self, call);
                pieces.into_iter().for_each(|piece| command.add_piece(piece));
                return Ok(());
            }
            SliceStage::InOnePiece => {
                self.execute_with(call, self.exec_options);
                return Ok(());
            }
            SliceStage::Reading(_) => self.record_hit(),
            SliceStage::Importing(_) => self.reserve_before_run(call)?,
            _ => {}
        }
        let is_local =
            |at: &usize| !command.request.is_step && call.spec.reads_value(call.args, *at);
        for index in call.spec.key_indices(call.args).filter(is_local) {
            // A replica must lose an expired source before it runs the command.
            self.find(call.db, self.key(&call.args[index]), call.now);
        }
        let SliceStage::Importing(output) = &command.stage else { return Ok(()) };
        output.apply(self, call)
    }
}
