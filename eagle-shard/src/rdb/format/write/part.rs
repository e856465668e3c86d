//! Lets several threads encode the keys of one file. Blocks are independent of each other, so each
//! thread adds whole blocks, in any order.

use std::{
    io::{self, Write},
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::{RdbSink, RdbWriter};

/// The size at which a part ends a block.
pub(super) const BLOCK_BYTES: usize = 512 << 10;
/// A longer block, which has a large value, keeps the file locked until it ends.
const BUFFERED_BYTES_MAX: usize = 2 * BLOCK_BYTES;

/// The unfinished block of one thread.
#[derive(Debug)]
pub struct PartOutput<'f, W> {
    file: &'f Mutex<RdbWriter<W>>,
    locked: Option<MutexGuard<'f, RdbWriter<W>>>,
    buffer: Vec<u8>,
}

fn lock<W>(file: &Mutex<RdbWriter<W>>) -> MutexGuard<'_, RdbWriter<W>> {
    file.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The file keeps its error, so that all parts fail.
fn copy_error<W>(file: &RdbWriter<W>) -> io::Result<()> {
    file.error.as_ref().map_or(Ok(()), |error| Err(io::Error::new(error.kind(), error.to_string())))
}

impl<W: Write> PartOutput<'_, W> {
    fn end_block(&mut self, keys: u64) -> io::Result<()> {
        self.flush()?;
        let mut file = self.locked.take().expect("a flush locks it");
        file.keys = keys;
        file.end_block();
        copy_error(&file)
    }
}

impl<W: Write> Write for PartOutput<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() + bytes.len() > BUFFERED_BYTES_MAX {
            self.flush()?;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let file = self.locked.get_or_insert_with(|| lock(self.file));
        file.put(&self.buffer);
        self.buffer.clear();
        copy_error(file)
    }
}

impl<'f, W: Write> RdbWriter<PartOutput<'f, W>> {
    /// Calls `write` with a writer whose keys are added to `file`. Its error fails the file.
    pub fn part_of(file: &'f Mutex<RdbWriter<W>>, write: impl FnOnce(&mut Self) -> io::Result<()>) {
        let (format, compresses, listpack_form, has_newest_streams) = {
            let file = lock(file);
            (file.format, file.compressor.is_some(), file.listpack_form, file.has_newest_streams)
        };
        let mut part =
            Self::new(PartOutput { file, locked: None, buffer: Vec::new() }, format, compresses);
        part.end_shared_block = Some(PartOutput::end_block);
        (part.listpack_form, part.has_newest_streams) = (listpack_form, has_newest_streams);
        let result = write(&mut part);
        if result.is_ok() && part.len > part.begin {
            part.end_block();
        }
        let mut file = part.out.locked.unwrap_or_else(|| lock(file));
        file.has_boundary_items |= part.has_boundary_items;
        file.error = file.error.take().or(result.err());
    }
}
