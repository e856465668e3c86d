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
pub(super) enum Kind {
    String,
    Hash,
    List,
    SortedSet,
    Set,
    Stream,
    Json,
}

impl Kind {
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
pub(super) struct Data {
    tags: Vec<String>,
    kinds: &'static [Kind],
    /// The number of keys.
    pub(super) keys: usize,
    value_bytes: usize,
}

impl Data {
    /// Enough keys for this many bytes, in the slots from 0 on.
    pub(super) fn new(
        slots: u16,
        kinds: &'static [Kind],
        bytes: usize,
        value_bytes: usize,
    ) -> Self {
        Self { tags: tags(slots), kinds, keys: (bytes / value_bytes).max(1), value_bytes }
    }

    pub(super) fn slots(&self) -> usize {
        self.tags.len()
    }

    pub(super) fn kind(&self, number: usize) -> Kind {
        self.kinds[number % self.kinds.len()]
    }

    /// A key name in one of the slots.
    pub(super) fn name(&self, what: &str, number: usize) -> String {
        format!("{{{}}}:{what}:{number}", self.tags[number % self.tags.len()])
    }

    /// The initial items of a key. For a hash and a sorted set they include their indices.
    fn items(&self, number: usize) -> Vec<String> {
        let rng = &mut Rng::with_seed(number as u64);
        let items = (0..ITEMS).map(|at| (at.to_string(), text(rng, self.value_bytes / ITEMS)));
        match self.kind(number) {
            Kind::String => vec![items.map(|(_, item)| item).collect()],
            Kind::List | Kind::Set | Kind::Json => items.map(|(_, item)| item).collect(),
            Kind::Hash | Kind::SortedSet | Kind::Stream => items.flat_map(<[_; 2]>::from).collect(),
        }
    }

    /// Writes the request that creates a key.
    pub(super) fn make(&self, number: usize, out: &mut Vec<u8>) {
        let (key, mut items) = (self.name("key", number), self.items(number));
        let head: &[&str] = match self.kind(number) {
            Kind::String => &["SET", &key],
            Kind::Hash => &["HSET", &key],
            Kind::List => &["RPUSH", &key],
            Kind::SortedSet => &["ZADD", &key],
            Kind::Set => &["SADD", &key],
            Kind::Stream => &["XADD", &key, "*"],
            Kind::Json => {
                items = vec![format!("[\"{}\"]", items.join("\",\""))];
                &["JSON.SET", &key, "$"]
            }
        };
        let words: Vec<&str> =
            head.iter().copied().chain(items.iter().map(|item| &**item)).collect();
        encode_into(out, words.iter().map(|word| word.as_bytes()));
    }

    /// A random client request for a key. Half of the requests write.
    pub(super) fn ask(&self, number: usize, rng: &mut Rng) -> Vec<String> {
        let key = self.name("key", number);
        let words: &[&str] = match (self.kind(number), rng.bool()) {
            (Kind::String, true) => &["SETRANGE", &key, "0", "changed"],
            (Kind::Hash, true) => &["HSET", &key, "0", "changed"],
            (Kind::List, true) => &["LSET", &key, "0", "changed"],
            (Kind::SortedSet, true) => &["ZADD", &key, "7", "changed"],
            (Kind::SortedSet, false) => &["ZRANGE", &key, "0", "-1"],
            _ => return self.read(number),
        };
        words.iter().copied().map(str::to_owned).collect()
    }

    /// The request that reads a whole key.
    pub(super) fn read(&self, number: usize) -> Vec<String> {
        let key = self.name("key", number);
        let words: &[&str] = match self.kind(number) {
            Kind::String => &["GET", &key],
            Kind::Hash => &["HGETALL", &key],
            Kind::List => &["LRANGE", &key, "0", "-1"],
            Kind::SortedSet => &["ZRANGE", &key, "0", "-1", "WITHSCORES"],
            Kind::Set => &["SMEMBERS", &key],
            Kind::Stream => &["XRANGE", &key, "-", "+"],
            Kind::Json => &["JSON.GET", &key],
        };
        words.iter().copied().map(str::to_owned).collect()
    }

    /// The request that adds a client's number to a key. Only a set hides a duplicate execution.
    pub(super) fn add(&self, number: usize, added: u64) -> Vec<String> {
        let (key, item) = (self.name("key", number), format!("{ADDED}{added}"));
        let words: &[&str] = match self.kind(number) {
            Kind::String => &["APPEND", &key, &item],
            Kind::Hash => &["HINCRBY", &key, &item, "1"],
            Kind::List => &["RPUSH", &key, &item],
            Kind::SortedSet => &["ZINCRBY", &key, "1", &item],
            Kind::Set => &["SADD", &key, &item],
            Kind::Stream => &["XADD", &key, "*", &item, "1"],
            Kind::Json => &["JSON.ARRAPPEND", &key, "$", &format!("\"{item}\"")],
        };
        words.iter().copied().map(str::to_owned).collect()
    }

    /// The numbers that clients have added to a key, from the reply to [`Self::read`]. `None` if
    /// the key does not exist. Fails unless the initial items are unchanged.
    pub(super) fn added(&self, number: usize, reply: Reply) -> Result<Option<Vec<u64>>> {
        let (kind, mut found) = (self.kind(number), reply.texts()?);
        if found.is_empty() {
            return Ok(None);
        }
        match kind {
            Kind::String => {
                let text = found[0].replace(ADDED, &format!(" {ADDED}"));
                found = text.split(' ').map(str::to_owned).collect();
            }
            Kind::Json => found = serde_json::from_str(&found[0])?,
            // Only entry IDs contain a dash.
            Kind::Stream => found.retain(|word| !word.contains('-')),
            _ => {}
        }
        let width = if matches!(kind, Kind::Hash | Kind::SortedSet | Kind::Stream) { 2 } else { 1 };
        let (mut rest, mut added) = (Vec::new(), Vec::new());
        for item in found.chunks(width) {
            let Some(number) = item[0].strip_prefix(ADDED) else {
                rest.push(item);
                continue;
            };
            let times = item.get(1).map_or(Ok(1), |times| times.parse())?;
            added.extend(std::iter::repeat_n(number.parse::<u64>()?, times));
        }
        let mut made = self.items(number);
        if kind == Kind::SortedSet {
            // The reply has each score after its member.
            made.reverse();
        }
        let mut made: Vec<&[String]> = made.chunks(width).collect();
        if matches!(kind, Kind::Hash | Kind::SortedSet | Kind::Set) {
            rest.sort_unstable();
            made.sort_unstable();
            added.sort_unstable();
        }
        ensure!(rest == made, "the {kind:?} was made as {made:?}, and is {rest:?}");
        Ok(Some(added))
    }
}

/// A hash tag for each of the first slots.
pub(super) fn tags(slots: u16) -> Vec<String> {
    let mut tags = vec![String::new(); usize::from(slots)];
    let mut left = tags.len();
    for tag in (0..).map(|number: u32| number.to_string()) {
        match tags.get_mut(usize::from(slot_of(&tag))) {
            Some(place) if place.is_empty() => {
                *place = tag;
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
pub(super) fn text(rng: &mut Rng, len: usize) -> String {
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
        // Each slot has a tag. The slot of "123456789" is that of the specification.
        let data = Data::new(5, &Kind::ALL, 1 << 20, 512);
        assert_eq!((data.keys, slot_of("123456789")), (2048, 12739));
        let slots: Vec<u16> = data.tags.iter().map(|tag| slot_of(tag)).collect();
        assert_eq!(slots, [0, 1, 2, 3, 4]);
    }

    #[test]
    fn a_key_is_compared_with_what_it_was_made_of() {
        // A hash in any order, with a write that ran twice. A changed value or a lost field fails.
        let (data, hash) = (Data::new(5, &Kind::ALL, 1 << 20, 512), 1);
        let added = |words: &[String]| {
            let words = words.iter().map(|word| Reply::Bulk(Some(word.clone().into_bytes())));
            data.added(hash, Reply::Array(Some(words.collect())))
        };
        let mut words = data.items(hash);
        words.extend(["#9", "2", "#10", "1"].map(str::to_owned));
        words.rotate_left(6);
        assert_eq!(added(&words).unwrap(), Some(vec![9, 9, 10]));
        assert_eq!(added(&[]).unwrap(), None);
        assert!(added(&words[2..]).is_err());
        words[1].push('x');
        assert!(added(&words).is_err());
    }
}
