//! Generates random commands for each crash workload.

use eagle_shard::call::DbId;
use eagle_tests::{crash_storage::CrashStorage, documents, field_expiry, ordered};

use super::{CrashFixture, CrashWorkload, DATABASES, SESSIONS, STREAMS, TimedCommand};

impl<K: CrashStorage> CrashFixture<K> {
    /// A random command on a packed hash of up to 120 fields, or on a large hash that started as
    /// one.
    fn random_hash_command(&mut self) -> TimedCommand {
        let rng = &mut self.rng;
        let mut hash = || format!("hash:{}", rng.u8(0..5)).into_bytes();
        let (hash, other) = (hash(), hash());
        let mut field = || format!("field:{}", rng.u8(0..120)).into_bytes();
        let (one, two) = (field(), field());
        let number = rng.u32(0..5000).to_string().into_bytes();
        let args: Vec<Vec<u8>> = match rng.u8(0..100) {
            0..8 => {
                let fields = (0..rng.u8(30..90)).map(|nth| format!("field:{nth}").into_bytes());
                let pairs = fields.flat_map(|field| [field, number.repeat(6)]);
                ["HSET".into(), hash].into_iter().chain(pairs).collect()
            }
            8..40 => vec!["HSET".into(), hash, one, number],
            40..50 => vec!["HSET".into(), hash, one, number.repeat(rng.usize(0..10)), two, number],
            50..65 => vec!["HINCRBY".into(), hash, one, "7".into()],
            65..70 => vec!["HSETNX".into(), hash, one, number],
            70..83 => vec!["HDEL".into(), hash, one, two],
            83..86 => vec!["RENAME".into(), hash, other],
            86..89 => vec!["COPY".into(), hash, other, "REPLACE".into()],
            89..91 => vec!["MOVE".into(), hash, "1".into()],
            91..93 => vec!["PEXPIRE".into(), hash, "5000000".into()],
            93..95 => vec!["PERSIST".into(), hash],
            95 => vec!["DEL".into(), hash],
            96 => vec!["SET".into(), hash, number],
            97 => vec!["HSET".into(), hash, one, vec![b'v'; if rng.bool() { 70 } else { 5000 }]],
            98 => vec!["SWAPDB".into(), "0".into(), rng.u16(0..DATABASES).to_string().into()],
            _ if rng.u8(0..4) == 0 => vec!["FLUSHDB".into()],
            _ => vec!["HLEN".into(), hash],
        };
        (DbId(self.rng.u16(0..DATABASES)), args, self.now)
    }

    /// A random command on a set (packed integers, packed strings or large), or one that stores the
    /// result of several sets.
    fn random_set_command(&mut self) -> TimedCommand {
        let rng = &mut self.rng;
        let mut set = || format!("set:{}", rng.u8(0..6)).into_bytes();
        let (set, other, third) = (set(), set(), set());
        let number = rng.u32(0..1000);
        let member = match rng.u8(0..8) {
            0 => format!("member:{number}"),
            _ => (number * 70_001).to_string(),
        };
        let few = (number..number + rng.u32(1..20))
            .map(|number| (number * 70_001).to_string().into_bytes());
        let many = (0..rng.u32(80..700)).map(|number| (number * 70_001).to_string().into_bytes());
        let store = [&b"SINTERSTORE"[..], b"SUNIONSTORE", b"SDIFFSTORE"][rng.usize(0..3)].to_vec();
        let args: Vec<Vec<u8>> = match rng.u8(0..100) {
            0..25 => ["SADD".into(), set].into_iter().chain(few).collect(),
            25..32 => ["SADD".into(), set].into_iter().chain(many).collect(),
            32..45 => vec!["SADD".into(), set, member.into()],
            45..55 => ["SREM".into(), set].into_iter().chain(few).collect(),
            55..70 => vec!["SMOVE".into(), set, other, member.into()],
            70..84 => vec![store, set, other, third],
            84..87 => vec!["RENAME".into(), set, other],
            87..90 => vec!["COPY".into(), set, other, "REPLACE".into()],
            90..92 => vec!["MOVE".into(), set, "1".into()],
            92..94 => vec!["PEXPIRE".into(), set, "5000000".into()],
            94 => vec!["DEL".into(), set],
            95 => vec!["SET".into(), set, member.into()],
            96 if rng.u8(0..4) == 0 => vec!["FLUSHDB".into()],
            _ => vec!["OBJECT".into(), "ENCODING".into(), set],
        };
        (DbId(self.rng.u16(0..DATABASES)), args, self.now)
    }

    /// A random command on a string of up to 300 KiB, or on a part of it.
    fn random_string_command(&mut self) -> TimedCommand {
        let rng = &mut self.rng;
        let mut key = || format!("large:{}", rng.u8(0..4)).into_bytes();
        let (one, other) = (key(), key());
        let len = match rng.u8(0..8) {
            0 => rng.usize(130_000..300_000),
            1..4 => rng.usize(65_000..66_200),
            _ => rng.usize(1..20_000),
        };
        let value = vec![rng.u8(b'a'..=b'z'); len];
        let at = match rng.u8(0..4) {
            0 => rng.usize(0..5) * 65_536,
            1 => (rng.usize(1..5) * 65_536).saturating_sub(rng.usize(1..200)),
            _ => rng.usize(0..200_000),
        };
        let args: Vec<Vec<u8>> = match rng.u8(0..100) {
            0..20 => vec!["SET".into(), one, value],
            20..30 => vec!["SETRANGE".into(), one, at.to_string().into(), value],
            30..38 => vec!["APPEND".into(), one, value],
            38..52 => {
                let (bit, on) = (at * 8 + rng.usize(0..8), rng.u8(0..2));
                vec!["SETBIT".into(), one, bit.to_string().into(), on.to_string().into()]
            }
            52..62 => vec!["SETRANGE".into(), one, at.to_string().into(), "here!".into()],
            62..68 => {
                let set = |bit: usize| format!("SET u16 {bit} {}", bit % 65_536);
                let line = format!("{} {}", set(at * 8 + 3), set(rng.usize(0..1_000_000)));
                let args = line.split(' ').map(Into::into);
                ["BITFIELD".into(), one].into_iter().chain(args).collect()
            }
            68..74 => vec!["APPEND".into(), one, "+".repeat(rng.usize(1..50)).into()],
            74..82 => vec!["DEL".into(), one],
            82..86 => vec!["RENAME".into(), one, other],
            86..89 => vec!["COPY".into(), one, other, "REPLACE".into()],
            89..92 => vec!["MSET".into(), one, value.clone(), other, value],
            92..94 => vec!["PEXPIRE".into(), one, "5000000".into()],
            94..96 => vec!["MOVE".into(), one, "1".into()],
            96..98 => vec!["SET".into(), one, "short".into()],
            98 if rng.u8(0..4) == 0 => vec!["FLUSHDB".into()],
            _ => vec!["GETDEL".into(), one],
        };
        (DbId(self.rng.u16(0..DATABASES)), args, self.now)
    }

    /// Creates, extends or persists a session. Key names are reused after they have expired.
    fn random_session_command(&mut self) -> TimedCommand {
        let rng = &mut self.rng;
        self.now.0 += rng.u64(0..20);
        let key = format!("session:{}", rng.u16(0..SESSIONS)).into_bytes();
        let value = vec![rng.u8(b'a'..=b'z'); rng.usize(0..1200)];
        let ms = rng.u64(1..4000).to_string().into_bytes();
        let args: Vec<Vec<u8>> = match rng.u8(0..100) {
            0..60 => vec!["SET".into(), key, value, "PX".into(), ms],
            60..75 => vec!["SET".into(), key, value],
            75..85 => vec!["PEXPIRE".into(), key, ms],
            85..90 => vec!["HSET".into(), [b"hash:", &key[..]].concat(), "field".into(), value],
            90..95 => vec!["PEXPIRE".into(), [b"hash:", &key[..]].concat(), ms],
            95..98 => vec!["DEL".into(), key],
            _ => vec!["PERSIST".into(), key],
        };
        (DbId(self.rng.u16(0..DATABASES)), args, self.now)
    }

    /// A random command on some of the [`STREAMS`] streams: adds, reads or acknowledges entries.
    fn random_stream_command(&mut self) -> TimedCommand {
        let rng = &mut self.rng;
        let mut key = || format!("stream:{}", rng.u8(0..STREAMS));
        let (one, other) = (key(), key());
        let (group, consumer) =
            (format!("group:{}", rng.u8(0..2)), format!("consumer:{}", rng.u8(0..3)));
        let longest = if rng.u8(0..20) == 0 { 3000 } else { 80 };
        let value = "v".repeat(rng.usize(0..longest));
        let (count, seq) = (rng.u8(1..30), rng.u16(0..1500));
        let id = |seq| format!("{}-{seq}", self.now.0);
        let line = match rng.u8(0..40) {
            0..16 => format!("XADD {one} * field {value}."),
            16..20 => format!("XADD {one} MAXLEN {} * field {value}.", rng.u16(1..400)),
            20..22 => format!("XGROUP CREATE {one} {group} 0 MKSTREAM"),
            22..30 => {
                format!(
                    "XREADGROUP GROUP {group} {consumer} COUNT {count} STREAMS {one} {other} > >"
                )
            }
            30..33 => format!("XAUTOCLAIM {one} {group} {consumer} 0 0 COUNT {count}"),
            33..36 => format!("XREADGROUP GROUP {group} {consumer} STREAMS {one} 0"),
            36 => format!("XDEL {one} {} {}", id(seq), id(seq + 1)),
            37 => format!("XTRIM {one} MINID {}", id(seq)),
            38 => format!("XGROUP DELCONSUMER {one} {group} {consumer}"),
            _ if rng.u8(0..4) == 0 => format!("XGROUP DESTROY {one} {group}"),
            _ => format!("XACK {one} {group} {} {} {}", id(seq), id(seq + 1), id(seq + 2)),
        };
        (DbId(0), line.split(' ').map(Into::into).collect(), self.now)
    }

    /// A change of one of a few values. It fails if a sketch does not exist yet.
    fn random_merged_command(&mut self) -> TimedCommand {
        let (item, time) = (self.rng.u8(0..40), self.history.len());
        let line = match self.rng.u8(0..20) {
            0 => "CMS.INITBYDIM counts 200 4".to_owned(),
            1 => "TOPK.RESERVE top 20 60 3 0.9".to_owned(),
            2..7 => format!("CMS.INCRBY counts {item} 1"),
            7..11 => format!("TOPK.ADD top {item}"),
            11..15 => format!("TS.ADD series {time} {item}"),
            15..17 => format!("XADD events MAXLEN 100 * item {item:060}"),
            17..19 => format!("ARSET array {item}000 {time}"),
            _ => format!("ARDEL array {item}000"),
        };
        (DbId(0), line.split(' ').map(Into::into).collect(), self.now)
    }

    pub(super) fn random_command(&mut self) -> TimedCommand {
        if self.workload == CrashWorkload::BesideColdData {
            return self.random_command_beside_cold_data();
        }
        if self.workload == CrashWorkload::MergedGroups && self.rng.u8(0..12) > 0 {
            return self.random_merged_command();
        }
        if self.workload == CrashWorkload::SmallChanges && self.rng.u8(0..12) > 0 {
            return (DbId(0), crate::small_changes::random_change(&mut self.rng, 5), self.now);
        }
        if self.workload == CrashWorkload::LongChanges && self.rng.u8(0..50) > 0 {
            return (DbId(0), crate::small_changes::random_long_change(&mut self.rng, 5), self.now);
        }
        if self.workload == CrashWorkload::Sessions && self.rng.u8(0..10) > 0 {
            return self.random_session_command();
        }
        if self.workload == CrashWorkload::LargeStrings && self.rng.u8(0..5) < 2 {
            return self.random_string_command();
        }
        if self.workload == CrashWorkload::WideHashes && self.rng.u8(0..4) > 0 {
            return self.random_hash_command();
        }
        if self.workload == CrashWorkload::Sets && self.rng.u8(0..4) > 0 {
            return self.random_set_command();
        }
        if self.workload == CrashWorkload::Ordered && self.rng.u8(0..4) > 0 {
            let args = ordered::change(&mut self.rng);
            return (DbId(self.rng.u16(0..DATABASES)), args, self.now);
        }
        if self.workload == CrashWorkload::Documents && self.rng.u8(0..6) > 0 {
            let args = documents::change(&mut self.rng);
            return (DbId(self.rng.u16(0..DATABASES)), args, self.now);
        }
        if self.workload == CrashWorkload::FieldExpiry && self.rng.u8(0..6) > 0 {
            self.now.0 += self.rng.u64(0..20);
            let args = field_expiry::change(&mut self.rng);
            return (DbId(self.rng.u16(0..DATABASES)), args, self.now);
        }
        if self.workload == CrashWorkload::Streams && self.rng.u8(0..6) > 0 {
            return self.random_stream_command();
        }
        if self.workload == CrashWorkload::FillAndFlush && self.rng.u8(0..80) == 0 {
            return (DbId(0), vec!["FLUSHALL".into()], self.now);
        }
        let rng = &mut self.rng;
        let mut key = || format!("key:{}", rng.u8(0..60));
        let (one, other) = (key(), key());
        let (field, number) = (format!("field:{}", rng.u16(0..700)), rng.u32(0..5000));
        let len = match rng.u8(0..40) {
            0 if self.workload != CrashWorkload::WideHashes => rng.usize(65_000..200_000),
            1..6 => rng.usize(1000..30_000),
            6..26 if self.workload == CrashWorkload::FillAndFlush => rng.usize(10_000..60_000),
            _ => rng.usize(0..150),
        };
        let value = vec![rng.u8(b'a'..=b'z'); len];
        let args: Vec<Vec<u8>> = match rng.u8(0..100) {
            0..32 => vec!["SET".into(), one.into(), value],
            32..35 => vec![
                "MSET".into(),
                one.into(),
                value.clone(),
                other.into(),
                value,
                "both".into(),
                "v".into(),
            ],
            35..40 => vec!["SET".into(), one.into(), value, "PX".into(), "1000000".into()],
            40..48 => vec!["DEL".into(), one.into()],
            48..52 => vec!["APPEND".into(), one.into(), vec![b'+'; len.min(500)]],
            52..55 => vec![
                "SETRANGE".into(),
                one.into(),
                (number * 20).to_string().into(),
                b"here".to_vec(),
            ],
            55..60 => vec!["RENAME".into(), one.into(), other.into()],
            60..63 => vec!["COPY".into(), one.into(), other.into(), "REPLACE".into()],
            63..80 => {
                let mut args = vec!["HSET".into(), format!("hash:{}", rng.u8(0..6)).into_bytes()];
                for nth in 0..rng.u16(1..40) {
                    args.push(format!("{field}:{nth}").into());
                    args.push(number.to_string().into());
                }
                args
            }
            80..86 => vec![
                "HDEL".into(),
                format!("hash:{}", rng.u8(0..6)).into(),
                format!("{field}:0").into(),
            ],
            86..89 => vec!["DEL".into(), format!("hash:{}", rng.u8(0..6)).into()],
            89..92 => {
                vec![
                    "RENAME".into(),
                    format!("hash:{}", rng.u8(0..6)).into(),
                    format!("hash:{}", rng.u8(0..6)).into(),
                ]
            }
            92..94 => vec!["PERSIST".into(), one.into()],
            94..97 => vec!["PEXPIRE".into(), one.into(), "5000000".into()],
            97 => vec!["MOVE".into(), one.into(), "1".into()],
            98 => vec!["SWAPDB".into(), "0".into(), rng.u16(0..DATABASES).to_string().into()],
            _ if rng.u8(0..4) == 0 => vec!["FLUSHDB".into()],
            _ => vec!["GETDEL".into(), one.into()],
        };
        (DbId(self.rng.u16(0..DATABASES)), args, self.now)
    }
}
