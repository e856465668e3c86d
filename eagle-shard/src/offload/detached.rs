//! Runs any handler on another thread, which reads its values in place.
//!
//! ```text
//!  shard   views of its keys                      import, in slices ─▶ head, events, reply
//!  thread          └─▶ verify ─▶ run the handler ─┘
//! ```
//!
//! A read on one shard runs in its [`SourceView`]. Any other command runs in a temporary shard,
//! with the views as its sources. It may change only one key, its destination
//! ([`super::result`]).

use super::{
    SliceLimits, SourceView,
    result::{BufferedWrite, DetachedOutput},
    sliced::SlicedRequest,
    split_reply,
    view::TEMP_DB,
};
use crate::{
    call::{Call, DbId, KeySource},
    error::Error,
    keyspace::change::EventClass,
    shard::{ExecOptions, Shard, ShardConfig},
    spec::DataType,
    tiering::READ_FAILED,
    value::{DOCUMENT, StringEncoding, defaults::ValueDefaults, large_collection_id},
};

/// The address space of the temporary shard is this, and a multiple of its input, which may be
/// compressed.
const CAPACITY_BYTES_MIN: usize = 1 << 30;
const CAPACITY_FACTOR: usize = 16;

/// What a thread needs of the shard.
pub(super) struct DetachedInput {
    views: Vec<SourceView>,
    has_destination: bool,
    config: ShardConfig,
    limits: SliceLimits,
    defaults: ValueDefaults,
    links_by_slot: bool,
    splice_bytes_max: usize,
}

impl DetachedInput {
    pub(super) fn new(shard: &Shard, request: &SlicedRequest, views: Vec<SourceView>) -> Self {
        let bytes =
            request.args.as_args().bytes_len() + views.iter().map(|it| it.bytes).sum::<usize>();
        let capacity = (CAPACITY_BYTES_MIN + CAPACITY_FACTOR * bytes).next_power_of_two();
        let ShardConfig { extent_size, capacity_max, .. } = ShardConfig::default();
        let config = ShardConfig {
            extent_size,
            capacity_max: capacity_max.min(capacity as u64),
            is_memory_only: true,
            huge_pages: false,
            ..shard.view_config()
        };
        Self {
            views,
            has_destination: request.destination().and_then(|at| request.find(shard, at)).is_some(),
            config,
            limits: shard.slice_limits,
            defaults: shard.value_defaults.clone(),
            links_by_slot: shard.links_by_slot(),
            splice_bytes_max: shard.splice_bytes_max(),
        }
    }

    /// Runs the handler. `on_change` gets the shard and the reply if it has written. That shard has
    /// the new value only with `builds_result`.
    ///
    /// # Errors
    /// A record is damaged, or the temporary shard lacks address space.
    pub(super) fn run(
        mut self,
        request: &SlicedRequest,
        builds_result: bool,
        on_change: impl FnOnce(&Shard, DbId, &[u8]),
    ) -> Result<DetachedOutput, Error> {
        if !self.views.iter_mut().all(SourceView::verify) {
            return Err(Error::Message(READ_FAILED));
        }
        let mut output = match self.views.pop_if(|_| !request.spec.writes() && !request.is_step) {
            Some(view) => view.shard.run_read(request)?,
            None => {
                let shard = self.temporary_shard(request, builds_result)?;
                run_handler(shard, request, &self.sources(request), on_change)?
            }
        };
        output.stats.thread_reads += self.views.iter().map(|it| it.shard.read_count()).sum::<u64>();
        output.has_read_destination = self.has_destination && request.updated_key().is_some();
        Ok(output)
    }

    fn source(&self, key: &[u8]) -> KeySource<'_> {
        let mut found = self.views.iter().filter_map(|view| Some((view, view.find(key)?)));
        found
            .next()
            .map_or(KeySource::Missing, |(view, found)| KeySource::Stored(&view.shard, found))
    }

    fn sources(&self, request: &SlicedRequest) -> Vec<KeySource<'_>> {
        let (args, updated) = (request.args.as_args(), request.updated_key());
        let mut sources = vec![KeySource::Local; args.len()];
        for index in request.read_keys().filter(|index| Some(*index) != updated) {
            sources[index] = self.source(&args[index]);
        }
        sources
    }

    /// A shard with as much of the destination as the handler needs.
    fn temporary_shard(
        &mut self,
        request: &SlicedRequest,
        builds_result: bool,
    ) -> Result<Box<Shard>, Error> {
        let mut shard = Box::new(Shard::new(self.config.clone()).map_err(|_| Error::OutOfMemory)?);
        (shard.value_defaults, shard.slice_limits) = (self.defaults.clone(), self.limits);
        shard.relations.is_copy_by_slot = self.links_by_slot;
        let mut write = BufferedWrite::new(builds_result, self.splice_bytes_max);
        if let Some(index) = request.destination().filter(|_| self.has_destination) {
            let args = request.args.as_args();
            let key = shard.key(&args[index]);
            match request.updated_key().map(|_| self.source(key.bytes)) {
                Some(KeySource::Stored(view, found))
                    if DataType::of_value(found.value_type()).map(|it| it.group)
                        == Some(request.spec.group) =>
                {
                    let is_large = large_collection_id(view.record(found)).is_some();
                    if is_large && found.value_type() == DOCUMENT.value_type {
                        shard.put_null_document(TEMP_DB, key, view.expiry(found))?;
                        write.document = self.views.pop().map(|view| (view.shard, found));
                    } else {
                        for slice in view.export_all(found) {
                            shard.import(TEMP_DB, key, &slice, true, request.now)?;
                        }
                    }
                }
                // Its events, or its error, depend on the existence of the key.
                _ => shard.put_string(TEMP_DB, key, None, b"", None, StringEncoding::Auto)?,
            }
        }
        shard.buffered_write = Some(Box::new(write));
        Ok(shard)
    }
}

pub(super) fn run_handler(
    mut shard: Box<Shard>,
    request: &SlicedRequest,
    sources: &[KeySource<'_>],
    on_change: impl FnOnce(&Shard, DbId, &[u8]),
) -> Result<DetachedOutput, Error> {
    let (writes, mut reply) = (request.spec.writes(), Vec::new());
    shard.set_recorded_events(EventClass::all().difference(EventClass::INDEXED));
    let call = request.call(&mut reply, request.reply_limit);
    let mut call = Call { db: TEMP_DB, ..call };
    let options = ExecOptions { removes_expired: writes, ..request.options };
    call.with_sources(sources, |call| shard.execute_with(call, options));
    let is_complete = !call.reply.is_truncated();
    if shard.take_shortage().is_some() {
        return Err(Error::OutOfMemory);
    }
    if shard.changes.modified().next().is_some() {
        on_change(&shard, TEMP_DB, &reply);
    }
    let mut output = DetachedOutput::new(shard, request);
    // The coordinator of a multi-shard command needs the reply in one piece.
    let split = |reply| if request.is_step { vec![reply] } else { split_reply(reply) };
    output.reply = is_complete.then(|| split(reply));
    Ok(output)
}
