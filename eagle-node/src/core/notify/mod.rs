//! Push notifications to clients: pub/sub messages (`pubsub`), keyspace events (`keyspace_events`)
//! and invalidations (`tracking`). `WATCH` (`watch`) is driven by the same key changes.

pub(crate) mod cluster_pubsub;
pub(crate) mod keyspace_events;
pub(crate) mod pubsub;
pub(crate) mod tracking;
pub(crate) mod watch;
