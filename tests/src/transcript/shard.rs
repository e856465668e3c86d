//! A transcript target that is an in-process shard, with a simulated clock and no sockets or node.

use std::{sync::Arc, time::Duration};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    command::{
        self,
        lookup::Lookup,
        refusal::{self, Named},
    },
    shard::{Shard, ShardConfig},
};

use super::Target;

/// The initial clock time, a day in 2023.
const BEGIN: UnixMs = UnixMs(1_700_000_000_000);

/// Index definition commands, which a node normally handles, and whether each replies with a
/// number.
const DEFINE: [(&str, bool); 10] = [
    ("ft.create", false),
    ("ft._createifnx", false),
    ("ft.alter", false),
    ("ft.dropindex", false),
    ("ft.aliasadd", false),
    ("ft.aliasupdate", false),
    ("ft.aliasdel", false),
    ("ft.dictadd", true),
    ("ft.dictdel", true),
    ("ft.synupdate", false),
];

/// A shard with one connection.
pub struct ShardTarget {
    config: ShardConfig,
    shard: Shard,
    lookup: Lookup,
    now: UnixMs,
    db: DbId,
    protocol: Protocol,
}

impl ShardTarget {
    /// Creates a shard with this configuration.
    #[must_use]
    pub fn new(config: ShardConfig) -> Self {
        Self {
            shard: empty(&config),
            config,
            lookup: Lookup::new(command::rows()),
            now: BEGIN,
            db: DbId(0),
            protocol: Protocol::Resp2,
        }
    }

    fn dispatch(&mut self, request: &OwnedArgs, out: &mut Vec<u8>) {
        let args = request.as_args();
        let mut reply = Reply::new(out, self.protocol);
        let defines = |(name, _): &&(&str, bool)| args[0].eq_ignore_ascii_case(name.as_bytes());
        if let Some((name, replies_number)) = DEFINE.iter().find(defines) {
            return self.define(name, *replies_number, args, &mut reply);
        }
        let spec = match refusal::find(&self.lookup, args) {
            Named::Row(spec) => spec,
            Named::Unknown => return reply.error_bytes(&refusal::unknown_command(args)),
            Named::UnknownSubcommand(container) => {
                return reply.error_bytes(&refusal::unknown_subcommand(container, args));
            }
        };
        if let Err(error) = refusal::check_arity(spec, args) {
            let mut line = String::new();
            error.write(&mut line);
            return reply.error_line(&line);
        }
        let (db, now) = (self.db, self.now);
        self.shard.execute(&mut Call { spec, args, db, now, first: None, reply });
        self.shard.end_indexing();
    }

    fn define(&mut self, name: &str, replies_number: bool, args: Args<'_>, reply: &mut Reply<'_>) {
        let words: OwnedArgs =
            std::iter::once(name.as_bytes()).chain(args.iter().skip(1)).collect();
        match self.shard.catalog().after(words.as_args()) {
            Err(line) => reply.error_line(&line),
            Ok((next, number)) => {
                self.shard.follow_catalog(&Arc::new(next), false);
                if replies_number { reply.integer(number) } else { reply.simple("OK") }
            }
        }
    }
}

fn empty(config: &ShardConfig) -> Shard {
    Shard::new(config.clone()).expect("memory for a small shard")
}

impl Target for ShardTarget {
    fn fresh(&mut self) {
        self.shard = empty(&self.config);
        (self.now, self.db, self.protocol) = (BEGIN, DbId(0), Protocol::Resp2);
    }

    fn protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    fn database(&mut self, db: u16) {
        self.db = DbId(db);
    }

    fn advance(&mut self, by: Duration) {
        self.now.0 += u64::try_from(by.as_millis()).expect("a transcript is short");
    }

    fn ask(&mut self, request: &OwnedArgs) -> Vec<u8> {
        let mut out = Vec::new();
        self.dispatch(request, &mut out);
        self.shard.check().expect("the shard is consistent after every command");
        out
    }
}
