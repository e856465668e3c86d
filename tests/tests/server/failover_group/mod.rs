//! Tests of failover groups: a primary and its replicas that look like standalone servers.

mod admission;
mod backup;
mod copies;
mod damage;
mod failover;
mod fixture;
mod following;
mod forming;
mod full;
mod power_loss;
mod revocation;
mod settings;
mod sharing;
mod single_copy;
mod standalone;
