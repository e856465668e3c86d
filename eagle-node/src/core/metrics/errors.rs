//! How errors are counted: once, under the client's command, when the error has reached the
//! client's reply queue. Shards, parts and steps count none. Only a script counts its own result,
//! because that may repeat the error of one of its calls. The errors of a shipped transaction are
//! counted on the core of its keys.

use crate::{core::metrics::stats::CoreStats, table::CommandRow};

/// The start of the error for an `EXEC` that is refused. The reason follows.
pub(crate) const EXEC_ABORTED: &str = "EXECABORT Transaction discarded because of: ";
/// The errors with which a shard or a coordinator refuses a command that Redis would not start.
const REFUSALS: [&[u8]; 14] = [
    b"OOM ",
    b"MISCONF ",
    b"BUSY ",
    b"LOADING ",
    b"READONLY ",
    b"MASTERDOWN ",
    b"NOREPLICAS ",
    b"NOPERM ",
    b"MOVED ",
    b"ASK ",
    b"TRYAGAIN ",
    b"CLUSTERDOWN ",
    b"CROSSSLOT ",
    EXEC_ABORTED.as_bytes(),
];

/// The first words of the server's own errors. A script's error can begin with any data.
const SERVER_CODES: &str = "ASK BUSY BUSYGROUP BUSYKEY CLUSTERDOWN CMS: CROSSSLOT DENIED ERR \
    EXECABORT INPROG INVALIDOBJ IOERR LOADING MASTERDOWN MISCONF MOVED NOAUTH NOGOODSLAVE NOGROUP \
    NOMASTERLINK NOPERM NOPROTO NOQUORUM NOREPLICAS NOSCRIPT NOTBUSY OOM READONLY REDIRECT Syntax \
    TopK: TRYAGAIN UNBLOCKED UNKILLABLE Unknown WRONGPASS WRONGTYPE";

/// The request that a reply belongs to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum ReplyOrigin {
    /// One whose errors were counted before.
    #[default]
    Counted,
    /// An unknown command, or an unknown subcommand of this one.
    Unknown(Option<&'static CommandRow>),
    /// A command that has not passed its checks.
    Unchecked(&'static CommandRow),
    /// A command that is counted as a call.
    Started(&'static CommandRow),
}

impl CoreStats {
    /// Counts an error reply, and its command as rejected or failed.
    #[cold]
    pub(crate) fn count_error(&mut self, origin: ReplyOrigin, line: &[u8]) {
        let (row, has_started) = match origin {
            ReplyOrigin::Counted => return,
            ReplyOrigin::Unknown(container) => return self.count_error_code(container, line),
            ReplyOrigin::Unchecked(row) => (row, false),
            ReplyOrigin::Started(row) => (row, true),
        };
        self.count_error_code(Some(row), line);
        let command = &mut self.commands[usize::from(row.index)];
        if has_started && !REFUSALS.iter().any(|prefix| line.starts_with(prefix)) {
            command.failed += 1;
        } else {
            command.rejected += 1;
            command.rejected_after_start += u64::from(has_started);
        }
    }

    /// Counts the errors in a script's result, each as a failed call, as in Redis. `uncounted` are
    /// those that come from none of its calls.
    pub(crate) fn count_script_errors(
        &mut self,
        row: &CommandRow,
        count: u64,
        uncounted: &[Vec<u8>],
    ) {
        self.commands[usize::from(row.index)].failed += count;
        uncounted.iter().for_each(|line| self.count_error_code(Some(row), line));
    }

    /// Moves the counts of all codes that may be user data to the code `OTHER`.
    pub(crate) fn merge_custom_error_codes(&mut self) {
        for (code, by_command) in std::mem::take(&mut self.errors) {
            let known = SERVER_CODES.split(' ').find(|known| *known == code);
            let counts = self.errors.entry(known.unwrap_or("OTHER").to_owned()).or_default();
            by_command
                .into_iter()
                .for_each(|(row, count)| *counts.entry(row).or_default() += count);
        }
    }
}
