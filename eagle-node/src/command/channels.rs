//! Pub/sub commands: the SUBSCRIBE family, PUBLISH and PUBSUB. The implementation is in
//! [`crate::core`].

use std::collections::BTreeSet;

use eagle_resp::{Protocol, Reply};
use eagle_shard::{error::Error, glob};

use crate::core::{
    Core,
    call::{
        Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, help as write_help,
        refuse_count,
    },
    notify::pubsub::Family,
};

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("psubscribe", NodeRun::Here(psubscribe)),
    ("publish", NodeRun::Every { begin: publish, each: publish_each, merge: sum }),
    ("pubsub|channels", NodeRun::Every { begin: begin_names, each: channels_each, merge: names }),
    ("pubsub|help", NodeRun::Here(help)),
    ("pubsub|numpat", NodeRun::Every { begin, each: patterns_each, merge: count_names }),
    ("pubsub|numsub", NodeRun::Every { begin, each: counts_each, merge: counts }),
    (
        "pubsub|shardchannels",
        NodeRun::Every { begin: begin_names, each: shard_channels_each, merge: names },
    ),
    ("pubsub|shardnumsub", NodeRun::Every { begin, each: shard_counts_each, merge: counts }),
    ("punsubscribe", NodeRun::Here(punsubscribe)),
    ("spublish", NodeRun::Every { begin: spublish, each: spublish_each, merge: sum }),
    ("ssubscribe", NodeRun::Here(ssubscribe)),
    ("subscribe", NodeRun::Here(subscribe)),
    ("sunsubscribe", NodeRun::Here(sunsubscribe)),
    ("unsubscribe", NodeRun::Here(unsubscribe)),
];

const HELP: &[&str] = &[
    "CHANNELS [<pattern>]",
    "    Return the currently active channels matching a <pattern> (default: '*').",
    "NUMPAT",
    "    Return number of subscriptions to patterns.",
    "NUMSUB [<channel> ...]",
    "    Return the number of subscribers for the specified channels, excluding",
    "    pattern subscriptions(default: no channels).",
    "SHARDCHANNELS [<pattern>]",
    "    Return the currently active shard level channels matching a <pattern> (default: '*').",
    "SHARDNUMSUB [<shardchannel> ...]",
    "    Return the number of subscribers for the specified shard level channel(s)",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("PUBSUB", HELP, &mut call.reply);
    Ok(())
}

fn begin(_: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    Ok(Begin::FanOut)
}

/// The subcommands that list channels take at most one pattern.
fn begin_names(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if call.args.len() > 3 {
        refuse_count(core, call, "PUBSUB");
        return Ok(Begin::Replied);
    }
    Ok(Begin::FanOut)
}

/// Sends a message only to cores with subscribers. If all subscribers are on this core, it is
/// delivered at once, unless it would overtake earlier requests of the client that are still in
/// flight.
fn pass_on(core: &mut Core, call: &mut NodeCall<'_>, family: Family) -> Result<Begin, Error> {
    let cores = core.listening_cores().to_vec();
    let is_next = !call.session.awaits_replies() && !call.session.listens();
    let is_local = cores.is_empty() || is_next && cores == [core.id()];
    if !is_local && !cores.iter().all(|to| core.has_credit(*to, call.session)) {
        return Ok(Begin::Wait);
    }
    let (channel, message) = (&call.args[1], &call.args[2]);
    if !core.config().cluster.is_enabled {
        // In a cluster, other nodes receive the message by a different path.
        let words = [call.spec.name.as_bytes(), channel, message];
        let transaction = call.session.keys_are_locked().then_some(call.session.conn);
        core.propagate_command(transaction, &words);
    }
    if family == Family::Channel {
        core.broadcast(call.session, channel, message);
    }
    if is_local {
        let count =
            if cores.is_empty() { 0 } else { core.deliver(family, &call.args[1], &call.args[2]) };
        call.reply.integer(count as i64);
        return Ok(Begin::Replied);
    }
    Ok(Begin::Request(cores))
}

fn publish(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    pass_on(core, call, Family::Channel)
}

fn spublish(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    pass_on(core, call, Family::Shard)
}

/// Confirms a subscribe or unsubscribe with the client's subscription count. Shard channels are
/// counted separately. Like messages, this is sent even if replies are off (`CLIENT REPLY`).
fn tell(call: &mut NodeCall<'_>, family: Family, name: Option<&[u8]>) {
    let count = match family {
        Family::Shard => call.session.subscribed(family),
        _ => call.session.subscribed(Family::Channel) + call.session.subscribed(Family::Pattern),
    };
    let kind = call.spec.name.as_bytes();
    let write = |reply: &mut Reply<'_>| {
        reply.push(3);
        reply.bulk(kind);
        match name {
            Some(name) => reply.bulk(name),
            None => reply.null(),
        }
        reply.integer(count as i64);
    };
    if call.session.wants_no_reply() {
        let mut unasked = Vec::new();
        write(&mut Reply::new(&mut unasked, call.reply.protocol));
        call.session.tell(&unasked);
    } else {
        write(&mut call.reply);
    }
}

fn begin_to_listen(core: &mut Core, call: &mut NodeCall<'_>, family: Family) {
    for name in call.args.from(1) {
        core.subscribe(call.session, family, name);
        tell(call, family, Some(name));
    }
}

fn end_to_listen(core: &mut Core, call: &mut NodeCall<'_>, family: Family) {
    for name in call.args.from(1) {
        core.unsubscribe(call.session, family, name);
        tell(call, family, Some(name));
    }
    if call.args.len() > 1 {
        return;
    }
    let all = call.session.subscriptions.as_ref();
    let all: Vec<_> = all.map_or_else(Vec::new, |own| own.names(family).cloned().collect());
    for name in &all {
        core.unsubscribe(call.session, family, name);
        tell(call, family, Some(name));
    }
    if all.is_empty() {
        tell(call, family, None);
    }
}

fn subscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    begin_to_listen(core, call, Family::Channel);
    Ok(())
}

fn psubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    begin_to_listen(core, call, Family::Pattern);
    Ok(())
}

fn ssubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if call.session.keys_are_locked() {
        return Err(Error::Line("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client"));
    }
    begin_to_listen(core, call, Family::Shard);
    Ok(())
}

fn unsubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    end_to_listen(core, call, Family::Channel);
    Ok(())
}

fn punsubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    end_to_listen(core, call, Family::Pattern);
    Ok(())
}

fn sunsubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    end_to_listen(core, call, Family::Shard);
    Ok(())
}

fn report(core: &Core, part: Report) -> CoreReport {
    CoreReport { core: core.id(), part }
}

fn publish_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let count = core.deliver(Family::Channel, &call.args[1], &call.args[2]);
    report(core, Report::Counts(vec![count]))
}

fn spublish_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let count = core.deliver(Family::Shard, &call.args[1], &call.args[2]);
    report(core, Report::Counts(vec![count]))
}

fn names_of(core: &Core, call: &CoreCall<'_>, family: Family) -> CoreReport {
    let is_wanted = |name: &[u8]| {
        call.args.get(2).is_none_or(|pattern| glob::matches(pattern, name, glob::Case::Sensitive))
    };
    let names =
        core.channels().names(family).filter(|name| is_wanted(name)).map(|name| name.to_vec());
    report(core, Report::Names(names.collect()))
}

fn channels_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    names_of(core, call, Family::Channel)
}

fn shard_channels_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    names_of(core, call, Family::Shard)
}

fn patterns_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    names_of(core, call, Family::Pattern)
}

fn counts_of(core: &Core, call: &CoreCall<'_>, family: Family) -> CoreReport {
    let counts = call.args.from(2).iter().map(|name| core.channels().count(family, name));
    report(core, Report::Counts(counts.collect()))
}

fn counts_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    counts_of(core, call, Family::Channel)
}

fn shard_counts_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    counts_of(core, call, Family::Shard)
}

/// Sums the counts of all cores, element by element.
fn sums(reports: Vec<CoreReport>, len: usize) -> Vec<u64> {
    let mut sums = vec![0; len];
    for report in reports {
        let Report::Counts(counts) = report.part else { unreachable!("expected counts") };
        sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
    }
    sums
}

/// The union of the names that the cores reported.
fn all_names(reports: Vec<CoreReport>) -> BTreeSet<Vec<u8>> {
    let names = |report: CoreReport| match report.part {
        Report::Names(names) => names,
        _ => unreachable!("expected names"),
    };
    reports.into_iter().flat_map(names).collect()
}

fn sum(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.integer(sums(reports, 1)[0] as i64);
}

fn names(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let names = all_names(reports);
    reply.array(names.len());
    names.iter().for_each(|name| reply.bulk(name));
}

fn count_names(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.integer(all_names(reports).len() as i64);
}

fn counts(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let names = call.args.from(2);
    let sums = sums(reports, names.len());
    reply.array(2 * names.len());
    for (name, sum) in names.iter().zip(sums) {
        reply.bulk(name);
        reply.integer(sum as i64);
    }
}

/// Replies to PING from a subscribed RESP2 client, which could not otherwise distinguish the reply
/// from a message.
pub(super) fn pong(call: &mut NodeCall<'_>) -> bool {
    let is_listening = call.session.listens() && call.session.protocol == Protocol::Resp2;
    if is_listening {
        call.reply.array(2);
        call.reply.bulk(b"pong");
        call.reply.bulk(call.args.get(1).unwrap_or_default());
    }
    is_listening
}

#[cfg(test)]
mod tests {
    use super::super::trial::Trial;
    use crate::config::Config;

    #[test]
    fn replies_are_those_of_redis() {
        // Recorded from Valkey 8.1.8. Messages that the client published itself arrive after the
        // reply.
        for cores in 1..4 {
            let mut trial = Trial::new(cores, Config::default());
            let client = trial.connect(0);
            for (request, reply) in [
                ("UNSUBSCRIBE", "*3 $11 unsubscribe $-1 :0"),
                ("SUNSUBSCRIBE", "*3 $12 sunsubscribe $-1 :0"),
                ("UNSUBSCRIBE a b", "*3 $11 unsubscribe $1 a :0 *3 $11 unsubscribe $1 b :0"),
                (
                    "SUBSCRIBE a b a",
                    "*3 $9 subscribe $1 a :1 *3 $9 subscribe $1 b :2 *3 $9 subscribe $1 a :2",
                ),
                ("PSUBSCRIBE x*", "*3 $10 psubscribe $2 x* :3"),
                ("SSUBSCRIBE s", "*3 $10 ssubscribe $1 s :1"),
                (
                    "GET a",
                    "-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / \
                     QUIT / RESET are allowed in this context",
                ),
                ("PING", "*2 $4 pong $0 "),
                ("PING hi", "*2 $4 pong $2 hi"),
                ("SUNSUBSCRIBE", "*3 $12 sunsubscribe $1 s :0"),
                ("UNSUBSCRIBE a", "*3 $11 unsubscribe $1 a :2"),
                ("PUNSUBSCRIBE", "*3 $12 punsubscribe $2 x* :1"),
                ("UNSUBSCRIBE", "*3 $11 unsubscribe $1 b :0"),
                ("GET a", "$-1"),
                ("PUBLISH a 1", ":0"),
                ("SUBSCRIBE a", "*3 $9 subscribe $1 a :1"),
                ("RESET", "+RESET"),
                ("PUBSUB NUMSUB a", "*2 $1 a :0"),
            ] {
                let said = trial.ask(client, request).replace("\r\n", " ");
                assert_eq!(said, format!("{reply} "), "{request} on {cores}");
            }
            trial.ask(client, "HELLO 3");
            for (request, reply) in [
                ("SUBSCRIBE a", ">3 $9 subscribe $1 a :1"),
                ("PSUBSCRIBE a*", ">3 $10 psubscribe $2 a* :2"),
                ("SSUBSCRIBE a", ">3 $10 ssubscribe $1 a :1"),
                (
                    "PUBLISH a hello",
                    ":2 >3 $7 message $1 a $5 hello >4 $8 pmessage $2 a* $1 a $5 hello",
                ),
                ("SPUBLISH a hello", ":1 >3 $8 smessage $1 a $5 hello"),
                ("PING", "+PONG"),
                ("PUBSUB CHANNELS", "*1 $1 a"),
                ("PUBSUB CHANNELS x*", "*0"),
                ("PUBSUB NUMSUB a b", "*4 $1 a :1 $1 b :0"),
                ("PUBSUB NUMPAT", ":1"),
                ("PUBSUB SHARDCHANNELS", "*1 $1 a"),
                ("PUBSUB SHARDNUMSUB a", "*2 $1 a :1"),
                ("PUBSUB FOO", "-ERR unknown subcommand 'FOO'. Try PUBSUB HELP."),
            ] {
                let said = trial.ask(client, request).replace("\r\n", " ");
                assert_eq!(said, format!("{reply} "), "{request} on {cores}");
            }
        }
    }

    #[test]
    fn messages_reach_clients_of_all_cores_in_order() {
        // Each core has two subscribers, and one disconnects. A pattern counts as a separate
        // receiver.
        let mut trial = Trial::new(3, Config::default());
        let listeners: Vec<_> = (0..6).map(|number| trial.connect(number % 3)).collect();
        for client in &listeners {
            trial.ask(*client, "SUBSCRIBE news");
        }
        trial.ask(listeners[0], "PSUBSCRIBE n?ws");
        trial.vanish(listeners[5]);
        let publisher = trial.connect(1);
        for number in 0..3 {
            assert_eq!(trial.ask(publisher, &format!("PUBLISH news {number}")), ":6\r\n");
        }
        let expected: String = (0..3)
            .map(|number| format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\n{number}\r\n"))
            .collect();
        for client in &listeners[1..5] {
            assert_eq!(trial.read(*client), expected);
        }
        assert_eq!(trial.read(listeners[0]).matches("pmessage").count(), 3);
        assert!(trial.ask(publisher, "CLIENT LIST TYPE pubsub").matches("flags=P ").count() == 5);
        assert!(trial.ask(publisher, "INFO stats").contains("pubsub_patterns:1\r\n"));
    }

    #[test]
    fn clients_without_replies_hear_of_channels() {
        // Subscription confirmations and messages arrive in both protocols, as in Redis.
        for (protocol, kind) in [(2, '*'), (3, '>')] {
            let mut trial = Trial::new(2, Config::default());
            let (client, other) = (trial.connect(0), trial.connect(1));
            trial.ask(client, &format!("HELLO {protocol}"));
            assert_eq!(trial.ask(client, "CLIENT REPLY OFF"), "");
            let heard = |word: &str, count| {
                format!("{kind}3\r\n${}\r\n{word}\r\n$1\r\nc\r\n:{count}\r\n", word.len())
            };
            assert_eq!(trial.ask(client, "SUBSCRIBE c"), heard("subscribe", 1));
            trial.ask(other, "PUBLISH c m");
            let message = format!("{kind}3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nm\r\n");
            assert_eq!(trial.read(client), message);
            assert_eq!(trial.ask(client, "PING"), "");
            assert_eq!(trial.ask(client, "UNSUBSCRIBE c"), heard("unsubscribe", 0));
            trial.ask(client, "CLIENT REPLY ON");
            assert_eq!(trial.ask(client, "CLIENT REPLY SKIP"), "");
            assert_eq!(trial.ask(client, "SUBSCRIBE c"), heard("subscribe", 1));
        }
    }

    #[test]
    fn channels_are_for_users_who_may_use_them() {
        // The errors match Redis. A client whose user loses access to its channel is closed.
        let mut trial = Trial::new(2, Config::default());
        let (client, admin) = (trial.connect(0), trial.connect(1));
        trial.ask(admin, "ACL SETUSER ann on nopass +@all ~* resetchannels &news &p*");
        trial.ask(client, "AUTH ann x");
        let denied = "-NOPERM No permissions to access a channel\r\n";
        assert_eq!(trial.ask(client, "SUBSCRIBE other"), denied);
        assert_eq!(trial.ask(client, "PUBLISH other 1"), denied);
        assert_eq!(trial.ask(client, "PSUBSCRIBE n*"), denied);
        assert_eq!(trial.ask(client, "PUBLISH paper 1"), ":0\r\n");
        assert_eq!(
            trial.ask(client, "PSUBSCRIBE p*"),
            "*3\r\n$10\r\npsubscribe\r\n$2\r\np*\r\n:1\r\n"
        );
        trial.ask(admin, "ACL SETUSER ann resetchannels &news");
        trial.tick();
        assert!(trial.is_closed(client));
    }
}
