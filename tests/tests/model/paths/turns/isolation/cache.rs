//! A client that caches the replies to its reads, and obeys its invalidations.

use eagle_resp::{RespValue, value::frame_len};
use eagle_shard::spec::{CommandGroup, CommandSpec};
use eagle_tests::sim::{SimNode, link::has_error};
use fastrand::Rng;

use super::{
    case::{IsolationCase, yielding},
    connect,
};
use crate::paths::{
    ArgList,
    compare::{parse_all, replies_match},
    node::{SimClient, call, encode_all},
    turns::spec_of,
    words,
};

/// Requests whose last reply is cached.
struct CachedRead {
    spec: &'static CommandSpec,
    requests: Vec<ArgList>,
    keys: Vec<String>,
    reply: Option<Vec<u8>>,
}

/// A read in flight.
struct PendingRead {
    index: usize,
    missing_replies: usize,
    /// A redirected invalidation has arrived, which has no order with the reply.
    is_outdated: bool,
}

pub(super) struct CachingClient {
    at: SimClient,
    redirect: Option<SimClient>,
    reads: Vec<CachedRead>,
    pending: Option<PendingRead>,
}

impl CachingClient {
    /// Two clients that read the keys of a case, and one that is blocked on a stream.
    pub(super) fn all(sim: &mut SimNode, case: &IsolationCase, rng: &mut Rng) -> [Self; 3] {
        let is_woken = !case.command.spec.keys.is_empty();
        let line = if is_woken { "XREAD BLOCK 0 STREAMS log 0" } else { "XLEN log" };
        let (spec, requests) = (spec_of(line), vec![words(line)]);
        let blocking = CachedRead { spec, requests, keys: vec!["log".to_owned()], reply: None };
        let all = [reads_of(case, rng), reads_of(case, rng), vec![blocking]];
        let mut clients = all.map(|reads| Self::new(sim, reads, rng));
        clients.iter_mut().for_each(|client| client.send(sim, 0));
        clients
    }

    fn new(sim: &mut SimNode, reads: Vec<CachedRead>, rng: &mut Rng) -> Self {
        let mode = ["", " NOLOOP", " BCAST", " BCAST NOLOOP"][rng.usize(..4)];
        let (at, mut line) = (connect(sim, rng).0, format!("CLIENT TRACKING ON{mode}"));
        let redirect = (rng.u8(..4) == 0).then(|| {
            let (target, id) = connect(sim, rng);
            call(sim, target, &[words("HELLO 3")]);
            line += &format!(" REDIRECT {id}");
            target
        });
        assert!(!call(sim, at, &["HELLO 3", &line].map(words)).iter().any(has_error));
        Self { at, redirect, reads, pending: None }
    }

    fn send(&mut self, sim: &mut SimNode, index: usize) {
        let requests = &self.reads[index].requests;
        sim.deliver_in_turn(self.at, &encode_all(requests));
        self.pending =
            Some(PendingRead { index, missing_replies: requests.len(), is_outdated: false });
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    /// Handles what has arrived. If it `may_read`, it sometimes reads what it has not cached.
    pub(super) fn poll(&mut self, sim: &mut SimNode, may_read: bool, rng: &mut Rng) {
        self.receive(sim);
        let index = rng.usize(..8 * self.reads.len());
        if may_read && self.is_idle() && self.reads.get(index).is_some_and(|it| it.reply.is_none())
        {
            self.send(sim, index);
        }
    }

    /// Returns the reply that has ended a read, if one has.
    fn receive(&mut self, sim: &mut SimNode) -> Option<Vec<u8>> {
        let mut last = None;
        for at in self.redirect.into_iter().chain([self.at]) {
            let mut rest = &sim.connection(at).received[..];
            while let Some(len) = frame_len(rest).expect("RESP") {
                let frame = rest.split_off(..len).expect("it is whole");
                match parse_all(frame).remove(0) {
                    RespValue::Push(parts) => self.invalidate(&parts[1]),
                    reply => {
                        assert!(!has_push(&reply), "a push message is inside a reply");
                        last = self.count_reply(frame).then(|| frame.to_vec());
                    }
                }
            }
            let rest = rest.to_vec();
            sim.set_received(at, rest);
        }
        last
    }

    /// Caches a reply if it ends its read, and returns true then.
    fn count_reply(&mut self, reply: &[u8]) -> bool {
        self.pending.as_mut().expect("a reply has a request").missing_replies -= 1;
        let Some(read) = self.pending.take_if(|it| it.missing_replies == 0) else { return false };
        // A malformed command names no keys.
        let is_valid = !read.is_outdated && !reply.starts_with(b"-");
        self.reads[read.index].reply = is_valid.then(|| reply.to_vec());
        true
    }

    fn invalidate(&mut self, keys: &RespValue) {
        let is_named = |key: &String| match keys {
            RespValue::Array(keys) => keys.contains(&RespValue::Bulk(key.clone().into_bytes())),
            _ => true,
        };
        for (index, read) in self.reads.iter_mut().enumerate() {
            if read.keys.iter().any(is_named) {
                read.reply = None;
                let pending = self.pending.iter_mut().filter(|it| it.index == index);
                pending.for_each(|it| it.is_outdated = self.redirect.is_some());
            }
        }
    }

    /// Repeats each cached read on the idle node.
    pub(super) fn assert_is_fresh(&mut self, sim: &mut SimNode) {
        self.receive(sim);
        let cached = Vec::from_iter(self.reads.iter_mut().map(|read| read.reply.take()));
        for (index, cached) in cached.into_iter().enumerate() {
            let Some(cached) = cached else { continue };
            self.send(sim, index);
            let fresh = (0..super::TURNS_MAX).find_map(|_| {
                sim.step();
                self.receive(sim)
            });
            let CachedRead { spec, keys, .. } = &self.reads[index];
            assert!(
                replies_match(spec, &fresh.expect("a reply"), &cached),
                "the cached {} of {keys:?} is stale: {:.200}",
                spec.name,
                cached.escape_ascii().to_string()
            );
        }
    }
}

fn has_push(reply: &RespValue) -> bool {
    match reply {
        RespValue::Array(values) => values.iter().any(has_push),
        other => matches!(other, RespValue::Push(_)),
    }
}

/// A read of each key, alone or in a transaction that yields, and the command if it is a read.
fn reads_of(case: &IsolationCase, rng: &mut Rng) -> Vec<CachedRead> {
    let (command, mut reads) = (&case.command, Vec::new());
    for key in &case.keys {
        // As in Redis, neither a change of a consumer group nor `SWAPDB` invalidates a key.
        let line = match command.spec.group {
            CommandGroup::Stream => format!("XRANGE {key} - +"),
            _ if command.spec.name == "swapdb" => "EXISTS missing".to_owned(),
            _ => format!("DUMP {key}"),
        };
        let (keys, mut requests) = (vec![key.clone()], vec![words(&line)]);
        if rng.u8(..3) == 0 {
            requests = yielding(&requests, &keys, rng);
        }
        reads.push(CachedRead { spec: spec_of(&line), requests, keys, reply: None });
    }
    if case.is_cacheable() {
        let keys = command.keys.iter().map(|key| key.name.clone()).collect();
        let requests = vec![command.args.clone()];
        reads.push(CachedRead { spec: command.spec, requests, keys, reply: None });
    }
    rng.shuffle(&mut reads);
    reads
}
