//! One connection of the application. It does not block, so that one thread can drive many.

use std::{
    collections::VecDeque,
    io::{ErrorKind, Read as _, Write as _},
    net::{Shutdown, TcpStream},
};

use eagle_resp::{RespValue, value::frame_len};

use crate::{
    connection::{PASSWORD, loopback},
    operation::{CommandWords, encode_all, now, words},
    oracle::{history::OperationRecord, replies},
    recipe::WorldRecipe,
    statistics,
};

/// How a client leaves, once it has sent its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientDeparture {
    Close,
    HalfClose,
    Reset,
    /// It does not read until this time, and stays.
    StopReading(u64),
}

/// An operation that awaits its replies.
struct PendingOperation {
    record: OperationRecord,
    requests: Vec<CommandWords>,
    replies: Vec<RespValue>,
}

pub(crate) struct AppClient {
    pub number: u32,
    /// The index of its node.
    pub node: usize,
    /// Its `CLIENT ID`, once it has logged in.
    pub id: Option<i64>,
    pub stream: TcpStream,
    pub is_closed: bool,
    pub departure: Option<ClientDeparture>,
    /// Whether a command has succeeded on it.
    pub was_served: bool,
    /// Whether it has got `CLIENT UNBLOCK` since it was last idle.
    pub is_unblocked: bool,
    /// The replies to its login. No operation is sent before they are complete.
    greeting: Vec<RespValue>,
    needs_primary: bool,
    pending: VecDeque<PendingOperation>,
    output: Vec<u8>,
    input: Vec<u8>,
}

const GREETING_REPLIES: usize = 4;

impl AppClient {
    /// Outside a cluster, it closes at once on a replica, whose reads may be stale.
    pub(crate) fn connect(
        number: u32,
        node: usize,
        port: u16,
        recipe: &WorldRecipe,
    ) -> Option<Self> {
        let mut stream = TcpStream::connect(loopback(port)).ok()?;
        let hello = format!("HELLO {} AUTH app {PASSWORD}", recipe.protocol());
        let durability = ["PING", "CLIENT DURABILITY always", "CLIENT DURABILITY no"];
        let option = durability[if recipe.has("durable-clients") {
            1
        } else if recipe.has("client-durability") {
            number as usize % 3
        } else {
            0
        }];
        stream.write_all(&encode_all(&[&hello, option, "CLIENT ID", "ROLE"].map(words))).ok()?;
        stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).ok()?;
        Some(Self {
            number,
            node,
            id: None,
            stream,
            is_closed: false,
            departure: None,
            was_served: false,
            is_unblocked: false,
            greeting: Vec::new(),
            needs_primary: !recipe.is_cluster(),
            pending: VecDeque::new(),
            output: Vec::new(),
            input: Vec::new(),
        })
    }

    pub(crate) fn has_greeting(&self) -> bool {
        self.greeting.len() == GREETING_REPLIES
    }

    /// Whether it awaits no reply.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether [`Self::step`] would read what arrives.
    pub(crate) fn is_reading(&self) -> bool {
        !matches!(self.departure, Some(ClientDeparture::StopReading(until)) if now() < until)
    }

    /// The operation whose reply comes next.
    pub(crate) fn oldest(&mut self) -> Option<&mut OperationRecord> {
        self.pending.front_mut().map(|pending| &mut pending.record)
    }

    /// Queues an operation, after `ASKING` if a node has asked for that.
    pub(crate) fn push(&mut self, record: OperationRecord, is_asking: bool) {
        let mut requests = Vec::from_iter(is_asking.then(|| words("ASKING")));
        requests.extend(record.operation.requests());
        self.output.extend(encode_all(&requests));
        self.pending.push_back(PendingOperation { record, requests, replies: Vec::new() });
    }

    /// Sends and receives what it can. Adds the operations that have got their replies to `ended`.
    pub(crate) fn step(&mut self, ended: &mut Vec<OperationRecord>, buffer: &mut [u8]) {
        while self.is_reading() && !self.is_closed {
            match self.stream.read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Ok(0) | Err(_) => self.is_closed = true,
                Ok(len) => self.input.extend_from_slice(&buffer[..len]),
            }
        }
        let mut start = 0;
        while let Some(len) = frame_len(&self.input[start..]).expect("a well-formed reply") {
            let reply = RespValue::parse(&self.input[start..]).expect("a well-formed reply");
            self.receive(reply.expect("a whole reply").0, ended);
            start += len;
        }
        self.input.drain(..start);
        if self.id.is_some() && !self.output.is_empty() && !self.is_closed {
            self.send();
        }
    }

    fn send(&mut self) {
        let sent = now();
        self.pending.iter_mut().for_each(|it| it.record.sent = it.record.sent.min(sent));
        // A failed write does not end it, because replies may still be readable.
        let len = match self.stream.write(&self.output) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            result => result.unwrap_or(self.output.len()),
        };
        self.output.drain(..len);
        match self.departure.filter(|_| self.output.is_empty()) {
            Some(ClientDeparture::Close) => self.is_closed = true,
            Some(ClientDeparture::HalfClose) => drop(self.stream.shutdown(Shutdown::Write)),
            Some(ClientDeparture::Reset) => drop(self.stream.write(b"RESET\r\nQUIT\r\n")),
            Some(ClientDeparture::StopReading(_)) | None => {}
        }
    }

    fn receive(&mut self, reply: RespValue, ended: &mut Vec<OperationRecord>) {
        if self.greeting.len() < GREETING_REPLIES {
            self.greeting.push(reply);
            let [hello, _, id, role] = &self.greeting[..] else { return };
            let is_primary = replies::parts(role)[0] == RespValue::Bulk("master".into());
            match id {
                _ if matches!(hello, RespValue::Error(_)) => self.is_closed = true,
                RespValue::Integer(id) if is_primary || !self.needs_primary => self.id = Some(*id),
                _ => self.is_closed = true,
            }
            return;
        }
        let Some(pending) = self.pending.front_mut() else { return };
        statistics::count_success(&pending.requests[pending.replies.len()], &reply);
        pending.replies.push(reply);
        if pending.replies.len() == pending.requests.len() {
            let PendingOperation { mut record, replies, .. } =
                self.pending.pop_front().expect("an operation");
            let result = record.operation.result(replies);
            self.was_served |= replies::first_refusal(&result).is_none();
            (record.ended, record.result) = (now(), Some(result));
            record.was_unblocked = self.is_unblocked || self.departure.is_some();
            self.is_unblocked &= !self.pending.is_empty();
            ended.push(record);
        }
    }

    /// Whether it has the start of an array or a string that ends its oldest operation.
    pub(crate) fn has_partial_reply(&self) -> bool {
        let is_last = |it: &PendingOperation| it.replies.len() + 1 == it.requests.len();
        self.pending.front().is_some_and(is_last)
            && matches!(self.input[..], [b'*' | b'$', b'0'..=b'9', ..])
    }

    /// The operations that it has sent without getting their replies.
    pub(crate) fn into_unanswered(self) -> impl Iterator<Item = OperationRecord> {
        self.pending.into_iter().map(|pending| pending.record).filter(|it| it.sent < u64::MAX)
    }
}
