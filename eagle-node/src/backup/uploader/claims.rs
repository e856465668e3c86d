//! Makes the claims that the spool waits for, and watches for those of other servers.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{SpoolUploader, UploadState};
use crate::{
    backup::{
        claim::{BackupClaim, ClaimHistory, ClaimKind, claim_name, transfer},
        continuation::write_bridge,
        error::BackupError,
        ownership::{ClaimCandidate, ForeignReason},
        role::{PrimaryTerm, is_sole_primary},
        spool::{PendingClaim, TimelineOrigin},
        store::{BackupStore, RETRY_DELAY_MIN, StoreUrl},
    },
    config::Config,
    os::entropy::entropy,
    shared::replication::data_set::{DataSetId, DataSetRecord, OwnClaim},
    topology::GroupId,
};

/// How often the owner looks up the next claim. A foreign server lists them, which costs more.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const FOREIGN_WATCH_INTERVAL: Duration = Duration::from_secs(3);
/// For this long a new owner may still prove to be a copy, so it shortens no retention.
const PROBATION_PERIOD: Duration = Duration::from_secs(60);
/// After the promotion of a replica, an operator has this long to stop or demote the primary before
/// that takes the backup back.
const DEMOTION_PERIOD: Duration = Duration::from_secs(5);
/// How often a claim checks for a lease before it starts over.
const LEASE_CHECKS_MAX: usize = 50;

/// The last claim of this primary.
#[derive(Clone, Debug)]
pub(super) struct HeldClaim {
    pub(super) claim: BackupClaim,
    term: PrimaryTerm,
    /// The first number that it has not seen.
    next_number: u64,
    /// When it took over, and its predecessor's retention.
    takeover: Option<(Instant, u64)>,
    /// When it first saw the claim of a promoted replica.
    disputed_at: Option<Instant>,
}

impl HeldClaim {
    pub(super) fn retention_ms(&self) -> u64 {
        let to_ms =
            |seconds: u64| if seconds == 0 { u64::MAX } else { seconds.saturating_mul(1000) };
        let former = self.takeover.filter(|(at, _)| at.elapsed() < PROBATION_PERIOD);
        to_ms(self.claim.retention_s).max(former.map_or(0, |(_, seconds)| to_ms(seconds)))
    }
}

impl SpoolUploader {
    /// Gives an ID to data of 0.1.0 that does not own the URL. Otherwise its replicas would own it.
    pub(super) fn identify_unowned_data(&self) {
        let record = self.shared.data_set.record();
        if record.id == DataSetId::UNKNOWN && !self.knows_url(&record) {
            self.shared.data_set.replace(DataSetRecord { id: DataSetId::random(), ..record });
        }
    }

    pub(super) fn held_claim(&self) -> Option<HeldClaim> {
        let term = PrimaryTerm::current(&self.shared);
        self.state().held.clone().filter(|held| Some(held.term) == term)
    }

    /// `redis-cli --cluster create` assigns slots before the nodes meet. Until they do, each finds
    /// the backup of another cluster, so a foreign node checks again when its cluster changes.
    pub(super) fn is_watch_due(&self, state: &UploadState) -> bool {
        state.watch_at.is_some_and(|at| {
            at <= Instant::now()
                || state.foreign.is_some() && state.watched_groups != self.group_count()
        }) || state.watched_data_set != self.shared.data_set.id() && self.may_follow_successor()
    }

    /// Whether it has claimed the backup, and has been made a replica since.
    fn may_follow_successor(&self) -> bool {
        let config = self.shared.config().1;
        !config.replica.primary.is_empty()
            && !config.cluster.has_control_plane()
            && self.shared.data_set.record().former_claim.is_some()
    }

    /// Returns the backup to the promoted replica from which it has reclaimed, if that has become
    /// its primary. The promotion was a failover then, and no test.
    fn yield_to_successor(&self, store: &BackupStore) -> Result<(), BackupError> {
        let (record, history) = (self.shared.data_set.record(), ClaimHistory::read(store, None)?);
        if history.head().is_some_and(|head| record.former_claim == Some(head.nonce))
            && history.claims.iter().any(|claim| DataSetId::from_nonce(claim.nonce) == record.id)
        {
            transfer(store, None, record.id, true)?;
            tracing::info!("The backup continues on this server's new primary");
        }
        Ok(())
    }

    fn group_count(&self) -> usize {
        self.shared.cluster.view().map_or(0, |view| view.topology.groups().count())
    }

    pub(super) fn maintain_claims(&self, store: &BackupStore) -> Result<(), BackupError> {
        let (term, groups) = (PrimaryTerm::current(&self.shared), self.group_count());
        let data_set = self.shared.data_set.id();
        match (self.spool.next_claim(), term) {
            (Some(pending), _) => self.claim_timeline(store, &pending, term)?,
            (None, Some(term)) => self.watch(store, term)?,
            (None, None) if self.may_follow_successor() => {
                self.yield_to_successor(store)?;
                self.state().watched_data_set = data_set;
            }
            (None, None) => {}
        }
        let mut state = self.state();
        let interval =
            if state.foreign.is_some() { FOREIGN_WATCH_INTERVAL } else { WATCH_INTERVAL };
        // A node has no term for a moment while it joins a cluster, and must not stay foreign.
        state.watch_at =
            (term.is_some() || state.foreign.is_some()).then(|| Instant::now() + interval);
        state.watched_groups = groups;
        Ok(())
    }

    /// Makes a claim, or discards its timeline. After a conflict, it stays pending.
    fn claim_timeline(
        &self,
        store: &BackupStore,
        pending: &PendingClaim,
        term: Option<PrimaryTerm>,
    ) -> Result<(), BackupError> {
        let PendingClaim { timeline, origin, nonce, data_set, .. } = *pending;
        let history = ClaimHistory::read(store, timeline.group)?;
        let is_current = [DataSetId::UNKNOWN, self.shared.data_set.id()].contains(&data_set);
        let term = term.filter(|term| term.group == timeline.group && is_current);
        if let Some(made) = history.claims.iter().find(|claim| claim.nonce == nonce) {
            if let Some(term) = term.filter(|_| history.head() == Some(made)) {
                self.hold(made.clone(), term, Some(0))?;
            }
            return Ok(self.spool.finish_claim(timeline)?);
        }
        let config = self.shared.config().1;
        let foreign = self.state().foreign;
        let verdict = match term {
            Some(term) => self.judge(store, &history, term)?,
            // A copy began this timeline with the original's ID, before it knew that it is a copy.
            None if foreign.is_some() => foreign.map(Err),
            None => {
                let candidate = ClaimCandidate { data_set, ..self.candidate(&config, &history) };
                Some(candidate.check_identity(&history).map(|()| ClaimKind::Late))
            }
        };
        let discard = || Ok(self.spool.discard(timeline, pending.first_sequence())?);
        let Some(verdict) = verdict else { return Ok(()) };
        let Ok(kind) = verdict else { return discard() };
        let mut claim = BackupClaim {
            group: timeline.group,
            nonce,
            kind,
            data_set,
            deployment: config.cluster.deployment_name.clone(),
            timeline: Some(timeline),
            order_ms: timeline.start_ms,
            retention_s: config.backup.retention_s,
            lacks_keys: pending.lacks_keys,
            ..BackupClaim::default()
        };
        let mut former_retention_s = history.head().map(|head| head.retention_s);
        match origin {
            TimelineOrigin::Snapshot => {}
            TimelineOrigin::Promotion => {
                claim.parent = write_bridge(store, &history, &self.spool, timeline)?;
                if claim.parent.is_none() {
                    tracing::info!("The backlog does not reach the backup, which needs a snapshot");
                    return discard();
                }
            }
            // Its new segments would cover the time in which another node was the primary.
            TimelineOrigin::Resumed(_)
                if term.is_some() && history.newest().1.is_some_and(|it| it != timeline) =>
            {
                return discard();
            }
            TimelineOrigin::Resumed(_) => former_retention_s = None,
        }
        if self.create_claim(store, &history, &mut claim, term)? {
            term.map_or(Ok(()), |term| self.hold(claim, term, former_retention_s))?;
            self.spool.finish_claim(timeline)?;
        }
        Ok(())
    }

    /// Takes the backup back from a copy, and notices when it is lost or transferred here.
    fn watch(&self, store: &BackupStore, term: PrimaryTerm) -> Result<(), BackupError> {
        let held = self.held_claim();
        if let Some(held) = &held
            && store.stored_ms(&claim_name(term.group, held.next_number))?.is_none()
        {
            return Ok(());
        }
        let history = ClaimHistory::read(store, term.group)?;
        let (Some(Ok(kind)), Some(held)) = (self.judge(store, &history, term)?, held) else {
            return Ok(());
        };
        if history.head().is_some_and(|head| head.nonce == held.claim.nonce) {
            self.state().held = Some(HeldClaim { next_number: history.next_number, ..held });
            return Ok(());
        }
        let is_promoted = history.head().is_some_and(|head| head.kind == ClaimKind::Promotion)
            && !self.shared.config().1.cluster.has_control_plane();
        let disputed_at = held.disputed_at.unwrap_or_else(Instant::now);
        if is_promoted && disputed_at.elapsed() < DEMOTION_PERIOD {
            self.state().held = Some(HeldClaim { disputed_at: Some(disputed_at), ..held });
            return Ok(());
        }
        let mut claim = BackupClaim { nonce: entropy(), kind, ..held.claim };
        if self.create_claim(store, &history, &mut claim, Some(term))? {
            tracing::warn!("Another server has claimed the backup. This one has taken it back");
            self.hold(claim, term, None)?;
        }
        Ok(())
    }

    /// Decides whether this primary owns the backup, and acts on a refusal. `None` if it may have
    /// been replaced, so that the history could have the claim of its successor.
    fn judge(
        &self,
        store: &BackupStore,
        history: &ClaimHistory,
        term: PrimaryTerm,
    ) -> Result<Option<Result<ClaimKind, ForeignReason>>, BackupError> {
        let (config, read_us) = (self.shared.config().1, self.clock.mono_us());
        let candidate = self.candidate(&config, history);
        let mut verdict =
            ClaimCandidate { has_replicated: term.syncs > 0, ..candidate }.judge(history);
        if history.claims.is_empty()
            && history.timelines.is_empty()
            && self.has_other_owner(store, term)?
        {
            verdict = Err(ForeignReason::OtherDataSet);
        }
        let is_disputed =
            matches!(verdict, Ok(ClaimKind::Reclaim) | Err(ForeignReason::Superseded));
        if !self.await_lease(term, if is_disputed { read_us } else { 0 }) {
            return Ok(None);
        }
        if verdict == Err(ForeignReason::OtherDataSet) && self.adopt_empty_backup(store, history)? {
            return self.judge(store, &ClaimHistory::read(store, term.group)?, term);
        }
        if verdict == Err(ForeignReason::Superseded) {
            tracing::warn!("Another server has continued this one's backup, so their data differ");
            // By this ID, the server that has superseded it recognizes its successor. Copies
            // of a folder share its last claim, and must not share an ID.
            let id = candidate.held_claim.map(|(_, nonce)| DataSetId::from_nonce(nonce));
            let new = DataSetRecord {
                id: id.unwrap_or_else(DataSetId::random),
                ..DataSetRecord::default()
            };
            self.update_data_set(term, &|record| record.clone_from(&new))?;
        }
        let mut state = self.state();
        state.foreign = verdict.err();
        state.held.take_if(|_| verdict.is_err());
        Ok(Some(verdict))
    }

    fn await_lease(&self, term: PrimaryTerm, since_us: u64) -> bool {
        for _ in 0..LEASE_CHECKS_MAX {
            let has_lease = is_sole_primary(&self.shared, self.clock, since_us);
            let is_current = PrimaryTerm::current(&self.shared) == Some(term);
            if has_lease || !is_current {
                return is_current;
            }
            thread::sleep(RETRY_DELAY_MIN);
        }
        false
    }

    /// Whether the store has the groups of a cluster to which this node does not belong, or the
    /// backup of another server, which the first group of a cluster would supersede.
    fn has_other_owner(&self, store: &BackupStore, term: PrimaryTerm) -> Result<bool, BackupError> {
        let groups: Vec<GroupId> =
            store.list_folders("")?.iter().flat_map(|name| name.parse()).collect();
        if groups.is_empty() && term.group.is_some() {
            let (config, history) = (self.shared.config().1, ClaimHistory::read(store, None)?);
            return Ok(self.candidate(&config, &history).check_identity(&history).is_err());
        }
        let view = self.shared.cluster.view().filter(|_| term.group.is_some());
        let is_member =
            view.is_some_and(|view| view.topology.groups().any(|it| groups.contains(&it.id)));
        Ok(!groups.is_empty() && !is_member)
    }

    fn candidate<'a>(&self, config: &'a Config, history: &ClaimHistory) -> ClaimCandidate<'a> {
        let (record, held) = (self.shared.data_set.record(), self.held_claim());
        let last_claim = record.last_claim.as_ref().filter(|last| last.url == self.url.to_string());
        let head_timeline = history.head().and_then(|head| head.timeline);
        ClaimCandidate {
            data_set: record.id,
            deployment: &config.cluster.deployment_name,
            knows_url: self.knows_url(&record),
            last_claim: last_claim.map(|last| (last.number, last.nonce)),
            first_number: held.as_ref().map_or(0, |held| held.claim.first_number),
            held_claim: held.map(|held| (held.claim.number, held.claim.nonce)),
            is_elected: config.cluster.has_control_plane(),
            has_replicated: false,
            has_diverged: head_timeline.is_some_and(|id| self.state().diverged.contains(&id)),
        }
    }

    fn knows_url(&self, record: &DataSetRecord) -> bool {
        let is_same = |line: &String| {
            *line == self.url.to_string() || line.parse::<StoreUrl>().is_ok_and(|it| it == self.url)
        };
        record.urls.iter().any(is_same)
            || record.id == DataSetId::UNKNOWN && self.shared.config().1.cluster.is_enabled
    }

    /// Completes a claim as the next of a history. Returns false if another server was faster.
    fn create_claim(
        &self,
        store: &BackupStore,
        history: &ClaimHistory,
        claim: &mut BackupClaim,
        term: Option<PrimaryTerm>,
    ) -> Result<bool, BackupError> {
        let head = history.head();
        claim.number = history.next_number;
        claim.first_number = self.held_claim().map_or(claim.number, |held| held.claim.first_number);
        if claim.deployment.is_empty() {
            claim.deployment = head.map(|head| head.deployment.clone()).unwrap_or_default();
        }
        if claim.data_set == DataSetId::UNKNOWN {
            claim.data_set = head.map_or_else(DataSetId::random, |head| head.data_set);
        }
        if let Some(term) = term {
            claim.order_ms = claim.order_ms.max(history.newest().0 + 1);
            // After a crash, the claim must not look like that of another server.
            let own =
                OwnClaim { url: self.url.to_string(), number: claim.number, nonce: claim.nonce };
            self.update_data_set(term, &|record| record.last_claim = Some(own.clone()))?;
        } else if let Some(head) = head {
            // Nobody disputes a late claim, so it must not supersede the owner.
            claim.order_ms = claim.order_ms.min(head.order_ms.saturating_sub(1));
        }
        claim.create(store)
    }

    fn hold(
        &self,
        claim: BackupClaim,
        term: PrimaryTerm,
        former_retention_s: Option<u64>,
    ) -> Result<(), BackupError> {
        let (url, data_set) = (self.url.to_string(), claim.data_set);
        let takeover = former_retention_s.map(|seconds| (Instant::now(), seconds));
        let takeover = self.held_claim().map_or(takeover, |held| held.takeover);
        self.state().held = Some(HeldClaim {
            next_number: claim.number + 1,
            claim,
            term,
            takeover,
            disputed_at: None,
        });
        self.update_data_set(term, &|record| {
            record.id = data_set;
            if !record.urls.contains(&url) {
                record.urls.push(url.clone());
            }
        })
    }

    /// Once the term has ended, the record may be that of another primary's data.
    fn update_data_set(
        &self,
        term: PrimaryTerm,
        change: &dyn Fn(&mut DataSetRecord),
    ) -> Result<(), BackupError> {
        Ok(self.shared.data_set.update(|record| {
            if PrimaryTerm::current(&self.shared) == Some(term) {
                change(record);
            }
        })?)
    }
}
