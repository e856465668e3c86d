//! Writes objects to the store. A large one goes in parts, of which a few are in memory.

use std::{fs, io::Read, sync::atomic::Ordering};

use futures_util::{FutureExt, future::try_join_all};
use object_store::{
    ObjectStore, ObjectStoreExt, PutMode, PutPayload, aws::AmazonS3, multipart::MultipartStore,
    path::Path as ObjectPath,
};

use super::{BackupStore, PARALLEL_PARTS, PART_BYTES, RetryPolicy, StoreUrl, check_folder};
use crate::backup::{error::BackupError, name::ObjectName};

/// Half of what S3 allows in an object, because a size may be an estimate.
const PLANNED_PARTS_MAX: u64 = 5_000;

/// The smallest part that S3 allows.
const PART_BYTES_MIN: u64 = 5 << 20;

/// Divides the contents of an object into parts.
struct PartReader<'a> {
    source: &'a mut dyn Read,
    part_bytes: u64,
    parallel_parts: usize,
    total_bytes: u64,
    /// The parts to upload next. Empty at the end.
    parts: Vec<PutPayload>,
}

impl PartReader<'_> {
    fn advance(&mut self) -> Result<(), BackupError> {
        self.parts.clear();
        while self.parts.len() < self.parallel_parts {
            let mut part = Vec::new();
            match self.source.take(self.part_bytes).read_to_end(&mut part)? {
                0 => break,
                len => self.total_bytes += len as u64,
            }
            self.parts.push(part.into());
        }
        Ok(())
    }
}

impl BackupStore {
    /// Creates a small object, unless it exists. Returns whether it has these contents now.
    pub(crate) fn create(&self, name: &str, bytes: &[u8]) -> Result<bool, BackupError> {
        check_folder(&self.url)?;
        let (path, payload) = (self.path(name), PutPayload::from(bytes.to_vec()));
        let read = || Ok::<_, BackupError>(self.read_whole(&[name])?.remove(0));
        let create = || self.put(&path, &payload, &PutMode::Create);
        let created = match create() {
            // One failed system call must not make the write unconditional.
            Err(_) if self.bucket.is_none() => create(),
            created => created,
        };
        match created {
            // The store has no conditional writes, or the file system no hard links.
            Err(BackupError::Store(reason))
                if !reason.contains("Conflict") && read()?.is_none() =>
            {
                self.put(&path, &payload, &PutMode::Overwrite)?;
            }
            Err(BackupError::Store(_)) => {}
            result => result?,
        }
        Ok(read()?.is_some_and(|stored| stored == bytes))
    }

    /// Uploads an object of about this size, and returns its size. The policy applies to its parts.
    /// They take about `memory_bytes` together, if that is less than usual.
    pub(crate) fn upload(
        &self,
        name: ObjectName,
        (source, expected_bytes): (&mut dyn Read, u64),
        memory_bytes: u64,
        policy: &RetryPolicy<'_>,
        on_progress: &dyn Fn(),
    ) -> Result<u64, BackupError> {
        check_folder(&self.url)?;
        if let StoreUrl::Folder(folder) = &self.url {
            // The temporary file of an upload that a crash has interrupted. No listing shows it.
            let _ = fs::remove_file(folder.join(format!("{name}#1")));
        }
        let path = self.path(&name.to_string());
        let part_bytes = (memory_bytes / PARALLEL_PARTS as u64).clamp(PART_BYTES_MIN, PART_BYTES);
        let part_bytes = part_bytes.max(expected_bytes / PLANNED_PARTS_MAX);
        let parallel_parts = (memory_bytes / part_bytes).clamp(1, PARALLEL_PARTS as u64) as usize;
        let mut reader =
            PartReader { source, part_bytes, parallel_parts, total_bytes: 0, parts: Vec::new() };
        reader.advance()?;
        if reader.total_bytes < part_bytes {
            self.put(&path, &reader.parts.pop().unwrap_or_default(), &PutMode::Overwrite)?;
        } else if let Some(bucket) = self.writing_client() {
            self.upload_to_bucket(bucket, &path, &mut reader, policy, on_progress)?;
        } else {
            self.upload_to_folder(&path, &mut reader)?;
        }
        Ok(reader.total_bytes)
    }

    fn writing_client(&self) -> Option<&AmazonS3> {
        Some(&self.bucket.as_ref()?[usize::from(self.needs_checksums.load(Ordering::Relaxed))])
    }

    fn put(
        &self,
        path: &ObjectPath,
        payload: &PutPayload,
        mode: &PutMode,
    ) -> Result<(), BackupError> {
        let request = || {
            let client: &dyn ObjectStore = match self.writing_client() {
                Some(bucket) => bucket,
                None => &self.objects,
            };
            client.put_opts(path, payload.clone(), mode.clone().into())
        };
        self.block_on(self.retry(&self.retry_policy, &request)).map(drop)
    }

    fn upload_to_bucket(
        &self,
        bucket: &AmazonS3,
        path: &ObjectPath,
        reader: &mut PartReader<'_>,
        policy: &RetryPolicy<'_>,
        on_progress: &dyn Fn(),
    ) -> Result<(), BackupError> {
        let id = &self.block_on(self.retry(policy, &|| bucket.create_multipart(path)))?;
        let mut upload = || {
            let mut stored = Vec::new();
            while !reader.parts.is_empty() {
                let puts =
                    reader.parts.iter().zip(stored.len()..).map(|(part, index)| async move {
                        self.retry(policy, &|| bucket.put_part(path, id, index, part.clone())).await
                    });
                stored.extend(self.block_on(try_join_all(puts))?);
                on_progress();
                reader.advance()?;
            }
            let complete = || bucket.complete_multipart(path, id, stored.clone()).boxed();
            self.block_on(self.retry(policy, &complete)).map(drop)
        };
        // The first error is the one to report.
        upload().inspect_err(|_| drop(self.block_on(bucket.abort_multipart(path, id))))
    }

    /// After a failure, dropping the upload removes its temporary file.
    fn upload_to_folder(
        &self,
        path: &ObjectPath,
        reader: &mut PartReader<'_>,
    ) -> Result<(), BackupError> {
        let mut upload = self.block_on(self.objects.put_multipart(path))?;
        while !reader.parts.is_empty() {
            let puts = reader.parts.iter().map(|part| upload.put_part(part.clone()));
            self.block_on(try_join_all(puts))?;
            reader.advance()?;
        }
        Ok(self.block_on(upload.complete()).map(drop)?)
    }
}
