//! *Claims*: the numbered objects that say who writes a backup, and order its timelines.
//!
//! ```text
//!   [GROUP/]claims/0000000007.claim     a line of JSON, and a line with its CRC-32
//! ```
//!
//! A writer creates the next number with a create-only PUT before it uploads a timeline. The *head*
//! is the last claim of a primary. 0.1.0 ignores claims, so its timelines have none.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use eagle_shard::compact_sort::CompactSort;
use serde::{Deserialize, Serialize};

use super::{
    error::BackupError,
    name::{TimelineId, group_folder},
    store::{BackupStore, ListedFile},
};
use crate::{os::entropy::entropy, shared::replication::data_set::DataSetId, topology::GroupId};

const PARALLEL_READS: usize = 32;

/// The claims that a client has read. They never change.
pub(super) type ClaimCache = Mutex<BTreeMap<ListedFile, BackupClaim>>;

/// By what right a writer has made a claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ClaimKind {
    /// It has started with the data, and takes the last writer for stopped.
    #[default]
    Start,
    /// It has been a replica.
    Promotion,
    /// It has been the primary all along, so the claims since its own are those of a copy.
    Reclaim,
    /// It is no primary any more, and uploads its spool.
    Late,
    /// An operator gives the backup to a data set.
    Transfer,
}

/// Where a timeline without a first snapshot branches off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ParentLink {
    pub(super) timeline: TimelineId,
    /// The parent's last segment before the branch, and the replication offset after it.
    pub(super) sequence: u64,
    pub(super) offset: u64,
}

/// See the [module](self).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BackupClaim {
    pub(super) group: Option<GroupId>,
    pub(super) number: u64,
    /// Lets a writer recognize its claim after a lost response or a crash.
    pub(super) nonce: u64,
    pub(super) kind: ClaimKind,
    pub(super) data_set: DataSetId,
    pub(super) deployment: String,
    pub(super) timeline: Option<TimelineId>,
    pub(super) parent: Option<ParentLink>,
    /// A hybrid logical clock: the timeline's start, raised above that of all earlier ones. Unlike
    /// the number, it also orders the claim among timelines that have none.
    pub(super) order_ms: u64,
    /// The writer's `backup-retention`.
    pub(super) retention_s: u64,
    /// The timeline's first snapshot may lack damaged keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) lacks_keys: bool,
    /// The number of its writer's first claim since that is a primary, or 0 if it is unknown.
    #[serde(default)]
    pub(super) first_number: u64,
    /// It is a transfer by a demoted primary, which may have been a copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_revocable: bool,
    /// When it was created, by the store's clock.
    #[serde(skip)]
    pub(super) stored_ms: u64,
}

impl BackupClaim {
    pub(super) fn name(&self) -> String {
        claim_name(self.group, self.number)
    }

    /// Returns false if another writer has taken the number.
    pub(super) fn create(&self, store: &BackupStore) -> Result<bool, BackupError> {
        let json = serde_json::to_string(self).expect("plain data");
        let text = format!("{json}\n{}\n", crc32fast::hash(json.as_bytes()));
        store.create(&self.name(), text.as_bytes())
    }

    fn parse(file: &ListedFile, bytes: &[u8]) -> Option<Self> {
        let (json, crc) = str::from_utf8(bytes).ok()?.trim_end().split_once('\n')?;
        let claim = Self { stored_ms: file.stored_ms, ..serde_json::from_str(json).ok()? };
        (crc.parse() == Ok(crc32fast::hash(json.as_bytes())) && claim.name() == file.name)
            .then_some(claim)
    }
}

pub(super) fn claim_name(group: Option<GroupId>, number: u64) -> String {
    format!("{}claims/{number:010}.claim", group_folder(group))
}

fn number_of(file: &ListedFile) -> Option<u64> {
    let (folder, number) = file.name.strip_suffix(".claim")?.split_once("claims/")?;
    let (group, number) = (folder.trim_end_matches('/').parse().ok(), number.parse().ok()?);
    (claim_name(group, number) == file.name).then_some(number)
}

/// Reads the claims in a listing. Also returns the names of those that are damaged.
pub(super) fn read_claims(
    store: &BackupStore,
    files: &[ListedFile],
) -> Result<(Vec<BackupClaim>, Vec<String>), BackupError> {
    let cache = || store.claim_cache.lock().unwrap_or_else(PoisonError::into_inner);
    let (mut claims, mut unknown, mut damaged) = (BTreeMap::new(), Vec::new(), Vec::new());
    for file in files.iter().filter(|file| number_of(file).is_some()) {
        match cache().get(file) {
            Some(claim) => drop(claims.insert(file.clone(), claim.clone())),
            None => unknown.push(file),
        }
    }
    for batch in unknown.chunks(PARALLEL_READS) {
        let names: Vec<&str> = batch.iter().map(|file| &*file.name).collect();
        for (&file, bytes) in batch.iter().zip(store.read_whole(&names)?) {
            match bytes.map(|bytes| BackupClaim::parse(file, &bytes)) {
                Some(Some(claim)) => drop(claims.insert(file.clone(), claim)),
                Some(None) => damaged.push(file.name.clone()),
                // Retention has just deleted it.
                None => {}
            }
        }
    }
    cache().clone_from(&claims);
    damaged.compact_sort();
    Ok((claims.into_values().collect(), damaged))
}

/// What a writer must know of a group's folder to make a claim.
#[derive(Debug, Default)]
pub(super) struct ClaimHistory {
    /// Oldest first.
    pub(super) claims: Vec<BackupClaim>,
    pub(super) next_number: u64,
    pub(super) timelines: Vec<TimelineId>,
}

impl ClaimHistory {
    pub(super) fn read(store: &BackupStore, group: Option<GroupId>) -> Result<Self, BackupError> {
        let folder = group_folder(group);
        // A claim precedes its timeline, so in this order no timeline seems to lack one.
        let timelines = store.list_folders(&folder)?;
        let files = store.list(&(folder + "claims"))?.claims;
        Ok(Self {
            claims: read_claims(store, &files)?.0,
            next_number: files.iter().filter_map(number_of).max().unwrap_or(0) + 1,
            timelines: timelines.iter().filter_map(|name| TimelineId::parse(name)).collect(),
        })
    }

    pub(super) fn head(&self) -> Option<&BackupClaim> {
        self.claims.iter().rfind(|claim| claim.kind != ClaimKind::Late).or(self.claims.last())
    }

    /// The highest [`BackupClaim::order_ms`], and its timeline.
    pub(super) fn newest(&self) -> (u64, Option<TimelineId>) {
        let claimed = self.claims.iter().map(|claim| (claim.order_ms, claim.timeline));
        let started = self.timelines.iter().map(|id| (id.start_ms, Some(*id)));
        claimed.chain(started).max().unwrap_or_default()
    }
}

/// Lets the servers of a data set continue a backup, and no others.
pub(crate) fn transfer(
    store: &BackupStore,
    group: Option<GroupId>,
    data_set: DataSetId,
    is_revocable: bool,
) -> Result<(), BackupError> {
    loop {
        let (history, kind) = (ClaimHistory::read(store, group)?, ClaimKind::Transfer);
        let (number, nonce, order_ms) = (history.next_number, entropy(), history.newest().0 + 1);
        let claim = BackupClaim {
            group,
            number,
            nonce,
            kind,
            data_set,
            order_ms,
            is_revocable,
            ..BackupClaim::default()
        };
        if claim.create(store)? {
            return Ok(());
        }
    }
}
