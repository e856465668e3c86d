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

const UNSUBSCRIBE: CommandSpec = CommandSpec { allowed_when_subscribed: true, ..CHANNELS };

const SUBSCRIBE: CommandSpec =
    CommandSpec { flags: CHANNELS.flags.union(CommandFlags::DENYOOM), ..UNSUBSCRIBE };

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
        complexity: "O(N) for N patterns",
        summary: "Subscribes to channels by glob pattern.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "publish",
        syntax: "channel message",
        arity: 3,
        complexity: "O(N+M) for N recipients and M subscribed patterns",
        summary: "Sends a message to a channel's subscribers.",
        ..PUBLISH
    },
    CommandSpec {
        name: "pubsub",
        arity: -2,
        flags: CommandFlags::empty(),
        since: "2.8.0",
        complexity: "See each subcommand.",
        summary: "Inspects channels and subscriptions.",
        subcommands: &[
            CommandSpec {
                name: "pubsub|channels",
                syntax: "[pattern]",
                arity: -2,
                complexity: "O(N) for N channels with subscribers",
                summary: "Lists the channels that have subscribers.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                since: "6.2.0",
                complexity: "O(1)",
                summary: "Describes the subcommands.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|numpat",
                arity: 2,
                complexity: "O(1)",
                summary: "Counts the distinct patterns that have subscribers.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|numsub",
                syntax: "[channel]...",
                arity: -2,
                complexity: "O(N) for N channels",
                summary: "Counts the subscribers of each given channel.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|shardchannels",
                syntax: "[pattern]",
                arity: -2,
                since: "7.0.0",
                complexity: "O(N) for N shard channels with subscribers",
                summary: "Lists the shard channels that have subscribers.",
                ..QUERY
            },
            CommandSpec {
                name: "pubsub|shardnumsub",
                syntax: "[shardchannel]...",
                arity: -2,
                since: "7.0.0",
                complexity: "O(N) for N shard channels",
                summary: "Counts the subscribers of each given shard channel.",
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
        complexity: "O(N) for N patterns",
        summary: "Ends the given pattern subscriptions, or all of them.",
        ..UNSUBSCRIBE
    },
    CommandSpec {
        name: "spublish",
        shard_channels: &[KeySpec::one(1, KeyFlags::NOT_KEY)],
        syntax: "shardchannel message",
        arity: 3,
        since: "7.0.0",
        complexity: "O(N) for N recipients",
        summary: "Sends a message to a shard channel's subscribers.",
        ..PUBLISH
    },
    CommandSpec {
        name: "ssubscribe",
        shard_channels: &[KeySpec::rest(1, 1, KeyFlags::NOT_KEY)],
        syntax: "shardchannel...",
        arity: -2,
        channels: ChannelArgs::All,
        since: "7.0.0",
        complexity: "O(N) for N shard channels",
        summary: "Subscribes to shard channels, which belong to slots as keys do.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "subscribe",
        syntax: "channel...",
        arity: -2,
        channels: ChannelArgs::All,
        complexity: "O(N) for N channels",
        summary: "Subscribes to channels by name.",
        ..SUBSCRIBE
    },
    CommandSpec {
        name: "sunsubscribe",
        shard_channels: &[KeySpec::rest(1, 1, KeyFlags::NOT_KEY)],
        syntax: "[shardchannel]...",
        arity: -1,
        since: "7.0.0",
        complexity: "O(N) for N shard channels",
        summary: "Ends the given shard channel subscriptions, or all of them.",
        ..UNSUBSCRIBE
    },
    CommandSpec {
        name: "unsubscribe",
        syntax: "[channel]...",
        arity: -1,
        complexity: "O(N) for N channels",
        summary: "Ends the given channel subscriptions, or all of them.",
        ..UNSUBSCRIBE
    },
];
