//! Closes idle clients after `timeout` seconds. The log names the client and the directive, because
//! some client libraries exit the process when a connection closes.

use super::{Session, StopReason};
use crate::{
    config::Config,
    engine::durability::commit_gate::DurableWatermarks,
    origin::{self, TurnTime},
};

/// Maximum log lines per minute, since a whole connection pool can become idle at once.
const LOG_LINES_MAX: u64 = 10;
const MINUTE_US: u64 = 60_000_000;

/// Counts the idle clients that a core has closed in the current minute, to rate-limit the log.
#[derive(Debug, Default)]
pub(crate) struct IdleTracker {
    minute: u64,
    closed: u64,
}

impl IdleTracker {
    /// Whether a client should be closed as idle. If so, logs it.
    ///
    /// Clients that wait for a reply, replicas, subscribers and `MONITOR` clients are never idle.
    /// As in Redis, a client that does not read its replies is idle.
    pub(crate) fn check_idle(
        &mut self,
        session: &mut Session,
        config: &Config,
        watermarks: DurableWatermarks,
        now: TurnTime,
    ) -> bool {
        let idle_s = now.mono_us.saturating_sub(session.activity.active_us) / 1_000_000;
        let waits = session.replies.has_pending()
            || session.stop_reason != StopReason::None
            || session.lists.is_backlogged
            || session.is_in_transaction()
            || session.replies.awaits_durability(watermarks);
        // If a long wait has just ended, its reply has yet to be sent, which resets the idle time.
        let was_waiting = std::mem::replace(&mut session.activity.was_waiting, waits);
        // A client that redirects invalidations stays: their receiver would not learn of their end.
        let is_idle = config.timeout > 0
            && idle_s > u64::from(config.timeout)
            && !waits
            && !was_waiting
            && !session.is_monitor()
            && !session.is_subscriber()
            && session.tracking.as_ref().is_none_or(|tracking| tracking.redirect.is_none())
            && !session.is_replica()
            && !session.options.source.is_replayed();
        if is_idle {
            self.log(session, config.timeout, now);
        }
        is_idle
    }

    #[cold]
    fn log(&mut self, session: &Session, timeout_s: u32, now: TurnTime) {
        let minute = now.mono_us / MINUTE_US;
        if minute != self.minute {
            let suppressed = self.closed.saturating_sub(LOG_LINES_MAX);
            if suppressed > 0 {
                tracing::info!("{suppressed} more idle clients were closed");
            }
            *self = Self { minute, closed: 0 };
        }
        self.closed += 1;
        if self.closed <= LOG_LINES_MAX {
            tracing::info!(
                "Closed idle client id={} addr={} name={} user={}: it sent nothing for {timeout_s} \
                 s (directive 'timeout'; 0 keeps idle clients)",
                session.id,
                origin::remote_address(&session.peer),
                String::from_utf8_lossy(&session.identity.name),
                String::from_utf8_lossy(session.user.name()),
            );
        }
    }
}
