//! JSON documents, represented as a flat sequence of tokens.
//!
//! ```text
//!  {"a":[1,null]}      object ─ key "a" ─ array ─ 1 ─ null ─ end ─ end
//!                        └────── end: the token after the whole value ──────▶
//! ```
//!
//! Tokens are stored like the items of a list ([`super::collection::list`]): in one record, perhaps
//! with a patch record of recent changes, or in many records of up to 64 tokens. So setting a field
//! of a 20 KB document writes a few dozen bytes of log. A command reads all tokens of its document
//! into a [`JsonDocument`], and addresses values by token index. Its changes are [`JsonEdits`] of
//! tokens (`store`).
//!
//! - [`read`] parses JSON text into tokens, and [`mod@write`] serializes them;
//! - [`path`] evaluates JSONPath expressions, with the filters of [`filter`];
//! - `subtree` and `outline` read only a part of a large document.
//!
//! Invariants: containers are closed, members have a key and a value, and an object has no
//! duplicate keys. No document exceeds the limits in [`DocumentError`].

use std::{collections::HashMap, ops::Range};

pub mod edits;
pub mod filter;
pub(crate) mod outline;
pub mod path;
pub mod read;
pub(crate) mod store;
pub(crate) mod subtree;
pub mod token;
pub mod write;

pub use edits::JsonEdits;
pub use token::JsonToken;

/// Maximum nesting depth of containers.
pub const DEPTH_MAX: usize = 128;
/// Maximum number of tokens in a document, since a command may process all of them.
pub const TOKENS_MAX: usize = 1 << 23;
/// Maximum total size of a document's tokens.
pub const BYTES_MAX: usize = 512 << 20;

/// Up to this many member lookups use a linear search. More use a hash table.
const LINEAR_LOOKUPS_MAX: usize = 20;

/// The limit that a document exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DocumentError {
    /// [`DEPTH_MAX`]
    TooDeep,
    /// [`TOKENS_MAX`]
    TooManyTokens,
    /// [`BYTES_MAX`]
    TooLarge,
    /// The token sequence is malformed, which only corruption can cause.
    Malformed,
}

impl DocumentError {
    /// The error reply for it.
    #[must_use]
    pub const fn message(self) -> &'static str {
        match self {
            Self::TooDeep => "ERR recursion limit exceeded: more than 128 levels",
            Self::TooManyTokens => "ERR the document has more than 8388608 keys and values",
            Self::TooLarge => "ERR the document takes more than 536870912 bytes",
            Self::Malformed => "ERR the document is damaged",
        }
    }
}

/// The byte offset of a token, and the index of the token after its value.
#[derive(Clone, Copy, Debug, PartialEq)]
struct TokenSpan {
    at: u32,
    end: u32,
}

/// The children of a container that a *partial* document, which has only the tokens along one path,
/// leaves out. It keeps at most one child of that container.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct OmittedChildren {
    /// The container's first token.
    container: usize,
    total: usize,
    /// How many of them precede the other child.
    before: usize,
}

/// The tokens of one or several values.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JsonDocument {
    bytes: Vec<u8>,
    spans: Vec<TokenSpan>,
    /// The containers that are still open.
    open: Vec<u32>,
    /// If this is part of a document, each token's index in the whole.
    whole_indices: Vec<u32>,
    omitted: Vec<OmittedChildren>,
}

impl JsonDocument {
    /// The number of tokens.
    #[must_use]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether there are no tokens.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The total size of the tokens in bytes.
    #[must_use]
    pub fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether it holds exactly one complete value.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.open.is_empty()
            && self.spans.first().is_some_and(|root| root.end as usize == self.spans.len())
    }

    /// The bytes of a token in stored form.
    #[inline]
    #[must_use]
    pub fn token_bytes(&self, token: usize) -> &[u8] {
        let end = self.spans.get(token + 1).map_or(self.bytes.len(), |next| next.at as usize);
        &self.bytes[self.spans[token].at as usize..end]
    }

    /// The bytes of each token in a range.
    pub fn raw_tokens(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> + Clone {
        range.map(|token| self.token_bytes(token))
    }

    /// The value that begins with this token.
    #[inline]
    #[must_use]
    pub fn value_at(&self, token: usize) -> JsonRef<'_> {
        debug_assert!(token < self.len(), "a value has a token");
        JsonRef { document: self, first_token: token }
    }

    /// The root value.
    ///
    /// # Panics
    /// If the document is empty.
    #[must_use]
    pub fn root(&self) -> JsonRef<'_> {
        assert!(!self.is_empty(), "a document has a value");
        self.value_at(0)
    }

    /// Each token's index in the whole document. `None` if this is the whole.
    pub(crate) fn indices_in_whole(&self) -> Option<&[u32]> {
        (!self.whole_indices.is_empty()).then_some(&self.whole_indices)
    }

    /// Builds a document, or part of one, from token bytes and their end offsets.
    ///
    /// # Errors
    /// As [`JsonDocument::push`].
    fn from_tokens(
        bytes: Vec<u8>,
        ends: &[u32],
        whole_indices: Vec<u32>,
    ) -> Result<Self, DocumentError> {
        let spans = Vec::with_capacity(ends.len());
        let mut document = Self { bytes, spans, whole_indices, ..Self::default() };
        let mut begin = 0;
        for end in ends.iter().map(|end| *end as usize) {
            document.index_token(begin..end)?;
            begin = end;
        }
        if document.is_complete() { Ok(document) } else { Err(DocumentError::Malformed) }
    }

    /// Adds a token.
    ///
    /// # Errors
    /// The limit that it would exceed.
    #[inline]
    pub fn push(&mut self, token: JsonToken<'_>) -> Result<(), DocumentError> {
        let begin = self.bytes.len();
        token.write(&mut self.bytes);
        self.index_token(begin..self.bytes.len())
    }

    /// Adds a token in stored form.
    ///
    /// # Errors
    /// As [`JsonDocument::push`].
    #[inline]
    pub fn push_raw(&mut self, token: &[u8]) -> Result<(), DocumentError> {
        let begin = self.bytes.len();
        self.bytes.extend_from_slice(token);
        self.index_token(begin..self.bytes.len())
    }

    /// Adds a value of another document.
    ///
    /// # Errors
    /// As [`JsonDocument::push`].
    pub fn push_value(&mut self, value: JsonRef<'_>) -> Result<(), DocumentError> {
        value.document.raw_tokens(value.token_range()).try_for_each(|token| self.push_raw(token))
    }

    /// Validates and indexes the token at the byte range `range`, as the last one.
    #[inline]
    fn index_token(&mut self, range: Range<usize>) -> Result<(), DocumentError> {
        let number = self.spans.len();
        if range.end > BYTES_MAX {
            return Err(DocumentError::TooLarge);
        }
        if number == TOKENS_MAX {
            return Err(DocumentError::TooManyTokens);
        }
        let token = &self.bytes[range.clone()];
        let kind = *token.first().ok_or(DocumentError::Malformed)?;
        let is_after_key = number > 0 && self.kind(number - 1) == token::KEY;
        let is_in_object =
            self.open.last().is_some_and(|open| self.kind(*open as usize) == token::OBJECT);
        let wants_key = is_in_object && !is_after_key;
        let is_expected = match kind {
            token::END => !self.open.is_empty() && !is_after_key,
            token::KEY => wants_key,
            _ => !wants_key,
        };
        if !is_expected || !token::is_valid(token) {
            return Err(DocumentError::Malformed);
        }
        self.spans.push(TokenSpan { at: range.start as u32, end: number as u32 + 1 });
        match kind {
            token::OBJECT | token::ARRAY if self.open.len() == DEPTH_MAX => {
                return Err(DocumentError::TooDeep);
            }
            token::OBJECT | token::ARRAY => self.open.push(number as u32),
            token::END => {
                let open = self.open.pop().expect("seen above");
                self.spans[open as usize].end = number as u32 + 1;
            }
            _ => {}
        }
        Ok(())
    }

    #[inline]
    fn kind(&self, token: usize) -> u8 {
        self.bytes[self.spans[token].at as usize]
    }

    /// Removes the tokens from this one on. They must not close a container that was opened
    /// earlier.
    pub(super) fn truncate(&mut self, token: usize) {
        if let Some(span) = self.spans.get(token) {
            self.bytes.truncate(span.at as usize);
            self.spans.truncate(token);
        }
    }
}

/// A reference to a value in a document.
#[derive(Clone, Copy, Debug)]
pub struct JsonRef<'d> {
    document: &'d JsonDocument,
    first_token: usize,
}

impl<'d> JsonRef<'d> {
    /// The index of its first token.
    #[must_use]
    pub const fn first_token(self) -> usize {
        self.first_token
    }

    /// Its tokens.
    #[inline]
    #[must_use]
    pub fn token_range(self) -> Range<usize> {
        self.first_token..self.document.spans[self.first_token].end as usize
    }

    /// Its first token, which is the whole value unless it is a container.
    #[inline]
    #[must_use]
    pub fn token(self) -> JsonToken<'d> {
        JsonToken::read(self.document.token_bytes(self.first_token))
    }

    /// Whether it is an array.
    #[must_use]
    pub fn is_array(self) -> bool {
        self.document.kind(self.first_token) == token::ARRAY
    }

    /// Whether it is an object.
    #[must_use]
    pub fn is_object(self) -> bool {
        self.document.kind(self.first_token) == token::OBJECT
    }

    /// Its contents, if it is a string.
    #[must_use]
    pub fn as_str(self) -> Option<&'d [u8]> {
        match self.token() {
            JsonToken::String(text) => Some(text),
            _ => None,
        }
    }

    /// The values in a container, each with its key if it has one. Empty for a scalar.
    #[must_use]
    pub fn children(self) -> ChildIter<'d> {
        let range = self.token_range();
        let end = if range.len() > 1 { range.end - 1 } else { range.end };
        ChildIter { document: self.document, next: range.start + 1, end }
    }

    /// The number of values in a container.
    #[must_use]
    pub fn len(self) -> usize {
        self.children().count() + self.omitted().total
    }

    /// The element of an array at this index.
    #[must_use]
    pub fn element(self, index: usize) -> Option<Self> {
        self.children().nth(index.checked_sub(self.omitted().before)?).map(|(_, value)| value)
    }

    fn omitted(self) -> OmittedChildren {
        let mut all = self.document.omitted.iter();
        all.find(|omitted| omitted.container == self.first_token).copied().unwrap_or_default()
    }

    /// Whether it has no children.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.token_range().len() <= 2 && self.omitted().total == 0
    }

    /// The member of an object with this key.
    #[must_use]
    pub fn member(self, key: &[u8]) -> Option<Self> {
        self.children().find(|(name, _)| *name == Some(key)).map(|(_, value)| value)
    }

    /// Prepares for `wanted` member lookups in an object.
    #[must_use]
    pub fn members(self, wanted: usize) -> MemberLookup<'d> {
        let all = (wanted > LINEAR_LOOKUPS_MAX)
            .then(|| self.children().filter_map(|(key, value)| Some((key?, value))).collect());
        MemberLookup { object: self, all }
    }

    /// The size of its tokens in bytes.
    #[must_use]
    pub fn bytes_len(self) -> usize {
        let range = self.token_range();
        let begin = |token: usize| {
            self.document
                .spans
                .get(token)
                .map_or(self.document.bytes.len(), |span| span.at as usize)
        };
        begin(range.end) - begin(range.start)
    }

    /// Whether it equals another value. Member order does not matter; a float never equals an
    /// integer.
    #[must_use]
    pub fn equals(self, other: JsonRef<'_>) -> bool {
        if self.is_object() && other.is_object() {
            let (len, members) = (self.len(), other.members(self.len()));
            return len == other.len()
                && self.children().all(|(key, value)| {
                    key.and_then(|key| members.get(key)).is_some_and(|other| value.equals(other))
                });
        }
        if self.is_array() && other.is_array() {
            let (mut own, mut others) = (self.children(), other.children());
            return loop {
                match (own.next(), others.next()) {
                    (None, None) => break true,
                    (Some((_, own)), Some((_, other))) if own.equals(other) => {}
                    _ => break false,
                }
            };
        }
        self.token() == other.token()
    }
}

/// Looks up the members of an object by key.
#[derive(Debug)]
pub struct MemberLookup<'d> {
    object: JsonRef<'d>,
    /// A table of all members, if there are many lookups.
    all: Option<HashMap<&'d [u8], JsonRef<'d>>>,
}

impl<'d> MemberLookup<'d> {
    /// The member with this key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<JsonRef<'d>> {
        match &self.all {
            Some(all) => all.get(key).copied(),
            None => self.object.member(key),
        }
    }
}

/// Iterator over the values in a container.
#[derive(Clone, Debug)]
pub struct ChildIter<'d> {
    document: &'d JsonDocument,
    next: usize,
    end: usize,
}

impl<'d> Iterator for ChildIter<'d> {
    type Item = (Option<&'d [u8]>, JsonRef<'d>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.next >= self.end {
            return None;
        }
        let key = match self.document.kind(self.next) {
            token::KEY => {
                self.next += 1;
                Some(&self.document.token_bytes(self.next - 1)[1..])
            }
            _ => None,
        };
        let value = self.document.value_at(self.next);
        self.next = value.token_range().end;
        Some((key, value))
    }
}
