//! Buffers the primary's stream on disk while this node is too busy to apply it, so that the
//! primary need not buffer it and does not drop the link.

use std::{
    fs::File,
    io::{self, Read, Seek, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::sizes;
use socket2::Socket;

use super::error::LinkError;
use crate::{
    client::connection::ServerConnection,
    import::files::unix_ms,
    os::{temp_file, threads::spawn_named},
    shared::SharedState,
};
use eagle_resp::encode;

/// How often an acknowledgement is sent to the primary.
const ACK_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the commands that were spooled during a full sync, and those that arrive meanwhile.
pub(super) struct SpoolReader {
    /// The spool that is being read.
    file: Option<File>,
    /// The one that is being filled.
    next: Option<StreamSpool>,
}

impl SpoolReader {
    pub(super) fn new(spool: StreamSpool) -> Self {
        Self { file: None, next: Some(spool) }
    }

    /// Reads the next bytes. Returns 0 once the rest of the stream is in the connection. Everything
    /// before `applied` has been applied.
    pub(super) fn read(
        &mut self,
        into: &mut [u8],
        connection: &ServerConnection,
        shared: &Arc<SharedState>,
        applied: u64,
    ) -> Result<usize, LinkError> {
        loop {
            let read = self.file.as_mut().map_or(Ok(0), |file| file.read(into))?;
            let Some(spool) = self.next.take_if(|_| read == 0) else { return Ok(read) };
            let (file, bytes) = spool.finish()?;
            self.file = Some(file);
            if bytes > sizes::LAST_SPOOL_BYTES.get() as u64 {
                eagle_pmem::reached!("spool_continued");
                // The new spool acknowledges `applied`, and also reports its progress from there.
                self.next = Some(StreamSpool::start(connection, shared, (applied, applied))?);
            }
        }
    }
}

/// A thread that reads the link to the primary into a file, the *spool*.
pub(super) struct StreamSpool {
    thread: Option<JoinHandle<io::Result<(File, u64)>>>,
    stop_flag: Arc<AtomicBool>,
}

impl Drop for StreamSpool {
    fn drop(&mut self) {
        self.stop_flag.store(true, Ordering::Release);
    }
}

impl StreamSpool {
    /// Starts reading at an offset of the stream. Everything before `applied` has been applied.
    pub(super) fn start(
        connection: &ServerConnection,
        shared: &Arc<SharedState>,
        (applied, offset): (u64, u64),
    ) -> Result<Self, LinkError> {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let (stream, flag, shared) =
            (connection.stream.try_clone()?, stop_flag.clone(), shared.clone());
        // The file is unnamed, and disappears with the process.
        let file = temp_file::create_in(shared.config().1.data_dir())?;
        let work = move || spool_to_file(stream, file, &flag, &shared, (applied, offset));
        let thread = spawn_named("spool", work)?;
        Ok(Self { thread: Some(thread), stop_flag })
    }

    /// Stops reading. Returns the rewound file and its length.
    fn finish(mut self) -> Result<(File, u64), LinkError> {
        self.stop_flag.store(true, Ordering::Release);
        let result = self.thread.take().and_then(|thread| thread.join().ok());
        Ok(result.ok_or(LinkError::SpoolLost)??)
    }
}

fn spool_to_file(
    mut stream: Socket,
    mut file: File,
    stop_flag: &AtomicBool,
    shared: &SharedState,
    (applied, offset): (u64, u64),
) -> io::Result<(File, u64)> {
    let (mut chunk, mut bytes) = (vec![0; 256 << 10], 0);
    let mut last_ack = Instant::now() - ACK_INTERVAL;
    while !stop_flag.load(Ordering::Acquire) {
        if last_ack.elapsed() >= ACK_INTERVAL {
            last_ack = Instant::now();
            // After a diskless sync, the primary only starts sending once it has read this.
            stream.write_all(&encode(&[b"REPLCONF", b"ACK", applied.to_string().as_bytes()]))?;
        }
        match stream.read(&mut chunk) {
            Ok(0) => break,
            Ok(len) => {
                file.write_all(&chunk[..len])?;
                bytes += len as u64;
                shared.primary_link.record_progress(offset + bytes, offset, unix_ms());
            }
            Err(error)
                if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            // A read with a timeout is not restarted after the process was stopped.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    file.rewind()?;
    Ok((file, bytes))
}
