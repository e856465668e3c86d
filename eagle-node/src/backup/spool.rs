//! The *spool*: the folder `backup-spool`, in which objects wait for their upload.
//!
//! ```text
//!   NAME.open ─▶ written, synced ─▶ NAME ─▶ uploaded ─▶ deleted, or NAME.uploaded
//! ```
//!
//! A file has its object's name, with `_` for `/`. The file `url` names the store that they are
//! for, and `resume` has the state of the timeline at a clean shutdown. `TIMELINE.claim` is a
//! claim that is not made yet, and `TIMELINE.backlog` the backlog at a promotion. The last uploaded
//! segment stays as an empty file, by which an old copy of the folder recognizes itself.
//!
//! Invariant: the segments of a timeline are uploaded in order, after its claim and its first
//! snapshot. That snapshot has an open file from its cut on, so that a start can delete a timeline
//! that lacks it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io::{self, Seek},
    os::{fd::AsRawFd, unix::fs::DirBuilderExt},
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
};

use eagle_shard::compact_sort::CompactSort;
use rustix::fs::{AtFlags, CWD};
use serde::{Deserialize, Serialize};

use super::{
    name::{ObjectKind, ObjectName, TimelineId},
    segment::{SegmentRecord, SegmentWriter},
};
use crate::{
    config::Config, file_ops, import::source::own_file_suffix, os::entropy::entropy,
    replication::primary::SavedBacklog, shared::replication::data_set::DataSetId,
};

const OPEN_SUFFIX: &str = ".open";
const UPLOADED_SUFFIX: &str = ".uploaded";
const CLAIM_SUFFIX: &str = ".claim";
const BACKLOG_SUFFIX: &str = ".backlog";
/// The spool takes up to this fraction of the disk space that would be free without it.
const FREE_SPACE_DIVISOR: u64 = 10;

/// How the part of a timeline that needs a claim begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TimelineOrigin {
    Snapshot,
    Promotion,
    /// After a clean shutdown, with this segment.
    Resumed(u64),
}

/// A claim that the objects of a timeline wait for.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PendingClaim {
    pub(super) timeline: TimelineId,
    pub(super) origin: TimelineOrigin,
    pub(super) data_set: DataSetId,
    pub(super) nonce: u64,
    /// The timeline's first snapshot may lack damaged keys.
    #[serde(default)]
    pub(super) lacks_keys: bool,
    /// Orders the claims of this spool, whatever the clock does.
    serial: u64,
    /// Its objects are being deleted.
    is_rejected: bool,
}

impl PendingClaim {
    pub(super) fn first_sequence(&self) -> u64 {
        if let TimelineOrigin::Resumed(sequence) = self.origin { sequence } else { 0 }
    }
}

/// The spool of a node. See the [module](self).
#[derive(Debug)]
pub(super) struct BackupSpool {
    dir: PathBuf,
    url: String,
    index: Mutex<SpoolIndex>,
}

#[derive(Debug, Default)]
struct SpoolIndex {
    /// The complete objects with their sizes, and the sum of those, by [`ObjectKind`].
    objects: [BTreeMap<ObjectName, u64>; 2],
    bytes: [u64; 2],
    /// The timelines whose first snapshot is not in the store.
    unstarted: BTreeSet<TimelineId>,
    claims: BTreeMap<TimelineId, PendingClaim>,
    /// The timelines whose objects are deleted from a sequence number on.
    discarded: BTreeMap<TimelineId, u64>,
    last_uploaded: Option<ObjectName>,
}

impl BackupSpool {
    pub(super) fn new(config: &Config, url: String) -> Self {
        let dir = config.data_dir().join(format!("backup-spool{}", own_file_suffix(config)));
        Self { dir, url, index: Mutex::default() }
    }

    /// Creates the folder, or adopts the files of the last process. Takes its `resume`.
    pub(super) fn open(&self) -> io::Result<Option<Vec<u8>>> {
        let (url_path, resume_path) = (self.dir.join("url"), self.dir.join("resume"));
        if let Some(Ok(old_url)) = file_ops::read(&url_path)?.map(String::from_utf8)
            && old_url != self.url
        {
            self.set_aside(&old_url)?;
        }
        if !file_ops::exists(&self.dir)? {
            file_ops::optional(fs::rename(self.aside_dir(&self.url), &self.dir))?;
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        // Without it, a snapshot begins a new timeline.
        let resume = file_ops::retry(|| fs::read(&resume_path)).ok();
        file_ops::unlink(&resume_path)?;
        file_ops::replace(&url_path, self.url.as_bytes())?;
        let (mut open_names, mut claims) = (Vec::new(), Vec::new());
        for entry in fs::read_dir(&self.dir)? {
            let text = entry?.file_name().to_string_lossy().replace('_', "/");
            open_names.extend(text.strip_suffix(OPEN_SUFFIX).and_then(ObjectName::parse));
            ObjectName::parse(&text).map_or(Ok(()), |name| self.add(name))?;
            if let Some(name) = text.strip_suffix(UPLOADED_SUFFIX).and_then(ObjectName::parse) {
                self.set_last_uploaded(self.last_uploaded().max(Some(name)))?;
            } else if text.ends_with(CLAIM_SUFFIX) {
                claims.extend(serde_json::from_slice::<PendingClaim>(&fs::read(self.file(&text))?));
            }
        }
        // Segments come first, because they may be deleted with their snapshot.
        open_names.compact_sort();
        for name in open_names.into_iter().rev() {
            match name.kind {
                ObjectKind::Segment => self.recover_segment(name)?,
                ObjectKind::Snapshot => self.cancel_snapshot(name)?,
            }
        }
        for claim in claims {
            self.lock().claims.insert(claim.timeline, claim);
            if claim.is_rejected {
                self.discard(claim.timeline, claim.first_sequence())?;
            }
            if claim.is_rejected || self.names().iter().all(|name| name.timeline != claim.timeline)
            {
                self.finish_claim(claim.timeline)?;
            }
        }
        Ok(resume)
    }

    /// Moves the folder away if it has objects for another store, and otherwise deletes it.
    fn set_aside(&self, old_url: &str) -> io::Result<()> {
        let mut has_objects = false;
        for entry in fs::read_dir(&self.dir)? {
            let text = entry?.file_name().to_string_lossy().replace('_', "/");
            has_objects |= ObjectName::parse(text.trim_end_matches(OPEN_SUFFIX)).is_some();
        }
        if !has_objects {
            return self.delete();
        }
        let aside = self.aside_dir(old_url);
        file_ops::optional(fs::remove_dir_all(&aside))?;
        fs::rename(&self.dir, &aside)?;
        tracing::warn!(
            "backup-url has changed, and '{}' has what {old_url} lacks. Start with that URL once to \
             upload it, or delete the folder",
            aside.display()
        );
        Ok(())
    }

    fn aside_dir(&self, url: &str) -> PathBuf {
        self.dir.with_added_extension(format!("{:08x}", crc32fast::hash(url.as_bytes())))
    }

    /// Deletes the folder.
    pub(super) fn delete(&self) -> io::Result<()> {
        file_ops::optional(fs::remove_dir_all(&self.dir)).map(drop)
    }

    /// Makes the next objects of a timeline wait for a claim, unless they already do.
    pub(super) fn begin_claim(
        &self,
        timeline: TimelineId,
        origin: TimelineOrigin,
        data_set: DataSetId,
        lacks_keys: bool,
    ) -> io::Result<()> {
        if self.pending_claim(timeline).is_none() {
            let serial = self.lock().claims.values().map(|it| it.serial + 1).max().unwrap_or(0);
            let (nonce, is_rejected) = (entropy(), false);
            let claim =
                PendingClaim { timeline, origin, data_set, nonce, lacks_keys, serial, is_rejected };
            self.write_claim(&claim)?;
            self.lock().claims.insert(timeline, claim);
        }
        Ok(())
    }

    pub(super) fn pending_claim(&self, timeline: TimelineId) -> Option<PendingClaim> {
        self.lock().claims.get(&timeline).copied()
    }

    pub(super) fn next_claim(&self) -> Option<PendingClaim> {
        self.lock().claims.values().min_by_key(|claim| claim.serial).copied()
    }

    /// Releases the objects of a timeline for their upload.
    pub(super) fn finish_claim(&self, timeline: TimelineId) -> io::Result<()> {
        for suffix in [BACKLOG_SUFFIX, CLAIM_SUFFIX] {
            file_ops::unlink(&self.file(&format!("{timeline}{suffix}")))?;
        }
        self.lock().claims.remove(&timeline);
        Ok(())
    }

    pub(super) fn save_backlog(&self, timeline: TimelineId, of: &SavedBacklog) -> io::Result<()> {
        file_ops::replace(&self.file(&format!("{timeline}{BACKLOG_SUFFIX}")), &of.encode())
    }

    pub(super) fn read_backlog(&self, timeline: TimelineId) -> Option<SavedBacklog> {
        let path = self.file(&format!("{timeline}{BACKLOG_SUFFIX}"));
        SavedBacklog::decode(&file_ops::retry(|| fs::read(&path)).ok()?)
    }

    /// Deletes the present and future objects of a timeline from a sequence number on.
    pub(super) fn discard(&self, timeline: TimelineId, sequence: u64) -> io::Result<()> {
        self.lock().discarded.entry(timeline).or_insert(sequence);
        let claim = self.pending_claim(timeline);
        // A full disk must not prevent the deletion.
        let marked =
            claim.map(|claim| self.write_claim(&PendingClaim { is_rejected: true, ..claim }));
        for name in self.names().into_iter().rev() {
            if name.timeline == timeline && name.sequence >= sequence {
                self.remove(name)?;
            }
        }
        self.lock().claims.remove(&timeline);
        file_ops::unlink(&self.file(&format!("{timeline}{BACKLOG_SUFFIX}")))?;
        marked.unwrap_or(Ok(()))
    }

    pub(super) fn is_discarded(&self, timeline: TimelineId) -> bool {
        self.lock().discarded.contains_key(&timeline)
    }

    /// Deletes all objects if they take more space than is free. Returns whether it did.
    pub(super) fn yield_space(&self) -> io::Result<bool> {
        if self.bytes() <= self.free_bytes()? {
            return Ok(false);
        }
        // An upload may have arrived without its response.
        self.set_last_uploaded(None)?;
        let timelines: BTreeSet<_> = self.names().iter().map(|name| name.timeline).collect();
        timelines.into_iter().try_for_each(|timeline| self.discard(timeline, 0)).map(|()| true)
    }

    pub(super) fn last_uploaded(&self) -> Option<ObjectName> {
        self.lock().last_uploaded
    }

    /// Removes a segment, and keeps its name.
    pub(super) fn mark_uploaded(&self, name: ObjectName) -> io::Result<()> {
        let marker = self.file(&format!("{name}{UPLOADED_SUFFIX}"));
        fs::rename(self.path(name), &marker)?;
        // If these fail, the files only take space. An error would have the segment uploaded again,
        // and its absence would then end the timeline.
        drop(File::create(marker));
        drop(self.set_last_uploaded(Some(name)));
        self.forget(name);
        Ok(())
    }

    fn set_last_uploaded(&self, name: Option<ObjectName>) -> io::Result<()> {
        let old =
            std::mem::replace(&mut self.lock().last_uploaded, name).filter(|it| Some(*it) != name);
        old.map_or(Ok(()), |old| file_ops::unlink(&self.file(&format!("{old}{UPLOADED_SUFFIX}"))))
    }

    fn write_claim(&self, claim: &PendingClaim) -> io::Result<()> {
        let path = self.file(&format!("{}{CLAIM_SUFFIX}", claim.timeline));
        file_ops::replace(&path, &serde_json::to_vec(claim)?)
    }

    /// A file that exists once this node has reached the store.
    pub(super) fn connected_marker(&self) -> PathBuf {
        self.dir.join("connected")
    }

    pub(super) fn save_resume(&self, state: &[u8]) -> io::Result<()> {
        file_ops::replace(&self.dir.join("resume"), state)
    }

    pub(super) fn begin_segment(
        &self,
        name: ObjectName,
        version: u32,
    ) -> io::Result<SegmentWriter> {
        SegmentWriter::create(&self.open_path(name), version)
    }

    /// Writes a segment with one record, in place of what an earlier attempt has left.
    pub(super) fn write_segment(
        &self,
        name: ObjectName,
        record: SegmentRecord<'_>,
    ) -> io::Result<()> {
        [name.unix_ms, record.unix_ms]
            .into_iter()
            .try_for_each(|unix_ms| self.remove(ObjectName { unix_ms, ..name }))?;
        file_ops::unlink(&self.open_path(name))?;
        let mut writer = self.begin_segment(name, 2)?;
        writer.append(record)?;
        self.seal_segment(name, writer, name.unix_ms)
    }

    /// Completes a segment that has all writes before `unix_ms`.
    pub(super) fn seal_segment(
        &self,
        open_name: ObjectName,
        writer: SegmentWriter,
        unix_ms: u64,
    ) -> io::Result<()> {
        let name = ObjectName { unix_ms, ..open_name };
        writer.finish(name)?;
        fs::rename(self.open_path(open_name), self.path(name))?;
        self.sync_and_add(name)
    }

    /// Completes a segment after a crash or a failed write.
    pub(super) fn recover_segment(&self, name: ObjectName) -> io::Result<()> {
        match SegmentWriter::recover(&self.open_path(name))? {
            Some((writer, last_ms)) => self.seal_segment(name, writer, last_ms),
            None => fs::remove_file(self.open_path(name)),
        }
    }

    pub(super) fn begin_snapshot(&self, name: ObjectName) -> io::Result<()> {
        File::create(self.open_path(name))?;
        self.lock().unstarted.extend((name.sequence == 0).then_some(name.timeline));
        Ok(())
    }

    /// Gives the unnamed file of a snapshot its name, or copies it if it is on another file system.
    pub(super) fn save_snapshot(&self, name: ObjectName, mut file: File) -> io::Result<()> {
        // The pools need space too.
        if file.metadata()?.len() > self.free_bytes()? / 2 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.sync_all()?;
        let unnamed = format!("/proc/self/fd/{}", file.as_raw_fd());
        if rustix::fs::linkat(CWD, unnamed, CWD, self.path(name), AtFlags::SYMLINK_FOLLOW).is_err()
        {
            let mut copy = File::create(self.open_path(name))?;
            file.rewind()?;
            io::copy(&mut file, &mut copy)?;
            copy.sync_all()?;
            fs::rename(self.open_path(name), self.path(name))?;
        }
        file_ops::unlink(&self.open_path(name))?;
        self.sync_and_add(name)
    }

    /// Ends a snapshot that was uploaded without the spool.
    pub(super) fn finish_streamed(&self, name: ObjectName) -> io::Result<()> {
        file_ops::unlink(&self.open_path(name)).and_then(|()| self.remove(name))
    }

    /// Gives up a snapshot that was not saved, and the segments that are useless without it.
    pub(super) fn cancel_snapshot(&self, name: ObjectName) -> io::Result<()> {
        if name.sequence == 0 && !file_ops::exists(&self.path(name))? {
            self.discard(name.timeline, 0)?;
            self.lock().unstarted.remove(&name.timeline);
        }
        file_ops::unlink(&self.open_path(name))
    }

    /// The oldest object of a kind that may be uploaded.
    pub(super) fn next_upload(&self, kind: ObjectKind) -> Option<ObjectName> {
        let index = self.lock();
        let mut names = index.objects[kind as usize].keys().copied();
        names.find(|name| {
            index.claims.get(&name.timeline).is_none_or(|it| name.sequence < it.first_sequence())
                && (kind == ObjectKind::Snapshot || !index.unstarted.contains(&name.timeline))
        })
    }

    pub(super) fn remove(&self, name: ObjectName) -> io::Result<()> {
        file_ops::unlink(&self.path(name))?;
        self.forget(name);
        Ok(())
    }

    fn forget(&self, name: ObjectName) {
        let (mut index, kind) = (self.lock(), name.kind as usize);
        index.bytes[kind] -= index.objects[kind].remove(&name).unwrap_or(0);
        if name == name.timeline.first_snapshot() {
            index.unstarted.remove(&name.timeline);
        }
    }

    /// All complete objects.
    pub(super) fn names(&self) -> BTreeSet<ObjectName> {
        self.lock().objects.iter().flat_map(BTreeMap::keys).copied().collect()
    }

    pub(super) fn segment_count(&self) -> usize {
        self.lock().objects[ObjectKind::Segment as usize].len()
    }

    /// The size of the complete objects of a kind.
    pub(super) fn bytes_of(&self, kind: ObjectKind) -> u64 {
        self.lock().bytes[kind as usize]
    }

    pub(super) fn bytes(&self) -> u64 {
        self.lock().bytes.iter().sum()
    }

    pub(super) fn limit_bytes(&self) -> io::Result<u64> {
        Ok((self.free_bytes()? + self.bytes()) / FREE_SPACE_DIVISOR)
    }

    pub(super) fn path(&self, name: ObjectName) -> PathBuf {
        self.file(&name.to_string())
    }

    fn open_path(&self, name: ObjectName) -> PathBuf {
        self.file(&format!("{name}{OPEN_SUFFIX}"))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name.replace('/', "_"))
    }

    /// A complete object is uploaded even if its name here is not durable.
    fn sync_and_add(&self, name: ObjectName) -> io::Result<()> {
        let synced = file_ops::sync_dir(&self.dir);
        self.add(name).and(synced)
    }

    fn add(&self, name: ObjectName) -> io::Result<()> {
        let bytes = file_ops::retry(|| fs::metadata(self.path(name)))?.len();
        let (mut index, kind) = (self.lock(), name.kind as usize);
        if index.discarded.get(&name.timeline).is_some_and(|first| name.sequence >= *first) {
            return file_ops::unlink(&self.path(name));
        }
        if index.objects[kind].insert(name, bytes).is_none() {
            index.bytes[kind] += bytes;
        }
        index.unstarted.extend((name == name.timeline.first_snapshot()).then_some(name.timeline));
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(file_ops::free_bytes(&rustix::fs::statvfs(&self.dir)?))
    }

    fn lock(&self) -> MutexGuard<'_, SpoolIndex> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
