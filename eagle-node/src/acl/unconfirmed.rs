//! What a client may do on a node whose shared users are not confirmed ([`super::login`]).
//!
//! Such a node may have missed the revocation of the client's login. **A command needs confirmed
//! users unless this file allows it without them.**

use std::sync::LazyLock;

use eagle_resp::Args;
use eagle_shard::{
    command::args::is_keyword,
    glob::{self, MatchCase},
    spec::{ChannelArgs, CommandFlags, CommandGroup, CommandRunner, CommandSpec},
};

use crate::table::{self, CommandRow};

/// Commands that show the node's state, or change nothing that outlasts a connection. `SAVE` and
/// `SHUTDOWN` are the first steps of a recovery.
const WITH_ANY_USERS: &str = "*|help acl|cat acl|genpass acl|whoami asking auth bgsave \
    client|caching client|capa client|durability client|getname client|getredir client|id \
    client|import-source client|info client|kill client|list client|no-evict client|no-touch \
    client|reply client|setinfo client|setname client|tracking client|trackinginfo client|unblock \
    client|unpause cluster|count-failure-reports cluster|countkeysinslot \
    cluster|getslotmigrations cluster|info cluster|keyslot cluster|links cluster|myid \
    cluster|myshardid cluster|nodes cluster|replicas cluster|shards cluster|slaves \
    cluster|slot-stats cluster|slots command command|* commandlog|get commandlog|len config|get \
    discard echo exec hello info lastsave latency|doctor latency|graph latency|histogram \
    latency|history latency|latest lolwut memory|doctor memory|malloc-stats memory|stats \
    module|list multi ping quit readonly readwrite replconf reset role save select shutdown \
    slowlog|get slowlog|len time unwatch wait waitaof watch";

/// Commands that use data, scripts or channels, or show users, besides those that [`uses_data`].
const AFTER_CATCH_UP: &str = "acl|dryrun acl|getuser acl|list acl|log acl|users \
    cluster|getkeysinslot eval eval_ro evalsha evalsha_ro fcall fcall_ro ft.config|get \
    function|dump function|kill function|list function|stats himport|* hotkeys|get monitor \
    psubscribe psync pubsub|* punsubscribe script|exists script|kill script|load script|show \
    ssubscribe subscribe sunsubscribe sync unsubscribe";

/// How sure a node is that it has missed no revocation. **A command runs if the node has at least
/// the level that it requires, or if it [`is_repair`].**
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UserCertainty {
    /// Its users may be those from before its start.
    Provisional,
    /// They were confirmed since the node's start. The primary's lease and a replica's barrier keep
    /// a revoked login from later data, so an election does not stop commands on keys.
    CaughtUp,
    /// No change of the users replies without this primary, because it has its lease.
    Leased,
    /// They are confirmed now.
    Confirmed,
}

impl UserCertainty {
    /// The level that a command requires on its own.
    pub(crate) fn required_by(row: &CommandRow) -> Self {
        static BY_ROW: LazyLock<Vec<UserCertainty>> =
            LazyLock::new(|| table::all_rows().map(|row| UserCertainty::find(row.spec)).collect());
        BY_ROW[usize::from(row.index)]
    }

    /// The same in a transaction or script, which may publish on a replica too, and cannot wait.
    pub(crate) fn required_in_transaction(row: &CommandRow) -> Self {
        if publishes(row.spec) { Self::CaughtUp } else { Self::required_by(row) }
    }

    fn find(spec: &CommandSpec) -> Self {
        if is_listed(WITH_ANY_USERS, spec.name.as_bytes()) {
            Self::Provisional
        } else if uses_data(spec) || is_listed(AFTER_CATCH_UP, spec.name.as_bytes()) {
            Self::CaughtUp
        } else if spec.writes() || publishes(spec) {
            Self::Leased
        } else {
            Self::Confirmed
        }
    }
}

fn publishes(spec: &CommandSpec) -> bool {
    spec.group == CommandGroup::PubSub && spec.channels == ChannelArgs::One
}

fn uses_data(spec: &CommandSpec) -> bool {
    matches!(spec.run, CommandRunner::Shard(_))
        || spec.flags.contains(CommandFlags::READONLY)
        || !spec.keys.is_empty() && spec.group != CommandGroup::PubSub
}

fn is_listed(patterns: &str, name: &[u8]) -> bool {
    patterns.split(' ').any(|pattern| glob::matches(pattern.as_bytes(), name, MatchCase::Ignore))
}

/// The states in which a node may get no leader without an operator's command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RepairState {
    /// It has not caught up since its start.
    pub(crate) is_starting: bool,
    /// It knows no other node.
    pub(crate) is_alone: bool,
    pub(crate) is_sole_voter: bool,
}

/// Whether the node may need this request to get the leader that would confirm its users.
pub(crate) fn is_repair(row: &CommandRow, args: Args<'_>, node: RepairState) -> bool {
    // The setting outlasts the partition, and an extreme one would disable failovers.
    let is_usual_timeout = |value: &[u8]| {
        str::from_utf8(value).is_ok_and(|text| matches!(text.parse::<u32>(), Ok(1000..=15_000)))
    };
    // An expired certificate, a wrong announced address or a short timeout can keep nodes apart.
    let is_repaired = |(name, value): (&[u8], &[u8])| {
        is_listed("loglevel tls-*-file", name)
            || is_listed("cluster-node-timeout", name) && is_usual_timeout(value)
            || is_listed("cluster-announce-*", name) && matches!(value, b"" | b"0")
    };
    match row.spec.name {
        "config|set" => args.iter().skip(2).zip(args.iter().skip(3)).step_by(2).all(is_repaired),
        "cluster|meet"
        | "cluster|addslots"
        | "cluster|addslotsrange"
        | "cluster|set-config-epoch" => node.is_alone,
        // It ends the wait for a lost node.
        "cluster|forget" => node.is_starting,
        "cluster|failover" => {
            let is_takeover = args.get(2).is_some_and(|mode| is_keyword(mode, "TAKEOVER"));
            is_takeover && node.is_starting && node.is_sole_voter
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;
    use crate::table::FoundCommand;

    #[test]
    fn the_lists_name_commands_and_allow_no_write_without_keys() {
        for pattern in WITH_ANY_USERS.split(' ').chain(AFTER_CATCH_UP.split(' ')) {
            let mut rows = table::all_rows();
            assert!(rows.any(|row| is_listed(pattern, row.spec.name.as_bytes())), "{pattern}");
        }
        for row in table::all_rows() {
            let (spec, required) = (row.spec, UserCertainty::required_by(row));
            assert_eq!(required, UserCertainty::find(spec), "{}", spec.name);
            // Only node commands are checked for confirmed users.
            if spec.writes() && spec.keys.is_empty() && matches!(spec.run, CommandRunner::Node) {
                let levels = [required, UserCertainty::required_in_transaction(row)];
                assert_eq!(levels, [UserCertainty::Leased; 2], "{}", spec.name);
            }
        }
    }

    #[test]
    fn a_repair_is_allowed_only_where_it_may_be_needed() {
        // A member that is cut off, a restarted one, a restarted sole voter, and a new node.
        let nodes = [[false; 3], [true, false, false], [true, true, false], [true; 3]].map(
            |[is_starting, is_sole_voter, is_alone]| RepairState {
                is_starting,
                is_alone,
                is_sole_voter,
            },
        );
        for (request, first_allowed) in [
            ("CONFIG SET LOGLEVEL debug tls-cert-file a cluster-announce-port 0", 0),
            ("CLUSTER FORGET id", 1),
            ("CLUSTER FAILOVER takeover", 2),
            ("CLUSTER MEET host 1", 3),
            ("CLUSTER FAILOVER FORCE", 4),
            ("CLUSTER RESET HARD", 4),
            ("CONFIG SET loglevel debug maxmemory 1", 4),
            ("CONFIG SET cluster-announce-port 1", 4),
        ] {
            let args = OwnedArgs::from_iter(request.split(' ').map(str::as_bytes));
            let FoundCommand::Command(row) = table::find(args.as_args()) else { panic!("unknown") };
            let allowed = nodes.map(|node| is_repair(row, args.as_args(), node));
            assert_eq!(allowed, [0, 1, 2, 3].map(|node| node >= first_allowed), "{request}");
        }
    }
}
