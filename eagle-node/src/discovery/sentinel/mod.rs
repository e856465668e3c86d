//! `sentinel-port`: answers what clients ask a Redis Sentinel, from the failover group's state.
//! Raft detects failures and elects primaries, so there is nothing for Sentinels to agree on, and
//! their protocol with each other is not spoken.
//!
//! | module | contents |
//! | --- | --- |
//! | `session` | a connection's state, and the commands other than `SENTINEL` |
//! | `subcommands` | the `SENTINEL` command |
//! | `instances` | how the primary, the replicas and the other Sentinels are described |
//! | `events` | subscriptions, and the messages that a change of the group causes |
//!
//! This file does the I/O. A connection's memory is bounded: a request has at most
//! [`REQUEST_BYTES_MAX`], and nothing is read while replies wait to be sent. Events are not queued
//! either: each subscriber compares the group's state with the last one that it has reported.
//!
//! A node that knows no primary closes all connections without a reply. Only that makes every
//! client ask the next node: Lettuce gives up after a null reply, and redis-rb after an error.

mod events;
mod instances;
mod session;
mod subcommands;

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use eagle_resp::{ArgsBatch, DecodeLimits, Decoder, Reply};
use tokio::{io::AsyncReadExt as _, time::sleep};

use self::session::{ErrorLine, NO_AUTH, NextStep, SentinelSession};
use super::{
    DiscoveryContext,
    accepted::{AcceptedClient, close_after_replies, establish, reject, send},
};
use crate::{
    cluster::{driver::BusSocket, sharing},
    core::jobs::ClusterChange,
    os::threads::run_blocking,
};

/// The maximum size of a request. Real ones have a few dozen bytes.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The limits of a request's parts.
const LIMITS: DecodeLimits = DecodeLimits {
    bulk_len_max: 16 << 10,
    args_max: 1024,
    inline_len_max: 16 << 10,
    authenticated: true,
};
/// The free space for one read.
const READ_BYTES: usize = 1 << 10;
/// The size from which the replies to a pipeline are sent before it continues.
const FLUSH_BYTES: usize = 16 << 10;

/// A client's socket and buffers.
struct SentinelConnection {
    stream: Box<dyn BusSocket>,
    session: SentinelSession,
    decoder: Decoder,
    input: Vec<u8>,
    output: Vec<u8>,
}

/// Serves a client until its connection ends.
pub(super) async fn serve(client: AcceptedClient, context: &DiscoveryContext) -> io::Result<()> {
    let shared = &context.node.shared;
    let knows_primary = || context.group.snapshot().primary().is_some();
    if !knows_primary() {
        return Err(io::Error::other("this node knows no primary"));
    }
    let tls = client.detect_tls(&context.node).await?;
    let mut session = SentinelSession::new(&client, tls.is_some(), shared);
    let (stream, names) = establish(client.socket, &session.peer, tls, shared).await?;
    if let Some(names) = names {
        session.log_in_by_certificate(&names, context);
    }
    let (decoder, input, output) = (Decoder::new(), Vec::new(), Vec::new());
    let mut connection = SentinelConnection { stream, session, decoder, input, output };
    let mut group = context.group.subscribe();
    let mut reported = Arc::clone(&group.borrow_and_update());
    loop {
        let timeout_s = shared.config().1.timeout;
        let may_time_out = timeout_s > 0 && connection.session.subscriptions.is_empty();
        connection.input.reserve(READ_BYTES);
        let is_open = tokio::select! {
            bytes = connection.stream.read_buf(&mut connection.input) => {
                bytes? > 0 && knows_primary() && connection.execute_requests(context).await?
            }
            _ = group.changed() => {
                let now = Arc::clone(&group.borrow_and_update());
                // A node that is catching up must not announce a former primary.
                if now.primary().is_some() {
                    let before = std::mem::replace(&mut reported, Arc::clone(&now));
                    connection.session.write_events(&before, &now, shared, &mut connection.output);
                }
                knows_primary()
            }
            () = sleep(Duration::from_secs(timeout_s.into())), if may_time_out => false,
        };
        connection.flush().await?;
        if !is_open {
            close_after_replies(&mut *connection.stream).await;
            return Ok(());
        }
        if connection.input.len() > REQUEST_BYTES_MAX {
            let line = "ERR Protocol error: too big request";
            return Err(reject(&mut *connection.stream, line).await);
        }
    }
}

impl SentinelConnection {
    /// Executes the complete requests of the input. Returns whether the connection stays open.
    async fn execute_requests(&mut self, context: &DiscoveryContext) -> io::Result<bool> {
        let (mut requests, mut consumed) = (ArgsBatch::new(), 0);
        loop {
            requests.clear();
            let decoded = self.decoder.decode(&mut self.input, consumed, &LIMITS, 1, &mut requests);
            consumed += decoded.consumed;
            if requests.is_empty() {
                self.input.drain(..consumed);
                decoded.error.inspect(|error| error.write_line(&mut self.output));
                return Ok(decoded.error.is_none());
            }
            match self.session.execute(requests.args(0, &self.input), context, &mut self.output) {
                NextStep::Continue => {}
                NextStep::Close => return Ok(false),
                NextStep::FailOver => {
                    let result = fail_over(&mut self.session, context).await;
                    self.session.audit_failover(result.as_ref().err().map(String::as_bytes));
                    let mut reply = Reply::new(&mut self.output, self.session.protocol);
                    match result {
                        Ok(()) => reply.ok(),
                        Err(line) => reply.error_bytes(line.as_bytes()),
                    }
                }
            }
            if self.output.len() >= FLUSH_BYTES {
                self.flush().await?;
                // A long pipeline must not hold up the thread's other clients.
                tokio::task::yield_now().await;
            }
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        send(&mut self.stream, &std::mem::take(&mut self.output)).await
    }
}

/// Makes an in-sync replica the primary, and waits for that. Fails with the error reply.
async fn fail_over(
    session: &mut SentinelSession,
    context: &DiscoveryContext,
) -> Result<(), String> {
    // The node may have missed the revocation of this client's login.
    let (shared, sent_us) = (Arc::clone(&context.node.shared), context.node.clock.mono_us());
    let result = run_blocking(move || sharing::wait_for_confirmation(&shared, sent_us)).await;
    result.map_err(|error| format!("ERR {error}"))?.map_err(|error| error.to_string())?;
    let shared = &context.node.shared;
    if !session.refresh_user(&shared.config().1) {
        return Err(NO_AUTH.to_owned());
    }
    subcommands::check_may_fail_over(session, shared)
        .map_err(|ErrorLine(line)| String::from_utf8_lossy(&line).into_owned())?;
    if context.is_failing_over.swap(true, Ordering::Relaxed) {
        return Err("INPROG Failover already in progress".to_owned());
    }
    let cluster = Arc::clone(&context.cluster);
    let change = move || cluster.submit_change(ClusterChange::GroupFailover);
    let result = run_blocking(change).await;
    context.is_failing_over.store(false, Ordering::Relaxed);
    result.map_err(|error| format!("ERR {error}"))?.map_err(|error| error.to_string())
}
