//! Runs the [`ReplicationSource`]: on the replication thread, or directly on the thread that has a
//! small event for it.
//!
//! ```text
//!   core, link ─┬─ a small event, and nothing is queued ─▶ handled and sent here
//!               └─ otherwise ─▶ queue ─▶ the replication thread
//! ```
//!
//! Waking a thread takes longer than a write does, and a synchronous write would need three such
//! hand-offs on its primary: for the write, for the acknowledgement, and back to the core. Under
//! load, batches are large and go through the queue, so that the cores do not pay for the sockets.
//!
//! A core only tries the lock, and only runs the source while that needs no file.

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

use super::{
    CRON_INTERVAL, KEEPALIVE_INTERVAL, ReplEvent, ReplicaLink, ReplicaState, ReplicationSource,
};
use crate::{
    engine::replication::{StreamBatch, StreamEvent},
    import::files::unix_ms,
    os::threads::spawn_named,
    replication::replica::relay::BacklogMessage,
};

/// How long the thread sleeps while a socket is full.
const FULL_SOCKET_SLEEP: Duration = Duration::from_millis(1);
/// The most events that the thread handles before it sends their output.
const EVENTS_PER_POLL_MAX: usize = 1024;
/// The limits for handling an event directly: its parts, its bytes, and the number of replicas.
const DIRECT_EVENTS_MAX: usize = 12;
const DIRECT_BYTES_MAX: usize = 16 << 10;
const DIRECT_REPLICAS_MAX: usize = 3;

#[derive(Debug)]
struct SharedSource {
    source: Mutex<ReplicationSource>,
    /// The events that were sent and have not been handled. None may be overtaken.
    queued: AtomicUsize,
}

/// Passes events to the source.
#[derive(Clone, Debug)]
pub struct ReplSender {
    queue: Sender<ReplEvent>,
    shared: Arc<SharedSource>,
}

impl ReplSender {
    /// Starts the replication thread, which runs until the process exits.
    pub(super) fn start(source: ReplicationSource) -> io::Result<Self> {
        let (queue, events) = mpsc::channel();
        let shared =
            Arc::new(SharedSource { source: Mutex::new(source), queued: AtomicUsize::new(0) });
        let sender = Self { queue, shared: shared.clone() };
        spawn_named("replicas", move || run(&shared, &events))?;
        Ok(sender)
    }

    /// Queues an event for the replication thread.
    pub fn send(&self, event: ReplEvent) {
        self.shared.queued.fetch_add(1, Ordering::AcqRel);
        // The thread only exits with the process.
        let _ = self.queue.send(event);
    }

    /// Handles an event on this thread if that is quick, and otherwise queues it.
    pub fn deliver(&self, mut event: ReplEvent) {
        if let ReplEvent::Batch(batch) = &mut event {
            batch.unix_ms = unix_ms();
        }
        let SharedSource { source, queued } = &*self.shared;
        let is_next = || queued.load(Ordering::Acquire) == 0;
        let source = (is_small(&event) && is_next()).then(|| source.try_lock().ok()).flatten();
        let Some(mut source) = source.filter(|source| source.is_steady()) else {
            return self.send(event);
        };
        source.handle_event(event, Instant::now());
        source.release_and_send();
        if source.has_full_socket() || source.is_trim_due() {
            // The thread must do the rest.
            self.send(ReplEvent::Batch(StreamBatch::default()));
        }
    }
}

fn is_small(event: &ReplEvent) -> bool {
    let is_routine = |(event, _): &(StreamEvent, usize)| {
        use StreamEvent::{Commands, ReplicaAck, ReplicaAlive, TransactionEnd};
        matches!(event, Commands { .. } | TransactionEnd(_) | ReplicaAck { .. } | ReplicaAlive(_))
    };
    match event {
        ReplEvent::Batch(StreamBatch { bytes, events, .. }) => {
            bytes.len() <= DIRECT_BYTES_MAX
                && events.len() <= DIRECT_EVENTS_MAX
                && events.iter().all(is_routine)
        }
        ReplEvent::Relayed(BacklogMessage::Chunk(chunk)) => chunk.bytes.len() <= DIRECT_BYTES_MAX,
        ReplEvent::WaitRequest(_) => true,
        _ => false,
    }
}

fn run(shared: &SharedSource, events: &Receiver<ReplEvent>) {
    let mut wait = CRON_INTERVAL;
    loop {
        let first = match events.recv_timeout(wait) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        let mut source = shared.source.lock().unwrap_or_else(PoisonError::into_inner);
        let (now, mut handled) = (Instant::now(), 0);
        for event in first.into_iter().chain(events.try_iter().take(EVENTS_PER_POLL_MAX)) {
            source.handle_event(event, now);
            handled += 1;
            // Large events would otherwise pile up in the backlog, where no writer waits for them.
            if source.is_trim_due() {
                break;
            }
        }
        shared.queued.fetch_sub(handled, Ordering::AcqRel);
        source.poll(Instant::now());
        wait = match (source.is_idle(), source.has_full_socket()) {
            (true, _) => KEEPALIVE_INTERVAL,
            (false, true) => FULL_SOCKET_SLEEP,
            (false, false) => CRON_INTERVAL,
        };
    }
}

impl ReplicationSource {
    fn has_full_socket(&self) -> bool {
        self.links.iter().any(|link| link.is_socket_full)
    }

    /// Whether a small event causes little work: each replica has been sent the whole stream, and
    /// no large transaction is about to end.
    fn is_steady(&self) -> bool {
        let is_current = |link: &ReplicaLink| {
            matches!(link.state, ReplicaState::Online)
                && link.offset == self.backlog.end()
                && !link.is_socket_full
                && link.compatibility.is_none()
        };
        self.is_active
            && self.links.len() <= DIRECT_REPLICAS_MAX
            && self.links.iter().all(is_current)
            && self.merger.buffered_bytes() <= DIRECT_BYTES_MAX as u64
            && !self.shared.replicas.has_overflowed()
    }
}
