//! A compact list of keys with their databases, as a rewind sends and stores it
//! ([`crate::replication::rewind`]).
//!
//! ```text
//!  per key: database 2 | length 4 | bytes          at the end: CRC-32 4
//! ```

use eagle_shard::call::DbId;

/// Encodes a list.
pub(crate) fn encode_keys<'k>(keys: impl IntoIterator<Item = (DbId, &'k [u8])>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (db, key) in keys {
        bytes.extend_from_slice(&db.0.to_le_bytes());
        bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
        bytes.extend_from_slice(key);
    }
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// The keys of a list. `None` if it is damaged.
pub fn decode_keys(bytes: &[u8]) -> Option<impl Iterator<Item = (DbId, &[u8])>> {
    let (mut rest, checksum) = bytes.split_last_chunk()?;
    let mut unchecked = rest;
    while take_key(&mut unchecked).is_some() {}
    let is_intact = unchecked.is_empty() && u32::from_le_bytes(*checksum) == crc32fast::hash(rest);
    is_intact.then(|| std::iter::from_fn(move || take_key(&mut rest)))
}

fn take_key<'k>(bytes: &mut &'k [u8]) -> Option<(DbId, &'k [u8])> {
    let (db, rest) = bytes.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    *bytes = rest;
    Some((DbId(u16::from_le_bytes(*db)), key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_list_is_rejected() {
        // The intact one has an empty key too.
        let keys = [(DbId(0), &b"a"[..]), (DbId(300), b""), (DbId(1), b"longer")];
        let bytes = encode_keys(keys);
        assert!(decode_keys(&bytes).is_some_and(|decoded| decoded.eq(keys)));
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(decode_keys(&flipped).is_none() && decode_keys(&bytes[..at]).is_none(), "{at}");
        }
    }
}
