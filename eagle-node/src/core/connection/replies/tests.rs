//! Tests of the reply queue.

use eagle_pmem::LogPosition;
use eagle_resp::ReplyPiece;

use super::*;
use crate::{
    engine::durability::commit_gate::DurabilityLevel, shared::client_memory::ClientMemory,
};

fn at(committed: u64) -> DurableWatermarks {
    DurableWatermarks::all_at(LogPosition::from_raw(committed))
}

fn take(replies: &mut ReplyQueue, committed: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    if !replies.take_sendable(at(committed), &mut bytes) && replies.has_ready_pieces() {
        return take_pieces(replies, committed, usize::MAX);
    }
    replies.mark_sent(bytes.len());
    bytes
}

/// Writes to a socket with room for so many bytes.
fn take_pieces(replies: &mut ReplyQueue, committed: u64, room: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    replies.send_pieces(at(committed), &mut |slices| {
        slices.iter().for_each(|slice| bytes.extend_from_slice(slice));
        bytes.truncate(room);
        WriteProgress { sent: bytes.len(), buffered: 0 }
    });
    bytes
}

fn written(raw: u64) -> Option<DurablePosition> {
    Some(DurablePosition::new(LogPosition::from_raw(raw), DurabilityLevel::Written))
}

fn put(replies: &mut ReplyQueue, reply: &[u8], gate: Option<u64>) {
    replies.write_ready(|out| {
        out.extend_from_slice(reply);
        gate.and_then(written)
    });
}

#[test]
fn nothing_is_sent_beyond_a_cutoff() {
    // Neither a reply whose gate opens afterwards, nor a later one.
    let mut replies = ReplyQueue::default();
    put(&mut replies, b"first", Some(10));
    put(&mut replies, b"second", Some(20));
    replies.cut_off(at(10));
    put(&mut replies, b"third", None);
    assert!(replies.has_last_replies());
    assert_eq!(take(&mut replies, 20), b"first");
    assert!(!replies.has_last_replies() && !replies.is_sendable(at(20)));
}

#[test]
fn a_partly_sent_buffer_counts_as_a_whole() {
    // The runtime frees it only after its last byte.
    let mut replies = ReplyQueue { in_flight_bytes: 1000, ..ReplyQueue::default() };
    replies.mark_sent(900);
    assert_eq!((replies.unsent_bytes(), replies.memory()), (100, 1000));
    replies.mark_sent(100);
    assert_eq!(replies.memory(), 0);
}

#[test]
fn replies_are_sent_in_request_order() {
    // Two pending replies arrive in reverse order. Replies that were ready meanwhile stay
    // between them.
    let mut replies = ReplyQueue::default();
    put(&mut replies, b"1", None);
    let second = replies.reserve_slot();
    put(&mut replies, b"3", None);
    let fourth = replies.reserve_slot();
    put(&mut replies, b"5", None);
    assert_eq!(take(&mut replies, 0), b"1");
    replies.fill_slot(fourth, b"4", None);
    assert_eq!(take(&mut replies, 0), b"");
    replies.fill_slot(second, b"2", None);
    assert_eq!(take(&mut replies, 0), b"2345");
    assert!(replies.is_idle());
}

#[test]
fn sent_replies_are_freed_while_others_are_pending() {
    // A client that never stops sending: whenever a pending reply arrives, the next is already
    // pending.
    let mut replies = ReplyQueue::default();
    let local = [b'x'; 1000];
    let mut awaited = replies.reserve_slot();
    for round in 0_u32..1000 {
        put(&mut replies, &local, None);
        let next = replies.reserve_slot();
        put(&mut replies, b"behind", None);
        replies.fill_slot(awaited, b"remote", None);
        awaited = next;
        let bytes = take(&mut replies, 0);
        let before: &[u8] = if round == 0 { b"" } else { b"behind" };
        // The replies that were parked earlier are sent first.
        assert!(bytes.starts_with(b"remote") && bytes.ends_with(&local), "round {round}");
        assert_eq!(bytes.len(), 6 + before.len() + local.len(), "round {round}");
        assert_eq!(replies.unsent_bytes(), 6, "round {round}");
        assert!(replies.memory() < 100_000, "round {round}: {} bytes", replies.memory());
    }
}

#[test]
fn large_replies_are_sent_in_order_from_several_buffers() {
    // Also if the last of them, or a small part of a buffer, waits for a commit.
    let mut replies = ReplyQueue::default();
    let large = |byte: u8| vec![byte; sizes::REPLY_BUFFER_BYTES.get() + 100];
    for byte in *b"abc" {
        put(&mut replies, &large(byte), None);
    }
    put(&mut replies, b"d", Some(10));
    put(&mut replies, &large(b'e'), None);
    assert_eq!(replies.unsent_bytes(), 4 * (sizes::REPLY_BUFFER_BYTES.get() + 100) + 1);
    assert!(replies.memory() < 7 * sizes::REPLY_BUFFER_BYTES.get(), "{}", replies.memory());
    let mut all = Vec::new();
    for committed in [9, 9, 9, 9, 10] {
        assert_eq!(
            replies.is_sendable(at(committed)),
            all.len() < 3 * (sizes::REPLY_BUFFER_BYTES.get() + 100) || committed == 10
        );
        all.extend(take(&mut replies, committed));
    }
    let rest = [&b"d"[..], &large(b'e')].concat();
    assert_eq!(all, [large(b'a'), large(b'b'), large(b'c'), rest].concat());
    assert!(replies.is_idle());
    // A full buffer can still be gated, or taken all at once.
    put(&mut replies, &large(b'f'), None);
    put(&mut replies, b"", None);
    replies.withhold(sizes::REPLY_BUFFER_BYTES.get());
    replies.end_parts(written(20));
    assert_eq!(take(&mut replies, 19).len(), 100);
    put(&mut replies, &large(b'g'), None);
    assert_eq!(replies.take_all().0.len(), 2 * sizes::REPLY_BUFFER_BYTES.get() + 100);
    assert!(replies.is_idle());
}

#[test]
fn nothing_is_sent_before_its_commit() {
    // A gate holds back everything after it. Gates open in order, and a parked reply has its
    // own.
    let mut replies = ReplyQueue::default();
    put(&mut replies, b"a", None);
    put(&mut replies, b"b", Some(10));
    put(&mut replies, b"c", None);
    let remote = replies.reserve_slot();
    put(&mut replies, b"e", Some(20));
    assert_eq!(take(&mut replies, 9), b"a");
    replies.fill_slot(remote, b"d", None);
    assert!(!replies.is_sendable(at(9)));
    assert_eq!(take(&mut replies, 10), b"bcd");
    assert!(replies.awaits_durability(at(19)));
    assert_eq!(take(&mut replies, 20), b"e");
}

#[test]
fn a_gate_waits_at_its_level() {
    // Synced is stronger than written. Replies that only need a write still wait after a gate
    // for a sync. A gate that the last one covers adds nothing.
    let mut replies = ReplyQueue::default();
    let mut put = |reply: &[u8], raw, level| {
        replies.write_ready(|out| {
            out.extend_from_slice(reply);
            Some(DurablePosition::new(LogPosition::from_raw(raw), level))
        });
    };
    put(b"a", 10, DurabilityLevel::Written);
    put(b"b", 20, DurabilityLevel::Synced);
    put(b"c", 15, DurabilityLevel::Synced);
    put(b"d", 30, DurabilityLevel::Written);
    let mut take = |written, synced| {
        let [written, synced] = [written, synced].map(LogPosition::from_raw);
        let mut bytes = Vec::new();
        replies.take_sendable(
            DurableWatermarks { written, ..DurableWatermarks::all_at(synced) },
            &mut bytes,
        );
        replies.mark_sent(bytes.len());
        bytes
    };
    assert_eq!(take(10, 0), b"a");
    assert_eq!(take(40, 19), b"");
    assert_eq!(take(29, 20), b"bc");
    assert_eq!(take(30, 20), b"d");
}

#[test]
fn one_send_at_a_time() {
    // While bytes are in flight, no more can be taken.
    let mut replies = ReplyQueue::default();
    put(&mut replies, b"xy", None);
    let mut bytes = Vec::new();
    assert!(replies.take_sendable(at(0), &mut bytes));
    put(&mut replies, b"z", None);
    assert!(!replies.take_sendable(at(0), &mut Vec::new()));
    replies.mark_sent(1);
    assert!(!replies.is_sendable(at(0)));
    replies.mark_sent(1);
    assert_eq!(take(&mut replies, 0), b"z");
}

#[test]
fn muted_requests_have_no_reply() {
    // Covers `SKIP` and `OFF`, for local and remote replies, between pending ones.
    let mut replies = ReplyQueue::default();
    let first = replies.reserve_slot();
    replies.mute(MuteMode::ThisAndNext);
    put(&mut replies, b"skip", None);
    let muted = replies.reserve_slot();
    put(&mut replies, b"3", None);
    replies.mute(MuteMode::All);
    put(&mut replies, b"off", None);
    let off = replies.reserve_slot();
    put(&mut replies, b"off", None);
    replies.mute(MuteMode::Unmuted);
    put(&mut replies, b"4", None);
    replies.fill_slot(off, b"off", None);
    replies.fill_slot(muted, b"muted", None);
    replies.fill_slot(first, b"1", None);
    assert_eq!(take(&mut replies, 0), b"134");
    assert!(replies.is_idle());
}

#[test]
fn only_a_transaction_that_reads_streams_its_reply() {
    // The push message follows the whole reply in both cases.
    for (writes, expected) in [(true, ["0", "", "[ab]!"]), (false, ["0[a", "", "b]!"])] {
        let mut replies = ReplyQueue::default();
        put(&mut replies, b"0", None);
        replies.begin_parts(writes);
        put(&mut replies, b"[a", None);
        replies.push_message(b"!", false);
        let first = take(&mut replies, 0);
        put(&mut replies, b"b]", Some(10));
        replies.end_parts(written(5).filter(|_| writes));
        let sent = [first, take(&mut replies, 9), take(&mut replies, 10)];
        assert_eq!(sent, expected.map(str::as_bytes));
        assert!(replies.is_idle());
    }
}

#[test]
fn the_reply_after_muted_writes_waits_for_them() {
    // They share one gate.
    let mut replies = ReplyQueue::default();
    replies.mute(MuteMode::All);
    (1..=10).for_each(|position| put(&mut replies, b"muted", Some(position)));
    assert!(replies.gates.len() == 1 && !replies.is_idle());
    replies.mute(MuteMode::Unmuted);
    put(&mut replies, b"on", None);
    assert_eq!([9, 10].map(|position| take(&mut replies, position)), [&b""[..], b"on"]);
}

#[test]
fn pushes_overtake_only_the_command_that_blocks() {
    // The first arrives before the client counts as blocked, and before an earlier reply.
    let mut replies = ReplyQueue::default();
    let [earlier, blocking] = [(); 2].map(|()| replies.reserve_slot());
    replies.push_message(b"a", false);
    replies.push_message(b"b", true);
    assert_eq!(take(&mut replies, 0), b"");
    replies.fill_slot(earlier, b"1", None);
    replies.release_pushes();
    replies.push_message(b"c", true);
    assert_eq!(take(&mut replies, 0), b"1abc");
    replies.fill_slot(blocking, b"2", None);
    assert_eq!(take(&mut replies, 0), b"2");
}

#[test]
fn pieces_leave_when_their_copies_would() {
    // Two queues get the same replies, pushes, gates and transactions: one in pieces, and one as
    // bytes. Sockets take any number of bytes.
    for seed in 0..300 {
        let (mut rng, memory) = (fastrand::Rng::with_seed(seed), ClientMemory::default());
        let mut both: [ReplyQueue; 2] = Default::default();
        let (mut pending, mut committed, mut expected) = (Vec::new(), 0, Vec::new());
        for step in 0..100 {
            let bytes = [b'[', step, step, step, b']'];
            let [first, last] = [b"[", b"]"].map(|it| ReplyPiece::Owned(it.to_vec()));
            let pieces = vec![first, ReplyPiece::Shared(memory.share(&bytes[1..4])), last];
            let (gate, flag) = (rng.bool().then(|| committed + rng.u64(..3)), rng.bool());
            let (position, [tested, model]) = (gate.and_then(written), &mut both);
            match rng.u8(..12) {
                0 => both.iter_mut().for_each(|it| put(it, &bytes, gate)),
                1 => {
                    tested.write_pieces(pieces, position);
                    put(model, &bytes, gate);
                }
                2 => pending.push([tested.reserve_slot(), model.reserve_slot()]),
                3 | 4 if !pending.is_empty() => {
                    let requests = pending.swap_remove(rng.usize(..pending.len()));
                    tested.fill_pieces(requests[0], pieces, position);
                    model.fill_slot(requests[1], &bytes, position);
                }
                5 => {
                    tested.push_pieces(pieces, flag);
                    model.push_message(&bytes, flag);
                }
                6 => both.iter_mut().for_each(|it| it.push_message(&bytes, flag)),
                7 => both.iter_mut().for_each(|it| it.begin_parts(flag)),
                8 | 9 => both.iter_mut().for_each(|it| it.end_parts(position)),
                10 if pending.is_empty() => {
                    both.iter_mut().for_each(|it| it.mute(MuteMode::This));
                    both[0].write_pieces(pieces, position);
                    put(&mut both[1], &bytes, gate);
                }
                _ => committed += 1,
            }
            let [tested, model] = &mut both;
            expected.extend(take(model, committed));
            let room = rng.usize(..7);
            let sent = take_pieces(tested, committed, room);
            assert!(expected.drain(..room.min(expected.len())).eq(sent), "EAGLE_SEED={seed}");
            assert_eq!(tested.unsent_bytes(), model.unsent_bytes() + expected.len());
            assert!(tested.shared_bytes() <= memory.shared_copies.bytes());
        }
        both[0].discard();
        assert_eq!((memory.shared_copies.bytes(), both[0].memory()), (0, 0));
    }
}
