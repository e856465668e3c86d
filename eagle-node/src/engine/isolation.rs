//! The isolation rule: **nobody changes a key that another has locked, or reads one that another
//! has locked exclusively.**
//!
//! Keys change in [`ShardEngine::execute`] and [`ShardEngine::run_removals`]. All builds assert the
//! rule in both: for the keys that a command names, and for all changes that the shard records.
//!
//! | who uses keys | how it keeps the rule |
//! | --- | --- |
//! | a client's request | it waits in the lock table |
//! | a local or direct transaction | it begins with free keys, and locks them before it yields |
//! | a woken client | it waits until all its keys on the shard are free (`core::blocked::serving`) |
//! | expiry, eviction | they skip locked keys (`removals`) |
//! | `PFCOUNT` | it stores its estimate only if nobody else has locked the key |
//! | expiry on a writable replica | it retries a locked key at the next tick |
//! | a rule of a time series | its command locks the linked keys, or waits until no key is locked |
//! | `FT.DROPINDEX DD` | its slices skip locked documents, and its end locks all keys |
//! | the drop of a temporary index | it skips locked documents |
//! | replication, import, slot migration and cleanup | they send requests, as clients do |
//! | `MIGRATE` | it locks its keys, and its job uses them in that command's name |
//! | compaction, tiering, the scrub, the indexing of documents | they change no value |
//! | a snapshot | its cut locks all keys, and it reads records that never change |
//! | recovery | it ends before the first request |
//! | `DEBUG` | it is exempt, so that it can inspect a server whose locks hang |

use eagle_shard::{keyspace::change::EventClass, spec::CommandFlags};

use crate::{
    engine::{
        ShardEngine,
        request::{RequestContext, RequestScope},
    },
    origin::{ClientId, NO_CLIENT},
};

impl ShardEngine {
    /// Asserts the rule for a command that has just run. A malformed one fails without locks.
    pub(super) fn assert_is_isolated(
        &self,
        client: Option<ClientId>,
        context: &RequestContext<'_>,
        reply_type: Option<&u8>,
    ) {
        let spec = context.meta.spec;
        // A job, and the transaction of a sliced removal, have another ID than the lock's holder.
        let is_delegate = context.meta.scope == RequestScope::Job
            || client.is_some_and(|(_, conn)| conn.index == NO_CLIENT.index && conn != NO_CLIENT);
        // The node's other writes only delete.
        let is_debug_populate = client.is_none() && spec.flags.contains(CommandFlags::DENYOOM);
        if is_delegate || is_debug_populate {
            return;
        }
        let client =
            client.or(self.replication.enclosing_transaction).or(Some((self.id, NO_CLIENT)));
        let is_excluded = |key| self.locks.excludes(client, spec.writes(), key);
        assert!(
            reply_type == Some(&b'-') || !context.key_hashes(self.hash_seed).any(is_excluded),
            "{} has used a key that another has locked",
            spec.name
        );
        self.assert_changes_are_isolated(client);
    }

    /// Asserts the rule for the pending changes, which a client or nobody has made.
    pub(super) fn assert_changes_are_isolated(&self, client: Option<ClientId>) {
        for change in self.shard.changes().iter() {
            let key = self.shard.key(change.key).hashed.hash.raw();
            assert!(
                !change.event.class.intersects(EventClass::CHANGE | EventClass::INTERNAL)
                    || !self.locks.excludes(client, true, key),
                "{:?} has changed a key that another has locked",
                change.event
            );
        }
    }
}
