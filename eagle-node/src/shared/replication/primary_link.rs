//! How the link to another server does that the node follows: the link writes it, and clients,
//! metrics and cores read it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use super::failover::FailoverStatus;
use crate::{origin::Peer, shared::published::Published};

/// The link to the server that is followed. [`Default`]: there is none.
#[derive(Debug)]
pub struct Following {
    is_up: AtomicBool,
    /// When the link is tried again after a divergence or a failed full sync, Unix milliseconds; 0
    /// if it does not back off.
    retry_unix_ms: AtomicU64,
    /// Clients have changed data here since it was copied.
    has_own_writes: AtomicBool,
    /// There was a link since the data here was removed.
    has_data: AtomicBool,
    /// A snapshot of that server is being copied or loaded.
    is_copying: AtomicBool,
    /// Bytes of that server's stream of commands up to which all took effect here.
    offset: AtomicU64,
    /// Bytes of the stream that have come.
    received: AtomicU64,
    /// When that server was heard last, Unix milliseconds.
    heard_unix_ms: AtomicU64,
    /// Since when there is no link, Unix milliseconds.
    down_unix_ms: AtomicU64,
    /// Bytes of the snapshot that have come, and that it has; 0 if that is not known.
    copied: AtomicU64,
    copy_total: AtomicU64,
    /// Copies and partial resynchronizations so far.
    copies: AtomicU64,
    resumptions: AtomicU64,
    /// Why there is no link.
    why: Published<Arc<str>>,
    /// Times that a command of the stream could not be applied.
    divergences: AtomicU64,
    /// Full syncs that began and failed.
    failed_full_syncs: AtomicU64,
    /// The replication ID of the stream that the data here belongs to.
    primary_id: Published<Option<Arc<str>>>,
    /// The connection over which commands come, until it ends or a client kills it.
    connection: Published<Option<PrimaryConnection>>,
    /// The state of `FAILOVER`.
    pub failover: FailoverStatus,
}

/// The connection to the primary, as `CLIENT LIST` shows it.
#[derive(Clone, Debug)]
pub struct PrimaryConnection {
    /// Its client ID.
    pub id: u64,
    /// Its two ends.
    pub peer: Peer,
    /// Its file descriptor.
    pub fd: i32,
    /// When it was made, Unix milliseconds.
    pub created_unix_ms: u64,
}

impl Default for Following {
    fn default() -> Self {
        Self {
            is_up: AtomicBool::default(),
            retry_unix_ms: AtomicU64::default(),
            has_own_writes: AtomicBool::default(),
            has_data: AtomicBool::default(),
            is_copying: AtomicBool::default(),
            offset: AtomicU64::default(),
            received: AtomicU64::default(),
            heard_unix_ms: AtomicU64::default(),
            down_unix_ms: AtomicU64::default(),
            copied: AtomicU64::default(),
            copy_total: AtomicU64::default(),
            copies: AtomicU64::default(),
            resumptions: AtomicU64::default(),
            why: Published::new("".into()),
            divergences: AtomicU64::default(),
            failed_full_syncs: AtomicU64::default(),
            primary_id: Published::new(None),
            connection: Published::new(None),
            failover: FailoverStatus::default(),
        }
    }
}

/// How the link does at one moment.
#[derive(Clone, Debug)]
pub struct LinkStatus {
    /// Commands come.
    pub is_up: bool,
    /// A snapshot is being copied or loaded.
    pub is_copying: bool,
    /// Bytes of the stream that took effect.
    pub offset: u64,
    /// Bytes of the stream that have come.
    pub received: u64,
    /// When the server was heard last, Unix milliseconds.
    pub heard_unix_ms: u64,
    /// Since when there is no link, Unix milliseconds.
    pub down_unix_ms: u64,
    /// Bytes of the snapshot that have come.
    pub copied: u64,
    /// Bytes of the snapshot, 0 if that is not known.
    pub copy_total: u64,
    /// Copies so far.
    pub copies: u64,
    /// Times that the stream went on behind a broken link.
    pub resumptions: u64,
    /// Why there is no link.
    pub why: Arc<str>,
    /// Times that a command of the stream could not be applied.
    pub divergences: u64,
    /// Full syncs that began and failed.
    pub failed_full_syncs: u64,
    /// When the back-off after one of these ends, Unix milliseconds; 0 if there is none.
    pub retry_unix_ms: u64,
}

impl Following {
    /// Whether commands come.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.is_up.load(Ordering::Acquire)
    }

    /// Whether the link waits after a divergence or a failed full sync.
    #[must_use]
    pub fn is_backing_off(&self) -> bool {
        self.retry_unix_ms.load(Ordering::Relaxed) > 0
    }

    /// The link backs off until then; with 0 it no longer does.
    pub(crate) fn back_off_until(&self, unix_ms: u64) {
        self.retry_unix_ms.store(unix_ms, Ordering::Relaxed);
    }

    /// Counts a command of the stream that could not be applied.
    pub(crate) fn count_divergence(&self) {
        self.divergences.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a full sync that failed.
    pub(crate) fn count_failed_full_sync(&self) {
        self.failed_full_syncs.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether the data here belongs to the stream with this replication ID.
    #[must_use]
    pub fn replicates(&self, id: &str) -> bool {
        self.primary_id.load().as_deref() == Some(id)
    }

    /// Notes to which stream the data here belongs.
    pub(crate) fn set_primary_id(&self, id: Option<&Arc<str>>) {
        let _: Result<(), std::convert::Infallible> = self.primary_id.update(|_| Ok(id.cloned()));
    }

    /// The connection to the primary, if commands come over it.
    #[must_use]
    pub fn connection(&self) -> Option<PrimaryConnection> {
        self.connection.load().clone()
    }

    /// Whether there is such a connection. The link closes its socket when there is none.
    pub(crate) fn has_connection(&self) -> bool {
        self.connection.load().is_some()
    }

    /// Notes the connection to the primary, or its end.
    pub(crate) fn set_connection(&self, connection: Option<&PrimaryConnection>) {
        let _: Result<(), std::convert::Infallible> =
            self.connection.update(|_| Ok(connection.cloned()));
    }

    /// Kills the connection with this client ID. False if it has ended already.
    pub(crate) fn kill_connection(&self, id: u64) -> bool {
        let kill = |present: &Option<PrimaryConnection>| match present {
            Some(connection) if connection.id == id => Ok(None),
            _ => Err(()),
        };
        self.connection.update(kill).is_ok()
    }

    /// Whether clients have changed data here since it was copied.
    #[must_use]
    pub fn has_own_writes(&self) -> bool {
        self.has_own_writes.load(Ordering::Acquire)
    }

    /// Clients have changed data here, or all of it is replaced by a copy.
    pub(crate) fn set_own_writes(&self, has: bool) {
        if self.has_own_writes() != has {
            self.has_own_writes.store(has, Ordering::Release);
        }
    }

    /// Whether this server has the data of the followed server. It may be out of date.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.has_data.load(Ordering::Acquire)
    }

    /// The data here has a known place in the history of the followed server.
    pub(crate) fn keep_data(&self) {
        self.has_data.store(true, Ordering::Release);
    }

    /// The data here was removed.
    pub(crate) fn lose_data(&self) {
        self.has_data.store(false, Ordering::Release);
    }

    /// How the link does.
    #[must_use]
    pub fn link(&self) -> LinkStatus {
        let number = |of: &AtomicU64| of.load(Ordering::Relaxed);
        LinkStatus {
            is_up: self.is_up(),
            is_copying: self.is_copying.load(Ordering::Relaxed),
            offset: number(&self.offset),
            received: number(&self.received),
            heard_unix_ms: number(&self.heard_unix_ms),
            down_unix_ms: number(&self.down_unix_ms),
            copied: number(&self.copied),
            copy_total: number(&self.copy_total),
            copies: number(&self.copies),
            resumptions: number(&self.resumptions),
            why: (*self.why.load()).clone(),
            divergences: number(&self.divergences),
            failed_full_syncs: number(&self.failed_full_syncs),
            retry_unix_ms: number(&self.retry_unix_ms),
        }
    }

    /// There is no link, and why.
    pub(crate) fn goes_down(&self, why: &str, unix_ms: u64) {
        self.is_copying.store(false, Ordering::Relaxed);
        if self.is_up.swap(false, Ordering::AcqRel)
            || self.down_unix_ms.load(Ordering::Relaxed) == 0
        {
            self.down_unix_ms.store(unix_ms, Ordering::Relaxed);
        }
        let _: Result<(), std::convert::Infallible> = self.why.update(|_| Ok(why.into()));
    }

    /// Commands come from now on.
    pub(crate) fn goes_up(&self, was_copied: bool) {
        (if was_copied { &self.copies } else { &self.resumptions }).fetch_add(1, Ordering::Relaxed);
        self.is_copying.store(false, Ordering::Relaxed);
        self.has_data.store(true, Ordering::Release);
        self.is_up.store(true, Ordering::Release);
        let _: Result<(), std::convert::Infallible> = self.why.update(|_| Ok("".into()));
    }

    /// So many bytes of a snapshot have come, of so many.
    pub(crate) fn copies(&self, bytes: u64, total: u64) {
        self.is_copying.store(true, Ordering::Relaxed);
        self.copied.store(bytes, Ordering::Relaxed);
        self.copy_total.store(total, Ordering::Relaxed);
    }

    /// The server was heard: so many bytes of its stream have come, and so many took effect.
    pub(crate) fn hears(&self, received: u64, offset: u64, unix_ms: u64) {
        self.received.store(received, Ordering::Relaxed);
        self.offset.store(offset, Ordering::Relaxed);
        self.heard_unix_ms.store(unix_ms, Ordering::Relaxed);
    }
}
