//! The log of denied commands and logins, for `ACL LOG`. Each core has its own log, newest first,
//! and the command merges them.
//!
//! A repeat within a minute increments an existing entry. As in Redis, only the ten newest entries
//! are searched for a match, so a client that is denied repeatedly costs little. The merge across
//! cores compares all entries.

use std::collections::VecDeque;

/// Identical denials within this many milliseconds share one entry.
const SAME_MS: u64 = 60_000;
/// How many of the newest entries are searched for a match.
const LOOKED_AT_MAX: usize = 10;

/// The number of denial reasons.
pub const REASONS: usize = 5;

/// Why something was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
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
}

impl Reason {
    /// The name in the `ACL LOG` reply.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
            Self::Auth => "auth",
            Self::Database => "database",
        }
    }
}

/// The context in which the denied command was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    /// Outside transactions and scripts.
    TopLevel,
    /// Between `MULTI` and `EXEC`.
    Transaction,
    /// In a script or a function.
    Script,
}

impl Context {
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
pub struct Entry {
    /// The number of occurrences.
    pub count: u64,
    /// Why it was denied.
    pub reason: Reason,
    /// The context of the command.
    pub context: Context,
    /// The command, key or channel.
    pub object: Vec<u8>,
    /// The name of the user.
    pub user: Vec<u8>,
    /// The client of the latest occurrence, in `CLIENT LIST` format.
    pub client: Vec<u8>,
    /// Unique on the node, increasing.
    pub id: u64,
    /// The first occurrence, in Unix milliseconds.
    pub created_ms: u64,
    /// The latest occurrence, in Unix milliseconds.
    pub updated_ms: u64,
}

impl Entry {
    fn is_same(&self, other: &Self) -> bool {
        (self.reason, self.context) == (other.reason, other.context)
            && self.updated_ms.abs_diff(other.updated_ms) <= SAME_MS
            && self.object == other.object
            && self.user == other.user
    }

    /// Merges a matching entry into this one.
    fn absorb(&mut self, other: Self) {
        self.count += other.count;
        if other.updated_ms >= self.updated_ms {
            (self.updated_ms, self.client) = (other.updated_ms, other.client);
        }
        if other.id < self.id {
            (self.id, self.created_ms) = (other.id, other.created_ms);
        }
    }
}

/// Maximum bytes stored of a key, user name or client line, since an entry outlives its client.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// A core's entries, newest first.
#[derive(Clone, Debug, Default)]
pub struct AclLog {
    entries: VecDeque<Entry>,
}

impl AclLog {
    /// Records a denial, retaining at most `len_max` entries.
    pub fn note(&mut self, mut entry: Entry, len_max: usize) {
        for text in [&mut entry.object, &mut entry.user, &mut entry.client] {
            text.truncate(TEXT_BYTES_MAX);
            text.shrink_to_fit();
        }
        let same = self.entries.iter().take(LOOKED_AT_MAX).position(|known| known.is_same(&entry));
        match same.and_then(|at| self.entries.remove(at)) {
            Some(mut known) => {
                known.absorb(entry);
                self.entries.push_front(known);
            }
            None => {
                self.entries.push_front(entry);
                self.entries.truncate(len_max);
            }
        }
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// Its entries, newest first.
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        self.entries.iter().cloned().collect()
    }
}

/// Merges the logs of all cores into at most `count` entries, newest first.
#[must_use]
pub fn merged(logs: Vec<Vec<Entry>>, count: usize) -> Vec<Entry> {
    let mut all: Vec<Entry> = Vec::new();
    for (nth, log) in logs.into_iter().enumerate() {
        for entry in log {
            // The entries of a single core are already grouped.
            match all.iter_mut().find(|known| nth > 0 && known.is_same(&entry)) {
                Some(known) => known.absorb(entry),
                None => all.push(entry),
            }
        }
    }
    all.sort_by_key(|entry| std::cmp::Reverse(entry.updated_ms));
    all.truncate(count);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(id: u64, object: &str, at_ms: u64) -> Entry {
        let (reason, user, client) = (Reason::Key, b"a".to_vec(), format!("id={id}").into_bytes());
        Entry {
            count: 1,
            reason,
            context: Context::TopLevel,
            object: object.into(),
            user,
            client,
            id,
            created_ms: at_ms,
            updated_ms: at_ms,
        }
    }

    fn shown(entries: &[Entry]) -> Vec<(u64, u64, String)> {
        entries
            .iter()
            .map(|entry| (entry.id, entry.count, String::from_utf8_lossy(&entry.object).into()))
            .collect()
    }

    #[test]
    fn what_happens_again_soon_is_counted() {
        // A group keeps its first ID and moves to the front. After a minute a repeat gets a new
        // entry. The length limit holds.
        let mut log = AclLog::default();
        for (id, object, at_ms) in
            [(0, "x", 0), (1, "y", 5), (2, "x", 10), (3, "y", 70_000), (4, "z", 70_001)]
        {
            log.note(entry(id, object, at_ms), 3);
        }
        assert_eq!(
            shown(&log.entries()),
            [(4, 1, "z".into()), (3, 1, "y".into()), (0, 2, "x".into())]
        );
        assert_eq!(log.entries()[2].client, b"id=2");
    }

    #[test]
    fn the_same_of_several_cores_is_one() {
        // The counts are added, and the timestamps span all occurrences.
        let logs = vec![
            vec![entry(1, "x", 5), entry(0, "y", 1)],
            vec![entry(3, "x", 9), entry(2, "z", 7)],
        ];
        let all = merged(logs, 2);
        assert_eq!(shown(&all), [(1, 2, "x".into()), (2, 1, "z".into())]);
        assert_eq!(
            (all[0].created_ms, all[0].updated_ms, &all[0].client[..]),
            (5, 9, &b"id=3"[..])
        );
    }
}
