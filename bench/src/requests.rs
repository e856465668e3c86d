//! Request lists, which are encoded before the clock starts. The generator only picks a range of
//! them and sends it.
//!
//! Keys are 14-byte numbered names (`key:0000001234`). A list visits its keys in a shuffled order,
//! never in the order in which they were written. Otherwise a log-structured server would read and
//! free its records sequentially, which no real load allows.

use std::ops::Range;

use eagle_resp::encode_into;
use fastrand::Rng;

use crate::replies::ExpectedReply;

/// Keys per MSET, as in redis-benchmark.
pub(crate) const MSET_KEYS: usize = 10;
/// Fields per hash in the hash workloads.
const HASH_FIELDS: u32 = 10;
/// Bytes of a key.
pub(crate) const KEY_BYTES: usize = 14;

/// The workloads that `compare` supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum WorkloadKind {
    /// `SET key value`
    Set,
    /// `GET key`, every key present
    Get,
    /// `INCR key`, on keys of its own
    Incr,
    /// `MSET` of ten keys
    Mset,
    /// `HSET key field value`, on hashes of ten fields
    Hset,
    /// `HGETALL key` of such hashes
    Hgetall,
    /// `HINCRBY key field 1`, on hashes of its own
    Hincrby,
}

impl WorkloadKind {
    /// The command's name as Redis writes it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            WorkloadKind::Set => "SET",
            WorkloadKind::Get => "GET",
            WorkloadKind::Incr => "INCR",
            WorkloadKind::Mset => "MSET",
            WorkloadKind::Hset => "HSET",
            WorkloadKind::Hgetall => "HGETALL",
            WorkloadKind::Hincrby => "HINCRBY",
        }
    }

    /// The workload that writes the keys that this one reads.
    pub(crate) fn writer(self) -> Self {
        match self {
            WorkloadKind::Get => WorkloadKind::Set,
            WorkloadKind::Hgetall => WorkloadKind::Hset,
            other => other,
        }
    }

    /// One request for each of `keys` keys, shuffled.
    pub(crate) fn requests(self, keys: u32, value_bytes: usize, rng: &mut Rng) -> RequestList {
        let order = shuffled(0..keys, rng);
        match self {
            WorkloadKind::Set => RequestList::set(&order, |_| value_bytes, None),
            WorkloadKind::Get => RequestList::get(&order, value_bytes),
            WorkloadKind::Incr => RequestList::incr(&order),
            WorkloadKind::Mset => RequestList::mset(&order, value_bytes),
            WorkloadKind::Hset => RequestList::hset(&order, HASH_FIELDS, value_bytes),
            WorkloadKind::Hgetall => {
                RequestList::hgetall(&shuffled(0..keys / HASH_FIELDS, rng), value_bytes)
            }
            WorkloadKind::Hincrby => RequestList::hincrby(&order),
        }
    }
}

/// The data types, for per-type measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataType {
    String,
    Hash,
    Set,
    SortedSet,
    List,
    Stream,
}

impl DataType {
    /// All of them.
    pub(crate) const ALL: [Self; 6] =
        [Self::String, Self::Hash, Self::Set, Self::SortedSet, Self::List, Self::Stream];

    /// Its name in tables.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::Set => "set",
            Self::SortedSet => "sorted set",
            Self::List => "list",
            Self::Stream => "stream",
        }
    }
}

/// A contiguous list of encoded requests, all with the same kind of reply.
pub(crate) struct RequestList {
    bytes: Vec<u8>,
    /// The start of each request, followed by the end of the last.
    bounds: Vec<usize>,
    /// What the reply to each looks like.
    pub(crate) expect: ExpectedReply,
}

impl RequestList {
    fn new(expect: ExpectedReply) -> Self {
        Self { bytes: Vec::new(), bounds: vec![0], expect }
    }

    /// Requests that are encoded already. Each may be several commands, whose replies count as one.
    pub(crate) fn encoded(expect: ExpectedReply, requests: impl Iterator<Item = Vec<u8>>) -> Self {
        let mut all = Self::new(expect);
        for request in requests {
            all.bytes.extend(request);
            all.bounds.push(all.bytes.len());
        }
        all
    }

    fn push(&mut self, arguments: &[&[u8]]) {
        encode_into(&mut self.bytes, arguments.iter().copied());
        self.bounds.push(self.bytes.len());
    }

    /// SET of each key, to a value of as many bytes as `size` says, with an expiry in seconds if
    /// wanted.
    pub(crate) fn set(keys: &[u32], size: impl Fn(u32) -> usize, expiry_s: Option<u32>) -> Self {
        let mut requests = Self::new(ExpectedReply::simple("OK"));
        let largest = keys.iter().map(|number| size(*number)).max().unwrap_or(0);
        let filler = vec![b'x'; largest];
        let expiry = expiry_s.map(|seconds| seconds.to_string());
        for number in keys {
            let key = key("key", *number);
            let value = &filler[..size(*number)];
            match &expiry {
                None => requests.push(&[b"SET", &key, value]),
                Some(seconds) => requests.push(&[b"SET", &key, value, b"EX", seconds.as_bytes()]),
            }
        }
        requests
    }

    /// SET of each key to 64 bytes, followed by a WAIT for this many replicas. Both count as one
    /// request.
    pub(crate) fn set_and_wait(keys: u32, replicas: usize) -> Self {
        let head = format!("+OK\r\n:{replicas}\r\n").into_bytes();
        let mut requests = Self::new(ExpectedReply::Fixed { length: head.len(), head });
        let count = replicas.to_string();
        for number in 0..keys {
            let arguments = [&b"SET"[..], &key("key", number), &[b'x'; 64]];
            encode_into(&mut requests.bytes, arguments);
            requests.push(&[b"WAIT", count.as_bytes(), b"0"]);
        }
        requests
    }

    /// GET of each key; all of them must be there with values of this many bytes.
    pub(crate) fn get(keys: &[u32], value_bytes: usize) -> Self {
        let mut requests = Self::new(ExpectedReply::bulk(value_bytes));
        keys.iter().for_each(|number| requests.push(&[b"GET", &key("key", *number)]));
        requests
    }

    /// MGET of ten keys at a time, whose values have this size.
    pub(crate) fn mget(keys: &[u32], value_bytes: usize) -> Self {
        let (array, bulk) = (format!("*{MSET_KEYS}\r\n"), format!("${value_bytes}\r\n"));
        let length = array.len() + MSET_KEYS * (bulk.len() + value_bytes + 2);
        let mut requests = Self::new(ExpectedReply::Fixed { length, head: (array + &bulk).into() });
        for ten in keys.as_chunks::<MSET_KEYS>().0 {
            let names: Vec<Vec<u8>> = ten.iter().map(|number| key("key", *number)).collect();
            let mut arguments: Vec<&[u8]> = vec![b"MGET"];
            arguments.extend(names.iter().map(Vec::as_slice));
            requests.push(&arguments);
        }
        requests
    }

    /// INCR of each key.
    pub(crate) fn incr(keys: &[u32]) -> Self {
        let mut requests = Self::new(ExpectedReply::Integer);
        keys.iter().for_each(|number| requests.push(&[b"INCR", &key("ctr", *number)]));
        requests
    }

    /// MSET of ten keys at a time. A remainder of fewer than ten is dropped.
    pub(crate) fn mset(keys: &[u32], value_bytes: usize) -> Self {
        let mut requests = Self::new(ExpectedReply::simple("OK"));
        let value = vec![b'x'; value_bytes];
        for ten in keys.as_chunks::<MSET_KEYS>().0 {
            let names: Vec<Vec<u8>> = ten.iter().map(|number| key("key", *number)).collect();
            let mut arguments: Vec<&[u8]> = vec![b"MSET"];
            names.iter().for_each(|name| arguments.extend([name.as_slice(), &value]));
            requests.push(&arguments);
        }
        requests
    }

    /// HSET of each number's field: hashes have `fields` fields of 4 bytes (5, from 1000 on).
    pub(crate) fn hset(numbers: &[u32], fields: u32, value_bytes: usize) -> Self {
        let mut requests = Self::new(ExpectedReply::Integer);
        let value = vec![b'x'; value_bytes];
        for number in numbers {
            requests.push(&[
                b"HSET",
                &key("hsh", number / fields),
                &field(number % fields, fields),
                &value,
            ]);
        }
        requests
    }

    /// Adds each number's element, of `bytes` bytes, to a collection of `elements` elements, as
    /// applications do. A string has all elements in one value.
    pub(crate) fn add(kind: DataType, numbers: &[u32], elements: u32, bytes: usize) -> Self {
        let expect = match kind {
            DataType::Hash => return Self::hset(numbers, elements, bytes),
            DataType::String => {
                let keys: Vec<u32> =
                    numbers.iter().filter(|n| *n % elements == 0).map(|n| n / elements).collect();
                return Self::set(&keys, |_| elements as usize * bytes, None);
            }
            // An entry ID has six bytes.
            DataType::Stream => ExpectedReply::bulk(6),
            DataType::Set | DataType::SortedSet | DataType::List => ExpectedReply::Integer,
        };
        let mut requests = Self::new(expect);
        for number in numbers {
            let (key, element) = (key("col", number / elements), number % elements);
            // Members differ from key to key, so that no server can share them.
            let data = format!("{number:0bytes$}").into_bytes();
            let (score, id) = (element.to_string(), format!("{}-1", 1000 + element));
            match kind {
                DataType::Set => requests.push(&[b"SADD", &key, &data]),
                DataType::SortedSet => requests.push(&[b"ZADD", &key, score.as_bytes(), &data]),
                DataType::List => requests.push(&[b"RPUSH", &key, &data]),
                _ => requests.push(&[b"XADD", &key, id.as_bytes(), b"data", &data]),
            }
        }
        requests
    }

    /// HGETALL of each hash, of [`HASH_FIELDS`] fields.
    fn hgetall(hashes: &[u32], value_bytes: usize) -> Self {
        let bulk = |bytes: usize| format!("${bytes}\r\n").len() + bytes + 2;
        let field_bytes = field(0, HASH_FIELDS).len();
        let head = format!("*{}\r\n${field_bytes}\r\n", 2 * HASH_FIELDS).into_bytes();
        let array = format!("*{}\r\n", 2 * HASH_FIELDS).len();
        let length = array + HASH_FIELDS as usize * (bulk(field_bytes) + bulk(value_bytes));
        let mut requests = Self::new(ExpectedReply::Fixed { head, length });
        hashes.iter().for_each(|number| requests.push(&[b"HGETALL", &key("hsh", *number)]));
        requests
    }

    /// HINCRBY of each number's field, in hashes of [`HASH_FIELDS`] fields.
    fn hincrby(numbers: &[u32]) -> Self {
        let mut requests = Self::new(ExpectedReply::Integer);
        for number in numbers {
            let field = field(number % HASH_FIELDS, HASH_FIELDS);
            requests.push(&[b"HINCRBY", &key("hct", number / HASH_FIELDS), &field, b"1"]);
        }
        requests
    }

    /// A command on each document. `args` are its name and the arguments after the key.
    pub(crate) fn on_documents(expect: ExpectedReply, numbers: &[u32], args: &[&str]) -> Self {
        let mut requests = Self::new(expect);
        for number in numbers {
            let key = key("doc", *number);
            let rest = args[1..].iter().map(|word| word.as_bytes());
            let all: Vec<&[u8]> = [args[0].as_bytes(), &key].into_iter().chain(rest).collect();
            requests.push(&all);
        }
        requests
    }

    /// PING, this many times.
    pub(crate) fn ping(count: usize) -> Self {
        let mut requests = Self::new(ExpectedReply::simple("PONG"));
        (0..count).for_each(|_| requests.push(&[b"PING"]));
        requests
    }

    /// The number of requests.
    pub(crate) fn len(&self) -> usize {
        self.bounds.len() - 1
    }

    /// The byte range of `count` requests from index `first` on.
    pub(crate) fn range(&self, first: usize, count: usize) -> Range<usize> {
        self.bounds[first]..self.bounds[first + count]
    }

    /// The bytes of all requests.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// The key for a number: a four-character prefix and ten digits.
pub(crate) fn key(kind: &str, number: u32) -> Vec<u8> {
    let key = format!("{kind}:{number:010}").into_bytes();
    debug_assert_eq!(key.len(), KEY_BYTES);
    key
}

/// A field name for a hash with this many fields.
fn field(number: u32, fields: u32) -> Vec<u8> {
    if fields < 1000 { format!("f{number:03}") } else { format!("f{number:04}") }.into_bytes()
}

/// The numbers in random order.
pub(crate) fn shuffled(numbers: Range<u32>, rng: &mut Rng) -> Vec<u32> {
    let mut order: Vec<u32> = numbers.collect();
    rng.shuffle(&mut order);
    order
}

/// The size of a key's value after `generation` overwrites: deterministic, but varying within 25 %
/// of `mean`.
pub(crate) fn varied_size(mean: usize, number: u32, generation: u32) -> usize {
    let mut rng = Rng::with_seed((u64::from(number) << 32) | u64::from(generation));
    rng.usize(mean - mean / 4..=mean + mean / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_of_a_pass_is_requested_once() {
        // A shuffled pass neither skips nor repeats a key.
        let mut rng = Rng::with_seed(1);
        let requests = WorkloadKind::Get.requests(100, 8, &mut rng);
        assert_eq!(requests.len(), 100);
        let mut seen: Vec<&[u8]> =
            (0..100).map(|n| &requests.bytes()[requests.range(n, 1)]).collect();
        assert_ne!(
            seen[..2],
            [
                b"*2\r\n$3\r\nGET\r\n$14\r\nkey:0000000000\r\n",
                b"*2\r\n$3\r\nGET\r\n$14\r\nkey:0000000001\r\n"
            ]
        );
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), 100);
    }

    #[test]
    fn a_range_covers_whole_requests() {
        // The bytes of a range begin and end with requests.
        let requests = RequestList::set(&[7, 8, 9], |number| number as usize, Some(60));
        let expected =
            b"*5\r\n$3\r\nSET\r\n$14\r\nkey:0000000008\r\n$8\r\nxxxxxxxx\r\n$2\r\nEX\r\n\
                        $2\r\n60\r\n";
        assert_eq!(&requests.bytes()[requests.range(1, 1)], expected);
        assert_eq!(requests.range(0, 3), 0..requests.bytes().len());
    }

    #[test]
    fn an_mset_sets_ten_keys_and_drops_the_remainder() {
        // 25 keys make two requests.
        let requests = RequestList::mset(&(0..25).collect::<Vec<_>>(), 2);
        assert_eq!(requests.len(), 2);
        assert!(
            requests
                .bytes()
                .starts_with(b"*21\r\n$4\r\nMSET\r\n$14\r\nkey:0000000000\r\n$2\r\nxx\r\n")
        );
    }

    #[test]
    fn every_type_gets_all_of_its_elements() {
        // 20 elements of 8 bytes in collections of 10: one request per element, or one per string.
        let numbers: Vec<u32> = (0..20).collect();
        let requests = DataType::ALL.map(|kind| RequestList::add(kind, &numbers, 10, 8));
        assert_eq!(requests.each_ref().map(RequestList::len), [2, 20, 20, 20, 20, 20]);
        let last = |nth: usize| &requests[nth].bytes()[requests[nth].range(19, 1)];
        let expected =
            b"*4\r\n$4\r\nZADD\r\n$14\r\ncol:0000000001\r\n$1\r\n9\r\n$8\r\n00000019\r\n";
        assert_eq!(last(3), expected);
        assert!(last(5).windows(6).any(|bytes| bytes == b"1009-1"));
    }

    #[test]
    fn varied_sizes_stay_within_a_quarter_and_change() {
        // Sizes keep their mean, so the payload does too.
        let sizes: Vec<usize> =
            (0..1000).map(|generation| varied_size(64, 5, generation)).collect();
        assert!(sizes.iter().all(|size| (48..=80).contains(size)));
        let mean = sizes.iter().sum::<usize>() as f64 / 1000.0;
        assert!((60.0..68.0).contains(&mean), "mean {mean}");
        assert_eq!(varied_size(64, 5, 3), sizes[3]);
    }

    #[test]
    fn all_fields_of_a_hash_are_expected() {
        // The reply as a server would write it, byte for byte, is one reply of the expected length.
        let requests = RequestList::hgetall(&[3], 2);
        let mut reply = b"*20\r\n".to_vec();
        for number in 0..10 {
            reply.extend_from_slice(format!("$4\r\nf{number:03}\r\n$2\r\nxx\r\n").as_bytes());
        }
        let found = requests.expect.scan(&reply).unwrap();
        assert_eq!((found.replies, found.bytes), (1, reply.len()));
    }
}
