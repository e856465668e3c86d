//! Copies a forwarded client's requests to the primary, and the replies back.
//!
//! A client may close its connection for two reasons. If it needs no replies, all its requests must
//! still run. If it has timed out, it goes on to write through another node, and its requests must
//! not run after those writes. So the requests of a client that has closed are dropped only if they
//! were held up: because this process was suspended, or because the primary does not receive them.

use std::{
    future::pending,
    os::fd::{AsRawFd as _, RawFd},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time::sleep,
};

use super::accepted::send;
use crate::{cluster::driver::BusSocket, os::tcp_liveness::TcpStatus};

/// The size of the buffer for each direction: one TLS record.
const BUFFER_BYTES: usize = 16 << 10;
/// A client that closes this long after its last request has waited for the reply.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// How often the delivery of a closed client's requests is checked: twice in TCP's shortest
/// retransmission timeout.
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Counts the starts and the ends of sending replies to the client.
#[derive(Default)]
pub(super) struct ReplyProgress(AtomicU64);

impl ReplyProgress {
    /// Whether the relay has waited for the primary all the time since the `last` call.
    pub(super) fn is_idle_since(&self, last: &mut u64) -> bool {
        let count = self.0.load(Ordering::Relaxed);
        std::mem::replace(last, count) == count && count.is_multiple_of(2)
    }
}

/// Runs until the primary closes the connection, or the client's requests must be dropped. After
/// `end_of_input`, no further request is passed on, and the replies to earlier ones still are.
pub(super) async fn relay(
    client: &mut dyn BusSocket,
    primary: &mut dyn BusSocket,
    end_of_input: impl Future<Output = ()>,
    progress: &ReplyProgress,
) {
    let client_fd = client.descriptor().as_raw_fd();
    let primary_fd = primary.descriptor().as_raw_fd();
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_primary, mut to_primary) = tokio::io::split(primary);
    let requests = async {
        let awaits_replies = tokio::select! {
            biased;
            () = end_of_input => true,
            is_wanted = copy_requests(&mut from_client, &mut to_primary, client_fd) => is_wanted,
        };
        if awaits_replies {
            // The primary still replies to the requests that it has, and then closes.
            let end = async {
                let _ = to_primary.shutdown().await;
                pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = delivery_fails(primary_fd) => {}
                () = end => {}
            }
        }
    };
    tokio::select! {
        () = requests => {}
        () = copy_replies(&mut from_primary, &mut to_client, progress) => {}
    }
}

/// Copies until the end of the input, or an error on either side. Returns false if the client has
/// timed out before its request was read.
async fn copy_requests(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    client: RawFd,
) -> bool {
    let (mut buffer, mut idle_since) = (Vec::with_capacity(BUFFER_BYTES), None::<Instant>);
    while from.read_buf(&mut buffer).await.is_ok_and(|bytes| bytes > 0) {
        // Time spent sending does not count: a busy primary would delay a direct client too.
        if idle_since.is_none_or(|since| since.elapsed() >= CLIENT_TIMEOUT_MIN)
            && TcpStatus::of(client).closed_after.is_some_and(|wait| wait >= CLIENT_TIMEOUT_MIN)
        {
            return false;
        }
        if send(to, &buffer).await.is_err() {
            break;
        }
        buffer.clear();
        idle_since = Some(Instant::now());
    }
    true
}

/// Copies until the primary closes the connection. Discards the replies to a client that has gone,
/// because its remaining requests still have to run.
async fn copy_replies(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    progress: &ReplyProgress,
) {
    let (mut buffer, mut is_open) = (Vec::with_capacity(BUFFER_BYTES), true);
    while from.read_buf(&mut buffer).await.is_ok_and(|bytes| bytes > 0) {
        progress.0.fetch_add(1, Ordering::Relaxed);
        is_open = is_open && send(to, &buffer).await.is_ok();
        progress.0.fetch_add(1, Ordering::Relaxed);
        buffer.clear();
    }
}

/// Returns if the primary's host has stopped acknowledging. One retransmission is tolerated, unless
/// it has begun already: then it may be why the client has closed.
async fn delivery_fails(primary: RawFd) {
    let mut tolerated = 0;
    while TcpStatus::of(primary).timeouts <= tolerated {
        tolerated = 1;
        sleep(DELIVERY_POLL_INTERVAL).await;
    }
}
