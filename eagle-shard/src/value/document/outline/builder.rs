//! Builds the outlines of values from their tokens, in one pass that can be suspended.
//!
//! A JSON document is a flat sequence of *tokens*: keys, scalars, and the starts and ends of
//! containers. An *outline* is an index of a large container: the token count and key hash of each
//! child.

use super::{
    LARGE_CONTAINER_TOKENS,
    children::{ChildOutline, ContainerOutline},
    hash_key,
};
use crate::value::document::token;

/// A container whose end has not been seen yet.
#[derive(Debug, Default)]
struct OpenContainer {
    is_object: bool,
    /// The token at which its current child starts, and the hash of that child's key.
    child_start: usize,
    key_hash: u64,
    /// Its first token.
    start: usize,
    /// Its children while it is small.
    children: Vec<ChildOutline>,
    /// Its children once it is large.
    outline: Option<Box<ContainerOutline>>,
}

/// Takes the tokens of adjacent array elements or object members, and outlines each.
#[derive(Debug)]
pub(super) struct OutlineBuilder {
    /// The first entry collects the results.
    open: Vec<OpenContainer>,
    /// The number of tokens taken.
    pub(super) tokens: usize,
}

impl OutlineBuilder {
    pub(super) fn new() -> Self {
        Self { open: vec![OpenContainer::default()], tokens: 0 }
    }

    /// The memory that it uses.
    pub(super) fn bytes(&self) -> usize {
        let of = |open: &OpenContainer| open.outline.as_ref().map_or(0, |outline| outline.bytes());
        self.open.iter().map(|open| size_of::<OpenContainer>() + of(open)).sum()
    }

    /// Takes the next token in stored form.
    pub(super) fn push(&mut self, token: &[u8]) {
        let (start, depth) = (self.tokens, self.open.len());
        self.tokens += 1;
        match token[0] {
            token::KEY => self.open[depth - 1].key_hash = hash_key(&token[1..]),
            kind @ (token::ARRAY | token::OBJECT) => self.open.push(OpenContainer {
                is_object: kind == token::OBJECT,
                child_start: start + 1,
                start,
                ..OpenContainer::default()
            }),
            token::END if depth > 1 => {
                let nested = self.open.pop().and_then(|closed| closed.outline);
                self.end_child(nested);
            }
            _ => self.end_child(None),
        }
    }

    fn end_child(&mut self, nested: Option<Box<ContainerOutline>>) {
        let is_nested = self.open.len() > 1;
        let parent = self.open.last_mut().expect("the first entry stays");
        let tokens = (self.tokens - std::mem::replace(&mut parent.child_start, self.tokens)) as u32;
        let child = ChildOutline { tokens, key_hash: parent.key_hash, nested };
        if let Some(outline) = &mut parent.outline {
            return outline.push(child);
        }
        parent.children.push(child);
        if is_nested && self.tokens - parent.start > LARGE_CONTAINER_TOKENS {
            let children = std::mem::take(&mut parent.children);
            parent.outline = Some(Box::new(ContainerOutline::new(parent.is_object, children)));
        }
    }

    /// The outlined values. `None` if the tokens ended within one.
    pub(super) fn finish(&mut self) -> Option<Vec<ChildOutline>> {
        let [results] = &mut self.open[..] else { return None };
        (results.child_start == self.tokens).then(|| std::mem::take(&mut results.children))
    }
}
