//! Searches across all shards. The client's core queries the shards and merges their responses
//! ([`eagle_shard::search::Conversation`]).
//!
//! ```text
//!  FT.SEARCH ─▶ #search to each shard ──▶ all have responded ┬▶ reply
//!                  │ ▲   in a cluster also to each primary   │
//!                  │ └────────────── the next round ◀────────┘
//!                  ▼
//!   other nodes: a job ─▶ the cluster thread ─▶ #search there, as from a client ─▶ all its shards
//! ```
//!
//! A search locks nothing, so writers never wait for it. Each shard starts once no transaction
//! holds its keys. A long search runs in slices, and the cores serve other clients in between.

pub(super) mod drop_index;
mod memory;

use std::sync::{Arc, OnceLock};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_u64};
use eagle_shard::{
    call::DbId,
    command::SEARCH_SHARE,
    search::{Answered, Audience, Conversation, SEARCH_OUT_OF_MEMORY, SearchStep, ShardPlace},
    spec::{Databases, SearchTopic},
};

use self::memory::{SearchAdmission, SearchReservation};
use super::cluster::slot_migration::is_flush;
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{Flow, RequestContext, Terms},
        jobs::{BackgroundJob, NodeQuestions, Task},
        rpc::message::RequestKind,
        transaction::{
            fan_out::{Failure, FanOut, FanOutKind, bulk, elements, integer, node_context},
            snapshot::NOBODY,
        },
    },
    origin::{CoreId, Now},
    table,
    topology::NodeId,
};

/// The timeout for another node's response, in milliseconds.
const ANSWER_MS_MAX: u64 = 5_000;

/// The state of a search in progress.
#[derive(Debug)]
pub(crate) struct SearchPlan {
    /// `None` if another node coordinates the search, and gets the shards' responses unmerged.
    conversation: Option<Conversation>,
    /// The shards that the last round's requests went to.
    asked: Vec<ShardPlace>,
    /// The cluster's other primaries, indexed by [`ShardPlace::node`], starting at 1.
    others: Vec<NodeId>,
    /// Their responses in the last round.
    answers: Arc<OnceLock<Vec<Vec<u8>>>>,
    /// It is nested in an `EXEC` or a script, which holds its locks.
    is_within: bool,
    /// When it started, in monotonic microseconds.
    begun_us: u64,
    /// The memory reserved for the search coordinator.
    memory: Option<SearchReservation>,
    /// The next requests, while it waits for memory.
    deferred: Option<Vec<(ShardPlace, OwnedArgs)>>,
}

impl SearchPlan {
    /// The state for a search that only forwards requests to this node's shards.
    fn without_conversation(is_within: bool, now: Now) -> Self {
        Self {
            conversation: None,
            asked: Vec::new(),
            others: Vec::new(),
            answers: Arc::default(),
            is_within,
            begun_us: now.mono_us,
            memory: None,
            deferred: None,
        }
    }

    /// Whether other clients are served before it continues.
    pub(crate) fn is_long(&self) -> bool {
        self.conversation.as_ref().is_some_and(Conversation::is_long)
    }
}

impl Core {
    /// Starts a search.
    pub(crate) fn begin_search(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        topic: SearchTopic,
    ) -> Flow {
        let row = table::row(context.terms.spec);
        let (places, others) = self.places_of_shards();
        let is_within = session.keys_are_locked();
        if is_within && !others.is_empty() {
            const ALONE: &[u8] =
                b"ERR A search over several nodes cannot be part of a transaction \
                                   or script";
            self.metrics.stats.rejected_call(row);
            return self.refuse_bytes(session, Some(row), ALONE);
        }
        let own: Vec<CoreId> = (0..self.cores).map(CoreId).collect();
        if !self.has_credit_for_all(session, &own) {
            return Flow::Wait;
        }
        let (mut conversation, step) = Conversation::begin(
            &self.shard,
            topic,
            context.args,
            context.terms.protocol,
            Audience { places, cores: self.cores, own: self.id.0 },
            context.now.unix,
        );
        let asked = match step {
            SearchStep::Ask(asked) => asked,
            SearchStep::Reply(reply) => {
                self.count_refused_search(context.terms.spec, &reply);
                session.replies.now(|out| {
                    out.extend_from_slice(&reply);
                    None
                });
                return Flow::Next;
            }
        };
        let client = session.search_memory.get_or_insert_default();
        conversation.set_client_memory(client);
        let memory =
            SearchReservation::new(&self.shared.command_memory, client, !is_within, context.now);
        let plan = SearchPlan {
            conversation: Some(conversation),
            others,
            memory: Some(memory),
            ..SearchPlan::without_conversation(is_within, context.now)
        };
        let plan = FanOutKind::Search(Box::new(plan));
        let fan_out = self.begin_fan_out(session, &context, plan, asked.len(), true);
        self.ask_shards(fan_out, &asked, context.now);
        Flow::Stop
    }

    /// Serves another node's search request: `#search core request ...`, or `*` for all cores.
    pub(crate) fn share_search(&mut self, session: &mut Session, args: Args<'_>, now: Now) -> Flow {
        let cores: Vec<CoreId> = match args.get(1).and_then(parse_u64) {
            Some(core) => {
                (0..self.cores).map(CoreId).filter(|id| u64::from(id.0) == core).collect()
            }
            None => (0..self.cores).map(CoreId).collect(),
        };
        if cores.is_empty() || args.len() < 3 {
            return self.refuse_bytes(session, None, b"ERR No such core");
        }
        if !self.has_credit_for_all(session, &cores) {
            return Flow::Wait;
        }
        let question: OwnedArgs = args.iter().take(1).chain(args.iter().skip(2)).collect();
        let place = |core: &CoreId| (ShardPlace::own(core.0), question.clone());
        let asked: Vec<(ShardPlace, OwnedArgs)> = cores.iter().map(place).collect();
        let plan = FanOutKind::Search(Box::new(SearchPlan::without_conversation(false, now)));
        let terms = Terms::plain(&SEARCH_SHARE, DbId(0), Protocol::Resp2);
        let context = RequestContext { terms, args, room: usize::MAX, now };
        let fan_out = self.begin_fan_out(session, &context, plan, asked.len(), true);
        self.ask_shards(fan_out, &asked, now);
        Flow::Stop
    }

    /// The shards that a search covers: this node's if it is a primary, and those of all other
    /// primaries.
    fn places_of_shards(&self) -> (Vec<ShardPlace>, Vec<NodeId>) {
        let own = (0..self.cores).map(ShardPlace::own);
        let Some((view, _)) = self.cluster() else { return (own.collect(), Vec::new()) };
        let (me, topology) = (view.me, &view.topology);
        let is_primary = topology.group_of(me).is_none_or(|group| group.primary == me);
        let primaries = topology.groups().map(|group| group.primary);
        let others: Vec<NodeId> =
            primaries.filter(|id| *id != me && !topology.slots_of(*id).is_empty()).collect();
        let abroad = (1..).take(others.len()).map(ShardPlace::all_of);
        (own.filter(|_| is_primary).chain(abroad).collect(), others)
    }

    fn ask_shards(&mut self, index: u32, asked: &[(ShardPlace, OwnedArgs)], now: Now) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Search(plan) = &mut fan_out.kind else { unreachable!("it is a search") };
        plan.asked = asked.iter().map(|(place, _)| *place).collect();
        plan.answers = Arc::default();
        let abroad: Vec<(NodeId, OwnedArgs)> = asked
            .iter()
            .filter(|(place, _)| !place.is_own())
            .map(|(place, args)| {
                let args = args.as_args();
                let core = place.core_name();
                let words = args.iter().take(1).chain([core.as_bytes()]).chain(args.iter().skip(1));
                (plan.others[usize::from(place.node) - 1], words.collect())
            })
            .collect();
        let (answers, is_within) = (Arc::clone(&plan.answers), plan.is_within);
        let (conn, terms) = (fan_out.conn, fan_out.terms);
        // The responses of all other nodes arrive together.
        fan_out.awaited = (asked.len() - abroad.len() + usize::from(!abroad.is_empty())) as u32;
        if !abroad.is_empty() {
            let topology = self.cluster().map_or(0, |(view, _)| view.topology.version());
            let questions =
                NodeQuestions { questions: abroad, topology, ms_max: ANSWER_MS_MAX, answers };
            let task = Task::AskNodes(questions);
            self.ongoing.jobs.push(BackgroundJob { fan_out: index, task });
        }
        // A transaction that has locked all keys must not wait for them.
        let kind = if is_within { RequestKind::RunLocked } else { RequestKind::RunAll };
        for (part, (to, args)) in asked.iter().enumerate().filter(|(_, (to, _))| to.is_own()) {
            let terms = Terms { spec: &SEARCH_SHARE, key: None, ..terms };
            let context = RequestContext { terms, args: args.as_args(), room: usize::MAX, now };
            self.request_part(CoreId(to.core), index, part, conn, (kind, false), &context);
        }
    }

    /// Handles the responses of the other nodes, or the failure of one of them.
    pub(crate) fn nodes_answered(&mut self, index: u32, result: Result<i64, String>, now: Now) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Search(plan) = &fan_out.kind else { unreachable!("it is a search") };
        let answers = plan.answers.get().cloned().unwrap_or_default();
        let mut answers = answers.into_iter();
        let error = result.err().map(|line| {
            let mut reply = Vec::new();
            Reply::new(&mut reply, Protocol::Resp2).error_line(&line);
            reply
        });
        for (place, part) in plan.asked.iter().zip(&mut fan_out.parts) {
            if !place.is_own() {
                *part = error.clone().or_else(|| answers.next()).unwrap_or_default();
            }
        }
        fan_out.awaited -= 1;
        if fan_out.awaited == 0 {
            self.complete(index, now);
        }
    }

    /// Starts the next round or replies, once all shards have responded.
    pub(crate) fn search_on(&mut self, index: u32, now: Now) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let parts = std::mem::take(&mut fan_out.parts);
        let FanOutKind::Search(mut plan) =
            std::mem::replace(&mut fan_out.kind, FanOutKind::Reports)
        else {
            unreachable!("the fan-out is a search")
        };
        fan_out.release_responses();
        let is_cut = fan_out.failed.take_if(|failure| *failure == Failure::Length).is_some();
        let (conn, has_failed) = (fan_out.conn, fan_out.failed.is_some());
        let error = parts.iter().find(|part| part.first() == Some(&b'-')).cloned();
        let error = error.or_else(|| is_cut.then(out_of_memory));
        let reply = if has_failed || !self.sessions.is_open(conn) && !plan.is_within {
            Vec::new()
        } else if let Some(error) = error {
            error
        } else if !plan.is_within
            && !self.is_still_allowed(conn, index)
            && let Some(refusal) = self.why_refused_by_now(index, now)
        {
            // It counts as rejected, not as failed.
            let fan_out = self.ongoing.fan_outs.remove(index as usize);
            self.cancel_runs(*plan, &parts, now);
            return self.end_fan_out(&fan_out, refusal);
        } else if let Some(asked) = plan.deferred.take() {
            return self.begin_round(index, plan, asked, now);
        } else if let Some(conversation) = &mut plan.conversation {
            let answers = answers_of(&plan.asked, &parts);
            conversation.note_duration(now.mono_us.saturating_sub(plan.begun_us));
            match conversation.go_on(&mut self.shard, &answers, now.unix) {
                SearchStep::Reply(reply) => reply,
                SearchStep::Ask(asked) => return self.begin_round(index, plan, asked, now),
            }
        } else {
            shared(&plan.asked, &parts)
        };
        self.end_search(index, *plan, &parts, reply, now);
    }

    /// Sends the next requests of a search, if there is memory for their results.
    fn begin_round(
        &mut self,
        index: u32,
        mut plan: Box<SearchPlan>,
        asked: Vec<(ShardPlace, OwnedArgs)>,
        now: Now,
    ) {
        let (Some(conversation), Some(memory)) = (&mut plan.conversation, &mut plan.memory) else {
            unreachable!("only a coordinated search has several rounds")
        };
        let all = (&self.shared.command_memory, self.clients_limit());
        match memory.admit(all, (conversation.memory(), conversation.is_long()), now) {
            SearchAdmission::Proceed { waited_ms } => {
                conversation.extend_timeout(waited_ms);
                self.expect(index, asked.len());
                self.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(plan);
                self.ask_shards(index, &asked, now);
            }
            SearchAdmission::Wait => {
                plan.deferred = Some(asked);
                self.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(plan);
                self.wait_for_memory(index, now);
            }
            SearchAdmission::Refuse => self.end_search(index, *plan, &[], out_of_memory(), now),
        }
    }

    /// Makes this node's shards drop their state for a search that is ending. `parts` are their
    /// last responses.
    fn cancel_runs(&mut self, mut plan: SearchPlan, parts: &[Vec<u8>], now: Now) {
        let (Some(conversation), Some(memory)) = (plan.conversation, &mut plan.memory) else {
            return;
        };
        memory.stop_waiting(&self.shared.command_memory);
        let own = plan.asked.iter().zip(parts).enumerate().filter(|(_, (place, _))| place.is_own());
        let answers: Vec<Answered<'_>> = own
            .filter_map(|(question, (place, part))| {
                Some(Answered { question, place: *place, answer: bulk(part)? })
            })
            .collect();
        let asked = conversation.cancel(&answers);
        if asked.is_empty() {
            return;
        }
        // These requests read no keys, so they need not wait for locks.
        let kind = FanOutKind::Search(Box::new(SearchPlan::without_conversation(true, now)));
        let terms = Terms::plain(&SEARCH_SHARE, DbId(0), Protocol::Resp2);
        let fan_out = FanOut::new(NOBODY, terms, OwnedArgs::default(), kind);
        let index = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.expect(index, asked.len());
        self.ask_shards(index, &asked, now);
    }

    /// Ends a search with its reply.
    fn end_search(
        &mut self,
        index: u32,
        plan: SearchPlan,
        parts: &[Vec<u8>],
        reply: Vec<u8>,
        now: Now,
    ) {
        let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
        if plan.conversation.is_some() {
            self.cancel_runs(plan, parts, now);
            if reply.len() > self.sessions.output_limit.bytes() {
                fan_out.failed = fan_out.failed.or(Some(Failure::Length));
            }
            self.count_refused_search(fan_out.terms.spec, &reply);
            self.note_fan_out(&fan_out, reply.len(), now);
        }
        self.end_fan_out(&fan_out, reply);
    }

    fn count_refused_search(&mut self, spec: &'static eagle_shard::spec::Spec, reply: &[u8]) {
        if let Some((b'-', line)) = reply.split_first() {
            self.count_failure(spec, line);
        }
    }

    /// Loads the currently published index definitions.
    pub(crate) fn follow_definitions(&mut self, is_start: bool) {
        let catalog = Arc::clone(&self.shared.definitions.load());
        self.shard.follow_catalog(&catalog, is_start);
    }

    /// Loads the index definitions that the cluster has agreed on, if they have changed.
    pub(crate) fn follow_agreed(&mut self, is_start: bool) {
        let Some((view, _)) = self.cluster() else { return };
        let agreed = view.topology.definitions().fingerprint();
        if agreed.is_some_and(|agreed| agreed != self.shard.catalog().agreed()) {
            self.shared.adopt_definitions();
            self.follow_definitions(is_start);
        }
    }

    /// Whether a command is a flush that removes index definitions from their file. Its reply waits
    /// for that, or a crash would bring them back.
    #[inline]
    pub(crate) fn flushes_stored_definitions(&self, terms: &Terms) -> bool {
        is_flush(terms.spec)
            && match terms.spec.databases {
                Databases::All => true,
                Databases::Own => terms.db == DbId(0),
                Databases::Named(_) | Databases::Option(_) => false,
            }
            && !self.shard.catalog().is_empty()
            && self.shared.definitions_file.is_some()
            && self.cluster().is_none()
    }

    /// Publishes and persists the removal of the definitions after a flush of all keys. Only the
    /// first core to notice does so.
    pub(crate) fn publish_flushed_definitions(&mut self) {
        let flushed = Arc::clone(self.shard.catalog());
        let mut is_first = false;
        let published = self.shared.definitions.update(|present| {
            is_first = present.version() < flushed.version();
            Ok::<_, std::convert::Infallible>(Arc::clone(if is_first { &flushed } else { present }))
        });
        published.unwrap_or_else(|never| match never {});
        if !is_first || self.shared.definitions_file.is_none() {
            return;
        }
        let spec = table::named("ft.dropindex");
        let args = OwnedArgs::default();
        let context = node_context(
            spec,
            args.as_args(),
            eagle_shard::call::DbId(0),
            eagle_resp::Protocol::Resp2,
        );
        let plan = FanOutKind::BackgroundJob(|_, _| {});
        let fan_out = FanOut::new(NOBODY, context.terms, OwnedArgs::default(), plan);
        let fan_out = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.ongoing.jobs.push(BackgroundJob { fan_out, task: Task::StoreDefinitions });
    }
}

/// The reply to a search for which there is no memory.
fn out_of_memory() -> Vec<u8> {
    format!("-{SEARCH_OUT_OF_MEMORY}\r\n").into_bytes()
}

/// Decodes the response of each shard.
fn answers_of<'p>(asked: &[ShardPlace], parts: &'p [Vec<u8>]) -> Vec<Answered<'p>> {
    let mut answers = Vec::new();
    for (question, (place, part)) in asked.iter().zip(parts).enumerate() {
        if place.is_own() {
            let answer = bulk(part).unwrap_or_default();
            answers.push(Answered { question, place: *place, answer });
            continue;
        }
        let mut cores = elements(part);
        while let (Some(core), Some(answer)) = (cores.next(), cores.next()) {
            let place = ShardPlace { node: place.node, core: integer(core) as u16 };
            answers.push(Answered { question, place, answer: bulk(answer).unwrap_or_default() });
        }
    }
    answers
}

/// Encodes this node's shard responses for another node, each preceded by its core's index.
fn shared(asked: &[ShardPlace], parts: &[Vec<u8>]) -> Vec<u8> {
    let mut out = Vec::new();
    Reply::new(&mut out, Protocol::Resp2).array(2 * parts.len());
    for (place, part) in asked.iter().zip(parts) {
        Reply::new(&mut out, Protocol::Resp2).integer(i64::from(place.core));
        out.extend_from_slice(part);
    }
    out
}
