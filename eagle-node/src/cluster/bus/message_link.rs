//! A link that carries published messages to another node, and loses none in silence.
//!
//! | the other node | its messages |
//! | --- | --- |
//! | reads slowly | wait, and so do the publishers |
//! | is unreachable for a moment | are kept |
//! | stays unreachable, stops reading, or breaks the connection | are lost |
//!
//! After a loss, the link tells that node to close the subscribers which were connected by then.

use std::{
    io::ErrorKind,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    io::AsyncReadExt as _,
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    time::{Instant, sleep, timeout},
};

use super::{
    connection::{BusConnection, BusOptions, write_frame},
    frame::BusFrame,
    links::{IDLE_TIMEOUT, RECONNECT_DELAYS, SEND_TIMEOUT},
};
use crate::{
    cluster::NodeAddress,
    shared::{SharedState, cluster::traffic::can_enqueue},
};

/// How long messages are kept for an unreachable node. It exceeds the delay between attempts to
/// connect, so the clients of a node that has just started miss none.
const RETENTION: Duration = Duration::from_secs(3);
/// How long publishers wait for a full queue from which nothing leaves.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A node that closes the connection has read what was written so long before.
const TRANSIT_TIME_MAX: Duration = Duration::from_secs(1);

/// What the two ends of a link's queue share.
#[derive(Debug, Default)]
struct QueueState {
    unsent_bytes: AtomicU64,
    is_writing: AtomicBool,
    written_frames: AtomicU64,
    /// No message that was published later is lost. `None` if the other node knows of all losses.
    last_loss: Mutex<Option<Instant>>,
}

impl QueueState {
    fn last_loss(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last_loss.lock().expect("a panic ends the process")
    }

    fn record_loss(&self, at: Instant) {
        let mut last = self.last_loss();
        *last = (*last).max(Some(at));
    }
}

/// The sending end of a link. Dropping it closes the link.
#[derive(Debug)]
pub(super) struct MessageLink {
    to: NodeAddress,
    bus: BusOptions,
    frames: UnboundedSender<(Instant, Bytes)>,
    state: Arc<QueueState>,
    /// How many frames had been written when the link last stalled.
    stalled_at: Option<u64>,
}

impl MessageLink {
    pub(super) fn open(to: &NodeAddress, bus: &BusOptions, shared: &Arc<SharedState>) -> Self {
        let ((sender, frames), state) = (unbounded_channel(), Arc::<QueueState>::default());
        let (to, bus) = (to.clone(), bus.clone());
        let task = LinkTask {
            to: to.clone(),
            bus: bus.clone(),
            frames,
            shared: Arc::clone(shared),
            first: None,
            state: state.clone(),
        };
        tokio::spawn(task.run());
        Self { to, bus, frames: sender, state, stalled_at: None }
    }

    /// Whether its frames are written or lost. They wait while the node is unreachable.
    pub(super) fn is_flushed(&self) -> bool {
        self.state.unsent_bytes.load(Ordering::Relaxed) == 0
            && !self.state.is_writing.load(Ordering::Relaxed)
    }

    /// Queues a frame. Waits for space as long as the other node reads.
    pub(super) async fn send(&mut self, frame: Bytes) {
        let (state, bytes) = (&*self.state, frame.len() as u64);
        let (mut written, mut since) =
            (state.written_frames.load(Ordering::Relaxed), Instant::now());
        while !can_enqueue(bytes, state.unsent_bytes.load(Ordering::Relaxed)) {
            let now_written = state.written_frames.load(Ordering::Relaxed);
            if now_written != written {
                (written, since) = (now_written, Instant::now());
            }
            if self.stalled_at == Some(written) || since.elapsed() >= STALL_TIMEOUT {
                if self.stalled_at.replace(written) != Some(written) {
                    tracing::warn!(
                        "Node {} is not reading, so messages for it are dropped",
                        self.to
                    );
                }
                self.bus.traffic.dropped.fetch_add(1, Ordering::Relaxed);
                return state.record_loss(Instant::now());
            }
            sleep(POLL_INTERVAL).await;
        }
        state.unsent_bytes.fetch_add(bytes, Ordering::Relaxed);
        // The task ends only when this end is dropped.
        let _ = self.frames.send((Instant::now(), frame));
    }
}

/// The task that owns the connection.
struct LinkTask {
    to: NodeAddress,
    bus: BusOptions,
    shared: Arc<SharedState>,
    frames: UnboundedReceiver<(Instant, Bytes)>,
    /// The oldest frame, if it has left the channel.
    first: Option<(Instant, Bytes)>,
    state: Arc<QueueState>,
}

impl LinkTask {
    /// Connects whenever there is something to send, until the link is dropped.
    async fn run(mut self) {
        let mut delay = RECONNECT_DELAYS[0];
        while self.await_work().await {
            let fallback = self.bus.addresses.actual_address(&self.to);
            // The link of the control plane logs why a node cannot be reached.
            if let Ok(connection) = self.bus.connect(&self.to).await {
                self.send_frames(connection, fallback).await;
                delay = RECONNECT_DELAYS[0];
            } else {
                delay = (delay * 2).min(RECONNECT_DELAYS[1]);
                self.drop_old_frames();
            }
            sleep(delay).await;
        }
    }

    /// Waits until there is a frame or a loss to report. Returns false if the link was dropped.
    async fn await_work(&mut self) -> bool {
        if self.first.is_none() && self.state.last_loss().is_none() {
            self.first = self.frames.recv().await;
        }
        !self.frames.is_closed()
    }

    fn take_frame_if(&mut self, is_wanted: impl Fn(Instant) -> bool) -> Option<(Instant, Bytes)> {
        self.first = self.first.take().or_else(|| self.frames.try_recv().ok());
        let (queued_at, frame) = self.first.take_if(|(queued_at, _)| is_wanted(*queued_at))?;
        self.state.unsent_bytes.fetch_sub(frame.len() as u64, Ordering::Relaxed);
        Some((queued_at, frame))
    }

    fn take_loss_notice(&self) -> Option<(Instant, Bytes)> {
        let at = self.state.last_loss().take()?;
        let notice = BusFrame::MessagesLost { age_s: at.elapsed().as_secs() }.encode(0);
        self.shared.features.version().allows_loss_notices().then(|| (at, notice.into()))
    }

    fn drop_old_frames(&mut self) {
        while let Some((queued_at, _)) = self.take_frame_if(|at| at.elapsed() > RETENTION) {
            self.bus.traffic.dropped.fetch_add(1, Ordering::Relaxed);
            self.state.record_loss(queued_at);
        }
    }

    /// Sends frames until the connection ends. `fallback` is the address at which it may have
    /// connected instead of the announced one.
    async fn send_frames(&mut self, connection: BusConnection, fallback: Option<NodeAddress>) {
        let (mut input, mut output) = tokio::io::split(connection.socket);
        // The newest message that this connection has carried or reported, and its last write.
        let (mut newest, mut written_at) = (None, Instant::now());
        let may_have_lost = loop {
            if let Some((at, frame)) =
                self.take_loss_notice().or_else(|| self.take_frame_if(|_| true))
            {
                newest = newest.max(Some(at));
                let send = write_frame(&mut output, &frame, &self.bus.traffic);
                self.state.is_writing.store(true, Ordering::Relaxed);
                let is_sent = matches!(timeout(SEND_TIMEOUT, send).await, Ok(Ok(())));
                self.state.is_writing.store(false, Ordering::Relaxed);
                // If the node is elsewhere now, this connection may lead to another one.
                if !is_sent
                    || fallback.is_some() && fallback != self.bus.addresses.actual_address(&self.to)
                {
                    break true;
                }
                self.state.written_frames.fetch_add(1, Ordering::Relaxed);
                written_at = Instant::now();
                continue;
            }
            let mut byte = [0; 1];
            tokio::select! {
                biased;
                // The other node never sends here, so the connection has ended.
                read = input.read(&mut byte) => {
                    let is_broken = read.is_err_and(|it| it.kind() != ErrorKind::UnexpectedEof);
                    break is_broken || written_at.elapsed() < TRANSIT_TIME_MAX;
                }
                next = timeout(IDLE_TIMEOUT, self.frames.recv()) => match next {
                    Ok(Some(next)) => self.first = Some(next),
                    _ => break false,
                },
            }
        };
        if let Some(at) = newest.filter(|_| may_have_lost) {
            self.state.record_loss(at);
        }
    }
}
