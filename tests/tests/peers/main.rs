//! Interoperability tests with third-party programs: real Redis and Valkey servers, clients and
//! applications.
//!
//! They share one binary, because linking one per file took longer than running them.

mod applications;
mod blocking;
mod client_eviction;
mod clients;
mod cluster_clients;
mod cluster_replicas;
mod configuration;
mod configuration_files;
// Elsewhere, Redis adds floats with another precision.
#[cfg(target_arch = "x86_64")]
mod differential;
mod differential_acl;
mod differential_node;
// Redis converts numbers that are out of range as its CPU does.
#[cfg(target_arch = "x86_64")]
mod differential_scripts;
mod documents;
mod external_replicas;
mod failover_group;
mod help_texts;
mod import;
mod info;
mod insight;
mod key_events;
mod key_uses;
mod keys;
mod notifications;
mod payloads;
mod rolling;
mod sentinel;
mod settings;
mod snapshots;
mod standalone;
mod streams;
mod transcripts;
