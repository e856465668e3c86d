//! The *outline* of a large JSON document: an index of where the children of its large arrays and
//! objects start. The document is stored as a list of *tokens*: keys, scalars, and the starts and
//! ends of containers. With an outline, a command on one value takes time logarithmic in their
//! length.
//!
//! ```text
//!  {"points":[{...},{...}, ... ]}     object: "points" ─▶ token 1
//!                                       └─ array: element 9000 ─▶ token 153,003
//! ```
//!
//! An outline is in memory only, and counts as memory of its document. It is built when a command
//! has had to scan far, and is updated with each change. A change that would make that expensive
//! drops it.
//!
//! - `children` is the index of one container, and `builder` creates those from tokens;
//! - `reader` reads the part of a document at a path.

mod builder;
mod children;
mod reader;

use std::{
    ops::{ControlFlow, Range},
    sync::{Arc, LazyLock},
};

use self::{builder::OutlineBuilder, children::ContainerOutline};
use crate::value::CollectionView;

/// A container with more tokens gets an outline. Smaller ones are read whole.
const LARGE_CONTAINER_TOKENS: usize = 128;
/// The number of tokens that one command adds to an unfinished outline: a few milliseconds.
const BUILD_STEP_TOKENS: usize = 256 << 10;
/// The maximum number of tokens that are read to update an outline after a change.
const UPDATE_TOKENS_MAX: usize = 16 << 10;

/// Clients choose the keys, so the seed is random. No result depends on it.
fn hash_key(key: &[u8]) -> u64 {
    static HASHER: LazyLock<ahash::RandomState> = LazyLock::new(ahash::RandomState::new);
    HASHER.hash_one(key)
}

/// Passes a range of a document's tokens to `visit`.
fn for_each_token(
    document: &CollectionView<'_>,
    range: Range<usize>,
    mut visit: impl FnMut(&[u8]),
) {
    let mut left = range.len();
    if left > 0 {
        // `false`: forwards.
        document.for_each_list_item(range.start, false, |token| {
            visit(token);
            left -= 1;
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
    }
}

#[derive(Debug)]
enum OutlineState {
    Building(OutlineBuilder),
    Complete(Arc<ContainerOutline>),
}

/// The outline of a document. See the [module](self).
#[derive(Debug)]
pub(crate) struct DocumentOutline(OutlineState);

impl DocumentOutline {
    pub(super) fn new() -> Self {
        Self(OutlineState::Building(OutlineBuilder::new()))
    }

    /// A complete outline for a reader on another thread.
    pub(crate) fn share(&self) -> Option<Self> {
        let OutlineState::Complete(root) = &self.0 else { return None };
        Some(Self(OutlineState::Complete(Arc::clone(root))))
    }

    /// The memory that it uses.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.0 {
                OutlineState::Building(builder) => builder.bytes(),
                OutlineState::Complete(root) => root.bytes(),
            }
    }

    pub(super) const fn is_complete(&self) -> bool {
        matches!(self.0, OutlineState::Complete(_))
    }

    /// Outlines more of the document. Returns the number of tokens read.
    pub(super) fn build_step(&mut self, document: &CollectionView<'_>) -> usize {
        let OutlineState::Building(builder) = &mut self.0 else { return 0 };
        let range = builder.tokens..document.len().min(builder.tokens + BUILD_STEP_TOKENS);
        for_each_token(document, range.clone(), |token| builder.push(token));
        if let Some(root) = builder.finish().and_then(|mut values| values.pop()?.nested) {
            self.0 = OutlineState::Complete(root.into());
        }
        range.len()
    }

    /// Follows a change that replaced the tokens `removed` with `inserted` others. Returns false if
    /// the outline has to be dropped.
    pub(super) fn update(
        &mut self,
        document: &CollectionView<'_>,
        removed: &Range<usize>,
        inserted: usize,
    ) -> bool {
        match &mut self.0 {
            OutlineState::Building(builder) => removed.start >= builder.tokens,
            OutlineState::Complete(root) => {
                let change = TokenChange { document, removed, inserted };
                // The root's first child starts at token 1.
                change.is_inside(root, 1)
                    && Arc::get_mut(root).and_then(|root| change.update(root, 1)).is_some()
            }
        }
    }
}

/// A change of a document that its outline does not have yet.
struct TokenChange<'c> {
    /// The document after the change.
    document: &'c CollectionView<'c>,
    removed: &'c Range<usize>,
    inserted: usize,
}

impl TokenChange<'_> {
    /// Whether it keeps both ends of a container whose first child starts at the token `first`.
    const fn is_inside(&self, container: &ContainerOutline, first: usize) -> bool {
        first <= self.removed.start && self.removed.end <= first + container.inner_tokens()
    }

    /// Updates such a container: the children that the change touches are outlined again.
    fn update(&self, container: &mut ContainerOutline, first: usize) -> Option<()> {
        let (start, end) = (self.removed.start - first, self.removed.end - first);
        let (mut indices, mut tokens) = (container.len()..container.len(), start..end);
        if let Some(slot) = container.slot_at_token(start) {
            tokens.start = container.token_range(slot).start;
            let nested_first = first + tokens.start + usize::from(container.is_object) + 1;
            if container.nested(slot).is_some_and(|nested| self.is_inside(nested, nested_first)) {
                return container.change_nested(slot, |nested| self.update(nested, nested_first));
            }
            indices = container.index_of(slot)..container.index_of(slot);
        }
        if end > tokens.start {
            let last = container.slot_at_token(end - 1)?;
            indices.end = container.index_of(last) + 1;
            tokens.end = container.token_range(last).end;
        }
        let len = tokens.len() - self.removed.len() + self.inserted;
        if len > UPDATE_TOKENS_MAX {
            return None;
        }
        let (mut builder, start) = (OutlineBuilder::new(), first + tokens.start);
        for_each_token(self.document, start..start + len, |token| builder.push(token));
        container.replace(indices, builder.finish()?);
        Some(())
    }
}
