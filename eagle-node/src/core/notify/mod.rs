//! Push messages to clients: pub/sub messages (`pubsub`), keyspace events (`keyspace_events`),
//! invalidations (`tracking`) and `MONITOR` lines (`monitor`). `WATCH` (`watch`) is driven by the
//! same key changes. `messages` orders the messages among the events, and `subscription_changes`
//! each `SUBSCRIBE` and `UNSUBSCRIBE`. `gates` holds them back until their writes are durable.

pub(crate) mod cluster_pubsub;
mod gates;
pub(crate) mod keyspace_events;
mod lagging;
mod messages;
pub mod monitor;
pub(crate) mod pubsub;
pub(crate) mod subscription_changes;
pub(crate) mod tables;
pub(crate) mod tracking;
pub(crate) mod watch;
