//! Interoperability tests with third-party programs: real Redis and Valkey servers, clients and
//! applications.
//!
//! They share one binary, because linking one per file took longer than running them.

mod applications;
mod clients;
mod cluster_clients;
mod cluster_replicas;
mod configuration;
mod crowd;
mod differential;
mod differential_acl;
mod differential_node;
mod documents;
mod followers;
mod info;
mod insight;
mod keys;
mod moving_in;
mod notifications;
mod payloads;
mod rolling;
mod sentinel;
mod settings;
mod snapshots;
mod standalone;
mod transcripts;
mod waiting;
