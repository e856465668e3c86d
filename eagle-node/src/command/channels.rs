//! Pub/sub commands: the SUBSCRIBE family, PUBLISH and PUBSUB. The implementation is in
//! [`crate::core`].

use std::collections::BTreeSet;

use eagle_resp::{Protocol, Reply};
use eagle_shard::{error::Error, glob};

use crate::core::{
    Core,
    call::{
        CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, reply_help as write_help,
        reply_subcommand_arity_error,
    },
    connection::Session,
    notify::subscription_changes::ChangePlace,
    rpc::report::{CoreReport, ReportPayload, SubscriptionKind},
    users,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("psubscribe", NodeHandler::Local(psubscribe)),
    ("publish", NodeHandler::AllCores { begin: publish, per_core: publish_each, merge: merge_sum }),
    (
        "pubsub|channels",
        NodeHandler::AllCores {
            begin: begin_channel_list,
            per_core: channels_each,
            merge: merge_names,
        },
    ),
    ("pubsub|help", NodeHandler::Local(help)),
    (
        "pubsub|numpat",
        NodeHandler::AllCores { begin, per_core: patterns_each, merge: merge_name_count },
    ),
    ("pubsub|numsub", NodeHandler::AllCores { begin, per_core: counts_each, merge: merge_counts }),
    (
        "pubsub|shardchannels",
        NodeHandler::AllCores {
            begin: begin_channel_list,
            per_core: shard_channels_each,
            merge: merge_names,
        },
    ),
    (
        "pubsub|shardnumsub",
        NodeHandler::AllCores { begin, per_core: shard_counts_each, merge: merge_counts },
    ),
    ("punsubscribe", NodeHandler::Local(punsubscribe)),
    (
        "spublish",
        NodeHandler::AllCores { begin: spublish, per_core: spublish_each, merge: merge_sum },
    ),
    ("ssubscribe", NodeHandler::Local(ssubscribe)),
    ("subscribe", NodeHandler::Local(subscribe)),
    ("sunsubscribe", NodeHandler::Local(sunsubscribe)),
    ("unsubscribe", NodeHandler::Local(unsubscribe)),
];

const HELP: &[&str] = &[
    "CHANNELS [<pattern>]",
    "    Lists the channels that have subscribers.",
    "NUMPAT",
    "    Counts the distinct patterns that have subscribers.",
    "NUMSUB [<channel> ...]",
    "    Counts the subscribers of each given channel. Patterns do not count.",
    "SHARDCHANNELS [<pattern>]",
    "    Lists the shard channels that have subscribers.",
    "SHARDNUMSUB [<shardchannel> ...]",
    "    Counts the subscribers of each given shard channel.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("PUBSUB", HELP, &mut call.reply);
    Ok(())
}

fn begin(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::FanOut)
}

/// The subcommands that list channels take at most one pattern.
fn begin_channel_list(_: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.args.len() > 3 {
        reply_subcommand_arity_error(call, "PUBSUB");
        return Ok(StartOutcome::Replied);
    }
    Ok(StartOutcome::FanOut)
}

/// Sends a message only to cores with subscribers. If all subscribers are on this core, it is
/// delivered at once, unless it would overtake earlier requests of the client that are still in
/// flight, or other messages or keyspace events.
fn publish_message(
    core: &mut Core,
    call: &mut NodeCall<'_>,
    subscription_kind: SubscriptionKind,
) -> Result<StartOutcome, Error> {
    if core.waits_for_event_order(call.session) {
        return Ok(StartOutcome::Waits);
    }
    let cores = core.message_cores(call.session, &call.args[1]);
    let is_in_order = !call.session.awaits_replies() && !call.session.is_subscriber();
    let is_locked = call.session.keys_are_locked();
    let is_local = cores.is_empty()
        || cores == [core.id()] && (is_locked || is_in_order && core.has_delivered_all());
    // `has_credit` is flow control: only so many requests may be in flight to a core.
    if !is_local && !cores.iter().all(|to| core.has_credit(*to, call.session)) {
        return Ok(StartOutcome::RetryLater);
    }
    let (channel, message) = (&call.args[1], &call.args[2]);
    if !core.config().cluster.is_enabled || subscription_kind == SubscriptionKind::Shard {
        // In a cluster, all nodes receive a `PUBLISH` by a different path. Other messages are sent
        // to replicas, as part of the client's transaction if there is one.
        let args = [call.spec.name.as_bytes(), channel, message];
        let transaction = is_locked.then_some(call.session.conn);
        core.engine.propagate_command(transaction, &args);
    }
    if is_local {
        let count = core.publish_locally(call.session, (subscription_kind, call.args), &cores);
        call.reply.integer(count as i64);
        return Ok(StartOutcome::Replied);
    }
    Ok(StartOutcome::Publish(subscription_kind, cores))
}

fn publish(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if core.waits_for_cluster_bus(call.session, call.args.bytes_len(), call.now) {
        return Ok(StartOutcome::Waits);
    }
    publish_message(core, call, SubscriptionKind::Channel)
}

fn spublish(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    publish_message(core, call, SubscriptionKind::Shard)
}

/// Confirms a subscribe or unsubscribe with the client's subscription count. Shard channels are
/// counted separately.
fn write_confirmation(
    reply: &mut Reply<'_>,
    command: &str,
    session: &Session,
    (kind, name): (SubscriptionKind, Option<&[u8]>),
) {
    let count = match kind {
        SubscriptionKind::Shard => session.subscription_count(kind),
        _ => {
            session.subscription_count(SubscriptionKind::Channel)
                + session.subscription_count(SubscriptionKind::Pattern)
        }
    };
    reply.push(3);
    reply.bulk(command.as_bytes());
    match name {
        Some(name) => reply.bulk(name),
        None => reply.null(),
    }
    reply.integer(count as i64);
}

/// Adds or removes the subscriptions that a command names. Without a name, it removes all of their
/// kind. Like messages, the confirmations are sent even if replies are off (`CLIENT REPLY`).
fn change_all(core: &mut Core, call: &mut NodeCall<'_>, kind: SubscriptionKind, is_added: bool) {
    let (session, args) = (&mut *call.session, call.args);
    let own = session.subscriptions.iter().filter(|_| args.len() == 1);
    let own = Vec::from_iter(own.flat_map(|own| own.names(kind).cloned()));
    let place = core.place_change(session);
    let is_push = session.wants_no_reply() || matches!(place, ChangePlace::Numbered(_));
    let mut bytes = Vec::new();
    let mut push = Reply::new(&mut bytes, call.reply.protocol);
    let mut confirm = |session: &Session, name: Option<&[u8]>| match is_push {
        true => write_confirmation(&mut push, call.spec.name, session, (kind, name)),
        false => write_confirmation(&mut call.reply, call.spec.name, session, (kind, name)),
    };
    for name in args.from(1).into_iter().chain(own.iter().map(|name| &**name)) {
        core.change_subscription(session, (kind, name), is_added, place);
        confirm(session, Some(name));
    }
    if args.len() == 1 && own.is_empty() {
        confirm(session, None);
    }
    match place {
        ChangePlace::Numbered(number) => core.confirm_at(session, number, bytes),
        _ if is_push => session.send_push(&bytes),
        _ => {}
    }
}

fn subscribe_all(core: &mut Core, call: &mut NodeCall<'_>, subscription_kind: SubscriptionKind) {
    users::start_feed(core, call);
    change_all(core, call, subscription_kind, true);
}

fn subscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    subscribe_all(core, call, SubscriptionKind::Channel);
    Ok(())
}

fn psubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    subscribe_all(core, call, SubscriptionKind::Pattern);
    Ok(())
}

fn ssubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    // That is, in a transaction or script.
    if call.session.keys_are_locked() {
        return Err(Error::Message("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client"));
    }
    subscribe_all(core, call, SubscriptionKind::Shard);
    Ok(())
}

fn unsubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    change_all(core, call, SubscriptionKind::Channel, false);
    Ok(())
}

fn punsubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    change_all(core, call, SubscriptionKind::Pattern, false);
    Ok(())
}

fn sunsubscribe(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    change_all(core, call, SubscriptionKind::Shard, false);
    Ok(())
}

fn report(core: &Core, payload: ReportPayload) -> CoreReport {
    CoreReport { core: core.id(), payload }
}

fn publish_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    report(core, ReportPayload::WhenPublished(SubscriptionKind::Channel))
}

fn spublish_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    report(core, ReportPayload::WhenPublished(SubscriptionKind::Shard))
}

fn names_of(core: &Core, call: &CoreCall<'_>, subscription_kind: SubscriptionKind) -> CoreReport {
    let is_wanted = |name: &[u8]| {
        call.args
            .get(2)
            .is_none_or(|pattern| glob::matches(pattern, name, glob::MatchCase::Sensitive))
    };
    let names = core
        .channels()
        .names(subscription_kind)
        .filter(|name| is_wanted(name))
        .map(|name| name.to_vec());
    report(core, ReportPayload::Names(names.collect()))
}

fn channels_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    names_of(core, call, SubscriptionKind::Channel)
}

fn shard_channels_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    names_of(core, call, SubscriptionKind::Shard)
}

fn patterns_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    names_of(core, call, SubscriptionKind::Pattern)
}

fn counts_of(core: &Core, call: &CoreCall<'_>, subscription_kind: SubscriptionKind) -> CoreReport {
    let counts =
        call.args.from(2).iter().map(|name| core.channels().count(subscription_kind, name));
    report(core, ReportPayload::Counts(counts.collect()))
}

fn counts_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    counts_of(core, call, SubscriptionKind::Channel)
}

fn shard_counts_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    counts_of(core, call, SubscriptionKind::Shard)
}

/// Sums the counts of all cores, element by element.
fn sums(reports: Vec<CoreReport>, len: usize) -> Vec<u64> {
    let mut sums = vec![0; len];
    for report in reports {
        let ReportPayload::Counts(counts) = report.payload else { unreachable!("expected counts") };
        sums.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    sums
}

/// The union of the names that the cores reported.
fn all_names(reports: Vec<CoreReport>) -> BTreeSet<Vec<u8>> {
    let names = |report: CoreReport| match report.payload {
        ReportPayload::Names(names) => names,
        _ => unreachable!("expected names"),
    };
    reports.into_iter().flat_map(names).collect()
}

/// The merge argument counts the receivers that needed no report.
fn merge_sum(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.integer(sums(reports, 1)[0] as i64 + call.merge_arg);
}

fn merge_names(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let names = all_names(reports);
    reply.array(names.len());
    names.iter().for_each(|name| reply.bulk(name));
}

fn merge_name_count(
    _: &mut Core,
    _: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    reply.integer(all_names(reports).len() as i64);
}

fn merge_counts(
    _: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    let names = call.args.from(2);
    let sums = sums(reports, names.len());
    reply.array(2 * names.len());
    for (name, total) in names.iter().zip(sums) {
        reply.bulk(name);
        reply.integer(total as i64);
    }
}

/// Replies to PING from a subscribed RESP2 client, which could not otherwise distinguish the reply
/// from a message.
pub(super) fn write_subscriber_pong(call: &mut NodeCall<'_>) -> bool {
    let is_subscribed =
        call.session.is_subscriber() && call.session.client_protocol() == Protocol::Resp2;
    if is_subscribed {
        call.reply.array(2);
        call.reply.bulk(b"pong");
        call.reply.bulk(call.args.get(1).unwrap_or_default());
    }
    is_subscribed
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn replies_are_those_of_redis() {
        // Recorded from Valkey 8.1.8. Messages that the client published itself arrive after the
        // reply.
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let client = fixture.connect(0);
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
                let actual = fixture.call(client, request).replace("\r\n", " ");
                assert_eq!(actual, format!("{reply} "), "{request} on {cores}");
            }
            fixture.call(client, "HELLO 3");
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
                let actual = fixture.call(client, request).replace("\r\n", " ");
                assert_eq!(actual, format!("{reply} "), "{request} on {cores}");
            }
        }
    }

    #[test]
    fn messages_reach_clients_of_all_cores_in_order() {
        // Each core has two subscribers, and one disconnects. A pattern counts as a separate
        // receiver.
        let mut fixture = TestNode::new(3, Config::default());
        let subscribers: Vec<_> = (0..6).map(|number| fixture.connect(number % 3)).collect();
        for client in &subscribers {
            fixture.call(*client, "SUBSCRIBE news");
        }
        fixture.call(subscribers[0], "PSUBSCRIBE n?ws");
        fixture.break_connection(subscribers[5]);
        let publisher = fixture.connect(1);
        for number in 0..3 {
            assert_eq!(fixture.call(publisher, &format!("PUBLISH news {number}")), ":6\r\n");
        }
        let expected: String = (0..3)
            .map(|number| format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\n{number}\r\n"))
            .collect();
        for client in &subscribers[1..5] {
            assert_eq!(fixture.read(*client), expected);
        }
        assert_eq!(fixture.read(subscribers[0]).matches("pmessage").count(), 3);
        assert!(
            fixture.call(publisher, "CLIENT LIST TYPE pubsub").matches("flags=P ").count() == 5
        );
        assert!(fixture.call(publisher, "INFO stats").contains("pubsub_patterns:1\r\n"));
    }

    #[test]
    fn pubsub_messages_ignore_client_reply_off() {
        // Subscription confirmations and messages arrive in both protocols, as in Redis.
        for (protocol, kind) in [(2, '*'), (3, '>')] {
            let mut fixture = TestNode::new(2, Config::default());
            let (client, other) = (fixture.connect(0), fixture.connect(1));
            fixture.call(client, &format!("HELLO {protocol}"));
            assert_eq!(fixture.call(client, "CLIENT REPLY OFF"), "");
            let confirmation = |word: &str, count| {
                format!("{kind}3\r\n${}\r\n{word}\r\n$1\r\nc\r\n:{count}\r\n", word.len())
            };
            assert_eq!(fixture.call(client, "SUBSCRIBE c"), confirmation("subscribe", 1));
            fixture.call(other, "PUBLISH c m");
            let message = format!("{kind}3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nm\r\n");
            assert_eq!(fixture.read(client), message);
            assert_eq!(fixture.call(client, "PING"), "");
            assert_eq!(fixture.call(client, "UNSUBSCRIBE c"), confirmation("unsubscribe", 0));
            fixture.call(client, "CLIENT REPLY ON");
            assert_eq!(fixture.call(client, "CLIENT REPLY SKIP"), "");
            assert_eq!(fixture.call(client, "SUBSCRIBE c"), confirmation("subscribe", 1));
        }
    }

    #[test]
    fn channel_permissions_of_users_are_enforced() {
        // The errors match Redis. A client whose user loses access to its channel is closed.
        let mut fixture = TestNode::new(2, Config::default());
        let (client, admin) = (fixture.connect(0), fixture.connect(1));
        fixture.call(admin, "ACL SETUSER ann on nopass +@all ~* resetchannels &news &p*");
        fixture.call(client, "AUTH ann x");
        let denied = "-NOPERM No permissions to access a channel\r\n";
        assert_eq!(fixture.call(client, "SUBSCRIBE other"), denied);
        assert_eq!(fixture.call(client, "PUBLISH other 1"), denied);
        assert_eq!(fixture.call(client, "PSUBSCRIBE n*"), denied);
        assert_eq!(fixture.call(client, "PUBLISH paper 1"), ":0\r\n");
        assert_eq!(
            fixture.call(client, "PSUBSCRIBE p*"),
            "*3\r\n$10\r\npsubscribe\r\n$2\r\np*\r\n:1\r\n"
        );
        fixture.call(admin, "ACL SETUSER ann resetchannels &news");
        fixture.tick();
        assert!(fixture.is_closed(client));
    }
}
