//! Adds members to a packed set, with Redis' rules for changing the encoding.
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
//! From: `setTypeCreate`, `setTypeMaybeConvert` and `setTypeAddAux` in `t_set.c` of Redis 7.2.

use crate::value::{
    PackedLimits,
    integer::{self, Integer},
    packed::{self, Packed, Packing},
    patch::Patching,
};

impl PackedLimits {
    /// Whether `count` members of a command may be put into a packed set.
    fn allow_members(&self, count: usize, has_integers: bool) -> bool {
        count <= if has_integers { self.integers_max } else { self.entries_max }
    }

    /// Whether a string may be added to `len` members that take `bytes`.
    fn allow_text(&self, text: &[u8], len: usize, bytes: usize) -> bool {
        let is_short = text.len() <= self.item_bytes_max && bytes + text.len() <= packed::BYTES_MAX;
        is_short && len < self.entries_max.min(packed::ITEMS_MAX)
    }

    /// Whether an integer may be added to `len` others.
    fn allow_integer(&self, len: usize) -> bool {
        len < self.integers_max.min(packed::ITEMS_MAX)
    }
}

/// Adds members to a packed set. Returns false, leaving it in an unspecified state, if it must
/// become large.
pub(super) fn pack<'m>(
    packing: &mut Packing,
    limits: &PackedLimits,
    members: impl Iterator<Item = &'m [u8]> + Clone,
) -> bool {
    let count = members.clone().count();
    if packing.packed().len() == 0 {
        let is_integer = members.clone().next().is_some_and(|first| Integer::of(first).is_some());
        packing.begin_members(is_integer && limits.allow_members(count, true));
    }
    if !limits.allow_members(count, packing.packed().has_integers()) {
        return false;
    }
    for member in members {
        let packed = packing.packed();
        if packed.find(member, 1).is_some() {
            continue;
        }
        if packed.has_integers() {
            if let Some(integer) = Integer::of(member) {
                if !limits.allow_integer(packed.len()) {
                    return false;
                }
                packing.push(integer.item());
                continue;
            }
            if !write_as_texts(packing, limits) {
                return false;
            }
        }
        if !limits.allow_text(member, packing.packed().len(), packing.packed().bytes_len()) {
            return false;
        }
        packing.push(member);
    }
    true
}

/// Converts packed integers to strings. Returns false, leaving the set in an unspecified state, if
/// one is too long.
fn write_as_texts(packing: &mut Packing, limits: &PackedLimits) -> bool {
    let integers = integer::sorted(packing.packed().items());
    packing.begin_members(false);
    let mut digits = itoa::Buffer::new();
    integers.into_iter().all(|integer| {
        let text = digits.format(integer).as_bytes();
        packing.push(text);
        text.len() <= limits.item_bytes_max
    })
}

/// Adds members to a patch of `base`. Returns how many are new, or `None` if a full rewrite is
/// needed.
pub(super) fn patch<'m>(
    patching: &mut Patching,
    base: Packed<'_>,
    limits: &PackedLimits,
    members: impl Iterator<Item = &'m [u8]> + Clone,
) -> Option<usize> {
    let has_integers = base.has_integers();
    if !limits.allow_members(members.clone().count(), has_integers) {
        return None;
    }
    let before = patching.patched(base).len();
    for member in members {
        let patched = patching.patched(base);
        if patched.find(member, 1).is_some() {
            continue;
        }
        let len = patched.len();
        if has_integers {
            let integer = Integer::of(member).filter(|_| limits.allow_integer(len))?;
            patching.splice(base, len, 0, &[integer.item()]);
        } else if limits.allow_text(member, len, base.bytes_len() + patching.bytes_len()) {
            patching.splice(base, len, 0, &[member]);
        } else {
            return None;
        }
        if patching.is_too_large(base) {
            return None;
        }
    }
    Some(patching.patched(base).len() - before)
}
