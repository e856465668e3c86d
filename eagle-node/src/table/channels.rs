//! Command metadata of pub/sub: SUBSCRIBE, PUBLISH, PUBSUB, ...
//!
//! `channels` says which arguments ACL checks as channels. `shard_channels` are those that map to
//! slots as keys do: `KeySpec::one` takes an index, and `KeySpec::rest` a first index and a step.

use eagle_shard::spec::{
    ChannelArgs, CommandFlags, CommandGroup, CommandRunner, CommandSpec, KeyFlags, KeySpec,
};

const CHANNELS: CommandSpec = CommandSpec {
    flags: CommandFlags::PUBSUB
        .union(CommandFlags::NOSCRIPT)
        .union(CommandFlags::LOADING)
        .union(CommandFlags::STALE),
    group: CommandGroup::PubSub,
    since: "2.0.0",
    ..CommandSpec::BLANK
};

/// Template of the commands that subscribe and unsubscribe.
const SUBSCRIBE: CommandSpec = CommandSpec { allowed_when_subscribed: true, ..CHANNELS };

const PUBLISH: CommandSpec = CommandSpec {
    flags: CommandFlags::PUBSUB
        .union(CommandFlags::LOADING)
        .union(CommandFlags::STALE)
        .union(CommandFlags::FAST),
    channels: ChannelArgs::One,
    ..CHANNELS
};

const QUERY: CommandSpec = CommandSpec {
    flags: CommandFlags::PUBSUB.union(CommandFlags::LOADING).union(CommandFlags::STALE),
    since: "2.8.0",
    ..CHANNELS
};

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "psubscribe",
        syntax: "pattern...",
        arity: -2,
        channels: ChannelArgs::Patterns,
        complexity: "O(N) where N is the number of patterns to subscribe to.",
        summary: "Listens for messages published to channels that match one or more patterns.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "publish",
        syntax: "channel message",
        arity: 3,
        complexity: "O(N+M) where N is the number of clients subscribed to the receiving channel \
                     and M is the total number of subscribed patterns (by any client).",
        summary: "Posts a message to a channel.",
        ..PUBLISH
    },
    CommandSpec {
        name: "pubsub",
        arity: -2,
        flags: CommandFlags::empty(),
        since: "2.8.0",
        complexity: "Depends on subcommand.",
        summary: "A container for Pub/Sub commands.",
        subcommands: &[
            CommandSpec {
                name: "pubsub|channels",
                syntax: "[pattern]",
                arity: -2,
                complexity: "O(N) where N is the number of active channels, and assuming constant \
                             time pattern matching (relatively short channels and patterns)",
                summary: "Returns the active channels.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                since: "6.2.0",
                complexity: "O(1)",
                summary: "Returns helpful text about the different subcommands.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|numpat",
                arity: 2,
                complexity: "O(1)",
                summary: "Returns a count of unique pattern subscriptions.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|numsub",
                syntax: "[channel]...",
                arity: -2,
                complexity: "O(N) for the NUMSUB subcommand, where N is the number of requested \
                             channels",
                summary: "Returns a count of subscribers to channels.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|shardchannels",
                syntax: "[pattern]",
                arity: -2,
                since: "7.0.0",
                complexity: "O(N) where N is the number of active shard channels, and assuming \
                             constant time pattern matching (relatively short shard channels).",
                summary: "Returns the active shard channels.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|shardnumsub",
                syntax: "[shardchannel]...",
                arity: -2,
                since: "7.0.0",
                complexity: "O(N) for the SHARDNUMSUB subcommand, where N is the number of \
                             requested shard channels",
                summary: "Returns the count of subscribers of shard channels.",
                ..QUERY
            },
        ],
        run: CommandRunner::Container,
        ..CHANNELS
    },
    CommandSpec {
        name: "punsubscribe",
        syntax: "[pattern]...",
        arity: -1,
        complexity: "O(N) where N is the number of patterns to unsubscribe.",
        summary: "Stops listening to messages published to channels that match one or more \
                  patterns.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "spublish",
        shard_channels: &[KeySpec::one(1, KeyFlags::NOT_KEY)],
        syntax: "shardchannel message",
        arity: 3,
        since: "7.0.0",
        complexity: "O(N) where N is the number of clients subscribed to the receiving shard \
                     channel.",
        summary: "Post a message to a shard channel",
        ..PUBLISH
    },
    CommandSpec {
        name: "ssubscribe",
        shard_channels: &[KeySpec::rest(1, 1, KeyFlags::NOT_KEY)],
        syntax: "shardchannel...",
        arity: -2,
        channels: ChannelArgs::All,
        since: "7.0.0",
        complexity: "O(N) where N is the number of shard channels to subscribe to.",
        summary: "Listens for messages published to shard channels.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "subscribe",
        syntax: "channel...",
        arity: -2,
        channels: ChannelArgs::All,
        complexity: "O(N) where N is the number of channels to subscribe to.",
        summary: "Listens for messages published to channels.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "sunsubscribe",
        shard_channels: &[KeySpec::rest(1, 1, KeyFlags::NOT_KEY)],
        syntax: "[shardchannel]...",
        arity: -1,
        since: "7.0.0",
        complexity: "O(N) where N is the number of shard channels to unsubscribe.",
        summary: "Stops listening to messages posted to shard channels.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "unsubscribe",
        syntax: "[channel]...",
        arity: -1,
        complexity: "O(N) where N is the number of channels to unsubscribe.",
        summary: "Stops listening to messages posted to channels.",
        ..SUBSCRIBE
    },
];
