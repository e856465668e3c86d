//! A transcript target that is an in-process shard, with a simulated clock and no sockets or node.

use std::{sync::Arc, time::Duration};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{
    call::{Call, DbId, UnixMs},
    command::{
        self,
        lookup::SpecLookup,
        request_check::{self, ResolvedCommand},
    },
    shard::{Shard, ShardConfig},
};

use super::TranscriptTarget;

/// The initial clock time, a day in 2023.
const START_TIME: UnixMs = UnixMs(1_700_000_000_000);

/// Index definition commands, which a node normally handles, and whether each replies with a
/// number.
const DEFINITION_COMMANDS: [(&str, bool); 10] = [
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
    lookup: SpecLookup,
    now: UnixMs,
    db: DbId,
    protocol: Protocol,
}

impl ShardTarget {
    /// Creates a shard with this configuration.
    #[must_use]
    pub fn new(config: ShardConfig) -> Self {
        Self {
            shard: empty_shard(&config),
            config,
            lookup: SpecLookup::new(command::all_commands()),
            now: START_TIME,
            db: DbId(0),
            protocol: Protocol::Resp2,
        }
    }

    fn dispatch(&mut self, request: &OwnedArgs, out: &mut Vec<u8>) {
        let args = request.as_args();
        let mut reply = Reply::new(out, self.protocol);
        let defines = |(name, _): &&(&str, bool)| args[0].eq_ignore_ascii_case(name.as_bytes());
        if let Some((name, replies_number)) = DEFINITION_COMMANDS.iter().find(defines) {
            return self.apply_definition(name, *replies_number, args, &mut reply);
        }
        let spec = match request_check::resolve_command(&self.lookup, args) {
            ResolvedCommand::Known(spec) => spec,
            ResolvedCommand::Unknown => {
                return reply.error_bytes(&request_check::unknown_command(args));
            }
            ResolvedCommand::UnknownSubcommand(container) => {
                return reply.error_bytes(&request_check::unknown_subcommand(container, args));
            }
        };
        if let Err(error) = request_check::check_arity(spec, args) {
            let mut line = String::new();
            error.write(&mut line);
            return reply.error_line(&line);
        }
        let (db, now) = (self.db, self.now);
        self.shard.execute(&mut Call {
            spec,
            args,
            db,
            now,
            first_key_hash: None,
            sources: &[],
            reply,
        });
        self.shard.index_at_turn_end();
    }

    fn apply_definition(
        &mut self,
        name: &str,
        replies_number: bool,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) {
        let command: OwnedArgs =
            std::iter::once(name.as_bytes()).chain(args.iter().skip(1)).collect();
        match self.shard.catalog().with_command(command.as_args()) {
            Err(line) => reply.error_line(&line),
            Ok((next, number)) => {
                self.shard.set_catalog(&Arc::new(next), false);
                if replies_number { reply.integer(number) } else { reply.simple("OK") }
            }
        }
    }
}

fn empty_shard(config: &ShardConfig) -> Shard {
    Shard::new(config.clone()).expect("memory for a small shard")
}

impl TranscriptTarget for ShardTarget {
    const IS_IN_PROCESS: bool = true;

    fn reset(&mut self) {
        self.shard = empty_shard(&self.config);
        (self.now, self.db, self.protocol) = (START_TIME, DbId(0), Protocol::Resp2);
    }

    fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    fn select_db(&mut self, db: u16) {
        self.db = DbId(db);
    }

    fn advance(&mut self, by: Duration) {
        self.now.0 += u64::try_from(by.as_millis()).expect("a transcript is short");
    }

    fn request(&mut self, request: &OwnedArgs) -> Vec<u8> {
        let mut out = Vec::new();
        self.dispatch(request, &mut out);
        self.shard.check().expect("the shard is consistent after every command");
        out
    }
}
