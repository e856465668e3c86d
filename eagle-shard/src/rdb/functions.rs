//! The RDB encoding of function libraries (Redis 7.0 and later), for snapshots and `FUNCTION DUMP`.
//!
//! ```text
//!  245 │ text of a library │ 245 │ text │ ... │ version 2 │ CRC64 8
//! ```
//!
//! RDB files have the same records, before the databases.

use super::{
    FOOTER_BYTES, PayloadError, VERSION,
    format::{opcode, put_string},
    open_payload, payload_checksum,
    read::RdbReader,
};

/// The payload of `FUNCTION DUMP`.
pub fn dump_functions<'s>(sources: impl Iterator<Item = &'s [u8]>) -> Vec<u8> {
    let mut out = Vec::with_capacity(FOOTER_BYTES);
    for source in sources {
        out.push(opcode::FUNCTION);
        put_string(&mut out, source);
    }
    out.extend_from_slice(&VERSION.to_le_bytes());
    let sum = payload_checksum(&out);
    out.extend_from_slice(&sum.to_le_bytes());
    out
}

/// Reads the library sources from such a payload.
///
/// # Errors
/// The payload is invalid.
pub fn load_functions(payload: &[u8]) -> Result<Vec<Vec<u8>>, PayloadError> {
    let (records, _, error) = open_payload(payload).ok_or(PayloadError::Checksum)?;
    let (mut reader, mut sources) = (RdbReader(records), Vec::new());
    while let Some(kind) = reader.byte() {
        let source = reader.string().filter(|_| kind == opcode::FUNCTION);
        sources.push(source.ok_or(error)?);
    }
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_read_as_they_were_written() {
        // A modified payload is also rejected.
        let sources: [&[u8]; 2] = [b"#!lua name=a\n", &[b'x'; 100_000]];
        let mut payload = dump_functions(sources.into_iter());
        assert_eq!(load_functions(&payload).unwrap(), sources);
        payload[3] ^= 1;
        assert_eq!(load_functions(&payload), Err(PayloadError::Checksum));
    }
}
