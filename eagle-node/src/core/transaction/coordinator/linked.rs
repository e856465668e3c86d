//! Commands that follow links to keys which they do not name
//! ([`eagle_shard::keyspace::relations::links`]).
//!
//! ```text
//!  run it ─┬─ it needs no other key ─▶ reply
//!     ▲    ├─ it has changes for other shards ─▶ send them ─▶ reply
//!     │    └─ it wants keys, and has changed nothing ─▶ lock them too ─▶ get their summaries ─┐
//!     └───────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A command with several parts has dry runs until it has all keys. An `EXEC` or a script cannot
//! add locks, so it locks all keys if one of its own may have links, also if it finds that out
//! only with its first locks. A command whose links stay on its shard is a single request, which
//! waits until no key of that shard is locked.
//!
//! A new link between shards is *announced* in the link filter first. Its creator then locks all
//! keys twice, so that the requests that were sent without knowing of it run in between.

use std::collections::{BTreeMap, BTreeSet};

use eagle_pmem::RecordSizes;
use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    command::internal::linked::{
        PREPARE_UPDATES, READ_WITH_LINKS, SUMMARIZE, UPDATE_LINKED, WRITE_WITH_LINKS,
    },
    keyspace::relations::links::{KeyPlacement, LINKS_CHANGED, LinkReach},
    memory::write_size::WriteSize,
    spec::{CommandFlags, CommandRoute, CommandRunner, CommandSpec, MultiKeyPlan},
};

use super::{
    TransactionStage, TransactionState, TransactionWork, commands,
    driver::{CommandSteps, StepTransport, StepsOutcome},
};
use crate::{
    core::{
        Core,
        connection::{Session, StopReason},
        hold::direct,
        locks::LockedKeys,
        rpc::merge::{encode_error, merge_parts, reply_bulk, reply_elements},
        transaction::{key_analysis::KeyScope, split::KeySplit},
    },
    engine::request::RequestContext,
    origin::{CoreId, TurnTime},
};

/// The keys that a command has locked besides its own.
#[derive(Clone, Debug, Default)]
pub(super) struct LinkLocks {
    pub(super) keys: BTreeSet<Vec<u8>>,
    /// Its transaction has locked all keys.
    pub(super) has_all: bool,
    /// It has announced a link, and has yet to lock for the second time.
    pub(super) is_announced: bool,
}

/// The core and the summary of each linked key.
type KeySummaries = BTreeMap<Vec<u8>, (CoreId, Vec<u8>)>;

/// The elements of a reply to `#linked`.
const REPLY: usize = 0;
const WANTED: usize = 1;
const UPDATES: usize = 2;

/// What an update logs at most besides the key, its summary and the change: a chunk, and headers.
const UPDATE_BYTES_MAX: usize = 768;

/// The updates of a shorter command fit into what it has announced, and the margin.
const UNPREPARED_BYTES_MAX: usize = 1024;

/// Tells a core's shard where linked keys are.
pub(crate) fn place_shard(core: &mut Core) {
    let (colocation, id) = (core.colocation.clone(), core.id);
    core.engine.shard.set_placement(KeyPlacement {
        filter: core.shared.link_filter.clone(),
        is_local: Box::new(move |key| colocation.shard_of_key(key) == id),
        is_by_slot: core.config.cluster.is_enabled,
    });
}

/// Where the links that a command may follow can lead.
#[inline]
fn reach(core: &Core, RequestContext { meta, args, .. }: &RequestContext<'_>) -> LinkReach {
    match meta.spec.follows_links(*args) {
        true => core.engine.shard.link_reach(meta.spec.key_indices(*args).map(|at| &args[at])),
        false => LinkReach::None,
    }
}

/// Whether a command may use keys that it does not name.
#[inline]
pub(super) fn may_follow(core: &Core, context: &RequestContext<'_>) -> bool {
    reach(core, context) != LinkReach::None
}

/// Whether a command or a shipped transaction that holds no locks may follow a link to a key that
/// is locked on this core's shard.
#[inline]
pub(crate) fn may_reach_locked_key(core: &Core, context: &RequestContext<'_>) -> bool {
    let (engine, spec, args) = (&core.engine, context.meta.spec, context.args);
    !engine.locks.is_empty()
        && (spec.follows_links(args) || !matches!(spec.run, CommandRunner::Shard(_)))
        && engine.locks.blocks_some_key(spec.writes())
        && engine.shard.may_have_links(spec.key_indices(args).map(|at| &args[at]))
}

/// Announces the link that a command may create between shards. Returns whether there is one.
pub(crate) fn announce(core: &Core, spec: &CommandSpec, args: Args<'_>) -> bool {
    let keys = || spec.key_indices(args).map(|at| &args[at]);
    let spans_shards = spec.changes_links() && core.group_by_shard(keys()).len() > 1;
    if spans_shards {
        keys()
            .for_each(|key| core.shared.link_filter.insert(core.hash_key(key), LinkReach::Remote));
    }
    spans_shards
}

/// Whether a transaction that has just got its locks must continue with [`lock_all`].
pub(super) fn needs_new_locks(core: &mut Core, index: u32, state: &mut TransactionState) -> bool {
    let fan_out = &core.ongoing.fan_outs[index as usize];
    match &mut state.work {
        _ if state.locks.error_reply.is_some() || fan_out.failure.is_some() => false,
        TransactionWork::MultiStep(command) => std::mem::take(&mut command.links.is_announced),
        TransactionWork::SessionRequests => {
            let session = core.sessions.all.get_mut(fan_out.conn);
            let multi = session.and_then(|session| session.transaction.as_mut());
            multi.is_some_and(|multi| multi.contents.needs_new_locks(&core.engine.shard))
        }
        TransactionWork::ShardParts(_) => false,
    }
}

/// Unlocks the keys of a transaction that has not begun its work, and locks all keys.
pub(super) fn lock_all(
    core: &mut Core,
    index: u32,
    mut state: Box<TransactionState>,
    now: TurnTime,
) {
    core.release_locks(&state.locks, core.ongoing.fan_outs[index as usize].conn);
    state.locks.restart_with_all_keys(core.cores);
    core.ongoing.fan_outs.store_transaction(index, state);
    core.advance_transaction(index, now);
}

/// Whether a command must wait until the link filter has the links that its connection has created.
/// If so, stops the session. This also applies within a transaction, whose commands overlap.
#[inline]
pub(crate) fn waits_for_links(
    core: &Core,
    session: &mut Session,
    context: &RequestContext<'_>,
) -> bool {
    let spec = context.meta.spec;
    if !spec.follows_links(context.args) {
        return false;
    }
    if session.order.may_create_link && session.replies.has_pending() {
        session.stop_reason = StopReason::AwaitsReplies;
        return true;
    }
    session.order.may_create_link = spec.changes_links()
        || spec.route == CommandRoute::Keys(MultiKeyPlan::Move) && may_follow(core, context);
    false
}

/// The plan of a command that needs the steps of this module.
#[inline]
pub(crate) fn plan(
    core: &Core,
    session: &Session,
    context: &RequestContext<'_>,
    has_single_owner: bool,
) -> Option<MultiKeyPlan> {
    match (reach(core, context), has_single_owner) {
        (LinkReach::None, _) | (LinkReach::Local, true) => None,
        (_, true) if session.keys_are_locked() && !has_all_keys(session) => None,
        (_, false) if context.meta.spec.route == CommandRoute::Keys(MultiKeyPlan::Move) => {
            Some(MultiKeyPlan::Move)
        }
        _ => Some(MultiKeyPlan::Linked),
    }
}

/// Whether a command on held cores needs them.
pub(super) fn applies_while_held(steps: &mut CommandSteps<'_, '_>) -> bool {
    let context = steps.context;
    // Only a dry run shows how much each part writes.
    let has_parts = matches!(context.meta.spec.route, CommandRoute::Split(_));
    context.meta.spec.changes_links()
        || steps
            .held()
            .is_some_and(|held| may_follow(held.home, context) || has_parts && held.is_disk_low())
}

/// Unlocks the keys of a command, and locks them again together with `keys`.
pub(super) fn lock_more(
    core: &mut Core,
    index: u32,
    mut state: Box<TransactionState>,
    keys: BTreeSet<Vec<u8>>,
    now: TurnTime,
) {
    core.release_locks(&state.locks, core.ongoing.fan_outs[index as usize].conn);
    core.ongoing.fan_outs[index as usize].release_responses();
    let fan_out = &core.ongoing.fan_outs[index as usize];
    let (spec, args) = (fan_out.meta.spec, fan_out.args.as_args());
    let all = spec.key_indices(args).map(|at| &args[at]).chain(keys.iter().map(Vec::as_slice));
    let old = std::mem::replace(&mut state.locks, LockedKeys::new(spec, core.group_by_shard(all)));
    (state.locks.meta, state.locks.write_estimates) = (old.meta, old.write_estimates);
    if !state.locks.write_estimates.is_empty() {
        let owners = keys.iter().map(|key| core.colocation.shard_of_key(key));
        // A full shard must refuse now: its update follows the change of the command's own key.
        let size = WriteSize::for_command(spec, args.first(2));
        state.locks.write_estimates.extend(owners.map(|to| (to, size)));
    }
    (state.stage, state.work.multi_step().links.keys) = (TransactionStage::Locking, keys);
    core.ongoing.fan_outs.store_transaction(index, state);
    core.advance_transaction(index, now);
}

/// Whether a session runs a transaction or script that may use all keys.
pub(super) fn has_all_keys(session: &Session) -> bool {
    match (&session.script, &session.transaction) {
        (Some(script), _) => script.allowed_keys.is_none(),
        (None, Some(multi)) => session.is_in_transaction() && multi.contents.scope == KeyScope::All,
        (None, None) => false,
    }
}

/// Whether a command must secure the space for its updates first. A long name, many labels or many
/// samples may cause updates of any size, and a removal is admitted even without a margin.
fn needs_dry_run(spec: &CommandSpec, args: Args<'_>) -> bool {
    let is_removal = !spec.flags.contains(CommandFlags::DENYOOM);
    matches!(spec.route, CommandRoute::Keys(MultiKeyPlan::Move) | CommandRoute::Split(_))
        || spec.writes() && (is_removal || args.bytes_len() > UNPREPARED_BYTES_MAX)
}

/// Runs a command, which has also locked the `wanted` keys.
pub(super) async fn run(
    steps: &mut CommandSteps<'_, '_>,
    mut wanted: BTreeSet<Vec<u8>>,
) -> StepsOutcome {
    let (&RequestContext { meta, args, .. }, keys) = (steps.context, steps.keys);
    let mut split = KeySplit::default();
    let parts: Vec<(CoreId, Args<'_>)> = if let CommandRoute::Split(_) = meta.spec.route {
        split.fill((meta.spec, args), keys.iter().copied(), meta.spec);
        let part = |to: &CoreId| (*to, args.with_ranges(&split.parts[to.index()].ranges));
        split.cores.iter().map(part).collect()
    } else {
        vec![(keys[0].0, args)]
    };
    let moves = meta.spec.route == CommandRoute::Keys(MultiKeyPlan::Move) && keys[0].0 != keys[1].0;
    let is_dry_run = needs_dry_run(meta.spec, args);
    let mut summaries = KeySummaries::new();
    let mut responses = loop {
        summarize(steps, wanted, &mut summaries).await;
        parts.iter().for_each(|part| send(steps, *part, &summaries, is_dry_run));
        let responses = take_responses(steps).await;
        wanted = responses.iter().flat_map(|it| strings(it, WANTED)).map(<[u8]>::to_vec).collect();
        if wanted.is_empty() {
            break responses;
        } else if !may_use(steps, &wanted) {
            wanted.extend(summaries.into_keys());
            return match meta.scope.is_locked() {
                true => StepsOutcome::Reply(encode_error(LINKS_CHANGED)),
                false => StepsOutcome::LockMore(wanted),
            };
        }
    };
    if is_dry_run {
        prepare_updates(steps, &responses, &summaries).await;
    }
    if moves {
        let outcome = commands::rename(steps).await;
        if let StepsOutcome::Reply(reply) = &outcome
            && matches!(&reply[..], b"+OK\r\n" | b":1\r\n")
        {
            send(steps, (keys[1].0, args), &summaries, false);
            let responses = take_responses(steps).await;
            update(steps, &responses, &summaries).await;
        }
        return outcome;
    } else if is_dry_run {
        responses.clear();
        // A replica applies the updates of one part before the next part.
        for round in parts.chunks(if summaries.is_empty() { parts.len() } else { 1 }) {
            round.iter().for_each(|part| send(steps, *part, &summaries, false));
            responses.extend(take_responses(steps).await);
            update(steps, &responses[responses.len() - round.len()..], &summaries).await;
        }
    } else {
        update(steps, &responses, &summaries).await;
    }
    let mut replies: Vec<Vec<u8>> = responses.iter().map(|it| reply_of(it)).collect();
    let mut reply = Vec::new();
    match meta.spec.route {
        CommandRoute::Split(merge) => {
            merge_parts(merge, &split.key_parts, &replies, meta.protocol, &mut reply);
        }
        _ => reply = replies.swap_remove(0),
    }
    StepsOutcome::Reply(reply)
}

/// Whether a command may use these keys now. If not, one that holds cores starts again with locks.
fn may_use(steps: &mut CommandSteps<'_, '_>, wanted: &BTreeSet<Vec<u8>>) -> bool {
    let RequestContext { meta, args, .. } = steps.context;
    let own: BTreeSet<&[u8]> = meta.spec.key_indices(*args).map(|at| &args[at]).collect();
    let are_own = wanted.iter().all(|key| own.contains(&key[..]));
    match &mut steps.transport {
        StepTransport::Messages(locked) => {
            are_own || locked.links.as_ref().is_some_and(|it| it.has_all)
        }
        StepTransport::Calls(held) => {
            let is_held = are_own || direct::current(held.home).scope == KeyScope::All;
            // A call cannot wait for the disk.
            held.needs_locks = !is_held || held.has_cold_data || held.home.config.tiering;
            !held.needs_locks
        }
    }
}

async fn summarize(
    steps: &mut CommandSteps<'_, '_>,
    keys: BTreeSet<Vec<u8>>,
    summaries: &mut KeySummaries,
) {
    let colocation = match &steps.transport {
        StepTransport::Calls(held) => &held.home.colocation,
        StepTransport::Messages(locked) => &locked.colocation,
    };
    let keys: Vec<_> = keys.into_iter().map(|key| (colocation.shard_of_key(&key), key)).collect();
    for (to, key) in &keys {
        let step = OwnedArgs::from_iter([SUMMARIZE.name.as_bytes(), key]);
        steps.send_to(*to, &SUMMARIZE, step.as_args(), &[]);
    }
    for ((core, key), summary) in keys.into_iter().zip(steps.responses().await) {
        summaries.insert(key, (core, reply_bulk(summary).unwrap_or_default().to_vec()));
    }
}

/// Sends a part of the command as `#linked`.
fn send(
    steps: &mut CommandSteps<'_, '_>,
    (to, part): (CoreId, Args<'_>),
    summaries: &KeySummaries,
    is_dry_run: bool,
) {
    let (spec, args) = (steps.context.meta.spec, steps.context.args);
    let own = spec.key_indices(args).zip(steps.keys).map(|(at, (core, _))| (&args[at], *core));
    let all = own.chain(summaries.iter().map(|(key, (core, _))| (&key[..], *core)));
    let local: Vec<&[u8]> = all.filter(|(_, core)| *core == to).map(|(key, _)| key).collect();
    let wrapper = if spec.writes() && !is_dry_run { &WRITE_WITH_LINKS } else { &READ_WITH_LINKS };
    let (mut step, mut digits) = (std::mem::take(&mut steps.buffers.step), itoa::Buffer::new());
    step.clear();
    step.extend([wrapper.name, digits.format(local.len())].map(str::as_bytes));
    step.extend(local.into_iter().chain([commands::flag(is_dry_run)]));
    // The client may have used another name (`rename-command`).
    step.extend([digits.format(part.len()), spec.name].map(str::as_bytes));
    step.extend(part.from(1));
    for (key, (_, summary)) in summaries.iter().filter(|(_, (core, _))| *core != to) {
        step.extend([&key[..], summary]);
    }
    steps.send_to(to, wrapper, step.as_args(), &[]);
    steps.buffers.step = step;
}

/// Secures the space for the updates that a dry run has found. An error ends the command.
async fn prepare_updates(
    steps: &mut CommandSteps<'_, '_>,
    responses: &[Vec<u8>],
    summaries: &KeySummaries,
) {
    let mut by_core = BTreeMap::new();
    let mut updates = responses.iter().flat_map(|response| strings(response, UPDATES));
    while let (Some(key), Some(change)) = (updates.next(), updates.next()) {
        let Some((to, summary)) = summaries.get(key) else { continue };
        let (_, sizes) = by_core.entry(*to).or_insert((key, RecordSizes::default()));
        *sizes = sizes.with(UPDATE_BYTES_MAX + 2 * key.len() + summary.len() + change.len());
    }
    for (to, (key, sizes)) in by_core {
        let [bytes, longest] = [sizes.bytes, sizes.longest].map(|size| size.to_string());
        let name = PREPARE_UPDATES.name.as_bytes();
        let step = OwnedArgs::from_iter([name, key, bytes.as_bytes(), longest.as_bytes()]);
        steps.send_to(to, &PREPARE_UPDATES, step.as_args(), &[]);
    }
    steps.responses().await;
}

/// Applies the changes that parts have for other shards.
async fn update(steps: &mut CommandSteps<'_, '_>, responses: &[Vec<u8>], summaries: &KeySummaries) {
    let mut updates = responses.iter().flat_map(|response| strings(response, UPDATES));
    while let (Some(key), Some(change)) = (updates.next(), updates.next()) {
        let step = OwnedArgs::from_iter([UPDATE_LINKED.name.as_bytes(), key, change]);
        steps.send_to(summaries[key].0, &UPDATE_LINKED, step.as_args(), &[]);
    }
    steps.responses().await;
}

async fn take_responses(steps: &mut CommandSteps<'_, '_>) -> Vec<Vec<u8>> {
    steps.responses().await.iter_mut().map(std::mem::take).collect()
}

/// The strings in the `nth` element of a response.
fn strings(response: &[u8], nth: usize) -> impl Iterator<Item = &[u8]> {
    reply_elements(response).nth(nth).into_iter().flat_map(reply_elements).filter_map(reply_bulk)
}

/// The reply of a part. It has none if it wants keys after all, because of an earlier part.
fn reply_of(response: &[u8]) -> Vec<u8> {
    let reply = reply_elements(response).nth(REPLY).and_then(reply_bulk);
    reply.filter(|it| !it.is_empty()).map_or_else(|| encode_error(LINKS_CHANGED), <[u8]>::to_vec)
}
