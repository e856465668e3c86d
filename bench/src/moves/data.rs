//! The dataset for migrations: keys of several types in a few slots, and the requests that clients
//! send for them.

use eagle_resp::encode_into;
use fastrand::Rng;

/// Items of a collection.
const ITEMS: usize = 8;

/// The type of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyType {
    String,
    Hash,
    List,
    SortedSet,
}

impl KeyType {
    const ALL: [Self; 4] = [Self::String, Self::Hash, Self::List, Self::SortedSet];
}

/// The keys to migrate. Each slot has a hash tag.
pub(super) struct MigrationDataset {
    tags: Vec<String>,
    /// The number of keys.
    pub(super) keys: usize,
    value_bytes: usize,
}

impl MigrationDataset {
    /// Enough keys for this many bytes, in the slots from 0 on.
    pub(super) fn new(slots: u16, bytes: usize, value_bytes: usize) -> Self {
        Self { tags: tags(slots), keys: (bytes / value_bytes).max(1), value_bytes }
    }

    fn kind(&self, number: usize) -> KeyType {
        KeyType::ALL[number % KeyType::ALL.len()]
    }

    /// A key name in one of the slots.
    pub(super) fn key_name(&self, prefix: &str, number: usize) -> String {
        format!("{{{}}}:{prefix}:{number}", self.tags[number % self.tags.len()])
    }

    /// The initial items of a key. For a hash and a sorted set they include their indices.
    fn items(&self, number: usize) -> Vec<String> {
        let rng = &mut Rng::with_seed(number as u64);
        let items =
            (0..ITEMS).map(|at| (at.to_string(), random_text(rng, self.value_bytes / ITEMS)));
        match self.kind(number) {
            KeyType::String => vec![items.map(|(_, item)| item).collect()],
            KeyType::List => items.map(|(_, item)| item).collect(),
            KeyType::Hash | KeyType::SortedSet => items.flat_map(<[_; 2]>::from).collect(),
        }
    }

    /// Writes the request that creates a key.
    pub(super) fn encode_create(&self, number: usize, out: &mut Vec<u8>) {
        let (key, items) = (self.key_name("key", number), self.items(number));
        let head: &[&str] = match self.kind(number) {
            KeyType::String => &["SET", &key],
            KeyType::Hash => &["HSET", &key],
            KeyType::List => &["RPUSH", &key],
            KeyType::SortedSet => &["ZADD", &key],
        };
        let args: Vec<&str> =
            head.iter().copied().chain(items.iter().map(|item| &**item)).collect();
        encode_into(out, args.iter().map(|word| word.as_bytes()));
    }

    /// A random client request for a key. Half of the requests write.
    pub(super) fn random_request(&self, number: usize, rng: &mut Rng) -> Vec<String> {
        let key = self.key_name("key", number);
        let args: &[&str] = match (self.kind(number), rng.bool()) {
            (KeyType::String, true) => &["SETRANGE", &key, "0", "changed"],
            (KeyType::Hash, true) => &["HSET", &key, "0", "changed"],
            (KeyType::List, true) => &["LSET", &key, "0", "changed"],
            (KeyType::SortedSet, true) => &["ZADD", &key, "7", "changed"],
            (KeyType::String, false) => &["GET", &key],
            (KeyType::Hash, false) => &["HGETALL", &key],
            (KeyType::List, false) => &["LRANGE", &key, "0", "-1"],
            (KeyType::SortedSet, false) => &["ZRANGE", &key, "0", "-1"],
        };
        args.iter().copied().map(str::to_owned).collect()
    }
}

/// A hash tag for each of the first slots.
fn tags(slots: u16) -> Vec<String> {
    let mut tags = vec![String::new(); usize::from(slots)];
    let mut left = tags.len();
    for tag in (0..).map(|number: u32| number.to_string()) {
        match tags.get_mut(usize::from(slot_of(&tag))) {
            Some(entry) if entry.is_empty() => {
                *entry = tag;
                left -= 1;
            }
            _ => {}
        }
        if left == 0 {
            break;
        }
    }
    tags
}

/// Random text. Gigabytes are generated, so each random number yields eight characters.
fn random_text(rng: &mut Rng, len: usize) -> String {
    const LETTERS: &[u8; 64] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.";
    let mut bytes = vec![0; len];
    for eight in bytes.chunks_mut(8) {
        for (byte, random) in eight.iter_mut().zip(rng.u64(..).to_le_bytes()) {
            *byte = LETTERS[usize::from(random % 64)];
        }
    }
    String::from_utf8(bytes).expect("these are letters")
}

/// The slot of a hash tag: CRC16-XMODEM modulo 16384.
fn slot_of(tag: &str) -> u16 {
    let shift = |crc: u16, _| if crc >> 15 == 1 { crc << 1 ^ 0x1021 } else { crc << 1 };
    tag.bytes().fold(0, |crc, byte| (0..8).fold(crc ^ u16::from(byte) << 8, shift)) % 16384
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_in_the_slots_that_move() {
        // Each slot has a tag. The slot of "123456789" is given in the specification.
        let data = MigrationDataset::new(5, 1 << 20, 512);
        assert_eq!((data.keys, slot_of("123456789")), (2048, 12739));
        let slots: Vec<u16> = data.tags.iter().map(|tag| slot_of(tag)).collect();
        assert_eq!(slots, [0, 1, 2, 3, 4]);
    }
}
