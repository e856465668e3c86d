//! Tests the state machine of a replica's link with scripted and random events: which requests it
//! sends to the cores, and when it acknowledges, saves its position and reconnects.

use std::collections::VecDeque;

use eagle_node::{
    replication::replica::{
        link_machine::{
            ApplyMode, LinkAction, LinkEvent, LinkMachine, LinkOptions, PrimaryHandshake,
        },
        relay::ReplPosition,
    },
    shared::colocation::KeyColocation,
};
use eagle_pmem::SlotMap;
use eagle_resp::RespValue;
use eagle_tests::{cluster::text, raw_client::encode, seeds};
use fastrand::Rng;

/// A link at offset 100 of the stream "one", on a node with two cores.
struct ScriptedLink {
    machine: LinkMachine,
    now_ms: u64,
}

fn describe(action: LinkAction) -> Option<String> {
    let name = |request: &[u8]| match RespValue::parse(request) {
        Ok(Some((RespValue::Array(args), _))) => text(&args[0]),
        other => panic!("not a request: {other:?}"),
    };
    Some(match action {
        LinkAction::Connect => "connect".to_owned(),
        LinkAction::RequestSync(id, first) => format!("psync {id} {first}"),
        LinkAction::LoadFullSync(offset) => format!("load {offset}"),
        LinkAction::Apply(batch) => {
            let names = batch.requests().map(name).collect::<Vec<_>>().join(" ");
            // Brackets enclose a transaction.
            match batch.transaction_count {
                Some(_) => format!("{}: [{names}]", batch.core),
                None => format!("{}: {names}", batch.core),
            }
        }
        LinkAction::SavePosition(Some(saved)) => format!("save {}", saved.position.end),
        LinkAction::SavePosition(None) => "forget".to_owned(),
        LinkAction::Acknowledge { applied, .. } => format!("ack {applied}"),
        LinkAction::ReportBackoff(_, delay_ms) => format!("back off {delay_ms}"),

        LinkAction::ReportUp { .. } | LinkAction::Relay(_) => return None,
    })
}

impl ScriptedLink {
    fn connected() -> Self {
        let colocation = KeyColocation::new(&[], SlotMap::Modulo, 2);
        let options = LinkOptions { is_group_member: true, colocation, seed: 1 };
        let mode = ApplyMode { records_position: true, ..ApplyMode::default() };
        let position = ReplPosition { id: "one".into(), last_write: 100, end: 100, db: 0 };
        let mut link = Self { machine: LinkMachine::new(options, mode, Some(position)), now_ms: 0 };
        assert_eq!(link.after_ms(0), "save 100, connect");
        assert_eq!(link.connect(None), "psync one 101");
        assert_eq!(link.handle(LinkEvent::SyncReply("+CONTINUE one")), "save 100, ack 100");
        link
    }

    /// The actions after some time.
    fn after_ms(&mut self, ms: u64) -> String {
        self.now_ms += ms;
        self.machine.poll(self.now_ms).expect("no timeout");
        let actions = std::iter::from_fn(|| self.machine.next_action()).filter_map(describe);
        actions.collect::<Vec<_>>().join(", ")
    }

    fn handle(&mut self, event: LinkEvent<'_>) -> String {
        self.machine.handle(event, self.now_ms).expect("a valid event");
        self.after_ms(0)
    }

    /// Connects to a primary whose history has branched from "one" at this offset.
    fn connect(&mut self, branch: Option<u64>) -> String {
        let previous_id = branch.map(|offset| ("one".into(), offset));
        let primary = PrimaryHandshake { previous_id, promotion_offset: None, timeout_ms: 60_000 };
        self.handle(LinkEvent::Connected(primary))
    }

    fn receive(&mut self, lines: &[&str]) -> String {
        let request = |line: &&str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        self.handle(LinkEvent::Received(&lines.iter().flat_map(request).collect::<Vec<_>>()))
    }
}

#[test]
fn a_batch_goes_to_the_core_of_its_key_and_is_acknowledged_once_applied() {
    // The connection to each core has its own selected database.
    let mut link = ScriptedLink::connected();
    assert_eq!(link.receive(&["SELECT 3", "SET a 1"]), "1: [SELECT SET #mark]");
    // While its cores hang, a member is silent.
    assert_eq!([link.receive(&["SET b 1"]), link.after_ms(5000)], ["", ""]);
    assert_eq!(link.handle(LinkEvent::BatchApplied), "0: [SELECT SET #mark], ack 150");
    assert_eq!(link.handle(LinkEvent::BatchApplied), "ack 177");
    assert_eq!([link.after_ms(999), link.after_ms(1)], ["", "ack 177"]);
}

#[test]
fn nothing_behind_a_barrier_is_applied_without_its_users() {
    // The link is silent meanwhile. A new connection continues before the barrier.
    let mut link = ScriptedLink::connected();
    let stream = ["SET b 1", "REPLCONF GETACK 7", "INCR b"];
    assert_eq!(link.receive(&stream), "0: [SET #mark]");
    assert_eq!([link.handle(LinkEvent::BatchApplied), link.after_ms(5000)], ["ack 127", ""]);
    assert_eq!([link.handle(LinkEvent::Disconnected), link.after_ms(100)], ["", "connect"]);
    assert_eq!(link.connect(None), "psync one 128");
    link.handle(LinkEvent::SyncReply("+CONTINUE one"));
    assert_eq!(
        (link.receive(&stream[1..]), link.machine.awaited_users()),
        (String::new(), Some(7))
    );
    assert!(link.handle(LinkEvent::UsersCurrent).starts_with("0: [INCR #mark]"));
}

#[test]
fn an_incomplete_transaction_is_dropped_and_the_last_pings_may_be() {
    // A new primary continues from any offset at which the data is the same.
    for (branch, first) in [(None, 142), (Some(0), 128), (Some(130), 131), (Some(900), 142)] {
        let mut link = ScriptedLink::connected();
        let sent = link.receive(&["SET b 1", "PING", "MULTI", "SET a 1"]);
        assert_eq!(sent, "0: [SET #mark]");
        assert_eq!([link.handle(LinkEvent::Disconnected), link.after_ms(100)], ["", ""]);
        assert_eq!(link.handle(LinkEvent::BatchApplied), "connect");
        assert_eq!(link.connect(branch), format!("psync one {first}"));
        link.handle(LinkEvent::SyncReply("+CONTINUE two"));
        assert_eq!(link.receive(&["INCR b"]), "0: [INCR #mark]");
    }
}

#[test]
fn the_position_is_forgotten_while_a_command_changes_more_than_keys() {
    let mut link = ScriptedLink::connected();
    assert_eq!(link.receive(&["SET b 1", "FUNCTION FLUSH"]), "0: [SET #mark]");
    assert_eq!(link.handle(LinkEvent::BatchApplied), "forget, 0: FUNCTION, ack 127");
    assert_eq!(link.handle(LinkEvent::BatchApplied), "save 156, ack 156");
}

#[test]
fn a_batch_ends_before_it_may_write_too_much() {
    // A transaction of the primary stays whole, and a command that copies a value runs alone.
    let mut link = ScriptedLink::connected();
    link.machine.set_mode(ApplyMode { write_bytes_max: Some(128 << 10), ..ApplyMode::default() });
    let stream =
        ["INCR b", "INCR b", "MULTI", "INCR b", "INCR b", "INCR b", "EXEC", "COPY b c", "DEL b"];
    assert_eq!(link.receive(&stream), "forget, 0: [INCR INCR], 0: [INCR INCR INCR]");
    assert!(link.handle(LinkEvent::BatchApplied).starts_with("0: [COPY], ack"));
}

#[test]
fn a_divergence_leads_to_a_full_sync_after_a_growing_delay() {
    // A full sync that fails doubles the delay.
    let mut link = ScriptedLink::connected();
    link.receive(&["SET b 1"]);
    assert_eq!(link.handle(LinkEvent::Diverged), "forget");
    assert_eq!(link.handle(LinkEvent::Disconnected), "back off 1000");
    assert_eq!([link.after_ms(999), link.after_ms(1)], ["", "connect"]);
    assert_eq!(link.connect(None), "psync ? -1");
    assert_eq!(link.handle(LinkEvent::SyncReply("+FULLRESYNC two 500")), "load 500");
    assert_eq!(link.handle(LinkEvent::Disconnected), "back off 2000");
}

/// The stream of [`RandomLink`] repeats this, from offset 100 on.
const WRITE: &[u8] = b"*2\r\n$4\r\nINCR\r\n$1\r\nb\r\n";

/// A link with its primary and its cores.
struct RandomLink {
    link: ScriptedLink,
    rng: Rng,
    /// The offset up to which the primary has sent, while it is connected.
    sent: Option<u64>,
    /// The offset that the data corresponds to, if any.
    data: Option<u64>,
    /// The stream bytes of each batch in flight.
    batches: VecDeque<u64>,
    has_saved_position: bool,
}

impl RandomLink {
    fn handle(&mut self, event: LinkEvent<'_>) {
        self.link.machine.handle(event, self.link.now_ms).expect("a valid event");
    }

    fn disconnect(&mut self) {
        self.sent = None;
        self.handle(LinkEvent::Disconnected);
    }

    fn step(&mut self) {
        match (self.rng.u8(..40), self.sent) {
            (0, Some(_)) => self.disconnect(),
            (1, Some(_)) if !self.batches.is_empty() => {
                (self.data, self.batches) = (None, VecDeque::new());
                self.handle(LinkEvent::Diverged);
                self.disconnect();
            }
            (2, _) => self.link.now_ms += 60_000,
            (3..20, Some(sent)) => {
                let stream = WRITE.iter().cycle().skip((sent - 100) as usize % WRITE.len());
                let bytes: Vec<u8> = stream.take(self.rng.usize(1..70)).copied().collect();
                self.sent = Some(sent + bytes.len() as u64);
                self.handle(LinkEvent::Received(&bytes));
            }
            (20..32, _) if !self.batches.is_empty() => {
                self.data = self.data.zip(self.batches.pop_front()).map(|(at, len)| at + len);
                self.handle(LinkEvent::BatchApplied);
            }
            _ => self.link.now_ms += self.rng.u64(..2000),
        }
        if self.link.machine.poll(self.link.now_ms).is_err() {
            self.disconnect();
        }
        while let Some(action) = self.link.machine.next_action() {
            self.perform(action);
        }
    }

    fn perform(&mut self, action: LinkAction) {
        match action {
            LinkAction::Connect => {
                let primary = PrimaryHandshake {
                    previous_id: None,
                    promotion_offset: None,
                    timeout_ms: 60_000,
                };
                self.handle(LinkEvent::Connected(primary));
            }
            LinkAction::RequestSync(_, first) => {
                assert_eq!(u64::try_from(first - 1).ok(), self.data, "it resumes after its data");
                self.sent = self.data.filter(|_| self.rng.u8(..4) > 0);
                let reply = if self.sent.is_some() { "+CONTINUE" } else { "+FULLRESYNC two 100" };
                self.handle(LinkEvent::SyncReply(reply));
            }
            // It may fail before or after it has deleted the data.
            LinkAction::LoadFullSync(_) if self.rng.u8(..4) == 0 => self.disconnect(),
            LinkAction::LoadFullSync(end) => {
                self.handle(LinkEvent::ReplacingData);
                self.data = self.rng.bool().then_some(end);
                self.sent = self.data;
                if self.data.is_none() {
                    return self.disconnect();
                }
                self.handle(LinkEvent::FullSyncLoaded);
                self.handle(LinkEvent::CaughtUp);
            }
            LinkAction::Apply(batch) => {
                assert!(self.data.is_some(), "no write follows a divergence");
                let writes = batch.requests().filter(|request| *request == WRITE).count();
                self.batches.push_back((writes * WRITE.len()) as u64);
            }
            LinkAction::Acknowledge { applied } => assert_eq!(Some(applied), self.data),
            LinkAction::SavePosition(saved) => self.has_saved_position = saved.is_some(),
            _ => {}
        }
    }
}

#[test]
fn a_link_resumes_and_acknowledges_at_the_offset_of_its_data() {
    // Connections break and time out within a request, commands fail, and so do full syncs.
    for seed in seeds(0..20) {
        println!("EAGLE_SEED={seed}");
        let mut random = RandomLink {
            link: ScriptedLink::connected(),
            rng: Rng::with_seed(seed),
            sent: Some(100),
            data: Some(100),
            batches: VecDeque::new(),
            has_saved_position: true,
        };
        let mut steps_with_writes = 0;
        for _ in 0..2000 {
            random.step();
            assert!(random.data.is_some() || !random.has_saved_position, "a stale position");
            steps_with_writes += usize::from(random.data > Some(100));
        }
        assert!(steps_with_writes > 100, "{steps_with_writes}");
    }
}
