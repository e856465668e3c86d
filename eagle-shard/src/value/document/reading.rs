//! Incremental reading of a stored document, or of only the subtree at a path prefix.
//!
//! ```text
//!  $.store.book[1]    {"store":{"book":[null,{...}]}}    siblings of the path are left out
//! ```
//!
//! So a command on one value of a large document scans the tokens before it, copies little, and
//! reads nothing after it. A partial document knows its tokens' indices in the whole
//! ([`Document::whole_numbers`]).

use std::ops::ControlFlow;

use super::{Document, Excess, path::Step, token};
use crate::value::Entries;

/// What the reader expects next.
#[derive(Clone, Copy, Debug, Default)]
enum Next {
    /// A value on the path, or the target value.
    #[default]
    Value,
    /// In an object on the path: a key, or the end.
    Member,
    /// In an array on the path: this element, or the end.
    Element(usize),
    /// The value of a key that is not on the path.
    Beside,
    /// The rest of a skipped value, with this many open containers.
    Skipped { open: usize, element: Option<usize> },
    /// The rest of the target value.
    Taken { open: usize },
}

/// What to do with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pick {
    Take,
    /// Take it, and stop.
    TakeLast,
    Skip,
    /// Write a placeholder for an array element that is left out.
    StandIn,
}

/// Reads a document or a subtree in slices.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    next: Next,
    /// Open containers on the path.
    open: usize,
    /// Tokens scanned, and bytes of the next one that are already copied.
    passed: usize,
    copied: usize,
    /// The action for that partly copied token.
    halted: Option<Pick>,
    is_done: bool,
    /// The tokens taken: their bytes, end offsets and indices in the whole.
    bytes: Vec<u8>,
    ends: Vec<u32>,
    numbers: Vec<u32>,
}

impl Reading {
    /// Continues until this many tokens are scanned or this many bytes copied. Returns whether more
    /// remains. An empty path reads everything.
    pub(crate) fn go_on(
        &mut self,
        way: &[Step],
        document: &Entries<'_>,
        (tokens, bytes): (usize, usize),
    ) -> bool {
        let last = self.passed.saturating_add(tokens);
        let full = self.bytes.len().saturating_add(bytes);
        document.items(self.passed, false, |token| {
            let pick = self.halted.take().unwrap_or_else(|| self.pick(way, token));
            match pick {
                Pick::Skip => {}
                Pick::StandIn => self.end_token(&[token::NULL]),
                Pick::Take | Pick::TakeLast => {
                    let rest = &token[self.copied..];
                    let left = full - self.bytes.len();
                    if rest.len() > left {
                        // The rest of a long string comes with the next slice.
                        self.bytes.extend_from_slice(&rest[..left]);
                        self.copied += left;
                        self.halted = Some(pick);
                        return ControlFlow::Break(());
                    }
                    self.copied = 0;
                    self.end_token(rest);
                    self.is_done = pick == Pick::TakeLast;
                }
            }
            self.passed += 1;
            let pauses = self.passed == last || self.bytes.len() >= full;
            if self.is_done || pauses { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        self.is_done |= self.passed == document.len();
        !self.is_done
    }

    /// Bytes and tokens processed.
    pub(crate) fn work(&self) -> usize {
        self.bytes.len() + self.passed
    }

    /// Adds the last bytes of a token.
    #[inline]
    fn end_token(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        self.ends.push(self.bytes.len() as u32);
        self.numbers.push(self.passed as u32);
    }

    #[inline]
    fn pick(&mut self, way: &[Step], token: &[u8]) -> Pick {
        let kind = token[0];
        let (opens, ends) = (matches!(kind, token::OBJECT | token::ARRAY), kind == token::END);
        match self.next {
            Next::Value => self.pick_value(way, kind),
            Next::Element(index) => match &way[self.open - 1] {
                _ if ends => self.leave(),
                Step::Places(places) if places[0] == index as i64 => self.pick_value(way, kind),
                _ if opens => {
                    self.next = Next::Skipped { open: 1, element: Some(index + 1) };
                    Pick::StandIn
                }
                _ => {
                    self.next = Next::Element(index + 1);
                    Pick::StandIn
                }
            },
            Next::Member => match &way[self.open - 1] {
                _ if ends => self.leave(),
                Step::Names(names) if names[0] == token[1..] => {
                    self.next = Next::Value;
                    Pick::Take
                }
                _ => {
                    self.next = Next::Beside;
                    Pick::Skip
                }
            },
            Next::Beside => {
                self.next =
                    if opens { Next::Skipped { open: 1, element: None } } else { Next::Member };
                Pick::Skip
            }
            Next::Skipped { open, element } => {
                let open = open + usize::from(opens) - usize::from(ends);
                self.next = match element {
                    _ if open > 0 => Next::Skipped { open, element },
                    Some(index) => Next::Element(index),
                    None => Next::Member,
                };
                Pick::Skip
            }
            Next::Taken { open } => {
                let open = open + usize::from(opens) - usize::from(ends);
                self.next = Next::Taken { open };
                if open > 0 { Pick::Take } else { Pick::TakeLast }
            }
        }
    }

    /// Handles the start of a value on the path, or of the target value.
    fn pick_value(&mut self, way: &[Step], kind: u8) -> Pick {
        let is_container = matches!(kind, token::OBJECT | token::ARRAY);
        let Some(step) = way.get(self.open) else {
            self.next = Next::Taken { open: 1 };
            return if is_container { Pick::Take } else { Pick::TakeLast };
        };
        if !is_container {
            return Pick::TakeLast;
        }
        self.open += 1;
        self.next = match (kind, step) {
            (token::OBJECT, Step::Names(_)) => Next::Member,
            (token::ARRAY, Step::Places(_)) => Next::Element(0),
            // The path does not exist beyond here.
            _ => return Pick::TakeLast,
        };
        Pick::Take
    }

    /// A container on the path ends, so the target does not exist.
    fn leave(&mut self) -> Pick {
        self.open -= 1;
        Pick::TakeLast
    }

    /// Returns the document that was read.
    ///
    /// # Errors
    /// The tokens are malformed.
    pub(crate) fn end(mut self, way: &[Step]) -> Result<Document, Excess> {
        for _ in 0..self.open {
            self.end_token(&[token::END]);
        }
        let numbers = if way.is_empty() { Vec::new() } else { self.numbers };
        Document::of_tokens(self.bytes, &self.ends, numbers)
    }
}
