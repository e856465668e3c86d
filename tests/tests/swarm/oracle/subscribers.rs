//! Clients that only listen: subscribers, and clients that cache what they have read.

use eagle_resp::RespValue;

use crate::{
    RuleResult,
    cell::KeyCell,
    connection::{NodeConnection, wait_for},
    operation::{CellOperation, RequestForm},
    oracle::replies,
};

/// The channel of the message that follows all others.
const END: &str = "end";

/// A subscriber of all channels, and so of all keyspace events.
pub(crate) struct ChannelSubscriber(NodeConnection);

impl ChannelSubscriber {
    pub(crate) fn connect(port: u16) -> Option<Self> {
        let mut connection = NodeConnection::open(port, 2)?;
        matches!(connection.call("PSUBSCRIBE *")?, RespValue::Array(_)).then_some(Self(connection))
    }

    /// The channels and messages up to now. `publisher` is connected to the same node.
    ///
    /// The expiry of keys is left out, because its time is not defined.
    pub(crate) fn read_all(
        &mut self,
        publisher: &mut NodeConnection,
    ) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
        let RespValue::Integer(_) = publisher.call(&format!("PUBLISH {END} {END}"))? else {
            return None;
        };
        let mut messages = Vec::new();
        loop {
            let reply = self.0.read()?;
            let [.., RespValue::Bulk(channel), RespValue::Bulk(message)] = replies::parts(&reply)
            else {
                return None;
            };
            match &message[..] {
                _ if channel == END.as_bytes() => return Some(messages),
                b"expired" => {}
                // The model removes the members that were popped.
                b"spop" => messages.push((channel.clone(), b"srem".into())),
                _ => messages.push((channel.clone(), message.clone())),
            }
        }
    }
}

/// A client that tracks the keys of some cells for one round.
pub(crate) struct TrackingClient {
    connection: NodeConnection,
    /// Each key, with its reads and their result.
    cached: Vec<(String, CellOperation, RespValue)>,
}

impl TrackingClient {
    pub(crate) fn connect<'a>(
        port: u16,
        mode: &str,
        cells: impl Iterator<Item = &'a KeyCell>,
    ) -> Option<Self> {
        let (mut connection, mut cached) = (NodeConnection::open(port, 3)?, Vec::new());
        let RespValue::Simple(_) = connection.call(&format!("CLIENT TRACKING {mode}"))? else {
            return None;
        };
        for cell in cells {
            for key in cell.all_keys() {
                let mut reads = cell.key_reads(key);
                // A change of a consumer group does not touch its key.
                reads.retain(|read| read.key_indices() == [1]);
                let operation = CellOperation::new(None, RequestForm::Exec, reads);
                let result = Self::read(&mut connection, &operation)?;
                cached.push((key.clone(), operation, result));
            }
        }

        Some(Self { connection, cached })
    }

    fn read(connection: &mut NodeConnection, operation: &CellOperation) -> Option<RespValue> {
        let result = connection.run(operation).filter(|it| replies::first_refusal(it).is_none())?;
        Some(replies::comparable(operation, &result))
    }

    /// Each key that has changed must have been invalidated. Returns false if the connection is
    /// lost.
    pub(crate) fn check(mut self) -> RuleResult<bool> {
        for (key, operation, before) in &self.cached {
            let Some(after) = Self::read(&mut self.connection, operation) else { return Ok(false) };
            let Some(change) = replies::difference(operation, &after, before) else { continue };
            let covers = |push: &RespValue| {
                let keys = replies::parts(&replies::parts(push)[1]);
                keys == [RespValue::Null] || keys.contains(&RespValue::Bulk(key.clone().into()))
            };
            let is_connected = wait_for(|| {
                let is_connected = self.connection.call("PING").is_some();
                let is_over = !is_connected || self.connection.pushes.iter().any(covers);
                Ok(is_over.then_some(is_connected).ok_or(format!("no invalidation: {change}")))
            })?;
            if !is_connected {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
