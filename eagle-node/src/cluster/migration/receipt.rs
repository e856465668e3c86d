//! A *receipt* records which point of its importer's stream a `MIGRATE` needs.
//!
//! The source adds it to its replication stream before it deletes the keys, so it also survives a
//! failover. It is the argument of a `PING`, which any replica ignores.

use eagle_resp::{encode, number::parse_u64};

use crate::client::request_parser::iter_args;

const PREFIX: &[u8] = b"eagle-moved";

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct MigrationReceipt<'a> {
    /// The importer's time after it has acknowledged the keys. Its backup has them from then on.
    pub(crate) importer_ms: u64,
    pub(crate) db: u64,
    pub(crate) keys: Vec<&'a [u8]>,
}

impl<'a> MigrationReceipt<'a> {
    /// Its command.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [self.importer_ms, self.db].map(|number| number.to_string());
        let fields = [&numbers.each_ref().map(String::as_bytes)[..], &self.keys].concat();
        encode(&[b"PING", &[PREFIX, &encode(&fields)].concat()])
    }

    /// Parses the argument of a `PING`.
    pub(crate) fn parse(argument: &'a [u8]) -> Option<Self> {
        let mut fields = iter_args(argument.strip_prefix(PREFIX)?);
        let (importer_ms, db) = (parse_u64(fields.next()?)?, parse_u64(fields.next()?)?);
        Some(Self { importer_ms, db, keys: fields.collect() })
    }
}
