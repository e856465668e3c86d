//! Uploads a snapshot while it is written, because it is too large for the spool.

use std::{
    fs::File,
    io::{self, Read},
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use super::SpoolUploader;
use crate::backup::{error::BackupError, name::ObjectName, store::RETRY_DELAY_MIN};

/// How long the store may fail. Meanwhile the shards keep old records, and `SAVE` is refused.
const OUTAGE_MAX: Duration = Duration::from_secs(300);

/// The reading end of a snapshot. It fails unless the snapshot is complete.
#[derive(Debug)]
pub(crate) struct SnapshotStream {
    pub(crate) socket: File,
    pub(crate) expected_bytes: u64,
    /// The recorder sets this when the snapshot has ended, or is given up.
    pub(crate) is_complete: Arc<OnceLock<bool>>,
}

impl Read for SnapshotStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.socket.read(into)?;
        match if len == 0 { Some(self.is_complete.wait()) } else { self.is_complete.get() } {
            Some(false) => Err(io::Error::other("the snapshot was given up")),
            _ => Ok(len),
        }
    }
}

impl SpoolUploader {
    /// Returns the snapshot's size.
    pub(crate) fn upload_stream(
        &self,
        name: ObjectName,
        mut stream: SnapshotStream,
    ) -> io::Result<u64> {
        let (is_complete, expected_bytes) = (stream.is_complete.clone(), stream.expected_bytes);
        let is_wanted = || is_complete.get() != Some(&false);
        let is_pending = || self.spool.pending_claim(name.timeline).is_some();
        while is_pending() && is_wanted() && self.state().error().is_none() {
            thread::sleep(RETRY_DELAY_MIN);
        }
        if is_pending() || self.spool.is_discarded(name.timeline) {
            return Err(io::Error::other("its timeline could not be claimed"));
        }
        let store = self.connect().map_err(io::Error::other)?;
        let policy = |_: &BackupError, outage| outage < OUTAGE_MAX && is_wanted();
        let bytes = store.upload(
            name,
            (&mut stream, expected_bytes),
            self.shared.buffer_bytes_max(),
            &policy,
            &|| (),
        );
        let bytes = bytes.map_err(io::Error::other)?;
        self.spool.finish_streamed(name)?;
        self.record_upload(&store, name);
        Ok(bytes)
    }
}
