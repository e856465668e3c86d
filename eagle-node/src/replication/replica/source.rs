//! A failover group can *follow* a Redis, Valkey or EagleDB server, its *source*, to take over its
//! data. The primary's link to that server is a replica's, but its commands are ordinary writes of
//! the group. So they reach the replicas, which are in sync all the time.
//!
//! ```text
//!   REPLICAOF host port ─▶ Raft ─▶ the primary starts the link: snapshot, then commands
//!   REPLICAOF TAKE OVER ─▶ pause the source ─▶ apply its last write ─▶ Raft ─▶ clients may write
//! ```
//!
//! The group does not record a position in the source's stream, so a new primary copies all data
//! again. The cores close the link's sessions as soon as the node follows no more
//! ([`Config::follows_source`]), which ends any wait of the link.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use super::{
    relay::BacklogMessage,
    role::{LinkContext, RoleSwitcher},
};
use crate::{
    client::{
        connection::{ConnectionError, ServerConnection},
        tls_proxy,
    },
    config::Config,
    shared::{
        SharedState, cluster::failover_group::GroupService, replication::replicas::CopyState,
    },
};

/// How long a takeover waits for the writes before its pause, and then for those that remain.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The first pause of the source, which ends by itself after a failure. It outlasts the wait.
const FIRST_PAUSE: Duration = Duration::from_secs(7);
/// The pause after a takeover. The operator stops the source meanwhile.
const FINAL_PAUSE: Duration = Duration::from_secs(24 * 3600);

/// Why a takeover has not happened. The texts call the source "it".
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    #[error("this server has not copied all data yet. See INFO replication")]
    NotStreaming,
    #[error("not all replicas of the group are in sync")]
    ReplicasBehind,
    #[error("it is not a primary, or not the one whose data is here")]
    OtherServer,
    #[error("its writes arrive faster than they are applied here")]
    Lagging,
    #[error("another takeover is running")]
    InProgress,
    #[error("the attempt was interrupted, and it may stay paused. Repeat the command")]
    Interrupted,
    #[error("its data needs {0} bytes here, which exceeds 'maxmemory'")]
    TooLarge(u64),
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}

impl RoleSwitcher {
    /// Starts or ends the link to the source, as the configuration says.
    pub(super) fn update_source_link(&mut self) {
        let config = self.shared.config().1;
        if !config.follows_source() {
            self.end_source_link(&config);
        } else if self.source_link.is_none()
            && self.shared.cluster.group_service() == GroupService::Primary
        {
            let context = LinkContext {
                listeners: Arc::new(self.listeners.for_source_link()),
                // The group has a stream of its own.
                relay: Arc::new(drop),
                resume_file: None,
                is_for_source: true,
                ..self.context.clone()
            };
            // The next poll tries again.
            self.source_link = self.spawn_link_with(&config.replica.source, context).ok();
        }
    }

    fn end_source_link(&mut self, config: &Config) {
        let Some(link) = self.source_link.take() else { return };
        self.listeners.wake_all_cores();
        link.stop();
        if !config.replica.primary.is_empty() {
            // Its last commands may have run after the demotion, outside of any stream.
            self.shared.primary_link.set_local_writes(true);
            (self.relay)(BacklogMessage::Invalidate);
        }
    }
}

/// Pauses the writes of the server that this one replicates or follows, and waits until all of them
/// are applied here. No pause is ever ended: that request might arrive late, after
/// another takeover.
pub(crate) fn pause_and_catch_up(shared: &SharedState, server: &str) -> Result<(), TakeoverError> {
    if !shared.primary_link.is_up() {
        return Err(TakeoverError::NotStreaming);
    }
    if let Some(group) = shared.failover_group() {
        // A node that is down must not prevent the repetition of a takeover that it has begun.
        if group.replicas().any(|it| !it.addresses.is_async && !it.is_in_sync && it.is_up)
            || shared.replicas.copy_state() == CopyState::Refusing
        {
            return Err(TakeoverError::ReplicasBehind);
        }
    }
    let mut source = connect(shared, server)?;
    // This keeps the pause short.
    catch_up(shared, &mut source)?;
    let paused_at = Instant::now();
    pause(&mut source, FIRST_PAUSE)?;
    catch_up(shared, &mut source)?;
    let is_paused = pause(&mut source, FINAL_PAUSE).is_ok();
    // This thread may have been suspended.
    (is_paused && paused_at.elapsed() < FIRST_PAUSE).then_some(()).ok_or(TakeoverError::Interrupted)
}

/// Opens a connection for commands, with the login of a replica.
pub(crate) fn connect(
    shared: &SharedState,
    server: &str,
) -> Result<ServerConnection, ConnectionError> {
    let config = shared.config().1;
    let mut source =
        ServerConnection::connect(server, &config, tls_proxy::connect, <_>::default())?;
    source.timeout = CATCH_UP_TIMEOUT;
    source.authenticate(&config, None)?;
    Ok(source)
}

fn pause(source: &mut ServerConnection, duration: Duration) -> Result<(), ConnectionError> {
    let ms = duration.as_millis().to_string();
    match source.call_for_line(&[b"CLIENT", b"PAUSE", ms.as_bytes(), b"WRITE"])? {
        reply if reply.starts_with('+') => Ok(()),
        reply => Err(ConnectionError::UnexpectedReply { reply }),
    }
}

/// Waits until the source's writes so far are applied here. In a group, its replicas have them
/// then.
fn catch_up(shared: &SharedState, source: &mut ServerConnection) -> Result<(), TakeoverError> {
    let (info, link) = (source.request_info("replication")?, &shared.primary_link);
    let id = info.value("master_replid").filter(|_| info.value("role") == Some("master"));
    let (id, offset) =
        id.zip(info.number("master_repl_offset")).ok_or(TakeoverError::OtherServer)?;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let applied = link.status().applied_offset;
        match link.replicates(id) {
            false => return Err(TakeoverError::OtherServer),
            true if applied >= offset => return Ok(()),
            true if Instant::now() > deadline => return Err(TakeoverError::Lagging),
            true => thread::sleep(POLL_INTERVAL),
        }
    }
}
