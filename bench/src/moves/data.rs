//! The dataset for migrations: keys of several types in a few slots, and the requests that clients
//! send for them.

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use crate::client::Reply;

/// Items of a collection.
const ITEMS: usize = 8;
/// The prefix of an item that a client has added. The client's number follows.
const ADDED: char = '#';

/// The type of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyType {
    String,
    Hash,
    List,
    SortedSet,
    Set,
    Stream,
    Json,
}

impl KeyType {
    /// The types with which servers are compared.
    pub(super) const COMPARED: [Self; 4] = [Self::String, Self::Hash, Self::List, Self::SortedSet];
    pub(super) const ALL: [Self; 7] = [
        Self::String,
        Self::Hash,
        Self::List,
        Self::SortedSet,
        Self::Set,
        Self::Stream,
        Self::Json,
    ];
}

/// The keys to migrate. Each slot has a hash tag.
pub(super) struct MigrationDataset {
    tags: Vec<String>,
    kinds: &'static [KeyType],
    /// The number of keys.
    pub(super) keys: usize,
    value_bytes: usize,
}

impl MigrationDataset {
    /// Enough keys for this many bytes, in the slots from 0 on.
    pub(super) fn new(
        slots: u16,
        kinds: &'static [KeyType],
        bytes: usize,
        value_bytes: usize,
    ) -> Self {
        Self { tags: tags(slots), kinds, keys: (bytes / value_bytes).max(1), value_bytes }
    }

    pub(super) fn slots(&self) -> usize {
        self.tags.len()
    }

    pub(super) fn kind(&self, number: usize) -> KeyType {
        self.kinds[number % self.kinds.len()]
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
            KeyType::List | KeyType::Set | KeyType::Json => items.map(|(_, item)| item).collect(),
            KeyType::Hash | KeyType::SortedSet | KeyType::Stream => {
                items.flat_map(<[_; 2]>::from).collect()
            }
        }
    }

    /// Writes the request that creates a key.
    pub(super) fn encode_create(&self, number: usize, out: &mut Vec<u8>) {
        let (key, mut items) = (self.key_name("key", number), self.items(number));
        let head: &[&str] = match self.kind(number) {
            KeyType::String => &["SET", &key],
            KeyType::Hash => &["HSET", &key],
            KeyType::List => &["RPUSH", &key],
            KeyType::SortedSet => &["ZADD", &key],
            KeyType::Set => &["SADD", &key],
            KeyType::Stream => &["XADD", &key, "*"],
            KeyType::Json => {
                items = vec![format!("[\"{}\"]", items.join("\",\""))];
                &["JSON.SET", &key, "$"]
            }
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
            (KeyType::SortedSet, false) => &["ZRANGE", &key, "0", "-1"],
            _ => return self.read_request(number),
        };
        args.iter().copied().map(str::to_owned).collect()
    }

    /// The request that reads a whole key.
    pub(super) fn read_request(&self, number: usize) -> Vec<String> {
        let key = self.key_name("key", number);
        let args: &[&str] = match self.kind(number) {
            KeyType::String => &["GET", &key],
            KeyType::Hash => &["HGETALL", &key],
            KeyType::List => &["LRANGE", &key, "0", "-1"],
            KeyType::SortedSet => &["ZRANGE", &key, "0", "-1", "WITHSCORES"],
            KeyType::Set => &["SMEMBERS", &key],
            KeyType::Stream => &["XRANGE", &key, "-", "+"],
            KeyType::Json => &["JSON.GET", &key],
        };
        args.iter().copied().map(str::to_owned).collect()
    }

    /// The request that adds a client's number to a key. Only a set hides a duplicate execution.
    pub(super) fn add_request(&self, number: usize, added: u64) -> Vec<String> {
        let (key, item) = (self.key_name("key", number), format!("{ADDED}{added}"));
        let args: &[&str] = match self.kind(number) {
            KeyType::String => &["APPEND", &key, &item],
            KeyType::Hash => &["HINCRBY", &key, &item, "1"],
            KeyType::List => &["RPUSH", &key, &item],
            KeyType::SortedSet => &["ZINCRBY", &key, "1", &item],
            KeyType::Set => &["SADD", &key, &item],
            KeyType::Stream => &["XADD", &key, "*", &item, "1"],
            KeyType::Json => &["JSON.ARRAPPEND", &key, "$", &format!("\"{item}\"")],
        };
        args.iter().copied().map(str::to_owned).collect()
    }

    /// The numbers that clients have added to a key, from the reply to [`Self::read_request`].
    /// `None` if the key does not exist. Fails unless the initial items are unchanged.
    pub(super) fn parse_added(&self, number: usize, reply: Reply) -> Result<Option<Vec<u64>>> {
        let (kind, mut found) = (self.kind(number), reply.texts()?);
        if found.is_empty() {
            return Ok(None);
        }
        match kind {
            KeyType::String => {
                let random_text = found[0].replace(ADDED, &format!(" {ADDED}"));
                found = random_text.split(' ').map(str::to_owned).collect();
            }
            KeyType::Json => found = serde_json::from_str(&found[0])?,
            // Only entry IDs contain a dash.
            KeyType::Stream => found.retain(|word| !word.contains('-')),
            _ => {}
        }
        let width = if matches!(kind, KeyType::Hash | KeyType::SortedSet | KeyType::Stream) {
            2
        } else {
            1
        };
        let (mut rest, mut added) = (Vec::new(), Vec::new());
        for item in found.chunks(width) {
            let Some(number) = item[0].strip_prefix(ADDED) else {
                rest.push(item);
                continue;
            };
            let times = item.get(1).map_or(Ok(1), |times| times.parse())?;
            added.extend(std::iter::repeat_n(number.parse::<u64>()?, times));
        }
        let mut initial = self.items(number);
        if kind == KeyType::SortedSet {
            // The reply has each score after its member.
            initial.reverse();
        }
        let mut initial: Vec<&[String]> = initial.chunks(width).collect();
        if matches!(kind, KeyType::Hash | KeyType::SortedSet | KeyType::Set) {
            rest.sort_unstable();
            initial.sort_unstable();
            added.sort_unstable();
        }
        ensure!(rest == initial, "the {kind:?} was made as {initial:?}, and is {rest:?}");
        Ok(Some(added))
    }
}

/// A hash tag for each of the first slots.
pub(super) fn tags(slots: u16) -> Vec<String> {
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
pub(super) fn random_text(rng: &mut Rng, len: usize) -> String {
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
        let data = MigrationDataset::new(5, &KeyType::ALL, 1 << 20, 512);
        assert_eq!((data.keys, slot_of("123456789")), (2048, 12739));
        let slots: Vec<u16> = data.tags.iter().map(|tag| slot_of(tag)).collect();
        assert_eq!(slots, [0, 1, 2, 3, 4]);
    }

    #[test]
    fn key_is_compared_with_its_initial_items() {
        // A hash in any order, with a write that ran twice. A changed value or a lost field fails.
        let (data, hash) = (MigrationDataset::new(5, &KeyType::ALL, 1 << 20, 512), 1);
        let added = |args: &[String]| {
            let args = args.iter().map(|word| Reply::Bulk(Some(word.clone().into_bytes())));
            data.parse_added(hash, Reply::Array(Some(args.collect())))
        };
        let mut args = data.items(hash);
        args.extend(["#9", "2", "#10", "1"].map(str::to_owned));
        args.rotate_left(6);
        assert_eq!(added(&args).unwrap(), Some(vec![9, 9, 10]));
        assert_eq!(added(&[]).unwrap(), None);
        assert!(added(&args[2..]).is_err());
        args[1].push('x');
        assert!(added(&args).is_err());
    }
}
