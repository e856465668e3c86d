//! A transcript target that is a server process: Redis, Valkey or EagleDB.

use std::{thread, time::Duration};

use eagle_resp::{OwnedArgs, Protocol};

use super::TranscriptTarget;
use crate::{process::ServerProcess, raw_client::RawClient};

/// A process with one connection to it.
#[derive(Debug)]
pub struct ServerTarget {
    process: ServerProcess,
    conn: RawClient,
}

impl ServerTarget {
    /// Connects to a running server.
    #[must_use]
    pub fn new(process: ServerProcess) -> Self {
        let conn = RawClient::connect(process.address());
        Self { process, conn }
    }

    fn command(&mut self, args: &[&str]) {
        let reply = self.request(&args.iter().map(|word| word.as_bytes()).collect());
        assert!(!reply.starts_with(b"-"), "{args:?}: {}", reply.escape_ascii());
    }
}

impl TranscriptTarget for ServerTarget {
    fn reset(&mut self) {
        self.conn = RawClient::connect(self.process.address());
        self.command(&["FLUSHALL"]);
    }

    fn set_protocol(&mut self, protocol: Protocol) {
        self.command(&["HELLO", if protocol == Protocol::Resp2 { "2" } else { "3" }]);
    }

    fn select_db(&mut self, db: u16) {
        self.command(&["SELECT", &db.to_string()]);
    }

    fn advance(&mut self, by: Duration) {
        thread::sleep(by);
    }

    fn request(&mut self, request: &OwnedArgs) -> Vec<u8> {
        let args: Vec<_> = request.as_args().iter().collect();
        self.conn.call_raw(&args)
    }
}
