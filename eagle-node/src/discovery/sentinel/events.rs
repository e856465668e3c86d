//! A Sentinel client's subscriptions, and the messages that a change of the failover group causes.
//!
//! | channel | message | when |
//! | --- | --- | --- |
//! | `+switch-master` | `NAME OLD-HOST OLD-PORT NEW-HOST NEW-PORT` | the primary has another address |
//! | `+slave`, `+sentinel` | the instance | a replica or a Sentinel is new |
//! | `+sdown`, `-sdown` | the instance | clients should avoid it, or no longer |
//!
//! An instance is written as `KIND NAME HOST PORT`. Unless it is the primary, `@` and the primary's
//! name, host and port follow.

use eagle_resp::{Args, Reply};
use eagle_shard::glob::{self, MatchCase};

use super::{instances::GroupDescription, session::ErrorLine};

/// The maximum number of a client's channels and patterns. Sentinel has about 50 channels.
const SUBSCRIPTIONS_MAX: usize = 128;
/// The maximum length of a channel or pattern.
const NAME_BYTES_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubscriptionKind {
    Channel,
    Pattern,
}

/// A client's channels and patterns, in the order in which it subscribed.
#[derive(Debug, Default)]
pub(super) struct Subscriptions(Vec<(SubscriptionKind, Vec<u8>)>);

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `SUBSCRIBE` or `PSUBSCRIBE`: to all of the names, or to none.
    pub(super) fn subscribe(
        &mut self,
        kind: SubscriptionKind,
        names: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<(), ErrorLine> {
        let new = names.iter().filter(|name| !self.contains(kind, name)).count();
        if self.0.len() + new > SUBSCRIPTIONS_MAX
            || names.iter().any(|name| name.len() > NAME_BYTES_MAX)
        {
            return Err(format!(
                "ERR sentinel-port allows {SUBSCRIPTIONS_MAX} subscriptions of at most \
                 {NAME_BYTES_MAX} bytes"
            )
            .into());
        }
        for name in names.iter() {
            if !self.contains(kind, name) {
                self.0.push((kind, name.to_vec()));
            }
            self.confirm(kind, "subscribe", Some(name), reply);
        }
        Ok(())
    }

    /// `UNSUBSCRIBE` or `PUNSUBSCRIBE`. Without names, it ends all subscriptions of that kind.
    pub(super) fn unsubscribe(
        &mut self,
        kind: SubscriptionKind,
        names: Args<'_>,
        reply: &mut Reply<'_>,
    ) {
        let mut names: Vec<Vec<u8>> = names.iter().map(<[u8]>::to_vec).collect();
        if names.is_empty() {
            names.extend(self.0.iter().filter(|(of, _)| *of == kind).map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            self.confirm(kind, "unsubscribe", None, reply);
        }
        for name in names {
            self.0.retain(|known| (known.0, &known.1) != (kind, &name));
            self.confirm(kind, "unsubscribe", Some(&name), reply);
        }
    }

    /// Writes a message once for each subscription that matches its channel.
    pub(super) fn write_message(&self, channel: &str, message: &str, reply: &mut Reply<'_>) {
        let (channel, message) = (channel.as_bytes(), message.as_bytes());
        for (kind, name) in &self.0 {
            let parts: &[&[u8]] = match kind {
                SubscriptionKind::Channel if name == channel => &[b"message", channel, message],
                SubscriptionKind::Pattern if glob::matches(name, channel, MatchCase::Sensitive) => {
                    &[b"pmessage", name, channel, message]
                }
                _ => continue,
            };
            reply.push(parts.len());
            parts.iter().for_each(|part| reply.bulk(part));
        }
    }

    fn contains(&self, kind: SubscriptionKind, name: &[u8]) -> bool {
        self.0.iter().any(|known| known.0 == kind && known.1 == name)
    }

    fn confirm(
        &self,
        kind: SubscriptionKind,
        verb: &str,
        name: Option<&[u8]>,
        reply: &mut Reply<'_>,
    ) {
        let prefix: &[u8] = if kind == SubscriptionKind::Pattern { b"p" } else { b"" };
        reply.push(3);
        reply.bulk_parts(&[prefix, verb.as_bytes()]);
        match name {
            Some(name) => reply.bulk(name),
            None => reply.null(),
        }
        reply.integer(self.0.len() as i64);
    }
}

/// The primary, a replica or another Sentinel, as events name it.
struct EventInstance {
    /// `KIND NAME HOST PORT`.
    text: String,
    /// The channel that announces a new one. `None` for the primary.
    added_channel: Option<&'static str>,
    is_down: bool,
}

fn instances_of(group: &GroupDescription<'_>) -> Vec<EventInstance> {
    let status = &group.group.status;
    let primary = status.primary_member().map(|primary| {
        let (host, port) = group.address(primary);
        let text = format!("master {} {host} {port}", status.name);
        EventInstance { text, added_channel: None, is_down: group.is_down(primary) }
    });
    let replicas = status.replicas().map(|replica| {
        let (host, port) = group.address(replica);
        let text = format!("slave {} {host} {port}", group.replica_name(replica));
        EventInstance { text, added_channel: Some("+slave"), is_down: group.is_down(replica) }
    });
    let sentinels = group.other_sentinels().map(|member| {
        let (host, port) = (group.address(member).0, member.addresses.sentinel_port);
        let text = format!("sentinel {} {host} {port}", member.id);
        EventInstance { text, added_channel: Some("+sentinel"), is_down: !member.is_up }
    });
    primary.into_iter().chain(replicas).chain(sentinels).collect()
}

/// The channels and messages that lead from one state of the group to another.
pub(super) fn between(
    before: &GroupDescription<'_>,
    now: &GroupDescription<'_>,
) -> Vec<(&'static str, String)> {
    let address_of_primary = |group: &GroupDescription<'_>| {
        let (host, port) = group.address(group.group.status.primary_member()?);
        Some(format!("{host} {port}"))
    };
    let Some(primary) = address_of_primary(now) else { return Vec::new() };
    let (name, mut events) = (&now.group.status.name, Vec::new());
    if let Some(old) = address_of_primary(before).filter(|old| *old != primary) {
        events.push(("+switch-master", format!("{name} {old} {primary}")));
    }
    let known = instances_of(before);
    for instance in instances_of(now) {
        let known = known.iter().find(|known| known.text == instance.text);
        let message = match instance.added_channel {
            Some(_) => format!("{} @ {name} {primary}", instance.text),
            None => instance.text,
        };
        if let (None, Some(channel)) = (known, instance.added_channel) {
            events.push((channel, message.clone()));
        }
        if known.is_some_and(|known| known.is_down) != instance.is_down {
            events.push((if instance.is_down { "+sdown" } else { "-sdown" }, message));
        }
    }
    events
}
