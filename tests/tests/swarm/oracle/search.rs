//! Searches for an order of a cell's operations in which the model gives the same replies and
//! messages. The order must respect real time, and that of each connection.
//!
//! From: Wing and Gong, "Testing and verifying concurrent objects", 1993. States that have failed
//! before are skipped as in Lowe, "Testing for linearizability", 2017.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use eagle_resp::RespValue;

use crate::{
    RuleResult,
    cell::KeyCell,
    operation::{CellCommand, CellOperation, RequestForm, words},
    oracle::{
        history::{ChannelMessages, OperationRecord, PermittedLoss, RoundHistory},
        model::{ModelServer, ModelStep},
        replies::{self, lists},
    },
    statistics,
};

/// How many operations a search may try before it is inconclusive.
const STEPS_MAX: usize = 60_000;
/// An operation that must run on the model counts as so many.
const MODEL_STEP_COST: usize = 30;

/// Identifies a state of the cell.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum StateId {
    /// A hash of its audit. That is dear, and most searches need none, so it is only taken after
    /// the first dead end.
    Audited(u64),
    /// A number that no other state has.
    Numbered(usize),
}

/// The entries that are done, the state after them, and the numbers of losses and messages.
type SearchPoint = (Vec<bool>, StateId, Vec<usize>);

/// What the model does for an entry in some state.
#[derive(Clone)]
struct ModelTransition {
    /// How the model's reply differs from the server's reply.
    mismatch: Option<String>,
    messages: ChannelMessages,
    next: StateId,
}

/// Why a search ends before it has tried all orders.
enum EarlyEnd {
    TooManySteps,
    /// It has failed after an audit that all orders pass in the same state.
    Refuted,
}

/// Judges a cell in all rounds. A round ends with a complete audit, so all orders that explain it
/// leave the same state, and the next round needs only one of them.
pub(crate) fn judge(
    model: &mut ModelServer,
    cell: &KeyCell,
    rounds: &[RoundHistory],
) -> RuleResult {
    let start_ms = rounds.get(cell.first_round).map_or(0, |round| round.wall_ms);
    let mut path =
        Vec::from_iter(cell.removal().into_iter().map(|it| ModelStep::new(it, start_ms)));
    model.forget_state();
    for (number, round) in rounds.iter().enumerate().skip(cell.first_round) {
        let Some(entries) = entries(cell, round)? else {
            statistics::count("cells with a random write that got no reply");
            return Ok(());
        };
        let heard = round.heard.as_ref().filter(|_| number <= cell.last_round).map(|heard| {
            let own = heard.iter().filter(|(channel, _)| cell.owns_channel(channel));
            own.map(|(channel, messages)| (channel.clone(), messages.clone())).collect()
        });
        statistics::add("searches", u64::from(number <= cell.last_round));
        let likely = likely_entries(&entries);
        let attempts = likely.iter().map(|it| (it, STEPS_MAX / 4)).chain([(&entries, STEPS_MAX)]);
        let (mut outcome, mut transitions) = (Ok(()), HashMap::new());
        for (entries, steps) in attempts {
            // If no likely order exists, the history is probably wrong, and worth more time.
            let steps_left = if matches!(outcome, Err(Some(_))) { 8 * steps } else { steps };
            let mut search = OrderSearch {
                done: vec![false; entries.len()],
                entries,
                model,
                cell,
                round,
                path: path.clone(),
                heard: heard.clone(),
                state: StateId::Numbered(usize::MAX),
                model_state: StateId::Numbered(usize::MAX),
                transitions: &mut transitions,
                visited: None,
                steps_left,
                has_fitted: vec![false; entries.len()],
                mismatches: Vec::new(),
            };
            search.model.add_messages(&mut ChannelMessages::new());
            outcome = match search.extend(&ChannelMessages::new(), &round.losses) {
                Ok(true) => {
                    search.select_state();
                    (path, outcome) = (search.path, Ok(()));
                    break;
                }
                Ok(false) | Err(EarlyEnd::Refuted) => Err(Some(search.explain())),
                Err(EarlyEnd::TooManySteps) => Err(None),
            };
            model.forget_state();
        }
        match outcome {
            Ok(()) => statistics::add("judged operations", entries.len() as u64),
            Err(Some(mismatches)) => {
                let name = &cell.name;
                return Err(format!("no serial order: {mismatches}\nin round {number} of {name}"));
            }
            Err(None) => {
                statistics::count("inconclusive searches");
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The entries with far fewer orders, if there are unanswered operations. Of those, a connection
/// has usually run only the first ones, and none after its end.
fn likely_entries(entries: &[SearchEntry]) -> Option<Vec<SearchEntry>> {
    let restrict = |entry: &SearchEntry| {
        let OperationRecord { ended, abandoned, .. } = entry.record;
        let ends_prefix = entry.record.ends_prefix || abandoned < u64::MAX;
        let record =
            OperationRecord { ended: ended.min(abandoned), ends_prefix, ..entry.record.clone() };
        SearchEntry { record, ..entry.clone() }
    };
    let unanswered = entries.iter().filter(|it| it.record.abandoned < u64::MAX).count();
    (unanswered > 2).then(|| entries.iter().map(restrict).collect())
}

/// An operation that needs a place in the order.
#[derive(Clone)]
struct SearchEntry {
    record: OperationRecord,
    step: ModelStep,
    /// A cheaper step that leaves the same state.
    replay: ModelStep,
    /// The comparable result.
    result: Option<RespValue>,
}

/// The operations of a cell in a round, or `None` if the model cannot follow them.
fn entries(cell: &KeyCell, round: &RoundHistory) -> RuleResult<Option<Vec<SearchEntry>>> {
    let mut records = Vec::new();
    let own = round.records.iter().filter(|it| it.operation.cell.is_none_or(|id| id == cell.id));
    let mut incomplete = HashSet::new();
    for record in own {
        let connection = record.connection;
        let is_lost = |loss: &PermittedLoss| (loss.lost_after..loss.at).contains(&record.sent);
        let next_loss = round.losses.iter().map(|loss| loss.at).find(|at| *at > record.sent);
        let ended = record.ended.min(next_loss.unwrap_or(u64::MAX));
        let (record, is_lost) =
            (OperationRecord { ended, ..record.clone() }, round.losses.iter().any(is_lost));
        // It creates its consumer before it blocks, also if it is refused after that.
        if !is_lost
            && record.operation.may_block()
            && record.operation.commands[0].has_word("GROUP")
        {
            let result = Some(RespValue::Array(vec![RespValue::Null]));
            records.push(OperationRecord {
                result,
                is_optional: true,
                connection: None,
                ..record.clone()
            });
        }
        // `PFCOUNT` changes its key.
        if !cell.has("hyperloglogs") {
            round.check_abort(&record)?;
        }
        let Some(mut record) = round.without_refusals(record)?.filter(|_| !is_lost) else {
            incomplete.insert(connection);
            continue;
        };
        // An audit that was refused in part has not read all state.
        record.operation.ends_audit &= !incomplete.contains(&connection);
        if !follow_random_choices(&mut record) {
            return Ok(None);
        }
        records.push(record);
    }
    records.sort_by_key(|record| (record.sent, record.sequence));
    let entry = |record: OperationRecord| SearchEntry {
        step: ModelStep::new(record.operation.for_model(), round.wall_ms),
        replay: ModelStep::new(record.operation.for_replay(record.result.as_ref()), round.wall_ms),
        result: record.result.as_ref().map(|it| replies::comparable(&record.operation, it)),
        record,
    };
    Ok(Some(records.into_iter().map(entry).collect()))
}

/// Replaces each `SPOP` by the removal of the members that it got. Returns false if they are
/// unknown.
fn follow_random_choices(record: &mut OperationRecord) -> bool {
    for (nth, command) in record.operation.commands.iter_mut().enumerate() {
        // No audit shows which idempotent IDs a stream has.
        if record.result.is_none() && (command.has_word("IDMP") || command.has_word("XIDMPRECORD"))
        {
            return false;
        }
        if !lists("spop", command.spec.name) {
            continue;
        }
        let Some(result) = &mut record.result else { return false };
        let RespValue::Array(results) = result else { continue };
        let Some(reply) = results.get_mut(nth) else { continue };
        let members = replies::parts(reply).iter().filter_map(|member| match member {
            RespValue::Bulk(member) => Some(member.clone()),
            _ => None,
        });
        let members: Vec<_> = members.collect();
        let is_whole =
            command.args.get(2).is_none_or(|it| *it == members.len().to_string().as_bytes());
        if members.is_empty() {
            continue;
        }
        // With fewer members than it has asked for, the model must pop the same ones.
        if is_whole {
            *reply = RespValue::Integer(members.len() as i64);
            let args = [words("SREM"), vec![command.args[1].clone()], members].concat();
            *command = CellCommand::find(args).expect("a command");
        }
    }
    true
}

struct OrderSearch<'a> {
    model: &'a mut ModelServer,
    cell: &'a KeyCell,
    round: &'a RoundHistory,
    entries: &'a [SearchEntry],
    done: Vec<bool>,
    /// The writes so far, since the cell's creation.
    path: Vec<ModelStep>,
    heard: Option<ChannelMessages>,
    /// The state after `path`, and the one that the model has.
    state: StateId,
    model_state: StateId,
    /// By audited state and entry. Many orders pass through the same few states.
    transitions: &'a mut HashMap<(StateId, usize), ModelTransition>,
    /// The points that have been reached since the first dead end.
    visited: Option<HashSet<SearchPoint>>,
    steps_left: usize,
    has_fitted: Vec<bool>,
    /// Each has the index of its entry, and the number of operations before it.
    mismatches: Vec<(usize, usize, String)>,
}

impl OrderSearch<'_> {
    /// Whether the remaining operations have an order. `sent` has the model's messages so far.
    fn extend(
        &mut self,
        sent: &ChannelMessages,
        losses: &[PermittedLoss],
    ) -> Result<bool, EarlyEnd> {
        if !self.is_new_point(sent, losses) {
            return Ok(false);
        }
        let before = losses.first().map_or(u64::MAX, |loss| loss.at);
        let open = (0..self.entries.len()).filter(|at| !self.done[*at]);
        let open: Vec<usize> = open.filter(|at| self.entries[*at].record.sent < before).collect();
        let due = open.iter().copied().min_by_key(|at| self.entries[*at].record.ended);
        if due.is_none() && losses.is_empty() {
            let mismatch =
                self.heard.as_ref().and_then(|heard| message_mismatch(sent, heard, true));
            return Ok(mismatch.map(|mismatch| self.note(usize::MAX, mismatch)).is_none());
        }
        if self.extend_by_operation(&open, due, sent, losses)? {
            return Ok(true);
        }
        let ended = |at: usize| self.entries[at].record.ended;
        if let Some(loss) = losses.first()
            && due.is_none_or(|due| ended(due) >= loss.kept_before)
            && self.extend_without(&open, sent, &losses[1..])?
        {
            return Ok(true);
        }
        self.visited.get_or_insert_default();
        Ok(false)
    }

    /// Tries each operation that may come next. `due` is the one that has ended first.
    fn extend_by_operation(
        &mut self,
        open: &[usize],
        due: Option<usize>,
        sent: &ChannelMessages,
        losses: &[PermittedLoss],
    ) -> Result<bool, EarlyEnd> {
        let (entries, Some(due)) = (self.entries, due) else { return Ok(false) };
        let record = |at: usize| &entries[at].record;
        let follows = |at: usize, earlier: usize| {
            let (record, earlier) = (record(at), record(earlier));
            let is_same = record.connection.is_some() && record.connection == earlier.connection;
            is_same && earlier.sequence < record.sequence
        };
        let earlier = |at: usize| open.iter().copied().filter(move |earlier| follows(at, *earlier));
        let may_skip = |at: usize| record(at).is_optional && !record(at).ends_prefix;
        let started = open.iter().copied().filter(|at| record(*at).sent <= record(due).ended);
        let mut choices = Vec::from_iter(started.filter(|at| earlier(*at).all(may_skip)));
        choices.sort_by_key(|at| {
            (!record(*at).operation.is_read, record(*at).is_optional, record(*at).ended)
        });
        for at in choices {
            let Some((next, sent)) = self.try_entry(at, sent)? else { continue };
            // A read or a failure that fits now changes nothing, so no other choice is better.
            let has_failed =
                entries[at].result.as_ref().is_some_and(is_failure) && !record(at).is_optional;
            if record(at).operation.is_read || has_failed {
                let is_found = self.extend_without(&[at], &sent, losses)?;
                let is_final = !is_found && losses.is_empty() && self.fixes_state(record(at), open);
                return if is_final { Err(EarlyEnd::Refuted) } else { Ok(is_found) };
            }
            self.path.push(entries[at].replay.clone());
            let previous = std::mem::replace(&mut self.state, next);
            if self.extend_without(&Vec::from_iter(earlier(at).chain([at])), &sent, losses)? {
                return Ok(true);
            }
            self.path.pop();
            self.state = previous;
        }
        let is_skipped = |at: &usize| *at == due || record(due).ends_prefix && follows(*at, due);
        let skipped = Vec::from_iter(open.iter().copied().filter(is_skipped));
        let is_possible = record(due).is_optional && earlier(due).next().is_none();
        Ok(is_possible && self.extend_without(&skipped, sent, losses)?)
    }

    /// Whether a read ends an audit during which no write can have taken effect, and before which
    /// no `open` read may belong.
    fn fixes_state(&self, read: &OperationRecord, open: &[usize]) -> bool {
        let mut writes =
            self.entries.iter().map(|it| &it.record).filter(|it| !it.operation.is_read);
        // Orders with the same state may differ in their messages.
        read.operation.ends_audit
            && self.heard.is_none()
            && open.iter().all(|at| self.entries[*at].record.sent >= read.sent)
            && writes.all(|it| it.ended < read.sent || it.sent > read.ended)
    }

    fn extend_without(
        &mut self,
        done: &[usize],
        sent: &ChannelMessages,
        losses: &[PermittedLoss],
    ) -> Result<bool, EarlyEnd> {
        done.iter().for_each(|at| self.done[*at] = true);
        let is_found = self.extend(sent, losses)?;
        done.iter().for_each(|at| self.done[*at] = false);
        Ok(is_found)
    }

    /// If an entry fits, returns the state and the messages at its end.
    fn try_entry(
        &mut self,
        at: usize,
        sent: &ChannelMessages,
    ) -> Result<Option<(StateId, ChannelMessages)>, EarlyEnd> {
        self.audit_state();
        let known = self.transitions.get(&(self.state, at)).cloned();
        let cost = if known.is_some() { 1 } else { MODEL_STEP_COST };
        self.steps_left = self.steps_left.checked_sub(cost).ok_or(EarlyEnd::TooManySteps)?;
        let ModelTransition { mismatch, messages, next } =
            known.unwrap_or_else(|| self.run_entry(at));
        let (record, mut sent) = (&self.entries[at].record, sent.clone());
        // It may as well be skipped.
        if record.is_optional && !record.ends_prefix && next == self.state && messages.is_empty() {
            return Ok(None);
        }
        for (channel, messages) in messages {
            sent.entry(channel).or_default().extend(messages);
        }
        let of_messages = || message_mismatch(&sent, self.heard.as_ref()?, false);
        let Some(mismatch) = mismatch.or_else(of_messages) else {
            self.has_fitted[at] = true;
            return Ok(Some((next, sent)));
        };
        if !record.is_optional {
            self.note(at, format!("{mismatch} (sent at {})", record.sent));
        }
        Ok(None)
    }

    fn run_entry(&mut self, at: usize) -> ModelTransition {
        statistics::count("steps of the model");
        let SearchEntry { record, step, result, .. } = &self.entries[at];
        self.select_state();
        let (wanted, mut messages) = (self.model.run(&self.path, step), ChannelMessages::new());
        // A key of another type does not wake a blocked client.
        let is_blocked =
            record.was_blocked && matches!(replies::parts(&wanted), [RespValue::Error(_)]);
        let got = result.as_ref().filter(|_| !is_blocked);
        let mismatch = got.and_then(|got| replies::difference(&record.operation, got, &wanted));
        if self.heard.is_some() && !record.operation.is_read {
            self.model.add_messages(&mut messages);
        }
        if record.operation.removes_expired {
            // No subscriber was connected yet.
            messages.clear();
        }
        if !record.operation.is_read && !is_failure(&wanted) {
            self.model_state = match self.visited.is_some() && mismatch.is_none() {
                true => self.audit_model(),
                false => StateId::Numbered(self.steps_left),
            };
        }
        let transition = ModelTransition { mismatch, messages, next: self.model_state };
        if self.visited.is_some() {
            self.transitions.insert((self.state, at), transition.clone());
        }
        transition
    }

    /// Makes the model run its next step in the current state.
    fn select_state(&mut self) {
        if std::mem::replace(&mut self.model_state, self.state) != self.state {
            self.model.forget_state();
        }
    }

    /// After the first dead end, identifies the current state by its audit.
    fn audit_state(&mut self) {
        if self.visited.is_some() && matches!(self.state, StateId::Numbered(_)) {
            self.select_state();
            self.state = self.audit_model();
            self.model_state = self.state;
        }
    }

    fn audit_model(&mut self) -> StateId {
        let digest = |key| CellCommand::parse(&format!("DEBUG DIGEST-VALUE {key}"));
        let digests = self.cell.all_keys().into_iter().filter(|_| !self.cell.has_exact_audit());
        let reads = self.cell.audit().into_iter().flat_map(|audit| audit.commands);
        let reads = reads.chain(digests.map(digest));
        let audit = CellOperation {
            db: self.cell.first_db(),
            ..CellOperation::new(None, RequestForm::Exec, reads.collect())
        };
        let state = self.model.run(&self.path, &ModelStep::new(audit, self.round.wall_ms));
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        StateId::Audited(hasher.hash_one(replies::sort_key(&state)))
    }

    fn is_new_point(&mut self, sent: &ChannelMessages, losses: &[PermittedLoss]) -> bool {
        self.audit_state();
        let channels = self.heard.iter().flat_map(ChannelMessages::keys);
        let counts = channels.map(|it| sent.get(it).map_or(0, Vec::len)).chain([losses.len()]);
        let point = || (self.done.clone(), self.state, counts.collect());
        self.visited.as_mut().is_none_or(|visited| visited.insert(point()))
    }

    fn note(&mut self, at: usize, mismatch: String) {
        let depth = self.done.iter().filter(|is_done| **is_done).count();
        self.mismatches.push((at, depth, mismatch));
    }

    /// The mismatches that explain most: those of the first operation that has never fitted, and
    /// those after the most operations.
    fn explain(mut self) -> String {
        let never = self
            .mismatches
            .iter()
            .map(|it| it.0)
            .filter(|at| self.has_fitted.get(*at) == Some(&false));
        let first = never.min_by_key(|at| self.entries[*at].record.ended);
        self.mismatches.sort_by_key(|it| (Some(it.0) != first, Reverse(it.1)));
        let mut seen = HashSet::new();
        let distinct =
            self.mismatches.into_iter().map(|it| it.2).filter(|it| seen.insert(it.clone()));
        Vec::from_iter(distinct.take(8)).join("\n")
    }
}

fn is_failure(result: &RespValue) -> bool {
    replies::parts(result).iter().all(|reply| matches!(reply, RespValue::Error(_)))
}

/// Describes a channel on which the subscriber has not heard what the model has sent so far.
fn message_mismatch(
    sent: &ChannelMessages,
    heard: &ChannelMessages,
    is_end: bool,
) -> Option<String> {
    sent.keys().chain(heard.keys()).find_map(|channel| {
        let [sent, heard] =
            [sent, heard].map(|all| all.get(channel).map_or(&[][..], Vec::as_slice));
        let show = |messages: &[Vec<u8>]| messages.join(&b' ').escape_ascii().to_string();
        let fits = if is_end { heard == sent } else { heard.starts_with(sent) };
        let channel = channel.escape_ascii();
        (!fits).then(|| format!("{channel} got [{}] instead of [{}]", show(heard), show(sent)))
    })
}
