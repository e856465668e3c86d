//! Command metadata of pub/sub: SUBSCRIBE, PUBLISH, PUBSUB, ...

use eagle_shard::spec::{ChannelArgs, Flags, Group, KeyFlags, KeySpec, Run, Spec};

const CHANNELS: Spec = Spec {
    flags: Flags::PUBSUB.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    group: Group::PubSub,
    since: "2.0.0",
    ..Spec::BLANK
};

/// Template of the commands that subscribe and unsubscribe.
const LISTENING: Spec = Spec { is_for_listeners: true, ..CHANNELS };

const PUBLISHING: Spec = Spec {
    flags: Flags::PUBSUB.union(Flags::LOADING).union(Flags::STALE).union(Flags::FAST),
    channels: ChannelArgs::One,
    ..CHANNELS
};

const ASKING: Spec = Spec {
    flags: Flags::PUBSUB.union(Flags::LOADING).union(Flags::STALE),
    since: "2.8.0",
    ..CHANNELS
};

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "psubscribe",
        syntax: "pattern...",
        arity: -2,
        channels: ChannelArgs::Patterns,
        complexity: "O(N) where N is the number of patterns to subscribe to.",
        summary: "Listens for messages published to channels that match one or more patterns.",
        ..LISTENING
    },
    Spec {
        name: "publish",
        syntax: "channel message",
        arity: 3,
        complexity: "O(N+M) where N is the number of clients subscribed to the receiving channel \
                     and M is the total number of subscribed patterns (by any client).",
        summary: "Posts a message to a channel.",
        ..PUBLISHING
    },
    Spec {
        name: "pubsub",
        arity: -2,
        flags: Flags::empty(),
        since: "2.8.0",
        complexity: "Depends on subcommand.",
        summary: "A container for Pub/Sub commands.",
        subcommands: &[
            Spec {
                name: "pubsub|channels",
                syntax: "[pattern]",
                arity: -2,
                complexity: "O(N) where N is the number of active channels, and assuming constant \
                             time pattern matching (relatively short channels and patterns)",
                summary: "Returns the active channels.",
                ..ASKING
            },
            Spec {
                name: "pubsub|help",
                arity: 2,
                flags: Flags::LOADING.union(Flags::STALE),
                since: "6.2.0",
                complexity: "O(1)",
                summary: "Returns helpful text about the different subcommands.",
                ..ASKING
            },
            Spec {
                name: "pubsub|numpat",
                arity: 2,
                complexity: "O(1)",
                summary: "Returns a count of unique pattern subscriptions.",
                ..ASKING
            },
            Spec {
                name: "pubsub|numsub",
                syntax: "[channel]...",
                arity: -2,
                complexity: "O(N) for the NUMSUB subcommand, where N is the number of requested \
                             channels",
                summary: "Returns a count of subscribers to channels.",
                ..ASKING
            },
            Spec {
                name: "pubsub|shardchannels",
                syntax: "[pattern]",
                arity: -2,
                since: "7.0.0",
                complexity: "O(N) where N is the number of active shard channels, and assuming \
                             constant time pattern matching (relatively short shard channels).",
                summary: "Returns the active shard channels.",
                ..ASKING
            },
            Spec {
                name: "pubsub|shardnumsub",
                syntax: "[shardchannel]...",
                arity: -2,
                since: "7.0.0",
                complexity: "O(N) for the SHARDNUMSUB subcommand, where N is the number of \
                             requested shard channels",
                summary: "Returns the count of subscribers of shard channels.",
                ..ASKING
            },
        ],
        run: Run::Container,
        ..CHANNELS
    },
    Spec {
        name: "punsubscribe",
        syntax: "[pattern]...",
        arity: -1,
        complexity: "O(N) where N is the number of patterns to unsubscribe.",
        summary: "Stops listening to messages published to channels that match one or more \
                  patterns.",
        ..LISTENING
    },
    Spec {
        name: "spublish",
        sharded: &[KeySpec::one(1, KeyFlags::NOT_KEY)],
        syntax: "shardchannel message",
        arity: 3,
        since: "7.0.0",
        complexity: "O(N) where N is the number of clients subscribed to the receiving shard \
                     channel.",
        summary: "Post a message to a shard channel",
        ..PUBLISHING
    },
    Spec {
        name: "ssubscribe",
        sharded: &[KeySpec::rest(1, 1, KeyFlags::NOT_KEY)],
        syntax: "shardchannel...",
        arity: -2,
        channels: ChannelArgs::All,
        since: "7.0.0",
        complexity: "O(N) where N is the number of shard channels to subscribe to.",
        summary: "Listens for messages published to shard channels.",
        ..LISTENING
    },
    Spec {
        name: "subscribe",
        syntax: "channel...",
        arity: -2,
        channels: ChannelArgs::All,
        complexity: "O(N) where N is the number of channels to subscribe to.",
        summary: "Listens for messages published to channels.",
        ..LISTENING
    },
    Spec {
        name: "sunsubscribe",
        sharded: &[KeySpec::rest(1, 1, KeyFlags::NOT_KEY)],
        syntax: "[shardchannel]...",
        arity: -1,
        since: "7.0.0",
        complexity: "O(N) where N is the number of shard channels to unsubscribe.",
        summary: "Stops listening to messages posted to shard channels.",
        ..LISTENING
    },
    Spec {
        name: "unsubscribe",
        syntax: "[channel]...",
        arity: -1,
        complexity: "O(N) where N is the number of channels to unsubscribe.",
        summary: "Stops listening to messages posted to channels.",
        ..LISTENING
    },
];
