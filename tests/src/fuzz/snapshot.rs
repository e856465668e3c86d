//! Fuzzes the RDB reader. It must not panic or ignore corruption, must report offsets inside the
//! file, and must use memory in proportion to the file size.

use eagle_shard::rdb::{
    load,
    snapshot::{Damage, Item, Snapshot, Value},
};

/// The maximum decompression ratio: a back-reference of 264 bytes takes three.
const GROWTH: usize = 100;

/// Reads an arbitrary file. A missing RDB header is prepended.
pub fn snapshot(data: &[u8]) {
    let is_headed = data.starts_with(b"REDIS") || data.starts_with(b"VALKEY");
    let bytes = if is_headed { data.to_vec() } else { [b"REDIS0011", data].concat() };
    if let Err(damage) = read(&bytes) {
        assert!(
            damage.offset <= bytes.len() as u64,
            "{damage}: the file has {} bytes",
            bytes.len()
        );
        assert!(!damage.to_string().is_empty());
    }
}

fn read(bytes: &[u8]) -> Result<(), Damage> {
    let room = GROWTH * (bytes.len() + 100);
    let mut snapshot = Snapshot::new(bytes)?;
    loop {
        match snapshot.next()? {
            Item::End { .. } => return Ok(()),
            Item::Key(key) => match key.value {
                Value::Payload(payload) => {
                    assert!(payload.len() <= bytes.len() + 11, "a payload is larger than the file");
                    // Load it as a core would. Either result is fine.
                    let _ = load(&payload);
                }
                Value::Large => {
                    snapshot.requests(&mut |words| {
                        let taken = words.iter().map(|word| word.len()).sum::<usize>();
                        assert!(
                            words.len() > 2 && taken <= room,
                            "{taken} bytes of {}",
                            bytes.len()
                        );
                        Ok::<_, Damage>(())
                    })?;
                }
                Value::Foreign(_) | Value::Empty => {}
            },
            _ => {}
        }
    }
}
