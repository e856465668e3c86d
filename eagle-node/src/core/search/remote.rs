//! The envelope of search requests and responses between nodes.
//!
//! ```text
//!  request    #search cores request ...
//!  response   [core, response, core, response, ..., state of the node]
//! ```
//!
//! Earlier releases take any `cores` that is no number for all cores, and ignore the unpaired last
//! element. So both can carry what only later releases understand: the options of
//! `CoreSelector::All`, and the node's state, which shows whether keys have moved during the
//! search. `parts` has one encoded response for each of the `targets`.

use std::fmt::{self, Display, Formatter};

use eagle_resp::{Protocol, Reply, number::parse_u64};
use eagle_shard::search::{ReceivedResponse, ShardAddress};

use crate::{
    core::rpc::merge::{reply_bulk, reply_elements, reply_integer},
    topology::NodeId,
};

/// The cores of a node that a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CoreSelector {
    /// `3`
    One(u64),
    /// `*/20`: all cores. The requesting node merges partial aggregations, and asks to pause
    /// migrations for this many milliseconds.
    All { pause_ms: u64 },
    /// `*`: all cores, from an earlier release.
    AllPlain,
}

impl CoreSelector {
    pub(super) fn new(address: ShardAddress, pause_ms: u64) -> Self {
        match address == ShardAddress::all_of_node(address.node) {
            true => Self::All { pause_ms },
            false => Self::One(u64::from(address.core)),
        }
    }

    pub(super) fn parse(text: &[u8]) -> Self {
        match text.strip_prefix(b"*/").and_then(parse_u64) {
            Some(pause_ms) => Self::All { pause_ms },
            None => parse_u64(text).map_or(Self::AllPlain, Self::One),
        }
    }

    pub(super) fn includes(self, core: u16) -> bool {
        !matches!(self, Self::One(only) if only != u64::from(core))
    }

    pub(super) fn takes_partial_results(self) -> bool {
        matches!(self, Self::All { .. })
    }

    pub(super) fn pause_ms(self) -> u64 {
        if let Self::All { pause_ms } = self { pause_ms } else { 0 }
    }
}

impl Display for CoreSelector {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(core) => write!(f, "{core}"),
            Self::All { pause_ms } => write!(f, "*/{pause_ms}"),
            Self::AllPlain => f.write_str("*"),
        }
    }
}

/// The state of a node after its shards have responded.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeState {
    pub(super) placement: u64,
    pub(super) key_moves: u64,
    pub(super) is_serving: bool,
    pub(super) may_have_duplicates: bool,
}

impl NodeState {
    /// Encodes it for another node. Later releases may append numbers.
    pub(super) fn encode(self) -> String {
        let Self { placement, key_moves, is_serving, may_have_duplicates } = self;
        format!(
            "{placement} {key_moves} {} {}",
            u8::from(is_serving),
            u8::from(may_have_duplicates)
        )
    }

    pub(super) fn decode(text: &[u8]) -> Option<Self> {
        let mut numbers = text.split(|byte| *byte == b' ').map(parse_u64);
        let mut next = || numbers.next().flatten();
        let (placement, key_moves) = (next()?, next()?);
        Some(Self {
            placement,
            key_moves,
            is_serving: next()? > 0,
            may_have_duplicates: next()? > 0,
        })
    }
}

/// The states that other nodes have appended to their responses.
pub(super) fn node_states(
    targets: &[ShardAddress],
    parts: &[Vec<u8>],
    nodes: &[NodeId],
) -> impl Iterator<Item = (NodeId, NodeState)> {
    let remote = targets.iter().zip(parts).filter(|(target, _)| !target.is_local());
    remote.filter_map(|(target, part)| {
        let (_, last) = reply_elements(part).enumerate().last().filter(|(at, _)| at % 2 == 0)?;
        Some((nodes[usize::from(target.node) - 1], NodeState::decode(reply_bulk(last)?)?))
    })
}

/// Decodes the response of each shard.
pub(super) fn decode_shard_responses<'p>(
    targets: &[ShardAddress],
    parts: &'p [Vec<u8>],
) -> Vec<ReceivedResponse<'p>> {
    let mut responses = Vec::new();
    for (request_index, (target, part)) in targets.iter().zip(parts).enumerate() {
        if target.is_local() {
            let response = reply_bulk(part).unwrap_or_default();
            responses.push(ReceivedResponse { request: request_index, shard: *target, response });
            continue;
        }
        let mut cores = reply_elements(part);
        while let (Some(core), Some(response)) = (cores.next(), cores.next()) {
            let target = ShardAddress { node: target.node, core: reply_integer(core) as u16 };
            responses.push(ReceivedResponse {
                request: request_index,
                shard: target,
                response: reply_bulk(response).unwrap_or_default(),
            });
        }
    }
    responses
}

/// Encodes this node's shard responses for another node, each preceded by its core's index.
pub(super) fn encode_shard_responses(
    targets: &[ShardAddress],
    parts: &[Vec<u8>],
    state: Option<NodeState>,
) -> Vec<u8> {
    let mut out = Vec::new();
    Reply::new(&mut out, Protocol::Resp2).array(2 * parts.len() + usize::from(state.is_some()));
    for (target, part) in targets.iter().zip(parts) {
        Reply::new(&mut out, Protocol::Resp2).integer(i64::from(target.core));
        out.extend_from_slice(part);
    }
    if let Some(state) = state {
        Reply::new(&mut out, Protocol::Resp2).bulk(state.encode().as_bytes());
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_envelope_is_compatible_with_earlier_releases() {
        // Their selectors are read as before, and ours is no number to them.
        assert_eq!(CoreSelector::parse(b"*"), CoreSelector::AllPlain);
        assert_eq!(CoreSelector::parse(b"3"), CoreSelector::One(3));
        let all = CoreSelector::new(ShardAddress::all_of_node(1), 20).to_string();
        assert_eq!(CoreSelector::parse(all.as_bytes()), CoreSelector::All { pause_ms: 20 });
        assert_eq!(parse_u64(all.as_bytes()), None);
        // A response has the same pairs with and without a state.
        let (targets, nodes) = ([ShardAddress::all_of_node(1)], [NodeId::new([1; 20])]);
        for state in [None, NodeState::decode(b"7 2 1 0 99")] {
            let shard = b"$7\r\n1 1 1 1\r\n".to_vec();
            let parts = [encode_shard_responses(&[ShardAddress::local(3)], &[shard], state)];
            let responses = decode_shard_responses(&targets, &parts);
            let pairs: Vec<_> =
                responses.iter().map(|one| (one.shard.core, one.response)).collect();
            assert_eq!(pairs, [(3, &b"1 1 1 1"[..])]);
            let read =
                node_states(&targets, &parts, &nodes).map(|(_, state)| state.encode()).next();
            assert_eq!(read.as_deref(), state.map(|_| "7 2 1 0"));
        }
    }
}
