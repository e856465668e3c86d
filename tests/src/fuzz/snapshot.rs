//! Fuzzes the RDB reader. It must not panic or ignore corruption, must report offsets inside the
//! file, and must use memory in proportion to the file size.

use eagle_shard::rdb::{
    load,
    snapshot::{KeyContent, RdbError, RdbItem, RdbParser},
};

/// The maximum decompression ratio: a back-reference of 264 bytes takes three.
const EXPANSION_MAX: usize = 100;

/// Reads an arbitrary file. A missing RDB header is prepended.
pub fn snapshot(data: &[u8]) {
    let has_header = data.starts_with(b"REDIS") || data.starts_with(b"VALKEY");
    let bytes = if has_header { data.to_vec() } else { [b"REDIS0011", data].concat() };
    if let Err(error) = read(&bytes) {
        assert!(error.offset <= bytes.len() as u64, "{error}: the file has {} bytes", bytes.len());
        assert!(!error.to_string().is_empty());
    }
}

fn read(bytes: &[u8]) -> Result<(), RdbError> {
    let size_max = EXPANSION_MAX * (bytes.len() + 100);
    let mut snapshot = RdbParser::new(bytes)?;
    loop {
        match snapshot.next()? {
            RdbItem::End { .. } => return Ok(()),
            RdbItem::Key(key) => match key.value {
                KeyContent::Payload(payload) => {
                    // The newer types of hashes and sets are converted, and so decompressed.
                    let is_converted =
                        snapshot.has_later_version() && matches!(key.kind, "hash" | "set");
                    let len_max = if is_converted { size_max } else { bytes.len() + 11 };
                    assert!(payload.len() <= len_max, "a payload is larger than the file");
                    // Load it as a core would. Either result is fine.
                    let _ = load(&payload);
                }
                KeyContent::Large => {
                    snapshot.emit_commands(&mut |args| {
                        let size = args.iter().map(|word| word.len()).sum::<usize>();
                        assert!(
                            args.len() > 2 && size <= size_max,
                            "{size} bytes of {}",
                            bytes.len()
                        );
                        Ok::<_, RdbError>(())
                    })?;
                }
                KeyContent::Unsupported(_) | KeyContent::Empty => {}
            },
            _ => {}
        }
    }
}
