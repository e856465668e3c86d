//! Tests of the messages of a search between two cores.

use std::{convert::Infallible, sync::Arc};

use eagle_resp::OwnedArgs;
use eagle_shard::call::UnixMs;

use crate::{
    config::Config,
    core::{
        Core, CoreConfig,
        event::{CoreActions, CoreEvent},
    },
    origin::{ConnId, CoreId, PeerAddr, TurnTime},
    shared::SharedState,
};

#[test]
fn a_quick_search_sends_no_bytes_and_wakes_no_thread() {
    // The stopwatch is stopped, so each part is quick. The first core borrows the second.
    const CLIENT: ConnId = ConnId { index: 0, generation: 0 };
    let now = TurnTime { mono_us: 1, unix: UnixMs(1), unix_sub_us: 0 };
    let shared = Arc::new(SharedState::new(Config::default(), 2, 0, 0));
    let create: OwnedArgs = "ft.create i SCHEMA t TEXT".split(' ').map(str::as_bytes).collect();
    let defined = shared.index_definitions.update(|catalog| {
        Ok::<_, Infallible>(Arc::new(catalog.with_command(create.as_args()).unwrap().0))
    });
    defined.unwrap();
    let [mut own, mut other] = [0, 1].map(|id| {
        let small = CoreConfig::small(id, 2);
        let config = CoreConfig { peer_credit: 64, message_bytes_max: 1 << 20, ..small };
        let mut core = Core::new(&config, shared.clone()).expect("memory for a shard");
        core.refresh_index_definitions(false);
        core
    });
    let (mut actions, peer) = (CoreActions::default(), PeerAddr::Unix { path: String::new() });
    own.step(CoreEvent::Accepted { conn: CLIENT, peer, fd: 0 }, now, &mut actions);
    let mut bytes = b"FT.SEARCH i eagle\r\n".to_vec();
    own.step(CoreEvent::Received { conn: CLIENT, bytes: &mut bytes }, now, &mut actions);
    let (mut reply, mut messages) = (Vec::new(), 0);
    for _ in 0..100 {
        own.end_turn(now, &mut actions);
        for (_, message) in std::mem::take(&mut actions.messages) {
            assert!(message.is_light() && message.bytes.is_empty());
            let mut lent = CoreActions::default();
            other.serve_as_borrower(CoreId(0), message, now, &mut lent);
            for (_, message) in lent.messages {
                own.step(CoreEvent::Message { from: CoreId(1), message }, now, &mut actions);
                messages += 1;
            }
        }
    }
    own.take_output(CLIENT, &mut reply);
    assert_eq!(reply, b"*1\r\n:0\r\n");
    assert!(messages >= 2, "the statistics and the results take a round each");
}
