//! Script execution. A script runs on its client's core as its own transaction, so it is atomic.
//! Library functions run the same way.
//!
//! ```text
//!  EVAL ─▶ lock the keys ─▶ the script calls a command ─▶ its shard ─▶ the reply ─▶ ... ─▶ unlock
//!                           └─ it computes for long: it yields, and resumes in the next turn
//! ```
//!
//! A call runs like any other command. Meanwhile the session has a separate reply queue for the
//! script, and the client's queue is set aside (`ScriptRun::outer`). The core does other work while
//! the script awaits a reply.

use std::sync::Arc;

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{
    call::{DbId, UnixMs},
    command::args::integer,
    error::Error,
    memory::{free_space::PartBytes, reservation::Reservation},
    search::Catalog,
    slot::SlotId,
    spec::{ChannelArgs, Flags, Group, Spec},
};

use crate::{
    core::{
        Core,
        blocked::pause,
        call::NodeRun,
        cluster::redirect::{self, Redirect},
        connection::{Ending, Halt, Session, command_memory::LARGE_BYTES, replies::Replies},
        dispatch::context::{DecodedRequest, Flow},
        durability::commit_gate::DurablePosition,
        metrics::call_times::CallTimer,
        rpc::message::{RequestId, RequestKind},
        transaction::{
            busy_script::Busy,
            fan_out::node_context,
            key_analysis::{self, AllowedKeys, Reach},
            multi::Transaction,
            script_cache::Scripts,
        },
    },
    origin::{ConnId, CoreId, Now},
    script::{CHECK, CallWords, Declared, Engine, Job, ScriptStep, declared_by, sha1_hex, write},
    table::{self, Found, Row},
};

/// A stand-in for a command that needs memory, to admit scripts that may need it.
const SET: Spec = Spec { flags: Flags::DENYOOM, ..Spec::BLANK };
const NO_SCRIPT: Error = Error::Line("NOSCRIPT No matching script. Please use EVAL.");

/// How a command identifies the script that it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptSource {
    /// The first argument is the script's source.
    Text,
    /// The first argument is the script's SHA-1.
    Name,
    /// The first argument is a function name.
    Function,
}

/// The state of a script that a session is running.
#[derive(Debug)]
pub(crate) struct ScriptRun {
    engine: Engine,
    /// The interpreter's memory before the script started.
    engine_bytes_before: usize,
    /// Accounts for the memory that it has added, if that was large when the script last had to
    /// wait.
    values_memory: Option<Reservation>,
    pub(crate) job: Job,
    /// The client's command.
    pub(crate) command: OwnedArgs,
    /// When it started, in monotonic microseconds.
    pub(crate) begun_us: u64,
    /// When it started, by the wall clock.
    pub(crate) as_of: UnixMs,
    /// The server was a primary when it started.
    pub(crate) is_of_primary: bool,
    /// There were too few replicas for writes when it started.
    pub(super) lacks_replicas: bool,
    /// It has run for longer than `busy-reply-threshold`.
    pub(crate) busy: Option<Busy>,
    /// The keys that it may use, unless all are locked for it.
    pub(crate) keys: Option<AllowedKeys>,
    /// It must restart with all keys locked.
    begins_again: bool,
    /// Others may have seen its effects, so it cannot restart.
    is_seen: bool,
    /// It must stop with this error line.
    pub(crate) ends_with: Option<&'static str>,
    row: &'static Row,
    /// The client's reply queue, and the slot reserved for the script's reply.
    pub(crate) outer: Replies,
    request: u32,
    /// The client's protocol and database. The script's commands may use others.
    protocol: Protocol,
    db: DbId,
    is_read_only: bool,
    allows_oom: bool,
    pub(crate) has_written: bool,
    /// The slot of its keys, if it may use no other.
    slot: Option<SlotId>,
    crosses_slots: bool,
    /// The durable position that the script's reply inherits from the replies to its calls.
    durable_position: Option<DurablePosition>,
    /// A call that could not start yet.
    pending: Option<OwnedArgs>,
    /// Its timer, if it did not finish in the turn in which it started.
    pub(crate) timer: Option<CallTimer>,
}

impl ScriptRun {
    /// Whether it is forbidden to write.
    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// Its memory in bytes: Lua values, its command, and its client's earlier replies.
    pub(crate) fn memory(&self) -> usize {
        self.values_bytes() + self.command.memory() + self.outer.memory()
    }

    fn values_bytes(&self) -> usize {
        self.engine.memory().saturating_sub(self.engine_bytes_before)
    }
}

impl Session {
    /// Stops its script with an error, unless that would leave its writes incomplete.
    pub(crate) fn stop_script_without_writes(&mut self, line: &'static str) {
        let is_alone = self.queued().is_none_or(|requests| requests == 1);
        if let Some(script) = &mut self.script
            && (script.is_read_only || is_alone && !script.has_written)
        {
            script.ends_with = Some(line);
        }
    }

    /// The client's reply queue.
    pub(crate) fn outlet(&mut self) -> &mut Replies {
        match &mut self.script {
            Some(script) => &mut script.outer,
            None => &mut self.replies,
        }
    }

    /// Sends a push message. A blocked client receives it immediately.
    pub(crate) fn tell(&mut self, bytes: &[u8]) {
        if self.ending != Ending::Closed {
            let is_waiting = self.is_waiting;
            self.outlet().push(bytes, is_waiting);
        }
    }

    /// The client's protocol, even while a script's commands use another.
    pub(crate) fn protocol_of_client(&self) -> Protocol {
        self.script.as_ref().map_or(self.protocol, |script| script.protocol)
    }

    /// Whether a script has a call that could not start yet.
    pub(crate) fn has_pending_call(&self) -> bool {
        self.script.as_ref().is_some_and(|script| script.pending.is_some())
    }
}

impl Core {
    /// This core's script cache.
    pub(crate) fn scripts(&mut self) -> &mut Scripts {
        &mut self.ongoing.scripts
    }

    /// Loads the currently published function libraries.
    pub(crate) fn follow_libraries(&mut self) {
        let libraries = self.shared.libraries.load().clone();
        self.ongoing.scripts.follow(libraries);
    }

    /// Caches a script, and sends it to the other cores if it is new.
    pub(crate) fn teach(&mut self, source: &[u8]) {
        if self.ongoing.scripts.knows(&sha1_hex(source)) {
            return;
        }
        self.ongoing.scripts.learn(source, false);
        let mut args = OwnedArgs::default();
        args.push(source);
        let context =
            node_context(table::named("script|load"), args.as_args(), DbId(0), Protocol::Resp2);
        let own = self.id;
        for core in (0..self.cores).map(CoreId).filter(|core| *core != own) {
            let conn = ConnId { index: 0, generation: 0 };
            self.send_request(
                core,
                RequestId::Reply { conn, request: 0 },
                conn,
                RequestKind::CacheScript,
                &context,
            );
        }
    }

    /// `EVAL`, `FCALL` and their variants: locks the keys, then runs the script.
    pub(crate) fn script(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        (source, is_read_only): (ScriptSource, bool),
        args: Args<'_>,
        now: Now,
    ) -> Flow {
        if session.awaits_others() {
            // The pending replies belong in the client's queue, which a script sets aside.
            session.halt = Halt::Replies;
            return Flow::Wait;
        }
        if self.waits_for_script_memory(session, now) {
            return Flow::Wait;
        }
        let (job, declared, count) = match self.prepare_script(source, is_read_only, args) {
            Ok(prepared) => prepared,
            Err(line) => {
                // As in Redis, `MONITOR` still shows it.
                if self.metrics.monitor.is_watched() {
                    self.show_script(session, args, now);
                }
                return self.refuse_script(session, row, &line);
            }
        };
        if let Some(line) = self.why_script_is_refused(session, declared) {
            return self.refuse(session, row, Error::Line(line));
        }
        if !session.keys_are_locked() {
            let reach = self.reach_of(&job, args, count);
            let writes = !is_read_only && !declared.is_some_and(Declared::never_writes);
            if !self.is_free_here(session, &args, count, reach)
                || writes && self.waits_for_admission(PartBytes::guess(args), now)
            {
                let writes = !declared.is_some_and(Declared::never_writes);
                return self.transact_alone(session, row, args, (reach, writes), now);
            }
            // No other command runs between the calls of a script that never waits, so it needs no
            // locks.
            let is_slice = !is_read_only && self.begin_slice();
            let flow = self.begin_script(
                session,
                row,
                (job, declared, is_read_only),
                args,
                (count, reach),
                now,
            );
            if session.script.is_some() {
                // It has to wait after all, so it needs locks.
                self.lock_here(session, row, args, reach);
            } else {
                self.propagate_end(session.conn);
            }
            if is_slice {
                self.end_slice(session.conn, session.script.is_none(), now);
            }
            return flow;
        }
        let reach = session.transaction.as_deref().map_or(Reach::All, Transaction::reach);
        self.begin_script(session, row, (job, declared, is_read_only), args, (count, reach), now)
    }

    /// The keys that a script may use, given that it declares `count` keys.
    fn reach_of(&self, job: &Job, args: Args<'_>, count: usize) -> Reach {
        if !self.config.script_undeclared_keys || self.ongoing.scripts.stays(job) {
            Reach::Declared
        } else if self.config.script_keys_share_tag && self.cores > 1 {
            Reach::by_tag(args.from(3).iter().take(count), &self.together)
        } else {
            Reach::All
        }
    }

    /// Resolves a command's script, its declared flags and its key count. Fails with the error line
    /// for the client.
    fn prepare_script(
        &mut self,
        source: ScriptSource,
        is_read_only: bool,
        args: Args<'_>,
    ) -> Result<(Job, Option<Declared>, usize), String> {
        if source == ScriptSource::Function
            && self.ongoing.scripts.libraries.find(&args[1]).is_none()
        {
            return Err("ERR Function not found".to_owned());
        }
        let count = match integer(&args[2]) {
            Err(_) if source == ScriptSource::Function => Err("ERR Bad number of keys provided"),
            Err(_) => Err("ERR value is not an integer or out of range"),
            Ok(count) if count > args.len() as i64 - 3 => {
                Err("ERR Number of keys can't be greater than number of args")
            }
            Ok(..0) => Err("ERR Number of keys can't be negative"),
            Ok(count) => Ok(count as usize),
        }?;
        let (job, declared) = self.job(source, args)?;
        declared.map_or(Ok(()), |declared| self.may_begin(declared, is_read_only))?;
        Ok((job, declared, count))
    }

    /// Whether a script can run on this core alone, and no key is locked.
    fn is_free_here(&self, session: &Session, args: &Args<'_>, count: usize, reach: Reach) -> bool {
        let is_here = match reach {
            _ if self.cores == 1 => true,
            Reach::Declared => args.from(3).iter().take(count).all(|key| self.owns(key)),
            Reach::Tag(slot) => self.together.shard_of_slot(slot) == self.id,
            Reach::All => false,
        };
        is_here
            && self.ongoing.locks.is_empty()
            && self.ongoing.pause.now().is_none()
            && !session.replies.awaits()
    }

    /// Starts a script that declares `count` keys.
    fn begin_script(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        (job, declared, is_read_only): (Job, Option<Declared>, bool),
        args: Args<'_>,
        (count, reach): (usize, Reach),
        now: Now,
    ) -> Flow {
        if self.metrics.monitor.is_watched() {
            self.show_script(session, args, now);
        }
        let words = args.from(3);
        let mut engine = self.ongoing.scripts.engine();
        let engine_bytes_before = engine.memory();
        if let Err(error) = engine.begin(&job, words, count) {
            self.ongoing.scripts.give_back(engine);
            return self.refuse_script(session, row, &format!("ERR {error}"));
        }
        let request = session.replies.later();
        session.script = Some(Box::new(ScriptRun {
            engine,
            engine_bytes_before,
            values_memory: None,
            job,
            command: Self::own(args),
            begun_us: now.mono_us,
            as_of: now.unix,
            is_of_primary: self.config.replica.of.is_empty(),
            lacks_replicas: self.script_lacks_replicas(session),
            busy: None,
            keys: AllowedKeys::of(reach, words, count),
            begins_again: false,
            is_seen: false,
            ends_with: None,
            row,
            outer: std::mem::take(&mut session.replies),
            request,
            protocol: session.protocol,
            db: session.db,
            is_read_only: is_read_only || declared.is_some_and(Declared::never_writes),
            allows_oom: declared.is_some_and(Declared::allows_oom),
            has_written: false,
            slot: words.get(0).filter(|_| count > 0).map(SlotId::of),
            crosses_slots: declared.is_none_or(Declared::crosses_slots),
            durable_position: None,
            pending: None,
            timer: None,
        }));
        self.ongoing.scripts.running.push(session.conn);
        self.run_script(session, None, now);
        if session.script.is_some() { Flow::Stop } else { Flow::Next }
    }

    /// Resolves a command's script and its declared flags.
    fn job(
        &mut self,
        source: ScriptSource,
        args: Args<'_>,
    ) -> Result<(Job, Option<Declared>), String> {
        if source == ScriptSource::Function {
            let libraries = &self.ongoing.scripts.libraries;
            let (library, member) = libraries.find(&args[1]).ok_or("ERR Function not found")?;
            let job = Job::Function { library: Arc::clone(library), name: member.name.clone() };
            return Ok((job, Some(member.declared)));
        }
        let name = match source {
            ScriptSource::Name => String::from_utf8_lossy(&args[1]).to_lowercase(),
            _ => sha1_hex(&args[1]),
        };
        if source == ScriptSource::Text && !self.ongoing.scripts.knows(&name) {
            self.ongoing.scripts.check(&args[1]).map_err(|error| format!("ERR {error}"))?;
            self.teach(&args[1]);
        }
        let mut line = String::new();
        NO_SCRIPT.write(&mut line);
        let (declared, source) = self.ongoing.scripts.use_script(&name).ok_or(line)?;
        Ok((Job::Script { source, name }, declared))
    }

    /// Whether a command's script declares flags, and by those may need memory.
    pub(crate) fn declares_growth(&mut self, source: ScriptSource, args: Args<'_>) -> bool {
        matches!(self.job(source, args), Ok((_, Some(declared))) if !declared.allows_oom())
    }

    /// Whether a request runs a script that has declared `no-writes`. A function does not count,
    /// because it can be replaced before `EXEC`.
    pub(crate) fn is_script_without_writes(&mut self, spec: &Spec, args: Args<'_>) -> bool {
        if spec.group != Group::Scripting {
            return false;
        }
        let declared = match self.run_of(table::row(spec)) {
            Some(NodeRun::Script { source: ScriptSource::Text, .. }) => declared_by(&args[1]).ok(),
            Some(NodeRun::Script { source: ScriptSource::Name, .. }) => {
                self.job(ScriptSource::Name, args).ok().map(|(_, declared)| declared)
            }
            _ => None,
        };
        declared.flatten().is_some_and(Declared::never_writes)
    }

    /// Checks whether a script with these flags may start.
    fn may_begin(&mut self, declared: Declared, is_read_only: bool) -> Result<(), &'static str> {
        if declared.shuns_clusters() && self.config.cluster.is_enabled {
            return Err("ERR Can not run script on cluster, 'no-cluster' flag is set.");
        }
        if is_read_only && !declared.never_writes() {
            return Err("ERR Can not execute a script with write flag using *_ro command.");
        }
        if !declared.allows_oom() && self.admit_whole(&SET).is_err() {
            return Err(
                "OOM allow-oom flag is not set on the script, can not run it when used memory > \
                 'maxmemory'",
            );
        }
        Ok(())
    }

    fn refuse_script(&mut self, session: &mut Session, row: &Row, error: &str) -> Flow {
        self.metrics.stats.failed_call(row);
        self.refuse_bytes(session, Some(row), error.as_bytes())
    }

    /// Runs a script until it finishes, waits for the reply to a call, or yields.
    fn run_script(&mut self, session: &mut Session, reply: Option<Vec<u8>>, now: Now) {
        self.run_script_steps(session, reply, now);
        if let Some(script) = &mut session.script {
            let bytes = script.values_bytes();
            let counter = &self.shared.command_memory.scripts;
            script.values_memory = (bytes >= LARGE_BYTES).then(|| counter.reserve(bytes));
        }
    }

    fn run_script_steps(&mut self, session: &mut Session, mut reply: Option<Vec<u8>>, now: Now) {
        assert!(!self.is_lent, "an interpreter stays on its thread");
        if let Some(script) = &session.script {
            script.engine.begin_slice();
        }
        while let Some(script) = &mut session.script {
            let step = match script.ends_with {
                Some(line) => script.engine.stop(line).expect("it runs"),
                None => script.engine.go_on(reply.take()),
            };
            reply = match step {
                ScriptStep::Call { words, is_resp3 } => {
                    session.protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
                    self.call(session, words, now)
                }
                ScriptStep::Paused => return self.ongoing.scripts.paused.push(session.conn),
                ScriptStep::Done { value, is_resp3 } => {
                    let mut out = Vec::new();
                    let mut to_client = Reply::within(
                        &mut out,
                        script.protocol,
                        self.sessions.output_limit.bytes(),
                    );
                    let errors = write(&value, is_resp3, &mut to_client);
                    let is_cut = to_client.is_cut();
                    let row = script.row;
                    // Each error counts as a failed call, as in Redis.
                    (0..errors.count).for_each(|_| self.metrics.stats.failed_call(row));
                    for line in &errors.uncounted {
                        self.metrics.stats.error(Some(row), line);
                    }
                    self.end_script(session, &out);
                    if is_cut {
                        self.sessions.output_limit.disconnect(session, &mut self.metrics.stats);
                    }
                    return;
                }
                ScriptStep::Failed { line, at, is_counted } => {
                    let place = match &script.job {
                        Job::Script { name, .. } => {
                            format!(" script: {name}, on @user_script:{at}.")
                        }
                        Job::Function { name, .. } => {
                            format!(" script: {name}, on @user_function:{at}.")
                        }
                    };
                    let (row, protocol) = (script.row, script.protocol);
                    self.metrics.stats.failed_call(row);
                    if !is_counted {
                        self.metrics.stats.error(Some(row), &line);
                    }
                    let mut out = Vec::new();
                    Reply::new(&mut out, protocol).error_bytes(&[&line, place.as_bytes()].concat());
                    return self.end_script(session, &out);
                }
            };
            if reply.is_none() {
                return;
            }
        }
    }

    /// Executes a script's call. `None` if the reply arrives later.
    fn call(&mut self, session: &mut Session, words: CallWords, now: Now) -> Option<Vec<u8>> {
        let args = match words {
            Ok(args) => args,
            Err(line) => return error_reply(line),
        };
        match args.as_args().get(0) {
            None => {
                return error_reply(
                    "ERR Please specify at least one argument for this redis lib call",
                );
            }
            Some(CHECK) => return may_call(session, args.as_args().from(1), self.shard.catalog()),
            Some(_) => {}
        }
        let plan = self.plan(args.as_args());
        let Found::Row(row) = plan.found else {
            return self.refuse_call(None, "ERR Unknown Redis command called from script");
        };
        if !row.spec.takes(args.as_args().len()) {
            return self.refuse_call(
                Some(row),
                "ERR Wrong number of args calling Redis command from script",
            );
        }
        if row.spec.flags.contains(Flags::NOSCRIPT) {
            return self
                .refuse_call(Some(row), "ERR This Redis command is not allowed from script");
        }
        if let Some(line) = self.why_call_is_refused(session, row.spec) {
            return self.refuse_call(Some(row), line);
        }
        if self.slots.is_some()
            && let Some(line) = self.why_script_strays(session, row.spec, args.as_args())
        {
            return self.refuse_call(Some(row), line);
        }
        let script = session.script.as_mut()?;
        if let Some(keys) = &script.keys
            && !key_analysis::is_within(row.spec, args.as_args(), |key| {
                keys.contains(script.command.as_args().from(3), key, &self.together)
            })
        {
            return self.use_undeclared_key(session, row);
        }
        script.is_seen |= row.spec.writes() || row.spec.channels != ChannelArgs::None;
        if script.is_read_only && (row.spec.writes() || pause::may_replicate(row.spec)) {
            return self.refuse_call(
                Some(row),
                "ERR Write commands are not allowed from read-only scripts.",
            );
        }
        if row.spec.writes()
            && !std::mem::replace(&mut script.has_written, true)
            && !script.allows_oom
            && let Err(error) = self.admit_whole(row.spec)
        {
            let mut line = String::new();
            error.write(&mut line);
            script.has_written = false;
            return self.refuse_call(Some(row), &line);
        }
        self.begin_call(session, plan, args, now)
    }

    /// Handles a call with an undeclared key. The script restarts with all keys locked, if that is
    /// allowed and none of its effects can have been seen.
    fn use_undeclared_key(&mut self, session: &mut Session, row: &Row) -> Option<Vec<u8>> {
        let script = session.script.as_mut()?;
        if !self.config.script_undeclared_keys {
            return self.refuse_call(
                Some(row),
                "ERR Script attempted to access a key that it did not declare",
            );
        }
        self.ongoing.scripts.has_strayed(&script.job);
        if script.is_seen && matches!(script.keys, Some(AllowedKeys::Tag(_))) {
            return self.refuse_call(
                Some(row),
                "ERR Script attempted to access a key without the tag of its keys, after it had \
                 written. See 'script-keys-share-tag'",
            );
        }
        if script.is_seen {
            return self.refuse_call(
                Some(row),
                "ERR Script attempted to access a key that it did not declare, after it had \
                 written",
            );
        }
        script.begins_again = true;
        self.ongoing.scripts.paused.push(session.conn);
        None
    }

    /// Replies to a script's call with a rejection.
    fn refuse_call(&mut self, row: Option<&Row>, line: &str) -> Option<Vec<u8>> {
        if let Some(row) = row {
            self.metrics.stats.rejected_call(row);
        }
        self.metrics.stats.error(row, line);
        error_reply(line)
    }

    /// The error if a script may not use a call's keys on this cluster node. Declared keys were
    /// checked before it started.
    fn why_script_strays(
        &self,
        session: &mut Session,
        spec: &Spec,
        args: Args<'_>,
    ) -> Option<&'static str> {
        const CROSSES: &str =
            "ERR Script attempted to access keys that do not hash to the same slot";
        let slot_check = session.slot_check;
        let script = session.script.as_mut()?;
        let keys = redirect::keys_of(spec, args);
        let slot = SlotId::of(keys.first()?);
        let declared = script.command.as_args();
        if !keys.iter().all(|key| declared.iter().skip(3).any(|known| known == *key)) {
            match self.why_redirected(spec, &keys, slot_check) {
                None if self.has_settled(slot, slot_check) && !self.holds_slot(slot) => {}
                // A lease that expires in the middle of a script must not leave it half done.
                Some(Redirect::Down | Redirect::ReadOnly)
                    if script.has_written && script.slot == Some(slot) && self.owns_slot(slot) => {}
                Some(Redirect::Down) => {
                    return Some(
                        "ERR Script attempted to execute a command while the cluster is down",
                    );
                }
                Some(Redirect::ReadOnly) => {
                    return Some(
                        "ERR Script attempted to execute a write command while the cluster is down \
                         and readonly",
                    );
                }
                Some(Redirect::CrossSlot) => return Some(CROSSES),
                _ => {
                    return Some(
                        "ERR Script attempted to access a non local key in a cluster node",
                    );
                }
            }
        }
        let is_other = *script.slot.get_or_insert(slot) != slot;
        (is_other && !script.crosses_slots).then_some(CROSSES)
    }

    fn begin_call(
        &mut self,
        session: &mut Session,
        plan: DecodedRequest,
        args: OwnedArgs,
        now: Now,
    ) -> Option<Vec<u8>> {
        let engine = &session.script.as_ref()?.engine;
        session.replies.lend(|| engine.reply_buffer());
        let flow = self.dispatch(session, plan, args.as_args(), now);
        if flow == Flow::Wait {
            session.script.as_mut()?.pending = Some(args);
            return None;
        }
        if self.metrics.monitor.is_watched()
            && let Found::Row(row) = plan.found
        {
            self.show(session, row.spec, args.as_args(), now);
        }
        session.script.as_ref()?.engine.give_back(args);
        take_reply(session)
    }

    /// Resumes a script whose call may now start, or may have its reply.
    pub(crate) fn go_on_with_script(&mut self, session: &mut Session, now: Now) {
        let is_slice = self.ongoing.transactions.has_begun(session.conn) && self.begin_slice();
        self.go_on_in_slice(session, now);
        if is_slice {
            self.end_slice(session.conn, false, now);
        }
    }

    fn go_on_in_slice(&mut self, session: &mut Session, now: Now) {
        let pending = session.script.as_mut().and_then(|script| script.pending.take());
        let reply = match pending {
            Some(args) => self.begin_call(session, self.plan(args.as_args()), args, now),
            None => take_reply(session),
        };
        if reply.is_some() {
            self.run_script(session, reply, now);
            if session.script.is_none() {
                self.go_on(session);
            }
        }
    }

    /// Resumes the scripts that have yielded.
    pub(crate) fn go_on_with_paused(&mut self, now: Now) {
        for conn in std::mem::take(&mut self.ongoing.scripts.paused) {
            let Some(mut session) = self.sessions.take(conn) else { continue };
            if session.script.as_ref().is_some_and(|script| script.begins_again) {
                self.begin_script_again(&mut session, now);
            } else if let Some(script) = &mut session.script {
                if self.draining && !script.has_written {
                    script.ends_with = Some("ERR the server is shutting down");
                }
                let is_slice = self.ongoing.transactions.has_begun(conn) && self.begin_slice();
                self.run_script(&mut session, None, now);
                if is_slice {
                    self.end_slice(conn, false, now);
                }
                if session.script.is_none() {
                    self.go_on(&mut session);
                }
                self.end_transaction(&mut session, now);
            }
            self.sessions.put_back(session);
        }
    }

    /// Restarts a script with all keys locked. It needs undeclared keys, and has changed nothing.
    fn begin_script_again(&mut self, session: &mut Session, now: Now) {
        let Some(mut script) = session.script.take() else { return };
        script.engine.stop("ERR the script begins again");
        self.ongoing.scripts.running.retain(|conn| *conn != session.conn);
        self.ongoing.scripts.give_back(script.engine);
        (session.replies, session.protocol, session.db) =
            (script.outer, script.protocol, script.db);
        session.replies.fill(script.request, &[], None);
        self.transact_again(session, script.row, now);
    }

    fn end_script(&mut self, session: &mut Session, reply: &[u8]) {
        let Some(script) = session.script.take() else { return };
        self.ongoing.scripts.running.retain(|conn| *conn != session.conn);
        self.ongoing.scripts.give_back(script.engine);
        (session.replies, session.protocol, session.db) =
            (script.outer, script.protocol, script.db);
        session.replies.fill(script.request, reply, script.durable_position);
        self.record_elapsed(script.row, script.timer);
        self.sessions.list(session.conn);
    }
}

/// Takes the reply to a script's call, if it has arrived.
fn take_reply(session: &mut Session) -> Option<Vec<u8>> {
    if session.replies.awaits() {
        return None;
    }
    let (bytes, durable_position) = session.replies.take_all();
    let script = session.script.as_mut()?;
    if let Some(mut durable_position) = durable_position
        && script.durable_position.is_none_or(|before| !before.covers(durable_position))
    {
        let copied = script.durable_position.map_or(0, |before| before.copied);
        durable_position.copied = durable_position.copied.max(copied);
        script.durable_position = Some(durable_position);
    }
    Some(bytes)
}

/// Encodes an error as the reply to a script's call.
fn error_reply(line: &str) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    Reply::new(&mut reply, Protocol::Resp2).error_line(line);
    Some(reply)
}

/// Whether the script's user may call a command (`redis.acl_check_cmd`).
fn may_call(session: &Session, args: Args<'_>, indexes: &Catalog) -> Option<Vec<u8>> {
    let Found::Row(row) = table::find(args) else {
        return error_reply("ERR Invalid command passed to redis.acl_check_cmd()");
    };
    let may = session.user.check(row, args, session.db, indexes).is_ok();
    Some(if may { b":1\r\n" } else { b":0\r\n" }.to_vec())
}
