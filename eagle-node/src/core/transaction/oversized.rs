//! Recognizes a transaction that has outgrown the disk (`shared::status::oversized`), on the core
//! that runs it. Its signature leaves out most arguments, because a retry may have another
//! timestamp or token.

use crc32fast::Hasher;
use eagle_resp::number::parse_u64;
use eagle_shard::command::args::is_keyword;

use crate::{
    core::{Core, connection::Session},
    origin::ConnId,
    script::sha1_hex,
};

const REFUSED: &str = "OOM command not allowed when the disk or 'pool-size-max' is full. This \
                       transaction has not fit before.";

/// Reports the signature of a connection's transaction, if a shard has aborted it.
#[inline]
pub(super) fn report(home: &Core, conn: ConnId, signature: impl FnOnce() -> Option<u32>) {
    let oversized = &home.shared.oversized;
    if oversized.aborted_client.get() == Some(&(home.id, conn))
        && oversized.aborted_signature.get().is_none()
        && let Some(signature) = signature()
    {
        oversized.aborted_signature.get_or_init(|| signature);
    }
}

/// Whether a shard has aborted a transaction.
#[inline]
pub(super) fn is_any_aborted(home: &Core) -> bool {
    home.shared.oversized.aborted_client.get().is_some()
}

/// The error for a retry of such a transaction.
#[inline]
pub(super) fn error(home: &Core, signature: impl FnOnce() -> Option<u32>) -> Option<&'static str> {
    let oversized = &home.shared.oversized;
    (oversized.refuses_any() && oversized.refuses(signature()?)).then_some(REFUSED)
}

/// The same for an `EXEC` with these encoded requests. It is also refused for one of its scripts.
#[inline]
pub(super) fn error_for_exec(home: &Core, requests: &[u8]) -> Option<&'static str> {
    let oversized = &home.shared.oversized;
    let is_refused = |signature| oversized.refuses(signature);
    (oversized.refuses_any() && signatures_of_exec(requests)?.into_iter().any(is_refused))
        .then_some(REFUSED)
}

/// The signature of a running script: its name, so that it causes only one restart, whatever its
/// keys, and in whichever `EXEC`.
#[cold]
pub(super) fn of_script(session: &Session) -> Option<u32> {
    Some(of_name(session.script.as_ref()?.job.name().as_bytes()))
}

fn of_name(name: &[u8]) -> u32 {
    crc32fast::hash(&name.to_ascii_lowercase())
}

/// The signature of an `EXEC` with these encoded requests: their names and first arguments.
#[cold]
pub(super) fn of_exec(requests: &[u8]) -> Option<u32> {
    signatures_of_exec(requests)?.pop()
}

/// The signatures of its scripts, and then its own.
#[cold]
fn signatures_of_exec(mut requests: &[u8]) -> Option<Vec<u32>> {
    let (mut hasher, mut signatures) = (Hasher::new(), Vec::new());
    loop {
        let mut head: [&[u8]; 2] = [&[]; 2];
        for nth in 0..take_header(&mut requests)? {
            let len = take_header(&mut requests)?;
            let arg = requests.split_off(..len + 2)?;
            if let Some(word) = head.get_mut(nth) {
                hasher.update(arg);
                *word = &arg[..len];
            }
        }
        if is_keyword(head[0], "EVAL") {
            signatures.push(of_name(sha1_hex(head[1]).as_bytes()));
        } else if is_keyword(head[0], "EVALSHA") || is_keyword(head[0], "FCALL") {
            signatures.push(of_name(head[1]));
        }
        if requests.is_empty() {
            signatures.push(hasher.finalize());
            return Some(signatures);
        }
    }
}

/// Takes the header of an array or a bulk string, and returns its length.
fn take_header(bytes: &mut &[u8]) -> Option<usize> {
    let end = memchr::memchr(b'\r', bytes)?;
    parse_u64(bytes.split_off(..end + 2)?.get(1..end)?).map(|len| len as usize)
}
