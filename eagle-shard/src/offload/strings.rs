//! Commands that return whole strings, but do more than `GET`. Cursors copy the long strings first.
//! Then the handler runs with an empty source for each, which the copy replaces in its reply.

use eagle_resp::{Reply, value::frame_len};

use super::{ReadPlan, sliced::SlicedRequest};
use crate::{
    call::{Call, KeySource, STRING_TAG},
    error::Error,
    shard::Shard,
    tiering::PlannedValue,
};

/// The long strings of a command, in the order of its keys.
pub(super) struct StringCopies(Vec<StringCopy>);

struct StringCopy {
    key_index: usize,
    plan: ReadPlan,
    pieces: Vec<Vec<u8>>,
}

impl StringCopies {
    /// `None` if there are none, or if they exceed the limit, so that the handler copies no more.
    pub(super) fn plan(shard: &Shard, call: &Call<'_>, reply_limit: usize) -> Option<Self> {
        let mut bytes = 0;
        let copies = Vec::from_iter(call.spec.key_indices(call.args).filter_map(|key_index| {
            let found = shard.multi_record_value(call, key_index)?;
            let len = PlannedValue::new(shard, call, key_index, found).string().ok()?.len();
            (len > shard.slice_limits.string_bytes).then(|| {
                bytes += len;
                StringCopy { key_index, plan: ReadPlan::bytes(0..len), pieces: Vec::new() }
            })
        }));
        (1..=reply_limit).contains(&bytes).then_some(Self(copies))
    }

    /// Whether none has expired. Nothing else can change a locked string.
    pub(super) fn all_exist(&self, shard: &Shard, request: &SlicedRequest) -> bool {
        self.0.iter().all(|copy| request.find(shard, copy.key_index).is_some())
    }

    /// Fetches what the next slice reads, or the handler.
    pub(super) fn fetch(&self, shard: &Shard, request: &SlicedRequest) {
        if let Some(copy) = self.0.iter().find(|copy| !copy.plan.is_finished()) {
            return request.value(shard, copy.key_index).iter().for_each(|it| copy.plan.fetch(it));
        }
        let is_short = |at: &usize| self.0.iter().all(|copy| copy.key_index != *at);
        for value in request.local_keys().filter(is_short).filter_map(|at| request.value(shard, at))
        {
            _ = value.fetch_bytes(0..usize::MAX);
        }
    }

    /// Copies the next slice. Returns false if there is none.
    pub(super) fn advance(
        &mut self,
        shard: &mut Shard,
        request: &SlicedRequest,
    ) -> Result<bool, Error> {
        let Some(copy) = self.0.iter_mut().find(|it| !it.plan.is_finished()) else {
            return Ok(false);
        };
        let (value, mut piece) =
            (request.value(shard, copy.key_index).expect("it exists"), Vec::new());
        copy.plan.write_slice(&value, &mut Reply::new(&mut piece, request.protocol))?;
        shard.stats.output_bytes += piece.len() as u64;
        copy.pieces.push(piece);
        Ok(true)
    }

    /// Runs the handler, and returns the pieces of the reply. There are none if it has failed, and
    /// it can then run again.
    pub(super) fn run_handler(&mut self, shard: &mut Shard, call: &mut Call<'_>) -> Vec<Vec<u8>> {
        let mut sources = vec![KeySource::Local; call.args.len()];
        for copy in &self.0 {
            sources[copy.key_index] = KeySource::Fetched(&[STRING_TAG]);
            // A writer looks its key up anyway.
            if !call.spec.writes() {
                shard.find_source(call.db, shard.key(&call.args[copy.key_index]), &mut false);
            }
        }
        let start = call.reply.out.len();
        call.with_sources(&sources, |call| shard.execute_with(call, shard.exec_options));
        let (reply, mut pieces) = (&call.reply.out[start..], Vec::new());
        if call.reply.is_truncated() || reply.starts_with(b"-") {
            return pieces;
        }
        // It has an element for each key, in an array if there may be several.
        let header_end = reply.iter().position(|byte| *byte == b'\n').filter(|_| reply[0] == b'*');
        let (mut taken, mut at) = (0, header_end.map_or(0, |end| end + 1));
        let mut copies = self.0.drain(..).peekable();
        for index in call.spec.key_indices(call.args) {
            let end = at + frame_len(&reply[at..]).ok().flatten().expect("an element");
            if let Some(copy) = copies.next_if(|copy| copy.key_index == index) {
                let mut before = reply[taken..at].to_vec();
                copy.plan.write_header(&mut Reply::new(&mut before, call.reply.protocol));
                pieces.push(before);
                pieces.extend(copy.pieces);
                taken = end;
            }
            at = end;
        }
        pieces.extend((taken < at).then(|| reply[taken..].to_vec()));
        pieces
    }
}
