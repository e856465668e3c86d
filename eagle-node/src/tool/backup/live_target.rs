//! `backup restore --into`: sends `RESTORE` commands to a live server, failover group or cluster.
//! It follows redirects, and waits for a failover. A dry run sends `EXISTS` instead.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ffi::OsString,
    io, thread,
    time::{Duration, Instant},
};

use clap::{ArgGroup, Args};
use eagle_resp::{OwnedArgs, RespValue, encode};
use eagle_shard::{
    command::args::is_keyword,
    glob::{self, MatchCase},
    rdb::snapshot::RdbKey,
    slot::SlotId,
};

use super::{
    ToolOutput, quote_argument,
    undo::{KeyVerdict, UndoScope},
};
use crate::{
    backup::error::BackupError,
    client::connection::ServerConnection,
    tool::target::{ConnectionArgs, TIMEOUT, TargetServer, check_reply, parse_address},
};

/// The options that name a server in place of `--into`.
const ADDRESS_OPTIONS: [&str; 4] = ["host", "client_port", "socket", "uri"];
/// The limits of a pipeline.
const BATCH_REQUESTS_MAX: usize = 500;
const BATCH_BYTES_MAX: usize = 4 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How many of the kept keys the report names, unless it is that of an undo.
const SHOWN_KEYS_MAX: usize = 10;

#[derive(Args)]
#[command(group = ArgGroup::new("server").arg("into").args(ADDRESS_OPTIONS).multiple(true))]
pub(super) struct TargetArgs {
    /// Puts the keys into this live server, group or cluster, as -h, -p, -s and -u do.
    #[arg(long, value_name = "HOST:PORT|URL", conflicts_with_all = ADDRESS_OPTIONS)]
    into: Option<String>,
    /// Only the keys that match this glob pattern, and no functions or indexes.
    #[arg(long = "match")]
    pattern: Option<OsString>,
    /// Replaces the keys and functions that exist there.
    #[arg(long)]
    replace: bool,
    /// Counts the keys that would be restored, replaced and kept, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Options for the temporary server in TMPDIR, such as '--tiering yes --maxmemory 1gb'.
    #[arg(long, value_name = "OPTIONS", default_value = "", allow_hyphen_values = true)]
    pub(super) server_options: String,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl TargetArgs {
    pub(super) fn matches(&self, key: &[u8]) -> bool {
        let pattern = self.pattern.as_ref();
        pattern.is_none_or(|it| glob::matches(it.as_encoded_bytes(), key, MatchCase::Sensitive))
    }
}

/// A `RESTORE` that has no final reply yet.
struct KeyRequest {
    key: Vec<u8>,
    bytes: Vec<u8>,
    /// The node of an `ASK` redirect.
    importer: Option<String>,
}

/// See the [module](self).
pub(super) struct LiveTarget<'a> {
    pub(super) args: &'a TargetArgs,
    /// `None` if all keys are restored.
    pub(super) undo: Option<UndoScope>,
    /// The keys that it has left alone because only a later write deleted them.
    deleted_later: u64,
    server: TargetServer,
    terminal: &'a ToolOutput,
    /// The nodes that the output has named.
    announced: BTreeSet<String>,
    /// The node for slots whose owner is unknown.
    primary: String,
    owners: BTreeMap<SlotId, String>,
    /// Each with its selected database.
    connections: BTreeMap<String, (ServerConnection, u64)>,
    db: u64,
    batch: Vec<KeyRequest>,
    batch_bytes: usize,
    restored: u64,
    /// Only a dry run learns how many of the restored keys exist.
    replaced: u64,
    existing: u64,
    /// The first of those keys, quoted, each with its database.
    first_existing: Vec<(String, u64)>,
    /// By error reply: how often it came, and for what first.
    refused: BTreeMap<String, (u64, String)>,
}

impl<'a> LiveTarget<'a> {
    pub(super) fn connect(
        args: &'a TargetArgs,
        terminal: &'a ToolOutput,
    ) -> Result<Self, BackupError> {
        let mut connection = args.connection.clone();
        connection.uri = args.into.clone().or(connection.uri);
        let server = TargetServer::new(connection, None);
        let mut target = Self {
            args,
            undo: None,
            deleted_later: 0,
            server: server.map_err(|reason| BackupError::Target(reason.to_owned()))?,
            terminal,
            announced: BTreeSet::new(),
            primary: String::new(),
            owners: BTreeMap::new(),
            connections: BTreeMap::new(),
            db: 0,
            batch: Vec::new(),
            batch_bytes: 0,
            restored: 0,
            replaced: 0,
            existing: 0,
            first_existing: Vec::new(),
            refused: BTreeMap::new(),
        };
        target.find_primary()?;
        target.announce(&target.primary.clone());
        Ok(target)
    }

    pub(super) fn select(&mut self, db: u64) -> Result<(), BackupError> {
        self.flush().map(|()| self.db = db)
    }

    pub(super) fn add_key(&mut self, key: &RdbKey, payload: &[u8]) -> Result<(), BackupError> {
        if self.args.matches(&key.name) && self.is_in_scope(&key.name) {
            let expiry = key.expiry.map_or(0, |at| at.0.max(1)).to_string();
            let argv =
                [b"RESTORE", &key.name[..], expiry.as_bytes(), payload, b"ABSTTL", b"REPLACE"];
            let bytes = match self.args.dry_run {
                true => encode(&[b"EXISTS", &key.name]),
                false => encode(&argv[..5 + usize::from(self.args.replace)]),
            };
            self.batch_bytes += bytes.len();
            self.batch.push(KeyRequest { key: key.name.to_vec(), bytes, importer: None });
        }
        let is_full = self.batch.len() >= BATCH_REQUESTS_MAX || self.batch_bytes >= BATCH_BYTES_MAX;
        if is_full { self.flush() } else { Ok(()) }
    }

    /// Whether an undo restores a key. Records why not.
    fn is_in_scope(&mut self, key: &[u8]) -> bool {
        match self.undo.as_ref().map_or(KeyVerdict::Restores, |undo| undo.judge(self.db, key)) {
            KeyVerdict::Restores => return true,
            KeyVerdict::WrittenSince if self.args.replace => return true,
            KeyVerdict::WrittenSince => self.record_existing(key),
            KeyVerdict::DeletedLater => {
                self.deleted_later += 1;
                self.terminal.warn(&format!(
                    "Left {} in database {} deleted",
                    quote_argument(key),
                    self.db
                ));
            }
            KeyVerdict::Unaffected => {}
        }
        false
    }

    /// Whether definitions of a kind are restored.
    fn takes(&self, is_undone: fn(&UndoScope, bool) -> bool) -> bool {
        self.args.pattern.is_none()
            && !self.args.dry_run
            && self.undo.as_ref().is_none_or(|undo| is_undone(undo, self.args.replace))
    }

    /// Creates the indexes that are missing. One that exists keeps its aliases and synonyms.
    pub(super) fn add_definitions(&mut self, commands: &[OwnedArgs]) -> Result<(), BackupError> {
        if !self.takes(UndoScope::restores_indexes) {
            return Ok(());
        }
        self.select(0)?;
        let (primary, mut existing) = (self.primary.clone(), Vec::new());
        for command in commands {
            let mut argv: Vec<&[u8]> = command.as_args().iter().collect();
            let is_index = is_keyword(argv[0], "FT._CREATEIFNX");
            let is_alias = argv[0].to_ascii_uppercase().windows(5).any(|part| part == b"ALIAS");
            if is_index {
                argv[0] = b"FT.CREATE";
            } else if is_alias {
                argv[0] = b"FT.ALIASADD";
            }
            if !existing.contains(&argv[1 + usize::from(is_alias)])
                && !self.define(&primary, &argv)?
                && is_index
            {
                existing.push(argv[1]);
            }
        }
        Ok(())
    }

    /// Loads a library into each primary.
    pub(super) fn add_library(&mut self, code: &[u8]) -> Result<(), BackupError> {
        if !self.takes(UndoScope::restores_functions) {
            return Ok(());
        }
        let mut primaries = vec![self.primary.clone()];
        if let RespValue::Bulk(nodes) = self.call(&primaries[0], &[b"CLUSTER", b"NODES"])? {
            for line in String::from_utf8_lossy(&nodes).lines() {
                if let [_, address, _, "master", ..] =
                    line.split([' ', '@']).collect::<Vec<_>>()[..]
                {
                    primaries.push(address.to_owned());
                }
            }
        }
        let mut argv: Vec<&[u8]> = vec![b"FUNCTION", b"LOAD"];
        argv.extend(self.args.replace.then_some(&b"REPLACE"[..]).into_iter().chain([code]));
        primaries.iter().try_for_each(|primary| self.define(primary, &argv).map(drop))
    }

    /// Sends the batch until each key has its final reply.
    pub(super) fn flush(&mut self) -> Result<(), BackupError> {
        let (started, mut has_warned) = (Instant::now(), false);
        self.batch_bytes = 0;
        while !self.batch.is_empty() {
            let mut by_node: BTreeMap<String, Vec<KeyRequest>> = BTreeMap::new();
            for request in std::mem::take(&mut self.batch) {
                let node = request.importer.as_ref().or(self.owners.get(&SlotId::of(&request.key)));
                by_node.entry(node.unwrap_or(&self.primary).clone()).or_default().push(request);
            }
            let mut result = Ok(());
            for (node, requests) in by_node {
                result = result.and(self.send_keys(&node, requests));
            }
            if !self.batch.is_empty() && started.elapsed() > TIMEOUT {
                return result.and(Err(BackupError::Target("it keeps redirecting".to_owned())));
            }
            if let Err(error) = result {
                if !std::mem::replace(&mut has_warned, true) {
                    self.terminal
                        .warn(&format!("Trying again for {} s. {error}", TIMEOUT.as_secs()));
                }
                thread::sleep(RETRY_DELAY);
                self.owners.clear();
                // The next attempt reports a failure.
                let _ = self.find_primary();
            }
        }
        Ok(())
    }

    pub(super) fn report(&self) {
        let Self { terminal, restored, replaced, existing, .. } = self;
        for (line, (count, first)) in &self.refused {
            terminal.has_problems.set(true);
            terminal.warn(&format!("Refused: {count}, such as \"{first}\": {line}"));
        }
        let verb = if self.args.dry_run { "Would keep" } else { "Kept" };
        for (key, db) in &self.first_existing {
            terminal.warn(&format!("{verb} {key} in database {db}"));
        }
        if let Some(pattern) = &self.args.pattern
            && restored + existing == 0
            && self.undo.is_none()
            && self.refused.is_empty()
        {
            let pattern = quote_argument(pattern.as_encoded_bytes());
            terminal.warn(&format!("No key of the backup matches {pattern} at that time"));
        }
        self.undo.iter().for_each(|undo| undo.warn_of_definitions(self.args.replace, terminal));
        if self.deleted_later > 0 {
            terminal.warn(&format!(
                "Keys that later commands have deleted: {}. If those belong to the mistake, give \
                 the position of the last one in --through",
                self.deleted_later
            ));
        }
        let added = restored - replaced;
        // The exit code must show refusals even if the output is closed.
        let _ = terminal.print(&match self.args.dry_run {
            true => format!("Dry run. Keys to add: {added}, replace: {replaced}, keep: {existing}"),
            false => format!("Keys restored: {restored}, kept as they are: {existing}"),
        });
    }

    fn announce(&mut self, node: &str) {
        if self.announced.insert(node.to_owned()) {
            self.terminal.warn(&format!("Server: {node}"));
        }
    }

    fn record_existing(&mut self, key: &[u8]) {
        self.existing += 1;
        if self.undo.is_some() || self.first_existing.len() < SHOWN_KEYS_MAX {
            self.first_existing.push((quote_argument(key), self.db));
        }
    }

    /// Puts the keys that need another attempt back into the batch.
    fn send_keys(&mut self, node: &str, requests: Vec<KeyRequest>) -> Result<(), BackupError> {
        let pipeline = requests.iter().flat_map(|request| {
            let asking = request.importer.iter().map(|_| encode(&[b"ASKING"]));
            asking.chain([request.bytes.clone()])
        });
        let (mut replies, mut result) = match self.call_all(node, &pipeline.collect::<Vec<_>>()) {
            Ok(replies) => (replies.into_iter(), Ok(())),
            Err(error) => (Vec::new().into_iter(), Err(error)),
        };
        for mut request in requests {
            match replies.nth(usize::from(request.importer.take().is_some())) {
                None => self.batch.push(request),
                Some(RespValue::Error(line)) => {
                    result = result.and(self.handle_error(
                        node,
                        request,
                        &String::from_utf8_lossy(&line),
                    ));
                }
                Some(RespValue::Integer(1)) if !self.args.replace => {
                    self.record_existing(&request.key);
                }
                Some(reply) => {
                    self.announce(node);
                    self.restored += 1;
                    self.replaced += u64::from(matches!(reply, RespValue::Integer(1)));
                }
            }
        }
        result
    }

    fn handle_error(
        &mut self,
        node: &str,
        request: KeyRequest,
        line: &str,
    ) -> Result<(), BackupError> {
        // A redirect without a host means that of its sender.
        let resolve = |address: &str| match node.rsplit_once(':') {
            Some((host, _)) if address.rfind(':') == Some(0) => format!("{host}{address}"),
            None if address.rfind(':') == Some(0) => {
                format!("{}{address}", self.server.address.host)
            }
            _ => address.to_owned(),
        };
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["BUSYKEY", ..] => self.record_existing(&request.key),
            ["MOVED", _, address] => {
                self.owners.insert(SlotId::of(&request.key), resolve(address));
                self.batch.push(request);
            }
            ["ASK", _, address] => {
                self.batch.push(KeyRequest { importer: Some(resolve(address)), ..request });
            }
            ["READONLY" | "CLUSTERDOWN" | "MASTERDOWN" | "TRYAGAIN" | "LOADING" | "BUSY", ..] => {
                self.batch.push(request);
                return Err(BackupError::Target(format!("{node}: {line}")));
            }
            _ => self.record_refusal(line, &request.key),
        }
        Ok(())
    }

    pub(super) fn record_refusal(&mut self, line: &str, name: &[u8]) {
        self.refused.entry(line.to_owned()).or_insert((0, name.escape_ascii().to_string())).0 += 1;
    }

    /// Sends a definition. Returns false if it exists or is refused.
    fn define(&mut self, node: &str, argv: &[&[u8]]) -> Result<bool, BackupError> {
        let Err(error) = check_reply(self.call(node, argv)?) else {
            self.announce(node);
            return Ok(true);
        };
        if !error.to_string().contains("already exists") {
            self.record_refusal(&error.to_string(), &argv[..2].join(&b' '));
        }
        Ok(false)
    }

    /// The named server may be a replica.
    fn find_primary(&mut self) -> Result<(), BackupError> {
        let named = self.server.to_string();
        let role = self.call(&named, &[b"ROLE"])?;
        // The primary of a plain replica may be a server that the operator does not mean.
        let name = match self.call(&named, &[b"CONFIG", b"GET", b"failover-group"])? {
            RespValue::Array(pair) => pair,
            _ => Vec::new(),
        };
        let is_member = matches!(&name[..], [_, RespValue::Bulk(name)] if !name.is_empty())
            || matches!(self.call(&named, &[b"CLUSTER", b"MYID"])?, RespValue::Bulk(_));
        self.primary = match role {
            RespValue::Array(role) => match &role[..] {
                [_, RespValue::Bulk(_), ..] if !is_member => {
                    return Err(BackupError::Target(format!("{named} is a replica")));
                }
                [_, RespValue::Bulk(host), RespValue::Integer(port), ..] => {
                    format!("{}:{port}", String::from_utf8_lossy(host))
                }
                _ => named,
            },
            _ => named,
        };
        Ok(())
    }

    fn call(&mut self, node: &str, argv: &[&[u8]]) -> Result<RespValue, BackupError> {
        Ok(self.call_all(node, &[encode(argv)])?.remove(0))
    }

    /// If the database cannot be selected, that error is the reply to each request.
    fn call_all(
        &mut self,
        node: &str,
        requests: &[Vec<u8>],
    ) -> Result<Vec<RespValue>, BackupError> {
        let mut exchange = || {
            let (connection, db) = match self.connections.entry(node.to_owned()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) if node == self.server.to_string() => {
                    entry.insert((self.server.connect()?, 0))
                }
                Entry::Vacant(entry) => {
                    let address = parse_address(node).ok_or(io::ErrorKind::InvalidData)?;
                    entry.insert((self.server.connect_to(&address, self.server.uses_tls)?, 0))
                }
            };
            if *db != self.db {
                match connection.call(&[b"SELECT", self.db.to_string().as_bytes()])? {
                    error @ RespValue::Error(_) => return Ok(vec![error; requests.len()]),
                    _ => *db = self.db,
                }
            }
            connection.call_all(requests)
        };
        exchange().map_err(|error| {
            self.connections.remove(node);
            BackupError::Target(format!("{node}: {error}"))
        })
    }
}
