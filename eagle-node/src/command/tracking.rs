//! CLIENT TRACKING, CACHING and TRACKINGINFO: select the keys for which a client gets invalidation
//! messages. [`crate::core`] sends them.
//!
//! Error messages match those of Redis 7.2.

use eagle_resp::{Args, Reply};
use eagle_shard::{
    command::args::{integer, is_keyword},
    error::Error,
};

use crate::{
    core::{
        Core,
        call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome},
        connection::Session,
        moves,
        notify::{
            tables::{ClientTracking, TrackingMode},
            tracking::register_reader,
        },
        rpc::report::{CoreReport, ReportPayload},
        users,
    },
    origin::ConnId,
};

pub(super) const TRACKING: NodeHandler = NodeHandler::AllCores { begin, per_core, merge };

const NO_SUCH_CLIENT: &str = "ERR The client ID you want redirect to does not exist";

/// The parsed options of CLIENT TRACKING.
#[derive(Default)]
struct TrackingOptions {
    tracking: ClientTracking,
    /// The client that receives the invalidations, if it is another one.
    redirect: Option<u64>,
}

impl TrackingOptions {
    /// Parses the options, regardless of the client's current tracking state.
    fn parse(args: Args<'_>) -> Result<Self, Error> {
        const TWICE: Error =
            Error::Message("ERR A client can only redirect to a single other client");
        let (mut options, mut at) = (Self::default(), 3);
        let (mut modes, tracking) = (Vec::new(), &mut options.tracking);
        while let Some(arg) = args.get(at) {
            at += match args.get(at + 1) {
                Some(_) if is_keyword(arg, "REDIRECT") && options.redirect.is_some() => {
                    return Err(TWICE);
                }
                Some(id) if is_keyword(arg, "REDIRECT") => {
                    options.redirect = Some(u64::try_from(integer(id)?).unwrap_or(0));
                    2
                }
                Some(prefix) if is_keyword(arg, "PREFIX") => {
                    tracking.prefixes.push(prefix.into());
                    2
                }
                _ if is_keyword(arg, "BCAST") => {
                    modes.push(TrackingMode::Broadcast);
                    1
                }
                _ if is_keyword(arg, "OPTIN") => {
                    modes.push(TrackingMode::OptIn);
                    1
                }
                _ if is_keyword(arg, "OPTOUT") => {
                    modes.push(TrackingMode::OptOut);
                    1
                }
                _ if is_keyword(arg, "NOLOOP") => {
                    tracking.skips_own_changes = true;
                    1
                }
                _ => return Err(Error::Syntax),
            };
        }
        if !is_keyword(&args[2], "ON") {
            return Ok(options);
        }
        let has = |mode| modes.contains(&mode);
        if !has(TrackingMode::Broadcast) && !tracking.prefixes.is_empty() {
            return Err(Error::Message("ERR PREFIX option requires BCAST mode to be enabled"));
        }
        if has(TrackingMode::Broadcast) && (has(TrackingMode::OptIn) || has(TrackingMode::OptOut)) {
            return Err(Error::Message("ERR OPTIN and OPTOUT are not compatible with BCAST"));
        }
        if has(TrackingMode::OptIn) && has(TrackingMode::OptOut) {
            return Err(Error::Message("ERR You can't specify both OPTIN mode and OPTOUT mode"));
        }
        tracking.mode = modes.first().copied().unwrap_or_default();
        Ok(options)
    }

    /// Checks that the client may switch from its current mode to this one.
    fn check_mode_switch(&self, current: Option<&ClientTracking>) -> Result<(), Error> {
        const BROADCAST: Error = Error::Message(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and \
             then re-enabling it with a different mode.",
        );
        const OPTIONS: Error = Error::Message(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and \
             then re-enabling it with a different mode.",
        );
        let Some(current) = current else { return Ok(()) };
        match (current.mode, self.tracking.mode) {
            (old, new) if (old == TrackingMode::Broadcast) != (new == TrackingMode::Broadcast) => {
                Err(BROADCAST)
            }
            (TrackingMode::OptIn, TrackingMode::OptOut)
            | (TrackingMode::OptOut, TrackingMode::OptIn) => Err(OPTIONS),
            _ => Ok(()),
        }
    }

    /// Finds two prefixes of which one starts with the other. The flag says whether the client
    /// already has the second.
    fn find_overlap(&self, current: Option<&ClientTracking>) -> Option<(&[u8], Vec<u8>, bool)> {
        let overlap = |one: &[u8], other: &[u8]| one.starts_with(other) || other.starts_with(one);
        for (at, prefix) in self.tracking.prefixes.iter().enumerate() {
            let mut old = current.into_iter().flat_map(|current| current.prefixes.iter());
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

fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let arg = &call.args[2];
    let mut options = TrackingOptions::parse(call.args)?;
    if is_keyword(arg, "OFF") {
        core.disable_tracking(call.session);
        call.reply.ok();
        return Ok(StartOutcome::Replied);
    }
    if !is_keyword(arg, "ON") {
        return Err(Error::Syntax);
    }
    let current = call.session.tracking.as_deref();
    options.check_mode_switch(current)?;
    if let Some((one, other, is_old)) = options.find_overlap(current) {
        let other_is = if is_old { "an existing" } else { "another provided" };
        let line =
            [b"ERR Prefix '", one, b"' overlaps with ", other_is.as_bytes(), b" prefix '", &other]
                .concat();
        let rest = b"'. Prefixes for a single client must not overlap.";
        call.reply.error_bytes(&[&line[..], rest].concat());
        return Ok(StartOutcome::Replied);
    }

    let is_broadcast = options.tracking.mode == TrackingMode::Broadcast;
    if is_broadcast && (current.is_none() || options.redirect.is_some()) {
        // Tells all cores that this one has gained a `BCAST` client; `false` takes that back.
        core.announce_bcast_client(true);
    }
    users::start_feed(core, call);
    if options.redirect.is_none() {
        start_tracking(core, call.session, std::mem::take(&mut options.tracking));
        if !is_broadcast {
            call.reply.ok();
            return Ok(StartOutcome::Replied);
        }
    }
    // Each core learns of a BCAST client, or looks up the redirect target.
    Ok(StartOutcome::FanOut)
}

fn start_tracking(core: &mut Core, session: &mut Session, mut tracking: ClientTracking) {
    let has_prefixes =
        session.tracking.as_ref().is_some_and(|current| !current.prefixes.is_empty());
    if tracking.mode == TrackingMode::Broadcast && tracking.prefixes.is_empty() && !has_prefixes {
        tracking.prefixes.push(Box::default());
    }
    if tracking.mode != TrackingMode::Broadcast {
        register_reader(core, session);
    }
    core.enable_tracking(session, tracking);
}

fn per_core(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.refresh_bcast_cores();
    let target_id = TrackingOptions::parse(call.args).ok().and_then(|target_id| target_id.redirect);
    let found =
        core.sessions().find(|session| Some(session.id) == target_id).map(|session| session.conn);
    found.into_iter().for_each(|conn| moves::mark_redirect_target(core, conn));
    // The core that has the redirect target reports its connection ID, as two numbers.
    let target = found.map(|conn| vec![u64::from(conn.index), u64::from(conn.generation)]);
    CoreReport {
        core: core.id(),
        payload: target.map_or(ReportPayload::Done, ReportPayload::Counts),
    }
}

fn merge(core: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let Ok(TrackingOptions { mut tracking, redirect }) = TrackingOptions::parse(call.args) else {
        unreachable!("validated before the fan-out")
    };
    let Some(id) = redirect else { return reply.ok() };
    let target = reports.into_iter().find_map(|report| match report.payload {
        ReportPayload::Counts(target) => {
            Some((report.core, ConnId { index: target[0] as u32, generation: target[1] as u32 }))
        }
        _ => None,
    });
    let is_broadcast = tracking.mode == TrackingMode::Broadcast;
    tracking.redirect = target.map(|target| (id, moves::pins::first_address(core, target)));
    // `begin` has counted one more `BCAST` client. It may have been one before, or be gone by now.
    let mut is_added = false;
    if target.is_some() {
        core.update_session(call.conn, |core, session| {
            is_added = session.tracking.is_none();
            start_tracking(core, session, tracking);
        });
    }
    if is_broadcast && !is_added {
        core.announce_bcast_client(false);
    }
    if target.is_some() { reply.ok() } else { reply.error_line(NO_SUCH_CLIENT) }
}

/// CLIENT CACHING: selects whether the keys of the next command are tracked.
pub(super) fn caching(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    const OFF: Error = Error::Message(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
         OPTOUT mode enabled",
    );
    const YES: Error = Error::Message(
        "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
    );
    const NO: Error = Error::Message(
        "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
    );
    let tracking = call.session.tracking.as_mut().ok_or(OFF)?;
    match &call.args[2] {
        arg if is_keyword(arg, "YES") && tracking.mode != TrackingMode::OptIn => return Err(YES),
        arg if is_keyword(arg, "NO") && tracking.mode != TrackingMode::OptOut => return Err(NO),
        arg if is_keyword(arg, "YES") || is_keyword(arg, "NO") => tracking.has_caching_flag = true,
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
        let mode_flags = |mode_flags: &'static [&'static str]| {
            &mode_flags[..if tracking.has_caching_flag { 2 } else { 1 }]
        };
        flags.extend(match tracking.mode {
            TrackingMode::Read => &[],
            TrackingMode::Broadcast => &["bcast"][..],
            TrackingMode::OptIn => mode_flags(&["optin", "caching-yes"]),
            TrackingMode::OptOut => mode_flags(&["optout", "caching-no"]),
        });
        flags.extend(tracking.skips_own_changes.then_some("noloop"));
        flags.extend(tracking.is_redirect_broken.then_some("broken_redirect"));
    }
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(call.session.tracking_redirect_id());
    reply.bulk(b"prefixes");
    let prefixes = tracking.map_or(&[][..], |tracking| &tracking.prefixes);
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    fn invalidation(keys: &[&str]) -> String {
        let keys: String = keys.iter().map(|key| format!("${}\r\n{key}\r\n", key.len())).collect();
        format!(">2\r\n$10\r\ninvalidate\r\n*{}\r\n{keys}", keys.matches('$').count())
    }

    const INVALIDATE_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

    #[test]
    fn cached_keys_are_invalidated_from_any_core() {
        // Keys on both cores are changed by commands, expiry and a flush. Each cached key is
        // invalidated once.
        let mut fixture = TestNode::new(2, Config::default());
        let (reader, writer) = (fixture.connect(0), fixture.connect(1));
        fixture.call(reader, "HELLO 3");
        assert_eq!(fixture.call(reader, "CLIENT TRACKING ON"), "+OK\r\n");
        for key in ["a", "b", "c", "d"] {
            fixture.call(writer, &format!("SET {key} 1 PX 1000"));
            assert_eq!(fixture.call(reader, &format!("GET {key}")), "$1\r\n1\r\n");
        }
        fixture.call(writer, "SET a 2");
        fixture.call(writer, "SET a 3");
        assert_eq!(fixture.read(reader), invalidation(&["a"]));
        fixture.call(writer, "RENAME b c");
        let both = fixture.read(reader);
        assert!(
            both.contains(&invalidation(&["b"]))
                && both.contains(&invalidation(&["c"]))
                && both.len() == 2 * invalidation(&["b"]).len()
        );
        fixture.advance(2000);
        fixture.tick();
        assert_eq!(fixture.read(reader), invalidation(&["d"]));
        fixture.call(reader, "MGET a b");
        assert!(
            fixture
                .call(writer, "INFO stats")
                .contains("tracking_total_keys:2\r\ntracking_total_items:2\r\n")
        );
        fixture.call(writer, "FLUSHDB");
        assert_eq!(fixture.read(reader), INVALIDATE_ALL);
        fixture.call(reader, "GET a");
        fixture.call(reader, "CLIENT TRACKING OFF");
        fixture.call(writer, "SET a 1");
        assert_eq!(fixture.read(reader), "");
    }

    #[test]
    fn bcast_invalidates_keys_that_were_never_read() {
        // Each key is invalidated once per turn. NOLOOP skips the client's own changes. `INFO`
        // counts a prefix once even if clients on both cores use it.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other, writer) = (fixture.connect(0), fixture.connect(1), fixture.connect(1));
        for client in [one, other] {
            fixture.call(client, "HELLO 3");
            assert_eq!(
                fixture.call(client, "CLIENT TRACKING ON BCAST PREFIX user: NOLOOP"),
                "+OK\r\n"
            );
        }
        assert!(fixture.call(writer, "INFO stats").contains("tracking_total_prefixes:1\r\n"));
        fixture.call(writer, "SET user:1 v");
        fixture.call(writer, "SET other v");
        assert_eq!(
            [fixture.read(one), fixture.read(other)],
            [invalidation(&["user:1"]), invalidation(&["user:1"])]
        );
        assert_eq!(fixture.call(one, "SET user:2 v"), "+OK\r\n");
        assert_eq!(
            [fixture.read(one), fixture.read(other)],
            [String::new(), invalidation(&["user:2"])]
        );
        assert_eq!(fixture.call(one, "CLIENT TRACKING OFF"), "+OK\r\n");
        fixture.break_connection(other);
        assert!(fixture.call(writer, "INFO").contains("tracking_clients:0\r\n"));
        assert!(fixture.call(writer, "INFO stats").contains("tracking_total_prefixes:0\r\n"));
    }

    #[test]
    fn invalidations_are_redirected_until_the_target_disconnects() {
        // A RESP2 target gets a pub/sub message. Once it disconnects, the tracking client is
        // notified that the redirect is broken.
        let mut fixture = TestNode::new(2, Config::default());
        let (reader, subscriber, writer) =
            (fixture.connect(0), fixture.connect(1), fixture.connect(0));
        fixture.call(reader, "HELLO 3");
        let id = fixture.call(subscriber, "CLIENT ID").trim_matches([':', '\r', '\n']).to_owned();
        fixture.call(subscriber, "SUBSCRIBE __redis__:invalidate");
        assert!(
            fixture
                .call(reader, "CLIENT TRACKING ON REDIRECT 999")
                .starts_with("-ERR The client ID")
        );
        assert_eq!(fixture.call(reader, "CLIENT GETREDIR"), ":-1\r\n");
        assert_eq!(fixture.call(reader, &format!("CLIENT TRACKING ON REDIRECT {id}")), "+OK\r\n");
        assert_eq!(fixture.call(reader, "CLIENT GETREDIR"), format!(":{id}\r\n"));
        fixture.call(reader, "GET a");
        fixture.call(writer, "SET a 1");
        let message = "*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n";
        assert_eq!(
            [fixture.read(subscriber), fixture.read(reader)],
            [message.to_owned(), String::new()]
        );
        fixture.break_connection(subscriber);
        fixture.call(reader, "GET a");
        fixture.call(writer, "SET a 1");
        assert_eq!(
            fixture.read(reader),
            format!(">2\r\n$21\r\ntracking-redir-broken\r\n:{id}\r\n")
        );
        assert!(fixture.call(writer, "CLIENT LIST").contains(" flags=tR "));
    }

    #[test]
    fn client_caching_applies_to_one_command_or_transaction() {
        // With OPTIN, only keys read after CLIENT CACHING YES are invalidated.
        let mut fixture = TestNode::new(2, Config::default());
        let (reader, writer) = (fixture.connect(0), fixture.connect(1));
        fixture.call(reader, "HELLO 3");
        fixture.call(reader, "CLIENT TRACKING ON OPTIN");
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
            fixture.call(reader, request);
        }
        fixture.call(reader, "GET e");
        for key in ["a", "b", "c", "d", "e"] {
            fixture.call(writer, &format!("SET {key} 1"));
        }
        assert_eq!(fixture.read(reader), invalidation(&["b"]) + &invalidation(&["d"]));
    }

    #[test]
    fn each_bcast_client_gets_the_keys_of_its_own_prefixes() {
        // The prefixes are nested or shared, and the clients close one after the other.
        let mut fixture = TestNode::new(2, Config::default());
        let (writer, long) = (fixture.connect(0), "a".repeat(70));
        let mut clients = Vec::new();
        for (at, prefix) in ["a", "ab", "a", "b", "ab", &long, ""].into_iter().enumerate() {
            let client = fixture.connect(at % 2);
            fixture.call(client, "HELLO 3");
            for _ in 0..2 {
                fixture.call(client, &format!("CLIENT TRACKING ON BCAST PREFIX {prefix}"));
            }
            clients.push((client, prefix));
        }
        while let Some((closed, _)) = clients.last().copied() {
            for key in ["", "a", "abc", "ba", "c", &long[1..], &long] {
                fixture.call(writer, &format!("SET {key} 1"));
                for (client, prefix) in &clients {
                    let expected = key.starts_with(prefix).then(|| invalidation(&[key]));
                    assert_eq!(fixture.read(*client), expected.unwrap_or_default(), "{prefix}");
                }
            }
            fixture.break_connection(closed);
            clients.pop();
        }
        assert!(fixture.call(writer, "INFO stats").contains("tracking_total_prefixes:0\r\n"));
    }

    #[test]
    fn a_bcast_client_that_closes_while_it_redirects_is_subtracted_once() {
        // Otherwise its core would count no such client, and the other one would get nothing.
        let mut fixture = TestNode::new(2, Config::default());
        let [closed, other, writer] = [0, 0, 1].map(|core| fixture.connect(core));
        for client in [closed, other] {
            fixture.call(client, "HELLO 3");
            fixture.call(client, "CLIENT TRACKING ON BCAST");
        }
        fixture.call_nowait(closed, "CLIENT TRACKING ON BCAST REDIRECT 999");
        fixture.break_connection(closed);
        fixture.call(writer, "SET a 1");
        assert_eq!(fixture.read(other), invalidation(&["a"]));
    }

    #[test]
    fn closed_clients_leave_the_tracking_table() {
        // Their keys never change. The open client keeps its entries, even while tracking is off.
        let mut fixture = TestNode::new(2, Config::default());
        let [open, writer] = [0, 1].map(|core| fixture.connect(core));
        for request in ["HELLO 3", "CLIENT TRACKING ON", "MGET a b", "CLIENT TRACKING OFF"] {
            fixture.call(open, request);
        }
        for (at, last) in ["PING", "CLIENT TRACKING OFF", "RESET"].into_iter().enumerate() {
            let client = fixture.connect(at % 2);
            for request in ["CLIENT TRACKING ON", "MGET a b c d e f", last] {
                fixture.call(client, request);
            }
            fixture.break_connection(client);
            fixture.tick();
            let stats = fixture.call(writer, "INFO stats");
            assert!(
                stats.contains("tracking_total_keys:2\r\ntracking_total_items:2\r\n"),
                "{last}"
            );
        }
        fixture.call(open, "CLIENT TRACKING ON");
        fixture.call(writer, "SET a 1");
        assert_eq!(fixture.read(open), invalidation(&["a"]));
    }

    #[test]
    fn the_tracking_table_is_bounded() {
        // Keys above the limit are invalidated although they did not change.
        let config =
            Config::default().with_changes(&[(b"tracking-table-max-keys", b"10")], true).unwrap();
        let mut fixture = TestNode::new(2, config);
        let reader = fixture.connect(0);
        fixture.call(reader, "HELLO 3");
        fixture.call(reader, "CLIENT TRACKING ON");
        let output: String =
            (0..100).map(|key| fixture.call(reader, &format!("GET {key}"))).collect();
        assert_eq!(output.matches("invalidate").count(), 90);
        assert!(fixture.call(reader, "INFO stats").contains("tracking_total_keys:10\r\n"));
    }
}
