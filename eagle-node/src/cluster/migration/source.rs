//! The source of a move: one attempt to give slots away.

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

/// Connections by which the copy goes.
const LANES: usize = 4;
/// How long the target may give no answer.
const PATIENCE: Duration = Duration::from_secs(20);
/// Bytes and commands by which the target may be behind when clients begin to wait. Each second
/// these may be twice as many, because it may never come nearer.
const NEAR: (u64, u64) = (64 << 10, 1000);
/// How fast the target must answer just before that. This time grows in the same way.
const PROMPT: Duration = Duration::from_millis(20);
const TIMES_MAX: u64 = 8;
/// How long clients wait for the slots before it is asked who gets them. If that was in vain, they
/// wait for twice as long the next time.
const HOLD: Duration = Duration::from_millis(250);
const HOLD_MAX: Duration = Duration::from_secs(4);
/// How long the target may take to say that it is ready, or to learn that it has the slots.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long a node may take to reply to an ordinary command.
const REPLY_MAX: Duration = Duration::from_secs(5);
/// How long the target may take to have the copy on its disk, in milliseconds.
const KEEP_MAX_MS: &[u8] = b"10000";
/// Pause of a thread that waits for a moment.
const NAP: Duration = Duration::from_micros(200);

/// An attempt, and the connections that it needs.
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
    /// The function libraries that it has got.
    libraries: Arc<Libraries>,
}

/// A user and its password.
pub(super) type Login = [Vec<u8>; 2];

impl Mover {
    /// Tries to give the slots of a move away. They have moved when this returns, or the move was
    /// ended.
    ///
    /// # Errors
    /// They are still here.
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
        // Clients wait for all further answers.
        target.silence_max = ANSWER_MAX;
        let own = Feed::open(&self.doors, false)?;
        let libraries = Arc::default();
        Giving { mover: self, of, number, target, feed, own, tap, node, libraries }.stream()
    }

    /// Host and port of the target's primary.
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

    /// Connects to a node for ordinary commands. Also returns the login, if the node has accepted
    /// it. If it needs another one, it says so in reply to the commands.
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

    /// A connection by which keys go to the target.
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

    /// Sends the copy. The threads that read it let the cores run first.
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
        // This thread keeps its priority: clients wait for it when the slots change their owner.
        thread::scope(|scope| {
            let sending = thread::Builder::new().name("copy".to_owned()).spawn_scoped(scope, send);
            sending.map_err(|error| error.to_string())?.join().expect("it does not panic")
        })
    }
}

/// Waits until the copy is on the target's disk. Otherwise the target is late to learn that it has
/// the slots, because its disk is busy, and clients wait for that.
fn keep(target: &mut Wire) -> Result<(), Broken> {
    // Without a pool the reply is an error, and there is nothing to wait for.
    if target.ask(&[b"WAITAOF", b"1", b"0", KEEP_MAX_MS])?.starts_with('*') {
        target.line()?;
        target.line()?;
    }
    Ok(())
}

/// Tells the target something about an attempt.
fn order(target: &mut Wire, word: &[u8], (of, number): (&SlotMove, u64)) -> Result<(), String> {
    let (id, number) = (of.id.to_string(), number.to_string());
    let words = [&b"CLUSTER"[..], b"SYNCSLOTS", word, id.as_bytes(), number.as_bytes()];
    let reply = target.ask(&words).map_err(said)?;
    let refused = || format!("the target says '{}'", reply.trim_start_matches("-ERR "));
    if reply == "+OK" { Ok(()) } else { Err(refused()) }
}

impl Giving<'_> {
    /// Sends what clients change, until the target has the slots.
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
            // A target that stalls is only a few commands behind if clients write little. They
            // would wait for as long as it stalls.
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

    /// Whether this is still the present attempt.
    fn is_wanted(&self) -> bool {
        let is_it = |of: &SlotMove| {
            of.id == self.of.id && of.attempt.is_some_and(|of| of.number == self.number)
        };
        self.mover.leading_view().is_some_and(|view| view.topology.moves().any(is_it))
    }

    /// Lets clients wait for the slots, and gives these away if the target has all in time. False
    /// if it has not.
    fn hand_over(&mut self, most: Duration) -> Result<bool, String> {
        let (begun, held) = (Instant::now(), Arc::new(self.of.slots.iter().collect()));
        self.mover.note(self.of.id, |status| status.state = MoveState::Holding);
        self.mover.shared.cluster.hold(Some(&held));
        let is_ready = self.bring_rest(begun + most);
        let ready_ms = begun.elapsed().as_millis();
        let has_moved = if is_ready == Ok(true) { self.decide()? } else { false };
        let decided_ms = begun.elapsed().as_millis();
        if has_moved {
            // Then clients that are sent there are served at once. If it does not answer, they are
            // sent there all the same.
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

    /// Brings all to the target that was done before clients began to wait. False if there is no
    /// time for it.
    fn bring_rest(&mut self, until: Instant) -> Result<bool, String> {
        self.own.begin_to_pass()?;
        while self.own.awaited()? > 0 {
            if Instant::now() > until {
                return Ok(false);
            }
            thread::sleep(NAP);
        }
        // No client changes them while the slots are held.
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

    /// Asks for the end of the attempt. Returns only when that is decided: whether the slots have
    /// moved.
    fn decide(&self) -> Result<bool, String> {
        let (mover, id) = (self.mover, self.of.id);
        let _ = (mover.change)(Entry::MoveEnd { id, number: self.number });
        loop {
            if mover.doors.are_shut() {
                // Clients wait until the node has ended.
                return Err("the node ends".to_owned());
            }
            let Some(view) = mover.shared.cluster.view() else { continue };
            let present = view.topology.moves().find(|of| of.id == id).and_then(|of| of.attempt);
            if present.is_none_or(|present| present.number != self.number) {
                let owner = self.of.slots.iter().next().and_then(|slot| view.topology.owner(slot));
                return Ok(owner != view.topology.primary_of(self.of.from));
            }
            // It may still be decided, unless another attempt begins before.
            let by: NodeId = view.me;
            let _ = (mover.change)(Entry::MoveAttempt { id, number: fastrand::u64(1..), by });
            thread::sleep(LOOK);
        }
    }
}
