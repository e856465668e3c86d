//! Turns a restored folder into keys for a live server. Only a server can replay the writes, so a
//! temporary one loads the folder and saves a snapshot. Unlike `DUMP`, that keeps links between
//! keys.

use std::{
    env,
    fs::{self, File},
    io,
    os::unix::net::UnixStream,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_shard::{
    rdb::{
        AUX_SEARCH,
        snapshot::{KeyContent, RdbError, RdbItem, RdbParser},
    },
    search::IndexCatalog,
};

use super::live_target::LiveTarget;
use crate::{
    backup::error::BackupError, client::connection::ServerConnection, import::source::RESTORED_DIR,
    tool::target::check_reply,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A server that only listens on a Unix socket in its folder.
struct TemporaryServer(Child);

impl TemporaryServer {
    /// Returns once it has loaded the folder.
    fn start(dir: &Path, options: &str) -> io::Result<(Self, ServerConnection)> {
        let (socket, log) = (dir.join("socket"), dir.join("log"));
        let mut command = Command::new(env::current_exe()?);
        // In a container, the variables would make it a twin of the live server.
        command.env_clear().current_dir(dir).stdout(Stdio::null()).stderr(File::create(&log)?);
        command.args("--port 0 --admin-port 0 --unixsocket socket --loglevel warning".split(' '));
        let mut server =
            Self(command.args(["--save", ""]).args(options.split_whitespace()).spawn()?);
        while server.0.try_wait()?.is_none() {
            match UnixStream::connect(&socket).map(ServerConnection::loopback) {
                Ok(mut connection) => {
                    if let Ok(RespValue::Integer(_)) = connection.call(&[b"DBSIZE"]) {
                        return Ok((server, connection));
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
                Err(_) => {}
            }
            thread::sleep(POLL_INTERVAL);
        }
        let log = fs::read_to_string(log)?;
        Err(io::Error::other(format!("the temporary server has ended. {}", log.trim_end())))
    }
}

impl Drop for TemporaryServer {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Sends the keys, functions and index definitions of a restored folder to the target.
pub(super) fn copy_data(dir: &Path, target: &mut LiveTarget<'_>) -> Result<(), BackupError> {
    let (_server, mut source) = TemporaryServer::start(dir, &target.args.server_options)?;
    fs::remove_dir_all(dir.join(RESTORED_DIR))?;
    let mut call = |argv: &[&[u8]]| check_reply(source.call(argv).map_err(io::Error::other)?);
    call(&[b"SAVE"])?;
    let unreadable = |error: RdbError| io::Error::other(error.to_string());
    let mut parser =
        RdbParser::new(File::open(dir.join("snapshots/dump.rdb"))?).map_err(unreadable)?;
    parser.keeps_modules_whole = true;
    loop {
        match parser.next().map_err(unreadable)? {
            RdbItem::Aux { name, text } if name == AUX_SEARCH => {
                target
                    .add_definitions(&IndexCatalog::stored_commands(&text).unwrap_or_default())?;
            }
            RdbItem::Library(code) => target.add_library(&code)?,
            RdbItem::Database(db) => {
                call(&[b"SELECT", db.to_string().as_bytes()])?;
                target.select(db)?;
            }
            RdbItem::Key(key) => match &key.value {
                KeyContent::Payload(payload) => target.add_key(&key, payload)?,
                // Clients must see a key whole or not at all, so it cannot go in pieces.
                KeyContent::Large => {
                    parser.emit_commands(&mut |_| Ok(())).map_err(unreadable)?;
                    if target.args.matches(&key.name)
                        && let RespValue::Bulk(payload) = call(&[b"DUMP", &key.name])?
                    {
                        target.add_key(&key, &payload)?;
                    }
                }
                KeyContent::Unsupported(refused) => {
                    let reason = format!("{}: {}", refused.type_name, refused.reason);
                    target.record_refusal(&reason, &key.name);
                }
                KeyContent::Empty => {}
            },
            RdbItem::End { .. } => return target.flush(),
            _ => {}
        }
    }
}
