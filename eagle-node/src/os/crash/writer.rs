//! Writes the lines of a crash report in the log's format, directly to its destination. The log's
//! own queue needs the allocator, and a thread that may be the one that has crashed.

use std::{
    fmt::{self, Write as _},
    io,
    os::fd::{AsRawFd, OwnedFd, RawFd},
    time::SystemTime,
};

use chrono::{DateTime, SubsecRound, Utc};
use rustix::fs::{Mode, OFlags};
use smallvec::SmallVec;

use crate::log;

/// A pipe does not mix a write of this size with those of other threads.
const LINE_BYTES_MAX: usize = libc::PIPE_BUF;
/// Leaves room for one escaped character and the end of the line.
const TRUNCATED_BYTES: usize = LINE_BYTES_MAX - 16;

/// The log. Standard error takes its place if it is not started, or cannot be written.
pub(super) struct CrashWriter {
    fd: RawFd,
    _file: Option<OwnedFd>,
    is_json: bool,
}

impl CrashWriter {
    pub(super) fn open() -> Self {
        let Some(destination) = log::destination() else {
            return Self { fd: libc::STDERR_FILENO, _file: None, is_json: false };
        };
        let is_json = destination.is_json;
        let Some(path) = destination.file.as_deref() else {
            return Self { fd: libc::STDOUT_FILENO, _file: None, is_json };
        };
        // By its path, because the file may have been rotated since the last line.
        let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | OFlags::CLOEXEC;
        let file = rustix::fs::open(path, flags, Mode::from_raw_mode(0o666)).ok();
        let fd = file.as_ref().map_or(libc::STDERR_FILENO, AsRawFd::as_raw_fd);
        Self { fd, _file: file, is_json }
    }

    pub(super) fn line(&self, message: fmt::Arguments<'_>) {
        let line = LogLine::new(SystemTime::now().into(), message, self.is_json);
        if !write_all(self.fd, &line.bytes) {
            write_all(libc::STDERR_FILENO, &line.bytes);
        }
    }
}

/// Returns whether it has succeeded.
fn write_all(fd: RawFd, mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        // SAFETY: the length is that of the slice.
        match unsafe { libc::write(fd, bytes.as_ptr().cast(), bytes.len()) } {
            written @ 1.. => bytes = &bytes[written.cast_unsigned()..],
            -1 if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            _ => return false,
        }
    }
    true
}

/// A line on the stack. A long message is truncated.
struct LogLine {
    bytes: SmallVec<u8, LINE_BYTES_MAX>,
    is_in_json_string: bool,
}

impl LogLine {
    fn new(time: DateTime<Utc>, message: fmt::Arguments<'_>, is_json: bool) -> Self {
        let [start, level, end] = if is_json {
            [r#"{"timestamp":""#, r#"","level":"ERROR","fields":{"message":""#, "\"}}\n"]
        } else {
            ["", " ERROR ", "\n"]
        };
        let mut line = Self { bytes: SmallVec::new(), is_in_json_string: false };
        // Unlike `format`, chrono's `Debug` does not allocate.
        let (second, micros) = (time.naive_utc().trunc_subsecs(0), time.timestamp_subsec_micros());
        let _ = write!(line, "{start}{second:?}.{micros:06}Z{level}");
        line.is_in_json_string = is_json;
        let _ = line.write_fmt(message);
        line.bytes.extend_from_slice_copy(end.as_bytes());
        line
    }
}

impl fmt::Write for LogLine {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for letter in text.chars().map(|letter| if letter.is_control() { ' ' } else { letter }) {
            if self.bytes.len() >= TRUNCATED_BYTES {
                break;
            }
            if self.is_in_json_string && matches!(letter, '"' | '\\') {
                self.bytes.push(b'\\');
            }
            self.bytes.extend_from_slice_copy(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_message_makes_one_valid_line() {
        // Also one that must be escaped and truncated.
        let time = DateTime::from_timestamp(60, 5000).unwrap();
        let line = LogLine::new(time, format_args!("a\n\"b\""), false);
        assert_eq!(&line.bytes[..], b"1970-01-01T00:01:00.000005Z ERROR a \"b\"\n");
        let long = "\"\\é".repeat(LINE_BYTES_MAX);
        let line = LogLine::new(time, format_args!("{long}"), true);
        let json: serde_json::Value = serde_json::from_slice(&line.bytes).unwrap();
        let message = json["fields"]["message"].as_str().unwrap();
        assert!(message.len() > 2000 && long.starts_with(message) && !line.bytes.spilled());
    }
}
