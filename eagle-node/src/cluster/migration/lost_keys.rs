//! Sets aside the keys of slots that another node has taken without them, before they are deleted.
//! The file has `RESTORE` commands, so `redis-cli --pipe` loads it.

use std::{fs::File, io::Write};

use eagle_resp::{RespValue, encode};

use super::error::MigrationError;
use crate::{
    client::connection::ServerConnection,
    config::{Config, PoolMode},
    file_ops,
};

/// Appends these keys to the file of this version of the topology, and syncs it.
pub(super) fn set_aside(
    local: &mut ServerConnection,
    config: &Config,
    (keys, version): (&[Vec<u8>], u64),
) -> Result<(), MigrationError> {
    if config.pool == PoolMode::None {
        return Ok(());
    }
    let path = config.data_dir().join(format!("lost-keys-{version}.resp"));
    let failed = |error| MigrationError::SetAside { path: path.clone(), error };
    let mut file = File::options().append(true).create(true).open(&path).map_err(failed)?;
    let len = file.metadata().map_err(failed)?.len();
    let mut append = || {
        for key in keys {
            let requests = [b"PEXPIRETIME", &b"DUMP"[..]].map(|name| encode(&[name, key]));
            match &local.call_all(&requests).map_err(MigrationError::Loopback)?[..] {
                [RespValue::Integer(at), RespValue::Bulk(value)] => {
                    let at = at.max(&0).to_string();
                    let request = encode(&[b"RESTORE", key, at.as_bytes(), value, b"ABSTTL"]);
                    file.write_all(&request).map_err(failed)?;
                }
                [_, RespValue::Null] => {}
                // A damaged value would otherwise keep its slot busy forever.
                [_, RespValue::Error(line)] if line.starts_with(b"ERR") => {
                    tracing::warn!("A key cannot be set aside: {}", String::from_utf8_lossy(line));
                }
                other => {
                    return Err(MigrationError::UnexpectedReply(RespValue::Array(other.into())));
                }
            }
        }
        file.sync_data().and_then(|()| file_ops::sync_dir(config.data_dir())).map_err(failed)
    };
    if let Err(error) = append() {
        // The next attempt must not continue within a request.
        let _ = file.set_len(len);
        return Err(error);
    }
    if len == 0 {
        let path = path.display();
        tracing::warn!("Another node has taken slots that have keys here. Those move to '{path}'");
    }
    Ok(())
}
