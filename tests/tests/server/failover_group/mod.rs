//! Tests of failover groups: a primary and its replicas that look like standalone servers.

mod backup;
mod copies;
mod failover;
mod fixture;
mod forming;
mod mixed;
mod power_loss;
mod sharing;
mod standalone;
mod workload;
