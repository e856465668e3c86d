//! `CONFIG GET` and `CONFIG SET` on a configuration value: pattern lookup, and all-or-nothing
//! updates.
//!
//! This module is pure: the command handler passes in the arguments and publishes the result. Error
//! messages follow Redis 7.2.

use std::io;

use eagle_shard::glob;

use super::{
    Config,
    format::DirectiveError,
    table::{self, ConfigField, DirectiveSpec, TABLE},
};

/// Why `CONFIG SET` failed. It displays as the error line after `ERR `.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigSetError {
    /// No directive has this name.
    #[error(
        "Unknown option or number of arguments for CONFIG SET - '{}'",
        String::from_utf8_lossy(.0)
    )]
    Unknown(Vec<u8>),
    /// The directive (named as given) rejected its value.
    #[error(
        "CONFIG SET failed (possibly related to argument '{name}') - {1}",
        name = String::from_utf8_lossy(.0)
    )]
    Rejected(Vec<u8>, SetFailure),
    /// It would change the users.
    #[error(transparent)]
    AuthorChanged(#[from] crate::acl::AuthorChanged),
}

/// Why a directive rejected its value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetFailure {
    /// It can only be set at startup.
    #[error("can't set immutable config")]
    Immutable,
    /// This client may not set it.
    #[error("can't set protected config")]
    Protected,
    /// It is given twice.
    #[error("duplicate parameter")]
    Duplicate,
    /// The value is invalid.
    #[error("{0}")]
    InvalidValue(DirectiveError),
    /// Listening on this port failed.
    #[error("Unable to listen on this port. Check server logs.")]
    Port,
    /// Binding to these addresses failed.
    #[error("Failed to bind to specified addresses.")]
    Bind,
    /// The TLS configuration is invalid.
    #[error("Unable to update TLS configuration. Check server logs.")]
    Tls,
    /// The TLS configuration for outgoing connections is invalid, with the reason.
    #[error("{0}")]
    OutgoingTls(String),
    /// That many clients would exceed the open file limit. Holds the possible maximum.
    #[error(
        "The operating system is not able to handle the specified number of clients, try with {0}"
    )]
    MaxClients(u32),
    /// The system rejected the OOM score.
    #[error("Failed to apply new oom_score_adj configuration, check server logs.")]
    OomScore,
    /// A system call failed with this error number.
    #[error("{}", super::rewrite::os_error_text(&io::Error::from_raw_os_error(*.0)))]
    System(i32),
}

impl Config {
    /// Returns a copy with all of these directives changed, or an error. `is_local` is whether the
    /// client is on this host.
    ///
    /// # Errors
    ///
    /// As in Redis, the error names the directive as the client wrote it, or in lower case if the
    /// value is invalid.
    pub fn with_changes(
        &self,
        pairs: &[(&[u8], &[u8])],
        is_local: bool,
    ) -> Result<Self, ConfigSetError> {
        let mut rows: Vec<&'static DirectiveSpec> = Vec::with_capacity(pairs.len());
        for (at, (name, _)) in pairs.iter().enumerate() {
            let reject = |failure| Err(ConfigSetError::Rejected(name.to_vec(), failure));
            let Some(row) = table::find(name) else {
                return Err(ConfigSetError::Unknown(name.to_vec()));
            };
            if row.protected && !self.enable_protected_configs.allows(is_local) {
                return reject(SetFailure::Protected);
            }
            if !row.is_mutable {
                return reject(SetFailure::Immutable);
            }
            // An alias counts as a different name, so both are set, in order.
            if pairs[..at].iter().any(|(earlier, _)| earlier.eq_ignore_ascii_case(name)) {
                return reject(SetFailure::Duplicate);
            }
            rows.push(row);
        }
        let mut changed = self.clone();
        for (row, (name, value)) in rows.iter().zip(pairs) {
            let reject = |error| {
                ConfigSetError::Rejected(name.to_ascii_lowercase(), SetFailure::InvalidValue(error))
            };
            row.set(&mut changed, value).map_err(reject)?;
        }
        // `check` rejects `replicaof` in a cluster. But there the cluster itself has set the node's
        // primary, so it is left out of the check.
        let primary = std::mem::take(&mut changed.replica.primary);
        changed.check().map_err(|(name, reason)| {
            ConfigSetError::Rejected(
                name.as_bytes().to_vec(),
                SetFailure::InvalidValue(DirectiveError::NotAvailable(reason)),
            )
        })?;
        changed.replica.primary = primary;
        if self.shared_password(pairs).is_some() {
            changed.acl = self.acl.clone();
        }
        Ok(changed)
    }

    /// The value of `requirepass` among these directives, if users are shared. The default user
    /// then gets it through Raft, and not from [`Self::with_changes`].
    pub(crate) fn shared_password<'a>(&self, pairs: &[(&[u8], &'a [u8])]) -> Option<&'a [u8]> {
        let pair = pairs.iter().find(|(name, _)| name.eq_ignore_ascii_case(b"requirepass"))?;
        self.cluster.shares_users().then_some(pair.1)
    }

    /// Whether the main thread must act on any of these directives, such as by opening a port,
    /// before the change is published.
    #[must_use]
    pub fn needs_runtime(pairs: &[(&[u8], &[u8])]) -> bool {
        pairs.iter().any(|(name, _)| table::find(name).is_some_and(|row| row.needs_runtime))
    }

    /// The names and values of the directives that match any pattern, each once. A literal name is
    /// echoed in the client's spelling. Matching is case-insensitive.
    #[must_use]
    pub fn get_matching(&self, patterns: &[&[u8]]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut found: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        let mut add = |name: &[u8], row: &DirectiveSpec| {
            if !found.iter().any(|(earlier, _)| earlier.eq_ignore_ascii_case(name)) {
                found.push((name.to_vec(), row.get(self)));
            }
        };
        for pattern in patterns {
            if !pattern.iter().any(|byte| b"*?[".contains(byte)) {
                if let Some(row) = table::find(pattern) {
                    add(pattern, row);
                }
                continue;
            }
            let matches =
                |name: &&str| glob::matches(pattern, name.as_bytes(), glob::MatchCase::Ignore);
            for row in TABLE.iter().filter(|row| !row.hidden) {
                for name in std::iter::once(row.name).chain(row.alias).filter(matches) {
                    add(name.as_bytes(), row);
                }
            }
        }
        found
    }

    /// The value of the named directive, as `CONFIG GET` shows it.
    ///
    /// # Panics
    ///
    /// If there is no such directive.
    #[must_use]
    pub fn value(&self, name: &str) -> String {
        let row = table::find(name.as_bytes()).expect("a directive of the table");
        String::from_utf8_lossy(&row.get(self)).into_owned()
    }

    /// The named directives that have no effect, for logging.
    #[must_use]
    pub fn inert_directives(names: &[&[u8]]) -> Vec<&'static str> {
        let is_inert = |row: &&DirectiveSpec| matches!(row.field, ConfigField::Inert);
        names
            .iter()
            .filter_map(|name| table::find(name))
            .filter(is_inert)
            .map(|row| row.name)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::AllowedClients, *};

    fn set(pairs: &[(&str, &str)]) -> Result<Config, String> {
        let pairs: Vec<(&[u8], &[u8])> =
            pairs.iter().map(|(a, b)| (a.as_bytes(), b.as_bytes())).collect();
        Config::default().with_changes(&pairs, true).map_err(|error| error.to_string())
    }

    #[test]
    fn several_pairs_change_all_or_none() {
        // An error in the second pair also discards the first.
        let changed = set(&[("timeout", "7"), ("MaxClients", "8")]).unwrap();
        assert_eq!((changed.timeout, changed.maxclients), (7, 8));
        let both =
            set(&[("hash-max-ziplist-value", "7"), ("hash-max-listpack-value", "8")]).unwrap();
        assert_eq!(both.hash_max_listpack_value, 8, "an alias is another name");
        assert!(set(&[("timeout", "7"), ("maxclients", "x")]).is_err());
    }

    #[test]
    fn errors_read_as_those_of_redis() {
        // Recorded from redis-server 7.0.15.
        for (pairs, message) in [
            (
                &[("maxclients", "0")][..],
                "CONFIG SET failed (possibly related to argument 'maxclients') - \
                 argument must be between 1 and 4294967295 inclusive",
            ),
            (&[("nosuch", "1")], "Unknown option or number of arguments for CONFIG SET - 'nosuch'"),
            (
                &[("databases", "3"), ("bogus", "1")],
                "CONFIG SET failed (possibly related to argument 'databases') - can't set \
                 immutable config",
            ),
            (
                &[("dbfilename", "other")],
                "CONFIG SET failed (possibly related to argument 'dbfilename') - can't set \
                 protected config",
            ),
            (
                &[("timeout", "x"), ("bogus", "1")],
                "Unknown option or number of arguments for CONFIG SET - 'bogus'",
            ),
            (
                &[("databases", "3")],
                "CONFIG SET failed (possibly related to argument 'databases') - can't set \
                 immutable config",
            ),
            (
                &[("hz", "10"), ("HZ", "10")],
                "CONFIG SET failed (possibly related to argument 'HZ') - duplicate parameter",
            ),
        ] {
            assert_eq!(set(pairs).unwrap_err(), message);
        }
    }

    #[test]
    fn protected_directives_need_permission() {
        // `local` allows clients on this host, `yes` all clients, and `no` none.
        let pair: &[(&[u8], &[u8])] = &[(b"dbfilename", b"other")];
        for (allowed, remote, local) in [
            (AllowedClients::No, false, false),
            (AllowedClients::Local, false, true),
            (AllowedClients::Yes, true, true),
        ] {
            let config = Config { enable_protected_configs: allowed, ..Config::default() };
            assert_eq!(config.with_changes(pair, false).is_ok(), remote);
            assert_eq!(config.with_changes(pair, true).is_ok(), local);
        }
    }

    #[test]
    fn patterns_and_names_find_directives_once() {
        // A literal name keeps its case, an alias counts as a different name, and there are no
        // duplicates.
        let found = Config::default().get_matching(&[
            b"HZ",
            b"hz",
            b"*-max-ziplist-VALUE",
            b"nosuch",
            b"*exit-on-panic",
        ]);
        let names: Vec<_> = found.iter().map(|(name, _)| str::from_utf8(name).unwrap()).collect();
        assert_eq!(names, ["HZ", "hash-max-ziplist-value", "zset-max-ziplist-value"]);
        assert_eq!(found[0].1, b"10");
        assert_eq!(
            Config::default().get_matching(&[b"use-exit-on-panic"]).len(),
            1,
            "a hidden directive matches its exact name"
        );
    }

    #[test]
    fn the_longest_node_timeout_fits_in_a_deadline() {
        // Leases end at a time in microseconds.
        let mut config = Config::default();
        config.cluster.node_timeout_ms = i64::MAX.unsigned_abs();
        assert!(config.failover_timeout_ms() < u64::MAX / 2_000);
    }
}
