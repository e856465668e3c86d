//! CLIENT TRACKING, CACHING and TRACKINGINFO: select the keys for which a client gets invalidation
//! messages. [`crate::core`] sends them.
//!
//! Error messages follow Redis 7.2 (`networking.c`, `tracking.c`).

use eagle_resp::{Args, Reply};
use eagle_shard::{
    command::args::{integer, is},
    error::Error,
};

use crate::{
    core::{
        Core,
        call::{Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, refuse},
        connection::Session,
        notify::tracking::{Mode, Tracking},
    },
    origin::ConnId,
};

pub(super) const TRACKING: NodeRun = NodeRun::Every { begin, each, merge };

const NO_SUCH_CLIENT: &str = "ERR The client ID you want redirect to does not exist";

/// The parsed options of CLIENT TRACKING.
#[derive(Default)]
struct TrackingOptions {
    tracking: Tracking,
    /// The client that receives the invalidations, if it is another one.
    redirect: Option<u64>,
}

impl TrackingOptions {
    /// Parses the options, regardless of the client's current tracking state.
    fn parse(args: Args<'_>) -> Result<Self, Error> {
        const TWICE: Error = Error::Line("ERR A client can only redirect to a single other client");
        let (mut wanted, mut at) = (Self::default(), 3);
        let (mut modes, tracking) = (Vec::new(), &mut wanted.tracking);
        while let Some(word) = args.get(at) {
            at += match args.get(at + 1) {
                Some(_) if is(word, "REDIRECT") && wanted.redirect.is_some() => return Err(TWICE),
                Some(id) if is(word, "REDIRECT") => {
                    wanted.redirect = Some(u64::try_from(integer(id)?).unwrap_or(0));
                    2
                }
                Some(prefix) if is(word, "PREFIX") => {
                    tracking.prefixes.push(prefix.into());
                    2
                }
                _ if is(word, "BCAST") => {
                    modes.push(Mode::Broadcast);
                    1
                }
                _ if is(word, "OPTIN") => {
                    modes.push(Mode::OptIn);
                    1
                }
                _ if is(word, "OPTOUT") => {
                    modes.push(Mode::OptOut);
                    1
                }
                _ if is(word, "NOLOOP") => {
                    tracking.skips_own = true;
                    1
                }
                _ => return Err(Error::Syntax),
            };
        }
        if !is(&args[2], "ON") {
            return Ok(wanted);
        }
        let has = |mode| modes.contains(&mode);
        if !has(Mode::Broadcast) && !tracking.prefixes.is_empty() {
            return Err(Error::Line("ERR PREFIX option requires BCAST mode to be enabled"));
        }
        if has(Mode::Broadcast) && (has(Mode::OptIn) || has(Mode::OptOut)) {
            return Err(Error::Line("ERR OPTIN and OPTOUT are not compatible with BCAST"));
        }
        if has(Mode::OptIn) && has(Mode::OptOut) {
            return Err(Error::Line("ERR You can't specify both OPTIN mode and OPTOUT mode"));
        }
        tracking.mode = modes.first().copied().unwrap_or_default();
        Ok(wanted)
    }

    /// Checks that the client may switch from its current mode to this one.
    fn check(&self, now: Option<&Tracking>) -> Result<(), Error> {
        const BROADCAST: Error = Error::Line(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and \
             then re-enabling it with a different mode.",
        );
        const OPTIONS: Error = Error::Line(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and \
             then re-enabling it with a different mode.",
        );
        let Some(now) = now else { return Ok(()) };
        match (now.mode, self.tracking.mode) {
            (old, new) if (old == Mode::Broadcast) != (new == Mode::Broadcast) => Err(BROADCAST),
            (Mode::OptIn, Mode::OptOut) | (Mode::OptOut, Mode::OptIn) => Err(OPTIONS),
            _ => Ok(()),
        }
    }

    /// Finds two prefixes of which one starts with the other. The flag says whether the client
    /// already has the second.
    fn collision(&self, now: Option<&Tracking>) -> Option<(&[u8], Vec<u8>, bool)> {
        let overlap = |one: &[u8], other: &[u8]| one.starts_with(other) || other.starts_with(one);
        for (at, prefix) in self.tracking.prefixes.iter().enumerate() {
            let mut old = now.into_iter().flat_map(|now| now.prefixes.iter());
            if let Some(old) = old.find(|old| *old != prefix && overlap(prefix, old)) {
                return Some((prefix, old.to_vec(), true));
            }
            if let Some(other) =
                self.tracking.prefixes[at + 1..].iter().find(|other| overlap(prefix, other))
            {
                return Some((prefix, other.to_vec(), false));
            }
        }
        None
    }
}

fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let word = &call.args[2];
    let mut wanted = TrackingOptions::parse(call.args)?;
    if is(word, "OFF") {
        core.untrack(call.session);
        call.reply.ok();
        return Ok(Begin::Replied);
    }
    if !is(word, "ON") {
        return Err(Error::Syntax);
    }
    let now = call.session.tracking.as_deref();
    wanted.check(now)?;
    if let Some((one, other, is_old)) = wanted.collision(now) {
        let other_is = if is_old { "an existing" } else { "another provided" };
        let line =
            [b"ERR Prefix '", one, b"' overlaps with ", other_is.as_bytes(), b" prefix '", &other]
                .concat();
        let rest = b"'. Prefixes for a single client must not overlap.";
        refuse(core, call, &[&line[..], rest].concat());
        return Ok(Begin::Replied);
    }
    let is_broadcast = wanted.tracking.mode == Mode::Broadcast;
    if is_broadcast && now.is_none() {
        core.announce_tracker(true);
    }
    if wanted.redirect.is_none() {
        start(core, call.session, std::mem::take(&mut wanted.tracking));
        if !is_broadcast {
            call.reply.ok();
            return Ok(Begin::Replied);
        }
    }
    // Each core learns of a BCAST client, or looks up the redirect target.
    Ok(Begin::FanOut)
}

fn start(core: &mut Core, session: &mut Session, mut tracking: Tracking) {
    let has_prefixes = session.tracking.as_ref().is_some_and(|now| !now.prefixes.is_empty());
    if tracking.mode == Mode::Broadcast && tracking.prefixes.is_empty() && !has_prefixes {
        tracking.prefixes.push(Box::default());
    }
    core.track(session, tracking);
}

fn each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.look_for_trackers();
    let wanted = TrackingOptions::parse(call.args).ok().and_then(|wanted| wanted.redirect);
    let found =
        core.sessions().find(|session| Some(session.id) == wanted).map(|session| session.conn);
    let place = found.map(|conn| vec![u64::from(conn.index), u64::from(conn.generation)]);
    CoreReport { core: core.id(), part: place.map_or(Report::Done, Report::Counts) }
}

fn merge(core: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let Ok(TrackingOptions { mut tracking, redirect }) = TrackingOptions::parse(call.args) else {
        unreachable!("validated before the fan-out")
    };
    let Some(id) = redirect else { return reply.ok() };
    let place = reports.into_iter().find_map(|report| match report.part {
        Report::Counts(place) => {
            Some((report.core, ConnId { index: place[0] as u32, generation: place[1] as u32 }))
        }
        _ => None,
    });
    let is_broadcast = tracking.mode == Mode::Broadcast;
    tracking.redirect = place.map(|place| (id, place));
    let is_done = core.change_session(call.conn, |core, session| {
        let is_new = session.tracking.is_none();
        if place.is_some() {
            start(core, session, tracking);
        } else if is_broadcast && is_new {
            core.announce_tracker(false);
        }
    });
    if !is_done && is_broadcast {
        core.announce_tracker(false);
    }
    if place.is_some() { reply.ok() } else { reply.error_line(NO_SUCH_CLIENT) }
}

/// CLIENT CACHING: selects whether the keys of the next command are tracked.
pub(super) fn caching(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    const OFF: Error = Error::Line(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
         OPTOUT mode enabled",
    );
    const YES: Error =
        Error::Line("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.");
    const NO: Error =
        Error::Line("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.");
    let tracking = call.session.tracking.as_mut().ok_or(OFF)?;
    match &call.args[2] {
        word if is(word, "YES") && tracking.mode != Mode::OptIn => return Err(YES),
        word if is(word, "NO") && tracking.mode != Mode::OptOut => return Err(NO),
        word if is(word, "YES") || is(word, "NO") => tracking.is_said = true,
        _ => return Err(Error::Syntax),
    }
    call.reply.ok();
    Ok(())
}

/// CLIENT TRACKINGINFO: reports the client's tracking settings.
pub(super) fn info(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (tracking, reply) = (call.session.tracking.as_deref(), &mut call.reply);
    let mut flags = vec![if tracking.is_some() { "on" } else { "off" }];
    if let Some(tracking) = tracking {
        let said = |said: &'static [&'static str]| &said[..if tracking.is_said { 2 } else { 1 }];
        flags.extend(match tracking.mode {
            Mode::Read => &[],
            Mode::Broadcast => &["bcast"][..],
            Mode::OptIn => said(&["optin", "caching-yes"]),
            Mode::OptOut => said(&["optout", "caching-no"]),
        });
        flags.extend(tracking.skips_own.then_some("noloop"));
        flags.extend(tracking.is_lost.then_some("broken_redirect"));
    }
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(call.session.redirected_to());
    reply.bulk(b"prefixes");
    let prefixes = tracking.map_or(&[][..], |tracking| &tracking.prefixes);
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::trial::Trial;
    use crate::config::Config;

    fn stale(keys: &[&str]) -> String {
        let keys: String = keys.iter().map(|key| format!("${}\r\n{key}\r\n", key.len())).collect();
        format!(">2\r\n$10\r\ninvalidate\r\n*{}\r\n{keys}", keys.matches('$').count())
    }

    const ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

    #[test]
    fn copies_are_called_back_from_whichever_core() {
        // Keys on both cores are changed by commands, expiry and a flush. Each cached key is
        // invalidated once.
        let mut trial = Trial::new(2, Config::default());
        let (reader, writer) = (trial.connect(0), trial.connect(1));
        trial.ask(reader, "HELLO 3");
        assert_eq!(trial.ask(reader, "CLIENT TRACKING ON"), "+OK\r\n");
        for key in ["a", "b", "c", "d"] {
            trial.ask(writer, &format!("SET {key} 1 PX 1000"));
            assert_eq!(trial.ask(reader, &format!("GET {key}")), "$1\r\n1\r\n");
        }
        trial.ask(writer, "SET a 2");
        trial.ask(writer, "SET a 3");
        assert_eq!(trial.read(reader), stale(&["a"]));
        trial.ask(writer, "RENAME b c");
        let both = trial.read(reader);
        assert!(
            both.contains(&stale(&["b"]))
                && both.contains(&stale(&["c"]))
                && both.len() == 2 * stale(&["b"]).len()
        );
        trial.advance(2000);
        trial.tick();
        assert_eq!(trial.read(reader), stale(&["d"]));
        trial.ask(reader, "MGET a b");
        assert!(
            trial
                .ask(writer, "INFO stats")
                .contains("tracking_total_keys:2\r\ntracking_total_items:2\r\n")
        );
        trial.ask(writer, "FLUSHDB");
        assert_eq!(trial.read(reader), ALL);
        trial.ask(reader, "GET a");
        trial.ask(reader, "CLIENT TRACKING OFF");
        trial.ask(writer, "SET a 1");
        assert_eq!(trial.read(reader), "");
    }

    #[test]
    fn prefixes_call_back_what_was_never_read() {
        // Each key is invalidated once per turn. NOLOOP skips the client's own changes. `INFO`
        // counts a prefix once even if clients on both cores use it.
        let mut trial = Trial::new(2, Config::default());
        let (one, other, writer) = (trial.connect(0), trial.connect(1), trial.connect(1));
        for client in [one, other] {
            trial.ask(client, "HELLO 3");
            assert_eq!(
                trial.ask(client, "CLIENT TRACKING ON BCAST PREFIX user: NOLOOP"),
                "+OK\r\n"
            );
        }
        assert!(trial.ask(writer, "INFO stats").contains("tracking_total_prefixes:1\r\n"));
        trial.ask(writer, "SET user:1 v");
        trial.ask(writer, "SET other v");
        assert_eq!([trial.read(one), trial.read(other)], [stale(&["user:1"]), stale(&["user:1"])]);
        assert_eq!(trial.ask(one, "SET user:2 v"), "+OK\r\n");
        assert_eq!([trial.read(one), trial.read(other)], [String::new(), stale(&["user:2"])]);
        assert_eq!(trial.ask(one, "CLIENT TRACKING OFF"), "+OK\r\n");
        trial.vanish(other);
        assert!(trial.ask(writer, "INFO").contains("tracking_clients:0\r\n"));
        assert!(trial.ask(writer, "INFO stats").contains("tracking_total_prefixes:0\r\n"));
    }

    #[test]
    fn another_client_is_told_until_it_leaves() {
        // A RESP2 target gets a pub/sub message. Once it disconnects, the tracking client is
        // notified that the redirect is broken.
        let mut trial = Trial::new(2, Config::default());
        let (reader, listener, writer) = (trial.connect(0), trial.connect(1), trial.connect(0));
        trial.ask(reader, "HELLO 3");
        let id = trial.ask(listener, "CLIENT ID").trim_matches([':', '\r', '\n']).to_owned();
        trial.ask(listener, "SUBSCRIBE __redis__:invalidate");
        assert!(
            trial.ask(reader, "CLIENT TRACKING ON REDIRECT 999").starts_with("-ERR The client ID")
        );
        assert_eq!(trial.ask(reader, "CLIENT GETREDIR"), ":-1\r\n");
        assert_eq!(trial.ask(reader, &format!("CLIENT TRACKING ON REDIRECT {id}")), "+OK\r\n");
        assert_eq!(trial.ask(reader, "CLIENT GETREDIR"), format!(":{id}\r\n"));
        trial.ask(reader, "GET a");
        trial.ask(writer, "SET a 1");
        let message = "*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n";
        assert_eq!([trial.read(listener), trial.read(reader)], [message.to_owned(), String::new()]);
        trial.vanish(listener);
        trial.ask(reader, "GET a");
        trial.ask(writer, "SET a 1");
        assert_eq!(trial.read(reader), format!(">2\r\n$21\r\ntracking-redir-broken\r\n:{id}\r\n"));
        assert!(trial.ask(writer, "CLIENT LIST").contains(" flags=tR "));
    }

    #[test]
    fn what_is_said_holds_for_a_command_or_a_transaction() {
        // With OPTIN, only keys read after CLIENT CACHING YES are invalidated.
        let mut trial = Trial::new(2, Config::default());
        let (reader, writer) = (trial.connect(0), trial.connect(1));
        trial.ask(reader, "HELLO 3");
        trial.ask(reader, "CLIENT TRACKING ON OPTIN");
        for request in [
            "GET a",
            "CLIENT CACHING YES",
            "GET b",
            "GET c",
            "CLIENT CACHING YES",
            "MULTI",
            "GET d",
            "EXEC",
        ] {
            trial.ask(reader, request);
        }
        trial.ask(reader, "GET e");
        for key in ["a", "b", "c", "d", "e"] {
            trial.ask(writer, &format!("SET {key} 1"));
        }
        assert_eq!(trial.read(reader), stale(&["b"]) + &stale(&["d"]));
    }

    #[test]
    fn the_table_has_its_limit() {
        // Keys above the limit are invalidated although they did not change.
        let config = Config::default().with(&[(b"tracking-table-max-keys", b"10")], true).unwrap();
        let mut trial = Trial::new(2, config);
        let reader = trial.connect(0);
        trial.ask(reader, "HELLO 3");
        trial.ask(reader, "CLIENT TRACKING ON");
        let heard: String = (0..100).map(|key| trial.ask(reader, &format!("GET {key}"))).collect();
        assert_eq!(heard.matches("invalidate").count(), 90);
        assert!(trial.ask(reader, "INFO stats").contains("tracking_total_keys:10\r\n"));
    }
}
