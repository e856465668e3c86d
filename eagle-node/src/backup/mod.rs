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
//! - A timeline begins with a snapshot, or continues its parent. Objects never change, so their
//!   names and the *claims* show what can be restored.
//! - Nothing keeps a list of all segments, because a year has 31 million.
//! - Only a server with the backup's data set writes or deletes there.
//!
//! | module | contents |
//! | --- | --- |
//! | `name`, `segment` | the format: the names of objects, and the contents of a segment |
//! | `store` | blocking access to the folder or bucket |
//! | `spool` | the local files that wait for their upload |
//! | `recorder`, `timeline` | when timelines, segments and snapshots begin and end |
//! | `continuation` | how a promoted replica continues a timeline |
//! | `claim`, `ownership`, `role` | who may write to the store |
//! | `uploader` | the threads that claim, upload and audit |
//! | `catalog`, `retention` | what a listing can restore, and what has expired |
//! | `startup` | `restore-if-empty` |
//! | `reader`, `restore` | read the objects, and write an AOF that the import loads |
//! | `cluster` | the slots and index definitions of a cluster, which are not in its streams |
//! | `error` | why an operation on a backup has failed |

pub(crate) mod catalog;
pub(crate) mod claim;
pub(crate) mod cluster;
mod continuation;
pub(crate) mod error;
pub(crate) mod name;
mod ownership;
pub(crate) mod reader;
mod recorder;
pub(crate) mod restore;
mod retention;
mod role;
pub(crate) mod segment;
mod spool;
pub(crate) mod startup;
pub(crate) mod store;
mod timeline;
mod uploader;

use std::{
    io,
    sync::{
        Arc,
        mpsc::{self, Sender},
    },
    thread,
    time::Duration,
};

use self::{
    catalog::RestoreTarget,
    recorder::BackupRecorder,
    spool::BackupSpool,
    store::StoreUrl,
    uploader::{SpoolUploader, UploadTask},
};
use crate::{
    config::{
        Config,
        units::{TIME_SYNTAX, parse_time_ms},
    },
    datadir::contents::data_set_path,
    import::source::restored_aof,
    os::{clock::NodeClock, start_error::StartError},
    replication::primary::ReplSender,
    shared::{
        SharedState,
        replication::data_set::{self, DataSetRecord},
    },
};

pub use self::name::format_time;

/// A handle to the threads of the backup.
#[derive(Debug)]
pub(crate) struct BackupService {
    /// Stops the recorder, which responds whether the store has everything.
    stop: Sender<Sender<bool>>,
}

impl BackupService {
    /// Checks the directives of the backup. This does not access the store.
    pub(crate) fn check_settings(config: &Config) -> Result<(), StartError> {
        let (sources, settings) = (Self::restore_sources(config)?, &config.backup);
        let (directive, needed) = if settings.restores_if_empty() && sources.is_empty() {
            ("restore-if-empty", "backup-url or restore-url")
        } else if !settings.restores_if_empty() && !settings.restore_url.is_empty() {
            ("restore-url", "'restore-if-empty yes'")
        } else if settings.restore_url.is_empty() && !settings.restore_until.is_empty() {
            ("restore-until", "restore-url")
        } else if matches!(&sources[..], [(own, _), (other, _)] if own == other) {
            ("restore-url", "another backup-url, whose backup takes precedence")
        } else {
            return Ok(());
        };
        Err(StartError::Backup(directive, format!("It needs {needed}")))
    }

    /// The backups that `restore-if-empty` tries, in order.
    fn restore_sources(config: &Config) -> Result<Vec<(StoreUrl, RestoreTarget)>, StartError> {
        let invalid = || StartError::Backup("restore-until", TIME_SYNTAX.to_owned());
        let target = match &*config.backup.restore_until {
            "" => RestoreTarget::Latest,
            text => RestoreTarget::Time(parse_time_ms(text).ok_or_else(invalid)?),
        };
        let own = parse_url("backup-url", &config.backup.url)?.zip(Some(RestoreTarget::Latest));
        let other = parse_url("restore-url", &config.backup.restore_url)?.zip(Some(target));
        Ok(own.into_iter().chain(other).collect())
    }

    /// Gives the folder of a stopped server a new data set, which owns no backup.
    pub(crate) fn detach(config: &Config) -> io::Result<()> {
        BackupSpool::new(config, String::new()).delete()?;
        let restored = restored_aof(config)
            .map_err(io::Error::other)?
            .map(|aof| aof.with_file_name(data_set::FILE_NAME));
        let record = DataSetRecord::random();
        restored.into_iter().chain([data_set_path(config)]).try_for_each(|path| record.write(&path))
    }

    /// Starts the threads if there is a `backup-url`. This does not access the store.
    pub(crate) fn start(
        shared: &Arc<SharedState>,
        feed: &ReplSender,
        clock: NodeClock,
    ) -> Result<Option<Self>, StartError> {
        let (_, config) = shared.config();
        let Some(url) = parse_url("backup-url", &config.backup.url)? else { return Ok(None) };
        let no_thread = |error| StartError::System { operation: "start a thread", error };
        let spool = Arc::new(BackupSpool::new(&config, url.to_string()));
        let uploader = Arc::new(SpoolUploader::new(url, shared.clone(), clock, spool.clone()));
        for task in UploadTask::ALL {
            let (uploader, thread) = (uploader.clone(), thread::Builder::new());
            thread
                .name("upload".to_owned())
                .spawn(move || uploader.run(task))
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

fn parse_url(directive: &'static str, text: &str) -> Result<Option<StoreUrl>, StartError> {
    let url = (!text.is_empty()).then(|| text.parse()).transpose();
    url.map_err(|reason: &str| StartError::Backup(directive, reason.to_owned()))
}
