//! Buffers the primary's stream on disk while this node is too busy to apply it, so that the
//! primary need not buffer it and does not drop the link.

use std::{
    fs::File,
    io::{self, Read, Seek, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use socket2::Socket;

use crate::{
    client::connection::{Broken, Wire},
    import::files::unix_ms,
    shared::Shared,
};
use eagle_resp::encode;

/// How often an acknowledgement is sent to the primary.
const BEAT: Duration = Duration::from_secs(1);

/// A thread that reads the link into a file.
pub(super) struct Spool {
    thread: Option<JoinHandle<io::Result<(File, u64)>>>,
    ends: Arc<AtomicBool>,
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Release);
    }
}

impl Spool {
    /// Starts reading at an offset of the stream. Everything before `done` has been applied.
    pub(super) fn begin(
        wire: &Wire,
        shared: &Arc<Shared>,
        (done, place): (u64, u64),
    ) -> Result<Self, Broken> {
        let ends = Arc::new(AtomicBool::new(false));
        let (stream, flag, shared) = (wire.stream.try_clone()?, ends.clone(), shared.clone());
        // The file is unnamed, and disappears with the process.
        let file = tempfile::tempfile_in(&shared.config().1.dir)?;
        let work = move || read(stream, file, &flag, &shared, (done, place));
        let thread = thread::Builder::new().name("spool".to_owned()).spawn(work)?;
        Ok(Self { thread: Some(thread), ends })
    }

    /// Stops reading. Returns the rewound file and its length.
    pub(super) fn end(mut self) -> Result<(File, u64), Broken> {
        self.ends.store(true, Ordering::Release);
        let read = self.thread.take().and_then(|thread| thread.join().ok());
        Ok(read.ok_or_else(|| Broken::Again("its commands were not kept".to_owned()))??)
    }
}

fn read(
    mut stream: Socket,
    mut file: File,
    ends: &AtomicBool,
    shared: &Shared,
    (done, place): (u64, u64),
) -> io::Result<(File, u64)> {
    let (mut chunk, mut bytes) = (vec![0; 256 << 10], 0);
    let mut told = Instant::now() - BEAT;
    while !ends.load(Ordering::Acquire) {
        if told.elapsed() >= BEAT {
            told = Instant::now();
            // After a diskless sync, the primary only starts sending once it has read this.
            stream.write_all(&encode(&[b"REPLCONF", b"ACK", done.to_string().as_bytes()]))?;
        }
        match stream.read(&mut chunk) {
            Ok(0) => break,
            Ok(read) => {
                file.write_all(&chunk[..read])?;
                bytes += read as u64;
                shared.following.hears(place + bytes, place, unix_ms());
            }
            Err(error)
                if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            Err(error) => return Err(error),
        }
    }
    file.rewind()?;
    Ok((file, bytes))
}
