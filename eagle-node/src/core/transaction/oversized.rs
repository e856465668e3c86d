//! Recognizes a transaction that has outgrown the disk (`shared::status::oversized`), on the core
//! that runs it. Its signature leaves out most arguments, because a retry may have another
//! timestamp or token.

use crc32fast::Hasher;
use eagle_resp::number::parse_u64;

use super::plan::TransactionKind;
use crate::{
    core::{Core, connection::Session},
    origin::ConnId,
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

/// The error for a retry of such a transaction.
#[inline]
pub(super) fn error(home: &Core, signature: impl FnOnce() -> Option<u32>) -> Option<&'static str> {
    let oversized = &home.shared.oversized;
    (oversized.refuses_any() && oversized.refuses(signature()?)).then_some(REFUSED)
}

/// The signature of a running script: its name, so that it causes only one restart, whatever its
/// keys. `None` within `EXEC`, which is refused as a whole.
#[cold]
pub(super) fn of_script(session: &Session) -> Option<u32> {
    let kind = session.transaction.as_ref().map(|it| it.contents.kind);
    let script = session.script.as_ref().filter(|_| kind != Some(TransactionKind::Exec))?;
    Some(crc32fast::hash(script.job.name().as_bytes()))
}

/// The signature of an `EXEC` with these encoded requests: their names and first arguments.
#[cold]
pub(super) fn of_exec(mut requests: &[u8]) -> Option<u32> {
    let mut hasher = Hasher::new();
    loop {
        for nth in 0..take_header(&mut requests)? {
            let len = take_header(&mut requests)?;
            let arg = requests.split_off(..len + 2)?;
            if nth < 2 {
                hasher.update(arg);
            }
        }
        if requests.is_empty() {
            return Some(hasher.finalize());
        }
    }
}

/// Takes the header of an array or a bulk string, and returns its length.
fn take_header(bytes: &mut &[u8]) -> Option<usize> {
    let end = memchr::memchr(b'\r', bytes)?;
    parse_u64(bytes.split_off(..end + 2)?.get(1..end)?).map(|len| len as usize)
}
