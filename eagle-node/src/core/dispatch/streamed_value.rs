//! Streams long string arguments to the shard's log as they arrive, instead of buffering them in
//! the session's input. The log stores such a string in chunks of 64 KiB, and a head record that
//! completes it.
//!
//! ```text
//!  SET key $1048576 ┬ first chunk ──▶ input ───────────────────────────┐
//!                   ├ next chunks ──▶ log, straight from the socket    ├─▶ SET key <first chunk> ─▶ head
//!                   └ line end ─────▶ input ───────────────────────────┘
//! ```
//!
//! Once the whole request has arrived, the input is *collapsed*: it holds the request with only the
//! first chunk in place of the string. That request runs like any other, and picks up the remaining
//! chunks ([`IncomingString`]).
//!
//! Requests that are queued or copied need all their arguments: in a transaction, for `MONITOR` and
//! for replicas. For these the request is *reassembled* first.

use eagle_resp::{Args, ArgsBatch, Decoder};
use eagle_shard::{
    shard::Shard,
    spec::CommandTraits,
    value::incoming::{ChunkProgress, IncomingString},
};

use crate::{
    core::{
        Core,
        connection::{Session, decoder_limits},
        dispatch::{
            context::{DispatchFlow, RequestBatch},
            paths::ExecutionPath,
        },
    },
    origin::TurnTime,
    table::FoundCommand,
};

/// The minimum length of a streamed string: three chunks.
const STREAMED_LEN_MIN: usize = 3 * IncomingString::FIRST_CHUNK_BYTES;
/// Bytes of a request that must have arrived before streaming starts. A client can declare a length
/// and send nothing.
const RECEIVED_BYTES_MIN: usize = 8 << 10;
/// The maximum length of the request before the string. That prefix is retained.
const HEAD_BYTES_MAX: usize = 4 << 10;
/// Bytes of a further chunk that the kernel receives into the input. They signal that more is
/// available, which the core then receives directly into the log.
const FIRST_PIECE_BYTES: usize = 4 << 10;
/// The bulk header of a string of exactly one chunk, without the `$`.
const FIRST_HEADER: &[u8] = b"65536\r\n";
const _: () = assert!(IncomingString::FIRST_CHUNK_BYTES == 65536);

/// The streamed string of a partial request.
#[derive(Debug)]
pub(crate) struct StreamedValue {
    string: IncomingString,
    /// The original request bytes before the string.
    head: Vec<u8>,
    is_collapsed: bool,
}

impl StreamedValue {
    /// Bytes that were streamed to the log and are not in the input.
    pub(crate) fn bytes_written(&self) -> usize {
        self.string.bytes_written()
    }

    /// The request bytes before the string, as they are in the input now.
    fn current_head(&self) -> Vec<u8> {
        if !self.is_collapsed {
            return self.head.clone();
        }
        let length = self.head.iter().rposition(|byte| *byte == b'$').map_or(0, |at| at + 1);
        [&self.head[..length], FIRST_HEADER].concat()
    }
}

impl Core {
    /// Streams the received part of a long string, if the last request in the input has an eligible
    /// one.
    pub(super) fn stream_large_value_to_log(&mut self, session: &mut Session) {
        if session.value_streamed_to_log.is_none() {
            self.start_streaming_if_eligible(session);
        }
        self.pump_streamed_value(session, false);
    }

    /// Consumes these bytes if they are only the start of a request with a long string. That
    /// executes nothing, so it need not wait for the next event loop turn, by which time more would
    /// be buffered.
    pub(super) fn try_stream_to_log(&mut self, session: &mut Session, bytes: &mut [u8]) -> bool {
        if !session.input.is_empty() || bytes.len() < RECEIVED_BYTES_MIN || bytes[0] != b'*' {
            return false;
        }
        let (limits, mut requests) = (decoder_limits(&self.config, session), ArgsBatch::new());
        let decoded = session.decoder.decode(bytes, 0, &limits, 1, &mut requests);
        let is_partial = requests.is_empty() && decoded.error.is_none();
        if !is_partial || decoded.bytes_needed < IncomingString::FIRST_CHUNK_BYTES {
            session.decoder = Decoder::new();
            return false;
        }
        session.input.extend(bytes);
        session.input.set_needed(decoded.bytes_needed);
        self.stream_large_value_to_log(session);
        true
    }

    #[inline]
    fn start_streaming_if_eligible(&mut self, session: &mut Session) {
        if session.input.len() >= RECEIVED_BYTES_MIN
            && session.input.needs_more_than(IncomingString::FIRST_CHUNK_BYTES)
            && ExecutionPath::StreamValue.is_possible(self, session)
        {
            session.value_streamed_to_log = self.new_streamed_value(session).map(Box::new);
        }
    }

    fn new_streamed_value(&mut self, session: &mut Session) -> Option<StreamedValue> {
        let (string, before) = session.decoder.partial_ranges().split_last()?;
        let (start, len) = (string.start as usize, (string.end - string.start) as usize);
        if len < STREAMED_LEN_MIN || start > HEAD_BYTES_MAX {
            return None;
        }
        let bytes = session.input.pending();
        let resolved = self.resolve_request(session, Args::new(bytes, before));
        let FoundCommand::Command(row) = resolved.lookup else { return None };
        let is_value_argument = before.len() + 1 == usize::from(row.spec.arity.unsigned_abs());
        if !row.spec.traits.contains(CommandTraits::STORES_LAST_ARG)
            || !is_value_argument
            || resolved.key.is_none()
            || resolved.owner != self.id
            || self.engine.exceeds_cache(len, session.options.source)
            || self.engine.fills_cgroup(len)
        {
            return None;
        }
        let head = bytes[..start].to_vec();
        session.decoder = Decoder::new();
        Some(StreamedValue {
            string: self.engine.shard.begin_incoming_string(len),
            head,
            is_collapsed: false,
        })
    }

    /// Writes the received part of a long string to the log. With `reads_socket`, also receives
    /// more from the socket directly into the log, and returns that byte count.
    pub(super) fn pump_streamed_value(
        &mut self,
        session: &mut Session,
        reads_socket: bool,
    ) -> usize {
        let Some(mut value) = session.value_streamed_to_log.take_if(|value| !value.is_collapsed)
        else {
            return 0;
        };
        let first_end = value.head.len() + IncomingString::FIRST_CHUNK_BYTES;
        let (conn, mut received) = (session.conn, 0);
        loop {
            let len = value.string.bytes_missing_in_chunk();
            let Some(buffered) = session.input.len().checked_sub(first_end).filter(|_| len > 0)
            else {
                break;
            };
            let min_len = if self.engine.shard.allows_partial_chunks() { 1 } else { len };
            let added = if buffered >= min_len {
                let bytes = &session.input.pending()[first_end..][..len.min(buffered)];
                self.engine.shard.add_chunk(&mut value.string, |buffer| {
                    buffer[..bytes.len()].copy_from_slice(bytes);
                    bytes.len()
                })
            } else if buffered == 0
                && reads_socket
                // Receive at least one piece, so that long turns do not fragment the string
                // further.
                && (received == 0 || !self.is_turn_over_budget())
                && (min_len == 1 || self.has_readable_bytes(session, len))
            {
                let Some(socket_io) = &self.socket_io else { break };
                self.engine.shard.add_chunk(&mut value.string, |to| socket_io.receive(conn, to))
            } else {
                break;
            };
            match added {
                Ok(ChunkProgress::Written(0)) => break,
                Ok(ChunkProgress::Written(written)) if buffered > 0 => {
                    session.input.remove_range(first_end, written);
                }
                Ok(ChunkProgress::Written(written)) => {
                    received += written;
                    session.input.count_bypassed(written);
                }
                Ok(ChunkProgress::Partial(part)) => {
                    received += part.len();
                    session.input.extend(&part);
                    break;
                }
                Err(_) => {
                    // The command is refused once it has fully arrived.
                    reassemble_request(&mut self.engine.shard, session, *value);
                    return received;
                }
            }
        }
        let next = value.string.bytes_missing_in_chunk();
        if next > 0 {
            request_next_chunk(&self.engine.shard, session, first_end, next);
        } else {
            if reads_socket {
                received += self.receive_crlf(session);
            }
            value.is_collapsed = true;
            session.input.replace_prefix(value.head.len(), &value.current_head());
        }
        session.value_streamed_to_log = Some(value);
        received
    }

    /// Whether at least `bytes` can be read from the socket.
    fn has_readable_bytes(&self, session: &Session, bytes: usize) -> bool {
        self.socket_io
            .as_ref()
            .is_some_and(|socket_io| socket_io.readable_bytes(session.conn) >= bytes)
    }

    /// Receives the CRLF after the string, if it is available.
    fn receive_crlf(&mut self, session: &mut Session) -> usize {
        let mut end = [0; 2];
        let is_all = !session.input.needs_more_than(end.len());
        let Some(socket_io) =
            self.socket_io.as_ref().filter(|_| is_all && session.input.needs_more_than(0))
        else {
            return 0;
        };
        let need = if session.input.needs_more_than(1) { 2 } else { 1 };
        let received = socket_io.receive(session.conn, &mut end[..need]);
        session.input.extend(&end[..received]);
        received
    }

    /// Whether the input of a session with a streamed string is ready to be decoded.
    pub(super) fn is_streamed_value_complete(&mut self, session: &mut Session) -> bool {
        self.pump_streamed_value(session, false);
        if session.value_streamed_to_log.as_ref().is_some_and(|value| !value.is_collapsed) {
            return false;
        }
        if !ExecutionPath::StreamValue.is_possible(self, session)
            && let Some(value) = session.value_streamed_to_log.take()
        {
            reassemble_request(&mut self.engine.shard, session, *value);
        }
        true
    }

    /// Executes the request with the streamed string, if it is complete.
    #[cold]
    pub(super) fn run_streamed_request(
        &mut self,
        session: &mut Session,
        requests: &RequestBatch,
        bytes: &[u8],
        now: TurnTime,
    ) -> (usize, DispatchFlow) {
        let value = session.value_streamed_to_log.take_if(|_| !requests.args.is_empty());
        let Some(value) = value else {
            return self.run_batch(session, requests, bytes, (0, false), now);
        };
        let StreamedValue { string, head, is_collapsed } = *value;
        let streamed_bytes = string.bytes_written();
        self.engine.shard.set_incoming_string(string);
        let result = self.run_batch(session, requests, bytes, (streamed_bytes, false), now);
        match self.engine.shard.take_incoming_string() {
            // The command was not started.
            Some(string) if result.0 == 0 => {
                session.value_streamed_to_log =
                    Some(Box::new(StreamedValue { string, head, is_collapsed }));
            }
            // The command was refused, or did not set its key.
            Some(string) => self.engine.shard.drop_incoming_string(string),
            None => {}
        }
        result
    }

    /// Drops the streamed string of a client that has disconnected.
    pub(crate) fn drop_streamed_value(&mut self, session: &mut Session) {
        if let Some(value) = session.value_streamed_to_log.take() {
            self.engine.shard.drop_incoming_string(value.string);
        }
    }
}

/// Sets how much the kernel receives into the input next. The first chunk ends at `first_end`, and
/// the current one lacks `missing` bytes.
fn request_next_chunk(shard: &Shard, session: &mut Session, first_end: usize, missing: usize) {
    let more = match session.input.len() < first_end {
        true => 0,
        false if shard.allows_partial_chunks() => missing.min(FIRST_PIECE_BYTES),
        false => missing,
    };
    session.input.fill_target(first_end + more, first_end + IncomingString::FIRST_CHUNK_BYTES);
}

/// Reassembles the request as the client sent it.
#[cold]
fn reassemble_request(shard: &mut Shard, session: &mut Session, value: StreamedValue) {
    let (bytes, head) = (session.input.pending(), value.current_head().len());
    let first_end = bytes.len().min(head + IncomingString::FIRST_CHUNK_BYTES);
    let len = value.head.len() + bytes.len() - head + value.bytes_written();
    let mut whole = Vec::with_capacity(len);
    whole.extend_from_slice(&value.head);
    whole.extend_from_slice(&bytes[head..first_end]);
    for chunk in shard.written_chunks(&value.string) {
        whole.extend_from_slice(chunk);
    }
    whole.extend_from_slice(&bytes[first_end..]);
    shard.drop_incoming_string(value.string);
    session.input.replace(whole);
    session.decoder = Decoder::new();
}

#[cfg(test)]
mod tests;
