//! The directives that Redis 8.10, Redis 8.12 and Valkey 9.2 have added. None has an effect here.
//!
//! Unlike those in [`mod@super::inert`], they were not compared with a server, so their bounds are
//! wide.

use super::{DirectiveSpec, inert, unsupported};
use crate::config::format::ValueFormat;

const COUNT: ValueFormat = ValueFormat::Integer(0, i64::MAX);

const NO_SECOND_CERTIFICATE: &str = "a second certificate is not supported; remove the directive";

/// The unsupported directives come first. They restrict access, or select the data to serve.
#[rustfmt::skip]
pub(super) const NEWER_SERVERS: &[DirectiveSpec] = &[
    unsupported("preload-file", ValueFormat::Text, "",
        "name the file in 'load-snapshot' instead, without 'rdb:' or 'aof:'").startup_only(),
    unsupported("tls-alt-cert-file", ValueFormat::Text, "", NO_SECOND_CERTIFICATE),
    unsupported("tls-alt-key-file", ValueFormat::Text, "", NO_SECOND_CERTIFICATE),
    unsupported("tls-alt-key-file-pass", ValueFormat::Text, "", NO_SECOND_CERTIFICATE),
    unsupported("tls-expected-peer-name", ValueFormat::Text, "",
        "a name cannot be required of peers; give them a CA of their own, and remove the \
         directive"),
    unsupported("tls-groups", ValueFormat::Text, "",
        "the key exchange is chosen by rustls; remove the directive"),

    inert("backup-sealed-ttl", COUNT, "0"),
    inert("backupdirname", ValueFormat::Text, "backupdir").startup_only(),
    inert("bitmap-default-roaring", ValueFormat::Flag, "no"),
    // It only makes Redis insist on `tls-cluster`, which takes effect by itself.
    inert("cluster-bus-port-protected-mode", ValueFormat::Flag, "no"),
    inert("cluster-replica-priority", COUNT, "0"),
    inert("forkless-infrastructure-enabled", ValueFormat::Flag, "no").startup_only(),
    inert("forkless-policy", ValueFormat::Choice(&["require-fork", "prefer-forkless"]),
        "require-fork"),
    inert("hash-max-template-entries", COUNT, "0"),
    inert("hash-min-template-entries", COUNT, "0"),
    inert("hash-rdb-load-max-template-entries", COUNT, "0"),
    inert("hash-rdb-load-min-template-entries", COUNT, "0"),
    inert("hash-rdb-load-template-disassembly-threshold", COUNT, "0"),
    inert("hotkeys-sampling-percentage", COUNT, "1"),
    inert("hotkeys-top-k", COUNT, "0"),
    inert("hotkeys-window-seconds", COUNT, "1"),
    inert("maxclients-reserved", COUNT, "0"),
    inert("maxmemory-scripts", ValueFormat::MemoryOrPercent, "0"),
    inert("off-cpu-tracking", ValueFormat::Flag, "yes"),
    inert("priority-preemptive-poll-interval-us", COUNT, "2000"),
    inert("priority-subnets", ValueFormat::Words, ""),
    // A level in Redis, and an algorithm in Valkey.
    inert("repl-compression", ValueFormat::Text, "no"),
    inert("repl-compression-max-latency", COUNT, "100"),
    inert("repl-throttling-enabled", ValueFormat::Flag, "no"),
    inert("stream-stats", ValueFormat::Flag, "no"),
];
