//! Edits of a JSON document: token ranges and their replacements, applied all at once.
//!
//! Several paths may match one value, or a value inside another. The outer edit then wins.

use std::ops::Range;

use super::{BYTES_MAX, Document, Excess, Part, TOKENS_MAX, Token};

/// Changes to a document, addressed by the token indices before any change.
#[derive(Clone, Debug, Default)]
pub struct Edits {
    /// Each edit: the range of removed tokens, and the range of new tokens that replaces it.
    list: Vec<(Range<usize>, Range<usize>)>,
    bytes: Vec<u8>,
    /// Where each token ends in `bytes`.
    ends: Vec<usize>,
    /// The limit that the new tokens exceeded, if any. The rest was dropped.
    excess: Option<Excess>,
}

impl Edits {
    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Starts an edit that removes these tokens. The tokens put next replace them.
    pub fn take(&mut self, tokens: Range<usize>) -> &mut Self {
        let end = self.ends.len();
        self.list.push((tokens, end..end));
        self
    }

    /// Adds a token to the current edit.
    ///
    /// # Panics
    /// If no edit was started.
    pub fn put(&mut self, token: Token<'_>) -> &mut Self {
        if self.has_room(1) {
            token.write(&mut self.bytes);
            self.end_put();
        }
        self
    }

    /// Adds a value to the current edit.
    ///
    /// # Panics
    /// As [`Edits::put`].
    pub fn put_part(&mut self, part: Part<'_>) -> &mut Self {
        if self.has_room(part.range().len()) {
            for token in part.document.raws(part.range()) {
                self.bytes.extend_from_slice(token);
                self.end_put();
            }
        }
        self
    }

    /// Whether this many tokens can be added. A value that is inserted at many paths may exceed the
    /// limits.
    fn has_room(&mut self, tokens: usize) -> bool {
        if self.bytes.len() > BYTES_MAX {
            self.excess = Some(Excess::Bytes);
        } else if self.ends.len() + tokens > TOKENS_MAX {
            self.excess = Some(Excess::Tokens);
        }
        self.excess.is_none()
    }

    fn end_put(&mut self) {
        self.ends.push(self.bytes.len());
        self.list.last_mut().expect("an edit was started").1.end = self.ends.len();
    }

    /// The number of edits.
    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    /// Whether the edits only remove tokens.
    pub(super) fn only_takes(&self) -> bool {
        self.ends.is_empty()
    }

    /// Normalizes the edits, and returns the changed document.
    ///
    /// # Errors
    /// The limit that it would exceed.
    pub fn applied(mut self, document: &Document) -> Result<Document, Excess> {
        self.settle();
        self.apply(document)
    }

    /// Sorts the edits, and drops those inside a removed range.
    pub(super) fn settle(&mut self) {
        // An insertion before a value precedes that value's own edit.
        self.list.sort_by_key(|(taken, _)| (taken.start, !taken.is_empty()));
        let mut free = 0;
        self.list.retain(|(taken, _)| {
            let is_outside = taken.start >= free;
            free = if is_outside { taken.end } else { free };
            is_outside
        });
    }

    /// The edits in order: the removed range, and the bytes of the new tokens.
    pub(super) fn iter(
        &self,
    ) -> impl DoubleEndedIterator<Item = (Range<usize>, Vec<&[u8]>)> + Clone {
        self.list.iter().map(|(taken, put)| {
            (taken.clone(), put.clone().map(|token| self.token(token)).collect())
        })
    }

    /// Converts token indices in a partial document to indices in the whole.
    pub(super) fn renumber(&mut self, numbers: &[u32]) {
        for (taken, _) in &mut self.list {
            let start = numbers[taken.start] as usize;
            *taken = start..start + taken.len();
        }
    }

    /// The token range from the first edit to the last, in the original document of `len` tokens
    /// and in the changed one. `None` without edits.
    pub(super) fn region(
        &self,
        len: usize,
        changed_len: usize,
    ) -> Option<(Range<usize>, Range<usize>)> {
        let ((first, _), (last, _)) = (self.list.first()?, self.list.last()?);
        Some((first.start..last.end, first.start..changed_len - (len - last.end)))
    }

    fn token(&self, number: usize) -> &[u8] {
        let begin = number.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.bytes[begin..self.ends[number]]
    }

    /// The document with these changes.
    ///
    /// # Errors
    /// The limit that it would exceed.
    pub(super) fn apply(&self, document: &Document) -> Result<Document, Excess> {
        if let Some(excess) = self.excess {
            return Err(excess);
        }
        let (mut changed, mut next) = (Document::default(), 0);
        for (taken, put) in self.iter() {
            let kept = document.raws(next..taken.start);
            kept.chain(put).try_for_each(|token| changed.push_raw(token))?;
            next = taken.end;
        }
        document.raws(next..document.len()).try_for_each(|token| changed.push_raw(token))?;
        if changed.is_one() { Ok(changed) } else { Err(Excess::Order) }
    }
}
