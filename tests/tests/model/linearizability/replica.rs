//! Checks a history's replication stream: it has each connection's writes in order, and the readers
//! of a replica see only the states between its commands and transactions, in order.

use std::collections::{HashMap, VecDeque};

use eagle_node::{
    origin::PeerAddr,
    replication::replica::{
        link_machine::{
            ApplyMode, LinkAction, LinkEvent, LinkMachine, LinkOptions, PrimaryHandshake,
        },
        relay::ReplPosition,
    },
    shared::colocation::KeyColocation,
};
use eagle_pmem::SlotMap;
use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    sim::{SimNode, SimParams, link::has_error},
};
use fastrand::Rng;

use super::{
    AtomicOp, EntrySet, HistoryEntry, KeyspaceState, TextCommand, keys, read_all_command,
    recorder::{encode_all, take_replies},
    to_line,
};

/// The transactions of a stream. A command outside of them counts as one.
fn transactions_of(mut stream: &[u8]) -> Vec<Vec<TextCommand>> {
    let (mut all, mut commands, mut is_in_multi) = (Vec::new(), Vec::new(), false);
    while let Some((request, len)) = RespValue::parse(stream).expect("well-formed") {
        let RespValue::Array(args) = request else { panic!("not a request: {request:?}") };
        stream = &stream[len..];
        let mut line: TextCommand = args.iter().map(text).collect();
        line[0].make_ascii_uppercase();
        match &*line[0] {
            "MULTI" | "EXEC" => is_in_multi = line[0] == "MULTI",
            _ if line == ["SELECT", "0"] => {}
            _ => commands.push(line),
        }
        all.extend((!is_in_multi).then(|| std::mem::take(&mut commands)));
    }
    all
}

/// Whether no `SET` or `MSET` is in the stream before those that it must follow. A failover keeps a
/// prefix of the stream, and then also one of each pipeline.
pub(super) fn is_stream_ordered(history: &[HistoryEntry], stream: &[u8]) -> bool {
    let (mut writers, mut missing) = (HashMap::new(), EntrySet::default());
    for (at, entry) in history.iter().enumerate() {
        for line in entry.operation.commands().iter().filter(|line| line[0].ends_with("SET")) {
            writers.insert(&line[2], at);
            missing |= 1 << at;
        }
    }
    transactions_of(stream).iter().all(|commands| {
        let entries = || commands.iter().flatten().filter_map(|value| writers.get(value));
        entries().for_each(|at| missing &= !(1 << at));
        entries().all(|at| history[*at].after & missing == 0)
    })
}

/// The data at the start of a stream, and after each of its transactions.
fn states_of(stream: &[u8]) -> Vec<KeyspaceState> {
    let mut state = KeyspaceState::default();
    let mut states = vec![state];
    for commands in transactions_of(stream) {
        AtomicOp::Transaction(commands).apply(&mut state, None);
        states.push(state);
    }
    states
}

/// The link of a replica, at the start of its primary's stream.
pub(super) fn connected_link(params: &SimParams) -> LinkMachine {
    let colocation = KeyColocation::new(&[], SlotMap::Modulo, params.cores);
    let options = LinkOptions { is_group_member: false, colocation, seed: params.seed };
    let position = ReplPosition { id: "one".into(), last_write: 0, end: 0, db: 0 };
    let mut link = LinkMachine::new(options, ApplyMode::default(), Some(position));
    let primary = PrimaryHandshake { previous_id: None, promotion_offset: None, timeout_ms: 1 };
    link.poll(0).expect("no time passes");
    for event in [LinkEvent::Connected(primary), LinkEvent::SyncReply("+CONTINUE one")] {
        link.handle(event, 0).expect("a valid event");
    }
    link
}

/// Applies a stream to a replica while a client reads there. Returns the reads with their replies.
fn read_on_replica(mut stream: &[u8], rng: &mut Rng) -> Vec<(AtomicOp, RespValue)> {
    let params = SimParams { is_durable: false, ..SimParams::random(rng.u64(..)) };
    let (mut link, mut sim) = (connected_link(&params), SimNode::new(params));
    let appliers: Vec<_> =
        (0..sim.cores.len()).map(|core| sim.connect_as(core, PeerAddr::INTERNAL)).collect();
    let (reader, mut batches) = (sim.connect(0), VecDeque::new());
    let (mut pipeline, mut reads) = (Vec::new(), Vec::new());
    while !stream.is_empty() || !batches.is_empty() {
        if let Some(replies) = take_replies(&mut sim, reader, pipeline.len()) {
            reads.extend(pipeline.into_iter().zip(replies));
            let gets = keys().into_iter().map(|key| to_line(&["GET", &key]));
            pipeline =
                gets.chain(rng.bool().then(read_all_command)).map(AtomicOp::Single).collect();
            rng.shuffle(&mut pipeline);
            sim.deliver_to_idle_node(reader, &encode_all(&pipeline));
            let piece = stream.split_off(..rng.usize(1..400).min(stream.len())).expect("a prefix");
            link.handle(LinkEvent::Received(piece), 0).expect("a valid stream");
        }
        sim.step();
        assert!(sim.turn < 100_000, "the replica applies the stream");
        if let Some(&(applier, count)) = batches.front()
            && let Some(replies) = take_replies(&mut sim, applier, count)
        {
            assert!(!replies.iter().any(has_error), "{replies:?}");
            batches.pop_front();
            link.handle(LinkEvent::BatchApplied, 0).expect("a batch is in flight");
        }
        link.poll(0).expect("no time passes");
        while let Some(action) = link.next_action() {
            if let LinkAction::Apply(batch) = action {
                sim.deliver_to_idle_node(appliers[batch.core], &batch.to_bytes());
                batches.push_back((appliers[batch.core], batch.requests().count()));
            }
        }
    }
    reads
}

/// How many different states of the stream a reader of a replica sees. `None` if it sees any other
/// data, or an earlier state after a later one.
pub(super) fn states_seen_on_replica(stream: &[u8], rng: &mut Rng) -> Option<u64> {
    let (mut states, mut at, mut seen) = (states_of(stream), 0, 0);
    for (read, reply) in read_on_replica(stream, rng) {
        let skipped = states[at..].iter_mut().position(|state| read.apply(state, None) == reply)?;
        (at, seen) = (at + skipped, seen + u64::from(skipped > 0));
    }
    Some(seen)
}
