//! Edits of a JSON document: token ranges and their replacements, applied all at once.
//!
//! A document is a flat sequence of *tokens*: keys, scalars, and the starts and ends of containers.
//! A *partial* document has only the tokens along one path.
//!
//! Several paths may match one value, or a value inside another. The outer edit then wins.

use std::ops::Range;

use super::{BYTES_MAX, DocumentError, JsonDocument, JsonRef, JsonToken, TOKENS_MAX};

/// Changes to a document, addressed by the token indices before any change.
#[derive(Clone, Debug, Default)]
pub struct JsonEdits {
    /// Each edit: the range of removed tokens, and the range of new tokens that replaces it.
    list: Vec<(Range<usize>, Range<usize>)>,
    bytes: Vec<u8>,
    /// Where each token ends in `bytes`.
    ends: Vec<usize>,
    /// The limit that the new tokens exceeded, if any. The rest was dropped.
    error: Option<DocumentError>,
}

impl JsonEdits {
    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Starts an edit that removes these tokens. The tokens put next replace them.
    pub fn replace(&mut self, tokens: Range<usize>) -> &mut Self {
        let end = self.ends.len();
        self.list.push((tokens, end..end));
        self
    }

    /// Adds a token to the current edit.
    ///
    /// # Panics
    /// If no edit was started.
    pub fn put(&mut self, token: JsonToken<'_>) -> &mut Self {
        if self.check_limits(1) {
            token.write(&mut self.bytes);
            self.end_put();
        }
        self
    }

    /// Adds a value to the current edit.
    ///
    /// # Panics
    /// As [`JsonEdits::put`].
    pub fn put_value(&mut self, value: JsonRef<'_>) -> &mut Self {
        if self.check_limits(value.token_range().len()) {
            for token in value.document.raw_tokens(value.token_range()) {
                self.bytes.extend_from_slice(token);
                self.end_put();
            }
        }
        self
    }

    /// Whether this many tokens can be added. A value that is inserted at many paths may exceed the
    /// limits.
    fn check_limits(&mut self, tokens: usize) -> bool {
        if self.bytes.len() > BYTES_MAX {
            self.error = Some(DocumentError::TooLarge);
        } else if self.ends.len() + tokens > TOKENS_MAX {
            self.error = Some(DocumentError::TooManyTokens);
        }
        self.error.is_none()
    }

    fn end_put(&mut self) {
        self.ends.push(self.bytes.len());
        self.list.last_mut().expect("an edit was started").1.end = self.ends.len();
    }

    /// The number of edits.
    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    /// Normalizes the edits, and returns the changed document.
    ///
    /// # Errors
    /// The limit that it would exceed.
    pub fn into_applied(mut self, document: &JsonDocument) -> Result<JsonDocument, DocumentError> {
        self.normalize();
        self.apply(document)
    }

    /// Sorts the edits, and drops those inside a removed range.
    pub(super) fn normalize(&mut self) {
        // An insertion before a value precedes that value's own edit.
        self.list.sort_by_key(|(removed, _)| (removed.start, !removed.is_empty()));
        let mut free = 0;
        self.list.retain(|(removed, _)| {
            let is_outside = removed.start >= free;
            free = if is_outside { removed.end } else { free };
            is_outside
        });
    }

    /// The edits in order: the removed range, and the bytes of the new tokens.
    pub(super) fn iter(
        &self,
    ) -> impl DoubleEndedIterator<Item = (Range<usize>, Vec<&[u8]>)> + Clone {
        self.list.iter().map(|(removed, inserted)| {
            (removed.clone(), inserted.clone().map(|token| self.token(token)).collect())
        })
    }

    /// Converts token indices in a partial document to indices in the whole.
    pub(super) fn renumber(&mut self, indices_in_whole: &[u32]) {
        for (removed, _) in &mut self.list {
            let start = indices_in_whole[removed.start] as usize;
            *removed = start..start + removed.len();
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
    pub(super) fn apply(&self, document: &JsonDocument) -> Result<JsonDocument, DocumentError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let (mut changed, mut next) = (JsonDocument::default(), 0);
        for (removed, inserted) in self.iter() {
            let kept = document.raw_tokens(next..removed.start);
            kept.chain(inserted).try_for_each(|token| changed.push_raw(token))?;
            next = removed.end;
        }
        document.raw_tokens(next..document.len()).try_for_each(|token| changed.push_raw(token))?;
        if changed.is_complete() { Ok(changed) } else { Err(DocumentError::Malformed) }
    }
}
