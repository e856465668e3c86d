//! The value types that Redis 8.10, Redis 8.12 and Valkey 9.2 have added. EagleDB writes none of
//! them: each is converted to a plain hash or set, or refused by name.
//!
//! A *template* is a list of field names that several hashes share. A file defines it once under
//! an ID, and a payload has it inline.
//!
//! ```text
//!  242  a template:  ID │ count │ name │ ...
//!  29   a hash:      inline template │ listpack of ID and values
//!  30   a hash:      listpack of ID and values
//!  31   a hash:      inline template │ value │ ...
//!  32   a hash:      ID │ value │ ...
//!  34   a set:       earliest expiry 8 │ listpack of member, expiry, ...
//!  35   a set:       earliest expiry 8 │ count │ relative expiry │ member │ ...
//!
//!  inline template:  0 │ listpack of names     or     1 │ count │ name │ ...
//! ```
//!
//! An expiry of 0 means none. The byte formats are those that librdb reads.

use std::collections::BTreeMap;

use eagle_resp::number::parse_u64;

use super::{
    DecodeError, RdbItems, RdbValue, RefusedKey, VALKEY_VERSION, format::opcode, native::RdbInput,
    packed, read::RdbReader, snapshot,
};

/// Whether this is a version of Redis 8.10 or later. Dragonfly and Valkey use the same numbers for
/// other things.
pub(super) fn is_newer_redis(version: u32) -> bool {
    (15..VALKEY_VERSION.into()).contains(&version)
}

/// One of these types.
#[derive(Clone, Copy, Debug)]
pub(super) enum NewerType {
    TemplateHash { is_inline: bool, is_packed: bool },
    ExpiringSet { is_packed: bool },
    RoaringBitmap,
    PathHash,
}

impl NewerType {
    /// The type with this number in this RDB version.
    pub(super) fn find(kind: u8, version: u32) -> Option<Self> {
        Some(match kind {
            23 if version > VALKEY_VERSION.into() => Self::PathHash,
            _ if !is_newer_redis(version) => return None,
            29..=32 => Self::TemplateHash { is_inline: kind % 2 == 1, is_packed: kind <= 30 },
            33 => Self::RoaringBitmap,
            34 | 35 => Self::ExpiringSet { is_packed: kind == 34 },
            _ => return None,
        })
    }

    /// The type of a payload's contents, and a reader for its value.
    pub(super) fn of_payload(contents: &[u8], version: u32) -> Option<(Self, RdbReader<'_>)> {
        let mut reader = RdbReader(contents);
        let mut kind = reader.byte()?;
        if kind == opcode::KEY_META {
            snapshot::skip::metadata(&mut reader)?;
            kind = reader.byte()?;
        }
        Some((Self::find(kind, version)?, reader))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::TemplateHash { .. } => "hash",
            Self::ExpiringSet { .. } => "set",
            Self::RoaringBitmap => "bitmap",
            Self::PathHash => "path hash",
        }
    }

    pub(super) fn refusal(self, key: &[u8], reason: DecodeError) -> RefusedKey {
        RefusedKey { key: key.to_vec(), type_name: self.name().to_owned(), reason }
    }

    /// Reads a value as a hash or a set. Of the errors, only [`DecodeError::ExpiringMembers`]
    /// leaves the input at the end of the value.
    pub(super) fn read(
        self,
        input: &mut dyn RdbInput,
        templates: &HashTemplates,
    ) -> Result<RdbValue, DecodeError> {
        match self {
            Self::TemplateHash { is_inline, is_packed } => templates
                .read_hash(input, is_inline, is_packed)
                .map(RdbValue::Hash)
                .ok_or(DecodeError::Invalid("template or values")),
            // A set may keep this type after its last expiring member has gone.
            Self::ExpiringSet { is_packed } => match read_set(input, is_packed) {
                Some((_, true)) => Err(DecodeError::ExpiringMembers),
                Some((members, false)) if members.len() > 0 => Ok(RdbValue::Set(members)),
                _ => Err(DecodeError::Invalid("members")),
            },
            Self::RoaringBitmap => Err(DecodeError::RoaringBitmap),
            Self::PathHash => Err(DecodeError::PathHash),
        }
    }
}

/// The templates that a file has defined so far, by ID.
#[derive(Debug, Default)]
pub(super) struct HashTemplates(BTreeMap<u64, RdbItems>);

impl HashTemplates {
    /// Reads a definition, after its opcode. `None` if it is malformed, or its ID is taken.
    pub(super) fn read_definition(&mut self, input: &mut dyn RdbInput) -> Option<()> {
        let (id, names) = (input.read_number()?, read_names(input, false)?);
        self.0.insert(id, names).is_none().then_some(())
    }

    /// Returns each field, and its value.
    fn read_hash(
        &self,
        input: &mut dyn RdbInput,
        is_inline: bool,
        is_packed: bool,
    ) -> Option<RdbItems> {
        let mut inline = None;
        if is_inline {
            let encoding = input.read_number().filter(|encoding| *encoding <= 1)?;
            inline = Some(read_names(input, encoding == 0)?);
        }
        let mut fields = RdbItems::default();
        if is_packed {
            let items = read_listpack(input)?;
            let id = parse_u64(items.iter().next()?)?;
            let names = inline.as_ref().or(self.0.get(&id))?;
            let pairs = names.iter().zip(items.iter().skip(1));
            pairs.for_each(|(name, value)| fields.extend([name, value]));
            return (items.len() == names.len() + 1).then_some(fields);
        }
        for name in inline.as_ref().or_else(|| self.0.get(&input.read_number()?))?.iter() {
            fields.extend([name, &input.read_string()?]);
        }
        Some(fields)
    }
}

/// Reads the names of a template, which must ascend by length and then by their bytes.
fn read_names(input: &mut dyn RdbInput, is_packed: bool) -> Option<RdbItems> {
    // A file may have many templates, so no space is reserved.
    let mut names = RdbItems::with_capacity(0, 0);
    if is_packed {
        names = read_listpack(input)?;
    } else {
        for _ in 0..input.read_number()? {
            names.push(&input.read_string()?);
        }
    }
    let is_sorted = names.iter().is_sorted_by(|a, b| (a.len(), a) < (b.len(), b));
    (is_sorted && names.len() > 0).then_some(names)
}

/// Returns the members before the first that expires, and whether one does.
fn read_set(input: &mut dyn RdbInput, is_packed: bool) -> Option<(RdbItems, bool)> {
    let (mut members, mut has_expiry) = (RdbItems::default(), false);
    let mut add = |expiry: u64, member: &[u8]| {
        has_expiry |= expiry != 0;
        members.extend((!has_expiry).then_some(member));
    };
    input.read_word()?;
    if is_packed {
        let items = read_listpack(input).filter(|items| items.len().is_multiple_of(2))?;
        for (member, expiry) in items.pairs() {
            add(parse_u64(expiry)?, member);
        }
    } else {
        for _ in 0..input.read_number()? {
            add(input.read_number()?, &input.read_string()?);
        }
    }
    Some((members, has_expiry))
}

fn read_listpack(input: &mut dyn RdbInput) -> Option<RdbItems> {
    let mut items = RdbItems::default();
    packed::visit_listpack(&input.read_string()?, |item| items.push(&item))?;
    Some(items)
}
