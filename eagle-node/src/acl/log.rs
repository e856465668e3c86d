//! The log of denied commands and logins, for `ACL LOG`. All threads share it.
//!
//! A repeat within a minute increments an existing entry. As in Redis, only the ten newest entries
//! are searched for a match, so a client that is denied repeatedly costs little.

use std::collections::VecDeque;

/// Identical denials within this many milliseconds share one entry.
const GROUPING_WINDOW_MS: u64 = 60_000;
/// How many of the newest entries are searched for a match.
const GROUPING_SCAN_MAX: usize = 10;

/// The number of denial reasons.
pub const REASON_COUNT: usize = 6;

/// Why something was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenialReason {
    /// No permission for the command.
    Command,
    /// No permission for a key.
    Key,
    /// No permission for a channel.
    Channel,
    /// The password was wrong, or the user is disabled.
    Auth,
    /// No permission for a database.
    Database,
    /// A client's certificate names no enabled user.
    Certificate,
}

impl DenialReason {
    /// The name in the `ACL LOG` reply.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
            Self::Auth => "auth",
            Self::Database => "database",
            Self::Certificate => "tls-cert",
        }
    }
}

/// The context in which the denied command was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenialContext {
    /// Outside transactions and scripts.
    TopLevel,
    /// Between `MULTI` and `EXEC`.
    Transaction,
    /// In a script or a function.
    Script,
}

impl DenialContext {
    /// The name in the `ACL LOG` reply.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::TopLevel => "toplevel",
            Self::Transaction => "multi",
            Self::Script => "lua",
        }
    }
}

/// One denial, or a group of identical ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclLogEntry {
    /// The number of occurrences.
    pub count: u64,
    /// Why it was denied.
    pub reason: DenialReason,
    /// The context of the command.
    pub context: DenialContext,
    /// The command, key or channel.
    pub object: Vec<u8>,
    /// The name of the user.
    pub user: Vec<u8>,
    /// The client of the latest occurrence, in `CLIENT LIST` format.
    pub client: Vec<u8>,
    /// The log sets it: one more than that of the entry before.
    pub id: u64,
    /// The first occurrence, in Unix milliseconds.
    pub created_ms: u64,
    /// The latest occurrence, in Unix milliseconds.
    pub updated_ms: u64,
}

impl AclLogEntry {
    fn is_same(&self, other: &Self) -> bool {
        (self.reason, self.context) == (other.reason, other.context)
            && self.updated_ms.abs_diff(other.updated_ms) <= GROUPING_WINDOW_MS
            && self.object == other.object
            && self.user == other.user
    }

    /// Merges a matching entry into this one.
    fn merge(&mut self, other: Self) {
        self.count += other.count;
        if other.updated_ms >= self.updated_ms {
            (self.updated_ms, self.client) = (other.updated_ms, other.client);
        }
    }
}

/// Maximum bytes stored of a key, user name or client line, since an entry outlives its client.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// The entries, newest first.
#[derive(Clone, Debug, Default)]
pub struct AclLog {
    entries: VecDeque<AclLogEntry>,
    next_id: u64,
}

impl AclLog {
    /// Records a denial, retaining at most `len_max` entries.
    pub fn record(&mut self, mut entry: AclLogEntry, len_max: usize) {
        for text in [&mut entry.object, &mut entry.user, &mut entry.client] {
            text.truncate(TEXT_BYTES_MAX);
            text.shrink_to_fit();
        }
        let same = self
            .entries
            .iter()
            .take(GROUPING_SCAN_MAX)
            .position(|existing| existing.is_same(&entry));
        match same.and_then(|at| self.entries.remove(at)) {
            Some(mut existing) => {
                existing.merge(entry);
                self.entries.push_front(existing);
            }
            None => {
                self.entries.push_front(AclLogEntry { id: self.next_id, ..entry });
                self.next_id += 1;
                self.entries.truncate(len_max);
            }
        }
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// Its newest entries, newest first.
    #[must_use]
    pub fn newest(&self, count: usize) -> Vec<AclLogEntry> {
        self.entries.iter().take(count).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(id: u64, object: &str, at_ms: u64) -> AclLogEntry {
        let (reason, user, client) =
            (DenialReason::Key, b"a".to_vec(), format!("id={id}").into_bytes());
        AclLogEntry {
            count: 1,
            reason,
            context: DenialContext::TopLevel,
            object: object.into(),
            user,
            client,
            id,
            created_ms: at_ms,
            updated_ms: at_ms,
        }
    }

    fn summarize(entries: &[AclLogEntry]) -> Vec<(u64, u64, String)> {
        entries
            .iter()
            .map(|entry| (entry.id, entry.count, String::from_utf8_lossy(&entry.object).into()))
            .collect()
    }

    #[test]
    fn repeated_denials_share_one_entry() {
        // A group keeps its first ID and moves to the front. After a minute a repeat gets a new
        // entry. IDs have no gaps, and the length limit holds.
        let mut log = AclLog::default();
        for (id, object, at_ms) in
            [(0, "x", 0), (1, "y", 5), (2, "x", 10), (3, "y", 70_000), (4, "z", 70_001)]
        {
            log.record(entry(id, object, at_ms), 3);
        }
        assert_eq!(
            summarize(&log.newest(9)),
            [(3, 1, "z".into()), (2, 1, "y".into()), (0, 2, "x".into())]
        );
        assert_eq!(log.newest(9)[2].client, b"id=2");
    }
}
