//! Delivers the [newer types](crate::rdb::newer_types) of a file as plain hashes and sets. Each
//! such value is in memory as a whole.

use std::io::Read;

use eagle_pmem::test_hooks::sizes;

use super::{
    super::{
        DecodeError, RdbValue, finish_payload,
        format::{put_number, put_string},
        kind,
        newer_types::NewerType,
    },
    KeyContent, RdbError, RdbErrorKind, RdbParser,
    large::FileInput,
};

impl<R: Read> RdbParser<R> {
    pub(super) fn converted_value(
        &mut self,
        newer: NewerType,
        key: &[u8],
    ) -> Result<KeyContent, RdbError> {
        let mut input = FileInput::new(&mut self.source);
        let (kind, count, items) = match newer.read(&mut input, &self.templates) {
            Ok(RdbValue::Hash(fields)) => (kind::HASH, fields.len() / 2, fields),
            Ok(RdbValue::Set(members)) => (kind::SET, members.len(), members),
            Ok(_) => unreachable!("a newer type is read as a hash or a set"),
            Err(reason @ DecodeError::ExpiringMembers) => {
                return Ok(KeyContent::Unsupported(newer.refusal(key, reason)));
            }
            Err(reason) => {
                let refused = Box::new(newer.refusal(key, reason));
                return Err(input.into_error(RdbErrorKind::UnskippableValue(refused)));
            }
        };
        if items.iter().map(|item| item.len() + 1).sum::<usize>()
            > sizes::RDB_SMALL_VALUE_BYTES.get()
        {
            self.pending_large_value = Some((key.to_vec(), kind));
            self.converted_items = Some(items);
            return Ok(KeyContent::Large);
        }
        let mut payload = vec![kind];
        put_number(&mut payload, count as u64);
        items.iter().for_each(|item| put_string(&mut payload, item));
        Ok(KeyContent::Payload(finish_payload(payload)))
    }
}
