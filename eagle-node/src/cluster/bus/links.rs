//! Outgoing links of the cluster bus: one connection to each other node, kept open while there are
//! frames to send.
//!
//! A link never blocks the sender. Frames are dropped if its queue is full, or while the other node
//! is unreachable. Raft resends what matters.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use tokio::{
    io::AsyncReadExt as _,
    sync::mpsc::{
        Sender, UnboundedReceiver, UnboundedSender, error::TryRecvError, unbounded_channel,
    },
    time::{Instant, timeout, timeout_at},
};

use super::connection::{BusConnection, BusOptions, write_frame};
use crate::{
    cluster::{NodeAddress, driver::ControlEvent},
    shared::cluster::traffic::{QUEUED_BYTES_MAX, can_enqueue},
};

/// How long an idle connection stays open.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for sending a frame.
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between connection attempts, which doubles from the first value to the second.
pub(super) const RECONNECT_DELAYS: [Duration; 2] =
    [Duration::from_millis(100), Duration::from_secs(1)];

/// The state of a link.
#[derive(Debug, Default)]
pub(crate) struct BusLinkStatus {
    pub(crate) is_up: AtomicBool,
    pub(crate) since_unix_ms: AtomicU64,
    pub(crate) unsent_bytes: AtomicU64,
    /// Frames are being dropped, because the other node does not read.
    is_full: AtomicBool,
    /// The other node has sent a heartbeat since the last attempt to connect failed.
    is_heard: AtomicBool,
}

/// A node's outgoing links.
#[derive(Debug)]
pub(crate) struct BusLinks {
    bus: BusOptions,
    events: Sender<ControlEvent>,
    links: BTreeMap<NodeAddress, (UnboundedSender<Bytes>, Arc<BusLinkStatus>)>,
}

pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl BusLinks {
    pub(crate) fn new(bus: BusOptions, events: Sender<ControlEvent>) -> Self {
        Self { bus, events, links: BTreeMap::new() }
    }

    /// Sends a frame, if the link's queue has space.
    pub(crate) fn send(&mut self, to: &NodeAddress, frame: Bytes) {
        if to.host.is_empty() || to.port == 0 {
            return;
        }
        if !self.links.contains_key(to) {
            let link = self.open(to);
            self.links.insert(to.clone(), link);
        }
        let (queue, status) = &self.links[to];
        let (bytes, unsent) = (frame.len() as u64, status.unsent_bytes.load(Ordering::Relaxed));
        // True if the queue is empty, or stays within `QUEUED_BYTES_MAX`.
        if can_enqueue(bytes, unsent) {
            status.unsent_bytes.fetch_add(bytes, Ordering::Relaxed);
            if unsent < QUEUED_BYTES_MAX / 2 {
                status.is_full.store(false, Ordering::Relaxed);
            }
            // The link ends only when its queue is dropped.
            let _ = queue.send(frame);
            return;
        }
        self.bus.traffic.dropped.fetch_add(1, Ordering::Relaxed);
        if !status.is_full.swap(true, Ordering::Relaxed) {
            tracing::warn!("Node {to} is not reading, so messages for it are dropped");
        }
    }

    fn open(&self, to: &NodeAddress) -> (UnboundedSender<Bytes>, Arc<BusLinkStatus>) {
        let (queue, frames) = unbounded_channel();
        let status = Arc::new(BusLinkStatus::default());
        let link = BusLink {
            to: to.clone(),
            bus: self.bus.clone(),
            status: status.clone(),
            events: self.events.clone(),
            frames,
        };
        tokio::spawn(link.run());
        (queue, status)
    }

    /// The node at this address runs, so the next frame for it need not wait for the end of a
    /// back-off. A restarted node serves only once the Raft leader has reached it.
    pub(crate) fn record_heartbeat(&self, from: &NodeAddress) {
        if let Some(status) = self.status(from) {
            status.is_heard.store(true, Ordering::Relaxed);
        }
    }

    /// Whether there is no link to this address yet, or it is down although the node there runs.
    pub(crate) fn should_connect(&self, to: &NodeAddress) -> bool {
        self.status(to).is_none_or(|status| {
            !status.is_up.load(Ordering::Acquire) && status.is_heard.load(Ordering::Relaxed)
        })
    }

    /// Closes the links that are not needed.
    pub(crate) fn retain(&mut self, is_needed: impl Fn(&NodeAddress) -> bool) {
        self.links.retain(|address, _| is_needed(address));
    }

    pub(crate) fn status(&self, address: &NodeAddress) -> Option<&BusLinkStatus> {
        self.links.get(address).map(|(_, status)| &**status)
    }
}

/// The task that owns the connection to one node.
struct BusLink {
    to: NodeAddress,
    bus: BusOptions,
    status: Arc<BusLinkStatus>,
    events: Sender<ControlEvent>,
    frames: UnboundedReceiver<Bytes>,
}

impl BusLink {
    /// Connects whenever there is something to send, until the link is dropped.
    async fn run(mut self) {
        let mut delay = RECONNECT_DELAYS[0];
        let (mut was_reached, mut next) = (true, None);
        loop {
            if next.is_none() {
                next = self.next_frame().await;
            }
            let Some(frame) = next.take() else { return };
            let fallback = self.bus.addresses.actual_address(&self.to);
            match self.bus.connect(&self.to).await {
                Ok(connection) => {
                    (delay, was_reached) = (RECONNECT_DELAYS[0], true);
                    self.status.since_unix_ms.store(unix_ms(), Ordering::Relaxed);
                    self.status.is_up.store(true, Ordering::Release);
                    // Tells the control plane (which runs Raft) at which IP address other nodes see
                    // this one. If it is busy, it learns that from another connection.
                    let _ = self
                        .events
                        .try_send(ControlEvent::LocalAddress(connection.endpoints.0.ip()));
                    let is_needed = self.send_frames(connection, fallback, frame).await;
                    self.status.is_up.store(false, Ordering::Release);
                    if !is_needed {
                        return;
                    }
                }
                Err(error) => {
                    if std::mem::take(&mut was_reached) {
                        tracing::warn!("Node {} cannot be reached: {error}", self.to);
                    }
                    let deadline = Instant::now() + delay;
                    self.status.is_heard.store(false, Ordering::Relaxed);
                    while let Ok(Some(frame)) = timeout_at(deadline, self.next_frame()).await {
                        if self.status.is_heard.load(Ordering::Relaxed) {
                            next = Some(frame);
                            break;
                        }
                    }
                    delay = (delay * 2).min(RECONNECT_DELAYS[1]);
                }
            }
        }
    }

    async fn next_frame(&mut self) -> Option<Bytes> {
        let frame = self.frames.recv().await?;
        self.status.unsent_bytes.fetch_sub(frame.len() as u64, Ordering::Relaxed);
        Some(frame)
    }

    /// Sends frames until the connection ends. Returns false if the link was dropped. `fallback`
    /// is the address at which it may have connected instead of the announced one.
    async fn send_frames(
        &mut self,
        connection: BusConnection,
        fallback: Option<NodeAddress>,
        mut frame: Bytes,
    ) -> bool {
        let (mut input, mut output) = tokio::io::split(connection.socket);
        let mut byte = [0; 1];
        loop {
            let send = write_frame(&mut output, &frame, &self.bus.traffic);
            if !matches!(timeout(SEND_TIMEOUT, send).await, Ok(Ok(()))) {
                return true;
            }
            // The node is elsewhere now, so this connection may lead to another one.
            if fallback.is_some() && fallback != self.bus.addresses.actual_address(&self.to) {
                return true;
            }
            frame = match self.frames.try_recv() {
                Ok(next) => {
                    self.status.unsent_bytes.fetch_sub(next.len() as u64, Ordering::Relaxed);
                    next
                }
                Err(TryRecvError::Disconnected) => return false,
                Err(TryRecvError::Empty) => tokio::select! {
                    next = timeout(IDLE_TIMEOUT, self.next_frame()) => match next {
                        Ok(Some(next)) => next,
                        Ok(None) => return false,
                        Err(_) => return true,
                    },
                    // The other node never sends here, so it has closed the connection.
                    _ = input.read(&mut byte) => return true,
                },
            };
        }
    }
}
