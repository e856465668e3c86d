//! Reads the part of a document at a path with the help of its outline.
//!
//! A JSON document is a flat sequence of *tokens*. Its *outline* is an index of where the children
//! of its large containers start, in which each child has a numbered *slot*. A `PathPrefix` is the
//! steps to one value, and which of that value's children the command needs.
//!
//! ```text
//!  $.points[9000].id    {"points":[{"id":7, ...}]}    with 9000 omitted elements before it
//! ```

use std::ops::Range;

use super::{
    DocumentOutline, OutlineState,
    children::{ContainerOutline, KeyLookup},
    for_each_token, hash_key,
};
use crate::value::{
    CollectionView,
    document::{
        JsonDocument, JsonToken, OmittedChildren,
        path::{NeededChildren, PathPrefix, PathStep},
    },
};

/// The children of a large container that are read.
enum SelectedChildren {
    All,
    One { slot: usize },
    None,
}

struct OutlineReader<'r> {
    document: &'r CollectionView<'r>,
    part: JsonDocument,
    /// How many tokens and bytes may be read.
    limit: (usize, usize),
}

impl DocumentOutline {
    /// The part of the document that a command needs. `None` if the outline cannot tell, or if the
    /// part has more than `limit` tokens and bytes.
    pub(in crate::value::document) fn read(
        &self,
        document: &CollectionView<'_>,
        prefix: PathPrefix<'_>,
        limit: (usize, usize),
    ) -> Option<JsonDocument> {
        let OutlineState::Complete(root) = &self.0 else { return None };
        debug_assert_eq!(root.inner_tokens() + 2, document.len(), "the outline is current");
        let mut reader = OutlineReader { document, part: JsonDocument::default(), limit };
        reader.read_container(root, 0, prefix)?;
        Some(reader.part)
    }
}

impl OutlineReader<'_> {
    /// Reads a large container that starts at this token.
    fn read_container(
        &mut self,
        container: &ContainerOutline,
        start: usize,
        prefix: PathPrefix<'_>,
    ) -> Option<()> {
        let end = start + 1 + container.inner_tokens();
        let slot = match select_children(container, prefix)? {
            SelectedChildren::All => return self.copy(start..end + 1),
            SelectedChildren::One { slot } => Some(slot),
            SelectedChildren::None => None,
        };
        self.part.omitted.push(OmittedChildren {
            container: self.part.len(),
            total: container.len() - usize::from(slot.is_some()),
            before: slot.map_or(0, |slot| container.index_of(slot)),
        });
        self.push(if container.is_object { JsonToken::Object } else { JsonToken::Array }, start)?;
        if let Some(slot) = slot {
            let tokens = container.token_range(slot);
            let mut value = start + 1 + tokens.start..start + 1 + tokens.end;
            if let Some(PathStep::Names(names)) = prefix.steps.first() {
                self.copy(value.start..value.start + 1)?;
                // Another key may have the same hash.
                (self.part.token_bytes(self.part.len() - 1)[1..] == names[0]).then_some(())?;
                value.start += 1;
            }
            match (container.nested(slot), prefix.steps.split_first()) {
                (Some(nested), Some((_, steps))) => {
                    self.read_container(nested, value.start, PathPrefix { steps, ..prefix })?;
                }
                _ => self.copy(value)?,
            }
        }
        self.push(JsonToken::End, end)
    }

    fn push(&mut self, token: JsonToken<'_>, index_in_whole: usize) -> Option<()> {
        self.part.whole_indices.push(index_in_whole as u32);
        self.part.push(token).ok()
    }

    fn copy(&mut self, tokens: Range<usize>) -> Option<()> {
        if tokens.len() > self.limit.0 {
            return None;
        }
        let mut fits = true;
        for_each_token(self.document, tokens.clone(), |token| {
            fits = fits
                && self.part.bytes_len() + token.len() <= self.limit.1
                && self.part.push_raw(token).is_ok();
        });
        self.part.whole_indices.extend(tokens.map(|token| token as u32));
        fits.then_some(())
    }
}

/// The children that the rest of a path needs. `None` if the outline cannot tell.
fn select_children(
    container: &ContainerOutline,
    prefix: PathPrefix<'_>,
) -> Option<SelectedChildren> {
    let len = container.len() as i64;
    let from_start = |index: i64| if index < 0 { len.saturating_add(index) } else { index };
    let index = match (prefix.steps.first(), prefix.children, container.is_object) {
        (None, NeededChildren::All, _) => return Some(SelectedChildren::All),
        (None, NeededChildren::NearestTo(index), false) => from_start(index).min(len - 1).max(0),
        (Some(PathStep::Indices(indices)), _, false) => from_start(indices[0]),
        (Some(PathStep::Names(names)), _, true) => {
            return match container.find_key(hash_key(&names[0])) {
                KeyLookup::Candidate(slot) => Some(SelectedChildren::One { slot }),
                KeyLookup::Absent => Some(SelectedChildren::None),
                KeyLookup::Unknown => None,
            };
        }
        _ => return Some(SelectedChildren::None),
    };
    Some(match (0..len).contains(&index) {
        true => SelectedChildren::One { slot: container.slot_at_index(index as usize) },
        false => SelectedChildren::None,
    })
}
