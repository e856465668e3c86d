//! What the clients of a world have seen, round by round.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use eagle_resp::RespValue;
use eagle_shard::spec::CommandFlags;

use crate::{
    RuleResult,
    operation::{CellOperation, RequestForm},
    oracle::replies::{self, PermittedFailure},
};

/// An operation with its outcome.
#[derive(Clone, Debug)]
pub(crate) struct OperationRecord {
    pub operation: CellOperation,
    /// Operations of one connection take effect in the order of their `sequence`.
    pub connection: Option<u32>,
    pub sequence: u32,
    /// It took effect between these two times.
    pub sent: u64,
    pub ended: u64,
    /// When its client gave it up. It has probably not run later than that.
    pub abandoned: u64,
    /// `None` if no reply arrived.
    pub result: Option<RespValue>,
    /// It may not have run at all.
    pub is_optional: bool,
    /// If it has not run, neither have the later operations of its connection.
    pub ends_prefix: bool,
    /// It was found blocked at `sent`, so none of its keys had anything for it then.
    pub was_blocked: bool,
    /// The test has sent `CLIENT UNBLOCK` for it, or its client has left.
    pub was_unblocked: bool,
}

impl OperationRecord {
    /// An operation that is not part of a pipeline.
    pub(crate) fn single(
        operation: CellOperation,
        (sent, ended): (u64, u64),
        result: RespValue,
    ) -> Self {
        let (connection, sequence, is_optional, ends_prefix, was_blocked) = Default::default();
        let result = Some(result);
        Self {
            operation,
            connection,
            sequence,
            sent,
            ended,
            abandoned: u64::MAX,
            result,
            is_optional,
            ends_prefix,
            was_blocked,
            was_unblocked: false,
        }
    }
}

/// A fault that may lose acknowledged writes. Each cell returns to a state that it has had.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PermittedLoss {
    /// That state has all writes that were acknowledged before this time.
    pub kept_before: u64,
    /// It has none that were sent after this time.
    pub lost_after: u64,
    /// A time at which no server was running.
    pub at: u64,
}

/// The messages of each channel.
pub(crate) type ChannelMessages = BTreeMap<Vec<u8>, Vec<Vec<u8>>>;

/// A period with faults, at whose end all is quiet and audited. The wall clock stands still in it.
#[derive(Debug, Default)]
pub(crate) struct RoundHistory {
    pub wall_ms: u64,
    pub permits: BTreeSet<PermittedFailure>,
    pub records: Vec<OperationRecord>,
    pub losses: Vec<PermittedLoss>,
    /// What a subscriber got, if one stayed connected.
    pub heard: Option<ChannelMessages>,
    /// The node that its last event has hit.
    pub last_victim: Option<usize>,
    /// What was done to the servers, and when.
    pub trace: Vec<(u64, String)>,
}

impl RoundHistory {
    pub(crate) fn may_disconnect(&self) -> bool {
        self.permits.contains(&PermittedFailure::Outage)
            || self.permits.contains(&PermittedFailure::Disconnect)
    }

    /// Whether some shards may be unable to store a write.
    pub(crate) fn may_lack_storage(&self) -> bool {
        self.permits.contains(&PermittedFailure::DiskError)
            || self.permits.contains(&PermittedFailure::NoMemory)
    }

    /// Without a fault, only a concurrent write of another client aborts a transaction.
    pub(crate) fn check_abort(&self, record: &OperationRecord) -> RuleResult {
        let is_cause = |other: &OperationRecord| {
            other.operation.cell.is_none_or(|cell| Some(cell) == record.operation.cell)
                && !other.operation.is_read
                && other.connection != record.connection
                && other.sent <= record.ended
                && other.ended >= record.sent
        };
        let is_aborted =
            record.operation.form == RequestForm::Watched && record.result == Some(RespValue::Null);
        match is_aborted && self.permits.is_empty() && !self.records.iter().any(is_cause) {
            true => Err(format!("an abort without a cause: {record}")),
            false => Ok(()),
        }
    }

    /// Removes the commands that were refused, which must have changed nothing.
    ///
    /// Fails if the round does not permit a refusal, or if it splits a transaction.
    pub(crate) fn without_refusals(
        &self,
        mut record: OperationRecord,
    ) -> RuleResult<Option<OperationRecord>> {
        let Some(result) = &record.result else {
            return Ok((!record.operation.is_read).then_some(record));
        };
        let Some(refused) = replies::first_refusal(result) else {
            if *result == RespValue::Null && record.operation.form == RequestForm::Watched {
                return Ok(None);
            }
            let has_timed_out =
                record.operation.may_block() && replies::parts(result) == [RespValue::Null];
            // A server that stops ends the wait too.
            let may_end = record.was_unblocked || self.permits.contains(&PermittedFailure::Outage);
            if has_timed_out && record.operation.blocks_forever() && !may_end {
                return Err(format!("a command does not block: {record}"));
            }
            // A timeout waits for no sync or replica, so it may show a removal that is then lost.
            let may_be_early = self.permits.contains(&PermittedFailure::Outage)
                && !record.was_blocked
                && !record.operation.commands[0].has_word("GROUP");
            if has_timed_out && may_be_early {
                return Ok(None);
            }
            return Ok(Some(record));
        };
        // `DEBUG` needs confirmed users, for which a transaction does not wait.
        let is_unconfirmed = replies::show(refused).contains("not caught up with the shared users")
            && record.operation.commands.iter().any(|command| command.has_word("DEBUG"));
        if is_unconfirmed && record.operation.is_read {
            return Ok(None);
        }
        if !replies::refusal(refused).is_some_and(|permit| self.permits.contains(&permit)) {
            return Err(format!("a refusal without a cause: {}\n{record}", replies::show(refused)));
        }
        // A flush that cannot store the definitions has removed the keys (`damage.md`).
        if record.operation.cell.is_none() && replies::show(refused).contains("definitions of") {
            return Ok(Some(OperationRecord { result: None, ..record }));
        }
        let executed = record.operation.commands.iter().zip(replies::parts(result));
        let executed = executed.filter(|(_, reply)| !matches!(reply, RespValue::Error(_)));
        let (commands, results): (Vec<_>, Vec<_>) =
            executed.map(|(command, reply)| (command.clone(), reply.clone())).unzip();
        if commands.iter().all(|command| command.spec.flags.contains(CommandFlags::READONLY))
            || record.operation.is_read
        {
            return Ok(None);
        }
        let has_written = commands.iter().any(|command| command.spec.writes());
        let is_damaged = matches!(refused, RespValue::Error(line) if line.starts_with(b"IOERR"));
        if has_written && !(is_damaged && self.permits.contains(&PermittedFailure::Damage)) {
            return Err(format!("a transaction ran in part: {}\n{record}", replies::show(refused)));
        }
        record.operation = record.operation.for_model().with_commands(commands);
        record.result = Some(RespValue::Array(results));
        Ok(Some(record))
    }
}

impl fmt::Display for OperationRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let connection = self.connection.map_or("-".into(), |id| id.to_string());
        let result = self.result.as_ref().map_or("no reply".into(), replies::show);
        let Self { sent, ended, operation, .. } = self;
        write!(f, "{sent} {ended} #{connection} {:.1500} => {result:.1500}", operation.to_string())
    }
}

impl fmt::Display for RoundHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "== round at {} ms, with {:?} {:?}", self.wall_ms, self.permits, self.losses)?;
        let traces = self.trace.iter().map(|(at, text)| ((*at, 0), format!("{at} {text}")));
        let records = self.records.iter().map(|it| ((it.sent, it.sequence), it.to_string()));
        let mut lines: Vec<_> = traces.chain(records).collect();
        lines.sort();
        lines.iter().try_for_each(|(_, line)| writeln!(f, "{line}"))
    }
}
