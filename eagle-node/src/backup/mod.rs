//! Continuous backup: snapshots and the replication stream after them, with times, in a folder or
//! an S3 bucket (the *store*). It restores any point in time.
//!
//! ```text
//!   feed ─▶ recorder ─▶ DIR/backup-spool ─▶ uploader ─▶ URL/[GROUP/]TIMELINE/SEQUENCE-UNIX_MS.rdb
//!                                                       URL/[GROUP/]TIMELINE/SEQUENCE-UNIX_MS.segment
//! ```
//!
//! The *feed* is [`crate::replication::primary::backup_feed`]. A *timeline* is one unbroken stream
//! of one primary, divided into *segments*. Invariants:
//!
//! - A restore to T has every write that was acknowledged before T, none that was sent after T, and
//!   only whole transactions.
//! - Neither a core nor the replication thread waits for the spool or the store.
//! - A timeline begins with its own snapshot, and needs no other timeline. Objects never change. So
//!   there is no manifest and no lock, and the names alone show what can be restored.
//!
//! | module | contents |
//! | --- | --- |
//! | `name`, `segment` | the format: the names of objects, and the contents of a segment |
//! | `store` | blocking access to the folder or bucket |
//! | `spool` | the local files that wait for their upload |
//! | `recorder`, `timeline` | when timelines, segments and snapshots begin and end |
//! | `uploader` | uploads, and whether this node may write to the store |
//! | `catalog` | what a listing can restore, and what retention deletes |
//! | `reader`, `restore` | read the objects, and write an AOF that the import loads |
//! | `cluster` | the slots and index definitions of a cluster, which are not in its streams |
//! | `error` | why an operation on a backup has failed |

pub(crate) mod catalog;
mod cluster;
pub(crate) mod error;
pub(crate) mod name;
pub(crate) mod reader;
mod recorder;
pub(crate) mod restore;
pub(crate) mod segment;
mod spool;
pub(crate) mod store;
mod timeline;
mod uploader;

use std::{
    sync::{
        Arc,
        mpsc::{self, Sender},
    },
    thread,
    time::Duration,
};

use self::{
    name::ObjectKind, recorder::BackupRecorder, spool::BackupSpool, store::StoreUrl,
    uploader::SpoolUploader,
};
use crate::{
    config::Config,
    os::{clock::NodeClock, start_error::StartError},
    replication::primary::ReplSender,
    shared::SharedState,
};

pub use self::name::format_time;

/// A handle to the threads of the backup.
#[derive(Debug)]
pub(crate) struct BackupService {
    /// Stops the recorder, which responds whether the store has everything.
    stop: Sender<Sender<bool>>,
}

impl BackupService {
    /// The configured URL, if there is one.
    pub(crate) fn url(config: &Config) -> Result<Option<StoreUrl>, StartError> {
        let url = Some(&config.backup.url).filter(|url| !url.is_empty());
        url.map(|url| url.parse().map_err(StartError::BackupUrl)).transpose()
    }

    /// Starts the threads if there is a `backup-url`. This does not access the store.
    pub(crate) fn start(
        shared: &Arc<SharedState>,
        feed: &ReplSender,
        clock: NodeClock,
    ) -> Result<Option<Self>, StartError> {
        let (_, config) = shared.config();
        let Some(url) = Self::url(&config)? else { return Ok(None) };
        let no_thread = |error| StartError::System { operation: "start a thread", error };
        let spool = Arc::new(BackupSpool::new(&config, url.to_string()));
        let uploader = Arc::new(SpoolUploader::new(url, spool.clone(), &config));
        // The long upload of a snapshot must not delay the segments.
        for kind in [ObjectKind::Snapshot, ObjectKind::Segment] {
            let (uploader, thread) = (uploader.clone(), thread::Builder::new());
            thread
                .name("upload".to_owned())
                .spawn(move || uploader.run(kind))
                .map_err(no_thread)?;
        }
        let recorder = BackupRecorder::new(shared.clone(), feed.clone(), clock, spool, uploader);
        let (stop, stop_requests) = mpsc::channel();
        let thread = thread::Builder::new().name("backup".to_owned());
        thread.spawn(move || recorder.run(&stop_requests)).map_err(no_thread)?;
        Ok(Some(Self { stop }))
    }

    /// Seals the last segment and waits for its upload. Call this after the cores have exited.
    pub(crate) fn shut_down(&self, timeout: Duration) {
        let (reply_to, reply) = mpsc::channel();
        if self.stop.send(reply_to).is_err() || reply.recv_timeout(timeout) != Ok(true) {
            tracing::warn!("The backup lacks the last writes. The next start uploads the spool");
        }
    }
}
