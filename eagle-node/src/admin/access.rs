//! Who may see what on the admin port. Numbers, states, paths and the addresses of servers are
//! public, because probes and Prometheus need them. All that a client chose, or that identifies a
//! client, needs a user who could read it with a command:
//!
//! | data | the user may run |
//! | --- | --- |
//! | the clients in events | `CLIENT LIST` and `SLOWLOG GET`: it has *admin rights* |
//! | key names and arguments, and error texts and codes, which may quote them | also one of [`KEY_LISTINGS`], on all keys of all databases |
//! | index names | also `FT._LIST` |
//!
//! Each request logs in by itself, with HTTP's Basic scheme (RFC 7617), so a change of a user
//! applies at once. Like a new connection, a request that does not log in has the default user if
//! that needs no password.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{call::DbId, search::IndexCatalog};

use crate::{
    acl::{AclUser, DEFAULT_USER, unconfirmed::UserCertainty},
    core::metrics::stats::StatsSnapshot,
    origin::{PeerAddr, TurnTime},
    shared::{SharedState, logins::LoginError},
    table::{self, CommandRow, FoundCommand},
};

/// The requests that make up admin rights.
const ADMIN_REQUESTS: [&str; 2] = ["client list", "slowlog get"];
/// The requests that give the names of all keys.
const KEY_LISTINGS: [&str; 3] = ["scan 0", "keys *", "sync"];

/// What a request may see, and why not more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdminAccess {
    /// The users are not loaded yet.
    Starting,
    /// It has not logged in.
    NoLogin,
    /// Its login was refused.
    Refused(LoginError),
    /// Its user lacks admin rights.
    NoAdmin,
    /// Its user has admin rights, but cannot list all keys.
    NoKeys,
    /// Its user could list all keys, but is provisional ([`crate::acl::login`]).
    Provisional,
    /// Its user has admin rights, and can list all keys.
    Keys {
        /// It can list the indexes too.
        lists_indexes: bool,
    },
}

impl AdminAccess {
    pub(crate) const FULL: Self = Self::Keys { lists_indexes: true };

    /// The access of a request with this `Authorization` header.
    pub(crate) fn of_request(
        shared: &SharedState,
        peer: &PeerAddr,
        authorization: Option<&[u8]>,
        now: TurnTime,
    ) -> Self {
        let (_, config) = shared.config();
        let default_user = config.acl.default_user();
        let without_login = match default_user.allows_passwordless_login() {
            true => Self::of_user(default_user),
            false => Self::NoLogin,
        };
        // On a server that is open to all, the header is meant for a proxy in front of it.
        let is_open = matches!(without_login, Self::FULL | Self::Provisional);
        let credentials = authorization.filter(|_| !is_open).and_then(basic_credentials);
        let Some([name, password]) = credentials else { return without_login };
        let login =
            shared.check_port_login(&config, peer, [&name, &password], ("admin-port", "AUTH"), now);
        login.map_or_else(Self::Refused, |user| Self::of_user(user))
    }

    fn of_user(user: &AclUser) -> Self {
        let no_indexes = IndexCatalog::default();
        let may_run = |row: &CommandRow, args: Args<'_>| {
            user.check(row, args, DbId(0), &no_indexes).is_ok()
                && (!user.is_provisional
                    || UserCertainty::required_by(row) == UserCertainty::Provisional)
        };
        let lists_keys = |row: &CommandRow, args: Args<'_>| user.may_read_all_keys(row, args);
        if !ADMIN_REQUESTS.iter().all(|request| passes(request, &may_run)) {
            Self::NoAdmin
        } else if !KEY_LISTINGS.iter().any(|request| passes(request, &lists_keys)) {
            Self::NoKeys
        } else if user.is_provisional {
            Self::Provisional
        } else {
            Self::Keys { lists_indexes: passes("ft._list", &may_run) }
        }
    }

    pub(super) fn shows_clients(self) -> bool {
        matches!(self, Self::NoKeys | Self::Provisional | Self::Keys { .. })
    }

    pub(super) fn shows_keys(self) -> bool {
        matches!(self, Self::Keys { .. })
    }

    /// Its name in `/health`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::NoLogin => "no_login",
            Self::Refused(LoginError::WrongPassword) => "wrong_password",
            Self::Refused(LoginError::LockedOut) => "locked_out",
            Self::NoAdmin => "no_admin",
            Self::NoKeys => "no_keys",
            Self::Provisional => "provisional",
            Self::Keys { .. } => "full",
        }
    }

    /// The status code and the reason with which key names are refused, if they are.
    pub(super) fn refusal(self) -> Option<(u16, &'static str)> {
        Some(match self {
            Self::Starting => (503, "Keys are not shown until the server has started."),
            Self::NoLogin => (401, "Log in as a user with admin rights to see keys and clients."),
            Self::Refused(LoginError::WrongPassword) => {
                (401, "The user name or the password is wrong, or the user is disabled.")
            }
            Self::Refused(LoginError::LockedOut) => {
                (429, "Too many logins from this address have failed. Try again later.")
            }
            Self::NoAdmin => (403, "This user may not run CLIENT LIST and SLOWLOG GET."),
            Self::NoKeys => (403, "This user may not list all keys of all databases."),
            Self::Provisional => {
                (503, "Keys are not shown until this node has caught up with the shared users.")
            }
            Self::Keys { .. } => return None,
        })
    }

    /// An error's text, which may quote a key or a secret in a URL, or a substitute for it.
    pub(super) fn error_text(self, text: &str) -> &str {
        if self.shows_keys() { text } else { "a login or the log shows the reason" }
    }

    /// Removes the names that it does not show.
    pub(super) fn redact(self, total: &mut StatsSnapshot) {
        if !self.shows_keys() {
            total.damaged_keys.iter_mut().for_each(|key| key.name = None);
            total.stats.merge_custom_error_codes();
        }
        if !self.shows_clients() {
            total.traffic.remove_names();
        }
        if self != Self::FULL {
            total.indexes.iter_mut().for_each(|index| index.name.clear());
        }
    }
}

/// Applies a check to a request that is given as words.
fn passes(request: &str, check: &dyn Fn(&CommandRow, Args<'_>) -> bool) -> bool {
    let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
    matches!(table::find(args.as_args()), FoundCommand::Command(row) if check(row, args.as_args()))
}

/// The user name and the password in a header of the Basic scheme. No name means the default user.
fn basic_credentials(header: &[u8]) -> Option<[Vec<u8>; 2]> {
    let (scheme, encoded) = header.split_at_checked("Basic ".len())?;
    let pair = STANDARD.decode(encoded.trim_ascii()).ok();
    let pair = pair.filter(|_| scheme.eq_ignore_ascii_case(b"Basic "))?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    let name = if colon == 0 { DEFAULT_USER } else { &pair[..colon] };
    Some([name.to_vec(), pair[colon + 1..].to_vec()])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use eagle_shard::DamagedKey;

    use super::*;
    use crate::{
        acl::{Acl, ChannelDefault},
        admin::{respond, tests::test_view},
        shared::{replication::backup::BackupStatus, status::events::EventKind},
    };

    fn access_of(rules: &str, is_provisional: bool) -> AdminAccess {
        let rules: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
        let mut acl = Acl::default().with_user(b"u", &rules, ChannelDefault::None).unwrap();
        acl.set_provisional(is_provisional);
        AdminAccess::of_user(acl.user(b"u").unwrap())
    }

    #[test]
    fn a_user_sees_only_what_its_commands_give_it() {
        // A listing of keys must be allowed by the same selector as the keys.
        let without_indexes = AdminAccess::Keys { lists_indexes: false };
        for (rules, access) in [
            ("~* +@all", AdminAccess::FULL),
            ("%R~* +@admin +ft._list", AdminAccess::FULL),
            ("~* +@all -ft._list", without_indexes),
            ("+client|list +slowlog|get (~* +scan)", without_indexes),
            ("~* +@all -@admin", AdminAccess::NoAdmin),
            ("~* +@all -slowlog", AdminAccess::NoAdmin),
            ("~app:* +@all", AdminAccess::NoKeys),
            ("%W~* +@all", AdminAccess::NoKeys),
            ("~* db=0 +@all", AdminAccess::NoKeys),
            ("~* +client +slowlog +get", AdminAccess::NoKeys),
            ("~app:* +@all (~* +get)", AdminAccess::NoKeys),
        ] {
            assert_eq!(access_of(rules, false), access, "{rules}");
        }
        assert_eq!(access_of("~* +@all", true), AdminAccess::Provisional);
        assert_eq!(access_of("~* +@read", true), AdminAccess::NoAdmin);
    }

    #[test]
    fn credentials_are_split_at_the_first_colon() {
        // A header of another scheme, or a malformed one, is no login.
        let parse = |header: &str| basic_credentials(header.as_bytes());
        let of = |pair: &str| parse(&format!("basic  {}", STANDARD.encode(pair)));
        assert_eq!(of("ida:a:b"), Some([b"ida".to_vec(), b"a:b".to_vec()]));
        assert_eq!(of(":ü"), Some([b"default".to_vec(), "ü".into()]));
        for malformed in [of("ida"), parse(""), parse("Basic !"), parse("Token YTpi")] {
            assert_eq!(malformed, None);
        }
    }

    #[test]
    fn the_texts_of_failures_are_withheld() {
        // Their existence is still reported. `ports.rs` of the server tests has the other names.
        let mut view = test_view(1);
        let key = DamagedKey { db: DbId(3), name: Some(b"secret-key".to_vec()), record: None };
        view.cores[0].metrics.as_mut().unwrap().damaged_keys.push(key);
        let shared = Arc::clone(&view.shared);
        shared.status.events.record(EventKind::Flush, 1, "FLUSHALL by secret-client");
        shared.status.events.record(EventKind::Warning, 1, "The import has failed at secret-key");
        let failed = BackupStatus { error: "secret-url".into(), ..BackupStatus::default() };
        shared.backup.update(|_| Ok::<_, ()>(failed.clone())).unwrap();
        for (access, secrets) in [
            (AdminAccess::NoLogin, 0),
            (AdminAccess::NoAdmin, 0),
            (AdminAccess::Provisional, 1),
            (AdminAccess::FULL, 4),
        ] {
            let body = respond("/health", Some(&view), access).body;
            assert_eq!(String::from_utf8_lossy(&body).matches("secret").count(), secrets);
            let health: serde_json::Value = serde_json::from_slice(&body).unwrap();
            assert!(health["damaged_keys"][0]["db"] == 3 && health["backup"]["error"].is_string());
        }
    }
}
