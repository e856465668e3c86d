//! The transaction state of a session, as the rest of the core queries and updates it.

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    call::{DbId, UnixMs},
    memory::admission::WriteRefusal,
    slot::SlotId,
    spec::{CommandFlags, CommandSpec, CommandTraits},
};

use super::{ExecStage, MultiState};
use crate::{
    acl::log::DenialContext,
    core::{
        connection::Session,
        locks::LockedKeys,
        transaction::{key_analysis::KeyScope, plan::builder::PlanBuilder},
    },
    engine::request::{ReplyUse, RequestScope, SlotCheck},
    origin::TurnTime,
};

impl Session {
    /// The requests that it has queued for `EXEC`, if they may write.
    pub(crate) fn queued_writes(&self) -> Option<&PlanBuilder> {
        Some(&self.transaction.as_ref()?.contents).filter(|it| it.write_command.is_some())
    }

    /// `MULTI`: starts queueing requests.
    pub(crate) fn begin_multi(&mut self) {
        let is_asking = self.next_slot_check().is_asking();
        // A typical transaction fits, without growing these buffers several times.
        let requests = Vec::with_capacity(512);
        let keys = OwnedArgs::from_parts(Vec::with_capacity(128), Vec::with_capacity(8));
        let mut transaction = MultiState { requests, is_asking, ..MultiState::default() };
        transaction.contents.keys = keys;
        self.transaction = Some(Box::new(transaction));
    }

    #[inline]
    fn exec_stage(&self) -> Option<ExecStage> {
        Some(self.transaction.as_ref()?.stage)
    }

    /// Whether it runs a batch of the primary's stream.
    #[inline]
    pub(crate) fn runs_stream_batch(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.is_stream_batch())
    }

    /// Whether requests are being queued for `EXEC`.
    #[inline]
    pub(crate) fn is_queueing_multi(&self) -> bool {
        self.exec_stage() == Some(ExecStage::Queueing)
    }

    /// The database in which its next command will run, also if that is queued.
    #[inline]
    pub(crate) fn db_of_next_command(&self) -> DbId {
        let queued = self.transaction.as_ref().filter(|it| it.stage == ExecStage::Queueing);
        queued.and_then(|transaction| transaction.selected_db).unwrap_or(self.db)
    }

    /// Whether any queued request writes.
    pub(crate) fn has_queued_writes(&self) -> bool {
        self.transaction
            .as_ref()
            .is_some_and(|transaction| transaction.contents.write_command.is_some())
    }

    /// Whether queued requests may remove all keys.
    pub(crate) fn may_flush(&self) -> bool {
        let transaction = self.transaction.as_ref();
        transaction.is_some_and(|queued| {
            queued.contents.scope == KeyScope::All && queued.contents.write_command.is_some()
        })
    }

    /// The number of queued requests, if there is a transaction.
    pub(crate) fn queued_count(&self) -> Option<usize> {
        self.transaction.as_ref().map(|transaction| transaction.contents.count)
    }

    /// The keys of the queued requests, if there is a transaction.
    pub(crate) fn queued_keys(&self) -> Option<Args<'_>> {
        self.transaction.as_ref().map(|transaction| transaction.contents.keys.as_args())
    }

    /// Whether a queued shard channel is in another slot than the other channels and the keys.
    pub(crate) fn has_cross_slot_channel(&self) -> bool {
        let checked = self.transaction.as_ref().filter(|_| self.slot_check != SlotCheck::Unchecked);
        checked.is_some_and(|queued| {
            queued.channel_slots.split_first().is_some_and(|(slot, others)| {
                let key = queued.contents.keys.as_args().get(0).map(SlotId::of);
                others.iter().chain(&key).any(|other| other != slot)
            })
        })
    }

    /// Whether its transaction may use keys of a slot that is being imported.
    pub(crate) fn is_asking_in_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.is_asking)
    }

    /// The context of its command in the ACL log.
    pub(crate) fn acl_context(&self) -> DenialContext {
        match &self.transaction {
            _ if self.script.is_some() => DenialContext::Script,
            Some(transaction) if !transaction.contents.is_single_command() => {
                DenialContext::Transaction
            }
            _ => DenialContext::TopLevel,
        }
    }

    /// Whether it is running a transaction or script, which must run to completion.
    #[inline]
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.script.is_some() || self.exec_stage() >= Some(ExecStage::Running)
    }

    /// Whether its transaction has run, and waits until all shards have *prepared*: made their
    /// parts of its two-phase commit durable.
    #[inline]
    pub(crate) fn is_preparing(&self) -> bool {
        self.exec_stage() == Some(ExecStage::Preparing)
    }

    /// Whether the keys of its next command are already locked: by its transaction or script, or by
    /// the command that this session works for.
    #[inline]
    pub(crate) fn keys_are_locked(&self) -> bool {
        self.is_in_transaction() || self.acts_for_lock_holder()
    }

    /// Whether its transaction is known to have a single `PUBLISH`.
    pub(crate) fn publishes_once(&self) -> bool {
        self.transaction.as_ref().is_some_and(|it| it.is_exec() && it.publishers == 1)
    }

    /// The scope of its next command.
    #[inline]
    pub(crate) fn scope(&self) -> RequestScope {
        if self.is_in_transaction() {
            RequestScope::Transaction
        } else if self.acts_for_lock_holder() {
            RequestScope::Job
        } else {
            RequestScope::Command
        }
    }

    /// When its running transaction or script started.
    pub(crate) fn as_of(&mut self, now: TurnTime) -> UnixMs {
        let script = self.script.as_ref().map(|script| script.start_unix_ms);
        match &mut self.transaction {
            Some(transaction) if script.is_none() || !transaction.contents.is_single_command() => {
                *transaction.transaction_time.get_or_insert(now.unix)
            }
            _ => script.unwrap_or(UnixMs(0)),
        }
    }

    /// Chooses the reply of `TIME`. `unix_us` is what the clock shows. A transaction or script
    /// keeps its first reply. As in Redis, the time advances again once a script is busy, so that
    /// one which waits for a time ends.
    pub(crate) fn time_reply(&mut self, unix_us: u64) -> u64 {
        let is_busy = self.script.as_ref().is_some_and(|script| script.busy_guard.is_some());
        let kept = match (&mut self.transaction, &mut self.script) {
            (Some(transaction), _) if !transaction.contents.is_single_command() => {
                &mut transaction.time_reply
            }
            (_, Some(script)) => &mut script.time_reply,
            _ => return unix_us,
        };
        kept.take_if(|_| is_busy);
        *kept.get_or_insert(unix_us)
    }

    /// Suppresses the reply after that of `EXEC`, if a transaction is running.
    pub(crate) fn skip_reply_after_exec(&mut self) -> bool {
        let is_running = self.is_in_transaction();
        self.transaction
            .as_mut()
            .filter(|_| is_running)
            .map(|transaction| transaction.skips_next_reply = true)
            .is_some()
    }

    /// Whether it has started a transaction or script that may write.
    pub(crate) fn has_started_writing(&self) -> bool {
        match (&self.transaction, &self.script) {
            (Some(transaction), _) => {
                transaction.stage != ExecStage::Queueing
                    && transaction.contents.write_command.is_some()
            }
            (None, Some(script)) => !script.is_read_only,
            (None, None) => false,
        }
    }

    /// Whether its transaction has locked keys, for which others may wait.
    pub(crate) fn holds_transaction_locks(&self) -> bool {
        self.locks().is_some_and(LockedKeys::has_keys)
    }

    /// Whether it is running a transaction or script that started on a primary. That runs to
    /// completion if the server becomes a replica, so that nothing is left half done.
    pub(crate) fn started_on_primary(&self) -> bool {
        self.script.as_ref().is_some_and(|script| script.started_on_primary)
            || self.transaction.as_ref().is_some_and(|transaction| {
                transaction.stage == ExecStage::Running && transaction.started_on_primary
            })
    }

    /// Whether its running transaction started with too few replicas. `None` if it has none.
    pub(crate) fn transaction_write_refusal(&self) -> Option<Option<&'static str>> {
        let transaction = self.transaction.as_ref().filter(|_| self.is_executing_exec_queue());
        transaction.map(|transaction| transaction.write_refusal)
    }

    /// Records the flags that a queued script declares.
    pub(crate) fn queue_declared_flags(&mut self, flags: CommandFlags) {
        if let Some(transaction) = &mut self.transaction {
            transaction.contents.any_flags |= flags;
        }
    }

    /// How `maxmemory` stood when its running `EXEC` started. `None` if it runs none.
    pub(crate) fn exec_admission(&self) -> Option<Result<(), WriteRefusal>> {
        let exec =
            self.transaction.as_ref().filter(|it| it.is_exec() && self.is_in_transaction())?;
        Some(exec.memory_error.map_or(Ok(()), Err))
    }

    /// Who gets the reply to its next command.
    #[inline]
    pub(crate) fn reply_use(&self) -> ReplyUse {
        match &self.script {
            None if self.options.source.is_replayed() => ReplyUse::Discarded,
            None => ReplyUse::Client,
            Some(_) if self.may_stop_script() => ReplyUse::Script,
            Some(_) => ReplyUse::WritingScript,
        }
    }

    /// Whether its next requests come from a running transaction.
    #[inline]
    pub(crate) fn is_executing_exec_queue(&self) -> bool {
        self.exec_stage() == Some(ExecStage::Running)
    }

    /// Whether `MONITOR` shows this request only when its transaction ends. As in Redis, `EXEC`
    /// follows the commands that it runs.
    pub(crate) fn defer_monitor_line(&mut self, spec: &CommandSpec, args: Args<'_>) -> bool {
        match &mut self.transaction {
            Some(transaction) if spec.traits.contains(CommandTraits::MONITOR_LAST) => {
                args.iter().for_each(|arg| transaction.exec_for_monitor.push(arg));
                true
            }
            _ => false,
        }
    }

    /// Records that a request was refused. If it was to be queued, `EXEC` runs nothing.
    pub(crate) fn flag_transaction_dirty(&mut self) {
        if let Some(transaction) = &mut self.transaction
            && transaction.stage == ExecStage::Queueing
        {
            transaction.is_dirty = true;
        }
    }

    /// The locks of its running transaction.
    pub(crate) fn locks(&self) -> Option<&LockedKeys> {
        self.transaction.as_ref()?.locks.as_ref()
    }
}
