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

use super::connection::{BusOptions, Wire, write_frame};
use crate::{
    cluster::{NodeAddress, driver::Event},
    shared::cluster::traffic::{QUEUED_MAX, may_wait},
};

/// How long an idle connection stays open.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The timeout for sending a frame.
const SEND_MAX: Duration = Duration::from_secs(5);
/// The delay between connection attempts, which doubles from the first value to the second.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// The state of a link.
#[derive(Debug, Default)]
pub(crate) struct Health {
    pub(crate) is_up: AtomicBool,
    pub(crate) since_unix_ms: AtomicU64,
    pub(crate) unsent_bytes: AtomicU64,
    /// Frames are being dropped, because the other node does not read.
    is_full: AtomicBool,
}

/// A node's outgoing links.
#[derive(Debug)]
pub(crate) struct Links {
    terms: BusOptions,
    events: Sender<Event>,
    links: BTreeMap<NodeAddress, (UnboundedSender<Bytes>, Arc<Health>)>,
}

pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

impl Links {
    pub(crate) fn new(terms: BusOptions, events: Sender<Event>) -> Self {
        Self { terms, events, links: BTreeMap::new() }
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
        let (queue, health) = &self.links[to];
        let (bytes, unsent) = (frame.len() as u64, health.unsent_bytes.load(Ordering::Relaxed));
        if may_wait(bytes, unsent) {
            health.unsent_bytes.fetch_add(bytes, Ordering::Relaxed);
            if unsent < QUEUED_MAX / 2 {
                health.is_full.store(false, Ordering::Relaxed);
            }
            // The link ends only when its queue is dropped.
            let _ = queue.send(frame);
            return;
        }
        self.terms.traffic.lost.fetch_add(1, Ordering::Relaxed);
        if !health.is_full.swap(true, Ordering::Relaxed) {
            tracing::warn!("Node {to} does not read: messages for it are lost");
        }
    }

    fn open(&self, to: &NodeAddress) -> (UnboundedSender<Bytes>, Arc<Health>) {
        let (queue, frames) = unbounded_channel();
        let health = Arc::new(Health::default());
        let link = BusLink {
            to: to.clone(),
            terms: self.terms.clone(),
            health: health.clone(),
            events: self.events.clone(),
            frames,
        };
        tokio::spawn(link.run());
        (queue, health)
    }

    /// Closes all links except those to these addresses.
    pub(crate) fn keep(&mut self, places: &[NodeAddress]) {
        self.links.retain(|place, _| places.contains(place));
    }

    pub(crate) fn health(&self, of: &NodeAddress) -> Option<&Health> {
        self.links.get(of).map(|(_, health)| &**health)
    }
}

struct BusLink {
    to: NodeAddress,
    terms: BusOptions,
    health: Arc<Health>,
    events: Sender<Event>,
    frames: UnboundedReceiver<Bytes>,
}

impl BusLink {
    /// Connects whenever there is something to send, until the link is dropped.
    async fn run(mut self) {
        let mut pause = PAUSES[0];
        let mut was_reached = true;
        while let Some(frame) = self.take().await {
            match self.terms.connect(&self.to).await {
                Ok(wire) => {
                    (pause, was_reached) = (PAUSES[0], true);
                    self.health.since_unix_ms.store(unix_ms(), Ordering::Relaxed);
                    self.health.is_up.store(true, Ordering::Release);
                    // The control plane may be busy. It then learns the address from another
                    // connection.
                    let _ = self.events.try_send(Event::Seen(wire.ends.0.ip()));
                    let is_needed = self.serve(wire, frame).await;
                    self.health.is_up.store(false, Ordering::Release);
                    if !is_needed {
                        return;
                    }
                }
                Err(error) => {
                    if std::mem::take(&mut was_reached) {
                        tracing::warn!("Node {} cannot be reached: {error}", self.to);
                    }
                    let until = Instant::now() + pause;
                    while let Ok(Some(_)) = timeout_at(until, self.take()).await {}
                    pause = (pause * 2).min(PAUSES[1]);
                }
            }
        }
    }

    async fn take(&mut self) -> Option<Bytes> {
        let frame = self.frames.recv().await?;
        self.health.unsent_bytes.fetch_sub(frame.len() as u64, Ordering::Relaxed);
        Some(frame)
    }

    /// Sends frames until the connection ends. Returns false if the link was dropped.
    async fn serve(&mut self, wire: Wire, mut frame: Bytes) -> bool {
        let (mut input, mut output) = tokio::io::split(wire.socket);
        let mut byte = [0; 1];
        loop {
            let send = write_frame(&mut output, &frame, &self.terms.traffic);
            if !matches!(timeout(SEND_MAX, send).await, Ok(Ok(()))) {
                return true;
            }
            frame = match self.frames.try_recv() {
                Ok(next) => {
                    self.health.unsent_bytes.fetch_sub(next.len() as u64, Ordering::Relaxed);
                    next
                }
                Err(TryRecvError::Disconnected) => return false,
                Err(TryRecvError::Empty) => tokio::select! {
                    next = timeout(IDLE_MAX, self.take()) => match next {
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
