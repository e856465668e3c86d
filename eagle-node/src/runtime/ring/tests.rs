//! Tests of [`super::Ring`]. Each runs on both backends.

use std::{
    fs::File,
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::{
        fd::{AsFd, FromRawFd, OwnedFd},
        unix::{
            fs::FileExt,
            net::{UnixListener, UnixStream},
        },
    },
    time::Instant,
};

use super::*;
use crate::os::ring_mesh::eventfd;

on_both_backends!(
    one_receive_brings_all_input_and_its_end,
    without_buffers_a_receive_ends_and_loses_nothing,
    a_stopped_receive_delivers_what_came_and_ends,
    releasing_the_input_memory_loses_no_input,
    an_armed_wakeup_completes_once,
    all_operations_end_when_they_are_cancelled,
    a_send_waits_for_space_while_input_arrives,
    an_accept_stays_armed_until_it_is_stopped,
    a_socket_without_operations_may_move_to_another_ring,
    a_failed_write_cancels_the_rest_of_its_chain,
    populating_an_unreadable_page_is_an_error,
);

const CONN: ConnId = ConnId { index: 7, generation: 0x0123_4567 };

/// Waits for the next completion. Fails the test after 10 seconds.
fn await_next(ring: &mut Ring) -> RingCompletion {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(completion) = ring.next() {
            return completion;
        }
        assert!(Instant::now() < deadline, "no completion came");
        ring.wait(Duration::from_millis(100));
    }
}

fn one_receive_brings_all_input_and_its_end(backend: IoBackend) {
    // A multishot receive stays armed across chunks, identifies its connection, and ends with
    // the stream.
    let mut ring = Ring::new(backend).expect("a ring");
    let (local, mut peer) = UnixStream::pair().expect("a pair");
    ring.receive(CONN, local.as_fd());
    for round in 0..2 * u32::from(INPUT_BUFFER_COUNT) {
        let text = round.to_string();
        peer.write_all(text.as_bytes()).expect("room");
        let RingCompletion::Receive { tag, result: Ok(len), input: Some(input), more: true } =
            await_next(&mut ring)
        else {
            panic!("round {round}")
        };
        assert!(tag.matches(CONN) && tag.index == CONN.index && len == text.len());
        assert_eq!(ring.input_bytes(&input), text.as_bytes());
        ring.return_buffer(input);
    }
    drop(peer);
    let end = await_next(&mut ring);
    let RingCompletion::Receive { result: Ok(0), input: None, more: false, .. } = end else {
        panic!("{end:?}")
    };
}

fn releasing_the_input_memory_loses_no_input(backend: IoBackend) {
    // Input arrives before the release, while it is queued, and after it was submitted.
    let mut ring = Ring::new(backend).expect("a ring");
    let (local, mut peer) = UnixStream::pair().expect("a pair");
    ring.receive(CONN, local.as_fd());
    for round in 1..=u8::MAX {
        for step in 0..3 {
            if step == round % 3 {
                peer.write_all(&[round]).expect("room");
            }
            if step == 0 { ring.release_input_memory() } else { ring.submit() }
        }
        let input = loop {
            match await_next(&mut ring) {
                RingCompletion::Receive { input: Some(input), .. } => break input,
                RingCompletion::Receive { result: Err(libc::ENOBUFS), .. } => {
                    ring.receive(CONN, local.as_fd());
                }
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(ring.next(), None);
        assert_eq!(ring.input_bytes(&input), [round]);
        ring.return_buffer(input);
    }
}

fn without_buffers_a_receive_ends_and_loses_nothing(backend: IoBackend) {
    // Input that exceeds all buffers stays in the socket, and arrives after buffers are
    // returned. A memory limit leaves io_uring fewer of them.
    let mut ring =
        Ring::with_input_limit(backend, 100 * INPUT_BUFFER_BYTES as u64).expect("a ring");
    let count = if matches!(backend, IoBackend::IoUring) { 100 } else { INPUT_BUFFER_COUNT };
    let (local, mut peer) = UnixStream::pair().expect("a pair");
    let sent: Vec<u8> = (0..u32::from(count) + 44).flat_map(u32::to_le_bytes).collect();
    let (one_each, beyond) = sent.split_at(4 * usize::from(count));
    let (mut received, mut held) = (Vec::new(), Vec::new());
    ring.receive(CONN, local.as_fd());
    for chunk in one_each.chunks(4) {
        // Each chunk arrives before the next is sent, so it takes its own buffer.
        peer.write_all(chunk).expect("room");
        let mut next = await_next(&mut ring);
        if let RingCompletion::Receive { result: Err(libc::ENOBUFS), .. } = next {
            // io_uring gets further buffers only now.
            ring.receive(CONN, local.as_fd());
            next = await_next(&mut ring);
        }
        let RingCompletion::Receive { input: Some(input), .. } = next else {
            panic!("a piece comes")
        };
        received.extend_from_slice(ring.input_bytes(&input));
        held.push(input);
    }
    peer.write_all(beyond).expect("room");
    let end = await_next(&mut ring);
    let RingCompletion::Receive { result: Err(libc::ENOBUFS), more: false, .. } = end else {
        panic!("{end:?}")
    };
    held.drain(..).for_each(|input| ring.return_buffer(input));
    ring.receive(CONN, local.as_fd());
    while received.len() < sent.len() {
        let RingCompletion::Receive { input: Some(input), .. } = await_next(&mut ring) else {
            panic!("the rest comes")
        };
        received.extend_from_slice(ring.input_bytes(&input));
        ring.return_buffer(input);
    }
    assert_eq!(received, sent);
}

fn a_stopped_receive_delivers_what_came_and_ends(backend: IoBackend) {
    // A cancel is answered by a last completion, nothing is received afterwards, and the
    // receive can be rearmed.
    let mut ring = Ring::new(backend).expect("a ring");
    let (local, mut peer) = UnixStream::pair().expect("a pair");
    ring.receive(CONN, local.as_fd());
    ring.submit();
    ring.stop_receiving(CONN);
    let end = await_next(&mut ring);
    let RingCompletion::Receive { result: Err(libc::ECANCELED), more: false, .. } = end else {
        panic!("{end:?}")
    };
    peer.write_all(b"later").expect("room");
    ring.wait(Duration::from_millis(20));
    assert_eq!(ring.next(), None);
    ring.receive(CONN, local.as_fd());
    let resumed = await_next(&mut ring);
    let RingCompletion::Receive { result: Ok(5), .. } = resumed else { panic!("{resumed:?}") };
}

#[test]
fn operations_that_overflow_the_queue_all_complete() {
    // Operations that overflow the submission queue are submitted in batches, in order, and all
    // complete.
    const SENDS: usize = 3 * uring::SQ_ENTRIES as usize + 5;
    let mut ring = Ring::new(IoBackend::IoUring).expect("a ring");
    let (local, mut peer) = UnixStream::pair().expect("a pair");
    let reader = std::thread::spawn(move || {
        let mut all = vec![0; SENDS];
        peer.read_exact(&mut all).expect("all of it");
        all
    });
    let bytes: Vec<u8> = (0..SENDS).map(|nth| nth as u8).collect();
    for byte in bytes.chunks(1) {
        // SAFETY: `bytes` lives until the last completion was seen below.
        unsafe { ring.send(CONN, local.as_fd(), byte) };
    }
    for _ in 0..SENDS {
        let sent = await_next(&mut ring);
        let RingCompletion::Send { result: Ok(1), .. } = sent else { panic!("{sent:?}") };
    }
    let mut read = reader.join().expect("the reader");
    // A send that found the socket full may be overtaken by the next. The core has only one in
    // flight per connection.
    read.sort_unstable();
    let mut expected = bytes.clone();
    expected.sort_unstable();
    assert_eq!(read, expected);
}

fn an_armed_wakeup_completes_once(backend: IoBackend) {
    // A signal before the wait is armed counts, and one completion stands for all signals so far.
    let mut ring = Ring::new(backend).expect("a ring");
    let wakeup_fd = eventfd().expect("an eventfd");
    let signal = || {
        let mut file = std::fs::File::from(wakeup_fd.try_clone().expect("a copy"));
        file.write_all(&1_u64.to_ne_bytes()).expect("a count");
    };
    signal();
    signal();
    ring.arm_wakeup(wakeup_fd.as_fd());
    assert_eq!(await_next(&mut ring), RingCompletion::Wakeup);
    ring.arm_wakeup(wakeup_fd.as_fd());
    ring.wait(Duration::from_millis(20));
    assert_eq!(ring.next(), None);
    signal();
    assert_eq!(await_next(&mut ring), RingCompletion::Wakeup);
}

fn all_operations_end_when_they_are_cancelled(backend: IoBackend) {
    // The kernel no longer references the ring's memory when it is dropped.
    let mut ring = Ring::new(backend).expect("a ring");
    let wakeup_fd = eventfd().expect("an eventfd");
    let (local, _peer) = UnixStream::pair().expect("a pair");
    ring.receive(CONN, local.as_fd());
    ring.arm_wakeup(wakeup_fd.as_fd());
    ring.cancel_all();
    for _ in 0..2 {
        let end = await_next(&mut ring);
        assert!(
            matches!(
                end,
                RingCompletion::Wakeup
                    | RingCompletion::Receive { result: Err(libc::ECANCELED), .. }
            ),
            "{end:?}"
        );
    }
}

fn a_send_waits_for_space_while_input_arrives(backend: IoBackend) {
    // The peer reads nothing until its own input was delivered. Then all output arrives in order.
    let mut ring = Ring::new(backend).expect("a ring");
    let (local, mut peer) = UnixStream::pair().expect("a pair");
    let bytes: Vec<u8> = (0..1_u32 << 19).flat_map(u32::to_le_bytes).collect();
    let send = |ring: &mut Ring, from: usize| {
        // SAFETY: `bytes` lives until the last completion was seen below.
        unsafe { ring.send(CONN, local.as_fd(), &bytes[from..]) };
    };
    ring.receive(CONN, local.as_fd());
    send(&mut ring, 0);
    let RingCompletion::Send { result: Ok(mut sent), .. } = await_next(&mut ring) else {
        panic!("a part fits")
    };
    send(&mut ring, sent);
    ring.submit();
    peer.write_all(b"meanwhile").expect("room");
    let input = await_next(&mut ring);
    assert!(
        matches!(input, RingCompletion::Receive { result: Ok(9), more: true, .. }),
        "{input:?}"
    );
    let mut all = vec![0; bytes.len()];
    std::thread::scope(|scope| {
        scope.spawn(|| peer.read_exact(&mut all).expect("all of it"));
        while let RingCompletion::Send { result: Ok(len), .. } = await_next(&mut ring) {
            sent += len;
            if sent == bytes.len() {
                break;
            }
            send(&mut ring, sent);
        }
    });
    assert!(all == bytes);
}

fn an_accept_stays_armed_until_it_is_stopped(backend: IoBackend) {
    // It also ends when its socket is shut down, for TCP and for a Unix socket.
    let mut ring = Ring::new(backend).expect("a ring");
    let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
    ring.accept(3, tcp.as_fd());
    for _ in 0..3 {
        let _client = TcpStream::connect(tcp.local_addr().expect("bound")).expect("it listens");
        let accepted = await_next(&mut ring);
        let RingCompletion::Accept { listener: 3, result: Ok(fd), more: true } = accepted else {
            panic!("{accepted:?}")
        };
        // SAFETY: the descriptor is new, and nothing else owns it.
        drop(unsafe { OwnedFd::from_raw_fd(fd) });
    }
    let ended = |errno| RingCompletion::Accept { listener: 3, result: Err(errno), more: false };
    ring.stop_accepting(3);
    assert_eq!(await_next(&mut ring), ended(libc::ECANCELED));
    let dir = tempfile::tempdir().expect("a directory");
    let unix = UnixListener::bind(dir.path().join("socket")).expect("a socket");
    ring.accept(3, tcp.as_fd());
    ring.submit();
    socket2::SockRef::from(&tcp).shutdown(Shutdown::Both).expect("it listens");
    assert_eq!(await_next(&mut ring), ended(libc::EINVAL));
    if backend != IoBackend::IoUring {
        // A level-triggered hang-up would otherwise keep the core busy.
        ring.accept(3, unix.as_fd());
        socket2::SockRef::from(&unix).shutdown(Shutdown::Both).expect("it listens");
        assert_eq!(await_next(&mut ring), ended(libc::EINVAL));
    }
}

fn a_socket_without_operations_may_move_to_another_ring(backend: IoBackend) {
    // It moves under another descriptor. Its input and its end no longer concern the first ring.
    let [mut first, mut second] = [(); 2].map(|()| Ring::new(backend).expect("a ring"));
    let (local, mut peer) = UnixStream::pair().expect("a pair");
    first.receive_once(CONN, local.as_fd());
    first.submit();
    peer.write_all(b"one").expect("room");
    let input = await_next(&mut first);
    assert!(matches!(input, RingCompletion::Receive { result: Ok(3), more: false, .. }));
    let moved = local.try_clone().expect("a descriptor");
    drop(local);
    peer.write_all(b"other").expect("room");
    drop(peer);
    first.wait(Duration::from_micros(200));
    assert_eq!(first.next(), None);
    let mut buffer = Vec::with_capacity(100);
    // SAFETY: the buffer is not touched before the completion.
    unsafe { second.receive_append(CONN, moved.as_fd(), &mut buffer, 100) };
    let input = await_next(&mut second);
    assert!(matches!(input, RingCompletion::Receive { result: Ok(5), input: None, .. }));
}

fn a_failed_write_cancels_the_rest_of_its_chain(backend: IoBackend) {
    // Neither the later write nor the sync runs. The next chain is unaffected.
    let mut ring = Ring::new(backend).expect("a ring");
    let file = tempfile::tempfile().expect("a file");
    let read_only = File::open("/proc/self/exe").expect("this test");
    let mut run_chain = |second: &File, bytes: &'static [u8; 3]| {
        assert!(ring.reserve_entries(4));
        for (nth, target) in (0..).zip([&file, second, &file]) {
            let byte = (bytes[nth as usize..].as_ptr(), 1);
            // SAFETY: the bytes are static.
            unsafe { ring.write(nth, target.as_raw_fd(), nth.into(), byte, true) };
        }
        ring.sync(3, file.as_raw_fd());
        [0, 1, 2, 3].map(|nth| match await_next(&mut ring) {
            RingCompletion::Storage { operation, result } if operation == nth => result,
            other => panic!("{other:?} in place {nth}"),
        })
    };
    assert_eq!(run_chain(&file, b"abc"), [Ok(1), Ok(1), Ok(1), Ok(0)]);
    let cancelled = Err(libc::ECANCELED);
    assert_eq!(run_chain(&read_only, b"ABC"), [Ok(1), Err(libc::EBADF), cancelled, cancelled]);
    let mut found = [0; 3];
    file.read_exact_at(&mut found, 0).expect("written");
    assert_eq!(&found, b"Abc");
    assert_eq!(run_chain(&file, b"xyz"), [Ok(1), Ok(1), Ok(1), Ok(0)]);
}

fn populating_an_unreadable_page_is_an_error(backend: IoBackend) {
    // A mapping reaches beyond the end of its file. The fallback for old kernels agrees.
    const FILE_BYTES: usize = 3 << 20;
    let mut ring = Ring::new(backend).expect("a ring");
    let file = tempfile::tempfile().expect("a file");
    file.set_len(FILE_BYTES as u64).expect("a sparse file");
    let memory = AnonMapping::new(4 << 20).expect("memory");
    let (start, flags) = (memory.start.as_ptr(), libc::MAP_PRIVATE | libc::MAP_FIXED);
    // SAFETY: it replaces memory that this test owns.
    let mapped = unsafe {
        libc::mmap(start.cast(), memory.len, libc::PROT_READ, flags, file.as_raw_fd(), 0)
    };
    assert_ne!(mapped, libc::MAP_FAILED);
    for (len, result) in [(FILE_BYTES, Ok(0)), (FILE_BYTES + 4096, Err(libc::EFAULT))] {
        assert_eq!(epoll::populate_by_copying(start, len), result);
        // SAFETY: it stays mapped until the completion.
        unsafe { ring.populate(1, (start, len as u32)) };
        assert_eq!(await_next(&mut ring), RingCompletion::Storage { operation: 1, result });
    }
}
