//! Tests of records with random contents, flipped bits and garbage.

#![allow(clippy::print_stderr, reason = "a random test prints the seed that repeats it")]

use super::*;
use fastrand::Rng;

const SEED: ExtentSeed = ExtentSeed::new(3, 5);
const OFFSET: PoolOffset = PoolOffset::from_raw(77);

fn rng() -> Rng {
    let seed = std::env::var("EAGLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or(1);
    eprintln!("EAGLE_SEED={seed}");
    Rng::with_seed(seed)
}

/// Encodes a record for the offset `PLACE`.
fn encode(parts: &RecordParts<'_>, version: Option<u64>) -> Vec<u8> {
    let shape = RecordLayout::of(parts, parts.value_len(), version);
    let mut bytes = vec![0xEE; shape.len];
    let value: Vec<u8> = parts.value.concat();
    shape.write(parts, &mut bytes).copy_from_slice(&value);
    let crc = RecordHasher::new().checksum(&bytes[header::KIND..], SEED.for_record_at(OFFSET));
    bytes[..header::KIND].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn random_parts<'a>(rng: &mut Rng, key: &'a [u8], value: &'a [&'a [u8]]) -> RecordParts<'a> {
    RecordParts {
        kind: RecordKind::from_byte(rng.u8(1..=13)).expect("a kind"),
        tag: rng.u8(..),
        db: if rng.bool() { rng.u16(..) } else { 0 },
        expiry: rng.bool().then(|| rng.u64(..=EXPIRY_MS_MAX)),
        id: rng.bool().then(|| CollectionId::from_raw(rng.u64(..1 << 56) >> rng.u8(..32))),
        key,
        value,
    }
}

fn random_bytes(rng: &mut Rng, lens: &[usize]) -> Vec<u8> {
    let len = *rng.choice(lens).expect("lengths");
    let len = rng.usize(len / 2..=len);
    std::iter::repeat_with(|| rng.u8(..)).take(len).collect()
}

#[test]
fn written_records_are_read_back() {
    // Random contents round-trip through both parsed and trusted reads, and the predicted size is
    // the stored one.
    let mut rng = rng();
    let rounds = 2000;
    for _ in 0..rounds {
        let key = random_bytes(&mut rng, &[0, 14, 255, 256, 300]);
        let value = random_bytes(&mut rng, &[0, 8, 64, 1000, 65_535, 65_536, 70_000]);
        let cut = rng.usize(..=value.len());
        let pieces = [&value[..cut], &value[cut..]];
        let parts = random_parts(&mut rng, &key, &pieces);
        let version = rng.bool().then(|| rng.u64(..1 << 56));
        let bytes = encode(&parts, version);
        if version.is_none() {
            assert_eq!(bytes.len(), parts.bytes());
        }
        let parsed = Record::parse(&bytes, SEED, OFFSET).expect("a record");
        // SAFETY: the bytes are a record.
        let trusted = unsafe { Record::from_ptr_unchecked(bytes.as_ptr(), bytes.len()) };
        for record in [parsed, trusted] {
            assert_eq!(record.kind(), parts.kind);
            assert_eq!((record.tag(), record.db()), (parts.tag, parts.db));
            assert_eq!((record.expiry(), record.id()), (parts.expiry, parts.id));
            assert_eq!(record.version(), version);
            assert!(!record.has_more_in_group());
            assert!(record.key() == key && record.value() == value);
            assert_eq!(record.stored_bytes(), bytes.len());
        }
    }
}

#[test]
fn a_small_record_takes_no_more_than_promised() {
    // The target for per-key overhead depends on these sizes.
    let bytes = |value: usize, expiry| {
        let value = [0; 512].as_slice().split_at(value).0;
        RecordParts { expiry, ..RecordParts::new(RecordKind::String, &[0; 14], &[value]) }.bytes()
    };
    assert_eq!([bytes(8, None), bytes(64, None), bytes(512, None)], [32, 88, 536]);
    assert_eq!([bytes(8, Some(1)), bytes(64, Some(1)), bytes(512, Some(1))], [40, 96, 544]);
}

#[test]
fn a_flipped_bit_never_verifies() {
    // Every bit of short and long records is covered, including the padding.
    let mut rng = rng();
    let rounds = 20;
    for round in 0..rounds {
        let key = random_bytes(&mut rng, &[14, 300]);
        let value = random_bytes(&mut rng, &[64]);
        let pieces = [&value[..]];
        let mut bytes =
            encode(&random_parts(&mut rng, &key, &pieces), (round % 2 == 0).then_some(9));
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Record::parse(&bytes, SEED, OFFSET).is_err(), "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        assert!(Record::parse(&bytes, SEED, OFFSET).is_ok());
    }
}

#[test]
fn a_record_verifies_only_at_its_own_offset() {
    // The same bytes fail the checksum at another offset, with another extent sequence, or in
    // another pool.
    let bytes = encode(&RecordParts::new(RecordKind::String, b"key", &[b"value"]), None);
    let elsewhere = [
        (SEED, PoolOffset::from_raw(78)),
        (ExtentSeed::new(3, 6), OFFSET),
        (ExtentSeed::new(4, 5), OFFSET),
    ];
    for (seed, offset) in elsewhere {
        let error = Record::parse(&bytes, seed, offset).expect_err("a wrong offset or seed");
        assert!(matches!(error, RecordError::Checksum { .. }));
    }
}

#[test]
fn garbage_is_an_error_and_never_a_panic() {
    // Covers random bytes, truncated records and records with changed headers.
    let mut rng = rng();
    let rounds = 200_000;
    let value = [7; 300];
    let whole = encode(&RecordParts::new(RecordKind::Element, b"field", &[&value]), Some(1));
    for cut in 0..whole.len() {
        assert!(Record::parse(&whole[..cut], SEED, OFFSET).is_err(), "cut at {cut}");
    }
    for _ in 0..rounds {
        let mut bytes = random_bytes(&mut rng, &[64]);
        if rng.bool() {
            bytes = whole.clone();
            let at = rng.usize(..header::BYTES + 8);
            bytes[at] = rng.u8(..);
            if bytes == whole {
                continue;
            }
        }
        assert!(Record::parse(&bytes, SEED, OFFSET).is_err());
    }
}

#[test]
fn zeros_are_not_a_record() {
    // A new extent holds zeros after its last record.
    assert_eq!(Record::parse(&[0; 64], SEED, OFFSET).err(), Some(RecordError::RecordKind(0)));
}
