//! Replays another server's commands, from its replication stream or its AOF.
//!
//! An error normally means that the data here has diverged from that server's. This module lists
//! the errors that do not, and implements `skip-unknown`: unknown commands are skipped, and a known
//! command on a skipped key must leave the other keys as they are on that server.

use std::collections::BTreeMap;

use eagle_resp::{OwnedArgs, encode};
use eagle_shard::{
    command::args::is_keyword, persistence::replica_mark::SET_REPLICA_MARK, rdb, types::TYPES,
    user_data::UserData,
};

use super::{
    CommandPipeline, PipelineError,
    search_commands::{self, SearchCommand, UNKNOWN_INDEX},
};
use crate::{
    client::request_parser::{iter_args, split_args},
    core::transaction::multi::{stream_batch, stream_parts::PartList},
    origin::CoreId,
    table::{self, FoundCommand},
};

/// Commands that may fail with `skip-unknown`: their key or payload may be of an unknown
/// type.
const TOLERATED_IF_SKIPPING: [(&str, &str); 4] = [
    ("RENAME", "ERR no such key"),
    ("RENAMENX", "ERR no such key"),
    ("RESTORE", "ERR Bad data format"),
    ("RESTORE-ASKING", "ERR Bad data format"),
];

/// `RESTORE` reports an unsupported value of a later RDB version as a wrong version.
const REFUSED_PAYLOAD: [(&str, &str); 2] = [("RESTORE", "ERR"), ("RESTORE-ASKING", "ERR")];

/// The error and the warning for a key that Redis protects from eviction.
pub(crate) const BLESS_REFUSED: &str = "EagleDB cannot protect a key from eviction (BLESS). Set \
    'maxmemory-policy noeviction', or drop the protection with 'skip-unknown yes'";
pub(crate) const BLESS_DROPPED: &str =
    "EagleDB has no BLESS, so an eviction policy treats such keys like all others";

/// The state for replaying commands over a pipeline, which is a client connection to a core of this
/// node. It numbers its requests from 1, and `tolerated_errors` lists those that may fail.
#[derive(Debug)]
pub(super) struct ReplayState {
    skips_unknown: bool,
    /// `BLESS` is skipped.
    drops_bless: bool,
    has_dropped_bless: bool,
    /// Counts of skipped commands, by name.
    skipped_counts: BTreeMap<String, u64>,
    /// The argument of the last `SELECT`.
    db: Vec<u8>,
    is_in_transaction: bool,
    /// The requests become a batch, so none is sent before the last.
    pub(super) is_in_batch: bool,
}

impl ReplayState {
    pub(super) fn new(skips_unknown: bool) -> Self {
        let db = b"0".to_vec();
        Self {
            skips_unknown,
            drops_bless: false,
            has_dropped_bless: false,
            skipped_counts: BTreeMap::new(),
            db,
            is_in_transaction: false,
            is_in_batch: false,
        }
    }
}

impl CommandPipeline {
    /// Sets whether commands that this node lacks are skipped. `BLESS` is also skipped if the node
    /// evicts no keys.
    pub(crate) fn set_skip_rules(&mut self, skips_unknown: bool, may_evict: bool) {
        self.replay.drops_bless = skips_unknown || !may_evict;
        self.replay.skips_unknown = skips_unknown;
    }

    /// Ignores all errors that begin like one of these.
    pub(crate) fn tolerate_always(&self, starts: &'static [&'static str]) {
        self.replies.lock().always_tolerated = starts;
    }

    /// Buffers commands of the primary as one transaction ([`stream_batch`]), after a flush.
    pub(crate) fn replay_batch<'r>(
        &mut self,
        requests: impl Iterator<Item = (&'r [u8], Option<CoreId>)>,
        count: usize,
    ) -> Result<(), PipelineError> {
        debug_assert!(self.out.is_empty(), "earlier requests were flushed");
        self.replay.is_in_batch = true;
        let mut parts = PartList::default();
        for (request, shard) in requests {
            let start = self.out.len();
            self.replay(request)?;
            parts.add(shard, start..self.out.len());
        }
        self.replay.is_in_batch = false;
        // All of them may have been skipped.
        if !self.out.is_empty() {
            stream_batch::wrap(&mut self.out, count, &parts);
        }
        Ok(())
    }

    /// Sends a command that another server has executed.
    pub(crate) fn replay(&mut self, request: &[u8]) -> Result<(), PipelineError> {
        let Some(name) = iter_args(request).next() else { return Ok(()) };
        if self.replay.drops_bless && is_keyword(name, "BLESS") {
            if !std::mem::replace(&mut self.replay.has_dropped_bless, true) {
                tracing::warn!("Commands that bless keys are left out. {BLESS_DROPPED}");
            }
            return Ok(());
        }
        // Only the commands of modules are translated or may fail, and their names have a dot.
        if !self.replay.skips_unknown && !name.contains(&b'.') {
            return self.send(request);
        }
        let argv = split_args(request);
        // Redis Search replicates changes of indexes under internal command names.
        if let Some(command) = search_commands::translate(&argv)
            && (command.definitions.refused.is_empty() || self.replay.skips_unknown)
        {
            return self.replay_search_command(name, &command);
        }
        if !self.replay.skips_unknown || name == SET_REPLICA_MARK.name.as_bytes() {
            return self.send_tolerating(request, name, &[]);
        }
        let args: OwnedArgs = argv.iter().copied().take(2).collect();
        if matches!(table::find(args.as_args()), FoundCommand::Unknown) {
            self.count_skipped(name);
            return Ok(());
        }
        let mut tolerated = &TOLERATED_IF_SKIPPING[..];
        match argv[..] {
            [_] if is_keyword(name, "MULTI") => self.replay.is_in_transaction = true,
            [_] if is_keyword(name, "EXEC") => self.replay.is_in_transaction = false,
            [_, db] if is_keyword(name, "SELECT") => self.replay.db = db.to_vec(),
            [_, key, _, payload, ..] if is_restore(name) => {
                if let Some(refused) = rdb::payload_refusal(key, payload) {
                    tracing::warn!("Left out (skip-unknown): {refused}");
                    tolerated = &REFUSED_PAYLOAD;
                }
            }
            _ => {}
        }
        let Some((key, db)) = overwritten_key(&argv, &self.replay.db) else {
            return self.send_tolerating(request, name, tolerated);
        };
        // The old value is deleted even if the new one was skipped.
        let mut before = vec![encode(&[b"DEL", key])];
        if db != self.replay.db {
            before.insert(0, encode(&[b"SELECT", db]));
            before.push(encode(&[b"SELECT", &self.replay.db]));
        }
        let needs_transaction = !self.replay.is_in_transaction && !self.replay.is_in_batch;
        if needs_transaction {
            self.send(&encode(&[b"MULTI"]))?;
        }
        before.iter().try_for_each(|request| self.send(request))?;
        self.send_tolerating(request, name, tolerated)?;
        if needs_transaction { self.send(&encode(&[b"EXEC"])) } else { Ok(()) }
    }

    /// With `skip-unknown`, an index that is *refused* (EagleDB cannot create it) is skipped, and
    /// so are its later changes.
    fn replay_search_command(
        &mut self,
        name: &[u8],
        translated: &SearchCommand,
    ) -> Result<(), PipelineError> {
        let (definitions, skips_unknown) = (&translated.definitions, self.replay.skips_unknown);
        if !definitions.refused.is_empty()
            || skips_unknown && definitions.commands.iter().any(search_commands::is_refused_index)
        {
            self.count_skipped(name);
            return Ok(());
        }
        let tolerated = [translated.tolerated_error, skips_unknown.then_some(UNKNOWN_INDEX)];
        definitions.commands.iter().try_for_each(|command| {
            let tolerated = tolerated.into_iter().flatten().map(|start| (self.sent + 1, start));
            self.replies.lock().tolerated_errors.extend(tolerated);
            self.send(&encode(&command.as_args().iter().collect::<Vec<_>>()))
        })
    }

    /// Counts of skipped commands, by name.
    pub(crate) fn skipped_counts(&self) -> BTreeMap<String, u64> {
        self.replay.skipped_counts.clone()
    }

    fn count_skipped(&mut self, name: &[u8]) {
        let name = format!("command {}", name.escape_ascii());
        if !self.replay.skipped_counts.contains_key(&name) {
            tracing::warn!("The {name} is unknown, and is left out from now on (skip-unknown)");
        }
        *self.replay.skipped_counts.entry(name).or_insert(0) += 1;
    }

    /// Sends a request that may fail with the error that a data type or `others` lists for its
    /// name.
    fn send_tolerating(
        &mut self,
        request: &[u8],
        name: &[u8],
        others: &[(&str, &'static str)],
    ) -> Result<(), PipelineError> {
        let of_types = TYPES.iter().flat_map(|data_type| data_type.propagated_errors);
        if let Some((_, line)) = of_types.chain(others).find(|(known, _)| is_keyword(name, known)) {
            self.replies.lock().tolerated_errors.push_back((self.sent + 1, line));
        }
        self.send(request)
    }
}

/// The error reply to a request, with its cause and remedy where the reply lacks them.
pub(super) fn explain_error(argv: &[&[u8]], line: &str) -> String {
    let line = hide_arguments(argv, line);
    match *argv {
        [name, ..] if is_keyword(name, "BLESS") => BLESS_REFUSED.to_owned(),
        [name, key, _, payload, ..] if is_restore(name) => rdb::payload_refusal(key, payload)
            .map_or_else(|| line.clone(), |refused| format!("{line}: {refused}")),
        _ => line,
    }
}

/// Treats an error as user data from the first of its words that repeats an argument.
fn hide_arguments(argv: &[&[u8]], line: &str) -> String {
    /// An error may truncate a long argument.
    const COMPARED_BYTES_MAX: usize = 32;
    let is_in_word = |at: usize| line.as_bytes().get(at).is_some_and(u8::is_ascii_alphanumeric);
    let repeats = |at: usize, arg: &[u8]| {
        let start = &arg[..arg.len().min(COMPARED_BYTES_MAX)];
        !arg.is_empty()
            && line.as_bytes()[at..].starts_with(start)
            && (start.len() < arg.len() || !is_in_word(at + arg.len()))
    };
    // An argument that is not plain text has changed on its way into the line.
    let is_altered = |arg: &&[u8]| !arg.iter().all(|byte| (b' '..=b'~').contains(byte));
    let first_quote = line.find(" '").filter(|_| argv.iter().any(is_altered)).map(|at| at + 1);
    let mut starts = line.char_indices().skip(1).map(|(at, _)| at).filter(|at| !is_in_word(at - 1));
    let is_data =
        |at: &usize| Some(*at) == first_quote || argv.iter().skip(1).any(|arg| repeats(*at, arg));
    match starts.find(is_data) {
        Some(at) => format!("{}{}", &line[..at], UserData(&line[at..])),
        None => line.to_owned(),
    }
}

/// The key that a command overwrites with a value of any type, and its database. `db` is the
/// selected database.
fn overwritten_key<'a>(argv: &[&'a [u8]], db: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let replaces = |options: &[&[u8]]| options.iter().any(|arg| is_keyword(arg, "REPLACE"));
    match *argv {
        [name, from, to] if is_keyword(name, "RENAME") => (from != to).then_some((to, db)),
        [name, _, to, ref options @ ..] if is_keyword(name, "COPY") && replaces(options) => {
            let named = options.windows(2).rfind(|pair| is_keyword(pair[0], "DB"));
            Some((to, named.map_or(db, |pair| pair[1])))
        }
        [name, key, _, _, ref options @ ..] if replaces(options) => {
            is_restore(name).then_some((key, db))
        }
        _ => None,
    }
}

fn is_restore(name: &[u8]) -> bool {
    is_keyword(name, "RESTORE") || is_keyword(name, "RESTORE-ASKING")
}
