//! Listings of the store. A week of segments takes hundreds of requests, so a failover lists only
//! the folders and the end of one timeline.

use std::ops::ControlFlow;

use eagle_shard::compact_sort::CompactSort;
use futures_util::{FutureExt, TryStreamExt};
use object_store::{ObjectMeta, path::Path as ObjectPath};

use super::{
    BackupStore, StoreUrl, StoredObject, check_folder,
    runs::{ObjectVisitor, SegmentSpan, StoreListing},
    timeline_folder::TimelineFolder,
};
use crate::backup::{
    error::BackupError,
    name::{ObjectKind, ObjectName, TimelineId},
};

/// The objects in one response of S3.
pub(super) const PAGE_LEN: usize = 1000;

/// Objects, and whether more may follow.
type PageResult = Result<(Vec<StoredObject>, bool), BackupError>;

/// Any object of a listing, with its name below the backup's URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListedFile {
    pub(crate) name: String,
    pub(super) bytes: u64,
    pub(crate) stored_ms: u64,
}

impl ListedFile {
    /// `None` unless it is a snapshot or a segment.
    pub(crate) fn to_object(&self) -> Option<StoredObject> {
        let name = ObjectName::parse(&self.name)?;
        Some(StoredObject { name, bytes: self.bytes, stored_ms: self.stored_ms })
    }
}

impl BackupStore {
    /// Lists everything below a folder, which may be empty for the root.
    pub(crate) fn list(&self, folder: &str) -> Result<StoreListing, BackupError> {
        if let StoreUrl::Folder(root) = &self.url {
            return self.while_mounted(|| super::folder::list(root, folder));
        }
        let mut listing = StoreListing::default();
        self.list_pages(folder, String::new(), &mut |file| {
            listing.add_file(file);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(listing)
    }

    /// Visits the segments that the store has within a span.
    pub(super) fn list_span(
        &self,
        &SegmentSpan { timeline, ref sequences }: &SegmentSpan,
        visit: &mut ObjectVisitor<'_>,
    ) -> Result<(), BackupError> {
        if sequences.is_empty() {
            return Ok(());
        }
        let is_wanted = |sequence| sequences.contains(&sequence);
        if let Some(folder) = self.folder_of(timeline) {
            return self.while_mounted(|| folder.list_segments(&is_wanted, visit));
        }
        let after = format!("{timeline}/{:010}", sequences.start);
        self.list_pages(&timeline.to_string(), after, &mut |file| {
            let is_segment = |it: &StoredObject| {
                (it.name.timeline, it.name.kind) == (timeline, ObjectKind::Segment)
            };
            match file.to_object().filter(is_segment) {
                Some(segment) if is_wanted(segment.name.sequence) => visit(segment),
                Some(later) if later.name.sequence >= sequences.end => Ok(ControlFlow::Break(())),
                _ => Ok(ControlFlow::Continue(())),
            }
        })
    }

    /// Lists the first objects of a timeline from a sequence number on.
    pub(crate) fn list_from(&self, timeline: TimelineId, sequence: u64) -> PageResult {
        if let Some(folder) = self.folder_of(timeline) {
            return Ok((self.while_mounted(|| folder.first_objects(sequence, PAGE_LEN))?, true));
        }
        let after = format!("{timeline}/{sequence:010}");
        let (page, has_more) = self.list_page(&timeline.to_string(), &after)?;
        Ok((page.iter().filter_map(ListedFile::to_object).collect(), has_more))
    }

    /// Lists the last objects of a timeline.
    pub(crate) fn list_end(&self, timeline: TimelineId) -> Result<Vec<StoredObject>, BackupError> {
        match self.folder_of(timeline) {
            Some(folder) => self.while_mounted(|| folder.last_objects(PAGE_LEN)),
            None => find_last_page(&|sequence| self.list_from(timeline, sequence)),
        }
    }

    /// Lists the folders in a folder.
    pub(crate) fn list_folders(&self, folder: &str) -> Result<Vec<String>, BackupError> {
        if let StoreUrl::Folder(root) = &self.url {
            let names = self.while_mounted(|| super::folder::list_folders(&root.join(folder)))?;
            return Ok(names.iter().map(|name| format!("{folder}{name}")).collect());
        }
        let path = self.path(folder);
        let listing = self.block_on(self.objects.list_with_delimiter(Some(&path)))?;
        let names = listing.common_prefixes.iter().filter_map(|path| path.filename());
        Ok(names.map(|name| format!("{folder}{name}")).collect())
    }

    fn folder_of(&self, timeline: TimelineId) -> Option<TimelineFolder<'_>> {
        let StoreUrl::Folder(root) = &self.url else { return None };
        Some(TimelineFolder { root, timeline })
    }

    /// The files of a volume that is unmounted before or during a listing would seem deleted.
    fn while_mounted<T>(
        &self,
        list: impl FnOnce() -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        check_folder(&self.url)?;
        let listing = list()?;
        check_folder(&self.url).map(|()| listing)
    }

    /// Visits the objects below a folder of a bucket whose names follow `after`, in order.
    fn list_pages(
        &self,
        folder: &str,
        mut after: String,
        visit: &mut dyn FnMut(ListedFile) -> Result<ControlFlow<()>, BackupError>,
    ) -> Result<(), BackupError> {
        loop {
            let (page, has_more) = self.list_page(folder, &after)?;
            for file in page {
                after.clone_from(&file.name);
                if visit(file)?.is_break() {
                    return Ok(());
                }
            }
            if !has_more {
                return Ok(());
            }
        }
    }

    fn list_page(&self, folder: &str, after: &str) -> Result<(Vec<ListedFile>, bool), BackupError> {
        let (root, folder) = (self.path(""), self.path(folder));
        // A listed name is encoded already.
        let offset =
            ObjectPath::parse(format!("{root}/{after}")).map_err(object_store::Error::from)?;
        let request = || {
            let mut listing = match after {
                "" => self.objects.list(Some(&folder)),
                _ => self.objects.list_with_offset(Some(&folder), &offset),
            };
            async move {
                // S3's directory buckets list in no order, so no part of their listing is a page.
                let (mut page, mut is_ordered) = (Vec::<ObjectMeta>::new(), true);
                while let Some(object) = listing.try_next().await? {
                    is_ordered &= page.last().is_none_or(|last| last.location < object.location);
                    page.push(object);
                    if is_ordered && page.len() == PAGE_LEN {
                        return Ok((page, true));
                    }
                }
                Ok((page, false))
            }
            .boxed()
        };
        let (page, has_more) = self.block_on(self.retry(&self.retry_policy, &request))?;
        let files = page.iter().filter_map(|object| {
            let name = object.location.as_ref().strip_prefix(root.as_ref())?;
            let name = name.trim_start_matches('/').to_owned();
            Some(ListedFile { name, bytes: object.size, stored_ms: stored_ms(object) })
        });
        let mut files: Vec<_> = files.collect();
        files.compact_sort();
        Ok((files, has_more))
    }
}

pub(super) fn stored_ms(object: &ObjectMeta) -> u64 {
    object.last_modified.timestamp_millis().try_into().unwrap_or(0)
}

/// Searches exponentially, and then by bisection.
fn find_last_page(list_from: &dyn Fn(u64) -> PageResult) -> Result<Vec<StoredObject>, BackupError> {
    let ((mut objects, mut has_more), mut end) = (list_from(0)?, u64::MAX);
    while has_more
        && let Some(known) = objects.last().map(|last| last.name.sequence)
        && known + 1 < end
    {
        let probe = known.midpoint(end).min(4 * known + 1);
        match list_from(probe)? {
            (page, _) if page.is_empty() => end = probe,
            page => (objects, has_more) = page,
        }
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn the_end_of_a_timeline_takes_few_requests() {
        // The last timeline has a week of segments, after a year of retention.
        let timeline = TimelineId { group: None, start_ms: 1, random: 1 };
        for stored in [0..0, 0..7, 0..1000, 0..1001, 5..54_321, 31_000_000..31_604_800] {
            let requests = Cell::new(0);
            let found = find_last_page(&|first| {
                requests.update(|count| count + 1);
                let page = (first.max(stored.start)..stored.end).take(PAGE_LEN);
                let names = page.map(|sequence| timeline.object(ObjectKind::Segment, sequence, 1));
                let page: Vec<_> =
                    names.map(|name| StoredObject { name, bytes: 1, stored_ms: 1 }).collect();
                let is_full = page.len() == PAGE_LEN;
                Ok((page, is_full))
            });
            assert_eq!(found.unwrap().last().map(|it| it.name.sequence), stored.max());
            assert!(requests.get() < 30, "{requests:?}");
        }
    }
}
