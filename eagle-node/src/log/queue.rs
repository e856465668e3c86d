//! The way of a formatted line to the log's thread. All lines take it, so this is where they are
//! escaped, and where lost ones are counted.
//!
//! Half of the queue is reserved for audit lines, so that no flood of other lines displaces one.

use std::{
    fmt::Write as _,
    io::{self, Write},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use tracing::Metadata;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::MakeWriter;

use super::{AUDIT_TARGET, LOSS_TARGET};

/// The maximum number of queued lines.
const QUEUED_LINES_MAX: usize = 16_384;
/// Container runtimes and journald split longer lines, and the second part could imitate a line.
const TEXT_LINE_BYTES_MAX: usize = 16_000;

/// The lines that are queued or being written.
static QUEUED_LINES: AtomicUsize = AtomicUsize::new(0);
/// The lines that did not fit in the queue or could not be written, by [`LineKind`].
static LOST_LINES: [AtomicUsize; 3] = [const { AtomicUsize::new(0) }; 3];

/// The kind of a line. It precedes the line in the queue, as a byte.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LineKind {
    Ordinary,
    Audit,
    /// It says how many lines were lost.
    LossReport,
}

/// The sending end of the queue.
pub(super) struct LineQueue {
    lines: NonBlocking,
    is_json: bool,
}

impl LineQueue {
    /// Starts the thread that writes to `sink`. It runs until the guard is dropped.
    pub(super) fn start(sink: Box<dyn Write + Send>, is_json: bool) -> (Self, WorkerGuard) {
        let (lines, guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(QUEUED_LINES_MAX)
            .lossy(true)
            .thread_name("log")
            .finish(CountingSink(sink));
        (Self { lines, is_json }, guard)
    }
}

impl<'a> MakeWriter<'a> for LineQueue {
    type Writer = LineSender<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        LineSender { queue: self, kind: LineKind::Ordinary }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self::Writer {
        let kind = match metadata.target() {
            AUDIT_TARGET => LineKind::Audit,
            LOSS_TARGET => LineKind::LossReport,
            _ => LineKind::Ordinary,
        };
        LineSender { queue: self, kind }
    }
}

/// Queues a line, which it gets in one call.
pub(super) struct LineSender<'a> {
    queue: &'a LineQueue,
    kind: LineKind,
}

impl Write for LineSender<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let max = QUEUED_LINES_MAX / if self.kind == LineKind::Ordinary { 2 } else { 1 };
        let reserve = |queued| (queued < max).then_some(queued + 1);
        if QUEUED_LINES.try_update(Ordering::AcqRel, Ordering::Acquire, reserve).is_ok() {
            let mut entry = String::from(char::from(self.kind as u8));
            let bytes_max = if self.queue.is_json { usize::MAX } else { TEXT_LINE_BYTES_MAX };
            push_escaped(&mut entry, &String::from_utf8_lossy(line), bytes_max);
            self.queue.lines.clone().write_all(entry.as_bytes())?;
        } else {
            LOST_LINES[self.kind as usize].fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The receiving end of the queue.
struct CountingSink(Box<dyn Write + Send>);

impl Write for CountingSink {
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        if self.0.write_all(&entry[1..]).is_err() {
            LOST_LINES[usize::from(entry[0])].fetch_add(1, Ordering::Relaxed);
        }
        QUEUED_LINES.fetch_sub(1, Ordering::AcqRel);
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// How many lines of this kind were lost.
pub(super) fn lost_lines(kind: LineKind) -> usize {
    LOST_LINES[kind as usize].load(Ordering::Relaxed)
}

/// Waits until the queue is empty, for about a second at most. A signal handler may call it.
pub(crate) fn wait_until_written() {
    for _ in (0..100).take_while(|_| QUEUED_LINES.load(Ordering::Acquire) > 0) {
        thread::sleep(Duration::from_millis(10));
    }
}

/// Appends a line so that it stays one line, in any viewer. The escapes are valid in JSON too,
/// where such characters can only be in strings.
fn push_escaped(out: &mut String, line: &str, bytes_max: usize) {
    for letter in line.strip_suffix('\n').unwrap_or(line).chars() {
        if out.len() >= bytes_max {
            out.push_str("...");
            break;
        }
        // Unicode's separators of lines and paragraphs, and its overrides of the text's direction.
        let changes_layout = matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match letter {
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            _ if letter.is_control() || changes_layout => {
                write!(out, "\\u{:04x}", u32::from(letter)).expect("a string grows");
            }
            _ => out.push(letter),
        }
    }
    out.push('\n');
}
