//! Changes of users, passwords and secrets, which must take effect with their reply.

use eagle_resp::RespValue;
use eagle_tests::cluster::text;

use crate::{
    RuleResult,
    cell::TAGS,
    connection::PASSWORD,
    deployment::WorldServers,
    events::faults::{self, EventOverlap, RoundEvent, during_burst, event},
    operation::{encode_all, words},
    oracle::replies::{
        self,
        PermittedFailure::{Disconnect, NoRights, Outage},
    },
    recipe::{ALL, CLUSTERS, GROUP},
};

pub(crate) const ACCESS_EVENTS: &[RoundEvent] = &[
    event("lost-rights", ALL, EventOverlap::Any, &[NoRights], |it| {
        it.undo.push("ACL SETUSER app +@all".into());
        during_burst(it, &["ACL SETUSER app -@write", "ACL SETUSER app +@all"])?;
        if it.rng.bool() { revoke_key(it) } else { revoke_administrator(it) }
    }),
    event("deleted-user", ALL, EventOverlap::Any, &[NoRights, Disconnect], |it| {
        let creation = format!("ACL SETUSER app on >{PASSWORD} ~* &* +@all");
        it.undo.push(creation.clone());
        during_burst(it, &["ACL DELUSER app", &creation])
    }),
    event("password-change", GROUP | CLUSTERS, EventOverlap::Any, &[], change_password),
    event("secret-change", GROUP | CLUSTERS, EventOverlap::First, &[], change_secret),
];

/// A read that is still waiting when its user loses the key does not get a later write, and a
/// later write is refused.
fn revoke_key(it: &mut WorldServers<'_>) -> RuleResult {
    let (primary, Some(locked)) = (it.primary(), it.live_keys.first().cloned()) else {
        return Ok(());
    };
    let (tag, later) = (locked.split_inclusive('}').rev().nth(1), it.rng.u32(..).to_string());
    let key = format!("{}visitor", tag.unwrap_or_default());
    let is_created = it.succeeds(primary, "ACL SETUSER visitor on nopass allkeys +@all");
    let connection = it.connect(primary, 2).filter(|_| is_created);
    let Some(mut visitor) = connection else { return Ok(()) };
    if visitor.call("AUTH visitor any").as_ref().map(text).as_deref() != Some("OK") {
        return Ok(());
    }
    faults::hold_locks(it);
    let reads = [format!("TYPE {locked}"), format!("GET {key}"), format!("MGET {key} {locked}")];
    visitor.exchange(&encode_all(&reads.map(|line| words(&line))), 0);
    it.await_burst();
    let line =
        ["ACL SETUSER visitor resetkeys", "ACL SETUSER visitor -@all", "ACL DELUSER visitor"];
    let line = line[it.rng.usize(..line.len())];
    if !it.succeeds(primary, line) {
        return Ok(());
    }
    it.ask(primary, &format!("SET {key} {later}"));
    let replies =
        visitor.exchange(&encode_all(&[words(&format!("SET {key} 0"))]), 4).unwrap_or_default();
    let has_read = replies.iter().flat_map(replies::parts).any(|reply| text(reply) == later);
    match has_read || replies.last().is_some_and(|reply| text(reply) == "OK") {
        true => Err(format!("a revoked permission works: {key} on n{primary}")),
        false => Ok(()),
    }
}

/// The changes of users that an administrator has sent do not undo its revocation.
fn revoke_administrator(it: &mut WorldServers<'_>) -> RuleResult {
    let primary = it.primary();
    let is_created = it.succeeds(primary, "ACL SETUSER deputy on nopass allkeys +@all");
    let Some(mut deputy) = it.connect(primary, 2).filter(|_| is_created) else { return Ok(()) };
    if deputy.call("AUTH deputy any").as_ref().map(text).as_deref() != Some("OK") {
        return Ok(());
    }
    let change = words("ACL SETUSER deputy +@all");
    let requests = match it.rng.bool() {
        true => vec![words("MULTI"), faults::locking_script(it, 1_000_000), change, words("EXEC")],
        false => vec![change; 3],
    };
    deputy.exchange(&encode_all(&requests), 0);
    it.await_burst();
    let is_revoked = it.succeeds(primary, "ACL SETUSER deputy -@all");
    deputy.exchange(&[], requests.len());
    match is_revoked
        && it.ask(primary, "ACL DRYRUN deputy PING").is_some_and(|it| text(&it) == "OK")
    {
        true => Err(format!("a revoked administrator returns: on n{primary}")),
        false => Ok(()),
    }
}

/// Once a password is revoked, a login with it neither writes nor reads a later write. It ends when
/// its node has caught up.
fn change_password(it: &mut WorldServers<'_>) -> RuleResult {
    if it.recipe.is_cluster() && !it.recipe.has("shared-users") {
        return Ok(());
    }
    if it.has_short_timeout && it.rng.bool() {
        return revoke_during_stall(it);
    }
    let (old, later) = (format!("p{}", it.rng.u32(..)), it.rng.u32(..).to_string());
    let (user, revocation) = match it.recipe.has("password") && it.rng.bool() {
        true => ("default", format!("CONFIG SET requirepass {PASSWORD}")),
        false => ("guest", "ACL SETUSER guest resetpass".into()),
    };
    let [first, second] = [(); 2].map(|()| it.victim());
    if !it.succeeds(first, &format!("ACL SETUSER {user} on >{old} ~* +@all")) {
        return Ok(());
    }
    if it.round.permits.contains(&Outage) {
        faults::cut_off(it);
    }
    if !it.succeeds(second, &revocation) {
        return Ok(());
    }
    it.all().for_each(|index| drop(it.ask(index, &format!("SET guest {later}"))));
    for index in it.all() {
        let Some(mut guest) = it.connect(index, 2) else { continue };
        let lines = [&format!("AUTH {user} {old}"), "GET guest", "SET guest 1"];
        let replies = lines.map(|line| guest.call(line).as_ref().map(text).unwrap_or_default());
        if replies[0] == "OK" && (replies[1] == later || replies[2] == "OK") {
            return Err(format!("a revoked password works: {replies:?} on n{index}"));
        }
        it.revoked.extend((replies[0] == "OK").then_some(guest));
    }
    Ok(())
}

/// A primary misses a revocation while it stalls. When it continues, it finds writes of that user
/// which have arrived since: a whole one, and the end of a long one.
fn revoke_during_stall(it: &mut WorldServers<'_>) -> RuleResult {
    let stalled = it.primary();
    if !it.succeeds(stalled, "ACL SETUSER writer on nopass allkeys +@all") {
        return Ok(());
    }
    let revocation = ["ACL DELUSER writer", "ACL SETUSER writer -@all"][it.rng.usize(..2)];
    let other = (stalled + 1) % it.hosts.len();
    let is_served = |key: &String| {
        matches!(it.node(stalled).ask(&format!("EXISTS {key}")), Some(RespValue::Integer(_)))
    };
    let key = TAGS.iter().map(|(tag, _)| format!("{tag}guest")).find(is_served).unwrap_or_default();
    let mut guests = Vec::new();
    for (len, first_len) in [(1, 0), (300_000, 299_000)] {
        let Some(mut guest) = it.connect(stalled, 2) else { return Ok(()) };
        let mut request = encode_all(&[words(&format!("SET {key} {}", "g".repeat(len)))]);
        let rest = request.split_off(first_len);
        if guest.call("AUTH writer any").is_some_and(|reply| text(&reply) == "OK") {
            guest.exchange(&request, 0);
            guests.push((guest, rest));
        }
    }
    it.sleep(&[50]);
    it.trace(format!("n{stalled}: paused"));
    it.node(stalled).signal("STOP");
    let is_revoked = (0..3).any(|_| it.succeeds(other, revocation));
    guests.iter_mut().for_each(|(guest, rest)| drop(guest.exchange(rest, 0)));
    it.node(stalled).signal("CONT");
    let mut replies = guests.iter_mut().filter_map(|(guest, _)| guest.read());
    match is_revoked && replies.any(|reply| text(&reply) == "OK") {
        true => Err(format!("a revoked permission works: after a stall of n{stalled}")),
        false => Ok(()),
    }
}

fn change_secret(it: &mut WorldServers<'_>) -> RuleResult {
    let line = format!("cluster-secret s{}", it.rng.u32(..));
    if !it.succeeds(0, &format!("CONFIG SET {line}")) {
        return Ok(());
    }
    it.added_config.push(line.clone());
    it.all().try_for_each(|index| {
        it.await_burst();
        it.insist(index, &format!("CONFIG SET {line}"))
    })
}
