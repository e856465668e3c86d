//! Reads only the subtree of a stored document at a path prefix.
//!
//! A JSON document is stored as a list of *tokens*: keys, scalars, and the starts and ends of
//! containers. A token's first byte is its kind.
//!
//! ```text
//!  $.store.book[1]    {"store":{"book":[null,{...}]}}    siblings of the path are left out
//! ```
//!
//! So a command on one value of a large document scans the tokens before it, copies little, and
//! reads nothing after it. A partial document knows its tokens' indices in the whole
//! ([`JsonDocument::indices_in_whole`]).

use std::ops::ControlFlow;

use super::{DocumentError, JsonDocument, path::PathStep, token};
use crate::value::CollectionView;

/// What the reader expects next.
#[derive(Clone, Copy, Debug, Default)]
enum ReaderState {
    /// A value on the path, or the target value.
    #[default]
    Value,
    /// In an object on the path: a key, or the end.
    Member,
    /// In an array on the path: this element, or the end.
    Element(usize),
    /// The value of a key that is not on the path.
    Sibling,
    /// The rest of a skipped value, with this many open containers.
    Skipped { open: usize, element: Option<usize> },
    /// The rest of the target value.
    Target { open: usize },
}

/// What to do with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenAction {
    Take,
    /// Take it, and stop.
    TakeLast,
    Skip,
    /// Write a placeholder for an array element that is left out.
    Placeholder,
}

/// Reads a document or a subtree.
#[derive(Debug, Default)]
pub(crate) struct SubtreeReader {
    state: ReaderState,
    /// Open containers on the path.
    open: usize,
    /// Tokens scanned.
    scanned: usize,
    is_done: bool,
    /// The tokens taken: their bytes, end offsets and indices in the whole.
    bytes: Vec<u8>,
    ends: Vec<u32>,
    indices_in_whole: Vec<u32>,
}

impl SubtreeReader {
    /// Scans up to this many tokens, and copies up to this many bytes. Returns whether that was not
    /// enough. An empty path reads everything.
    pub(crate) fn read(
        &mut self,
        prefix: &[PathStep],
        document: &CollectionView<'_>,
        (tokens, bytes): (usize, usize),
    ) -> bool {
        document.for_each_list_item(0, false, |token| {
            match self.choose_action(prefix, token) {
                TokenAction::Skip => {}
                TokenAction::Placeholder => self.end_token(&[token::NULL]),
                _ if self.bytes.len() + token.len() > bytes => return ControlFlow::Break(()),
                action => {
                    self.end_token(token);
                    self.is_done = action == TokenAction::TakeLast;
                }
            }
            self.scanned += 1;
            let ends = self.is_done || self.scanned == tokens;
            if ends { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        !self.is_done && self.scanned < document.len()
    }

    /// Bytes and tokens processed.
    pub(crate) fn work(&self) -> usize {
        self.bytes.len() + self.scanned
    }

    /// Adds a token.
    #[inline]
    fn end_token(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.ends.push(self.bytes.len() as u32);
        self.indices_in_whole.push(self.scanned as u32);
    }

    #[inline]
    fn choose_action(&mut self, prefix: &[PathStep], token: &[u8]) -> TokenAction {
        let kind = token[0];
        let (opens, ends) = (matches!(kind, token::OBJECT | token::ARRAY), kind == token::END);
        match self.state {
            ReaderState::Value => self.start_value(prefix, kind),
            ReaderState::Element(index) => match &prefix[self.open - 1] {
                _ if ends => self.close_container(),
                PathStep::Indices(indices) if indices[0] == index as i64 => {
                    self.start_value(prefix, kind)
                }
                _ if opens => {
                    self.state = ReaderState::Skipped { open: 1, element: Some(index + 1) };
                    TokenAction::Placeholder
                }
                _ => {
                    self.state = ReaderState::Element(index + 1);
                    TokenAction::Placeholder
                }
            },
            ReaderState::Member => match &prefix[self.open - 1] {
                _ if ends => self.close_container(),
                PathStep::Names(names) if names[0] == token[1..] => {
                    self.state = ReaderState::Value;
                    TokenAction::Take
                }
                _ => {
                    self.state = ReaderState::Sibling;
                    TokenAction::Skip
                }
            },
            ReaderState::Sibling => {
                self.state = if opens {
                    ReaderState::Skipped { open: 1, element: None }
                } else {
                    ReaderState::Member
                };
                TokenAction::Skip
            }
            ReaderState::Skipped { open, element } => {
                let open = open + usize::from(opens) - usize::from(ends);
                self.state = match element {
                    _ if open > 0 => ReaderState::Skipped { open, element },
                    Some(index) => ReaderState::Element(index),
                    None => ReaderState::Member,
                };
                TokenAction::Skip
            }
            ReaderState::Target { open } => {
                let open = open + usize::from(opens) - usize::from(ends);
                self.state = ReaderState::Target { open };
                if open > 0 { TokenAction::Take } else { TokenAction::TakeLast }
            }
        }
    }

    /// Handles the start of a value on the path, or of the target value.
    fn start_value(&mut self, prefix: &[PathStep], kind: u8) -> TokenAction {
        let is_container = matches!(kind, token::OBJECT | token::ARRAY);
        let Some(step) = prefix.get(self.open) else {
            self.state = ReaderState::Target { open: 1 };
            return if is_container { TokenAction::Take } else { TokenAction::TakeLast };
        };
        if !is_container {
            return TokenAction::TakeLast;
        }
        self.open += 1;
        self.state = match (kind, step) {
            (token::OBJECT, PathStep::Names(_)) => ReaderState::Member,
            (token::ARRAY, PathStep::Indices(_)) => ReaderState::Element(0),
            // The path does not exist beyond here.
            _ => return TokenAction::TakeLast,
        };
        TokenAction::Take
    }

    /// A container on the path ends, so the target does not exist.
    fn close_container(&mut self) -> TokenAction {
        self.open -= 1;
        TokenAction::TakeLast
    }

    /// Returns the document that was read.
    ///
    /// # Errors
    /// The tokens are malformed.
    pub(crate) fn finish(mut self, prefix: &[PathStep]) -> Result<JsonDocument, DocumentError> {
        for _ in 0..self.open {
            self.end_token(&[token::END]);
        }
        let indices_in_whole = if prefix.is_empty() { Vec::new() } else { self.indices_in_whole };
        JsonDocument::from_tokens(self.bytes, &self.ends, indices_in_whole)
    }
}
