//! Writes to many keys, and the comparison of all members' keys. Most keys change at most once
//! around a failover, so a key that a rewind misses stays different.

use std::collections::BTreeSet;

use eagle_node::origin::ConnId;
use eagle_shard::{
    call::{DbId, UnixMs},
    command::{self, lookup::SpecLookup},
};

use crate::{
    raw_client::encode,
    serial::{KeyDigest, key_digests},
    sim::{
        STARTED_UNIX_MS, SimNode,
        group::{SimGroup, member::GroupMember},
    },
};

/// The number of keys per database and shard.
const KEYS: usize = 100;
/// The writes. `$1` and `$2` are keys, `$n` is a number, and `$d` is the other database.
const WRITES: [&str; 13] = [
    "SET $1 $n",
    "SET $1 $n PX $n",
    "APPEND $1 $n",
    "DEL $1",
    "PERSIST $1",
    "RENAME $1 $2",
    "MOVE $1 $d",
    "COPY $1 $2 DB $d REPLACE",
    "MSET $1 $n $2 $n",
    "MULTI;APPEND $1 $n;APPEND $2 $n;EXEC",
    "MULTI;DEL $1;RPUSH $1 $n $n;EXEC",
    "MULTI;DEL $1;HSET $1 $n $n;APPEND $2 $n;EXEC",
    "EVAL redis.call('set',KEYS[1],$n)redis.call('set',KEYS[2],$n) 2 $1 $2",
];

/// A client that stays with one member, and does not wait for replies.
#[derive(Clone, Debug, Default)]
pub(super) struct PipeliningWriter {
    /// Its connection, and the node's start count when it connected.
    conn: Option<((usize, ConnId), u64)>,
}

impl PipeliningWriter {
    /// Sends commands, which are separated by semicolons.
    pub(super) fn send(&mut self, member: &mut GroupMember, commands: &str) {
        let (sim, starts) = (&mut member.sim, member.starts);
        self.conn.take_if(|(conn, start)| *start != starts || sim.connection(*conn).closed);
        let core = sim.rng.usize(..sim.cores.len());
        let (conn, _) = *self.conn.get_or_insert_with(|| (sim.connect(core), starts));
        sim.clear_received(conn);
        for line in commands.split(';') {
            sim.send(conn, &encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
        }
    }

    /// Sends a random write. In a failover group its keys may be on different shards.
    pub(super) fn send_random(&mut self, member: &mut GroupMember, rng: &mut fastrand::Rng) {
        let (db, first) = (rng.u8(..2), rng.char('a'..='b'));
        let second = if member.is_in_group() { rng.char('a'..='b') } else { first };
        let write = WRITES[rng.usize(..WRITES.len())]
            .replace("$1", &format!("{{{first}}}{}", rng.usize(..KEYS)))
            .replace("$2", &format!("{{{second}}}{}", rng.usize(..KEYS)))
            .replace("$n", &rng.u32(1..4_000).to_string())
            .replace("$d", &(1 - db).to_string());
        self.send(member, &format!("SELECT {db};{write}"));
    }
}

/// All keys of a node, including those that have expired and are not deleted.
fn all_keys(sim: &mut SimNode, lookup: &SpecLookup) -> BTreeSet<KeyDigest> {
    let by_shard = sim.inspect_shards(|shard| {
        let databases = (0..shard.databases_used()).map(DbId);
        let keys = databases.flat_map(|db| key_digests(shard, db, UnixMs(STARTED_UNIX_MS), lookup));
        keys.collect::<Vec<_>>()
    });
    by_shard.into_iter().flatten().collect()
}

/// The keys in which replicas differ from the primary.
pub(super) fn differences(group: &mut SimGroup) -> BTreeSet<String> {
    let lookup = SpecLookup::new(command::all_commands());
    let all: Vec<_> = group.members.iter_mut().map(|of| all_keys(&mut of.sim, &lookup)).collect();
    let differences = all.iter().enumerate().flat_map(|(node, keys)| {
        keys.symmetric_difference(&all[group.primary()])
            .map(move |(db, key, ..)| format!("node {node}, db {db}: {}", key.escape_ascii()))
    });
    differences.collect()
}
