//! Adds members to a packed (single-record) set, with Redis' rules for changing the encoding. A
//! *large* set has a record per member.
//!
//! ```text
//!  integers only ─▶ packed as integers, up to `integers_max`
//!       │ a non-integer is added                └─▶ one more: large
//!       ▼
//!  packed as texts, up to `entries_max` of up to `item_bytes_max` each ─▶ one more, or a longer one: large
//! ```
//!
//! A set never converts back. A command with more members than may be packed makes the set large
//! immediately, even if some are duplicates.
//!
//! The results of `OBJECT ENCODING` match those of Redis 7.2.

use super::{BULK_ITEMS_MIN, pack_in_bulk};
use crate::value::{
    PackedLimits,
    integer::{self, PackedInt},
    order::ElementOrder,
    packed::{self, PackedEditor},
    patch::{PatchBuilder, PatchedView},
};

impl PackedLimits {
    /// Whether `count` members of a command may be put into a packed set.
    fn allows_members(&self, count: usize, has_integers: bool) -> bool {
        count <= if has_integers { self.integers_max } else { self.entries_max }
    }

    /// Whether a string may be added to `len` members that take `bytes`.
    fn allows_text(&self, text: &[u8], len: usize, bytes: usize) -> bool {
        let is_short = text.len() <= self.item_bytes_max && bytes + text.len() <= packed::BYTES_MAX;
        is_short && len < self.entries_max.min(packed::ITEMS_MAX)
    }

    /// Whether an integer may be added to `len` others.
    fn allows_integer(&self, len: usize) -> bool {
        len < self.integers_max.min(packed::ITEMS_MAX)
    }
}

/// Adds members to a packed set. Returns false, leaving it in an unspecified state, if it must
/// become large.
pub(super) fn pack<'m>(
    editor: &mut PackedEditor,
    limits: &PackedLimits,
    members: impl Iterator<Item = &'m [u8]> + Clone,
) -> bool {
    let count = members.clone().count();
    if editor.packed().len() == 0 {
        let is_integer =
            members.clone().next().is_some_and(|first| PackedInt::parse(first).is_some());
        editor.begin_members(is_integer && limits.allows_members(count, true));
    }
    if !limits.allows_members(count, editor.packed().has_integers()) {
        return false;
    }
    if count >= BULK_ITEMS_MIN
        && let Some(fits) = pack_many(editor, limits, members.clone())
    {
        return fits;
    }
    for member in members {
        let packed = editor.packed();
        // 1: each entry of a set is one item.
        if packed.find(member, 1).is_some() {
            continue;
        }
        if packed.has_integers() {
            if let Some(integer) = PackedInt::parse(member) {
                if !limits.allows_integer(packed.len()) {
                    return false;
                }
                editor.push(integer.item());
                continue;
            }
            if !convert_to_strings(editor, limits) {
                return false;
            }
        }
        if !limits.allows_text(member, editor.packed().len(), editor.packed().bytes_len()) {
            return false;
        }
        editor.push(member);
    }
    true
}

/// The same in one pass. `None`, with nothing changed, if a member does not suit the encoding.
fn pack_many<'m>(
    editor: &mut PackedEditor,
    limits: &PackedLimits,
    members: impl Iterator<Item = &'m [u8]> + Clone,
) -> Option<bool> {
    let (layout, len) = ((1, ElementOrder::None), editor.packed().len());
    if editor.packed().has_integers() {
        let integers: Vec<_> = members.map(PackedInt::parse).collect::<Option<_>>()?;
        let entries = integers.iter().map(|integer| (integer.item(), &[][..]));
        return Some(pack_in_bulk(editor, layout, limits.integers_max.max(len), entries));
    }
    let are_short = members.clone().all(|member| member.len() <= limits.item_bytes_max);
    let entries = members.map(|member| (member, &[][..]));
    are_short.then(|| pack_in_bulk(editor, layout, limits.entries_max.max(len), entries))
}

/// Converts packed integers to strings. Returns false, leaving the set in an unspecified state, if
/// one is too long.
fn convert_to_strings(editor: &mut PackedEditor, limits: &PackedLimits) -> bool {
    let integers = integer::sorted(editor.packed().items());
    editor.begin_members(false);
    let mut digits = itoa::Buffer::new();
    integers.into_iter().all(|integer| {
        let text = digits.format(integer).as_bytes();
        editor.push(text);
        text.len() <= limits.item_bytes_max
    })
}

/// Adds members to the patch (delta record) of `base`. Returns how many are new, or `None` if a
/// full rewrite is needed.
pub(super) fn patch<'m>(
    builder: &mut PatchBuilder,
    base: &PatchedView<'_>,
    limits: &PackedLimits,
    members: impl Iterator<Item = &'m [u8]> + Clone,
) -> Option<usize> {
    let has_integers = base.has_integers();
    if !limits.allows_members(members.clone().count(), has_integers) {
        return None;
    }
    let before = builder.len();
    for member in members {
        let patched = builder.patched(base);
        if patched.find(member, 1).is_some() {
            continue;
        }
        let len = patched.len();
        if has_integers {
            let integer = PackedInt::parse(member).filter(|_| limits.allows_integer(len))?;
            // Inserts at the end, and removes nothing.
            builder.splice(len, 0, &[integer.item()]);
        } else if limits.allows_text(member, len, base.bytes_len() + builder.bytes_len()) {
            builder.splice(len, 0, &[member]);
        } else {
            return None;
        }
        if builder.is_too_large() {
            return None;
        }
    }
    Some(builder.len() - before)
}
