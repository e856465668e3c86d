//! The source side of a slot migration: one attempt to hand slots to the target.

use std::{
    fs::File,
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use socket2::Socket;

use super::{LOOK, Mover, migrate_command::MigrateConnection, said, slot_stream::Tap};
use crate::{
    client::{
        connection::{Broken, Wire},
        pipeline::Lane,
        sharded_loader::Feed,
    },
    import::rdb::{self, LoadOptions},
    replication::replica::relay::{Relayed, ask},
    script::library::Libraries,
    shared::{
        cluster::{View, migration::MoveState},
        loading::Loading,
    },
    topology::{Entry, NodeId, SlotMove},
};

/// The number of connections that carry the snapshot.
const LANES: usize = 4;
/// How long the target may be silent.
const PATIENCE: Duration = Duration::from_secs(20);
/// The target's maximum lag, in bytes and commands, at which the slots are paused. The limits
/// double every second, because the target may never get closer.
const NEAR: (u64, u64) = (64 << 10, 1000);
/// How fast the target must respond just before the pause. This limit grows in the same way.
const PROMPT: Duration = Duration::from_millis(20);
const TIMES_MAX: u64 = 8;
/// How long the slots are paused for the target to catch up. The time doubles after each failure.
const HOLD: Duration = Duration::from_millis(250);
const HOLD_MAX: Duration = Duration::from_secs(4);
/// How long the target may take to confirm that it is ready, or to learn that it owns the slots.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long a node may take to reply to an ordinary command.
const REPLY_MAX: Duration = Duration::from_secs(5);
/// How long the target may take to persist the snapshot, in milliseconds.
const KEEP_MAX_MS: &[u8] = b"10000";
/// The sleep between polls in a short wait.
const NAP: Duration = Duration::from_micros(200);

/// One migration attempt and its connections.
struct Giving<'m> {
    mover: &'m Mover,
    of: &'m SlotMove,
    number: u64,
    target: Wire,
    feed: Feed,
    own: Feed,
    tap: Tap,
    /// The target's primary.
    node: NodeId,
    /// The function libraries that it has been sent.
    libraries: Arc<Libraries>,
}

/// A user and its password.
pub(super) type Login = [Vec<u8>; 2];

impl Mover {
    /// Makes one attempt at a migration. On success the slots have moved, or the migration was
    /// cancelled.
    ///
    /// # Errors
    /// The slots are still on this node.
    pub(super) fn give(&self, of: &SlotMove) -> Result<(), String> {
        let number = fastrand::u64(1..);
        let by = self.leading_view().ok_or("this node leads no more")?.me;
        self.note(of.id, |status| status.state = MoveState::Connecting);
        (self.change)(Entry::MoveAttempt { id: of.id, number, by })?;
        let view = self.leading_view().ok_or("this node leads no more")?;
        let node = view.topology.primary_of(of.into).ok_or("the target is none of the cluster")?;
        let place = self.place_of(&view, node)?;
        let mut target = self.connect(&place)?;
        order(&mut target, b"TAKE", (of, number))?;
        let lanes = (0..LANES).map(|_| self.lane(&place, (of, number)));
        let mut feed = Feed::over(lanes.collect::<Result<_, String>>()?);
        self.note(of.id, |status| status.state = MoveState::Copying);
        let (copy, tap) =
            Tap::open(&self.doors, &self.relay, &self.shared.config().1.dir, &of.slots)?;
        self.send_copy(&copy, &mut feed)?;
        drop(copy);
        keep(&mut target).map_err(said)?;
        // From here on, clients wait while the target responds.
        target.silence_max = ANSWER_MAX;
        let own = Feed::open(&self.doors, false)?;
        let libraries = Arc::default();
        Giving { mover: self, of, number, target, feed, own, tap, node, libraries }.stream()
    }

    /// The host and port of the target's primary.
    fn place_of(&self, view: &View, node: NodeId) -> Result<String, String> {
        let target = view.topology.node(node);
        let addresses = &target.ok_or("the target is none of the cluster")?.addresses;
        let speaks_tls = self.shared.config().1.replica.speaks_tls || addresses.port == 0;
        let port = if speaks_tls { addresses.tls_port } else { addresses.port };
        Ok(format!("{} {port}", addresses.host))
    }

    fn connect(&self, place: &str) -> Result<Wire, String> {
        let (_, config) = self.shared.config();
        let mut wire = Wire::connect(place, &config, self.secure, Arc::default()).map_err(said)?;
        wire.log_in(&config).map_err(said)?;
        Ok(wire)
    }

    /// Connects to a node for ordinary commands. Also returns the credentials if the node accepted
    /// them. If it needs others, the commands will fail.
    pub(super) fn connect_to(
        &self,
        view: &View,
        node: NodeId,
    ) -> Result<(MigrateConnection<Socket>, Option<Login>), String> {
        let (place, (_, config)) = (self.place_of(view, node)?, self.shared.config());
        let wire = Wire::connect(&place, &config, self.secure, Arc::default()).map_err(said)?;
        wire.stream.set_read_timeout(Some(REPLY_MAX)).map_err(|error| error.to_string())?;
        let mut target = MigrateConnection::new(wire.stream);
        let [user, password] = config.node_login();
        if password.is_empty() {
            return Ok((target, None));
        }
        let user = if user.is_empty() { &b"default"[..] } else { user };
        let reply = target.ask(&[b"AUTH", user, password]).map_err(|error| error.to_string())?;
        let is_accepted = !matches!(reply, Value::Error(_));
        Ok((target, is_accepted.then(|| [user.to_vec(), password.to_vec()])))
    }

    /// Opens a pipeline that carries keys to the target.
    fn lane(&self, place: &str, attempt: (&SlotMove, u64)) -> Result<Lane, String> {
        let mut wire = self.connect(place)?;
        order(&mut wire, b"FEED", attempt)?;
        let over = wire
            .stream
            .set_read_timeout(None)
            .and_then(|()| wire.stream.set_write_timeout(Some(PATIENCE)))
            .and_then(|()| Lane::over(wire.stream, false, PATIENCE));
        over.map_err(|error| error.to_string())
    }

    /// Sends the snapshot. The threads that read it have a lower priority than the cores.
    fn send_copy(&self, copy: &File, feed: &mut Feed) -> Result<(), String> {
        let make_way = self.make_way;
        let send = move || {
            make_way();
            let terms = LoadOptions {
                skips_unknown: false,
                is_trusted: false,
                expires_before: 0,
                loading: &Loading::default(),
                before: 0,
            };
            rdb::load(copy, Path::new("the copy"), feed, terms).map(drop)
        };
        // This thread keeps its priority, because clients wait for it while the slots change owner.
        thread::scope(|scope| {
            let sending = thread::Builder::new().name("copy".to_owned()).spawn_scoped(scope, send);
            sending.map_err(|error| error.to_string())?.join().expect("it does not panic")
        })
    }
}

/// Waits until the target has persisted the snapshot. Otherwise its busy disk would delay it in
/// learning that it owns the slots, while clients wait.
fn keep(target: &mut Wire) -> Result<(), Broken> {
    // Without a pool the reply is an error, and there is nothing to wait for.
    if target.ask(&[b"WAITAOF", b"1", b"0", KEEP_MAX_MS])?.starts_with('*') {
        target.line()?;
        target.line()?;
    }
    Ok(())
}

/// Sends a `CLUSTER SYNCSLOTS` subcommand for an attempt to the target.
fn order(target: &mut Wire, word: &[u8], (of, number): (&SlotMove, u64)) -> Result<(), String> {
    let (id, number) = (of.id.to_string(), number.to_string());
    let words = [&b"CLUSTER"[..], b"SYNCSLOTS", word, id.as_bytes(), number.as_bytes()];
    let reply = target.ask(&words).map_err(said)?;
    let refused = || format!("the target says '{}'", reply.trim_start_matches("-ERR "));
    if reply == "+OK" { Ok(()) } else { Err(refused()) }
}

impl Giving<'_> {
    /// Streams client writes until the target owns the slots.
    fn stream(mut self) -> Result<(), String> {
        self.mover.note(self.of.id, |status| status.state = MoveState::Streaming);
        let (begun, mut beat, mut hold) = (Instant::now(), Instant::now(), HOLD);
        loop {
            let unsent = self.tap.pass_on(&mut self.feed)?;
            let awaited = self.feed.awaited()?;
            if beat.elapsed() >= LOOK {
                beat = Instant::now();
                self.mover.note(self.of.id, |status| status.unsent_bytes = unsent);
                if !self.is_wanted() {
                    return Ok(());
                }
            }
            let times = 1 << begun.elapsed().as_secs().min(TIMES_MAX);
            if unsent > NEAR.0 * times || awaited > NEAR.1 * times {
                if unsent == 0 {
                    thread::sleep(NAP);
                }
                continue;
            }
            self.mover.send_libraries(self.node, &mut self.libraries)?;
            // With few writes, a stalled target is only a few commands behind. Clients would then
            // wait for as long as it stalls.
            let asked = Instant::now();
            self.feed.meet()?;
            if asked.elapsed() > PROMPT * times as u32 {
                continue;
            }
            if self.hand_over(hold)? || !self.is_wanted() {
                return Ok(());
            }
            hold = (2 * hold).min(HOLD_MAX);
            self.mover.note(self.of.id, |status| status.state = MoveState::Streaming);
        }
    }

    /// Whether this is still the current attempt.
    fn is_wanted(&self) -> bool {
        let is_it = |of: &SlotMove| {
            of.id == self.of.id && of.attempt.is_some_and(|of| of.number == self.number)
        };
        self.mover.leading_view().is_some_and(|view| view.topology.moves().any(is_it))
    }

    /// Pauses the slots, and hands them over if the target catches up in time. Returns false if it
    /// does not.
    fn hand_over(&mut self, most: Duration) -> Result<bool, String> {
        let (begun, held) = (Instant::now(), Arc::new(self.of.slots.iter().collect()));
        self.mover.note(self.of.id, |status| status.state = MoveState::Holding);
        self.mover.shared.cluster.hold(Some(&held));
        let is_ready = self.bring_rest(begun + most);
        let ready_ms = begun.elapsed().as_millis();
        let has_moved = if is_ready == Ok(true) { self.decide()? } else { false };
        let decided_ms = begun.elapsed().as_millis();
        if has_moved {
            // This lets the target serve redirected clients at once. They are redirected even if it
            // does not respond.
            let _ = order(&mut self.target, b"HAVE", (self.of, self.number));
        }
        self.mover.shared.cluster.hold(None);
        let woken = self.own.meet();
        let held_ms = begun.elapsed().as_millis() as u64;
        self.mover.note(self.of.id, |status| status.held_ms += held_ms);
        if has_moved {
            tracing::info!(
                "The slots {} have moved. Clients waited {held_ms} ms: the target had all after \
                 {ready_ms} ms, and the cluster decided after {decided_ms} ms",
                self.of.slots
            );
            return Ok(true);
        }
        woken.and(is_ready).and(Ok(false))
    }

    /// Sends the target all writes from before the pause. Returns false if the deadline passes.
    fn bring_rest(&mut self, until: Instant) -> Result<bool, String> {
        self.own.begin_to_pass()?;
        while self.own.awaited()? > 0 {
            if Instant::now() > until {
                return Ok(false);
            }
            thread::sleep(NAP);
        }
        // No client changes the libraries while the slots are paused.
        self.mover.send_libraries(self.node, &mut self.libraries)?;
        let end = ask(&self.mover.relay, Relayed::End).ok_or("the node ends")?;
        if !self.tap.reaches(end, until) {
            return Ok(false);
        }
        while self.tap.pass_on(&mut self.feed)? > 0 {
            if Instant::now() > until {
                return Ok(false);
            }
        }
        while self.feed.awaited()? > 0 {
            if Instant::now() > until {
                return Ok(false);
            }
            thread::sleep(NAP);
        }
        order(&mut self.target, b"READY", (self.of, self.number)).map(|()| true)
    }

    /// Proposes to commit the attempt, and waits for the decision. Returns whether the slots have
    /// moved.
    fn decide(&self) -> Result<bool, String> {
        let (mover, id) = (self.mover, self.of.id);
        let _ = (mover.change)(Entry::MoveEnd { id, number: self.number });
        loop {
            if mover.doors.are_shut() {
                // The slots stay paused until the node has shut down.
                return Err("the node ends".to_owned());
            }
            let Some(view) = mover.shared.cluster.view() else { continue };
            let present = view.topology.moves().find(|of| of.id == id).and_then(|of| of.attempt);
            if present.is_none_or(|present| present.number != self.number) {
                let owner = self.of.slots.iter().next().and_then(|slot| view.topology.owner(slot));
                return Ok(owner != view.topology.primary_of(self.of.from));
            }
            // The commit may still be applied, unless a new attempt starts first.
            let by: NodeId = view.me;
            let _ = (mover.change)(Entry::MoveAttempt { id, number: fastrand::u64(1..), by });
            thread::sleep(LOOK);
        }
    }
}
