//! `CONFIG SET` sets what was asked for. That stays through failovers, when a server restarts
//! itself, and through any start after `CONFIG REWRITE`. What is set on the primary of a group
//! holds on all its nodes, also through a start with the same value in the file.

use eagle_node::config::table::TABLE;
use eagle_resp::RespValue;
use eagle_tests::{cluster::text, wait::TIMEOUT};

use crate::{
    RuleResult,
    connection::NodeConnection,
    deployment::WorldServers,
    operation::{encode_all, words},
    oracle::replies,
    recipe::GROUP,
    statistics,
};

/// The value in a reply of `CONFIG GET`.
fn value_of(reply: &RespValue) -> Option<String> {
    replies::parts(reply).get(1).map(text)
}

/// The words of a value, with sizes in bytes.
fn canonical(value: &str) -> String {
    let word = |word: &str| {
        let size = [("kb", 10), ("mb", 20), ("gb", 30)]
            .into_iter()
            .find_map(|(unit, shift)| Some(word.strip_suffix(unit)?.parse::<u64>().ok()? << shift));
        size.map_or(word.replace("replica", "slave"), |bytes| bytes.to_string())
    };
    format!(" {} ", Vec::from_iter(value.split(' ').map(word)).join(" "))
}

/// Sets a directive on a node, and records the value that the node then shows.
pub(crate) fn set(it: &mut WorldServers<'_>, index: usize, name: &str, value: &str) -> RuleResult {
    let requests = [
        [words("CONFIG SET"), vec![name.into(), value.into()]].concat(),
        words(&format!("CONFIG GET {name}")),
    ];
    // A node that is not ready may not have told the group what its file has.
    let ready = Vec::from_iter(it.all().filter(|index| it.node(*index).probe("/ready")));
    let was_primary = it.is_primary(index);
    let connection = it.connect(index, 2).inspect(|it| it.set_timeout(TIMEOUT));
    let replies = connection.and_then(|mut it| it.exchange(&encode_all(&requests), 2));
    let reply = replies.as_ref().map(|replies| text(&replies[0]));
    it.trace(format!("n{index}: CONFIG SET {name} {value} => {reply:?}"));
    let shown = replies.and_then(|replies| value_of(&replies[1]));
    // The limits of other classes of clients are shown too.
    if let Some(shown) = shown.as_ref().filter(|_| reply.as_deref() == Some("OK"))
        && !canonical(shown).contains(&canonical(value))
    {
        return Err(format!("a setting has no effect: {name} is {shown}, not {value}"));
    }
    let is_of_group =
        it.recipe.shape() == GROUP && TABLE.iter().any(|row| row.name == name && row.is_of_group());
    let is_shared = is_of_group
        && was_primary
        && reply.as_deref() == Some("OK")
        && it.is_primary(index)
        && !it.recipe.has("previous-release");
    // A change that has failed may still commit, and one on a replica may precede a late one.
    let is_local = !is_of_group || reply.as_deref() == Some("OK") && ready.contains(&index);
    for (nth, host) in it.hosts.iter_mut().enumerate().filter(|it| is_of_group || it.0 == index) {
        let is_known = if is_shared { ready.contains(&nth) } else { is_local && nth == index };
        host.group_settings.remove(name);
        host.once_shared.extend((is_of_group && was_primary).then(|| name.to_owned()));
        if host.settings.get(name) == Some(&None) {
            continue;
        }
        host.settings.remove(name);
        if let Some(shown) = shown.clone().filter(|_| is_known) {
            host.settings.insert(name.into(), Some(shown));
            host.group_settings.extend(is_shared.then(|| name.to_owned()));
        }
    }
    Ok(())
}

/// Compares the nodes that are running with their records.
pub(crate) fn check(it: &WorldServers<'_>) -> RuleResult {
    for host in &it.hosts {
        let Some(mut connection) = NodeConnection::open(host.node.port, 2) else { continue };
        for (name, wanted) in host.settings.iter().filter_map(|it| Some((it.0, it.1.as_ref()?))) {
            let shown = connection.call(&format!("CONFIG GET {name}")).as_ref().and_then(value_of);
            if let Some(shown) = shown.filter(|shown| shown != wanted) {
                let node = &host.node.name;
                return Err(format!(
                    "a setting is lost: {name} is {shown}, not {wanted}, on {node}"
                ));
            }
            statistics::count("audited settings");
        }
    }
    Ok(())
}
