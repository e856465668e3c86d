//! Tests that commands on large JSON documents do not block other clients.

use std::fmt::Write as _;

use eagle_resp::{OwnedArgs, RespValue};
use eagle_shard::shard::ShardConfig;
use eagle_tests::{
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams},
    transcript::{TranscriptTarget, shard::ShardTarget},
};
use fastrand::Rng;

use super::params;

/// The size of a document.
const DOCUMENT_BYTES: usize = 1_200_000;
/// The document bytes that a core may process in one turn: less than half a document.
const WORK_MAX: u64 = 550_000;

/// A document with a name, a number, an array, and as many texts as fit.
fn document(rng: &mut Rng) -> String {
    let mut text = format!("{{\"name\":\"n\",\"count\":{},\"list\":[1,2],\"texts\":{{", rng.u8(..));
    while text.len() < DOCUMENT_BYTES {
        let _ = write!(text, "\"{}\":\"{}\",", text.len(), "x".repeat(rng.usize(0..3000)));
    }
    text + "\"last\":{\"n\":7}}}"
}

/// A command on one of two keys. `dumped` is the payload of one of them.
fn command(rng: &mut Rng, dumped: &[u8]) -> Vec<Vec<u8>> {
    let key = if rng.bool() { "a" } else { "b" };
    let line = match rng.u8(0..32) {
        0..5 => format!("JSON.SET {key} $ {}", document(rng)),
        5 => format!("JSON.SET {key} $.long {}", document(rng)),
        6 => format!("JSON.SET {key} $.name \"{}\"", rng.u32(..)),
        7 => format!("JSON.SET {key} $.new {}", rng.u32(..)),
        8 => format!("JSON.SET {key} $ 5 NX"),
        9 => format!("JSON.GET {key}"),
        10 => format!("JSON.GET {key} $.name $.count"),
        11 => format!("JSON.GET {key} $..n"),
        12 => format!("JSON.GET {key} .nowhere"),
        13 => format!("JSON.NUMINCRBY {key} $.count 3"),
        14 => format!("JSON.ARRAPPEND {key} $.list 3 4"),
        15 => format!("JSON.ARRPOP {key} $.list 0"),
        16 => format!("JSON.DEL {key} $.name"),
        17 => format!("JSON.DEL {key} $.texts"),
        18 => format!("JSON.DEL {key}"),
        19 => format!("JSON.MERGE {key} $ {{\"name\":null,\"other\":{{\"n\":1}}}}"),
        20 => format!("JSON.OBJLEN {key} $.texts"),
        21 => format!("JSON.CLEAR {key} $.texts"),
        22 | 23 => format!("DUMP {key}"),
        24 => format!("SET {key} text"),
        25 => format!("DEL {key}"),
        26 => format!("TYPE {key}"),
        27 => format!("PEXPIRE {key} 9000000"),
        28 => "COPY a b REPLACE".to_owned(),
        _ => {
            let argv: [&[u8]; 5] = [b"RESTORE", key.as_bytes(), b"0", dumped, b"REPLACE"];
            return argv.map(<[u8]>::to_vec).to_vec();
        }
    };
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// The document bytes that each core has processed.
fn work(sim: &SimNode) -> Vec<u64> {
    sim.cores.iter().map(|core| core.shard().document_bytes_processed()).collect()
}

#[test]
fn large_documents_do_not_delay_other_clients() {
    // Random, partly pipelined commands get the same replies as from a shard that runs each inline.
    // No core exceeds the work limit in a turn, and another client of the same core keeps getting
    // replies.
    for seed in seeds(0..10) {
        // With little credit, the other client would leave none to the first.
        let cores = 1 + (seed % 2) as u16;
        let mut sim = SimNode::new(SimParams { cores, credit: 64, ..params(seed) });
        let mut reference = ShardTarget::new(ShardConfig::default());
        let (mut rng, mut dumped) = (Rng::with_seed(seed), Vec::new());
        let [at, other] = [sim.connect(0), sim.connect(0)];
        let (mut served, mut long) = (0, 0);
        for _ in 0..5 {
            let (mut sent, mut expected) = (Vec::new(), Vec::new());
            for _ in 0..rng.usize(1..4) {
                let argv = command(&mut rng, &dumped);
                let args: OwnedArgs = argv.iter().map(Vec::as_slice).collect();
                sent.extend(encode(&argv.iter().map(Vec::as_slice).collect::<Vec<_>>()));
                let reply = reference.request(&args);
                if argv[0] == b"DUMP"
                    && let Ok(Some((RespValue::Bulk(payload), _))) = RespValue::parse(&reply)
                {
                    dumped = payload;
                }
                expected.extend(reply);
            }
            sim.clear_received(at);
            sim.deliver(at, &sent);
            let mut turns = 0;
            while sim.connection(at).received.len() < expected.len() {
                if !sim.connection(other).received.is_empty() || turns == 0 {
                    served += usize::from(turns > 0);
                    sim.clear_received(other);
                    sim.deliver(other, &encode(&[b"GET", b"c"]));
                }
                let before = work(&sim);
                sim.step();
                let done = before.iter().zip(work(&sim)).map(|(before, after)| after - before);
                assert!(done.max() <= Some(WORK_MAX), "EAGLE_SEED={seed}: {:?}", work(&sim));
                turns += 1;
                let left = expected.len() - sim.connection(at).received.len();
                assert!(turns < 50_000, "EAGLE_SEED={seed}: {left} bytes of replies are missing");
            }
            long += usize::from(turns > 50);
            let received = &sim.connection(at).received;
            let differs = received.iter().zip(&expected).position(|(one, other)| one != other);
            assert!(*received == expected, "EAGLE_SEED={seed}: the replies differ at {differs:?}");
        }
        assert!(served >= long, "EAGLE_SEED={seed}: {served} replies beside {long} long commands");
    }
}
