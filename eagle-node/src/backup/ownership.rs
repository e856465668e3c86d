//! Decides whether a primary may claim a backup ([`super::claim`]). There is no I/O here.
//!
//! A copy of a folder cannot always tell that it is one: it looks like the original after a crash.
//! But an original that is still the primary knows that it has not crashed, and *reclaims*. It does
//! so from a promoted replica too, and gives the backup to that server if it becomes its replica.

use super::claim::{BackupClaim, ClaimHistory, ClaimKind};
use crate::shared::replication::data_set::{DataSetId, are_different_deployments};

/// Why a server must not write to a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForeignReason {
    OtherDataSet,
    OtherDeployment,
    /// Another server has continued this one's data. They are different data sets from now on.
    Superseded,
}

/// What a primary knows about itself.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClaimCandidate<'a> {
    pub(super) data_set: DataSetId,
    pub(super) deployment: &'a str,
    /// It owns the URL by the rules of 0.1.0, or has claimed it before.
    pub(super) knows_url: bool,
    /// The number and nonce of its folder's last claim, unless it has replicated since.
    pub(super) last_claim: Option<(u64, u64)>,
    /// The same of its last successful claim, if it has been the primary ever since.
    pub(super) held_claim: Option<(u64, u64)>,
    /// The number of its first claim in that time.
    pub(super) first_number: u64,
    /// Raft has elected it, so no other primary of its group is legitimate.
    pub(super) is_elected: bool,
    pub(super) has_replicated: bool,
    /// The head's timeline comes from its folder, but has segments that its folder has not written.
    pub(super) has_diverged: bool,
}

impl ClaimCandidate<'_> {
    /// The kind of claim that it may make.
    pub(super) fn judge(&self, history: &ClaimHistory) -> Result<ClaimKind, ForeignReason> {
        let kind = if self.has_replicated { ClaimKind::Promotion } else { ClaimKind::Start };
        let follows =
            |claim: &BackupClaim, (number, nonce)| claim.number >= number && claim.nonce != nonce;
        let later = |held| history.claims.iter().filter(move |claim| follows(claim, held));
        // Of two that have been primaries all along, the earlier one is the original.
        let is_of_copy = |claim: &BackupClaim| match claim.kind {
            ClaimKind::Start | ClaimKind::Promotion | ClaimKind::Late => true,
            ClaimKind::Reclaim => claim.first_number > self.first_number,
            ClaimKind::Transfer => claim.is_revocable,
        };
        let is_given_away =
            |held| later(held).any(|it| it.is_revocable) && later(held).all(is_of_copy);
        if self.held_claim.is_some_and(is_given_away) {
            return Ok(ClaimKind::Reclaim);
        }
        self.check_identity(history)?;
        let Some(head) = history.head() else { return Ok(kind) };
        if matches!(head.kind, ClaimKind::Transfer | ClaimKind::Late) {
            return Ok(kind);
        }
        if let Some(held) = self.held_claim {
            // The response to its last claim may have got lost.
            return if !follows(head, held) || self.last_claim == Some((head.number, head.nonce)) {
                Ok(head.kind)
            } else if later(held).all(is_of_copy) {
                Ok(ClaimKind::Reclaim)
            } else {
                Err(ForeignReason::Superseded)
            };
        }
        let is_stale = |last| self.has_diverged || !self.is_elected && follows(head, last);
        if self.last_claim.is_some_and(is_stale) {
            Err(ForeignReason::Superseded)
        } else {
            Ok(kind)
        }
    }

    /// Checks that the backup is of its data set and deployment.
    pub(super) fn check_identity(&self, history: &ClaimHistory) -> Result<(), ForeignReason> {
        let is_own = match history.head() {
            None => history.timelines.is_empty() || self.knows_url,
            Some(head) if are_different_deployments(self.deployment, &head.deployment) => {
                return Err(ForeignReason::OtherDeployment);
            }
            Some(_) if self.data_set == DataSetId::UNKNOWN => {
                self.knows_url && history.claims.iter().all(|it| it.kind != ClaimKind::Transfer)
            }
            Some(head) => head.data_set == self.data_set,
        };
        if is_own { Ok(()) } else { Err(ForeignReason::OtherDataSet) }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ClaimKind::{Late, Promotion, Reclaim, Start, Transfer},
        ForeignReason::{OtherDataSet, OtherDeployment, Superseded},
        *,
    };

    #[test]
    fn a_running_primary_revokes_only_the_transfer_by_a_copy() {
        // The other data set has begun its timeline.
        let (own, other) = (DataSetId::random(), DataSetId::random());
        let held_claim = Some((1, 1));
        let running = ClaimCandidate { data_set: own, held_claim, ..ClaimCandidate::default() };
        for (is_revocable, expected) in [(true, Ok(Reclaim)), (false, Err(OtherDataSet))] {
            let claims = [(1, Start, own), (2, Transfer, other), (3, Start, other)];
            let claims = claims.map(|(number, kind, data_set)| {
                let (nonce, is_revocable) = (number, is_revocable && kind == Transfer);
                BackupClaim { number, nonce, kind, data_set, is_revocable, ..Default::default() }
            });
            let history = ClaimHistory { claims: claims.into(), ..ClaimHistory::default() };
            assert_eq!(running.judge(&history), expected);
        }
    }

    #[test]
    fn each_kind_of_server_gets_its_verdict() {
        // The first claim is that of the original. The cases list the later ones.
        let data_set = DataSetId::random();
        let restored = ClaimCandidate { data_set, ..ClaimCandidate::default() };
        let restarted = ClaimCandidate { last_claim: Some((1, 1)), ..restored };
        let running = ClaimCandidate { held_claim: Some((1, 1)), first_number: 1, ..restarted };
        let upgraded = ClaimCandidate { knows_url: true, ..ClaimCandidate::default() };
        let cases: [(_, &[_], _); 14] = [
            (restored, &[Start], Ok(Start)),
            (ClaimCandidate { has_replicated: true, ..restored }, &[], Ok(Promotion)),
            (ClaimCandidate { data_set: DataSetId::random(), ..restored }, &[], Err(OtherDataSet)),
            (ClaimCandidate { deployment: "staging", ..restarted }, &[], Err(OtherDeployment)),
            (restarted, &[Late], Ok(Start)),
            (restarted, &[Start], Err(Superseded)),
            (restarted, &[Start, Transfer], Ok(Start)),
            (ClaimCandidate { has_diverged: true, ..restarted }, &[], Err(Superseded)),
            (running, &[Start], Ok(Reclaim)),
            (running, &[Reclaim], Err(Superseded)),
            (running, &[Promotion, Start], Ok(Reclaim)),
            (running, &[Promotion, Promotion, Reclaim], Ok(Reclaim)),
            (upgraded, &[], Ok(Start)),
            (upgraded, &[Transfer, Start], Err(OtherDataSet)),
        ];
        for (candidate, later, expected) in cases {
            let claims = [Start].iter().chain(later).zip(1_u64..).map(|(&kind, number)| {
                let (nonce, deployment) = (number, "shop".to_owned());
                // It reclaims for the claim before the last.
                let first_number = number.saturating_sub(2);
                BackupClaim {
                    number,
                    nonce,
                    kind,
                    data_set,
                    deployment,
                    first_number,
                    ..BackupClaim::default()
                }
            });
            let history = ClaimHistory { claims: claims.collect(), ..ClaimHistory::default() };
            assert_eq!(candidate.judge(&history), expected, "{candidate:?} after {later:?}");
        }
    }
}
