//! Hash slots: the 16384 buckets over which Redis Cluster distributes keys.
//!
//! The slot of a key is CRC16-XMODEM of the key, or of its *hash tag*, modulo 16384. The hash tag
//! is the text between the first `{` and the next `}`, unless it is empty. With it, clients keep
//! keys together: `{user:7}.name`, `{user:7}.mail`.
//!
//! Every command with a key computes a CRC, so it is computed eight bytes at a time, from
//! compile-time tables ("slicing-by-8").
//!
//! From: Redis Cluster Specification, "Key distribution model" and "Hash tags".

/// The number of slots.
pub const SLOT_COUNT: usize = 16384;

/// The number of a slot, always below [`SLOT_COUNT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
// Copies of a narrower field are reloaded with their padding, which stalls each key lookup.
pub struct SlotId(u32);

impl SlotId {
    /// Slot 0.
    pub const ZERO: SlotId = SlotId(0);

    /// The slot with this number. `None` from 16384 on.
    pub const fn new(number: u16) -> Option<SlotId> {
        if (number as usize) < SLOT_COUNT { Some(SlotId(number as u32)) } else { None }
    }

    /// The slot of a key: that of its hash tag, or else of the whole key.
    #[inline]
    pub fn of(key: &[u8]) -> SlotId {
        SlotId(u32::from(crc16(hashed_part(key))) % SLOT_COUNT as u32)
    }

    /// The slot of all keys that match a glob pattern. `None` if they may be in several.
    pub fn of_pattern(pattern: &[u8]) -> Option<SlotId> {
        let Some(special) = pattern.iter().position(|byte| b"*?[\\".contains(byte)) else {
            return Some(SlotId::of(pattern));
        };
        let literal = &pattern[..special];
        has_hash_tag(literal).then(|| SlotId::of(literal))
    }

    /// Its number, 0..16384.
    #[inline]
    pub const fn get(self) -> u16 {
        self.0 as u16
    }

    /// Its number, as an index into an array of [`SLOT_COUNT`].
    #[inline]
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// A set of slots, with a bit for each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotBits(Box<[u64; SLOT_COUNT / 64]>);

impl SlotBits {
    /// Whether a slot is in the set.
    #[inline]
    #[must_use]
    pub fn contains(&self, slot: SlotId) -> bool {
        self.0[slot.index() / 64] >> (slot.index() % 64) & 1 == 1
    }

    /// All slots that are not in the set.
    #[must_use]
    pub fn complement(&self) -> Self {
        Self(Box::new(self.0.map(|bits| !bits)))
    }
}

impl FromIterator<SlotId> for SlotBits {
    fn from_iter<I: IntoIterator<Item = SlotId>>(slots: I) -> Self {
        let mut bits = Box::new([0; SLOT_COUNT / 64]);
        for slot in slots {
            bits[slot.index() / 64] |= 1 << (slot.index() % 64);
        }
        Self(bits)
    }
}

/// Whether a key has a hash tag.
#[must_use]
pub fn has_hash_tag(key: &[u8]) -> bool {
    hashed_part(key).len() < key.len()
}

/// The hash tag of `key`, or all of `key` if it has none.
#[inline]
fn hashed_part(key: &[u8]) -> &[u8] {
    if may_have_tag(key) { tag_or_key(key) } else { key }
}

/// Whether `key` may contain a `{`. Most keys are short, and then this takes few instructions.
#[inline]
fn may_have_tag(key: &[u8]) -> bool {
    const SHORT: usize = 32;
    let has_open = |word: &[u8; 8]| equal_bytes(b'{', *word) != 0;
    match key.last_chunk() {
        Some(_) if key.len() > SHORT => true,
        Some(last) => has_open(last) | key.as_chunks().0.iter().any(has_open),
        None => key.contains(&b'{'),
    }
}

/// A mask whose lowest bit is in the first byte of `word` that equals `byte`; 0 if none does.
#[inline]
fn equal_bytes(byte: u8, word: [u8; 8]) -> u64 {
    const ONES: u64 = u64::MAX / 0xff;
    let difference = u64::from_le_bytes(word) ^ (ONES * u64::from(byte));
    difference.wrapping_sub(ONES) & !difference & (ONES << 7)
}

/// The position of a byte in a key. Most are within a few bytes, where `memchr` is slow to start.
#[inline]
#[must_use]
pub fn find_byte(byte: u8, key: &[u8]) -> Option<usize> {
    match key.first_chunk().map(|word| equal_bytes(byte, *word)) {
        None => key.iter().position(|other| *other == byte),
        Some(0) => memchr::memchr(byte, key),
        Some(mask) => Some(mask.trailing_zeros() as usize / 8),
    }
}

#[inline(never)]
fn tag_or_key(key: &[u8]) -> &[u8] {
    let Some(open) = find_byte(b'{', key) else {
        return key;
    };
    let after_open = &key[open + 1..];
    match find_byte(b'}', after_open) {
        Some(length) if length > 0 => &after_open[..length],
        _ => key,
    }
}

/// CRC16-XMODEM: polynomial 0x1021, most significant bit first, starting from 0.
#[inline]
pub fn crc16(bytes: &[u8]) -> u16 {
    let mut crc = 0;
    let (chunks, mut rest) = bytes.as_chunks::<8>();
    for chunk in chunks {
        crc = step::<8>(crc, chunk);
    }
    if rest.len() >= 4 {
        crc = step::<4>(crc, &rest[..4]);
        rest = &rest[4..];
    }
    if rest.len() >= 2 {
        crc = step::<2>(crc, &rest[..2]);
        rest = &rest[2..];
    }
    match rest {
        [last] => (crc << 8) ^ TABLES[0][usize::from((crc >> 8) as u8 ^ last)],
        _ => crc,
    }
}

/// Processes `N` bytes at once, at least two. Byte `k` from the end is looked up in table `k`.
#[inline]
fn step<const N: usize>(crc: u16, bytes: &[u8]) -> u16 {
    let [high, low] = crc.to_be_bytes();
    let mut next =
        TABLES[N - 1][usize::from(bytes[0] ^ high)] ^ TABLES[N - 2][usize::from(bytes[1] ^ low)];
    for i in 2..N {
        next ^= TABLES[N - 1 - i][usize::from(bytes[i])];
    }
    next
}

/// `TABLES[k][b]`: the CRC of byte `b` followed by `k` zero bytes.
static TABLES: [[u16; 256]; 8] = tables();

const fn tables() -> [[u16; 256]; 8] {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
            bit += 1;
        }
        tables[0][byte] = crc;
        byte += 1;
    }
    let mut k = 1;
    while k < 8 {
        let mut byte = 0;
        while byte < 256 {
            let before = tables[k - 1][byte];
            tables[k][byte] = (before << 8) ^ tables[0][(before >> 8) as usize];
            byte += 1;
        }
        k += 1;
    }
    tables
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crc16_bitwise(bytes: &[u8]) -> u16 {
        let mut crc = 0u16;
        for byte in bytes {
            crc ^= u16::from(*byte) << 8;
            for _ in 0..8 {
                crc = if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
            }
        }
        crc
    }

    #[test]
    fn check_value_of_the_specification() {
        // The specification's own check value, and slots that redis-cli reports.
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(SlotId::of(b"foo").get(), 12182);
        assert_eq!(SlotId::of(b"").get(), 0);
    }

    #[test]
    fn slicing_agrees_with_the_bitwise_definition() {
        // For every length up to 70 bytes, the CRC is that of the definition, computed bit by bit.
        let bytes: Vec<u8> = (0..70u8).map(|i| i.wrapping_mul(151).wrapping_add(17)).collect();
        for length in 0..=bytes.len() {
            assert_eq!(crc16(&bytes[..length]), crc16_bitwise(&bytes[..length]), "length {length}");
        }
    }

    #[test]
    fn a_tag_is_seen_wherever_it_begins() {
        // A brace is found at every offset, in keys below and above the fast path's length limit.
        for len in 0..80 {
            let plain = vec![b'z'; len];
            assert_eq!(SlotId::of(&plain).get(), crc16_bitwise(&plain) % 16384);
            for open in 0..len.saturating_sub(2) {
                let mut key = plain.clone();
                (key[open], key[open + 2]) = (b'{', b'}');
                assert_eq!(
                    SlotId::of(&key).get(),
                    crc16_bitwise(b"z") % 16384,
                    "length {len}, at {open}"
                );
            }
        }
    }

    #[test]
    fn hash_tags_as_the_specification_has_them() {
        // The examples of the specification: the first { and the next }, and never an empty tag.
        assert_eq!(hashed_part(b"{user1000}.following"), b"user1000");
        assert_eq!(hashed_part(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(hashed_part(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hashed_part(b"foo{bar}{zap}"), b"bar");
        assert_eq!(hashed_part(b"}{"), b"}{");
        assert_eq!(hashed_part(b"a}b{c}"), b"c");
        assert_eq!(SlotId::of(b"{user1000}.following"), SlotId::of(b"user1000"));
    }

    #[test]
    fn numbers_end_at_16383() {
        // A slot cannot be made from a number out of range.
        assert_eq!(SlotId::new(16383).map(SlotId::get), Some(16383));
        assert_eq!(SlotId::new(16384), None);
    }
}
