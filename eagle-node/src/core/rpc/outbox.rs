//! The outbox holds the unsent messages for another core. New requests and responses are appended
//! to the last one.
//!
//! ```text
//!  full    ┌─────────┐ ┌─────────┐      one is sent per turn, oldest first;
//!          │ message │ │ message │      a message that a full ring rejects returns to the front
//!          └─────────┘ └─────────┘
//!  growing ┌──────┐
//!          │ mess ◀── requests, responses
//!          └──────┘
//! ```
//!
//! Offsets within a message have 32 bits. A request that would exceed `bytes_max` starts a new
//! message, so an event loop turn that moves a lot of data between cores needs several. A single
//! request always fits, because `eagle_resp` limits a client's buffer to 4 GiB.
//!
//! Invariant: messages are sent in FIFO order. So only one message is posted at a time, because the
//! ring buffer between the cores might reject one and accept the next.

use std::{cell::RefCell, collections::VecDeque};

use super::message::{PeerMessage, PeerResponse};
use crate::{
    core::rpc::events::PeerEvents,
    engine::request::{RequestContext, RequestId, RequestKind},
    origin::{ConnId, CoreId},
    spares::SparePool,
};

/// The maximum request bytes in one message, except for a single larger request: the range of a
/// 32-bit offset.
pub const MESSAGE_BYTES_MAX: usize = u32::MAX as usize;
/// The maximum memory of the empty messages that a thread retains for reuse.
const SPARE_BYTES_MAX: usize = 4 << 20;

thread_local! {
    /// They belong to the thread, whose CPU has the last ones in its cache, whichever core it runs.
    static SPARES: RefCell<SparePool<PeerMessage>> =
        const { RefCell::new(SparePool::new(SPARE_BYTES_MAX)) };
}

/// Sets how much this thread retains from now on, up to the usual maximum, and frees what it has
/// not needed since the last call. A thread that receives more messages than it sends would
/// otherwise always retain the maximum.
pub(crate) fn limit_spares(bytes: u64) {
    SPARES.with_borrow_mut(|spares| {
        spares.bytes_max = bytes.min(SPARE_BYTES_MAX as u64) as usize;
        spares.release_unused();
    });
}

/// Retains a consumed message, to reuse its buffers.
pub(crate) fn recycle(message: Box<PeerMessage>) {
    SPARES.with_borrow_mut(|spares| spares.recycle(message));
}

/// Frees the messages that this thread retains.
pub(crate) fn release_spares() {
    SPARES.with_borrow_mut(SparePool::release);
}

#[inline(never)]
fn take_spare() -> Box<PeerMessage> {
    SPARES.with_borrow_mut(SparePool::take)
}

/// The input buffer whose requests are running ([`super::moved_input`]).
#[derive(Clone, Copy, Debug)]
pub(crate) enum MovedInput {
    /// The address of the end of its bytes, and its capacity.
    Offered { end: usize, capacity: usize },
    /// A request in the outbox for this core refers to it.
    Promised(CoreId),
}

/// The messages for another core.
#[derive(Debug)]
pub(crate) struct PeerOutbox {
    full: VecDeque<Box<PeerMessage>>,
    growing: Option<Box<PeerMessage>>,
    bytes_max: usize,
}

impl PeerOutbox {
    /// An empty outbox, whose messages have at most `bytes_max` bytes of requests.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let bytes_max = bytes_max.min(MESSAGE_BYTES_MAX);
        Self { full: VecDeque::new(), growing: None, bytes_max }
    }

    /// The last message. What concerns a response must be added before it.
    #[inline]
    pub(crate) fn growing(&mut self) -> &mut PeerMessage {
        self.growing.get_or_insert_with(take_spare)
    }

    /// Whether [`Self::events`] has any.
    pub(crate) fn has_events(&self) -> bool {
        self.growing.as_ref().is_some_and(|message| !message.events.is_empty())
    }

    /// Whether there is nothing to send.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.growing.as_deref().is_none_or(PeerMessage::is_empty) && self.full.is_empty()
    }

    /// Bytes of requests.
    pub(crate) fn request_bytes(&self) -> usize {
        let growing = self.growing.as_ref().map_or(0, |message| message.bytes.len());
        growing + self.full.iter().map(|message| message.bytes.len()).sum::<usize>()
    }

    /// Adds a request.
    #[inline]
    pub(crate) fn add_request(
        &mut self,
        request_id: RequestId,
        conn: ConnId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        let bytes_max = self.bytes_max;
        if !self.growing().has_capacity(context.args.bytes_len(), context.args.len(), bytes_max) {
            self.full.extend(self.growing.take());
        }
        self.growing().add_request(request_id, conn, kind, context);
    }

    /// Supplies the buffer of the last [`PeerMessage::add_moved_request`].
    pub(crate) fn attach_input(&mut self, input: Vec<u8>) {
        let messages = self.full.iter_mut().chain(&mut self.growing);
        let place = messages.rev().find_map(|message| message.moved_inputs.last_mut());
        *place.filter(|place| place.is_empty()).expect("its message has not left") = input;
    }

    /// Adds a response. Its bytes, if it has any, are at the end of [`Self::response_bytes`].
    pub(crate) fn add_response(&mut self, response: PeerResponse) {
        self.growing().responses.push(response);
    }

    /// Events for that core and its clients.
    pub(crate) fn events(&mut self) -> &mut PeerEvents {
        &mut self.growing().events
    }

    /// The buffer to which the next response's bytes are appended.
    pub(crate) fn response_bytes(&mut self) -> &mut Vec<u8> {
        &mut self.growing().response_bytes
    }

    /// Takes the next message to send, if any.
    pub(crate) fn take(&mut self) -> Option<Box<PeerMessage>> {
        if let Some(first) = self.full.pop_front() {
            return Some(first);
        }
        // Times wait for their responses.
        let has_times = |it: &PeerMessage| it.part_times.len() + it.client_times.len() > 0;
        let message = self.growing.take_if(|it| !it.is_empty() || !has_times(it))?;
        if message.is_empty() {
            recycle(message);
            return None;
        }
        Some(message)
    }

    /// Returns the last taken message to the front, because it could not be sent.
    pub(crate) fn put_back(&mut self, message: Box<PeerMessage>) {
        match self.growing {
            // Otherwise the invalidations of the next turn would leave after its responses.
            None if self.full.is_empty() => self.growing = Some(message),
            _ => self.full.push_front(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;
    use crate::{
        core::rpc::message::RequestOutcome, engine::request::RequestMeta, origin::TurnTime, table,
    };

    const CONN: ConnId = ConnId { index: 0, generation: 0 };

    fn add_request(outbox: &mut PeerOutbox, nth: u32, parts: &[&[u8]]) {
        let args: OwnedArgs = parts.iter().copied().collect();
        let meta = RequestMeta::internal(table::spec_by_name("mset"));
        let context = meta.with_args(args.as_args(), TurnTime::default());
        outbox.add_request(
            RequestId::FanOut { fan_out: nth, part: 0 },
            CONN,
            RequestKind::Run,
            &context,
        );
    }

    /// The requests of a message, each with its number and arguments.
    fn requests_of(message: &PeerMessage) -> Vec<(u32, Vec<Vec<u8>>)> {
        let parts = |request| message.args(request).iter().map(<[u8]>::to_vec).collect();
        let number = |request_id| {
            if let RequestId::FanOut { fan_out, .. } = request_id {
                fan_out
            } else {
                unreachable!("the test only adds fan-out requests")
            }
        };
        message
            .requests
            .iter()
            .map(|request| (number(request.request_id), parts(request)))
            .collect()
    }

    #[test]
    fn an_outbox_that_outgrows_a_message_becomes_several() {
        // With random requests, interleaved responses and rejected messages, everything is sent
        // complete and in order. No message exceeds its limit (40 bytes here, instead of 4 GiB),
        // except for a single larger request.
        const BYTES_MAX: usize = 40;
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut outbox = PeerOutbox::new(BYTES_MAX);
            let (mut submitted, mut received, mut responses) = (Vec::new(), Vec::new(), Vec::new());
            let (mut messages, mut responded) = (0, 0);
            for nth in 0..100 {
                let parts: Vec<Vec<u8>> = (0..rng.usize(1..5))
                    .map(|_| vec![b'a' + (nth % 26) as u8; rng.usize(0..20)])
                    .collect();
                add_request(&mut outbox, nth, &parts.iter().map(Vec::as_slice).collect::<Vec<_>>());
                submitted.push((nth, parts));
                if rng.u8(0..3) == 0 {
                    outbox.response_bytes().push(responded);
                    let request_id = RequestId::FanOut { fan_out: responded.into(), part: 0 };
                    outbox.add_response(PeerResponse {
                        is_after_offload: false,
                        request_id,
                        request_bytes: 0,
                        outcome: RequestOutcome::Reply { len: 1 },
                    });
                    responded += 1;
                }
                while rng.bool() && !outbox.is_empty() {
                    let message = outbox.take().expect("it is not empty");
                    if rng.bool() {
                        outbox.put_back(message);
                        continue;
                    }
                    assert!(
                        message.bytes.len() <= BYTES_MAX || message.requests.len() == 1,
                        "seed {seed}"
                    );
                    messages += 1;
                    received.extend(requests_of(&message));
                    responses.extend_from_slice(&message.response_bytes);
                    recycle(message);
                }
            }
            while let Some(message) = outbox.take() {
                received.extend(requests_of(&message));
                responses.extend_from_slice(&message.response_bytes);
            }
            assert_eq!(received, submitted, "seed {seed}");
            assert_eq!(responses, (0..responded).collect::<Vec<_>>(), "seed {seed}");
            assert!(messages > 20, "seed {seed}: {messages} messages");
            assert_eq!(outbox.request_bytes(), 0);
        }
    }
}
