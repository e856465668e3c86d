//! A request: one command with its arguments, as ranges into the received bytes.
//!
//! - [`Args`] is what a command sees: a `Copy` view of bytes and ranges. Index 0 is the name.
//! - [`ArgsBatch`] is a batch that the decoder fills. It has all ranges in one vector. So a batch
//!   that is cleared and filled again allocates nothing.
//! - [`OwnedArgs`] owns its bytes. It is for requests that wait, change, or go to another core.
//! - [`encode`] writes a request as clients send it.
//!
//! Invariants: every range of an `Args` is within its bytes, and positions are below 4 GiB.

use std::fmt;
use std::iter::FusedIterator;
use std::ops::Index;

use crate::reply::{Protocol, Reply};

/// The number of ranges for which [`ArgsBatch`] retains memory when it is cleared: 512 KiB.
const RANGES_RETAINED: usize = 64 * 1024;

/// The byte range of one argument within its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArgRange {
    /// Position of the first byte.
    pub start: u32,
    /// Position after the last byte.
    pub end: u32,
}

const _: () = assert!(size_of::<ArgRange>() == 8);

impl ArgRange {
    /// The same range, shifted by `by` bytes.
    pub(crate) fn shifted(self, by: u32) -> Self {
        Self { start: self.start + by, end: self.end + by }
    }

    #[inline]
    fn slice(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.start as usize..self.end as usize]
    }
}

/// The arguments of one request, the command's name first.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    ranges: &'a [ArgRange],
}

impl<'a> Args<'a> {
    /// No arguments, not even a name.
    pub const EMPTY: Self = Self { bytes: &[], ranges: &[] };

    /// The arguments at `ranges` of `bytes`. Reading a range outside of `bytes` panics.
    pub fn new(bytes: &'a [u8], ranges: &'a [ArgRange]) -> Self {
        Self { bytes, ranges }
    }

    /// The number of arguments, including the name.
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether there is no argument, not even a name.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Argument `i`, for as long as the bytes live.
    #[inline]
    pub fn get(&self, i: usize) -> Option<&'a [u8]> {
        self.ranges.get(i).map(|range| range.slice(self.bytes))
    }

    /// All arguments in order.
    #[inline]
    pub fn iter(&self) -> ArgsIter<'a> {
        ArgsIter { bytes: self.bytes, ranges: self.ranges.iter() }
    }

    /// The arguments from `i` on. Panics if there are fewer than `i`.
    #[inline]
    pub fn from(&self, i: usize) -> Args<'a> {
        Args { bytes: self.bytes, ranges: &self.ranges[i..] }
    }

    /// The first `n` arguments. Panics if there are fewer than `n`.
    pub fn first(&self, n: usize) -> Args<'a> {
        Args { bytes: self.bytes, ranges: &self.ranges[..n] }
    }

    /// The range of argument `i`, for [`Self::with_ranges`]. Panics if `i` is out of bounds.
    pub fn range(&self, i: usize) -> ArgRange {
        self.ranges[i]
    }

    /// The ranges of all arguments.
    pub fn ranges(&self) -> &'a [ArgRange] {
        self.ranges
    }

    /// Other arguments in the same bytes.
    pub fn with_ranges<'b>(&self, ranges: &'b [ArgRange]) -> Args<'b>
    where
        'a: 'b,
    {
        Args { bytes: self.bytes, ranges }
    }

    /// Appends copies of all arguments to `bytes`, and their new ranges to `ranges`.
    #[inline]
    pub fn copy_to(&self, bytes: &mut Vec<u8>, ranges: &mut Vec<ArgRange>) {
        ranges.extend(self.ranges.iter().map(|range| append(bytes, range.slice(self.bytes))));
    }

    /// The total length of all arguments, without the protocol's framing.
    #[inline]
    pub fn bytes_len(&self) -> usize {
        let len = |range: &ArgRange| (range.end - range.start) as usize;
        // Each command asks several times, and the vectorized loop is slow to start.
        match self.ranges {
            [name, key] => len(name) + len(key),
            [name, key, value] => len(name) + len(key) + len(value),
            all => all.iter().map(len).sum(),
        }
    }
}

impl Index<usize> for Args<'_> {
    type Output = [u8];

    #[inline]
    fn index(&self, i: usize) -> &[u8] {
        self.ranges[i].slice(self.bytes)
    }
}

impl<'a> IntoIterator for Args<'a> {
    type Item = &'a [u8];
    type IntoIter = ArgsIter<'a>;

    fn into_iter(self) -> ArgsIter<'a> {
        self.iter()
    }
}

impl PartialEq for Args<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for Args<'_> {}

impl fmt::Debug for Args<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|arg| arg.escape_ascii().to_string())).finish()
    }
}

/// An iterator over [`Args`].
#[derive(Clone)]
pub struct ArgsIter<'a> {
    bytes: &'a [u8],
    ranges: std::slice::Iter<'a, ArgRange>,
}

impl<'a> Iterator for ArgsIter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.ranges.next().map(|range| range.slice(self.bytes))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranges.size_hint()
    }
}

impl DoubleEndedIterator for ArgsIter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.ranges.next_back().map(|range| range.slice(self.bytes))
    }
}

impl ExactSizeIterator for ArgsIter<'_> {}
impl FusedIterator for ArgsIter<'_> {}

/// A request that owns its bytes.
#[derive(Clone, Default)]
pub struct OwnedArgs {
    bytes: Vec<u8>,
    ranges: Vec<ArgRange>,
}

impl OwnedArgs {
    /// No arguments yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// The arguments at `ranges` of `bytes`, which are not copied. Reading a range outside of
    /// `bytes` panics.
    pub fn from_parts(bytes: Vec<u8>, ranges: Vec<ArgRange>) -> Self {
        Self { bytes, ranges }
    }

    /// The buffer that holds the arguments.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Appends one argument. Panics above 4 GiB of arguments.
    #[inline]
    pub fn push(&mut self, arg: &[u8]) {
        let range = append(&mut self.bytes, arg);
        self.ranges.push(range);
    }

    /// Removes all arguments and keeps the memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.ranges.clear();
    }

    /// The arguments as commands take them.
    pub fn as_args(&self) -> Args<'_> {
        Args { bytes: &self.bytes, ranges: &self.ranges }
    }

    /// Heap bytes held.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + self.ranges.capacity() * size_of::<ArgRange>()
    }
}

impl<'a> Extend<&'a [u8]> for OwnedArgs {
    fn extend<I: IntoIterator<Item = &'a [u8]>>(&mut self, args: I) {
        args.into_iter().for_each(|arg| self.push(arg));
    }
}

impl<'a> FromIterator<&'a [u8]> for OwnedArgs {
    fn from_iter<I: IntoIterator<Item = &'a [u8]>>(args: I) -> Self {
        let mut owned = Self::new();
        owned.extend(args);
        owned
    }
}

impl From<Args<'_>> for OwnedArgs {
    fn from(args: Args<'_>) -> Self {
        let mut owned = Self {
            bytes: Vec::with_capacity(args.bytes_len()),
            ranges: Vec::with_capacity(args.len()),
        };
        args.copy_to(&mut owned.bytes, &mut owned.ranges);
        owned
    }
}

impl fmt::Debug for OwnedArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_args().fmt(f)
    }
}

/// A batch of requests, all in the same bytes.
#[derive(Clone, Debug, Default)]
pub struct ArgsBatch {
    ranges: Vec<ArgRange>,
    entries: Vec<RequestEntry>,
    /// Lines of inline requests before they were unescaped, with their positions.
    originals: Vec<(u32, Vec<u8>)>,
}

/// One request of a batch.
#[derive(Clone, Copy, Debug)]
struct RequestEntry {
    /// Its first range among those of the batch.
    first: u32,
    /// Number of its ranges.
    argc: u32,
    /// Position of the byte after the request.
    end: u32,
}

const _: () = assert!(size_of::<RequestEntry>() == 12);

impl ArgsBatch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes all requests. Keeps memory for more, up to a limit.
    pub fn clear(&mut self) {
        if self.ranges.capacity() > RANGES_RETAINED {
            *self = Self::default();
        }
        self.ranges.clear();
        self.entries.clear();
        self.originals.clear();
    }

    /// The number of requests.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there is no request.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The arguments of request `i`. `bytes` are those that it was decoded from.
    #[inline]
    pub fn args<'a>(&'a self, i: usize, bytes: &'a [u8]) -> Args<'a> {
        let entry = self.entries[i];
        let first = entry.first as usize;
        Args { bytes, ranges: &self.ranges[first..first + entry.argc as usize] }
    }

    /// Position in the bytes after request `i`.
    pub fn end(&self, i: usize) -> usize {
        self.entries[i].end as usize
    }

    /// Appends a copy of `args` as one more request, and its bytes to `bytes`. Batches for other
    /// cores are made this way.
    pub fn append<'a>(&mut self, bytes: &mut Vec<u8>, args: impl IntoIterator<Item = &'a [u8]>) {
        let first = self.start_request();
        for arg in args {
            self.ranges.push(append(bytes, arg));
        }
        self.finish_request(first, position(bytes.len()));
    }

    /// Records that the byte at position `from` is now at `to`, with those after it. The requests
    /// before it must no longer be used.
    pub fn relocate(&mut self, from: usize, to: usize) {
        let by = position(to).wrapping_sub(position(from));
        if by != 0 {
            for range in &mut self.ranges {
                (range.start, range.end) =
                    (range.start.wrapping_add(by), range.end.wrapping_add(by));
            }
            self.entries.iter_mut().for_each(|entry| entry.end = entry.end.wrapping_add(by));
        }
    }

    /// Whether decoding has changed some bytes ([`Self::restore_inline_bytes`]).
    pub fn has_unescaped_lines(&self) -> bool {
        !self.originals.is_empty()
    }

    /// Restores the bytes from `from` on as the client sent them, so that they can be decoded
    /// again. `bytes` are those that the batch was decoded from.
    pub fn restore_inline_bytes(&self, from: usize, bytes: &mut [u8]) {
        for (start, line) in self.originals.iter().map(|(start, line)| (*start as usize, line)) {
            if start >= from {
                bytes[start..start + line.len()].copy_from_slice(line);
            }
        }
    }

    /// Heap bytes held.
    pub fn memory_bytes(&self) -> usize {
        let lines: usize = self.originals.iter().map(|(_, line)| line.capacity()).sum();
        self.ranges.capacity() * size_of::<ArgRange>()
            + self.entries.capacity() * size_of::<RequestEntry>()
            + self.originals.capacity() * size_of::<(u32, Vec<u8>)>()
            + lines
    }

    /// Keeps the original of the line that begins at `start`, before it is unescaped.
    pub(crate) fn keep_original(&mut self, start: usize, line: Vec<u8>) {
        self.originals.push((position(start), line));
    }

    /// The index at which the next request's ranges start.
    pub(crate) fn start_request(&self) -> usize {
        self.ranges.len()
    }

    /// Makes a request of the ranges pushed since `first`.
    #[inline]
    pub(crate) fn finish_request(&mut self, first: usize, end: u32) {
        let argc = self.ranges.len() - first;
        self.entries.push(RequestEntry { first: position(first), argc: position(argc), end });
    }

    /// Drops the ranges pushed since `first`.
    pub(crate) fn abandon_request(&mut self, first: usize) {
        self.ranges.truncate(first);
    }

    /// The ranges of the whole batch, to push to.
    pub(crate) fn ranges_mut(&mut self) -> &mut Vec<ArgRange> {
        &mut self.ranges
    }
}

/// Encodes a request as clients send it: an array of bulk strings.
#[must_use]
pub fn encode(args: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::with_capacity(args.iter().map(|arg| arg.len() + 16).sum::<usize>() + 16);
    encode_into(&mut out, args.iter().copied());
    out
}

/// Appends such a request.
pub fn encode_into<'a>(
    out: &mut Vec<u8>,
    args: impl IntoIterator<Item = &'a [u8], IntoIter: ExactSizeIterator>,
) {
    let (args, mut request) = (args.into_iter(), Reply::new(out, Protocol::Resp2));
    request.array(args.len());
    args.for_each(|arg| request.bulk(arg));
}

/// Appends `arg` to `bytes` and returns its range.
#[inline]
fn append(bytes: &mut Vec<u8>, arg: &[u8]) -> ArgRange {
    let start = position(bytes.len());
    bytes.extend_from_slice(arg);
    ArgRange { start, end: position(bytes.len()) }
}

/// Converts a position or count to its stored type.
#[inline]
fn position(n: usize) -> u32 {
    u32::try_from(n).expect("requests stay below 4 GiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_accessors_show_the_same_arguments() {
        // Index, `get`, iteration from both ends, `from` and `first` all show the same arguments.
        let owned: OwnedArgs = [&b"SET"[..], b"k", b"", b"v\n"].into_iter().collect();
        let args = owned.as_args();
        assert_eq!((args.len(), args.is_empty(), args.bytes_len()), (4, false, 6));
        assert_eq!(&args[1], b"k");
        assert_eq!((args.get(2), args.get(4)), (Some(&b""[..]), None));
        assert_eq!(args.iter().rev().collect::<Vec<_>>(), [&b"v\n"[..], b"", b"k", b"SET"]);
        assert_eq!(args.from(2).iter().collect::<Vec<_>>(), [&b""[..], b"v\n"]);
        assert_eq!(args.first(2).into_iter().len(), 2);
        assert!(args.from(4).is_empty());
        assert_eq!(format!("{args:?}"), r#"["SET", "k", "", "v\\n"]"#);
        assert_eq!(OwnedArgs::from(args.from(1)).as_args(), args.from(1));
        assert_ne!(args.first(2), args.from(2));
    }

    #[test]
    fn a_batch_keeps_requests_apart() {
        // Requests appended to a batch are read back, also after it was cleared. Refilling it
        // allocates nothing.
        let (mut batch, mut bytes) = (ArgsBatch::new(), Vec::new());
        for _ in 0..3 {
            batch.clear();
            bytes.clear();
            let memory = batch.memory_bytes();
            batch.append(&mut bytes, [&b"GET"[..], b"k"]);
            batch.append(&mut bytes, []);
            batch.append(&mut bytes, OwnedArgs::from_iter([&b"PING"[..]]).as_args());
            assert_eq!(batch.len(), 3);
            assert_eq!(batch.args(0, &bytes).iter().collect::<Vec<_>>(), [&b"GET"[..], b"k"]);
            assert_eq!(batch.args(1, &bytes).len(), 0);
            assert_eq!(&batch.args(2, &bytes)[0], b"PING");
            assert_eq!([batch.end(0), batch.end(1), batch.end(2)], [4, 4, 8]);
            assert!(memory == 0 || memory == batch.memory_bytes());
        }
    }

    #[test]
    fn a_batch_releases_excess_memory() {
        // A batch releases the memory of a request with very many arguments.
        let (mut batch, mut bytes) = (ArgsBatch::new(), Vec::new());
        batch.append(&mut bytes, std::iter::repeat_n(&b"x"[..], RANGES_RETAINED + 1));
        assert!(batch.memory_bytes() > RANGES_RETAINED * size_of::<ArgRange>());
        batch.clear();
        assert_eq!(batch.memory_bytes(), 0);
    }
}
