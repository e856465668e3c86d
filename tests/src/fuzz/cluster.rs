//! Fuzzes cluster bus frames with valid checksums and arbitrary payloads. A frame must be rejected
//! or survive a round trip. Proposals in it are applied to a topology.

use std::hint::black_box;

use eagle_node::{
    cluster::{
        ClusterRequest, ClusterResponse, ControlPlane, LocalNode, RaftTuning, bootstrap,
        bus::frame::{BusFrame, FrameHeader},
    },
    topology::Topology,
};
use eagle_shard::slot::SlotId;

use super::{
    generator::{GrammarRules, ParseCounts, SentenceGenerator, on_small_stack},
    rules::COMMON,
};

/// Payload templates, indexed by frame kind. A sender is a port and a length-prefixed host.
const PAYLOADS: [&str; 8] = [
    "\x01\x01\x01h⟦‹protobuf›⟧",
    "\x01\x01\x01h⟦\u{ff}⟧",
    "‹question›",
    "‹answer›",
    "⟦*3\r\n$7\r\nPUBLISH\r\n$1\r\na\r\n‹resp›⟧",
    "\0\0\0\0\0\0\0\0*2\r\n$7\r\n#search\r\n‹resp›",
    "‹resp›",
    "‹json›",
];

#[rustfmt::skip]
const RULES: &GrammarRules = &[
    ("protobuf", &[
        "\x08\x03", "\x10\x07", "⟦\x7b⟧⟦\x7c⟧", "\x3a\x06\x08\x02\x22\x02\x7b\x7c",
        "\x3a⟦\u{ff}⟧\x01", "\x4a\x06\x12\x04\x0a\x02\x08\x01", "\x4a\x04\x12\x02\x7b\x7b",
        "\x62\u{ff}\u{ff}\u{ff}\x7f",
    ]),
    ("resp", &["$1\r\na\r\n", "$‹number›\r\na\r\n", "⟦*1\r\n⟧‹resp›", "*‹number›\r\n⟦‹resp›⟧"]),
    ("question", &[
        "\"Status\"", r#"{"Join":{"request":‹u64›‹u16›,"entry":‹entry›}}"#, r#"{"Move":[‹move›]}"#,
        r#"{"Invite":{"host":"‹word›","port":‹u16›,"later":‹json›}}"#,
    ]),
    ("answer", &[
        "\"Done\"", r#"{"Refused":"‹word›"}"#,
        r#"{"Joined":{"cluster":‹u64›,"index":‹u64›,"topology":‹topology›}}"#,
    ]),
    ("topology", &[
        "{\"version\":‹u64›,\"epoch\":‹u64›,\"nodes\":{‹id›:‹node›},\"groups\":{},\"next_group\":\
         ‹u16›,\"slots\":[[‹u16›,‹slots›]],\"moving\":{\"‹u16›\":{}},\"remembered\":[]}",
    ]),
    ("entry", &[
        r#"{"NodeJoin":{"node":‹node›,"group":‹id›,"slots":‹slots›}}"#,
        r#"{"NodeJoin":{"node":‹node›,"group":‹id›,"slots":[]}}"#,
        r#"{"NodeAddress":{"node":‹node›}}"#,
        r#"{"NodeForget":{"node":‹id›}}"#,
        r#"{"SlotAssign":{"slots":‹slots›,"from":null,"to":‹id›}}"#,
        r#"{"SlotAssign":{"slots":‹slots›,"from":‹id›,"to":‹id›}}"#,
        r#"{"SlotMigrating":{"slot":‹u16›,"from":‹id›,"to":‹id›}}"#,
        r#"{"GroupEpoch":{"node":‹id›,"epoch":‹u64›}}"#,
        r#"{"Replicate":{"node":‹id›,"of":‹id›}}"#,
        r#"{"Lead":{"node":‹id›,"since":‹u64›,"is_forced":true}}"#,
        r#"{"Define":{"known":‹u64›,"commands":[[⟦"‹word›",⟧""]]}}"#,
        r#"{"MoveBegin":{"moves":[‹move›]}}"#,
        r#"{"MoveAttempt":{"id":‹id›,"number":‹u64›,"by":‹id›}}"#,
        r#"{"MoveEnd":{"id":‹id›,"number":‹u64›}}"#,
        r#"⟦{"IfSame":{"version":‹u64›,"entry":⟧‹entry›⟦}}⟧"#,
        r#"{"IfUsers":{"version":‹u64›,"entry":‹entry›}}"#,
    ]),
    ("move", &[r#"{"id":‹id›,"slots":‹slots›,"from":‹id›,"into":‹id›}"#]),
    ("node", &[
        "{\"id\":‹id›,\"incarnation\":‹u64›,\"addresses\":{\"host\":\"a\",\"port\":‹u16›,\
         \"bus_port\":‹u16›,\"shard_ports\":[⟦1,⟧‹u16›]}}",
    ]),
    ("slots", &["[[0,1]]", "[[‹u16›,‹u16›]]", "[[1,0]⟦,[2,2]⟧]"]),
    ("id", &[
        "\"1111111111111111111111111111111111111111\"",
        "\"2222222222222222222222222222222222222222\"",
        "\"0000000000000000000000000000000000000003\"",
    ]),
    ("u16", &["0", "1", "2", "16383", "16384", "65535"]),
    ("u64", &["0", "1", "2", "3", "18446744073709551615"]),
];

/// Fuzzes the decoders of cluster messages.
///
/// # Panics
/// If an invariant is violated.
pub fn cluster(input: &[u8]) -> ParseCounts {
    on_small_stack(|tally| {
        let home = LocalNode::default();
        let (identity, persisted) = bootstrap(None, &home, &mut fastrand::Rng::with_seed(1));
        let tuning =
            RaftTuning { election_ticks: 10..20, voter_timeout_ticks: 100, entries_max: 100 };
        let mut control_plane =
            ControlPlane::new(identity, persisted, home, tuning, &[], 1).expect("a new node");
        let mut topology = Topology::default();
        let mut generator = SentenceGenerator::new(input, &[COMMON, RULES]);
        while !generator.is_done() {
            let (kind, payload) = match generator.choose(2 * PAYLOADS.len()) {
                kind if kind < PAYLOADS.len() => (kind, generator.text(PAYLOADS[kind])),
                _ => (2, generator.text(r#"{"Join":{"request":‹u64›‹u16›,"entry":‹entry›}}"#)),
            };
            let frame = open(&encode_frame(kind as u8, &payload));
            tally.record(frame.is_some());
            let Some(frame) = frame else { continue };
            assert!(open(&frame.encode(1)).as_ref() == Some(&frame), "{frame:?}");
            match frame {
                // The message is parsed and then dropped, because it is addressed to another node.
                BusFrame::Raft { from, message } => {
                    control_plane.on_raft_message(
                        control_plane.cluster_id(),
                        control_plane.id(),
                        from,
                        &message,
                    );
                }
                BusFrame::Request(ClusterRequest::Join(proposal))
                    if topology.apply(&proposal).is_ok() =>
                {
                    exercise_topology(&topology);
                }
                BusFrame::Response(ClusterResponse::Joined { topology, .. }) => {
                    exercise_topology(&topology);
                }
                _ => {}
            }
        }
    })
}

fn encode_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let checked = [&1_u64.to_le_bytes()[..], &[kind], payload].concat();
    let head = [payload.len() as u32, crc32fast::hash(&checked)].map(u32::to_le_bytes);
    [head.as_flattened(), &checked].concat()
}

fn open(frame: &[u8]) -> Option<BusFrame> {
    let (head, payload) = frame.split_first_chunk()?;
    FrameHeader::parse(head).ok()?.decode_payload(payload).ok()
}

/// Reads a topology as cluster commands do, then stores and reloads it as a restart does.
fn exercise_topology(topology: &Topology) {
    let slot = SlotId::new(16_383).expect("the last slot");
    for node in topology.nodes() {
        black_box((topology.slots_of(node.id).to_string(), node.addresses.port_of(slot, false)));
    }
    for migration in topology.migrations() {
        black_box((migration.slots.to_string(), migration.slots.len()));
    }
    let stored = serde_json::to_vec(topology).expect("plain data");
    let loaded: Topology = serde_json::from_slice(&stored).expect("a stored topology loads");
    assert_eq!(serde_json::to_vec(&loaded).ok(), Some(stored));
}
