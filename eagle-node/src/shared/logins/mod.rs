//! The check of a login, which all ports share: the client ports, `sentinel-port` and the admin
//! port. So a guess counts towards the same limit wherever it is made.
//!
//! A core counts its own failures. The other threads share [`PortDenials`], which `INFO` adds to
//! the counts of the cores.

mod limiter;

use std::sync::{
    Arc, MutexGuard, PoisonError,
    atomic::{AtomicU64, Ordering},
};

pub(crate) use self::limiter::LoginLimiter;
use super::SharedState;
use crate::{
    acl::{
        AclUser,
        log::{AclLog, AclLogEntry, DenialContext, DenialReason},
    },
    audit::{self, AuditActor},
    config::Config,
    origin::{PeerAddr, TurnTime, local_address, remote_address},
};

/// Why a login is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginError {
    /// The password is wrong, or the user is unknown or disabled.
    WrongPassword,
    /// The address has failed too often as this user, so the password was not checked.
    LockedOut,
}

impl LoginError {
    /// The error reply of `AUTH`.
    pub(crate) fn line(self) -> &'static str {
        match self {
            Self::WrongPassword => "WRONGPASS invalid username-password pair or user is disabled.",
            Self::LockedOut => {
                "ERR too many failed authentications from this address, try again later"
            }
        }
    }

    /// Records it in the audit trail. `action` names the method, such as `AUTH`.
    pub(crate) fn audit(self, actor: &AuditActor, action: &str) {
        let code = if self == Self::LockedOut { "LOCKED" } else { "WRONGPASS" };
        audit::record_failed_login(actor, action, code);
    }
}

/// The failed logins at the ports that no core serves.
#[derive(Debug, Default)]
pub(crate) struct PortDenials {
    pub(crate) count: AtomicU64,
}

impl SharedState {
    /// The log of denied commands and logins.
    pub(crate) fn acl_log(&self) -> MutexGuard<'_, AclLog> {
        self.acl_log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks a login. `known` is the user that has this name, if there is one.
    pub(crate) fn check_login<'a>(
        &self,
        config: &Config,
        peer: &PeerAddr,
        [name, password]: [&[u8]; 2],
        known: Option<&'a Arc<AclUser>>,
        now: TurnTime,
    ) -> Result<&'a Arc<AclUser>, LoginError> {
        let (limiter, limit) = (&self.login_limiter, config.auth_failures_per_minute);
        if limiter.is_locked_out(peer, name, limit, now.mono_us) {
            return Err(LoginError::LockedOut);
        }
        if let Some(user) = known.filter(|user| user.accepts_password(password)) {
            return Ok(user);
        }
        limiter.record_failure(peer, [name, password], limit, now.mono_us);
        Err(LoginError::WrongPassword)
    }

    /// Checks a login at a port that no core serves, and records its failure. The audit trail gets
    /// the names of the port and of the action.
    pub(crate) fn check_port_login<'a>(
        &self,
        config: &'a Config,
        peer: &PeerAddr,
        [name, password]: [&[u8]; 2],
        (port, action): (&'static str, &str),
        now: TurnTime,
    ) -> Result<&'a Arc<AclUser>, LoginError> {
        let result = self.check_login(config, peer, [name, password], config.acl.user(name), now);
        if let Err(error) = result {
            self.port_denials.count.fetch_add(1, Ordering::Relaxed);
            let actor = AuditActor::of_peer(peer).with_claimed_user(name, &config.acl);
            error.audit(&actor.via(port), action);
        }
        if matches!(result, Err(LoginError::WrongPassword)) {
            let client = format!("addr={} laddr={}", remote_address(peer), local_address(peer));
            let entry = AclLogEntry {
                count: 1,
                reason: DenialReason::Auth,
                context: DenialContext::TopLevel,
                object: b"AUTH".to_vec(),
                user: name.to_vec(),
                client: client.into(),
                id: 0,
                created_ms: now.unix.0,
                updated_ms: now.unix.0,
            };
            let len_max = usize::try_from(config.acllog_max_len).unwrap_or(usize::MAX);
            self.acl_log().record(entry, len_max);
        }
        result
    }
}
