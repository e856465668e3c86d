//! Core lending: while a core's thread sleeps, another thread borrows the core to serve its own
//! requests.
//!
//! ```text
//!  by message   A: request ─▶ wakes B ─▶ sleeps          B: serves ─▶ response ─▶ wakes A
//!  by lending   A: request ─▶ borrows core B ─▶ serves ─▶ response ─▶ continues        B stays asleep
//! ```
//!
//! Waking a thread costs more than ten small commands, so the requesting thread runs the core
//! instead.
//!
//! The whole core is lent, not just its shard, because locks, blocked clients, the commit gate
//! (which holds replies until they are durable) and the replication stream belong to the shard as
//! much as its keys do. So a borrowed *turn* is an ordinary iteration of the event loop, also with
//! persistence and replicas, and transactions need not know about lending.
//!
//! Invariant: a borrower never starts requests of the lender's clients or runs their scripts. Those
//! are left to the lender's own thread, like timers, sockets and files. `runtime::lending` passes
//! cores between threads.

use eagle_resp::Args;
use eagle_shard::{
    call::DbId,
    spec::{CommandFlags, CommandGroup, CommandRoute, CommandSpec, MultiKeyPlan, TimeClass},
};

use crate::{
    core::{
        BATCH_MAX, Core,
        dispatch::paths::ExecutionPath,
        event::{CoreActions, CoreEvent},
        rpc::message::PeerMessage,
    },
    engine::request::{PeerRequest, RequestKind, RequestScope},
    origin::{CoreId, TurnTime},
};

/// The maximum requests, and their bytes, that a borrower serves at once.
const LIGHT_MESSAGE_REQUESTS_MAX: usize = 4 * BATCH_MAX;
const LIGHT_MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Any command on a single value of up to this size is short.
const SMALL_VALUE_BYTES: usize = 16 << 10;

/// Whether a data command is short regardless of its values.
#[inline]
fn is_always_short(spec: &CommandSpec) -> bool {
    spec.flags.contains(CommandFlags::FAST)
        || matches!(spec.route, CommandRoute::Split(_))
        || spec.time_class == TimeClass::Constant
}

/// Whether another thread may run a data command on this core. That thread's other clients must not
/// wait for a slow command on a shard that they do not use.
#[inline]
pub(super) fn is_short_on(core: &Core, spec: &CommandSpec, db: DbId, args: Args<'_>) -> bool {
    let is_small = |key| core.engine.shard.is_key_within(db, core.hash_key(key), SMALL_VALUE_BYTES);
    is_always_short(spec)
        || spec.route == CommandRoute::Keys(MultiKeyPlan::Single)
            && spec.first_key(args).and_then(|index| args.get(index)).is_some_and(is_small)
}

impl PeerMessage {
    /// Whether serving it takes about as long as waking a thread, or longer.
    pub(crate) fn outlasts_a_wakeup(&self) -> bool {
        // The core that forwards the primary's stream limits the rate of a replica.
        let is_replayed = |request: &PeerRequest| request.meta.source.is_replayed();
        self.requests.len() > BATCH_MAX || self.requests.get(1).is_some_and(is_replayed)
    }

    /// Whether its requests may all be short, and are so few that the borrower's clients may wait
    /// for them.
    #[must_use]
    pub fn is_light(&self) -> bool {
        self.requests.len() <= LIGHT_MESSAGE_REQUESTS_MAX
            && self.request_bytes() <= LIGHT_MESSAGE_BYTES_MAX
            && self.responses.is_empty()
            && self.order_notices.is_empty()
            && self.slowlog_parts.is_empty()
            && self.events.is_empty()
            && self.requests.iter().all(|request| request.is_short() || request.depends_on_value())
    }
}

impl PeerRequest {
    /// Whether the size of one value decides how long it takes.
    fn depends_on_value(&self) -> bool {
        self.kind == RequestKind::Run
            && self.shipped.is_none()
            && self.meta.spec.route == CommandRoute::Keys(MultiKeyPlan::Single)
    }

    /// Whether it is normally served quickly, and by the shard alone.
    fn is_short(&self) -> bool {
        let spec = self.meta.spec;
        match self.kind {
            _ if self.shipped.is_some() => false,
            // Such calls come in sequence, and other clients wait for the locks meanwhile.
            RequestKind::RunLocked if self.meta.scope != RequestScope::Part => {
                !spec.keys.is_empty()
            }
            RequestKind::Run | RequestKind::TryLockAndRun(_) | RequestKind::RunLocked => {
                is_always_short(spec)
            }
            RequestKind::RunOnAnyKey => self.search.as_ref().is_some_and(|part| part.is_short),
            RequestKind::NodeCommand => {
                spec.group == CommandGroup::Transactions || spec.time_class == TimeClass::Constant
            }
            RequestKind::BlockOnKeys(_)
            | RequestKind::StopWaiting
            | RequestKind::Lock(_)
            | RequestKind::TryLock(_)
            | RequestKind::Unlock(_)
            | RequestKind::BeginTransaction
            | RequestKind::Prepare
            | RequestKind::Unwatch => true,
            _ => false,
        }
    }
}

impl Core {
    /// Whether another thread may call [`Self::serve_as_borrower`] with this light message now.
    #[must_use]
    pub fn may_be_lent_for(&self, message: &PeerMessage) -> bool {
        self.may_be_lent()
            && message.requests.iter().all(|request| {
                request.is_short()
                    || is_short_on(self, request.meta.spec, request.meta.db, message.args(request))
            })
    }

    /// Whether another thread may borrow it now.
    #[must_use]
    pub fn may_be_lent(&self) -> bool {
        // A borrower that unlocks keys serves the requests that wait for them.
        let mut waiting = self.engine.locks.waiting();
        ExecutionPath::Lend.core_obstacle(self).is_none()
            && waiting.len() <= BATCH_MAX
            && waiting.all(PeerRequest::is_short)
    }

    /// Runs a borrowed turn, which serves a [light](PeerMessage::is_light) message.
    ///
    /// Returns false if the core needs its own thread now: for its clients, a timer, or for
    /// `actions` other than messages and the replication stream.
    pub fn serve_as_borrower(
        &mut self,
        from: CoreId,
        message: Box<PeerMessage>,
        now: TurnTime,
        actions: &mut CoreActions,
    ) -> bool {
        debug_assert!(message.is_light() && !self.is_on_borrower_thread);
        let due_us = self.next_deadline_us();
        self.is_on_borrower_thread = true;
        self.metrics.stats.lent_turns += 1;
        self.step(CoreEvent::Message { from, message }, now, actions);
        // Otherwise the core's own thread finishes the turn.
        let may_sleep = !self.has_local_work() && end_borrowed_turn(self, due_us, now, actions);
        self.metrics.timing.suspend();
        self.is_on_borrower_thread = false;
        may_sleep
    }
}

/// Ends a turn on another core's thread. Returns false if the core needs its own thread now, which
/// sleeps until `due_us` at the latest.
pub(super) fn end_borrowed_turn(
    core: &mut Core,
    due_us: Option<u64>,
    now: TurnTime,
    actions: &mut CoreActions,
) -> bool {
    core.refresh_replica_gate();
    core.update_write_stall(now);
    core.notify_auto_removals();
    core.commit_and_flush(now, actions);
    !core.has_work()
        && core.next_deadline_us().unwrap_or(u64::MAX) >= due_us.unwrap_or(u64::MAX)
        && !actions.need_own_thread()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        config::Config,
        core::CoreConfig,
        origin::{ConnId, PeerAddr},
        shared::SharedState,
    };

    const CLIENT: ConnId = ConnId { index: 0, generation: 0 };
    const NOW: TurnTime =
        TurnTime { mono_us: 1, unix: eagle_shard::call::UnixMs(1), unix_sub_us: 0 };

    /// Two cores with a client each. The first borrows the second.
    struct CorePair {
        cores: [Core; 2],
        /// A key of the second core.
        key: String,
    }

    impl CorePair {
        fn new() -> Self {
            let shared = Arc::new(SharedState::new(Config::default(), 2, 0, 0));
            let cores = [0, 1].map(|id| {
                let small = CoreConfig::small(id, 2);
                let config = CoreConfig { peer_credit: 256, message_bytes_max: 1 << 20, ..small };
                let mut core = Core::new(&config, shared.clone()).expect("memory for a shard");
                let peer = PeerAddr::Unix { path: String::new() };
                let accepted = CoreEvent::Accepted { conn: CLIENT, peer, fd: 0 };
                core.step(accepted, NOW, &mut CoreActions::default());
                core.end_turn(NOW, &mut CoreActions::default());
                core
            });
            let key = (0..).map(|n| format!("k{n}")).find(|key| cores[1].owns_key(key.as_bytes()));
            Self { cores, key: key.expect("each shard has keys") }
        }

        /// Runs a turn in which a core's client sends these lines. `KEY` stands for the key.
        fn send(&mut self, core: usize, lines: &str) -> CoreActions {
            let mut bytes = format!("{}\r\n", lines.replace("KEY", &self.key)).into_bytes();
            let (core, mut actions) = (&mut self.cores[core], CoreActions::default());
            core.step(CoreEvent::Received { conn: CLIENT, bytes: &mut bytes }, NOW, &mut actions);
            core.end_turn(NOW, &mut actions);
            actions
        }

        /// The first core borrows the second to serve its message, and handles the response.
        /// Returns whether the second may stay asleep, and the first core's next actions.
        fn borrow(&mut self, mut sent: CoreActions) -> (bool, CoreActions) {
            let (_, message) = sent.messages.pop().expect("a message");
            assert!(message.is_light() && self.cores[1].may_be_lent());
            let (mut lent, mut next) = (CoreActions::default(), CoreActions::default());
            let stays_asleep = self.cores[1].serve_as_borrower(CoreId(0), message, NOW, &mut lent);
            for (_, message) in lent.messages {
                self.cores[0].step(CoreEvent::Message { from: CoreId(1), message }, NOW, &mut next);
            }
            self.cores[0].end_turn(NOW, &mut next);
            (stays_asleep, next)
        }

        fn output(&mut self, core: usize) -> String {
            let (core, mut bytes) = (&mut self.cores[core], Vec::new());
            core.take_output(CLIENT, &mut bytes);
            core.step(
                CoreEvent::Sent { conn: CLIENT, bytes: bytes.len() },
                NOW,
                &mut CoreActions::default(),
            );
            core.end_turn(NOW, &mut CoreActions::default());
            String::from_utf8(bytes).expect("text")
        }
    }

    #[test]
    fn lender_stays_asleep_unless_its_client_is_unblocked() {
        // A plain write affects none of the lender's clients. A push unblocks one.
        let mut pair = CorePair::new();
        let sent = pair.send(0, "RPUSH KEY a\r\nLPOP KEY");
        assert!(pair.borrow(sent).0);
        assert_eq!(pair.output(0), ":1\r\n$1\r\na\r\n");
        pair.send(1, "BLPOP KEY 0");
        let sent = pair.send(0, "RPUSH KEY b");
        assert!(!pair.borrow(sent).0);
        pair.cores[1].end_turn(NOW, &mut CoreActions::default());
        assert!(pair.output(1).ends_with("$1\r\nb\r\n"));
    }

    #[test]
    fn a_borrower_runs_no_script_of_the_lender() {
        // The script waits for a key that the borrower's transaction has locked, and then unlocks.
        let mut pair = CorePair::new();
        let locks = pair.send(0, "MULTI\r\nINCR KEY\r\nEXEC");
        let (_, runs) = pair.borrow(locks);
        let (_, unlocks) = pair.borrow(runs);
        let mut waits = pair.send(1, "EVAL \"return redis.call('INCR', ARGV[1])\" 0 KEY");
        // The script may use any key, so it locks the first shard too.
        while let Some((_, message)) = waits.messages.pop() {
            let mut responses = CoreActions::default();
            pair.cores[0].step(
                CoreEvent::Message { from: CoreId(1), message },
                NOW,
                &mut responses,
            );
            pair.cores[0].end_turn(NOW, &mut responses);
            for (_, message) in responses.messages {
                pair.cores[1].step(
                    CoreEvent::Message { from: CoreId(0), message },
                    NOW,
                    &mut waits,
                );
            }
            pair.cores[1].end_turn(NOW, &mut waits);
        }
        assert!(!pair.borrow(unlocks).0);
        assert_eq!(
            pair.cores[1].stats().peer_requests_served,
            1,
            "only the borrower's INCR has run"
        );
        (0..2).for_each(|_| pair.cores[1].end_turn(NOW, &mut CoreActions::default()));
        assert_eq!(pair.output(1), ":2\r\n");
    }

    #[test]
    fn a_core_is_not_lent_while_long_work_waits_for_a_lock() {
        // The borrower's unlock would let it run.
        for (line, may_lend) in [("GET KEY", true), ("SORT KEY", false)] {
            let mut pair = CorePair::new();
            let locks = pair.send(0, "MULTI\r\nINCR KEY\r\nEXEC");
            pair.borrow(locks);
            pair.send(1, line);
            assert_eq!(pair.cores[1].may_be_lent(), may_lend, "{line}");
        }
    }

    #[test]
    fn the_size_of_a_value_decides_who_reads_all_of_it() {
        // The same request is served by a borrower for a short list, but not for a long one.
        for (items, may_lend) in [(10, true), (SMALL_VALUE_BYTES / 4, false)] {
            let mut pair = CorePair::new();
            pair.send(1, &format!("RPUSH KEY{}", " element".repeat(items)));
            pair.output(1);
            let (_, message) = pair.send(0, "LRANGE KEY 0 -1").messages.remove(0);
            assert!(message.is_light() && pair.cores[1].may_be_lent());
            assert_eq!(pair.cores[1].may_be_lent_for(&message), may_lend);
        }
    }

    #[test]
    fn long_work_is_left_to_the_core_itself() {
        // Commands that may read other keys, many commands, and many bytes.
        let many = "GET KEY\r\n".repeat(LIGHT_MESSAGE_REQUESTS_MAX + 1);
        let long = format!("SET KEY {}", "x".repeat(LIGHT_MESSAGE_BYTES_MAX));
        for (lines, is_light) in [
            ("SET KEY v", true),
            ("ZADD KEY 1 a", true),
            ("SORT KEY", false),
            ("keys *", false),
            (&many, false),
            (&long, false),
        ] {
            let (_, message) = CorePair::new().send(0, lines).messages.remove(0);
            assert_eq!(message.is_light(), is_light, "{lines:.20}");
        }
    }
}
